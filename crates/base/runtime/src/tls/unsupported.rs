//! Explains why `rustls` with `ring` cannot use a valid certificate, such as one with a P-521 key.
//!
//! The library reports many of these as a bad signature, like a certificate of another CA. This
//! module only explains: it never accepts a certificate, and never rejects one.

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, TrustAnchor, alg_id};
use x509_parser::asn1_rs::Oid;

use super::certificate::common_name;
use super::der::{SEQUENCE, VERSION, Value, Values};
use super::keyring::provider;

/// The keys whose signatures can be verified.
const KEYS: &str = "ECDSA P-256 or P-384, Ed25519, or RSA with at least 2048 bits";
/// Sizes of RSA keys whose signatures can be verified, bits.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2_048..=8_192;
/// Sizes of RSA keys that can sign, bits.
const OWN_RSA_BITS: [usize; 3] = [2_048, 3_072, 4_096];
/// Most certificates of a chain that are examined; `rustls` follows no more.
const CHAIN_MAX: usize = 7;
/// Most bytes of an object identifier, and characters of a name, that a message repeats.
const QUOTED_MAX: usize = 64;
const EXTENSIONS: u8 = 0xa3;
const OBJECT_ID: u8 = 0x06;
/// The encoding of a flag that is set.
const TRUE: &[u8] = &[0x01, 0x01, 0xff];
/// The extensions that may be critical: key usage, alternative names, basic constraints, name
/// constraints, CRL distribution points, extended key usage, and certificate timestamps.
const KNOWN_EXTENSIONS: [&str; 7] = [
    "2.5.29.15",
    "2.5.29.17",
    BASIC_CONSTRAINTS,
    "2.5.29.30",
    "2.5.29.31",
    "2.5.29.37",
    "1.3.6.1.4.1.11129.2.4.2",
];
const BASIC_CONSTRAINTS: &str = "2.5.29.19";
pub(super) const AUTHORITY_KEY_ID: &str = "2.5.29.35";
const RSA_PSS: &str = "1.2.840.113549.1.1.10";

/// The property of a certificate, or of one of its CAs, that is not supported. The text continues a
/// sentence that starts with the certificate's name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}")]
pub struct Unsupported {
    problem: String,
    /// Whether a CA has to be replaced, so that issuing the certificate again does not help.
    pub is_of_ca: bool,
}

impl Unsupported {
    /// Examines a certificate, followed by its intermediate CAs, and its CA if that is among `cas`.
    pub fn of(chain: &[CertificateDer<'_>], cas: &[CertificateDer<'_>]) -> Option<Self> {
        let (own, others) = chain.split_first()?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(cas.iter().cloned());
        Self::of_chain(own, others, &roots.roots)
    }

    /// Examines a trusted CA. Only its key matters; its version and its own signature do not.
    pub fn of_ca(certificate: &[u8]) -> Option<Self> {
        Self::of_key(certificate).map(|found| Self { is_of_ca: true, ..found })
    }

    /// Examines the key in a certificate.
    pub(super) fn of_key(certificate: &[u8]) -> Option<Self> {
        of_key(CertificateFields::of(certificate)?.key)
            .map(|problem| Self { problem, is_of_ca: false })
    }

    /// Examines the key in a certificate whose private key cannot be loaded.
    pub(super) fn of_own_key(certificate: &[u8]) -> Option<Self> {
        let bits = rsa_bits(CertificateFields::of(certificate)?.key)?;
        let problem = format!(
            "has an RSA key with {bits} bits, which is not supported for a node or a client (use \
             2048, 3072 or 4096 bits)"
        );
        (!OWN_RSA_BITS.contains(&bits)).then_some(Self { problem, is_of_ca: false })
    }

    /// Examines a certificate and the CAs above it. A problem of a CA comes first, because solving
    /// it replaces the certificate as well.
    pub(super) fn of_chain(
        own: &[u8],
        others: &[CertificateDer<'_>],
        roots: &[TrustAnchor<'_>],
    ) -> Option<Self> {
        let own = CertificateFields::of(own)?;
        let others: Vec<_> =
            others.iter().take(CHAIN_MAX).filter_map(|c| CertificateFields::of(c)).collect();
        match of_issuers(&own, &others, roots) {
            Some(problem) => Some(Self { problem, is_of_ca: true }),
            None => {
                let role = "is a CA certificate, which cannot identify a node or a user (use \
                            basicConstraints=CA:FALSE)";
                let problem = own.problem().or_else(|| own.is_ca().then(|| role.to_owned()))?;
                Some(Self { problem, is_of_ca: false })
            }
        }
    }

    /// Returns the problem with its remedy; `command` issues such a certificate.
    pub fn with_remedy(&self, command: &str) -> String {
        match self.is_of_ca {
            true => format!(
                "{self}; create a new CA with `holdfast cert ca`, and reissue the certificates"
            ),
            false => format!("{self}; create a new one with `{command}`"),
        }
    }
}

/// Returns bytes that differ between certificates of different CAs, unless these share their name
/// and their certificates lack the identifier of the signing key.
pub(super) fn issuer_of(certificate: &[u8]) -> Option<Vec<u8>> {
    let fields = CertificateFields::of(certificate)?;
    let key_id = fields.extensions().find(|(id, _)| id == AUTHORITY_KEY_ID);
    Some([fields.issuer.whole, key_id.map_or(&[][..], |(_, rest)| rest)].concat())
}

/// The fields of a certificate (RFC 5280 section 4.1), without their tags.
pub(super) struct CertificateFields<'a> {
    version: u8,
    algorithm: &'a [u8],
    pub(super) issuer: Value<'a>,
    pub(super) subject: Value<'a>,
    pub(super) key: &'a [u8],
    extensions: &'a [u8],
}

impl<'a> CertificateFields<'a> {
    pub(super) fn of(certificate: &'a [u8]) -> Option<Self> {
        let mut fields = Values(certificate).within(SEQUENCE)?.within(SEQUENCE)?.peekable();
        let version = fields.next_if(|field| field.tag == VERSION);
        let version = version.and_then(|field| field.content.last().copied()).unwrap_or(0);
        // The serial number and the validity are skipped.
        let algorithm = fields.nth(1)?.content;
        let issuer = fields.next()?;
        let subject = fields.nth(1)?;
        let key = fields.next()?.content;
        let extensions = match fields.find(|field| field.tag == EXTENSIONS) {
            Some(field) => Values(field.content).within(SEQUENCE)?.0,
            None => &[],
        };
        let version = version.saturating_add(1);
        Some(Self { version, algorithm, issuer, subject, key, extensions })
    }

    /// Returns the identifier of each extension, and the values that follow it.
    pub(super) fn extensions(&self) -> impl Iterator<Item = (String, &'a [u8])> {
        Values(self.extensions).filter_map(|extension| {
            let mut parts = Values(extension.content);
            Some((identifier(parts.next()?)?, parts.0))
        })
    }

    pub(super) fn is_ca(&self) -> bool {
        let constraints = self.extensions().find(|(id, _)| id == BASIC_CONSTRAINTS);
        let value = constraints.and_then(|(_, rest)| Values(rest).last());
        let fields = value.and_then(|value| Values(value.content).within(SEQUENCE));
        fields.is_some_and(|fields| fields.0.starts_with(TRUE))
    }

    /// Returns all that is unsupported in a certificate that is not a trusted CA.
    fn problem(&self) -> Option<String> {
        let version = (self.version != 3).then(|| {
            format!(
                "is an X.509 version {} certificate, which is not supported (use version 3, which \
                 OpenSSL writes if -extfile adds an extension)",
                self.version
            )
        });
        let mut critical = self.extensions().filter(|(_, rest)| rest.starts_with(TRUE));
        let unknown = critical.find(|(id, _)| !KNOWN_EXTENSIONS.contains(&id.as_str()));
        let unknown = unknown.map(|(id, _)| {
            format!("has the critical extension {id}, which is not supported (make it noncritical)")
        });
        let all = [version, of_key(self.key), of_signature(self.algorithm), unknown];
        let all: Vec<String> = all.into_iter().flatten().collect();
        (!all.is_empty()).then(|| all.join(", and "))
    }
}

/// Returns the first problem of the CAs above `own`.
fn of_issuers(
    own: &CertificateFields<'_>,
    others: &[CertificateFields<'_>],
    roots: &[TrustAnchor<'_>],
) -> Option<String> {
    let mut issuer = own.issuer;
    for _ in 0..CHAIN_MAX {
        let describe = |problem: String| {
            let name = common_name(issuer).unwrap_or_default();
            let name: String = name.chars().take(QUOTED_MAX).collect();
            format!("depends on the CA {name:?}, and that CA {problem}")
        };
        let mut named = roots.iter().filter(|root| *root.subject == *issuer.content).peekable();
        if named.peek().is_some() {
            return named.find_map(|root| of_key(&root.subject_public_key_info)).map(describe);
        }
        let next = others.iter().find(|other| other.subject == issuer)?;
        if next.issuer == next.subject {
            return of_key(next.key).map(describe);
        }
        if let Some(problem) = next.problem() {
            return Some(describe(problem));
        }
        issuer = next.issuer;
    }
    None
}

/// Returns the problem of a public key, given with its algorithm.
pub(super) fn of_key(key: &[u8]) -> Option<String> {
    if let Some(bits) = rsa_bits(key) {
        return (!RSA_BITS.contains(&bits)).then(|| {
            format!("has an RSA key with {bits} bits, which is not supported (use 2048 to 4096)")
        });
    }
    let mut parts = Values(key);
    let mut algorithm = parts.within(SEQUENCE)?;
    let kind = if algorithm.0 == alg_id::ED25519.as_ref() {
        return None;
    } else if [alg_id::ECDSA_P256, alg_id::ECDSA_P384].iter().any(|id| id.as_ref() == algorithm.0) {
        // The first byte counts unused bits, and the second is the form of the point.
        if parts.next()?.content.starts_with(&[0, 4]) {
            return None;
        }
        "an ECDSA key in compressed form".to_owned()
    } else {
        let id = identifier(algorithm.next()?)?;
        match (id.as_str(), algorithm.next().and_then(identifier).as_deref()) {
            ("1.2.840.10045.2.1", Some("1.3.132.0.35")) => "an ECDSA P-521 key".to_owned(),
            ("1.2.840.10045.2.1", Some("1.3.132.0.33")) => "an ECDSA P-224 key".to_owned(),
            ("1.2.840.10045.2.1", Some(curve)) => format!("an ECDSA key on the curve {curve}"),
            ("1.2.840.10045.2.1", None) => "an ECDSA key with explicit curve parameters".to_owned(),
            ("1.2.840.10040.4.1", _) => "a DSA key".to_owned(),
            ("1.3.101.113", _) => "an Ed448 key".to_owned(),
            (RSA_PSS, _) => "an RSA-PSS key".to_owned(),
            _ => format!("a key of the type {id}"),
        }
    };
    Some(format!("has {kind}, which is not supported (use {KEYS})"))
}

/// Returns the size of a public key if it is an RSA key.
fn rsa_bits(key: &[u8]) -> Option<usize> {
    let mut parts = Values(key);
    parts.within(SEQUENCE).filter(|algorithm| algorithm.0 == alg_id::RSA_ENCRYPTION.as_ref())?;
    let numbers = parts.next()?.content.strip_prefix(&[0])?;
    let modulus = Values(numbers).within(SEQUENCE)?.next()?.content;
    Some(8 * modulus.strip_prefix(&[0]).unwrap_or(modulus).len())
}

/// Returns the problem of the signature algorithm of a certificate or a revocation list.
pub(super) fn of_signature(algorithm: &[u8]) -> Option<String> {
    let all = provider().signature_verification_algorithms.all;
    if all.iter().any(|known| known.signature_alg_id().as_ref() == algorithm) {
        return None;
    }
    let id = identifier(Values(algorithm).next()?)?;
    let hashes = "use SHA-256 or SHA-384";
    let (name, instead) = match id.as_str() {
        "1.2.840.10045.4.3.4" => ("ECDSA and SHA-512", hashes),
        "1.2.840.10045.4.3.1" | "1.2.840.113549.1.1.14" => ("SHA-224", hashes),
        "1.2.840.10045.4.1" | "1.2.840.113549.1.1.5" => ("SHA-1", hashes),
        "1.2.840.113549.1.1.4" => ("MD5", hashes),
        "1.3.101.113" => ("Ed448", "use a CA with an ECDSA, Ed25519 or RSA key"),
        RSA_PSS => (
            "RSA-PSS and an unusual salt length or hash",
            "use SHA-256 and a salt of 32 bytes; in OpenSSL, -sigopt rsa_pss_saltlen:digest",
        ),
        other => (other, "use ECDSA or RSA with SHA-256, or Ed25519"),
    };
    Some(format!("is signed with {name}, which is not supported ({instead})"))
}

/// Returns an object identifier in dotted form.
fn identifier(value: Value<'_>) -> Option<String> {
    let is_short = (1..=QUOTED_MAX).contains(&value.content.len());
    (value.tag == OBJECT_ID && is_short).then(|| Oid::new(value.content.into()).to_id_string())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, CustomExtension, KeyPair};

    use super::*;

    /// The other end of a connection chooses these bytes.
    #[test]
    fn a_corrupt_certificate_causes_no_panic_and_no_long_message() {
        let mut params = CertificateParams::new(["db-1".to_owned()]).unwrap();
        let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
        extension.set_criticality(true);
        params.custom_extensions.push(extension);
        let whole = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec();
        let describe = |der: &[u8]| {
            Unsupported::of_chain(der, &[der.into()], &[]).map(|found| found.to_string())
        };
        assert!(describe(&whole).unwrap().starts_with("has the critical extension 1.2.3.4,"));
        for at in 0..whole.len() {
            assert_eq!(describe(&whole[..at]), None);
            for bit in 0..8 {
                let mut changed = whole.clone();
                changed[at] ^= 1 << bit;
                assert!(describe(&changed).unwrap_or_default().len() < 1_000);
            }
        }
    }
}
