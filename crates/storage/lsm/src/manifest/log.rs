//! The manifest file: an append-only log whose first record (the *base*) lists all files of the
//! tree, and whose later records (*edits*) add and remove files.
//!
//! ```text
//! header:
//!   0  magic     8 bytes
//!   8  version   u32
//!  12  zero      u32
//!  16  unique_id u128
//! records from 32 on:
//!   0  marker    u32    finds records after a damaged one
//!   4  bytes     u32    of the payload
//!   8  checksum  u64    xxh3 of `bytes` and the payload, seeded by unique id and record offset
//!  16  payload          (`edit.rs`)
//! zeros up to the reserved length
//! ```
//!
//! The header has no checksum. So the versions of this format are 1, 2, 4, 7, 8 and so on, the
//! numbers with an odd number of one bits: a single flipped bit turns none of them into another.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_env::{Disk, Entropy, File, OpenMode};

use crate::checksum::{self, UniqueId};
use crate::codec::{Decoder, Encode};
use crate::error::{Error, Result};
use crate::limits::MANIFEST_BYTES_MAX;
use crate::manifest::edit::Edit;

const MAGIC: &[u8; 8] = b"HFMANIF\n";
const VERSION: u32 = 1;
const _: () = assert!(is_version(VERSION), "one flipped bit could make it another version");
const HEADER_BYTES: usize = 32;
const RECORD_HEADER_BYTES: usize = 16;
const MARKER: u32 = 0x4d46_4861;
/// Space is reserved in steps of this size, so that appending changes no metadata and a full disk
/// is noticed before anything is half written.
const RESERVE_BYTES: u64 = 64 << 10;

/// A manifest open for appending.
#[derive(Debug)]
pub(crate) struct ManifestLog {
    file: Arc<dyn File>,
    path: PathBuf,
    unique_id: UniqueId,
    /// Offset after the last record.
    end: u64,
    /// Length of the file, including preallocated space.
    reserved: u64,
    /// Length right after the last rewrite.
    base_bytes: u64,
    is_poisoned: bool,
}

impl ManifestLog {
    /// Durably replaces the manifest at `path` with one that holds only `base`, and opens it.
    pub(crate) fn create(
        disk: &dyn Disk,
        entropy: &dyn Entropy,
        path: &Path,
        base: &Edit,
    ) -> Result<Self> {
        let unique_id = entropy.u128();
        let content = encode_manifest(base, unique_id);
        let temporary = path.with_extension("tmp");
        let failed = |action| {
            let path = temporary.clone();
            move |e| Error::io(action, &path, e)
        };
        let file = disk.open(&temporary, OpenMode::CreateOrOpen).map_err(failed("create"))?;
        let end = content.len() as u64;
        let reserved = end.next_multiple_of(RESERVE_BYTES);
        file.set_len(0)
            .and_then(|()| file.allocate(reserved))
            .and_then(|()| file.write_all_at(&content, 0))
            .and_then(|()| {
                // `defect!` is true only if a test enables this seeded bug: the sync is skipped.
                if holdfast_env::defect!(RENAME_BEFORE_SYNC) { Ok(()) } else { file.sync_all() }
            })
            .map_err(failed("write"))?;
        let directory = path.parent().unwrap_or(path);
        disk.rename(&temporary, path)
            .and_then(|()| disk.sync_dir(directory))
            .map_err(|e| Error::fatal_io("replace", path, e))?;
        let path = path.to_path_buf();
        Ok(Self { file, path, unique_id, end, reserved, base_bytes: end, is_poisoned: false })
    }

    /// Opens the manifest at `path` for appending after its last good record. `bytes` is its
    /// content, and `read` is what [`read_manifest`] made of it.
    ///
    /// Everything up to there is written again, and the length is set. If a sync failed before the
    /// previous process exited, the page cache may hold pages that are readable and count as clean,
    /// but never reached the disk. The next sync writes back only pages that were written again.
    ///
    /// # Errors
    /// [`Error::Unsynced`]: nothing may rely on what was read.
    pub(crate) fn reopen(
        disk: &dyn Disk,
        path: &Path,
        bytes: &[u8],
        read: &ReadManifest,
    ) -> Result<Self> {
        let file = disk.open(path, OpenMode::Write).map_err(|e| Error::io("open", path, e))?;
        let found = bytes.get(..read.end as usize).unwrap_or(bytes);
        file.set_len(read.end)
            .and_then(|()| file.write_all_at(found, 0))
            .and_then(|()| file.sync_all())
            .map_err(|source| Error::Unsynced { path: path.to_path_buf(), source })?;
        Ok(Self {
            file,
            path: path.to_path_buf(),
            unique_id: read.unique_id,
            end: read.end,
            reserved: read.end,
            base_bytes: read.base_end,
            is_poisoned: false,
        })
    }

    /// Appends an edit and makes it durable.
    ///
    /// # Errors
    /// [`Error::NoSpace`]: nothing was written. A failed write or sync is fatal: whether the edit
    /// is on the disk is unknown, and every further append is rejected.
    pub(crate) fn append(&mut self, edit: &Edit) -> Result<()> {
        assert!(!edit.is_base, "a manifest has one base");
        if self.is_poisoned {
            return Err(Error::Poisoned);
        }
        let record = encode_record(&edit.encode(), self.unique_id, self.end);
        let end = self.end + record.len() as u64;
        if end > self.reserved {
            let reserved = end.next_multiple_of(RESERVE_BYTES);
            self.file.allocate(reserved).map_err(|e| Error::io("reserve", &self.path, e))?;
            self.reserved = reserved;
        }
        let outcome = self
            .file
            .write_all_at(&record, self.end)
            .and_then(|()| self.file.sync_all())
            .map_err(|e| Error::fatal_io("sync", &self.path, e));
        self.is_poisoned = outcome.is_err();
        outcome?;
        self.end = end;
        Ok(())
    }

    /// Rejects every further append, because the content on the disk is no longer known.
    pub(crate) fn poison(&mut self) {
        self.is_poisoned = true;
    }

    /// Returns the bytes appended since the last rewrite.
    pub(crate) fn grown_bytes(&self) -> u64 {
        self.end - self.base_bytes
    }
}

/// Encodes a manifest that holds only `base`.
pub(crate) fn encode_manifest(base: &Edit, unique_id: UniqueId) -> Vec<u8> {
    assert!(base.is_base && base.removed.is_empty(), "a manifest begins with a base");
    let mut out = Vec::new();
    out.extend_from_slice(MAGIC);
    out.put_u32(VERSION);
    out.put_u32(0);
    out.put_u128(unique_id);
    let record = encode_record(&base.encode(), unique_id, HEADER_BYTES as u64);
    out.extend_from_slice(&record);
    out
}

fn encode_record(payload: &[u8], unique_id: UniqueId, offset: u64) -> Vec<u8> {
    let mut covered = Vec::with_capacity(4 + payload.len());
    covered.put_u32(u32::try_from(payload.len()).expect("an edit is below 4 GiB"));
    covered.extend_from_slice(payload);
    let mut out = Vec::with_capacity(RECORD_HEADER_BYTES + payload.len());
    out.put_u32(MARKER);
    out.put_u32(u32::try_from(payload.len()).expect("an edit is below 4 GiB"));
    out.put_u64(checksum::at(unique_id, offset, &covered));
    out.extend_from_slice(payload);
    out
}

/// The content of a manifest.
#[derive(Debug)]
pub(crate) struct ReadManifest {
    /// The base with all edits applied.
    pub(crate) base: Edit,
    unique_id: UniqueId,
    /// The end of the last good record.
    end: u64,
    /// The end of the first record.
    base_end: u64,
    /// Whether a torn record follows at `end`.
    pub(crate) is_torn: bool,
}

/// Reads the manifest in `bytes`; `path` is for messages only.
pub(crate) fn read_manifest(bytes: &[u8], path: &Path) -> Result<ReadManifest> {
    if bytes.len() as u64 > MANIFEST_BYTES_MAX {
        return Err(Error::corrupt(path, 0, "manifest is too long"));
    }
    let unique_id = decode_header(bytes).map_err(|what| {
        newer_format_error(path, bytes).unwrap_or_else(|| Error::corrupt(path, 0, what))
    })?;
    let first = record_at(bytes, HEADER_BYTES, unique_id)
        .and_then(|(payload, end)| Some((Edit::decode(payload)?, end)))
        .filter(|(edit, _)| {
            edit.is_base && edit.removed.is_empty() && edit.removed_blobs.is_empty()
        });
    let Some((mut base, base_end)) = first else {
        return Err(Error::corrupt(path, HEADER_BYTES as u64, "manifest has no base"));
    };
    let mut end = base_end;
    while let Some((payload, next)) = record_at(bytes, end, unique_id) {
        let edit = Edit::decode(payload).filter(|e| !e.is_base);
        if !edit.is_some_and(|edit| base.apply(&edit)) {
            return Err(Error::corrupt(path, end as u64, "manifest is inconsistent"));
        }
        end = next;
    }
    if has_record_after(bytes, end, unique_id) {
        return Err(Error::corrupt(
            path,
            end as u64,
            "manifest has an invalid record before its end",
        ));
    }
    let is_torn = bytes.get(end..).unwrap_or_default().iter().any(|b| *b != 0);
    Ok(ReadManifest { base, unique_id, end: end as u64, base_end: base_end as u64, is_torn })
}

/// Returns the good records from the first one on, each with offset and length, for inspection.
pub(crate) fn edits_of(bytes: &[u8]) -> Vec<(u64, u64, Edit)> {
    let mut edits = Vec::new();
    let Ok(unique_id) = decode_header(bytes) else { return edits };
    let mut at = HEADER_BYTES;
    while let Some((payload, next)) = record_at(bytes, at, unique_id) {
        let Some(edit) = Edit::decode(payload) else { break };
        edits.push((at as u64, (next - at) as u64, edit));
        at = next;
    }
    edits
}

/// Returns an error if a newer binary wrote the manifest.
pub(crate) fn newer_format_error(path: &Path, bytes: &[u8]) -> Option<Error> {
    let rest = bytes.strip_prefix(MAGIC)?;
    let found = Decoder::new(rest).u32().filter(|found| *found > VERSION && is_version(*found))?;
    Some(Error::Newer { path: path.to_path_buf(), found, known: VERSION })
}

/// Whether `number` can be a version of the format; after a single flipped bit it cannot.
const fn is_version(number: u32) -> bool {
    number.count_ones() % 2 == 1
}

fn decode_header(bytes: &[u8]) -> std::result::Result<UniqueId, &'static str> {
    let mut decoder = Decoder::new(bytes);
    if decoder.bytes(8) != Some(MAGIC) {
        return Err("manifest has a wrong magic number");
    }
    if decoder.u32() != Some(VERSION) {
        return Err("manifest has an unknown version");
    }
    decoder.u32().and_then(|_| decoder.u128()).ok_or("manifest is truncated")
}

/// Returns the payload of the good record at `offset`, and the offset of the next one.
fn record_at(bytes: &[u8], offset: usize, unique_id: UniqueId) -> Option<(&[u8], usize)> {
    let mut decoder = Decoder::new(bytes.get(offset..)?);
    if decoder.u32()? != MARKER {
        return None;
    }
    let length = decoder.u32()?;
    let checksum = decoder.u64()?;
    let payload = decoder.bytes(length as usize)?;
    let mut covered = Vec::with_capacity(4 + payload.len());
    covered.put_u32(length);
    covered.extend_from_slice(payload);
    (checksum == checksum::at(unique_id, offset as u64, &covered))
        .then_some((payload, offset + RECORD_HEADER_BYTES + payload.len()))
}

/// Whether any good record begins after `offset`.
fn has_record_after(bytes: &[u8], offset: usize, unique_id: UniqueId) -> bool {
    let marker = MARKER.to_le_bytes();
    let rest = bytes.get(offset + 1..).unwrap_or_default();
    rest.windows(marker.len())
        .enumerate()
        .filter(|(_, window)| *window == marker)
        .any(|(i, _)| record_at(bytes, offset + 1 + i, unique_id).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_model::{LogIndex, Revision};

    fn base() -> Edit {
        Edit { is_base: true, next_file: 1, ..Edit::default() }
    }

    fn manifest(edits: u64) -> Vec<u8> {
        let mut bytes = encode_manifest(&base(), 42);
        for i in 1..=edits {
            let point = ReadPoint { revision: Revision(i), index: LogIndex(i), clock_ms: i };
            let edit = Edit { point, next_file: i, ..Edit::default() };
            let record = encode_record(&edit.encode(), 42, bytes.len() as u64);
            bytes.extend_from_slice(&record);
        }
        bytes
    }

    use crate::types::ReadPoint;

    #[test]
    fn torn_last_edit_is_dropped_and_the_rest_kept() {
        let whole = manifest(3);
        let two = manifest(2).len();
        for end in two + 1..whole.len() {
            let read = read_manifest(&whole[..end], Path::new("m")).unwrap();
            assert_eq!(read.base.point.index, LogIndex(2));
            assert_eq!(read.end, two as u64);
            assert!(read.is_torn);
        }
        let read = read_manifest(&whole, Path::new("m")).unwrap();
        assert_eq!(read.base.point.index, LogIndex(3));
        assert!(!read.is_torn);
    }

    #[test]
    fn damage_before_a_good_edit_is_corruption() {
        let whole = manifest(3);
        let last = manifest(2).len();
        for at in 0..last {
            let mut bad = whole.clone();
            bad[at] ^= 0x10;
            // The reserved word of the header is ignored.
            if (12..16).contains(&at) {
                continue;
            }
            assert!(read_manifest(&bad, Path::new("m")).is_err(), "byte {at}");
        }
    }

    #[test]
    fn a_flipped_bit_of_the_version_is_corruption_whichever_program_wrote_it() {
        let path = Path::new("m");
        for version in [1_u32, 2, 4, 7, 8] {
            let mut whole = manifest(1);
            whole[8..12].copy_from_slice(&version.to_le_bytes());
            assert_eq!(
                newer_format_error(path, &whole).is_some(),
                version > VERSION,
                "version {version}"
            );
            for bit in 0..32 {
                let mut bad = whole.clone();
                bad[8 + bit / 8] ^= 1 << (bit % 8);
                let error = read_manifest(&bad, path).unwrap_err();
                assert!(error.is_corruption(), "bit {bit} of version {version}: {error}");
            }
        }
    }
}
