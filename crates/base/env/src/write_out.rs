//! A request to the kernel to begin writing a part of a file.
//!
//! Without it the kernel writes when the file is synced, all of it at once, and every other sync
//! waits in the device's queue behind that.
#![allow(unsafe_code)]

use std::os::fd::{AsRawFd, BorrowedFd};

/// Makes the device begin to write the data at `offset`; does not wait for it.
pub(crate) fn start_writeback(file: BorrowedFd<'_>, offset: u64, length: u64) {
    // A length of 0 would mean the whole rest of the file.
    let (Ok(offset), Ok(length @ 1..)) = (i64::try_from(offset), i64::try_from(length)) else {
        return;
    };
    // SAFETY: the descriptor is open for as long as it is borrowed; no memory is passed.
    // A failure here is found again, and reported, by the sync that follows.
    let _ = unsafe {
        libc::sync_file_range(file.as_raw_fd(), offset, length, libc::SYNC_FILE_RANGE_WRITE)
    };
}
