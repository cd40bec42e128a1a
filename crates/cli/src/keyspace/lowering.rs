//! Asks for confirmation before a lower replication factor leaves a range (shard) without fault
//! tolerance.
//!
//! A *doubt* is a reason why a node's replicas may be unhealthy. With one, scripts need `--yes`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal, Write};

use anyhow::{Context, Result};
use holdfast_admin as admin;
use holdfast_admin::health::{Statuses, health};
use holdfast_model::{KeyspaceDescriptor, NodeId, RangeDescriptor};
use holdfast_wire::v1::StatusResponse;

use super::voters;
use crate::args::Cli;
use crate::cluster::{STATUS_LIMIT, keyspace_of};
use crate::exit::refused;
use crate::output;

/// The reason why a node's replicas cannot be relied on, by node.
type Doubts = BTreeMap<NodeId, &'static str>;

/// Returns once the keyspace `name` may be set to the replication factor `factor` without `--yes`.
///
/// If that costs a range its fault tolerance, a user at a terminal is asked. A script gets a
/// warning if all replicas are known to be healthy.
///
/// # Errors
/// The change is not confirmed, and must not be made.
pub async fn confirm(cli: &Cli, name: &str, factor: u32) -> Result<()> {
    // The cluster rejects the factors 0 and 2. It accepts 2 only where that changes nothing.
    if matches!(factor, 0 | 2) {
        return Ok(());
    }
    let map = match admin::map(&cli.endpoints, cli.timeout()).await {
        Ok(map) if factor == 1 || map.keyspace(name).is_ok() => map,
        Err(error) if factor == 1 => {
            let cause = holdfast_terminal::exit::message(&error);
            let doubt = format!("the health of its replicas is unknown ({cause})");
            return decide(&consequence(name, factor), Some(&doubt));
        }
        // The cluster rejects the change too, and audits the attempt.
        _ => return Ok(()),
    };
    let keyspace = keyspace_of(&map, name)?;
    let ranges = map.ranges_of(name)?;
    if !is_lowered(keyspace, &ranges, factor) {
        return Ok(());
    }
    let health = health(&cli.endpoints, cli.given_timeout.unwrap_or(STATUS_LIMIT)).await;
    let doubts = doubts(&ranges, &health.answers);
    if ranges.iter().all(|range| keeps_tolerance(range, factor, &doubts)) {
        return Ok(());
    }
    let doubts: Vec<_> =
        doubts.iter().map(|(node, why)| format!("node {} {why}", node.0)).collect();
    let doubt = (!doubts.is_empty()).then(|| doubts.join(", "));
    decide(&consequence(name, factor), doubt.as_deref())
}

/// Whether `factor` takes replicas away from the keyspace.
fn is_lowered(keyspace: &KeyspaceDescriptor, ranges: &[&RangeDescriptor], factor: u32) -> bool {
    keyspace.replication_factor > factor
        || ranges.iter().any(|range| voters(range).count() > factor as usize)
}

/// Returns the nodes that hold replicas of `ranges` and are not known to be healthy.
fn doubts(ranges: &[&RangeDescriptor], answers: &Statuses) -> Doubts {
    let holders: BTreeSet<NodeId> =
        ranges.iter().flat_map(|range| &range.replicas).map(|replica| replica.node).collect();
    let serving = |node: NodeId| -> Option<&StatusResponse> {
        let status = answers.get(&node)?.as_ref().ok()?;
        (status.node_id == node.0 && status.state == "serving").then_some(status)
    };
    let doubt = |node: NodeId| {
        let Some(status) = serving(node) else { return Some("is down or unreachable") };
        let mut failed = status.replicas.iter().filter(|replica| !replica.failure.is_empty());
        if failed.any(|replica| ranges.iter().any(|range| range.id.0 == replica.range_id)) {
            return Some("has a failed replica");
        }
        let mut others =
            holders.iter().filter(|other| **other != node && serving(**other).is_some());
        let is_partitioned = others.any(|other| !status.connected_node_ids.contains(&other.0));
        is_partitioned.then_some("is not connected to all other replicas")
    };
    holders.iter().filter_map(|node| Some((*node, doubt(*node)?))).collect()
}

/// Whether `range` has a quorum after one more failure once it has only `factor` replicas. The
/// cluster removes the replicas in trouble first.
fn keeps_tolerance(range: &RangeDescriptor, factor: u32, doubts: &Doubts) -> bool {
    let factor = factor as usize;
    let healthy = voters(range).filter(|node| !doubts.contains_key(node)).count();
    healthy.min(factor) > factor / 2 + 1
}

/// Describes what is lost by the change.
fn consequence(name: &str, factor: u32) -> String {
    match factor {
        1 => format!(
            "a replication factor of 1 deletes all but one replica of each range of keyspace \
             {name:?}; after that, the failure of one node makes its ranges unavailable, and the \
             loss of its disk loses their data permanently"
        ),
        _ => format!(
            "a replication factor of {factor} deletes replicas of keyspace {name:?} and leaves \
             ranges that cannot tolerate the failure of another node"
        ),
    }
}

/// Asks a user at a terminal. Otherwise warns, or refuses if there is a `doubt` about the replicas.
fn decide(consequence: &str, doubt: Option<&str>) -> Result<()> {
    let doubt = doubt.map(|doubt| format!("{doubt} (see `holdfast cluster status`)"));
    if io::stdin().is_terminal() && output::is_stderr_terminal() {
        output::note(&format!("warning: {consequence}"));
        if let Some(doubt) = doubt {
            output::note(&format!("warning: {doubt}"));
        }
        return if is_agreed().context("cannot read the confirmation")? {
            Ok(())
        } else {
            Err(refused("not confirmed; nothing was changed"))
        };
    }
    let Some(doubt) = doubt else {
        output::note(&format!("warning: {consequence}; add --yes to omit this warning"));
        return Ok(());
    };
    Err(refused(format!(
        "nothing was changed, because {doubt}: {consequence}; bring back or replace the affected \
         nodes, or add --yes to lower the factor anyway"
    )))
}

fn is_agreed() -> io::Result<bool> {
    io::stderr().write_all(b"Lower the replication factor? [y/N] ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

#[cfg(test)]
mod tests {
    use holdfast_wire::v1::ReplicaStatus;

    use super::*;
    use crate::keyspace::tests::range;

    #[test]
    fn a_range_keeps_its_fault_tolerance_only_with_a_healthy_replica_beyond_its_quorum() {
        let keeps = |replicas, down: u64, factor| {
            let doubts = (1..=down).map(|node| (NodeId(node), "is down")).collect();
            keeps_tolerance(&range(1, replicas), factor, &doubts)
        };
        assert!(!keeps(3, 0, 1) && !keeps(5, 0, 1));
        assert!(keeps(5, 0, 3) && keeps(5, 2, 3) && keeps(5, 1, 4) && keeps(7, 3, 5));
        assert!(!keeps(5, 3, 3) && !keeps(5, 2, 4));
    }

    #[test]
    fn only_a_connected_member_with_working_replicas_is_beyond_doubt() {
        let healthy = |node_id| StatusResponse {
            node_id,
            state: "serving".into(),
            connected_node_ids: (1..=3).filter(|other| *other != node_id).collect(),
            ..<_>::default()
        };
        let doubted = |third: Option<Result<StatusResponse>>| {
            let away = Err(anyhow::anyhow!("it holds no replica"));
            let others = [(1, Ok(healthy(1))), (2, Ok(healthy(2))), (4, away)];
            let all = others.into_iter().chain(third.map(|third| (3, third)));
            let answers = all.map(|(node, answer)| (NodeId(node), answer)).collect();
            doubts(&[&range(1, 3)], &answers).into_keys().map(|node| node.0).collect::<Vec<_>>()
        };
        let failed = |range_id| {
            let replica =
                ReplicaStatus { range_id, failure: "is corrupt".into(), ..<_>::default() };
            StatusResponse { replicas: vec![replica], ..healthy(3) }
        };
        assert!(doubted(Some(Ok(healthy(3)))).is_empty());
        assert!(doubted(Some(Ok(failed(9)))).is_empty(), "of another keyspace");
        for third in [
            None,
            Some(Err(anyhow::anyhow!("connection refused"))),
            Some(Ok(StatusResponse { state: "empty".into(), ..healthy(0) })),
            Some(Ok(StatusResponse { connected_node_ids: vec![1], ..healthy(3) })),
            Some(Ok(failed(1))),
        ] {
            assert_eq!(doubted(third), [3]);
        }
    }
}
