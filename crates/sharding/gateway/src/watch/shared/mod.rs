//! One source per range for all equal watches of a node.
//!
//! A watch without an equal has its own arms. Each further one subscribes to a *topic*, which has a
//! *feed* for every range: an arm, a task that reads it, and a short log of its revisions. The
//! subscription keeps only a position in each feed.
//!
//! A feed advances with its fastest reader. A reader whose position is not in the log, because it
//! is slow or resumes from an old token, gets another feed. Feeds merge when their logs meet.
//!
//! Invariants:
//! * A reader gets every revision after its position once and in order, whichever feeds it uses.
//! * Nothing that others wait for runs in the stream of a watch, since that may never be polled.
//! * Feeds read as the cluster itself. Each subscription checks its own caller for every item, by
//!   rules that are at least as recent as those of the node that sent the item.

mod feed;
mod joining;
mod pump;
mod subscription;
#[cfg(test)]
mod tests;
mod topic;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Weak};

use holdfast_env::lock::Mutex;
use holdfast_replica::MemorySlots;
use tokio::sync::Semaphore;

use super::{Question, WatchService};
use crate::permissions::AllowedBy;
use crate::types::{Call, Watch};
pub(super) use joining::subscribe;
use topic::{Topic, TopicKey};

/// The cluster version from which forwarded watches report the revision of the users.
pub(super) const SHARING_VERSION: u32 = 6;
/// Bytes of events that all feeds of a node keep for readers other than their fastest.
const NODE_LOG_BYTES_MAX: usize = 64 << 20;

/// The watches of a node that others can share with.
pub(crate) struct Sharing {
    /// The number of open watches by fingerprint. Watches open and close on all threads.
    counts: Mutex<BTreeMap<u64, usize>>,
    topics: Mutex<BTreeMap<TopicKey, Weak<Topic>>>,
    /// A permit for each byte of [`NODE_LOG_BYTES_MAX`].
    log_bytes: Arc<Semaphore>,
    slots: MemorySlots,
}

/// Counts an open watch until it is dropped.
pub(super) struct Counted {
    sharing: Arc<Sharing>,
    fingerprint: u64,
    /// Whether another watch of the same keys was open.
    pub has_equal: bool,
}

impl Default for Sharing {
    fn default() -> Self {
        Self {
            counts: Mutex::default(),
            topics: Mutex::default(),
            log_bytes: Arc::new(Semaphore::new(NODE_LOG_BYTES_MAX)),
            slots: MemorySlots::default(),
        }
    }
}

impl Counted {
    pub fn new(sharing: &Arc<Sharing>, fingerprint: u64) -> Self {
        let mut counts = sharing.counts.lock();
        let count = counts.entry(fingerprint).or_default();
        *count += 1;
        Self { sharing: sharing.clone(), fingerprint, has_equal: *count > 1 }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.sharing.counts.lock().entry(self.fingerprint) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// Whether a watch accepts any source, and the rules of the cluster alone decide what it may see.
pub(super) fn may_share(
    service: &WatchService,
    call: &Call,
    request: &Watch,
    question: &Question,
) -> bool {
    let (topology, who) = (&service.topology, &call.identity);
    // The users themselves come with a watch of the cluster, which must not wait for them.
    let is_special = call.direct || request.range.0 != 0 || who.is_system();
    if is_special || topology.local.version() < SHARING_VERSION {
        return false;
    }
    // Only a replica knows whether such a keyspace has its own users.
    !topology.is_etcd(&request.keyspace)
        || question.begins.iter().all(|begin| {
            topology.voter(begin.part.range).is_some_and(|replica| {
                let interval = &question.filter.interval;
                service.authorizer.allow_watch(&replica, who, interval) == Ok(AllowedBy::Cluster)
            })
        })
}
