//! The configuration of one incoming TLS handshake, and the verification of its client's
//! certificate.
//!
//! A client's certificate is checked against the CAs of the *tenants* first (groups of clients with
//! a CA and a keyspace of their own), and otherwise against the cluster's own CAs.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
};

use super::certificate::Certificate;
use super::keyring::{TlsMaterial, provider};
use super::tenants::{Handshake, Ingress, Tenant};
use super::{ClientAuth, PortRules, Tenants, problems, versions};

/// Verifies the certificate of one client or node that connects.
pub(super) struct ClientVerifier {
    /// The node's own certificate, key and trusted CAs.
    pub material: Arc<TlsMaterial>,
    pub rules: PortRules,
    pub tenants: Arc<Tenants>,
    /// The port and the server name (SNI) through which the client connects.
    pub ingress: Ingress,
    /// The tenant that the server name or the port selects.
    pub selected: Option<Arc<Tenant>>,
    /// Whether the client is asked for any certificate, instead of one of the node's own CAs.
    pub asks_for_any: bool,
    /// The tenant that has accepted the certificate.
    pub certified: OnceLock<Arc<Tenant>>,
    /// Whether the certificate is ignored, because the client presented it only in response to a
    /// request for tenants' certificates.
    pub is_ignored: AtomicBool,
}

impl std::fmt::Debug for ClientVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Judge").field("rules", &self.rules).finish_non_exhaustive()
    }
}

impl ClientVerifier {
    /// Returns the configuration of the handshake.
    pub fn config(self: &Arc<Self>) -> Arc<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(versions(self.rules.client_auth == ClientAuth::Nodes))
            .expect("ring supports both versions")
            .with_client_cert_verifier(self.clone());
        let of_tenant = self.selected.as_ref().and_then(|tenant| tenant.key.as_ref());
        let key = of_tenant.or(self.material.key.as_ref()).expect("a server needs a certificate");
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())));
        config.alpn_protocols = self.rules.protocols.iter().map(|one| one.name()).collect();
        // A session that is resumed would keep a certificate that has been revoked since.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }

    /// Returns the result of a handshake that has succeeded.
    pub fn handshake(&self) -> Handshake {
        Handshake {
            ingress: self.ingress.clone(),
            selected: self.selected.as_ref().map(|tenant| tenant.id),
            certified: self.certified.get().cloned(),
            verifier: self.material.verifier.clone(),
        }
    }

    /// Whether the client can be a tenant's.
    fn expects_tenants(&self) -> bool {
        self.ingress.admits_tenants && !self.tenants.is_empty()
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        self.rules.client_auth != ClientAuth::None || self.expects_tenants()
    }

    fn client_auth_mandatory(&self) -> bool {
        matches!(self.rules.client_auth, ClientAuth::Required | ClientAuth::Nodes)
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Many clients withhold a certificate whose CA is not listed, and a full list would reveal
        // the tenants. An empty one asks for any certificate.
        if self.asks_for_any {
            &[]
        } else {
            self.material.verifier.of_handshakes().root_hint_subjects()
        }
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let TlsMaterial { verifier, nodes, .. } = &*self.material;
        let tenant_index = self.tenants.tenant_index();
        let chain = (certificate, others);
        if let Some(tenant) = tenant_index.verify(chain, &self.ingress, verifier.roots(), now)? {
            self.certified.get_or_init(|| tenant.clone());
            return Ok(ClientCertVerified::assertion());
        }
        let verified = verifier.verify_client_cert(certificate, others, now);
        let is_ignored = match self.rules.client_auth {
            // Only tenants were asked.
            ClientAuth::None => true,
            // The request listed no CAs, because of the tenants. A client with a certificate of an
            // unknown CA would otherwise have withheld it.
            ClientAuth::Optional if self.asks_for_any && self.selected.is_none() => {
                verified.as_ref().err() == Some(&CertificateError::UnknownIssuer.into())
            }
            _ => false,
        };
        if is_ignored {
            self.is_ignored.store(true, Ordering::Relaxed);
            return Ok(ClientCertVerified::assertion());
        }
        let verified = verified?;
        if self.rules.client_auth != ClientAuth::Nodes {
            return Ok(verified);
        }
        let read = Certificate::read(certificate).unwrap_or_default();
        if nodes.include(&read) {
            return Ok(verified);
        }
        Err(problems::refusal(format!(
            "belongs to {:?}, but only nodes may connect to this port; a node certificate has \
             {nodes}",
            read.user
        )))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.material.verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.material.verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.material.verifier.of_handshakes().supported_verify_schemes()
    }
}
