//! The index of the log entries of one group (the Raft log of one replica) while recovery replays
//! the journal.
//!
//! Owns: a compact index that accepts entries in any order and is fastest in the usual one.
//! Must never know: the other records of a group.
//! Invariants:
//! * Runs (sequences of entries with consecutive indexes) do not overlap.
//! * Entries are not always replayed in index order. To free its oldest segment (file), the journal
//!   *moves* needed entries to its end, behind later ones. They form separate runs, which are
//!   adjacent once the replay is complete.

use std::collections::{BTreeMap, VecDeque};

use crate::group::{LogPosition, RecordRef};
use crate::segment_table::RecordAddress;

/// One entry: 24 bytes, since there may be many millions.
#[derive(Clone, Copy, Debug)]
struct EntrySlot {
    /// The number of its record in the whole journal.
    sequence: u64,
    address: RecordAddress,
    bytes: u32,
    /// Index in `leaders` of the leader that proposed it.
    leader: u32,
}

/// Entries by index.
#[derive(Debug, Default)]
pub(crate) struct ReplayedEntries {
    /// Runs by their first index; none is empty.
    runs: BTreeMap<u64, VecDeque<EntrySlot>>,
    /// Terms and leaders seen so far, newest last.
    leaders: Vec<(u64, u64)>,
}

impl ReplayedEntries {
    /// Adds an appended entry; returns false if there is an entry with this index or a higher one.
    pub(crate) fn append(&mut self, position: LogPosition, record: RecordRef) -> bool {
        let slot = self.slot(position, record);
        match self.runs.last_entry() {
            Some(mut run) => {
                let end = *run.key() + run.get().len() as u64;
                if position.index == end {
                    run.get_mut().push_back(slot);
                    return true;
                }
                let continues = position.index > end;
                self.set(position.index, slot);
                continues
            }
            None => {
                self.runs.insert(position.index, VecDeque::from([slot]));
                true
            }
        }
    }

    /// Adds a moved entry and truncates nothing; returns false if it replaces an entry of another
    /// term or leader.
    pub(crate) fn insert(&mut self, position: LogPosition, record: RecordRef) -> bool {
        let slot = self.slot(position, record);
        let before = self.set(position.index, slot);
        before.is_none_or(|before| before.leader == slot.leader)
    }

    fn slot(&mut self, position: LogPosition, record: RecordRef) -> EntrySlot {
        let leader = (position.term, position.leader);
        let known = self.leaders.iter().rposition(|known| *known == leader);
        let number = known.unwrap_or_else(|| {
            self.leaders.push(leader);
            self.leaders.len() - 1
        });
        EntrySlot {
            sequence: record.sequence,
            address: record.address,
            bytes: u32::try_from(record.bytes).expect("a record fits a segment"),
            leader: u32::try_from(number).expect("every leader takes a record"),
        }
    }

    /// Stores `slot` at `index`; returns the slot it replaces.
    fn set(&mut self, index: u64, slot: EntrySlot) -> Option<EntrySlot> {
        if let Some((first, run)) = self.runs.range_mut(..=index).next_back() {
            let at = index - first;
            if at == run.len() as u64 {
                run.push_back(slot);
                return None;
            }
            if let Some(existing) = usize::try_from(at).ok().and_then(|at| run.get_mut(at)) {
                return Some(std::mem::replace(existing, slot));
            }
        }
        self.runs.insert(index, VecDeque::from([slot]));
        None
    }

    /// Removes the entries from `index` on.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        self.runs.split_off(&index);
        if let Some(mut run) = self.runs.last_entry() {
            let length = index - run.key();
            run.get_mut().truncate(usize::try_from(length).unwrap_or(usize::MAX));
        }
    }

    /// Removes the entries up to `index`.
    pub(crate) fn purge_to(&mut self, index: u64) {
        while let Some(run) = self.runs.first_entry().filter(|run| *run.key() <= index) {
            let (first, mut slots) = run.remove_entry();
            let purged = usize::try_from(index - first).unwrap_or(usize::MAX).saturating_add(1);
            slots.drain(..purged.min(slots.len()));
            if !slots.is_empty() {
                self.runs.insert(index + 1, slots);
            }
        }
    }

    /// Whether indexes have no gaps, and begin right after the purge position.
    pub(crate) fn are_contiguous(&self, purged: Option<LogPosition>) -> bool {
        let mut next = purged.map(|purged| purged.index + 1);
        self.runs.iter().all(|(first, run)| {
            let joins = next.is_none_or(|next| next == *first);
            next = Some(first + run.len() as u64);
            joins
        })
    }

    /// All entries, lowest index first.
    pub(crate) fn into_iter(self) -> impl Iterator<Item = (LogPosition, RecordRef)> {
        let leaders = self.leaders;
        let slots = self.runs.into_iter().flat_map(|(first, run)| (first..).zip(run));
        slots.map(move |(index, slot)| {
            let leader = usize::try_from(slot.leader).ok().and_then(|at| leaders.get(at));
            let (term, leader) = *leader.expect("every number is one of a leader");
            let bytes = u64::from(slot.bytes);
            let record = RecordRef { sequence: slot.sequence, bytes, address: slot.address };
            (LogPosition { term, leader, index }, record)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> LogPosition {
        LogPosition { term: 2, leader: 1, index }
    }

    fn record(sequence: u64) -> RecordRef {
        RecordRef { sequence, bytes: 64, address: RecordAddress { segment: 1, offset: 8192 } }
    }

    fn found(entries: ReplayedEntries) -> Vec<(u64, u64)> {
        entries.into_iter().map(|(position, record)| (position.index, record.sequence)).collect()
    }

    #[test]
    fn moved_entries_that_lie_behind_later_ones_join_them() {
        let mut entries = ReplayedEntries::default();
        assert!(entries.append(at(7), record(1)) && entries.append(at(8), record(2)));
        assert!(entries.insert(at(3), record(3)) && entries.insert(at(4), record(4)));
        assert!(!entries.are_contiguous(None));
        assert!(entries.insert(at(5), record(5)) && entries.insert(at(6), record(6)));
        assert!(entries.are_contiguous(None) && entries.are_contiguous(Some(at(2))));
        assert!(!entries.are_contiguous(Some(at(1))));
        assert!(entries.insert(at(8), record(7)) && entries.append(at(9), record(8)));
        let expected = [(3, 3), (4, 4), (5, 5), (6, 6), (7, 1), (8, 7), (9, 8)];
        assert_eq!(found(entries), expected);
    }

    #[test]
    fn truncating_and_purging_cut_runs_where_they_have_to() {
        let mut entries = ReplayedEntries::default();
        for index in 10..20 {
            assert!(entries.append(at(index), record(index)));
        }
        assert!(entries.insert(at(5), record(1)));
        entries.truncate_from(15);
        entries.purge_to(11);
        assert!(entries.are_contiguous(Some(at(11))));
        assert!(entries.append(at(15), record(30)));
        entries.truncate_from(13);
        assert_eq!(found(entries), [(12, 12)]);
        let mut entries = ReplayedEntries::default();
        assert!(entries.append(at(1), record(1)));
        entries.purge_to(u64::MAX - 1);
        entries.truncate_from(0);
        assert!(entries.are_contiguous(Some(at(99))));
        assert_eq!(found(entries), []);
    }

    #[test]
    fn what_contradicts_an_earlier_entry_is_said() {
        let mut entries = ReplayedEntries::default();
        assert!(entries.append(at(1), record(1)) && entries.append(at(2), record(2)));
        assert!(!entries.append(at(2), record(3)), "appended twice");
        assert!(!entries.append(at(1), record(3)), "below the end");
        assert!(entries.append(at(4), record(4)), "a gap is judged in the end");
        assert!(!entries.are_contiguous(None));
        let other = LogPosition { term: 3, ..at(4) };
        assert!(!entries.insert(other, record(5)), "moved, but not the same");
        assert!(!entries.insert(at(4), record(6)), "and back");
    }
}
