//! The *scope* of a consistent cut: the keyspaces and ranges (shards) that it must cover, and the
//! checks that it does.
//!
//! A *cut* is the state of these ranges at one instant, for a backup or a snapshot scan. Ranges can
//! split or lose their leaders while it is taken, so it could silently miss keys.
//!
//! The scope is computed from `Records`, a copy of the cluster's metadata in range 0, which itself
//! always takes part. Each range's leader then sends a *report* (`CutRange`) with its *mark*: its
//! revision in the cut, and the *span* of key hashes that it owned at that revision.
//!
//! For example, a keyspace has the hashes 0..100, all in range 7, which is planned to split. The
//! scope has range 7 and its *child*, range 9, although range 0 does not list (*publish*) that yet.
//! If range 7 reports 0..100, the cut is complete. If it reports 0..50, range 9 must report the
//! rest.
//!
//! The rules:
//! * Every published range has a leader.
//! * The marked spans cover the hashes of each keyspace exactly once.
//! * No range is *suspended* (rejects all clients) if its keyspace should be serving. A keyspace is
//!   suspended during a restore, and once it is *replaced*: another one has taken its name.
//! * With `all_available`, a request accepts that keyspaces which stay unavailable are left out.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_env::defect;
use holdfast_gateway::api::ApiError;
use holdfast_model::SYSTEM_KEYSPACE;
use holdfast_placement::NodeState;
use holdfast_wire::peer::v1::{CutFailure, CutRange};
use holdfast_wire::system::v1::KeyspaceRecord;
use holdfast_wire::v1;

use crate::keyspaces::is_out_of_service;
use crate::system_range::convert;
use crate::system_range::layout::Records;

/// The reason why a range cannot be marked if no node responds as its leader.
const NO_QUORUM: &str = "it has no reachable leader with a quorum";

/// The requested keyspaces and their ranges, as of one revision of range 0.
#[derive(Debug)]
pub(super) struct CutScope {
    /// By name.
    pub(super) keyspaces: Vec<v1::Keyspace>,
    /// The requested keyspaces that are left out because a range has no leader or rejects clients.
    pub(super) unavailable: Vec<v1::Keyspace>,
    /// The index in `keyspaces` for each range ID.
    ranges: BTreeMap<u64, usize>,
    /// The children of planned splits among them. They take part once their parents have split.
    children: BTreeSet<u64>,
    /// The ranges whose suspension can only be due to an export of their keyspace as an etcd
    /// snapshot file. Their data is complete, so the cut accepts them even while they are
    /// suspended.
    exportable: BTreeSet<u64>,
}

impl CutScope {
    /// Selects the keyspaces of `request`, except those with the IDs `left_out`. Those that are
    /// being created or dropped do not exist for clients.
    ///
    /// # Errors
    /// [`ApiError::UnknownKeyspace`].
    pub(super) fn of(
        records: &Records,
        request: &v1::CutRequest,
        left_out: &BTreeSet<u64>,
    ) -> Result<Self, ApiError> {
        let names = &request.keyspaces;
        let existing = records.keyspaces.values().map(|record| &record.value);
        let existing = existing.filter(|record| !record.creating && !record.dropping);
        let is_selected = |keyspace: &v1::Keyspace| match names.is_empty() {
            // Suspended keyspaces are left out. `all_available` adds those that have lost their
            // name to a restored one (`original_name`). The others have never served clients, and
            // may be partial copies.
            true => {
                !keyspace.suspended || request.all_available && !keyspace.original_name.is_empty()
            }
            false => names.contains(&keyspace.name),
        };
        let (unavailable, keyspaces): (Vec<_>, Vec<_>) = existing
            .map(|record| settings(records, record))
            .filter(|keyspace| keyspace.name != SYSTEM_KEYSPACE && is_selected(keyspace))
            .partition(|keyspace| left_out.contains(&keyspace.id));
        if let Some(name) = names.iter().find(|name| keyspaces.iter().all(|k| k.name != **name)) {
            return Err(ApiError::UnknownKeyspace(name.clone()));
        }
        let indexes: BTreeMap<u64, usize> = keyspaces.iter().map(|k| k.id).zip(0..).collect();
        let ranges = records.ranges.values().filter_map(|record| record.value.range.as_ref());
        let children = records.splits.values().filter_map(|record| record.value.child.as_ref());
        let index = |range: &v1::Range| Some((range.id, *indexes.get(&range.keyspace_id)?));
        Ok(Self {
            ranges: ranges.chain(children.clone()).filter_map(index).collect(),
            children: children.map(|child| child.id).collect(),
            keyspaces,
            unavailable,
            exportable: exportable(records),
        })
    }

    /// Returns the IDs of the ranges that may have to be marked, including range 0.
    pub(super) fn range_ids(&self) -> BTreeSet<u64> {
        self.ranges.keys().copied().chain([0]).collect()
    }

    /// Whether the ranges for which `state` returns a report are all that the cut needs.
    pub(super) fn is_complete<'a>(&self, state: impl Fn(u64) -> Option<&'a CutRange>) -> bool {
        self.leaderless(&state).is_empty() && self.check_splits(state).is_ok()
    }

    /// Checks that the reported spans cover each keyspace. After a split, there is a gap until the
    /// child has a leader. Nodes that report no spans are too old to split ranges.
    pub(super) fn check_splits<'a>(
        &self,
        state: impl Fn(u64) -> Option<&'a CutRange>,
    ) -> Result<(), ApiError> {
        let reports = self.ranges.keys().filter_map(|id| state(*id));
        let spans: Option<Vec<_>> = reports.map(|range| range.span).collect();
        spans.map_or(Ok(()), |spans| self.covering(spans.into_iter()).map(drop))
    }

    /// Returns the published ranges for which `state` has no report.
    pub(super) fn leaderless<'a>(&self, state: impl Fn(u64) -> Option<&'a CutRange>) -> Vec<u64> {
        let ids = self.range_ids().into_iter();
        ids.filter(|id| state(*id).is_none() && !self.children.contains(id)).collect()
    }

    /// Returns the IDs of the keyspaces with a range that has no leader or rejects clients, unless
    /// that is true of all, or of range 0.
    pub(super) fn unavailable<'a>(
        &self,
        state: impl Fn(u64) -> Option<&'a CutRange>,
    ) -> BTreeSet<u64> {
        let reports = self.ranges.keys().filter_map(|id| state(*id));
        // `check_service` fails for a suspended range of a keyspace that should be serving.
        let suspended = reports.filter(|range| self.check_service(range).is_err());
        let ranges = suspended.map(|range| range.range_id).chain(self.leaderless(&state));
        let ids: Option<BTreeSet<_>> = ranges.map(|id| Some(self.keyspace_of(id)?.id)).collect();
        ids.filter(|ids| ids.len() < self.keyspaces.len()).unwrap_or_default()
    }

    /// Checks that every range has a leader, of which `state` returns the report.
    pub(super) fn check_leaders<'a>(
        &self,
        state: impl Fn(u64) -> Option<&'a CutRange>,
    ) -> Result<(), ApiError> {
        if let Some((first, others)) = self.leaderless(&state).split_first() {
            let text = self.sentence(*first, NO_QUORUM, others.len());
            return Err(ApiError::NoQuorum(text));
        }
        self.range_ids()
            .into_iter()
            .filter_map(state)
            .try_for_each(|range| self.check_service(range))
    }

    /// Returns the spans of the keyspaces among `marked`, by keyspace ID and position.
    ///
    /// # Errors
    /// The cut is invalid: a keyspace is not covered exactly once, or is being replaced.
    pub(super) fn spans(&self, marked: &[CutRange]) -> Result<Vec<v1::CutSpan>, ApiError> {
        marked.iter().try_for_each(|range| self.check_service(range))?;
        self.covering(marked.iter().filter_map(|range| range.span))
    }

    /// Returns the spans of the keyspaces among `all`, if they cover each exactly once.
    fn covering(
        &self,
        all: impl Iterator<Item = v1::CutSpan>,
    ) -> Result<Vec<v1::CutSpan>, ApiError> {
        let mut spans: BTreeMap<u64, Vec<v1::CutSpan>> =
            self.keyspaces.iter().map(|keyspace| (keyspace.id, Vec::new())).collect();
        for span in all {
            spans.entry(span.keyspace_id).and_modify(|spans| spans.push(span));
        }
        spans.values_mut().for_each(|spans| spans.sort_by_key(|span| span.start));
        let is_covered = |keyspace: &v1::Keyspace| {
            spans.get(&keyspace.id).is_some_and(|spans| cover_ring(spans))
        };
        if let Some(keyspace) = self.keyspaces.iter().find(|keyspace| !is_covered(keyspace)) {
            return Err(ApiError::NotReady(format!(
                "cannot take a consistent cut: the ranges of keyspace {:?} are changing",
                keyspace.name
            )));
        }
        Ok(spans.into_values().flatten().collect())
    }

    /// Returns the error for the failures of a step, if there are any.
    pub(super) fn check_step(&self, failures: &[CutFailure]) -> Result<(), ApiError> {
        let Some((first, others)) = failures.split_first() else { return Ok(()) };
        Err(ApiError::NotReady(self.sentence(first.range_id, &first.reason, others.len())))
    }

    /// Refuses marks at which a transaction is decided, but not finished in all of its ranges.
    pub(super) fn check_transactions(&self, marked: &[CutRange]) -> Result<(), ApiError> {
        let decided: BTreeSet<_> = marked.iter().flat_map(|range| &range.decisions).collect();
        match marked.iter().find(|range| range.parts.iter().any(|id| decided.contains(id))) {
            // `defect!` is a seeded bug that only tests enable: half a transaction is accepted.
            Some(range) if !defect!(MARKS_NOT_COMPARED) => {
                let reason = "a transaction across ranges did not finish in time";
                Err(ApiError::NotReady(self.sentence(range.range_id, reason, 0)))
            }
            _ => Ok(()),
        }
    }

    /// Refuses a suspended range of a keyspace in service, unless an export has suspended it. The
    /// keyspace that replaces it may accept writes before range 0 shows the swap.
    fn check_service(&self, range: &CutRange) -> Result<(), ApiError> {
        let is_suspect = range.suspended && !self.exportable.contains(&range.range_id);
        if is_suspect && self.keyspace_of(range.range_id).is_some_and(|k| !k.suspended) {
            let reason = "it is suspended while its keyspace is being restored or replaced";
            return Err(ApiError::NotReady(self.sentence(range.range_id, reason, 0)));
        }
        Ok(())
    }

    fn keyspace_of(&self, range: u64) -> Option<&v1::Keyspace> {
        self.keyspaces.get(*self.ranges.get(&range)?)
    }

    fn sentence(&self, range: u64, reason: &str, others: usize) -> String {
        let keyspace = self.keyspace_of(range).map_or(SYSTEM_KEYSPACE, |keyspace| &keyspace.name);
        let others = match others {
            0 => String::new(),
            others => format!(" (and {})", holdfast_health::count(others, "other range")),
        };
        format!(
            "cannot take a consistent cut of range {range} of keyspace {keyspace:?}{others}: \
             {reason}"
        )
    }
}

/// Returns the error of a cut that finds no coordinator.
pub(super) fn system_unavailable() -> ApiError {
    let text = format!("cannot take a consistent cut of the system range (range 0): {NO_QUORUM}");
    ApiError::NoQuorum(text)
}

/// Returns the ranges of etcd keyspaces that are neither part of a replacement nor await a restore.
fn exportable(records: &Records) -> BTreeSet<u64> {
    let all = records.keyspaces.values().map(|record| &record.value);
    let settled = all.filter(|record| record.replacement.is_none() && record.successor_id == 0);
    let keyspaces = settled.filter_map(|record| record.keyspace.as_ref());
    let ids: BTreeSet<u64> =
        keyspaces.filter(|one| one.kind() == v1::KeyspaceKind::Etcd).map(|one| one.id).collect();
    let filled = records.ranges.iter().filter(|(id, _)| !records.unfilled.contains(id));
    let ranges = filled.filter_map(|(_, record)| record.value.range.as_ref());
    ranges.filter(|range| ids.contains(&range.keyspace_id)).map(|range| range.id).collect()
}

/// Returns a keyspace with the replication factors that the cluster map shows for it.
fn settings(records: &Records, record: &KeyspaceRecord) -> v1::Keyspace {
    let nodes = records.nodes.values().map(|node| convert::node_state(&node.value));
    let nodes = nodes.filter(|state| *state != NodeState::Removed).count();
    let requested = records.replicas_wanted(record);
    let keyspace = record.keyspace.clone().unwrap_or_default();
    v1::Keyspace {
        replication_factor: requested.min(u32::try_from(nodes).unwrap_or(u32::MAX)).max(1),
        replication_factor_requested: requested,
        // A keyspace in service that is taking another name has acknowledged writes.
        suspended: is_out_of_service(record),
        owner: records.owner_of(&keyspace),
        ..keyspace
    }
}

/// Whether sorted spans contain each position of the ring exactly once.
fn cover_ring(spans: &[v1::CutSpan]) -> bool {
    let mut next = Some(0);
    for span in spans {
        if next != Some(span.start) {
            return false;
        }
        next = (span.end != 0).then_some(span.end);
    }
    next.is_none()
}

#[cfg(test)]
mod tests {
    use holdfast_model::RangeId;
    use holdfast_wire::system::v1::{KeyspaceReplacement, RangeRecord, SplitRecord};

    use super::*;
    use crate::system_range::layout::Versioned;

    /// Keyspace N has the ranges 10 × N and 10 × N + 1.
    fn records() -> Records {
        let mut records = Records::default();
        for (name, id) in ["sys", "shop", "new", "dropped", "old"].into_iter().zip(0..) {
            let suspended = name == "old";
            let keyspace = v1::Keyspace { id, name: name.into(), suspended, ..<_>::default() };
            let value = KeyspaceRecord {
                keyspace: Some(keyspace),
                creating: name == "new",
                dropping: name == "dropped",
                ..KeyspaceRecord::default()
            };
            records.keyspaces.insert(name.into(), Versioned { value, revision: 1 });
            for range in [10 * id, 10 * id + 1] {
                let copy = v1::Range { id: range, keyspace_id: id, ..v1::Range::default() };
                let value = RangeRecord { range: Some(copy) };
                records.ranges.insert(RangeId(range), Versioned { value, revision: 1 });
            }
        }
        records
    }

    fn scope(names: &[&str]) -> Result<CutScope, ApiError> {
        let keyspaces = names.iter().map(|name| (*name).to_owned()).collect();
        CutScope::of(&records(), &v1::CutRequest { keyspaces, ..<_>::default() }, &BTreeSet::new())
    }

    fn all_of(records: &Records) -> CutScope {
        CutScope::of(records, &v1::CutRequest::default(), &BTreeSet::new()).unwrap()
    }

    fn marked(range_id: u64, start: u64, end: u64) -> CutRange {
        let span = v1::CutSpan { keyspace_id: range_id / 10, start, end, ..<_>::default() };
        CutRange { range_id, span: Some(span), ..CutRange::default() }
    }

    #[test]
    fn scope_has_the_keyspaces_in_service_and_suspended_ones_only_by_name() {
        assert_eq!(scope(&[]).unwrap().range_ids(), [0, 10, 11].into());
        assert_eq!(scope(&["old", "old"]).unwrap().range_ids(), [0, 40, 41].into());
        for name in ["new", "dropped", "sys", "missing"] {
            let error = scope(&["shop", name]).unwrap_err();
            assert!(matches!(error, ApiError::UnknownKeyspace(unknown) if unknown == name));
        }
    }

    #[test]
    fn marks_must_cover_each_keyspace_exactly_once() {
        let shop = scope(&[]).unwrap();
        let starts = |marks: &[CutRange]| {
            shop.spans(marks).ok().map(|spans| spans.iter().map(|s| s.start).collect::<Vec<_>>())
        };
        // The third range belongs to a keyspace that was dropped during the cut.
        let whole = [marked(11, 8, 0), marked(10, 0, 8), marked(30, 0, 0), marked(0, 0, 0)];
        assert_eq!(starts(&whole), Some(vec![0, 8]));
        assert_eq!(starts(&[]), None);
        assert_eq!(starts(&[marked(10, 0, 8)]), None);
        assert_eq!(starts(&[marked(10, 0, 4), marked(11, 8, 0)]), None);
        assert_eq!(starts(&[marked(10, 0, 0), marked(11, 8, 0)]), None);
        assert_eq!(starts(&[marked(10, 0, 0), marked(11, 0, 0)]), None);
    }

    #[test]
    fn suspended_range_invalidates_a_cut_only_if_its_keyspace_is_in_service() {
        let suspended = |range| [CutRange { suspended: true, ..marked(range, 0, 0) }];
        let error = scope(&["shop"]).unwrap().spans(&suspended(10)).unwrap_err().to_string();
        assert!(error.contains("range 10 of keyspace \"shop\": it is suspended"), "{error}");
        assert!(scope(&["old"]).unwrap().spans(&suspended(40)).is_ok());
    }

    #[test]
    fn keyspace_in_service_is_not_left_out_while_it_takes_another_name() {
        for was_suspended in [false, true] {
            let mut records = records();
            let successor = &mut records.keyspaces.get_mut("old").unwrap().value;
            successor.replacement = Some(KeyspaceReplacement { was_suspended, ..<_>::default() });
            let scope = all_of(&records);
            assert_eq!(scope.range_ids().contains(&40), !was_suspended);
            let suspended = CutRange { suspended: true, ..marked(40, 0, 0) };
            assert_eq!(scope.check_service(&suspended).is_ok(), was_suspended);
        }
    }

    #[test]
    fn exported_keyspace_is_cut_unless_it_is_being_replaced_or_awaits_a_restore() {
        for (successor_id, is_unfilled) in [(0, false), (4, false), (0, true)] {
            let mut records = records();
            let shop = &mut records.keyspaces.get_mut("shop").unwrap().value;
            shop.keyspace.as_mut().unwrap().set_kind(v1::KeyspaceKind::Etcd);
            shop.successor_id = successor_id;
            records.unfilled.extend(is_unfilled.then_some(RangeId(10)));
            let suspended = CutRange { suspended: true, ..marked(10, 0, 0) };
            let spans = all_of(&records).spans(&[suspended]);
            let is_exported = successor_id == 0 && !is_unfilled;
            assert_eq!(spans.ok().map(|spans| spans.len()), is_exported.then_some(1));
        }
    }

    #[test]
    fn unpublished_child_is_needed_exactly_if_its_parent_has_split() {
        let mut records = records();
        let child = Some(v1::Range { id: 12, keyspace_id: 1, ..v1::Range::default() });
        let value = SplitRecord { child, ..SplitRecord::default() };
        records.splits.insert(RangeId(10), Versioned { value, revision: 1 });
        let scope = all_of(&records);
        assert_eq!(scope.range_ids(), [0, 10, 11, 12].into());
        for (end, has_child) in [(8, false), (8, true), (4, false), (4, true)] {
            let mut led = vec![marked(0, 0, 0), marked(10, 0, end), marked(11, 8, 0)];
            led.extend(has_child.then(|| marked(12, 4, 8)));
            let state = |id| led.iter().find(|range| range.range_id == id);
            assert_eq!(scope.check_leaders(state), Ok(()));
            assert_eq!(scope.is_complete(state), has_child == (end == 4));
            assert_eq!(scope.spans(&led).is_ok(), has_child == (end == 4));
        }
    }

    #[test]
    fn range_without_a_leader_is_named() {
        let led = CutRange::default();
        let checked = scope(&[]).unwrap().check_leaders(|range| (range == 0).then_some(&led));
        let error = checked.unwrap_err().to_string();
        assert!(error.contains("range 10 of keyspace \"shop\" (and 1 other range)"), "{error}");
    }
}
