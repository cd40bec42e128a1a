//! Tests for `make test-long`: long simulations, and histories that have to be downloaded.
#![allow(clippy::unwrap_used)] // Outside of a `#[test]`, clippy does not recognize test code.

mod backups;
mod campaigns;
mod deadlines;
mod differential;
mod divergence;
mod founders;
mod halfway;
mod health;
mod leaders;
mod lost_majority;
mod margins;
mod names;
mod one_way;
mod public_histories;
mod quotas;
mod rates;
mod readiness;
mod runs;
mod scenes;
mod scheduled;
mod sectors;
mod short_cuts;
mod shrinking;
mod sim;
mod skew;
mod split_faults;
mod splits;
mod throttling;
mod transactions;
mod transfers;
mod turnover;
mod unfit;

/// A simulation allocates constantly, and runs faster with this allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
