//! Whole Raft groups in one process: a network of function calls, simulated disks, virtual time.
#![allow(clippy::disallowed_methods)] // Virtual time is read off tokio's paused clock.
#![allow(clippy::unwrap_used)] // Test helpers count as tests.

mod backpressure;
mod captures;
mod clocks;
mod cluster;
mod confirmations;
mod contention;
mod damage;
mod elections;
mod failover;
mod family;
mod force;
mod forks;
mod gates;
mod history;
mod lifetimes;
mod limits;
mod members;
mod net;
mod power;
mod reads;
mod release;
mod removals;
mod renewals;
mod sessions;
mod sleep;
mod slowness;
mod snapshots;
mod split_watches;
mod splits;
mod stalls;
mod timers;
mod watches;
mod writes;
