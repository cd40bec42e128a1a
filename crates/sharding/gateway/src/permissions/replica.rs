//! Authorizes a request at the replica that serves it.
//!
//! Every *command* (write) and `Query` (read) that reaches a replica through the node's request
//! router is authorized here, from any API, local or forwarded. The node that received it has
//! checked most of it already. But only a replica knows which keys are attached to a lease, and
//! which users its *keyspace* (a named set of keys) has.
//!
//! The first of these rules that fits decides:
//! 1. The cluster's own requests (`is_system`) are allowed.
//! 2. A keyspace that emulates an etcd cluster can have its own users, and then they decide. They
//!    are ignored in an *orphan*: a keyspace whose tenant (a customer with its own CA) no longer
//!    owns it.
//! 3. The cluster's users and roles decide, if it has any.
//!
//! Permissions can change between this check and the apply of a command. For example, Alice's put
//! is allowed at revision 5 of the keyspace's users, and revision 6 revokes her role. So the
//! command is *stamped* with "Alice, 5", and the state machine rejects the outdated stamp. The
//! state machine also checks the keys of a lease that is revoked, which only it knows by then. The
//! result of a read is withheld if the users changed during the read.
//!
//! A *range* is one shard of a keyspace.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::pending;
use holdfast_access::Interval;
use holdfast_kv as kv;
use holdfast_kv::auth::{etcd_accesses, leases_of};
use holdfast_kv::command::{
    Condition, EtcdAlarmAction, EtcdKeys, LeaseAction, Put, Txn, TxnOperation, User,
};
use holdfast_kv::{AuthAccess, AuthRefusal, AuthStore};
use holdfast_model::limits::LEASES_LISTED_MAX;
use holdfast_model::{KeyspaceKind, LeaseId, RangeId};
use holdfast_replica::Replica;
use holdfast_runtime::Deadline;
use holdfast_wire::v1::{RecordDifference, record_difference::Kind};
use tokio::sync::watch::Receiver;

use super::Authorizer;
use super::lease_owners::is_foreign;
use crate::auth::{Access, Identity, Keys, Verb};
use crate::disk::{ReadKind, engine_error};
use crate::query::{LEASE_KEYS_TOGETHER, Query, QueryResult};
use crate::roles::Rules;
use crate::types::{ApiError, RequiredRole};

/// The caller of an operation, with the rules that judge it.
enum Caller<'a> {
    /// In a keyspace with users of its own.
    OfKeyspace {
        auth: &'a AuthStore,
        /// Empty if the caller has presented neither a token nor a certificate.
        name: String,
    },
    /// In any other keyspace of a cluster with users.
    OfCluster { rules: Arc<Rules>, who: &'a Identity, keyspace: String },
}

/// The set of users whose permissions allowed a watch when it began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AllowedBy {
    /// Those of the cluster, or none.
    Cluster,
    /// Those that the keyspace has itself.
    Keyspace,
}

impl Authorizer {
    /// Authorizes `command` for `replica` and stamps it with its user.
    ///
    /// # Errors
    /// [`ApiError::Unauthenticated`], [`ApiError::PermissionDenied`], [`ApiError::Auth`].
    pub(crate) async fn allow_command(
        &self,
        replica: &Replica,
        who: &Identity,
        command: &mut kv::Command,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        if who.is_system() {
            return Ok(());
        }
        let reader = replica.reader();
        let range = replica.options().range;
        let auth = reader.auth().map_err(engine_error)?;
        let caller = self.checked_caller(range, &auth, who)?;
        if let Some(caller) = &caller {
            // A transaction may have no steps, so first require some permission in the keyspace.
            // `check_cluster_rules` applies only the cluster's roles, and passes if the keyspace's
            // own users decide.
            caller.check_cluster_rules(Verb::Any, Keys::None)?;
            for operation in command.items.iter().filter_map(|item| item.operation.as_ref()) {
                caller.operation(operation)?;
                let leases = caller.leases(operation);
                if !leases.is_empty() {
                    // Using a lease requires write access to every key that is attached to it.
                    self.allow_leases(reader, caller, AuthAccess::Write, leases, deadline).await?;
                    if let Caller::OfCluster { rules, who, keyspace } = caller
                        && !caller.may_access_all_keys(AuthAccess::Write)?
                    {
                        // The user who granted the lease must be allowed to write the keys that
                        // this attaches. The future is boxed, because few commands come this far.
                        let allowed =
                            self.allow_attaching(reader, rules, who, keyspace, operation, deadline);
                        Box::pin(allowed).await?;
                    }
                }
            }
        }
        match caller {
            Some(Caller::OfKeyspace { name, .. }) => command.user = Some(stamp(&name, &auth)),
            // The keyspace has users, but is an orphan.
            Some(Caller::OfCluster { .. }) if auth.is_enabled() => {}
            // If the keyspace gets users before this is applied, the caller counts as anonymous.
            _ if self.may_have_users(range) => command.user = Some(stamp("", &auth)),
            _ => {}
        }
        Ok(())
    }

    /// Checks that `query` may be served from `reader`, a state of `range`. The response may be
    /// returned only if [`is_outdated`] is false for the users in `auth`.
    ///
    /// # Errors
    /// As [`Self::allow_command`].
    pub(crate) async fn allow_query(
        &self,
        range: RangeId,
        reader: &kv::Reader,
        auth: &AuthStore,
        who: &Identity,
        query: &Query,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        if let Query::Authenticate { .. } = query {
            if self.is_orphaned(range) {
                self.known_rules(who)?;
                return Err(ApiError::Auth(AuthRefusal::AuthNotEnabled));
            }
            // Clients present their expired token even when they ask for another one.
            return Ok(());
        }
        // Users that an unfinished restore or migration from etcd has imported cannot log in yet,
        // and must not lock out the client that runs the import.
        let caller = match matches!(query, Query::Role(_)) && reader.has_imported_users() {
            true if !who.is_system() => self.caller_of_cluster(range, who)?,
            _ => self.checked_caller(range, auth, who)?,
        };
        let Some(caller) = caller else { return Ok(()) };
        // Some queries name no keys.
        caller.check_cluster_rules(Verb::Any, Keys::None)?;
        match query {
            Query::Get(key) => caller.check_read_key(key),
            Query::GetMany(keys) => keys.iter().try_for_each(|key| caller.check_read_key(key)),
            Query::Scan(scan) => caller.check_read_interval(&scan.start, &scan.end),
            // Checks that keys have not changed since an earlier read.
            Query::Unchanged(query) => {
                query.keys.keys.iter().try_for_each(|key| caller.check_read_key(key))?;
                query
                    .keys
                    .intervals
                    .iter()
                    .try_for_each(|(start, end)| caller.check_read_interval(start, end))
            }
            Query::Lock(name) => caller.check_read_locks(EtcdKeys::One(name.clone())),
            Query::Locks(locks) => {
                let Interval { start, end } = Interval::prefix(&locks.prefix);
                caller.check_read_locks(EtcdKeys::Interval(start, end))
            }
            Query::Versions(versions) => caller.check_read_key(&versions.key),
            // The reply names a key, so only nodes ask for it.
            Query::Size(_) => Err(ApiError::PermissionDenied),
            Query::Etcd(txn) => etcd_accesses(txn, &mut |access| caller.check(&access)),
            Query::Lease { keys: false, .. } => caller.has_any_permission(Verb::Read),
            Query::Lease { id, keys: true } => {
                let leases = BTreeSet::from([*id]);
                self.allow_leases(reader, &caller, AuthAccess::Read, leases, deadline).await
            }
            Query::Leases(page) => {
                let after = LeaseId(page.after);
                let limit = (page.limit as usize).min(LEASES_LISTED_MAX);
                caller.has_any_permission(Verb::Read)?;
                let listed = move |reader: &kv::Reader| reader.leases(after, limit);
                let listed = self.disk.read_disk(ReadKind::Scan, deadline, reader, listed).await?;
                let leases = listed.iter().map(|lease| lease.id).collect();
                self.allow_leases(reader, &caller, AuthAccess::Read, leases, deadline).await
            }
            Query::Role(RequiredRole::User) => caller.has_any_permission(Verb::Any),
            Query::Role(RequiredRole::Administrator) => caller.check(&AuthAccess::Admin),
            Query::Authenticate { .. } => Ok(()),
        }
    }

    /// Checks the keys of a lease in `reply`: more may have been attached since
    /// [`Self::allow_query`].
    ///
    /// # Errors
    /// As [`Self::allow_command`].
    pub(crate) fn allow_reply(
        &self,
        range: RangeId,
        auth: &AuthStore,
        who: &Identity,
        reply: &QueryResult,
    ) -> Result<(), ApiError> {
        if let QueryResult::Lease(Some(lease)) = reply
            && !lease.keys.is_empty()
            && let Some(caller) = self.checked_caller(range, auth, who)?
            && !caller.may_access_all_keys(AuthAccess::Read)?
        {
            return lease.keys.iter().try_for_each(|key| caller.check_read_key(key));
        }
        Ok(())
    }

    /// Checks that `who` may watch the keys of `interval` at `replica`. Returns whose users have
    /// allowed it.
    ///
    /// # Errors
    /// As [`Self::allow_command`].
    pub(crate) fn allow_watch(
        &self,
        replica: &Replica,
        who: &Identity,
        interval: &Interval,
    ) -> Result<AllowedBy, ApiError> {
        let auth = replica.reader().auth().map_err(engine_error)?;
        let range = replica.options().range;
        if let Some(caller) = self.checked_caller(range, &auth, who)? {
            caller.check_watch(interval)?;
        }
        Ok(if self.has_own_users(range, &auth) { AllowedBy::Keyspace } else { AllowedBy::Cluster })
    }

    /// Checks that `who` may read the keys of `interval` at `replica`.
    pub(super) fn allow_reading(
        &self,
        replica: &Replica,
        who: &Identity,
        interval: &Interval,
    ) -> Result<(), ApiError> {
        let auth = replica.reader().auth().map_err(engine_error)?;
        let caller = self.checked_caller(replica.options().range, &auth, who)?;
        caller.map_or(Ok(()), |caller| caller.check_read_interval(&interval.start, &interval.end))
    }

    /// Checks that `who` may learn the name of a record in which replicas differ.
    ///
    /// # Errors
    /// As [`Self::allow_command`].
    pub(crate) fn allow_record(
        &self,
        replica: &Replica,
        who: &Identity,
        record: &RecordDifference,
    ) -> Result<(), ApiError> {
        let auth = replica.reader().auth().map_err(engine_error)?;
        let caller = self.checked_caller(replica.options().range, &auth, who)?;
        caller.map_or(Ok(()), |caller| match record.kind() {
            Kind::Key => caller.check_read_key(&record.name),
            Kind::Lock => caller.check_read_locks(EtcdKeys::One(record.name.clone())),
            Kind::Settings => Ok(()),
            // These may concern any key.
            Kind::Lease | Kind::Session | Kind::Unspecified => caller
                .may_access_all_keys(AuthAccess::Read)?
                .then_some(())
                .ok_or(ApiError::PermissionDenied),
        })
    }

    /// Checks that `who` may still watch, after the rules of the cluster have changed. A keyspace
    /// with users of its own judges a watch only when it begins, as etcd does. So a watch that
    /// began before it had them stays under the rules of the cluster. A caller that also needs a
    /// tenant's certificate or a role of the cluster must keep that.
    ///
    /// # Errors
    /// As [`Self::allow_command`].
    pub(crate) fn still_allow_watch(
        &self,
        replica: &Replica,
        who: &Identity,
        interval: &Interval,
        allowed_by: AllowedBy,
    ) -> Result<(), ApiError> {
        let (range, auth) = (replica.options().range, replica.reader().auth());
        let has_own_users = self.has_own_users(range, &*auth.map_err(engine_error)?);
        let is_own = allowed_by == AllowedBy::Keyspace && has_own_users;
        if who.is_system() || is_own && !self.may_have_name_from_other_ca(range, who) {
            return Ok(());
        }
        self.caller_of_cluster(range, who)?.map_or(Ok(()), |caller| match is_own {
            true => caller.check_cluster_rules(Verb::Any, Keys::None),
            false => caller.check_watch(interval),
        })
    }

    /// Waits until the rules of the cluster change so that `who` may no longer take the lock
    /// `name`. Returns the reason.
    pub(crate) async fn wait_until_lock_denied(
        &self,
        replica: &Replica,
        who: &Identity,
        name: &Bytes,
        changes: &mut Receiver<u64>,
    ) -> ApiError {
        let check_permission = || {
            let auth = replica.reader().auth().map_err(engine_error)?;
            let caller = self.checked_caller(replica.options().range, &auth, who)?;
            caller.map_or(Ok(()), |caller| caller.locks(name))
        };
        while changes.changed().await.is_ok() {
            if let Err(refused) = check_permission() {
                return refused;
            }
        }
        pending().await
    }

    /// Checks that `who` has `role` in the keyspace of `replica`.
    ///
    /// # Errors
    /// As [`Self::allow_command`].
    pub(crate) fn allow_role(
        &self,
        replica: &Replica,
        who: &Identity,
        role: RequiredRole,
    ) -> Result<(), ApiError> {
        let auth = replica.reader().auth().map_err(engine_error)?;
        match (self.checked_caller(replica.options().range, &auth, who)?, role) {
            (None, _) => Ok(()),
            (Some(caller), RequiredRole::User) => caller.has_any_permission(Verb::Any),
            (Some(caller), RequiredRole::Administrator) => caller.check(&AuthAccess::Admin),
        }
    }

    /// Returns the caller whose permissions have to be checked; `None` if neither the keyspace nor
    /// the cluster has users, or for the cluster itself.
    fn checked_caller<'a>(
        &self,
        range: RangeId,
        auth: &'a AuthStore,
        who: &'a Identity,
    ) -> Result<Option<Caller<'a>>, ApiError> {
        if who.is_system() {
            return Ok(None);
        }
        if !self.has_own_users(range, auth) {
            return self.caller_of_cluster(range, who);
        }
        let own = self.users.who(auth, who, &*self.clock);
        let is_known = matches!(&own, Ok(Some(name)) if auth.user(name).is_some())
            && !self.may_have_name_from_other_ca(range, who);
        let cluster_caller = if is_known { None } else { self.caller_of_cluster(range, who)? };
        if let Some(cluster_caller) = cluster_caller {
            // The refusals of a keyspace with users of its own would reveal that it exists.
            cluster_caller.check_cluster_rules(Verb::Any, Keys::None)?;
        }
        Ok(Some(Caller::OfKeyspace { auth, name: own?.unwrap_or_default() }))
    }

    /// Whether the users in `auth` decide about the keyspace of `range`.
    fn has_own_users(&self, range: RangeId, auth: &AuthStore) -> bool {
        auth.is_enabled() && !self.is_orphaned(range)
    }

    fn is_orphaned(&self, range: RangeId) -> bool {
        let map = self.topology.map.peek();
        map.has_owners() && map.keyspace_of_range(range).is_some_and(|of| self.is_orphan(&map, of))
    }

    /// Whether a caller may have the name of a user of the keyspace from an unrelated CA: that of
    /// another tenant, or in a tenant's keyspace that of the cluster.
    fn may_have_name_from_other_ca(&self, range: RangeId, who: &Identity) -> bool {
        let tenants = self.roles.tenants();
        let is_of_tenant =
            || self.topology.keyspace_of_range(range).is_none_or(|name| tenants.has(&name));
        who.tenant().is_some() || who.token().is_none() && !tenants.is_empty() && is_of_tenant()
    }

    /// Returns the caller as the rules of the cluster judge it; `None` if there are none.
    fn caller_of_cluster<'a>(
        &self,
        range: RangeId,
        who: &'a Identity,
    ) -> Result<Option<Caller<'a>>, ApiError> {
        let Some(rules) = self.cluster_rules(who)? else { return Ok(None) };
        let map = self.topology.map.peek();
        let known = map.keyspace_of_range(range).ok_or_else(|| {
            ApiError::NotHere(format!("this node does not know the keyspace of range {}", range.0))
        })?;
        let keyspace = known.name.clone();
        if !known.suspended && who.tenant().is_some() && self.is_orphan(&map, known) {
            return Err(ApiError::PermissionDenied);
        }
        if known.suspended {
            // The node that admitted the caller may know the keyspace by another name.
            let access = Access::In { keyspace: &keyspace, verb: Verb::Any, keys: Keys::None };
            if self.authorize(who, access) == Err(ApiError::PermissionDenied) {
                let text = format!("the keyspace of range {} is being replaced", range.0);
                return Err(ApiError::NotHere(text));
            }
        }
        Ok(Some(Caller::OfCluster { rules, who, keyspace }))
    }

    /// Returns the name under which the rules of the cluster know the keyspace of `range`.
    pub(super) fn keyspace_of(&self, range: RangeId) -> Result<String, ApiError> {
        self.topology.keyspace_of_range(range).ok_or_else(|| {
            ApiError::NotHere(format!("this node does not know the keyspace of range {}", range.0))
        })
    }

    /// The rules of the cluster; `None` if `who` may do everything without them.
    pub(crate) fn cluster_rules(&self, who: &Identity) -> Result<Option<Arc<Rules>>, ApiError> {
        if self.allows_everyone() && who.tenant().is_none() {
            return Ok(None);
        }
        let rules = self.known_rules(who)?;
        Ok(rules.as_ref().filter(|rules| rules.is_enabled() || who.tenant().is_some()).cloned())
    }

    /// Checks that `caller` has `access` to every key attached to the leases. If it has it to all
    /// keys, it always does; leases that do not exist have no keys.
    async fn allow_leases(
        &self,
        reader: &kv::Reader,
        caller: &Caller<'_>,
        access: fn(EtcdKeys) -> AuthAccess,
        leases: BTreeSet<LeaseId>,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        if caller.may_access_all_keys(access)? {
            return Ok(());
        }
        for id in leases.into_iter().filter(|id| !is_foreign(reader, *id)) {
            let mut after = Bytes::new();
            loop {
                let from = after.clone();
                let page =
                    move |reader: &kv::Reader| reader.lease_keys(id, &from, LEASE_KEYS_TOGETHER);
                let page = self.disk.read_disk(ReadKind::Lookup, deadline, reader, page).await?;
                let is_last = page.len() < LEASE_KEYS_TOGETHER;
                for key in page {
                    after = key.clone();
                    caller.check(&access(EtcdKeys::One(key)))?;
                }
                if is_last {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Whether a range can belong to a keyspace with its own users. The result only decides whether
    /// a command carries a few bytes more, so a map that lags does no harm.
    fn may_have_users(&self, range: RangeId) -> bool {
        let map = self.topology.map.peek();
        map.keyspace_of_range(range).is_none_or(|keyspace| keyspace.kind == KeyspaceKind::Etcd)
    }
}

/// Whether a response that was authorized against `before` must be withheld because the users have
/// changed to `after` since.
pub(crate) fn is_outdated(before: &Arc<AuthStore>, after: &Arc<AuthStore>) -> bool {
    after.is_enabled() && (!before.is_enabled() || before.revision() != after.revision())
}

/// The user of a command, as apply checks it.
fn stamp(name: &str, auth: &AuthStore) -> User {
    User { name: name.to_owned().into(), auth_revision: auth.revision() }
}

impl Caller<'_> {
    fn check(&self, access: &AuthAccess) -> Result<(), ApiError> {
        match (self, access) {
            (Self::OfKeyspace { auth, name }, access) => {
                auth.check(name, access).map_err(ApiError::Auth)
            }
            (_, AuthAccess::Read(keys)) => self.check_cluster_rules(Verb::Read, keys_of(keys)),
            (_, AuthAccess::Write(keys)) => self.check_cluster_rules(Verb::Write, keys_of(keys)),
            (_, AuthAccess::Admin) => self.check_cluster_rules(Verb::Admin, Keys::None),
        }
    }

    /// Checks an access by the rules of the cluster; a keyspace with users of its own ignores them.
    fn check_cluster_rules(&self, verb: Verb, keys: Keys<'_>) -> Result<(), ApiError> {
        match self {
            Self::OfKeyspace { .. } => Ok(()),
            Self::OfCluster { rules, who, keyspace } => {
                rules.check_permission(who, Access::In { keyspace, verb, keys })
            }
        }
    }

    /// Checks that the caller may do anything of this kind at all.
    fn has_any_permission(&self, verb: Verb) -> Result<(), ApiError> {
        match self {
            Self::OfKeyspace { name, .. } if name.is_empty() => {
                Err(ApiError::Auth(AuthRefusal::UserEmpty))
            }
            _ => self.check_cluster_rules(verb, Keys::None),
        }
    }

    /// Whether the caller has `access` to all keys, and so to those of any lease.
    fn may_access_all_keys(&self, access: fn(EtcdKeys) -> AuthAccess) -> Result<bool, ApiError> {
        let everything = access(EtcdKeys::Interval(Bytes::new(), Bytes::new()));
        let (verb, access) = match (self, &everything) {
            (Self::OfKeyspace { .. }, _) => (Verb::Any, &AuthAccess::Admin),
            (_, AuthAccess::Read(_)) => (Verb::Read, &everything),
            _ => (Verb::Write, &everything),
        };
        self.has_any_permission(verb)?;
        Ok(self.check(access).is_ok())
    }

    fn check_read_key(&self, key: &Bytes) -> Result<(), ApiError> {
        self.check(&AuthAccess::Read(EtcdKeys::One(key.clone())))
    }

    fn check_write_key(&self, key: &Bytes) -> Result<(), ApiError> {
        self.check(&AuthAccess::Write(EtcdKeys::One(key.clone())))
    }

    /// Checks a read of `[start, end)`; an empty end is no end.
    fn check_read_interval(&self, start: &Bytes, end: &Bytes) -> Result<(), ApiError> {
        self.check(&AuthAccess::Read(EtcdKeys::Interval(start.clone(), end.clone())))
    }

    fn check_write_interval(&self, start: &Bytes, end: &Bytes) -> Result<(), ApiError> {
        self.check(&AuthAccess::Write(EtcdKeys::Interval(start.clone(), end.clone())))
    }

    fn check_watch(&self, interval: &Interval) -> Result<(), ApiError> {
        let Interval { start, end } = interval;
        match self {
            Self::OfKeyspace { .. } => self.check_read_interval(start, end),
            Self::OfCluster { .. } => {
                self.check_cluster_rules(Verb::Watch, Keys::Interval { start, end })
            }
        }
    }

    fn check_read_locks(&self, names: EtcdKeys) -> Result<(), ApiError> {
        match self {
            Self::OfKeyspace { .. } => self.check(&AuthAccess::Read(names)),
            Self::OfCluster { .. } => self.check_cluster_rules(Verb::Lock, keys_of(&names)),
        }
    }

    /// Checks an operation on a lock, which also reveals its holder.
    fn locks(&self, name: &Bytes) -> Result<(), ApiError> {
        match self {
            Self::OfKeyspace { .. } => self.changes(name, true, None),
            Self::OfCluster { .. } => self.check_cluster_rules(Verb::Lock, Keys::One(name)),
        }
    }

    /// Checks a write of a key. It is also a read if it has a condition or returns the old entry.
    fn changes(
        &self,
        key: &Bytes,
        previous: bool,
        condition: Option<&Condition>,
    ) -> Result<(), ApiError> {
        self.check_write_key(key)?;
        if previous || condition.is_some() { self.check_read_key(key) } else { Ok(()) }
    }

    /// Returns the leases of an operation whose keys the caller must be allowed to write. For users
    /// of a keyspace, apply checks those that an operation ends or attaches to.
    fn leases(&self, operation: &kv::Operation) -> BTreeSet<LeaseId> {
        match (self, operation) {
            (_, kv::Operation::Renew(renew)) => renew.leases.iter().copied().map(LeaseId).collect(),
            (Self::OfCluster { .. }, operation) => leases_of(operation),
            (Self::OfKeyspace { .. }, _) => BTreeSet::new(),
        }
    }

    fn operation(&self, operation: &kv::Operation) -> Result<(), ApiError> {
        use kv::Operation as O;
        match operation {
            O::Put(put) => self.check_put(put),
            O::Delete(delete) => {
                self.changes(&delete.key, delete.return_previous, delete.condition.as_ref())
            }
            // The sum reveals the previous value.
            O::Increment(increment) => self.changes(&increment.key, true, None),
            O::DeleteRange(delete) => {
                self.check_delete_interval(&delete.start, &delete.end, delete.return_previous)
            }
            O::Txn(txn) => self.txn(txn),
            O::Prepare(prepare) => self.txn(&prepare.share.txn),
            O::Decide(decide) => self.txn(&decide.share.txn),
            O::Replay(replay) => self.txn(&replay.share.txn),
            // Only the cluster itself sends these, so a revoked permission tears no transaction.
            O::Finish(_) | O::Resolve(_) | O::Forget(_) | O::EndSweep(_) | O::Repair(_) => {
                Err(ApiError::PermissionDenied)
            }
            O::Etcd(txn) => etcd_accesses(txn, &mut |access| self.check(&access)),
            // The keys of a lease are checked by `allow_leases`, or by apply.
            O::LeaseGrant(_) | O::LeaseRevoke(_) | O::Renew(_) => {
                self.has_any_permission(Verb::Write)
            }
            O::SessionOpen(_) | O::SessionKeepAlive(_) | O::SessionClose(_) => {
                self.has_any_permission(Verb::Write)
            }
            O::LockAcquire(lock) => self.locks(&lock.name),
            O::LockKeepAlive(lock) => self.locks(&lock.name),
            O::LockRelease(lock) => self.locks(&lock.name),
            O::EtcdAlarm(alarm) if alarm.action() == EtcdAlarmAction::List => {
                self.has_any_permission(Verb::Any)
            }
            O::EtcdAlarm(_) | O::Compact(_) => self.check(&AuthAccess::Admin),
            // In a keyspace with users, apply decides, by the state that it changes.
            O::EtcdAuth(_) => self.check_cluster_rules(Verb::Admin, Keys::None),
            // Each of these must be a command of its own, which `allow_fill` checks.
            O::Mark(_)
            | O::ReleaseMarks(_)
            | O::DigestLeases(_)
            | O::ConfirmLeases(_)
            | O::Suspend(_)
            | O::Resume(_)
            | O::Import(_)
            | O::Advance(_) => Err(ApiError::PermissionDenied),
            // The range proposes these itself; they do not come through a gateway.
            O::Expire(_) | O::Configure(_) | O::Split(_) | O::Noop(()) => {
                self.check(&AuthAccess::Admin)
            }
        }
    }

    /// A put that keeps the expiry has the condition that its key exists.
    fn check_put(&self, put: &Put) -> Result<(), ApiError> {
        self.changes(&put.key, put.return_previous || put.keeps_expiry, put.condition.as_ref())
    }

    fn check_delete_interval(
        &self,
        start: &Bytes,
        end: &Bytes,
        previous: bool,
    ) -> Result<(), ApiError> {
        self.check_write_interval(start, end)?;
        if previous { self.check_read_interval(start, end) } else { Ok(()) }
    }

    /// Checks everything that a native transaction may touch, in both branches. Validation bounds
    /// its depth.
    fn txn(&self, txn: &Txn) -> Result<(), ApiError> {
        for compare in &txn.compares {
            match !compare.is_of_interval() {
                _ if compare.is_lock_guard() => {
                    self.check_read_locks(EtcdKeys::One(compare.key.clone()))?
                }
                true => self.check_read_key(&compare.key)?,
                false => self.check_read_interval(&compare.key, &compare.end)?,
            }
        }
        let steps = txn.success.iter().chain(&txn.failure);
        steps.filter_map(|step| step.operation.as_ref()).try_for_each(|step| match step {
            TxnOperation::Get(get) => self.check_read_key(&get.key),
            TxnOperation::Range(range) => self.check_read_interval(&range.start, &range.end),
            TxnOperation::Put(put) => self.check_put(put),
            TxnOperation::Delete(delete) => {
                self.changes(&delete.key, delete.return_previous, delete.condition.as_ref())
            }
            TxnOperation::DeleteRange(delete) => {
                self.check_delete_interval(&delete.start, &delete.end, delete.return_previous)
            }
            TxnOperation::Increment(increment) => self.changes(&increment.key, true, None),
            TxnOperation::Txn(nested) => self.txn(nested),
            // The other steps on leases are the cluster's own.
            TxnOperation::Lease(step) if step.action() == LeaseAction::Attach => {
                self.changes(&step.key, false, None)
            }
            TxnOperation::Lease(_) => Err(ApiError::PermissionDenied),
        })
    }
}

fn keys_of(keys: &EtcdKeys) -> Keys<'_> {
    match keys {
        EtcdKeys::One(key) => Keys::One(key),
        EtcdKeys::Interval(start, end) => Keys::Interval { start, end },
    }
}
