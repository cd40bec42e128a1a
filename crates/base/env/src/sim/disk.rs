//! An in-memory file system for simulations, which keeps only the data that a real one guarantees
//! to keep.
//!
//! [`SimDisk::crash`] returns the disk as a power cut leaves it, and [`SimDisk::kill`] as the death
//! of the process leaves it. Either way, the old disk fails from then on, so that no late write
//! reaches the new one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::io::Errno;

use super::content::{BadSector, Content, PAGE_BYTES, SECTOR_BYTES, is_zero};
use super::fault::{Effect, Fault, FaultId, Faults, Operation, eio, enospc};
use super::file::{SimFile, SimLock};
use super::random::Random;
use super::tree::{Inode, Tree};
use crate::{Disk, DiskSpace, File, FileLock, Inodes, OpenMode};

/// The size that `space` reports for a disk without a limit.
const UNLIMITED_BYTES: u64 = 1 << 50;

/// Marks the errors of a disk without power.
#[derive(Debug)]
struct PowerCut;

impl std::fmt::Display for PowerCut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the simulated disk has no power")
    }
}

impl std::error::Error for PowerCut {}

pub(super) fn power_cut() -> io::Error {
    io::Error::other(PowerCut)
}

/// Whether `error` is that of a disk without power.
pub fn is_power_cut(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<PowerCut>())
}

/// The number of calls on a disk, refused calls included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounters {
    /// Calls of every kind.
    pub operations: u64,
    /// Calls that change the disk or the data that survives; the numbers
    /// [`SimDisk::cut_power_at`] takes.
    pub mutations: u64,
    /// Reads of bytes.
    pub reads: u64,
    /// Writes of bytes; a vectored write is one.
    pub writes: u64,
    /// Syncs of files.
    pub syncs: u64,
    /// Syncs of files that failed and lost their data.
    pub failed_syncs: u64,
    /// Syncs of directories.
    pub directory_syncs: u64,
    /// Bytes that were read.
    pub bytes_read: u64,
    /// Bytes that callers asked to write.
    pub bytes_written: u64,
    /// Bytes whose writing was begun before a sync asked for it.
    pub bytes_written_out: u64,
    /// Calls refused because the disk had no space.
    pub refused_full: u64,
}

/// A call on a disk, as a watcher sees it before it happens.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// The operation that is about to happen.
    pub operation: Operation,
    /// Its file or directory; an open file has the name by which it was opened.
    pub path: &'a Path,
    /// The offset in the file, for reads and writes.
    pub offset: u64,
    /// The number of bytes, for reads and writes.
    pub bytes: usize,
}

/// See [`SimDisk::watch`].
type Watcher = Arc<dyn Fn(&SimDisk, Call<'_>) + Send + Sync>;

/// The watcher of a disk, if there is one.
#[derive(Clone, Default)]
pub(super) struct Watch(Arc<Mutex<Option<Watcher>>>);

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let is_watched = self.0.lock().is_some();
        f.debug_tuple("Watch").field(&is_watched).finish()
    }
}

/// The whole state of a disk, behind one lock: calls on it run one after another.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) tree: Tree,
    faults: Faults,
    pub(super) counters: DiskCounters,
    /// The number of the mutation during which the power fails.
    cut_at: Option<u64>,
    /// Whether the power has failed.
    is_cut: bool,
    capacity_bytes: Option<u64>,
    /// See [`SimDisk::set_inodes`].
    inodes_max: Option<u64>,
    /// Whether the file system copies on write; see [`SimDisk::copy_on_write`].
    is_copy_on_write: bool,
    pub(super) locked: BTreeSet<Inode>,
}

/// The way in which a call continues after power and faults were checked.
pub(super) enum CallOutcome {
    Proceed,
    /// The power fails during this call: a sync does not happen, any other call may or may not.
    PowerLost,
    /// An injected fault affects this call.
    Faulted(Effect),
}

impl State {
    /// Counts a call, and decides whether a power cut or an injected fault affects it.
    pub(super) fn enter(&mut self, operation: Operation, path: &Path) -> io::Result<CallOutcome> {
        if self.is_cut {
            return Err(power_cut());
        }
        self.count(operation);
        if operation.is_mutating() && self.cut_at == Some(self.counters.mutations) {
            self.is_cut = true;
            return Ok(CallOutcome::PowerLost);
        }
        match self.faults.strike(operation, path) {
            None => Ok(CallOutcome::Proceed),
            Some(effect) => match effect.refusal() {
                Some(error) => Err(error),
                None => Ok(CallOutcome::Faulted(effect)),
            },
        }
    }

    fn count(&mut self, operation: Operation) {
        let counters = &mut self.counters;
        counters.operations += 1;
        counters.mutations += u64::from(operation.is_mutating());
        match operation {
            Operation::Read => counters.reads += 1,
            Operation::Write => counters.writes += 1,
            Operation::Sync => counters.syncs += 1,
            Operation::SyncDir => counters.directory_syncs += 1,
            _ => {}
        }
    }

    /// Fails if the disk has no space for the file to grow to `length`.
    pub(super) fn check_space(&mut self, inode: Inode, length: u64) -> io::Result<()> {
        let present = self.tree.content(inode)?.pages();
        self.check_pages(length.div_ceil(PAGE_BYTES).saturating_sub(present))
    }

    /// Fails if the disk has no space for `pages` more.
    fn check_pages(&mut self, pages: u64) -> io::Result<()> {
        let Some(capacity) = self.capacity_bytes else { return Ok(()) };
        if pages == 0 || self.used_bytes() + pages * PAGE_BYTES <= capacity {
            return Ok(());
        }
        self.counters.refused_full += 1;
        Err(enospc())
    }

    fn inodes(&self) -> Option<Inodes> {
        let total = self.inodes_max?;
        Some(Inodes { total, available: total.saturating_sub(self.tree.used_inodes()) })
    }

    /// Fails if nothing can be created at `path` for lack of an inode.
    fn check_inode(&mut self, path: &Path) -> io::Result<()> {
        if self.inodes().is_none_or(|inodes| inodes.available > 0) || self.tree.exists(path) {
            return Ok(());
        }
        self.counters.refused_full += 1;
        Err(enospc())
    }

    fn used_bytes(&self) -> u64 {
        self.tree.used_bytes(if self.is_copy_on_write {
            Content::filled_pages
        } else {
            Content::pages
        })
    }

    pub(super) fn write(&mut self, inode: Inode, bytes: &[u8], offset: u64) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        if self.is_copy_on_write && !is_zero(bytes) {
            // The pages are written elsewhere before the current ones are freed.
            self.check_pages(end.div_ceil(PAGE_BYTES) - offset / PAGE_BYTES)?;
        } else {
            self.check_space(inode, end)?;
        }
        self.tree.content(inode)?.write(bytes, offset);
        Ok(())
    }
}

/// A simulated disk. Clones are the same disk.
#[derive(Clone, Debug, Default)]
pub struct SimDisk {
    pub(super) state: Arc<Mutex<State>>,
    watch: Watch,
    audit: Watch,
}

impl SimDisk {
    /// Creates an empty disk without limits or faults. Only `/` (and thus the empty path) exists.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty disk whose file system copies on write and compresses: pages of zeros take
    /// no space, allocated or not, and to overwrite a page it needs the space of another one.
    pub fn copy_on_write() -> Self {
        let disk = Self::default();
        disk.state.lock().is_copy_on_write = true;
        disk
    }

    /// Limits the space of all files to `bytes`, in whole pages; a call that needs more
    /// fails with ENOSPC.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity_bytes = bytes;
    }

    /// Limits the number of files and directories; creating another one fails with ENOSPC. Without
    /// a limit, the disk reports no inodes.
    pub fn set_inodes(&self, count: Option<u64>) {
        self.state.lock().inodes_max = count;
    }

    /// Returns the number of calls so far.
    pub fn counters(&self) -> DiskCounters {
        self.state.lock().counters
    }

    /// Cuts the power during the `mutation`-th mutating call, counted from 1 since the disk was
    /// created: a sync does not happen, any other call may or may not have happened, and it and
    /// every later call fail ([`is_power_cut`]). `None` cancels a cut that has not happened yet.
    pub fn cut_power_at(&self, mutation: Option<u64>) {
        self.state.lock().cut_at = mutation;
    }

    /// Cuts the power now.
    pub fn cut_power(&self) {
        self.state.lock().is_cut = true;
    }

    /// Whether the power is cut.
    pub fn is_cut(&self) -> bool {
        self.state.lock().is_cut
    }

    /// Cuts the power and returns the disk as it may be found afterwards: all synced data, and each
    /// other block and directory entry with a chance of `keep_percent`. `seed` decides which, and
    /// whether writes tear between sectors (512 B) or pages (4 KiB). The image has no faults, the
    /// same capacity, and counts from zero.
    pub fn crash(&self, keep_percent: u8, seed: u64) -> Self {
        let mut random = Random::new(seed);
        let block_bytes = if random.chance(50) { SECTOR_BYTES } else { PAGE_BYTES };
        self.successor(|tree| tree.after_crash(keep_percent, block_bytes, &mut random))
    }

    /// Returns the disk as [`SimDisk::crash`] would leave it, while this one continues.
    pub fn image(&self, keep_percent: u8, seed: u64) -> Self {
        let mut random = Random::new(seed);
        let block_bytes = if random.chance(50) { SECTOR_BYTES } else { PAGE_BYTES };
        let state = self.state.lock();
        Self::holding(&state, state.tree.after_crash(keep_percent, block_bytes, &mut random))
    }

    /// Calls `watcher` before every call on this disk, to take an image between any two, or to
    /// learn which bytes are read together. There is one watcher at a time; it may call this disk,
    /// and is called for that as well.
    pub fn watch(&self, watcher: impl Fn(&Self, Call<'_>) + Send + Sync + 'static) {
        *self.watch.0.lock() = Some(Arc::new(watcher));
    }

    /// Ends the watch.
    pub fn unwatch(&self) {
        *self.watch.0.lock() = None;
    }

    /// Adds a permanent watcher, which [`SimDisk::watch`] and [`SimDisk::unwatch`] do not replace.
    pub fn audit(&self, auditor: impl Fn(&Self, Call<'_>) + Send + Sync + 'static) {
        *self.audit.0.lock() = Some(Arc::new(auditor));
    }

    pub(super) fn announce(&self, operation: Operation, path: &Path, offset: u64, bytes: usize) {
        for watch in [&self.watch, &self.audit] {
            let watcher = watch.0.lock().clone();
            if let Some(watcher) = watcher {
                watcher(self, Call { operation, path, offset, bytes });
            }
        }
    }

    /// Kills the process that uses the disk: its handles and locks are gone, while everything
    /// written, synced or not, is still in the page cache of the returned disk and can still be
    /// lost by a crash.
    pub fn kill(&self) -> Self {
        self.successor(Tree::after_kill)
    }

    fn successor(&self, tree: impl FnOnce(&Tree) -> Tree) -> Self {
        let mut state = self.state.lock();
        state.is_cut = true;
        Self::holding(&state, tree(&state.tree))
    }

    /// Returns a disk with the settings of `state` that holds `tree`.
    fn holding(state: &State, tree: Tree) -> Self {
        let capacity_bytes = state.capacity_bytes;
        let is_copy_on_write = state.is_copy_on_write;
        let inodes_max = state.inodes_max;
        let successor =
            State { tree, capacity_bytes, inodes_max, is_copy_on_write, ..State::default() };
        let state = Arc::new(Mutex::new(successor));
        Self { state, watch: Watch::default(), audit: Watch::default() }
    }

    /// Plans a fault.
    pub fn inject(&self, fault: Fault) -> FaultId {
        self.state.lock().faults.inject(fault)
    }

    /// Removes a fault; its count stays.
    pub fn remove_fault(&self, id: FaultId) {
        self.state.lock().faults.remove(id);
    }

    /// Removes all faults; their counts stay.
    pub fn remove_faults(&self) {
        self.state.lock().faults.remove_all();
    }

    /// Returns the number of calls that the fault has affected. A test whose fault affected none
    /// has shown nothing.
    pub fn fault_struck(&self, id: FaultId) -> u64 {
        self.state.lock().faults.struck(id)
    }

    /// Flips bit `bit` (0–7) of the byte at `offset`, on the device.
    ///
    /// # Errors
    /// `NotFound`; `InvalidInput` if the file is shorter.
    pub fn flip_bit(&self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        self.damage(path, offset, 1, |content| {
            let mut byte = [0];
            let _ = content.read(&mut byte, offset);
            content.write(&[byte[0] ^ (1 << (bit % 8))], offset);
        })
    }

    /// Swaps two aligned blocks of `block_bytes`, numbered from 0, on the device.
    ///
    /// # Errors
    /// `NotFound`; `InvalidInput` if the file does not hold both blocks whole.
    pub fn swap_blocks(&self, path: &Path, block_bytes: u64, a: u64, b: u64) -> io::Result<()> {
        self.damage(path, a.max(b) * block_bytes, block_bytes, |content| {
            let mut blocks = [vec![0; block_bytes as usize], vec![0; block_bytes as usize]];
            let _ = content.read(&mut blocks[0], a * block_bytes);
            let _ = content.read(&mut blocks[1], b * block_bytes);
            content.write(&blocks[0], b * block_bytes);
            content.write(&blocks[1], a * block_bytes);
        })
    }

    /// Truncates the file to `length` on the device.
    ///
    /// # Errors
    /// `NotFound`; `InvalidInput` if the file is shorter.
    pub fn truncate(&self, path: &Path, length: u64) -> io::Result<()> {
        self.damage(path, length, 0, |content| content.set_len(length))
    }

    /// Makes the sectors that hold `length` bytes at `offset` fail with EIO until they are written.
    ///
    /// # Errors
    /// `NotFound`; `InvalidInput` if the file is shorter.
    pub fn mark_bad(&self, path: &Path, offset: u64, length: u64) -> io::Result<()> {
        self.damage(path, offset, length, |content| content.mark_bad(offset, length))
    }

    fn damage(
        &self,
        path: &Path,
        offset: u64,
        length: u64,
        damage: impl FnOnce(&mut Content),
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        let inode = state.tree.find_file(path)?;
        let content = state.tree.content(inode)?;
        if offset + length > content.len() {
            return Err(Errno::INVAL.into());
        }
        content.damage(damage);
        Ok(())
    }

    /// Returns every file below `path` with its live content, to compare two runs. Not
    /// counted as a call.
    ///
    /// # Errors
    /// `NotFound`; EIO for a bad sector.
    pub fn files(&self, path: &Path) -> io::Result<BTreeMap<PathBuf, Vec<u8>>> {
        let state = self.state.lock();
        let files = state.tree.files_below(path)?;
        let read = files.into_iter().map(|(path, content)| {
            let mut bytes = vec![0; content.len() as usize];
            content.read(&mut bytes, 0).map_err(|BadSector| eio())?;
            Ok((path, bytes))
        });
        read.collect()
    }

    /// Runs a call that changes the tree. Of all fault effects, only refusals apply to it.
    pub(super) fn change<T>(
        &self,
        operation: Operation,
        path: &Path,
        change: impl FnOnce(&mut State) -> io::Result<T>,
    ) -> io::Result<T> {
        self.announce(operation, path, 0, 0);
        let mut state = self.state.lock();
        match state.enter(operation, path)? {
            CallOutcome::PowerLost => change(&mut state).and(Err(power_cut())),
            CallOutcome::Proceed | CallOutcome::Faulted(_) => change(&mut state),
        }
    }

    fn open_existing(&self, path: &Path) -> io::Result<Inode> {
        self.change(Operation::Metadata, path, |state| {
            let inode = state.tree.find_file(path)?;
            state.tree.opened(inode);
            Ok(inode)
        })
    }

    fn open_new(&self, path: &Path) -> io::Result<Inode> {
        self.change(Operation::Create, path, |state| {
            state.check_inode(path)?;
            let inode = state.tree.create_file(path)?;
            state.tree.opened(inode);
            Ok(inode)
        })
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let inode = match mode {
            OpenMode::Read | OpenMode::Write => self.open_existing(path)?,
            OpenMode::CreateNew => self.open_new(path)?,
            OpenMode::CreateOrOpen => match self.open_existing(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => self.open_new(path)?,
                other => other?,
            },
        };
        let is_writable = mode != OpenMode::Read;
        Ok(Arc::new(SimFile { disk: self.clone(), path: path.to_owned(), inode, is_writable }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.change(Operation::Create, path, |state| {
            state.check_inode(path)?;
            state.tree.create_dir_all(path)
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(Operation::Rename, from, |state| state.tree.rename(from, to))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(Operation::Link, from, |state| state.tree.hard_link(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.change(Operation::Remove, path, |state| state.tree.remove_file(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.change(Operation::Remove, path, |state| state.tree.remove_dir_all(path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.change(Operation::Metadata, path, |state| state.tree.list(path))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.change(Operation::Metadata, path, |state| Ok(state.tree.exists(path)))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.announce(Operation::SyncDir, path, 0, 0);
        let mut state = self.state.lock();
        match state.enter(Operation::SyncDir, path)? {
            CallOutcome::Proceed => state.tree.sync_dir(path),
            CallOutcome::PowerLost => Err(power_cut()),
            CallOutcome::Faulted(Effect::SyncFails) => Err(eio()),
            CallOutcome::Faulted(_) => Ok(()),
        }
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        self.change(Operation::Metadata, path, |state| {
            let total_bytes = state.capacity_bytes.unwrap_or(UNLIMITED_BYTES);
            let available_bytes = total_bytes.saturating_sub(state.used_bytes());
            Ok(DiskSpace { total_bytes, available_bytes, inodes: state.inodes() })
        })
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn FileLock>> {
        let inode = match self.open_existing(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.open_new(path)?,
            other => other?,
        };
        let mut lock = SimLock { disk: self.clone(), inode, is_held: false };
        self.change(Operation::Lock, path, |state| match state.locked.insert(inode) {
            true => Ok(()),
            false => Err(io::ErrorKind::WouldBlock.into()),
        })?;
        lock.is_held = true;
        Ok(Box::new(lock))
    }
}
