//! Bootstrap: forms a new cluster from empty nodes, exactly once.
//!
//! A node whose disk was wiped looks like a new one, so a bootstrap must be requested explicitly:
//! by `holdfast cluster init`, or by the setting `cluster.founders`. It can safely be retried.
//!
//! # Terms
//!
//! * The *initial nodes* are the first members, listed in the request or in `cluster.founders`. One
//!   of them coordinates the bootstrap.
//! * The *plan* ([`BootstrapPlan`]) has the cluster id, the node ids, and the first ranges.
//! * A *range* is a shard with its own Raft group. Range 0 stores the cluster's metadata, which
//!   each node caches as the *cluster map*.
//! * A *store id* identifies a data directory, so a wiped node has a new one.
//! * A *seed* is a configured peer that an empty node probes for an existing cluster.
//!
//! # Example
//!
//! An operator asks node a to bootstrap a cluster of a, b and c.
//!
//! 1. Node a probes all three nodes, and checks that they are empty.
//! 2. It makes the plan, and stores it in its file `FOUNDING`.
//! 3. It sends the plan to b and c, which store their identities and create their replicas.
//! 4. It does the same itself, writes the first records to the system range (range 0), and deletes
//!    the plan.
//!
//! If a crashes after step 2, a restart or a repeated request finishes the same plan: every step is
//! idempotent or is rejected.
//!
//! # Version and authentication
//!
//! The plan has the newest cluster version that all nodes support. A node adopts it before it
//! creates its first replica, so a new cluster never looks like one in the middle of an upgrade.
//!
//! With `cluster.initial_auth`, the first cluster map already says that the cluster has users. A
//! node therefore serves only administrators until it has read range 0, where authentication is
//! enabled.

mod checks;
mod founders;
mod join;
mod losses;
mod seeds;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use holdfast_env::defect;
use holdfast_gateway::api::{ApiError, ApiFuture};
use holdfast_kv::command::{AUTH_TOKEN_KEY_BYTES, Condition};
use holdfast_model::{ClusterId, ClusterMap, NodeId, RangeId, Splits};
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::{
    FoundRequest as BootstrapRequest, FoundResponse as BootstrapResponse, HandshakeResponse,
};
use holdfast_wire::system::v1::{
    AuthRecord, Cluster, ClusterVersion, FoundingPlan as BootstrapPlan, KeyspaceRecord, NodeRecord,
    RangeRecord,
};
use holdfast_wire::v1;
use prost::Message;

use crate::deps::BootstrapSettings;
use crate::shared::Context;
use crate::shared::first_placement::{self, REPLICATION_FACTOR_DEFAULT, descriptors};
use crate::system_range::layout::{self, AUTH, CLUSTER, Records, VERSION};
use crate::system_range::store::put;
use crate::system_range::{POLL, PROPAGATION_TIMEOUT, map_file};
use crate::versions::{AnnouncedVersions, OLDEST, REACHED_IN_BOOTSTRAP, SPLITS};

pub(crate) use self::founders::AutoBootstrap;
pub(crate) use self::seeds::Joiner;

/// Maximum number of nodes a cluster can be bootstrapped with.
pub const BOOTSTRAP_NODES_MAX: usize = 64;
/// Time limit for executing a plan. A bootstrap that takes longer is finished after a restart or by
/// a repeated request.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
/// Wait between attempts to write range 0.
const RETRY: Duration = Duration::from_millis(100);

fn refused(text: impl Into<String>) -> ApiError {
    ApiError::FailedPrecondition(text.into())
}

/// A failure to execute a bootstrap plan.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
struct PlanError {
    error: ApiError,
    /// Whether no retry can succeed, so that the operator has to start over.
    is_stuck: bool,
}

impl From<ApiError> for PlanError {
    fn from(error: ApiError) -> Self {
        Self { error, is_stuck: false }
    }
}

/// Makes an empty node a member of a new cluster.
pub struct Bootstrap {
    /// The node's shared services. Its `own` part has this node's identity, whose `membership` is
    /// `None` while the node is *empty*, that is, belongs to no cluster.
    context: Arc<Context>,
    settings: OnceLock<BootstrapSettings>,
    /// Held while this node bootstraps or joins a cluster.
    in_progress: Arc<tokio::sync::Mutex<()>>,
}

impl Bootstrap {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone(), settings: OnceLock::new(), in_progress: Arc::default() }
    }

    /// Applies the settings. Call it once, before the loops start.
    pub fn configure(&self, settings: BootstrapSettings) {
        let _ = self.settings.set(settings);
        if self.context.own.membership().is_none() {
            // `expected` is the only cluster that this node may join, if one is configured.
            let is_alone = settings.expected.is_none() && self.context.seeds.is_empty();
            self.context.own.set_wait_reason(if is_alone {
                seeds::NO_CLUSTER
            } else {
                "contacting its seeds"
            });
        }
    }

    pub(crate) fn settings(&self) -> BootstrapSettings {
        self.settings.get().copied().unwrap_or_default()
    }

    /// Whether this node, while it is empty, waits for the initial nodes to bootstrap a cluster.
    fn awaits_auto_bootstrap(&self) -> bool {
        !self.context.founders.is_empty() && self.settings().expected.is_none()
    }

    /// Returns the request for an automatic bootstrap, from this node's settings.
    fn configured_request(&self) -> v1::InitRequest {
        let splits = v1::Splits::from(self.settings().splits);
        v1::InitRequest { splits: splits.into(), ..v1::InitRequest::default() }
    }

    /// Bootstraps a cluster of the nodes at the given addresses (none: this node alone), or
    /// finishes or confirms a bootstrap that began with the same addresses.
    pub(crate) fn init<'a>(
        self: &'a Arc<Self>,
        request: v1::InitRequest,
        deadline: Deadline,
    ) -> ApiFuture<'a, v1::InitResponse> {
        // Boxed, so that it is not compiled again for a node that bootstraps a cluster at its
        // start.
        Box::pin(async move {
            // One bootstrap at a time: two could decide on different plans.
            let Ok(guard) = self.in_progress.clone().try_lock_owned() else {
                return Err(refused("this node is already bootstrapping or joining a cluster"));
            };
            let addresses = self.addresses(&request)?;
            let begun: Option<BootstrapPlan> = self.load_plan().await?;
            if let Some(response) = self.response_if_member(&addresses, begun.is_some())? {
                return Ok(response);
            }
            let plan = match begun {
                Some(plan) if same_set(&plan.peer_addresses, &addresses) => plan,
                Some(plan) => {
                    return Err(refused(format!(
                        "a bootstrap with {} was already started on this node; retry with the same \
                         addresses",
                        plan.peer_addresses.join(", ")
                    )));
                }
                None => self.make_plan(addresses, &request).await?,
            };
            let response = v1::InitResponse {
                cluster_id: plan.cluster_id.clone(),
                nodes: plan.nodes.clone(),
                already: false,
            };
            // A stored plan is executed even if the caller cancels its request.
            let bootstrap = self.clone();
            let work = holdfast_runtime::spawn(async move {
                let _guard = guard;
                bootstrap.execute_plan(&plan, Deadline::after(BOOTSTRAP_TIMEOUT)).await
            });
            let unfinished = |reason: &str| ApiError::OutcomeUnknown {
                reason: format!(
                    "{reason}; the bootstrap continues, repeat the request to see its result"
                ),
                deadline: true,
            };
            let done = deadline.limit(work).await.map_err(|_| unfinished("timed out"))?;
            done.map_err(|_| unfinished("the node stopped"))?.map_err(|failed| failed.error)?;
            self.await_first_maps(deadline).await;
            Ok(response)
        })
    }

    /// Waits until the nodes have read range 0, so that they show the effect of the next request.
    /// Slow nodes are waited for at most twice [`PROPAGATION_TIMEOUT`].
    async fn await_first_maps(&self, deadline: Deadline) {
        let own = deadline.min(Deadline::after(PROPAGATION_TIMEOUT));
        while self.context.map.peek().revision.0 == 0 && !own.has_passed() {
            holdfast_runtime::sleep(POLL).await;
        }
        self.context.metadata_watcher.await_peer_maps(deadline).await;
    }

    /// Bootstraps a cluster of this node alone.
    ///
    /// # Errors
    /// As `Cluster.Init`.
    pub async fn init_alone(self: &Arc<Self>, deadline: Deadline) -> Result<(), ApiError> {
        self.init(self.configured_request(), deadline).await.map(drop)
    }

    fn addresses(&self, request: &v1::InitRequest) -> Result<Vec<String>, ApiError> {
        let own = &self.context.description.peer_address;
        let mut addresses = request.peer_addresses.clone();
        if addresses.is_empty() {
            addresses.push(own.clone());
        }
        if addresses.len() > BOOTSTRAP_NODES_MAX {
            let given = addresses.len();
            return Err(ApiError::too_large("number of initial nodes", BOOTSTRAP_NODES_MAX, given));
        }
        let mut sorted = addresses.clone();
        sorted.sort_unstable();
        sorted.dedup();
        if sorted.len() != addresses.len() {
            return Err(ApiError::Invalid("a peer address is listed more than once".into()));
        }
        Ok(addresses)
    }

    /// Returns the response of a node that already belongs to a cluster; `None` if it belongs to
    /// none or still has to finish the bootstrap.
    fn response_if_member(
        &self,
        addresses: &[String],
        is_begun: bool,
    ) -> Result<Option<v1::InitResponse>, ApiError> {
        let Some((cluster, _)) = self.context.own.membership() else { return Ok(None) };
        if is_begun {
            return Ok(None);
        }
        let map = self.context.map.load();
        let known: Vec<_> = map.nodes.values().map(|n| n.peer_address.clone()).collect();
        // Others may have joined since.
        let founders = initial_addresses(&self.context.system_range.peek());
        if !same_set(&known, addresses) && !same_set(&founders, addresses) {
            return Err(refused(format!(
                "this node already belongs to cluster {cluster}, whose nodes are {}",
                known.join(", ")
            )));
        }
        Ok(Some(v1::InitResponse {
            cluster_id: cluster.to_bytes().to_vec().into(),
            nodes: map.nodes.values().map(Into::into).collect(),
            already: true,
        }))
    }

    /// Probes all named nodes; if all are empty, makes a plan and stores it.
    async fn make_plan(
        &self,
        addresses: Vec<String>,
        request: &v1::InitRequest,
    ) -> Result<BootstrapPlan, ApiError> {
        self.settings().check_expected(None)?;
        let probes = addresses.iter().map(|address| self.context.transport.probe(address));
        let responses = try_join_all(probes).await.map_err(ApiError::NotReady)?;
        let own_store = self.context.files.store().to_bytes();
        if !responses.iter().any(|a| a.store_id == own_store.as_slice()) {
            let own = &self.context.description.peer_address;
            return Err(refused(format!(
                "the given addresses must include this node's peer address, {own}"
            )));
        }
        check_empty(&addresses, &responses)?;
        let reached = addresses.iter().zip(&responses);
        try_join_all(reached.map(|(address, response)| self.check_advertised(address, response)))
            .await?;
        self.check_initial_nodes(&addresses, None).await?;
        self.refuse_second_cluster(None).await?;
        let nodes: Vec<v1::Node> = (1..)
            .zip(&responses)
            .map(|(id, response)| v1::Node { id, ..response.node.clone().unwrap_or_default() })
            .collect();
        let factor = match request.replication_factor {
            0 => REPLICATION_FACTOR_DEFAULT,
            given => given,
        };
        let version =
            responses.iter().map(|response| AnnouncedVersions::from(response).newest).min();
        let version = version.unwrap_or(OLDEST);
        for (address, response) in addresses.iter().zip(&responses) {
            self.settings().check_peer(address, response, version)?;
        }
        let splits = if version >= SPLITS { request.splits().into() } else { Splits::Never };
        let (initial, _) = first_placement::initial_ranges(&nodes, factor, splits);
        let plan = BootstrapPlan {
            cluster_id: ClusterId(self.context.entropy.u128()).to_bytes().to_vec().into(),
            nodes,
            store_ids: responses.into_iter().map(|a| a.store_id).collect(),
            peer_addresses: addresses,
            keyspaces: initial.keyspaces,
            ranges: initial.ranges,
            replication_factor: factor,
            version,
        };
        let files = self.context.files.clone();
        let stored = plan.clone();
        self.blocking(move || files.save_bootstrap_plan(&stored)).await?;
        Ok(plan)
    }

    /// Checks that the node that responds at `address` is also reachable at the address that it
    /// advertises, because the other nodes connect to that one.
    async fn check_advertised(
        &self,
        address: &str,
        response: &HandshakeResponse,
    ) -> Result<(), ApiError> {
        let advertised =
            response.node.as_ref().map(|n| n.peer_address.as_str()).unwrap_or_default();
        if advertised == address {
            return Ok(());
        }
        let problem = match self.context.transport.probe(advertised).await {
            Ok(other) if other.store_id == response.store_id => return Ok(()),
            Ok(_) => "but a different node responds at that address".to_owned(),
            Err(problem) => format!("but is unreachable at that address: {problem}"),
        };
        Err(refused(format!(
            "{address} advertises the peer address {advertised:?}, {problem}; \
             correct advertise.peer on that node and restart it"
        )))
    }

    /// Executes a stored plan, unless that was done before; each step can be repeated.
    async fn execute_plan(
        self: &Arc<Self>,
        plan: &BootstrapPlan,
        deadline: Deadline,
    ) -> Result<(), PlanError> {
        // `defect!` is a seeded bug that only tests enable: a finished bootstrap is repeated.
        if !self.is_bootstrapped(plan, deadline).await? || defect!(FOUNDING_RESUMED_LATE) {
            self.take_steps(plan, deadline).await?;
        }
        let files = self.context.files.clone();
        self.blocking(move || files.delete_bootstrap_plan()).await?;
        tracing::info!(nodes = plan.nodes.len(), "bootstrapped the cluster");
        Ok(())
    }

    /// Whether range 0 was written. Its ranges may have moved since then: to execute the plan once
    /// more would create replicas that were removed, and bootstrap their ranges a second time.
    async fn is_bootstrapped(
        &self,
        plan: &BootstrapPlan,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        let cluster = self.context.own.membership().map(|(cluster, _)| cluster.to_bytes());
        if cluster.is_none_or(|cluster| plan.cluster_id != cluster.as_slice()) {
            // The coordinating node joins before it writes range 0.
            return Ok(false);
        }
        // A map with a revision was read from range 0.
        if self.context.map.peek().revision.0 > 0 {
            return Ok(true);
        }
        if let Ok(entry) =
            self.context.system_range.store()?.get(Bytes::from_static(CLUSTER), deadline).await
        {
            return Ok(entry.is_some());
        }
        // Range 0 cannot be read now, or has not been created everywhere. This node itself may have
        // another address than in the plan.
        let own_store = self.context.files.store().to_bytes();
        let others = plan.store_ids.iter().zip(&plan.peer_addresses);
        let others = others.filter(|(store, _)| **store != own_store.as_slice());
        let probes = others.map(|(_, address)| self.context.transport.probe(address));
        let responses = try_join_all(probes).await.map_err(ApiError::NotReady)?;
        let has_read = |response: &HandshakeResponse| {
            response.cluster_id == plan.cluster_id && response.map_revision > 0
        };
        Ok(self.context.map.peek().revision.0 > 0 || responses.iter().any(has_read))
    }

    async fn take_steps(
        self: &Arc<Self>,
        plan: &BootstrapPlan,
        deadline: Deadline,
    ) -> Result<(), PlanError> {
        // The settings may have changed since the plan was stored.
        let has_auth = self.settings().has_auth;
        self.settings().check_expected(ClusterId::from_bytes(&plan.cluster_id))?;
        self.settings().check_auth(has_auth, plan.version)?;
        let lost = self.lost_initial_nodes(plan).await?;
        let request = |node| request_for(&losses::plan_for(plan, &lost, node), node, has_auth);
        let own_store = self.context.files.store().to_bytes();
        let others = plan.nodes.iter().zip(&plan.store_ids).zip(&plan.peer_addresses);
        let others = others.filter(|((node, store), _)| {
            **store != own_store.as_slice() && !lost.contains(&node.id)
        });
        let sent = others.map(|((node, _), address)| self.send_plan(address, request(node.id)));
        deadline.limit(try_join_all(sent)).await.map_err(|_| {
            ApiError::NotReady("not all of the listed nodes have responded".into())
        })??;
        let own = plan.nodes.iter().zip(&plan.store_ids);
        let own = own.filter(|(_, store)| **store == own_store.as_slice()).map(|(node, _)| node);
        for node in own {
            self.participate(request(node.id)).await.map_err(refused)?;
        }
        Ok(self.write_initial_records(plan, deadline).await?)
    }

    async fn send_plan(&self, address: &str, request: BootstrapRequest) -> Result<(), ApiError> {
        let response = self.context.transport.bootstrap(address, request);
        let response = response.map_err(ApiError::NotReady)?.await;
        let response =
            response.map_err(|problem| ApiError::NotReady(format!("{address}: {problem}")))?;
        if response.refused {
            return Err(refused(format!("{address} refused the request: {}", response.reason)));
        }
        Ok(())
    }

    /// Makes this node part of the cluster: stores map and identity, creates replicas. Repeatable.
    async fn participate(&self, request: BootstrapRequest) -> Result<(), String> {
        let cluster = ClusterId::from_bytes(&request.cluster_id)
            .filter(|c| c.0 != 0)
            .ok_or("the cluster id must be 16 bytes long")?;
        let map =
            ClusterMap::try_from(request.map.unwrap_or_default()).map_err(|e| e.to_string())?;
        if map.cluster != cluster || !map.nodes.contains_key(&NodeId(request.node_id)) {
            return Err("the cluster map does not match the given cluster id and node id".into());
        }
        if let Some(problem) = self.context.versions.outdated(request.version) {
            return Err(problem);
        }
        self.check_plan(&map, request.version).await.map_err(|e| e.to_string())?;
        self.become_member(map, NodeId(request.node_id)).await?;
        if !self.awaits_auto_bootstrap() {
            self.context.own.set_wait_reason("waiting for the bootstrap to finish");
        }
        // Only now: the version of a node that belongs to another cluster must not change.
        self.adopt_version(request.version).await?;
        self.context.registry.create(request.replicas).await
    }

    /// Checks that this node may take part in the bootstrap of the cluster of `map`.
    async fn check_plan(&self, map: &ClusterMap, version: u32) -> Result<(), ApiError> {
        let planned = Some(map.cluster);
        self.settings().check_expected(planned)?;
        self.settings().check_auth(map.has_users, version)?;
        if self.context.own.membership().is_some() {
            return Ok(());
        }
        let listed: Vec<_> = map.nodes.values().map(|node| node.peer_address.clone()).collect();
        self.check_initial_nodes(&listed, planned).await?;
        self.refuse_second_cluster(planned).await
    }

    /// Raises this node to the `version` that its cluster begins at, durably. Repeatable.
    async fn adopt_version(&self, version: u32) -> Result<(), String> {
        let files = self.context.files.clone();
        self.context
            .pool
            .run(move || files.raise_version(version))
            .await
            .map_err(|error| error.to_string())??;
        if version >= REACHED_IN_BOOTSTRAP {
            // No node has a replica, and thus anything to read, before it has passed this point
            // too.
            self.context.versions.all_reached(version);
        }
        Ok(())
    }

    /// Serves [`BootstrapRequest`] of another node.
    pub(crate) async fn on_bootstrap_request(
        &self,
        request: BootstrapRequest,
    ) -> BootstrapResponse {
        let result = self.participate(request).await;
        if let Err(problem) = &result {
            tracing::warn!(problem, "refused to take part in a cluster bootstrap");
        }
        let membership = self.context.own.membership();
        BootstrapResponse {
            cluster_id: membership.map(|(c, _)| c.to_bytes().to_vec().into()).unwrap_or_default(),
            node_id: membership.map_or(0, |(_, n)| n.0),
            store_id: self.context.files.store().to_bytes().to_vec().into(),
            refused: result.is_err(),
            reason: result.err().unwrap_or_default(),
        }
    }

    /// Writes the first records of range 0. The cluster record comes last, because its presence
    /// implies that all others exist.
    async fn write_initial_records(
        &self,
        plan: &BootstrapPlan,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        loop {
            let written = self.write_initial_records_once(plan, deadline).await;
            match written {
                Err(error) if deadline.has_passed() => return Err(error),
                Err(error) => tracing::debug!(%error, "range 0 is not ready yet"),
                Ok(()) => return Ok(()),
            }
            holdfast_runtime::sleep(RETRY).await;
        }
    }

    async fn write_initial_records_once(
        &self,
        plan: &BootstrapPlan,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let store = self.context.system_range.store()?;
        let cluster_key = Bytes::from_static(CLUSTER);
        if store.get(cluster_key.clone(), deadline).await?.is_some() {
            return Ok(());
        }
        let absent = || Some(Condition::IfAbsent(()));
        let mut writes = Vec::new();
        if self.settings().has_auth {
            writes.push(put(Bytes::from_static(AUTH), self.first_auth().encode_to_vec(), absent()));
        }
        for (node, store_id) in plan.nodes.iter().zip(&plan.store_ids) {
            let record = NodeRecord {
                node: Some(node.clone()),
                store_id: store_id.clone(),
                // The same for all nodes. A node that supports a newer version corrects its record.
                newest_version: plan.version,
                ..NodeRecord::default()
            };
            writes.push(put(layout::node_key(node.id), record.encode_to_vec(), absent()));
        }
        for keyspace in &plan.keyspaces {
            let record =
                KeyspaceRecord { keyspace: Some(keyspace.clone()), ..KeyspaceRecord::default() };
            writes.push(put(
                layout::keyspace_key(&keyspace.name),
                record.encode_to_vec(),
                absent(),
            ));
        }
        for range in &plan.ranges {
            let record = RangeRecord { range: Some(range.clone()) };
            writes.push(put(
                layout::range_key(RangeId(range.id)),
                record.encode_to_vec(),
                absent(),
            ));
            for (key, value) in layout::replica_records(range) {
                writes.push(put(key, value.to_vec(), absent()));
            }
        }
        if plan.version > OLDEST {
            let record = ClusterVersion {
                version: plan.version,
                reached: if plan.version >= REACHED_IN_BOOTSTRAP { plan.version } else { 0 },
            };
            writes.push(put(Bytes::from_static(VERSION), record.encode_to_vec(), absent()));
        }
        store.write(writes, deadline).await?;
        let cluster = cluster_record(plan).encode_to_vec();
        store.write(vec![put(cluster_key, cluster, absent())], deadline).await
    }

    /// Returns the record of a cluster that requires authentication and has no users yet.
    fn first_auth(&self) -> AuthRecord {
        let mut key = vec![0; AUTH_TOKEN_KEY_BYTES];
        self.context.entropy.fill(&mut key);
        let token_key = key.into();
        AuthRecord { enabled: true, revision: 1, is_head: true, token_key, ..AuthRecord::default() }
    }

    /// Reads the plan of a bootstrap that was begun here and is not finished.
    async fn load_plan(&self) -> Result<Option<BootstrapPlan>, ApiError> {
        let files = self.context.files.clone();
        self.blocking(move || files.load_bootstrap_plan()).await
    }

    /// Finishes a bootstrap that was interrupted after this node had joined the cluster.
    pub(crate) async fn resume(self: Arc<Self>) {
        if self.context.own.membership().is_none() {
            return;
        }
        let plan = match self.load_plan().await {
            Ok(None) => return,
            Ok(Some(plan)) => plan,
            Err(error) => {
                tracing::error!(%error, "cannot read the bootstrap plan");
                return;
            }
        };
        let _guard = self.in_progress.clone().lock_owned().await;
        tracing::info!("resuming the interrupted cluster bootstrap");
        if let Err(error) = self.execute_plan(&plan, Deadline::after(BOOTSTRAP_TIMEOUT)).await {
            tracing::error!(
                %error,
                "cannot finish the bootstrap; run `holdfast cluster init` again"
            );
        }
    }

    async fn blocking<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T, String> + Send + 'static,
    ) -> Result<T, ApiError> {
        let result = self.context.pool.run(job).await;
        result.map_err(|e| ApiError::NotReady(e.to_string()))?.map_err(ApiError::Internal)
    }

    /// Makes this node `node` of the cluster of `map`, durably. Repeatable.
    ///
    /// # Errors
    /// It belongs to another cluster or has another id, or a disk operation failed.
    async fn become_member(&self, map: ClusterMap, node: NodeId) -> Result<(), String> {
        let files = self.context.files.clone();
        let cluster = map.cluster;
        let saved = map_file::stored(&map);
        let joined = self.context.pool.run(move || {
            // The map first: a node that belongs to a cluster must know where the others are.
            if files.membership().is_none() {
                files.save_map(&saved)?;
            }
            files.join(cluster, node)
        });
        joined.await.map_err(|error| error.to_string())??;
        self.context.metadata_watcher.install_map(map);
        Ok(())
    }
}

/// Returns the peer addresses of the nodes with which the cluster was bootstrapped.
fn initial_addresses(records: &Records) -> Vec<String> {
    let founders = records.nodes.values().filter(|record| record.value.joined_at_ms == 0);
    let described = founders.filter_map(|record| record.value.node.as_ref());
    described.map(|node| node.peer_address.clone()).collect()
}

fn same_set(a: &[String], b: &[String]) -> bool {
    let sorted = |list: &[String]| {
        let mut list = list.to_vec();
        list.sort_unstable();
        list
    };
    sorted(a) == sorted(b)
}

fn check_empty(addresses: &[String], responses: &[HandshakeResponse]) -> Result<(), ApiError> {
    for (address, response) in addresses.iter().zip(responses) {
        if let Some(cluster) = ClusterId::from_bytes(&response.cluster_id) {
            return Err(refused(format!(
                "{address} already belongs to cluster {cluster}, which cannot be bootstrapped \
                 again and continues without any node whose data was lost; a new cluster requires \
                 empty nodes"
            )));
        }
    }
    for (i, response) in responses.iter().enumerate() {
        let mut later = responses.iter().zip(addresses).skip(i + 1);
        if let Some((_, address)) = later.find(|(other, _)| other.store_id == response.store_id) {
            return Err(ApiError::Invalid(format!(
                "{address} refers to the same node as another listed address"
            )));
        }
    }
    Ok(())
}

fn cluster_record(plan: &BootstrapPlan) -> Cluster {
    let next = |ids: &mut dyn Iterator<Item = u64>| ids.max().map_or(0, |id| id + 1);
    let replicas = plan.ranges.iter().flat_map(|r| r.replicas.iter().map(|r| r.id));
    Cluster {
        cluster_id: plan.cluster_id.clone(),
        next_range_id: next(&mut plan.ranges.iter().map(|r| r.id)),
        next_replica_id: next(&mut { replicas }),
        next_keyspace_id: next(&mut plan.keyspaces.iter().map(|k| k.id)),
        next_node_id: next(&mut plan.nodes.iter().map(|n| n.id)),
        replication_factor: plan.replication_factor,
    }
}

/// Returns the bootstrap request for `node`.
fn request_for(plan: &BootstrapPlan, node: u64, has_auth: bool) -> BootstrapRequest {
    let map = v1::MapResponse {
        cluster_id: plan.cluster_id.clone(),
        revision: 0,
        nodes: plan.nodes.clone(),
        keyspaces: plan.keyspaces.clone(),
        ranges: plan.ranges.clone(),
        node_id: node,
        has_users: has_auth,
        ..v1::MapResponse::default()
    };
    BootstrapRequest {
        cluster_id: plan.cluster_id.clone(),
        node_id: node,
        nodes: plan.nodes.clone(),
        replicas: descriptors(&plan.cluster_id, &plan.keyspaces, &plan.ranges, NodeId(node)),
        map: Some(map),
        version: plan.version,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::system_range::layout::Versioned;

    #[test]
    fn nodes_that_joined_later_are_no_founders() {
        let mut records = Records::default();
        for (id, joined_at_ms) in [(1, 0), (2, 0), (3, 1_700_000_000_000)] {
            let node = Some(v1::Node { id, peer_address: format!("n{id}"), ..<_>::default() });
            let value = NodeRecord { node, joined_at_ms, ..NodeRecord::default() };
            records.nodes.insert(id, Versioned { value, revision: 1 });
        }
        assert_eq!(initial_addresses(&records), ["n1", "n2"]);
    }
}
