//! Reads the archive format that earlier releases of Holdfast returned for etcd's snapshot request.
//!
//! ```text
//! magic     "HFETCDKS"                                  8 bytes
//! version   1, little-endian                            4 bytes
//! record    length of the body, little-endian           4 bytes
//!           xxh3 of the body, little-endian             8 bytes
//!           body: protobuf of `Record`
//! …         more records: one head, parts, one end
//! padding   zeros, up to a multiple of 512 bytes
//! ```
//! An archive has the keys that existed at one revision, ordered by key, and the leases. The *head*
//! record states the revision, and each *part* holds some keys and leases. The *end* record counts
//! both, so that a missing part is noticed.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use holdfast_wire::etcd::mvccpb::KeyValue;
use holdfast_wire::v1::{KeyVersion, SavedLease};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use crate::{Error, Source, schema};

const MAGIC: &[u8; 8] = b"HFETCDKS";
const VERSION: u32 = 1;
/// Size of the magic and the version.
pub(crate) const START_BYTES: usize = 8 + 4;
/// Size of the length and the checksum of a record.
pub(crate) const FRAME_BYTES: usize = 4 + 8;
/// Maximum size of a record's body. A part was closed at 1 MiB, which its last entry could exceed.
const BODY_BYTES_MAX: usize = 64 << 20;

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(oneof = "Kind", tags = "1, 2, 3")]
    kind: Option<Kind>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Kind {
    #[prost(message, tag = "1")]
    Head(Head),
    #[prost(message, tag = "2")]
    Part(Part),
    #[prost(message, tag = "3")]
    End(End),
}

/// Fields 1 and 2, the ID of the cluster and the name of the keyspace, are not used.
#[derive(Clone, Copy, PartialEq, Message)]
struct Head {
    #[prost(uint64, tag = "3")]
    revision: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Part {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<KeyValue>,
    #[prost(message, repeated, tag = "2")]
    leases: Vec<Lease>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(uint64, tag = "2")]
    ttl_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct End {
    #[prost(uint64, tag = "1")]
    entries: u64,
    #[prost(uint64, tag = "2")]
    leases: u64,
}

/// An archive whose records have all been checked.
#[derive(Clone)]
pub(crate) struct Archive {
    pub revision: u64,
    pub leases: Arc<[SavedLease]>,
    /// Positioned after the head.
    parts: Records,
}

impl Archive {
    /// Reads the whole archive; `None` if `source` has another format.
    pub(crate) fn open(source: Arc<dyn Source>) -> Result<Option<Self>, Error> {
        let mut records = Records { size_bytes: source.size_bytes()?, source, at: 0 };
        if records.size_bytes < MAGIC.len() as u64 || records.take(MAGIC.len())? != MAGIC[..] {
            return Ok(None);
        }
        let version = records.take(START_BYTES - MAGIC.len())?.get_u32_le();
        if version != VERSION {
            let text = format!("it has format version {version}, but only {VERSION} is known");
            return Err(Error::Unsupported(text));
        }
        let incomplete = || Error::Corrupt("records are missing or out of order".into());
        let Kind::Head(Head { revision }) = records.read()? else { return Err(incomplete()) };
        let parts = records.clone();
        let (mut entries, mut leases) = (0, Vec::new());
        // Every record consumes bytes of the file.
        loop {
            match records.read()? {
                Kind::Part(part) => {
                    entries += part.entries.len() as u64;
                    leases.extend(part.leases.iter().map(saved));
                }
                Kind::End(end) if end == (End { entries, leases: leases.len() as u64 }) => break,
                Kind::Head(_) | Kind::End(_) => return Err(incomplete()),
            }
        }
        leases.sort_by_key(|lease| lease.id);
        Ok(Some(Self { revision: revision.max(1), leases: leases.into(), parts }))
    }

    pub(crate) fn entries(&self) -> Entries {
        let (parts, revision) = (self.parts.clone(), self.revision);
        Entries { parts, revision, part: Vec::new().into_iter(), last_key: Bytes::new() }
    }
}

fn saved(lease: &Lease) -> SavedLease {
    SavedLease { id: lease.id.cast_unsigned(), ttl_ms: lease.ttl_ms, ..SavedLease::default() }
}

/// The keys of an archive, of which one part is in memory.
pub(crate) struct Entries {
    parts: Records,
    revision: u64,
    part: std::vec::IntoIter<KeyValue>,
    last_key: Bytes,
}

impl Entries {
    /// Returns the next key. It must not be called again after `None`.
    pub(crate) fn read(&mut self) -> Result<Option<KeyVersion>, Error> {
        while self.part.len() == 0 {
            let Kind::Part(part) = self.parts.read()? else { return Ok(None) };
            self.part = part.entries.into_iter();
        }
        let version = self.part.next().and_then(schema::live_version);
        let version = version
            .filter(|version| version.key > self.last_key && version.revision <= self.revision)
            .ok_or_else(|| Error::Corrupt("a key is malformed or out of order".into()))?;
        self.last_key = version.key.clone();
        Ok(Some(version))
    }
}

#[derive(Clone)]
struct Records {
    source: Arc<dyn Source>,
    size_bytes: u64,
    at: u64,
}

impl Records {
    fn read(&mut self) -> Result<Kind, Error> {
        let at = self.at;
        let corrupt = || Error::Corrupt(format!("the record at byte {at} is malformed"));
        let mut frame = self.take(FRAME_BYTES)?;
        let (length, checksum) = (frame.get_u32_le() as usize, frame.get_u64_le());
        if length > BODY_BYTES_MAX {
            return Err(corrupt());
        }
        let body = Some(self.take(length)?).filter(|body| xxh3_64(body) == checksum);
        body.and_then(|body| Record::decode(body).ok()?.kind).ok_or_else(corrupt)
    }

    fn take(&mut self, length: usize) -> Result<Bytes, Error> {
        if length as u64 > self.size_bytes - self.at {
            return Err(Error::Truncated(self.size_bytes));
        }
        let mut bytes = vec![0; length];
        self.source.read_into(&mut bytes, self.at)?;
        self.at += length as u64;
        Ok(bytes.into())
    }
}
