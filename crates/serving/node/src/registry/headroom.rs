//! The file `HEADROOM`, which reserves disk space for the flushes and compactions that free space.
//!
//! Deleted (*dead*) data leaves the disk only through a flush and a compaction, which write before
//! they delete. The node rejects writes early enough for that, but other programs can take the last
//! byte. So the file is created when the disk gets close to full. It is released only once there is
//! dead data to compact, since other programs would otherwise take its space too.

use std::io;
use std::path::Path;

use holdfast_env::{Disk, OpenMode};

use super::SpaceOptions;

const NAME: &str = "HEADROOM";
/// Maximum size of the file: a full memtable, and the output of a short compaction.
const BYTES_MAX: u64 = 128 << 20;
/// A node with less data could not free enough by deleting it, and creates no file.
const DATA_BYTES_MIN: u64 = 32 << 20;
/// The file is created if the free space exceeds `disk.recover_above_bytes` (from which a full node
/// accepts writes again) by less than this. It is deleted at twice as much.
const NEAR_BYTES: u64 = 8 << 30;
/// Even on a full disk, one in this many bytes of a replica's storage engine can stay dead.
const KEPT_DEAD_SHARE: u64 = 32;

/// Returns the dead bytes of an engine beyond those that may not be worth a compaction.
/// `held_bytes` is the engine's total size.
pub(super) fn freeable_bytes(dead_bytes: u64, held_bytes: u64) -> u64 {
    dead_bytes.saturating_sub(held_bytes / KEPT_DEAD_SHARE)
}

/// Whether the file exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Headroom {
    /// It has this many bytes.
    Reserved(u64),
    Released,
}

impl Headroom {
    /// Returns the state to change to with `available` free bytes, if any. `before` is the last
    /// change. `data_bytes` and `dead_bytes` compute the size of all engines and their
    /// [`freeable_bytes`].
    pub(super) fn next(
        before: Option<Self>,
        available: u64,
        options: &SpaceOptions,
        data_bytes: impl FnOnce() -> u64,
        dead_bytes: impl FnOnce() -> u64,
    ) -> Option<Self> {
        let bytes = options.read_only_below_bytes.min(BYTES_MAX);
        let spare = available.saturating_sub(options.recover_above_bytes);
        if bytes > 0 && (2 * bytes..NEAR_BYTES).contains(&spare) {
            let held = Self::Reserved(bytes);
            return (before != Some(held) && data_bytes() >= DATA_BYTES_MIN).then_some(held);
        }
        let is_due = before != Some(Self::Released)
            && (spare >= 2 * NEAR_BYTES || available < bytes && dead_bytes() >= bytes / 2);
        is_due.then_some(Self::Released)
    }

    /// Creates or deletes the file in `data_dir`. Blocks. Nothing is synced, because the next start
    /// repeats the decision.
    pub(super) fn apply(self, disk: &dyn Disk, data_dir: &Path) -> io::Result<()> {
        let path = data_dir.join(NAME);
        match self {
            Self::Reserved(bytes) => disk.open(&path, OpenMode::CreateOrOpen)?.allocate(bytes),
            Self::Released if disk.exists(&path)? => disk.remove_file(&path),
            Self::Released => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn file_is_kept_on_a_full_disk_until_a_compaction_can_free_something() {
        let options = SpaceOptions {
            read_only_below_bytes: 512 << 20,
            recover_above_bytes: 768 << 20,
            read_only_below_inodes: 0,
            check_interval: Duration::ZERO,
        };
        let (held, data) = (Some(Headroom::Reserved(BYTES_MAX)), 5 << 30);
        let next = |dead| Headroom::next(held, 0, &options, || data, || freeable_bytes(dead, data));
        assert_eq!([data / 50, data / 10].map(next), [None, Some(Headroom::Released)]);
    }
}
