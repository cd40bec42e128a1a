//! A simulated world: time that moves only on request, seeded randomness, a disk that
//! keeps only synced data.
//!
//! A `Corpus` is a directory of stored inputs for fuzz tests, and a `Target` is a decoder that they
//! are fed to. The *image* is the content of the disk that survives a power cut.
//!
//! Owns: [`SimTime`] and [`SimClock`], [`SimEntropy`] and [`Random`], [`SimDisk`] with its faults,
//! [`Corpus`].
//! Must never know: the meaning of the bytes on the disk, the test that uses it.
//! Invariants:
//! * The same seed and the same calls give the same world, on every machine.
//! * Data synced before a power cut is there after it; nothing else is promised.
//! * After a power cut every call on the old disk fails, so no late write reaches the image.

mod clock;
mod content;
mod corpus;
mod disk;
mod fault;
mod file;
mod random;
mod tree;

pub use clock::{SimClock, SimTime};
pub use content::{PAGE_BYTES, SECTOR_BYTES};
pub use corpus::{Corpus, Target};
pub use disk::{Call, DiskCounters, SimDisk, is_power_cut};
pub use fault::{Effect, Fault, FaultId, Operation};
pub use random::{Random, SimEntropy};
