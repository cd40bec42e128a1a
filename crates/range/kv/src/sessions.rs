//! The session table of a range (one shard), which stores the results of recent writes so that a
//! retry is not executed twice.
//!
//! A client opens a *session*, and gives each write a sequence number. It also sends its
//! *watermark*, the lowest number that it may still retry. For example, if the table has the
//! results 4, 5 and 6, a write with number 7 and watermark 6 discards the results 4 and 5. A retry
//! of 6 then gets its stored result, and a retry of 5 is refused as stale.
//!
//! The whole table is kept in memory, since every write in a session consults it. It is written
//! through to the engine's `session` column family: one record per session, and one *chunk* of
//! results per session and log entry. A chunk is deleted when the watermark has passed all its
//! results.
//!
//! An idle session ends after some *range time*, the replicated clock that log entries carry. In a
//! split, the new range (the *child*) inherits all sessions.
//!
//! Owns: sessions, their watermarks, their stored results, their expiry.
//! Must never know: how an outcome is rebuilt from a stored result.
//! Invariants:
//! * A session that has ended, or was never opened, has no results and accepts no operation.
//! * The ID of an ended session is refused for [`ENDED_ID_RETENTION`], longer than any request
//!   lives.
//! * No result is stored that would take the table beyond [`SESSION_TABLE_BYTES_MAX`], which newer
//!   apply versions (versions of the command semantics) multiply by a fixed factor.
//! * The table after loading equals the table that was written.
//! Source: Raft thesis §6.3.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::{Engine, Family, ReadPoint};
use holdfast_model::limits::{
    REQUEST_DEADLINE_MAX, SESSION_IDLE_MAX, SESSION_UNACKNOWLEDGED_MAX, SESSIONS_PER_RANGE_MAX,
    SPLITTABLE_FACTOR,
};
use holdfast_model::{ClientId, LeaseId, RangeId};
use smallvec::SmallVec;

use crate::arena::Arena;
use crate::command::{SPLIT_LIMITS_APPLY_VERSION, SPLITS_APPLY_VERSION, Vote};
use crate::records::{
    ChunkRecord, ExpiryEntry, ExpirySubject, ResultRecord, SessionRecord, StoredResult,
    VotesRecord, chunk_key, decode_record, encode_chunk, encode_record_in, session_from_key,
    session_key,
};
use crate::write_buffer::WriteBuffer;
use crate::{Refusal, Result};

/// Range time for which the id of an ended session is refused: no request that was sent while the
/// session was open can be appended later.
const ENDED_ID_RETENTION: Duration = Duration::from_secs(300);
/// Maximum size of a range's session table in bytes (64 MiB). Beyond it no operation is executed
/// in sessions; watermarks still rise, so that the table recovers by itself.
pub const SESSION_TABLE_BYTES_MAX: u64 = 64 << 20;
/// Bytes counted for a stored result.
const RESULT_BYTES: u64 = 128;
/// Bytes counted for a *vote* in a result. In a transaction across ranges, each other range votes
/// with the revision on which it ran its steps. A retry rebuilds the results of those steps from
/// there.
const VOTE_BYTES: u64 = 64;
/// Maximum number of votes that a result stores. With more, a retry gets no results for its steps.
const VOTES_MAX: usize = 128;
/// Bytes counted for a session, without its results.
const SESSION_BYTES: u64 = 256;
/// A session with more stored results than this does not count as *sequential*, that is, as sending
/// one request at a time. After a split, a client can take over the child's inherited copy of its
/// session only if that is sequential.
const SEQUENTIAL_RESULTS_MAX: usize = 8;

const _: () = assert!(
    SESSIONS_PER_RANGE_MAX as u64 * SESSION_BYTES < SESSION_TABLE_BYTES_MAX,
    "a full table without answers is within its budget"
);
const _: () = assert!(ENDED_ID_RETENTION.as_secs() >= 2 * REQUEST_DEADLINE_MAX.as_secs());
// A new child may open a session of its parent, and must not reopen one that has ended in it.
const _: () = assert!(ENDED_ID_RETENTION.as_secs() >= crate::lineage::YOUNG_PERIOD.as_secs());

/// Range time after which an idle session ends, milliseconds.
pub(crate) fn idle_max_ms() -> u64 {
    // `squeezed!` returns the first value, unless a simulation selects the second.
    holdfast_env::squeezed!("session idle", SESSION_IDLE_MAX.as_secs() * 1_000, 5_000)
}

const ENDED_ID_RETENTION_MS: u64 = ENDED_ID_RETENTION.as_secs() * 1_000;

/// All sessions of a range.
#[derive(Default)]
pub(crate) struct Sessions {
    table: BTreeMap<ClientId, Session>,
    results: u64,
    /// Number of votes in the results.
    votes: u64,
    /// The apply version of the range.
    pub apply_version: u32,
    /// Sessions that the entries being applied have changed, once for each change.
    dirty: SmallVec<[ClientId; 1]>,
    /// Results of the entries being applied, each with the ID of its chunk, in the order of
    /// execution.
    unstored: SmallVec<[((ClientId, u64), ResultRecord); 1]>,
}

#[derive(Default)]
struct Session {
    record: SessionRecord,
    results: BTreeMap<u64, CachedResult>,
    /// Number of remaining results per chunk, by log index.
    chunks: BTreeMap<u64, u32>,
}

/// A stored result, as the table keeps it in memory.
#[derive(Clone)]
pub(crate) struct CachedResult {
    /// A hash of the operation, to check that a retry is the same operation.
    payload: u64,
    /// The index of the log entry that executed the operation.
    pub index: u64,
    pub result: StoredResult,
    pub votes: Option<Box<VotesRecord>>,
}

impl CachedResult {
    fn vote_count(&self) -> u64 {
        // There is one of `bases` for each vote.
        self.votes.as_ref().map_or(0, |votes| votes.bases.len() as u64)
    }
}

/// The table's decision about an operation.
pub(crate) enum DedupResult {
    /// It has not been executed: execute it, then call [`Sessions::store_result`].
    Execute,
    /// It is a retry: return the stored result.
    Duplicate(CachedResult),
}

impl Sessions {
    /// Reads the table from the engine's state at `point`.
    pub fn load(engine: &Engine, point: ReadPoint) -> Result<Self> {
        let mut sessions = Self::default();
        let all = (Bound::Unbounded, Bound::Unbounded);
        for found in engine.scan(Family::Session, all, point, false)? {
            let (key, record) = found?;
            let (client, chunk) = session_from_key(&key)?;
            match chunk {
                None => {
                    let record = decode_record("session", record.value)?;
                    sessions.table.insert(client, Session { record, ..Session::default() });
                }
                Some(index) => {
                    let chunk: ChunkRecord = decode_record("session", record.value)?;
                    sessions.load_chunk(client, index, chunk);
                }
            }
        }
        Ok(sessions)
    }

    /// Returns a limit for the apply version. Whether the range may split does not matter: that
    /// can end at any time, and a table above its limit would refuse every write.
    fn scaled(&self, limit: u64) -> u64 {
        if self.apply_version >= SPLIT_LIMITS_APPLY_VERSION {
            limit * SPLITTABLE_FACTOR as u64
        } else {
            limit
        }
    }

    /// Loads a stored chunk, without the results below the watermark.
    fn load_chunk(&mut self, client: ClientId, index: u64, chunk: ChunkRecord) {
        // A session's record sorts before its chunks.
        let Some(session) = self.table.get_mut(&client) else { return };
        for ResultRecord { seq, payload, result, votes } in chunk.results {
            if seq >= session.record.watermark {
                let cached = CachedResult { payload, index, result, votes };
                self.votes += cached.vote_count();
                session.results.insert(seq, cached);
                *session.chunks.entry(index).or_default() += 1;
                self.results += 1;
            }
        }
    }

    /// Number of sessions, including ended ones whose id is still refused.
    pub fn len(&self) -> u64 {
        self.table.len() as u64
    }

    /// Number of stored results.
    pub fn results(&self) -> u64 {
        self.results
    }

    /// Size of the table, bytes.
    pub fn bytes(&self) -> u64 {
        self.len() * SESSION_BYTES + self.results * RESULT_BYTES + self.votes * VOTE_BYTES
    }

    /// Whether the table has a session that another range than `range` opened.
    pub fn is_from_other_range(&self, client: ClientId, range: RangeId) -> bool {
        self.table.get(&client).is_some_and(|session| session.record.range != range.0)
    }

    /// Returns the keys of all stored chunks of results.
    pub fn chunk_keys(&self) -> Vec<Bytes> {
        let (mut arena, mut keys) = (Arena::default(), Vec::new());
        for (client, session) in &self.table {
            keys.extend(session.chunks.keys().map(|index| chunk_key(&mut arena, *client, *index)));
        }
        keys
    }

    /// Opens a session for `user` in `range`, or keeps it alive if it is open.
    pub fn open(
        &mut self,
        range: RangeId,
        client: ClientId,
        user: Option<&Bytes>,
        buffer: &mut WriteBuffer<'_>,
    ) -> std::result::Result<(), Refusal> {
        let is_closed = self.table.get(&client).is_some_and(|session| session.record.ended);
        // `defect!` is true only if a test enables a seeded bug, in which opening an existing
        // session resets it.
        let reopens = defect!(SESSION_OPENED_ANEW) && !is_closed
            || defect!(CLOSED_SESSION_REOPENED) && is_closed;
        if self.table.contains_key(&client) && !reopens {
            return self.touch(client, user, 0, buffer);
        }
        let limit = self.scaled(SESSIONS_PER_RANGE_MAX as u64);
        if self.len() >= limit {
            return Err(Refusal::SessionTableFull { limit });
        }
        let indexed_ms = buffer.clock_ms.saturating_add(idle_max_ms());
        buffer
            .add_expiry(&ExpiryEntry::new(indexed_ms, ExpirySubject::Session(client)), LeaseId(0));
        let record = SessionRecord {
            user: user.cloned(),
            watermark: 0,
            active_at_ms: buffer.clock_ms,
            indexed_ms,
            ended: false,
            range: if self.apply_version >= SPLITS_APPLY_VERSION { range.0 } else { 0 },
        };
        self.table.insert(client, Session { record, ..Session::default() });
        self.dirty.push(client);
        Ok(())
    }

    /// Returns the range time at which an open session was last used, if its client appears to send
    /// one small request at a time. Concurrent requests hold the watermark back, so that the
    /// results of several entries remain. Large batches are usually sent several at a time.
    pub fn last_sequential_use_ms(&self, client: ClientId) -> Option<u64> {
        let Session { record, results, chunks } = self.table.get(&client)?;
        let is_sequential = chunks.len() <= 1 && results.len() <= SEQUENTIAL_RESULTS_MAX;
        (is_sequential && !record.ended).then_some(record.active_at_ms)
    }

    /// Makes an inherited session one of `range`.
    pub fn take_over(
        &mut self,
        range: RangeId,
        client: ClientId,
        user: Option<&Bytes>,
        buffer: &mut WriteBuffer<'_>,
    ) -> std::result::Result<(), Refusal> {
        self.touch(client, user, 0, buffer)?;
        self.table.entry(client).and_modify(|session| session.record.range = range.0);
        Ok(())
    }

    /// Checks that a session is open to `user`, keeps it alive and raises its watermark.
    pub fn touch(
        &mut self,
        client: ClientId,
        user: Option<&Bytes>,
        watermark: u64,
        buffer: &mut WriteBuffer<'_>,
    ) -> std::result::Result<(), Refusal> {
        let session = self.table.get_mut(&client).ok_or(Refusal::SessionExpired)?;
        if session.record.ended {
            return Err(Refusal::SessionExpired);
        }
        if !session.belongs_to(user) {
            return Err(Refusal::SessionOwner);
        }
        if session.is_idle(buffer.clock_ms) {
            self.end(client, buffer);
            return Err(Refusal::SessionExpired);
        }
        session.record.active_at_ms = buffer.clock_ms;
        if watermark > session.record.watermark {
            session.record.watermark = watermark;
            self.results -= session.discard(client, ..watermark, &mut self.votes, buffer);
        }
        self.dirty.push(client);
        Ok(())
    }

    /// Decides whether an operation of an open session must be executed.
    pub fn deduplicate(
        &self,
        client: ClientId,
        seq: u64,
        payload: u64,
    ) -> std::result::Result<DedupResult, Refusal> {
        let session = self.table.get(&client).ok_or(Refusal::SessionExpired)?;
        let watermark = session.record.watermark;
        if seq < watermark {
            return Err(Refusal::SessionStale { watermark });
        }
        let results_max = self.scaled(SESSION_UNACKNOWLEDGED_MAX as u64);
        let bytes_max = self.scaled(SESSION_TABLE_BYTES_MAX);
        let known = session.results.get(&seq);
        match known.filter(|_| !defect!(RETRY_APPLIED_AGAIN)) {
            Some(cached) if cached.payload == payload => Ok(DedupResult::Duplicate(cached.clone())),
            Some(_) => Err(Refusal::SessionPayload),
            None if session.results.len() as u64 >= results_max => {
                Err(Refusal::SessionUnanswered { limit: results_max })
            }
            None if self.bytes() + RESULT_BYTES > bytes_max => {
                Err(Refusal::SessionMemory { limit: bytes_max })
            }
            None => Ok(DedupResult::Execute),
        }
    }

    /// Returns the record of `votes` for the next result, if the table has space for both.
    pub fn record_of(&self, votes: &[Vote]) -> std::result::Result<VotesRecord, Refusal> {
        let stored = if votes.len() <= VOTES_MAX { votes } else { &[] };
        let limit = self.scaled(SESSION_TABLE_BYTES_MAX);
        if self.bytes() + RESULT_BYTES + stored.len() as u64 * VOTE_BYTES > limit {
            return Err(Refusal::SessionMemory { limit });
        }
        Ok(VotesRecord { bases: stored.iter().map(|vote| vote.base).collect() })
    }

    /// Whether a session exists and is bound to `user`.
    pub fn belongs_to(&self, client: ClientId, user: Option<&Bytes>) -> bool {
        self.table.get(&client).is_some_and(|session| session.belongs_to(user))
    }

    /// Whether a session has the result of its operation `seq`.
    pub fn has_result(&self, client: ClientId, seq: u64) -> bool {
        self.table.get(&client).is_some_and(|session| session.results.contains_key(&seq))
    }

    /// Stores the result of an operation that entry `index` executed.
    pub fn store_result(&mut self, client: ClientId, index: u64, record: ResultRecord) {
        let Some(session) = self.table.get_mut(&client) else { return };
        let ResultRecord { seq, payload, result, .. } = record;
        assert!(!session.record.ended, "an ended session accepts no operation");
        assert!(seq >= session.record.watermark, "no operation below the watermark is executed");
        let cached = CachedResult { payload, index, result, votes: record.votes.clone() };
        self.votes += cached.vote_count();
        let earlier = session.results.insert(seq, cached);
        assert!(
            earlier.is_none() || defect!(RETRY_APPLIED_AGAIN),
            "an operation runs at most once"
        );
        *session.chunks.entry(index).or_default() += 1;
        self.results += 1;
        assert!(self.bytes() <= self.scaled(SESSION_TABLE_BYTES_MAX), "results fit into the table");
        self.unstored.push(((client, index), record));
    }

    /// Ends a session at its client's request; closing an ended session changes nothing.
    pub fn close(
        &mut self,
        client: ClientId,
        user: Option<&Bytes>,
        buffer: &mut WriteBuffer<'_>,
    ) -> std::result::Result<(), Refusal> {
        let session = self.table.get(&client).ok_or(Refusal::SessionExpired)?;
        if !session.belongs_to(user) {
            return Err(Refusal::SessionOwner);
        }
        if !session.record.ended {
            self.end(client, buffer);
        }
        Ok(())
    }

    /// Handles a session that is due in the expiry index: ends it, removes it, or indexes it again.
    pub fn due(&mut self, client: ClientId, buffer: &mut WriteBuffer<'_>) {
        let Some(session) = self.table.get_mut(&client) else { return };
        if session.record.ended {
            self.table.remove(&client);
            self.dirty.push(client);
        } else if session.is_idle(buffer.clock_ms) {
            holdfast_env::sometimes!(SESSION_ENDED_IDLE);
            self.end(client, buffer);
        } else {
            session.index(
                client,
                session.record.active_at_ms.saturating_add(idle_max_ms()),
                buffer,
            );
            self.dirty.push(client);
        }
    }

    /// Ends a session: removes its results; its id stays refused for a while.
    fn end(&mut self, client: ClientId, buffer: &mut WriteBuffer<'_>) {
        let Some(session) = self.table.get_mut(&client) else { return };
        self.results -= match self.apply_version {
            // This keeps a result with the number 2^64 - 1, as earlier releases do. Replicas must
            // not differ in that.
            0 | 1 => session.discard(client, ..u64::MAX, &mut self.votes, buffer),
            _ => session.discard(client, .., &mut self.votes, buffer),
        };
        if session.results.is_empty() {
            // Empty maps keep a kilobyte, and the session stays for minutes.
            (session.results, session.chunks) = Default::default();
        }
        session.record.ended = true;
        session.index(client, buffer.clock_ms.saturating_add(ENDED_ID_RETENTION_MS), buffer);
        self.dirty.push(client);
    }

    /// Writes all changes to `buffer`.
    pub fn store(&mut self, buffer: &mut WriteBuffer<'_>) {
        // The sort is stable, so the results of a chunk stay in their order.
        self.unstored.sort_by_key(|(chunk, _)| *chunk);
        for results in self.unstored.chunk_by(|a, b| a.0 == b.0) {
            let Some(&((client, index), _)) = results.first() else { continue };
            let is_live = self.table.get(&client).is_some_and(|s| s.chunks.contains_key(&index));
            if is_live && !defect!(SESSION_ANSWERS_NOT_STORED) {
                let key = chunk_key(&mut buffer.arena, client, index);
                let chunk = encode_chunk(&mut buffer.arena, results.iter().map(|(_, one)| one));
                buffer.set(Family::Session, key, Some(chunk));
            }
        }
        self.unstored = SmallVec::new();
        self.dirty.sort_unstable();
        self.dirty.dedup();
        for client in std::mem::take(&mut self.dirty) {
            let key = session_key(&mut buffer.arena, client);
            let record =
                self.table.get(&client).map(|one| encode_record_in(&mut buffer.arena, &one.record));
            buffer.set(Family::Session, key, record);
        }
    }
}

impl Session {
    /// Whether the session is bound to `user`. No user and one without a name are both anonymous.
    fn belongs_to(&self, user: Option<&Bytes>) -> bool {
        let named = |user: Option<&Bytes>| user.filter(|name| !name.is_empty()).cloned();
        named(self.record.user.as_ref()) == named(user)
    }

    fn is_idle(&self, clock_ms: u64) -> bool {
        self.record.active_at_ms.saturating_add(idle_max_ms()) <= clock_ms
    }

    /// Moves the session's entry in the expiry index.
    fn index(&mut self, client: ClientId, at_ms: u64, buffer: &mut WriteBuffer<'_>) {
        buffer.remove_expiry(&ExpiryEntry::new(
            self.record.indexed_ms,
            ExpirySubject::Session(client),
        ));
        self.record.indexed_ms = at_ms;
        buffer.add_expiry(&ExpiryEntry::new(at_ms, ExpirySubject::Session(client)), LeaseId(0));
    }

    /// Discards the results of `seqs`, which has no lower bound, and the chunks left without
    /// results. Returns the number of results, and subtracts their votes from `votes`.
    fn discard(
        &mut self,
        client: ClientId,
        seqs: impl RangeBounds<u64>,
        votes: &mut u64,
        buffer: &mut WriteBuffer<'_>,
    ) -> u64 {
        let before = self.results.len();
        while let Some(first) = self.results.first_entry().filter(|e| seqs.contains(e.key())) {
            let cached @ CachedResult { index, .. } = first.remove();
            *votes -= cached.vote_count();
            let Some(left) = self.chunks.get_mut(&index) else { continue };
            *left -= 1;
            if *left == 0 {
                self.chunks.remove(&index);
                // Chunks of the entries being applied are not stored yet, and need no tombstone.
                if buffer.is_stored(index) {
                    let key = chunk_key(&mut buffer.arena, client, index);
                    buffer.set(Family::Session, key, None);
                }
            }
        }
        (before - self.results.len()) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beyond_the_budget_nothing_new_is_executed_but_retries_are_answered() {
        let client = ClientId(1);
        let mut sessions = Sessions::default();
        sessions.table.insert(client, Session::default());
        let result = StoredResult { revision: 7, ..StoredResult::default() };
        sessions.store_result(client, 1, ResultRecord { seq: 1, payload: 9, result, votes: None });
        assert!(matches!(sessions.deduplicate(client, 2, 9), Ok(DedupResult::Execute)));
        let room = (SESSION_TABLE_BYTES_MAX - SESSION_BYTES) / RESULT_BYTES;
        sessions.results = room - 1;
        assert!(matches!(sessions.deduplicate(client, 2, 9), Ok(DedupResult::Execute)));
        assert!(sessions.record_of(&[]).is_ok() && sessions.record_of(&[Vote::default()]).is_err());
        sessions.results = room;
        let refused = Refusal::SessionMemory { limit: SESSION_TABLE_BYTES_MAX };
        assert!(matches!(sessions.deduplicate(client, 2, 9), Err(refusal) if refusal == refused));
        let retried = sessions.deduplicate(client, 1, 9);
        assert!(matches!(retried, Ok(DedupResult::Duplicate(cached)) if cached.result == result));
        sessions.apply_version = SPLIT_LIMITS_APPLY_VERSION;
        assert!(matches!(sessions.deduplicate(client, 2, 9), Ok(DedupResult::Execute)));
    }
}
