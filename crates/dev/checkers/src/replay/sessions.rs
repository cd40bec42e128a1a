//! The client sessions of the reference model. A session stores the outcome of each operation by
//! sequence number, so that a retry returns that outcome instead of running again.
//!
//! The client raises the session's *watermark* to declare that it will not retry lower numbers. A
//! range is *young* for five minutes after the split that created it. During that time it reports a
//! session as expired if a client reopens an inherited one, or uses a number below the watermark.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_kv::command::SessionTag;
use holdfast_kv::{Operation, Outcome, Refusal};

use super::model::{Model, Subject};

/// Range time for which the id of a closed session is refused, in milliseconds.
const CLOSED_KEPT_MS: u64 = 300_000;
/// Range time for which the child of a split is young, in milliseconds.
const YOUNG_MS: u64 = 300_000;

/// A session.
#[derive(Default)]
pub(super) struct Session {
    is_closed: bool,
    /// Whether it was opened before the split that created the range.
    is_inherited: bool,
    /// The range time at which it is closed unless it is used, in milliseconds.
    idle_at_ms: u64,
    watermark: u64,
    outcomes: BTreeMap<u64, Result<Outcome, Refusal>>,
}

impl Model {
    /// Executes an operation, or repeats its outcome if it was executed before.
    pub(super) fn in_session(
        &mut self,
        tag: &SessionTag,
        seq: u64,
        operation: &Operation,
    ) -> Result<Outcome, Refusal> {
        let is_young = self.is_young();
        let session = self.use_session(&tag.client)?;
        session.watermark = session.watermark.max(tag.watermark);
        if seq < session.watermark {
            let stale = Refusal::SessionStale { watermark: session.watermark };
            return Err(if is_young { Refusal::SessionExpired } else { stale });
        }
        if let Some(known) = session.outcomes.get(&seq) {
            return known.clone();
        }
        let outcome = self.operate(operation);
        if outcome != Err(Refusal::NotReady) {
            self.use_session(&tag.client)?.outcomes.insert(seq, outcome.clone());
        }
        outcome
    }

    pub(super) fn open_session(&mut self, client: &Bytes) -> Result<Outcome, Refusal> {
        if self.is_young() && self.sessions.get(client).is_some_and(|one| one.is_inherited) {
            return Err(Refusal::SessionExpired);
        }
        if !self.sessions.contains_key(client) {
            let idle_at_ms = self.clock_ms.saturating_add(self.session_idle_ms);
            self.sessions.insert(client.clone(), Session { idle_at_ms, ..Session::default() });
            self.set_timer(Subject::Session(client.clone()), Some(idle_at_ms));
        }
        self.use_session(client)?;
        Ok(Outcome::Session { idle_max_ms: self.session_idle_ms })
    }

    pub(super) fn close_session(&mut self, client: &Bytes) -> Result<Outcome, Refusal> {
        let session = self.sessions.get_mut(client).ok_or(Refusal::SessionExpired)?;
        if !std::mem::replace(&mut session.is_closed, true) {
            self.set_timer(Subject::Session(client.clone()), Some(self.clock_ms + CLOSED_KEPT_MS));
        }
        Ok(Outcome::Session { idle_max_ms: 0 })
    }

    /// Continues as the child of a split.
    pub(super) fn inherit_sessions(&mut self) {
        self.young_until_ms = self.clock_ms + YOUNG_MS;
        self.sessions.values_mut().for_each(|session| session.is_inherited = true);
    }

    fn is_young(&self) -> bool {
        self.clock_ms < self.young_until_ms
    }

    /// Forgets a closed session, or closes an idle one.
    pub(super) fn session_timer(&mut self, client: &Bytes) {
        match self.sessions.get(client).map(|session| (session.is_closed, session.idle_at_ms)) {
            Some((false, at_ms)) if at_ms > self.clock_ms => {
                self.set_timer(Subject::Session(client.clone()), Some(at_ms));
            }
            Some((false, _)) => drop(self.close_session(client)),
            _ => drop(self.sessions.remove(client)),
        }
    }

    /// Returns a session that is open, and restarts its idle time.
    fn use_session(&mut self, client: &Bytes) -> Result<&mut Session, Refusal> {
        if self.sessions.get(client).is_some_and(|session| session.idle_at_ms <= self.clock_ms) {
            self.close_session(client)?;
        }
        let open = self.sessions.get_mut(client).filter(|session| !session.is_closed);
        let session = open.ok_or(Refusal::SessionExpired)?;
        session.idle_at_ms = self.clock_ms.saturating_add(self.session_idle_ms);
        Ok(session)
    }
}
