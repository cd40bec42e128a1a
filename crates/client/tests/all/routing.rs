//! Tests of the choice of the node that gets a request.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_client::{Error, FollowerChoice, NodeId, ReadLevel};
use holdfast_model::{Span, position};
use holdfast_runtime::sleep;
use holdfast_wire::status_of;
use holdfast_wire::v1::{self, ErrorCode, ErrorInfo};

use crate::mock::{Call, Cluster, RANGES, Reply, header, refusal};
use crate::simulated::until;

/// Returns the id of the range that holds `key`.
pub fn range_of(key: &[u8]) -> u64 {
    let at = position(key);
    let spans = Span::split_ring(RANGES);
    (1..).zip(spans).find(|(_, span)| span.contains(at)).unwrap().0
}

#[tokio::test(start_paused = true)]
async fn a_request_goes_to_the_leader_of_the_range_of_its_key() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    cluster.map.lock().ranges.get_mut(&2.into()).unwrap().leader = Some(NodeId(3));
    let client = cluster.client().await;
    for n in 0..40 {
        client.put(format!("key-{n}"), "v").await.unwrap();
    }
    for (node, put) in cluster.puts() {
        let expected = if range_of(&put.key) == 2 { 3 } else { 1 };
        assert_eq!(node, expected, "{:?}", put.key);
    }
    let ranges: BTreeSet<u64> = cluster.puts().iter().map(|(_, p)| range_of(&p.key)).collect();
    assert_eq!(ranges.len(), RANGES as usize, "the keys reach every range");
}

#[tokio::test(start_paused = true)]
async fn a_leader_hint_is_followed_at_once_and_remembered() {
    let cluster = Cluster::start(|node, call, _| match call {
        Call::Get(_) if node != 2 => refusal(ErrorCode::NotLeader, 2),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    for _ in 0..3 {
        client.get("k").await.unwrap();
    }
    let nodes: Vec<u64> = cluster.gets().into_iter().map(|(node, _)| node).collect();
    assert_eq!(nodes, [1, 2, 2, 2]);
}

#[tokio::test(start_paused = true)]
async fn the_leader_named_by_an_answer_is_asked_next() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Get(get) => Reply::Get(v1::GetResponse {
            header: header(range_of(&get.key), 3),
            ..Default::default()
        }),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    client.get("k").await.unwrap();
    client.get("k").await.unwrap();
    let nodes: Vec<u64> = cluster.gets().into_iter().map(|(node, _)| node).collect();
    assert_eq!(nodes, [1, 3]);
}

#[tokio::test(start_paused = true)]
async fn two_nodes_that_take_each_other_for_the_leader_are_not_asked_in_a_hurry() {
    let cluster = Cluster::start(|node, call, _| match call {
        Call::Get(_) => refusal(ErrorCode::NotLeader, if node == 1 { 2 } else { 1 }),
        _ => Reply::Usual,
    })
    .await;
    let deadline = Duration::from_millis(300);
    let client = cluster.builder().deadline(deadline).connect().await.unwrap();
    let error = client.get("k").await.unwrap_err();
    assert!(matches!(error, Error::Deadline { .. }), "{error}");
    assert!(cluster.gets().len() < 30, "{} attempts", cluster.gets().len());
}

#[tokio::test(start_paused = true)]
async fn a_range_without_quorum_takes_nothing_from_the_other_ranges_of_its_node() {
    let cluster = Cluster::start(|node, call, _| match call {
        Call::Get(get) if node == 1 && range_of(&get.key) == 1 => refusal(ErrorCode::NoQuorum, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let in_range = |wanted: u64| {
        let mut keys = (0..).map(|n| format!("key-{n}"));
        keys.find(|key| range_of(key.as_bytes()) == wanted).unwrap()
    };
    client.get(in_range(1)).await.unwrap();
    client.get(in_range(2)).await.unwrap();
    assert_eq!(cluster.gets().pop().unwrap().0, 1, "the leader of range 2 is asked");
}

/// Starts a cluster whose node 1 is cut off from its peers and answers every put with
/// `code` at the end of its time.
async fn with_a_leader_cut_off(code: ErrorCode) -> Cluster {
    Cluster::start(move |node, call, _| match call {
        Call::Put(_) if node == 1 => Reply::Refuse(status_of(ErrorInfo {
            code: code.into(),
            message: "cut off".to_owned(),
            outcome_unknown: code == ErrorCode::OutcomeUnknown,
            deadline_passed: code != ErrorCode::NotLeader,
            ..Default::default()
        })),
        Call::Put(_) => Reply::Put(v1::PutResponse {
            header: header(range_of(b"k"), node),
            applied: true,
            ..Default::default()
        }),
        _ => Reply::Usual,
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn another_node_is_asked_where_a_leader_took_all_its_time_or_knows_no_leader() {
    for code in [ErrorCode::OutcomeUnknown, ErrorCode::Deadline, ErrorCode::NotLeader] {
        let cluster = with_a_leader_cut_off(code).await;
        // The node that is asked next depends on chance: each client begins with a different one.
        for n in 1..=6 {
            let client = cluster.client().await;
            client.put("k", "v").await.unwrap();
            client.put("k", "w").await.unwrap();
            let nodes: Vec<u64> = cluster.puts().into_iter().map(|(node, _)| node).collect();
            assert_eq!(nodes.iter().filter(|node| **node == 1).count(), n, "{code:?} {nodes:?}");
            assert_eq!(nodes.len(), 3 * n, "{code:?} {nodes:?}");
        }
    }
}

/// The status of every item of a batch that a cut-off node returns.
fn item_status(code: ErrorCode) -> Option<v1::ItemStatus> {
    let deadline_passed = code == ErrorCode::OutcomeUnknown;
    let error = v1::ErrorInfo { code: code.into(), deadline_passed, ..Default::default() };
    Some(v1::ItemStatus { grpc_code: 14, error: Some(error) })
}

#[tokio::test(start_paused = true)]
async fn a_batch_goes_elsewhere_when_a_leader_refuses_its_items_for_want_of_a_quorum() {
    for code in [ErrorCode::NoQuorum, ErrorCode::NotLeader, ErrorCode::OutcomeUnknown] {
        let cluster = Cluster::start(move |node, call, _| match call {
            Call::BatchWrite(batch) if node == 1 => {
                let refused =
                    || v1::BatchWriteResult { status: item_status(code), ..Default::default() };
                let results = batch.items.iter().map(|_| refused()).collect();
                Reply::BatchWrite(v1::BatchWriteResponse { header: None, results })
            }
            Call::BatchWrite(_) => Reply::BatchWrite(v1::BatchWriteResponse {
                header: header(range_of(b"k"), node),
                results: vec![v1::BatchWriteResult { applied: true, ..Default::default() }],
            }),
            _ => Reply::Usual,
        })
        .await;
        for n in 1..=6 {
            let client = cluster.client().await;
            for value in ["v", "w"] {
                client.batch().put("k", value).await.unwrap().remove(0).unwrap();
            }
            let nodes = cluster.asked(|call| matches!(call, Call::BatchWrite(_)).then_some(()));
            let alone = nodes.iter().filter(|(node, ())| *node == 1).count();
            assert_eq!((alone, nodes.len()), (n, 3 * n), "{code:?} {nodes:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_of_reads_goes_elsewhere_when_a_leader_has_no_quorum() {
    let cluster = Cluster::start(|node, call, _| match call {
        Call::BatchGet(batch) if node == 1 => {
            let refused = || v1::BatchGetItem {
                status: item_status(ErrorCode::NoQuorum),
                ..Default::default()
            };
            let items = batch.keys.iter().map(|_| refused()).collect();
            Reply::BatchGet(v1::BatchGetResponse { header: None, items })
        }
        _ => Reply::Usual,
    })
    .await;
    for n in 1..=6 {
        let client = cluster.client().await;
        client.batch_get(["k"]).await.unwrap().remove(0).unwrap();
        let nodes = cluster.asked(|call| matches!(call, Call::BatchGet(_)).then_some(()));
        assert_eq!(nodes.len(), 2 * n, "{nodes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_is_served_by_another_node_when_the_leader_is_dead() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await;
    client.get("k").await.unwrap();
    cluster.kill(1);
    for _ in 0..5 {
        client.get("k").await.unwrap();
    }
    assert!(cluster.gets().iter().skip(1).all(|(node, _)| *node != 1));
}

#[tokio::test(start_paused = true)]
async fn a_client_connects_where_one_endpoint_of_three_lives() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    cluster.kill(1);
    cluster.kill(2);
    let client = cluster.client().await;
    assert_eq!(client.map().nodes.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn follower_reads_take_turns_unless_a_node_is_chosen() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await.with_read_level(ReadLevel::Follower);
    for _ in 0..6 {
        client.get("k").await.unwrap();
    }
    let nodes: BTreeSet<u64> = cluster.gets().into_iter().map(|(node, _)| node).collect();
    assert_eq!(nodes, BTreeSet::from([1, 2, 3]));
    let levels = cluster.gets().into_iter().map(|(_, get)| get.read.unwrap().level());
    assert!(levels.into_iter().all(|level| level == v1::ReadLevel::Follower));

    cluster.log.lock().clear();
    let choice = FollowerChoice::Node(NodeId(2));
    let fixed = cluster.builder().follower_choice(choice).connect().await.unwrap();
    for _ in 0..4 {
        fixed.get("k").level(ReadLevel::Follower).await.unwrap();
    }
    assert!(cluster.gets().iter().all(|(node, _)| *node == 2));
}

#[tokio::test(start_paused = true)]
async fn a_direct_client_asks_its_first_endpoint_alone_and_takes_its_word() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Get(_) => refusal(ErrorCode::NotLeader, 1),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.builder_at(2).direct(true).connect().await.unwrap();
    assert!(matches!(client.get("k").await, Err(Error::Unavailable(_))));
    client.put("k", "v").await.unwrap();
    assert_eq!(cluster.gets().len(), 1, "nothing is retried");
    let (node, put) = cluster.puts().remove(0);
    assert!(node == 2 && put.direct && put.session.is_none());
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_cluster_fails_by_the_deadline() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    cluster.kill(1);
    let deadline = Duration::from_millis(200);
    let connecting = cluster.builder_at(1).deadline(deadline).connect();
    let result = holdfast_runtime::timeout(Duration::from_secs(5), connecting).await;
    let error = result.expect("it ends by itself").unwrap_err();
    assert!(matches!(error, Error::Deadline { .. }) && error.is_retryable(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_large_value_travels_both_ways() {
    let value = vec![7; 10 * 1024 * 1024];
    let sent = value.clone();
    let cluster = Cluster::start(move |_, call, _| match call {
        Call::Get(get) => {
            let entry = v1::Entry {
                key: get.key.clone(),
                value: sent.clone().into(),
                ..Default::default()
            };
            Reply::Get(v1::GetResponse { found: true, entry: Some(entry), ..Default::default() })
        }
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let entry = client.get("large").await.unwrap().unwrap();
    assert!(entry.value == value);
    // The mock refuses requests over its own limit of 4 MiB; that refusal must not look unknown.
    client.put("large", value[..3 * 1024 * 1024].to_vec()).await.unwrap();
    assert_eq!(cluster.puts()[0].1.value.len(), 3 * 1024 * 1024);
}

#[tokio::test(start_paused = true)]
async fn every_request_shows_the_token_that_was_set_last() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Scan(_) => Reply::Pages(vec![Ok(v1::ScanResponse::default())]),
        _ => Reply::Usual,
    })
    .await;
    let only = |token: &str| BTreeSet::from([Some(token.to_owned())]);
    let builder = cluster.builder().token("first");
    assert!(!format!("{builder:?}").contains("first"), "a token is not printed");
    let client = builder.connect().await.unwrap();
    assert!(!format!("{client:?}").contains("first"), "a token is not printed");
    client.put("k", "v").await.unwrap();
    assert_eq!(cluster.take_shown(), only("first"));
    let other = client.keyspace("default");
    client.set_token("second").unwrap();
    assert!(other.scan("").collect().await.unwrap().is_empty());
    assert_eq!(cluster.take_shown(), only("second"));
    assert!(matches!(client.set_token("two\nlines"), Err(Error::Invalid(_))));
    client.set_token("").unwrap();
    other.get("k").await.unwrap();
    assert_eq!(cluster.take_shown(), BTreeSet::from([None]));
    assert!(matches!(cluster.builder().token("\0").build(), Err(Error::Invalid(_))));
}

#[tokio::test(start_paused = true)]
async fn a_fork_has_its_own_sessions_and_keeps_the_token_that_it_was_made_with() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.builder().token("first").connect().await.unwrap();
    let fork = client.fork();
    assert_eq!(fork.map(), client.map(), "its seeds might lead it to another cluster");
    fork.put("k", "v").await.unwrap();
    client.put("k", "v").await.unwrap();
    let id = |(_, put): (u64, v1::PutRequest)| put.session.unwrap().client_id;
    assert_eq!(cluster.puts().into_iter().map(id).collect::<BTreeSet<_>>().len(), 2);
    client.set_token("second").unwrap();
    fork.put("k", "v").await.unwrap();
    assert_eq!(cluster.take_shown(), BTreeSet::from([Some("first".to_owned())]));
}

#[tokio::test(start_paused = true)]
async fn a_session_that_was_opened_beforehand_serves_the_first_write() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let opened = || cluster.asked(|call| matches!(call, Call::Open(_)).then_some(())).len();
    let without = cluster.builder().sessions(false).connect().await.unwrap();
    without.open_session(b"k").await.unwrap();
    assert_eq!(opened(), 0);
    let client = cluster.client().await;
    client.open_session(b"k").await.unwrap();
    assert_eq!(opened(), 1);
    client.put("k", "v").await.unwrap();
    assert_eq!(opened(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_stream_of_the_map_that_keeps_ending_is_opened_after_growing_pauses() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    cluster.map_streams.are_short.store(true, Ordering::SeqCst);
    let _client = cluster.client().await;
    let opened = || cluster.map_streams.opened.load(Ordering::SeqCst);
    until(|| (opened() >= 2).then_some(())).await;
    let before = opened();
    sleep(Duration::from_secs(1)).await;
    // Pauses that stayed as short as the first would allow twenty.
    assert!(opened() - before < 10, "{} streams", opened() - before);
}

#[tokio::test(start_paused = true)]
async fn a_difference_of_the_map_changes_the_leader_of_its_range_only() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let mut change = v1::MapResponse::from(&*cluster.map.lock());
    change.nodes.clear();
    change.ranges.retain(|range| range.id == 2);
    change.ranges[0].leader_node_id = 3;
    (change.revision, change.difference) = (change.revision + 1, true);
    cluster.map_streams.differences.lock().push(change);
    let client = cluster.client().await;
    sleep(Duration::from_secs(2)).await;
    for n in 0..40 {
        client.put(format!("key-{n}"), "v").await.unwrap();
    }
    for (node, put) in cluster.puts() {
        assert_eq!(node, if range_of(&put.key) == 2 { 3 } else { 1 }, "{:?}", put.key);
    }
}
