//! Decides what a bad sector means for its replica and for the node.
//!
//! A read that fails may succeed again later, but a retirement is permanent.
//! Invariants:
//! * Bad sectors of several replicas within [`WINDOW`] are a failing disk, and retire nothing. A
//!   file carries this across restarts, each of which would otherwise retire one more replica.
//! * A voter is retired only if the other voters on connected nodes are a majority, and the members
//!   of its range are not changing: the change may be the repair of another voter.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_journal::GroupId;
use holdfast_model::{NodeId, ReplicaId};
use holdfast_replica::MembershipInfo;

use super::{Environment, Fatal, Registry};

/// Time without a bad sector after which earlier ones are forgotten.
const WINDOW: Duration = Duration::from_secs(600);
/// Minimum time between two log lines, and between two writes of the same place to the file.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// The file in the data directory that holds a [`Sighting`]: seconds since the Unix epoch, a space,
/// and the place. It is ignored if it cannot be read.
const FILE_NAME: &str = "BAD_SECTOR";
/// The place of bad sectors in more than one replica.
const SEVERAL: &str = "several";

/// The work that has met a bad sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// The background check, on which nothing depends.
    Scrub,
    /// A flush or a compaction.
    Job,
    /// A read, apply, or the sending of a snapshot: work that another leader could do.
    Needed,
}

/// The latest bad sector.
#[derive(Clone, Debug)]
struct Sighting {
    /// Wall time.
    at: Duration,
    /// The replica that has had all recent ones, or [`SEVERAL`].
    place: String,
}

/// A bad sector whose replica is retired if its range can continue without it.
struct Finding {
    group: GroupId,
    reason: String,
    access: Access,
}

#[derive(Default)]
struct State {
    last: Option<Sighting>,
    pending: Option<Finding>,
    /// The earliest time of the next log line, monotonic.
    next_line: Duration,
}

/// The bad sectors of the node's disk.
pub(super) struct Sectors {
    environment: Environment,
    path: PathBuf,
    fatal: Fatal,
    // Never held while the disk is used.
    state: Mutex<State>,
}

impl Sectors {
    /// Reads what earlier processes have recorded in `data_dir`. Blocks for the disk.
    pub(super) fn open(environment: Environment, data_dir: &Path, fatal: Fatal) -> Arc<Self> {
        let path = data_dir.join(FILE_NAME);
        let last = environment.disk.read(&path).ok().and_then(|bytes| {
            let (seconds, place) = std::str::from_utf8(&bytes).ok()?.split_once(' ')?;
            let at = Duration::from_secs(seconds.parse().ok()?);
            Some(Sighting { at, place: place.to_owned() })
        });
        let state = Mutex::new(State { last, ..State::default() });
        Arc::new(Self { environment, path, fatal, state })
    }

    /// Reports a bad sector in the files of `group`. If the disk is failing, this ends the process
    /// unless nothing depends on the read. Blocks for the disk.
    pub(super) fn report(&self, group: GroupId, reason: &str, access: Access) {
        let is_failing = self.record(group);
        let finding = Finding { group, reason: reason.to_owned(), access };
        self.state.lock().pending = (!is_failing).then_some(finding);
        if !is_failing {
            return;
        }
        let problem = "the disk cannot read files of several replicas";
        if access != Access::Scrub {
            (self.fatal)(&format!("{problem}; range {}: {reason}", group.range.0));
        } else if self.is_line_due() {
            tracing::error!(
                reason,
                "{problem}; the process will end when it needs that data: drain this node and \
                 replace its disk"
            );
        }
    }

    /// Records a bad sector of `group`, and returns whether the disk counts as failing.
    fn record(&self, group: GroupId) -> bool {
        let now = self.environment.clock.wall();
        let own = format!("{}-{}", group.range.0, group.replica.0);
        let mut state = self.state.lock();
        let recent = state.last.as_ref().filter(|last| now.abs_diff(last.at) < WINDOW);
        let is_failing = recent.is_some_and(|last| last.place != own);
        let place = if is_failing { SEVERAL.to_owned() } else { own };
        let is_same =
            |last: &Sighting| last.place == place && now.abs_diff(last.at) < REPEAT_INTERVAL;
        if recent.is_some_and(is_same) {
            return is_failing;
        }
        let text = format!("{} {place}", now.as_secs());
        state.last = Some(Sighting { at: now, place });
        drop(state);
        if let Err(error) = self.environment.disk.replace(&self.path, text.as_bytes()) {
            tracing::warn!(%error, "cannot record a bad sector; a restart will forget it");
        }
        is_failing
    }

    fn take_pending(&self) -> Option<Finding> {
        self.state.lock().pending.take()
    }

    fn is_line_due(&self) -> bool {
        let now = self.environment.clock.monotonic();
        let mut state = self.state.lock();
        let is_due = now >= state.next_line;
        if is_due {
            state.next_line = now + REPEAT_INTERVAL;
        }
        is_due
    }
}

impl Registry {
    /// Retires the replica in which a bad sector was found, if its range can continue without it.
    /// Otherwise the decision is made again when the sector is read the next time.
    pub(super) fn handle_bad_sector(&self) {
        let sectors = &self.inner.store.sectors;
        let Some(Finding { group, reason, access }) = sectors.take_pending() else { return };
        let all = self.hosted();
        let Some(hosted) = all.get(&group.range).filter(|hosted| hosted.group == group) else {
            return;
        };
        let is_connected = |node| self.inner.deps.peers.is_connected(node);
        let membership = hosted.replica.membership();
        if has_majority_without(&membership, group.replica, is_connected)
            && !may_be_needed_for_repair(&membership, group.replica)
        {
            hosted.replica.report_damage(&reason);
            return;
        }
        if sectors.is_line_due() {
            tracing::error!(
                range = %group.range,
                replica = %group.replica,
                %reason,
                "the replica has a bad sector, and is kept because its range may have no majority \
                 without it: start the nodes that are down, or restore the keyspace from a backup"
            );
        }
        if access == Access::Needed && hosted.leads() && membership.members.len() > 1 {
            let replica = hosted.replica.clone();
            holdfast_runtime::spawn(async move {
                if let Err(error) = replica.transfer_leader(None).await {
                    tracing::debug!(%error, "a leader with a bad sector has found no successor");
                }
            });
        }
    }
}

/// Whether the voters other than `own` whose nodes are connected are a majority of every voter set.
fn has_majority_without(
    membership: &MembershipInfo,
    own: ReplicaId,
    is_connected: impl Fn(NodeId) -> bool,
) -> bool {
    let answers = |id: &&ReplicaId| {
        **id != own && membership.members.get(*id).is_some_and(|node| is_connected(*node))
    };
    let has_majority =
        |voters: &BTreeSet<ReplicaId>| 2 * voters.iter().filter(answers).count() > voters.len();
    membership.voters.iter().all(has_majority)
}

/// Whether `own` votes while the members of its range change. A voter that is being replaced may be
/// retired although its node is connected.
fn may_be_needed_for_repair(membership: &MembershipInfo, own: ReplicaId) -> bool {
    let is_changing = |voters: &BTreeSet<ReplicaId>| voters.len() < membership.members.len();
    membership.voters.iter().any(|voters| voters.contains(&own) && is_changing(voters))
}

#[cfg(test)]
mod tests {
    use holdfast_env::Disk;
    use holdfast_env::sim::{SimClock, SimDisk, SimEntropy};
    use holdfast_model::RangeId;

    use super::*;

    #[derive(Default)]
    struct Machine {
        clock: Arc<SimClock>,
        aborts: Arc<Mutex<u32>>,
    }

    impl Machine {
        fn start(&self, disk: &SimDisk) -> Arc<Sectors> {
            disk.create_dir_all(Path::new("/data")).unwrap();
            let (disk, entropy) = (Arc::new(disk.clone()), Arc::new(SimEntropy::new(1)));
            let environment = Environment { disk, clock: self.clock.clone(), entropy };
            let aborts = self.aborts.clone();
            let fatal: Fatal = Arc::new(move |_: &str| *aborts.lock() += 1);
            Sectors::open(environment, Path::new("/data"), fatal)
        }
    }

    /// Reports a bad sector of the replica `number`, and returns whether that may be retired.
    fn may_retire(sectors: &Sectors, number: u64, access: Access) -> bool {
        let group = GroupId { range: RangeId(number), replica: ReplicaId(number) };
        sectors.report(group, "unreadable", access);
        sectors.take_pending().is_some()
    }

    #[test]
    fn a_failing_disk_costs_one_replica_however_often_the_node_restarts() {
        let (machine, disk) = (Machine::default(), SimDisk::new());
        let sectors = machine.start(&disk);
        assert!(may_retire(&sectors, 1, Access::Scrub));
        assert!(may_retire(&sectors, 1, Access::Needed), "it is the same replica");
        assert!(!may_retire(&sectors, 2, Access::Scrub));
        assert_eq!(*machine.aborts.lock(), 0);
        for number in 2..10 {
            machine.clock.advance(WINDOW / 2);
            assert!(!may_retire(&machine.start(&disk), number, Access::Needed));
        }
        assert_eq!(*machine.aborts.lock(), 8);
        machine.clock.advance(WINDOW);
        assert!(may_retire(&machine.start(&disk), 2, Access::Job), "the disk has recovered");
    }

    #[test]
    fn a_voter_is_kept_while_another_one_is_being_replaced() {
        let is_kept = |sets: &[&[u64]], members: u64| {
            let voters = sets.iter().map(|set| set.iter().copied().map(ReplicaId).collect());
            let members = (1..=members).map(|id| (ReplicaId(id), NodeId(id))).collect();
            let membership =
                MembershipInfo { voters: voters.collect(), members, ..MembershipInfo::default() };
            may_be_needed_for_repair(&membership, ReplicaId(1))
        };
        assert!(is_kept(&[&[1, 2, 3]], 4), "a learner is catching up");
        assert!(is_kept(&[&[1, 2, 3], &[1, 2, 4]], 4));
        assert!(!is_kept(&[&[1, 2, 3]], 3));
        assert!(!is_kept(&[&[2, 3, 4]], 4), "it is the learner");
    }

    #[test]
    fn a_replica_is_dispensable_only_if_the_connected_others_are_a_majority() {
        let is_dispensable = |sets: &[&[u64]], down: u64| {
            let voters = sets.iter().map(|set| set.iter().copied().map(ReplicaId).collect());
            let members = (1..=5).map(|id| (ReplicaId(id), NodeId(id))).collect();
            let membership =
                MembershipInfo { voters: voters.collect(), members, ..MembershipInfo::default() };
            has_majority_without(&membership, ReplicaId(1), |node| node != NodeId(down))
        };
        assert!(is_dispensable(&[&[1, 2, 3]], 0));
        assert!(is_dispensable(&[&[1, 2, 3, 4, 5]], 2));
        assert!(is_dispensable(&[&[2]], 0), "it is a learner");
        assert!(!is_dispensable(&[&[1]], 0));
        assert!(!is_dispensable(&[&[1, 2]], 0));
        assert!(!is_dispensable(&[&[1, 2, 3]], 2));
        assert!(!is_dispensable(&[&[1], &[1, 2, 3]], 0));
    }
}
