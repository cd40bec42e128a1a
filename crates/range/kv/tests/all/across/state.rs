//! Parts, decisions and their sessions in splits and snapshots, and as readers see them.

use holdfast_kv::{Claims, SplitObstacle};
use holdfast_model::{ClientId, RangeEpoch};

use super::*;
use crate::splits::{fingerprint, obstacle, plan, split};
use crate::world::install_snapshot;

fn tagged(operation: impl Into<Operation>) -> Command {
    Command::single(operation).in_session(ClientId(1), 1, 1)
}

#[test]
fn split_waits_for_parts_and_copies_decisions() {
    let mut parent = range_with(Span::ALL);
    run(&mut parent, "prepare 1 then put:a=1; decide 2 1 yes then put:b=1");
    let planned = plan(&parent, 2);
    assert_eq!(obstacle(&mut parent, &planned), SplitObstacle::PreparedParts);
    finish(&mut parent, 1, None);
    let mut child = split(&mut parent, 2);
    assert_eq!(child.reader().decisions(), parent.reader().decisions());
    let resolve = Resolve { attempt: 2, home: u64::MAX, is_wound: false };
    assert_eq!(child.one(resolve), Outcome::Resolved(Some(true)));
    assert_eq!(ran(parent.one(resolve)), Err(Refusal::WrongSpan { epoch: RangeEpoch(2) }));
}

#[test]
fn retry_after_a_split_is_replayed_in_both_halves() {
    let (mut parent, whole) = (range_with(Span::ALL), txn("then incr:a=1 get:b"));
    run(&mut parent, "open c1; put b=old");
    let first = ran(parent.command(tagged(whole.clone())).remove(0)).unwrap();
    run(&mut parent, "put a=9; put b=new");
    let mut home = split(&mut parent, 2);
    let (undivided, epoch) = (tagged(whole.clone()), RangeEpoch(2));
    assert_eq!(home.command(undivided.clone()), [Outcome::Refused(Refusal::WrongSpan { epoch })]);
    assert_eq!(home.command(undivided.recall_at(epoch)), [Outcome::Refused(Refusal::NotReady)]);

    let votes = vec![prepare(&mut parent, 1, &whole).unwrap()];
    let again = ran(home.command(tagged(decision(&home, 1, &whole, votes))).remove(0)).unwrap();
    let (across, share) = (again.across.unwrap(), share_of(&whole, span_of(&parent)));
    assert!(across.is_duplicate && home.reader().decisions().is_empty());
    let other = ran(parent.one(Replay { share, succeeded: true, base: across.bases[0] })).unwrap();
    assert_eq!([again.results, other.results].concat(), first.results);
    assert_eq!((again.revision, other.changed), (first.revision, false));
}

#[test]
fn stored_result_has_the_bases_of_at_most_128_parts() {
    for (parts, bases) in [(128, 129), (129, 1)] {
        let mut home = range_with(Span::ALL);
        run(&mut home, "open c1");
        let base = RangeReadPoint { span_start: 1 << 63, ..RangeReadPoint::default() };
        let votes = vec![Vote { base, ..Vote::default() }; parts];
        let decide = tagged(decision(&home, 1, &txn("then"), votes));
        home.command(decide.clone());
        let before = home.reader().session_stats();
        home.flush();
        let mut home = home.after_power_cut(1);
        assert_eq!(home.reader().session_stats(), before);
        assert_eq!(ran(home.command(decide).remove(0)).unwrap().across.unwrap().bases.len(), bases);
    }
}

#[test]
fn snapshot_replaces_the_claims_that_readers_see() {
    let [mut sender, mut receiver] = [Span::ALL; 2].map(range_with);
    let reader = receiver.reader();
    assert_eq!((reader.has_parts(), reader.point_with_parts().unwrap().1), (false, None));
    run(&mut receiver, "prepare 9 then put:b=1");
    run(&mut sender, "prepare 1 then put:a=1 get:b; decide 2 1 yes then put:c=1");
    sender.flush();
    receiver.machine.withdraw();
    assert!(reader.point_with_parts().is_err());
    install_snapshot(&sender.machine, &mut receiver.machine, &receiver.disk);
    assert_eq!(fingerprint(&receiver), fingerprint(&sender));
    let parts = reader.point_with_parts().unwrap().1.unwrap();
    let holders =
        |key: &'static str| parts.conflicting(&Claims::reading(&[key.into()], &[])).count();
    assert_eq!(["a", "b"].map(holders), [1, 0]);
    finish(&mut receiver, 1, None);
    assert!(!reader.has_parts());
}

#[test]
fn digests_cover_parts_and_decisions() {
    let mut world = range_with(Span::ALL);
    let before = fingerprint(&world);
    for (begin, end) in [("prepare 1 then", "finish 1 abort"), ("decide 1 1 yes then", "forget 1")]
    {
        run(&mut world, begin);
        let (hash, digests) = fingerprint(&world);
        assert!(hash != before.0 && digests != before.1, "{begin}");
        run(&mut world, end);
        assert_eq!(fingerprint(&world), before);
    }
}

#[test]
fn concurrent_reader_sees_every_part_of_its_point() {
    let mut world = range_with(Span::ALL);
    let reader = world.reader();
    std::thread::scope(|scope| {
        // Each entry with an even index stores a part with that ID, and the next one deletes it.
        let applier = scope.spawn(move || {
            for id in (2..10_000).step_by(2) {
                run(&mut world, &format!("prepare {id} then put:a=1"));
                finish(&mut world, id, Some(true));
            }
        });
        while !applier.is_finished() {
            let (point, parts) = reader.point_with_parts().unwrap();
            let index = point.index.0;
            assert!(index % 2 == 1 || parts.is_some_and(|parts| parts.contains(index)), "{index}");
        }
    });
}
