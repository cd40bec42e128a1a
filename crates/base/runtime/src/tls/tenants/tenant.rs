//! Validates the settings of one *tenant*, a group of clients with a CA and a keyspace of their
//! own, and parses them for TLS handshakes.
//!
//! The `Verifier` checks client certificates against the tenant's CAs and revocation lists.
//! `Unsupported` describes a feature of a certificate that cannot be used.

use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{InconsistentKeys, RootCertStore};
use sha2::{Digest, Sha256};

use super::connections::ConnectionCounts;
use super::issuers::ChainCertificate;
use crate::tls::keyring::{TlsMaterial, provider};
use crate::tls::verifier::Verifier;
use crate::tls::{Certificate, Error, Keyring, Unsupported, date, pem, problems, revocation};

/// The connections of a tenant to one node, unless it has its own limit.
const CONNECTIONS_DEFAULT: usize = 1_000;
/// Maximum number of certificates in the client CA, and in the server's chain.
const CERTIFICATES_MAX: usize = 16;
const CLIENT_CA: &str = "the client CA";
const CERTIFICATE: &str = "the server certificate";
const REVOKED: &str = "the file of revoked certificates";
const KEY: &str = "the server's private key";

/// The SHA-256 hash of a public key.
pub type KeyHash = [u8; 32];

/// The settings of a tenant, as the message `holdfast.v1.Tenant` describes them.
#[derive(Clone, Copy, Default)]
pub struct TenantSettings<'a> {
    /// Its name, and that of its keyspace.
    pub name: &'a str,
    /// Distinguishes it from earlier tenants of this name.
    pub id: u64,
    /// Changes with the other fields.
    pub revision: u64,
    /// `host` or `host:port`, in lower case.
    pub server_names: &'a [String],
    /// The CAs of its clients, in PEM format.
    pub client_ca: &'a [u8],
    /// Their revocation lists.
    pub revoked: &'a [u8],
    /// The chain that nodes present; empty if they present their own.
    pub certificate: &'a [u8],
    /// The key of that chain; empty if nodes present their own.
    pub private_key: &'a [u8],
    /// Maximum number of connections to a node; 0 = the default.
    pub connections_max: u32,
    /// Whether its clients must dial its server name or its port, if it has one.
    pub requires_address: bool,
}

/// A tenant, ready for handshakes.
pub(in crate::tls) struct Tenant {
    pub name: Arc<str>,
    pub id: u64,
    pub(super) revision: u64,
    pub(super) server_names: Vec<String>,
    pub(super) requires_address: bool,
    pub(super) authorities: Vec<TenantCa>,
    /// The certificates of `authorities`.
    pub(super) trusted: Vec<CertificateDer<'static>>,
    pub verifier: Verifier,
    /// The chain and key that nodes present to its clients; `None` if they present their own.
    pub key: Option<Arc<CertifiedKey>>,
    pub(super) connections_max: usize,
    pub(super) expires_at_s: u64,
    /// Its numbers of connections, which survive a change of its settings.
    pub(super) counts: Arc<ConnectionCounts>,
}

/// A CA of a tenant: its name, its public key and the identifier of that key.
pub(super) struct TenantCa {
    pub subject: Box<[u8]>,
    pub key: Arc<[u8]>,
    pub key_id: Box<[u8]>,
}

impl Tenant {
    /// Returns the tenant with `settings`. `known` is the one that has had its name so far.
    pub(super) fn updated(
        known: Option<&Arc<Self>>,
        settings: &TenantSettings<'_>,
    ) -> Result<Arc<Self>, Error> {
        let known = known.filter(|known| known.id == settings.id);
        if let Some(same) = known.filter(|known| known.revision == settings.revision) {
            return Ok(same.clone());
        }
        let trusted = certificates(CLIENT_CA, settings.client_ca)?;
        let chain = settings.chain()?;
        let expiries = trusted.iter().chain(&chain).filter_map(|one| Certificate::read(one));
        let authority = |link: ChainCertificate<'_>| TenantCa {
            subject: link.subject.into(),
            key: link.key.into(),
            key_id: link.key_id.into(),
        };
        Ok(Arc::new(Self {
            name: settings.name.into(),
            id: settings.id,
            revision: settings.revision,
            server_names: settings.server_names.to_vec(),
            requires_address: settings.requires_address,
            authorities: links(&trusted).map(authority).collect(),
            expires_at_s: expiries.map(|one| one.not_after_s).min().unwrap_or_default(),
            verifier: verifier(trusted.clone(), settings.revoked)?,
            trusted,
            key: certified(chain, settings.private_key)?,
            connections_max: match settings.connections_max {
                0 => CONNECTIONS_DEFAULT,
                limit => limit as usize,
            },
            counts: known.map(|known| known.counts.clone()).unwrap_or_default(),
        }))
    }
}

impl TenantSettings<'_> {
    /// Checks that nodes can use the settings, whatever the time. Returns the earliest expiry of
    /// the certificates, in seconds since 1970.
    ///
    /// # Errors
    /// The problem and its remedy. It quotes no content, which may be a key.
    pub fn check(&self) -> Result<u64, Error> {
        let public = [(CLIENT_CA, self.client_ca), (REVOKED, self.revoked)];
        for (what, text) in public.into_iter().chain([(CERTIFICATE, self.certificate)]) {
            if text.windows(b"PRIVATE KEY".len()).any(|part| part == b"PRIVATE KEY") {
                return Err(bad(what, "contains a private key, but is not kept secret; remove it"));
            }
        }
        for authority in certificates(CLIENT_CA, self.client_ca)? {
            if let Some(problem) = Unsupported::of_ca(&authority) {
                return Err(bad(CLIENT_CA, &problem.to_string()));
            }
            if ChainCertificate::of(&authority).is_some_and(|link| !link.may_be_ca) {
                return Err(bad(CLIENT_CA, "has a certificate that is not a CA; pass its issuer"));
            }
        }
        let chain = self.chain()?;
        for name in self.server_names {
            let name = ServerName::DnsName(dns_name(name)?);
            let Some(own) = chain.first() else { continue };
            ParsedCertificate::try_from(own)
                .and_then(|own| verify_server_name(&own, &name))
                .map_err(|error| bad(CERTIFICATE, &problems::of_certificate(&error)))?;
        }
        Ok(Tenant::updated(None, self)?.expires_at_s)
    }

    /// Checks that the server certificate is valid now.
    ///
    /// # Errors
    /// The problem and its remedy.
    pub fn check_validity(&self) -> Result<(), Error> {
        let now_s = UnixTime::now().as_secs();
        for one in self.chain()?.iter().filter_map(|one| Certificate::read(one)) {
            if !(one.not_before_s..=one.not_after_s).contains(&now_s) {
                let [from, to] = [one.not_before_s, one.not_after_s].map(date);
                let problem = format!("is valid only from {from} to {to}; issue a new one");
                return Err(bad(CERTIFICATE, &problem));
            }
        }
        Ok(())
    }

    /// Checks that the tenant shares no server name and no CA with `others`.
    ///
    /// # Errors
    /// The problem and its remedy.
    pub fn check_against(&self, others: &[Self]) -> Result<(), Error> {
        let own = certificates(CLIENT_CA, self.client_ca)?;
        let own: Vec<_> = links(&own).collect();
        // Most CAs are self-signed, and a signature takes long to try with a thousand others.
        let is_issued = |link: &ChainCertificate<'_>| link.issuer != link.subject;
        for other in others {
            let name = other.name;
            if let Some(host) = self.hosts().find(|host| other.hosts().any(|used| used == *host)) {
                let problem = format!("server name {host:?} belongs to tenant {name:?}");
                return Err(Error(format!("{problem}; choose another one")));
            }
            let is_below = |lower: &ChainCertificate<'_>, upper: &ChainCertificate<'_>| {
                lower.key == upper.key
                    || is_issued(lower) && lower.is_below(upper.subject, upper.key)
            };
            let theirs = certificates(CLIENT_CA, other.client_ca)?;
            if links(&theirs).any(|it| own.iter().any(|us| is_below(us, &it) || is_below(&it, us)))
            {
                return Err(shared(&format!("tenant {name:?}")));
            }
        }
        Ok(())
    }

    pub(super) fn check_against_keyring(&self, keyring: &Keyring) -> Result<(), Error> {
        let material = keyring.material();
        let of_node = material.key.as_ref().map_or(&[][..], |key| &key.cert);
        // Clients of the cluster dial these names, and would not accept the tenant's certificate.
        let names =
            of_node.first().and_then(|own| Certificate::read(own)).unwrap_or_default().names;
        let is_of_node = |host: &&str| names.iter().any(|name| name.eq_ignore_ascii_case(host));
        if let Some(host) = self.hosts().find(is_of_node) {
            let problem = format!("server name {host:?} is in the certificate of a node");
            return Err(Error(format!("{problem}; choose another one")));
        }
        if is_related(&certificates(CLIENT_CA, self.client_ca)?, &material) {
            Err(shared("the cluster"))
        } else {
            Ok(())
        }
    }

    /// Returns the hash of the public key of each CA.
    pub fn ca_hashes(&self) -> Vec<KeyHash> {
        let trusted = certificates(CLIENT_CA, self.client_ca).unwrap_or_default();
        links(&trusted).map(|link| key_hash(link.key)).collect()
    }

    /// Whether one of the CAs has signed another. The upper one may then have signed the CAs of
    /// third parties too, whose clients it admits.
    pub fn has_nested_cas(&self) -> bool {
        let trusted = certificates(CLIENT_CA, self.client_ca).unwrap_or_default();
        links(&trusted).any(|lower| {
            let mut others = links(&trusted).filter(|upper| upper.key != lower.key);
            others.any(|upper| lower.is_below(upper.subject, upper.key))
        })
    }

    /// The server names without their ports.
    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        self.server_names.iter().map(|name| host_of(name))
    }

    fn chain(&self) -> Result<Vec<CertificateDer<'static>>, Error> {
        match self.certificate {
            [] => Ok(Vec::new()),
            text => certificates(CERTIFICATE, text),
        }
    }
}

/// Whether one of a tenant's CAs is also in the node's own files, or next to a CA there.
pub(super) fn is_related(trusted: &[CertificateDer<'_>], material: &TlsMaterial) -> bool {
    let of_node = material.key.as_ref().map_or(&[][..], |key| &key.cert);
    links(trusted).any(|own| {
        let mut roots = material.verifier.roots().iter();
        roots.any(|root| own.is_below(&root.subject, &root.subject_public_key_info))
            || links(of_node).any(|link| {
                link.is_below(own.subject, own.key) || own.is_below(link.subject, link.key)
            })
    })
}

pub(super) fn key_hash(key: &[u8]) -> KeyHash {
    Sha256::digest(key).into()
}

/// Returns a server name without its port.
pub(super) fn host_of(name: &str) -> &str {
    name.split_once(':').map_or(name, |(host, _)| host)
}

fn dns_name(name: &str) -> Result<DnsName<'_>, Error> {
    let (host, port) = name.split_once(':').unwrap_or((name, "1"));
    let has_port = port.parse().is_ok_and(|number: u16| number > 0 && number.to_string() == port);
    let is_plain = !host.ends_with('.') && !host.contains(char::is_uppercase);
    DnsName::try_from(host).ok().filter(|_| has_port && is_plain).ok_or_else(|| {
        Error(format!(
            "server name {name:?} must be a DNS name in lower case without a final dot, and may \
             have a :PORT; TLS clients send neither addresses nor wildcards"
        ))
    })
}

fn links<'a>(certificates: &'a [CertificateDer<'_>]) -> impl Iterator<Item = ChainCertificate<'a>> {
    certificates.iter().filter_map(|one| ChainCertificate::of(one))
}

fn certificates(what: &str, text: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let found = pem::sections(text, "CERTIFICATE").map_err(|reason| bad(what, &reason))?;
    let count = found.len();
    if !(1..=CERTIFICATES_MAX).contains(&count) {
        let problem = format!("must have 1 to {CERTIFICATES_MAX} certificates in PEM format");
        return Err(bad(what, &format!("{problem}, but has {count}")));
    }
    if links(&found).count() < count {
        return Err(bad(what, "is corrupt"));
    }
    Ok(found)
}

fn verifier(trusted: Vec<CertificateDer<'_>>, revoked: &[u8]) -> Result<Verifier, Error> {
    let mut roots = RootCertStore::empty();
    for root in trusted {
        roots.add(root).map_err(|error| bad(CLIENT_CA, &problems::of_certificate(&error)))?;
    }
    let lists = revocation::read(revoked, &roots.roots).map_err(|reason| bad(REVOKED, &reason))?;
    // The wrong file would replace the right one, and make revoked certificates valid again.
    if !lists.iter().all(|list| roots.roots.iter().any(|root| *root.subject == *list.issuer)) {
        let remedy = "remove it, or add its intermediate CA to the client CA";
        return Err(bad(REVOKED, &format!("has a list of another CA; {remedy}")));
    }
    Verifier::new(&roots.roots, &lists).map_err(|error| bad(REVOKED, &revocation::unusable(&error)))
}

fn certified(
    chain: Vec<CertificateDer<'static>>,
    key: &[u8],
) -> Result<Option<Arc<CertifiedKey>>, Error> {
    if key.is_empty() {
        return Ok(None);
    }
    let own = chain.first().ok_or_else(|| bad(KEY, "needs its certificate"))?;
    let unsupported = Unsupported::of_key(own).or_else(|| Unsupported::of_own_key(own));
    let key = PrivateKeyDer::from_pem_slice(key);
    let key = key.map_err(|_| bad(KEY, "must be in PEM format, without a password"))?;
    match (CertifiedKey::from_der(chain, key, &provider()), unsupported) {
        (Ok(certified), _) => Ok(Some(Arc::new(certified))),
        (Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)), _) => {
            Err(bad(KEY, "does not match the certificate; pass both together"))
        }
        (Err(_), Some(unsupported)) => Err(bad(CERTIFICATE, &unsupported.to_string())),
        (Err(error), None) => Err(bad(KEY, &format!("cannot be used: {error}"))),
    }
}

fn shared(with: &str) -> Error {
    let problem = format!("is also a CA of {with}, or one of the two has signed the other");
    bad(CLIENT_CA, &format!("{problem}; each tenant needs a CA of its own"))
}

fn bad(what: &str, problem: &str) -> Error {
    Error(format!("{what} {problem}"))
}
