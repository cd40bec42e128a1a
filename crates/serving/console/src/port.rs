//! Accepts the connections of the HTTP port, limits their number, and closes idle ones.
//!
//! Every connection costs a file descriptor that the node may need for its data. A connection whose
//! client sends nothing, sends half a request or does not read the response is closed after
//! [`IDLE_TIMEOUT`]. A response may stream for hours while its client keeps reading.

use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use futures_util::future::Either;
use holdfast_gateway::DrainingBody;
use holdfast_gateway::metered::MeteredBody;
use holdfast_runtime::account::{ConnectionMemory, RequestMemory};
use holdfast_runtime::net::{BoxFuture, ConnectionInfo, Listener, Stream};
use holdfast_runtime::{Stop, Tasks, sleep, timeout};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, Semaphore};
use tower::ServiceExt;

use crate::{FastPath, catch_panic};

/// Longest wait for a client to send or to read. More than a minute, so that a client that scrapes
/// every minute keeps its connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Time that a new connection waits for a permit, while idle connections are being closed.
const PERMIT_WAIT_MAX: Duration = Duration::from_millis(100);
/// Pause after accepting failed for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The first segments of the paths that need no certificate: supervisors often have none.
const OPEN_PAGES: [&str; 4] = ["livez", "readyz", "metrics", "health"];
/// The response to clients that lack a certificate.
const NO_CERTIFICATE: &str = "this page requires a client certificate (tls.client_certificates); \
                              keys such as P-521 and Ed448 are not supported; \
                              create one with `holdfast cert client USER`\n";

/// Everything that the port serves.
#[derive(Clone)]
pub(crate) struct Pages {
    pub router: Router,
    /// Serves the most frequent requests without the router.
    pub fast_path: Option<FastPath>,
    /// Whether clients need a certificate.
    pub demand_certificates: bool,
}

impl Pages {
    /// Serves a request that came over the connection `connection_info`.
    fn respond(
        &self,
        mut request: Request,
        connection_info: ConnectionInfo,
    ) -> impl Future<Output = Result<Response, Infallible>> + use<> {
        // `proven` is the identity in the client's verified certificate.
        let is_admitted = !self.demand_certificates || connection_info.proven.is_some();
        // Handlers authenticate the caller from this, as on the client ports.
        request.extensions_mut().insert(connection_info);
        if let Some(uri) = with_one_slash(request.uri()) {
            *request.uri_mut() = uri;
        }
        let path = request.uri().path();
        if !is_admitted && !path.split('/').nth(1).is_some_and(|page| OPEN_PAGES.contains(&page)) {
            let refused = (StatusCode::FORBIDDEN, NO_CERTIFICATE).into_response();
            return Either::Left(Either::Left(ready(Ok(refused))));
        }
        // The router knows the length of the body that a HEAD response omits, even of an empty one.
        if let Some(fast_path) = &self.fast_path
            && path.starts_with(fast_path.path)
            && request.method() != Method::HEAD
        {
            return Either::Left(Either::Right(catch_panic((fast_path.answer)(request)).map(Ok)));
        }
        Either::Right(self.router.clone().oneshot(request))
    }
}

/// Returns `uri` with one leading slash, if it has several. A proxy sends two when it replaces a
/// path prefix that was configured without its trailing slash by `/`.
fn with_one_slash(uri: &Uri) -> Option<Uri> {
    let rest = uri.path_and_query()?.as_str().strip_prefix("//")?;
    format!("/{}", rest.trim_start_matches('/')).parse().ok()
}

/// Serves `pages` on the connections of `listener` until `tasks` stop, `connections_max` at once.
/// At that limit, connections without a request in flight are closed, because a supervisor's health
/// check must get through. If that frees no permit, the new connection is closed.
pub(crate) async fn serve(
    listener: Box<dyn Listener>,
    pages: Pages,
    connections_max: usize,
    tasks: Tasks,
) {
    let permits = Arc::new(Semaphore::new(connections_max));
    let at_limit = Arc::new(Notify::new());
    let stop = tasks.stop_signal();
    while let Some(accepted) = stop.or(listener.accept()).await {
        let Ok(stream) = accepted else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let from = stream.ends().remote;
        if permits.available_permits() == 0 {
            at_limit.notify_waiters();
        }
        let Ok(Ok(permit)) = timeout(PERMIT_WAIT_MAX, permits.clone().acquire_owned()).await else {
            tracing::warn!(%from, "HTTP port is at its connection limit; closed a connection");
            continue;
        };
        let pages = pages.clone();
        let stop = stop.clone();
        let at_limit = at_limit.clone();
        tasks.spawn(async move {
            let established = tokio::select! {
                established = stream.established() => established.ok(),
                () = stop.wanted() => None,
                () = at_limit.notified() => None,
            };
            if let Some(stream) = established
                && let Err(error) = serve_connection(stream, pages, stop, at_limit).await
            {
                tracing::debug!(%from, %error, "HTTP connection ended");
            }
            drop(permit);
        });
    }
}

/// Serves the requests of one connection.
async fn serve_connection(
    stream: Stream,
    pages: Pages,
    stop: Stop,
    at_limit: Arc<Notify>,
) -> hyper::Result<()> {
    let connection_info = stream.info();
    let memory = ConnectionMemory::default();
    let service = service_fn(|request: hyper::Request<Incoming>| {
        // If the request is rejected early, `DrainingBody` still drains its body, so that the
        // client gets the response instead of a connection reset.
        let request = DrainingBody::wrap(request);
        let request = request.map(|body| Body::new(TimedBody::of(body)));
        let response = pages.respond(request, connection_info.clone());
        // HTTP/1.1 has one request at a time, which is never refused.
        let memory = memory.begin_request(false).ok();
        async move {
            let Ok(response) = RequestMemory::scope(memory.clone(), pin!(response)).await;
            Ok::<_, Infallible>(response.map(|body| MeteredBody::of_page(body, memory)))
        }
    });
    let stream = TokioIo::new(TimedStream {
        stream,
        idle_timer: IdleTimer::default(),
        memory: memory.clone(),
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    let mut connection = pin!(builder.serve_connection(stream, service));
    tokio::select! {
        ended = connection.as_mut() => return ended,
        () = memory.until_stalled() => return Ok(()),
        () = stop.wanted() => {}
        () = at_limit.notified() => {}
    }
    // Closes at once if no request is in flight, and otherwise after the response.
    connection.as_mut().graceful_shutdown();
    connection.await
}

/// A timer that runs while an I/O operation is pending.
#[derive(Default)]
struct IdleTimer(Option<BoxFuture<'static, ()>>);

impl IdleTimer {
    /// Passes on `polled`, or returns an error if it has been pending for too long.
    fn limit<T>(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.0 = None;
            return polled;
        }
        let end = self.0.get_or_insert_with(|| Box::pin(sleep(IDLE_TIMEOUT)));
        if end.as_mut().poll(context).is_pending() {
            return Poll::Pending;
        }
        self.0 = None;
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

/// A connection whose writes time out if the client does not read. Reads have no timeout here,
/// because only hyper knows whether the client is expected to send.
struct TimedStream {
    stream: Stream,
    idle_timer: IdleTimer,
    memory: ConnectionMemory,
}

impl AsyncRead for TimedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for TimedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        if let Poll::Ready(Ok(count)) = written {
            self.memory.record_written(count);
        }
        self.idle_timer.limit(context, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.idle_timer.limit(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shut = Pin::new(&mut self.stream).poll_shutdown(context);
        self.idle_timer.limit(context, shut)
    }
}

/// The body of a request, which has to arrive without long pauses.
struct TimedBody {
    body: DrainingBody<Incoming>,
    idle_timer: IdleTimer,
}

impl TimedBody {
    fn of(body: DrainingBody<Incoming>) -> Self {
        Self { body, idle_timer: IdleTimer::default() }
    }
}

impl HttpBody for TimedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        let polled = polled.map(|frame| frame.transpose().map_err(io::Error::other));
        self.idle_timer.limit(context, polled).map(Result::transpose)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use axum::routing::{get, post};
    use holdfast_runtime::net::Ends;
    use holdfast_runtime::tls::Proven;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::sync::{Mutex, mpsc};

    use super::*;

    /// A listener for the connections that a test sends it.
    #[derive(Debug)]
    struct Fake(Mutex<mpsc::Receiver<Stream>>);

    impl Listener for Fake {
        fn accept(&self) -> BoxFuture<'_, io::Result<Stream>> {
            Box::pin(async {
                match self.0.lock().await.recv().await {
                    Some(stream) => Ok(stream),
                    None => std::future::pending().await,
                }
            })
        }

        fn local_address(&self) -> SocketAddr {
            SocketAddr::from((Ipv4Addr::LOCALHOST, 1))
        }
    }

    /// Answers all paths below `/direct/` but one, which panics.
    fn fast_path() -> FastPath {
        let answer = |request: Request| -> BoxFuture<'static, Response> {
            Box::pin(async move {
                assert_ne!(request.uri().path(), "/direct/broken");
                "straight".into_response()
            })
        };
        FastPath { path: "/direct/", answer: Arc::new(answer) }
    }

    /// A port with two places, and the channel to connect to it.
    struct Port(mpsc::Sender<Stream>, Tasks);

    impl Port {
        fn open() -> Self {
            Self::open_to(false)
        }

        fn open_to(demand_certificates: bool) -> Self {
            let (sender, streams) = mpsc::channel(8);
            let slow = get(async || {
                sleep(10 * IDLE_TIMEOUT).await;
                "slow"
            });
            let router = Router::new()
                .route("/", get(async || "fine"))
                .route("/slow", slow)
                .route("/long", get(async || "x".repeat(100_000)))
                .route("/post", post(async |body: Bytes| body))
                .route("/livez", get(async || "alive"))
                .route("/direct/{name}", get(async || "routed"));
            let pages = Pages { router, fast_path: Some(fast_path()), demand_certificates };
            let tasks = Tasks::new();
            let listener = Box::new(Fake(Mutex::new(streams)));
            tasks.spawn(serve(listener, pages, 2, tasks.clone()));
            Self(sender, tasks)
        }

        async fn connect(&self, says: &str) -> DuplexStream {
            self.connect_as(says, None).await
        }

        async fn connect_as(&self, says: &str, proven: Option<Arc<Proven>>) -> DuplexStream {
            let (mut near, far) = tokio::io::duplex(1_000);
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
            let ends = Ends { proven, ..Ends::plain(address, address) };
            self.0.send(Stream::other(far, ends)).await.unwrap();
            near.write_all(says.as_bytes()).await.unwrap();
            near
        }
    }

    fn request(line: &str) -> String {
        format!("{line} HTTP/1.1\r\nhost: a\r\n")
    }

    /// Returns what arrives until the connection is closed; `None` if it is open after `limit`.
    async fn rest(stream: &mut DuplexStream, limit: Duration) -> Option<String> {
        let mut text = String::new();
        let ended = timeout(limit, stream.read_to_string(&mut text)).await;
        ended.ok().map(|read| read.map(|_| text).unwrap_or_default())
    }

    #[tokio::test(start_paused = true)]
    async fn who_says_nothing_or_half_of_it_is_closed() {
        let port = Port::open();
        let half = format!("{}content-length: 9\r\n\r\nhalf", request("POST /post"));
        let idle = format!("{}\r\n", request("GET /"));
        for says in ["", "GET / HT", &half, &idle] {
            let mut stream = port.connect(says).await;
            let answered = rest(&mut stream, 2 * IDLE_TIMEOUT).await;
            let answered = answered.unwrap_or_else(|| panic!("open after {says:?}"));
            assert_eq!(answered.ends_with("fine"), says == idle, "{says:?}: {answered}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_for_an_answer_is_not_and_who_does_not_take_one_is() {
        let port = Port::open();
        let mut waits = port.connect(&format!("{}\r\n", request("GET /slow"))).await;
        assert!(rest(&mut waits, 20 * IDLE_TIMEOUT).await.unwrap().ends_with("slow"));
        let mut stalls = port.connect(&format!("{}\r\n", request("GET /long"))).await;
        sleep(2 * IDLE_TIMEOUT).await;
        let taken = rest(&mut stalls, IDLE_TIMEOUT).await.unwrap();
        assert!(taken.len() < 2_000, "{} bytes", taken.len());
    }

    #[tokio::test(start_paused = true)]
    async fn who_has_no_request_makes_room_and_who_waits_for_an_answer_does_not() {
        let port = Port::open();
        let asks = format!("{}connection: close\r\n\r\n", request("GET /"));
        let second = Duration::from_secs(1);
        let idle = format!("{}\r\n", request("GET /"));
        let _idle = (port.connect("").await, port.connect(&idle).await);
        sleep(second).await;
        assert!(rest(&mut port.connect(&asks).await, second).await.unwrap().ends_with("fine"));
        let slow = format!("{}\r\n", request("GET /slow"));
        let (mut one, two) = (port.connect(&slow).await, port.connect(&slow).await);
        sleep(second).await;
        assert_eq!(rest(&mut port.connect(&asks).await, second).await.unwrap(), "");
        drop(two);
        sleep(second).await;
        assert!(rest(&mut port.connect(&asks).await, second).await.unwrap().ends_with("fine"));
        assert!(rest(&mut one, 20 * IDLE_TIMEOUT).await.unwrap().ends_with("slow"));
        port.1.stop(second).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn only_health_and_metrics_are_shown_without_a_certificate_if_one_is_demanded() {
        let port = Port::open_to(true);
        let user =
            Proven { user: "anna".into(), is_node: false, not_after_s: 1, serial: "1".into() };
        let user = Some(Arc::new(user));
        for (path, anonymous) in [("/livez", 200), ("/", 403), ("/direct/a", 403)] {
            let asks = format!("{}connection: close\r\n\r\n", request(&format!("GET {path}")));
            for (proven, status) in [(None, anonymous), (user.clone(), 200)] {
                let told = rest(&mut port.connect_as(&asks, proven).await, IDLE_TIMEOUT).await;
                let told = told.unwrap();
                assert!(told.starts_with(&format!("HTTP/1.1 {status} ")), "{path}: {told}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn direct_requests_take_no_route_and_a_panic_ends_only_one_of_them() {
        let port = Port::open();
        let [broken, fine, head] = ["GET /direct/broken", "GET /direct/a", "HEAD /direct/a"];
        let ends = "connection: close\r\n\r\n";
        let both = format!("{}\r\n{}{ends}", request(broken), request(fine));
        let told = rest(&mut port.connect(&both).await, IDLE_TIMEOUT).await.unwrap();
        assert!(told.starts_with("HTTP/1.1 500 ") && told.contains("\r\n\r\nrequest "), "{told}");
        assert!(told.contains("HTTP/1.1 200 OK") && told.ends_with("straight"), "{told}");
        let head = format!("{}{ends}", request(head));
        let told = rest(&mut port.connect(&head).await, IDLE_TIMEOUT).await.unwrap();
        assert!(told.contains("content-length: 6\r\n") && told.ends_with("\r\n\r\n"), "{told}");
    }
}
