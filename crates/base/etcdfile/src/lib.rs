//! Snapshot files of etcd: their keys, leases, users and roles.
//!
//! Owns: etcd's buckets and records in a bbolt file, the final SHA-256, and the archives that
//! earlier releases of Holdfast returned as snapshots.
//! Must never know: the network, async, where the data comes from or goes to.
//! Invariants:
//! * No input makes the reader panic, loop, or hold more than one page per level of a tree.
//! * A written file has exactly the announced size, and none of its keys lacks its lease.
//! Source: etcd 3.4 to 3.7, `storage/schema` and `storage/mvcc`; format drawn in `schema.rs`.
//!
//! # Reading
//! All reads block. A [`Source`] is an `Arc<dyn File>` of `holdfast_env`, or a `Vec<u8>`.
//! [`Snapshot`] is cheap to clone; it and [`Versions`] are `Send` and borrow nothing.
//! ```
//! use holdfast_etcdfile::{Error, Format, Snapshot, Source};
//! use holdfast_wire::etcd::etcdserverpb::AlarmMember;
//! use holdfast_wire::v1::{EtcdAuth, KeyVersion, SavedLease};
//!
//! fn read(file: impl Source + 'static) -> Result<(), Error> {
//!     let snapshot = Snapshot::open(file)?;
//!     // `member/snap/db` of a stopped etcd has no hash. The caller decides whether to accept it.
//!     let _: bool = snapshot.has_hash();
//!     // `Format::Archive` yields its versions by key, not by revision.
//!     let _: bool = snapshot.format() == Format::Bolt;
//!     let _: (u64, u64) = (snapshot.revision(), snapshot.compacted());
//!     // `versions_from(revision)` starts at that revision instead.
//!     for version in snapshot.versions() {
//!         // Its lease may be missing from the file, even if it is the newest version of its key.
//!         let _: KeyVersion = version?;
//!     }
//!     let _: Vec<SavedLease> = snapshot.leases()?;
//!     let _: EtcdAuth = snapshot.auth()?;
//!     let _: Option<String> = snapshot.etcd_version()?;
//!     let _: Vec<AlarmMember> = snapshot.alarms()?;
//!     Ok(())
//! }
//! ```
//!
//! # Writing
//! The writer does no I/O. The caller reads all live keys twice, at one revision: first in the
//! order of the keys, and then in batches that the writer requests.
//! ```
//! use bytes::Bytes;
//! use holdfast_etcdfile::{Batch, Index, Step, Wanted, WriteError};
//! use holdfast_wire::v1::{EtcdAuth, KeyVersion, SavedLease};
//!
//! fn write(
//!     revision: u64,
//!     (keys, leases, auth): (&[KeyVersion], &[SavedLease], &EtcdAuth),
//!     value_of: impl Fn(&Wanted) -> Bytes,
//! ) -> Result<Vec<u8>, WriteError> {
//!     let mut index = Index::new(revision);
//!     for key in keys {
//!         // The index keeps the length of the value, not the value.
//!         index.add(key)?;
//!         let _: u64 = index.memory_bytes();
//!     }
//!     // A lease that a key refers to and `leases` lacks is written with the shortest TTL.
//!     let mut writer = index.finish(leases, auth)?;
//!     let _: (u64, u64) = (writer.size_bytes(), writer.remaining_bytes());
//!     let mut file = Vec::new();
//!     loop {
//!         match writer.step(Batch { keys_max: 128, bytes_max: 1 << 20 }) {
//!             // `Wanted` has `key`, `revision` (that of its last change) and `value_bytes`.
//!             Step::Fetch(wanted) => writer.supply(wanted.iter().map(&value_of))?,
//!             Step::Write(bytes) => file.extend_from_slice(&bytes),
//!             Step::Done => return Ok(file),
//!         }
//!     }
//! }
//! ```

mod archive;
mod error;
#[cfg(test)]
mod fuzz;
mod index;
mod schema;
mod snapshot;
#[cfg(test)]
mod tests;
mod writer;

pub use error::{Error, WriteError};
pub use holdfast_bolt::Source;
pub use index::Index;
pub use snapshot::{Format, Snapshot, Versions};
pub use writer::{Batch, Step, Wanted, Writer};
