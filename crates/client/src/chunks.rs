//! Groups the items of a batch into requests.
//!
//! The items are first grouped by range (shard) into *chunks*. Chunks whose ranges have the same
//! leader then *share* a request, because in a batch over many ranges each range gets only a few
//! items, and the overhead of a request would dominate.
//!
//! A shared request is sent only once. Items that have no final result afterwards are retried range
//! by range, so the logic for retries, their deduplication and leader changes only has to handle a
//! single range.
//!
//! The *map* is the client's cached list of ranges and nodes. A connection is *suspect* if its node
//! failed a moment ago, and *doubtful* if its address is not yet known to work. A `Limit` is the
//! deadline of a call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_model::limits::SCAN_PAGE_BYTES_MAX;
use holdfast_model::{NodeId, RangeId};

use crate::call::{Limit, Target};
use crate::client::Client;
use crate::error::Error;
use crate::map::{Peer, Range};
use crate::reachability::Urgency;
use crate::transport::{Connection, Traffic};

/// Maximum number of items in one request. A range allows 1,024 writes in flight per client.
const REQUEST_ITEMS: usize = 250;
/// Bytes after which a request is closed; one item may be larger.
const REQUEST_BYTES: usize = SCAN_PAGE_BYTES_MAX;
/// Maximum number of requests of one batch in flight at once.
const REQUESTS_IN_FLIGHT_MAX: usize = 32;
/// Minimum remaining time for sharing requests. A shared request takes a second to time out, and
/// then each range needs time for its own retry.
const SHARING_TIME_MIN: Duration = Duration::from_millis(1_500);

/// Items of one range, at most as many as fit into a request.
#[derive(Debug, Default)]
pub(crate) struct Chunk {
    /// `None` if the map has no range for the items: the server decides.
    pub(crate) range: Option<Arc<Range>>,
    /// Their indexes in the batch.
    pub(crate) items: Vec<usize>,
    bytes: usize,
}

impl Chunk {
    fn fits(&self, items: usize, bytes: usize) -> bool {
        self.items.len() + items <= REQUEST_ITEMS && self.bytes + bytes <= REQUEST_BYTES
    }

    fn known_leader(&self) -> Option<&Peer> {
        self.range.as_ref()?.leader()
    }

    /// The leader of the range, if it is known, can be reached and has not just failed.
    fn leader(&self) -> Option<Peer> {
        let leader = self.known_leader()?;
        (!leader.connection.is_suspect() && !leader.connection.is_doubtful())
            .then(|| leader.clone())
    }
}

/// A request of a batch.
#[derive(Debug)]
pub(crate) enum Request<T> {
    /// The items of one range, which are sent again until they have their responses.
    Alone(T),
    /// The items of several ranges that this node leads.
    Shared(Arc<Connection>, Vec<T>),
}

impl<T> Request<T> {
    /// Returns the request to `node` with the items of all these ranges, if there are any.
    fn of(node: Arc<Connection>, mut all: Vec<T>) -> Option<Self> {
        match all.len() {
            0 | 1 => all.pop().map(Self::Alone),
            _ => Some(Self::Shared(node, all)),
        }
    }

    /// Applies `change` to the items of each range.
    pub(crate) fn map<U>(self, mut change: impl FnMut(T) -> U) -> Request<U> {
        match self {
            Self::Alone(items) => Request::Alone(change(items)),
            Self::Shared(node, all) => Request::Shared(node, all.into_iter().map(change).collect()),
        }
    }
}

impl Client {
    /// Groups the `count` items of a batch by range. The two functions return the key hash and the
    /// size in bytes of the item at an index.
    pub(crate) async fn chunks(
        &self,
        count: usize,
        key_hash: impl Fn(usize) -> u64,
        size_of_item: impl Fn(usize) -> usize,
        limit: Limit,
    ) -> Result<Vec<Chunk>, Error> {
        if count > 0 {
            // Makes sure that a map is cached and that the keyspace exists.
            let target = Target::Position(&self.keyspace, key_hash(0));
            self.inner.resolve(target, limit).await?;
        }
        let mut by_range: BTreeMap<RangeId, Chunk> = BTreeMap::new();
        let mut chunks = Vec::new();
        let routes = self.inner.cache.routes();
        for index in 0..count {
            // Keys that the map has no range for go into one request.
            let range = routes.range_at(&self.keyspace, key_hash(index)).ok();
            let id = range.map_or_else(RangeId::default, |range| range.id());
            let new = || Chunk { range: range.cloned(), ..Chunk::default() };
            let chunk = by_range.entry(id).or_insert_with(new);
            let bytes = size_of_item(index);
            if !chunk.items.is_empty() && !chunk.fits(1, bytes) {
                chunks.push(std::mem::replace(chunk, new()));
            }
            chunk.items.push(index);
            chunk.bytes += bytes;
        }
        drop(routes);
        chunks.extend(by_range.into_values());
        probe_leaders(&chunks, limit).await;
        Ok(chunks)
    }
}

/// Gives the leaders that were not contacted yet a moment to respond, so that their ranges can
/// share requests.
async fn probe_leaders(chunks: &[Chunk], limit: Limit) {
    let mut doubtful = BTreeMap::new();
    for Peer { node, connection } in chunks.iter().filter_map(Chunk::known_leader) {
        // A doubtful address is one that a node advertises, but that is not known to work.
        if connection.is_doubtful() {
            // Tests the connection in the background, unless it was tried too recently.
            connection.probe(Traffic::Calls, Urgency::WhenDue);
            doubtful.insert(*node, connection);
        }
    }
    for connection in doubtful.into_values() {
        connection.reachability.wait_briefly(limit.deadline).await;
    }
}

/// Puts chunks into one request if one node leads their ranges, they fit and there is enough time.
/// Those that `may_share` refuses have a request of their own.
pub(crate) fn share(
    chunks: Vec<Chunk>,
    limit: Limit,
    may_share: impl Fn(&Chunk) -> bool,
) -> Vec<Request<Chunk>> {
    let has_time = limit.deadline.remaining() >= SHARING_TIME_MIN;
    let may_share = |chunk: &Chunk| has_time && may_share(chunk);
    let mut requests = Vec::new();
    let mut open: BTreeMap<NodeId, (Arc<Connection>, Vec<Chunk>)> = BTreeMap::new();
    for chunk in chunks {
        let Some(Peer { node, connection }) = chunk.leader().filter(|_| may_share(&chunk)) else {
            requests.push(Request::Alone(chunk));
            continue;
        };
        let (connection, others) = open.entry(node).or_insert_with(|| (connection, Vec::new()));
        let items: usize = others.iter().map(|other| other.items.len()).sum();
        let bytes: usize = others.iter().map(|other| other.bytes).sum();
        if chunk.fits(items, bytes) {
            others.push(chunk);
        } else if chunk.items.len() < items {
            // Send the larger group, and keep the smaller one open for more chunks.
            let full = std::mem::replace(others, vec![chunk]);
            requests.extend(Request::of(connection.clone(), full));
        } else {
            requests.push(Request::Alone(chunk));
        }
    }
    requests.extend(open.into_values().filter_map(|(node, chunks)| Request::of(node, chunks)));
    requests
}

/// Sends `requests`, at most [`REQUESTS_IN_FLIGHT_MAX`] at a time. The follow-up requests that
/// `send` returns are exempt from that limit. Returns the results in the order of the `count`
/// items.
pub(crate) async fn send_all<R, T, F>(
    count: usize,
    requests: Vec<R>,
    send: impl Fn(R) -> F,
) -> Vec<Result<T, Error>>
where
    F: Future<Output = (Vec<(usize, Result<T, Error>)>, Vec<R>)>,
{
    let mut waiting = requests.into_iter();
    let mut results: Vec<Option<Result<T, Error>>> = (0..count).map(|_| None).collect();
    let mut in_flight = FuturesUnordered::new();
    loop {
        while in_flight.len() < REQUESTS_IN_FLIGHT_MAX
            && let Some(request) = waiting.next()
        {
            in_flight.push(send(request));
        }
        let Some((answered, left)) = in_flight.next().await else { break };
        // Follow-up items keep their sequence numbers, of which a range allows only a limited
        // number in flight. Queued behind requests that wait for free numbers, they could starve.
        in_flight.extend(left.into_iter().map(&send));
        for (index, result) in answered {
            if let Some(slot) = results.get_mut(index) {
                *slot = Some(result);
            }
        }
    }
    results.into_iter().map(|result| result.unwrap_or_else(|| Err(unanswered()))).collect()
}

/// Returns the error of an item that is missing from a response.
pub(crate) fn unanswered() -> Error {
    Error::Malformed("the response is missing an item".to_owned())
}
