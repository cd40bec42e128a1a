//! Verifies the length and checksum of a whole file against its manifest entry, at once or in
//! steps.

use std::path::Path;

use holdfast_env::{Disk, OpenMode, open_with_retries};

use crate::checksum::FileChecksum;
use crate::error::{Error, Result};
use crate::table::parts::missing_is_corrupt;
use crate::table::writer::FileDescriptor;

/// Most bytes of a single read.
const READ_BYTES: u64 = 1 << 20;

/// The verification of one file, as far as it was read.
pub(crate) struct Verifier {
    /// The file's entry in the manifest, with the expected length and checksum.
    descriptor: FileDescriptor,
    hasher: FileChecksum,
    offset: u64,
}

impl Verifier {
    pub(crate) fn new(descriptor: &FileDescriptor) -> Self {
        Self { descriptor: *descriptor, hasher: FileChecksum::new(descriptor.unique_id), offset: 0 }
    }

    /// Reads up to `bytes` more of the file; returns whether more is left.
    pub(crate) fn read_some(&mut self, disk: &dyn Disk, path: &Path, bytes: u64) -> Result<bool> {
        // `open_with_retries` may retry while the process is out of file descriptors.
        let file = open_with_retries(|| disk.open(path, OpenMode::Read));
        let file = file.map_err(|e| missing_is_corrupt(e, path, "open"))?;
        let actual = file.len().map_err(|e| Error::io("measure", path, e))?;
        if actual != self.descriptor.bytes {
            return Err(Error::corrupt(path, actual, "file has the wrong length"));
        }
        let end = actual.min(self.offset.saturating_add(bytes));
        let part = |offset: u64| usize::try_from((end - offset).min(READ_BYTES)).unwrap_or(0);
        let mut buffer = vec![0; part(self.offset)];
        while self.offset < end {
            let bytes = buffer.get_mut(..part(self.offset)).unwrap_or_default();
            file.read_exact_at(bytes, self.offset)
                .map_err(|e| missing_is_corrupt(e, path, "read"))?;
            self.hasher.update(bytes);
            self.offset += bytes.len() as u64;
        }
        if end < actual {
            return Ok(true);
        }
        if self.hasher.digest() != self.descriptor.checksum {
            return Err(Error::corrupt(path, 0, "file checksum mismatch"));
        }
        Ok(false)
    }
}

/// Reads the whole file once and compares it with its descriptor.
pub(crate) fn verify_file(disk: &dyn Disk, path: &Path, descriptor: &FileDescriptor) -> Result<()> {
    Verifier::new(descriptor).read_some(disk, path, u64::MAX).map(drop)
}
