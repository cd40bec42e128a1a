//! The REST API on a node in this process, asked without a socket.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod across_ranges;
mod batches;
mod bodies;
mod declared;
mod guarded_writes;
mod guards;
mod harness;
mod initial_ttls;
mod keys;
mod listings;
mod locks;
mod once;
mod owners;
mod rates;
mod tags;
mod watches;
