//! `holdfast cluster upgrade`: the version of the cluster, and the versions that its nodes support.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_admin as admin;
use holdfast_admin::health::health;
use holdfast_model::NodeId;
use holdfast_wire::v1::{FinalizeUpgradeRequest, StatusResponse};
use serde_json::json;

use crate::args::{Cli, Output};
use crate::cluster::{failed, say};
use crate::exit::{self, Exit, refused, unavailable};
use crate::output::{self, Table};

/// Time limit of a node's status, and of the wait for all nodes to follow.
const LIMIT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(100);

/// First cluster version in which nodes can join and replicas move.
pub const VERSION_THAT_MOVES: u32 = 3;

/// Statuses by node.
type Answers = BTreeMap<NodeId, Result<StatusResponse>>;

/// Returns the cluster version that a node uses, and the newest that it supports. Older
/// releases report neither.
fn versions(status: &StatusResponse) -> (u32, u32) {
    (status.cluster_version.max(1), status.newest_version.max(1))
}

/// Returns the lowest version that an answering node uses, and the newest that one supports.
fn extent(answers: &Answers) -> Option<(u32, u32)> {
    // An empty node, such as one with a replaced disk, does not know the cluster's version yet.
    let told = || answers.values().flatten().filter(|status| status.state != "empty").map(versions);
    Some((told().map(|(current, _)| current).min()?, told().map(|(_, newest)| newest).max()?))
}

/// Whether the cluster's version lets replicas move. If so, it has no nodes of an earlier release,
/// which ignore a new replication factor.
pub fn allows_moves(answers: &Answers) -> bool {
    extent(answers).is_none_or(|(current, _)| current >= VERSION_THAT_MOVES)
}

/// Returns a notice if an upgrade is not finalized.
pub fn unfinished(answers: &Answers) -> Option<String> {
    let (current, newest) = extent(answers).filter(|(current, newest)| current < newest)?;
    Some(format!(
        "upgrade not finalized: the cluster is at version {current}, nodes support up to {newest}; \
         see `holdfast cluster upgrade`"
    ))
}

/// Shows the versions, or raises the cluster's version and waits until every node has followed, but
/// for the lost ones in `without`.
///
/// # Errors
/// The refusal of the cluster, which names the node that prevents the upgrade.
pub async fn run(cli: &Cli, finalize: bool, without: &[u64]) -> Result<Exit> {
    let limit = cli.patience.unwrap_or(LIMIT);
    let health = health(&cli.endpoints, limit).await;
    let Some((current, newest)) = extent(&health.answers) else {
        return Err(unavailable(health.problems.join("; ")));
    };
    if finalize {
        return self::finalize(cli, &health.answers, newest, without).await;
    }
    let mut table = Table::new(["node", "server", "cluster version", "supports up to"]);
    let mut nodes = Vec::new();
    for (node, answer) in &health.answers {
        let told = answer.as_ref().ok().map(|status| (status.version.clone(), versions(status)));
        let (program, at, speaks) = match &told {
            Some((program, (at, speaks))) => (program.as_str(), at.to_string(), speaks.to_string()),
            None => ("unreachable", "-".to_owned(), "-".to_owned()),
        };
        table.row(vec![node.0.to_string(), program.to_owned(), at, speaks]);
        let (at, speaks) = told.as_ref().map(|(_, told)| *told).unzip();
        nodes.push(json!({
            "node": node.0, "program": told.map(|(program, _)| program),
            "cluster_version": at, "newest_version": speaks,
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

async fn finalize(cli: &Cli, answers: &Answers, newest: u32, without: &[u64]) -> Result<Exit> {
    let limit = cli.patience.unwrap_or(LIMIT);
    // Nodes of older releases do not know the call.
    let speaks = |answer: &&Result<StatusResponse>| {
        answer.as_ref().is_ok_and(|status| versions(status).1 == newest)
    };
    let knows = answers.iter().find(|(_, answer)| speaks(answer)).map(|(node, _)| *node);
    let map = admin::map(&cli.endpoints, limit).await?;
    let asked = knows.and_then(|node| map.nodes.get(&node));
    let Some(asked) = asked.filter(|_| newest > 1) else {
        return Err(refused("no node supports a version above 1: there is nothing to finalize"));
    };
    let asked = admin::Member::of(&map, asked);
    let mut client = asked.connect(limit).await?;
    let request =
        admin::within(limit, FinalizeUpgradeRequest { without_node_ids: without.to_vec() });
    let answer =
        client.finalize_upgrade(asked.to(request)).await.map_err(|status| failed(&status))?;
    let version = answer.into_inner().cluster_version;
    let end = Instant::now() + limit;
    loop {
        let health = health(&cli.endpoints, limit).await;
        let has_followed = |answer: &Result<StatusResponse>| {
            answer.as_ref().is_ok_and(|status| versions(status).0 >= version)
        };
        let mut waited_for = health.answers.iter().filter(|(node, _)| !without.contains(&node.0));
        let Some((node, _)) = waited_for.find(|(_, answer)| !has_followed(answer)) else { break };
        if Instant::now() >= end {
            return Err(exit::unfinished(format!(
                "the cluster is at version {version}, but node {} has not switched to it yet",
                node.0
            )));
        }
        tokio::time::sleep(PAUSE).await;
    }
    let document = json!({"cluster_version": version});
    say(cli, &format!("the cluster is at version {version}"), &document)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_is_unfinished_while_a_node_speaks_more_than_the_cluster_is_at() {
        let told = |cluster_version, newest_version| {
            Ok(StatusResponse { cluster_version, newest_version, ..StatusResponse::default() })
        };
        let line = |answers: [Result<StatusResponse>; 3]| {
            unfinished(&(1..).map(NodeId).zip(answers).collect())
        };
        assert_eq!(line([told(0, 0), told(0, 0), told(0, 0)]), None);
        assert_eq!(line([told(2, 2), told(2, 2), Err(anyhow::anyhow!("away"))]), None);
        let mixed = line([told(0, 0), told(1, 2), told(1, 2)]).unwrap();
        assert!(mixed.contains("at version 1, nodes support up to 2"), "{mixed}");
        assert!(line([told(1, 2), told(1, 2), told(1, 2)]).is_some());
        let empty = told(1, 2).map(|status| StatusResponse { state: "empty".into(), ..status });
        assert_eq!(line([told(2, 2), told(2, 2), empty]), None);
    }
}
