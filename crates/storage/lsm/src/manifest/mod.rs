//! The manifest: an append-only log of *edits*, which define the tables of the tree.
//!
//! Each edit also records the *read point* (the last applied log entry that the tables contain) and
//! the *floor* (the oldest revision that they can serve).
//!
//! Owns: the manifest file, the `CURRENT` file, the meaning of an edit.
//! Must never know: the content of a table.
//! Invariants:
//! * An edit is synced before anything relies on it; the next one is written only after that. So at
//!   most the last edit can be torn, and a damaged edit followed by a good one is corruption.
//! * The first record is a *base*: it lists all files, and needs nothing before it.
//! * After a failed write or sync of unknown effect nothing more is written.
//! * Files found when opening, and their directory entries, are made durable again before anything
//!   relies on them: after a failed sync the page cache may show data that is not on the disk.
//! * Read points and floors never go back.
//!
//! The manifest cannot distinguish a damaged *last* edit from a torn one. The journal (the Raft
//! log) can. It is never purged beyond the read point of a synced edit, so a manifest that ends
//! before the purge position has lost such an edit.

mod current;
mod edit;
mod log;

#[cfg(test)]
pub(crate) use current::decode as decode_current;
pub(crate) use current::{read_current, write_current};
pub(crate) use edit::{Edit, LeveledTable};
pub(crate) use log::{
    ManifestLog, edits_of, encode_manifest, newer_format_error as newer_manifest, read_manifest,
};
