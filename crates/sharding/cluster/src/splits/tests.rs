//! The records of splits from the request to the publication, without replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_kv::command::CompareTarget;
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use holdfast_model::{ClusterMap, NodeId, RangeId, Span};
use holdfast_placement::split::{SplitCause, SplitPlan, SplitWait};
use holdfast_wire::peer::v1::{LedRange, NodeReport, SplitReport};
use holdfast_wire::system::v1::{
    Cluster, ClusterVersion, KeyspaceRecord, NodeRecord, RangeRecord, ReplicaDescriptor,
};
use holdfast_wire::v1;
use prost::Message;

use super::commands::record_request;
use super::executor::empty_child;
use super::failures::FailedSplits;
use super::{view, writes};
use crate::shared::cluster_view::{FREE_BYTES_UNKNOWN, NodeReports};
use crate::system_range::layout::{self, Records, may_publish};
use crate::system_range::transaction::Transaction;
use crate::system_range::transaction::tests::apply;

const PARENT: RangeId = RangeId(1);
const CHILD: RangeId = RangeId(2);

/// Returns a cluster of three nodes, whose keyspace `orders` has one range and splits on request.
fn records() -> Records {
    let mut records = Records { revision: 1, ..Records::default() };
    let mut set = |key: &[u8], value: Vec<u8>| records.set(key, Some(&value), 1).unwrap();
    let cluster = Cluster { next_range_id: 2, next_replica_id: 1_003, ..<_>::default() };
    set(layout::CLUSTER, cluster.encode_to_vec());
    set(layout::VERSION, ClusterVersion { version: 5, reached: 5 }.encode_to_vec());
    for id in 1..=3 {
        let node = Some(v1::Node { id, weight_milli: 1_000, ..<_>::default() });
        set(&layout::node_key(id), NodeRecord { node, ..<_>::default() }.encode_to_vec());
    }
    let (name, splits) = ("orders".into(), v1::Splits::Manual.into());
    let keyspace = Some(v1::Keyspace { id: 1, name, splits, ..layout::system_keyspace(3) });
    let keyspace = KeyspaceRecord { keyspace, replicas_wanted: 3, ..<_>::default() };
    set(&layout::keyspace_key("orders"), keyspace.encode_to_vec());
    let replica = |node_id| v1::Replica { id: 999 + node_id, node_id, voter: true };
    let range = v1::Range {
        id: PARENT.0,
        keyspace_id: 1,
        epoch: 1,
        membership_index: 7,
        replicas: (1..=3).map(replica).collect(),
        leader_node_id: 1,
        ..<_>::default()
    };
    layout::replica_records(&range).into_iter().for_each(|(key, value)| set(&key, value.to_vec()));
    set(&layout::range_key(PARENT), RangeRecord { range: Some(range) }.encode_to_vec());
    records
}

fn keyspace(records: &mut Records) -> &mut KeyspaceRecord {
    &mut records.keyspaces.get_mut("orders").unwrap().value
}

fn settings(records: &mut Records) -> &mut v1::Keyspace {
    keyspace(records).keyspace.as_mut().unwrap()
}

/// Returns the reports of three nodes, of which the first leads all ranges.
fn node_reports(records: &Records) -> NodeReports {
    let led = records.ranges.keys().map(|id| {
        let epoch = records.published(*id).unwrap().epoch;
        let split = Some(SplitReport { epoch, ..<_>::default() });
        LedRange { range_id: id.0, term: 1, split, ..<_>::default() }
    });
    let report = |led| NodeReport { room_bytes: 1 << 40, led, ..<_>::default() };
    let reports = [report(led.collect()), report(Vec::new()), report(Vec::new())];
    NodeReports { reports: (1..).map(NodeId).zip(reports).collect(), ..<_>::default() }
}

fn plan(records: &Records) -> SplitPlan {
    view::plan(records, &node_reports(records), &BTreeSet::new(), &BTreeMap::new())
}

fn request(records: &mut Records) {
    let (transaction, _) = record_request(records, PARENT, 0, 5).unwrap();
    apply(records, &transaction);
}

/// Writes one transaction of the planner, and returns it.
fn decide(records: &mut Records) -> Transaction {
    let mut all = Transaction::new(records);
    writes::plan(records, &plan(records).splits, 9, &mut all);
    apply(records, &all);
    all
}

/// Returns the copy with which the leader of the child of `parent` publishes.
fn elected(records: &Records, parent: RangeId) -> v1::Range {
    let child = records.planned_child(parent).unwrap().clone();
    v1::Range { membership_index: 40, leader_node_id: 1, ..child }
}

fn publish(records: &mut Records, parent: RangeId) {
    let transaction = writes::publish(records, elected(records, parent)).unwrap();
    apply(records, &transaction);
}

/// Returns the keys that a transaction compares, without `sys/` and zeros, with their revisions.
fn compared(transaction: &Transaction) -> Vec<String> {
    let compares = transaction.compares.iter().map(|compare| {
        let Some(CompareTarget::Revision(revision)) = compare.target else { panic!("{compare:?}") };
        let key = String::from_utf8_lossy(&compare.key[4..]).replace("0000000000000000000", "");
        format!("{key}@{revision}")
    });
    compares.collect()
}

fn spans(map: &ClusterMap) -> Vec<Span> {
    let mut spans: Vec<Span> = map.ranges.values().map(|range| range.span).collect();
    spans.sort_by_key(|span| span.start);
    spans
}

#[test]
fn map_has_the_child_as_a_hint_until_both_halves_are_published() {
    let mut records = records();
    request(&mut records);
    assert_eq!(records.map().unwrap().ranges[&PARENT].child, None, "it is only requested");
    let decision = decide(&mut records);
    let expected =
        ["splits/1@2", "ranges/1@1", "divergences/1@0", "unfilled/1@0", "keyspaces/orders@1"];
    assert_eq!(compared(&decision), expected);
    assert_eq!((decision.cluster.next_range_id, decision.cluster.next_replica_id), (3, 1_006));
    assert_eq!((records.splits[&PARENT].value.planned_on, records.replicas.len()), (7, 6));
    let map = records.map().unwrap();
    assert_eq!((spans(&map), map.parent_of(CHILD).unwrap().id), (vec![Span::ALL], PARENT));
    assert_eq!(plan(&records), SplitPlan::default(), "it is planned once");

    let publication = writes::publish(&records, elected(&records, PARENT)).unwrap();
    let expected = ["keyspaces/orders@1", "splits/1@3", "ranges/1@1", "ranges/2@0"];
    assert_eq!(compared(&publication), expected);
    apply(&mut records, &publication);
    let map = records.map().unwrap();
    assert_eq!((spans(&map), map.keyspaces["orders"].ranges), (Span::split_ring(2), 2));
    assert!(map.ranges.values().all(|range| range.epoch.0 == 2 && range.child.is_none()));
    assert!(records.splits.is_empty());
}

#[test]
fn parent_is_never_published_alone() {
    let old = records().published(PARENT).unwrap().clone();
    assert!(may_publish(&v1::Range { leader_node_id: 2, ..old.clone() }, &old));
    let lower = v1::Range { end: 1 << 63, epoch: 2, ..old.clone() };
    assert!(!may_publish(&lower, &old));
    assert!(!may_publish(&old, &lower), "a leader that is behind would undo the split");
}

#[test]
fn keyspace_grows_to_its_requested_ranges_within_the_limit_of_transactions() {
    let mut records = records();
    settings(&mut records).ranges_requested = 512;
    let mut was_full = false;
    for _ in 0..60 {
        let due = plan(&records).splits.len();
        let decision = decide(&mut records);
        was_full |= records.splits.len() < due;
        assert!(decision.compares.len() + decision.steps.len() + 2 <= TRANSACTION_OPERATIONS_MAX);
        for parent in records.splits.keys().copied().collect::<Vec<_>>() {
            publish(&mut records, parent);
        }
    }
    assert_eq!(spans(&records.map().unwrap()), Span::split_ring(512));
    assert_eq!(records.replicas.len(), 3 * 512);
    assert!(was_full);
}

#[test]
fn void_split_condemns_its_child_and_only_a_manual_one_stays_requested() {
    for is_manual in [false, true] {
        let mut records = records();
        settings(&mut records).ranges_requested = 2;
        decide(&mut records);
        if is_manual {
            request(&mut records);
        }
        let child = elected(&records, PARENT);
        let transaction = writes::end_void(&records, PARENT);
        apply(&mut records, &transaction);
        assert_eq!(records.splits.contains_key(&PARENT), is_manual);
        for node in (1..=3).map(NodeId) {
            let removed = records.removed_from(node);
            assert_eq!(removed.iter().map(|group| group.range).collect::<Vec<_>>(), [CHILD]);
        }
        assert!(writes::publish(&records, child).is_none());
        decide(&mut records);
        assert_eq!(records.planned_child(PARENT).unwrap().id, 3, "IDs are not used again");
    }
}

#[test]
fn split_of_a_dropped_keyspace_is_not_published_and_is_void_once_that_is_gone() {
    let mut records = records();
    request(&mut records);
    decide(&mut records);
    keyspace(&mut records).dropping = true;
    assert!(writes::publish(&records, elected(&records, PARENT)).is_none());
    assert!(writes::delete_stale(&records, PARENT).is_none());
    records.keyspaces.clear();
    let deletion = writes::delete_stale(&records, PARENT).unwrap();
    apply(&mut records, &deletion);
    assert_eq!((records.splits.len(), records.removed_from(NodeId(1)).len()), (0, 1));
}

#[test]
fn request_is_deleted_once_it_is_stale_but_a_planned_split_continues() {
    let mut records = records();
    request(&mut records);
    let is_stale = |records: &Records, change: fn(&mut Records)| {
        let mut records = records.clone();
        change(&mut records);
        writes::delete_stale(&records, PARENT).is_some()
    };
    let never: fn(&mut Records) = |records| settings(records).splits = 0;
    assert!(!is_stale(&records, |_| ()));
    assert!(is_stale(&records, never));
    assert!(is_stale(&records, |records| keyspace(records).dropping = true));
    assert!(is_stale(&records, |records| records.ranges.clear()));
    assert!(is_stale(&records, |records| records.splits.get_mut(&PARENT).unwrap().value.epoch = 0));
    decide(&mut records);
    assert!(!is_stale(&records, never));
}

#[test]
fn request_with_an_epoch_splits_the_range_only_once() {
    let mut records = records();
    let writes = |records: &Records, epoch| {
        let (transaction, split) = record_request(records, PARENT, epoch, 5).unwrap();
        (!transaction.is_empty(), split.epoch, split.child_range_id)
    };
    assert_eq!(writes(&records, 1), (true, 1, 0));
    request(&mut records);
    assert_eq!(writes(&records, 1), (false, 1, 0));
    decide(&mut records);
    assert_eq!(writes(&records, 0), (false, 1, CHILD.0));
    publish(&mut records, PARENT);
    assert_eq!([writes(&records, 1), writes(&records, 0)], [(false, 1, 0), (true, 2, 0)]);
}

#[test]
fn refused_request_gives_its_reason() {
    let refusal = |range, epoch, change: fn(&mut Records)| {
        let mut records = records();
        change(&mut records);
        record_request(&records, RangeId(range), epoch, 5).unwrap_err().to_string()
    };
    let narrow: fn(&mut Records) = |records| {
        records.ranges.get_mut(&PARENT).unwrap().value.range.as_mut().unwrap().end = 1 << 32;
    };
    let full: fn(&mut Records) = |records| {
        let known = records.ranges[&PARENT].clone();
        records.ranges.extend((2..=4_096).map(|id| (RangeId(id), known.clone())));
    };
    let etcd: fn(&mut Records) = |records| settings(records).set_kind(v1::KeyspaceKind::Etcd);
    for (refusal, reason) in [
        (refusal(9, 0, |_| ()), "range 9 does not exist"),
        (refusal(1, 0, |records| keyspace(records).dropping = true), "range 1 does not exist"),
        (refusal(0, 0, |_| ()), "it is the system range"),
        (refusal(1, 2, |_| ()), "is 1, not 2"),
        (refusal(1, 0, |records| records.version = None), "cluster upgrade --finalize"),
        (refusal(1, 0, |records| settings(records).splits = 0), "alter orders --splits manual"),
        (refusal(1, 0, etcd), "is an etcd keyspace"),
        (refusal(1, 0, narrow), "too narrow"),
        (refusal(1, 0, full), "limit of 4096 ranges"),
    ] {
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
fn split_waits_for_a_settled_keyspace_and_for_current_reports() {
    let wait = |change: fn(&mut Records, &mut NodeReports)| {
        let mut records = records();
        request(&mut records);
        let mut node_reports = node_reports(&records);
        change(&mut records, &mut node_reports);
        let plan = view::plan(&records, &node_reports, &BTreeSet::new(), &BTreeMap::new());
        let wait = plan.waiting.get(&PARENT).copied();
        assert_eq!(plan.splits == [(PARENT, SplitCause::Manual)], wait.is_none(), "{plan:?}");
        wait
    };
    fn report(node_reports: &mut NodeReports, node: u64) -> &mut NodeReport {
        node_reports.reports.get_mut(&NodeId(node)).unwrap()
    }
    assert_eq!(wait(|_, _| ()), None);
    let unsettled = Some(SplitWait::KeyspaceIsUnsettled);
    assert_eq!(wait(|records, _| settings(records).suspended = true), unsettled);
    assert_eq!(wait(|records, _| keyspace(records).successor_id = 2), unsettled);
    assert_eq!(wait(|records, _| _ = records.unfilled.insert(PARENT)), Some(SplitWait::Unfilled));
    let ahead =
        wait(|_, node_reports| report(node_reports, 1).led[0].split.as_mut().unwrap().epoch = 2);
    assert_eq!(ahead, Some(SplitWait::NoReport));
    let unmeasured =
        wait(|_, node_reports| report(node_reports, 3).room_bytes = FREE_BYTES_UNKNOWN);
    assert_eq!(unmeasured, Some(SplitWait::Behind(NodeId(3))));
}

#[test]
fn empty_child_names_the_parent_on_its_node_and_never_founds_its_range() {
    let mut records = records();
    request(&mut records);
    decide(&mut records);
    let range = records.published(PARENT).cloned();
    let leader = ReplicaDescriptor { range, replica_id: 1_000, founder: true, ..<_>::default() };
    let child = records.planned_child(PARENT).unwrap();
    let created = empty_child(&leader, child, NodeId(2), 1_001).unwrap();
    assert_eq!((created.replica_id, created.node_id, created.founder), (1_004, 2, false));
    assert_eq!((created.parent_range_id, created.parent_replica_id), (PARENT.0, 1_001));
    assert_eq!(empty_child(&leader, child, NodeId(4), 1_001), None);
}

#[test]
fn pause_after_a_void_split_doubles_until_the_range_has_split() {
    let (mut records, mut failed) = (records(), FailedSplits::default());
    request(&mut records);
    let mut now = Duration::ZERO;
    for (count, seconds) in (1..).zip([2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600]) {
        decide(&mut records);
        failed.observe(&records, now);
        let transaction = writes::end_void(&records, PARENT);
        apply(&mut records, &transaction);
        failed.observe(&records, now);
        now += Duration::from_secs(seconds);
        let plan_at = |now| {
            view::plan(&records, &node_reports(&records), &BTreeSet::new(), &failed.by_range(now))
        };
        let early = plan_at(now - Duration::from_millis(1));
        assert_eq!(early.waiting, [(PARENT, SplitWait::Failed(count))].into());
        assert_eq!(plan_at(now).splits, [(PARENT, SplitCause::Manual)]);
    }
    decide(&mut records);
    failed.observe(&records, now);
    publish(&mut records, PARENT);
    failed.observe(&records, now);
    assert_eq!(failed.by_range(now), BTreeMap::new());
}

#[test]
fn planned_split_is_overdue_five_seconds_after_it_was_first_seen() {
    let (mut records, mut failed) = (records(), FailedSplits::default());
    request(&mut records);
    decide(&mut records);
    let seen = [10_000, 14_999, 15_000].map(Duration::from_millis).map(|now| {
        failed.observe(&records, now);
        failed.by_range(now).get(&PARENT).map(|failures| (failures.count, failures.is_overdue))
    });
    assert_eq!(seen, [None, None, Some((0, true))]);
}

#[test]
fn replaced_keyspace_loses_its_requested_splits_and_takes_no_new_ones() {
    let mut records = records();
    request(&mut records);
    let replaced = settings(&mut records);
    (replaced.suspended, replaced.ranges_requested) = (true, 4);
    assert!(writes::delete_stale(&records, PARENT).is_none(), "it is being restored");
    settings(&mut records).original_name = "shop".into();
    assert!(writes::delete_stale(&records, PARENT).is_some());
    assert_eq!(plan(&records), SplitPlan::default());
    let refusal = record_request(&records, PARENT, 0, 5).unwrap_err().to_string();
    assert!(refusal.contains("has been replaced"), "{refusal}");
    keyspace(&mut records).replacement = Some(<_>::default());
    assert!(writes::delete_stale(&records, PARENT).is_none(), "it is taking a name");
}
