//! The errors of reading and writing bbolt files.

use std::io;

use crate::{KEY_BYTES_MAX, VALUE_BYTES_MAX};

/// The reason why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Neither meta page is valid.
    #[error("the file is not a bbolt database, or both of its meta pages are corrupt")]
    NotBolt,
    /// The file ends before its last page.
    #[error("the file is truncated: it has {given} of {expected} bytes")]
    Truncated {
        /// The size that its meta page states.
        expected: u64,
        /// Its size.
        given: u64,
    },
    /// A page violates the format.
    #[error("page {page} is corrupt: {what}")]
    Corrupt {
        /// The ID of the page, or 0 for the page of an inline bucket.
        page: u64,
        /// A description of the violation.
        what: &'static str,
    },
    /// A value is longer than [`VALUE_BYTES_MAX`].
    #[error("a value of {0} bytes exceeds the limit of {VALUE_BYTES_MAX} bytes")]
    ValueTooLarge(u64),
    /// The source has failed.
    #[error("cannot read the file: {0}")]
    Io(#[from] io::Error),
}

/// A mistake of the caller in either pass of writing a file: planning its layout, or producing its
/// bytes. The output must be discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// A key or the name of a bucket is empty or too long.
    #[error("a key must have 1 to {KEY_BYTES_MAX} bytes, got {0}")]
    KeyLength(usize),
    /// A value is too long.
    #[error("a value of {0} bytes exceeds the limit of {VALUE_BYTES_MAX} bytes")]
    ValueLength(usize),
    /// Keys or the names of buckets do not ascend, or a record precedes the first bucket.
    #[error("buckets and their keys must be written in ascending order")]
    Order,
    /// The records need other pages than the planned ones.
    #[error("the records differ from those that were planned")]
    Unplanned,
}
