//! Shared watches: equal watches on one node read each range (shard) only once.
//!
//! Watches are *equal* if they have the same keyspace, keys and options. The first such watch has
//! its own `RangeWatcher`s, each of which streams the events of one range. Further ones share
//! watchers.
//!
//! Terms:
//! * A *topic* is everything that equal watches share.
//! * A *buffer* is a short log of one range's recent revisions, which a writer task fills from a
//!   watcher. A topic has at least one per range.
//! * A *subscription* is one watch in a topic. Its position in a buffer is a *reader*.
//!
//! Example: A and B subscribe at revision 40, and read the same buffer. B's client stops reading.
//! The buffer advances with its fastest reader, A, and eventually evicts revision 41. When B reads
//! again, its position is no longer in the log, so it gets a second buffer that starts at 41. A
//! watch that resumes at an old revision does the same. When the logs of the two buffers meet, they
//! merge.
//!
//! Invariants:
//! * A reader gets every revision after its position once and in order, whichever buffers it uses.
//! * No shared work runs in the stream of a watch, because that stream may never be polled.
//! * Buffers read with the cluster's own identity. Each subscription authorizes its own caller for
//!   every item, by *rules* (users and permissions) that are at least as recent as those of the
//!   node that sent the item.

mod event_buffer;
mod joining;
mod subscription;
#[cfg(test)]
mod tests;
mod topic;
mod writer;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Weak};

use holdfast_env::lock::Mutex;
use holdfast_replica::MemorySlots;
use tokio::sync::Semaphore;

use super::{CheckedWatch, WatchService};
use crate::permissions::AllowedBy;
use crate::types::{CallContext, Watch};
pub(super) use joining::subscribe;
use topic::{Topic, TopicKey};

/// The cluster version (feature level) from which watches that another node serves report which
/// revision of the access rules the sending node has, as the last invariant above requires.
pub(super) const SHARING_VERSION: u32 = 6;
/// Bytes of events that all buffers of a node keep for readers other than their fastest.
const NODE_LOG_BYTES_MAX: usize = 64 << 20;

/// The open watches and topics of a node.
pub(crate) struct SharedWatches {
    /// The number of open watches by fingerprint, a hash of the request. Watches open and close on
    /// all threads.
    counts: Mutex<BTreeMap<u64, usize>>,
    topics: Mutex<BTreeMap<TopicKey, Weak<Topic>>>,
    /// A permit for each byte of [`NODE_LOG_BYTES_MAX`].
    log_bytes: Arc<Semaphore>,
    /// Limits how many large batches of events are copied at a time.
    slots: MemorySlots,
}

/// Counts an open watch until it is dropped.
pub(super) struct WatchRegistration {
    sharing: Arc<SharedWatches>,
    fingerprint: u64,
    /// Whether another watch of the same keys was open.
    pub has_equal: bool,
}

impl Default for SharedWatches {
    fn default() -> Self {
        Self {
            counts: Mutex::default(),
            topics: Mutex::default(),
            log_bytes: Arc::new(Semaphore::new(NODE_LOG_BYTES_MAX)),
            slots: MemorySlots::default(),
        }
    }
}

impl WatchRegistration {
    pub fn new(sharing: &Arc<SharedWatches>, fingerprint: u64) -> Self {
        let mut counts = sharing.counts.lock();
        let count = counts.entry(fingerprint).or_default();
        *count += 1;
        Self { sharing: sharing.clone(), fingerprint, has_equal: *count > 1 }
    }
}

impl Drop for WatchRegistration {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.sharing.counts.lock().entry(self.fingerprint) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// Whether a watch may use shared buffers. It must allow forwarding to other nodes (`direct`
/// forbids that) and not be restricted to one range. Only the cluster's access rules may apply to
/// it.
pub(super) fn may_share(
    service: &WatchService,
    call: &CallContext,
    request: &Watch,
    checked: &CheckedWatch,
) -> bool {
    let (topology, who) = (&service.topology, &call.identity);
    // Users and roles are themselves loaded by a system watch, which must not wait for them.
    let is_special = call.direct || request.range.0 != 0 || who.is_system();
    if is_special || topology.local.version() < SHARING_VERSION {
        return false;
    }
    // An etcd keyspace may have its own users, and only its replicas know that.
    !topology.is_etcd(&request.keyspace)
        || checked.starts.iter().all(|range_start| {
            topology.local_voter(range_start.range_span.range).is_some_and(|replica| {
                let interval = &checked.filter.interval;
                service.authorizer.allow_watch(&replica, who, interval) == Ok(AllowedBy::Cluster)
            })
        })
}
