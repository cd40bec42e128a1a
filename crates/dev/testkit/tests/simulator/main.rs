//! The unit tests of the simulator, as a test program of their own.
//!
//! They simulate whole clusters, which takes several times longer without optimization. Cargo
//! cannot build the unit tests of one crate alone without choosing other features of libraries, but
//! it can select this program by name in a build of the whole workspace.
#![allow(dead_code, unused_imports)] // The parts that only other programs use.

#[path = "../../src/kv/mod.rs"]
mod kv;
#[path = "../../src/restores.rs"]
mod restores;
#[path = "../../src/sim/mod.rs"]
mod sim;

use holdfast_checkers::{check, history, workload};
use holdfast_env::sim::Random;
