//! Tests of real processes, sockets and disks. Each states a fact about Holdfast in use.
//!
//! `make test` runs this program. Slow tests belong in `tests/tests/long`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod across_ranges;
mod backups;
mod bad_input;
mod bench;
mod command_line;
mod configuration;
mod console;
mod durability;
mod elections;
mod etcd;
mod footprint;
mod forwarding;
mod hot_keys;
mod http;
mod keys;
mod keyspaces;
mod locks;
mod mistakes;
mod queue_roles;
mod refused_uploads;
mod rest;
mod reverse_proxy;
mod splits;
mod spread;
#[path = "../support/mod.rs"]
mod support;
mod surfaces;
mod suspension;
mod transfers;
mod unattended;
mod watches;
