//! Gives readers the prepared transactions of a range (one shard), so that reads can wait for their
//! locks.
//!
//! In two-phase commit, a *part* is the prepared work of one range, and its locks are called
//! *claims*. A *decision* is the commit record in the coordinator's range.
//!
//! The parts are kept in memory, outside the engine. The state machine makes a part visible to
//! readers before the engine batch that stores it, and hides it after the batch that deletes it. A
//! reader loads the parts, then the engine's *read point* (its newest revision, log index and
//! clock), and retries if the parts have changed meanwhile, as with a seqlock. The result contains
//! every part of that read point.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use holdfast_model::RangeEpoch;

use super::Reader;
use crate::transactions::Transactions;
use crate::{Decision, Error, PreparedParts, ReadPoint, Result};

/// The parts whose claims readers must respect.
#[derive(Default)]
pub(crate) struct PublishedParts {
    /// `None` while a snapshot replaces the state.
    parts: ArcSwapOption<PreparedParts>,
    /// Grows with every change. It is even if the range is known to have no parts.
    version: AtomicU64,
}

impl PublishedParts {
    /// Replaces the parts. Only the state machine calls it.
    pub fn publish(&self, parts: Option<Arc<PreparedParts>>) {
        let may_have_parts = parts.as_ref().is_none_or(|parts| !parts.is_empty());
        self.parts.store(parts);
        let even = (self.version.load(Ordering::SeqCst) | 1) + 1;
        self.version.store(even + u64::from(may_have_parts), Ordering::SeqCst);
    }
}

impl Reader {
    /// Whether the range may store a part. Cost: one atomic load.
    #[inline]
    pub fn has_parts(&self) -> bool {
        self.claims_version() & 1 == 1
    }

    /// Returns a number that changes whenever [`Reader::parts`] does.
    #[inline]
    pub fn claims_version(&self) -> u64 {
        self.shared.parts.version.load(Ordering::SeqCst)
    }

    /// Returns the stored parts; none while a snapshot replaces the state.
    pub fn parts(&self) -> Arc<PreparedParts> {
        self.shared.parts.parts.load_full().unwrap_or_default()
    }

    /// Returns the newest read point, and at least the parts that are stored at that point.
    ///
    /// # Errors
    /// [`Error::WrongSpan`], the error for keys that the range does not own, while a Raft snapshot
    /// replaces the state.
    #[inline]
    pub fn point_with_parts(&self) -> Result<(ReadPoint, Option<Arc<PreparedParts>>)> {
        // It repeats only if apply has changed the parts between two loads.
        loop {
            let version = self.claims_version();
            // The parts are absent while a snapshot replaces the state.
            let withdrawn = || Error::WrongSpan { epoch: RangeEpoch(0) };
            let load = || self.shared.parts.parts.load_full().ok_or_else(withdrawn);
            let parts = (version & 1 == 1).then(load).transpose()?;
            let point = self.point();
            if self.claims_version() == version {
                return Ok((point, parts));
            }
        }
    }

    /// Returns the stored decisions, by the ID of their attempt (one run of the commit protocol).
    pub fn decisions(&self) -> Arc<BTreeMap<u64, Arc<Decision>>> {
        self.shared.metadata.load().transactions.decisions.clone()
    }

    /// Whether the parts and decisions in memory equal the stored ones. Only tests use it.
    ///
    /// # Errors
    /// As [`Reader::state_hash`].
    pub fn claims_match_stored_parts(&self) -> Result<bool> {
        let (point, metadata) = (self.point(), self.shared.metadata.load_full());
        let (stored, shown) = (Transactions::load(&self.engine, point)?, self.parts());
        // Fails if apply has advanced meanwhile, which would make the comparison meaningless.
        self.check_still_current(point, &metadata)?;
        let Transactions { parts, decisions, .. } = &metadata.transactions;
        Ok(stored.parts == *parts && stored.parts == shown && stored.decisions == *decisions)
    }
}
