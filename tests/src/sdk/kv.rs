//! [`Kv`] over a driver.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use holdfast_client::Client;
use holdfast_model::position;
use holdfast_testkit::history::{Answer, Outcome, Output, Placed, Point, Request, Step};
use holdfast_testkit::kv::{Kv, WatchEnd, WatchStart, Watching};
use serde_json::{Value, json};

use super::Defect;
use super::driver::Driver;
use super::holders::{Claim, Holders};
use super::protocol::{Entry, Failure, Fields, encode};
use super::watches::Watches;

/// The ranges of the load's keyspace. Revisions count per range, and the SDKs expose no map.
///
/// Around a split, the range of a key may be the parent or the child. The checkers accept both.
#[derive(Clone)]
pub(super) struct Ranges(pub Client);

impl Ranges {
    pub fn of(&self, key: &str) -> u64 {
        let map = self.0.map();
        let found = map.lookup(self.0.keyspace_name(), position(key.as_bytes()));
        found.map_or(0, |range| range.id.0)
    }

    /// Whether two keys are in the same range, according to one map.
    pub fn are_together(&self, one: &str, other: &str) -> bool {
        let map = self.0.map();
        let range = map.lookup(self.0.keyspace_name(), position(one.as_bytes()));
        range.is_ok_and(|range| range.span.contains(position(other.as_bytes())))
    }
}

/// The store behind one driver.
pub(super) struct SdkKv {
    pub driver: Arc<Driver>,
    holders: Arc<Holders>,
    watches: Watches,
    ranges: Ranges,
    repeats_increments: bool,
    increments: AtomicUsize,
}

impl SdkKv {
    pub fn new(driver: Driver, holders: Arc<Holders>, ranges: Ranges, defects: &[Defect]) -> Self {
        let driver = Arc::new(driver);
        let watches = Watches::new(driver.clone(), ranges.clone(), defects);
        let repeats_increments = defects.contains(&Defect::RepeatIncrement);
        Self {
            driver,
            holders,
            watches,
            ranges,
            repeats_increments,
            increments: AtomicUsize::new(0),
        }
    }

    /// Returns the number of acknowledged increments.
    pub fn increments(&self) -> usize {
        self.increments.load(Ordering::Relaxed)
    }

    /// Keeps track of what a successful request with this ID shows about locks and leases.
    fn note(&self, request: &Request, id: u64, fields: &Fields) {
        let granted = |claim| self.holders.granted(&claim, self.driver.clone(), id);
        match request {
            Request::Lock { name, .. } => granted(Claim::Lock(name.clone(), fields.token)),
            Request::Grant { .. } => granted(Claim::Lease(fields.lease)),
            Request::Put { key, lease: Some(lease), .. } => self.holders.attached(key, *lease),
            Request::Get { key, .. } if fields.entry.is_none() => self.holders.missing(key),
            _ => {}
        }
    }

    async fn count_increment(&self, request: &Request) {
        let count = 1 + self.increments.fetch_add(1, Ordering::Relaxed);
        if self.repeats_increments
            && count.is_multiple_of(Defect::PERIOD)
            && let Some(message) = encode(request)
        {
            // The history must not learn of the repetition.
            let _ = self.driver.send(message).response().await;
        }
    }

    fn outcome(&self, request: &Request, result: Result<Fields, Failure>) -> Outcome {
        let fields = match result {
            Ok(fields) => fields,
            Err(failure) => return failure.outcome(),
        };
        let (mut output, revision) = fields.output(request);
        if let Output::Scanned { entries, .. } = &mut output {
            entries.extend(fields.entries.iter().map(|entry| self.placed(entry)));
        }
        let key = match request {
            Request::Lock { name, .. } => Some(name.as_str()),
            Request::Txn { then, otherwise, .. } => {
                then.iter().chain(otherwise).next().map(Step::key)
            }
            _ => request.key(),
        };
        let range = key.map_or(0, |key| self.ranges.of(key));
        Outcome::Done(Answer {
            point: Point { range, revision, clock_ms: 0 },
            age_ms: None,
            output,
        })
    }

    fn placed(&self, entry: &Entry) -> Placed {
        Placed { range: self.ranges.of(&entry.key), key: entry.key.clone(), item: entry.item() }
    }
}

#[async_trait]
impl Kv for SdkKv {
    async fn execute(&self, request: &Request) -> Outcome {
        let pending = match request {
            Request::Revoke { lease } => self.holders.release(&Claim::Lease(*lease)),
            Request::Unlock { name, token } => {
                self.holders.release(&Claim::Lock(name.clone(), *token))
            }
            _ => encode(request).map(|message| self.driver.send(message)),
        };
        let Some(pending) = pending else {
            return Outcome::Failed("not sent: the SDK manages leases and locks".to_owned());
        };
        let id = pending.id;
        let result = pending.response().await;
        if let Ok(fields) = &result {
            self.note(request, id, fields);
            if matches!(request, Request::Increment { .. }) {
                self.count_increment(request).await;
            }
        }
        self.outcome(request, result)
    }

    async fn batch(&self, requests: &[Request]) -> Vec<Outcome> {
        let message = if requests.iter().all(Request::is_read) {
            let keys: Value = requests.iter().filter_map(Request::key).collect();
            json!({"op": "batch_get", "keys": keys})
        } else {
            let items: Value = requests.iter().filter_map(encode).collect();
            json!({"op": "batch_write", "items": items})
        };
        let items = match self.driver.send(message).response().await {
            Ok(fields) => fields.items,
            Err(failure) => return vec![failure.outcome(); requests.len()],
        };
        if items.len() != requests.len() {
            self.driver.report(format!("{} results for the batch {requests:?}", items.len()));
            return vec![Failure::no_response().outcome(); requests.len()];
        }
        let pairs = requests.iter().zip(items);
        pairs.map(|(request, item)| self.outcome(request, item.result())).collect()
    }

    async fn watch(&self, start: &WatchStart) -> Result<Box<dyn Watching>, WatchEnd> {
        self.watches.start(start).await
    }
}
