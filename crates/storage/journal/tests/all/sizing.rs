//! Segments that are short in a lightly loaded journal, and long under load.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::Disk;
use holdfast_env::sim::SimDisk;
use holdfast_journal::{Error, JournalOptions, Step};

use crate::rig::{DIR, Rig, at, entries, group, ignore, small};

const SHORT: u64 = 40 * 1024;
const LONG: u64 = 88 * 1024;
/// Longer than the time after which a journal is quiet.
const LONG_PAUSE: Duration = Duration::from_secs(301);

/// As with the defaults, the largest entry takes more than half of a short segment.
pub fn two_sizes() -> JournalOptions {
    let limit_bytes = 16 * LONG;
    JournalOptions { segment_bytes: LONG, segment_bytes_min: SHORT, limit_bytes, ..small() }
}

/// The options of a release whose segments are all long.
fn one_size() -> JournalOptions {
    JournalOptions { segment_bytes_min: LONG, ..two_sizes() }
}

fn with_group(options: JournalOptions) -> Rig {
    let mut rig = Rig::new(options);
    rig.create(1);
    rig
}

/// Returns the sizes of all segments and spares, shortest first.
fn sizes(rig: &Rig) -> Vec<u64> {
    let files = rig.disk.files(Path::new(DIR)).unwrap();
    let segments = files.iter().filter(|(path, _)| path.extension().is_some());
    let mut sizes: Vec<_> = segments.map(|(_, bytes)| bytes.len() as u64).collect();
    sizes.sort_unstable();
    sizes
}

fn last_index(rig: &Rig) -> u64 {
    rig.journal.log_state(group(1)).last.map_or(0, |last| last.index)
}

/// Queues an entry of `bytes`; returns false if the journal is full.
fn queue(rig: &Rig, bytes: usize) -> bool {
    let next = last_index(rig) + 1;
    match rig.journal.append(group(1), entries(1, next..next + 1, bytes), ignore()) {
        Err(Error::Full { .. }) => false,
        appended => appended.map(|()| true).unwrap(),
    }
}

/// Writes `count` entries, each followed by `pause`, and keeps only the last three in the log.
fn turn_over(rig: &mut Rig, count: u64, pause: Duration) {
    for _ in 0..count {
        assert!(queue(rig, 900));
        if last_index(rig) > 3 {
            rig.journal.purge(group(1), at(1, last_index(rig) - 3)).unwrap();
        }
        rig.settle();
        rig.clock.advance(pause);
    }
}

/// Lets the journal become quiet, until it is idle or the disk fails.
fn fall_quiet(rig: &mut Rig) {
    for _ in 0..3 {
        rig.clock.advance(LONG_PAUSE);
        let is_busy = |_: &u32| !matches!(rig.writer.step(), Ok(Step::Idle { .. }) | Err(_));
        assert!((0..1_000).take_while(is_busy).count() < 1_000, "it never comes to rest");
    }
}

fn assert_whole(rig: &Rig, last: u64) {
    assert!(rig.recovery.retired.is_empty() && rig.recovery.damage.is_empty());
    let kept = last - 2..last + 1;
    assert_eq!(rig.journal.read(group(1), kept.clone(), u64::MAX).unwrap(), entries(1, kept, 900));
}

#[test]
fn a_lightly_loaded_journal_keeps_few_short_files() {
    let mut rig = with_group(two_sizes());
    assert_eq!(sizes(&rig), [SHORT; 3]);
    turn_over(&mut rig, 300, Duration::from_secs(1));
    let sizes = sizes(&rig);
    assert!(rig.journal.stats().segments_freed > 5);
    assert!(sizes.len() <= 6 && sizes.iter().all(|bytes| *bytes == SHORT), "{sizes:?}");
}

#[test]
fn files_become_long_under_load_and_short_again_after_it() {
    let mut rig = with_group(two_sizes());
    turn_over(&mut rig, 500, Duration::ZERO);
    assert!(sizes(&rig).iter().all(|bytes| *bytes == LONG), "{:?}", sizes(&rig));
    let made = rig.journal.stats().segments_made;
    turn_over(&mut rig, 500, Duration::ZERO);
    assert_eq!(rig.journal.stats().segments_made, made, "long files are reused");
    fall_quiet(&mut rig);
    assert_eq!(sizes(&rig), [SHORT; 3]);
    assert_whole(&rig.reopen(two_sizes()), 1_000);
}

#[test]
fn a_log_that_grows_slowly_reaches_its_limit_with_few_files() {
    let mut rig = with_group(two_sizes());
    while rig.journal.accepts_writes() {
        assert!(queue(&rig, 6_000));
        rig.settle();
        rig.clock.advance(Duration::from_secs(100));
    }
    let sizes = sizes(&rig);
    assert!(rig.journal.is_out_of_space() && rig.journal.usage() > 14 * LONG);
    assert!(sizes.len() <= 16 + 8 && sizes.iter().sum::<u64>() <= 16 * LONG, "{sizes:?}");
}

#[test]
fn file_bytes_are_the_size_of_all_segment_files() {
    let mut rig = with_group(two_sizes());
    for _ in 0..10 {
        turn_over(&mut rig, 20, Duration::ZERO);
        rig.settle();
        assert_eq!(rig.journal.file_bytes(), sizes(&rig).iter().sum::<u64>());
    }
}

#[test]
fn the_largest_entry_fits_wherever_a_short_segment_ends() {
    for before in 0..32 {
        let mut rig = with_group(two_sizes());
        turn_over(&mut rig, before, Duration::ZERO);
        let largest = rig.journal.entry_bytes_max();
        assert!(!rig.journal.is_catching_up(largest as u64) && queue(&rig, largest), "{before}");
        rig.settle();
        assert_eq!(rig.journal.stats().segments_spare, 2);
    }
}

#[test]
fn a_burst_waits_for_the_writer_and_is_not_refused() {
    let mut rig = with_group(JournalOptions { queue_bytes_max: LONG, ..two_sizes() });
    while queue(&rig, 900) {}
    assert!(rig.journal.is_catching_up(900) && rig.journal.accepts_writes());
    rig.settle();
    assert!(!rig.journal.is_catching_up(900) && queue(&rig, 900));
}

#[test]
fn a_disk_without_space_for_a_long_file_is_not_full() {
    let mut rig = with_group(two_sizes());
    let space = rig.disk.space(Path::new("/")).unwrap();
    rig.disk.set_capacity(Some(space.total_bytes - space.available_bytes + LONG - 4096));
    for _ in 0..300 {
        turn_over(&mut rig, 1, Duration::ZERO);
        assert!(rig.journal.accepts_writes());
    }
}

#[test]
fn votes_continue_on_a_full_disk_whichever_segments_hold_the_log() {
    for count in [10, 40, 70, 100, 150] {
        let mut rig = with_group(two_sizes());
        for _ in 0..count {
            assert!(queue(&rig, 900));
            rig.settle();
        }
        fall_quiet(&mut rig);
        let space = rig.disk.space(Path::new("/")).unwrap();
        rig.disk.set_capacity(Some(space.total_bytes - space.available_bytes));
        for number in 0..1_500_u32 {
            let vote = Bytes::copy_from_slice(&number.to_le_bytes());
            rig.journal.save_vote(group(1), vote, ignore()).unwrap();
            rig.settle();
        }
        assert_whole(&rig.reopen(two_sizes()), count);
    }
}

#[test]
fn the_reserve_is_long_after_a_restart_that_finds_only_a_long_segment() {
    let rig = with_group(one_size());
    // A restart removes spares whose preparation was not finished.
    for (path, _) in rig.disk.files(Path::new(DIR)).unwrap() {
        if path.extension().is_some_and(|extension| extension == "spare") {
            rig.disk.remove_file(&path).unwrap();
        }
    }
    assert_eq!(sizes(&rig), [LONG]);
    assert_eq!(sizes(&rig.reopen(two_sizes())), [LONG; 3]);
}

#[test]
fn a_journal_survives_an_upgrade_from_one_size_and_the_way_back() {
    let mut rig = with_group(one_size());
    turn_over(&mut rig, 100, Duration::ZERO);
    let mut rig = rig.reopen(two_sizes());
    assert_whole(&rig, 100);
    fall_quiet(&mut rig);
    assert_eq!(sizes(&rig), [SHORT; 3]);
    let mut rig = rig.reopen(one_size());
    assert_whole(&rig, 100);
    turn_over(&mut rig, 400, Duration::ZERO);
    assert!(sizes(&rig).iter().all(|bytes| *bytes == LONG), "{:?}", sizes(&rig));
}

#[test]
fn a_segment_that_exceeds_a_lowered_limit_does_not_stop_the_log() {
    let huge = 8 * LONG;
    let before = JournalOptions { segment_bytes: huge, limit_bytes: 4 * huge, ..small() };
    let mut rig =
        with_group(before).reopen(JournalOptions { limit_bytes: 4 * LONG, ..two_sizes() });
    turn_over(&mut rig, 10, Duration::ZERO);
    fall_quiet(&mut rig);
    assert_eq!(sizes(&rig), [SHORT; 3]);
}

#[test]
fn a_power_cut_at_any_step_of_shrinking_loses_nothing() {
    let loaded = || {
        let mut rig = with_group(two_sizes());
        turn_over(&mut rig, 200, Duration::ZERO);
        rig.rest();
        rig
    };
    let mut dry = loaded();
    let first = dry.disk.counters().mutations + 1;
    fall_quiet(&mut dry);
    for cut in first..=dry.disk.counters().mutations {
        let mut rig = loaded();
        rig.disk.cut_power_at(Some(cut));
        fall_quiet(&mut rig);
        for keep in [0, 50, 100] {
            let image: SimDisk = rig.disk.crash(keep, cut);
            let mut rig = Rig::open(Arc::new(image), two_sizes()).unwrap();
            assert_whole(&rig, 200);
            fall_quiet(&mut rig);
            assert_eq!(sizes(&rig), [SHORT; 3], "power cut at {cut}, {keep} % kept");
        }
    }
}
