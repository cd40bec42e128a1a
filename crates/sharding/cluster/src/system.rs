//! The composition root: builds the parts, starts their loops, and routes the requests of peers.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use holdfast_gateway::api::Kv;
use holdfast_model::NodeId;
use holdfast_runtime::Tasks;
use holdfast_wire::peer::v1 as wire;
use holdfast_wire::v1::MapResponse;

use crate::backups::BackupSchedules;
use crate::bootstrap::{Bootstrap, BootstrapSettings, Joiner};
use crate::consistency::{CheckScheduler, Checker, DigestReader, Verdicts};
use crate::cuts::Cuts;
use crate::deps::{Digests, SystemDeps, SystemHandler};
use crate::health::Health;
use crate::keyspaces::{KeyspaceReconciler, Keyspaces, ReplacementProblems, ReplicaCreator};
use crate::leaders::Transfers;
use crate::moves::{
    JointMonitor, MoveCommands, MoveExecutor, MovePlanner, MoveStatus, ReplicaCleanup, Waits,
};
use crate::nodes::{NodeAdmission, RecordUpdater};
use crate::quotas::{LiveDataCounter, Quotas};
use crate::recovery::{Coordinator, Participant};
use crate::shared::Shared;
use crate::shared::fitness::Fitness;
use crate::shared::own_node::{OwnNode, Phase};
use crate::shared::rounds::RoundTimer;
use crate::splits::{KeySampler, SplitCommands, SplitExecutor, SplitPlanner, SplitStatus};
use crate::system_range::map_discovery::MapDiscovery;
use crate::system_range::map_file::MapSaver;
use crate::upgrade::{Upgrades, VersionFollower};
use crate::upkeep::RangeUpkeep;
use crate::users::{UserConfirmation, UserMigration, Users};

/// The parts of a node that keep it in its cluster. The public ones answer the node's questions.
pub struct System {
    /// The identity and the phase of this node.
    pub own: Arc<OwnNode>,
    /// The state of the disks and connections of all nodes.
    pub fitness: Arc<Fitness>,
    /// The bootstrap of a cluster.
    pub bootstrap: Arc<Bootstrap>,
    /// The users of the cluster.
    pub users: Arc<Users>,
    /// The cluster's version.
    pub upgrades: Arc<Upgrades>,
    /// The backup schedules.
    pub backups: BackupSchedules,
    /// The quotas of keyspaces.
    pub quotas: Arc<Quotas>,
    /// The transfers of leadership.
    pub transfers: Arc<Transfers>,
    /// This node's part in a recovery.
    pub participant: Arc<Participant>,
    /// The status of moves.
    pub moves: Arc<MoveStatus>,
    /// The status of splits.
    pub splits: Arc<SplitStatus>,
    /// The results of consistency checks.
    pub verdicts: Arc<Verdicts>,
    /// The status and the readiness of this node.
    pub health: Arc<Health>,
    pub(crate) admission: NodeAdmission,
    pub(crate) keyspaces: Keyspaces,
    pub(crate) cuts: Cuts,
    pub(crate) recovery: Coordinator,
    pub(crate) commands: MoveCommands,
    pub(crate) split_commands: SplitCommands,
    pub(crate) checker: Arc<Checker>,
    creator: Arc<ReplicaCreator>,
    replacements: Arc<ReplacementProblems>,
    digests: Arc<DigestReader>,
    waits: Arc<Waits>,
    map_saver: MapSaver,
    pub(crate) deps: SystemDeps,
    pub(crate) shared: Shared,
}

impl System {
    /// Creates the parts; their loops begin with [`System::start`].
    pub fn new(all_deps: SystemDeps) -> Arc<Self> {
        let services = Shared::new(&all_deps);
        let (deps, shared) = (&all_deps, &services);
        let waits = Arc::new(Waits::default());
        let moves = Arc::new(MoveStatus::new(deps, shared, &waits));
        let splits = Arc::new(SplitStatus::new(deps, shared));
        let participant = Arc::new(Participant::new(deps, shared));
        let replacements = Arc::new(ReplacementProblems::default());
        let digests = Arc::new(DigestReader::new(deps));
        let verdicts = Arc::new(Verdicts::new(deps, shared));
        let quotas = Arc::new(Quotas::new(deps, shared));
        Arc::new(Self {
            own: shared.own.clone(),
            fitness: shared.fitness.clone(),
            bootstrap: Arc::new(Bootstrap::new(deps, shared)),
            users: Arc::new(Users::new(deps, shared)),
            upgrades: Arc::new(Upgrades::new(deps, shared)),
            backups: BackupSchedules::new(deps, shared),
            cuts: Cuts::new(deps, shared),
            transfers: Arc::new(Transfers::new(deps, shared)),
            health: Arc::new(Health::new(
                deps,
                shared,
                &moves,
                &splits,
                &verdicts,
                &quotas,
                &replacements,
            )),
            admission: NodeAdmission::new(deps, shared),
            keyspaces: Keyspaces::new(deps, shared),
            recovery: Coordinator::new(deps, shared, &participant),
            commands: MoveCommands::new(deps, shared),
            split_commands: SplitCommands::new(deps, shared),
            checker: Arc::new(Checker::new(deps, shared, &digests, &verdicts)),
            creator: Arc::new(ReplicaCreator::new(deps, shared)),
            map_saver: MapSaver::new(deps),
            quotas,
            moves,
            splits,
            participant,
            verdicts,
            digests,
            replacements,
            waits,
            deps: all_deps,
            shared: services,
        })
    }

    /// Starts the loops. They reach range 0 through `kv`, which is held weakly: the caller must
    /// keep it alive.
    ///
    /// # Panics
    /// On a second call.
    pub fn start(&self, kv: &Arc<dyn Kv>, tasks: &Tasks) {
        let (deps, shared) = (&self.deps, &self.shared);
        shared.system_range.attach(kv);
        shared.follower.connect();
        shared.own.set_phase(Phase::Serving);
        let stop = || tasks.stop_signal();
        // A seed of the simulation replays the same run only if this order stays the same.
        tasks.spawn_until_stop(self.bootstrap.clone().resume());
        tasks.spawn(RoundTimer::new(deps, shared).run(stop()));
        tasks.spawn(shared.follower.clone().run(stop()));
        tasks.spawn(UserConfirmation::new(deps, shared, &self.users).run(stop()));
        tasks.spawn(UserMigration::new(deps, shared, &self.users).run(stop()));
        tasks.spawn(MapDiscovery::new(deps, shared).run(stop()));
        tasks.spawn(self.map_saver.clone().run(stop()));
        tasks.spawn(VersionFollower::new(deps, shared, &self.upgrades).run(stop()));
        tasks.spawn(RecordUpdater::new(deps, shared).run(stop()));
        tasks.spawn(RangeUpkeep::new(deps, shared, &self.quotas, &self.transfers).run(stop()));
        let reconciler = KeyspaceReconciler::new(deps, shared, &self.creator, &self.replacements);
        tasks.spawn(reconciler.run(stop()));
        tasks.spawn(ReplicaCleanup::new(deps, shared).run(stop()));
        tasks.spawn(MovePlanner::new(deps, shared, &self.waits).run(stop()));
        tasks.spawn(MoveExecutor::new(deps, shared, &self.waits).run(stop()));
        tasks.spawn(JointMonitor::new(deps, shared, &self.waits).run(stop()));
        tasks.spawn(CheckScheduler::new(deps, shared, &self.checker).run(stop()));
        tasks.spawn(LiveDataCounter::new(deps, shared).run(stop()));
        tasks.spawn(Joiner::new(deps, shared, &self.bootstrap).run(stop()));
        tasks.spawn(SplitPlanner::new(deps, shared, &self.splits).run(stop()));
        tasks.spawn(SplitExecutor::new(deps, shared, &self.creator, &self.splits).run(stop()));
        tasks.spawn(KeySampler::new(deps, shared).run(stop()));
        tasks.spawn_until_stop(self.health.clone().settle());
        if !deps.founders.is_empty() {
            tasks.spawn_until_stop(self.bootstrap.clone().follow_founders());
        }
    }
}

impl SystemHandler for Arc<System> {
    fn found(&self, request: wire::FoundRequest) -> BoxFuture<'static, wire::FoundResponse> {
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
        self.shared.reporter.own_report()
    }

    fn cut_step(&self, request: wire::CutStepRequest) -> BoxFuture<'static, wire::CutStepResponse> {
        let system = self.clone();
        Box::pin(async move { system.cuts.on_step(request).await })
    }

    fn digest(&self, request: wire::DigestRequest) -> Digests {
        self.digests.clone().digest_here(request)
    }

    fn refusal(&self, node: NodeId) -> Option<String> {
        let refusal = self.admission.refusal_of(node);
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
        Box::pin(async move { system.creator.create_here(request.replicas).await })
    }

    fn map_revision(&self) -> u64 {
        self.deps.map.peek().revision.0
    }

    fn cluster_map(&self) -> MapResponse {
        MapResponse::from(&*self.deps.map.load())
    }

    fn bootstrap_settings(&self) -> BootstrapSettings {
        self.bootstrap.settings()
    }

    fn can_lead_more(&self) -> bool {
        self.own.phase() != Phase::Stopping
            && !self.deps.registry.space().is_disk_silent
            && !self.fitness.repels_leaderships()
    }

    fn transfer_leadership(
        &self,
        request: wire::TransferLeadershipRequest,
    ) -> BoxFuture<'static, wire::TransferLeadershipResponse> {
        let system = self.clone();
        Box::pin(async move { system.transfers.on_transfer(request).await })
    }
}
