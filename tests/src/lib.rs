//! Long tests and campaigns on real processes, built on the harness `holdfast-e2e`.
//!
//! Owns: faults that are injected into clusters, loads on them and the checks of their histories;
//! the runner of campaigns.
//! Must never know: how the binaries work inside. Everything goes through the SDK, the command
//! line, or the public messages.
//! Invariants:
//! * Only processes that this program started are signalled, and none outlives it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]
#![allow(clippy::print_stdout, clippy::print_stderr)]

pub mod borders;
pub mod campaign;
mod figure;
mod fleet;
mod load;
pub mod nemesis;
pub mod noise;
mod report;
pub mod sdk;
mod seaweed;
pub mod torture;
pub mod trials;
mod writers;

pub use fleet::{Dialer, Fleet};
pub use holdfast_e2e::*;
pub use load::{
    DEMANDED, Load, PUNCTUALITY, Seen, Stopped, busy, failures, fault, gets_at, punctuality,
    read_beside,
};
pub use report::Report;
pub use seaweed::Seaweed;
