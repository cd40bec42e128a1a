//! Counts the keys of a keyspace on demand, over all its ranges (shards) and from any node.
//!
//! Nothing is kept between counts, so they add no cost to writes. Instead, a count reads each range
//! page by page, linearizably and at the revision of its first page. It adds up the pages of four
//! ranges at a time, and streams the totals to the caller as they grow.
//!
//! A [`RangeSpan`] is a range with the interval of key hashes that it owns. `Access::Observe` is
//! the permission to view the cluster's status.
//!
//! Invariants:
//! * Callers get only totals. The keys at which pages begin never leave the nodes, so any user who
//!   may know of a keyspace may count it.
//! * A count is complete only if every range was read to its end.
//! * A count runs in its own task. Its pages queue for the disk, so a caller that stops reading
//!   would otherwise block the reads behind them.

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select;
use futures_util::{Stream, StreamExt, TryFutureExt, stream};
use holdfast_kv::SizePage;
use holdfast_model::DEFAULT_KEYSPACE;
use holdfast_model::limits::NAME_BYTES_MAX;
use holdfast_runtime::account::Account;
use holdfast_runtime::request::contain;
use holdfast_runtime::{Deadline, spawn};
use holdfast_wire::v1;
use tokio::sync::watch;

use super::inspection::until_error;
use crate::admission::Admission;
use crate::auth::{Access, Identity};
use crate::keyed_semaphore::KeyedSemaphore;
use crate::limits::at_most;
use crate::permissions::Authorizer;
use crate::query::{Query, QueryResult, ReadSpec, explain_unsupported_query};
use crate::router::Router;
use crate::topology::{Locator, RangeSpan, Topology};
use crate::types::{ApiError, ApiStream, CallContext, HistoryPoint};

/// Maximum number of counts of one keyspace that a node serves at the same time.
const COUNTS_MAX: usize = 16;
/// Time that a caller should wait after it was refused because of [`COUNTS_MAX`].
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Ranges that one count reads at the same time.
const RANGES_AT_ONCE: usize = 4;

/// The permits of the counts in progress, by keyspace.
pub(crate) type CountPermits = KeyedSemaphore<String, COUNTS_MAX>;

type Totals = Result<v1::CountKeysResponse, ApiError>;

/// Serves [`crate::api::Gateway::count_keys`].
pub(crate) struct KeyCounter {
    pub admission: Arc<Admission>,
    pub router: Arc<Router>,
    pub topology: Arc<Topology>,
    pub authorizer: Arc<Authorizer>,
    pub permits: Arc<CountPermits>,
}

/// The reads of one count.
struct RunningCount {
    router: Arc<Router>,
    topology: Arc<Topology>,
    keyspace: String,
    /// Time limit of each page.
    page_timeout: Duration,
}

/// The key at which the count of a range continues, and the revision and time that it reads at.
#[derive(Clone)]
struct Cursor {
    range: RangeSpan,
    start: Bytes,
    at: Option<HistoryPoint>,
}

impl KeyCounter {
    /// Streams the totals as they grow. Each page may take as long as `call` has left now.
    pub(crate) fn count(
        self: &Arc<Self>,
        call: &CallContext,
        keyspace: String,
    ) -> ApiStream<v1::CountKeysResponse> {
        let keyspace = if keyspace.is_empty() { DEFAULT_KEYSPACE.to_owned() } else { keyspace };
        let page_timeout = call.deadline.remaining();
        let (router, topology) = (self.router.clone(), self.topology.clone());
        let count = Arc::new(RunningCount { router, topology, keyspace, page_timeout });
        let counter = self.clone();
        let who = call.identity.clone();
        let started = async move {
            at_most("keyspace name size in bytes", NAME_BYTES_MAX, count.keyspace.len())?;
            counter.allow(&who, &count.keyspace)?;
            counter.admission.check_access(&count.call(), &count.keyspace).await?;
            let ranges = counter.topology.ranges_of_prefix(&count.keyspace, &[])?;
            let permit = counter.permits.try_take(count.keyspace.clone());
            let permit = permit.ok_or_else(|| ApiError::Overloaded {
                what: format!("this node is already serving {COUNTS_MAX} counts of the keyspace"),
                retry_after: RETRY_AFTER,
            })?;
            let account = counter.admission.account(&count.keyspace);
            let totals = run_in_task(account, until_error(count.clone().totals(ranges)), permit);
            let allowed =
                totals.map(move |totals| counter.allow(&who, &count.keyspace).and(totals));
            Ok::<_, ApiError>(until_error(allowed))
        };
        started.try_flatten_stream().boxed()
    }

    /// Checks that the caller may know that the keyspace exists, which is all that a count
    /// requires.
    fn allow(&self, who: &Identity, keyspace: &str) -> Result<(), ApiError> {
        self.authorizer.authorize(who, Access::Observe)?;
        // The client of a tenant is confined to its own keyspace, and *foreign* to all others.
        let is_seen =
            self.authorizer.may_see_keyspace(who, keyspace) && !who.is_foreign_to(keyspace);
        if is_seen { Ok(()) } else { Err(ApiError::PermissionDenied) }
    }
}

/// Drives `totals` in a task of `account` that holds `permit`, and streams the newest of them.
/// Dropping the stream ends the task.
fn run_in_task(
    account: Account,
    totals: impl Stream<Item = Totals> + Send + 'static,
    permit: impl Send + 'static,
) -> impl Stream<Item = Totals> {
    let (sender, receiver) = watch::channel(Ok(v1::CountKeysResponse::default()));
    spawn(account.schedule(contain(Box::pin(async move {
        let _held_until_the_end = permit;
        let counted = totals.for_each(|totals| {
            sender.send_modify(|known| *known = totals);
            ready(())
        });
        select(pin!(sender.closed()), pin!(counted)).await;
    }))));
    stream::unfold(receiver, async |mut receiver| {
        receiver.changed().await.ok()?;
        let totals = receiver.borrow_and_update().clone();
        Some((totals, receiver))
    })
}

impl RunningCount {
    /// Returns the context for one read. It has the cluster's own identity: the caller needs no
    /// permission for the keys, and a count must not use up the keyspace's rate limit.
    fn call(&self) -> CallContext {
        let deadline = Deadline::after(self.page_timeout);
        // `direct: false` allows forwarding to other nodes.
        CallContext { identity: Identity::system(), deadline, direct: false }
    }

    fn totals(self: Arc<Self>, ranges: Vec<RangeSpan>) -> ApiStream<v1::CountKeysResponse> {
        let mut ranges_left = ranges.len();
        let mut totals = v1::CountKeysResponse::default();
        let pages = stream::iter(ranges).map(move |range| self.clone().pages(range).boxed());
        let add = move |page: Result<(SizePage, bool), ApiError>| {
            let (page, is_last) = page?;
            totals.live_keys += page.live.keys;
            totals.live_bytes += page.live.bytes;
            if page.resume.is_none() {
                totals.data_bytes += page.stored_bytes;
            }
            assert!(ranges_left > 0, "a count continues after it was reported as complete");
            assert!(!is_last || page.resume.is_none(), "a range is counted only partly");
            ranges_left -= usize::from(is_last);
            totals.complete = ranges_left == 0;
            Ok(totals)
        };
        pages.flatten_unordered(RANGES_AT_ONCE).map(add).boxed()
    }

    /// Streams the pages of `range`, each with whether it is the last one. If the range splits,
    /// both halves continue at its cursor.
    fn pages(
        self: Arc<Self>,
        range: RangeSpan,
    ) -> impl Stream<Item = Result<(SizePage, bool), ApiError>> {
        let first = Cursor { range, start: Bytes::new(), at: None };
        stream::try_unfold(vec![first], move |mut open| {
            let count = self.clone();
            async move {
                while let Some(cursor) = open.pop() {
                    let range = cursor.range;
                    match count.page(cursor.clone()).await {
                        Ok((page, at)) => {
                            let next = |start| Cursor { range, start, at: Some(at) };
                            open.extend(page.resume.clone().map(next));
                            return Ok(Some(((page, open.is_empty()), open)));
                        }
                        Err(error) => {
                            let halves = count.topology.divide(&count.keyspace, range, &error);
                            let halves = halves.ok_or(error)?.into_iter();
                            open.extend(halves.map(|range| Cursor { range, ..cursor.clone() }));
                        }
                    }
                }
                Ok(None)
            }
        })
    }

    /// Reads one page, and returns it with the point at which it was read.
    async fn page(&self, cursor: Cursor) -> Result<(SizePage, HistoryPoint), ApiError> {
        let call = self.call();
        let locator = Locator::RangeSpan { keyspace: &self.keyspace, range_span: cursor.range };
        let query = Query::Size(cursor.start);
        let spec = ReadSpec { at: cursor.at, ..ReadSpec::default() };
        let mut served = self.router.read(&call, locator, &spec, &query).await;
        if matches!(served, Err(ApiError::Compacted { .. })) {
            // A short history would let no count finish. Each key is still counted at most once.
            served = self.router.read(&call, locator, &ReadSpec::default(), &query).await;
        }
        let served = served.map_err(|error| explain_unsupported_query("counting keys", error))?;
        let at = served.point();
        match served.reply {
            QueryResult::Size(page) => Ok((page, at)),
            other => Err(ApiError::unexpected("size", &other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use futures_util::future::join_all;

    use super::*;
    use crate::api::Gateway;
    use crate::testing::{Elsewhere, call, gateway_beside};

    /// Returns a node whose ranges have three keys each, of which it counts one per part.
    fn elsewhere() -> Elsewhere {
        let entries = ["a", "b", "c"].map(|key| (key.into(), "value".into())).into();
        Elsewhere { entries, ..Elsewhere::default() }
    }

    fn count(gateway: &Gateway) -> ApiStream<v1::CountKeysResponse> {
        gateway.count_keys(&call(), v1::CountKeysRequest::default())
    }

    #[tokio::test(start_paused = true)]
    async fn a_count_outlasts_the_time_limit_of_a_part_and_only_its_end_is_complete() {
        let slow = Arc::new(Elsewhere { delay: Duration::from_millis(600), ..elsewhere() });
        let gateway = gateway_beside(slow.clone(), 8);
        let mut all: Vec<_> = count(&gateway).map(Result::unwrap).collect().await;
        let whole = v1::CountKeysResponse {
            live_keys: 24,
            live_bytes: 144,
            data_bytes: 800,
            complete: true,
        };
        assert_eq!(all.pop(), Some(whole));
        assert!(all.iter().all(|totals| !totals.complete), "{all:?}");
        assert_eq!(slow.reads.load(Relaxed), 24);
    }

    #[tokio::test(start_paused = true)]
    async fn a_count_continues_at_a_newer_revision_if_its_own_is_compacted() {
        let compacting = Elsewhere { clock_ms: 7, keeps_no_history: true, ..elsewhere() };
        let compacting = Arc::new(compacting);
        let gateway = gateway_beside(compacting.clone(), 1);
        let last = count(&gateway).map(Result::unwrap).collect::<Vec<_>>().await.pop().unwrap();
        assert_eq!((last.live_keys, last.complete), (3, true));
        assert_eq!(
            compacting.reads.load(Relaxed),
            5,
            "each later part tries the older point first"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_count_with_a_failed_part_ends_with_the_error_and_is_never_complete() {
        let gateway = gateway_beside(Arc::new(Elsewhere { admits: Some(10), ..elsewhere() }), 8);
        let mut all: Vec<_> = count(&gateway).collect().await;
        assert!(all.pop().unwrap().is_err());
        assert!(all.iter().all(|totals| totals.as_ref().is_ok_and(|totals| !totals.complete)));
    }

    #[tokio::test(start_paused = true)]
    async fn counts_are_limited_in_number_and_a_canceled_one_frees_its_place() {
        let slow = Arc::new(Elsewhere { delay: Duration::from_millis(100), ..elsewhere() });
        let gateway = gateway_beside(slow, 1);
        let mut running: Vec<_> = (0..COUNTS_MAX).map(|_| count(&gateway)).collect();
        let started = join_all(running.iter_mut().map(StreamExt::next)).await;
        assert!(started.iter().all(|first| matches!(first, Some(Ok(_)))), "{started:?}");
        let refused = count(&gateway).next().await.unwrap();
        assert!(matches!(refused, Err(ApiError::Overloaded { .. })), "{refused:?}");
        running.pop();
        holdfast_runtime::sleep(Duration::from_millis(1)).await;
        count(&gateway).next().await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_count_that_nobody_reads_finishes_and_frees_its_place() {
        let slow = Arc::new(Elsewhere { delay: Duration::from_millis(100), ..elsewhere() });
        let gateway = gateway_beside(slow.clone(), 8);
        let mut unread: Vec<_> = (0..COUNTS_MAX).map(|_| count(&gateway)).collect();
        join_all(unread.iter_mut().map(StreamExt::next)).await;
        holdfast_runtime::sleep(Duration::from_secs(60)).await;
        assert_eq!(slow.reads.load(Relaxed), 24 * COUNTS_MAX);
        count(&gateway).next().await.unwrap().unwrap();
        let last = unread.pop().unwrap().collect::<Vec<_>>().await.pop().unwrap().unwrap();
        assert_eq!((last.live_keys, last.complete), (24, true));
    }
}
