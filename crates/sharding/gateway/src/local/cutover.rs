//! Serves requests during the *cut-over*, the last step of a migration from etcd, in which clients
//! switch to Holdfast.
//!
//! The migration copies etcd's data into a keyspace (a named set of keys) that has a single *range*
//! (Raft group). That range is *suspended*: it rejects all clients until the migration *resumes*
//! it. But clients arrive before that, and some give up at the first error. So they are treated as
//! follows:
//!
//! | phase | logins | reads and writes | lease renewals |
//! |---|---|---|---|
//! | data is being copied | rejected | rejected | rejected |
//! | etcd rejects writes, but a rollback to it is possible | served | wait | wait |
//! | etcd no longer responds, until `renews_until_ms` | served | wait | confirmed |
//! | the range is resumed | served | served | served |
//!
//! The two middle phases are the cut-over. Times are in *range time*, the range's replicated clock.
//! The `Executor` runs operations on this node's replicas.

use std::time::Duration;

use holdfast_kv as kv;
use holdfast_model::LeaseId;
use holdfast_model::migration::Switch;
use holdfast_replica::Replica;
use holdfast_runtime::stages::{Stage, during};
use holdfast_runtime::{Deadline, sleep};

use super::Executor;
use super::write::renewals_of;
use crate::auth::Identity;
use crate::disk::ReadKind;
use crate::query::{CommandResult, Query};
use crate::types::{ApiError, Header};

/// The pause between two checks of a waiting request.
const RECHECK_PAUSE: Duration = Duration::from_millis(20);

impl Executor {
    /// Handles a command at the leader of a suspended range. Returns `None` if the range has been
    /// resumed, so that the command can be proposed.
    pub(super) async fn while_suspended(
        &self,
        replica: &Replica,
        who: &Identity,
        command: &mut kv::Command,
        deadline: Deadline,
    ) -> Result<Option<CommandResult>, ApiError> {
        // The leases that the command renews; `None` for any other command.
        let leases = renewals_of(command);
        wait(replica, deadline, || leases.is_some() && accepts_renewals(replica)).await;
        if let Some(leases) = leases.filter(|_| accepts_renewals(replica)) {
            self.authorizer.allow_command(replica, who, command, deadline).await?;
            // Another leader may have resumed the range, and started the TTLs. So wait until this
            // replica has applied all acknowledged writes.
            self.catch_up(replica, deadline).await?;
            if accepts_renewals(replica) {
                return self.confirm_renewals(replica, leases, deadline).await.map(Some);
            }
        }
        if replica.reader().is_suspended() { Err(ApiError::Suspended) } else { Ok(None) }
    }

    /// Confirms renewals without storing them: resuming the keyspace gives every lease a full TTL.
    async fn confirm_renewals(
        &self,
        replica: &Replica,
        leases: Vec<LeaseId>,
        deadline: Deadline,
    ) -> Result<CommandResult, ApiError> {
        let clock_ms = replica.range_time_ms();
        let read = move |reader: &kv::Reader| {
            let renewal = |id: &LeaseId| {
                let ttl_ms = reader.lease(*id)?.map_or(0, |lease| lease.ttl_ms);
                let expires_at_ms = if ttl_ms == 0 { 0 } else { clock_ms.saturating_add(ttl_ms) };
                // A TTL of 0 reports a missing lease. `is_foreign` would mean that another range
                // owns the lease.
                Ok(kv::Renewal { id: *id, ttl_ms, expires_at_ms, is_foreign: false })
            };
            leases.iter().map(renewal).collect()
        };
        let renewals =
            self.disk.read_disk(ReadKind::Lookup, deadline, replica.reader(), read).await?;
        let header = Header { clock_ms, ..self.topology.header_of(replica) };
        Ok(CommandResult { header, items: vec![Ok(kv::Outcome::Renewed(renewals))] })
    }
}

/// Whether the range rejects `query` because it is suspended.
pub(super) fn refuses(replica: &Replica, query: &Query) -> bool {
    let may_log_in =
        || matches!(query, Query::Authenticate { .. }) && current_cutover(replica).is_some();
    // Some queries ignore the suspension, so that operators can still count, alter and drop the
    // keyspace.
    replica.reader().is_suspended() && !query.ignores_suspension() && !may_log_in()
}

/// Waits while a cut-over is in progress, unless `is_served` allows the request earlier. It leaves
/// time to return a rejection, without which the caller would not know the outcome.
pub(super) async fn wait(replica: &Replica, deadline: Deadline, is_served: impl Fn() -> bool) {
    let until = Deadline::after(deadline.remaining() / 4 * 3);
    while current_cutover(replica).is_some() && !is_served() && until.remaining() > RECHECK_PAUSE {
        // `during` attributes the time to this stage in the log of slow requests.
        during(Stage::Admission, sleep(RECHECK_PAUSE)).await;
    }
}

/// Whether the cut-over is in the phase in which leases can be renewed.
fn accepts_renewals(replica: &Replica) -> bool {
    current_cutover(replica).is_some_and(|switch| replica.range_time_ms() < switch.renews_until_ms)
}

/// Returns the cut-over in progress, which the migration records in the *import cursor*, the
/// progress record that it stores in the range.
fn current_cutover(replica: &Replica) -> Option<Switch> {
    Switch::of(&replica.reader().import_cursor())
}
