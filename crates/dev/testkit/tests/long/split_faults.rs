//! Splits in which the child on one node is closed, destroyed or already seeded when its parent
//! reaches the `Split`, and splits whose files cannot be linked.

use holdfast_env::marks;
use holdfast_env::sim::{Effect, Fault, Operation};
use holdfast_health::{Assessment, Availability, Observation};
use holdfast_model::{NodeId, RangeId};
use holdfast_replica::GroupId;
use holdfast_testkit::sim::{Cluster, Options, SplitStep, Stage};

use crate::runs::{explanation, passed};
use crate::splits::{
    Played, SECOND, SIDE, await_reason, create_side, fill, light, play, split_until,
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

fn fail_links(stage: &Stage<'_>, machine: usize, effect: Effect) {
    stage.cluster.disk(machine).inject(Fault::new(Operation::Link, effect).forever());
}

#[test]
fn a_range_whose_files_cannot_be_linked_keeps_serving_and_splits_later() {
    play(options(), |stage| {
        prepare(stage)?;
        (0..3).for_each(|machine| fail_links(stage, machine, Effect::Enospc));
        let parent = stage.request_split(SIDE, 0)?;
        await_reason(stage, parent, "cannot link files")?;
        stage.ask(async |client| fill(&client, 0..16, 1).await)?;
        stage.until("the split is void", |_| marks::passed(marks::SPLIT_VOID) > 0)?;
        (0..3).for_each(|machine| stage.cluster.disk(machine).remove_faults());
        // A file system that has no links at all is no obstacle.
        fail_links(stage, 0, Effect::Eperm);
        stage.await_ranges(SIDE, 2)
    });
}

/// Returns the machines that report a seed without disk space, and the availability of `range`.
fn reported(stage: &Stage<'_>, range: RangeId) -> (Vec<usize>, Availability) {
    let statuses = [0, 1, 2].map(|machine| stage.cluster.node(machine).unwrap().status());
    let is_of_seed = |text: &String| text.contains("its split") && text.contains("os error 28");
    let failing = (0..3).filter(|machine| statuses[*machine].problems.iter().any(is_of_seed));
    let observed = statuses
        .iter()
        .map(|status| (NodeId(status.node_id), Observation { status: Some(status), error: None }));
    let assessment = Assessment::of(&stage.map(), &observed.collect());
    (failing.collect(), assessment.ranges[&range].availability)
}

#[test]
fn failing_seeds_are_reported_without_a_break_in_any_role() {
    for count in 1..=3 {
        play(options(), move |stage| {
            prepare(stage)?;
            let (parent, voters) = split_until(stage, SIDE, SplitStep::ChildrenCreated)?;
            let mut faulty = voters[3 - count..].to_vec();
            faulty.sort_unstable();
            faulty.iter().for_each(|machine| fail_links(stage, *machine, Effect::Enospc));
            stage.wait(6 * SECOND)?;
            // If any node has the upper half, the other children get a snapshot after 10 s.
            for _ in 0..if count < 3 { 2 } else { 12 } {
                let (failing, availability) = reported(stage, parent);
                assert_eq!(failing, faulty);
                assert!(count < 3 || availability != Availability::Writable);
                stage.wait(SECOND)?;
            }
            faulty.iter().for_each(|machine| stage.cluster.disk(*machine).remove_faults());
            stage.settle()?;
            assert_eq!(reported(stage, parent), (Vec::new(), Availability::Writable));
            Ok(())
        });
    }
}
