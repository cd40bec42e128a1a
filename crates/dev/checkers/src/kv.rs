//! The interface through which workloads use the store under test, which may be a simulated
//! cluster, a real one, or a model.
//!
//! Owns: the trait.
//! Must never know: which requests are sent, and why.
//! Invariants:
//! * An operation that may have taken effect is never reported as failed.
//! * Values that a response did not carry are left out, never guessed.

use std::fmt;

use async_trait::async_trait;

use crate::history::{Event, Outcome, Request};

/// A store under test.
#[async_trait]
pub trait Kv: Send + Sync {
    /// Executes one request, including the client's retries.
    async fn execute(&self, request: &Request) -> Outcome;

    /// Executes independent requests in one batch and returns one outcome each. Either all of them
    /// are gets, or none is.
    async fn batch(&self, requests: &[Request]) -> Vec<Outcome>;

    /// Starts a watch, which delivers every change that is sent after this returns.
    ///
    /// # Errors
    /// [`WatchEnd`]: the watch could not be started.
    async fn watch(&self, start: &WatchStart) -> Result<Box<dyn Watching>, WatchEnd>;
}

/// The reason why a watch did not start, or ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEnd {
    /// The changes it would start with are compacted; only a new watch can continue.
    Compacted(String),
    /// Any other reason; the watch may be resumed.
    Broken(String),
}

impl fmt::Display for WatchEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Compacted(why) | Self::Broken(why)) = self;
        f.write_str(why)
    }
}

/// The keys of a watch, its starting point and its filters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchStart {
    /// The key, or the prefix.
    pub key: String,
    /// Whether all keys with the prefix are watched.
    pub is_prefix: bool,
    /// The first revision wanted, in every range.
    pub from: Option<u64>,
    /// The token of the batch to resume after; takes precedence over `from`.
    pub resume: Option<Vec<u8>>,
    /// Whether puts are left out.
    pub no_puts: bool,
    /// Whether deletes are left out.
    pub no_deletes: bool,
}

/// A running watch.
#[async_trait]
pub trait Watching: Send {
    /// Waits for the next batch. The future may be dropped, and the call repeated, without losing a
    /// batch.
    ///
    /// # Errors
    /// [`WatchEnd`]: the watch has ended.
    async fn next(&mut self) -> Result<Delivered, WatchEnd>;
}

/// One batch of a watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Delivered {
    pub range: u64,
    /// The revision up to which the watch has covered the range.
    pub revision: u64,
    pub events: Vec<Event>,
    /// The token that resumes a watch after this batch.
    pub token: Vec<u8>,
}
