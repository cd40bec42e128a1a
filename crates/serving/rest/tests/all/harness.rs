//! A node with a directory and an address of its own, and requests to its REST API.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, BodyDataStream, to_bytes};
use axum::http::{HeaderMap, Request};
use bytes::Bytes;
use futures_util::StreamExt;
use holdfast_env::Clock;
use holdfast_env::real::RealClock;
use holdfast_gateway::api::{CallContext, Gateway, Kv, Write};
use holdfast_gateway::auth::Identity;
use holdfast_kv::command::Compact;
use holdfast_node::Node;
use holdfast_node::config::Config;
use holdfast_rest::{Api, KEYS};
use holdfast_runtime::net::{ConnectionInfo, Ends};
use holdfast_runtime::tls::Proven;
use holdfast_runtime::{Deadline, sleep};
pub use holdfast_testnode::soon;
use holdfast_testnode::{PATIENCE, Site, ready, world};
use holdfast_wire::v1;
use holdfast_wire::v1::change_users_request::Change;
use serde_json::Value;
use tower::ServiceExt;

/// Requests of the node that may wait at the same time.
pub const WAITING_MAX: usize = 4;
/// Longest answer that is read, bytes.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// The clocks of this machine, of which the wall clock can be moved ahead.
#[derive(Debug, Default)]
struct MovableClock {
    ahead_ms: AtomicU64,
}

impl Clock for MovableClock {
    fn monotonic(&self) -> Duration {
        RealClock.monotonic()
    }

    fn wall(&self) -> Duration {
        RealClock.wall() + Duration::from_millis(self.ahead_ms.load(Ordering::Relaxed))
    }
}

/// A node that ends with the test.
pub struct Running {
    node: Node,
    clock: Arc<MovableClock>,
    api: Arc<Api>,
    router: Router,
    _site: Site,
}

/// An answer that was read to its end.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Answer {
    async fn read(response: axum::response::Response) -> Self {
        let (status, headers) = (response.status().as_u16(), response.headers().clone());
        let body = soon(to_bytes(response.into_body(), ANSWER_BYTES_MAX)).await.unwrap();
        Self { status, headers, body }
    }

    pub fn json(&self) -> Value {
        let text = || self.body.escape_ascii().to_string();
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {}", text()))
    }

    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// Returns the answer if it has this status.
    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.body.escape_ascii());
        self
    }
}

impl Running {
    /// Starts a single node, founded and serving.
    pub async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Starts a single node with settings of its own.
    pub async fn start_with(own: &[&str]) -> Self {
        let site = Site::reserve();
        let sets = [&["listen.http_names=['kv.example.org']"], own].concat();
        let config = Config::load(&site.sources(&sets)).unwrap();
        let clock = Arc::new(MovableClock::default());
        let mut world = world();
        world.environment.clock = clock.clone();
        let node = Node::start(config, world, true).await.unwrap();
        ready(&node).await;
        let api = Api::new(WAITING_MAX);
        api.arrived(node.gateway());
        Self { node, clock, router: api.router(), api, _site: site }
    }

    pub fn gateway(&self) -> &Gateway {
        self.node.gateway()
    }

    /// Moves the wall clock ahead. The clocks of the ranges hardly follow.
    pub fn move_wall_ahead(&self, by_ms: u64) {
        self.clock.ahead_ms.fetch_add(by_ms, Ordering::Relaxed);
    }

    /// Gives the cluster users, after which it refuses all requests without a token.
    pub async fn close(&self) {
        let root = || "root".to_owned();
        let root = v1::AddUser { name: root(), password: root(), ..Default::default() };
        let deadline = Deadline::after(PATIENCE);
        for change in [Change::AddUser(root), Change::Enabled(true)] {
            let change = v1::ChangeUsersRequest { change: Some(change) };
            // A cluster can have users some time after it was founded.
            while let Err(refused) = self.gateway().change_users(&self.call(), change.clone()).await
            {
                assert!(!deadline.has_passed(), "{refused}");
                sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Waits until the cluster is at the newest version, which it reaches soon after bootstrap.
    pub async fn at_newest_version(&self) {
        // Roles need a version above the first, and the cluster skips those in between.
        let change = v1::ChangeUsersRequest { change: Some(Change::AddRole("any".to_owned())) };
        let deadline = Deadline::after(PATIENCE);
        while let Err(refused) = self.gateway().change_users(&self.call(), change.clone()).await {
            assert!(!deadline.has_passed(), "{refused}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Sends `METHOD PATH` with `headers` and `body`; returns the answer as it comes.
    pub async fn open(
        &self,
        what: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> axum::response::Response {
        self.send(Request::builder(), what, headers, body).await
    }

    /// Sends a request without a body over a connection with the certificate of `user`.
    pub async fn ask_as(&self, user: &str, what: &str, headers: &[(&str, &str)]) -> Answer {
        let address = "127.0.0.1:1".parse().unwrap();
        let proven =
            Proven { user: user.into(), is_node: false, not_after_s: u64::MAX, serial: "1".into() };
        let ends = Ends { proven: Some(Arc::new(proven)), ..Ends::plain(address, address) };
        Answer::read(
            self.send(Request::builder().extension(ConnectionInfo::from(ends)), what, headers, "")
                .await,
        )
        .await
    }

    async fn send(
        &self,
        request: axum::http::request::Builder,
        what: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> axum::response::Response {
        let (method, path) = what.split_once(' ').unwrap();
        let mut request = request.method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(body.into()).unwrap();
        // As the HTTP port does it.
        if path.starts_with(KEYS) && method != "HEAD" {
            return soon(self.api.ask(request)).await;
        }
        soon(self.router.clone().oneshot(request)).await.unwrap()
    }

    /// Sends a request and reads its answer to the end.
    pub async fn ask_with(
        &self,
        what: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> Answer {
        Answer::read(self.open(what, headers, body).await).await
    }

    pub async fn ask(&self, what: &str, body: impl Into<Body>) -> Answer {
        self.ask_with(what, &[], body).await
    }

    /// Sends a request without a body that must succeed; returns its JSON.
    pub async fn json(&self, what: &str) -> Value {
        self.ask(what, "").await.expect(200).json()
    }

    /// Stores a value; returns its revision.
    pub async fn put(&self, key: &str, value: &str) -> u64 {
        let answer = self.ask(&format!("PUT /v1/keys/{key}"), value.to_owned()).await;
        answer.expect(200).json()["revision"].as_u64().unwrap()
    }

    pub fn call(&self) -> CallContext {
        let deadline = Deadline::after(PATIENCE);
        CallContext { identity: Identity::ANONYMOUS, deadline, direct: false }
    }

    /// Creates a keyspace of one range that keeps its history until it is compacted.
    pub async fn create_lone(&self, name: &str) {
        let history = v1::History { kind: Some(v1::history::Kind::Manual(true)) };
        let request = v1::CreateKeyspaceRequest {
            name: name.to_owned(),
            ranges: 1,
            history: Some(history),
            ..Default::default()
        };
        let call = self.call();
        self.node.gateway().change(&call, request).await.unwrap();
    }

    /// Discards the history before `revision` in a keyspace of one range.
    pub async fn compact(&self, keyspace: &str, revision: u64) {
        let (keyspace, operation) = (keyspace.to_owned(), Compact { revision }.into());
        let write = Write { keyspace, operation, session: None };
        Kv::write(self.node.gateway(), &self.call(), write).await.unwrap();
    }

    pub async fn stop(self) {
        self.node.shutdown(Duration::from_secs(2)).await;
    }
}

/// A server-sent event.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    pub name: String,
    pub id: String,
    pub data: Value,
}

/// A stream of server-sent events.
pub struct Events {
    body: BodyDataStream,
    text: String,
}

impl Events {
    /// Opens a watch, which continues after the event with the id `last` unless that is empty.
    pub async fn open(running: &Running, query: &str, last: &str) -> Self {
        let (what, last) = (format!("GET /v1/watch?{query}"), [("last-event-id", last)]);
        let mut response = running.open(&what, &last, "").await;
        while response.status() == 429 {
            // Those that were dropped give their places back a little later.
            sleep(Duration::from_millis(1)).await;
            response = running.open(&what, &last, "").await;
        }
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Self { body: response.into_body().into_data_stream(), text: String::new() }
    }

    /// Returns the next event; comments are left out.
    pub async fn next(&mut self) -> Event {
        loop {
            while let Some((block, rest)) = self.text.split_once("\n\n") {
                let (block, rest) = (block.to_owned(), rest.to_owned());
                self.text = rest;
                if let Some(event) = event_of(&block) {
                    return event;
                }
            }
            let piece = soon(self.body.next()).await.expect("the stream goes on").unwrap();
            self.text.push_str(std::str::from_utf8(&piece).unwrap());
        }
    }

    /// Returns the next event that is a change.
    pub async fn change(&mut self) -> Event {
        loop {
            let event = self.next().await;
            if event.name != "progress" {
                return event;
            }
        }
    }
}

fn event_of(block: &str) -> Option<Event> {
    let field = |name: &str| {
        let lines = block.lines();
        lines.filter_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).next()
    };
    Some(Event {
        name: field("event")?.to_owned(),
        id: field("id").unwrap_or_default().to_owned(),
        data: serde_json::from_str(field("data")?).unwrap(),
    })
}
