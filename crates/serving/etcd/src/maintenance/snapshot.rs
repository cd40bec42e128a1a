//! Streams a snapshot of a keyspace: a file that `etcdutl` can restore, in *blobs* (chunks), and
//! then its SHA-256.
//!
//! The keys are read twice at one revision. The first pass builds the index that fixes the size of
//! the file, before the response starts. The second pass reads the values as they are sent, so a
//! client that does not read blocks only its own stream.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use holdfast_etcdfile::{Batch, Index, Step, WriteError, Writer};
use holdfast_gateway::api::ApiError;
use holdfast_runtime::account::Charge;
use holdfast_runtime::request::{RequestId, contained};
use holdfast_runtime::thread;
use holdfast_wire::etcd::etcdserverpb::SnapshotResponse;
use holdfast_wire::v1::{EtcdAuth, SavedLease};
use tokio::sync::oneshot;
use tonic::Status;

use super::state::{PART_BYTES, SnapshotReader};
use crate::call::{RequestContext, RequestError, Service};

/// Size of a blob, bytes: the same as in etcd.
const BLOB_BYTES: usize = 32 * 1_024;
/// Memory that a snapshot is charged for its buffers. This also limits the number of snapshots.
const BUFFER_BYTES: usize = 8 << 20;
/// Part of the node's memory budget for incoming requests that snapshots must leave free.
const HEADROOM_BYTES: usize = 4 << 20;
/// Estimated memory of a lease and its record, bytes.
const LEASE_BYTES: usize = 160;

/// A snapshot that is being sent.
struct Snapshot {
    /// Reads the keyspace at the snapshot's revision.
    state: SnapshotReader,
    /// Encodes the file, and requests values as it needs them.
    writer: Writer,
    /// The limits on the values that are requested at once.
    batch: Batch,
    /// The bytes that the writer has produced and that have not been sent.
    unsent: Bytes,
    version: String,
    _memory: SnapshotMemory,
}

/// Returns the blobs of a snapshot of the requested keyspace. Its memory is charged to `budget`,
/// the node's budget for incoming requests.
///
/// # Errors
/// Fails if the keys, leases or users cannot be read, or the index does not fit into memory.
pub(super) async fn snapshot(
    service: Service,
    context: RequestContext,
    budget: Charge,
    version: String,
) -> Result<BoxStream<'static, Result<SnapshotResponse, Status>>, RequestError> {
    let keys_max = service.gateway.limits().transaction_operations_max;
    let mut memory = SnapshotMemory::new(budget)?;
    let (mut state, mut keys) = SnapshotReader::begin(service, context).await?;
    // Leases and users have no history, so they are read as soon after the revision as possible.
    let auth = state.auth().await?;
    let leases = state.leases().await?;
    let mut index = Index::new(state.revision());
    loop {
        keys.iter().try_for_each(|key| index.add(key)).map_err(inconsistent_keys)?;
        let index_bytes = usize::try_from(index.memory_bytes()).unwrap_or(usize::MAX);
        memory.grow_to(index_bytes.saturating_add(leases.len() * LEASE_BYTES))?;
        let Some(more) = state.next_keys().await? else { break };
        keys = more;
    }
    let (writer, memory) = lay_out(index, leases, auth, memory).await?;
    let batch = Batch { keys_max, bytes_max: PART_BYTES as usize };
    let unsent = Bytes::new();
    let snapshot = Snapshot { state, writer, batch, unsent, version, _memory: memory };
    let blobs = stream::unfold(Some(Box::new(snapshot)), |snapshot| async move {
        let mut snapshot = snapshot?;
        match snapshot.blob().await {
            Ok(blob) => blob.map(|blob| (Ok(blob), Some(snapshot))),
            Err(failure) => Some((Err(Status::from(failure)), None)),
        }
    });
    Ok(blobs.boxed())
}

/// Plans the pages of the file on a separate thread. Sorting millions of keys on the current one
/// would stall the replicas that run there. The memory that each snapshot reserves bounds the
/// number of threads.
async fn lay_out(
    index: Index,
    leases: Vec<SavedLease>,
    auth: EtcdAuth,
    memory: SnapshotMemory,
) -> Result<(Writer, SnapshotMemory), ApiError> {
    let (sender, receiver) = oneshot::channel();
    let failed = |error| ApiError::Internal(format!("cannot lay out the snapshot: {error}"));
    let request = RequestId::current_or_new();
    // The thread owns the reservation, because it keeps the index even if the request is canceled.
    let work = move || (index.finish(&leases, &auth), memory);
    // `contained` turns a panic into an error of this request.
    thread("snapshot", move || drop(sender.send(contained(request, work))))
        .map_err(|error| failed(error.to_string()))?;
    let finished = receiver.await.map_err(|error| failed(error.to_string()))?;
    let (writer, memory) = finished.map_err(|error| failed(error.to_string()))?;
    Ok((writer.map_err(inconsistent_keys)?, memory))
}

impl Snapshot {
    /// Returns the next blob; `None` after the last one.
    async fn blob(&mut self) -> Result<Option<SnapshotResponse>, RequestError> {
        while self.unsent.is_empty() {
            match self.writer.step(self.batch) {
                Step::Fetch(wanted) => {
                    let values = self.state.values(&wanted).await?;
                    self.writer.supply(values).map_err(inconsistent_keys)?;
                }
                Step::Write(bytes) => self.unsent = bytes,
                Step::Done => return Ok(None),
            }
        }
        let blob = self.unsent.split_to(self.unsent.len().min(BLOB_BYTES));
        let remaining_bytes = self.writer.remaining_bytes() + self.unsent.len() as u64;
        // Like etcd's, it has no header.
        let version = self.version.clone();
        Ok(Some(SnapshotResponse { header: None, remaining_bytes, blob, version }))
    }
}

/// A snapshot's share of `admission.node_bytes_max`, which is returned when this is dropped.
struct SnapshotMemory(Charge);

impl SnapshotMemory {
    fn new(charge: Charge) -> Result<Self, ApiError> {
        let mut memory = Self(charge);
        memory.grow_to(0)?;
        Ok(memory)
    }

    /// Takes the memory of the buffers and of an index of `index_bytes`.
    fn grow_to(&mut self, index_bytes: usize) -> Result<(), ApiError> {
        let bytes = index_bytes.saturating_add(BUFFER_BYTES);
        if bytes <= self.0.bytes() {
            return Ok(());
        }
        // etcd's clients would show `Overloaded` only as "too many requests".
        self.0.try_grow(bytes - self.0.bytes() + HEADROOM_BYTES).map_err(|_| {
            ApiError::FailedPrecondition(format!(
                "the snapshot needs at least {} MiB of memory, which is more than its keyspace \
                 has left of admission.node_bytes_max on this node; use `holdfast etcd export`, \
                 wait for other snapshots to finish, or raise the limit",
                bytes.div_ceil(1 << 20)
            ))
        })?;
        self.0.resize(bytes);
        Ok(())
    }
}

/// Reports keys that contradict each other although they were read at one revision.
fn inconsistent_keys(error: WriteError) -> ApiError {
    ApiError::Internal(error.to_string())
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::account::{Accounts, MemoryLimits, MemoryPool};

    use super::*;

    #[test]
    fn index_beyond_the_budget_refers_to_export_and_leaves_room_for_requests() {
        // A keyspace gets 7/9 of the limit.
        let accounts = Accounts::new(MemoryLimits::uniform(27 << 20));
        let charge = || accounts.charge_of_request(MemoryPool::Requests);
        let mut memory = SnapshotMemory::new(charge()).unwrap();
        memory.grow_to(9 << 20).unwrap();
        let refused = crate::error_of(&memory.grow_to((9 << 20) + 1).unwrap_err());
        assert!(refused.message().contains("`holdfast etcd export`"), "{refused:?}");
        assert!(SnapshotMemory::new(charge()).is_err());
        charge().try_grow(HEADROOM_BYTES).unwrap();
        drop(memory);
        assert!(SnapshotMemory::new(charge()).is_ok());
    }
}
