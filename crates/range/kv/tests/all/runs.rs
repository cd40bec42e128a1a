//! The record of the latest runs of the log.

use holdfast_kv::command::APPLY_VERSION;
use holdfast_kv::{Envelope, Kind, LeaderRun, RUNS_MAX};
use holdfast_model::{History, Span, Term};

use crate::world::{World, configure};

/// Returns a range in which each of `terms` has a blank entry and two commands.
fn led_in(terms: std::ops::Range<u64>, apply_version: u32, step: usize) -> World {
    let mut world = World::bare();
    world.one(configure(Span::ALL, 1, History::Manual).with_apply_version(apply_version));
    world.flush();
    for term in terms {
        let command = |stamp_ms| Kind::Normal(Envelope::pack(stamp_ms, &[]));
        for kind in [Kind::Blank, command(term * 10), command(term * 10 + 1)] {
            world.append(kind);
            world.log.last_mut().expect("appended").position.term = Term(term);
        }
    }
    let entries = world.log[1..].to_vec();
    world.replay(&entries, step);
    world
}

#[test]
fn runs_have_their_first_index_and_the_time_of_their_first_command() {
    let runs = led_in(2..4, APPLY_VERSION, 1).reader().runs();
    let runs: Vec<_> =
        runs.iter().map(|run| (run.term, run.first_index, run.fingerprint)).collect();
    let at = |stamp_ms| LeaderRun::fingerprint_of(stamp_ms, None);
    assert_eq!(runs, [(1, 1, 0), (2, 2, at(20)), (3, 5, at(30))]);
    assert!(led_in(2..4, 4, 1).reader().runs().is_empty(), "version 0.3.0 would not update them");
}

#[test]
fn the_latest_runs_are_kept_whatever_the_batches_and_restarts() {
    let expected = led_in(2..100, APPLY_VERSION, 1).reader().runs();
    assert_eq!((expected.len(), expected[RUNS_MAX - 1].term), (RUNS_MAX, 99));
    let world = led_in(2..100, APPLY_VERSION, 7).after_power_cut(64);
    world.flush();
    assert_eq!(world.after_power_cut(1).reader().runs(), expected);
}
