//! The grammar of `holdfast keyspace`.

use clap::{Args, Subcommand, ValueEnum};

use crate::args::values::{history, size};

/// The compaction strategy of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Compaction {
    /// Less obsolete data and faster reads, but more rewriting.
    Leveled,
    /// Less rewriting, but up to twice the space and slower reads.
    Tiered,
}

/// The behaviour of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum KeyspaceKind {
    /// Keys in any number of ranges.
    Native,
    /// Like an etcd cluster: one range, dense revisions; no TTLs of keys and no native locks.
    Etcd,
}

/// Limits of a keyspace besides its quota in bytes.
#[derive(Clone, Copy, Debug, Args)]
pub struct LimitArgs {
    /// Maximum number of keys that it may have before growth is refused; 0 = no bound.
    #[arg(long, value_name = "N")]
    pub quota_keys: Option<u64>,
    /// Maximum number of reads and writes of keys per second, all nodes together; 0 = no bound.
    #[arg(long, value_name = "N")]
    pub rate: Option<u64>,
    /// Maximum size of the keys and values in them per second: 10MiB, 500KB, or bytes; 0 = no
    /// bound.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub rate_bytes: Option<u64>,
}

/// `holdfast keyspace …`
#[derive(Debug, Subcommand)]
pub enum Keyspace {
    /// Create a keyspace and wait until it serves.
    Create {
        /// Its name.
        name: String,
        /// Number of ranges: a power of two, 1 … 256; 0 = 8, or 1 if the kind is etcd.
        #[arg(long, default_value_t = 0)]
        ranges: u32,
        /// Replicas per range; 0 = the cluster's default.
        #[arg(long, default_value_t = 0)]
        replication_factor: u32,
        /// latest, manual, a duration (10m), or a number of revisions; without it 10m, or manual
        /// if the kind is etcd.
        #[arg(long, value_parser = history)]
        history: Option<holdfast_model::History>,
        /// Strategy for merging tables: tiered for data that is written much and read little.
        #[arg(long, default_value = "leveled")]
        compaction: Compaction,
        /// Whether it behaves like an etcd cluster.
        #[arg(long, default_value = "native")]
        kind: KeyspaceKind,
        /// Maximum size of its data, without old versions: 2GiB, 500MB, or bytes; 0 = no bound.
        /// Beyond it growth is refused.
        #[arg(long, value_name = "SIZE", default_value = "0", value_parser = size)]
        quota: u64,
        /// Its other limits.
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// All keyspaces.
    List,
    /// One keyspace, and what it holds.
    Show {
        /// Its name.
        name: String,
    },
    /// Change a keyspace.
    Alter {
        /// Its name.
        name: String,
        /// latest, manual, a duration (10m), or a number of revisions.
        #[arg(long, value_parser = history)]
        #[arg(required_unless_present_any = [
            "quota", "quota_keys", "rate", "rate_bytes", "replication_factor",
        ])]
        history: Option<holdfast_model::History>,
        /// Maximum size of its data, without old versions: 2GiB, 500MB, or bytes; 0 = no bound.
        /// Beyond it growth is refused.
        #[arg(long, value_name = "SIZE", value_parser = size)]
        quota: Option<u64>,
        /// Its other limits.
        #[command(flatten)]
        limits: LimitArgs,
        /// Replicas per range: 1, 3 or more; they come and go in the background.
        #[arg(long, value_name = "N")]
        replication_factor: Option<u32>,
    },
    /// Drop a keyspace with everything in it.
    Drop {
        /// Its name.
        name: String,
        /// Confirm that the keyspace and all its data are to be deleted.
        #[arg(long, required = true)]
        yes: bool,
        /// Free the name even if a range has lost its majority. Only for nodes that are permanently
        /// lost: nodes that are merely cut off keep serving the old keyspace.
        #[arg(long)]
        force: bool,
    },
}
