//! Confirms that this node's copy of the users is current, if it may only be used for a limited
//! time.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_gateway::api::ApiError;
use holdfast_gateway::roles::Roles;
use holdfast_runtime::{Deadline, Stop};

use super::Users;
use crate::deps::SystemDeps;
use crate::shared::Shared;
use crate::system_range::SystemRange;
use crate::system_range::transaction::revision_of;

/// Attempts to confirm the users while the last confirmation counts.
const CONFIRMATIONS: u32 = 4;
/// Pause after an attempt that failed.
const ASK_AGAIN: Duration = Duration::from_millis(250);

/// The loop that confirms the users with range 0.
pub(crate) struct UserConfirmation {
    clock: Arc<dyn Clock>,
    system_range: Arc<SystemRange>,
    roles: Arc<Roles>,
    users: Arc<Users>,
}

impl UserConfirmation {
    pub(crate) fn new(deps: &SystemDeps, shared: &Shared, users: &Arc<Users>) -> Self {
        Self {
            clock: deps.clock.clone(),
            system_range: shared.system_range.clone(),
            roles: shared.roles.clone(),
            users: users.clone(),
        }
    }

    /// Confirms again and again that this node knows the newest users, if they count only for a
    /// limited time without that.
    pub(crate) async fn run(self, stop: Stop) {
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
        let newest = revision_of(self.users.current_users(deadline).await?.auth.as_ref());
        if self.roles.are_known() && revision_of(self.system_range.peek().auth.as_ref()) >= newest {
            self.roles.confirm(asked);
        }
        Ok(())
    }
}
