//! Locks and leases.

use std::time::Duration;

use bytes::Bytes;
use holdfast_client::{Error, LeaseId};
use holdfast_runtime::Deadline;
use holdfast_wire::v1::{self, ErrorCode};
use parking_lot::Mutex;

use crate::mock::{Call, Cluster, Reply, refusal, unknown};
use crate::simulated::{drive, until};

fn released(cluster: &Cluster) -> Vec<Bytes> {
    let released = cluster.asked(|call| match call {
        Call::Release(release) => Some(release.owner.clone()),
        _ => None,
    });
    released.into_iter().map(|(_, owner)| owner).collect()
}

fn owners(cluster: &Cluster) -> Vec<Bytes> {
    let asked = cluster.asked(|call| match call {
        Call::Acquire(acquire) => Some(acquire.owner.clone()),
        _ => None,
    });
    asked.into_iter().map(|(_, owner)| owner).collect()
}

#[tokio::test(start_paused = true)]
async fn an_acquirer_asks_again_under_the_same_name() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Acquire(_), 0) => unknown(),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let guard = client.lock("l").acquire().await.unwrap();
    assert_eq!(guard.fencing_token(), 9);
    let owners = owners(&cluster);
    assert!(owners.len() == 2 && owners[0] == owners[1]);
    guard.release().await.unwrap();
    assert_eq!(released(&cluster), owners[..1]);
}

#[tokio::test(start_paused = true)]
async fn two_acquirers_of_one_client_are_two_owners() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await;
    let _one = client.lock("l").acquire().await.unwrap();
    let _two = client.lock("l").acquire().await.unwrap();
    let owners = owners(&cluster);
    assert_ne!(owners[0], owners[1]);
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_taken_says_who_has_it() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Acquire(_) => {
            let state = v1::LockState { held: true, value: "bob".into(), ..Default::default() };
            Reply::Acquire(v1::LockAcquireResponse { state: Some(state), ..Default::default() })
        }
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let state = client.lock("l").try_acquire().await.unwrap().unwrap_err();
    assert!(state.held && state.value == "bob");
}

#[tokio::test(start_paused = true)]
async fn a_dropped_guard_gives_the_lock_back() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await;
    drop(client.lock("l").acquire().await.unwrap());
    let owner = until(|| released(&cluster).pop()).await;
    assert_eq!(owner, owners(&cluster)[0]);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_goes_away_leaves_the_queue() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Acquire(_) => Reply::Silence,
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let waiting = client.lock("l").deadline(Duration::from_millis(100)).acquire().await;
    assert!(waiting.is_err());
    let owner = until(|| released(&cluster).pop()).await;
    assert_eq!(owner, owners(&cluster)[0]);
}

#[tokio::test(start_paused = true)]
async fn a_patient_waiter_stays_in_the_queue_beyond_every_deadline() {
    let cluster = Cluster::start(|_, _, _| Reply::Silence).await;
    let waiting = cluster.client().await.lock("l").patience(Duration::MAX).acquire();
    assert!(holdfast_runtime::timeout(Duration::from_secs(120), waiting).await.is_err());
    assert_eq!(owners(&cluster).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_release_that_may_have_overtaken_its_request_is_repeated() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Acquire(_) => Reply::Silence,
        Call::Release(_) => Reply::Release(<_>::default()),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    drive(&mut Box::pin(client.lock("l").acquire()), || !owners(&cluster).is_empty()).await;
    holdfast_runtime::sleep(Duration::from_secs(60)).await;
    assert_eq!(released(&cluster), [owners(&cluster), owners(&cluster)].concat());
}

#[tokio::test(start_paused = true)]
async fn what_was_dropped_is_given_back_although_the_cluster_is_slow_for_seconds() {
    let slow = Deadline::after(Duration::from_secs(10));
    let cluster = Cluster::start(move |_, call, _| match call {
        Call::Release(_) | Call::Revoke(_) if !slow.has_passed() => Reply::Silence,
        _ => Reply::Usual,
    })
    .await;
    let (client, ttl) = (cluster.client().await, Duration::from_secs(600));
    drop(client.lock("l").ttl(ttl).acquire().await.unwrap());
    let mut candidate = Box::pin(async { client.election("e").ttl(ttl).campaign("").await });
    drive(&mut candidate, || !cluster.puts().is_empty()).await;
    drop(candidate);
    slow.wait().await;
    cluster.log.lock().clear();
    until(|| released(&cluster).pop()).await;
    until(|| cluster.asked(|call| matches!(call, Call::Revoke(_)).then_some(())).pop()).await;
}

#[tokio::test(start_paused = true)]
async fn a_lease_whose_request_was_dropped_is_revoked() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await;
    let count = |is: fn(&Call) -> bool| cluster.asked(|call| is(call).then_some(())).len();
    let mut request = client.grant_lease("k", Duration::from_secs(600)).into_future();
    drive(&mut request, || count(|call| matches!(call, Call::Open(_))) > 0).await;
    drop(request);
    client.close().await;
    assert_eq!(count(|call| matches!(call, Call::Grant(_))), 1);
    assert_eq!(count(|call| matches!(call, Call::Revoke(_))), 1);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_leaves_a_node_that_has_lost_its_leader_and_keeps_its_place() {
    let cluster = Cluster::start(|node, call, _| match call {
        Call::Acquire(_) if node == 1 => unknown(),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let _guard = client.lock("l").acquire().await.unwrap();
    let owners = owners(&cluster);
    assert!(owners.len() == 2 && owners[0] == owners[1], "{owners:?}");
}

#[tokio::test(start_paused = true)]
async fn a_grant_that_cannot_be_confirmed_is_not_taken_for_the_lock_of_another() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::LockAlive(_) => refusal(ErrorCode::NoQuorum, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    // With this TTL, any grant may have expired before its answer arrives.
    let lock = client.lock("l").ttl(Duration::ZERO).deadline(Duration::from_millis(500));
    let error = lock.acquire().await.unwrap_err();
    assert!(error.is_unknown(), "{error}");
    let owner = until(|| released(&cluster).pop()).await;
    assert_eq!(owner, owners(&cluster)[0]);
}

#[tokio::test(start_paused = true)]
async fn a_holder_learns_that_its_lock_is_lost() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::LockAlive(_), 0) => refusal(ErrorCode::NotLeader, 0),
        (Call::LockAlive(_), _) => refusal(ErrorCode::LockNotHeld, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let guard = client.lock("l").ttl(Duration::from_secs(1)).acquire().await.unwrap();
    assert!(!guard.is_lost());
    guard.lost().await;
    assert!(guard.is_lost());
}

#[tokio::test(start_paused = true)]
async fn a_holder_cut_off_takes_its_lock_for_lost_when_its_time_is_over() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await;
    let guard = client.lock("l").ttl(Duration::from_secs(1)).acquire().await.unwrap();
    for node in 1..=3 {
        cluster.kill(node);
    }
    guard.lost().await;
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_has_ended_is_not_renewed() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::LeaseAlive(_), 0) => refusal(ErrorCode::NotLeader, 0),
        (Call::LeaseAlive(renew), 1) => {
            let answer = v1::LeaseKeepAliveResponse {
                lease_id: renew.lease_id,
                ttl_ms: 7_000,
                ..Default::default()
            };
            Reply::LeaseAlive(answer)
        }
        (Call::LeaseAlive(_), _) => Reply::LeaseAlive(v1::LeaseKeepAliveResponse::default()),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let lease = client.lease(LeaseId::new(5 << 60, 1));
    assert_eq!(lease.renew().await.unwrap(), Duration::from_secs(7));
    assert!(matches!(lease.renew().await, Err(Error::LeaseNotFound(_))));
    let alive = lease.keep_alive();
    alive.lost().await;
    assert!(alive.is_lost());
}

#[tokio::test(start_paused = true)]
async fn a_lease_renewed_by_hand_is_kept_alive_from_its_last_renewal() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::LeaseAlive(renew) => {
            let lease_id = renew.lease_id;
            let ttl_ms = 2_000;
            let answer = v1::LeaseKeepAliveResponse { lease_id, ttl_ms, ..Default::default() };
            Reply::LeaseAlive(answer)
        }
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let lease = client.grant_lease("k", Duration::from_secs(2)).await.unwrap();
    holdfast_runtime::sleep(Duration::from_millis(1_500)).await;
    lease.clone().renew().await.unwrap();
    let renewals = || cluster.asked(|c| matches!(c, Call::LeaseAlive(_)).then_some(())).len();
    // The second round follows a dropped keep-alive, and starts later after the grant than the TTL.
    for pause in [1_000, 1_000] {
        holdfast_runtime::sleep(Duration::from_millis(pause)).await;
        let before = renewals();
        let alive = lease.keep_alive();
        assert!(!alive.is_lost());
        until(|| (renewals() > before).then_some(())).await;
        assert!(!alive.is_lost());
    }
    // Its known end has passed: the client must ask for a renewal instead of giving up.
    holdfast_runtime::sleep(Duration::from_millis(2_500)).await;
    let alive = lease.keep_alive();
    assert!(!alive.is_lost());
    let before = renewals();
    until(|| (renewals() > before).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_lease_of_unknown_age_lives_as_long_as_its_first_renewal_says() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::LeaseAlive(renew), 0) => {
            let (lease_id, ttl_ms) = (renew.lease_id, 1_000);
            let answer = v1::LeaseKeepAliveResponse { lease_id, ttl_ms, ..Default::default() };
            Reply::LeaseAlive(answer)
        }
        (Call::LeaseAlive(_), _) => Reply::SilentStream,
        _ => Reply::Usual,
    })
    .await;
    let minute = Duration::from_secs(60);
    let client = cluster.builder().deadline(minute).connect().await.unwrap();
    let alive = client.lease(LeaseId::new(5 << 60, 1)).keep_alive();
    holdfast_runtime::timeout(minute / 2, alive.lost()).await.expect("its end is noticed");
}

#[tokio::test(start_paused = true)]
async fn a_renewal_whose_outcome_is_unknown_is_repeated() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::LeaseAlive(_), 0) => unknown(),
        (Call::LeaseAlive(renew), 1) => {
            let code = ErrorCode::OutcomeUnknown.into();
            let error = Some(v1::ErrorInfo { code, outcome_unknown: true, ..Default::default() });
            let lease_id = renew.lease_id;
            Reply::LeaseAlive(v1::LeaseKeepAliveResponse { lease_id, error, ..Default::default() })
        }
        (Call::LeaseAlive(renew), _) => renewed(renew),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let lease = client.lease(LeaseId::new(5 << 60, 1));
    assert_eq!(lease.renew().await.unwrap(), Duration::from_secs(7));
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_a_node_leaves_unanswered_is_made_at_another() {
    let cluster = Cluster::start(|node, call, _| match call {
        Call::LeaseAlive(_) if node == 1 => Reply::SilentStream,
        Call::LeaseAlive(renew) => renewed(renew),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let lease = client.lease(LeaseId::new(5 << 60, 1));
    assert_eq!(lease.renew().await.unwrap(), Duration::from_secs(7));
    let asked = cluster.asked(|call| matches!(call, Call::LeaseAlive(_)).then_some(()));
    assert_eq!(asked.len(), 2, "{asked:?}");
}

fn renewed(renew: &v1::LeaseKeepAliveRequest) -> Reply {
    let lease_id = renew.lease_id;
    Reply::LeaseAlive(v1::LeaseKeepAliveResponse { lease_id, ttl_ms: 7_000, ..Default::default() })
}

/// The result of a scan of the queue: the places in `puts`, after `before` other ones.
fn queue(before: u64, puts: &[v1::PutRequest]) -> Reply {
    let base = puts.first().map_or(String::new(), |put| {
        let key = String::from_utf8(put.key.to_vec()).unwrap();
        key.rsplit_once('/').unwrap().0.to_owned()
    });
    let others = (1..=before).map(|lease| v1::Entry {
        key: format!("{base}/{lease:016x}").into(),
        value: "1".into(),
        create_revision: lease,
        ..Default::default()
    });
    let own = puts.iter().map(|put| v1::Entry {
        key: put.key.clone(),
        value: put.value.clone(),
        create_revision: before + 1,
        ..Default::default()
    });
    let entries = others.chain(own).collect();
    let points = vec![v1::ReadPoint { revision: before + 1, ..Default::default() }];
    Reply::Pages(vec![Ok(v1::ScanResponse { entries, points, ..Default::default() })])
}

#[tokio::test(start_paused = true)]
async fn a_candidate_whose_turn_comes_while_the_range_is_overloaded_keeps_it() {
    let (puts, overload) = (Mutex::new(Vec::new()), Mutex::new(None::<Deadline>));
    let cluster = Cluster::start(move |_, call, _| match call {
        Call::Put(put) => {
            puts.lock().push(put.clone());
            Reply::Usual
        }
        Call::Scan(_) => queue(0, &puts.lock()),
        Call::Txn(_) => {
            let begin = || Deadline::after(Duration::from_secs(6));
            match overload.lock().get_or_insert_with(begin).has_passed() {
                true => Reply::Usual,
                false => refusal(ErrorCode::Overloaded, 0),
            }
        }
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let election = client.election("e").patience(Duration::from_secs(3_600));
    let leadership = election.campaign("me").await.unwrap();
    assert_eq!(leadership.fencing_token(), 9);
    assert_eq!(cluster.puts().len(), 1, "it never left the queue");
}

#[tokio::test(start_paused = true)]
async fn a_party_far_behind_in_a_queue_does_not_read_it_all_the_time() {
    let puts = Mutex::new(Vec::new());
    let cluster = Cluster::start(move |_, call, _| match call {
        Call::Put(put) => {
            puts.lock().push(put.clone());
            Reply::Usual
        }
        Call::Scan(_) => queue(100, &puts.lock()),
        Call::Watch(_) => {
            let resume_token = "t".into();
            let created = v1::WatchResponse { created: true, resume_token, ..Default::default() };
            Reply::Watched(vec![Ok(created)])
        }
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let election = client.election("e").ttl(Duration::from_secs(1));
    let waited = election.patience(Duration::from_secs(4)).campaign("me").await;
    assert!(matches!(waited, Err(Error::Deadline { .. })), "{waited:?}");
    let asked = |pick: fn(&Call) -> bool| cluster.asked(|call| pick(call).then_some(())).len();
    assert_eq!(asked(|call| matches!(call, Call::Scan(_))), 1);
    assert_eq!(asked(|call| matches!(call, Call::Watch(_))), 1);
}

/// A watch that is established and ends at once, because its start is compacted by then.
fn cut_short() -> Reply {
    let created = v1::WatchResponse { created: true, ..Default::default() };
    let code = ErrorCode::Compacted.into();
    let cancel_error = Some(v1::ErrorInfo { code, ..Default::default() });
    let end = v1::WatchResponse { canceled: true, cancel_error, ..Default::default() };
    Reply::Watched(vec![Ok(created), Ok(end)])
}

#[tokio::test(start_paused = true)]
async fn an_election_whose_watches_end_at_once_is_not_read_in_a_hurry() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Watch(_) => cut_short(),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let mut leaders = client.election("e").observe();
    assert_eq!(leaders.next().await, Ok(None));
    let next = holdfast_runtime::timeout(Duration::from_millis(300), leaders.next()).await;
    assert!(next.is_err(), "{next:?}");
    assert!(cluster.gets().len() < 20, "{} reads", cluster.gets().len());
}

#[tokio::test(start_paused = true)]
async fn a_queue_whose_watches_end_at_once_is_not_read_in_a_hurry() {
    let puts = Mutex::new(Vec::new());
    let cluster = Cluster::start(move |_, call, _| match call {
        Call::Put(put) => {
            puts.lock().push(put.clone());
            Reply::Usual
        }
        Call::Scan(_) => queue(100, &puts.lock()),
        Call::Watch(_) => cut_short(),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let election = client.election("e").patience(Duration::from_millis(500));
    let waited = election.campaign("me").await;
    assert!(matches!(waited, Err(Error::Deadline { .. })), "{waited:?}");
    let scans = cluster.asked(|call| matches!(call, Call::Scan(_)).then_some(())).len();
    assert!(scans < 20, "{scans} reads");
}

#[tokio::test(start_paused = true)]
async fn a_permit_whose_place_is_lost_each_time_is_given_up_at_the_deadline() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Scan(_) => queue(0, &[]),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let semaphore = client.semaphore("s", 1).deadline(Duration::from_secs(1));
    let taken = holdfast_runtime::timeout(Duration::from_secs(20), semaphore.try_acquire()).await;
    let taken = taken.expect("the attempts end");
    assert!(matches!(taken, Err(Error::Deadline { .. })), "{taken:?}");
    let scans = cluster.asked(|call| matches!(call, Call::Scan(_)).then_some(())).len();
    assert!(scans < 20, "{scans} reads");
}
