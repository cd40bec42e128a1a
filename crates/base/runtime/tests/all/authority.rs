//! A certificate authority, and the files of those whom it knows.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SanType, SerialNumber, date_time_ymd,
};

/// Characters in a line of a PEM file.
const LINE: usize = 64;

/// An authority with a key of its own.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// Its certificate.
    pub certificate: String,
}

/// The content of a certificate.
#[derive(Clone, Debug, Default)]
pub struct Subject<'a> {
    pub user: &'a str,
    /// Host names and addresses.
    pub hosts: &'a [&'a str],
    pub is_node: bool,
    /// At most 127.
    pub serial: u8,
    /// The end of its validity, seconds since 1970; 0 = the year 4096.
    pub not_after_s: u64,
}

pub fn pem(kind: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let lines = text.as_bytes().chunks(LINE).map(String::from_utf8_lossy);
    let lines: Vec<_> = lines.collect();
    format!("-----BEGIN {kind}-----\n{}\n-----END {kind}-----\n", lines.join("\n"))
}

/// Puts a file into the place of another one, as tools that renew certificates do.
pub fn write(path: &Path, text: &(impl AsRef<[u8]> + ?Sized)) {
    let new = path.with_extension("new");
    fs::write(&new, text).unwrap();
    fs::rename(new, path).unwrap();
}

impl Authority {
    pub fn new(name: &str) -> Self {
        Self::below(None, name)
    }

    /// Returns an intermediate CA of `parent`, or a root.
    pub fn below(parent: Option<&Self>, name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().unwrap();
        let signed = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        let certificate = pem("CERTIFICATE", signed.unwrap().der());
        Self { issuer: Issuer::new(params, key), certificate }
    }

    /// Returns a certificate and its key.
    pub fn sign(&self, subject: &Subject<'_>) -> [String; 2] {
        self.sign_changed(subject, |_| ())
    }

    /// Does the same as [`Authority::sign`], after a change of the content.
    pub fn sign_changed(
        &self,
        subject: &Subject<'_>,
        change: impl FnOnce(&mut CertificateParams),
    ) -> [String; 2] {
        let hosts: Vec<String> = subject.hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(DnType::CommonName, subject.user);
        params.serial_number = Some(SerialNumber::from_slice(&[subject.serial]));
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if subject.is_node {
            let uri = SanType::URI("holdfast://node".try_into().unwrap());
            params.subject_alt_names.push(uri);
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        if subject.not_after_s > 0 {
            params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(subject.not_after_s);
        }
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        [pem("CERTIFICATE", certificate.der()), pem("PRIVATE KEY", key.serialized_der())]
    }

    /// Writes the files of a node, also for a user, and returns their folder.
    pub fn fill(&self, folder: &Path, subject: &Subject<'_>) -> PathBuf {
        fs::create_dir_all(folder).unwrap();
        let [certificate, key] = self.sign(subject);
        write(&folder.join("ca.crt"), &self.certificate);
        write(&folder.join("node.crt"), &certificate);
        write(&folder.join("node.key"), &key);
        folder.to_owned()
    }

    /// Returns the list of the certificates that it has revoked.
    pub fn revoke(&self, serials: &[u8]) -> String {
        pem("X509 CRL", &self.list(1, serials))
    }

    /// Returns the same in DER, as the list with this number.
    pub fn list(&self, number: u8, serials: &[u8]) -> Vec<u8> {
        let revocation_time = date_time_ymd(2026, 1, 1);
        let revoked = serials.iter().map(|serial| RevokedCertParams {
            serial_number: SerialNumber::from_slice(&[*serial]),
            revocation_time,
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: revocation_time,
            next_update: date_time_ymd(2049, 1, 1),
            crl_number: SerialNumber::from_slice(&[number]),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap().der().to_vec()
    }
}
