//! The control plane of a node: bootstrap, nodes, keyspaces, leader placement, moves, splits,
//! consistency checks, quotas, upgrades and users.
//!
//! A range is a shard that one Raft group replicates. Range 0, the system range, stores the desired
//! state of the cluster in records under `sys/`. Every node runs control loops, which compare those
//! records with the actual state and take the missing steps.
//!
//! A *move* takes a replica to another node, and a *split* divides a range in two. A *cut* is one
//! revision of each range, which together form a consistent state for a backup or a scan.
//! [`System`] is the struct that holds this whole control plane. The *cluster version* selects the
//! formats and features that all nodes use.
//!
//! Owns: the records under `sys/`, and which node writes them when; the node's work of bringing its
//! ranges to the desired state, through [`LocalReplicas`], [`NodeFiles`] and [`PeerTransport`].
//! Must never know: how a client's request is served, sockets, disks.
//! Invariants:
//! * A cluster is bootstrapped by one explicit act; an empty node never does it by itself.
//! * A range's own replicated configuration is authoritative; `sys/ranges` is a copy that its
//!   leader publishes.
//! * A replica is destroyed only after `sys/replicas` was read linearizably and says `removed`.
//! * Another node can resume an interrupted change of several records where it stopped.
//!
//! # Structure
//!
//! Modules, from the top down. Each uses only those that are listed after it:
//! * `loops`: tests of the whole crate on fakes of its dependencies.
//! * `admin`, `system`: build the parts, and route the requests of operators and peers to them.
//! * `upkeep`, `health`: combine several parts, to maintain ranges and to report the node's status.
//! * `recovery`, `splits`, `cuts`, `consistency`: parts that use one of the parts below.
//! * `backups`, `bootstrap`, `keyspaces`, `leaders`, `moves`, `nodes`, `quotas`, `upgrade`,
//!   `users`: the other parts. A part is one feature, with its requests and its control loops.
//! * `shared`: the `Context` that every part holds, and the services and pure functions that
//!   several parts use.
//! * `system_range`: the records of range 0, and this node's copy of them.
//! * `control`, `own_node`: the driver of control loops; this node's identity, and its phase, such
//!   as starting or serving.
//! * `deps`, `skew`, `versions`: the traits and types through which the crate reaches the node; the
//!   offset of its clock from the others; the cluster versions.
//!
//! No part holds [`System`]. A part that needs another one gets it as an argument from `system`, as
//! `consistency` gets the transfers of `leaders`.
//!
//! # Adding a part
//!
//! 1. Create a directory with one struct for the part's requests, and one for each loop. A loop
//!    implements `ControlLoop`. List the directory above.
//! 2. Add its records to `system_range/layout.rs`, and their cluster version to [`versions`].
//! 3. Build the part in [`System::new`], and spawn its loops last in [`System::start`].
//! 4. Route its requests to it: those of operators in `admin.rs`, those of peers in `system.rs`.

mod admin;
mod backups;
mod bootstrap;
mod consistency;
mod control;
mod cuts;
mod deps;
mod health;
mod keyspaces;
mod leaders;
#[cfg(test)]
mod loops;
mod moves;
mod nodes;
mod own_node;
mod quotas;
mod recovery;
mod shared;
mod skew;
mod splits;
mod system;
mod system_range;
mod upgrade;
mod upkeep;
mod users;
pub mod versions;

// `Admin` executes the requests of operators.
pub use admin::Admin;
pub use backups::BackupSchedules;
pub use bootstrap::{BOOTSTRAP_NODES_MAX, Bootstrap};
pub use consistency::ConsistencyVerdicts;
// The traits that the node implements for this crate, and their data.
pub use deps::{
    BootstrapSettings, CertificateExpiry, CheckOptions, DigestStream, DiskStatus, LoadMonitor,
    LocalReplicas, NodeFiles, PeerRequestHandler, PeerTransport, PendingResponse, RangeLoad,
    Reachability, RecoveringReplicas, SnapshotSlots, SystemDeps,
};
pub use health::{Health, RangeStatus};
pub use leaders::LeaderTransfers;
pub use moves::{MoveStats, MoveStatus};
pub use own_node::{NodePhase, OwnNode};
pub use quotas::{LimitedKeyspace, Quotas};
pub use recovery::RecoveryParticipant;
// `NodeFitness` is the state of all nodes' disks and connections, by which leaders are chosen.
pub use shared::fitness::NodeFitness;
pub use shared::voters::other_voters;
pub use skew::ClockSkew;
pub use splits::{SplitStats, SplitStatus};
pub use system::System;
pub use upgrade::Upgrades;
pub use users::Users;
pub use versions::VERSION;
