//! Decides which leases can still be renewed after a restore has replaced a keyspace by another
//! one, its *successor*.
//!
//! The successor has the leases and locks of the time of the backup. A client that simply kept
//! renewing its lease could believe that it holds a lock that is now another's. So the replacement
//! first makes all leases of the successor *stale*: they cannot be renewed, and expire. This module
//! *confirms* (makes renewable again) those that the restore has not changed. For example:
//!
//! * Lease 7 has the key `a` in both keyspaces. It is confirmed.
//! * Lease 8 has ended since the backup, so only the successor has it. It stays stale.
//! * If lease 9 has `b` in the successor but other keys in the replaced keyspace, no lease at all
//!   is confirmed; `try_confirm` gives the reason.
//!
//! A failure here can thus expire a lease early, but cannot leave two holders of a lock. Both
//! keyspaces are suspended (reject all clients), so no lease gains a key after the comparison.
//!
//! In a `LeaseDigest`, `attached` is a hash of the lease's keys and locks, or 0 if it has none.
//! `RangeCommands` sends commands to the ranges (shards) of a keyspace. Its `order` is a fencing
//! number: a range ignores a command with a lower one than it has seen.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_gateway::api::ApiError;
use holdfast_kv::command::{ConfirmLeases, DigestLeases};
use holdfast_kv::{LeaseDigest, Operation, Outcome};
use holdfast_model::{LeaseId, RangeId};
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::KeyspaceRecord;

use crate::keyspaces::dropping::id_of;
use crate::keyspaces::ranges::{CONCURRENT_REQUESTS, RangeCommands, ranges_of};
use crate::system_range::store::ACCESS_TIMEOUT;

/// Maximum number of leases of a keyspace that are compared. Each takes 24 bytes.
const LEASES_MAX: usize = 1_000_000;
/// The number of leases that one command confirms.
const CONFIRMED_MAX: usize = 2_000;
/// Attempts at one command. Clients wait meanwhile.
const ATTEMPTS_MAX: u32 = 4;

/// Makes the leases of `successor` renewable whose holders lose nothing by the replacement.
pub(super) async fn confirm(
    commands: &RangeCommands<'_>,
    successor: &KeyspaceRecord,
    replaced: &KeyspaceRecord,
) {
    if let Err(error) = try_confirm(commands, successor, replaced).await {
        let keyspace = id_of(successor);
        tracing::warn!(keyspace, %error, "cannot compare leases; clients must request new ones");
    }
}

async fn try_confirm(
    commands: &RangeCommands<'_>,
    successor: &KeyspaceRecord,
    replaced: &KeyspaceRecord,
) -> Result<(), ApiError> {
    let ranges = list(commands, successor).await?;
    if ranges.values().all(Vec::is_empty) {
        return Ok(());
    }
    let mut previous: Vec<_> = list(commands, replaced).await?.into_values().flatten().collect();
    previous.sort_unstable_by_key(|lease| lease.id);
    let find = |id: LeaseId| previous.get(previous.binary_search_by_key(&id, |one| one.id).ok()?);
    // Confirm nothing if a restored lease has keys that differ from its current ones. Such a key
    // may be a position in a lock's queue that a running client has since left. Regaining it would
    // displace the lock's current holder, whose own keys are unchanged.
    let may_displace = |lease: &LeaseDigest| {
        lease.attached != 0 && find(lease.id).is_some_and(|old| old.attached != lease.attached)
    };
    if ranges.values().flatten().any(may_displace) {
        return Ok(());
    }
    let mut confirmations = Vec::new();
    for (range, mut leases) in ranges {
        leases.retain(|lease| {
            find(lease.id).is_some_and(|old| !old.is_stale && old.attached == lease.attached)
        });
        for chunk in leases.chunks(CONFIRMED_MAX) {
            let leases = chunk.iter().map(|lease| lease.id.0).collect();
            let confirm = ConfirmLeases { leases, order: commands.order };
            confirmations.push(send(commands, range, confirm.into()));
        }
    }
    let _: Vec<_> =
        stream::iter(confirmations).buffer_unordered(CONCURRENT_REQUESTS).try_collect().await?;
    Ok(())
}

/// Returns all leases of a keyspace.
async fn list(
    commands: &RangeCommands<'_>,
    keyspace: &KeyspaceRecord,
) -> Result<BTreeMap<RangeId, Vec<LeaseDigest>>, ApiError> {
    let count = AtomicUsize::new(0);
    let mut lists = Vec::new();
    for range in ranges_of(commands.records, keyspace)? {
        lists.push(list_range(commands, range, &count));
    }
    stream::iter(lists).buffer_unordered(CONCURRENT_REQUESTS).try_collect().await
}

async fn list_range(
    commands: &RangeCommands<'_>,
    range: RangeId,
    count: &AtomicUsize,
) -> Result<(RangeId, Vec<LeaseDigest>), ApiError> {
    let mut leases: Vec<LeaseDigest> = Vec::new();
    while count.load(Ordering::Relaxed) <= LEASES_MAX {
        let after = leases.last().map_or(0, |last| last.id.0);
        match send(commands, range, DigestLeases { after }.into()).await? {
            Outcome::LeaseDigests(page) if page.is_empty() => return Ok((range, leases)),
            Outcome::LeaseDigests(page) => {
                count.fetch_add(page.len(), Ordering::Relaxed);
                leases.extend(page);
            }
            other => return Err(ApiError::unexpected("range command", &other)),
        }
    }
    Err(ApiError::FailedPrecondition(format!("a keyspace has more than {LEASES_MAX} leases")))
}

async fn send(
    commands: &RangeCommands<'_>,
    range: RangeId,
    operation: Operation,
) -> Result<Outcome, ApiError> {
    let mut attempts = 1;
    loop {
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        match commands.store.command_range(range, operation.clone(), deadline).await {
            Err(_) if attempts < ATTEMPTS_MAX => attempts += 1,
            result => return result,
        }
    }
}
