//! A range that shrinks from three voters to one while its leader is cut off or paused.
//!
//! An only voter campaigns at once, whatever lease it has granted, so the old leader must have
//! stopped answering lease reads by then. Every node is read from as in `run_leases`,
//! and a client writes keys that must all be there in the end.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_client::KeyspaceChanges;
use holdfast_env::sim::Random;
use holdfast_kv::ScanRequest;
use holdfast_replica::Replica;
use holdfast_runtime::sleep;
use holdfast_testkit::sim::{
    Cluster, KEYSPACE, Ledger, LinkState, Options, Violation, use_every_node,
};
use parking_lot::Mutex;

use crate::runs::assert_holds;
use crate::scenes::{gauge, hosted};

const MACHINES: [usize; 3] = [0, 1, 2];
/// Longest wait for any condition.
const PATIENCE: Duration = Duration::from_secs(60);
/// Deadline of a call.
const CALL_MAX: Duration = Duration::from_secs(1);
/// Pause between two calls of a client.
const PAUSE: Duration = Duration::from_millis(40);
/// Time for which the leader is cut off or paused: long enough for the others to go on without it.
const OUTAGE: Duration = Duration::from_secs(6);
/// Longest time from the moment to the outage, in milliseconds.
const DELAY_MAX_MS: u64 = 8;

/// The last thing that has happened before the outage.
#[derive(Clone, Copy, Debug)]
enum Moment {
    /// The operator has sent the order.
    Ordered,
    /// The new factor is accepted.
    Accepted,
    /// A replica has the joint membership.
    Joint,
    /// A replica has the membership with one voter.
    Uniform,
}

/// Keys whose writes were acknowledged.
type Written = Arc<Mutex<Vec<String>>>;

#[test]
fn no_lease_read_is_stale_and_no_write_is_lost_while_three_voters_become_one() {
    let moments = [Moment::Ordered, Moment::Accepted, Moment::Joint, Moment::Uniform];
    let has_left = Arc::<AtomicBool>::default();
    for seed in 0..2 * moments.len() as u64 {
        let (moment, has_left) = (moments[seed as usize / 2], has_left.clone());
        play(seed, move |cluster| {
            has_left.fetch_or(shrink(cluster, seed, moment)?, Ordering::Relaxed);
            Ok(())
        });
    }
    assert!(has_left.load(Ordering::Relaxed), "the old leader was always the voter that stayed");
}

#[test]
fn the_age_of_a_joint_membership_is_shown_as_long_as_it_cannot_end() {
    play(1, |cluster| {
        cluster.bootstrap(1)?;
        let age = |cluster: &Cluster, machine| gauge(cluster, machine, "joint_membership_seconds");
        order_one_voter(cluster);
        let proposer = |cluster: &Cluster| {
            find(cluster, |replica| replica.is_leader() && replica.membership().is_joint())
        };
        cluster.run_until("the voters change", PATIENCE, |c| proposer(c).is_some())?;
        let leader = proposer(cluster).expect("it was there a moment ago");
        for follower in MACHINES.into_iter().filter(|machine| *machine != leader) {
            cluster.hang(follower, OUTAGE);
        }
        cluster.run_for(OUTAGE - Duration::from_secs(1))?;
        let seconds = age(cluster, leader);
        assert!((3..=5).contains(&seconds), "{seconds} s");
        cluster.run_until("one voter is left", PATIENCE, |c| only_voter(c).is_some())?;
        cluster.run_for(Duration::from_secs(2))?;
        assert_eq!(MACHINES.map(|machine| age(cluster, machine)), [0; 3]);
        Ok(())
    });
}

fn play(seed: u64, script: impl FnOnce(&mut Cluster) -> Result<(), Violation> + Send + 'static) {
    assert_holds(seed, Options::calm(seed), script);
}

/// Shrinks the range, with an outage of its leader soon after `moment`: a cut for even seeds, a
/// pause for odd ones. Returns whether that leader has lost its vote.
fn shrink(cluster: &mut Cluster, seed: u64, moment: Moment) -> Result<bool, Violation> {
    let ledger = Ledger::default();
    use_every_node(cluster, &ledger);
    cluster.bootstrap(1)?;
    let written = write_keys(cluster);
    cluster.run_for(Duration::from_secs(2))?;
    cluster.run_until("it is led", PATIENCE, |c| find(c, Replica::is_leader).is_some())?;
    let leader = find(cluster, Replica::is_leader).expect("it was there a moment ago");
    let is_accepted = order_one_voter(cluster);
    cluster.run_until(&format!("the change is at {moment:?}"), PATIENCE, |c| match moment {
        Moment::Ordered => true,
        Moment::Accepted => is_accepted.load(Ordering::Relaxed),
        Moment::Joint => find(c, |replica| replica.membership().is_joint()).is_some(),
        Moment::Uniform => find(c, has_one_voter).is_some(),
    })?;
    cluster.run_for(Duration::from_millis(Random::new(seed).below(DELAY_MAX_MS)))?;
    if seed.is_multiple_of(2) {
        cluster.set_links(&[leader], &MACHINES, LinkState::Cut);
        cluster.run_for(OUTAGE)?;
        cluster.repair_links();
    } else {
        cluster.pause(leader, OUTAGE);
        cluster.run_for(OUTAGE)?;
        cluster.resume(leader);
    }
    cluster.run_until("one voter is left", PATIENCE, |c| only_voter(c).is_some())?;
    let (reads, writes) = (ledger.lock().reads, written.lock().len());
    cluster.run_until("it serves", PATIENCE, |_| {
        ledger.lock().reads > reads && written.lock().len() > writes
    })?;
    assert_eq!(ledger.lock().first_stale, None, "seed {seed}");
    let machine = only_voter(cluster).expect("the range stays as it is");
    let voter = replica(cluster, machine).expect("it was there a moment ago");
    let proposer = voter.membership().position.map(|position| position.leader);
    assert_eq!(proposer, Some(voter.options().replica), "seed {seed}");
    for key in written.lock().iter() {
        let page = voter.reader().scan(&ScanRequest::new(key.clone(), format!("{key}\0")));
        assert_eq!(page.expect("the disk works").entries.len(), 1, "seed {seed}: {key} is lost");
    }
    Ok(machine != leader)
}

/// Has a client write one key after another.
fn write_keys(cluster: &mut Cluster) -> Written {
    let written = Written::default();
    let told = written.clone();
    cluster.run_client("writer", CALL_MAX, async move |client| {
        for key in (0..10_000).map(|number| format!("w/{number}")) {
            if client.keyspace(KEYSPACE).put(key.clone(), "v").await.is_ok() {
                told.lock().push(key);
            }
            sleep(PAUSE).await;
        }
    });
    written
}

/// Has an operator set the replication factor to 1. Returns whether that was accepted.
fn order_one_voter(cluster: &mut Cluster) -> Arc<AtomicBool> {
    let is_accepted = Arc::<AtomicBool>::default();
    let told = is_accepted.clone();
    cluster.run_client("operator", CALL_MAX, async move |client| {
        let changes = || KeyspaceChanges { replication_factor: Some(1), ..<_>::default() };
        while client.cluster().alter_keyspace_with(KEYSPACE, changes()).await.is_err() {
            sleep(PAUSE).await;
        }
        told.store(true, Ordering::Relaxed);
    });
    is_accepted
}

/// Returns the machine of the only voter, once the other replicas are destroyed.
fn only_voter(cluster: &Cluster) -> Option<usize> {
    let left = MACHINES.iter().filter_map(|machine| replica(cluster, *machine)).count();
    find(cluster, |replica| left == 1 && has_one_voter(replica) && replica.membership().committed)
}

fn has_one_voter(replica: &Replica) -> bool {
    matches!(replica.membership().voters.as_slice(), [voters] if voters.len() == 1)
}

/// Returns the first machine whose replica satisfies `holds`.
fn find(cluster: &Cluster, holds: impl Fn(&Replica) -> bool) -> Option<usize> {
    MACHINES.into_iter().find(|machine| replica(cluster, *machine).is_some_and(|r| holds(&r)))
}

fn replica(cluster: &Cluster, machine: usize) -> Option<Replica> {
    Some(hosted(cluster.node(machine)?.as_ref())?.replica.clone())
}
