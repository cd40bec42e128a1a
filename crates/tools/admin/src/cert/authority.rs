//! The certificate authority (CA) of a cluster: creating or loading it, and issuing the
//! certificates of nodes and users.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use holdfast_runtime::tls::{NODE_URI, Unsupported, date};
use holdfast_terminal::exit::refused;
use holdfast_terminal::output::word;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SigningKey,
    date_time_ymd,
};
use rustls_pki_types::DnsName;

use crate::cert::files::{self, ELSEWHERE};
use crate::cert::issuer::{self, Name};

/// Seconds per day.
pub const DAY_S: u64 = 86_400;
/// Name of the file with the CA certificates that nodes and clients trust.
pub const CA: &str = "ca.crt";
/// Name of the file with the CA's private key.
pub const CA_KEY: &str = "ca.key";
/// Names under which every node is reached on its own machine.
pub const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A new certificate and its private key, in PEM format.
pub struct Pair {
    pub certificate: String,
    pub key: String,
    /// The expiry time, in seconds since the Unix epoch.
    pub end_s: u64,
}

impl Pair {
    fn new(certificate: &[u8], key: &KeyPair, end_s: u64) -> Self {
        let certificate = files::pem("CERTIFICATE", certificate);
        Self { certificate, key: files::pem("PRIVATE KEY", key.serialized_der()), end_s }
    }
}

/// Returns the seconds since the Unix epoch.
pub fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Returns certificate parameters without key usages. Validity starts a day ago, to allow for clock
/// skew.
fn blank(name: &str, end_s: u64) -> CertificateParams {
    let at = |second| date_time_ymd(1970, 1, 1) + Duration::from_secs(second);
    let mut blank = CertificateParams::default();
    blank.distinguished_name = DistinguishedName::new();
    blank.distinguished_name.push(DnType::CommonName, name);
    blank.not_before = at(now_s().saturating_sub(DAY_S));
    blank.not_after = at(end_s);
    blank
}

/// Returns the name of a new CA with this key. It includes part of the key identifier, so that TLS
/// libraries can distinguish an old CA from a new one while both are trusted.
fn name_of(key: &KeyPair) -> String {
    let id = CertificateParams::default().key_identifier(key);
    let id: String = id.iter().take(4).map(|byte| format!("{byte:02x}")).collect();
    format!("Holdfast CA {id}")
}

/// Creates a self-signed CA that is valid for `days`.
///
/// # Errors
/// The system has no random numbers.
pub fn create_ca(days: u32) -> Result<Pair> {
    let end_s = now_s() + u64::from(days) * DAY_S;
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut authority = blank(&name_of(&key), end_s);
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(Pair::new(authority.self_signed(&key)?.der(), &key, end_s))
}

/// A CA with its private key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// Its subject name, exactly as it is encoded in its certificate.
    name: Name,
    /// The expiry time, in seconds since the Unix epoch.
    pub end_s: u64,
    /// The PEM bundle of all trusted CAs, for nodes and clients.
    pub trusted: String,
}

impl Authority {
    /// Loads the CA in `folder`. Another tool may have created it.
    ///
    /// # Errors
    /// Its files are missing or corrupt, it has expired, or its key type is unsupported. The
    /// message gives the file and the remedy.
    pub fn open(folder: &Path) -> Result<Self> {
        let path = folder.join(CA);
        let key_path = folder.join(CA_KEY);
        let unusable = |problem: &str| {
            let force = if path.exists() { " --force" } else { "" };
            let path = path.display();
            let folder = word(folder.display());
            let command = format!("`holdfast cert ca --dir {folder}{force}`");
            let problem = files::with_remedy(problem, &format!("run {command} to create a CA"));
            refused(format!("{path} {problem}"))
        };
        let key_unusable = |problem: &str| refused(format!("{} {problem}", key_path.display()));
        // If the key exists, do not suggest a new CA: that would overwrite the only copy of the
        // key, while the certificate can be restored from any node.
        let trusted = files::read(&path).map_err(|problem| match key_path.exists() {
            true => {
                let remedy = "restore it from the directory of a node or user";
                refused(format!("{} {}", path.display(), files::with_remedy(&problem, remedy)))
            }
            false => unusable(&problem),
        })?;
        let unsupported: Option<Vec<_>> =
            trusted.iter().map(|(_, der)| Unsupported::of_ca(der)).collect();
        if let Some(problem) = unsupported.as_ref().and_then(|all| all.first()) {
            return Err(unusable(&problem.to_string()));
        }
        let key = files::key(&key_path).map_err(|problem| key_unusable(&problem))?;
        let Some(found) = Self::of(&trusted, key) else {
            let path = path.display();
            return Err(key_unusable(&format!(
                "does not match any certificate in {path}; {ELSEWHERE}"
            )));
        };
        if found.end_s <= now_s() {
            return Err(unusable(&format!("expired at {}", date(found.end_s))));
        }
        Ok(found)
    }

    /// Returns the CA among `trusted` that `key` belongs to. It may have expired.
    pub fn of(trusted: &[files::ParsedCertificate], key: KeyPair) -> Option<Self> {
        let public_key = key.public_key_raw();
        let named = |(one, der): &files::ParsedCertificate| {
            Some((one.not_after_s, Name::read(der, public_key)?))
        };
        let (end_s, name) = trusted.iter().find_map(named)?;
        let mut parameters = CertificateParams::default();
        if let Some(id) = &name.key_id {
            parameters.key_identifier_method = KeyIdMethod::PreSpecified(id.clone());
        }
        let trusted = files::bundle(trusted);
        Some(Self { issuer: Issuer::new(parameters, key), name, end_s, trusted })
    }

    /// Issues a server-only certificate for `addresses`. It cannot authenticate a node or a client.
    ///
    /// # Errors
    /// One of them is neither a host name nor an IP address.
    pub fn server(&self, name: &str, addresses: &[String], days: u32) -> Result<Pair> {
        let end_s = self.end_s(days);
        let mut server = blank(name, end_s);
        server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        server.subject_alt_names =
            addresses.iter().map(|address| server_name(address)).collect::<Result<_>>()?;
        self.sign(server, end_s)
    }

    /// Issues the certificate of a node that others reach at `addresses`.
    ///
    /// # Errors
    /// One of them is neither a host name nor an IP address.
    pub fn node(&self, name: &str, addresses: &[String], days: u32) -> Result<Pair> {
        let end_s = self.end_s(days);
        let mut node = blank(name, end_s);
        node.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        node.subject_alt_names.push(SanType::URI(NODE_URI.try_into()?));
        for address in addresses.iter().map(String::as_str).chain(LOCAL_NAMES) {
            let name = server_name(address)?;
            if !node.subject_alt_names.contains(&name) {
                node.subject_alt_names.push(name);
            }
        }
        self.sign(node, end_s)
    }

    /// Issues the client certificate of a user.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn client(&self, user: &str, days: u32) -> Result<Pair> {
        let end_s = self.end_s(days);
        let mut client = blank(user, end_s);
        client.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(client, end_s)
    }

    /// Returns the expiry time of a certificate for `days`, capped at that of the CA.
    fn end_s(&self, days: u32) -> u64 {
        (now_s() + u64::from(days) * DAY_S).min(self.end_s)
    }

    fn sign(&self, mut parameters: CertificateParams, end_s: u64) -> Result<Pair> {
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.use_authority_key_identifier_extension = self.name.key_id.is_some();
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let made = parameters.signed_by(&key, &self.issuer)?;
        let (content, algorithm) =
            self.name.put_into(made.der()).context("the generated certificate is malformed")?;
        let signature = self.issuer.key().sign(&content)?;
        Ok(Pair::new(&issuer::signed(&content, &algorithm, &signature), &key, end_s))
    }
}

/// Converts a host name or IP address, with an optional port, to a subject alternative name.
fn server_name(address: &str) -> Result<SanType> {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    // The last group of an IPv6 address is not a port.
    let has_port = port.parse::<u16>().is_ok() && (!host.contains(':') || host.ends_with(']'));
    let host = if has_port { host } else { address };
    let host = host.trim_start_matches('[').trim_end_matches([']', '.']);
    match host.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => {
            return Err(refused(format!(
                "clients cannot connect to {address}; give an address at which they can reach \
                 the node"
            )));
        }
        Ok(ip) => return Ok(SanType::IpAddress(ip)),
        Err(_) => {}
    }
    // A wildcard matches one DNS label.
    if DnsName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_err() {
        return Err(refused(format!("{address:?} is neither a host name nor an IP address")));
    }
    Ok(SanType::DnsName(host.try_into()?))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use holdfast_runtime::tls::{CertificateRequirements, Files, Keyring};
    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject;

    use super::*;

    #[test]
    fn servers_are_named_as_clients_dial_them() {
        let dns = |name: &str| SanType::DnsName(name.try_into().unwrap());
        let ip = |address: &str| SanType::IpAddress(address.parse().unwrap());
        for (given, expected) in [
            ("10.0.0.1", ip("10.0.0.1")),
            ("10.0.0.1:7401", ip("10.0.0.1")),
            ("fd00::7", ip("fd00::7")),
            ("[fd00::7]", ip("fd00::7")),
            ("[fd00::7]:7401", ip("fd00::7")),
            ("node-1.example.org.:7401", dns("node-1.example.org")),
            ("*.example.org", dns("*.example.org")),
        ] {
            assert_eq!(server_name(given).unwrap(), expected, "{given}");
        }
        for bad in ["", "a b", "*", "a.*.org", "::", "0.0.0.0:7401", "https://a"] {
            assert!(server_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn no_certificate_outlives_its_authority() {
        let dir = tempfile::tempdir().unwrap();
        let new = create_ca(10).unwrap();
        let end_s = new.end_s;
        let texts = [(CA, new.certificate), (CA_KEY, new.key)];
        files::write(dir.path(), &texts, false).unwrap();
        let authority = Authority::open(dir.path()).unwrap();
        assert!(authority.client("ann", 5).unwrap().end_s < end_s);
        let longest = authority.node("n1", &["a".to_owned()], 365).unwrap();
        assert_eq!(longest.end_s, end_s);
        files::write(dir.path(), &[("node.crt", longest.certificate)], false).unwrap();
        let (facts, _) = &files::read(&dir.path().join("node.crt")).unwrap()[0];
        assert!(facts.is_node() && facts.not_after_s == end_s, "{facts:?}");
        assert_eq!(facts.names, ["a", "localhost", "127.0.0.1", "::1"]);
    }
    /// A CA from `openssl`. Its name repeats a part, and its parts differ in their types.
    const OTHER: &str = "-----BEGIN CERTIFICATE-----
MIIBnDCCAUOgAwIBAgIBBzAKBggqhkjOPQQDAjA9MRMwEQYKCZImiZPyLGQBGRYD
b3JnMRcwFQYKCZImiZPyLGQBGRYHZXhhbXBsZTENMAsGA1UEAxMEUm9vdDAgFw0y
MDAxMDEwMDAwMDBaGA8yMDk5MDEwMTAwMDAwMFowPTETMBEGCgmSJomT8ixkARkW
A29yZzEXMBUGCgmSJomT8ixkARkWB2V4YW1wbGUxDTALBgNVBAMTBFJvb3QwWTAT
BgcqhkjOPQIBBggqhkjOPQMBBwNCAARvpT8S22kQoenVmmjTRcvH0yVugNdetDOy
SZQJ5qCZD+wQ8/Itc5C0i11Nc+9D9O5GtndjywZIvKaM82mig9o+ozIwMDAPBgNV
HRMBAf8EBTADAQH/MB0GA1UdDgQWBBTNJIYO40qy6SU8x0EzKBtrhYMONDAKBggq
hkjOPQQDAgNHADBEAiAksBTxwC3848x5kZBkQPFwqc3w9psg8mJd9KuQdMaMOwIg
OQqS7A4PSYhFVQKOXTMu7iUqDaKr0tUHH7dI5U6+tUk=
-----END CERTIFICATE-----
";
    const OTHER_KEY: &str = "-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgV5KaTx5Ycd9g/P1V
fFC+nnM4rvha5KC9hKktZSSfIIihRANCAARvpT8S22kQoenVmmjTRcvH0yVugNde
tDOySZQJ5qCZD+wQ8/Itc5C0i11Nc+9D9O5GtndjywZIvKaM82mig9o+
-----END PRIVATE KEY-----
";

    #[test]
    fn an_authority_of_another_program_signs_too() {
        let dir = tempfile::tempdir().unwrap();
        // Another CA may precede it.
        let trusted = create_ca(10).unwrap().certificate + OTHER;
        let texts = [(CA, trusted), (CA_KEY, OTHER_KEY.to_owned())];
        files::write(dir.path(), &texts, false).unwrap();
        let authority = Authority::open(dir.path()).unwrap();
        let node = authority.node("n1", &["10.0.0.1".to_owned()], 5).unwrap();
        let texts = [("node.crt", node.certificate), ("node.key", node.key)];
        files::write(dir.path(), &texts, false).unwrap();
        let demands = CertificateRequirements { hosts: vec!["10.0.0.1".to_owned()], is_node: true };
        let keyring = Keyring::load(Files::of_node(dir.path()), demands).unwrap();
        assert_eq!(keyring.verify_as_client(), Ok(()));
        let made = fs::read(dir.path().join("node.crt")).unwrap();
        let made = CertificateDer::from_pem_slice(&made).unwrap();
        let has = |part: &[u8]| made.windows(part.len()).any(|bytes| bytes == part);
        assert!(has(authority.name.key_id.as_ref().unwrap()), "it names the key that signed it");
    }
}
