//! The figures that Holdfast has to reach, relative to RocksDB or by itself.

use std::fmt::{self, Display, Formatter};

use crate::rows::{Row, Section, Spread};

/// Name of Holdfast among the engines.
const OURS: &str = "holdfast";
/// Minimum multiple of Holdfast's figure that each version of RocksDB must have.
const BESIDE_PEERS: [(&str, f64); 10] = [
    ("sequential fill", 1.2),
    ("random fill", 1.5),
    ("get, cached", 1.5),
    ("get, missing", 2.0),
    ("scan of 10", 1.5),
    ("scan of 1,000", 1.5),
    ("write amplification", 1.0),
    ("write amplification, 100,000 records per second", 1.0),
    ("space when settled", 1.0),
    ("peak space while overwriting", 1.0),
];
/// Maximum memory of filters and indexes, in bytes per key.
const FILTER_BYTES_MAX: f64 = 3.0;

/// A goal and the figure that it is held against.
#[derive(Clone, Debug, PartialEq)]
pub struct Verdict {
    pub is_met: bool,
    text: String,
}

impl Display for Verdict {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", if self.is_met { "met:" } else { "MISSED:" }, self.text)
    }
}

impl Verdict {
    fn at_least(what: &str, found: Spread, wanted: f64) -> Self {
        let Spread { low, median, high } = found;
        let text = format!("{what}: {median:.2} ({low:.2} to {high:.2}), target {wanted:.2}");
        Self { is_met: median >= wanted, text }
    }

    fn at_most(what: &str, found: f64, wanted: f64) -> Self {
        let text = format!("{what}: {found:.2}, target at most {wanted}");
        Self { is_met: found <= wanted, text }
    }
}

/// Judges everything that was measured; goals without figures are left out. All of them are about
/// Holdfast, which is the first engine of a section if it takes part.
pub fn judge(sections: &[Section]) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    let is_ours = |section: &&Section| section.engines.first().is_some_and(|name| name == OURS);
    for section in sections.iter().filter(is_ours) {
        verdicts.extend(beside_peers(section));
        verdicts.extend(filter_memory(section));
    }
    verdicts
}

fn row<'a>(section: &'a Section, name: &str) -> Option<&'a Row> {
    section.rows.iter().find(|row| row.name == name)
}

fn beside_peers(section: &Section) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    for (name, wanted) in BESIDE_PEERS {
        let Some(row) = row(section, name) else { continue };
        for (at, engine) in section.engines.iter().enumerate().skip(1) {
            if let Some(ratio) = row.ratio(at) {
                let what = format!("{name}, {engine}, relative to Holdfast");
                verdicts.push(Verdict::at_least(&what, ratio, wanted));
            }
        }
    }
    verdicts
}

/// Judges the memory of Holdfast's filters and indexes, which has an absolute limit.
fn filter_memory(section: &Section) -> Option<Verdict> {
    let bytes = row(section, "filter and index per key")?.spread(0)?.median;
    Some(Verdict::at_most("filter and index per key, bytes", bytes, FILTER_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::Unit;

    fn section(engines: &[&str], rows: &[(&str, &[f64])]) -> Section {
        let engines = engines.iter().map(|name| (*name).to_owned()).collect();
        let mut section = Section::new("", "", engines);
        for (name, turn) in rows {
            section.add(name, Unit::Nanos, turn.iter().copied());
        }
        section
    }

    #[test]
    fn each_version_of_a_peer_is_held_against_the_goal() {
        let engines = ["holdfast", "rocksdb 11.8.1", "rocksdb 7.8.3"];
        let found = section(&engines, &[("get, missing", &[100.0, 210.0, 190.0])]);
        let met: Vec<_> = judge(&[found]).iter().map(|verdict| verdict.is_met).collect();
        assert_eq!(met, [true, false]);
    }

    #[test]
    fn own_figures_are_judged_without_peers() {
        let rows: [(&str, &[f64]); 1] = [("filter and index per key", &[3.5])];
        let met = |engine| -> Vec<bool> {
            judge(&[section(&[engine], &rows)]).iter().map(|verdict| verdict.is_met).collect()
        };
        assert_eq!(met("holdfast"), [false]);
        assert!(met("rocksdb 7.8.3").is_empty(), "a peer has no goals");
        let peers =
            section(&["rocksdb 7.8.3", "rocksdb 11.8.1"], &[("get, missing", &[100.0, 400.0])]);
        assert!(judge(&[peers]).is_empty(), "nor has one beside another");
    }

    #[test]
    fn goals_without_figures_are_left_out() {
        assert!(judge(&[section(&["holdfast"], &[("something else", &[1.0])])]).is_empty());
    }
}
