//! Tests of calls whose keyspace the cached map lacks, or shows although it was dropped.

use holdfast_client::{Client, Error};
use holdfast_model::ClusterId;
use holdfast_wire::status_of;
use holdfast_wire::v1::{self, ErrorCode, ErrorInfo};

use crate::mock::{Call, Cluster, RANGES, Reply, refusal};
use crate::simulated::drive;

/// Returns a client whose map shows the ranges of a dropped keyspace. If `is_back`, there is
/// another keyspace of that name.
async fn after_a_drop(is_back: bool) -> (Cluster, Client) {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Open(open) if open.range_id <= RANGES.into() => refusal(ErrorCode::NotHere, 0),
        Call::Delete(_) => Reply::Delete(v1::DeleteResponse::default()),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    replace_ranges(&cluster, is_back);
    (cluster, client)
}

/// Drops the keyspace; if `is_back`, creates it again with other ranges.
fn replace_ranges(cluster: &Cluster, is_back: bool) {
    let mut map = cluster.map.lock();
    let dropped = std::mem::take(&mut map.ranges);
    if is_back {
        for mut range in dropped.into_values() {
            range.id.0 += u64::from(RANGES);
            map.put_range(range);
        }
    } else {
        map.keyspaces.clear();
    }
    map.revision.0 += 1;
}

/// Makes the first write of a client in each way that opens a session; returns the outcomes.
async fn first_writes(is_back: bool) -> [Result<(), Error>; 4] {
    let (_cluster, client) = after_a_drop(is_back).await;
    let put = client.put("k", "v").await.map(drop);
    let (_cluster, client) = after_a_drop(is_back).await;
    let batch = client.batch().put("k", "v").await;
    let batch = batch.and_then(|mut answers| answers.remove(0)).map(drop);
    let (_cluster, client) = after_a_drop(is_back).await;
    let removal = client.delete_prefix("k").await.map(drop);
    let (_cluster, client) = after_a_drop(is_back).await;
    [put, batch, removal, client.open_session(b"k").await]
}

#[tokio::test(start_paused = true)]
async fn a_first_write_reaches_a_keyspace_that_was_dropped_and_created_again() {
    let outcomes = first_writes(true).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:#?}");
}

#[tokio::test(start_paused = true)]
async fn a_first_write_to_a_dropped_keyspace_says_that_it_is_unknown() {
    let outcomes = first_writes(false).await;
    let is_told = |outcome| matches!(outcome, &Err(Error::UnknownKeyspace(_)));
    assert!(outcomes.iter().all(is_told), "{outcomes:#?}");
}

#[tokio::test(start_paused = true)]
async fn a_write_to_a_dropped_keyspace_has_no_session_in_the_one_that_takes_its_name() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Put(put) if put.value == "old" => Reply::Silence,
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let mut unanswered = Box::pin(client.put("k", "old").send());
    drive(&mut unanswered, || !cluster.puts().is_empty()).await;
    replace_ranges(&cluster, true);
    client.cluster().map().await.unwrap();
    client.put("k", "new").await.unwrap();
    let ids: Vec<_> =
        cluster.puts().into_iter().map(|(_, put)| put.session.unwrap().client_id).collect();
    assert_ne!(ids[0], ids[1], "a retry of the first put would be executed again");
}

#[tokio::test(start_paused = true)]
async fn a_newer_map_is_tried_although_the_pause_does_not_fit() {
    let cluster = Cluster::start(|_, call, before| match call {
        Call::Get(_) if before == 0 => Reply::Refuse(status_of(ErrorInfo {
            code: ErrorCode::NotHere.into(),
            retry_after_ms: 20_000,
            ..Default::default()
        })),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    cluster.map.lock().revision.0 += 1;
    client.get("k").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_map_that_arrived_during_a_misrouted_attempt_is_tried_although_the_pause_does_not_fit() {
    let cluster = Cluster::start(|_, call, before| match call {
        Call::Get(_) if before == 0 => Reply::Refuse(status_of(ErrorInfo {
            code: ErrorCode::NotHere.into(),
            retry_after_ms: 20_000,
            ..Default::default()
        })),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    // Connects to the leader, so that the get below is sent when it is first polled.
    client.put("k", "v").await.unwrap();
    let mut get = Box::pin(client.get("k").send());
    assert!(futures_util::poll!(&mut get).is_pending());
    cluster.map.lock().revision.0 += 1;
    client.cluster().map().await.unwrap();
    get.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_unknown_keyspace_is_said_to_be_unknown_without_asking_for_the_key() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await.keyspace("nowhere");
    let error = client.put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::UnknownKeyspace(_)), "{error}");
    assert!(cluster.puts().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_keyspace_made_after_connecting_is_found() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await.keyspace("young");
    cluster.add_keyspace("young");
    client.put("k", "v").await.unwrap();
    assert_eq!(cluster.puts()[0].1.keyspace, "young");
}

#[tokio::test(start_paused = true)]
async fn a_keyspace_is_not_denied_because_a_node_has_not_heard_of_it() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let old = cluster.map.lock().clone();
    let clients = [cluster.client().await, cluster.client().await, cluster.client().await];
    cluster.add_keyspace("young");
    cluster.late.lock().insert(3, old);
    // Each client begins with a different node, so each asks the outdated one at some point.
    for client in clients {
        client.keyspace("young").put("k", "v").await.unwrap();
        let error = client.keyspace("nowhere").put("k", "v").await.unwrap_err();
        assert!(matches!(error, Error::UnknownKeyspace(_)), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_keyspace_is_not_taken_from_the_word_of_one_outdated_node() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    for round in 0..12 {
        let (client, name) = (cluster.client().await, format!("young-{round}"));
        let newest = {
            let mut map = cluster.map.lock();
            let mut space = map.keyspaces["default"].clone();
            space.name.clone_from(&name);
            map.keyspaces.insert(name.clone(), space);
            map.revision.0 += 1;
            // It may have been dropped and created again since.
            *cluster.late.lock() = [(1 + round % 3, map.clone())].into();
            map.revision.0 += 1;
            map.revision
        };
        client.keyspace(&name).get("k").await.unwrap();
        assert_eq!(client.map().revision, newest, "round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_of_another_cluster_has_no_say_in_whether_a_keyspace_exists() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await;
    let mut foreign = cluster.map.lock().clone();
    foreign.cluster = ClusterId(8);
    cluster.late.lock().insert(2, foreign);
    // Only this node may have heard of the keyspace.
    cluster.kill(3);
    let error = client.keyspace("young").get("k").await.unwrap_err();
    assert!(matches!(error, Error::Deadline { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_search_for_a_keyspace_ends_with_the_refusal_of_most_nodes() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await;
    *cluster.map_refusal.lock() = Some(tonic::Status::unauthenticated("the token has expired"));
    let error = client.keyspace("young").get("k").await.unwrap_err();
    assert!(matches!(error, Error::Unauthenticated(_)), "{error}");
}
