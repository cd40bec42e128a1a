//! Serves the requests that acquire, renew, release and read distributed locks. Each is authorized
//! here, and sent to the range (shard) that the lock's name hashes to.
//!
//! The *owner* is a secret with which a client renews and releases its lock. A client must be able
//! to recognize its own lock, but other users must not learn the secret. So the secret is stored
//! with a *mark*, a hash of the user's name. For example, if anna acquires `jobs` with the owner
//! `s3`, the range stores `s3` and the hash of "anna". When the lock is read, `shown` reveals `s3`
//! to anna, and hides it from bob.
//!
//! Terms:
//! * A `Locator` is the address from which the router finds the range: the keyspace, and the hash
//!   (*position*) of the lock's name.
//! * A lock's `standing` says whether this owner holds it, waits for it, or neither.
//! * A `token` is a fencing token, which grows each time the lock is acquired.

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::command::{
    LockAcquire as AcquireCommand, LockKeepAlive as KeepCommand, LockRelease as ReleaseCommand,
};
use holdfast_model::{limits as ceiling, position};
use holdfast_runtime::stages;

use super::CoordinationService;
use crate::auth::{Keys, Verb};
use crate::limits;
use crate::local::step_deadline;
use crate::lock_owners::{NOBODY, marked, shown};
use crate::query::{Query, QueryResult, lock_outcome};
use crate::topology::Locator;
use crate::types::{
    ApiError, ApiResponse, CallContext, LockAcquire, LockAcquired, LockKeepAlive, LockName,
    LockRelease, ReadOptions,
};

/// The first cluster version in which owners have marks. Earlier nodes could not renew such a lock.
const MARKS_VERSION: u32 = 5;

impl CoordinationService {
    fn locator_of_lock<'a>(
        &self,
        call: &CallContext,
        lock: &'a LockName,
    ) -> Result<Locator<'a>, ApiError> {
        lock_name(&lock.name)?;
        self.authorizer.allow(call, Verb::Lock, &lock.keyspace, Keys::One(&lock.name))?;
        Ok(Locator::Position { keyspace: &lock.keyspace, position: position(&lock.name) })
    }

    pub(crate) async fn lock_acquire(
        &self,
        call: &CallContext,
        request: LockAcquire,
    ) -> Result<ApiResponse<LockAcquired>, ApiError> {
        // The wait for the lock may be unlimited, but the access check has a normal deadline.
        let step = CallContext { deadline: step_deadline(call.deadline), ..call.clone() };
        // `check_access` checks that the keyspace exists, and that the caller may use it.
        self.admission.check_access(&step, &request.lock.keyspace).await?;
        limits::ttl(request.ttl_ms)?;
        let locator = self.locator_of_lock(call, &request.lock)?;
        self.topology
            .refuse_in_etcd(&request.lock.keyspace, "native locks; use leases and keys instead")?;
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
            // Keeps the request out of the log of slow requests.
            stages::waits_by_design();
            self.router.acquire_waiting(call, locator, operation).await?
        } else {
            lock_outcome(self.router.execute_operation(call, locator, None, operation).await?)?
        };
        let token = match lock.standing {
            kv::LockOwnerStatus::Held { token } => token.0,
            kv::LockOwnerStatus::Waiting { .. } | kv::LockOwnerStatus::Absent => 0,
        };
        let state = shown(&request.lock.name, lock.state, user);
        Ok(ApiResponse { header, value: LockAcquired { token, state } })
    }

    pub(crate) async fn lock_keep_alive(
        &self,
        call: &CallContext,
        request: LockKeepAlive,
    ) -> Result<ApiResponse<u64>, ApiError> {
        self.admission.check_access(call, &request.lock.keyspace).await?;
        let locator = self.locator_of_lock(call, &request.lock)?;
        let name = request.lock.name.clone();
        let owner = request.lock.owner.clone();
        let operation = KeepCommand { name, owner, token: request.token };
        let (header, lock) =
            lock_outcome(self.router.execute_operation(call, locator, None, operation).await?)?;
        let left = lock.expires_at_ms.saturating_sub(header.clock_ms);
        match lock.standing {
            kv::LockOwnerStatus::Absent => Err(ApiError::LockNotHeld),
            _ => Ok(ApiResponse { header, value: left }),
        }
    }

    pub(crate) async fn lock_release(
        &self,
        call: &CallContext,
        request: LockRelease,
    ) -> Result<ApiResponse<bool>, ApiError> {
        self.admission.check_access(call, &request.lock.keyspace).await?;
        let locator = self.locator_of_lock(call, &request.lock)?;
        let name = request.lock.name.clone();
        let owner = request.lock.owner.clone();
        let operation = ReleaseCommand { name, owner, token: request.token, queue_only: false };
        let (header, lock) =
            match self.router.execute_operation(call, locator, None, operation).await {
                Err(ApiError::LockNotHeld) => {
                    return Ok(ApiResponse { header: self.topology.plain_header(), value: false });
                }
                released => lock_outcome(released?)?,
            };
        Ok(ApiResponse { header, value: lock.changed })
    }

    pub(crate) async fn lock_inspect(
        &self,
        call: &CallContext,
        keyspace: &str,
        name: Bytes,
        read: ReadOptions,
    ) -> Result<ApiResponse<kv::LockState>, ApiError> {
        self.admission.check_access(call, keyspace).await?;
        lock_name(&name)?;
        self.authorizer.allow(call, Verb::Lock, keyspace, Keys::One(&name))?;
        let locator = Locator::Position { keyspace, position: position(&name) };
        let spec = self.topology.read_spec(locator, &read, None);
        let served = self.router.read(call, locator, &spec, &Query::Lock(name.clone())).await?;
        match served.reply {
            QueryResult::Lock(state) => {
                let value = shown(&name, state, call.identity.name());
                Ok(ApiResponse { header: served.header, value })
            }
            other => Err(ApiError::unexpected("lock", &other)),
        }
    }

    /// Returns `secret` with the mark of a user that does not exist, so that no user can see it.
    pub(crate) fn hidden_owner(&self, secret: Bytes) -> Bytes {
        self.stored_owner(secret, NOBODY)
    }

    /// Returns the owner under which a lock of `user` is stored.
    fn stored_owner(&self, secret: Bytes, user: &str) -> Bytes {
        if self.topology.local.version() >= MARKS_VERSION { marked(secret, user) } else { secret }
    }
}

fn lock_name(name: &[u8]) -> Result<(), ApiError> {
    if name.is_empty() {
        return Err(ApiError::Invalid("lock name must not be empty".into()));
    }
    limits::at_most("lock name size in bytes", ceiling::NAME_BYTES_MAX, name.len())
}
