//! Warnings about tenants whose clients cannot connect, now or soon.
//!
//! A *tenant* is an etcd keyspace of the same name with its own CA, whose clients can access
//! nothing else. A name can be reused, so the keyspace records whose data it holds: its *owner*.
//! Nodes recognize a tenant's connections by the *server name* (TLS SNI) that they dial, by a
//! dedicated port, or else by their client certificate.
//!
//! `ClusterState` is the tenants and the *map* (the nodes and keyspaces), as fetched from the
//! cluster. `listed` formats names as "tenants a, b", and returns `None` if there are none.

use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use holdfast_admin::cert::tenant::{has_issuer, readmitted};
use holdfast_admin::network;
use holdfast_backup::tenants::{listed, missing_key_warning};
use holdfast_model::NodeId;
use holdfast_runtime::tls::TenantSettings;
use holdfast_wire::v1::{Keyspace, MapResponse, Node, Tenant};
use tokio::time::timeout;

use super::ClusterState;
use crate::args::Cli;
use crate::status::warn;
use crate::{auth, session};

/// Time before a certificate's expiry at which the warning begins, as for those of nodes.
const WEEK_S: u64 = 7 * 86_400;
/// Time that a node gets to report its ports.
const STATUS_MAX: Duration = Duration::from_secs(3);

/// Returns one sentence for each kind of problem.
pub fn of(tenants: &[Tenant], map: &MapResponse) -> Vec<String> {
    let names = |is_affected: &dyn Fn(&Tenant) -> bool| -> Vec<String> {
        tenants.iter().filter(|one| is_affected(one)).map(|one| one.name.clone()).collect()
    };
    let expiry = |period_s: Range<u64>, verb: &str| {
        Some(format!(
            "the server certificate or a CA of {} {verb}; replace it with `holdfast tenant alter`",
            listed(&names(&|one| period_s.contains(&one.expires_at_s)))?
        ))
    };
    let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let named = |one: &Tenant| map.keyspaces.iter().find(|keyspace| keyspace.name == one.name);
    let empty = names(&|one| named(one).is_none());
    let foreign = names(&|one| named(one).is_some_and(|keyspace| is_foreign(keyspace, one)));
    let warnings = [
        listed(&empty)
            .map(|who| format!("the keyspace of {who} is missing; restore it from a backup")),
        listed(&foreign).map(|who| {
            format!(
                "the keyspace of {who} has the data of another owner, and is closed; repeat an \
                 interrupted `holdfast cluster recover`, or restore the keyspace with --replace"
            )
        }),
        missing_key_warning(&names(&|one| one.lacks_private_key)),
        expiry(0..now_s, "has expired"),
        expiry(now_s..now_s + WEEK_S, "expires within a week"),
    ];
    warnings.into_iter().flatten().collect()
}

/// Whether the keyspace that has the name of `tenant` belongs to another owner.
pub(super) fn is_foreign(keyspace: &Keyspace, tenant: &Tenant) -> bool {
    !keyspace.owner.is_empty() && keyspace.owner != tenant.as_owner()
}

/// Returns the warnings for all tenants, if the caller can list them within `limit`.
pub async fn of_cluster(cli: &Cli, limit: Duration) -> Vec<String> {
    let warnings = async {
        // Tenants require TLS, and the audit log would record a denied request.
        if !network::is_encrypted() || !auth::whoami(cli).await.ok()?.administers {
            return None;
        }
        let requests = session::client(cli).ok()?.backups();
        let tenants = requests.tenants().await.ok().filter(|tenants| !tenants.is_empty())?;
        Some(of(&tenants, &requests.current_map().await.ok()?))
    };
    timeout(limit, warnings).await.ok().flatten().unwrap_or_default()
}

/// Prints the warnings about `tenant` after a change. `before` is `None` if it had no clients.
pub(super) async fn print_for_change(
    cluster: &ClusterState,
    before: Option<&Tenant>,
    tenant: &Tenant,
) {
    let mut warnings = of(std::slice::from_ref(tenant), &cluster.map);
    let was = before.cloned().unwrap_or_default();
    let is_new = was.name.is_empty();
    let roles = cluster.roles_reaching(&tenant.name);
    if is_new && !roles.is_empty() {
        warnings.push(format!("these roles of the cluster have access too: {}", roles.join(", ")));
    }
    let authorities = TenantSettings { client_ca: &tenant.client_ca, ..<_>::default() };
    if tenant.client_ca != was.client_ca && authorities.has_nested_cas() {
        let text = "one of the CAs has signed another; the upper one admits the clients of every \
                    CA below it, so pass only the lowest ones that are this tenant's";
        warnings.push(text.into());
    }
    let is_unaddressed = |one: &Tenant| one.server_names.is_empty();
    let mut others = cluster.tenants.iter().filter(|one| one.name != tenant.name);
    if is_unaddressed(tenant)
        && (is_new || !is_unaddressed(&was))
        && !others.any(is_unaddressed)
        && own_port(cluster, &tenant.name).await.is_none()
    {
        let text = "without a server name or a port for this tenant, nodes no longer list their \
                    CAs in a handshake; a client with several certificates must offer the \
                    cluster's first. Add --server-name to avoid that";
        warnings.push(text.into());
    }
    let Some(before) = before else { return warn(&warnings) };
    let Tenant { client_ca, certificate, revoked, .. } = tenant;
    if *certificate == before.certificate
        && has_issuer(&before.client_ca, certificate)
        && !has_issuer(client_ca, certificate)
    {
        let text = "the server certificate is of a CA that was removed, so clients must still \
                    trust that CA; issue a new certificate with --ca-key";
        warnings.push(text.into());
    }
    // The certificates that the old lists revoke, and the new ones do not.
    let count = readmitted(&before.revoked, revoked);
    if count > 0 {
        warnings.push(format!(
            "the new revocation lists lack {count} of the certificates that were revoked; these \
             are accepted again unless they have expired"
        ));
    }
    if before.certificate.is_empty()
        && !certificate.is_empty()
        && let Some(port) = own_port(cluster, &tenant.name).await
    {
        warnings.push(format!(
            "{port} of etcd.listen now presents the tenant's certificate, so its clients must \
             trust that CA and dial a name in it; --no-server-names of `holdfast tenant alter` \
             undoes that"
        ));
    }
    warn(&warnings);
}

/// Returns a port that is dedicated to `keyspace`, on any node that responds.
async fn own_port(cluster: &ClusterState, keyspace: &str) -> Option<String> {
    let status = |node: &Node| timeout(STATUS_MAX, cluster.requests.status(NodeId(node.id)));
    let statuses = join_all(cluster.map.nodes.iter().map(status)).await.into_iter().flatten();
    // The first port of each node is the shared one.
    let mut ports = statuses.flatten().flat_map(|status| status.etcd_ports.into_iter().skip(1));
    ports.find(|port| port.keyspace == keyspace).map(|port| port.address)
}
