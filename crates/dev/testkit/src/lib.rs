//! Test infrastructure: the deterministic simulation of whole clusters, and the clients through
//! which workloads reach a simulated or real store.
//!
//! Owns: the simulation, the clients of each protocol.
//! Must never know: how the shipped crates work inside, beyond the traits it implements for them;
//! only `tests` depends on this crate.
//! Invariants:
//! * A run without the verdict of a checker has failed.
//! * Every random choice is drawn from a seed, and the seed is printed.

pub mod kv;
pub mod restores;
pub mod sim;
pub mod transactions;

pub use holdfast_checkers::{check, guards, history, workload};
pub use holdfast_env::sim::Random;
