//! The grammar of `holdfast cert`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// `holdfast cert …`
#[derive(Debug, Subcommand)]
pub enum Cert {
    /// Make the authority that signs all other certificates: ca.crt and ca.key.
    ///
    /// Nodes and users need ca.crt alone. Keep ca.key secret: its owner can be any node and any
    /// user.
    Ca {
        /// Go on trusting the current authority as well, until all certificates are new.
        #[arg(long, requires = "force")]
        keep_old: bool,
        /// Options of the new files.
        #[command(flatten)]
        made: CertArgs,
    },
    /// Make the folder NAME for a node, with its certificate and key.
    Node {
        /// Its name.
        name: String,
        /// Host names and IP addresses under which others reach it; `localhost` is added.
        #[arg(required = true, value_name = "ADDRESS")]
        addresses: Vec<String>,
        /// Options of the new files.
        #[command(flatten)]
        made: CertArgs,
    },
    /// Make the certificate of a user: client.crt and client.key.
    ///
    /// Those of `root`, the administrator, are put beside ca.crt, those of others into the folder
    /// USER.
    Client {
        /// Name of the user.
        user: String,
        /// Options of the new files.
        #[command(flatten)]
        made: CertArgs,
    },
    /// Check each file in a folder: what it is, until when it is valid, and what has to be done.
    ///
    /// The exit code is 1 if something has to be done.
    Check {
        /// The folder; those of nodes and users in it are looked at, too.
        #[arg(default_value = "certs")]
        dir: PathBuf,
    },
}

/// Options of commands that make certificates.
#[derive(Clone, Debug, Args)]
pub struct CertArgs {
    /// Folder of the authority.
    #[arg(long, default_value = "certs", value_name = "DIR")]
    pub dir: PathBuf,
    /// Days for which it is valid [default: 3650 for an authority, 365 for others].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub days: Option<u32>,
    /// Replace what exists.
    #[arg(long)]
    pub force: bool,
}
