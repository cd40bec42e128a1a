//! TiKV's raft-engine 0.4, driven as in TiKV: one thread writes what has come together, of all
//! groups, as one batch. Compression is off, because Holdfast's journal has none.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use protobuf::descriptor::UninterpretedOption;
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};

use crate::answer::{Answer, Watch};
use crate::journal::{FILL_BYTES, GROUPS, Log, PAYLOAD_BYTES, Pace, TURN, UNDER_WAY_MAX};

/// Options for the report.
pub const OPTIONS: &str = "one thread that writes a batch of all groups, no compression, log \
                           files filled in advance";

/// A message type that comes with the library and contains a number and bytes.
#[derive(Clone)]
struct Numbered;

impl MessageExt for Numbered {
    type Entry = UninterpretedOption;

    fn index(entry: &UninterpretedOption) -> u64 {
        entry.get_positive_int_value()
    }
}

fn entry(index: u64, payload: &Bytes) -> UninterpretedOption {
    let mut entry = UninterpretedOption::new();
    entry.set_positive_int_value(index);
    entry.set_string_value(payload.to_vec());
    entry
}

/// Opens a log; first writes files for `prefilled_bytes` of it if that is not 0.
fn open(dir: &Path, prefilled_bytes: u64) -> Result<Engine> {
    let config = Config {
        dir: dir.to_string_lossy().into_owned(),
        batch_compression_threshold: ReadableSize(0),
        // Syncs of space that was written before are cheaper. Holdfast does the same.
        prefill_for_recycle: prefilled_bytes > 0,
        prefill_limit: (prefilled_bytes > 0).then_some(ReadableSize(prefilled_bytes)),
        ..Config::default()
    };
    Ok(Engine::open(config)?)
}

/// The log that groups append to.
pub struct RaftEngine {
    engine: Engine,
    /// Last index of each group.
    last: Vec<u64>,
}

impl RaftEngine {
    /// Opens it, with files for `prefilled_bytes` that are written beforehand.
    pub fn open(folder: PathBuf, prefilled_bytes: u64) -> Result<Self> {
        let engine = open(&folder.join("log"), prefilled_bytes)?;
        Ok(Self { engine, last: vec![0; GROUPS as usize] })
    }

    /// Writes and syncs `count` entries, shared evenly among the groups, as one batch.
    fn write(&mut self, groups: u64, count: u64, payload: &Bytes) -> Result<()> {
        let mut batch = LogBatch::default();
        for (group, last) in (0..groups).zip(&mut self.last) {
            let own = count / groups + u64::from(group < count % groups);
            if own > 0 {
                let new = *last + 1..=*last + own;
                let entries: Vec<_> = new.map(|index| entry(index, payload)).collect();
                batch.add_entries::<Numbered>(group + 1, &entries)?;
                *last += own;
            }
        }
        self.engine.write(&mut batch, true)?;
        Ok(())
    }
}

impl Log for RaftEngine {
    fn append(&mut self, groups: u64, pace: Pace) -> Result<Answer> {
        let payload = Bytes::from(vec![b'e'; PAYLOAD_BYTES]);
        let watch = Watch::start();
        let (entries, syncs) = batches(groups, pace, |count| self.write(groups, count, &payload))?;
        Ok(Answer { syncs, ..watch.read(entries) })
    }

    fn fill(&mut self, dir: &Path, payload: usize, bytes: u64) -> Result<()> {
        let engine = open(dir, 0)?;
        let value = Bytes::from(vec![b'e'; payload]);
        let each = (FILL_BYTES / payload).max(1) as u64;
        for round in 0..bytes / (each * payload as u64) {
            let group = round % GROUPS + 1;
            let next = engine.last_index(group).unwrap_or(0) + 1;
            let entries: Vec<_> = (next..next + each).map(|index| entry(index, &value)).collect();
            let mut batch = LogBatch::default();
            batch.add_entries::<Numbered>(group, &entries)?;
            engine.write(&mut batch, false)?;
        }
        Ok(engine.sync()?)
    }

    fn recover(&mut self, dir: &Path) -> Result<Answer> {
        let watch = Watch::start();
        let engine = open(dir, 0)?;
        let answer = watch.read(1);
        ensure!(engine.raft_groups().len() as u64 == GROUPS, "all groups are found again");
        Ok(answer)
    }
}

/// Calls `write` for a turn, each time with the number of entries that have come together; returns
/// the number of entries and of calls.
pub fn batches(
    groups: u64,
    pace: Pace,
    mut write: impl FnMut(u64) -> Result<()>,
) -> Result<(u64, u64)> {
    let (begin, mut entries, mut calls) = (Instant::now(), 0, 0);
    while begin.elapsed() < TURN {
        let count = match pace {
            Pace::Answered => groups,
            Pace::Every(interval) => due(begin.elapsed(), interval, entries),
        };
        if count == 0 {
            std::hint::spin_loop();
            continue;
        }
        write(count)?;
        entries += count;
        calls += 1;
    }
    Ok((entries, calls))
}

/// Returns the number of entries that wait, if one comes at each interval and `written` are
/// written.
fn due(elapsed: Duration, interval: Duration, written: u64) -> u64 {
    let come = elapsed.as_nanos() / interval.as_nanos().max(1);
    u64::try_from(come).unwrap_or(u64::MAX).saturating_sub(written).min(UNDER_WAY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_that_came_during_a_sync_wait_for_the_next_batch() {
        let at = |micros, written| {
            due(Duration::from_micros(micros), Duration::from_micros(10), written)
        };
        assert_eq!([at(9, 0), at(125, 0), at(125, 12), at(131, 12)], [0, 12, 0, 1]);
        assert_eq!(at(1_000_000, 0), UNDER_WAY_MAX);
    }
}
