//! Users of an etcd keyspace, through nodes that do not host it.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use holdfast_gateway::api::{
    ApiError, CallContext, EtcdRead, Get, Password, RequiredRole, Watch, WatchItem, Write,
};
use holdfast_gateway::auth::Identity;
use holdfast_kv::command::{
    AuthEnable, AuthName, AuthPermission, AuthRoleGrant, AuthUserAdd, AuthUserRole, AuthVerb,
    EtcdAuth, EtcdAuthChange, EtcdOperation, EtcdRange, EtcdTxn, Put,
};
use holdfast_kv::{AuthRefusal, Operation, Outcome};
use holdfast_model::KeyspaceKind;
use holdfast_runtime::Deadline;
use holdfast_testnode::eventually;
use holdfast_wire::v1::change_users_request::Change;
use holdfast_wire::v1::{self, cluster_client::ClusterClient};

use super::cluster::{three, three_forgetful};
use super::harness::Running;

pub const KEYSPACE: &str = "team";

fn call(identity: Identity) -> CallContext {
    let deadline = Deadline::after(Duration::from_secs(30));
    CallContext { identity, deadline, direct: false }
}

fn presenting_token(token: &str) -> CallContext {
    call(Identity::ANONYMOUS.presenting_token(token.as_bytes()))
}

/// Asks for the keyspace of these tests.
fn team() -> v1::CreateKeyspaceRequest {
    v1::CreateKeyspaceRequest {
        name: KEYSPACE.to_owned(),
        kind: v1::KeyspaceKind::Etcd.into(),
        ..Default::default()
    }
}

async fn write(
    node: &Running,
    call: &CallContext,
    operation: Operation,
) -> Result<Outcome, ApiError> {
    let write = Write { keyspace: KEYSPACE.to_owned(), operation, session: None };
    Ok(node.node.gateway().write(call, write).await?.value)
}

async fn change(
    node: &Running,
    call: &CallContext,
    change: EtcdAuthChange,
) -> Result<Outcome, ApiError> {
    write(node, call, EtcdAuth::from(change).into()).await
}

fn put(key: &'static str) -> Operation {
    Put { key: key.into(), value: "x".into(), ..Put::default() }.into()
}

async fn get(node: &Running, call: &CallContext, key: &'static str) -> Result<(), ApiError> {
    let get = Get { keyspace: KEYSPACE.to_owned(), key: key.into(), ..Get::default() };
    node.node.gateway().get(call, get).await.map(drop)
}

/// Creates `root` and `anna`, who may read `a`, with their names as passwords, and enables users.
pub async fn populate(node: &Running) {
    let anonymous = call(Identity::ANONYMOUS);
    let gateway = node.node.gateway();
    for name in ["root", "anna"] {
        let password_hash = gateway.hash_password(&anonymous, Password::new(name)).await.unwrap();
        let add = AuthUserAdd { name: name.to_owned(), password_hash, no_password: false };
        change(node, &anonymous, EtcdAuthChange::UserAdd(add)).await.unwrap();
    }
    let role = "reader".to_owned();
    change(node, &anonymous, EtcdAuthChange::RoleAdd(AuthName { name: role.clone() }))
        .await
        .unwrap();
    let (key, range_end) = (Bytes::from("a"), Bytes::new());
    let permission = Some(AuthPermission { verb: AuthVerb::Read.into(), key, range_end });
    let grant = AuthRoleGrant { role, permission };
    change(node, &anonymous, EtcdAuthChange::RoleGrantPermission(grant)).await.unwrap();
    for (user, role) in [("root", "root"), ("anna", "reader")] {
        let grant = AuthUserRole { user: user.to_owned(), role: role.to_owned() };
        change(node, &anonymous, EtcdAuthChange::UserGrantRole(grant)).await.unwrap();
    }
    let enable = AuthEnable { token_key: gateway.generate_token_key() };
    change(node, &anonymous, EtcdAuthChange::Enable(enable)).await.unwrap();
}

pub async fn login(node: &Running, name: &str) -> Result<String, ApiError> {
    let (anonymous, password) = (call(Identity::ANONYMOUS), Password::new(name.to_owned()));
    let gateway = node.node.gateway();
    let answer = gateway.authenticate(&anonymous, KEYSPACE, name.to_owned(), password).await?;
    Ok(answer.value)
}

const EMPTY: ApiError = ApiError::Auth(AuthRefusal::UserEmpty);

fn is_denied<T>(answer: Result<T, ApiError>) -> bool {
    answer.is_err_and(|error| error.grpc_code() == tonic::Code::PermissionDenied)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_are_asked_for_whichever_node_is_asked_and_their_tokens_hold_everywhere() {
    let (_turn, nodes) = three().await;
    let create = v1::CreateKeyspaceRequest { replication_factor: 1, ..team() };
    let mut cluster = ClusterClient::new(nodes[0].channel().await);
    cluster.create_keyspace(create).await.unwrap();
    for node in &nodes {
        eventually("the keyspace is known", || async {
            node.node.map().load().keyspace(KEYSPACE).is_ok_and(|k| k.kind == KeyspaceKind::Etcd)
        })
        .await;
    }
    populate(&nodes[0]).await;
    let root = presenting_token(&login(&nodes[1], "root").await.unwrap());
    let anna = presenting_token(&login(&nodes[2], "anna").await.unwrap());
    let anonymous = call(Identity::ANONYMOUS);
    let foreign = presenting_token("nonsense");
    // As if her certificate named her.
    let certified = call(Identity::named("anna"));
    // One of the nodes hosts the only replica; the other two ask it on behalf of their callers.
    for node in &nodes {
        let gateway = node.node.gateway();
        assert_eq!(write(node, &anonymous, put("a")).await, Err(EMPTY));
        assert_eq!(get(node, &anonymous, "a").await, Err(EMPTY));
        assert!(write(node, &foreign, put("a")).await.unwrap_err().is_unauthenticated());
        assert!(get(node, &foreign, "a").await.unwrap_err().is_unauthenticated());
        assert!(is_denied(write(node, &anna, put("a")).await));
        assert!(is_denied(get(node, &anna, "b").await));
        assert_eq!(get(node, &anna, "a").await, Ok(()));
        assert_eq!(get(node, &certified, "a").await, Ok(()));
        assert!(is_denied(write(node, &certified, put("a")).await));
        assert!(write(node, &root, put("b")).await.is_ok());
        assert!(is_denied(gateway.require(&anna, KEYSPACE, RequiredRole::Administrator).await));
        assert_eq!(gateway.require(&anna, KEYSPACE, RequiredRole::User).await, Ok(()));
        assert_eq!(gateway.require(&anonymous, KEYSPACE, RequiredRole::User).await, Err(EMPTY));
        assert_eq!(gateway.require(&root, KEYSPACE, RequiredRole::Administrator).await, Ok(()));
        let range = EtcdRange { key: "b".into(), ..EtcdRange::default() };
        let success = vec![EtcdOperation::Range(range).into()];
        let txn = EtcdTxn { success, ..EtcdTxn::default() };
        let read = EtcdRead { keyspace: KEYSPACE.to_owned(), txn, ..EtcdRead::default() };
        assert!(is_denied(gateway.etcd_read(&anna, read.clone()).await));
        assert!(gateway.etcd_read(&root, read).await.is_ok());
        let watch = |key: &'static str| Watch {
            keyspace: KEYSPACE.to_owned(),
            key: key.into(),
            ..Watch::default()
        };
        let first = gateway.watch(&anna, watch("b")).next().await.unwrap();
        assert!(is_denied(first));
        let first = gateway.watch(&anna, watch("a")).next().await.unwrap();
        assert!(matches!(first, Ok(WatchItem::Created { .. })), "{first:?}");
        let wrong = Password::new("wrong");
        let refused = gateway.authenticate(&anonymous, KEYSPACE, "anna".to_owned(), wrong).await;
        assert_eq!(refused.err(), Some(ApiError::Auth(AuthRefusal::AuthFailed)));
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_go_on_while_users_change() {
    let node = Running::single().await;
    ClusterClient::new(node.channel().await).create_keyspace(team()).await.unwrap();
    populate(&node).await;
    let root = presenting_token(&login(&node, "root").await.unwrap());
    // Every change of users outdates earlier permission checks, which are then repeated.
    let changes = async {
        for number in 0..20 {
            let name = format!("role-{number}");
            let add = EtcdAuthChange::RoleAdd(AuthName { name });
            change(&node, &root, add).await.unwrap();
        }
    };
    let puts = async {
        for _ in 0..60 {
            match write(&node, &root, put("k")).await {
                Ok(_) | Err(ApiError::Auth(AuthRefusal::AuthOldRevision)) => {}
                Err(other) => panic!("{other}"),
            }
        }
    };
    futures_util::future::join(changes, puts).await;
    assert!(write(&node, &root, put("k")).await.is_ok());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_keyspace_that_asks_for_users_is_altered_moved_and_dropped_by_its_administrators_alone() {
    let node = Running::single().await;
    let gateway = node.node.gateway();
    let anonymous = call(Identity::ANONYMOUS);
    gateway.change(&anonymous, team()).await.unwrap();
    let name = || KEYSPACE.to_owned();
    let history = Some(v1::History { kind: Some(v1::history::Kind::Revisions(9)) });
    let alter = v1::AlterKeyspaceRequest { name: name(), history, ..Default::default() };
    assert!(gateway.change(&anonymous, alter.clone()).await.is_ok(), "users are still off");
    populate(&node).await;
    let root = presenting_token(&login(&node, "root").await.unwrap());
    let anna = presenting_token(&login(&node, "anna").await.unwrap());
    let range_id = node.node.map().load().ranges_of(KEYSPACE).unwrap()[0].id.0;
    let transfer = v1::TransferLeaderRequest { range_id, to_node_id: 0 };
    let hash = v1::StateHashRequest { range_id };
    let move_it = v1::MoveReplicaRequest { range_id, from_node_id: 1, to_node_id: 2 };
    let check = v1::CheckRequest { range_id };
    let drop_it = v1::DropKeyspaceRequest { name: name(), force: false, id: 0 };
    for who in [&anonymous, &anna] {
        let refusals = [
            gateway.change(who, alter.clone()).await.err(),
            gateway.change(who, transfer).await.err(),
            gateway.state_hash(who, hash).await.err(),
            gateway.change(who, move_it).await.err(),
            gateway.check(who, check).next().await.and_then(Result::err),
            gateway.change(who, drop_it.clone()).await.err(),
        ];
        for refusal in refusals {
            assert!(matches!(refusal, Some(ApiError::Auth(_))), "{refusal:?}");
        }
    }
    assert!(gateway.change(&root, alter).await.is_ok());
    assert!(gateway.state_hash(&root, hash).await.is_ok());
    let others = [
        gateway.change(&root, transfer).await.err(),
        gateway.change(&root, move_it).await.err(),
        gateway.check(&root, check).next().await.and_then(Result::err),
    ];
    // A cluster of one node has its own reasons to refuse them.
    assert!(!others.iter().flatten().any(|e| matches!(e, ApiError::Auth(_))), "{others:?}");
    assert!(gateway.change(&root, drop_it).await.is_ok());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_keys_of_a_keyspace_that_asks_for_users_are_shown_to_its_administrators_alone() {
    let node = Running::single().await;
    let gateway = node.node.gateway();
    let anonymous = call(Identity::ANONYMOUS);
    gateway.change(&anonymous, team()).await.unwrap();
    populate(&node).await;
    let root = presenting_token(&login(&node, "root").await.unwrap());
    let anna = presenting_token(&login(&node, "anna").await.unwrap());
    eventually("the key is hot", || async {
        for _ in 0..500 {
            get(&node, &root, "a").await.unwrap();
        }
        let hot = gateway.hot_keys(&root, v1::HotKeysRequest::default()).unwrap().keys;
        // Hot enough to stay so for the next calls.
        hot.iter().any(|k| k.keyspace == KEYSPACE && k.key == "a" && k.reads_per_s > 60)
    })
    .await;
    for who in [&anonymous, &anna] {
        let answer = gateway.hot_keys(who, v1::HotKeysRequest::default()).unwrap();
        assert!(answer.keys.is_empty(), "{answer:?}");
        assert_eq!(answer.withheld_keyspaces, [KEYSPACE]);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_of_a_keyspace_are_let_in_although_the_cluster_does_not_know_them() {
    let node = Running::single().await;
    let gateway = node.node.gateway();
    let anonymous = call(Identity::ANONYMOUS);
    gateway.change(&anonymous, team()).await.unwrap();
    populate(&node).await;
    eventually("the cluster has a user", || async {
        let (name, password, roles) = ("chief".into(), "chief".into(), vec!["root".into()]);
        let change = Some(Change::AddUser(v1::AddUser { name, password, roles }));
        let added = gateway.change_users(&anonymous, v1::ChangeUsersRequest { change }).await;
        matches!(added, Ok(_) | Err(ApiError::AlreadyExists(_)))
    })
    .await;
    let enable = v1::ChangeUsersRequest { change: Some(Change::Enabled(true)) };
    gateway.change_users(&anonymous, enable).await.unwrap();
    let anna = presenting_token(&login(&node, "anna").await.unwrap());
    assert_eq!(get(&node, &anna, "a").await, Ok(()));
    assert!(is_denied(write(&node, &anna, put("a")).await));
    // To any other caller, it is like a keyspace that does not exist.
    let certified = call(Identity::named("ben"));
    let with_token = call(Identity::named("ben").presenting_token(b"nonsense"));
    for stranger in [&anonymous, &presenting_token("nonsense"), &certified, &with_token] {
        let refusal = async |keyspace: &str, ttl_ms| {
            let operation = Put { key: "a".into(), ttl_ms, ..Put::default() }.into();
            let write = Write { keyspace: keyspace.to_owned(), operation, session: None };
            let refused = gateway.write(stranger, write).await.err();
            refused.map(|error| (error.grpc_code(), error.to_string()))
        };
        for ttl_ms in [0, 60_000] {
            let refused = refusal(KEYSPACE, ttl_ms).await;
            assert!(refused.is_some());
            assert_eq!(refused, refusal("missing", ttl_ms).await, "{:?}", stranger.identity);
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_not_heard_of_users_yet_lets_nobody_drop_their_keyspace() {
    let (_turn, mut nodes) = three_forgetful().await;
    let anonymous = call(Identity::ANONYMOUS);
    nodes[0].node.gateway().change(&anonymous, team()).await.unwrap();
    write(&nodes[2], &anonymous, put("k")).await.unwrap();
    let away = nodes.pop().unwrap().stopped().await;
    populate(&nodes[0]).await;
    let root = presenting_token(&login(&nodes[0], "root").await.unwrap());
    for number in 0..60_u8 {
        let value = (0..1 << 20_u32).map(|at: u32| (at.wrapping_mul(at) >> 7) as u8 ^ number);
        let put = Put { key: vec![number].into(), value: value.collect(), ..Put::default() };
        // On a busy machine, flushes fall behind for a moment.
        while let Err(error) = write(&nodes[0], &root, put.clone().into()).await {
            assert!(matches!(error, ApiError::Overloaded { .. }), "{error}");
            holdfast_runtime::sleep(Duration::from_millis(50)).await;
        }
    }
    let late = away.start(false).await;
    eventually("it knows the keyspace", || async {
        late.node.map().load().keyspace(KEYSPACE).is_ok()
    })
    .await;
    let drop_it = v1::DropKeyspaceRequest { name: KEYSPACE.to_owned(), force: false, id: 0 };
    eventually("it can be asked", || async {
        let asked =
            late.node.gateway().require(&anonymous, KEYSPACE, RequiredRole::Administrator).await;
        asked.is_ok() || matches!(asked, Err(ApiError::Auth(_)))
    })
    .await;
    let refusal = late.node.gateway().change(&anonymous, drop_it).await.err();
    assert!(matches!(refusal, Some(ApiError::Auth(_))), "{refusal:?}");
    late.stop().await;
    for node in nodes {
        node.stop().await;
    }
}
