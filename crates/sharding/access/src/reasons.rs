//! Identifies the errors of other nodes that share their `ErrorCode` with other errors.
//!
//! A node must recognize some errors of the node to which it has forwarded a request, for example
//! to retry a transaction, or to return exactly the error that etcd would. The sender puts a stable
//! identifier into `ErrorInfo.reason`, so that the message can be reworded.

use holdfast_kv::AuthRefusal as Auth;
use holdfast_model::limits::REQUEST_BYTES_MAX;
use holdfast_wire::v1::ErrorInfo;

use crate::errors::ApiError;

struct Reason {
    /// The value of `ErrorInfo.reason`. It must never change.
    name: &'static str,
    /// The message of the releases that send no reason. It must not follow a rewording.
    released_message: &'static str,
    error: ApiError,
}

const fn reason(name: &'static str, released_message: &'static str, error: ApiError) -> Reason {
    Reason { name, released_message, error }
}

const fn auth(name: &'static str, released_message: &'static str, refusal: Auth) -> Reason {
    reason(name, released_message, ApiError::Auth(refusal))
}

static REASONS: [Reason; 19] = [
    reason(
        "NO_SPACE_ALARM",
        "the keyspace has a NOSPACE alarm; only deletes are accepted until it is disarmed",
        ApiError::DiskFull,
    ),
    reason(
        "TRANSACTION_CONFLICT",
        "the transaction conflicts with another request; nothing was executed",
        ApiError::GaveWay,
    ),
    reason(
        "RESULT_TOO_LARGE",
        "the results of a transaction are at most 16777216 bytes",
        ApiError::ResultTooLarge { limit: REQUEST_BYTES_MAX as u64 },
    ),
    reason(
        "SEQUENCE_NUMBER_REUSED",
        "the sequence number was already used for a different operation",
        ApiError::SequenceNumberReused,
    ),
    auth("ROOT_USER_NOT_FOUND", "root user does not exist", Auth::RootUserNotExist),
    auth("ROOT_ROLE_NOT_GRANTED", "root user does not have root role", Auth::RootRoleNotExist),
    auth("USER_EXISTS", "user name already exists", Auth::UserAlreadyExist),
    auth("USER_EMPTY", "user name is empty", Auth::UserEmpty),
    auth("USER_NOT_FOUND", "user name not found", Auth::UserNotFound),
    auth("ROLE_EXISTS", "role name already exists", Auth::RoleAlreadyExist),
    auth("ROLE_NOT_FOUND", "role name not found", Auth::RoleNotFound),
    auth("ROLE_EMPTY", "role name is empty", Auth::RoleEmpty),
    auth("AUTH_FAILED", "authentication failed, invalid user ID or password", Auth::AuthFailed),
    auth("PERMISSION_NOT_GIVEN", "permission not given", Auth::PermissionNotGiven),
    auth("ROLE_NOT_GRANTED", "role is not granted to the user", Auth::RoleNotGranted),
    auth(
        "PERMISSION_NOT_GRANTED",
        "permission is not granted to the role",
        Auth::PermissionNotGranted,
    ),
    auth("AUTH_NOT_ENABLED", "authentication is not enabled", Auth::AuthNotEnabled),
    auth("INVALID_AUTH_MANAGEMENT", "invalid auth management", Auth::InvalidAuthManagement),
    auth("AUTH_REVISION_OLD", "revision of auth store is old", Auth::AuthOldRevision),
];

/// Returns the `ErrorInfo.reason` of an error; empty if it has none.
pub(crate) fn name_of(error: &ApiError) -> &'static str {
    REASONS.iter().find(|reason| reason.error == *error).map_or("", |reason| reason.name)
}

/// Returns the error that another node has sent, if it is one with a reason.
pub(crate) fn error_of(info: &ErrorInfo) -> Option<&'static ApiError> {
    let found = match info.reason.as_str() {
        "" => of_earlier_release(&info.message),
        name => REASONS.iter().find(|reason| reason.name == name),
    };
    found.map(|reason| &reason.error)
}

/// Recognizes an error by its message, for nodes of the releases that send no reason.
fn of_earlier_release(message: &str) -> Option<&'static Reason> {
    REASONS.iter().find(|reason| reason.released_message == message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reworded_error_is_recognized_by_its_reason() {
        for Reason { error, .. } in &REASONS {
            let info = ErrorInfo { message: "other words".into(), ..error.info() };
            assert_eq!(error_of(&info), Some(error));
        }
    }

    #[test]
    fn error_of_an_earlier_release_is_recognized_by_its_message() {
        for Reason { released_message, error, .. } in &REASONS {
            let message = (*released_message).to_owned();
            let info = ErrorInfo { message, reason: String::new(), ..error.info() };
            assert_eq!(error_of(&info), Some(error));
        }
    }

    /// Holds as long as a cluster can have nodes that read only the message.
    #[test]
    fn earlier_releases_recognize_the_current_messages() {
        for Reason { released_message, error, .. } in &REASONS {
            assert_eq!(error.info().message, *released_message);
        }
        // The SDK adds a hint to this message.
        assert_eq!(ApiError::PermissionDenied.info().message, "permission denied");
    }

    #[test]
    fn cause_makes_no_statement_about_the_outcome() {
        let unknown = ApiError::OutcomeUnknown { reason: "it broke".into(), deadline: false };
        assert_eq!(unknown.cause_text(), "it broke");
        assert_eq!(ApiError::NotReady("it stops".into()).cause_text(), "it stops");
    }

    #[test]
    fn unknown_reason_is_not_guessed_from_the_message() {
        let info = ErrorInfo { reason: "OF_A_LATER_RELEASE".into(), ..ApiError::GaveWay.info() };
        assert_eq!(error_of(&info), None);
    }
}
