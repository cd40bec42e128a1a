//! TLS for incoming connections: the handshake, the authentication of clients, and the selection of
//! a *tenant*, a group of clients with a CA and a keyspace of their own.
//!
//! The [`Keyring`] holds the node's certificates. [`Ends`] has the addresses of a connection and
//! the client's verified identity (`proven`). An `Ingress` is the port and server name through
//! which a connection has arrived, and a `Tenancy` is the tenant that it has selected.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use rustls::pki_types::CertificateDer;
use rustls::server::Acceptor;
use tokio_rustls::{LazyConfigAcceptor, TlsStream};

use super::ahead::ReadAhead;
use super::client_verifier::ClientVerifier;
use super::encrypted::TlsConnection;
use super::keyring::Keyring;
use super::open::PeerCertificate;
use super::tenants::{Ingress, TenantIndex};
use super::{Protocol, Proven, Tenancy, plain, problems, proven, refusal_log};
use crate::byte_stream::ByteStream;
use crate::net::{BoxFuture, Ends, Listener, Net, OPENING_MAX, Stream};
use crate::{Elapsed, timeout};

/// The first byte of every TLS connection: a handshake record. No request of HTTP begins so.
const HANDSHAKE: u8 = 22;

/// A connection after its handshake, with the tenant that it has selected.
type Established = (ByteStream, Ends, Option<Arc<Tenancy>>);

/// The certificates that a port requests from clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// No certificate.
    None,
    /// One of a trusted CA, if the client has one.
    Optional,
    /// One of a trusted CA.
    Required,
    /// One of a trusted CA that belongs to a node.
    Nodes,
}

/// The rules of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortRules {
    /// The certificates that are requested.
    pub client_auth: ClientAuth,
    /// The protocols that it serves, the preferred one first.
    pub protocols: &'static [Protocol],
    /// Whether connections without encryption are served as well.
    pub accepts_plain: bool,
}

struct Shared {
    keyring: Arc<Keyring>,
    rules: PortRules,
    /// Whether the port serves tenants, and the keyspace to which it is dedicated.
    ingress: Ingress,
}

/// The TLS configuration of a port. Clones share it.
#[derive(Clone)]
pub struct ServerTls(Arc<Shared>);

impl std::fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerTls").field("rules", &self.0.rules).finish_non_exhaustive()
    }
}

impl ServerTls {
    /// Creates the TLS configuration of a port whose server presents the certificate of `keyring`.
    ///
    /// # Panics
    /// If the keyring was loaded without the requirements of a server, and has no certificate.
    pub fn new(keyring: &Arc<Keyring>, rules: PortRules) -> Self {
        assert!(keyring.material().key.is_some(), "a server needs a certificate");
        Self(Arc::new(Shared { keyring: keyring.clone(), rules, ingress: Ingress::default() }))
    }

    /// Lets the port serve tenants too. If it is dedicated to a `keyspace`, clients of other
    /// tenants must select theirs by its server name (SNI).
    #[must_use]
    pub fn with_tenants(self, keyspace: Option<&str>) -> Self {
        let keyspace = keyspace.map(Arc::from);
        self.0.keyring.dedicated.lock().extend(keyspace.clone());
        let ingress = Ingress { admits_tenants: true, keyspace, server_name: None };
        Self(Arc::new(Shared { keyring: self.0.keyring.clone(), rules: self.0.rules, ingress }))
    }

    /// Performs the handshake of a connection, or refuses it.
    pub(crate) async fn establish(
        &self,
        byte_stream: ByteStream,
        ends: Ends,
    ) -> io::Result<Established> {
        let from = ends.remote;
        let begun = timeout(OPENING_MAX, self.begin(byte_stream, ends)).await;
        let (error, byte_stream) = match begun {
            Ok(Ok(made)) => return Ok(made),
            Ok(Err(refused)) => refused,
            Err(Elapsed) => {
                let problem = "the TLS handshake timed out";
                (io::Error::new(io::ErrorKind::TimedOut, problem), None)
            }
        };
        let is_for_nodes = self.0.rules.client_auth == ClientAuth::Nodes;
        // The error message suggests the `holdfast` command that issues a suitable certificate.
        let command = if is_for_nodes { problems::FOR_NODE } else { problems::FOR_CLIENT };
        let error = io::Error::new(error.kind(), problems::of_client(&error, command));
        match error.kind() {
            // Probes of load balancers connect and disconnect.
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {}
            _ => {
                self.0.keyring.refused.fetch_add(1, Ordering::Relaxed);
                refusal_log::refused(from, &error);
            }
        }
        if let Some(byte_stream) = byte_stream {
            plain::close_gracefully(byte_stream).await;
        }
        Err(error)
    }

    /// Performs the handshake. An error comes with the connection if the other end is still there.
    async fn begin(
        &self,
        byte_stream: ByteStream,
        ends: Ends,
    ) -> Result<Established, (io::Error, Option<ByteStream>)> {
        let mut buffered = ReadAhead::new(byte_stream);
        let first = buffered.first().await.map_err(|error| (error, None))?;
        if first != HANDSHAKE {
            if self.0.rules.accepts_plain {
                return Ok((ByteStream::Other(Box::new(buffered)), ends, None));
            }
            plain::refuse(&mut buffered).await.map_err(|error| (error, None))?;
            let problem = "it is not encrypted; the client must use --ca or https://";
            let problem = io::Error::new(io::ErrorKind::InvalidData, problem);
            return Err((problem, Some(buffered.into_byte_stream())));
        }
        let mut acceptor = LazyConfigAcceptor::new(Acceptor::default(), buffered);
        let hello = match (&mut acceptor).await {
            Ok(hello) => hello,
            Err(error) => return Err((error, acceptor.take_io().map(ReadAhead::into_byte_stream))),
        };
        // The server name selects the verifier of client certificates.
        let (verifier, tenant_index) = self.verifier(hello.client_hello().server_name());
        let made = hello.into_stream(verifier.config()).into_fallible().await;
        let stream =
            made.map_err(|(error, buffered)| (error, Some(buffered.into_byte_stream())))?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let (proven, peer) = self.client(&verifier, chain);
        let handshake = verifier.handshake();
        let tenant = handshake.certified.as_ref().or(verifier.selected.as_ref());
        let tenancy = tenant.map(|tenant| Tenancy::open(tenant, &handshake).map(Arc::new));
        let tenancy = tenancy.transpose().map_err(|error| (io::Error::other(error), None))?;
        verifier.tenants.register_connection(handshake, &peer, &tenant_index);
        let stream = TlsConnection::new(TlsStream::from(stream), Some(peer), &verifier.material);
        Ok((
            ByteStream::Tls(Box::new(stream)),
            Ends { is_encrypted: true, proven, ..ends },
            tenancy,
        ))
    }

    /// Returns the verifier for a client that has dialed `server_name`, and the current tenants.
    fn verifier(&self, server_name: Option<&str>) -> (Arc<ClientVerifier>, Arc<TenantIndex>) {
        let Shared { keyring, rules, ingress } = &*self.0;
        let server_name = server_name.map(|name| name.trim_end_matches('.').to_ascii_lowercase());
        let server_name =
            server_name.filter(|name| ingress.admits_tenants && !keyring.has_host(name));
        let ingress = Ingress { server_name, ..ingress.clone() };
        let tenants = keyring.tenants.get().cloned().unwrap_or_default();
        let tenant_index = tenants.tenant_index();
        let selected = tenant_index.selected(&ingress).cloned();
        let material = keyring.material();
        // Without a server name or a port, only a client's certificate can select its tenant.
        let is_shared = ingress.admits_tenants && ingress.keyspace.is_none();
        let asks_for_any = selected.is_some()
            || is_shared && tenant_index.has_certificate_only_tenant(&keyring.dedicated.lock());
        let verifier = ClientVerifier {
            material,
            rules: *rules,
            tenants,
            ingress,
            selected,
            asks_for_any,
            certified: OnceLock::new(),
            is_ignored: AtomicBool::new(false),
        };
        (Arc::new(verifier), tenant_index)
    }

    /// Returns the identity in an accepted `chain`, and a handle to close the connection.
    fn client(
        &self,
        verifier: &ClientVerifier,
        chain: &[CertificateDer<'static>],
    ) -> (Option<Arc<Proven>>, Arc<PeerCertificate>) {
        let client_auth = self.0.rules.client_auth;
        if verifier.certified.get().is_some() {
            return (proven(Some(chain), None), Arc::new(PeerCertificate::of_client(chain)));
        }
        if chain.is_empty() || verifier.is_ignored.load(Ordering::Relaxed) {
            return (None, Arc::new(PeerCertificate::of_client(chain)));
        }
        let are_nodes = client_auth == ClientAuth::Nodes;
        let peer = self.0.keyring.register_connection(chain, None, &verifier.material, are_nodes);
        (proven(Some(chain), Some(&verifier.material.nodes)), peer)
    }
}

/// Logs that a client began a handshake on a port without encryption, if its `first` byte shows
/// that.
pub(crate) fn log_unexpected_tls(from: SocketAddr, first: u8) {
    if first == HANDSHAKE {
        let problem = "it uses TLS, but this port does not: set tls.dir, or connect without TLS";
        refusal_log::refused(from, problem);
    }
}

/// A network whose incoming connections are encrypted.
#[derive(Clone, Debug)]
pub struct ServerNet {
    inner: Arc<dyn Net>,
    tls: ServerTls,
}

impl ServerNet {
    /// Encrypts the connections that arrive at the addresses bound through it. Outgoing ones are
    /// those of `inner`.
    pub fn new(inner: Arc<dyn Net>, tls: ServerTls) -> Self {
        Self { inner, tls }
    }
}

#[derive(Debug)]
struct TlsListener {
    inner: Box<dyn Listener>,
    tls: ServerTls,
}

impl Net for ServerNet {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let inner = self.inner.bind(address).await?;
            Ok(Box::new(TlsListener { inner, tls: self.tls.clone() }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        self.inner.connect(address)
    }
}

impl Listener for TlsListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async move { Ok(self.inner.accept().await?.waiting_for(self.tls.clone())) })
    }

    fn local_address(&self) -> SocketAddr {
        self.inner.local_address()
    }
}
