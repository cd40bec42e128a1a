//! The log of slow requests, through every API. The simulation tests the times of the stages.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use holdfast_tests::{Node, Options, http_send, scenario, until};
use holdfast_wire::etcd::v3lockpb::LockRequest;
use holdfast_wire::etcd::v3lockpb::lock_client::LockClient;
use holdfast_wire::v1::GetRequest;
use tonic::Request;

use crate::support::etcd::{channel, kv, one};

/// The deadline of requests that cannot succeed; twice the threshold.
const DEADLINE: Duration = Duration::from_secs(1);
/// A key that must not appear in the log, and would begin a line of its own there.
const KEY: &str = "classified\nforged";
/// Number of slow requests that exceeds the limit of the log.
const FLOOD: usize = 100;

fn options(nodes: Options) -> Options {
    nodes.set("limits.slow_request_ms=500")
}

fn trace_id(number: usize) -> String {
    format!("{:032x}", 0xabc000 + number)
}

fn traceparent(number: usize) -> String {
    format!("00-{}-00000000000000b7-01", trace_id(number))
}

fn request<T>(message: T, traceparent: &str) -> Result<Request<T>> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("traceparent", traceparent.parse()?);
    request.set_timeout(DEADLINE);
    Ok(request)
}

/// Waits for a line about a slow request that contains `text`.
async fn line_with(node: &Node, text: &str) -> Result<String> {
    until(async || {
        let log = node.log();
        let line = log.lines().find(|line| line.contains("slow request") && line.contains(text));
        line.map(str::to_owned).with_context(|| format!("no slow request with {text}"))
    })
    .await
}

#[test]
fn every_api_logs_slow_requests_with_their_trace_at_a_bounded_rate() {
    scenario(options(Options::nodes(3)).set("limits.deadline_default_ms=1000"), async |cluster| {
        cluster.kill(2..=3)?;
        // A restart discards the lines that the bootstrap has used up.
        cluster.node_mut(1).kill()?;
        cluster.node_mut(1).start()?;
        let node = cluster.node(1);
        let get = || GetRequest { key: KEY.into(), ..GetRequest::default() };
        let native = until(async || {
            let mut native = cluster.rpc(1).await?.kv();
            ensure!(native.get(request(get(), &traceparent(1))?).await.is_err());
            ensure!(node.log().contains(&trace_id(1)), "the node is still starting");
            Ok(native)
        })
        .await?;
        let range = request(one(KEY), &traceparent(2))?;
        ensure!(kv(&node.client).await?.range(range).await.is_err());
        let header = |number| format!("traceparent: {}", traceparent(number));
        http_send(&node.http, "GET /v1/keys/classified%0Aforged", &[&header(3)], "")?;
        for (number, address) in [(4, &node.http), (5, &node.client)] {
            let headers = [&header(number), "content-type: application/json"];
            http_send(address, "POST /v3/kv/range?classified", &headers, r#"{"key":"aw=="}"#)?;
        }
        let json = "/v3/kv/range";
        let names =
            ["/holdfast.v1.Kv/Get", "/etcdserverpb.KV/Range", "GET /v1/keys/{key}", json, json];
        for (number, name) in (1..).zip(names) {
            let line = line_with(node, &format!("trace_id={}", trace_id(number))).await?;
            ensure!(line.contains(&format!("operation=\"{name}\"")), "{line}");
            ensure!(!line.contains("outcome=\"ok\""), "{line}");
            let waited = ["replication_ms=0 ", "forwarding_ms=0 "].map(|none| !line.contains(none));
            ensure!(waited.contains(&true), "{line}");
        }

        let invalid = format!("{} forged=1", traceparent(6));
        let flood = (0..FLOOD).map(|_| async {
            anyhow::Ok(native.clone().get(request(get(), &invalid)?).await.is_err())
        });
        ensure!(join_all(flood).await.into_iter().all(|failed| failed.unwrap_or_default()));
        node.logs("similar warnings suppressed: ").await?;
        let log = node.log();
        let is_of_flood = |line: &&str| line.contains("Kv/Get") && !line.contains("trace_id");
        let logged = log.lines().filter(is_of_flood).count();
        ensure!((1..FLOOD / 2).contains(&logged), "{logged} lines");
        for text in ["classified", "forged", &trace_id(6)] {
            ensure!(!log.contains(text), "the log contains {text}");
        }
        Ok(())
    });
}

#[test]
fn watches_and_waits_for_locks_are_not_slow() {
    scenario(options(Options::single()), async |cluster| {
        let node = cluster.node(1);
        let mut locks = LockClient::new(channel(&node.client).await?);
        let lock = || LockRequest { name: "held".into(), lease: 0 };
        locks.lock(lock()).await?;
        ensure!(locks.lock(request(lock(), &traceparent(1))?).await.is_err());
        let header = format!("traceparent: {}", traceparent(1));
        let polled = http_send(&node.http, "GET /v1/watch?prefix=a&wait=1s", &[&header], "")?;
        ensure!(polled.status == 200, "{polled:?}");
        cluster.node_mut(1).stop().await?;
        let log = cluster.node(1).log();
        ensure!(!log.contains(&trace_id(1)), "{log}");
        Ok(())
    });
}
