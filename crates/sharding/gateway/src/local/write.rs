//! Proposes commands to the Raft log of a local replica, and converts their errors for the client.
//!
//! A *command* is one write request to one *range* (shard), with one *item* per operation. The
//! `Executor`, which runs requests on this node's replicas, takes it through these steps:
//!
//! 1. A command of a backup or restore (a *fill*) takes a separate path.
//! 2. A *suspended* range, such as one that is being restored, rejects clients before their
//!    commands reach the log.
//! 3. The command is authorized, and waits for its keyspace's rate limit. After a wait, it is
//!    authorized again.
//! 4. It is proposed. It waits if compactions are behind, or if a transaction across ranges has
//!    locked (*claimed*) one of its keys. After either wait, it is authorized again.
//! 5. If the keyspace's users changed between steps 3 and 4, the state machine refuses it as
//!    *outdated*. It then starts again at step 3, a limited number of times.

use std::time::Duration;

use holdfast_env::defect;
use holdfast_kv as kv;
use holdfast_model::{LeaseId, RangeEpoch, RangeId};
use holdfast_replica::{AuthRecheck, ClaimWaitResult, ProposeError, Replica, ends_transactions};
use holdfast_runtime::Deadline;
use holdfast_runtime::stages;

use super::backup::is_fill;
use super::bulk::{is_bulk, is_etcd};
use super::epochs::logged_epoch;
use super::{AUTHORIZATIONS_MAX, Executor, claim_timeout, no_leader, stopped};
use crate::auth::Identity;
use crate::query::{CommandResult, refusal_to_error};
use crate::topology::epoch_of;
use crate::types::{ApiError, Header};

/// The first cluster version in which ranges split.
const SPLITS_VERSION: u32 = 5;

impl Executor {
    /// Authorizes `command` of `who`, stamps it with the user, and proposes it on `replica`.
    pub(crate) async fn propose(
        &self,
        replica: &Replica,
        who: &Identity,
        command: &mut kv::Command,
        deadline: Deadline,
    ) -> Result<CommandResult, ApiError> {
        // Records the range for the log of slow requests.
        let _attempt = stages::attempt(replica.options().range.0, 0);
        // The commands of backups and restores have their own authorization, and no rate limit.
        if is_fill(command) {
            // In a box, because it is rare.
            return Box::pin(self.fill(replica, who, command, deadline)).await;
        }
        // The state machine would reject it too, but every retry of every client would grow the
        // log. While data is being copied in from an etcd cluster (a migration), `while_suspended`
        // instead waits for the range to resume, or responds to lease renewals itself.
        if replica.reader().is_suspended()
            && replica.is_leader()
            && !passes_suspension(command)
            && let Some(renewed) =
                Box::pin(self.while_suspended(replica, who, command, deadline)).await?
        {
            return Ok(renewed);
        }
        // `epoch` is the range's split counter as the sender knew it, so that replicas can reject
        // the command after a split. Nodes before this version cannot check it when they apply the
        // command, so `logged_epoch` returns 0 (no check) while any may be left.
        if command.epoch != 0 && self.topology.local.version() < SPLITS_VERSION {
            command.epoch = logged_epoch(replica, RangeEpoch(command.epoch))?.0;
        }
        let mut authorizations = 0;
        // The keyspace's rate limit, if one applies to this caller.
        let budget = self.rates.budget(replica.options().range, who);
        let mut _reservation = None;
        loop {
            self.authorizer.allow_command(replica, who, command, deadline).await?;
            if let (Some(budget), 0) = (&budget, authorizations) {
                // Boxed, so that the state of a put without a rate limit stays small.
                let admitted =
                    Box::pin(self.rates.admit_command(budget, command, deadline)).await?;
                if admitted.as_ref().is_some_and(|admitted| admitted.has_waited) {
                    self.authorizer.allow_command(replica, who, command, deadline).await?;
                }
                _reservation = admitted;
            }
            authorizations += 1;
            let mut proposed = self.propose_or_renew(replica, who, command, deadline).await?;
            if authorizations >= AUTHORIZATIONS_MAX || !proposed.is_outdated() {
                self.hot_keys.count_command(replica.options().range, who, command, &proposed.items);
                if let Some(budget) = &budget {
                    let results = &mut proposed.items;
                    Box::pin(self.rates.charge_command(budget, command, results, deadline)).await;
                }
                return Ok(proposed);
            }
        }
    }

    /// Proposes an authorized command. Lease renewals are batched with others instead.
    pub(super) async fn propose_or_renew(
        &self,
        replica: &Replica,
        who: &Identity,
        command: &kv::Command,
        deadline: Deadline,
    ) -> Result<CommandResult, ApiError> {
        if let Some(leases) = renewals_of(command) {
            return self.renew(replica, leases, deadline).await;
        }
        // A command that waits for a transaction's key locks is authorized again afterwards, since
        // that transaction may attach keys to its lease.
        let recheck: &AuthRecheck<'_> = &move |rest| {
            let mut rest = rest.clone();
            Box::pin(async move {
                is_fill(&rest)
                    || self
                        .authorizer
                        .allow_command(replica, who, &mut rest, deadline)
                        .await
                        .is_ok()
            })
        };
        let range = replica.options().range;
        // A *bulk* transaction may delete more than the default limit of 100,000 keys. It needs a
        // permit for one of the few threads that apply such transactions.
        let acquire_permit = || Box::pin(self.bulk.acquire(range, deadline));
        let permit = if is_bulk(command) { Some(acquire_permit().await?) } else { None };
        let mut waited = ClaimWaitResult::default();
        let mut proposed = replica.propose_items(command, deadline, &mut waited, recheck).await;
        if proposed == Err(ProposeError::DiskFull)
            && self.topology.local.accepts_writes_again(range)
        {
            // A deletion frees quota at once, not only when sizes are next compared.
            proposed = replica.propose_items(command, deadline, &mut waited, recheck).await;
        }
        // If it needs a higher limit of keys, and its keyspace has one, retry it as a bulk
        // transaction.
        if let Ok(first) = &proposed
            && let Some(bulk) = self.as_bulk(replica, command, &first.outcomes)
        {
            let _permit = if permit.is_none() { Some(acquire_permit().await?) } else { None };
            proposed = replica.propose_items(&bulk, deadline, &mut waited, recheck).await;
        }
        self.record_claim_wait(waited.time);
        let result = |outcome| match (&waited.error, outcome) {
            (Some(error), kv::Outcome::Refused(kv::Refusal::Claimed { .. })) => {
                Err(self.proposal_error(range, ProposeError::clone(error), deadline))
            }
            (_, kv::Outcome::Refused(kv::Refusal::TooManyKeys { limit })) if is_etcd(command) => {
                Err(self.too_many_keys(replica, limit))
            }
            (_, outcome) => refusal_to_error(outcome),
        };
        match proposed {
            Ok(committed) => Ok(CommandResult {
                header: Header {
                    revision: committed.point.revision,
                    clock_ms: committed.point.clock_ms,
                    term: committed.term,
                    epoch: committed.epoch,
                    ..self.topology.header_of(replica)
                },
                items: committed.outcomes.into_iter().map(result).collect(),
            }),
            Err(error) => Err(self.proposal_error(range, error, deadline)),
        }
    }

    /// Renews leases together with other renewals at the same time.
    async fn renew(
        &self,
        replica: &Replica,
        leases: Vec<LeaseId>,
        deadline: Deadline,
    ) -> Result<CommandResult, ApiError> {
        match replica.renew(leases, deadline).await {
            Ok(renewed) => {
                let header = Header {
                    revision: renewed.point.revision,
                    clock_ms: renewed.point.clock_ms,
                    term: renewed.term,
                    epoch: renewed.epoch,
                    ..self.topology.header_of(replica)
                };
                // After a split, only the new range knows whether a lease of the upper half is
                // alive.
                let item = match renewed.renewals.iter().any(|renewal| renewal.is_foreign) {
                    true => Err(ApiError::Split { epoch: epoch_of(replica).max(renewed.epoch) }),
                    false => Ok(kv::Outcome::Renewed(renewed.renewals)),
                };
                Ok(CommandResult { header, items: vec![item] })
            }
            Err(error) => Err(self.proposal_error(replica.options().range, error, deadline)),
        }
    }

    pub(crate) fn proposal_error(
        &self,
        range: RangeId,
        error: ProposeError,
        deadline: Deadline,
    ) -> ApiError {
        match error {
            ProposeError::NotLeader { leader: Some((_, node)) } => {
                self.topology.not_leader(range, Some(node))
            }
            ProposeError::NotLeader { leader: None } => no_leader(range),
            ProposeError::Overloaded { budget, retry_after } => {
                ApiError::Overloaded { what: budget.to_owned(), retry_after }
            }
            ProposeError::DiskFull => self.out_of_space_error(range),
            ProposeError::DiskBehind { retry_after } => self.slow_disk_error(range, retry_after),
            ProposeError::TooLarge { bytes, max } => ApiError::TooLarge {
                what: "write size in bytes".to_owned(),
                limit: max as u64,
                given: bytes as u64,
            },
            ProposeError::Deadline => ApiError::Deadline(format!("range {} is busy", range.0)),
            ProposeError::Unknown(reason) => ApiError::OutcomeUnknown {
                reason: reason.to_owned(),
                deadline: deadline.has_passed(),
            },
            ProposeError::Claimed => claim_timeout(range),
            ProposeError::GaveWay => ApiError::GaveWay,
            // The retry is authorized from the start, and reports the reason.
            ProposeError::Outdated => ApiError::NotReady(error.to_string()),
            ProposeError::Suspended => ApiError::Suspended,
            ProposeError::Stopped => stopped(range),
        }
    }

    /// Returns the reason why a range led by this node rejects writes that add data.
    fn out_of_space_error(&self, range: RangeId) -> ApiError {
        if let Some(error) = self.quota_used_up(range) {
            return error;
        }
        // This lasts only until another node has taken over the range, so the request can wait.
        if self.topology.local.is_transferring_for_space(range) {
            return ApiError::NotReady(format!(
                "the disk of the leader of range {} is full; another node is taking over",
                range.0
            ));
        }
        self.topology.local.full_disks(range)
    }

    /// The reason why a range led by this node takes no writes until its disk has caught up.
    fn slow_disk_error(&self, range: RangeId, retry_after: Duration) -> ApiError {
        // Another node may lead already: this one learns of it only when its disk responds.
        if self.topology.local.is_transferring_for_space(range) {
            return ApiError::NotReady(format!(
                "the disk of the leader of range {} cannot keep up; another node is taking over",
                range.0
            ));
        }
        ApiError::Overloaded {
            what: "too many writes are waiting for the disk".to_owned(),
            retry_after,
        }
    }

    /// Returns the error for a range whose keyspace has used up its quota, and counts the
    /// rejection; `None` if it has quota left.
    fn quota_used_up(&self, range: RangeId) -> Option<ApiError> {
        if self.topology.local.replica(range).is_some_and(|own| own.reader().is_suspended()) {
            // The quota does not apply to imports.
            return None;
        }
        let map = self.topology.map.peek();
        let usage = self.topology.local.usage(map.keyspace_of_range(range)?.id)?;
        let used_up = usage.used_up()?;
        let (limit, quota) = used_up.quota();
        let keyspace = self.topology.keyspace_of_range(range)?;
        self.observer.limited(&keyspace, limit);
        Some(ApiError::QuotaUsedUp { keyspace, quota, reason: used_up.to_string() })
    }
}

/// Whether a command belongs to a transaction across ranges that began before a suspension.
fn passes_suspension(command: &kv::Command) -> bool {
    // Seeded bug, enabled only by tests: a suspended range rejects these commands too.
    ends_transactions(command) && !defect!(SUSPENDED_REFUSES)
}

/// The leases of a command that only renews.
pub(super) fn renewals_of(command: &kv::Command) -> Option<Vec<LeaseId>> {
    match (&command.session, command.items.as_slice()) {
        (None, [kv::Item { operation: Some(kv::Operation::Renew(renew)), .. }]) => {
            Some(renew.leases.iter().copied().map(LeaseId).collect())
        }
        _ => None,
    }
}
