//! Waits for locks and elections, in both APIs, outlast the deadlines that limit other requests.

use std::time::Duration;

use holdfast_runtime::sleep;
use holdfast_wire::etcd::v3electionpb::election_client::ElectionClient;
use holdfast_wire::etcd::v3electionpb::{CampaignRequest, ResignRequest};
use holdfast_wire::etcd::v3lockpb::{LockRequest, UnlockRequest, lock_client};
use holdfast_wire::v1::lock_client::LockClient;
use holdfast_wire::v1::{LockAcquireRequest, LockInspectRequest, LockReleaseRequest};
use tonic::Request;

use super::harness::{PATIENCE, Running, soon};

const SETTINGS: &[&str] = &["limits.deadline_default_ms=2000", "limits.deadline_max_ms=2000"];
/// Longer than both.
const HELD_FOR: Duration = Duration::from_millis(2_500);

fn acquire(owner: u8) -> LockAcquireRequest {
    let (name, owner) = ("l".into(), vec![owner; 16].into());
    LockAcquireRequest { name, owner, ttl_ms: 60_000, wait: true, ..Default::default() }
}

/// Returns the number of waiters for the lock.
async fn waiters(node: &Running) -> u64 {
    let inspect = LockInspectRequest { name: "l".into(), ..Default::default() };
    let answer = LockClient::new(node.channel().await).inspect(inspect).await;
    answer.map_or(0, |answer| answer.into_inner().state.unwrap().waiters)
}

/// One waiter is at the leader, and two are forwarded to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_keep_their_places_beyond_the_default_and_maximum_deadline() {
    let nodes = Running::several(&[SETTINGS; 3]).await;
    let channel = nodes[0].channel().await;
    let mut native = LockClient::new(channel.clone());
    let mut locks = lock_client::LockClient::new(channel.clone());
    let mut elections = ElectionClient::new(channel);
    let lock = || LockRequest { name: "door".into(), lease: 0 };
    let campaign = || CampaignRequest { name: "office".into(), ..Default::default() };
    assert!(soon(native.acquire(acquire(0))).await.unwrap().into_inner().acquired);
    let key = soon(locks.lock(lock())).await.unwrap().into_inner().key;
    let leader = soon(elections.campaign(campaign())).await.unwrap().into_inner().leader;

    let mut waiting = Vec::new();
    for (owner, node) in (1..).zip(&nodes) {
        let mut request = Request::new(acquire(owner));
        if owner == 2 {
            request.set_timeout(PATIENCE);
        }
        let mut client = LockClient::new(node.channel().await);
        waiting.push(tokio::spawn(async move { client.acquire(request).await }));
        soon(async {
            while waiters(node).await < u64::from(owner) {
                sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
    }
    let (mut locker, mut candidate) = (locks.clone(), elections.clone());
    let locking = tokio::spawn(async move { locker.lock(lock()).await });
    let campaigning = tokio::spawn(async move { candidate.campaign(campaign()).await });
    sleep(HELD_FOR).await;
    assert!(!locking.is_finished() && !campaigning.is_finished());

    for (holder, next) in (0..).zip(waiting) {
        assert!(!next.is_finished(), "waiter {} has given up", holder + 1);
        let LockAcquireRequest { name, owner, .. } = acquire(holder);
        let release = LockReleaseRequest { name, owner, ..Default::default() };
        assert!(soon(native.release(release)).await.unwrap().into_inner().released);
        assert!(soon(next).await.unwrap().unwrap().into_inner().acquired);
    }
    soon(locks.unlock(UnlockRequest { key })).await.unwrap();
    soon(locking).await.unwrap().unwrap();
    soon(elections.resign(ResignRequest { leader })).await.unwrap();
    soon(campaigning).await.unwrap().unwrap();
    for node in nodes {
        node.stop().await;
    }
}
