//! The grammar of `holdfast backup`. Doc comments of commands and arguments are the help text.
//!
//! A *store* is a directory or bucket with backups. A *chain* is a full backup with its incremental
//! backups. A *schedule* is the name under which the cluster tracks a series of backups. A
//! *salvage* is a backup of the remaining replicas, taken without a quorum.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::store::{ArchiveArgs, ClusterChoice};
use crate::confirm::Confirmation;

/// `holdfast backup …`
#[derive(Debug, Subcommand)]
pub enum Backup {
    /// Create a consistent backup of the cluster, while it serves clients.
    ///
    /// The backup has all keyspaces with their settings and leases, and the users. It is
    /// incremental if STORE has the previous backup of the same schedule. With --keyspace, it has
    /// only that keyspace; HOLDFAST_KEYSPACE is ignored. If `holdfast backup run` runs the
    /// schedule, the command asks that process for the backup, and waits for it.
    ///
    /// Exits with code 1 if the backup lacks data that was unavailable.
    Create(CreateArgs),
    /// Run a backup schedule as a service: create, verify and prune backups.
    ///
    /// The command prints one line for each event, and retries after failures. On SIGTERM, it
    /// creates a last backup and exits. If another process runs the same schedule, it waits as a
    /// standby. With --keyspace, only that keyspace is backed up; HOLDFAST_KEYSPACE is ignored.
    Run(RunArgs),
    /// List the backups in a store, and the times that can be restored.
    ///
    /// Needs no cluster. Exits with code 1 if a manifest cannot be read or is missing from a chain,
    /// or if damage has been recorded.
    List(ListArgs),
    /// Check that the backups in a store can be restored.
    ///
    /// Reads every object, and merges each chain as a restore would. Needs no cluster. Exits with
    /// code 1 if an object is corrupt or missing, or if the latest salvage lacks ranges. The result
    /// is recorded in the store, and reported to the cluster if that is reachable.
    Verify(VerifyArgs),
    /// Delete the backups that the retention period does not need.
    ///
    /// Deletes whole chains, and the objects of backups that failed more than a day ago. A chain is
    /// deleted only after a newer full backup has been read back; exits with code 1 if none can be.
    /// Needs no cluster.
    Prune(PruneArgs),
    /// Delete a schedule from the cluster, so that no further backup is expected.
    ///
    /// The cluster stops retaining old versions for the schedule. Its backups are not deleted.
    Forget {
        /// Name of the schedule, as shown by `holdfast cluster status`.
        name: String,
        /// The confirmation.
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

impl Backup {
    /// Whether the command uses a cluster.
    pub fn has_endpoints(&self) -> bool {
        matches!(self, Self::Create(_) | Self::Run(_) | Self::Forget { .. })
    }

    /// Whether the command reports its result to the cluster, if it can reach it.
    pub fn informs_cluster(&self) -> bool {
        matches!(self, Self::Verify(_) | Self::Prune(_))
    }
}

/// The scope and the target of backups.
#[derive(Debug, Args)]
pub struct JobArgs {
    /// The store.
    #[command(flatten)]
    pub archive: ArchiveArgs,
    /// Back up only the keys with this prefix; requires --keyspace.
    #[arg(long)]
    pub prefix: Option<String>,
    /// Name of the schedule, under which the cluster records the last backup. By default it is
    /// derived from STORE, --keyspace and --prefix, and kept in STORE.
    #[arg(long)]
    pub name: Option<String>,
}

/// `holdfast backup create …`
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The job.
    #[command(flatten)]
    pub job: JobArgs,
    /// Create a full backup even if an incremental one is possible.
    #[arg(long)]
    pub full: bool,
    /// Create a full backup if the last one is this old, so that older ones can be pruned; 0 turns
    /// that off. A chain also ends after 500 incremental backups.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "7d")]
    pub full_every: Duration,
    /// Accept that STORE is empty although the last backup was written to it. Without this option
    /// that is a warning, because STORE may not be mounted, or an error if backups are expected.
    #[arg(long)]
    pub new_store: bool,
    /// Have the cluster report the schedule as late if no further backup follows in this time; 0
    /// turns that off. The cluster also retains the changes for an increment for that long.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub expect_every: Option<Duration>,
    /// Copy the newest replica of each range from the reachable nodes, without a quorum. The backup
    /// is not consistent across ranges, and may lack recent writes.
    #[arg(long, conflicts_with_all = ["name", "expect_every"])]
    pub salvage: bool,
    /// Accept that the cluster has lost changes which STORE has, and supersede the backups that
    /// have them. Do not use it in a scheduled job.
    #[arg(long)]
    pub allow_partial: bool,
}

/// `holdfast backup run …`
#[derive(Debug, Args)]
pub struct RunArgs {
    /// The job.
    #[command(flatten)]
    pub job: JobArgs,
    /// Time between backups.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "5m")]
    pub every: Duration,
    /// Time between full backups. A chain also ends after 500 incremental backups.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "24h")]
    pub full_every: Duration,
    /// Delete the backups that are not needed to restore any time in this period. By default
    /// nothing is deleted.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub keep: Option<Duration>,
    /// Time between the points that can be restored between two backups; 0 records none.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "10s")]
    pub points: Duration,
}

/// `holdfast backup list …`
#[derive(Debug, Args)]
pub struct ListArgs {
    /// The store.
    #[command(flatten)]
    pub archive: ArchiveArgs,
    /// The cluster.
    #[command(flatten)]
    pub choice: ClusterChoice,
    /// List every backup of long chains, not only the first and the last ones.
    #[arg(long)]
    pub all: bool,
    /// List every time that can be restored.
    #[arg(long, conflicts_with = "all")]
    pub times: bool,
}

/// `holdfast backup verify …`
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// The store.
    #[command(flatten)]
    pub archive: ArchiveArgs,
    /// The cluster.
    #[command(flatten)]
    pub choice: ClusterChoice,
    /// Verify only this backup and those that it needs; `latest` is the newest one.
    #[arg(long, value_name = "ID")]
    pub backup: Option<String>,
    /// Only check the manifests, and that every object exists with its size.
    #[arg(long)]
    pub quick: bool,
}

/// `holdfast backup prune …`
#[derive(Debug, Args)]
pub struct PruneArgs {
    /// The store.
    #[command(flatten)]
    pub archive: ArchiveArgs,
    /// The cluster.
    #[command(flatten)]
    pub choice: ClusterChoice,
    /// Retention period, counted back from the last backup: every time in it remains restorable.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub keep: Duration,
    /// Delete only chains of this schedule.
    #[arg(long)]
    pub name: Option<String>,
    /// The confirmation.
    #[command(flatten)]
    pub confirmation: Confirmation,
}

fn duration(text: &str) -> Result<Duration, String> {
    holdfast_model::parse_duration(text).map_err(|error| error.to_string())
}
