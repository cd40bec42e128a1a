//! Tests of scans and watches that continue after a break.

use std::time::Duration;

use bytes::Bytes;
use holdfast_client::{Client, Error, EventKind, Revision};
use holdfast_wire::status_of;
use holdfast_wire::v1::{self, ErrorCode};
use tonic::Status;

use crate::mock::{Call, Cluster, Gate, RANGES, Reply, Slow, header, refusal};
use crate::simulated::{MemoryNet, environment};

fn page(keys: &[&'static str], token: &'static str) -> Result<v1::ScanResponse, Status> {
    let entry = |key: &&'static str| v1::Entry {
        key: Bytes::from_static(key.as_bytes()),
        ..Default::default()
    };
    let entries = keys.iter().map(entry).collect();
    Ok(v1::ScanResponse { entries, resume_token: token.into(), ..Default::default() })
}

fn created(token: &'static str) -> Result<v1::WatchResponse, Status> {
    let resume_token = token.into();
    let header = header(1, 1).map(|header| v1::Header { revision: 40, ..header });
    Ok(v1::WatchResponse { watch_id: 1, created: true, header, resume_token, ..Default::default() })
}

fn put(key: &'static str, revision: u64, token: &'static str) -> Result<v1::WatchResponse, Status> {
    let entry = Some(v1::Entry { key: key.into(), revision, ..Default::default() });
    let kind = v1::watch_event::Kind::Put.into();
    Ok(v1::WatchResponse {
        watch_id: 1,
        header: header(1, 1),
        events: vec![v1::WatchEvent { kind, entry, previous: None }],
        resume_token: token.into(),
        ..Default::default()
    })
}

fn broken<T>() -> Result<T, Status> {
    Err(Status::unavailable("the connection broke"))
}

fn watches(cluster: &Cluster) -> Vec<(u64, v1::WatchCreate)> {
    cluster.asked(|call| match call {
        Call::Watch(create) => Some(create.clone()),
        _ => None,
    })
}

#[tokio::test(start_paused = true)]
async fn a_scan_goes_on_after_the_last_page_it_gave() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Scan(_), 0) => Reply::Pages(vec![page(&["a", "b"], "after-b"), broken()]),
        (Call::Scan(_), 1) => refusal(ErrorCode::NotReady, 0),
        (Call::Scan(_), _) => Reply::Pages(vec![page(&["c"], "after-c"), page(&["d"], "")]),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let entries = client.scan("").collect().await.unwrap();
    let keys: Vec<Bytes> = entries.into_iter().map(|entry| entry.key).collect();
    assert_eq!(keys, ["a", "b", "c", "d"]);
    let tokens = cluster.asked(|call| match call {
        Call::Scan(scan) => Some(scan.resume_token.clone()),
        _ => None,
    });
    let tokens: Vec<Bytes> = tokens.into_iter().map(|(_, token)| token).collect();
    assert_eq!(tokens, ["", "after-b", "after-b"]);
}

#[tokio::test(start_paused = true)]
async fn a_resumed_scan_keeps_to_its_limit() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Scan(_), 0) => Reply::Pages(vec![page(&["a", "b"], "after-b"), broken()]),
        (Call::Scan(_), _) => Reply::Pages(vec![page(&["c"], "after-c")]),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let entries = client.scan("").limit(3).collect().await.unwrap();
    assert_eq!(entries.len(), 3);
    let limits = cluster.asked(|call| match call {
        Call::Scan(scan) => Some(scan.limit),
        _ => None,
    });
    assert_eq!(limits.into_iter().map(|(_, limit)| limit).collect::<Vec<_>>(), [3, 1]);
}

#[tokio::test(start_paused = true)]
async fn an_entry_has_by_the_wall_clock_what_is_left_of_it_by_that_of_its_range() {
    // The ranges are far behind wall time, and nothing was written for 40 seconds. A node of an
    // earlier release does not say so.
    for (now_ms, left_ms) in [(vec![100_000; RANGES as usize], 30_000), (Vec::new(), 70_000)] {
        let cluster = Cluster::start(move |_, call, _| match call {
            Call::Scan(_) => {
                let point = |range_id| v1::ReadPoint { revision: 1, clock_ms: 60_000, range_id };
                let points = (1..=u64::from(RANGES)).map(point).collect();
                let entry = v1::Entry { expires_at_ms: 130_000, ..Default::default() };
                let (entries, now_ms) = (vec![entry], now_ms.clone());
                let page = v1::ScanResponse { entries, points, now_ms, ..Default::default() };
                Reply::Pages(vec![Ok(page)])
            }
            _ => Reply::Usual,
        })
        .await;
        let client = cluster.client().await;
        let wall_ms = || environment(MemoryNet).clock.wall().as_millis();
        let mut scan = client.scan("").start().unwrap();
        let begun = wall_ms();
        let entry = scan.next().await.unwrap().unwrap();
        let end = u128::from(scan.expires_at_wall_ms(&entry).unwrap());
        assert!((begun + left_ms..=wall_ms() + left_ms).contains(&end), "{left_ms}: {end}");
        assert_eq!(scan.expires_at_wall_ms(&Default::default()), None);
        assert_eq!(scan.tells_present_time(), left_ms == 30_000);
    }
}

#[tokio::test(start_paused = true)]
async fn a_scan_whose_state_is_compacted_away_says_so() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Scan(_) => refusal(ErrorCode::Compacted, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let error = client.scan("").collect().await.unwrap_err();
    assert!(matches!(error, Error::Compacted { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_watch_goes_on_from_its_token_without_gap_or_repetition() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Watch(_), 0) => {
            Reply::Watched(vec![created("t0"), put("a", 41, "t1"), put("b", 42, "t2"), broken()])
        }
        (Call::Watch(_), 1) => refusal(ErrorCode::NotHere, 0),
        (Call::Watch(_), _) => Reply::Watched(vec![created(""), put("c", 43, "t3")]),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let mut watch = client.watch_prefix("").start().await.unwrap();
    let mut seen = Vec::new();
    for _ in 0..3 {
        let batch = watch.next().await.unwrap();
        assert_eq!(batch.events[0].kind, EventKind::Put);
        seen.push(batch.events[0].entry.key.clone());
    }
    assert_eq!(seen, ["a", "b", "c"]);
    assert_eq!(watch.resume_token(), "t3");
    let tokens: Vec<Bytes> = watches(&cluster).into_iter().map(|(_, w)| w.resume_token).collect();
    assert_eq!(tokens, ["", "t2", "t2"]);
}

#[tokio::test(start_paused = true)]
async fn a_grouped_watch_returns_one_revision_at_a_time_with_a_token_that_skips_none() {
    let cluster = Cluster::start(|_, _, _| {
        let mut joined = put("a", 41, "after-43").unwrap();
        for (key, revision) in [("b", 41), ("c", 42), ("d", 43), ("e", 43)] {
            joined.events.extend(put(key, revision, "").unwrap().events);
        }
        Reply::Watched(vec![created("start"), Ok(joined)])
    })
    .await;
    let mut watch = cluster.client().await.watch_prefix("").grouped().start().await.unwrap();
    for (revision, keys, token) in [(41, "ab", "start"), (42, "c", "start"), (43, "de", "after-43")]
    {
        let batch = watch.next().await.unwrap();
        let found: Vec<u8> = batch.events.into_iter().flat_map(|event| event.entry.key).collect();
        assert_eq!((batch.revision, &found[..]), (Revision(revision), keys.as_bytes()));
        assert_eq!([&batch.resume_token, watch.resume_token()], [token; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_whose_token_expires_is_resumed_until_a_node_refuses_that() {
    let cluster = Cluster::start(|_, _, before| {
        let expired = || Err(holdfast_mock::status(ErrorCode::Unauthenticated, "expired"));
        match before {
            0 => Reply::Watched(vec![created("start"), expired()]),
            1 => Reply::Watched(vec![created("start"), put("a", 41, "after-41"), expired()]),
            _ => refusal(ErrorCode::Unauthenticated, 0),
        }
    })
    .await;
    let mut watch = cluster.client().await.watch("a").start().await.unwrap();
    assert_eq!(watch.next().await.unwrap().resume_token, "after-41");
    assert!(matches!(watch.next().await, Err(Error::Unauthenticated(_))));
    assert_eq!(watches(&cluster).len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_breaks_before_its_first_event_misses_nothing() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Watch(_), 0) => Reply::Watched(vec![created(""), broken()]),
        (Call::Watch(_), _) => Reply::Watched(vec![created(""), put("k", 41, "t1")]),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let mut watch = client.watch("k").start().await.unwrap();
    assert_eq!(watch.next().await.unwrap().events[0].entry.revision, Revision(41));
    assert_eq!(watches(&cluster)[1].1.from_revision, 41, "one after the revision it began at");
}

#[tokio::test(start_paused = true)]
async fn a_watch_over_ranges_without_a_token_ends_rather_than_leave_a_gap() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Watch(_) => Reply::Watched(vec![created(""), broken()]),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let mut watch = client.watch_prefix("").start().await.unwrap();
    let error = watch.next().await.unwrap_err();
    assert!(matches!(error, Error::StreamLost(_)), "{error}");
    assert_eq!(watches(&cluster).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_watch_before_the_compacted_revision_says_so() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Watch(_) => {
            let info = v1::ErrorInfo {
                bound: 30,
                code: ErrorCode::Compacted.into(),
                ..Default::default()
            };
            let end = v1::WatchResponse {
                canceled: true,
                cancel_error: Some(info),
                ..Default::default()
            };
            Reply::Watched(vec![Ok(end)])
        }
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let error = client.watch("k").from_revision(Revision(3)).start().await.unwrap_err();
    assert_eq!(error, Error::Compacted { oldest: Revision(30) });
}

#[tokio::test(start_paused = true)]
async fn a_slow_consumer_that_was_cancelled_goes_on_from_its_token() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Watch(_), 0) => {
            let info = v1::ErrorInfo { code: ErrorCode::Overloaded.into(), ..Default::default() };
            let resume_token = "t1".into();
            let end = v1::WatchResponse {
                canceled: true,
                cancel_error: Some(info),
                resume_token,
                ..Default::default()
            };
            Reply::Watched(vec![created("t0"), put("a", 41, "t1"), Ok(end)])
        }
        (Call::Watch(_), _) => Reply::Watched(vec![created(""), put("b", 42, "t2")]),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let mut watch = client.watch_prefix("").start().await.unwrap();
    watch.next().await.unwrap();
    assert_eq!(watch.next().await.unwrap().events[0].entry.key, "b");
    assert_eq!(watches(&cluster)[1].1.resume_token, "t1");
}

#[tokio::test(start_paused = true)]
async fn a_watch_refused_as_soon_as_it_is_created_is_not_opened_again_in_a_hurry() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Watch(_) => {
            let code = ErrorCode::Overloaded.into();
            let info = v1::ErrorInfo { code, retry_after_ms: 40, ..Default::default() };
            let end = v1::WatchResponse {
                canceled: true,
                cancel_error: Some(info),
                ..Default::default()
            };
            Reply::Watched(vec![created("t0"), Ok(end)])
        }
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let mut watch = client.watch("k").start().await.unwrap();
    let next = holdfast_runtime::timeout(Duration::from_millis(300), watch.next()).await;
    assert!(next.is_err(), "{next:?}");
    assert!(watches(&cluster).len() < 20, "{} streams", watches(&cluster).len());
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_its_node_ends_for_want_of_a_leader_goes_on_at_another() {
    let cluster = Cluster::start(|node, call, _| match call {
        Call::Watch(_) if node == 1 => {
            let info = v1::ErrorInfo { code: ErrorCode::NoQuorum.into(), ..Default::default() };
            let end = v1::WatchResponse {
                canceled: true,
                cancel_error: Some(info),
                ..Default::default()
            };
            Reply::Watched(vec![created("t0"), Ok(end)])
        }
        Call::Watch(_) => Reply::Watched(vec![created(""), put("k", 41, "t1")]),
        _ => Reply::Usual,
    })
    .await;
    for n in 1..=6 {
        let client = cluster.client().await;
        let mut watch = client.watch("k").start().await.unwrap();
        assert_eq!(watch.next().await.unwrap().events[0].entry.key, "k");
        assert_eq!(watches(&cluster).len(), 2 * n, "{:?}", watches(&cluster));
    }
}

#[tokio::test(start_paused = true)]
async fn a_scan_begun_before_its_cluster_is_reached_gives_every_key_when_called_again() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Scan(_) => Reply::Pages(vec![page(&["a", "b"], "")]),
        _ => Reply::Usual,
    })
    .await;
    let gate = Gate::shut();
    let client = cluster.builder().environment(environment(gate.clone())).build().unwrap();
    let client = client.with_deadline(Duration::from_millis(100)).unwrap();
    let mut scan = client.scan("").start().unwrap();
    let error = scan.next_page().await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    gate.open();
    // The deadline of each call is short on purpose; after a retryable error it may be repeated.
    let page = loop {
        match scan.next_page().await {
            Ok(page) => break page,
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
    };
    assert_eq!(page.expect("there are keys").entries.len(), 2);
    assert_eq!(scan.next_page().await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_scan_beyond_the_rate_of_its_keyspace_says_when_to_go_on() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Scan(_) => {
            let code = ErrorCode::Overloaded.into();
            let info = v1::ErrorInfo { code, retry_after_ms: 60_000, ..Default::default() };
            Reply::Pages(vec![page(&["a"], "after-a"), Err(status_of(info))])
        }
        _ => Reply::Usual,
    })
    .await;
    let mut scan = cluster.client().await.scan("").start().unwrap();
    assert_eq!(scan.next_page().await.unwrap().expect("there is a key").entries.len(), 1);
    let (error, minute) = (scan.next_page().await.unwrap_err(), Duration::from_secs(60));
    let is_told = matches!(error, Error::Overloaded { retry_after, .. } if retry_after == minute);
    assert!(is_told, "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_scan_that_has_failed_for_good_never_looks_complete() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Scan(_) => refusal(ErrorCode::Compacted, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let mut scan = client.scan("").start().unwrap();
    for _ in 0..2 {
        let ended = scan.next_page().await;
        assert!(matches!(ended, Err(Error::Compacted { .. })), "{ended:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_is_dropped_ends_at_its_node() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Watch(_) => Reply::Watched(vec![created("t0"), put("a", 41, "t1")]),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let mut watch = client.watch_prefix("").start().await.unwrap();
    watch.next().await.unwrap();
    drop(watch);
    let ended = cluster.watch_ended.notified();
    let ended = holdfast_runtime::timeout(Duration::from_secs(5), ended).await;
    assert!(ended.is_ok(), "the node still serves it");
    // The connection goes on: another watch of the client needs no new one.
    client.watch("k").start().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn streams_that_are_left_unread_do_not_hold_up_calls() {
    let large = || {
        let value = vec![7; 1024 * 1024].into();
        let entry = Some(v1::Entry { key: "k".into(), value, ..Default::default() });
        let kind = v1::watch_event::Kind::Put.into();
        let events = vec![v1::WatchEvent { kind, entry, previous: None }];
        Ok(v1::WatchResponse { watch_id: 1, events, ..Default::default() })
    };
    let cluster = Cluster::start(move |_, call, _| match call {
        Call::Watch(_) => Reply::Watched(vec![created("t0"), large(), large(), large()]),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let mut unread = Vec::new();
    for _ in 0..12 {
        unread.push(client.watch("k").start().await.unwrap());
    }
    // A second attempt at the only node that is asked would hide that the first one hung.
    for _ in 0..20 {
        client.get("k").await.unwrap();
    }
    assert_eq!(cluster.gets().len(), 20);
    assert!(cluster.gets().iter().all(|(node, _)| *node == 1));
    for mut watch in unread {
        assert_eq!(watch.next().await.unwrap().events.len(), 1);
    }
}

/// A watch answer that deletes an entry whose previous value has `mib` MiB.
fn large(mib: usize) -> v1::WatchResponse {
    let value = vec![7; mib << 20].into();
    let previous = Some(v1::Entry { key: "k".into(), value, ..Default::default() });
    let kind = v1::watch_event::Kind::Delete.into();
    let entry = Some(v1::Entry { key: "k".into(), ..Default::default() });
    let events = vec![v1::WatchEvent { kind, entry, previous }];
    v1::WatchResponse { watch_id: 1, events, resume_token: "t1".into(), ..Default::default() }
}

#[tokio::test(start_paused = true)]
async fn a_watch_gives_a_large_revision_and_ends_with_one_that_no_message_may_have() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Watch(_) => Reply::Watched(vec![created("t0"), Ok(large(18)), Ok(large(40))]),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let mut watch = client.watch_prefix("").previous().start().await.unwrap();
    let patience = Duration::from_secs(5);
    let next = holdfast_runtime::timeout(patience, watch.next()).await.expect("an event");
    assert_eq!(next.unwrap().events.len(), 1);
    let next = holdfast_runtime::timeout(patience, watch.next()).await.expect("an end");
    assert!(matches!(next, Err(Error::TooLarge { .. })), "{next:?}");
    assert_eq!(watches(&cluster).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_revision_in_parts_is_given_whole_though_the_stream_breaks_between_them() {
    let part = |key, more| {
        let message = put(key, 41, if more { "" } else { "t1" });
        message.map(|message| v1::WatchResponse { more, ..message })
    };
    let cluster = Cluster::start(move |_, call, before| match (call, before) {
        (Call::Watch(_), 0) => Reply::Watched(vec![created("t0"), part("a", true), broken()]),
        (Call::Watch(_), _) => {
            let parts = [part("a", true), part("b", true), part("c", false)];
            Reply::Watched([created("")].into_iter().chain(parts).collect())
        }
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let mut watch = client.watch_prefix("").start().await.unwrap();
    let batch = watch.next().await.unwrap();
    let keys: Vec<_> = batch.events.iter().map(|event| event.entry.key.clone()).collect();
    assert_eq!(keys, ["a", "b", "c"]);
    assert_eq!((batch.resume_token, watches(&cluster).len()), ("t1".into(), 2));
    assert!(watches(&cluster).iter().all(|(_, create)| create.parts));
}

#[tokio::test(start_paused = true)]
async fn a_page_that_takes_most_of_the_deadline_is_waited_for() {
    // Because of a slow link, or because many keys before the first one were deleted.
    for is_link in [true, false] {
        let cluster = Cluster::start(move |_, call, _| match call {
            Call::Scan(scan) if scan.limit == 1 && is_link => Reply::Pages(vec![page(&["a"], "")]),
            Call::Scan(_) => Reply::PagesAfter(Duration::from_secs(4), vec![page(&["a"], "")]),
            _ => Reply::Usual,
        })
        .await;
        let client = cluster.client().await;
        let mut scan = client.scan("").deadline(Duration::from_secs(5)).start().unwrap();
        assert_eq!(scan.next_page().await.unwrap().expect("there is a key").entries.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_scan_leaves_a_node_that_does_not_reach_one_of_its_ranges() {
    let first = std::sync::OnceLock::new();
    // The node answers every request that does not need that range.
    let cluster = Cluster::start(move |node, call, _| match call {
        Call::Scan(_) if node == *first.get_or_init(|| node) => {
            Reply::PagesAfter(Duration::from_secs(60), Vec::new())
        }
        Call::Scan(_) => Reply::Pages(vec![page(&["a"], "")]),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let mut scan = client.scan("").deadline(Duration::from_secs(5)).start().unwrap();
    assert_eq!(scan.next_page().await.unwrap().expect("there is a key").entries.len(), 1);
}

/// Returns a client that takes far longer to connect than [`in_moments`] waits at a time.
async fn slow_client(cluster: &Cluster) -> Client {
    let environment = environment(Slow(Duration::from_millis(200)));
    cluster.builder().environment(environment).connect().await.unwrap()
}

/// Makes a call again each time that it has no answer within a moment.
async fn in_moments<T>(mut call: impl AsyncFnMut() -> T) -> T {
    let answered = async {
        loop {
            let answer = holdfast_runtime::timeout(Duration::from_millis(20), call()).await;
            if let Ok(answer) = answer {
                return answer;
            }
        }
    };
    let answered = holdfast_runtime::timeout(Duration::from_secs(10), answered).await;
    answered.expect("it does not begin anew each time")
}

#[tokio::test(start_paused = true)]
async fn a_watch_gets_to_another_node_although_its_caller_waits_only_for_moments() {
    let cluster = Cluster::start(|node, call, _| match call {
        Call::Watch(_) if node == 1 => Reply::Watched(vec![created("t0")]),
        Call::Watch(_) => Reply::Watched(vec![created(""), put("k", 41, "t1")]),
        _ => Reply::Usual,
    })
    .await;
    let client = slow_client(&cluster).await;
    let mut watch = client.watch("k").start().await.unwrap();
    cluster.kill(1);
    let batch = in_moments(async || watch.next().await).await.unwrap();
    assert_eq!(batch.events[0].entry.key, "k");
}

#[tokio::test(start_paused = true)]
async fn a_scan_begins_although_its_caller_waits_only_for_moments() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Scan(_) => Reply::Pages(vec![page(&["a", "b"], "")]),
        _ => Reply::Usual,
    })
    .await;
    let mut scan = slow_client(&cluster).await.scan("").start().unwrap();
    for key in ["a", "b"] {
        let entry = in_moments(async || scan.next().await).await.unwrap();
        assert_eq!(entry.map(|entry| entry.key), Some(key.into()));
    }
    assert_eq!(scan.next().await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn an_election_is_observed_although_its_caller_waits_only_for_moments() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Watch(_) => Reply::Watched(vec![created("t0")]),
        _ => Reply::Usual,
    })
    .await;
    let mut leaders = slow_client(&cluster).await.election("e").observe();
    assert_eq!(in_moments(async || leaders.next().await).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn snapshot_and_watch_token_fail_with_a_server_that_ignores_them() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await;
    assert!(matches!(client.scan("a").snapshot().collect().await, Err(Error::Unimplemented(_))));
    assert!(matches!(client.scan("a").collect_and_watch().await, Err(Error::Unimplemented(_))));
    assert!(matches!(client.follow("a").next().await, Err(Error::Unimplemented(_))));
    let interval = client.scan_range("a", "b").collect_and_watch().await;
    assert!(matches!(interval, Err(Error::Invalid(_))));
}
