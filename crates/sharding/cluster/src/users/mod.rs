//! Reads, changes, imports and migrates the users of the cluster.
//!
//! The system range (range 0), the shard with the cluster's metadata, stores the users. Every node
//! watches it, and authorizes requests with its own copy, so no client request has to read range 0.
//!
//! # Terms
//!
//! * The *cluster version* determines which formats the nodes use. Older ones store all users in a
//!   *single record*.
//! * Newer ones store *separate records* for users, roles and tenants (etcd keyspaces with their
//!   own CA). To *migrate* the users is to convert them to this format. The key of the single
//!   record then holds only the settings, and is called the *head*. `system_range/user_records.rs`
//!   describes both formats.
//!
//! # Example
//!
//! An administrator asks node a to add a user.
//!
//! 1. Node a reads the head's revision linearizably, and waits until its copy has that revision.
//! 2. It applies the change to its copy, and writes the new user and the head. The transaction
//!    fails if the head has changed meanwhile, and a then starts over.
//! 3. It waits, for a few seconds at most, until the reachable nodes have the change, and responds.

mod confirmation;
mod migration;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_gateway::api::{ApiError, ReadLevel};
use holdfast_gateway::roles::{Roles, UserChange};
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::AuthRecord;
use prost::Message;

use crate::shared::Context;
use crate::system_range::layout::{AUTH, Records};
use crate::system_range::store::{at_revision, put_step};
use crate::system_range::transaction::{Transaction, revision_of};
use crate::system_range::{ATTEMPTS_MAX, POLL, PROPAGATION_TIMEOUT, TOO_MANY_CONFLICTS};
use crate::versions::{OLD_VERSION, USER_RECORDS, USERS};

pub(crate) use confirmation::UserConfirmation;
pub(crate) use migration::UserMigration;

/// Longest time for which a starting node serves no clients because it may not know the users.
const STARTUP_SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for the watch of range 0 to deliver a change of the users, before all are read.
const DELIVERY_MAX: Duration = Duration::from_millis(500);
/// Maximum number of writes in a transaction that also compares one record.
const STEPS_MAX: usize = TRANSACTION_OPERATIONS_MAX - 1;

/// Reads and changes the users of the cluster.
/// In its `context`, `own` is this node's identity, `system_range` has this node's copy of range 0
/// (`Records`), and `metadata_watcher` keeps that copy current.
pub struct Users {
    context: Arc<Context>,
}

impl Users {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone() }
    }

    /// Returns the node's copy of the cluster's users.
    pub fn roles(&self) -> &Arc<Roles> {
        &self.context.roles
    }

    /// Waits, for a few seconds at most, until this node's users are as current as those of the
    /// nodes that it has contacted. Authentication may have been enabled while it was down, so its
    /// cached *map* (the summary of range 0, with the flag `has_users`) might allow clients
    /// everything. It also cannot authenticate API keys and tokens before then.
    ///
    /// `peer_map_revision` is the newest revision of a map that another node has reported.
    pub async fn await_current_users(&self, peer_map_revision: u64) {
        let is_current = || self.context.map.peek().revision.0 >= peer_map_revision;
        let is_open = !self.context.map.peek().has_users && is_current();
        if self.context.own.membership().is_none() || is_open {
            return;
        }
        let known = async {
            while !(self.context.roles.are_known() && is_current()) {
                holdfast_runtime::sleep(POLL).await;
            }
        };
        if Deadline::after(STARTUP_SYNC_TIMEOUT).limit(known).await.is_err() {
            tracing::warn!(
                "cannot reach the system range (range 0), so this node may use outdated users and \
                 roles"
            );
        }
    }

    /// Returns a copy of range 0 with every change of the users that was complete before this call.
    /// Cost: a linearizable read of one revision; of all of range 0 only if this node's copy lags.
    pub(crate) async fn current_users(&self, deadline: Deadline) -> Result<Arc<Records>, ApiError> {
        let store = self.context.system_range.store()?;
        let newest = store.revision(Bytes::from_static(AUTH), deadline).await?;
        let delivered = Deadline::after(DELIVERY_MAX.min(deadline.remaining() / 2));
        loop {
            let own = self.context.system_range.load();
            if own.cluster.is_some() && revision_of(own.auth.as_ref()) >= newest {
                return Ok(own);
            }
            if delivered.has_passed() {
                break;
            }
            holdfast_runtime::sleep(POLL.min(delivered.remaining())).await;
        }
        let records = store.records(ReadLevel::Linearizable, deadline).await?;
        self.context.metadata_watcher.publish(&records);
        Ok(Arc::new(records))
    }

    /// Changes the users. Reachable nodes enforce the change when this returns, or a few seconds
    /// later.
    ///
    /// # Errors
    /// [`ApiError::FailedPrecondition`]: the cluster version has no users; and the errors of
    /// `change`, after which nothing has changed.
    pub(crate) async fn change_users(
        &self,
        change: UserChange<'_>,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let records = self.context.system_range.records_for_version(USERS, deadline).await?;
        let version = records.cluster_version();
        if version < USERS {
            return Err(ApiError::FailedPrecondition(format!(
                "the cluster is at version {version}, but users need version {USERS}; {OLD_VERSION}"
            )));
        }
        for _ in 0..ATTEMPTS_MAX {
            let records = self.current_users(deadline).await?;
            let mut users = records.users();
            change(&mut users)?;
            let changes = users.revision;
            if !records.has_separate_users() && self.allows_separate_users() {
                self.separate_users(&records, deadline).await?;
                continue;
            }
            if self.write_change(&records, users, true, deadline).await? {
                self.await_users(changes, deadline).await;
                return Ok(());
            }
        }
        Err(ApiError::FailedPrecondition(TOO_MANY_CONFLICTS.into()))
    }

    /// Makes a change that may affect any number of users, but gives no keyspace another owner. All
    /// of it takes effect at once. Nothing is written if `change` leaves the users as they are.
    ///
    /// # Errors
    /// Those of `change`, after which nothing has changed.
    pub(crate) async fn import_users(
        &self,
        change: UserChange<'_>,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            let records = self.current_users(deadline).await?;
            let before = records.users();
            let mut users = before.clone();
            change(&mut users)?;
            let changes = users.revision;
            let is_done = if users == before {
                true
            } else if before.users.is_empty() && before.tenants.is_empty() {
                self.replace_empty(&records, users, deadline).await?
            } else {
                self.write_change(&records, users, false, deadline).await?
            };
            if is_done {
                self.await_users(changes, deadline).await;
                return Ok(());
            }
        }
        Err(ApiError::FailedPrecondition(TOO_MANY_CONFLICTS.into()))
    }

    /// Stores `next` as separate records, in a cluster that has no users according to `records`.
    /// Returns false if another change has intervened; the users are then not affected.
    async fn replace_empty(
        &self,
        records: &Records,
        next: AuthRecord,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        let store = self.context.system_range.store()?;
        let key = Bytes::from_static(AUTH);
        // Separate records are ignored beside a single record, until the last step writes the head.
        let single = put_step(key.clone(), records.users().encode_to_vec());
        let mut revision = revision_of(records.auth.as_ref());
        let steps = records.writes_of_users(next);
        let mut chunks = steps.chunks(STEPS_MAX - 1).peekable();
        while let Some(chunk) = chunks.next() {
            let mut steps = chunk.to_vec();
            steps.extend(chunks.peek().map(|_| single.clone()));
            let unchanged = vec![at_revision(key.clone(), revision)];
            match store.transact_at(unchanged, steps, deadline).await? {
                Some(written) => revision = written,
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Whether all nodes have reached the version in which each user has its own record.
    fn allows_separate_users(&self) -> bool {
        self.context.versions.common() >= USER_RECORDS
    }

    /// Replaces the single record of users in `records` by separate ones. Stops without an error if
    /// that record has changed. The users are the same whether or not this finishes.
    pub(crate) async fn separate_users(
        &self,
        records: &Records,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let users = records.users();
        let count = users.users.len();
        if count == 0 {
            return self.replace_empty(records, users, deadline).await.map(drop);
        }
        for steps in records.writes_of_users(users).chunks(STEPS_MAX) {
            let change = Transaction { steps: steps.to_vec(), ..Transaction::default() };
            if !self.write_with_users(records, change, deadline).await? {
                return Ok(());
            }
        }
        tracing::info!(users = count, "migrated users and roles to individual records");
        Ok(())
    }

    /// Stores `next`, with the owners that it changes, if the users are still as in `records`.
    /// Returns whether they were.
    async fn write_change(
        &self,
        records: &Records,
        next: AuthRecord,
        gives_data: bool,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        let mut change = records.writes_of_owners(&next, gives_data);
        let has_owners = !change.is_empty();
        let steps_max = STEPS_MAX.saturating_sub(change.compares.len() + change.steps.len());
        change.steps.extend(records.change_of_users(next, steps_max));
        let is_written = self.write_with_users(records, change, deadline).await?;
        if has_owners && !is_written {
            self.context.metadata_watcher.catch_up(deadline).await?;
        }
        Ok(is_written)
    }

    /// Carries out `change` if the users are still as in `records`; returns whether it did.
    pub(crate) async fn write_with_users(
        &self,
        records: &Records,
        mut change: Transaction,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        change.require(Bytes::from_static(AUTH), revision_of(records.auth.as_ref()));
        self.context.system_range.store()?.transact(change.compares, change.steps, deadline).await
    }

    /// Waits until this node and the connected ones have the users as of `revision`. It waits a few
    /// seconds at most for slow nodes.
    async fn await_users(&self, revision: u64, deadline: Deadline) {
        let is_known = || {
            let records = self.context.system_range.peek();
            records.auth.as_ref().is_some_and(|auth| auth.value.revision >= revision)
        };
        let known = async {
            while !is_known() {
                holdfast_runtime::sleep(POLL).await;
            }
        };
        // A node that takes longer learns of the change later; that is not an error.
        let _ = deadline.min(Deadline::after(PROPAGATION_TIMEOUT)).limit(known).await;
        self.context.metadata_watcher.await_peer_maps(deadline).await;
    }
}
