//! The grammar of `holdfast local`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// `holdfast local …`
#[derive(Debug, Subcommand)]
pub enum Local {
    /// Start the nodes that are down (all, or one), found the cluster if it is new.
    Start(LocalArgs),
    /// SIGTERM, 15 s, then SIGKILL; keeps data.
    Stop(LocalArgs),
    /// SIGKILL one node.
    Kill(LocalArgs),
    /// SIGSTOP one node.
    Pause(LocalArgs),
    /// SIGCONT one node.
    Resume(LocalArgs),
    /// Stop, then start one node (or all).
    Restart(LocalArgs),
    /// State of every node; exit 0 only if all are healthy.
    Status(LocalArgs),
    /// Lines "NODE PID".
    Pids(LocalArgs),
    /// Print the log of a node.
    Logs(LocalArgs),
    /// Stop, then delete the nodes with their data, and nothing else.
    Wipe(LocalArgs),
}

/// Selection and settings of local nodes.
#[derive(Clone, Debug, Args)]
pub struct LocalArgs {
    /// One node, 1 …; default: all.
    pub node: Option<u16>,
    /// Number of nodes (with `start`; default: as many as exist, else 3).
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: Option<u16>,
    /// Folder of the cluster.
    #[arg(long, default_value = holdfast_local::FOLDER, value_name = "DIR")]
    pub dir: PathBuf,
    /// Loopback address of a new cluster [default: 127.0.0.1].
    #[arg(long)]
    pub address: Option<String>,
    /// Ports of a new cluster; node i: clients on this + i, peers + 10 + i, HTTP + 20 + i
    /// [default: 7400].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=65_500))]
    pub port_base: Option<u16>,
    /// With `start`: encrypt all connections, with certificates in the folder `certs` of DIR. The
    /// nodes of a cluster that is not encrypted are restarted one by one.
    #[arg(long)]
    pub tls: bool,
    /// A configuration value for the nodes, section.key=value. It stays until it is set again, or
    /// its line deleted in the file `settings` of the node's folder.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub settings: Vec<String>,
}
