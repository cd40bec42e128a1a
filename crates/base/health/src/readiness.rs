//! Reads the readiness of a node from its status.
//!
//! A status reports problems and warnings only as sentences. The texts here are compared with those
//! from nodes of other versions, so they are part of the protocol and must not be reworded.

use holdfast_wire::v1::StatusResponse;

/// The problem of a node whose disk hangs. It has the same text in version 0.3.0.
pub const DISK_HANGS: &str = "the disk is not responding: writes to the journal are stalled";
/// The problem of a node whose logs cannot advance. It has the same text in version 0.3.0.
pub const LOGS_STAND_STILL: &str = "replication is stalled: the journal is full";
/// The beginning of the warning of a node that is unready only because ranges are gaining voters.
const GROWTH: &str = "not ready: ";

/// Whether the node passes its readiness check.
pub fn is_ready(status: &StatusResponse) -> bool {
    status.state == "serving"
        && status.unready.is_empty()
        && !status.warnings.iter().any(|text| is_growth_warning(text))
}

/// Returns the warning of a node that is unready only because ranges are gaining voters.
pub fn growth_warning(reason: &str) -> String {
    format!("{GROWTH}{reason}")
}

pub(crate) fn is_growth_warning(text: &str) -> bool {
    text.starts_with(GROWTH)
}
