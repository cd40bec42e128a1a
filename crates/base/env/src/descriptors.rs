//! Retries the opening of files while the process is out of file descriptors.
//!
//! Such a process usually has a free descriptor again within moments. Most work fails meanwhile,
//! and its caller retries. Work that must not fail runs in [`with_descriptor_retries`], and blocks
//! its thread instead.
#![allow(clippy::disallowed_methods)]

use std::cell::Cell;
use std::io;
use std::time::Duration;

use crate::is_out_of_descriptors;

/// Maximum number of pauses within one [`with_descriptor_retries`]; together they take a minute.
const PAUSES_MAX: u32 = 6_000;
/// Pause between two attempts to open a file.
const PAUSE: Duration = Duration::from_millis(10);

thread_local! {
    /// The pauses that the work of this thread may still make.
    static PAUSES_LEFT: Cell<u32> = const { Cell::new(0) };
}

/// Restores the thread's previous budget of pauses when dropped.
struct BudgetGuard {
    before: u32,
}

impl Drop for BudgetGuard {
    fn drop(&mut self) {
        PAUSES_LEFT.set(self.before);
    }
}

/// Runs `work`, whose calls of [`open_with_retries`] wait for a file descriptor, together for a
/// minute at most. Never use this on the thread of an async runtime: connections that hold
/// descriptors could not close meanwhile.
pub fn with_descriptor_retries<T>(work: impl FnOnce() -> T) -> T {
    let _guard = BudgetGuard { before: PAUSES_LEFT.replace(PAUSES_MAX) };
    work()
}

/// Returns the result of `open`. If there is no file descriptor for it, calls it again until there
/// is one, but only within [`with_descriptor_retries`].
///
/// # Errors
/// Those of `open`.
pub fn open_with_retries<T>(mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        let opened = open();
        let left = PAUSES_LEFT.get();
        if left == 0 || !opened.as_ref().is_err_and(is_out_of_descriptors) {
            return opened;
        }
        PAUSES_LEFT.set(left - 1);
        std::thread::sleep(PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    /// Returns the result of opening a file that meets `answers` one after the other.
    fn opened(answers: &[Result<u8, Errno>]) -> Result<u8, Option<i32>> {
        let mut answers = answers.iter();
        let open = || (*answers.next().unwrap()).map_err(io::Error::from);
        open_with_retries(open).map_err(|error| error.raw_os_error())
    }

    #[test]
    fn a_file_is_opened_as_soon_as_there_is_a_descriptor_if_the_work_is_patient() {
        let (process, machine) = (Err(Errno::MFILE), Err(Errno::NFILE));
        assert_eq!(with_descriptor_retries(|| opened(&[process, machine, Ok(7)])), Ok(7));
        let failed = with_descriptor_retries(|| opened(&[process, Err(Errno::IO)]));
        assert_eq!(failed, Err(Some(Errno::IO.raw_os_error())));
        assert_eq!(opened(&[process]), Err(Some(Errno::MFILE.raw_os_error())));
    }

    #[test]
    fn all_files_that_work_opens_share_its_patience() {
        let (process, lacking) = (Err(Errno::MFILE), Err(Some(Errno::MFILE.raw_os_error())));
        PAUSES_LEFT.set(3);
        assert_eq!(opened(&[process, Ok(7)]), Ok(7));
        assert_eq!(with_descriptor_retries(|| opened(&[process, Ok(7)])), Ok(7), "it has its own");
        assert_eq!(opened(&[process; 3]), lacking);
        assert_eq!(opened(&[process]), lacking, "none is left");
    }
}
