//! Tests for `make test-long`: long simulations, and histories that have to be downloaded.

mod campaigns;
mod halfway;
mod names;
mod public_histories;
#[path = "../all/runs.rs"]
mod runs;
mod scheduled;
mod sectors;
mod turnover;
