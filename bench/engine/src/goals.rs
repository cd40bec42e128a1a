//! The figures that Holdfast has to reach, beside its peers or by itself.

use std::fmt::{self, Display, Formatter};

use crate::journals::{ENTRIES_MANY, ENTRIES_ONE, PAYLOADS, SYNCS_MANY, SYNCS_ONE, recovery};
use crate::nodes::Finding;
use crate::rows::{Row, Section, Spread};

/// Name of Holdfast among the engines.
const OURS: &str = "holdfast";
/// Minimum multiple of Holdfast's figure that a peer must have. Peers with several versions are
/// held against the same goal in each.
const BESIDE_PEERS: [(&str, &str, f64); 12] = [
    ("sequential fill", "rocksdb", 1.2),
    ("random fill", "rocksdb", 1.5),
    ("get, cached", "rocksdb", 1.5),
    ("get, cached", "fjall", 2.0),
    ("get, missing", "rocksdb", 2.0),
    ("get, missing", "fjall", 2.0),
    ("scan of 10", "rocksdb", 1.5),
    ("scan of 1,000", "rocksdb", 1.5),
    ("write amplification", "rocksdb", 1.0),
    ("write amplification, 100,000 records per second", "rocksdb", 1.0),
    ("space when settled", "rocksdb", 1.0),
    ("peak space while overwriting", "rocksdb", 1.0),
];
/// Maximum memory of filters and indexes, in bytes per key.
const FILTER_BYTES_MAX: f64 = 3.0;
/// Maximum p99.9 of reads during compactions, as a multiple of the value without them.
const TAIL_TIMES_MAX: f64 = 3.0;
/// The rows that count stalls; there may be none.
const STALLS: [&str; 2] =
    ["stalls > 20 ms, while compacting", "stalls > 20 ms, while compacting, cache for a tenth"];
/// Minimum share of the disk's rate of syncs, and of one group's rate with 64.
const SYNCS_SHARE_MIN: f64 = 0.95;
/// Minimum number of entries with 64 groups, as a multiple of those with one.
const GROUPS_TIMES_MIN: f64 = 20.0;
/// Minimum speed of a recovery in MB/s.
const RECOVERY_MIN: f64 = 500.0;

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
        verdicts.extend(alone(section));
        verdicts.extend(journal(section));
    }
    verdicts
}

fn row<'a>(section: &'a Section, name: &str) -> Option<&'a Row> {
    section.rows.iter().find(|row| row.name == name)
}

fn beside_peers(section: &Section) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    for (name, peer, wanted) in BESIDE_PEERS {
        let Some(row) = row(section, name) else { continue };
        for (at, engine) in section.engines.iter().enumerate() {
            if let Some(ratio) = row.ratio(at).filter(|_| engine.starts_with(peer)) {
                let what = format!("{name}, {engine}, relative to Holdfast");
                verdicts.push(Verdict::at_least(&what, ratio, wanted));
            }
        }
    }
    verdicts
}

/// Judges what only Holdfast's own figures decide.
fn alone(section: &Section) -> Vec<Verdict> {
    let ours = |name| Some(row(section, name)?.spread(0)?.median);
    let filter = ours("filter and index per key")
        .map(|bytes| Verdict::at_most("filter and index per key, bytes", bytes, FILTER_BYTES_MAX));
    let tails = ours("get p99.9, quiet").zip(ours("get p99.9, while compacting"));
    let tails = tails.map(|(quiet, busy)| {
        Verdict::at_most(
            "get p99.9 while compacting, relative to quiet",
            busy / quiet,
            TAIL_TIMES_MAX,
        )
    });
    let stalls = STALLS.map(|name| ours(name).map(|count| Verdict::at_most(name, count, 0.0)));
    [filter, tails].into_iter().chain(stalls).flatten().collect()
}

fn journal(section: &Section) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    if let Some(best) = row(section, SYNCS_ONE).and_then(share_of_best) {
        let what = "journal: fdatasync of one group, share of the best in the same turn";
        verdicts.push(Verdict::at_least(what, best, SYNCS_SHARE_MIN));
    }
    let pairs = [
        (
            "journal: fdatasync of 64 groups, relative to one",
            SYNCS_MANY,
            SYNCS_ONE,
            SYNCS_SHARE_MIN,
        ),
        (
            "journal: entries of 64 groups, relative to one",
            ENTRIES_MANY,
            ENTRIES_ONE,
            GROUPS_TIMES_MIN,
        ),
    ];
    for (what, many, one, wanted) in pairs {
        let (Some(many), Some(one)) = (row(section, many), row(section, one)) else { continue };
        let both = Row { values: [&one.values[..1], &many.values[..1]].concat(), ..one.clone() };
        verdicts.extend(both.ratio(1).map(|ratio| Verdict::at_least(what, ratio, wanted)));
    }
    for payload in PAYLOADS {
        for name in [recovery(payload, false), recovery(payload, true)] {
            let speed = row(section, &name).and_then(|row| row.spread(0));
            let what = format!("journal: {name}, MB/s");
            verdicts.extend(speed.map(|speed| Verdict::at_least(&what, speed, RECOVERY_MIN)));
        }
    }
    verdicts
}

/// Returns the first engine's share of the greatest value of the others in the same turn.
fn share_of_best(row: &Row) -> Option<Spread> {
    let (ours, others) = row.values.split_first()?;
    let shares = ours.iter().enumerate().filter_map(|(turn, ours)| {
        let others = others.iter().filter_map(|values| values.get(turn));
        let best = others.copied().fold(0.0, f64::max);
        (best > 0.0).then_some(ours / best)
    });
    Spread::of(&shares.collect::<Vec<_>>())
}

/// Compares the figures of nodes with their limits.
pub fn judge_nodes(findings: &[Finding]) -> Vec<Verdict> {
    let judged = findings.iter().filter_map(|found| {
        let what = format!("{}, {}", found.what, found.unit);
        Some(Verdict::at_most(&what, found.value, found.most?))
    });
    judged.collect()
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
        let engines = ["holdfast", "rocksdb 11.8.1", "rocksdb 7.8.3", "fjall 3.1"];
        let found = section(&engines, &[("get, missing", &[100.0, 210.0, 190.0, 400.0])]);
        let met: Vec<_> = judge(&[found]).iter().map(|verdict| verdict.is_met).collect();
        assert_eq!(met, [true, false, true]);
    }

    #[test]
    fn own_figures_are_judged_without_peers() {
        let tails: [(&str, &[f64]); 4] = [
            ("get p99.9, quiet", &[10.0]),
            ("get p99.9, while compacting", &[31.0]),
            ("stalls > 20 ms, while compacting", &[0.0]),
            ("stalls > 20 ms, while compacting, cache for a tenth", &[1.0]),
        ];
        let met = |engine| -> Vec<bool> {
            judge(&[section(&[engine], &tails)]).iter().map(|verdict| verdict.is_met).collect()
        };
        assert_eq!(met("holdfast"), [false, true, false]);
        assert!(met("fjall 3.1").is_empty(), "a peer has no goals");
        let peers = section(&["rocksdb 7.8.3", "fjall 3.1"], &[("get, missing", &[100.0, 400.0])]);
        assert!(judge(&[peers]).is_empty(), "nor has one beside another");
    }

    #[test]
    fn syncs_are_held_against_the_best_of_the_same_turn() {
        let mut found = section(&["holdfast", "raft-engine", "disk alone"], &[]);
        for turn in [[96.0, 100.0, 50.0], [48.0, 20.0, 50.0], [9.6, 10.0, 10.0]] {
            found.add(SYNCS_ONE, Unit::PerSecond, turn);
        }
        let verdicts = judge(&[found]);
        assert_eq!(verdicts.len(), 1);
        assert!(verdicts[0].is_met, "{}", verdicts[0]);
        assert!(verdicts[0].to_string().contains("0.96 (0.96 to 0.96)"), "{}", verdicts[0]);
    }

    #[test]
    fn goals_without_figures_are_left_out() {
        assert!(judge(&[section(&["holdfast"], &[("something else", &[1.0])])]).is_empty());
    }
}
