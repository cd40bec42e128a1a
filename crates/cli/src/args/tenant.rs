//! The grammar of `holdfast tenant`. Doc comments are the help text.
//!
//! A *tenant* is an etcd-compatible keyspace with its own CA. Clients with a certificate from that
//! CA can access only this keyspace.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueHint};

use crate::args::LimitArgs;
use crate::args::values::{history, size};

/// `holdfast tenant …`
#[derive(Debug, Subcommand)]
pub enum Tenant {
    /// Create a tenant with its keyspace, and print the flags for its clients.
    ///
    /// Without --client-ca, creates a CA and a client certificate in --dir, unless they are there.
    /// A new keyspace gets `--quota 2GiB --history 1h --watches 10000` by default, and its quota
    /// as --quota-retained too. If the command is interrupted, run it again.
    Add(Box<AddTenant>),
    /// Change the certificates, server names or limits of a tenant.
    ///
    /// Each option replaces the previous value, so repeat every --server-name that clients still
    /// dial. Connections whose certificate is no longer accepted are closed.
    Alter(Box<AlterTenant>),
    /// List all tenants, with their limits and current resource usage.
    List,
    /// Show the settings of a tenant, and the URLs for its clients.
    Show {
        /// Name of the tenant.
        name: String,
    },
    /// Delete a tenant and all its data, and close its connections.
    Remove {
        /// Name of the tenant.
        name: String,
        /// Confirm that the tenant should be deleted.
        #[arg(long, required = true)]
        yes: bool,
        /// Keep the keyspace.
        #[arg(long)]
        keep_data: bool,
    },
}

/// `holdfast tenant add …`
#[derive(Debug, Args)]
pub struct AddTenant {
    /// Name of the tenant and of its keyspace.
    pub name: String,
    /// Directory for ca.crt, ca.key, client.crt and client.key; tenants/NAME by default.
    #[arg(long, value_name = "DIR", conflicts_with = "client_ca")]
    #[arg(value_parser = holdfast_terminal::files::named())]
    pub dir: Option<PathBuf>,
    /// Give the tenant the existing etcd keyspace NAME, with its data and settings.
    #[arg(long)]
    pub existing_keyspace: bool,
    /// The settings of its connections.
    #[command(flatten)]
    pub access: TenantAccess,
    /// The settings of its keyspace.
    #[command(flatten)]
    pub storage: TenantStorage,
}

/// `holdfast tenant alter …`
#[derive(Debug, Args)]
pub struct AlterTenant {
    /// Name of the tenant.
    pub name: String,
    /// The settings of its connections.
    #[command(flatten)]
    pub access: TenantAccess,
    /// Remove all server names, and the server certificate.
    #[arg(long, conflicts_with_all = ["server_names", "server_cert", "server_key", "ca_key"])]
    pub no_server_names: bool,
    /// The settings of its keyspace.
    #[command(flatten)]
    pub storage: TenantStorage,
    /// Confirm a lower replication factor that leaves the keyspace without fault tolerance.
    /// Otherwise the command asks on a terminal; in a script it warns, and refuses the change
    /// unless all replicas are healthy.
    #[arg(long)]
    pub yes: bool,
}

/// The settings of a tenant's connections.
#[derive(Debug, Default, PartialEq, Eq, Args)]
pub struct TenantAccess {
    /// DNS name that the tenant's clients dial, and under which the nodes present its server
    /// certificate; can be repeated. Add the port if it is not the nodes' client port. Without a
    /// name, clients dial the nodes and verify them against the cluster's CA.
    #[arg(long = "server-name", value_name = "HOST[:PORT]", value_delimiter = ',')]
    pub server_names: Vec<String>,
    /// Certificates of the CAs that sign the tenant's client certificates.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub client_ca: Option<PathBuf>,
    /// Issue the server certificate with this key of one of those CAs. The key is not sent to the
    /// cluster.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    #[arg(conflicts_with_all = ["server_cert", "server_key"])]
    pub ca_key: Option<PathBuf>,
    /// Server certificate, followed by its intermediate CAs.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub server_cert: Option<PathBuf>,
    /// Private key of the server certificate, unless it is in the same file.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub server_key: Option<PathBuf>,
    /// Validity in days of the certificates that the command issues; 365 by default.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub days: Option<u32>,
    /// Revocation lists (CRL) of the tenant's CAs. An empty file revokes nothing.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub revoked: Option<PathBuf>,
    /// Maximum number of connections to each node. 0 means the default of 1000.
    #[arg(long, value_name = "N")]
    pub connections: Option<u32>,
}

/// The settings of a tenant's keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
pub struct TenantStorage {
    /// Maximum size of the data, excluding old versions, such as 8GiB. 0 means no limit.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub quota: Option<u64>,
    /// Its other limits.
    #[command(flatten)]
    pub limits: LimitArgs,
    /// History to keep: a duration such as 10m, a number of revisions, `latest` (none) or `manual`
    /// (until a client compacts it).
    #[arg(long, value_parser = history)]
    pub history: Option<holdfast_model::History>,
    /// Number of replicas: 1, or 3 or more.
    #[arg(long, value_name = "N")]
    pub replication_factor: Option<u32>,
}
