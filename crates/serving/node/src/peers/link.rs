//! Opens and reads the streams to one peer, and holds what is known about that peer.
//!
//! One stream to each peer, the *primary stream*, is always kept open. It begins with the
//! handshake, which verifies the peer's identity and reads its wall clock. It then shows whether
//! the peer is reachable, and carries the state of the peer's disk. [`keep_connected`] reopens it
//! with exponential backoff.
//!
//! All other streams open on demand, one for each kind of traffic and each *lane*, a subset of the
//! ranges (shards). Every stream begins with a `Hello` message from both sides.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures_util::{FutureExt, StreamExt, TryFutureExt, TryStreamExt, stream};
use holdfast_env::lock::Mutex;
use holdfast_gateway::monitoring::Histogram;
use holdfast_model::{NodeId, millis};
use holdfast_replica::PeerError;
use holdfast_runtime::{Backoff, jitter};
use holdfast_wire::peer::v1::hello::Class;
use holdfast_wire::peer::v1::peer_client::PeerClient;
use holdfast_wire::peer::v1::{
    Frame, Hello, KeyspacePort, OverQuota, RangeSize, RateDemand, Reach, Room,
};
use tokio::sync::{Notify, oneshot, watch};
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use super::addresses::Addresses;
use super::agreement::own_ahead_ms;
use super::clock_offset::{ClockReading, PeerClockOffset};
use super::conn::PeerStream;
use super::introduce::{PeerVerdict, WithJournalEnd, handshake, handshake_at};
use super::lanes::StreamPool;
use super::outbox::Outbox;
use super::round_trips::{self, RoundTrips};
use super::timeouts;
use super::transport::TransportState;
use crate::identity::JournalEndTracker;

/// Wait before the second attempt to connect.
const RECONNECT_MIN: Duration = Duration::from_millis(50);
/// Failed connection attempts before a warning. Nodes that start or bootstrap together need a few.
const ATTEMPTS_BEFORE_WARNING: u32 = 4;
/// Interval between two comparisons of wall clocks on an open connection.
const MEASURE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between them while the other clock is not known yet.
const MEASURE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A stream is closed after this many periods of [`super::TransportOptions::unreachable_after`]
/// without a frame.
const READ_TIMEOUTS_MAX: u32 = 4;
/// The error of a stream that is closed for that reason.
pub(super) const TIMED_OUT: &str = "the peer has not responded for too long";

/// The buckets of round-trip times: 100 µs, doubled up to 3.3 s, as in etcd.
pub(super) static ROUND_TRIP_BOUNDS: [Duration; 16] = {
    let mut bounds = [Duration::ZERO; 16];
    let mut index = 0;
    while index < bounds.len() {
        bounds[index] = Duration::from_micros(100 << index);
        index += 1;
    }
    bounds
};

/// The state of one peer.
#[derive(Debug)]
pub(super) struct PeerNode {
    pub(super) id: NodeId,
    /// The addresses at which the peer may listen. Changes take effect with the next connection.
    pub(super) addresses: Mutex<Addresses>,
    /// The primary stream; empty while it is down.
    pub(super) primary: ArcSwapOption<PeerStream>,
    /// The other streams, which open on demand.
    pub(super) stream_pool: StreamPool,
    /// Identifies the process that the last handshake of the primary stream has accepted.
    pub(super) boot_id: AtomicU64,
    /// Whether the peer is reachable.
    pub(super) is_reachable: AtomicBool,
    /// Time of the last change of `is_reachable`, in milliseconds of the monotonic clock.
    pub(super) changed_at_ms: AtomicU64,
    /// Whether its disk is short of inodes, as last reported.
    pub(super) lacks_inodes: AtomicBool,
    /// Whether it has too little disk space for the bulk import of a restore or a migration from
    /// etcd, as last reported.
    pub(super) refuses_imports: AtomicBool,
    /// Its level of free disk space, as last reported: a [`Room`] (enough, scarce or none).
    pub(super) room: AtomicI32,
    /// Whether its disk hangs, as last reported.
    pub(super) disk_hangs: AtomicBool,
    /// Whether it cannot flush its memtables, as last reported.
    pub(super) flushes_fail: AtomicBool,
    /// The nodes that it cannot reach, as last reported; `None` from an earlier release.
    pub(super) reach: Mutex<Option<Reach>>,
    /// Its demands on rate limits, ordered by keyspace, as last reported.
    pub(super) rate_demands: Mutex<Vec<RateDemand>>,
    /// Its client ports that serve other protocols than the native one, as last reported.
    pub(super) ports: Mutex<Vec<KeyspacePort>>,
    /// The sizes of the ranges that it leads and that count towards a quota, as last reported.
    pub(super) sizes: Mutex<Vec<RangeSize>>,
    /// The keyspaces that have to yield space on its disk, as last reported.
    pub(super) over_quota: Mutex<Vec<OverQuota>>,
    /// The revision of its copy of the cluster map, as last reported.
    pub(super) map_revision: AtomicU64,
    /// The number of times that it stopped responding. Requests in flight watch this to fail early.
    pub(super) outages: watch::Sender<u64>,
    /// Closes the other streams when the node has restarted, or the primary stream times out. They
    /// cannot detect that only their requests are lost, because they still receive pings.
    pub(super) reset: Notify,
    /// The estimated offset of its wall clock.
    pub(super) clock_offset: PeerClockOffset,
    /// The round-trip times of the clock readings, except when they had to open a connection.
    pub(super) round_trips: Histogram,
    /// The latest round trips on the primary stream.
    pub(super) recent_round_trips: Mutex<RoundTrips>,
    /// The number of times that the primary stream broke or could not be opened.
    pub(super) failures: AtomicU64,
    /// Notified when the node's address is reported: it listens, so a new attempt need not wait.
    pub(super) address_reported: Notify,
    /// The background tasks that serve this peer.
    pub(super) tasks: holdfast_runtime::Tasks,
}

/// The receiving half of a stream whose hello messages have been exchanged.
pub(super) struct OpenedStream {
    first: Frame,
    frames: Streaming<Frame>,
    client: PeerClient<Channel>,
}

impl PeerNode {
    /// Returns the address for requests that have no handshake of their own, `host:port`.
    pub(super) fn address(&self) -> String {
        self.addresses.lock().confirmed().to_owned()
    }

    /// Notes that it listens at `address`, so that a new attempt to connect need not wait.
    pub(super) fn note_address(&self, address: &str) {
        self.addresses.lock().note_reported(address);
        self.address_reported.notify_waiters();
    }

    /// Returns its level of free disk space, as last reported.
    pub(super) fn space_level(&self) -> Room {
        Room::try_from(self.room.load(Ordering::Relaxed)).unwrap_or_default()
    }
}

/// Whether this is the primary stream: the one for control messages (votes and heartbeats) in lane
/// 0.
pub(super) fn is_primary(lane: usize, class: Class) -> bool {
    lane == 0 && class == Class::Control
}

/// Keeps the primary stream open, from when the peers have accepted this node until its tasks stop.
pub(super) async fn keep_connected(inner: Arc<TransportState>, node: Arc<PeerNode>) {
    let stop = node.tasks.stop_signal();
    let mut backoff = reconnect_backoff(&inner);
    let mut failure_log = FailureLog::default();
    if stop.or(inner.accepted()).await.is_none() {
        return;
    }
    while !stop.is_wanted() {
        match stop.or(connect(&inner, &node)).await {
            None => break,
            Some(Ok((conn, opened))) => {
                backoff.reset();
                failure_log = FailureLog::default();
                node.primary.store(Some(conn.clone()));
                tracing::info!(node = %node.id, "connected to the node");
                inner.set_reachable(&node, true);
                let client = opened.client.clone();
                let reading = async {
                    tokio::select! {
                        problem = read(&inner, &node, &conn, opened, true) => problem,
                        problem = measure(&inner, &node, client) => problem,
                        never = round_trips::measure(&inner, &node, &conn) => match never {},
                    }
                };
                let problem = stop.or(reading).await.unwrap_or_else(|| "stopping".into());
                node.primary.store(None);
                conn.fail(&PeerError::Broken(problem.clone()));
                tracing::warn!(node = %node.id, problem, "lost the connection to the node");
                inner.set_reachable(&node, false);
            }
            Some(Err(problem)) => {
                node.addresses.lock().fail();
                failure_log.note(node.id, problem);
            }
        }
        node.failures.fetch_add(1, Ordering::Relaxed);
        let delay = jitter(backoff.advance(), &*inner.entropy);
        let address_reported = holdfast_runtime::timeout(delay, node.address_reported.notified());
        if let Some(Ok(())) = stop.or(address_reported).await {
            backoff.reset();
        }
    }
}

/// Logs one line when the same error keeps recurring, instead of one per attempt.
#[derive(Debug, Default)]
struct FailureLog {
    problem: String,
    attempts: u32,
}

impl FailureLog {
    fn note(&mut self, node: NodeId, problem: String) {
        if problem != self.problem {
            *self = Self { problem, attempts: 0 };
        }
        self.attempts += 1;
        if self.attempts == ATTEMPTS_BEFORE_WARNING {
            tracing::warn!(%node, problem = self.problem, "cannot connect to the node; will retry");
        }
    }
}

/// Returns the delays between attempts to open a stream.
pub(super) fn reconnect_backoff(inner: &TransportState) -> Backoff {
    // `defect!` is true only if a test enables this seeded bug: the backoff has no limit.
    if holdfast_env::defect!(RECONNECT_PAUSE_UNBOUNDED) {
        return Backoff::new(RECONNECT_MIN, Duration::MAX);
    }
    Backoff::new(RECONNECT_MIN, inner.options.reconnect_max)
}

async fn connect(
    inner: &Arc<TransportState>,
    node: &PeerNode,
) -> Result<(Arc<PeerStream>, OpenedStream), String> {
    let address = node.addresses.lock().current().to_owned();
    let mut client = inner.dial_fail_fast(&address)?;
    let (cluster, _) =
        inner.identity.membership().ok_or("this node does not belong to a cluster")?;
    let attempt =
        timeouts::limit_response(handshake_at(inner, &mut client, &address, cluster, node.id));
    let (response, reading) = attempt.await.map_err(|problem| format!("{address}: {problem}"))?;
    node.addresses.lock().confirm(&address);
    *node.ports.lock() = response.ports;
    *node.sizes.lock() = response.sizes;
    node.map_revision.store(response.map_revision, Ordering::Relaxed);
    note_clock(inner, node, reading);
    node.stream_pool.fit(response.reactors as usize);
    if node.boot_id.swap(response.boot_id, Ordering::Relaxed) != response.boot_id {
        node.reset.notify_waiters();
    }
    let (conn, outbox) = prepare(inner, node, 0, Class::Control);
    Ok((conn, open(inner, node, client, outbox).await?))
}

/// Creates a stream that is not connected yet.
pub(super) fn prepare(
    inner: &TransportState,
    node: &PeerNode,
    lane: usize,
    class: Class,
) -> (Arc<PeerStream>, Outbox) {
    let hello = hello(inner, node.id, lane, class);
    PeerStream::new(hello, inner.outbox_options(lane, class), inner.clock.clone())
}

/// Connects `outbox` to the node. After an error, none of its messages has been sent.
pub(super) async fn open(
    inner: &TransportState,
    node: &PeerNode,
    mut client: PeerClient<Channel>,
    mut outbox: Outbox,
) -> Result<OpenedStream, String> {
    let is_introduced = *inner.verdict.borrow() != PeerVerdict::Unknown;
    assert!(is_introduced, "no stream opens before this node was introduced");
    let inbound = inner.inbound.get().cloned().ok_or("this node is starting")?;
    let (release, released) = oneshot::channel::<Outbox>();
    let rest = released.map(stream::iter).flatten_stream().flatten();
    let hello = outbox.next().await;
    let requests = WithJournalEnd::new(stream::iter(hello).chain(rest), inbound);
    let hello_exchange = async {
        let mut frames = client.exchange(Request::new(requests)).await?.into_inner();
        Ok::<_, Status>((frames.message().await?, frames))
    };
    let (first, frames) =
        timeouts::limit_response(hello_exchange.map_err(|status| timeouts::error_message(&status)))
            .await?;
    let first = first.ok_or("the peer closed the stream")?;
    let boot_id = node.boot_id.load(Ordering::Relaxed);
    if first.hello.as_ref().is_none_or(|hello| hello.boot_id != boot_id) {
        return Err("the peer has restarted since the handshake".into());
    }
    release.send(outbox).map_err(|_| "the peer closed the stream")?;
    Ok(OpenedStream { first, frames, client })
}

/// Compares wall clocks at intervals; returns why that failed, which ends the connection.
async fn measure(
    inner: &Arc<TransportState>,
    node: &PeerNode,
    mut client: PeerClient<Channel>,
) -> String {
    loop {
        let is_known = node.clock_offset.ahead_ms().is_some();
        holdfast_runtime::sleep(if is_known { MEASURE_INTERVAL } else { MEASURE_RETRY_INTERVAL })
            .await;
        let Some((cluster, _)) = inner.identity.membership() else {
            return "this node does not belong to a cluster".into();
        };
        let attempt = handshake(inner, &mut client, cluster, node.id);
        match holdfast_runtime::timeout(MEASURE_INTERVAL, attempt).await {
            Ok(Ok((response, reading))) => {
                node.round_trips.count(reading.round_trip);
                *node.sizes.lock() = response.sizes;
                node.map_revision.store(response.map_revision, Ordering::Relaxed);
                note_clock(inner, node, reading);
            }
            Ok(Err(problem)) => return problem,
            // Reading the stream detects an unresponsive peer.
            Err(_) => {}
        }
    }
}

fn note_clock(inner: &TransportState, node: &PeerNode, reading: ClockReading) {
    let offset_max_ms = millis(inner.options.clock_offset_max);
    if let Some(offset_ms) =
        node.clock_offset.note(reading, own_ahead_ms(&*inner.clock), offset_max_ms)
    {
        tracing::error!(
            node = %node.id,
            offset_ms,
            "the wall clocks of this node and the peer differ too much; synchronize both with NTP"
        );
    }
    inner.compare_clocks();
}

pub(super) fn hello(inner: &TransportState, to: NodeId, lane: usize, class: Class) -> Hello {
    let (cluster, from) = inner.identity.membership().unwrap_or_default();
    Hello {
        cluster_id: cluster.to_bytes().to_vec().into(),
        from_node: from.0,
        to_node: to.0,
        from_reactor: u32::try_from(lane).unwrap_or(0),
        to_reactor: u32::try_from(lane).unwrap_or(0),
        class: class.into(),
        store_id: inner.identity.store_id().to_bytes().to_vec().into(),
        boot_counter: inner.identity.boot_counter(),
        boot_id: inner.identity.boot_id(),
        reads_pieces: true,
    }
}

/// Delivers responses until the stream breaks, and returns why it did.
pub(super) async fn read(
    inner: &TransportState,
    node: &PeerNode,
    conn: &PeerStream,
    opened: OpenedStream,
    is_primary: bool,
) -> String {
    // The other streams may be idle for longer: only a longer pause shows that they are broken.
    let (wait, timeouts_max) = if is_primary {
        (inner.options.unreachable_after, READ_TIMEOUTS_MAX)
    } else {
        (inner.options.unreachable_after * READ_TIMEOUTS_MAX, 1)
    };
    let mut frames = stream::iter([Ok(opened.first)]).chain(opened.frames);
    let mut timeouts_in_a_row = 0;
    let mut tracker = JournalEndTracker::default();
    loop {
        match holdfast_runtime::timeout(wait, frames.try_next()).await {
            Ok(Ok(Some(mut frame))) => {
                if timeouts_in_a_row > 0 && is_primary {
                    inner.set_reachable(node, true);
                }
                timeouts_in_a_row = 0;
                if is_primary {
                    node.lacks_inodes.store(frame.lacks_inodes, Ordering::Relaxed);
                    node.refuses_imports.store(frame.refuses_imports, Ordering::Relaxed);
                    node.room.store(frame.room, Ordering::Relaxed);
                    node.disk_hangs.store(frame.disk_hangs, Ordering::Relaxed);
                    node.flushes_fail.store(frame.flushes_fail, Ordering::Relaxed);
                    *node.reach.lock() = frame.reach.take();
                    *node.over_quota.lock() = std::mem::take(&mut frame.over_quota);
                    // A new stream begins without demands.
                    if frame.hello.is_some() || frame.rate_demands.is_some() {
                        let demands = frame.rate_demands.take().unwrap_or_default();
                        *node.rate_demands.lock() = demands.keyspaces;
                    }
                }
                if let Some(hello) = &frame.hello {
                    tracker = inner.identity.track_journal_end(node.id, hello.boot_id);
                }
                tracker.note(frame.journal_end);
                conn.handle_frame(frame);
            }
            Ok(Ok(None)) => return "the peer closed the stream".into(),
            Ok(Err(status)) => return status.message().to_owned(),
            Err(_) => {
                timeouts_in_a_row += 1;
                if is_primary && timeouts_in_a_row == 1 {
                    tracing::warn!(node = %node.id, "the node is not responding; waiting for it");
                    inner.set_reachable(node, false);
                    node.outages.send_modify(|count| *count += 1);
                }
                if timeouts_in_a_row >= timeouts_max {
                    if is_primary {
                        node.reset.notify_waiters();
                    }
                    return TIMED_OUT.into();
                }
            }
        }
    }
}
