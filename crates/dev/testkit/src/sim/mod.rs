//! Deterministic simulation of whole clusters in one thread: real nodes, gRPC included, on a
//! simulated network, with simulated time and disks.
//!
//! A *run* bootstraps a cluster, starts clients, and lets the *nemesis* inject random faults for a
//! period called the *storm*. It then *heals* all faults, and checks the clients' history and the
//! replicas. The *swarm* is the family of short runs in which each seed selects few kinds of
//! faults. *True time* is the simulation's own clock, which no fault affects.
//!
//! Owns: machines with their disks and clocks, the network between them, faults, clients, the
//! trace.
//! Must never know: how a node works inside.
//! Invariants:
//! * Everything in a run happens on its thread, so a seed determines the run.
//! * Faults are survivable: every response that clients got must remain true.
//! * No part of a cluster remains in memory after its end.
//! * A run without traffic, or without the fault it was meant to have, has failed.
//! Source: turmoil for network and time.

mod audit;
mod backups;
mod barriers;
pub mod bootstrap;
mod brakes;
mod buggify;
mod churn;
mod clock;
mod cluster;
mod counts;
mod coverage;
mod destroyed;
mod disks;
mod etcd;
mod faults;
mod firewall;
mod health;
mod idle;
mod image;
mod invariants;
mod joint;
mod laggards;
mod leases;
mod ledgers;
mod links;
mod liveness;
mod load;
mod lost_majority;
mod machine;
mod margin;
mod members;
mod meter;
mod nemesis;
mod net;
mod offices;
mod operator;
mod options;
mod outage;
mod outbox;
mod panics;
mod process;
mod progress;
mod readers;
mod recovery;
mod remains;
mod run;
mod scheduled;
mod slowness;
mod splits;
mod steady;
mod steps;
mod swarm;
mod syncs;
mod system;
mod trace;
mod transactions;
mod turnover;
mod verdict;

pub use barriers::Barrier;
pub use cluster::{Cluster, LinkState, Violation};
pub use coverage::Coverage;
pub use faults::FaultKind;
pub use health::run_health;
pub use leases::{LeaseReport, Ledger, Observations, run_leases, use_every_node};
pub use load::{KEYSPACE, Outcomes};
pub use lost_majority::{MajorityLoss, MovePhase, RecoveryStep, lose_majority};
pub use machine::{Companion, MachineState, Process};
pub use nemesis::Nemesis;
pub use options::Options;
pub use run::{Report, run, run_scripted, run_with};
pub use scheduled::scheduled;
pub use slowness::Slowness;
pub use splits::{FaultInSplit, Harm, Pending, SplitParty, SplitStep, Splitting, Stage};
pub use steps::{KillInMove, Party, Step};
pub use system::System;
pub use trace::Trace;
pub use turnover::id_of;
