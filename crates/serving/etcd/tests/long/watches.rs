//! Watches: many on one stream.

use std::collections::VecDeque;

use holdfast_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use holdfast_wire::etcd::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use holdfast_wire::etcd::mvccpb::Event;
use holdfast_wire::etcd::mvccpb::event::EventType;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::harness::{Running, put, soon};

/// A watch stream.
pub struct Watching {
    requests: mpsc::Sender<WatchRequest>,
    answers: Streaming<WatchResponse>,
    waiting: VecDeque<Seen>,
}

/// An event, and the watch that received it.
#[derive(Clone, Debug, PartialEq)]
pub struct Seen {
    pub watch: i64,
    pub key: String,
    pub is_put: bool,
    pub revision: i64,
}

impl Seen {
    fn of(watch: i64, event: Event) -> Self {
        let is_put = event.r#type() == EventType::Put;
        let kv = event.kv.unwrap();
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        Self { watch, key: text(&kv.key), is_put, revision: kv.mod_revision }
    }
}

/// Returns a request for every change from now on.
pub fn everything() -> WatchCreateRequest {
    let (key, range_end) = ("\0".into(), "\0".into());
    WatchCreateRequest { key, range_end, ..Default::default() }
}

fn of(key: &str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.to_owned().into(), ..Default::default() }
}

impl Watching {
    pub async fn begin(running: &Running) -> Self {
        let (requests, receiver) = mpsc::channel(16);
        let mut client = running.watch().await;
        let answers = soon(client.watch(ReceiverStream::new(receiver))).await.unwrap();
        Self { requests, answers: answers.into_inner(), waiting: VecDeque::new() }
    }

    async fn ask(&self, union: RequestUnion) {
        let request = WatchRequest { request_union: Some(union) };
        soon(self.requests.send(request)).await.unwrap();
    }

    /// Returns the next answer, whose header must name the node that sent it.
    pub async fn answer(&mut self) -> WatchResponse {
        let answer = soon(self.answers.message()).await.unwrap().expect("the stream has ended");
        let header = answer.header.unwrap();
        assert!(header.cluster_id != 0 && header.member_id != 0 && header.raft_term != 0);
        answer
    }

    /// Requests a watch; returns the answer.
    pub async fn create(&mut self, create: WatchCreateRequest) -> WatchResponse {
        self.ask(RequestUnion::CreateRequest(create)).await;
        let answer = self.answer().await;
        assert!(answer.created, "{answer:?}");
        answer
    }

    /// Returns the next `count` events.
    pub async fn events(&mut self, count: usize) -> Vec<Seen> {
        while self.waiting.len() < count {
            let answer = self.answer().await;
            assert!(!answer.canceled && !answer.events.is_empty(), "{answer:?}");
            let seen = answer.events.into_iter().map(|event| Seen::of(answer.watch_id, event));
            self.waiting.extend(seen);
        }
        self.waiting.drain(..count).collect()
    }
}

fn told(events: &[Seen]) -> Vec<(&str, bool, i64)> {
    events.iter().map(|event| (event.key.as_str(), event.is_put, event.revision)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_stream_serves_more_than_ten_thousand_watches() {
    const WATCHES: i64 = 10_100;
    let running = Running::start().await;
    let mut watching = Watching::begin(&running).await;
    for first in (0..WATCHES).step_by(100) {
        for id in first..first + 100 {
            watching.ask(RequestUnion::CreateRequest(of(&format!("k{id}")))).await;
        }
        for id in first..first + 100 {
            let created = watching.answer().await;
            assert_eq!((created.watch_id, created.canceled), (id, false), "{created:?}");
        }
    }
    let mut kv = running.kv().await;
    for id in [1, WATCHES - 1] {
        put(&mut kv, &format!("k{id}"), "v").await;
        assert_eq!(watching.events(1).await[0].watch, id);
    }
    watching.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    let progress = watching.answer().await;
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, 3));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_is_never_behind_the_events_of_any_watch() {
    // So many that writes are usually applied between the first report and the last.
    const WATCHES: usize = 200;
    const LAST: i64 = 40;
    let running = Running::start().await;
    let mut kv = running.kv().await;
    let mut watching = Watching::begin(&running).await;
    for id in 0..WATCHES {
        watching.create(of(if id % 10 == 1 { "busy" } else { "quiet" })).await;
    }
    let write = async {
        for _ in 2..=LAST {
            put(&mut kv, "busy", "v").await;
        }
    };
    let read = async {
        let mut seen = [0; WATCHES];
        while seen[0] < LAST {
            watching.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
            loop {
                let answer = watching.answer().await;
                let revision = answer.header.unwrap().revision;
                let ids = usize::try_from(answer.watch_id).map_or(0..WATCHES, |id| id..id + 1);
                for seen in &mut seen[ids] {
                    assert!(revision >= *seen, "after revision {seen}: {answer:?}");
                    *seen = revision;
                }
                // The first watch has no events, so this is the response to the request.
                if answer.watch_id <= 0 {
                    break;
                }
            }
        }
    };
    tokio::join!(write, read);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_request_does_not_move_a_watch_created_after_it() {
    // So many that the next request is usually executed before all have reported.
    const WATCHES: i64 = 1_000;
    let running = Running::start().await;
    let mut watching = Watching::begin(&running).await;
    for id in 0..WATCHES {
        watching.create(of(&format!("k{id}"))).await;
    }
    watching.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    let late = WatchCreateRequest { start_revision: 100, ..of("late") };
    watching.ask(RequestUnion::CreateRequest(late)).await;
    let first = watching.answer().await;
    if first.created {
        for id in 0..WATCHES {
            assert_eq!(watching.answer().await.watch_id, id);
        }
    } else {
        assert_eq!(first.watch_id, -1);
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_above_the_memory_limit_is_refused_with_the_reason_until_another_is_canceled() {
    let running = Running::start_with(&["admission.watch_bytes_max=1MiB"]).await;
    let mut watching = Watching::begin(&running).await;
    let mut count = 0;
    let refused = loop {
        let created = watching.create(of(&format!("k{count:04}"))).await;
        if created.canceled {
            break created;
        }
        count += 1;
        assert!(count < 2_000, "watches are not charged");
    };
    assert!(count >= 200, "only {count} watches fit");
    assert_eq!(refused.watch_id, -1);
    assert!(refused.cancel_reason.starts_with("etcdserver: too many requests"), "{refused:?}");
    assert!(refused.cancel_reason.contains("admission.watch_bytes_max"), "{refused:?}");
    watching.ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 0 })).await;
    assert!(watching.answer().await.canceled);
    soon(async { while watching.create(of("other")).await.canceled {} }).await;
    put(&mut running.kv().await, "k0001", "v").await;
    assert_eq!(watching.events(1).await[0].watch, 1);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_is_told_for_all_watches_behind_their_events_and_not_before_a_beginning() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    let mut watching = Watching::begin(&running).await;
    watching.create(of("a")).await;
    watching.create(everything()).await;
    put(&mut kv, "b", "1").await;
    assert_eq!(told(&watching.events(1).await), [("b", true, 2)]);
    watching.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    let progress = watching.answer().await;
    assert_eq!((progress.watch_id, progress.events.len()), (-1, 0));
    assert_eq!(progress.header.unwrap().revision, 2);
    watching.create(WatchCreateRequest { start_revision: 50, ..of("a") }).await;
    watching.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    put(&mut kv, "b", "2").await;
    assert_eq!(told(&watching.events(1).await), [("b", true, 3)], "no progress in between");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_watch_that_wants_to_is_told_how_far_it_is() {
    let running = Running::start_with(&["etcd.progress_notify_interval_ms=100"]).await;
    let mut kv = running.kv().await;
    put(&mut kv, "b", "1").await;
    let mut watching = Watching::begin(&running).await;
    watching.create(of("a")).await;
    let quiet = watching.create(WatchCreateRequest { progress_notify: true, ..of("a") }).await;
    let progress = watching.answer().await;
    assert_eq!((progress.watch_id, progress.events.len()), (quiet.watch_id, 0));
    assert_eq!(progress.header.unwrap().revision, 2);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_revision_comes_in_pieces_where_that_is_wanted() {
    use holdfast_wire::etcd::etcdserverpb::TxnRequest;
    use holdfast_wire::etcd::etcdserverpb::request_op::Request as Step;
    let running = Running::start_with(&["etcd.request_bytes_max=1048576"]).await;
    let mut kv = running.kv().await;
    let mut watching = Watching::begin(&running).await;
    let create = WatchCreateRequest { fragment: true, prev_kv: true, ..everything() };
    watching.create(create).await;
    let value = "x".repeat(300_000);
    for _ in 0..2 {
        let put = |n: usize| super::harness::put_request(&format!("k{n}"), &value);
        let success = (0..3).map(|n| super::keys::step(Step::RequestPut(put(n)))).collect();
        soon(kv.txn(TxnRequest { success, ..Default::default() })).await.unwrap();
    }
    let mut pieces = Vec::new();
    while pieces.iter().map(|piece: &WatchResponse| piece.events.len()).sum::<usize>() < 6 {
        pieces.push(watching.answer().await);
    }
    assert!(pieces.iter().any(|piece| piece.fragment), "the second revision is 1.8 MB");
    assert!(!pieces.last().unwrap().fragment);
    running.stop().await;
}
