//! The interface to files.
//!
//! The interface is as narrow as an engine needs: positioned reads and writes, explicit syncs of
//! data and of directory entries, preallocation, atomic rename, hard links. Data that is not
//! synced is not promised to survive.

use std::fmt::Debug;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::io::Errno;

/// The mode in which [`Disk::open`] opens a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, for reading only.
    Read,
    /// An existing file, for reading and writing.
    Write,
    /// A new file, for reading and writing; fails with `AlreadyExists` if there is one.
    CreateNew,
    /// A file for reading and writing, created if missing, kept as it is if not.
    CreateOrOpen,
}

/// Space of the file system that holds a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Total space, bytes.
    pub total_bytes: u64,
    /// Space that this process may still use, bytes.
    pub available_bytes: u64,
    /// Its inodes; `None` if it reports no limit, as btrfs and many network file systems do.
    pub inodes: Option<Inodes>,
}

/// The number of files and directories that a file system can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inodes {
    /// All inodes.
    pub total: u64,
    /// The inodes that this process may still use.
    pub available: u64,
}

impl Inodes {
    /// Interprets the counts that `statvfs` returns. A file system without a limit reports a total
    /// of 0 or -1, or placeholders by which none of its inodes would be in use.
    pub fn reported(total: u64, available: u64) -> Option<Self> {
        let is_limited = available < total && total != u64::MAX;
        is_limited.then_some(Self { total, available })
    }
}

/// An exclusive lock on a file, held until dropped.
pub trait FileLock: Send + Sync + Debug {}

/// An open file. All methods take positions, so one handle serves many readers.
pub trait File: Send + Sync + Debug {
    /// Reads up to `buffer.len()` bytes at `offset`; 0 at or after the end.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Reads exactly `buffer.len()` bytes at `offset`, else fails with `UnexpectedEof`.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < buffer.len() {
            let rest = buffer.get_mut(done..).unwrap_or_default();
            match self.read_at(rest, offset + done as u64) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(n) => done += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Fills `buffer` with the bytes at `offset` if all of them are in the page cache, and never
    /// waits for the device. Returns false otherwise, and after any error: an ordinary read then
    /// has to follow, and the content of `buffer` means nothing.
    fn read_from_page_cache(&self, _buffer: &mut [u8], _offset: u64) -> bool {
        false
    }

    /// Announces that `length` bytes at `offset` will be read soon, so that they can be fetched
    /// while the caller does something else. Only a hint, so it cannot fail.
    fn read_ahead(&self, _offset: u64, _length: u64) {}

    /// Drops the synced content from the page cache, so that the next read reaches the device. Only
    /// a hint, so it cannot fail.
    fn evict(&self) {}

    /// Makes the device begin to write the data there, so that a later sync finds little left to
    /// do. Only a hint: nothing is durable afterwards, and it cannot fail.
    fn start_writeback(&self, _offset: u64, _length: u64) {}

    /// Writes all of `bytes` at `offset`, growing the file if needed.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Writes all slices one after another from `offset` on, in one system call where possible.
    fn write_all_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let mut at = offset;
        for slice in slices {
            self.write_all_at(slice, at)?;
            at += slice.len() as u64;
        }
        Ok(())
    }

    /// Writes `length` arbitrary bytes at `offset`, so that later writes there change no metadata
    /// and take no further space. All of them are in memory meanwhile.
    fn fill(&self, offset: u64, length: u64) -> io::Result<()> {
        self.write_all_at(&vec![0; usize::try_from(length).map_err(io::Error::other)?], offset)
    }

    /// Makes the content (and the length) durable.
    fn sync_data(&self) -> io::Result<()>;

    /// Makes content and all metadata durable.
    fn sync_all(&self) -> io::Result<()>;

    /// Truncates or extends (with zeros) the file to `length` bytes.
    fn set_len(&self, length: u64) -> io::Result<()>;

    /// Reserves space for `[0, length)` and grows the file to `length`, reading as zeros.
    fn allocate(&self, length: u64) -> io::Result<()>;

    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Returns the number of names that the file has: more than 1 after [`Disk::hard_link`], 0 once
    /// the last one is removed. A write through any of them changes the content of all.
    fn links(&self) -> io::Result<u64>;

    /// Whether the file has no content.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// A file system.
pub trait Disk: Send + Sync + Debug {
    /// Opens the file at `path`.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;

    /// Creates the directory and its parents, mode 0700; does nothing if they exist.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Atomically renames a file or directory, replacing a file of that name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Gives the file a second name, which is durable once its directory is synced. Some file
    /// systems cannot; see [`refuses_links`].
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Deletes a file name.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Deletes a directory with everything in it.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Returns the paths of the directory's entries, sorted by name.
    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>>;

    /// Whether a file or directory of that name exists.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Makes the entries of a directory (created, renamed, removed names) durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Returns the space of the file system that holds `path`.
    fn space(&self, path: &Path) -> io::Result<DiskSpace>;

    /// Puts some space in reserve for writes into space that files already have, if the file system
    /// would refuse them when it is full; does nothing on others. Takes at most `bytes_max` bytes.
    /// Call it periodically, with the free space that nothing else needs.
    fn keep_reserve(&self, _room: u64) -> io::Result<()> {
        Ok(())
    }

    /// Takes the exclusive lock on the file at `path`, creating it.
    ///
    /// # Errors
    /// `WouldBlock` if another process or handle holds it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn FileLock>>;

    /// Reads a whole small file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path, OpenMode::Read)?;
        let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    /// Replaces a small file durably: temporary name, sync, rename, sync of the directory.
    fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let temporary = path.with_extension("tmp");
        let file = self.open(&temporary, OpenMode::CreateOrOpen)?;
        file.set_len(0)?;
        file.write_all_at(bytes, 0)?;
        file.sync_all()?;
        self.rename(&temporary, path)?;
        match path.parent() {
            Some(parent) => self.sync_dir(parent),
            None => Ok(()),
        }
    }
}

/// Creates `dir` and its missing parents so that all of them survive a power cut: a name is durable
/// once the directory above it is synced.
pub fn create_durably(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let mut above: Vec<&Path> = Vec::new();
    for path in dir.ancestors().filter(|path| !path.as_os_str().is_empty()) {
        if !above.is_empty() && disk.exists(path)? {
            break;
        }
        above.push(path);
    }
    let existed = disk.exists(dir)?;
    disk.create_dir_all(dir)?;
    // Existing directories are synced too: the process that created one may have exited before its
    // name was durable.
    for path in above.into_iter().rev() {
        let parent = path.parent().map_or(path, |parent| {
            if parent.as_os_str().is_empty() { Path::new(".") } else { parent }
        });
        match disk.sync_dir(parent) {
            // A parent that we may not open belongs to another user, who is responsible for it.
            Err(error) if existed && error.kind() == io::ErrorKind::PermissionDenied => {}
            other => other?,
        }
    }
    Ok(())
}

/// Whether `error` means that the process, or the machine, has no file descriptor left: nothing was
/// opened, and the error says nothing about the data on the disk.
pub fn is_out_of_descriptors(error: &io::Error) -> bool {
    let code = error.raw_os_error().map(Errno::from_raw_os_error);
    matches!(code, Some(Errno::MFILE | Errno::NFILE))
}

/// Whether `error` means that the file system is full, or that there is no file descriptor left:
/// both are temporary, and neither says anything about the data on the disk.
pub fn is_out_of_space_or_descriptors(error: &io::Error) -> bool {
    is_full(error) || is_out_of_descriptors(error)
}

/// Whether `error` of [`Disk::hard_link`] means that the file cannot have another name there, while
/// a copy of it may work.
pub fn refuses_links(error: &io::Error) -> bool {
    let code = error.raw_os_error().map(Errno::from_raw_os_error);
    matches!(code, Some(Errno::PERM | Errno::OPNOTSUPP | Errno::NOSYS | Errno::MLINK | Errno::XDEV))
}

/// Whether `error` means that the file system is full, or that a quota is used up.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
