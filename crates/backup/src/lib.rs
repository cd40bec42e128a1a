//! Backups: their format, and how they are created, verified, pruned and restored.
//!
//! Owns: the objects and manifests in a store, and the order of the steps of a backup or restore.
//! Must never know: how a server works inside, the command line, which kind of store it uses.
//! Invariants:
//! * A backup exists if and only if its manifest does, and the manifest is written last.
//! * Time and randomness come from the caller, so that everything here runs in simulations.

mod archive;
pub mod catalog;
mod error;
pub mod format;
pub mod store;

pub use archive::Archive;
pub use error::{Error, Result};
