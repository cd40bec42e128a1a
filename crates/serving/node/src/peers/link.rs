//! Opening and reading a stream to a node, and keeping the [lead stream](is_lead) open.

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
use holdfast_wire::peer::v1::{Frame, Hello, KeyspacePort, RangeSize, Reach, Room};
use tokio::sync::{Notify, oneshot, watch};
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use super::addresses::Addresses;
use super::agreement::own_ahead_ms;
use super::conn::Conn;
use super::introduce::{Signed, shake, shake_at};
use super::lanes::Lanes;
use super::outbox::Outbox;
use super::round_trips::{self, RoundTrips};
use super::silence;
use super::transport::Inner;
use super::walls::{PeerWall, Reading};
use crate::identity::HeardEnd;

/// Wait before the second attempt to connect.
const RECONNECT_MIN: Duration = Duration::from_millis(50);
/// Failed attempts before a warning: nodes that start or are founded together need a few.
const ATTEMPTS_BEFORE_WARNING: u32 = 4;
/// Interval between two comparisons of wall clocks on an open connection.
const MEASURE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between them while the other clock is not known yet.
const MEASURE_AGAIN: Duration = Duration::from_secs(1);
/// Silences of [`super::TransportOptions::silent_after`] after which a stream is given up.
const SILENCES_MAX: u32 = 4;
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

/// A node this node talks to.
#[derive(Debug)]
pub(super) struct PeerNode {
    pub(super) id: NodeId,
    /// They take effect with the next connection.
    pub(super) addresses: Mutex<Addresses>,
    /// The lead stream; empty while it is down.
    pub(super) lead: ArcSwapOption<Conn>,
    pub(super) lanes: Lanes,
    /// The start of the node that the last handshake of the lead stream has accepted.
    pub(super) boot_id: AtomicU64,
    /// Whether it answers.
    pub(super) is_present: AtomicBool,
    /// Time at which it last began or ceased to answer, milliseconds of the monotonic clock.
    pub(super) changed_at_ms: AtomicU64,
    /// Whether inodes limit its room, as last reported.
    pub(super) lacks_inodes: AtomicBool,
    /// Whether it has too little disk space for an import, as last reported.
    pub(super) refuses_imports: AtomicBool,
    /// The room on its disk, as last reported: a [`Room`].
    pub(super) room: AtomicI32,
    /// Whether that disk does not answer, as last reported.
    pub(super) disk_hangs: AtomicBool,
    /// Whether it cannot flush, as last reported.
    pub(super) flushes_fail: AtomicBool,
    /// The nodes that it cannot reach, as last reported; `None` from an earlier release.
    pub(super) reach: Mutex<Option<Reach>>,
    /// Its client ports that serve other protocols, as last reported.
    pub(super) ports: Mutex<Vec<KeyspacePort>>,
    /// The sizes of the ranges it leads, of keyspaces with a quota, as last reported.
    pub(super) sizes: Mutex<Vec<RangeSize>>,
    /// Revision of range 0 that its copy of the map shows, as last reported.
    pub(super) map_revision: AtomicU64,
    /// The number of times it fell silent; watched by calls that wait for its answer.
    pub(super) silences: watch::Sender<u64>,
    /// Closes the other streams when the node has restarted, or the lead stream times out. They
    /// cannot detect that only their requests are lost, because they still receive pings.
    pub(super) reset: Notify,
    /// The readings of its wall clock.
    pub(super) wall: PeerWall,
    /// The times that those readings took on an open connection.
    pub(super) round_trips: Histogram,
    /// The latest round trips on the lead stream.
    pub(super) recent_round_trips: Mutex<RoundTrips>,
    /// The number of times that the lead stream broke or could not be opened.
    pub(super) failures: AtomicU64,
    /// Notified when the node's address is reported: it listens, so a new attempt need not wait.
    pub(super) introduced: Notify,
    pub(super) tasks: holdfast_runtime::Tasks,
}

/// The receiving half of a stream whose hello messages have been exchanged.
pub(super) struct Opened {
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
        self.introduced.notify_waiters();
    }

    /// Returns the room on its disk, as last reported.
    pub(super) fn room(&self) -> Room {
        Room::try_from(self.room.load(Ordering::Relaxed)).unwrap_or_default()
    }
}

/// Whether this stream between two nodes is the one that shows whether they answer.
pub(super) fn is_lead(lane: usize, class: Class) -> bool {
    lane == 0 && class == Class::Control
}

/// Keeps the lead stream open, from when this node may take part until the node's tasks stop.
pub(super) async fn keep_up(inner: Arc<Inner>, node: Arc<PeerNode>) {
    let stop = node.tasks.stop_signal();
    let mut backoff = reconnect_backoff(&inner);
    let mut trouble = Trouble::default();
    if stop.or(inner.accepted()).await.is_none() {
        return;
    }
    while !stop.is_wanted() {
        match stop.or(connect(&inner, &node)).await {
            None => break,
            Some(Ok((conn, opened))) => {
                backoff.reset();
                trouble = Trouble::default();
                node.lead.store(Some(conn.clone()));
                tracing::info!(node = %node.id, "connected to the node");
                inner.set_present(&node, true);
                let client = opened.client.clone();
                let reading = async {
                    tokio::select! {
                        problem = read(&inner, &node, &conn, opened, true) => problem,
                        problem = measure(&inner, &node, client) => problem,
                        never = round_trips::measure(&inner, &node, &conn) => match never {},
                    }
                };
                let problem = stop.or(reading).await.unwrap_or_else(|| "stopping".into());
                node.lead.store(None);
                conn.fail(&PeerError::Broken(problem.clone()));
                tracing::warn!(node = %node.id, problem, "lost the connection to the node");
                inner.set_present(&node, false);
            }
            Some(Err(problem)) => {
                node.addresses.lock().fail();
                trouble.note(node.id, problem);
            }
        }
        node.failures.fetch_add(1, Ordering::Relaxed);
        let delay = jitter(backoff.advance(), &*inner.entropy);
        let introduced = holdfast_runtime::timeout(delay, node.introduced.notified());
        if let Some(Ok(())) = stop.or(introduced).await {
            backoff.reset();
        }
    }
}

/// Logs one line per kind of lasting trouble, not one per attempt.
#[derive(Debug, Default)]
struct Trouble {
    problem: String,
    attempts: u32,
}

impl Trouble {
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
pub(super) fn reconnect_backoff(inner: &Inner) -> Backoff {
    if holdfast_env::defect!(RECONNECT_PAUSE_UNBOUNDED) {
        return Backoff::new(RECONNECT_MIN, Duration::MAX);
    }
    Backoff::new(RECONNECT_MIN, inner.options.reconnect_max)
}

async fn connect(inner: &Arc<Inner>, node: &PeerNode) -> Result<(Arc<Conn>, Opened), String> {
    let address = node.addresses.lock().current().to_owned();
    let mut client = inner.dial_promptly(&address)?;
    let (cluster, _) =
        inner.identity.membership().ok_or("this node does not belong to a cluster")?;
    let shaken = silence::step(shake_at(inner, &mut client, &address, cluster, node.id));
    let (answer, reading) = shaken.await.map_err(|problem| format!("{address}: {problem}"))?;
    node.addresses.lock().confirm(&address);
    *node.ports.lock() = answer.ports;
    *node.sizes.lock() = answer.sizes;
    node.map_revision.store(answer.map_revision, Ordering::Relaxed);
    note_clock(inner, node, reading);
    node.lanes.fit(answer.reactors as usize);
    if node.boot_id.swap(answer.boot_id, Ordering::Relaxed) != answer.boot_id {
        node.reset.notify_waiters();
    }
    let (conn, outbox) = prepare(inner, node, 0, Class::Control);
    Ok((conn, open(inner, node, client, outbox).await?))
}

/// Creates a stream that is not connected yet.
pub(super) fn prepare(
    inner: &Inner,
    node: &PeerNode,
    lane: usize,
    class: Class,
) -> (Arc<Conn>, Outbox) {
    let hello = hello(inner, node.id, lane, class);
    Conn::new(hello, inner.outbox_options(lane, class), inner.clock.clone())
}

/// Connects `outbox` to the node. After an error, none of its messages has been sent.
pub(super) async fn open(
    inner: &Inner,
    node: &PeerNode,
    mut client: PeerClient<Channel>,
    mut outbox: Outbox,
) -> Result<Opened, String> {
    let inbound = inner.inbound.get().cloned().ok_or("this node is starting")?;
    let (release, released) = oneshot::channel::<Outbox>();
    let rest = released.map(stream::iter).flatten_stream().flatten();
    let hello = outbox.next().await;
    let requests = Signed::new(stream::iter(hello).chain(rest), inbound);
    let greeted = async {
        let mut frames = client.exchange(Request::new(requests)).await?.into_inner();
        Ok::<_, Status>((frames.message().await?, frames))
    };
    let (first, frames) =
        silence::step(greeted.map_err(|status| silence::problem(&status))).await?;
    let first = first.ok_or("the peer closed the stream")?;
    let boot_id = node.boot_id.load(Ordering::Relaxed);
    if first.hello.as_ref().is_none_or(|hello| hello.boot_id != boot_id) {
        return Err("the peer has restarted since the handshake".into());
    }
    release.send(outbox).map_err(|_| "the peer closed the stream")?;
    Ok(Opened { first, frames, client })
}

/// Compares wall clocks at intervals; returns why that failed, which ends the connection.
async fn measure(inner: &Arc<Inner>, node: &PeerNode, mut client: PeerClient<Channel>) -> String {
    loop {
        let is_known = node.wall.ahead_ms().is_some();
        holdfast_runtime::sleep(if is_known { MEASURE_INTERVAL } else { MEASURE_AGAIN }).await;
        let Some((cluster, _)) = inner.identity.membership() else {
            return "this node does not belong to a cluster".into();
        };
        let shaken = shake(inner, &mut client, cluster, node.id);
        match holdfast_runtime::timeout(MEASURE_INTERVAL, shaken).await {
            Ok(Ok((answer, reading))) => {
                node.round_trips.count(reading.round_trip);
                *node.sizes.lock() = answer.sizes;
                node.map_revision.store(answer.map_revision, Ordering::Relaxed);
                note_clock(inner, node, reading);
            }
            Ok(Err(problem)) => return problem,
            // The streams notice silence.
            Err(_) => {}
        }
    }
}

fn note_clock(inner: &Inner, node: &PeerNode, reading: Reading) {
    let most = millis(inner.options.clock_offset_max);
    if let Some(offset_ms) = node.wall.note(reading, own_ahead_ms(&*inner.clock), most) {
        tracing::error!(
            node = %node.id,
            offset_ms,
            "the wall clocks of this node and the peer differ too much; synchronize both with NTP"
        );
    }
    inner.compare_clocks();
}

pub(super) fn hello(inner: &Inner, to: NodeId, lane: usize, class: Class) -> Hello {
    let (cluster, from) = inner.identity.membership().unwrap_or_default();
    Hello {
        cluster_id: cluster.to_bytes().to_vec().into(),
        from_node: from.0,
        to_node: to.0,
        from_reactor: u32::try_from(lane).unwrap_or(0),
        to_reactor: u32::try_from(lane).unwrap_or(0),
        class: class.into(),
        store_id: inner.identity.store().to_bytes().to_vec().into(),
        boot_counter: inner.identity.boot_counter(),
        boot_id: inner.identity.boot_id(),
        reads_pieces: true,
    }
}

/// Delivers answers until the stream breaks; returns why it did.
pub(super) async fn read(
    inner: &Inner,
    node: &PeerNode,
    conn: &Conn,
    opened: Opened,
    is_lead: bool,
) -> String {
    // The other streams may be idle for longer: only a longer silence shows that they are broken.
    let (wait, silences_max) = match is_lead {
        true => (inner.options.silent_after, SILENCES_MAX),
        false => (inner.options.silent_after * SILENCES_MAX, 1),
    };
    let mut frames = stream::iter([Ok(opened.first)]).chain(opened.frames);
    let mut silences = 0;
    let mut heard = HeardEnd::default();
    loop {
        match holdfast_runtime::timeout(wait, frames.try_next()).await {
            Ok(Ok(Some(mut frame))) => {
                if silences > 0 && is_lead {
                    inner.set_present(node, true);
                }
                silences = 0;
                if is_lead {
                    node.lacks_inodes.store(frame.lacks_inodes, Ordering::Relaxed);
                    node.refuses_imports.store(frame.refuses_imports, Ordering::Relaxed);
                    node.room.store(frame.room, Ordering::Relaxed);
                    node.disk_hangs.store(frame.disk_hangs, Ordering::Relaxed);
                    node.flushes_fail.store(frame.flushes_fail, Ordering::Relaxed);
                    *node.reach.lock() = frame.reach.take();
                }
                if let Some(hello) = &frame.hello {
                    heard = inner.identity.hear(node.id, hello.boot_id);
                }
                heard.note(frame.journal_end);
                conn.take(frame);
            }
            Ok(Ok(None)) => return "the peer closed the stream".into(),
            Ok(Err(status)) => return status.message().to_owned(),
            Err(_) => {
                silences += 1;
                if is_lead && silences == 1 {
                    tracing::warn!(node = %node.id, "the node is not responding; waiting for it");
                    inner.set_present(node, false);
                    node.silences.send_modify(|count| *count += 1);
                }
                if silences >= silences_max {
                    if is_lead {
                        node.reset.notify_waiters();
                    }
                    return TIMED_OUT.into();
                }
            }
        }
    }
}
