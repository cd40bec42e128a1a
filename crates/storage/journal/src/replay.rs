//! Replays records in order during recovery, to rebuild every group (the Raft log of one replica)
//! and to decide whether it is complete.
//!
//! Each record contains the sequence number of its group's previous record, so a group's records
//! form a chain. Suppose that record 8 is damaged: every group becomes *suspect*. Record 9 of group
//! A points to A's record 7, which clears A. Record 10 of group B points to 8, so B is *retired*
//! (made unusable). A *mark*, a write that lists the last record (*tail*) of every group, decides
//! for the idle groups.
//!
//! Owns: the chain of every group's records, the decision to retire a group.
//! Must never know: files, batches.
//! Invariants:
//! * A group that may have lost a durable record ends as retired.
//! * Records that were moved out of an old segment are inserted by index and truncate nothing.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::batch::GroupTail;
use crate::entries::ReplayedEntries;
use crate::group::{Group, GroupId, LogPosition, RecordRef};
use crate::record::{RecordKind, RecordView};
use crate::segment_table::{RecordAddress, SegmentTable};

#[derive(Debug, Default)]
struct ReplayedGroup {
    /// Sequence number of its last replayed record.
    last: u64,
    /// Whether its creation record was replayed.
    created: bool,
    /// Whether records were lost somewhere, and nothing replayed since proves that none of them
    /// belonged to this group.
    suspect: bool,
    retired: bool,
    /// Whether the group existed before the first replayed record.
    predates_replay: bool,
    /// The caller's metadata, given at the group's creation.
    descriptor: Bytes,
    vote: Option<Bytes>,
    committed: Option<LogPosition>,
    purged: Option<LogPosition>,
    /// The newest record of each kind other than entries.
    state_records: BTreeMap<RecordKind, RecordRef>,
    entries: ReplayedEntries,
}

/// All groups, as far as records were replayed.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    /// Records below this sequence number were freed earlier; a group's chain may lead there.
    pub(crate) origin: u64,
    groups: BTreeMap<GroupId, ReplayedGroup>,
    /// Bytes of all records seen in each segment.
    totals: BTreeMap<u32, u64>,
}

impl Replay {
    /// Creates an empty replay; the first record to come has at least the sequence number `origin`.
    pub(crate) fn starting_at(origin: u64) -> Self {
        Self { origin, ..Self::default() }
    }

    /// Applies the next record.
    pub(crate) fn apply(&mut self, sequence: u64, record: &RecordView<'_>, address: RecordAddress) {
        *self.totals.entry(address.segment).or_default() += record.bytes as u64;
        let header = &record.header;
        let before_origin = header.previous < self.origin;
        let group = self.groups.entry(header.group).or_insert_with(|| ReplayedGroup {
            last: if before_origin { header.previous } else { 0 },
            predates_replay: before_origin && header.previous > 0,
            ..ReplayedGroup::default()
        });
        if group.last == header.previous {
            group.suspect = false;
        } else {
            group.retired = true;
        }
        group.last = sequence;
        let location = RecordRef { sequence, bytes: record.bytes as u64, address };
        if header.kind == RecordKind::Destroyed {
            self.groups.remove(&header.group);
        } else {
            group.apply(record, location);
        }
    }

    /// Notes that durable records were lost here: every group may have lost one.
    pub(crate) fn note_lost_records(&mut self) {
        for group in self.groups.values_mut() {
            group.suspect = true;
        }
    }

    /// Notes that the replay did not begin at the start of the log: every group that existed before
    /// may have lost a record.
    pub(crate) fn note_lost_beginning(&mut self) {
        for group in self.groups.values_mut().filter(|group| group.predates_replay) {
            group.retired = true;
        }
    }

    /// Compares the groups with the list in a mark.
    pub(crate) fn check(&mut self, tails: &[GroupTail]) {
        for tail in tails {
            let known = self.groups.contains_key(&tail.group);
            let group = self.groups.entry(tail.group).or_default();
            // A group that is still unknown is intact if its last record precedes the replay. Its
            // needed records were then moved, and are yet to be replayed.
            let same = if known { group.last == tail.last } else { tail.last < self.origin };
            group.predates_replay |= !known;
            group.retired |= tail.retired || !same;
            group.suspect &= !same;
            group.last = tail.last;
        }
        let listed = |group: &GroupId| tails.binary_search_by_key(group, |t| t.group).is_ok();
        // A group that is not listed was destroyed; if that record was not replayed, it was lost
        // in the gap.
        self.groups.retain(|id, group| listed(id) || !group.suspect);
        for (_, group) in self.groups.iter_mut().filter(|(id, _)| !listed(id)) {
            group.retired = true;
        }
    }

    /// Returns all groups, each intact or retired, and adds the bytes of their records to
    /// `segment_table`.
    pub(crate) fn finish(self, segment_table: &mut SegmentTable) -> BTreeMap<GroupId, Group> {
        let groups = self.groups.into_iter();
        let groups = groups.map(|(id, group)| (id, group.into_group(segment_table))).collect();
        for (segment, bytes) in self.totals {
            segment_table.set_total(segment, bytes);
        }
        groups
    }
}

impl ReplayedGroup {
    fn apply(&mut self, record: &RecordView<'_>, location: RecordRef) {
        let header = &record.header;
        let position = header.position;
        match header.kind {
            RecordKind::Entry => {
                let beyond = self.purged.is_none_or(|purged| purged.index < position.index);
                // A `rewritten` record was moved here out of an old segment (file).
                let agrees = if header.rewritten {
                    self.entries.insert(position, location)
                } else {
                    self.entries.append(position, location)
                };
                self.retired |= !(beyond && agrees);
                return;
            }
            RecordKind::Vote => self.vote = Some(Bytes::copy_from_slice(record.payload)),
            RecordKind::Truncate => {
                self.entries.truncate_from(position.index);
                return;
            }
            RecordKind::Purge => {
                self.entries.purge_to(position.index);
                self.purged = Some(position);
            }
            RecordKind::Committed => self.committed = Some(position),
            RecordKind::Created => {
                self.created = true;
                self.descriptor = Bytes::copy_from_slice(record.payload);
            }
            RecordKind::Destroyed => return,
        }
        self.state_records.insert(header.kind, location);
    }

    fn into_group(self, segment_table: &mut SegmentTable) -> Group {
        let retired = self.retired
            || self.suspect
            || !self.created
            || !self.entries.are_contiguous(self.purged);
        let mut group = Group::new(self.descriptor);
        group.last_sequence = self.last;
        group.retired = retired;
        if retired {
            return group;
        }
        group.vote = self.vote;
        group.committed = self.committed;
        group.purged = self.purged;
        for (kind, location) in self.state_records {
            group.restore(kind, location, segment_table);
        }
        group.restore_entries(self.entries.into_iter(), segment_table);
        group
    }
}
