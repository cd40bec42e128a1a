//! Read-only administrative requests: the cluster map, node status, moves, hot keys and hashes.
//!
//! Each response is filtered to the keyspaces that the caller may know of. The *cluster map* lists
//! all nodes, keyspaces and ranges (shards), and range 0 stores it. `Access::Observe` is the
//! permission to inspect the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::ready;
use futures_util::{Stream, StreamExt, TryFutureExt, stream};
use holdfast_model::{ClusterMap, NodeId, RangeId};
use holdfast_wire::v1;

use super::AdminService;
use crate::auth::{Access, Identity};
use crate::disk::ReadKind;
use crate::local::{Leadership, leader_lost};
use crate::map_feed::MapUpdate;
use crate::types::{ApiError, ApiStream, CallContext, RequiredRole};

impl AdminService {
    /// Returns this node's copy of the map, which may lag.
    pub(crate) fn map(&self, call: &CallContext) -> Result<Arc<ClusterMap>, ApiError> {
        let map = self.map_for(&call.identity, self.topology.map.load())?;
        if map.cluster.0 == 0 {
            // Cluster ID 0 means not bootstrapped. This check reports what the node is waiting for.
            self.topology.local.check_serving()?;
            return Err(ApiError::NotReady("this node does not belong to a cluster yet".into()));
        }
        Ok(map)
    }

    /// Returns the map with every change that was acknowledged before the request.
    pub(crate) async fn current_map(
        &self,
        call: &CallContext,
    ) -> Result<Arc<ClusterMap>, ApiError> {
        // A caller that may not see the map must not cause a read of range 0.
        self.map(call)?;
        self.cluster.catch_up(call).await?;
        self.map(call)
    }

    /// Returns `map` with only the keyspaces that a caller may know of. Such a map is *partial*.
    fn map_for(&self, who: &Identity, map: Arc<ClusterMap>) -> Result<Arc<ClusterMap>, ApiError> {
        self.authorizer.authorize(who, Access::Observe)?;
        if !map.is_partial
            && map.keyspaces.keys().all(|name| self.authorizer.may_see_keyspace(who, name))
        {
            return Ok(map);
        }
        let mut part = Arc::unwrap_or_clone(map);
        part.retain_keyspaces(|keyspace| self.authorizer.may_see_keyspace(who, &keyspace.name));
        Ok(Arc::new(part))
    }

    /// Streams the map, and then each change: as a difference if `with_differences`, or else whole.
    pub(crate) fn watch_map(
        self: &Arc<Self>,
        call: &CallContext,
        with_differences: bool,
    ) -> ApiStream<MapUpdate> {
        // The subscription yields the whole map and then its changes. It restarts when the roles
        // change, since the caller may then see other keyspaces.
        let sources =
            (self.topology.map.subscribe(with_differences), self.authorizer.roles.changes());
        let updates = stream::unfold(sources, |(mut subscription, mut roles)| async move {
            let update = loop {
                tokio::select! {
                    biased;
                    Ok(()) = roles.changed() => subscription.restart(),
                    update = subscription.next() => break update?,
                }
            };
            Some((update, (subscription, roles)))
        });
        let service = self.clone();
        let who = call.identity.clone();
        let mut is_partial = false;
        let maps = updates.map(move |MapUpdate { mut map, is_difference }| {
            if is_difference {
                // A partial map also hides the ranges of keyspaces that are still being created.
                Arc::make_mut(&mut map).is_partial = is_partial;
            }
            let map = service.map_for(&who, map)?;
            is_partial = map.is_partial;
            Ok(MapUpdate { map, is_difference })
        });
        let maps = without_repetitions(maps);
        // The stream fails once the local replica of range 0 has lost its leader. Otherwise a node
        // that is cut off would show an old map forever.
        let Some(replica) = self.topology.local_voter(RangeId(0)) else {
            return until_error(maps).boxed();
        };
        let mut leadership = Leadership::of(&replica);
        let lost = async move { leadership.lost().await };
        let end = stream::iter([Err(leader_lost(RangeId(0)))]);
        until_error(maps.take_until(lost).chain(end)).boxed()
    }

    /// Returns the state of this node, its replicas and the peers that it reaches.
    pub(crate) fn status(&self, call: &CallContext) -> Result<v1::StatusResponse, ApiError> {
        self.authorizer.authorize(&call.identity, Access::Observe)?;
        Ok(self.status_for(&call.identity, self.known_status()))
    }

    /// Fetches the status of `node` over the peer port; 0 stands for this node.
    pub(crate) async fn status_of(
        &self,
        call: &CallContext,
        node: NodeId,
    ) -> Result<v1::StatusResponse, ApiError> {
        if node == NodeId(0) || node == self.topology.local.node() {
            return self.status(call);
        }
        self.authorizer.authorize(&call.identity, Access::Observe)?;
        Ok(self.status_for(&call.identity, self.cluster.peer_status(call, node).await?))
    }

    /// Returns the part of a status that a caller may know of.
    fn status_for(&self, who: &Identity, mut status: v1::StatusResponse) -> v1::StatusResponse {
        status.replicas.retain(|replica| self.authorizer.may_see_keyspace(who, &replica.keyspace));
        // `waits` lists the ranges that cannot yet split, or gain or lose replicas.
        status.waits.retain(|wait| {
            self.topology
                .keyspace_of_range(RangeId(wait.range_id))
                .is_none_or(|name| self.authorizer.may_see_keyspace(who, &name))
        });
        if let Some(leadership) = &mut status.leadership {
            // *Pinned* ranges are those that the node leads because of a manual transfer.
            let is_shown = |id: &u64| status.replicas.iter().any(|shown| shown.range_id == *id);
            leadership.pinned_range_ids.retain(is_shown);
        }
        for port in &mut status.etcd_ports {
            if !self.authorizer.may_see_keyspace(who, &port.keyspace) {
                port.keyspace.clear();
            }
        }
        status
    }

    /// Returns the unfiltered status of this node, without a permission check.
    pub(crate) fn known_status(&self) -> v1::StatusResponse {
        // The node's disk usage, and its counters since it started.
        let figures = self.observer.figures();
        let ports = self.topology.local.ports(self.topology.local.node()).into_iter().flatten();
        let ports =
            ports.map(|port| v1::EtcdPort { address: port.address, keyspace: port.keyspace });
        v1::StatusResponse { figures, etcd_ports: ports.collect(), ..self.cluster.status() }
    }

    /// Serves [`crate::api::Gateway::moves`].
    pub(crate) fn moves(&self, call: &CallContext) -> Result<v1::MovesResponse, ApiError> {
        let who = &call.identity;
        self.authorizer.authorize(who, Access::Observe)?;
        let mut moves = self.cluster.moves();
        moves.moves.retain(|one| self.authorizer.may_see_keyspace(who, &one.keyspace));
        moves.splits.retain(|one| self.authorizer.may_see_keyspace(who, &one.keyspace));
        moves.cancelled.retain(|one| {
            one.planned
                .as_ref()
                .is_some_and(|one| self.authorizer.may_see_keyspace(who, &one.keyspace))
        });
        Ok(moves)
    }

    /// Serves [`crate::api::Gateway::hot_keys`].
    pub(crate) fn hot_keys(
        &self,
        call: &CallContext,
        request: v1::HotKeysRequest,
    ) -> Result<v1::HotKeysResponse, ApiError> {
        self.topology.local.check_serving()?;
        self.allow_admin_read(call, "hot_keys")?;
        Ok(self.hot_keys_for(call, request.history))
    }

    /// Returns the hot keys of this node, except those of keyspaces with users that the caller does
    /// not administer. `with_history` adds the request counts of the last hour.
    fn hot_keys_for(&self, call: &CallContext, with_history: bool) -> v1::HotKeysResponse {
        let v1::HotKeysResponse { mut keys, ranges, minutes, .. } =
            self.hot_keys.report(with_history);
        let map = self.topology.map.peek();
        let mut withheld = BTreeSet::new();
        keys.retain_mut(|key| {
            let range = RangeId(key.range_id);
            // A replica knows the users. If there is none, the range has left this node.
            let found = map.keyspace_of_range(range).zip(self.topology.local.replica(range));
            let Some((keyspace, replica)) = found else { return false };
            key.keyspace.clone_from(&keyspace.name);
            let role =
                self.authorizer.allow_role(&replica, &call.identity, RequiredRole::Administrator);
            if role.is_err() {
                withheld.insert(keyspace.name.clone());
            }
            role.is_ok()
        });
        v1::HotKeysResponse {
            node_id: self.topology.local.node().0,
            keys,
            ranges,
            withheld_keyspaces: withheld.into_iter().collect(),
            minutes,
            keyspaces: self.meter.report(),
            usage: Some(self.meter.usage()),
        }
    }

    /// Serves [`crate::api::Gateway::state_hash`].
    pub(crate) async fn state_hash(
        &self,
        call: &CallContext,
        request: v1::StateHashRequest,
    ) -> Result<v1::StateHashResponse, ApiError> {
        self.topology.local.check_serving()?;
        let range = RangeId(request.range_id);
        self.authorizer.allow_range(call, range)?;
        let Some(replica) = self.topology.local.replica(range) else {
            // Only administrators of its keyspace may learn that the range exists.
            self.administer_range(call, range).await?;
            let text = format!("this node has no replica of range {}", range.0);
            return Err(ApiError::NotHere(text));
        };
        self.authorizer.allow_role(&replica, &call.identity, RequiredRole::Administrator)?;
        if let Some(keyspace) = self.topology.keyspace_of_range(range) {
            self.admission.account(&keyspace).enter();
        }
        let hash = move |reader: &holdfast_kv::Reader| {
            let before = reader.point().index;
            let hash = reader.state_hash()?;
            Ok((reader.point().index == before).then_some((before.0, hash)))
        };
        let reader = replica.reader();
        let hash = self.disk.read_disk(ReadKind::FullScan, call.deadline, reader, hash).await?;
        let (applied_index, hash) = hash.ok_or(ApiError::StateChanged { range: range.0 })?;
        let replica_id = replica.options().replica.0;
        Ok(v1::StateHashResponse { replica_id, applied_index, hash })
    }

    /// Serves [`crate::api::Gateway::check`].
    pub(crate) fn check(
        self: &Arc<Self>,
        call: &CallContext,
        range: RangeId,
    ) -> ApiStream<v1::CheckResponse> {
        let service = self.clone();
        let call = call.clone();
        let begun = async move {
            service.topology.local.check_serving()?;
            service.administer_range(&call, range).await?;
            if !service.topology.map.peek().ranges.contains_key(&range) {
                return Err(ApiError::Invalid(format!("range {} does not exist", range.0)));
            }
            let replica = service.topology.local.replica(range);
            if !replica.as_ref().is_some_and(|replica| replica.is_leader()) {
                let leader = replica.and_then(|replica| replica.leader().leader);
                let leader = leader.map(|(_, node)| node);
                let published = || service.topology.map.peek().ranges.get(&range)?.leader;
                return Err(service.topology.not_leader(range, leader.or_else(published)));
            }
            let parts = service.cluster.check(range);
            Ok(until_error(parts.map(move |part| {
                let mut part = service.authorizer.allow_range(&call, range).and(part)?;
                for difference in part.result.iter_mut().flat_map(|all| &mut all.differences) {
                    service.withhold_records(&call.identity, range, difference);
                }
                Ok(part)
            })))
        };
        begun.try_flatten_stream().boxed()
    }

    /// Removes the records that `who` may not read, and notes that the list is incomplete.
    fn withhold_records(&self, who: &Identity, range: RangeId, difference: &mut v1::Difference) {
        // Only administrators of the cluster can check the system range. Its keys name the nodes,
        // keyspaces and users that they can list anyway.
        if range == RangeId(0) {
            return;
        }
        let replica = self.topology.local.replica(range);
        let found = difference.records.len();
        difference.records.retain(|record| {
            replica.as_ref().is_some_and(|at| self.authorizer.allow_record(at, who, record).is_ok())
        });
        let withheld = found - difference.records.len();
        if withheld > 0 {
            let why = match replica {
                Some(_) => "you have no permission to read them",
                None => "the node can no longer check your permissions",
            };
            let separator = if difference.records_obstacle.is_empty() { "" } else { "; " };
            difference.records_obstacle +=
                &format!("{separator}{withheld} of {found} records are withheld because {why}");
            difference.records_complete = false;
        }
    }
}

/// Ends a stream after its first error.
pub(super) fn until_error<T>(
    items: impl Stream<Item = Result<T, ApiError>>,
) -> impl Stream<Item = Result<T, ApiError>> {
    let ending = items.flat_map(|item| {
        let end = item.is_err().then_some(None);
        stream::iter([Some(item)].into_iter().chain(end))
    });
    ending.take_while(|item| ready(item.is_some())).filter_map(ready)
}

/// Leaves out updates that show nothing new.
fn without_repetitions(
    updates: impl Stream<Item = Result<MapUpdate, ApiError>>,
) -> impl Stream<Item = Result<MapUpdate, ApiError>> {
    let mut last: Option<MapUpdate> = None;
    updates.filter(move |update| {
        let Ok(update) = update else { return ready(true) };
        let is_empty =
            update.map.cluster.0 == 0 || update.is_difference && update.map.ranges.is_empty();
        ready(!is_empty && last.replace(update.clone()).as_ref() != Some(update))
    })
}
