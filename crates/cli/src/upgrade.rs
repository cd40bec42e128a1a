//! `holdfast cluster upgrade`: the version of the cluster, and the versions that its nodes support.
//!
//! The *cluster version* determines which formats and features the nodes use. After all nodes run a
//! new release, the operator *finalizes* the upgrade, which raises the cluster version.

use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_admin as admin;
use holdfast_admin::health::{Statuses, health};
use holdfast_model::NodeId;
use holdfast_wire::v1::{FinalizeUpgradeRequest, StatusResponse};
use serde_json::json;

use crate::args::{Cli, Output};
use crate::cluster::{failed, say};
use crate::exit::{self, Exit, refused, unavailable};
use crate::output::{self, Table};

/// Time limit of a node's status, and of the wait for all nodes to switch to the new version.
const LIMIT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(100);

/// First cluster version in which nodes can join and replicas move.
pub const VERSION_THAT_MOVES: u32 = 3;

/// Returns the status of the member `node`, if it is the one that responded at its address. An
/// empty node there, such as one with a replaced disk, says nothing about the cluster's version.
fn member(answers: &Statuses, node: NodeId) -> Option<&StatusResponse> {
    let status = answers.get(&node)?.as_ref().ok()?;
    (status.node_id == node.0 && status.state != "empty").then_some(status)
}

/// Returns the members that responded.
fn members(answers: &Statuses) -> impl Iterator<Item = (NodeId, &StatusResponse)> {
    answers.keys().filter_map(|node| Some((*node, member(answers, *node)?)))
}

/// Returns the cluster version that a node uses, and the newest that it supports. Older
/// releases report neither.
fn versions(status: &StatusResponse) -> (u32, u32) {
    (status.cluster_version.max(1), status.newest_version.max(1))
}

/// Returns the lowest version that a responding node uses, and the newest that one supports.
fn version_bounds(answers: &Statuses) -> Option<(u32, u32)> {
    let reported = || members(answers).map(|(_, status)| versions(status));
    Some((
        reported().map(|(current, _)| current).min()?,
        reported().map(|(_, newest)| newest).max()?,
    ))
}

/// Whether the cluster's version lets replicas move. If so, it has no nodes of an earlier release,
/// which ignore a new replication factor.
pub fn allows_moves(answers: &Statuses) -> bool {
    version_bounds(answers).is_none_or(|(current, _)| current >= VERSION_THAT_MOVES)
}

/// Returns a notice if an upgrade is not finalized.
pub fn unfinished(answers: &Statuses) -> Option<String> {
    let (current, newest) = version_bounds(answers).filter(|(current, newest)| current < newest)?;
    Some(format!(
        "upgrade not finalized: the cluster is at version {current}, nodes support up to {newest}; \
         see `holdfast cluster upgrade`"
    ))
}

/// Shows the versions. With `finalize`, raises the cluster version and waits until every node has
/// switched to it, except for the lost ones in `without`.
///
/// # Errors
/// The refusal of the cluster, which names the node that prevents the upgrade.
pub async fn run(cli: &Cli, finalize: bool, without: &[u64]) -> Result<Exit> {
    let limit = cli.given_timeout.unwrap_or(LIMIT);
    let health = health(&cli.endpoints, limit).await.permitted()?;
    let Some((current, newest)) = version_bounds(&health.answers) else {
        return Err(unavailable(health.problems.join("; ")));
    };
    if finalize {
        return self::finalize(cli, &health.answers, newest, without).await;
    }
    let mut table = Table::new(["node", "server", "cluster version", "supports up to"]);
    let mut nodes = Vec::new();
    for node in health.answers.keys() {
        let status = member(&health.answers, *node);
        let reported = status.map(|status| (status.version.clone(), versions(status)));
        let (program, at, supported) = match &reported {
            Some((program, (at, supported))) => {
                (program.as_str(), at.to_string(), supported.to_string())
            }
            None => ("unreachable", "-".to_owned(), "-".to_owned()),
        };
        table.row(vec![node.0.to_string(), program.to_owned(), at, supported]);
        let (at, supported) = reported.as_ref().map(|(_, reported)| *reported).unzip();
        nodes.push(json!({
            "node": node.0, "program": reported.map(|(program, _)| program),
            "cluster_version": at, "newest_version": supported,
        }));
    }
    if cli.output == Output::Json {
        let document = json!({
            "cluster_version": current, "newest_version": newest, "nodes": nodes,
        });
        output::line(&document.to_string())?;
        return Ok(Exit::Done);
    }
    output::line(&match current < newest {
        true => format!(
            "the cluster is at version {current}; \
             `holdfast cluster upgrade --finalize` raises it to {newest}"
        ),
        false => format!("the cluster is at version {current}, the newest that its nodes support"),
    })?;
    output::emit(table.render().as_bytes())?;
    Ok(Exit::Done)
}

/// Returns the member that is asked to finalize an upgrade to `newest`, preferably one that is not
/// given up as lost. Nodes of older releases do not know the request.
fn finalizer(answers: &Statuses, newest: u32, without: &[u64]) -> Option<NodeId> {
    let able = members(answers).filter(|(_, status)| versions(status).1 == newest);
    let best =
        able.min_by_key(|(node, status)| (without.contains(&node.0), status.state != "serving"));
    best.map(|(node, _)| node)
}

/// Returns a node that is not known to have reached `version`, except for those in `without`.
fn straggler(answers: &Statuses, version: u32, without: &[u64]) -> Option<NodeId> {
    let has_followed =
        |node| member(answers, node).is_some_and(|status| versions(status).0 >= version);
    answers.keys().copied().find(|node| !without.contains(&node.0) && !has_followed(*node))
}

async fn finalize(cli: &Cli, answers: &Statuses, newest: u32, without: &[u64]) -> Result<Exit> {
    let limit = cli.given_timeout.unwrap_or(LIMIT);
    let map = admin::map(&cli.endpoints, limit).await?;
    let target = finalizer(answers, newest, without).and_then(|node| map.nodes.get(&node));
    let Some(target) = target.filter(|_| newest > 1) else {
        return Err(refused("no node supports a version above 1: there is nothing to finalize"));
    };
    let target = admin::Member::of(&map, target);
    let mut client = target.connect(limit).await?;
    let request =
        admin::within(limit, FinalizeUpgradeRequest { without_node_ids: without.to_vec() });
    let response =
        client.finalize_upgrade(target.to(request)).await.map_err(|status| failed(&status))?;
    let version = response.into_inner().cluster_version;
    let end = Instant::now() + limit;
    loop {
        let health = health(&cli.endpoints, limit).await;
        // Without a map no node is asked, which does not mean that all have followed.
        let behind = match straggler(&health.answers, version, without) {
            Some(node) => format!("node {} has not switched to it yet", node.0),
            None if health.answers.is_empty() => "its nodes are unreachable".to_owned(),
            None => break,
        };
        if Instant::now() >= end {
            let text = format!("the cluster is at version {version}, but {behind}");
            return Err(exit::unfinished(text));
        }
        tokio::time::sleep(PAUSE).await;
    }
    let document = json!({"cluster_version": version});
    say(cli, &format!("the cluster is at version {version}"), &document)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the answers at the addresses of the nodes from 1 on.
    fn answers<const N: usize>(answers: [Result<StatusResponse>; N]) -> Statuses {
        (1..).map(NodeId).zip(answers).collect()
    }

    fn status(node_id: u64, cluster_version: u32, newest_version: u32) -> StatusResponse {
        let state = if node_id == 0 { "empty" } else { "serving" }.into();
        StatusResponse { node_id, state, cluster_version, newest_version, ..<_>::default() }
    }

    #[test]
    fn an_upgrade_is_unfinished_while_a_node_speaks_more_than_the_cluster_is_at() {
        let line = |versions: [(u32, u32); 3]| {
            let all = (1..).zip(versions);
            unfinished(&all.map(|(id, (at, to))| (NodeId(id), Ok(status(id, at, to)))).collect())
        };
        assert_eq!(line([(0, 0); 3]), None);
        assert_eq!(line([(2, 2); 3]), None);
        let mixed = line([(0, 0), (1, 2), (1, 2)]).unwrap();
        assert!(mixed.contains("at version 1, nodes support up to 2"), "{mixed}");
        assert!(line([(1, 2); 3]).is_some());
    }

    #[test]
    fn only_members_tell_the_version_of_the_cluster() {
        let away = Err(anyhow::anyhow!("away"));
        let all = answers([Ok(status(0, 1, 5)), Ok(status(9, 1, 5)), away, Ok(status(4, 4, 4))]);
        assert_eq!(version_bounds(&all), Some((4, 4)));
        assert_eq!(unfinished(&all), None);
        assert!(allows_moves(&all));
        assert_eq!(members(&all).map(|(node, _)| node.0).collect::<Vec<_>>(), [4]);
    }

    #[test]
    fn an_upgrade_is_finalized_by_a_member_that_is_not_given_up() {
        let all = answers([Ok(status(0, 1, 5)), Ok(status(2, 4, 5)), Ok(status(3, 4, 5))]);
        assert_eq!(finalizer(&all, 5, &[]), Some(NodeId(2)));
        assert_eq!(finalizer(&all, 5, &[1]), Some(NodeId(2)));
        assert_eq!(finalizer(&all, 5, &[1, 2]), Some(NodeId(3)));
    }

    #[test]
    fn another_node_at_the_address_of_a_member_does_not_follow_an_upgrade_for_it() {
        let all = answers([Ok(status(1, 5, 5)), Ok(status(9, 5, 5))]);
        assert_eq!(straggler(&all, 5, &[]), Some(NodeId(2)));
        assert_eq!(straggler(&all, 5, &[2]), None);
    }
}
