//! Iteration over DER values (X.690) with their exact bytes.
//!
//! The typed structures of `x509-parser` fall short in three ways. They ignore the class of a tag,
//! they drop the rest of a name after an empty part, and they allocate for every entry of a
//! revocation list. So names and revocation lists are read value by value.

use x509_parser::asn1_rs::{Any, FromDer, ToDer};

/// The tag of an ASN.1 SEQUENCE.
pub const SEQUENCE: u8 = 0x30;
/// The tag of the version of a certificate, which version 1 omits.
pub(super) const VERSION: u8 = 0xa0;

/// An encoded value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Value<'a> {
    /// Its type or, within some values, its role.
    pub tag: u8,
    /// The bytes after its tag and length.
    pub content: &'a [u8],
    /// Its tag, its length and its content.
    pub whole: &'a [u8],
}

/// Encoded values, one after another. Ends at the first one that is malformed.
#[derive(Debug)]
pub struct Values<'a>(pub &'a [u8]);

impl Values<'_> {
    /// Takes the next value, which must have this tag, and returns the values in it.
    pub fn within(&mut self, tag: u8) -> Option<Self> {
        self.next().filter(|found| found.tag == tag).map(|found| Self(found.content))
    }
}

impl<'a> Iterator for Values<'a> {
    type Item = Value<'a>;

    fn next(&mut self) -> Option<Value<'a>> {
        let (rest, value) = Any::from_der(self.0).ok()?;
        let whole = self.0.get(..self.0.len() - rest.len())?;
        // DER has one way to write a length. The library accepts others, but `rustls` does not.
        let header = value.header.to_der_vec().ok().filter(|header| whole.starts_with(header))?;
        self.0 = rest;
        Some(Value { tag: *header.first()?, content: value.data, whole })
    }
}

/// Returns the subject of a certificate; `None` if the certificate is malformed.
pub fn subject(certificate: &[u8]) -> Option<Value<'_>> {
    let fields = Values(certificate).within(SEQUENCE)?.within(SEQUENCE)?;
    // Before the subject are the serial number, the algorithm, the issuer and the validity.
    fields.skip_while(|field| field.tag == VERSION).nth(4)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the values in `bytes`; `None` if one is malformed.
    fn values(bytes: &[u8]) -> Option<Vec<Value<'_>>> {
        let mut rest = Values(bytes);
        let values = rest.by_ref().collect();
        rest.0.is_empty().then_some(values)
    }

    /// Returns a value with this length, written as given, and `count` bytes of content.
    fn encoded(length: &[u8], count: usize) -> Vec<u8> {
        [&[SEQUENCE][..], length, &vec![7; count]].concat()
    }

    #[test]
    fn a_value_is_read_whole_or_not_at_all() {
        let lengths: [(&[u8], usize); 7] = [
            (&[0x01], 1),
            (&[0x7f], 127),
            (&[0x81, 0x80], 128),
            (&[0x81, 0xff], 255),
            (&[0x82, 0x01, 0x00], 256),
            (&[0x83, 0x01, 0x11, 0x70], 70_000),
            (&[0x84, 0x01, 0x00, 0x00, 0x00], 1 << 24),
        ];
        for (length, count) in lengths {
            let whole = encoded(length, count);
            let header = 1 + length.len();
            let value = Value { tag: SEQUENCE, content: &whole[header..], whole: &whole };
            assert_eq!(values(&whole), Some(vec![value]), "{count} bytes");
            let two = [&whole[..], &whole].concat();
            assert_eq!(values(&two), Some(vec![value, value]), "{count} bytes, twice");
            for end in (1..=header).chain([whole.len() - 1]) {
                assert_eq!(values(&whole[..end]), None, "{end} of {count} bytes");
                // The one before it exists anyway.
                let cut = Values(&two[..whole.len() + end]);
                assert_eq!(cut.collect::<Vec<_>>(), [value], "{end} of {count} bytes");
            }
        }
        assert_eq!(values(&[]), Some(Vec::new()));
    }

    #[test]
    fn a_length_that_is_longer_than_needed_or_than_the_input_is_refused() {
        let lengths: [(&[u8], usize); 9] = [
            (&[0x81, 0x05], 5),
            (&[0x81, 0x7f], 127),
            (&[0x82, 0x00, 0x80], 128),
            (&[0x83, 0x00, 0x01, 0x00], 256),
            (&[0x84, 0x00, 0x00, 0x00, 0x05], 5),
            (&[0x84, 0xff, 0xff, 0xff, 0xff], 5),
            (&[0x85, 0x01, 0x00, 0x00, 0x00, 0x00], 5),
            (&[0xff], 5),
            // A length that is known only at the end.
            (&[0x80], 0),
        ];
        for (length, count) in lengths {
            assert_eq!(values(&encoded(length, count)), None, "{length:02x?}");
        }
    }
}
