//! Greedy neighbors beside a quiet keyspace.
//!
//! Each run starts three nodes with small memory budgets and disks. `plan` draws the neighbors from
//! the seed, and `greedy` sends their requests, whose kinds are in `kinds`. Meanwhile `quiet`
//! sends the same small requests to a keyspace of that cluster and to the *control*, an otherwise
//! idle cluster. The control shares the cores, so a difference in latency arises inside the nodes.
//!
//! The quiet clients and each neighbor have a thread of their own. Those of the neighbors have a
//! low priority. They stand for other machines, which would take no CPU time from the nodes.

mod greedy;
mod kinds;
mod plan;
mod quiet;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, value_parser};
use holdfast_runtime::{Priority, Reactors};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::{Instant, sleep};

use super::counter;
use crate::figure::Figure;
use crate::report::Report;
use crate::{Cluster, Dialer, Fleet, Options, eventually};
use greedy::Tally;
use kinds::{Api, Data, KINDS, PASSWORD};
use plan::{Neighbor, Plan};
use quiet::{Samples, Target};

/// Default number of runs.
pub(crate) const RUNS: u64 = 50;
/// Duration of the load in each run.
const DURATION: Duration = Duration::from_secs(8);
const NODES: usize = 3;
/// The quiet keyspace's p99 may be this multiple of the control's, or `P99_FLOOR_MS` if more.
const P99_RATIO_MAX: f64 = 3.0;
const P99_FLOOR_MS: f64 = 50.0;
const P99_RATIO_TARGET: f64 = 2.0;
/// The terms of a node's memory budget, as in `docs/reference/limits.md`: a setting, its value in
/// MiB, and the number of pools of that size. The pool for forwarded watches stays empty.
const BUDGETS: [(&str, u64, u64); 6] = [
    ("engine.cache_bytes", 32, 1),
    ("engine.index_bytes", 16, 1),
    ("engine.memtable_budget_bytes", 32, 1),
    ("journal.cache_bytes", 16, 1),
    ("admission.node_bytes_max", 32, 6),
    ("admission.watch_bytes_max", 128, 1),
];
/// Size of each disk. It has space for the journal's limit, the headroom file of 64 MiB,
/// `disk.recover_above_bytes` and four keyspaces within their quotas. History can fill it in a run.
const DISK_MIB: u64 = 724;
/// Free disk space below which a node rejects the writes of all keyspaces.
const DISK_FULL_MIB: u64 = 64;
const SETTINGS: [&str; 7] = [
    "admission.range_bytes_max=17MiB",
    "engine.memtable_bytes=16MiB",
    "journal.limit_bytes=340MiB",
    "journal.retention_range_bytes=16MiB",
    "disk.recover_above_bytes=128MiB",
    // The margin of free space is an eighth of the default, so the interval is shorter too.
    "disk.check_interval_ms=125",
    // Only a fault may change a leader.
    "cluster.balance_leaders=false",
];
const QUOTA: &str = "--quota 16MiB";
/// Interval between two measurements of the free disk space.
const POLL: Duration = Duration::from_millis(50);
/// Longest time until the nodes respond after the load has stopped.
const RECOVERY_MAX: Duration = Duration::from_secs(30);

#[derive(Args)]
pub(crate) struct Neighbors {
    /// Number of seeds; at most 250, because each takes the addresses of a cluster
    #[arg(long, default_value_t = RUNS, value_parser = value_parser!(u64).range(1..=250))]
    runs: u64,
    /// First seed
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(..u64::MAX - 250))]
    seed: u64,
    /// Another `holdfast` to test, with `holdfastd` beside it
    #[arg(long, env = "HOLDFAST_BINARY")]
    pub binary: Option<PathBuf>,
    /// Print each load and its results, also for runs that pass
    #[arg(long)]
    verbose: bool,
    /// Print the neighbors of each seed instead of running them
    #[arg(long)]
    pub dry_run: bool,
}

/// The measurements of one run.
struct Outcome {
    quiet: Samples,
    control: Samples,
    /// Number of terms that the quiet keyspace's range has begun.
    elections: u64,
    /// The highest peak resident memory of a node.
    memory_mib: u64,
    /// The least free disk space of a node.
    free_mib: u64,
    /// A tally for each load of each neighbor.
    tallies: Vec<Vec<Tally>>,
}

/// The conditions of a run: how a violation is reported, and how it is detected.
type Condition = (&'static str, fn(&Outcome) -> bool);
const CONDITIONS: [Condition; 6] = [
    ("failed requests", |run| !run.quiet.errors.is_empty()),
    ("a leader change", |run| run.elections > 0),
    ("a high p99", |run| {
        run.quiet.p99_ms() > P99_FLOOR_MS.max(P99_RATIO_MAX * run.control.p99_ms())
    }),
    ("too much memory", |run| run.memory_mib > memory_max_mib()),
    ("a full disk", |run| run.free_mib < DISK_FULL_MIB),
    ("a neighbor that was never served", |run| {
        run.tallies.iter().any(|loads| Tally::sum(loads).served == 0)
    }),
];

impl Neighbors {
    /// Prints the plans. The report has no limit, so it does not pass.
    pub fn print_plans(&self) -> Report {
        for seed in self.seed..self.seed + self.runs {
            println!("seed {seed}");
            print_loads(&Plan::draw(seed), &[]);
        }
        Report::new("neighbors")
    }

    pub async fn run(self) -> Result<Report> {
        let files = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
        let (control, fleet) = self.start_cluster().await?;
        let native = add_keyspace(&control, &fleet, "native", false, "--ranges 1").await?;
        let tenant = add_keyspace(&control, &fleet, "tenant", true, "").await?;
        let mut runs = Vec::new();
        for seed in self.seed..self.seed + self.runs {
            let plan = Plan::draw(seed);
            let control = if plan.is_quiet_tenant { &tenant } else { &native };
            let begun = Instant::now();
            let (cluster, fleet) = self.start_cluster().await?;
            let outcome = measure(&cluster, &fleet, &plan, control).await;
            print!("seed {seed}, {:.0?}: ", begun.elapsed());
            match &outcome {
                Ok(outcome) => println!("{outcome}; {}", mix(&plan)),
                Err(error) => println!("FAILED: {error:#}; {}", mix(&plan)),
            }
            let outcome = outcome.ok();
            let has_failed = outcome.as_ref().is_none_or(|it| !it.violations().is_empty());
            if has_failed || self.verbose {
                print_loads(&plan, outcome.as_ref().map_or(&[], |it| &it.tallies));
            }
            if has_failed {
                println!("{}", cluster.keep_logs(seed)?.join("\n"));
            }
            runs.extend(outcome.map(|outcome| (plan, outcome)));
        }
        let mut report = Report::of("neighbors", figures(&runs, self.runs));
        report.notes.push(format!("seeds {} to {}", self.seed, self.seed + self.runs - 1));
        Ok(report)
    }

    async fn start_cluster(&self) -> Result<(Cluster, Fleet)> {
        let mut options = Options::nodes(NODES).left_empty();
        for node in 1..=NODES {
            options = options.small_disk(node, DISK_MIB << 20);
        }
        if let Some(binary) = &self.binary {
            let context = || format!("cannot find {}", binary.display());
            options = options.binaries(std::fs::canonicalize(binary).with_context(context)?);
        }
        let sizes = BUDGETS.map(|(key, mib, _)| (key, mib)).into_iter();
        let sizes = sizes.chain([("disk.read_only_below_bytes", DISK_FULL_MIB)]);
        let sizes = sizes.map(|(key, mib)| format!("{key}={mib}MiB"));
        let settings: Vec<_> = sizes.chain(SETTINGS.map(String::from)).collect();
        let mut cluster = Cluster::start(&options).await?;
        free_mib(&cluster)?;
        let fleet = Fleet::bootstrap(&mut cluster, |_| settings.clone()).await?;
        Ok((cluster, fleet))
    }
}

async fn measure(
    cluster: &Cluster,
    fleet: &Fleet,
    plan: &Plan,
    control: &Target,
) -> Result<Outcome> {
    let options = if plan.is_quiet_tenant { "" } else { "--ranges 1" };
    let quiet = add_keyspace(cluster, fleet, "quiet", plan.is_quiet_tenant, options).await?;
    let mut neighbors = Vec::new();
    for neighbor in &plan.neighbors {
        neighbors.push(add_neighbor(cluster, fleet, neighbor).await?);
    }
    let quiet_thread = Reactors::start("quiet", 1)?;
    let connect = |target| quiet_thread.handle(0).spawn(quiet::Client::connect(target));
    let (quiet, control) = (connect(quiet).await??, connect(control.clone()).await??);
    let term = quiet_term(cluster).await?;

    let greedy_threads = Reactors::start("greedy", neighbors.len())?;
    greedy_threads.spawn_on_each(|| async { Priority::Background.apply() });
    let (mut tallies, mut clients) = (Vec::new(), Vec::new());
    for (index, (neighbor, (target, data))) in plan.neighbors.iter().zip(&neighbors).enumerate() {
        let _on_its_thread = greedy_threads.handle(index).enter();
        let loads = neighbor.loads.iter().map(|load| greedy::clients(target, data, *load));
        let (of_loads, runs): (Vec<_>, Vec<_>) = loads.collect::<Result<_>>()?;
        tallies.push(of_loads);
        clients.extend(runs.into_iter().flatten().map(|run| (index, run)));
    }
    for (index, run) in clients {
        greedy_threads.handle(index).spawn(run);
    }
    let samples = quiet_thread.handle(0).spawn(async move {
        let start = Instant::now();
        tokio::join!(quiet.measure(start, DURATION), control.measure(start, DURATION))
    });
    let mut free = u64::MAX;
    while !samples.is_finished() {
        free = free.min(free_mib(cluster)?);
        sleep(POLL).await;
    }
    let tallies = tallies.iter().map(|loads| loads.iter().map(|it| it.get()).collect()).collect();
    drop(greedy_threads);

    let (quiet, control) = samples.await?;
    let elections = eventually(RECOVERY_MAX, async || quiet_term(cluster).await).await? - term;
    let memory_mib = peak_memory_mib(cluster)?;
    Ok(Outcome { quiet, control, elections, memory_mib, free_mib: free, tallies })
}

/// Adds a tenant, or a native keyspace with a user of the same name.
async fn add_keyspace(
    cluster: &Cluster,
    fleet: &Fleet,
    name: &str,
    is_tenant: bool,
    options: &str,
) -> Result<Target> {
    let options = format!("{QUOTA} {options}");
    if is_tenant {
        return Ok(Target::new(cluster, name, true, fleet.add(name, &options).await?));
    }
    fleet.cli.ok(&format!("keyspace create {name} {options}"))?;
    fleet.cli.ok(&format!("auth role add {name}"))?;
    fleet.cli.ok(&format!("auth role grant {name} all {name}"))?;
    let add_user = format!("auth user add {name} --role {name} --password");
    fleet.cli.run_with(&add_user, PASSWORD.as_bytes())?.expect_code(0)?;
    fleet.cli.ok(&format!("cert client {name}"))?;
    let read = |file: &str| std::fs::read_to_string(fleet.directory.join("certs").join(file));
    let identity = [read(&format!("{name}/client.crt"))?, read(&format!("{name}/client.key"))?];
    Ok(Target::new(cluster, name, false, Dialer::new(&read("ca.crt")?, Some(&identity))?))
}

/// Adds the keyspace of `neighbor` and fills it. Only then does it get its rate limit.
async fn add_neighbor(
    cluster: &Cluster,
    fleet: &Fleet,
    neighbor: &Neighbor,
) -> Result<(Target, Arc<Data>)> {
    let Neighbor { name, is_tenant, options, rate, .. } = neighbor;
    let target = add_keyspace(cluster, fleet, name, *is_tenant, options).await?;
    quiet::Client::connect(target.clone()).await?;
    let data = Arc::new(Data::new(name, neighbor.keys, neighbor.value_bytes));
    let mut kinds = neighbor.loads.iter().map(|load| load.kind);
    let has_etcd_users = kinds.any(|kind| kind.api == Api::Etcd && kind.name == "login");
    greedy::prepare(&target, &data, has_etcd_users).await?;
    if !rate.is_empty() {
        fleet.cli.ok(&format!("keyspace alter {name} {rate}"))?;
    }
    Ok((target, data))
}

/// Returns the newest term of the quiet keyspace's only range.
async fn quiet_term(cluster: &Cluster) -> Result<u64> {
    let mut newest = 0;
    for node in 1..=NODES {
        let replicas = cluster.status(node).await.with_context(|| format!("node {node}"))?.replicas;
        let replica = replicas.iter().find(|replica| replica.keyspace == "quiet");
        newest = newest.max(replica.context("a node has no replica of the quiet keyspace")?.term);
    }
    Ok(newest)
}

fn free_mib(cluster: &Cluster) -> Result<u64> {
    (1..=NODES).try_fold(u64::MAX, |least, node| {
        let disk = cluster.node(node).small_disk().context("cannot mount a disk; run as root")?;
        Ok(least.min(disk.free()? >> 20))
    })
}

fn peak_memory_mib(cluster: &Cluster) -> Result<u64> {
    (1..=NODES).try_fold(0, |most, node| {
        let process = cluster.node(node).pid().context("a node is not running")?;
        Ok(most.max(counter(process, "status", "VmHWM")? >> 10))
    })
}

/// Returns the memory budget of a node plus 20 %.
fn memory_max_mib() -> u64 {
    BUDGETS.iter().map(|(_, mib, pools)| mib * pools).sum::<u64>() * 6 / 5
}

/// Returns the kinds of each neighbor, for the line of a run.
fn mix(plan: &Plan) -> String {
    let neighbors = plan.neighbors.iter().map(|neighbor| {
        let kinds: Vec<_> = neighbor.loads.iter().map(|load| load.kind.to_string()).collect();
        format!("{} [{}]", if neighbor.is_tenant { "tenant" } else { "native" }, kinds.join(" "))
    });
    neighbors.collect::<Vec<_>>().join(", ")
}

/// Prints each load of `plan`, with its tally if there is one.
fn print_loads(plan: &Plan, tallies: &[Vec<Tally>]) {
    for (index, neighbor) in plan.neighbors.iter().enumerate() {
        println!("    {}: {neighbor}", neighbor.name);
        for (number, load) in neighbor.loads.iter().enumerate() {
            let tally = tallies.get(index).map(|loads| format!("; {}", loads[number]));
            println!("      {load}{}", tally.unwrap_or_default());
        }
    }
}

/// Sums up the `runs` that were measured, out of `planned` ones.
fn figures(runs: &[(Plan, Outcome)], planned: u64) -> Vec<Figure> {
    let outcomes = || runs.iter().map(|(_, outcome)| outcome);
    let mut figures = vec![Figure::at_least("measured runs", runs.len() as f64, planned as f64)];
    figures.extend(CONDITIONS.map(|(name, is_violated)| {
        Figure::zero(&format!("runs with {name}"), outcomes().filter(|it| is_violated(it)).count())
    }));

    let mut served = BTreeMap::<String, usize>::new();
    for (plan, outcome) in runs {
        let loads = plan.neighbors.iter().flat_map(|neighbor| &neighbor.loads);
        for (load, tally) in loads.zip(outcome.tallies.iter().flatten()) {
            *served.entry(load.kind.to_string()).or_default() += tally.served;
        }
    }
    let never: BTreeSet<_> = served.iter().filter(|it| *it.1 == 0).map(|it| it.0).collect();
    // In a few runs, the only load of a kind may starve behind others of its own keyspace.
    let never_max = if planned >= RUNS { 0 } else { served.len() };
    let name = "kinds of requests that were never served";
    let note = format!("{} of {} kinds drawn; never served: {never:?}", served.len(), KINDS.len());
    figures.push(Figure::at_most(name, never.len() as f64, never_max as f64, "").with_note(note));

    let total = Tally::sum(outcomes().flat_map(|it| it.tallies.iter().flatten()));
    let mut ratios: Vec<_> = outcomes().map(Outcome::p99_ratio).collect();
    ratios.sort_by(f64::total_cmp);
    let on_target = ratios.iter().filter(|ratio| **ratio <= P99_RATIO_TARGET).count();
    let target = format!("within the target of {P99_RATIO_TARGET} × in {on_target} runs");
    let memory = outcomes().map(|it| it.memory_mib).max().map(|mib| mib as f64);
    let free = outcomes().map(|it| it.free_mib).min().map(|mib| mib as f64);
    let control_errors = outcomes().map(|it| it.control.errors.len()).sum();
    let control_p99 = outcomes().map(|it| it.control.p99_ms()).reduce(f64::max);
    figures.extend([
        Figure::at_most("highest RSS of a node", memory, memory_max_mib() as f64, "MiB"),
        Figure::measured("least free disk space", free, "MiB"),
        Figure::count("requests of neighbors", total.served + total.failed)
            .with_note(total.to_string()),
        Figure::count("failed requests of the control", control_errors),
        Figure::measured("highest p99 of the control", control_p99, "ms"),
        Figure::measured(
            "p99 over the control's, median",
            ratios.get(runs.len() / 2).copied(),
            "×",
        )
        .with_note(target),
        Figure::measured("p99 over the control's, max", ratios.last().copied(), "×"),
    ]);
    figures
}

impl Outcome {
    fn violations(&self) -> Vec<&'static str> {
        let violated = CONDITIONS.iter().filter(|(_, is_violated)| is_violated(self));
        violated.map(|(name, _)| *name).collect()
    }

    fn p99_ratio(&self) -> f64 {
        self.quiet.p99_ms() / self.control.p99_ms()
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { quiet, control, elections, memory_mib, free_mib, tallies } = self;
        match self.violations().as_slice() {
            [] => write!(f, "passed; ")?,
            violations => write!(f, "FAILED with {}; ", violations.join(", "))?,
        }
        write!(f, "p99 {:.1} ms, control {:.1} ms; ", quiet.p99_ms(), control.p99_ms())?;
        write!(f, "{} of {} failed", quiet.errors.len(), quiet.latencies.len())?;
        if let Some(error) = quiet.errors.first() {
            write!(f, " ({error}), control {}", control.errors.len())?;
        }
        write!(f, "; {elections} elections; RSS {memory_mib} MiB; {free_mib} MiB free; ")?;
        write!(f, "neighbors: {}", Tally::sum(tallies.iter().flatten()))
    }
}
