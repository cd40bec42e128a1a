//! Cluster administration: bootstrap, the cluster map, node status, and keyspaces.
//!
//! A *keyspace* is a named set of keys, sharded into *ranges*, each of which is a Raft group. The
//! *cluster map* lists the nodes, keyspaces and ranges.

mod leaders;
mod nodes;
mod splits;

use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use holdfast_model::{
    ClusterId, ClusterMap, Compaction, History, KeyspaceDescriptor, KeyspaceKind, KeyspaceLimits,
    NodeId, RangeId, RequestLimits, Splits,
};
use holdfast_runtime::sleep;
use holdfast_wire::v1::{self, ErrorCode};
use prost::Message;

use crate::attempts::{as_unknown, is_open};
use crate::call::{Kind, Limit, Plan, Prefer, ResponseMessage, Target};
use crate::client::Client;
use crate::error::{Error, error_of_info, error_of_status};
use crate::method::{self, Method};
use crate::transport::{Connection, Failure};

pub use leaders::{LeaderPreferences, LeaderTransfer, PreferenceChanges};
pub use nodes::{Move, Moves, NodeStanding};
pub use splits::{Split, SplitChanges};

/// Minimum default time limit of calls that change the cluster.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before a request to an unreachable node is retried.
const NODE_PAUSE: Duration = Duration::from_millis(100);
/// Number of requests to a load balancer in search of one node: per cluster node, and in total.
const TRIES_PER_NODE: usize = 16;
const TRIES_MAX: usize = 256;
/// Delay between these requests. Its jitter keeps concurrent searches from running in lockstep.
const TRY_PAUSE: Duration = Duration::from_millis(4);

/// The settings of a new keyspace. Fields left at their default use the cluster's defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceOptions {
    /// The number of ranges, a power of two from 1 to 256. 0 means one range that splits
    /// automatically, or 8 if the keyspace never splits (see [`Cluster::splits`]). An etcd keyspace
    /// always has one range.
    pub ranges: u32,
    /// The number of replicas of each range. 0 means the cluster's default.
    pub replication_factor: u32,
    /// The history retention. `None` means 10 minutes, or manual compaction for an
    /// etcd keyspace.
    pub history: Option<History>,
    /// The LSM compaction strategy. Tiered compaction suits data that is written often and read
    /// rarely. It cannot be changed later.
    pub compaction: Compaction,
    /// Whether the keyspace behaves like an etcd cluster. This cannot be changed later.
    pub kind: KeyspaceKind,
}

/// Changes to the settings of a keyspace. A field that is `None` leaves its setting unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceChanges {
    /// The history retention.
    pub history: Option<History>,
    /// The maximum total size in bytes of the newest versions of all keys. 0 means no limit.
    pub quota_bytes: Option<u64>,
    /// The number of replicas of each range: 1, or at least 3. Replicas are added and removed in
    /// the background.
    pub replication_factor: Option<u32>,
    /// Changes to the other limits.
    pub limits: LimitChanges,
}

/// Changes to the limits of a keyspace. `None` leaves a limit unchanged, and 0 removes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LimitChanges {
    /// The maximum number of keys.
    pub keys: Option<u64>,
    /// The maximum number of key reads and writes per second, across all nodes.
    pub operations_per_second: Option<u64>,
    /// The maximum number of key and value bytes read and written per second.
    pub bytes_per_second: Option<u64>,
}

impl LimitChanges {
    fn message(self) -> v1::KeyspaceLimits {
        let Self { keys, operations_per_second, bytes_per_second } = self;
        v1::KeyspaceLimits { keys, operations_per_second, bytes_per_second, ..<_>::default() }
    }
}

impl Client {
    /// Returns a handle for inspecting and managing the cluster.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// for range in client.cluster().map().await?.ranges.values() {
    ///     println!("range {} is led by {:?}", range.id, range.leader);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn cluster(&self) -> Cluster {
        let limits = KeyspaceLimits::default();
        let splitting = SplitChanges::default();
        Cluster {
            client: self.clone(),
            patience: None,
            quota_bytes: 0,
            limits,
            request_limits: RequestLimits::default(),
            splitting,
        }
    }
}

/// A handle for inspecting and managing the cluster. Created by [`Client::cluster`].
#[derive(Clone, Debug)]
pub struct Cluster {
    client: Client,
    /// The time limit of requests that change the cluster, if the caller has set one.
    patience: Option<Duration>,
    /// This and the following fields are the settings for keyspaces that are created.
    quota_bytes: u64,
    limits: KeyspaceLimits,
    request_limits: RequestLimits,
    /// The settings for splits that the caller has chosen for new keyspaces.
    splitting: SplitChanges,
}

/// The response to [`Cluster::init`], which bootstraps a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Founded {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// Whether the cluster was already bootstrapped with the same nodes, so nothing changed.
    pub already: bool,
}

/// The status of one replica on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The range of the replica.
    pub range: RangeId,
    /// The name of the range's keyspace.
    pub keyspace: String,
    /// The role: `leader`, `follower`, `candidate`, `learner`, `starting` or `stopped`.
    pub role: String,
    /// The Raft term.
    pub term: u64,
    /// The leader of the range, as far as this replica knows.
    pub leader: Option<NodeId>,
    /// The index of the last log entry.
    pub last_log_index: u64,
    /// The highest log index that the replica knows to be committed.
    pub committed_index: u64,
    /// The highest log index that the replica has applied.
    pub applied_index: u64,
    /// The highest applied log index that is durable in the storage engine.
    pub durable_index: u64,
    /// The revision of the range that the replica has applied.
    pub revision: u64,
    /// The time on the range's clock, in milliseconds.
    pub clock_ms: u64,
    /// The size on disk, in bytes.
    pub data_bytes: u64,
    /// Whether every voter is connected and nearly up to date. Set only on the leader.
    pub fully_replicated: bool,
    /// The reason why the replica is out of service, or empty if it is healthy.
    pub failure: String,
}

/// The status that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// The id of the node.
    pub node: NodeId,
    /// The id of the node's cluster, or zero before the cluster is bootstrapped.
    pub cluster: ClusterId,
    /// The version of the server.
    pub version: String,
    /// The state: `starting`, `empty` (not bootstrapped), `serving` or `draining`.
    pub state: String,
    /// The replicas that the node hosts.
    pub replicas: Vec<ReplicaStatus>,
    /// The time since the node started.
    pub uptime: Duration,
    /// The nodes that this node is connected to.
    pub connected: Vec<NodeId>,
    /// Whether the node rejects writes for lack of disk space.
    pub disk_full: bool,
    /// The version of the on-disk format.
    pub format_version: u32,
}

impl Cluster {
    /// Sets the time limit of requests that change the cluster. The default is the client's
    /// deadline or 30 s, whichever is longer.
    #[must_use]
    pub fn patience(mut self, limit: Duration) -> Self {
        self.patience = Some(limit);
        self
    }

    /// Sets the quota of keyspaces created through this handle: the maximum total size in bytes of
    /// the newest versions of their keys. The default is 0, which means no limit.
    #[must_use]
    pub fn quota(mut self, bytes: u64) -> Self {
        self.quota_bytes = bytes;
        self
    }

    /// Sets the other limits of keyspaces created through this handle. By default, there are none.
    #[must_use]
    pub fn limits(mut self, limits: KeyspaceLimits) -> Self {
        self.limits = limits;
        self
    }

    /// Sets the limits for requests of keyspaces that are created or altered through this handle.
    /// [`ClusterMap::request_limits`] returns those of a keyspace. If a node of an older version
    /// ignores them, the change returns [`Error::Unimplemented`].
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let mut limits = holdfast_client::RequestLimits::default();
    /// limits.transaction_operations = Some(4_096);
    /// let cluster = client.cluster().request_limits(limits);
    /// cluster.alter_keyspace_with("etcd", Default::default()).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn request_limits(mut self, limits: RequestLimits) -> Self {
        self.request_limits = limits;
        self
    }

    /// Bootstraps a cluster from the empty nodes at `peer_addresses`.
    ///
    /// The request goes to the client's first endpoint. If `peer_addresses` is empty, the cluster
    /// consists of that node alone. A `replication_factor` of 0 means 3, or less if there are fewer
    /// nodes.
    ///
    /// The keyspace `default` starts with one range that splits automatically, unless
    /// [`Cluster::splits`] says otherwise. If a node runs a version without splits, it gets 8
    /// ranges that never split, which [`KeyspaceDescriptor::splits`] shows.
    ///
    /// # Errors
    /// * [`Error::FailedPrecondition`] if one of the nodes already belongs to a cluster.
    /// * [`Error::Unknown`] if the outcome is unknown. Call this method again: if the cluster was
    ///   bootstrapped with the same nodes, [`Founded::already`] is set.
    pub async fn init(
        &self,
        peer_addresses: &[String],
        replication_factor: u32,
    ) -> Result<Founded, Error> {
        let peer_addresses = peer_addresses.to_vec();
        let splits = v1::Splits::from(self.splitting.splits.unwrap_or(Splits::Auto)).into();
        let request = v1::InitRequest { peer_addresses, replication_factor, splits };
        let seed = self.client.inner.cache.pool.first_seed().cloned();
        let seed = seed.ok_or(Error::Closed)?;
        let kind = Kind::Deduplicated;
        let response = self.ask(&seed, &method::CLUSTER_INIT, &request, kind).await?;
        let cluster = ClusterId::from_bytes(&response.cluster_id)
            .ok_or_else(|| unreadable("cluster id is not 16 bytes long"))?;
        Ok(Founded { cluster, already: response.already })
    }

    /// Fetches the current cluster map.
    ///
    /// # Errors
    /// * [`Error::Unavailable`] if no node responded.
    /// * [`Error::FailedPrecondition`] if the cluster has not been bootstrapped.
    pub async fn map(&self) -> Result<ClusterMap, Error> {
        let cache = &self.client.inner.cache;
        cache.refresh(cache.version(), self.client.limit().deadline).await?;
        Ok(self.client.map())
    }

    /// Returns the status of the node whose client port is at `address`.
    ///
    /// # Errors
    /// Returns [`Error::Deadline`] if the node did not respond.
    pub async fn status_at(&self, address: &str) -> Result<NodeStatus, Error> {
        let connection = self.client.inner.cache.pool.get(address);
        let request = v1::StatusRequest::default();
        let kind = Kind::Read;
        let response = self.ask(&connection, &method::CLUSTER_STATUS, &request, kind).await?;
        Ok(response.into())
    }

    /// Requests the status of every node in parallel, and returns one result per node. The deadline
    /// of these requests starts once the cluster map has been fetched.
    ///
    /// A node that does not respond at its advertised address is looked for behind the endpoints.
    ///
    /// # Errors
    /// See [`Cluster::map`].
    pub async fn statuses(&self) -> Result<Vec<(NodeId, Result<NodeStatus, Error>)>, Error> {
        let map = self.map().await?;
        let tries = TRIES_PER_NODE * map.nodes.len();
        let ask = |(id, address): (NodeId, String)| async move {
            let advertised = pin!(self.status_of(id, &address));
            let forwarded = pin!(self.status_behind_endpoints(id, tries));
            let status = match select(advertised, forwarded).await {
                Either::Left((Ok(status), _)) | Either::Right((Some(status), _)) => Ok(status),
                Either::Left((Err(error), forwarded)) => forwarded.await.ok_or(error),
                Either::Right((None, advertised)) => advertised.await,
            };
            (id, status)
        };
        let nodes = map.nodes.values().map(|node| (node.id, node.client_address.clone()));
        Ok(futures_util::future::join_all(nodes.map(ask)).await)
    }

    /// Returns the status of the node `id`, which advertises `address`.
    async fn status_of(&self, id: NodeId, address: &str) -> Result<NodeStatus, Error> {
        self.status_at(address).await.and_then(|status| match status.node {
            // It may have lost its data, and joined as a new node.
            other if other.0 != 0 && other != id => {
                Err(Error::Unavailable(format!("{address} belongs to node {}", other.0)))
            }
            _ => Ok(status),
        })
    }

    /// After a pause, asks the endpoints to get the status of the node `id`. Nodes of version 0.1.0
    /// send their own, so an endpoint that may be a load balancer is asked up to `tries` times.
    async fn status_behind_endpoints(&self, id: NodeId, tries: usize) -> Option<NodeStatus> {
        let inner = &self.client.inner;
        let deadline = self.client.limit().deadline;
        sleep(NODE_PAUSE.min(deadline.remaining() / 4)).await;
        let mut searches = FuturesUnordered::new();
        for seed in inner.cache.pool.seeds() {
            let tries = if seed.is_of_one_node() { 1 } else { tries.min(TRIES_MAX) };
            searches.push(async move {
                for _ in 0..tries {
                    let path = method::CLUSTER_STATUS.path;
                    let request = v1::StatusRequest { node_id: id.0 };
                    let asked = seed.unary(path, &request, deadline.remaining());
                    let status: v1::StatusResponse = asked.await.ok()?;
                    if status.node_id == id.0 {
                        return Some(NodeStatus::from(status));
                    }
                    seed.reconnect();
                    sleep(inner.jitter(TRY_PAUSE)).await;
                }
                None
            });
        }
        while let Some(found) = searches.next().await {
            if found.is_some() {
                return found;
            }
        }
        None
    }

    /// Creates a keyspace, and waits until all its ranges are available.
    ///
    /// `ranges` is a power of two from 1 to 256, or 0 for one range that splits automatically (see
    /// [`Cluster::splits`]). A `replication_factor` of 0 means the cluster's default. If `history`
    /// is `None`, old versions are retained for 10 minutes.
    ///
    /// # Errors
    /// * [`Error::AlreadyExists`] if the name is in use.
    /// * [`Error::Invalid`] if the name or a setting is invalid.
    /// * [`Error::Unimplemented`] if the keyspace was created by a node of an older version, which
    ///   has ignored [`Cluster::splits`] or [`Cluster::range_bytes`].
    /// * [`Error::Unknown`] if the keyspace may have been created. Check the cluster map.
    pub async fn create_keyspace(
        &self,
        name: &str,
        ranges: u32,
        replication_factor: u32,
        history: Option<History>,
    ) -> Result<KeyspaceDescriptor, Error> {
        let options =
            KeyspaceOptions { ranges, replication_factor, history, ..KeyspaceOptions::default() };
        self.create_keyspace_with(name, options).await
    }

    /// Creates a keyspace with `options`, and waits until all its ranges are available.
    ///
    /// # Errors
    /// See [`Cluster::create_keyspace`].
    pub async fn create_keyspace_with(
        &self,
        name: &str,
        options: KeyspaceOptions,
    ) -> Result<KeyspaceDescriptor, Error> {
        let chosen = self.splitting.splits;
        let preferred = (options.ranges == 0).then_some(Splits::Auto);
        let request = v1::CreateKeyspaceRequest {
            owner: String::new(),
            name: name.to_owned(),
            ranges: options.ranges,
            replication_factor: options.replication_factor,
            history: options.history.map(Into::into),
            compaction: v1::Compaction::from(options.compaction).into(),
            kind: v1::KeyspaceKind::from(options.kind).into(),
            quota_bytes: self.quota_bytes,
            limits: v1::KeyspaceLimits::from(self.limits).with_request_limits(self.request_limits),
            suspended: false,
            splits: chosen.or(preferred).map_or(v1::Splits::Unspecified, Into::into).into(),
            range_bytes: self.splitting.range_bytes.unwrap_or_default(),
            splits_optional: chosen.is_none() && preferred.is_some(),
        };
        let response = self.change(&method::KEYSPACE_CREATE, &request, Kind::Once).await?;
        self.splitting.confirm(self.descriptor(response.keyspace, "created")?, "created")
    }

    /// Changes how long a keyspace retains old versions.
    ///
    /// # Errors
    /// * [`Error::UnknownKeyspace`] if the keyspace does not exist.
    /// * [`Error::Unknown`] if the change may have been applied.
    pub async fn alter_keyspace(
        &self,
        name: &str,
        history: History,
    ) -> Result<KeyspaceDescriptor, Error> {
        let history = Some(history);
        self.alter_keyspace_with(name, KeyspaceChanges { history, ..<_>::default() }).await
    }

    /// Applies `changes` to the settings of a keyspace.
    ///
    /// # Errors
    /// Returns the errors of [`Cluster::alter_keyspace`], or [`Error::Invalid`] if `changes` and
    /// [`Cluster::request_limits`] are empty.
    pub async fn alter_keyspace_with(
        &self,
        name: &str,
        changes: KeyspaceChanges,
    ) -> Result<KeyspaceDescriptor, Error> {
        self.alter_keyspace_with_splits(name, changes, SplitChanges::default()).await
    }

    /// Drops a keyspace and all its data, and waits until none of its ranges can serve requests.
    /// This requires a majority of the replicas of every range.
    ///
    /// # Errors
    /// * [`Error::UnknownKeyspace`] if the keyspace does not exist.
    /// * [`Error::Unknown`] if the drop may have started. It then continues in the background, and
    ///   calling this method again waits for it.
    pub async fn drop_keyspace(&self, name: &str) -> Result<(), Error> {
        let request = v1::DropKeyspaceRequest { name: name.to_owned(), force: false, id: 0 };
        self.change(&method::KEYSPACE_DROP, &request, Kind::Once).await.map(|_| ())
    }

    /// Drops a keyspace even if a range has lost its majority.
    ///
    /// Use this only if the nodes of that range are permanently lost. Nodes that are merely
    /// partitioned keep serving the old keyspace, and acknowledge writes that are later lost.
    ///
    /// # Errors
    /// See [`Cluster::drop_keyspace`].
    pub async fn force_drop_keyspace(&self, name: &str) -> Result<(), Error> {
        let request = v1::DropKeyspaceRequest { name: name.to_owned(), force: true, id: 0 };
        self.change(&method::KEYSPACE_DROP, &request, Kind::Once).await.map(|_| ())
    }

    /// Returns all keyspaces, sorted by name.
    ///
    /// # Errors
    /// See [`Cluster::map`].
    pub async fn keyspaces(&self) -> Result<Vec<KeyspaceDescriptor>, Error> {
        Ok(self.map().await?.keyspaces.into_values().collect())
    }

    /// Converts the keyspace of a response, which must have the limits that were asked for.
    fn descriptor(
        &self,
        keyspace: Option<v1::Keyspace>,
        done: &str,
    ) -> Result<KeyspaceDescriptor, Error> {
        let limits = keyspace.as_ref().map(v1::Keyspace::request_limits).unwrap_or_default();
        let keyspace = descriptor(keyspace)?;
        if limits.changed_by(self.request_limits) != limits {
            return Err(Error::Unimplemented(format!(
                "keyspace {:?} was {done}, but its limits for transactions, deletions, watches or \
                 retained bytes were ignored; upgrade the cluster, and then alter the keyspace",
                keyspace.name
            )));
        }
        Ok(keyspace)
    }

    fn change_limit(&self) -> Limit {
        Limit::after(self.patience.unwrap_or(self.client.deadline.max(CHANGE_TIMEOUT)))
    }

    async fn change<Q: Message, S: ResponseMessage>(
        &self,
        method: &Method<Q, S>,
        request: &Q,
        kind: Kind,
    ) -> Result<S, Error> {
        let plan = Plan {
            target: Target::Anyone,
            prefer: Prefer::Leader,
            kind,
            limit: self.change_limit(),
            waits: false,
        };
        let response = self.client.inner.call(method, request, plan).await;
        let response = response.map_err(|ended| ended.error)?;
        // The next call is likely to need the change. If this fails, that call fetches the map.
        let cache = &self.client.inner.cache;
        let _ = cache.refresh(cache.version(), plan.limit.deadline).await;
        Ok(response)
    }

    /// Sends a request to one node, and retries while the node is unreachable or not ready.
    async fn ask<Q: Message, S: ResponseMessage>(
        &self,
        node: &Connection,
        method: &Method<Q, S>,
        request: &Q,
        kind: Kind,
    ) -> Result<S, Error> {
        let limit = if kind == Kind::Read { self.client.limit() } else { self.change_limit() };
        loop {
            let failure = match node.unary(method.path, request, limit.deadline.remaining()).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            let (error, may_retry) = judge(&failure, kind);
            if !may_retry || limit.deadline.remaining() <= NODE_PAUSE {
                return Err(match error {
                    Error::Unavailable(last) => Error::Deadline { deadline: limit.total, last },
                    error => error,
                });
            }
            sleep(NODE_PAUSE).await;
        }
    }
}

/// Returns the error of a failed call to one node, and whether the call may be repeated.
fn judge(failure: &Failure, kind: Kind) -> (Error, bool) {
    match failure {
        Failure::NotSent(why) => (Error::Unavailable(why.clone()), true),
        Failure::Broken(_) | Failure::TimedOut if kind != Kind::Read => {
            (Error::Unknown(failure.to_string()), false)
        }
        Failure::Broken(_) | Failure::TimedOut => (Error::Unavailable(failure.to_string()), true),
        Failure::Status(status) => match holdfast_wire::error_info(status) {
            Some(info) => (error_of_info(&info), info.code() == ErrorCode::NotReady),
            None => match error_of_status(status) {
                error if kind != Kind::Read && is_open(&error) => (as_unknown(&error), false),
                error => (error, false),
            },
        },
    }
}

fn descriptor(keyspace: Option<v1::Keyspace>) -> Result<KeyspaceDescriptor, Error> {
    let keyspace = keyspace.ok_or_else(|| unreadable("no keyspace"))?;
    KeyspaceDescriptor::try_from(keyspace).map_err(unreadable)
}

/// Returns the error of a change whose response cannot be understood, although it reports success.
fn unreadable(problem: impl std::fmt::Display) -> Error {
    Error::Unknown(format!("malformed answer: {problem}"))
}

impl From<v1::StatusResponse> for NodeStatus {
    fn from(status: v1::StatusResponse) -> Self {
        Self {
            node: NodeId(status.node_id),
            cluster: ClusterId::from_bytes(&status.cluster_id).unwrap_or_default(),
            version: status.version,
            state: status.state,
            replicas: status.replicas.into_iter().map(ReplicaStatus::from).collect(),
            uptime: Duration::from_millis(status.uptime_ms),
            connected: status.connected_node_ids.into_iter().map(NodeId).collect(),
            disk_full: status.disk_full,
            format_version: status.format_version,
        }
    }
}

impl From<v1::ReplicaStatus> for ReplicaStatus {
    fn from(replica: v1::ReplicaStatus) -> Self {
        Self {
            range: RangeId(replica.range_id),
            keyspace: replica.keyspace,
            role: replica.role,
            term: replica.term,
            leader: (replica.leader_node_id != 0).then_some(NodeId(replica.leader_node_id)),
            last_log_index: replica.last_log_index,
            committed_index: replica.committed_index,
            applied_index: replica.applied_index,
            durable_index: replica.durable_index,
            revision: replica.revision,
            clock_ms: replica.clock_ms,
            data_bytes: replica.data_bytes,
            fully_replicated: replica.fully_replicated,
            failure: replica.failure,
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn a_change_that_a_proxy_gives_up_is_not_reported_as_undone() {
        let statuses = [
            Status::unavailable("upstream connect error"),
            Status::resource_exhausted("too many requests"),
            Status::internal("reset"),
        ];
        for status in statuses {
            let failure = Failure::Status(status);
            let (error, may_retry) = judge(&failure, Kind::Deduplicated);
            assert!(error.is_unknown() && !may_retry, "{error}");
            assert!(!judge(&failure, Kind::Read).0.is_unknown(), "a read changes nothing");
        }
        let refused = Failure::Status(Status::permission_denied("no"));
        assert!(!judge(&refused, Kind::Deduplicated).0.is_unknown());
    }

    #[test]
    fn a_change_with_a_malformed_response_has_an_unknown_outcome() {
        assert!(descriptor(None).unwrap_err().is_unknown());
    }
}
