//! A cluster on this machine: starting, stopping, killing, pausing and inspecting its nodes.
//!
//! Owns: the layout of `.cluster/`, ports, pid files, founding and waiting for health.
//! Must never know: how a node works inside.
//! Invariants:
//! * A process is identified by pid and start time, so a reused pid is never signalled.
//! * Only `wipe` deletes data.

mod certificates;
mod here;
mod layout;
mod ports;
mod process;
mod verbs;

pub use certificates::certificates_here;
pub use here::endpoints_here;
pub use layout::Layout;
pub use process::{cpu_seconds, fields_of, has_living_thread, resident_bytes};
pub use verbs::run;
pub use verbs::{found_and_wait, kill_all, launch_missing, stop_all};

/// Folder of the local cluster, unless another one is named.
pub const FOLDER: &str = ".cluster";
