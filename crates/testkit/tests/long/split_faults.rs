//! Splits in which the child on one node is closed, destroyed or already seeded when its parent
//! reaches the `Split`.

use holdfast_env::marks;
use holdfast_env::sim::{Effect, Fault, Operation};
use holdfast_model::RangeId;
use holdfast_replica::GroupId;
use holdfast_testkit::sim::{Cluster, Options, SplitStep, Stage};

use crate::splits::{
    Played, SECOND, SIDE, create_side, explanation, fill, light, passed, play, split_until,
};

/// Returns the options of these scripts. The audit of disks accepts no replica that stays closed.
fn options() -> Options {
    Options { audits_disks: false, ..light() }
}

/// Creates [`SIDE`] with keys in both halves.
fn prepare(stage: &mut Stage<'_>) -> Played {
    create_side(stage, 1, |admin| admin)?;
    stage.ask(async |client| fill(&client, 0..16, 1).await)
}

/// Returns the child of `parent` that runs on `machine`.
fn child_on(cluster: &Cluster, machine: usize, parent: RangeId) -> GroupId {
    let hosted = cluster.node(machine).unwrap().registry().hosted();
    hosted.values().find(|hosted| hosted.descriptor.parent_range_id == parent.0).unwrap().group
}

/// Whether `parent` runs on `machine`, and has applied its split there.
fn has_passed(cluster: &Cluster, machine: usize, parent: RangeId) -> bool {
    let replica = cluster.node(machine).and_then(|node| node.registry().replica(parent));
    replica.is_some_and(|replica| replica.reader().lineage().child.is_some())
}

/// Whether the node of `machine` runs, and has a log for `group`.
fn has_log(cluster: &Cluster, machine: usize, group: GroupId) -> bool {
    cluster.node(machine).is_some_and(|node| node.registry().journal().descriptor(group).is_some())
}

/// Starts a machine that is down, with an I/O error that keeps `child` closed.
fn start_with_closed_child(stage: &mut Stage<'_>, machine: usize, child: GroupId) -> Played {
    let directory = format!("{}-{}", child.range.0, child.replica.0);
    let fault = Fault::new(Operation::Create, Effect::Eio).forever();
    stage.cluster.disk(machine).inject(fault.on(move |path| path.ends_with(&directory)));
    stage.cluster.start(machine);
    stage.until("the child has failed to open", |cluster| {
        cluster.node(machine).is_some_and(|node| node.registry().not_running().contains_key(&child))
    })
}

#[test]
fn a_parent_waits_for_a_child_that_failed_to_open_and_seeds_it_after_a_repair() {
    let report = play(options(), |stage| {
        prepare(stage)?;
        let (parent, voters) = split_until(stage, SIDE, SplitStep::ChildrenCreated)?;
        let (leader, absent, faulty) = (voters[0], voters[1], voters[2]);
        let child = child_on(stage.cluster, faulty, parent);
        // Without a majority of children, the range cannot replace the closed one.
        stage.cluster.kill(absent);
        stage.cluster.kill(faulty);
        start_with_closed_child(stage, faulty, child)?;
        stage.until("the split is committed", |cluster| has_passed(cluster, leader, parent))?;
        stage.wait(3 * SECOND)?;
        assert!(!has_passed(stage.cluster, faulty, parent), "only one node has the upper half");

        stage.cluster.disk(faulty).remove_faults();
        stage.cluster.kill(faulty);
        stage.cluster.start(faulty);
        stage.await_ranges(SIDE, 2)?;
        assert_eq!(marks::passed(marks::CHILD_SEEDED), 2, "the repaired child is seeded");
        stage.cluster.start(absent);
        stage.until("the last parent has split", |cluster| has_passed(cluster, absent, parent))
    });
    let counts = [marks::CHILD_SEEDED, marks::SNAPSHOT_INSTALLED].map(|m| passed(&report, m));
    assert_eq!(counts, [3, 0], "seeds and snapshots\n{}", explanation(&report));
}

#[test]
fn a_child_that_was_destroyed_before_its_seed_is_not_created_again() {
    play(options(), |stage| {
        prepare(stage)?;
        let (parent, voters) = split_until(stage, SIDE, SplitStep::ChildrenCreated)?;
        let (late, child) = (voters[2], child_on(stage.cluster, voters[2], parent));
        stage.cluster.kill(late);
        stage.await_ranges(SIDE, 2)?;
        // The parent waits at the split until the other children have replaced the closed one.
        start_with_closed_child(stage, late, child)?;
        stage.until("the child is destroyed", |cluster| !has_log(cluster, late, child))?;
        stage.until("the parent has split", |cluster| {
            assert!(!has_log(cluster, late, child), "{child} has come back");
            has_passed(cluster, late, parent)
        })?;
        stage.cluster.disk(late).remove_faults();
        Ok(())
    });
}

#[test]
fn a_parent_that_applies_its_split_again_leaves_its_seeded_child_alone() {
    let report = play(options(), |stage| {
        prepare(stage)?;
        let (parent, voters) = split_until(stage, SIDE, SplitStep::ChildrenCreated)?;
        // No entry follows the split, so the node learns of its commit only after its restart.
        stage.reach_on(SplitStep::Seeded, parent, voters[2])?;
        stage.cluster.cut_power(voters[2], 0);
        stage.await_ranges(SIDE, 2)?;
        stage.cluster.start(voters[2]);
        stage.until("the parent has split", |cluster| has_passed(cluster, voters[2], parent))
    });
    assert_eq!(passed(&report, marks::CHILD_SEEDED), 3, "{}", explanation(&report));
}
