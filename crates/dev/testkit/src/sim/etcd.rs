//! Simulated clients that use an etcd keyspace under faults, through both the etcd API and the
//! native API.
//!
//! Their history is separate from that of the other clients, and the same checkers verify it: the
//! responses of both APIs must follow from one order of all changes.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all, select};
use holdfast_client::{Client, Environment};
use holdfast_model::ETCD_KEYSPACE;
use holdfast_runtime::sleep;
use parking_lot::Mutex;

use super::cluster::{Cluster, Violation};
use super::load::{NoClient, traced};
use super::options::Options;
use super::trace::Trace;
use super::verdict::punctuality;
use crate::check::{Punctuality, everything, judge};
use crate::history::Recorder;
use crate::kv::{ClientKv, EtcdKv};
use crate::workload::{Kind, Plan, Workload};

/// The machine of the clients.
const NAME: &str = "e";
/// The prefix of every key.
const PREFIX: &str = "e/";
/// The workloads. The others need features that an etcd keyspace lacks.
const KINDS: [Kind; 4] = [Kind::Registers, Kind::Sets, Kind::Bank, Kind::Watches];
/// Logical clients (processes) per workload, and watchers: half of them use the etcd API.
const PROCESSES: u32 = 2;
/// Minimum length of the longest pause of a process between two calls.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Operations per process; high enough that processes continue until the run stops them.
const OPERATIONS_MAX: u32 = 1_000_000;
/// Maximum number of records.
const RECORDS_MAX: usize = 1_000_000;
/// Deadline of calls through the native API.
const DEADLINE: Duration = Duration::from_secs(4);
/// Maximum number of attempts to learn of the keyspace, and the pause between two.
const ATTEMPTS_MAX: u32 = 1_000;
const PAUSE: Duration = Duration::from_millis(100);
/// Pause between two comparisons of a count with a list.
const COUNT_PAUSE: Duration = Duration::from_millis(700);
/// Checkers that must have checked at least one fact.
const DEMANDED: [&str; 4] = ["witness", "linearizable", "lost", "watches"];

/// The clients of a run that use the etcd API.
pub(super) struct Etcd {
    workload: Workload,
    recorder: Recorder,
    punctuality: Punctuality,
    end: Arc<Mutex<Option<Result<(), String>>>>,
}

impl Etcd {
    /// Starts the clients.
    pub(super) fn begin(
        cluster: &mut Cluster,
        seed: u64,
        options: &Options,
        trace: &Trace,
    ) -> Self {
        let recorder = Recorder::new(seed, Arc::new(cluster.true_clock()), RECORDS_MAX);
        let plan = Plan {
            kinds: KINDS.to_vec(),
            processes: PROCESSES,
            watchers: PROCESSES,
            operations: OPERATIONS_MAX,
            keys: options.keys,
            pause_max: options.pause_max.max(PAUSE_MAX),
            trusts_clocks: options.trusts_clocks(),
            ..Plan::new(seed ^ 0xe7_cd, PREFIX)
        };
        let workload = Workload::new(plan, Arc::new(NoClient), recorder.clone());
        let end = Arc::default();
        let etcd = Self { workload, recorder, punctuality: punctuality(options), end };
        let (environment, addresses) = cluster.client_parts();
        let workload = etcd.workload.clone();
        let outcome_slot = etcd.end.clone();
        let trace = trace.clone();
        cluster.run_client(NAME, DEADLINE, move |client| async move {
            let client = client.keyspace(ETCD_KEYSPACE);
            let connect = || connect(&client, &environment, &addresses);
            let outcome = match connect().await.zip(connect().await) {
                Some((kv, counter)) => {
                    let work = pin!(work(&workload, kv, client.clone(), &trace));
                    select(work, pin!(compare_counts(&counter))).await.factor_first().0
                }
                None => Err(format!("no node knows the keyspace {ETCD_KEYSPACE}")),
            };
            *outcome_slot.lock() = Some(outcome);
        });
        etcd
    }

    /// Stops the clients, which then check that everything can be read and every watch still
    /// reports changes. Judges their history.
    pub(super) fn finish(&self, cluster: &mut Cluster, limit: Duration) -> Result<(), Violation> {
        let of_etcd = |what: String| Violation(format!("through the etcd API: {what}"));
        self.workload.finish();
        cluster.run_until("clients of etcd end", limit, |_| self.end.lock().is_some())?;
        if let Some(Err(why)) = self.end.lock().take() {
            return Err(of_etcd(format!("although all is healed: {why}")));
        }
        let history = self.recorder.history();
        let history = history.map_err(|dropped| of_etcd(format!("{dropped} records are lost")))?;
        let report = judge(&history, &everything(self.punctuality));
        let report = DEMANDED.into_iter().fold(report, |report, name| report.demand(name, 1));
        cluster.say(format_args!("etcd API, {report}"));
        if report.is_clean() { Ok(()) } else { Err(of_etcd(report.to_string())) }
    }
}

/// Waits until the client knows the keyspace, which it does once the cluster is created.
async fn connect(
    client: &Client,
    environment: &Environment,
    addresses: &[String],
) -> Option<EtcdKv> {
    for _ in 0..ATTEMPTS_MAX {
        if client.ready().await.is_ok()
            && let Some(kv) = EtcdKv::new(client, &environment.net, addresses)
        {
            return Some(kv);
        }
        sleep(PAUSE).await;
    }
    None
}

/// Compares counts with lists for as long as they agree.
async fn compare_counts(kv: &EtcdKv) -> Result<(), String> {
    loop {
        sleep(COUNT_PAUSE).await;
        if let Some((counted, listed)) = kv.counted_and_listed().await
            && usize::try_from(counted) != Ok(listed)
        {
            return Err(format!("a page has counted {counted} keys, but there were {listed}"));
        }
    }
}

/// Does the work, one half of it through each API.
async fn work(
    workload: &Workload,
    kv: EtcdKv,
    client: Client,
    trace: &Trace,
) -> Result<(), String> {
    let etcd = workload.through(traced(kv, trace, NAME));
    let native = workload.through(traced(ClientKv::new(client), trace, NAME));
    let halves = [(0, &etcd), (1, &native)];
    let watchers = join_all(halves.map(|(part, half)| half.share_of_watchers(part, 2)));
    let work = async {
        join_all(halves.map(|(part, half)| half.share_of_actors(part, 2))).await;
        etcd.conclude().await
    };
    join(work, watchers).await.0
}
