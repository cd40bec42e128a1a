//! Plans for clusters whose backups may be newer than their survivors.

use holdfast_wire::peer::v1::SurveyedCuts;
use holdfast_wire::system::v1::Lineage;
use holdfast_wire::v1::BackupComparison::{Newer, NotNewer, OnlyCopy, Unusable};
use holdfast_wire::v1::{self, RecoveryAction, WithoutSurvivor};

use super::Scene;
use crate::recovery::backups::check;
use crate::recovery::inventory::Inventory;
use crate::recovery::plan::{is_worse, plan};
use crate::system_range::layout::{self, system_keyspace};

const CUT: u64 = 77;

/// Returns the plan for a survivor at revision 7 that has not applied the end of its log.
fn plan_with(revision: u64, unapplied_cuts: Option<Vec<u64>>) -> v1::RecoveryPlan {
    let mut scene = Scene::new();
    scene.record(1, "shop", 1, |_| {});
    scene.host(1, "shop", 1, |_| true);
    scene.copy_map();
    scene.node.replicas[1].unapplied_cuts = unapplied_cuts.map(|ids| SurveyedCuts { ids });
    scene.backups.spans =
        vec![v1::BackedUpSpan { keyspace_id: 1, revision, cut_id: CUT, ..<_>::default() }];
    scene.plan().unwrap()
}

#[test]
fn survivor_is_replaced_only_if_its_whole_log_lacks_the_cut() {
    let verdict = |plan: &v1::RecoveryPlan| (plan.ranges[1].action(), plan.ranges[1].backup());
    let kept = plan_with(8, Some(vec![CUT]));
    assert_eq!(verdict(&kept), (RecoveryAction::Force, NotNewer));
    assert_eq!(verdict(&plan_with(7, Some(Vec::new()))), (RecoveryAction::Force, NotNewer));
    let replaced = plan_with(8, Some(vec![CUT - 1]));
    assert_eq!(verdict(&replaced), (RecoveryAction::Recreate, Newer));
    assert!(is_worse(&replaced, &kept) && !is_worse(&replaced, &replaced));
    assert!(check(&replaced, WithoutSurvivor::Suspended).is_ok());
    assert!(check(&replaced, WithoutSurvivor::Empty).is_err());
    let unknown = plan_with(8, None);
    assert_eq!(verdict(&unknown), (RecoveryAction::Force, Unusable));
    assert!(check(&unknown, WithoutSurvivor::Suspended).is_err());
}

#[test]
fn salvage_never_replaces_a_survivor_with_an_unapplied_log() {
    for (revision, expected) in [(8, NotNewer), (9, Unusable)] {
        let mut scene = Scene::new();
        scene.record(1, "shop", 1, |_| {});
        scene.host(1, "shop", 1, |_| true);
        scene.copy_map();
        scene.backups.spans = vec![v1::BackedUpSpan { keyspace_id: 1, revision, ..<_>::default() }];
        // This replica has a shorter log, but has applied more of it.
        let mut other = scene.node.clone();
        other.node_id = 4;
        other.replicas.remove(0);
        other.replicas[0].replica_id += 3;
        other.replicas[0].revision = 8;
        other.replicas[0].last.as_mut().unwrap().index -= 1;
        let mut surveys = scene.surveys();
        surveys.add(other);
        let inventory = Inventory::of(&scene.records, &surveys).unwrap();
        let range = plan(&scene.records, &surveys, &inventory).ranges.remove(1);
        assert_eq!((range.action(), range.backup()), (RecoveryAction::Force, expected));
    }
}

#[test]
fn forgotten_keyspace_is_created_again_but_a_dropped_one_is_not() {
    let mut scene = Scene::new();
    scene.records.cluster.as_mut().unwrap().value.next_keyspace_id = 2;
    for (id, name) in [(1, "dropped"), (2, "young")] {
        let keyspace =
            Some(v1::Keyspace { id, name: name.into(), ranges: 2, ..system_keyspace(3) });
        scene.backups.keyspaces.push(v1::BackedUpKeyspace { keyspace, system_revision: 1_000 });
    }
    let plan = scene.plan().unwrap();
    let planned = plan.ranges[1..].iter().map(|one| (one.keyspace_id, one.backup()));
    assert_eq!(planned.collect::<Vec<_>>(), [(2, OnlyCopy); 2]);
    // An interruption has left only its second range.
    scene.host(2, "young", 2, |index| index == 1);
    let ids = scene.plan().unwrap().ranges.into_iter().map(|range| range.range_id);
    assert_eq!(ids.collect::<Vec<_>>(), [0, 2_000, 2_001]);
}

#[test]
fn recovery_counts_once_and_above_what_a_stale_system_range_knows() {
    for (version, expected) in [(5, 1), (6, 3)] {
        let mut scene = Scene::new();
        scene.node.cluster_version = version;
        scene.set(layout::LINEAGE, &Lineage { recoveries: 1, ..Lineage::default() });
        scene.node.map.as_mut().unwrap().recoveries = 2;
        for _ in 0..2 {
            scene.recover();
            scene.copy_map();
            assert_eq!(scene.records.recoveries(), expected);
        }
    }
}
