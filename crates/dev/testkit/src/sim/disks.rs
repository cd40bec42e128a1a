//! Injects faults into the simulated disks: I/O errors, full disks, torn writes and corruption.
//!
//! A machine may lose any data except the Raft votes and entries that it has acknowledged. If a
//! journal (the write-ahead log) silently lost its newest records, a quorum could forget
//! acknowledged writes. So the newest segment of a journal is spared from silent damage, and only
//! the storage engine's files get syncs that report success without effect.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use holdfast_env::Disk;
use holdfast_env::sim::{Effect, Fault, FaultId, Operation, Random, SimDisk};

use super::faults::FaultKind;

/// The data directory of a node.
pub(super) const DATA: &str = "/data";
/// A fault begins after fewer matching disk operations than this.
const CALLS_MAX: u64 = 40;
/// Maximum number of disk operations that a fault affects.
const AFFECTED_MAX: u64 = 3;
/// Writes of more bytes count as large: they span several blocks.
const LARGE_BYTES: usize = 4_096;
/// A write is torn after fewer large writes than this.
const LARGE_WRITES_MAX: u64 = 8;
/// Longest run of bad sectors, in bytes.
const BAD_BYTES_MAX: u64 = 4_096;
/// Maximum free space on a full disk, in bytes.
const FREE_BYTES_MAX: u64 = 64 << 10;

/// An injected disk fault, which takes effect when a matching operation occurs.
pub(super) struct Planted {
    what: String,
    disk: SimDisk,
    mechanism: Mechanism,
}

enum Mechanism {
    /// Matching calls fail.
    Injected(FaultId),
    /// The disk is nearly full. Holds the number of calls refused for lack of space before the
    /// fault.
    Full(u64),
}

impl fmt::Debug for Planted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)
    }
}

impl Planted {
    /// Removes the fault; returns whether it affected any call.
    pub(super) fn end(self) -> bool {
        match self.mechanism {
            Mechanism::Injected(id) => {
                self.disk.remove_fault(id);
                self.disk.fault_struck(id) > 0
            }
            Mechanism::Full(before) => {
                self.disk.set_capacity(None);
                self.disk.counters().refused_full > before
            }
        }
    }
}

/// Whether a file is part of the journal.
pub(super) fn is_journal(path: &Path) -> bool {
    path.starts_with(Path::new(DATA).join("journal"))
}

/// Injects a fault of `kind`; returns `None` if the disk cannot have it now.
pub(super) fn plant(kind: FaultKind, disk: &SimDisk, random: &mut Random) -> Option<Planted> {
    let fault = match kind {
        FaultKind::DiskError => {
            use Operation::{Create, Read, Rename, Resize, SyncDir, Write};
            let operations = [Read, Read, Write, Write, Create, Rename, Resize, SyncDir];
            let operation = operations[random.below(operations.len() as u64) as usize];
            let is_sync = operation == SyncDir;
            Fault::new(operation, if is_sync { Effect::SyncFails } else { Effect::Eio })
        }
        FaultKind::DiskFull => match random.below(3) {
            0 => Fault::new(Operation::Write, Effect::Enospc),
            1 => {
                let bytes = random.below(4_096) as usize;
                Fault::new(Operation::Write, Effect::ShortWrite { bytes })
            }
            _ => return fill(disk, random),
        },
        FaultKind::SyncFails => Fault::new(Operation::Sync, Effect::SyncFails).times(1),
        FaultKind::StrayWrite => {
            let distance = 512 << random.below(5);
            let effects = [Effect::PhantomWrite, Effect::MisdirectedWrite { distance }];
            let effect = effects[random.below(2) as usize];
            Fault::new(Operation::Write, effect).on(|path| !is_journal(path))
        }
        FaultKind::SyncLies => {
            let fault = Fault::new(Operation::Sync, Effect::SyncLies).on(|path| !is_journal(path));
            return Some(planted(disk, fault.forever()));
        }
        _ => return None,
    };
    let after = random.below(CALLS_MAX);
    let times = 1 + random.below(AFFECTED_MAX);
    let times = if kind == FaultKind::SyncFails { 1 } else { times };
    Some(planted(disk, fault.after(after).times(times)))
}

/// Reduces the disk's free space to almost nothing.
fn fill(disk: &SimDisk, random: &mut Random) -> Option<Planted> {
    let space = disk.space(Path::new(DATA)).ok()?;
    let used = space.total_bytes.saturating_sub(space.available_bytes);
    let room = random.below(FREE_BYTES_MAX);
    disk.set_capacity(Some(used + room));
    let what = format!("{room} bytes of room");
    let mechanism = Mechanism::Full(disk.counters().refused_full);
    Some(Planted { what, disk: disk.clone(), mechanism })
}

/// Fills a disk until the fault ends. Either all writes fail, or only those of tables, so that the
/// log continues while no flush succeeds.
pub(super) fn plant_full(disk: &SimDisk, random: &mut Random) -> Option<Planted> {
    if random.chance(50) {
        return fill(disk, random);
    }
    let is_table = |path: &Path| path.extension().is_some_and(|extension| extension == TABLE);
    Some(planted(disk, Fault::new(Operation::Write, Effect::Enospc).on(is_table).forever()))
}

/// Cuts the power during one of the next large writes of the journal, so that the write is torn.
/// The returned flag becomes true when that has happened.
pub(super) fn tear(disk: &SimDisk, random: &mut Random) -> Arc<AtomicBool> {
    let left = AtomicU64::new(random.below(LARGE_WRITES_MAX));
    let is_cut = Arc::<AtomicBool>::default();
    let cut = is_cut.clone();
    disk.watch(move |disk, call| {
        let is_large = call.operation == Operation::Write && call.bytes > LARGE_BYTES;
        if !is_large || !is_journal(call.path) || cut.load(Ordering::Relaxed) {
            return;
        }
        if left.load(Ordering::Relaxed) > 0 {
            left.fetch_sub(1, Ordering::Relaxed);
            return;
        }
        // The watcher runs before the call, which will be the next mutation of the disk.
        disk.cut_power_at(Some(disk.counters().mutations + 1));
        cut.store(true, Ordering::Relaxed);
    });
    is_cut
}

/// Makes one write of an incoming snapshot fail, after `after` successful ones.
pub(super) fn refuse_snapshot(disk: &SimDisk, after: u64) -> Planted {
    planted(disk, Fault::new(Operation::Write, Effect::Eio).on(is_staged).after(after))
}

/// Returns a counter of the writes of incoming snapshots from now on.
pub(super) fn count_staged(disk: &SimDisk) -> Arc<AtomicU64> {
    let count = Arc::<AtomicU64>::default();
    let counted = count.clone();
    disk.watch(move |_, call| {
        if call.operation == Operation::Write && is_staged(call.path) {
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    count
}

/// Whether a file belongs to an incoming snapshot.
fn is_staged(path: &Path) -> bool {
    let directory = path.parent().and_then(Path::file_name);
    directory.is_some_and(|name| name.to_string_lossy().contains(STAGING))
}

fn planted(disk: &SimDisk, fault: Fault) -> Planted {
    let what = format!("{fault:?}");
    Planted { what, disk: disk.clone(), mechanism: Mechanism::Injected(disk.inject(fault)) }
}

/// Damages a file and describes the damage for the trace. Returns `None` if nothing can be damaged.
pub(super) fn damage(kind: FaultKind, disk: &SimDisk, random: &mut Random) -> Option<String> {
    let files = disk.files(Path::new(DATA)).ok()?;
    let newest = files.keys().filter(|path| is_segment(path)).max().cloned();
    let mut files: Vec<(PathBuf, u64)> = files
        .into_iter()
        .map(|(path, content)| (path, content.len() as u64))
        .filter(|(path, length)| *length > 0 && Some(path) != newest.as_ref())
        .collect();
    let chosen = random.below(files.len().max(1) as u64) as usize;
    let (path, length) = files.drain(..).nth(chosen)?;
    let offset = random.below(length);
    let done = match kind {
        FaultKind::BitFlip => {
            let bit = random.below(8) as u8;
            disk.flip_bit(&path, offset, bit).map(|()| format!("bit {bit} of byte {offset}"))
        }
        _ => {
            let bytes = 1 + random.below(BAD_BYTES_MAX.min(length - offset));
            let marked = disk.mark_bad(&path, offset, bytes);
            marked.map(|()| format!("{bytes} bytes from {offset}"))
        }
    };
    done.ok().map(|what| format!("{what} of {}", path.display()))
}

fn is_segment(path: &Path) -> bool {
    is_journal(path) && path.extension().is_some_and(|extension| extension == SEGMENT)
}

/// Part of the name of a directory that receives a snapshot.
const STAGING: &str = ".staging";
/// File extension of a table.
const TABLE: &str = "tbl";
/// File extension of a journal segment.
const SEGMENT: &str = "journal";
