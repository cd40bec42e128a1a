//! Tests of clusters of nodes in this process, through real sockets. `make test-long` runs them.
// Outside of a `#[test]` clippy does not see that this is test code.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod backups;
mod checks;
mod cluster;
mod coordination;
mod cuts;
#[allow(dead_code)] // The programs `all` and `long` each use a part of it.
#[path = "../all/harness.rs"]
mod harness;
mod idle;
mod joining;
#[allow(dead_code)] // As `harness`.
#[path = "../all/messages.rs"]
mod messages;
mod moves;
mod outside;
mod permissions;
mod replacement;
mod returning;
mod roles;
mod schedules;
mod snapshots;
#[allow(dead_code)] // As `harness`.
#[path = "../all/transacting.rs"]
mod transacting;
mod transactions;
mod users;
mod watches;
