//! Scripted scenarios, each for one bug that has occurred.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use holdfast_client::{History, KeyspaceOptions};
use holdfast_gateway::api::{
    ApiError, ApiStream, CallContext, Get, ReadLevel, ReadOptions, Watch, WatchItem,
};
use holdfast_gateway::auth::Identity;
use holdfast_kv::command::APPLY_VERSION;
use holdfast_lsm::{Batch, Family};
use holdfast_model::{NodeId, RangeId, Revision};
use holdfast_node::Node;
use holdfast_node::versions::{NEWEST, OLDEST};
use holdfast_replica::{HostedReplica, Replica, ReplicationState};
use holdfast_runtime::{Deadline, net, sleep};
use holdfast_testkit::sim::{
    Cluster, Companion, KEYSPACE, LinkState, MachineState, Options, Process, Violation,
};
use holdfast_wire::peer::v1 as peer;
use holdfast_wire::v1::cluster_client::ClusterClient;
use holdfast_wire::v1::{self, ErrorCode, FinalizeUpgradeRequest};
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::transport::Endpoint;

use crate::runs::assert_holds;

/// Longest wait for any condition.
const PATIENCE: Duration = Duration::from_secs(30);
/// Deadline of a call.
const CALL_MAX: Duration = Duration::from_secs(2);
/// Longest time that a client should have to wait for anything.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// The keyspace that is created while the cluster runs.
const LATE: &str = "late";

/// Runs `script` on a cluster of three nodes.
pub fn play(script: impl FnOnce(&mut Cluster) -> Result<(), Violation> + Send + 'static) {
    play_on(NEWEST, script);
}

/// Like [`play`], with nodes of a release that supports versions up to `newest`.
fn play_on(
    newest: u32,
    script: impl FnOnce(&mut Cluster) -> Result<(), Violation> + Send + 'static,
) {
    play_seed(1, newest, script);
}

/// Like [`play_on`], with the schedule of `seed`.
fn play_seed(
    seed: u64,
    newest: u32,
    script: impl FnOnce(&mut Cluster) -> Result<(), Violation> + Send + 'static,
) {
    assert_holds(seed, Options::calm(seed), move |cluster| {
        (0..cluster.nodes()).for_each(|machine| cluster.set_newest_version(machine, newest));
        cluster.bootstrap(1)?;
        script(cluster)
    });
}

/// The answers of the nodes.
#[derive(Default)]
struct Answers {
    answers: Vec<Result<(), ApiError>>,
    /// Number of answers given while the node's map lacked the keyspace.
    lacking: u32,
}

/// Reads a key of the late keyspace from a node, from its start on, until the node answers.
async fn ask(Process { node, .. }: Process, told: Arc<Mutex<Answers>>) {
    loop {
        let deadline = Deadline::after(CALL_MAX);
        let call = CallContext { identity: Identity::system(), deadline, direct: false };
        let map = node.gateway().map(&call);
        told.lock().lacking += u32::from(map.is_ok_and(|map| map.keyspace(LATE).is_err()));
        let get = Get { keyspace: LATE.into(), key: "k".into(), ..Get::default() };
        let answer = node.gateway().get(&call, get).await.map(|_| ());
        let is_answered = answer.is_ok();
        told.lock().answers.push(answer);
        if is_answered {
            return;
        }
        sleep(Duration::from_millis(1)).await;
    }
}

#[test]
fn no_node_denies_a_keyspace_that_was_created_just_before_all_were_killed() {
    play(|cluster| {
        // After this pause the next change saves the maps, and then they are not saved for a
        // second.
        cluster.run_for(Duration::from_secs(2))?;
        let created = Arc::new(Mutex::new(false));
        let done = created.clone();
        cluster.run_client("creator", PATIENCE, move |client| async move {
            let options = KeyspaceOptions { ranges: 1, ..KeyspaceOptions::default() };
            *done.lock() = client.cluster().create_keyspace_with(LATE, options).await.is_ok();
        });
        cluster.run_until("the keyspace is created", PATIENCE, |_| *created.lock())?;
        let told = Arc::<Mutex<Answers>>::default();
        let answers = told.clone();
        let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
            Box::pin(ask(process, answers.clone()))
        });
        cluster.set_companion(&companion);
        for machine in 0..cluster.nodes() {
            cluster.kill(machine);
        }
        for machine in 0..cluster.nodes() {
            assert_eq!(cluster.state(machine), MachineState::Down);
            cluster.start(machine);
        }
        let nodes = cluster.nodes();
        let answers = told.clone();
        cluster.run_until("every node answers", PATIENCE, move |_| {
            answers.lock().answers.iter().filter(|answer| answer.is_ok()).count() == nodes
        })?;
        let denied = |answer: &&Result<(), _>| matches!(answer, Err(ApiError::UnknownKeyspace(_)));
        assert_eq!(told.lock().answers.iter().find(denied), None);
        assert!(told.lock().lacking > 0, "no node's map was old");
        Ok(())
    });
}

/// Whether a machine's node leads range 0.
fn leads_system(cluster: &Cluster, machine: usize) -> bool {
    let hosted = cluster.node(machine).map(|node| node.registry().hosted());
    hosted.is_some_and(|h| h.get(&RangeId(0)).is_some_and(|h| h.replica.is_leader()))
}

/// Asks `machine` for a keyspace with a replica on every node, just before its links to `cut` are
/// repaired.
fn assert_keyspace_has_all_replicas(
    cluster: &mut Cluster,
    machine: usize,
    cut: &[usize],
) -> Result<(), Violation> {
    cluster.set_links(&[machine], cut, LinkState::Cut);
    cluster.run_for(Duration::from_secs(1))?;
    let nodes = cluster.nodes();
    let (environment, addresses) = cluster.client_parts();
    cluster.run_client("creator", PATIENCE, move |_| async move {
        let endpoint = Endpoint::from_shared(format!("http://{}", addresses[machine])).unwrap();
        let channel = net::channel(environment.net.clone(), &endpoint, PATIENCE);
        let request = v1::CreateKeyspaceRequest {
            name: LATE.into(),
            replication_factor: u32::try_from(nodes).unwrap(),
            ..<_>::default()
        };
        ClusterClient::new(channel).create_keyspace(request).await.expect("it is created");
    });
    cluster.run_for(Duration::from_millis(200))?;
    cluster.repair_links();
    let node = cluster.node(machine).expect("it is up");
    let exists = |_: &Cluster| node.map().load().keyspaces.contains_key(LATE);
    cluster.run_until("the keyspace is created", PATIENCE, exists)?;
    let map = node.map().load();
    let newest = map.ranges.values().last().expect("there are ranges");
    assert_eq!(holdfast_health::voters(newest).count(), nodes, "{newest:?}");
    cluster.run_for(ANSWER_MAX)
}

#[test]
fn a_keyspace_has_all_replicas_although_it_was_requested_at_a_node_that_was_cut_off() {
    play(|cluster| assert_keyspace_has_all_replicas(cluster, 0, &[1, 2]));
}

#[test]
fn a_keyspace_has_all_replicas_although_its_node_reached_only_the_leader_of_range_0() {
    let options = Options { nodes: 5, spares: 0, is_buggified: false, ..Options::calm(1) };
    assert_holds(1, options, |cluster| {
        cluster.bootstrap(1)?;
        cluster.run_for(2 * ANSWER_MAX)?;
        let followers: Vec<usize> = (0..5).filter(|m| !leads_system(cluster, *m)).collect();
        assert_keyspace_has_all_replicas(cluster, followers[0], &followers[1..])
    });
}

#[test]
fn a_keyspace_is_created_although_the_founder_of_its_ranges_does_not_answer() {
    play(|cluster| {
        let found = |cluster: &Cluster| (0..cluster.nodes()).find(|m| leads_system(cluster, *m));
        cluster.run_until("range 0 has a leader", PATIENCE, |c| found(c).is_some())?;
        cluster.run_for(Duration::from_secs(2))?;
        let other = (found(cluster).unwrap_or_default() + 1) % cluster.nodes();
        cluster.hang(other, 4 * PATIENCE);
        let created = Arc::new(Mutex::new(None));
        let answer = created.clone();
        cluster.run_client("creator", 2 * PATIENCE, move |client| async move {
            let options = KeyspaceOptions { ranges: 8, ..KeyspaceOptions::default() };
            let created = client.cluster().create_keyspace_with(LATE, options).await;
            *answer.lock() = Some(created.map(drop));
        });
        let answered = |_: &Cluster| created.lock().is_some();
        cluster.run_until("the keyspace is created", 2 * PATIENCE, answered)?;
        assert!(matches!(*created.lock(), Some(Ok(()))), "{:?}", created.lock());
        Ok(())
    });
}

/// The nodes' answers to requests to finalize an upgrade.
type Finalized = Arc<Mutex<Vec<Result<u32, String>>>>;

/// Repeatedly asks a node to finalize the upgrade.
async fn finalize(Process { node, .. }: Process, answers: Finalized) {
    loop {
        let deadline = Deadline::after(CALL_MAX);
        let call = CallContext { identity: Identity::system(), deadline, direct: false };
        let request = FinalizeUpgradeRequest::default();
        let answer = node.gateway().change(&call, request).await;
        let answer = answer.map(|answer| answer.cluster_version);
        answers.lock().push(answer.map_err(|error| error.to_string()));
        sleep(Duration::from_millis(100)).await;
    }
}

/// Stops a node cleanly, and starts it with a release that supports versions up to `newest`.
fn replace(cluster: &mut Cluster, machine: usize, newest: u32) -> Result<(), Violation> {
    cluster.ask_to_stop(machine);
    cluster.run_until("the node stops", PATIENCE, |c| c.state(machine) == MachineState::Down)?;
    cluster.set_newest_version(machine, newest);
    cluster.start(machine);
    cluster.run_until("it is up again", PATIENCE, |c| c.state(machine) == MachineState::Up)
}

/// Returns a node's cluster version, and the lowest apply version of its ranges.
fn versions(cluster: &Cluster, machine: usize) -> [u32; 2] {
    let Some(node) = cluster.node(machine) else { return [0; 2] };
    let hosted = node.registry().hosted();
    let behaviours =
        hosted.values().map(|h| h.range_config().map_or(0, |config| config.apply_version));
    [node.status().cluster_version, behaviours.min().unwrap_or(0)]
}

#[test]
fn releases_work_together_until_an_upgrade_is_finalized_and_the_older_one_stays_out_then() {
    play_on(OLDEST, |cluster| {
        let answers = Finalized::default();
        let is_written = Arc::new(Mutex::new(false));
        let told = answers.clone();
        let written = is_written.clone();
        let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
            Box::pin(finalize(process, told.clone()))
        });
        cluster.run_client("writer", PATIENCE, move |client| async move {
            for n in 0..200 {
                client.put("key", n.to_string()).await.expect("a write is carried out");
                sleep(Duration::from_millis(50)).await;
            }
            *written.lock() = true;
        });
        cluster.set_companion(&companion);
        let nodes = cluster.nodes();
        for machine in 0..nodes {
            assert!(answers.lock().iter().all(Result::is_err), "{:?}", answers.lock());
            cluster.run_until("its ranges are configured", PATIENCE, |cluster| {
                versions(cluster, machine) == [OLDEST; 2]
            })?;
            // The releases alternate while the upgrade cannot be finalized.
            let is_last = machine + 1 == nodes;
            let releases: &[u32] = if is_last { &[NEWEST] } else { &[NEWEST, OLDEST, NEWEST] };
            for newest in releases {
                replace(cluster, machine, *newest)?;
            }
            cluster.run_for(Duration::from_secs(2))?;
        }
        let is_in_the_way = |answer: &Result<u32, String>| {
            answer.as_ref().is_err_and(|problem| problem.contains("supports up to version 1"))
        };
        assert!(answers.lock().iter().any(is_in_the_way), "{:?}", answers.lock());
        cluster.run_until("every node and range is at the new version", PATIENCE, |cluster| {
            (0..nodes).all(|machine| versions(cluster, machine) == [NEWEST, APPLY_VERSION])
        })?;
        cluster.run_until("everything is written", PATIENCE, |_| *is_written.lock())?;
        cluster.ask_to_stop(0);
        cluster.run_until("the node stops", PATIENCE, |c| c.state(0) == MachineState::Down)?;
        let files = cluster.disk(0).files(Path::new("/")).expect("a disk that works");
        cluster.excuse(0, true);
        cluster.set_newest_version(0, OLDEST);
        cluster.start(0);
        let ended = |c: &Cluster| matches!(c.state(0), MachineState::Ended(_));
        cluster.run_until("the older release ends", PATIENCE, ended)?;
        let MachineState::Ended(reason) = cluster.state(0) else { unreachable!("it has ended") };
        let expected = format!(
            "this cluster is at version {NEWEST}, but this binary only supports up to version 1"
        );
        assert!(reason.contains(&expected), "{reason}");
        assert!(cluster.disk(0).files(Path::new("/")).expect("as before") == files);
        Ok(())
    });
}

/// Repeatedly asks a node to add a role, and then to finalize the upgrade.
async fn add_roles(Process { node, .. }: Process, answers: Arc<Mutex<Vec<Result<(), String>>>>) {
    for number in 0.. {
        let change = Some(v1::change_users_request::Change::AddRole(format!("role-{number}")));
        let request = v1::ChangeUsersRequest { change };
        let answer = node.gateway().change_users(&patient(), request).await;
        answers.lock().push(answer.map(drop).map_err(|error| error.to_string()));
        // Refused until all nodes run the newer release.
        let _ = node.gateway().change(&patient(), FinalizeUpgradeRequest::default()).await;
        sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn the_cluster_gets_users_once_all_programs_know_of_them() {
    // The last version without users.
    play_on(3, |cluster| {
        let answers = Arc::<Mutex<Vec<Result<(), String>>>>::default();
        let told = answers.clone();
        let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
            Box::pin(add_roles(process, told.clone()))
        });
        cluster.set_companion(&companion);
        for machine in 0..cluster.nodes() {
            assert!(answers.lock().iter().all(Result::is_err), "{:?}", answers.lock());
            replace(cluster, machine, NEWEST)?;
            cluster.run_for(Duration::from_secs(2))?;
        }
        let is_early = |answer: &Result<(), String>| {
            answer.as_ref().is_err_and(|problem| problem.contains("users need version 4"))
        };
        assert!(answers.lock().iter().any(is_early), "{:?}", answers.lock());
        let is_added = |_: &Cluster| answers.lock().iter().any(Result::is_ok);
        cluster.run_until("a role is added", PATIENCE, is_added)
    });
}

/// Asks a node again and again for what the oldest release does not know, and keeps the answers.
async fn ask_for_newer_features(Process { node, .. }: Process, answers: Arc<Mutex<Vec<String>>>) {
    let plain = || v1::AlterKeyspaceRequest { name: KEYSPACE.into(), ..<_>::default() };
    let limits = Some(v1::KeyspaceLimits { keys: Some(9), ..<_>::default() });
    loop {
        for request in [
            v1::AlterKeyspaceRequest { quota_bytes: Some(1 << 30), ..plain() },
            v1::AlterKeyspaceRequest { limits, ..plain() },
            v1::AlterKeyspaceRequest { replication_factor: Some(5), ..plain() },
        ] {
            let answer = node.gateway().change(&patient(), request).await;
            answers.lock().push(format!("{answer:?}"));
        }
        let drain = v1::DrainNodeRequest { node_id: 3, cancel: false };
        let answer = node.gateway().change(&patient(), drain).await;
        answers.lock().push(format!("{answer:?}"));
        sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn settings_that_an_older_release_would_lose_are_refused_during_an_upgrade() {
    play_on(OLDEST, |cluster| {
        let answers = Arc::<Mutex<Vec<String>>>::default();
        let told = answers.clone();
        let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
            Box::pin(ask_for_newer_features(process, told.clone()))
        });
        cluster.set_companion(&companion);
        replace(cluster, 0, NEWEST)?;
        let refusals = [
            "a quota requires",
            "rate limit requires",
            "factor cannot be changed",
            "nodes cannot be changed yet",
        ];
        cluster.run_until("each is refused", PATIENCE, |_| {
            refusals.iter().all(|refusal| answers.lock().iter().any(|text| text.contains(refusal)))
        })?;
        assert!(answers.lock().iter().all(|text| text.starts_with("Err")), "{:?}", answers.lock());
        Ok(())
    });
}

/// The answers of a node that is cut off from the leader.
#[derive(Default)]
struct Alone {
    is_cut_off: bool,
    /// The nodes whose replicas served follower reads and a watch that needs no leader.
    served_by: BTreeSet<NodeId>,
    /// The refusal of a linearizable read that another node forwarded, and whether it came late.
    refused: Option<(ErrorCode, bool)>,
    /// The result of a linearizable read.
    confirmed: Option<Result<NodeId, ApiError>>,
}

fn patient() -> CallContext {
    let deadline = Deadline::after(PATIENCE);
    CallContext { identity: Identity::system(), deadline, direct: false }
}

/// Reads through `node`; returns the node whose replica answered.
async fn read(node: &Node, level: ReadLevel) -> Result<NodeId, ApiError> {
    let read = ReadOptions { level, ..ReadOptions::default() };
    let get = Get { keyspace: KEYSPACE.into(), key: "k".into(), read, ..Get::default() };
    let answer = node.gateway().get(&patient(), get).await?;
    Ok(answer.header.node)
}

/// Has `node` serve a linearizable read as if another node had forwarded it; returns the refusal.
async fn forwarded(node: &Node) -> Option<ErrorCode> {
    let get = peer::ForwardGet { keys: vec!["k".into()] };
    let read = peer::ForwardRead {
        level: v1::ReadLevel::Linearizable.into(),
        query: Some(peer::forward_read::Query::Get(get)),
        ..peer::ForwardRead::default()
    };
    let request = peer::ForwardRequest {
        range_id: node.registry().hosted().last_key_value().map_or(0, |(range, _)| range.0),
        deadline_ms: 30_000,
        user: Identity::system().name().to_owned(),
        work: Some(peer::forward_request::Work::Read(read)),
        ..peer::ForwardRequest::default()
    };
    let answer = holdfast_gateway::ForwardHandler::forward(node.gateway(), request).await;
    answer.error.map(|error| error.code())
}

/// Reads from a node and watches it for half a minute, once it is cut off from the leader.
async fn use_alone(Process { node, .. }: Process, told: Arc<Mutex<Alone>>) {
    while !told.lock().is_cut_off {
        sleep(Duration::from_millis(10)).await;
    }
    let (asks, progress) = watch::channel(0);
    let keyspace = KEYSPACE.into();
    let progress = Some(progress);
    let request = Watch { keyspace, prefix: true, progress, ..Watch::default() };
    let mut items = node.gateway().watch(&patient(), request);
    for ask in 1..=30 {
        sleep(Duration::from_secs(1)).await;
        asks.send_replace(ask);
        let watched = match items.next().await {
            Some(Ok(WatchItem::Created { header, .. } | WatchItem::Progress { header, .. })) => {
                header.node
            }
            _ => NodeId(0),
        };
        let found = read(&node, ReadLevel::Follower).await.unwrap_or(NodeId(0));
        told.lock().served_by.extend([watched, found]);
    }
    let soon = Deadline::after(CALL_MAX);
    let refused = forwarded(&node).await.map(|code| (code, soon.has_passed()));
    told.lock().refused = refused;
    let confirmed = read(&node, ReadLevel::Linearizable).await;
    told.lock().confirmed = Some(confirmed);
}

/// Returns a machine's replica of the keyspace's only range.
fn replica(cluster: &Cluster, machine: usize) -> Option<Replica> {
    let hosted = cluster.node(machine)?.registry().hosted();
    hosted.last_key_value().map(|(_, hosted)| hosted.replica.clone())
}

/// Returns the machine whose node leads that range, if the last machine's node follows it and can
/// serve it. A node that was restarted remembers its leader, but may have to hear it first to know
/// that the configuration of a range that was just created is committed.
fn followed(cluster: &Cluster) -> Option<usize> {
    let last = cluster.nodes() - 1;
    let is_configured = |r: &Replica| r.reader().range_config().is_some();
    let follows = |r: Replica| r.is_led() && !r.is_leader() && is_configured(&r);
    let follows = replica(cluster, last).is_some_and(follows);
    let leads = |machine: &usize| replica(cluster, *machine).is_some_and(|r| r.is_leader());
    (0..last).find(leads).filter(|_| follows)
}

/// Restarts the last machine's node with `companion` beside it, and waits until it follows.
fn restart_last_beside(cluster: &mut Cluster, companion: &Companion) -> Result<(), Violation> {
    let last = cluster.nodes() - 1;
    cluster.set_companion(companion);
    cluster.kill(last);
    cluster.start(last);
    cluster.run_until("it follows", PATIENCE, |c| followed(c).is_some())
}

#[test]
fn a_voter_cut_off_from_its_leader_serves_follower_reads_and_plain_watches_itself() {
    play(|cluster| {
        let (told, last) = (Arc::<Mutex<Alone>>::default(), cluster.nodes() - 1);
        let answers = told.clone();
        let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
            Box::pin(use_alone(process, answers.clone()))
        });
        restart_last_beside(cluster, &companion)?;
        let leader = followed(cluster).expect("it was there a moment ago");
        // The third node hears both, and would become the leader if its disk were not full.
        crate::unfit::fill_disk(cluster, 1 - leader);
        cluster.set_link(last, leader, LinkState::Cut);
        cluster.run_until("it hears no leader", PATIENCE, |c| {
            replica(c, last).is_some_and(|r| r.replication_state() == ReplicationState::CutOff)
        })?;
        told.lock().is_cut_off = true;
        cluster.run_until("all is answered", 3 * PATIENCE, |_| told.lock().confirmed.is_some())?;
        let own = cluster.node(last).map(|node| NodeId(node.status().node_id));
        let told = told.lock();
        assert_eq!(told.served_by, BTreeSet::from_iter(own));
        assert_eq!(told.refused, Some((ErrorCode::NoQuorum, false)), "the caller asks another");
        assert!(matches!(told.confirmed, Some(Ok(_))), "{:?}", told.confirmed);
        Ok(())
    });
}

/// The answers of a node to a client that watches through it.
#[derive(Default)]
struct Followed {
    newest: Revision,
    /// Times it has cancelled a watch.
    ends: u32,
}

/// Begins a watch of a keyspace through a node; `from` 0: from now on.
fn begin_watch(node: &Node, keyspace: &str, from: Revision) -> ApiStream<WatchItem> {
    let keyspace = keyspace.into();
    let prefix = true;
    let needs_leader = true;
    let request = Watch { keyspace, prefix, from, needs_leader, ..Watch::default() };
    node.gateway().watch(&patient(), request)
}

/// Takes the answers of a watch until it ends.
async fn take(mut items: ApiStream<WatchItem>, told: &Mutex<Followed>) {
    while let Some(Ok(item)) = items.next().await {
        let mut told = told.lock();
        match item {
            WatchItem::Events { revisions, .. } => {
                let last = revisions.last().map(|events| events.revision);
                told.newest = last.unwrap_or_default().max(told.newest);
            }
            WatchItem::Canceled { .. } => told.ends += 1,
            _ => {}
        }
    }
}

/// Watches a keyspace through a node, again each time that ends.
async fn follow(Process { node, .. }: Process, keyspace: &str, told: Arc<Mutex<Followed>>) {
    loop {
        let from = Revision(told.lock().newest.0 + 1);
        take(begin_watch(&node, keyspace, from), &told).await;
        sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn a_watch_does_not_wait_for_the_disk_of_a_follower() {
    play(|cluster| {
        let (told, last) = (Arc::<Mutex<Followed>>::default(), cluster.nodes() - 1);
        let followed = told.clone();
        let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
            Box::pin(follow(process, KEYSPACE, followed.clone()))
        });
        restart_last_beside(cluster, &companion)?;
        cluster.run_for(Duration::from_secs(2))?;
        cluster.hang(last, 2 * PATIENCE);
        let written = Arc::<Mutex<Revision>>::default();
        let answer = written.clone();
        cluster.run_client("writer", PATIENCE, move |client| async move {
            // The leader sends a follower nothing new before it has stored what it was sent.
            for value in ["1", "2", "3"] {
                let put = client.keyspace(KEYSPACE).put("k", value).await;
                *answer.lock() = put.expect("the others are a majority").revision;
            }
        });
        cluster.run_for(Duration::from_secs(5))?;
        assert!(written.lock().0 > 0, "nothing is written");
        let is_told = |_: &Cluster| told.lock().newest >= *written.lock();
        cluster.run_until("the watch tells", PATIENCE, is_told)?;
        cluster.run_for(2 * PATIENCE)
    });
}

#[test]
fn a_watch_does_not_wait_for_a_disk_once_the_others_have_compacted_what_it_lacks() {
    play(|cluster| {
        let (told, last) = (Arc::<Mutex<Followed>>::default(), cluster.nodes() - 1);
        let followed = told.clone();
        let companion: Companion =
            Arc::new(move |Process { node, .. }| -> BoxFuture<'static, ()> {
                let followed = followed.clone();
                Box::pin(async move {
                    loop {
                        take(begin_watch(&node, KEYSPACE, Revision(0)), &followed).await;
                        sleep(Duration::from_millis(100)).await;
                    }
                })
            });
        restart_last_beside(cluster, &companion)?;
        let written = Arc::<Mutex<Revision>>::default();
        let answer = written.clone();
        cluster.run_client("writer", PATIENCE, move |client| async move {
            let altered = client.cluster().alter_keyspace(KEYSPACE, History::Revisions(5)).await;
            altered.expect("the keyspace is there");
            for n in 0..10_000 {
                let put = client.keyspace(KEYSPACE).put("k", n.to_string()).await;
                *answer.lock() = put.expect("two nodes are a majority").revision;
                sleep(Duration::from_millis(50)).await;
            }
        });
        let is_told = |_: &Cluster| told.lock().newest > Revision(0);
        cluster.run_until("the watch tells", PATIENCE, is_told)?;
        cluster.hang(last, 4 * PATIENCE);
        cluster.run_for(PATIENCE / 2)?;
        let newest = *written.lock();
        let is_told = |_: &Cluster| told.lock().newest >= newest;
        cluster.run_until("the watch tells of what is written now", ANSWER_MAX, is_told)
    });
}

/// A watch that begins now, at the node that a test chooses.
#[derive(Default)]
struct Elsewhere {
    /// The node that is to serve it.
    by: Option<NodeId>,
    is_open: bool,
    /// The first revision that it told of.
    first: Option<Revision>,
}

/// Begins watches through a node until the chosen one serves them, and follows those.
async fn follow_elsewhere(Process { node, .. }: Process, told: Arc<Mutex<Elsewhere>>) {
    loop {
        sleep(Duration::from_millis(10)).await;
        let request = Watch { keyspace: KEYSPACE.into(), prefix: true, ..Watch::default() };
        let mut items = node.gateway().watch(&patient(), request);
        let Some(Ok(WatchItem::Created { header, .. })) = items.next().await else { continue };
        if told.lock().by != Some(header.node) {
            continue;
        }
        told.lock().is_open = true;
        while let Some(Ok(item)) = items.next().await {
            if let WatchItem::Events { revisions, .. } = item {
                let first = revisions.first().map(|events| events.revision);
                let mut told = told.lock();
                told.first = told.first.or(first);
            }
        }
    }
}

#[test]
fn a_watch_from_now_on_at_a_node_that_lags_tells_nothing_that_was_shown_before() {
    play(|cluster| {
        let (told, last) = (Arc::<Mutex<Elsewhere>>::default(), cluster.nodes() - 1);
        let followed_by = told.clone();
        let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
            Box::pin(follow_elsewhere(process, followed_by.clone()))
        });
        restart_last_beside(cluster, &companion)?;
        let leader = followed(cluster).expect("it was there a moment ago");
        let other = (0..last).find(|machine| *machine != leader).expect("there are three nodes");
        cluster.run_client("writer", CALL_MAX, move |client| async move {
            for n in 0..10_000 {
                // Without a majority, no write succeeds.
                let _ = client.keyspace(KEYSPACE).put("k", n.to_string()).await;
                sleep(Duration::from_millis(50)).await;
            }
        });
        let applied = |c: &Cluster, machine| {
            replica(c, machine).map_or(Revision(0), |replica| replica.reader().point().revision)
        };
        cluster.set_link(leader, other, LinkState::Cut);
        cluster.run_until("one follower lags behind the other", PATIENCE, |c| {
            applied(c, last).0 > applied(c, other).0 + 5
        })?;
        cluster.hang(last, 8 * PATIENCE);
        cluster.run_until("the other one waits for its disk", PATIENCE, |c| {
            replica(c, last).is_some_and(|replica| replica.waits_for_disk())
        })?;
        let shown = applied(cluster, last);
        told.lock().by = cluster.node(other).map(|node| NodeId(node.status().node_id));
        cluster.run_until("the watch begins", PATIENCE, |_| told.lock().is_open)?;
        cluster.set_link(leader, other, LinkState::Up);
        cluster.run_until("the watch tells", 2 * PATIENCE, |_| told.lock().first.is_some())?;
        let first = told.lock().first;
        assert!(first > Some(shown), "{first:?} was shown before {shown:?}");
        Ok(())
    });
}

#[test]
fn a_watch_does_not_wait_for_the_disk_of_a_node_that_led_its_range() {
    play(|cluster| {
        let (told, last) = (Arc::<Mutex<Followed>>::default(), cluster.nodes() - 1);
        let followed = told.clone();
        let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
            Box::pin(follow(process, KEYSPACE, followed.clone()))
        });
        restart_last_beside(cluster, &companion)?;
        let node = cluster.node(last).expect("it is up");
        let to = Some(NodeId(node.status().node_id));
        let range = hosted(&node).expect("it has a replica").group.range;
        drop(node);
        let written = Arc::<Mutex<Revision>>::default();
        let answer = written.clone();
        cluster.run_client("writer", PATIENCE, move |client| async move {
            while client.cluster().transfer_leader(range, to).await.is_err() {
                sleep(Duration::from_millis(100)).await;
            }
            for n in 0..10_000 {
                // Not every write succeeds while the disk of the leader hangs.
                if let Ok(put) = client.keyspace(KEYSPACE).put("k", n.to_string()).await {
                    *answer.lock() = put.revision;
                }
                sleep(Duration::from_millis(50)).await;
            }
        });
        let last_replica = |c: &Cluster| replica(c, last);
        cluster.run_until("it leads", PATIENCE, |c| {
            last_replica(c).is_some_and(|replica| replica.is_leader())
        })?;
        // Before that, the watch may still read history, for which it needs the disk.
        cluster.run_until("the watch tells", PATIENCE, |_| told.lock().newest > Revision(0))?;
        cluster.hang(last, 8 * PATIENCE);
        // It cannot save its vote for the next leader.
        cluster.run_until("it is deposed", PATIENCE, |c| {
            last_replica(c).is_some_and(|replica| replica.waits_for_disk())
        })?;
        let before = Revision::max(*written.lock(), told.lock().newest);
        cluster.run_until("the watch tells of the next leader's writes", PATIENCE, |_| {
            told.lock().newest > before
        })?;
        // Now no other node can go on with the watch, which needs a leader.
        (0..last).for_each(|other| cluster.set_link(other, last, LinkState::Cut));
        let before = told.lock().ends;
        cluster.run_until("the watch ends", 2 * PATIENCE, |_| told.lock().ends > before)
    });
}

/// The late keyspace, and the node that is to watch it.
#[derive(Default)]
struct Late {
    is_written: bool,
    /// The name of the machine whose node is to watch it.
    at: String,
    /// Whether that node has read from it, and so knows of its range.
    is_read: bool,
    /// Whether that node also opens its watch then, from now on, before it is to take events.
    is_early: bool,
    /// Whether the watch is to begin.
    is_due: bool,
    followed: Arc<Mutex<Followed>>,
}

/// Watches the late keyspace once the node is told to, from its beginning unless that was early.
async fn follow_late(process: Process, late: Arc<Mutex<Late>>) {
    while late.lock().at != process.name {
        sleep(Duration::from_millis(10)).await;
    }
    ask(process.clone(), Arc::default()).await;
    let is_early = late.lock().is_early;
    let mut early = is_early.then(|| begin_watch(&process.node, LATE, Revision(0)));
    if let Some(items) = &mut early {
        assert!(matches!(items.next().await, Some(Ok(WatchItem::Created { .. }))));
    }
    late.lock().is_read = true;
    while !late.lock().is_due {
        sleep(Duration::from_millis(10)).await;
    }
    let followed = late.lock().followed.clone();
    if let Some(items) = early {
        take(items, &followed).await;
    }
    follow(process, LATE, followed).await;
}

/// Restarts all nodes, so that any of them can be told to watch the late keyspace. Then has clients
/// create it and write to it.
fn begin_late(cluster: &mut Cluster) -> Result<Arc<Mutex<Late>>, Violation> {
    let late = Arc::<Mutex<Late>>::default();
    let watched = late.clone();
    let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
        Box::pin(follow_late(process, watched.clone()))
    });
    cluster.set_companion(&companion);
    for machine in 0..cluster.nodes() {
        replace(cluster, machine, NEWEST)?;
    }
    cluster.run_client("creator", PATIENCE, |client| async move {
        let options = KeyspaceOptions { ranges: 1, ..KeyspaceOptions::default() };
        // The node that it asks may soon be cut off, and not learn that the keyspace is there.
        let _ = client.cluster().create_keyspace_with(LATE, options).await;
    });
    let written = late.clone();
    cluster.run_client("writer", PATIENCE, move |client| async move {
        for n in 0..10_000 {
            // At first there is nothing to write to.
            let put = client.keyspace(LATE).put("k", n.to_string()).await;
            written.lock().is_written |= put.is_ok();
            sleep(Duration::from_millis(50)).await;
        }
    });
    Ok(late)
}

/// Returns a machine's replica of the late keyspace.
fn late_replica(cluster: &Cluster, machine: usize) -> Option<Replica> {
    cluster.replica(machine, LATE).map(|hosted| hosted.replica.clone())
}

/// Returns the machine whose node leads the range of the late keyspace.
fn late_leader(cluster: &Cluster) -> Option<usize> {
    (0..cluster.nodes()).find(|m| late_replica(cluster, *m).is_some_and(|r| r.is_leader()))
}

/// Returns a machine whose node follows that leader, and does not know the range's configuration.
fn unconfigured(cluster: &Cluster) -> Option<usize> {
    let leader = late_leader(cluster)?;
    let lacks = |replica: Replica| {
        let is_voter = replica.replication_state() == ReplicationState::Current;
        is_voter && replica.is_led() && replica.reader().range_config().is_none()
    };
    // The keyspace is not created if the leaders of its range and of range 0 are cut off from each
    // other.
    let mut others = (0..cluster.nodes()).filter(|m| *m != leader && !leads_system(cluster, *m));
    others.find(|machine| late_replica(cluster, *machine).is_some_and(lacks))
}

#[test]
fn a_watch_does_not_wait_for_a_replica_that_does_not_know_its_configuration() {
    // Not every schedule has a moment at which a follower lacks the configuration.
    assert!((1..=8).any(watch_at_an_unconfigured_replica), "no schedule has such a replica");
}

/// Returns false if the schedule of `seed` has no such replica.
fn watch_at_an_unconfigured_replica(seed: u64) -> bool {
    let is_found = Arc::new(Mutex::new(false));
    let found = is_found.clone();
    play_seed(seed, NEWEST, move |cluster| {
        let late = begin_late(cluster)?;
        let is_decided = |c: &Cluster| unconfigured(c).is_some() || late.lock().is_written;
        cluster.run_until("the keyspace is created", PATIENCE, is_decided)?;
        let Some(machine) = unconfigured(cluster) else { return Ok(()) };
        *found.lock() = true;
        let leader = late_leader(cluster).expect("so was its leader");
        // Nor does anything arrive that is on its way.
        cluster.set_link(machine, leader, LinkState::Held);
        cluster.run_until("it hears no leader", PATIENCE, |c| {
            late_replica(c, machine)
                .is_some_and(|r| r.replication_state() == ReplicationState::CutOff)
        })?;
        cluster.run_until("the others serve", PATIENCE, |_| late.lock().is_written)?;
        late.lock().is_due = true;
        late.lock().at = format!("n{}", machine + 1);
        cluster.run_until("it serves reads", PATIENCE, |_| late.lock().is_read)?;
        let followed = late.lock().followed.clone();
        let is_told = |_: &Cluster| followed.lock().newest > Revision(0);
        cluster.run_until("the watch tells", ANSWER_MAX, is_told)
    });
    *is_found.lock()
}

/// Has the leader of the late keyspace watch it, and its disk hang as soon as the watch is due.
fn watch_beside_a_disk_that_hangs(cluster: &mut Cluster, is_early: bool) -> Result<(), Violation> {
    let late = begin_late(cluster)?;
    cluster.run_until("there is history", PATIENCE, |_| late.lock().is_written)?;
    cluster.run_until("it has a leader", PATIENCE, |c| late_leader(c).is_some())?;
    let leader = late_leader(cluster).expect("it was there a moment ago");
    late.lock().is_early = is_early;
    late.lock().at = format!("n{}", leader + 1);
    cluster.run_until("it serves reads", PATIENCE, |_| late.lock().is_read)?;
    if is_early {
        // Changes written now are history by the time that the watch takes them.
        cluster.run_for(Duration::from_secs(1))?;
    }
    cluster.hang(leader, 4 * PATIENCE);
    late.lock().is_due = true;
    let followed = late.lock().followed.clone();
    let is_told = |_: &Cluster| followed.lock().newest > Revision(0);
    cluster.run_until("the watch tells", ANSWER_MAX, is_told)
}

#[test]
fn a_watch_does_not_wait_for_history_on_a_disk_that_hangs() {
    play(|cluster| watch_beside_a_disk_that_hangs(cluster, false));
}

#[test]
fn a_watch_that_was_open_before_a_disk_hung_does_not_wait_for_history_on_it() {
    play(|cluster| watch_beside_a_disk_that_hangs(cluster, true));
}

/// The findings of the leaders of a range about its replicas.
type Checked = Arc<Mutex<Vec<v1::CheckResult>>>;

/// Returns a node's replica of the keyspace's only range.
pub fn hosted(node: &Node) -> Option<Arc<HostedReplica>> {
    let hosted = node.registry().hosted();
    hosted.values().find(|hosted| hosted.descriptor.keyspace == KEYSPACE).cloned()
}

/// Returns the value of the gauge `holdfast_{name}` of a machine's node.
pub fn gauge(cluster: &Cluster, machine: usize, name: &str) -> u64 {
    let page = cluster.node(machine).expect("it is up").metrics().render().expect("it renders");
    let prefix = format!("holdfast_{name} ");
    let value = page.lines().find_map(|line| line.strip_prefix(&prefix));
    value.expect("the gauge exists").parse().expect("it is a whole number")
}

/// Compares the replicas of that range again and again, while this node leads it.
async fn compare(Process { node, .. }: Process, results: Checked) {
    loop {
        sleep(Duration::from_millis(500)).await;
        let Some(range_id) = hosted(&node).map(|hosted| hosted.group.range.0) else { continue };
        let mut answers = node.gateway().check(&patient(), v1::CheckRequest { range_id });
        while let Some(Ok(answer)) = answers.next().await {
            results.lock().extend(answer.result);
        }
    }
}

/// Changes the value of a key in a machine's replica behind the back of its node.
fn tamper(cluster: &Cluster, machine: usize, key: &'static str) {
    let hosted = hosted(&cluster.node(machine).expect("it is up")).expect("it has a replica");
    let engine = &hosted.engine;
    let point = hosted.engine.read_point();
    let record = engine.get(Family::Data, key.as_bytes(), point).expect("a disk that works");
    let record = record.expect("the key was written");
    // A key has each version once, so this one joins the latest write, which was to another key.
    engine.seal();
    let value = [&record.value[..], b"!"].concat();
    let mut batch = Batch::new();
    batch.put(Family::Data, key.into(), point.revision.0, 1, value.into());
    engine.write(batch, point, 0).expect("the engine works");
}

#[test]
fn a_replica_whose_content_differs_is_found_and_replaced_while_the_range_is_written() {
    play(|cluster| {
        let results = Checked::default();
        let found = results.clone();
        let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
            Box::pin(compare(process, found.clone()))
        });
        cluster.set_companion(&companion);
        for machine in 0..cluster.nodes() {
            replace(cluster, machine, NEWEST)?;
        }
        cluster.run_client("writer", PATIENCE, |client| async move {
            let keyspace = client.keyspace(KEYSPACE);
            keyspace.put("steady", "as it was").await.expect("a write is carried out");
            for n in 0..10_000 {
                // Not every write succeeds while the members change.
                let _ = keyspace.put("busy", n.to_string()).await;
                sleep(Duration::from_millis(50)).await;
            }
        });
        // Leaderships have settled by then.
        cluster.run_for(PATIENCE)?;
        results.lock().clear();
        let is_equal = |result: &v1::CheckResult| {
            result.replicas == 3 && result.differences.is_empty() && result.obstacle.is_empty()
        };
        let are_equal = |_: &Cluster| results.lock().last().is_some_and(is_equal);
        cluster.run_until("the replicas are equal", PATIENCE, are_equal)?;
        assert!(results.lock().iter().all(is_equal), "{:?}", results.lock());

        cluster.run_until("the last node follows", PATIENCE, |c| followed(c).is_some())?;
        let last = cluster.nodes() - 1;
        let id = |c: &Cluster| Some(hosted(c.node(last)?.as_ref())?.group.replica);
        let altered = id(cluster);
        let divergent =
            |c: &Cluster| (0..c.nodes()).map(|m| gauge(c, m, "divergent_ranges")).sum::<u64>();
        assert_eq!(divergent(cluster), 0);
        tamper(cluster, last, "steady");
        cluster.run_until("a node reports the difference", PATIENCE, |c| {
            let nodes = (0..c.nodes()).filter_map(|machine| c.node(machine));
            nodes.flat_map(|node| node.problems()).any(|problem| problem.contains(" differs"))
        })?;
        assert_eq!(divergent(cluster), 1);
        cluster.run_until("it is being replaced", PATIENCE, |_| {
            let results = results.lock();
            results.iter().any(|result| result.consequence.contains("is being replaced"))
        })?;
        let difference = results.lock().iter().find_map(|r| r.differences.first().cloned());
        let difference = difference.expect("it was named");
        assert_eq!(Some(difference.replica_id), altered.map(|replica| replica.0));
        assert!(difference.parts[0].starts_with("keys in ["), "{difference:?}");
        results.lock().clear();
        cluster.run_until("its successor is equal", 20 * PATIENCE, |c| {
            are_equal(c) && id(c).is_some() && id(c) != altered
        })?;
        assert_eq!(divergent(cluster), 0);
        Ok(())
    });
}
