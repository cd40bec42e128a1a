//! The locks of the reference model against which a range's log is replayed. A lock has one holder
//! and a queue of waiters, each with a TTL in *range time*, the replicated clock of the range.

use bytes::Bytes;
use holdfast_kv::command::{LockAcquire, LockKeepAlive, LockRelease};
use holdfast_kv::{LockOutcome, LockOwnerStatus, LockState, Outcome, Refusal};
use holdfast_model::Revision;

use super::Holders;
use super::model::{Model, Subject};

/// A holder or a waiter.
#[derive(Clone, Default)]
struct Contender {
    owner: Bytes,
    /// The fencing token; 0 for a waiter.
    token: u64,
    ttl_ms: u64,
    expires_at_ms: u64,
}

impl Contender {
    fn is(&self, owner: &Bytes, token: u64) -> bool {
        self.owner == owner && (token == 0 || token == self.token)
    }
}

/// The holder of a lock, followed by its waiters.
#[derive(Clone, Default)]
pub(super) struct Lock(Vec<Contender>);

impl Lock {
    fn state(&self) -> LockState {
        let Contender { owner, token, expires_at_ms, .. } =
            self.0.first().cloned().unwrap_or_default();
        let waiters = self.0.len().saturating_sub(1) as u64;
        LockState { owner, token: Revision(token), expires_at_ms, waiters, ..LockState::default() }
    }

    fn position(&self, owner: &Bytes) -> Option<usize> {
        self.0.iter().position(|contender| contender.owner == owner)
    }
}

impl Model {
    /// Returns a lock as a read shows it: without a holder that has expired.
    pub(super) fn lock_state(&self, name: &Bytes) -> LockState {
        let state = self.locks.get(name).map(Lock::state).unwrap_or_default();
        if state.expires_at_ms > self.clock_ms {
            return state;
        }
        LockState { waiters: state.waiters, ..LockState::default() }
    }

    /// Returns the owners and tokens that reads show.
    pub(super) fn holders(&self) -> Holders {
        let states = self.locks.keys().map(|name| (name.clone(), self.lock_state(name)));
        states.map(|(name, state)| (name, (state.owner, state.token.0))).collect()
    }

    pub(super) fn acquire(&mut self, acquire: &LockAcquire) -> Outcome {
        let LockAcquire { name, owner, ttl_ms, wait, .. } = acquire;
        let changed = self.with_lock(name, |lock, clock_ms| {
            lock.0
                .retain(|contender| contender.owner != owner || contender.expires_at_ms > clock_ms);
            let joins = lock.position(owner).is_none() && (*wait || lock.0.is_empty());
            if joins {
                let expires_at_ms = clock_ms + ttl_ms;
                let owner = owner.clone();
                lock.0.push(Contender { owner, token: 0, ttl_ms: *ttl_ms, expires_at_ms });
            }
            joins
        });
        self.lock_outcome(name, owner, changed)
    }

    pub(super) fn keep_alive(&mut self, keep: &LockKeepAlive) -> Result<Outcome, Refusal> {
        let kept = self.with_lock(&keep.name, |lock, clock_ms| {
            let contender =
                lock.0.iter_mut().find(|contender| contender.is(&keep.owner, keep.token));
            let contender = contender.filter(|contender| contender.expires_at_ms > clock_ms);
            contender.map(|contender| contender.expires_at_ms = clock_ms + contender.ttl_ms)
        });
        kept.map(|()| self.lock_outcome(&keep.name, &keep.owner, true)).ok_or(Refusal::LockNotHeld)
    }

    pub(super) fn release(&mut self, release: &LockRelease) -> Outcome {
        let LockRelease { name, owner, token, queue_only } = release;
        let changed = self.with_lock(name, |lock, _| {
            let before = lock.0.len();
            lock.0.retain(|contender| {
                !contender.is(owner, *token) || (*queue_only && contender.token != 0)
            });
            lock.0.len() != before
        });
        self.lock_outcome(name, owner, changed)
    }

    /// Runs `change` on a lock with the range time. Before and after it, a lock without a live
    /// holder goes to the first live waiter.
    pub(super) fn with_lock<T>(
        &mut self,
        name: &Bytes,
        change: impl FnOnce(&mut Lock, u64) -> T,
    ) -> T {
        let mut lock = self.locks.remove(name).unwrap_or_default();
        self.grant_to_next(&mut lock);
        let result = change(&mut lock, self.clock_ms);
        self.grant_to_next(&mut lock);
        let subject = Subject::Lock(name.clone());
        let set_ms = self.timer(&subject).unwrap_or(u64::MAX);
        self.set_timer(subject, lock.0.first().map(|holder| holder.expires_at_ms.min(set_ms)));
        self.lock_expiries
            .extend(lock.0.first().map(|holder| (holder.token, holder.expires_at_ms)));
        self.locks.insert(name.clone(), lock);
        result
    }

    fn grant_to_next(&mut self, lock: &mut Lock) {
        let expired =
            lock.0.iter().take_while(|contender| contender.expires_at_ms <= self.clock_ms);
        lock.0.drain(..expired.count());
        if let Some(first) = lock.0.first_mut().filter(|first| first.token == 0) {
            self.revision += 1;
            first.token = self.revision;
            first.expires_at_ms = self.clock_ms + first.ttl_ms;
        }
    }

    fn lock_outcome(&self, name: &Bytes, owner: &Bytes, changed: bool) -> Outcome {
        let lock = self.locks.get(name).cloned().unwrap_or_default();
        let state = lock.state();
        let position = lock.position(owner);
        let standing = match position {
            None => LockOwnerStatus::Absent,
            Some(0) => LockOwnerStatus::Held { token: state.token },
            Some(position) => LockOwnerStatus::Waiting { ahead: position as u64 - 1 },
        };
        let expires_at_ms = position.map_or(0, |position| lock.0[position].expires_at_ms);
        Outcome::Lock(LockOutcome { standing, expires_at_ms, changed, state })
    }
}
