//! The synchronous interfaces to the world: time, disk and randomness, real and simulated.
//!
//! Owns: [`Clock`], [`Disk`], [`Entropy`] as object-safe traits, their real implementations
//! ([`real`]) and the simulated ones ([`sim`]); the switches of seeded [`defects`]; [`marks`] of
//! rare states; limits that simulations [`squeeze`], and points at which they [`buggify`]; the
//! [`lock`]s whose holders survive no panic; the [`Ballast`] of disks that copy on write; waits for
//! file descriptors.
//! Must never know: tokio, what the bytes mean.
//! Invariants:
//! * Nothing below `server` and `cli` reaches the world except through these interfaces.
//! * A `sync_*` call that returns `Ok` promises durability, nothing less.

mod ballast;
pub mod buggify;
mod clock;
pub mod defects;
mod descriptors;
mod disk;
mod entropy;
pub mod lock;
pub mod marks;
pub mod real;
pub mod sim;
pub mod squeeze;
pub mod sync;
mod write_out;

pub use ballast::Ballast;
pub use clock::Clock;
pub use descriptors::{open_patiently, with_patience};
pub use disk::{
    Disk, DiskSpace, File, FileLock, OpenMode, create_durably, lacks_descriptor, lacks_room,
};
pub use entropy::Entropy;
