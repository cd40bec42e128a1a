//! Tests of backups against a store in memory and a model of a cluster, with a simulated clock.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod create;
mod format;
mod model;
mod prune;
mod salvage;
mod schedule;
mod world;
