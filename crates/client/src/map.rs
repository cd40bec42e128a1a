//! The cached cluster map, indexed for routing, and the client's pool of connections.
//!
//! The map lists the nodes, keyspaces and ranges (shards). The cached copy may be stale, since it
//! only selects the node to try first. Leader hints and terms in responses correct it immediately,
//! and a background stream of map updates corrects it soon after. The *routes* are one version of
//! the map, indexed for lookups.
//!
//! *Seeds* are the endpoints that the user configured. A range's *epoch* increases when it splits.
//! A range is *hidden* if the map omits it because the user has no permissions for its keyspace.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use holdfast_model::{
    ClusterId, ClusterMap, DEFAULT_KEYSPACE, NodeId, RangeDescriptor, RangeId, ReplicaRole,
    Revision,
};
use holdfast_runtime::{Backoff, BoxFuture, Deadline, Elapsed, Stop, jitter, sleep, timeout};
use holdfast_wire::v1;
use parking_lot::Mutex;

use crate::attempts::may_be_partitioned;
use crate::environment::Environment;
use crate::error::{Error, error_of_failure};
use crate::home::Home;
use crate::method;
use crate::reachability::Urgency;
use crate::session::RangeSessions;
use crate::splits::anticipated;
use crate::token::Token;
use crate::transport::{Connection, Traffic};

/// Timeout of a request for the map, after which the next node is tried.
const MAP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which only the nodes in the map are asked for their maps, before the seeds are asked
/// too.
const MAJORITY_HEAD_START: Duration = Duration::from_millis(100);
/// Maximum number of hidden ranges whose state is kept. A hidden range cannot be told from a
/// dropped one, so they would accumulate. The oldest ranges are forgotten first.
const HIDDEN_MAX: usize = 65_536;
/// Delay before the map stream is opened; clients that live shorter never open one.
const WATCH_DELAY: Duration = Duration::from_secs(1);
/// The backoff before a broken map stream is opened again.
const WATCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// A map stream that has lasted this long counts as working.
const WATCH_PROVEN_AFTER: Duration = Duration::from_secs(2);

/// State of a range that is not part of the map; kept when the map changes.
#[derive(Debug, Default)]
pub(crate) struct RangeState {
    /// Last known leader; 0 = unknown.
    leader: AtomicU64,
    /// The term in which that node led.
    term: AtomicU64,
    /// The epoch in the newest routes; set before they are published.
    epoch: AtomicU64,
    /// The highest epoch that a response has shown, if that was ahead of the routes.
    pub(crate) seen_epoch: AtomicU64,
    /// This client's *sessions* in the range. In a session, each write has a sequence number, by
    /// which the range recognizes its retry.
    pub(crate) session: RangeSessions,
    /// Whether the range's operations in the last batch request exceeded their deadline.
    pub(crate) is_late: AtomicBool,
    /// The latency of the last attempt of a mutation that succeeded, milliseconds.
    pub(crate) mutation_ms: AtomicU64,
}

impl RangeState {
    /// Whether the range has opened a session for this client.
    pub(crate) fn has_session(&self) -> bool {
        self.session.opened().is_some()
    }
}

/// One range with the connections to its replicas.
#[derive(Debug)]
pub(crate) struct Range {
    pub(crate) descriptor: RangeDescriptor,
    pub(crate) replicas: Vec<Peer>,
    pub(crate) state: Arc<RangeState>,
    /// The revision of the map that it is from.
    pub(crate) map_revision: Revision,
    /// The number of map updates, up to that one, that removed a range while a write to it had no
    /// response. When it grows, the client takes a new session ID, so that a retry cannot run a
    /// second time in a new keyspace of the same name.
    pub(crate) departures: u64,
}

/// A node and the connection to it.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) node: NodeId,
    pub(crate) connection: Arc<Connection>,
}

impl Range {
    pub(crate) fn id(&self) -> RangeId {
        self.descriptor.id
    }

    /// Whether the range has not split since this copy, as far as the client knows.
    ///
    /// If this holds after a write got its sequence number, the client also tracks that write in
    /// every range that is split off later: see [`RangeSessions::inherit`].
    pub(crate) fn is_current(&self) -> bool {
        self.state.epoch.load(Ordering::SeqCst) == self.descriptor.epoch.0
    }

    /// The leader's replica, if the leader is known and in the map.
    pub(crate) fn leader(&self) -> Option<&Peer> {
        let leader = self.state.leader.load(Ordering::Relaxed);
        self.replicas.iter().find(|peer| peer.node.0 == leader)
    }

    /// Records the leader from a response header, unless a later term has been seen.
    pub(crate) fn learn(&self, header: &v1::Header) {
        if header.leader_node_id == 0 || header.range_id != self.id().0 {
            return;
        }
        if self.state.leader.load(Ordering::Relaxed) == header.leader_node_id {
            return;
        }
        // Two responses may race here. That can cost one extra hop, but never a wrong result.
        if header.term >= self.state.term.load(Ordering::Relaxed) {
            self.state.term.store(header.term, Ordering::Relaxed);
            self.state.leader.store(header.leader_node_id, Ordering::Relaxed);
        }
    }

    /// Records a leader hint; 0 forgets the leader.
    pub(crate) fn hint(&self, leader: u64) {
        self.state.leader.store(leader, Ordering::Relaxed);
    }
}

/// One version of the cluster map, indexed for routing.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    /// The map as the cluster has published it. The ranges below may already include splits that
    /// responses have revealed: see [`crate::splits`].
    pub(crate) map: ClusterMap,
    /// Ranges by keyspace name, ordered by the key hashes that they own.
    keyspaces_by_name: BTreeMap<String, Vec<Arc<Range>>>,
    by_id: BTreeMap<RangeId, Arc<Range>>,
    /// The state of ranges that a user's map no longer shows, and that may still execute writes of
    /// this client. If they come back, later writes must not overtake those.
    hidden: BTreeMap<RangeId, Arc<RangeState>>,
    /// The number of maps so far that dropped a range in which a write might still be executed.
    departures: u64,
    pub(crate) nodes: Vec<Peer>,
}

/// The reason why this copy has no range for a key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Missing {
    Keyspace,
    Range,
}

/// Returns the name under which the map lists `keyspace`.
fn name_of(keyspace: &str) -> &str {
    if keyspace.is_empty() { DEFAULT_KEYSPACE } else { keyspace }
}

impl Routes {
    pub(crate) fn is_empty(&self) -> bool {
        self.map.cluster == ClusterId::default()
    }

    /// The ranges of `keyspace` (empty = `default`), in ring order.
    pub(crate) fn ranges(&self, keyspace: &str) -> Option<&[Arc<Range>]> {
        self.keyspaces_by_name.get(name_of(keyspace)).map(Vec::as_slice)
    }

    pub(crate) fn range_at(&self, keyspace: &str, position: u64) -> Result<&Arc<Range>, Missing> {
        let ranges = self.ranges(keyspace).ok_or(Missing::Keyspace)?;
        let after = ranges.partition_point(|range| range.descriptor.span.start <= position);
        after
            .checked_sub(1)
            .and_then(|index| ranges.get(index))
            .filter(|range| range.descriptor.span.contains(position))
            .ok_or(Missing::Range)
    }

    pub(crate) fn range(&self, id: RangeId) -> Option<&Arc<Range>> {
        self.by_id.get(&id)
    }

    /// The range of this copy that has the span of `range`, which is from a later one.
    fn ancestor_of(&self, range: &RangeDescriptor) -> Option<&Arc<Range>> {
        let keyspace = self.map.keyspace_with_id(range.keyspace)?;
        self.range_at(&keyspace.name, range.span.start).ok()
    }

    pub(crate) fn all_ranges(&self) -> impl Iterator<Item = &Arc<Range>> {
        self.by_id.values()
    }
}

/// All connections of a client, by address.
#[derive(Debug)]
pub(crate) struct Pool {
    environment: Environment,
    connect_timeout: Duration,
    /// Sent on every connection.
    pub(crate) token: Token,
    home: Home,
    seeds: Vec<Arc<Connection>>,
    by_address: Mutex<BTreeMap<String, Arc<Connection>>>,
    /// The random initial value of `cursor`.
    start: usize,
    cursor: AtomicUsize,
}

impl Pool {
    pub(crate) fn new(
        endpoints: &[String],
        environment: Environment,
        connect_timeout: Duration,
    ) -> Self {
        let token = Token::default();
        let home = Home::default();
        let mut by_address = BTreeMap::new();
        let mut seeds: Vec<Arc<Connection>> = Vec::new();
        for address in endpoints {
            let make = || {
                Connection::new(
                    address,
                    environment.clone(),
                    connect_timeout,
                    token.clone(),
                    home.clone(),
                )
            };
            seeds.push(by_address.entry(address.clone()).or_insert_with(make).clone());
        }
        seeds.iter().for_each(|seed| seed.mark_as_endpoint());
        let start = usize::try_from(environment.entropy.u64() & 0xffff).unwrap_or(0);
        let by_address = Mutex::new(by_address);
        let cursor = AtomicUsize::new(start);
        Self { environment, connect_timeout, token, home, seeds, by_address, start, cursor }
    }

    /// Returns a pool with the same seeds, its own connections, and a copy of the token.
    fn fork(&self) -> Self {
        let endpoints: Vec<_> = self.seeds.iter().map(|seed| seed.address().to_owned()).collect();
        let fork = Self::new(&endpoints, self.environment.clone(), self.connect_timeout);
        fork.token.copy_from(&self.token);
        fork
    }

    pub(crate) fn first_seed(&self) -> Option<&Arc<Connection>> {
        self.seeds.first()
    }

    pub(crate) fn seeds(&self) -> &[Arc<Connection>] {
        &self.seeds
    }

    /// Returns the seeds in the order in which they forward requests for `range`. It differs by
    /// range and by client, so that they share the load.
    pub(crate) fn seeds_for(
        &self,
        range: Option<&Range>,
    ) -> impl Iterator<Item = &Arc<Connection>> {
        let id = range.and_then(|range| usize::try_from(range.id().0).ok());
        let cursor = id.map_or_else(|| self.next_cursor(), |id| id.wrapping_add(self.start));
        self.seeds.iter().cycle().skip(cursor % self.seeds.len().max(1)).take(self.seeds.len())
    }

    /// Returns the connection to `address`, which all callers share.
    pub(crate) fn get(&self, address: &str) -> Arc<Connection> {
        let environment = self.environment.clone();
        let token = self.token.clone();
        let home = self.home.clone();
        let make = || Connection::new(address, environment, self.connect_timeout, token, home);
        self.by_address.lock().entry(address.to_owned()).or_insert_with(make).clone()
    }

    /// Records which addresses `nodes` advertise, and drops the others; seeds stay.
    fn retain(&self, nodes: &[Peer]) {
        self.by_address.lock().retain(|_, connection| {
            let count = nodes.iter().filter(|at| Arc::ptr_eq(&at.connection, connection)).count();
            connection.set_advertisers(count);
            count > 0 || connection.is_endpoint()
        });
    }

    /// Advances the round-robin cursor, and returns its previous value.
    pub(crate) fn next_cursor(&self) -> usize {
        self.cursor.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns every known connection, healthy ones first, starting with a different one each time.
    fn rotation(&self, nodes: &[Peer]) -> Vec<Arc<Connection>> {
        let mut all: Vec<Arc<Connection>> =
            nodes.iter().map(|peer| peer.connection.clone()).collect();
        for seed in &self.seeds {
            if !all.iter().any(|known| Arc::ptr_eq(known, seed)) {
                all.push(seed.clone());
            }
        }
        if !all.is_empty() {
            let cursor = self.next_cursor() % all.len();
            all.rotate_left(cursor);
        }
        all.sort_by_key(|connection| (connection.is_foreign(), connection.is_suspect()));
        all
    }
}

/// The newest known copy of the map, and the means to fetch a newer one.
#[derive(Debug)]
pub(crate) struct MapCache {
    routes: ArcSwap<Routes>,
    pub(crate) pool: Pool,
    installed: AtomicU64,
    /// The number of rounds in which all nodes were asked for their maps.
    rounds: AtomicU64,
    /// Held while the map is fetched. Contains the last round in which a majority responded.
    refreshing: tokio::sync::Mutex<u64>,
    /// Held while a copy is compared with the current one and replaces it: an older copy must not
    /// win, and each range must have one state only.
    installing: Mutex<()>,
    /// Whether a task is about to fetch the map because a response has shown a split.
    pub(crate) is_fetching: AtomicBool,
}

impl MapCache {
    pub(crate) fn new(pool: Pool) -> Self {
        Self {
            routes: ArcSwap::default(),
            pool,
            installed: AtomicU64::new(0),
            rounds: AtomicU64::new(0),
            refreshing: tokio::sync::Mutex::new(0),
            installing: Mutex::new(()),
            is_fetching: AtomicBool::new(false),
        }
    }

    pub(crate) fn routes(&self) -> Guard<Arc<Routes>> {
        self.routes.load()
    }

    /// Returns a cache with its own connections. It starts with this one's map, so that it stays in
    /// the same cluster, whatever has become of the seeds.
    pub(crate) fn fork(&self) -> Self {
        let (fork, routes) = (Self::new(self.pool.fork()), self.routes.load());
        if !routes.is_empty() {
            fork.install(routes.map.clone());
        }
        fork
    }

    /// Returns every known connection, healthy ones first.
    pub(crate) fn rotation(&self) -> Vec<Arc<Connection>> {
        self.pool.rotation(&self.routes.load().nodes)
    }

    /// Checks that the cluster may still exist, for waits that would otherwise never end.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] if all endpoints lead to another cluster, and no node is left
    /// at its advertised address.
    pub(crate) fn check_not_replaced(&self) -> Result<(), Error> {
        let routes = self.routes();
        let is_gone = |at: &Peer| at.connection.is_foreign() || at.connection.is_unreachable();
        if self.pool.seeds.iter().all(|seed| seed.is_taken_over())
            && routes.nodes.iter().all(is_gone)
        {
            return Err(Error::FailedPrecondition(format!(
                "all endpoints lead to another cluster than {}; a new client can use that one",
                routes.map.cluster
            )));
        }
        Ok(())
    }

    /// Returns the connections from which to fetch the map, the most promising first. Probes those
    /// that are skipped, so that they are used again once they respond.
    fn sources(&self) -> Vec<Arc<Connection>> {
        let mut all = self.rotation();
        for (index, connection) in all.iter().enumerate() {
            if connection.is_unreachable() || index == 0 && connection.is_doubtful() {
                connection.probe(Traffic::Calls, Urgency::WhenDue);
            }
        }
        all.retain(|connection| !connection.is_unreachable());
        all.sort_by_cached_key(|one| (one.is_foreign(), one.is_suspect(), one.is_doubtful()));
        all
    }

    /// Installs `map` unless it is older than the current one or belongs to another cluster.
    pub(crate) fn install(&self, map: ClusterMap) -> bool {
        let _one_at_a_time = self.installing.lock();
        let old = self.routes.load();
        if !old.is_empty() && old.map.cluster != map.cluster {
            tracing::warn!(
                ours = %old.map.cluster,
                theirs = %map.cluster,
                "ignored the map of another cluster; check the endpoints of this client"
            );
            return false;
        }
        if !old.is_empty() && map.revision < old.map.revision {
            return false;
        }
        if map.cluster != ClusterId::default() {
            self.pool.home.settle(map.cluster);
        }
        let routes = build(map, &old, &self.pool);
        self.pool.retain(&routes.nodes);
        self.routes.store(Arc::new(routes));
        self.installed.fetch_add(1, Ordering::Release);
        true
    }

    /// Routes to both halves of `parent`, whose [`RangeState::seen_epoch`] has risen, if the map
    /// has its planned child.
    pub(crate) fn anticipate_split(&self, parent: RangeId) {
        let _one_at_a_time = self.installing.lock();
        let old = self.routes.load();
        if old.range(parent).is_some_and(|range| range.descriptor.child.is_some()) {
            self.routes.store(Arc::new(build(old.map.clone(), &old, &self.pool)));
        }
    }

    /// Returns once the routes that have made a range [outdated](Range::is_current) are in use.
    pub(crate) fn finish_installing(&self) {
        drop(self.installing.lock());
    }

    /// The number of copies installed so far; see [`MapCache::refresh`].
    pub(crate) fn version(&self) -> u64 {
        self.installed.load(Ordering::Acquire)
    }

    /// Tries one node after another until one returns the map. Concurrent callers share one fetch:
    /// nothing is sent if a map was installed after version `seen`. The future is boxed because it
    /// has many callers.
    ///
    /// # Errors
    /// [`Error::Unavailable`] after every node was asked once; [`Error::FailedPrecondition`] if
    /// the cluster has not been bootstrapped.
    pub(crate) fn refresh(
        &self,
        seen: u64,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let _guard = self.lock_refresh(deadline).await?;
            if self.version() > seen {
                return Ok(());
            }
            let mut last = Error::Unavailable("no endpoint is configured".to_owned());
            for connection in self.sources() {
                let time_limit = deadline.remaining().min(MAP_TIMEOUT);
                if time_limit.is_zero() {
                    break;
                }
                match self.fetch_from(&connection, time_limit).await {
                    Ok(map) => {
                        self.install(map);
                        return Ok(());
                    }
                    Err(error) => last = error_to_report(last, error),
                }
            }
            Err(last)
        })
    }

    /// Returns the node that responds first, out of those that `pick` accepts.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if none responds; otherwise the last error that one of them returned.
    pub(crate) async fn first_responder(
        &self,
        deadline: Deadline,
        pick: impl Fn(&Arc<Connection>) -> bool,
    ) -> Result<Arc<Connection>, Error> {
        let time_limit = deadline.remaining().min(MAP_TIMEOUT);
        let mut last = Error::Unavailable("no node is reachable".to_owned());
        let fetch_from = |connection: Arc<Connection>| async move {
            self.fetch_from(&connection, time_limit).await.map(|map| (connection, map))
        };
        let mut in_flight: FuturesUnordered<_> =
            self.sources().into_iter().filter(pick).map(fetch_from).collect();
        while let Some(response) = in_flight.next().await {
            match response {
                Ok((connection, map)) => {
                    self.install(map);
                    return Ok(connection);
                }
                Err(error) => last = error_to_report(last, error),
            }
        }
        Err(last)
    }

    /// Installs a map that is recent enough to show whether `keyspace` exists: the newest one among
    /// a majority of the nodes, or one that an endpoint has confirmed with a quorum. Concurrent
    /// callers share a round of requests, but only one that starts after they called. The responses
    /// of an earlier round may be older than what a caller has already seen.
    ///
    /// # Errors
    /// The error of a majority of the nodes, or [`Error::Unavailable`] if neither map arrived.
    pub(crate) async fn look_for(&self, keyspace: &str, deadline: Deadline) -> Result<(), Error> {
        let before = self.rounds.load(Ordering::Acquire);
        let mut completed_round = self.lock_refresh(deadline).await?;
        let routes = self.routes.load_full();
        if *completed_round > before || routes.ranges(keyspace).is_some() {
            return Ok(());
        }
        let round = self.rounds.fetch_add(1, Ordering::AcqRel) + 1;
        let majority = pin!(self.fetch_from_majority(&routes, keyspace, deadline));
        let confirmed = pin!(async {
            sleep(MAJORITY_HEAD_START.min(deadline.remaining() / 4)).await;
            self.fetch_confirmed(deadline).await
        });
        // If some node has shown the keyspace, the rest of the time belongs to the request.
        let is_missing = || self.routes().ranges(keyspace).is_none();
        let found = match select(majority, confirmed).await {
            Either::Left((Err(error), confirmed)) if error.is_retryable() && is_missing() => {
                if confirmed.await {
                    Ok(())
                } else {
                    Err(error)
                }
            }
            Either::Left((found, _)) => found,
            Either::Right((true, _)) => Ok(()),
            Either::Right((false, majority)) => majority.await,
        };
        match found {
            Ok(()) => *completed_round = round,
            // The map of an endpoint cannot disprove that the keyspace exists, but may show it.
            Err(Error::Unavailable(_)) if is_missing() => {
                let is_untried = |connection: &Arc<Connection>| {
                    !routes.nodes.iter().any(|peer| Arc::ptr_eq(&peer.connection, connection))
                };
                if let Err(error) = self.first_responder(deadline, is_untried).await
                    && !error.is_retryable()
                {
                    return Err(error);
                }
            }
            Err(_) => {}
        }
        found
    }

    /// Asks the endpoints for a map that a quorum confirms; returns whether one was received. Nodes
    /// of version 0.1.0 do not offer that.
    async fn fetch_confirmed(&self, deadline: Deadline) -> bool {
        let time_limit = deadline.remaining().min(MAP_TIMEOUT);
        let mut in_flight = FuturesUnordered::new();
        for seed in self.pool.seeds() {
            in_flight.push(self.fetch_with(method::CLUSTER_CURRENT_MAP.path, seed, time_limit));
        }
        while let Some(response) = in_flight.next().await {
            if let Ok(map) = response {
                self.install(map);
                return true;
            }
        }
        false
    }

    /// Fetches the maps of all nodes and installs the newest. Fails unless a majority responds.
    ///
    /// A partitioned node may still list a dropped keyspace of that name. So a map with `keyspace`
    /// finishes the round only once a majority has responded, or after half of the remaining time.
    async fn fetch_from_majority(
        &self,
        routes: &Routes,
        keyspace: &str,
        deadline: Deadline,
    ) -> Result<(), Error> {
        let time_limit = deadline.remaining().min(MAP_TIMEOUT);
        // Nodes that advertise the same address, such as a load balancer's, get only one vote.
        let addresses: BTreeMap<&str, &Arc<Connection>> =
            routes.nodes.iter().map(|peer| (peer.connection.address(), &peer.connection)).collect();
        let mut in_flight = FuturesUnordered::new();
        for connection in addresses.into_values() {
            in_flight.push(self.fetch_from(connection, time_limit));
        }
        let is_majority = |count: usize| count * 2 > routes.nodes.len();
        let (mut responses, mut refusals, mut newest) = (0, Vec::new(), None::<ClusterMap>);
        let mut until = None;
        while let Ok(Some(response)) = until.unwrap_or(deadline).limit(in_flight.next()).await {
            let map = match response {
                Ok(map) if map.cluster == routes.map.cluster => map,
                Err(error) if !error.is_retryable() => {
                    refusals.push(error);
                    continue;
                }
                _ => continue,
            };
            responses += 1;
            newest = newest.into_iter().chain([map]).max_by_key(|map| map.revision);
            if newest.as_ref().is_some_and(|map| map.keyspaces.contains_key(name_of(keyspace))) {
                if is_majority(responses) {
                    break;
                }
                until.get_or_insert_with(|| Deadline::after(deadline.remaining() / 2));
            }
        }
        if let Some(map) = newest {
            self.install(map);
        }
        if !is_majority(responses) {
            let refusal = is_majority(refusals.len()).then(|| refusals.pop()).flatten();
            let nodes = routes.nodes.len();
            let text = format!("only {responses} of {nodes} nodes returned the cluster map");
            return Err(refusal.unwrap_or(Error::Unavailable(text)));
        }
        Ok(())
    }

    /// Locks `refreshing`, so that only one caller fetches the map at a time.
    async fn lock_refresh(
        &self,
        deadline: Deadline,
    ) -> Result<tokio::sync::MutexGuard<'_, u64>, Error> {
        let late = |Elapsed| Error::Unavailable("no cluster map arrived in time".to_owned());
        deadline.limit(self.refreshing.lock()).await.map_err(late)
    }

    async fn fetch_from(
        &self,
        connection: &Arc<Connection>,
        time_limit: Duration,
    ) -> Result<ClusterMap, Error> {
        self.fetch_with(method::CLUSTER_MAP.path, connection, time_limit).await
    }

    async fn fetch_with(
        &self,
        path: &'static str,
        connection: &Arc<Connection>,
        time_limit: Duration,
    ) -> Result<ClusterMap, Error> {
        let dial = connection.dial(Traffic::Calls);
        let response = connection.unary(path, &v1::MapRequest::default(), time_limit).await;
        let response: v1::MapResponse = response.map_err(|failure| {
            if may_be_partitioned(&failure) {
                connection.redial(dial);
            }
            error_of_failure(&failure, connection)
        })?;
        let map = ClusterMap::try_from(response).map_err(|e| Error::Malformed(e.to_string()))?;
        if map.cluster == ClusterId::default() {
            return Err(Error::FailedPrecondition(
                "the cluster has not been bootstrapped".to_owned(),
            ));
        }
        connection.check_cluster(map.cluster).map_err(Error::Unavailable)?;
        connection.reachability.confirm();
        Ok(map)
    }

    /// Follows the changes of the map until `stop`.
    pub(crate) async fn follow(self: Arc<Self>, stop: Stop) {
        let (mut backoff, mut wait) = (WATCH_BACKOFF, WATCH_DELAY);
        let mut last: Option<Arc<Connection>> = None;
        while stop.or(sleep(wait)).await.is_some() {
            let all = self.sources();
            // The node whose stream has just ended may be cut off from its peers.
            let is_last = |c: &Arc<Connection>| last.as_ref().is_some_and(|l| Arc::ptr_eq(l, c));
            let another = all.iter().find(|connection| !is_last(connection));
            let Some(connection) = another.or(all.first()).cloned() else { return };
            let proven = Deadline::after(WATCH_PROVEN_AFTER);
            if stop.or(self.follow_one(&connection)).await.is_none() {
                return;
            }
            wait = jitter(backoff.advance(), &*self.pool.environment.entropy);
            if proven.has_passed() {
                backoff.reset();
            }
            last = Some(connection);
        }
    }

    /// Follows the map stream of one node until it ends.
    async fn follow_one(&self, connection: &Connection) {
        let opened = timeout(MAP_TIMEOUT, connection.grpc());
        let Ok(Ok(mut grpc)) = opened.await else { return };
        let path = http::uri::PathAndQuery::from_static(method::WATCH_MAP);
        let codec = holdfast_wire::Codec::<v1::MapRequest, v1::MapResponse>::default();
        let request = tonic::Request::new(v1::MapRequest { differences: true });
        let Ok(Ok(response)) =
            timeout(MAP_TIMEOUT, grpc.server_streaming(request, path, codec)).await
        else {
            connection.suspect();
            return;
        };
        let mut stream = response.into_inner();
        // Differences refer to this stream's map. The installed one may be from another node.
        let mut map = ClusterMap::default();
        while let Ok(Some(message)) = stream.message().await {
            match (message.difference, ClusterMap::try_from(message)) {
                (true, Ok(difference)) => patch(&mut map, difference),
                (false, Ok(complete)) => map = complete,
                (_, Err(error)) => {
                    tracing::warn!(%error, "ignored a malformed cluster map");
                    return;
                }
            }
            self.install(map.clone());
        }
    }
}

/// Returns the later of two errors, unless that would hide that the credentials are not valid.
fn error_to_report(earlier: Error, later: Error) -> Error {
    if matches!(earlier, Error::Unauthenticated(_)) { earlier } else { later }
}

/// Replaces the ranges and keyspaces of `map` that `difference` has.
fn patch(map: &mut ClusterMap, difference: ClusterMap) {
    map.revision = difference.revision;
    map.keyspaces.extend(difference.keyspaces);
    for range in difference.ranges.into_values() {
        // Otherwise hints that are gone would stay.
        map.remove_range(range.id);
        map.put_range(range);
    }
}

/// Prepares `map` for routing; keeps the [`RangeState`] of every range that `old` has.
fn build(map: ClusterMap, old: &Routes, pool: &Pool) -> Routes {
    let nodes: Vec<Peer> = map
        .nodes
        .values()
        .filter(|node| !node.client_address.is_empty())
        .map(|node| Peer { node: node.id, connection: pool.get(&node.client_address) })
        .collect();
    // Learners are skipped, because they may lack almost all data and serve no requests.
    let has_voter = |range: &RangeDescriptor, node| {
        range.replica_on(node).is_some_and(|replica| replica.role == ReplicaRole::Voter)
    };
    let peers = |range: &RangeDescriptor| {
        let hosted = nodes.iter().filter(|peer| has_voter(range, peer.node));
        hosted.cloned().collect::<Vec<_>>()
    };
    let ahead = anticipated(&map, old);
    let routed = ahead.as_ref().unwrap_or(&map);
    let mut departed = old.all_ranges().filter(|range| !routed.ranges.contains_key(&range.id()));
    let has_departure = departed.any(|range| range.state.session.may_execute());
    let departures = old.departures + u64::from(has_departure);
    let mut by_id = BTreeMap::new();
    for descriptor in routed.ranges.values() {
        let known = old.by_id.get(&descriptor.id);
        let state = known.map(|range| &range.state).or_else(|| old.hidden.get(&descriptor.id));
        let state = state.cloned().unwrap_or_default();
        if state.epoch.swap(descriptor.epoch.0, Ordering::SeqCst) > descriptor.epoch.0 {
            // A recovery has undone a split. The next planned one needs evidence of its own.
            state.seen_epoch.store(0, Ordering::Relaxed);
        }
        let is_new_leader = known.is_none_or(|range| range.descriptor.leader != descriptor.leader);
        if let (true, Some(leader)) = (is_new_leader, descriptor.leader) {
            state.leader.store(leader.0, Ordering::Relaxed);
        }
        let replicas = peers(descriptor);
        let range = Arc::new(Range {
            descriptor: descriptor.clone(),
            replicas,
            state,
            map_revision: map.revision,
            departures,
        });
        by_id.insert(descriptor.id, range);
    }
    // Only now do all parents have their new epochs.
    for child in by_id.values().filter(|range| !old.by_id.contains_key(&range.id())) {
        if let Some(parent) = old.ancestor_of(&child.descriptor) {
            child.state.session.inherit(&parent.state.session, parent.descriptor.epoch);
        }
    }
    let mut keyspaces_by_name = BTreeMap::new();
    for keyspace in map.keyspaces.values() {
        let of_it = by_id.values().filter(|range| range.descriptor.keyspace == keyspace.id);
        let mut ranges: Vec<Arc<Range>> = of_it.cloned().collect();
        ranges.sort_by_key(|range| range.descriptor.span.start);
        keyspaces_by_name.insert(keyspace.name.clone(), ranges);
    }
    let hidden = if map.is_partial { hidden_by(routed, old) } else { BTreeMap::new() };
    Routes { map, keyspaces_by_name, by_id, hidden, departures, nodes }
}

/// Returns [`Routes::hidden`] for a partial `map` that follows `old`.
fn hidden_by(map: &ClusterMap, old: &Routes) -> BTreeMap<RangeId, Arc<RangeState>> {
    // A request that has found a range may still number an operation there. It holds the range, and
    // so the state, until it holds a session. That is why the state is checked first.
    let is_needed = |(_, state): &(&RangeId, &Arc<RangeState>)| {
        Arc::strong_count(state) > 1 || state.session.is_shared() || state.session.may_execute()
    };
    let shown = old.by_id.iter().map(|(id, range)| (id, &range.state));
    let mut hidden: BTreeMap<_, _> = shown
        .chain(old.hidden.iter().filter(is_needed))
        .filter(|(id, _)| !map.ranges.contains_key(id))
        .map(|(id, state)| (*id, state.clone()))
        .collect();
    while hidden.len() > HIDDEN_MAX {
        hidden.pop_first();
    }
    hidden
}

#[cfg(test)]
mod tests {
    use holdfast_model::{
        KeyspaceDescriptor, KeyspaceId, NodeDescriptor, RangeEpoch, ReplicaDescriptor, ReplicaId,
        Span,
    };

    use super::*;

    fn map(revision: u64, leader: u64) -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId(1), Revision(revision));
        for id in 1..=3 {
            let node = NodeDescriptor {
                id: NodeId(id),
                client_address: format!("127.0.0.{id}:1"),
                peer_address: String::new(),
                http_address: String::new(),
                zone: String::new(),
                weight_milli: 1000,
            };
            map.nodes.insert(node.id, node);
        }
        let space = KeyspaceDescriptor {
            id: KeyspaceId(1),
            name: "default".to_owned(),
            ranges: 4,
            replication_factor: 2,
            ..Default::default()
        };
        map.keyspaces.insert(space.name.clone(), space);
        for (index, span) in Span::split_ring(4).into_iter().enumerate() {
            let replica = |node| ReplicaDescriptor {
                id: ReplicaId(1000 + node),
                node: NodeId(node),
                role: ReplicaRole::Voter,
            };
            map.put_range(RangeDescriptor {
                id: RangeId(index as u64 + 1),
                keyspace: KeyspaceId(1),
                span,
                epoch: RangeEpoch(1),
                membership_log: (1, 1),
                replicas: vec![replica(1), replica(2)],
                leader: Some(NodeId(leader)),
                child: None,
            });
        }
        map
    }

    fn cache() -> MapCache {
        let pool = Pool::new(&["127.0.0.1:1".to_owned()], Environment::default(), MAP_TIMEOUT);
        MapCache::new(pool)
    }

    fn leader_of(cache: &MapCache, position: u64) -> u64 {
        let routes = cache.routes();
        let range = routes.range_at("", position).unwrap();
        range.leader().unwrap().node.0
    }

    #[test]
    fn every_position_is_routed_to_the_range_that_contains_it() {
        let cache = cache();
        assert_eq!(cache.routes().range_at("", 0).unwrap_err(), Missing::Keyspace);
        assert!(cache.install(map(1, 1)));
        for position in [0, 1, u64::MAX / 4, u64::MAX / 2 + 1, u64::MAX] {
            let routes = cache.routes();
            let range = routes.range_at("default", position).unwrap();
            assert!(range.descriptor.span.contains(position));
            assert_eq!(range.replicas.len(), 2);
        }
    }

    #[test]
    fn a_learner_is_not_asked() {
        let cache = cache();
        let mut map = map(1, 1);
        for range in map.ranges.values_mut() {
            range.replicas[1].role = ReplicaRole::Learner;
        }
        assert!(cache.install(map));
        let routes = cache.routes();
        let in_flight = &routes.range_at("default", 0).unwrap().replicas;
        assert_eq!(in_flight.iter().map(|peer| peer.node).collect::<Vec<_>>(), [NodeId(1)]);
    }

    #[test]
    fn a_learned_leader_outlives_a_map_that_says_nothing_about_it() {
        let cache = cache();
        cache.install(map(1, 1));
        assert_eq!(leader_of(&cache, 0), 1);
        let range_id = cache.routes().range_at("", 0).unwrap().id().0;
        let header = |term, leader_node_id| v1::Header {
            range_id,
            term,
            leader_node_id,
            ..Default::default()
        };
        cache.routes().range_at("", 0).unwrap().learn(&header(5, 2));
        assert_eq!(leader_of(&cache, 0), 2);
        cache.install(map(2, 1));
        assert_eq!(leader_of(&cache, 0), 2, "the map did not change its mind");
        cache.routes().range_at("", 0).unwrap().learn(&header(4, 1));
        assert_eq!(leader_of(&cache, 0), 2, "an answer of an older term");
        cache.install(map(3, 2));
        cache.install(map(4, 1));
        assert_eq!(leader_of(&cache, 0), 1, "the map changed its mind");
    }

    #[test]
    fn a_split_that_a_recovery_has_undone_is_no_evidence_for_the_next_one() {
        let planned = |revision, child| {
            let mut map = map(revision, 1);
            let parent = map.ranges.get_mut(&RangeId(1)).unwrap();
            parent.child = Some(Box::new(RangeDescriptor {
                id: RangeId(child),
                span: parent.span.halves().unwrap().1,
                epoch: RangeEpoch(2),
                ..parent.clone()
            }));
            map
        };
        let cache = cache();
        cache.install(planned(1, 8));
        cache.routes().range(RangeId(1)).unwrap().state.seen_epoch.store(2, Ordering::Relaxed);
        cache.install(planned(2, 8));
        assert!(cache.routes().range(RangeId(8)).is_some());
        cache.install(map(3, 1));
        cache.install(planned(4, 9));
        assert!(cache.routes().range(RangeId(9)).is_none(), "that split has not happened");
    }

    #[test]
    fn an_older_map_and_another_clusters_map_are_refused() {
        let cache = cache();
        assert!(cache.install(map(5, 1)));
        assert!(!cache.install(map(4, 2)));
        let mut foreign = map(9, 2);
        foreign.cluster = ClusterId(2);
        assert!(!cache.install(foreign));
        assert_eq!(leader_of(&cache, 0), 1);
    }

    #[test]
    fn an_older_map_never_replaces_a_newer_one_that_is_installed_at_the_same_time() {
        const MAPS: u64 = 10_000;
        let cache = cache();
        std::thread::scope(|scope| {
            for first in [1, 2] {
                let cache = &cache;
                scope.spawn(move || {
                    for revision in (first..MAPS).step_by(2) {
                        cache.install(map(revision, 1));
                        let newest = cache.routes().map.revision.0;
                        assert!(newest >= revision, "{newest} has replaced {revision}");
                    }
                });
            }
        });
    }

    #[test]
    fn a_hidden_range_keeps_its_state_while_a_request_holds_the_range_or_its_session() {
        let cache = cache();
        let sessions = crate::session::Sessions::new(Environment::default().entropy);
        let hide = |revision| {
            let mut partial = map(revision, 1);
            partial.retain_keyspaces(|_| false);
            assert!(partial.is_partial && cache.install(partial));
        };
        let found = |id| cache.routes().range(RangeId(id)).unwrap().clone();
        cache.install(map(1, 1));
        let range = found(1);
        let session = sessions.of(&found(2));
        (2..5).for_each(hide);
        assert_eq!(cache.routes().hidden.len(), 2, "the unused ranges are forgotten");
        cache.install(map(5, 1));
        assert!(Arc::ptr_eq(&range.state, &found(1).state));
        assert!(Arc::ptr_eq(&session, &sessions.of(&found(2))));
    }

    #[test]
    fn a_seed_that_is_a_node_shares_its_connection() {
        let cache = cache();
        cache.install(map(1, 1));
        assert_eq!(cache.rotation().len(), 3);
    }
}
