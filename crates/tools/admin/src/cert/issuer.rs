//! Copies the exact name of a CA into the issuer field of the certificates that it signs.
//!
//! TLS libraries find a certificate's CA by comparing the bytes of that name. `rcgen` can encode
//! only names of its own form, but CAs from other tools may repeat attributes or use other string
//! types. So the issuer is replaced after `rcgen` has created a certificate, and the certificate is
//! signed again. The format is DER (X.690), as RFC 5280 uses it:
//!
//! ```text
//! certificate  { content  algorithm  signature }
//! content      { [0] version  serial  algorithm  issuer  validity  subject  key  … }
//! ```

use holdfast_runtime::tls::der::{self, SEQUENCE, Values};
use x509_parser::asn1_rs::{BitString, Sequence, ToDer};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;

/// The DER-encoded subject name of a CA.
#[derive(Debug, PartialEq, Eq)]
pub struct Name {
    encoded: Vec<u8>,
    /// The identifier of its key, if its certificate has one.
    pub key_id: Option<Vec<u8>>,
}

impl Name {
    /// Returns the name in a CA certificate; `None` if `public_key` is not its key.
    pub fn read(certificate: &[u8], public_key: &[u8]) -> Option<Self> {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        if parsed.public_key().subject_public_key.data != public_key {
            return None;
        }
        let key_id = key_id(&parsed).map(<[u8]>::to_vec);
        Some(Self { encoded: der::subject(certificate)?.whole.to_vec(), key_id })
    }

    /// Replaces the issuer of a certificate with this name. Returns the content to sign, and the
    /// signature algorithm; `None` if the certificate is malformed.
    pub fn put_into(&self, certificate: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        let mut parts = Values(certificate).within(SEQUENCE)?;
        let mut fields: Vec<&[u8]> = parts.within(SEQUENCE)?.map(|field| field.whole).collect();
        *fields.get_mut(3)? = &self.encoded;
        Some((sequence(&fields), parts.next()?.whole.to_vec()))
    }
}

/// Whether `certificate` names `ca` as its issuer. The signature is not checked.
pub fn names(certificate: &[u8], ca: &[u8]) -> bool {
    let parsed = [certificate, ca].map(x509_parser::parse_x509_certificate);
    let [Ok((_, certificate)), Ok((_, ca))] = parsed else { return false };
    let signer = certificate.extensions().iter().find_map(|one| match one.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref(),
        _ => None,
    });
    certificate.issuer().as_raw() == ca.subject().as_raw()
        && signer.zip(key_id(&ca)).is_none_or(|(signer, own)| signer.0 == own)
}

fn key_id<'a>(certificate: &X509Certificate<'a>) -> Option<&'a [u8]> {
    certificate.extensions().iter().find_map(|one| match one.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    })
}

/// Assembles a DER certificate from these parts.
pub fn signed(content: &[u8], algorithm: &[u8], signature: &[u8]) -> Vec<u8> {
    sequence(&[content, algorithm, &encoded(&BitString::new(0, signature))])
}

/// Encodes a sequence of encoded values.
pub fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    encoded(&Sequence::new(parts.concat().into()))
}

/// Encodes a value.
pub fn encoded(value: &impl ToDer) -> Vec<u8> {
    value.to_der_vec().expect("writing to a vector cannot fail")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_encoded_is_read_whatever_its_length() {
        for length in [0, 1, 127, 128, 255, 256, 70_000] {
            let content = vec![7; length];
            let value = sequence(&[&content]);
            let read: Vec<_> = Values(&value).collect();
            assert_eq!(read.len(), 1, "{length} bytes");
            assert_eq!((read[0].tag, read[0].content), (SEQUENCE, &*content), "{length} bytes");
        }
    }
}
