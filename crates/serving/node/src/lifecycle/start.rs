//! The second half of a node's start, after `prepare` has acquired its [`NodeResources`]. It builds
//! the components, has the peers accept the node, and begins to serve clients.
//!
//! Two processes must never act as the same node. Suppose that the *cluster map* (the cached list
//! of nodes) has node 2 at address A, and node 2 starts at address B. Either it has *moved*, or its
//! data directory is a *clone* of one that is still in use. So it first checks that no original
//! runs at A. Only then does it introduce itself to its peers, and check that they can reach B.
//!
//! The *registry* hosts the local replicas, the *gateway* routes client requests, and `system` has
//! the cluster's control loops. *Reactors* are the threads that run replicas and connections.

use std::sync::Arc;
use std::time::Duration;

use holdfast_cluster::versions::{SUMMARIES, Versions};
use holdfast_gateway::MapCache;
use holdfast_gateway::api::ApiError;
use holdfast_grpc as grpc;
use holdfast_runtime::net::Listener;
use holdfast_runtime::{BoxFuture, Deadline, Tasks, Workers};

use super::components::{audit_writer, gateway, metrics, registry_deps, system, transport};
use super::listen::BoundPort;
use super::options::registry_options;
use super::prepare::{NodeResources, prepare};
use super::{Node, Platform, StartError};
use crate::config::Config;
use crate::loads::NodeLoads;
use crate::peers::{PeerService, PeerVerdict, SharedListener};
use crate::registry::Registry;

/// Time limit for bootstrapping a cluster with `--single`.
const SINGLE_TIMEOUT: Duration = Duration::from_secs(30);

impl Node {
    /// Starts a node: opens its data, joins its peers, and serves clients. With `single`, an empty
    /// directory bootstraps a cluster of this node alone.
    ///
    /// # Errors
    /// [`StartError`]: nothing runs.
    pub fn start(
        config: Config,
        platform: Platform,
        single: bool,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let resources = prepare(config, platform, single).await?;
            let handle = resources.reactors.handle(0).clone();
            // Everything spawned from here on runs on the reactors, not on the caller's runtime.
            let started = holdfast_runtime::spawn_on(&handle, start_components(resources, single));
            started.await.map_err(|e| StartError::System(format!("cannot start the node: {e}")))?
        })
    }

    /// Serves the peer port, waits until the peers accept this node, and then serves `clients`.
    async fn serve(
        &self,
        clients: Vec<BoundPort>,
        peer: Arc<dyn Listener>,
        connections: Arc<grpc::ConnectionLimit>,
    ) -> Result<(), StartError> {
        let service = PeerService::new(
            &self.transport,
            Arc::new(self.system.clone()),
            Arc::new(self.gateway.clone()),
        );
        // A peer may object that it has seen this node at another address. If this node has not
        // moved, that was a clone, so it ignores such objections from peers that it does not know.
        self.confirm_address_unless_moved();
        service.serve(peer, &self.tasks);
        // Frees the disk space of removed replicas in the background.
        self.tasks.spawn(self.registry.clone().free_removed(self.tasks.stop_signal()));
        // The three steps in the module's header. A node that has not moved only introduces itself.
        self.check_not_clone().await?;
        self.introduce().await?;
        self.check_reachable_after_move().await?;
        let is_introduced = *self.transport.verdict().borrow() != PeerVerdict::Unknown;
        assert!(is_introduced, "a node serves only after its peers were asked to accept it");
        // Gives the backup service access to the gateway's leases.
        self.system.backups.attach(&self.leases);
        self.system.start(&self.kv, &self.tasks);
        let gateway = self.gateway.clone();
        // The periodic maintenance of each replica also completes its unfinished transactions.
        let visit = move |replica: &_| gateway.start_transaction_resolver(replica);
        self.tasks.spawn(self.registry.clone().run_maintenance(visit, self.tasks.stop_signal()));
        self.tasks.spawn(self.registry.clone().monitor_disk(self.tasks.stop_signal()));
        // Clients can be authenticated only once this node has read the cluster's users.
        self.system.users.await_current_users(self.transport.newest_map()).await;
        clients.into_iter().try_for_each(|port| self.serve_clients(port, &connections))
    }

    fn serve_clients(
        &self,
        client: BoundPort,
        connections: &Arc<grpc::ConnectionLimit>,
    ) -> Result<(), StartError> {
        let stop = self.clients.stop_signal();
        let port = |_| grpc::port(&self.gateway, &client.adapters, stop.clone()).map(Arc::new);
        let ports: Result<_, ApiError> = (0..self.reactors.len()).map(port).collect();
        let ports = ports.map_err(|e| StartError::System(e.to_string()))?;
        let reactors = self.reactors.clone();
        let acceptor = grpc::Acceptor { reactors, ports, limit: connections.clone(), stop };
        let served = acceptor.serve(Box::new(SharedListener(client.listener)));
        // The listener was bound on reactor 0.
        self.clients.spawn_on(self.reactors.handle(0), served);
        Ok(())
    }

    async fn bootstrap_single(&self) -> Result<(), StartError> {
        if self.identity.membership().is_some() {
            return Ok(());
        }
        let bootstrap = self.system.bootstrap.init_alone(Deadline::after(SINGLE_TIMEOUT));
        bootstrap.await.map_err(|e| StartError::Single(e.to_string()))
    }
}

/// Lets the storage engines write tables in the newer format that has *summaries* of their
/// contents, such as key counts, once every node can read it. After a restart, the node knows that
/// only when it has first read the cluster's metadata. A table that is flushed before then is
/// rewritten later.
fn allow_summaries_when_safe(versions: &Versions, registry: &Registry) {
    let memory = Arc::downgrade(registry.memory());
    // `common` is a cluster version that all nodes have reached.
    versions.observe_common(move |common| {
        if let Some(memory) = memory.upgrade().filter(|_| common >= SUMMARIES) {
            memory.allow_summaries();
        }
    });
}

/// Starts the components in order. Runs on reactor 0.
async fn start_components(resources: NodeResources, single: bool) -> Result<Node, StartError> {
    let is_audit_rotated = Arc::default();
    let audit_writer = audit_writer(&resources, &is_audit_rotated).await?;
    let map = Arc::new(MapCache::new(resources.map.clone()));
    let transport = transport(&resources);
    let deps = registry_deps(&resources, &map, &transport);
    let registry = Registry::open(registry_options(&resources.config), deps).await?;
    allow_summaries_when_safe(resources.locked_dir.versions(), &registry);
    transport.set_inbound(registry.inbound());
    let loads = NodeLoads::new(registry.clone());
    let system = system(&resources, &map, &transport, &registry, &loads);
    let metrics = metrics(&resources, &map, &transport, &registry, &system);
    let tasks = Tasks::new();
    let gateway = gateway(&resources, &map, &transport, &registry, &system, &metrics, &tasks);
    // Components that were built before the gateway get their references to it now.
    resources.platform.encryption.attach(gateway.roles().tenants());
    // The newest revisions that clients have seen, for planning a disaster recovery.
    system.participant.attach(gateway.seen_revisions());
    // The prepared transactions whose outcome this node cannot learn.
    system.health.attach(gateway.blocked_transactions());
    loads.attach(gateway.range_requests(), gateway.range_rates());
    let NodeResources { config, locked_dir, identity, reactors, pool, shutdown_pool, .. } =
        resources;
    let connections = resources.connections;
    let transfer_pool = resources.transfer_pool;
    let clients = resources.clients;
    let peer = resources.peer;
    let platform = resources.platform;
    let client_address = clients.first().map(|port| port.listener.local_address());
    let no_port = || StartError::System("no client port is configured".into());
    let node = Node {
        identity,
        system,
        registry,
        transport,
        kv: Arc::new(gateway.clone()),
        leases: Arc::new(gateway.clone()),
        gateway,
        metrics,
        map,
        tasks,
        clients: Tasks::new(),
        reactors,
        pool,
        transfer_pool,
        shutdown_pool,
        client_address: client_address.ok_or_else(no_port)?,
        is_audit_rotated,
        _data_dir: locked_dir,
        config,
    };
    if let Some(writer) = audit_writer {
        node.tasks.spawn(writer.run(node.tasks.stop_signal()));
    }
    let clock = platform.environment.clock;
    let stop = node.tasks.stop_signal();
    if matches!(platform.workers, Workers::Threads) {
        node.tasks.spawn(loads.measure(node.reactors.clone(), clock.clone(), stop.clone()));
        node.tasks.spawn_until_stop(node.reactors.clone().monitor_load());
    }
    node.tasks.spawn(platform.encryption.reload_periodically(node.pool.clone(), clock, stop));
    node.serve(clients, peer, connections).await?;
    if single {
        node.bootstrap_single().await?;
    }
    Ok(node)
}
