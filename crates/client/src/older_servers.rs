//! Explains the errors with which servers before version 0.4.0 reject later features.
//!
//! Such a server skips the fields that it does not know. It therefore reports a compare without a
//! target, a step without an operation, or the TTL of 0 that accompanies an initial TTL.

use crate::error::Error;

/// The ends of those reports. They are fixed, because these servers have been released.
const REPORTS: [&str; 3] = ["has no target", "has no operation", "ms, got 0 ms"];

/// Converts the error of a request that has a condition on a prefix, an initial TTL, or an
/// increment step with a TTL. Errors with other causes stay as they are.
pub(crate) fn explain(error: Error) -> Error {
    match error {
        Error::Invalid(text) if REPORTS.iter().any(|report| text.ends_with(report)) => {
            let text = "conditions on a prefix, initial TTLs, and increments with a TTL in a \
                        transaction or batch require version 0.4.0; upgrade the cluster";
            Error::Unimplemented(text.to_owned())
        }
        error => error,
    }
}
