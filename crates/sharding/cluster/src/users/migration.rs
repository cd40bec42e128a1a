//! Migrates the users from a single record of the system range (range 0) to one record each.
//!
//! It also records the owners of etcd keyspaces. Older versions only implied them: a keyspace
//! belonged to the tenant of the same name. Both steps become due after an upgrade.
//!
//! Range 0 is the shard with the cluster's metadata. A *tenant* is a group of etcd clients with a
//! CA of its own, and an *owner* is a tenant's identity, which survives a change of that CA. The
//! node runs its background loops in periodic *rounds*, and `Trigger::Round` schedules a step for
//! the next one.

use std::sync::Arc;
use std::time::Duration;

use holdfast_gateway::api::ApiError;
use holdfast_model::RangeId;
use holdfast_runtime::Deadline;

use super::Users;
use crate::control::{ControlLoop, Trigger};
use crate::shared::Context;

/// Longest time for one attempt to migrate the users. The next attempt continues it.
const MIGRATION_MAX: Duration = Duration::from_secs(60);

/// The loop that starts the migration.
pub(crate) struct UserMigration {
    context: Arc<Context>,
    users: Arc<Users>,
}

impl UserMigration {
    pub(crate) fn new(context: &Arc<Context>, users: &Arc<Users>) -> Self {
        Self { context: context.clone(), users: users.clone() }
    }

    async fn migrate(&self) -> Result<(), ApiError> {
        // `records` is this node's copy of range 0, and its `auth` is the old single record.
        let (records, deadline) =
            (self.context.system_range.load(), Deadline::after(MIGRATION_MAX));
        // A single record without users may belong to an import that is in progress.
        let has_users = records.auth.as_ref().is_some_and(|auth| !auth.value.users.is_empty());
        // Separate records are allowed once all nodes can read them.
        if has_users && self.users.allows_separate_users() {
            return self.users.separate_users(&records, deadline).await;
        }
        // A transaction that stores the owners that are still only implied.
        let owners = records.writes_of_implied_owners();
        if !owners.is_empty() {
            // Run again soon: one transaction may not fit all owners.
            self.context.rounds.request_more();
            // It applies only if the users are still as in `records`.
            self.users.write_with_users(&records, owners, deadline).await?;
        }
        Ok(())
    }
}

impl ControlLoop for UserMigration {
    fn first_trigger(&self) -> Trigger {
        Trigger::Round
    }

    /// Writes the records once all nodes can read them. The leader of range 0 does it, so that not
    /// every node writes the same copies.
    async fn step(&mut self) -> Trigger {
        if self.context.registry.hosted().get(&RangeId(0)).is_some_and(|hosted| hosted.leads())
            && let Err(error) = self.migrate().await
        {
            tracing::warn!(%error, "cannot migrate the users yet; will retry");
        }
        Trigger::Round
    }
}
