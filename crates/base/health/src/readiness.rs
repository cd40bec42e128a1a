//! The readiness of a node, as its status reports it.

use holdfast_wire::v1::StatusResponse;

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
