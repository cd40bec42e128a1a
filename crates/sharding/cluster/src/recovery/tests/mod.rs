//! Plans and metadata repairs for clusters whose range 0 disagrees with the remaining replicas.

mod backups;
mod splits;

use std::time::Duration;

use bytes::Bytes;
use holdfast_model::{NodeId, RangeId, ReplicaId, Span};
use holdfast_wire::peer::v1::{
    EntryId, HighestIds, NodeSilence, NodeSurvey, RecoveryFence, RecoveryNotes, ReplicaSurvey,
    SurveyedMembership, VoterSet, replica_survey,
};
use holdfast_wire::system::v1::{
    AuthRecord, AuthUser, Cluster, KeyspaceRecord, KeyspaceReplacement, NodeRecord, RangeRecord,
    ReplicaDescriptor,
};
use holdfast_wire::v1::{self, RecoveryAction};
use prost::Message;

use super::inventory::Inventory;
use super::mend::{MetadataRepair, cancellation, last_transaction, remaining_problems};
use super::plan::{check_survivors, is_worse, plan};
use super::surveys::Surveys;
use crate::system_range::layout::{self, Records, system_keyspace};
use crate::system_range::transaction::tests::apply;

/// Node 1 of three, whose range 0 knows only itself.
struct Scene {
    records: Records,
    node: NodeSurvey,
    backups: v1::RecoveryBackups,
}

impl Scene {
    fn new() -> Self {
        let node =
            NodeSurvey { node_id: 1, cluster_version: 5, newest_version: 5, ..<_>::default() };
        let mut scene = Self { records: Records::default(), node, backups: <_>::default() };
        let cluster = Cluster { next_keyspace_id: 1, next_node_id: 4, ..Cluster::default() };
        scene.set(layout::CLUSTER, &cluster);
        for id in 1..=3 {
            let node = Some(v1::Node { id, peer_address: format!("n{id}:1"), ..<_>::default() });
            scene.set(&layout::node_key(id), &NodeRecord { node, ..NodeRecord::default() });
        }
        scene.record(0, "sys", 1, |_| {});
        scene.host(0, "sys", 1, |_| true);
        scene.copy_map();
        scene
    }

    fn set(&mut self, key: &[u8], record: &impl Message) {
        self.records.revision += 1;
        self.records.set(key, Some(&record.encode_to_vec()), self.records.revision).unwrap();
    }

    fn copy_map(&mut self) {
        self.node.map = Some(v1::MapResponse::from(&self.records.map().unwrap()));
    }

    /// Writes the records of a keyspace. Its ranges have the IDs from `1000 * id` on.
    fn record(&mut self, id: u64, name: &str, count: u32, change: impl Fn(&mut KeyspaceRecord)) {
        let keyspace = v1::Keyspace { id, name: name.into(), ranges: count, ..system_keyspace(3) };
        let mut record = KeyspaceRecord { keyspace: Some(keyspace), ..KeyspaceRecord::default() };
        change(&mut record);
        self.set(&layout::keyspace_key(name), &record);
        for range in ranges(id, count) {
            for (key, value) in layout::replica_records(&range) {
                self.records.set(&key, Some(&value), self.records.revision).unwrap();
            }
            self.set(&layout::range_key(RangeId(range.id)), &RangeRecord { range: Some(range) });
        }
        self.records.cluster.as_mut().unwrap().value.next_keyspace_id = id + 1;
    }

    /// Gives the node a replica, with data, of each range of a keyspace that it `has`.
    fn host(&mut self, id: u64, name: &str, count: u32, has: impl Fn(u64) -> bool) {
        for range in ranges(id, count).into_iter().filter(|range| has(range.id % 1_000)) {
            self.node.replicas.push(ReplicaSurvey {
                range_id: range.id,
                replica_id: range.replicas[0].id,
                state: replica_survey::State::Running.into(),
                last: Some(EntryId { term: 2, leader: 1, index: 9 }),
                membership: Some(membership(&range.replicas, 0)),
                revision: 7,
                descriptor: Some(ReplicaDescriptor {
                    keyspace: name.into(),
                    range: Some(range),
                    ..ReplicaDescriptor::default()
                }),
                ..ReplicaSurvey::default()
            });
        }
    }

    fn surveys(&self) -> Surveys {
        let mut surveys = Surveys::new([NodeId(2), NodeId(3)].into());
        surveys.add(self.node.clone());
        surveys.backups = self.backups.clone();
        surveys
    }

    fn plan(&self) -> Result<v1::RecoveryPlan, String> {
        let surveys = self.surveys();
        Ok(plan(&self.records, &surveys, &Inventory::of(&self.records, &surveys)?))
    }

    /// Forces every range of the plan, and repairs range 0. Returns the warnings.
    fn recover(&mut self) -> Vec<String> {
        let held: Vec<u64> = self.plan().unwrap().ranges.iter().map(|one| one.range_id).collect();
        for replica in self.node.replicas.iter_mut().filter(|one| held.contains(&one.range_id)) {
            let alone = [v1::Replica { id: replica.replica_id, node_id: 1, voter: true }];
            replica.membership = Some(membership(&alone, 11));
        }
        let notes = RecoveryNotes { map: self.node.map.clone(), ..RecoveryNotes::default() };
        self.node.fence = Some(RecoveryFence {
            lost_node_ids: vec![2, 3],
            held_range_ids: held,
            plan: notes.encode_to_vec().into(),
            ..RecoveryFence::default()
        });
        let surveys = self.surveys();
        let mut warnings = Vec::new();
        for _ in 0..20 {
            let inventory = Inventory::of(&self.records, &surveys).unwrap();
            let mending = MetadataRepair::new(&self.records, &surveys, &inventory);
            warnings.extend(mending.warnings.clone());
            let Some(transaction) = mending.next_transaction() else { return warnings };
            assert!(transaction.compares.len() + transaction.steps.len() <= 126);
            apply(&mut self.records, &transaction);
            let map = self.records.map().unwrap();
            for keyspace in map.keyspaces.values() {
                let mapped = map.ranges.values().filter(|range| range.keyspace == keyspace.id);
                assert_eq!(mapped.count(), keyspace.ranges as usize, "no map shows a part");
            }
        }
        panic!("mending does not end");
    }

    /// Returns the name and the ID of each keyspace.
    fn keyspaces(&self) -> Vec<(&str, u64)> {
        let known = self.records.keyspaces.values().filter_map(|one| one.value.keyspace.as_ref());
        known.map(|keyspace| (keyspace.name.as_str(), keyspace.id)).collect()
    }
}

fn ranges(keyspace_id: u64, count: u32) -> Vec<v1::Range> {
    let range = |(id, Span { start, end }): (u64, Span)| {
        let replica = |node_id| v1::Replica { id: 10 * id + node_id, node_id, voter: true };
        let replicas = (1..=3).map(replica).collect();
        v1::Range { id, keyspace_id, start, end, epoch: 1, replicas, ..v1::Range::default() }
    };
    (1_000 * keyspace_id..).zip(Span::split_ring(count)).map(range).collect()
}

fn membership(members: &[v1::Replica], index: u64) -> SurveyedMembership {
    SurveyedMembership {
        position: Some(EntryId { term: index, leader: 1, index }),
        committed: true,
        voters: vec![VoterSet { replica_ids: members.iter().map(|one| one.id).collect() }],
        members: members.to_vec(),
    }
}

#[test]
fn mending_256_ranges_leaves_only_the_survivors_and_removes_the_lost_nodes() {
    let mut scene = Scene::new();
    scene.record(1, "shop", 256, |record| record.unconfirmed_replicas = vec![10_002]);
    scene.host(1, "shop", 256, |_| true);
    scene.copy_map();
    let condemned = &mut scene.records.replicas.get_mut(&ReplicaId(10_001)).unwrap().value;
    condemned.set_state(holdfast_wire::system::v1::replica_record::State::Removed);
    assert_eq!(scene.plan().unwrap().ranges.len(), 257);
    assert_eq!(scene.recover(), [""; 0]);
    let map = scene.records.map().unwrap();
    assert_eq!(map.nodes.keys().collect::<Vec<_>>(), [&NodeId(1)]);
    assert!(map.ranges.values().all(|range| range.replicas.len() == 1));
    assert_eq!(scene.records.replicas.len(), 257);
    assert_eq!(scene.records.removed_from(NodeId(1)), []);
    assert_eq!(scene.records.keyspaces["shop"].value.unconfirmed_replicas, [0; 0]);
}

#[test]
fn forgotten_keyspaces_return_from_a_newer_map_or_from_their_replicas() {
    let mut scene = Scene::new();
    scene.record(1, "shop", 2, |_| {});
    scene.host(1, "shop", 2, |_| true);
    let survivor = scene.records.clone();
    scene.record(2, "mapped", 128, |record| record.keyspace.as_mut().unwrap().quota_bytes = 9);
    scene.host(2, "mapped", 128, |_| true);
    scene.copy_map();
    scene.host(3, "shop", 4, |_| true);
    scene.records = survivor;
    let warnings = scene.recover().join("\n");
    assert_eq!(scene.keyspaces(), [("mapped", 2), ("shop", 1), ("shop-3", 3), ("sys", 0)]);
    assert_eq!(scene.records.map().unwrap().keyspaces["mapped"].quota_bytes, 9);
    assert!(warnings.contains("now \"shop-3\"") && warnings.contains("settings of"), "{warnings}");
}

#[test]
fn keyspaces_that_nobody_can_miss_need_no_survivors() {
    let mut scene = Scene::new();
    scene.record(1, "dropping", 2, |record| record.dropping = true);
    scene.host(1, "dropping", 2, |range| range == 0);
    scene.record(2, "new", 2, |record| record.creating = true);
    scene.copy_map();
    // The lost nodes have dropped this one, and given its name to another.
    scene.record(3, "shop", 2, |_| {});
    scene.node.map.as_mut().unwrap().revision = scene.records.revision + 5;
    scene.host(4, "shop", 1, |_| true);
    let planned: Vec<_> = scene.plan().unwrap().ranges.iter().map(|one| one.range_id).collect();
    assert_eq!(planned, [0, 4_000]);
    assert!(scene.recover().iter().any(|warning| warning.contains("\"new\" was still being")));
    assert_eq!(scene.keyspaces(), [("shop", 4), ("sys", 0)]);
    assert!(scene.records.removed_from(NodeId(1)).iter().any(|one| one.replica.0 == 10_001));
    assert!(scene.records.replicas.values().all(|record| record.value.node_id == 1));
}

#[test]
fn range_without_a_survivor_needs_a_decision_and_makes_a_plan_worse() {
    let mut scene = Scene::new();
    scene.host(1, "shop", 4, |_| true);
    let confirmed = scene.plan().unwrap();
    assert!(!is_worse(&confirmed, &confirmed));
    scene.node.replicas.remove(3);
    let now = scene.plan().unwrap();
    assert_eq!((now.ranges[3].range_id, now.ranges[3].action()), (1_002, RecoveryAction::Recreate));
    assert!(is_worse(&now, &confirmed) && !is_worse(&confirmed, &now));
    let refusal = check_survivors(&now, v1::WithoutSurvivor::Unspecified).unwrap_err();
    assert!(refusal.contains("range 1002") && refusal.contains("--from STORE"), "{refusal}");
    assert_eq!(check_survivors(&now, v1::WithoutSurvivor::Empty), Ok(()));
}

#[test]
fn refusals_name_their_remedies() {
    let refusal = |change: fn(&mut Scene)| {
        let mut scene = Scene::new();
        scene.node.highest = Some(HighestIds { node_id: 3, ..HighestIds::default() });
        change(&mut scene);
        let checked = scene.surveys().check(Duration::from_secs(60));
        checked.and_then(|()| scene.plan()).err().unwrap_or_default()
    };
    fn heard(scene: &mut Scene) {
        scene.node.silences = vec![NodeSilence { node_id: 3, connected: false, silent_ms: 20_500 }];
    }
    assert_eq!(refusal(|_| {}), "");
    assert!(refusal(heard).contains("try again in 40 s"));
    let is_refused_already = refusal(|scene| {
        heard(scene);
        scene.node.refused_node_ids = vec![3];
    });
    assert_eq!(is_refused_already, "");
    assert!(refusal(|scene| scene.node.highest = None).contains("no node 2"));
    assert!(refusal(|scene| scene.node.cluster_version = 4).contains("--without 2,3"));
    assert!(refusal(|scene| scene.node.replicas.clear()).contains("--salvage"));
    assert!(refusal(|scene| scene.node.replicas[0].state = 3).contains("not running"));
    let gap = refusal(|scene| {
        scene.record(1, "shop", 2, |_| {});
        scene.records.ranges.remove(&RangeId(1_001));
        scene.copy_map();
    });
    assert!(gap.contains("exactly once") && gap.contains("--salvage"), "{gap}");
}

#[test]
fn forced_system_range_skips_used_ids_and_invalidates_tokens() {
    let mut scene = Scene::new();
    let auth = AuthRecord { revision: 4, is_head: true, token_key: "old".into(), ..<_>::default() };
    scene.set(layout::AUTH, &auth);
    scene.set(b"sys/auth/users/ann", &AuthUser { name: "ann".into(), ..<_>::default() });
    scene.node.users_revision = 6;
    scene.node.highest =
        Some(HighestIds { node_id: 7, range_id: 30, replica_id: 90, keyspace_id: 5 });
    let key = || Bytes::from_static(b"new");
    assert!(last_transaction(&scene.records, &scene.surveys(), key()).is_empty());
    scene.recover();
    let last = last_transaction(&scene.records, &scene.surveys(), key());
    apply(&mut scene.records, &last);
    let next = &scene.records.cluster.as_ref().unwrap().value;
    assert_eq!(next.next_node_id, 8);
    assert!(next.next_range_id > 31 && next.next_replica_id > 91 && next.next_keyspace_id > 6);
    let auth = &scene.records.auth.as_ref().unwrap().value;
    assert!(auth.token_key == key() && auth.revision > 6 && auth.tokens_from == auth.revision);
}

/// Returns a scene in which range 1000 waits for its backup, and has lost its majority again.
fn with_unfilled_range(is_keyspace_suspended: bool) -> Scene {
    let mut scene = Scene::new();
    let suspend = |record: &mut KeyspaceRecord| {
        record.keyspace.as_mut().unwrap().suspended = is_keyspace_suspended;
    };
    scene.record(1, "shop", 1, suspend);
    scene.host(1, "shop", 1, |_| true);
    scene.copy_map();
    scene.node.replicas[1].suspended = true;
    scene.records.unfilled.insert(RangeId(1_000));
    scene
}

#[test]
fn range_that_waits_for_its_backup_is_never_presented_as_kept() {
    let mut scene = with_unfilled_range(false);
    let current = scene.plan().unwrap();
    assert_eq!(current.ranges[1].action(), RecoveryAction::Fill);
    assert!(!is_worse(&current, &current));
    // A node that has just started does not know the marker yet.
    scene.records.unfilled.clear();
    assert!(is_worse(&current, &scene.plan().unwrap()));
}

#[test]
fn recovery_is_unfinished_until_the_marker_of_a_filled_range_is_gone() {
    let mut scene = with_unfilled_range(false);
    assert!(!scene.plan().unwrap().unfinished);
    scene.node.replicas[1].suspended = false;
    assert!(scene.plan().unwrap().unfinished);
}

#[test]
fn old_marker_does_not_put_a_replaced_keyspace_back_into_service() {
    let mut scene = with_unfilled_range(true);
    scene.recover();
    assert_eq!(scene.plan().unwrap().ranges[1].action(), RecoveryAction::Finish);
    assert!(scene.records.unfilled.is_empty());
}

#[test]
fn forgotten_swap_of_names_is_reported() {
    let mut scene = Scene::new();
    scene.record(1, "copy", 1, |_| {});
    scene.host(1, "copy", 1, |_| true);
    scene.copy_map();
    let map = scene.node.map.as_mut().unwrap();
    map.revision += 5;
    map.keyspaces.iter_mut().find(|keyspace| keyspace.id == 1).unwrap().name = "shop".into();
    scene.recover();
    let surveys = scene.surveys();
    let inventory = Inventory::of(&scene.records, &surveys).unwrap();
    let problems = remaining_problems(&scene.records, &surveys, &inventory).join("\n");
    assert!(problems.contains("\"shop\" has its earlier name \"copy\""), "{problems}");
}

#[test]
fn replacement_is_canceled_if_the_successor_loses_a_range() {
    let mut scene = Scene::new();
    scene.record(1, "copy", 2, |record| {
        record.keyspace.as_mut().unwrap().suspended = true;
        record.replacement = Some(KeyspaceReplacement { name: "shop".into(), ..<_>::default() });
    });
    scene.host(1, "copy", 2, |id| id == 1_000);
    scene.copy_map();
    let inventory = Inventory::of(&scene.records, &scene.surveys()).unwrap();
    assert!(!inventory.kept[&1].keyspace.suspended, "it served before, so it is filled again");
    assert!(cancellation(&scene.records, &inventory, &[RangeId(7)]).is_none());
    let (name, transaction) = cancellation(&scene.records, &inventory, &[RangeId(1_001)]).unwrap();
    assert_eq!(name, "copy");
    apply(&mut scene.records, &transaction);
    assert!(cancellation(&scene.records, &inventory, &[RangeId(1_001)]).is_none());
}
