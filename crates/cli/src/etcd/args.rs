//! The grammar of `holdfast etcd`. Doc comments are the help text.
//!
//! A *suspended* keyspace rejects all clients. In a cut-over, the *switch* is the step that stops
//! etcd and points its addresses at Holdfast. A *keyspace* appears to etcd's clients as one etcd
//! cluster, and a *tenant* is a keyspace with its own CA.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueHint};

use crate::args::time_limit;
use crate::confirm::Confirmation;

/// `holdfast etcd …`
#[derive(Debug, Subcommand)]
pub enum Etcd {
    /// Import a file from `etcdctl snapshot save` into an empty keyspace.
    ///
    /// Keys keep their revisions, versions and leases, and users keep their passwords. The whole
    /// file is checked before anything is stored, and clients see nothing until the data has been
    /// verified. New revisions are higher than any that etcd can have used since the snapshot.
    ///
    /// If the command is interrupted, run it again to continue.
    Import {
        /// Snapshot file of etcd 3.4 or later, optionally compressed with gzip; `-` is standard
        /// input.
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
        /// Keep the history, and continue at the revision of the snapshot. Use this only if etcd
        /// has accepted no write since the snapshot.
        #[arg(long)]
        exact: bool,
        /// Accept a file without a SHA-256, such as `member/snap/db` of a stopped etcd. A file
        /// whose SHA-256 is wrong is still refused.
        #[arg(long)]
        skip_hash_check: bool,
        /// The confirmation.
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Copy a running etcd into an empty keyspace, and keep the copy up to date.
    ///
    /// The keyspace stays suspended until `holdfast etcd cut-over` puts it into service, and this
    /// command then exits with code 0. It does not change etcd. Snapshots are downloaded to TMPDIR.
    ///
    /// If the command is interrupted, run it again to continue.
    Follow {
        /// Comma-separated client URLs of etcd.
        #[arg(value_name = "ETCD")]
        urls: String,
        /// Exit as soon as the copy has caught up.
        #[arg(long)]
        once: bool,
        /// The access to etcd.
        #[command(flatten)]
        access: Access,
        /// The confirmation.
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Replace a running etcd with its copy, without losing a write.
    ///
    /// Checks that etcd's clients can use the keyspace, brings the copy up to date and compares it,
    /// blocks etcd's writers with a CORRUPT alarm, copies the last changes, runs the switch, waits
    /// until etcd has stopped, and resumes the keyspace at etcd's revision. If a step fails while
    /// etcd is running, the alarm is disarmed.
    ///
    /// If the command is killed, run it again to continue.
    CutOver(CutOverArgs),
    /// Write a keyspace to a file that `etcdutl snapshot restore` accepts.
    ///
    /// The file has the live keys with their revisions, the leases, and the users with their
    /// password hashes. Its directory temporarily needs twice the size of the data.
    Export {
        /// File to write, with mode 0600; `-` is standard output.
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
        /// Suspend the keyspace first, so that the file has every write. It stays suspended until
        /// you run `holdfast etcd resume`.
        #[arg(long)]
        suspend: bool,
        /// Suspend the keyspace or replace an existing file without asking for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Abandon a migration, and replace the unfinished copy with an empty keyspace.
    ///
    /// After `follow` or `cut-over`, the keyspace stays suspended until `holdfast etcd resume`, so
    /// that clients with the addresses of both systems use only etcd.
    Abort {
        /// Comma-separated client URLs of etcd, to also disarm the alarm of a cut-over that was
        /// killed.
        #[arg(value_name = "ETCD")]
        urls: Option<String>,
        /// The access to etcd.
        #[command(flatten)]
        access: Access,
        /// The confirmation.
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Make a keyspace serve clients again after `holdfast etcd export --suspend` or `abort`.
    Resume {
        /// The confirmation.
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// `holdfast etcd cut-over …`
#[derive(Debug, Args)]
pub struct CutOverArgs {
    /// Comma-separated client URLs of etcd.
    #[arg(value_name = "ETCD")]
    pub urls: String,
    /// Shell command that stops all members of etcd and points their addresses at Holdfast. Without
    /// it, you are asked to do that.
    #[arg(long, value_name = "COMMAND")]
    pub switch: Option<String>,
    /// Time limit of the switch, including the wait until no member responds.
    #[arg(long, value_name = "DURATION", value_parser = time_limit, default_value = "5m")]
    pub switch_timeout: Duration,
    /// Treat an address of etcd that times out or is unreachable as stopped. A member that still
    /// runs there would serve stale reads and renew leases.
    #[arg(long)]
    pub assume_stopped: bool,
    /// Comma-separated URLs that etcd's clients dial, such as that of a load balancer. The
    /// certificate of the nodes or of the tenant must be valid for them, and they must lead to the
    /// keyspace after the switch.
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub client_urls: Vec<String>,
    /// The client URLs will lead to a proxy that terminates TLS. Before the switch, check the
    /// tenant's server names or the nodes' addresses instead, which that proxy dials.
    #[arg(long, requires = "client_urls")]
    pub tls_proxy: bool,
    /// Do not check that a client with --etcd-ca and --etcd-cert can use the keyspace, or where
    /// etcd's addresses lead after the switch.
    #[arg(long, conflicts_with = "client_urls")]
    pub skip_client_check: bool,
    /// The access to etcd.
    #[command(flatten)]
    pub access: Access,
    /// The confirmation.
    #[command(flatten)]
    pub confirmation: Confirmation,
}

/// The certificates and the user for etcd.
#[derive(Debug, Args)]
pub struct Access {
    /// Connect to etcd with TLS, and verify it against the CA certificates in this file.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    #[arg(value_parser = holdfast_terminal::files::named())]
    pub etcd_ca: Option<PathBuf>,
    /// Client certificate for etcd.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    #[arg(requires_all = ["etcd_ca", "etcd_key"])]
    #[arg(value_parser = holdfast_terminal::files::named())]
    pub etcd_cert: Option<PathBuf>,
    /// Private key of the client certificate for etcd.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, requires = "etcd_cert")]
    #[arg(value_parser = holdfast_terminal::files::named())]
    pub etcd_key: Option<PathBuf>,
    /// User of etcd, who needs the role root. The password is read from --etcd-password-file, else
    /// from HOLDFAST_ETCD_PASSWORD, else from standard input.
    #[arg(long, value_name = "NAME")]
    pub etcd_user: Option<String>,
    /// File whose first line is the password of --etcd-user.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, requires = "etcd_user")]
    pub etcd_password_file: Option<PathBuf>,
}
