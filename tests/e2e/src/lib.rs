//! The harness for tests of Holdfast as users run it: real processes, sockets and disks.
//!
//! Owns: starting, killing and restarting clusters, the links between their nodes, and clients of
//! the CLI and of HTTP. The tests of `make test` are in this package, and `holdfast-tests` builds
//! its long tests and campaigns on it.
//! Must never know: how the binaries work inside; the simulation; `holdfast-features`, which would
//! make `make test` compile the product again.
//! Invariants:
//! * Only processes that this program started are signalled, and none outlives it.
//! * Every cluster has ports and a directory of its own, below `target/` or `TMPDIR`.
//! * A scenario that fails prints the end of every node's log.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]
#![allow(clippy::print_stdout, clippy::print_stderr)]

pub mod address;
pub mod binaries;
pub mod cli;
pub mod cluster;
mod disk;
pub mod guardian;
pub mod http;
pub mod link;
pub mod members;
mod nginx;
pub mod node;
pub mod rpc;
pub mod scenario;
pub mod splits;
pub mod wait;

pub use address::directory;
pub use binaries::{binary, example, keep};
pub use cli::{Cli, Finished, Running};
pub use cluster::{Cluster, Options};
pub use disk::SmallDisk;
pub use http::{
    HttpResponse, http_get, http_get_as, http_get_showing, http_post, http_send, http_status,
};
pub use link::{Count, Links, Rule};
pub use nginx::Nginx;
pub use node::{Node, WrongClock, copy_directory, files};
pub use rpc::{RawCodec, Rpc, refusal};
pub use scenario::scenario;
pub use splits::split_into;
pub use wait::{PATIENCE, WAIT_MAX, eventually, in_some_round, until};

/// The root directory of the repository.
pub const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// Records from Debian's package index (key TAB value), as a sample of input for `holdfast load`.
pub const SAMPLE: &str = include_str!("../../data/sample.tsv");
