//! Checks that no node deletes a replica that is still a voter of its Raft group.
//!
//! A replica counts as destroyed once its node runs and has neither the replica nor its log.
//! Stopped, retired and unopened replicas keep their logs. Machines whose disk was wiped, or is
//! *suspect* because a fault may have damaged it, are not checked.
//!
//! A violation needs two conditions, because the checker may learn late of both membership changes
//! and dropped keyspaces:
//! * The replica votes in a membership that is provably the last committed one. This is recorded
//!   immediately, so a repair cannot hide it.
//! * Its keyspace is still in use some time later, according to range 0 (the cluster's metadata).
//!
//! If a range loses its only voter, no replica is left to prove it. The checkers of the clients'
//! history find that case.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_model::{LogIndex, RangeId, ReplicaId};
use holdfast_replica::{GroupId, MembershipInfo};

use super::cluster::{Cluster, Violation};
use super::members::Members;
use super::system::System;

/// Time that the replicas of range 0 get to learn that a keyspace is dropped.
pub(super) const GRACE: Duration = Duration::from_secs(2);

/// The checker, with the replicas it has seen.
#[derive(Debug, Default)]
pub(super) struct Destroyed {
    hosted: BTreeMap<GroupId, Location>,
    /// Destroyed replicas that vote in the last membership seen, which may be out of date.
    doubtful: BTreeMap<GroupId, Location>,
    /// Destroyed replicas that certainly voted, and the time at which that was proved.
    voters: BTreeMap<GroupId, (Location, Duration)>,
    /// The last entry that any replica of range 0 was seen to apply.
    system_index: LogIndex,
}

/// The machine and the keyspace of a replica.
#[derive(Clone, Copy, Debug)]
struct Location {
    machine: usize,
    /// Number of times that the machine was wiped before.
    wipes: u64,
    keyspace: u64,
}

/// Whether a replica is a voter of its range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// It votes in the last committed membership.
    Voter,
    /// It has no vote.
    NoVoter,
    /// It had a vote, but a newer membership may be committed.
    Unknown,
}

impl Destroyed {
    /// Notes the replicas that were destroyed, and whether they vote. Reads no disk, since that
    /// would change the run.
    pub(super) fn poll(
        &mut self,
        cluster: &Cluster,
        members: &Members,
        is_suspect: impl Fn(usize) -> bool,
    ) {
        self.note_hosted(cluster);
        self.hosted.retain(|group, location| {
            if is_suspect(location.machine) || cluster.wipes(location.machine) != location.wipes {
                return false;
            }
            let is_gone = is_gone(cluster, location.machine, *group);
            if is_gone {
                self.doubtful.insert(*group, *location);
            }
            !is_gone
        });
        self.doubtful.retain(|group, location| {
            let Some(last) = members.last(group.range) else { return false };
            let witnesses = witnesses(cluster, group.range, last, &is_suspect);
            let standing = standing(group.replica, last, &witnesses);
            if standing == Standing::Voter {
                self.voters.insert(*group, (*location, cluster.elapsed()));
            }
            standing == Standing::Unknown
        });
    }

    fn note_hosted(&mut self, cluster: &Cluster) {
        for machine in 0..cluster.nodes() {
            let Some(node) = cluster.node(machine) else { continue };
            let wipes = cluster.wipes(machine);
            for (range, hosted) in node.registry().hosted().iter() {
                let keyspace = hosted.range.keyspace.0;
                self.hosted.insert(hosted.group, Location { machine, wipes, keyspace });
                if *range == RangeId(0) {
                    let applied = hosted.replica.reader().point().index;
                    self.system_index = self.system_index.max(applied);
                }
            }
        }
    }

    /// Judges the voters that were found destroyed by the time `until`. Does nothing if `system` is
    /// out of date.
    ///
    /// # Errors
    /// [`Violation`]: the keyspace of one of them is still in use.
    pub(super) fn judge(&mut self, system: &System, until: Duration) -> Result<(), Violation> {
        if system.index < self.system_index {
            return Ok(());
        }
        let is_in_use = |group: &GroupId, location: &Location| {
            group.range == RangeId(0) || system.is_in_use(location.keyspace)
        };
        self.doubtful.retain(|group, location| is_in_use(group, location));
        self.voters.retain(|group, (location, _)| is_in_use(group, location));
        let due = self.voters.iter().find(|(_, (_, at))| *at <= until);
        due.map_or(Ok(()), |(GroupId { range, replica }, (location, at))| {
            let node = location.machine + 1;
            Err(Violation(format!("n{node} destroyed {replica}, a voter of {range} at {at:?}")))
        })
    }
}

/// Whether the node of `machine` runs and has nothing left of a replica.
fn is_gone(cluster: &Cluster, machine: usize, group: GroupId) -> bool {
    let Some(node) = cluster.node(machine) else { return false };
    let registry = node.registry();
    registry.hosted().get(&group.range).is_none_or(|hosted| hosted.group != group)
        && !registry.not_running().contains_key(&group)
        && !registry.journal().groups().contains(&group)
}

/// Returns the running replicas of `range` whose logs have `last` and no newer membership.
fn witnesses(
    cluster: &Cluster,
    range: RangeId,
    last: &MembershipInfo,
    is_suspect: impl Fn(usize) -> bool,
) -> BTreeSet<ReplicaId> {
    let machines = (0..cluster.nodes()).filter(|machine| !is_suspect(*machine));
    let replicas = machines.filter_map(|machine| cluster.node(machine)?.registry().replica(range));
    let level = replicas.filter(|replica| replica.membership().position == last.position);
    level.map(|replica| replica.options().replica).collect()
}

/// Returns the standing of `replica`, given a committed membership and the replicas that have no
/// newer one. The next membership needs a majority of one of the sets of voters at least, so it is
/// not committed if half of each set lacks it.
fn standing(
    replica: ReplicaId,
    last: &MembershipInfo,
    witnesses: &BTreeSet<ReplicaId>,
) -> Standing {
    if !last.voters.iter().any(|set| set.contains(&replica)) {
        return Standing::NoVoter;
    }
    let is_last = last.voters.iter().all(|set| 2 * (set & witnesses).len() >= set.len());
    if is_last { Standing::Voter } else { Standing::Unknown }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures_util::future::BoxFuture;
    use holdfast_runtime::sleep;

    use super::*;
    use crate::sim::invariants::Invariants;
    use crate::sim::load::KEYSPACE;
    use crate::sim::machine::{Companion, Process};
    use crate::sim::options::Options;
    use crate::sim::scheduled::scheduled;

    /// Returns the standing of replica 1.
    fn standing_in(voters: &[&[u64]], witnesses: &[u64]) -> Standing {
        let set = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<BTreeSet<_>>();
        let voters = voters.iter().copied().map(set).collect();
        let members = BTreeMap::new();
        let last = MembershipInfo { position: None, committed: true, voters, members };
        standing(ReplicaId(1), &last, &set(witnesses))
    }

    #[test]
    fn a_replica_votes_for_certain_only_if_no_newer_membership_can_be_committed() {
        assert_eq!(standing_in(&[&[1, 2, 3]], &[2, 3]), Standing::Voter);
        assert_eq!(standing_in(&[&[1, 2]], &[2]), Standing::Voter);
        assert_eq!(standing_in(&[&[1, 2, 3]], &[2, 4]), Standing::Unknown);
        assert_eq!(standing_in(&[&[2, 3, 4]], &[2, 3, 4]), Standing::NoVoter);
        let joint: [&[u64]; 2] = [&[1, 2, 3], &[3, 4, 5]];
        assert_eq!(standing_in(&joint, &[2, 3, 4]), Standing::Voter);
        assert_eq!(standing_in(&joint, &[2, 3]), Standing::Unknown);
    }

    /// Has n3 destroy its replica of the clients' range once that is due.
    async fn destroy(Process { name, node, .. }: Process, is_due: Arc<AtomicBool>) {
        while name != "n3" || !is_due.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(100)).await;
        }
        let hosted = node.registry().hosted();
        let hosted = hosted.values().find(|hosted| hosted.descriptor.keyspace == KEYSPACE);
        let group = hosted.expect("every node has a replica").group;
        node.registry().destroy(group).await.expect("the disk works");
    }

    /// Runs a cluster with all invariants, and calls `act` after two seconds.
    fn verdict_on(act: fn(&mut Cluster, &AtomicBool)) -> Result<(), Violation> {
        let (verdict, _) = scheduled(1, Options::coarse(1), move |cluster| {
            let is_due = Arc::<AtomicBool>::default();
            let due = is_due.clone();
            let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
                Box::pin(destroy(process, due.clone()))
            });
            cluster.set_companion(&companion);
            cluster.bootstrap(1)?;
            let mut invariants = Invariants::default();
            let mut watch = |cluster: &mut Cluster, seconds| {
                let end = cluster.elapsed() + Duration::from_secs(seconds);
                while cluster.elapsed() < end {
                    cluster.step()?;
                    invariants.poll(cluster, |_| false)?;
                }
                Ok::<(), Violation>(())
            };
            watch(cluster, 2)?;
            act(cluster, &is_due);
            watch(cluster, 12)
        });
        verdict
    }

    #[test]
    fn a_node_that_destroys_a_voter_is_noticed() {
        let verdict = verdict_on(|_, is_due| is_due.store(true, Ordering::Relaxed));
        let Violation(why) = verdict.unwrap_err();
        assert!(why.starts_with("n3 destroyed "), "{why}");
    }

    #[test]
    fn voters_of_a_dropped_keyspace_may_be_destroyed() {
        let verdict = verdict_on(|cluster, _| {
            cluster.run_client("operator", Duration::from_secs(4), async |client| {
                client.cluster().drop_keyspace(KEYSPACE).await.expect("all nodes run");
            });
        });
        assert_eq!(verdict, Ok(()));
    }
}
