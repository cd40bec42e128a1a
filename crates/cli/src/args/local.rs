//! The grammar of `holdfast local`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::args::Splits;

/// `holdfast local …`
#[derive(Debug, Subcommand)]
pub enum Local {
    /// Start all nodes or one node; bootstrap the cluster if it is new.
    Start(LocalArgs),
    /// Stop all nodes or one node, keeping the data.
    ///
    /// Sends SIGTERM, and SIGKILL if a node is still running after 15 seconds.
    Stop(LocalArgs),
    /// Kill one node with SIGKILL.
    Kill(LocalArgs),
    /// Pause one node with SIGSTOP.
    Pause(LocalArgs),
    /// Resume a paused node with SIGCONT.
    Resume(LocalArgs),
    /// Restart one node, or all nodes one at a time.
    Restart(LocalArgs),
    /// Show the status of every node.
    ///
    /// Exits with code 0 only if all nodes are healthy.
    Status(LocalArgs),
    /// Print "NODE PID" for each running node.
    Pids(LocalArgs),
    /// Print the log of one node or of all nodes.
    Logs(LocalArgs),
    /// Stop all nodes and delete their data.
    ///
    /// Other files in the cluster's directory are kept.
    Wipe(LocalArgs),
}

/// Selection and settings of local nodes.
#[derive(Clone, Debug, Args)]
pub struct LocalArgs {
    /// Node number, starting at 1; all nodes if omitted.
    pub node: Option<u16>,
    /// Number of nodes, for `start`. The default is the number of existing nodes, or 3 for a new
    /// cluster.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: Option<u16>,
    /// Directory of the cluster.
    #[arg(long, default_value = holdfast_local::FOLDER, value_name = "DIR")]
    #[arg(value_parser = holdfast_terminal::files::named())]
    pub dir: PathBuf,
    /// Loopback address of a new cluster [default: 127.0.0.1].
    #[arg(long)]
    pub address: Option<String>,
    /// Base port of a new cluster. Node i uses base + i for clients, base + 10 + i for peers and
    /// base + 20 + i for HTTP [default: 7400].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=65_500))]
    pub port_base: Option<u16>,
    /// Enable TLS, for `start`. Certificates are created in `DIR/certs`. If the cluster exists
    /// without TLS, its nodes are restarted one at a time.
    #[arg(long)]
    pub tls: bool,
    /// Whether the ranges of the keyspace `default` split, for `start` of a new cluster. It starts
    /// with one range if they may, and with 8 otherwise. The default is `auto`.
    #[arg(long)]
    pub splits: Option<Splits>,
    /// Set a configuration value for the nodes, as section.key=value; may be repeated. The value
    /// persists until you set it again or delete its line from the `settings` file in the node's
    /// directory.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub settings: Vec<String>,
}
