//! `holdfast tenant list` and `show`, and the text and JSON forms of a tenant.
//!
//! A tenant is an etcd keyspace with its own CA. A [`ClusterState`] lists the tenants and
//! keyspaces. Among a tenant's settings, *history* is the retention of old versions, and *server
//! names* are the TLS names (SNI) that its clients dial.

use anyhow::Result;
use holdfast_backup::format::format_time;
use holdfast_model::KeyspaceDescriptor;
use holdfast_runtime::tls::date;
use holdfast_wire::v1::{Keyspace, Tenant};
use serde_json::{Value, json};

use super::flags::urls;
use super::usage::{self, Usage};
use super::{ClusterState, warnings};
use crate::args::{Cli, Output};
use crate::cluster::print;
use crate::exit::Exit;
use crate::keyspace::{history_text, limits_text, size_text};
use crate::output::Table;

/// The limit of a tenant whose `connections_max` is 0.
const CONNECTIONS_DEFAULT: u32 = 1_000;
/// The names of [`cells`].
const CELLS: [&str; 5] = ["quota", "history", "watches", "connections", "expires"];

/// Runs `holdfast tenant list`.
pub async fn list(cli: &Cli, cluster: &ClusterState) -> Result<Exit> {
    let usage = Usage::measure(cli, cluster).await?;
    let heads = [&["tenant"][..], &CELLS, &["state", "server names"], &usage::CELLS];
    let mut table = Table::of(&heads.concat());
    for tenant in &cluster.tenants {
        let mut row = vec![tenant.name.clone()];
        row.extend(cells(cluster, tenant));
        row.extend([state(cluster, tenant).into(), tenant.server_names.join(",")]);
        row.extend(usage.cells(&tenant.name));
        table.row(row);
    }
    warn(cli, cluster, &cluster.tenants);
    let with_usage = |tenant: &Tenant| {
        let mut document = document(cluster, tenant);
        document["usage"] = usage.document(&tenant.name);
        document
    };
    print(cli, &table, || cluster.tenants.iter().map(with_usage).collect())
}

/// Runs `holdfast tenant show`.
pub fn show(cli: &Cli, cluster: &ClusterState, tenant: &Tenant) -> Result<Exit> {
    let text = |pem: &[u8]| String::from_utf8_lossy(pem).into_owned();
    let presence = |content: &[u8]| if content.is_empty() { "no" } else { "yes" }.to_owned();
    // Besides `root`, the cluster roles are those with a permission for the tenant's keyspace.
    let access = [
        ("state", state(cluster, tenant).into()),
        ("URLs", urls(&cluster.map, tenant).join(",")),
        ("client CAs", text(&tenant.client_ca).matches("BEGIN CERTIFICATE").count().to_string()),
        ("revocation lists", presence(&tenant.revoked)),
        ("server certificate", presence(&tenant.certificate)),
        ("cluster roles", [&["root"], &*cluster.roles_reaching(&tenant.name)].concat().join(",")),
    ];
    let mut table = Table::new(["tenant", &tenant.name]);
    for (name, value) in access.into_iter().chain(CELLS.into_iter().zip(cells(cluster, tenant))) {
        table.row(vec![name.into(), value]);
    }
    table.row(vec!["other limits".into(), other_limits(cluster, tenant)]);
    let mut document = document(cluster, tenant);
    document["roles"] = json!(cluster.roles_reaching(&tenant.name));
    document["client_ca"] = text(&tenant.client_ca).into();
    document["certificate"] = text(&tenant.certificate).into();
    warn(cli, cluster, std::slice::from_ref(tenant));
    print(cli, &table, || document)
}

/// Returns the limits and the first expiry of a certificate, on one line.
pub fn summary(cluster: &ClusterState, tenant: &Tenant) -> String {
    let named = CELLS.iter().zip(cells(cluster, tenant));
    let others = Some(other_limits(cluster, tenant)).filter(|text| text != "none");
    let all = named.map(|(name, value)| format!("{name} {value}")).chain(others);
    all.collect::<Vec<_>>().join(", ")
}

/// Returns the fields that all documents of a tenant have.
pub fn document(cluster: &ClusterState, tenant: &Tenant) -> Value {
    let keyspace = cluster.keyspace(&tenant.name);
    let limits = keyspace.map(|keyspace| keyspace.limits.unwrap_or_default());
    json!({
        "tenant": tenant.name,
        "state": state(cluster, tenant),
        "server_names": tenant.server_names,
        "urls": urls(&cluster.map, tenant),
        "quota_bytes": keyspace.map(|keyspace| keyspace.quota_bytes),
        "history": history(cluster, tenant),
        "watches": watches(cluster, tenant),
        "quota_retained_bytes": limits.map(|limits| limits.retained_bytes()),
        "quota_keys": limits.map(|limits| limits.keys()),
        "operations_per_second": limits.map(|limits| limits.operations_per_second()),
        "bytes_per_second": limits.map(|limits| limits.bytes_per_second()),
        "transaction_operations": limits.map(|limits| limits.transaction_operations()),
        "deleted_keys": limits.map(|limits| limits.deleted_keys()),
        "connections": connections(tenant),
        "has_revocation_lists": !tenant.revoked.is_empty(),
        "expires": format_time(tenant.expires_at_s.saturating_mul(1_000)),
    })
}

fn cells(cluster: &ClusterState, tenant: &Tenant) -> [String; 5] {
    let limit = |count: u64| if count == 0 { "unlimited".into() } else { count.to_string() };
    let cells = [
        cluster.keyspace(&tenant.name).map(quota_text),
        history(cluster, tenant),
        watches(cluster, tenant).map(limit),
        Some(connections(tenant).to_string()),
        Some(date(tenant.expires_at_s)),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".into()))
}

/// Returns the quota, and the one on retained bytes if that differs.
fn quota_text(keyspace: &Keyspace) -> String {
    let quota = size_text(keyspace.quota_bytes);
    match keyspace.limits.unwrap_or_default().retained_bytes() {
        bytes if bytes == 0 || bytes == keyspace.quota_bytes => quota,
        bytes => format!("{quota} ({} retained)", size_text(bytes)),
    }
}

/// Returns the limits that have no cell.
fn other_limits(cluster: &ClusterState, tenant: &Tenant) -> String {
    let keyspace = cluster.keyspace(&tenant.name).cloned().unwrap_or_default();
    let mut requests = keyspace.request_limits();
    requests.watches = None;
    requests.retained_bytes.take_if(|bytes| *bytes != keyspace.quota_bytes);
    let limits = KeyspaceDescriptor::try_from(keyspace).map(|keyspace| keyspace.limits);
    limits_text(limits.unwrap_or_default(), requests)
}

fn state(cluster: &ClusterState, tenant: &Tenant) -> &'static str {
    match cluster.keyspace(&tenant.name) {
        None => "no_keyspace",
        // The keyspace of this name holds the data of another tenant that had the name.
        Some(keyspace) if warnings::is_foreign(keyspace, tenant) => "no_keyspace",
        // The server certificate's key is missing, as after a restore from an unencrypted backup.
        Some(_) if tenant.lacks_private_key => "needs_key",
        // The keyspace rejects all clients, as during a restore.
        Some(keyspace) if keyspace.suspended => "suspended",
        Some(_) => "active",
    }
}

fn history(cluster: &ClusterState, tenant: &Tenant) -> Option<String> {
    let keyspace = KeyspaceDescriptor::try_from(cluster.keyspace(&tenant.name)?.clone());
    Some(history_text(keyspace.ok()?.history))
}

fn watches(cluster: &ClusterState, tenant: &Tenant) -> Option<u64> {
    Some(cluster.keyspace(&tenant.name)?.limits.unwrap_or_default().watches())
}

fn connections(tenant: &Tenant) -> u32 {
    if tenant.connections_max == 0 { CONNECTIONS_DEFAULT } else { tenant.connections_max }
}

fn warn(cli: &Cli, cluster: &ClusterState, tenants: &[Tenant]) {
    if cli.output != Output::Json {
        crate::status::warn(&warnings::of(tenants, &cluster.map));
    }
}
