//! Backups: their format, and how they are created, verified, pruned and restored.
//!
//! Owns: the objects and manifests in a store, and the order of the steps of a backup or restore.
//! Must never know: how a server works inside, the command line, which kind of store it uses.
//! Invariants:
//! * A backup exists if and only if its manifest does, and the manifest is written last.
//! * Time and randomness come from the caller, so that everything here runs in simulations.

mod archive;
pub mod catalog;
pub mod create;
mod damage;
mod digest;
mod error;
pub mod format;
mod merge;
pub mod newest;
pub mod prune;
pub mod recover;
pub mod restore;
mod snapshot;
mod splice;
pub mod store;
pub mod tenants;
#[cfg(test)]
mod test_chain;
pub mod undelete;
pub mod verdict;
pub mod verify;
mod when;

pub use archive::Archive;
pub use digest::Digest;
pub use error::{Error, Result};
pub use snapshot::{Entries, Entry, Snapshot};
pub use when::When;
