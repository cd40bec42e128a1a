//! Certificate revocation lists (CRL, RFC 5280 section 5): reading them, and choosing the newest of
//! each CA.
//!
//! `rustls` decides whether a certificate is on a list. This module reads what is needed to give it
//! the right lists:
//!
//! ```text
//! list     { content  algorithm  signature }
//! content  { version  algorithm  issuer  this update  next update  { entry … }?
//!            [0] { { oid  critical?  extension } … } }
//! ```

use std::cmp::Reverse;
use std::collections::BTreeSet;

use rustls::CertRevocationListError;
use rustls::pki_types::{CertificateRevocationListDer, TrustAnchor};
use rustls::server::VerifierBuilderError;
use x509_parser::prelude::{ASN1Time, FromDer};

use super::certificate::seconds;
use super::der::{SEQUENCE, Value, Values};
use super::keyring::provider;
use super::{pem, unsupported};

/// Most padding in a file in PEM format, bytes. Every list is longer, so none fits into it.
const PADDING_BYTES_MAX: usize = 128;
const INTEGER: u8 = 0x02;
const EXTENSIONS: u8 = 0xa0;
/// The beginning of the remedy for a list of an unsupported kind.
const REGENERATE: &str = "generate it again with `openssl ca -gencrl -md sha256`";
/// The OID of the extension `cRLNumber`, 2.5.29.20.
const NUMBER: &[u8] = &[0x55, 0x1d, 0x14];
/// The OID of `issuingDistributionPoint`, 2.5.29.28.
const DISTRIBUTION_POINT: &[u8] = &[0x55, 0x1d, 0x1c];
/// The OID of `authorityKeyIdentifier`, 2.5.29.35.
const KEY_IDENTIFIER: &[u8] = &[0x55, 0x1d, 0x23];

/// The newest list of one CA, or of one part of its certificates.
#[derive(Debug)]
pub(super) struct RevocationList {
    pub(super) der: CertificateRevocationListDer<'static>,
    /// The name of its CA.
    pub(super) issuer: Vec<u8>,
    /// Distinguishes CAs of one name: the public key of a root CA. The key of an intermediate CA is
    /// not known before a handshake, so this is the identifier in the list, if it has one.
    pub(super) key: Vec<u8>,
    /// The number of certificates that it revokes.
    pub(super) revoked: usize,
}

/// The fields of a list.
struct CrlFields<'a> {
    whole: &'a [u8],
    signed: &'a [u8],
    algorithm: &'a [u8],
    signature: &'a [u8],
    issuer: &'a [u8],
    issued_s: u64,
    revoked: usize,
    extensions: &'a [u8],
}

/// Returns the lists in a file that count, the newest first. The file is blank, or has lists in PEM
/// or in DER.
///
/// # Errors
/// The problem, as a sentence without the name of the file.
pub(super) fn read(file: &[u8], roots: &[TrustAnchor<'_>]) -> Result<Vec<RevocationList>, String> {
    let encoded = split(file)?;
    let all: Option<Vec<CrlFields<'_>>> = encoded.iter().map(|der| CrlFields::of(der)).collect();
    let mut all = all.ok_or("is corrupt, or contains something that is not a revocation list")?;
    all.sort_by_key(|list| Reverse(list.recency()));
    let mut seen = BTreeSet::new();
    let mut lists = Vec::new();
    for list in &all {
        let key = list.key(roots)?;
        if seen.insert((list.issuer, key, list.extension(DISTRIBUTION_POINT))) {
            list.check_version()?;
            lists.push(RevocationList {
                der: list.whole.to_vec().into(),
                issuer: list.issuer.to_vec(),
                key: key.to_vec(),
                revoked: list.revoked,
            });
        }
    }
    Ok(lists)
}

/// Checks that the revocation lists in a file are of a supported kind, without knowing their CAs.
///
/// # Errors
/// The problem, as a sentence without the name of the file.
pub fn check_lists(file: &[u8]) -> Result<(), String> {
    let lists = read(file, &[])?;
    lists
        .iter()
        .filter_map(|list| CrlFields::of(&list.der))
        .try_for_each(|list| list.check_algorithm())
}

/// Describes why `rustls` rejects the lists of a file.
pub(super) fn unusable(error: &VerifierBuilderError) -> String {
    let VerifierBuilderError::InvalidCrl(problem) = error else {
        return format!("cannot be used: {error}");
    };
    let kind = match problem {
        CertRevocationListError::UnsupportedDeltaCrl => "a delta CRL",
        CertRevocationListError::UnsupportedIndirectCrl => "an indirect CRL",
        CertRevocationListError::UnsupportedCriticalExtension => {
            "a list with an unknown critical extension"
        }
        _ => {
            return format!(
                "has a list that is corrupt or lacks the field nextUpdate; {REGENERATE}"
            );
        }
    };
    format!("has {kind}, which is not supported; {REGENERATE}, without crl_extensions")
}

/// Returns the encoded lists in a file.
fn split(file: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    let mut rest = Values(file);
    let in_der: Vec<_> = rest.by_ref().map(|value| value.whole).collect();
    let is_der = in_der.first().is_some_and(|first| CrlFields::of(first).is_some());
    if is_der && rest.0.trim_ascii().is_empty() {
        return Ok(in_der.into_iter().map(|der| der.to_vec().into()).collect());
    }
    let lists = pem::sections(file, "X509 CRL")?;
    if lists.is_empty() && !file.trim_ascii().is_empty() {
        let problem = "is not a complete revocation list in PEM or DER format; to revoke nothing, \
                       leave the file empty";
        return Err(problem.to_owned());
    }
    // A power failure can leave zeros in place of a list that was appended.
    if file.iter().filter(|byte| pem::is_padding(**byte)).count() > PADDING_BYTES_MAX {
        return Err(format!(
            "has more than {PADDING_BYTES_MAX} NUL or Ctrl-Z bytes, so a list may be missing; \
             write the file again"
        ));
    }
    Ok(lists)
}

impl<'a> CrlFields<'a> {
    /// Reads a list; `None` if it is malformed, or something else.
    fn of(whole: &'a [u8]) -> Option<Self> {
        let mut parts = Values(whole).within(SEQUENCE)?;
        let signed = parts.next()?;
        let algorithm = parts.within(SEQUENCE)?.0;
        let signature = bits(parts.next()?)?;
        let mut content = Values(signed.content).peekable();
        content.next_if(|version| version.tag == INTEGER);
        content.next_if(|algorithm| algorithm.tag == SEQUENCE)?;
        let issuer = content.next_if(|issuer| issuer.tag == SEQUENCE)?.content;
        let issued_s = seconds(ASN1Time::from_der(content.next()?.whole).ok()?.1);
        let rest: Vec<Value<'a>> = content.collect();
        let field = |tag| rest.iter().find(|field| field.tag == tag).map(|field| field.content);
        let revoked = Values(field(SEQUENCE).unwrap_or_default()).count();
        let extensions = match field(EXTENSIONS) {
            Some(extensions) => Values(extensions).within(SEQUENCE)?.0,
            None => &[],
        };
        let signed = signed.whole;
        Some(Self { whole, signed, algorithm, signature, issuer, issued_s, revoked, extensions })
    }

    /// Checks that the list has extensions. Version 1 has none, and `rustls` needs at least one.
    fn check_version(&self) -> Result<(), String> {
        if self.extensions.is_empty() {
            return Err(format!(
                "has a list of version 1 or without a CRL number, which is not supported; set \
                 crlnumber in the configuration of the CA, and {REGENERATE}"
            ));
        }
        Ok(())
    }

    fn check_algorithm(&self) -> Result<(), String> {
        let problem = unsupported::of_signature(self.algorithm);
        problem.map_or(Ok(()), |problem| Err(format!("has a list that {problem}; {REGENERATE}")))
    }

    /// Returns the value of an extension; empty if the list does not have it.
    fn extension(&self, id: &[u8]) -> &'a [u8] {
        let found = Values(self.extensions).find_map(|extension| {
            let mut parts = Values(extension.content);
            parts.next().filter(|name| name.content == id).and(parts.last())
        });
        found.map(|value| value.content).unwrap_or_default()
    }

    /// Returns a value that is greater for a newer list of the same CA. In DER, the order of
    /// integers that are not negative is that of their encodings.
    fn recency(&self) -> (&'a [u8], u64, usize) {
        (self.extension(NUMBER), self.issued_s, self.revoked)
    }

    /// Returns [`RevocationList::key`].
    fn key<'k>(&self, roots: &'k [TrustAnchor<'_>]) -> Result<&'k [u8], String>
    where
        'a: 'k,
    {
        let named = roots.iter().filter(|root| root.subject.as_ref() == self.issuer);
        let mut keys = named.map(|root| root.subject_public_key_info.as_ref()).peekable();
        if keys.peek().is_none() {
            return Ok(self.extension(KEY_IDENTIFIER));
        }
        let has_signed =
            |key: &&[u8]| is_signed_with(key, self.algorithm, self.signed, self.signature);
        if let Some(key) = keys.clone().find(has_signed) {
            return Ok(key);
        }
        if let Some(problem) = keys.find_map(unsupported::of_key) {
            return Err(format!("has a list of a CA that {problem}; remove the list and its CA"));
        }
        self.check_algorithm()?;
        let problem = "has a list with the name of a trusted CA but without its signature: \
                       replace the list if it is corrupt, or remove it if its CA is no longer \
                       trusted";
        Err(problem.to_owned())
    }
}

/// Whether `signature` is that of `signed` by a public key, which is given with its own algorithm.
pub(super) fn is_signed_with(
    key: &[u8],
    algorithm: &[u8],
    signed: &[u8],
    signature: &[u8],
) -> bool {
    let mut parts = Values(key);
    let Some(kind) = parts.within(SEQUENCE) else { return false };
    let Some(key) = parts.next().and_then(bits) else { return false };
    provider().signature_verification_algorithms.all.iter().any(|known| {
        known.signature_alg_id().as_ref() == algorithm
            && known.public_key_alg_id().as_ref() == kind.0
            && known.verify_signature(key, signed, signature).is_ok()
    })
}

/// Returns the content of a bit string that consists of whole bytes.
pub(super) fn bits(value: Value<'_>) -> Option<&[u8]> {
    value.content.strip_prefix(&[0])
}
