//! The table of campaigns: the name, purpose and defaults of each, and how it runs.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::{Subcommand, ValueEnum, value_parser};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use super::external::{self, Defects, Storage};
use super::one_of;
use super::simulations::{self, Run, Seeds, Simulation};
use crate::figure::Figure;
use crate::report::Report;
use crate::torture::{Torture, upgrade};
use crate::trials::availability::Event;
use crate::trials::neighbors::Neighbors;
use crate::trials::{self, Trial, abuse, availability, lifetimes};

#[derive(Subcommand)]
pub(super) enum Campaign {
    /// Replay one seed of a simulation, and print its trace
    Simulate(Run),
    /// Simulate many seeds with random faults
    ///
    /// Reports how many runs reached each kind of fault and each rare state. From 1,000 runs on,
    /// all must be reached. Failed runs are kept in target/simulate.
    #[command(name = "campaign", after_long_help = SWARM_CHECKS)]
    Swarm {
        /// Number of seeds
        #[arg(long, default_value_t = 2_000)]
        runs: u64,
        /// First seed
        #[arg(long, default_value_t = 1_000)]
        seed: u64,
        /// Simulated seconds with faults in each run [default: depends on the seed]
        #[arg(long)]
        seconds_each: Option<u64>,
    },
    /// Simulate wrong clocks, pauses and restarts, and look for stale lease and follower reads
    ///
    /// The runs must include reads at isolated leaders, and leaders that are deposed while their
    /// range is idle.
    Leases {
        /// Number of schedules, rounded up to a multiple of 50
        #[arg(long, default_value_t = 5_000)]
        schedules: u64,
        /// First seed
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Simulate a kill of the driver, leader, source or target at each step of a move
    ///
    /// There are twelve steps, four of which belong to a withdrawn move. The move must still reach
    /// the same result, and no change of voters may take longer than 10 s.
    Steps(Seeds),
    /// Simulate a kill or a pause of any party at each of the seven steps of a split
    ///
    /// The split must end up published or void, and leave no empty replica and no file with keys of
    /// the other half.
    Splits(Seeds),
    /// Simulate an operator that restarts, replaces and drains nodes whenever all are ready
    ///
    /// The operator sees only readiness and the success of its commands. It replaces volumes and
    /// hosts, also during slow snapshots and splits. Each stop must leave every range a majority
    /// that has its data, and no acknowledged write may be lost.
    Operator(Seeds),
    /// Simulate transactions across ranges under random faults, splits, moves and backups
    ///
    /// Every history must be strictly serializable, and a bank must have the same total in every
    /// snapshot scan and every restored backup. Some runs lose a majority and recover.
    Transactions(Seeds),
    /// Check that a seed gives the same trace and network traffic in two processes
    Determinism {
        /// Number of seeds
        #[arg(long, default_value_t = 4)]
        seeds: u64,
        /// First seed
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Check every response of real processes under every workload and fault
    ///
    /// Nodes are killed, paused, isolated and starved, and lose their disks, while nodes join,
    /// leave and are replaced. Each fault occurs alone, and then in random pairs. Half of the
    /// clusters have memtables and logs of production size. Filling a disk requires root.
    ///
    /// Two faults split ranges, and can be combined with any other. `split-ranges` requests splits
    /// at random moments. `kill-in-split` also kills the leader of the system range, the range's
    /// leader or a follower, as soon as that node reports the split as planned, its new replica as
    /// created, or that replica as filled. Afterwards, every split must have finished, the spans
    /// must cover the ring, and no file with keys of the other half and no unrecorded replica may
    /// be left.
    Torture(Torture),
    /// Measure how long a range accepts no writes after an event at its leader
    Availability {
        /// Number of events of each kind
        #[arg(long, default_value_t = 30)]
        events: usize,
        /// Kinds of events (comma-separated)
        #[arg(long, value_delimiter = ',', value_parser = one_of(&Event::ALL))]
        #[arg(default_values_t = Event::ALL)]
        only: Vec<Event>,
        /// Another version of holdfastd to measure, such as a release for comparison
        #[arg(long)]
        program: Option<PathBuf>,
    },
    /// Look for leases that expire early or late while leaders are killed
    Lifetimes {
        /// Minimum number of leases
        #[arg(long, default_value_t = 5_000)]
        grants: usize,
        /// Seed of the clients
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Check that overloaded nodes stay within their memory budget
    Abuse {
        /// Duration of the overload
        #[arg(long = "for", default_value_t = 60)]
        seconds: u64,
        /// Seed of the faults
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Check that greedy keyspaces cannot take the nodes away from a quiet one
    ///
    /// Each seed draws one to three tenants or native keyspaces with a quota of 16 MiB, some with a
    /// rate limit. Each sends a few kinds of requests of the gRPC, etcd and REST APIs for 8 s, with
    /// random sizes, rates, concurrency and numbers of connections and watches. Clients read fast,
    /// read slowly, stop reading or cancel. Meanwhile a quiet keyspace gets 200 puts and gets per
    /// second, and so does a control cluster on the same cores.
    ///
    /// The quiet keyspace must have no failed request and no leader change. Its p99 latency must be
    /// within three times the control's, or 50 ms; the target is twice the control's. Each node
    /// must stay within its memory budget plus 20 %, and its disk must not fill. Every neighbor
    /// must be served, and from 50 runs on, so must every kind of request that was drawn.
    ///
    /// Mounting the small disks requires root. A failed run keeps its logs in target/tmp.
    Neighbors(Neighbors),
    /// Compare random backups, restores, recoveries and undeletes on three nodes with a model
    ///
    /// Clients write and delete keys, ranges split, a keyspace is created, and the history is
    /// shortened and extended. Users and tenants replace others of the same name. A node becomes
    /// stale, a keyspace is unavailable, all disks are set back, two nodes are lost, and lost nodes
    /// start again by themselves. Objects and manifests in the store are corrupted or deleted. The
    /// operator backs up, salvages, verifies, prunes, restores, recovers and undeletes, is
    /// sometimes interrupted, and adds `--allow-partial` after a refusal.
    ///
    /// The model shares no code with the commands. It records the keys and grants of every backup,
    /// and orders the backups by its own counts of steps and recoveries. If a command succeeds, the
    /// data must be what it reported, and the newest that the store could give. Every credential
    /// must read exactly what that state grants. `prune` must keep the newest state that can be
    /// restored, and no increment may follow a backup that failed to verify. A command that the
    /// model knows to be possible must not be refused.
    ///
    /// A failed run keeps its commands and their output in target/tmp. Its seed repeats its steps,
    /// but not their timing.
    Disasters {
        /// Number of seeds; at most 150, because each takes the addresses of two clusters
        #[arg(long, default_value_t = 30, value_parser = value_parser!(u64).range(1..=150))]
        runs: u64,
        /// Number of steps in each run
        #[arg(long, default_value_t = 60)]
        steps: usize,
        /// First seed
        #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(..u64::MAX - 150))]
        seed: u64,
    },
    /// Check limits in large and long runs of real processes
    Trials {
        /// Trials to run (comma-separated) [default: all]
        #[arg(long, value_delimiter = ',')]
        only: Vec<Trial>,
        /// Amount of data, in percent
        #[arg(long, default_value_t = 100)]
        scale: u64,
    },
    /// Upgrade a cluster from an older version, roll it back, and upgrade it again
    ///
    /// Builds that version from the git history, runs the backup step of the upgrade guide, and
    /// upgrades under load with users enabled. The older version must be unable to rejoin after the
    /// upgrade is finalized.
    ///
    /// Then the older CLI works while one range splits into 32, and its counters must be exact.
    /// Finally, the older example programs run repeatedly while 8 ranges split into 64, each at
    /// least once during a split. No command or program may fail. Keep the machine idle, because
    /// `session_store` fails if its requests are delayed by 0.8 s.
    UpgradeTest {
        /// The older version; see tests/released/README.md [default: the last release]
        #[arg(long)]
        from: Option<String>,
        /// Seed of the load and the faults
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Subject the storage engine and the journal to crashes, corruption and kills
    ///
    /// No acknowledged data may be lost, and the engine must return the same results as fjall.
    StormStorage(Storage),
    /// Look for inputs that make a decoder panic, loop or use too much memory
    Fuzz {
        /// Number of mutations of each input
        #[arg(long, default_value_t = 20_000)]
        rounds: u64,
    },
    /// Check that each seeded defect is detected by its scenario, or by random simulations
    Defects(Defects),
}

const SWARM_CHECKS: &str = "\
Every range must have a leader again within 10 s of any kill.

Disk checks:
* When a replica sends a vote, acknowledges entries, or counts its own log towards a commit, an
  image without any unsynced data contains that vote or those entries.
* Before any disk operation, the journal and the engines of an image recover without corruption,
  and contain everything that was acknowledged. No engine is ahead of its log, except after a
  snapshot, and no log is purged beyond its engine.
* When a replica votes after a restart, every leader lease that it may have granted has expired.
* No replica is retired, unless a fault has corrupted its disk or made it return errors.

Images are sampled: the more often a kind of event has occurred, the less likely it triggers one.
Syncs, reads and writes of a node take simulated time; the reads of checkers take none.

Clients use up to 1,000 keys, stale lock tokens, closed sessions, repeated requests, old revisions,
slow watches and idle periods. Client checks:
* Outcomes, reads, watch events, history and replica states match the model. Only voters serve
  reads.
* A replica that is behind, and either leads or hears from no leader, is immediately queried at
  every read level. Its response reflects every entry applied anywhere before its staleness bound.
* A leader serves no lease read once voters whose clocks run 10 % fast could have replaced it.
* Expiry and staleness bounds hold in true time. Nothing expires early, or later than range time
  allows.
* The term does not increase while a leader has had a quorum for 2 s, where a voter counts from
  2.5 s after its last fault. The exceptions are a leadership transfer, and a new term from a node
  that was down or paused in the last 2.5 s.
* Requests through a healthy node that reaches a working majority of their range succeed within
  5 s of the last change of the faults, or 10 s if a disk is slow or hangs. This is not checked
  while nodes leave, after faults during the bootstrap, or with stopped clocks.
* Once a fault has lasted 10 s, the reported health of every range agrees with actual reads and
  writes. A ready node serves at least one range of any keyspace.
* One keyspace is repeatedly dropped and re-created. A dropped keyspace serves no request that
  started after the drop.

In 15 % of the runs, nodes have zones, steady slowness and lasting failures. Their checks:
* Progress: the limit for requests grows with the injected delays. Once leaders have had 30 s to
  settle, it follows from the best leader and its fastest majority.
* Margin: the nodes or the zone that the status can spare do fail, and the ranges stay available.
  No move needlessly gives a zone a majority, and none has one at the end.";

impl Campaign {
    pub fn run(self) -> Result<Report> {
        match self {
            Self::Simulate(run) => run.replay(),
            Self::Swarm { runs, seed, seconds_each } => {
                simulations::swarm(Seeds { runs, seed }, seconds_each)
            }
            Self::Leases { schedules, seed } => simulations::leases(schedules, seed),
            Self::Steps(seeds) => simulations::directed(Simulation::Steps, seeds),
            Self::Splits(seeds) => simulations::directed(Simulation::Splits, seeds),
            Self::Operator(seeds) => simulations::directed(Simulation::Operator, seeds),
            Self::Transactions(seeds) => simulations::directed(Simulation::Transactions, seeds),
            Self::Determinism { seeds, seed } => {
                simulations::determinism(Seeds { runs: seeds, seed })
            }
            Self::Torture(torture) => with_processes(torture.run().boxed_local()),
            Self::Availability { events, only, program } => {
                with_processes(availability::run(only, events, program).boxed_local())
            }
            Self::Lifetimes { grants, seed } => {
                let trial = lifetimes::trial(grants, seed).map(|f| trials::or_missed("leases", f));
                seeded("lifetimes", seed, trial.map(Ok).boxed_local())
            }
            Self::Abuse { seconds, seed } => {
                let trial = abuse::trial(Duration::from_secs(seconds), seed);
                seeded("abuse", seed, trial.boxed_local())
            }
            Self::Neighbors(it) if it.dry_run => Ok(it.print_plans()),
            Self::Neighbors(it) if it.binary.is_some() => block_on(it.run().boxed_local()),
            Self::Neighbors(it) => with_processes(it.run().boxed_local()),
            Self::Disasters { runs, steps, seed } => {
                let trial = trials::disasters::trial(seed..seed + runs, steps);
                seeded("disasters", seed, trial.map(Ok).boxed_local())
            }
            Self::Trials { only, scale } => {
                let only = if only.is_empty() { Trial::value_variants() } else { &only };
                with_processes(trials::run(only, scale).map(Ok).boxed_local())
            }
            Self::UpgradeTest { from, seed } => {
                with_processes(upgrade(&external::build_release(from)?, seed).boxed_local())
            }
            Self::StormStorage(storage) => storage.run(),
            Self::Fuzz { rounds } => external::fuzz(rounds),
            Self::Defects(defects) => defects.run(),
        }
    }
}

/// Runs a campaign of real processes. Simulations must not run here: they have their own runtimes.
fn with_processes<T>(campaign: LocalBoxFuture<'_, Result<T>>) -> Result<T> {
    // The build must not count towards the time of the campaign.
    crate::binary("holdfastd");
    block_on(campaign)
}

fn block_on<T>(campaign: LocalBoxFuture<'_, Result<T>>) -> Result<T> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(2).enable_all().build()?.block_on(campaign)
}

/// Runs a campaign that consists of one trial, and notes its seed.
fn seeded(name: &str, seed: u64, trial: LocalBoxFuture<'_, Result<Vec<Figure>>>) -> Result<Report> {
    let mut report = Report::of(name, with_processes(trial)?);
    report.notes.push(format!("seed {seed}"));
    Ok(report)
}
