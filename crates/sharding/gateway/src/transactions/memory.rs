//! The state that the coordinators of a node keep between requests. Safety depends on none of it.
//!
//! An *attempt* is one run of two-phase commit for a request. Its *age* is the wall time of the
//! request's first attempt, less any [head start](super::losses).
//! The older attempt wins a conflict.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use holdfast_env::lock::Mutex;
use holdfast_model::{ClientId, KeyspaceId, LeaseId, RangeId};

use super::losses::Losses;

/// Maximum number of ages that are kept for retries.
const AGES_MAX: usize = 1_024;
/// Maximum number of ranges that are remembered as unavailable.
const UNAVAILABLE_MAX: usize = 16_384;
/// Maximum number of leases whose sweeps are remembered.
const SWEEPS_MAX: usize = 4_096;

/// The locks are needed because every thread coordinates requests.
#[derive(Default)]
pub(crate) struct CoordinatorMemory {
    /// The latest requests that ended without a decision, and their ages.
    ages: Mutex<VecDeque<(RequestId, u64)>>,
    /// The latest requests whose compares of revisions have failed.
    pub(super) losses: Losses,
    /// The ranges that have failed to vote or decide, and have not been probed successfully since.
    unavailable: Mutex<BTreeSet<RangeId>>,
    /// The leases that were swept last.
    sweeps: Mutex<VecDeque<((KeyspaceId, LeaseId), SharedSweep)>>,
}

/// The identity of a request and its retries: the client and sequence number of its session, if it
/// has one, and the hash of its transaction.
pub(super) type RequestId = (Option<(ClientId, u64)>, u64);

/// Locked during a sweep, so that those of one lease follow each other.
type SharedSweep = Arc<tokio::sync::Mutex<Swept>>;

/// The findings of the sweeps of an ended lease.
#[derive(Clone, Copy, Default)]
pub(super) struct Swept {
    /// The end of the lease. Its ID may be granted again later.
    pub ended_ms: u64,
    /// The number of attachments whose keys had left the lease.
    pub stale: u64,
}

/// Keeps the age of a request for its retry, unless it is [decided](Undecided::decided) first.
pub(super) struct Undecided<'a> {
    pub memory: &'a CoordinatorMemory,
    pub request: Option<RequestId>,
    pub age_ms: u64,
}

impl CoordinatorMemory {
    /// Returns the age of an earlier copy of a request. SDKs send it again after a second, and it
    /// could starve if that made it the youngest.
    pub(super) fn take_age(&self, request: RequestId) -> Option<u64> {
        let mut ages = self.ages.lock();
        let index = ages.iter().position(|(id, _)| *id == request)?;
        ages.remove(index).map(|(_, age_ms)| age_ms)
    }

    /// Keeps the age of a request, unless an earlier copy has left one.
    pub(super) fn keep_age(&self, request: RequestId, age_ms: u64) {
        let mut ages = self.ages.lock();
        if ages.iter().all(|(id, _)| *id != request) {
            ages.truncate(AGES_MAX - 1);
            ages.push_front((request, age_ms));
        }
    }

    /// Returns the state that a revocation shares with the sweeps that run in the background.
    pub(super) fn sweep_of(&self, keyspace: KeyspaceId, lease: LeaseId) -> SharedSweep {
        let mut sweeps = self.sweeps.lock();
        let known = sweeps.iter().position(|(id, _)| *id == (keyspace, lease));
        let sweep =
            known.and_then(|index| sweeps.remove(index)).map(|(_, it)| it).unwrap_or_default();
        sweeps.truncate(SWEEPS_MAX - 1);
        sweeps.push_front(((keyspace, lease), sweep.clone()));
        sweep
    }

    pub(super) fn is_unavailable(&self, range: RangeId) -> bool {
        self.unavailable.lock().contains(&range)
    }

    pub(super) fn note_unavailable(&self, range: RangeId) {
        let mut unavailable = self.unavailable.lock();
        if unavailable.len() == UNAVAILABLE_MAX {
            unavailable.pop_first();
        }
        unavailable.insert(range);
    }

    pub(super) fn note_available(&self, range: RangeId) {
        self.unavailable.lock().remove(&range);
    }
}

impl Undecided<'_> {
    pub(super) fn decided(mut self) {
        self.request = None;
    }
}

impl Drop for Undecided<'_> {
    fn drop(&mut self) {
        if let Some(request) = self.request {
            self.memory.keep_age(request, self.age_ms);
        }
    }
}
