//! The *cursor*: the whole state of a migration from etcd.
//!
//! The *copy* is the Holdfast keyspace that is being filled. Its only *range* (shard) stores the
//! cursor atomically with each *import*, a request that writes a batch of etcd's data, so any
//! process can continue. The *owner* is the process that maintains the copy. A *cut-over* blocks
//! etcd's writes with an alarm, and then its *switch* stops etcd. The copy rejects clients until it
//! is *resumed*.
//!
//! ```text
//! magic     "etcd", version 1                       5 bytes
//! sequence  number of imports                       8 bytes
//! origin    0 = file, 1 = etcd cluster              1 byte
//!           its fingerprint or cluster ID           8 bytes
//! stage     see `Stage`                             1 byte
//! role      1 if the owner is a cut-over            1 byte
//! owner, revision, position, digest, alarm          8 bytes each
//! members   client URLs, separated by newlines      the rest
//!           then "peer URL" for each peer URL       from cluster version 6 on
//! ```
//! Numbers are big-endian, because a range requires its cursors to ascend. The cursor needs no
//! checksum, as the range stores it with one. The server reads the magic, stage and position.

use bytes::{Buf, BufMut, Bytes};
use holdfast_model::migration::CURSOR_MAGIC as MAGIC;

/// The space for member URLs in a cursor, which has at most 8 KiB.
pub const MEMBERS_BYTES_MAX: usize = 8_000;
/// The beginning of a line with a peer URL, and the first cluster version (the feature level of all
/// Holdfast nodes) that stores such lines.
pub const PEER: &str = "peer ";
pub const PEERS_VERSION: u32 = 6;
/// The owner of a copy that any process may take over.
pub const NO_OWNER: u64 = 0;

/// The source of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopySource {
    /// A snapshot file whose data has this hash.
    File(u64),
    /// The etcd cluster with this ID.
    Etcd(u64),
}

/// The phase of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// A snapshot is being imported.
    Loading = 0,
    /// The copy is complete up to its revision.
    Following = 1,
    /// etcd rejects writes, the copy equals it, and the switch may have started.
    Switching = 2,
    /// No member of etcd responds, so the keyspace is to be resumed.
    Switched = 3,
    /// The copy is abandoned, so the keyspace is to be replaced with an unused one.
    Discarded = 4,
    /// A file is imported and verified, so the keyspace is to be resumed.
    Verified = 5,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// The number of imports, which makes each cursor higher than the previous one.
    pub sequence: u64,
    pub origin: CopySource,
    pub stage: Stage,
    /// Whether the owner is a `cut-over` command.
    pub is_cut_over: bool,
    /// The process that wrote the cursor, or [`NO_OWNER`].
    pub owner: u64,
    /// The last revision that is stored completely.
    pub revision: u64,
    /// The progress of an unfinished import: the number of key versions that were processed, of the
    /// snapshot or of the revision after `revision`.
    ///
    /// At [`Stage::Switched`], it is instead a deadline on the range's replicated clock. Until then
    /// the copy acknowledges lease renewals, while it waits for etcd to exit.
    pub position: u64,
    /// The digest of the puts of `revision`, or 0 if there are none or they are unknown.
    pub digest: u64,
    /// The member ID under which etcd's alarm was raised, which identifies the cut-over; from
    /// [`Stage::Switching`] on.
    pub alarm: u64,
    /// The addresses that must stop responding, from [`Stage::Switching`] on.
    pub members: Vec<String>,
    /// The peer URLs of the members, likewise, if they were reachable.
    pub peers: Vec<String>,
}

impl Cursor {
    pub fn new(origin: CopySource, owner: u64, is_cut_over: bool) -> Self {
        Self {
            sequence: 0,
            origin,
            stage: Stage::Loading,
            is_cut_over,
            owner,
            revision: 0,
            position: 0,
            digest: 0,
            alarm: 0,
            members: Vec::new(),
            peers: Vec::new(),
        }
    }

    /// Returns the same cursor at another stage.
    pub fn at(&self, stage: Stage) -> Self {
        Self { stage, ..self.clone() }
    }

    /// Returns the cursor with which `owner` takes the copy over. It cancels a switch in progress.
    pub fn owned_by(&self, owner: u64, is_cut_over: bool) -> Self {
        let stage = if self.stage == Stage::Switching { Stage::Following } else { self.stage };
        Self {
            stage,
            owner,
            is_cut_over,
            alarm: 0,
            members: Vec::new(),
            peers: Vec::new(),
            ..*self
        }
    }

    pub fn encode(&self) -> Bytes {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u64(self.sequence);
        let (kind, id) = match self.origin {
            CopySource::File(fingerprint) => (0, fingerprint),
            CopySource::Etcd(cluster_id) => (1, cluster_id),
        };
        bytes.put_u8(kind);
        bytes.put_u64(id);
        bytes.put_u8(self.stage as u8);
        bytes.put_u8(self.is_cut_over.into());
        for number in [self.owner, self.revision, self.position, self.digest, self.alarm] {
            bytes.put_u64(number);
        }
        bytes.put_slice(self.members.join("\n").as_bytes());
        for peer in &self.peers {
            bytes.put_slice(format!("\n{PEER}{peer}").as_bytes());
        }
        bytes.into()
    }

    /// Returns `None` for a cursor that no migration has written.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        use Stage::{Discarded, Following, Loading, Switched, Switching, Verified};
        let mut rest = bytes.strip_prefix(MAGIC)?;
        let sequence = rest.try_get_u64().ok()?;
        let origin = match (rest.try_get_u8().ok()?, rest.try_get_u64().ok()?) {
            (0, fingerprint) => CopySource::File(fingerprint),
            (1, cluster_id) => CopySource::Etcd(cluster_id),
            _ => return None,
        };
        let stages = [Loading, Following, Switching, Switched, Discarded, Verified];
        let lines = |rest| std::str::from_utf8(rest).ok().map(str::lines);
        Some(Self {
            sequence,
            origin,
            stage: *stages.get(usize::from(rest.try_get_u8().ok()?))?,
            is_cut_over: rest.try_get_u8().ok()? == 1,
            owner: rest.try_get_u64().ok()?,
            revision: rest.try_get_u64().ok()?,
            position: rest.try_get_u64().ok()?,
            digest: rest.try_get_u64().ok()?,
            alarm: rest.try_get_u64().ok()?,
            members: lines(rest)?.filter(|line| !line.starts_with(PEER)).map(Into::into).collect(),
            peers: lines(rest)?.filter_map(|line| Some(line.strip_prefix(PEER)?.into())).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::migration::Switch;

    use super::*;

    #[test]
    fn server_confirms_renewals_only_after_the_switch() {
        let cursor = Cursor { position: 77, ..Cursor::new(CopySource::Etcd(7), 9, true) };
        let until = |stage| Switch::of(&cursor.at(stage).encode()).map(|one| one.renews_until_ms);
        let stages = [Stage::Following, Stage::Switching, Stage::Switched, Stage::Discarded];
        assert_eq!(stages.map(until), [None, Some(0), Some(77), None]);
    }

    #[test]
    fn cursor_survives_encoding_and_ascends_with_its_sequence() {
        let members = vec!["http://a:1".to_owned(), "https://b:2".to_owned()];
        let first = Cursor::new(CopySource::Etcd(7), 9, true).at(Stage::Switching);
        let first = Cursor {
            sequence: 255,
            revision: 1,
            position: 2,
            digest: 3,
            alarm: 4,
            members,
            peers: vec!["http://a:3".to_owned()],
            ..first
        };
        let second = Cursor { sequence: 256, ..Cursor::new(CopySource::File(0), NO_OWNER, false) };
        assert!(first.encode() < second.encode());
        for cursor in [first, second.clone()] {
            assert_eq!(Cursor::decode(&cursor.encode()), Some(cursor));
        }
        let whole = second.encode();
        assert!((0..whole.len()).all(|length| Cursor::decode(&whole[..length]).is_none()));
    }
}
