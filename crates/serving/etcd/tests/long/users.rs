//! Users, roles and tokens, and the permissions of callers.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::Request as HttpRequest;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_etcd::{HttpEndpoints, Options};
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::etcd::authpb::{Permission, UserAddOptions, permission::Type};
use holdfast_wire::etcd::etcdserverpb::auth_client::AuthClient;
use holdfast_wire::etcd::etcdserverpb::cluster_client::ClusterClient;
use holdfast_wire::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use holdfast_wire::etcd::etcdserverpb::{
    AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest,
    AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    MemberListRequest, MemberRemoveRequest, PutRequest, RangeRequest, SnapshotRequest,
    StatusRequest, WatchCreateRequest, WatchRequest,
};
use holdfast_wire::v1::change_users_request::Change;
use holdfast_wire::v1::{self, kv_client::KvClient as NativeKv};
use serde_json::{Value, json};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tower_service::Service as _;

use super::harness::{PATIENCE, Running, one, put_request, soon};
use super::keyspaces::{create, within};

const EMPTY: (Code, &str) = (Code::InvalidArgument, "etcdserver: user name is empty");
const DENIED: (Code, &str) = (Code::PermissionDenied, "etcdserver: permission denied");
const INVALID: (Code, &str) = (Code::Unauthenticated, "etcdserver: invalid auth token");
const FAILED: (Code, &str) =
    (Code::InvalidArgument, "etcdserver: authentication failed, invalid user ID or password");

pub type Auth = AuthClient<Channel>;

/// Returns a request with `token`.
pub fn of<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

#[track_caller]
fn is(refused: Result<impl std::fmt::Debug, Status>, expected: (Code, &str)) {
    let status = refused.unwrap_err();
    assert_eq!((status.code(), status.message()), expected);
}

pub async fn auth(running: &Running) -> Auth {
    AuthClient::new(running.channel().await)
}

pub async fn login(auth: &mut Auth, name: &str, password: &str) -> Result<String, Status> {
    let (name, password) = (name.to_owned(), password.to_owned());
    let answer = soon(auth.authenticate(AuthenticateRequest { name, password })).await?;
    Ok(answer.into_inner().token)
}

fn user(name: &str) -> AuthUserAddRequest {
    let (name, password) = (name.to_owned(), name.to_owned());
    AuthUserAddRequest { name, password, ..Default::default() }
}

fn grant(kind: Type, key: &str, range_end: &str) -> AuthRoleGrantPermissionRequest {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    let perm = Permission { perm_type: kind.into(), key, range_end };
    AuthRoleGrantPermissionRequest { name: "reader".to_owned(), perm: Some(perm) }
}

/// Starts a node whose keyspace has `root`, and `anna` who may read `a…` and write `a/own`, each
/// with their name as the password. Returns also both tokens.
pub async fn with_users(sets: &[&str]) -> (Running, String, String) {
    let mut all = vec!["etcd.bcrypt_cost=4"];
    all.extend(sets);
    let running = Running::start_with(&all).await;
    let mut auth = auth(&running).await;
    soon(auth.user_add(user("root"))).await.unwrap();
    soon(auth.user_add(user("anna"))).await.unwrap();
    let role = |name: &str| AuthRoleAddRequest { name: name.to_owned() };
    soon(auth.role_add(role("reader"))).await.unwrap();
    soon(auth.role_grant_permission(grant(Type::Read, "a", "b"))).await.unwrap();
    soon(auth.role_grant_permission(grant(Type::Readwrite, "a/own", ""))).await.unwrap();
    for (name, role) in [("root", "root"), ("anna", "reader")] {
        let (user, role) = (name.to_owned(), role.to_owned());
        soon(auth.user_grant_role(AuthUserGrantRoleRequest { user, role })).await.unwrap();
    }
    soon(auth.auth_enable(AuthEnableRequest {})).await.unwrap();
    let root = login(&mut auth, "root", "root").await.unwrap();
    let anna = login(&mut auth, "anna", "anna").await.unwrap();
    (running, root, anna)
}

fn range(key: &str, end: &str) -> RangeRequest {
    RangeRequest { range_end: end.to_owned().into(), ..one(key) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_read_and_written_by_those_who_may() {
    let (running, root, anna) = with_users(&[]).await;
    let mut kv = running.kv().await;
    is(soon(kv.put(put_request("a/own", "1"))).await, EMPTY);
    is(soon(kv.range(one("a"))).await, EMPTY);
    is(soon(kv.range(of("nonsense", one("a")))).await, INVALID);
    is(soon(kv.put(of("nonsense", put_request("a", "1")))).await, INVALID);
    assert!(soon(kv.put(of(&root, put_request("z", "1")))).await.is_ok());
    assert!(soon(kv.put(of(&anna, put_request("a/own", "1")))).await.is_ok());
    assert!(soon(kv.range(of(&anna, range("a", "b")))).await.is_ok());
    for denied in [range("a", "c"), range("a", "\0"), range("b", ""), range("\0", "\0")] {
        is(soon(kv.range(of(&anna, denied.clone()))).await, DENIED);
        let serializable = RangeRequest { serializable: true, ..denied };
        is(soon(kv.range(of(&anna, serializable.clone()))).await, DENIED);
        let stream = soon(kv.range_stream(of(&anna, serializable))).await.unwrap();
        is(soon(stream.into_inner().message()).await, DENIED);
    }
    is(soon(kv.put(of(&anna, put_request("a/other", "1")))).await, DENIED);
    let delete = |key: &str, end: &str| DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        prev_kv: true,
    };
    is(soon(kv.delete_range(of(&anna, delete("a", "b")))).await, DENIED);
    assert!(soon(kv.delete_range(of(&anna, delete("a/own", "")))).await.is_ok());
    is(
        soon(kv.compact(of(&anna, CompactionRequest { revision: 2, ..Default::default() }))).await,
        DENIED,
    );
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_native_api_is_held_to_the_users_of_an_etcd_keyspace() {
    let (running, root, anna) = with_users(&[]).await;
    let mut kv = NativeKv::new(running.channel().await);
    let get = |key: &str| v1::GetRequest {
        keyspace: "etcd".into(),
        key: key.to_owned().into(),
        ..Default::default()
    };
    let put = |key: &str| v1::PutRequest {
        keyspace: "etcd".into(),
        key: key.to_owned().into(),
        ..Default::default()
    };
    let code = |refused: Status| refused.code();
    assert_eq!(code(soon(kv.get(get("a"))).await.unwrap_err()), Code::InvalidArgument);
    assert_eq!(code(soon(kv.get(of(&anna, get("z")))).await.unwrap_err()), Code::PermissionDenied);
    assert!(soon(kv.get(of(&anna, get("a")))).await.is_ok());
    assert!(soon(kv.get(of(&root, get("z")))).await.is_ok());
    assert_eq!(code(soon(kv.put(of(&anna, put("a")))).await.unwrap_err()), Code::PermissionDenied);
    // A failed condition reveals the current value.
    assert!(soon(kv.put(of(&anna, put("a/own")))).await.is_ok());
    let scan = v1::ScanRequest { keyspace: "etcd".into(), ..Default::default() };
    let mut pages = soon(kv.scan(of(&anna, scan.clone()))).await.unwrap().into_inner();
    assert_eq!(code(soon(pages.message()).await.unwrap_err()), Code::PermissionDenied);
    let scan = v1::ScanRequest { prefix: "a".into(), ..scan };
    let mut pages = soon(kv.scan(of(&anna, scan))).await.unwrap().into_inner();
    assert!(soon(pages.message()).await.is_ok());
    let batch = v1::BatchGetRequest {
        keyspace: "etcd".into(),
        keys: vec!["a".into(), "z".into()],
        ..Default::default()
    };
    let found = soon(kv.batch_get(of(&anna, batch))).await.unwrap().into_inner();
    assert!(found.items.iter().all(|item| {
        item.status.as_ref().is_some_and(|status| status.grpc_code == Code::PermissionDenied as i32)
    }));
    // Other keyspaces have authentication disabled.
    let other = v1::PutRequest { keyspace: String::new(), ..put("z") };
    assert!(soon(kv.put(of("nonsense", other))).await.is_ok());
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_ended_kept_and_looked_into_by_those_who_may_touch_its_keys() {
    let (running, root, anna) = with_users(&[]).await;
    let (mut kv, mut leases) = (running.kv().await, running.leases().await);
    let granted = LeaseGrantRequest { ttl: 600, id: 7 };
    is(soon(leases.lease_grant(granted)).await, EMPTY);
    assert!(soon(leases.lease_grant(of(&anna, granted))).await.is_ok());
    let bound = |key: &str| PutRequest { lease: 7, ..put_request(key, "x") };
    assert!(soon(kv.put(of(&anna, bound("a/own")))).await.is_ok());
    let look = |keys| LeaseTimeToLiveRequest { id: 7, keys };
    let keep = async |leases: &mut holdfast_wire::etcd::etcdserverpb::lease_client::LeaseClient<
        Channel,
    >| {
        let requests = tokio_stream::iter([LeaseKeepAliveRequest { id: 7 }]);
        let mut answers =
            soon(leases.lease_keep_alive(of(&anna, requests))).await.unwrap().into_inner();
        soon(answers.message()).await
    };
    assert!(keep(&mut leases).await.is_ok());
    assert!(soon(leases.lease_time_to_live(of(&anna, look(true)))).await.is_ok());
    assert!(soon(kv.put(of(&root, bound("secret")))).await.is_ok());
    is(keep(&mut leases).await, DENIED);
    is(soon(leases.lease_time_to_live(of(&anna, look(true)))).await, DENIED);
    is(soon(leases.lease_time_to_live(look(false))).await, EMPTY);
    assert!(soon(leases.lease_time_to_live(of(&anna, look(false)))).await.is_ok());
    is(soon(leases.lease_leases(of(&anna, LeaseLeasesRequest {}))).await, DENIED);
    let revoke = LeaseRevokeRequest { id: 7 };
    is(soon(leases.lease_revoke(revoke)).await, EMPTY);
    is(soon(leases.lease_revoke(of(&anna, revoke))).await, DENIED);
    // A user who may not revoke a lease may not attach a key to it either.
    is(soon(kv.put(of(&anna, bound("a/own")))).await, DENIED);
    assert!(soon(leases.lease_revoke(of(&root, revoke))).await.is_ok());
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_ends_with_the_password_the_user_and_the_time_users_are_asked_for() {
    let (running, root, anna) = with_users(&[]).await;
    let (mut auth, mut kv) = (auth(&running).await, running.kv().await);
    let mut reads = async |token: &str| soon(kv.range(of(token, one("a")))).await.map(drop);
    is(login(&mut auth, "anna", "wrong").await, FAILED);
    is(login(&mut auth, "nobody", "anna").await, FAILED);
    let (name, password) = ("anna".to_owned(), "other".to_owned());
    let change = AuthUserChangePasswordRequest { name, password, ..Default::default() };
    soon(auth.user_change_password(of(&root, change))).await.unwrap();
    is(reads(&anna).await, INVALID);
    is(login(&mut auth, "anna", "anna").await, FAILED);
    // Clients send their expired token with the request for another one.
    let (name, password) = ("anna".to_owned(), "other".to_owned());
    let again = of(&anna, AuthenticateRequest { name, password });
    let anna = soon(auth.authenticate(again)).await.unwrap().into_inner().token;
    assert!(reads(&anna).await.is_ok());
    let delete = AuthUserDeleteRequest { name: "anna".to_owned() };
    soon(auth.user_delete(of(&root, delete))).await.unwrap();
    is(reads(&anna).await, INVALID);
    // Another user with the same name does not inherit the token.
    soon(auth.user_add(of(&root, user("anna")))).await.unwrap();
    is(reads(&anna).await, INVALID);
    soon(auth.auth_disable(of(&root, AuthDisableRequest {}))).await.unwrap();
    assert!(reads(&root).await.is_ok());
    soon(auth.auth_enable(AuthEnableRequest {})).await.unwrap();
    is(reads(&root).await, INVALID);
    let options = Some(UserAddOptions { no_password: true });
    let root = login(&mut auth, "root", "root").await.unwrap();
    let nobody = AuthUserAddRequest { options, ..user("certified") };
    soon(auth.user_add(of(&root, nobody))).await.unwrap();
    is(login(&mut auth, "certified", "certified").await, FAILED);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_passwords_from_one_address_do_not_keep_a_user_out_at_another() {
    let (running, root, _) = with_users(&[]).await;
    let mut auth = auth(&running).await;
    soon(auth.user_add(of(&root, user("ben")))).await.unwrap();
    let guess = || {
        let mut auth = auth.clone();
        async move { login(&mut auth, "ben", "wrong").await }
    };
    // More than may wait at the same time, and each is followed by another.
    let mut guesses: FuturesUnordered<_> = (0..200).map(|_| guess()).collect();
    for _ in 0..200 {
        assert!(guesses.next().await.unwrap().is_err());
        guesses.push(guess());
    }
    let crowd = async {
        while guesses.next().await.is_some() {
            guesses.push(guess());
        }
    };
    let mut elsewhere = AuthClient::new(running.channel_from("127.0.0.9").await);
    let token = tokio::select! {
        token = login(&mut elsewhere, "ben", "ben") => token,
        () = crowd => panic!("the crowd has ended"),
    };
    assert!(token.is_ok(), "{token:?}");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_of_another_keyspace_is_none() {
    let listen = "etcd.listen=[{ address = 'HOST:17502', keyspace = 'other' }]";
    let (running, root, _) = with_users(&[listen]).await;
    let create = v1::CreateKeyspaceRequest {
        name: "other".into(),
        kind: v1::KeyspaceKind::Etcd.into(),
        ..Default::default()
    };
    let mut cluster = v1::cluster_client::ClusterClient::new(running.channel().await);
    soon(cluster.create_keyspace(create)).await.unwrap();
    let mut other = AuthClient::new(running.channel_at(17_502).await);
    soon(other.user_add(user("root"))).await.unwrap();
    let (user, role) = ("root".to_owned(), "root".to_owned());
    soon(other.user_grant_role(AuthUserGrantRoleRequest { user, role })).await.unwrap();
    soon(other.auth_enable(AuthEnableRequest {})).await.unwrap();
    let get = AuthUserGetRequest { name: "root".to_owned() };
    is(soon(other.user_get(of(&root, get.clone()))).await, INVALID);
    let own = login(&mut other, "root", "root").await.unwrap();
    assert!(soon(other.user_get(of(&own, get.clone()))).await.is_ok());
    is(soon(auth(&running).await.user_get(of(&own, get))).await, INVALID);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_concerns_the_whole_is_for_root_and_the_rest_for_anybody_with_a_name() {
    let (running, root, anna) = with_users(&[]).await;
    let mut maintenance = MaintenanceClient::new(running.channel().await);
    let mut cluster = ClusterClient::new(running.channel().await);
    let (defragment, snapshot) = (DefragmentRequest {}, SnapshotRequest {});
    let raise = AlarmRequest { action: 1, member_id: 1, alarm: 1 };
    let remove = MemberRemoveRequest { id: 99 };
    let hash = HashKvRequest::default();
    for (token, expected) in [(None, EMPTY), (Some(&anna), DENIED), (Some(&"x".into()), INVALID)] {
        let show = |metadata: &mut MetadataMap| {
            if let Some(token) = token {
                metadata.insert("token", token.parse().unwrap());
            }
        };
        macro_rules! refused {
            ($client:ident . $call:ident ($message:expr)) => {{
                let mut request = Request::new($message);
                show(request.metadata_mut());
                is(soon($client.$call(request)).await.map(|_| ()), expected);
            }};
        }
        refused!(maintenance.defragment(defragment));
        refused!(maintenance.snapshot(snapshot));
        refused!(maintenance.alarm(raise));
        refused!(maintenance.hash_kv(hash));
        refused!(maintenance.hash(holdfast_wire::etcd::etcdserverpb::HashRequest {}));
        refused!(
            maintenance
                .move_leader(holdfast_wire::etcd::etcdserverpb::MoveLeaderRequest { target_id: 9 })
        );
        refused!(cluster.member_remove(remove));
    }
    let list = MemberListRequest::default();
    is(soon(maintenance.status(StatusRequest {})).await, EMPTY);
    is(soon(maintenance.alarm(AlarmRequest::default())).await, EMPTY);
    is(soon(cluster.member_list(list)).await, EMPTY);
    assert!(soon(maintenance.status(of(&anna, StatusRequest {}))).await.is_ok());
    assert!(soon(maintenance.alarm(of(&anna, AlarmRequest::default()))).await.is_ok());
    assert!(soon(cluster.member_list(of(&anna, list))).await.is_ok());
    assert!(soon(maintenance.defragment(of(&root, defragment))).await.is_ok());
    assert!(soon(maintenance.hash_kv(of(&root, hash))).await.is_ok());
    assert!(soon(maintenance.snapshot(of(&root, snapshot))).await.is_ok());
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_of_foreign_keys_is_created_and_cancelled_with_the_reason() {
    let (running, _, anna) = with_users(&[]).await;
    let mut client = running.watch().await;
    let (requests, receiver) = tokio::sync::mpsc::channel(4);
    let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut answers = soon(client.watch(of(&anna, stream))).await.unwrap().into_inner();
    let create = |key: &str, end: &str| {
        let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
        let create = WatchCreateRequest { key, range_end, ..Default::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    };
    for (key, end) in [("secret", ""), ("a", "\0"), ("", "")] {
        soon(requests.send(create(key, end))).await.unwrap();
        let refused = soon(answers.message()).await.unwrap().unwrap();
        assert!(refused.created && refused.canceled && refused.watch_id == -1, "{refused:?}");
        let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        assert_eq!(refused.cancel_reason, reason);
    }
    for watch_id in [i64::MAX, i64::MIN, -1] {
        let create = WatchCreateRequest { key: "secret".into(), watch_id, ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        soon(requests.send(request)).await.unwrap();
        let refused = soon(answers.message()).await.unwrap().unwrap();
        assert!(refused.created && refused.canceled, "number {watch_id}: {refused:?}");
    }
    soon(requests.send(create("a", "b"))).await.unwrap();
    let created = soon(answers.message()).await.unwrap().unwrap();
    assert!(created.created && !created.canceled, "{created:?}");
    assert_eq!(created.watch_id, 0, "those that were not allowed have no number");
    running.stop().await;
}

/// Gives the cluster itself `root`, and `ben` who may do nothing, each with their name as the
/// password. Waits until callers have to be one of them.
async fn close(running: &Running) {
    let mut users = v1::auth_client::AuthClient::new(running.channel().await);
    let user = |name: &str| {
        let (name, password) = (name.to_owned(), name.to_owned());
        Change::AddUser(v1::AddUser { name, password, ..Default::default() })
    };
    let deadline = Deadline::after(PATIENCE);
    for change in [user("root"), user("ben"), Change::Enabled(true)] {
        let change = v1::ChangeUsersRequest { change: Some(change) };
        // A cluster can have users some time after it was founded.
        while let Err(refused) = soon(users.change(change.clone())).await {
            assert!(!deadline.has_passed(), "{refused}");
            sleep(Duration::from_millis(20)).await;
        }
    }
    let mut kv = running.kv().await;
    while soon(kv.range(one("a"))).await.is_ok() {
        assert!(!deadline.has_passed(), "callers need not be users");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_watch_does_not_tell_that_a_keyspace_exists() {
    let running = Running::start_with(&["etcd.bcrypt_cost=4"]).await;
    create(&running, "hidden").await;
    close(&running).await;
    let mut told = Vec::new();
    for keyspace in ["hidden", "missing"] {
        let (requests, receiver) = tokio::sync::mpsc::channel(4);
        let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let mut client = running.watch().await;
        let mut answers = soon(client.watch(within(keyspace, stream))).await.unwrap().into_inner();
        // An empty interval is refused before the caller is judged.
        for (key, end) in [("a", ""), ("b", "a")] {
            let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
            let create = WatchCreateRequest { key, range_end, ..Default::default() };
            let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            soon(requests.send(request)).await.unwrap();
            let refused = soon(answers.message()).await.unwrap().unwrap();
            assert!(refused.canceled, "{refused:?}");
            told.push(refused);
        }
    }
    assert_eq!(told[..2], told[2..]);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_of_no_lease_does_not_tell_that_a_keyspace_exists() {
    let running = Running::start_with(&["etcd.bcrypt_cost=4"]).await;
    create(&running, "hidden").await;
    close(&running).await;
    let mut leases = running.leases().await;
    for keyspace in ["hidden", "missing"] {
        let requests = tokio_stream::iter([LeaseKeepAliveRequest { id: 0 }]);
        let answers = soon(leases.lease_keep_alive(within(keyspace, requests))).await;
        is(soon(answers.unwrap().into_inner().message()).await, INVALID);
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_does_not_tell_that_a_keyspace_exists() {
    let running = Running::start_with(&["etcd.bcrypt_cost=4"]).await;
    create(&running, "hidden").await;
    close(&running).await;
    let mut auth = auth(&running).await;
    let mut told = Vec::new();
    for keyspace in ["hidden", "missing"] {
        let (name, password) = ("ben".to_owned(), "ben".to_owned());
        let request = within(keyspace, AuthenticateRequest { name, password });
        told.push(soon(auth.authenticate(request)).await.unwrap().into_inner().header);
    }
    assert_eq!(told[0], told[1]);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_callers_who_may_know_of_a_keyspace_learn_that_it_has_no_leader() {
    let sets: &[&str] = &["etcd.bcrypt_cost=4"];
    let mut nodes = Running::several(&[sets; 3]).await;
    create(&nodes[0], "hidden").await;
    close(&nodes[0]).await;
    let root = login(&mut auth(&nodes[0]).await, "root", "root").await.unwrap();
    let alone = nodes.remove(0);
    for node in nodes {
        node.stop().await;
    }
    let deadline = Deadline::after(PATIENCE);
    while alone.node.gateway().keyspace_status("hidden").has_leader {
        assert!(!deadline.has_passed(), "it still has a leader");
        sleep(Duration::from_millis(20)).await;
    }
    let request = |keyspace: &str| {
        let mut request = within(keyspace, one("a"));
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        request
    };
    let mut kv = alone.kv().await;
    for keyspace in ["hidden", "missing"] {
        is(soon(kv.range(request(keyspace))).await, INVALID);
    }
    let mut of_root = request("hidden");
    of_root.metadata_mut().insert("token", root.parse().unwrap());
    is(soon(kv.range(of_root)).await, (Code::Unavailable, "etcdserver: no leader"));
    alone.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn over_http_a_token_is_shown_as_authorization_and_health_needs_none() {
    let (running, ..) = with_users(&[]).await;
    let pages = HttpEndpoints::new(&Options::default());
    pages.set_running(running.node.gateway());
    let call = async |request: axum::http::request::Builder, body: &'static str| {
        let request = request.body(Body::from(body)).unwrap();
        let response = soon(pages.router().call(request)).await.unwrap();
        let code = response.status().as_u16();
        let bytes = soon(to_bytes(response.into_body(), 1 << 20)).await.unwrap();
        (code, serde_json::from_slice::<Value>(&bytes).unwrap())
    };
    let login = r#"{"name": "anna", "password": "anna"}"#;
    let (code, told) = call(HttpRequest::post("/v3/auth/authenticate"), login).await;
    assert_eq!(code, 200, "{told}");
    let token = told["token"].as_str().unwrap();
    let read = || HttpRequest::post("/v3/kv/range");
    // `a` and `z`.
    let (own, foreign) = (r#"{"key": "YQ=="}"#, r#"{"key": "eg=="}"#);
    for shown in [token.to_owned(), format!("Bearer {token}")] {
        let (code, told) = call(read().header("authorization", &shown), own).await;
        assert_eq!(code, 200, "{told}");
        let (code, told) = call(read().header("authorization", &shown), foreign).await;
        assert_eq!((code, &told["message"]), (403, &json!("etcdserver: permission denied")));
    }
    let (code, told) = call(read(), own).await;
    assert_eq!((code, &told["message"]), (400, &json!("etcdserver: user name is empty")));
    let (code, told) = call(HttpRequest::get("/health"), "").await;
    assert_eq!(code, 200, "{told}");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_does_not_list_a_forbidden_key_that_is_attached_during_the_request() {
    let (running, root, anna) = with_users(&[]).await;
    let (mut kv, mut leases) = (running.kv().await, running.leases().await);
    soon(leases.lease_grant(of(&root, LeaseGrantRequest { ttl: 600, id: 7 }))).await.unwrap();
    let attach_and_detach = async {
        for lease in [7, 0].repeat(200) {
            let put = PutRequest { lease, ..put_request("secret", "x") };
            soon(kv.put(of(&root, put))).await.unwrap();
        }
    };
    let list = async || loop {
        let request = of(&anna, LeaseTimeToLiveRequest { id: 7, keys: true });
        match soon(leases.clone().lease_time_to_live(request)).await {
            Ok(response) => assert_eq!(response.into_inner().keys.first(), None),
            refused => is(refused, DENIED),
        }
    };
    tokio::select! {
        () = attach_and_detach => {}
        _ = futures_util::future::join_all((0..16).map(|_| list())) => {}
    }
    running.stop().await;
}
