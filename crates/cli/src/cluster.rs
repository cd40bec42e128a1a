//! `holdfast cluster`: dispatches its subcommands, and implements `init`, `nodes`, `ranges` and
//! `map`. It also has the helpers with which other commands print results and convert errors.
//!
//! A *range* is a shard of a keyspace, and the *map* lists all nodes, keyspaces and ranges.

use std::time::Duration;

use anyhow::Result;
use holdfast_admin as admin;
use holdfast_client::Error;
use holdfast_model::{ClusterMap, KeyspaceDescriptor, ReplicaRole, Splits};
use holdfast_wire::v1;
use serde_json::json;
use tonic::Status;

use crate::args::{Cli, Cluster, Output};
use crate::exit::{Exit, code_name, failure, refused};
use crate::keyspace::{keyspace_json, warn_of_two_replicas};
use crate::output::{self, Table};
use crate::{hot, leaders, manual_move, moves, nodes, recover, session, splits, status, upgrade};

/// Time limit of commands that create or drop replicas.
pub const CREATE_LIMIT: Duration = Duration::from_secs(60);
/// Timeout for a node's status if `--timeout` is not set.
pub const STATUS_LIMIT: Duration = Duration::from_secs(2);

/// Converts a gRPC status into an error with the right exit code.
pub fn failed(status: &Status) -> anyhow::Error {
    use tonic::Code;
    let info = holdfast_wire::error_info(status);
    let name = code_name(status.code());
    let is_refused = matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::FailedPrecondition
            | Code::AlreadyExists
            | Code::Unimplemented
            | Code::PermissionDenied
            | Code::Unauthenticated
    );
    match info {
        Some(info) if info.outcome_unknown => Error::Unknown(status.message().to_owned()).into(),
        _ if is_refused => failure(name, Exit::Usage, status.message()),
        Some(_) => failure(name, Exit::Failed, status.message()),
        // Not a node's status: the connection broke or timed out after the request was sent.
        None => Error::Unknown(format!("no response: {}", status.message())).into(),
    }
}

fn first(cli: &Cli) -> Result<&str> {
    cli.endpoints.first().map(String::as_str).ok_or_else(|| refused("no endpoint was given"))
}

/// Returns a handle for requests that change the cluster, with the time limit `limit`. Fails early
/// if no node responds.
pub async fn changes(cli: &Cli, limit: Duration) -> Result<holdfast_client::Cluster> {
    match admin::map(&cli.endpoints, cli.timeout()).await {
        // The node will reject the change too. Send it anyway, so that the audit log records which
        // change was attempted.
        Err(error) if is_unauthenticated(&error) => {}
        map => drop(map?),
    }
    Ok(session::client(cli)?.cluster().patience(limit))
}

/// Whether a node has rejected a request because the caller is not authenticated.
fn is_unauthenticated(error: &anyhow::Error) -> bool {
    let status = error.downcast_ref::<Status>();
    status.is_some_and(|status| status.code() == tonic::Code::Unauthenticated)
}

/// Runs `holdfast cluster …`.
///
/// # Errors
/// The cluster rejects the request.
pub async fn run(cli: &Cli, command: &Cluster) -> Result<Exit> {
    match command {
        Cluster::Init { peers, replication_factor, splits } => {
            init(cli, peers, *replication_factor, splits.map(Into::into)).await
        }
        Cluster::Status => status::show(cli).await,
        Cluster::Wait { ignore_quotas, .. } => status::wait(cli, *ignore_quotas).await,
        Cluster::Nodes => {
            let map = map_to_show(cli).await?;
            let mut table = Table::new(["node", "clients", "peers", "http", "zone", "weight"]);
            for node in map.nodes.values() {
                table.row(vec![
                    node.id.0.to_string(),
                    node.client_address.clone(),
                    node.peer_address.clone(),
                    node.http_address.clone(),
                    node.zone.clone(),
                    format!("{:.1}", f64::from(node.weight_milli) / 1000.0),
                ]);
            }
            print(cli, &table, || nodes_json(&map))
        }
        Cluster::Ranges => ranges(cli).await,
        Cluster::Map => {
            let map = map_to_show(cli).await?;
            output::line(&map_json(&map).to_string())?;
            Ok(Exit::Done)
        }
        Cluster::Transfer { range, to } => leaders::transfer(cli, *range, *to).await,
        Cluster::Leaders(args) => leaders::run(cli, args).await,
        Cluster::Moves => moves::list(cli).await,
        Cluster::Hot { limit } => {
            hot::run(cli, *limit, cli.given_timeout.unwrap_or(STATUS_LIMIT)).await
        }
        Cluster::Move { range, from, to, wait } => {
            manual_move::start(cli, *range, *from, *to, *wait).await
        }
        Cluster::Split { range, wait } => splits::start(cli, *range, *wait).await,
        Cluster::Drain { node, cancel: true, .. } => nodes::cancel_drain(cli, *node).await,
        Cluster::Drain { node, wait, .. } => nodes::drain(cli, *node, *wait).await,
        Cluster::Remove { node } => nodes::remove(cli, *node).await,
        Cluster::Recover(arguments) => recover::run(cli, arguments).await,
        Cluster::Maintain { node, time } => nodes::maintain(cli, *node, *time).await,
        Cluster::Upgrade { finalize, without } => upgrade::run(cli, *finalize, without).await,
    }
}

/// Bootstraps a cluster. `requested` is the setting for splits, if the user has chosen one.
async fn init(
    cli: &Cli,
    peers: &[String],
    replication_factor: u32,
    requested: Option<Splits>,
) -> Result<Exit> {
    let first = first(cli)?;
    // Query the status first: an unreachable node then gives a plain failure, not an unknown
    // outcome.
    let status = admin::status(first, cli.timeout()).await?;
    if requested.is_some_and(Splits::may_split)
        && status.newest_version < splits::VERSION_THAT_SPLITS
    {
        return Err(refused(format!(
            "the node at {first} runs an older version without splits; upgrade it, or omit --splits"
        )));
    }
    let mut client = admin::connect(first, CREATE_LIMIT).await?;
    let request = v1::InitRequest {
        peer_addresses: peers.to_vec(),
        replication_factor,
        splits: v1::Splits::from(requested.unwrap_or(Splits::Auto)).into(),
    };
    let response = client.init(admin::within(CREATE_LIMIT, request)).await;
    let response = response.map_err(|status| failed(&status))?.into_inner();
    splits::confirm_default(first, requested, !response.already).await?;
    if !response.already {
        for name in [holdfast_model::DEFAULT_KEYSPACE, holdfast_model::ETCD_KEYSPACE] {
            warn_of_two_replicas(name, replication_factor);
        }
    }
    let id: String = response.cluster_id.iter().map(|b| format!("{b:02x}")).collect();
    let nodes = response.nodes.len();
    let word = if response.already { "was already bootstrapped" } else { "bootstrapped" };
    let document = json!({"cluster": id, "nodes": nodes, "already": response.already});
    say(cli, &format!("cluster {id} {word}: {nodes} nodes"), &document)
}

/// Reports a result: as a sentence for people, or as a document for programs.
pub fn say(cli: &Cli, sentence: &str, document: &serde_json::Value) -> Result<Exit> {
    match cli.output {
        Output::Json => output::line(&document.to_string())?,
        _ => output::line(sentence)?,
    }
    Ok(Exit::Done)
}

/// Prints a table, or a document for programs.
pub fn print(cli: &Cli, table: &Table, json: impl FnOnce() -> serde_json::Value) -> Result<Exit> {
    match cli.output {
        Output::Json => output::line(&json().to_string())?,
        _ => output::emit(table.render().as_bytes())?,
    }
    Ok(Exit::Done)
}

/// Returns the keyspace called `name`.
///
/// # Errors
/// There is none.
pub fn keyspace_of<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a KeyspaceDescriptor> {
    let found = map.keyspace(name);
    found.map_err(|error| failure("UnknownKeyspace", Exit::Usage, error.to_string()))
}

/// Returns the name of the keyspace of a range.
pub fn name_of(map: &ClusterMap, range: &holdfast_model::RangeDescriptor) -> String {
    let found = map.keyspace_with_id(range.keyspace);
    found.map_or_else(|| "sys".to_owned(), |keyspace| keyspace.name.clone())
}

/// Returns the map for a command that shows it, and warns if it may be out of date.
pub async fn map_to_show(cli: &Cli) -> Result<ClusterMap> {
    let fetched = admin::fetch_map(&cli.endpoints, cli.timeout()).await?;
    if let Some(endpoint) = fetched.unconfirmed_by {
        output::note(&format!(
            "warning: the cluster map (revision {}) may be out of date, because the node at \
             {endpoint} did not reach a quorum of the system range in time; add other nodes to \
             --endpoints, or see `holdfast cluster status`",
            fetched.map.revision.0
        ));
    }
    Ok(fetched.map)
}

async fn ranges(cli: &Cli) -> Result<Exit> {
    let map = map_to_show(cli).await?;
    let mut table = Table::new(["range", "keyspace", "span", "epoch", "leader", "replicas"]);
    for range in map.ranges.values() {
        let replicas: Vec<String> = range
            .replicas
            .iter()
            .map(|r| {
                let learner = if r.role == ReplicaRole::Learner { " (learner)" } else { "" };
                format!("{}@{}{learner}", r.id, r.node)
            })
            .collect();
        table.row(vec![
            range.id.0.to_string(),
            name_of(&map, range),
            range.span.to_string(),
            range.epoch.0.to_string(),
            range.leader.map_or_else(|| "-".into(), |n| n.0.to_string()),
            replicas.join(" "),
        ]);
    }
    print(cli, &table, || map_json(&map)["ranges"].clone())
}

fn nodes_json(map: &ClusterMap) -> serde_json::Value {
    map.nodes
        .values()
        .map(|n| {
            json!({
                "id": n.id.0, "client": n.client_address, "peer": n.peer_address,
                "http": n.http_address, "zone": n.zone, "weight_milli": n.weight_milli,
            })
        })
        .collect()
}

fn map_json(map: &ClusterMap) -> serde_json::Value {
    let ranges: serde_json::Value = map
        .ranges
        .values()
        .map(|r| {
            let replicas: serde_json::Value = r
                .replicas
                .iter()
                .map(|c| {
                    let voter = c.role == ReplicaRole::Voter;
                    json!({"id": c.id.0, "node": c.node.0, "voter": voter})
                })
                .collect();
            json!({
                "id": r.id.0, "keyspace": name_of(map, r), "epoch": r.epoch.0,
                "start": format!("{:016x}", r.span.start), "end": format!("{:016x}", r.span.end),
                "leader": r.leader.map(|n| n.0), "replicas": replicas,
            })
        })
        .collect();
    let keyspaces: serde_json::Value =
        map.keyspaces.values().map(|one| keyspace_json(map, one)).collect();
    json!({
        "cluster": map.cluster.to_string(), "revision": map.revision.0,
        "nodes": nodes_json(map), "keyspaces": keyspaces, "ranges": ranges,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_is_not_reported_as_a_failure() {
        let info = v1::ErrorInfo { outcome_unknown: true, ..Default::default() };
        for status in [holdfast_wire::status_of(info), Status::unavailable("broken pipe")] {
            let error = failed(&status);
            assert!(error.downcast_ref::<Error>().is_some_and(Error::is_unknown), "{error:?}");
        }
    }
}
