//! The part of a run that compares journals.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use crate::answer::Answer;
use crate::journal::{GROUPS, Pace, Request};
use crate::process::{Group, Launch, cool};
use crate::rows::{Section, Unit};

/// Payload sizes of the logs that are recovered, in bytes.
pub const PAYLOADS: [usize; 3] = [200, 1 << 10, 64 << 10];
/// Interval between two entries, over all groups. Entries arrive continuously, regardless of
/// pending ones, so that a sync waits for the disk and not for this program to react to the
/// previous one. The interval is the same with one group and with 64, so that equal amounts are
/// synced at a time.
const EVERY: Duration = Duration::from_micros(10);
/// Names of figures that have a goal.
pub const SYNCS_ONE: &str = "one group, an entry every 10 µs: fdatasync";
pub const SYNCS_MANY: &str = "64 groups, an entry every 10 µs: fdatasync";
pub const ENTRIES_ONE: &str = "one group, one entry at a time: entries";
pub const ENTRIES_MANY: &str = "64 groups, one entry each: entries";

/// Returns the name of the figure for a recovery.
pub fn recovery(payload: usize, is_cold: bool) -> String {
    let place = if is_cold { "cold" } else { "warm" };
    format!("recovery of payload, entries of {payload} bytes, {place}")
}

/// Measures commits, and the recovery of logs with `log_bytes` bytes.
pub fn run(
    launches: &[Launch],
    root: &Path,
    turns: u64,
    rounds: u64,
    log_bytes: u64,
) -> Result<Section> {
    let mut section = Section::new(
        "Journal",
        "Entries have 200 bytes, and count only once they are synced. \"disk alone\" only writes \
         and syncs the same number of bytes. Recovery is measured in bytes of payload: \
         raft-engine reads only its indexes, Holdfast reads and checks every entry, and the disk \
         alone just reads.",
        launches.iter().map(|launch| launch.name.clone()).collect(),
    );
    let mut group = Group::start(launches, root)?;
    eprintln!("journal: commits");
    // Opens the logs. The space that they write beforehand must not be written out during a turn.
    group.turn(&Request::Append { groups: GROUPS, pace: Pace::Answered })?;
    rustix::fs::sync();
    for _ in 0..turns {
        commits(&mut section, &mut group)?;
    }
    for payload in PAYLOADS {
        eprintln!("journal: recovery, entries of {payload} bytes");
        group.turn(&Request::Fill { payload, bytes: log_bytes })?;
        let speed = |answer: &Answer| log_bytes as f64 * 1e3 / answer.wall_ns.max(1) as f64;
        for _ in 0..rounds {
            for is_cold in [false, true] {
                let answers = group.turn_after(&Request::Recover { payload }, |peer| {
                    let folder = peer.folder.join(payload.to_string());
                    if is_cold { cool(&folder) } else { Ok(()) }
                })?;
                let speeds = answers.iter().map(speed);
                section.add(&recovery(payload, is_cold), Unit::MegabytesPerSecond, speeds);
            }
        }
        group.remove(&payload.to_string())?;
    }
    group.end()?;
    Ok(section)
}

fn commits(section: &mut Section, group: &mut Group) -> Result<()> {
    for (name, groups) in [(ENTRIES_ONE, 1), (ENTRIES_MANY, GROUPS)] {
        let answers = group.turn(&Request::Append { groups, pace: Pace::Answered })?;
        section.add(name, Unit::PerSecond, answers.iter().map(Answer::per_second));
        let cost = answers.iter().map(Answer::cpu);
        section.add(&format!("{name}: CPU time"), Unit::Nanos, cost);
    }
    for (name, groups) in [(SYNCS_ONE, 1), (SYNCS_MANY, GROUPS)] {
        let answers = group.turn(&Request::Append { groups, pace: Pace::Every(EVERY) })?;
        let syncs = |answer: &Answer| answer.syncs as f64 * 1e9 / answer.wall_ns.max(1) as f64;
        section.add(name, Unit::PerSecond, answers.iter().map(syncs));
    }
    Ok(())
}
