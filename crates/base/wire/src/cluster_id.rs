//! The gRPC metadata that identifies the cluster for which a request is meant.
//!
//! A client connects to the addresses that nodes advertise, and a node of another cluster may
//! listen at one of them. So a client that knows its cluster id sends it with every request. A node
//! of another cluster rejects such a request before any other check, and returns its own cluster id
//! in the metadata of the error.
//!
//! Nodes of earlier releases ignore the metadata. A client therefore begins a connection by
//! requesting the cluster map with the id [`NO_CLUSTER`]. Every node either rejects that or returns
//! its map, and both responses contain its cluster id.

use holdfast_model::ClusterId;
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

/// The metadata key. Its value is a cluster id as 32 hexadecimal digits.
pub const KEY: &str = "holdfast-cluster-id";
/// The id that no cluster has.
pub const NO_CLUSTER: ClusterId = ClusterId(0);
/// Length of a value.
const DIGITS: usize = 32;

/// Returns the metadata value for `cluster`.
pub fn value(cluster: ClusterId) -> AsciiMetadataValue {
    let value = AsciiMetadataValue::try_from(cluster.to_string());
    value.unwrap_or_else(|_| unreachable!("hexadecimal digits are valid metadata"))
}

/// Parses a metadata value; `None` if it is malformed.
pub fn parse(value: &[u8]) -> Option<ClusterId> {
    let digits: &[u8; DIGITS] = value.try_into().ok()?;
    let append =
        |id: u128, digit: &u8| Some(id << 4 | u128::from(char::from(*digit).to_digit(16)?));
    digits.iter().try_fold(0, append).map(ClusterId)
}

/// Returns the cluster of a node that has refused a request because it was meant for another one.
pub fn of_refusal(status: &Status) -> Option<ClusterId> {
    parse(status.metadata().get(KEY)?.as_bytes())
}

/// Describes a node of the cluster `found` that was reached instead of one of `wanted`.
pub fn mismatch(found: ClusterId, wanted: ClusterId) -> String {
    format!(
        "the node belongs to cluster {found}, not to cluster {wanted}; check the endpoints and the \
         nodes' advertise.client"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_exactly_32_hexadecimal_digits() {
        for cluster in [NO_CLUSTER, ClusterId(0xab), ClusterId(u128::MAX)] {
            assert_eq!(parse(value(cluster).as_bytes()), Some(cluster));
        }
        let signed = format!("+{}", "0".repeat(31));
        for malformed in ["", "ab", &"0".repeat(33), &"g".repeat(32), &signed] {
            assert_eq!(parse(malformed.as_bytes()), None, "{malformed}");
        }
    }
}
