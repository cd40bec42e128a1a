//! Snapshots: copies of a range's data for a follower that needs entries which were purged.
//!
//! A snapshot is not built. It is the durable files of the leader's storage engine, with their
//! *manifest*, the list of those files. They are *pinned* against deletion while they are sent. The
//! receiver *stages* them: it writes them to a directory beside its own engine (`staging.rs`).
//!
//! For example, the leader has purged its log up to entry 900, and a follower has entry 500:
//! 1. The leader pins its files, which hold the state at entry 950, and *offers* their manifest.
//! 2. The follower reports what it has from an interrupted transfer. The leader sends the rest, in
//!    chunks with checksums.
//! 3. The follower reads the files back, checks them against the manifest, and syncs them.
//! 4. It switches its engine to them atomically, and continues with entry 951, which the leader has
//!    retained.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_journal::Journal;
use holdfast_lsm::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use holdfast_lsm::{Engine, FileCheck, VerifiedFiles};
use holdfast_model::NodeId;
use holdfast_runtime::sleep;
use holdfast_wire::peer::v1 as peer;
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Error, Result};
use crate::health::Health;
use crate::peers::{PeerAddress, SnapshotSource};
use crate::raft::staging::StagingDir;
use crate::raft::types::{Snapshot, SnapshotMeta, Vote};
use crate::raft::{codec, convert};

/// Interval at which an installation checks whether the journal (the node's write-ahead log) has
/// synced the truncation of the log for the snapshot. The wait keeps the engine from getting ahead
/// of the durable log.
const JOURNAL_SYNC_POLL: Duration = Duration::from_millis(2);
/// Pause before the next attempt to switch to a snapshot after the disk was full.
const SWITCH_RETRY: Duration = Duration::from_millis(50);

/// The content of a snapshot, as openraft passes it on.
pub enum SnapshotPayload {
    /// Pinned files of the engine.
    Pinned(Box<holdfast_lsm::Snapshot>),
    /// Received files, complete and synced, not yet installed.
    Staged(Staged),
}

impl fmt::Debug for SnapshotPayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pinned(pin) => write!(f, "Pinned({:?})", pin.point()),
            Self::Staged(staged) => write!(f, "Staged({})", staged.files.dir().display()),
        }
    }
}

/// Received files, complete, checked and synced.
#[derive(Debug)]
pub struct Staged {
    files: VerifiedFiles,
    dir: StagingDir,
}

impl Staged {
    pub(crate) fn new(files: VerifiedFiles, dir: StagingDir) -> Self {
        Self { files, dir }
    }

    /// Returns the directory of the files, which are then not installed.
    pub(crate) fn into_dir(self) -> StagingDir {
        self.dir
    }

    /// Puts the files in place of the engine's own, once the journal is durable up to
    /// `journal_position`.
    pub(crate) async fn install(
        self,
        engine: &Arc<Engine>,
        journal: &Journal,
        journal_position: u64,
    ) -> io::Result<holdfast_lsm::Result<()>> {
        while journal.durable() < journal_position {
            sleep(JOURNAL_SYNC_POLL).await;
        }
        let Self { files, dir } = self;
        let files = Arc::new(files);
        loop {
            let engine = engine.clone();
            let files = files.clone();
            match dir.pool().run(move || engine.switch_to(&files, journal_position)).await {
                // Nothing has changed, so it can be tried again. An error would stop the replica.
                Ok(Err(error)) if error.is_no_space() => sleep(SWITCH_RETRY).await,
                switched => return Ok(switched.map_err(io::Error::other)?.map(drop)),
            }
        }
    }
}

/// A snapshot that is ready to be sent. Its files stay pinned from one attempt to the next.
pub(crate) struct OutgoingSnapshot {
    pub(crate) header: peer::SnapshotHeader,
    pin: Arc<holdfast_lsm::Snapshot>,
    health: Arc<Health>,
}

impl OutgoingSnapshot {
    /// Returns the chunks for one attempt.
    pub(crate) fn source(&self) -> Box<dyn SnapshotSource> {
        let pin = self.pin.clone();
        let health = self.health.clone();
        let staged = BTreeMap::new();
        Box::new(PinnedSource { pin, health, file: 0, offset: 0, staged, check: None })
    }
}

/// Prepares a snapshot for `to`.
pub(crate) fn outgoing(
    to: &PeerAddress,
    from_node: NodeId,
    vote: &Vote,
    snapshot: Snapshot,
    health: &Arc<Health>,
) -> Result<OutgoingSnapshot> {
    let SnapshotPayload::Pinned(pin) = snapshot.snapshot else {
        return Err(Error::Corrupt { what: "snapshot: it was not created by this storage engine" });
    };
    let membership = &snapshot.meta.last_membership;
    let header = peer::SnapshotHeader {
        cluster_id: Bytes::copy_from_slice(&to.cluster.to_bytes()),
        from_node: from_node.0,
        to_node: to.node.0,
        range_id: to.range.0,
        from_replica: to.from.0,
        to_replica: to.to.0,
        vote: Some(convert::vote_to_wire(vote)),
        last_log_id: snapshot.meta.last_log_id.as_ref().map(convert::log_id_to_wire),
        membership_log_id: membership.log_id().as_ref().map(convert::log_id_to_wire),
        membership: codec::encode_membership(membership.membership()),
        manifest: pin.manifest(),
        total_bytes: pin.bytes(),
        // The sender adds the recent leaders of its log, by which diverged logs are detected.
        runs: Vec::new(),
    };
    Ok(OutgoingSnapshot { header, pin: pin.into(), health: health.clone() })
}

/// Chunks of pinned files, one file after another.
struct PinnedSource {
    pin: Arc<holdfast_lsm::Snapshot>,
    health: Arc<Health>,
    file: usize,
    offset: u64,
    /// Bytes of each file that the receiver has already.
    staged: BTreeMap<String, u64>,
    /// The running checksum of a file that is sent from its beginning.
    check: Option<FileCheck>,
}

impl PinnedSource {
    /// Returns the position of the next chunk: its file and offset.
    fn advance(&mut self) -> Option<(String, u64)> {
        let file = self.pin.files().get(self.file)?;
        if self.offset == 0 {
            self.offset = self.staged.remove(&file.name).unwrap_or(0).min(file.bytes);
            self.check = if self.offset == 0 { self.pin.check(self.file) } else { None };
        }
        Some((file.name.clone(), self.offset))
    }

    /// Ends a file that is sent. The receiver would notice damage as well, but only the sender can
    /// know that its own file is corrupt; otherwise it would send the file again forever.
    fn close(&mut self, name: &str) -> io::Result<()> {
        (self.file, self.offset) = (self.file + 1, 0);
        if self.check.take().is_none_or(|check| check.matches()) {
            return Ok(());
        }
        let reason = format!("snapshot file {name} is corrupt");
        self.health.retire(reason.clone());
        Err(io::Error::other(reason))
    }

    /// Reports a read error to the replica's health. Nothing else may ever read this part of the
    /// file, and every transfer would fail there.
    fn failed(&self, error: holdfast_lsm::Error) -> io::Error {
        self.health.handle_snapshot_error(&error);
        io::Error::other(error)
    }
}

impl SnapshotSource for PinnedSource {
    fn resume(&mut self, staged: Vec<peer::StagedFile>) {
        self.staged = staged.into_iter().map(|file| (file.file, file.bytes)).collect();
    }

    fn next_chunk(&mut self, bytes_max: usize) -> io::Result<Option<peer::SnapshotData>> {
        let bytes_max = bytes_max.clamp(1, SNAPSHOT_CHUNK_BYTES_MAX);
        while let Some((file, offset)) = self.advance() {
            let bytes = self.pin.read_chunk(self.file, offset, bytes_max);
            let bytes = bytes.map_err(|error| self.failed(error))?;
            if bytes.is_empty() {
                self.close(&file)?;
                continue;
            }
            if let Some(check) = &mut self.check {
                check.update(&bytes);
            }
            self.offset += bytes.len() as u64;
            let checksum = xxh3_64(&bytes);
            let data = peer::SnapshotData { file, offset, bytes, checksum, ..<_>::default() };
            return Ok(Some(data));
        }
        Ok(None)
    }
}

/// The checked content of a snapshot's header.
#[derive(Clone, Debug)]
pub(crate) struct IncomingSnapshot {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) manifest: Bytes,
    pub(crate) total_bytes: u64,
}

impl IncomingSnapshot {
    pub(crate) fn from_header(header: &peer::SnapshotHeader) -> Result<Self> {
        let vote = convert::vote_from_wire(header.vote.as_ref())?;
        let last = header.last_log_id.as_ref().map(convert::log_id_from_wire);
        let last = last.ok_or(Error::Malformed("the snapshot has no last log id"))?;
        if last.leader_id > vote.leader_id {
            return Err(Error::Malformed("the snapshot is from a later term than its sender's"));
        }
        let last_membership = convert::membership_from_header(header)?;
        let meta = SnapshotMeta { last_log_id: Some(last), last_membership };
        let manifest = header.manifest.clone();
        let total_bytes = header.total_bytes;
        Ok(Self { vote, meta, manifest, total_bytes })
    }
}
