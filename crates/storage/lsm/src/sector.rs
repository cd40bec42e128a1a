//! Distinguishes a bad sector from a disk that has failed as a whole.
//!
//! Both make a read fail with `EIO`. A bad sector is damage to one replica, which can be replaced.
//! A disk that is gone for a while must not cost the node all its replicas, so the process exits.
//! A sector counts as bad only if reading it fails again between two successful probes of the disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_env::{Disk, File, OpenMode};

use crate::error::is_device_failure;

/// Name of the probe file, in the directory of the file that could not be read. One that a crash
/// leaves behind does no harm.
const PROBE_NAME: &str = "probe.tmp";
/// Content of the probe file. It is always the same, so several threads can probe at once.
const PROBE: [u8; 512] = [0xa5; 512];

/// The cause of a read error that is limited to a part of one file.
#[derive(Debug, thiserror::Error)]
#[error("bad sector")]
struct BadSector;

/// Whether `error` is one with which [`read`] reports a bad sector.
pub(crate) fn is_bad(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<BadSector>())
}

/// Runs `attempt`, which reads from `path`. After an error of the device it probes the disk, and
/// makes a second attempt if the disk works.
pub(crate) fn read<T>(
    disk: &dyn Disk,
    path: &Path,
    mut attempt: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let is_local = |error: &io::Error| is_device_failure(error) && is_disk_healthy(disk, path);
    match attempt() {
        Err(error) if is_local(&error) => match attempt() {
            Err(error) if is_local(&error) => Err(io::Error::other(BadSector)),
            second => second,
        },
        first => first,
    }
}

/// Whether a small file next to `path` can be written, synced and read.
fn is_disk_healthy(disk: &dyn Disk, path: &Path) -> bool {
    let path = path.with_file_name(PROBE_NAME);
    let probed = disk.open(&path, OpenMode::CreateOrOpen).and_then(|file| reads_back(&*file));
    // Another thread may have removed it.
    let _ = disk.remove_file(&path);
    probed.unwrap_or(false)
}

/// Writes the probe to `file`, and returns whether the device returns it unchanged.
fn reads_back(file: &dyn File) -> io::Result<bool> {
    file.write_all_at(&PROBE, 0)?;
    file.sync_all()?;
    file.evict();
    let mut read = [0; PROBE.len()];
    file.read_exact_at(&mut read, 0)?;
    Ok(read == PROBE)
}

/// A file whose reads go through [`read`].
#[derive(Debug)]
pub(crate) struct SectorProbingFile {
    pub(crate) file: Arc<dyn File>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) path: PathBuf,
}

/// Only `read_at` probes the disk; every other call goes straight to the file.
impl File for SectorProbingFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        read(&*self.disk, &self.path, || self.file.read_at(buffer, offset))
    }

    fn read_from_page_cache(&self, buffer: &mut [u8], offset: u64) -> bool {
        self.file.read_from_page_cache(buffer, offset)
    }

    fn read_ahead(&self, offset: u64, length: u64) {
        self.file.read_ahead(offset, length);
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.file.allocate(length)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn links(&self) -> io::Result<u64> {
        self.file.links()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::lock::Mutex;

    use super::*;

    /// A file on a device that accepts writes and fails all reads, behind a page cache.
    #[derive(Debug, Default)]
    struct WriteOnly {
        cached: Mutex<Option<Vec<u8>>>,
    }

    impl File for WriteOnly {
        fn read_at(&self, buffer: &mut [u8], _: u64) -> io::Result<usize> {
            let cached = self.cached.lock().clone();
            buffer.copy_from_slice(&cached.ok_or_else(|| io::Error::from_raw_os_error(5))?);
            Ok(buffer.len())
        }

        fn evict(&self) {
            *self.cached.lock() = None;
        }

        fn write_all_at(&self, bytes: &[u8], _: u64) -> io::Result<()> {
            *self.cached.lock() = Some(bytes.to_vec());
            Ok(())
        }

        fn sync_data(&self) -> io::Result<()> {
            Ok(())
        }

        fn sync_all(&self) -> io::Result<()> {
            Ok(())
        }

        fn set_len(&self, _: u64) -> io::Result<()> {
            Ok(())
        }

        fn allocate(&self, _: u64) -> io::Result<()> {
            Ok(())
        }

        fn len(&self) -> io::Result<u64> {
            Ok(PROBE.len() as u64)
        }

        fn links(&self) -> io::Result<u64> {
            Ok(1)
        }
    }

    #[test]
    fn the_page_cache_does_not_hide_a_device_that_fails_reads() {
        assert!(is_device_failure(&reads_back(&WriteOnly::default()).unwrap_err()));
    }
}
