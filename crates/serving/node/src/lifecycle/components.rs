//! The constructors of a node's components, which `start.rs` calls in this order: the transport to
//! other nodes, the registry of local replicas, the cluster's control loops ([`System`]), the
//! metrics, and the gateway that routes client requests.
//!
//! They are built from [`NodeResources`]: the configuration, threads, sockets, the locked data
//! directory, and the platform (disk, network, clocks and TLS).
//!
//! A *reactor* is a thread that runs replicas, and a `pool` has threads for blocking work. The
//! `map` is this node's copy of the cluster map, which lists the nodes and ranges (shards).
//! `versions` has the format versions that this binary supports, and the one in use.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use holdfast_cluster::{Admin, CheckOptions, System, SystemDeps};
use holdfast_gateway::MapCache;
use holdfast_gateway::api::{Gateway, GatewayParts};
use holdfast_runtime::net::Listener;
use holdfast_wire::v1;

use super::StartError;
use super::files::DataDirFiles;
use super::local::ThisNode;
use super::options::transport_options;
use super::ports;
use super::prepare::NodeResources;
use crate::audit::{AuditFile, AuditWriter};
use crate::config::Config;
use crate::loads::NodeLoads;
use crate::metrics::{MetricSources, Metrics};
use crate::peers::{Transport, TransportDeps};
use crate::registry::{Registry, RegistryDeps};

/// Returns the addresses, zone and weight that this node advertises. The ID is filled in later.
fn describe(resources: &NodeResources) -> v1::Node {
    let config = &resources.config;
    // If the system picked the port, the configuration does not know it.
    let picked = |address: String, listener: Option<&Arc<dyn Listener>>| match listener {
        Some(listener) if address.ends_with(":0") => listener.local_address().to_string(),
        _ => address,
    };
    let client = resources.clients.first().map(|port| &port.listener);
    v1::Node {
        id: 0,
        client_address: picked(config.client_address(), client),
        peer_address: picked(config.peer_address(), Some(&resources.peer)),
        http_address: config.http_address(),
        zone: config.node.zone.clone(),
        weight_milli: config.node.weight_milli(),
    }
}

pub(super) fn transport(resources: &NodeResources) -> Transport {
    let environment = &resources.platform.environment;
    let deps = TransportDeps {
        net: resources.platform.encryption.to_peers(resources.platform.net.clone()),
        clock: environment.clock.clone(),
        entropy: environment.entropy.clone(),
        identity: resources.identity.clone(),
        description: describe(resources),
        reactors: resources.reactors.clone(),
        versions: resources.locked_dir.versions().clone(),
        pool: resources.transfer_pool.clone(),
        identity_pool: resources.identity_pool.clone(),
    };
    let transport = Transport::new(transport_options(&resources.config), deps);
    let main = &transport.description().client_address;
    transport.set_ports(ports::advertised(&resources.config, main, &resources.clients));
    // The cluster's wall time is agreed among the nodes, and replicas open before any peer is
    // connected. The clock must not conclude that this node is alone, and trust its own wall time.
    // Nodes that a disaster recovery has declared lost are not expected.
    let own = resources.identity.membership().map(|(_, node)| node);
    let others = resources.map.nodes.keys().copied().filter(|id| Some(*id) != own);
    transport.clock().expect(others.filter(|id| !resources.identity.fence().is_declared_lost(*id)));
    transport
}

pub(super) fn registry_deps(
    resources: &NodeResources,
    map: &Arc<MapCache>,
    transport: &Transport,
) -> RegistryDeps {
    RegistryDeps {
        environment: resources.platform.environment.clone(),
        identity: resources.identity.clone(),
        peers: Arc::new(transport.clone()),
        map: map.clone(),
        reactors: resources.reactors.clone(),
        accounts: resources.accounts.clone(),
        pool: resources.pool.clone(),
        transfer_pool: resources.transfer_pool.clone(),
        workers: resources.platform.workers.clone(),
        fatal: resources.platform.fatal.clone(),
    }
}

pub(super) fn system(
    resources: &NodeResources,
    map: &Arc<MapCache>,
    transport: &Transport,
    registry: &Registry,
    loads: &Arc<NodeLoads>,
) -> Arc<System> {
    let environment = &resources.platform.environment;
    let versions = resources.locked_dir.versions();
    let files = DataDirFiles {
        disk: environment.disk.clone(),
        dir: resources.data_dir.clone(),
        identity: resources.identity.clone(),
        versions: versions.clone(),
    };
    let encryption = resources.platform.encryption.clone();
    let system = System::new(SystemDeps {
        accounts: resources.accounts.clone(),
        clock: transport.clock().clone(),
        entropy: environment.entropy.clone(),
        files: Arc::new(files),
        versions: versions.clone(),
        description: describe(resources),
        is_client_address_set: !resources.config.advertise.client.is_empty(),
        transport: Arc::new(transport.clone()),
        registry: Arc::new(registry.clone()),
        // The same replicas, with the operations for a recovery from a lost majority.
        recovering: Arc::new(registry.clone()),
        // The load of this node's reactors and ranges.
        loads: loads.clone(),
        map: map.clone(),
        pool: resources.pool.clone(),
        balance_leaders: resources.config.cluster.balance_leaders,
        dead_after: Duration::from_millis(resources.config.cluster.dead_after_ms),
        // The *boot delay*, for which a restarted voter does not vote, outlasts every leader lease.
        // So it serves as an upper bound on a lease.
        lease_max: super::options::timings(&resources.config).boot_delay(),
        // *Seeds* are asked whether a cluster exists; *founders* bootstrap a new one together.
        seeds: resources.config.cluster.seeds_and_founders(),
        founders: resources.config.cluster.founders.clone(),
        // The periodic consistency checks, which compare the replicas of a range.
        checks: CheckOptions {
            bytes_per_second: resources.config.engine.check_bytes_per_second,
            interval: Duration::from_millis(resources.config.cluster.check_interval_ms),
        },
        auth_staleness_max: resources.config.cluster.auth_staleness_max(),
        certificates: Arc::new(move || encryption.expiries()),
    });
    system.bootstrap.configure(resources.config.cluster.bootstrap());
    system
}

pub(super) fn metrics(
    resources: &NodeResources,
    map: &Arc<MapCache>,
    transport: &Transport,
    registry: &Registry,
    system: &Arc<System>,
) -> Arc<Metrics> {
    let environment = &resources.platform.environment;
    Metrics::new(MetricSources {
        map: map.clone(),
        activities: Arc::default(),
        accounts: resources.accounts.clone(),
        registry: registry.clone(),
        transport: transport.clone(),
        system: system.clone(),
        disk: environment.disk.clone(),
        data_dir: resources.data_dir.clone(),
        clock: environment.clock.clone(),
        started: environment.clock.monotonic(),
        pool: resources.pool.clone(),
        disk_reader: resources.disk_reader.clone(),
        encryption: resources.platform.encryption.clone(),
        connections: resources.connections.clone(),
        watch_budget: resources.watch_budget.clone(),
        audit: resources.audit.clone(),
    })
}

/// Opens the audit log file, if auditing is enabled. Setting `is_rotated` reopens the file.
pub(super) async fn audit_writer(
    resources: &NodeResources,
    is_rotated: &Arc<AtomicBool>,
) -> Result<Option<AuditWriter>, StartError> {
    let Some(audit) = resources.audit.clone() else { return Ok(None) };
    let environment = &resources.platform.environment;
    let path = resources.config.audit.path(&resources.data_dir);
    let text = format!("cannot open the audit log {} (audit.file)", path.display());
    let failed = |error: io::Error| StartError::System(format!("{text}: {error}"));
    let pool = resources.platform.workers.pool("audit", 1, 1).map_err(failed)?;
    let disk = environment.disk.clone();
    let is_rotated = is_rotated.clone();
    let reserved_bytes = resources.config.disk.read_only_below_bytes / 2;
    let file = AuditFile { disk, path, reserved_bytes, is_rotated, opened: None };
    let opened = pool.run(move || file.begin()).await;
    let file = opened.map_err(io::Error::other).and_then(|file| file).map_err(failed)?;
    let identity = resources.identity.clone();
    let clock = environment.clock.clone();
    Ok(Some(AuditWriter { audit, identity, clock, pool, file: Some(file) }))
}

/// Returns the configured names of this node. The map has its advertised ones only once it has
/// joined a cluster.
fn http_names(config: &Config) -> Vec<String> {
    let advertised = [&config.advertise.client, &config.advertise.peer, &config.advertise.http];
    let advertised = advertised.into_iter().filter(|address| !address.is_empty());
    config.listen.http_names.iter().chain(advertised).cloned().collect()
}

pub(super) fn gateway(
    resources: &NodeResources,
    map: &Arc<MapCache>,
    transport: &Transport,
    registry: &Registry,
    system: &Arc<System>,
    metrics: &Arc<Metrics>,
    tasks: &holdfast_runtime::Tasks,
) -> Gateway {
    let environment = &resources.platform.environment;
    Gateway::new(GatewayParts {
        local: Arc::new(ThisNode {
            registry: registry.clone(),
            system: system.clone(),
            transport: transport.clone(),
            reactors: resources.reactors.clone(),
        }),
        map: map.clone(),
        forward: Arc::new(transport.clone()),
        admin: Arc::new(Admin(system.clone())),
        roles: system.users.roles().clone(),
        observer: metrics.clone(),
        audit: resources.audit.clone(),
        limits: resources.config.limits.clone(),
        users: resources.platform.users,
        accounts: resources.accounts.clone(),
        watch_budget: resources.watch_budget.clone(),
        backup_bytes_per_second: resources.config.backup.bytes_per_second,
        disk: resources.disk_reader.clone(),
        password_pool: resources.password_pool.clone(),
        tasks: tasks.clone(),
        clock: transport.clock().clone(),
        entropy: environment.entropy.clone(),
        http_names: http_names(&resources.config),
    })
}
