//! `holdfast tenant`: etcd keyspaces whose clients have their own CA.
//!
//! A *keyspace* is a named set of keys. A *tenant* is the record that binds a CA to the keyspace of
//! the same name. The two are changed by separate requests. Each command validates the tenant
//! before it changes either, and orders its steps so that running it again completes it.
//!
//! A tenant's *access* is the settings of its connections (server names, CAs and certificates), and
//! its *storage* is the settings of its keyspace. `refused`, `late` and `failed` build the errors
//! for rejected input, a timeout and a gRPC status. `say` prints a result as text or JSON.

mod access;
mod add;
mod flags;
mod remove;
mod report;
mod storage;
mod usage;
pub mod warnings;

use anyhow::{Context, Result};
use holdfast_client::{Backups, Error};
use holdfast_wire::v1;
use holdfast_wire::v1::change_users_request::Change;

use crate::args::{AlterTenant, Cli, Tenant, TenantAccess, TenantStorage};
use crate::cluster::{failed, say};
use crate::exit::{Exit, late, refused};
use crate::{auth, session};

/// A snapshot of the cluster's tenants, roles, keyspaces and nodes.
struct ClusterState {
    /// The SDK handle that backups use. It also has the requests that list tenants and keyspaces.
    requests: Backups,
    tenants: Vec<v1::Tenant>,
    /// The names of the most recently removed tenants.
    removed_tenants: Vec<String>,
    roles: Vec<v1::Role>,
    /// The cluster's nodes, keyspaces and shards.
    map: v1::MapResponse,
}

/// Runs `holdfast tenant …`.
///
/// # Errors
/// A file cannot be used, or the cluster refuses.
pub async fn run(cli: &Cli, command: &Tenant) -> Result<Exit> {
    let cluster = ClusterState::take(cli, session::client(cli)?.backups()).await?;
    match command {
        Tenant::Add(arguments) => add::run(cli, cluster, arguments).await,
        Tenant::Alter(arguments) => alter(cli, cluster, arguments).await,
        Tenant::List => report::list(cli, &cluster).await,
        Tenant::Show { name } => report::show(cli, &cluster, cluster.required(name)?),
        Tenant::Remove { name, keep_data, .. } => {
            remove::run(cli, &cluster, name, *keep_data).await
        }
    }
}

impl ClusterState {
    async fn take(cli: &Cli, requests: Backups) -> Result<Self> {
        // The SDK gives this request at least 30 s.
        let limit = cli.timeout();
        let listed = tokio::time::timeout(limit, requests.list_users()).await;
        let v1::ListUsersResponse { tenants, removed_tenants, roles, .. } =
            listed.map_err(|_| late(format!("no list of tenants within {limit:?}")))??;
        Ok(Self { map: requests.current_map().await?, tenants, removed_tenants, roles, requests })
    }

    /// Reads the state after a change. A failure must not suggest that nothing has changed.
    async fn after_change(self, cli: &Cli) -> Result<Self> {
        let cluster = Self::take(cli, self.requests).await;
        cluster.map_err(|error| incomplete("the change was made, but cannot be shown", &error))
    }

    fn tenant(&self, name: &str) -> Option<&v1::Tenant> {
        self.tenants.iter().find(|tenant| tenant.name == name)
    }

    fn required(&self, name: &str) -> Result<&v1::Tenant> {
        let text = || format!("tenant {name:?} does not exist; see `holdfast tenant list`");
        self.tenant(name).ok_or_else(|| refused(text()))
    }

    /// Returns the roles with a permission for the keyspace `name`, besides the built-in one.
    fn roles_reaching(&self, name: &str) -> Vec<&str> {
        let reaches = |permission: &v1::Permission| permission.covers_keyspace(name);
        let roles = self.roles.iter().filter(|role| role.permissions.iter().any(reaches));
        roles.map(|role| role.name.as_str()).filter(|name| *name != "root").collect()
    }

    fn keyspace(&self, name: &str) -> Option<&v1::Keyspace> {
        self.map.keyspaces.iter().find(|keyspace| keyspace.name == name)
    }
}

async fn alter(cli: &Cli, cluster: ClusterState, arguments: &AlterTenant) -> Result<Exit> {
    let AlterTenant { name, access, no_server_names, storage, yes } = arguments;
    let before = cluster.required(name)?.clone();
    let mut tenant = before.clone();
    let alters_access = *no_server_names || *access != TenantAccess::default();
    let alters_storage = *storage != TenantStorage::default();
    if !alters_access && !alters_storage {
        return Err(refused("no change was given; see `holdfast tenant alter --help`"));
    }
    if *no_server_names {
        tenant.server_names.clear();
        tenant.certificate.clear();
    }
    if alters_access {
        access::apply(&mut tenant, access, None)?;
        validate(cli, &tenant).await?;
    }
    storage::alter(cli, name, *storage, *yes).await?;
    if alters_access {
        store(cli, tenant).await.map_err(|error| {
            if alters_storage {
                incomplete("the keyspace was altered, but perhaps not the tenant", &error)
            } else {
                error
            }
        })?;
    }
    let cluster = cluster.after_change(cli).await?;
    let tenant = cluster.required(name)?;
    warnings::print_for_change(&cluster, Some(&before), tenant).await;
    cluster.keyspace(name).inspect(|keyspace| storage::note_unlimited_history(keyspace, *storage));
    let mut document = report::document(&cluster, tenant);
    document["altered"] = true.into();
    say(cli, &format!("tenant {name} altered: {}", report::summary(&cluster, tenant)), &document)
}

async fn validate(cli: &Cli, tenant: &v1::Tenant) -> Result<()> {
    put(cli, tenant.clone(), true).await.context("nothing was changed")
}

async fn store(cli: &Cli, tenant: v1::Tenant) -> Result<()> {
    put(cli, tenant, false).await
}

async fn put(cli: &Cli, tenant: v1::Tenant, validate_only: bool) -> Result<()> {
    let limit = cli.given_timeout.unwrap_or(auth::LIMIT);
    let change = Change::PutTenant(v1::PutTenant { tenant: Some(tenant), validate_only });
    let request = holdfast_admin::within(limit, v1::ChangeUsersRequest { change: Some(change) });
    let Err(status) = auth::connect(cli, limit).await?.change(request).await else { return Ok(()) };
    // The gRPC code does not tell a name that is taken from other refusals.
    Err(match holdfast_wire::error_info(&status).map(|info| info.code()) {
        Some(v1::ErrorCode::AlreadyExists) => Error::AlreadyExists(status.message().into()).into(),
        _ => failed(&status),
    })
}

/// Returns the error of a command that has failed after its first change.
fn incomplete(state: &str, cause: &anyhow::Error) -> anyhow::Error {
    let cause = crate::exit::message(cause);
    crate::exit::unfinished(format!("{state}; run the same command again. The cause: {cause}"))
}
