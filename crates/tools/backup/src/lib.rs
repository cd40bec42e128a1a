//! Backups: their format, and how they are created, verified, pruned and restored.
//!
//! Owns: the objects and manifests in a store, and the order of the steps of a backup or restore.
//! Must never know: how a server works inside, the command line, which kind of store it uses.
//! Invariants:
//! * A backup exists if and only if its manifest does, and the manifest is written last.
//! * Time and randomness come from the caller, so that everything here runs in simulations.
//!
//! Terms:
//! * A *store* is a directory or bucket that holds backups.
//! * Keys hash to positions on a *ring*. A *span* is an arc of the ring, and a *range* is the shard
//!   of a keyspace that owns a span. Each range counts its own revisions.
//! * The *system range* (range 0) holds the cluster map, the users and the backup schedules.
//! * A *cut* is one revision of each range, chosen so that together they form a consistent state.
//! * A *chain* is a full backup and the incremental backups (*increments*) that build on it.
//! * A *manifest* describes one backup: its cuts, its keyspaces and where their data is stored.
//! * A *salvage* is a backup read from single replicas without a quorum, so it is not consistent.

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
mod time_spec;
pub mod undelete;
pub mod verdict;
pub mod verify;

pub use archive::Archive;
pub use digest::Digest;
pub use error::{Error, Result};
pub use snapshot::{Entries, Entry, Snapshot};
pub use time_spec::TimeSpec;
