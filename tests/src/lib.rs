//! Test support for Holdfast as users run it: real processes, real sockets, real disks.
//!
//! Owns: starting, breaking and repairing clusters for tests; loads on them and the judgement of
//! their histories.
//! Must never know: how the binaries work inside. Everything goes through the SDK, the command
//! line, or the public messages.
//! Invariants:
//! * Only processes that this program started are signalled, and none outlives it.
//! * Every cluster has ports and a folder of its own, below `target/` or `TMPDIR`.
//! * A scenario that fails prints the end of every node's log.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod address;
mod binaries;
pub mod borders;
pub mod campaign;
mod cli;
mod cluster;
mod disk;
mod figure;
mod fleet;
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
mod scenario;
pub mod sdk;
mod seaweed;
mod splits;
pub mod torture;
pub mod trials;
mod wait;
mod writers;

pub use address::directory;
pub use binaries::{binary, example, keep};
pub use cli::{Cli, Finished, Running};
pub use cluster::{Cluster, Options};
pub use disk::SmallDisk;
pub use fleet::{Dialer, Fleet};
pub use http::{
    HttpAnswer, http_get, http_get_as, http_get_showing, http_post, http_send, http_status,
};
pub use link::{Count, Links, Rule};
pub use load::{
    DEMANDED, Load, PUNCTUALITY, Seen, Stopped, busy, failures, fault, gets_at, punctuality,
    read_beside,
};
pub use nginx::Nginx;
pub use node::{Node, WrongClock, copy_directory, files};
pub use report::Report;
pub use rpc::{RawCodec, Rpc, refusal};
pub use scenario::scenario;
pub use seaweed::Seaweed;
pub use splits::split_into;
pub use wait::{PATIENCE, WAIT_MAX, eventually, in_some_round, until};

/// Records from Debian's package index (key TAB value), as a sample of input for `holdfast load`.
pub const SAMPLE: &str = include_str!("../data/sample.tsv");
