//! The first half of a node's start: creates the threads, binds the sockets, and opens the data
//! directory with the node's identity and its cached copy of the cluster map.
//!
//! The *identity* has the IDs of the node and its cluster. The *cluster map* lists the nodes and
//! shards. *Reactors* are the async threads, and a `Pool` runs blocking work.

use std::path::PathBuf;
use std::sync::Arc;

use holdfast_env::Disk;
use holdfast_gateway::audit::Audit;
use holdfast_gateway::users::HASH_THREADS_MAX;
use holdfast_gateway::{DiskReader, READS_MAX, WatchBudget};
use holdfast_grpc::ConnectionLimit;
use holdfast_model::{
    ClusterId, ClusterMap, KeyspaceDescriptor, NodeDescriptor, NodeId, RangeDescriptor, RangeEpoch,
    RangeId, RequestLimits, Revision, SYSTEM_KEYSPACE, Span,
};
use holdfast_runtime::account::{Accounts, MemoryLimits};
use holdfast_runtime::net::Listener;
use holdfast_runtime::{Pool, Priority, Reactors};
use holdfast_wire::v1;

use super::listen::{BoundPort, bind, bind_clients};
use super::refusal::with_remedy;
use super::{DataDir, Platform, StartError, formats};
use crate::config::Config;
use crate::identity::Identity;
use crate::registry::{Environment, has_forked_system_range};
use crate::sealed::{self, Kind, SealedError};

/// Threads for short blocking work: uncached reads, and the small files of the node.
const POOL_THREADS: usize = 4;
/// Threads that read, write, check and delete the files of whole replicas.
const TRANSFER_THREADS: usize = 4;
/// Maximum number of jobs in the queue of a thread pool.
const POOL_QUEUE_MAX: usize = 4_096;

/// The resources from which the node's components are built.
pub(super) struct NodeResources {
    pub(super) config: Config,
    /// The platform: disk, network, clocks and TLS.
    pub(super) platform: Platform,
    pub(super) data_dir: PathBuf,
    /// The data directory, locked against other processes.
    pub(super) locked_dir: DataDir,
    pub(super) identity: Arc<Identity>,
    pub(super) map: ClusterMap,
    /// The threads that run replicas and serve connections.
    pub(super) reactors: Reactors,
    pub(super) pool: Pool,
    /// For snapshots and removed replicas. Its priority is below that of threads serving requests.
    pub(super) transfer_pool: Pool,
    /// For the disk reads of requests, so that they do not delay state machines, which use `pool`.
    pub(super) disk_reader: Arc<DiskReader>,
    pub(super) password_pool: Pool,
    /// A thread for writing the identity file, so that handshakes do not queue behind other work.
    pub(super) identity_pool: Pool,
    /// A thread for the blocking steps of the shutdown.
    pub(super) shutdown_pool: Pool,
    /// The client connections of all ports.
    pub(super) connections: Arc<ConnectionLimit>,
    /// The resources that each keyspace uses.
    pub(super) accounts: Accounts,
    /// The memory for open watches.
    pub(super) watch_budget: WatchBudget,
    /// The queue of audit records; `None` if auditing is off.
    pub(super) audit: Option<Arc<Audit>>,
    pub(super) clients: Vec<BoundPort>,
    pub(super) peer: Arc<dyn Listener>,
}

/// Acquires the resources. `single` is the flag `--single`, which bootstraps a one-node cluster.
pub(super) async fn prepare(
    config: Config,
    platform: Platform,
    single: bool,
) -> Result<NodeResources, StartError> {
    let text = |e: std::io::Error| StartError::System(e.to_string());
    let data_dir = PathBuf::from(&config.node.data_dir);
    let workers = &platform.workers;
    let reactors = workers.reactors("reactor", config.runtime.reactor_count()).map_err(text)?;
    // `squeezed!` yields the usual value, except in simulations that choose the small one.
    let queue_max = holdfast_env::squeezed!("disk pool", POOL_QUEUE_MAX, 4);
    let pool = workers.pool("blocking", POOL_THREADS, queue_max).map_err(text)?;
    let transfer_pool = workers
        .pool_with_priority("transfers", Priority::Background, TRANSFER_THREADS, queue_max)
        .map_err(text)?;
    let disk_reader = DiskReader::start(workers, config.runtime.reactor_count()).map_err(text)?;
    // A client that guesses passwords keeps these threads busy, and other clients must still be
    // served. So there are no more of them than reactors, which is half the CPUs by default. Their
    // priority is low, but above that of background work: a login must finish within the 5 s of
    // `etcdctl`, even while other programs use the CPUs.
    let hashing = HASH_THREADS_MAX.min(config.runtime.reactor_count());
    let password_pool =
        workers.pool_with_priority("passwords", Priority::Low, hashing, READS_MAX).map_err(text)?;
    let identity_pool = workers.pool("identity", 1, POOL_QUEUE_MAX).map_err(text)?;
    let shutdown_pool = workers.pool("stopping", 1, POOL_QUEUE_MAX).map_err(text)?;
    // Bound on a reactor, because a listener belongs to the async runtime on which it was bound.
    let bind_config = config.clone();
    let own = platform.clone();
    let bound = holdfast_runtime::spawn_on(reactors.handle(0), async move {
        let clients = bind_clients(&own, &bind_config).await?;
        let peers = own.encryption.of_peers(own.net.clone());
        let peer = bind(&*peers, "listen.peer", &bind_config.listen.peer).await?;
        Ok::<_, StartError>((clients, peer))
    });
    let (clients, peer) = bound.await.map_err(|e| StartError::System(e.to_string()))??;
    // On the pool, so that health checks and signals are still handled if the disk hangs.
    let (own, dir) = (platform.clone(), data_dir.clone());
    let opened = pool.run(move || open_directory(&own.environment, &dir, own.newest_version)).await;
    let (locked_dir, identity, map) = opened.map_err(|e| StartError::System(e.to_string()))??;
    if let (Some((found, _)), Some(expected)) = (identity.membership(), config.cluster.expected())
        && found != expected
    {
        return Err(StartError::OtherCluster { found, expected });
    }
    if single {
        check_single(&config, &map, identity.membership().is_some())?;
    }
    let accounts = Accounts::new(memory_limits(&config));
    Ok(NodeResources {
        connections: ConnectionLimit::new(config.listen.connections_max),
        watch_budget: WatchBudget::new(accounts.clone()),
        accounts,
        audit: Audit::new(config.audit.settings()),
        config,
        platform,
        data_dir,
        locked_dir,
        identity,
        map,
        reactors,
        pool,
        transfer_pool,
        disk_reader: Arc::new(disk_reader),
        password_pool,
        identity_pool,
        shutdown_pool,
        clients,
        peer,
    })
}

/// Returns the sizes of the pools of memory for clients.
fn memory_limits(config: &Config) -> MemoryLimits {
    let bytes = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
    let responses_bytes = bytes(config.admission.node_bytes_max);
    let watches_bytes = bytes(config.admission.watch_bytes_max);
    MemoryLimits {
        // The largest request must fit into the share of one connection.
        requests_bytes: responses_bytes.max(2 * config.limits.request_bytes_max),
        // Simulations sometimes use the small limit, so that they reach it.
        watches_bytes: holdfast_env::squeezed!("watches", watches_bytes, 160 << 10),
        responses_bytes,
    }
}

/// Locks the data directory, and reads the node's identity and its copy of the cluster map.
fn open_directory(
    environment: &Environment,
    data_dir: &std::path::Path,
    newest_version: u32,
) -> Result<(DataDir, Arc<Identity>, ClusterMap), StartError> {
    let locked_dir = DataDir::open(&*environment.disk, data_dir, newest_version)?;
    formats::check(&*environment.disk, data_dir)?;
    let identity =
        Identity::open(environment.disk.clone(), &*environment.entropy, data_dir.to_owned())?;
    // The directory was refused earlier: it is outdated or a copy, or its node was removed.
    if let Some(reason) = identity.refusal() {
        return Err(StartError::Refused(with_remedy(&reason)));
    }
    let map = load_map(environment, data_dir, &identity)?;
    Ok((locked_dir, Arc::new(identity), map))
}

/// Reads the node's copy of the map, or returns a provisional one.
fn load_map(
    environment: &Environment,
    data_dir: &std::path::Path,
    identity: &Identity,
) -> Result<ClusterMap, StartError> {
    let Some((cluster, own)) = identity.membership() else { return Ok(ClusterMap::default()) };
    let saved = saved_map(&*environment.disk, data_dir)?;
    // Range 0 stores the cluster's metadata. If its replica here has forked (committed entries that
    // the leader lacks), the saved map may be from the discarded history. At the lowest revision,
    // any other map replaces it.
    let is_suspect = has_forked_system_range(&*environment.disk, data_dir);
    let revision_max = if is_suspect { 1 } else { u64::MAX };
    let saved =
        saved.map(|map| v1::MapResponse { revision: map.revision.min(revision_max), ..map });
    let map = saved.and_then(|m| ClusterMap::try_from(m).ok()).filter(|m| m.cluster == cluster);
    Ok(map.unwrap_or_else(|| {
        tracing::warn!("MAP is corrupt or missing; rebuilding it from the system range (range 0)");
        provisional_map(cluster, own, identity.known_addresses())
    }))
}

/// Returns a map with which node `own` can read range 0, and which any other map replaces.
///
/// It lists the `known_nodes`, so that this one does not trust its clock as if it were alone. It
/// requires authentication, so that no client is served until the users are known.
fn provisional_map(
    cluster: ClusterId,
    own: NodeId,
    known_nodes: Vec<(NodeId, String)>,
) -> ClusterMap {
    let mut map = ClusterMap::new(cluster, Revision(0));
    map.has_users = true;
    for (id, peer_address) in known_nodes.into_iter().filter(|(id, _)| *id != own) {
        let node = NodeDescriptor {
            id,
            peer_address,
            client_address: String::new(),
            http_address: String::new(),
            zone: String::new(),
            weight_milli: 0,
        };
        map.nodes.insert(id, node);
    }
    let name = SYSTEM_KEYSPACE.to_owned();
    let system = KeyspaceDescriptor { name, ranges: 1, ..KeyspaceDescriptor::default() };
    // Without replicas, requests go to that of this node. A node that has none adopts the map of
    // another one.
    map.put_range(RangeDescriptor {
        id: RangeId(0),
        keyspace: system.id,
        span: Span::ALL,
        epoch: RangeEpoch(0),
        membership_log: (0, 0),
        replicas: Vec::new(),
        leader: None,
        child: None,
    });
    map.put_keyspace(system, RequestLimits::default());
    map
}

/// Reads the file `MAP`; `None` if it is missing or corrupt, since it is only a cache.
pub(super) fn saved_map(
    disk: &dyn Disk,
    data_dir: &std::path::Path,
) -> Result<Option<v1::MapResponse>, SealedError> {
    match sealed::load(disk, data_dir, Kind::Map) {
        Err(SealedError::Damaged { .. }) => Ok(None),
        loaded => loaded,
    }
}

fn check_single(config: &Config, map: &ClusterMap, is_member: bool) -> Result<(), StartError> {
    if map.nodes.len() > 1 {
        // The cluster has grown, and the flag may still be in the unit file.
        tracing::warn!(
            "--single has no effect because the node belongs to a multi-node cluster; remove the \
             flag and set cluster.seeds now, or the node will bootstrap a new cluster if its disk \
             is ever lost"
        );
        return Ok(());
    }
    if !is_member && config.cluster.expected().is_some() {
        let text = "cluster.id is set, but the data directory is empty; check node.data_dir and \
                    its volume, or unset cluster.id to bootstrap a new cluster";
        return Err(StartError::Single(text.into()));
    }
    if !is_member && !config.cluster.founders.is_empty() {
        let text = "cluster.founders is set, which also bootstraps a cluster; start this node \
                    without --single";
        return Err(StartError::Single(text.into()));
    }
    if !is_member && !config.cluster.seeds.is_empty() {
        let text = "cluster.seeds lists other nodes; start this node without --single to join \
                    their cluster";
        return Err(StartError::Single(text.into()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use holdfast_env::create_durably;
    use holdfast_env::real::{RealClock, RealEntropy};
    use holdfast_env::sim::SimDisk;

    use super::*;

    #[test]
    fn node_that_lost_its_map_assumes_that_callers_must_authenticate() {
        let (disk, dir) = (Arc::new(SimDisk::new()), std::path::Path::new("/n"));
        create_durably(&*disk, dir).unwrap();
        let identity = Identity::open(disk.clone(), &RealEntropy, dir.into()).unwrap();
        identity.join(ClusterId(7), NodeId(1)).unwrap();
        let (clock, entropy) = (Arc::new(RealClock), Arc::new(RealEntropy));
        let environment = Environment { disk: disk.clone(), clock, entropy };
        let has_users = || load_map(&environment, dir, &identity).unwrap().has_users;
        assert!(has_users(), "it is missing");
        let open = v1::MapResponse::from(&ClusterMap::new(ClusterId(7), Revision(3)));
        sealed::store(&*disk, dir, Kind::Map, &open).unwrap();
        assert!(!has_users());
        disk.replace(&dir.join("MAP"), b"other bytes").unwrap();
        assert!(has_users(), "it is corrupt");
    }

    #[test]
    fn an_empty_node_with_founders_cannot_be_single() {
        let (mut config, map) = (Config::default(), ClusterMap::default());
        config.cluster.founders = vec!["10.0.0.1:7411".into()];
        let refusal = check_single(&config, &map, false).unwrap_err().to_string();
        assert!(refusal.contains("cluster.founders"), "{refusal}");
    }

    #[test]
    fn only_an_empty_node_with_seeds_cannot_be_single() {
        let (mut config, map) = (Config::default(), ClusterMap::default());
        assert!(check_single(&config, &map, false).is_ok());
        config.cluster.seeds = vec!["10.0.0.1:7411".into()];
        assert!(check_single(&config, &map, true).is_ok());
        let refusal = check_single(&config, &map, false).unwrap_err().to_string();
        assert!(refusal.contains("without --single"), "{refusal}");
    }
}
