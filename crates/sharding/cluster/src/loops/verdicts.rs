//! Tests that a late result of a consistency check does not overwrite a newer one.
//!
//! The leader of a range (shard) compares its replicas, and records the *verdict* in range 0, the
//! cluster's metadata. A replica that differs is *distrusted*, and gets replaced. If another
//! verdict has been recorded since a comparison began, that comparison is `Superseded`, and writes
//! nothing.
//!
//! `RangeZero` is an in-memory range 0 at a given cluster version. Its `start_node` starts a node
//! (a `System`), and `deliver` waits until that node has received all changes.

use std::sync::Arc;

use holdfast_model::{RangeId, ReplicaId};
use holdfast_wire::system::v1::{DivergenceRecord, RangeRecord};
use holdfast_wire::v1;

use super::range_zero::RangeZero;
use crate::consistency::{Divergence, PriorVerdict, Superseded};
use crate::system::System;
use crate::system_range::layout;
use crate::system_range::store::delete_step;
use crate::versions::NEWEST;

const RANGE: RangeId = RangeId(4);

/// A node that compares the replicas of [`RANGE`].
struct Leader {
    range: Arc<RangeZero>,
    system: Arc<System>,
}

impl Leader {
    async fn at(version: u32) -> Self {
        let range = RangeZero::at(version);
        let record = RangeRecord { range: Some(v1::Range { id: RANGE.0, ..<_>::default() }) };
        range.put(layout::range_key(RANGE), &record);
        Self { system: range.start_node(version).await, range }
    }

    /// Begins a comparison.
    async fn begin(&self) -> PriorVerdict {
        self.range.deliver(&self.system).await;
        PriorVerdict::of(&self.system.context.system_range.peek(), RANGE)
    }

    /// Finishes a comparison in which `differing` differs, or no replica.
    async fn finish(&self, prior: PriorVerdict, differing: Option<u64>) -> Result<(), Superseded> {
        self.range.deliver(&self.system).await;
        let Some(replica) = differing.map(ReplicaId) else {
            return self.system.verdicts.forget_difference(&prior).await;
        };
        let divergence = Divergence {
            range: RANGE,
            replicas: [replica].into(),
            agreeing: [ReplicaId(1), ReplicaId(2)].into(),
            differences: Vec::new(),
            remedy: Ok(replica),
            last_replacement: self.system.verdicts.has_replaced_lately().await.1,
        };
        self.system.verdicts.report_difference(divergence, prior).await.map(drop)
    }

    /// Runs a whole comparison, and asserts that its verdict is recorded.
    async fn check(&self, differing: Option<u64>) {
        assert_eq!(self.finish(self.begin().await, differing).await, Ok(()));
        assert_eq!(self.distrusted(), differing);
    }

    fn distrusted(&self) -> Option<u64> {
        self.range.records().distrusted(RANGE).map(|replica| replica.0)
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_verdict_neither_replaces_nor_deletes_a_newer_one() {
    for version in [4, NEWEST] {
        for (before, old) in [(None, None), (None, Some(7)), (Some(6), None), (Some(6), Some(7))] {
            let leader = Leader::at(version).await;
            leader.check(before).await;
            let stalled = leader.begin().await;
            leader.check(Some(8)).await;
            assert_eq!(leader.finish(stalled, old).await, Err(Superseded), "{before:?} {old:?}");
            assert_eq!(leader.distrusted(), Some(8));
            // The comparison that is repeated is the newest.
            leader.check(old).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_difference_is_not_recorded_after_a_newer_one_was_resolved() {
    for before in [None, Some(7)] {
        let leader = Leader::at(NEWEST).await;
        leader.check(before).await;
        let stalled = leader.begin().await;
        leader.check(Some(7)).await;
        leader.check(None).await;
        assert_eq!(leader.finish(stalled, Some(7)).await, Err(Superseded));
        assert!(leader.range.records().divergences.is_empty());
        leader.check(Some(7)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_verdict_of_an_older_release_is_protected_and_replaced_like_any_other() {
    let leader = Leader::at(4).await;
    let stalled = leader.begin().await;
    let record = DivergenceRecord { distrusted_replica_id: 8, ..DivergenceRecord::default() };
    leader.range.put(layout::divergence_key(RANGE), &record);
    assert_eq!(leader.finish(stalled, Some(7)).await, Err(Superseded));
    assert_eq!(leader.distrusted(), Some(8));
    leader.check(None).await;
}

#[tokio::test(start_paused = true)]
async fn a_range_that_was_dropped_during_its_comparison_gets_no_record() {
    let leader = Leader::at(NEWEST).await;
    let stalled = leader.begin().await;
    leader.range.apply(vec![delete_step(layout::range_key(RANGE))]);
    assert_eq!(leader.finish(stalled, Some(7)).await, Err(Superseded));
    assert!(leader.range.records().divergences.is_empty());
}
