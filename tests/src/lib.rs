//! Test support for Holdfast as users run it: real processes, real sockets, real disks.
//!
//! Owns: starting, breaking and repairing clusters for tests; loads on them and the judgement of
//! their histories.
//! Must never know: how the binaries work inside. Everything goes through the SDK, the command
//! line, or the public messages.
//! Invariants:
//! * Only processes that this program started are signalled, and none outlives it.
//! * Every cluster has ports and a folder of its own; nothing outside `target/` is written.
//! * A scenario that fails prints the end of every node's log.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod address;
mod binaries;
pub mod borders;
mod cli;
mod cluster;
mod disk;
mod figure;
mod guardian;
mod http;
mod link;
mod load;
mod members;
pub mod nemesis;
mod nginx;
mod node;
pub mod noise;
mod report;
mod rpc;
pub mod runner;
mod scenario;
pub mod score;
pub mod sdk;
mod seaweed;
mod splits;
pub mod torture;
pub mod trials;
mod wait;
mod writers;

pub use binaries::{binary, example, keep};
pub use cli::{Cli, Finished, Running};
pub use cluster::{Cluster, Options};
pub use disk::SmallDisk;
pub use http::{HttpAnswer, http_get, http_get_as, http_get_showing, http_post, http_status};
pub use link::{Count, Links, Rule};
pub use load::{
    DEMANDED, Load, PUNCTUALITY, Seen, Stopped, busy, failures, fault, gets_at, punctuality,
    read_beside,
};
pub use nginx::Nginx;
pub use node::{Node, WrongClock};
pub use report::Report;
pub use rpc::{RawCodec, Rpc, refusal};
pub use scenario::{exclusive_scenario, exclusive_shared, scenario, shared};
pub use seaweed::Seaweed;
pub use splits::split_into;
pub use wait::eventually;

/// Records from Debian's package index (key TAB value), as a sample of input for `holdfast load`.
pub const SAMPLE: &str = include_str!("../data/sample.tsv");
