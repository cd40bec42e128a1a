//! [`ApiError`]: the errors of requests for every API, sorted by who can act on them.
//!
//! A message states the problem, the limit and the given value. Conversions to and from the wire's
//! `ErrorInfo` lose nothing, so an error travels unchanged from the node that found it to the node
//! that received the request, and on to the client.
//!
//! "Nothing was proposed" means that no write entered the Raft log, so a retry is safe.
//!
//! A *range* is a shard of a keyspace, with its own revisions and Raft group. A key's hash
//! determines its range; if the key has a `{tag}` in braces, only the tag is hashed. A *session* is
//! the state with which a range recognizes a retried write by its sequence number.

use std::time::Duration;

use holdfast_kv::AuthRefusal;
use holdfast_model::{NodeId, RangeEpoch, millis};
use holdfast_runtime::request::RequestId;
use holdfast_wire::ErrorInfoExt;
use holdfast_wire::v1::{ErrorCode, ErrorInfo};
use tonic::Status;

use crate::reasons;

/// The parts of a message that state the outcome of a request, as opposed to the cause.
const NOT_PROPOSED: &str = "; nothing was proposed";
const OUTCOME_UNKNOWN: &str = "outcome unknown: ";

/// The leader of a range, as far as the responding node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderHint {
    /// The node; `None` = unknown.
    pub node: Option<NodeId>,
    /// Its client address; empty = unknown.
    pub address: String,
}

/// Longest error message, bytes. A response carries it three times in its headers, of which clients
/// accept 8 KiB, and it may repeat a name from the request.
const MESSAGE_BYTES_MAX: usize = 1_024;

/// The outcome of a request that did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    // Errors of the caller.
    /// A message or token could not be decoded.
    #[error("malformed request: {0}")]
    Malformed(String),
    /// A field is missing, out of its range, or two fields contradict each other.
    #[error("{0}")]
    Invalid(String),
    /// A size or count is over its limit.
    #[error("{what}: {given} exceeds the limit of {limit}")]
    TooLarge {
        /// The quantity that is too large, with its unit.
        what: String,
        limit: u64,
        given: u64,
    },
    /// The results of a transaction exceed `limit` bytes.
    #[error("the results of a transaction are at most {limit} bytes")]
    ResultTooLarge { limit: u64 },
    /// A session has already executed another write under this sequence number.
    #[error("the sequence number was already used for a different operation")]
    SequenceNumberReused,
    /// A transaction writes a key more than once.
    #[error("a transaction must not write the same key more than once")]
    DuplicateKey,
    /// No such keyspace.
    #[error("keyspace {0:?} does not exist")]
    UnknownKeyspace(String),
    /// The keyspace does not have the range that a session request names. This has the error code
    /// of an unknown keyspace, after which SDKs refresh their cluster map: their map may be of a
    /// keyspace that was dropped.
    #[error("{0}")]
    UnknownRange(String),
    /// The keyspace, node or cluster is in a state that does not allow the request.
    #[error("{0}")]
    FailedPrecondition(String),
    /// It exists already.
    #[error("{0} already exists")]
    AlreadyExists(String),
    /// The revision is compacted.
    #[error("revision is compacted: the oldest readable revision is {oldest}")]
    Compacted { oldest: u64 },
    /// The token (saved position) from which a watch or scan is to resume has revisions of another
    /// cluster. The client recovers as after a compaction.
    #[error("the resume token belongs to another cluster; start again without it")]
    TokenOfOtherCluster,
    /// The revision does not exist yet.
    #[error("revision is in the future: the newest revision is {newest}")]
    FutureRevision { newest: u64 },
    /// The session was never opened in the range, or is gone. The range cannot always tell which.
    #[error(
        "the session is not open in this range; open it first, or use a new client id if it has \
         expired or was closed"
    )]
    SessionExpired,
    /// The sequence number is below the session's watermark, the lowest one whose result is still
    /// kept. Nothing was executed.
    #[error(
        "the sequence number is below the session's watermark {watermark}; nothing was executed"
    )]
    SessionStale { watermark: u64 },
    /// No such lease.
    #[error("the lease does not exist or has expired")]
    LeaseNotFound,
    /// The lease is alive, but the key's hash is too far from the lease's, so that a split could
    /// separate them.
    #[error(
        "key \"{key}\" cannot be attached to lease {lease}, which is alive but was granted for \
         another key; finish the upgrade, or give both keys the same {{tag}}"
    )]
    LeaseOfOtherTag {
        /// An excerpt of the key.
        key: String,
        lease: u64,
    },
    /// A watch over several ranges was to start at one revision in all of them, but one range has
    /// not reached it. That range's events up to there would be skipped.
    #[error(
        "a watch from revision {from} would skip events, because each range has its own revisions \
         and one is only at {newest}; scan the prefix and watch from its watch token"
    )]
    SkipsEvents {
        /// The first revision.
        from: u64,
        /// The newest revision of that range.
        newest: u64,
    },
    /// The lock is not held by this owner under this fencing token. That includes a write that is
    /// conditional on holding the lock.
    #[error(
        "the lock, leadership or permit is not held by this owner with this fencing token in this \
         keyspace"
    )]
    LockNotHeld,
    /// The value is not a decimal 64-bit number, or the result would overflow.
    #[error("{0}")]
    NotANumber(String),
    /// The caller could not be authenticated.
    #[error("not authenticated: {0}")]
    Unauthenticated(String),
    /// The caller may not do this. The message does not reveal what exists.
    #[error("permission denied")]
    PermissionDenied,
    /// The users of an etcd keyspace do not allow it: the caller lacks a permission, or a user or
    /// role is not in the state that the request needs.
    #[error(transparent)]
    Auth(AuthRefusal),
    /// Not offered by this version.
    #[error("{0} is not supported by this version")]
    Unimplemented(String),

    // Errors of the environment; most of these are temporary.
    /// A budget is used up.
    #[error("overloaded: {what}; try again in {} ms", retry_after.as_millis())]
    Overloaded {
        /// The budget.
        what: String,
        /// Wait at least this long.
        retry_after: Duration,
    },
    /// An attempt of a transaction across ranges was aborted by a conflict; its coordinator
    /// retries.
    #[error("the transaction conflicts with another request; nothing was executed")]
    GaveWay,
    /// An etcd keyspace has a NOSPACE alarm, which names no disk; reads and deletes still work.
    #[error("the keyspace has a NOSPACE alarm; only deletes are accepted until it is disarmed")]
    DiskFull,
    /// The disks of these nodes are (almost) full, and the request needs one of them.
    #[error("{}; only deletes are accepted", shortages(bytes, inodes))]
    DisksFull {
        /// The nodes that lack disk space.
        bytes: Vec<NodeId>,
        /// The nodes that lack inodes.
        inodes: Vec<NodeId>,
    },
    /// The disks of these nodes keep their remaining space for the keyspaces in service.
    #[error("{} too full for an import; add disk space or nodes", disks_of(.0))]
    NoSpaceForImport(Vec<NodeId>),
    /// The keyspace has used up its quota; reads and deletes still work.
    #[error("keyspace {keyspace:?} has reached its quota: {reason}")]
    QuotaUsedUp { keyspace: String, quota: u64, reason: String },
    /// This node does not lead the range; nothing was proposed.
    #[error("{range} is not led by this node{NOT_PROPOSED}")]
    NotLeader { range: String, leader: LeaderHint },
    /// No quorum or no leader; nothing was proposed.
    #[error("{0}{NOT_PROPOSED}")]
    NoQuorum(String),
    /// This node does not host the range, or the range is moving.
    #[error("{0}")]
    NotHere(String),
    /// The request was routed by a map from before a split; nothing was executed.
    #[error("the range has split and is now at epoch {}; refresh the cluster map", epoch.0)]
    Split {
        /// The current epoch of the range.
        epoch: RangeEpoch,
    },
    /// A replica cannot guarantee the requested freshness.
    #[error("no replica can guarantee a staleness below {} ms; {}",
        asked.as_millis(), lowest_bound(*bound))]
    TooStale {
        /// The requested staleness.
        asked: Duration,
        /// The lowest staleness that can be proven; [`Duration::MAX`] if none can.
        bound: Duration,
    },
    /// The replica has not reached the point the caller has already seen.
    #[error("the replica has not reached the requested read point: it is at revision {revision}")]
    Behind {
        /// The revision it has reached.
        revision: u64,
    },
    /// The node is starting or stopping; nothing was proposed.
    #[error("{0}{NOT_PROPOSED}")]
    NotReady(String),
    /// The replica's state changed while its hash was computed; try again.
    #[error("range {range} applied entries meanwhile{NOT_PROPOSED}")]
    StateChanged { range: u64 },
    /// The range rejects clients on purpose; nothing was executed.
    #[error(
        "the keyspace is suspended, because a restore or a migration is in progress or it has \
         been replaced; nothing was executed"
    )]
    Suspended,
    /// The deadline passed before anything was proposed.
    #[error("deadline exceeded: {0}{NOT_PROPOSED}")]
    Deadline(String),
    /// The mutation may have happened or may still happen.
    #[error("{OUTCOME_UNKNOWN}{reason}")]
    OutcomeUnknown {
        reason: String,
        /// Whether the deadline passed (DEADLINE_EXCEEDED); otherwise something broke (ABORTED).
        deadline: bool,
    },
    /// A transaction was retried in a session, and the results of the attempt that ran have been
    /// compacted. It counts as an unknown outcome, so that no client runs it a second time.
    #[error(
        "the transaction already ran its {} branch at revision {revision}, but its results have \
         been compacted; do not send it again",
        if *succeeded { "success" } else { "failure" }
    )]
    ResultsLost {
        /// The revision at which it ran.
        revision: u64,
        /// Whether its conditions held.
        succeeded: bool,
    },

    /// The error of another node to which the request was forwarded; passed on unchanged.
    #[error("{}", .0.message)]
    Forwarded(Box<ErrorInfo>),

    // Corruption and bugs.
    /// An alarm says that the data of a replica are corrupt; nothing is served until an operator
    /// has examined it and clears the alarm.
    #[error("a corruption alarm is active: the data of a replica is corrupt")]
    Corrupt,
    /// A bug or damaged data, found before anything was changed; never retried.
    #[error("internal error: {0}")]
    Internal(String),
    /// The request was executed, but its result is missing or cannot be understood. Its change may
    /// have been applied.
    #[error("internal error: {0}")]
    BadResult(String),
    /// The request panicked. Its change may have been applied.
    #[error("internal error: request {0} hit a bug in this node; its log has the details")]
    Defect(RequestId),
}

impl ApiError {
    /// Returns the message without its statement of the outcome, for use inside another error.
    pub fn cause_text(&self) -> String {
        let message = self.to_string();
        let cause = message.strip_prefix(OUTCOME_UNKNOWN).unwrap_or(&message);
        cause.strip_suffix(NOT_PROPOSED).unwrap_or(cause).to_owned()
    }

    /// [`ApiError::TooLarge`] from sizes.
    pub fn too_large(what: impl Into<String>, limit: usize, given: usize) -> Self {
        Self::TooLarge { what: what.into(), limit: limit as u64, given: given as u64 }
    }

    /// The error of a range at `epoch` that does not own what a request names. Epoch 0 stands for a
    /// replica without a configuration, which `text` describes.
    pub fn wrong_span(epoch: RangeEpoch, text: String) -> Self {
        if epoch.0 == 0 { Self::NotHere(text) } else { Self::Split { epoch } }
    }

    /// A result of the wrong kind for its request, which is a bug. The message has only the kind,
    /// since the rest may contain user data.
    pub fn unexpected(what: &str, result: &impl std::fmt::Debug) -> Self {
        let result = format!("{result:?}");
        let mut names = result.split(|c: char| !c.is_alphanumeric());
        // Wrappers say nothing about the result.
        let kind = names.find(|name| !matches!(*name, "" | "Some" | "Ok")).unwrap_or_default();
        Self::BadResult(format!("a {what} operation returned the unexpected result {kind}"))
    }

    /// Whether the same request may be sent again unchanged and might then succeed.
    ///
    /// False for an unknown outcome: only within a session is it safe to repeat the request.
    pub fn is_retryable(&self) -> bool {
        if let Self::Forwarded(info) = self {
            return info.retryable;
        }
        matches!(
            self,
            Self::Overloaded { .. }
                | Self::GaveWay
                | Self::NotLeader { .. }
                | Self::NoQuorum(_)
                | Self::NotHere(_)
                | Self::Split { .. }
                | Self::TooStale { .. }
                | Self::Behind { .. }
                | Self::NotReady(_)
                | Self::StateChanged { .. }
                | Self::Suspended
                | Self::Deadline(_)
        )
    }

    /// Whether the replica did nothing and another one may be able to serve the request. The router
    /// then tries again.
    pub fn may_retry_elsewhere(&self) -> bool {
        !self.is_unknown()
            && matches!(
                self.code(),
                ErrorCode::NotLeader
                    | ErrorCode::NoQuorum
                    | ErrorCode::NotHere
                    | ErrorCode::NotReady
            )
    }

    /// Whether the request was rejected because its range has split.
    pub fn is_split(&self) -> bool {
        matches!(self, Self::Split { .. })
    }

    /// Whether the caller could not be authenticated.
    pub fn is_unauthenticated(&self) -> bool {
        self.code() == ErrorCode::Unauthenticated
    }

    /// Whether the request was rejected because of its caller.
    pub fn is_auth_failure(&self) -> bool {
        let is_denied = self.code() == ErrorCode::PermissionDenied;
        is_denied || self.is_unauthenticated() || matches!(self, Self::Auth(_))
    }

    /// The leader of the range, if the error names one.
    pub fn leader(&self) -> Option<NodeId> {
        match self {
            Self::NotLeader { leader, .. } => leader.node,
            Self::Forwarded(info) => {
                (info.leader_node_id != 0).then_some(NodeId(info.leader_node_id))
            }
            _ => None,
        }
    }

    /// The time after which the request may be admitted, if it was rejected because a budget, such
    /// as the rate limit of a keyspace, is used up.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Overloaded { retry_after, .. } => Some(*retry_after),
            Self::Forwarded(info) if info.code() == ErrorCode::Overloaded => {
                Some(Duration::from_millis(info.retry_after_ms))
            }
            _ => None,
        }
    }

    /// Whether a mutation may have happened anyway.
    pub fn is_unknown(&self) -> bool {
        match self {
            Self::OutcomeUnknown { .. }
            | Self::ResultsLost { .. }
            | Self::BadResult(_)
            | Self::Defect(_) => true,
            Self::Forwarded(info) => info.outcome_unknown,
            _ => false,
        }
    }

    /// Whether the request failed because its deadline passed.
    pub fn is_late(&self) -> bool {
        match self {
            Self::Deadline(_) | Self::OutcomeUnknown { deadline: true, .. } => true,
            Self::Forwarded(info) => info.deadline_passed,
            _ => false,
        }
    }

    /// The typed detail in its wire form.
    pub fn info(&self) -> ErrorInfo {
        if let Self::Forwarded(info) = self {
            return ErrorInfo::clone(info);
        }
        let mut info = ErrorInfo {
            code: self.code().into(),
            message: truncated(self.to_string()),
            retryable: self.is_retryable(),
            outcome_unknown: self.is_unknown(),
            deadline_passed: self.is_late(),
            bound: self.bound(),
            reason: reasons::name_of(self).to_owned(),
            suspended: *self == Self::Suspended,
            ..ErrorInfo::default()
        };
        if let Self::NotLeader { leader, .. } = self {
            info.leader_node_id = leader.node.map_or(0, |node| node.0);
            info.leader_address = leader.address.clone();
        }
        if let Self::Split { epoch } = self {
            info.range_epoch = epoch.0;
        }
        if let Self::Overloaded { retry_after, .. } = self {
            info.retry_after_ms = millis(*retry_after).max(1);
        }
        info
    }

    /// Whether a transaction was refused because its results are too large, here or at another
    /// node.
    pub fn is_result_too_large(&self) -> bool {
        matches!(self.identified(), Self::ResultTooLarge { .. })
    }

    /// Whether a write reused a sequence number of its session, here or at another node.
    pub fn is_sequence_number_reused(&self) -> bool {
        matches!(self.identified(), Self::SequenceNumberReused)
    }

    /// Returns the original variant of a forwarded error that has a reason, or else `self`.
    fn identified(&self) -> &Self {
        match self {
            Self::Forwarded(info) => reasons::error_of(info).unwrap_or(self),
            _ => self,
        }
    }

    /// The gRPC status with its typed detail.
    pub fn status(&self) -> Status {
        let code = self.grpc_code();
        holdfast_wire::status_with(code, self.info())
    }

    /// The gRPC code of this error.
    pub fn grpc_code(&self) -> tonic::Code {
        let code = self.code().into();
        let deadline_passed = self.is_late();
        ErrorInfo { code, deadline_passed, ..ErrorInfo::default() }.grpc_code()
    }

    fn code(&self) -> ErrorCode {
        match self {
            Self::Malformed(_) => ErrorCode::Malformed,
            Self::Invalid(_) | Self::ResultTooLarge { .. } => ErrorCode::Invalid,
            Self::SequenceNumberReused => ErrorCode::Invalid,
            Self::TooLarge { .. } => ErrorCode::TooLarge,
            Self::DuplicateKey => ErrorCode::DuplicateKey,
            Self::UnknownKeyspace(_) | Self::UnknownRange(_) => ErrorCode::UnknownKeyspace,
            Self::FailedPrecondition(_) => ErrorCode::FailedPrecondition,
            Self::AlreadyExists(_) => ErrorCode::AlreadyExists,
            Self::Compacted { .. } | Self::TokenOfOtherCluster => ErrorCode::Compacted,
            Self::FutureRevision { .. } | Self::SkipsEvents { .. } => ErrorCode::FutureRevision,
            Self::SessionExpired => ErrorCode::SessionExpired,
            Self::SessionStale { .. } => ErrorCode::SessionStale,
            Self::LeaseNotFound | Self::LeaseOfOtherTag { .. } => ErrorCode::LeaseNotFound,
            Self::LockNotHeld => ErrorCode::LockNotHeld,
            Self::NotANumber(_) => ErrorCode::NotANumber,
            Self::Unauthenticated(_) => ErrorCode::Unauthenticated,
            Self::PermissionDenied => ErrorCode::PermissionDenied,
            Self::Auth(refusal) => code_of(*refusal),
            Self::Unimplemented(_) => ErrorCode::Unimplemented,
            Self::Overloaded { .. } | Self::GaveWay => ErrorCode::Overloaded,
            Self::DiskFull | Self::DisksFull { .. } => ErrorCode::DiskFull,
            Self::NoSpaceForImport(_) | Self::QuotaUsedUp { .. } => ErrorCode::DiskFull,
            Self::NotLeader { .. } => ErrorCode::NotLeader,
            Self::NoQuorum(_) => ErrorCode::NoQuorum,
            Self::NotHere(_) | Self::Split { .. } => ErrorCode::NotHere,
            Self::TooStale { .. } => ErrorCode::TooStale,
            Self::Behind { .. } => ErrorCode::Behind,
            Self::NotReady(_) | Self::StateChanged { .. } | Self::Suspended => ErrorCode::NotReady,
            Self::Deadline(_) => ErrorCode::Deadline,
            Self::OutcomeUnknown { .. } | Self::ResultsLost { .. } => ErrorCode::OutcomeUnknown,
            Self::Forwarded(info) => info.code(),
            Self::Corrupt => ErrorCode::Corrupt,
            Self::Internal(_) | Self::BadResult(_) | Self::Defect(_) => ErrorCode::Internal,
        }
    }

    fn bound(&self) -> u64 {
        match self {
            Self::TooLarge { limit, .. } => *limit,
            Self::QuotaUsedUp { quota, .. } => *quota,
            Self::Compacted { oldest } => *oldest,
            Self::FutureRevision { newest } | Self::SkipsEvents { newest, .. } => *newest,
            Self::SessionStale { watermark } => *watermark,
            Self::TooStale { bound, .. } => millis(*bound),
            Self::Behind { revision } | Self::ResultsLost { revision, .. } => *revision,
            _ => 0,
        }
    }
}

/// The code that etcd's clients expect for a refusal.
fn code_of(refusal: AuthRefusal) -> ErrorCode {
    use AuthRefusal as R;
    match refusal {
        R::PermissionDenied => ErrorCode::PermissionDenied,
        R::UserEmpty
        | R::RoleEmpty
        | R::AuthFailed
        | R::PermissionNotGiven
        | R::InvalidAuthManagement
        | R::AuthOldRevision => ErrorCode::Invalid,
        R::RootUserNotExist
        | R::RootRoleNotExist
        | R::UserAlreadyExist
        | R::UserNotFound
        | R::RoleAlreadyExist
        | R::RoleNotFound
        | R::RoleNotGranted
        | R::PermissionNotGranted
        | R::AuthNotEnabled
        | R::Full { .. } => ErrorCode::FailedPrecondition,
    }
}

impl ApiError {
    /// Decodes the error of a node to which a request was forwarded.
    ///
    /// Errors that consist of a code and a number get their own variant back; the others, whose
    /// text only the sender can write, stay [`ApiError::Forwarded`].
    pub fn from_info(info: ErrorInfo) -> Self {
        match info.code() {
            ErrorCode::Compacted => ApiError::Compacted { oldest: info.bound },
            ErrorCode::FutureRevision => ApiError::FutureRevision { newest: info.bound },
            ErrorCode::SessionExpired => ApiError::SessionExpired,
            ErrorCode::SessionStale => ApiError::SessionStale { watermark: info.bound },
            ErrorCode::LeaseNotFound => ApiError::LeaseNotFound,
            ErrorCode::LockNotHeld => ApiError::LockNotHeld,
            ErrorCode::PermissionDenied => ApiError::PermissionDenied,
            ErrorCode::Corrupt => ApiError::Corrupt,
            ErrorCode::NotHere if info.range_epoch != 0 => {
                ApiError::Split { epoch: RangeEpoch(info.range_epoch) }
            }
            ErrorCode::NotReady if info.suspended => ApiError::Suspended,
            ErrorCode::Behind => ApiError::Behind { revision: info.bound },
            ErrorCode::DuplicateKey => ApiError::DuplicateKey,
            _ => match reasons::error_of(&info) {
                Some(error @ (Self::DiskFull | Self::GaveWay | Self::Auth(_))) => error.clone(),
                _ => ApiError::Forwarded(Box::new(info)),
            },
        }
    }
}

/// Shortens a message that is too long for a response.
fn truncated(mut message: String) -> String {
    if message.len() > MESSAGE_BYTES_MAX {
        let bytes = message.len();
        let cut = (0..MESSAGE_BYTES_MAX - 32).rev().find(|cut| message.is_char_boundary(*cut));
        message.truncate(cut.unwrap_or(0));
        message.push_str(&format!("… ({bytes} bytes)"));
    }
    message
}

/// Describes the disks that lack `bytes`, and those that lack `inodes`.
fn shortages(bytes: &[NodeId], inodes: &[NodeId]) -> String {
    let kinds = [(bytes, "almost full"), (inodes, "almost out of inodes")];
    let found = kinds.into_iter().filter(|(nodes, _)| !nodes.is_empty());
    let clauses: Vec<_> =
        found.map(|(nodes, what)| format!("{} {what}", disks_of(nodes))).collect();
    clauses.join(", and ")
}

/// Returns the subject and the verb of a sentence about the disks of `nodes`.
fn disks_of(nodes: &[NodeId]) -> String {
    let ids: Vec<String> = nodes.iter().map(|node| node.0.to_string()).collect();
    match ids.as_slice() {
        [one] => format!("the disk of node {one} is"),
        _ => format!("the disks of nodes {} are", ids.join(", ")),
    }
}

/// Describes the best staleness bound that a replica can prove.
fn lowest_bound(bound: Duration) -> String {
    match millis(bound) {
        u64::MAX => "none can prove a bound without a quorum".to_owned(),
        millis => format!("the lowest available is {millis} ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_staleness_bound_is_not_shown_as_a_number() {
        let text = |bound| ApiError::TooStale { asked: Duration::from_secs(1), bound }.to_string();
        assert!(text(Duration::MAX).ends_with("none can prove a bound without a quorum"));
        assert!(text(Duration::from_secs(2)).ends_with("the lowest available is 2000 ms"));
    }

    #[test]
    fn another_node_says_as_well_when_to_go_on() {
        let retry_after = Duration::from_millis(70);
        let here = ApiError::Overloaded { what: "reads".into(), retry_after };
        let there = ApiError::from_info(here.info());
        assert_eq!([here, there].map(|error| error.retry_after()), [Some(retry_after); 2]);
        assert_eq!(ApiError::from_info(ApiError::DiskFull.info()).retry_after(), None);
    }

    #[test]
    fn a_message_that_repeats_a_long_name_is_cut_between_letters() {
        for name in ["k".repeat(100), "k".repeat(5_000), "ä".repeat(3_000)] {
            let whole = ApiError::UnknownKeyspace(name).to_string();
            let message = truncated(whole.clone());
            assert!(message.len() <= MESSAGE_BYTES_MAX, "{} bytes", message.len());
            assert_eq!(message == whole, whole.len() <= MESSAGE_BYTES_MAX);
            assert!(message.starts_with("keyspace"));
        }
    }
}
