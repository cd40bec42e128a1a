//! Tests of rules that involve several components of a gateway.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use holdfast_kv as kv;
use holdfast_kv::command::Put;
use holdfast_model::{
    ClusterId, ClusterMap, LeaseId, NodeId, RangeId, ReplicaRole, Revision, Span,
};
use holdfast_runtime::{Deadline, Pool};
use holdfast_wire::peer::v1 as peer;
use holdfast_wire::system::v1::{AuthKey, AuthRecord};
use holdfast_wire::v1::{self, ErrorCode};

use super::Gateway;
use crate::api::{ApiError, CallContext, Get, Scan, Watch, Write};
use crate::auth::{Access, AuthMethod, Identity};
use crate::forward::{ForwardError, ForwardSender};
use crate::parts::GatewayParts;
use crate::roles::{ROOT, Roles};
use crate::testing::{
    Alone, Elsewhere, Forwarded, call, gateway, gateway_beside, gateway_beside_etcd,
    gateway_hiding, gateway_of, range, replica, users,
};
use crate::topology::Target;
use crate::users::{Password, Settings};

/// Another node, whose replicas refuse every caller.
#[derive(Debug)]
struct Strict;

impl ForwardSender for Strict {
    fn forward(
        &self,
        _: NodeId,
        _: peer::ForwardRequest,
        _: Duration,
    ) -> Forwarded<peer::ForwardResponse> {
        let error = Some(ApiError::PermissionDenied.info());
        Box::pin(async move { Ok(peer::ForwardResponse { error, ..<_>::default() }) })
    }

    fn watch(
        &self,
        to: NodeId,
        request: peer::ForwardWatchRequest,
    ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
        Alone.watch(to, request)
    }
}

/// Two other nodes, of which the second is down. The first has no time for any call, or finds
/// no leader.
#[derive(Debug, Default)]
struct Pair {
    is_unled: AtomicBool,
}

impl ForwardSender for Pair {
    fn forward(
        &self,
        to: NodeId,
        _: peer::ForwardRequest,
        _: Duration,
    ) -> Forwarded<peer::ForwardResponse> {
        let error = Some(ApiError::NoQuorum("no leader".into()).info());
        let answer = match self.reaches(to) && self.is_unled.load(Ordering::Relaxed) {
            true => Ok(peer::ForwardResponse { error, ..<_>::default() }),
            false => Err(ForwardError::NotSent(to, "overloaded, or down".into())),
        };
        Box::pin(async move { answer })
    }

    fn watch(
        &self,
        to: NodeId,
        request: peer::ForwardWatchRequest,
    ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
        Alone.watch(to, request)
    }

    fn reaches(&self, to: NodeId) -> bool {
        to == NodeId(2)
    }
}

#[tokio::test]
async fn whether_a_keyspace_exists_is_told_to_nobody_who_may_not_ask() {
    let gateway = gateway();
    let call = |name| {
        let deadline = Deadline::after(Duration::from_secs(5));
        CallContext { identity: Identity::named(name), deadline, direct: false }
    };
    let keyspace = || "secret".to_owned();
    let expected = [
        ("", ErrorCode::Unauthenticated),
        ("ben", ErrorCode::PermissionDenied),
        ("anna", ErrorCode::UnknownKeyspace),
    ];
    for (name, refusal) in expected {
        let get = Get { keyspace: keyspace(), key: "k".into(), ..Get::default() };
        let refused = gateway.get(&call(name), get).await.err().unwrap();
        assert_eq!(refused.info().code(), refusal, "{name}");
        let watch = Watch { keyspace: keyspace(), key: "k".into(), ..Watch::default() };
        let first = gateway.watch(&call(name), watch).next().await;
        assert_eq!(first.and_then(Result::err), Some(refused), "{name}");
    }
}

#[tokio::test]
async fn passwords_are_hashed_while_no_thread_is_left_for_reads() {
    let reads = Pool::start("reads", 1, 1).unwrap();
    reads.stop();
    let users = Settings { bcrypt_cost: 4, ..Settings::default() };
    let disk = Arc::new(crate::DiskReader::sharing(reads));
    let parts = GatewayParts { disk, users, ..gateway().shared.parts.clone() };
    let hashed = Gateway::new(parts).hash_password(&call(), Password::new("p")).await;
    assert!(hashed.is_ok(), "{hashed:?}");
}

#[tokio::test]
async fn no_refusal_tells_that_a_keyspace_of_etcds_kind_exists() {
    let gateway = gateway_hiding(Arc::new(Strict));
    let call = CallContext { identity: Identity::named("ben"), ..call() };
    for name in ["hidden", "missing"] {
        let keyspace = || name.to_owned();
        let put = Put { key: "k".into(), ttl_ms: 60_000, ..Put::default() };
        let write = Write { keyspace: keyspace(), operation: put.into(), session: None };
        let with_ttl = gateway.write(&call, write).await.err();
        let scan = Scan { keyspace: keyspace(), range: RangeId(9), ..Scan::default() };
        let elsewhere = gateway.scan(&call, scan).next().await.and_then(Result::err);
        for refused in [with_ttl, elsewhere] {
            let told = refused.unwrap().to_string();
            assert_eq!(told, ApiError::PermissionDenied.to_string(), "{name}");
        }
    }
    for range_id in [1, 9] {
        let hash = gateway.state_hash(&call, v1::StateHashRequest { range_id }).await;
        assert_eq!(hash.err(), Some(ApiError::PermissionDenied), "range {range_id}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_that_names_no_etcd_keyspace_has_time_left_if_that_of_etcd_is_silent() {
    let gateway = gateway_beside_etcd("etcd", Arc::new(Alone));
    let call = CallContext { identity: Identity::ANONYMOUS, ..call() };
    let time = call.deadline.remaining();
    let password = Password::new("guess");
    let refused = gateway.authenticate(&call, "missing", "anna".into(), password).await;
    assert_eq!(refused.err(), Some(ApiError::Auth(kv::AuthRefusal::AuthFailed)));
    assert!(call.deadline.remaining() > time / 3);
}

#[tokio::test(start_paused = true)]
async fn calls_without_time_never_make_a_range_leaderless_but_its_voters_do() {
    let pair = Arc::new(Pair::default());
    let gateway = gateway_hiding(pair.clone());
    let mut map = ClusterMap::clone(&gateway.shared.parts.map.load());
    for range in map.ranges.values_mut() {
        range.leader = Some(NodeId(2));
        range.replicas.push(replica(3, ReplicaRole::Voter));
    }
    gateway.shared.parts.map.publish(map);
    let has_leader = || gateway.keyspace_status("hidden").has_leader;
    let fails_within = async |time: Duration| {
        let get = Get { keyspace: "hidden".into(), key: "k".into(), ..Get::default() };
        let call = CallContext { deadline: Deadline::after(time), ..call() };
        assert!(gateway.get(&call, get).await.is_err());
    };
    for _ in 0..100 {
        fails_within(Duration::from_millis(1)).await;
        holdfast_runtime::sleep(Duration::from_millis(50)).await;
        assert!(has_leader());
    }
    pair.is_unled.store(true, Ordering::Relaxed);
    fails_within(Duration::from_secs(5)).await;
    assert!(!has_leader());
    holdfast_runtime::sleep(Duration::from_secs(6)).await;
    assert!(has_leader(), "the next call finds out");
}

#[test]
fn a_node_vouches_for_nobody_whose_key_was_deleted() {
    let (gateway, mut with_key) = (gateway(), AuthRecord { revision: 2, ..users() });
    let key = Some(v1::ApiKey { id: "7".to_owned(), ..v1::ApiKey::default() });
    with_key.users[0].keys.push(AuthKey { key, ..AuthKey::default() });
    let anna = Identity::ANONYMOUS.proven("anna".into(), AuthMethod::Key("7".into()));
    gateway.shared.parts.roles.publish(Some(&with_key), 2);
    assert_eq!(gateway.shared.authorizer.authenticated_name(&anna), "anna");
    gateway.shared.parts.roles.publish(Some(&AuthRecord { revision: 3, ..users() }), 3);
    assert_eq!(gateway.shared.authorizer.authenticated_name(&anna), "");
    assert_eq!(
        gateway.shared.authorizer.authenticated_name(&Identity::system()),
        Identity::system().name()
    );
}

#[test]
fn a_node_that_has_only_heard_of_users_lets_in_nobody_but_root() {
    let roles = Arc::<Roles>::default();
    roles.publish(None, 1);
    let gateway = gateway_of(Arc::new(Alone), roles);
    assert_eq!(
        gateway.shared.authorizer.authorize(&Identity::ANONYMOUS, Access::Administer),
        Ok(())
    );
    let mut map = ClusterMap::new(ClusterId(7), Revision(2));
    map.has_users = true;
    gateway.shared.parts.map.publish(map);
    let refused =
        gateway.shared.authorizer.authorize(&Identity::ANONYMOUS, Access::Observe).unwrap_err();
    assert_eq!(refused.info().code(), ErrorCode::NotReady);
    assert_eq!(
        gateway.shared.authorizer.authorize(&Identity::named(ROOT), Access::Administer),
        Ok(())
    );
}

#[tokio::test]
async fn who_is_no_administrator_any_more_changes_no_users_through_a_node_that_lags() {
    let (roles, mut older) = (Arc::<Roles>::default(), users());
    older.users[1].roles = vec![ROOT.to_owned()];
    roles.publish(Some(&older), 1);
    let gateway = gateway_of(Arc::new(Alone), roles);
    for (name, is_allowed) in [("ben", false), ("anna", true)] {
        let call = CallContext { identity: Identity::named(name), ..call() };
        let change = Some(v1::change_users_request::Change::AddRole("new".to_owned()));
        let changed = gateway.change_users(&call, v1::ChangeUsersRequest { change }).await;
        assert_eq!(changed.is_ok(), is_allowed, "{name}: {changed:?}");
        assert_eq!(gateway.list_users(&call).await.is_ok(), is_allowed, "{name}");
    }
}

#[tokio::test]
async fn no_learner_is_asked_for_what_it_may_lack() {
    let gateway = gateway();
    let mut map = ClusterMap::new(ClusterId(7), Revision(2));
    let replicas = vec![replica(2, ReplicaRole::Learner), replica(3, ReplicaRole::Voter)];
    map.put_range(range(5, Span::ALL, replicas));
    gateway.shared.parts.map.publish(map);
    let target = Target::anywhere(RangeId(5));
    for _ in 0..32 {
        assert_eq!(gateway.services.router.any_host(&target), Ok(NodeId(3)));
    }
}

/// The voters on nodes 2 and 3. Once node 2 hangs, it uses up the time of every request.
#[derive(Default)]
struct Voters {
    hangs: AtomicBool,
    is_follower_asked: AtomicBool,
}

impl ForwardSender for Voters {
    fn forward(
        &self,
        to: NodeId,
        request: peer::ForwardRequest,
        time: Duration,
    ) -> Forwarded<peer::ForwardResponse> {
        self.is_follower_asked.fetch_or(to == NodeId(3), Ordering::Relaxed);
        let hangs = to == NodeId(2) && self.hangs.load(Ordering::Relaxed);
        let delay = if hangs { 2 * time } else { Duration::ZERO };
        Elsewhere { delay, ..Elsewhere::default() }.forward(to, request, time)
    }

    fn watch(
        &self,
        to: NodeId,
        request: peer::ForwardWatchRequest,
    ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
        Alone.watch(to, request)
    }
}

#[tokio::test(start_paused = true)]
async fn other_voters_are_asked_only_after_a_failure() {
    let voters = Arc::new(Voters::default());
    let gateway = gateway_hiding(voters.clone());
    let mut map = ClusterMap::clone(&gateway.shared.parts.map.load());
    for range in map.ranges.values_mut() {
        range.leader = Some(NodeId(2));
        range.replicas.push(replica(3, ReplicaRole::Voter));
    }
    gateway.shared.parts.map.publish(map);
    for hangs in [false, true, false] {
        voters.hangs.store(hangs, Ordering::Relaxed);
        for _ in 0..100 {
            let get = Get { keyspace: "hidden".into(), key: "k".into(), ..Get::default() };
            assert!(gateway.get(&call(), get).await.is_ok() || hangs);
        }
        assert_eq!(voters.is_follower_asked.swap(false, Ordering::Relaxed), hangs);
        holdfast_runtime::sleep(Duration::from_secs(60)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn renewals_that_a_split_separates_do_not_wait_for_each_other() {
    let gateway = gateway_beside(Arc::new(Alone), 2);
    let ids: Vec<_> = (0..64).map(|number| LeaseId::new(number << 58, 1)).collect();
    let call = call();
    let end = Deadline::after(2 * call.deadline.remaining());
    let results = end.limit(gateway.renew_batch(&call, "default", &ids)).await.unwrap();
    assert_eq!(results.len(), ids.len());
    assert!(results.iter().all(|result| result.as_ref().is_err_and(|error| !error.is_split())));
}
