//! Tests of following a prefix: its cost, its consistency, and its status.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use holdfast_client::{Error, Follow};
use holdfast_runtime::{sleep, timeout};
use holdfast_wire::v1::{self, ErrorCode, watch_event::Kind};
use tokio::sync::broadcast;
use tonic::Status;

use crate::mock::{Call, Cluster, Reply, refusal};
use crate::store::Store;

const MOMENT: Duration = Duration::from_millis(20);
const SECOND: Duration = Duration::from_secs(1);

/// A follower that has got its first state, `a=0` and `b=0`, and nodes whose events the test sends.
struct Scene {
    store: Store,
    cluster: Cluster,
    messages: broadcast::Sender<Result<v1::WatchResponse, Status>>,
    follow: Follow,
}

impl Scene {
    async fn start(
        intercept: impl Fn(&Store, &Call, usize) -> Option<Reply> + Send + Sync + 'static,
    ) -> Self {
        let messages = broadcast::Sender::new(16);
        let sent = messages.clone();
        let (store, cluster) = Store::start_with(move |store, call, before| {
            let watched = || {
                let created = v1::WatchResponse { created: true, ..<_>::default() };
                let later = stream::unfold(sent.subscribe(), async |mut messages| {
                    Some((messages.recv().await.ok()?, messages))
                });
                Reply::Watching(stream::iter([Ok(created)]).chain(later).boxed())
            };
            intercept(store, call, before).or_else(|| matches!(call, Call::Watch(_)).then(watched))
        })
        .await;
        store.put("a", "0");
        store.put("b", "0");
        let follow = cluster.client().await.follow("");
        assert!(follow.status().outdated().is_some());
        let mut scene = Self { store, cluster, messages, follow };
        assert_eq!(scene.next().await, "a=0,b=0");
        sleep(SECOND).await;
        scene
    }

    async fn next(&mut self) -> String {
        let entries = timeout(60 * SECOND, self.follow.next()).await.unwrap().unwrap();
        let pairs = entries.iter();
        let pairs =
            pairs.map(|it| format!("{}={}", it.key.escape_ascii(), it.value.escape_ascii()));
        pairs.collect::<Vec<_>>().join(",")
    }

    fn send(&self, kind: Kind, entry: v1::Entry) {
        let events = vec![v1::WatchEvent { kind: kind.into(), entry: Some(entry), previous: None }];
        self.messages.send(Ok(v1::WatchResponse { events, ..<_>::default() })).unwrap();
    }

    fn put(&self, key: &'static str, value: &'static str) {
        self.send(Kind::Put, self.store.put(key, value));
    }

    /// Returns the numbers of scans, watches and confirmations so far.
    fn requests(&self) -> [usize; 3] {
        let kinds: [fn(&Call) -> bool; 3] = [
            |call| matches!(call, Call::Scan(_)),
            |call| matches!(call, Call::Watch(_)),
            |call| matches!(call, Call::Txn(_)),
        ];
        kinds.map(|is_kind| self.cluster.asked(|call| is_kind(call).then_some(())).len())
    }
}

#[tokio::test(start_paused = true)]
async fn change_costs_one_confirmation_and_survives_cancellation() {
    let mut scene = Scene::start(|_, _, _| None).await;
    scene.put("a", "1");
    assert_eq!(scene.next().await, "a=1,b=0");
    scene.put("c", "1");
    scene.store.delete("b");
    scene.send(Kind::Delete, v1::Entry { key: "b".into(), revision: 9, ..<_>::default() });
    assert!(timeout(4 * MOMENT, scene.follow.next()).await.is_err());
    assert_eq!(scene.next().await, "a=1,c=1");
    assert!(timeout(9 * SECOND, scene.follow.next()).await.is_err());
    assert_eq!(scene.requests(), [1, 1, 2]);
    assert!(timeout(56 * SECOND, scene.follow.next()).await.is_err());
    assert_eq!(scene.requests(), [1, 1, 8], "an idle state is confirmed every 10 s");
    for (_, call) in scene.cluster.log.lock().iter() {
        if let Call::Txn(txn) = call {
            let shape = v1::TxnRequest { compares: txn.compares[..1].to_vec(), ..<_>::default() };
            assert_eq!(*txn, shape);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn half_of_a_transaction_is_not_returned() {
    let mut scene = Scene::start(|_, _, _| None).await;
    let late = scene.store.put("b", "1");
    scene.put("a", "1");
    assert!(timeout(MOMENT, scene.follow.next()).await.is_err());
    scene.send(Kind::Put, late);
    assert_eq!((scene.next().await, scene.requests()), ("a=1,b=1".to_owned(), [1, 1, 2]));
    // The event of this half does not arrive in time.
    scene.store.put("b", "2");
    scene.put("a", "2");
    assert_eq!(scene.next().await, "a=2,b=2");
    sleep(MOMENT).await;
    assert_eq!(scene.requests(), [2, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn three_failed_confirmations_lead_to_a_scan() {
    let fails = |_: &Store, call: &Call, _| {
        matches!(call, Call::Txn(_)).then(|| Reply::Txn(<_>::default()))
    };
    let mut scene = Scene::start(fails).await;
    while timeout(MOMENT, scene.follow.next()).await.is_err() {
        scene.put("a", "1");
    }
    assert!(matches!(scene.requests(), [2, _, 3]));
}

#[tokio::test(start_paused = true)]
async fn server_that_refuses_the_confirmation_gets_only_scans() {
    for code in [ErrorCode::Invalid, ErrorCode::FailedPrecondition] {
        let refuses =
            move |_: &Store, call: &Call, _| matches!(call, Call::Txn(_)).then(|| refusal(code, 0));
        let mut scene = Scene::start(refuses).await;
        for value in ["1", "2"] {
            scene.put("a", value);
            assert_eq!(scene.next().await, format!("a={value},b=0"));
            sleep(MOMENT).await;
        }
        assert_eq!(scene.requests(), [3, 3, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn watch_that_ends_is_replaced_after_a_scan() {
    let mut scene = Scene::start(|_, _, _| None).await;
    for code in [ErrorCode::Compacted, ErrorCode::PermissionDenied] {
        scene.messages.send(Err(holdfast_mock::status(code, ""))).unwrap();
        if code == ErrorCode::PermissionDenied {
            assert!(matches!(scene.follow.next().await, Err(Error::PermissionDenied(_))));
            assert!(scene.follow.status().outdated().unwrap().last_error.is_some());
        }
        assert_eq!(scene.next().await, "a=0,b=0");
        assert_eq!(scene.follow.status().outdated(), None);
        sleep(MOMENT).await;
    }
}

#[tokio::test(start_paused = true)]
async fn state_is_outdated_from_a_change_until_the_next_one_is_returned() {
    let mut scene = Scene::start(|_, _, _| None).await;
    let status = scene.follow.status();
    assert_eq!(status.outdated(), None);
    scene.put("a", "1");
    sleep(SECOND).await;
    assert_eq!(scene.requests(), [1, 1, 0]);
    // The state that this requests is produced, but not returned.
    assert!(timeout(Duration::ZERO, scene.follow.next()).await.is_err());
    sleep(SECOND + MOMENT).await;
    let outdated = status.outdated().unwrap();
    assert_eq!((outdated.elapsed.as_secs(), outdated.last_error), (2, None));
    scene.next().await;
    assert_eq!(status.outdated(), None);
    drop(scene.follow);
    assert!(status.outdated().is_some());
    timeout(SECOND, scene.cluster.watch_ended.notified()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn state_is_outdated_while_the_watch_cannot_resume() {
    let is_down = Arc::new(AtomicBool::new(false));
    let seen = is_down.clone();
    let refuses = move |_: &Store, _: &Call, _| {
        seen.load(Ordering::Relaxed).then(|| refusal(ErrorCode::NoQuorum, 0))
    };
    let scene = Scene::start(refuses).await;
    is_down.store(true, Ordering::Relaxed);
    scene.messages.send(Err(Status::unavailable("the connection broke"))).unwrap();
    sleep(10 * SECOND + MOMENT).await;
    let outdated = scene.follow.status().outdated().unwrap();
    assert!(outdated.elapsed >= 10 * SECOND && outdated.last_error.is_some(), "{outdated:?}");
    is_down.store(false, Ordering::Relaxed);
    sleep(10 * SECOND).await;
    assert_eq!(scene.follow.status().outdated(), None);
}

#[tokio::test(start_paused = true)]
async fn change_that_the_watch_does_not_deliver_is_noticed() {
    let mut scene = Scene::start(|_, _, _| None).await;
    scene.store.put("a", "1");
    sleep(10 * SECOND).await;
    assert!(scene.follow.status().outdated().is_some());
    assert_eq!(scene.next().await, "a=1,b=0");
}
