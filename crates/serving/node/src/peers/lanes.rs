//! The pool of streams to one peer, which open on demand and close when they are unused.
//!
//! A replica runs on one thread (a *reactor*), chosen by the ID of its range (shard). To keep a
//! message on that thread at both ends, the ranges are divided into *lanes* by the remainder of
//! their ID. The lane count is a multiple of both nodes' thread counts: with 2 and 3 threads, there
//! are 6 lanes, and range 7 uses lane 1.
//!
//! Each lane has one stream for each [`Class`] of traffic: control (votes and heartbeats),
//! replication, forwarded commands, and forwarded reads. The control stream of lane 0 is the
//! *primary stream*. It is not in the pool: `link.rs` performs the handshake for it, and always
//! keeps it open.
//!
//! Invariants:
//! * Votes and heartbeats never wait for a connection: they use the primary stream meanwhile.
//! * While a stream cannot be opened, for example without free file descriptors, the primary stream
//!   carries its entries and commands. Otherwise heartbeats would keep a leader in office that
//!   cannot replicate.
//! * Opening needs no handshake, and thus no disk. Instead, nothing is sent unless the responder is
//!   the process that the primary stream has checked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::RangeId;
use holdfast_replica::PeerError;
use holdfast_wire::peer::v1::hello::Class;

use super::conn::PeerStream;
use super::link::{self, OpenedStream, PeerNode, TIMED_OUT};
use super::outbox::Outbox;
use super::transport::{TransportState, reactor_of};

/// Maximum number of lanes. More would batch so little that changing threads is cheaper.
const LANES_MAX: usize = 64;
/// A stream is closed after one to two such periods without use.
const UNUSED_PERIOD: Duration = Duration::from_secs(30);

/// The streams to one node, except the primary stream.
#[derive(Debug)]
pub(super) struct StreamPool {
    /// The number of lanes.
    count: AtomicUsize,
    /// One lock for each local reactor, so that they do not contend.
    streams: Vec<Mutex<Streams>>,
}

/// The streams that have a task, by lane and class.
type Streams = BTreeMap<(usize, Class), State>;

#[derive(Clone, Debug)]
enum State {
    /// Messages wait in the outbox.
    Opening(Arc<PeerStream>),
    Open(Arc<PeerStream>),
    /// The last attempt has failed, and another follows.
    Failed,
}

impl StreamPool {
    pub(super) fn new(reactors: usize) -> Self {
        let streams = (0..reactors).map(|_| Mutex::default()).collect();
        Self { count: AtomicUsize::new(reactors), streams }
    }

    /// Sets the number of lanes for a peer with `remote` reactors.
    pub(super) fn fit(&self, remote: usize) {
        let local = self.streams.len();
        let common = (local..=LANES_MAX).step_by(local).find(|count| count.is_multiple_of(remote));
        self.count.store(common.unwrap_or(local), Ordering::Relaxed);
    }

    fn lane_of(&self, range: RangeId) -> usize {
        reactor_of(range, self.count.load(Ordering::Relaxed))
    }

    fn streams(&self, lane: usize) -> &Mutex<Streams> {
        &self.streams[lane % self.streams.len()]
    }
}

/// Returns the stream for the messages of `class` about `range`, and opens it if necessary.
///
/// # Errors
/// [`PeerError::Unreachable`].
pub(super) fn conn(
    inner: &Arc<TransportState>,
    node: &Arc<PeerNode>,
    range: RangeId,
    class: Class,
) -> Result<Arc<PeerStream>, PeerError> {
    let unreachable = || PeerError::Unreachable(format!("node {} is not connected", node.id.0));
    let primary = || node.primary.load_full().ok_or_else(unreachable);
    let lane = node.stream_pool.lane_of(range);
    if link::is_primary(lane, class) {
        return primary();
    }
    let mut streams = node.stream_pool.streams(lane).lock();
    let state = match streams.get(&(lane, class)) {
        Some(state) => state.clone(),
        None => {
            // No other stream opens while the primary stream is down.
            primary()?;
            let (conn, outbox) = link::prepare(inner, node, lane, class);
            streams.insert((lane, class), State::Opening(conn.clone()));
            let stream = LaneStream { inner: inner.clone(), node: node.clone(), lane, class };
            node.tasks.spawn_on(inner.reactors.handle(lane), stream.run(conn.clone(), outbox));
            State::Opening(conn)
        }
    };
    match (state, class) {
        // Large responses must not delay heartbeats.
        (State::Failed, Class::Read) => Err(unreachable()),
        (State::Failed, _) | (State::Opening(_), Class::Control) => primary(),
        (State::Opening(conn) | State::Open(conn), _) => Ok(conn),
    }
}

/// The task of one stream.
struct LaneStream {
    inner: Arc<TransportState>,
    node: Arc<PeerNode>,
    lane: usize,
    class: Class,
}

impl LaneStream {
    async fn run(self, mut conn: Arc<PeerStream>, outbox: Outbox) {
        let stop = self.node.tasks.stop_signal();
        let served = stop.or(async {
            let opened = self.connect(&mut conn, outbox).await?;
            Some(self.exchange(&conn, opened).await)
        });
        let problem = served.await.flatten().unwrap_or_else(|| "stopping".into());
        self.node.stream_pool.streams(self.lane).lock().remove(&(self.lane, self.class));
        conn.fail(&PeerError::Broken(problem));
    }

    /// Tries to open the stream for as long as the primary stream is open. Each retry replaces
    /// `conn`.
    async fn connect(
        &self,
        conn: &mut Arc<PeerStream>,
        mut outbox: Outbox,
    ) -> Option<OpenedStream> {
        let Self { inner, node, lane, class } = self;
        let mut backoff = link::reconnect_backoff(inner);
        loop {
            let attempt = async {
                link::open(inner, node, inner.dial_fail_fast(&node.address())?, outbox).await
            };
            let problem = match attempt.await {
                Ok(opened) => return Some(opened),
                Err(problem) => problem,
            };
            tracing::debug!(node = %node.id, problem, "cannot open a stream to the node");
            self.set(State::Failed);
            conn.fail(&PeerError::Refused(problem));
            backoff.sleep_with_jitter(&*inner.entropy).await;
            node.primary.load_full()?;
            (*conn, outbox) = link::prepare(inner, node, *lane, *class);
        }
    }

    /// Delivers responses; returns why the stream has to be closed.
    async fn exchange(&self, conn: &Arc<PeerStream>, opened: OpenedStream) -> String {
        let Self { inner, node, lane, class } = self;
        self.set(State::Open(conn.clone()));
        if let (Class::Replication, Some(primary)) = (class, node.primary.load_full()) {
            primary.close_sessions(|range| node.stream_pool.lane_of(range) == *lane);
        }
        tokio::select! {
            biased;
            () = node.reset.notified() => TIMED_OUT.into(),
            problem = link::read(inner, node, conn, opened, false) => problem,
            () = conn.close_when_idle(UNUSED_PERIOD) => "the stream was closed".into(),
        }
    }

    fn set(&self, state: State) {
        self.node.stream_pool.streams(self.lane).lock().insert((self.lane, self.class), state);
    }
}
