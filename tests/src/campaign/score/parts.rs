//! The parts of the scorecard: a campaign each, and the limits that it must meet besides its own.

use holdfast_testkit::sim::{FaultInSplit, KillInMove};

use crate::campaign::simulations::{CASES, FOLLOWER_READS, SECONDS};
use crate::figure::Limit::{self, AtLeast, AtMost};
use crate::figure::{Figure, Verdict};
use crate::torture::SPLITS_FROM;
use crate::trials::turnover::{SHARE_MAX, STALL_MAX_MS};

pub(super) struct Part {
    /// The name in `PARTS=`. Released names keep their meaning, even if a campaign has that name.
    pub name: &'static str,
    /// The campaign, with the options that differ from its defaults.
    pub campaign: &'static str,
    /// The number that is added to the seed of the scorecard; `None` if the part takes no seed.
    seed_offset: Option<u64>,
    limits: &'static [(&'static str, Limit)],
    /// The checkers that must have judged something, or the absence of failures shows nothing.
    checkers: &'static str,
}

/// All parts, the shortest first.
pub(super) const PARTS: &[Part] = &[
    part("determinism", "determinism"),
    part("abuse", "abuse"),
    part("leases", "lifetimes"),
    part("fuzz", "fuzz").seed_offset(None),
    trial("drops", "trials --only drops"),
    trial("logins", "trials --only logins,strangers"),
    trial("memory", "trials --only memory"),
    trial("tenants", "trials --only tenants"),
    trial("idle-tenants", "trials --only idle-tenants --scale 30"),
    trial("slow-disks", "trials --only slow-disks --scale 50"),
    trial("backups", "trials --only backups --scale 10"),
    trial("presplit", "trials --only presplit"),
    trial("links", "trials --only links,narrow"),
    part("schedules", "leases").limits(&[(FOLLOWER_READS, AtLeast(1.0))]),
    trial("moves", "trials --only turnover --scale 4"),
    // The torture with all faults may finish before it reaches the two that measure something.
    part("turnover", "torture --seconds 1 --only drain-node,move-replicas").limits(&[
        ("write stall in moves, p99", AtMost(STALL_MAX_MS)),
        ("most replicas of a joining node", AtMost(SHARE_MAX)),
    ]),
    sdk("sdk-rust", "torture --minutes 3 --sdk rust"),
    sdk("sdk-go", "torture --minutes 3 --sdk go"),
    sdk("sdk-python", "torture --minutes 3 --sdk python"),
    sdk("sdk-python-aio", "torture --minutes 3 --sdk python-aio"),
    part("steps", "steps")
        .limits(&[("runs", AtLeast(200.0)), (CASES, AtLeast(KillInMove::CASES as f64))]),
    trial("splits", "trials --only splits"),
    trial("transfers", "trials --only transfers,claims"),
    trial("contention", "trials --only contention"),
    trial("rewrite", "trials --only rewrite --scale 25"),
    trial("spread", "trials --only spread --scale 40"),
    part("split-steps", "splits")
        .limits(&[("runs", AtLeast(200.0)), (CASES, AtLeast(FaultInSplit::CASES as f64))]),
    part(
        "split-pairs",
        "torture --seconds 1 --strikes 1 --only split-ranges,kill-in-split \
         --with isolate,kill-all,disk-full,move-replicas,lost-directory",
    )
    .limits(&[("splits", AtLeast(20.0)), ("nodes killed during a split", AtLeast(5.0))])
    .checkers("linearizable lost once watches hashes"),
    part(
        "pairs",
        "torture --seconds 1 --strikes 1 --with isolate,disk-full,pause \
         --only drain-node,replace-node,move-replicas,kill-in-move,grow-from-one",
    )
    .limits(&[
        ("membership changes and moves", AtLeast(15.0)),
        ("nodes killed during a move", AtLeast(1.0)),
        ("faults", AtLeast(30.0)),
    ])
    .checkers("linearizable lost watches"),
    part("neighbors", "neighbors"),
    part("disasters", "disasters").limits(&[
        ("steps", AtLeast(1_800.0)),
        ("restores", AtLeast(50.0)),
        ("recoveries", AtLeast(15.0)),
        ("undeletes", AtLeast(25.0)),
        ("pruned backups", AtLeast(20.0)),
        ("grants", AtLeast(50.0)),
        ("tenants", AtLeast(25.0)),
        ("interrupted commands", AtLeast(15.0)),
    ]),
    part("storage", "storm-storage --images 28000 --kills 20 --schedules 500").limits(&[
        ("crash points", AtLeast(5_000.0)),
        ("disk images", AtLeast(25_000.0)),
        ("corruptions", AtLeast(20_000.0)),
    ]),
    part("defects", "defects").seed_offset(None).limits(&[("seeded defects", AtLeast(20.0))]),
    part("search", "defects --seeds 1000")
        .seed_offset(None)
        .limits(&[("defects found", AtLeast(45.0))]),
    part("availability", "availability").seed_offset(None),
    part("simulation", "campaign --runs 1200")
        .seed_offset(Some(1_000))
        .limits(&[("runs", AtLeast(1_000.0)), (SECONDS, AtLeast(21_600.0))]),
    part("torture", "torture --minutes 12 --events 1000000")
        .seed_offset(Some(SPLITS_FROM))
        .limits(&[
            ("runs", AtLeast(20.0)),
            ("faults", AtLeast(20.0)),
            ("operations", AtLeast(200_000.0)),
            ("events", AtLeast(1_000_000.0)),
            ("membership changes and moves", AtLeast(1.0)),
        ])
        .checkers(ALL_CHECKERS),
];

const ALL_CHECKERS: &str =
    "bank fencing hashes lifetimes linearizable lost once revisions sets staleness watches witness";

const fn part(name: &'static str, campaign: &'static str) -> Part {
    Part { name, campaign, seed_offset: Some(0), limits: &[], checkers: "" }
}

/// Returns a part that runs trials, which take no seed.
const fn trial(name: &'static str, campaign: &'static str) -> Part {
    part(name, campaign).seed_offset(None)
}

/// Returns a part that tortures an SDK. `guards` counts the refused writes of superseded holders.
const fn sdk(name: &'static str, campaign: &'static str) -> Part {
    part(name, campaign)
        .seed_offset(Some(SPLITS_FROM))
        .limits(&[("facts checked by `guards`", AtLeast(100.0))])
        .checkers("fencing holders lifetimes linearizable lost once watches")
}

impl Part {
    const fn seed_offset(self, seed_offset: Option<u64>) -> Self {
        Self { seed_offset, ..self }
    }

    const fn limits(self, limits: &'static [(&'static str, Limit)]) -> Self {
        Self { limits, ..self }
    }

    const fn checkers(self, checkers: &'static str) -> Self {
        Self { checkers, ..self }
    }

    /// Returns the arguments of the runner, separated by spaces.
    pub fn arguments(&self, seed: u64) -> String {
        match self.seed_offset {
            Some(offset) => format!("{} --seed {}", self.campaign, seed.saturating_add(offset)),
            None => self.campaign.to_owned(),
        }
    }

    /// Adds the limits of this part, and returns the figures that are met or missed.
    pub fn rows(&self, mut figures: Vec<Figure>) -> Vec<Figure> {
        self.limits.iter().for_each(|(name, limit)| limit.apply(name, &mut figures));
        for checker in self.checkers.split_whitespace() {
            AtLeast(1.0).apply(&format!("facts checked by `{checker}`"), &mut figures);
        }
        figures.retain(|figure| figure.verdict() != Verdict::NoLimit);
        figures
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::Parser;

    use super::*;
    use crate::campaign::{Arguments, Command};
    use crate::nemesis::{SplitCounts, Turnovers};
    use crate::torture::{RunCounts, Sum};

    fn named(name: &str) -> &'static Part {
        PARTS.iter().find(|part| part.name == name).expect(name)
    }

    /// Returns the rows that `part` misses in 20 runs that just meet all limits before `change`.
    fn missed(part: &str, change: fn(&mut RunCounts, &mut Sum)) -> Vec<String> {
        let mut sum = Sum::new(7);
        let stalls = vec![Duration::from_millis(200)];
        let mut counts = RunCounts {
            operations: 10_000,
            events: 50_000,
            proofs: vec![String::new(); 2],
            turnovers: Turnovers { count: 1, kills: 1, stalls, shares: vec![1.3] },
            splits: SplitCounts { finished: 1, kills: 1 },
            judged: ALL_CHECKERS.split(' ').map(|checker| (checker, 1)).collect(),
            failed: Vec::new(),
        };
        change(&mut counts, &mut sum);
        for seed in 0..20 {
            sum.add(seed, 3, "", Ok(counts.clone()));
        }
        let rows = named(part).rows(sum.report("torture").figures).into_iter();
        rows.filter(|row| row.verdict() != Verdict::Met).map(|row| row.name).collect()
    }

    #[test]
    fn every_released_part_runs_a_campaign_with_valid_options() {
        let released = "determinism abuse leases fuzz schedules moves turnover steps splits \
                        rewrite spread split-steps split-pairs pairs storage defects search \
                        availability simulation torture";
        for part in released.split(' ').map(named).chain(PARTS) {
            let line = format!("campaign {}", part.arguments(1));
            let parsed = Arguments::try_parse_from(line.split(' ')).expect(&line);
            assert!(matches!(parsed.command, Command::Campaign(_)), "{line}");
        }
    }

    #[test]
    fn every_trial_is_in_a_part() {
        let lists = PARTS.iter().filter_map(|part| part.campaign.strip_prefix("trials --only "));
        let names: Vec<&str> = lists.flat_map(|list| list.split([',', ' '])).collect();
        for trial in <crate::trials::Trial as clap::ValueEnum>::value_variants() {
            let value = clap::ValueEnum::to_possible_value(trial).unwrap();
            assert!(names.contains(&value.get_name()), "{trial:?}");
        }
    }

    #[test]
    fn the_torture_has_clusters_with_the_sizes_of_users_whatever_the_seed() {
        assert!(named("torture").arguments(0).ends_with(&format!("--seed {SPLITS_FROM}")));
    }

    #[test]
    fn values_beyond_their_limits_miss_only_their_own_rows() {
        for part in ["torture", "turnover", "pairs", "split-pairs"] {
            assert_eq!(missed(part, |_, _| {}), [""; 0], "{part}");
        }
        assert_eq!(missed("torture", |run, _| run.events -= 1), ["events"]);
        let uneven = missed("turnover", |run, _| run.turnovers.shares = vec![1.31]);
        assert_eq!(uneven, ["most replicas of a joining node"]);
    }

    #[test]
    fn a_torture_misses_rows_if_a_run_failed_or_a_checker_judged_nothing() {
        let failed = missed("torture", |_, sum| {
            sum.add(20, 3, "", Err(anyhow::anyhow!("a write was lost")));
        });
        assert_eq!(failed, ["failed runs"]);
        let blind = missed("torture", |run, _| {
            run.judged.insert("fencing", 0);
            run.judged.remove("bank");
        });
        assert_eq!(blind, ["facts checked by `fencing`", "facts checked by `bank`"]);
    }
}
