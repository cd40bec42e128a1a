//! The files of a Linux machine.
//!
//! This implements the traits `Disk` and `File`, which a simulation replaces. Within
//! `with_descriptor_retries`, `open_with_retries` waits for a free file descriptor instead of
//! failing.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::fs;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{Advice, FallocateFlags, FlockOperation, OFlags};
use rustix::io::ReadWriteFlags;

use crate::write_out::start_writeback;
use crate::{Disk, DiskSpace, File, FileLock, Inodes, OpenMode};
use crate::{open_with_retries, with_descriptor_retries};

/// Bytes that one write of [`File::fill`] has. The page cache keeps them in one folio, and ext4
/// visits every block of a folio for each later write and sync there.
const FILL_BYTES: usize = 32 * 1024;

/// The machine's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

/// An open file, and the length up to which this handle has allocated it.
#[derive(Debug)]
struct RealFile(fs::File, AtomicU64);

#[derive(Debug)]
struct RealLock(#[allow(dead_code)] fs::File);

impl FileLock for RealLock {}

impl File for RealFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buffer, offset)
    }

    /// Returns whether all bytes were in the page cache; never waits for the device.
    fn read_from_page_cache(&self, buffer: &mut [u8], offset: u64) -> bool {
        let length = buffer.len();
        // Some file systems refuse the flag, and some kernels return too few bytes with it.
        let buffers = &mut [IoSliceMut::new(buffer)];
        rustix::io::preadv2(&self.0, buffers, offset, ReadWriteFlags::NOWAIT) == Ok(length)
    }

    fn read_ahead(&self, offset: u64, length: u64) {
        // A length of 0 would mean the whole rest of the file.
        if let Some(length) = std::num::NonZeroU64::new(length) {
            let _ = rustix::fs::fadvise(&self.0, offset, Some(length), Advice::WillNeed);
        }
    }

    /// Writes zeros, so that later writes there change no metadata and take no further space.
    fn fill(&self, offset: u64, length: u64) -> io::Result<()> {
        static ZEROS: [u8; FILL_BYTES] = [0; FILL_BYTES];
        let length = usize::try_from(length).map_err(io::Error::other)?;
        (0..length).step_by(FILL_BYTES).try_for_each(|done| {
            self.write_all_at(&ZEROS[..FILL_BYTES.min(length - done)], offset + done as u64)
        })
    }

    fn evict(&self) {
        let _ = rustix::fs::fadvise(&self.0, 0, None, Advice::DontNeed);
    }

    /// Starts writeback without waiting for it, so that a later sync has little left to do.
    fn start_writeback(&self, offset: u64, length: u64) {
        start_writeback(self.0.as_fd(), offset, length);
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn write_all_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        // IOV_MAX is 1024 on Linux.
        let mut at = offset;
        for part in slices.chunks(1024) {
            let expected: usize = part.iter().map(|s| s.len()).sum();
            let written = loop {
                match rustix::io::pwritev(&self.0, part, at) {
                    Err(rustix::io::Errno::INTR) => {}
                    other => break other?,
                }
            };
            if written < expected {
                write_rest(&self.0, part, written, at)?;
            }
            at += expected as u64;
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.1.fetch_min(length, Ordering::Relaxed);
        self.0.set_len(length)
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        // Some file systems visit every page of the range, even those that are allocated.
        let start = Some(self.1.load(Ordering::Relaxed)).filter(|end| *end < length).unwrap_or(0);
        match rustix::fs::fallocate(&self.0, FallocateFlags::empty(), start, length - start) {
            Ok(()) => {
                self.1.store(length, Ordering::Relaxed);
                Ok(())
            }
            // Some file systems cannot reserve; a longer file is the best they offer.
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {
                if self.len()? < length { self.0.set_len(length) } else { Ok(()) }
            }
            Err(error) => Err(error.into()),
        }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn links(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.nlink())
    }
}

/// Finishes a vectored write that the kernel cut short after `written` bytes.
fn write_rest(file: &fs::File, part: &[IoSlice<'_>], written: usize, at: u64) -> io::Result<()> {
    let (mut skip, mut at) = (written, at);
    for slice in part {
        let fresh = slice.get(skip.min(slice.len())..).unwrap_or_default();
        file.write_all_at(fresh, at + (slice.len() - fresh.len()) as u64)?;
        skip = skip.saturating_sub(slice.len());
        at += slice.len() as u64;
    }
    Ok(())
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let mut options = fs::OpenOptions::new();
        options.read(true).mode(0o600);
        match mode {
            OpenMode::Read => &mut options,
            OpenMode::Write => options.write(true),
            OpenMode::CreateNew => options.write(true).create_new(true),
            OpenMode::CreateOrOpen => options.write(true).create(true).truncate(false),
        };
        let file = options.open(path)?;
        if mode == OpenMode::Read {
            // An update of the access time may wait for the file system's journal, even in
            // `read_from_page_cache`. Only the owner of a file may turn it off.
            let _ = rustix::fs::fcntl_setfl(&file, OFlags::NOATIME);
        }
        Ok(Arc::new(RealFile(file, AtomicU64::new(0))))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let mut paths =
            fs::read_dir(path)?.map(|e| e.map(|e| e.path())).collect::<io::Result<Vec<_>>>()?;
        paths.sort();
        Ok(paths)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        fs::exists(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        // The caller has changed the directory and cannot go back.
        with_descriptor_retries(|| open_with_retries(|| fs::File::open(path)))?.sync_all()
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(DiskSpace {
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
            available_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            inodes: Inodes::reported(stat.f_files, stat.f_favail),
        })
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn FileLock>> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Box::new(RealLock(file)))
    }
}
