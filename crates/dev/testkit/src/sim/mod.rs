//! Whole clusters in one thread: real nodes, gRPC included, on a simulated network, with simulated
//! time and disks.
//!
//! Owns: machines with their disks and clocks, the network between them, faults, clients, the
//! trace.
//! Must never know: how a node works inside.
//! Invariants:
//! * Everything in a run happens on its thread, so a seed determines the run.
//! * Faults are survivable: everything that clients were told must remain true.
//! * No part of a cluster remains in memory after its end.
//! * A run without traffic, or without the fault it was meant to have, has failed.
//! Source: turmoil for network and time.

mod audit;
mod backups;
mod bootstrap;
mod brakes;
mod buggify;
mod churn;
mod clock;
mod cluster;
mod counts;
mod coverage;
#[cfg(test)]
mod deadlines;
mod destroyed;
mod disks;
mod etcd;
mod faults;
mod firewall;
#[cfg(test)]
mod founders;
mod health;
mod idle;
mod image;
mod invariants;
mod joint;
mod laggards;
mod leases;
mod ledgers;
mod liveness;
mod load;
mod lost_majority;
mod machine;
mod members;
mod meter;
mod nemesis;
mod net;
mod offices;
#[cfg(test)]
mod one_way;
mod operator;
mod options;
mod panics;
mod process;
mod recovery;
mod remains;
mod run;
#[cfg(test)]
mod scenes;
mod scheduled;
#[cfg(test)]
mod shrinking;
#[cfg(test)]
mod skew;
mod splits;
mod steps;
mod swarm;
mod system;
mod trace;
#[cfg(test)]
mod transfers;
mod turnover;
#[cfg(test)]
mod unfit;
mod verdict;
mod zones;

pub use cluster::{Cluster, LinkState, Violation};
pub use coverage::Coverage;
pub use faults::FaultKind;
pub use health::run_health;
pub use leases::{LeaseReport, run_leases};
pub use load::{KEYSPACE, Outcomes};
pub use lost_majority::{MajorityLoss, MovePhase, RecoveryStep, lose_majority};
pub use machine::MachineState;
pub use nemesis::Nemesis;
pub use options::Options;
pub use run::{Report, run, run_scripted, run_with};
pub use scheduled::scheduled;
pub use splits::{FaultInSplit, Harm, Pending, SplitParty, SplitStep, Splitting, Stage};
pub use steps::{KillInMove, Party, Step};
pub use trace::Trace;
