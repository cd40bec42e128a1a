//! [`Transport`], the table of this node's peers: the connections to each, whether it is reachable,
//! and what it last reported.
//!
//! [`raft`] sends the messages of replicas over these connections, and [`forward`] the requests of
//! clients. Each connection is driven by one *reactor*, a thread that also runs replicas.
//!
//! A *range* is a shard with its own Raft group. Nothing is sent to a peer before a handshake, in
//! which a starting node proves that its disk was not wiped or rolled back. The *identity file*
//! stores what it needs for that.

mod cuts;
mod forward;
mod long_request;
mod raft;
mod watches;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use holdfast_cluster::versions::{AnnouncedVersions, Versions};
use holdfast_cluster::{Reachability, SnapshotSlots};
use holdfast_env::lock::Mutex;
use holdfast_env::{Clock, Entropy};
use holdfast_gateway::monitoring::{Histogram, LinkFigures};
use holdfast_model::limits::PEER_MESSAGE_BYTES_MAX;
use holdfast_model::{ClusterId, NodeId, RangeId, millis};
pub use holdfast_placement::reactor_of;
use holdfast_replica::PeerError;
use holdfast_runtime::net::Net;
use holdfast_runtime::{Pool, Reactors, Tasks};
use holdfast_wire::peer::v1 as wire;
use holdfast_wire::peer::v1::hello::Class;
use holdfast_wire::peer::v1::peer_client::PeerClient;
use holdfast_wire::v1::Node;
use tokio::sync::{Notify, Semaphore, watch};
use tonic::transport::{Channel, Endpoint};

use super::addresses::Addresses;
use super::agreement::ClusterClock;
use super::clock_offset::PeerClockOffset;
use super::inbound::InboundHandler;
use super::introduce::{self, PeerVerdict};
use super::lanes::StreamPool;
use super::link::{self, PeerNode};
use super::outbox::OutboxOptions;
use super::round_trips;
use super::snapshot::SnapshotLimits;
use super::ticker::AlignedTicker;
use super::timeouts::{Connector, IDLE_TIMEOUT, PING_INTERVAL, PING_TIMEOUT};
use crate::identity::Identity;

/// HTTP/2 window of one stream, bytes: one large message and the frames behind it.
pub(super) const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// HTTP/2 window of one connection, bytes.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// Windows of a stream and a connection.
const WINDOWS: [u32; 2] = [STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES];
/// Maximum number of streams of one connection between nodes; nearly all are forwarded watches.
pub(super) const STREAMS_MAX: u32 = 4_096;
/// A node that has been unreachable for this long counts as *away*, not as briefly slow.
const AWAY_AFTER: Duration = Duration::from_secs(3);

/// The settings of the transport; validated by `config`.
#[derive(Clone, Debug)]
pub struct TransportOptions {
    /// Longest wait of a heartbeat for those of other ranges to the same node.
    pub heartbeat_batch: Duration,
    /// Interval of the pings that show whether a peer is reachable: the heartbeat interval.
    pub ping: Duration,
    /// A node that has sent nothing for this long counts as unreachable: three heartbeats. Streams
    /// that carry no pings send an empty frame at this interval when they are idle.
    pub unreachable_after: Duration,
    /// Largest difference assumed between the wall clocks of nodes.
    pub clock_offset_max: Duration,
    /// Limit of one attempt to connect, and of the wait for the first byte of a handshake.
    pub connect_timeout: Duration,
    /// Longest wait between attempts.
    pub reconnect_max: Duration,
    /// Rate of all outgoing snapshots together, and that of all incoming ones.
    pub snapshot_bytes_per_second: u64,
    /// Snapshots sent at once.
    pub snapshots_out_max: usize,
    /// Snapshots received at once.
    pub snapshots_in_max: usize,
}

/// The dependencies of [`Transport`].
#[derive(Clone)]
pub struct TransportDeps {
    pub net: Arc<dyn Net>,
    pub clock: Arc<dyn Clock>,
    /// Randomness, for jitter.
    pub entropy: Arc<dyn Entropy>,
    /// The node's persistent identity.
    pub identity: Arc<Identity>,
    /// The addresses, zone and weight it advertises (id 0: filled in once it has one).
    pub description: Node,
    /// The reactors replicas are pinned to.
    pub reactors: Reactors,
    /// The cluster versions that it supports, and the one it is at.
    pub versions: Versions,
    /// Threads that read and write snapshots.
    pub pool: Pool,
    /// A thread for the identity file alone: handshakes must not queue behind other work.
    pub identity_pool: Pool,
}

/// The outgoing side of the node. Clones are the same transport.
#[derive(Clone)]
pub struct Transport {
    pub(super) inner: Arc<TransportState>,
}

/// The state that all clones of a [`Transport`] share.
pub(super) struct TransportState {
    pub(super) options: TransportOptions,
    pub(super) net: Arc<dyn Net>,
    pub(super) clock: Arc<dyn Clock>,
    /// The wall time on which the nodes agree.
    cluster_clock: Arc<ClusterClock>,
    /// The schedule of keep-alive pings.
    pub(super) pings: AlignedTicker,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) identity: Arc<Identity>,
    pub(super) description: Node,
    pub(super) reactors: Reactors,
    pub(super) versions: Versions,
    pub(super) pool: Pool,
    pub(super) identity_pool: Pool,
    pub(super) tasks: Tasks,
    /// Delivers incoming messages to the local replicas.
    pub(super) inbound: OnceLock<Arc<dyn InboundHandler>>,
    /// Client ports of this node that serve other protocols.
    pub(super) ports: OnceLock<Vec<wire::KeyspacePort>>,
    /// The sizes of the ranges led here, of keyspaces with a quota.
    pub(super) sizes: Mutex<Vec<wire::RangeSize>>,
    /// The keyspaces that have to yield space on this node's disk.
    pub(super) over_quota: ArcSwap<Vec<wire::OverQuota>>,
    /// The disk and network latencies that this node publishes, by which leaders are placed.
    pub(super) delays: ArcSwap<wire::Delays>,
    pub(super) snapshot_limits: SnapshotLimits,
    /// Whether the peers accept this node. Nothing is exchanged with any of them before this is
    /// [`PeerVerdict::Accepted`].
    pub(super) verdict: watch::Sender<PeerVerdict>,
    /// Notified when a peer becomes unreachable.
    pub(super) peer_unreachable: Notify,
    nodes: ArcSwap<BTreeMap<NodeId, Arc<PeerNode>>>,
    // Serializes changes of `nodes`; readers never take it.
    nodes_update_lock: Mutex<()>,
    /// The channels for forwarded requests, each with its address.
    forward_channels: Mutex<BTreeMap<ForwardKey, (String, Channel)>>,
    watches: watches::WatchConnections,
    /// The gRPC clients that fetch a node's report on its disk and ranges, each with its address.
    /// One is kept for reuse if its last request succeeded.
    pub(super) report_clients: Mutex<BTreeMap<NodeId, (String, PeerClient<Channel>)>>,
    /// Whether another node has opened a stream to this one.
    pub(super) is_reached: AtomicBool,
    /// The newest revision of a map that a node of this cluster has reported.
    pub(super) newest_map: AtomicU64,
    /// Time at which the transport was created, milliseconds of the monotonic clock.
    started_at_ms: u64,
    /// Time of the last handshake or control frame of each node that has reached this one.
    last_contacts: Mutex<BTreeMap<NodeId, Arc<AtomicU64>>>,
}

/// Node, reactor and HTTP/2 windows of a connection for forwarded requests.
type ForwardKey = (NodeId, usize, [u32; 2]);

impl TransportState {
    /// Returns the id of the cluster; zero before this node belongs to one.
    pub(super) fn cluster(&self) -> ClusterId {
        self.identity.membership().map(|(cluster, _)| cluster).unwrap_or_default()
    }

    pub(super) fn outbox_options(&self, lane: usize, class: Class) -> OutboxOptions {
        let heartbeat_batch = self.options.heartbeat_batch;
        OutboxOptions { heartbeat_batch, ping: self.ping(lane, class) }
    }

    /// Returns the times at which both ends of a stream send a frame even if it is empty.
    pub(super) fn ping(&self, lane: usize, class: Class) -> AlignedTicker {
        if link::is_primary(lane, class) {
            self.pings
        } else {
            self.pings.every(self.options.unreachable_after)
        }
    }

    /// Creates a channel to `address` that connects when first used, on the current reactor.
    pub(super) fn dial(&self, address: &str) -> Result<PeerClient<Channel>, String> {
        self.dial_with(address, WINDOWS).map(peer_client)
    }

    /// Like [`TransportState::dial`], for a caller that has an alternative. The connect timeout
    /// also applies to a node that accepts the connection and then sends nothing.
    pub(super) fn dial_fail_fast(&self, address: &str) -> Result<PeerClient<Channel>, String> {
        self.channel(address, WINDOWS, self.options.connect_timeout).map(peer_client)
    }

    fn dial_with(&self, address: &str, windows: [u32; 2]) -> Result<Channel, String> {
        self.channel(address, windows, IDLE_TIMEOUT.max(self.options.connect_timeout))
    }

    fn channel(
        &self,
        address: &str,
        [stream_bytes, connection_bytes]: [u32; 2],
        first_byte_max: Duration,
    ) -> Result<Channel, String> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|_| format!("{address:?} is not a valid address"))?
            .initial_stream_window_size(stream_bytes)
            .initial_connection_window_size(connection_bytes)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            // Late responses to cancelled requests are not a protocol error of the peer.
            .http2_max_local_error_reset_streams(None);
        Ok(endpoint.connect_with_connector_lazy(Connector {
            net: self.net.clone(),
            address: address.into(),
            connect_max: self.options.connect_timeout,
            first_byte_max,
        }))
    }

    /// Updates the agreed wall time from the clocks of the reachable nodes.
    pub(super) fn compare_clocks(&self) {
        let clock_of = |node: &Arc<PeerNode>| {
            (
                node.id,
                node.clock_offset.ahead_ms().filter(|_| node.is_reachable.load(Ordering::Acquire)),
            )
        };
        self.cluster_clock.compare(|| self.nodes.load().values().map(clock_of).collect());
    }

    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        self.nodes.load().get(&node).is_some_and(|n| n.is_reachable.load(Ordering::Acquire))
    }

    /// Whether this node is connected to `node`, or a connected peer reports that it is.
    pub(super) fn is_connected_to_any(&self, node: NodeId) -> bool {
        let reaches = |reach: &wire::Reach| !reach.unreachable_node_ids.contains(&node.0);
        let nodes = self.nodes.load();
        let mut reachable = nodes.values().filter(|peer| peer.is_reachable.load(Ordering::Acquire));
        nodes.contains_key(&node)
            && reachable
                .any(|peer| peer.id == node || peer.reach.lock().as_ref().is_some_and(reaches))
    }

    pub(super) fn set_reachable(&self, node: &PeerNode, is_reachable: bool) {
        if node.is_reachable.swap(is_reachable, Ordering::AcqRel) == is_reachable {
            return;
        }
        node.changed_at_ms.store(self.now_ms(), Ordering::Relaxed);
        self.compare_clocks();
        if !is_reachable {
            self.peer_unreachable.notify_one();
            // The cached connection may be dead too, and the next report would wait for its
            // timeout.
            self.report_clients.lock().remove(&node.id);
        }
        let Some(inbound) = self.inbound.get() else { return };
        if is_reachable {
            inbound.peer_back(node.id);
        } else {
            inbound.peer_lost(node.id);
        }
    }

    /// Returns the nodes that this one cannot reach, and its delays, for the other nodes.
    pub(super) fn own_reach(&self) -> wire::Reach {
        let nodes = self.nodes.load();
        let unreachable = nodes.values().filter(|node| !node.is_reachable.load(Ordering::Acquire));
        let delays = Some(wire::Delays::clone(&self.delays.load()));
        wire::Reach { unreachable_node_ids: unreachable.map(|node| node.id.0).collect(), delays }
    }

    /// Records that something arrives from `node` now. Returns the cell for later contact times.
    pub(super) fn note_contact(&self, node: NodeId) -> Arc<AtomicU64> {
        let last_contact = self.last_contacts.lock().entry(node).or_default().clone();
        last_contact.store(self.now_ms(), Ordering::Relaxed);
        last_contact
    }

    pub(super) fn now_ms(&self) -> u64 {
        millis(self.clock.monotonic())
    }

    pub(super) fn node(&self, id: NodeId) -> Result<Arc<PeerNode>, PeerError> {
        let node = self.nodes.load().get(&id).cloned();
        node.ok_or_else(|| {
            PeerError::Unreachable(format!("the address of node {} is unknown", id.0))
        })
    }

    /// Returns the reactor that a range's replica is pinned to; every node uses the same rule.
    fn reactor_of(&self, range: RangeId) -> usize {
        reactor_of(range, self.reactors.len())
    }
}

impl Transport {
    /// Creates a transport that knows no node yet.
    pub fn new(options: TransportOptions, deps: TransportDeps) -> Self {
        let snapshot_limits = SnapshotLimits::new(&options);
        let TransportDeps {
            net,
            clock,
            entropy,
            identity,
            description,
            reactors,
            versions,
            pool,
            identity_pool,
        } = deps;
        let inner = TransportState {
            started_at_ms: millis(clock.monotonic()),
            last_contacts: Mutex::default(),
            pings: AlignedTicker::new(options.ping),
            over_quota: ArcSwap::default(),
            delays: ArcSwap::default(),
            cluster_clock: Arc::new(ClusterClock::new(clock.clone(), options.clock_offset_max)),
            options,
            net,
            clock,
            entropy,
            identity,
            description,
            reactors,
            versions,
            pool,
            identity_pool,
            tasks: Tasks::new(),
            inbound: OnceLock::new(),
            ports: OnceLock::new(),
            sizes: Mutex::default(),
            snapshot_limits,
            verdict: watch::Sender::default(),
            peer_unreachable: Notify::new(),
            nodes: ArcSwap::default(),
            nodes_update_lock: Mutex::new(()),
            forward_channels: Mutex::default(),
            watches: Mutex::default(),
            report_clients: Mutex::default(),
            is_reached: AtomicBool::new(false),
            newest_map: AtomicU64::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Sets the receiver of incoming messages. Must be called once, before anything is served.
    ///
    /// # Panics
    /// On a second call.
    pub fn set_inbound(&self, inbound: Arc<dyn InboundHandler>) {
        assert!(self.inner.inbound.set(inbound).is_ok(), "the transport has a handler already");
    }

    /// Sets the ports on which this node serves other protocols, and for which keyspaces, so that
    /// other nodes learn them. Called once, before anything is served; later calls change nothing.
    pub fn set_ports(&self, ports: Vec<wire::KeyspacePort>) {
        let _ = self.inner.ports.set(ports);
    }

    /// Returns the client ports of a node that serve other protocols, the main one first; `None` if
    /// it has not reported any, like nodes of earlier releases and those not yet reached since the
    /// start.
    pub fn ports(&self, node: NodeId) -> Option<Vec<wire::KeyspacePort>> {
        let own = self.inner.identity.membership().map(|(_, own)| own);
        let reported = if own == Some(node) {
            self.inner.ports.get().cloned()
        } else {
            self.inner.nodes.load().get(&node).map(|node| node.ports.lock().clone())
        };
        reported.filter(|ports| !ports.is_empty())
    }

    /// Sets the sizes of the ranges led here, which other nodes get with their next handshake.
    pub fn publish_sizes(&self, sizes: Vec<wire::RangeSize>) {
        *self.inner.sizes.lock() = sizes;
    }

    /// Returns the sizes of ranges led by other nodes, as last reported.
    pub fn sizes(&self) -> BTreeMap<RangeId, wire::RangeSize> {
        let nodes = self.inner.nodes.load();
        let mut nodes: Vec<_> = nodes.values().collect();
        // The range of an unreachable node soon has another leader, whose report must win.
        nodes.sort_by_key(|node| node.is_reachable.load(Ordering::Acquire));
        let mut sizes = BTreeMap::new();
        for node in nodes {
            sizes.extend(node.sizes.lock().iter().map(|size| (RangeId(size.range_id), *size)));
        }
        sizes
    }

    /// Returns the keyspaces that have to yield disk space on the other nodes that respond.
    pub fn over_quota(&self) -> Vec<(NodeId, wire::OverQuota)> {
        let mut claims = Vec::new();
        for (id, node) in self.inner.nodes.load().iter() {
            if node.is_reachable.load(Ordering::Acquire) {
                claims.extend(node.over_quota.lock().iter().map(|claim| (*id, *claim)));
            }
        }
        claims
    }

    /// Keeps streams open to `nodes`, except this node and lost ones, and closes all others.
    pub fn set_nodes(&self, nodes: &BTreeMap<NodeId, String>) {
        let _updating = self.inner.nodes_update_lock.lock();
        let own = self.inner.identity.membership().map(|(_, node)| node);
        let old = self.inner.nodes.load_full();
        let mut next = BTreeMap::new();
        let is_peer =
            |id: NodeId| Some(id) != own && !self.inner.identity.fence().is_declared_lost(id);
        for (&id, address) in nodes.iter().filter(|(id, _)| is_peer(**id)) {
            let node = match old.get(&id) {
                Some(node) => {
                    node.addresses.lock().set_from_map(address);
                    node.clone()
                }
                None => self.start(id, address),
            };
            next.insert(id, node);
        }
        for (id, node) in old.iter().filter(|(id, _)| !next.contains_key(id)) {
            tracing::info!(node = %id, "node is no longer part of the cluster");
            node.tasks.ask_to_stop();
        }
        self.inner.report_clients.lock().retain(|id, _| next.contains_key(id));
        self.inner.watches.lock().retain(|(id, _), _| next.contains_key(id));
        self.inner.nodes.store(Arc::new(next));
        self.inner.compare_clocks();
    }

    fn start(&self, id: NodeId, address: &str) -> Arc<PeerNode> {
        let reactors = &self.inner.reactors;
        let node = Arc::new(PeerNode {
            id,
            addresses: Mutex::new(Addresses::new(address, self.inner.identity.address_of(id))),
            primary: ArcSwapOption::empty(),
            stream_pool: StreamPool::new(reactors.len()),
            boot_id: AtomicU64::default(),
            is_reachable: AtomicBool::new(false),
            changed_at_ms: AtomicU64::new(self.inner.now_ms()),
            lacks_inodes: AtomicBool::default(),
            refuses_imports: AtomicBool::default(),
            room: AtomicI32::default(),
            disk_hangs: AtomicBool::default(),
            flushes_fail: AtomicBool::default(),
            reach: Mutex::default(),
            rate_demands: Mutex::default(),
            ports: Mutex::default(),
            over_quota: Mutex::default(),
            sizes: Mutex::default(),
            map_revision: AtomicU64::default(),
            outages: watch::Sender::new(0),
            reset: Notify::new(),
            clock_offset: PeerClockOffset::default(),
            round_trips: Histogram::new(&link::ROUND_TRIP_BOUNDS),
            recent_round_trips: Mutex::default(),
            failures: AtomicU64::default(),
            address_reported: Notify::new(),
            tasks: self.inner.tasks.child(),
        });
        node.tasks
            .spawn_on(reactors.handle(0), link::keep_connected(self.inner.clone(), node.clone()));
        node
    }

    /// Returns the cluster versions that this node supports, and the one it is at.
    pub fn versions(&self) -> &Versions {
        &self.inner.versions
    }

    /// Returns this node's clock, corrected by those of the other nodes.
    pub fn clock(&self) -> &Arc<ClusterClock> {
        &self.inner.cluster_clock
    }

    /// Returns the addresses, zone and weight that this node advertises, without its id.
    pub fn description(&self) -> &Node {
        &self.inner.description
    }

    /// Returns the nodes that are reachable now.
    pub fn connected(&self) -> Vec<NodeId> {
        let nodes = self.inner.nodes.load();
        let reachable = nodes.values().filter(|n| n.is_reachable.load(Ordering::Acquire));
        reachable.map(|n| n.id).collect()
    }

    /// Returns the state of the connection to each other node.
    pub fn links(&self) -> BTreeMap<NodeId, LinkFigures> {
        let figures = |node: &PeerNode| LinkFigures {
            is_active: node.is_reachable.load(Ordering::Acquire),
            failures: node.failures.load(Ordering::Relaxed),
            round_trips: node.round_trips.load(),
        };
        self.inner.nodes.load().values().map(|node| (node.id, figures(node))).collect()
    }

    /// Whether `node` is reachable now.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.inner.is_connected(node)
    }

    /// Whether `node` has been unreachable for longer than a brief disturbance lasts.
    pub fn is_away(&self, node: NodeId) -> bool {
        self.unreachable_for(node).is_some_and(|time| time >= AWAY_AFTER)
    }

    /// Returns how long `node` has been unreachable, at most since it was added; `None` if it is
    /// reachable or unknown.
    pub fn unreachable_for(&self, node: NodeId) -> Option<Duration> {
        self.since_change(node, false)
    }

    /// Returns the time since `node` last responded or reached this node, at most that since the
    /// start. Requests that were refused do not count.
    pub fn unheard_for(&self, node: NodeId) -> Duration {
        if self.is_connected(node) {
            return Duration::ZERO;
        }
        let inner = &self.inner;
        let arrived = inner.last_contacts.lock().get(&node).map(|at| at.load(Ordering::Relaxed));
        let since_ms = arrived.unwrap_or(inner.started_at_ms);
        let unreached = Duration::from_millis(inner.now_ms().saturating_sub(since_ms));
        self.unreachable_for(node).map_or(unreached, |time| time.min(unreached))
    }

    /// Returns how long `node` has been reachable without a break; `None` if it is unreachable.
    pub fn connected_for(&self, node: NodeId) -> Option<Duration> {
        self.since_change(node, true)
    }

    /// Returns the time since `node` became reachable or unreachable, if `is_reachable` is its
    /// state.
    fn since_change(&self, node: NodeId, is_reachable: bool) -> Option<Duration> {
        let nodes = self.inner.nodes.load();
        let matches = |n: &&Arc<PeerNode>| n.is_reachable.load(Ordering::Acquire) == is_reachable;
        let node = nodes.get(&node).filter(matches)?;
        let changed_at_ms = node.changed_at_ms.load(Ordering::Relaxed);
        Some(Duration::from_millis(self.inner.now_ms().saturating_sub(changed_at_ms)))
    }

    /// Returns the snapshots that this node could begin to receive and to send now.
    pub fn free_slots(&self) -> SnapshotSlots {
        let snapshot_limits = &self.inner.snapshot_limits;
        let free = |slots: &Semaphore| u32::try_from(slots.available_permits()).unwrap_or(u32::MAX);
        SnapshotSlots {
            incoming: free(&snapshot_limits.receive_permits),
            outgoing: free(&snapshot_limits.send_permits),
        }
    }

    /// Whether `node` responds, and has reported too little disk space for an import.
    pub fn refuses_imports(&self, node: NodeId) -> bool {
        self.inner.nodes.load().get(&node).is_some_and(|node| {
            node.is_reachable.load(Ordering::Relaxed)
                && node.refuses_imports.load(Ordering::Relaxed)
        })
    }

    /// Whether the disk of `node` is short of inodes, as last reported.
    pub fn lacks_inodes(&self, node: NodeId) -> bool {
        let nodes = self.inner.nodes.load();
        nodes.get(&node).is_some_and(|node| node.lacks_inodes.load(Ordering::Relaxed))
    }

    /// Returns the level of free disk space of `node`, as last reported; enough if it has reported
    /// none.
    pub fn space_level(&self, node: NodeId) -> wire::Room {
        self.inner.nodes.load().get(&node).map(|n| n.space_level()).unwrap_or_default()
    }

    /// Whether the disk of `node` hangs, as last reported. Nodes of an earlier release do not
    /// report it.
    pub fn does_disk_hang(&self, node: NodeId) -> bool {
        let nodes = self.inner.nodes.load();
        nodes.get(&node).is_some_and(|node| node.disk_hangs.load(Ordering::Relaxed))
    }

    /// Whether `node` cannot flush, as last reported. Nodes of an earlier release do not report it.
    pub fn do_flushes_fail(&self, node: NodeId) -> bool {
        let nodes = self.inner.nodes.load();
        nodes.get(&node).is_some_and(|node| node.flushes_fail.load(Ordering::Relaxed))
    }

    /// Returns the nodes that this one cannot reach, and what the others report about themselves.
    pub fn reach(&self) -> Reachability {
        let mut reach = Reachability::default();
        for (id, node) in self.inner.nodes.load().iter() {
            if !node.is_reachable.load(Ordering::Acquire) {
                reach.unreachable.insert(*id);
                continue;
            }
            let ids =
                |of: &wire::Reach| of.unreachable_node_ids.iter().copied().map(NodeId).collect();
            reach.reported.insert(*id, node.reach.lock().as_ref().map(ids));
        }
        reach
    }

    /// Returns the recent round trips to the other nodes, including unreachable ones.
    pub fn round_trips(&self) -> Vec<holdfast_wire::v1::RoundTrip> {
        let summary = |n: &Arc<PeerNode>| round_trips::summary(n.id, &n.recent_round_trips.lock());
        self.inner.nodes.load().values().filter_map(summary).collect()
    }

    /// Returns the delays that the other nodes have last published.
    pub fn delays(&self) -> BTreeMap<NodeId, wire::Delays> {
        let of =
            |node: &Arc<PeerNode>| Some((node.id, node.reach.lock().as_ref()?.delays.clone()?));
        self.inner.nodes.load().values().filter_map(of).collect()
    }

    /// Creates a client for the node at `address`, for bootstrap and administrative requests. Its
    /// connection is driven by the current reactor.
    ///
    /// # Errors
    /// `address` is malformed.
    pub fn dial(&self, address: &str) -> Result<PeerClient<Channel>, String> {
        self.inner.dial(address)
    }

    /// As [`Transport::dial`], by node id.
    ///
    /// # Errors
    /// The node is not known.
    pub fn dial_node(&self, node: NodeId) -> Result<PeerClient<Channel>, String> {
        let node = self.inner.node(node).map_err(|e| e.to_string())?;
        let address = node.address();
        self.inner.dial(&address)
    }

    /// Asks the node at `address` for its identity, without joining anything.
    ///
    /// # Errors
    /// It does not respond, speaks another protocol, or belongs to a clone of the cluster.
    pub async fn probe(&self, address: &str) -> Result<wire::HandshakeResponse, String> {
        let mut client = self.inner.dial_fail_fast(address)?;
        let response = self.inner.probe_identity(&mut client, address).await?;
        // The map and the version of a clone must not be adopted.
        self.inner.check_responder(&response)?;
        if let Some(problem) = self.inner.declared_lost_reason(&response) {
            return Err(format!("{address}: {problem}"));
        }
        match self.inner.versions.mismatch(AnnouncedVersions::from(&response)) {
            Some(problem) => Err(format!("{address}: {problem}")),
            None => Ok(response),
        }
    }

    /// Like [`Transport::probe`], but requires that the responder is `node` of this cluster.
    ///
    /// # Errors
    /// Those of [`Transport::probe`], or another node responds.
    pub async fn probe_member(
        &self,
        node: NodeId,
        address: &str,
    ) -> Result<wire::HandshakeResponse, String> {
        let response = self.probe(address).await?;
        match introduce::mismatch(&response, self.cluster(), node) {
            Some(problem) => Err(format!("{address}: {problem}")),
            None => Ok(response),
        }
    }

    /// Whether `node` responds and can lead more ranges. Cost: a round trip on a new connection.
    pub async fn can_lead_more(&self, node: NodeId) -> bool {
        let Ok(node) = self.inner.node(node) else { return false };
        let address = node.address();
        self.probe(&address).await.is_ok_and(|response| !response.is_draining)
    }

    /// Records an address of `node`, to try if the one from [`Transport::set_nodes`] fails.
    pub fn note_address(&self, node: NodeId, address: &str) {
        if let Ok(node) = self.inner.node(node) {
            node.note_address(address);
        }
    }

    /// Returns the map revision that each reachable node last reported, with the node's address.
    pub fn map_revisions(&self) -> Vec<(u64, String)> {
        let nodes = self.inner.nodes.load();
        let reachable = nodes.values().filter(|node| node.is_reachable.load(Ordering::Acquire));
        reachable.map(|node| (node.map_revision.load(Ordering::Relaxed), node.address())).collect()
    }

    /// Returns the newest revision of a map that another node has reported since the start; 0 if
    /// none has.
    pub fn newest_map(&self) -> u64 {
        self.inner.newest_map.load(Ordering::Relaxed)
    }

    /// Whether another node has reached this one since its start.
    pub fn is_reached(&self) -> bool {
        self.inner.is_reached.load(Ordering::Relaxed)
    }

    /// Returns the cluster id of this node; zero before it has one.
    pub fn cluster(&self) -> ClusterId {
        self.inner.cluster()
    }

    /// Closes every stream and waits for their tasks.
    pub async fn stop(&self, timeout: Duration) {
        self.inner.tasks.ask_to_stop();
        let nodes = self.inner.nodes.swap(Arc::default());
        for node in nodes.values() {
            if let Err(error) = node.tasks.stop(timeout).await {
                tracing::warn!(node = %node.id, %error, "connections did not close in time");
            }
        }
    }

    fn sender_ids(&self) -> (bytes::Bytes, u64) {
        let (cluster, node) = self.inner.identity.membership().unwrap_or_default();
        (cluster.to_bytes().to_vec().into(), node.0)
    }
}

fn peer_client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
}
