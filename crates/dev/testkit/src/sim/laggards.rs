//! Looks for stale reads by reading from a replica just when its range has continued without it.
//!
//! A deposed leader serves stale data for milliseconds at most, if at all, and random requests
//! rarely hit that window. So each node reads from its replicas as soon as they are behind and
//! either believe that they lead or know no leader. The responses are
//! [checked](holdfast_checkers::commits) by log indexes, so this covers every range, including idle
//! ones and range 0.
//!
//! A partitioned leader also gets a lease read as soon as voters with fast clocks could have
//! replaced it. That read must fail.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use holdfast_checkers::commits::{Commits, IndexRead};
use holdfast_env::Clock;
use holdfast_replica::{HostedReplica, ReadLevel, ReadRequest, Timings};
use holdfast_runtime::{Deadline, sleep};
use parking_lot::Mutex;

use super::cluster::Cluster;
use super::machine::Process;
use super::options::Options;
use crate::check::{Finding, Verdict};

/// Interval between two polls of the replicas, and the deadline of a read: a replica that considers
/// itself up to date responds immediately.
const POLL_INTERVAL: Duration = Duration::from_millis(8);
/// Pause before the same replica is read again.
const PAUSE: Duration = Duration::from_millis(300);
/// The maximum staleness of follower reads: a little more than wall clocks alone could support.
const STALENESS_MAX: Duration = Duration::from_millis(600);
/// The rate of the fastest clock, in thousandths.
const FASTEST_PERMILLE: u32 = 1_100;

/// The readers of all nodes.
#[derive(Clone)]
pub(super) struct Laggards {
    // Shared between the tasks of all machines, which never run at the same time.
    commits: Arc<Mutex<Commits>>,
    levels: &'static [ReadLevel],
    leases: Arc<Mutex<Leases>>,
}

/// The state of the check of leases.
#[derive(Default)]
struct Leases {
    /// The machines that are cut off, each with the time by which its leases must have ended;
    /// `None` once that was checked.
    ends: BTreeMap<String, Option<Duration>>,
    violation: Option<String>,
}

impl Laggards {
    pub(super) fn new(options: &Options) -> Self {
        let levels: &[ReadLevel] = match options.trusts_clocks() {
            true => &[ReadLevel::Lease, ReadLevel::Follower, ReadLevel::Linearizable],
            false => &[ReadLevel::Linearizable],
        };
        Self { commits: Arc::default(), levels, leases: Arc::default() }
    }

    /// Notes which machines are cut off; must be called at every step.
    pub(super) fn poll(&self, cluster: &Cluster) {
        let lease = Timings::default().election_max * 1_000 / FASTEST_PERMILLE;
        let ends = &mut self.leases.lock().ends;
        for machine in 0..cluster.nodes() {
            let name = &cluster.machine(machine).name;
            if self.levels.contains(&ReadLevel::Lease) && cluster.is_cut_off(machine) {
                ends.entry(name.clone()).or_insert(Some(cluster.elapsed() + lease));
            } else {
                ends.remove(name);
            }
        }
    }

    /// Ends the check of leases, before links are repaired without a call of [`Self::poll`].
    pub(super) fn stop_polling(&self) {
        self.leases.lock().ends.clear();
    }

    /// Sends lease reads to the leaders on a node once it has been cut off for longer than a lease.
    async fn check_leases(&self, process: &Process, now: Duration) {
        let take = |end: &mut Option<Duration>| end.take_if(|end| *end <= now);
        if self.leases.lock().ends.get_mut(&process.name).and_then(take).is_none() {
            return;
        }
        let all = process.node.registry().hosted();
        let has_peers = |hosted: &&Arc<HostedReplica>| {
            hosted.leads() && hosted.replica.membership().voters.iter().any(|set| set.len() > 1)
        };
        let reads = all.values().filter(has_peers).map(|hosted| async move {
            let request = ReadRequest::new(ReadLevel::Lease, Deadline::after(POLL_INTERVAL));
            let is_served = hosted.replica.read(&request).await.is_ok();
            let mut leases = self.leases.lock();
            if is_served && leases.ends.contains_key(&process.name) {
                let text = format!("{} trusts its lease for too long at {now:?}", hosted.group);
                leases.violation.get_or_insert(text);
            }
        });
        join_all(reads).await;
    }

    /// Observes and reads the replicas of one node forever; `clock` shows the simulation's true
    /// time.
    pub(super) async fn run(&self, process: &Process, clock: &dyn Clock) {
        let mut next_reads = BTreeMap::new();
        loop {
            sleep(POLL_INTERVAL).await;
            process.brakes.pass().await;
            let now = clock.monotonic();
            let all = process.node.registry().hosted();
            let mut reads = Vec::new();
            for (range, hosted) in all.iter() {
                let replica = &hosted.replica;
                let is_behind =
                    self.commits.lock().note(range.0, now, replica.reader().point().index.0);
                if is_behind
                    && next_reads.get(range).is_none_or(|next| now >= *next)
                    && (replica.is_leader() || !replica.is_led())
                {
                    next_reads.insert(*range, now + PAUSE);
                    let read = |level: &ReadLevel| self.read(process, hosted, *level, now);
                    reads.extend(self.levels.iter().map(read));
                }
            }
            join(join_all(reads), self.check_leases(process, now)).await;
        }
    }

    async fn read(
        &self,
        process: &Process,
        hosted: &HostedReplica,
        level: ReadLevel,
        call: Duration,
    ) {
        let max_staleness = (level == ReadLevel::Follower).then_some(STALENESS_MAX);
        let request = ReadRequest {
            max_staleness,
            ..ReadRequest::new(level, Deadline::after(POLL_INTERVAL))
        };
        let Ok(view) = hosted.replica.read(&request).await else { return };
        self.commits.lock().reads.push(IndexRead {
            what: format!("{level:?} on {}", process.name),
            range: hosted.group.range.0,
            call,
            staleness: view.staleness.map_or(Duration::ZERO, |staleness| staleness.bound),
            index: view.point.index.0,
        });
    }

    pub(super) fn judge(&self) -> Verdict {
        let violation = self.leases.lock().violation.clone();
        violation.map_or_else(|| self.commits.lock().judge(), |text| Err(Finding::Violation(text)))
    }
}
