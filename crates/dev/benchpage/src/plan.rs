//! The tables of the capacity guide: the measured terms, and its formulas applied to its example.

use anyhow::Result;

use crate::format::{number, table, time};
use crate::results::{Results, put_on};

// The example. Reads and writes are per second.
const KEYS: f64 = 1e9;
const READS: f64 = 9e6;
const WRITES: f64 = 1e6;
const REPLICAS: f64 = 3.0;
const ZONES: f64 = 3.0;
const HISTORY_SECONDS: f64 = 600.0;
const CACHE_MIB: f64 = 2048.0;
/// Eight reactors at 60 % load.
const BUSY_CORES_PER_NODE: f64 = 8.0 * 0.6;

const MIB: f64 = 1024.0 * 1024.0;

/// The cost of one key: CPU time on all nodes, and bytes on one.
#[derive(Clone, Copy)]
struct Costs {
    read_us: f64,
    write_us: f64,
    traffic: f64,
    /// The number of times that a request is forwarded.
    hops: f64,
    stored: f64,
    written: f64,
}

/// Returns the name and the text of each section.
pub(crate) fn all(results: &Results) -> Result<[(&'static str, String); 2]> {
    let value = |name: &str| results.measured(name).map(|figure| figure.value);
    let large = |name: &str| value(&format!("Large node, {name}"));
    let forward = |name: &str| anyhow::Ok(value(name)? - value(&format!("{name}: direct"))?);
    let (store, replicate) = (large("batch put")?, value(&put_on(16, 64))?);
    let (forward_read, forward_write) = (forward("Forwarded get")?, forward("Forwarded put")?);
    let batched = Costs {
        read_us: large("batch get")?,
        write_us: REPLICAS * store,
        traffic: large("batch get, network traffic")?,
        hops: 0.0,
        stored: large("table files of the largest node")?,
        written: large("batch put, written to disk")?,
    };
    let single = Costs {
        read_us: large("get")?,
        write_us: batched.write_us + replicate,
        traffic: large("get, network traffic")?,
        ..batched
    };
    let forwarded = Costs {
        read_us: single.read_us + forward_read,
        write_us: single.write_us + forward_write,
        hops: 1.0,
        ..single
    };
    let bytes = |bytes| format!("{} bytes", number(bytes));
    let terms = [
        ("get", format!("{}; batched {}", time(single.read_us), time(batched.read_us))),
        ("store", time(store)),
        ("replicate", time(replicate)),
        ("forward", format!("read {}; write {}", time(forward_read), time(forward_write))),
        ("stored", bytes(single.stored)),
        ("written", bytes(single.written)),
        ("traffic", format!("{}; batched {}", bytes(single.traffic), bytes(batched.traffic))),
    ];
    let terms = terms.map(|(term, text)| vec![format!("`{term}`"), text]);
    let columns = [single, forwarded, batched].map(extrapolate);
    let mut rows: Vec<_> = columns[0].iter().map(|(label, _)| vec![(*label).to_owned()]).collect();
    for column in columns {
        for (row, (_, value)) in rows.iter_mut().zip(column) {
            row.push(number(value).trim_end_matches(".0").to_owned());
        }
    }
    Ok([
        ("terms", table(&["Term", "Measured"], &terms)),
        ("example", table(&["Extrapolated", "Single", "Forwarded", "Batched"], &rows)),
    ])
}

fn extrapolate(costs: Costs) -> [(&'static str, f64); 10] {
    let write_cores = WRITES * costs.write_us / 1e6;
    let cores = READS * costs.read_us / 1e6 + write_cores;
    let nodes = (cores / BUSY_CORES_PER_NODE / ZONES).ceil() * ZONES;
    let versions = (KEYS + WRITES * HISTORY_SECONDS) * REPLICAS / nodes;
    let (tables_gib, index_mib) = (versions * costs.stored / MIB / 1024.0, 4.0 * versions / MIB);
    let messages = READS + WRITES * (2.0 * REPLICAS - 1.0) + 2.0 * costs.hops * (READS + WRITES);
    [
        ("Busy cores", cores),
        ("Nodes with 12 cores", nodes),
        ("Ranges", (write_cores / REPLICAS / 0.3).max(4.0 * nodes).ceil()),
        ("Table files (GiB)", tables_gib),
        ("Disk space (GiB)", 2.0 * tables_gib + 5.0),
        ("`engine.index_bytes` (MiB)", index_mib),
        ("Memory budget (GiB)", 1.2 * (CACHE_MIB + index_mib + 448.0) / 1024.0),
        ("Disk reads per second, if uncached", (READS + REPLICAS * WRITES) / nodes),
        ("Disk writes (MB/s)", WRITES * REPLICAS * costs.written / nodes / 1e6),
        ("Network, in and out (Gbit/s)", messages * costs.traffic * 8.0 / nodes / 1e9),
    ]
}
