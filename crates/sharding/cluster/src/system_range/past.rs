//! Reads the records of the system range (range 0) as of an earlier revision, from a replica on
//! this node.
//!
//! Range 0 is the shard that stores the cluster's metadata, and `Records` is all of it, decoded.

use holdfast_gateway::api::ApiError;
use holdfast_kv::{At, Reader, ScanRequest};
use holdfast_model::Revision;

use super::layout::{PREFIX, Records};

/// The first key after all that begin with [`PREFIX`].
const PREFIX_END: &[u8] = b"sys0";

/// Returns the records at `revision`, which the replica has applied. Blocks for the disk.
pub(crate) fn records_at(reader: &Reader, revision: Revision) -> Result<Records, ApiError> {
    let mut records = Records { revision: revision.0, ..Records::default() };
    let mut request =
        ScanRequest { at: At::Revision(revision), ..ScanRequest::new(PREFIX, PREFIX_END) };
    loop {
        let page = reader.scan(&request).map_err(|error| {
            ApiError::NotReady(format!("cannot read the system range (range 0): {error}"))
        })?;
        for entry in page.entries {
            records
                .set(&entry.key, Some(&entry.value), entry.revision.0)
                .map_err(|error| ApiError::Internal(error.to_string()))?;
        }
        match page.resume {
            Some(start) => request.start = start,
            None => return Ok(records),
        }
    }
}
