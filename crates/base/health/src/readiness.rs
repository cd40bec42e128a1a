//! Reads the readiness of a node from its status.
//!
//! A status reports problems and warnings only as sentences. The texts here are compared with those
//! from nodes of other versions, so they are part of the protocol and must not be reworded.

use holdfast_wire::v1::StatusResponse;

/// The problem of a node whose disk hangs. The *journal* is the node's write-ahead log.
pub const DISK_HANGS: &str = "the disk is not responding: writes to the journal are stalled";

/// Whether the node passes its readiness check. `unready` lists the reasons why it does not. One
/// more reason is reported among the warnings instead, as the *growth warning*: ranges (shards) are
/// still adding voters.
pub fn is_ready(status: &StatusResponse) -> bool {
    status.state == "serving"
        && status.unready.is_empty()
        && !status.warnings.iter().any(|text| status.is_growth_warning(text))
}
