//! Reads from replicas at the moment when their range has continued without them.
//!
//! A deposed leader serves wrong data for milliseconds at most, if at all, and random requests
//! rarely meet that window. So each node asks its replicas as soon as they are behind and believe
//! that they lead, or hear no leader. The responses are [judged](holdfast_checkers::commits) by log
//! indexes, so this covers every range, idle ones and range 0 included.
//!
//! A leader that is cut off is also asked as soon as voters with fast clocks could replace it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use holdfast_checkers::commits::{Commits, IndexRead};
use holdfast_env::Clock;
use holdfast_replica::{Hosted, ReadLevel, ReadRequest, Timings};
use holdfast_runtime::{Deadline, sleep};
use parking_lot::Mutex;

use super::cluster::Cluster;
use super::machine::Process;
use super::options::Options;
use crate::check::{Finding, Verdict};

/// Interval between two looks at the replicas, and the deadline of a read: a replica that trusts
/// itself responds at once.
const LOOK: Duration = Duration::from_millis(8);
/// Pause before the same replica is asked again.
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
    pub(super) fn look(&self, cluster: &Cluster) {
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

    /// Ends the check of leases, before links are repaired without a [look](Self::look).
    pub(super) fn look_away(&self) {
        self.leases.lock().ends.clear();
    }

    /// Asks the leaders of a node for lease reads, if it has been cut off for too long for them.
    async fn check_leases(&self, process: &Process, now: Duration) {
        let take = |end: &mut Option<Duration>| end.take_if(|end| *end <= now);
        if self.leases.lock().ends.get_mut(&process.name).and_then(take).is_none() {
            return;
        }
        let all = process.node.registry().hosted();
        let has_peers = |hosted: &&Arc<Hosted>| {
            hosted.leads() && hosted.replica.membership().voters.iter().any(|set| set.len() > 1)
        };
        let reads = all.values().filter(has_peers).map(|hosted| async move {
            let request = ReadRequest::new(ReadLevel::Lease, Deadline::after(LOOK));
            let is_served = hosted.replica.read(&request).await.is_ok();
            let mut leases = self.leases.lock();
            if is_served && leases.ends.contains_key(&process.name) {
                let text = format!("{} trusts its lease for too long at {now:?}", hosted.group);
                leases.violation.get_or_insert(text);
            }
        });
        join_all(reads).await;
    }

    /// Observes and asks the replicas of one node forever; `clock` shows true time.
    pub(super) async fn run(&self, process: &Process, clock: &dyn Clock) {
        let mut next_reads = BTreeMap::new();
        loop {
            sleep(LOOK).await;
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

    async fn read(&self, process: &Process, hosted: &Hosted, level: ReadLevel, call: Duration) {
        let max_staleness = (level == ReadLevel::Follower).then_some(STALENESS_MAX);
        let request =
            ReadRequest { max_staleness, ..ReadRequest::new(level, Deadline::after(LOOK)) };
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
