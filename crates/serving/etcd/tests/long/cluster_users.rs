//! A keyspace of etcd's kind in a cluster that has users.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use holdfast_etcd::{HttpEndpoints, Options};
use holdfast_gateway::api::{ApiError, CallContext, Watch, WatchItem};
use holdfast_gateway::auth::Identity;
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use holdfast_wire::etcd::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, WatchRequest,
};
use holdfast_wire::v1::change_users_request::Change;
use holdfast_wire::v1::{self, Permission};
use serde_json::{Value, json};
use tower_service::Service as _;

use super::harness::{PATIENCE, Running, soon};
use super::users::{auth, login, of};

fn call(identity: Identity) -> CallContext {
    CallContext { identity, deadline: Deadline::after(PATIENCE), direct: false }
}

async fn change(running: &Running, change: Change) -> Result<String, ApiError> {
    let request = v1::ChangeUsersRequest { change: Some(change) };
    Ok(running.node.gateway().change_users(&call(Identity::named("root")), request).await?.key)
}

/// Enables the users `root`, and `anna` and `ben` who may watch. Returns an API key of each.
pub async fn enable_users(running: &Running) -> [String; 3] {
    let role = || "watchers".to_owned();
    // A cluster can have users some time after its bootstrap.
    soon(async {
        while change(running, Change::AddRole(role())).await.is_err() {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    let permission = Some(Permission { keyspace: "*".into(), watch: true, ..Default::default() });
    change(running, Change::Grant(v1::RolePermission { role: role(), permission })).await.unwrap();
    let mut keys = Vec::new();
    for name in ["root", "anna", "ben"] {
        let user = v1::AddUser { name: name.into(), password: name.into(), roles: vec![role()] };
        change(running, Change::AddUser(user)).await.unwrap();
        let key = v1::AddKey { user: name.into(), note: String::new() };
        keys.push(change(running, Change::AddKey(key)).await.unwrap());
    }
    change(running, Change::Enabled(true)).await.unwrap();
    keys.try_into().unwrap()
}

/// Gives the keyspace its own user `root`, and returns a token of that user.
async fn enable_own_users(running: &Running, key: &str) -> String {
    let (mut auth, root) = (auth(running).await, || "root".to_owned());
    let user = AuthUserAddRequest { name: root(), password: "own".into(), ..Default::default() };
    soon(auth.user_add(of(key, user))).await.unwrap();
    let grant = AuthUserGrantRoleRequest { user: root(), role: root() };
    soon(auth.user_grant_role(of(key, grant))).await.unwrap();
    soon(auth.auth_enable(of(key, AuthEnableRequest {}))).await.unwrap();
    login(&mut auth, "root", "own").await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_ends_with_its_user_although_the_keyspace_has_got_users_of_its_own() {
    let running = Running::start_with(&["etcd.bcrypt_cost=4"]).await;
    let [root, anna, ben] = enable_users(&running).await;
    let gateway = running.node.gateway();
    let watch = async |token: &str| {
        let watch = Watch { keyspace: "etcd".into(), key: "k".into(), ..Watch::default() };
        let mut items = gateway.watch(&call(gateway.caller(None, Some(token.as_bytes()))), watch);
        assert!(matches!(soon(items.next()).await, Some(Ok(WatchItem::Created { .. }))));
        items
    };
    let (mut of_anna, of_ben) = (watch(&anna).await, watch(&ben).await);
    let own = enable_own_users(&running, &root).await;
    let of_own = watch(&own).await;
    change(&running, Change::DeleteUser("anna".into())).await.unwrap();
    match soon(of_anna.next()).await.unwrap() {
        Ok(WatchItem::Canceled { error, .. }) | Err(error) => assert!(error.is_auth_failure()),
        Ok(other) => panic!("{other:?}"),
    }
    let put = super::harness::put_request("k", "v");
    soon(running.kv().await.put(of(&own, put))).await.unwrap();
    for mut items in [of_ben, of_own] {
        assert!(matches!(soon(items.next()).await, Some(Ok(WatchItem::Events { .. }))));
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn go_client_gets_the_reason_for_a_revoked_watch_in_a_creation_response() {
    let running = Running::start_with(&["etcd.bcrypt_cost=4"]).await;
    let [_, anna, _] = enable_users(&running).await;
    let watch = async |is_go: bool| {
        let request_union = Some(RequestUnion::CreateRequest(super::watches::everything()));
        let mut request = of(&anna, stream::iter([WatchRequest { request_union }]));
        if is_go {
            request.metadata_mut().insert("client-api-version", "3.7".parse().unwrap());
        }
        let mut responses = soon(running.watch().await.watch(request)).await.unwrap().into_inner();
        (soon(responses.message()).await.unwrap().unwrap(), responses)
    };
    let (_, mut go) = watch(true).await;
    let (_, mut other) = watch(false).await;
    change(&running, Change::DeleteUser("anna".into())).await.unwrap();
    let canceled = soon(other.message()).await.unwrap().unwrap();
    assert!(canceled.canceled && !canceled.cancel_reason.is_empty(), "{canceled:?}");
    assert_eq!(soon(go.message()).await.unwrap_err().code(), tonic::Code::Unavailable);
    let (refused, _) = watch(true).await;
    assert!(refused.created && !refused.cancel_reason.is_empty(), "{refused:?}");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_without_valid_credentials_is_refused_before_its_body_arrives() {
    let running = Running::start_with(&["etcd.bcrypt_cost=4"]).await;
    let [root, ..] = enable_users(&running).await;
    let pages = HttpEndpoints::new(&Options::default());
    pages.set_running(running.node.gateway());
    let status = async |path: &str, token: Option<&str>, body: Body| {
        let add =
            |request: axum::http::request::Builder, token| request.header("authorization", token);
        let request = token.into_iter().fold(Request::post(path), add).body(body).unwrap();
        soon(pages.router().call(request)).await.unwrap().status().as_u16()
    };
    for token in [None, Some("nonsense")] {
        let endless = Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
        assert_eq!(status("/v3/kv/put", token, endless).await, 401);
    }
    let put = || Body::from(r#"{"key": "aw=="}"#);
    assert_eq!(status("/v3/kv/put", Some(&root), put()).await, 200);
    let own = enable_own_users(&running, &root).await;
    assert_eq!(status("/v3/kv/put", Some(&own), put()).await, 200);
    let password = Body::from(r#"{"name": "root", "password": "own"}"#);
    assert_eq!(status("/v3/auth/authenticate", None, password).await, 200);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_json_watch_without_valid_credentials_is_reported_as_created_and_canceled() {
    let running = Running::start_with(&["etcd.bcrypt_cost=4"]).await;
    let [root, ..] = enable_users(&running).await;
    let pages = HttpEndpoints::new(&Options::default());
    pages.set_running(running.node.gateway());
    let open = async |path: &str, token: &str, body: Body| {
        let request = Request::post(path).header("authorization", token).body(body).unwrap();
        let response = soon(pages.router().call(request)).await.unwrap();
        assert_eq!(response.status(), 200, "{path}");
        response.into_body()
    };
    let refusal = async |path: &str, body: Body| {
        let text = soon(to_bytes(open(path, "nonsense", body).await, 1 << 20)).await.unwrap();
        let lines = serde_json::Deserializer::from_slice(&text).into_iter::<Value>();
        lines.map(Result::unwrap).collect::<Vec<_>>()
    };
    let create = r#"{"create_request": {"key": "aw=="}}"#;
    let chunks = |chunks: Vec<String>| stream::iter(chunks).map(Ok::<_, Infallible>);
    let twice = Body::from_stream(chunks(vec![create.to_owned(); 2]));
    for (body, count) in [(Body::from(create), 1), (twice, 2)] {
        let lines = refusal("/v3/watch", body).await;
        assert_eq!(lines.len(), count, "{lines:?}");
        for result in lines.iter().map(|line| &line["result"]) {
            assert_eq!([&result["created"], &result["canceled"]], [&json!(true); 2], "{lines:?}");
            assert!(result["cancel_reason"].as_str().unwrap().starts_with("rpc error: code = "));
        }
    }
    for path in ["/v3/lease/keepalive", "/v3/maintenance/snapshot", "/v3/election/observe"] {
        let lines = refusal(path, Body::from("{}")).await;
        assert_eq!(lines[0]["error"]["code"], 16, "{path}: {lines:?}");
    }
    // A long body is refused before it has arrived, and is read completely for a user.
    let long = || chunks(vec![create[..1].into(), " ".repeat(20_000), create[1..].into()]);
    let lines = refusal("/v3/watch", Body::from_stream(long().chain(stream::pending()))).await;
    assert_eq!(lines[0]["error"]["code"], 16, "{lines:?}");
    let mut allowed = open("/v3/watch", &root, Body::from_stream(long())).await.into_data_stream();
    let line: Value =
        serde_json::from_slice(&soon(allowed.next()).await.unwrap().unwrap()).unwrap();
    assert!(line["result"]["created"] == true && line["result"]["canceled"].is_null(), "{line}");
    drop(allowed);
    running.stop().await;
}
