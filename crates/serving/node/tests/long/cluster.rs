//! Clusters of three nodes: whichever node is asked, the right one answers.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::poll_immediate;
use holdfast_env::Clock;
use holdfast_journal::GroupId;
use holdfast_model::{Compaction, RangeId, ReplicaId};
use holdfast_node::registry::RegistryError;
use holdfast_replica::Role;
use holdfast_runtime::{sleep, timeout};
use holdfast_testnode::eventually;
use holdfast_wire::system::v1::ReplicaDescriptor;
use holdfast_wire::v1::{
    self, ErrorCode, cluster_client::ClusterClient, lock_client::LockClient, watch_request,
};
use tokio_stream::StreamExt;
use tonic::Code;

use super::checks::check;
use super::harness::{Running, get, level, put, refused};

/// The right to run a cluster. It is a bound socket, so that it also excludes other processes.
pub type Turn = std::net::UdpSocket;

/// Waits until no other cluster runs: three nodes of ten ranges are enough for a small machine.
async fn take_turn() -> Turn {
    for _ in 0..12_000 {
        if let Ok(turn) = Turn::bind("127.45.0.1:17400") {
            return turn;
        }
        sleep(Duration::from_millis(50)).await;
    }
    panic!("UDP port 17400 has been in use for ten minutes");
}

pub async fn three() -> (Turn, Vec<Running>) {
    cluster_of(3).await
}

pub async fn cluster_of(count: usize) -> (Turn, Vec<Running>) {
    let turn = take_turn().await;
    let mut nodes = Vec::new();
    for _ in 0..count {
        nodes.push(Running::empty().await);
    }
    found(&nodes).await;
    (turn, nodes)
}

/// Starts a node with two reactors for each of `clocks`.
pub async fn cluster_on(clocks: impl IntoIterator<Item = Arc<dyn Clock>>) -> (Turn, Vec<Running>) {
    let turn = take_turn().await;
    let mut nodes = Vec::new();
    for clock in clocks {
        nodes.push(Running::on_clock(clock).await);
    }
    found(&nodes).await;
    (turn, nodes)
}

/// Starts three nodes with short logs and slow snapshots: a returning node catches up slowly.
pub async fn three_forgetful() -> (Turn, Vec<Running>) {
    let turn = take_turn().await;
    let mut nodes = Vec::new();
    for _ in 0..3 {
        nodes.push(Running::forgetful().await);
    }
    found(&nodes).await;
    (turn, nodes)
}

/// Starts three nodes, the last of which considers its disk full.
pub async fn cluster_with_full_disk() -> (Turn, Vec<Running>) {
    let turn = take_turn().await;
    let nodes = vec![Running::empty().await, Running::empty().await, Running::full().await];
    found(&nodes).await;
    (turn, nodes)
}

/// Makes `nodes` a cluster.
async fn found(nodes: &[Running]) {
    let peer_addresses = nodes.iter().map(Running::peer_address).collect();
    let mut cluster = ClusterClient::new(nodes[0].channel().await);
    let init = v1::InitRequest { peer_addresses, replication_factor: 3, splits: 0 };
    let mut request = tonic::Request::new(init);
    request.set_timeout(Duration::from_secs(60));
    assert_eq!(cluster.init(request).await.unwrap().into_inner().nodes.len(), nodes.len());
    for node in nodes {
        node.ready().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_full_disk_leads_nothing_and_the_others_serve_everything() {
    let (_turn, nodes) = cluster_with_full_disk().await;
    let status = |node: &Running| node.node.status();
    let full = &nodes[2];
    // The founding gave it ranges to lead.
    eventually("the full node leads nothing", || async {
        status(full).replicas.iter().all(|replica| replica.role != "leader")
    })
    .await;
    for index in 0..24 {
        full.kv().await.put(put(format!("key-{index}"), "x")).await.unwrap();
    }
    let mut cluster = ClusterClient::new(full.channel().await);
    let name = "roomy".to_owned();
    let create = v1::CreateKeyspaceRequest { name, ranges: 4, ..Default::default() };
    cluster.create_keyspace(create).await.unwrap();
    let to_node_id = status(full).node_id;
    let transfer = v1::TransferLeaderRequest { range_id: 1, to_node_id };
    let error = cluster.transfer_leader(transfer).await.unwrap_err();
    refused(&error, Code::FailedPrecondition, ErrorCode::FailedPrecondition);
    assert!(error.message().contains("is low on disk space"), "{error:?}");
    let problems = status(full).problems;
    assert!(problems.iter().any(|problem| problem.starts_with("disk full (")), "{problems:?}");
    let is_well = || async { status(&nodes[0]).problems.is_empty() };
    eventually("others have no problem", is_well).await;
    // A check keeps files from being deleted: the full node does not even begin to hold any.
    let held = || {
        let stats = full.node.registry().hosted()[&RangeId(1)].engine.stats();
        stats.flushes + stats.sealed_memtables
    };
    let before = held();
    eventually("the replicas on the others are compared", || async {
        let result = check(&nodes, RangeId(1)).await.unwrap_or_default();
        result.replicas == 2 && result.obstacle.contains("too little free disk space")
    })
    .await;
    assert_eq!(held(), before);
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_founder_founds_no_second_cluster_beside_its_own() {
    let _turn = take_turn().await;
    let mut nodes = Running::seeded(3).await;
    let all: Vec<_> = nodes.iter().map(Running::peer_address).collect();
    let found = async |node: &Running, peer_addresses: &[String]| {
        let peer_addresses = peer_addresses.to_vec();
        let init = v1::InitRequest { peer_addresses, replication_factor: 3, splits: 0 };
        let mut request = tonic::Request::new(init);
        request.set_timeout(Duration::from_secs(60));
        ClusterClient::new(node.channel().await).init(request).await
    };
    found(&nodes[0], &all).await.unwrap();
    for node in &nodes {
        node.ready().await;
    }
    nodes[1].kv().await.put(put("k", "v")).await.unwrap();
    let founder = nodes.remove(0).wiped().await;
    // Refused with all nodes named or only this one: its data is lost, and others know it.
    for addresses in [&all[..], &all[..1]] {
        let error = found(&founder, addresses).await.unwrap_err();
        refused(&error, Code::FailedPrecondition, ErrorCode::FailedPrecondition);
    }
    assert_ne!(founder.node.status().node_id, 1, "it may have joined as a new node");
    assert!(nodes[1].kv().await.get(get("k")).await.unwrap().into_inner().found);
    founder.stop().await;
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_serves_every_key_at_every_level() {
    let (_turn, nodes) = three().await;
    let mut leaders = BTreeSet::new();
    for index in 0..24 {
        let (writer, reader) = (&nodes[index % 3], &nodes[(index + 1) % 3]);
        let key = format!("key-{index}");
        let written = writer.kv().await.put(put(key.clone(), "x")).await.unwrap().into_inner();
        leaders.insert(written.header.unwrap().leader_node_id);
        let mut kv = reader.kv().await;
        for read_level in [v1::ReadLevel::Linearizable, v1::ReadLevel::Lease] {
            let request = v1::GetRequest { read: level(read_level), ..get(key.clone()) };
            let found = kv.get(request).await.unwrap().into_inner();
            assert_eq!(found.entry.unwrap().revision, written.revision, "{read_level:?}");
        }
        let point = v1::ReadPoint { revision: written.revision, ..Default::default() };
        let read = v1::ReadOptions {
            level: v1::ReadLevel::Follower.into(),
            min_points: vec![point],
            ..Default::default()
        };
        let request = v1::GetRequest { read: Some(read), ..get(key) };
        let found = kv.get(request).await.unwrap().into_inner();
        assert_eq!(found.entry.unwrap().revision, written.revision);
        assert!(found.staleness.is_some());
    }
    assert!(leaders.len() > 1, "leaders: {leaders:?}");
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_direct_write_to_a_follower_is_refused_with_the_way_to_the_leader() {
    let (_turn, nodes) = three().await;
    // A routed put is retried until the range has its span; a direct one is not.
    nodes[0].kv().await.put(put("k", "x")).await.unwrap();
    let direct = v1::PutRequest { direct: true, ..put("k", "x") };
    let (mut done, mut hints) = (0, Vec::new());
    for node in &nodes {
        match node.kv().await.put(direct.clone()).await {
            Ok(_) => done += 1,
            Err(error) => {
                let info = refused(&error, Code::Unavailable, ErrorCode::NotLeader);
                assert!(info.retryable && !info.outcome_unknown);
                hints.push((info.leader_node_id, info.leader_address));
            }
        }
    }
    assert_eq!((done, hints.len()), (1, 2));
    assert_eq!(hints[0], hints[1]);
    let leader = nodes.iter().find(|node| node.node.client_address().to_string() == hints[0].1);
    leader.unwrap().kv().await.put(direct).await.unwrap();
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_waited_for_through_a_node_that_does_not_lead_it() {
    let (_turn, nodes) = three().await;
    let acquire = |owner: u8, wait| v1::LockAcquireRequest {
        name: "l".into(),
        owner: vec![owner; 16].into(),
        ttl_ms: 60_000,
        wait,
        ..Default::default()
    };
    let mut holder = LockClient::new(nodes[0].channel().await);
    let first = holder.acquire(acquire(1, false)).await.unwrap().into_inner();
    assert!(first.acquired);
    let mut waiting = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        let mut lock = LockClient::new(node.channel().await);
        let request = acquire(index as u8 + 2, true);
        waiting.push(holdfast_runtime::spawn(async move { lock.acquire(request).await }));
    }
    let inspect = v1::LockInspectRequest { name: "l".into(), ..Default::default() };
    let inspected = holder.clone();
    eventually("all three wait", || {
        let (mut lock, inspect) = (inspected.clone(), inspect.clone());
        async move { lock.inspect(inspect).await.unwrap().into_inner().state.unwrap().waiters == 3 }
    })
    .await;
    let mut held = (1, first.fencing_token);
    for _ in 0..3 {
        let release = v1::LockReleaseRequest {
            name: "l".into(),
            owner: vec![held.0; 16].into(),
            fencing_token: held.1,
            ..Default::default()
        };
        assert!(holder.release(release).await.unwrap().into_inner().released);
        let inspect = v1::LockInspectRequest { name: "l".into(), ..Default::default() };
        let state = holder.inspect(inspect).await.unwrap().into_inner().state.unwrap();
        assert!(state.held && state.fencing_token > held.1);
        held = (state.owner[0], state.fencing_token);
    }
    for granted in waiting {
        assert!(granted.await.unwrap().unwrap().into_inner().acquired);
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_go_on_through_the_other_nodes_after_a_leader_has_gone() {
    let (_turn, mut nodes) = three().await;
    let gone = nodes.remove(2);
    gone.stop().await;
    for index in 0..32 {
        let key = format!("key-{index}");
        let mut kv = nodes[index % 2].kv().await;
        let mut request = tonic::Request::new(put(key.clone(), "x"));
        request.set_timeout(Duration::from_secs(60));
        kv.put(request).await.unwrap();
        let mut other = nodes[(index + 1) % 2].kv().await;
        assert!(other.get(get(key)).await.unwrap().into_inner().found);
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_that_a_node_does_not_host_are_read_scanned_and_watched_through_it() {
    let (_turn, nodes) = three().await;
    let mut cluster = ClusterClient::new(nodes[0].channel().await);
    let create = v1::CreateKeyspaceRequest {
        name: "thin".into(),
        ranges: 4,
        replication_factor: 1,
        ..Default::default()
    };
    let mut request = tonic::Request::new(create);
    request.set_timeout(Duration::from_secs(60));
    cluster.create_keyspace(request).await.unwrap();
    for node in &nodes {
        let known = || async { node.node.map().load().keyspaces.contains_key("thin") };
        eventually("the node knows the keyspace", known).await;
    }
    let thin = || "thin".to_owned();
    let mut watches = Vec::new();
    for node in &nodes {
        let create =
            v1::WatchCreate { watch_id: 1, keyspace: thin(), prefix: true, ..Default::default() };
        let asked = v1::WatchRequest { request: Some(watch_request::Request::Create(create)) };
        // The stream stays open: the watch lives as long as it does.
        let requests = tokio_stream::iter([asked]).chain(tokio_stream::pending());
        let mut answers = node.kv().await.watch(requests).await.unwrap().into_inner();
        assert!(answers.message().await.unwrap().unwrap().created);
        watches.push(answers);
    }
    let keys: BTreeSet<Bytes> = (0..40).map(|index| format!("key-{index:02}").into()).collect();
    for (index, key) in keys.iter().enumerate() {
        let request = v1::PutRequest { keyspace: thin(), ..put(key.clone(), "x") };
        nodes[index % 3].kv().await.put(request).await.unwrap();
    }
    for (node, answers) in nodes.iter().zip(&mut watches) {
        let mut kv = node.kv().await;
        for key in &keys {
            let request = v1::GetRequest { keyspace: thin(), ..get(key.clone()) };
            assert!(kv.get(request).await.unwrap().into_inner().found);
        }
        let scan = v1::ScanRequest { keyspace: thin(), page_keys: 9, ..Default::default() };
        let mut pages = kv.scan(scan).await.unwrap().into_inner();
        let mut scanned = Vec::new();
        while let Some(page) = pages.message().await.unwrap() {
            scanned.extend(page.entries.into_iter().map(|entry| entry.key));
        }
        assert!(scanned.iter().eq(&keys));
        let mut seen = BTreeSet::new();
        while seen.len() < keys.len() {
            let answer = timeout(Duration::from_secs(30), answers.message()).await;
            let answer = answer.expect("events come").unwrap().unwrap();
            assert!(!answer.canceled, "{answer:?}");
            for event in answer.events {
                assert!(seen.insert(event.entry.unwrap().key), "an event came twice");
            }
        }
        assert_eq!(seen, keys);
    }
    drop(watches);
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_of_a_tiered_keyspace_are_tiered_and_still_are_after_a_restart() {
    let mut node = Running::single().await;
    let tiered = |node: &Running| {
        let page = node.node.metrics().render().unwrap();
        let line = page.lines().find(|line| line.starts_with("holdfast_tiered_replicas"));
        line.unwrap().rsplit(' ').next().unwrap().to_owned()
    };
    assert_eq!(tiered(&node), "0");
    let create = |name: &str, compaction: i32| v1::CreateKeyspaceRequest {
        name: name.into(),
        ranges: 2,
        compaction,
        ..Default::default()
    };
    let mut cluster = ClusterClient::new(node.channel().await);
    let request = create("runs", v1::Compaction::Tiered.into());
    let created = cluster.create_keyspace(request).await.unwrap().into_inner().keyspace.unwrap();
    assert_eq!(created.compaction(), v1::Compaction::Tiered);
    cluster.create_keyspace(create("levels", 0)).await.unwrap();
    let status = cluster.create_keyspace(create("other", 7)).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    assert_eq!(tiered(&node), "2");
    node = node.restarted().await;
    assert_eq!(tiered(&node), "2");
    let keyspaces = node.node.map().load().keyspaces.clone();
    assert_eq!(keyspaces["runs"].compaction, Compaction::Tiered);
    assert_eq!(keyspaces["levels"].compaction, Compaction::Leveled);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_missed_the_creation_of_a_keyspace_does_not_deny_it() {
    let (_turn, mut nodes) = three().await;
    let absent = nodes.pop().unwrap().stopped().await;
    let create = v1::CreateKeyspaceRequest { name: "new".into(), ..Default::default() };
    ClusterClient::new(nodes[0].channel().await).create_keyspace(create).await.unwrap();
    let mut others = Vec::new();
    for node in nodes {
        others.push(node.stopped().await);
    }
    let back = absent.start(false).await;
    let asked = |time: Duration| {
        let mut request =
            tonic::Request::new(v1::PutRequest { keyspace: "new".into(), ..put("k", "x") });
        request.set_timeout(time);
        request
    };
    let mut kv = back.kv().await;
    // Alone it cannot know whether the keyspace exists.
    let error = kv.put(asked(Duration::from_secs(1))).await.unwrap_err();
    let info = holdfast_wire::error_info(&error).unwrap();
    assert!(info.retryable && info.code() != ErrorCode::UnknownKeyspace, "{info:?}");
    let mut nodes = vec![back];
    for other in others {
        nodes.push(other.start(false).await);
    }
    // It asks by itself, as soon as another node can be reached.
    eventually("the keyspace is served", || {
        let mut kv = kv.clone();
        async move {
            let answer = kv.put(asked(Duration::from_secs(10))).await;
            let info = answer.as_ref().err().map(|e| holdfast_wire::error_info(e).unwrap());
            assert!(info.as_ref().is_none_or(|info| info.retryable), "{info:?}");
            answer.is_ok()
        }
    })
    .await;
    for node in nodes {
        node.stop().await;
    }
}

/// Describes a replica that this node is to found, of a range that range 0 does not know.
fn unknown_replica(node: &Running, number: u64) -> ReplicaDescriptor {
    let hosted = node.node.registry().hosted();
    let mut descriptor = hosted.values().last().unwrap().descriptor.clone();
    let range = descriptor.range.as_mut().unwrap();
    (range.id, range.replicas[0].id) = (1_000 + number, 1_000 + number);
    ReplicaDescriptor { replica_id: 1_000 + number, founder: true, ..descriptor }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_creation_whose_caller_gives_up_at_any_moment_leaves_a_replica_that_is_found_again() {
    let node = Running::single().await;
    let registry = node.node.registry();
    // Waits of a millisecond, two, four and so on, until one is long enough.
    for number in 0.. {
        let descriptor = unknown_replica(&node, number);
        let creating = registry.create(vec![descriptor.clone()]);
        let patience = Duration::from_millis(1 << number);
        let was_in_time = timeout(patience, creating).await.is_ok();
        registry.create(vec![descriptor]).await.unwrap();
        eventually("the replica leads", || async {
            let replica = registry.replica(RangeId(1_000 + number)).unwrap();
            replica.leader().role == Role::Leader
        })
        .await;
        if was_in_time {
            break;
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_creation_that_failed_half_way_is_completed_by_the_next_one() {
    let node = Running::single().await;
    let registry = node.node.registry();
    let (descriptor, other) = (unknown_replica(&node, 0), unknown_replica(&node, 1));
    // The journal takes the replica in, but a file is where its directory should be.
    let place = Path::new(&node.node.config().node.data_dir).join("ranges/1000-1000");
    std::fs::write(&place, "in the way").unwrap();
    let error = registry.create(vec![descriptor.clone(), other]).await.unwrap_err();
    assert!(matches!(error, RegistryError::Io(_)), "{error}");
    assert!(registry.replica(RangeId(1_001)).is_some(), "the other one was created to its end");
    std::fs::remove_file(&place).unwrap();
    registry.create(vec![descriptor]).await.unwrap();
    assert!(registry.replica(RangeId(1_000)).is_some());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newcomer_that_waits_for_its_turn_is_no_problem_of_its_node() {
    let node = Running::single().await;
    let mut newcomer = ReplicaDescriptor { founder: false, ..unknown_replica(&node, 0) };
    newcomer.range.as_mut().unwrap().replicas[0].voter = false;
    node.node.registry().create(vec![newcomer]).await.unwrap();
    let problems = node.node.problems();
    assert!(!problems.iter().any(|text| text.contains("no known leader")), "{problems:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_replica_that_cannot_be_opened_becomes_ready_and_names_it() {
    let node = Running::single().await;
    node.node.registry().create(vec![unknown_replica(&node, 0)]).await.unwrap();
    let stopped = node.stopped().await;
    let place = stopped.data_dir().join("ranges/1000-1000");
    std::fs::remove_dir_all(&place).unwrap();
    std::fs::write(&place, "no directory").unwrap();
    let node = stopped.start(true).await;
    node.ready().await;
    let problems = node.node.problems();
    let is_named = problems.iter().any(|text| text.starts_with("replica 1000 of range 1000: "));
    assert!(is_named, "{problems:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_replica_is_replaced_on_its_own_node_only_once_it_is_destroyed() {
    let node = Running::single().await;
    let registry = node.node.registry();
    let damaged = unknown_replica(&node, 0);
    registry.create(vec![damaged.clone()]).await.unwrap();
    registry.replica(RangeId(1_000)).unwrap().report_damage("a test says so");
    let is_out = || async { registry.replica(RangeId(1_000)).is_none() };
    eventually("the damaged replica does not run", is_out).await;
    assert_eq!(node.node.readiness(), Ok(()));
    let mut next = ReplicaDescriptor { replica_id: 2_000, ..damaged };
    next.range.as_mut().unwrap().replicas[0].id = 2_000;
    let error = registry.create(vec![next.clone()]).await.unwrap_err();
    assert!(error.to_string().contains("still has"), "{error}");
    let damaged = GroupId { range: RangeId(1_000), replica: ReplicaId(1_000) };
    registry.destroy(damaged).await.unwrap();
    registry.create(vec![next]).await.unwrap();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_comes_back_while_the_space_of_its_large_old_replica_is_still_being_freed() {
    // At 2 MiB a step, this takes many minutes. The file is sparse.
    const HUGE: u64 = 1 << 40;
    let node = Running::single().await;
    let registry = node.node.registry();
    let old = unknown_replica(&node, 0);
    registry.create(vec![old.clone()]).await.unwrap();
    let ranges = Path::new(&node.node.config().node.data_dir).join("ranges");
    let file = |dir: &str| ranges.join(dir).join("gen-0000000001/9999999999.tbl");
    let huge = std::fs::OpenOptions::new().write(true).create_new(true).open(file("1000-1000"));
    huge.unwrap().set_len(HUGE).unwrap();
    let destroyed = GroupId { range: RangeId(1_000), replica: ReplicaId(1_000) };
    registry.destroy(destroyed).await.unwrap();
    let left = || std::fs::metadata(file("1000-1000.gone")).map_or(0, |about| about.len());
    eventually("its space becomes free", || async { left() < HUGE }).await;
    let mut next = ReplicaDescriptor { replica_id: 2_000, ..old };
    next.range.as_mut().unwrap().replicas[0].id = 2_000;
    registry.create(vec![next]).await.unwrap();
    assert!(left() > 0, "the old files are still there");
    let stopped = node.stopped().await;
    let before = left();
    let node = stopped.start(true).await;
    eventually("the next process continues", || async { left() < before }).await;
    assert!(left() > 0, "in steps");
    let stopped = node.stopped().await;
    let rest = std::fs::OpenOptions::new().write(true).open(file("1000-1000.gone")).unwrap();
    rest.set_len(5 << 20).unwrap();
    let node = stopped.start(true).await;
    let is_gone = || async { !ranges.join("1000-1000.gone").exists() };
    eventually("nothing is left", is_gone).await;
    assert!(ranges.join("1000-2000").exists());
    node.stop().await;
}

/// Runs on one thread, so that the creation begins to wait only once the destruction has its turn.
#[tokio::test]
async fn a_replica_that_is_destroyed_while_its_creation_waits_is_not_created_after_all() {
    let node = Running::single().await;
    let registry = node.node.registry();
    let replicas = (0..2).map(|number| unknown_replica(&node, number)).collect();
    let mut creating = Box::pin(registry.create(replicas));
    assert!(poll_immediate(&mut creating).await.is_none());
    let destroyed = GroupId { range: RangeId(1_001), replica: ReplicaId(1_001) };
    registry.destroy(destroyed).await.unwrap();
    assert!(creating.await.unwrap_err().to_string().contains("was removed"));
    assert!(registry.replica(RangeId(1_000)).is_some(), "the other one is wanted");
    assert!(registry.replica(destroyed.range).is_none());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_founded_and_changed_whatever_its_clients_may_ask_for() {
    let node = Running::narrow().await;
    let mut cluster = ClusterClient::new(node.channel().await);
    let name = "wide".to_owned();
    let create = v1::CreateKeyspaceRequest { name: name.clone(), ranges: 64, ..Default::default() };
    let mut request = tonic::Request::new(create);
    request.set_timeout(Duration::from_secs(60));
    let created = cluster.create_keyspace(request).await.unwrap().into_inner();
    assert_eq!(created.keyspace.unwrap().ranges, 64);
    let request = v1::PutRequest { keyspace: name, ..put("k", "v") };
    node.kv().await.put(request).await.unwrap();
    node.stop().await;
}
