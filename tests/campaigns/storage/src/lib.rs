//! Campaigns against the storage engine and the journal.
//!
//! Owns: random work on an engine, on a journal, and on both as a replica uses them; crash images
//! between any two calls of the disk; single faults of every kind in every file; processes that are
//! killed; comparison with another engine.
//! Must never know: how the engine and the journal work; only what they promise.
//! Invariants:
//! * A seed determines the run on every machine, except for kills of real processes.
//! * A campaign panics at the first wrong answer; its caller reports the seed.
//! * Every run counts the images, faults and kills that it has tried.
//! Source: Pillai et al., All File Systems Are Not Created Equal (OSDI 2014).

pub mod camera;
pub mod campaign;
pub mod command;
pub mod counts;
#[cfg(feature = "fjall")]
pub mod differential;
pub mod engine;
pub mod faults;
pub mod journal;
pub mod kill;
pub mod node;
pub mod options;
pub mod probe;
pub mod seeds;

// The same worlds and models as in the crates' own tests, so that there is only one definition.
#[path = "../../../../crates/storage/journal/tests/all/rig.rs"]
pub mod rig;
#[path = "../../../../crates/storage/journal/tests/all/world.rs"]
pub mod world;
// The model of the engine.
#[path = "../../../../crates/storage/lsm/tests/long/harness.rs"]
pub mod harness;
