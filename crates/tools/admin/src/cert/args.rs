//! The command-line arguments of `holdfast cert`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// `holdfast cert …`
#[derive(Debug, Subcommand)]
pub enum Cert {
    /// Create the certificate authority (CA) that signs all other certificates.
    ///
    /// Writes ca.crt and ca.key. Nodes and clients need only ca.crt. Keep ca.key secret: anyone who
    /// has it can impersonate any node or user.
    Ca {
        /// Keep trusting the current CA as well, until all certificates have been reissued.
        #[arg(long, requires = "force")]
        keep_old: bool,
        /// Options of the new files.
        #[command(flatten)]
        made: CertArgs,
    },
    /// Create the certificate and key of a node, in the subdirectory NAME.
    Node {
        /// Name of the node.
        name: String,
        /// Host names and IP addresses at which the node is reached; `localhost` is always added.
        #[arg(required = true, value_name = "ADDRESS")]
        addresses: Vec<String>,
        /// Options of the new files.
        #[command(flatten)]
        made: CertArgs,
    },
    /// Create the client certificate and key of a user.
    ///
    /// Writes client.crt and client.key to the subdirectory USER. The files of `root`, the
    /// administrator, are written next to ca.crt.
    Client {
        /// Name of the user.
        user: String,
        /// Options of the new files.
        #[command(flatten)]
        made: CertArgs,
    },
    /// Check the certificates and keys in a directory.
    ///
    /// Shows the type and the expiry date of each file, and any problem. Exits with code 1 if a
    /// file needs attention.
    Check {
        /// Directory to check, including the subdirectories of nodes and users.
        #[arg(default_value = "certs")]
        #[arg(value_parser = holdfast_terminal::files::named())]
        dir: PathBuf,
    },
}

/// Options of commands that make certificates.
#[derive(Clone, Debug, Args)]
pub struct CertArgs {
    /// Directory that holds the CA.
    #[arg(long, default_value = "certs", value_name = "DIR")]
    #[arg(value_parser = holdfast_terminal::files::named())]
    pub dir: PathBuf,
    /// Validity in days; by default 3650 for a CA, and 365 for other certificates.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub days: Option<u32>,
    /// Overwrite existing files.
    #[arg(long)]
    pub force: bool,
}
