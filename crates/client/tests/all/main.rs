//! Tests of the SDK against mock nodes whose answers each test defines.
#![allow(clippy::unwrap_used)]

mod batches;
mod clusters;
mod coordination;
mod detours;
mod encryption;
mod keyspaces;
mod mock;
mod retries;
mod routing;
mod simulated;
mod sleepers;
mod splits;
mod streams;
mod transactions;
