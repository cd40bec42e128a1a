//! Nodes that are lost between the two entries of a change of voters.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_client::{Error, KeyspaceOptions, Splits};
use holdfast_replica::{HostedReplica, MembershipInfo};
use holdfast_runtime::sleep;
use holdfast_testkit::sim::{Cluster, Options, Violation};

use crate::runs::assert_holds;

/// Voters of the range that moves.
const VOTERS: usize = 3;
/// One node is without a replica, so that there is a place to move to.
const NODES: usize = VOTERS + 1;
const KEYSPACE: &str = "moving";
/// Deadline of a client's calls.
const CALL_MAX: Duration = Duration::from_secs(4);
/// Pause between two attempts of an operator.
const PAUSE: Duration = Duration::from_millis(500);
/// Longest wait for a condition without a fault.
const PATIENCE: Duration = Duration::from_secs(60);
/// Longest time after the loss until writes go on, and until the change is over.
const RECOVERY_MAX: Duration = Duration::from_secs(10);

/// The part of a node in the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    /// It leads the range.
    Leads,
    /// It votes before and afterwards, and does not lead.
    Stays,
    /// It loses its replica.
    Leaves,
    /// It gets a replica.
    Comes,
}

/// A change of voters whose first entry will not be lost, and whose second one does not exist yet.
struct Halfway {
    leader: usize,
    /// The members according to the first entry: the former voters and the new ones.
    members: MembershipInfo,
}

/// Returns the machine that leads the range, and the members as it knows them.
fn led(cluster: &Cluster) -> Option<(usize, MembershipInfo)> {
    (0..NODES).find_map(|machine| {
        let hosted = cluster.replica(machine, KEYSPACE).filter(|hosted| hosted.leads())?;
        Some((machine, hosted.replica.membership()))
    })
}

impl Halfway {
    fn of(cluster: &Cluster) -> Option<Self> {
        let (leader, members) = led(cluster).filter(|(_, members)| members.is_joint())?;
        // The leader and another former voter are a majority of them, so the entry is not lost.
        let has_entry = |hosted: Arc<HostedReplica>| {
            members.voters[0].contains(&hosted.group.replica)
                && hosted.replica.membership().position == members.position
        };
        let mut others = (0..NODES).filter(|machine| *machine != leader);
        let is_kept =
            others.any(|machine| cluster.replica(machine, KEYSPACE).is_some_and(has_entry));
        is_kept.then_some(Self { leader, members })
    }

    fn part(&self, cluster: &Cluster, machine: usize) -> Option<Part> {
        let replica = cluster.replica(machine, KEYSPACE)?.group.replica;
        match [0, 1].map(|set: usize| self.members.voters[set].contains(&replica)) {
            [true, true] if machine == self.leader => Some(Part::Leads),
            [true, true] => Some(Part::Stays),
            [true, false] => Some(Part::Leaves),
            [false, true] => Some(Part::Comes),
            [false, false] => None,
        }
    }
}

/// Creates the cluster and the keyspace.
fn found(cluster: &mut Cluster) -> Result<(), Violation> {
    cluster.run_until_up()?;
    let peers = cluster.peer_addresses();
    cluster.run_client("founder", CALL_MAX, move |client| async move {
        while client.cluster().splits(Splits::Never).init(&peers, 0).await.is_err() {
            sleep(PAUSE).await;
        }
        let options = KeyspaceOptions { ranges: 1, ..KeyspaceOptions::default() };
        while let Err(error) = client.cluster().create_keyspace_with(KEYSPACE, options).await {
            if matches!(error, Error::AlreadyExists(_)) {
                return;
            }
            sleep(PAUSE).await;
        }
    });
    cluster.run_until("the range is whole", PATIENCE, is_whole)
}

/// Whether all nodes are ready, and the range has its voters and no other members.
fn is_whole(cluster: &Cluster) -> bool {
    let is_ready = |machine| cluster.node(machine).is_some_and(|node| node.readiness().is_ok());
    let has_all = |members: MembershipInfo| {
        let counts = [members.voters[0].len(), members.members.len()];
        !members.is_joint() && counts == [VOTERS; 2]
    };
    (0..NODES).all(is_ready) && led(cluster).is_some_and(|(_, members)| has_all(members))
}

/// Writes to the range, one value after the other. Returns the number of successful writes.
fn write(cluster: &mut Cluster) -> Arc<AtomicU64> {
    let count = Arc::new(AtomicU64::new(0));
    let done = count.clone();
    cluster.run_client("writer", CALL_MAX, move |client| async move {
        let keyspace = client.keyspace(KEYSPACE);
        for n in 0_u64.. {
            let put = keyspace.put("k", n.to_string()).await;
            done.fetch_add(u64::from(put.is_ok()), Ordering::Relaxed);
            sleep(Duration::from_millis(20)).await;
        }
    });
    count
}

/// Has an operator move a replica that does not lead to the node without one.
fn begin_move(cluster: &mut Cluster, operator: &str) {
    let (leader, members) = led(cluster).expect("the range is led");
    let leading = cluster.replica(leader, KEYSPACE).expect("it leads the range").group;
    let mut others = members.members.iter().filter(|(replica, _)| **replica != leading.replica);
    let from = others.next().map(|(_, node)| *node).expect("the range has followers");
    cluster.run_client(operator, CALL_MAX, move |client| async move {
        // Refused until nothing is left of the last move. One of unknown outcome may have begun.
        while let Err(error) = client.cluster().move_replica(leading.range, from, None).await {
            if matches!(error, Error::Unknown(_)) {
                return;
            }
            sleep(PAUSE).await;
        }
    });
}

/// Kills the node with this `part` in the middle of a change of voters.
fn lose(cluster: &mut Cluster, part: Part, writes: &AtomicU64) -> Result<(), Violation> {
    begin_move(cluster, &format!("operator-{part:?}"));
    let is_halfway = |cluster: &Cluster| Halfway::of(cluster).is_some();
    cluster.run_until("a change of voters is half done", PATIENCE, is_halfway)?;
    let change = Halfway::of(cluster).expect("it is as it was a moment ago");
    let mut machines = 0..NODES;
    let lost = machines.find(|machine| change.part(cluster, *machine) == Some(part));
    let lost = lost.expect("each part has a node");
    cluster.kill(lost);
    let (killed_at, before) = (cluster.elapsed(), writes.load(Ordering::Relaxed));
    // One write may have been under way.
    let are_written = |_: &Cluster| writes.load(Ordering::Relaxed) > before + 1;
    cluster.run_until("writes go on", RECOVERY_MAX, are_written)?;
    let left = (killed_at + RECOVERY_MAX).saturating_sub(cluster.elapsed());
    cluster.run_until("the new voters alone are left", left, |cluster| {
        led(cluster).is_some_and(|(_, members)| {
            members.committed && members.voters == change.members.voters[1..]
        })
    })?;
    cluster.start(lost);
    cluster.run_until("the range is whole again", PATIENCE, is_whole)
}

#[test]
fn writes_go_on_if_any_node_is_lost_between_the_two_entries_of_a_change_of_voters() {
    let tick = Duration::from_millis(4);
    assert_holds(1, Options { nodes: NODES, tick, ..Options::calm(1) }, |cluster| {
        found(cluster)?;
        let writes = write(cluster);
        for part in [Part::Leads, Part::Stays, Part::Leaves, Part::Comes] {
            lose(cluster, part, &writes)?;
        }
        Ok(())
    });
}
