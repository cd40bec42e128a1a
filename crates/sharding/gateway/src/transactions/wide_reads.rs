//! Executes *wide reads*: the steps of a transaction that read a key interval from all ranges
//! (shards). Keys are assigned to ranges by hash, so any range may have keys of the interval.
//!
//! Each range could return enough to fill the whole response. So during two-phase commit the ranges
//! only lock the interval, and the coordinator reads it afterwards from their history. It reads
//! each range at its *base*: the revision and time on which that range ran its steps, before their
//! writes.
//!
//! A read must also see the earlier steps of its own transaction, which an [`Overlay`] collects.
//! For example, `a/1` and `a/2` exist, and the steps delete `a/1`, put `a/3`, and read the prefix
//! `a/`. The bases have `a/1` and `a/2`. The overlay removes `a/1` and adds `a/3`, which is read at
//! the revision of its put.
//!
//! A *branch* is the steps that run if the transaction's compares succeed, or those that run
//! otherwise. A *span* is the interval of key hashes that a range owns.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::command::{RangeRead, RangeReadPoint, TxnOperation, TxnStep, tag_position};
use holdfast_model::limits::{REQUEST_BYTES_MAX, SCAN_PAGE_KEYS_MAX};
use holdfast_model::{Revision, Span, position};

use super::TxnService;
use super::coordinator::TxnRequest;
use crate::auth::{Keys, Verb};
use crate::merge::read_interval;
use crate::permissions::access_of;
use crate::query::{Query, QueryResult, ReadSpec};
use crate::router::fan_out;
use crate::types::{ApiError, HistoryPoint};

/// The writes that precede a read.
#[derive(Default)]
struct Overlay<'a> {
    /// The single keys of the interval that were stored or deleted.
    keys: BTreeSet<&'a Bytes>,
    /// The stored ones, with the revision of the write.
    stored: Vec<(&'a Bytes, Revision)>,
    /// The deleted intervals; an empty end is no end.
    deleted: BTreeSet<(&'a Bytes, &'a Bytes)>,
}

impl TxnService {
    /// Fills in the results of the wide reads of a transaction that ran on `bases`.
    pub(super) async fn read_wide(
        &self,
        request: &TxnRequest,
        bases: &[RangeReadPoint],
        outcome: &mut kv::TxnOutcome,
    ) -> Result<(), ApiError> {
        let point = |of: &RangeReadPoint| HistoryPoint {
            revision: Revision(of.revision),
            clock_ms: of.clock_ms,
        };
        let points: Vec<_> = bases.iter().map(|base| (base.span(), point(base))).collect();
        let steps = request.txn.branch(outcome.succeeded);
        let mut bytes_left = REQUEST_BYTES_MAX;
        for (index, step) in steps.iter().enumerate() {
            let Some(TxnOperation::Range(read)) = &step.operation else { continue };
            // An interval within one hash tag (`{tag}`) is in one range, which has already read it.
            if tag_position(&read.start, &read.end).is_some() {
                continue;
            }
            let overlay = Overlay::of(&steps[..index], read, outcome);
            let (mut entries, mut more) =
                self.read_unwritten(request, &points, read, &overlay, bytes_left).await?;
            let mut reads = Vec::new();
            for (key, revision) in &overlay.stored {
                reads.push(self.read_stored(request, key, *revision));
            }
            for stored in fan_out(reads).await {
                let entry = stored?;
                let value = if read.keys_only { Bytes::new() } else { entry.value };
                entries.push(kv::Entry { value, ..entry });
            }
            entries.sort_by(|a, b| a.key.cmp(&b.key));
            more |= entries.len() > limit_of(read);
            entries.truncate(limit_of(read));
            outcome.results[index] = kv::TxnResult::Range { entries, more };
            // Truncates the results to the size limit of a response.
            kv::truncate_wide_reads(steps, &mut outcome.results);
            if let kv::TxnResult::Range { entries, .. } = &outcome.results[index] {
                bytes_left = bytes_left.saturating_sub(weight(entries));
            }
        }
        Ok(())
    }

    /// Reads the keys that `overlay` leaves as they were, until they exceed the limit of `read` or
    /// `bytes_max`. Also returns whether they do.
    async fn read_unwritten(
        &self,
        request: &TxnRequest,
        points: &[(Span, HistoryPoint)],
        read: &RangeRead,
        overlay: &Overlay<'_>,
        bytes_max: usize,
    ) -> Result<(Vec<kv::Entry>, bool), ApiError> {
        let TxnRequest { call, keyspace, .. } = request;
        // Entries that the overlay replaces do not count towards `bytes_max`. So a page may be
        // larger, or a key of the overlay could be returned after one that was left out.
        let page_bytes = if overlay.keys.is_empty() { bytes_max } else { REQUEST_BYTES_MAX };
        let mut entries = Vec::new();
        // The gaps are the parts of the interval outside the deleted intervals.
        for mut gap in overlay.gaps(read) {
            loop {
                let wanted = limit_of(read) + 1 - entries.len() + overlay.keys.len();
                gap.limit = u32::try_from(wanted).unwrap_or(u32::MAX);
                let (page, more) =
                    read_interval(&self.router, call, *keyspace, points, &gap, page_bytes).await?;
                let next = page.last().map(|last| Bytes::from([&last.key[..], &[0]].concat()));
                entries.extend(page.into_iter().filter(|entry| !overlay.keys.contains(&entry.key)));
                let is_full = entries.len() > limit_of(read) || weight(&entries) > bytes_max;
                match next {
                    _ if !more && !is_full => break,
                    Some(next) if !is_full => gap.start = next,
                    _ => return Ok((entries, true)),
                }
            }
        }
        Ok((entries, false))
    }

    /// Reads the version of `key` that the transaction has stored, even if it has expired since.
    async fn read_stored(
        &self,
        request: &TxnRequest,
        key: &Bytes,
        revision: Revision,
    ) -> Result<kv::Entry, ApiError> {
        let at = Some(HistoryPoint { revision, clock_ms: 0 });
        // `passed_rate_limit`: the keyspace's rate limit counts this read, but does not reject it.
        let spec = ReadSpec { at, passed_rate_limit: true, ..ReadSpec::default() };
        let (locator, query) = (request.at(position(key)), Query::Get(key.clone()));
        match self.router.read(&request.call, locator, &spec, &query).await?.reply {
            QueryResult::Get(Some(entry)) => Ok(entry),
            other => Err(ApiError::unexpected("get", &other)),
        }
    }
}

impl<'a> Overlay<'a> {
    /// Collects the writes of the `earlier` steps. No step deletes a key that another one stores.
    fn of(earlier: &'a [TxnStep], read: &RangeRead, outcome: &kv::TxnOutcome) -> Self {
        let mut overlay = Self::default();
        for (index, step) in earlier.iter().enumerate() {
            match step.operation.as_ref().map(access_of) {
                Some((Verb::Write, Keys::Interval { start, end })) => {
                    overlay.deleted.insert((start, end));
                }
                Some((Verb::Write, Keys::One(key)))
                    if *key >= read.start && is_before(key, &read.end) =>
                {
                    overlay.keys.insert(key);
                    if !matches!(step.operation, Some(TxnOperation::Delete(_))) {
                        overlay.stored.push((key, outcome.revision_of(index)));
                    }
                }
                _ => {}
            }
        }
        overlay
    }

    /// Returns the sections of `read` that lie between the deleted intervals, in order.
    fn gaps(&self, read: &RangeRead) -> Vec<RangeRead> {
        let (mut gaps, mut rest) = (Vec::new(), read.clone());
        for &(start, end) in self.deleted.iter().filter(|(start, _)| is_before(start, &read.end)) {
            if rest.start < *start {
                gaps.push(RangeRead { end: start.clone(), ..rest.clone() });
            }
            if end.is_empty() {
                return gaps;
            }
            rest.start = rest.start.max(start.clone()).max(end.clone());
        }
        gaps.extend(is_before(&rest.start, &rest.end).then_some(rest));
        gaps
    }
}

fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

fn limit_of(read: &RangeRead) -> usize {
    if read.limit == 0 { SCAN_PAGE_KEYS_MAX } else { SCAN_PAGE_KEYS_MAX.min(read.limit as usize) }
}

fn weight(entries: &[kv::Entry]) -> usize {
    entries.iter().map(kv::Entry::weight).sum()
}
