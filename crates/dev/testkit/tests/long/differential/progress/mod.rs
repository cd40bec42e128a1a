//! One generated workload with contention makes progress on any number of ranges.
//!
//! A seed selects the hot keys, and the kinds and numbers of their callers. In some seeds a node is
//! lost with its ranges, and a client keeps sending a transaction that needs them. The workload
//! runs on 1, 8 and 64 ranges, each in a cluster of its own, and the single range is the reference.
//! All times are simulated.
#![allow(clippy::print_stdout)] // Measurements.

mod callers;
mod workload;

use std::cell::RefCell;
use std::fmt::Write;
use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

use futures_util::future::{join_all, join3};
use holdfast_client::{Client, ClusterMap, NodeId, Splits};
use holdfast_model::limits::REQUEST_DEADLINE_DEFAULT;
use holdfast_model::position;
use holdfast_runtime::{Deadline, sleep};
use holdfast_testkit::sim::{Cluster, Options, Violation, id_of};

use crate::runs::{assert_holds, test_seeds};
use callers::{Keys, PREFIX, Period, Tally, run_bystander, run_doomed, run_group};
use workload::{Kind, Workload};

const KEYSPACE: &str = "contended";
/// Step of simulated time, and latency of the network. A slow cluster has long queues with few
/// requests, which saves CPU time.
const LATENCY: Duration = Duration::from_millis(10);
/// Time in which calls begin. It is twice their deadline, so that calls fail if they starve, or if
/// the workload is more than the reference can sustain.
const LENGTH: Duration = Duration::from_secs(10);
/// Time in which the nodes may find out that a range is unavailable, before the calls begin.
const DISCOVERY: Duration = Duration::from_secs(3);
/// Time by which a call may take longer than the slowest of its kind on one range.
const EXTRA_WAIT_MAX: Duration = Duration::from_secs(2);
/// The same for the next state of a follower, which may take several reads.
const EXTRA_FOLLOW_WAIT_MAX: Duration = Duration::from_secs(3);
/// Factor by which several ranges may have less throughput than one.
const SLOWDOWN_MAX: u32 = 8;
/// Share of the time for which an outage may block a key of an available range.
const BLOCKED_PERCENT_MAX: u32 = 10;
/// Limit of simulated time.
const RUN_MAX: Duration = Duration::from_secs(120);

test_seeds!(progress_does_not_depend_on_ranges, compare: seed_6 seed_11);

mod extended {
    use super::*;

    test_seeds!(
        progress_does_not_depend_on_ranges,
        compare: seed_1 seed_2 seed_3 seed_4 seed_5 seed_7 seed_8 seed_9 seed_10 seed_12 seed_13
            seed_14 seed_15 seed_16
    );
}

/// The measurements of one run.
struct Progress {
    /// One for each group of the workload.
    tallies: Vec<Tally>,
    blocked_percent: u32,
}

fn compare(seed: u64) {
    let workload = Workload::of(seed);
    let one = measure(seed, &workload, 1);
    println!("seed {seed}: {workload:?}\n{}", describe(&workload, 1, &one));
    for ranges in [8, 64] {
        let many = measure(seed, &workload, ranges);
        println!("{}", describe(&workload, ranges, &many));
        let faults = shortfalls(&workload, &one, &many);
        assert!(faults.is_empty(), "on {ranges} ranges, {}", faults.join("; "));
    }
}

/// Returns the ways in which `many` ranges have made less progress than `one` allows.
fn shortfalls(workload: &Workload, one: &Progress, many: &Progress) -> Vec<String> {
    let mut faults = Vec::new();
    for ((group, one), many) in workload.groups.iter().zip(&one.tallies).zip(&many.tallies) {
        let kind = group.kind;
        if let (0, Some(error)) = (one.failed, &many.first_error) {
            faults.push(format!("{} calls of {kind:?} failed: {error}", many.failed));
        }
        if many.completed < one.completed / SLOWDOWN_MAX {
            let (many, one) = (many.completed, one.completed);
            faults.push(format!("{kind:?} completed {many} calls instead of {one}"));
        }
        let extra = if kind == Kind::Follow { EXTRA_FOLLOW_WAIT_MAX } else { EXTRA_WAIT_MAX };
        if !kind.is_optimistic() && many.longest_wait > one.longest_wait + extra {
            let (many, one) = (many.longest_wait, one.longest_wait);
            faults.push(format!("{kind:?} took up to {many:?} instead of {one:?}"));
        }
    }
    if workload.outage.is_some() && many.blocked_percent >= BLOCKED_PERCENT_MAX {
        faults.push(format!("a key was blocked for {} % of the time", many.blocked_percent));
    }
    faults
}

fn describe(workload: &Workload, ranges: u32, progress: &Progress) -> String {
    let mut text = format!("{ranges:2} ranges: blocked {} %", progress.blocked_percent);
    for (group, tally) in workload.groups.iter().zip(&progress.tallies) {
        let (kind, Tally { completed, failed, longest_wait, .. }) = (group.kind, tally);
        write!(text, "; {kind:?} {completed} ok, {failed} failed, {longest_wait:.1?}").unwrap();
    }
    text
}

/// Runs `workload` on a new cluster, in a keyspace with `ranges` ranges.
fn measure(seed: u64, workload: &Workload, ranges: u32) -> Progress {
    let (workload, (report, reported)) = (workload.clone(), mpsc::channel());
    let options = Options {
        splits: None,
        tick: LATENCY,
        network_latency_max: LATENCY,
        memtable_bytes: 4 << 20,
        segment_bytes: 4 << 20,
        check_interval: Duration::ZERO,
        ..Options::scripted(seed)
    };
    assert_holds(seed, options, move |cluster| {
        cluster.bootstrap(1)?;
        let has_outage = workload.outage.is_some();
        let map = run_client(cluster, "admin", async move |client| {
            let (admin, replicas) =
                (client.cluster().splits(Splits::Manual), if has_outage { 1 } else { 3 });
            admin.create_keyspace(KEYSPACE, ranges, replicas, None).await.unwrap();
            client.map()
        })?;
        let lost = has_outage.then(|| lose_node(cluster, &map));
        let keys = choose_keys(&map, workload.keys, lost);
        let progress = run_client(cluster, "callers", async move |client| {
            run(&client.keyspace(KEYSPACE), &workload, &keys, seed).await
        })?;
        report.send(progress).unwrap();
        Ok(())
    });
    reported.recv().unwrap()
}

/// Kills a node that does not have the first range, so that a single range stays available.
fn lose_node(cluster: &mut Cluster, map: &ClusterMap) -> NodeId {
    let first = map.lookup(KEYSPACE, 0).unwrap();
    let mut nodes = (0..cluster.nodes()).map(|at| (at, NodeId(id_of(cluster, at).unwrap())));
    let (machine, node) = nodes.rfind(|(_, node)| first.replica_on(*node).is_none()).unwrap();
    cluster.kill(machine);
    node
}

fn choose_keys(map: &ClusterMap, count: u32, lost: Option<NodeId>) -> Keys {
    let is_available = |key: &String| {
        let range = map.lookup(KEYSPACE, position(key.as_bytes())).unwrap();
        lost.is_none_or(|node| range.replica_on(node).is_none())
    };
    let names = |stem: String| (0..1_000).map(move |number| format!("{stem}{number}"));
    let available = |stem: String| names(stem).filter(is_available);
    let hot = |stem: &str| available(format!("{PREFIX}{stem}/")).take(count as usize).collect();
    let lost_key = names("lost/".into()).find(|key| !is_available(key));
    let is_single = map.ranges_of(KEYSPACE).unwrap().len() == 1;
    assert_eq!(lost_key.is_some(), lost.is_some() && !is_single, "the lost node has a range");
    Keys {
        accounts: hot("accounts"),
        counters: hot("counters"),
        total: available("total/".into()).next().unwrap(),
        quiet: available(format!("{PREFIX}quiet/")).next().unwrap(),
        lost: lost_key.unwrap_or_else(|| "lost/0".into()),
    }
}

async fn run(client: &Client, workload: &Workload, keys: &Keys, seed: u64) -> Progress {
    let delay = if workload.outage.is_some() { DISCOVERY } else { Duration::ZERO };
    let period = Period { end: Deadline::after(delay + LENGTH), length: LENGTH };
    let doomed = workload.outage.iter().flat_map(|outage| {
        (0..outage.callers).map(|_| run_doomed(client.fork(), keys, outage.txn, period.end))
    });
    let groups = workload.groups.iter().zip(0..).map(|(group, number)| async move {
        sleep(delay).await;
        run_group(client, keys, *group, seed << 8 | number, period).await
    });
    let bystander = async {
        sleep(delay).await;
        run_bystander(client.fork(), keys, period).await
    };
    let (_, tallies, blocked_percent) = join3(join_all(doomed), join_all(groups), bystander).await;
    Progress { tallies, blocked_percent }
}

/// Runs `work` with a client that has the default deadline, and returns its result.
fn run_client<T: 'static>(
    cluster: &mut Cluster,
    name: &str,
    work: impl AsyncFnOnce(Client) -> T + 'static,
) -> Result<T, Violation> {
    let result = Rc::new(RefCell::new(None));
    let returned = result.clone();
    cluster.run_client(name, REQUEST_DEADLINE_DEFAULT, async move |client| {
        returned.replace(Some(work(client).await));
    });
    cluster.run_until("the client finishes", RUN_MAX, |_| result.borrow().is_some())?;
    Ok(result.take().unwrap())
}
