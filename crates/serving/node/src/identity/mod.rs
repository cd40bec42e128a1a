//! The persistent identity of this node, and its records of its peers.
//!
//! Raft assumes that a node never forgets what it has acknowledged. A node whose data directory was
//! wiped or rolled back cannot notice that itself, so its peers must. They compare:
//! * The *store id*, a random number that identifies a data directory.
//! * The *starts*. Each run of the process increments the *boot counter* and draws a random *boot
//!   id*.
//! * The *journal end*, the position up to which the node's write-ahead log is durable.
//!
//! For example, a peer has seen start 7 of node 2, and has seen its journal end reach 900. Node 2
//! is restored from a volume snapshot, and reports that start 8 began at 850. The peer refuses it.
//! Nodes also pass their records on in handshakes, so a node can know of a start second-hand.
//!
//! Owns: the store id, starts, cluster id and node id of the data directory; the same of every
//! known peer, with its journal end; the rule by which a wiped or rolled-back peer is refused.
//! Must never know: sockets, the cluster map.
//! Invariants:
//! * The boot counter and the list of starts are on disk before anything is sent to a peer.
//! * Everything a peer can later be refused for is on disk before the peer is accepted. Later
//!   positions of its journal are kept in memory at once, and on disk by
//!   [`Identity::persist_journal_ends`].
//! * The record of a node only advances: by a handshake with the node, or by a peer's report.
//!
//! Source: the file format is in `sealed.rs`.

mod clones;
mod fence;
mod rollback;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use holdfast_env::lock::Mutex;
use holdfast_env::{Disk, Entropy};
use holdfast_model::{ClusterId, NodeId, StoreId};
use holdfast_wire::peer::v1::RecoveryRecord;
use holdfast_wire::system::v1::{Identity as Record, KnownNode, Start};

use crate::sealed::{self, Kind, SealedError};

pub(crate) use clones::UnverifiedStart;
pub use fence::Fence;

/// Maximum number of second-hand node records that are accepted from one handshake.
const PEER_RECORDS_MAX: usize = 4_096;
/// Number of latest starts that a node reports. A peer that knows none of them still compares
/// journal positions.
const STARTS_MAX: usize = 32;

/// The identity and history that a peer reports in a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedIdentity {
    pub node: NodeId,
    pub store: StoreId,
    /// The number of its starts.
    pub boot_counter: u64,
    /// A random number drawn at its start.
    pub boot_id: u64,
    pub peer_address: String,
    /// Its latest starts, oldest first; empty if the node does not report them.
    pub starts: Vec<Start>,
}

/// The durable end of a peer's journal, which the peer reports with everything it sends.
#[derive(Clone, Debug, Default)]
pub struct JournalEndTracker(Arc<AtomicU64>);

impl JournalEndTracker {
    /// Records a position; an older one, or 0 for none, changes nothing.
    pub fn note(&self, journal_end: u64) {
        if journal_end > self.0.load(Ordering::Relaxed) {
            self.0.fetch_max(journal_end, Ordering::Relaxed);
        }
    }
}

/// The reason why nothing is exchanged with a peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// A known node id now has another data directory.
    #[error(
        "node {} has a different data directory than before: its data was lost or replaced; if the \
         previous directory still exists, start the node with it; otherwise the cluster continues \
         without the node",
        .0.0
    )]
    Wiped(NodeId),
    /// The directory is older than when the node was last seen.
    #[error(
        "node {} reports start number {given}, but start number {known} was already seen: its disk \
         was rolled back; the cluster continues without it; keep the data directory, and if a \
         newer one still exists, start the node with that one",
        .node.0
    )]
    RolledBack {
        node: NodeId,
        /// The boot counter that the peer reports.
        given: u64,
        /// The highest counter seen.
        known: u64,
    },
    /// The directory has no record of a start that other nodes have seen.
    #[error(
        "node {} has no record of its start number {start}, which other nodes have seen: its disk \
         was rolled back; the cluster continues without it; keep the data directory, and if a \
         newer one still exists, start the node with that one",
        .node.0
    )]
    MissingStart {
        node: NodeId,
        /// The boot counter of that start.
        start: u64,
    },
    /// The journal lacks records that were durable earlier.
    #[error(
        "node {} started with a journal that ends at record {given}, but it previously had {known} \
         records: its disk was rolled back, possibly to a snapshot; the cluster continues without \
         it; keep the data directory, and if a newer one still exists, start the node with that \
         one",
        .node.0
    )]
    JournalBehind {
        node: NodeId,
        /// The reported journal end.
        given: u64,
        /// The highest journal end seen before.
        known: u64,
    },
    /// The directory lacks what the node did at another address.
    #[error(
        "node {} last ran at {address}, and this data directory lacks what it did there: either \
         one of the two directories is a copy, or its disk was rolled back; keep both, and choose \
         the one whose data is to continue",
        .node.0
    )]
    RanElsewhere {
        node: NodeId,
        /// The peer address of its latest known start.
        address: String,
    },
    /// The node is a copy, or has run together with one.
    #[error(
        "node {} was started from a copy of the cluster's data: the original of node {} is at \
         {address}; to clone a cluster, restore a backup into a new one",
        .node.0,
        .original.0
    )]
    Copied {
        /// The refused node.
        node: NodeId,
        /// The node that exists twice.
        original: NodeId,
        /// The peer address of the original.
        address: String,
    },
    /// The peer and this node belong to different copies of one cluster. Neither has to stop.
    #[error(
        "node {} at {address} and this node belong to different copies of the cluster, and ignore \
         each other; stop the nodes that run on copied data directories",
        .node.0
    )]
    Diverged { node: NodeId, address: String },
    /// The previous start of the peer may still run. Try again.
    #[error("another process is still connected as node {}", .0.0)]
    StillConnected(NodeId),
    /// This directory belongs to a cluster already.
    #[error("this node belongs to cluster {0}")]
    AlreadyMember(ClusterId),
    /// The identity cannot be written.
    #[error("cannot save the node's identity: {0}")]
    Storage(String),
}

impl IdentityError {
    /// Returns the node that this error excludes from the cluster, if there is one.
    pub fn refused_node(&self) -> Option<NodeId> {
        match self {
            Self::Wiped(node)
            | Self::RolledBack { node, .. }
            | Self::MissingStart { node, .. }
            | Self::RanElsewhere { node, .. }
            | Self::Copied { node, .. }
            | Self::JournalBehind { node, .. } => Some(*node),
            Self::Diverged { .. }
            | Self::StillConnected(_)
            | Self::AlreadyMember(_)
            | Self::Storage(_) => None,
        }
    }
}

/// The identity of a data directory, shared by all components that talk to other nodes.
#[derive(Debug)]
pub struct Identity {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    // Reactors read it all the time, so it is never held while waiting for the disk.
    record: Mutex<Record>,
    // Held across a write of the file, so that writes do not overtake each other on disk.
    saving: Mutex<()>,
    boot_id: u64,
    /// By node: the boot id of the connected start, and the durable end of its journal.
    journal_ends: Mutex<BTreeMap<NodeId, (u64, JournalEndTracker)>>,
    fence: Fence,
    /// The peer address of this start, once the cluster is known to have it too.
    confirmed_address: OnceLock<String>,
}

impl Identity {
    /// Reads or creates the identity of `dir` and raises its boot counter, durably.
    ///
    /// # Errors
    /// [`SealedError`]: the node must not start.
    pub fn open(
        disk: Arc<dyn Disk>,
        entropy: &dyn Entropy,
        dir: PathBuf,
    ) -> Result<Self, SealedError> {
        let mut record: Record = match sealed::load(&*disk, &dir, Kind::Identity)? {
            Some(record) => record,
            None => Record {
                store_id: StoreId(entropy.u128()).to_bytes().to_vec().into(),
                ..Record::default()
            },
        };
        let fence = Fence::open(&*disk, &dir)?;
        record.boot_counter += 1;
        sealed::store(&*disk, &dir, Kind::Identity, &record)?;
        let record = Mutex::new(record);
        let journal_ends = Mutex::default();
        let saving = Mutex::default();
        let confirmed_address = OnceLock::new();
        Ok(Self {
            disk,
            dir,
            record,
            saving,
            boot_id: entropy.u64(),
            journal_ends,
            fence,
            confirmed_address,
        })
    }

    /// Returns the nodes that disaster recoveries have declared lost, and the ranges that are
    /// isolated.
    pub fn fence(&self) -> &Fence {
        &self.fence
    }

    /// Replaces the record of recoveries, durably. Blocks for two syncs.
    ///
    /// # Errors
    /// [`SealedError::Io`]: the old record stays in effect; try again.
    pub fn store_fence(&self, record: RecoveryRecord) -> Result<(), SealedError> {
        let _saving = self.saving.lock();
        self.fence.store(&*self.disk, &self.dir, record)
    }

    /// Stores, durably, where the node's journal ended when this start opened it. Must be called
    /// before the node is introduced to any other. `is_intact` is false if corruption has cost the
    /// journal its end. Positions from before this start then cannot be compared with later ones.
    ///
    /// # Errors
    /// [`IdentityError::Storage`]: the node must not start.
    pub fn journal_opened(&self, journal_end: u64, is_intact: bool) -> Result<(), IdentityError> {
        self.change(|mut next| {
            let boot_counter = next.boot_counter;
            let line = next.starts.last().filter(|_| is_intact).map_or(boot_counter, |s| s.line);
            next.starts.push(Start { boot_counter, boot_id: self.boot_id, line, journal_end });
            let surplus = next.starts.len().saturating_sub(STARTS_MAX);
            next.starts.drain(..surplus);
            Ok(Some(next))
        })
    }

    /// Returns the latest starts on this directory, oldest first.
    pub fn starts(&self) -> Vec<Start> {
        self.record.lock().starts.clone()
    }

    /// The store id of the directory.
    pub fn store_id(&self) -> StoreId {
        StoreId::from_bytes(&self.record.lock().store_id).unwrap_or_default()
    }

    /// Returns the number of the node's starts on this directory, this one included.
    pub fn boot_counter(&self) -> u64 {
        self.record.lock().boot_counter
    }

    /// Returns the random number of this start. A disk that was rolled back by one start reaches
    /// the same counter again, but has another number.
    pub fn boot_id(&self) -> u64 {
        self.boot_id
    }

    /// Cluster and node id; `None` while the directory belongs to no cluster.
    pub fn membership(&self) -> Option<(ClusterId, NodeId)> {
        let record = self.record.lock();
        let cluster = ClusterId::from_bytes(&record.cluster_id)?;
        Some((cluster, NodeId(record.node_id)))
    }

    /// Makes the directory that of `node` in `cluster`, durably. Repeating this changes nothing.
    ///
    /// # Errors
    /// [`IdentityError::AlreadyMember`] if it has another identity already.
    pub fn join(&self, cluster: ClusterId, node: NodeId) -> Result<(), IdentityError> {
        self.change(|mut next| {
            if let Some(known) = ClusterId::from_bytes(&next.cluster_id) {
                let same = known == cluster && next.node_id == node.0;
                return if same { Ok(None) } else { Err(IdentityError::AlreadyMember(known)) };
            }
            next.cluster_id = cluster.to_bytes().to_vec().into();
            next.node_id = node.0;
            Ok(Some(next))
        })
    }

    /// Checks a peer against what is known of it, and this node against `peer_records`, the peer's
    /// records of other nodes. Stores the peer and those records, durably. Blocks for a sync if
    /// that changed anything.
    ///
    /// # Errors
    /// [`IdentityError`]: exchange nothing with the peer. If [`IdentityError::refused_node`] names
    /// this node, it must not exchange anything with any node.
    pub fn admit_peer(
        &self,
        peer: &ReportedIdentity,
        peer_records: &[KnownNode],
    ) -> Result<(), IdentityError> {
        self.change(|record| {
            let known = self.records_after_handshake(&record, peer, peer_records)?;
            Ok(known.map(|known| Record { known, ..record }))
        })
    }

    /// Returns the records of other nodes after a handshake; `None` if nothing has changed.
    fn records_after_handshake(
        &self,
        record: &Record,
        peer: &ReportedIdentity,
        peer_records: &[KnownNode],
    ) -> Result<Option<Vec<KnownNode>>, IdentityError> {
        if let Some(rollback_evidence) = self.rollback_evidence(record, peer, peer_records)? {
            return Err(rollback_evidence);
        }
        let others = peer_records.iter().take(PEER_RECORDS_MAX);
        let others = others.filter(|k| ![0, record.node_id, peer.node.0].contains(&k.node_id));
        let others: Vec<_> = others.filter(|other| !self.note_if_connected(other)).collect();
        let remembered = self.current_records(record);
        let mut known = remembered.clone();
        match known.iter_mut().find(|k| k.node_id == peer.node.0) {
            Some(old) => *old = peer.to_known_node(Some(old)),
            None => known.push(peer.to_known_node(None)),
        }
        others.into_iter().for_each(|other| rollback::merge_peer_record(&mut known, other));
        Ok((known != remembered).then_some(known))
    }

    /// Whether this node itself is connected to the start that `other` describes. The position in
    /// `other` is then recorded with those that arrive directly, and needs no sync.
    fn note_if_connected(&self, other: &KnownNode) -> bool {
        let heard = self.journal_ends.lock();
        let heard = heard.get(&NodeId(other.node_id)).filter(|(id, _)| *id == other.boot_id);
        heard.inspect(|(_, end)| end.note(other.journal_end)).is_some()
    }

    /// Returns the records of other nodes, with the journal ends reported since they were stored.
    fn current_records(&self, record: &Record) -> Vec<KnownNode> {
        let heard = self.journal_ends.lock();
        let mut known = record.known.clone();
        for node in &mut known {
            let heard = heard.get(&NodeId(node.node_id)).filter(|(id, _)| *id == node.boot_id);
            let end = heard.map_or(0, |(_, end)| end.0.load(Ordering::Relaxed));
            node.journal_end = node.journal_end.max(end);
        }
        known
    }

    /// Returns the cell that tracks the journal end of `node` in the start with `boot_id`. If that
    /// start has not passed a handshake, the cell is a dummy: its positions must not replace the
    /// record that the start has yet to be checked against.
    pub fn track_journal_end(&self, node: NodeId, boot_id: u64) -> JournalEndTracker {
        let is_on_record = |known: &KnownNode| known.node_id == node.0 && known.boot_id == boot_id;
        if !self.record.lock().known.iter().any(is_on_record) {
            return JournalEndTracker::default();
        }
        let mut heard = self.journal_ends.lock();
        let entry = heard.entry(node).or_insert_with(|| (boot_id, JournalEndTracker::default()));
        if entry.0 != boot_id {
            *entry = (boot_id, JournalEndTracker::default());
        }
        entry.1.clone()
    }

    /// Stores, durably, the journal ends that peers have reported since the last call. Blocks for a
    /// sync if any has changed.
    ///
    /// # Errors
    /// [`IdentityError::Storage`]: try again.
    pub fn persist_journal_ends(&self) -> Result<(), IdentityError> {
        self.change(|record| {
            let known = self.current_records(&record);
            Ok((known != record.known).then_some(Record { known, ..record }))
        })
    }

    /// Returns the latest start of every known node, with the durable end of its journal.
    pub fn known_nodes(&self) -> Vec<KnownNode> {
        self.current_records(&self.record.lock())
    }

    /// Returns why this directory must not be used, if it was refused.
    pub fn refusal(&self) -> Option<String> {
        let refusal = self.record.lock().refusal.clone();
        (!refusal.is_empty()).then_some(refusal)
    }

    /// Stores, durably, that this directory must not be used until an operator clears the refusal.
    /// Blocks for a sync.
    ///
    /// # Errors
    /// [`IdentityError::Storage`]: the next start has to be refused by another node again.
    pub fn refuse(&self, reason: &str) -> Result<(), IdentityError> {
        self.change(|record| Ok(Some(Record { refusal: reason.to_owned(), ..record })))
    }

    /// Whether exactly this start of `node` is on record.
    pub fn has_start(&self, node: NodeId, store: &[u8], boot_id: u64) -> bool {
        let record = self.record.lock();
        let mut known = record.known.iter();
        known.any(|k| k.node_id == node.0 && k.store_id == store && k.boot_id == boot_id)
    }

    /// Returns the peer addresses of all known nodes.
    pub fn known_addresses(&self) -> Vec<(NodeId, String)> {
        let record = self.record.lock();
        record.known.iter().map(|k| (NodeId(k.node_id), k.peer_address.clone())).collect()
    }

    /// Replaces the record by the result of `change`, on disk first; `None` leaves it.
    fn change(
        &self,
        change: impl FnOnce(Record) -> Result<Option<Record>, IdentityError>,
    ) -> Result<(), IdentityError> {
        let _saving = self.saving.lock();
        let record = self.record.lock().clone();
        let Some(next) = change(record.clone())? else { return Ok(()) };
        assert_valid_change(&record, &next);
        sealed::store(&*self.disk, &self.dir, Kind::Identity, &next)
            .map_err(|e| IdentityError::Storage(e.to_string()))?;
        *self.record.lock() = next;
        Ok(())
    }
}

/// Asserts that a change keeps what peers recognize this node by, and what it recognizes them by.
fn assert_valid_change(record: &Record, next: &Record) {
    assert_eq!(next.store_id, record.store_id, "a directory keeps its store id");
    assert_eq!(next.boot_counter, record.boot_counter, "only a start raises the boot counter");
    let membership = |of: &Record| ClusterId::from_bytes(&of.cluster_id).zip(Some(of.node_id));
    let is_kept = membership(record).is_none_or(|joined| membership(next) == Some(joined));
    assert!(is_kept, "a directory keeps its cluster and node id");
    assert!(next.known.len() >= record.known.len(), "no known node is forgotten");
    let is_same = |(old, new): (&KnownNode, &KnownNode)| {
        let is_same_store = old.store_id == new.store_id || holdfast_env::defect!(NODE_ID_REUSED);
        old.node_id == new.node_id && is_same_store
    };
    assert!(record.known.iter().zip(&next.known).all(is_same), "a known node keeps its store id");
}

#[cfg(test)]
mod tests {
    use holdfast_env::sim::{SimDisk, SimEntropy};

    use super::*;

    fn open(disk: &Arc<SimDisk>, seed: u64) -> Identity {
        let disk: Arc<dyn Disk> = disk.clone();
        disk.create_dir_all("/n".as_ref()).unwrap();
        Identity::open(disk, &SimEntropy::new(seed), "/n".into()).unwrap()
    }

    fn peer(store: u128, boot_counter: u64) -> ReportedIdentity {
        ReportedIdentity {
            node: NodeId(2),
            store: StoreId(store),
            boot_counter,
            boot_id: 100 + boot_counter,
            peer_address: "127.0.0.1:1".into(),
            starts: Vec::new(),
        }
    }

    #[test]
    fn the_store_id_stays_and_the_boot_counter_grows_over_restarts() {
        let disk = Arc::new(SimDisk::new());
        let first = open(&disk, 1);
        let second = open(&disk, 2);
        assert_eq!(first.store_id(), second.store_id());
        assert_eq!((first.boot_counter(), second.boot_counter()), (1, 2));
    }

    #[test]
    fn a_node_starts_on_a_disk_that_is_full_to_the_last_byte() {
        let disk = Arc::new(SimDisk::new());
        open(&disk, 1).journal_opened(1, true).unwrap();
        let space = disk.space("/n".as_ref()).unwrap();
        disk.set_capacity(Some(space.total_bytes - space.available_bytes));
        for start in 2..5 {
            let identity = open(&disk, start);
            identity.journal_opened(1, true).unwrap();
            assert_eq!(identity.boot_counter(), start);
        }
    }

    #[test]
    fn a_directory_belongs_to_one_cluster_for_ever() {
        let disk = Arc::new(SimDisk::new());
        let identity = open(&disk, 1);
        assert_eq!(identity.membership(), None);
        identity.join(ClusterId(5), NodeId(1)).unwrap();
        identity.join(ClusterId(5), NodeId(1)).unwrap();
        assert_eq!(
            identity.join(ClusterId(6), NodeId(1)),
            Err(IdentityError::AlreadyMember(ClusterId(5)))
        );
        assert_eq!(
            identity.join(ClusterId(5), NodeId(2)),
            Err(IdentityError::AlreadyMember(ClusterId(5)))
        );
        assert_eq!(open(&disk, 2).membership(), Some((ClusterId(5), NodeId(1))));
    }

    #[test]
    fn a_wiped_or_rolled_back_peer_is_refused_also_after_a_restart() {
        let disk = Arc::new(SimDisk::new());
        open(&disk, 1).admit_peer(&peer(8, 4), &[]).unwrap();
        let identity = open(&disk, 2);
        assert_eq!(identity.admit_peer(&peer(9, 5), &[]), Err(IdentityError::Wiped(NodeId(2))));
        let refusal = IdentityError::RolledBack { node: NodeId(2), given: 3, known: 4 };
        assert_eq!(identity.admit_peer(&peer(8, 3), &[]), Err(refusal));
        identity.admit_peer(&peer(8, 4), &[]).unwrap();
        // Its fourth start for the second time: the disk is from before the first one.
        let again = ReportedIdentity { boot_id: 7, ..peer(8, 4) };
        let refusal = IdentityError::RolledBack { node: NodeId(2), given: 4, known: 4 };
        assert_eq!(identity.admit_peer(&again, &[]), Err(refusal));
        assert!(!identity.has_start(NodeId(2), &StoreId(8).to_bytes(), 7));
        identity.admit_peer(&peer(8, 6), &[]).unwrap();
        assert!(identity.admit_peer(&peer(8, 5), &[]).is_err());
    }

    fn heard(node: u64, store: u128, boot_counter: u64, boot_id: u64) -> KnownNode {
        let store_id = StoreId(store).to_bytes().to_vec().into();
        KnownNode { node_id: node, store_id, boot_counter, boot_id, ..KnownNode::default() }
    }

    #[test]
    fn a_start_heard_of_from_a_third_node_refuses_an_earlier_one_and_never_goes_back() {
        let disk = Arc::new(SimDisk::new());
        let identity = open(&disk, 1);
        identity.join(ClusterId(5), NodeId(1)).unwrap();
        let third = ReportedIdentity { node: NodeId(3), ..peer(30, 1) };
        identity.admit_peer(&third, &[heard(2, 8, 6, 106)]).unwrap();
        identity.admit_peer(&third, &[heard(2, 8, 2, 102), heard(2, 9, 9, 109)]).unwrap();
        let identity = open(&disk, 2);
        let refusal = IdentityError::RolledBack { node: NodeId(2), given: 5, known: 6 };
        assert_eq!(identity.admit_peer(&peer(8, 5), &[]), Err(refusal));
        identity.admit_peer(&peer(8, 6), &[]).unwrap();
        assert_eq!(identity.admit_peer(&peer(9, 7), &[]), Err(IdentityError::Wiped(NodeId(2))));
    }

    #[test]
    fn a_node_that_hears_of_a_later_start_of_its_own_stores_the_refusal() {
        let disk = Arc::new(SimDisk::new());
        let identity = open(&disk, 1);
        identity.join(ClusterId(5), NodeId(1)).unwrap();
        let store = identity.store_id().0;
        let own = heard(1, store, identity.boot_counter(), identity.boot_id());
        identity.admit_peer(&peer(8, 1), std::slice::from_ref(&own)).unwrap();
        identity.admit_peer(&peer(8, 1), &[heard(1, store, 0, 7)]).unwrap();
        for (counter, boot_id) in [(1, 7), (2, 7)] {
            let error = identity.admit_peer(&peer(8, 1), &[heard(1, store, counter, boot_id)]);
            let error = error.unwrap_err();
            assert_eq!(error.refused_node(), Some(NodeId(1)), "{error}");
        }
        assert_eq!(identity.refusal(), None);
        identity.refuse("n2 refuses this node").unwrap();
        assert_eq!(open(&disk, 2).refusal().as_deref(), Some("n2 refuses this node"));
    }

    /// Node 2 after several starts; `ends` has the boot counter and journal end of each.
    fn with_starts(ends: &[(u64, u64)]) -> ReportedIdentity {
        let starts = ends.iter().map(|&(boot_counter, journal_end)| {
            let boot_id = 100 + boot_counter;
            Start { boot_counter, boot_id, line: 1, journal_end }
        });
        let starts: Vec<_> = starts.collect();
        ReportedIdentity { starts, ..peer(8, ends.last().unwrap().0) }
    }

    #[test]
    fn a_journal_that_ends_before_what_was_heard_of_it_is_refused_also_after_a_restart() {
        let disk = Arc::new(SimDisk::new());
        let identity = open(&disk, 1);
        identity.admit_peer(&with_starts(&[(4, 50)]), &[]).unwrap();
        identity.track_journal_end(NodeId(2), 104).note(70);
        identity.track_journal_end(NodeId(2), 105).note(1);
        let behind = Err(IdentityError::JournalBehind { node: NodeId(2), given: 69, known: 70 });
        assert_eq!(identity.admit_peer(&with_starts(&[(4, 50), (5, 69)]), &[]), behind);
        identity.persist_journal_ends().unwrap();
        let identity = open(&disk, 2);
        assert_eq!(identity.admit_peer(&with_starts(&[(4, 50), (5, 69)]), &[]), behind);
        // Another start with a longer journal does not help.
        assert_eq!(identity.admit_peer(&with_starts(&[(4, 50), (5, 69), (6, 90)]), &[]), behind);
        identity.admit_peer(&with_starts(&[(4, 50), (5, 70), (6, 90)]), &[]).unwrap();
    }

    #[test]
    fn a_start_that_was_met_and_is_not_remembered_is_refused() {
        let identity = open(&Arc::new(SimDisk::new()), 1);
        identity.admit_peer(&with_starts(&[(4, 50)]), &[]).unwrap();
        let forgot = Err(IdentityError::MissingStart { node: NodeId(2), start: 4 });
        assert_eq!(identity.admit_peer(&with_starts(&[(3, 50), (5, 70)]), &[]), forgot);
        let mut twin = with_starts(&[(4, 50), (5, 70)]);
        twin.starts[0].boot_id = 7;
        assert_eq!(identity.admit_peer(&twin, &[]), forgot);
    }

    #[test]
    fn a_node_that_tells_no_positions_or_has_begun_a_new_line_is_welcome() {
        let identity = open(&Arc::new(SimDisk::new()), 1);
        identity.admit_peer(&with_starts(&[(4, 50)]), &[]).unwrap();
        identity.track_journal_end(NodeId(2), 104).note(70);
        let mut damaged = with_starts(&[(4, 50), (5, 60)]);
        damaged.starts[1].line = 5;
        identity.admit_peer(&damaged, &[]).unwrap();
        // A release that reports no starts, and the next one after it.
        identity.admit_peer(&peer(8, 6), &[]).unwrap();
        let mut again = with_starts(&[(7, 10)]);
        again.starts[0].line = 7;
        identity.admit_peer(&again, &[]).unwrap();
    }

    #[test]
    fn of_two_starts_that_contradict_each_other_the_earlier_one_is_remembered() {
        let third = ReportedIdentity { node: NodeId(3), ..peer(30, 1) };
        let earlier = KnownNode { line: 1, journal_end: 70, ..heard(2, 8, 4, 104) };
        let restored = with_starts(&[(3, 20), (5, 60)]);
        // It was met before the news came.
        let identity = open(&Arc::new(SimDisk::new()), 1);
        identity.admit_peer(&restored, &[]).unwrap();
        identity.admit_peer(&third, std::slice::from_ref(&earlier)).unwrap();
        assert!(identity.admit_peer(&restored, &[]).is_err());
        // The news of the restored one comes later, and changes nothing.
        let later = KnownNode { line: 1, journal_start: 60, ..heard(2, 8, 5, 105) };
        identity.admit_peer(&third, &[later]).unwrap();
        assert!(identity.admit_peer(&restored, &[]).is_err());
    }

    #[test]
    fn starts_are_told_with_the_end_of_the_journal_and_only_the_latest_ones() {
        let disk = Arc::new(SimDisk::new());
        for i in 1..=40 {
            let identity = open(&disk, i);
            identity.journal_opened(10 * i, i != 20).unwrap();
            assert_eq!(identity.starts().last().unwrap().journal_end, 10 * i);
        }
        let starts = open(&disk, 41).starts();
        assert_eq!((starts.len(), starts[0].boot_counter), (STARTS_MAX, 9));
        let lines: Vec<_> = starts.iter().map(|start| start.line).collect();
        assert_eq!((lines[0], lines[10], lines[11], lines[31]), (1, 1, 20, 20));
    }
}
