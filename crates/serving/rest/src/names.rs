//! Names of writes, and how many of them may have a session because of this node.
//!
//! Each `Idempotency-Key` opens a session, which is one of the [`SESSIONS_PER_RANGE_MAX`] of its
//! range until [`KEPT_S`] after its last use. The clients of the SDK need sessions too, and a
//! single script could leave them none. So a node counts the names that it admits to a range, and
//! refuses further ones beyond its [share](ShareSize).
//!
//! Closing the sessions earlier is no way out: they hold the answers to repeated writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_gateway::api::ApiError;
use holdfast_model::limits::{
    RANGES_PER_KEYSPACE_MAX, SESSION_IDLE_MAX, SESSIONS_PER_RANGE_MAX, SPLITTABLE_FACTOR,
};
use holdfast_model::{ClientId, RangeId};

/// Maximum number of names in a normal share.
const NAMES_MAX: usize = 15_000;
const _: () = assert!(
    3 * NAMES_MAX <= SESSIONS_PER_RANGE_MAX / 2,
    "three nodes that use up their shares leave half of a range's sessions to others"
);
/// Number of shares of each size, which bounds their memory. Ranges whose ids differ by a multiple
/// of it have one together.
const SHARES: u64 = RANGES_PER_KEYSPACE_MAX as u64;
/// Time for which a session counts after its last use, seconds: it ends when it has been idle for
/// long enough, and its id stays refused for five more minutes.
const KEPT_S: u32 = SESSION_IDLE_MAX.as_secs() as u32 + 5 * 60;

/// The size of a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ShareSize {
    Normal,
    /// For a range that may split.
    Large,
}

impl ShareSize {
    const ALL: [Self; 2] = [Self::Normal, Self::Large];

    fn names_max(self) -> usize {
        match self {
            Self::Normal => NAMES_MAX,
            Self::Large => NAMES_MAX * SPLITTABLE_FACTOR,
        }
    }
}

/// The names that this node has admitted, by range.
#[derive(Debug, Default)]
pub(crate) struct Names {
    shares: Mutex<BTreeMap<(u64, ShareSize), Share>>,
    /// The time at which this process first kept the names of users apart.
    per_user_since: OnceLock<Duration>,
}

/// The names that count in one range.
#[derive(Debug, Default)]
struct Share {
    /// Times at which names cease to count, seconds. 64 bits of a name are enough: if two are taken
    /// for the same one, a session is not counted.
    ends_s: BTreeMap<u64, u32>,
    /// A time before which no name of a full share ceases to count, seconds.
    first_end_s: u32,
}

impl Names {
    /// Admits the name behind `client` to all of `ranges`. Returns those in which it did not count
    /// yet.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`] if one of the ranges has no room for it; then it counts in none.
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
            let wait_s = share.wait_s(name_in(client, *range), size.names_max(), now_s);
            if wait_s > 0 {
                return Err(no_room(size.names_max(), wait_s));
            }
        }
        let mut new = BTreeSet::new();
        for range in ranges {
            let share = shares.entry((range.0 % SHARES, size)).or_default();
            if share.count(name_in(client, *range), now_s) {
                new.insert(*range);
            }
        }
        Ok(new)
    }

    /// Whether the name behind `client` counts in `range`.
    pub fn has(&self, client: ClientId, range: RangeId, now: Duration) -> bool {
        let shares = self.shares.lock();
        ShareSize::ALL.into_iter().any(|size| {
            let share = shares.get(&(range.0 % SHARES, size));
            let end_s = share.and_then(|share| share.ends_s.get(&name_in(client, range)));
            end_s.is_some_and(|end_s| u64::from(*end_s) > now.as_secs())
        })
    }

    /// Whether all sessions have expired that were opened while users shared their names. Call it
    /// only once they no longer do: the time counts from the first call.
    pub fn has_outlived_shared(&self, now: Duration) -> bool {
        let since = *self.per_user_since.get_or_init(|| now);
        now.saturating_sub(since).as_secs() > u64::from(KEPT_S)
    }

    /// Ceases to count a name for which no session was opened.
    pub fn forget(&self, client: ClientId, range: RangeId, size: ShareSize) {
        if let Some(share) = self.shares.lock().get_mut(&(range.0 % SHARES, size)) {
            share.ends_s.remove(&name_in(client, range));
        }
    }
}

impl Share {
    /// Returns the time until there may be room for `name`, seconds; 0 if there is room now.
    fn wait_s(&mut self, name: u64, names_max: usize, now_s: u32) -> u32 {
        let is_known = self.ends_s.get(&name).is_some_and(|end_s| *end_s > now_s);
        if is_known || self.ends_s.len() < names_max {
            return 0;
        }
        // A full share is searched at most once a second, however many names are refused.
        if self.first_end_s <= now_s {
            self.ends_s.retain(|_, end_s| *end_s > now_s);
            self.first_end_s = self.ends_s.values().copied().min().unwrap_or(now_s);
        }
        match self.ends_s.len() < names_max {
            true => 0,
            false => self.first_end_s.saturating_sub(now_s).max(1),
        }
    }

    /// Counts `name` from now on. Returns whether it did not count yet.
    fn count(&mut self, name: u64, now_s: u32) -> bool {
        let former_end_s = self.ends_s.insert(name, now_s + KEPT_S);
        former_end_s.is_none_or(|end_s| end_s <= now_s)
    }
}

/// Returns the bits by which a name is known in a range. Those of a client are a digest already.
fn name_in(client: ClientId, range: RangeId) -> u64 {
    client.0 as u64 ^ range.0
}

fn no_room(names_max: usize, wait_s: u32) -> ApiError {
    let minutes = KEPT_S / 60;
    let what = format!(
        "too many new Idempotency-Key values (at most {names_max} per range and node in {minutes} \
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
    fn admit(names: &Names, n: usize, ranges: &[u64], now: Duration) -> Result<usize, Duration> {
        let ranges = ranges.iter().copied().map(RangeId).collect();
        match names.admit(ClientId(n as u128), &ranges, ShareSize::Normal, now) {
            Ok(new) => Ok(new.len()),
            Err(ApiError::Overloaded { retry_after, .. }) => Err(retry_after),
            Err(other) => panic!("{other}"),
        }
    }

    /// Names that leave no room in range 1.
    fn full() -> Names {
        let names = Names::default();
        for n in 0..NAMES_MAX {
            assert_eq!(admit(&names, n, &[1], START), Ok(1), "{n}");
        }
        names
    }

    #[test]
    fn a_full_share_refuses_new_names_and_no_others() {
        let (names, later) = (full(), START + MINUTE);
        assert_eq!(admit(&names, NAMES_MAX, &[1], later), Err(KEPT - MINUTE));
        for known in [0, NAMES_MAX - 1] {
            assert_eq!(admit(&names, known, &[1], later), Ok(0));
        }
        // A name that one range refuses does not count in the others.
        assert_eq!(admit(&names, NAMES_MAX, &[0, 1, 2], later), Err(KEPT - MINUTE));
        assert_eq!(admit(&names, NAMES_MAX, &[0, 2], later), Ok(2));
    }

    #[test]
    fn a_name_counts_until_its_session_is_gone() {
        let (names, later) = (full(), START + MINUTE);
        assert_eq!(admit(&names, 0, &[1], later), Ok(0));
        // All sessions are gone but the one that was used again.
        for n in 1..NAMES_MAX {
            assert_eq!(admit(&names, n, &[1], START + KEPT), Ok(1), "{n}");
        }
        assert_eq!(admit(&names, NAMES_MAX, &[1], START + KEPT), Err(MINUTE));
        assert_eq!(admit(&names, NAMES_MAX, &[1], later + KEPT), Ok(1));
    }

    #[test]
    fn shared_names_are_looked_for_until_their_sessions_are_gone() {
        let names = Names::default();
        let outlived = [START, START + KEPT, START + KEPT + MINUTE];
        assert_eq!(outlived.map(|now| names.has_outlived_shared(now)), [false, false, true]);
    }

    #[test]
    fn a_name_without_a_session_does_not_count() {
        let names = full();
        names.forget(ClientId(7), RangeId(1), ShareSize::Normal);
        assert_eq!(admit(&names, NAMES_MAX, &[1], START), Ok(1));
        assert_eq!(admit(&names, 7, &[1], START), Err(KEPT));
    }
}
