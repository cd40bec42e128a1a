//! Time, disk and randomness behind synchronous interfaces, with real and simulated
//! implementations.
//!
//! Owns:
//! * [`Clock`], [`Disk`] and [`Entropy`] as object-safe traits, with [`real`] and simulated
//!   ([`sim`]) implementations.
//! * Hooks for tests: deliberate bugs ([`defects`]), coverage of rare states ([`marks`]), limits
//!   that a simulation shrinks ([`squeeze`]), and fault injection points ([`buggify`]).
//! * [`lock`]s that record whether a thread panicked while it held one; disk space that is reserved
//!   on copy-on-write file systems ([`Ballast`]); retries while the process is out of file
//!   descriptors; the [`TokenBucket`] of rate limits.
//!
//! Must never know: tokio, what the bytes mean.
//! Invariants:
//! * No crate that `server` and `cli` build on uses time, files or randomness except through these
//!   interfaces.
//! * A `sync_*` call that returns `Ok` promises durability, nothing less.
//! * Disks and simulations need the feature `server`, and Linux. The SDK uses only the rest, which
//!   also builds on macOS.

// Every crate with platform-specific code depends on this one, and the modules that would not
// compile are left out below. So one of these is the only error of a build.
#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("Holdfast supports only Linux, and macOS for its SDK (holdfast-client).");
#[cfg(all(feature = "server", target_os = "macos"))]
compile_error!("holdfastd and holdfast need Linux; on macOS, only holdfast-client builds.");

#[cfg(all(feature = "server", target_os = "linux"))]
mod ballast;
pub mod buggify;
mod clock;
pub mod defects;
#[cfg(all(feature = "server", target_os = "linux"))]
mod descriptors;
#[cfg(all(feature = "server", target_os = "linux"))]
mod disk;
mod entropy;
pub mod lock;
pub mod marks;
#[cfg(any(target_os = "linux", target_os = "macos"))]
pub mod real;
#[cfg(all(feature = "server", target_os = "linux"))]
pub mod sim;
pub mod squeeze;
pub mod sync;
mod token_bucket;
mod volume;
#[cfg(all(feature = "server", target_os = "linux"))]
mod write_out;

#[cfg(all(feature = "server", target_os = "linux"))]
pub use ballast::Ballast;
pub use clock::Clock;
#[cfg(all(feature = "server", target_os = "linux"))]
pub use descriptors::{open_with_retries, with_descriptor_retries};
#[cfg(all(feature = "server", target_os = "linux"))]
pub use disk::{
    Disk, DiskSpace, File, FileLock, Inodes, OpenMode, create_durably, is_out_of_descriptors,
    is_out_of_space_or_descriptors, refuses_links,
};
pub use entropy::Entropy;
pub use token_bucket::TokenBucket;
pub use volume::is_volume_entry;
