//! Tests of the SDK against mock nodes whose answers each test defines.
#![allow(clippy::unwrap_used)]

mod balancers;
mod batches;
mod clusters;
mod contention;
mod coordination;
mod detours;
mod encryption;
mod expiry;
mod follows;
mod guards;
mod keyspaces;
mod mock;
mod prefixes;
mod retries;
mod routing;
mod simulated;
mod sleepers;
mod splits;
mod store;
mod streams;
mod tokens;
mod transactions;
mod updates;
