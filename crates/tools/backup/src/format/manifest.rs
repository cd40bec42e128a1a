//! The manifest, the file that describes a backup: a header and two *frames* (separately compressed
//! and checked blocks), the [`Summary`] and the [`Contents`].
//!
//! The summary comes first and is small, so that thousands of backups can be listed quickly.
//! Protobuf tags are never reused. Times are in milliseconds since the Unix epoch.
//!
//! Terms:
//! * A *span* is the arc of the hash ring that one range (shard) owns.
//! * A *cut* is a consistent state that can be restored: one revision for each span.
//! * A *chain* is a full backup with the increments that build on it.
//! * A *run* is a sorted sequence of records of one span, stored in *objects*, the files of the
//!   *store* (the directory or bucket with the backups).
//! * A *salvage* is a backup that was read from single replicas without a quorum.
//! * The *system range* holds the cluster's metadata.

use bytes::Bytes;
use holdfast_env::Entropy;
use holdfast_model::Span;
use holdfast_wire::v1::{ExportUsersResponse, Keyspace};
use prost::Message;

use super::frame::{
    CompressedFrame, FrameCodec, FrameHeader, FrameKind, HEADER_BYTES, Header, MANIFEST_MAGIC,
    REMOTE_LEASES_VERSION, SALT_BYTES, VERSION, corrupt_frame,
};
use super::{Key, KeyId, PackedCut, SpanPoint, cuts};
use crate::{Error, Result};

/// Maximum size of a manifest, and of each of its parts before compression.
pub const MANIFEST_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The description of one backup.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Manifest {
    /// The part that listings need.
    pub summary: Summary,
    /// The part that restores need.
    pub contents: Contents,
    /// The ID of the key that encrypts the manifest and the objects, if they are encrypted.
    pub key_id: Option<KeyId>,
    /// Whether a key of this backup, or of one that it builds on, may have a lease of another span.
    /// It is stored as the version in the header, so that earlier releases reject the backup.
    pub has_remote_leases: bool,
}

/// The identity of a backup, its position in its chain, and what can be restored from it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Summary {
    /// The ID of the cluster, which is the name of its directory.
    #[prost(string, tag = "1")]
    pub cluster: String,
    /// The ID of the backup, which is the name of its directory.
    #[prost(string, tag = "2")]
    pub id: String,
    /// The backup that this one is an increment of, or empty for a full backup.
    #[prost(string, tag = "3")]
    pub previous: String,
    /// The full backup that the chain begins with. For a full backup it equals `id`.
    #[prost(string, tag = "4")]
    pub chain: String,
    /// The number of increments from the full backup up to and including this one.
    #[prost(uint32, tag = "5")]
    pub depth: u32,
    /// The name of the schedule, the series of backups that it belongs to. It is empty for a
    /// salvage.
    #[prost(string, tag = "6")]
    pub schedule: String,
    /// The keyspaces and the prefix that were requested.
    #[prost(message, required, tag = "7")]
    pub scope: Scope,
    /// The ID of the backup's own cut, or 0 for a salvage.
    #[prost(fixed64, tag = "8")]
    pub cut_id: u64,
    /// The revision of the system range at that cut.
    #[prost(uint64, tag = "9")]
    pub system_revision: u64,
    /// The cuts since the previous backup, by strictly ascending time. The last one is the backup's
    /// own, and has all its keyspaces. Earlier ones have only the keyspaces that are stored as
    /// increments and are not listed in [`CutSummary::lacking_ids`].
    #[prost(message, repeated, tag = "10")]
    pub cuts: Vec<CutSummary>,
    /// The keyspaces, by name.
    #[prost(message, repeated, tag = "11")]
    pub keyspaces: Vec<KeyspaceSummary>,
    /// The total size of the objects.
    #[prost(uint64, tag = "12")]
    pub bytes: u64,
    /// The total number of versions, each a stored write or deletion of a key; see
    /// [`Run::records`].
    #[prost(uint64, tag = "13")]
    pub versions: u64,
    /// Whether the replicas were read without a quorum. The spans then do not form a consistent
    /// cut, and may lack acknowledged writes.
    #[prost(bool, tag = "14")]
    pub is_salvage: bool,
    /// The number of spans that a salvage found on no node.
    #[prost(uint32, tag = "15")]
    pub missing_spans: u32,
    /// The number of times that the cluster had recovered from the loss of a quorum, at the cut.
    #[prost(uint64, tag = "16")]
    pub recoveries: u64,
    /// The number of times that the operator has accepted a rollback of the cluster to a state
    /// older than the store. Version 0.3.0 counted rollbacks without the operator's consent.
    #[prost(uint64, tag = "17")]
    pub rollbacks: u64,
    /// The time after which the cluster expected the next backup, or 0.
    #[prost(uint64, tag = "18")]
    pub interval_ms: u64,
    /// Whether `recoveries` and `rollbacks` were recorded. Version 0.2.0 does not record them.
    #[prost(bool, tag = "19")]
    pub has_lineage: bool,
    /// Whether the cluster had recorded the time of the cut before this manifest was written. If
    /// so, a cluster without that record has been rolled back.
    #[prost(bool, tag = "20")]
    pub is_recorded_in_advance: bool,
}

/// The keys that a backup is limited to.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Scope {
    /// The names of the keyspaces, sorted. Empty means all, and the users of the cluster.
    #[prost(string, repeated, tag = "1")]
    pub keyspaces: Vec<String>,
    /// The prefix of the keys.
    #[prost(bytes = "bytes", tag = "2")]
    pub prefix: Bytes,
}

/// A time that can be restored.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CutSummary {
    /// The time of the cut.
    #[prost(uint64, tag = "1")]
    pub wall_ms: u64,
    /// The keyspaces that existed at the cut, but cannot be restored to it: they were unavailable,
    /// were created, dropped or replaced between the two backups around it, or lost their history.
    #[prost(string, repeated, tag = "2")]
    pub lacking: Vec<String>,
    /// The IDs of these keyspaces, and of the others in the backup that the cut does not have.
    /// Version 0.3.0 recorded none.
    #[prost(uint64, repeated, tag = "3")]
    pub lacking_ids: Vec<u64>,
}

/// A keyspace in a [`Summary`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeyspaceSummary {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Its name at the backup's own cut.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Whether the backup has all keys of the keyspace, and not just the changes since the previous
    /// backup.
    #[prost(bool, tag = "3")]
    pub is_base: bool,
    /// Whether it was suspended (rejecting clients) at that cut, as a replaced keyspace is.
    #[prost(bool, tag = "4")]
    pub is_suspended: bool,
}

/// The locations of a backup's data within its objects.
#[derive(Clone, PartialEq, Message)]
pub struct Contents {
    /// The keyspaces, by name.
    #[prost(message, repeated, tag = "1")]
    pub keyspaces: Vec<KeyspaceBackup>,
    /// The objects. Their names follow from their indexes.
    #[prost(message, repeated, tag = "2")]
    pub objects: Vec<Object>,
    /// The users of the cluster shortly after the cut. Unset if the backup has only some keyspaces,
    /// or if a salvage could not read the users.
    #[prost(message, optional, tag = "3")]
    pub users: Option<ExportUsersResponse>,
}

/// One keyspace in one backup.
#[derive(Clone, PartialEq, Message)]
pub struct KeyspaceBackup {
    /// The ID, name and settings of the keyspace at the backup's own cut.
    #[prost(message, required, tag = "1")]
    pub settings: Keyspace,
    /// Whether the runs have the newest version of every key. Otherwise they have all versions
    /// since the previous backup, which has a keyspace with the same ID.
    #[prost(bool, tag = "2")]
    pub is_base: bool,
    /// The spans, by position. They cover the ring exactly once.
    #[prost(message, repeated, tag = "3")]
    pub spans: Vec<SpanBackup>,
    /// The cuts that the keyspace can be restored to. The last one is the backup's own.
    #[prost(message, repeated, tag = "4")]
    pub cuts: Vec<PackedCut>,
}

/// One span of one keyspace in one backup.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SpanBackup {
    /// The first position of the span.
    #[prost(fixed64, tag = "1")]
    pub start: u64,
    /// The position after the span, or 0 for the top of the ring.
    #[prost(fixed64, tag = "2")]
    pub end: u64,
    /// The revision of the span in the previous backup. In a base it equals `upto`.
    #[prost(uint64, tag = "3")]
    pub since: u64,
    /// The revision of the span at the backup's own cut.
    #[prost(uint64, tag = "4")]
    pub upto: u64,
    /// The versions. An increment includes deletions.
    #[prost(message, required, tag = "5")]
    pub versions: Run,
    /// All leases that existed shortly after the cut, even in an increment.
    #[prost(message, required, tag = "6")]
    pub leases: Run,
    /// All authentication records that existed shortly after the cut, even in an increment.
    #[prost(message, required, tag = "7")]
    pub auth: Run,
    /// Whether a salvage found the span on no node. It then has no records.
    #[prost(bool, tag = "8")]
    pub is_missing: bool,
}

/// The location and size of a sorted sequence of records.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Run {
    /// The parts of objects that hold its frames, in order.
    #[prost(message, repeated, tag = "1")]
    pub extents: Vec<Extent>,
    /// The number of records in the frames.
    #[prost(uint64, tag = "2")]
    pub records: u64,
    /// The size of those records before compression.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// The number of leading records that were read before the range split. The runs of both parts
    /// share them, and the reader skips those of the other part.
    #[prost(uint64, tag = "4")]
    pub shared_records: u64,
}

/// Consecutive frames in an object.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Extent {
    /// The index of the object in [`Contents::objects`].
    #[prost(uint32, tag = "1")]
    pub object: u32,
    /// The offset of the first frame.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// The size of the frames.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
}

/// A data object.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Object {
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The hash of all its bytes.
    #[prost(bytes = "bytes", tag = "2")]
    pub sha256: Bytes,
    /// The salt in its header. Readers use this copy, so that no other object can be substituted.
    #[prost(bytes = "bytes", tag = "3")]
    pub salt: Bytes,
}

/// A manifest whose header has been decoded.
pub struct ManifestReader<'a> {
    pub key_id: Option<KeyId>,
    version: u32,
    codec: FrameCodec,
    content: &'a [u8],
    object: &'a str,
}

impl Manifest {
    /// Encodes the manifest, and encrypts it with `key`.
    ///
    /// # Errors
    /// [`Error::Invalid`]: it is so large that it could not be read.
    pub fn encode(&self, key: Option<&Key>, entropy: &dyn Entropy) -> Result<Bytes> {
        assert_eq!(self.key_id, key.map(Key::id));
        let bytes = self.summary.encoded_len() + self.contents.encoded_len() + 1024;
        if bytes > MANIFEST_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "the manifest of {bytes} bytes exceeds the limit of 64 MiB; back up the keyspaces \
                 separately with --keyspace"
            )));
        }
        let mut salt = [0; SALT_BYTES];
        entropy.fill(&mut salt);
        let mut out = Vec::new();
        let version = if self.has_remote_leases { REMOTE_LEASES_VERSION } else { VERSION };
        Header { version, key_id: self.key_id, salt }.encode(MANIFEST_MAGIC, &mut out);
        let codec = FrameCodec::new(&salt, key);
        codec.append(
            &mut out,
            &CompressedFrame::new(FrameKind::Summary, self.summary.encode_to_vec().into()),
        );
        codec.append(
            &mut out,
            &CompressedFrame::new(FrameKind::Contents, self.contents.encode_to_vec().into()),
        );
        Ok(out.into())
    }

    /// Decodes the manifest at the location `object`.
    ///
    /// # Errors
    /// It is corrupt, is too new, or needs a key that is not among `keys`.
    pub fn decode(content: &[u8], keys: &[Key], object: &str) -> Result<Self> {
        let opened = ManifestReader::new(content, keys, object)?;
        let (summary, offset) = opened.summary()?;
        let (contents, end) = opened.part::<Contents>(FrameKind::Contents, offset)?;
        if end != content.len() {
            return Err(Error::corrupt(object, format!("it continues after offset {end}")));
        }
        let covers_ring = |keyspace: &KeyspaceBackup| {
            let mut next = Some(0);
            keyspace.spans.iter().all(|span| {
                let expected = std::mem::replace(&mut next, Some(span.end).filter(|end| *end > 0));
                expected == Some(span.start) && Span::new(span.start, span.end).is_some()
            }) && next.is_none()
        };
        if !contents.keyspaces.iter().all(covers_ring) {
            return Err(Error::corrupt(object, "the spans of a keyspace do not cover the ring"));
        }
        let has_remote_leases = opened.version >= REMOTE_LEASES_VERSION;
        Ok(Self { summary, contents, key_id: opened.key_id, has_remote_leases })
    }

    /// Returns the keyspace with this ID.
    pub fn keyspace(&self, id: u64) -> Option<&KeyspaceBackup> {
        self.contents.keyspaces.iter().find(|keyspace| keyspace.settings.id == id)
    }
}

impl<'a> ManifestReader<'a> {
    pub fn new(content: &'a [u8], keys: &[Key], object: &'a str) -> Result<Self> {
        let Header { version, key_id, salt } = Header::decode(MANIFEST_MAGIC, content, object)?;
        let key = Key::find(keys, key_id, object)?;
        Ok(Self { key_id, version, codec: FrameCodec::new(&salt, key), content, object })
    }

    /// Returns the number of bytes from the start of the manifest that the summary needs.
    pub fn summary_end(&self) -> Result<usize> {
        Ok(HEADER_BYTES + self.frame_header(HEADER_BYTES)?.0.frame_bytes())
    }

    /// Returns the summary, and the offset after it.
    pub fn summary(&self) -> Result<(Summary, usize)> {
        self.part(FrameKind::Summary, HEADER_BYTES)
    }

    fn frame_header(&self, offset: usize) -> Result<(FrameHeader, &[u8])> {
        let frame = self.content.get(offset..).unwrap_or_default();
        let header = FrameHeader::decode(frame, MANIFEST_BYTES_MAX);
        Ok((header.map_err(|problem| corrupt_frame(self.object, offset as u64, problem))?, frame))
    }

    fn part<M: Message + Default>(&self, kind: FrameKind, offset: usize) -> Result<(M, usize)> {
        let corrupt = |problem: &str| corrupt_frame(self.object, offset as u64, problem);
        let (header, frame) = self.frame_header(offset)?;
        let plain = self.codec.open(offset as u64, header, frame).map_err(corrupt)?;
        // Decoding from a slice copies, so that a small field does not keep the whole frame.
        let part = M::decode(&*plain).ok().filter(|_| header.kind == kind);
        Ok((part.ok_or_else(|| corrupt("cannot be decoded"))?, offset + header.frame_bytes()))
    }
}

impl Summary {
    /// Returns whether the backup needs no other one.
    pub fn is_full(&self) -> bool {
        self.previous.is_empty()
    }

    /// Returns the time of the backup's own cut.
    pub fn wall_ms(&self) -> u64 {
        self.cuts.last().map_or(0, |cut| cut.wall_ms)
    }

    /// Returns the name of the backup's directory in the store.
    pub fn directory(&self) -> String {
        format!("{}/{}", self.cluster, self.id)
    }
}

impl KeyspaceBackup {
    /// Returns the points of the cut at `wall_ms` by position, if the keyspace has that cut.
    pub fn points(&self, wall_ms: u64) -> Option<Vec<SpanPoint>> {
        cuts::unpack(&self.cuts, wall_ms)
    }
}

impl SpanBackup {
    pub fn span(&self) -> Span {
        Span { start: self.start, end: self.end }
    }
}
