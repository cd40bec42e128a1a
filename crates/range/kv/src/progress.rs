//! Tracks the last applied log position, and the last one that would survive a crash.
//!
//! The storage engine knows only the log index up to which it has flushed. Raft also needs the term
//! and leader of that entry, and the membership at that index. So this module keeps the first
//! position of each *run* of entries with the same term and leader, and the memberships, until they
//! are flushed.
//!
//! A *read point* identifies a state of the engine by its revision, log index and the replicated
//! clock of the *range* (shard). A range starts at revision 1, although an empty engine is at 0.
//! `Applied` combines a log position, a membership and a read point.

use std::collections::VecDeque;

use bytes::Bytes;
use holdfast_lsm::{Engine, Family, ReadPoint};
use holdfast_model::{LogIndex, ReplicaId, Revision, Term};

use crate::arena::Arena;
use crate::records::{
    APPLIED, AppliedRecord, MEMBERSHIP, MembershipRecord, decode_record, encode_record,
    encode_record_in,
};
use crate::tally::Tally;
use crate::{Applied, LogPosition, Result};

/// The applied position, and enough of its past to determine the durable one.
pub(crate) struct Progress {
    applied: Applied,
    /// The lag of the range's replicated clock behind wall time at the last entry with commands,
    /// milliseconds.
    pub lag_ms: Option<i64>,
    /// The size of the live data (the newest version of each key) after the last entry.
    pub tally: Tally,
    /// The size of the history in the record from which `tally` was loaded.
    pub loaded_history_bytes: u64,
    /// The state when the engine was opened; it is durable.
    opened: Applied,
    /// First position of each term and leader since the durable one, ascending.
    runs: VecDeque<LogPosition>,
    /// Memberships since the durable one, ascending.
    memberships: VecDeque<(LogPosition, Bytes)>,
}

impl Progress {
    /// Reads the last applied position of an engine that was just opened.
    pub fn load(engine: &Engine) -> Result<Self> {
        let point = engine.read_point();
        // `Meta` is the column family of the state machine's own records.
        let get = |key: &Bytes| Ok::<_, crate::Error>(engine.get(Family::Meta, key, point)?);
        let mut applied = Applied { point: with_first_revision(point), ..Applied::default() };
        let mut lag_ms = None;
        let mut tally = Tally::default();
        let mut loaded_history_bytes = 0;
        if let Some(record) = get(&APPLIED)? {
            let record: AppliedRecord = decode_record("meta", record.value)?;
            applied.position = Some(position(record.term, record.leader, record.index));
            (lag_ms, tally) = (record.current_lag_ms(), Tally::stored(&record));
            loaded_history_bytes = record.history_bytes;
        }
        if let Some(record) = get(&MEMBERSHIP)? {
            let record: MembershipRecord = decode_record("meta", record.value)?;
            let position = position(record.term, record.leader, record.index);
            applied.membership = Some((position, record.membership));
        }
        Ok(Self {
            runs: applied.position.into_iter().collect(),
            memberships: applied.membership.clone().into_iter().collect(),
            opened: applied.clone(),
            applied,
            lag_ms,
            tally,
            loaded_history_bytes,
        })
    }

    /// The last applied entry, membership and read point.
    pub fn applied(&self) -> &Applied {
        &self.applied
    }

    /// The index of the last applied membership entry.
    pub fn membership_index(&self) -> Option<LogIndex> {
        self.applied.membership.as_ref().map(|(position, _)| position.index)
    }

    /// The index that continues the log; none if any index may follow.
    pub fn next_index(&self) -> Option<LogIndex> {
        self.applied.position.map(|position| LogIndex(position.index.0 + 1))
    }

    /// Records applied entries: the last one's position, and memberships among them.
    pub fn advance(
        &mut self,
        positions: impl Iterator<Item = LogPosition>,
        memberships: Vec<(LogPosition, Bytes)>,
        point: ReadPoint,
    ) {
        for position in positions {
            let known = self.runs.back();
            if known.is_none_or(|run| (run.term, run.leader) != (position.term, position.leader)) {
                self.runs.push_back(position);
            }
            self.applied.position = Some(position);
        }
        if let Some(last) = memberships.last() {
            self.applied.membership = Some(last.clone());
        }
        self.memberships.extend(memberships);
        self.applied.point = point;
    }

    /// Forgets positions and memberships that are not needed once `durable` is durable.
    pub fn forget_before(&mut self, durable: ReadPoint) {
        while self.runs.get(1).is_some_and(|next| next.index <= durable.index) {
            self.runs.pop_front();
        }
        while self.memberships.get(1).is_some_and(|next| next.0.index <= durable.index) {
            self.memberships.pop_front();
        }
    }

    /// Returns the state that survives a crash, if the engine's tables reach `durable`.
    pub fn durable(&self, durable: ReadPoint) -> Applied {
        let opened = self.opened.position.map(|position| position.index);
        // Revision 0 means that nothing was ever flushed.
        if durable.revision.0 == 0 || opened.is_some_and(|opened| durable.index <= opened) {
            return self.opened.clone();
        }
        let run = self.runs.iter().rev().find(|run| run.index <= durable.index);
        let membership = self.memberships.iter().rev().find(|m| m.0.index <= durable.index);
        Applied {
            position: run.map(|run| LogPosition { index: durable.index, ..*run }),
            membership: membership.cloned(),
            point: durable,
        }
    }
}

/// Returns the record of the last applied position after a batch, encoded in memory from `arena`.
/// `apply_version` is the version of the range's command semantics.
pub(crate) fn applied_record(
    arena: &mut Arena,
    position: LogPosition,
    point: ReadPoint,
    lag_ms: Option<i64>,
    tally: &Tally,
    apply_version: u32,
) -> Bytes {
    let mut record = AppliedRecord {
        term: position.term.0,
        leader: position.leader.0,
        index: position.index.0,
        revision: point.revision.0,
        clock_ms: point.clock_ms,
        lag_ms,
        is_lag_current: lag_ms.is_some(),
        ..AppliedRecord::default()
    };
    tally.store(&mut record, apply_version);
    encode_record_in(arena, &record)
}

/// Returns the record of a membership.
pub(crate) fn membership_record(position: LogPosition, membership: &Bytes) -> Bytes {
    encode_record(&MembershipRecord {
        term: position.term.0,
        leader: position.leader.0,
        index: position.index.0,
        membership: membership.clone(),
    })
}

/// Raises the revision to at least 1, a range's revision before anything is applied.
pub(crate) fn with_first_revision(point: ReadPoint) -> ReadPoint {
    ReadPoint { revision: point.revision.max(Revision(1)), ..point }
}

fn position(term: u64, leader: u64, index: u64) -> LogPosition {
    LogPosition { term: Term(term), leader: ReplicaId(leader), index: LogIndex(index) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress() -> Progress {
        Progress {
            applied: Applied::default(),
            lag_ms: None,
            tally: Tally::default(),
            loaded_history_bytes: 0,
            opened: Applied::default(),
            runs: VecDeque::new(),
            memberships: VecDeque::new(),
        }
    }

    fn point(index: u64) -> ReadPoint {
        ReadPoint { revision: Revision(1), index: LogIndex(index), clock_ms: 0 }
    }

    #[test]
    fn a_lag_that_an_earlier_release_stored_is_not_trusted() {
        let (last, lag_ms) = (position(1, 5, 3), Some(7));
        let sealed =
            applied_record(&mut Arena::default(), last, point(3), lag_ms, &Tally::default(), 1);
        let record: AppliedRecord = decode_record("meta", sealed).unwrap();
        assert_eq!(record.current_lag_ms(), lag_ms);
        assert_eq!(AppliedRecord { is_lag_current: false, ..record }.current_lag_ms(), None);
    }

    #[test]
    fn the_durable_position_has_the_term_and_membership_of_its_index() {
        let mut progress = progress();
        let member = |index| (position(2, 7, index), Bytes::from(format!("m{index}")));
        let entries = [position(1, 5, 0), position(1, 5, 1), position(2, 7, 2), position(2, 7, 3)];
        progress.advance(entries.into_iter(), vec![member(2), member(3)], point(3));
        assert_eq!(progress.durable(ReadPoint::default()), Applied::default());
        for (index, term, leader) in [(1, 1, 5), (2, 2, 7), (3, 2, 7)] {
            let durable = progress.durable(point(index));
            assert_eq!(durable.position, Some(position(term, leader, index)));
            assert_eq!(durable.membership, (index >= 2).then(|| member(index)));
            progress.forget_before(point(index));
            assert_eq!(progress.durable(point(index)), durable, "after forgetting");
        }
        assert_eq!(progress.runs.len() + progress.memberships.len(), 2);
    }
}
