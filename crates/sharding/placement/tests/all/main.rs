//! The promises of the planner on synthetic clusters, and each rule on the smallest example.
#![allow(clippy::unwrap_used)]

mod advice;
mod changing;
mod cluster;
mod evidence;
mod fleet;
mod growing;
mod large;
mod leading;
mod manual;
mod margins;
mod recovery;
mod repairing;
mod shrinking;
mod splitting;
mod spreading;

use cluster::{Cluster, GIB};
