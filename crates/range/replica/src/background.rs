//! The background tasks of a replica. Each stops with the replica.
//!
//! * [`expire`]: the leader proposes `Expire`, which removes keys, leases, locks and client
//!   sessions (records that deduplicate retries) that are *due*: their expiry time has passed by
//!   *range time*, the leader's clock.
//! * [`compact`]: the leader proposes `Compact`, which removes old versions of keys.
//! * [`purge`]: every replica discards log entries that are durable in its storage engine.
//! * [`end_on_failure`] stops a replica that has failed.
//!
//! A *range* is the shard that the replica belongs to. A *backlog* is more due keys than one
//! `Expire` removes. Its *lateness* is the time since its oldest key became due.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_kv::command::{Compact, Expire};
use holdfast_kv::{Command, Outcome};
use holdfast_model::Revision;
use holdfast_runtime::{Deadline, sleep, timeout};

use crate::leadership::{IDLE_WAIT_MAX, LeaderInfo, Role};
use crate::replica::ReplicaState;

/// Keys removed by one `Expire`: a fraction of a millisecond of apply, which clients'
/// commands wait for.
const EXPIRE_KEYS_MAX: u32 = 64;
/// Pause after an `Expire` that left a backlog, as a multiple of the time that it took. Many keys
/// that expire at once thus get a fifteenth of the node, and less the busier it is. Clients no
/// longer see these keys, and do not wait for their removal.
const EXPIRE_PAUSE_FACTOR: u32 = 14;
/// The same if keys expire faster than this removes them.
const EXPIRE_PAUSE_FACTOR_LATE: u32 = 1;
/// Lateness of a backlog's oldest key from which pauses become shorter.
const EXPIRE_LATE: Duration = Duration::from_secs(180);
/// Lateness at which pauses are shortest. Between the two they shrink evenly, so that under
/// constant expiry the lateness settles where keys are removed as fast as they expire.
const EXPIRE_LATE_MAX: Duration = Duration::from_secs(360);
/// Longest such pause, however slow the node is: the backlogs of other ranges wait for it.
const EXPIRE_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Interval at which a range that waits or pauses polls for leases, locks and sessions that are
/// due. Every `Expire` removes them first, and they wait neither for other ranges nor for a pause.
const URGENT_POLL: Duration = Duration::from_millis(50);
/// Pause after a proposal of our own was refused.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);
/// Time a proposal of our own may take.
const PROPOSAL_MAX: Duration = Duration::from_secs(5);
/// Longest sleep until something is due, so that range time and timers cannot drift apart.
const DUE_SLEEP_MAX: Duration = Duration::from_secs(60);
/// Interval at which a leader checks whether history can be compacted.
const COMPACT_EVERY: Duration = Duration::from_secs(5);
/// Interval at which a replica checks whether log can be purged.
const PURGE_EVERY: Duration = Duration::from_secs(2);
/// The compaction and purge checks happen only at multiples of this time, so that an idle node
/// wakes up for many replicas at once.
const CHECKS_STEP: Duration = Duration::from_millis(250);
/// Longest wait for openraft to record a snapshot of the durable entries, which lets it purge them.
const SNAPSHOT_NOTED_MAX: Duration = Duration::from_secs(1);
/// Log that is kept although all of it is durable, so that followers that lag a little need no
/// snapshot. It applies while the journal (the node's shared log) is less than half full.
const LOG_TAIL_BYTES: u64 = 1 << 20;

/// Stops the replica once it is corrupt, or cannot continue.
pub(crate) async fn end_on_failure(inner: Arc<ReplicaState>) {
    inner.health.ended.notified().await;
    if inner.is_only_voter() {
        let range = inner.options.range;
        tracing::error!(
            %range,
            "the range has no other replica; keep this data directory, and restore the range's \
             keys from a backup"
        );
    }
    // Cancels the clients' watches, which get their events from the `hub`.
    inner.progress.hub.stop();
    inner.end_raft().await;
}

/// Proposes `Expire` whenever something is due, while this replica leads.
pub(crate) async fn expire(inner: Arc<ReplicaState>) {
    let mut leader = inner.leadership.watch();
    loop {
        if leader.wait_for(|info| info.role == Role::Leader).await.is_err() {
            return;
        }
        let term = inner.leadership.info().term;
        let is_over = |info: &LeaderInfo| info.role != Role::Leader || info.term != term;
        tokio::select! {
            biased;
            _ = leader.wait_for(is_over) => continue,
            () = Box::pin(begin_term(&inner)) => {}
        }
        inner.progress.refresh_due(&inner.reader);
        let mut is_backlog = false;
        while !is_over(&inner.leadership.info())
            && let Some(now_ms) = inner.leadership.stamp_ms()
        {
            let due_ms = inner.progress.due_ms();
            if due_ms > now_ms {
                // Nothing is overdue, so the leader of this term may serve reads.
                inner.leadership.mark_ready_for_reads(term);
                let wait = Duration::from_millis(due_ms - now_ms).min(DUE_SLEEP_MAX);
                tokio::select! {
                    () = sleep(wait) => {}
                    // Something has become due earlier, or a read waits for range time to advance.
                    () = inner.progress.due_earlier.notified() => {}
                    () = inner.progress.clock_wanted.notified() => {}
                    changed = leader.changed() => if changed.is_err() { return },
                }
            } else {
                is_backlog = match is_backlog {
                    false => expire_once(&inner).await,
                    true => expire_of_backlog(&inner).await,
                };
            }
        }
    }
}

/// Waits until a new leader's clock runs and it has applied the log of earlier terms. Only then
/// does its state show what is due: followers learn of a commit after the client does.
async fn begin_term(inner: &ReplicaState) {
    let last = inner.journal.log_state(inner.group).last.map_or(0, |last| last.index);
    inner.leadership.start_clock(IDLE_WAIT_MAX).await;
    // `defect!` is true only if a test enables a seeded bug, in which a new leader does not wait
    // for apply.
    if !defect!(TERM_SETTLED_BEFORE_APPLY) {
        // The sender lives as long as `inner`.
        let _ = inner.progress.applied.subscribe().wait_for(|applied| *applied >= last).await;
    }
}

/// Runs one `Expire` under the node's backlog lock, and then pauses to leave the node to other
/// work. The lock, which is held during the pause, lets only one range of the node work on its
/// backlog at a time. Returns whether there is more to remove.
async fn expire_of_backlog(inner: &ReplicaState) -> bool {
    let backlog_lock = tokio::select! {
        backlog_lock = inner.admission.lock_backlog() => backlog_lock,
        () = urgent(inner) => return expire_once(inner).await,
    };
    let begin = inner.clock.monotonic();
    let is_more = expire_once(inner).await;
    if is_more {
        let took = inner.clock.monotonic().saturating_sub(begin);
        tokio::select! {
            () = sleep(pause_after(took, lateness(inner))) => {}
            () = urgent(inner) => {}
        }
    }
    drop(backlog_lock);
    is_more
}

/// Returns by how much the oldest item that is due is late.
fn lateness(inner: &ReplicaState) -> Duration {
    let due_ms = inner.progress.due_ms();
    Duration::from_millis(inner.leadership.stamp_ms().unwrap_or(0).saturating_sub(due_ms))
}

/// Returns the pause after an `Expire` that took `took`, if the backlog is late by `late`.
fn pause_after(took: Duration, late: Duration) -> Duration {
    let beyond = late.saturating_sub(EXPIRE_LATE).min(EXPIRE_LATE_MAX - EXPIRE_LATE);
    let share = beyond.as_secs_f64() / (EXPIRE_LATE_MAX - EXPIRE_LATE).as_secs_f64();
    let saved = f64::from(EXPIRE_PAUSE_FACTOR - EXPIRE_PAUSE_FACTOR_LATE) * share;
    took.mul_f64(f64::from(EXPIRE_PAUSE_FACTOR) - saved).min(EXPIRE_PAUSE_MAX)
}

/// Completes when an `Expire` can wait neither for other ranges' backlogs nor for the end of a
/// pause.
async fn urgent(inner: &ReplicaState) {
    tokio::select! {
        () = urgent_due(inner) => {}
        () = inner.progress.clock_wanted.notified() => {}
    }
}

/// Completes when a lease, a lock or a session is due, or when this replica no longer leads.
async fn urgent_due(inner: &ReplicaState) {
    while let Some(now_ms) = inner.leadership.stamp_ms() {
        match inner.reader.next_urgent_due_ms() {
            Ok(due) if due.is_none_or(|due_ms| due_ms > now_ms) => sleep(URGENT_POLL).await,
            // If it cannot be read, the `Expire` that follows reports that.
            _ => return,
        }
    }
}

/// Runs one `Expire`; returns whether there is more to remove.
async fn expire_once(inner: &ReplicaState) -> bool {
    let command = Command::single(Expire { keys_max: EXPIRE_KEYS_MAX });
    let term = inner.leadership.info().term;
    let deadline = Deadline::after(PROPOSAL_MAX);
    let result = Box::pin(inner.proposer.submit(&command, deadline)).await;
    inner.progress.expires_ended.fetch_add(1, Ordering::AcqRel);
    match result {
        Ok(committed) => {
            inner.progress.refresh_due(&inner.reader);
            inner.leadership.mark_ready_for_reads(term);
            if inner.reader.parts().delay_expiry(committed.point.clock_ms) {
                // The keys that a snapshot has claimed are still due.
                sleep(REFUSED_PAUSE).await;
            }
            return matches!(committed.outcomes.first(), Some(Outcome::Expired { more: true, .. }));
        }
        Err(error) => {
            tracing::debug!(range = %inner.options.range, %error, "expire refused");
            sleep(REFUSED_PAUSE).await;
        }
    }
    false
}

/// Returns the wait until the next of the checks that happen at `interval`.
fn until_check(now: Duration, interval: Duration) -> Duration {
    let beyond = (now + interval).as_nanos() % CHECKS_STEP.as_nanos();
    interval.saturating_sub(Duration::from_nanos(u64::try_from(beyond).unwrap_or(0)))
}

/// Proposes `Compact` as the range's history setting allows or a quota demands, while this replica
/// leads. It also keeps the lag of range time in the log current, while any data can expire.
pub(crate) async fn compact(inner: Arc<ReplicaState>) {
    loop {
        let is_too_large = tokio::select! {
            biased;
            () = sleep(until_check(inner.clock.monotonic(), COMPACT_EVERY)) => false,
            () = inner.progress.history_too_large.notified() => true,
        };
        if inner.progress.due_ms() != u64::MAX && inner.leadership.has_unrecorded_lag() {
            // Every entry records it.
            expire_once(&inner).await;
        }
        let Some(now_ms) = inner.leadership.stamp_ms() else { continue };
        let early_ms = if defect!(HISTORY_CUT_SHORT) { 3_600_000 } else { 0 };
        let mut revision = inner.reader.compactable(now_ms + early_ms);
        if is_too_large {
            revision = revision.max(Box::pin(compactable_to_size(&inner, now_ms)).await);
        }
        let Some(revision) = revision else { continue };
        let command = Command::single(Compact { revision: revision.0 });
        let deadline = Deadline::after(PROPOSAL_MAX);
        let proposed = Box::pin(inner.proposer.submit(&command, deadline)).await;
        if let Err(error) = proposed {
            tracing::debug!(range = %inner.options.range, %error, "compact refused");
        }
    }
}

/// Returns the revision that shortens the history to the size that was last demanded.
async fn compactable_to_size(inner: &Arc<ReplicaState>, now_ms: u64) -> Option<Revision> {
    let bytes = inner.progress.history_bytes_max.load(Ordering::Relaxed);
    let replica = inner.clone();
    let find = move || replica.state.with(|state| state.compactable_to_size(bytes, now_ms));
    inner.pool.run(find).await.ok()?.ok()?
}

/// Purges log that is durable and that no replica needs, on leader and followers alike.
pub(crate) async fn purge(inner: Arc<ReplicaState>) {
    loop {
        sleep(until_check(inner.clock.monotonic(), PURGE_EVERY)).await;
        if !defect!(STAGED_PARTS_KEPT) {
            inner.staging.drop_idle(inner.reader.point().index);
        }
        inner.sample_pace();
        inner.admission.log_end_of_wait(&inner.journal);
        let is_short = inner.journal.group_bytes(inner.group) <= LOG_TAIL_BYTES;
        // Until a split is published, a follower can catch up only from the log.
        let is_kept = is_short || inner.network.split_holds.is_unpublished();
        if is_kept && !inner.journal.wants_purges() {
            continue;
        }
        if let Some(upto) = purgeable(&inner)
            && Box::pin(purge_to(&inner, upto)).await.is_err()
        {
            return;
        }
    }
}

/// Returns the last index that may be purged; `None` if none may.
pub(crate) fn purgeable(inner: &ReplicaState) -> Option<u64> {
    let durable = if defect!(PURGE_BEFORE_DURABLE) {
        inner.reader.point().index.0
    } else {
        inner.engine.durable_point().index.0
    };
    let purged = inner.journal.log_state(inner.group).purged.map(|p| p.index);
    let held = inner.network.holds.lowest().unwrap_or(u64::MAX);
    let retained_from = inner.journal.retained_from(inner.group);
    let upto = durable.min(held).min(inner.lowest_matched(retained_from));
    (purged.is_none_or(|purged| upto > purged) && upto > 0).then_some(upto)
}

/// Reports to openraft that everything up to `upto` is durable, then requests the purge.
pub(crate) async fn purge_to(
    inner: &ReplicaState,
    upto: u64,
) -> Result<(), crate::raft::types::Fatal> {
    inner.raft.trigger().snapshot().await?;
    let noted = async {
        let mut metrics = inner.raft.data_metrics();
        loop {
            let snapshot = openraft::async_runtime::WatchReceiver::borrow_and_update(&mut metrics)
                .snapshot
                .map_or(0, |last| last.index);
            let changed = openraft::async_runtime::WatchReceiver::changed(&mut metrics);
            if snapshot >= upto || changed.await.is_err() {
                return;
            }
        }
    };
    // openraft limits the purge to what it has noted; the rest is purged next time.
    let _ = timeout(SNAPSHOT_NOTED_MAX, noted).await;
    inner.raft.trigger().purge_log(upto).await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{
        CHECKS_STEP, COMPACT_EVERY, EXPIRE_LATE, EXPIRE_LATE_MAX, EXPIRE_PAUSE_MAX, PURGE_EVERY,
        pause_after, until_check,
    };

    const TOOK: Duration = Duration::from_millis(10);

    #[test]
    fn a_rest_grows_with_the_load_up_to_its_bound() {
        assert_eq!(pause_after(TOOK, Duration::ZERO), TOOK * 14);
        assert_eq!(pause_after(Duration::from_secs(30), Duration::ZERO), EXPIRE_PAUSE_MAX);
    }

    #[test]
    fn a_rest_shrinks_with_the_lateness_of_the_backlog_down_to_its_bound() {
        assert_eq!(pause_after(TOOK, EXPIRE_LATE), TOOK * 14);
        assert_eq!(pause_after(TOOK, (EXPIRE_LATE + EXPIRE_LATE_MAX) / 2), TOOK.mul_f64(7.5));
        assert_eq!(pause_after(TOOK, EXPIRE_LATE_MAX * 10), TOOK);
    }

    #[test]
    fn replicas_check_at_the_same_times_and_neither_late_nor_without_a_pause() {
        for interval in [PURGE_EVERY, COMPACT_EVERY] {
            for now in [0, 1, 249_999_999, 250_000_000, 250_000_001, 7_777_777_777] {
                let now = Duration::from_nanos(now);
                let wait = until_check(now, interval);
                assert_eq!((now + wait).as_nanos() % CHECKS_STEP.as_nanos(), 0, "{now:?}");
                assert!(wait <= interval && wait > interval - CHECKS_STEP, "{now:?}: {wait:?}");
            }
        }
    }
}
