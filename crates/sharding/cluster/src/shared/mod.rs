//! The [`Context`], and the services and pure functions that several parts (features) of this crate
//! use.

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
use self::fitness::Fitness;
use self::reports::Reporter;
use crate::control::Rounds;
use crate::deps::SystemDeps;
use crate::own_node::OwnNode;
use crate::system_range::SystemRange;
use crate::system_range::follow::Follower;

/// The node's dependencies and the services built on them. Every part holds an `Arc` of it.
///
/// It dereferences to [`SystemDeps`], so `context.clock` and `context.rounds` read alike.
///
/// Nothing in here may hold a `Context` or a part. That would be a reference cycle, which keeps the
/// files and replicas of a stopped node open. So the services hold only the dependencies and each
/// other.
pub(crate) struct Context {
    pub(crate) deps: Arc<SystemDeps>,
    pub(crate) own: Arc<OwnNode>,
    pub(crate) system_range: Arc<SystemRange>,
    pub(crate) roles: Arc<Roles>,
    pub(crate) follower: Arc<Follower>,
    pub(crate) rounds: Arc<Rounds>,
    pub(crate) cut_pause: Arc<CutPause>,
    pub(crate) fitness: Arc<Fitness>,
    pub(crate) reporter: Reporter,
}

impl Context {
    pub(crate) fn new(deps: SystemDeps) -> Self {
        let deps = Arc::new(deps);
        let own = Arc::new(OwnNode::new(&deps));
        let system_range = Arc::new(SystemRange::new(&own));
        let roles = Arc::new(Roles::new(deps.auth_staleness_max));
        Self {
            follower: Arc::new(Follower::new(&deps, &own, &system_range, &roles)),
            rounds: Arc::new(Rounds::new(deps.clock.clone())),
            cut_pause: Arc::default(),
            fitness: Arc::new(Fitness::new(&deps, &own, &system_range)),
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
