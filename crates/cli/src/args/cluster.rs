//! The grammar of `holdfast cluster`.

use std::time::Duration;

use clap::Subcommand;

use crate::args::values::duration;

/// `holdfast cluster …`
#[derive(Debug, Subcommand)]
pub enum Cluster {
    /// Found a cluster, once, on the first endpoint.
    Init {
        /// Peer addresses of all founding nodes, the asked one included.
        #[arg(long, value_delimiter = ',')]
        peers: Vec<String>,
        /// Replicas of each range; 0 = 3, or fewer with fewer nodes.
        #[arg(long, default_value_t = 0)]
        replication_factor: u32,
    },
    /// One line for every node.
    Status,
    /// Wait until the cluster is in order: every range led and fully replicated.
    Wait {
        /// Has no effect: the command always waits for this.
        #[arg(long)]
        healthy: bool,
    },
    /// Nodes with their addresses.
    Nodes,
    /// Ranges with their leaders and replicas.
    Ranges,
    /// The cluster map as JSON.
    Map,
    /// Hand the leadership of a range over.
    Transfer {
        /// The range.
        range: u64,
        /// To this node; default: any up-to-date one.
        #[arg(long, default_value_t = 0)]
        to: u64,
    },
    /// Ranges that get or lose replicas: since when, and why they have to wait.
    Moves,
    /// Move a replica of a range to another node.
    Move {
        /// The range.
        range: u64,
        /// The node that loses it.
        #[arg(long, value_name = "NODE")]
        from: u64,
        /// The node that gets it; default: the one that suits best.
        #[arg(long, value_name = "NODE", default_value_t = 0)]
        to: u64,
    },
    /// The keys that get the most calls, and what helps them.
    ///
    /// Shows the last seconds, of all keyspaces unless --keyspace is given. Rates are estimates,
    /// since nodes count one call in 64. In a keyspace with users only its administrators see keys.
    Hot {
        /// Maximum number of keys to show.
        #[arg(long, value_name = "N", default_value_t = 10)]
        limit: usize,
    },
    /// Have a node give all its replicas away, so that it can be removed.
    ///
    /// Refused, with the remedy, if some range has no other place to go.
    Drain {
        /// The node.
        node: u64,
        /// Wait until nothing of the cluster is left on it, forever unless --timeout is given.
        #[arg(long)]
        wait: bool,
        /// Let it take replicas again. Those that have left return only to even out the load.
        #[arg(long, conflicts_with = "wait")]
        cancel: bool,
    },
    /// Remove a drained node for good: the others refuse it from then on.
    Remove {
        /// The node.
        node: u64,
    },
    /// Keep the replicas of a node from being replaced while it is away.
    Maintain {
        /// The node.
        node: u64,
        /// For this long from now on (1h30m); 0 ends the maintenance.
        #[arg(value_parser = duration)]
        time: Duration,
    },
    /// The version that the cluster is at, and those that its nodes speak.
    ///
    /// Nodes of a newer release write as before until the upgrade is finalized, and until then the
    /// older release can come back.
    Upgrade {
        /// Raise the cluster to the newest version; refused while a node does not speak it. Older
        /// releases do not start again afterwards.
        #[arg(long)]
        finalize: bool,
        /// Nodes that are lost for good, and need not answer.
        #[arg(long, value_name = "NODE", value_delimiter = ',', requires = "finalize")]
        without: Vec<u64>,
    },
}
