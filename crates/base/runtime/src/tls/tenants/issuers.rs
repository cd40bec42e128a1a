//! The fields that link a certificate to the CA that signed it.
//!
//! `Values` iterates over DER-encoded values, and `within` enters the next one.

use crate::tls::der::{SEQUENCE, Values};
use crate::tls::revocation::{bits, is_signed_with};
use crate::tls::unsupported::{AUTHORITY_KEY_ID, CertificateFields};

const SUBJECT_KEY_ID: &str = "2.5.29.14";
/// The tag of the key identifier within the identifier of a CA.
const KEY_ID: u8 = 0x80;

/// One certificate of a chain.
pub(super) struct ChainCertificate<'a> {
    pub subject: &'a [u8],
    pub issuer: &'a [u8],
    /// The public key with its algorithm.
    pub key: &'a [u8],
    /// The identifier of that key; empty if there is none. It proves nothing.
    pub key_id: &'a [u8],
    /// The same for the key of the issuer.
    pub issuer_key_id: &'a [u8],
    /// Whether it states that it is a CA, or is self-issued like an old root CA.
    pub may_be_ca: bool,
    /// The part of the certificate that `signature` covers.
    signed: &'a [u8],
    algorithm: &'a [u8],
    signature: &'a [u8],
}

impl<'a> ChainCertificate<'a> {
    /// Reads a certificate; `None` if it is corrupt.
    pub fn of(certificate: &'a [u8]) -> Option<Self> {
        let fields = CertificateFields::of(certificate)?;
        let extension = |wanted: &str| {
            let (_, rest) = fields.extensions().find(|(id, _)| id == wanted)?;
            Values(Values(rest).last()?.content).next()
        };
        let of_issuer = extension(AUTHORITY_KEY_ID)
            .and_then(|all| Values(all.content).find(|field| field.tag == KEY_ID));
        let mut parts = Values(certificate).within(SEQUENCE)?;
        Some(Self {
            subject: fields.subject.content,
            issuer: fields.issuer.content,
            key: fields.key,
            key_id: extension(SUBJECT_KEY_ID).map_or(&[], |id| id.content),
            issuer_key_id: of_issuer.map_or(&[], |id| id.content),
            may_be_ca: fields.is_ca() || fields.issuer == fields.subject,
            signed: parts.next()?.whole,
            algorithm: parts.within(SEQUENCE)?.0,
            signature: bits(parts.next()?)?,
        })
    }

    /// Whether the private half of `key` has signed it.
    pub fn is_signed_with(&self, key: &[u8]) -> bool {
        is_signed_with(key, self.algorithm, self.signed, self.signature)
    }

    /// Whether it is a certificate of the CA with this `subject` and `key`, or is signed by it.
    pub fn is_below(&self, subject: &[u8], key: &[u8]) -> bool {
        self.key == key || self.issuer == subject && self.is_signed_with(key)
    }
}
