//! Clusters of real processes under every workload and a seeded sequence of nemeses, judged by
//! every checker.
//!
//! ```text
//!  clusters of 3 or 5 ── run: load ── strikes (one nemesis, or two) ── settle ── hashes ── judge
//! ```
//!
//! Owns: the order of runs and nemeses, the totals of their results.
//! Must never know: how a nemesis works, what a checker looks for.
//! Invariants:
//! * The seed determines all random choices: the same seed gives the same nemeses on the same
//!   nodes.
//! * Seeds below 1,000 give all clusters small memtables and logs; with later ones, every other
//!   cluster has the usual ones.
//! * With seeds below 2,000, ranges split only if those nemeses are selected by name.
//! * A run fails if a nemesis is not proven, or if there is too little to judge.
//! * The history of a failed run is kept, together with the logs of its nodes.

mod etcd;
mod examples;
mod growth;
mod guide;
mod hashes;
mod order;
mod released_cli;
mod run;
mod sdk;
mod sum;
mod transactions;
mod upgrade;
mod users;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use holdfast_client::Splits;
use holdfast_testkit::Random;

use crate::campaign::one_of;
use crate::cluster::{Cluster, Options};
use crate::nemesis::Kind;
use crate::report::Report;
use crate::sdk::{Defect, LEFT_OUT, Language, Sdk};

use order::Order;

pub use examples::{Example, RELEASED_EXAMPLES, examples_run_through_splits};
pub use growth::{Grown, Growth};
pub use guide::back_up_as_documented;
pub use run::{Strike, run};
pub use sdk::run_sdk;
pub use sum::RunCounts;
pub(crate) use sum::Sum;
pub(crate) use upgrade::upgrade;

/// Number of runs on one cluster before a fresh one is started.
const RUNS_PER_CLUSTER: usize = 5;
/// Size of one node's small disk, in bytes.
const SMALL_DISK_BYTES: u64 = 768 << 20;
/// The first seed whose clusters differ in their sizes.
pub const SIZED_FROM: u64 = 1_000;
/// The first seed with which ranges split even if no kinds are selected.
pub const SPLITS_FROM: u64 = 2_000;

#[derive(Parser)]
pub(crate) struct Torture {
    /// Time after which no further run starts
    #[arg(long, default_value_t = 10)]
    minutes: u32,
    /// The same time in seconds
    #[arg(long, conflicts_with = "minutes")]
    seconds: Option<u32>,
    /// Continue until watches have delivered this many events, for at most twice the time
    #[arg(long, default_value_t = 0)]
    events: usize,
    /// Seed of every random choice; below 2000, ranges split only if those faults are selected
    #[arg(long, default_value_t = SPLITS_FROM)]
    seed: u64,
    /// Faults to inject (comma-separated) [default: all]
    #[arg(long = "only", value_delimiter = ',', value_parser = one_of(&Kind::ALL))]
    kinds: Vec<Kind>,
    /// Inject each of those faults together with each of these, however long that takes
    #[arg(long = "with", value_delimiter = ',', value_parser = one_of(&Kind::ALL))]
    #[arg(hide_possible_values = true)]
    partners: Vec<Kind>,
    /// Duration of each fault, in seconds
    #[arg(long, default_value_t = 4)]
    stand: u64,
    /// Number of faults, or pairs of faults, in each run
    #[arg(long, default_value_t = 2)]
    strikes: usize,
    /// Send the load through this SDK's driver, and add guarded writes; see clients/DRIVER.md
    #[arg(long, value_parser = one_of(&Language::ALL))]
    sdk: Option<Language>,
    /// Add a defect to that SDK; the torture must then fail
    #[arg(long, requires = "sdk", value_parser = one_of(&Defect::ALL))]
    defect: Option<Defect>,
}

/// Returns the options of a cluster that supports every nemesis.
pub fn options(nodes: usize) -> Options {
    // Small limits, so that flushes, tables and snapshots occur.
    usual(nodes).set("engine.memtable_bytes=1048576").set("journal.retention_range_bytes=1048576")
}

/// Like [`options`], with memtables and logs as long as they are in production.
fn usual(nodes: usize) -> Options {
    let options = match nodes {
        1 => Options::single().splits(Splits::Never),
        _ => Options::nodes(nodes),
    };
    options
        .linked()
        .small_disk(nodes, SMALL_DISK_BYTES)
        .set("disk.read_only_below_bytes=33554432")
        .set("disk.recover_above_bytes=67108864")
        .set("disk.check_interval_ms=100")
}

impl Torture {
    /// Returns the number of nodes and the options of the cluster `number`, counted from 0.
    fn cluster(&self, number: usize, is_single: bool) -> (usize, Options) {
        let nodes = if is_single { 1 } else { [3, 5][number % 2] };
        let options = match number % 4 {
            _ if self.seed < SIZED_FROM => options(nodes),
            // The journal has to fit on the small disk, whose node flushes once it is half full.
            0 | 3 => usual(nodes).set("journal.limit_bytes=536870912"),
            // Compactions wait if they move more than a tenth of this at once, and behind the
            // flushes of the clients that write until their keyspace is dropped.
            _ => options(nodes).set("engine.write_bytes_per_second=33554432"),
        };
        (nodes, options)
    }

    /// Whether no further run starts, `elapsed` after the beginning and with `events` so far.
    fn is_over(&self, elapsed: Duration, events: usize) -> bool {
        let time =
            Duration::from_secs(self.seconds.map_or(u64::from(self.minutes) * 60, u64::from));
        elapsed >= time && (events >= self.events || elapsed >= 2 * time)
    }

    /// Runs the torture, and prints the result of every run.
    ///
    /// # Errors
    /// If a cluster cannot be started, which is not a result of the torture.
    pub async fn run(self) -> Result<Report> {
        let Some(language) = self.sdk else { return self.all_runs(None).await };
        let missing = || format!("a tool for the {language} SDK is missing; see clients/DRIVER.md");
        let mut sdk = Sdk::prepare(language)?.with_context(missing)?;
        sdk.defects.extend(self.defect);
        let mut report = self.all_runs(Some(&sdk)).await?;
        report.notes.push(format!("SDK for {language}"));
        report.notes.extend(LEFT_OUT.map(|check| format!("not checked: {check}")));
        Ok(report)
    }

    /// Returns the kinds of nemeses to use.
    fn chosen_kinds(&self) -> Result<Vec<Kind>> {
        let mut all = if self.sdk.is_some() { sdk::kinds() } else { Kind::ALL.to_vec() };
        for kind in self.kinds.iter().chain(&self.partners) {
            let names: Vec<String> = all.iter().map(ToString::to_string).collect();
            let fits = self.sdk.is_none() || all.contains(kind);
            ensure!(fits, "{kind} cannot be used with an SDK; choose from {}", names.join(","));
        }
        // A partner is never combined with its own family.
        let has_splits = self.seed >= SPLITS_FROM && !self.partners.iter().any(|k| k.is_split());
        all.retain(|kind| has_splits || !kind.is_split());
        Ok(if self.kinds.is_empty() { all } else { self.kinds.clone() })
    }

    async fn all_runs(&self, sdk: Option<&Sdk>) -> Result<Report> {
        ensure!(self.strikes > 0, "--strikes must be at least 1, given 0");
        let began = Instant::now();
        let mut random = Random::new(self.seed);
        let mut order = Order::of(self.chosen_kinds()?, &self.partners, &mut random)?;
        let mut sum = Sum::new(self.seed);
        let mut number = 0;
        let is_over = |order: &Order, sum: &Sum| {
            !order.owes_pairs() && self.is_over(began.elapsed(), sum.events())
        };
        for clusters in 0.. {
            if is_over(&order, &sum) {
                break;
            }
            let (nodes, options) = self.cluster(clusters, order.next().needs_single_node());
            let mut cluster = Cluster::start(&options).await?;
            for _ in 0..RUNS_PER_CLUSTER {
                let fits = order.next().needs_single_node() == (cluster.size() == 1);
                if !fits || (number > 0 && is_over(&order, &sum)) {
                    break;
                }
                number += 1;
                let strikes = self.strikes_on(&cluster, &mut order, &mut random, &mut sum);
                if strikes.is_empty() {
                    continue;
                }
                let seed = self.seed.wrapping_mul(1_000_003).wrapping_add(number);
                // With an empty directory, a node that began alone would found another cluster.
                let is_last = nodes == 1 || strikes.iter().any(Strike::is_destructive);
                let names: Vec<String> = strikes.iter().map(ToString::to_string).collect();
                let names = names.join(", ");
                let stand = Duration::from_secs(self.stand);
                let done = match sdk {
                    Some(sdk) => run_sdk(&mut cluster, sdk, seed, &strikes, stand).await,
                    None => run(&mut cluster, seed, &strikes, stand).await,
                };
                let is_good = done.is_ok();
                println!("{}", sum.add(seed, nodes, &names, done));
                if !is_good {
                    cluster.keep_logs(seed)?.iter().for_each(|path| println!("{path}"));
                }
                if is_last || !is_good {
                    break;
                }
            }
        }
        Ok(sum.report("torture"))
    }

    /// Returns the strikes of one run; a destructive one is always the last, and one that needs a
    /// single node the only one.
    fn strikes_on(
        &self,
        cluster: &Cluster,
        order: &mut Order,
        random: &mut Random,
        sum: &mut Sum,
    ) -> Vec<Strike> {
        let mut strikes: Vec<Strike> = Vec::new();
        // The loop is bounded, because some kinds can always be injected.
        for _ in 0..Kind::ALL.len() + self.strikes {
            let is_last = |strike: &Strike| strike.is_destructive() || strike.needs_single_node();
            let fits = order.next().needs_single_node() == (cluster.size() == 1);
            if !fits || strikes.len() >= self.strikes || strikes.iter().any(is_last) {
                break;
            }
            let mut strike = order.take(random);
            strike.kinds.retain(|kind| match kind.obstacle(cluster) {
                Some(why) => {
                    sum.skip(*kind, why);
                    false
                }
                None => true,
            });
            if !strike.kinds.is_empty() {
                strikes.push(strike);
            }
        }
        strikes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn torture(seed: u64) -> Torture {
        Torture { seed, minutes: 1, events: 10, ..Torture::parse_from(["torture"]) }
    }

    #[test]
    fn a_torture_goes_on_for_missing_events_but_not_without_end() {
        let is_over = |seconds, events| torture(1).is_over(Duration::from_secs(seconds), events);
        assert!(!is_over(59, 10) && is_over(60, 10));
        assert!(!is_over(119, 9) && is_over(120, 9));
    }

    #[test]
    fn earlier_seeds_split_ranges_only_on_request() {
        let kinds = |torture: Torture| torture.chosen_kinds().unwrap();
        assert_eq!(kinds(torture(SPLITS_FROM - 1)), Kind::ALL[..42]);
        assert_eq!(kinds(torture(SPLITS_FROM)), Kind::ALL);
        let selected = vec![Kind::KillInSplit];
        assert_eq!(kinds(Torture { kinds: selected.clone(), ..torture(1) }), selected);
        let others = kinds(Torture { partners: selected, ..torture(SPLITS_FROM) });
        assert!(others.len() == 42 && others.iter().all(|one| one.goes_with(Kind::KillInSplit)));
    }

    #[test]
    fn clusters_of_later_seeds_alternate_between_usual_sizes_and_limited_compactions() {
        let cluster = |seed, number| {
            let (nodes, options) = torture(seed).cluster(number, false);
            (nodes, format!("{options:?}"))
        };
        for number in 0..4 {
            let (nodes, early) = cluster(SIZED_FROM - 1, number);
            assert_eq!(early, format!("{:?}", options(nodes)));
            let (later_nodes, later) = cluster(SIZED_FROM, number);
            let is_usual = !later.contains("memtable_bytes") && !later.contains("retention");
            let is_limited = later.contains("write_bytes_per_second");
            assert_eq!((later_nodes, is_usual), (nodes, !is_limited), "{later}");
        }
        let usual = (0..4).filter(|number| !cluster(SIZED_FROM, *number).1.contains("memtable"));
        assert_eq!(usual.collect::<Vec<_>>(), [0, 3], "three nodes, and five");
    }
}
