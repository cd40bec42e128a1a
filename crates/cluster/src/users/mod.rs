//! Reads, changes and migrates the users of the cluster. Every change is made of one state of them.
//! `user_records.rs` describes how range 0 stores them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_gateway::api::{ApiError, ReadLevel};
use holdfast_gateway::roles::UserChange;
use holdfast_kv::command::TxnStep;
use holdfast_model::RangeId;
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use holdfast_runtime::{Deadline, Stop};
use prost::Message;

use super::System;
use super::transaction::revision_of;
use super::keyspaces::{LOOK, OTHERS_MAX};
use super::layout::{AUTH, Records};
use super::orders::{ATTEMPTS_MAX, BUSY, OLD_VERSION};
use super::store::{at_revision, put_step};
use crate::versions::{USER_RECORDS, USERS};

/// Longest time for which a starting node serves no clients because it may not know the users.
const KNOWN_MAX: Duration = Duration::from_secs(5);
/// Attempts to confirm the users while the last confirmation counts.
const CONFIRMATIONS: u32 = 4;
/// Pause after an attempt that failed.
const ASK_AGAIN: Duration = Duration::from_millis(250);
/// Longest wait for the watch of range 0 to deliver a change of the users, before all are read.
const DELIVERY_MAX: Duration = Duration::from_millis(500);
/// Longest time for one attempt to migrate the users. The next attempt continues it.
const MIGRATION_MAX: Duration = Duration::from_secs(60);
/// Maximum number of writes in a transaction that also compares one record.
const STEPS_MAX: usize = TRANSACTION_OPERATIONS_MAX - 1;

impl System {
    /// Waits until this node knows the users as well as the nodes that it has met, for some seconds
    /// at most. It may have been away while users were enabled: by its own map, callers might do
    /// everything. And clients that show a key or a token are recognized only from then on.
    ///
    /// `met` is the newest revision of a map that another node has reported.
    pub async fn know_users(&self, met: u64) {
        let is_current = || self.map.peek().revision.0 >= met;
        let is_open = !self.map.peek().has_users && is_current();
        if self.files.membership().is_none() || is_open {
            return;
        }
        let known = async {
            while !(self.roles.are_known() && is_current()) {
                holdfast_runtime::sleep(LOOK).await;
            }
        };
        if Deadline::after(KNOWN_MAX).limit(known).await.is_err() {
            tracing::warn!("cannot reach range 0, so this node may use outdated users and roles");
        }
    }

    /// Confirms again and again that this node knows the newest users, if they count only for a
    /// limited time without that.
    pub(super) async fn confirm_users(self: Arc<Self>, stop: Stop) {
        let Some(most) = self.roles.staleness_max() else { return };
        let interval = most / CONFIRMATIONS;
        while !stop.is_wanted() {
            let confirmed = stop.or(self.confirm_users_once(Deadline::after(interval))).await;
            if self.roles.is_stale(self.clock.monotonic()) {
                self.roles.judge_again();
            }
            let pause = match confirmed {
                Some(Err(error)) => {
                    tracing::debug!(%error, "range 0 does not confirm the users");
                    ASK_AGAIN.min(interval)
                }
                _ => interval,
            };
            stop.or(holdfast_runtime::sleep(pause)).await;
        }
    }

    async fn confirm_users_once(&self, deadline: Deadline) -> Result<(), ApiError> {
        let asked = self.clock.monotonic();
        let newest = revision_of(self.current_users(deadline).await?.auth.as_ref());
        if self.roles.are_known() && revision_of(self.records.load().auth.as_ref()) >= newest {
            self.roles.confirm(asked);
        }
        Ok(())
    }

    /// Has this node judge callers by the users in `records`, unless it knows newer ones.
    pub(super) fn publish_users(&self, records: &Records) {
        // Most changes of range 0 are not about users, and must not cost a copy of them.
        let changes = records.auth.as_ref().map_or(0, |auth| auth.value.revision);
        let is_newer = !self.roles.are_known() || self.roles.revision() < changes;
        self.roles.publish(is_newer.then(|| records.users()).as_ref(), records.revision);
    }

    /// Returns a copy of range 0 with every change of the users that was complete before this call.
    /// Cost: a linearizable read of one revision; of all of range 0 only if this node's copy lags.
    pub(super) async fn current_users(&self, deadline: Deadline) -> Result<Arc<Records>, ApiError> {
        let store = self.store()?;
        let newest = store.revision(Bytes::from_static(AUTH), deadline).await?;
        let delivered = Deadline::after(DELIVERY_MAX.min(deadline.remaining() / 2));
        loop {
            let own = self.records.load_full();
            if own.cluster.is_some() && revision_of(own.auth.as_ref()) >= newest {
                return Ok(own);
            }
            if delivered.has_passed() {
                break;
            }
            holdfast_runtime::sleep(LOOK.min(delivered.remaining())).await;
        }
        let records = store.records(ReadLevel::Linearizable, deadline).await?;
        self.publish(&records);
        Ok(Arc::new(records))
    }

    /// Changes the users. Nodes that answer act by the change when this returns, or some seconds
    /// later.
    ///
    /// # Errors
    /// [`ApiError::FailedPrecondition`]: a program that can take part does not know of users; and
    /// the errors of `change`, after which nothing has changed.
    pub(super) async fn change_users(
        &self,
        change: UserChange<'_>,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let records = self.records.load_full();
        if records.cluster.is_none() {
            return Err(ApiError::NotReady("this node has not read range 0 yet".into()));
        }
        let version = records.cluster_version();
        if version < USERS {
            return Err(ApiError::FailedPrecondition(format!(
                "the cluster is at version {version}, users need version {USERS}: {OLD_VERSION}"
            )));
        }
        for _ in 0..ATTEMPTS_MAX {
            let records = self.current_users(deadline).await?;
            let mut users = records.users();
            change(&mut users)?;
            let changes = users.revision;
            let steps = if records.has_separate_users() {
                records.writes_of_users(users)
            } else if self.allows_separate_users() {
                self.separate_users(&records, deadline).await?;
                continue;
            } else {
                vec![put_step(Bytes::from_static(AUTH), users.encode_to_vec())]
            };
            if self.write_users(&records, steps, deadline).await? {
                self.await_users(changes, deadline).await;
                return Ok(());
            }
        }
        Err(ApiError::FailedPrecondition(BUSY.into()))
    }

    /// Migrates the users to separate records once all nodes can read them. The leader of range 0
    /// does it, so that not every node writes the same copies.
    pub(super) async fn migrate_users(self: Arc<Self>, stop: Stop) {
        let mut rounds = self.rounds.follow();
        while stop.or(rounds.due()).await.is_some() {
            let records = self.records.load_full();
            if records.has_separate_users() {
                return;
            }
            let leads = || self.registry.hosted().get(&RangeId(0)).is_some_and(|h| h.leads());
            if records.auth.is_some() && self.allows_separate_users() && leads() {
                let migrated = self.separate_users(&records, Deadline::after(MIGRATION_MAX));
                if let Some(Err(error)) = stop.or(migrated).await {
                    tracing::warn!(%error, "cannot migrate the users yet; will retry");
                }
            }
        }
    }

    /// Whether all nodes have reached the version in which each user has its own record.
    fn allows_separate_users(&self) -> bool {
        self.versions().common() >= USER_RECORDS
    }

    /// Replaces the single record of users in `records` by separate ones. Stops without an error if
    /// that record has changed. The users are the same whether or not this finishes.
    pub(super) async fn separate_users(
        &self,
        records: &Records,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let users = records.users();
        let count = users.users.len();
        for steps in records.writes_of_users(users).chunks(STEPS_MAX) {
            if !self.write_users(records, steps.to_vec(), deadline).await? {
                return Ok(());
            }
        }
        tracing::info!(users = count, "each user and role has its own record now");
        Ok(())
    }

    /// Runs `steps` if the users are still as in `records`; returns whether they were.
    async fn write_users(
        &self,
        records: &Records,
        steps: Vec<TxnStep>,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        let unchanged = at_revision(Bytes::from_static(AUTH), revision_of(records.auth.as_ref()));
        self.store()?.transact(vec![unchanged], steps, deadline).await
    }

    /// Waits until this node and the connected ones know the users as of `revision`. Slow ones are
    /// waited for some seconds at most.
    async fn await_users(&self, revision: u64, deadline: Deadline) {
        let is_known = || {
            let records = self.records.load();
            records.auth.as_ref().is_some_and(|auth| auth.value.revision >= revision)
        };
        let known = async {
            while !is_known() {
                holdfast_runtime::sleep(LOOK).await;
            }
        };
        // A node that takes longer learns of the change later; that is not an error.
        let _ = deadline.min(Deadline::after(OTHERS_MAX)).limit(known).await;
        self.await_others(deadline).await;
    }
}
