//! The parts of the scorecard: a command each, with the figures that its result must contain.

use std::path::Path;

use holdfast_testkit::sim::{FaultInSplit, KillInMove};

use super::{Outcome, before};
use crate::figure::Figure;
use crate::report::Report;
use crate::torture::SPLITS_FROM;
use crate::trials::Event;
use crate::trials::abuse::RSS_MAX_MIB;
use crate::trials::availability::KILL_P50_MAX_MS;
use crate::trials::splits::{many, rewrite, spread};
use crate::trials::turnover::{SHARE_MAX, SLOWER_MAX, STALL_MAX_MS};

/// Returns the rows of a part: all of them, whether or not the outcome has their values.
type Rows = fn(&Outcome) -> Vec<Figure>;

/// A part of the scorecard.
#[derive(Clone, Debug)]
pub struct ScorecardPart {
    /// The name, used to select parts.
    pub name: &'static str,
    /// The shell command, which runs in the root of the repository.
    pub command: String,
    pub(super) figures: Rows,
}

/// Returns all parts, the shortest first. `seed` determines all random choices, and `programs` is
/// the folder of the necessary programs.
pub fn parts(programs: &Path, seed: u64) -> Vec<ScorecardPart> {
    let program = |name: &str| programs.join(name).display().to_string();
    let (torture, simulate, trials) = (program("torture"), program("simulate"), program("trials"));
    let part = |name, command, figures: Rows| ScorecardPart { name, command, figures };
    let runner = |name, command: String, figures: Rows| {
        part(name, command + r#" --json "$REPORT_JSON""#, figures)
    };
    vec![
        part("determinism", format!("{simulate} same 4 {seed}"), determinism),
        runner("abuse", format!("{torture} abuse --seconds 60 --seed {seed}"), abuse),
        runner("leases", format!("{torture} leases --grants 5000 --seed {seed}"), leases),
        part("fuzz", fuzz_command(), fuzz),
        part("schedules", format!("{simulate} leases 5000 {seed}"), schedules),
        runner("moves", format!("{trials} --only turnover --scale 4"), moves),
        runner("turnover", turnover_command(&torture, seed), turnover),
        part("steps", format!("{simulate} steps 200 {seed}"), steps),
        runner("splits", format!("{trials} --only splits"), splits),
        runner("rewrite", format!("{trials} --only rewrite --scale 25"), rewritten),
        runner("spread", format!("{trials} --only spread --scale 40"), spread_out),
        part("split-steps", format!("{simulate} splits 200 {seed}"), split_steps),
        runner("split-pairs", split_pairs_command(&torture, seed), split_pairs),
        runner("pairs", pairs_command(&torture, seed), pairs),
        runner("disasters", format!("{torture} disasters --seed {seed}"), disasters),
        part("storage", storage_command(seed), storage),
        part("defects", "make --no-print-directory defects".into(), defects),
        part("search", "make --no-print-directory defects SEEDS=1000".into(), search),
        runner("availability", format!("{torture} availability --events 30"), availability),
        part("simulation", format!("{simulate} campaign 1200 {}", 1_000 + seed), simulation),
        runner("torture", torture_command(&torture, seed), run),
    ]
}

/// Among its clusters are those with the sizes that users have. It goes on until watches have
/// delivered enough events.
fn torture_command(torture: &str, seed: u64) -> String {
    format!("{torture} run --seconds 720 --events 1000000 --seed {}", SPLITS_FROM + seed)
}

/// The number of targets is that of the tests that ran, not that of folders with inputs.
fn fuzz_command() -> String {
    "set -o pipefail; ROUNDS=20000 ${CARGO:-cargo} test --release -p holdfast-lsm \
     -p holdfast-journal --lib fuzz -- --nocapture | awk '{ print } \
     /decoders tried/ { targets += $1 } /^test result: FAILED/ { crashes++ } END { printf \
     \"fuzz: %d targets, 20000 rounds each, %d crashes\\n\", targets, crashes }'"
        .to_owned()
}

/// One run with both nemeses that measure something: the torture of all kinds may end before them.
fn turnover_command(torture: &str, seed: u64) -> String {
    format!("{torture} run --seconds 1 --only drain-node,move-replicas --strikes 2 --seed {seed}")
}

/// Every way in which nodes come and go, beside a partition, a full disk and a pause.
fn pairs_command(torture: &str, seed: u64) -> String {
    format!(
        "{torture} run --seconds 1 --strikes 1 --seed {seed} --with isolate,disk-full,pause \
         --only drain-node,replace-node,move-replicas,kill-in-move,grow-from-one"
    )
}

/// Splits with and without kills, beside a partition, a crash, a full disk, moves and a lost node.
fn split_pairs_command(torture: &str, seed: u64) -> String {
    format!(
        "{torture} run --seconds 1 --strikes 1 --seed {seed} --only split-ranges,kill-in-split \
         --with isolate,kill-all,disk-full,move-replicas,lost-directory"
    )
}

fn storage_command(seed: u64) -> String {
    format!(
        "IMAGES=28000 FAULTS=20000 KILLS=20 SEED={seed} SCHEDULES=500 \
         tests/campaigns/storage/run"
    )
}

/// Returns a row for a count that must be 0.
fn none(name: &str, count: Option<f64>, of: &str) -> Figure {
    Figure::at_most(name, count, 0.0, of)
}

/// Returns a row that requires a torture without failed runs, and shows how many facts the
/// responsible `checkers` judged. If any of them judged nothing, the absence of failures is no
/// measurement.
fn unbroken(report: &Report, name: &str, checkers: &[&str]) -> Figure {
    let facts = |checker: &str| report.value(&format!("judged by {checker}")).unwrap_or(0.0);
    let is_judged = checkers.iter().all(|checker| facts(checker) > 0.0);
    let failed = report.value("failed runs").filter(|failed| is_judged || *failed > 0.0);
    let judged = checkers.iter().map(|checker| format!("{checker} judged {}", facts(checker)));
    none(name, failed, "runs failed").with_note(judged.collect::<Vec<_>>().join(", "))
}

fn run(Outcome { report, .. }: &Outcome) -> Vec<Figure> {
    let least = |name, figure, limit| Figure::at_least(name, report.value(figure), limit);
    let checked = ["witness", "linearizable", "once", "sets", "bank", "revisions"];
    vec![
        unbroken(report, "acknowledged writes lost, real processes", &["lost"]),
        unbroken(report, "linearizability violations, real processes", &checked),
        least("… operations", "operations", 200_000.0),
        least("… runs with faults", "runs", 20.0),
        least("… faults injected", "nemeses", 20.0),
        least("… membership changes and moves", "turnovers", 1.0),
        unbroken(report, "watch violations, nine validators", &["watches"]),
        least("… events", "events", 1_000_000.0),
        unbroken(report, "fenced lost updates", &["fencing"]),
        unbroken(report, "leases and keys that expired early or late", &["lifetimes"]),
        unbroken(report, "stale follower reads, real processes", &["staleness"]),
        unbroken(report, "replicas that differ at an equal index", &["hashes"]),
    ]
}

/// The cost of moves beside clients that write at a steady rate.
fn moves(Outcome { report, .. }: &Outcome) -> Vec<Figure> {
    let stall = report.value("write stall in 10 moves of a range, p99");
    let puts = |what: &str| {
        let slower = report.value(&format!("p99 of puts while nodes {what}, of quiet"));
        let name = format!("puts while nodes {what}, p99");
        Figure::at_most(name, slower, SLOWER_MAX, "× that of quiet nodes")
    };
    vec![
        Figure::at_most("write stall while a replica moves, p99", stall, STALL_MAX_MS, "ms"),
        puts("join"),
        puts("leave"),
    ]
}

fn turnover(Outcome { report, .. }: &Outcome) -> Vec<Figure> {
    let stall = report.value("write stall in moves, p99");
    let share = report.value("most replicas of a joining node");
    vec![
        Figure::at_most("write stall in moves under a full load, p99", stall, STALL_MAX_MS, "ms"),
        Figure::at_most("replicas of a joining node", share, SHARE_MAX, "× the mean"),
    ]
}

fn pairs(Outcome { report, .. }: &Outcome) -> Vec<Figure> {
    let least = |name, figure, limit| Figure::at_least(name, report.value(figure), limit);
    vec![
        least("membership changes during a partition, full disk or pause", "turnovers", 15.0),
        least("… nodes killed during a move", "parties of moves killed", 1.0),
        least("… faults in these pairs", "nemeses", 30.0),
        unbroken(report, "… violations", &["linearizable", "lost", "watches"]),
    ]
}

fn splits(Outcome { report, .. }: &Outcome) -> Vec<Figure> {
    let (ranges, time) = ("ranges without a violation", "time for all splits");
    let name = "ranges split from one under all workloads, without a violation";
    vec![
        Figure::at_least(name, report.value(ranges), many::RANGES as f64),
        Figure::at_most("… time", report.value(time), many::TIME_MAX.as_secs_f64(), "s"),
        none("… failed requests", report.value("failed requests"), "requests"),
    ]
}

fn rewritten(Outcome { report, .. }: &Outcome) -> Vec<Figure> {
    let pause = |(half, limit): (&str, f64)| {
        let pause = report.value(&format!("write pause in the {half} half"));
        let name = format!("write pause in the {half} half while a range of 2.5 GiB splits");
        Figure::at_most(name, pause, limit, "ms")
    };
    let disk = report.value("peak disk usage, of the range's size");
    let slower = report.value("p99 of puts in the rewrite, of quiet");
    let mut rows = rewrite::PAUSES_MAX_MS.map(pause).to_vec();
    rows.extend([
        none("… snapshots", report.value("nodes that received a snapshot"), "nodes"),
        Figure::at_most("… peak disk usage", disk, rewrite::DISK_MAX, "× its size"),
        Figure::at_most("… puts, p99", slower, rewrite::SLOWER_MAX, "× that of quiet nodes"),
    ]);
    rows
}

fn spread_out(Outcome { report, .. }: &Outcome) -> Vec<Figure> {
    let share = |what: &str| report.value(&format!("{what} data on a node, of its share"));
    let name = "least data on a node after one range has spread over five";
    let least = Figure::at_least(name, share("least"), spread::SHARE_MIN);
    let most = Figure::at_most("… most data", share("most"), spread::SHARE_MAX, "× its share");
    vec![Figure { unit: most.unit.clone(), ..least }, most]
}

fn split_pairs(Outcome { report, .. }: &Outcome) -> Vec<Figure> {
    let least = |name, figure, limit| Figure::at_least(name, report.value(figure), limit);
    vec![
        least("splits combined with other faults, real processes", "splits", 20.0),
        least("… nodes killed during a split", "parties of splits killed", 5.0),
        unbroken(report, "… violations", &["linearizable", "lost", "once", "watches", "hashes"]),
    ]
}

fn availability(Outcome { report, .. }: &Outcome) -> Vec<Figure> {
    let p50 = report.value("no write after kill, p50");
    let p99 = |name, event: Event| {
        let p99 = report.value(&format!("no write after {event}, p99"));
        Figure::at_most(name, p99, event.p99_max_ms(), "ms")
    };
    let counts = Event::ALL.map(|event| report.value(&format!("{event} events")));
    let fewest = counts.into_iter().try_fold(f64::MAX, |fewest, count| Some(fewest.min(count?)));
    vec![
        Figure::at_most("write outage after a leader is killed, p50", p50, KILL_P50_MAX_MS, "ms"),
        p99("write outage after a leader is killed, p99", Event::Kill),
        p99("write stall at a transfer of leadership, p99", Event::Transfer),
        p99("write stall at a graceful stop, p99", Event::Stop),
        p99("write outage after a leader is paused, p99", Event::Pause),
        p99("write outage after a leader is isolated, p99", Event::Isolate),
        Figure::at_least("events of each kind", fewest, 30.0),
    ]
}

fn leases(Outcome { report, .. }: &Outcome) -> Vec<Figure> {
    vec![
        Figure::at_least("lease grants", report.value("grants"), 5_000.0),
        none("… that expired early", report.value("leases that expired early"), "leases"),
        none("… that expired late", report.value("leases that expired late"), "leases"),
    ]
}

/// The results that `disasters` must have checked, and how many of each.
const DISASTER_COUNTS: [(&str, usize); 5] = [
    ("steps", 1_800),
    ("restores", 50),
    ("recoveries", 15),
    ("undeletes", 50),
    ("pruned backups", 20),
];

fn disasters(Outcome { report, .. }: &Outcome) -> Vec<Figure> {
    let name = "random backups, restores and recoveries that differ from the model";
    let least = |(kind, count): (&str, usize)| {
        Figure::at_least(&format!("… {kind}"), report.value(kind), count as f64)
    };
    let failed = none(name, report.value("failed runs"), "runs");
    [failed].into_iter().chain(DISASTER_COUNTS.map(least)).collect()
}

fn abuse(Outcome { report, .. }: &Outcome) -> Vec<Figure> {
    let rss = report.value("highest RSS of a node");
    vec![Figure::at_most("RSS under abuse", rss, RSS_MAX_MIB, "MiB")]
}

/// Returns a row that requires at least `limit` of what `line` counts before `word`.
fn least(line: &str, name: &str, word: &str, limit: f64) -> Figure {
    Figure::at_least(name, before(line, word), limit)
}

fn steps(outcome: &Outcome) -> Vec<Figure> {
    let line = outcome.line("steps: ");
    vec![
        least(line, "kills at the steps of a move", "kills", 200.0),
        least(line, "… combinations of step and role", "pairs", KillInMove::CASES as f64),
        none("… that failed", before(line, "bad"), "runs"),
    ]
}

fn split_steps(outcome: &Outcome) -> Vec<Figure> {
    let line = outcome.line("splits: ");
    vec![
        least(line, "faults at the steps of a split", "faults", 200.0),
        least(line, "… combinations of step, role and fault", "cases", FaultInSplit::CASES as f64),
        none("… that failed", before(line, "bad"), "runs"),
    ]
}

fn simulation(outcome: &Outcome) -> Vec<Figure> {
    let line = outcome.line(" simulated seconds");
    vec![
        least(line, "simulation: seeds", "runs", 1_000.0),
        least(line, "simulation: seconds", "simulated seconds", 21_600.0),
        none("simulation: violations", before(line, "bad"), "runs"),
        none(
            "… faults and rare states never reached",
            before(line, "kinds and rare states"),
            "of them",
        ),
    ]
}

fn determinism(outcome: &Outcome) -> Vec<Figure> {
    let line = outcome.line("determinism: ");
    vec![least(line, "determinism: seeds with the same trace twice, of 4", "of", 4.0)]
}

fn defects(outcome: &Outcome) -> Vec<Figure> {
    let line = outcome.line(" seeded defects caught");
    // All of them must be caught, and there must be at least 20.
    let all = before(line, "seeded defects");
    let limit = all.unwrap_or(0.0).max(20.0);
    let caught = Figure::at_least("seeded defects caught", all.and(before(line, "of")), limit);
    vec![
        Figure { unit: format!("of {}", all.unwrap_or(0.0)), ..caught },
        none("… scenarios that fail without a defect", before(line, "false alarms"), "scenarios"),
    ]
}

fn search(outcome: &Outcome) -> Vec<Figure> {
    let line = outcome.line(" seeded defects found");
    vec![
        least(line, "seeded defects found by undirected seeds, 180 s each", "of", 45.0),
        none("… seeds that fail without a defect", before(line, "seeds fail"), "seeds"),
    ]
}

fn storage(outcome: &Outcome) -> Vec<Figure> {
    let line = outcome.line("storm-storage: ");
    vec![
        least(line, "crash points of engine, journal and node", "crash points", 5_000.0),
        least(line, "… disk images, including power failures", "images", 25_000.0),
        none("… bad", before(line, "bad"), "images"),
        least(line, "single-fault corruptions", "faults", 20_000.0),
        none("… neither detected nor harmless", before(line, "undetected"), "faults"),
    ]
}

fn schedules(outcome: &Outcome) -> Vec<Figure> {
    let line = outcome.line(" lease schedules");
    vec![
        least(line, "schedules of drift, pauses and restarts", "lease schedules", 5_000.0),
        none("… stale lease or follower reads", before(line, "stale"), "reads"),
        none("… seeds that failed", before(line, "bad seeds"), "seeds"),
        least(line, "… lease reads by isolated leaders", "of them by leaders", 1.0),
        least(line, "… idle leaders deposed before a read", "leaders deposed", 1.0),
        least(line, "… follower reads", "follower reads", 1.0),
    ]
}

fn fuzz(outcome: &Outcome) -> Vec<Figure> {
    let line = outcome.line("fuzz: ");
    vec![
        least(line, "fuzz targets", "targets", 16.0),
        none("open crashes", before(line, "crashes"), "crashes"),
    ]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::figure::Verdict;
    use crate::nemesis::{SplitCounts, Turnovers};
    use crate::torture::{Grown, RunCounts, Sum};
    use crate::trials;

    const CHECKERS: &str = "bank fencing hashes lifetimes linearizable lost once revisions sets \
                            staleness watches witness";

    fn printed(line: &str) -> Outcome {
        Outcome { lines: vec![line.to_owned()], ..Outcome::default() }
    }

    fn reported(figures: impl IntoIterator<Item = Figure>) -> Outcome {
        let mut outcome = Outcome::default();
        outcome.report.record(figures);
        outcome
    }

    /// Returns the outcome of 20 runs that just meet all targets, after `change` to each.
    fn tortured(change: impl Fn(&mut RunCounts), is_one_failed: bool) -> Outcome {
        let mut sum = Sum::new(7);
        let stalls = vec![Duration::from_millis(200)];
        let mut counts = RunCounts {
            operations: 10_000,
            events: 50_000,
            proofs: vec![String::new(); 2],
            turnovers: Turnovers { count: 1, kills: 1, stalls, shares: vec![1.3] },
            splits: SplitCounts { finished: 1, kills: 1 },
            judged: CHECKERS.split(' ').map(|checker| (checker, 1)).collect(),
            failed: Vec::new(),
        };
        change(&mut counts);
        for seed in 0..20 {
            sum.add(seed, 3, "", Ok(counts.clone()));
        }
        if is_one_failed {
            sum.add(20, 3, "", Err(anyhow::anyhow!("a write was lost")));
        }
        Outcome { report: sum.report("torture"), ..Outcome::default() }
    }

    /// Returns the outcome of 30 events of each kind, with gaps of `ms` milliseconds.
    fn available(ms: u64) -> Outcome {
        let gaps = vec![Duration::from_millis(ms); 30];
        reported(
            Event::ALL.map(|event| trials::availability::figures(event, gaps.clone())).concat(),
        )
    }

    /// Returns the outcome of moves with stalls of `ms`, and puts that took as long instead of 100.
    fn moved(ms: u64) -> Outcome {
        let [time, quiet] = [ms, 100].map(Duration::from_millis);
        let puts = ["join", "leave"].map(|what| trials::turnover::slower(what, time, quiet));
        reported(trials::turnover::stalls(vec![time]).into_iter().chain(puts))
    }

    /// Returns the outcome of splits into 1,024 ranges that took `seconds`.
    fn grown(seconds: u64, failed: Vec<String>) -> Outcome {
        let took = Duration::from_secs(seconds);
        reported(many::figures(1_024, &Grown { took, operations: 9, failed }))
    }

    /// Returns the outcome of the split of a large range whose figures exceed their limits by
    /// `excess`.
    fn large_split(excess: u8) -> Outcome {
        let pauses = [200, 500].map(|ms| Duration::from_millis(ms + u64::from(excess)));
        let (snapshots, factor) = (excess.into(), 2.0 + f64::from(excess));
        reported(rewrite::Measured { pauses, snapshots, disk: factor, slower: factor }.figures())
    }

    /// Returns a character for each row of the part `name`: `+` if it is met, and `-` if not.
    fn verdicts(name: &str, outcome: &Outcome) -> String {
        let parts = parts(Path::new("."), 1);
        let part = parts.iter().find(|part| part.name == name).expect("there is such a part");
        let sign = |row: &Figure| if row.verdict() == Verdict::Met { '+' } else { '-' };
        (part.figures)(outcome).iter().map(sign).collect()
    }

    /// The reports come from the runners' own functions, so a renamed figure fails this test.
    #[test]
    fn every_part_accepts_a_result_that_meets_its_targets_and_no_empty_one() {
        let simulation = "1200 runs, 0 bad, 9 calls answered, 0 kinds and rare states never met, \
                          21600 simulated seconds, 3.2 per second";
        let defects = "22 of 22 seeded defects caught, 0 false alarms in 9 scenarios, 9 s";
        let storage =
            "storm-storage: 5101 crash points, 25931 images 0 bad, 20141 faults 0 undetected";
        let schedules = "5000 lease schedules, 0 stale of 9000 lease reads, 7 of them by leaders \
                         that were isolated, and of 60 follower reads; 9 writes, 3 terms, 2 began \
                         asleep, 1 leaders deposed while idle, 0 bad seeds";
        let outcomes = [
            ("torture", tortured(|_| {}, false)),
            ("turnover", tortured(|_| {}, false)),
            ("pairs", tortured(|_| {}, false)),
            ("moves", moved(200)),
            ("splits", grown(120, Vec::new())),
            ("rewrite", large_split(0)),
            ("spread", reported(spread::figures(&[75, 100, 125]))),
            ("split-pairs", tortured(|_| {}, false)),
            ("split-steps", printed("splits: 200 faults survived, 200 cases of step, 0 bad")),
            ("availability", available(500)),
            ("leases", reported(trials::lifetimes::figures(5_000, 9, 2))),
            ("abuse", reported(trials::abuse::figures(1_152, 9))),
            ("disasters", reported(trials::disasters::figures(DISASTER_COUNTS.into(), 0))),
            ("steps", printed("steps: 200 kills survived, 48 pairs of step and party, 0 bad")),
            ("simulation", printed(simulation)),
            ("determinism", printed("determinism: 4 of 4 seeds the same")),
            ("defects", printed(defects)),
            ("search", printed("50 of 69 seeded defects found by undirected seeds; 0 seeds fail")),
            ("storage", printed(storage)),
            ("schedules", printed(schedules)),
            ("fuzz", printed("fuzz: 16 targets, 20000 rounds each, 0 crashes")),
        ];
        assert_eq!(outcomes.len(), parts(Path::new("."), 1).len());
        for (name, outcome) in outcomes {
            let (good, empty) = (verdicts(name, &outcome), verdicts(name, &printed("")));
            assert!(!good.is_empty() && !good.contains('-'), "{name}: {good}");
            assert_eq!(empty, good.replace('+', "-"), "{name}");
        }
    }

    #[test]
    fn the_torture_has_clusters_with_the_sizes_of_users_whatever_the_seed() {
        let parts = parts(Path::new("."), 0);
        let torture = parts.iter().find(|part| part.name == "torture").expect("it is a part");
        assert!(torture.command.contains(&format!("--seed {SPLITS_FROM} ")), "{torture:?}");
    }

    #[test]
    fn values_beyond_their_limits_miss_only_their_own_rows() {
        let slow = |counts: &mut RunCounts| {
            counts.turnovers.stalls = vec![Duration::from_millis(201)];
            counts.turnovers.shares = vec![1.31];
        };
        assert_eq!(verdicts("turnover", &tortured(slow, false)), "--");
        assert_eq!(verdicts("moves", &moved(201)), "---");
        assert_eq!(verdicts("splits", &grown(121, vec![String::new()])), "+--");
        assert_eq!(verdicts("rewrite", &large_split(1)), "-----");
        assert_eq!(verdicts("spread", &reported(spread::figures(&[74, 100, 126]))), "--");
        assert_eq!(verdicts("availability", &available(501)), "++--+++");
        assert_eq!(verdicts("availability", &available(2_500)), "-+--+++");
        assert_eq!(verdicts("availability", &available(2_501)), "------+");
        assert_eq!(verdicts("abuse", &reported(trials::abuse::figures(1_153, 9))), "-");
        for line in ["21 of 22 seeded defects caught", "19 of 19 seeded defects caught"] {
            assert_eq!(verdicts("defects", &printed(&format!("{line}, 0 false alarms"))), "-+");
        }
        assert_eq!(verdicts("fuzz", &printed("fuzz: 16 tar")), "--", "killed while it printed");
    }

    #[test]
    fn a_torture_misses_rows_if_a_run_failed_or_a_checker_judged_nothing() {
        let few = |counts: &mut RunCounts| (counts.operations, counts.events) = (9_999, 49_999);
        assert_eq!(verdicts("torture", &tortured(few, true)), "---+++------");
        let blind = |counts: &mut RunCounts| {
            counts.judged.insert("fencing", 0);
            counts.judged.remove("bank");
        };
        assert_eq!(verdicts("torture", &tortured(blind, false)), "+-++++++-+++");
    }
}
