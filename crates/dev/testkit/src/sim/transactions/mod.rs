//! Runs in which clients send [transactions across ranges](crate::transactions).
//!
//! The clients first work alone in a *calm* cluster, one without faults. There every request must
//! succeed, and so must a *cut*, the consistent read point of a backup. They continue through the
//! *storm* of random faults, in which the steps of transactions also [stall](stalls). Their history
//! must be strictly serializable, and the ranges must keep the [invariants].

mod invariants;
mod stalls;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join3};
use holdfast_client::Client;
use holdfast_env::sim::Random;
use holdfast_node::versions::NEWEST;
use holdfast_runtime::{net, sleep};
use holdfast_wire::v1::CutRequest;
use tonic::transport::{Channel, Endpoint};

use super::cluster::{Cluster, Violation};
use super::faults::FaultKind::{
    ClientCut, Hold, IsolateLeader, KillLeader, TransferStorm, WallSkew,
};
use super::load::KEYSPACE;
use super::lost_majority::MajorityLoss;
use super::options::Options;
use super::run::HEALING_MAX;
use super::splits::Splitting;
use crate::history::Recorder;
use crate::transactions::{Plan, Transactions};
use crate::workload::Kind;

pub(super) use invariants::TransactionObserver;
pub(super) use stalls::{Stalls, is_of_transactions};

/// The deadline of most requests.
const DEADLINE: Duration = Duration::from_secs(4);
/// The time for which the clients work in a calm cluster, before and after the cut.
const CALM: Duration = Duration::from_millis(600);
/// The longest pause between two requests, and that in a run which takes minutes.
const PAUSE_MAX: Duration = Duration::from_millis(120);
const LONG_PAUSE_MAX: Duration = Duration::from_secs(2);
/// The shortest value of [`Options::pause_max`]: other workloads leave the CPU time to this one.
const OTHERS_PAUSE: Duration = Duration::from_millis(300);
/// The percentage of the runs in which a majority is lost.
const LOSS_PERCENT: u8 = 4;
/// The number of times that an expensive configuration is drawn again. One in seven remains.
const REDRAWS: usize = 3;
/// The length of the storm in the other runs.
const STORM: Duration = Duration::from_secs(5);
/// Values of this size are there to cause snapshots and torn writes, which takes many of them.
const LARGE_VALUE_BYTES: usize = 2 << 10;

impl Options {
    /// Returns a configuration like those of the [swarm](Self::swarm), with transactions across
    /// ranges in place of most other clients. It has splits more often, and long runs less often.
    pub fn transacting(seed: u64) -> Self {
        let random = &mut Random::new(seed ^ 0x7a_c710);
        let mut options = Self::without_transactions(random.u64());
        for _ in 0..REDRAWS {
            if options.is_expensive() {
                options = Self::without_transactions(random.u64());
            }
        }
        if !options.is_expensive() {
            (options.storm, options.ranges) = (STORM, options.ranges.min(4));
        }
        if options.has_storm() && !options.is_enduring && !options.is_patient {
            let kinds = [KillLeader, IsolateLeader, TransferStorm, ClientCut, Hold];
            options.faults.push(kinds[random.below(kinds.len() as u64) as usize]);
            options.splits = options.splits.or(random.chance(25).then_some(Splitting::ByHand));

            options.loss = random.chance(LOSS_PERCENT).then(|| MajorityLoss::draw(random));
        }
        if options.value_bytes < LARGE_VALUE_BYTES {
            options.processes = 1;
            options.workloads.retain(|kind| *kind == Kind::Watches);
            options.workloads.push(Kind::Registers);
            options.pause_max = options.pause_max.max(OTHERS_PAUSE);
        }
        let ranges_min = match options.splits {
            Some(Splitting::Under(_)) => 1,
            Some(_) => 2,
            None => 2 << random.below(2),
        };
        Self {
            has_transactions: true,
            ranges: options.ranges.max(ranges_min),
            is_audited: false,
            audits_disks: random.chance(25),
            has_churn: false,
            has_offices: false,
            has_etcd: false,
            has_bootstrap_faults: false,
            repeats_bootstrap: false,
            has_long_outage: false,
            ..options
        }
    }

    /// Whether the run takes several times the usual CPU time.
    fn is_expensive(&self) -> bool {
        self.spares > 0
            || self.is_enduring
            || self.value_bytes >= LARGE_VALUE_BYTES
            || !self.has_storm()
    }

    /// Whether no script replaces the storm.
    pub(super) fn has_storm(&self) -> bool {
        !self.has_operator && self.splits.is_none_or(Splitting::is_random)
    }
}

/// The clients of a run that send transactions.
pub(super) struct Transacting {
    pub(super) workload: Transactions,
    /// Whether the last client that was started has finished.
    is_done: Rc<Cell<bool>>,
}

impl Transacting {
    /// Runs and judges the clients in a calm cluster.
    pub(super) fn calmly(
        cluster: &mut Cluster,
        seed: u64,
        options: &Options,
        recorder: &Recorder,
    ) -> Result<Self, Violation> {
        let is_long = options.is_enduring || !options.has_storm();
        let pause_max = if is_long { LONG_PAUSE_MAX } else { PAUSE_MAX };
        let trusts_clocks = options.trusts_clocks();
        let plan = Plan {
            seed: seed ^ 0x7a_b1e5,
            pause_max,
            trusts_clocks,
            has_erratic_clocks: !trusts_clocks || options.faults.contains(&WallSkew),
            cluster_version: NEWEST,
        };
        let this = Self { workload: Transactions::new(plan, recorder), is_done: Rc::default() };
        this.workload.resume(true);
        this.spawn(cluster, "t1", async |workload, clients, nodes| {
            workload.open(&clients[0]).await;
            let cut = async {
                sleep(CALM).await;
                let request = CutRequest { keyspaces: vec![KEYSPACE.into()], ..<_>::default() };
                if let Err(error) = clients[0].backups().cut(request).await {
                    workload.report(format!("a cut fails in a calm cluster: {error}"));
                }
                sleep(CALM).await;
                workload.stop();
            };
            join3(workload.run(&clients), workload.retry(&nodes, KEYSPACE), cut).await;
        });
        this.wait(cluster)?;
        this.judge(cluster)?;
        Ok(this)
    }

    /// Starts the clients again, now without a promise of success.
    pub(super) fn begin(&self, cluster: &mut Cluster) {
        self.workload.resume(false);
        self.spawn(cluster, "t2", async |workload, clients, nodes| {
            join(workload.run(&clients), workload.retry(&nodes, KEYSPACE)).await;
            workload.conclude(&clients[0]).await;
        });
    }

    /// Stops the clients of a healed cluster, and judges their history.
    pub(super) fn finish(&self, cluster: &mut Cluster) -> Result<(), Violation> {
        self.workload.stop();
        self.wait(cluster)?;
        self.judge(cluster)
    }

    /// Judges the history so far.
    pub(super) fn judge(&self, cluster: &Cluster) -> Result<(), Violation> {
        let facts = self.workload.judge().map_err(|why| {
            self.workload.rejected().iter().for_each(|operation| cluster.say(operation));
            Violation(why)
        })?;
        cluster.say(format_args!("{} commits across ranges; {facts:?}", cluster.commits()));
        Ok(())
    }

    fn wait(&self, cluster: &mut Cluster) -> Result<(), Violation> {
        cluster.run_until("all transactions finish", HEALING_MAX, |_| self.is_done.take())
    }

    /// Runs `work` on a new machine, with two clients and a channel to each node.
    fn spawn(
        &self,
        cluster: &mut Cluster,
        name: &str,
        work: impl AsyncFnOnce(Transactions, [Client; 2], Vec<Channel>) + 'static,
    ) {
        let (workload, is_done) = (self.workload.clone(), self.is_done.clone());
        let other = cluster.client_maker(DEADLINE);
        let (environment, addresses) = cluster.client_parts();
        let present = addresses.iter().enumerate().filter(|(machine, _)| cluster.belongs(*machine));
        let urls: Vec<String> = present.map(|(_, address)| format!("http://{address}")).collect();
        cluster.run_client(name, DEADLINE, move |client| async move {
            let channel = |url| {
                let endpoint = Endpoint::from_shared(url).expect("it is valid");
                net::channel(environment.net.clone(), &endpoint, DEADLINE)
            };
            let clients = [client, other()].map(|client| client.keyspace(KEYSPACE));
            work(workload, clients, urls.into_iter().map(channel).collect()).await;
            is_done.set(true);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::sim::FaultKind;

    #[test]
    fn transactions_meet_every_kind_of_fault() {
        let storms = (0..2_000).map(Options::transacting).filter(|options| options.loss.is_none());
        let kinds: BTreeSet<_> = storms.flat_map(|options| options.faults).collect();
        assert_eq!(kinds, FaultKind::ALL.iter().copied().collect());
    }

    #[test]
    fn first_seeds_of_a_search_have_transactions_with_splits_moves_and_backups() {
        let first = (Options::SEARCH_FROM..).take(200).map(Options::swarm);
        let first: Vec<_> = first.filter(|o| o.has_transactions && o.loss.is_none()).collect();
        assert!(first.iter().any(|options| options.splits.is_some()));
        assert!(first.iter().any(|options| options.spares > 0));
        assert!(first.iter().any(|options| options.has_backups));
    }
}
