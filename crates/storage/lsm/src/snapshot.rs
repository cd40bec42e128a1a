//! The sending side of a Raft snapshot: pins the tree's current files, and reads them in chunks for
//! another replica.
//!
//! The files are tables and *blob files*, which hold large values. A `FileDescriptor` is a file's
//! entry in the manifest.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::blob::BlobFile;
use crate::checksum::FileChecksum;
use crate::error::{Error, Result};
use crate::generation::{blob_name, table_name};
use crate::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use crate::manifest::encode_manifest;
use crate::table::{FileDescriptor, Table};
use crate::tree::Tree;
use crate::types::ReadPoint;
use crate::version::Version;

/// One file of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotFile {
    /// Its name, which a receiver keeps.
    pub name: String,
    /// Its length, bytes.
    pub bytes: u64,
    /// Checksum of the whole file, seeded with the random id of the file.
    pub checksum: u64,
}

/// A file that cannot be deleted while this value exists.
pub(crate) enum PinnedFile {
    Table(Arc<Table>),
    Blob(Arc<BlobFile>),
}

impl PinnedFile {
    /// Returns all files of `version`.
    pub(crate) fn all(version: &Version) -> Vec<Self> {
        let tables = version.tables().cloned().map(Self::Table);
        let blobs = version.blobs().iter().map(|used| Self::Blob(used.file.clone()));
        tables.chain(blobs).collect()
    }

    pub(crate) fn descriptor(&self) -> &FileDescriptor {
        match self {
            Self::Table(table) => table.descriptor(),
            Self::Blob(blob) => blob.descriptor(),
        }
    }

    pub(crate) fn name(&self) -> String {
        let number = self.descriptor().number;
        match self {
            Self::Table(_) => table_name(number),
            Self::Blob(_) => blob_name(number),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Table(table) => table.path(),
            Self::Blob(blob) => blob.path(),
        }
    }

    pub(crate) fn read_raw(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        match self {
            Self::Table(table) => table.read_raw(offset, buffer),
            Self::Blob(blob) => blob.read_raw(offset, buffer),
        }
    }
}

/// The files of one `Version` (the tree's set of tables at one moment) and a manifest that lists
/// them. They stay until the snapshot is dropped.
pub struct Snapshot {
    version: Arc<Version>,
    manifest: Bytes,
    files: Vec<SnapshotFile>,
    pinned: Vec<PinnedFile>,
}

impl Snapshot {
    pub(crate) fn new(tree: &Tree) -> Self {
        let version = tree.state.load().version.clone();
        // A manifest of one record, the *base*, which lists all files.
        let manifest = encode_manifest(&version.to_base(), tree.entropy.u128()).into();
        let pinned = PinnedFile::all(&version);
        let file = |pinned: &PinnedFile| SnapshotFile {
            name: pinned.name(),
            bytes: pinned.descriptor().bytes,
            checksum: pinned.descriptor().checksum,
        };
        let files = pinned.iter().map(file).collect();
        Self { version, manifest, files, pinned }
    }

    /// Returns the last revision and log index in the snapshot: those of the tables, without the
    /// memtables.
    pub fn point(&self) -> ReadPoint {
        self.version.point
    }

    /// Returns the files in the order of [`Snapshot::read_chunk`]'s index.
    pub fn files(&self) -> &[SnapshotFile] {
        &self.files
    }

    /// Returns the bytes of all files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|f| f.bytes).sum()
    }

    /// Returns a manifest of these files, for [`Staging::create`](crate::Staging::create).
    pub fn manifest(&self) -> Bytes {
        self.manifest.clone()
    }

    /// Reads up to `bytes_max` bytes of a file from `offset` on; empty at its end. Waits for
    /// the disk.
    ///
    /// # Errors
    /// [`Error::Chunk`] if there is no such file or `bytes_max` is over
    /// [`SNAPSHOT_CHUNK_BYTES_MAX`]. Environment and corruption errors.
    pub fn read_chunk(&self, file: usize, offset: u64, bytes_max: usize) -> Result<Bytes> {
        let pinned =
            if bytes_max <= SNAPSHOT_CHUNK_BYTES_MAX { self.pinned.get(file) } else { None };
        let Some(pinned) = pinned else {
            return Err(Error::Chunk { what: format!("{bytes_max} bytes of file {file}") });
        };
        let left = pinned.descriptor().bytes.saturating_sub(offset);
        let length = usize::try_from(left).unwrap_or(usize::MAX).min(bytes_max);
        let mut buffer = vec![0; length];
        pinned.read_raw(offset, &mut buffer)?;
        Ok(buffer.into())
    }
}

impl Snapshot {
    /// Returns a check for a file that is sent from its beginning to its end; `None` if there is no
    /// such file. [`Snapshot::read_chunk`] itself verifies nothing.
    pub fn check(&self, file: usize) -> Option<FileCheck> {
        let descriptor = self.pinned.get(file)?.descriptor();
        Some(FileCheck {
            hasher: FileChecksum::new(descriptor.unique_id),
            expected: descriptor.checksum,
        })
    }
}

/// Checks whether the bytes of a file, given in order, are those that were written.
pub struct FileCheck {
    hasher: FileChecksum,
    expected: u64,
}

impl FileCheck {
    /// Adds the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
    }

    /// Whether the bytes so far are the whole file, as it was written.
    pub fn matches(&self) -> bool {
        self.hasher.digest() == self.expected
    }
}

impl fmt::Debug for FileCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileCheck").finish_non_exhaustive()
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot")
            .field("point", &self.point())
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
}
