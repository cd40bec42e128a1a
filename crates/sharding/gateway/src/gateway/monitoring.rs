//! The methods of [`Gateway`] that supply metrics and health probes, and check who may read them.
//!
//! A *tenant* is an etcd keyspace with its own CA, whose metrics are private. The cluster map
//! records the tenant as the *owner* of its keyspace. A keyspace is an *orphan* if the tenant that
//! owns its data no longer exists.
//!
//! The *gateway* is the part of a node that routes requests to *ranges* (shards). In
//! `shared.parts`, `local` is this node with its replicas, and `map` is its copy of the cluster
//! map. `roles()` is its copy of the users and tenants.

use std::collections::BTreeMap;

use holdfast_model::{KeyspaceDescriptor, KeyspaceId, KeyspaceKind, RangeId, Span};
use holdfast_runtime::BoxFuture;

use super::Gateway;
use crate::auth::{Access, Identity};
use crate::monitoring::{Activities, Attribution, DiskFigures, MemberFigures};
use crate::router::SeenRevisionsView;
use crate::types::CallContext;

impl Gateway {
    /// Returns a function that reports the last minute's load of the ranges with the given spans of
    /// the hash ring: the number of sampled requests, and how evenly a split would divide them (the
    /// smaller half's share in thousandths; see [`holdfast_model::smaller_half_milli`]).
    pub fn range_requests(
        &self,
    ) -> impl Fn(&BTreeMap<RangeId, Span>) -> BTreeMap<RangeId, (u64, Option<u32>)> + use<> {
        // `hot_keys` samples the keys of this node's requests.
        let counter = self.shared.hot_keys.clone();
        move |spans| counter.requests(spans)
    }

    /// Returns a function that reports each range's requests per second here in the last minute.
    pub fn range_rates(&self) -> impl Fn() -> BTreeMap<RangeId, u32> + use<> {
        let counter = self.shared.hot_keys.clone();
        move || counter.rates()
    }

    /// Returns the highest revision of each range that this node has returned to clients. A
    /// recovery from a lost majority uses them in its plan.
    pub fn seen_revisions(&self) -> SeenRevisionsView {
        self.services.router.seen_revisions()
    }

    /// Returns the metric counters to which a request is charged; `None` if this node does not know
    /// the keyspace. `caller` is evaluated only if the cluster has users.
    pub fn attribute(
        &self,
        keyspace: &str,
        caller: impl FnOnce() -> Identity,
    ) -> Option<Attribution> {
        self.shared.meter.attribute(keyspace, caller)
    }

    /// The request counters of all keyspaces.
    pub fn activities(&self) -> &Activities {
        &self.shared.meter.activities
    }

    /// Returns the number of watches that clients have open on this node, where it is not 0.
    pub fn open_watches(&self) -> BTreeMap<KeyspaceId, u64> {
        self.shared.parts.watch_budget.open_watches()
    }

    /// Returns the state of this node's replica of an etcd keyspace, if it runs one.
    pub fn member_figures(&self, keyspace: &str) -> Option<MemberFigures> {
        let local = &self.shared.parts.local;
        let range = self.first_range(keyspace)?;
        Some(MemberFigures::of(&local.replica(range)?, local.stored_bytes(range)?))
    }

    /// Whether this node has a replica of an etcd keyspace that is corrupt or cannot run.
    pub fn has_failed_replica(&self, keyspace: &str) -> bool {
        self.first_range(keyspace).is_some_and(|range| self.shared.parts.local.has_failed(range))
    }

    fn first_range(&self, keyspace: &str) -> Option<RangeId> {
        Some(self.shared.parts.map.peek().lookup(keyspace, 0).ok()?.id)
    }

    /// Returns the space on this node's disk, as last measured.
    pub fn disk_figures(&self) -> DiskFigures {
        self.shared.parts.local.disk_figures()
    }

    /// Checks that the threads of the node respond. The error names one that does not.
    pub fn liveness(&self) -> BoxFuture<'static, Result<(), String>> {
        self.shared.parts.local.liveness()
    }

    /// Whether `who` may see the metrics and problems of all keyspaces: it is a user of the
    /// cluster, or no tenant exists and no keyspace has an owner. A tenant's client never may.
    pub fn may_monitor_all(&self, who: &Identity) -> bool {
        let is_public = self.knows_tenants()
            && self.roles().tenants().is_empty()
            && !self.shared.parts.map.peek().has_owners();
        who.tenant().is_none()
            && (is_public || self.shared.authorizer.authorize(who, Access::Observe).is_ok())
    }

    /// Whether the metrics of a keyspace need credentials, because it has the data of a tenant.
    pub fn has_private_metrics(&self, keyspace: &KeyspaceDescriptor) -> bool {
        // The map of an older node has no owners.
        let has_owner = self.shared.parts.map.peek().owner(keyspace.id).is_some()
            || self.roles().tenants().has(&keyspace.name);
        keyspace.kind == KeyspaceKind::Etcd && (!self.knows_tenants() || has_owner)
    }

    /// Whether a caller may see the metrics of `keyspace`. This needs no quorum, unless the caller
    /// is a user only of the keyspace, and this node has no replica of it.
    pub async fn may_monitor(&self, call: &CallContext, keyspace: &KeyspaceDescriptor) -> bool {
        if let Some(tenant) = call.identity.tenant() {
            let map = self.shared.parts.map.peek();
            return tenant == keyspace.name && !self.shared.authorizer.is_orphan(&map, keyspace);
        }
        !self.has_private_metrics(keyspace)
            || self.may_monitor_all(&call.identity)
            || self.services.admission.check_access(call, &keyspace.name).await.is_ok()
    }

    /// Whether this node has read the tenants, which are stored with the users.
    fn knows_tenants(&self) -> bool {
        // `changes` counts the updates of that copy. It rises only after the tenants are stored.
        let has_read = self.roles().are_enabled() && *self.roles().changes().borrow() > 0;
        has_read || !self.shared.parts.map.peek().has_users
    }
}
