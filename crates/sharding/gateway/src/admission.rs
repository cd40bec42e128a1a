//! The first check of every request: whether its keyspace exists, and the caller may use it.
//!
//! Two cases need another node. If this node's cluster map lacks a keyspace or range, the map may
//! be lagging, so range 0, which stores it, is consulted. And an etcd keyspace can have its own
//! users, whom only its replicas know. The cluster-wide users and roles, which every node knows,
//! are the *cluster's rules*.
//!
//! A *range* is a shard, and range 0 holds the cluster's metadata. A request is *direct* if this
//! node must serve it without forwarding. A `Locator` addresses a range, and the `Topology`
//! resolves it with this node's map.

use std::sync::Arc;
use std::time::Duration;

use holdfast_model::limits::NAME_BYTES_MAX;
use holdfast_model::{RangeId, SYSTEM_KEYSPACE};
use holdfast_runtime::account::{Account, Accounts};
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{BoxFuture, Deadline};

use crate::auth::{Access, Keys, Verb};
use crate::limits::at_most;
use crate::parts::GatewayParts;
use crate::permissions::Authorizer;
use crate::query::{Query, ReadSpec};
use crate::router::Router;
use crate::topology::{Locator, Topology};
use crate::types::{ApiError, CallContext, ClusterAdmin, ReadLevel, RequiredRole};
use crate::validation::keyspace_name;

/// Minimum time limit for checking a caller at a replica, however short the request's deadline is.
const CALLER_CHECK_MIN: Duration = Duration::from_millis(500);
/// Time to wait for the leader before any replica may decide who can change a keyspace.
const LEADER_WAIT: Duration = Duration::from_secs(2);

/// Decides whether a caller may use a keyspace, and whether it has a role there.
pub(crate) struct Admission {
    topology: Arc<Topology>,
    authorizer: Arc<Authorizer>,
    router: Arc<Router>,
    cluster: Arc<dyn ClusterAdmin>,
    accounts: Accounts,
}

impl Admission {
    pub(crate) fn new(
        topology: Arc<Topology>,
        authorizer: Arc<Authorizer>,
        router: Arc<Router>,
        parts: &GatewayParts,
    ) -> Self {
        let cluster = parts.admin.clone();
        Self { topology, authorizer, router, cluster, accounts: parts.accounts.clone() }
    }

    /// Returns the account of `keyspace`, which must exist.
    pub(crate) fn account(&self, keyspace: &str) -> Account {
        self.accounts.of(keyspace)
    }

    /// Admits a request to `keyspace`, and moves it to the keyspace's account. If this node's copy
    /// of the map lacks the keyspace, range 0 is consulted first, so that no request is rejected
    /// because the copy lags.
    pub(crate) async fn check_access(
        &self,
        call: &CallContext,
        keyspace: &str,
    ) -> Result<(), ApiError> {
        self.topology.local.check_serving()?;
        // Checked before any message repeats the name.
        at_most("keyspace name size in bytes", NAME_BYTES_MAX, keyspace.len())?;
        // Only callers with some permission in a keyspace (`Verb::Any`) may learn whether it
        // exists.
        let access = Access::In { keyspace, verb: Verb::Any, keys: Keys::None };
        // A caller that the cluster's rules reject may still be one of the keyspace's own users.
        match self.authorizer.authorize(&call.identity, access) {
            Err(error)
                if error.is_auth_failure()
                    && call.identity.may_be_keyspace_user()
                    && self.authorizer.may_be_keyspace_user(&call.identity, keyspace) =>
            {
                self.check_own_user(call, keyspace).await?;
                self.enter_account(keyspace);
                return Ok(());
            }
            judged => judged?,
        }
        // Outside a cluster there is no range 0 to ask; the system keyspace is range 0.
        let is_known = keyspace == SYSTEM_KEYSPACE
            || self.enter_account(keyspace)
            || self.topology.map.peek().cluster.0 == 0;
        // A name that no keyspace can have needs no lookup.
        // A direct request must not leave this node.
        if is_known || call.direct || keyspace_name(keyspace).is_err() {
            return Ok(());
        }
        // Attributes the time from here on to a stage in the log of slow requests.
        let _wait = stages::wait(Stage::Admission);
        self.cluster.look_for_keyspace(call, keyspace).await.map_err(|error| {
            ApiError::NotReady(format!(
                "cannot determine whether keyspace {keyspace:?} exists: {error}"
            ))
        })?;
        self.enter_account(keyspace);
        Ok(())
    }

    /// Moves the request to the account of `keyspace`; returns false if the map lacks it.
    pub(crate) fn enter_account(&self, keyspace: &str) -> bool {
        let map = self.topology.map.peek();
        map.keyspace(keyspace).inspect(|keyspace| self.accounts.enter(&keyspace.name)).is_ok()
    }

    /// Checks that a range in a request is part of `keyspace`, to which the caller was admitted. If
    /// this node's copy of the map disagrees, range 0 is consulted first, since the copy may lag.
    ///
    /// # Errors
    /// The error that `unknown` makes of the message. It is the same for a range of another
    /// keyspace as for one that does not exist.
    pub(crate) async fn find_range(
        &self,
        call: &CallContext,
        keyspace: &str,
        range: RangeId,
        unknown: fn(String) -> ApiError,
    ) -> Result<(), ApiError> {
        let resolve = || self.topology.resolve(Locator::Range { keyspace, range }).map(drop);
        match resolve() {
            Err(ApiError::NotHere(_)) if !call.direct => {}
            resolved => return resolved,
        }
        // If the copy has the range in another keyspace, that keyspace may have been renamed to
        // `keyspace` since, so the whole copy is refreshed.
        let is_known = self.topology.map.peek().ranges.contains_key(&range);
        let refreshed = match is_known {
            true => self.cluster.catch_up(call),
            false => self.cluster.look_for_range(call, range),
        };
        refreshed.await.map_err(|error| {
            let id = range.0;
            ApiError::NotReady(format!("cannot determine whether range {id} exists: {error}"))
        })?;
        resolve().map_err(|error| match error {
            ApiError::NotHere(text) => unknown(text),
            error => error,
        })
    }

    /// Admits a caller that the cluster's rules deny all access to an etcd keyspace, if it is one
    /// of the keyspace's own users. Any later rejection would reveal that the keyspace exists.
    fn check_own_user<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            let who = &call.identity;
            let role = RequiredRole::User;
            if self.authorizer.has_user(who, keyspace) {
                return Ok(());
            }
            let locator = self.topology.etcd_range(keyspace)?;
            // The local replica may not know yet that the user was added. The request's own limits
            // are ignored: they could fail this check only for a keyspace that exists, and so
            // reveal it.
            let deadline = call.deadline.max(Deadline::after(CALLER_CHECK_MIN));
            // Checks with a linearizable read, which may be forwarded to another node, whether the
            // caller is one of the keyspace's users.
            let call = &CallContext { identity: who.clone(), deadline, direct: false };
            self.router
                .read(call, locator, &ReadSpec::default(), &Query::Role(role))
                .await
                .map(drop)
        })
    }

    /// Checks that the caller has `role` in an etcd keyspace, by the state of this node.
    pub(crate) async fn require(
        &self,
        call: &CallContext,
        keyspace: &str,
        role: RequiredRole,
    ) -> Result<(), ApiError> {
        self.check_access(call, keyspace).await?;
        let locator = self.topology.etcd_range(keyspace)?;
        // The state of the node that received the request decides, as in etcd.
        let spec = ReadSpec { level: ReadLevel::Follower, ..ReadSpec::default() };
        self.router.read_monotonic(call, locator, &spec, &Query::Role(role)).await.map(|_| ())
    }

    /// Like [`Self::require`], but the leader decides if it can be reached: this node may not know
    /// yet that authentication was enabled.
    pub(crate) async fn require_role_at_leader(
        &self,
        call: &CallContext,
        keyspace: &str,
        role: RequiredRole,
    ) -> Result<(), ApiError> {
        self.check_access(call, keyspace).await?;
        let locator = self.topology.etcd_range(keyspace)?;
        let spec = ReadSpec::default();
        let deadline = call.deadline.min(Deadline::after(LEADER_WAIT));
        let soon = CallContext { deadline, ..call.clone() };
        match self.router.read(&soon, locator, &spec, &Query::Role(role)).await {
            Err(error) if error.is_late() || error.may_retry_elsewhere() => {
                // Boxed, since few requests get this far.
                Box::pin(self.require(call, keyspace, role)).await
            }
            read => read.map(|_| ()),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{ClusterMap, Revision, Span};

    use super::*;
    use crate::testing::{Alone, SystemRange, call, gateway_beside, range};

    #[tokio::test]
    async fn range_is_unknown_only_if_a_current_map_lacks_it() {
        let gateway = gateway_beside(Arc::new(Alone), 1);
        let (shared, router) = (&gateway.shared, gateway.services.router.clone());
        let known = shared.parts.map.load();
        let mut newer = ClusterMap::new(known.cluster, Revision(3));
        newer.keyspaces = known.keyspaces.clone();
        newer.put_range(range(2, Span::ALL, Vec::new()));
        let cluster = Arc::new(SystemRange { newer: Some((shared.parts.map.clone(), newer)) });
        let parts = GatewayParts { admin: cluster, ..shared.parts.clone() };
        let admission =
            Admission::new(shared.topology.clone(), shared.authorizer.clone(), router, &parts);
        let find = async |id, direct| {
            let call = CallContext { direct, ..call() };
            admission.find_range(&call, "", RangeId(id), ApiError::UnknownRange).await
        };
        assert!(matches!(find(2, true).await, Err(ApiError::NotHere(_))), "it asks no other node");
        assert_eq!(find(2, false).await, Ok(()));
        assert!(matches!(find(1, false).await, Err(ApiError::UnknownRange(_))));
    }
}
