//! Detects dead connections between nodes. A connection is closed when no byte arrives for a while,
//! and never because it is slow.
//!
//! An idle end sends a ping, so something arrives on every connection that works. The response to
//! that ping is not required, because the ping may wait behind megabytes on a slow link. Any byte
//! counts, such as the data itself or an update of the flow control window.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use holdfast_runtime::net::{Net, Stream};
use holdfast_runtime::{Alarm, BoxFuture, timeout};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::Status;
use tonic::codegen::Service;
use tonic::transport::Uri;

/// Time without incoming data after which a ping is sent.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(5);
/// Time without an incoming byte after which a connection is closed.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(8);
/// Time limit for the response to a ping. Hyper requires one, but [`IdleTimeoutStream`] does this
/// job.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// Longest wait for a peer to process one request, such as a handshake, while its connection works.
/// A request needs only a few syncs, so a longer wait means that the peer's disk hangs.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The error for a peer that sends nothing, or does not finish a request.
const NOT_RESPONDING: &str = "the node is not responding";

/// A connection that fails once nothing has arrived for [`IDLE_TIMEOUT`]. One task must drive both
/// directions.
pub(super) struct IdleTimeoutStream {
    stream: Stream,
    /// The idle timeout that applies now.
    limit: Duration,
    /// A resettable timer that fires after `limit` without activity.
    alarm: Alarm,
    /// The operation that waits for the other end to take bytes.
    blocked: Option<WriteOperation>,
}

/// An operation on the outgoing direction. A write may succeed while a flush waits, since it may
/// only fill a buffer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteOperation {
    Write,
    Flush,
}

impl IdleTimeoutStream {
    /// Monitors `stream`, whose first byte has to arrive within `first_byte_max`.
    pub(super) fn new(stream: Stream, first_byte_max: Duration) -> Self {
        Self { stream, limit: first_byte_max, alarm: Alarm::default(), blocked: None }
    }

    fn poll_timeout<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        let limit = self.limit;
        self.alarm.poll(context, || limit).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Monitors the result of an `output`, since HTTP/2 may read nothing while it waits for one. If
    /// a blocked output continues, the other end has consumed bytes and is alive.
    fn written<T>(
        &mut self,
        context: &mut Context<'_>,
        output: WriteOperation,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_pending() {
            self.blocked = Some(output);
            return self.poll_timeout(context);
        }
        if self.blocked.take_if(|blocked| *blocked == output).is_some() {
            self.alarm.cancel();
            // The next read sets the alarm again.
            context.waker().wake_by_ref();
        }
        written
    }
}

impl AsyncRead for IdleTimeoutStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if read.is_pending() {
            return self.poll_timeout(context);
        }
        self.alarm.cancel();
        self.limit = IDLE_TIMEOUT;
        read
    }
}

impl AsyncWrite for IdleTimeoutStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.written(context, WriteOperation::Write, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.written(context, WriteOperation::Flush, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.stream).poll_shutdown(context);
        self.written(context, WriteOperation::Flush, closed)
    }
}

/// Opens the [`IdleTimeoutStream`] connections of a channel.
#[derive(Clone)]
pub(super) struct Connector {
    pub(super) net: Arc<dyn Net>,
    pub(super) address: Arc<str>,
    pub(super) connect_max: Duration,
    pub(super) first_byte_max: Duration,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<IdleTimeoutStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Self { net, address, connect_max, first_byte_max } = self.clone();
        Box::pin(async move {
            let connected = timeout(connect_max, net.connect(&address)).await;
            let stream = connected.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
            Ok(TokioIo::new(IdleTimeoutStream::new(stream, first_byte_max)))
        })
    }
}

/// Waits for one response of a peer, at most for [`RESPONSE_TIMEOUT`].
pub(super) async fn limit_response<T>(
    work: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    timeout(RESPONSE_TIMEOUT, work).await.unwrap_or_else(|_| Err(NOT_RESPONDING.into()))
}

/// Returns why a request has failed.
pub(super) fn error_message(status: &Status) -> String {
    let mut causes = std::iter::successors(status.source(), |&error| error.source());
    let is_timeout = |error: &(dyn Error + 'static)| {
        error.downcast_ref::<io::Error>().is_some_and(|io| io.kind() == io::ErrorKind::TimedOut)
    };
    if causes.any(is_timeout) { NOT_RESPONDING.into() } else { status.message().to_owned() }
}
