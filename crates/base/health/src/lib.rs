//! The model of cluster health that the CLI, the console, the health checks and the metrics share.
//!
//! Health is judged in two steps. Each node judges every range (a shard, replicated by one Raft
//! group) from its own [`View`], and reports the result in its status, its readiness and its
//! metrics. An [`Assessment`] then combines the statuses of all nodes into the health of the
//! cluster. The *margin* of a range is the number of voters, and the zones, that it can still lose.
//!
//! A `Finding` is one thing that is wrong. An *impostor* is another node that responds at the
//! address of one that has lost its data. A keyspace is *suspended* while it rejects clients, as
//! during a restore. *Waits* are the reasons why moves of replicas and splits are delayed.
//!
//! Owns: when a range is available, which voters its margin counts, when a node is partitioned or
//! down, the text of the verdict and the findings, and how the load of a keyspace adds up.
//! Must never know: sockets, clocks, how a status was obtained.
//! Invariants:
//! * A range is available only if it has a leader that can commit. A role alone proves nothing.
//! * A node is down only if neither the observer nor any node that responded can reach it.
//! * A voter counts towards a margin only on evidence that it keeps up with the log, however
//!   slowly.
//! * A range whose state could not be observed is unknown, and the cluster is then not healthy.

mod assessment;
mod backups;
mod findings;
mod latencies;
mod links;
mod loads;
mod margins;
mod ranges;
mod readiness;
mod suspensions;
#[cfg(test)]
mod tests;
mod view;
mod waits;
mod words;

pub use assessment::{
    Assessment, Level, NodeHealth, Observation, Observations, Presence, impostor,
};
pub use backups::describe_backups;
pub use findings::{Finding, Kind};
pub use holdfast_wire::v1::Availability;
pub use latencies::slowness;
pub use loads::{Load, Loads};
pub use margins::RangeMargin;
pub use ranges::{RangeHealth, can_commit, voters};
pub use readiness::{DISK_HANGS, is_ready};
pub use suspensions::{awaits_restore, unfinished_keyspaces};
pub use view::View;
pub use waits::waits;
pub use words::{count, named};
