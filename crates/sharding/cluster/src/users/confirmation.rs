//! Periodically confirms with the system range (range 0) that this node's copy of the users is
//! current.
//!
//! Range 0 stores the cluster's metadata, with the users in its `auth` record. `context.roles` is
//! the copy with which this node authorizes requests. The loop runs only if the configuration
//! limits how long that copy may be used without a confirmation.

use std::sync::Arc;
use std::time::Duration;

use holdfast_gateway::api::ApiError;
use holdfast_runtime::Deadline;

use super::Users;
use crate::control::{ControlLoop, Trigger};
use crate::shared::Context;
use crate::system_range::transaction::revision_of;

/// Number of attempts to confirm the users within the staleness limit.
const CONFIRMATIONS: u32 = 4;
/// Pause after an attempt that failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The loop that confirms the users with range 0.
pub(crate) struct UserConfirmation {
    context: Arc<Context>,
    users: Arc<Users>,
}

impl UserConfirmation {
    pub(crate) fn new(context: &Arc<Context>, users: &Arc<Users>) -> Self {
        Self { context: context.clone(), users: users.clone() }
    }

    async fn confirm_users_once(&self, deadline: Deadline) -> Result<(), ApiError> {
        let requested_at = self.context.clock.monotonic();
        // `current_users` reads range 0 linearizably, and `peek` returns the node's cached copy.
        let newest = revision_of(self.users.current_users(deadline).await?.auth.as_ref());
        if self.context.roles.are_known()
            && revision_of(self.context.system_range.peek().auth.as_ref()) >= newest
        {
            self.context.roles.confirm(requested_at);
        }
        Ok(())
    }
}

impl ControlLoop for UserConfirmation {
    fn first_trigger(&self) -> Trigger {
        Trigger::Now
    }

    /// Makes one attempt, and returns when the next is due. Exits if there is no staleness limit.
    async fn step(&mut self) -> Trigger {
        let Some(staleness_max) = self.context.roles.staleness_max() else { return Trigger::Exit };
        let interval = staleness_max / CONFIRMATIONS;
        let confirmed = self.confirm_users_once(Deadline::after(interval)).await;
        if self.context.roles.is_stale(self.context.clock.monotonic()) {
            // Makes open streams check their permissions again.
            self.context.roles.recheck_streams();
        }
        if let Err(error) = confirmed {
            tracing::debug!(%error, "range 0 does not confirm the users");
            return Trigger::After(RETRY_INTERVAL.min(interval));
        }
        Trigger::After(interval)
    }
}
