//! The *floor*: the revision at which a range (one shard) continues after a restore, an import or a
//! recovery.
//!
//! Clients may have seen revisions of writes that are now lost, and those must not be used again.
//! But the lost revisions are unknown. So the floor is derived from the wall time, at a rate that
//! no range sustains on average. It is therefore above all of them, and two restores of one backup
//! get different floors.

use std::time::Duration;

use crate::KeyspaceKind;

/// The smallest number that lua-cjson rounds. APISIX encodes revisions with it.
const CJSON_EXACT_END: u64 = 100_000_000_000_000;
/// 2025-01-01 UTC. Counted from then, the floor of etcd keyspaces reaches [`CJSON_EXACT_END`] in
/// 2056.
const ETCD_EPOCH_US: u64 = 1_735_689_600_000_000;
/// The time per revision of that floor.
const ETCD_TICK_US: u64 = 10;

/// Returns the floor at the time `wall` since 1970. It exceeds `above`, the highest known revision.
///
/// It is the time in microseconds. An etcd keyspace gets 100,000 revisions per second since 2025
/// instead, unless `above` shows that it already counts in microseconds.
pub fn revision_floor(kind: KeyspaceKind, wall: Duration, above: u64) -> u64 {
    let wall_us = u64::try_from(wall.as_micros()).unwrap_or(u64::MAX);
    let by_time = match wall_us.checked_sub(ETCD_EPOCH_US) {
        Some(age_us) if kind == KeyspaceKind::Etcd && above < CJSON_EXACT_END => {
            age_us / ETCD_TICK_US
        }
        _ => wall_us,
    };
    by_time.max(above.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn year(year: u64) -> Duration {
        Duration::from_secs((year - 1970) * 31_556_952)
    }

    #[test]
    fn etcd_floor_has_14_digits_for_decades_and_outruns_lost_writes() {
        for wall in (2026..=2056).map(year) {
            let first = revision_floor(KeyspaceKind::Etcd, wall, 7);
            let second = revision_floor(KeyspaceKind::Etcd, wall + Duration::from_secs(1), 7);
            assert!(second == first + 100_000 && second < CJSON_EXACT_END, "{first} {second}");
            assert_eq!(revision_floor(KeyspaceKind::Etcd, wall, second), second + 1);
        }
    }

    #[test]
    fn etcd_keyspace_that_counts_in_microseconds_continues_to() {
        let above = revision_floor(KeyspaceKind::Native, year(2026), 7);
        let floor = revision_floor(KeyspaceKind::Etcd, year(2027), above);
        assert_eq!(u128::from(floor), year(2027).as_micros());
    }
}
