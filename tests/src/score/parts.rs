//! The parts of the scorecard: a command each, with the figures that its output must contain.

use std::path::Path;

use holdfast_testkit::sim::KillInMove;

use super::table::Row;
use super::{Outcome, after, before};
use crate::torture::SIZED_FROM;

/// The figure of a part without an outcome.
const NOT_RUN: &str = "not run";

/// Extracts the figures from an outcome.
type Figures = fn(&Outcome) -> Vec<Row>;

/// A part of the scorecard.
#[derive(Clone, Debug)]
pub struct ScorecardPart {
    /// The name, used to select parts.
    pub name: &'static str,
    /// The shell command, which runs in the root of the repository.
    pub command: String,
    figures: Figures,
}

impl ScorecardPart {
    fn new(name: &'static str, command: impl Into<String>, figures: Figures) -> Self {
        Self { name, command: command.into(), figures }
    }

    /// Returns the required and the measured figures; without an outcome all of them are missed.
    /// The last row shows how the command ended, and so reveals a failure that affects no figure.
    pub fn rows(&self, outcome: Option<&Outcome>) -> Vec<Row> {
        let nothing = Outcome::default();
        let mut rows = (self.figures)(outcome.unwrap_or(&nothing));
        if outcome.is_none() {
            rows.iter_mut().for_each(|row| row.figure = NOT_RUN.to_owned());
        }
        rows.push(self.end(outcome));
        rows
    }

    fn end(&self, outcome: Option<&Outcome>) -> Row {
        let is_good = outcome.map(|outcome| outcome.is_good);
        let figure = is_good.map_or(NOT_RUN, |is_good| if is_good { "yes" } else { "no" });
        let name = format!("the command of {} ended well", self.name);
        Row::new(&name, "yes", figure.to_owned(), is_good == Some(true))
    }
}

/// Returns all parts, the shortest first. `seed` determines all random choices, and `programs` is
/// the folder of the necessary programs.
pub fn parts(programs: &Path, seed: u64) -> Vec<ScorecardPart> {
    let program = |name: &str| programs.join(name).display().to_string();
    let (torture, simulate) = (program("torture"), program("simulate"));
    vec![
        ScorecardPart::new("determinism", format!("{simulate} same 4 {seed}"), determinism),
        ScorecardPart::new("abuse", format!("{torture} abuse --seconds 60 --seed {seed}"), abuse),
        ScorecardPart::new(
            "leases",
            format!("{torture} leases --grants 5000 --seed {seed}"),
            leases,
        ),
        ScorecardPart::new("fuzz", fuzz_command(), fuzz),
        ScorecardPart::new("schedules", format!("{simulate} leases 5000 {seed}"), schedules),
        ScorecardPart::new(
            "moves",
            format!("{} --only turnover --scale 4", program("trials")),
            moves,
        ),
        ScorecardPart::new("turnover", turnover_command(&torture, seed), turnover),
        ScorecardPart::new("steps", format!("{simulate} steps 200 {seed}"), steps),
        ScorecardPart::new("pairs", pairs_command(&torture, seed), pairs),
        ScorecardPart::new("storage", storage_command(seed), storage),
        ScorecardPart::new("defects", "make --no-print-directory defects", defects),
        ScorecardPart::new("search", "make --no-print-directory defects SEEDS=1000", search),
        ScorecardPart::new(
            "availability",
            format!("{torture} availability --events 30"),
            availability,
        ),
        ScorecardPart::new(
            "simulation",
            format!("{simulate} campaign 1200 {}", 1_000 + seed),
            simulation,
        ),
        ScorecardPart::new("torture", torture_command(&torture, seed), run),
    ]
}

/// Among its clusters are those with the sizes that users have. It goes on until watches have
/// delivered enough events.
fn torture_command(torture: &str, seed: u64) -> String {
    format!("{torture} run --seconds 720 --events 1000000 --seed {}", SIZED_FROM + seed)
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

fn storage_command(seed: u64) -> String {
    format!(
        "IMAGES=28000 FAULTS=20000 KILLS=20 SEED={seed} SCHEDULES=500 \
         tests/campaigns/storage/run"
    )
}

/// Returns a row for a figure that must be 0.
fn none(name: &str, found: Option<f64>, of: &str) -> Row {
    let figure = found.map_or("no figure".to_owned(), |found| format!("{found} {of}"));
    Row::new(name, "0", figure, found == Some(0.0))
}

/// Returns a row for a figure that must be at least `least`.
fn least(name: &str, found: Option<f64>, least: f64) -> Row {
    let figure = found.map_or("no figure".to_owned(), |found| found.to_string());
    Row::new(name, &format!("≥ {least}"), figure, found.is_some_and(|found| found >= least))
}

/// Returns a row for a figure that must be at most `most`.
fn most(name: &str, found: Option<f64>, most: f64, unit: &str) -> Row {
    let figure = found.map_or("no figure".to_owned(), |found| format!("{found} {unit}"));
    let target = format!("≤ {most} {unit}");
    Row::new(name, &target, figure, found.is_some_and(|found| found <= most))
}

/// Returns a row that requires a torture without failed runs, and shows how many facts the
/// responsible `checkers` judged. It is missed if any of them judged nothing.
fn unbroken(line: &str, name: &str, checkers: &[&str]) -> Row {
    let (head, tail) = line.split_once("judged: ").unwrap_or_default();
    let failed = before(head, "failed");
    let facts: Vec<Option<f64>> = checkers.iter().map(|checker| after(tail, checker)).collect();
    let words = checkers.iter().zip(&facts).map(|(checker, facts)| {
        let facts = facts.map_or("nothing".to_owned(), |facts| facts.to_string());
        format!("{checker} judged {facts}")
    });
    let figure = failed.map_or("no figure".to_owned(), |failed| {
        format!("{failed} runs failed; {}", words.collect::<Vec<_>>().join(", "))
    });
    let is_judged = facts.iter().all(|facts| facts.is_some_and(|facts| facts > 0.0));
    Row::new(name, "0", figure, failed == Some(0.0) && is_judged)
}

fn run(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line("torture: ").unwrap_or_default();
    let checked = ["witness", "linearizable", "once", "sets", "bank", "revisions"];
    vec![
        unbroken(line, "acknowledged writes lost, real processes", &["lost"]),
        unbroken(line, "linearizability violations, real processes", &checked),
        least("… operations", before(line, "operations"), 200_000.0),
        least("… runs under nemeses", before(line, "runs"), 20.0),
        least("… nemeses that were there", before(line, "nemeses"), 20.0),
        least("… nodes that came and went, replicas that moved", before(line, "turnovers"), 1.0),
        unbroken(line, "watches, nine validators: broken", &["watches"]),
        least("… events", before(line, "events"), 1_000_000.0),
        unbroken(line, "fenced lost updates", &["fencing"]),
        unbroken(line, "leases and keys that ended early or late", &["lifetimes"]),
        unbroken(line, "stale follower reads, real processes", &["staleness"]),
        unbroken(line, "replicas that differ at an equal index", &["hashes"]),
    ]
}

/// The cost of moves beside clients that write at a steady rate.
fn moves(outcome: &Outcome) -> Vec<Row> {
    let figure = |name: &str| after(outcome.line(name)?, name);
    let (stall, unit) = (figure("moves of a range, p99:"), "× that of quiet nodes");
    vec![
        most("write stall while a replica moves, p99", stall, 200.0, "ms"),
        most("puts while nodes join, p99", figure("nodes join, of quiet:"), 2.0, unit),
        most("puts while nodes leave, p99", figure("nodes leave, of quiet:"), 2.0, unit),
    ]
}

fn turnover(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line("torture: ").unwrap_or_default();
    vec![
        most("write stall in moves under a full load, p99", after(line, "p99"), 200.0, "ms"),
        most("replicas of a joining node", before(line, "of an even share"), 1.3, "× the mean"),
    ]
}

fn steps(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line("steps: ").unwrap_or_default();
    vec![
        least("kills at the steps of a move", before(line, "kills"), 200.0),
        least("… pairs of step and party", before(line, "pairs"), KillInMove::CASES as f64),
        none("… that went wrong", before(line, "bad"), "runs"),
    ]
}

fn pairs(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line("torture: ").unwrap_or_default();
    vec![
        least(
            "turnovers beside a partition, a full disk, a pause",
            before(line, "turnovers"),
            15.0,
        ),
        least("… parties of moves killed meanwhile", before(line, "parties killed"), 1.0),
        least("… nemeses in these pairs", before(line, "nemeses"), 30.0),
        unbroken(line, "… violations", &["linearizable", "lost", "watches"]),
    ]
}

fn simulation(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line(" simulated seconds").unwrap_or_default();
    vec![
        least("simulation: seeds", before(line, "runs"), 1_000.0),
        least("simulation: seconds", before(line, "simulated seconds"), 21_600.0),
        none("simulation: violations", before(line, "bad"), "runs"),
        none(
            "… kinds of faults and rare states never met",
            before(line, "kinds and rare states"),
            "of them",
        ),
    ]
}

fn determinism(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line("determinism: ").unwrap_or_default();
    vec![least("determinism: seeds with the same trace twice, of 4", before(line, "of"), 4.0)]
}

fn defects(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line(" seeded defects caught").unwrap_or_default();
    let caught = before(line, "of");
    let all = before(line, "seeded defects");
    let row = least("seeded defects caught", caught, 20.0);
    let is_all = caught.is_some() && caught == all;
    let figure = format!("{} of {}", row.figure, all.unwrap_or(0.0));
    vec![
        Row { figure, is_met: row.is_met && is_all, ..row },
        none("… scenarios that fail without a defect", before(line, "false alarms"), "scenarios"),
    ]
}

fn search(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line(" seeded defects found").unwrap_or_default();
    vec![
        least("seeded defects found by undirected seeds, 180 s each", before(line, "of"), 45.0),
        none("… seeds that fail without a defect", before(line, "seeds fail"), "seeds"),
    ]
}

fn storage(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line("storm-storage: ").unwrap_or_default();
    let points = before(line, "crash points");
    vec![
        least("crash points of engine, journal and node", points, 5_000.0),
        least("… images of them, power cuts included", before(line, "images"), 25_000.0),
        none("… bad", before(line, "bad"), "images"),
        least("single-fault corruptions", before(line, "faults"), 20_000.0),
        none("… neither detected nor harmless", before(line, "undetected"), "faults"),
    ]
}

fn availability(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line("availability: ").unwrap_or_default();
    let figure = |event: &str, which: &str| {
        let (_, tail) = line.split_once(&format!("{event} p50 "))?;
        let tail = tail.split(',').next()?;
        if which == "p50" { tail.split(' ').next()?.parse().ok() } else { after(tail, which) }
    };
    vec![
        most("no write after a leader's kill, p50", figure("kill", "p50"), 1_000.0, "ms"),
        most("no write after a leader's kill, p99", figure("kill", "p99"), 2_500.0, "ms"),
        most(
            "write stall at a transfer of leadership, p99",
            figure("transfer", "p99"),
            500.0,
            "ms",
        ),
        most("write stall at a graceful stop, p99", figure("stop", "p99"), 500.0, "ms"),
        most("no write after a leader's pause, p99", figure("pause", "p99"), 2_500.0, "ms"),
        most("no write after a leader's isolation, p99", figure("isolate", "p99"), 2_500.0, "ms"),
        least("events of each kind", before(line, "events each"), 30.0),
    ]
}

fn leases(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line("leases: ").unwrap_or_default();
    vec![
        least("lease grants", before(line, "grants"), 5_000.0),
        none("… that ended early", before(line, "early"), "leases"),
        none("… that ended late", before(line, "late"), "leases"),
    ]
}

fn schedules(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line(" lease schedules").unwrap_or_default();
    vec![
        least("schedules of drift, pauses and restarts", before(line, "lease schedules"), 5_000.0),
        none("… stale lease or follower reads", before(line, "stale"), "reads"),
        none("… seeds that failed", before(line, "bad seeds"), "seeds"),
        least("… lease reads by leaders nobody heard", before(line, "of them by leaders"), 1.0),
        least("… leaders deposed between sleep and a read", before(line, "leaders deposed"), 1.0),
        least("… follower reads", before(line, "follower reads"), 1.0),
    ]
}

fn fuzz(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line("fuzz: ").unwrap_or_default();
    vec![
        least("fuzz targets", before(line, "targets"), 16.0),
        none("open crashes", before(line, "crashes"), "crashes"),
    ]
}

fn abuse(outcome: &Outcome) -> Vec<Row> {
    let line = outcome.line("abuse: ").unwrap_or_default();
    let (rss, limit) = (after(line, "RSS"), after(line, "% ="));
    let words = rss.zip(limit).map(|(rss, limit)| format!("{rss} of {limit} MiB"));
    let is_met = rss.zip(limit).is_some_and(|(rss, limit)| rss <= limit);
    let figure = words.unwrap_or_else(|| "no figure".to_owned());
    vec![Row::new("RSS under abuse", "≤ budget + 20 %", figure, is_met)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(line: &str) -> Outcome {
        Outcome { is_good: true, lines: vec![line.to_owned()], ..Outcome::default() }
    }

    fn met(name: &str, line: &str) -> Vec<bool> {
        let parts = parts(Path::new("."), 1);
        let part = parts.iter().find(|part| part.name == name).expect("there is such a part");
        part.rows(Some(&outcome(line))).iter().map(|row| row.is_met).collect()
    }

    #[test]
    fn every_part_accepts_the_line_that_meets_its_targets() {
        let lines = [
            (
                "torture",
                "torture: 24 runs, 48 nemeses, 200114 operations, 1000000 events, 0 failed, seed \
                 7; judged: bank 9, fencing 1, hashes 8, lifetimes 3, linearizable 7, lost 4, \
                 once 4, revisions 4, sets 4, staleness 5, watches 9, witness 3; 4 turnovers, \
                 write stall in 3 moves p50 40 ms p99 90 ms max 90 ms",
            ),
            (
                "turnover",
                "torture: 1 runs, 2 nemeses, 9 operations, 9 events, 0 failed, seed 7; judged: \
                 lost 4; 2 turnovers, write stall in 3 moves p50 40 ms p99 90 ms max 90 ms, a \
                 joining node took 1.04 of an even share at most (wished: 1.3)",
            ),
            ("steps", "steps: 200 kills survived, 48 pairs of step and party, 0 bad"),
            (
                "pairs",
                "torture: 15 runs, 30 nemeses, 9 operations, 9 events, 0 failed, seed 7; judged: \
                 linearizable 7, lost 4, watches 9; 15 turnovers, 4 parties killed",
            ),
            (
                "moves",
                "write stall in 10 moves of a range, p99: 200.00 ms, p99 of puts while nodes join, \
                 of quiet: 0.90 ×, p99 of puts while nodes leave, of quiet: 2.00 ×",
            ),
            (
                "simulation",
                "1200 runs, 0 bad, 9 calls answered, 0 kinds and rare states never met, 21600 \
                 simulated seconds, 3.2 per second",
            ),
            ("determinism", "determinism: 4 of 4 seeds the same"),
            ("defects", "22 of 22 seeded defects caught, 0 false alarms in 9 scenarios, 9 s"),
            ("search", "50 of 69 seeded defects found by undirected seeds; 0 seeds fail"),
            (
                "storage",
                "storm-storage: 5101 crash points, 25931 images 0 bad, 20141 faults 0 undetected",
            ),
            (
                "availability",
                "availability: 5 of 5 met, 30 events each: kill p50 900 ms p99 2500 ms max 2600 \
                 ms, pause p50 9 ms p99 2400 ms max 2400 ms, isolate p50 9 ms p99 2400 ms max \
                 2400 ms, transfer p50 3 ms p99 9 ms max 9 ms, stop p50 3 ms p99 400 ms max 400 ms",
            ),
            ("leases", "leases: 5001 grants, 9 sightings judged, 2 kills, 0 early, 0 late, seed 1"),
            (
                "schedules",
                "5000 lease schedules, 0 stale of 9000 lease reads, 7 of them by leaders that \
                 nobody heard, and of 60 follower reads; 9 writes, 3 terms, 2 began asleep, 1 \
                 leaders deposed unasked, 0 bad seeds",
            ),
            ("fuzz", "fuzz: 16 targets, 20000 rounds each, 0 crashes"),
            (
                "abuse",
                "abuse: RSS 700 MiB at most, budget 960 MiB + 20 % = 1152 MiB, 9 MiB written, met",
            ),
        ];
        assert_eq!(lines.len(), parts(Path::new("."), 1).len());
        for (name, line) in lines {
            let met = met(name, line);
            assert!(!met.is_empty() && met.iter().all(|is_met| *is_met), "{name}: {met:?}");
        }
    }

    #[test]
    fn the_torture_has_clusters_with_the_sizes_of_users_whatever_the_seed() {
        let parts = parts(Path::new("."), 0);
        let torture = parts.iter().find(|part| part.name == "torture").expect("it is a part");
        assert!(after(&torture.command, "--seed") >= Some(SIZED_FROM as f64), "{torture:?}");
    }

    #[test]
    fn long_stalls_and_a_joining_node_that_takes_too_much_are_missed_targets() {
        let are_met = |stall_ms: u32, share: f64| {
            let line = format!(
                "torture: 2 turnovers, write stall in 3 moves p50 40 ms p99 {stall_ms} ms max 9000 \
                 ms, a joining node took {share:.2} of an even share at most (wished: 1.3)"
            );
            met("turnover", &line)
        };
        assert_eq!(are_met(200, 1.3), [true, true, true]);
        assert_eq!(are_met(201, 1.31), [false, false, true]);
        let alone = "write stall in 10 moves of a range, p99: 200.01 ms, at most 200.00: MISSED";
        assert_eq!(met("moves", alone), [false, false, false, true]);
    }

    /// Returns how many figures of a part are met, and whether the row for its command is.
    fn figures(name: &str, outcome: Option<&Outcome>) -> (usize, bool) {
        let parts = parts(Path::new("."), 1);
        let part = parts.iter().find(|part| part.name == name).expect("there is such a part");
        let mut rows = part.rows(outcome);
        let end = rows.pop().expect("there is a row for the end");
        (rows.iter().filter(|row| row.is_met).count(), end.is_met)
    }

    #[test]
    fn a_part_that_was_not_run_or_said_nothing_or_too_little_has_missed_its_figures() {
        for part in parts(Path::new("."), 1) {
            assert_eq!(figures(part.name, None), (0, false), "{}", part.name);
            assert_eq!(figures(part.name, Some(&outcome(""))), (0, true), "{}", part.name);
        }
        let few =
            "torture: 24 runs, 48 nemeses, 199999 operations, 999999 events, 1 failed, seed 7";
        assert_eq!(figures("torture", Some(&outcome(few))), (2, true));
        let blind = "torture: 24 runs, 0 failed, seed 7; judged: fencing 0, lost 4";
        let are_met = |name: &str| unbroken(blind, name, &[name]).is_met;
        assert_eq!(["fencing", "lost", "bank"].map(are_met), [false, true, false]);
    }

    #[test]
    fn a_command_that_failed_spoils_the_figures_that_show_it_and_the_row_of_its_end() {
        let failed = |line: &str| Outcome { is_good: false, ..outcome(line) };
        let slow = "availability: 4 of 5 met, 30 events each: kill p50 762 ms p99 817 ms max 817 \
                    ms, pause p50 1009 ms p99 1017 ms max 1017 ms, isolate p50 909 ms p99 7657 ms \
                    max 7657 ms, transfer p50 33 ms p99 38 ms max 38 ms, stop p50 36 ms p99 51 ms \
                    max 51 ms";
        assert_eq!(figures("availability", Some(&failed(slow))), (6, false));
        let good = "fuzz: 16 targets, 20000 rounds each, 0 crashes";
        assert_eq!(figures("fuzz", Some(&failed(good))), (2, false));
        assert_eq!(figures("fuzz", Some(&failed("fuzz: 16 tar"))), (0, false), "killed at work");
    }
}
