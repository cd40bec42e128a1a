//! The watches of a driver, in the form that the workload expects.
//!
//! The workload stops reading a watch now and then, and resumes it with a token. Here the SDK's
//! watch stays open meanwhile, and the token is a position in what it has delivered. So every
//! resumption on the wire is the SDK's own, and the checker sees its events as one sequence.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use holdfast_testkit::history::Event;
use holdfast_testkit::kv::{Delivered, WatchEnd, WatchStart, Watching};
use serde_json::json;
use tokio::sync::{mpsc, watch};

use super::driver::Driver;
use super::kv::Ranges;
use super::protocol::Line;
use super::{Defect, locked};

/// Time after which an unread watch is canceled.
const UNREAD_MAX: Duration = Duration::from_secs(3);

/// Everything that one watch of the SDK has delivered.
#[derive(Default)]
struct Feed {
    /// One batch for each revision.
    batches: Vec<Delivered>,
    has_ended: bool,
}

/// The watches of one driver.
pub(super) struct Watches {
    driver: Arc<Driver>,
    ranges: Ranges,
    drops_events: bool,
    feeds: Mutex<Vec<watch::Sender<Feed>>>,
}

impl Watches {
    pub fn new(driver: Arc<Driver>, ranges: Ranges, defects: &[Defect]) -> Self {
        let drops_events = defects.contains(&Defect::DropEvent);
        Self { driver, ranges, drops_events, feeds: Mutex::default() }
    }

    pub async fn start(&self, start: &WatchStart) -> Result<Box<dyn Watching>, WatchEnd> {
        let (number, next) = match &start.resume {
            Some(token) => serde_json::from_slice(token).expect("a cursor made the token"),
            // The workload then starts at the present.
            None if start.from.is_some() => {
                return Err(WatchEnd::Compacted("drivers watch from the present".to_owned()));
            }
            None => (self.open(start).await?, 0),
        };
        let feed = locked(&self.feeds)[number].subscribe();
        Ok(Box::new(Cursor { feed, number, next, start: start.clone() }))
    }

    /// Starts a watch in the SDK, and returns the number of its feed.
    async fn open(&self, start: &WatchStart) -> Result<usize, WatchEnd> {
        let message = json!({"op": "watch", "key": start.key, "prefix": start.is_prefix});
        let (pending, lines) = self.driver.watch(message);
        let feed = watch::Sender::new(Feed::default());
        let collector = Collector {
            driver: self.driver.clone(),
            handle: pending.id,
            ranges: self.ranges.clone(),
            drops_events: self.drops_events,
            feed: feed.clone(),
        };
        // It starts first, so that it also cancels the watch if this future is dropped.
        tokio::spawn(collector.run(lines));
        pending.response().await.map_err(|failure| WatchEnd::Broken(failure.to_string()))?;
        let mut feeds = locked(&self.feeds);
        feeds.push(feed);
        Ok(feeds.len() - 1)
    }
}

/// The task that groups the events of one watch by revision.
struct Collector {
    driver: Arc<Driver>,
    handle: u64,
    ranges: Ranges,
    drops_events: bool,
    feed: watch::Sender<Feed>,
}

impl Collector {
    async fn run(self, mut lines: mpsc::Receiver<Line>) {
        let mut open = Delivered::default();
        let mut unread_since = None;
        let mut count = 0_usize;
        while let Some(line) = lines.recv().await {
            let Some(event) = line.event else {
                let failure = line.error.unwrap_or_default();
                self.driver.report(format!("watch {} has ended: {failure}", self.handle));
                break;
            };
            count += 1;
            if !(self.drops_events && count.is_multiple_of(Defect::PERIOD)) {
                self.add(&mut open, event.event());
            }
            if self.feed.receiver_count() > 0 {
                unread_since = None;
            } else if unread_since.get_or_insert_with(Instant::now).elapsed() > UNREAD_MAX {
                self.driver.send_on(self.handle, "cancel");
                break;
            }
        }
        self.feed.send_modify(|feed| feed.has_ended = true);
    }

    /// Adds `event` to the open batch. Only an event of another revision shows that a batch is
    /// complete, so the last one is never published.
    fn add(&self, open: &mut Delivered, event: Event) {
        let revision = event.revision();
        // The range of the open batch may have split since its first event.
        let is_together = |last: &Event| self.ranges.are_together(&last.key, &event.key);
        if revision != open.revision || !open.events.last().is_some_and(is_together) {
            let range = self.ranges.of(&event.key);
            let next = Delivered { range, revision, ..Delivered::default() };
            let complete = std::mem::replace(open, next);
            if !complete.events.is_empty() {
                self.feed.send_modify(|feed| feed.batches.push(complete));
            }
        }
        open.events.push(event);
    }
}

/// A reader of a feed, which applies the workload's filters.
struct Cursor {
    feed: watch::Receiver<Feed>,
    number: usize,
    next: usize,
    start: WatchStart,
}

#[async_trait]
impl Watching for Cursor {
    async fn next(&mut self) -> Result<Delivered, WatchEnd> {
        loop {
            // An empty batch would be a bookmark of its range. Around a split, the map may still
            // name the parent for a revision of the child.
            let batch = self.filtered().await?;
            if !batch.events.is_empty() {
                return Ok(batch);
            }
        }
    }
}

impl Cursor {
    /// Returns the next batch, without the events that the workload filters out.
    async fn filtered(&mut self) -> Result<Delivered, WatchEnd> {
        let next = self.next;
        let feed = self.feed.wait_for(|feed| feed.has_ended || feed.batches.len() > next).await;
        let batch = feed.ok().and_then(|feed| feed.batches.get(next).cloned());
        // Only a new watch can continue. If the SDK ended this one, the run fails later.
        let mut batch = batch.ok_or_else(|| WatchEnd::Compacted("it has ended".to_owned()))?;
        self.next += 1;
        let WatchStart { no_puts, no_deletes, .. } = self.start;
        batch.events.retain(|event| !if event.is_delete() { no_deletes } else { no_puts });
        batch.token = format!("[{},{}]", self.number, self.next).into_bytes();
        Ok(batch)
    }
}
