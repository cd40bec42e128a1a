//! A disk that a test can fill without side effects: a file system in memory, or on a volume of its
//! own, which can also be frozen.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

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
        succeeds(&mut mount).then(|| Self::at(place))
    }

    /// Mounts a volume of `bytes` bytes at `place`, backed by a file next to it; returns `None` if
    /// that is not allowed.
    pub(crate) fn mount_volume(place: &Path, bytes: u64) -> Result<Option<Self>> {
        let image = place.with_extension("img");
        File::create(&image)?.set_len(bytes)?;
        // No blocks are reserved for the administrator, so a full disk is really full.
        let mut format = Command::new("mkfs.ext4");
        let mut mount = Command::new("mount");
        let is_mounted = succeeds(format.args(["-q", "-m", "0"]).arg(&image))
            && succeeds(mount.args(["-o", "loop"]).args([image.as_path(), place]));
        Ok(is_mounted.then(|| Self::at(place)))
    }

    fn at(place: &Path) -> Self {
        Self(Arc::new(Mounted { place: place.to_owned() }))
    }

    /// Limits a file system in memory to the inodes that it uses now, and `free` more.
    ///
    /// # Errors
    /// If the file system is a volume, or a file was created meanwhile.
    pub fn leave_inodes(&self, free: u64) -> Result<()> {
        let stat = statvfs(&self.0.place)?;
        let options = format!("remount,nr_inodes={}", stat.f_files - stat.f_ffree + free);
        let is_limited = succeeds(Command::new("mount").args(["-o", &options]).arg(&self.0.place));
        ensure!(is_limited, "cannot limit the inodes of {}", self.0.place.display());
        Ok(())
    }

    /// Freezes the volume for `time`; processes that write to it wait.
    ///
    /// # Errors
    /// If the file system is not a volume.
    pub async fn freeze(&self, time: Duration) -> Result<()> {
        // A separate process and group, so that the volume thaws even if this one is interrupted.
        const SCRIPT: &str = r#"fsfreeze -f "$1" && sleep "$2" && fsfreeze -u "$1""#;
        let mut freeze = tokio::process::Command::new("sh");
        freeze.args(["-c", SCRIPT, "sh"]).arg(&self.0.place).arg(time.as_secs().to_string());
        freeze.process_group(0);
        let status = freeze.status().await?;
        ensure!(status.success(), "the volume cannot be frozen");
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
