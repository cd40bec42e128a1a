//! The public gRPC API `holdfast.v1`, and the HTTP server of a node's client port.
//!
//! Each service converts its messages into requests to the *gateway* ([`holdfast_gateway::api`]),
//! which routes them to replicas. Another protocol, such as etcd's, shares the port through an
//! [`Adapter`]. Every reactor (a thread that serves connections) builds its own [`Port`].
//!
//! Owns: a client port with its connections and tonic services ([`port()`]), parsing of deadlines
//! and identities, conversion of messages, and the size check that other protocols use as well.
//! Must never know: ranges, replicas, the location of data.
//! Invariants:
//! * Every response carries a header, and every error a typed detail.
//! * A message that is too long or cannot be decoded gets INVALID_ARGUMENT, whatever tonic would
//!   return.
//! * Keys and values are slices of the request's frame, never copies.

mod addressed;
mod auth;
mod backup;
mod batches;
mod call;
mod cluster;
mod kv;
mod lease;
mod lock;
mod messages;
mod recovery;
mod schedules;
mod session;
mod transport;
mod watch;

use std::sync::Arc;

use futures_util::FutureExt;
use holdfast_gateway::api::{ApiError, Gateway};
use holdfast_runtime::Stop;
use holdfast_runtime::net::ConnectionInfo;
use holdfast_wire::v1;
use prost::Message;
use prost_types::{FileDescriptorProto, FileDescriptorSet};
use tonic::service::Routes;
use tonic_health::ServingStatus;

pub use batches::in_batches;
pub use call::{identity, timeout};
pub use transport::{
    Acceptor, ConnectionLimit, Direct, Guard, Guarded, LongMessages, PacedBody, Port, Reconnect,
    Splice, ToStatus,
};

/// Adds an adapter's services to tonic's router.
pub type Mount = Arc<dyn Fn(&Gateway, Routes) -> Routes + Send + Sync>;

/// Builds the routes for plain HTTP requests ("pages") on a client port.
pub type Pages = Arc<dyn Fn(&Gateway) -> Routes + Send + Sync>;

/// Builds the services that bypass tonic's router, which saves allocations.
pub type Directly = Arc<dyn Fn(&Gateway) -> Vec<Box<dyn Direct>> + Send + Sync>;

/// Services of another protocol on the client port, besides our own.
#[derive(Clone)]
pub struct Adapter {
    /// The keyspace (named set of keys) of requests that do not specify one.
    pub keyspace: String,
    /// Builds the services that get most of the requests, and so bypass tonic's router. Called once
    /// for every reactor.
    pub directly: Directly,
    /// Adds the remaining services. Called once for every reactor.
    pub mount: Mount,
    /// Builds the routes for plain HTTP, once for every reactor. Only the first adapter's are
    /// served.
    pub pages: Pages,
    /// The protobuf descriptors of the services, for the reflection service.
    pub descriptors: &'static [u8],
}

/// An additional client port, with its own adapters.
#[derive(Clone)]
pub struct ClientPort {
    /// The configuration key that defines the port, for error messages.
    pub key: &'static str,
    /// The address it listens on, `ip:port`.
    pub address: String,
    /// The address at which clients reach it, `host:port`. If empty, they use the host of the main
    /// port, provided that this port listens there.
    pub advertise: String,
    /// The protocols that are served there besides `holdfast.v1`.
    pub adapters: Vec<Adapter>,
}

/// Builds the services of a client port: `holdfast.v1`, those of `adapters`, reflection and health.
///
/// The health service always reports SERVING, so that an empty node can be bootstrapped through a
/// load balancer that checks health. `Cluster.Status` reports whether the node is ready. Streams
/// end when `stop` is requested.
///
/// # Errors
/// The descriptors compiled into the binary cannot be read: a defect of the build.
pub fn port(gateway: &Gateway, adapters: &[Adapter], stop: Stop) -> Result<Port, ApiError> {
    let described = || adapters.iter().map(|a| a.descriptors).chain([v1::DESCRIPTORS]);
    let reflection = || {
        let builder = tonic_reflection::server::Builder::configure();
        described().fold(builder, |all, one| all.register_encoded_file_descriptor_set(one))
    };
    let broken = |error| ApiError::Internal(format!("cannot load the API descriptors: {error}"));
    // Tools from before 2023 know only the older of the two.
    let reflections =
        (reflection().build_v1().map_err(broken)?, reflection().build_v1alpha().map_err(broken)?);
    let (reporter, health) = tonic_health::server::health_reporter();
    for service in described().flat_map(services_of) {
        // The reporter is not shared yet, so this does not wait. It is unconstrained because tokio
        // would otherwise make a task wait that has done much since it was last polled.
        let set = reporter.set_service_status(service, ServingStatus::Serving);
        let is_set = tokio::task::unconstrained(set).now_or_never().is_some();
        assert!(is_set, "no other task holds the reporter");
    }
    let limit = gateway.limits().request_bytes_max;
    // The node's memory budget for incoming requests.
    let arrivals = gateway.arrivals();
    // These services serve many connections, so each request brings its own `ends`, the description
    // of its connection.
    let service = || Service { gateway: gateway.clone(), ends: None };
    // `Guard` checks a message's size and charges it to that budget. It refuses long messages
    // first, with a better error; tonic's limit is a fallback.
    macro_rules! guarded {
        ($server:ty) => {
            Guard::new(<$server>::new(service()).max_decoding_message_size(limit), limit, arrivals)
        };
    }
    let routes = Routes::default()
        .add_service(guarded!(v1::session_server::SessionServer<Service>))
        .add_service(guarded!(v1::backup_server::BackupServer<Service>))
        .add_service(guarded!(v1::backup_schedules_server::BackupSchedulesServer<Service>))
        .add_service(guarded!(v1::lease_server::LeaseServer<Service>))
        .add_service(guarded!(v1::recovery_server::RecoveryServer<Service>))
        .add_service(guarded!(v1::lock_server::LockServer<Service>))
        .add_service(guarded!(v1::cluster_server::ClusterServer<Service>))
        .add_service(guarded!(v1::auth_server::AuthServer<Service>));
    let routes = adapters.iter().fold(routes, |routes, one| (one.mount)(gateway, routes));
    let others = routes.add_service(reflections.0).add_service(reflections.1).add_service(health);
    let direct = adapters.iter().flat_map(|one| (one.directly)(gateway)).collect();
    let pages = adapters.first().map(|one| (one.pages)(gateway));
    Ok(Port::new(gateway.clone(), direct, others, pages, stop))
}

/// The names of the services that descriptors describe.
fn services_of(descriptors: &[u8]) -> Vec<String> {
    let set = FileDescriptorSet::decode(descriptors).unwrap_or_default();
    let of_file = |file: &FileDescriptorProto| {
        let package = file.package().to_owned();
        let names = file.service.iter().map(move |one| format!("{package}.{}", one.name()));
        names.collect::<Vec<_>>()
    };
    set.file.iter().flat_map(of_file).collect()
}

/// Every service of the API, on one gateway.
#[derive(Clone, Debug)]
pub(crate) struct Service {
    gateway: Gateway,
    /// The connection, if this instance serves only one. Otherwise it is an extension of each
    /// request.
    ends: Option<ConnectionInfo>,
}
