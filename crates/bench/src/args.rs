//! The grammar of `holdfast bench`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

/// `holdfast bench …`
#[derive(Debug, Args)]
pub struct BenchArgs {
    /// Workload to measure; `suite` starts its own nodes and prints the whole table.
    #[arg(value_enum, default_value_t = Workload::Put)]
    pub workload: Workload,
    /// Concurrent clients, each with one operation under way.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub clients: u32,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: u64,
    /// Bytes of a key (16 … 4096).
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(16..=4096))]
    pub key_bytes: u32,
    /// Bytes of a value.
    #[arg(long, default_value_t = 200)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_485_760))]
    pub value_bytes: u32,
    /// Number of different keys.
    #[arg(long, default_value_t = 100_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub keys: u64,
    /// Also write the result as a page.
    #[arg(long, value_name = "OUT.html")]
    pub report: Option<PathBuf>,
    /// Duration of each idle measurement of the suite [default: 1.5 times --seconds].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub idle_seconds: Option<u64>,
    /// Measure only these parts of the suite, comma-separated.
    #[arg(long, value_enum, value_name = "PART", value_delimiter = ',')]
    pub only: Vec<SuitePart>,
    /// Internal: serve the echo the suite compares with.
    #[arg(long, hide = true, value_name = "ADDRESS")]
    pub serve_echo: Option<String>,
}

impl BenchArgs {
    /// Whether the measurement does not use the cluster of the command line.
    pub fn has_own_nodes(&self) -> bool {
        let starts_nodes = [Workload::Suite, Workload::Restart, Workload::Expiry];
        self.serve_echo.is_some() || starts_nodes.contains(&self.workload)
    }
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
    /// All of these on nodes of its own, compared with a gRPC echo; the cost of many ranges and of
    /// idle ones.
    Suite,
    /// On nodes of its own: time from SIGKILL to full service, with `--keys` records on three
    /// replicas.
    Restart,
    /// On nodes of its own: `--keys` keys that expire within one second, while other clients work.
    Expiry,
}

/// The parts of `bench suite`, in the order in which they are measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SuitePart {
    /// Processor time and memory of idle nodes, and the first answers of idle ranges.
    Idle,
    /// Every workload on 1, 8 and 64 ranges, compared with a gRPC echo.
    Workloads,
    /// The REST API, compared with the SDK.
    Rest,
    /// Encrypted connections, compared with those that are not.
    Encryption,
    /// Puts and `load` on 8, 64 and 256 ranges, compared with one range.
    Ranges,
    /// The first answers of 1,024 idle ranges, and their new leaders after a node is killed.
    Many,
}
