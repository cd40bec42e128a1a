//! Loads and validates the CAs, certificate, key and revocation lists of a node or client, and
//! reloads them when their files change.
//!
//! A *tenant* is a group of clients with a CA and a keyspace of their own.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};

use holdfast_env::lock::Mutex;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, InconsistentKeys, RootCertStore};

use super::certificate::{Certificate, date};
use super::changes::{FileChanges, stamps};
use super::nodes::NodeNames;
use super::open::{OpenConnections, PeerCertificate};
use super::tenants::TenantIndex;
use super::unsupported::{Unsupported, issuer_of};
use super::verifier::Verifier;
use super::{Error, Files, Tenants, formats, pem, problems, revocation};

/// Largest file that is read, bytes: a list of a million revoked certificates.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The cryptography of all connections.
///
/// The function is deprecated because `ring` has no key exchange that resists quantum computers.
/// The library that has one needs cmake.
#[allow(deprecated)]
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    use rustls::crypto::ring::{default_provider, kx_group};
    // The default prefers P-384, which occupies a reactor for milliseconds in each handshake.
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    Arc::new(CryptoProvider { kx_groups, ..default_provider() })
});

pub(super) fn provider() -> Arc<CryptoProvider> {
    PROVIDER.clone()
}

/// The requirements on our certificate, beyond that it matches its key and has not expired.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateRequirements {
    /// Host names and addresses at which others reach the server that presents it.
    pub hosts: Vec<String>,
    /// Whether it must be that of a node, signed by one of the CAs that are trusted.
    pub is_node: bool,
}

impl CertificateRequirements {
    fn are_of_server(&self) -> bool {
        self.is_node || !self.hosts.is_empty()
    }

    /// Returns the command that issues such a certificate.
    fn command(&self) -> &'static str {
        if self.are_of_server() { problems::FOR_NODE } else { problems::FOR_CLIENT }
    }
}

/// The validated content of the files.
pub(super) struct TlsMaterial {
    /// Our certificate chain with its private key, if there is one.
    pub(super) key: Option<Arc<CertifiedKey>>,
    /// The names that identify the certificate of a node.
    pub(super) nodes: NodeNames,
    pub(super) verifier: Arc<Verifier>,
    /// The number of certificates on the revocation lists that count.
    revoked: usize,
    /// The time at which the first certificate of our chain expires, seconds since 1970.
    not_after_s: Option<u64>,
    /// The unsupported property of our certificate, with the remedy. The certificate is used all
    /// the same, because other programs, such as a proxy, may accept it.
    pub(super) own_problem: Option<Arc<str>>,
    warnings: Vec<String>,
    /// Identifies the CA to which our chain leads.
    pub(super) own_ca: Option<Arc<[u8]>>,
}

/// The certificates, keys and revocation lists in a set of [`Files`].
///
/// If the files change, new connections use the new content, and open ones are closed if it rejects
/// the certificate of their other end. If the new content is invalid, the previous content stays in
/// use.
pub struct Keyring {
    files: Files,
    requirements: CertificateRequirements,
    nodes: NodeNames,
    material: Mutex<Arc<TlsMaterial>>,
    changes: Mutex<FileChanges>,
    /// The connections to verify again when the files change.
    open: OpenConnections,
    /// Files that could not be used.
    bad_files: AtomicU64,
    /// Connections that were refused.
    pub(super) refused: AtomicU64,
    /// The tenants that its ports recognize, once the node knows where to find them.
    pub(super) tenants: OnceLock<Arc<Tenants>>,
    /// The keyspaces to which one of its ports is dedicated.
    pub(super) dedicated: Mutex<BTreeSet<Arc<str>>>,
    /// Whether the files, as they were last read, have a CA that is or was a tenant's.
    has_conflict: AtomicBool,
}

impl std::fmt::Debug for Keyring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keyring").field("files", &self.files).finish_non_exhaustive()
    }
}

impl Keyring {
    /// Reads and checks `files`. Blocks.
    ///
    /// # Errors
    /// [`Error`] names the file and its problem.
    pub fn load(files: Files, requirements: CertificateRequirements) -> Result<Arc<Self>, Error> {
        Self::load_for(files, requirements, NodeNames::default())
    }

    /// Does the same as [`Keyring::load`] if the certificates of `nodes` have other names.
    ///
    /// # Errors
    /// As [`Keyring::load`].
    pub fn load_for(
        files: Files,
        requirements: CertificateRequirements,
        nodes: NodeNames,
    ) -> Result<Arc<Self>, Error> {
        let found = stamps(&files);
        let material = Mutex::new(Arc::new(read_all(&files, &requirements, &nodes)?));
        let changes = Mutex::new(FileChanges::new(found));
        let bad_files = AtomicU64::new(0);
        let refused = AtomicU64::new(0);
        let open = OpenConnections::default();
        Ok(Arc::new(Self {
            files,
            requirements,
            nodes,
            material,
            changes,
            open,
            bad_files,
            refused,
            tenants: OnceLock::new(),
            dedicated: Mutex::default(),
            has_conflict: AtomicBool::new(false),
        }))
    }

    /// Reloads the files if they have changed, and returns whether their content is new. Call it
    /// periodically. Blocks.
    ///
    /// The certificate and the key are replaced one after the other, so changed files are read only
    /// once two consecutive calls find them the same.
    ///
    /// # Errors
    /// [`Error`] names the file and its problem. The previous content stays in use. The files are
    /// read again when they change again, and every minute; a problem is returned once.
    pub fn refresh(&self) -> Result<bool, Error> {
        self.reload(true)
    }

    /// Does the same as [`Keyring::refresh`], but reads new files at the first check: a client that
    /// connects now may need them, and a partial update does no harm.
    pub(super) fn refresh_at_once(&self) -> Result<bool, Error> {
        self.reload(false)
    }

    fn reload(&self, must_be_stable: bool) -> Result<bool, Error> {
        let found = stamps(&self.files);
        if !self.changes.lock().should_read(found, must_be_stable) {
            return Ok(false);
        }
        let read = read_all(&self.files, &self.requirements, &self.nodes).and_then(|material| {
            let tenant_index = self.tenants.get().map(|tenants| tenants.tenant_index());
            let conflict = tenant_index.and_then(|tenant_index| tenant_index.conflict(&material));
            self.has_conflict.store(conflict.is_some(), Ordering::Relaxed);
            conflict.map_or(Ok(material), |what| Err(Error(self.conflict_text(&what))))
        });
        let is_new = self.changes.lock().note_read(read.as_ref().err());
        match read {
            Ok(material) => {
                let material = Arc::new(material);
                *self.material.lock() = material.clone();
                self.open.verify_all(&material);
                Ok(true)
            }
            Err(error) => {
                self.bad_files.fetch_add(1, Ordering::Relaxed);
                if is_new { Err(error) } else { Ok(false) }
            }
        }
    }

    /// Notes whether the content in use has a CA of `tenant_index`.
    pub(super) fn compare_with(&self, tenant_index: &TenantIndex) {
        if let Some(what) = tenant_index.conflict(&self.material())
            && !self.has_conflict.swap(true, Ordering::Relaxed)
        {
            tracing::error!("{}", self.conflict_text(&what));
        }
    }

    /// Describes the last conflict with a tenant, unless the files have been corrected since.
    pub(super) fn conflict(&self) -> Option<String> {
        let what = "a CA that is or was a tenant's (the node's log has the name)";
        self.has_conflict.load(Ordering::Relaxed).then(|| self.conflict_text(what))
    }

    fn conflict_text(&self, what: &str) -> String {
        let file = self.files.ca.as_deref().unwrap_or(Path::new("ca.crt")).display();
        format!("{file} has {what}; remove it, because such a CA cannot be one of the cluster")
    }

    /// Closes the connections with one other node on which this one has presented a certificate of
    /// its previous CA, so that they are opened again. Call it repeatedly, with a pause. Returns
    /// whether that node was the last one; `None` if there is nothing to renew.
    pub fn renew_peer(&self) -> Option<bool> {
        self.open.renew(&self.material())
    }

    /// Checks that servers with the same CAs accept our certificate, if there is one, as that of a
    /// client.
    ///
    /// # Errors
    /// [`Error`] explains why they refuse it, and leaves out the name of the file.
    pub fn verify_as_client(&self) -> Result<(), Error> {
        let material = self.material();
        let chain = material.key.as_ref().and_then(|key| key.cert.split_first());
        let Some((own, others)) = chain else { return Ok(()) };
        let verified = material.verifier.verify_client_cert(own, others, UnixTime::now());
        verified.map(drop).map_err(|error| Error(problems::of_certificate(&error)))
    }

    /// Returns the end of our certificate's validity, or of one that leads to its CA if that is
    /// earlier; seconds since 1970. `None` if there is no certificate.
    pub fn not_after_s(&self) -> Option<u64> {
        self.material().not_after_s
    }

    /// Returns the problems that did not keep the files from being used, but will make some
    /// connections fail. Each names its file and the remedy.
    pub fn warnings(&self) -> Vec<String> {
        self.material().warnings.clone()
    }

    /// Returns the number of revoked certificates; `None` if no file with lists is configured.
    pub fn revoked(&self) -> Option<usize> {
        self.files.revoked.as_ref().map(|_| self.material().revoked)
    }

    /// Returns how often changed files could not be used.
    pub fn bad_files(&self) -> u64 {
        self.bad_files.load(Ordering::Relaxed)
    }

    /// Returns the number of connections that were refused before they could be used.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Registers an open connection, which is closed when the certificate in `chain` is no longer
    /// accepted. It was verified with `material`. `dialled` is the name of the other end if that is
    /// a server.
    pub(super) fn register_connection(
        &self,
        chain: &[CertificateDer<'static>],
        dialled: Option<ServerName<'static>>,
        material: &Arc<TlsMaterial>,
        is_between_nodes: bool,
    ) -> Arc<PeerCertificate> {
        let own_ca = if is_between_nodes { material.own_ca.clone() } else { None };
        let peer = self.open.add(chain, dialled, own_ca);
        // If the files changed during the handshake, the others were verified again without this
        // one.
        let current = self.material();
        if !Arc::ptr_eq(&current, material) {
            peer.verify_again(&current);
        }
        peer
    }

    /// Whether `host` is a name under which the node advertises itself.
    pub(super) fn has_host(&self, host: &str) -> bool {
        self.requirements.hosts.iter().any(|own| own.eq_ignore_ascii_case(host))
    }

    pub(super) fn material(&self) -> Arc<TlsMaterial> {
        self.material.lock().clone()
    }
}

/// A configuration for connections, made again after the content of the files has changed.
pub(super) struct CachedConfig<T>(Mutex<(Arc<TlsMaterial>, Arc<T>)>);

impl<T> CachedConfig<T> {
    pub(super) fn new(keyring: &Keyring, make: impl Fn(&TlsMaterial) -> T) -> Self {
        let material = keyring.material();
        let made = Arc::new(make(&material));
        Self(Mutex::new((material, made)))
    }

    /// Returns the configuration, and the content that it was made of.
    pub(super) fn get(
        &self,
        keyring: &Keyring,
        make: impl Fn(&TlsMaterial) -> T,
    ) -> (Arc<TlsMaterial>, Arc<T>) {
        let material = keyring.material();
        let mut made = self.0.lock();
        if !Arc::ptr_eq(&made.0, &material) {
            *made = (material.clone(), Arc::new(make(&material)));
        }
        made.clone()
    }
}

fn read_all(
    files: &Files,
    requirements: &CertificateRequirements,
    nodes: &NodeNames,
) -> Result<TlsMaterial, Error> {
    let Some(ca) = &files.ca else {
        return Err(Error("the CA certificate (ca.crt) is missing".to_owned()));
    };
    let mut roots = RootCertStore::empty();
    let trusted = certificates(ca, "holdfast cert ca")?;
    // A bundle may contain such a CA beside the one that matters.
    let unsupported_ca = trusted.iter().find_map(|root| {
        let problem = Unsupported::of_ca(root)?;
        let name = Certificate::read(root).unwrap_or_default().user;
        Some(format!(
            "the CA {name:?} in {} {problem}; reissue the certificates that it has signed with \
             another CA, and remove it",
            ca.display()
        ))
    });
    for root in trusted {
        roots.add(root).map_err(|error| bad(ca, &problems::of_certificate(&error)))?;
    }
    let lists = match &files.revoked {
        Some(path) => {
            revocation::read(&read(path)?, &roots.roots).map_err(|reason| bad(path, &reason))?
        }
        None => Vec::new(),
    };
    let revoked = lists.iter().map(|list| list.revoked).sum();
    let unusable = |error| bad(files.revoked.as_ref().unwrap_or(ca), &revocation::unusable(&error));
    let verifier = Arc::new(Verifier::new(&roots.roots, &lists).map_err(unusable)?);
    let (key, not_after_s) = match (&files.certificate, &files.key) {
        (Some(certificate), Some(key)) => {
            let (key, not_after_s) = own([certificate, key], (requirements, nodes), &verifier)?;
            (Some(key), Some(not_after_s))
        }
        (None, None) if requirements.are_of_server() => {
            return Err(Error("a server needs a certificate and its private key".to_owned()));
        }
        (None, None) => (None, None),
        (Some(alone), None) | (None, Some(alone)) => {
            return Err(bad(
                alone,
                "cannot be used alone: specify both the certificate and its private key",
            ));
        }
    };
    let chain = key.as_ref().and_then(|key| key.cert.split_first());
    let unsupported = chain.and_then(|(own, others)| verifier.examine(own, others));
    let own_problem: Option<Arc<str>> =
        unsupported.map(|unsupported| unsupported.with_remedy(requirements.command()).into());
    let unsupported_own = files.certificate.as_ref().zip(own_problem.as_ref());
    let unsupported_own = unsupported_own.map(|(path, problem)| bad(path, problem).0);
    let warnings = unsupported_ca.into_iter().chain(unsupported_own).collect();
    let own_ca = key.as_ref().and_then(|key| issuer_of(key.cert.last()?)).map(Arc::from);
    let nodes = nodes.clone();
    Ok(TlsMaterial { key, nodes, verifier, revoked, not_after_s, own_problem, warnings, own_ca })
}

/// Reads our certificate and its key; returns them with the end of their validity.
fn own(
    [certificate, key]: [&PathBuf; 2],
    (requirements, nodes): (&CertificateRequirements, &NodeNames),
    verifier: &Verifier,
) -> Result<(Arc<CertifiedKey>, u64), Error> {
    let command = requirements.command();
    let wrong =
        |problem: &str| bad(certificate, &format!("{problem}; create a new one with `{command}`"));
    let refused = |error: rustls::Error| match problems::unsupported(&error) {
        Some(kind) => bad(certificate, &kind.with_remedy(command)),
        None => wrong(&problems::of_certificate(&error)),
    };
    let chain = certificates(certificate, command)?;
    let facts: Option<Vec<Certificate>> = chain.iter().map(|der| Certificate::read(der)).collect();
    let facts = facts.ok_or_else(|| wrong("is corrupt"))?;
    let not_after_s = facts.iter().map(|one| one.not_after_s).min().unwrap_or_default();
    let secret = secret(key, command)?;
    let certified =
        CertifiedKey::from_der(chain.clone(), secret, &provider()).map_err(|error| {
            let unsupported = chain.split_first().and_then(|(own, others)| {
                verifier.examine(own, others).or_else(|| Unsupported::of_own_key(own))
            });
            match (error, unsupported) {
                (rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch), _) => {
                    bad(key, &format!("does not match the certificate {}", certificate.display()))
                }
                (_, Some(kind)) => bad(certificate, &kind.with_remedy(command)),
                (error @ rustls::Error::InvalidCertificate(_), None) => refused(error),
                (_, None) => {
                    let problem = "is corrupt, belongs to another certificate, or is not supported \
                               (RSA needs an exponent of at least 65537, and ECDSA the public key)";
                    bad(key, &format!("{problem}; create a new one with `{command}`"))
                }
            }
        })?;
    let now = UnixTime::now();
    if not_after_s < now.as_secs() {
        return Err(wrong(&format!("expired at {}", date(not_after_s))));
    }
    if let Some(early) = facts.iter().find(|one| one.not_before_s > now.as_secs()) {
        let begin = date(early.not_before_s);
        return Err(wrong(&format!("is not valid before {begin}; check the system clocks")));
    }
    let is_node = facts.first().is_some_and(|own| nodes.include(own));
    if requirements.is_node && !is_node {
        let user = facts.first().map(|one| one.user.as_str()).unwrap_or_default();
        let problem =
            format!("belongs to {user:?} and is not a node certificate: it lacks {nodes}");
        return Err(wrong(&problem));
    }
    for host in &requirements.hosts {
        let verified = verify(&certified.cert, host, requirements.is_node, verifier);
        verified.map_err(refused)?;
    }
    // A node presents it to the others as well.
    if let Some((own, others)) = certified.cert.split_first()
        && requirements.is_node
    {
        let verified = verifier.verify_client_cert(own, others, now);
        verified.map_err(refused)?;
    }
    Ok((Arc::new(certified), not_after_s))
}

/// Verifies our certificate as a client that connects to `host` would. Clients may trust a CA that
/// this server does not know.
fn verify(
    chain: &[CertificateDer<'static>],
    host: &str,
    is_node: bool,
    verifier: &Verifier,
) -> Result<(), rustls::Error> {
    let Some((own, others)) = chain.split_first() else {
        return Err(rustls::Error::NoCertificatesPresented);
    };
    let name = server_name(host).ok_or(rustls::Error::UnsupportedNameType)?;
    match verifier.verify_server_cert(own, others, &name, &[], UnixTime::now()) {
        Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) if !is_node => {
            verify_server_name(&ParsedCertificate::try_from(own)?, &name)
        }
        verified => verified.map(drop),
    }
}

/// Returns a host as `rustls` names it: a name, or an address with or without brackets.
pub(super) fn server_name(host: &str) -> Option<ServerName<'static>> {
    let plain = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    match plain.parse::<IpAddr>() {
        Ok(address) => Some(ServerName::from(address)),
        Err(_) => ServerName::try_from(plain.to_owned()).ok(),
    }
}

fn secret(path: &Path, command: &str) -> Result<PrivateKeyDer<'static>, Error> {
    let text = read(path)?;
    PrivateKeyDer::from_pem_slice(&text).map_err(|_| {
        let problem = formats::of_key(path, &text).unwrap_or_else(|| {
            format!("contains no private key in PEM format; create a new one with `{command}`")
        });
        bad(path, &problem)
    })
}

fn certificates(path: &Path, command: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let text = read(path)?;
    let found = pem::sections(&text, "CERTIFICATE").map_err(|reason| bad(path, &reason))?;
    if found.is_empty() {
        let problem = formats::of_certificates(path, &text).unwrap_or_else(|| {
            format!("contains no certificate in PEM format; create a new one with `{command}`")
        });
        return Err(bad(path, &problem));
    }
    Ok(found)
}

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    read.map_err(|error| bad(path, &format!("cannot be read: {error}")))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(bad(path, &format!("exceeds the limit of {} MiB", FILE_BYTES_MAX >> 20)));
    }
    Ok(bytes)
}

fn bad(path: &Path, problem: &str) -> Error {
    Error(format!("{} {problem}", path.display()))
}

#[cfg(test)]
mod tests {
    use rustls::NamedGroup;

    #[test]
    fn key_exchange_prefers_x25519_and_accepts_both_nist_curves() {
        let groups: Vec<_> = super::provider().kx_groups.iter().map(|group| group.name()).collect();
        assert_eq!(groups, [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1]);
    }
}
