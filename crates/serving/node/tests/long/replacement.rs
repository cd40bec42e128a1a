//! Keyspaces that take the names of others, and users that move to another cluster.

use std::time::Duration;

use futures_util::StreamExt;
use holdfast_gateway::api::{
    ApiError, ApiStream, CallContext, Get, Password, Scan, Watch, WatchItem, Write,
};
use holdfast_gateway::auth::Identity;
use holdfast_gateway::roles::exported;
use holdfast_kv::command::Put;
use holdfast_model::{ClusterMap, Revision};
use holdfast_runtime::{Deadline, timeout};
use holdfast_testnode::{PATIENCE, eventually};
use holdfast_wire::system::v1::{AuthRecord, AuthUser};
use holdfast_wire::v1::change_users_request::Change;
use holdfast_wire::v1::{self, ErrorCode};

use super::cluster::three;
use super::harness::Running;

fn call(identity: Identity) -> CallContext {
    CallContext { identity, deadline: Deadline::after(PATIENCE), direct: false }
}

fn anybody() -> CallContext {
    call(Identity::ANONYMOUS)
}

/// Creates a keyspace as soon as the node knows the cluster's version. Returns its ID.
async fn create(node: &Running, request: v1::CreateKeyspaceRequest) -> u64 {
    eventually("the keyspace is created", || async {
        match node.node.gateway().change(&anybody(), request.clone()).await {
            Err(ApiError::NotReady(_)) => false,
            created => created.map(|_| true).unwrap(),
        }
    })
    .await;
    id_of(node, &request.name)
}

fn keyspace(name: &str, ranges: u32, suspended: bool) -> v1::CreateKeyspaceRequest {
    v1::CreateKeyspaceRequest { name: name.into(), ranges, suspended, ..<_>::default() }
}

fn id_of(node: &Running, name: &str) -> u64 {
    node.node.map().load().keyspace(name).unwrap().id.0
}

fn replacement(name: &str, with: &str, with_id: u64) -> v1::ReplaceKeyspaceRequest {
    let (name, with) = (name.into(), with.into());
    v1::ReplaceKeyspaceRequest { name, with, with_id, ..<_>::default() }
}

/// Repeats a replacement while the node is not ready for it. Returns the name of the replaced one.
async fn replace(
    node: &Running,
    who: &CallContext,
    request: v1::ReplaceKeyspaceRequest,
) -> Result<String, ApiError> {
    loop {
        match node.node.gateway().change(who, request.clone()).await {
            Err(error) if error.may_retry_elsewhere() && !who.deadline.has_passed() => {
                holdfast_runtime::sleep(Duration::from_millis(20)).await;
            }
            result => return result.map(|response| response.replaced),
        }
    }
}

/// Writes `value` under the key `k`, and returns its revision.
async fn put(
    node: &Running,
    who: &CallContext,
    keyspace: &str,
    value: &str,
) -> Result<u64, ApiError> {
    let operation =
        Put { key: "k".into(), value: value.to_owned().into(), ..Put::default() }.into();
    let write = Write { keyspace: keyspace.into(), operation, session: None };
    Ok(node.node.gateway().write(who, write).await?.header.revision.0)
}

async fn value(node: &Running, keyspace: &str) -> String {
    let get = Get { keyspace: keyspace.into(), key: "k".into(), ..Get::default() };
    let entry = node.node.gateway().get(&anybody(), get).await.unwrap().value.entry;
    String::from_utf8(entry.unwrap_or_default().value.to_vec()).unwrap()
}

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
async fn node_with_an_old_map_acknowledges_no_lost_write() {
    let (_turn, nodes) = three().await;
    create(&nodes[0], keyspace("shop", 2, false)).await;
    let copy = create(&nodes[0], keyspace("copy", 1, true)).await;
    put(&nodes[0], &anybody(), "shop", "old").await.unwrap();
    // No later map replaces one with this revision.
    let stale = &nodes[2];
    eventually("all know both", || async { stale.node.map().load().keyspace("copy").is_ok() })
        .await;
    let mut frozen = ClusterMap::clone(&stale.node.map().load());
    frozen.revision = Revision(1 << 40);
    stale.node.map().publish(frozen);

    replace(&nodes[0], &anybody(), replacement("shop", "copy", copy)).await.unwrap();
    let brief = CallContext { deadline: Deadline::after(Duration::from_secs(1)), ..anybody() };
    let lost = put(stale, &brief, "shop", "lost").await;
    assert!(lost.is_err(), "{lost:?}");
    assert_eq!(value(&nodes[1], "shop").await, "");
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn swapped_keyspaces_survive_a_restart_move_their_replicas_and_swap_back() {
    let node = Running::single().await;
    let shop = create(&node, keyspace("shop", 2, false)).await;
    let copy = create(&node, keyspace("copy", 1, true)).await;
    let brief = CallContext { deadline: Deadline::after(Duration::from_millis(200)), ..anybody() };
    assert!(put(&node, &brief, "copy", "early").await.is_err());
    let old = put(&node, &anybody(), "shop", "old").await.unwrap();
    let watch = Watch { keyspace: "shop".into(), prefix: true, ..Watch::default() };
    let mut items = node.node.gateway().watch(&anybody(), watch.clone());
    let Some(Ok(WatchItem::Created { resume_token, .. })) = items.next().await else { panic!() };
    let scan = Scan { keyspace: "shop".into(), page_keys: 1, ..Scan::default() };
    for key in ["a", "b"] {
        let operation = Put { key: key.into(), ..Put::default() }.into();
        let write = Write { keyspace: "shop".into(), operation, session: None };
        node.node.gateway().write(&anybody(), write).await.unwrap();
    }
    let page = node.node.gateway().scan(&anybody(), scan.clone()).next().await.unwrap().unwrap();

    for _ in 0..2 {
        let replaced = replace(&node, &anybody(), replacement("shop", "copy", copy)).await;
        assert_eq!((replaced.as_deref(), id_of(&node, "shop")), (Ok("copy"), copy));
    }
    assert_eq!(end_of(items).await, ErrorCode::Compacted);
    let resumed = node.node.gateway().watch(&anybody(), Watch { resume_token, ..watch });
    assert_eq!(end_of(resumed).await, ErrorCode::Compacted);
    let scan = Scan { resume_token: page.resume_token, ..scan };
    let refusal = node.node.gateway().scan(&anybody(), scan).next().await.unwrap().unwrap_err();
    assert_eq!(refusal.info().code(), ErrorCode::Compacted);
    let new = put(&node, &anybody(), "shop", "new").await.unwrap();
    assert!(new > old);

    let node = node.restarted().await;
    assert_eq!(value(&node, "shop").await, "new");
    let named =
        |name: &str| node.node.status().replicas.iter().filter(|r| r.keyspace == name).count();
    assert_eq!((named("shop"), named("copy")), (1, 2));
    // New replicas are created from descriptors with the previous names.
    let others = [node.joined().await, node.joined().await];
    eventually("both keyspaces have three replicas", || async {
        let map = node.node.map().load();
        let ranges = ["shop", "copy"].into_iter().flat_map(|name| map.ranges_of(name).unwrap());
        ranges.into_iter().all(|range| range.replicas.len() == 3)
    })
    .await;
    replace(&node, &anybody(), replacement("shop", "copy", shop)).await.unwrap();
    assert_eq!(value(&node, "shop").await, "old");
    assert!(put(&node, &anybody(), "shop", "newest").await.unwrap() > new);
    for node in others.into_iter().chain([node]) {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn built_in_keyspaces_are_replaced_and_their_predecessors_dropped() {
    let node = Running::single().await;
    let gateway = node.node.gateway();
    let kind = v1::KeyspaceKind::Etcd.into();
    let etcd = create(&node, v1::CreateKeyspaceRequest { kind, ..keyspace("e", 1, true) }).await;
    let native = create(&node, keyspace("n", 1, true)).await;
    let refused =
        async |request| replace(&node, &anybody(), request).await.unwrap_err().to_string();
    assert!(refused(replacement("etcd", "n", native)).await.contains("kinds"));
    assert!(refused(replacement("n", "default", 1)).await.contains("built in"));
    assert!(refused(replacement("sys", "n", native)).await.contains("reserved"));
    let if_empty = |request| v1::ReplaceKeyspaceRequest { only_if_empty: true, ..request };
    put(&node, &anybody(), "default", "old").await.unwrap();
    assert!(refused(if_empty(replacement("default", "n", native))).await.contains("not empty"));
    assert_eq!(value(&node, "default").await, "old");

    let replaced = replace(&node, &anybody(), if_empty(replacement("etcd", "e", etcd))).await;
    assert_eq!(replaced.as_deref(), Ok(""));
    let above =
        v1::ReplaceKeyspaceRequest { above: 1 << 52, ..replacement("default", "n", native) };
    replace(&node, &anybody(), above).await.unwrap();
    let request = v1::DropKeyspaceRequest { name: "n".into(), force: false, id: 0 };
    gateway.change(&anybody(), request).await.unwrap();
    assert!(put(&node, &anybody(), "", "new").await.unwrap() > 1 << 52);
    put(&node, &anybody(), "etcd", "new").await.unwrap();
    assert!(node.node.map().load().keyspaces.keys().eq(["default", "etcd", "sys"]));
    eventually("the replaced ranges are gone", || async { node.node.status().replicas.len() == 3 })
        .await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_follow_the_name_and_users_move_to_another_cluster() {
    let source = Running::single().await;
    create(&source, keyspace("shop", 1, false)).await;
    let copy = create(&source, keyspace("copy", 1, true)).await;
    let change = async |change| {
        let request = v1::ChangeUsersRequest { change: Some(change) };
        source.node.gateway().change_users(&anybody(), request).await.unwrap().key
    };
    let mut keys = Vec::new();
    for name in ["shop", "copy", "root"] {
        if name != "root" {
            change(Change::AddRole(name.into())).await;
            let keyspace = name.into();
            let all = v1::Permission { keyspace, write: true, admin: true, ..<_>::default() };
            change(Change::Grant(v1::RolePermission { role: name.into(), permission: Some(all) }))
                .await;
        }
        let (user, roles) = (name.to_owned(), vec![name.to_owned()]);
        change(Change::AddUser(v1::AddUser {
            name: user.clone(),
            password: "secret".into(),
            roles,
        }))
        .await;
        keys.push(change(Change::AddKey(v1::AddKey { user, note: String::new() })).await);
    }
    change(Change::Enabled(true)).await;
    let presenting_token =
        |node: &Running, key: &str| call(node.node.gateway().caller(None, Some(key.as_bytes())));
    let [of_shop, of_copy, root] = [0, 1, 2].map(|user| presenting_token(&source, &keys[user]));
    for who in [&of_shop, &of_copy] {
        let refusal = replace(&source, who, replacement("shop", "copy", copy)).await;
        assert_eq!(refusal, Err(ApiError::PermissionDenied));
    }
    replace(&source, &root, replacement("shop", "copy", copy)).await.unwrap();
    put(&source, &of_shop, "shop", "x").await.unwrap();
    assert_eq!(put(&source, &of_copy, "shop", "x").await, Err(ApiError::PermissionDenied));

    let gateway = source.node.gateway();
    let export = |salvage| v1::ExportUsersRequest { salvage, private_keys: false };
    assert!(gateway.export_users(&of_shop, export(false)).await.is_err());
    let exported = gateway.export_users(&root, export(false)).await.unwrap();
    assert_eq!((exported.users, exported.enabled), (3, true));
    assert!(gateway.export_users(&root, export(true)).await.unwrap() == exported);
    let password = || Password::new("secret".to_owned());
    let token = gateway.login(&anybody(), "root", password()).await.unwrap().token;

    let target = Running::single().await;
    create(&target, keyspace("ready", 1, true)).await;
    let gateway = target.node.gateway();
    let import = async |who: CallContext, content| {
        let request = v1::ImportUsersRequest { content, ..<_>::default() };
        let imported = gateway.import_users(&who, request).await;
        imported.map(|response| response.imported).map_err(|error| error.info().code())
    };
    let content = || exported.content.clone();
    assert_eq!(import(anybody(), content().slice(..40)).await, Err(ErrorCode::Invalid));
    assert_eq!(import(anybody(), content()).await, Ok(true));
    assert_eq!(import(anybody(), content()).await, Err(ErrorCode::Unauthenticated));
    assert_eq!(import(presenting_token(&target, &keys[2]), content()).await, Ok(true));
    assert_eq!(import(presenting_token(&target, &keys[2]), <_>::default()).await, Ok(false));
    assert_eq!(
        import(presenting_token(&target, &token), content()).await,
        Err(ErrorCode::Unauthenticated)
    );
    gateway.login(&anybody(), "shop", password()).await.unwrap();
    source.stop().await;
    target.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_number_of_users_is_imported_and_exported_over_grpc() {
    let user = |number| AuthUser {
        name: format!("{number:0255}"),
        password_hash: format!("$2a$04${}", "x".repeat(53)).into(),
        ..AuthUser::default()
    };
    let content =
        exported(&AuthRecord { users: (0..10_000).map(user).collect(), ..<_>::default() });
    let node = Running::single().await;
    create(&node, keyspace("ready", 1, true)).await;
    let mut auth = v1::auth_client::AuthClient::new(node.channel().await);
    let mut request =
        tonic::Request::new(v1::ImportUsersRequest { content: content.clone(), ..<_>::default() });
    request.set_timeout(PATIENCE);
    assert!(auth.import(request).await.unwrap().into_inner().imported);
    let again = auth.export(v1::ExportUsersRequest::default()).await.unwrap().into_inner();
    assert!(again.users == 10_000 && again.content == content);
    node.stop().await;
}
