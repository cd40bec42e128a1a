//! Group commit, callbacks, marks, and disk failures.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::Clock;
use holdfast_env::sim::{Effect, Fault, Operation};
use holdfast_journal::{Error, GroupId, JournalOptions, Step};

use crate::rig::{Rig, at, counting, entries, group, ignore, small};

#[test]
fn half_step_calls_back_only_in_the_step_that_syncs() {
    let mut rig = Rig::new(small());
    rig.create(1);
    rig.rest();
    let count = Arc::new(AtomicUsize::new(0));
    rig.journal.append(group(1), entries(1, 0..1, 20), counting(&count)).unwrap();
    let before = rig.disk.counters();
    assert_eq!(rig.writer.half_step().unwrap(), Step::Unsynced);
    let written = rig.disk.counters();
    assert!(written.writes > before.writes && written.syncs == before.syncs);
    assert_eq!(count.load(Ordering::SeqCst), 0);
    assert!(matches!(rig.writer.half_step().unwrap(), Step::Wrote { records: 1, .. }));
    assert!(rig.disk.counters().syncs > before.syncs);
    assert_eq!(count.load(Ordering::SeqCst), 1);
}

#[test]
fn sixty_four_groups_share_one_write_and_one_sync() {
    let mut rig = Rig::new(small());
    for number in 0..64 {
        rig.journal.create_group(group(number), Bytes::new(), ignore()).unwrap();
    }
    rig.settle();
    let count = Arc::new(AtomicUsize::new(0));
    for round in 0..8 {
        let before = rig.disk.counters();
        for number in 0..64 {
            let fresh = entries(1, round..round + 1, 20);
            rig.journal.append(group(number), fresh, counting(&count)).unwrap();
        }
        // The entries, and the purges of the previous round.
        let expected = if round == 0 { 64 } else { 128 };
        let step = rig.writer.step().unwrap();
        assert!(matches!(step, Step::Wrote { records, .. } if records == expected), "{step:?}");
        let syncs = rig.disk.counters().syncs - before.syncs;
        assert!(syncs == 1 || rig.journal.stats().segments_used > 1, "{syncs} syncs");
        for number in 0..64 {
            rig.journal.purge(group(number), at(1, round)).unwrap();
        }
    }
    assert_eq!(count.load(Ordering::SeqCst), 8 * 64);
    assert!(rig.journal.stats().syncs < 30);
}

#[test]
fn only_the_newest_append_of_a_group_is_called_back() {
    let mut rig = Rig::new(small());
    let (one, two) = (rig.create(1), rig.create(2));
    let counts = [(); 4].map(|()| Arc::new(AtomicUsize::new(0)));
    rig.journal.append(one, entries(1, 1..2, 9), counting(&counts[0])).unwrap();
    rig.journal.append(one, entries(1, 2..3, 9), counting(&counts[1])).unwrap();
    rig.journal.append(two, entries(1, 1..2, 9), counting(&counts[2])).unwrap();
    rig.journal.save_vote(one, Bytes::from_static(b"v"), counting(&counts[3])).unwrap();
    rig.writer.step().unwrap();
    assert_eq!(counts.map(|count| count.load(Ordering::SeqCst)), [0, 1, 1, 1]);
}

#[test]
fn the_end_of_a_sync_is_reported_once_and_after_all_its_callbacks() {
    let mut rig = Rig::new(small());
    let groups = [rig.create(1), rig.create(2)];
    let (count, reports) = (Arc::new(AtomicUsize::new(0)), Arc::new(Mutex::new(Vec::new())));
    let (called, reported) = (count.clone(), reports.clone());
    rig.journal.set_synced(move || reported.lock().unwrap().push(called.load(Ordering::SeqCst)));
    for group in groups {
        rig.journal.append(group, entries(1, 1..2, 9), counting(&count)).unwrap();
    }
    rig.writer.step().unwrap();
    assert_eq!(*reports.lock().unwrap(), [2]);
}

#[test]
fn a_sync_that_hangs_counts_before_it_ends() {
    let mut rig = Rig::new(small());
    let g = rig.create(1);
    rig.rest();
    let before = rig.journal.stats();
    let (journal, clock) = (Arc::downgrade(&rig.journal), rig.clock.clone());
    let times = Arc::new(Mutex::new(Vec::new()));
    let noted = times.clone();
    rig.disk.watch(move |_, call| {
        if call.operation == Operation::Sync {
            clock.advance(Duration::from_secs(1));
            let stats = journal.upgrade().unwrap().stats();
            noted.lock().unwrap().push((stats.syncs, stats.time_in_syncs(clock.monotonic())));
        }
    });
    rig.journal.append(g, entries(1, 1..2, 9), ignore()).unwrap();
    rig.writer.step().unwrap();
    rig.disk.unwatch();
    let expected = before.sync_times.total + Duration::from_secs(1);
    assert_eq!(times.lock().unwrap()[0], (before.syncs, expected));
    let after = rig.journal.stats();
    assert_eq!(after.syncs, before.syncs + 1);
    assert_eq!(after.time_in_syncs(rig.clock.monotonic()), expected);
}

#[test]
fn votes_and_truncations_are_always_called_back() {
    let mut rig = Rig::new(small());
    let g = rig.create(1);
    let count = Arc::new(AtomicUsize::new(0));
    for _ in 0..3 {
        rig.journal.save_vote(g, Bytes::from_static(b"v"), counting(&count)).unwrap();
        rig.journal.truncate_after(g, None, counting(&count)).unwrap();
    }
    rig.writer.step().unwrap();
    assert_eq!(count.load(Ordering::SeqCst), 6);
}

#[test]
fn a_mark_follows_a_burst_within_ten_milliseconds_and_only_once() {
    let mut rig = Rig::new(small());
    let g = rig.create(1);
    rig.rest();
    let marks = rig.journal.stats().marks_written;
    rig.journal.append(g, entries(1, 1..2, 9), ignore()).unwrap();
    rig.writer.step().unwrap();
    rig.settle();
    let Step::Idle { next: Some(next) } = rig.writer.step().unwrap() else {
        panic!("a mark is due")
    };
    assert!(next <= Duration::from_millis(10));
    assert_eq!(rig.journal.stats().marks_written, marks);
    rig.clock.advance(next);
    rig.writer.step().unwrap();
    assert_eq!(rig.journal.stats().marks_written, marks + 1);
    rig.rest();
    rig.rest();
    assert_eq!(rig.journal.stats().marks_written, marks + 1);
    assert_eq!(rig.writer.step().unwrap(), Step::Idle { next: None });
}

/// Appends an entry to `g` at the end of the next sync, as a caller on another thread may.
fn append_after_next_sync(rig: &Rig, g: GroupId, index: u64) {
    let (journal, has_come) = (Arc::downgrade(&rig.journal), AtomicBool::new(false));
    rig.journal.set_synced(move || {
        if !has_come.swap(true, Ordering::SeqCst) {
            let journal = journal.upgrade().unwrap();
            journal.append(g, entries(1, index..index + 1, 9), ignore()).unwrap();
        }
    });
}

#[test]
fn a_write_that_comes_while_a_mark_is_synced_waits_for_no_other_sync() {
    let mut rig = Rig::new(small());
    let g = rig.create(1);
    rig.rest();
    rig.journal.append(g, entries(1, 1..2, 9), ignore()).unwrap();
    rig.settle();
    append_after_next_sync(&rig, g, 2);
    rig.clock.advance(Duration::from_millis(10));
    let before = rig.disk.counters().syncs;
    let syncs = |rig: &Rig| rig.disk.counters().syncs - before;
    rig.writer.step().unwrap();
    assert_eq!(syncs(&rig), 1, "that of the mark");
    rig.writer.step().unwrap();
    assert_eq!(syncs(&rig), 2, "that of the write");
    rig.rest();
    assert_eq!(syncs(&rig), 4, "those of the next mark and of the witness");
}

/// Has one write wait for a mark, and then `count` more come, 6 ms after each other. Returns also
/// the number of marks before these.
fn write_every_six_ms(options: JournalOptions, count: u64) -> (Rig, u64) {
    let mut rig = Rig::new(options);
    let g = rig.create(1);
    rig.rest();
    rig.journal.append(g, entries(1, 1..2, 9), ignore()).unwrap();
    rig.settle();
    append_after_next_sync(&rig, g, 2);
    rig.clock.advance(small().mark_delay);
    rig.settle();
    let marks = rig.journal.stats().marks_written;
    for index in 3..3 + count {
        rig.clock.advance(Duration::from_millis(6));
        rig.settle();
        rig.journal.append(g, entries(1, index..index + 1, 9), ignore()).unwrap();
        rig.settle();
    }
    (rig, marks)
}

#[test]
fn a_mark_waits_for_the_next_write_once_one_had_to_wait_for_a_mark() {
    let (mut rig, marks) = write_every_six_ms(small(), 6);
    assert_eq!(rig.journal.stats().marks_written, marks);
    rig.rest();
    assert_eq!(rig.journal.stats().marks_written, marks + 1, "it follows within 10 ms");
}

#[test]
fn a_mark_is_written_every_second_although_the_next_write_always_comes_before_it() {
    // In one segment, since each begins with a mark.
    let options = JournalOptions { segment_bytes: 1 << 20, limit_bytes: 8 << 20, ..small() };
    let (rig, marks) = write_every_six_ms(options, 400);
    assert_eq!(rig.journal.stats().marks_written, marks + 2, "in 2.4 seconds");
}

#[test]
fn the_committed_position_costs_no_sync_of_its_own() {
    let mut rig = Rig::new(small());
    let g = rig.create(1);
    rig.rest();
    let syncs = rig.journal.stats().syncs;
    for index in 1..6 {
        rig.journal.append(g, entries(1, index..index + 1, 9), ignore()).unwrap();
        rig.writer.step().unwrap();
        rig.journal.save_committed(g, at(1, index)).unwrap();
    }
    assert_eq!(rig.journal.stats().syncs, syncs + 5);
    rig.rest();
    assert_eq!(rig.journal.stats().syncs, syncs + 6, "it went with the mark");
    assert_eq!(rig.reopen(small()).recovery.groups[0].committed, Some(at(1, 5)));
}

#[test]
fn the_writer_is_woken_when_there_is_something_to_do() {
    let rig = Rig::new(small());
    let count = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&count);
    rig.journal.set_wake(move || {
        counter.fetch_add(1, Ordering::SeqCst);
    });
    rig.journal.create_group(group(1), Bytes::new(), ignore()).unwrap();
    assert_eq!(count.load(Ordering::SeqCst), 1);
    rig.journal.append(group(1), entries(1, 1..3, 9), ignore()).unwrap();
    assert_eq!(count.load(Ordering::SeqCst), 1, "it is awake already");
    // Does not sleep: there is work.
    rig.writer.wait(Duration::from_secs(3600));
}

/// Returns a rig whose writer has just synced for two groups, and the count of its wake-ups.
fn busy() -> (Rig, [GroupId; 2], Arc<AtomicUsize>) {
    let mut rig = Rig::new(small());
    let groups = [rig.create(1), rig.create(2)];
    rig.settle();
    let wakes = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&wakes);
    rig.journal.set_wake(move || {
        counter.fetch_add(1, Ordering::SeqCst);
    });
    (rig, groups, wakes)
}

#[test]
fn held_appends_wake_the_writer_once_at_their_release() {
    let (mut rig, groups, wakes) = busy();
    let done = Arc::new(AtomicUsize::new(0));
    for g in groups {
        rig.journal
            .append_deferring_wake(g, &entries(1, 1..2, 9), &mut Some(counting(&done)))
            .unwrap();
        rig.journal.save_committed(g, at(1, 1)).unwrap();
    }
    assert_eq!(wakes.load(Ordering::SeqCst), 0);
    rig.journal.release();
    rig.journal.release();
    assert_eq!(wakes.load(Ordering::SeqCst), 1);
    rig.writer.step().unwrap();
    assert_eq!(done.load(Ordering::SeqCst), 2);
}

#[test]
fn a_held_append_that_is_refused_leaves_its_callback_for_the_retry() {
    let (mut rig, [g, _], _) = busy();
    let calls = Arc::new(AtomicUsize::new(0));
    let mut done = Some(counting(&calls));
    let refused = rig.journal.append_deferring_wake(g, &entries(1, 1..10_000, 900), &mut done);
    assert!(matches!(refused, Err(holdfast_journal::Error::Full { .. })), "{refused:?}");
    rig.journal.append_deferring_wake(g, &entries(1, 1..2, 900), &mut done).unwrap();
    assert!(done.is_none());
    rig.writer.step().unwrap();
    assert_eq!(calls.load(Ordering::SeqCst), 1);
}

#[test]
fn a_vote_does_not_wait_for_the_release_of_held_appends() {
    let (rig, [one, other], wakes) = busy();
    rig.journal.append_deferring_wake(one, &entries(1, 1..2, 9), &mut Some(ignore())).unwrap();
    rig.journal.save_vote(other, Bytes::from("vote"), ignore()).unwrap();
    assert_eq!(wakes.load(Ordering::SeqCst), 1);
    rig.journal.append_deferring_wake(one, &entries(1, 2..3, 9), &mut Some(ignore())).unwrap();
    rig.journal.release();
    assert_eq!(wakes.load(Ordering::SeqCst), 1, "it is awake already");
}

#[test]
fn a_held_append_that_is_never_released_is_written() {
    let (mut rig, [g, _], wakes) = busy();
    let done = Arc::new(AtomicUsize::new(0));
    let idle = rig.writer.step().unwrap();
    assert!(matches!(idle, Step::Idle { next: Some(_) }), "it will look by itself");
    rig.journal.append_deferring_wake(g, &entries(1, 1..2, 9), &mut Some(counting(&done))).unwrap();
    rig.writer.step().unwrap();
    assert_eq!((done.load(Ordering::SeqCst), wakes.load(Ordering::SeqCst)), (1, 0));
    rig.rest();
    assert_eq!(rig.writer.step().unwrap(), Step::Idle { next: None });
    rig.journal.append_deferring_wake(g, &entries(1, 2..3, 9), &mut Some(ignore())).unwrap();
    assert_eq!(wakes.load(Ordering::SeqCst), 1, "nothing else would have it written");
}

#[test]
fn a_writer_that_is_woken_before_it_sleeps_does_not_sleep() {
    let mut rig = Rig::new(small());
    rig.rest();
    rig.journal.wake();
    rig.writer.wait(Duration::from_secs(3600));
}

#[test]
fn what_nobody_waits_for_wakes_only_a_writer_that_would_not_look_by_itself() {
    let mut rig = Rig::new(small());
    let g = rig.create(1);
    rig.rest();
    rig.rest();
    let count = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&count);
    rig.journal.set_wake(move || {
        counter.fetch_add(1, Ordering::SeqCst);
    });
    rig.journal.append(g, entries(1, 1..2, 9), ignore()).unwrap();
    rig.writer.step().unwrap();
    assert_eq!(count.load(Ordering::SeqCst), 1);
    rig.settle();
    let Step::Idle { next: Some(next) } = rig.writer.step().unwrap() else {
        panic!("a mark is due")
    };
    rig.journal.save_committed(g, at(1, 1)).unwrap();
    assert_eq!(count.load(Ordering::SeqCst), 1, "it goes with the mark");
    rig.clock.advance(next);
    rig.rest();
    assert_eq!(rig.writer.step().unwrap(), Step::Idle { next: None });
    rig.journal.purge(g, at(1, 1)).unwrap();
    assert_eq!(count.load(Ordering::SeqCst), 2, "nothing else would have it written");
}

/// Checks that the first failure of `operation` poisons the journal.
fn poisons(operation: Operation, effect: Effect) {
    let mut rig = Rig::new(small());
    let g = rig.create(1);
    let failed = Arc::new(AtomicUsize::new(0));
    let failing = || {
        let failed = Arc::clone(&failed);
        let done = move |result: std::io::Result<()>| {
            assert!(result.is_err(), "acknowledged after a failed {operation:?}");
            failed.fetch_add(1, Ordering::SeqCst);
        };
        Box::new(done)
    };
    rig.journal.append(g, entries(1, 1..2, 9), failing()).unwrap();
    rig.journal.save_vote(g, Bytes::from_static(b"v"), failing()).unwrap();
    let fault = rig.disk.inject(Fault::new(operation, effect));
    let error = rig.writer.step().unwrap_err();
    assert!(error.is_fatal(), "{error}");
    assert_eq!(rig.disk.fault_struck(fault), 1);
    assert_eq!(failed.load(Ordering::SeqCst), 2);
    assert!(matches!(rig.writer.step(), Err(Error::Poisoned(_))), "nothing is tried again");
    let refused = rig.journal.append(g, entries(1, 2..3, 9), ignore());
    assert!(matches!(refused, Err(Error::Poisoned(_))));
    let refused = rig.journal.save_vote(g, Bytes::new(), ignore());
    assert!(matches!(refused, Err(Error::Poisoned(_))));
    assert!(!rig.journal.accepts_writes());
    assert!(rig.journal.durable() < rig.journal.logical_end());
}

#[test]
fn a_failed_sync_poisons_the_journal() {
    poisons(Operation::Sync, Effect::SyncFails);
}

#[test]
fn a_failed_write_poisons_the_journal() {
    poisons(Operation::Write, Effect::Eio);
}

#[test]
fn a_short_write_poisons_the_journal() {
    poisons(Operation::Write, Effect::ShortWrite { bytes: 100 });
}
