//! Measures the *live data* (current keys and values) of replicas, so that quotas can be enforced.
//!
//! A replica keeps this size up to date as it applies entries, but needs an initial value. For
//! example, an operator sets a quota on a keyspace that already has a million keys. This background
//! loop then scans each local replica (`HostedReplica`) of its *ranges* (shards), one after
//! another. It skips long values, and reads at the rate that also limits consistency checks
//! (`checks`). The two halves of a range that may split are counted separately, so that both know
//! their size afterwards.
//!
//! A scan keeps the files that it reads from being deleted, so it depends on the free disk space:
//! * `Room::Unspecified`, enough: it pauses between steps.
//! * `Room::Scarce`: it runs without pauses, to release the files soon.
//! * `Room::None`, a full disk: it is abandoned, since writes that add data are rejected anyway.
//!
//! `Trigger::Round` runs the loop again when the node's shared timer next wakes its background
//! loops. On an idle node that is rare, unless `request_more` asks for it.

use std::sync::Arc;
use std::time::Duration;

use holdfast_kv::LiveCount;
use holdfast_replica::HostedReplica;
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::Room;

use crate::control::{ControlLoop, Trigger};
use crate::shared::Context;

/// Time between two steps; each reads what the rate allows in this time.
const STEP: Duration = Duration::from_millis(100);
/// Longest wait for the state to be flushed from memtables to tables.
const FLUSH_MAX: Duration = Duration::from_secs(1);

/// The loop that counts the replicas.
pub(crate) struct LiveDataCounter {
    context: Arc<Context>,
}

impl LiveDataCounter {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone() }
    }

    /// Returns the replicas that have to begin or to end counting, and whether each has a quota.
    /// Those whose size is unknown come before those that are only counted to prepare for a split.
    fn replicas_to_recount(&self) -> Vec<(Arc<HostedReplica>, bool)> {
        let map = self.context.map.load();
        let if_wrong = |hosted: &Arc<HostedReplica>| {
            // Whether a keyspace has a quota is not known before it is in the map.
            let has_quota = map.has_quota(map.keyspace_with_id(hosted.range.keyspace)?);
            let reader = hosted.replica.reader();
            // `needs_live_count`: the exact size is unknown, or would be after a split. `counted`
            // returns any count, even an estimate, and `live` only an exact one.
            let is_wrong =
                if has_quota { reader.needs_live_count() } else { reader.counted().is_some() };
            // The new range of a split is empty until it gets the data of its parent.
            let is_empty =
                hosted.descriptor.parent_range_id != 0 && hosted.range_config().is_none();
            (is_wrong && !is_empty).then(|| (hosted.clone(), has_quota))
        };
        let mut wrong: Vec<_> =
            self.context.registry.hosted().values().filter_map(if_wrong).collect();
        wrong.sort_by_cached_key(|(hosted, _)| hosted.replica.reader().live().is_some());
        wrong
    }

    async fn recount(&self, hosted: &HostedReplica, has_quota: bool) -> Result<(), String> {
        let replica = hosted.replica.clone();
        if !has_quota {
            let forgotten = self.context.pool.run(move || replica.stop_live_count()).await;
            return forgotten.map_err(|error| error.to_string());
        }
        if self.context.registry.space_level() == Room::None {
            return Ok(());
        }
        let begun = self.context.pool.run(move || replica.start_live_count()).await;
        let begun = begun.map_err(|error| error.to_string())?;
        let count = self.read_all(begun.ok_or("the replica is not ready")?).await?;
        let replica = hosted.replica.clone();
        let ended = self.context.pool.run(move || replica.finish_live_count(&count)).await;
        ended.map_err(|error| error.to_string())
    }

    async fn read_all(&self, mut count: LiveCount) -> Result<LiveCount, String> {
        // Reading from memtables would pin them until the end, and new writes need that memory.
        let flushed = Deadline::after(FLUSH_MAX);
        // `release_memtables` releases the memtables once they are flushed, and returns whether it
        // has.
        while !count.release_memtables() && !flushed.has_passed() {
            holdfast_runtime::sleep(STEP).await;
        }
        let bytes = usize::try_from(self.context.checks.bytes_in(STEP)).unwrap_or(usize::MAX);
        loop {
            if self.context.registry.space_level() == Room::None {
                return Err("not enough free disk space to count the keyspace's usage".into());
            }
            let step = move || {
                // Returns whether all keys are counted.
                let read = count.read_more(bytes);
                (count, read)
            };
            let (read_more, read) =
                self.context.pool.run(step).await.map_err(|error| error.to_string())?;
            count = read_more;
            if read.map_err(|error| error.to_string())? {
                return Ok(count);
            }
            if self.context.registry.space_level() == Room::Unspecified {
                holdfast_runtime::sleep(STEP).await;
            }
        }
    }
}

impl ControlLoop for LiveDataCounter {
    fn first_trigger(&self) -> Trigger {
        Trigger::Round
    }

    /// Starts counting the replicas whose keyspaces have a quota, and stops counting the others.
    async fn step(&mut self) -> Trigger {
        for (hosted, has_quota) in self.replicas_to_recount() {
            if let Err(problem) = self.recount(&hosted, has_quota).await {
                let range = hosted.group.range;
                tracing::debug!(%range, problem, "the live data is not counted yet");
                self.context.rounds.request_more();
            }
        }
        Trigger::Round
    }
}
