//! Range 0 and the loops that carry out what it says: bootstrap, keyspaces, leaders, replicas that
//! move, quotas, upgrades, users.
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

mod admin;
mod admit;
mod check;
mod deps;
mod digest;
mod divergence;
mod transaction;
mod driver;
mod dropping;
mod figures;
mod finish;
mod follow;
mod founding;
mod handover;
mod health;
mod join;
mod keyspaces;
mod layout;
mod leaders;
mod led;
#[cfg(test)]
mod loops;
mod maps;
mod members;
mod mover;
mod moves;
mod orders;
mod cluster_view;
mod plan;
mod quota;
mod reach;
mod record;
mod recorded;
mod refound;
mod removed;
mod report;
mod room;
mod rounds;
#[cfg(test)]
mod scenarios;
mod seeds;
mod skew;
mod steward;
mod store;
mod tally;
mod upgrade;
mod user_records;
mod users;
pub mod versions;
mod waits;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use holdfast_env::{Clock, Entropy};
use holdfast_gateway::MapCache;
use holdfast_gateway::api::{ApiError, Kv};
use holdfast_gateway::roles::Roles;
use holdfast_model::{ClusterId, NodeId};
use holdfast_runtime::{Pool, Tasks};
use holdfast_wire::peer::v1 as wire;
use holdfast_wire::v1::{MapResponse, Node};
use tokio::sync::Notify;

use layout::Records;
use store::SystemStore;
use versions::Versions;
use waits::Waits;

pub use admin::{Admin, VERSION};
pub use check::CheckOptions;
pub use deps::{
    Asked, Digests, LocalReplicas, NodeFiles, OtherNodes, Reach, Slots, Space, SystemHandler,
};
pub use figures::MoveFigures;
pub use members::other_voters;
pub use quota::LimitedKeyspace;
pub use skew::ClockSkew;

/// The phases of a node's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Phase {
    /// Opening its data.
    Starting = 0,
    /// Belongs to no cluster.
    Empty = 1,
    /// Takes requests.
    Serving = 2,
    /// Hands over and ends.
    Stopping = 3,
}

impl Phase {
    /// Its name in status answers, where the last phase is called draining.
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Empty => "empty",
            Self::Serving => "serving",
            Self::Stopping => "draining",
        }
    }
}

/// The dependencies of [`System`].
#[derive(Clone)]
pub struct SystemDeps {
    /// Clocks.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub entropy: Arc<dyn Entropy>,
    /// The node's identity and other small files.
    pub files: Arc<dyn NodeFiles>,
    /// The cluster versions that the node supports, and the one it is at.
    pub versions: Versions,
    /// The addresses, zone and weight the node advertises.
    pub description: Node,
    /// Whether the client address in it was configured to be advertised. If not, it is the one at
    /// which the node listens.
    pub is_client_address_set: bool,
    /// The connections to other nodes.
    pub transport: Arc<dyn OtherNodes>,
    /// The replicas.
    pub registry: Arc<dyn LocalReplicas>,
    /// The node's copy of the cluster map.
    pub map: Arc<MapCache>,
    /// Threads that may wait for a disk.
    pub pool: Pool,
    /// Whether leaders are moved to spread them.
    pub balance_leaders: bool,
    /// Silence after which the replicas of a node are re-created elsewhere.
    pub dead_after: Duration,
    /// Time after which every lease of a leader has expired, with a margin for clock drift.
    pub lease_max: Duration,
    /// Peer addresses that are asked whether there is a cluster already.
    pub seeds: Vec<String>,
    /// Settings of the comparisons of replicas.
    pub checks: CheckOptions,
    /// The time for which a node judges by the users that it knows after range 0 has confirmed
    /// them; `None` = for as long as it takes.
    pub auth_staleness_max: Option<Duration>,
}

/// The system part of a node.
pub struct System {
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    files: Arc<dyn NodeFiles>,
    versions: Versions,
    description: Node,
    is_client_address_set: bool,
    transport: Arc<dyn OtherNodes>,
    registry: Arc<dyn LocalReplicas>,
    map: Arc<MapCache>,
    roles: Arc<Roles>,
    pool: Pool,
    balance_leaders: bool,
    dead_after: Duration,
    lease_max: Duration,
    seeds: Vec<String>,
    started: Duration,
    state: AtomicU8,
    /// Whether all replicas were opened and all voters have heard a leader since the start.
    has_settled: AtomicBool,
    /// Whether range 0 is being followed.
    is_following: AtomicBool,
    /// The node's own API. Weak, because the API holds the system part: a reference cycle would
    /// keep everything a dropped node owned in memory for good.
    kv: OnceLock<Weak<dyn Kv>>,
    records: ArcSwap<Records>,
    /// Usage of the keyspaces with a quota.
    usages: ArcSwap<quota::Usages>,
    /// Held while keyspaces are measured and refusals follow.
    measuring: holdfast_env::lock::Mutex<()>,
    /// The reasons why ranges wait for other replicas.
    waits: Waits,
    /// Held while the copies of range 0 are replaced.
    publishing: holdfast_env::lock::Mutex<()>,
    /// Held by the one call that reads range 0 because the copy lacks something.
    catching_up: tokio::sync::Mutex<()>,
    /// The last logged reason why a node has not created its replicas of a keyspace.
    uncreated: holdfast_env::lock::Mutex<BTreeMap<(NodeId, String), String>>,
    unfounded: refound::Leaderless,
    checks: check::Checks,
    rounds: rounds::Rounds,
    /// The broken links between nodes. Locked because the transport asks from any reactor.
    links: holdfast_env::lock::Mutex<reach::Links>,
    /// Wakes the steward when range 0 changes.
    changed: Notify,
    founding: Arc<tokio::sync::Mutex<()>>,
}

impl System {
    /// Creates the system part; its tasks begin with [`System::start`].
    pub fn new(deps: SystemDeps) -> Arc<Self> {
        let started = deps.clock.monotonic();
        Arc::new(Self {
            clock: deps.clock,
            entropy: deps.entropy,
            files: deps.files,
            versions: deps.versions,
            description: deps.description,
            is_client_address_set: deps.is_client_address_set,
            transport: deps.transport,
            registry: deps.registry,
            map: deps.map,
            roles: Arc::new(Roles::new(deps.auth_staleness_max)),
            pool: deps.pool,
            balance_leaders: deps.balance_leaders,
            dead_after: deps.dead_after,
            lease_max: deps.lease_max,
            seeds: deps.seeds,
            started,
            state: AtomicU8::new(Phase::Starting as u8),
            has_settled: AtomicBool::new(false),
            is_following: AtomicBool::new(false),
            kv: OnceLock::new(),
            records: ArcSwap::default(),
            usages: ArcSwap::default(),
            measuring: holdfast_env::lock::Mutex::default(),
            waits: Waits::default(),
            publishing: holdfast_env::lock::Mutex::default(),
            catching_up: tokio::sync::Mutex::default(),
            uncreated: holdfast_env::lock::Mutex::default(),
            unfounded: refound::Leaderless::default(),
            checks: check::Checks::new(deps.checks),
            rounds: rounds::Rounds::default(),
            links: holdfast_env::lock::Mutex::default(),
            changed: Notify::new(),
            founding: Arc::default(),
        })
    }

    /// Starts the tasks that follow range 0 and maintain this node's ranges. They work through
    /// `kv`, which is held weakly: the caller must keep it alive.
    ///
    /// # Panics
    /// On a second call.
    pub fn start(self: &Arc<Self>, kv: &Arc<dyn Kv>, tasks: &Tasks) {
        assert!(self.kv.set(Arc::downgrade(kv)).is_ok(), "the system part is started once");
        self.connect();
        self.set_state(Phase::Serving);
        let system = self.clone();
        tasks.spawn_until_stop(async move { system.resume().await });
        tasks.spawn(self.clone().time_rounds(tasks.stop_signal()));
        tasks.spawn(self.clone().follow(tasks.stop_signal()));
        tasks.spawn(self.clone().confirm_users(tasks.stop_signal()));
        tasks.spawn(self.clone().migrate_users(tasks.stop_signal()));
        tasks.spawn(self.clone().look_for_map(tasks.stop_signal()));
        tasks.spawn(self.clone().save_map(tasks.stop_signal()));
        tasks.spawn(self.clone().follow_version(tasks.stop_signal()));
        tasks.spawn(self.clone().refresh_record(tasks.stop_signal()));
        tasks.spawn(self.clone().look_after(tasks.stop_signal()));
        tasks.spawn(self.clone().look_after_keyspaces(tasks.stop_signal()));
        tasks.spawn(self.clone().look_after_removed(tasks.stop_signal()));
        tasks.spawn(self.clone().drive(tasks.stop_signal()));
        tasks.spawn(self.clone().move_replicas(tasks.stop_signal()));
        tasks.spawn(self.clone().watch_memberships(tasks.stop_signal()));
        tasks.spawn(self.clone().compare_ranges(tasks.stop_signal()));
        tasks.spawn(self.clone().count_live_data(tasks.stop_signal()));
        tasks.spawn(self.clone().notice_cluster(tasks.stop_signal()));
    }

    fn store(&self) -> Result<SystemStore, ApiError> {
        let starting = || ApiError::NotReady("the node is starting".into());
        let kv = self.kv.get().ok_or_else(starting)?.upgrade();
        kv.map(SystemStore::new).ok_or_else(|| ApiError::NotReady("the node has ended".into()))
    }

    /// The node's copy of the cluster's users.
    pub fn roles(&self) -> &Arc<Roles> {
        &self.roles
    }

    fn versions(&self) -> &Versions {
        &self.versions
    }

    /// Returns the phase the node is in.
    pub fn state(&self) -> Phase {
        match self.state.load(Ordering::Acquire) {
            0 => Phase::Starting,
            3 => Phase::Stopping,
            _ if self.files.membership().is_none() => Phase::Empty,
            _ => Phase::Serving,
        }
    }

    /// Sets the phase. [`Phase::Empty`] need not be set: it follows from the missing membership.
    pub fn set_state(&self, state: Phase) {
        self.state.store(state as u8, Ordering::Release);
    }

    /// This node's cluster; 0 before it belongs to one.
    fn cluster(&self) -> ClusterId {
        self.files.membership().map(|(cluster, _)| cluster).unwrap_or_default()
    }

    /// This node's id; 0 before it belongs to a cluster.
    pub fn node(&self) -> NodeId {
        self.files.membership().map(|(_, node)| node).unwrap_or_default()
    }
}

impl SystemHandler for Arc<System> {
    fn found(&self, request: wire::FoundRequest) -> BoxFuture<'static, wire::FoundResponse> {
        let system = self.clone();
        Box::pin(async move { system.on_bootstrap_request(request).await })
    }

    fn join(&self, request: wire::JoinRequest) -> BoxFuture<'static, wire::JoinResponse> {
        let system = self.clone();
        Box::pin(async move { system.on_join(request).await })
    }

    fn report(&self) -> wire::NodeReport {
        self.own_report()
    }

    fn digest(&self, request: wire::DigestRequest) -> Digests {
        self.clone().digest_here(request)
    }

    fn refusal(&self, node: NodeId) -> Option<String> {
        let refusal = self.refusal_of(node);
        if refusal.is_some() {
            holdfast_env::sometimes!(REMOVED_NODE_REFUSED);
        }
        refusal
    }

    fn create_replicas(
        &self,
        request: wire::CreateReplicaRequest,
    ) -> BoxFuture<'static, Result<(), String>> {
        let system = self.clone();
        Box::pin(async move { system.create_here(request.replicas).await })
    }

    fn map_revision(&self) -> u64 {
        self.map.peek().revision.0
    }

    fn cluster_map(&self) -> MapResponse {
        MapResponse::from(&*self.map.load())
    }

    fn can_lead_more(&self) -> bool {
        self.state() != Phase::Stopping
            && !self.registry.space().is_disk_silent
            && !self.repels_leaderships()
    }

    fn transfer_leadership(
        &self,
        request: wire::TransferLeadershipRequest,
    ) -> BoxFuture<'static, wire::TransferLeadershipResponse> {
        let system = self.clone();
        Box::pin(async move { system.on_transfer(request).await })
    }
}
