//! The SDK's error type, its classification, and its conversion from gRPC errors.
//!
//! A *range* is a shard of a keyspace, and numbers its changes with its own *revisions*. Keys with
//! the same `{tag}` (the part of a key in braces) are in the same range.

use std::time::Duration;

use holdfast_model::Revision;
use holdfast_wire::v1::{ErrorCode, ErrorInfo};
use tonic::{Code, Status};

use crate::transport::{Connection, Failure};

/// The `last` error of a wait for a lock that timed out only because the lock was held.
pub(crate) const LOCK_HELD: &str = "another client held the lock";
/// The same for a semaphore or an election.
pub(crate) const SLOTS_HELD: &str = "other clients held all slots";
/// The `last` error of an update that timed out because of conflicts.
pub(crate) const KEY_CHANGED: &str = "the key was changed concurrently";
/// The same for a transaction.
pub(crate) const READS_CHANGED: &str = "a key that the transaction read was changed concurrently";

/// The reason why a request failed.
///
/// Check [`Error::is_unknown`] first. If it returns `true`, a write may have been applied or may
/// still be applied. After any other error, the write was not applied and never will be.
///
/// ```no_run
/// # async fn f(client: holdfast_client::Client) {
/// match client.put("order/7", "paid").await {
///     Ok(answer) => println!("written at revision {}", answer.revision),
///     Err(error) if error.is_unknown() => println!("outcome unknown: read order/7 to find out"),
///     Err(error) if error.is_retryable() => println!("try again later: {error}"),
///     Err(error) => println!("failed: {error}"),
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    // Errors of the caller.
    /// A field is missing or out of range, or two fields conflict. Correct the request.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// A size or count exceeds its limit.
    #[error("too large: {message}")]
    TooLarge {
        /// A description of the item, its limit and its actual size.
        message: String,
        /// The limit, or 0 if only the message states it.
        bound: u64,
    },
    /// The keyspace does not exist.
    #[error("unknown keyspace: {0}")]
    UnknownKeyspace(String),
    /// The keyspace, node or cluster is not in the state that the request requires.
    #[error("failed precondition: {0}")]
    FailedPrecondition(String),
    /// The item already exists.
    #[error("already exists: {0}")]
    AlreadyExists(String),
    /// History compaction has removed the revision. Read at `oldest` or later, or continue from the
    /// current state.
    #[error("compacted: the oldest readable revision is {oldest}")]
    Compacted {
        /// The oldest readable revision.
        oldest: Revision,
    },
    /// The range has not reached this revision yet. It may be a revision of another range.
    #[error(
        "future revision: the newest revision is {newest} (each range counts its own; to watch a \
         prefix without a {{tag}}, start from the watch token of a scan)"
    )]
    FutureRevision {
        /// The newest revision of the range.
        newest: Revision,
    },
    /// The lease does not exist. It may have expired or been revoked. If the message asks for a
    /// `{tag}`, the lease exists, but attaching this key to it requires cluster version 7.
    #[error("{}{}", if .0.ends_with("{tag}") { "" } else { "no such lease: " }, .0)]
    LeaseNotFound(String),
    /// The lock is not held with this fencing token, or the grant that a write requires (its
    /// [`Guard`](crate::Guard)) has been lost. Stop the work that it protects.
    #[error("lock not held: {0}")]
    LockNotHeld(String),
    /// The value is not a decimal 64-bit integer, or the sum would overflow.
    #[error("not a number: {0}")]
    NotANumber(String),
    /// The client is not authenticated, because its token is missing, invalid or expired.
    #[error("{}", with_details("unauthenticated", "not authenticated", .0))]
    Unauthenticated(String),
    /// The user does not have permission for this request.
    #[error("{}", with_details("permission denied", "permission denied", .0))]
    PermissionDenied(String),
    /// This version of the server does not support the request.
    #[error("not offered by this server: {0}")]
    Unimplemented(String),

    // Errors of the environment.
    /// No node, quorum or leader could be reached in time. Nothing was changed.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The cluster has reached a resource limit. Nothing was changed. Send fewer requests.
    #[error("{}", with_details("overloaded", "overloaded", message))]
    Overloaded {
        /// A description of the limit that was reached.
        message: String,
        /// The minimum time to wait before a retry.
        retry_after: Duration,
    },
    /// The disk is full or almost full. Deletes still work.
    #[error("disk full: {0}")]
    DiskFull(String),
    /// The keyspace has reached its quota. Deletes still work.
    #[error("{0}")]
    QuotaUsedUp(String),
    /// No reachable replica can guarantee the requested maximum staleness.
    #[error("too stale: {}", best_bound(*bound))]
    TooStale {
        /// The staleness bound that the last replica tried could guarantee, or `u64::MAX`
        /// milliseconds if it could guarantee none.
        bound: Duration,
    },
    /// The deadline passed. Nothing was changed.
    #[error("deadline of {deadline:?} passed; last error: {last}")]
    Deadline {
        /// The time limit of the request.
        deadline: Duration,
        /// The last error that a node returned, or the reason why none responded.
        last: String,
    },
    /// The outcome of a write is unknown. It may have been applied, or may still be applied, at
    /// most once.
    ///
    /// The client does not send the write again. Read the affected keys before you decide whether
    /// to repeat it.
    #[error("{}", with_details("outcome unknown", "outcome unknown", .0))]
    Unknown(String),
    /// A watch or scan was interrupted and cannot resume without a gap. Start a new one.
    #[error("stream lost: {0}")]
    StreamLost(String),
    /// The client was closed.
    #[error("the client is closed")]
    Closed,

    // Damage.
    /// The server reported a bug or corrupt data.
    #[error("{}", with_details("internal error of the server", "internal error", .0))]
    Internal(String),
    /// The response cannot be decoded. The server has an incompatible version or a bug.
    #[error("malformed answer: {0}")]
    Malformed(String),
}

/// Formats an error as its name and the server's details. If the details begin with `synonym`,
/// which means the same as the name, that prefix is omitted.
fn with_details(name: &str, synonym: &str, details: &str) -> String {
    match details.strip_prefix(synonym) {
        Some("") => name.to_owned(),
        Some(rest) if rest.starts_with(": ") => format!("{name}{rest}"),
        _ => format!("{name}: {details}"),
    }
}

impl Error {
    /// Returns whether the same request may succeed if it is repeated, now or a little later.
    ///
    /// This is `true` only if nothing was changed, so it is never `true` for [`Error::Unknown`].
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::Unavailable(_)
                | Self::Overloaded { .. }
                | Self::TooStale { .. }
                | Self::Deadline { .. }
                | Self::StreamLost(_)
        )
    }

    /// Returns whether a write may have been applied despite the error.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }

    /// Returns whether [`update`](crate::Client::update) or [`transact`](crate::Client::transact)
    /// gave up because other calls kept changing its keys. Nothing was written.
    ///
    /// Such an error is an [`Error::Deadline`], but does not indicate an outage.
    pub fn is_contention(&self) -> bool {
        matches!(self, Self::Deadline { last, .. } if last == KEY_CHANGED || last == READS_CHANGED)
    }

    /// Returns whether a wait for a lock, permit or leadership timed out because others held it.
    #[doc(hidden)]
    pub fn is_held_by_others(&self) -> bool {
        matches!(self, Self::Deadline { last, .. } if [LOCK_HELD, SLOTS_HELD].contains(&&**last))
    }

    /// Returns whether the request itself is at fault, so that retrying cannot help.
    pub fn is_callers(&self) -> bool {
        !matches!(
            self,
            Self::Unavailable(_)
                | Self::Overloaded { .. }
                | Self::DiskFull(_)
                | Self::QuotaUsedUp(_)
                | Self::TooStale { .. }
                | Self::Deadline { .. }
                | Self::Unknown(_)
                | Self::StreamLost(_)
                | Self::Closed
                | Self::Internal(_)
                | Self::Malformed(_)
        )
    }
}

/// Converts a typed error detail.
pub(crate) fn error_of_info(info: &ErrorInfo) -> Error {
    let message = info.message.clone();
    if info.outcome_unknown {
        return Error::Unknown(message);
    }
    match info.code() {
        ErrorCode::Invalid | ErrorCode::Malformed | ErrorCode::DuplicateKey => {
            Error::Invalid(message)
        }
        ErrorCode::TooLarge => Error::TooLarge { message, bound: info.bound },
        ErrorCode::UnknownKeyspace => Error::UnknownKeyspace(message),
        ErrorCode::FailedPrecondition | ErrorCode::SessionStale | ErrorCode::SessionExpired => {
            Error::FailedPrecondition(message)
        }
        ErrorCode::AlreadyExists => Error::AlreadyExists(message),
        ErrorCode::Compacted => Error::Compacted { oldest: Revision(info.bound) },
        ErrorCode::FutureRevision => Error::FutureRevision { newest: Revision(info.bound) },
        ErrorCode::LeaseNotFound => Error::LeaseNotFound(message),
        ErrorCode::LockNotHeld => Error::LockNotHeld(message),
        ErrorCode::NotANumber => Error::NotANumber(message),
        ErrorCode::Unimplemented => Error::Unimplemented(message),
        ErrorCode::Unauthenticated => Error::Unauthenticated(message),
        ErrorCode::PermissionDenied => Error::PermissionDenied(message),
        ErrorCode::NotLeader
        | ErrorCode::Behind
        | ErrorCode::NoQuorum
        | ErrorCode::NotHere
        | ErrorCode::NotReady
        | ErrorCode::Deadline => Error::Unavailable(message),
        ErrorCode::Overloaded => {
            Error::Overloaded { message, retry_after: Duration::from_millis(info.retry_after_ms) }
        }
        // A bound is only set if a keyspace's quota is used up.
        ErrorCode::DiskFull if info.bound > 0 => Error::QuotaUsedUp(message),
        ErrorCode::DiskFull => Error::DiskFull(message),
        ErrorCode::TooStale => Error::TooStale { bound: Duration::from_millis(info.bound) },
        ErrorCode::OutcomeUnknown => Error::Unknown(message),
        ErrorCode::Corrupt | ErrorCode::Internal | ErrorCode::Unspecified => {
            Error::Internal(message)
        }
    }
}

/// Converts a status without a typed error detail.
pub(crate) fn error_of_status(status: &Status) -> Error {
    let message = status.message().to_owned();
    match status.code() {
        Code::InvalidArgument => Error::Invalid(message),
        Code::NotFound | Code::FailedPrecondition => Error::FailedPrecondition(message),
        Code::AlreadyExists => Error::AlreadyExists(message),
        Code::PermissionDenied => Error::PermissionDenied(message),
        Code::Unauthenticated => Error::Unauthenticated(message),
        Code::Unimplemented => Error::Unimplemented(message),
        Code::ResourceExhausted => Error::Overloaded { message, retry_after: Duration::ZERO },
        Code::Unavailable => Error::Unavailable(message),
        // gRPC libraries use this code for a message over their limit, which their text names.
        Code::OutOfRange => Error::TooLarge { message, bound: 0 },
        _ => Error::Internal(format!("{:?}: {message}", status.code())),
    }
}

/// Converts the failure of an attempt at the node `contacted`.
pub(crate) fn error_of_failure(failure: &Failure, contacted: &Connection) -> Error {
    match failure {
        Failure::Status(status) => match holdfast_wire::error_info(status) {
            Some(info) => error_of_info(&info),
            None => error_of_status(status),
        },
        Failure::NotSent(why) | Failure::Broken(why) => Error::Unavailable(why.clone()),
        Failure::TimedOut => Error::Unavailable(format!("{}: {failure}", contacted.address())),
    }
}

/// Describes the best staleness bound that a replica could prove.
fn best_bound(bound: Duration) -> String {
    if bound >= Duration::from_millis(u64::MAX) {
        "no replica can prove a staleness bound without a quorum; read without a maximum \
         staleness to accept data of any age"
            .to_owned()
    } else {
        format!("the best available staleness bound is {bound:?}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_staleness_bound_is_not_shown_as_a_number() {
        let text = |bound| error_of_info(&ErrorInfo { bound, ..info(ErrorCode::TooStale) });
        assert!(text(u64::MAX).to_string().starts_with("too stale: no replica can prove"));
        assert!(text(7).to_string().ends_with("bound is 7ms"));
    }

    fn info(code: ErrorCode) -> ErrorInfo {
        ErrorInfo { code: code.into(), message: "m".into(), bound: 7, ..Default::default() }
    }

    #[test]
    fn an_unknown_outcome_is_never_retryable_and_never_the_callers_fault() {
        let unknown = error_of_info(&info(ErrorCode::OutcomeUnknown));
        assert!(unknown.is_unknown() && !unknown.is_retryable() && !unknown.is_callers());
        let flagged = ErrorInfo { outcome_unknown: true, ..info(ErrorCode::NoQuorum) };
        assert!(error_of_info(&flagged).is_unknown());
    }

    #[test]
    fn an_error_does_not_say_its_name_twice() {
        let text = |code, message: &str| {
            error_of_info(&ErrorInfo { message: message.to_owned(), ..info(code) }).to_string()
        };
        // Programs know errors by these beginnings.
        for (code, message, with_details) in [
            (ErrorCode::PermissionDenied, "permission denied", "permission denied"),
            (ErrorCode::PermissionDenied, "ask anna", "permission denied: ask anna"),
            (ErrorCode::Unauthenticated, "not authenticated: who?", "unauthenticated: who?"),
            (ErrorCode::LeaseNotFound, "gone", "no such lease: gone"),
            (ErrorCode::LeaseNotFound, "use the same {tag}", "use the same {tag}"),
            (ErrorCode::Overloaded, "overloaded: reads", "overloaded: reads"),
            (ErrorCode::OutcomeUnknown, "outcome unknown: late", "outcome unknown: late"),
            (ErrorCode::OutcomeUnknown, "no answer", "outcome unknown: no answer"),
            (ErrorCode::Internal, "internal error: a bug", "internal error of the server: a bug"),
        ] {
            assert_eq!(text(code, message), with_details);
        }
    }

    #[test]
    fn bounds_travel_with_their_errors() {
        let oldest = Revision(7);
        assert_eq!(error_of_info(&info(ErrorCode::Compacted)), Error::Compacted { oldest });
        let large = Error::TooLarge { message: "m".into(), bound: 7 };
        assert_eq!(error_of_info(&info(ErrorCode::TooLarge)), large);
        assert!(large.is_callers());
        let full = ErrorInfo { bound: 0, ..info(ErrorCode::DiskFull) };
        assert_eq!(error_of_info(&full), Error::DiskFull("m".into()));
        let used_up = error_of_info(&info(ErrorCode::DiskFull));
        assert_eq!(used_up, Error::QuotaUsedUp("m".into()));
        assert!(!used_up.is_callers() && !used_up.is_retryable());
        assert!(error_of_info(&info(ErrorCode::NoQuorum)).is_retryable());
    }
}
