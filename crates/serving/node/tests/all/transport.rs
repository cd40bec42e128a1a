//! Streams between two nodes, on a network that breaks when told to.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_cluster::PeerTransport;
use holdfast_gateway::{ForwardError, ForwardSender};
use holdfast_model::{ClusterId, NodeId};
use holdfast_node::peers::{JournalSyncStats, PeerVerdict};
use holdfast_replica::{PeerAddress, PeerError, Peers, SnapshotSource};
use holdfast_wire::peer::v1::{
    AppendRequest, ForwardRead, ForwardRequest, ForwardScan, ForwardWatchRequest, ReportRequest,
    SnapshotData, SnapshotHeader, StagedFile, VoteRequest, forward_read::Query,
    forward_request::Work,
};

use crate::net::{TestNet, Weather};
use crate::rig::{CLUSTER, Person, REMOVED, SHARED_FILE, Side, append, pair, pair_of, replica};

const LIMIT: Duration = Duration::from_secs(1);
const WHILE: Duration = Duration::from_secs(10);

#[tokio::test(start_paused = true)]
async fn appends_of_many_ranges_are_answered_in_order_without_further_connections() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    let open = |range| one.transport.open_session(&replica(range)).unwrap();
    let mut sessions: Vec<_> = (0..32).map(open).collect();
    holdfast_runtime::sleep(LIMIT).await;
    let connections = net.connections();
    for index in 0..200 {
        for session in &sessions {
            session.requests.send(append(index, 100)).await.unwrap();
        }
        for session in &mut sessions {
            let answer = session.responses.recv().await.unwrap().unwrap();
            assert_eq!(answer.log_id.unwrap().index, index);
        }
    }
    assert_eq!(net.connections(), connections);
    // A session ends when its sender is dropped, and the end is reported back.
    let mut session = sessions.pop().unwrap();
    drop(session.requests);
    assert_eq!(session.responses.recv().await, None);
}

#[tokio::test(start_paused = true)]
async fn an_append_of_sixteen_mebibytes_arrives() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    holdfast_runtime::sleep(LIMIT).await;
    let mut session = one.transport.open_session(&replica(1)).unwrap();
    session.requests.send(append(5, 16 << 20)).await.unwrap();
    assert_eq!(session.responses.recv().await.unwrap().unwrap().log_id.unwrap().index, 5);
}

/// Appends of other ranges and heartbeats must pass a large one, on a link of 8 Mbit/s and 200 ms.
#[tokio::test(start_paused = true)]
async fn an_append_that_takes_long_on_its_way_holds_up_nothing_else() {
    let net = TestNet::slow(1_000_000, Duration::from_millis(200));
    let (one, _two) = pair(&net).await;
    holdfast_runtime::sleep(WHILE).await;
    let mut large = one.transport.open_session(&replica(1)).unwrap();
    let mut small = one.transport.open_session(&replica(2)).unwrap();
    let began = tokio::time::Instant::now();
    large.requests.send(append(5, 10 << 20)).await.unwrap();
    let mut answered = 0;
    let answer = loop {
        small.requests.send(append(answered, 100)).await.unwrap();
        let sent = tokio::time::Instant::now();
        small.responses.recv().await.unwrap().unwrap();
        let took = sent.elapsed();
        assert!(took < Duration::from_millis(1_500), "append {answered}: {took:?}");
        let beat = one.transport.heartbeat(&replica(3), AppendRequest::default(), true);
        beat.await.unwrap();
        let took = sent.elapsed() - took;
        assert!(took < Duration::from_millis(1_500), "heartbeat {answered}: {took:?}");
        answered += 1;
        if let Ok(answer) = large.responses.try_recv() {
            break answer;
        }
    };
    assert_eq!(answer.unwrap().log_id.unwrap().index, 5);
    assert!(answered > 5, "{answered}");
    assert!(began.elapsed() < Duration::from_secs(14), "{:?}", began.elapsed());
    assert_eq!(one.transport.connected(), [NodeId(2)]);
}

#[tokio::test(start_paused = true)]
async fn a_session_of_a_replica_that_is_not_there_is_refused() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    holdfast_runtime::sleep(LIMIT).await;
    let mut session = one.transport.open_session(&replica(100)).unwrap();
    let answer = session.responses.recv().await.unwrap();
    assert!(matches!(answer, Err(PeerError::Refused(_))), "{answer:?}");
}

#[tokio::test(start_paused = true)]
async fn an_urgent_heartbeat_does_not_wait_and_others_wait_no_longer_than_the_window() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    for (urgent, limit_ms) in [(true, 5), (false, 25)] {
        let started = tokio::time::Instant::now();
        let beat = one.transport.heartbeat(&replica(1), AppendRequest::default(), urgent);
        beat.await.unwrap();
        let waited = started.elapsed();
        assert!(waited <= Duration::from_millis(limit_ms), "urgent {urgent}: {waited:?}");
        assert_eq!(urgent, waited < Duration::from_millis(20), "urgent {urgent}: {waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_broken_connection_is_reported_at_once_and_mended_when_it_can_be() {
    let net = TestNet::new();
    let (mut one, _two) = pair(&net).await;
    let mut session = one.transport.open_session(&replica(1)).unwrap();
    holdfast_runtime::sleep(LIMIT).await;
    let vote = one.transport.vote(&replica(99), VoteRequest::default(), WHILE);
    let started = tokio::time::Instant::now();
    net.set(Weather::Cut);
    one.until(2, false).await;
    assert!(started.elapsed() < Duration::from_millis(100), "{:?}", started.elapsed());
    assert!(matches!(vote.await, Err(PeerError::Broken(_))));
    assert!(matches!(session.responses.recv().await, Some(Err(PeerError::Broken(_)))));
    assert!(matches!(one.transport.open_session(&replica(1)), Err(PeerError::Unreachable(_))));
    net.set(Weather::Fine);
    one.until(2, true).await;
    one.transport.vote(&replica(2), VoteRequest::default(), LIMIT).await.unwrap();
}

/// Each node calls the other with pauses of at most a second.
#[tokio::test(start_paused = true)]
async fn a_node_is_called_every_second_however_long_it_has_been_away() {
    let net = TestNet::new();
    let (mut one, _two) = pair(&net).await;
    net.set(Weather::Cut);
    one.until(2, false).await;
    holdfast_runtime::sleep(60 * WHILE).await;
    let before = net.attempts();
    holdfast_runtime::sleep(WHILE).await;
    let attempts = net.attempts() - before;
    assert!(attempts >= 20, "{attempts} attempts in ten seconds");
    net.set(Weather::Fine);
    one.until(2, true).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_falls_silent_is_lost_after_three_heartbeats() {
    let net = TestNet::new();
    let (mut one, _two) = pair(&net).await;
    holdfast_runtime::sleep(WHILE).await;
    assert_eq!(one.transport.connected(), [NodeId(2)], "an idle node is not lost");
    let started = tokio::time::Instant::now();
    net.set(Weather::Frozen);
    one.until(2, false).await;
    let waited = started.elapsed();
    // The silence began with the last frame, up to two heartbeats before the freeze.
    assert!((250..1100).contains(&waited.as_millis()), "{waited:?}");
    net.set(Weather::Fine);
    one.until(2, true).await;
}

/// The control stream times out after about four seconds, the HTTP/2 keepalive after eight.
#[tokio::test(start_paused = true)]
async fn replication_reconnects_with_the_control_stream_after_one_way_loss() {
    let net = TestNet::new();
    let (mut one, _two) = pair(&net).await;
    let _session = one.transport.open_session(&replica(1)).unwrap();
    holdfast_runtime::sleep(LIMIT).await;
    net.set(Weather::OneWay);
    one.until(2, false).await;
    one.until(2, true).await;
    holdfast_runtime::sleep(LIMIT / 4).await;
    let mut session = one.transport.open_session(&replica(1)).unwrap();
    session.requests.send(append(5, 1)).await.unwrap();
    let response = holdfast_runtime::timeout(LIMIT, session.responses.recv()).await;
    assert!(matches!(response, Ok(Some(Ok(_)))), "{response:?}");
}

#[tokio::test(start_paused = true)]
async fn streams_open_on_demand_for_each_pair_of_reactors_and_close_when_unused() {
    let net = TestNet::new();
    let person = |id| Person { reactors: if id == 1 { 4 } else { 6 }, ..Person::node(id) };
    let (one, _two) = pair_of(&net, person).await;
    holdfast_runtime::sleep(WHILE).await;
    assert_eq!(net.connections(), 2);
    for connections in [2 + 12, 2 + 24] {
        for range in 0..48 {
            one.transport.forward(NodeId(2), command(range), LIMIT).await.unwrap();
        }
        holdfast_runtime::sleep(7 * WHILE).await;
        one.heard.frames.store(0, Ordering::Relaxed);
        holdfast_runtime::sleep(WHILE).await;
        // The node has one end of two lead streams, pings on each twice a second, and measures the
        // round trip as often.
        let sent = one.heard.frames.load(Ordering::Relaxed);
        assert!((58..=62).contains(&sent), "{sent} frames");
        assert_eq!(net.connections(), connections);
    }
}

#[tokio::test(start_paused = true)]
async fn the_lead_stream_carries_raft_and_commands_while_no_other_can_be_opened() {
    let net = TestNet::new();
    let (one, _two) = pair_of(&net, |id| Person { reactors: 2, ..Person::node(id) }).await;
    net.set(Weather::Full);
    one.transport.vote(&replica(1), VoteRequest::default(), LIMIT).await.unwrap();
    let forward = || one.transport.forward(NodeId(2), command(1), LIMIT);
    assert!(matches!(forward().await, Err(ForwardError::NotSent(..))));
    forward().await.unwrap();
    let mut session = one.transport.open_session(&replica(1)).unwrap();
    session.requests.send(append(5, 1)).await.unwrap();
    session.responses.recv().await.unwrap().unwrap();
    net.set(Weather::Fine);
    let closed = holdfast_runtime::timeout(WHILE, session.responses.recv()).await;
    assert_eq!(closed, Ok(None), "the session leaves the lead stream");
}

/// Returns a read whose response has `bytes_max` bytes.
fn read_of(bytes_max: u64) -> ForwardRequest {
    let query = Some(Query::Scan(ForwardScan { bytes_max, ..ForwardScan::default() }));
    let work = Some(Work::Read(ForwardRead { query, ..ForwardRead::default() }));
    ForwardRequest { work, ..ForwardRequest::default() }
}

#[tokio::test(start_paused = true)]
async fn reads_share_a_frame_once_the_cluster_is_upgraded() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    let read = || one.transport.forward(NodeId(2), read_of(7), LIMIT);
    for (version, frames) in [(5, 0), (6, 1)] {
        one.transport.versions().reached(version);
        read().await.unwrap();
        one.heard.frames.store(0, Ordering::Relaxed);
        futures_util::future::try_join_all((0..200).map(|_| read())).await.unwrap();
        assert_eq!(one.heard.frames.load(Ordering::Relaxed), frames);
    }
}

#[tokio::test(start_paused = true)]
async fn abandoned_reads_are_cancelled_and_do_not_fill_their_stream() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    one.transport.versions().reached(6);
    let endless = ForwardRequest { range_id: 99, ..read_of(7) };
    for _ in 0..9 {
        let reads = (0..1_000).map(|_| one.transport.forward(NodeId(2), endless.clone(), LIMIT));
        futures_util::future::join_all(reads).await;
    }
    holdfast_runtime::sleep(LIMIT).await;
    one.transport.forward(NodeId(2), read_of(7), LIMIT).await.unwrap();
}

/// The large responses together fill the backlog of the stream.
#[tokio::test(start_paused = true)]
async fn a_small_read_passes_large_responses() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    one.transport.versions().reached(6);
    let read = |bytes| one.transport.forward(NodeId(2), read_of(bytes), 6 * WHILE);
    let reads: FuturesUnordered<_> = [9 << 20, 8 << 20, 7].into_iter().map(read).collect();
    let sizes: Vec<_> = reads.map(|read| read.unwrap().resume_key.unwrap().len()).collect().await;
    assert_eq!(sizes, [7, 9 << 20, 8 << 20]);
}

#[tokio::test(start_paused = true)]
async fn other_nodes_know_within_a_second_whether_a_disk_hangs() {
    let net = TestNet::new();
    let (one, two) = pair(&net).await;
    for hangs in [true, false] {
        two.heard.disk_hangs.store(hangs, Ordering::Relaxed);
        holdfast_runtime::sleep(LIMIT).await;
        assert_eq!(one.transport.does_disk_hang(NodeId(2)), hangs);
        assert!(!two.transport.does_disk_hang(NodeId(1)));
    }
}

#[tokio::test(start_paused = true)]
async fn reports_share_a_connection_as_long_as_it_answers() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    holdfast_runtime::sleep(WHILE).await;
    let report = || async {
        let request = ReportRequest { cluster_id: CLUSTER.to_bytes().to_vec().into() };
        let asked = PeerTransport::report(&one.transport, NodeId(2), request).unwrap();
        matches!(holdfast_runtime::timeout(LIMIT, asked).await, Ok(Ok(_)))
    };
    let connections = net.connections();
    for _ in 0..10 {
        assert!(report().await);
    }
    assert_eq!(net.connections(), connections + 1);
    net.set(Weather::Frozen);
    assert!(!report().await);
    net.set(Weather::Fine);
    assert!(report().await && report().await);
    assert_eq!(net.connections(), connections + 2, "the first one may never answer again");
    one.transport.close_report_connections();
    assert!(report().await);
    assert_eq!(net.connections(), connections + 3);
}

#[tokio::test(start_paused = true)]
async fn a_step_of_the_own_wall_clock_shows_before_clocks_are_compared_again() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    let offset_ms = || one.transport.clock().skew().map(|skew| skew.offset_ms);
    assert_eq!(offset_ms(), Some(0));
    one.wall_step_ms.store(60_000, Ordering::Relaxed);
    assert_eq!(offset_ms(), Some(60_000));
    holdfast_runtime::sleep(3 * WHILE).await;
    assert_eq!(offset_ms(), Some(60_000));
}

#[tokio::test(start_paused = true)]
async fn a_node_of_another_cluster_is_not_spoken_to() {
    let net = TestNet::new();
    let one = Side::start(&net, Person::node(1)).await;
    let _two = Side::start(&net, Person { cluster: ClusterId(8), ..Person::node(2) }).await;
    one.know(&[2]);
    holdfast_runtime::sleep(WHILE).await;
    assert_eq!(one.transport.connected(), []);
}

/// Connects node 2 to node 1, stops it, and starts it again as `second`, which calls node 1 itself
/// or is only called. Returns node 1's connections and the verdict that node 2 knows of.
async fn restarted_as(first: Person, second: Person, calls: bool) -> (Vec<NodeId>, PeerVerdict) {
    let net = TestNet::new();
    let mut one = Side::start(&net, Person::node(1)).await;
    let two = Side::start(&net, first).await;
    one.know(&[2]);
    two.know(&[1]);
    one.until(2, true).await;
    // Even an idle node sends frames, which report the durable end of its journal.
    holdfast_runtime::sleep(LIMIT).await;
    two.transport.stop(LIMIT).await;
    two.tasks.stop(LIMIT).await.unwrap();
    net.set(Weather::Cut);
    one.until(2, false).await;
    net.set(Weather::Fine);
    let two = Side::start(&net, second).await;
    if calls {
        two.know(&[1]);
    }
    holdfast_runtime::sleep(WHILE).await;
    let seen = one.transport.connected();
    if calls {
        // Neither side connects: the node is refused both when it calls and when it is called.
        assert_eq!(two.transport.connected().len(), seen.len());
    }
    let verdict = two.transport.verdict().borrow().clone();
    (seen, verdict)
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_on_its_own_directory_is_welcome() {
    let (first, second) = (Person::node(2), Person { boots: 5, ..Person::node(2) });
    let (seen, verdict) = restarted_as(Person { boots: 3, ..first }, second, true).await;
    assert_eq!((seen, verdict), (vec![NodeId(2)], PeerVerdict::Accepted));
}

/// Asserts that node 1 has refused node 2 with `words`, and that node 2 knows it.
async fn refused(first: Person, second: Person, words: &str) {
    for calls in [true, false] {
        let (seen, verdict) = restarted_as(first, second, calls).await;
        assert_eq!(seen, [], "it calls: {calls}");
        let PeerVerdict::Refused(reason) = verdict else {
            panic!("it calls: {calls}: {verdict:?}")
        };
        assert!(reason.starts_with("node 1 refused") && reason.contains(words), "{reason}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_disk_was_rolled_back_is_told_so_whoever_calls_first() {
    let first = Person { boots: 3, ..Person::node(2) };
    refused(first, Person { boots: 1, ..first }, "rolled back").await;
}

#[tokio::test(start_paused = true)]
async fn a_node_restored_from_a_snapshot_of_its_running_machine_is_told_so_whoever_calls_first() {
    let first = Person { boots: 3, journal: (50, 90), ..Person::node(2) };
    refused(first, Person { boots: 4, journal: (89, 89), ..first }, "rolled back").await;
    // Another start does not help.
    refused(first, Person { boots: 5, journal: (89, 89), ..first }, "rolled back").await;
    let whole = Person { boots: 4, journal: (90, 90), ..first };
    assert_eq!(restarted_as(first, whole, true).await, (vec![NodeId(2)], PeerVerdict::Accepted));
}

#[tokio::test(start_paused = true)]
async fn a_node_with_another_directory_under_an_old_id_is_told_so_whoever_calls_first() {
    let first = Person::node(2);
    refused(first, Person { seed: 77, boots: 9, ..first }, "a different data directory").await;
}

#[tokio::test(start_paused = true)]
async fn a_removed_node_is_told_so_by_whoever_it_calls() {
    let net = TestNet::new();
    let one = Side::start(&net, Person::node(1)).await;
    let removed = Side::start(&net, Person::node(REMOVED.0)).await;
    removed.know(&[1]);
    holdfast_runtime::sleep(WHILE).await;
    assert_eq!((one.transport.connected(), removed.transport.connected()), (vec![], vec![]));
    let verdict = removed.transport.verdict().borrow().clone();
    let reason = "node 1 refused this node: node 66 was removed".to_owned();
    assert_eq!(verdict, PeerVerdict::Refused(reason));
}

#[tokio::test(start_paused = true)]
async fn a_node_exchanges_nothing_before_it_was_introduced() {
    let net = TestNet::new();
    let one = Side::start(&net, Person::node(1)).await;
    let two = Side::unintroduced(&net, Person::node(2)).await;
    one.know(&[2]);
    two.know(&[1]);
    holdfast_runtime::sleep(WHILE).await;
    assert_eq!((one.transport.connected(), two.transport.connected()), (vec![], vec![]));
    // Node 9 never answers, node 1 does: the wait for the silent node ends at the limit.
    let nodes = [1, 9].map(|id| (NodeId(id), crate::rig::address(id))).into();
    let started = tokio::time::Instant::now();
    two.transport.introduce(&nodes, LIMIT).await;
    assert_eq!(started.elapsed().as_secs(), LIMIT.as_secs());
    holdfast_runtime::sleep(WHILE).await;
    let connected = (one.transport.connected(), two.transport.connected());
    assert_eq!(connected, (vec![NodeId(2)], vec![NodeId(1)]));
}

fn command(range_id: u64) -> ForwardRequest {
    command_of(range_id, 7)
}

fn command_of(range_id: u64, bytes: usize) -> ForwardRequest {
    let work = Some(Work::Command(Bytes::from(vec![7; bytes])));
    ForwardRequest { range_id, work, ..ForwardRequest::default() }
}

/// Large enough to get a call of its own.
const LARGE_BYTES: usize = 300 * 1024;

#[tokio::test(start_paused = true)]
async fn short_operations_share_a_stream_and_a_large_one_has_a_call_of_its_own() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    holdfast_runtime::sleep(LIMIT).await;
    let connections = net.connections() + 1;
    let calls = (1..200).map(|range| one.transport.forward(NodeId(2), command(range % 50), LIMIT));
    for answer in futures_util::future::join_all(calls).await {
        assert_eq!(answer.unwrap().resume_key.unwrap().len(), 7);
    }
    assert_eq!(net.connections(), connections);
    let large = one.transport.forward(NodeId(2), command_of(1, LARGE_BYTES), LIMIT).await;
    assert_eq!(large.unwrap().resume_key.unwrap().len(), LARGE_BYTES);
    assert!(net.connections() > connections);
}

#[tokio::test(start_paused = true)]
async fn a_node_knows_for_which_ranges_its_clients_ask_other_nodes() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    holdfast_runtime::sleep(LIMIT).await;
    for (range, bytes) in [(5, 7), (6, LARGE_BYTES)] {
        let asked = one.transport.forward(NodeId(2), command_of(range, bytes), LIMIT);
        assert_eq!(one.heard.forwarded.load(Ordering::Relaxed), range, "before it is sent");
        asked.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_forwarded_operation_tells_never_sent_from_unknown() {
    for bytes in [7, LARGE_BYTES] {
        let net = TestNet::new();
        let (mut one, _two) = pair(&net).await;
        holdfast_runtime::sleep(LIMIT).await;
        let ask = |node, range, limit| {
            one.transport.forward(NodeId(node), command_of(range, bytes), limit)
        };
        let answer = ask(2, 1, LIMIT).await.unwrap();
        assert_eq!(answer.resume_key.unwrap().len(), bytes);
        let unknown_node = ask(9, 1, LIMIT).await;
        assert!(matches!(unknown_node, Err(ForwardError::NotSent(NodeId(9), _))));
        let slow = ask(2, 99, LIMIT).await;
        assert!(matches!(slow, Err(ForwardError::Unknown(NodeId(2), _))));
        let cut = holdfast_runtime::spawn(ask(2, 99, WHILE));
        holdfast_runtime::sleep(Duration::from_millis(10)).await;
        net.set(Weather::Cut);
        let cut = cut.await.unwrap();
        assert!(matches!(cut, Err(ForwardError::Unknown(NodeId(2), _))), "{cut:?}");
        one.until(2, false).await;
        let gone = one.transport.forward(NodeId(2), command_of(1, bytes), LIMIT).await;
        assert!(matches!(gone, Err(ForwardError::NotSent(NodeId(2), _))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_forwarded_operation_does_not_wait_for_a_node_that_fell_silent() {
    let net = TestNet::new();
    let (mut one, _two) = pair(&net).await;
    for _ in 0..2 {
        let asked = holdfast_runtime::spawn(one.transport.forward(NodeId(2), command(99), WHILE));
        holdfast_runtime::sleep(LIMIT).await;
        let started = tokio::time::Instant::now();
        net.set(Weather::Frozen);
        let answer = asked.await.unwrap();
        assert!(matches!(answer, Err(ForwardError::Unknown(NodeId(2), _))), "{answer:?}");
        assert!(started.elapsed() < Duration::from_millis(1_100), "{:?}", started.elapsed());
        net.set(Weather::Fine);
        one.until(2, true).await;
        let answer = one.transport.forward(NodeId(2), command(1), LIMIT).await.unwrap();
        assert_eq!(answer.resume_key.unwrap().len(), 7);
    }
}

#[tokio::test(start_paused = true)]
async fn watches_that_nobody_reads_hold_up_neither_operations_nor_other_watches() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    let watch = || one.transport.watch(NodeId(2), ForwardWatchRequest::default());
    let mut unread = Vec::new();
    for _ in 0..300 {
        unread.push(watch().await.unwrap());
        holdfast_runtime::sleep(Duration::from_millis(1)).await;
    }
    let large = one.transport.forward(NodeId(2), command_of(1, LARGE_BYTES), LIMIT).await;
    assert_eq!(large.unwrap().resume_key.unwrap().len(), LARGE_BYTES);
    let read = watch().await.unwrap().take(20).count();
    assert_eq!(holdfast_runtime::timeout(LIMIT, read).await.unwrap(), 20);
}

#[tokio::test(start_paused = true)]
async fn more_watches_are_forwarded_than_a_connection_has_streams() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    let watch = |no_puts| {
        one.transport.watch(NodeId(2), ForwardWatchRequest { no_puts, ..Default::default() })
    };
    let mut quiet = Vec::new();
    for _ in 0..4_400 {
        quiet.push(watch(true).await.unwrap());
    }
    assert_eq!(watch(false).await.unwrap().take(2).count().await, 2);
    one.transport.forward(NodeId(2), command_of(1, LARGE_BYTES), LIMIT).await.unwrap();
}

/// The unit of the sizes of snapshots.
const CHUNK_BYTES: usize = 256 * 1024;

struct Content {
    chunks: usize,
    sent: u64,
}

impl SnapshotSource for Content {
    fn resume(&mut self, staged: Vec<StagedFile>) {
        self.sent = staged.iter().map(|file| file.bytes).sum();
    }

    fn next_chunk(&mut self, bytes_max: usize) -> std::io::Result<Option<SnapshotData>> {
        let left = self.chunks * CHUNK_BYTES - usize::try_from(self.sent).unwrap();
        if left == 0 {
            return Ok(None);
        }
        let bytes = Bytes::from(vec![7; bytes_max.min(left)]);
        let offset = self.sent;
        self.sent += bytes.len() as u64;
        Ok(Some(SnapshotData { file: "a".into(), offset, bytes, ..Default::default() }))
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_arrives_whole_and_no_faster_than_allowed() {
    let net = TestNet::new();
    let (one, two) = pair(&net).await;
    let started = tokio::time::Instant::now();
    let source = Box::new(Content { chunks: 12, sent: 0 });
    let sent = one.transport.send_snapshot(&replica(1), SnapshotHeader::default(), source);
    let result = sent.await.unwrap();
    let bytes = two.heard.snapshot.lock().len();
    assert_eq!(bytes as u64, result.received_bytes);
    assert_eq!(bytes, 12 * 256 * 1024);
    assert_eq!(*two.heard.finished.lock(), 1);
    // 3 MiB at 1 MiB per second; the last chunk is not waited for.
    assert!(started.elapsed() >= Duration::from_millis(2_700), "{:?}", started.elapsed());
}

/// Content in a file that another node sends as well.
struct Part(Content);

impl SnapshotSource for Part {
    fn resume(&mut self, _: Vec<StagedFile>) {}

    fn next_chunk(&mut self, bytes_max: usize) -> std::io::Result<Option<SnapshotData>> {
        let chunk = self.0.next_chunk(bytes_max)?;
        Ok(chunk.map(|data| SnapshotData { file: SHARED_FILE.into(), ..data }))
    }
}

#[tokio::test(start_paused = true)]
async fn snapshots_of_two_nodes_arrive_no_faster_than_that_of_one() {
    let net = TestNet::new();
    let (one, two) = pair(&net).await;
    let mut three = Side::start(&net, Person::node(3)).await;
    two.know(&[1, 3]);
    three.know(&[2]);
    three.until(2, true).await;
    let started = tokio::time::Instant::now();
    let send = |side: &Side| {
        let source = Box::new(Part(Content { chunks: 6, sent: 0 }));
        side.transport.send_snapshot(&replica(1), SnapshotHeader::default(), source)
    };
    let (first, second) = futures_util::join!(send(&one), send(&three));
    assert!(first.is_ok() && second.is_ok(), "{first:?} {second:?}");
    assert_eq!(two.heard.snapshot.lock().len(), 12 * 256 * 1024);
    // 3 MiB at 1 MiB per second; the last chunk is not waited for.
    assert!(started.elapsed() >= Duration::from_millis(2_700), "{:?}", started.elapsed());
}

/// Returns the syncs of a log that has a hundred a second. From the fifteenth second on, they take
/// sixteen times as long.
fn disturbed(at: Duration) -> JournalSyncStats {
    let late = at.saturating_sub(Duration::from_secs(15));
    let count = u64::try_from(at.as_millis() / 10).unwrap();
    JournalSyncStats { count, took: at / 32 + late * 15 / 32, ..JournalSyncStats::default() }
}

/// Starts two nodes with fast snapshots, the second one with a log that is [`disturbed`]. Returns
/// once they have run for `time`.
async fn fast_pair(net: &Arc<TestNet>, time: Duration) -> (Side, Side) {
    let started = tokio::time::Instant::now();
    let fast = |id| Person { snapshot_bytes_per_second: 8 << 20, ..Person::node(id) };
    let (one, two) = pair_of(net, fast).await;
    *two.heard.syncs.lock() = Some(disturbed);
    holdfast_runtime::sleep(time.saturating_sub(started.elapsed())).await;
    (one, two)
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_to_receive_snapshots_slowly_sends_them_slowly_too() {
    let net = TestNet::new();
    let (one, two) = fast_pair(&net, Duration::from_secs(10)).await;
    let source = Box::new(Content { chunks: 1_000, sent: 0 });
    let received = one.transport.send_snapshot(&replica(1), SnapshotHeader::default(), source);
    let _received = holdfast_runtime::spawn(received);
    holdfast_runtime::sleep(Duration::from_secs(7)).await;
    let started = tokio::time::Instant::now();
    let source = Box::new(Content { chunks: 32, sent: 0 });
    let to = PeerAddress { node: NodeId(1), ..replica(1) };
    two.transport.send_snapshot(&to, SnapshotHeader::default(), source).await.unwrap();
    // 8 MiB at the lowest rate. At the configured one, they would take a second.
    assert!(started.elapsed() >= Duration::from_secs(6), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_for_which_a_long_log_waits_is_received_fast_however_late_syncs_are() {
    let net = TestNet::new();
    let (one, two) = fast_pair(&net, Duration::from_secs(14)).await;
    *one.heard.syncs.lock() =
        Some(|_| JournalSyncStats { is_filling: true, ..JournalSyncStats::default() });
    let started = tokio::time::Instant::now();
    let source = Box::new(Content { chunks: 64, sent: 0 });
    let sent = one.transport.send_snapshot(&replica(1), SnapshotHeader::default(), source);
    assert_eq!(sent.await.unwrap().received_bytes, 16 << 20);
    assert_eq!(*two.heard.finished.lock(), 1);
    // 16 MiB at the configured rate. At the lowest one, they would take a quarter of a minute.
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_may_take_minutes_to_be_installed() {
    let net = TestNet::new();
    let (one, two) = pair(&net).await;
    *two.heard.installing.lock() = 24 * WHILE;
    let source = Box::new(Content { chunks: 1, sent: 0 });
    let sent = one.transport.send_snapshot(&replica(1), SnapshotHeader::default(), source);
    assert_eq!(sent.await.unwrap().received_bytes, 256 * 1024);
    assert_eq!(*two.heard.finished.lock(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_whose_connection_broke_goes_on_where_it_ended() {
    let net = TestNet::new();
    let (mut one, two) = pair(&net).await;
    let source = Box::new(Content { chunks: 12, sent: 0 });
    let sent = one.transport.send_snapshot(&replica(1), SnapshotHeader::default(), source);
    let sent = holdfast_runtime::spawn(sent);
    holdfast_runtime::sleep(Duration::from_millis(1_600)).await;
    net.set(Weather::Cut);
    sent.await.unwrap().unwrap_err();
    one.until(2, false).await;
    let before = two.heard.snapshot.lock().len();
    assert!((4 << 18..12 << 18).contains(&before), "{before} bytes have arrived");
    net.set(Weather::Fine);
    one.until(2, true).await;
    let source = Box::new(Content { chunks: 12, sent: 0 });
    let sent = one.transport.send_snapshot(&replica(1), SnapshotHeader::default(), source);
    // The receiver refuses bytes it already has: their `offset` would not be its position.
    assert_eq!(sent.await.unwrap().received_bytes, 12 * 256 * 1024);
    assert_eq!(*two.heard.finished.lock(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_is_given_up_is_not_installed() {
    let net = TestNet::new();
    let (one, two) = pair(&net).await;
    let source = Box::new(Content { chunks: 1_000, sent: 0 });
    let sent = one.transport.send_snapshot(&replica(1), SnapshotHeader::default(), source);
    assert!(holdfast_runtime::timeout(LIMIT, sent).await.is_err());
    holdfast_runtime::sleep(WHILE).await;
    assert_eq!(*two.heard.finished.lock(), 0);
}

/// 2 Mbit/s.
const NARROW: u64 = 250_000;

#[tokio::test(start_paused = true)]
async fn a_snapshot_over_a_narrow_link_arrives_at_once_and_lets_heartbeats_pass() {
    let net = TestNet::slow(NARROW, Duration::from_millis(30));
    let (one, two) = pair(&net).await;
    let started = tokio::time::Instant::now();
    let source = Box::new(Content { chunks: 40, sent: 0 });
    let sent = one.transport.send_snapshot(&replica(1), SnapshotHeader::default(), source);
    let heartbeats = async {
        loop {
            let sent_at = tokio::time::Instant::now();
            one.transport.heartbeat(&replica(2), AppendRequest::default(), true).await.unwrap();
            assert!(sent_at.elapsed() < 3 * LIMIT, "{:?}", sent_at.elapsed());
        }
    };
    tokio::select! {
        result = sent => assert_eq!(result.unwrap().received_bytes, 10 << 20),
        () = heartbeats => {}
    }
    assert_eq!(*two.heard.finished.lock(), 1);
    // The link needs 42 s.
    assert!(started.elapsed() < Duration::from_secs(46), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_connection_whose_ping_waits_behind_a_large_request_stays_open() {
    let net = TestNet::fair(NARROW, Duration::from_millis(30));
    let (one, _two) = pair(&net).await;
    let sent = one.transport.forward(NodeId(2), command_of(1, 4 << 20), 6 * WHILE);
    assert_eq!(sent.await.unwrap().resume_key.unwrap().len(), 4 << 20);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_ends_within_seconds_if_its_connection_falls_silent() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    let source = Box::new(Content { chunks: 1_000, sent: 0 });
    let sent = one.transport.send_snapshot(&replica(1), SnapshotHeader::default(), source);
    let sent = holdfast_runtime::spawn(sent);
    holdfast_runtime::sleep(LIMIT).await;
    net.set(Weather::Frozen);
    holdfast_runtime::timeout(WHILE, sent).await.expect("it has ended").unwrap().unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn distant_nodes_connect_although_that_takes_several_round_trips() {
    let net = TestNet::fair(NARROW, Duration::from_millis(200));
    let (one, _two) = pair(&net).await;
    let attempts = net.attempts();
    one.transport.probe(&crate::rig::address(2)).await.unwrap();
    let read = one.transport.forward(NodeId(2), command(1), WHILE);
    read.await.unwrap();
    let source = Box::new(Content { chunks: 1, sent: 0 });
    one.transport.send_snapshot(&replica(1), SnapshotHeader::default(), source).await.unwrap();
    assert_eq!(net.attempts(), attempts + 3, "a connection was given up");
}

#[tokio::test(start_paused = true)]
async fn a_probe_of_a_node_that_sends_nothing_fails_after_the_connect_timeout() {
    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    net.set(Weather::Frozen);
    let address = crate::rig::address(2);
    let probed = holdfast_runtime::timeout(LIMIT + LIMIT / 10, one.transport.probe(&address));
    let problem = probed.await.expect("it has ended").unwrap_err();
    assert!(problem.contains(&address) && problem.contains("not responding"), "{problem}");
}

#[tokio::test(start_paused = true)]
async fn a_probe_of_a_server_that_keeps_its_connection_alive_but_never_responds_fails() {
    use holdfast_runtime::net::Net;
    use tokio::io::AsyncWriteExt;

    /// An HTTP/2 frame that changes no setting.
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

    let net = TestNet::new();
    let (one, _two) = pair(&net).await;
    let address = crate::rig::address(3);
    let listener = net.bind(address.parse().unwrap()).await.unwrap();
    let serve = async {
        let mut stream = listener.accept().await.unwrap();
        while stream.write_all(&SETTINGS).await.is_ok() && stream.flush().await.is_ok() {
            holdfast_runtime::sleep(LIMIT).await;
        }
        std::future::pending::<()>().await;
    };
    let problem = tokio::select! {
        biased;
        probed = one.transport.probe(&address) => probed.unwrap_err(),
        _ = holdfast_runtime::timeout(4 * WHILE, serve) => panic!("the probe has not ended"),
    };
    assert!(problem.contains(&address) && problem.contains("not responding"), "{problem}");
}
