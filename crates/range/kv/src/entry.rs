//! A key-value entry with its metadata, and its encoding in the engine's `data` column family.
//!
//! The record of one version is little-endian. The engine itself stores the key and the revision.
//! ```text
//! offset  size  field
//!      0     1  format: 1, plus 0x10 if a lease follows, plus 0x20 if an expiry follows
//!      1     8  create revision
//!      9     8  version
//!     17     8  lease                (only with 0x10)
//!      …     8  expires at, ms       (only with 0x20)
//!      …     …  value, to the end
//! ```
//! A deleted key is the engine's tombstone and has no record.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use holdfast_model::{LeaseId, Revision};

use crate::{Error, Result};

const FORMAT: u8 = 1;
const FORMAT_MASK: u8 = 0x0f;
const HAS_LEASE: u8 = 0x10;
const HAS_EXPIRY: u8 = 0x20;
/// Shortest and longest record without its value, bytes.
const HEADER_BYTES_MIN: usize = 17;
pub(crate) const HEADER_BYTES_MAX: usize = 33;

/// One key with its version data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub key: Bytes,
    /// The value; empty if only keys were requested.
    pub value: Bytes,
    /// Revision of this version.
    pub revision: Revision,
    /// Revision at which the key was created.
    pub create_revision: Revision,
    /// Number of writes since the key was created; 1 means just created.
    pub version: u64,
    /// The lease it is attached to; id 0 means none.
    pub lease: LeaseId,
    /// Range time (the replicated clock) at which the entry expires, milliseconds; 0 means never.
    pub expires_at_ms: u64,
}

/// Returns the range time at which a record of the `data` family expires, in milliseconds; `None`
/// if it never does or is not such a record. The engine uses it to guide compactions.
pub fn record_expires_at_ms(record: &[u8]) -> Option<u64> {
    let format = *record.first()?;
    if format & FORMAT_MASK != FORMAT || format & HAS_EXPIRY == 0 {
        return None;
    }
    let at = if format & HAS_LEASE == 0 { 17 } else { 25 };
    let field = record.get(at..)?.first_chunk::<8>()?;
    Some(u64::from_le_bytes(*field))
}

/// Returns the length of the part of a record of the `data` family that precedes its value, at most
/// that of the record. The engine stores these parts apart, for reads that need no values.
pub fn record_head_bytes(record: &[u8]) -> usize {
    let format = record.first().copied().unwrap_or(0);
    let optional = (format & (HAS_LEASE | HAS_EXPIRY)).count_ones() as usize;
    record.len().min(HEADER_BYTES_MIN + optional * size_of::<u64>())
}

/// Returns a placeholder for a record that was not read, because its value is long and is not
/// needed. Only its expiry is known.
pub(crate) fn unread_record(expires_at_ms: Option<u64>, _record_bytes: usize) -> Bytes {
    let entry = Entry { expires_at_ms: expires_at_ms.unwrap_or(0), ..Entry::default() };
    let mut record = BytesMut::with_capacity(HEADER_BYTES_MAX);
    entry.encode(&mut record);
    record.freeze()
}

impl Entry {
    /// Whether the record of the entry was not read. Only its key, revision and expiry are known
    /// then, which is enough to remove it together with its lease.
    pub(crate) fn is_unread(&self) -> bool {
        self.version == 0
    }

    /// Whether the entry is hidden from current reads at range time `clock_ms`.
    pub fn is_expired(&self, clock_ms: u64) -> bool {
        self.expires_at_ms != 0 && self.expires_at_ms <= clock_ms
    }

    /// The size of the entry in byte budgets: key, value and fixed part.
    pub fn weight(&self) -> usize {
        self.key.len() + self.value.len() + std::mem::size_of::<Self>()
    }

    /// Returns the length of this version's record with a value of `value_bytes`.
    pub(crate) fn record_bytes(&self, value_bytes: usize) -> usize {
        let optional = usize::from(self.lease.0 != 0) + usize::from(self.expires_at_ms != 0);
        HEADER_BYTES_MIN + optional * size_of::<u64>() + value_bytes
    }

    /// Upper bound of the length of this version's record, bytes.
    pub(crate) fn record_bytes_max(&self) -> usize {
        HEADER_BYTES_MAX + self.value.len()
    }

    /// Appends the record of this version to `buffer`.
    pub(crate) fn encode(&self, buffer: &mut impl BufMut) {
        let lease = if self.lease.0 == 0 { 0 } else { HAS_LEASE };
        let expiry = if self.expires_at_ms == 0 { 0 } else { HAS_EXPIRY };
        buffer.put_u8(FORMAT | lease | expiry);
        buffer.put_u64_le(self.create_revision.0);
        buffer.put_u64_le(self.version);
        if lease != 0 {
            buffer.put_u64_le(self.lease.0);
        }
        if expiry != 0 {
            buffer.put_u64_le(self.expires_at_ms);
        }
        buffer.put_slice(&self.value);
    }

    /// Decodes the record of `key` at `revision`. Cost: no copy, the value is a slice of `record`.
    pub(crate) fn decode(key: Bytes, revision: Revision, mut record: Bytes) -> Result<Self> {
        let mut entry = Self::decode_head(key, revision, &record)?;
        // Unlike a slice, this changes no reference count.
        record.advance(record_head_bytes(&record));
        // An empty value must not keep its block in memory.
        if !record.is_empty() {
            entry.value = record;
        }
        Ok(entry)
    }

    /// Like [`Entry::decode`], but leaves out the value. Only the head of the record is needed.
    #[inline]
    pub(crate) fn decode_head(key: Bytes, revision: Revision, record: &[u8]) -> Result<Self> {
        let mut reader = Fields { record, at: 0 };
        let format = reader.byte()?;
        if format & FORMAT_MASK != FORMAT || format & !(FORMAT_MASK | HAS_LEASE | HAS_EXPIRY) != 0 {
            return Err(Error::MalformedRecord { family: "data", what: "unknown format" });
        }
        let create_revision = Revision(reader.word()?);
        let version = reader.word()?;
        let lease = if format & HAS_LEASE == 0 { 0 } else { reader.word()? };
        let expires_at_ms = if format & HAS_EXPIRY == 0 { 0 } else { reader.word()? };
        let (value, lease) = (Bytes::new(), LeaseId(lease));
        Ok(Self { key, value, revision, create_revision, version, lease, expires_at_ms })
    }
}

/// Reads fixed-width fields from the front of a record.
struct Fields<'a> {
    record: &'a [u8],
    at: usize,
}

impl Fields<'_> {
    const SHORT: Error = Error::MalformedRecord { family: "data", what: "record too short" };

    #[inline]
    fn byte(&mut self) -> Result<u8> {
        let byte = *self.record.get(self.at).ok_or(Self::SHORT)?;
        self.at += 1;
        Ok(byte)
    }

    #[inline]
    fn word(&mut self) -> Result<u64> {
        let bytes = self.record.get(self.at..self.at + 8).ok_or(Self::SHORT)?;
        self.at += 8;
        Ok(u64::from_le_bytes(bytes.try_into().map_err(|_| Self::SHORT)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(lease: u64, expires_at_ms: u64, value: &'static [u8]) -> Entry {
        Entry {
            key: "k".into(),
            value: value.into(),
            revision: Revision(9),
            create_revision: Revision(4),
            version: 3,
            lease: LeaseId(lease),
            expires_at_ms,
        }
    }

    #[test]
    fn a_record_decodes_to_the_entry_it_was_made_of() {
        for (lease, expires) in [(0, 0), (1, 0), (0, 1), (u64::MAX, u64::MAX)] {
            for value in [&b""[..], b"v", b"a longer value"] {
                let entry = entry(lease, expires, value);
                let mut buffer = Vec::new();
                entry.encode(&mut buffer);
                let read = record_expires_at_ms(&buffer);
                assert_eq!(read, (expires > 0).then_some(expires));
                assert!(buffer.len() <= entry.record_bytes_max());
                assert_eq!(buffer.len(), entry.record_bytes(value.len()));
                assert_eq!(record_head_bytes(&buffer), buffer.len() - value.len());
                let decoded = Entry::decode("k".into(), Revision(9), buffer.into());
                assert_eq!(decoded.unwrap(), entry);
            }
        }
    }

    #[test]
    fn an_unread_entry_is_distinguished_from_a_stored_one_and_expires_like_it() {
        let decoded = |record| Entry::decode("k".into(), Revision(9), record).unwrap();
        for expires in [None, Some(7)] {
            let unread = decoded(unread_record(expires, 0));
            assert!(unread.is_unread());
            assert_eq!(unread.expires_at_ms, expires.unwrap_or(0));
        }
        let mut stored = Vec::new();
        entry(0, 0, b"").encode(&mut stored);
        assert!(!decoded(stored.into()).is_unread());
    }

    #[test]
    fn a_cut_or_foreign_record_is_refused() {
        let mut buffer = Vec::new();
        entry(5, 6, b"").encode(&mut buffer);
        for cut in 0..buffer.len() {
            let part = Bytes::copy_from_slice(&buffer[..cut]);
            assert!(Entry::decode("k".into(), Revision(1), part).is_err(), "{cut} bytes");
        }
        for format in [0, 2, 0x41, 0x81] {
            buffer[0] = format;
            let record = Bytes::copy_from_slice(&buffer);
            assert!(Entry::decode("k".into(), Revision(1), record).is_err(), "format {format}");
        }
    }
}
