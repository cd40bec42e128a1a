//! The clients of a greedy neighbor.
//!
//! They discard responses without decoding them, so that the nodes get most of the CPU time.

use std::convert::Infallible;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use holdfast_runtime::BoxFuture;
use holdfast_runtime::net::{self, Net};
use http_body::{Body as _, Frame, SizeHint};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::time::{interval, sleep, timeout};
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower_service::Service;

use super::kinds::{self, Data, Input, Request};
use super::plan::{Load, Reading};
use super::quiet::Target;

/// Pause after an error, which is the backoff of etcd's client.
const BACKOFF: Duration = Duration::from_millis(25);
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// Bytes of each response that even a slow client accepts at once, as its buffers would.
const BUFFER_BYTES: u32 = 64 << 10;
/// Maximum size of the concurrent requests of a load, which this process holds in memory.
const IN_FLIGHT_BYTES_MAX: usize = 256 << 20;

/// The counts of the requests and bytes of a load.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally {
    /// Requests whose response has begun without an error.
    pub served: usize,
    pub failed: usize,
    /// Size of the requests that were served.
    pub sent_bytes: usize,
    pub received_bytes: usize,
    pub last_error: String,
}

/// The tally of running clients. The lock lets another thread read it.
#[derive(Clone, Default)]
pub(super) struct SharedTally(Arc<Mutex<Tally>>);

/// One of the concurrent clients of a load.
struct Client {
    /// The HTTP/2 connection of a gRPC client, which it may share.
    channel: Option<Channel>,
    /// The connection of an HTTP/1.1 client between two requests.
    idle: Option<http1::SendRequest<Body>>,
    first_request: Option<Request>,
    address: String,
    net: Arc<dyn Net>,
    reading: Reading,
    tally: SharedTally,
}

/// The body of a request.
struct Payload {
    bytes: Option<Bytes>,
    is_open: bool,
}

/// Stores the initial keys of a neighbor, and enables its etcd users if it logs in.
pub(super) async fn prepare(target: &Target, data: &Arc<Data>, has_etcd_users: bool) -> Result<()> {
    let [address, _] = &target.nodes[0];
    let channel = Some(target.dialer.rpc(address)?.channel());
    let mut client = Client::new(target, address, channel, Reading::Fast, SharedTally::default());
    let users = has_etcd_users.then(kinds::enable_etcd_users).into_iter().flatten();
    for request in kinds::fill(data).chain(users) {
        let path = request.path.clone();
        client.send(request).await.context(path)?;
    }
    Ok(())
}

/// Creates the clients of `load` for the current runtime. Each runs until it is dropped.
///
/// Their first requests are built here. With large values, that would take the neighbor's thread
/// most of a run.
pub(super) fn clients(
    target: &Target,
    data: &Arc<Data>,
    load: Load,
) -> Result<(SharedTally, Vec<BoxFuture<'static, ()>>)> {
    let is_grpc = load.kind.api.is_grpc();
    let mut connections = Vec::new();
    for number in 0..load.connections {
        let node = (load.first_node + number % load.nodes) % target.nodes.len();
        let [client_port, http_port] = &target.nodes[node];
        let address = if load.kind.api == kinds::Api::Rest { http_port } else { client_port };
        let channel = is_grpc.then(|| channel(target, address, load.reading)).transpose()?;
        connections.push((address, channel));
    }
    let mut input = Input::new(data.clone(), load.items);
    let request_bytes = load.kind.steps[0](&input).body.len().max(1);
    let mut clients = load.clients.min(IN_FLIGHT_BYTES_MAX / request_bytes);
    if load.kind.is_watch() {
        let watches = load.watches * load.nodes;
        clients = clients.min(watches);
        input.items = watches / clients;
    }
    let tally = SharedTally::default();
    let gap = Duration::from_secs(1) / load.per_second.map_or(u32::MAX, |rate| rate as u32);
    let mut runs = Vec::<BoxFuture<'static, ()>>::new();
    for (number, (address, channel)) in connections.iter().cycle().take(clients).enumerate() {
        let mut client = Client::new(target, address, channel.clone(), load.reading, tally.clone());
        let input = Input { client: number, round: 1, ..input.clone() };
        client.first_request = Some(load.kind.steps[0](&input));
        runs.push(Box::pin(client.run(load, input, gap * number as u32, gap * clients as u32)));
    }
    Ok((tally, runs))
}

fn channel(target: &Target, address: &str, reading: Reading) -> Result<Channel> {
    let mut endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    // With the default of 2 MiB, this process would buffer most responses instead of the node.
    if matches!(reading, Reading::Slow { .. } | Reading::Stopped) {
        endpoint = endpoint.initial_stream_window_size(BUFFER_BYTES);
    }
    Ok(net::channel(Arc::new(target.dialer.clone()), &endpoint, CONNECT_MAX))
}

impl Client {
    fn new(
        target: &Target,
        address: &str,
        channel: Option<Channel>,
        reading: Reading,
        tally: SharedTally,
    ) -> Self {
        let net = Arc::new(target.dialer.clone());
        let address = address.to_owned();
        Self { channel, idle: None, first_request: None, address, net, reading, tally }
    }

    /// Repeats the steps of the kind after `delay`; once per `period` if the load has a rate.
    async fn run(mut self, load: Load, mut input: Input, delay: Duration, period: Duration) {
        sleep(delay).await;
        let mut pace = load.per_second.map(|_| interval(period));
        loop {
            if let Some(pace) = &mut pace {
                pace.tick().await;
            }
            if let Err(error) = self.send_steps(load, &mut input).await {
                self.tally.update(|tally| {
                    tally.failed += 1;
                    tally.last_error = format!("{error:#}");
                });
                sleep(BACKOFF).await;
            }
            input.round += 1;
        }
    }

    async fn send_steps(&mut self, load: Load, input: &mut Input) -> Result<()> {
        for (index, step) in load.kind.steps.iter().enumerate() {
            let request = self.first_request.take().unwrap_or_else(|| step(input));
            let response = self.send(request).await?;
            if index == 0 {
                input.first_response = response;
            }
        }
        Ok(())
    }

    /// Sends `request`, reads its response, and returns the first frame of that.
    async fn send(&mut self, request: Request) -> Result<Bytes> {
        let sent_bytes = request.body.len();
        let payload = Payload { bytes: Some(request.body), is_open: request.is_open };
        let builder = http::Request::builder().method(request.method).uri(request.path);
        let mut connection = None;
        let response = if let Some(channel) = &mut self.channel {
            let builder = builder.header("content-type", "application/grpc");
            let request = builder.header("te", "trailers").body(Body::new(payload))?;
            poll_fn(|context| channel.poll_ready(context)).await?;
            channel.call(request).await?
        } else {
            let request = builder.header("host", &self.address).body(Body::new(payload))?;
            connection.insert(self.http1().await?).send_request(request).await?.map(Body::new)
        };
        let (head, mut body) = response.into_parts();
        check_grpc_status(&head.headers)?;
        let first = read_frame(&mut body).await?.unwrap_or_default();
        if !head.status.is_success() {
            self.idle = connection;
            bail!("{}: {}", head.status, String::from_utf8_lossy(&first).trim());
        }
        self.tally.update(|tally| {
            tally.served += 1;
            tally.sent_bytes += sent_bytes;
            tally.received_bytes += first.len();
        });
        let rest = read_rest(body, self.reading, &self.tally);
        match self.reading {
            Reading::Canceling(after) => timeout(after, rest).await.unwrap_or(Ok(()))?,
            _ => rest.await?,
        }
        self.idle = connection;
        Ok(first)
    }

    /// Returns the idle connection if it is still open, and otherwise a new one.
    async fn http1(&mut self) -> Result<http1::SendRequest<Body>> {
        if let Some(mut idle) = self.idle.take()
            && idle.ready().await.is_ok()
        {
            return Ok(idle);
        }
        let stream = TokioIo::new(self.net.connect(&self.address).await?);
        let (sender, connection) = http1::handshake(stream).await?;
        tokio::spawn(connection);
        Ok(sender)
    }
}

async fn read_rest(mut body: Body, reading: Reading, tally: &SharedTally) -> Result<()> {
    let mut read_bytes = 0;
    while let Some(frame) = read_frame(&mut body).await? {
        tally.update(|tally| tally.received_bytes += frame.len());
        read_bytes += frame.len();
        match reading {
            _ if read_bytes < BUFFER_BYTES as usize => {}
            Reading::Slow { bytes_per_second } => {
                sleep(Duration::from_secs_f64(frame.len() as f64 / bytes_per_second as f64)).await;
            }
            Reading::Stopped => std::future::pending().await,
            Reading::Fast | Reading::Canceling(_) => {}
        }
    }
    Ok(())
}

/// Returns the next data of `body`, or `None` at its end.
async fn read_frame(body: &mut Body) -> Result<Option<Bytes>> {
    let frame = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await;
    let Some(frame) = frame.transpose()? else { return Ok(None) };
    if let Some(trailers) = frame.trailers_ref() {
        check_grpc_status(trailers)?;
    }
    Ok(frame.into_data().ok())
}

fn check_grpc_status(headers: &http::HeaderMap) -> Result<()> {
    if let Some(status) = tonic::Status::from_header_map(headers) {
        ensure!(status.code() == tonic::Code::Ok, "{:?}: {}", status.code(), status.message());
    }
    Ok(())
}

impl http_body::Body for Payload {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut TaskContext<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match self.bytes.take() {
            None if self.is_open => Poll::Pending,
            bytes => Poll::Ready(bytes.map(|bytes| Ok(Frame::data(bytes)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.bytes.is_none() && !self.is_open
    }

    fn size_hint(&self) -> SizeHint {
        let length = self.bytes.as_ref().map_or(0, Bytes::len);
        if self.is_open { SizeHint::new() } else { SizeHint::with_exact(length as u64) }
    }
}

impl SharedTally {
    pub fn get(&self) -> Tally {
        self.0.lock().expect("no holder panics").clone()
    }

    fn update(&self, change: impl FnOnce(&mut Tally)) {
        change(&mut self.0.lock().expect("no holder panics"));
    }
}

impl Tally {
    pub fn sum<'a>(tallies: impl IntoIterator<Item = &'a Self>) -> Self {
        tallies.into_iter().fold(Self::default(), |sum, tally| Self {
            served: sum.served + tally.served,
            failed: sum.failed + tally.failed,
            sent_bytes: sum.sent_bytes + tally.sent_bytes,
            received_bytes: sum.received_bytes + tally.received_bytes,
            last_error: String::new(),
        })
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (sent, received) = (self.sent_bytes >> 20, self.received_bytes >> 20);
        let Self { served, failed, last_error, .. } = self;
        write!(f, "{served} served, {failed} failed, {sent} MiB sent, {received} MiB received")?;
        if last_error.is_empty() { Ok(()) } else { write!(f, " ({last_error:.160})") }
    }
}
