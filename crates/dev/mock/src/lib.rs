//! A mock node for the tests of the SDK and the CLI.
//!
//! Owns: a gRPC server whose methods a test defines, and the map of a cluster of such nodes.
//! Must never know: how a real node works.
//! Invariants:
//! * A method that is not defined fails with `UNIMPLEMENTED`, as on a node of an older version.

mod map;
mod node;

pub use map::cluster_map;
pub use node::{Answer, Node, status};
