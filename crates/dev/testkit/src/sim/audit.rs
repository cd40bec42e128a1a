//! Checks the durability of each machine's disk, because replication would hide a missing sync from
//! clients.
//!
//! A *promise* is a Raft vote or an acknowledgement of entries that a replica has sent. An
//! [image](super::image) is a copy of the disk as a power cut would leave it. The rules are:
//!
//! * When a replica sends a promise, a power cut must leave the vote or the entries on its disk.
//! * A power cut at any disk operation must leave an image that recovers without damage, and keeps
//!   the promises made until then.
//! * A restarted replica does not vote while a lease that it may have granted can still be valid.
//! * No replica is retired (taken out of service as damaged) unless a fault has damaged its disk.
//!
//! An image costs as much CPU time as dozens of requests, so images are sampled: the more often a
//! kind of event has occurred, the less likely it is to be checked.
//!
//! Source: the storage checker of TigerBeetle's VOPR.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::marks;
use holdfast_env::sim::{Call, Operation, Random, SimDisk};
use holdfast_journal::{GroupId, JournalOptions};
use holdfast_replica::Timings;
use holdfast_replica::promises::{self, Observing, Promise};
use parking_lot::Mutex;

use super::cluster::Violation;
use super::disks::DATA;
use super::faults::FaultKind;
use super::image::{Image, directory_of};
use super::machine::Machine;
use super::options::Options;
use super::trace::Trace;

/// Percentages of the unsynced sectors and directory entries that an image keeps.
const KEEP_PERCENTS: [u8; 4] = [0, 50, 50, 90];
/// The n-th disk operation of a kind gets an image with a probability of one in n times this.
/// Promises and installations of snapshots get one with a probability of one in n.
const CALL_PERIOD: u64 = 5;
/// Of the events of one kind, at least one in this many gets an image.
const PERIOD_MAX: u64 = 1_000;
/// Number of promises that are all checked after a sync has failed.
const CHECKS_AFTER_FAILURE: u32 = 4;

/// A kind of event. Each kind is sampled separately.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Vote,
    Acknowledgement,
    /// The rename that installs a snapshot, or the operation after it.
    Installation,
    /// An operation on a file with this extension, and the operation before it.
    Call(Operation, Option<OsString>, Option<Operation>),
}

/// The audit of one machine's disk.
pub(super) struct Audit {
    journal: JournalOptions,
    // Shared between the machine's tasks and the nemesis, which never run at the same time.
    state: Mutex<State>,
}

struct State {
    random: Random,
    counts: BTreeMap<Event, u64>,
    last_operation: Option<Operation>,
    /// Whether that operation renamed a snapshot's directory.
    was_installation: bool,
    /// The last promise of each replica, by whether it is a vote.
    promises: BTreeMap<(GroupId, bool), Promise>,
    /// The start of the process, and the replicas that had acknowledged a leader before it.
    start: (Duration, BTreeSet<GroupId>),
    /// Directories of replicas that are being deleted, and so need not keep their promises.
    removed: BTreeSet<PathBuf>,
    /// Directories of replicas that have received parts of a snapshot.
    with_snapshot: BTreeSet<PathBuf>,
    /// Whether a fault may have destroyed data.
    is_damaged: bool,
    /// Whether a fault may have made intact data unreadable.
    had_errors: bool,
    /// The failed syncs of the present disk that are known, and the checks still due after them.
    failures: (u64, u32),
    violation: Option<String>,
}

/// Installs an observer that checks the promises of all replicas against their machines' disks.
pub(super) fn observe(machines: &[Arc<Machine>], trace: &Trace) -> Observing {
    let machines = machines.to_vec();
    let trace = trace.clone();
    promises::observe(move |group, promise| {
        if let Some(machine) = trace.running_machine().and_then(|index| machines.get(index)) {
            machine.audit.promised(&machine.disk(), machine.now(), group, promise);
        }
    })
}

/// Returns the first violation on a machine.
pub(super) fn verdict(machine: &Machine) -> Result<(), Violation> {
    let mut state = machine.audit.state.lock();
    let violation = state.violation.take().or_else(|| state.needless_retirement(machine));
    violation.map_or(Ok(()), |text| Err(Violation(format!("{}: {text}", machine.name))))
}

impl Audit {
    pub(super) fn new(seed: u64, options: &Options) -> Self {
        let journal = JournalOptions {
            segment_bytes: options.segment_bytes,
            limit_bytes: options.segments_max * options.segment_bytes,
            queue_bytes_max: options.segment_bytes,
            ..JournalOptions::default()
        };
        let state = State {
            random: Random::new(seed ^ 0xa0d1),
            counts: BTreeMap::new(),
            last_operation: None,
            was_installation: false,
            promises: BTreeMap::new(),
            start: Default::default(),
            removed: BTreeSet::new(),
            with_snapshot: BTreeSet::new(),
            is_damaged: false,
            had_errors: false,
            failures: (0, 0),
            violation: None,
        };
        Self { journal, state: Mutex::new(state) }
    }

    /// Notes that the disk is about to get a fault.
    pub(super) fn note_fault(&self, kind: FaultKind) {
        let mut state = self.state.lock();
        state.is_damaged |= kind.is_destructive();
        state.had_errors |= kind == FaultKind::DiskError;
    }

    /// Forgets the promises of a disk that was replaced.
    pub(super) fn forget(&self) {
        self.state.lock().promises.clear();
    }

    /// Records the start of a process, which does not know how long the node was down.
    pub(super) fn note_start(&self, now: Duration) {
        let mut state = self.state.lock();
        let followers = state.promises.keys().filter(|(_, is_vote)| !is_vote);
        state.start = (now, followers.map(|(group, _)| *group).collect());
    }

    /// Checks a promise against earlier leases, and against the disk without its unsynced data.
    fn promised(&self, disk: &SimDisk, now: Duration, group: GroupId, promise: Promise) {
        let mut state = self.state.lock();
        let is_vote = matches!(promise, Promise::Vote { .. });
        let is_known = state.promises.insert((group, is_vote), promise) == Some(promise);
        if is_known || !state.is_auditable() {
            return;
        }
        let uptime = now - state.start.0;
        if matches!(promise, Promise::Vote { is_transfer: false, .. })
            && uptime < Timings::default().election_max
            && state.start.1.contains(&group)
        {
            state.violation =
                Some(format!("{group} votes {uptime:?} after a restart: {promise:?}"));
            return;
        }
        let event = if is_vote { Event::Vote } else { Event::Acknowledgement };
        if state.follows_failure(disk) || state.samples(event, 1) {
            let checked = marks::muted(|| {
                state.check_promises(&Image::recover(disk.image(0, 0), &self.journal)?)
            });
            state.violation = checked.err().map(|why| format!("after a power cut now, {why}"));
        }
    }

    /// Sometimes checks the image that a power cut before `call` would leave.
    pub(super) fn before(&self, disk: &SimDisk, call: Call<'_>) {
        if !call.operation.is_mutating() {
            return;
        }
        let mut state = self.state.lock();
        let touched = state.note_call(call);
        let (event, period) = state.classify(call);
        if !state.is_auditable() || state.promises.is_empty() || !state.samples(event, period) {
            return;
        }
        let keep = KEEP_PERCENTS[state.random.below(KEEP_PERCENTS.len() as u64) as usize];
        let image = disk.image(keep, state.random.u64());
        let checked = marks::muted(|| {
            let image = Image::recover(image, &self.journal)?;
            state.check_promises(&image)?;
            state.check_replicas(&image, touched.as_deref())
        });
        state.violation = checked.err().map(|why| {
            let (operation, path) = (call.operation, call.path.display());
            format!("after a power cut before {operation:?} of {path} ({keep} % kept), {why}")
        });
    }
}

/// Returns a file extension without the number that some contain.
fn class_of(extension: &std::ffi::OsStr) -> OsString {
    extension.to_string_lossy().chars().take(3).collect::<String>().into()
}

impl State {
    fn is_auditable(&self) -> bool {
        !self.is_damaged && self.violation.is_none()
    }

    /// Returns the kind of a call, and the period with which that kind is sampled.
    fn classify(&mut self, call: Call<'_>) -> (Event, u64) {
        let previous = self.last_operation.replace(call.operation);
        let installs =
            call.operation == Operation::Rename && holdfast_lsm::staged_for(call.path).is_some();
        if std::mem::replace(&mut self.was_installation, installs) || installs {
            return (Event::Installation, 1);
        }
        (Event::Call(call.operation, call.path.extension().map(class_of), previous), CALL_PERIOD)
    }

    /// Whether this event gets an image: the n-th of its kind does once in n × `period` runs.
    fn samples(&mut self, event: Event, period: u64) -> bool {
        let count = self.counts.entry(event).or_default();
        *count = (*count + period).min(PERIOD_MAX);
        self.random.below(*count) == 0
    }

    /// Whether a sync has just failed. Later writes to the same pages would hide what it lost.
    fn follows_failure(&mut self, disk: &SimDisk) -> bool {
        let failed = disk.counters().failed_syncs;
        let (known, due) = self.failures;
        let due = if failed > known { CHECKS_AFTER_FAILURE } else { due };
        self.failures = (failed, due.saturating_sub(1));
        due > 0
    }

    /// Notes what a call does to a replica; returns the directory of the replica that it concerns.
    fn note_call(&mut self, call: Call<'_>) -> Option<PathBuf> {
        let ranges = Path::new(DATA).join("ranges");
        let directory = ranges.join(call.path.strip_prefix(&ranges).ok()?.components().next()?);
        if let Some(owner) = holdfast_lsm::staged_for(&directory) {
            self.with_snapshot.insert(owner.clone());
            return Some(owner);
        }
        if call.operation == Operation::Rename && call.path == directory {
            self.removed.insert(directory.clone());
        }
        Some(directory)
    }

    fn is_removed(&self, group: GroupId) -> bool {
        self.removed.contains(&directory_of(group))
    }

    fn check_promises(&self, image: &Image) -> Result<(), String> {
        for (&(group, _), &promise) in &self.promises {
            if promise.is_kept_by(&image.journal, group) || self.is_removed(group) {
                continue;
            }
            // After a snapshot, the engine alone holds the entries.
            if let Promise::Entry(entry) = promise
                && self.with_snapshot.contains(&directory_of(group))
                && image.applied(group)? >= entry.index
            {
                continue;
            }
            return Err(format!("{group} has lost what it promised: {promise:?}"));
        }
        Ok(())
    }

    /// Checks the replica in the directory `touched`, or all if there is none.
    fn check_replicas(&self, image: &Image, touched: Option<&Path>) -> Result<(), String> {
        for group in image.journal.groups() {
            let directory = directory_of(group);
            if !self.is_removed(group) && touched.is_none_or(|touched| touched == directory) {
                image.check_replica(group, self.with_snapshot.contains(&directory))?;
            }
        }
        Ok(())
    }

    fn needless_retirement(&self, machine: &Machine) -> Option<String> {
        if self.is_damaged || self.had_errors {
            return None;
        }
        let retired = machine.node()?.registry().retired();
        let (group, reason) = retired.into_iter().find(|(group, _)| !self.is_removed(*group))?;
        // Without power, everything fails until the process is stopped.
        let has_power = !machine.disk().is_cut();
        has_power.then(|| format!("{group} is retired although its disk is intact: {reason}"))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::sim::{Effect, Fault};
    use holdfast_journal::LogPosition;
    use holdfast_model::{RangeId, ReplicaId};

    use super::*;
    use crate::sim::cluster::Cluster;
    use crate::sim::load::KEYSPACE;
    use crate::sim::scheduled::scheduled;

    /// Returns the verdict on three seconds of writes after `harm`, of which the audit is not told.
    fn after(harm: fn(&mut Cluster)) -> Result<(), String> {
        let options = Options {
            ranges: 1,
            audits_disks: true,
            is_brief: true,
            memtable_bytes: 16 << 10,
            segment_bytes: 256 << 10,
            ..Options::coarse(1)
        };
        let (verdict, _) = scheduled(1, options, move |cluster| {
            cluster.bootstrap(1)?;
            harm(cluster);
            cluster.run_client("writer", Duration::from_secs(4), |client| async move {
                let client = client.keyspace(KEYSPACE);
                for key in 0..100 {
                    let _ = client.put(key.to_string(), vec![7; 2 << 10]).await;
                }
            });
            cluster.run_for(Duration::from_secs(3))
        });
        verdict.map_err(|Violation(text)| text)
    }

    fn lie(cluster: &Cluster, operation: Operation, directory: &'static str) {
        let is_below = move |path: &Path| path.starts_with(Path::new(DATA).join(directory));
        let fault = Fault::new(operation, Effect::SyncLies).on(is_below).forever();
        (0..cluster.nodes()).for_each(|machine| _ = cluster.disk(machine).inject(fault.clone()));
    }

    #[test]
    fn honest_disks_pass_the_audit() {
        assert_eq!(after(|_| {}), Ok(()));
    }

    #[test]
    fn acknowledged_entry_that_is_not_durable_is_noticed() {
        let why = after(|cluster| lie(cluster, Operation::Sync, "journal")).unwrap_err();
        assert!(why.contains("has lost what it promised: Entry"), "{why}");
    }

    #[test]
    fn vote_that_is_not_durable_is_noticed() {
        let why = after(|cluster| {
            cluster.run_for(Duration::from_secs(1)).unwrap();
            lie(cluster, Operation::Sync, "journal");
            for machine in 0..cluster.nodes() {
                // The first vote from now on gets an image.
                cluster.machine(machine).audit.state.lock().counts.remove(&Event::Vote);
            }
            let leader = (0..3).find(|machine| cluster.led_by(*machine) > 0).unwrap();
            cluster.hand_over(leader);
            let Violation(why) = cluster.run_for(Duration::from_secs(1)).unwrap_err();
            assert!(why.contains("has lost what it promised: Vote"), "{why}");
        });
        assert!(why.is_err());
    }

    #[test]
    fn vote_within_a_lease_after_a_restart_is_noticed() {
        let group = GroupId { range: RangeId(1), replica: ReplicaId(1) };
        let violation = |ms, is_transfer| {
            let audit = Audit::new(1, &Options::calm(1));
            let mut state = audit.state.lock();
            state.promises.insert((group, false), Promise::Entry(LogPosition::default()));
            // No image is taken.
            state.counts.insert(Event::Vote, PERIOD_MAX);
            drop(state);
            audit.note_start(Duration::from_secs(1));
            let vote = Promise::Vote { term: 2, candidate: 2, is_transfer };
            audit.promised(&SimDisk::new(), Duration::from_millis(ms), group, vote);
            audit.state.lock().violation.clone()
        };
        assert!(violation(1_699, false).unwrap().contains("after a restart"));
        assert_eq!((violation(1_700, false), violation(1_001, true)), (None, None));
    }

    #[test]
    fn engine_that_would_not_recover_is_noticed() {
        let why = after(|cluster| lie(cluster, Operation::Sync, "ranges")).unwrap_err();
        assert!(why.contains("the engine of") && why.contains("is damaged"), "{why}");
    }

    #[test]
    fn replica_that_is_retired_without_damage_is_noticed() {
        let why = after(|cluster| {
            let hosted = cluster.node(0).unwrap().registry().hosted();
            hosted.values().for_each(|hosted| hosted.replica.report_damage("for no reason"));
        });
        let why = why.unwrap_err();
        assert!(why.contains("is retired although its disk is intact"), "{why}");
    }
}
