//! `holdfast cluster drain`, `remove` and `maintain`.
//!
//! A *drain* moves all replicas off a node, which can then be removed. During *maintenance*, the
//! replicas of an unreachable node are not replaced. The *map* lists the cluster's nodes and
//! shards; it is stored in range 0. The *occupant* is the node that now runs at a given node's
//! address.
//!
//! `changes` returns a client for requests that change the cluster. `say` prints a result as a
//! sentence or as JSON, depending on the output format.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_admin::health::{Statuses, health};
use holdfast_client::{Moves, NodeId};
use holdfast_wire::v1::ReplicaStatus;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use serde_json::json;

use crate::args::Cli;
use crate::cluster::{changes, say};
use crate::exit::{Exit, refused, unfinished};
use crate::moves::Snapshots;
use crate::occupant::Occupant;
use crate::{joining, moves, output, recover, session};

/// Interval at which a draining node is polled.
const PAUSE: Duration = Duration::from_secs(1);
/// Number of consecutive polls without the state `draining`, after which a drain counts as
/// cancelled.
const MISSING_MIN: u32 = 5;
/// Time limit of a node's status during the wait.
const STATUS_LIMIT: Duration = Duration::from_secs(2);
/// Template of the progress of a drain, until it is known how many bytes the node holds …
const SPINNER: &str = "{spinner} {msg}";
/// … and from then on.
const BAR: &str = "{wide_bar} {msg}";
/// The advice about a node whose address the map no longer has.
const REMOVED_BEFORE: &str = "It had already been removed, which is automatic if a new node takes \
                              over its peer address. Check `holdfast cluster nodes` before you \
                              change anything on its machine";

/// Starts moving all replicas off a node. If `waits` is set, waits until it is empty.
///
/// # Errors
/// The refusal of the cluster, with the remedy; the time limit.
pub async fn drain(cli: &Cli, node: u64, waits: bool) -> Result<Exit> {
    let end = cli.given_timeout.map(|limit| Instant::now() + limit);
    joining::start_drain(cli, NodeId(node), waits, end).await?;
    if waits {
        return until_empty(cli, NodeId(node), end).await;
    }
    let document = json!({"node": node, "draining": true});
    let sentence = format!("node {node} is being drained: see `holdfast cluster status`");
    say(cli, &sentence, &document)
}

/// Lets a node that was being drained take replicas again.
///
/// # Errors
/// The cluster rejects the request.
pub async fn cancel_drain(cli: &Cli, node: u64) -> Result<Exit> {
    changes(cli, cli.timeout()).await?.cancel_drain(NodeId(node)).await?;
    say(
        cli,
        &format!("node {node} accepts replicas again"),
        &json!({"node": node, "draining": false}),
    )
}

/// Permanently removes a drained node.
///
/// # Errors
/// The refusal of the cluster: it is not drained.
pub async fn remove(cli: &Cli, node: u64) -> Result<Exit> {
    let cluster = changes(cli, cli.timeout()).await?;
    // Afterwards the node has exited, and the map no longer has its address.
    let limit = STATUS_LIMIT.min(cli.timeout());
    let occupant = Occupant::of(&cli.endpoints, NodeId(node), limit).await;
    let was_removed = occupant == Occupant::Unknown
        && holdfast_admin::map(&cli.endpoints, limit)
            .await
            .is_ok_and(|map| !map.nodes.contains_key(&NodeId(node)));
    cluster.remove_node(NodeId(node)).await.map_err(recover::with_remedy)?;
    let advice = if was_removed { REMOVED_BEFORE.to_owned() } else { cleanup_advice(occupant) };
    let sentence = format!("node {node} is removed. {advice}");
    let successor = match occupant {
        Occupant::Member(successor) => Some(successor.0),
        _ => None,
    };
    say(cli, &sentence, &json!({"node": node, "removed": true, "address_used_by": successor}))
}

/// Returns advice for the machine of a removed node. It suggests stopping or deleting something
/// only with proof that it belongs to that node.
fn cleanup_advice(occupant: Occupant) -> String {
    let user = match occupant {
        Occupant::Itself => {
            return "It exits now: disable its service, and then delete its data directory".into();
        }
        Occupant::Starting | Occupant::Unknown => {
            return "It did not respond, so its machine may belong to another node by now. If it \
                    is started with its old data, it is rejected and exits"
                .into();
        }
        Occupant::Member(NodeId(node)) => &format!("Node {node}"),
        Occupant::Empty => "A new node that has not joined yet",
        Occupant::Foreign => "A node of another cluster",
    };
    format!("{user} now uses its address: keep the service and the data directory there")
}

/// Sets the time for which an unreachable node is not replaced. Zero turns maintenance off.
///
/// # Errors
/// The cluster rejects the request.
pub async fn maintain(cli: &Cli, node: u64, time: Duration) -> Result<Exit> {
    changes(cli, cli.timeout()).await?.maintain_node(NodeId(node), time).await?;
    let sentence = if time.is_zero() {
        format!("node {node} is no longer under maintenance")
    } else {
        format!("node {node} is under maintenance for {} s", time.as_secs())
    };
    say(cli, &sentence, &json!({"node": node, "maintained_ms": time.as_millis() as u64}))
}

/// The progress of a drain.
#[derive(Debug, PartialEq, Eq)]
enum Drained {
    /// It has this many replicas left.
    Partly(u32),
    /// Nothing of the cluster is left on it.
    Completely,
    /// It was cancelled.
    Cancelled,
}

/// Detects a cancelled drain: the node was seen draining, and then repeatedly was not.
#[derive(Debug, Default)]
struct CancelDetector {
    /// Whether any response has shown the node as draining.
    was_seen: bool,
    /// Consecutive responses in which the node was not draining.
    missing: u32,
}

impl CancelDetector {
    /// Records whether a response shows the node as draining, and returns whether the drain was
    /// cancelled. A node that has just started may briefly respond from a stale copy of range 0.
    fn note(&mut self, is_listed: bool) -> bool {
        self.was_seen |= is_listed;
        self.missing = if is_listed { 0 } else { self.missing + 1 };
        self.was_seen && self.missing >= MISSING_MIN
    }
}

/// Returns the progress of the drain of `node`.
fn drained(moves: &Moves, node: NodeId, detector: &mut CancelDetector) -> Drained {
    let standing = moves.nodes.iter().find(|standing| standing.node == node);
    let was_cancelled =
        detector.note(standing.is_some_and(|standing| standing.state == "draining"));
    match standing.map(|standing| (standing.state.as_str(), standing.replicas)) {
        Some(("removed" | "draining", 0)) => Drained::Completely,
        Some(("removed" | "draining", left)) => Drained::Partly(left),
        Some(_) if was_cancelled => Drained::Cancelled,
        Some((_, left)) => Drained::Partly(left),
        None => Drained::Partly(0),
    }
}

async fn until_empty(cli: &Cli, node: NodeId, end: Option<Instant>) -> Result<Exit> {
    let cluster = session::client(cli)?.cluster();
    let mut progress = Progress::new(node);
    let (mut detector, mut left) = (CancelDetector::default(), None);
    loop {
        match moves::current(cli, &cluster).await {
            Ok(moves) => match drained(&moves, node, &mut detector) {
                Drained::Completely => break,
                Drained::Cancelled => {
                    return Err(refused(format!("the drain of node {} was cancelled", node.0)));
                }
                Drained::Partly(replicas) => {
                    left = Some(replicas);
                    let statuses = health(&cli.endpoints, STATUS_LIMIT).await.answers;
                    let snapshots = if progress.bar.is_hidden() {
                        Snapshots::new()
                    } else {
                        moves::snapshots(cli, &moves, &statuses, STATUS_LIMIT).await
                    };
                    progress.show(replicas, &moves, &statuses, &snapshots);
                }
            },
            // The node that was asked may just be restarting.
            Err(error) if error.is_retryable() => {}
            Err(error) => return Err(error.into()),
        }
        if end.is_some_and(|end| Instant::now() >= end) {
            let left = left.map_or_else(|| "unknown".to_owned(), |n| n.to_string());
            return Err(unfinished(format!(
                "node {} is not empty yet, replicas left: {left}; the drain continues",
                node.0
            )));
        }
        tokio::time::sleep(PAUSE).await;
    }
    progress.bar.finish_and_clear();
    let sentence = format!("node {} is drained and can be removed", node.0);
    say(cli, &sentence, &json!({"node": node.0, "drained": true}))
}

/// Shows how much data is left on a draining node, and why ranges are waiting.
struct Progress {
    node: NodeId,
    bar: ProgressBar,
    /// The bytes that were left at first, and when that was.
    first: Option<(u64, Instant)>,
    /// The latest snapshot progress of each range that leaves the node. It is kept here because a
    /// snapshot is no longer reported once it is complete.
    sent: Snapshots,
    /// Reasons that were shown already.
    shown: BTreeSet<String>,
}

impl Progress {
    fn new(node: NodeId) -> Self {
        let bar =
            if output::decorated() { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
        bar.set_style(style(SPINNER));
        Self { node, bar, first: None, sent: Snapshots::new(), shown: BTreeSet::new() }
    }

    fn show(&mut self, replicas: u32, moves: &Moves, statuses: &Statuses, snapshots: &Snapshots) {
        let leaving = moves.moves.iter().filter(|moved| moved.from.contains(&self.node));
        let leaving: Vec<u64> = leaving.map(|moved| moved.range.0).collect();
        let status = statuses.get(&self.node).and_then(|response| response.as_ref().ok());
        let mut message = format!("node {}, replicas left: {replicas}", self.node.0);
        self.sent.extend(snapshots);
        self.sent.retain(|range, _| leaving.contains(range));
        if let Some(status) = status {
            let left = unsent(&status.replicas, &self.sent);
            let (first, since) = *self.first.get_or_insert((left, Instant::now()));
            message += &remaining_text(first, left, since.elapsed());
            advance(&self.bar, first, left);
        }
        self.bar.set_message(message);
        self.bar.tick();
        for (range, reason) in obstacles(self.node, &leaving, statuses) {
            if self.shown.insert(reason.clone()) {
                self.bar.suspend(|| output::note(&format!("range {range} is waiting: {reason}")));
            }
        }
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is constant")
}

/// Shows that `left` of the `first` bytes are left. The first call with any replaces the spinner by
/// a bar.
fn advance(bar: &ProgressBar, first: u64, left: u64) {
    if first == 0 {
        return;
    }
    if bar.length().is_none() {
        bar.set_style(style(BAR));
        bar.set_length(first);
    }
    bar.set_position(first.saturating_sub(left));
}

/// Returns why ranges are waiting to leave `node`, both those that are `leaving` and those that
/// have not started to. If the node does not respond, all waiting ranges are included.
fn obstacles(node: NodeId, leaving: &[u64], statuses: &Statuses) -> BTreeMap<u64, String> {
    let mut reasons = moves::reasons(statuses);
    if let Some(Ok(status)) = statuses.get(&node) {
        let is_listed = |range| status.replicas.iter().any(|replica| replica.range_id == range);
        reasons.retain(|range, _| leaving.contains(range) || is_listed(*range));
    }
    reasons
}

/// Returns the bytes of a node's `replicas` without what was `sent` of them, which is still here
/// until the members of its range have changed.
fn unsent(replicas: &[ReplicaStatus], sent: &Snapshots) -> u64 {
    let unsent = |replica: &ReplicaStatus| {
        let sent = sent.get(&replica.range_id).map_or(0, |snapshot| snapshot.sent_bytes);
        // The leader may have more to send than this replica holds.
        replica.data_bytes.saturating_sub(sent)
    };
    replicas.iter().map(unsent).sum()
}

/// Formats the remaining bytes, with the rate and the remaining time once some have been moved.
fn remaining_text(first: u64, left: u64, elapsed: Duration) -> String {
    let gone = first.saturating_sub(left);
    let rate = gone.checked_div(elapsed.as_secs()).unwrap_or(0);
    format!(", {}{}", HumanBytes(left), moves::pace(left, rate))
}

#[cfg(test)]
mod tests {
    use holdfast_client::NodeStanding;
    use holdfast_wire::v1::{RangeWait, SnapshotProgress, StatusResponse};

    use super::*;

    #[test]
    fn a_drain_is_cancelled_once_several_answers_in_a_row_do_not_have_its_mark_any_more() {
        let mut detector = CancelDetector::default();
        assert!((0..10).all(|_| !detector.note(false)), "it was not marked yet");
        for _ in 0..2 {
            assert!(!detector.note(true));
            assert!((1..MISSING_MIN).all(|_| !detector.note(false)), "a node has just started");
        }
        assert!(detector.note(false));
    }

    #[test]
    fn only_a_node_that_responds_itself_is_to_be_stopped_and_deleted() {
        use Occupant::{Empty, Foreign, Itself, Member, Starting, Unknown};
        for occupant in [Itself, Member(NodeId(4)), Empty, Starting, Foreign, Unknown] {
            let advice = cleanup_advice(occupant);
            let is_destructive = ["disable", "delete"].iter().any(|word| advice.contains(word));
            assert_eq!(is_destructive, occupant == Itself, "{advice}");
        }
        assert!(cleanup_advice(Member(NodeId(4))).starts_with("Node 4 now uses its address: keep"));
    }

    #[test]
    fn a_node_is_drained_once_it_is_marked_and_nothing_is_left() {
        let judge = |state: &str, replicas, was_seen| {
            let standing =
                NodeStanding { node: NodeId(4), state: state.into(), replicas, ..<_>::default() };
            let moves = Moves { nodes: vec![standing], ..Moves::default() };
            drained(&moves, NodeId(4), &mut CancelDetector { was_seen, missing: MISSING_MIN })
        };
        assert_eq!(judge("active", 0, false), Drained::Partly(0));
        assert_eq!(judge("draining", 2, false), Drained::Partly(2));
        assert_eq!(judge("draining", 0, true), Drained::Completely);
        assert_eq!(judge("removed", 0, true), Drained::Completely);
        assert_eq!(judge("active", 2, true), Drained::Cancelled);
    }

    #[test]
    fn ranges_that_cannot_begin_to_leave_a_node_are_told_as_well() {
        let wait = |range_id| RangeWait {
            range_id,
            reason: format!("{range_id} has no room"),
            is_split: None,
        };
        let driver = StatusResponse { waits: [7, 8].map(wait).to_vec(), ..<_>::default() };
        let replicas = vec![ReplicaStatus { range_id: 7, ..<_>::default() }];
        let drained = StatusResponse { replicas, ..<_>::default() };
        let mut statuses = Statuses::from([(NodeId(1), Ok(driver)), (NodeId(4), Ok(drained))]);
        let told = |statuses: &Statuses| -> Vec<u64> {
            obstacles(NodeId(4), &[], statuses).into_keys().collect()
        };
        assert_eq!(told(&statuses), [7]);
        statuses.insert(NodeId(4), Err(refused("it is down")));
        assert_eq!(told(&statuses), [7, 8]);
    }

    #[test]
    fn what_was_sent_of_one_range_does_not_hide_what_is_left_of_others() {
        let replica =
            |(range_id, data_bytes)| ReplicaStatus { range_id, data_bytes, ..<_>::default() };
        let replicas = [(1, 100), (2, 500)].map(replica);
        let snapshot = |sent_bytes| SnapshotProgress { sent_bytes, ..<_>::default() };
        let left = |sent: &[(u64, u64)]| {
            let sent = sent.iter().map(|(range, bytes)| (*range, snapshot(*bytes)));
            unsent(&replicas, &sent.collect())
        };
        assert_eq!(left(&[]), 600);
        assert_eq!(left(&[(1, 900)]), 500);
        assert_eq!(left(&[(1, 900), (2, 200)]), 300);
    }

    #[test]
    fn a_bar_shows_the_part_that_has_gone_once_the_node_has_told_what_it_holds() {
        let mut progress = Progress {
            node: NodeId(4),
            bar: ProgressBar::hidden(),
            first: None,
            sent: Snapshots::new(),
            shown: BTreeSet::new(),
        };
        let mut show = |statuses: &Statuses| {
            progress.show(1, &Moves::default(), statuses, &Snapshots::new());
            (progress.bar.length(), progress.bar.position())
        };
        assert_eq!(show(&Statuses::new()), (None, 0));
        let holds = |data_bytes| {
            let replicas = vec![ReplicaStatus { data_bytes, ..<_>::default() }];
            Statuses::from([(NodeId(4), Ok(StatusResponse { replicas, ..<_>::default() }))])
        };
        assert_eq!(show(&holds(400)), (Some(400), 0));
        assert_eq!(show(&holds(100)), (Some(400), 300));
        assert_eq!(show(&holds(500)), (Some(400), 0), "clients have written");
    }

    #[test]
    fn the_time_left_follows_from_what_has_gone() {
        let ten = Duration::from_secs(10);
        assert_eq!(remaining_text(5 << 30, 5 << 30, ten), ", 5.00 GiB");
        assert_eq!(remaining_text(5 << 30, 5 << 30, Duration::ZERO), ", 5.00 GiB");
        assert_eq!(
            remaining_text(5000 << 20, 4000 << 20, ten),
            ", 3.91 GiB, 100.00 MiB/s, 40 s remaining"
        );
    }
}
