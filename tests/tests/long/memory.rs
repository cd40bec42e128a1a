//! Clients that request more than they read, or open more streams than a node has memory for.

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use holdfast_tests::{Cluster, Node, Options, PATIENCE, scenario};
use holdfast_wire::etcd::etcdserverpb as pb;
use holdfast_wire::v1;
use prost::Message;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::support::etcd::{self, kv, one, put};

const RANGE: &str = "/etcdserverpb.KV/Range";
const ETCD_WATCH: &str = "/etcdserverpb.Watch/Watch";

/// An HTTP/2 connection on which only the streams that are read make progress.
struct Connection(SendRequest<Bytes>);

impl Connection {
    async fn open(node: &Node) -> Result<Self> {
        let socket = TcpStream::connect(&node.client).await?;
        socket.set_nodelay(true)?;
        let mut builder = h2::client::Builder::new();
        let builder = builder.initial_connection_window_size(1 << 30);
        let (requests, connection) = builder.handshake(socket).await?;
        tokio::spawn(connection);
        Ok(Self(requests))
    }

    /// Sends a gRPC request of one message.
    async fn send(&mut self, path: &str, message: &impl Message) -> Result<ResponseFuture> {
        let (response, mut body) = self.begin(path, message).await?;
        let _ = body.send_data(Bytes::new(), true);
        Ok(response)
    }

    /// Sends the first message of a stream of requests.
    async fn begin(
        &mut self,
        path: &str,
        message: &impl Message,
    ) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let head = http::Request::post(format!("http://node{path}"))
            .header("content-type", "application/grpc")
            .header("grpc-timeout", "60S");
        std::future::poll_fn(|context| self.0.poll_ready(context)).await?;
        let (response, mut body) = self.0.send_request(head.body(())?, false)?;
        let length = (message.encoded_len() as u32).to_be_bytes();
        // This fails if the node has refused the stream already, which the response shows.
        let _ =
            body.send_data([&[0][..], &length, &message.encode_to_vec()].concat().into(), false);
        Ok((response, body))
    }
}

/// Reads at least `bytes` of a response.
async fn read(body: &mut RecvStream, mut bytes: usize) -> Result<()> {
    while bytes > 0 {
        let data = timeout(PATIENCE, body.data()).await?.context("the response has ended")??;
        body.flow_control().release_capacity(data.len())?;
        bytes = bytes.saturating_sub(data.len());
    }
    Ok(())
}

/// Returns the body of a response, after at least `bytes` of it were read.
async fn received(response: ResponseFuture, bytes: usize) -> Result<RecvStream> {
    let (head, mut body) = timeout(PATIENCE, response).await??.into_parts();
    if let Some(status) = tonic::Status::from_header_map(&head.headers) {
        bail!("{:?}: {}", status.code(), status.message());
    }
    read(&mut body, bytes).await?;
    Ok(body)
}

/// Returns the highest resident memory of a node so far, in MiB.
fn peak_mib(node: &Node) -> Result<u64> {
    let pid = node.pid().context("the node is not running")?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no peak")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? >> 10)
}

fn check_growth(node: &Node, before_mib: u64, mib_max: u64) -> Result<()> {
    let grown = peak_mib(node)? - before_mib;
    ensure!(grown <= mib_max, "the node has grown by {grown} MiB, more than {mib_max}");
    Ok(())
}

fn etcd_watch(key: &'static str) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: key.into(), ..<_>::default() };
    etcd::request(pb::watch_request::RequestUnion::CreateRequest(create))
}

/// Sends `count` requests for the value `long` at once. Other reads must succeed while none of the
/// responses is read, and then all responses must arrive.
async fn flood(node: &Node, path: &str, request: &impl Message, count: usize) -> Result<()> {
    let before_mib = peak_mib(node)?;
    let (mut greedy, mut other) = (Connection::open(node).await?, Connection::open(node).await?);
    let mut responses = Vec::new();
    for _ in 0..count {
        responses.push(greedy.send(path, request).await?);
    }
    let short = greedy.send(RANGE, &one("short")).await?;
    received(short, 1).await.map(drop).context("a short value")?;
    let long = other.send(path, request).await?;
    received(long, 1_000_000).await.map(drop).context("another connection")?;
    let reads = responses.into_iter().map(|response| tokio::spawn(received(response, 1_000_000)));
    try_join_all(reads).await?.into_iter().try_for_each(|body| body.map(drop))?;
    check_growth(node, before_mib, 128)
}

#[test]
fn concurrent_reads_of_a_long_value_stay_within_the_budget() {
    let options = Options::nodes(3).slow_elections().set("admission.node_bytes_max=64MiB");
    scenario(options, async |cluster| {
        let (client, value) = (cluster.client().await?, "x".repeat(1_000_000));
        client.put("long", value.clone()).await?;
        let leader = cluster.leader_of(&client, "long").await?.0;
        let (leader, follower) = (cluster.node(leader), cluster.node(leader % 3 + 1));
        kv(&leader.client).await?.put(put("long", &value)).await?;
        flood(leader, RANGE, &one("long"), 1_500).await.context("local reads")?;
        // Only the leader serves a lease read.
        let read = Some(v1::ReadOptions { level: v1::ReadLevel::Lease.into(), ..<_>::default() });
        let get = v1::GetRequest { key: "long".into(), read, ..<_>::default() };
        flood(follower, "/holdfast.v1.Kv/Get", &get, 400).await.context("forwarded reads")?;
        let scan = v1::ScanRequest { prefix: "long".into(), ..<_>::default() };
        flood(follower, "/holdfast.v1.Kv/Scan", &scan, 300).await.context("scans")
    });
}

#[test]
fn unread_range_streams_stay_within_the_budget_after_small_ones() {
    const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
    scenario(Options::nodes(1).set("admission.node_bytes_max=64MiB"), async |cluster| {
        let node = cluster.node(1);
        let (mut kv, mut connection) = (kv(&node.client).await?, Connection::open(node).await?);
        // The first chunk of a stream has the short values, and the second the long one.
        for number in 0..10 {
            kv.put(put(&format!("k{number}"), "short")).await?;
        }
        kv.put(put("long", &"x".repeat(1_000_000))).await?;
        for _ in 0..40 {
            received(connection.send(RANGE_STREAM, &one("k0")).await?, 1).await.map(drop)?;
        }
        let before_mib = peak_mib(node)?;
        let all = pb::RangeRequest { range_end: "z".into(), ..one("k") };
        let mut responses = Vec::new();
        for _ in 0..300 {
            responses.push(connection.send(RANGE_STREAM, &all).await?);
        }
        received(connection.send(RANGE, &one("long")).await?, 1_000_000).await.map(drop)?;
        let read_whole = async |response| received(response, 1_000_000).await.map(drop);
        try_join_all(responses.into_iter().map(read_whole)).await?;
        check_growth(node, before_mib, 128)
    });
}

#[test]
fn events_for_unread_watches_stay_within_the_budget_and_delay_no_others_for_long() {
    const EVENT_BYTES: usize = 300_000;
    scenario(Options::nodes(1).set("admission.node_bytes_max=64MiB"), async |cluster| {
        let node = cluster.node(1);
        let before_mib = peak_mib(node)?;
        let create = v1::WatchCreate { key: "k".into(), ..<_>::default() };
        let native = v1::WatchRequest { request: Some(v1::watch_request::Request::Create(create)) };
        let mut watches = Vec::new();
        for _ in 0..40 {
            let mut connection = Connection::open(node).await?;
            for _ in 0..25 {
                watches.push(connection.send(ETCD_WATCH, &etcd_watch("k")).await?);
                watches.push(connection.send("/holdfast.v1.Kv/Watch", &native).await?);
            }
        }
        let mut unread = try_join_all(watches.into_iter().map(|one| received(one, 1))).await?;
        let (client, mut kv) = (cluster.client().await?, kv(&node.client).await?);
        let value = "x".repeat(EVENT_BYTES);
        // The last connections read, and their streams are idle between the events.
        let mut reading = unread.split_off(unread.len() - 500);
        for _ in 0..2 {
            // The two APIs use different keyspaces.
            client.put("k", value.clone()).await?;
            kv.put(put("k", &value)).await?;
            try_join_all(reading.iter_mut().map(|body| read(body, EVENT_BYTES))).await?;
        }
        check_growth(node, before_mib, 128)
    });
}

/// Starts four nodes, so that one has no replica of the etcd keyspace.
fn with_a_forwarding_node() -> Options {
    Options::nodes(4).slow_elections().set("admission.node_bytes_max=64MiB")
}

/// Returns the node that has no replica of `keyspace`.
async fn forwarding_node<'a>(cluster: &'a Cluster, keyspace: &str) -> Result<&'a Node> {
    for number in 1..=cluster.size() {
        if !cluster.status(number).await?.replicas.iter().any(|it| it.keyspace == keyspace) {
            return Ok(cluster.node(number));
        }
    }
    bail!("every node has a replica of {keyspace}")
}

#[test]
fn long_events_for_forwarded_watches_stay_within_the_budget() {
    const EVENT_BYTES: usize = 1_000_000;
    scenario(with_a_forwarding_node(), async |cluster| {
        kv(&cluster.node(1).client).await?.put(put("other", "")).await?;
        let node = forwarding_node(cluster, "etcd").await?;
        let (mut kv, mut connection) = (kv(&node.client).await?, Connection::open(node).await?);
        let mut watches = Vec::new();
        for _ in 0..600 {
            watches.push(received(connection.send(ETCD_WATCH, &etcd_watch("k")).await?, 1).await?);
        }
        let nodes = || (1..=cluster.size()).map(|number| cluster.node(number));
        let before_mib = nodes().map(peak_mib).collect::<Result<Vec<_>>>()?;
        for _ in 0..2 {
            kv.put(put("k", &"x".repeat(EVENT_BYTES))).await?;
            try_join_all(watches.iter_mut().map(|body| read(body, EVENT_BYTES))).await?;
        }
        nodes().zip(before_mib).try_for_each(|(node, mib)| check_growth(node, mib, 320))
    });
}

#[test]
fn idle_streams_that_have_sent_a_long_message_stay_within_the_budget() {
    scenario(Options::nodes(1).set("admission.watch_bytes_max=64MiB"), async |cluster| {
        let node = cluster.node(1);
        let (before_mib, mut connection) = (peak_mib(node)?, Connection::open(node).await?);
        let resume_token = vec![0; 1_000_000].into();
        let create = v1::WatchCreate { key: "k".into(), resume_token, ..<_>::default() };
        let long = v1::WatchRequest { request: Some(v1::watch_request::Request::Create(create)) };
        let mut open = Vec::new();
        for _ in 0..300 {
            let (response, requests) = connection.begin("/holdfast.v1.Kv/Watch", &long).await?;
            open.extend(received(response, 1).await.map(|responses| (requests, responses)));
        }
        ensure!((20..100).contains(&open.len()), "{} streams are open", open.len());
        kv(&node.client).await?.put(put("k", &"x".repeat(1_000_000))).await?;
        check_growth(node, before_mib, 128)
    });
}

#[test]
fn streams_beyond_the_budget_get_an_error_and_reads_on_their_connection_succeed() {
    scenario(Options::nodes(1).set("admission.watch_bytes_max=256MiB"), async |cluster| {
        let node = cluster.node(1);
        let before_mib = peak_mib(node)?;
        let (mut connection, mut open) = (Connection::open(node).await?, Vec::new());
        for _ in 0..200 {
            let mut responses = Vec::new();
            for _ in 0..500 {
                responses.push(connection.send(ETCD_WATCH, &etcd_watch("k")).await?);
            }
            for response in responses {
                match received(response, 1).await {
                    Ok(body) => open.push(body),
                    Err(error) => {
                        let error = error.to_string();
                        ensure!(error.starts_with("ResourceExhausted"), "{error}");
                        ensure!(error.contains("admission.watch_bytes_max"), "{error}");
                    }
                }
            }
        }
        ensure!((10_000..100_000).contains(&open.len()), "{} streams are open", open.len());
        kv(&node.client).await?.put(put("k", &"x".repeat(1_000))).await?;
        received(connection.send(RANGE, &one("k")).await?, 1_000).await.map(drop)?;
        read(&mut open[9_999], 1_000).await?;
        check_growth(node, before_mib, 256)
    });
}
