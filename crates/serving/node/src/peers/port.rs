//! Accepts the HTTP/2 connections of the peer port.
//!
//! Each request carries its connection's [`Affinity`], with which the handler moves the connection
//! to the thread that runs the replicas it serves. Each such thread is a *reactor*, with its own
//! async runtime. The *peer port* is the one on which nodes talk to each other.

use std::pin::pin;

use futures_util::{FutureExt, StreamExt};
use holdfast_model::limits::PEER_MESSAGE_BYTES_MAX;
use holdfast_runtime::net::{self, Listener, Stream};
use holdfast_runtime::{Affinity, Assignment, Reactors};
use holdfast_wire::peer::v1::peer_server::PeerServer;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tonic::codegen::Service;

use super::service::PeerService;
use super::timeouts::{IdleTimeoutStream, PING_INTERVAL, PING_TIMEOUT};
use super::transport::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES, STREAMS_MAX};

/// Moves a connection with forwarded commands away from the reactor of their ranges while that is
/// overloaded. Another reactor then decrypts, decodes and admits them, as it does for clients.
pub(super) struct Shedding {
    affinity: Affinity,
    /// The reactor of the ranges.
    home: usize,
    /// Set while the connection is on another reactor.
    away: Option<Assignment>,
}

impl Shedding {
    pub(super) fn new(affinity: Affinity, home: usize) -> Self {
        Self { affinity, home, away: None }
    }

    /// Moves the connection if the overload has begun or ended.
    pub(super) fn update(&mut self, reactors: &Reactors) {
        let is_overloaded = reactors.is_overloaded(self.home);
        if is_overloaded != self.away.is_some() {
            self.away = is_overloaded.then(|| reactors.assign());
            let reactor = self.away.as_ref().map_or(self.home, Assignment::reactor);
            self.affinity.move_to(reactors.handle(reactor));
        }
    }
}

/// Runs the requests of a connection on its reactor.
#[derive(Clone)]
struct Executor(Affinity);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, request: F) {
        self.0.spawn(Box::pin(request));
    }
}

/// Serves the connections of `listener`; never returns.
pub(super) async fn accept(listener: Box<dyn Listener>, service: PeerService) {
    let server = PeerServer::new(service)
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
    let mut incoming = pin!(net::incoming(listener));
    while let Some(Ok(stream)) = incoming.next().await {
        serve(stream, server.clone());
    }
}

fn serve(stream: Stream, server: PeerServer<PeerService>) {
    let affinity = Affinity::default();
    let extension = affinity.clone();
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(extension.clone());
        server.clone().call(request)
    });
    // `following` moves the socket to the chosen reactor. The connection fails if its first byte
    // takes longer than `OPENING_MAX`, or if nothing arrives for some seconds later on.
    let stream = IdleTimeoutStream::new(stream.following(affinity.clone()), net::OPENING_MAX);
    let connection = http2::Builder::new(Executor(affinity.clone()))
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        // The peer may cancel all of its requests at once.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_local_error_reset_streams(None)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service);
    // The node that opened a connection reports its failure.
    affinity.spawn(Box::pin(connection.map(drop)));
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_runtime::{sleep, spawn, spawn_on, timeout, yield_now};
    use tokio::sync::oneshot;

    use super::*;

    /// Waits until the tasks of the connection run on a thread whose name `is_expected` accepts.
    async fn await_thread(
        shedding: &mut Shedding,
        reactors: &Reactors,
        is_expected: impl Fn(&str) -> bool,
    ) {
        let moved = async {
            loop {
                shedding.update(reactors);
                let (sender, thread) = oneshot::channel();
                let report = async { drop(sender.send(std::thread::current())) };
                shedding.affinity.spawn(Box::pin(report));
                if is_expected(thread.await.unwrap().name().unwrap()) {
                    return;
                }
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(Duration::from_secs(60), moved).await.unwrap();
    }

    #[tokio::test]
    async fn forwarded_commands_leave_an_overloaded_reactor_and_return_afterwards() {
        let reactors = Reactors::start("test", 4).unwrap();
        spawn(reactors.clone().monitor_load());
        let mut shedding = Shedding::new(Affinity::default(), 2);
        shedding.affinity.move_to(reactors.handle(2));
        await_thread(&mut shedding, &reactors, |name| name == "test-2").await;
        let load = spawn_on(reactors.handle(2), async {
            loop {
                std::hint::black_box((0..1_000_000_u64).map(std::hint::black_box).max());
                yield_now().await;
            }
        });
        await_thread(&mut shedding, &reactors, |name| name != "test-2").await;
        load.abort();
        await_thread(&mut shedding, &reactors, |name| name == "test-2").await;
    }
}
