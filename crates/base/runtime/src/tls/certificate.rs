//! Extracts the identity and the validity period from an X.509 certificate.
//!
//! Whether a certificate can be trusted is decided by `rustls` alone. This module reads the fields
//! that it does not return: the user, the role and the validity (RFC 5280).

use std::net::{Ipv4Addr, Ipv6Addr};

use time::UtcDateTime;
use x509_parser::nom::Parser;
use x509_parser::oid_registry::{OID_X509_COMMON_NAME, OID_X509_EXT_SUBJECT_ALT_NAME};
use x509_parser::prelude::{ASN1Time, X509CertificateParser};

use super::NODE_URI;
use super::der::{self, SEQUENCE, Value, Values};

const OBJECT_ID: u8 = 0x06;
/// Characters in UTF-8 or a subset of it: UTF8String, PrintableString, IA5String.
const TEXTS: [u8; 3] = [0x0c, 0x13, 0x16];
// The DER tags of the kinds of subject alternative names.
const DNS_NAME: u8 = 0x82;
const URI: u8 = 0x86;
const IP_ADDRESS: u8 = 0x87;

/// The content of a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// The common name; empty if there is none.
    pub user: String,
    /// The host names and addresses for which it is valid.
    pub names: Vec<String>,
    /// The URIs among its names.
    pub uris: Vec<String>,
    /// The beginning of its validity, seconds since 1970.
    pub not_before_s: u64,
    /// The end of its validity, seconds since 1970.
    pub not_after_s: u64,
    /// The serial number, hexadecimal.
    pub serial: String,
}

impl Certificate {
    /// Reads a certificate; `None` if it is malformed.
    pub fn read(der: &[u8]) -> Option<Self> {
        let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
        let (_, parsed) = parser.parse(der).ok()?;
        let serial = match parsed.raw_serial() {
            // Only the sign of a positive number.
            [0, number @ ..] if !number.is_empty() => number,
            number => number,
        };
        let mut certificate = Self {
            user: common_name(der::subject(der)?).unwrap_or_default(),
            not_before_s: seconds(parsed.validity.not_before),
            not_after_s: seconds(parsed.validity.not_after),
            serial: serial.iter().map(|byte| format!("{byte:02x}")).collect(),
            ..Self::default()
        };
        for extension in parsed.extensions() {
            if extension.oid == OID_X509_EXT_SUBJECT_ALT_NAME {
                certificate.add_names(Values(extension.value).within(SEQUENCE)?);
            }
        }
        Some(certificate)
    }

    /// Whether it is that of a node, as `holdfast cert node` makes it.
    pub fn is_node(&self) -> bool {
        self.uris.iter().any(|uri| uri == NODE_URI)
    }

    fn add_names(&mut self, names: Values<'_>) {
        for Value { tag, content: name, .. } in names {
            let text = || String::from_utf8(name.to_vec()).ok();
            match tag {
                DNS_NAME => self.names.extend(text()),
                URI => self.uris.extend(text()),
                IP_ADDRESS => self.names.extend(address(name)),
                _ => {}
            }
        }
    }
}

/// Returns the last common name of a subject, as programs in Go do.
pub(super) fn common_name(subject: Value<'_>) -> Option<String> {
    let attributes = Values(subject.content).flat_map(|set| Values(set.content));
    let names = attributes.filter_map(|attribute| {
        let mut attribute = Values(attribute.content);
        let (id, name) = (attribute.next()?, attribute.next()?);
        let is_name = id.tag == OBJECT_ID && id.content == OID_X509_COMMON_NAME.as_bytes();
        let is_text = is_name && TEXTS.contains(&name.tag);
        is_text.then(|| String::from_utf8(name.content.to_vec()).ok()).flatten()
    });
    names.last()
}

fn address(bytes: &[u8]) -> Option<String> {
    if let Ok(bytes) = <[u8; 4]>::try_from(bytes) {
        return Some(Ipv4Addr::from(bytes).to_string());
    }
    <[u8; 16]>::try_from(bytes).ok().map(|bytes| Ipv6Addr::from(bytes).to_string())
}

/// Returns the seconds since 1970; zero for earlier times.
pub(super) fn seconds(time: ASN1Time) -> u64 {
    u64::try_from(time.timestamp()).unwrap_or(0)
}

/// Returns the date of a time in seconds since 1970, like `2026-03-01 12:00 UTC`; at most the last
/// minute of the year 9999, as in a certificate.
pub fn date(seconds: u64) -> String {
    let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
    let at = UtcDateTime::from_unix_timestamp(seconds).unwrap_or(UtcDateTime::MAX);
    format!("{} {:02}:{:02} UTC", at.date(), at.hour(), at.minute())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType, SerialNumber, date_time_ymd};
    use x509_parser::asn1_rs::{Length, ToDer};

    use super::*;

    fn certificate() -> Vec<u8> {
        let names = ["db-1".to_owned(), "10.0.0.1".to_owned(), "fd00::1".to_owned()];
        let mut params = CertificateParams::new(names).unwrap();
        params.subject_alt_names.push(SanType::URI(NODE_URI.try_into().unwrap()));
        params.distinguished_name.push(DnType::OrganizationName, "Example");
        params.distinguished_name.push(DnType::CommonName, "anna");
        params.serial_number = Some(SerialNumber::from_slice(&[0x8a, 0x01]));
        params.not_before = date_time_ymd(2026, 2, 28);
        params.not_after = date_time_ymd(2052, 12, 31);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec()
    }

    #[test]
    fn certificate_tells_its_user_names_role_and_time() {
        let read = Certificate::read(&certificate()).unwrap();
        assert_eq!((read.user.as_str(), read.serial.as_str()), ("anna", "8a01"));
        assert_eq!(read.names, ["db-1", "10.0.0.1", "fd00::1"]);
        assert_eq!(read.uris, [NODE_URI]);
        assert_eq!(date(read.not_before_s), "2026-02-28 00:00 UTC");
        assert_eq!(date(read.not_after_s), "2052-12-31 00:00 UTC");
        assert!(read.is_node());
    }

    #[test]
    fn a_certificate_that_is_cut_off_or_changed_harms_nothing() {
        let whole = certificate();
        for length in 0..whole.len() {
            assert_eq!(Certificate::read(&whole[..length]), None, "{length} bytes");
        }
        for at in 0..whole.len() {
            for bit in 0..8 {
                let mut changed = whole.clone();
                changed[at] ^= 1 << bit;
                // Everything that is read comes from the bytes: no panic, no end.
                let read = Certificate::read(&changed).unwrap_or_default();
                assert!(read.user.len() <= whole.len());
            }
        }
    }

    fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
        let content = parts.concat();
        [vec![tag], Length::Definite(content.len()).to_der_vec().unwrap(), content].concat()
    }

    /// The fields of a certificate that `rcgen` cannot write. It has version 1 unless it has
    /// extensions.
    #[derive(Default)]
    struct Odd<'a> {
        serial: &'a [u8],
        time: Option<&'a str>,
        subject: &'a [&'a [u8]],
        extensions: Option<&'a [&'a [u8]]>,
    }

    impl Odd<'_> {
        fn read(&self) -> Option<Certificate> {
            let algorithm = encode(SEQUENCE, &[&encode(OBJECT_ID, &[&[0x2b, 0x65, 0x70]])]);
            let bits = encode(0x03, &[&[0; 33]]);
            let time = self.time.unwrap_or("260101000000Z");
            let time = encode(if time.len() == 15 { 0x18 } else { 0x17 }, &[time.as_bytes()]);
            let name = encode(SEQUENCE, self.subject);
            let version = self.extensions.map(|_| encode(0xa0, &[&[0x02, 1, 2]]));
            let extensions = self.extensions.map(|all| encode(0xa3, &[&encode(SEQUENCE, all)]));
            let fields: [&[u8]; 8] = [
                &version.unwrap_or_default(),
                &encode(0x02, &[self.serial]),
                &algorithm,
                &name,
                &encode(SEQUENCE, &[&time, &time]),
                &name,
                &encode(SEQUENCE, &[&algorithm, &bits]),
                &extensions.unwrap_or_default(),
            ];
            Certificate::read(&encode(SEQUENCE, &[&encode(SEQUENCE, &fields), &algorithm, &bits]))
        }
    }

    #[test]
    fn long_negative_and_padded_serial_numbers_are_read() {
        let long = "7f".repeat(40);
        let cases: [(&[u8], &str); 4] =
            [(&[0], "00"), (&[0xff, 0x01], "ff01"), (&[0, 0, 5], "0005"), (&[0x7f; 40], &long)];
        for (serial, expected) in cases {
            assert_eq!(Odd { serial, ..Odd::default() }.read().unwrap().serial, expected);
        }
    }

    #[test]
    fn user_is_the_last_common_name_in_utf8() {
        let id = encode(OBJECT_ID, &[OID_X509_COMMON_NAME.as_bytes()]);
        let name = |tag, text: &[u8]| encode(SEQUENCE, &[&id, &encode(tag, &[text])]);
        let set = |names: &[&[u8]]| encode(0x31, names);
        let user = |subject: &[&[u8]]| Odd { subject, ..Odd::default() }.read().unwrap().user;
        let (anna, ben) = (name(0x0c, b"anna"), name(0x0c, b"ben"));
        assert_eq!(user(&[]), "");
        assert_eq!(user(&[&set(&[&anna, &ben])]), "ben");
        assert_eq!(user(&[&set(&[&ben]), &set(&[]), &set(&[&anna])]), "anna");
        for tag in TEXTS {
            assert_eq!(user(&[&set(&[&name(tag, "*_ä".as_bytes())])]), "*_ä", "{tag:#x}");
            assert_eq!(user(&[&set(&[&name(tag, b"\xff")])]), "", "{tag:#x}");
        }
        // NumericString, TeletexString, UniversalString, BMPString, and a tag of another class.
        for tag in [0x12, 0x14, 0x1c, 0x1e, 0x8c] {
            assert_eq!(user(&[&set(&[&anna]), &set(&[&name(tag, b"1234")])]), "anna", "{tag:#x}");
        }
    }

    #[test]
    fn unknown_extensions_and_names_are_skipped() {
        let extension = |id: &[u8], value: &[u8]| {
            let critical = [0x01, 1, 0xff];
            encode(SEQUENCE, &[&encode(OBJECT_ID, &[id]), &critical, &encode(0x04, &[value])])
        };
        let names: [&[u8]; 5] = [
            &encode(0x81, &[b"anna@example.org"]),
            &encode(DNS_NAME, &[b"\xff"]),
            &encode(IP_ADDRESS, &[&[10, 0, 0]]),
            // A constructed value is not a URI.
            &encode(URI | 0x20, &[NODE_URI.as_bytes()]),
            &encode(DNS_NAME, &[b"db_1"]),
        ];
        let extensions: [&[u8]; 3] = [
            &extension(&[0x2a, 0x03, 0x04], b"not DER"),
            &extension(&[0x55, 0x1d, 0x0f], b"not a key usage"),
            &extension(OID_X509_EXT_SUBJECT_ALT_NAME.as_bytes(), &encode(SEQUENCE, &names)),
        ];
        let read = Odd { extensions: Some(&extensions), ..Odd::default() }.read().unwrap();
        assert_eq!(read.names, ["db_1"]);
        assert!(read.uris.is_empty());
        assert!(Odd { extensions: Some(&[]), ..Odd::default() }.read().is_some());
    }

    #[test]
    fn times_and_dates_agree_with_the_calendar() {
        let read = |time| Odd { time: Some(time), ..Odd::default() }.read();
        for (text, expected) in [
            ("700101000000Z", "1970-01-01 00:00 UTC"),
            ("000229235959Z", "2000-02-29 23:59 UTC"),
            ("491231120000Z", "2049-12-31 12:00 UTC"),
            ("500101000000Z", "1970-01-01 00:00 UTC"),
            ("00010101000000Z", "1970-01-01 00:00 UTC"),
            ("20260101000000Z", "2026-01-01 00:00 UTC"),
            ("21000301000000Z", "2100-03-01 00:00 UTC"),
            ("21000228000000Z", "2100-02-28 00:00 UTC"),
            ("99991231235959Z", "9999-12-31 23:59 UTC"),
        ] {
            assert_eq!(date(read(text).unwrap().not_after_s), expected, "{text}");
        }
        for bad in ["", "Z", "700230000000Z", "701301000000Z", "7001010000000Z", "70010100000-Z"] {
            assert_eq!(read(bad), None, "{bad}");
        }
        assert_eq!(date(u64::MAX), "9999-12-31 23:59 UTC");
    }
}
