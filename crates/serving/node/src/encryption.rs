//! TLS for a node's ports and outgoing connections, as configured in `[tls]` and `[peer_tls]`.
//!
//! [`Encryption`] wraps a network so that its connections use TLS. It also reloads the certificates
//! when their files change. A [`Keyring`] holds the loaded CA, certificate and key of one section.
//!
//! Enabling or disabling TLS in a cluster takes two rolling restarts. In between,
//! `tls.accept_plain` makes every node accept both kinds of connections, and connect in plaintext
//! to nodes without TLS.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_runtime::net::Net;
use holdfast_runtime::tls::{
    self, CertificateRequirements, ClientAuth, ClientNet, ClientTls, Keyring, NodeNames, PortRules,
    Protocol, ServerNet, ServerTls, Servers, Tenants,
};
use holdfast_runtime::{Pool, PoolError, Stop, sleep};

use crate::config::{ClientCertificates, Config, ConfigError};

/// Interval at which the certificate files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// Warnings begin this long before a certificate expires.
const WARN_BEFORE_EXPIRY: Duration = Duration::from_secs(30 * DAY_S);
/// Interval between two such warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(DAY_S);
const DAY_S: u64 = 24 * 3_600;

const CLIENT_PROTOCOLS: &[Protocol] = &[Protocol::Http2, Protocol::Http1];

/// The certificates of a section, with the name of the section.
type SectionKeyring = (&'static str, Arc<Keyring>);

/// The encryption of a node. By default there is none.
#[derive(Clone, Debug, Default)]
pub struct Encryption {
    /// For the client and HTTP ports; `None` without TLS.
    clients: Option<Arc<Keyring>>,
    /// For connections between nodes. The same as `clients`, unless `[peer_tls]` is set.
    peers: Option<Arc<Keyring>>,
    certificates: ClientCertificates,
    /// Whether plaintext connections are accepted in addition to TLS.
    accept_plain: bool,
}

impl Encryption {
    /// Reads the files that `config` names, and checks them. Blocks.
    ///
    /// # Errors
    /// Names the section, the file and its problem.
    pub fn load(config: &Config) -> Result<Self, ConfigError> {
        // `demands`: the hosts that our certificate must name, and whether it must identify a node.
        // `nodes`: the names that mark a certificate as that of a node.
        let load = |section: &str, files, demands, nodes| {
            let loaded = Keyring::load_for(files, demands, nodes);
            loaded.map_err(|problem| ConfigError::invalid(section, problem.to_string()))
        };
        let host = |address: String| match address.rsplit_once(':') {
            Some((host, _)) => host.to_owned(),
            None => address,
        };
        let client = host(config.client_address());
        let peer = host(config.peer_address());
        let client_files = config.tls.files();
        let of_peers = config.peer_tls.files();
        let is_shared = of_peers.is_none();
        let nodes = config.peer_tls.nodes()?;
        let clients = client_files.map(|files| {
            // If clients have a separate CA, a node name in one of its certificates proves nothing.
            let (hosts, nodes) = match is_shared {
                true => (vec![client, peer.clone()], nodes.clone()),
                false => (vec![client], NodeNames::default()),
            };
            load("tls", files, CertificateRequirements { hosts, is_node: is_shared }, nodes)
        });
        let clients = clients.transpose()?;
        let peers = of_peers.map(|files| {
            load(
                "peer_tls",
                files,
                CertificateRequirements { hosts: vec![peer], is_node: true },
                nodes,
            )
        });
        Ok(Self {
            peers: peers.transpose()?.or_else(|| clients.clone()),
            clients,
            certificates: config.tls.client_certificates,
            accept_plain: config.tls.accept_plain,
        })
    }

    /// Encrypts the connections of clients that arrive over `net`, at a port that may be
    /// dedicated to one `keyspace`.
    #[must_use]
    pub fn of_clients(&self, net: Arc<dyn Net>, keyspace: Option<&str>) -> Arc<dyn Net> {
        let client_auth = match self.certificates {
            ClientCertificates::None => ClientAuth::None,
            ClientCertificates::Optional => ClientAuth::Optional,
            ClientCertificates::Required => ClientAuth::Required,
        };
        let tls = self.port(self.clients.as_ref(), client_auth, CLIENT_PROTOCOLS);
        serve(net, tls.map(|tls| tls.with_tenants(keyspace)))
    }

    /// Encrypts the connections to the HTTP port. Client certificates are never required in the
    /// handshake, because health probes have none; see [`Encryption::demands_certificates`].
    #[must_use]
    pub fn of_pages(&self, net: Arc<dyn Net>) -> Arc<dyn Net> {
        let client_auth = match self.certificates {
            ClientCertificates::None => ClientAuth::None,
            ClientCertificates::Optional | ClientCertificates::Required => ClientAuth::Optional,
        };
        serve(net, self.port(self.clients.as_ref(), client_auth, &[Protocol::Http1]))
    }

    /// Encrypts the connections of other nodes that arrive over `net`.
    #[must_use]
    pub fn of_peers(&self, net: Arc<dyn Net>) -> Arc<dyn Net> {
        serve(net, self.port(self.peers.as_ref(), ClientAuth::Nodes, &[Protocol::Http2]))
    }

    /// Encrypts the connections that this node opens to the peer ports of others.
    #[must_use]
    pub fn to_peers(&self, net: Arc<dyn Net>) -> Arc<dyn Net> {
        self.dial(self.peers.as_ref(), net, true)
    }

    /// Encrypts the connections that this node opens to the client ports of others.
    #[must_use]
    pub fn to_clients(&self, net: Arc<dyn Net>) -> Arc<dyn Net> {
        self.dial(self.clients.as_ref(), net, false)
    }

    /// Returns the problems of the files that will make some connections fail.
    pub fn warnings(&self) -> Vec<String> {
        self.keyrings().iter().flat_map(|(_, keyring)| keyring.warnings()).collect()
    }

    /// Whether only clients with a certificate are served.
    pub fn demands_certificates(&self) -> bool {
        let is_demanded = self.certificates == ClientCertificates::Required;
        self.clients.is_some() && is_demanded && !self.accept_plain
    }

    /// Makes all ports recognize the certificates of `tenants` (etcd keyspaces with their own CA),
    /// if clients use TLS.
    pub(crate) fn attach(&self, tenants: &Arc<Tenants>) {
        if self.clients.is_some() {
            self.keyrings().iter().for_each(|(_, keyring)| tenants.attach(keyring));
        }
    }

    fn port(
        &self,
        keyring: Option<&Arc<Keyring>>,
        client_auth: ClientAuth,
        protocols: &'static [Protocol],
    ) -> Option<ServerTls> {
        let rules = PortRules { client_auth, protocols, accepts_plain: self.accept_plain };
        keyring.map(|keyring| ServerTls::new(keyring, rules))
    }

    fn dial(
        &self,
        keyring: Option<&Arc<Keyring>>,
        net: Arc<dyn Net>,
        are_nodes: bool,
    ) -> Arc<dyn Net> {
        let Some(keyring) = keyring else { return net };
        let servers = Servers { are_nodes, may_be_plain: self.accept_plain };
        Arc::new(ClientNet::new(net, ClientTls::new(keyring, servers)))
    }

    /// Returns the keyring of each section; only one if both sections share it.
    pub(crate) fn keyrings(&self) -> Vec<SectionKeyring> {
        let clients = self.clients.clone().map(|keyring| ("tls", keyring));
        let peers = self.peers.clone().filter(|peers| {
            self.clients.as_ref().is_none_or(|clients| !Arc::ptr_eq(clients, peers))
        });
        clients.into_iter().chain(peers.map(|keyring| ("peer_tls", keyring))).collect()
    }

    /// Returns the expiry of each certificate that the node presents.
    pub(crate) fn expiries(&self) -> Vec<holdfast_cluster::CertificateExpiry> {
        let keyrings = self.keyrings().into_iter();
        keyrings.filter_map(|(section, keyring)| Some((section, keyring.not_after_s()?))).collect()
    }

    /// Reloads changed files, and warns daily of certificates that expire soon, until `stop`.
    pub(crate) async fn reload_periodically(self, pool: Pool, clock: Arc<dyn Clock>, stop: Stop) {
        let mut warned_at: Vec<Option<Duration>> = vec![None; self.keyrings().len()];
        if warned_at.is_empty() {
            return;
        }
        if self.accept_plain {
            tracing::warn!(
                "unencrypted connections are accepted in addition to TLS (tls.accept_plain)"
            );
        }
        for (section, keyring) in self.keyrings() {
            if let Some(revoked) = keyring.revoked() {
                tracing::info!(section, revoked, "loaded the certificate revocation lists");
            }
            log_warnings(section, &keyring);
        }
        loop {
            for ((section, keyring), warned_at) in self.keyrings().into_iter().zip(&mut warned_at) {
                let to_refresh = keyring.clone();
                // The node must be able to stop even if the disk hangs.
                match stop.or(pool.run(move || to_refresh.refresh())).await {
                    None | Some(Err(PoolError::Stopped)) => return,
                    Some(Ok(Ok(true))) => {
                        let revoked = keyring.revoked();
                        tracing::info!(
                            section,
                            revoked,
                            "reloaded the certificates; new connections will use them"
                        );
                        log_warnings(section, &keyring);
                        *warned_at = None;
                    }
                    Some(Ok(Err(problem))) => {
                        tracing::error!(
                            section,
                            "cannot reload the certificates; the previous ones stay in use: \
                             {problem}"
                        );
                    }
                    Some(Ok(Ok(false)) | Err(_)) => {}
                }
                if keyring.renew_peer() == Some(true) {
                    tracing::info!(
                        section,
                        "renewed all connections to other nodes for the new CA"
                    );
                }
                let now = clock.monotonic();
                if warned_at.is_none_or(|at| now.saturating_sub(at) >= WARNING_INTERVAL)
                    && let Some(warning) =
                        keyring.not_after_s().and_then(|end| warning(end, clock.wall()))
                {
                    *warned_at = Some(now);
                    tracing::warn!(section, "{warning}");
                }
            }
            if stop.or(sleep(RELOAD_INTERVAL)).await.is_none() {
                return;
            }
        }
    }
}

fn serve(net: Arc<dyn Net>, tls: Option<ServerTls>) -> Arc<dyn Net> {
    match tls {
        Some(tls) => Arc::new(ServerNet::new(net, tls)),
        None => net,
    }
}

fn log_warnings(section: &str, keyring: &Keyring) {
    for warning in keyring.warnings() {
        tracing::warn!(section, "{warning}");
    }
}

/// Returns a warning if a certificate that expires at the Unix time `end` does so soon, or has.
fn warning(end: u64, now: Duration) -> Option<String> {
    let left = Duration::from_secs(end).saturating_sub(now);
    if left > WARN_BEFORE_EXPIRY {
        return None;
    }
    let ends = if left.is_zero() {
        "is rejected by other nodes and clients because it expired"
    } else {
        "expires"
    };
    let advice = "replace the files (`holdfast cert node`); no restart is needed";
    Some(format!("the certificate {ends} at {}; {advice}", tls::date(end)))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use holdfast_env::real::RealClock;
    use holdfast_runtime::Tasks;
    use holdfast_runtime::tls::Files;

    use super::*;

    #[tokio::test]
    async fn a_disk_that_hangs_does_not_keep_the_node_from_stopping() {
        // The key of this authority was never stored.
        let files = Files { ca: Some("tests/data/ca.crt".into()), ..Files::default() };
        let keyring = Keyring::load(files, CertificateRequirements::default()).unwrap();
        let encryption = Encryption { clients: Some(keyring), ..Encryption::default() };
        let pool = Pool::start("disk", 1, 1).unwrap();
        let (disk, hangs) = sync_channel::<()>(0);
        let hang = move || {
            let _ = hangs.recv();
        };
        pool.execute(hang).unwrap();
        let tasks = Tasks::new();
        tasks.spawn(encryption.reload_periodically(pool, Arc::new(RealClock), tasks.stop_signal()));
        holdfast_runtime::yield_now().await;
        assert_eq!(tasks.stop(Duration::from_secs(10)).await, Ok(()));
        drop(disk);
    }

    #[test]
    fn the_log_warns_of_a_certificate_for_its_last_thirty_days_and_afterwards() {
        let end = 20_000 * DAY_S;
        let before = |days| warning(end, Duration::from_secs(end - days * DAY_S));
        assert_eq!(before(31), None);
        assert!(before(30).unwrap().contains("expires at 2024-10-04 00:00 UTC"));
        assert!(before(0).unwrap().contains("is rejected by other nodes and clients"));
    }
}
