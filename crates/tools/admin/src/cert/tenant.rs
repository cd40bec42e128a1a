//! The certificates of a tenant: those that its owner supplies, and those that are created for it.
//! A tenant is an etcd keyspace with its own CA, whose certificates give access to nothing else.
//!
//! Every file is parsed and encoded again, so a public field never gets a private key that was in
//! the same file, whatever the encoding of that file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use holdfast_model::setting;
use holdfast_runtime::tls::pem::sections;
use holdfast_runtime::tls::{check_lists, date, formats};
use holdfast_terminal::exit::{Exit, refused};
use holdfast_terminal::files::{can_be_read_again, read_exactly};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateRevocationListDer, PrivateKeyDer};

use crate::cert::authority::{self, Authority, CA, CA_KEY};
use crate::cert::files::{self, FILE_BYTES_MAX, ParsedCertificate};
use crate::cert::{CA_DAYS, DAYS, NAME_BYTES_MAX, ROOT, issuer};

pub use crate::cert::authority::Pair;

const CLIENT: &str = "client.crt";
const CLIENT_KEY: &str = "client.key";

/// The content of a file with certificates, a key or revocation lists.
pub struct PemFile {
    path: PathBuf,
    text: Vec<u8>,
    /// Whether the file has exactly `text`.
    is_verbatim: bool,
}

/// The directory with the CA and the client certificate that are created for a tenant.
pub struct Directory {
    path: PathBuf,
    pub signer: Signer,
    /// The files that are not written yet.
    unsaved: Vec<(&'static str, String)>,
}

/// A tenant's CA with its key.
pub struct Signer(Authority);

impl PemFile {
    /// Reads a file or a pipe, in UTF-8 or UTF-16, with any line endings.
    ///
    /// # Errors
    /// It cannot be read, or exceeds 1 MiB.
    pub fn read(path: &Path) -> Result<Self> {
        let raw = read_exactly(path, FILE_BYTES_MAX).map_err(|error| {
            refused(format!("{} cannot be read: {}", path.display(), files::cause(&error)))
        })?;
        // Files that were concatenated have a byte order mark each.
        let text = setting::decode(&raw).map(|text| text.replace('\u{feff}', "").into_bytes());
        let is_verbatim = text.as_ref().map_or(true, |text| *text == raw);
        Ok(Self { path: path.to_owned(), text: text.unwrap_or(raw), is_verbatim })
    }

    /// Returns only the certificates.
    ///
    /// # Errors
    /// There is none, or one is corrupt.
    pub fn certificates(&self) -> Result<String> {
        let found = files::certificates_in(&self.path, &self.text);
        Ok(files::bundle(&found.map_err(|problem| self.refusal(&problem))?))
    }

    /// Does the same as [`PemFile::certificates`] for the chain of a server.
    ///
    /// # Errors
    /// Also if clients would reject the first certificate for its usage.
    pub fn server_chain(&self) -> Result<String> {
        let found = files::certificates_in(&self.path, &self.text).unwrap_or_default();
        let is_for_servers = found.first().and_then(|(_, der)| {
            let (_, own) = x509_parser::parse_x509_certificate(der).ok()?;
            Some(own.extended_key_usage().ok()??.value.server_auth)
        });
        if is_for_servers == Some(false) {
            let problem = "lacks the extended key usage for servers; pass a server certificate";
            return Err(self.refusal(problem));
        }
        self.certificates()
    }

    /// Whether it has a private key, even one that cannot be used.
    pub fn has_key(&self) -> bool {
        let label = b"PRIVATE KEY-----";
        self.text.windows(label.len()).any(|at| at == label)
    }

    /// Returns only the private key.
    ///
    /// # Errors
    /// There is none, or it is encrypted.
    pub fn key(&self) -> Result<String> {
        // The parser's error would quote the file.
        let key = PrivateKeyDer::from_pem_slice(&self.text).map_err(|_| {
            let other = formats::of_key(&self.path, &self.text);
            self.refusal(other.as_deref().unwrap_or("contains no private key in PEM format"))
        })?;
        let label = match key {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            _ => "PRIVATE KEY",
        };
        Ok(files::pem(label, key.secret_der()))
    }

    /// Returns only the revocation lists. A blank file has none.
    ///
    /// # Errors
    /// It has other content instead, or a list is corrupt.
    pub fn revocation_lists(&self) -> Result<Vec<u8>> {
        check_lists(&self.text).map_err(|problem| self.refusal(&problem))?;
        let lists = sections::<CertificateRevocationListDer<'_>>(&self.text, "X509 CRL");
        Ok(match lists.unwrap_or_default().as_slice() {
            // The check accepts a file in DER format only if it has nothing but lists.
            [] if !self.text.trim_ascii().is_empty() => self.text.clone(),
            lists => {
                lists.iter().flat_map(|der| files::pem("X509 CRL", der).into_bytes()).collect()
            }
        })
    }

    /// Whether it has the CA of a certificate in `chain`.
    pub fn has_issuer_of(&self, chain: &[u8]) -> bool {
        has_issuer(&self.text, chain)
    }

    /// Returns its path, so that client programs can read the certificates from it.
    ///
    /// # Errors
    /// It contains a private key, is not plain UTF-8, or can be read only once.
    pub fn for_clients(&self) -> Result<&Path> {
        let obstacles = [
            (self.has_key(), "contains a private key"),
            (!self.is_verbatim, "has a byte order mark or is not in UTF-8"),
            (!can_be_read_again(&self.path), "can be read only once"),
        ];
        match obstacles.iter().find(|(applies, _)| *applies) {
            Some((_, obstacle)) => Err(self.refusal(obstacle)),
            None => Ok(&self.path),
        }
    }

    fn refusal(&self, problem: &str) -> anyhow::Error {
        refused(format!("{} {problem}", self.path.display()))
    }
}

impl Signer {
    /// Finds the CA of `key` among the certificates in `bundle`.
    ///
    /// # Errors
    /// The key cannot sign, belongs to none of them, or its CA has expired.
    pub fn new(bundle: &[u8], key: &PemFile) -> Result<Self> {
        let pair = files::key_in(&key.path, &key.text).map_err(|problem| key.refusal(&problem))?;
        let trusted = files::certificates_in(Path::new(CA), bundle).unwrap_or_default();
        let found = Authority::of(&trusted, pair).ok_or_else(|| {
            key.refusal("is not the key of a CA of the tenant; pass its CA as --client-ca")
        })?;
        if found.end_s <= authority::now_s() {
            let end = date(found.end_s);
            return Err(key.refusal(&format!("is the key of a CA that expired at {end}")));
        }
        Ok(Self(found))
    }

    /// Returns the certificates of all CAs of the tenant.
    pub fn bundle(&self) -> &str {
        &self.0.trusted
    }

    /// Issues the certificate that nodes present for `tenant` under `names`.
    ///
    /// # Errors
    /// A name is malformed.
    pub fn server(&self, tenant: &str, names: &[String], days: Option<u32>) -> Result<Pair> {
        self.0.server(&format!("{tenant:.NAME_BYTES_MAX$}"), names, days.unwrap_or(DAYS))
    }
}

impl Directory {
    /// Uses the credentials in `path`, and creates the missing ones in memory.
    ///
    /// # Errors
    /// The directory has files that do not belong together, or cannot take the missing ones.
    pub fn prepare(path: &Path, days: Option<u32>) -> Result<Self> {
        let names = [CA_KEY, CA, CLIENT_KEY, CLIENT];
        let exists = |name: &&str| path.join(name).symlink_metadata().is_ok();
        let found: Vec<&str> = names.into_iter().filter(exists).collect();
        let unusable = |problem: String| {
            let path = path.display();
            refused(format!("{path} {problem}; move the files away, or choose another --dir"))
        };
        if ![&[], &names[..2], &names].contains(&found.as_slice()) {
            return Err(unusable(format!("has incomplete credentials ({})", found.join(", "))));
        }
        let read = |name| PemFile::read(&path.join(name));
        let mut unsaved = Vec::new();
        let signer = if found.is_empty() {
            let Pair { certificate, key, .. } =
                authority::create_ca(CA_DAYS.max(days.unwrap_or(0)))?;
            unsaved.extend([(CA_KEY, key.clone()), (CA, certificate.clone())]);
            let key = PemFile { path: path.join(CA_KEY), text: key.into(), is_verbatim: true };
            Signer::new(certificate.as_bytes(), &key)?
        } else {
            Signer(Authority::open(path)?)
        };
        if !found.contains(&CLIENT) {
            files::check_writable(path)?;
            let Pair { certificate, key, .. } = signer.0.client(ROOT, days.unwrap_or(DAYS))?;
            unsaved.extend([(CLIENT_KEY, key), (CLIENT, certificate)]);
        } else if !read(CA)?.has_issuer_of(&read(CLIENT)?.text) {
            return Err(unusable(format!("has a {CLIENT} that was not issued by its {CA}")));
        }
        Ok(Self { path: path.to_owned(), signer, unsaved })
    }

    /// Whether the CA was in the directory already.
    pub fn had_ca(&self) -> bool {
        self.unsaved.iter().all(|(name, _)| *name != CA)
    }

    /// Returns the paths of the CA certificate, the client certificate and its key.
    pub fn client_files(&self) -> [PathBuf; 3] {
        [CA, CLIENT, CLIENT_KEY].map(|name| self.path.join(name))
    }

    /// Returns the expiry of the saved client certificate, in seconds since the Unix epoch.
    pub fn client_end_s(&self) -> Option<u64> {
        Some(files::read(&self.path.join(CLIENT)).ok()?.first()?.0.not_after_s)
    }

    /// Whether one of `lists`, in PEM or DER format, revokes the saved client certificate.
    pub fn is_client_revoked(&self, lists: &[u8]) -> bool {
        let chain = files::read(&self.path.join(CLIENT)).unwrap_or_default();
        let client = chain.first().map(|(_, der)| x509_parser::parse_x509_certificate(der));
        let Some(Ok((_, client))) = client else { return false };
        let serials = revoked(lists).remove(client.issuer().as_raw());
        serials.is_some_and(|serials| serials.contains(&client.serial.to_bytes_be()))
    }

    /// Writes the missing files durably. It never replaces one.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn save(&mut self) -> Result<()> {
        let taken = format!("another command has written credentials to {}", self.path.display());
        let written = files::write(&self.path, &self.unsaved, false);
        written.map_err(|error| match Exit::from(&error) {
            Exit::Usage => refused(taken),
            _ => error,
        })?;
        self.unsaved.clear();
        let synced = std::fs::File::open(&self.path).and_then(|directory| directory.sync_all());
        synced.with_context(|| format!("cannot sync {}", self.path.display()))
    }
}

/// Whether `bundle` has the CA of a certificate in `chain`.
pub fn has_issuer(bundle: &[u8], chain: &[u8]) -> bool {
    let parsed = |text| files::certificates_in(Path::new(CA), text).unwrap_or_default();
    let own = parsed(bundle);
    let is_issued = |(_, der): &ParsedCertificate| own.iter().any(|(_, ca)| issuer::names(der, ca));
    parsed(chain).iter().any(is_issued)
}

/// Counts the certificates that the lists `before` revoke, and their CA's list `after` does not.
pub fn readmitted(before: &[u8], after: &[u8]) -> usize {
    let after = revoked(after);
    let lacking = |(ca, serials): (Vec<u8>, BTreeSet<Vec<u8>>)| {
        after.get(&ca).map_or(0, |kept| serials.difference(kept).count())
    };
    revoked(before).into_iter().map(lacking).sum()
}

/// Returns the serial numbers in `lists`, in PEM or DER format, by the name of their CA.
fn revoked(lists: &[u8]) -> BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>> {
    let found = sections::<CertificateRevocationListDer<'_>>(lists, "X509 CRL");
    let decoded: Vec<u8> = found.iter().flatten().flat_map(|der| der.to_vec()).collect();
    let mut rest = if decoded.is_empty() { lists } else { &decoded };
    let mut all = BTreeMap::<_, BTreeSet<_>>::new();
    while let Ok((next, list)) = x509_parser::parse_x509_crl(rest) {
        let serials = list.iter_revoked_certificates().map(|one| one.serial().to_bytes_be());
        all.entry(list.issuer().as_raw().to_vec()).or_default().extend(serials);
        rest = next;
    }
    all
}
