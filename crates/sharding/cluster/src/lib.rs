//! Range 0 and the control loops that carry out what it says: bootstrap, nodes, keyspaces, leaders,
//! moves, splits, consistency checks, quotas, upgrades, users.
//!
//! Owns: the records under `sys/`, who writes them and when; the node's part in keeping ranges as
//! range 0 wants them, through [`LocalReplicas`], [`NodeFiles`] and [`OtherNodes`].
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
//! | layer | modules | may use |
//! |---|---|---|
//! | root | `system`, `admin` | everything |
//! | summaries | `upkeep`, `health` | the parts and the services |
//! | parts | `bootstrap`, `consistency`, `keyspaces`, `leaders`, `moves`, … | the services |
//! | services | `shared`, `system_range` | the node, through the traits of `deps` |
//!
//! Each control loop is a struct with a `run` method. Its constructor clones the dependencies that
//! it needs, and its task owns it. No part holds [`System`]. A part that needs another one gets it
//! as an argument from the root, as `consistency` gets the transfers of `leaders`.
//!
//! # Adding a part
//!
//! 1. Create a directory with one struct for the part's requests, and one for each loop.
//! 2. Add its records to `system_range/layout.rs`, and their cluster version to [`versions`].
//! 3. Build the part in [`System::new`], and spawn its loops last in [`System::start`].
//! 4. Route its requests to it: those of operators in `admin.rs`, those of peers in `system.rs`.

mod admin;
mod backups;
mod bootstrap;
mod consistency;
mod cuts;
mod deps;
mod health;
mod keyspaces;
mod leaders;
#[cfg(test)]
mod loops;
mod moves;
mod nodes;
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

pub use admin::Admin;
pub use backups::BackupSchedules;
pub use bootstrap::{BOOTSTRAP_NODES_MAX, Bootstrap, BootstrapSettings};
pub use consistency::Verdicts;
pub use deps::{
    Asked, CertificateExpiry, CheckOptions, Digests, Loads, LocalReplicas, NodeFiles, OtherNodes,
    RangeLoad, Reach, RecoveringReplicas, Slots, Space, SystemDeps, SystemHandler,
};
pub use health::{Health, RangeView};
pub use leaders::Transfers;
pub use moves::{MoveFigures, MoveStatus};
pub use quotas::{LimitedKeyspace, Quotas};
pub use recovery::Participant;
pub use shared::fitness::Fitness;
pub use shared::own_node::{OwnNode, Phase};
pub use shared::voters::other_voters;
pub use skew::ClockSkew;
pub use splits::{SplitFigures, SplitStatus};
pub use system::System;
pub use upgrade::Upgrades;
pub use users::Users;
pub use versions::VERSION;
