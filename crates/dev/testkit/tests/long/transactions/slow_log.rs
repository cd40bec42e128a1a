//! The log of slow requests: each cause of a delay shows in its own stage.

use std::time::Duration;

use holdfast_node::versions::NEWEST;
use holdfast_runtime::timeout;
use holdfast_wire::v1::kv_client::KvClient;
use holdfast_wire::v1::lock_client::LockClient;
use holdfast_wire::v1::{GetRequest, LockAcquireRequest, PutRequest};
use tonic::Request;

use super::point;
use super::requests::{A, ALL, B, Key, increment};
use super::scene::{BANK, Pending, SECOND, Scene, trace_at};

const TRACE_ID: &str = "00112233445566778899aabbccddeeff";
/// A delay that makes a request slow, and is too short to cost a node its leaderships.
const DELAY: Duration = Duration::from_millis(1_500);
/// The time after which an impatient client gives up.
const IMPATIENCE: Duration = Duration::from_millis(1_200);
const STAGES: [&str; 8] =
    ["admission", "forwarding", "replication", "sync", "apply", "claim", "read", "other"];

/// The lines about the slow requests of a scene that have the trace ID.
#[derive(Debug)]
struct SlowLog(Vec<String>);

impl SlowLog {
    fn of(script: impl FnOnce(&mut Scene<'_>) + Send + 'static) -> Self {
        let mut lines = trace_at(NEWEST, script).lines();
        lines.retain(|line| line.contains("slow request") && line.contains(TRACE_ID));
        Self(lines)
    }

    /// Returns the only line of `node` about `operation`, whose time must nearly all be in `stage`.
    #[track_caller]
    fn blames(&self, node: &str, operation: &str, stage: &str) -> &str {
        let is_wanted = |line: &&String| {
            line.contains(&format!(" {node} ")) && line.contains(&format!("{operation}\" "))
        };
        let lines: Vec<_> = self.0.iter().filter(is_wanted).collect();
        let [line] = lines[..] else { panic!("not one {operation} at {node}: {self:#?}") };
        let ms = |name: &str| -> u64 {
            let (_, rest) = line.split_once(&format!(" {name}_ms=")).unwrap();
            rest.split(' ').next().unwrap().parse().unwrap()
        };
        assert!(ms(stage) >= ms("elapsed") * 8 / 10, "not {stage}: {line}");
        let sum: u64 = STAGES.into_iter().map(ms).sum();
        assert!(sum <= ms("elapsed") && ms("elapsed") <= sum + STAGES.len() as u64, "{line}");
        line
    }
}

fn traced<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let parent = format!("00-{TRACE_ID}-0123456789abcdef-01");
    request.metadata_mut().insert("traceparent", parent.parse().unwrap());
    request
}

fn put(scene: &mut Scene<'_>, machine: usize, key: Key) -> Pending<bool> {
    let put =
        PutRequest { keyspace: BANK.into(), key: key.into(), value: "7".into(), ..<_>::default() };
    scene.connect(machine, async |channel| KvClient::new(channel).put(traced(put)).await.is_ok())
}

fn get(scene: &mut Scene<'_>, machine: usize, key: Key) -> Pending<bool> {
    let mut get = traced(GetRequest { keyspace: BANK.into(), key: key.into(), ..<_>::default() });
    get.set_timeout(2 * DELAY);
    scene.connect(machine, async |channel| KvClient::new(channel).get(get).await.is_ok())
}

fn hang(scene: &mut Scene<'_>, machines: &[usize]) {
    machines.iter().for_each(|machine| scene.cluster.hang(*machine, DELAY));
}

#[test]
fn forwarded_write_shows_the_slow_sync_of_its_leader_on_both_nodes() {
    let log = SlowLog::of(|scene| {
        let fast = put(scene, 1, A);
        assert!(scene.finish(fast));
        hang(scene, &[0, 1, 2]);
        let slow = put(scene, 1, A);
        assert!(scene.finish(slow));
    });
    let line = log.blames("n2", "/holdfast.v1.Kv/Put", "sync");
    assert!(line.contains("outcome=\"ok\"") && line.contains("forwarded_to=1"), "{line}");
    log.blames("n1", "forwarded write", "sync");
    assert_eq!(log.0.len(), 2, "{log:#?}");
}

#[test]
fn slow_disks_of_followers_show_as_replication() {
    let log = SlowLog::of(|scene| {
        hang(scene, &[1, 2]);
        let slow = put(scene, 0, A);
        assert!(scene.finish(slow));
    });
    let line = log.blames("n1", "/holdfast.v1.Kv/Put", "replication");
    assert!(line.contains("range=") && !line.contains("forwarded_to"), "{line}");
}

#[test]
fn reads_and_writes_of_a_claimed_key_show_the_claim() {
    let log = SlowLog::of(|scene| {
        let barrier = scene.hold(point::HAS_VOTES);
        let transaction = scene.send(0, increment(&ALL));
        scene.reach(&barrier);
        let waiting = [put(scene, 2, B), get(scene, 1, B)];
        scene.wait(DELAY);
        drop(barrier);
        assert!(scene.finish(transaction).is_ok());
        assert_eq!(waiting.map(|request| scene.finish(request)), [true; 2]);
    });
    log.blames("n3", "/holdfast.v1.Kv/Put", "claim");
    log.blames("n2", "/holdfast.v1.Kv/Get", "claim");
}

#[test]
fn transaction_across_ranges_shows_the_stages_of_its_parts() {
    let log = SlowLog::of(|scene| {
        let barrier = scene.hold(point::SENDS_FINISH);
        let sent = scene.connect(2, async |channel| {
            KvClient::new(channel).txn(traced(increment(&ALL))).await.is_ok()
        });
        scene.reach(&barrier);
        hang(scene, &[0, 1, 2]);
        drop(barrier);
        assert!(scene.finish(sent));
    });
    log.blames("n3", "/holdfast.v1.Kv/Txn", "sync");
    log.blames("n1", "forwarded transaction", "sync");
}

#[test]
fn requests_whose_client_gives_up_show_what_they_were_waiting_for() {
    let log = SlowLog::of(|scene| {
        let barrier = scene.hold(point::HAS_VOTES);
        let transaction = scene.connect(0, async |channel| {
            let mut kv = KvClient::new(channel);
            timeout(IMPATIENCE, kv.txn(traced(increment(&[A, B])))).await.is_err()
        });
        scene.reach(&barrier);
        hang(scene, &[0, 1, 2]);
        drop(barrier);
        let write = scene.connect(0, async |channel| {
            let put =
                PutRequest { keyspace: BANK.into(), key: A.sibling().into(), ..<_>::default() };
            timeout(IMPATIENCE, KvClient::new(channel).put(traced(put))).await.is_err()
        });
        scene.wait(2 * DELAY);
        assert!(scene.finish(transaction) && scene.finish(write));
    });
    for operation in ["/holdfast.v1.Kv/Txn", "/holdfast.v1.Kv/Put"] {
        let line = log.blames("n1", operation, "sync");
        assert!(line.contains("outcome=\"abandoned\""), "{line}");
    }
}

#[test]
fn request_that_finds_no_leader_shows_forwarding_and_its_error() {
    let log = SlowLog::of(|scene| {
        [1, 2].into_iter().for_each(|machine| scene.cluster.kill(machine));
        scene.wait(3 * SECOND);
        let failed = put(scene, 0, B);
        assert!(!scene.finish(failed));
        [1, 2].into_iter().for_each(|machine| scene.cluster.start(machine));
    });
    let line = log.blames("n1", "/holdfast.v1.Kv/Put", "forwarding");
    assert!(line.contains("outcome=\"Unavailable\""), "{line}");
}

#[test]
fn wait_for_a_lock_is_not_slow_but_a_delayed_attempt_is() {
    let acquire = |scene: &mut Scene<'_>, owner: &'static str, wait: bool| {
        let request = traced(LockAcquireRequest {
            keyspace: BANK.into(),
            name: A.into(),
            owner: owner.into(),
            ttl_ms: 3_000,
            wait,
            ..<_>::default()
        });
        let sent =
            scene.connect(1, async |channel| LockClient::new(channel).acquire(request).await);
        assert!(scene.finish(sent).is_ok());
    };
    let log = SlowLog::of(move |scene| {
        hang(scene, &[0, 1, 2]);
        acquire(scene, "the first owner.", false);
        let began = scene.cluster.elapsed();
        acquire(scene, "the second owner", true);
        assert!(scene.cluster.elapsed() > began + SECOND);
    });
    log.blames("n2", "/holdfast.v1.Lock/Acquire", "sync");
    assert_eq!(log.0.len(), 2, "{log:#?}");
}
