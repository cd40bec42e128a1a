//! `holdfast tenant remove`: deletes a tenant (a CA whose clients can access one etcd keyspace),
//! the permissions of roles for its keyspace, and usually that keyspace.
//!
//! The tenant is deleted first. Its keyspace still records it as the owner, by which a repeated
//! command knows that it may drop the keyspace.
//!
//! `ClusterState` is a snapshot of the cluster's tenants, roles and keyspaces, taken before the
//! removal. `incomplete` makes the error of a command that has failed after its first change.

use anyhow::Result;
use holdfast_client::Error;
use holdfast_env::defect;
use holdfast_model::ETCD_KEYSPACE;
use holdfast_wire::v1::change_users_request::Change;
use holdfast_wire::v1::{DropKeyspaceRequest, Keyspace, Role, RolePermission};
use serde_json::json;

use super::{ClusterState, incomplete};
use crate::args::{Cli, Output};
use crate::cluster::{CREATE_LIMIT, say};
use crate::exit::{Exit, refused};
use crate::output::{self, word};
use crate::{auth, session};

pub async fn run(cli: &Cli, cluster: &ClusterState, name: &str, keeps_data: bool) -> Result<Exit> {
    if name == ETCD_KEYSPACE && !keeps_data {
        // If the tenant does not exist, that error takes precedence.
        cluster.required(name)?;
        return Err(refused(format!(
            "keyspace {name:?} is built in and cannot be dropped; add --keep-data to remove only \
             the tenant"
        )));
    }
    let (current, tenant) = (cluster.keyspace(name), cluster.tenant(name));
    // A node before version 0.4.0 reports no owners.
    let is_own = |one: &&Keyspace| match tenant {
        Some(tenant) => one.owner.is_empty() || one.owner == tenant.as_owner(),
        None => one.owner_name() == Some(name),
    };
    let own = current.filter(is_own);
    let id_to_drop = own.filter(|_| !keeps_data).map(|keyspace| keyspace.id);
    let is_done = current.is_none() && cluster.removed_tenants.iter().any(|one| one == name);
    if tenant.is_some() {
        auth::change(cli, Change::DeleteTenant(name.to_owned())).await?;
    } else if own.is_none() && !is_done {
        let remedy = match current {
            Some(_) => {
                format!("`holdfast keyspace drop {} --yes` deletes the keyspace", word(name))
            }
            None => "see `holdfast tenant list`".into(),
        };
        return Err(refused(format!("tenant {name:?} does not exist; {remedy}")));
    }
    let mut revoked = Vec::new();
    // `defect!` is true only if a test enables the seeded bug: here, keeping the permissions.
    if (tenant.is_some() || id_to_drop.is_some()) && !defect!(GRANTS_OUTLIVE_TENANT) {
        let state = "the tenant was removed, but roles may still have permissions for it";
        revoke_remaining(cli, cluster, name).await.map_err(|error| incomplete(state, &error))?;
        let names_it = |role: &&Role| role.permissions.iter().any(|one| one.keyspace == name);
        revoked.extend(cluster.roles.iter().filter(names_it).map(|role| role.name.as_str()));
    }
    if let Some(id) = id_to_drop {
        let state = "the tenant was removed, but its keyspace may still exist";
        drop_keyspace(cli, name, id).await.map_err(|error| incomplete(state, &error))?;
    }
    let data = match (id_to_drop, current) {
        (Some(_), _) => ", and its keyspace dropped",
        (None, Some(_)) if is_closed(cluster, name).await => {
            "; its keyspace was kept, and only the cluster's roles have access"
        }
        (None, Some(_)) => "; its keyspace was kept, and its etcd users may still have access",
        (None, None) => "",
    };
    let copies = copies(cluster, name);
    for copy in copies.iter().filter(|_| !keeps_data && cli.output != Output::Json) {
        output::note(&format!(
            "warning: a restore or replacement has left data of {name} in another keyspace; delete \
             it with `holdfast keyspace drop {} --yes`",
            word(copy)
        ));
    }
    let mut text = format!("tenant {name} removed{data}");
    if !revoked.is_empty() {
        text +=
            &format!("\nthese roles have lost their permissions for it: {}", revoked.join(", "));
    }
    let document = json!({"tenant": name, "removed": true, "dropped": id_to_drop.is_some(),
        "copies": copies, "revoked_roles": revoked});
    say(cli, &text, &document)
}

/// Revokes the remaining permissions for the keyspace `name`. Deleting a tenant revokes them too,
/// but not on a node before version 0.4.0, nor those granted later for a keyspace that was kept.
async fn revoke_remaining(cli: &Cli, cluster: &ClusterState, name: &str) -> Result<()> {
    for role in cluster.requests.list_users().await?.roles {
        for permission in role.permissions.into_iter().filter(|one| one.keyspace == name) {
            let (role, permission) = (role.name.clone(), Some(permission));
            auth::change(cli, Change::Revoke(RolePermission { role, permission })).await?;
        }
    }
    Ok(())
}

/// Whether a keyspace still records its tenant as the owner, which keeps its own etcd users out.
/// That requires cluster version 7.
async fn is_closed(cluster: &ClusterState, name: &str) -> bool {
    let map = cluster.requests.current_map().await.unwrap_or_default();
    map.keyspaces.iter().any(|one| one.name == name && !one.owner.is_empty())
}

/// Returns the other keyspaces with data of this or an earlier tenant called `name`.
fn copies<'a>(cluster: &'a ClusterState, name: &str) -> Vec<&'a str> {
    let owned = cluster.map.keyspaces.iter().filter(|one| one.owner_name() == Some(name));
    owned.map(|one| one.name.as_str()).filter(|other| *other != name).collect()
}

async fn drop_keyspace(cli: &Cli, name: &str, id: u64) -> Result<()> {
    let client = session::client(cli)?.with_deadline(cli.given_timeout.unwrap_or(CREATE_LIMIT))?;
    let request = DropKeyspaceRequest { name: name.to_owned(), id, force: false };
    match client.backups().drop_keyspace(request).await {
        Ok(()) | Err(Error::UnknownKeyspace(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
