//! The names of clusters, backups and objects in a store, and the notation of times.
//!
//! A *store* is the directory or bucket that holds backups, and its files are called *objects*. It
//! has a directory for each cluster, and in that one for each backup. A backup's *manifest* lists
//! its data objects.

use time::{Date, Month, OffsetDateTime};

/// The name of the manifest in the directory of a backup.
pub const MANIFEST: &str = "MANIFEST";
/// The suffix of the object beside a backup's directory which records that it was verified.
pub const VERIFIED_SUFFIX: &str = ".verified";
/// The suffix of the object beside a backup's directory which records that it is damaged.
pub const DAMAGED_SUFFIX: &str = ".damaged";

/// Returns the name of the directory of the cluster with this ID.
pub fn cluster_name(cluster_id: &[u8]) -> String {
    hex(cluster_id)
}

/// Returns whether [`cluster_name`] can return `name`.
pub fn is_cluster_name(name: &str) -> bool {
    name.len() == 32 && is_hex(name)
}

/// Returns the ID of a backup, such as `20261230T224110.123Z-9f3a1c07`. IDs sort by time.
pub fn backup_id(wall_ms: u64, random: u32) -> String {
    format!("{}-{random:08x}", format_time(wall_ms).replace(['-', ':'], ""))
}

/// Returns the time in the ID of a backup, or `None` if `id` is not one.
pub fn backup_time_ms(id: &str) -> Option<u64> {
    let number = |at: usize, digits: usize| id.get(at..at + digits)?.parse::<u16>().ok();
    let small = |at: usize| u8::try_from(number(at, 2)?).ok();
    let month = Month::try_from(small(4)?).ok()?;
    let date = Date::from_calendar_date(number(0, 4)?.into(), month, small(6)?).ok()?;
    let seconds = date.with_hms(small(9)?, small(11)?, small(13)?).ok()?.assume_utc();
    let wall_ms = u64::try_from(seconds.unix_timestamp()).ok()? * 1000 + u64::from(number(16, 3)?);
    let random = u32::from_str_radix(id.get(21..)?, 16).ok()?;
    (backup_id(wall_ms, random) == id).then_some(wall_ms)
}

/// Returns the name of an object from its index in the manifest.
pub fn object_name(index: usize) -> String {
    format!("{:06}.data", index + 1)
}

/// Returns whether [`object_name`] can return `name`.
pub fn is_object_name(name: &str) -> bool {
    let digits = name.strip_suffix(".data").unwrap_or_default();
    digits.len() >= 6 && digits.bytes().all(|digit| digit.is_ascii_digit())
}

/// Formats milliseconds since the Unix epoch as in RFC 3339: `2026-12-30T22:41:10.123Z`.
pub fn format_time(wall_ms: u64) -> String {
    const YEAR_9999_END_MS: u64 = 253_402_300_799_999;
    let wall_ms = wall_ms.min(YEAR_9999_END_MS);
    let at = OffsetDateTime::from_unix_timestamp((wall_ms / 1000) as i64);
    let at = at.expect("the year has four digits");
    let date = format!("{:04}-{:02}-{:02}", at.year(), u8::from(at.month()), at.day());
    format!("{date}T{:02}:{:02}:{:02}.{:03}Z", at.hour(), at.minute(), at.second(), wall_ms % 1000)
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_form_of_an_id_has_a_time() {
        let id = backup_id(1_798_670_470_123, 0x9f3a_1c07);
        assert_eq!(id, "20261230T224110.123Z-9f3a1c07");
        assert_eq!(backup_time_ms(&id), Some(1_798_670_470_123));
        for other in ["", "photos", &format!("{id}.old"), &id.replace("12", "13"), &id[..28]] {
            assert_eq!(backup_time_ms(other), None, "{other}");
        }
    }
}
