//! The HTTP server of one connection on a client port: its HTTP/2 settings, timeouts and shutdown.
//!
//! This replaces tonic's server, which clones the whole [`Port`] for each request, and boxes its
//! future and its response once more.
//!
//! A `Port` holds the services of the client port, and a `Router` dispatches the requests of one
//! connection to them. `Serving` is the future of one response. `Reconnect` is the trigger by which
//! a request has its connection closed. `ends` describes the connection, including the client's
//! certificate.

use std::cell::RefCell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{Either, select};
use holdfast_gateway::metered::{MeteredBody, flow_of};
use holdfast_runtime::account::{
    ConnectionMemory, RequestMemory, ResponseFlow, SharedAccount, StreamGate, TaskClass,
};
use holdfast_runtime::net::ConnectionInfo;
use holdfast_runtime::{sleep, timeout};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::Status;

use super::contained::{ResponseBody, Serving};
use super::port::{Port, Router, is_grpc, refuse_stream};
use super::reconnect::Reconnect;
use super::socket::Socket;
use crate::call::time_limit;

/// HTTP/2 window of one stream, bytes; that of a connection is twice as large.
const WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// The bytes of a stream that HTTP/2 may buffer before it stops polling for more.
const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum number of streams that the client has reset before the node has begun them. More are
/// taken for a rapid reset attack, and close the connection.
const RESET_STREAMS_MAX: usize = 4_096;
/// Idle time after which a ping checks whether a connection is alive.
const KEEP_ALIVE: Duration = Duration::from_secs(30);
/// Timeout of that ping.
const PING_MAX: Duration = Duration::from_secs(20);
/// Time that a connection above its tenant's limit has to close after GOAWAY.
const REFUSED_MAX: Duration = Duration::from_secs(3);

/// The most frequent methods. Once they have their request, they end by its deadline themselves.
const KEEP_THEIR_DEADLINE: [&str; 4] = [
    "/holdfast.v1.Kv/Get",
    "/holdfast.v1.Kv/Put",
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/Put",
];

/// Runs each request of a connection as a task, which begins in the connection's account.
#[derive(Clone)]
struct Executor(SharedAccount);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, request: F) {
        self.0.spawn_request(request);
    }
}

/// Serves the requests of `stream` until the client closes it. If `closing` completes or the client
/// is told to reconnect, shuts down gracefully, which lets the requests in flight finish.
pub(super) async fn serve(
    port: Port,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ends: ConnectionInfo,
    closing: impl Future,
) {
    let account = SharedAccount::new(match ends.tenancy.as_deref() {
        Some(tenancy) if tenancy.is_certified => port.accounts().of(&tenancy.name),
        _ => port.accounts().unassigned().clone(),
    });
    let memory = ConnectionMemory::default();
    let serving = pin!(serve_in(account.clone(), memory.clone(), port, stream, ends, closing));
    let stalled = pin!(memory.until_stalled());
    if let Either::Right(_) = account.schedule(TaskClass::Client, select(serving, stalled)).await {
        tracing::warn!(
            "closed a client connection: it has stopped reading, and others wait for its memory"
        );
    }
}

async fn serve_in(
    account: SharedAccount,
    memory: ConnectionMemory,
    port: Port,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ends: ConnectionInfo,
    closing: impl Future,
) {
    let builder = builder(Executor(account), port.has_pages());
    let reconnect = Reconnect::default();
    // A connection above the limit of its tenant (a keyspace with its own CA) gets only errors.
    let is_refused = ends.refusal().is_some();
    if is_refused {
        reconnect.request();
    }
    // No lock: a panic while one is held would end the node, not only the request.
    let router = RefCell::new(Router::new(port, ends, reconnect.clone()));
    let stream = Socket::new(stream, memory.clone());
    let service = service_fn(move |request| respond(&mut router.borrow_mut(), &memory, request));
    let connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let served = match select(select(pin!(closing), pin!(reconnect.due())), connection).await {
        Either::Left((_, mut connection)) => {
            connection.as_mut().graceful_shutdown();
            if is_refused {
                timeout(REFUSED_MAX, connection).await.unwrap_or(Ok(()))
            } else {
                connection.await
            }
        }
        Either::Right((served, _)) => served,
    };
    if let Err(error) = served {
        tracing::debug!(%error, "a client connection has failed");
    }
}

/// Starts a request, whose stream and response are charged to `connection` and to its keyspace.
fn respond(
    router: &mut Router,
    connection: &ConnectionMemory,
    request: Request<Incoming>,
) -> impl Future<Output = Result<Response<MeteredBody<ResponseBody>>, Infallible>> + use<> {
    let limit = time_limit(request.headers());
    let is_page = !is_grpc(&request);
    let method = request.uri().path().rsplit('/').next().unwrap_or_default();
    let flow = if is_page { ResponseFlow::Single } else { flow_of(method) };
    let is_watch = flow == ResponseFlow::Events || is_page && method == "watch";
    let keeps_deadline = KEEP_THEIR_DEADLINE.contains(&request.uri().path());
    let (mut serving, memory) = match connection.begin_request(is_watch) {
        Ok(memory) => (router.respond(request), Some(memory)),
        Err(over) => (refuse_stream(&request, is_watch, over), None),
    };
    let gate = memory.as_ref().and_then(|memory| StreamGate::new(memory, flow));
    async move {
        let serving = pin!(with_timeout(&mut serving, limit, keeps_deadline));
        let response = RequestMemory::scope(memory.clone(), serving).await?;
        Ok(response.map(|body| {
            if is_page {
                return MeteredBody::of_page(body, memory);
            }
            MeteredBody::new(body, memory, gate)
        }))
    }
}

/// Returns the settings of a connection. It may use HTTP/1.1 if the port serves plain HTTP
/// (`has_pages`).
fn builder(executor: Executor, has_pages: bool) -> Builder<Executor> {
    let mut builder = Builder::new(executor);
    // Without a timer, the head of a request could take forever.
    builder.http1().timer(TokioTimer::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        // gRPC does not use this header, and it would cost time for each response.
        .auto_date_header(false)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        // Clients wait silently behind a limit. Streams are charged instead, and refused if they do
        // not fit.
        .max_concurrent_streams(None)
        // A client may cancel all its requests while the node is busy. With a lower limit, a few
        // cancellations would close the connection, and with it the client's watches.
        .max_pending_accept_reset_streams(RESET_STREAMS_MAX)
        // These are counted over the whole life of a connection, which may be months.
        .max_local_error_reset_streams(None)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(PING_MAX);
    if has_pages { builder } else { builder.http2_only() }
}

/// Fails a request whose response has not begun within `limit`, for example because its body never
/// arrives completely. A service that has the whole request times out earlier, with a better error.
/// Both timeouts count from the first poll, not from the arrival of the request. A method that
/// `keeps_deadline` needs no second timer if that poll finds the whole request.
async fn with_timeout(
    serving: &mut Serving,
    limit: Option<Duration>,
    keeps_deadline: bool,
) -> Result<Response<ResponseBody>, Infallible> {
    let mut timer = pin!(None);
    let response = poll_fn(|context| {
        if let Poll::Ready(response) = Pin::new(&mut *serving).poll(context) {
            return Poll::Ready(Ok(response));
        }
        if timer.is_none() && !(keeps_deadline && RequestMemory::has_arrived()) {
            timer.set(limit.map(sleep));
        }
        timer.as_mut().as_pin_mut().map_or(Poll::Pending, |timer| timer.poll(context).map(Err))
    });
    let response = response.await;
    let expired = || Status::deadline_exceeded("deadline exceeded: grpc-timeout has passed");
    Ok(response.unwrap_or_else(|()| serving.refused(expired())))
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(100);

    /// Returns the status of a call that waits for its first poll, and whose service then `takes`
    /// some time to refuse it.
    async fn status(takes: Duration, limit: Option<Duration>) -> Code {
        let service = async move {
            sleep(takes).await;
            Ok(Status::unavailable("no quorum").into_http())
        };
        let mut serving = Serving::begin(None, || Box::pin(service));
        let respond = with_timeout(&mut serving, limit, true);
        sleep(LIMIT / 2).await;
        let Ok(respond) = respond.await;
        Status::from_header_map(respond.headers()).unwrap().code()
    }

    #[tokio::test(start_paused = true)]
    async fn a_service_has_the_whole_limit_however_long_its_call_was_queued() {
        assert_eq!(status(LIMIT * 9 / 10, Some(LIMIT)).await, Code::Unavailable);
        assert_eq!(status(LIMIT * 11 / 10, Some(LIMIT)).await, Code::DeadlineExceeded);
        assert_eq!(status(LIMIT * 10_000, None).await, Code::Unavailable);
    }
}
