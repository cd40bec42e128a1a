//! Correctness testing from the client's side. *Workloads* send random requests, a *history*
//! records each request and its response, and *checkers* decide whether a correct store could have
//! produced that history.
//!
//! Owns: the requests of each workload, their records, the definition of "correct", as far as
//! clients can see it, and a model of a range's state machine.
//! Must never know: who serves the requests, which faults are injected, and when.
//! Invariants:
//! * A checker that cannot decide says so, and a run without a decision has failed.
//! * An operation of unknown outcome may take effect at any later time, or never.

pub mod check;
pub mod commits;
pub mod guards;
pub mod history;
pub mod kv;
pub mod leases;
pub mod liveness;
pub mod names;
pub mod replay;
pub mod transactions;
pub mod workload;
