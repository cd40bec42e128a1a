//! Opens, renews and closes *sessions*: a range's records of the results of a client's writes, by
//! which it recognizes a retry.
//!
//! A *range* is a shard, which owns an interval of key hashes (*positions*). A `Locator` addresses
//! it by its ID, or by positions that it must own. A *suspended* keyspace rejects clients, for
//! example because a restore has replaced it.
//!
//! `admission` checks that a keyspace (a named set of keys) or range exists and that the caller may
//! use it. `authorizer` checks permissions.

use holdfast_kv as kv;
use holdfast_kv::command::SessionOpen;

use super::CoordinationService;
use crate::auth::{Keys, Verb};
use crate::topology::Locator;
use crate::types::{
    ApiError, ApiResponse, CallContext, Header, SessionByKey, SessionInRange, SessionSubject,
};

impl CoordinationService {
    /// Opens, renews or closes a session, as `operation` says. Returns the time for which it may be
    /// idle, in milliseconds.
    pub(crate) async fn session(
        &self,
        call: &CallContext,
        SessionInRange { keyspace, range, .. }: SessionInRange,
        operation: kv::Operation,
    ) -> Result<ApiResponse<u64>, ApiError> {
        self.admission.check_access(call, &keyspace).await?;
        self.authorizer.allow(call, Verb::Write, &keyspace, Keys::None)?;
        match self.admission.find_range(call, &keyspace, range, ApiError::UnknownRange).await {
            // The range belongs to a suspended keyspace, whose name another one has taken.
            // `SessionExpired` makes the client look up the range of its key again.
            Err(ApiError::UnknownRange(_)) if self.topology.is_in_suspended_keyspace(range) => {
                return Err(ApiError::SessionExpired);
            }
            found => found?,
        }
        let locator = Locator::Range { keyspace: &keyspace, range };
        idle_time(match operation {
            kv::Operation::SessionOpen(open) => {
                self.router.open_session(call, &keyspace, range, open).await?
            }
            other => self.router.execute_operation(call, locator, None, other).await?,
        })
    }

    /// Opens a session in the range of a key or lease.
    pub(crate) async fn session_for(
        &self,
        call: &CallContext,
        SessionByKey { keyspace, subject, client }: SessionByKey,
    ) -> Result<ApiResponse<u64>, ApiError> {
        self.admission.check_access(call, &keyspace).await?;
        // The session is for all keys of the range, so this one needs no permission of its own.
        self.authorizer.allow(call, Verb::Write, &keyspace, Keys::None)?;
        if let SessionSubject::Key(key) = &subject {
            self.validator.limits.key(key)?;
        }
        // The command does not contain the key or lease, so the range cannot check that it owns it.
        // `checks_epoch` makes the range reject the command if it has split since this lookup.
        let at = subject.position();
        let locator = Locator::PositionInterval {
            keyspace: &keyspace,
            low: at,
            high: at,
            checks_epoch: true,
        };
        let client = client.to_bytes().to_vec().into();
        idle_time(
            self.router.execute_operation(call, locator, None, SessionOpen::new(client)).await?,
        )
    }
}

/// Returns the time for which a session may be idle, from the outcome of an operation on it.
fn idle_time((header, outcome): (Header, kv::Outcome)) -> Result<ApiResponse<u64>, ApiError> {
    match outcome {
        kv::Outcome::Session { idle_max_ms } => Ok(ApiResponse { header, value: idle_max_ms }),
        other => Err(ApiError::unexpected("session", &other)),
    }
}
