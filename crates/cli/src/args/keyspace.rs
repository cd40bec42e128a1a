//! The grammar of `holdfast keyspace`. A keyspace is a named set of keys, sharded into *ranges*.

use clap::{Args, Subcommand, ValueEnum};

use crate::args::values::{history, size};
use crate::confirm::Confirmation;

/// The compaction strategy of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Compaction {
    /// Faster reads and less obsolete data, but more write amplification.
    Leveled,
    /// Less write amplification, but slower reads and up to twice the disk space.
    Tiered,
}

/// The behaviour of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum KeyspaceKind {
    /// Keys are sharded over any number of ranges.
    Native,
    /// Behaves like an etcd cluster: one range and consecutive revisions; no per-key TTLs and no
    /// native locks.
    Etcd,
}

/// The setting by which the ranges of a keyspace split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Splits {
    /// The keyspace keeps its ranges.
    Never,
    /// Ranges split on request.
    Manual,
    /// Ranges also split by themselves: by size, by load, and for new nodes.
    Auto,
}

impl From<Splits> for holdfast_model::Splits {
    fn from(splits: Splits) -> Self {
        match splits {
            Splits::Never => Self::Never,
            Splits::Manual => Self::Manual,
            Splits::Auto => Self::Auto,
        }
    }
}

/// The settings of a keyspace for splits.
#[derive(Clone, Copy, Debug, Args)]
pub struct SplitArgs {
    /// Whether ranges split. A new keyspace gets `auto`, or `never` if --ranges is given or it is
    /// an etcd keyspace.
    #[arg(long)]
    pub splits: Option<Splits>,
    /// Size of a range's files above which it splits with `--splits auto`, at least 1MiB. 0 means
    /// the default of 10GiB.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub range_size: Option<u64>,
}

/// Limits of a keyspace besides its quota in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
pub struct LimitArgs {
    /// Maximum number of keys; beyond it, writes that add data are rejected. 0 means no limit.
    #[arg(long, value_name = "N")]
    pub quota_keys: Option<u64>,
    /// Maximum size of the data, including old versions and leases. An automatic history is
    /// shortened to stay below it; otherwise writes that add data are rejected. While it equals
    /// --quota, it changes together with that. 0 means no limit.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub quota_retained: Option<u64>,
    /// Maximum number of key reads and writes per second, across all nodes. 0 means no limit.
    #[arg(long, value_name = "N")]
    pub rate: Option<u64>,
    /// Maximum size of the keys and values read and written per second, such as 10MiB, 500KB or a
    /// number of bytes. 0 means no limit.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub rate_bytes: Option<u64>,
    /// Maximum number of operations in a transaction of the etcd API, like etcd's --max-txn-ops, up
    /// to 10240. 0 means the default of 128.
    #[arg(long, value_name = "N")]
    pub transaction_operations: Option<u64>,
    /// Maximum number of keys that one request of the etcd API deletes, from 100000 to 4000000.
    /// 0 means the default of 100000.
    #[arg(long, value_name = "N")]
    pub deleted_keys: Option<u64>,
    /// Maximum number of open watches on each node. 0 means no limit.
    #[arg(long, value_name = "N")]
    pub watches: Option<u64>,
}

/// `holdfast keyspace …`
#[derive(Debug, Subcommand)]
pub enum Keyspace {
    /// Create a keyspace and wait until it is available.
    Create {
        /// Name of the keyspace.
        name: String,
        /// Initial number of ranges, a power of two from 1 to 256. 0 means 1, or 8 for a native
        /// keyspace that never splits.
        #[arg(long, default_value_t = 0)]
        ranges: u32,
        /// Its settings for splits.
        #[command(flatten)]
        splitting: SplitArgs,
        /// Number of replicas per range; 0 means the cluster's default. Avoid 2, which is less
        /// available than 1.
        #[arg(long, default_value_t = 0)]
        replication_factor: u32,
        /// History to keep: a duration such as 10m, a number of revisions, `latest` (none)
        /// or `manual` (until a client compacts it). The default is 10m, or `manual` for an etcd
        /// keyspace.
        #[arg(long, value_parser = history)]
        history: Option<holdfast_model::History>,
        /// LSM compaction strategy; `tiered` suits data that is written often and read rarely.
        #[arg(long, default_value = "leveled")]
        compaction: Compaction,
        /// Kind of keyspace.
        #[arg(long, default_value = "native")]
        kind: KeyspaceKind,
        /// Maximum size of the data, excluding old versions, such as 2GiB, 500MB or a number of
        /// bytes; beyond it, writes that add data are rejected. 0 means no limit.
        #[arg(long, value_name = "SIZE", default_value = "0", value_parser = size)]
        quota: u64,
        /// Its other limits.
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// List all keyspaces.
    List,
    /// Show the settings of a keyspace, and count its keys and their size.
    Show {
        /// Name of the keyspace.
        name: String,
    },
    /// Change the settings of a keyspace.
    Alter {
        /// Name of the keyspace.
        name: String,
        /// History to keep: a duration such as 10m, a number of revisions, `latest` (none)
        /// or `manual` (until a client compacts it).
        #[arg(long, value_parser = history)]
        #[arg(required_unless_present_any = [
            "quota", "quota_keys", "rate", "rate_bytes", "replication_factor", "ranges", "splits",
            "range_size", "transaction_operations", "deleted_keys", "watches", "disown",
            "quota_retained",
        ])]
        history: Option<holdfast_model::History>,
        /// Maximum size of the data, excluding old versions, such as 2GiB, 500MB or a number of
        /// bytes; beyond it, writes that add data are rejected. 0 means no limit.
        #[arg(long, value_name = "SIZE", value_parser = size)]
        quota: Option<u64>,
        /// Its other limits.
        #[command(flatten)]
        limits: LimitArgs,
        /// Number of ranges, from the current number to 4096. The widest ranges split in the
        /// background, which --splits must allow. Ranges cannot be merged again.
        #[arg(long, value_name = "N")]
        ranges: Option<u32>,
        /// Wait until the keyspace has that many ranges. There is no time limit unless --timeout is
        /// given.
        #[arg(long, requires = "ranges")]
        wait: bool,
        /// Its settings for splits.
        #[command(flatten)]
        splitting: SplitArgs,
        /// Number of replicas per range: 1, or 3 or more. Replicas are added and removed in the
        /// background.
        #[arg(long, value_name = "N")]
        replication_factor: Option<u32>,
        /// Forget that the data was a tenant's, so that the keyspace's own etcd users have access
        /// again.
        #[arg(long, conflicts_with_all = [
            "history", "quota", "quota_keys", "rate", "rate_bytes", "replication_factor", "ranges",
            "splits", "range_size", "transaction_operations", "deleted_keys", "watches",
            "quota_retained",
        ])]
        disown: bool,
        /// Confirm a lower replication factor that leaves ranges without fault tolerance, such
        /// as 1. Otherwise the command asks on a terminal; in a script it warns, and refuses the
        /// change unless all replicas are healthy.
        #[arg(long)]
        yes: bool,
    },
    /// Put another keyspace into service under the name of this one.
    ///
    /// The two keyspaces swap their names. The replaced one is suspended: it rejects clients and
    /// keeps its data until you drop it, so the same command swaps them back. Writes pause briefly,
    /// and watches have to start over. If no keyspace is called NAME, OTHER is renamed.
    Replace {
        /// Name that clients use.
        name: String,
        /// Keyspace that takes its place, such as one that `holdfast restore` has created.
        #[arg(long, value_name = "OTHER")]
        with: String,
        /// Whether to ask.
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Delete a keyspace and all its data.
    Drop {
        /// Name of the keyspace.
        name: String,
        /// Confirm that the keyspace and all its data should be deleted.
        #[arg(long, required = true)]
        yes: bool,
        /// Drop the keyspace even if a range has lost its quorum. Use this only if the missing
        /// nodes are permanently lost: nodes that are merely partitioned keep serving the old
        /// keyspace.
        #[arg(long)]
        force: bool,
    },
}
