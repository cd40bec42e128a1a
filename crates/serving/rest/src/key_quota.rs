//! Limits how many idempotency keys this node admits to each range (shard).
//!
//! Each `Idempotency-Key` opens a session, the state with which a range recognizes a retried write.
//! It occupies one of the range's [`SESSIONS_PER_RANGE_MAX`] until [`KEPT_S`] after its last use.
//! SDK clients need sessions too, and a single script could use them all up. So a node counts the
//! keys that it admits to a range, and rejects further ones beyond a fixed number, its *share*.
//!
//! The sessions cannot be closed earlier, because they store the responses for retries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_gateway::api::ApiError;
use holdfast_model::limits::{
    RANGES_PER_KEYSPACE_MAX, SESSION_IDLE_MAX, SESSIONS_PER_RANGE_MAX, SPLITTABLE_FACTOR,
};
use holdfast_model::{ClientId, RangeId};

/// Maximum number of keys in a normal share.
const KEYS_MAX: usize = 15_000;
const _: () = assert!(
    3 * KEYS_MAX <= SESSIONS_PER_RANGE_MAX / 2,
    "three nodes that use up their shares leave half of a range's sessions to others"
);
/// Number of shares of each size, which bounds their memory. Ranges whose IDs differ by a multiple
/// of it use the same share.
const SHARES: u64 = RANGES_PER_KEYSPACE_MAX as u64;
/// Time for which a session counts after its last use. It expires after its idle timeout, and its
/// ID is rejected for five more minutes.
const KEPT_S: u32 = SESSION_IDLE_MAX.as_secs() as u32 + 5 * 60;

/// The size of a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ShareSize {
    Normal,
    /// For a range that may split, which allows more sessions.
    Large,
}

impl ShareSize {
    const ALL: [Self; 2] = [Self::Normal, Self::Large];

    fn keys_max(self) -> usize {
        match self {
            Self::Normal => KEYS_MAX,
            Self::Large => KEYS_MAX * SPLITTABLE_FACTOR,
        }
    }
}

/// The idempotency keys that this node has admitted, by range.
#[derive(Debug, Default)]
pub(crate) struct KeyQuota {
    shares: Mutex<BTreeMap<(u64, ShareSize), Share>>,
    /// The time at which this process first gave each user its own idempotency keys.
    per_user_since: OnceLock<Duration>,
}

/// The keys that count against the limit of one range.
#[derive(Debug, Default)]
struct Share {
    /// The time at which each key stops counting. 64 bits of a key are enough: after a collision,
    /// one session is merely not counted.
    ends_s: BTreeMap<u64, u32>,
    /// If the share is full, no key expires before this time.
    first_end_s: u32,
}

impl KeyQuota {
    /// Admits the key from which `client` is derived to all of `ranges`. Returns the ranges in
    /// which it is new.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`] if the share of one of the ranges is full; then it counts in none.
    pub fn admit(
        &self,
        client: ClientId,
        ranges: &BTreeSet<RangeId>,
        size: ShareSize,
        now: Duration,
    ) -> Result<BTreeSet<RangeId>, ApiError> {
        let now_s = u32::try_from(now.as_secs()).unwrap_or(u32::MAX - KEPT_S);
        let mut shares = self.shares.lock();
        for range in ranges {
            let share = shares.entry((range.0 % SHARES, size)).or_default();
            let wait_s = share.wait_s(key_in(client, *range), size.keys_max(), now_s);
            if wait_s > 0 {
                return Err(share_full(size.keys_max(), wait_s));
            }
        }
        let mut new = BTreeSet::new();
        for range in ranges {
            let share = shares.entry((range.0 % SHARES, size)).or_default();
            if share.count(key_in(client, *range), now_s) {
                new.insert(*range);
            }
        }
        Ok(new)
    }

    /// Returns whether the key of `client` counts in `range`.
    pub fn has(&self, client: ClientId, range: RangeId, now: Duration) -> bool {
        let shares = self.shares.lock();
        ShareSize::ALL.into_iter().any(|size| {
            let share = shares.get(&(range.0 % SHARES, size));
            let end_s = share.and_then(|share| share.ends_s.get(&key_in(client, range)));
            end_s.is_some_and(|end_s| u64::from(*end_s) > now.as_secs())
        })
    }

    /// Returns whether the sessions from before cluster version 5, when all users had the same
    /// idempotency keys, have expired. Call it only from that version on: the time counts from the
    /// first call.
    pub fn has_outlived_shared(&self, now: Duration) -> bool {
        let since = *self.per_user_since.get_or_init(|| now);
        now.saturating_sub(since).as_secs() > u64::from(KEPT_S)
    }

    /// Stops counting a key for which no session was opened.
    pub fn forget(&self, client: ClientId, range: RangeId, size: ShareSize) {
        if let Some(share) = self.shares.lock().get_mut(&(range.0 % SHARES, size)) {
            share.ends_s.remove(&key_in(client, range));
        }
    }
}

impl Share {
    /// Returns the seconds until `key` may fit into the share; 0 if it fits now.
    fn wait_s(&mut self, key: u64, keys_max: usize, now_s: u32) -> u32 {
        let is_known = self.ends_s.get(&key).is_some_and(|end_s| *end_s > now_s);
        if is_known || self.ends_s.len() < keys_max {
            return 0;
        }
        // A full share is searched at most once a second, however many keys are rejected.
        if self.first_end_s <= now_s {
            self.ends_s.retain(|_, end_s| *end_s > now_s);
            self.first_end_s = self.ends_s.values().copied().min().unwrap_or(now_s);
        }
        if self.ends_s.len() < keys_max { 0 } else { self.first_end_s.saturating_sub(now_s).max(1) }
    }

    /// Counts `key` from now on. Returns whether it is new.
    fn count(&mut self, key: u64, now_s: u32) -> bool {
        let previous_end_s = self.ends_s.insert(key, now_s + KEPT_S);
        previous_end_s.is_none_or(|end_s| end_s <= now_s)
    }
}

/// Returns the 64 bits that identify a key in a range. A client ID is a digest already.
fn key_in(client: ClientId, range: RangeId) -> u64 {
    client.0 as u64 ^ range.0
}

fn share_full(keys_max: usize, wait_s: u32) -> ApiError {
    let minutes = KEPT_S / 60;
    let what = format!(
        "too many new Idempotency-Key values (at most {keys_max} per range and node in {minutes} \
         minutes)"
    );
    ApiError::Overloaded { what, retry_after: Duration::from_secs(wait_s.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::from_secs(1_000);
    const MINUTE: Duration = Duration::from_secs(60);
    const KEPT: Duration = Duration::from_secs(KEPT_S as u64);

    /// Admits name `n` to `ranges`. Returns the number of those in which it is new, or the time to
    /// wait.
    fn admit(
        key_quota: &KeyQuota,
        n: usize,
        ranges: &[u64],
        now: Duration,
    ) -> Result<usize, Duration> {
        let ranges = ranges.iter().copied().map(RangeId).collect();
        match key_quota.admit(ClientId(n as u128), &ranges, ShareSize::Normal, now) {
            Ok(new) => Ok(new.len()),
            Err(ApiError::Overloaded { retry_after, .. }) => Err(retry_after),
            Err(other) => panic!("{other}"),
        }
    }

    /// Returns a quota that is used up in range 1.
    fn full() -> KeyQuota {
        let key_quota = KeyQuota::default();
        for n in 0..KEYS_MAX {
            assert_eq!(admit(&key_quota, n, &[1], START), Ok(1), "{n}");
        }
        key_quota
    }

    #[test]
    fn a_full_share_refuses_new_names_and_no_others() {
        let (key_quota, later) = (full(), START + MINUTE);
        assert_eq!(admit(&key_quota, KEYS_MAX, &[1], later), Err(KEPT - MINUTE));
        for known in [0, KEYS_MAX - 1] {
            assert_eq!(admit(&key_quota, known, &[1], later), Ok(0));
        }
        // A name that one range refuses does not count in the others.
        assert_eq!(admit(&key_quota, KEYS_MAX, &[0, 1, 2], later), Err(KEPT - MINUTE));
        assert_eq!(admit(&key_quota, KEYS_MAX, &[0, 2], later), Ok(2));
    }

    #[test]
    fn a_name_counts_until_its_session_is_gone() {
        let (key_quota, later) = (full(), START + MINUTE);
        assert_eq!(admit(&key_quota, 0, &[1], later), Ok(0));
        // All sessions are gone but the one that was used again.
        for n in 1..KEYS_MAX {
            assert_eq!(admit(&key_quota, n, &[1], START + KEPT), Ok(1), "{n}");
        }
        assert_eq!(admit(&key_quota, KEYS_MAX, &[1], START + KEPT), Err(MINUTE));
        assert_eq!(admit(&key_quota, KEYS_MAX, &[1], later + KEPT), Ok(1));
    }

    #[test]
    fn shared_names_are_looked_for_until_their_sessions_are_gone() {
        let key_quota = KeyQuota::default();
        let outlived = [START, START + KEPT, START + KEPT + MINUTE];
        assert_eq!(outlived.map(|now| key_quota.has_outlived_shared(now)), [false, false, true]);
    }

    #[test]
    fn a_name_without_a_session_does_not_count() {
        let key_quota = full();
        key_quota.forget(ClientId(7), RangeId(1), ShareSize::Normal);
        assert_eq!(admit(&key_quota, KEYS_MAX, &[1], START), Ok(1));
        assert_eq!(admit(&key_quota, 7, &[1], START), Err(KEPT));
    }
}
