//! Nodes that start again after the cluster has changed, or they themselves.

use futures_util::future::join_all;
use holdfast_env::real::RealDisk;
use holdfast_model::{NodeId, RangeId};
use holdfast_node::clear_refusal;
use holdfast_node::sealed::Kind;
use holdfast_testnode::eventually;
use holdfast_wire::system::v1::{FoundingPlan, Identity};
use holdfast_wire::v1;

use super::cluster::{cluster_of, three};
use super::harness::{Running, put};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_founding_whose_end_was_not_noted_does_not_bring_back_replicas_that_have_moved() {
    let node = Running::single().await.stopped().await;
    let (map, identity): (v1::MapResponse, Identity) =
        (node.load(Kind::Map), node.load(Kind::Identity));
    // A range that the cluster was founded with and that has left this node.
    let mut moved = map.ranges[0].clone();
    (moved.id, moved.replicas[0].id) = (900, 900);
    let plan = FoundingPlan {
        cluster_id: identity.cluster_id,
        store_ids: vec![identity.store_id],
        peer_addresses: map.nodes.iter().map(|node| node.peer_address.clone()).collect(),
        nodes: map.nodes,
        keyspaces: map.keyspaces,
        ranges: vec![moved],
        replication_factor: 1,
        version: 1,
    };
    node.store(Kind::Founding, &plan);
    let file = node.data_dir().join(Kind::Founding.file_name());
    let node = node.start(true).await;
    eventually("the founding has ended", || async { !file.exists() }).await;
    assert!(node.node.registry().replica(RangeId(900)).is_none());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_finishes_its_founding_at_another_address() {
    let former = Running::single().await.stopped().await;
    let node = Running::empty().await.stopped().await;
    let map: v1::MapResponse = former.load(Kind::Map);
    let identity: Identity = node.load(Kind::Identity);
    let as_planned = |range: v1::Range| v1::Range {
        epoch: 1,
        membership_term: 0,
        membership_index: 0,
        leader_node_id: 1,
        ..range
    };
    let ranges = map.ranges.into_iter().map(as_planned).collect();
    let map = v1::MapResponse { revision: 0, ranges, ..map };
    // As after a crash between joining the cluster and creating its ranges.
    node.store(Kind::Map, &map);
    let plan = FoundingPlan {
        cluster_id: map.cluster_id.clone(),
        store_ids: vec![identity.store_id.clone()],
        peer_addresses: map.nodes.iter().map(|node| node.peer_address.clone()).collect(),
        nodes: map.nodes,
        keyspaces: map.keyspaces,
        ranges: map.ranges,
        replication_factor: 1,
        version: 1,
    };
    node.store(Kind::Founding, &plan);
    let joined = Identity { cluster_id: map.cluster_id, node_id: 1, ..identity };
    node.store(Kind::Identity, &joined);
    let file = node.data_dir().join(Kind::Founding.file_name());
    let node = node.start(true).await;
    eventually("the founding has ended", || async { !file.exists() }).await;
    node.ready().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_copy_that_names_no_other_node_is_refused_by_a_seed() {
    let seed = Running::single().await;
    let node = seed.joined().await;
    node.ready().await;
    let node = node.stopped().await;
    let (mut map, identity): (v1::MapResponse, Identity) =
        (node.load(Kind::Map), node.load(Kind::Identity));
    map.nodes.retain(|other| other.id == identity.node_id);
    node.store(Kind::Map, &map);
    let first_start =
        Identity { boot_counter: 0, known: Vec::new(), starts: Vec::new(), ..identity };
    node.store(Kind::Identity, &first_start);
    // At a new address, it must not take the seed for a node that has met its clone.
    let refusal = node.moved().refusal().await;
    assert!(refusal.contains("its disk was rolled back"), "{refusal}");
    seed.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_tells_the_cluster_its_new_zone_and_weight() {
    let node = Running::single().await.stopped().await;
    let node = node.start_with(true, &["node.zone=cellar", "node.weight=2.5"]).await;
    eventually("the map has them", || async {
        let map = node.node.map().load();
        let own = &map.nodes[&NodeId(1)];
        (own.zone.as_str(), own.weight_milli) == ("cellar", 2_500)
    })
    .await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_founder_is_to_get_more_replicas_after_its_weight_was_doubled() {
    let (_turn, mut nodes) = cluster_of(4).await;
    let hosted = |node: &Running| node.node.registry().hosted().len();
    // Range 0, eight of the default keyspace, one for etcd.
    let are_whole = || async { nodes.iter().map(hosted).sum::<usize>() == 3 * 10 };
    eventually("each range has three replicas", are_whole).await;
    let founder = nodes.pop().unwrap().stopped().await;
    nodes.push(founder.start_with(false, &["node.weight=2.0"]).await);
    // The first replica moves only after minutes, since more weights may change.
    let waits = |node: &Running| node.node.status().waits;
    let is_planned = || async {
        nodes.iter().flat_map(waits).any(|wait| wait.reason.starts_with("rebalancing starts in "))
    };
    eventually("a range is to move for balance", is_planned).await;
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_moved_is_found_although_nothing_can_be_written_without_it() {
    let (_turn, mut nodes) = three().await;
    let moved = nodes.pop().unwrap().stopped().await.moved();
    let gone = nodes.pop().unwrap();
    gone.stop().await;
    let moved = moved.start(false).await;
    let id = NodeId(moved.node.status().node_id);
    eventually("the map has its new address", || async {
        nodes[0].node.map().load().nodes[&id].peer_address == moved.peer_address()
    })
    .await;
    moved.ready().await;
    nodes[0].kv().await.put(put("k", "v")).await.unwrap();
    moved.stop().await;
    nodes.remove(0).stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_moved_is_found_by_nodes_that_start_at_the_same_time() {
    let (_turn, nodes) = three().await;
    let mut stopped = Vec::new();
    for node in nodes {
        stopped.push(node.stopped().await);
    }
    let moved = stopped.pop().unwrap().moved();
    stopped.push(moved);
    let started = join_all(stopped.into_iter().map(|node| node.start(false))).await;
    for node in &started {
        node.ready().await;
    }
    for node in started {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_does_not_find_range_0_gets_the_map_from_another() {
    let (_turn, mut nodes) = cluster_of(4).await;
    let hosts_none = |node: &Running| node.node.registry().replica(RangeId(0)).is_none();
    let place = nodes.iter().position(hosts_none).expect("range 0 has three replicas");
    let away = nodes.remove(place).stopped().await;
    // As if range 0 had been on a node that has gone, and moved while this one was away.
    let mut map: v1::MapResponse = away.load(Kind::Map);
    let range = map.ranges.iter_mut().find(|range| range.id == 0).unwrap();
    range.replicas = vec![v1::Replica { id: 1, node_id: 99, voter: true }];
    range.leader_node_id = 99;
    map.revision = 1;
    away.store(Kind::Map, &map);
    let back = away.start(false).await;
    eventually("it knows where range 0 is", || async {
        back.node.map().load().ranges[&RangeId(0)].replicas.len() == 3
    })
    .await;
    nodes.push(back);
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_starts_as_a_single_one_although_others_have_joined_it() {
    let (_turn, mut nodes) = three().await;
    let back = nodes.remove(0).stopped().await.start(true).await;
    back.ready().await;
    nodes.push(back);
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_gives_up_the_map_of_a_clone_after_its_refusal_was_cleared() {
    let (_turn, mut nodes) = three().await;
    let away = nodes.remove(0).stopped().await;
    let mut map: v1::MapResponse = away.load(Kind::Map);
    map.revision += 1_000_000;
    map.nodes.iter_mut().for_each(|node| node.zone = "clone".into());
    away.store(Kind::Map, &map);
    clear_refusal(&RealDisk, &away.data_dir(), false).unwrap();
    nodes.push(away.start(false).await);
    let has_own = |node: &Running| node.node.map().load().nodes.values().all(|n| n.zone != "clone");
    eventually("all have the map of their cluster", || async { nodes.iter().all(has_own) }).await;
    for node in nodes {
        node.stop().await;
    }
}
