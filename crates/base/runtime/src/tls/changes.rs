//! Detects changes of the certificate files from their metadata, and decides when to read them.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use tokio::time::Instant;

use super::{Error, Files};

/// Pause before files that could not be used are read again although they have not changed. A
/// certificate may have become valid since, and a disk may work again.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Size, inode and last change of a file; `None` if it cannot be found.
type FileStamp = Option<(u64, u64, i64, i64)>;

/// The states of all files of a set.
pub(super) type FileStamps = [FileStamp; 4];

/// Returns the states of `files`; those behind symbolic links count. Blocks.
pub(super) fn stamps(files: &Files) -> FileStamps {
    [&files.ca, &files.certificate, &files.key, &files.revoked].map(|path| {
        let found = std::fs::metadata(path.as_deref()?).ok()?;
        Some((found.size(), found.ino(), found.ctime(), found.ctime_nsec()))
    })
}

/// The metadata of the files at earlier checks.
pub(super) struct FileChanges {
    /// The stamps at the last check.
    last: FileStamps,
    /// The stamps just before the files were last read, whether or not that succeeded.
    read: FileStamps,
    /// The time and the problem of the last read, if it failed.
    failed: Option<(Instant, Error)>,
}

impl FileChanges {
    /// Begins with files that have been used.
    pub(super) fn new(found: FileStamps) -> Self {
        Self { last: found, read: found, failed: None }
    }

    /// Whether files with this metadata have to be read now. With `must_be_stable`, a second check
    /// must find them unchanged, because several files are replaced one after the other.
    pub(super) fn should_read(&mut self, found: FileStamps, must_be_stable: bool) -> bool {
        let is_stable = std::mem::replace(&mut self.last, found) == found;
        if self.read == found {
            return self.failed.as_ref().is_some_and(|(at, _)| at.elapsed() >= RETRY_PAUSE);
        }
        if must_be_stable && !is_stable {
            return false;
        }
        self.read = found;
        // The files have changed, so the same error counts as new.
        self.failed = None;
        true
    }

    /// Records the result of a read, and returns whether it has a problem that was not reported
    /// yet.
    pub(super) fn note_read(&mut self, problem: Option<&Error>) -> bool {
        let failed = problem.map(|problem| (Instant::now(), problem.clone()));
        let previous = std::mem::replace(&mut self.failed, failed).map(|(_, problem)| problem);
        problem.is_some() && previous.as_ref() != problem
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn files_are_read_once_they_have_settled_and_again_while_they_cannot_be_used() {
        let (old, new): (FileStamps, FileStamps) = ([None; 4], [Some((1, 2, 3, 4)); 4]);
        let mut looks = FileChanges::new(old);
        assert!(!looks.should_read(old, true));
        assert!(!looks.should_read(new, true), "more files may follow");
        assert!(looks.should_read(new, true));
        let problem = Error("is not valid yet".to_owned());
        assert!(looks.note_read(Some(&problem)));
        assert!(!looks.should_read(new, true));
        tokio::time::advance(RETRY_PAUSE).await;
        assert!(looks.should_read(new, true), "it may be valid by now");
        assert!(!looks.note_read(Some(&problem)), "that is known");
        tokio::time::advance(RETRY_PAUSE).await;
        assert!(looks.should_read(new, true) && !looks.note_read(None));
        tokio::time::advance(RETRY_PAUSE).await;
        assert!(!looks.should_read(new, true), "it is in use");
        assert!(looks.should_read(old, false), "not everybody is patient");
        assert!(looks.note_read(Some(&problem)), "other files have it now");
    }
}
