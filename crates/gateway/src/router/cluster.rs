//! Calls about the cluster: checks permissions, names and numbers, then calls `cluster`.

use std::sync::Arc;

use futures_util::future::ready;
use futures_util::{Stream, StreamExt, TryFutureExt, stream};
use holdfast_model::{
    ClusterMap, DEFAULT_KEYSPACE, ETCD_KEYSPACE, KeyspaceKind, RangeId, SYSTEM_KEYSPACE, limits,
};
use holdfast_wire::v1;
use tokio_stream::wrappers::WatchStream;

use super::Gateway;
use super::disk::Effort;
use super::recorded::{Recorded, done};
use super::watch::{Leadership, no_leader};
use crate::api::{APPLIED_MEANWHILE, ApiError, Call, Cluster, Items, Reply, RequiredRole};
use crate::audit::{Class, Steps};
use crate::auth::{Access, Identity, Keys, Verb};
use crate::limits::at_most;

/// Maximum number of nodes a cluster is founded with.
const FOUNDING_NODES_MAX: usize = 64;
/// Maximum number of replicas of a range.
const REPLICATION_FACTOR_MAX: u32 = 9;

impl Gateway {
    /// Allows changes to the cluster as a whole.
    pub(super) fn administer(&self, call: &Call) -> Result<(), ApiError> {
        self.permit(&call.identity, Access::Administer)
    }

    /// Allows a look at what only administrators may see. Refusals are recorded.
    pub(super) fn administer_look(
        &self,
        call: &Call,
        method: &'static str,
    ) -> Result<(), ApiError> {
        self.looked(call, method, self.administer(call))
    }

    /// Returns the verdict on such a look, after recording a refusal.
    pub(super) fn looked(
        &self,
        call: &Call,
        method: &'static str,
        allowed: Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        let steps = || Steps::Whole(Class::Check, method, String::new());
        self.record(call, self.audited(call, None, steps), &allowed);
        allowed
    }

    /// Allows changes to a whole keyspace to its administrators by the rules of the cluster, and to
    /// those among the users that an etcd keyspace has itself. Without users, every caller is one.
    ///
    /// The leader knows the users of a keyspace. If there is no leader, any replica is asked, so
    /// that a keyspace without a quorum can still be dropped.
    async fn administer_keyspace(&self, call: &Call, keyspace: &str) -> Result<(), ApiError> {
        let access = Access::In { keyspace, verb: Verb::Admin, keys: Keys::None };
        match self.permit(&call.identity, access) {
            Ok(()) if call.identity.is_system() || self.parts.roles.are_enabled() => return Ok(()),
            Err(error) if !error.is_about_caller() || !self.is_etcd(keyspace) => return Err(error),
            _ => {}
        }
        self.enter(call, keyspace).await?;
        match self.is_etcd(keyspace) {
            true => self.require_now(call, keyspace, RequiredRole::Administrator).await,
            false => Ok(()),
        }
    }

    /// Does the same for the keyspace that a range belongs to. Range 0, and a range that does not
    /// exist, belong to the cluster.
    async fn administer_range(&self, call: &Call, range: RangeId) -> Result<(), ApiError> {
        match self.keyspace_of_range(range).filter(|keyspace| keyspace != SYSTEM_KEYSPACE) {
            Some(keyspace) => self.administer_keyspace(call, &keyspace).await,
            None => self.administer(call),
        }
    }

    /// Does the same by the rules of the cluster alone, which takes no time.
    fn allow_range(&self, call: &Call, range: RangeId) -> Result<(), ApiError> {
        match self.keyspace_of_range(range).filter(|keyspace| keyspace != SYSTEM_KEYSPACE) {
            Some(keyspace) => self.allow(call, Verb::Admin, &keyspace, Keys::None),
            None => self.administer(call),
        }
    }

    /// Whether a caller may know of a keyspace: whether it may do anything there.
    fn sees(&self, who: &Identity, keyspace: &str) -> bool {
        let access = Access::In { keyspace, verb: Verb::Any, keys: Keys::None };
        keyspace == SYSTEM_KEYSPACE || self.permit(who, access).is_ok()
    }

    /// Returns the map with the keyspaces that a caller may know of.
    fn map_for(&self, who: &Identity) -> Result<Arc<ClusterMap>, ApiError> {
        self.permit(who, Access::Observe)?;
        let map = self.parts.map.load();
        if map.keyspaces.keys().all(|name| self.sees(who, name)) {
            return Ok(map);
        }
        let mut part = ClusterMap::clone(&map);
        part.retain_keyspaces(|keyspace| self.sees(who, &keyspace.name));
        Ok(Arc::new(part))
    }

    /// The kind of a keyspace; `None` if the caller may not know of it, or this node does not.
    pub fn kind_for(&self, call: &Call, keyspace: &str) -> Option<KeyspaceKind> {
        let kind = self.kind_of(keyspace).ok()?;
        self.sees(&call.identity, keyspace).then_some(kind)
    }

    /// This node's copy of the map, for adapters that answer from it.
    pub fn known_map(&self) -> Arc<ClusterMap> {
        self.parts.map.load()
    }

    /// The state of this node, for adapters that answer from it.
    pub fn known_status(&self) -> v1::StatusResponse {
        let figures = self.parts.observer.figures();
        v1::StatusResponse { figures, ..self.parts.admin.status() }
    }
}

impl Cluster for Gateway {
    fn init<'a>(&'a self, call: &'a Call, request: v1::InitRequest) -> Reply<'a, v1::InitResponse> {
        let noted = self.note_cluster(call, "init", "");
        async move {
            self.administer(call)?;
            at_most("founding nodes", FOUNDING_NODES_MAX, request.peer_addresses.len())?;
            replication_factor(request.replication_factor)?;
            self.parts.admin.init(call, request).await
        }
        .recorded(noted, done)
    }

    fn map(&self, call: &Call) -> Result<Arc<ClusterMap>, ApiError> {
        let map = self.map_for(&call.identity)?;
        if map.cluster.0 == 0 {
            let text = "this node does not belong to a cluster yet (`holdfast cluster init`)";
            return Err(ApiError::NotReady(text.into()));
        }
        Ok(map)
    }

    fn watch_map(&self, call: &Call) -> Items<Arc<ClusterMap>> {
        let changes = stream::select(
            stream::unfold(self.parts.map.pace(), |mut pace| async move {
                pace.next().await.then_some(((), pace))
            }),
            WatchStream::from_changes(self.parts.roles.changes()).map(|_| ()),
        );
        let gateway = self.clone();
        let who = call.identity.clone();
        let maps = changes.map(move |()| gateway.map_for(&who));
        let maps = maps.filter(|map| ready(!map.as_ref().is_ok_and(|map| map.cluster.0 == 0)));
        let maps = without_repetitions(maps);
        // If this node is cut off from range 0, the stream must not go on with an old map forever.
        let Some(replica) = self.voter(RangeId(0)) else { return until_error(maps).boxed() };
        let mut leadership = Leadership::of(&replica);
        let lost = async move { leadership.lost().await };
        let end = stream::iter([Err(no_leader(RangeId(0)))]);
        until_error(maps.take_until(lost).chain(end)).boxed()
    }

    fn status(&self, call: &Call) -> Result<v1::StatusResponse, ApiError> {
        let who = &call.identity;
        self.permit(who, Access::Observe)?;
        let mut status = self.known_status();
        status.replicas.retain(|replica| self.sees(who, &replica.keyspace));
        status.waits.retain(|wait| {
            self.keyspace_of_range(RangeId(wait.range_id)).is_none_or(|name| self.sees(who, &name))
        });
        Ok(status)
    }

    fn state_hash<'a>(
        &'a self,
        call: &'a Call,
        request: v1::StateHashRequest,
    ) -> Reply<'a, v1::StateHashResponse> {
        let noted =
            self.note_cluster(call, "state_hash", format_args!("range {}", request.range_id));
        async move {
            self.parts.local.admit()?;
            let range = RangeId(request.range_id);
            self.allow_range(call, range)?;
            let Some(replica) = self.parts.local.replica(range) else {
                // Only administrators of its keyspace may learn that the range exists.
                self.administer_range(call, range).await?;
                let text = format!("this node has no replica of range {}", range.0);
                return Err(ApiError::NotHere(text));
            };
            self.allow_role(&replica, &call.identity, RequiredRole::Administrator)?;
            let hash = |reader: &holdfast_kv::Reader| {
                let before = reader.point().index;
                let hash = reader.state_hash()?;
                Ok((reader.point().index == before).then_some((before.0, hash)))
            };
            let reader = replica.reader();
            let hash = self.read_disk(Effort::Everything, call.deadline, reader, hash).await?;
            let (applied_index, hash) = hash.ok_or_else(|| {
                ApiError::NotReady(format!("range {} {APPLIED_MEANWHILE}", range.0))
            })?;
            let replica_id = replica.options().replica.0;
            Ok(v1::StateHashResponse { replica_id, applied_index, hash })
        }
        .recorded(noted, done)
    }

    fn transfer_leader<'a>(
        &'a self,
        call: &'a Call,
        request: v1::TransferLeaderRequest,
    ) -> Reply<'a, v1::TransferLeaderResponse> {
        let noted =
            self.note_cluster(call, "transfer_leader", format_args!("range {}", request.range_id));
        async move {
            self.parts.local.admit()?;
            self.administer_range(call, RangeId(request.range_id)).await?;
            self.parts.admin.transfer_leader(call, request).await
        }
        .recorded(noted, done)
    }

    fn create_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::CreateKeyspaceRequest,
    ) -> Reply<'a, v1::CreateKeyspaceResponse> {
        let noted = self.note_keyspace(call, "create_keyspace", &request.name);
        async move {
            self.parts.local.admit()?;
            own_keyspace(&request.name)?;
            let verb = Verb::Admin;
            let keys = Keys::None;
            self.permit(&call.identity, Access::In { keyspace: &request.name, verb, keys })?;
            ranges(request.ranges)?;
            replication_factor(request.replication_factor)?;
            if let Some(history) = request.history {
                history_of(history)?;
            }
            compaction_of(request.compaction)?;
            kind_of(request.kind, request.ranges)?;
            self.parts.admin.create_keyspace(call, request).await
        }
        .recorded(noted, done)
    }

    fn alter_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::AlterKeyspaceRequest,
    ) -> Reply<'a, v1::AlterKeyspaceResponse> {
        let noted = self.note_keyspace(call, "alter_keyspace", &request.name);
        async move {
            self.parts.local.admit()?;
            own_keyspace(&request.name)?;
            match request.history {
                Some(history) => history_of(history)?,
                None if request.quota_bytes.is_some()
                    || request.replication_factor.is_some()
                    || request.limits.is_some() => {}
                None => {
                    let text = "history, quota_bytes, limits or replication_factor: required";
                    return Err(ApiError::Invalid(text.into()));
                }
            }
            if let Some(factor) = request.replication_factor {
                check_factor(factor)?;
            }
            self.administer_keyspace(call, &request.name).await?;
            self.parts.admin.alter_keyspace(call, request).await
        }
        .recorded(noted, done)
    }

    fn drop_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::DropKeyspaceRequest,
    ) -> Reply<'a, v1::DropKeyspaceResponse> {
        let noted = self.note_keyspace(call, "drop_keyspace", &request.name);
        async move {
            self.parts.local.admit()?;
            own_keyspace(&request.name)?;
            if request.name == DEFAULT_KEYSPACE || request.name == ETCD_KEYSPACE {
                let text = format!("keyspace {:?} always exists", request.name);
                return Err(ApiError::FailedPrecondition(text));
            }
            self.administer_keyspace(call, &request.name).await?;
            self.parts.admin.drop_keyspace(call, request).await
        }
        .recorded(noted, done)
    }

    fn finalize_upgrade<'a>(
        &'a self,
        call: &'a Call,
        request: v1::FinalizeUpgradeRequest,
    ) -> Reply<'a, v1::FinalizeUpgradeResponse> {
        let noted = self.note_cluster(call, "finalize_upgrade", "");
        async move {
            self.parts.local.admit()?;
            self.administer(call)?;
            self.parts.admin.finalize_upgrade(call, request).await
        }
        .recorded(noted, done)
    }

    fn moves(&self, call: &Call) -> Result<v1::MovesResponse, ApiError> {
        let who = &call.identity;
        self.permit(who, Access::Observe)?;
        let mut moves = self.parts.admin.moves();
        moves.moves.retain(|one| self.sees(who, &one.keyspace));
        Ok(moves)
    }

    fn hot_keys(
        &self,
        call: &Call,
        request: v1::HotKeysRequest,
    ) -> Result<v1::HotKeysResponse, ApiError> {
        self.parts.local.admit()?;
        self.administer_look(call, "hot_keys")?;
        Ok(self.hot_keys_for(call, request.history))
    }

    fn check(&self, call: &Call, request: v1::CheckRequest) -> Items<v1::CheckResponse> {
        let target = || format!("range {}", request.range_id);
        let audited = self.audited(call, None, || Steps::Whole(Class::Admin, "check", target()));
        let asked = call;
        let gateway = self.clone();
        let call = call.clone();
        let range = RangeId(request.range_id);
        let begun = async move {
            gateway.parts.local.admit()?;
            gateway.administer_range(&call, range).await?;
            if !gateway.parts.map.peek().ranges.contains_key(&range) {
                return Err(ApiError::Invalid(format!("there is no range {}", range.0)));
            }
            let replica = gateway.parts.local.replica(range);
            if !replica.as_ref().is_some_and(|replica| replica.is_leader()) {
                let leader = replica.and_then(|replica| replica.leader().leader);
                let leader = leader.map(|(_, node)| node);
                let published = || gateway.parts.map.peek().ranges.get(&range)?.leader;
                return Err(gateway.not_leader(range, leader.or_else(published)));
            }
            let parts = gateway.parts.admin.check(range);
            Ok(until_error(parts.map(move |part| gateway.allow_range(&call, range).and(part))))
        };
        self.recorded_items(asked, audited, begun.try_flatten_stream().boxed())
    }

    fn move_replica<'a>(
        &'a self,
        call: &'a Call,
        request: v1::MoveReplicaRequest,
    ) -> Reply<'a, v1::MoveReplicaResponse> {
        let noted =
            self.note_cluster(call, "move_replica", format_args!("range {}", request.range_id));
        async move {
            self.parts.local.admit()?;
            self.administer_range(call, RangeId(request.range_id)).await?;
            node_id(request.from_node_id)?;
            self.parts.admin.move_replica(call, request).await
        }
        .recorded(noted, done)
    }

    fn drain_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::DrainNodeRequest,
    ) -> Reply<'a, v1::DrainNodeResponse> {
        let noted = self.note_cluster(call, "drain_node", format_args!("node {}", request.node_id));
        async move {
            self.parts.local.admit()?;
            self.administer(call)?;
            node_id(request.node_id)?;
            self.parts.admin.drain_node(call, request).await
        }
        .recorded(noted, done)
    }

    fn remove_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::RemoveNodeRequest,
    ) -> Reply<'a, v1::RemoveNodeResponse> {
        let noted =
            self.note_cluster(call, "remove_node", format_args!("node {}", request.node_id));
        async move {
            self.parts.local.admit()?;
            self.administer(call)?;
            node_id(request.node_id)?;
            self.parts.admin.remove_node(call, request).await
        }
        .recorded(noted, done)
    }

    fn maintain_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::MaintainNodeRequest,
    ) -> Reply<'a, v1::MaintainNodeResponse> {
        let noted =
            self.note_cluster(call, "maintain_node", format_args!("node {}", request.node_id));
        async move {
            self.parts.local.admit()?;
            self.administer(call)?;
            node_id(request.node_id)?;
            self.parts.admin.maintain_node(call, request).await
        }
        .recorded(noted, done)
    }
}

/// Ends a stream after its first error.
fn until_error<T>(
    items: impl Stream<Item = Result<T, ApiError>>,
) -> impl Stream<Item = Result<T, ApiError>> {
    let ending = items.flat_map(|item| {
        let end = item.is_err().then_some(None);
        stream::iter([Some(item)].into_iter().chain(end))
    });
    ending.take_while(|item| ready(item.is_some())).filter_map(ready)
}

/// Leaves out maps that show nothing new.
fn without_repetitions(
    maps: impl Stream<Item = Result<Arc<ClusterMap>, ApiError>>,
) -> impl Stream<Item = Result<Arc<ClusterMap>, ApiError>> {
    let mut last: Option<Arc<ClusterMap>> = None;
    maps.filter(move |map| {
        let is_known = map.as_ref().is_ok_and(|map| last.as_ref() == Some(map));
        last = map.as_ref().ok().cloned();
        ready(!is_known)
    })
}

fn own_keyspace(name: &str) -> Result<(), ApiError> {
    if name == SYSTEM_KEYSPACE {
        return Err(ApiError::FailedPrecondition(format!("keyspace {name:?} is reserved")));
    }
    keyspace_name(name)
}

/// 1 … 255 bytes of `[a-z0-9._-]`, not starting with a dot.
pub(super) fn keyspace_name(name: &str) -> Result<(), ApiError> {
    at_most("bytes of a keyspace's name", limits::NAME_BYTES_MAX, name.len())?;
    let letter = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"._-".contains(&b);
    if name.is_empty() || name.starts_with('.') || !name.bytes().all(letter) {
        let text = format!(
            "name of a keyspace: 1 to {} of a-z, 0-9, '.', '_', '-', not starting with '.', \
             given {name:?}",
            limits::NAME_BYTES_MAX
        );
        return Err(ApiError::Invalid(text));
    }
    Ok(())
}

fn ranges(ranges: u32) -> Result<(), ApiError> {
    let most = limits::RANGES_PER_KEYSPACE_MAX;
    if ranges > most {
        return Err(ApiError::too_large("ranges of a keyspace", most as usize, ranges as usize));
    }
    if ranges != 0 && !ranges.is_power_of_two() {
        let text = format!("ranges of a keyspace: a power of two up to {most}, given {ranges}");
        return Err(ApiError::Invalid(text));
    }
    Ok(())
}

fn replication_factor(factor: u32) -> Result<(), ApiError> {
    at_most("replication factor", REPLICATION_FACTOR_MAX as usize, factor as usize)
}

/// Refuses a change to no replicas, which a creation takes for the cluster's default.
fn check_factor(factor: u32) -> Result<(), ApiError> {
    match factor {
        0 => Err(ApiError::Invalid("replication factor: at least 1, given 0".into())),
        _ => replication_factor(factor),
    }
}

/// Refuses the id that stands for no node.
fn node_id(id: u64) -> Result<(), ApiError> {
    match id {
        0 => Err(ApiError::Invalid("id of a node: required".into())),
        _ => Ok(()),
    }
}

/// Refuses an unknown compaction style.
fn compaction_of(compaction: i32) -> Result<(), ApiError> {
    match v1::Compaction::try_from(compaction) {
        Ok(_) => Ok(()),
        Err(_) => Err(ApiError::Invalid("compaction: neither leveled nor tiered".into())),
    }
}

/// Refuses an unknown kind, and more ranges than the kind allows.
fn kind_of(kind: i32, ranges: u32) -> Result<(), ApiError> {
    match v1::KeyspaceKind::try_from(kind) {
        Ok(v1::KeyspaceKind::Etcd) if ranges > 1 => Err(ApiError::Invalid(format!(
            "ranges of a keyspace of etcd's kind: 1, given {ranges}"
        ))),
        Ok(_) => Ok(()),
        Err(_) => Err(ApiError::Invalid("kind of a keyspace: neither native nor etcd".into())),
    }
}

fn history_of(history: v1::History) -> Result<(), ApiError> {
    let history = holdfast_model::History::try_from(history);
    let history = history.map_err(|error| ApiError::Invalid(error.to_string()))?;
    match history {
        holdfast_model::History::Duration(duration) if duration.is_zero() => {
            Err(ApiError::Invalid("history: at least 1 ms, given 0".into()))
        }
        holdfast_model::History::Revisions(0) => {
            Err(ApiError::Invalid("history: at least 1 revision, given 0".into()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_keyspaces_are_held_to_their_alphabet() {
        for name in ["a", "users-2.eu_west", "0"] {
            assert_eq!(keyspace_name(name), Ok(()), "{name}");
        }
        for name in ["", ".hidden", "Users", "a b", "ä", "a/b", &"a".repeat(256)] {
            assert!(keyspace_name(name).is_err(), "{name}");
        }
        assert!(own_keyspace("sys").is_err());
    }

    #[test]
    fn a_keyspace_of_etcds_kind_has_one_range() {
        let etcd = v1::KeyspaceKind::Etcd.into();
        assert!(kind_of(etcd, 0).is_ok() && kind_of(etcd, 1).is_ok() && kind_of(0, 8).is_ok());
        assert!(kind_of(etcd, 2).is_err() && kind_of(99, 0).is_err());
    }

    #[test]
    fn ranges_are_a_power_of_two_up_to_256() {
        for count in [0, 1, 2, 64, 256] {
            assert_eq!(ranges(count), Ok(()), "{count}");
        }
        for count in [3, 100, 257, 512] {
            assert!(ranges(count).is_err(), "{count}");
        }
    }
}
