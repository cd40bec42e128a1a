//! Tests of the test instruments: checkers fail exactly when they should, and the simulation keeps
//! its promises.

mod examples;
mod halfway;
mod histories;
mod invariants;
mod mutations;
mod names;
mod public_histories;
mod reference;
mod scheduled;
mod searches;
mod sectors;
mod service;
mod sim;
mod turnover;
mod watches;
mod workloads;
