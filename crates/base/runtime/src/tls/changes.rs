//! The decision when to read files that others replace.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use tokio::time::Instant;

use super::{Error, Files};

/// Pause before files that could not be used are read again although they have not changed. A
/// certificate may have become valid since, and a disk may work again.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Size, inode and last change of a file; `None` if it cannot be found.
type Stamp = Option<(u64, u64, i64, i64)>;

/// The states of all files of a set.
pub(super) type Stamps = [Stamp; 4];

/// Returns the states of `files`; those behind symbolic links count. Blocks.
pub(super) fn stamps(files: &Files) -> Stamps {
    [&files.ca, &files.certificate, &files.key, &files.revoked].map(|path| {
        let found = std::fs::metadata(path.as_deref()?).ok()?;
        Some((found.size(), found.ino(), found.ctime(), found.ctime_nsec()))
    })
}

/// The states in which the files were found.
pub(super) struct Looks {
    /// At the last look.
    last: Stamps,
    /// Before they were read, with success or without.
    read: Stamps,
    /// The time and the problem of the last reading, if it failed.
    failed: Option<(Instant, Error)>,
}

impl Looks {
    /// Begins with files that have been used.
    pub(super) fn new(found: Stamps) -> Self {
        Self { last: found, read: found, failed: None }
    }

    /// Whether files in these states have to be read now. A patient caller waits until a second
    /// check finds them unchanged: several files are replaced one after the other.
    pub(super) fn call_for_reading(&mut self, found: Stamps, is_patient: bool) -> bool {
        let is_settled = std::mem::replace(&mut self.last, found) == found;
        if self.read == found {
            return self.failed.as_ref().is_some_and(|(at, _)| at.elapsed() >= RETRY_PAUSE);
        }
        if is_patient && !is_settled {
            return false;
        }
        self.read = found;
        // A problem of other files, even if it has the same name.
        self.failed = None;
        true
    }

    /// Notes how the reading ended; returns whether its problem is news.
    pub(super) fn have_read(&mut self, problem: Option<&Error>) -> bool {
        let failed = problem.map(|problem| (Instant::now(), problem.clone()));
        let former = std::mem::replace(&mut self.failed, failed).map(|(_, problem)| problem);
        problem.is_some() && former.as_ref() != problem
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn files_are_read_once_they_have_settled_and_again_while_they_cannot_be_used() {
        let (old, new): (Stamps, Stamps) = ([None; 4], [Some((1, 2, 3, 4)); 4]);
        let mut looks = Looks::new(old);
        assert!(!looks.call_for_reading(old, true));
        assert!(!looks.call_for_reading(new, true), "more files may follow");
        assert!(looks.call_for_reading(new, true));
        let problem = Error("is not valid yet".to_owned());
        assert!(looks.have_read(Some(&problem)));
        assert!(!looks.call_for_reading(new, true));
        tokio::time::advance(RETRY_PAUSE).await;
        assert!(looks.call_for_reading(new, true), "it may be valid by now");
        assert!(!looks.have_read(Some(&problem)), "that is known");
        tokio::time::advance(RETRY_PAUSE).await;
        assert!(looks.call_for_reading(new, true) && !looks.have_read(None));
        tokio::time::advance(RETRY_PAUSE).await;
        assert!(!looks.call_for_reading(new, true), "it is in use");
        assert!(looks.call_for_reading(old, false), "not everybody is patient");
        assert!(looks.have_read(Some(&problem)), "other files have it now");
    }
}
