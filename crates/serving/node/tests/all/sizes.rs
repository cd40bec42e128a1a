//! Sizes that follow the machine.

use holdfast_node::config::{Config, MachineResources, Sources};

const MIB: u64 = 1 << 20;

fn on(memory_bytes: u64, files: u64, sets: &[&str]) -> Config {
    let machine = MachineResources { memory_bytes: Some(memory_bytes), files: Some(files) };
    let sets = sets.iter().map(|set| (*set).to_owned()).collect();
    Config::load(&Sources { sets, machine, ..Sources::default() }).unwrap()
}

#[test]
fn the_defaults_are_those_of_a_machine_of_eight_gibibytes() {
    assert_eq!(on(8_192 * MIB, 1 << 20, &[]), Config::default());
}

#[test]
fn caches_follow_the_memory_and_what_is_given_stays() {
    let sizes = |config: &Config| {
        let engine = &config.engine;
        let caches = [engine.cache_bytes, engine.index_bytes, config.journal.cache_bytes];
        let others = [engine.memtable_budget_bytes, config.admission.node_bytes_max];
        (caches.map(|bytes| bytes / MIB), others.map(|bytes| bytes / MIB))
    };
    assert_eq!(sizes(&on(1_024 * MIB, 1 << 20, &[])), ([32, 32, 8], [64, 64]));
    assert_eq!(sizes(&on(65_536 * MIB, 1 << 20, &[])), ([2_048, 2_048, 64], [128, 256]));
    assert_eq!(sizes(&on(1, 1 << 20, &[])), ([4, 4, 4], [64, 64]));
    assert_eq!(on(1_024 * MIB, 1 << 20, &[]).admission.watch_bytes_max, 256 * MIB);
    let given = ["engine.cache_bytes=268435456", "engine.index_bytes=0"];
    assert_eq!(sizes(&on(1_024 * MIB, 1 << 20, &given)), ([256, 0, 8], [64, 64]));
    // A configuration that was valid stays valid on a small machine.
    let given = ["engine.memtable_bytes=104857600", "admission.range_bytes_max=209715200"];
    assert_eq!(sizes(&on(1_024 * MIB, 1 << 20, &given)), ([32, 32, 8], [100, 200]));
}

#[test]
fn connections_leave_file_descriptors_to_the_engine() {
    for (files, connections, tables) in [(256, 128, 64), (1_024, 512, 256), (4_096, 2_048, 1_000)] {
        let config = on(8_192 * MIB, files, &["listen.connections_max=10000"]);
        let bounds = (config.listen.connections_max, config.engine.open_files_max);
        assert_eq!(bounds, (connections, tables), "of {files}");
    }
}
