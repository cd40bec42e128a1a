//! The grammar of `holdfast cluster`. Doc comments are the help text.
//!
//! A *range* is a shard of a keyspace: one Raft group, which owns a *span* of key hashes. The
//! *balancer* spreads the leaders of the ranges over the nodes.

use std::time::Duration;

use clap::{Args, Subcommand};

use crate::args::Splits;
use crate::args::values::duration;
use crate::recover::RecoverArgs;

/// `holdfast cluster …`
#[derive(Debug, Subcommand)]
pub enum Cluster {
    /// Bootstrap a new cluster.
    ///
    /// Run this once. The request is sent to the first endpoint.
    Init {
        /// Comma-separated peer addresses of all initial nodes, including the node that receives
        /// the request.
        #[arg(long, value_delimiter = ',')]
        peers: Vec<String>,
        /// Number of replicas per range; 0 means 3, or fewer if there are fewer nodes. Avoid 2,
        /// which is less available than 1.
        #[arg(long, default_value_t = 0)]
        replication_factor: u32,
        /// Whether the ranges of the keyspace `default` split. It starts with one range if they
        /// may, and with 8 otherwise. The default is `auto`.
        #[arg(long)]
        splits: Option<Splits>,
    },
    /// Show which failures the cluster survives, and the status of every node.
    ///
    /// Problems are listed on standard error. Exits with code 0 only if the cluster is healthy.
    Status,
    /// Wait until the cluster is healthy.
    ///
    /// The cluster is healthy when every range accepts writes and survives as many failures as its
    /// replication factor and the nodes allow, and no node reports a problem such as clock skew.
    /// Without --timeout, the command waits for 1 minute, or for 3 minutes while ranges are gaining
    /// replicas or moving to other zones.
    Wait {
        /// Has no effect: the command always waits for a healthy cluster.
        #[arg(long)]
        healthy: bool,
        /// Accept keyspaces that reject writes because of a quota or an etcd alarm, for example
        /// between the restarts of an upgrade.
        #[arg(long)]
        ignore_quotas: bool,
    },
    /// List the nodes and their addresses.
    Nodes,
    /// List the ranges with their leaders and replicas.
    Ranges,
    /// Print the cluster map (nodes, keyspaces and ranges) as JSON.
    Map,
    /// Show where ranges are led, prefer a zone, or keep leaders off a node.
    ///
    /// Without options, lists the preferences and why a node gets no leaders. A preference yields
    /// in ranges where no preferred node is fit to lead. Any change releases the leaders that
    /// `transfer` has pinned.
    Leaders(LeadersArgs),
    /// Transfer the leadership of a range to another node.
    ///
    /// With `--to`, the leader is pinned: the balancer leaves it alone until the next election,
    /// transfer, move of its replica or change by `leaders`.
    Transfer {
        /// ID of the range.
        range: u64,
        /// ID of the new leader's node; 0 means any node with an up-to-date replica.
        #[arg(long, default_value_t = 0)]
        to: u64,
    },
    /// List the replica moves and splits in progress, what they are waiting for, and cancelled
    /// moves.
    Moves,
    /// Move a replica of a range to another node.
    Move {
        /// ID of the range.
        range: u64,
        /// ID of the node to move the replica from.
        #[arg(long, value_name = "NODE")]
        from: u64,
        /// ID of the node to move the replica to; 0 lets the cluster choose.
        #[arg(long, value_name = "NODE", default_value_t = 0)]
        to: u64,
        /// Wait until the replica has moved, and fail if the cluster cancels the move. There is no
        /// time limit unless --timeout is given.
        #[arg(long)]
        wait: bool,
    },
    /// Split a range into two halves while it serves requests.
    ///
    /// The range keeps its ID and the lower half of its span. Its keyspace must allow splits: see
    /// `holdfast keyspace alter --splits`. Ranges cannot be merged again.
    Split {
        /// ID of the range.
        range: u64,
        /// Wait until the range has split. There is no time limit unless --timeout is given.
        #[arg(long)]
        wait: bool,
    },
    /// List the keys that receive the most requests, with a remedy for each.
    ///
    /// The list covers the last few seconds, and all keyspaces unless --keyspace is given. Rates
    /// are estimates, because nodes sample one request in 64. If a keyspace requires
    /// authentication, only its administrators can see its keys.
    Hot {
        /// Maximum number of keys to show.
        #[arg(long, value_name = "N", default_value_t = 10)]
        limit: usize,
    },
    /// Move all replicas off a node before removing it.
    ///
    /// If a range has no other node to move to, the command fails and suggests a remedy.
    Drain {
        /// ID of the node.
        node: u64,
        /// Wait until the node is empty. There is no time limit unless --timeout is given. If the
        /// replicas need a node that is still joining, first wait up to 2 minutes for that node.
        #[arg(long)]
        wait: bool,
        /// Cancel the drain, so that the node accepts replicas again. Replicas that have already
        /// moved return only if that balances the load.
        #[arg(long, conflicts_with = "wait")]
        cancel: bool,
    },
    /// Remove a drained node permanently.
    ///
    /// The other nodes refuse its connections afterwards.
    Remove {
        /// ID of the node.
        node: u64,
    },
    /// Rebuild the ranges that have lost a majority of their replicas to dead nodes or corruption.
    ///
    /// Each range continues from the newest replica that remains, so it may lose its most recent
    /// writes. The command first prints what is kept and what may be lost. The lost nodes are
    /// removed, and refused if they return. If the command is interrupted, repeat it.
    Recover(Box<RecoverArgs>),
    /// Put a node in maintenance mode, so that its replicas are not replaced while it is down.
    Maintain {
        /// ID of the node.
        node: u64,
        /// Duration of the maintenance from now, such as 1h30m; 0 turns maintenance mode off.
        #[arg(value_parser = duration)]
        time: Duration,
    },
    /// Show the cluster version, or finalize an upgrade.
    ///
    /// Lists the cluster version that each node uses and the newest one that it supports. Upgraded
    /// nodes keep writing the old formats until the upgrade is finalized, so you can roll back
    /// until then.
    Upgrade {
        /// Raise the cluster version to the newest one. Fails if a node does not support it. You
        /// cannot roll back afterwards: older servers no longer start.
        #[arg(long)]
        finalize: bool,
        /// Comma-separated IDs of permanently lost nodes; finalize without waiting for them.
        #[arg(long, value_name = "NODE", value_delimiter = ',', requires = "finalize")]
        #[arg(value_parser = super::Unquoted(str::parse::<u64>))]
        without: Vec<u64>,
    },
}

/// The options of `holdfast cluster leaders`.
#[derive(Debug, Args)]
pub struct LeadersArgs {
    /// Prefer leaders in this zone; "" prefers none.
    #[arg(long, value_name = "ZONE")]
    pub prefer_zone: Option<String>,
    /// Keep leaders off these nodes.
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    pub avoid: Vec<u64>,
    /// Stop avoiding these nodes.
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    pub allow: Vec<u64>,
    /// Clear all preferences first.
    #[arg(long)]
    pub clear: bool,
}
