//! The session table: remembered answers, with which retries are answered.
//!
//! It is kept in memory as a whole, since every tagged mutation consults it, and written through to
//! the `session` family: one record per session, and one chunk of answers per session and entry. A
//! chunk is removed when the watermark has passed all its answers.
//!
//! Owns: sessions, their watermarks, remembered answers, their end.
//! Must never know: how an outcome is rebuilt from an answer.
//! Invariants:
//! * A session that has ended, or was never opened, remembers nothing and admits nothing.
//! * The id of an ended session is refused for [`ENDED_KEPT`], longer than any request lives.
//! * The table never grows beyond [`SESSION_TABLE_BYTES_MAX`], times the factor of `scaled`.
//! * The table after loading equals the table that was written.
//! Source: Raft thesis §6.3.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::{Engine, Family, ReadPoint};
use holdfast_model::limits::{
    REQUEST_DEADLINE_MAX, SESSION_IDLE_MAX, SESSION_UNANSWERED_MAX, SESSIONS_PER_RANGE_MAX,
    SPLITTABLE_FACTOR,
};
use holdfast_model::{ClientId, LeaseId, RangeId};
use smallvec::SmallVec;

use crate::arena::Arena;
use crate::command::{SPLIT_LIMITS_APPLY_VERSION, SPLITS_APPLY_VERSION, Vote};
use crate::records::{
    Answer, ChunkRecord, Due, Remembered, SessionRecord, Subject, VotesRecord, chunk_key,
    seal_chunk, seal_in, session_from_key, session_key, unseal,
};
use crate::working::Working;
use crate::{Refusal, Result};

/// Range time for which the id of an ended session is refused: no request that was sent while the
/// session was open can be appended later.
const ENDED_KEPT: Duration = Duration::from_secs(300);
/// Maximum size of a range's session table in bytes (64 MiB). Beyond it no operation is executed
/// in sessions; watermarks still rise, so that the table recovers by itself.
pub const SESSION_TABLE_BYTES_MAX: u64 = 64 << 20;
/// Bytes counted for a remembered answer.
const ANSWER_BYTES: u64 = 128;
/// Bytes counted for the base of a vote in an answer.
const VOTE_BYTES: u64 = 64;
/// Maximum number of votes that an answer stores. With more parts, a retry gets no results.
const VOTES_MAX: usize = 128;
/// Bytes counted for a session, without its answers.
const SESSION_BYTES: u64 = 256;
/// Number of answers up to which a session can count as sequential.
const SEQUENTIAL_ANSWERS_MAX: usize = 8;

const _: () = assert!(
    SESSIONS_PER_RANGE_MAX as u64 * SESSION_BYTES < SESSION_TABLE_BYTES_MAX,
    "a full table without answers is within its budget"
);
const _: () = assert!(ENDED_KEPT.as_secs() >= 2 * REQUEST_DEADLINE_MAX.as_secs());
// A young child must not inherit a session again that has ended in it.
const _: () = assert!(ENDED_KEPT.as_secs() >= crate::lineage::YOUTH.as_secs());

/// Range time after which an idle session ends, milliseconds.
pub(crate) fn idle_max_ms() -> u64 {
    holdfast_env::squeezed!("session idle", SESSION_IDLE_MAX.as_secs() * 1_000, 5_000)
}

const ENDED_KEPT_MS: u64 = ENDED_KEPT.as_secs() * 1_000;

/// All sessions of a range.
#[derive(Default)]
pub(crate) struct Sessions {
    table: BTreeMap<ClientId, Session>,
    answers: u64,
    /// Number of votes in the answers.
    votes: u64,
    /// The apply behaviour of the range.
    pub apply_version: u32,
    /// Sessions that the entries being applied have changed, once for each change.
    dirty: SmallVec<[ClientId; 1]>,
    /// Answers of the entries being applied, each with its chunk, in the order they were given.
    fresh: SmallVec<[((ClientId, u64), Remembered); 1]>,
}

#[derive(Default)]
struct Session {
    record: SessionRecord,
    answers: BTreeMap<u64, Kept>,
    /// Number of remaining answers per chunk, by log index.
    chunks: BTreeMap<u64, u32>,
}

/// A remembered answer.
#[derive(Clone)]
pub(crate) struct Kept {
    payload: u64,
    /// The index of the entry that gave it.
    pub index: u64,
    pub answer: Answer,
    pub votes: Option<Box<VotesRecord>>,
}

impl Kept {
    fn vote_count(&self) -> u64 {
        self.votes.as_ref().map_or(0, |votes| votes.bases.len() as u64)
    }
}

/// The table's decision about an operation.
pub(crate) enum Verdict {
    /// It has not been executed: execute it, then call [`Sessions::remember`].
    Execute,
    /// It has been executed: return its answer again.
    Answered(Kept),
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
                    let record = unseal("session", record.value)?;
                    sessions.table.insert(client, Session { record, ..Session::default() });
                }
                Some(index) => {
                    let chunk: ChunkRecord = unseal("session", record.value)?;
                    sessions.adopt(client, index, chunk);
                }
            }
        }
        Ok(sessions)
    }

    /// Returns a limit for the apply behaviour. Whether the range may split does not matter: that
    /// can end at any time, and a table above its limit would refuse every write.
    fn scaled(&self, limit: u64) -> u64 {
        match self.apply_version >= SPLIT_LIMITS_APPLY_VERSION {
            true => limit * SPLITTABLE_FACTOR as u64,
            false => limit,
        }
    }

    /// Loads a stored chunk, without the answers below the watermark.
    fn adopt(&mut self, client: ClientId, index: u64, chunk: ChunkRecord) {
        // A session's record sorts before its chunks.
        let Some(session) = self.table.get_mut(&client) else { return };
        for Remembered { seq, payload, answer, votes } in chunk.answers {
            if seq >= session.record.watermark {
                let kept = Kept { payload, index, answer, votes };
                self.votes += kept.vote_count();
                session.answers.insert(seq, kept);
                *session.chunks.entry(index).or_default() += 1;
                self.answers += 1;
            }
        }
    }

    /// Number of sessions, including ended ones whose id is still refused.
    pub fn len(&self) -> u64 {
        self.table.len() as u64
    }

    /// Number of remembered answers.
    pub fn answers(&self) -> u64 {
        self.answers
    }

    /// Size of the table, bytes.
    pub fn bytes(&self) -> u64 {
        self.len() * SESSION_BYTES + self.answers * ANSWER_BYTES + self.votes * VOTE_BYTES
    }

    /// Whether the table has a session that another range than `range` opened.
    pub fn is_from_other_range(&self, client: ClientId, range: RangeId) -> bool {
        self.table.get(&client).is_some_and(|session| session.record.range != range.0)
    }

    /// Returns the keys of all stored chunks of answers.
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
        work: &mut Working<'_>,
    ) -> std::result::Result<(), Refusal> {
        let is_closed = self.table.get(&client).is_some_and(|session| session.record.ended);
        let begins_anew = defect!(SESSION_OPENED_ANEW) && !is_closed
            || defect!(CLOSED_SESSION_REOPENED) && is_closed;
        if self.table.contains_key(&client) && !begins_anew {
            return self.touch(client, user, 0, work);
        }
        let limit = self.scaled(SESSIONS_PER_RANGE_MAX as u64);
        if self.len() >= limit {
            return Err(Refusal::SessionTableFull { limit });
        }
        let indexed_ms = work.clock_ms.saturating_add(idle_max_ms());
        work.index(&Due::new(indexed_ms, Subject::Session(client)), LeaseId(0));
        let record = SessionRecord {
            user: user.cloned(),
            watermark: 0,
            active_at_ms: work.clock_ms,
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
    /// answers of several entries remain. Large batches are usually sent several at a time.
    pub fn last_sequential_use_ms(&self, client: ClientId) -> Option<u64> {
        let Session { record, answers, chunks } = self.table.get(&client)?;
        let is_sequential = chunks.len() <= 1 && answers.len() <= SEQUENTIAL_ANSWERS_MAX;
        (is_sequential && !record.ended).then_some(record.active_at_ms)
    }

    /// Makes an inherited session one of `range`.
    pub fn take_over(
        &mut self,
        range: RangeId,
        client: ClientId,
        user: Option<&Bytes>,
        work: &mut Working<'_>,
    ) -> std::result::Result<(), Refusal> {
        self.touch(client, user, 0, work)?;
        self.table.entry(client).and_modify(|session| session.record.range = range.0);
        Ok(())
    }

    /// Checks that a session is open to `user`, keeps it alive and raises its watermark.
    pub fn touch(
        &mut self,
        client: ClientId,
        user: Option<&Bytes>,
        watermark: u64,
        work: &mut Working<'_>,
    ) -> std::result::Result<(), Refusal> {
        let session = self.table.get_mut(&client).ok_or(Refusal::SessionExpired)?;
        if session.record.ended {
            return Err(Refusal::SessionExpired);
        }
        if !session.belongs_to(user) {
            return Err(Refusal::SessionOwner);
        }
        if session.is_idle(work.clock_ms) {
            self.end(client, work);
            return Err(Refusal::SessionExpired);
        }
        session.record.active_at_ms = work.clock_ms;
        if watermark > session.record.watermark {
            session.record.watermark = watermark;
            self.answers -= session.forget(client, ..watermark, &mut self.votes, work);
        }
        self.dirty.push(client);
        Ok(())
    }

    /// Decides whether an operation of an open session must be executed.
    pub fn verdict(
        &self,
        client: ClientId,
        seq: u64,
        payload: u64,
    ) -> std::result::Result<Verdict, Refusal> {
        let session = self.table.get(&client).ok_or(Refusal::SessionExpired)?;
        let watermark = session.record.watermark;
        if seq < watermark {
            return Err(Refusal::SessionStale { watermark });
        }
        let answers_max = self.scaled(SESSION_UNANSWERED_MAX as u64);
        let bytes_max = self.scaled(SESSION_TABLE_BYTES_MAX);
        let known = session.answers.get(&seq);
        match known.filter(|_| !defect!(RETRY_APPLIED_AGAIN)) {
            Some(kept) if kept.payload == payload => Ok(Verdict::Answered(kept.clone())),
            Some(_) => Err(Refusal::SessionPayload),
            None if session.answers.len() as u64 >= answers_max => {
                Err(Refusal::SessionUnanswered { limit: answers_max })
            }
            None if self.bytes() + ANSWER_BYTES > bytes_max => {
                Err(Refusal::SessionMemory { limit: bytes_max })
            }
            None => Ok(Verdict::Execute),
        }
    }

    /// Returns the record of `votes` for the next answer, if the table has space for both.
    pub fn record_of(&self, votes: &[Vote]) -> std::result::Result<VotesRecord, Refusal> {
        let stored = if votes.len() <= VOTES_MAX { votes } else { &[] };
        let limit = self.scaled(SESSION_TABLE_BYTES_MAX);
        if self.bytes() + ANSWER_BYTES + stored.len() as u64 * VOTE_BYTES > limit {
            return Err(Refusal::SessionMemory { limit });
        }
        Ok(VotesRecord { bases: stored.iter().map(|vote| vote.base).collect() })
    }

    /// Whether a session exists and is bound to `user`.
    pub fn belongs_to(&self, client: ClientId, user: Option<&Bytes>) -> bool {
        self.table.get(&client).is_some_and(|session| session.belongs_to(user))
    }

    /// Whether a session has the answer to its operation `seq`.
    pub fn has_answer(&self, client: ClientId, seq: u64) -> bool {
        self.table.get(&client).is_some_and(|session| session.answers.contains_key(&seq))
    }

    /// Remembers an answer that entry `index` gave.
    pub fn remember(&mut self, client: ClientId, index: u64, remembered: Remembered) {
        let Some(session) = self.table.get_mut(&client) else { return };
        let Remembered { seq, payload, answer, .. } = remembered;
        let kept = Kept { payload, index, answer, votes: remembered.votes.clone() };
        self.votes += kept.vote_count();
        session.answers.insert(seq, kept);
        *session.chunks.entry(index).or_default() += 1;
        self.answers += 1;
        self.fresh.push(((client, index), remembered));
    }

    /// Ends a session at its client's request; closing an ended session changes nothing.
    pub fn close(
        &mut self,
        client: ClientId,
        user: Option<&Bytes>,
        work: &mut Working<'_>,
    ) -> std::result::Result<(), Refusal> {
        let session = self.table.get(&client).ok_or(Refusal::SessionExpired)?;
        if !session.belongs_to(user) {
            return Err(Refusal::SessionOwner);
        }
        if !session.record.ended {
            self.end(client, work);
        }
        Ok(())
    }

    /// Handles a session that is due in the expiry index: ends it, removes it, or indexes it again.
    pub fn due(&mut self, client: ClientId, work: &mut Working<'_>) {
        let Some(session) = self.table.get_mut(&client) else { return };
        if session.record.ended {
            self.table.remove(&client);
            self.dirty.push(client);
        } else if session.is_idle(work.clock_ms) {
            holdfast_env::sometimes!(SESSION_ENDED_IDLE);
            self.end(client, work);
        } else {
            session.index(client, session.record.active_at_ms.saturating_add(idle_max_ms()), work);
            self.dirty.push(client);
        }
    }

    /// Ends a session: removes its answers; its id stays refused for a while.
    fn end(&mut self, client: ClientId, work: &mut Working<'_>) {
        let Some(session) = self.table.get_mut(&client) else { return };
        self.answers -= match self.apply_version {
            // This keeps an answer with the number 2^64 - 1. Replicas must not differ in that.
            0 | 1 => session.forget(client, ..u64::MAX, &mut self.votes, work),
            _ => session.forget(client, .., &mut self.votes, work),
        };
        if session.answers.is_empty() {
            // Empty maps keep a kilobyte, and the session stays for minutes.
            (session.answers, session.chunks) = Default::default();
        }
        session.record.ended = true;
        session.index(client, work.clock_ms.saturating_add(ENDED_KEPT_MS), work);
        self.dirty.push(client);
    }

    /// Writes all changes to `work`.
    pub fn store(&mut self, work: &mut Working<'_>) {
        // The sort is stable, so the answers of a chunk stay in their order.
        self.fresh.sort_by_key(|(chunk, _)| *chunk);
        for answers in self.fresh.chunk_by(|a, b| a.0 == b.0) {
            let Some(&((client, index), _)) = answers.first() else { continue };
            let lives = self.table.get(&client).is_some_and(|s| s.chunks.contains_key(&index));
            if lives && !defect!(SESSION_ANSWERS_NOT_STORED) {
                let key = chunk_key(&mut work.arena, client, index);
                let chunk = seal_chunk(&mut work.arena, answers.iter().map(|(_, one)| one));
                work.set(Family::Session, key, Some(chunk));
            }
        }
        self.fresh = SmallVec::new();
        self.dirty.sort_unstable();
        self.dirty.dedup();
        for client in std::mem::take(&mut self.dirty) {
            let key = session_key(&mut work.arena, client);
            let record = self.table.get(&client).map(|one| seal_in(&mut work.arena, &one.record));
            work.set(Family::Session, key, record);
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
    fn index(&mut self, client: ClientId, at_ms: u64, work: &mut Working<'_>) {
        work.unindex(&Due::new(self.record.indexed_ms, Subject::Session(client)));
        self.record.indexed_ms = at_ms;
        work.index(&Due::new(at_ms, Subject::Session(client)), LeaseId(0));
    }

    /// Forgets the answers of `seqs`, which has no lower bound, and the chunks left without
    /// answers. Returns the number of answers, and subtracts their votes from `votes`.
    fn forget(
        &mut self,
        client: ClientId,
        seqs: impl RangeBounds<u64>,
        votes: &mut u64,
        work: &mut Working<'_>,
    ) -> u64 {
        let before = self.answers.len();
        while let Some(first) = self.answers.first_entry().filter(|e| seqs.contains(e.key())) {
            let kept @ Kept { index, .. } = first.remove();
            *votes -= kept.vote_count();
            let Some(left) = self.chunks.get_mut(&index) else { continue };
            *left -= 1;
            if *left == 0 {
                self.chunks.remove(&index);
                // Chunks of the entries being applied are not stored yet, and need no tombstone.
                if work.is_stored(index) {
                    let key = chunk_key(&mut work.arena, client, index);
                    work.set(Family::Session, key, None);
                }
            }
        }
        (before - self.answers.len()) as u64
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
        let answer = Answer { revision: 7, ..Answer::default() };
        sessions.remember(client, 1, Remembered { seq: 1, payload: 9, answer, votes: None });
        assert!(matches!(sessions.verdict(client, 2, 9), Ok(Verdict::Execute)));
        let room = (SESSION_TABLE_BYTES_MAX - SESSION_BYTES) / ANSWER_BYTES;
        sessions.answers = room - 1;
        assert!(matches!(sessions.verdict(client, 2, 9), Ok(Verdict::Execute)));
        assert!(sessions.record_of(&[]).is_ok() && sessions.record_of(&[Vote::default()]).is_err());
        sessions.answers = room;
        let refused = Refusal::SessionMemory { limit: SESSION_TABLE_BYTES_MAX };
        assert!(matches!(sessions.verdict(client, 2, 9), Err(refusal) if refusal == refused));
        let retried = sessions.verdict(client, 1, 9);
        assert!(matches!(retried, Ok(Verdict::Answered(kept)) if kept.answer == answer));
        sessions.apply_version = SPLIT_LIMITS_APPLY_VERSION;
        assert!(matches!(sessions.verdict(client, 2, 9), Ok(Verdict::Execute)));
    }
}
