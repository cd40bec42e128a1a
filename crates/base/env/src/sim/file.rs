//! Open files and held locks of a simulated disk.
//!
//! Each call is first shown to the test's observers (`announce`). `enter` then decides its
//! [`CallOutcome`]: it proceeds, the power fails during it, or an injected fault affects it.
//!
//! `change` does both, and then runs a closure on the disk's state. Of the faults, `PhantomWrite`
//! reports success without writing, and `MisdirectedWrite` writes at a wrong offset.

use std::io::{self, IoSlice};
use std::path::PathBuf;

use rustix::io::Errno;

use super::content::BadSector;
use super::disk::{CallOutcome, SimDisk, power_cut};
use super::fault::{Effect, Operation, eio, enospc};
use super::tree::Inode;
use crate::{File, FileLock};

/// A handle; the file exists as long as one is open, whatever happens to its name.
#[derive(Debug)]
pub(super) struct SimFile {
    pub(super) disk: SimDisk,
    /// The name by which it was opened, and by which faults know it.
    pub(super) path: PathBuf,
    pub(super) inode: Inode,
    pub(super) is_writable: bool,
}

impl Drop for SimFile {
    fn drop(&mut self) {
        self.disk.state.lock().tree.closed(self.inode);
    }
}

impl SimFile {
    fn check_writable(&self) -> io::Result<()> {
        if self.is_writable { Ok(()) } else { Err(Errno::BADF.into()) }
    }

    fn resize(&self, length: impl FnOnce(u64) -> u64) -> io::Result<()> {
        self.check_writable()?;
        self.disk.change(Operation::Resize, &self.path, |state| {
            let length = length(state.tree.content(self.inode)?.len());
            state.check_space(self.inode, length)?;
            state.tree.content(self.inode)?.set_len(length);
            Ok(())
        })
    }
}

impl File for SimFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.disk.announce(Operation::Read, &self.path, offset, buffer.len());
        let mut state = self.disk.state.lock();
        let call_outcome = state.enter(Operation::Read, &self.path)?;
        let content = state.tree.content(self.inode)?;
        let count = content.read(buffer, offset).map_err(|BadSector| eio())?;
        if let CallOutcome::Faulted(Effect::FlipBit { bit }) = call_outcome
            && let Some(byte) = buffer.get_mut(bit / 8)
        {
            *byte ^= 1 << (bit % 8);
        }
        state.counters.bytes_read += count as u64;
        Ok(count)
    }

    /// Reads from the simulated page cache. There is none, except in some simulations that shrink
    /// limits (`squeeze`): there, every read at an even offset hits it. Injected faults do not
    /// apply.
    fn read_from_page_cache(&self, buffer: &mut [u8], offset: u64) -> bool {
        if !crate::squeezed!("page cache", false, true) || !offset.is_multiple_of(2) {
            return false;
        }
        let mut state = self.disk.state.lock();
        let Ok(content) = state.tree.content(self.inode) else { return false };
        content.read(buffer, offset).is_ok_and(|count| count == buffer.len())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.check_writable()?;
        self.disk.announce(Operation::Write, &self.path, offset, bytes.len());
        let mut state = self.disk.state.lock();
        state.counters.bytes_written += bytes.len() as u64;
        match state.enter(Operation::Write, &self.path)? {
            CallOutcome::PowerLost => state.write(self.inode, bytes, offset).and(Err(power_cut())),
            CallOutcome::Faulted(Effect::PhantomWrite) => Ok(()),
            CallOutcome::Faulted(Effect::MisdirectedWrite { distance }) => {
                state.write(self.inode, bytes, offset + distance)
            }
            CallOutcome::Faulted(Effect::ShortWrite { bytes: count }) if count < bytes.len() => {
                state.write(self.inode, &bytes[..count], offset).and(Err(enospc()))
            }
            CallOutcome::Proceed | CallOutcome::Faulted(_) => {
                state.write(self.inode, bytes, offset)
            }
        }
    }

    /// Only counts the bytes: this is a hint to begin writeback, and makes nothing durable.
    fn start_writeback(&self, _offset: u64, length: u64) {
        self.disk.state.lock().counters.bytes_written_out += length;
    }

    /// Counts as one operation, like one `pwritev`.
    fn write_all_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let bytes: Vec<u8> = slices.iter().flat_map(|slice| slice.iter().copied()).collect();
        self.write_all_at(&bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync_all()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.disk.announce(Operation::Sync, &self.path, 0, 0);
        let mut state = self.disk.state.lock();
        let call_outcome = state.enter(Operation::Sync, &self.path)?;
        let content = state.tree.content(self.inode)?;
        match call_outcome {
            CallOutcome::Proceed => content.sync(),
            CallOutcome::PowerLost => return Err(power_cut()),
            CallOutcome::Faulted(Effect::SyncFails) => {
                content.lose_unsynced();
                state.counters.failed_syncs += 1;
                return Err(eio());
            }
            CallOutcome::Faulted(_) => {}
        }
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.resize(|_| length)
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.resize(|current| current.max(length))
    }

    fn len(&self) -> io::Result<u64> {
        self.disk.change(Operation::Metadata, &self.path, |state| {
            Ok(state.tree.content(self.inode)?.len())
        })
    }

    /// Returns the number of hard links.
    fn links(&self) -> io::Result<u64> {
        self.disk.change(Operation::Metadata, &self.path, |state| Ok(state.tree.links(self.inode)))
    }
}

/// The exclusive lock of a file while `is_held`; always a handle of the file as well.
#[derive(Debug)]
pub(super) struct SimLock {
    pub(super) disk: SimDisk,
    pub(super) inode: Inode,
    pub(super) is_held: bool,
}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        state.tree.closed(self.inode);
        if self.is_held {
            state.locked.remove(&self.inode);
        }
    }
}

impl FileLock for SimLock {}
