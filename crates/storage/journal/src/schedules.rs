//! Interleavings of appenders and the writer, chosen at random by shuttle.
//!
//! These tests are compiled only with `--cfg shuttle`; `make storm-storage` runs them. A failure
//! prints its schedule, and `shuttle::replay` of that string runs it again. The model has no time:
//! a sleeping thread is woken or sleeps forever, so a lost wake-up is a deadlock and not a delay.
//!
//! The *journal* is the write-ahead log that all replicas of a node share, and a *group* is the log
//! of one replica. Appenders queue entries, and the single *writer* writes and syncs them. An
//! *image* is a copy of the simulated disk as a crash would leave it.
#![allow(clippy::unwrap_used)] // a test may panic

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::sim::{SimClock, SimDisk, SimEntropy, SimTime};
use holdfast_env::sync::{AtomicU64, Ordering};
use holdfast_model::{RangeId, ReplicaId};
use shuttle::scheduler::RandomScheduler;
use shuttle::{Config, Runner, thread};

use crate::{Entry, GroupId, Journal, JournalOptions, LogPosition, Recovery, Step, Writer};

/// Stack size of a thread, bytes: opening a journal needs more than shuttle's default.
const STACK_BYTES: usize = 1 << 20;
/// Number of groups that append at the same time.
const GROUPS: u64 = 3;
/// Number of entries that each group appends, one after the other.
const ENTRIES: u64 = 4;

fn open(disk: &SimDisk) -> (Arc<Journal>, Writer, Recovery) {
    let options = JournalOptions {
        segment_bytes: 32 * 1024,
        limit_bytes: 8 * 32 * 1024,
        queue_bytes_max: 16 * 1024,
        ..JournalOptions::default()
    };
    let clock = SimClock::new(SimTime::new());
    let entropy = SimEntropy::new(1);
    let disk = Arc::new(disk.clone());
    Journal::open(disk, Arc::new(entropy), Arc::new(clock), Path::new("/journal"), options).unwrap()
}

fn group(number: u64) -> GroupId {
    GroupId { range: RangeId(number), replica: ReplicaId(number) }
}

/// Returns the last index of a group that would survive a power cut which loses all unsynced data.
fn survivor(disk: &SimDisk, number: u64) -> u64 {
    let (journal, ..) = open(&disk.image(0, 1));
    journal.log_state(group(number)).last.map_or(0, |last| last.index)
}

/// Appends without waiting; counts acknowledgements and checks that the last one is true.
fn append_all(journal: &Arc<Journal>, disk: &SimDisk, number: u64, acked: &Arc<AtomicU64>) {
    for index in 1..=ENTRIES {
        let position = LogPosition { term: 1, leader: 1, index };
        let entry = Entry { position, payload: Bytes::from(vec![index as u8; 40]) };
        let acked = acked.clone();
        let disk = disk.clone();
        let end = journal.clone();
        let done = Box::new(move |result: std::io::Result<()>| {
            result.unwrap();
            // Checked once per group, because opening an image is slow.
            assert!(index < ENTRIES || survivor(&disk, number) >= index, "acknowledged too early");
            acked.fetch_max(number << 32 | index, Ordering::SeqCst);
            drop(end);
        });
        journal.append(group(number), vec![entry], done).unwrap();
    }
}

#[test]
fn nobody_waits_for_ever_and_nobody_is_told_too_early_in_any_schedule() {
    let count = std::env::var("SCHEDULES").ok().and_then(|n| n.parse().ok()).unwrap_or(200);
    let mut config = Config::new();
    config.stack_size = STACK_BYTES;
    Runner::new(RandomScheduler::new(count), config).run(|| {
        let disk = SimDisk::new();
        let (journal, mut writer, _) = open(&disk);
        for number in 1..=GROUPS {
            journal.create_group(group(number), Bytes::new(), Box::new(|_| {})).unwrap();
        }
        writer.step().unwrap();
        let acked: Vec<Arc<AtomicU64>> = (0..GROUPS).map(|_| Arc::default()).collect();
        let appenders: Vec<_> = (1..=GROUPS)
            .zip(acked.clone())
            .map(|(number, acked)| {
                let journal = journal.clone();
                let disk = disk.clone();
                thread::spawn(move || append_all(&journal, &disk, number, &acked))
            })
            .collect();
        let is_done = |acked: &Arc<AtomicU64>| acked.load(Ordering::SeqCst) & 0xff == ENTRIES;
        while !acked.iter().all(is_done) {
            if let Step::Idle { .. } = writer.step().unwrap() {
                writer.wait(Duration::from_secs(1));
            }
        }
        appenders.into_iter().for_each(|appender| appender.join().unwrap());
        for number in 1..=GROUPS {
            assert_eq!(survivor(&disk, number), ENTRIES);
        }
    });
}
