//! The state that a split leaves in each half, and the reasons for refusing one.

use std::time::Duration;

use holdfast_kv::command::{LockAcquire, Mark, Renew, Suspend};
use holdfast_kv::{
    At, Command, Limits, Lineage, LockOwnerStatus, Operation, SplitOrigin, validate,
};
use holdfast_model::limits::SPAN_WIDTH_MIN;
use holdfast_model::{LogIndex, RangeId, ReplicaId, Revision, Term};

use super::*;

#[test]
fn halves_divide_the_keys_and_continue_from_the_same_point() {
    let mut parent = range_with(Span::ALL);
    parent.one(put(LOW));
    parent.one(put(HIGH));
    parent.clock_ms = 9_000;
    let mut child = split(&mut parent, 2);

    let (lower, upper) = Span::ALL.halves().unwrap();
    let config = |world: &World| world.reader().range_config().map(|c| (c.range, c.span, c.epoch));
    assert_eq!(config(&parent), Some((RangeId(1), lower, RangeEpoch(2))));
    assert_eq!(config(&child), Some((RangeId(2), upper, RangeEpoch(2))));
    assert_eq!((keys(&parent), keys(&child)), (vec![LOW.into()], vec![HIGH.into()]));
    let (index, point) = (LogIndex(4), child.reader().point());
    assert_eq!((point.revision, point.index, point.clock_ms), (Revision(3), index, 9_000));
    assert_eq!((parent.reader().point(), child.reader().lag_ms().unwrap()), (point, Some(-7)));

    let applied = child.machine.applied();
    let first = applied.position.unwrap();
    assert_eq!((first.term, first.leader, first.index), (Term(0), ReplicaId(0), index));
    assert_eq!(applied.membership, Some((first, "members of the child".into())));
    assert_eq!(child.machine.durable_applied(), applied);
    let birth = Some(SplitOrigin { parent: RangeId(1), index, clock_ms: 9_000 });
    assert_eq!(child.reader().lineage(), Lineage { birth, ..Lineage::default() });
    let of_parent = Lineage { child: Some(RangeId(2)), split_index: Some(index), birth: None };
    assert_eq!(parent.reader().lineage(), of_parent);

    assert_eq!((parent.one(put(HIGH)), child.one(put(LOW))), (wrong_span(2), wrong_span(2)));
    assert!(matches!(child.one(put(HIGH)), Outcome::Applied(put) if put.revision.0 == 4));
    let old = child.reader().get(&HIGH.into(), At::Revision(Revision(3))).unwrap();
    assert_eq!(old.map(|entry| entry.version), Some(1), "history is inherited");
}

#[test]
fn child_inherits_marks_and_suspension_as_of_the_split() {
    let mut parent = World::bare();
    let history = Some(History::Duration(Duration::from_secs(64)).into());
    parent.one(Configure { history, ..splittable(Span::ALL) });
    parent.one(put(HIGH));
    for (holder, keep_ms) in [("brief", 1_000), ("daily", 900_000)] {
        parent.one(Mark { holder: holder.into(), cut: 1, keep_ms, retain_cut: 0 });
    }
    parent.one(Suspend { order: 1 });
    // The split's own stamp makes a mark of history, and ends a kept mark.
    parent.clock_ms += 5_000;
    let child = split(&mut parent, 2);
    for reader in [parent.reader(), child.reader()] {
        let holders: Vec<_> = reader.kept_marks().into_iter().map(|mark| mark.holder).collect();
        assert_eq!((holders, reader.is_suspended()), (vec!["daily".into()], true));
    }
    let marks = |world: &World| {
        let engine = world.machine.engine();
        let record = engine.get(holdfast_lsm::Family::Meta, b"marks", engine.read_point());
        record.unwrap().expect("a mark").value
    };
    assert_eq!(marks(&child), marks(&parent));
}

#[test]
fn seeding_changes_nothing_in_the_parent() {
    let mut parent = range_with(Span::ALL);
    parent.one(put(HIGH));
    let before = (fingerprint(&parent), parent.machine.applied());
    parent.clock_ms += 5_000;
    let planned = plan(&parent, 2);
    let entry = propose(&mut parent, &planned);
    assert!(parent.machine.seed(&entry).unwrap().is_some());
    assert_eq!((fingerprint(&parent), parent.machine.applied()), before);
}

#[test]
fn both_halves_survive_a_power_cut_however_the_log_is_batched() {
    for (step, is_flushed) in [(1, false), (9, false), (1, true)] {
        let mut parent = range_with(Span::ALL);
        parent.one(put(HIGH));
        let child = split(&mut parent, 2);
        parent.one(put(HIGH));
        parent.one(put(LOW));
        if is_flushed {
            parent.flush();
        }
        let (of_parent, of_child) = (fingerprint(&parent), fingerprint(&child));
        let mut replayed = World::bare();
        replayed.replay(&parent.log, step);
        assert_eq!(fingerprint(&replayed), of_parent);
        let parent = parent.after_power_cut(step);
        let child = World { machine: open_at(&parent.disk, &directory(2), 9), ..child };
        assert_eq!((fingerprint(&parent), fingerprint(&child)), (of_parent, of_child));
    }
}

#[test]
fn split_is_refused_after_a_change_of_members_or_epoch() {
    let mut parent = range_with(Span::ALL);
    let planned = plan(&parent, 2);
    parent.append(Kind::Membership("other members".into()));
    let mut batched = World::bare();
    parent.machine.apply(&parent.log[1..], 0).unwrap();
    assert_eq!(obstacle(&mut parent, &planned), SplitObstacle::Members);
    assert!(!batched.replay(&parent.log, 9)[0].has_split, "the membership is in the same batch");

    let planned = plan(&parent, 2);
    split(&mut parent, 2);
    assert_eq!(obstacle(&mut parent, &planned), SplitObstacle::Epoch);
}

#[test]
fn split_is_refused_unless_configuration_and_span_allow_it() {
    let narrow = Span { start: 0, end: SPAN_WIDTH_MIN };
    for (configure, expected) in [
        (splittable(Span::ALL).with_may_split(false), SplitObstacle::NotAllowed),
        (splittable(Span::ALL).with_apply_version(2), SplitObstacle::NotAllowed),
        (splittable(narrow), SplitObstacle::TooNarrow),
    ] {
        let mut parent = World::bare();
        parent.one(configure);
        let planned = plan(&parent, 2);
        assert_eq!(obstacle(&mut parent, &planned), expected);
    }
}

#[test]
fn split_that_a_replica_would_not_seed_is_never_applied() {
    let mut parent = range_with(Span::ALL);
    let planned = plan(&parent, 2);
    let is_malformed = |outcome| matches!(outcome, Outcome::Refused(Refusal::Malformed { .. }));
    assert!(is_malformed(parent.one(planned.clone())), "packed like any other command");
    let commands = vec![Command::single(planned.clone()), Command::single(put(HIGH))];
    let shared = Envelope { apply_version: APPLY_VERSION, ..parent.envelope(commands) };
    assert!(is_malformed(parent.apply(vec![shared]).outcomes[0][0][0].clone()));
    assert_eq!(parent.reader().lineage(), Lineage::default());

    let is_valid = |command| validate(&command, &Limits::default()).is_ok();
    assert!(is_valid(Command::single(planned.clone())));
    assert!(!is_valid(Command::batch([planned.clone().into(), Operation::Noop(())])));
    let twice = vec![planned.replicas[0]; 2];
    for replicas in [Vec::new(), twice] {
        assert!(!is_valid(Command::single(Split { replicas, ..planned.clone() })));
    }
}

#[test]
fn command_is_served_only_at_its_planned_epoch() {
    let mut parent = range_with(Span::ALL);
    split(&mut parent, 2);
    let both = || Command::batch([put(LOW).into(), put(LOW).into()]);
    for epoch in [1, 3] {
        let outcomes = parent.command(both().planned_for(RangeEpoch(epoch)));
        assert_eq!(outcomes, [wrong_span(2), wrong_span(2)]);
    }
    assert!(keys(&parent).is_empty());
    parent.command(both().planned_for(RangeEpoch(2)));
    assert_eq!(keys(&parent), [LOW]);
}

#[test]
fn renewal_reports_a_foreign_lease_and_renews_the_others() {
    let mut parent = range_with(Span::ALL);
    let leases = vec![grant(&mut parent, LOW).0, grant(&mut parent, HIGH).0];
    let child = split(&mut parent, 2);
    for (mut half, expected) in
        [(parent, [(false, 60_000), (true, 0)]), (child, [(true, 0), (false, 60_000)])]
    {
        let Outcome::Renewed(renewals) = half.one(Renew { leases: leases.clone() }) else {
            panic!("the renewal was refused");
        };
        let found: Vec<_> = renewals.iter().map(|one| (one.is_foreign, one.ttl_ms)).collect();
        assert_eq!(found, expected);
    }
}

#[test]
fn lock_keeps_its_queue_and_its_tokens_grow_in_the_child() {
    let mut parent = range_with(Span::ALL);
    let acquire = |owner: &'static str| LockAcquire {
        name: HIGH.into(),
        owner: owner.into(),
        ttl_ms: 5_000,
        wait: true,
        ..LockAcquire::default()
    };
    parent.one(acquire("first"));
    parent.clock_ms += 3_000;
    parent.one(acquire("second"));
    let mut child = split(&mut parent, 2);
    assert_eq!(parent.one(acquire("third")), wrong_span(2));
    child.clock_ms += 3_000;
    let Outcome::Lock(lock) = child.one(acquire("second")) else { panic!("refused") };
    assert_eq!(lock.standing, LockOwnerStatus::Held { token: Revision(3) });
}
