//! Verification of certificates against trusted CAs and revocation lists.
//!
//! `rustls` consults only the first list that has the name of a certificate's issuer, and refuses
//! the certificate if another key has signed that list. But a renewed CA often keeps its name. So
//! there are several of its verifiers here, such that every CA is matched with its own list in one
//! of them. Without CAs that share a name there is only one.

use std::collections::BTreeMap;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::keyring::provider;
use super::problems::explained;
use super::revocation::RevocationList;
use super::unsupported::Unsupported;

/// Verifies the certificates of servers and of clients.
#[derive(Debug)]
pub(super) struct Verifier {
    /// The verifiers that trust the first root CA of each name.
    first: VerifierPair,
    /// The verifiers for further CAs of the same names, and for other orders of the lists.
    others: Vec<VerifierPair>,
    roots: Vec<TrustAnchor<'static>>,
}

/// A server and a client verifier with the same root CAs, whose names are distinct, and the same
/// order of revocation lists.
#[derive(Debug)]
struct VerifierPair {
    servers: Arc<WebPkiServerVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Verifier {
    /// Creates the verifier that trusts `roots`.
    pub(super) fn new(
        roots: &[TrustAnchor<'static>],
        lists: &[RevocationList],
    ) -> Result<Self, VerifierBuilderError> {
        let is_of_root =
            |list: &&RevocationList| roots.iter().any(|root| *root.subject == *list.issuer);
        let (of_roots, of_intermediates): (Vec<_>, Vec<_>) = lists.iter().partition(is_of_root);
        let orders = orders(&of_intermediates);
        let mut pairs = Vec::new();
        for roots in with_distinct_names(roots) {
            let has_signed = |root: &TrustAnchor<'_>, list: &RevocationList| {
                *root.subject == *list.issuer && *root.subject_public_key_info == *list.key
            };
            let own = of_roots.iter().filter(|list| roots.iter().any(|one| has_signed(one, list)));
            let own: Vec<&RevocationList> = own.copied().collect();
            for order in &orders {
                pairs.push(VerifierPair::new(roots.clone(), &[own.as_slice(), order].concat())?);
            }
        }
        let mut pairs = pairs.into_iter();
        let first = pairs.next().ok_or(VerifierBuilderError::NoRootAnchors)?;
        Ok(Self { first, others: pairs.collect(), roots: roots.to_vec() })
    }

    /// Returns a verifier of clients for what does not depend on lists: the names of the trusted
    /// CAs, and the signature schemes of a handshake.
    pub(super) fn of_handshakes(&self) -> &dyn ClientCertVerifier {
        &*self.first.clients
    }

    /// The trusted CAs.
    pub(super) fn roots(&self) -> &[TrustAnchor<'static>] {
        &self.roots
    }

    /// Verifies the certificate of a client; `others` lead to its root CA.
    pub(super) fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verdict(|pair| pair.clients.verify_client_cert(own, others, now))
            .map_err(|error| explained(error, || self.examine(own, others)))
    }

    /// Returns what is unsupported in a certificate or its CAs.
    pub(super) fn examine(&self, own: &[u8], others: &[CertificateDer<'_>]) -> Option<Unsupported> {
        Unsupported::of_chain(own, others, &self.roots)
    }

    /// Returns the most conclusive result of all verifiers.
    fn verdict<T>(&self, verify: impl Fn(&VerifierPair) -> Result<T, Error>) -> Result<T, Error> {
        let weight = |result: &Result<T, Error>| match result {
            Err(Error::InvalidCertificate(CertificateError::Revoked)) => 3,
            Ok(_) => 2,
            // This verifier has another CA of the same name, or the list of one.
            Err(
                Error::InvalidCertificate(
                    CertificateError::UnknownIssuer
                    | CertificateError::BadSignature
                    | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
                )
                | Error::InvalidCertRevocationList(_),
            ) => 0,
            Err(_) => 1,
        };
        let first = verify(&self.first);
        let results = self.others.iter().map(&verify);
        results.fold(first, |best, next| if weight(&next) > weight(&best) { next } else { best })
    }
}

impl VerifierPair {
    fn new(
        roots: Vec<TrustAnchor<'static>>,
        lists: &[&RevocationList],
    ) -> Result<Self, VerifierBuilderError> {
        let roots = Arc::new(RootCertStore { roots });
        let lists = || lists.iter().map(|list| list.der.clone());
        // A CA without a list, such as a new one, has revoked nothing.
        let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider())
            .with_crls(lists())
            .allow_unknown_revocation_status()
            .build()?;
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider())
            .with_crls(lists())
            .allow_unknown_revocation_status()
            .build()?;
        Ok(Self { servers, clients })
    }
}

/// Splits root CAs into groups: the first one of each name, the second one, and so on.
fn with_distinct_names(roots: &[TrustAnchor<'static>]) -> Vec<Vec<TrustAnchor<'static>>> {
    let mut groups: Vec<Vec<TrustAnchor<'static>>> = Vec::new();
    for root in roots {
        match groups.iter_mut().find(|group| group.iter().all(|one| one.subject != root.subject)) {
            Some(group) => group.push(root.clone()),
            None => groups.push(vec![root.clone()]),
        }
    }
    groups
}

/// Returns orders of `lists` in which each key of a name comes first once. No order omits a list,
/// so none accepts a revoked certificate.
fn orders<'a>(lists: &[&'a RevocationList]) -> Vec<Vec<&'a RevocationList>> {
    let mut keys: BTreeMap<&[u8], Vec<&[u8]>> = BTreeMap::new();
    for list in lists {
        let known = keys.entry(&list.issuer).or_default();
        if !known.contains(&list.key.as_slice()) {
            known.push(&list.key);
        }
    }
    let order = |rank: usize| {
        let mut order = lists.to_vec();
        order.sort_by_key(|list| {
            let first = keys.get(list.issuer.as_slice()).and_then(|known| known.get(rank));
            first != Some(&list.key.as_slice())
        });
        order
    };
    (0..keys.values().map(Vec::len).max().unwrap_or(1)).map(order).collect()
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        stapled: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verdict(|pair| pair.servers.verify_server_cert(own, others, name, stapled, now))
            .map_err(|error| explained(error, || self.examine(own, others)))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        signer: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.first
            .servers
            .verify_tls12_signature(message, signer, signature)
            .map_err(|error| explained(error, || Unsupported::of_key(signer)))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        signer: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.first
            .servers
            .verify_tls13_signature(message, signer, signature)
            .map_err(|error| explained(error, || Unsupported::of_key(signer)))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.first.servers.supported_verify_schemes()
    }
}
