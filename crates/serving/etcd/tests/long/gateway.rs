//! A client port over HTTP/1.1, where etcd serves JSON and its health pages besides gRPC.

use base64::prelude::{BASE64_STANDARD, Engine};
use holdfast_runtime::net::{Net, RealNet, Stream};
use holdfast_wire::etcd::etcdserverpb::alarm_request::AlarmAction;
use holdfast_wire::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_wire::etcd::etcdserverpb::{AlarmRequest, AlarmType};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use super::harness::{CLIENT_PORT, Running, put, soon};

/// An answer whose body is still to be read.
struct Answer {
    status: u16,
    is_chunked: bool,
    rest: BufReader<Stream>,
}

impl Answer {
    /// Sends a request as clients of JSON do; without a body it is a GET.
    async fn of(base: &str, path: &str, body: Option<Value>) -> Self {
        let address = base.strip_prefix("http://").unwrap();
        let mut stream = soon(RealNet.connect(address)).await.unwrap();
        let (method, body) = body.map_or(("GET", String::new()), |body| ("POST", body.to_string()));
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: {address}\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
            body.len()
        );
        soon(stream.write_all(request.as_bytes())).await.unwrap();
        soon(stream.flush()).await.unwrap();
        let mut rest = BufReader::new(stream);
        let status = line(&mut rest).await;
        let status = status.strip_prefix("HTTP/1.1 ").unwrap().split(' ').next().unwrap();
        let (status, mut is_chunked) = (status.parse().unwrap(), false);
        loop {
            match line(&mut rest).await.to_lowercase().as_str() {
                "" => return Self { status, is_chunked, rest },
                header => is_chunked |= header == "transfer-encoding: chunked",
            }
        }
    }

    /// Returns the next chunk of the body.
    async fn chunk(&mut self) -> Vec<u8> {
        let length = usize::from_str_radix(&line(&mut self.rest).await, 16).unwrap();
        let mut chunk = vec![0; length + 2];
        soon(self.rest.read_exact(&mut chunk)).await.unwrap();
        chunk.truncate(length);
        chunk
    }

    async fn json(mut self) -> Value {
        let mut body = Vec::new();
        if self.is_chunked {
            loop {
                let chunk = self.chunk().await;
                if chunk.is_empty() {
                    break;
                }
                body.extend(chunk);
            }
        } else {
            soon(self.rest.read_to_end(&mut body)).await.unwrap();
        }
        serde_json::from_slice(&body).unwrap_or_else(|e| panic!("{e}: {}", body.escape_ascii()))
    }
}

async fn line(from: &mut BufReader<Stream>) -> String {
    let mut line = String::new();
    soon(from.read_line(&mut line)).await.unwrap();
    line.trim_end().to_owned()
}

/// Sends a GET; returns the status of the answer and its JSON.
pub async fn get(base: &str, path: &str) -> (u16, Value) {
    let answer = Answer::of(base, path, None).await;
    (answer.status, answer.json().await)
}

async fn post(base: &str, path: &str, body: Value) -> Value {
    let answer = Answer::of(base, path, Some(body)).await;
    assert_eq!(answer.status, 200, "{path}");
    answer.json().await
}

fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// The requests of `patroni/dcs/etcd3.py`, in the order in which a first leader makes them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patroni_finds_its_way_from_the_client_port_alone() {
    let running = Running::start().await;
    let base = format!("http://{}", running.address(CLIENT_PORT));
    let (_, version) = get(&base, "/version").await;
    assert_eq!(
        (&version["etcdserver"], &version["etcdcluster"]),
        (&"3.7.1".into(), &"3.7.0".into())
    );
    let listed = post(&base, "/v3/cluster/member/list", json!({})).await;
    let base = listed["members"][0]["clientURLs"][0].as_str().unwrap();

    let lease = post(base, "/v3/lease/grant", json!({ "TTL": 30 })).await["ID"].clone();
    assert!(lease.is_string(), "{lease}");
    let (leader, prefix) = (base64("/service/db/leader"), base64("/service/db/"));
    let put = json!({ "key": leader, "value": base64("pg-1"), "lease": lease });
    let is_new = json!({ "target": "CREATE", "create_revision": "0", "key": leader });
    let txn = json!({ "compare": [is_new], "success": [{ "request_put": put }] });
    let taken = post(base, "/v3/kv/txn", txn.clone()).await;
    assert_eq!(taken["succeeded"], true, "{taken}");
    assert!(post(base, "/v3/kv/txn", txn).await.get("succeeded").is_none(), "it is there");

    let all = json!({ "key": prefix, "range_end": base64("/service/db0"), "serializable": true });
    let found = post(base, "/v3/kv/range", all.clone()).await;
    let kv = &found["kvs"][0];
    assert_eq!((&kv["key"], &kv["lease"]), (&leader.clone().into(), &lease));
    let revision: u64 = found["header"]["revision"].as_str().unwrap().parse().unwrap();
    let mut watch = all;
    watch["start_revision"] = (revision + 1).to_string().into();
    watch["filters"] = json!([]);
    let watch = json!({ "create_request": watch });
    let mut watch = Answer::of(base, "/v3/watch", Some(watch)).await;
    let created: Value = serde_json::from_slice(&watch.chunk().await).unwrap();
    assert_eq!(created["result"]["created"], true, "{created}");

    let renewed = post(base, "/v3/lease/keepalive", json!({ "ID": lease })).await;
    assert_eq!(renewed["result"]["TTL"], "30", "{renewed}");
    let removed = post(base, "/v3/kv/deleterange", json!({ "key": leader })).await;
    assert_eq!(removed["deleted"], "1", "{removed}");
    let told: Value = serde_json::from_slice(&watch.chunk().await).unwrap();
    assert_eq!(told["result"]["events"][0]["type"], "DELETE", "{told}");
    drop(watch);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_port_answers_for_its_own_keyspace() {
    let set = "etcd.listen=[{ address = 'HOST:17521', keyspace = 'other' }]";
    let running = Running::start_with(&[set]).await;
    super::keyspaces::create(&running, "other").await;
    put(&mut running.kv().await, "a", "1").await;
    let [main, other] =
        [CLIENT_PORT, 17_521].map(|port| format!("http://{}", running.address(port)));
    let body = json!({ "key": base64("a") });
    assert_eq!(post(&main, "/v3/kv/range", body.clone()).await["count"], "1");
    assert!(post(&other, "/v3/kv/range", body).await.get("count").is_none());
    let listed = post(&other, "/v3/cluster/member/list", json!({})).await;
    assert_eq!(listed["members"][0]["clientURLs"], json!([other]));

    let mut client = MaintenanceClient::new(running.channel().await);
    let (action, alarm) = (AlarmAction::Activate.into(), AlarmType::Nospace.into());
    soon(client.alarm(AlarmRequest { action, member_id: 1, alarm })).await.unwrap();
    let full = json!({ "health": "false", "reason": "ALARM NOSPACE" });
    assert_eq!(get(&main, "/health").await, (503, full));
    let well = json!({ "health": "true", "reason": "" });
    assert_eq!(get(&main, "/health?exclude=NOSPACE").await, (200, well.clone()));
    assert_eq!(get(&other, "/health").await, (200, well));
    assert_eq!(Answer::of(&main, "/nothing", None).await.status, 404);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_that_runs_out_of_time_has_an_http_error_status() {
    let running = Running::start().await;
    let mut stream = soon(RealNet.connect(&running.address(CLIENT_PORT))).await.unwrap();
    let head = "POST /v3/kv/put HTTP/1.1\r\ngrpc-timeout: 10m\r\nContent-Length: 9\r\n\r\n";
    soon(stream.write_all(head.as_bytes())).await.unwrap();
    soon(stream.flush()).await.unwrap();
    assert_eq!(line(&mut BufReader::new(stream)).await, "HTTP/1.1 504 Gateway Timeout");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_sends_a_large_body_first_still_receives_its_refusal() {
    let running = Running::start_with(&["etcd.bcrypt_cost=4"]).await;
    super::cluster_users::enable_users(&running).await;
    let base = format!("http://{}", running.address(CLIENT_PORT));
    let body = json!({ "value": "A".repeat(16 << 20) });
    assert_eq!(Answer::of(&base, "/v3/kv/put", Some(body)).await.status, 401);
    running.stop().await;
}
