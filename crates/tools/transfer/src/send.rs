//! Writes one batch of `holdfast load`, with retries, until each record has a final outcome.
//!
//! A record is *in doubt* if an attempt had an unknown outcome and so may have written it.
//!
//! Invariants:
//! * A record is rejected only if it fails in a request of its own. A node rejects a whole request
//!   if one record breaks a limit, so such a request is bisected.
//! * A record in doubt can only fail as unknown, whatever error its retries get.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_client::{Client, Error, Operation};
use holdfast_model::RangeId;
use holdfast_model::limits::{TTL_MAX, TTL_MIN};

use crate::format::Record;
use crate::queues::{Batch, NumberedRecord};
use crate::{RETRY_DELAY, THROTTLED_RETRIES_MAX, throttle_delay, wall_ms};

/// Maximum number of attempts to write a record that the cluster cannot accept at the moment.
const ATTEMPTS_MAX: u32 = 30;

/// Whether the record itself is invalid, so that loading continues without it. Errors that concern
/// the caller, such as an expired token, stop the load. It can be resumed once they are fixed.
pub(super) fn is_rejection(error: &Error) -> bool {
    matches!(error, Error::Invalid(_) | Error::TooLarge { .. } | Error::FailedPrecondition(_))
}

/// A finished batch. All its records belong to one range (shard).
pub(super) struct BatchResult {
    pub(super) range: RangeId,
    /// The index of the client that sent it.
    pub(super) writer: usize,
    /// Number of its records.
    pub(super) records: usize,
    /// The line numbers of the records that failed, with their errors.
    pub(super) failures: Vec<(u64, Error)>,
    /// Number of records that expired before they could be written.
    pub(super) expired: u64,
    /// Whether the cluster throttled any attempt.
    pub(super) was_throttled: bool,
}

/// Counts of the attempts at a batch that left records to retry.
#[derive(Clone, Copy, Default)]
struct Attempts {
    /// Attempts that the cluster could not serve.
    failed: u32,
    /// Attempts that the cluster throttled.
    throttled: u32,
}

impl Attempts {
    /// Returns the pause before another attempt at a record that has just failed with `error`;
    /// `None` if the record must not be retried.
    fn pause(self, error: &Error) -> Option<Duration> {
        match throttle_delay(error) {
            Some(wait) => (self.throttled < THROTTLED_RETRIES_MAX).then_some(wait),
            None => (self.failed + 1 < ATTEMPTS_MAX && may_retry(error)).then_some(RETRY_DELAY),
        }
    }

    /// Adds an attempt.
    fn add(&mut self, has_failed: bool, was_throttled: bool) {
        self.failed += u32::from(has_failed);
        self.throttled += u32::from(was_throttled);
    }
}

/// Returns the put of a record with its remaining TTL, or `None` if the record has expired. A
/// record that `is_in_doubt` is sent even then: the retry makes the range reject a delayed copy of
/// the earlier attempt, which could otherwise overwrite later lines.
fn put(record: &Record, is_in_doubt: bool) -> Option<Operation> {
    let put = Operation::put(record.key.clone(), record.value.clone());
    let Some(end) = record.expires_at_ms else { return Some(put) };
    let left = Duration::from_millis(end.saturating_sub(wall_ms()));
    (is_in_doubt || !left.is_zero()).then(|| put.ttl(left.clamp(TTL_MIN, TTL_MAX)))
}

/// Writes the records of one batch and retries those that the cluster cannot accept at the moment.
pub(super) async fn send(client: Client, batch: Batch) -> BatchResult {
    let Batch { range, writer, records } = batch;
    let count = records.len();
    let mut sending = BatchState { parts: vec![records], ..BatchState::default() };
    while let Some(part) = sending.parts.pop() {
        let results = sending.write(&client, part).await;
        if let Some(pause) = sending.handle_results(results) {
            tokio::time::sleep(pause).await;
        }
    }
    let BatchState { mut failures, expired, attempts, .. } = sending;
    failures.sort_by_key(|(line, _)| *line);
    BatchResult {
        range,
        writer,
        records: count,
        failures,
        expired,
        was_throttled: attempts.throttled > 0,
    }
}

/// The state of a batch over its attempts.
#[derive(Default)]
struct BatchState {
    /// The records that are left to write, in parts that are sent together; the last one is next.
    parts: Vec<Vec<NumberedRecord>>,
    /// The lines that an attempt may have written.
    in_doubt: BTreeSet<u64>,
    attempts: Attempts,
    failures: Vec<(u64, Error)>,
    /// Number of records that expired before they could be written.
    expired: u64,
}

impl BatchState {
    /// Sends the records that have not expired, and returns each with its error, if it has one.
    async fn write(
        &mut self,
        client: &Client,
        part: Vec<NumberedRecord>,
    ) -> Vec<(NumberedRecord, Option<Error>)> {
        let mut batch = client.batch();
        let mut sent = Vec::with_capacity(part.len());
        for (line, record) in part {
            match put(&record, self.in_doubt.contains(&line)) {
                Some(put) => {
                    batch = batch.push(put);
                    sent.push((line, record));
                }
                None => self.expired += 1,
            }
        }
        match batch.send().await {
            Ok(results) => sent.into_iter().zip(results.into_iter().map(Result::err)).collect(),
            Err(error) => sent.into_iter().map(|record| (record, Some(error.clone()))).collect(),
        }
    }

    /// Fails or requeues the unsuccessful records of an attempt. Returns the pause before the next
    /// attempt, if one is needed.
    fn handle_results(
        &mut self,
        results: Vec<(NumberedRecord, Option<Error>)>,
    ) -> Option<Duration> {
        let is_alone = results.len() == 1;
        // `suspects` were rejected together, and are bisected to find the invalid ones.
        let (mut retries, mut suspects, mut pause) = (Vec::new(), Vec::new(), None);
        let (mut has_failed, mut was_throttled) = (false, false);
        for ((line, record), error) in results {
            let Some(error) = error else { continue };
            if is_rejection(&error) {
                if is_alone {
                    self.fail(line, error);
                } else {
                    suspects.push((line, record));
                }
                continue;
            }
            if error.is_unknown() {
                self.in_doubt.insert(line);
            }
            let is_throttled = throttle_delay(&error).is_some();
            (has_failed, was_throttled) =
                (has_failed | !is_throttled, was_throttled | is_throttled);
            match self.attempts.pause(&error) {
                // It may be repeated whatever the first outcome was: the key counts as in flight
                // meanwhile, so no later line of it has been written.
                Some(wait) => {
                    pause = pause.max(Some(wait));
                    retries.push((line, record));
                }
                None => self.fail(line, error),
            }
        }
        self.attempts.add(has_failed, was_throttled);
        let second_half = suspects.split_off(suspects.len() / 2);
        self.parts.extend([second_half, suspects, retries].into_iter().filter(|p| !p.is_empty()));
        pause
    }

    /// Records the final failure of a line.
    fn fail(&mut self, line: u64, error: Error) {
        let error = if self.in_doubt.contains(&line) && !error.is_unknown() {
            Error::Unknown(format!("the write got no response, and its retry failed: {error}"))
        } else {
            error
        };
        self.failures.push((line, error));
    }
}

fn may_retry(error: &Error) -> bool {
    error.is_unknown() || error.is_retryable()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_waits_for_the_rate_of_its_keyspace_however_often_it_is_refused() {
        let (message, retry_after) = ("limited".to_owned(), Duration::from_secs(59));
        let limited = Error::Overloaded { message, retry_after };
        let silent = Error::Unavailable("no node answers".to_owned());
        let mut attempts = Attempts::default();
        (0..1_000).for_each(|_| attempts.add(false, true));
        assert_eq!(attempts.pause(&limited), Some(retry_after));
        assert_eq!(attempts.pause(&silent), Some(RETRY_DELAY), "none has failed yet");
        (1..ATTEMPTS_MAX).for_each(|_| attempts.add(true, false));
        assert_eq!(attempts.pause(&silent), None);
        assert_eq!(attempts.pause(&limited), Some(retry_after));
        assert_eq!(Attempts::default().pause(&Error::DiskFull("full".to_owned())), None);
    }
}
