//! Tests for `make test-long`: long simulations, and histories that have to be downloaded.

#[allow(clippy::unwrap_used)]
mod backups;
mod campaigns;
#[allow(clippy::unwrap_used)]
mod divergence;
mod halfway;
mod health;
mod lost_majority;
mod names;
mod public_histories;
#[allow(clippy::unwrap_used)]
mod quotas;
#[path = "../all/raft_checks.rs"]
mod raft_checks;
mod readiness;
mod runs;
mod scheduled;
mod sectors;
mod short_cuts;
mod sim;
#[allow(clippy::unwrap_used)]
mod split_faults;
#[allow(clippy::unwrap_used)]
mod splits;
mod turnover;
