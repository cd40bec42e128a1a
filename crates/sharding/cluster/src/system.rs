//! The composition root: builds the parts (features) of this crate, starts their control loops, and
//! routes the requests of peers to them.
//!
//! A *control loop* is a background task that brings the cluster closer to the desired state in
//! range 0, the range (shard) that stores the cluster's metadata.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use holdfast_gateway::api::Kv;
use holdfast_model::NodeId;
use holdfast_runtime::Tasks;
use holdfast_wire::peer::v1 as wire;
use holdfast_wire::v1::MapResponse;

use crate::backups::BackupSchedules;
use crate::bootstrap::{AutoBootstrap, Bootstrap, Joiner};
use crate::consistency::{CheckScheduler, ConsistencyChecker, ConsistencyVerdicts, DigestReader};
use crate::control::{ControlLoop, Driver};
use crate::cuts::Cuts;
use crate::deps::{BootstrapSettings, DigestStream, PeerRequestHandler, SystemDeps};
use crate::health::Health;
use crate::keyspaces::{KeyspaceReconciler, Keyspaces, ReplacementProblems, ReplicaCreator};
use crate::leaders::LeaderTransfers;
use crate::moves::{
    JointMonitor, MoveCommands, MoveExecutor, MovePlanner, MoveStatus, MoveWaitReasons,
    ReplicaCleanup,
};
use crate::nodes::{NodeAdmission, RecordUpdater};
use crate::own_node::{NodePhase, OwnNode};
use crate::quotas::{LiveDataCounter, Quotas};
use crate::recovery::{RecoveryCoordinator, RecoveryParticipant};
use crate::shared::Context;
use crate::shared::fitness::NodeFitness;
use crate::shared::rounds::RoundTimer;
use crate::splits::{KeySampler, SplitCommands, SplitExecutor, SplitPlanner, SplitStatus};
use crate::system_range::map_discovery::MapDiscovery;
use crate::system_range::map_file::MapSaver;
use crate::upgrade::{Upgrades, VersionFollower};
use crate::upkeep::RangeUpkeep;
use crate::users::{UserConfirmation, UserMigration, Users};

/// The control plane of a node. The server queries the public parts for status and metrics.
pub struct System {
    /// The identity of this node, and its phase: starting, empty, serving or stopping.
    pub own: Arc<OwnNode>,
    /// The state of the disks and connections of all nodes.
    pub fitness: Arc<NodeFitness>,
    /// The bootstrap of a cluster.
    pub bootstrap: Arc<Bootstrap>,
    /// The users of the cluster.
    pub users: Arc<Users>,
    /// The cluster version, which determines the formats and features in use, and its upgrades.
    pub upgrades: Arc<Upgrades>,
    /// The backup schedules.
    pub backups: BackupSchedules,
    /// The quotas of keyspaces.
    pub quotas: Arc<Quotas>,
    /// The transfers of leadership.
    pub transfers: Arc<LeaderTransfers>,
    /// This node's side of a recovery from a lost majority.
    pub participant: Arc<RecoveryParticipant>,
    /// The status of *moves*, which transfer replicas to other nodes.
    pub moves: Arc<MoveStatus>,
    /// The status of *splits*, which divide a range in two.
    pub splits: Arc<SplitStatus>,
    /// The results of consistency checks, which compare the data of a range's replicas.
    pub verdicts: Arc<ConsistencyVerdicts>,
    /// The status and the readiness of this node.
    pub health: Arc<Health>,
    /// Admits new nodes.
    pub(crate) admission: NodeAdmission,
    pub(crate) keyspaces: Keyspaces,
    /// Captures all ranges at one instant, for backups and snapshot scans.
    pub(crate) cuts: Cuts,
    /// Directs a recovery from a lost majority, by sending steps to each node's `participant`.
    pub(crate) recovery: RecoveryCoordinator,
    /// Serves the commands that move replicas and drain nodes.
    pub(crate) commands: MoveCommands,
    pub(crate) split_commands: SplitCommands,
    /// Compares the replicas of a range.
    pub(crate) checker: Arc<ConsistencyChecker>,
    /// Creates the replicas that range 0 lists, but that do not exist yet.
    creator: Arc<ReplicaCreator>,
    /// The stalled replacements, in which one keyspace takes the name of another, as in a restore.
    replacements: Arc<ReplacementProblems>,
    /// Hashes this node's replicas for consistency checks.
    digests: Arc<DigestReader>,
    /// The reasons why moves wait.
    waits: Arc<MoveWaitReasons>,
    /// Runs the control loops.
    pub(crate) driver: Driver,
    /// The node's dependencies and the services that all parts share.
    pub(crate) context: Arc<Context>,
}

impl System {
    /// Creates the parts; their loops begin with [`System::start`].
    pub fn new(deps: SystemDeps) -> Arc<Self> {
        let context = &Arc::new(Context::new(deps));
        let waits = Arc::new(MoveWaitReasons::default());
        let moves = Arc::new(MoveStatus::new(context, &waits));
        let splits = Arc::new(SplitStatus::new(context));
        let participant = Arc::new(RecoveryParticipant::new(context));
        let replacements = Arc::new(ReplacementProblems::default());
        let digests = Arc::new(DigestReader::new(context));
        let verdicts = Arc::new(ConsistencyVerdicts::new(context));
        let quotas = Arc::new(Quotas::new(context));
        Arc::new(Self {
            own: context.own.clone(),
            fitness: context.fitness.clone(),
            bootstrap: Arc::new(Bootstrap::new(context)),
            users: Arc::new(Users::new(context)),
            upgrades: Arc::new(Upgrades::new(context)),
            backups: BackupSchedules::new(context),
            cuts: Cuts::new(context),
            transfers: Arc::new(LeaderTransfers::new(context)),
            health: Arc::new(Health::new(
                context,
                &moves,
                &splits,
                &verdicts,
                &quotas,
                &replacements,
            )),
            admission: NodeAdmission::new(context),
            keyspaces: Keyspaces::new(context),
            recovery: RecoveryCoordinator::new(context, &participant),
            commands: MoveCommands::new(context),
            split_commands: SplitCommands::new(context),
            checker: Arc::new(ConsistencyChecker::new(context, &digests, &verdicts)),
            creator: Arc::new(ReplicaCreator::new(context)),
            driver: Driver::new(&context.rounds, &context.map),
            quotas,
            moves,
            splits,
            participant,
            verdicts,
            digests,
            replacements,
            waits,
            context: context.clone(),
        })
    }

    /// Starts the loops. They reach range 0 through `kv`, which is held weakly: the caller must
    /// keep it alive.
    ///
    /// # Panics
    /// On a second call.
    pub fn start(&self, kv: &Arc<dyn Kv>, tasks: &Tasks) {
        let context = &self.context;
        context.system_range.attach(kv);
        context.metadata_watcher.connect();
        context.own.set_phase(NodePhase::Serving);
        // A seed of the simulation replays the same run only if this order stays the same.
        tasks.spawn_until_stop(self.bootstrap.clone().resume());
        self.spawn(tasks, RoundTimer::new(context));
        self.spawn(tasks, context.metadata_watcher.clone());
        self.spawn(tasks, UserConfirmation::new(context, &self.users));
        self.spawn(tasks, UserMigration::new(context, &self.users));
        self.spawn(
            tasks,
            MapDiscovery::new(&context.deps, &context.own, &context.metadata_watcher),
        );
        self.spawn(tasks, MapSaver::new(&context.deps));
        self.spawn(tasks, VersionFollower::new(context, &self.upgrades));
        self.spawn(tasks, RecordUpdater::new(context));
        self.spawn(tasks, RangeUpkeep::new(context, &self.quotas, &self.transfers));
        let reconciler = KeyspaceReconciler::new(context, &self.creator, &self.replacements);
        self.spawn(tasks, reconciler.into_loop());
        self.spawn(tasks, ReplicaCleanup::new(context));
        self.spawn(tasks, MovePlanner::new(context, &self.waits));
        self.spawn(tasks, MoveExecutor::new(context, &self.waits));
        self.spawn(tasks, JointMonitor::new(context, &self.waits));
        self.spawn(tasks, CheckScheduler::new(context, &self.checker));
        self.spawn(tasks, LiveDataCounter::new(context));
        self.spawn(tasks, Joiner::new(context, &self.bootstrap));
        self.spawn(tasks, SplitPlanner::new(context, &self.splits));
        self.spawn(tasks, SplitExecutor::new(context, &self.creator, &self.splits).into_loop());
        self.spawn(tasks, KeySampler::new(context));
        tasks.spawn_until_stop(self.health.clone().track_catch_up());
        if !context.founders.is_empty() {
            self.spawn(tasks, AutoBootstrap::new(&self.bootstrap));
        }
    }

    pub(crate) fn spawn(&self, tasks: &Tasks, control: impl ControlLoop) {
        tasks.spawn(self.driver.clone().run(control, tasks.stop_signal()));
    }
}

impl PeerRequestHandler for Arc<System> {
    fn bootstrap(&self, request: wire::FoundRequest) -> BoxFuture<'static, wire::FoundResponse> {
        let system = self.clone();
        Box::pin(async move { system.bootstrap.on_bootstrap_request(request).await })
    }

    fn join(&self, request: wire::JoinRequest) -> BoxFuture<'static, wire::JoinResponse> {
        let system = self.clone();
        Box::pin(async move { system.admission.on_join(request).await })
    }

    fn recover(
        &self,
        request: wire::RecoverRequest,
    ) -> BoxFuture<'static, Result<wire::RecoverResponse, String>> {
        Box::pin(self.participant.clone().execute(request))
    }

    fn report(&self) -> wire::NodeReport {
        self.context.reporter.own_report()
    }

    fn cut_step(&self, request: wire::CutStepRequest) -> BoxFuture<'static, wire::CutStepResponse> {
        let system = self.clone();
        Box::pin(async move { system.cuts.on_step(request).await })
    }

    fn digest(&self, request: wire::DigestRequest) -> DigestStream {
        self.digests.clone().digest_here(request)
    }

    fn refusal(&self, node: NodeId) -> Option<String> {
        let refusal = self.admission.refusal_of(node);
        if refusal.is_some() {
            // Records that a simulation has reached this state.
            holdfast_env::sometimes!(REMOVED_NODE_REFUSED);
        }
        refusal
    }

    fn create_replicas(
        &self,
        request: wire::CreateReplicaRequest,
    ) -> BoxFuture<'static, Result<(), String>> {
        let system = self.clone();
        Box::pin(async move { system.creator.create_here(request.replicas).await })
    }

    fn map_revision(&self) -> u64 {
        self.context.map.peek().revision.0
    }

    fn cluster_map(&self) -> MapResponse {
        MapResponse::from(&*self.context.map.load())
    }

    fn bootstrap_settings(&self) -> BootstrapSettings {
        self.bootstrap.settings()
    }

    fn can_lead_more(&self) -> bool {
        self.own.phase() != NodePhase::Stopping
            && !self.context.registry.disk_status().is_disk_stalled
            && !self.fitness.refuses_leaderships()
    }

    fn transfer_leadership(
        &self,
        request: wire::TransferLeadershipRequest,
    ) -> BoxFuture<'static, wire::TransferLeadershipResponse> {
        let system = self.clone();
        Box::pin(async move { system.transfers.on_transfer(request).await })
    }
}
