//! A reserve of disk space that lets writes succeed on a full copy-on-write file system.
//!
//! btrfs, ZFS and bcachefs do not reserve the space that a file already has. To overwrite a block,
//! they write another one, and free the first some seconds later. Compressed blocks of zeros take
//! no space at all. So on a full disk, a write into a preallocated file can fail, and a node that
//! cannot write its log has to exit. [`Ballast`] keeps the promise of [`File::allocate`] in two
//! ways:
//!
//! * The *ballast*, a file of random bytes, occupies some space. If an overwrite finds the disk
//!   full, a part of the ballast is released, and the write is retried.
//! * [`File::fill`] writes random bytes as well, so that later writes there free as much space as
//!   they take. Random bytes can be neither compressed nor deduplicated.
//!
//! Invariants:
//! * A file that grows never uses the ballast up: it gets the error of the full disk, as on other
//!   file systems. So does a file that was created and not synced yet: nothing depends on it, and
//!   the new files of the storage engine may be larger than any ballast.
//! * The ballast only grows in [`Disk::keep_reserve`], by no more than the caller allows. A quota
//!   may leave less space than the file system reports: if a part does not fit, nothing of it
//!   stays.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::io::Errno;

use crate::disk::is_full;
use crate::lock::Mutex;
use crate::{Disk, DiskSpace, Entropy, File, FileLock, OpenMode};

/// Name of the file that takes up the space.
const NAME: &str = "BALLAST";
/// Number of parts in which the ballast is released and restored.
const PARTS: u64 = 16;
/// Number of calls of [`Disk::keep_reserve`] that add nothing after the disk was full. Otherwise,
/// if a quota leaves less space than the file system reports, the ballast would take back the space
/// that it has just released.
const COOLDOWN_CALLS: u32 = 60;
/// Pause before a write is repeated, in case the space that was released is not free yet.
const PAUSE: Duration = Duration::from_millis(100);
/// Attempts to write while the disk is full. A pause follows at least every other one, so together
/// they take half a minute or more.
const ATTEMPTS_MAX: u32 = 600;

/// A disk with a copy-on-write file system, with a ballast; see the module.
#[derive(Debug)]
pub struct Ballast {
    disk: Arc<dyn Disk>,
    reserve: Arc<Reserve>,
}

#[derive(Debug)]
struct Reserve {
    disk: Arc<dyn Disk>,
    entropy: Arc<dyn Entropy>,
    directory: PathBuf,
    bytes: u64,
    pause: fn(Duration),
    /// The lock keeps the length of the file from changing while a part is added or released.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The file that takes up the space, once there is one.
    file: Option<Arc<dyn File>>,
    /// Number of calls that will still add nothing; see [`COOLDOWN_CALLS`].
    cooldown: u32,
}

/// An open file whose overwrites may use the ballast.
#[derive(Debug)]
struct ProtectedFile {
    file: Arc<dyn File>,
    /// Whether it was created through this handle, and not synced since.
    is_new: AtomicBool,
    reserve: Arc<Reserve>,
}

impl Ballast {
    /// Returns `disk` with a ballast of up to `bytes` in `directory`, which need not exist yet. A
    /// ballast that an earlier process left there is used at once. `pause` blocks a thread.
    pub fn new(
        disk: Arc<dyn Disk>,
        entropy: Arc<dyn Entropy>,
        directory: &Path,
        bytes: u64,
        pause: fn(Duration),
    ) -> Self {
        // If it cannot be opened now, `keep_reserve` creates or opens it later.
        let file = disk.open(&Self::path(directory), OpenMode::Write).ok();
        let reserved = disk.clone();
        let directory = directory.to_owned();
        let state = Mutex::new(State { file, cooldown: 0 });
        let reserve = Reserve { disk: reserved, entropy, directory, bytes, pause, state };
        Self { disk, reserve: Arc::new(reserve) }
    }

    /// Returns the path of the ballast in `directory`. Other file systems do not need the file.
    pub fn path(directory: &Path) -> PathBuf {
        directory.join(NAME)
    }
}

impl Reserve {
    /// Makes a change that needs no net space. While the disk is full, it releases ballast and
    /// retries.
    fn retry_with_ballast<T>(&self, change: impl Fn() -> io::Result<T>) -> io::Result<T> {
        for attempt in 0..ATTEMPTS_MAX {
            match change() {
                Err(error) if is_full(&error) => {
                    // Space that was released may be free at once, or only after a pause.
                    if attempt % 2 == 1 || !self.release_part() {
                        (self.pause)(PAUSE);
                    }
                }
                done => return done,
            }
        }
        change()
    }

    /// Releases a part of the ballast; returns `false` if there is none.
    fn release_part(&self) -> bool {
        let mut state = self.state.lock();
        state.cooldown = COOLDOWN_CALLS;
        let Some(file) = &state.file else { return false };
        let length = file.len().unwrap_or(0);
        length > 0 && file.set_len(length.saturating_sub(self.part())).is_ok()
    }

    /// Adds a part to the ballast, unless it is complete or a part is larger than `bytes_max`.
    fn restore(&self, bytes_max: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.cooldown > 0 || bytes_max < self.part() {
            state.cooldown = state.cooldown.saturating_sub(1);
            return Ok(());
        }
        let file = match state.file.clone() {
            Some(file) => file,
            None => self.disk.open(&Ballast::path(&self.directory), OpenMode::CreateOrOpen)?,
        };
        state.file = Some(file.clone());
        let length = file.len()?;
        let part = self.bytes.saturating_sub(length).min(self.part());
        if part == 0 {
            return Ok(());
        }
        let added =
            file.write_all_at(&self.random_bytes(part)?, length).and_then(|()| file.sync_data());
        if added.is_err() {
            state.cooldown = COOLDOWN_CALLS;
            file.set_len(length)?;
        }
        added
    }

    fn part(&self) -> u64 {
        self.bytes.div_ceil(PARTS)
    }

    /// Returns bytes that can be neither compressed nor shared with other files.
    fn random_bytes(&self, length: u64) -> io::Result<Vec<u8>> {
        let length = usize::try_from(length).map_err(io::Error::other)?;
        let mut state = self.entropy.u64();
        let mut bytes = Vec::with_capacity(length + 8);
        while bytes.len() < length {
            // SplitMix64: the system's random bytes would cost ten times as much.
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let word = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            bytes.extend_from_slice(&(word ^ (word >> 31)).to_le_bytes());
        }
        bytes.truncate(length);
        Ok(bytes)
    }
}

impl ProtectedFile {
    /// Writes into the file. `end` is the offset after the last byte.
    fn write(&self, end: u64, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        match write() {
            Err(error) if is_full(&error) && self.is_allocated(end) => {
                self.reserve.retry_with_ballast(write)
            }
            done => done,
        }
    }

    /// Whether the file was promised the space up to `end`.
    fn is_allocated(&self, end: u64) -> bool {
        let is_new = self.is_new.load(Ordering::Relaxed);
        !is_new && self.file.len().is_ok_and(|length| end <= length)
    }

    fn synced(&self, outcome: io::Result<()>) -> io::Result<()> {
        if outcome.is_ok() {
            self.is_new.store(false, Ordering::Relaxed);
        }
        outcome
    }
}

/// Reads and hints go straight to the file. Overwrites and syncs may use the ballast.
impl File for ProtectedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn read_from_page_cache(&self, buffer: &mut [u8], offset: u64) -> bool {
        self.file.read_from_page_cache(buffer, offset)
    }

    fn read_ahead(&self, offset: u64, length: u64) {
        self.file.read_ahead(offset, length);
    }

    fn evict(&self) {
        self.file.evict();
    }

    fn start_writeback(&self, offset: u64, length: u64) {
        self.file.start_writeback(offset, length);
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write(offset + bytes.len() as u64, || self.file.write_all_at(bytes, offset))
    }

    fn write_all_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let bytes: u64 = slices.iter().map(|slice| slice.len() as u64).sum();
        self.write(offset + bytes, || self.file.write_all_vectored_at(slices, offset))
    }

    /// Fails if the disk is full: this is how a file learns that it cannot have the space.
    fn fill(&self, offset: u64, length: u64) -> io::Result<()> {
        self.file.write_all_at(&self.reserve.random_bytes(length)?, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.synced(self.file.sync_data())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.synced(self.file.sync_all())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        if self.file.len()? < length {
            self.file.set_len(length)
        } else {
            self.reserve.retry_with_ballast(|| self.file.set_len(length))
        }
    }

    /// Checks the free space itself: ZFS only sets the length, and btrfs requests again the space
    /// that the file already has.
    fn allocate(&self, length: u64) -> io::Result<()> {
        let more = length.saturating_sub(self.file.len()?);
        if more == 0 {
            return Ok(());
        }
        if self.reserve.disk.space(&self.reserve.directory)?.available_bytes < more {
            return Err(Errno::NOSPC.into());
        }
        self.file.allocate(length)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn links(&self) -> io::Result<u64> {
        self.file.links()
    }
}

impl Disk for Ballast {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let file = self.disk.open(path, mode)?;
        let is_new = AtomicBool::new(file.is_empty()?);
        Ok(Arc::new(ProtectedFile { file, is_new, reserve: self.reserve.clone() }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.reserve.retry_with_ballast(|| self.disk.rename(from, to))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.reserve.retry_with_ballast(|| self.disk.remove_file(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.reserve.retry_with_ballast(|| self.disk.remove_dir_all(path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.disk.list(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.disk.exists(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.sync_dir(path)
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        self.disk.space(path)
    }

    fn keep_reserve(&self, bytes_max: u64) -> io::Result<()> {
        self.reserve.restore(bytes_max)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn FileLock>> {
        self.disk.lock(path)
    }
}
