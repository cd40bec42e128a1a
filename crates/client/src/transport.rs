//! HTTP/2 connections to nodes, shared by all requests to them.
//!
//! Unary requests are framed here by hand (one buffer out, one body in), because every put and get
//! is one. Streams go through tonic. Unlike tonic's channel, this transport knows whether a failed
//! request was ever sent, which decides whether a write that cannot be deduplicated may be retried.
//!
//! Watches and scans use a second connection. Data that the application leaves unread fills the
//! connection's flow-control window, and must not delay the responses to unary requests.
//!
//! An address is *suspect* shortly after a failure, and *foreign* after a node of another cluster
//! has responded there. To *redial* is to replace a connection, because a load balancer may route
//! the new one to a healthier node.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::{BufMut, Bytes, BytesMut};
use holdfast_model::limits::PEER_MESSAGE_BYTES_MAX;
use holdfast_model::{ClusterId, millis};
use holdfast_runtime::{BoxFuture, Deadline, Elapsed, spawn, timeout};
use holdfast_wire::cluster_id;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderValue, Uri, header};
use http_body::{Body as _, Frame};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use prost::{DecodeError, Message};
use tokio::sync::Mutex;
use tonic::{Code, Status};

use crate::environment::Environment;
use crate::home::{self, Home};
use crate::method::CLUSTER_MAP;
use crate::reachability::{Reachability, Urgency};
use crate::token::Token;

/// Flow-control window of one response or stream: the unread data that it may have in flight.
const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// Flow-control window of the connection that all calls to a node share.
const CALLS_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Flow-control window of the connection that all watches and scans of a node share: the largest
/// that HTTP/2 allows. `h2` charges up to 256 bytes for each small unread frame, and closes the
/// connection at half of this. It suffices for 64 unread streams that are full of tiny messages.
const STREAMS_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// Maximum share of an attempt's timeout that is reserved for the transit of its response.
const RESPONSE_TRANSIT_MAX: Duration = Duration::from_millis(50);
/// Interval between HTTP/2 pings on a connection with requests or streams in flight.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// A connection is closed if a ping is not acknowledged within this time.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_millis(2_500);
/// A connection is replaced before its next use if the machine has slept for this long since it was
/// opened. Firewalls and routers may have dropped their state, and would discard its packets.
const SLEPT_MAX: Duration = Duration::from_secs(30);
/// Longer than any connection lives.
const LIFE_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);
/// After a failed connect, calls fail at once for this long instead of connecting again.
const CONNECT_PAUSE: Duration = Duration::from_millis(50);
/// If every connection to an address has led to another cluster for this long, the address counts
/// as belonging to that cluster, and not to a load balancer with one stray backend.
const TAKEN_OVER_AFTER: Duration = Duration::from_secs(2);
/// Longest time for which a retry waits for the replacement of the connection that has failed.
const REDIAL_WAIT_MAX: Duration = Duration::from_millis(250);
/// Shortest time between two connections that are made in search of a better node.
const REDIAL_AGE_MIN: Duration = Duration::from_millis(250);
/// Steps of a probe, which checks that an address leads to the cluster: connecting, and two
/// requests. Each may take as long as the connect timeout.
const PROBE_STEPS: u32 = 3;
/// A node that failed is avoided for this long if another one can serve.
const SUSPECT_PERIOD: Duration = Duration::from_millis(500);
/// An address at which a node of another cluster has responded is avoided for this long.
const FOREIGN_PERIOD: Duration = Duration::from_secs(10);
/// Length of the header of a gRPC message: compression flag and length.
const PREFIX_BYTES: usize = 5;
/// Largest unary response accepted.
const RESPONSE_BYTES_MAX: usize = PEER_MESSAGE_BYTES_MAX;
/// Largest stream message accepted: an event contains the values before and after a change.
const STREAM_MESSAGE_BYTES_MAX: usize = 2 * PEER_MESSAGE_BYTES_MAX;

/// The reason why an attempt (one request to one node) failed, as far as the transport can tell.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Nothing was sent, so the node cannot have seen the request.
    NotSent(String),
    /// The request may have been received and executed.
    Broken(String),
    /// The time of the attempt ran out; it may have been executed, as with [`Failure::Broken`].
    TimedOut,
    /// The node responded with an error.
    Status(Status),
}

/// A request body: one framed message, or a stream framed by tonic.
pub(crate) enum Body {
    Once(Option<Bytes>),
    Stream(tonic::body::Body),
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.get_mut() {
            Self::Once(bytes) => Poll::Ready(bytes.take().map(|b| Ok(Frame::data(b)))),
            Self::Stream(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Once(bytes) => bytes.is_none(),
            Self::Stream(body) => body.is_end_stream(),
        }
    }
}

type Sender = http2::SendRequest<Body>;

/// An open connection and the time it was made.
struct OpenConnection {
    sender: Sender,
    /// Read from the monotonic clock, which keeps running while the machine sleeps.
    opened_at: Duration,
    /// Expires [`LIFE_MAX`] after opening. Timers stand still while the machine sleeps, so this
    /// shows how long it has been awake.
    life: Deadline,
    /// Whether its node has said that it belongs to the client's cluster.
    is_verified: AtomicBool,
}

impl OpenConnection {
    fn new(sender: Sender, now: Duration) -> Self {
        Self {
            sender,
            opened_at: now,
            life: Deadline::after(LIFE_MAX),
            is_verified: AtomicBool::new(false),
        }
    }

    fn is_usable(&self, now: Duration) -> bool {
        let awake = LIFE_MAX.saturating_sub(self.life.remaining());
        !self.sender.is_closed() && now.saturating_sub(self.opened_at) <= awake + SLEPT_MAX
    }
}

/// Holds one HTTP/2 connection, which is opened on first use and again after it breaks.
struct Channel {
    window_bytes: u32,
    open: ArcSwapOption<OpenConnection>,
    /// The number of connections that were replaced in search of a better node.
    redials: AtomicU64,
    /// Held while a replacement is tried; contains the time at which the last try ended.
    redialing: Arc<Mutex<Option<Duration>>>,
    /// Held while connecting; contains the time and the reason of the last failed connect.
    connecting: Mutex<Option<(Duration, String)>>,
}

impl Channel {
    fn new(window_bytes: u32) -> Self {
        let (open, redials) = (ArcSwapOption::empty(), AtomicU64::new(0));
        Self {
            window_bytes,
            open,
            redials,
            redialing: Arc::default(),
            connecting: Mutex::new(None),
        }
    }

    /// Replaces `open` unless that has happened, and returns whether it did. Requests in flight
    /// keep it.
    fn replace(&self, open: &Arc<OpenConnection>, next: Option<Arc<OpenConnection>>) -> bool {
        let before = self.open.compare_and_swap(open, next);
        let is_current = before.as_ref().is_some_and(|before| Arc::ptr_eq(before, open));
        self.redials.fetch_add(u64::from(is_current), Ordering::Relaxed);
        is_current
    }

    /// Returns the connection if it is usable, and verified if that `is_required`.
    fn sender(&self, now: Duration, is_required: bool) -> Option<Sender> {
        let open = self.open.load();
        let open = open.as_deref().filter(|open| open.is_usable(now))?;
        (!is_required || open.is_verified.load(Ordering::Relaxed)).then(|| open.sender.clone())
    }
}

/// The kinds of requests that have a connection of their own.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Traffic {
    Calls,
    Streams,
}

/// The HTTP/2 connection that an attempt uses, which it may have to open first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Dial {
    traffic: Traffic,
    redials: u64,
}

/// The connections to one node.
pub(crate) struct Connection {
    address: String,
    authority: Option<Authority>,
    environment: Environment,
    connect_timeout: Duration,
    token: Token,
    home: Home,
    calls: Channel,
    /// For streams that their readers may leave unread.
    streams: Channel,
    /// Monotonic time in milliseconds until which the node is avoided; 0 = healthy.
    suspect_until_ms: AtomicU64,
    /// The same for a node of another cluster.
    foreign_until_ms: AtomicU64,
    /// The first value of `foreign_until_ms` since the client's own cluster last responded.
    foreign_first_ms: AtomicU64,
    /// Whether the user has given this address, which is then used without a probe.
    is_endpoint: AtomicBool,
    /// Whether exactly one node advertises this address, so that it is not a load balancer's.
    is_of_one_node: AtomicBool,
    pub(crate) reachability: Reachability,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Connection {
    pub(crate) fn new(
        address: &str,
        environment: Environment,
        connect_timeout: Duration,
        token: Token,
        home: Home,
    ) -> Arc<Self> {
        Arc::new(Self {
            address: address.to_owned(),
            authority: address.parse().ok(),
            environment,
            connect_timeout,
            token,
            home,
            calls: Channel::new(CALLS_WINDOW_BYTES),
            streams: Channel::new(STREAMS_WINDOW_BYTES),
            suspect_until_ms: AtomicU64::new(0),
            foreign_until_ms: AtomicU64::new(0),
            foreign_first_ms: AtomicU64::new(0),
            is_endpoint: AtomicBool::new(false),
            is_of_one_node: AtomicBool::new(false),
            reachability: Reachability::default(),
        })
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Records that the user has given this address.
    pub(crate) fn mark_as_endpoint(&self) {
        self.is_endpoint.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_endpoint(&self) -> bool {
        self.is_endpoint.load(Ordering::Relaxed)
    }

    /// Records how many nodes advertise this address.
    pub(crate) fn set_advertisers(&self, count: usize) {
        self.is_of_one_node.store(count == 1, Ordering::Relaxed);
    }

    pub(crate) fn is_of_one_node(&self) -> bool {
        self.is_of_one_node.load(Ordering::Relaxed)
    }

    /// Whether the address is only advertised, and not known to work.
    pub(crate) fn is_doubtful(&self) -> bool {
        !self.reachability.is_confirmed() && !self.is_endpoint()
    }

    /// Whether the address is only advertised, and known not to work.
    pub(crate) fn is_unreachable(&self) -> bool {
        !self.is_endpoint() && self.reachability.has_failed()
    }

    /// Starts a probe in the background, unless the address is confirmed or needs none yet. The
    /// connection that it opens then serves `traffic`.
    pub(crate) fn probe(self: &Arc<Self>, traffic: Traffic, urgency: Urgency) {
        let limit = self.connect_timeout.saturating_mul(PROBE_STEPS).min(LIFE_MAX);
        if !self.reachability.begin(urgency, limit) {
            return;
        }
        let connection = self.clone();
        spawn(async move {
            let is_reached = timeout(limit, connection.reaches_cluster(traffic)).await;
            connection.reachability.finish(is_reached == Ok(true));
        });
    }

    fn channel(&self, traffic: Traffic) -> &Channel {
        match traffic {
            Traffic::Calls => &self.calls,
            Traffic::Streams => &self.streams,
        }
    }

    async fn reaches_cluster(&self, traffic: Traffic) -> bool {
        let channel = self.channel(traffic);
        let verified = async {
            self.connect(channel, false).await?;
            let open =
                channel.open.load_full().ok_or_else(|| "the connection was closed".to_owned())?;
            // A connection that was accepted and never served would stay open forever.
            self.verify(&open).await.inspect_err(|_| _ = channel.replace(&open, None))?;
            Ok::<_, String>(open.is_verified.load(Ordering::Relaxed))
        };
        verified.await.unwrap_or_else(|why| {
            tracing::debug!(why, "probe failed");
            false
        })
    }

    /// Makes the next request open a new connection. Requests in flight keep theirs.
    pub(crate) fn reconnect(&self) {
        self.calls.open.store(None);
        self.streams.open.store(None);
    }

    /// Identifies the connection that an attempt uses if it begins now.
    pub(crate) fn dial(&self, traffic: Traffic) -> Dial {
        Dial { traffic, redials: self.channel(traffic).redials.load(Ordering::Relaxed) }
    }

    /// Replaces the connection `failed`, if a load balancer may lead a new one to a better node.
    /// Its other requests fail later, and must not cost the client that new connection.
    ///
    /// The old one stays in use until the new one works: it may be healthy, while an expired
    /// certificate or a full balancer prevents new ones.
    pub(crate) fn redial(self: &Arc<Self>, failed: Dial) {
        let channel = self.channel(failed.traffic);
        if self.is_of_one_node() || channel.redials.load(Ordering::Relaxed) != failed.redials {
            return;
        }
        let Some(old) = channel.open.load_full() else { return };
        let Ok(mut tried) = channel.redialing.clone().try_lock_owned() else { return };
        let last = old.opened_at.max(tried.unwrap_or_default());
        if self.environment.clock.monotonic() < last + REDIAL_AGE_MIN {
            return;
        }
        // Before the cluster is known, nothing depends on the connection.
        let Some(home) = self.home.cluster() else {
            channel.replace(&old, None);
            return;
        };
        let this = self.clone();
        spawn(async move {
            let (channel, address) = (this.channel(failed.traffic), this.address());
            match this.open_in(channel, home).await {
                Ok(new) if channel.replace(&old, Some(new.clone())) => {
                    tracing::info!(address, "connected again, to reach another node");
                }
                Ok(_) => {}
                Err(reason) => tracing::debug!(address, reason, "cannot connect again"),
            }
            *tried = Some(this.environment.clock.monotonic());
        });
    }

    /// Returns a new connection for `channel`, unless it leads to another cluster than `home`.
    async fn open_in(
        &self,
        channel: &Channel,
        home: ClusterId,
    ) -> Result<Arc<OpenConnection>, String> {
        let open = self.open(channel).await?;
        match self.ask_for_cluster(&open, false).await.map_err(|failure| failure.to_string())? {
            Some(found) if found != home => return Err(cluster_id::mismatch(found, home)),
            found => open.is_verified.store(found.is_some(), Ordering::Relaxed),
        }
        Ok(open)
    }

    /// Waits briefly for the result of [`Connection::redial`].
    pub(crate) async fn wait_for_redial(&self, failed: Dial, deadline: Deadline) {
        let time_limit = REDIAL_WAIT_MAX.min(deadline.remaining() / 4);
        // One that takes longer continues, and benefits later attempts.
        let _ = timeout(time_limit, self.channel(failed.traffic).redialing.lock()).await;
    }

    /// Whether the node failed a moment ago. Reads the clock only if its last call failed.
    pub(crate) fn is_suspect(&self) -> bool {
        self.is_before(&self.suspect_until_ms) || self.is_foreign()
    }

    /// Whether a node of another cluster has recently responded at this address.
    pub(crate) fn is_foreign(&self) -> bool {
        self.is_before(&self.foreign_until_ms)
    }

    /// Whether every connection for some time has led to another cluster. A single one may be a
    /// stray backend of a load balancer.
    pub(crate) fn is_taken_over(&self) -> bool {
        let first = self.foreign_first_ms.load(Ordering::Relaxed);
        let last = self.foreign_until_ms.load(Ordering::Relaxed);
        self.is_foreign() && last >= first + millis(TAKEN_OVER_AFTER)
    }

    fn is_before(&self, until_ms: &AtomicU64) -> bool {
        let until = until_ms.load(Ordering::Relaxed);
        until != 0 && millis(self.environment.clock.monotonic()) < until
    }

    /// Checks that the cluster which the node has named is the client's, if it has one. Otherwise
    /// avoids the address, and gives up the connections: later ones may lead elsewhere.
    pub(crate) fn check_cluster(&self, found: ClusterId) -> Result<(), String> {
        let Some(wanted) = self.home.cluster().filter(|wanted| *wanted != found) else {
            self.foreign_until_ms.store(0, Ordering::Relaxed);
            return Ok(());
        };
        let until = self.environment.clock.monotonic() + FOREIGN_PERIOD;
        if !self.is_foreign() {
            self.foreign_first_ms.store(millis(until), Ordering::Relaxed);
        }
        let before = self.foreign_until_ms.swap(millis(until), Ordering::Relaxed);
        self.reachability.doubt();
        self.reconnect();
        let text = format!("{}: {}", self.address, cluster_id::mismatch(found, wanted));
        if before == 0 {
            tracing::warn!("{text}");
        }
        Err(text)
    }

    pub(crate) fn suspect(&self) {
        self.reachability.doubt();
        let until = self.environment.clock.monotonic() + SUSPECT_PERIOD;
        self.suspect_until_ms.store(millis(until), Ordering::Relaxed);
    }

    fn trust(&self) {
        if self.suspect_until_ms.load(Ordering::Relaxed) != 0 {
            self.suspect_until_ms.store(0, Ordering::Relaxed);
        }
    }

    /// Sends one request, and returns its response within the timeout `time_limit`.
    pub(crate) async fn unary<Q: Message, S: Message + Default>(
        &self,
        path: &'static str,
        request: &Q,
        time_limit: Duration,
    ) -> Result<S, Failure> {
        decode(self.ask(path, &|| frame(request), time_limit).await?)
    }

    /// Like [`Connection::unary`], with encoded messages, so that it is compiled only once.
    /// `request` returns the output of [`frame`], and the response is the input of [`decode`].
    ///
    /// `request` is called only when there is a connection, so that calls that wait for one hold no
    /// encoded copies of their requests.
    pub(crate) async fn ask(
        &self,
        path: &'static str,
        request: &(dyn Fn() -> Bytes + Sync),
        time_limit: Duration,
    ) -> Result<Bytes, Failure> {
        match timeout(time_limit, self.exchange(path, request, time_limit)).await {
            Ok(Ok(response)) => {
                self.trust();
                Ok(response)
            }
            Ok(Err(Failure::Status(status))) if is_library_timeout(&status) => {
                self.suspect();
                Err(Failure::TimedOut)
            }
            Ok(Err(failure)) => {
                match &failure {
                    Failure::NotSent(_) | Failure::Broken(_) => self.suspect(),
                    Failure::TimedOut | Failure::Status(_) => self.trust(),
                }
                Err(failure)
            }
            Err(Elapsed) => {
                self.suspect();
                Err(Failure::TimedOut)
            }
        }
    }

    async fn exchange(
        &self,
        path: &'static str,
        request: &(dyn Fn() -> Bytes + Sync),
        time_limit: Duration,
    ) -> Result<Bytes, Failure> {
        // A map contains its own cluster id, but a token must never reach another cluster.
        let verifies = path != CLUSTER_MAP.path || self.token.is_set();
        let sender = self.sender(&self.calls, verifies).await?;
        let token = self.token.header().map_err(Failure::NotSent)?;
        let request = self.request(path, request(), token.clone(), time_limit);
        let response = self.send(sender, request).await;
        // The token was replaced meanwhile, as during a long wait for a lock: retry with that.
        if let Err(Failure::Status(status)) = &response
            && status.code() == Code::Unauthenticated
            && self.token.header().map_err(Failure::NotSent)? != token
        {
            return Err(Failure::NotSent(status.message().to_owned()));
        }
        // A proxy may send each request of one connection to another node.
        if let Err(Failure::Status(status)) = &response
            && let Some(found) = cluster_id::of_refusal(status)
        {
            self.check_cluster(found).map_err(Failure::NotSent)?;
        }
        response
    }

    fn request(
        &self,
        path: &'static str,
        message: Bytes,
        token: Option<HeaderValue>,
        time_limit: Duration,
    ) -> http::Request<Body> {
        let mut http = http::Request::new(Body::Once(Some(message)));
        *http.method_mut() = http::Method::POST;
        *http.uri_mut() = self.uri(Some(PathAndQuery::from_static(path)));
        let headers = http.headers_mut();
        headers.reserve(5);
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert("grpc-timeout", grpc_timeout(server_timeout(time_limit)));
        headers.extend(token.map(|token| (header::AUTHORIZATION, token)));
        self.home.name_in(headers);
        http
    }

    async fn send(&self, mut sender: Sender, http: http::Request<Body>) -> Result<Bytes, Failure> {
        match sender.try_send_request(http).await {
            Ok(response) => read_response(response).await,
            Err(mut error) => {
                let unsent = error.take_message().is_some();
                let text = format!("{}: {}", self.address, text_of(&error.into_error()));
                Err(if unsent { Failure::NotSent(text) } else { Failure::Broken(text) })
            }
        }
    }

    /// Returns a tonic client for streams that are read as they arrive.
    pub(crate) async fn grpc(&self) -> Result<tonic::client::Grpc<StreamService>, Failure> {
        self.grpc_over(&self.calls).await
    }

    /// Returns a tonic client for streams that may stay unread.
    pub(crate) async fn streams(&self) -> Result<tonic::client::Grpc<StreamService>, Failure> {
        self.grpc_over(&self.streams).await
    }

    async fn grpc_over(
        &self,
        channel: &Channel,
    ) -> Result<tonic::client::Grpc<StreamService>, Failure> {
        let sender = self.sender(channel, true).await?;
        let token = self.token.header().map_err(Failure::NotSent)?;
        let service = StreamService { sender, token, home: self.home.clone() };
        let grpc = tonic::client::Grpc::with_origin(service, self.uri(None));
        Ok(grpc.max_decoding_message_size(STREAM_MESSAGE_BYTES_MAX))
    }

    fn uri(&self, path: Option<PathAndQuery>) -> Uri {
        let mut parts = http::uri::Parts::default();
        parts.scheme = Some(Scheme::HTTP);
        parts.authority.clone_from(&self.authority);
        parts.path_and_query = Some(path.unwrap_or_else(|| PathAndQuery::from_static("/")));
        Uri::from_parts(parts).unwrap_or_default()
    }

    /// Returns a connection. With `verifies`, its node has been asked for its cluster, if the
    /// client knows its own.
    async fn sender(&self, channel: &Channel, verifies: bool) -> Result<Sender, Failure> {
        let verifies = verifies && self.home.cluster().is_some();
        match channel.sender(self.environment.clock.monotonic(), verifies) {
            Some(sender) => Ok(sender),
            None => self.connect(channel, verifies).await.map_err(Failure::NotSent),
        }
    }

    /// Connects, unless another caller has just connected or just failed to. In a box, so that
    /// HTTP/2 and encryption are not compiled again in every crate that calls the API.
    fn connect<'a>(
        &'a self,
        channel: &'a Channel,
        verifies: bool,
    ) -> BoxFuture<'a, Result<Sender, String>> {
        Box::pin(async move {
            let mut last_failure = channel.connecting.lock().await;
            let now = self.environment.clock.monotonic();
            if let Some(sender) = channel.sender(now, verifies) {
                return Ok(sender);
            }
            if let Some((at, why)) = last_failure.as_ref()
                && now < *at + CONNECT_PAUSE
            {
                return Err(why.clone());
            }
            let connected = async {
                let open = match channel.open.load_full().filter(|open| open.is_usable(now)) {
                    Some(open) => open,
                    None => {
                        let open = self.open(channel).await?;
                        channel.open.store(Some(open.clone()));
                        open
                    }
                };
                if verifies {
                    self.verify(&open).await?;
                }
                Ok(open.sender.clone())
            };
            let connected: Result<Sender, String> = connected.await;
            let failure = connected.as_ref().err();
            *last_failure = failure.map(|why| (self.environment.clock.monotonic(), why.clone()));
            connected
        })
    }

    async fn open(&self, channel: &Channel) -> Result<Arc<OpenConnection>, String> {
        let late = |Elapsed| Err(format!("no connection within {:?}", self.connect_timeout));
        let handshake = timeout(self.connect_timeout, self.handshake(channel.window_bytes)).await;
        let sender =
            handshake.unwrap_or_else(late).map_err(|why| format!("{}: {why}", self.address))?;
        Ok(Arc::new(OpenConnection::new(sender, self.environment.clock.monotonic())))
    }

    /// Checks that the node belongs to the client's cluster, if it says. Cost: one round trip, or
    /// two if the node runs an earlier release that names its cluster only to users.
    async fn verify(&self, open: &OpenConnection) -> Result<(), String> {
        let mut found = self.ask_for_cluster(open, false).await;
        if matches!(found, Ok(None)) && self.token.is_set() {
            found = self.ask_for_cluster(open, true).await;
        }
        match found {
            Ok(Some(found)) => {
                self.check_cluster(found)?;
                open.is_verified.store(true, Ordering::Relaxed);
                Ok(())
            }
            Ok(None) => Ok(()),
            Err(Failure::NotSent(why) | Failure::Broken(why)) => Err(why),
            Err(failure) => Err(format!("{}: {failure}", self.address)),
        }
    }

    async fn ask_for_cluster(
        &self,
        open: &OpenConnection,
        with_token: bool,
    ) -> Result<Option<ClusterId>, Failure> {
        let token = if with_token { self.token.header().map_err(Failure::NotSent)? } else { None };
        let mut query = self.request(CLUSTER_MAP.path, frame(&()), token, self.connect_timeout);
        home::ask_in(query.headers_mut());
        let response = timeout(self.connect_timeout, self.send(open.sender.clone(), query)).await;
        home::cluster_in(response.unwrap_or(Err(Failure::TimedOut)))
    }

    async fn handshake(&self, window_bytes: u32) -> Result<Sender, String> {
        if self.authority.is_none() {
            return Err("the address is not host:port".to_owned());
        }
        let stream =
            self.environment.net.connect(&self.address).await.map_err(|e| e.to_string())?;
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(window_bytes)
            .keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            // Late responses to canceled requests are not protocol errors of the node.
            .max_local_error_reset_streams(None)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| text_of(&error))?;
        let address = self.address.clone();
        spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%address, %error, "connection ended");
            }
        });
        Ok(sender)
    }
}

/// Returns the text of an error with that of its innermost cause, which has the details: for
/// example, that the port requires TLS, or has rejected the client's certificate.
fn text_of(error: &hyper::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let text = error.to_string();
    let cause = cause.to_string();
    if text == cause { text } else { format!("{text}: {cause}") }
}

/// Encodes `message` with its gRPC header into one buffer of the exact size.
pub(crate) fn frame<Q: Message>(message: &Q) -> Bytes {
    let length = message.encoded_len();
    let mut buffer = BytesMut::with_capacity(PREFIX_BYTES + length);
    buffer.put_u8(0);
    // The server rejects a message for its size long before the length overflows a u32.
    buffer.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(&mut buffer);
    buffer.freeze()
}

/// Decodes the message of a response.
pub(crate) fn decode<S: Message + Default>(response: Bytes) -> Result<S, Failure> {
    S::decode(response).map_err(undecodable)
}

fn undecodable(error: DecodeError) -> Failure {
    Failure::Status(Status::data_loss(format!("answer: {error}")))
}

/// The header with the caller's time limit: at most eight digits and a unit.
fn grpc_timeout(timeout: Duration) -> HeaderValue {
    let text = match timeout.as_micros() {
        micros @ 0..=99_999_999 => format!("{micros}u"),
        _ => format!("{}m", timeout.as_millis().min(99_999_999)),
    };
    HeaderValue::try_from(text).unwrap_or_else(|_| HeaderValue::from_static("1S"))
}

/// Returns the timeout to send to the server. It is a little less than `time_limit`, so that the
/// server's final error (nothing was proposed, or a replica is stale) arrives in time.
fn server_timeout(time_limit: Duration) -> Duration {
    time_limit.saturating_sub((time_limit / 10).min(RESPONSE_TRANSIT_MAX))
}

/// Whether the server's gRPC library timed the call out; such a status says nothing about
/// the outcome of the call.
fn is_library_timeout(status: &Status) -> bool {
    matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded)
        && holdfast_wire::error_info(status).is_none()
}

/// Reads the single message of a unary response.
async fn read_response(response: http::Response<Incoming>) -> Result<Bytes, Failure> {
    let (head, mut body) = response.into_parts();
    if let Some(status) = Status::from_header_map(&head.headers)
        && status.code() != Code::Ok
    {
        return Err(Failure::Status(status));
    }
    if head.status != http::StatusCode::OK {
        return Err(Failure::Broken(format!("HTTP status {}", head.status)));
    }
    let mut buffer = ResponseBody::default();
    let mut trailers = None;
    while let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        let frame = frame.map_err(|error| Failure::Broken(text_of(&error)))?;
        match frame.into_data() {
            Ok(data) => buffer.push(data)?,
            Err(frame) => trailers = frame.into_trailers().ok(),
        }
    }
    // The body is read to its end even if the message is complete: only the trailers say
    // whether the call succeeded.
    let status = trailers.as_ref().and_then(Status::from_header_map);
    match status.or_else(|| Status::from_header_map(&head.headers)) {
        Some(status) if status.code() == Code::Ok => buffer.finish(),
        Some(status) => Err(Failure::Status(status)),
        None => Err(Failure::Broken("the response has no gRPC status".to_owned())),
    }
}

/// The body of a response. It usually arrives in one frame; otherwise the frames are concatenated.
#[derive(Default)]
struct ResponseBody {
    first: Bytes,
    joined: BytesMut,
}

impl ResponseBody {
    fn push(&mut self, data: Bytes) -> Result<(), Failure> {
        if self.first.len() + self.joined.len() + data.len() > RESPONSE_BYTES_MAX {
            return Err(malformed("exceeds the maximum message size"));
        }
        if self.first.is_empty() && self.joined.is_empty() {
            self.first = data;
            return Ok(());
        }
        if self.joined.is_empty() {
            let wanted = message_length(&self.first).unwrap_or(0).min(RESPONSE_BYTES_MAX);
            self.joined.reserve(PREFIX_BYTES + wanted);
            self.joined.extend_from_slice(&std::mem::take(&mut self.first));
        }
        self.joined.extend_from_slice(&data);
        Ok(())
    }

    fn finish(self) -> Result<Bytes, Failure> {
        let mut bytes = if self.joined.is_empty() { self.first } else { self.joined.freeze() };
        let length = message_length(&bytes).ok_or_else(|| malformed("no message"))?;
        if bytes.first() != Some(&0) {
            return Err(malformed("is compressed, which was not requested"));
        }
        if bytes.len() != PREFIX_BYTES + length {
            return Err(malformed("does not contain exactly one message"));
        }
        Ok(bytes.split_off(PREFIX_BYTES))
    }
}

fn message_length(bytes: &[u8]) -> Option<usize> {
    let length = bytes.get(1..PREFIX_BYTES)?;
    usize::try_from(u32::from_be_bytes(length.try_into().ok()?)).ok()
}

fn malformed(what: &str) -> Failure {
    Failure::Status(Status::data_loss(format!("response {what}")))
}

/// The service that tonic's streaming calls run on.
#[derive(Clone)]
pub(crate) struct StreamService {
    sender: Sender,
    token: Option<HeaderValue>,
    home: Home,
}

/// A transport error of a stream; tonic keeps it as the source of its status.
#[derive(Debug, thiserror::Error)]
#[error("connection: {0}")]
pub(crate) struct StreamBroken(#[from] hyper::Error);

impl tower::Service<http::Request<tonic::body::Body>> for StreamService {
    type Response = http::Response<Incoming>;
    type Error = StreamBroken;
    type Future =
        Pin<Box<dyn Future<Output = Result<http::Response<Incoming>, StreamBroken>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StreamBroken>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: http::Request<tonic::body::Body>) -> Self::Future {
        let token = self.token.clone().map(|token| (header::AUTHORIZATION, token));
        request.headers_mut().extend(token);
        self.home.name_in(request.headers_mut());
        let response = self.sender.send_request(request.map(Body::Stream));
        Box::pin(async move { Ok(response.await?) })
    }
}

/// The text of a [`Failure`], which [`Error::Deadline`] shows as its `last` error.
impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotSent(why) | Self::Broken(why) => f.write_str(why),
            Self::TimedOut => f.write_str("no response in time"),
            Self::Status(status) => write!(f, "{:?}: {}", status.code(), status.message()),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf;
    use futures_util::future::join_all;
    use holdfast_runtime::net::Stream;
    use prost::encoding::{DecodeContext, WireType};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn an_answer_in_pieces_is_the_answer_in_one() {
        let framed = frame(&"a message long enough to cut".to_owned());
        for cut in 0..framed.len() {
            let mut buffer = ResponseBody::default();
            let mut rest = framed.clone();
            for piece in [rest.split_to(cut), rest] {
                buffer.push(piece).unwrap();
            }
            let bytes = buffer.finish().unwrap();
            assert_eq!(String::decode(bytes).unwrap(), "a message long enough to cut");
        }
    }

    #[test]
    fn a_cut_answer_is_refused() {
        let framed = frame(&"whole".to_owned());
        for cut in 0..framed.len() {
            let mut buffer = ResponseBody::default();
            buffer.push(framed.slice(..cut)).unwrap();
            assert!(buffer.finish().is_err(), "cut at {cut}");
        }
    }

    #[test]
    fn the_timeout_header_has_at_most_eight_digits() {
        assert_eq!(grpc_timeout(Duration::from_millis(5)), "5000u");
        assert_eq!(grpc_timeout(Duration::from_secs(3600)), "3600000m");
        assert_eq!(grpc_timeout(Duration::from_secs(u32::MAX.into())), "99999999m");
    }

    /// A message that must not be encoded.
    struct Unsent;

    impl Message for Unsent {
        fn encode_raw(&self, _: &mut impl BufMut) {
            panic!("encoded, although there is no connection");
        }

        fn merge_field(
            &mut self,
            _: u32,
            _: WireType,
            _: &mut impl Buf,
            _: DecodeContext,
        ) -> Result<(), DecodeError> {
            Ok(())
        }

        fn encoded_len(&self) -> usize {
            0
        }

        fn clear(&mut self) {}
    }

    #[tokio::test]
    async fn a_request_is_encoded_only_once_there_is_a_connection() {
        let limit = Duration::from_secs(10);
        let connection = Connection::new(
            "no address",
            Environment::default(),
            limit,
            Token::default(),
            Home::default(),
        );
        let response = connection.unary::<Unsent, ()>("/a/b", &Unsent, limit).await;
        assert!(matches!(response, Err(Failure::NotSent(_))));
    }

    /// HTTP/2 frame types.
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const GO_AWAY: u8 = 7;

    fn http2_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![0, 0, u8::try_from(payload.len()).unwrap(), kind, flags];
        frame.extend(stream.to_be_bytes());
        frame.extend(payload);
        frame
    }

    /// Returns the type, flags and stream id of the next frame.
    async fn next(stream: &mut Stream) -> (u8, u8, u32) {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.unwrap();
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        stream.read_exact(&mut vec![0; length as usize]).await.unwrap();
        (head[3], head[4], u32::from_be_bytes([head[5], head[6], head[7], head[8]]))
    }

    /// Answers `count` calls after the client gave them up, then sends a ping. Returns the type of
    /// the frame that follows: an answer to the ping, or the end of the connection.
    async fn answer_late(mut stream: Stream, count: usize) -> u8 {
        stream.read_exact(&mut [0; 24]).await.unwrap();
        stream.write_all(&http2_frame(SETTINGS, 0, 0, &[])).await.unwrap();
        stream.flush().await.unwrap();
        let mut given_up = Vec::new();
        while given_up.len() < count {
            let (kind, _, id) = next(&mut stream).await;
            given_up.extend((kind == RESET).then_some(id));
        }
        for id in given_up {
            // Flag 4: the headers are complete. 0x88 is `:status 200`.
            stream.write_all(&http2_frame(HEADERS, 4, id, &[0x88])).await.unwrap();
        }
        stream.write_all(&http2_frame(PING, 0, 0, &[7; 8])).await.unwrap();
        stream.flush().await.unwrap();
        loop {
            let (kind, flags, _) = next(&mut stream).await;
            if kind == GO_AWAY || kind == PING && flags == 1 {
                return kind;
            }
        }
    }

    #[tokio::test]
    async fn late_answers_to_calls_that_were_given_up_do_not_end_the_connection() {
        let environment = Environment::default();
        let listener = environment.net.bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = listener.local_address().to_string();
        let node = spawn(async move { answer_late(listener.accept().await.unwrap(), 1_500).await });
        let connection = Connection::new(
            &address,
            environment,
            Duration::from_secs(10),
            Token::default(),
            Home::default(),
        );
        let call = || connection.unary::<(), ()>("/a/b", &(), Duration::from_millis(20));
        let calls = async {
            loop {
                join_all((0..100).map(|_| call())).await;
            }
        };
        tokio::select! {
            ended = node => assert_eq!(ended.unwrap(), PING),
            () = calls => {}
        }
    }
}
