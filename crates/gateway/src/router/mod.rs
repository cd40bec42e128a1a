//! Routing: the path of every call from its key to the replica that can answer it.
//!
//! key → hash position → range (cached map) → a replica of this node, or another node's through the
//! peer port. The receiver of a forwarded operation serves it or refuses it. Only the origin looks
//! up the range again, and it repeats only operations that certainly changed nothing.
//! Invariants:
//! * A mutation is sent a second time only after an answer that proves that it was not appended.
//! * A `direct` call never leaves this node; only the question who its caller is may.
//! * The map only says where to ask; whether the range owns the key is checked in its own state.

mod accounts;
mod allow;
mod attempt;
mod backoff;
mod cluster;
mod coordination;
mod disk;
#[cfg(test)]
mod elsewhere;
mod etcd;
mod folding;
mod forwarded;
mod hot;
mod interval;
mod keys;
mod large;
mod leaderless;
mod listing;
mod lock_wait;
mod outcome;
mod owners;
mod pinned;
mod rates;
mod read;
mod recorded;
mod refusals;
mod room;
mod scan;
mod seen_revisions;
mod serve;
mod together;
mod token;
mod unreachable;
mod users;
mod watch;
mod write;

use std::borrow::Cow;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::Guard;
use holdfast_env::lock::Mutex;
use holdfast_env::{Clock, Entropy};
use holdfast_kv as kv;
use holdfast_model::limits::NAME_BYTES_MAX;
use holdfast_model::{
    ClusterMap, KeyspaceDescriptor, KeyspaceId, MapError, NodeDescriptor, NodeId, RangeDescriptor,
    RangeId, SYSTEM_KEYSPACE, position,
};
use holdfast_replica::Replica;
use holdfast_runtime::net::Ends;
use holdfast_runtime::{BoxFuture, Deadline, Pool};
use holdfast_wire::peer::v1::KeyspacePort;
use tokio::sync::Semaphore;

use crate::api::{
    ApiError, Call, ClusterAdmin, Header, Observer, Operation, Point, ReadLevel, RequiredRole,
    Usage,
};
use crate::arrivals::Arrivals;
use crate::audit::Audit;
use crate::auth::{Access, Identity, Keys, Verb, token_in};
use crate::errors::LeaderHint;
use crate::forward::ForwardSender;
use crate::hot_keys::HotKeys;
use crate::limits::{Limits, at_most};
use crate::map::MapCache;
use crate::origin::name_of;
use crate::rates::Rates;
use crate::roles::{Roles, Rules};
use crate::users::{Settings, Users};
use disk::ReadSlots;
use leaderless::Leaderless;
use seen_revisions::SeenRevisions;
use serve::{Query, ReadSpec};
use together::{Gatherings, Permission};

pub use attempt::answer_by;
pub(crate) use coordination::unexpected;
pub use disk::{READ_THREADS, READS_MAX};
pub use large::{AnswerHeld, AnswerRoom, NoRoom};
pub use token::WatchPosition;

/// Minimum time in which replicas may tell whether they know a caller, however soon it gives up.
const CALLER_ASKED_MIN: Duration = Duration::from_millis(500);

/// The services of the node that the router needs.
pub trait LocalNode: Send + Sync + Debug + 'static {
    /// This node; id 0 before it belongs to a cluster.
    fn node(&self) -> NodeId;

    /// This node's replica of `range`, if it hosts one. Every call needs it, so it must be a lookup
    /// in memory.
    fn replica(&self, range: RangeId) -> Option<Replica>;

    /// Returns the newest point of the replicas of `range` that have left this node: callers may
    /// have seen it. It is returned only once. Cost: one atomic load if there is none.
    fn take_last_point(&self, _range: RangeId) -> Option<Point> {
        None
    }

    /// Checks that the node accepts requests now.
    ///
    /// # Errors
    /// [`ApiError::NotReady`] while it starts, is empty, or drains.
    fn admit(&self) -> Result<(), ApiError>;

    /// The version of the cluster, as far as this node knows it; all nodes support it.
    fn version(&self) -> u32 {
        0
    }

    /// Whether the disk of this node has written nothing for a moment although data waits.
    fn is_disk_silent(&self) -> bool {
        false
    }

    /// Whether this node is about to hand the leadership of `range` to one with more disk space.
    fn is_leaving_for_room(&self, _range: RangeId) -> bool {
        false
    }

    /// The nodes whose full disks make this node's replica of `range` refuse growth.
    fn full_disks(&self, _range: RangeId) -> Vec<NodeId> {
        vec![self.node()]
    }

    /// The space that `keyspace` uses, if it has a quota.
    fn usage(&self, _keyspace: KeyspaceId) -> Option<Usage> {
        None
    }

    /// Whether `range` takes growth again, which a replica of this node has just refused because of
    /// a quota.
    fn has_room_again(&self, _range: RangeId) -> bool {
        false
    }

    /// The client ports of `node` that other protocols are served on, the main one first; `None` if
    /// they are not known.
    fn ports(&self, _node: NodeId) -> Option<Vec<KeyspacePort>> {
        None
    }
}

/// The parts of a [`Gateway`].
#[derive(Clone)]
pub struct GatewayParts {
    /// The node it belongs to.
    pub local: Arc<dyn LocalNode>,
    /// The node's copy of the cluster map.
    pub map: Arc<MapCache>,
    /// Forwards operations to other nodes.
    pub forward: Arc<dyn ForwardSender>,
    /// Founding, keyspaces, leadership, users.
    pub admin: Arc<dyn ClusterAdmin>,
    /// The node's copy of the cluster's users, with what they may do.
    pub roles: Arc<Roles>,
    /// Counts calls.
    pub observer: Arc<dyn Observer>,
    /// Records calls; `None` if no call is to be recorded.
    pub audit: Option<Arc<Audit>>,
    /// Limits of requests; validated.
    pub limits: Limits,
    /// Settings for the users of keyspaces.
    pub users: Settings,
    /// Maximum number of bytes of requests that may be arriving at the same time. The same limit
    /// applies separately to the large answers that are on their way to clients.
    pub arriving_bytes_max: usize,
    /// Threads that may block, used only for the reads of requests from disk.
    pub pool: Pool,
    /// Threads that hash passwords, up to [`HASH_THREADS_MAX`](crate::users::HASH_THREADS_MAX).
    pub password_pool: Pool,
    /// The clock, for durations of calls and ages of tokens.
    pub clock: Arc<dyn Clock>,
    /// Randomness, for lease ids, owners of locks and jitter.
    pub entropy: Arc<dyn Entropy>,
    /// Host names by which the HTTP port can be reached, besides the addresses in the map.
    pub http_names: Vec<String>,
}

/// The API of a node: implements every trait of [`crate::api`]. Clones share their state.
#[derive(Clone)]
pub struct Gateway {
    parts: Arc<GatewayParts>,
    state: Arc<State>,
    /// The reads that are about to ask their replicas; `None` if each asks alone.
    gatherings: Option<Arc<Gatherings<Permission>>>,
}

/// The state that clones share. It is behind one pointer, since some calls clone the gateway.
struct State {
    /// The rules of single operations, derived from the limits once.
    rules: kv::Limits,
    users: Users,
    seen: SeenRevisions,
    leaderless: Leaderless,
    read_slots: ReadSlots,
    arrivals: Arrivals,
    /// Room for answers that are assembled from several reads, bytes.
    answers: Arc<Semaphore>,
    /// Room for the other large answers, bytes.
    reads: Arc<Semaphore>,
    hot_keys: Mutex<HotKeys>,
    rates: Rates,
}

impl Debug for Gateway {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gateway").field("local", &self.parts.local).finish_non_exhaustive()
    }
}

/// The place of an operation, as the caller named it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Place<'a> {
    /// A point of the ring.
    Position {
        /// Keyspace; empty = `default`.
        keyspace: &'a str,
        /// The point.
        position: u64,
    },
    /// A range.
    Range {
        /// Keyspace it must belong to; empty = `default`.
        keyspace: &'a str,
        /// The range.
        range: RangeId,
    },
}

/// The range of an operation and its leader, according to the map.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub range: RangeId,
    pub leader: Option<NodeId>,
}

impl Gateway {
    /// A gateway of `parts`.
    pub fn new(parts: GatewayParts) -> Self {
        let state = State {
            rules: parts.limits.operations(),
            users: Users::new(parts.users),
            seen: SeenRevisions::default(),
            leaderless: Leaderless::default(),
            read_slots: ReadSlots::default(),
            arrivals: Arrivals::new(parts.arriving_bytes_max),
            answers: large::room_of_all(parts.arriving_bytes_max),
            reads: large::room_of_all(parts.arriving_bytes_max),
            hot_keys: Mutex::default(),
            rates: Rates::default(),
        };
        Self { parts: Arc::new(parts), state: Arc::new(state), gatherings: None }
    }

    /// Returns the same gateway for a server whose connections have a thread of their own. Reads
    /// that arrive there together ask their replica once, which saves most switches of threads.
    ///
    /// Each thread needs its own, because reads wait for the thread on which the first one arrived.
    #[must_use]
    pub fn for_one_thread(&self) -> Self {
        Self { gatherings: Some(Arc::new(Gatherings::new())), ..self.clone() }
    }

    /// The limits of requests.
    pub fn limits(&self) -> &Limits {
        &self.parts.limits
    }

    /// The rules of the cluster.
    pub fn roles(&self) -> &Arc<Roles> {
        &self.parts.roles
    }

    /// The ports on which `node` serves other protocols, with their keyspaces, the main port first;
    /// `None` if they are not known.
    pub fn ports(&self, node: NodeId) -> Option<Vec<KeyspacePort>> {
        self.parts.local.ports(node)
    }

    /// The budget of requests that are still arriving.
    pub fn arrivals(&self) -> &Arrivals {
        &self.state.arrivals
    }

    /// This node; id 0 before it belongs to a cluster.
    pub fn node(&self) -> NodeId {
        self.parts.local.node()
    }

    /// The version of the cluster, as far as this node knows it; all nodes support it.
    pub fn version(&self) -> u32 {
        self.parts.local.version()
    }

    /// Whether a node of the cluster is configured to be reached under the host name `name`.
    pub fn has_name(&self, name: &str) -> bool {
        let is_name = |address: &str| name_of(address).eq_ignore_ascii_case(name);
        let map = self.parts.map.peek();
        let addresses = |node: &NodeDescriptor| {
            [&node.client_address, &node.http_address, &node.peer_address]
                .into_iter()
                .any(|address| is_name(address))
        };
        map.nodes.values().any(addresses) || self.parts.http_names.iter().any(|own| is_name(own))
    }

    /// Randomness, for identities that an adapter draws for its clients.
    pub fn entropy(&self) -> &dyn Entropy {
        &*self.parts.entropy
    }

    /// Returns the current time of the range that has answered with `header`, milliseconds: the
    /// clock of the header stands still while nothing is written. For the remaining time to live of
    /// what was read.
    ///
    /// `told_ms` is what the range has told; 0 if it is on a node of an earlier release. Wall time
    /// then stands in for it if it is not hosted here, although it may be ahead by an outage.
    pub fn range_time_ms(&self, header: &Header, told_ms: u64) -> u64 {
        if told_ms > 0 {
            return told_ms.max(header.clock_ms);
        }
        let wall = || u64::try_from(self.parts.clock.wall().as_millis()).unwrap_or(u64::MAX);
        let here = self.voter(header.range).map(|replica| replica.range_time_ms());
        here.unwrap_or_else(wall).max(header.clock_ms)
    }

    /// Returns the time by which the wall clock is ahead of a range whose current time is
    /// `range_ms`, milliseconds: that for which the whole cluster was down, for example. 0 if
    /// `range_ms` is 0, which stands for an unknown time.
    pub fn ahead_ms(&self, range_ms: u64) -> i64 {
        let wall = u64::try_from(self.parts.clock.wall().as_millis()).unwrap_or(u64::MAX);
        let ahead = wall.cast_signed().saturating_sub(range_ms.cast_signed());
        if range_ms == 0 { 0 } else { ahead }
    }

    /// Returns the range that holds `key`, for a session that is opened there.
    ///
    /// # Errors
    /// [`ApiError::UnknownKeyspace`]; [`ApiError::NotHere`] if this node does not know the range
    /// yet.
    pub async fn range_of_key(
        &self,
        call: &Call,
        keyspace: &str,
        key: &[u8],
    ) -> Result<RangeId, ApiError> {
        let refused_from = self.refused_from(&call.identity);
        if let Err(error) = self.enter(call, keyspace).await {
            return self.refuse(error, refused_from).await;
        }
        let place = Place::Position { keyspace, position: position(key) };
        self.resolve(place).map(|target| target.range)
    }

    /// Time since an arbitrary start, for [`Gateway::finished`].
    pub fn now(&self) -> Duration {
        self.parts.clock.monotonic()
    }

    /// The observer of finished calls.
    pub fn observer(&self) -> &Arc<dyn Observer> {
        &self.parts.observer
    }

    /// Reports a finished call to metrics and, if it was slow, to the log.
    pub fn finished(
        &self,
        operation: Operation,
        level: Option<ReadLevel>,
        error: Option<&ApiError>,
        started: Duration,
    ) {
        let elapsed = self.now().saturating_sub(started);
        let code = error.map_or(tonic::Code::Ok, ApiError::grpc_code);
        self.parts.observer.finished(operation, level, code, elapsed);
        let slow = Duration::from_millis(self.parts.limits.slow_request_ms);
        // A call may wait for a lock as long as its caller likes.
        if !slow.is_zero() && elapsed >= slow && operation != Operation::Lock {
            let operation = operation.name();
            let ms = elapsed.as_millis();
            let outcome = error.map(ToString::to_string).unwrap_or_else(|| "ok".into());
            tracing::warn!(operation, elapsed_ms = ms, outcome, "slow request");
        }
    }

    /// Admits a call on `keyspace`. If this node's copy of the map does not contain the keyspace,
    /// range 0 is asked first, so that no call is refused because the copy lags.
    pub(crate) async fn enter(&self, call: &Call, keyspace: &str) -> Result<(), ApiError> {
        self.parts.local.admit()?;
        // Checked before any message repeats the name.
        at_most("bytes of a keyspace's name", NAME_BYTES_MAX, keyspace.len())?;
        // Only callers with permission may learn whether a keyspace exists.
        let access = Access::In { keyspace, verb: Verb::Any, keys: Keys::None };
        match self.permit(&call.identity, access) {
            Err(error)
                if error.is_about_caller()
                    && call.identity.may_be_of_keyspace()
                    && self.is_etcd(keyspace) =>
            {
                return self.enter_as_own_user(call, keyspace).await;
            }
            judged => judged?,
        }
        let is_known = {
            let map = self.parts.map.peek();
            // Outside a cluster there is no range 0 to ask; the system keyspace is range 0.
            map.cluster.0 == 0 || keyspace == SYSTEM_KEYSPACE || map.keyspace(keyspace).is_ok()
        };
        // A name that no keyspace can have needs no lookup.
        if is_known || call.direct || cluster::keyspace_name(keyspace).is_err() {
            return Ok(());
        }
        self.parts.admin.look_for_keyspace(call, keyspace).await.map_err(|error| {
            ApiError::NotReady(format!("whether keyspace {keyspace:?} exists: {error}"))
        })
    }

    /// Admits a caller that may do nothing in a keyspace of etcd's kind by the rules of the
    /// cluster, if it is one of the users that the keyspace has itself. Any later refusal would
    /// reveal that the keyspace exists.
    fn enter_as_own_user<'a>(
        &'a self,
        call: &'a Call,
        keyspace: &'a str,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            let who = &call.identity;
            let role = RequiredRole::User;
            if self.has_user(who, keyspace) {
                return Ok(());
            }
            let place = self.etcd_range(keyspace)?;
            // This node's replica may not know yet that the user was added. The limits of the call
            // do not count: they could end the question only for a keyspace that exists.
            let deadline = call.deadline.max(Deadline::after(CALLER_ASKED_MIN));
            let call = &Call { identity: who.clone(), deadline, direct: false };
            self.read(call, place, &ReadSpec::default(), &Query::Role(role)).await.map(drop)
        })
    }

    /// Identifies a caller by the token or API key that it has `shown`, the value of a header, or
    /// else by the certificate of its connection. Adapters ask once for each call.
    pub fn caller(&self, ends: Option<&Ends>, shown: Option<&[u8]>) -> Identity {
        let caller = ends.map_or(Identity::ANONYMOUS, Identity::of_connection);
        match shown {
            Some(value) => self.identify(caller.showing(token_in(value))),
            None => caller,
        }
    }

    fn identify(&self, caller: Identity) -> Identity {
        self.parts.roles.identify(caller, self.parts.clock.wall())
    }

    /// Returns the name for which this node vouches to others. For a stream, it does so only as
    /// long as the proof is valid.
    fn vouched<'a>(&self, who: &'a Identity) -> &'a str {
        if who.name().is_empty() {
            return "";
        }
        let rules = self.parts.roles.rules();
        let is_proven = rules.as_deref().is_none_or(|rules| rules.is_proven(who));
        if is_proven { who.name() } else { "" }
    }

    /// Checks an access by the rules of the cluster.
    fn permit(&self, who: &Identity, access: Access<'_>) -> Result<(), ApiError> {
        if who.is_system() {
            return Ok(());
        }
        if let Access::In { keyspace: SYSTEM_KEYSPACE, .. } = access {
            return Err(ApiError::PermissionDenied);
        }
        if self.is_open() {
            return Ok(());
        }
        match self.known_rules(who)?.as_deref() {
            Some(rules) => rules.judge(who, access),
            None => Ok(()),
        }
    }

    /// Whether every caller may do everything. Each call is judged several times, so that a cluster
    /// without users must not pay for the rules: this costs three plain loads.
    fn is_open(&self) -> bool {
        self.parts.roles.are_open(self.parts.map.revision())
    }

    /// Returns the rules by which to judge `who`. There are none before the cluster has users.
    ///
    /// # Errors
    /// [`ApiError::NotReady`]: this node does not know them. Those whom a certificate makes
    /// administrators get in anyway.
    fn known_rules(&self, who: &Identity) -> Result<Guard<Option<Arc<Rules>>>, ApiError> {
        let (roles, now) = (&self.parts.roles, || self.parts.clock.monotonic());
        let doubt = roles.doubt(&self.parts.map.peek(), now);
        match doubt.filter(|_| !who.is_system() && !who.is_always_administrator()) {
            Some(doubt) => Err(ApiError::NotReady(doubt.into())),
            None => Ok(roles.rules()),
        }
    }

    /// Checks an access to a keyspace. One of etcd's kind may have users of its own, which only its
    /// replicas know, so these decide what the rules of the cluster refuse.
    fn allow(
        &self,
        call: &Call,
        verb: Verb,
        keyspace: &str,
        keys: Keys<'_>,
    ) -> Result<(), ApiError> {
        match self.permit(&call.identity, Access::In { keyspace, verb, keys }) {
            // Such a keyspace has no locks.
            Err(error) if error.is_about_caller() && verb != Verb::Lock => {
                if self.is_etcd(keyspace) { Ok(()) } else { Err(error) }
            }
            judged => judged,
        }
    }

    /// The name of the keyspace that a range belongs to; `None` if this node does not know it.
    fn keyspace_of_range(&self, range: RangeId) -> Option<String> {
        let map = self.parts.map.peek();
        map.keyspace_of_range(range).map(|keyspace| keyspace.name.clone())
    }

    /// The limits for operations of `who`. The cluster's own work is exempt from configured ones.
    fn rules(&self, who: &Identity) -> Cow<'_, kv::Limits> {
        match who.is_system() {
            true => Cow::Owned(kv::Limits::default()),
            false => Cow::Borrowed(&self.state.rules),
        }
    }

    fn validate(&self, who: &Identity, command: &kv::Command) -> Result<(), ApiError> {
        kv::validate(command, &self.rules(who)).map_err(invalid)
    }

    /// Looks up the range of an operation in the current map.
    fn resolve(&self, place: Place<'_>) -> Result<Target, ApiError> {
        let map = self.parts.map.peek();
        let range = match place {
            Place::Position { keyspace, position } => {
                map.lookup(keyspace, position).map_err(|error| no_range(&map, error))?
            }
            Place::Range { keyspace, range } => range_of(&map, keyspace, range)?,
        };
        Ok(Target { range: range.id, leader: range.leader })
    }

    /// The header of an answer that does not come from a single range.
    pub fn plain_header(&self) -> Header {
        let map = self.parts.map.peek();
        Header { cluster: map.cluster, node: self.parts.local.node(), ..Header::default() }
    }

    /// The error that refuses growth in a range whose keyspace has used up its quota, which counts
    /// as a refusal; `None` if it has not.
    fn quota_used_up(&self, range: RangeId) -> Option<ApiError> {
        let map = self.parts.map.peek();
        let usage = self.parts.local.usage(map.ranges.get(&range)?.keyspace)?;
        let (unit, quota, used) = usage.used_up()?;
        let keyspace = self.keyspace_of_range(range)?;
        self.parts.observer.limited(&keyspace, unit);
        Some(ApiError::QuotaUsedUp { keyspace, quota, used, unit })
    }

    /// The error of a node that does not lead the range, with the address of the leader.
    fn not_leader(&self, range: RangeId, leader: Option<NodeId>) -> ApiError {
        let map = self.parts.map.peek();
        let address = leader.and_then(|node| map.nodes.get(&node));
        let address = address.map(|node| node.client_address.clone()).unwrap_or_default();
        let leader = LeaderHint { node: leader, address };
        ApiError::NotLeader { range: format!("range {}", range.0), leader }
    }
}

/// A named range, if it belongs to the keyspace.
fn range_of<'a>(
    map: &'a ClusterMap,
    keyspace: &str,
    range: RangeId,
) -> Result<&'a RangeDescriptor, ApiError> {
    let space = keyspace_of(map, keyspace)?;
    let found = map.ranges.get(&range).filter(|found| found.keyspace == space.id);
    found.ok_or_else(|| {
        let text = format!("range {} is not part of keyspace {:?}", range.0, space.name);
        ApiError::NotHere(text)
    })
}

fn keyspace_of<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a KeyspaceDescriptor, ApiError> {
    map.keyspace(name).map_err(|error| no_range(map, error))
}

/// Converts the error of a lookup. An unknown keyspace is the caller's mistake only if this node
/// already has a map.
fn no_range(map: &ClusterMap, error: MapError) -> ApiError {
    match error {
        _ if map.cluster.0 == 0 => {
            ApiError::NotReady("this node does not belong to a cluster yet".into())
        }
        MapError::UnknownKeyspace(name) => ApiError::UnknownKeyspace(name),
        MapError::NoRange(..) => ApiError::NotHere(error.to_string()),
    }
}

/// Converts a broken rule of an operation into an error for the caller.
fn invalid(invalid: kv::Invalid) -> ApiError {
    match invalid {
        kv::Invalid::TooLarge { what, limit, given } => {
            ApiError::TooLarge { what: what.into(), limit, given }
        }
        kv::Invalid::DuplicateKey => ApiError::DuplicateKey,
        kv::Invalid::TooSmall { .. } | kv::Invalid::Rule(_) => {
            ApiError::Invalid(invalid.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures_util::StreamExt;
    use futures_util::future::BoxFuture;
    use futures_util::stream::BoxStream;
    use holdfast_env::sim::{SimClock, SimEntropy, SimTime};
    use holdfast_kv::command::Put;
    use holdfast_model::{
        ClusterId, KeyspaceKind, RangeEpoch, ReplicaDescriptor, ReplicaId, ReplicaRole, Revision,
        Span,
    };
    use holdfast_wire::system::v1::{AuthKey, AuthRecord, AuthUser};
    use holdfast_wire::v1::{ErrorCode, Permission, Role};
    use holdfast_wire::{peer::v1 as peer, v1};

    use super::*;
    use crate::api::{Cluster as _, Get, Items, Reply, Scan, Silent, Watch, Write};
    use crate::auth::Proof;
    use crate::forward::ForwardError;
    use crate::roles::{ROOT, UserChange};
    use crate::users::Password;

    type Forwarded<T> = BoxFuture<'static, Result<T, ForwardError>>;

    /// A node that hosts no range and knows no other node.
    #[derive(Debug)]
    struct Alone;

    impl LocalNode for Alone {
        fn node(&self) -> NodeId {
            NodeId(1)
        }

        fn replica(&self, _: RangeId) -> Option<Replica> {
            None
        }

        fn admit(&self) -> Result<(), ApiError> {
            Ok(())
        }
    }

    impl ForwardSender for Alone {
        fn forward(
            &self,
            to: NodeId,
            _: peer::ForwardRequest,
            _: Duration,
        ) -> Forwarded<peer::ForwardResponse> {
            Box::pin(async move { Err(ForwardError::NotSent(to, "alone".into())) })
        }

        fn watch(
            &self,
            to: NodeId,
            _: peer::ForwardWatchRequest,
        ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
            Box::pin(async move { Err(ForwardError::NotSent(to, "alone".into())) })
        }
    }

    /// Another node, whose replicas refuse every caller.
    #[derive(Debug)]
    struct Strict;

    impl ForwardSender for Strict {
        fn forward(
            &self,
            _: NodeId,
            _: peer::ForwardRequest,
            _: Duration,
        ) -> Forwarded<peer::ForwardResponse> {
            let error = Some(ApiError::PermissionDenied.info());
            Box::pin(async move { Ok(peer::ForwardResponse { error, ..<_>::default() }) })
        }

        fn watch(
            &self,
            to: NodeId,
            request: peer::ForwardWatchRequest,
        ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
            Alone.watch(to, request)
        }
    }

    /// Two other nodes, of which the second is down. The first has no time for any call, or finds
    /// no leader.
    #[derive(Debug, Default)]
    struct Pair {
        is_unled: AtomicBool,
    }

    impl ForwardSender for Pair {
        fn forward(
            &self,
            to: NodeId,
            _: peer::ForwardRequest,
            _: Duration,
        ) -> Forwarded<peer::ForwardResponse> {
            let error = Some(ApiError::NoQuorum("no leader".into()).info());
            let answer = match self.reaches(to) && self.is_unled.load(Ordering::Relaxed) {
                true => Ok(peer::ForwardResponse { error, ..<_>::default() }),
                false => Err(ForwardError::NotSent(to, "overloaded, or down".into())),
            };
            Box::pin(async move { answer })
        }

        fn watch(
            &self,
            to: NodeId,
            request: peer::ForwardWatchRequest,
        ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
            Alone.watch(to, request)
        }

        fn reaches(&self, to: NodeId) -> bool {
            to == NodeId(2)
        }
    }

    macro_rules! not_asked {
        ($($name:ident: $asked:ident -> $answer:ident),*) => {
            $(fn $name<'a>(&'a self, _: &'a Call, _: v1::$asked) -> Reply<'a, v1::$answer> {
                Box::pin(async { Err(ApiError::Internal("not part of this test".into())) })
            })*
        };
    }

    impl ClusterAdmin for Alone {
        fn status(&self) -> v1::StatusResponse {
            v1::StatusResponse::default()
        }

        fn moves(&self) -> v1::MovesResponse {
            v1::MovesResponse::default()
        }

        fn check(&self, _: RangeId) -> Items<v1::CheckResponse> {
            futures_util::stream::empty().boxed()
        }

        fn look_for_keyspace<'a>(&'a self, _: &'a Call, _: &'a str) -> Reply<'a, ()> {
            Box::pin(async { Ok(()) })
        }

        fn users<'a>(&'a self, _: &'a Call) -> Reply<'a, AuthRecord> {
            Box::pin(async { Ok(users()) })
        }

        fn change_users<'a>(&'a self, _: &'a Call, change: UserChange<'a>) -> Reply<'a, ()> {
            Box::pin(async move { change(&mut users()) })
        }

        not_asked!(
            init: InitRequest -> InitResponse,
            transfer_leader: TransferLeaderRequest -> TransferLeaderResponse,
            create_keyspace: CreateKeyspaceRequest -> CreateKeyspaceResponse,
            alter_keyspace: AlterKeyspaceRequest -> AlterKeyspaceResponse,
            drop_keyspace: DropKeyspaceRequest -> DropKeyspaceResponse,
            finalize_upgrade: FinalizeUpgradeRequest -> FinalizeUpgradeResponse,
            move_replica: MoveReplicaRequest -> MoveReplicaResponse,
            drain_node: DrainNodeRequest -> DrainNodeResponse,
            remove_node: RemoveNodeRequest -> RemoveNodeResponse,
            maintain_node: MaintainNodeRequest -> MaintainNodeResponse
        );
    }

    /// The users `anna`, who may do everything, and `ben`, who may read in the keyspace `shop`.
    pub(super) fn users() -> AuthRecord {
        let user = |name: &str, role: &str| AuthUser {
            name: name.into(),
            roles: vec![role.into()],
            password_hash: "hash".into(),
            ..AuthUser::default()
        };
        let keyspace = "shop".to_owned();
        let permissions = vec![Permission { keyspace, read: true, ..Permission::default() }];
        AuthRecord {
            enabled: true,
            revision: 1,
            users: vec![user("anna", ROOT), user("ben", "reader")],
            roles: vec![Role { name: "reader".into(), permissions }],
            ..AuthRecord::default()
        }
    }

    fn gateway() -> Gateway {
        gateway_with(Arc::new(Alone))
    }

    fn gateway_with(forward: Arc<dyn ForwardSender>) -> Gateway {
        let roles = Arc::<Roles>::default();
        roles.publish(Some(&users()), 1);
        gateway_of(forward, roles)
    }

    fn gateway_of(forward: Arc<dyn ForwardSender>, roles: Arc<Roles>) -> Gateway {
        Gateway::new(GatewayParts {
            local: Arc::new(Alone),
            map: Arc::new(MapCache::new(ClusterMap::new(ClusterId(7), Revision(1)))),
            forward,
            admin: Arc::new(Alone),
            roles,
            observer: Arc::new(Silent),
            audit: None,
            limits: Limits::default(),
            users: Settings::default(),
            arriving_bytes_max: 1 << 20,
            pool: Pool::inline(),
            password_pool: Pool::inline(),
            clock: Arc::new(SimClock::new(SimTime::new())),
            entropy: Arc::new(SimEntropy::new(1)),
            http_names: vec!["kv.example.org".to_owned()],
        })
    }

    fn range(id: u64, span: Span, replicas: Vec<ReplicaDescriptor>) -> RangeDescriptor {
        RangeDescriptor {
            id: RangeId(id),
            keyspace: KeyspaceId(1),
            span,
            epoch: RangeEpoch(1),
            membership_log: (1, 1),
            replicas,
            leader: None,
        }
    }

    fn replica(id: u64, role: ReplicaRole) -> ReplicaDescriptor {
        ReplicaDescriptor { id: ReplicaId(id), node: NodeId(id), role }
    }

    fn keyspace(name: &str, ranges: u32, kind: KeyspaceKind) -> KeyspaceDescriptor {
        KeyspaceDescriptor {
            id: KeyspaceId(1),
            name: name.into(),
            ranges,
            replication_factor: 1,
            history: Default::default(),
            compaction: Default::default(),
            kind,
            quota_bytes: 0,
            limits: Default::default(),
        }
    }

    /// A gateway that finds all `ranges` of the keyspace `default` at the `other` node.
    pub(super) fn gateway_beside(other: Arc<dyn ForwardSender>, ranges: u32) -> Gateway {
        let gateway = gateway_with(other);
        let mut map = ClusterMap::new(ClusterId(7), Revision(2));
        map.keyspaces.insert("default".into(), keyspace("default", ranges, KeyspaceKind::Native));
        for (id, span) in (1..).zip(Span::split_ring(ranges)) {
            map.put_range(range(id, span, vec![replica(2, ReplicaRole::Voter)]));
        }
        gateway.parts.map.publish(map);
        gateway
    }

    /// A gateway that finds the keyspace `hidden`, which is of etcd's kind, at the `other` node.
    pub(super) fn gateway_hiding(other: Arc<dyn ForwardSender>) -> Gateway {
        gateway_beside_etcd("hidden", other)
    }

    /// A gateway that finds the keyspace `name`, which is of etcd's kind, at the `other` node.
    fn gateway_beside_etcd(name: &str, other: Arc<dyn ForwardSender>) -> Gateway {
        let gateway = gateway_with(other);
        let mut map = ClusterMap::new(ClusterId(7), Revision(2));
        map.keyspaces.insert(name.into(), keyspace(name, 1, KeyspaceKind::Etcd));
        map.put_range(range(1, Span::ALL, vec![replica(2, ReplicaRole::Voter)]));
        gateway.parts.map.publish(map);
        gateway
    }

    /// A permitted call that may take a second.
    pub(super) fn call() -> Call {
        let deadline = Deadline::after(Duration::from_secs(1));
        Call { identity: Identity::named("anna"), deadline, direct: false }
    }

    #[tokio::test]
    async fn whether_a_keyspace_exists_is_told_to_nobody_who_may_not_ask() {
        let gateway = gateway();
        let call = |name| {
            let deadline = Deadline::after(Duration::from_secs(5));
            Call { identity: Identity::named(name), deadline, direct: false }
        };
        let keyspace = || "secret".to_owned();
        let expected = [
            ("", ErrorCode::Unauthenticated),
            ("ben", ErrorCode::PermissionDenied),
            ("anna", ErrorCode::UnknownKeyspace),
        ];
        for (name, refusal) in expected {
            let get = Get { keyspace: keyspace(), key: "k".into(), ..Get::default() };
            let refused = gateway.get(&call(name), get).await.err().unwrap();
            assert_eq!(refused.info().code(), refusal, "{name}");
            let watch = Watch { keyspace: keyspace(), key: "k".into(), ..Watch::default() };
            let first = gateway.watch(&call(name), watch).next().await;
            assert_eq!(first.and_then(Result::err), Some(refused), "{name}");
        }
    }

    #[tokio::test]
    async fn passwords_are_hashed_while_no_thread_is_left_for_reads() {
        let reads = Pool::start("reads", 1, 1).unwrap();
        reads.stop();
        let users = Settings { bcrypt_cost: 4, ..Settings::default() };
        let parts = GatewayParts { pool: reads, users, ..(*gateway().parts).clone() };
        let hashed = Gateway::new(parts).hash_password(&call(), Password::new("p")).await;
        assert!(hashed.is_ok(), "{hashed:?}");
    }

    #[tokio::test]
    async fn no_refusal_tells_that_a_keyspace_of_etcds_kind_exists() {
        let gateway = gateway_hiding(Arc::new(Strict));
        let call = Call { identity: Identity::named("ben"), ..call() };
        for name in ["hidden", "missing"] {
            let keyspace = || name.to_owned();
            let put = Put { key: "k".into(), ttl_ms: 60_000, ..Put::default() };
            let write = Write { keyspace: keyspace(), operation: put.into(), session: None };
            let with_ttl = gateway.write(&call, write).await.err();
            let scan = Scan { keyspace: keyspace(), range: RangeId(9), ..Scan::default() };
            let elsewhere = gateway.scan(&call, scan).next().await.and_then(Result::err);
            for refused in [with_ttl, elsewhere] {
                let told = refused.unwrap().to_string();
                assert_eq!(told, ApiError::PermissionDenied.to_string(), "{name}");
            }
        }
        for range_id in [1, 9] {
            let hash = gateway.state_hash(&call, v1::StateHashRequest { range_id }).await;
            assert_eq!(hash.err(), Some(ApiError::PermissionDenied), "range {range_id}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_login_that_names_no_etcd_keyspace_has_time_left_if_that_of_etcd_is_silent() {
        let gateway = gateway_beside_etcd("etcd", Arc::new(Alone));
        let call = Call { identity: Identity::ANONYMOUS, ..call() };
        let time = call.deadline.remaining();
        let password = Password::new("guess");
        let refused = gateway.authenticate(&call, "missing", "anna".into(), password).await;
        assert_eq!(refused.err(), Some(ApiError::Auth(kv::AuthRefusal::AuthFailed)));
        assert!(call.deadline.remaining() > time / 3);
    }

    #[tokio::test(start_paused = true)]
    async fn calls_without_time_never_make_a_range_leaderless_but_its_voters_do() {
        let pair = Arc::new(Pair::default());
        let gateway = gateway_hiding(pair.clone());
        let mut map = ClusterMap::clone(&gateway.parts.map.load());
        for range in map.ranges.values_mut() {
            range.leader = Some(NodeId(2));
            range.replicas.push(replica(3, ReplicaRole::Voter));
        }
        gateway.parts.map.publish(map);
        let has_leader = || gateway.keyspace_status("hidden").has_leader;
        let fails_within = async |time: Duration| {
            let get = Get { keyspace: "hidden".into(), key: "k".into(), ..Get::default() };
            let call = Call { deadline: Deadline::after(time), ..call() };
            assert!(gateway.get(&call, get).await.is_err());
        };
        for _ in 0..100 {
            fails_within(Duration::from_millis(1)).await;
            holdfast_runtime::sleep(Duration::from_millis(50)).await;
            assert!(has_leader());
        }
        pair.is_unled.store(true, Ordering::Relaxed);
        fails_within(Duration::from_secs(5)).await;
        assert!(!has_leader());
        holdfast_runtime::sleep(Duration::from_secs(6)).await;
        assert!(has_leader(), "the next call finds out");
    }

    #[test]
    fn a_node_vouches_for_nobody_whose_key_was_deleted() {
        let (gateway, mut with_key) = (gateway(), AuthRecord { revision: 2, ..users() });
        let key = Some(v1::ApiKey { id: "7".to_owned(), ..v1::ApiKey::default() });
        with_key.users[0].keys.push(AuthKey { key, ..AuthKey::default() });
        let anna = Identity::ANONYMOUS.proven("anna".into(), Proof::Key("7".into()));
        gateway.parts.roles.publish(Some(&with_key), 2);
        assert_eq!(gateway.vouched(&anna), "anna");
        gateway.parts.roles.publish(Some(&AuthRecord { revision: 3, ..users() }), 3);
        assert_eq!(gateway.vouched(&anna), "");
        assert_eq!(gateway.vouched(&Identity::system()), Identity::system().name());
    }

    #[test]
    fn a_node_that_has_only_heard_of_users_lets_in_nobody_but_root() {
        let roles = Arc::<Roles>::default();
        roles.publish(None, 1);
        let gateway = gateway_of(Arc::new(Alone), roles);
        assert_eq!(gateway.permit(&Identity::ANONYMOUS, Access::Administer), Ok(()));
        let mut map = ClusterMap::new(ClusterId(7), Revision(2));
        map.has_users = true;
        gateway.parts.map.publish(map);
        let refused = gateway.permit(&Identity::ANONYMOUS, Access::Observe).unwrap_err();
        assert_eq!(refused.info().code(), ErrorCode::NotReady);
        assert_eq!(gateway.permit(&Identity::named(ROOT), Access::Administer), Ok(()));
    }

    #[tokio::test]
    async fn who_is_no_administrator_any_more_changes_no_users_through_a_node_that_lags() {
        let (roles, mut older) = (Arc::<Roles>::default(), users());
        older.users[1].roles = vec![ROOT.to_owned()];
        roles.publish(Some(&older), 1);
        let gateway = gateway_of(Arc::new(Alone), roles);
        for (name, is_allowed) in [("ben", false), ("anna", true)] {
            let call = Call { identity: Identity::named(name), ..call() };
            let change = Some(v1::change_users_request::Change::AddRole("new".to_owned()));
            let changed = gateway.change_users(&call, v1::ChangeUsersRequest { change }).await;
            assert_eq!(changed.is_ok(), is_allowed, "{name}: {changed:?}");
            assert_eq!(gateway.list_users(&call).await.is_ok(), is_allowed, "{name}");
        }
    }

    #[tokio::test]
    async fn no_learner_is_asked_for_what_it_may_lack() {
        let gateway = gateway();
        let mut map = ClusterMap::new(ClusterId(7), Revision(2));
        let replicas = vec![replica(2, ReplicaRole::Learner), replica(3, ReplicaRole::Voter)];
        map.put_range(range(5, Span::ALL, replicas));
        gateway.parts.map.publish(map);
        let target = Target { range: RangeId(5), leader: None };
        for _ in 0..32 {
            assert_eq!(gateway.any_host(&target), Ok(NodeId(3)));
        }
    }
}
