//! Tests replacements of keyspaces whose coordinator stops, or whose ranges (shards) fail.
//!
//! In a *replacement*, as in a restore, one keyspace (`copy`) takes the name of another (`shop`).
//! The leader of range 0, which stores the cluster's metadata, coordinates it. It *suspends* the
//! ranges of both, so that they reject clients, raises the revisions of `copy` above all that
//! `shop` has used, resumes its ranges, and swaps the names. A *recovery* rebuilds ranges that have
//! lost their majority.
//!
//! `RangeZero` is an in-memory range 0, and `others` simulates all other ranges. After
//! `writes_left` transactions and range commands, all further ones fail. `start_node` starts a node
//! (a `System`) that caches range 0, and `deliver` waits until it has received all changes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use holdfast_gateway::api::ApiError;
use holdfast_model::RangeId;
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::keyspace_replacement::Step;
use holdfast_wire::system::v1::{KeyspaceRecord, RangeRecord};
use holdfast_wire::v1;

use super::other_ranges::RangeState;
use super::range_zero::RangeZero;
use crate::keyspaces::{KeyspaceReconciler, ReplacementProblems, ReplicaCreator};
use crate::system::System;
use crate::system_range::layout;
use crate::versions::NEWEST;

const SHOP: u64 = 3;
const COPY: u64 = 4;
/// The revision of the ranges of `shop`.
const USED: u64 = 700;

struct World {
    range: Arc<RangeZero>,
    system: Arc<System>,
    /// The reason why each replacement has not finished.
    problems: Arc<ReplacementProblems>,
}

impl World {
    /// Returns a cluster with the keyspace `shop` and the suspended keyspace `copy`.
    async fn new(has_keys: bool) -> Self {
        let range = RangeZero::at(NEWEST);
        for (id, name) in [(SHOP, "shop"), (COPY, "copy")] {
            let suspended = id == COPY;
            let settings = layout::system_keyspace(1);
            let keyspace = Some(v1::Keyspace { id, name: name.into(), suspended, ..settings });
            range.put(layout::keyspace_key(name), &KeyspaceRecord { keyspace, ..<_>::default() });
            for (own, (start, end)) in ranges(id).into_iter().zip([(0, 1 << 63), (1 << 63, 0)]) {
                let replicas = vec![v1::Replica { id: own.0, node_id: 1, voter: true }];
                let copy = v1::Range {
                    id: own.0,
                    keyspace_id: id,
                    start,
                    end,
                    epoch: 1,
                    replicas,
                    ..<_>::default()
                };
                range.put(layout::range_key(own), &RangeRecord { range: Some(copy) });
                let revision = if suspended { 5 } else { USED };
                let state =
                    RangeState { is_suspended: suspended, has_keys, revision, ..<_>::default() };
                range.others.lock().states.insert(own, state);
            }
        }
        Self { system: range.start_node(NEWEST).await, range, problems: Arc::default() }
    }

    /// Requests that `copy`, with the ID `with_id`, takes the name `shop`.
    async fn request(&self, with_id: u64, only_if_empty: bool) -> Result<String, ApiError> {
        let (name, with) = ("shop".into(), "copy".into());
        let request =
            v1::ReplaceKeyspaceRequest { name, with, with_id, only_if_empty, ..<_>::default() };
        let deadline = Deadline::after(Duration::from_secs(1));
        Ok(self.system.keyspaces.replace(&request, deadline).await?.replaced)
    }

    /// Has a new leader of range 0 take steps until none is left or one fails.
    async fn lead(&self) -> Result<(), ApiError> {
        let context = &self.system.context;
        let creator = Arc::new(ReplicaCreator::new(context));
        let leader = KeyspaceReconciler::new(context, &creator, &self.problems);
        loop {
            self.range.deliver(&self.system).await;
            let records = self.range.records();
            if records.keyspaces["copy"].value.replacement.is_none() {
                return Ok(());
            }
            leader.continue_replacement(&records, "copy").await?;
        }
    }

    fn states(&self, keyspace: u64) -> [RangeState; 2] {
        ranges(keyspace).map(|range| self.range.others.lock().states[&range])
    }

    fn change(&self, range: RangeId, change: impl FnOnce(&mut RangeState)) {
        change(self.range.others.lock().states.get_mut(&range).unwrap());
    }

    fn serves(&self, keyspace: u64) -> [bool; 2] {
        self.states(keyspace).map(|state| !state.is_suspended)
    }

    /// Returns the ID of the keyspace that is called `shop`.
    fn named(&self) -> u64 {
        self.range.records().map().unwrap().keyspace("shop").unwrap().id.0
    }
}

fn ranges(keyspace: u64) -> [RangeId; 2] {
    [RangeId(10 * keyspace), RangeId(10 * keyspace + 1)]
}

#[tokio::test(start_paused = true)]
async fn next_leader_finishes_a_replacement_wherever_the_last_one_stopped() {
    for writes in 0.. {
        let world = World::new(true).await;
        assert!(
            world.request(COPY, false).await.unwrap_err().is_unknown(),
            "there is no leader yet"
        );
        *world.range.writes_left.lock() = writes;
        let has_finished = world.lead().await.is_ok();
        if world.named() == COPY || world.serves(COPY) != [false; 2] {
            assert_eq!(world.serves(SHOP), [false; 2], "after {writes} writes");
        }
        assert_eq!(world.problems.list().is_empty(), has_finished);
        *world.range.writes_left.lock() = usize::MAX;
        world.lead().await.unwrap();
        assert_eq!((world.serves(SHOP), world.serves(COPY)), ([false; 2], [true; 2]));
        assert!(world.states(COPY).iter().all(|state| state.revision > USED + 1));
        assert_eq!(world.request(COPY, false).await.as_deref(), Ok("copy"));
        assert_eq!((world.named(), world.problems.list()), (COPY, Vec::new()));
        if has_finished {
            assert_eq!(writes, 16, "seven commands to two ranges each, and two transactions");
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn range_that_a_recovery_has_resumed_is_suspended_again_before_the_swap() {
    let world = World::new(true).await;
    world.request(COPY, false).await.unwrap_err();
    // Enough for the first step.
    *world.range.writes_left.lock() = 7;
    world.lead().await.unwrap_err();
    let recovered = world.states(COPY)[0].revision + 1_000;
    world
        .change(ranges(SHOP)[1], |state| (state.is_suspended, state.revision) = (false, recovered));
    *world.range.writes_left.lock() = usize::MAX;
    world.lead().await.unwrap();
    assert_eq!((world.named(), world.serves(SHOP)), (COPY, [false; 2]));
    assert!(world.states(COPY).iter().all(|state| state.revision > recovered));
}

#[tokio::test(start_paused = true)]
async fn cancellation_by_a_recovery_suspends_the_successor_and_resumes_no_unfilled_range() {
    let world = World::new(true).await;
    world.request(COPY, false).await.unwrap_err();
    // All but the swap.
    *world.range.writes_left.lock() = 15;
    world.lead().await.unwrap_err();
    assert_eq!(world.serves(COPY), [true; 2]);
    *world.range.writes_left.lock() = usize::MAX;
    let mut record = world.range.records().keyspaces["copy"].value.clone();
    record.replacement.as_mut().unwrap().set_step(Step::Cancel);
    world.range.put(layout::keyspace_key("copy"), &record);
    world.range.put(layout::unfilled_key(ranges(SHOP)[1]), &());
    world.lead().await.unwrap();
    assert_eq!(world.named(), SHOP);
    assert_eq!((world.serves(SHOP), world.serves(COPY)), ([true, false], [false; 2]));
}

#[tokio::test(start_paused = true)]
async fn drop_by_id_spares_the_keyspace_that_has_taken_the_name() {
    let world = World::new(true).await;
    world.request(COPY, false).await.unwrap_err();
    world.lead().await.unwrap();
    let request = v1::DropKeyspaceRequest { name: "copy".into(), force: false, id: COPY };
    let deadline = Deadline::after(Duration::from_secs(1));
    let refusal = world.system.keyspaces.drop_keyspace(&request, deadline).await.unwrap_err();
    assert!(refusal.to_string().contains("has the ID 3, not 4"), "{refusal}");
    assert!(!world.range.records().keyspaces["copy"].value.dropping);
}

#[tokio::test(start_paused = true)]
async fn late_commands_change_nothing_after_a_swap_or_a_swap_back() {
    let world = World::new(true).await;
    for (successor, replaced) in [(COPY, SHOP), (SHOP, COPY), (COPY, SHOP)] {
        let before = world.states(replaced)[0].revision;
        world.request(successor, false).await.unwrap_err();
        world.lead().await.unwrap();
        assert_eq!(world.named(), successor);
        assert_eq!((world.serves(successor), world.serves(replaced)), ([true; 2], [false; 2]));
        assert!(world.states(successor)[0].revision > before);
        let mut others = world.range.others.lock();
        let expected = others.states.clone();
        for late in others.received.clone() {
            others.apply(late.clone()).unwrap();
            assert_eq!(others.states, expected, "{late:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn keyspace_that_is_not_empty_keeps_its_name_and_serves() {
    let world = World::new(false).await;
    let last = ranges(SHOP)[1];
    world.change(last, |state| state.has_keys = true);
    let before = world.range.revision();
    let refusal = world.request(COPY, true).await.unwrap_err().to_string();
    assert!(refusal.contains("not empty"), "{refusal}");
    assert_eq!((world.range.revision(), world.serves(SHOP)), (before, [true; 2]));

    // A client writes between the first check and the suspension.
    world.change(last, |state| state.has_keys = false);
    let range = world.range.clone();
    let write = async move { range.others.lock().states.get_mut(&last).unwrap().has_keys = true };
    *world.range.meanwhile.lock() = Some(write.boxed());
    let lead = async {
        holdfast_runtime::sleep(Duration::from_millis(100)).await;
        world.lead().await.unwrap();
    };
    let (refusal, ()) = tokio::join!(world.request(COPY, true), lead);
    assert!(refusal.unwrap_err().to_string().contains("not empty"));
    assert_eq!((world.serves(SHOP), world.serves(COPY)), ([true; 2], [false; 2]));
    assert_eq!((world.named(), world.states(COPY)[0].revision), (SHOP, 5));
}

#[tokio::test(start_paused = true)]
async fn revision_without_a_floor_above_it_leaves_no_keyspace_suspended() {
    for keyspace in [SHOP, COPY] {
        let world = World::new(true).await;
        let set_revision = |to| world.change(ranges(keyspace)[1], |state| state.revision = to);
        set_revision((1 << 53) - 1);
        let refusal = world.request(COPY, false).await.unwrap_err();
        assert!(matches!(refusal, ApiError::TooLarge { .. }), "{refusal}");

        // The range is advanced after the request has checked it.
        set_revision(USED);
        assert!(
            world.request(COPY, false).await.unwrap_err().is_unknown(),
            "there is no leader yet"
        );
        set_revision((1 << 53) - 1);
        world.lead().await.unwrap();
        assert_eq!((world.serves(SHOP), world.serves(COPY)), ([true; 2], [false; 2]));
        assert_eq!(world.named(), SHOP);
    }
}

#[tokio::test(start_paused = true)]
async fn unavailable_successor_interrupts_no_client_and_is_reported() {
    let world = World::new(true).await;
    let set_unavailable = |is| world.change(ranges(COPY)[0], |state| state.is_unavailable = is);
    set_unavailable(true);
    let before = world.range.revision();
    let refusal = world.request(COPY, false).await.unwrap_err();
    assert!(!refusal.is_unknown() && refusal.to_string().contains("range 40"), "{refusal}");
    assert_eq!(world.range.revision(), before);

    set_unavailable(false);
    world.request(COPY, false).await.unwrap_err();
    set_unavailable(true);
    world.lead().await.unwrap_err();
    assert_eq!(world.serves(SHOP), [true; 2]);
    assert!(world.problems.list().concat().contains("range 40 is unavailable"));
    for name in ["shop", "copy"] {
        let request = v1::DropKeyspaceRequest { name: name.into(), force: true, id: 0 };
        let deadline = Deadline::after(Duration::from_secs(1));
        let refusal = world.system.keyspaces.drop_keyspace(&request, deadline).await.unwrap_err();
        assert!(refusal.to_string().contains("in progress"), "{refusal}");
    }
}
