//! etcd's errors, and the conversion of Holdfast's errors into them.
//!
//! etcd's clients recognize an error by its gRPC code and its exact text, so both are fixed.

use holdfast_gateway::api::ApiError;
use holdfast_grpc::Reconnect;
use holdfast_wire::v1::ErrorCode;
use tonic::{Code, Status};

macro_rules! errors {
    ($($(#[$doc:meta])* $name:ident, $code:ident, $text:literal;)*) => {
        /// An error of etcd's API.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
        pub enum EtcdError {
            $($(#[$doc])* #[error("etcdserver: {}", $text)] $name,)*
        }

        impl EtcdError {
            /// Its gRPC code.
            pub fn code(self) -> Code {
                match self {
                    $(Self::$name => Code::$code,)*
                }
            }

            /// All errors.
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

errors! {
    /// A request without a key.
    EmptyKey, InvalidArgument, "key is not provided";
    /// A put keeps the value or lease of a key that does not exist, or a step is empty.
    KeyNotFound, InvalidArgument, "key not found";
    /// A put that is to keep the value of its key has a value itself.
    ValueProvided, InvalidArgument, "value is provided";
    /// A put that is to keep the lease of its key names a lease itself.
    LeaseProvided, InvalidArgument, "lease is provided";
    /// A transaction has more operations than allowed.
    TooManyOperations, InvalidArgument, "too many operations in txn request";
    /// A transaction writes a key twice.
    DuplicateKey, InvalidArgument, "duplicate key given in txn request";
    /// The client's version of the API is not served.
    InvalidClientApiVersion, InvalidArgument, "invalid client api version";
    /// An order or target that does not exist.
    InvalidSortOption, InvalidArgument, "invalid sort option";
    /// The revision was compacted.
    Compacted, OutOfRange, "mvcc: required revision has been compacted";
    /// The revision does not exist yet.
    FutureRevision, OutOfRange, "mvcc: required revision is a future revision";
    /// The disk is full, or an alarm says so.
    NoSpace, ResourceExhausted, "mvcc: database space exceeded";
    /// There is no such lease.
    LeaseNotFound, NotFound, "requested lease not found";
    /// The lease id is taken.
    LeaseExists, FailedPrecondition, "lease already exists";
    /// The time to live exceeds the maximum.
    LeaseTtlTooLarge, OutOfRange, "too large lease TTL";
    /// The client ended the watch stream.
    WatchCanceled, Cancelled, "watch canceled";
    /// The member exists already.
    MemberExists, FailedPrecondition, "member ID already exist";
    /// Another member has the address.
    PeerUrlExists, FailedPrecondition, "Peer URLs already exists";
    /// Too few members are running. etcd returns it without a code.
    MemberNotEnoughStarted, Unknown,
        "re-configuration failed due to not enough started members";
    /// An address cannot be parsed.
    MemberBadUrls, InvalidArgument, "given member URLs are invalid";
    /// There is no such member.
    MemberNotFound, NotFound, "member not found";
    /// The member is a voter already.
    MemberNotLearner, FailedPrecondition, "can only promote a learner member";
    /// The learner lags behind.
    LearnerNotReady, FailedPrecondition,
        "can only promote a learner member which is in sync with leader";
    /// The cluster has the maximum number of learners.
    TooManyLearners, FailedPrecondition, "too many learner members in cluster";
    /// The request names another cluster.
    ClusterIdMismatch, FailedPrecondition, "cluster ID mismatch";
    /// The request is larger than allowed.
    RequestTooLarge, InvalidArgument, "request is too large";
    /// The server is overloaded. etcd returns it without a code.
    TooManyRequests, Unknown, "too many requests";
    /// Authentication cannot be enabled without the user `root`.
    RootUserNotExist, FailedPrecondition, "root user does not exist";
    /// Authentication cannot be enabled before the user `root` has the role `root`.
    RootRoleNotExist, FailedPrecondition, "root user does not have root role";
    /// The name is taken.
    UserExists, FailedPrecondition, "user name already exists";
    /// A user without a name.
    UserEmpty, InvalidArgument, "user name is empty";
    /// There is no such user.
    UserNotFound, FailedPrecondition, "user name not found";
    /// The name is taken.
    RoleExists, FailedPrecondition, "role name already exists";
    /// There is no such role.
    RoleNotFound, FailedPrecondition, "role name not found";
    /// A role without a name.
    RoleEmpty, InvalidArgument, "role name is empty";
    /// The name or the password is wrong.
    AuthFailed, InvalidArgument, "authentication failed, invalid user ID or password";
    /// A grant names no permission.
    PermissionNotGiven, InvalidArgument, "permission not given";
    /// The user may not do this.
    PermissionDenied, PermissionDenied, "permission denied";
    /// The user does not have the role.
    RoleNotGranted, FailedPrecondition, "role is not granted to the user";
    /// The role does not have the permission.
    PermissionNotGranted, FailedPrecondition, "permission is not granted to the role";
    /// The keyspace has authentication disabled.
    AuthNotEnabled, FailedPrecondition, "authentication is not enabled";
    /// The token is unknown or has expired.
    InvalidAuthToken, Unauthenticated, "invalid auth token";
    /// A change that would lock `root` out while authentication is enabled, or a permission that
    /// covers no key.
    InvalidAuthManagement, InvalidArgument, "invalid auth management";
    /// Users or permissions changed since the request was admitted.
    AuthOldRevision, InvalidArgument, "revision of auth store is old";
    /// There is no leader.
    NoLeader, Unavailable, "no leader";
    /// Another member leads.
    NotLeader, FailedPrecondition, "not leader";
    /// The leader changed while a read waited.
    LeaderChanged, Unavailable, "leader changed";
    /// The cluster's version does not support it.
    NotCapable, FailedPrecondition, "not capable";
    /// The node is stopping.
    Stopped, Unavailable, "server stopped";
    /// The request timed out.
    Timeout, Unavailable, "request timed out";
    /// The request timed out; it may have been executed.
    TimeoutDueToLeaderFailure, Unavailable,
        "request timed out, possibly due to previous leader failure";
    /// The request timed out; the leader cannot be reached.
    TimeoutDueToConnectionLost, Unavailable,
        "request timed out, possibly due to connection lost";
    /// The request timed out before the node had caught up.
    TimeoutWaitAppliedIndex, Unavailable,
        "request timed out, waiting for the applied index took too long";
    /// The change would leave too few members.
    Unhealthy, Unavailable, "unhealthy cluster";
    /// A member's data differ from the others'.
    Corrupt, DataLoss, "corrupt cluster";
    /// A learner does not serve this.
    NotSupportedForLearner, FailedPrecondition, "rpc not supported for learner";
    /// The member cannot take over the leadership.
    BadLeaderTransferee, FailedPrecondition, "bad leader transferee";
    /// The target of a downgrade is not a version.
    WrongDowngradeVersionFormat, InvalidArgument, "wrong downgrade target version format";
    /// The cluster cannot be downgraded to that version.
    InvalidDowngradeTargetVersion, InvalidArgument, "invalid downgrade target version";
    /// The cluster's version is not known yet.
    ClusterVersionUnavailable, FailedPrecondition,
        "cluster version not found during downgrade";
    /// A downgrade is in progress.
    DowngradeInProcess, FailedPrecondition, "cluster has a downgrade job in progress";
    /// No downgrade is in progress.
    NoInflightDowngrade, FailedPrecondition, "no inflight downgrade job";
    /// The caller canceled the request.
    RequestCanceled, Cancelled, "request canceled";
    /// The caller's deadline has passed.
    DeadlineExceeded, DeadlineExceeded, "context deadline exceeded";
}

impl From<EtcdError> for Status {
    fn from(error: EtcdError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

/// Converts an error for etcd's clients: into one of etcd's errors if there is a matching one, else
/// into our own text under the matching code. Errors about users have etcd's texts already.
pub fn error_of(error: &ApiError) -> Status {
    let info = error.info();
    let own = || Status::new(error.grpc_code(), format!("etcdserver: {}", info.message));
    let known = match info.code() {
        ErrorCode::Compacted => EtcdError::Compacted,
        ErrorCode::FutureRevision => EtcdError::FutureRevision,
        ErrorCode::LeaseNotFound => EtcdError::LeaseNotFound,
        ErrorCode::AlreadyExists => EtcdError::LeaseExists,
        ErrorCode::DuplicateKey => EtcdError::DuplicateKey,
        ErrorCode::TooLarge => EtcdError::RequestTooLarge,
        ErrorCode::DiskFull => EtcdError::NoSpace,
        ErrorCode::Corrupt => EtcdError::Corrupt,
        ErrorCode::Overloaded => EtcdError::TooManyRequests,
        ErrorCode::PermissionDenied => EtcdError::PermissionDenied,
        ErrorCode::Unauthenticated => EtcdError::InvalidAuthToken,
        ErrorCode::NotLeader | ErrorCode::NoQuorum | ErrorCode::NotHere => EtcdError::NoLeader,
        // After a migration back to etcd, the address that the client has dialed may lead there.
        ErrorCode::NotReady if info.suspended => {
            let mut status = own();
            let mark = tonic::metadata::MetadataValue::from_static("true");
            status.metadata_mut().insert(holdfast_wire::SUSPENDED_KEY, mark);
            return Reconnect::after(status);
        }
        ErrorCode::NotReady => EtcdError::Stopped,
        ErrorCode::Deadline => EtcdError::Timeout,
        // The caller cannot know whether it was executed; nor could a client of etcd.
        ErrorCode::OutcomeUnknown => EtcdError::TimeoutDueToLeaderFailure,
        _ => return own(),
    };
    known.into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use holdfast_kv::AuthRefusal;

    use super::*;

    #[test]
    fn no_two_errors_share_a_text() {
        let texts: BTreeSet<String> = EtcdError::ALL.iter().map(ToString::to_string).collect();
        assert_eq!(texts.len(), EtcdError::ALL.len());
        assert!(texts.iter().all(|text| text.starts_with("etcdserver: ")));
    }

    #[test]
    fn a_failed_call_becomes_the_error_its_clients_look_for() {
        let cases = [
            (ApiError::Compacted { oldest: 7 }, EtcdError::Compacted),
            (ApiError::FutureRevision { newest: 7 }, EtcdError::FutureRevision),
            (ApiError::LeaseNotFound, EtcdError::LeaseNotFound),
            (ApiError::DuplicateKey, EtcdError::DuplicateKey),
            (ApiError::DiskFull, EtcdError::NoSpace),
            (ApiError::Corrupt, EtcdError::Corrupt),
            (ApiError::NoQuorum("range 1".into()), EtcdError::NoLeader),
            (
                ApiError::OutcomeUnknown { reason: "gone".into(), deadline: true },
                EtcdError::TimeoutDueToLeaderFailure,
            ),
        ];
        for (given, expected) in cases {
            let status = error_of(&given);
            assert_eq!(status.code(), expected.code(), "{given:?}");
            assert_eq!(status.message(), expected.to_string());
        }
    }

    #[test]
    fn a_refusal_for_a_user_becomes_the_error_its_clients_look_for() {
        use AuthRefusal as R;
        let cases = [
            (R::RootUserNotExist, EtcdError::RootUserNotExist),
            (R::RootRoleNotExist, EtcdError::RootRoleNotExist),
            (R::UserAlreadyExist, EtcdError::UserExists),
            (R::UserEmpty, EtcdError::UserEmpty),
            (R::UserNotFound, EtcdError::UserNotFound),
            (R::RoleAlreadyExist, EtcdError::RoleExists),
            (R::RoleNotFound, EtcdError::RoleNotFound),
            (R::RoleEmpty, EtcdError::RoleEmpty),
            (R::AuthFailed, EtcdError::AuthFailed),
            (R::PermissionNotGiven, EtcdError::PermissionNotGiven),
            (R::PermissionDenied, EtcdError::PermissionDenied),
            (R::RoleNotGranted, EtcdError::RoleNotGranted),
            (R::PermissionNotGranted, EtcdError::PermissionNotGranted),
            (R::AuthNotEnabled, EtcdError::AuthNotEnabled),
            (R::InvalidAuthManagement, EtcdError::InvalidAuthManagement),
            (R::AuthOldRevision, EtcdError::AuthOldRevision),
        ];
        for (refusal, expected) in cases {
            let forwarded = ApiError::Forwarded(Box::new(ApiError::Auth(refusal).info()));
            for given in [ApiError::Auth(refusal), forwarded] {
                let status = error_of(&given);
                assert_eq!(status.code(), expected.code(), "{given:?}");
                assert_eq!(status.message(), expected.to_string());
            }
        }
    }

    #[test]
    fn what_etcd_has_no_error_for_keeps_its_own_text() {
        let status = error_of(&ApiError::Invalid("a key is too long".into()));
        assert_eq!(status.code(), Code::InvalidArgument);
        assert_eq!(status.message(), "etcdserver: a key is too long");
    }
}
