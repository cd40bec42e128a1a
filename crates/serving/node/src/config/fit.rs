//! Scales the default sizes of caches and buffers to the machine.
//!
//! The defaults assume [`MEMORY_BYTES`]. Caches and the memory limit for watches grow and shrink
//! with the machine's memory. Other buffers only shrink: larger ones would lengthen recovery and
//! speed up nothing. As a result, the caches of three nodes on one machine use a fifth of its
//! memory.

use toml::Table;

use super::{Config, sections::MIB};

/// The memory that the defaults are made for.
const MEMORY_BYTES: u64 = 8 << 30;
/// Smallest size of a cache.
const CACHE_BYTES_MIN: u64 = 4 * MIB;
/// Largest size of a cache that is not configured.
const CACHE_BYTES_MAX: u64 = 64 << 30;
/// Minimum number of open table files.
const TABLE_FILES_MIN: usize = 64;

/// The resource limits of the process. A limit that is `None` changes no setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MachineResources {
    /// Memory of the machine or the container, bytes.
    pub memory_bytes: Option<u64>,
    /// Maximum number of open file descriptors.
    pub files: Option<u64>,
}

impl MachineResources {
    /// Fits `config` to the machine. Memory sizes in `given` were set by the user, and are kept.
    ///
    /// Clients get half of the file descriptors and open tables a quarter, even if more was
    /// configured. The rest is for the write-ahead log, each replica's open files, and connections
    /// to other nodes.
    pub(super) fn fit(self, config: &mut Config, given: &Table) {
        if let Some(memory) = self.memory_bytes {
            fit_memory(memory, config, given);
        }
        if let Some(files) = self.files {
            let files = usize::try_from(files).unwrap_or(usize::MAX);
            let tables = (files / 4).max(TABLE_FILES_MIN);
            config.listen.connections_max = config.listen.connections_max.min(files / 2);
            config.engine.open_files_max = config.engine.open_files_max.min(tables);
        }
    }
}

fn fit_memory(memory: u64, config: &mut Config, given: &Table) {
    let is_given =
        |section: &str, key: &str| given.get(section).is_some_and(|s| s.get(key).is_some());
    let share = |bytes: u64| {
        let scaled = u128::from(bytes) * u128::from(memory) / u128::from(MEMORY_BYTES);
        u64::try_from(scaled).unwrap_or(u64::MAX).next_multiple_of(MIB)
    };
    let engine = &mut config.engine;
    let admission = &mut config.admission;
    // These follow the machine's memory in both directions.
    let scaling = [
        ("engine", "cache_bytes", &mut engine.cache_bytes),
        ("engine", "index_bytes", &mut engine.index_bytes),
        ("admission", "watch_bytes_max", &mut admission.watch_bytes_max),
    ];
    for (section, key, bytes) in scaling {
        if !is_given(section, key) {
            *bytes = share(*bytes).clamp(CACHE_BYTES_MIN, CACHE_BYTES_MAX);
        }
    }
    // These never exceed their defaults. The last element is the lower limit.
    let shrinking = [
        ("journal", "cache_bytes", &mut config.journal.cache_bytes, CACHE_BYTES_MIN),
        (
            "engine",
            "memtable_budget_bytes",
            &mut engine.memtable_budget_bytes,
            engine.memtable_bytes,
        ),
        ("admission", "node_bytes_max", &mut admission.node_bytes_max, admission.range_bytes_max),
    ];
    for (section, key, bytes, least) in shrinking {
        if !is_given(section, key) {
            *bytes = share(*bytes).max(least).min(*bytes);
        }
    }
}
