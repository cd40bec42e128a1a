//! The facts in a certificate that people and permissions need.
//!
//! Whether a certificate can be trusted is decided by `rustls` alone. This module reads the facts
//! that it does not return: the user, the role and the time. The format is DER (X.690), as RFC 5280
//! uses it:
//!
//! ```text
//! certificate  { content  algorithm  signature }
//! content      { [0] version  serial  algorithm  issuer  { not before  not after }  subject
//!                key  [1]  [2]  [3] { { oid  critical?  { extension } } … } }
//! ```

use std::net::{Ipv4Addr, Ipv6Addr};

use super::NODE_URI;
use super::der::{SEQUENCE, Value, Values};

const INTEGER: u8 = 0x02;
const OBJECT_ID: u8 = 0x06;
const OCTETS: u8 = 0x04;
/// Characters in UTF-8 or a subset of it: UTF8String, PrintableString, IA5String.
const TEXTS: [u8; 3] = [0x0c, 0x13, 0x16];
/// A year of two digits.
const SHORT_TIME: u8 = 0x17;
/// A year of four digits.
const LONG_TIME: u8 = 0x18;
/// The version, which is missing in the first one.
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
const DNS_NAME: u8 = 0x82;
const URI: u8 = 0x86;
const IP_ADDRESS: u8 = 0x87;
/// The last day that a certificate can name, 9999-12-31, in days since 1970.
const DAYS_MAX: u64 = 2_932_896;
/// 2.5.4.3
const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
/// 2.5.29.17
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 0x1d, 0x11];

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
    /// Reads a certificate; `None` if it is damaged.
    pub fn read(der: &[u8]) -> Option<Self> {
        let mut content = Values(der).within(SEQUENCE)?.within(SEQUENCE)?;
        let mut first = content.next()?;
        if first.tag == VERSION {
            first = content.next()?;
        }
        let serial = match (first.tag, first.content) {
            // Only the sign of a positive number.
            (INTEGER, [0, number @ ..]) if !number.is_empty() => number,
            (INTEGER, number) => number,
            _ => return None,
        };
        let serial = serial.iter().map(|byte| format!("{byte:02x}")).collect();
        let (_algorithm, _issuer) = (content.within(SEQUENCE)?, content.within(SEQUENCE)?);
        let mut validity = content.within(SEQUENCE)?;
        let begin = validity.next()?;
        let end = validity.next()?;
        let not_before_s = time(begin.tag, begin.content)?;
        let not_after_s = time(end.tag, end.content)?;
        let user = common_name(content.within(SEQUENCE)?).unwrap_or_default();
        let extensions = content.find(|field| field.tag == EXTENSIONS);
        let mut certificate = Self { user, not_before_s, not_after_s, serial, ..Self::default() };
        if let Some(extensions) = extensions {
            certificate.read_names(Values(extensions.content).within(SEQUENCE)?)?;
        }
        Some(certificate)
    }

    /// Whether it is that of a node, as `holdfast cert node` makes it.
    pub fn is_node(&self) -> bool {
        self.uris.iter().any(|uri| uri == NODE_URI)
    }

    fn read_names(&mut self, extensions: Values<'_>) -> Option<()> {
        for extension in extensions {
            let mut extension = Values(extension.content);
            if !is_id(extension.next()?, ALTERNATIVE_NAMES) {
                continue;
            }
            let names = extension.find(|part| part.tag == OCTETS)?;
            for Value { tag, content: name, .. } in Values(names.content).within(SEQUENCE)? {
                let text = || String::from_utf8(name.to_vec()).ok();
                match tag {
                    DNS_NAME => self.names.extend(text()),
                    URI => self.uris.extend(text()),
                    IP_ADDRESS => self.names.extend(address(name)),
                    _ => {}
                }
            }
        }
        Some(())
    }
}

/// Whether `value` is this object identifier.
fn is_id(value: Value<'_>, id: &[u8]) -> bool {
    value.tag == OBJECT_ID && value.content == id
}

/// Returns the last common name of a subject, as programs in Go do.
fn common_name(subject: Values<'_>) -> Option<String> {
    let attributes = subject.flat_map(|set| Values(set.content));
    let names = attributes.filter_map(|attribute| {
        let mut attribute = Values(attribute.content);
        let is_name = is_id(attribute.next()?, COMMON_NAME);
        let name = attribute.next()?;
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

/// Returns the seconds since 1970 of `YYMMDDhhmmssZ`, or of the same with a year of four digits;
/// zero for earlier times.
pub(super) fn time(tag: u8, text: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(text).ok()?.strip_suffix('Z')?;
    if !text.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let (year, rest) = text.split_at_checked(if tag == LONG_TIME { 4 } else { 2 })?;
    let year: i64 = year.parse().ok()?;
    let year = match (tag, year) {
        (LONG_TIME, year) => year,
        (SHORT_TIME, 50..) => 1900 + year,
        (SHORT_TIME, _) => 2000 + year,
        _ => return None,
    };
    let part = |at: usize| rest.get(at..at + 2)?.parse::<i64>().ok();
    let month = part(0)?;
    let day = part(2)?;
    let seconds = (part(4)? * 60 + part(6)?) * 60 + part(8)?;
    if rest.len() != 10 || !(1..=12).contains(&month) {
        return None;
    }
    Some(u64::try_from(days(year, month, day) * 86_400 + seconds).unwrap_or(0))
}

/// Returns the days from 1970 to a date. A year begins in March here, so that a leap day is its
/// last one.
fn days(year: i64, month: i64, day: i64) -> i64 {
    let year = if month < 3 { year - 1 } else { year };
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    year * 365 + year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400) + day_of_year
        - 719_468
}

/// Returns the date of a time in seconds since 1970, like `2026-03-01 12:00 UTC`.
pub fn date(seconds: u64) -> String {
    let total = (seconds / 86_400).min(DAYS_MAX) as i64;
    // The estimate is never too late, and early by a few years at most.
    let mut year = 1970 + total / 366;
    while days(year + 1, 1, 1) <= total {
        year += 1;
    }
    let month = (1..=12).rev().find(|month| days(year, *month, 1) <= total).unwrap_or(1);
    let day = total - days(year, month, 1) + 1;
    let minutes = seconds % 86_400 / 60;
    format!("{year}-{month:02}-{day:02} {:02}:{:02} UTC", minutes / 60, minutes % 60)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType, SerialNumber, date_time_ymd};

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

    #[test]
    fn times_and_dates_agree_with_the_calendar() {
        for (text, expected) in [
            ("700101000000Z", "1970-01-01 00:00 UTC"),
            ("000229235959Z", "2000-02-29 23:59 UTC"),
            ("491231120000Z", "2049-12-31 12:00 UTC"),
            ("500101000000Z", "1970-01-01 00:00 UTC"),
        ] {
            assert_eq!(date(time(SHORT_TIME, text.as_bytes()).unwrap()), expected, "{text}");
        }
        for (text, expected) in [
            ("21000301000000Z", "2100-03-01 00:00 UTC"),
            ("21000228000000Z", "2100-02-28 00:00 UTC"),
            ("99991231235959Z", "9999-12-31 23:59 UTC"),
        ] {
            assert_eq!(date(time(LONG_TIME, text.as_bytes()).unwrap()), expected, "{text}");
        }
        for bad in ["", "Z", "7001010000Z", "701301000000Z", "7001010000000Z", "70010100000-Z"] {
            assert_eq!(time(SHORT_TIME, bad.as_bytes()), None, "{bad}");
        }
        assert_eq!(date(u64::MAX).len(), "9999-12-31 00:00 UTC".len());
    }
}
