//! The command-line arguments of `holdfast bench`.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use holdfast_model::{parse_duration, parse_size};

/// Maximum duration of one measurement, in seconds.
const SECONDS_MAX: u64 = 3_600;

/// `holdfast bench …`
#[derive(Debug, Args)]
pub struct BenchArgs {
    /// Workload to run; `suite` starts its own nodes and runs a full set of benchmarks.
    #[arg(value_enum, default_value_t = Workload::Put)]
    pub workload: Workload,
    /// Number of concurrent clients, each with one operation in flight.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub clients: u32,
    /// Duration of each measurement, in seconds or with a unit, such as 2m.
    #[arg(long, default_value_t = 10, value_parser = seconds)]
    pub seconds: u64,
    /// Key size in bytes (16 to 4096).
    #[arg(long, default_value_t = 20, value_parser = |text: &str| bytes(text, 16..=4096))]
    pub key_bytes: u32,
    /// Value size, in bytes or with a unit, such as 4KiB.
    #[arg(long, default_value_t = 200)]
    #[arg(value_parser = |text: &str| bytes(text, 1..=10_485_760))]
    pub value_bytes: u32,
    /// Number of distinct keys.
    #[arg(long, default_value_t = 100_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub keys: u64,
    /// Do not delete the keys afterwards. Each run writes under a prefix of its own, which it
    /// prints.
    #[arg(long)]
    pub keep_keys: bool,
    /// Also write the results to this file as an HTML page; `-` is standard output.
    #[arg(long, value_name = "OUT.html")]
    pub report: Option<PathBuf>,
    /// Duration of each idle measurement in the suite, in seconds [default: 1.5 times --seconds].
    #[arg(long, value_parser = seconds)]
    pub idle_seconds: Option<u64>,
    /// Run only these parts of the suite (comma-separated).
    #[arg(long, value_enum, value_name = "PART", value_delimiter = ',')]
    pub only: Vec<SuitePart>,
    /// Number of nodes for `scale`; each holds all keys [default: 1].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=3))]
    pub nodes: Option<u16>,
    /// Size of each node's read cache for `scale`, such as 64MiB [default: 256MiB].
    #[arg(long, value_parser = cache_bytes)]
    pub cache_bytes: Option<u64>,
    /// Number of batched overwrites at each checkpoint of `scale` [default: 4 per key, at most
    /// 5000000].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub overwrites: Option<u64>,
    /// Load the keys of `scale` in random order instead of ascending order.
    #[arg(long)]
    pub random_order: bool,
    /// Internal: run the echo server that the suite uses as its baseline.
    #[arg(long, hide = true, value_name = "ADDRESS")]
    pub serve_echo: Option<String>,
}

impl BenchArgs {
    /// Whether the measurement does not use the cluster of the command line.
    pub fn has_own_nodes(&self) -> bool {
        let starts_nodes = [Workload::Suite, Workload::Restart, Workload::Expiry, Workload::Scale];
        self.serve_echo.is_some() || starts_nodes.contains(&self.workload)
    }
}

/// Parses the duration of a measurement.
fn seconds(text: &str) -> Result<u64, String> {
    let duration = parse_duration(text).map_err(|error| error.to_string())?;
    match duration.as_secs() {
        seconds @ 1..=SECONDS_MAX if duration.subsec_nanos() == 0 => Ok(seconds),
        _ => Err(format!("must be a whole number of seconds from 1 to {SECONDS_MAX}")),
    }
}

/// Parses a size within `range`.
fn bytes(text: &str, range: RangeInclusive<u32>) -> Result<u32, String> {
    let bytes = parse_size(text.trim_start_matches('+')).map_err(|error| error.to_string())?;
    let bytes = u32::try_from(bytes).ok().filter(|bytes| range.contains(bytes));
    bytes.ok_or_else(|| format!("must be between {} and {} bytes", range.start(), range.end()))
}

/// Parses the size of a node's cache.
fn cache_bytes(text: &str) -> Result<u64, String> {
    let bytes = parse_size(text).map_err(|error| error.to_string())?;
    let is_valid = (1 << 20..=1 << 40).contains(&bytes);
    is_valid.then_some(bytes).ok_or_else(|| "must be between 1 MiB and 1 TiB".to_owned())
}

/// The workloads of `bench`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Durable writes.
    Put,
    /// Linearizable reads.
    Get,
    /// Lease reads.
    GetLease,
    /// Follower reads.
    GetFollower,
    /// 90 % linearizable reads, 10 % writes.
    Mixed,
    /// Compare-and-swap by revision, one key per client.
    Cas,
    /// Start a separate cluster, compare the workloads above with a gRPC echo server, and measure
    /// the cost of many ranges and of idle ranges.
    Suite,
    /// Transactions that write two keys with the same {tag}.
    Txn,
    /// Transactions that write two keys in different ranges; requires a keyspace with several.
    TxnAcross,
    /// Start a separate cluster with `--keys` records on three replicas, and measure the time from
    /// SIGKILL to full service.
    Restart,
    /// Start a separate cluster, and let `--keys` keys expire within one second while other clients
    /// keep working.
    Expiry,
    /// Start a separate node, load `--keys` keys, and measure reads, writes, memory, disk space and
    /// restarts as the data grows.
    Scale,
}

/// The parts of `bench suite`, in the order in which they are measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SuitePart {
    /// CPU time and memory of idle nodes, and the latency of the first request to an idle range.
    Idle,
    /// Every workload on 1, 8 and 64 ranges, compared with a gRPC echo server.
    Workloads,
    /// The REST API, compared with the SDK.
    Rest,
    /// TLS connections, compared with plaintext connections.
    Encryption,
    /// Puts and `load` on 8, 64 and 256 ranges, compared with one range.
    Ranges,
    /// First-request latency of 1,024 idle ranges, and their failover time after a node is killed.
    Many,
}
