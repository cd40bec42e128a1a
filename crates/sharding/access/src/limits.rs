//! The configurable limits of requests, which are checked before a request is executed.
//!
//! The ceilings are those of `holdfast_model::limits`; configuration may lower a limit, never raise
//! it. The state machine (`kv`) has the rules for single operations. Limits that span operations or
//! ranges (shards) are checked here.

use std::time::Duration;

use holdfast_kv as kv;
use holdfast_model::limits as ceiling;
use holdfast_model::millis;
use serde::{Deserialize, Serialize};

use crate::errors::ApiError;

/// Maximum number of read points that a request may carry: one for each range of a keyspace. A read
/// point is a revision that the range must have reached, so that a client reads its own writes.
pub const MIN_POINTS_MAX: usize = ceiling::RANGES_AFTER_SPLITS_MAX as usize;

/// Section `[limits]` of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Longest key that can be stored, bytes. Longer ones that exist can be read and removed.
    pub key_bytes_max: usize,
    /// Longest value, bytes.
    pub value_bytes_max: usize,
    /// Largest request message, bytes.
    pub request_bytes_max: usize,
    /// Maximum number of operations of a batch.
    pub batch_operations_max: usize,
    /// Maximum number of compares and operations of a transaction.
    pub transaction_operations_max: usize,
    /// Maximum number of keys of a scan page.
    pub scan_page_keys_max: usize,
    /// Maximum size of a scan page in bytes; at least one key is always returned.
    pub scan_page_bytes_max: usize,
    /// Maximum number of watches of one stream.
    pub watches_per_stream_max: usize,
    /// Deadline of a request that sets none, milliseconds.
    pub deadline_default_ms: u64,
    /// Longest deadline a request can have, milliseconds; longer ones are shortened.
    pub deadline_max_ms: u64,
    /// A request that takes longer than this is logged, milliseconds; 0 = never.
    pub slow_request_ms: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            key_bytes_max: ceiling::KEY_BYTES_MAX,
            value_bytes_max: ceiling::VALUE_BYTES_MAX,
            request_bytes_max: ceiling::REQUEST_BYTES_MAX,
            batch_operations_max: ceiling::BATCH_OPERATIONS_MAX,
            transaction_operations_max: ceiling::TRANSACTION_OPERATIONS_MAX,
            scan_page_keys_max: ceiling::SCAN_PAGE_KEYS_MAX,
            scan_page_bytes_max: ceiling::SCAN_PAGE_BYTES_MAX,
            watches_per_stream_max: ceiling::WATCHES_PER_STREAM_MAX,
            deadline_default_ms: millis(ceiling::REQUEST_DEADLINE_DEFAULT),
            deadline_max_ms: millis(ceiling::REQUEST_DEADLINE_MAX),
            slow_request_ms: 1_000,
        }
    }
}

impl Limits {
    /// Checks every limit against its floor and ceiling.
    ///
    /// # Errors
    /// The dotted name of the key, and the problem with its value.
    pub fn validate(&self) -> Result<(), (String, String)> {
        let deadline_max = millis(ceiling::REQUEST_DEADLINE_MAX);
        let rules: [(&str, u64, u64, u64); 10] = [
            (
                "key_bytes_max",
                wide(self.key_bytes_max),
                wide(ceiling::KEY_BYTES_GUARANTEED),
                wide(ceiling::KEY_BYTES_MAX),
            ),
            ("value_bytes_max", wide(self.value_bytes_max), 1, wide(ceiling::VALUE_BYTES_MAX)),
            (
                "request_bytes_max",
                wide(self.request_bytes_max),
                64 * 1024,
                wide(ceiling::REQUEST_BYTES_MAX),
            ),
            (
                "batch_operations_max",
                wide(self.batch_operations_max),
                1,
                wide(ceiling::BATCH_OPERATIONS_MAX),
            ),
            (
                "transaction_operations_max",
                wide(self.transaction_operations_max),
                1,
                wide(ceiling::TRANSACTION_OPERATIONS_MAX),
            ),
            (
                "scan_page_keys_max",
                wide(self.scan_page_keys_max),
                1,
                wide(ceiling::SCAN_PAGE_KEYS_MAX),
            ),
            (
                "scan_page_bytes_max",
                wide(self.scan_page_bytes_max),
                1024,
                wide(ceiling::SCAN_PAGE_BYTES_MAX),
            ),
            (
                "watches_per_stream_max",
                wide(self.watches_per_stream_max),
                1,
                wide(ceiling::WATCHES_PER_STREAM_MAX),
            ),
            ("deadline_default_ms", self.deadline_default_ms, 10, self.deadline_max_ms),
            ("deadline_max_ms", self.deadline_max_ms, 10, deadline_max),
        ];
        for (key, value, min, max) in rules {
            if value < min || value > max {
                let problem = format!("must be between {min} and {max}, got {value}");
                return Err((format!("limits.{key}"), problem));
            }
        }
        Ok(())
    }

    /// The limits of single operations, in the form that the state machine's rules take.
    pub fn operations(&self) -> kv::Limits {
        kv::Limits {
            key_bytes_max: self.key_bytes_max,
            value_bytes_max: self.value_bytes_max,
            request_bytes_max: self.request_bytes_max,
            batch_operations_max: self.batch_operations_max,
            transaction_operations_max: self.transaction_operations_max,
            ..kv::Limits::default()
        }
    }

    /// Returns the time that a request may take: `requested` or the default, up to the maximum.
    pub fn deadline(&self, requested: Option<Duration>) -> Duration {
        let max = Duration::from_millis(self.deadline_max_ms);
        requested.unwrap_or(Duration::from_millis(self.deadline_default_ms)).min(max)
    }

    /// Checks a key that is read, watched or named.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] for an empty key, [`ApiError::TooLarge`] for a long one.
    pub fn key(&self, key: &[u8]) -> Result<(), ApiError> {
        if key.is_empty() {
            return Err(ApiError::Invalid("key must not be empty".into()));
        }
        at_most("key size in bytes", self.existing_key_bytes_max(), key.len())
    }

    /// Checks a key prefix, which may be empty.
    ///
    /// # Errors
    /// [`ApiError::TooLarge`].
    pub fn prefix(&self, prefix: &[u8]) -> Result<(), ApiError> {
        at_most("prefix size in bytes", self.existing_key_bytes_max(), prefix.len())
    }

    /// Checks a bound of a key interval, which may be empty. It may be one byte longer than the
    /// longest key: a caller that reads page by page continues at the successor of the last key.
    ///
    /// # Errors
    /// [`ApiError::TooLarge`].
    pub fn bound(&self, what: &str, key: &[u8]) -> Result<(), ApiError> {
        at_most(what, self.existing_key_bytes_max() + 1, key.len())
    }

    /// The length of the longest key that may exist: it may be older than a lowered limit.
    fn existing_key_bytes_max(&self) -> usize {
        self.key_bytes_max.max(ceiling::KEY_BYTES_MAX)
    }
}

/// Rejects a count or size above its limit.
///
/// # Errors
/// [`ApiError::TooLarge`].
pub fn at_most(what: &str, limit: usize, given: usize) -> Result<(), ApiError> {
    if given <= limit { Ok(()) } else { Err(ApiError::too_large(what, limit, given)) }
}

/// Checks the TTL of a key or lock; 0 is rejected as too short.
///
/// # Errors
/// [`ApiError::Invalid`] or [`ApiError::TooLarge`].
pub fn ttl(ttl_ms: u64) -> Result<(), ApiError> {
    ttl_up_to(ceiling::TTL_MAX, ttl_ms)
}

/// Checks the TTL of a lease, likewise.
///
/// # Errors
/// As [`ttl`].
pub fn lease_ttl(ttl_ms: u64) -> Result<(), ApiError> {
    ttl_up_to(ceiling::LEASE_TTL_MAX, ttl_ms)
}

fn ttl_up_to(max: Duration, ttl_ms: u64) -> Result<(), ApiError> {
    let min = millis(ceiling::TTL_MIN);
    let max = millis(max);
    if ttl_ms < min {
        return Err(ApiError::Invalid(format!("TTL must be at least {min} ms, got {ttl_ms} ms")));
    }
    if ttl_ms > max {
        return Err(ApiError::TooLarge { what: "TTL in ms".into(), limit: max, given: ttl_ms });
    }
    Ok(())
}

fn wide(value: usize) -> u64 {
    value as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_the_ceilings_and_valid() {
        let limits = Limits::default();
        assert_eq!(limits.validate(), Ok(()));
        assert_eq!(limits.value_bytes_max, 10 * 1024 * 1024);
    }

    #[test]
    fn a_limit_cannot_be_raised_over_its_ceiling() {
        let limits = Limits { key_bytes_max: 4097, ..Limits::default() };
        let (key, problem) = limits.validate().unwrap_err();
        assert!(key == "limits.key_bytes_max" && problem.contains("4097"), "{key}: {problem}");
        assert!(Limits { key_bytes_max: 255, ..Limits::default() }.validate().is_err());
    }

    #[test]
    fn a_deadline_is_the_default_or_what_was_asked_for_up_to_the_maximum() {
        let limits = Limits::default();
        assert_eq!(limits.deadline(None), Duration::from_secs(5));
        assert_eq!(limits.deadline(Some(Duration::from_millis(3))), Duration::from_millis(3));
        assert_eq!(limits.deadline(Some(Duration::from_secs(600))), Duration::from_secs(60));
    }

    #[test]
    fn a_lowered_limit_keeps_no_longer_key_that_exists_from_being_read_or_passed() {
        let limits = Limits { key_bytes_max: 256, ..Limits::default() };
        let key = [b'k'; ceiling::KEY_BYTES_MAX];
        assert!(limits.key(&key).is_ok() && limits.prefix(&key).is_ok());
        let successor = [&key[..], &[0]].concat();
        assert!(limits.bound("start bytes", &successor).is_ok());
        assert!(limits.key(&successor).is_err(), "no key is that long");
    }

    #[test]
    fn an_error_of_a_limit_says_what_limit_and_given() {
        let limits = Limits::default();
        let text = limits.key(&[0; 5000]).unwrap_err().to_string();
        assert_eq!(text, "key size in bytes: 5000 exceeds the limit of 4096");
        assert!(limits.key(b"").unwrap_err().to_string().contains("must not be empty"));
        assert_eq!(ttl(0).unwrap_err().to_string(), "TTL must be at least 1000 ms, got 0 ms");
        assert!(ttl(1000).is_ok());
        let century = 100 * 365 * 24 * 3_600_000;
        assert!(ttl(century).is_err() && lease_ttl(century).is_ok());
        assert!(lease_ttl(9_000_000_000_001).is_err());
    }
}
