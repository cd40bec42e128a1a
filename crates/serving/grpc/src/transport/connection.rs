//! HTTP on one connection of a client port.
//!
//! This takes the place of tonic's server, which clones the whole [`Port`] for each request, and
//! boxes its future and its answer once more.

use std::cell::RefCell;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use holdfast_runtime::net::ConnectionInfo;
use holdfast_runtime::timeout;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::Status;

use super::contained::{Answered, Serving};
use super::port::{Port, Router};
use super::reconnect::Reconnect;
use crate::call::time_limit;

/// HTTP/2 window of one stream, bytes; that of a connection is twice as large.
const WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// Maximum number of streams of one connection.
const STREAMS_MAX: u32 = 4_096;
/// Idle time after which a ping checks whether a connection is alive.
const KEEP_ALIVE: Duration = Duration::from_secs(30);
/// Time for the answer to that ping.
const PING_MAX: Duration = Duration::from_secs(20);
/// Time in which a connection above its tenant's limit must close once it is told to.
const REFUSED_MAX: Duration = Duration::from_secs(3);

/// Serves the requests of `stream` until the client closes it, or until `closing` has ended or
/// the client is to reconnect, and the calls in progress are answered.
pub(super) async fn serve(
    port: Port,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ends: ConnectionInfo,
    closing: impl Future,
) {
    let builder = builder(port.has_pages());
    let reconnect = Reconnect::default();
    let is_refused = ends.refusal().is_some();
    if is_refused {
        reconnect.request();
    }
    // No lock: a panic while one is held would end the node, not only the request.
    let router = RefCell::new(Router::new(port, ends, reconnect.clone()));
    let service = service_fn(move |request: Request<Incoming>| {
        let limit = time_limit(request.headers());
        in_time(router.borrow_mut().answer(request), limit)
    });
    let connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let served = match select(select(pin!(closing), pin!(reconnect.due())), connection).await {
        Either::Left((_, mut connection)) => {
            connection.as_mut().graceful_shutdown();
            match is_refused {
                true => timeout(REFUSED_MAX, connection).await.unwrap_or(Ok(())),
                false => connection.await,
            }
        }
        Either::Right((served, _)) => served,
    };
    if let Err(error) = served {
        tracing::debug!(%error, "a client connection has failed");
    }
}

/// Returns the settings of a connection, which may speak HTTP/1.1 if the port `has_pages`.
fn builder(has_pages: bool) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    // Without a timer, the head of a request could take forever.
    builder.http1().timer(TokioTimer::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        // gRPC has no use for it, and each answer would pay for it.
        .auto_date_header(false)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        // Allows as many calls cancelled while the node is busy as there can be. With a lower
        // limit, a few of them would end the connection, with its watches.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        // These are counted over the whole life of a connection, which may be months.
        .max_local_error_reset_streams(None)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(PING_MAX);
    if has_pages { builder } else { builder.http2_only() }
}

/// Gives up a call whose answer has not begun within `limit`, such as one whose request never
/// arrives whole. Services that have their request answer earlier, with the reason: like theirs,
/// this time counts from the first poll, not from the arrival of the request.
async fn in_time(
    mut serving: Serving,
    limit: Option<Duration>,
) -> Result<Response<Answered>, Infallible> {
    let Some(limit) = limit else { return Ok(serving.await) };
    let answer = timeout(limit, &mut serving).await;
    let expired = || Status::deadline_exceeded("deadline exceeded: grpc-timeout has passed");
    Ok(answer.unwrap_or_else(|_| serving.refused(expired())))
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::sleep;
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
        let answer = in_time(Serving::begin(None, || Box::pin(service)), limit);
        sleep(LIMIT / 2).await;
        let Ok(answer) = answer.await;
        Status::from_header_map(answer.headers()).unwrap().code()
    }

    #[tokio::test(start_paused = true)]
    async fn a_service_has_the_whole_limit_however_long_its_call_was_queued() {
        assert_eq!(status(LIMIT * 9 / 10, Some(LIMIT)).await, Code::Unavailable);
        assert_eq!(status(LIMIT * 11 / 10, Some(LIMIT)).await, Code::DeadlineExceeded);
        assert_eq!(status(LIMIT * 10_000, None).await, Code::Unavailable);
    }
}
