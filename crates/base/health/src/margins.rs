//! Computes the *margin* of each range (shard): how many voters, and which zones, it can lose and
//! still have a majority. The weakest ranges determine which failures the whole cluster survives.
//!
//! Only voters that *sync* count: they run, keep up with the leader's log, and can reach each
//! other. A range with five voters of which four sync has one spare voter.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_env::defect;
use holdfast_model::{ClusterMap, Margin, NodeId, RangeId};
use holdfast_wire::v1::ReplicaStatus;

use crate::ranges::{RangeHealth, voters};
use crate::view::View;
use crate::words::{self, count};

/// The actual margin of a range, and the one that its keyspace's settings call for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeMargin {
    /// The failures that the range survives.
    pub actual: Margin<String>,
    /// The nodes whose voters sync, with their zones.
    pub syncing: BTreeMap<NodeId, String>,
    /// The nodes whose voters do not.
    pub absent: BTreeSet<NodeId>,
    /// The number of voters that the range has yet to gain.
    pub missing_voters: usize,
    /// Whether the range has, or is to get, enough voters to survive the loss of one.
    wants_spare_voter: bool,
    /// Whether it should survive the loss of any one zone.
    wants_zone_tolerance: bool,
}

impl RangeMargin {
    /// Returns the margin of the range that `leader` leads and describes in `report`. `view` has
    /// the connections and stalled disks of all nodes. `runs` returns whether the replica on a node
    /// is running, as far as the caller knows.
    pub fn of(
        map: &ClusterMap,
        view: &View,
        (leader, report): (NodeId, &ReplicaStatus),
        runs: impl Fn(NodeId) -> bool,
    ) -> Self {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        // One set of voters, or two during a joint consensus.
        let mut sets: Vec<_> = report.voter_sets.iter().map(|set| nodes(&set.node_ids)).collect();
        if sets.is_empty() {
            let range = map.ranges.get(&RangeId(report.range_id));
            sets.push(range.into_iter().flat_map(voters).collect());
        }
        // The oldest versions report that a replica is behind, but not which one.
        let are_all_suspect = !report.fully_replicated && report.behind_node_ids.is_empty();
        let (mut syncing, mut absent) = (BTreeMap::new(), BTreeSet::new());
        let all: BTreeSet<NodeId> = sets.iter().flatten().copied().collect();
        // A node without a zone may be in any, so its range may not survive the loss of one.
        let has_zones =
            all.iter().filter_map(|id| map.nodes.get(id)).all(|one| !one.zone.is_empty());
        let zone = |node| {
            let described = map.nodes.get(&node).filter(|_| has_zones);
            described.map(|one| one.zone.clone()).unwrap_or_default()
        };
        for node in all.get(&leader).into_iter().chain(all.iter().filter(|id| **id != leader)) {
            let is_behind =
                report.behind_node_ids.contains(&node.0) || are_all_suspect && *node != leader;
            // `defect!` is true only if a test enables a seeded bug. Here, a hung disk counts.
            let is_stalled = view.stalled.contains(node) && !defect!(HUNG_DISK_COUNTS);
            // The voters that count must all reach each other, since any of them may have to lead.
            let is_linked = |other: &NodeId| view.links(*node, *other) && view.links(*other, *node);
            if runs(*node) && !is_behind && !is_stalled && syncing.keys().all(is_linked) {
                syncing.insert(*node, zone(*node));
            } else {
                absent.insert(*node);
            }
        }
        let of_set = |set: &BTreeSet<NodeId>| {
            Margin::of(set.iter().map(|node| (zone(*node), syncing.contains_key(node))))
        };
        let mut actual = sets.iter().map(of_set).reduce(Margin::joint).expect("there is a set");
        // Seeded bug: three zones suffice, even if one of them has a majority of the voters.
        if defect!(ZONE_HOLDS_MAJORITY) && syncing.values().collect::<BTreeSet<_>>().len() > 2 {
            actual.critical_zones.clear();
        }
        let missing_voters = report.missing_voters as usize;
        let wants_spare_voter = sets.iter().all(|set| set.len() + missing_voters > 2);
        let wants_zone_tolerance = report.wants_zone_tolerance;
        Self { actual, syncing, absent, missing_voters, wants_spare_voter, wants_zone_tolerance }
    }

    /// Whether the range keeps a majority if all of `lost` fail.
    pub fn survives(&self, lost: &BTreeSet<NodeId>) -> bool {
        let zones: Vec<&String> = lost.iter().filter_map(|node| self.syncing.get(node)).collect();
        let is_spared =
            |zone: &&String| *zone == zones[0] && !self.actual.critical_zones.contains(zone);
        self.actual
            .spare_voters
            .is_some_and(|spare| zones.len() <= spare || zones.iter().all(is_spared))
    }

    /// Whether the range should survive the loss of any node, and does not.
    pub fn depends_on_a_node(&self) -> bool {
        self.wants_spare_voter && self.actual.spare_voters < Some(1)
    }

    /// Whether the range should survive the loss of any zone, and does not.
    pub fn depends_on_a_zone(&self) -> bool {
        self.wants_zone_tolerance && !self.actual.survives_any_zone()
    }

    /// Whether the range has less margin than it could have.
    pub fn is_short(&self) -> bool {
        self.missing_voters > 0 || !self.absent.is_empty() || self.depends_on_a_zone()
    }
}

/// Returns the failures that all of `ranges` survive; `None` if that is not known for some range.
pub(crate) fn joint<'a>(ranges: impl Iterator<Item = &'a RangeHealth>) -> Option<Margin<String>> {
    let margins = ranges.map(|range| Some(range.margin.as_ref()?.actual.clone()));
    let joint = margins.reduce(|all, one| Some(all?.joint(one?)))??;
    joint.spare_voters.is_some().then_some(joint)
}

/// Describes the failures that `ranges` survive, such as `survives the loss of any one node`.
pub(crate) fn describe(map: &ClusterMap, ranges: &BTreeMap<RangeId, RangeHealth>) -> String {
    let margins = || ranges.iter().filter_map(|(id, range)| Some((*id, range.margin.as_ref()?)));
    let share = |part: usize| format!("{part} of {}", count(ranges.len(), "range"));
    let survived = |margin: Margin<String>| {
        let (nodes, or_zone) = match margin.spare_voters {
            Some(spare @ 2..) => (format!("{spare} nodes"), "or any one zone"),
            _ => ("one node".to_owned(), "or zone"),
        };
        if margin.critical_zones.iter().any(String::is_empty) {
            return format!("the loss of any {nodes}");
        } else if margin.critical_zones.is_empty() {
            return format!("the loss of any {nodes} {or_zone}");
        }
        let is_exposed = |one: &RangeMargin| {
            one.actual.spare_voters > Some(0) && !one.actual.survives_any_zone()
        };
        let exposed = share(margins().filter(|(_, one)| is_exposed(one)).count());
        let zones = words::zones(&margin.critical_zones);
        let effect = format!("without which there is no majority in {exposed}");
        format!("the loss of any {nodes}, but not of {zones}, {effect}")
    };
    let Some(all) = joint(ranges.values()) else { return "may not survive another failure".into() };
    if all.spare_voters > Some(0) {
        return format!("survives {}", survived(all));
    }
    let without_spare: BTreeMap<_, _> =
        margins().filter(|(_, one)| one.actual.spare_voters == Some(0)).collect();
    let needed: BTreeSet<u64> =
        without_spare.values().flat_map(|one| one.syncing.keys()).map(|id| id.0).collect();
    let any = if needed.len() > 1 { "any one of " } else { "" };
    let needed = words::nodes(&Vec::from_iter(needed));
    let keyspaces = without_spare.keys().map(|id| map.keyspace_of_range(*id).map(|one| &one.name));
    let keyspace = match Vec::from_iter(keyspaces.collect::<BTreeSet<_>>())[..] {
        [Some(name)] => format!(" (keyspace {name:?})"),
        _ => String::new(),
    };
    let others =
        joint(ranges.iter().filter(|(id, _)| !without_spare.contains_key(id)).map(|(_, one)| one));
    let others = others.map(|margin| format!("; the others survive {}", survived(margin)));
    format!(
        "does not survive the loss of {any}{needed}: no voter can be spared in {}{keyspace}{}",
        share(without_spare.len()),
        others.unwrap_or_default()
    )
}
