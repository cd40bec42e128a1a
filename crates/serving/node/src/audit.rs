//! Appends audit records to the audit log file. The *gateway*, the part of the node that routes
//! client requests, produces the records and queues them in [`Audit`].
//!
//! Owns: the file, and the retries of failed writes.
//! Must never know: what a record says, which requests are audited.
//! Invariants:
//! * Records are written in order. A failed write is repeated.
//! * No request waits for the file. Records that cannot be written stay in the gateway's bounded
//!   queue.
//! * The log never uses the last free space of a disk, which deletions and compactions need.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::{Clock, Disk, File, OpenMode, is_out_of_space_or_descriptors};
use holdfast_gateway::audit::Audit;
use holdfast_model::NodeId;
use holdfast_runtime::{Pool, Stop};

use crate::identity::Identity;

/// Delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The audit log file. Its methods block on the disk.
pub(crate) struct AuditFile {
    pub disk: Arc<dyn Disk>,
    pub path: PathBuf,
    /// Nothing is written while the disk has less free space than this.
    pub reserved_bytes: u64,
    /// Set after log rotation: the next write opens a new file at `path`.
    pub is_rotated: Arc<AtomicBool>,
    /// The open file; `None` after an error.
    pub opened: Option<Arc<dyn File>>,
}

impl AuditFile {
    /// Opens the file when the node starts. If the disk is full or no file descriptor is free, the
    /// first write opens it instead, because the node must run so that data can be deleted.
    ///
    /// # Errors
    /// Any other I/O error, since no record could ever be written.
    pub fn begin(self) -> io::Result<Self> {
        let opened = match self.open() {
            Err(error) if is_out_of_space_or_descriptors(&error) => None,
            opened => Some(opened?),
        };
        Ok(Self { opened, ..self })
    }

    /// Opens the file, and creates it if there is none.
    fn open(&self) -> io::Result<Arc<dyn File>> {
        let file = self.disk.open(&self.path, OpenMode::CreateOrOpen)?;
        let end = file.len()?;
        let mut last = [b'\n'];
        if end > 0 {
            file.read_exact_at(&mut last, end - 1)?;
        }
        // A crash has cut the last line short. Terminate it, so that the next record has its own.
        if last != [b'\n'] {
            file.write_all_at(b"\n", end)?;
        }
        Ok(file)
    }

    fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        if self.is_rotated.swap(false, Ordering::Relaxed) {
            self.opened = None;
        }
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let space = self.disk.space(dir.unwrap_or(Path::new(".")))?;
        if space.available_bytes < self.reserved_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = match self.opened.take() {
            Some(file) => file,
            None => self.open()?,
        };
        // Another program may have truncated the file.
        let end = file.len()?;
        if let Err(error) = file.write_all_at(lines, end) {
            // The retry writes all lines again. If this truncation fails too, a partial line stays.
            let _ = file.set_len(end);
            return Err(error);
        }
        self.opened = Some(file);
        Ok(())
    }
}

/// The task that moves records from the gateway's queue to the file.
pub(crate) struct AuditWriter {
    /// The queue of records.
    pub audit: Arc<Audit>,
    /// Provides the node ID for the note that records were lost.
    pub identity: Arc<Identity>,
    /// Provides the time for the note that records were lost.
    pub clock: Arc<dyn Clock>,
    /// The thread on which the file is written.
    pub pool: Pool,
    /// The file; `None` while the thread has it.
    pub file: Option<AuditFile>,
}

impl AuditWriter {
    /// Writes records as they arrive. After `stop`, writes the remaining ones and returns.
    pub async fn run(mut self, stop: Stop) {
        // `stop.or(future)` yields `None` if the node stops first.
        while stop.or(self.audit.arrived()).await.is_some() {
            self.write(&stop).await;
        }
        self.write(&stop).await;
    }

    /// Writes the queued records. Retries after an error, until `stop`.
    async fn write(&mut self, stop: &Stop) {
        loop {
            let node = self.identity.membership().map_or(NodeId(0), |(_, node)| node);
            let Some(lines) = self.audit.take(node, self.clock.wall()) else { return };
            let lines = Bytes::from(lines);
            while let Err(error) = self.append(lines.clone()).await {
                tracing::warn!(%error, "cannot write the audit log; will retry");
                if stop.or(holdfast_runtime::sleep(RETRY_DELAY)).await.is_none() {
                    tracing::error!(
                        bytes = lines.len(),
                        "lost the last audit records: the node stopped before they were written"
                    );
                    return;
                }
            }
            self.audit.written();
        }
    }

    async fn append(&mut self, lines: Bytes) -> io::Result<()> {
        let no_file = || io::Error::other("the audit log thread has exited");
        let mut file = self.file.take().ok_or_else(no_file)?;
        let result = self.pool.run(move || {
            let result = file.append(&lines);
            (file, result)
        });
        let (file, result) = result.await.map_err(io::Error::other)?;
        self.file = Some(file);
        result
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::sim::{Effect, Fault, Operation, SimDisk};

    use super::*;

    const NAME: &str = "/logs/audit.log";

    fn file(disk: &Arc<SimDisk>) -> AuditFile {
        disk.create_dir_all(Path::new("/logs")).unwrap();
        let (disk, path, is_rotated) = (disk.clone(), PathBuf::from(NAME), Arc::default());
        AuditFile { disk, path, reserved_bytes: 1_000, is_rotated, opened: None }
    }

    fn read(disk: &SimDisk, name: &str) -> String {
        String::from_utf8(disk.read(Path::new(name)).unwrap()).unwrap()
    }

    #[test]
    fn lines_that_could_not_be_written_follow_whole() {
        let disk = Arc::new(SimDisk::new());
        let mut file = file(&disk);
        file.append(b"one\n").unwrap();
        disk.inject(Fault::new(Operation::Write, Effect::ShortWrite { bytes: 2 }));
        assert!(file.append(b"two\n").is_err());
        file.append(b"two\n").unwrap();
        assert_eq!(read(&disk, NAME), "one\ntwo\n");
    }

    #[test]
    fn the_last_space_is_left_to_the_data() {
        let disk = Arc::new(SimDisk::new());
        let mut file = file(&disk);
        file.append(b"one\n").unwrap();
        disk.set_capacity(Some(1_000));
        assert_eq!(file.append(b"two\n").unwrap_err().kind(), io::ErrorKind::StorageFull);
        disk.set_capacity(None);
        file.append(b"two\n").unwrap();
        assert_eq!(read(&disk, NAME), "one\ntwo\n");
    }

    #[test]
    fn a_line_that_a_crash_has_cut_spoils_no_other() {
        let disk = Arc::new(SimDisk::new());
        file(&disk).append(b"one\ntw").unwrap();
        file(&disk).append(b"three\n").unwrap();
        assert_eq!(read(&disk, NAME), "one\ntw\nthree\n");
    }

    #[test]
    fn a_node_starts_although_its_disk_has_no_room_for_the_end_of_a_line() {
        let disk = Arc::new(SimDisk::copy_on_write());
        file(&disk).append(b"one\ntw").unwrap();
        disk.set_capacity(Some(4_096));
        let mut file = file(&disk).begin().unwrap();
        assert_eq!(file.append(b"three\n").unwrap_err().kind(), io::ErrorKind::StorageFull);
        disk.set_capacity(None);
        file.append(b"three\n").unwrap();
        assert_eq!(read(&disk, NAME), "one\ntw\nthree\n");
        disk.remove_dir_all(Path::new("/logs")).unwrap();
        assert!(AuditFile { opened: None, ..file }.begin().is_err(), "it can never be written");
    }

    #[test]
    fn a_node_starts_although_there_is_no_file_descriptor_for_the_log() {
        let disk = Arc::new(SimDisk::new());
        let file = file(&disk);
        disk.inject(
            Fault::new(Operation::Metadata, Effect::Emfile).on(|path| path == Path::new(NAME)),
        );
        let mut file = file.begin().unwrap();
        file.append(b"one\n").unwrap();
        assert_eq!(read(&disk, NAME), "one\n");
    }

    #[test]
    fn the_log_goes_on_in_another_file_once_it_is_told_that_its_own_has_moved() {
        let disk = Arc::new(SimDisk::new());
        let mut file = file(&disk);
        file.append(b"one\n").unwrap();
        disk.rename(Path::new(NAME), Path::new("/logs/old")).unwrap();
        file.append(b"two\n").unwrap();
        file.is_rotated.store(true, Ordering::Relaxed);
        file.append(b"three\n").unwrap();
        let now = [read(&disk, "/logs/old"), read(&disk, NAME)];
        assert_eq!(now, ["one\ntwo\n", "three\n"]);
        disk.truncate(Path::new(NAME), 0).unwrap();
        file.append(b"four\n").unwrap();
        assert_eq!(read(&disk, NAME), "four\n", "it was emptied by another program");
    }
}
