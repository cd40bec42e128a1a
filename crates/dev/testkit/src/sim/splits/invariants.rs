//! The invariants of splits, checked inside the nodes at every step of a run that has splits.
//!
//! A split gives the upper half of a range's *span*, its arc of the hash ring, to a new *child*.
//! The child starts empty, and is *seeded* with the parent's files when the parent applies
//! (*passes*) the split entry. The split is then *published* in the cluster map, or is *void* if it
//! was abandoned. *Foreign* records are those of the other half, which a range stores until it has
//! rewritten its tables.
//!
//! 1. The spans of every published map cover the ring exactly once, and a parent that has applied a
//!    split has given up the upper half. The history checkers verify which range reports each key.
//! 2. From the commit of a split on, a majority of the nodes has the upper half: in a seeded child,
//!    or in a parent that has the entry and has not passed it. So until the map has the child, no
//!    parent passes the entry beside an empty child, or changes its members; and the map gets the
//!    child only after it has committed an entry.
//! 3. A child is seeded at most once, leads only with the state of its parent, and never comes back
//!    after its destruction. The seeds of one child have equal hashes.
//! 4. No hash, list or count depends on whether foreign records are still stored.
//! 5. Soon after the last fault, every split is published or void, and no foreign table or empty
//!    child is left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use holdfast_model::{ClusterMap, KeyspaceId, NodeId, RangeId, Revision, Span};
use holdfast_node::Node;
use holdfast_replica::{GroupId, HostedReplica};

use crate::sim::cluster::{Cluster, Violation};
use crate::sim::counts;
use crate::sim::run::HEALING_MAX;
use crate::sim::system::System;

/// Interval between two comparisons of replicas with foreign tables, and two readings of range 0.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Longest time from the last fault until nothing is left of any split.
const SETTLING_MAX: Duration = HEALING_MAX.saturating_mul(2);

/// The checker of invariants 1 to 4, with the observations it needs.
#[derive(Debug, Default)]
pub(in crate::sim) struct Observer {
    /// The splits for which an empty child was seen, by the range of the child.
    splits: BTreeMap<RangeId, Split>,
    /// The replicas of these children, by machine and the number of its wipes.
    children: BTreeMap<(usize, u64, GroupId), ChildState>,
    /// The machines whose disk has had a fault, so that a child may be retired.
    unreliable: BTreeSet<usize>,
    /// The revision of the last map that was checked on each machine.
    maps: BTreeMap<usize, Revision>,
    /// The ranges that had foreign tables at the last comparison.
    rewriting: BTreeSet<RangeId>,
    /// The first hash that was seen of a range at an index.
    hashes: BTreeMap<(RangeId, u64), u64>,
    next_comparison: Duration,
}

#[derive(Debug)]
struct Split {
    parent: RangeId,
    keyspace: KeyspaceId,
    /// The upper half.
    span: Span,
    /// The nodes of the voters.
    nodes: BTreeSet<NodeId>,
    /// The index of the entry, once a child is seeded.
    index: Option<u64>,
    /// The revision of the seed, if a child was seen before its first entry.
    revision: Option<u64>,
    /// Whether the child has applied an entry of its own.
    has_committed: bool,
    /// Whether it is published, or its keyspace is dropped.
    is_over: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChildState {
    Empty,
    Filled,
    Destroyed,
}

/// A running node.
struct Host {
    machine: usize,
    wipes: u64,
    node: Arc<Node>,
    hosted: Arc<BTreeMap<RangeId, Arc<HostedReplica>>>,
}

impl Observer {
    /// Returns the revision of the parent at the split that created `child`, if it was seen.
    pub(in crate::sim) fn born_at(&self, child: RangeId) -> Option<u64> {
        self.splits.get(&child)?.revision
    }

    /// Checks the invariants; must be called at every step, so that no seed is missed.
    pub(in crate::sim) fn poll(&mut self, cluster: &Cluster) -> Result<(), Violation> {
        self.check(cluster).map_err(|text| Violation(format!("splits: {text}")))
    }

    fn check(&mut self, cluster: &Cluster) -> Result<(), String> {
        self.unreliable.extend((0..cluster.nodes()).filter(|machine| cluster.is_excused(*machine)));
        let host = |machine| {
            let node = cluster.node(machine).filter(|_| !cluster.disk(machine).is_cut())?;
            let hosted = node.registry().hosted();
            Some(Host { machine, wipes: cluster.wipes(machine), node, hosted })
        };
        let hosts: Vec<Host> = (0..cluster.nodes()).filter_map(host).collect();
        for host in &hosts {
            let checked = self.check_map(host).and_then(|()| self.check_children(cluster, host));
            checked.map_err(|text| format!("n{}: {text}", host.machine + 1))?;
        }
        let are_all_up =
            hosts.len() >= (0..cluster.nodes()).filter(|m| cluster.belongs(*m)).count();
        let open = self.splits.iter().filter(|(_, split)| !split.is_over);
        for child in open.map(|(child, _)| *child).collect::<Vec<_>>() {
            self.check_publication(child, &hosts, are_all_up)?;
            self.check_majority(child, &hosts)?;
        }
        if cluster.elapsed() < self.next_comparison {
            return Ok(());
        }
        self.next_comparison = cluster.elapsed() + POLL_INTERVAL;
        self.compare_rewrites(&hosts)
    }

    fn check_map(&mut self, host: &Host) -> Result<(), String> {
        let map = host.node.map().load();
        if self.maps.insert(host.machine, map.revision) == Some(map.revision) {
            return Ok(());
        }
        map.keyspaces.keys().try_for_each(|keyspace| check_spans(&map, keyspace))
    }

    fn check_children(&mut self, cluster: &Cluster, host: &Host) -> Result<(), String> {
        for hosted in host.hosted.values().filter(|hosted| hosted.descriptor.parent_range_id != 0) {
            self.check_child(host, hosted)?;
        }
        let mut children = 0;
        for ((machine, wipes, group), life) in &mut self.children {
            children += u64::from(*machine == host.machine);
            let is_here = (*machine, *wipes) == (host.machine, host.wipes);
            if is_here && *life == ChildState::Filled && !host.has(*group) {
                *life = ChildState::Destroyed;
            }
        }
        let seeds = cluster.buggify().seeds(host.machine);
        if seeds > children && !self.unreliable.contains(&host.machine) {
            return Err(format!("{children} children were seeded {seeds} times"));
        }
        Ok(())
    }

    fn check_child(&mut self, host: &Host, hosted: &HostedReplica) -> Result<(), String> {
        let group = hosted.group;
        let split = self.splits.entry(group.range).or_insert_with(|| Split::of(hosted));
        let life =
            self.children.entry((host.machine, host.wipes, group)).or_insert(ChildState::Empty);
        if *life == ChildState::Destroyed && !self.unreliable.contains(&host.machine) {
            return Err(format!("{group} has come back after its destruction"));
        }
        let reader = hosted.replica.reader();
        let Some(birth) = reader.lineage().birth else {
            let leads = *life == ChildState::Empty && hosted.leads();
            return if leads { Err(format!("{group} leads without a seed")) } else { Ok(()) };
        };
        let point = reader.point();
        if *split.index.get_or_insert(birth.index.0) != birth.index.0 {
            return Err(format!("{group} has {birth:?}, but others were seeded by {split:?}"));
        }
        split.has_committed |= point.index > birth.index;
        if std::mem::replace(life, ChildState::Filled) == ChildState::Empty
            && point.index == birth.index
        {
            split.revision = Some(point.revision.0);
            self.compare(hosted)?;
        }
        Ok(())
    }

    /// Notes that a split is over, and checks that its publication was not early.
    fn check_publication(
        &mut self,
        child: RangeId,
        hosts: &[Host],
        are_all_up: bool,
    ) -> Result<(), String> {
        let split = self.splits.get_mut(&child).expect("it is one of the splits");
        for map in hosts.iter().map(|host| host.node.map().load()) {
            let is_published = map.ranges.contains_key(&child);
            // A node that has just started may have no map, or one from before the keyspace.
            let is_dropped = map.keyspace_with_id(split.keyspace).is_none()
                && self.maps.values().all(|known| *known <= map.revision);
            split.is_over |= is_published || is_dropped;
            if is_published && are_all_up && !split.has_committed {
                return Err(format!("{child} is published before it has committed an entry"));
            }
        }
        Ok(())
    }

    /// Checks that a majority has the upper half of a split that is not published.
    fn check_majority(&self, child: RangeId, hosts: &[Host]) -> Result<(), String> {
        let split = &self.splits[&child];
        let mut lacking = Vec::new();
        for host in hosts.iter().filter(|host| !self.unreliable.contains(&host.machine)) {
            let is_voter = !split.is_over && split.nodes.contains(&host.node.gateway().node());
            let Some(parent) = host.hosted.get(&split.parent).filter(|_| is_voter) else {
                continue;
            };
            let name = format!("n{}", host.machine + 1);
            let has_passed = parent.replica.reader().lineage().child == Some(child);
            if has_passed && parent.range_config().is_some_and(|c| c.span.covers(split.span)) {
                return Err(format!(
                    "{name}: both {} and {child} own {}",
                    split.parent, split.span
                ));
            }
            let members = parent.replica.membership().position.map(|position| position.index.0);
            if has_passed && split.index.is_some() && members > split.index {
                return Err(format!("{name}: {} changes its members: {split:?}", split.parent));
            }
            if self.may_have_seed(host, child) {
                continue;
            }
            if has_passed && host.hosted.contains_key(&child) {
                return Err(format!(
                    "{name} has passed the split, but {child} is empty: {split:?}"
                ));
            }
            let last = parent.journal.log_state(parent.group).last.map(|last| last.index);
            if has_passed || last < split.index {
                lacking.push(name);
            }
        }
        if !lacking.is_empty() && 2 * lacking.len() >= split.nodes.len() {
            return Err(format!("{lacking:?} lack the upper half, {child}: {split:?}"));
        }
        Ok(())
    }

    /// Whether the replica of `child` on a node has or had data, or is not open.
    fn may_have_seed(&self, host: &Host, child: RangeId) -> bool {
        let Some(hosted) = host.hosted.get(&child) else {
            return host.node.registry().journal().groups().iter().any(|log| log.range == child);
        };
        let life = self.children.get(&(host.machine, host.wipes, hosted.group));
        life != Some(&ChildState::Empty) || hosted.engine.durable_point().index.0 > 0
    }

    /// Compares the replicas of ranges that have foreign tables, or had some a moment ago.
    fn compare_rewrites(&mut self, hosts: &[Host]) -> Result<(), String> {
        let replicas = || hosts.iter().flat_map(|host| host.hosted.values());
        let foreign = replicas().filter(|hosted| hosted.engine.stats().foreign_bytes > 0);
        let now = foreign.map(|hosted| hosted.group.range).collect();
        let before = std::mem::replace(&mut self.rewriting, now);
        let due = &before | &self.rewriting;
        let mut due = replicas().filter(|hosted| due.contains(&hosted.group.range));
        due.try_for_each(|hosted| self.compare(hosted))
    }

    /// Compares a replica with its own records, and with others at the same index. Replicas that
    /// cannot be read are the matter of [`Cluster::states`].
    fn compare(&mut self, hosted: &HostedReplica) -> Result<(), String> {
        if is_empty_child(hosted) {
            return Ok(());
        }
        let (group, reader) = (hosted.group, hosted.replica.reader());
        if let Ok(Some(difference)) = counts::difference(reader) {
            return Err(format!("{group}: {difference}"));
        }
        let index = reader.point().index.0;
        let Ok(hash) = reader.state_hash() else { return Ok(()) };
        match *self.hashes.entry((group.range, index)).or_insert(hash) {
            known if known == hash => Ok(()),
            known => Err(format!("{group} has the hash {hash} at index {index}, not {known}")),
        }
    }
}

impl Split {
    fn of(child: &HostedReplica) -> Self {
        Self {
            parent: RangeId(child.descriptor.parent_range_id),
            keyspace: child.range.keyspace,
            span: child.range.span,
            nodes: child.range.replicas.iter().map(|replica| replica.node).collect(),
            index: None,
            revision: None,
            has_committed: false,
            is_over: false,
        }
    }
}

impl Host {
    /// Whether the node runs a replica, or still has its log.
    fn has(&self, group: GroupId) -> bool {
        self.hosted.get(&group.range).is_some_and(|hosted| hosted.group == group)
            || self.node.registry().journal().groups().contains(&group)
    }
}

/// Whether a replica is the child of a split, and does not run with any state yet. Its engine may
/// have switched to the seed already.
pub(in crate::sim) fn is_empty_child(hosted: &HostedReplica) -> bool {
    hosted.descriptor.parent_range_id != 0 && hosted.range_config().is_none()
}

/// Checks that the ranges of a keyspace that may split cover the ring exactly once.
fn check_spans(map: &ClusterMap, name: &str) -> Result<(), String> {
    let Some(keyspace) = map.keyspace(name).ok().filter(|one| one.splits.may_split()) else {
        return Ok(());
    };
    let ranges = map.ranges.values().filter(|range| range.keyspace == keyspace.id);
    let spans: BTreeSet<(Span, RangeId)> = ranges.map(|range| (range.span, range.id)).collect();
    let follow = |end: u128, (span, _): &(Span, RangeId)| {
        (u128::from(span.start) == end).then(|| end + span.width())
    };
    if spans.iter().try_fold(0, follow) == Some(1 << 64) && spans.len() == keyspace.ranges as usize
    {
        return Ok(());
    }
    let (revision, count) = (map.revision, keyspace.ranges);
    Err(format!("the map of {revision:?} gives {name} {count} ranges, but has {spans:x?}"))
}

/// Checks invariant 5: runs `step` until nothing is left of any split. Splits that are only
/// requested may wait unless the cluster `is_whole`. Machines that are `out` are skipped.
pub(in crate::sim) fn settle(
    cluster: &mut Cluster,
    (out, is_whole): (&[bool], bool),
    mut step: impl FnMut(&mut Cluster) -> Result<(), Violation>,
) -> Result<(), Violation> {
    let end = cluster.elapsed() + SETTLING_MAX;
    while let Some(left) = leftover(cluster, out, is_whole) {
        if cluster.elapsed() >= end {
            return Err(Violation(format!(
                "splits: {SETTLING_MAX:?} after the last fault, {left}"
            )));
        }
        let next = cluster.elapsed() + POLL_INTERVAL;
        while cluster.elapsed() < next {
            step(cluster)?;
        }
    }
    Ok(())
}

/// Describes the first thing that is left of a split.
fn leftover(cluster: &Cluster, out: &[bool], is_whole: bool) -> Option<String> {
    let Some(system) = System::read_but_for(cluster, |machine| out[machine]) else {
        return Some("range 0 cannot be read".to_owned());
    };
    if let Some(split) = system.open_split(is_whole) {
        return Some(split);
    }
    let machines = (0..cluster.nodes()).filter(|machine| !out[*machine]);
    machines.filter_map(|machine| Some((machine, cluster.node(machine)?))).find_map(|(m, node)| {
        node.registry().hosted().values().find_map(|hosted| {
            let what = match hosted.engine.stats().foreign_bytes {
                0 if is_empty_child(hosted) => "is an empty child".to_owned(),
                0 => return None,
                bytes => format!("has {bytes} bytes of foreign tables"),
            };
            Some(format!("{} on n{} {what}", hosted.group, m + 1))
        })
    })
}

#[cfg(test)]
mod tests {
    use holdfast_model::{RangeEpoch, Splits};

    use super::*;
    use crate::sim::invariants::Invariants;
    use crate::sim::load::KEYSPACE;
    use crate::sim::options::Options;
    use crate::sim::run::bootstrap_cluster;
    use crate::sim::scheduled::scheduled;
    use crate::sim::splits::{SplitStep, Stage, newest_map};

    #[test]
    fn hole_in_a_map_and_an_unfinished_split_are_noticed() {
        let (verdict, _) = scheduled(1, Options::scripted(1), |cluster| {
            let _marks = holdfast_env::marks::listen();
            bootstrap_cluster(cluster, 1, Splits::Manual)?;
            let mut invariants = Invariants::default();
            let mut stage = Stage { cluster, invariants: &mut invariants, ledgers: None };
            stage
                .until("the keyspace is in a map", |c| newest_map(c).keyspace(KEYSPACE).is_ok())?;
            let parent = stage.request_split(KEYSPACE, 0)?;
            stage.reach(SplitStep::ChildrenCreated, parent)?;
            assert!(leftover(stage.cluster, &[false; 3], true).is_some());
            stage.settle()?;
            let mut map = ClusterMap::clone(&stage.map());
            assert_eq!(check_spans(&map, KEYSPACE), Ok(()));
            let child = map.lookup(KEYSPACE, u64::MAX).unwrap();
            assert_eq!(child.epoch, RangeEpoch(2));
            map.remove_range(child.id);
            assert!(check_spans(&map, KEYSPACE).is_err());
            Ok(())
        });
        assert_eq!(verdict, Ok(()));
    }
}
