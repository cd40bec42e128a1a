//! Incoming connections.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};
use tokio_rustls::{TlsAcceptor, TlsStream};

use super::ahead::Ahead;
use super::certificate::Certificate;
use super::encrypted::Encrypted;
use super::keyring::{Derived, Keyring, Material, provider};
use super::nodes::NodeNames;
use super::verifier::Verifier;
use super::{Protocol, complaints, plain, problems, proven, versions};
use crate::carrier::Carrier;
use crate::net::{BoxFuture, Ends, Listener, Net, OPENING_MAX, Stream};
use crate::{Elapsed, timeout};

/// The first byte of every TLS connection: a handshake record. No request of HTTP begins so.
const HANDSHAKE: u8 = 22;

/// The certificates that a port requests from clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// None.
    None,
    /// One of a trusted authority, if the client has one.
    Optional,
    /// One of a trusted authority.
    Required,
    /// One of a trusted authority that belongs to a node.
    Nodes,
}

/// The rules of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortRules {
    /// The certificates that are requested.
    pub client_auth: ClientAuth,
    /// The protocols that are spoken there, the preferred one first.
    pub protocols: &'static [Protocol],
    /// Whether connections without encryption are served as well.
    pub accepts_plain: bool,
}

struct Shared {
    keyring: Arc<Keyring>,
    rules: PortRules,
    config: Derived<ServerConfig>,
}

/// The encryption of a port. Clones share it.
#[derive(Clone)]
pub struct ServerTls(Arc<Shared>);

impl std::fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerTls").field("rules", &self.0.rules).finish_non_exhaustive()
    }
}

impl ServerTls {
    /// Creates the encryption of a port whose server shows the certificate of `keyring`.
    ///
    /// # Panics
    /// If the keyring was loaded without demands on a server, and has no certificate.
    pub fn new(keyring: &Arc<Keyring>, rules: PortRules) -> Self {
        let config = Derived::new(keyring, |material| server_config(material, rules));
        Self(Arc::new(Shared { keyring: keyring.clone(), rules, config }))
    }

    /// Makes the handshake of a connection, or refuses it.
    pub(crate) async fn establish(
        &self,
        carrier: Carrier,
        ends: Ends,
    ) -> io::Result<(Carrier, Ends)> {
        let from = ends.remote;
        let begun = timeout(OPENING_MAX, self.begin(carrier, ends)).await;
        let (error, carrier) = match begun {
            Ok(Ok(made)) => return Ok(made),
            Ok(Err(refused)) => refused,
            Err(Elapsed) => {
                let problem = "the TLS handshake timed out";
                (io::Error::new(io::ErrorKind::TimedOut, problem), None)
            }
        };
        let is_for_nodes = self.0.rules.client_auth == ClientAuth::Nodes;
        let command = if is_for_nodes { problems::FOR_NODE } else { problems::FOR_CLIENT };
        let error = io::Error::new(error.kind(), problems::of_client(&error, command));
        match error.kind() {
            // Probes of load balancers connect and leave.
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {}
            _ => {
                self.0.keyring.refused.fetch_add(1, Ordering::Relaxed);
                complaints::refused(from, &error);
            }
        }
        if let Some(carrier) = carrier {
            plain::part(carrier).await;
        }
        Err(error)
    }

    /// Makes the handshake. An error comes with the connection if the other end is still there.
    async fn begin(
        &self,
        carrier: Carrier,
        ends: Ends,
    ) -> Result<(Carrier, Ends), (io::Error, Option<Carrier>)> {
        let mut ahead = Ahead::new(carrier);
        let first = ahead.first().await.map_err(|error| (error, None))?;
        if first != HANDSHAKE {
            if self.0.rules.accepts_plain {
                return Ok((Carrier::Other(Box::new(ahead)), ends));
            }
            plain::refuse(&mut ahead).await.map_err(|error| (error, None))?;
            let problem = "it is not encrypted; the client must use --ca or https://";
            let problem = io::Error::new(io::ErrorKind::InvalidData, problem);
            return Err((problem, Some(ahead.into_carrier())));
        }
        let make = |material: &Material| server_config(material, self.0.rules);
        let (material, config) = self.0.config.get(&self.0.keyring, make);
        let made = TlsAcceptor::from(config).accept(ahead).into_fallible().await;
        let stream = made.map_err(|(error, ahead)| (error, Some(ahead.into_carrier())))?;
        let chain = stream.get_ref().1.peer_certificates();
        let proven = proven(chain, &material.nodes);
        let are_nodes = self.0.rules.client_auth == ClientAuth::Nodes;
        let shown = chain.map(|chain| self.0.keyring.note(chain, None, &material, are_nodes));
        let ends = Ends { is_encrypted: true, proven, ..ends };
        Ok((
            Carrier::Tls(Box::new(Encrypted::new(TlsStream::from(stream), shown, &material))),
            ends,
        ))
    }
}

/// Logs that a client began a handshake on a port without encryption, if `first` says so.
pub(crate) fn note_stray(from: SocketAddr, first: u8) {
    if first == HANDSHAKE {
        let problem = "it uses TLS, but this port does not: set tls.dir, or connect without TLS";
        complaints::refused(from, problem);
    }
}

fn server_config(material: &Material, rules: PortRules) -> ServerConfig {
    let judge: Arc<dyn ClientCertVerifier> = match rules.client_auth {
        ClientAuth::None => WebPkiClientVerifier::no_client_auth(),
        client_auth => {
            let verifier = material.verifier.clone();
            let nodes = material.nodes.clone();
            Arc::new(Judge { verifier, nodes, client_auth })
        }
    };
    let builder = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(versions(rules.client_auth == ClientAuth::Nodes))
        .expect("ring supports both versions")
        .with_client_cert_verifier(judge);
    let key = material.key.clone().expect("a server needs a certificate");
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    config.alpn_protocols = rules.protocols.iter().map(|protocol| protocol.name()).collect();
    // A session that is resumed would keep a certificate that has been revoked since.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config
}

/// Judges the certificates of clients and nodes that connect.
#[derive(Debug)]
struct Judge {
    verifier: Arc<Verifier>,
    nodes: NodeNames,
    client_auth: ClientAuth,
}

impl ClientCertVerifier for Judge {
    fn client_auth_mandatory(&self) -> bool {
        matches!(self.client_auth, ClientAuth::Required | ClientAuth::Nodes)
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.of_handshakes().root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.verifier.verify_client_cert(certificate, others, now)?;
        if self.client_auth != ClientAuth::Nodes {
            return Ok(verified);
        }
        let read = Certificate::read(certificate).unwrap_or_default();
        if self.nodes.include(&read) {
            return Ok(verified);
        }
        Err(problems::refusal(format!(
            "belongs to {:?}, but only nodes may connect to this port; a node certificate has {}",
            read.user, self.nodes
        )))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.of_handshakes().supported_verify_schemes()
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
