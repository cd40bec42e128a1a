//! Replication sessions as the transport sees them: requests in, answers out, both in order.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use holdfast_journal::{GroupId, LogPosition};
use holdfast_replica::SESSION_REQUESTS_MAX;
use holdfast_runtime::{sleep, timeout};
use holdfast_wire::peer::v1 as peer;
use tokio::sync::mpsc;

use crate::cluster::{Cluster, Node, RANGE};

/// Longest time that anything here takes, in virtual time.
const PATIENCE: Duration = Duration::from_secs(5);

/// Returns the last entry of a node's log.
fn last_entry(node: &Node) -> LogPosition {
    let group = GroupId { range: RANGE, replica: node.replica_id() };
    node.journal.log_state(group).last.expect("the range has been founded")
}

/// Returns the request by which the leader of entry `before` appends an empty one behind it.
fn append_behind(before: LogPosition) -> Box<peer::AppendRequest> {
    let LogPosition { term, leader, index } = before;
    let at = |index| Some(peer::LogId { term, leader, index });
    let entry = peer::LogEntry { log_id: at(index + 1), payload: Bytes::new() };
    Box::new(peer::AppendRequest {
        vote: Some(peer::Vote { term, node: leader, committed: true }),
        prev: at(index),
        entries: vec![entry],
        ..peer::AppendRequest::default()
    })
}

#[tokio::test(start_paused = true)]
async fn a_follower_takes_requests_while_earlier_ones_wait_for_its_disk() {
    let cluster = Cluster::start(3).await;
    cluster.settle().await;
    let follower = cluster.follower().await;
    cluster.isolate(follower.id(), true);
    let before = last_entry(follower);
    follower.journal_stalls.send_replace(true);
    let (requests, incoming) = mpsc::channel(SESSION_REQUESTS_MAX);
    let mut answers = follower.replica.handle_session(incoming);
    let indexes = [before.index + 1, before.index + 2];
    for index in indexes {
        let behind = LogPosition { index: index - 1, ..before };
        requests.send(append_behind(behind)).await.unwrap();
    }
    let taken = async {
        while last_entry(follower).index < indexes[1] {
            sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        taken = timeout(PATIENCE, taken) => taken.expect("the second does not wait for the first"),
        answer = answers.next() => panic!("nothing is durable yet: {answer:?}"),
    }
    follower.journal_stalls.send_replace(false);
    for index in indexes {
        let answer = timeout(PATIENCE, answers.next()).await.unwrap().unwrap();
        assert_eq!(answer.log_id.map(|id| id.index), Some(index));
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_ends_with_its_replica() {
    let cluster = Cluster::start(1).await;
    let node = cluster.leader().await;
    let (_requests, incoming) = mpsc::channel(SESSION_REQUESTS_MAX);
    let mut answers = node.replica.handle_session(incoming);
    assert_eq!(answers.next().now_or_never(), None);
    node.replica.stop().await;
    assert_eq!(timeout(PATIENCE, answers.next()).await.unwrap(), None);
    assert_eq!(node.replica.handle_session(mpsc::channel(1).1).next().await, None);
}
