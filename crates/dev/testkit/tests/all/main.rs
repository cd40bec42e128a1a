//! Tests of the test instruments: checkers fail exactly when they should, and the simulation keeps
//! its promises. Simulations that take long are in `long`.

mod examples;
mod histories;
mod invariants;
mod mutations;
mod raft_checks;
mod reference;
mod searches;
mod service;
mod sim;
mod slowness;
mod watches;
mod workloads;
