//! The second pass of an undelete: writes back the deleted keys that the [`DryRun`] has found. Each
//! write is conditional on the key's absence.
//!
//! Each range (shard) has its *sources*: the backups, and the old versions still in the cluster,
//! from which deleted values are read. TTLs expire by each range's own clock, so they are converted
//! to wall time. In [`Counts`], a key is `kept` if it exists again, and `left_out` if its TTL or
//! lease has expired.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use holdfast_client::{Condition, Entry, Operation};
use holdfast_model::limits::{BATCH_OPERATIONS_MAX, TTL_MAX, TTL_MIN};
use holdfast_model::{ClusterMap, LeaseId};
use holdfast_runtime::sleep;
use holdfast_wire::v1::KeyVersion;
use parking_lot::Mutex;

use super::dry_run::ranges_at_once;
use super::finder::{DeletionFinder, Value};
use super::sources::RangeSources;
use super::timeline::SelectionMatch;
use super::{Counts, DryRun, Options, Undelete, empty_scan, serving_name};
use crate::snapshot::detached;
use crate::{Error, Result};

/// Size of the values at which a batch of writes is sent.
const BATCH_BYTES: usize = 4 << 20;
/// Maximum number of attempts to write a key, apart from those that a rate limit delays.
const ATTEMPTS_MAX: u32 = 5;
/// Maximum number of times that a batch waits for the rate limit of its keyspace.
const ROUNDS_MAX: u32 = 10_000;
/// Shortest pause before the next attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A key to put back.
struct PendingPut {
    version: KeyVersion,
    expires_wall_ms: Option<u64>,
}

impl Undelete<'_> {
    /// Puts back the last value of each key that the dry run has found.
    ///
    /// # Errors
    /// Only some of the keys were put back; see [`Undelete::counts`].
    ///
    /// # Panics
    /// If the dry run has a [gap that the options do not accept](DryRun::unaccepted_gap).
    pub async fn restore(&self, dry_run: &DryRun) -> Result<Counts> {
        assert_eq!(dry_run.unaccepted_gap(), None, "an inexact result is the operator's choice");
        self.check_name().await?;
        let failure = Mutex::new(None);
        let mut ranges = Vec::new();
        for range_sources in &dry_run.ranges {
            // After a failure, the ranges in progress finish, so that their writes are counted.
            ranges.push(async {
                let has_failed = failure.lock().is_some();
                if !has_failed
                    && let Err(error) = self.restore_range(range_sources, dry_run.options).await
                {
                    failure.lock().get_or_insert(error);
                }
            });
        }
        stream::iter(ranges)
            .buffer_unordered(ranges_at_once(&dry_run.ranges)?)
            .collect::<()>()
            .await;
        failure.into_inner().map_or(Ok(()), Err)?;
        self.check_name().await?;
        Ok(self.counts())
    }

    /// Checks that the keyspace name, which writes use, still refers to the one with the deletions.
    async fn check_name(&self) -> Result<()> {
        let map = ClusterMap::try_from(self.client.backups().map().await?);
        let map = map.map_err(|error| holdfast_client::Error::Malformed(error.to_string()))?;
        if serving_name(&map, self.keyspace)? != self.client.keyspace_name() {
            return Err(Error::Invalid("the keyspace was renamed; run the command again".into()));
        }
        Ok(())
    }

    /// Puts back the keys of one range, which it reads from the backups and the history in
    /// `range_sources`.
    async fn restore_range(&self, range_sources: &RangeSources, options: Options) -> Result<()> {
        // The clock of a range can lag behind the wall time. A scan finds out by how much.
        let mut clocks =
            empty_scan(&self.client, &self.prefix).range_id(range_sources.range).start()?;
        clocks.next_page().await?;
        // Yields the deleted keys. The template is a read request with the keyspace and the prefix.
        let mut finder =
            DeletionFinder::open(&self.client, &self.template(), &range_sources.sources).await?;
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(deleted) = finder.next().await? {
            // Deletions are dated only approximately, so it can be unknown whether this one is
            // among those that the user has selected.
            if deleted.selection_match == SelectionMatch::Uncertain && !options.include_uncertain {
                continue;
            }
            // `clock_offset_ms` is the offset of wall time from the range's clock, if a backup has
            // recorded it.
            let Value { version, clock_offset_ms } = deleted.last;
            let expires_at_ms = Some(version.expires_at_ms).filter(|ms| *ms != 0);
            let entry = Entry { key: version.key.clone(), expires_at_ms, ..Entry::default() };
            let expires_wall_ms = match clock_offset_ms {
                Some(clock_offset_ms) => {
                    expires_at_ms.map(|ms| ms.saturating_add_signed(clock_offset_ms))
                }
                None => clocks.expires_at_wall_ms(&entry),
            };
            bytes += version.key.len() + version.value.len();
            // `detached` copies the version, so that it does not keep its read buffer in memory.
            batch.push(PendingPut { version: detached(version), expires_wall_ms });
            if batch.len() == BATCH_OPERATIONS_MAX || bytes >= BATCH_BYTES {
                self.write(std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
        }
        self.write(batch).await
    }

    /// Writes the keys that do not exist, and counts the outcomes.
    async fn write(&self, mut pending: Vec<PendingPut>) -> Result<()> {
        let mut attempts = 0;
        for _ in 0..ROUNDS_MAX {
            let failure;
            (pending, failure) = self.write_once(pending).await?;
            (self.progress)(self.counts());
            let pause = match failure {
                None => return Ok(()),
                Some(holdfast_client::Error::Overloaded { retry_after, .. }) => retry_after,
                Some(error) => {
                    attempts += 1;
                    if attempts == ATTEMPTS_MAX || !(error.is_retryable() || error.is_unknown()) {
                        return Err(error.into());
                    }
                    RETRY_PAUSE
                }
            };
            sleep(pause.max(RETRY_PAUSE)).await;
        }
        Err(holdfast_client::Error::Unavailable("the keyspace remains overloaded".into()).into())
    }

    /// Sends one batch. Returns the keys that have failed, with the most severe of their errors.
    async fn write_once(
        &self,
        mut pending: Vec<PendingPut>,
    ) -> Result<(Vec<PendingPut>, Option<holdfast_client::Error>)> {
        let mut batch = self.client.batch();
        let mut puts = Vec::new();
        let before = pending.len();
        let now = (self.wall)();
        pending.retain(|candidate| candidate.put(now).map(|put| puts.push(put)).is_some());
        self.counts.lock().left_out += (before - pending.len()) as u64;
        for put in puts {
            batch = batch.push_if(Condition::IfAbsent, put);
        }
        let results = if batch.is_empty() { Vec::new() } else { batch.send().await? };
        let (mut failed, mut worst) = (Vec::new(), None);
        let mut counts = self.counts.lock();
        for (candidate, result) in pending.into_iter().zip(results) {
            match result {
                Ok(response) if response.applied => counts.restored += 1,
                Ok(_) => counts.kept += 1,
                Err(holdfast_client::Error::LeaseNotFound(_)) => counts.left_out += 1,
                Err(error) => {
                    counts.is_uncertain |= error.is_unknown();
                    failed.push(candidate);
                    worst = worst.into_iter().chain([error]).max_by_key(severity);
                }
            }
        }
        Ok((failed, worst))
    }
}

impl PendingPut {
    /// Returns the write; `None` if the key has less time left than the shortest TTL.
    fn put(&self, now: Duration) -> Option<Operation> {
        let KeyVersion { key, value, lease_id, .. } = &self.version;
        let put = Operation::put(key.clone(), value.clone()).lease(LeaseId(*lease_id));
        match self.expires_wall_ms.map(|ms| Duration::from_millis(ms).saturating_sub(now)) {
            None => Some(put),
            Some(left) => (left >= TTL_MIN).then(|| put.ttl(left.min(TTL_MAX))),
        }
    }
}

/// Orders errors by how little a retry can help.
fn severity(error: &holdfast_client::Error) -> u8 {
    match error {
        holdfast_client::Error::Overloaded { .. } => 0,
        error if error.is_retryable() || error.is_unknown() => 1,
        _ => 2,
    }
}
