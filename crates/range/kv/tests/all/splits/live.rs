//! The count of live data in the halves of a split.

use holdfast_kv::command::{Command, Delete, SPLITS_APPLY_VERSION};
use holdfast_kv::{Kind, Precision};
use holdfast_model::Span;
use prost::Message;

use super::{HIGH, LOW, keys, keys_in, plan, propose, put, range_with, split, splittable};
use crate::world::World;

fn count(world: &mut World) {
    let mut count = world.machine.start_live_count().expect("it lacks a count");
    assert!(count.read_more(usize::MAX).expect("read"));
    world.machine.finish_live_count(&count);
}

fn counted(world: &World) -> (usize, Precision) {
    let counted = world.reader().counted().expect("a count");
    (usize::try_from(counted.live.keys).expect("few keys"), counted.precision)
}

/// Writes 40 keys of the range, and deletes the first one.
fn change(world: &mut World) {
    let span = world.reader().range_config().expect("configured").span;
    world.command(Command::batch(keys_in(span).take(40).map(|key| put(&key).into())));
    world.one(Delete { key: keys(world).remove(0), ..Delete::default() });
}

#[test]
fn both_halves_are_exact_at_once_and_after_a_power_cut() {
    let mut parent = range_with(Span::ALL);
    parent.command(Command::batch((0..200).map(|n| put(&format!("{{{HIGH}}}{n}")).into())));
    count(&mut parent);
    for (id, precision) in [(2, Precision::Halves), (3, Precision::Halves), (4, Precision::Total)] {
        change(&mut parent);
        let mut child = split(&mut parent, id);
        change(&mut child);
        parent = parent.after_power_cut(1);
        for half in [&parent, &child] {
            assert_eq!(counted(half), (keys(half).len(), precision));
        }
        let inherited = child.reader().live();
        child.machine.stop_live_count();
        count(&mut child);
        assert_eq!(child.reader().live(), inherited);
    }
    let mut again = parent.machine.start_live_count().expect("the next split needs a count");
    change(&mut parent);
    assert_eq!(counted(&parent), (keys(&parent).len(), Precision::Total));
    assert!(again.read_more(usize::MAX).unwrap());
    parent.machine.finish_live_count(&again);
    let child = split(&mut parent, 5);
    for half in [&parent, &child] {
        assert_eq!(counted(half), (keys(half).len(), Precision::Halves));
    }
}

#[test]
fn writes_that_are_applied_together_with_a_split_count_only_in_their_half() {
    let mut parent = range_with(Span::ALL);
    count(&mut parent);
    let from = parent.log.len();
    let writes = parent.envelope(vec![Command::batch([put(LOW).into(), put(HIGH).into()])]);
    parent.append(Kind::Normal(writes.encode_to_vec().into()));
    let planned = plan(&parent, 2);
    propose(&mut parent, &planned);
    assert!(parent.machine.apply(&parent.log[from..], 0).unwrap().has_split);
    assert_eq!(counted(&parent), (1, Precision::Halves));
}

#[test]
fn split_without_arcs_leaves_a_stored_estimate_that_follows_changes() {
    let mut parent = World::bare();
    parent.one(splittable(Span::ALL).with_apply_version(SPLITS_APPLY_VERSION));
    count(&mut parent);
    change(&mut parent);
    parent.flush();
    let mut parent = parent.after_power_cut(1);
    assert_eq!(counted(&parent), (39, Precision::Total), "this behaviour stores no arcs");
    parent.one(splittable(Span::ALL));
    let child = split(&mut parent, 2);
    parent.one(put(LOW));
    parent.flush();
    let mut parent = parent.after_power_cut(1);
    assert_eq!([&parent, &child].map(counted), [21, 19].map(|keys| (keys, Precision::Estimate)));
    assert_eq!(parent.reader().live(), None);
    count(&mut parent);
    assert_eq!(counted(&parent), (keys(&parent).len(), Precision::Halves));
}
