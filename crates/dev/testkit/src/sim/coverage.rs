//! Counts the kinds of faults and the rare states (*marks* in the product's code) that the runs of
//! a campaign have reached. A *campaign* is a series of simulated runs with many seeds.
//!
//! Each run reports its counts as one line of text, so that it can run in another process and its
//! result can be saved: `SEED name=times name=times …`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use holdfast_env::marks;

use super::faults::FaultKind;
use super::run::Report;

/// The kinds of faults and the rare states that some runs have met.
#[derive(Clone, Debug, Default)]
pub struct Coverage {
    runs: u64,
    met: BTreeMap<String, Hits>,
}

/// The number of times that one kind of fault or rare state was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hits {
    runs: u64,
    times: u64,
    /// The smallest seed of these runs.
    first: u64,
}

fn line(seed: u64, faults: &[FaultKind], marks: &[(&'static str, u64)]) -> String {
    let faults = faults.iter().map(|kind| (kind.to_string(), 1));
    let marks = marks.iter().map(|(name, times)| (word(name), *times));
    let mut all: BTreeMap<String, u64> = BTreeMap::new();
    for (name, times) in faults.chain(marks).filter(|(_, times)| *times > 0) {
        *all.entry(name).or_default() += times;
    }
    let words: String = all.iter().map(|(name, times)| format!(" {name}={times}")).collect();
    format!("{seed}{words}")
}

fn word(name: &str) -> String {
    name.replace(' ', "-")
}

impl Coverage {
    /// Returns the line of a run.
    pub fn line(report: &Report) -> String {
        line(report.seed, &report.faults, &report.marks)
    }

    /// Adds the line of a run. A line without a seed is ignored.
    pub fn add(&mut self, line: &str) {
        let mut words = line.split_whitespace();
        let Some(seed) = words.next().and_then(|word| word.parse().ok()) else { return };
        self.runs += 1;
        for (name, times) in words.filter_map(|word| word.split_once('=')) {
            let met = self.met.entry(name.to_owned());
            let met = met.or_insert(Hits { runs: 0, times: 0, first: seed });
            met.runs += 1;
            met.times += times.parse().unwrap_or(0);
            met.first = met.first.min(seed);
        }
    }

    /// Returns the number of faults.
    pub fn faults(&self) -> u64 {
        let met = FaultKind::ALL.iter().filter_map(|kind| self.met.get(&kind.to_string()));
        met.map(|met| met.times).sum()
    }

    /// Returns the kinds of faults and the rare states that no run has met, though it could.
    pub fn missed(&self) -> Vec<String> {
        let kinds = FaultKind::ALL.iter().map(ToString::to_string);
        let marks = marks::ALL.iter().filter(|mark| !marks::OF_STORAGE.contains(mark));
        let marks = marks.map(|mark| word(mark.name));
        kinds.chain(marks).filter(|name| !self.met.contains_key(name)).collect()
    }
}

impl fmt::Display for Coverage {
    /// Writes a table, the rarest last.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:>8} {:>10} {:>10}  of {} runs", "runs", "times", "first seed", self.runs)?;
        let mut rows: Vec<_> = self.met.iter().collect();
        rows.sort_by_key(|(_, met)| Reverse((met.runs, met.times)));
        for (name, Hits { runs, times, first }) in rows {
            writeln!(f, "{runs:>8} {times:>10} {first:>10}  {name}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_counted_apart_from_times_and_the_rarest_comes_last() {
        let (kill, pause) = (FaultKind::Kill, FaultKind::Pause);
        let installed = (marks::SNAPSHOT_INSTALLED.name, 3);
        let mut coverage = Coverage::default();
        coverage.add(&line(8, &[kill, pause, kill], &[installed, ("never so far", 0)]));
        coverage.add(&line(7, &[kill], &[]));
        coverage.add("the run died");
        let table = coverage.to_string();
        let rows: Vec<Vec<&str>> =
            table.lines().map(|row| row.split_whitespace().collect()).collect();
        assert_eq!(rows[0][4..], ["of", "2", "runs"]);
        assert_eq!(rows[1], ["2", "3", "7", "Kill"]);
        assert_eq!(rows[2], ["1", "3", "8", "snapshot-installed"]);
        assert_eq!(rows[3..], [["1", "1", "8", "Pause"]]);
        assert_eq!(coverage.faults(), 4);
        let missed = coverage.missed();
        let all = FaultKind::ALL.len() + marks::ALL.len() - marks::OF_STORAGE.len();
        assert_eq!(missed.len(), all - 3);
        assert!(missed.contains(&"Halves".to_owned()) && !missed.contains(&"Kill".to_owned()));
    }
}
