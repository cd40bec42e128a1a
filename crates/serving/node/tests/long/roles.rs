//! Users of the cluster, whose calls may reach any node.

use std::time::Duration;

use futures_util::StreamExt;
use holdfast_gateway::api::{
    ApiError, ApiStream, CallContext, Get, Lease as _, LeaseGrant, Lock as _, LockAcquire,
    LockName, Password, ReadLevel, ReadOptions, Watch, WatchItem, Write,
};
use holdfast_gateway::auth::Identity;
use holdfast_kv::Operation;
use holdfast_kv::command::{Put, Txn, TxnOperation, TxnStep};
use holdfast_model::{ETCD_KEYSPACE, LeaseId};
use holdfast_runtime::{Deadline, timeout};
use holdfast_testnode::{PATIENCE, eventually};
use holdfast_wire::v1::change_users_request::Change;
use holdfast_wire::v1::{self, ErrorCode, Permission};

use super::cluster::three;
use super::harness::Running;

fn call(identity: Identity) -> CallContext {
    CallContext { identity, deadline: Deadline::after(Duration::from_secs(30)), direct: false }
}

/// A call that shows a token or an API key to `node`.
pub fn presenting_token(node: &Running, shown: &str) -> CallContext {
    call(node.node.gateway().caller(None, Some(shown.as_bytes())))
}

pub async fn change(node: &Running, who: &CallContext, change: Change) -> Result<String, ApiError> {
    let request = v1::ChangeUsersRequest { change: Some(change) };
    Ok(node.node.gateway().change_users(who, request).await?.key)
}

async fn put_at(
    node: &Running,
    who: &CallContext,
    keyspace: &str,
    key: &'static str,
) -> Option<ErrorCode> {
    let operation: Operation = Put { key: key.into(), value: "x".into(), ..Put::default() }.into();
    let write = Write { keyspace: keyspace.to_owned(), operation, session: None };
    let refused = node.node.gateway().write(who, write).await.err()?;
    Some(refused.info().code())
}

async fn get(node: &Running, who: &CallContext, key: &'static str) -> Option<ErrorCode> {
    let get = Get { key: key.into(), ..Get::default() };
    Some(node.node.gateway().get(who, get).await.err()?.info().code())
}

/// Adds `root` and `anna`, who may use what begins with `a/`, and enables users. Returns an API key
/// of each.
pub async fn populate(node: &Running) -> [String; 2] {
    let nobody = &call(Identity::ANONYMOUS);
    let role = || "some".to_owned();
    eventually("the cluster can have users", || async {
        let added = change(node, nobody, Change::AddRole(role())).await;
        matches!(added, Ok(_) | Err(ApiError::AlreadyExists(_)))
    })
    .await;
    let permission = Permission {
        keyspace: "*".to_owned(),
        prefix: "a/".into(),
        read: true,
        write: true,
        watch: true,
        lock: true,
        admin: false,
        backup: false,
    };
    let grant = v1::RolePermission { role: role(), permission: Some(permission) };
    change(node, nobody, Change::Grant(grant)).await.unwrap();
    let mut keys = Vec::new();
    for (name, roles) in [("root", vec![]), ("anna", vec![role()])] {
        let add = v1::AddUser { name: name.to_owned(), password: name.to_owned(), roles };
        change(node, nobody, Change::AddUser(add)).await.unwrap();
        let key = v1::AddKey { user: name.to_owned(), note: String::new() };
        keys.push(change(node, nobody, Change::AddKey(key)).await.unwrap());
    }
    change(node, nobody, Change::Enabled(true)).await.unwrap();
    keys.try_into().unwrap()
}

fn watch(node: &Running, who: &CallContext) -> ApiStream<WatchItem> {
    let watch = Watch { key: "a/".into(), prefix: true, ..Watch::default() };
    node.node.gateway().watch(who, watch)
}

/// Returns the error that ends a watch.
async fn end_of(mut items: ApiStream<WatchItem>) -> ErrorCode {
    let end = async {
        loop {
            match items.next().await.expect("it ends with a reason") {
                Ok(WatchItem::Canceled { error, .. }) | Err(error) => return error.info().code(),
                Ok(_) => {}
            }
        }
    };
    timeout(PATIENCE, end).await.expect("it ends")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_judges_by_the_same_users_and_ends_what_is_no_longer_allowed() {
    let (_turn, nodes) = three().await;
    let [root, anna] = populate(&nodes[0]).await;
    let (denied, nobody) = (Some(ErrorCode::PermissionDenied), call(Identity::ANONYMOUS));
    let mut watches = Vec::new();
    for node in &nodes {
        let (root, anna) = (presenting_token(node, &root), presenting_token(node, &anna));
        for keyspace in ["", ETCD_KEYSPACE] {
            assert_eq!(put_at(node, &anna, keyspace, "a/1").await, None);
            assert_eq!(put_at(node, &anna, keyspace, "b").await, denied);
            assert_eq!(put_at(node, &root, keyspace, "b").await, None);
            let refused = put_at(node, &nobody, keyspace, "a/1").await;
            assert_eq!(refused, Some(ErrorCode::Unauthenticated), "{keyspace:?}");
        }
        assert_eq!((get(node, &anna, "a/1").await, get(node, &anna, "b").await), (None, denied));
        let mut items = watch(node, &anna);
        let first = items.next().await.unwrap();
        assert!(matches!(first, Ok(WatchItem::Created { .. })), "{first:?}");
        watches.push(items);
    }
    // The last part of a key is its secret.
    let id = anna.split('_').nth(1).unwrap().to_owned();
    change(&nodes[1], &presenting_token(&nodes[1], &root), Change::DeleteKey(id)).await.unwrap();
    for items in watches {
        assert_eq!(end_of(items).await, ErrorCode::Unauthenticated);
    }
    for node in nodes {
        let refused = get(&node, &presenting_token(&node, &anna), "a/1").await;
        assert_eq!(refused, Some(ErrorCode::Unauthenticated));
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_end_at_every_node_when_their_user_loses_the_role_for_them() {
    let (_turn, nodes) = three().await;
    let [root, anna] = populate(&nodes[0]).await;
    let mut watches = Vec::new();
    for node in &nodes {
        let mut items = watch(node, &presenting_token(node, &anna));
        let first = items.next().await.unwrap();
        assert!(matches!(first, Ok(WatchItem::Created { .. })), "{first:?}");
        watches.push(items);
    }
    let pair = v1::UserRole { user: "anna".to_owned(), role: "some".to_owned() };
    change(&nodes[1], &presenting_token(&nodes[1], &root), Change::RevokeRole(pair)).await.unwrap();
    for items in watches {
        assert_eq!(end_of(items).await, ErrorCode::PermissionDenied);
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_away_while_users_were_enabled_lets_nobody_in_when_it_returns() {
    let (_turn, mut nodes) = three().await;
    let nobody = call(Identity::ANONYMOUS);
    assert_eq!(put_at(&nodes[0], &nobody, "", "a/1").await, None);
    let away = nodes.pop().unwrap().stopped().await;
    let [root, _] = populate(&nodes[0]).await;
    let back = away.start(false).await;
    let gateway = back.node.gateway();
    assert!(gateway.map(&nobody).is_err(), "the map on its disk knows of no users");
    let read = ReadOptions { level: ReadLevel::Follower, ..ReadOptions::default() };
    let get = Get { key: "a/1".into(), read, ..Get::default() };
    assert!(gateway.get(&nobody, get.clone()).await.is_err());
    let root = presenting_token(&back, &root);
    assert_eq!(root.identity.name(), "root", "it also knows those who show a key");
    assert!(gateway.get(&root, get).await.is_ok());
    back.stop().await;
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_cut_off_judges_by_what_it_knows_only_as_long_as_configured() {
    let (_turn, mut nodes) = three().await;
    assert_eq!(put_at(&nodes[0], &call(Identity::ANONYMOUS), "", "a/1").await, None);
    let sets = ["cluster.auth_max_staleness_ms=2000"];
    let strict = nodes.pop().unwrap().stopped().await.start_with(false, &sets).await;
    let read = ReadOptions { level: ReadLevel::Follower, ..ReadOptions::default() };
    let get = Get { key: "a/1".into(), read, ..Get::default() };
    let refusal = async |user: &str| {
        let gateway = strict.node.gateway();
        gateway.get(&call(Identity::named(user)), get.clone()).await.err()
    };
    eventually("range 0 confirms the users", || async { refusal("").await.is_none() }).await;
    for node in nodes {
        node.stop().await;
    }
    eventually("they do not count any more", || async {
        matches!(refusal("").await, Some(ApiError::NotReady(_)))
    })
    .await;
    assert_eq!(refusal("root").await, None);
    strict.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_may_no_longer_take_a_lock_stops_waiting_for_it() {
    let node = Running::single().await;
    let [root, anna] = populate(&node).await;
    let (root, anna) = (presenting_token(&node, &root), presenting_token(&node, &anna));
    let acquire = |owner: &'static str, wait| LockAcquire {
        lock: LockName { keyspace: String::new(), name: "a/lock".into(), owner: owner.into() },
        ttl_ms: 60_000,
        wait,
        value: Default::default(),
    };
    let gateway = node.node.gateway();
    gateway.acquire(&root, acquire("root", false)).await.unwrap();
    let waits = gateway.acquire(&anna, acquire("anna", true));
    let revoke = async {
        eventually("she waits", || async {
            let lock = gateway.inspect(&root, "", "a/lock".into(), ReadOptions::default()).await;
            lock.unwrap().value.waiters > 0
        })
        .await;
        let pair = v1::UserRole { user: "anna".to_owned(), role: "some".to_owned() };
        change(&node, &root, Change::RevokeRole(pair)).await.unwrap();
    };
    let (waited, ()) = futures_util::future::join(waits, revoke).await;
    assert_eq!(waited.err(), Some(ApiError::PermissionDenied));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_waits_for_a_lock_at_any_node_stops_when_its_key_is_deleted() {
    let (_turn, nodes) = three().await;
    let [root, anna] = populate(&nodes[0]).await;
    let root_at = |node| presenting_token(node, &root);
    let acquire = |owner: String, wait| LockAcquire {
        lock: LockName { keyspace: String::new(), name: "a/lock".into(), owner: owner.into() },
        ttl_ms: 60_000,
        wait,
        value: Default::default(),
    };
    let first = nodes[0].node.gateway();
    first.acquire(&root_at(&nodes[0]), acquire("root".to_owned(), false)).await.unwrap();
    let waits = nodes.iter().enumerate().map(|(number, node)| {
        let wait = acquire(format!("anna at {number}"), true);
        let anna = presenting_token(node, &anna);
        async move { node.node.gateway().acquire(&anna, wait).await.err() }
    });
    let delete = async {
        let who = root_at(&nodes[0]);
        eventually("all wait", || async {
            let lock = first.inspect(&who, "", "a/lock".into(), ReadOptions::default()).await;
            lock.unwrap().value.waiters == 3
        })
        .await;
        let id = anna.split('_').nth(1).unwrap().to_owned();
        change(&nodes[0], &who, Change::DeleteKey(id)).await.unwrap();
    };
    let waits = futures_util::future::join_all(waits);
    let (ended, ()) = futures_util::future::join(waits, delete).await;
    for refused in ended {
        assert!(refused.as_ref().is_some_and(ApiError::is_unauthenticated), "{refused:?}");
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_renewed_and_ended_only_by_who_may_write_all_of_its_keys() {
    let node = Running::single().await;
    let [root, anna] = populate(&node).await;
    let (root, anna) = (presenting_token(&node, &root), presenting_token(&node, &anna));
    let gateway = node.node.gateway();
    let grant = |key: &'static str| LeaseGrant {
        keyspace: String::new(),
        ttl_ms: 60_000,
        key: key.into(),
        id: LeaseId(0),
        session: None,
    };
    let lease = gateway.grant(&root, grant("{a/1}b")).await.unwrap().value.id;
    let attach = |key: &'static str| {
        let put = Put { key: key.into(), lease: lease.0, ..Put::default() };
        Write { keyspace: String::new(), operation: put.into(), session: None }
    };
    gateway.write(&root, attach("{a/1}b")).await.unwrap();
    let denied = Some(ApiError::PermissionDenied);
    // Keys in one range with the lease, since they have its tag.
    assert_eq!(gateway.write(&anna, attach("a/{a/1}")).await.err(), denied);
    assert_eq!(gateway.renew(&anna, "", lease).await.err(), denied);
    let batch =
        gateway.renew_batch(&anna, "", &[lease, holdfast_model::LeaseId(lease.0 ^ 1)]).await;
    assert_eq!(batch.into_iter().map(Result::err).collect::<Vec<_>>(), [denied.clone(), None]);
    assert_eq!(gateway.revoke(&anna, "", lease, None).await.err(), denied);
    assert!(gateway.renew(&root, "", lease).await.is_ok());
    assert!(gateway.revoke(&root, "", lease, None).await.is_ok());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_user_cannot_lock_the_owner_out_of_an_empty_lease() {
    let node = Running::single().await;
    let [root, anna] = populate(&node).await;
    let (root, anna) = (presenting_token(&node, &root), presenting_token(&node, &anna));
    let role = || "wider".to_owned();
    change(&node, &root, Change::AddRole(role())).await.unwrap();
    for prefix in ["a/", "b/"] {
        let (keyspace, prefix) = ("*".to_owned(), prefix.into());
        let permission = Some(Permission { keyspace, prefix, write: true, ..Default::default() });
        let grant = v1::RolePermission { role: role(), permission };
        change(&node, &root, Change::Grant(grant)).await.unwrap();
    }
    let add = v1::AddUser { name: "ben".into(), password: String::new(), roles: vec![role()] };
    change(&node, &root, Change::AddUser(add)).await.unwrap();
    let (ben, gateway) = (call(Identity::named("ben")), node.node.gateway());
    eventually("leases have owners, and ben is known", || async {
        gateway.version() >= 5 && put_at(&node, &ben, "", "b/known").await.is_none()
    })
    .await;
    for keyspace in ["", ETCD_KEYSPACE] {
        let (key, id) = ("a/{t}".into(), LeaseId(0));
        let grant =
            LeaseGrant { keyspace: keyspace.into(), ttl_ms: 60_000, key, id, session: None };
        let lease = gateway.grant(&anna, grant).await.unwrap().value.id;
        let put = |key: &'static str| Put { key: key.into(), lease: lease.0, ..Put::default() };
        let write = |operation| Write { keyspace: keyspace.into(), operation, session: None };
        let step = TxnStep { operation: Some(TxnOperation::Put(put("b/{t}"))) };
        let txn = Txn { success: vec![step], ..Txn::default() };
        for operation in [Operation::from(put("b/{t}")), txn.into()] {
            let refused = gateway.write(&ben, write(operation)).await.err();
            assert_eq!(refused, Some(ApiError::PermissionDenied));
        }
        // A key that both may write can share the lease.
        gateway.write(&ben, write(put("a/{t}").into())).await.unwrap();
        assert!(gateway.renew(&anna, keyspace, lease).await.unwrap().value.ttl_ms > 0);
        gateway.revoke(&anna, keyspace, lease, None).await.unwrap();
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_is_exchanged_for_a_token_that_outlives_the_node_but_not_the_password() {
    let node = Running::single().await;
    let ([root, _], nobody) = (populate(&node).await, call(Identity::ANONYMOUS));
    let gateway = node.node.gateway();
    for (name, wrong) in [("anna", "wrong"), ("bob", "anna"), ("", "")] {
        let refused = gateway.login(&nobody, name, Password::new(wrong)).await.err().unwrap();
        assert!(
            refused.to_string().contains("the user name or password is incorrect"),
            "{refused}"
        );
    }
    let token = gateway.login(&nobody, "anna", Password::new("anna")).await.unwrap().token;
    let anna = presenting_token(&node, &token);
    let told = gateway.whoami(&anna, "");
    assert_eq!((told.user.as_str(), told.proof.as_str()), ("anna", "token"));
    assert_eq!(get(&node, &anna, "a/1").await, None);
    // Clients of etcd get the same kind of token if the keyspace has no users of its own.
    let password = Password::new("anna");
    let etcd = gateway.authenticate(&nobody, ETCD_KEYSPACE, "anna".to_owned(), password).await;
    assert_eq!(
        put_at(&node, &presenting_token(&node, &etcd.unwrap().value), ETCD_KEYSPACE, "a/1").await,
        None
    );
    let node = node.restarted().await;
    eventually("nobody has to log in again", || async {
        node.node.gateway().whoami(&presenting_token(&node, &token), "").user == "anna"
    })
    .await;
    assert_eq!(get(&node, &presenting_token(&node, &token), "a/1").await, None);
    let set = v1::SetPassword { name: "anna".to_owned(), password: "new".to_owned() };
    change(&node, &presenting_token(&node, &root), Change::SetPassword(set)).await.unwrap();
    let refused = get(&node, &presenting_token(&node, &token), "a/1").await;
    assert_eq!(refused, Some(ErrorCode::Unauthenticated));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn maps_and_keyspaces_are_shown_to_who_may_use_them() {
    let node = Running::single().await;
    let [root, anna] = populate(&node).await;
    let (root, anna) = (presenting_token(&node, &root), presenting_token(&node, &anna));
    let gateway = node.node.gateway();
    let revoke = Permission { keyspace: "*".to_owned(), prefix: "a/".into(), ..<_>::default() };
    let revoke = v1::RolePermission { role: "some".to_owned(), permission: Some(revoke) };
    let mut maps = gateway.watch_map(&anna, true);
    assert!(!maps.next().await.unwrap().unwrap().map.is_partial);
    change(&node, &root, Change::Revoke(revoke)).await.unwrap();
    let map = timeout(PATIENCE, async {
        loop {
            let map = maps.next().await.unwrap().unwrap().map;
            if map.is_partial {
                return map;
            }
        }
    });
    assert!(map.await.unwrap().keyspaces.keys().all(|name| name == "sys"));
    assert!(gateway.map(&root).unwrap().keyspaces.contains_key("default"));
    assert!(gateway.status(&anna).unwrap().replicas.iter().all(|one| one.keyspace == "sys"));
    assert!(gateway.map(&call(Identity::ANONYMOUS)).unwrap_err().is_unauthenticated());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_has_no_owner_unless_every_node_is_known_to_store_it() {
    let (_turn, mut nodes) = three().await;
    nodes.remove(2).stop().await;
    // The node knows the version of the cluster, but no longer that the third has reached it.
    let node = nodes.remove(0).restarted().await;
    let (anna, gateway) = (call(Identity::named("anna")), node.node.gateway());
    assert!(gateway.version() >= 5);
    let (keyspace, id) = (ETCD_KEYSPACE.to_owned(), LeaseId(7));
    let grant = LeaseGrant { keyspace, ttl_ms: 600_000, key: "".into(), id, session: None };
    eventually("the lease is granted", || async {
        let granted = gateway.grant(&call(anna.identity.clone()), grant.clone()).await;
        matches!(granted, Ok(_) | Err(ApiError::AlreadyExists(_)))
    })
    .await;
    let range = node.node.map().load().ranges_of(ETCD_KEYSPACE).unwrap()[0].id;
    let replica = node.node.registry().replica(range).unwrap();
    eventually("the grant is applied here", || async {
        replica.reader().lease(id).unwrap().is_some()
    })
    .await;
    assert_eq!(replica.reader().lease_owner(id).unwrap(), "");
    node.stop().await;
    nodes.remove(0).stop().await;
}
