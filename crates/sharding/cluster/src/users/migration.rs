//! A background task that updates two kinds of cluster metadata after an upgrade. Both are stored
//! in the *system range* (range 0), a dedicated shard.
//!
//! 1. Older versions keep all users in a single record. This task gives each user its own.
//! 2. A *tenant* is a group of etcd clients with its own CA. Older versions assume that the
//!    keyspace `red` belongs to whichever tenant is called `red`. This task stores that tenant's
//!    identity in the keyspace's record, as its *owner*. The identity survives a change of the CA.
//!
//! The node runs its background tasks in periodic *rounds*. A `step` that returns `Trigger::Round`
//! is called again in the next one.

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
        // A transaction that stores the owner of each tenant's keyspace that has none recorded.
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
