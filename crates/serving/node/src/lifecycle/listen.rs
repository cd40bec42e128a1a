//! Binds the listening sockets of a node, with TLS if it is configured.
//!
//! The [`Platform`] provides the network (real or simulated), the TLS settings, and the additional
//! protocols (*adapters*) and client ports to serve. A *keyspace* is a named set of keys, and an
//! additional client port can be dedicated to one.

use std::net::SocketAddr;
use std::sync::Arc;

use holdfast_grpc as grpc;
use holdfast_runtime::net::{Listener, Net};

use super::{Platform, StartError};
use crate::config::Config;

/// A bound client port.
pub(super) struct BoundPort {
    pub(super) listener: Arc<dyn Listener>,
    /// The address at which clients reach it, if configured.
    pub(super) advertise: String,
    /// The other protocols that it serves, such as etcd's, each for one keyspace.
    pub(super) adapters: Vec<grpc::Adapter>,
}

/// Binds `address`. `key` is the configuration key that sets it, for the error.
pub(super) async fn bind(
    net: &dyn Net,
    key: &'static str,
    address: &str,
) -> Result<Arc<dyn Listener>, StartError> {
    let bind_error = |source| StartError::Bind { key, address: address.to_owned(), source };
    let parsed: SocketAddr =
        address.parse().map_err(|_| bind_error(std::io::ErrorKind::InvalidInput.into()))?;
    Ok(Arc::from(net.bind(parsed).await.map_err(bind_error)?))
}

/// Binds the client ports: first the one of section `[listen]`, then the additional ones of
/// `platform`, which also provides the network and TLS.
pub(super) async fn bind_clients(
    platform: &Platform,
    config: &Config,
) -> Result<Vec<BoundPort>, StartError> {
    let net = platform.encryption.of_clients(platform.net.clone(), None);
    let listener = bind(&*net, "listen.client", &config.listen.client).await?;
    let advertise = String::new();
    let adapters = platform.adapters.clone();
    let mut ports = vec![BoundPort { listener, advertise, adapters }];
    for port in &platform.more_ports {
        let keyspace = port.adapters.first().map(|adapter| adapter.keyspace.as_str());
        let net = platform.encryption.of_clients(platform.net.clone(), keyspace);
        let listener = bind(&*net, port.key, &port.address).await?;
        // Refuses plaintext on a non-loopback address, unless `listen.insecure` allows it.
        let exposed = config.check_exposure(port.key, listener.local_address());
        exposed.map_err(|problem| StartError::System(problem.to_string()))?;
        let advertise = port.advertise.clone();
        let adapters = port.adapters.clone();
        ports.push(BoundPort { listener, advertise, adapters });
    }
    Ok(ports)
}
