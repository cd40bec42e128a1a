//! The etcd v3 API, translated into requests to the *gateway*, the part of a node that routes them
//! to replicas.
//!
//! An etcd keyspace has a single range (shard), and appears to its clients as a separate etcd
//! cluster. [`adapter`] adds the services to a client port.
//!
//! An `Adapter` has the functions that build the gRPC services and HTTP endpoints for each thread
//! of the port. A `Guard` limits the size of a service's requests. The module `recipe` has the
//! queue of waiters on which etcd's locks and elections are built.
//!
//! Owns: etcd's messages in both directions, the order of its checks, its error texts and codes.
//! Must never know: Raft, storage, which node holds what.
//! Invariants:
//! * Texts of [`EtcdError`] match etcd's byte for byte: its clients look errors up by them.
//! * Requests that etcd rejects before it proposes them are rejected here, in the same order.
//! * A keyspace of one range is one etcd cluster: its revisions have no gaps, and order all its
//!   changes.
//! Source: etcd 3.7.1, `api/v3rpc`, `etcdserver/txn`, `rpctypes`.

mod auth;
mod call;
mod cluster;
mod election;
mod error;
mod http;
mod kv;
mod large;
mod lease;
mod lock;
mod maintenance;
mod metrics;
mod options;
mod recipe;
mod request;
mod response;
mod watch;

use std::sync::Arc;

use holdfast_gateway::api::{ApiError, Gateway};
use holdfast_grpc::{Adapter, Guard};
use holdfast_wire::etcd::DESCRIPTORS;
use holdfast_wire::etcd::etcdserverpb::auth_server::AuthServer;
use holdfast_wire::etcd::etcdserverpb::cluster_server::ClusterServer;
use holdfast_wire::etcd::etcdserverpb::kv_server::KvServer;
use holdfast_wire::etcd::etcdserverpb::lease_server::LeaseServer;
use holdfast_wire::etcd::etcdserverpb::maintenance_server::MaintenanceServer;
use holdfast_wire::etcd::etcdserverpb::watch_server::WatchServer;
use holdfast_wire::etcd::v3electionpb::election_server::ElectionServer;
use holdfast_wire::etcd::v3lockpb::lock_server::LockServer;
use tonic::Status;
use tonic::service::Routes;

pub use call::Service;
pub use error::{EtcdError, error_of};
pub use http::HttpEndpoints;
use http::HttpThreads;
use metrics::MeteredService;
pub use options::{InvalidOption, Listen, MetricsPort, Options};
pub use request::{delete_range, lone_range, put, range, txn};
pub use response::{ResponseBuilder, key_value};

/// The etcd API on a client port.
pub fn adapter(options: &Options) -> Adapter {
    let options = Arc::new(options.clone());
    let others = options.clone();
    let of_pages = options.clone();
    let threads = HttpThreads::default();
    Adapter {
        keyspace: options.keyspace.clone(),
        // `KV` gets most requests, so it bypasses tonic's router.
        directly: Arc::new(move |gateway| vec![Box::new(kv(gateway, &options))]),
        mount: Arc::new(move |gateway, routes| mount(gateway, &others, routes)),
        // Plain HTTP: metrics, probes and JSON.
        pages: Arc::new(move |gateway| HttpEndpoints::of(gateway, &of_pages, &threads)),
        descriptors: DESCRIPTORS,
    }
}

/// Returns all services, for callers in this process.
pub(crate) fn services(gateway: &Gateway, options: &Arc<Options>) -> Routes {
    mount(gateway, options, Routes::default().add_service(kv(gateway, options)))
}

fn kv(gateway: &Gateway, options: &Arc<Options>) -> MeteredService<Guard<KvServer<Service>>> {
    let limit = options.message_bytes_max();
    let kv = KvServer::new(Service::new(gateway.clone(), options.clone()));
    guarded(gateway, options, kv.max_decoding_message_size(limit))
}

/// Adds all services but `KV`. The guard rejects over-long messages first, with etcd's text;
/// tonic's own limit is a fallback.
fn mount(gateway: &Gateway, options: &Arc<Options>, routes: Routes) -> Routes {
    let limit = options.message_bytes_max();
    let service = || Service::new(gateway.clone(), options.clone());
    let watch = WatchServer::new(service()).max_decoding_message_size(limit);
    let lease = LeaseServer::new(service()).max_decoding_message_size(limit);
    let cluster = ClusterServer::new(service()).max_decoding_message_size(limit);
    let auth = AuthServer::new(service()).max_decoding_message_size(limit);
    let maintenance = MaintenanceServer::new(service()).max_decoding_message_size(limit);
    let lock = LockServer::new(service()).max_decoding_message_size(limit);
    let election = ElectionServer::new(service()).max_decoding_message_size(limit);
    routes
        .add_service(guarded(gateway, options, watch))
        .add_service(guarded(gateway, options, lease))
        .add_service(guarded(gateway, options, cluster))
        .add_service(guarded(gateway, options, maintenance))
        .add_service(guarded(gateway, options, auth))
        .add_service(guarded(gateway, options, lock))
        .add_service(guarded(gateway, options, election))
}

/// Wraps a service in the size check, which reports errors like etcd's transport, and in the
/// metrics.
fn guarded<S>(gateway: &Gateway, options: &Arc<Options>, service: S) -> MeteredService<Guard<S>> {
    let limit = options.message_bytes_max();
    // `arrivals` is the node's memory budget for requests that are still being received.
    let guard = Guard::with_statuses(too_large, service, limit, gateway.arrivals());
    MeteredService::new(guard, Service::new(gateway.clone(), options.clone()))
}

/// Returns the error of etcd's transport for a message that was rejected.
fn too_large(error: &ApiError) -> Status {
    match error {
        ApiError::TooLarge { limit, given, .. } => Status::resource_exhausted(format!(
            "grpc: received message larger than max ({given} vs. {limit})"
        )),
        other => error_of(other),
    }
}
