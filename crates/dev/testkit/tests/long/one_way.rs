//! Scripted scenarios in which one node is unreachable in one direction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join, join_all};
use holdfast_client::Client;
use holdfast_gateway::api::{ApiError, CallContext, Get, Scan, Watch, WatchItem, Write};
use holdfast_gateway::auth::Identity;
use holdfast_kv::Operation;
use holdfast_kv::command::Put;
use holdfast_model::{RangeId, SYSTEM_KEYSPACE, Term};
use holdfast_node::Node;
use holdfast_runtime::{Deadline, sleep};
use holdfast_testkit::sim::{Cluster, Companion, KEYSPACE, LinkState, Options, Process, Violation};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::runs::assert_holds;

/// Time after the fault within which the other nodes have to serve every range.
const SERVED_WITHIN: Duration = Duration::from_secs(5);
/// Time after which leaders are balanced and idle ranges sleep.
const SETTLED: Duration = Duration::from_secs(15);
/// Longest wait for any other condition.
const PATIENCE: Duration = Duration::from_secs(30);
const RANGES: u32 = 8;
/// Enough keys to have some in every range.
const KEYS: usize = 40;
/// Clients of the SDK; each begins with a random node.
const CLIENTS: usize = 6;

/// A fault of one node, the victim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// No node can connect to it.
    Inbound,
    /// It can connect to no node.
    Outbound,
    /// All packets to it are lost.
    LossTo,
    /// All packets from it are lost.
    LossFrom,
    /// One node cannot connect to it.
    FromOne,
    /// It cannot connect to one node.
    ToOne,
}

impl Fault {
    fn set(self, cluster: &mut Cluster, victim: usize, is_on: bool) {
        let count = if self.is_of_pair() { 1 } else { cluster.nodes() };
        for other in (0..cluster.nodes()).filter(|other| *other != victim).take(count) {
            let (from, to) = match self {
                Self::Inbound | Self::FromOne | Self::LossTo => (other, victim),
                Self::Outbound | Self::ToOne | Self::LossFrom => (victim, other),
            };
            match (matches!(self, Self::LossTo | Self::LossFrom), is_on) {
                (true, true) => cluster.set_link(from, to, LinkState::OneWay { to }),
                (true, false) => cluster.set_link(from, to, LinkState::Up),
                (false, true) => cluster.block_dialing(from, to),
                (false, false) => cluster.unblock_dialing(from, to),
            }
        }
    }

    fn is_of_pair(self) -> bool {
        matches!(self, Self::FromOne | Self::ToOne)
    }
}

/// The work that the nodes and clients have finished since the fault began.
type Done = Arc<Mutex<BTreeSet<String>>>;

fn call(time: Duration) -> CallContext {
    CallContext { identity: Identity::system(), deadline: Deadline::after(time), direct: false }
}

fn keys(prefix: &str) -> impl Iterator<Item = Bytes> {
    (0..KEYS).map(move |key| format!("{prefix}/{key}").into())
}

/// Writes `key` through a node. A write that was on its way when the fault began has an unknown
/// outcome, and is repeated.
async fn write(node: &Node, key: Bytes) -> Result<(), ApiError> {
    let call = call(PATIENCE);
    loop {
        let operation = Operation::Put(Put { key: key.clone(), ..Put::default() });
        let write = Write { keyspace: KEYSPACE.into(), operation, session: None };
        match node.gateway().write(&call, write).await {
            Err(error) if error.is_unknown() && !call.deadline.has_passed() => {}
            written => return written.map(drop),
        }
    }
}

/// Writes to every range through a node, and reads every range, range 0 included.
async fn use_all_ranges(node: &Node, name: &str) -> Result<(), ApiError> {
    let call = &call(PATIENCE);
    let get = |keyspace: &str, key| {
        let get = Get { keyspace: keyspace.into(), key, ..Get::default() };
        async move { node.gateway().get(call, get).await.map(drop) }
    };
    let reads = keys(name).map(|key| get(KEYSPACE, key)).chain([get(SYSTEM_KEYSPACE, "k".into())]);
    let scan = Scan { keyspace: KEYSPACE.into(), ..Scan::default() };
    let pages = node.gateway().scan(call, scan).map(|page| page.map(drop)).collect::<Vec<_>>();
    let writes = join_all(keys(name).map(|key| write(node, key)));
    let ((written, read), scanned) = join(join(writes, join_all(reads)), pages).await;
    written.into_iter().chain(read).chain(scanned).collect()
}

/// Opens a watch through a node, uses all ranges once the fault has begun, and awaits the events.
async fn serve(process: Process, mut phase: watch::Receiver<Phase>, done: Done) {
    let Process { name, node, .. } = process;
    let _ = phase.wait_for(|phase| *phase >= Phase::Watching).await;
    let key = format!("{name}/").into();
    let request = Watch { keyspace: KEYSPACE.into(), key, prefix: true, ..Watch::default() };
    let mut items = node.gateway().watch(&call(PATIENCE), request);
    let watched = async {
        let mut missing: BTreeSet<Bytes> = keys(&name).collect();
        while let Some(Ok(item)) = items.next().await {
            let WatchItem::Events { revisions, .. } = item else { continue };
            for event in revisions.iter().flat_map(|revision| &revision.events) {
                missing.remove(&event.entry.key);
            }
            if missing.is_empty() {
                done.lock().insert(format!("{name} has watched"));
            }
        }
    };
    let used = async {
        let _ = phase.wait_for(|phase| *phase == Phase::Faulty).await;
        let outcome = use_all_ranges(&node, &name).await;
        done.lock().insert(format!("{name} has served: {outcome:?}"));
    };
    join(watched, used).await;
}

/// Writes to every range and scans them through the SDK, once the fault has begun.
async fn use_sdk(client: Client, name: String, mut phase: watch::Receiver<Phase>, done: Done) {
    let _ = client.ready().await;
    let _ = phase.wait_for(|phase| *phase == Phase::Faulty).await;
    let writes = join_all(keys(&name).map(|key| async { client.put(key, "v").await.map(drop) }));
    let (written, scanned) = join(writes, client.scan("").collect()).await;
    let outcome = written.into_iter().chain([scanned.map(drop)]).collect::<Result<(), _>>();
    done.lock().insert(format!("{name} was served: {outcome:?}"));
}

/// Keeps all ranges of the keyspace awake.
async fn keep_awake(client: Client) {
    loop {
        join_all(keys("awake").map(|key| async { client.put(key, "v").await })).await;
        sleep(Duration::from_secs(1)).await;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Starting,
    Watching,
    Faulty,
}

/// Returns the latest term of every range that has a leader, and that leader's machine.
fn leaders(cluster: &Cluster) -> BTreeMap<RangeId, (Term, usize)> {
    let mut leaders = BTreeMap::new();
    for machine in 0..cluster.nodes() {
        let hosted = cluster.node(machine).map(|node| node.registry().hosted()).unwrap_or_default();
        for (range, hosted) in hosted.iter().filter(|(_, hosted)| hosted.leads()) {
            let own = (hosted.replica.leader().term, machine);
            leaders.entry(*range).and_modify(|known| *known = own.max(*known)).or_insert(own);
        }
    }
    leaders
}

/// Starts the cluster and its users, and waits until it is calm.
fn prepare(
    cluster: &mut Cluster,
    is_awake: bool,
    done: &Done,
) -> Result<watch::Sender<Phase>, Violation> {
    let (phase, phases) = watch::channel(Phase::Starting);
    let told = done.clone();
    let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
        Box::pin(serve(process, phases.clone(), told.clone()))
    });
    cluster.set_companion(&companion);
    cluster.bootstrap(RANGES)?;
    if is_awake {
        cluster.run_client("awake", PATIENCE, |client| keep_awake(client.keyspace(KEYSPACE)));
    }
    cluster.run_for(SETTLED)?;
    for name in (0..CLIENTS).map(|client| format!("c{client}")) {
        let (phases, done) = (phase.subscribe(), done.clone());
        cluster.run_client(&name.clone(), PATIENCE, move |client| {
            use_sdk(client.keyspace(KEYSPACE), name, phases, done)
        });
    }
    phase.send_replace(Phase::Watching);
    cluster.run_for(Duration::from_secs(1))?;
    Ok(phase)
}

fn require(holds: bool, problem: String) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation(problem)) }
}

/// Requires that `machines` serve everything, and all clients are served, in time.
fn await_service(
    cluster: &mut Cluster,
    machines: Vec<usize>,
    done: &Done,
) -> Result<(), Violation> {
    let of_node = |n| [format!("n{n} has served: Ok(())"), format!("n{n} has watched")];
    let of_clients = (0..CLIENTS).map(|client| format!("c{client} was served: Ok(())"));
    let wanted = machines.into_iter().flat_map(|machine| of_node(machine + 1)).chain(of_clients);
    let began = cluster.elapsed();
    cluster.run_for(SERVED_WITHIN)?;
    let late: Vec<String> = wanted.filter(|what| !done.lock().contains(what)).collect();
    // The report says how late they are.
    let are_done = |_: &Cluster| late.iter().all(|what| done.lock().contains(what));
    let _ = cluster.run_until("all are served", PATIENCE, are_done);
    let took = cluster.elapsed() - began;
    require(late.is_empty(), format!("late: {late:?}; after {took:?}: {:?}", done.lock()))
}

/// Strikes the leader of range 0 with `fault`, and checks what must hold during and after it.
fn survive(cluster: &mut Cluster, fault: Fault, is_awake: bool) -> Result<(), Violation> {
    let done = Done::default();
    let phase = prepare(cluster, is_awake, &done)?;
    let before = leaders(cluster);
    let (_, victim) = before[&RangeId(0)];
    fault.set(cluster, victim, true);
    phase.send_replace(Phase::Faulty);
    let serving = (0..cluster.nodes()).filter(|machine| *machine != victim || fault.is_of_pair());
    await_service(cluster, serving.collect(), &done)?;
    let during = leaders(cluster);
    let stays = |(range, leader): (&RangeId, &(Term, usize))| {
        leader.1 == victim || fault.is_of_pair() || during.get(range) == Some(leader)
    };
    require(before.iter().all(stays), format!("needless transfers: {before:?}, {during:?}"))?;
    cluster.run_for(SETTLED)?;
    // Balancing may have moved leaders among the other nodes by now, and is finished.
    let balanced = leaders(cluster);
    let has_left = balanced.values().all(|(_, machine)| *machine != victim);
    require(has_left, format!("machine {victim} still leads: {balanced:?}"))?;
    cluster.run_for(SETTLED)?;
    let later = leaders(cluster);
    require(later == balanced, format!("leaders keep changing: {balanced:?}, {later:?}"))?;
    fault.set(cluster, victim, false);
    cluster.run_until("the node leads again", PATIENCE, |cluster| {
        leaders(cluster).values().any(|(_, machine)| *machine == victim)
    })
}

fn play(nodes: usize, fault: Fault, is_awake: bool) {
    let options = Options { nodes, tick: Duration::from_millis(5), ..Options::calm(1) };
    assert_holds(1, options, move |cluster| survive(cluster, fault, is_awake));
}

#[test]
fn busy_ranges_leave_a_node_whose_peer_port_is_blocked() {
    play(3, Fault::Inbound, true);
}

#[test]
fn sleeping_ranges_leave_a_node_whose_peer_port_is_blocked() {
    play(5, Fault::Inbound, false);
}

#[test]
fn busy_ranges_stay_away_from_a_node_that_cannot_connect_to_others() {
    play(3, Fault::Outbound, true);
}

#[test]
fn sleeping_ranges_stay_away_from_a_node_that_cannot_connect_to_others() {
    play(5, Fault::Outbound, false);
}

#[test]
fn the_others_serve_while_all_packets_to_a_node_are_lost() {
    play(5, Fault::LossTo, false);
}

#[test]
fn the_others_serve_while_all_packets_from_a_node_are_lost() {
    play(3, Fault::LossFrom, true);
}

#[test]
fn all_nodes_serve_while_one_cannot_connect_to_a_leader() {
    play(3, Fault::FromOne, false);
}

#[test]
fn all_nodes_serve_while_a_leader_cannot_connect_to_one() {
    play(3, Fault::ToOne, true);
}
