//! A disk that a test can fill without side effects: a file system in memory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// The file that takes up the space.
const BALLAST: &str = "ballast";

/// A mounted file system; unmounted when its last clone is dropped.
#[derive(Clone, Debug)]
pub struct SmallDisk(Arc<Mounted>);

#[derive(Debug)]
struct Mounted {
    place: PathBuf,
}

/// Whether `command` succeeds; its output is discarded.
fn succeeds(command: &mut Command) -> bool {
    let status = command.stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

impl SmallDisk {
    /// Mounts a file system of `bytes` bytes in memory at `place`; returns `None` if that is not
    /// allowed.
    pub fn mount(place: &Path, bytes: u64) -> Option<Self> {
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={bytes},mode=0700"), "tmpfs"]).arg(place);
        succeeds(&mut mount).then(|| Self(Arc::new(Mounted { place: place.to_owned() })))
    }

    /// Limits the file system to the inodes that it uses now, and `free` more.
    ///
    /// # Errors
    /// If a file was created meanwhile.
    pub fn leave_inodes(&self, free: u64) -> Result<()> {
        let stat = statvfs(&self.0.place)?;
        let options = format!("remount,nr_inodes={}", stat.f_files - stat.f_ffree + free);
        let is_limited = succeeds(Command::new("mount").args(["-o", &options]).arg(&self.0.place));
        ensure!(is_limited, "cannot limit the inodes of {}", self.0.place.display());
        Ok(())
    }

    /// Returns the number of free bytes.
    ///
    /// # Errors
    /// If the system call fails.
    pub fn free(&self) -> Result<u64> {
        let stat = statvfs(&self.0.place)?;
        Ok(stat.f_bavail * stat.f_frsize)
    }

    /// Reduces the free space to `free` bytes.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn fill(&self, free: u64) -> Result<()> {
        let mut options = File::options();
        let ballast = options.create(true).truncate(false).write(true);
        let ballast = ballast.open(self.0.place.join(BALLAST))?;
        let before = ballast.metadata()?.len();
        let taken = (before + self.free()?).saturating_sub(free);
        if taken > before {
            fallocate(&ballast, FallocateFlags::empty(), 0, taken).context("filling the disk")?;
        } else {
            ballast.set_len(taken)?;
        }
        Ok(())
    }

    /// Frees the space that [`SmallDisk::fill`] took.
    ///
    /// # Errors
    /// If the file cannot be removed.
    pub fn empty(&self) -> Result<()> {
        Ok(fs::remove_file(self.0.place.join(BALLAST))?)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // A file system that cannot be unmounted now disappears when the machine restarts.
        let _ = Command::new("umount").arg("-l").arg(&self.place).status();
    }
}
