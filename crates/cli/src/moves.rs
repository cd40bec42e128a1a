//! `holdfast cluster moves`, and the notes on moves in `cluster status`. Both also show splits.
//!
//! A *move* transfers a replica of a range (shard) to another node, which receives its data as a
//! Raft snapshot. A *split* divides a range in two. The *standing* of a node is its membership
//! state: joining, active, draining or removed.
//!
//! A range *waits* if its move or split cannot proceed yet, and the nodes report the *reason* as
//! text in their statuses. The *endpoints* are the node addresses on the command line.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use holdfast_admin as admin;
use holdfast_admin::health::{Health, Statuses, health, named};
use holdfast_client::{Cluster, Error, Move, Moves, NodeId, NodeStanding, Split};
use holdfast_wire::v1::SnapshotProgress;
use indicatif::HumanBytes;
use serde_json::json;

use crate::args::{Cli, Output};
use crate::exit::Exit;
use crate::output::{self, Table};
use crate::splits::report;
use crate::{manual_move, session};

/// Maximum number of listed reasons why ranges wait. A reason that contains a figure differs for
/// every range, so there can be many.
const REASONS_MAX: usize = 10;
/// The column heads of `cluster moves`.
const HEADS: [&str; 9] = [
    "range",
    "keyspace",
    "from",
    "to",
    "cause",
    "elapsed s",
    "data MiB",
    "snapshot",
    "waiting for",
];

/// Returns why ranges wait to move or split, by range ID.
pub fn reasons(statuses: &Statuses) -> BTreeMap<u64, String> {
    holdfast_health::waits(statuses.values().flatten())
}

/// Returns the moves and the standing of all nodes.
///
/// # Errors
/// Those of [`with_splits`].
pub async fn current(cli: &Cli, cluster: &Cluster) -> Result<Moves, Error> {
    Ok(with_splits(cli, cluster).await?.0)
}

/// Returns the moves, the standing of all nodes, and the splits.
///
/// The SDK may reach a new node at the address of an old one. Until that node has joined, it knows
/// no nodes, not even itself. In that case the endpoints are queried instead.
///
/// # Errors
/// No member of the cluster responds, or the one that does runs an earlier release.
pub async fn with_splits(cli: &Cli, cluster: &Cluster) -> Result<(Moves, Vec<Split>), Error> {
    let (moves, splits) = cluster.moves_and_splits().await?;
    if !moves.nodes.is_empty() {
        return Ok((moves, splits));
    }
    let limit = cli.timeout();
    let of_member = admin::first_of(&cli.endpoints, |address| async move {
        let response = admin::moves(address, limit).await?;
        ensure!(!response.nodes.is_empty(), "{address} has not joined a cluster yet");
        Ok(response)
    });
    let mut response = of_member.await.map_err(|error| Error::Unavailable(format!("{error:#}")))?;
    let splits = response.splits.drain(..).map(Split::from).collect();
    Ok((response.into(), splits))
}

/// The progress of the snapshots that fill new replicas, by range.
pub type Snapshots = BTreeMap<u64, SnapshotProgress>;

/// Fetches the progress of the snapshots that belong to `moves`. Only the leader of a range knows
/// it, and the `statuses` of the nodes identify the leaders.
pub async fn snapshots(
    cli: &Cli,
    moves: &Moves,
    statuses: &Statuses,
    limit: Duration,
) -> Snapshots {
    let filled = moves.moves.iter().filter(|moved| !moved.to.is_empty());
    let filled: BTreeSet<u64> = filled.map(|moved| moved.range.0).collect();
    if filled.is_empty() {
        return Snapshots::new();
    }
    let Ok(map) = admin::map(&cli.endpoints, limit).await else { return Snapshots::new() };
    let sends = |node: NodeId| {
        let status = statuses.get(&node).and_then(|reply| reply.as_ref().ok());
        let mut replicas = status.into_iter().flat_map(|status| &status.replicas);
        replicas.any(|r| r.role == "leader" && filled.contains(&r.range_id))
    };
    let requests = map.nodes.values().filter(|node| sends(node.id));
    let requests = requests.map(|node| admin::Member::of(&map, node).moves(limit));
    let reported = join_all(requests).await.into_iter().flatten().flat_map(|reply| reply.moves);
    reported.filter_map(|moved| Some((moved.range_id, moved.snapshot?))).collect()
}

/// Describes the progress of a snapshot.
fn sent(snapshot: &SnapshotProgress) -> String {
    let SnapshotProgress { sent_bytes, total_bytes, bytes_per_second } = *snapshot;
    let pace = pace(total_bytes.saturating_sub(sent_bytes), bytes_per_second);
    format!("{} of {}{pace}", HumanBytes(sent_bytes), HumanBytes(total_bytes))
}

/// Formats a transfer rate and the remaining time. Returns an empty string if nothing is being
/// sent.
pub fn pace(left_bytes: u64, bytes_per_second: u64) -> String {
    match left_bytes.checked_div(bytes_per_second) {
        Some(seconds) if left_bytes > 0 => {
            format!(", {}/s, {seconds} s remaining", HumanBytes(bytes_per_second))
        }
        _ => String::new(),
    }
}

/// Returns a line for each of the most frequent reasons, with the ranges that wait for it.
pub fn lines(reasons: &BTreeMap<u64, String>) -> Vec<String> {
    let mut ranges: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (range, reason) in reasons {
        ranges.entry(reason).or_default().push(*range);
    }
    let line = |(reason, ranges): (&str, Vec<u64>)| match ranges.as_slice() {
        [range] => format!("range {range} is waiting: {reason}"),
        ranges => format!("{} ranges ({}) are waiting: {reason}", ranges.len(), named(ranges)),
    };
    let mut ranges: Vec<_> = ranges.into_iter().collect();
    ranges.sort_by_key(|(_, ranges)| Reverse(ranges.len()));
    let others: usize = ranges.iter().skip(REASONS_MAX).map(|(_, ranges)| ranges.len()).sum();
    let others = (others > 0).then(|| {
        format!("ranges waiting for other reasons: {others}; see `holdfast -o json cluster moves`")
    });
    ranges.into_iter().take(REASONS_MAX).map(line).chain(others).collect()
}

/// Returns the time since the Unix epoch.
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns the notes of `cluster status` on membership changes, moves and splits. None of these
/// keeps clients from using the cluster.
pub async fn notes(cli: &Cli, health: &Health, limit: Duration) -> Vec<String> {
    // Nodes of earlier releases do not support the request, and move no replicas.
    let moves = match session::client(cli) {
        Ok(client) => tokio::time::timeout(limit, with_splits(cli, &client.cluster())).await,
        Err(_) => return Vec::new(),
    };
    let (moves, splits) = moves.ok().and_then(Result::ok).unwrap_or_default();
    let mut notes = membership_notes(&moves, now());
    notes.extend(report::lines(&splits));
    notes.extend(report::progress(&health.map, &health.answers));
    notes.extend(lines(&reasons(&health.answers)));
    let cancelled = manual_move::cancelled(cli, &health.answers, limit).await;
    notes.extend(cancelled.iter().filter_map(manual_move::line));
    notes
}

fn membership_notes(moves: &Moves, now: Duration) -> Vec<String> {
    let mut notes: Vec<String> =
        moves.nodes.iter().filter_map(|node| standing(node, now)).collect();
    match moves.moves.len() {
        0 => {}
        1 => notes.push("1 range is moving: see `holdfast cluster moves`".into()),
        count => notes.push(format!("{count} ranges are moving: see `holdfast cluster moves`")),
    }
    notes
}

/// Describes a node that is joining, draining or under maintenance.
fn standing(node: &NodeStanding, now: Duration) -> Option<String> {
    let id = node.node.0;
    let maintained = Duration::from_millis(node.maintained_until_ms).saturating_sub(now);
    match node.state.as_str() {
        "joining" => Some(format!("node {id} is joining")),
        "draining" if node.replicas == 0 => {
            Some(format!("node {id} is drained: remove it with `holdfast cluster remove {id}`"))
        }
        "draining" => Some(format!("node {id} is being drained, replicas left: {}", node.replicas)),
        "active" if !maintained.is_zero() => {
            let minutes = maintained.as_secs().div_ceil(60);
            Some(format!("node {id} is under maintenance for another {minutes} min"))
        }
        _ => None,
    }
}

/// Lists the IDs of nodes.
pub fn nodes(nodes: &[NodeId]) -> String {
    match nodes {
        [] => "-".to_owned(),
        nodes => nodes.iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(","),
    }
}

/// Shows the moves and splits in progress, and the reasons why some are waiting.
///
/// # Errors
/// No node responds, or the one that does runs an earlier release.
pub async fn list(cli: &Cli) -> Result<Exit> {
    let (moves, splits) = with_splits(cli, &session::client(cli)?.cluster()).await?;
    let health = health(&cli.endpoints, cli.timeout()).await;
    let mut reasons = reasons(&health.answers);
    let replicas = health.answers.values().flatten().flat_map(|status| &status.replicas);
    let led = replicas.filter(|replica| replica.role == "leader");
    let sizes: BTreeMap<u64, u64> = led.map(|r| (r.range_id, r.data_bytes)).collect();
    let snapshots = snapshots(cli, &moves, &health.answers, cli.timeout()).await;
    let cancelled = manual_move::cancelled(cli, &health.answers, cli.timeout()).await;
    let mut table = Table::new(HEADS);
    let mut documents = Vec::new();
    let now = now();
    for moved in &moves.moves {
        let Move { range, keyspace, from, to, cause, since_ms } = moved;
        let reason = reasons.remove(&range.0);
        let bytes = sizes.get(&range.0);
        let snapshot = snapshots.get(&range.0);
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect::<Vec<_>>();
        documents.push(json!({
            "range": range.0, "keyspace": keyspace, "from": ids(from), "to": ids(to),
            "cause": cause, "since_ms": since_ms, "data_bytes": bytes, "waits_for": reason,
            "snapshot": snapshot.map(|snapshot| json!({
                "sent_bytes": snapshot.sent_bytes, "total_bytes": snapshot.total_bytes,
                "bytes_per_second": snapshot.bytes_per_second,
            })),
        }));
        table.row(vec![
            range.0.to_string(),
            keyspace.clone(),
            nodes(from),
            nodes(to),
            cause.clone(),
            now.saturating_sub(Duration::from_millis(*since_ms)).as_secs().to_string(),
            bytes.map_or_else(|| "-".to_owned(), |bytes| (bytes >> 20).to_string()),
            snapshot.map_or_else(|| "-".to_owned(), sent),
            reason.unwrap_or_else(|| "-".to_owned()),
        ]);
    }
    let (split_table, split_documents) = report::list(&splits, &mut reasons, now);
    if cli.output == Output::Json {
        let nodes: serde_json::Value = moves.nodes.iter().map(standing_json).collect();
        let cancelled: Vec<_> = cancelled.iter().filter_map(manual_move::document).collect();
        let document = json!({
            "moves": documents, "nodes": nodes, "waits": reasons, "cancelled": cancelled,
            "splits": split_documents, "rewrites": report::rewrites(&health.answers),
        });
        output::line(&document.to_string())?;
        return Ok(Exit::Done);
    }
    if moves.moves.is_empty() {
        output::line("no moves in progress")?;
    } else {
        output::emit(table.render().as_bytes())?;
    }
    if !splits.is_empty() {
        output::emit(format!("\n{}", split_table.render()).as_bytes())?;
    }
    let cancelled = cancelled.iter().filter_map(manual_move::line);
    let progress = report::progress(&health.map, &health.answers).into_iter();
    progress.chain(lines(&reasons)).chain(cancelled).for_each(|line| output::note(&line));
    Ok(Exit::Done)
}

fn standing_json(node: &NodeStanding) -> serde_json::Value {
    json!({
        "node": node.node.0, "state": node.state, "replicas": node.replicas,
        "maintained_until_ms": node.maintained_until_ms,
    })
}

#[cfg(test)]
mod tests {
    use holdfast_client::RangeId;
    use holdfast_wire::v1::{RangeWait, ReplicaStatus, StatusResponse};

    use super::*;

    fn status(led: &[u64], waits: &[(u64, &str)]) -> Result<StatusResponse> {
        let replica =
            |id: &u64| ReplicaStatus { range_id: *id, role: "leader".into(), ..<_>::default() };
        let wait = |(range_id, reason): &(u64, &str)| RangeWait {
            range_id: *range_id,
            reason: (*reason).to_owned(),
            is_split: None,
        };
        Ok(StatusResponse {
            replicas: led.iter().map(replica).collect(),
            waits: waits.iter().map(wait).collect(),
            ..StatusResponse::default()
        })
    }

    #[test]
    fn the_reason_of_a_ranges_leader_counts_whoever_answers_first() {
        for (leader, driver) in [(1, 2), (2, 1)] {
            let statuses = Statuses::from([
                (NodeId(leader), status(&[4], &[(4, "near")])),
                (NodeId(driver), status(&[0], &[(4, "far"), (5, "far")])),
            ]);
            let expected = BTreeMap::from([(4, "near".to_owned()), (5, "far".to_owned())]);
            assert_eq!(reasons(&statuses), expected);
        }
    }

    #[test]
    fn the_reasons_for_a_move_and_for_a_split_do_not_hide_each_other() {
        let statuses = Statuses::from([
            (NodeId(1), status(&[4], &[(4, "cannot split yet: near")])),
            (NodeId(2), status(&[0], &[(4, "move"), (4, "cannot split yet: far")])),
        ]);
        assert_eq!(reasons(&statuses)[&4], "move; cannot split yet: near");
    }

    #[test]
    fn the_reasons_of_a_deposed_leader_or_planner_are_left_out() {
        let mut current = status(&[0, 4], &[]).unwrap();
        current.replicas.iter_mut().for_each(|replica| replica.term = 2);
        let cut_off = status(&[0, 4, 6], &[(4, "old"), (5, "old"), (6, "current")]);
        let statuses = Statuses::from([(NodeId(1), Ok(current)), (NodeId(2), cut_off)]);
        assert_eq!(reasons(&statuses), BTreeMap::from([(6, "current".to_owned())]));
    }

    #[test]
    fn ranges_that_wait_for_the_same_share_a_line() {
        let reasons = (1..=40).map(|range| (range, "add a node".to_owned()));
        let reasons = reasons.chain([(50, "no room".to_owned())]).collect();
        let expected = [
            "40 ranges (1, 2, 3, 4, 5, 6, 7, 8, …) are waiting: add a node",
            "range 50 is waiting: no room",
        ];
        assert_eq!(lines(&reasons), expected);
    }

    #[test]
    fn thousands_of_different_reasons_take_a_few_lines() {
        let reason =
            |range: u64| if range > 4_000 { "shared".into() } else { format!("{range} MB") };
        let lines = lines(&(1..=4_096).map(|range| (range, reason(range))).collect());
        assert_eq!(lines.len(), REASONS_MAX + 1);
        assert!(lines[0].starts_with("96 ranges") && lines[0].ends_with("shared"), "{lines:?}");
        assert!(lines[REASONS_MAX].contains("other reasons: 3991;"), "{lines:?}");
    }

    #[test]
    fn a_snapshot_shows_its_rate_and_the_time_left_until_all_is_sent() {
        let at = |sent_bytes, bytes_per_second| {
            sent(&SnapshotProgress { sent_bytes, total_bytes: 3 << 30, bytes_per_second })
        };
        assert_eq!(at(0, 0), "0 B of 3.00 GiB");
        assert_eq!(at(1 << 30, 32 << 20), "1.00 GiB of 3.00 GiB, 32.00 MiB/s, 64 s remaining");
        assert_eq!(at(3 << 30, 32 << 20), "3.00 GiB of 3.00 GiB");
    }

    #[test]
    fn status_tells_which_nodes_come_and_go() {
        let node = |id, state: &str, replicas, maintained_until_ms| NodeStanding {
            node: NodeId(id),
            state: state.into(),
            maintained_until_ms,
            replicas,
        };
        let nodes = vec![
            node(1, "active", 9, 0),
            node(2, "active", 9, 200_000),
            node(3, "active", 9, 100_000),
            node(4, "draining", 2, 0),
            node(5, "draining", 0, 0),
            node(6, "removed", 0, 0),
            node(7, "joining", 0, 0),
        ];
        let moves = vec![Move { range: RangeId(4), ..Move::default() }];
        let expected = [
            "node 2 is under maintenance for another 2 min",
            "node 4 is being drained, replicas left: 2",
            "node 5 is drained: remove it with `holdfast cluster remove 5`",
            "node 7 is joining",
            "1 range is moving: see `holdfast cluster moves`",
        ];
        let now = Duration::from_secs(100);
        assert_eq!(membership_notes(&Moves { moves, nodes }, now), expected);
        assert!(membership_notes(&Moves::default(), now).is_empty());
    }
}
