//! The name of an authority, copied into the certificates that it signs.
//!
//! Programs follow a certificate to its authority by the bytes of that name. `rcgen` can write only
//! names as it makes them, but those of other programs repeat parts and use other types of text. So
//! a certificate gets the right name after `rcgen` has made it, and is signed again. The format is
//! DER (X.690), as RFC 5280 uses it:
//!
//! ```text
//! certificate  { content  algorithm  signature }
//! content      { [0] version  serial  algorithm  issuer  validity  subject  key  …
//!                [3] { { { oid  critical?  { extension } } … } } }
//! ```

use holdfast_runtime::tls::der::{SEQUENCE, Value, values};

const BITS: u8 = 0x03;
/// The version, which is missing in the first one.
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
/// 2.5.29.14
const KEY_ID: &[u8] = &[0x55, 0x1d, 0x0e];

/// An authority as the certificates that it signs name it.
#[derive(Debug, PartialEq, Eq)]
pub struct Name {
    encoded: Vec<u8>,
    /// The identifier of its key, if its certificate has one.
    pub key_id: Option<Vec<u8>>,
}

impl Name {
    /// Returns the name in the certificate of an authority; `None` if `public_key` is not its key.
    pub fn read(certificate: &[u8], public_key: &[u8]) -> Option<Self> {
        let fields = values(within(certificate)?.first()?.content)?;
        let mut fields = fields.into_iter().skip_while(|field| field.tag == VERSION);
        // Before the subject are the serial number, the algorithm, the issuer and the validity.
        let subject = fields.nth(4)?;
        let key = fields.next()?;
        // The number of unused bits comes first.
        if values(key.content)?.get(1)?.content.strip_prefix(&[0])? != public_key {
            return None;
        }
        let extensions = fields.find(|field| field.tag == EXTENSIONS);
        let key_id = extensions.and_then(|extensions| key_id(extensions.content));
        Some(Self { encoded: subject.whole.to_vec(), key_id })
    }

    /// Puts this name into a certificate in place of the one that signed it. Returns the content to
    /// sign, and the algorithm of the signature; `None` if the certificate is damaged.
    pub fn put_into(&self, certificate: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        let parts = within(certificate)?;
        let [content, algorithm, _signature] = parts.as_slice() else { return None };
        let fields = values(content.content)?;
        let mut fields: Vec<&[u8]> = fields.iter().map(|field| field.whole).collect();
        *fields.get_mut(3)? = &self.encoded;
        Some((encoded(SEQUENCE, &fields), algorithm.whole.to_vec()))
    }
}

/// Returns the certificate of these parts.
pub fn signed(content: &[u8], algorithm: &[u8], signature: &[u8]) -> Vec<u8> {
    let signature = encoded(BITS, &[&[0], signature]);
    encoded(SEQUENCE, &[content, algorithm, &signature])
}

/// Returns the identifier of the key among the extensions of a certificate.
fn key_id(extensions: &[u8]) -> Option<Vec<u8>> {
    let extensions = within(extensions)?;
    let mut extensions = extensions.iter().filter_map(|extension| values(extension.content));
    let found = extensions.find(|parts| parts.first().is_some_and(|id| id.content == KEY_ID))?;
    Some(values(found.last()?.content)?.first()?.content.to_vec())
}

/// Returns the values in the first value in `bytes`.
fn within(bytes: &[u8]) -> Option<Vec<Value<'_>>> {
    values(values(bytes)?.first()?.content)
}

/// Encodes a value that consists of `parts`.
fn encoded(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let mut value = vec![tag];
    match u8::try_from(content.len()) {
        Ok(length) if length < 0x80 => value.push(length),
        _ => {
            let digits = content.len().to_be_bytes().into_iter().skip_while(|digit| *digit == 0);
            let digits: Vec<u8> = digits.collect();
            value.push(0x80 + digits.len() as u8);
            value.extend(digits);
        }
    }
    value.extend(content);
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_encoded_is_read_whatever_its_length() {
        for length in [0, 1, 127, 128, 255, 256, 70_000] {
            let content = vec![7; length];
            let value = encoded(SEQUENCE, &[&content]);
            let read = values(&value).unwrap();
            assert_eq!(read.len(), 1, "{length} bytes");
            assert_eq!((read[0].tag, read[0].content), (SEQUENCE, &*content), "{length} bytes");
        }
    }
}
