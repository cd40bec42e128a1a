//! A cluster on this machine: starting, stopping, killing, pausing and inspecting its nodes.
//!
//! Owns: the layout of `.cluster/`, ports, pid files, bootstrapping and waiting for health.
//! Must never know: the command line, how a node works inside.
//! Invariants:
//! * A process is identified by pid and start time, so a reused pid is never signalled.
//! * Only [`Layout::delete`] deletes data.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod certificates;
mod here;
mod layout;
pub mod lifecycle;
mod ports;
mod process;
mod server;

pub use here::endpoints_here;
pub use layout::Layout;
pub use process::{Recorded, cpu_seconds, fields_of, has_living_thread, resident_bytes};

/// Directory of the local cluster, unless another one is named.
pub const FOLDER: &str = ".cluster";
