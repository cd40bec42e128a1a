//! Sessions, leases and locks.

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::command::{
    LeaseGrant as GrantCommand, LeaseRevoke, LockAcquire as AcquireCommand,
    LockKeepAlive as KeepCommand, LockRelease as ReleaseCommand, Renew, SessionClose,
    SessionKeepAlive, SessionOpen,
};
use holdfast_model::{LeaseId, limits as ceiling, position};
use xxhash_rust::xxh3::xxh3_64;

use super::interval::Interval;
use super::large::AnswerRoom;
use super::recorded::{Begun, Recorded, done_at, done_if};
use super::serve::{Query, ReadSpec, Reply};
use super::{Gateway, Place, keyspace_of};
use crate::api::{
    self, Answer, ApiError, Call, Header, LeaseGrant, LeaseRemaining, LeaseState, ListedLease,
    ListedLocks, LockAcquire, LockAcquired, LockKeepAlive, LockList, LockName, LockRelease,
    ReadOptions, Reply as ApiReply, SessionOf, SessionTag,
};
use crate::audit::{Class, Ended, Steps};
use crate::auth::{Keys, Verb};
use crate::limits;
use crate::lock_owners::shown;

/// Maximum number of attempts to draw a lease id that does not exist yet.
const LEASE_DRAWS_MAX: usize = 8;

impl Gateway {
    async fn session(
        &self,
        call: &Call,
        session: SessionOf,
        operation: kv::Operation,
    ) -> Result<Answer<u64>, ApiError> {
        self.enter(call, &session.keyspace).await?;
        self.allow(call, Verb::Write, &session.keyspace, Keys::None)?;
        let place = Place::Range { keyspace: &session.keyspace, range: session.range };
        match self.execute_operation(call, place, None, operation).await? {
            (header, kv::Outcome::Session { idle_max_ms }) => {
                Ok(Answer { header, value: idle_max_ms })
            }
            (_, other) => Err(unexpected("session", &other)),
        }
    }

    async fn lease_grant(
        &self,
        call: &Call,
        request: LeaseGrant,
    ) -> Result<Answer<kv::LeaseOutcome>, ApiError> {
        self.enter(call, &request.keyspace).await?;
        limits::lease_ttl(request.ttl_ms)?;
        let keys = if request.key.is_empty() { Keys::None } else { Keys::One(&request.key) };
        self.allow(call, Verb::Write, &request.keyspace, keys)?;
        let at = self.position_of_lease(&request)?;
        for draw in 0..LEASE_DRAWS_MAX {
            let id = match request.id.0 {
                0 => self.draw_lease(at, request.session, draw),
                _ => request.id,
            };
            let operation = GrantCommand { id: id.0, ttl_ms: request.ttl_ms };
            let place = Place::Position { keyspace: &request.keyspace, position: id.position() };
            match self.execute_operation(call, place, request.session, operation).await {
                Ok((header, kv::Outcome::Lease(value))) => return Ok(Answer { header, value }),
                Ok((_, other)) => return Err(unexpected("lease", &other)),
                Err(ApiError::AlreadyExists(_))
                    if request.id.0 == 0 && request.session.is_none() => {}
                Err(error) => return Err(error),
            }
        }
        Err(ApiError::Internal("no free lease id was found".into()))
    }

    /// Draws a lease id at position `at`. Inside a session it is derived from the operation's
    /// number, so that a retry asks for the same lease.
    fn draw_lease(&self, at: u64, session: Option<SessionTag>, draw: usize) -> LeaseId {
        let number = match session {
            Some(tag) => {
                let mut bytes = [0; 24];
                let (client, seq) = bytes.split_at_mut(16);
                client.copy_from_slice(&tag.client.to_bytes());
                seq.copy_from_slice(&tag.seq.to_le_bytes());
                xxh3_64(&bytes).wrapping_add(draw as u64)
            }
            None => self.parts.entropy.u64(),
        };
        // Number 0 at position 0 would be "no lease".
        LeaseId::new(at, (number as u32).max(1))
    }

    fn position_of_lease(&self, request: &LeaseGrant) -> Result<u64, ApiError> {
        if !request.key.is_empty() {
            self.parts.limits.key(&request.key)?;
            let at = LeaseId::new(position(&request.key), 0).position();
            if request.id.0 != 0 && request.id.position() != at {
                let text = "lease id: its upper half must be that of the key's hash position";
                return Err(ApiError::Invalid(text.into()));
            }
            return Ok(at);
        }
        let map = self.parts.map.peek();
        let ranges = keyspace_of(&map, &request.keyspace)?.ranges;
        if ranges != 1 {
            let text = format!("key of a lease: required in a keyspace of {ranges} ranges");
            return Err(ApiError::Invalid(text));
        }
        Ok(match (request.id.0, request.session) {
            // Half of the ids: those that are also positive as signed numbers.
            (0, None) => self.parts.entropy.u64() >> 1,
            (0, Some(tag)) => xxh3_64(&tag.client.to_bytes()) >> 1,
            _ => request.id.position(),
        })
    }

    async fn lease_renew(
        &self,
        call: &Call,
        keyspace: &str,
        id: LeaseId,
    ) -> Result<Answer<LeaseRemaining>, ApiError> {
        self.enter(call, keyspace).await?;
        self.allow(call, Verb::Write, keyspace, Keys::None)?;
        let place = Place::Position { keyspace, position: id.position() };
        let renew = Renew { leases: vec![id.0] };
        match self.execute_operation(call, place, None, renew).await? {
            (header, kv::Outcome::Renewed(renewals)) => {
                let renewal = renewals.first();
                let expires = renewal.map_or(0, |renewal| renewal.expires_at_ms);
                let granted_ms = renewal.map_or(0, |renewal| renewal.ttl_ms);
                let ttl_ms = expires.saturating_sub(header.clock_ms);
                Ok(Answer { header, value: LeaseRemaining { id, ttl_ms, granted_ms } })
            }
            (_, other) => Err(unexpected("renewal", &other)),
        }
    }

    async fn lease_revoke(
        &self,
        call: &Call,
        keyspace: &str,
        id: LeaseId,
        session: Option<SessionTag>,
    ) -> Result<Answer<kv::LeaseOutcome>, ApiError> {
        self.enter(call, keyspace).await?;
        self.allow(call, Verb::Write, keyspace, Keys::None)?;
        let place = Place::Position { keyspace, position: id.position() };
        match self.execute_operation(call, place, session, LeaseRevoke { id: id.0 }).await? {
            (header, kv::Outcome::Lease(value)) => Ok(Answer { header, value }),
            (_, other) => Err(unexpected("revoke", &other)),
        }
    }

    async fn lease_look(
        &self,
        call: &Call,
        keyspace: &str,
        id: LeaseId,
        keys: bool,
    ) -> Result<Answer<Option<LeaseState>>, ApiError> {
        self.enter(call, keyspace).await?;
        self.allow(call, Verb::Read, keyspace, Keys::None)?;
        let place = Place::Position { keyspace, position: id.position() };
        let query = Query::Lease { id, keys };
        let mut spec = ReadSpec::default();
        let mut room = None::<AnswerRoom>;
        // Read twice at most: with room, any number of keys can stay.
        loop {
            let served = self.read(call, place, &spec, &query).await?;
            let mut value = match served.reply {
                Reply::Lease(value) => value,
                other => return Err(unexpected("lease", &other)),
            };
            let bytes = value.iter().flat_map(|lease| &lease.keys).map(Bytes::len).sum();
            let held = match room.take() {
                Some(room) => Ok(Some(room.keep(bytes))),
                None => self.hold_read(bytes),
            };
            if let Ok(held) = held {
                if let Some(lease) = &mut value {
                    lease.held = held;
                }
                return Ok(Answer { header: served.header, value });
            }
            drop(value);
            room = Some(Box::pin(self.read_room(call.deadline)).await?);
            spec.is_admitted = true;
        }
    }

    async fn lease_list(
        &self,
        call: &Call,
        keyspace: &str,
        after: LeaseId,
        limit: usize,
    ) -> Result<Answer<Vec<ListedLease>>, ApiError> {
        self.enter(call, keyspace).await?;
        self.allow(call, Verb::Read, keyspace, Keys::None)?;
        limits::at_most("leases of a list", ceiling::LEASES_LISTED_MAX, limit)?;
        let place = self.only_range(keyspace)?;
        let query = Query::Leases { after, limit };
        let served = self.read(call, place, &ReadSpec::default(), &query).await?;
        match served.reply {
            Reply::Leases(value) => Ok(Answer { header: served.header, value }),
            other => Err(unexpected("list of leases", &other)),
        }
    }

    fn place_of_lock<'a>(&self, call: &Call, lock: &'a LockName) -> Result<Place<'a>, ApiError> {
        lock_name(&lock.name)?;
        self.allow(call, Verb::Lock, &lock.keyspace, Keys::One(&lock.name))?;
        Ok(Place::Position { keyspace: &lock.keyspace, position: position(&lock.name) })
    }

    async fn lock_acquire(
        &self,
        call: &Call,
        request: LockAcquire,
    ) -> Result<Answer<LockAcquired>, ApiError> {
        self.enter(call, &request.lock.keyspace).await?;
        limits::ttl(request.ttl_ms)?;
        let place = self.place_of_lock(call, &request.lock)?;
        self.refuse_in_etcd(&request.lock.keyspace, "locks; use leases and keys")?;
        let user = call.identity.name();
        let operation = AcquireCommand {
            name: request.lock.name.clone(),
            owner: self.stored_owner(request.lock.owner.clone(), user),
            ttl_ms: request.ttl_ms,
            lease: 0,
            wait: request.wait,
            value: request.value,
        };
        let (header, lock) = if request.wait {
            self.acquire_waiting(call, place, operation).await?
        } else {
            lock_outcome(self.execute_operation(call, place, None, operation).await?)?
        };
        let token = match lock.standing {
            kv::LockStanding::Held { token } => token.0,
            kv::LockStanding::Waiting { .. } | kv::LockStanding::Absent => 0,
        };
        let state = shown(&request.lock.name, lock.state, user);
        Ok(Answer { header, value: LockAcquired { token, state } })
    }

    async fn lock_keep_alive(
        &self,
        call: &Call,
        request: LockKeepAlive,
    ) -> Result<Answer<u64>, ApiError> {
        self.enter(call, &request.lock.keyspace).await?;
        let place = self.place_of_lock(call, &request.lock)?;
        let name = request.lock.name.clone();
        let owner = request.lock.owner.clone();
        let operation = KeepCommand { name, owner, token: request.token };
        let (header, lock) =
            lock_outcome(self.execute_operation(call, place, None, operation).await?)?;
        let left = lock.expires_at_ms.saturating_sub(header.clock_ms);
        match lock.standing {
            kv::LockStanding::Absent => Err(ApiError::LockNotHeld),
            _ => Ok(Answer { header, value: left }),
        }
    }

    async fn lock_release(
        &self,
        call: &Call,
        request: LockRelease,
    ) -> Result<Answer<bool>, ApiError> {
        self.enter(call, &request.lock.keyspace).await?;
        let place = self.place_of_lock(call, &request.lock)?;
        let name = request.lock.name.clone();
        let owner = request.lock.owner.clone();
        let operation = ReleaseCommand { name, owner, token: request.token, queue_only: false };
        let (header, lock) = match self.execute_operation(call, place, None, operation).await {
            Err(ApiError::LockNotHeld) => {
                return Ok(Answer { header: self.plain_header(), value: false });
            }
            released => lock_outcome(released?)?,
        };
        Ok(Answer { header, value: lock.changed })
    }

    async fn lock_inspect(
        &self,
        call: &Call,
        keyspace: &str,
        name: Bytes,
        read: ReadOptions,
    ) -> Result<Answer<kv::LockState>, ApiError> {
        self.enter(call, keyspace).await?;
        lock_name(&name)?;
        self.allow(call, Verb::Lock, keyspace, Keys::One(&name))?;
        let place = Place::Position { keyspace, position: position(&name) };
        let spec = self.spec(place, &read, None);
        let served = self.read(call, place, &spec, &Query::Lock(name.clone())).await?;
        match served.reply {
            Reply::Lock(state) => {
                let value = shown(&name, state, call.identity.name());
                Ok(Answer { header: served.header, value })
            }
            other => Err(unexpected("lock", &other)),
        }
    }

    fn note_session<'a>(
        &'a self,
        call: &'a Call,
        method: &'static str,
        session: &SessionOf,
    ) -> Begun<'a> {
        let range = session.range.0;
        let steps = || Steps::Whole(Class::Read, method, format!("range {range}"));
        self.note(call, &session.keyspace, steps)
    }

    fn note_lease<'a>(
        &'a self,
        call: &'a Call,
        (class, method): (Class, &'static str),
        keyspace: &str,
        id: LeaseId,
    ) -> Begun<'a> {
        // Id 0 stands for no lease, or for one whose id is still to be chosen.
        let target = || if id.0 == 0 { String::new() } else { format!("lease {id}") };
        let steps = || Steps::Whole(class, method, target());
        self.note(call, keyspace, steps)
    }

    fn note_lock<'a>(
        &'a self,
        call: &'a Call,
        (class, method): (Class, &'static str),
        lock: &LockName,
    ) -> Begun<'a> {
        let steps = || Steps::Keys(class, method, vec![lock.name.clone()]);
        self.note(call, &lock.keyspace, steps)
    }
}

/// The end of an attempt to take a lock, for its record.
fn acquired(answer: &Answer<LockAcquired>) -> Ended<'_> {
    done_if(answer, answer.value.token != 0)
}

/// The end of a release, for its record.
fn released(answer: &Answer<bool>) -> Ended<'_> {
    done_if(answer, answer.value)
}

fn lock_name(name: &[u8]) -> Result<(), ApiError> {
    if name.is_empty() {
        return Err(ApiError::Invalid("name of a lock: at least 1 byte, given 0".into()));
    }
    limits::at_most("bytes of a lock's name", ceiling::NAME_BYTES_MAX, name.len())
}

/// Extracts the outcome of a lock operation from an answer.
pub(super) fn lock_outcome(
    (header, outcome): (Header, kv::Outcome),
) -> Result<(Header, kv::LockOutcome), ApiError> {
    match outcome {
        kv::Outcome::Lock(lock) => Ok((header, lock)),
        other => Err(unexpected("lock", &other)),
    }
}

/// The error for an answer of the wrong kind, which is a defect.
pub(crate) fn unexpected(what: &str, answer: &impl std::fmt::Debug) -> ApiError {
    ApiError::unexpected(what, answer)
}

impl api::Session for Gateway {
    fn open<'a>(&'a self, call: &'a Call, session: SessionOf) -> ApiReply<'a, Answer<u64>> {
        let noted = self.note_session(call, "open_session", &session);
        let client = session.client.to_bytes().to_vec().into();
        self.session(call, session, SessionOpen { client }.into()).recorded(noted, done_at)
    }

    fn keep_alive<'a>(&'a self, call: &'a Call, session: SessionOf) -> ApiReply<'a, Answer<u64>> {
        let noted = self.note_session(call, "keep_session", &session);
        let client = session.client.to_bytes().to_vec().into();
        let operation = SessionKeepAlive { client, watermark: session.watermark };
        self.session(call, session, operation.into()).recorded(noted, done_at)
    }

    fn close<'a>(&'a self, call: &'a Call, session: SessionOf) -> ApiReply<'a, Answer<u64>> {
        let noted = self.note_session(call, "close_session", &session);
        let client = session.client.to_bytes().to_vec().into();
        self.session(call, session, SessionClose { client }.into()).recorded(noted, done_at)
    }
}

impl api::Lease for Gateway {
    fn grant<'a>(
        &'a self,
        call: &'a Call,
        request: LeaseGrant,
    ) -> ApiReply<'a, Answer<kv::LeaseOutcome>> {
        let class = Class::Write;
        let id = request.id;
        let noted = self.note_lease(call, (class, "grant_lease"), &request.keyspace, id);
        self.lease_grant(call, request).recorded(noted, done_at)
    }

    fn renew<'a>(
        &'a self,
        call: &'a Call,
        keyspace: &'a str,
        id: LeaseId,
    ) -> ApiReply<'a, Answer<LeaseRemaining>> {
        let noted = self.note_lease(call, (Class::Read, "renew_lease"), keyspace, id);
        self.lease_renew(call, keyspace, id).recorded(noted, done_at)
    }

    fn revoke<'a>(
        &'a self,
        call: &'a Call,
        keyspace: &'a str,
        id: LeaseId,
        session: Option<SessionTag>,
    ) -> ApiReply<'a, Answer<kv::LeaseOutcome>> {
        let noted = self.note_lease(call, (Class::Write, "revoke_lease"), keyspace, id);
        self.lease_revoke(call, keyspace, id, session).recorded(noted, done_at)
    }

    fn look<'a>(
        &'a self,
        call: &'a Call,
        keyspace: &'a str,
        id: LeaseId,
        keys: bool,
    ) -> ApiReply<'a, Answer<Option<LeaseState>>> {
        let noted = self.note_lease(call, (Class::Read, "get_lease"), keyspace, id);
        self.lease_look(call, keyspace, id, keys).recorded(noted, done_at)
    }

    fn leases<'a>(
        &'a self,
        call: &'a Call,
        keyspace: &'a str,
        after: LeaseId,
        limit: usize,
    ) -> ApiReply<'a, Answer<Vec<ListedLease>>> {
        let noted = self.note_lease(call, (Class::Read, "list_leases"), keyspace, LeaseId(0));
        self.lease_list(call, keyspace, after, limit).recorded(noted, done_at)
    }

    fn remaining<'a>(
        &'a self,
        call: &'a Call,
        keyspace: &'a str,
        after: LeaseId,
        limit: usize,
    ) -> ApiReply<'a, Answer<(Vec<LeaseRemaining>, bool)>> {
        let noted = self.note_lease(call, (Class::Read, "list_leases"), keyspace, LeaseId(0));
        self.lease_list_of_all(call, keyspace, after, limit).recorded(noted, done_at)
    }
}

impl api::Lock for Gateway {
    fn acquire<'a>(
        &'a self,
        call: &'a Call,
        request: LockAcquire,
    ) -> ApiReply<'a, Answer<LockAcquired>> {
        let noted = self.note_lock(call, (Class::Write, "acquire_lock"), &request.lock);
        self.lock_acquire(call, request).recorded(noted, acquired)
    }

    fn keep_alive<'a>(
        &'a self,
        call: &'a Call,
        request: LockKeepAlive,
    ) -> ApiReply<'a, Answer<u64>> {
        let noted = self.note_lock(call, (Class::Read, "keep_lock"), &request.lock);
        self.lock_keep_alive(call, request).recorded(noted, done_at)
    }

    fn release<'a>(&'a self, call: &'a Call, request: LockRelease) -> ApiReply<'a, Answer<bool>> {
        let noted = self.note_lock(call, (Class::Write, "release_lock"), &request.lock);
        self.lock_release(call, request).recorded(noted, released)
    }

    fn inspect<'a>(
        &'a self,
        call: &'a Call,
        keyspace: &'a str,
        name: Bytes,
        read: ReadOptions,
    ) -> ApiReply<'a, Answer<kv::LockState>> {
        let steps = || Steps::Keys(Class::Read, "get_lock", vec![name.clone()]);
        let noted = self.note(call, keyspace, steps);
        self.lock_inspect(call, keyspace, name, read).recorded(noted, done_at)
    }

    fn list<'a>(&'a self, call: &'a Call, request: LockList) -> ApiReply<'a, Answer<ListedLocks>> {
        let noted = self.note(call, &request.keyspace, || {
            let Interval { start, end } = Interval::prefix(&request.prefix);
            Steps::Interval(Class::Read, "list_locks", start, end)
        });
        self.lock_list(call, request).recorded(noted, done_at)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::time::Duration;

    use holdfast_runtime::timeout;

    use super::*;
    use crate::router::elsewhere::Elsewhere;
    use crate::router::large::SMALL_BYTES_MAX;
    use crate::router::tests::{call, gateway_beside};

    #[tokio::test(start_paused = true)]
    async fn many_keys_of_a_lease_wait_until_other_long_answers_were_sent() {
        let lease_keys = vec![Bytes::from(vec![7; 2 * SMALL_BYTES_MAX])];
        let elsewhere = Elsewhere { lease_keys, ..Elsewhere::default() };
        let gateway = gateway_beside(Arc::new(elsewhere), 1);
        let call = call();
        let look = || gateway.lease_look(&call, "", LeaseId(1), true);
        let first = look().await.unwrap();
        let mut second = pin!(look());
        assert!(timeout(Duration::from_millis(200), &mut second).await.is_err());
        drop(first);
        let second = second.await.unwrap().value.unwrap();
        assert_eq!(second.keys.len(), 1);
    }

    #[test]
    fn a_defect_tells_no_values() {
        let entry = kv::Entry { value: "secret".into(), ..kv::Entry::default() };
        let error = unexpected("lease", &Reply::Get(Some(entry))).to_string();
        assert!(error.ends_with("answered with Get"), "{error}");
    }
}
