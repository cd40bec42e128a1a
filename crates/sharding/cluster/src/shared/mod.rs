//! The [`Context`], and the services and pure functions that several parts (features) of this crate
//! use.
//!
//! The modules, by subject (a *range* is a shard with its own Raft group):
//! * Choosing leaders: `ranking` orders the voters, `preferences` computes the desired leader, and
//!   `cut_pause` pauses balancing. `fitness`, `links` and `delays` find the nodes with bad disks,
//!   poor connections and slow commits.
//! * Placing replicas: `first_placement` plans new ranges, `reports` gathers the state of the
//!   nodes, and `cluster_view` combines it for the planners. `succession` tracks new nodes at the
//!   address of a member, and `voters` lists a range's voters.
//! * Splitting ranges: `samples` holds sampled keys, `rewrites` times the table rewrites after a
//!   split, and `splits` cancels those that can never happen.
//! * `rounds` decides when the background control loops run.

pub(crate) mod cluster_view;
pub(crate) mod cut_pause;
mod delays;
pub(crate) mod first_placement;
pub(crate) mod fitness;
mod links;
pub(crate) mod preferences;
pub(crate) mod ranking;
pub(crate) mod reports;
mod rewrites;
pub(crate) mod rounds;
pub(crate) mod samples;
pub(crate) mod splits;
pub(crate) mod succession;
pub(crate) mod voters;

use std::ops::Deref;
use std::sync::Arc;

use holdfast_gateway::roles::Roles;

use self::cut_pause::CutPause;
use self::fitness::NodeFitness;
use self::reports::Reporter;
use crate::control::Rounds;
use crate::deps::SystemDeps;
use crate::own_node::OwnNode;
use crate::system_range::SystemRange;
use crate::system_range::follow::MetadataWatcher;

/// The node's dependencies and the services built on them. Every part holds an `Arc` of it.
///
/// It dereferences to [`SystemDeps`], so `context.clock` and `context.rounds` read alike.
///
/// Nothing in here may hold a `Context` or a part. That would be a reference cycle, which keeps the
/// files and replicas of a stopped node open. So the services hold only the dependencies and each
/// other.
pub(crate) struct Context {
    /// The node's clock, files, replicas, connections and settings.
    pub(crate) deps: Arc<SystemDeps>,
    /// This node's identity, and its phase: starting, without a cluster, serving or stopping.
    pub(crate) own: Arc<OwnNode>,
    /// The range that stores the cluster's metadata, and this node's copy of it.
    pub(crate) system_range: Arc<SystemRange>,
    /// This node's copy of the users and their permissions.
    pub(crate) roles: Arc<Roles>,
    /// Keeps those copies and the cluster map current.
    pub(crate) metadata_watcher: Arc<MetadataWatcher>,
    /// The shared signal that wakes the control loops.
    pub(crate) rounds: Arc<Rounds>,
    /// Pauses leader balancing while a backup or a snapshot scan captures the ranges.
    pub(crate) cut_pause: Arc<CutPause>,
    /// The state of the disks and connections of all nodes.
    pub(crate) fitness: Arc<NodeFitness>,
    /// Makes and gathers the nodes' reports for the planners of moves and splits.
    pub(crate) reporter: Reporter,
}

impl Context {
    pub(crate) fn new(deps: SystemDeps) -> Self {
        let deps = Arc::new(deps);
        let own = Arc::new(OwnNode::new(&deps));
        let system_range = Arc::new(SystemRange::new(&own));
        let roles = Arc::new(Roles::new(deps.auth_staleness_max));
        Self {
            metadata_watcher: Arc::new(MetadataWatcher::new(&deps, &own, &system_range, &roles)),
            rounds: Arc::new(Rounds::new(deps.clock.clone())),
            cut_pause: Arc::default(),
            fitness: Arc::new(NodeFitness::new(&deps, &own, &system_range)),
            reporter: Reporter::new(&deps, &own),
            deps,
            own,
            system_range,
            roles,
        }
    }
}

impl Deref for Context {
    type Target = SystemDeps;

    fn deref(&self) -> &SystemDeps {
        &self.deps
    }
}
