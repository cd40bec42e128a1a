//! The exit codes of the command line, and the errors that lead to them, as text and as JSON.
//! Scripts can rely on both.

use holdfast_client::Error;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::output::{self, Output};

/// The result of the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// 0: success.
    Done,
    /// 1: a negative result, such as a missing key or a failed condition.
    No,
    /// 2: a usage error or rejected input.
    Usage,
    /// 3: server or network error; nothing was changed.
    Failed,
    /// 4: the outcome is unknown.
    Unknown,
    /// The exit code of a command that ran under a lock.
    Child(u8),
}

impl Exit {
    /// Returns the exit code for the operating system.
    pub fn code(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::No => 1,
            Self::Usage => 2,
            Self::Failed => 3,
            Self::Unknown => 4,
            Self::Child(code) => code,
        }
    }
}

impl From<&Error> for Exit {
    fn from(error: &Error) -> Self {
        if error.is_unknown() {
            Self::Unknown
        } else if error.is_callers() {
            Self::Usage
        } else {
            Self::Failed
        }
    }
}

impl From<&anyhow::Error> for Exit {
    fn from(error: &anyhow::Error) -> Self {
        if let Some(failure) = error.downcast_ref::<Failure>() {
            return failure.exit;
        }
        if let Some(error) = error.downcast_ref::<Error>() {
            return error.into();
        }
        error.downcast_ref::<Status>().map_or(Self::Failed, Self::from)
    }
}

impl From<&Status> for Exit {
    /// Classifies the status of a read-only request. A node that rejects the credentials has not
    /// failed. Only a status with details comes from a node: HTTP/2 errors map to these codes too.
    fn from(status: &Status) -> Self {
        let is_denied = matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied);
        if is_denied && !status.details().is_empty() { Self::Usage } else { Self::Failed }
    }
}

/// An error that does not come from the SDK; its text is complete.
#[derive(Debug)]
pub struct Failure {
    name: &'static str,
    exit: Exit,
    text: String,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Failure {}

/// Returns an error that makes the program exit with `exit`. Its `name` is that of the SDK's error
/// with the same meaning.
pub fn failure(name: &'static str, exit: Exit, text: impl Into<String>) -> anyhow::Error {
    anyhow::Error::new(Failure { name, exit, text: text.into() })
}

/// Returns the error for rejected input or a rejected request (exit code 2).
pub fn refused(text: impl Into<String>) -> anyhow::Error {
    failure("Invalid", Exit::Usage, text)
}

/// Returns the error for nodes that are unreachable or cannot serve the request (exit code 3).
pub fn unavailable(text: impl Into<String>) -> anyhow::Error {
    failure("Unavailable", Exit::Failed, text)
}

/// Returns the error for a state that was not reached within the time limit (exit code 3).
pub fn late(text: impl Into<String>) -> anyhow::Error {
    failure("Deadline", Exit::Failed, text)
}

/// Returns the error for a change that has begun but not finished in time (exit code 4).
pub fn unfinished(text: impl Into<String>) -> anyhow::Error {
    failure("Unknown", Exit::Unknown, text)
}

/// Returns the name of the SDK's error for a status.
pub fn code_name(code: Code) -> &'static str {
    match code {
        Code::InvalidArgument => "Invalid",
        Code::NotFound | Code::FailedPrecondition => "FailedPrecondition",
        Code::AlreadyExists => "AlreadyExists",
        Code::Unauthenticated => "Unauthenticated",
        Code::PermissionDenied => "PermissionDenied",
        Code::Unimplemented => "Unimplemented",
        Code::ResourceExhausted => "Overloaded",
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => "Unavailable",
        _ => "Internal",
    }
}

/// Returns the name of the SDK's error, as docs/reference/errors.md lists it.
fn sdk_error_name(error: &Error) -> String {
    let variant = format!("{error:?}");
    variant.chars().take_while(char::is_ascii_alphanumeric).collect()
}

/// Returns an error of the SDK as JSON.
pub fn call_json(error: &Error) -> Value {
    document(&sdk_error_name(error), &error.to_string(), error.is_unknown())
}

/// Reports the error that ends a command, and returns the exit code for it.
pub fn report(form: Output, error: &anyhow::Error) -> Exit {
    let document = json!({"error": error_json(error)});
    output::verdict(form, &document, &format!("holdfast: {}", message(error)));
    error.into()
}

/// Returns the error that ends a command as JSON.
fn error_json(error: &anyhow::Error) -> Value {
    document(&name(error), &message(error), Exit::from(error) == Exit::Unknown)
}

/// Returns the name of the SDK's error with the same meaning, wherever `error` comes from.
pub fn name(error: &anyhow::Error) -> String {
    if let Some(failure) = error.downcast_ref::<Failure>() {
        failure.name.to_owned()
    } else if let Some(error) = error.downcast_ref::<Error>() {
        sdk_error_name(error)
    } else {
        error.downcast_ref::<Status>().map_or("Failed", |s| code_name(s.code())).to_owned()
    }
}

/// Returns the error with its causes, without a status whose message they already quote.
pub fn message(error: &anyhow::Error) -> String {
    let mut parts: Vec<String> = Vec::new();
    for cause in error.chain() {
        let quoted = cause.downcast_ref::<Status>().zip(parts.last());
        if !quoted.is_some_and(|(status, before)| before.ends_with(status.message())) {
            parts.push(cause.to_string());
        }
    }
    parts.join(": ")
}

fn document(name: &str, message: &str, is_unknown: bool) -> Value {
    json!({"code": name, "message": message, "outcome_unknown": is_unknown})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_has_the_same_name_wherever_it_comes_from() {
        let status = anyhow::Error::new(Status::unavailable("busy")).context("127.0.0.1:1: busy");
        let missing = anyhow::Error::new(std::io::Error::other("no file")).context("/data");
        for (error, name, exit) in [
            (Error::Unavailable("busy".into()).into(), "Unavailable", Exit::Failed),
            (unavailable("busy"), "Unavailable", Exit::Failed),
            (unavailable("busy").context("node 1"), "Unavailable", Exit::Failed),
            (status, "Unavailable", Exit::Failed),
            (late("busy"), "Deadline", Exit::Failed),
            (unfinished("busy"), "Unknown", Exit::Unknown),
            (refused("no"), "Invalid", Exit::Usage),
            (Error::UnknownKeyspace("no".into()).into(), "UnknownKeyspace", Exit::Usage),
            (Error::Unknown("busy".into()).into(), "Unknown", Exit::Unknown),
            (Error::Closed.into(), "Closed", Exit::Failed),
            (missing, "Failed", Exit::Failed),
        ] {
            let document = error_json(&error);
            assert_eq!((&document["code"], Exit::from(&error)), (&name.into(), exit), "{error:?}");
            assert_eq!(document["outcome_unknown"], exit == Exit::Unknown, "{document}");
            assert!(document["message"].is_string(), "{document}");
        }
    }
}
