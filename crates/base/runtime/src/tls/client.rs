//! TLS for outgoing connections, of clients and of nodes that connect to their peers.
//!
//! A [`Keyring`] loads and reloads the certificate files, and [`TlsMaterial`] is their current
//! content.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::sign::SingleCertAndKey;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_rustls::{TlsConnector, TlsStream};

use super::ahead::ReadAhead;
use super::encrypted::TlsConnection;
use super::keyring::{
    CachedConfig, CertificateRequirements, Keyring, TlsMaterial, provider, server_name,
};
use super::{Error, Files, Protocol, problems, proven, versions};
use crate::byte_stream::ByteStream;
use crate::net::{BoxFuture, Ends, Listener, Net, Stream};
use crate::thread;

/// Minimum interval between two checks of a client's files for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The servers to which a client connects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Servers {
    /// Whether they are the peer ports of nodes, which use only TLS 1.3.
    pub are_nodes: bool,
    /// Whether a server without TLS is used in plaintext.
    pub may_be_plain: bool,
}

struct Shared {
    keyring: Arc<Keyring>,
    servers: Servers,
    /// Rebuilt when the content of the files changes.
    config: CachedConfig<ClientConfig>,
    /// The time of the last check of the files, unless the keyring is refreshed elsewhere. The
    /// inner value is `None` during a check.
    checked_at: Option<Mutex<Option<Instant>>>,
}

/// The TLS configuration of outgoing connections. Clones share it.
#[derive(Clone)]
pub struct ClientTls(Arc<Shared>);

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientTls").field("servers", &self.0.servers).finish_non_exhaustive()
    }
}

impl ClientTls {
    /// Reads `files`: the certificates of the trusted CAs, and that of the client if it has one.
    /// Connections that begin after the files have changed use their new content. Blocks.
    ///
    /// # Errors
    /// [`Error`] names the file and its problem.
    pub fn load(files: &Files) -> Result<Self, Error> {
        // The default `CertificateRequirements` require only that the certificate matches its key
        // and has not expired.
        let keyring = Keyring::load(files.clone(), CertificateRequirements::default())?;
        Ok(Self::with(&keyring, Servers::default(), Some(Instant::now())))
    }

    /// Creates the TLS configuration for connections to `servers` with a keyring that is refreshed
    /// elsewhere.
    pub fn new(keyring: &Arc<Keyring>, servers: Servers) -> Self {
        Self::with(keyring, servers, None)
    }

    fn with(keyring: &Arc<Keyring>, servers: Servers, checked_at: Option<Instant>) -> Self {
        let config = CachedConfig::new(keyring, |material| client_config(material, servers));
        let checked_at = checked_at.map(|at| Mutex::new(Some(at)));
        Self(Arc::new(Shared { keyring: keyring.clone(), servers, config, checked_at }))
    }

    /// Reloads the files if they have changed, unless the keyring is refreshed elsewhere. A disk
    /// may hang, so one thread at a time does this, and other connections do not wait for it.
    async fn reload(&self) {
        let Some(checked_at) = &self.0.checked_at else { return };
        if checked_at.lock().take_if(|at| at.elapsed() >= CHECK_INTERVAL).is_none() {
            return;
        }
        let shared = self.0.clone();
        let now = Instant::now();
        let (sender, done) = oneshot::channel();
        let reload = move || {
            if let Err(problem) = shared.keyring.refresh_at_once() {
                tracing::warn!(
                    "cannot reload the certificates; the previous ones stay in use: {problem}"
                );
            }
            if let Some(checked_at) = &shared.checked_at {
                *checked_at.lock() = Some(now);
            }
            // The connection may have been given up.
            let _ = sender.send(());
        };
        if thread("certificates", reload).is_err() {
            *checked_at.lock() = Some(now);
        }
        // An error means that there is no thread.
        let _ = done.await;
    }

    fn config(&self) -> (Arc<TlsMaterial>, Arc<ClientConfig>) {
        let make = |material: &TlsMaterial| client_config(material, self.0.servers);
        self.0.config.get(&self.0.keyring, make)
    }

    /// Encrypts a connection to `address`, whose host the server's certificate must name. If the
    /// servers are nodes, it must also be a node certificate.
    async fn encrypt(&self, address: &str, stream: Stream) -> io::Result<Stream> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let name = server_name(host).ok_or_else(|| {
            let problem = format!("{host:?} is neither a host name nor an IP address");
            io::Error::new(io::ErrorKind::InvalidInput, problem)
        })?;
        // The underlying byte stream, and the description of the connection's two ends.
        let (byte_stream, ends) = stream.into_parts();
        let (material, config) = self.config();
        let connecting =
            TlsConnector::from(config).connect(name.clone(), ReadAhead::new(byte_stream));
        let stream = connecting.await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        // The identity in the server's verified certificate.
        let proven = proven(Some(chain), Some(&material.nodes));
        if self.0.servers.are_nodes && !proven.as_ref().is_some_and(|proven| proven.is_node) {
            let problem = format!("is not a node certificate: it lacks {}", material.nodes);
            let problem = problems::refusal(problem);
            return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
        }
        // Only a keyring that is refreshed elsewhere closes connections when trust changes.
        // `reload` reads files as soon as they change, and may find them half updated.
        let is_followed = self.0.checked_at.is_none();
        let are_nodes = self.0.servers.are_nodes;
        // Registers the connection, to close it once its certificate is no longer accepted.
        let peer = is_followed
            .then(|| self.0.keyring.register_connection(chain, Some(name), &material, are_nodes));
        let byte_stream =
            ByteStream::Tls(Box::new(TlsConnection::new(TlsStream::from(stream), peer, &material)));
        Ok(Stream::of(byte_stream, Ends { is_encrypted: true, proven, ..ends }))
    }
}

fn client_config(material: &TlsMaterial, servers: Servers) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(versions(servers.are_nodes))
        .expect("ring supports both versions")
        .dangerous()
        .with_custom_certificate_verifier(material.verifier.clone());
    let mut config = match material.key.clone() {
        Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![Protocol::Http2.name()];
    config.resumption = Resumption::disabled();
    config
}

/// A network whose outgoing connections are encrypted.
#[derive(Clone, Debug)]
pub struct ClientNet {
    inner: Arc<dyn Net>,
    tls: ClientTls,
}

impl ClientNet {
    /// Encrypts the connections that `inner` opens. Incoming ones are those of `inner`.
    pub fn new(inner: Arc<dyn Net>, tls: ClientTls) -> Self {
        Self { inner, tls }
    }
}

impl Net for ClientNet {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.inner.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            self.tls.reload().await;
            let stream = self.inner.connect(address).await?;
            match self.tls.encrypt(address, stream).await {
                Err(error) if self.tls.0.servers.may_be_plain && problems::is_plain(&error) => {
                    self.inner.connect(address).await
                }
                made => made.map_err(|error| {
                    let material = self.tls.0.keyring.material();
                    problems::of_server(address, error, material.own_problem.as_deref())
                }),
            }
        })
    }
}
