//! The load that connections of clients and nodes withstand, and the services they offer.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::{poll_fn, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_grpc::{Adapter, Direct};
use holdfast_node::Platform;
use holdfast_runtime::account::checkpoint;
use holdfast_runtime::net::{Net, RealNet, Stream};
use holdfast_runtime::{BoxFuture, Deadline, Tasks, timeout};
use holdfast_testnode::{eventually, world};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::service::Routes;
use tonic::transport::Endpoint;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus};

use super::harness::{Running, get, raw_call};

const LIMIT: Duration = Duration::from_secs(30);

/// Types of HTTP/2 frames.
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = u32::try_from(payload.len()).unwrap().to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Returns the type of the first frame that is of the `awaited` type or ends the connection.
async fn answer(stream: &mut Stream, awaited: u8) -> u8 {
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.unwrap();
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        stream.read_exact(&mut vec![0; length as usize]).await.unwrap();
        if [awaited, GO_AWAY].contains(&head[3]) {
            return head[3];
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_calls_that_are_given_up_at_once_do_not_end_their_connection() {
    let running = Running::single().await;
    for address in [running.node.client_address().to_string(), running.peer_address()] {
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        bytes.extend(frame(SETTINGS, 0, 0, &[]));
        for stream in (1..2_000).step_by(2) {
            // POST, http, `/`; the head is complete, the request is not.
            bytes.extend(frame(HEADERS, 4, stream, &[0x83, 0x86, 0x84]));
            bytes.extend(frame(RESET, 0, stream, &8_u32.to_be_bytes()));
        }
        bytes.extend(frame(PING, 0, 0, &[7; 8]));
        let mut stream = RealNet.connect(&address).await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        stream.flush().await.unwrap();
        assert_eq!(timeout(LIMIT, answer(&mut stream, PING)).await, Ok(PING), "{address}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_whose_request_never_arrives_is_answered_at_its_deadline() {
    let running = Running::single().await;
    let fields = [
        (":path", "/holdfast.v1.Kv/Get"),
        ("content-type", "application/grpc"),
        ("grpc-timeout", "50m"),
    ];
    // POST and http, then each field as two texts with their lengths.
    let mut head = vec![0x83, 0x86];
    for (name, value) in fields {
        head.push(0);
        for text in [name, value] {
            head.push(u8::try_from(text.len()).unwrap());
            head.extend(text.bytes());
        }
    }
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(SETTINGS, 0, 0, &[]));
    bytes.extend(frame(HEADERS, 4, 1, &head));
    let mut stream = RealNet.connect(&running.node.client_address().to_string()).await.unwrap();
    let deadline = Deadline::after(Duration::from_millis(50));
    stream.write_all(&bytes).await.unwrap();
    stream.flush().await.unwrap();
    assert_eq!(timeout(LIMIT, answer(&mut stream, HEADERS)).await, Ok(HEADERS));
    assert!(deadline.has_passed(), "it was refused for another reason");
    drop(stream);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_web_page_cannot_send_a_call_as_text() {
    // Stores `x` at `k`.
    let put = "\0\0\0\0\x06\x12\x01k\x1a\x01x";
    let running = Running::single().await;
    let mut channel = running.channel().await;
    let kinds = [(None, 415_u16), (Some("text/plain"), 415), (Some("application/grpc"), 200)];
    for (kind, status) in kinds {
        let mut request = http::Request::post("/holdfast.v1.Kv/Put").version(http::Version::HTTP_2);
        if let Some(kind) = kind {
            request = request.header("content-type", kind);
        }
        let request = request.body(Body::new(put.to_owned())).unwrap();
        poll_fn(|context| GrpcService::<Body>::poll_ready(&mut channel, context)).await.unwrap();
        assert_eq!(channel.call(request).await.unwrap().status(), status, "{kind:?}");
        let stored = running.kv().await.get(get("k")).await.unwrap().into_inner();
        assert_eq!(stored.found, status == 200, "{kind:?}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_port_knows_the_health_of_every_service() {
    // A task may take about a hundred locks before it has to let others run.
    let (running, ports) = Running::with_ports(40).await;
    for port in ports {
        let channel = Endpoint::from_shared(format!("http://{port}")).unwrap();
        let mut health = HealthClient::new(channel.connect().await.unwrap());
        for service in ["", "holdfast.v1.Kv", "holdfast.v1.Lock", "holdfast.v1.Cluster"] {
            let request = HealthCheckRequest { service: service.into() };
            let answer = health.check(request).await.unwrap_or_else(|e| panic!("{port}: {e}"));
            assert_eq!(answer.into_inner().status(), ServingStatus::Serving, "{service}");
        }
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_versions_of_reflection_list_the_services() {
    let running = Running::single().await;
    for method in [
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
    ] {
        // Field 7, `list_services`.
        let request = Bytes::from_static(b"\x3a\x01*");
        let listed = raw_call(running.channel().await, method, request).await.unwrap();
        let listed = String::from_utf8_lossy(&listed);
        assert!(listed.contains("holdfast.v1.Kv"), "{method}: {listed}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histograms_end_in_infinity_and_errors_are_counted_from_zero() {
    let running = Running::single().await;
    let page = running.node.metrics().render().unwrap();
    let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let histograms: Vec<&str> = types.filter_map(|line| line.strip_suffix(" histogram")).collect();
    assert_eq!(histograms.len(), 4, "{histograms:?}");
    for name in histograms {
        let samples = |start: String| page.lines().filter(move |line| line.starts_with(&start));
        let infinite =
            samples(format!("{name}_bucket")).filter(|line| line.contains("le=\"+Inf\""));
        assert_eq!(infinite.count(), samples(format!("{name}_count")).count(), "{name}");
        let mut buckets = samples(format!("{name}_bucket"));
        assert!(!buckets.any(|line| line.contains("e308")), "{name}");
    }
    let errors = "holdfast_request_errors_total{operation=\"get\",code=\"Unavailable\"} 0";
    assert!(page.lines().any(|line| line == errors), "{page}");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_beyond_the_limit_are_closed_until_another_one_ends() {
    let stopped = Running::single().await.stopped().await;
    let running = stopped.start_with(true, &["listen.connections_max=1"]).await;
    running.ready().await;
    let address = running.node.client_address().to_string();
    let is_served = || async {
        let mut stream = RealNet.connect(&address).await.unwrap();
        // A connection that is closed may refuse these bytes already.
        let _ = stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        let _ = stream.write_all(&frame(SETTINGS, 0, 0, &[])).await;
        let _ = stream.flush().await;
        stream.read_exact(&mut [0; 9]).await.is_ok()
    };
    let mut first = running.kv().await;
    first.get(get("k")).await.unwrap();
    assert_eq!(timeout(LIMIT, is_served()).await, Ok(false));
    drop(first);
    eventually("its place is free", is_served).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_without_connections_displaces_the_newest_of_a_client_that_has_all() {
    let running = Running::on_platform(world(), &["listen.connections_max=4"]).await;
    let address = running.node.client_address();
    let connect = async |from: std::net::IpAddr| {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((from, 0).into()).unwrap();
        socket.connect(address).await.unwrap()
    };
    let mut streams = Vec::new();
    let (greedy, other) = ([127, 0, 0, 1].into(), address.ip());
    for (from, is_admitted) in
        [[(greedy, true); 4].as_slice(), &[(greedy, false), (other, true)]].concat()
    {
        let mut stream = connect(from).await;
        let _ = stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        let _ = stream.write_all(&frame(SETTINGS, 0, 0, &[])).await;
        assert_eq!(timeout(LIMIT, stream.read_u8()).await.unwrap().is_ok(), is_admitted, "{from}");
        streams.push(stream);
    }
    assert!(timeout(LIMIT, streams[3].read_to_end(&mut Vec::new())).await.is_ok());
    let page = running.node.metrics().render().unwrap();
    assert!(page.lines().any(|line| line == "holdfast_client_connections 4"), "{page}");
    drop(streams);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_of_a_keyspace_does_not_wait_behind_handshakes() {
    const HANDSHAKES: usize = 2_000;
    let running = Running::on_platform(world(), &["runtime.reactors=1"]).await;
    running.ready().await;
    let mut kv = running.kv().await;
    kv.get(get("k")).await.unwrap();
    let (storm, steps) = (Tasks::new(), Arc::new(AtomicUsize::new(0)));
    for steps in std::iter::repeat_n(steps.clone(), HANDSHAKES) {
        let handshake = Box::pin(async move {
            loop {
                std::hint::black_box((0..200_000_u64).map(std::hint::black_box).max());
                steps.fetch_add(1, Ordering::Relaxed);
                checkpoint().await;
            }
        });
        let handshake = running.node.gateway().accounts().unassigned().clone().schedule(handshake);
        storm.spawn_until_stop_on::<()>(running.node.reactors().handle(0), handshake);
    }
    let mut fewest = usize::MAX;
    for _ in 0..5 {
        eventually("the storm runs", || ready(steps.load(Ordering::Relaxed) > 100)).await;
        steps.store(0, Ordering::Relaxed);
        kv.get(get("k")).await.unwrap();
        fewest = fewest.min(steps.load(Ordering::Relaxed));
    }
    assert!(fewest < HANDSHAKES / 2, "a get waited for {fewest} steps of other connections");
    storm.stop(LIMIT).await.unwrap();
    drop(kv);
    running.stop().await;
}

/// A service that fails each request with the name of the thread that serves its connection.
struct ThreadName;

impl Direct for ThreadName {
    fn name(&self) -> &'static str {
        "holdfast.v1.Cluster"
    }

    fn dispatch(
        &mut self,
        _: http::Request<Body>,
    ) -> BoxFuture<'static, Result<http::Response<Body>, Infallible>> {
        let status = tonic::Status::unknown(std::thread::current().name().unwrap());
        Box::pin(async { Ok(status.into_http()) })
    }

    fn boxed_clone(&self) -> Box<dyn Direct> {
        Box::new(Self)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_reactor_of_eight_gets_more_than_12_of_64_connections_that_open_at_once() {
    let adapter = Adapter {
        keyspace: "default".into(),
        directly: Arc::new(|_| vec![Box::new(ThreadName)]),
        mount: Arc::new(|_, routes| routes),
        pages: Arc::new(|_| Routes::default()),
        descriptors: &[],
    };
    let platform = Platform { adapters: vec![adapter], ..world() };
    let running = Running::on_platform(platform, &["runtime.reactors=8"]).await;
    let channels = join_all((0..64).map(|_| running.channel())).await;
    let mut counts = BTreeMap::<String, usize>::new();
    for channel in &channels {
        let status = raw_call(channel.clone(), "/holdfast.v1.Cluster/Status", Bytes::new()).await;
        *counts.entry(status.unwrap_err().message().to_owned()).or_default() += 1;
    }
    let is_even =
        |(thread, count): (&String, &usize)| thread.starts_with("reactor") && *count <= 12;
    assert!(counts.iter().all(is_even), "{counts:?}");
    drop(channels);
    running.stop().await;
}
