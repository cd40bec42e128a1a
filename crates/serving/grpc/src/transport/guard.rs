//! Checks gRPC frames before tonic does, so that bad ones get a proper error.
//!
//! tonic reports an over-long message as OUT_OF_RANGE, and a truncated or compressed one as
//! INTERNAL, both without a typed detail. [`Guard`] wraps a service, reads the five bytes before
//! every request message (flag, length) while the body passes through, and fails the body with the
//! right status.
//!
//! Invariants:
//! * No part of an over-long message is buffered.
//! * The received parts of long messages count against the node's memory budget for incoming
//!   requests ([`ReceiveBudget`]). Links may be slow, so a slow message is aborted only when that
//!   budget runs low.
//! * tonic's buffer keeps the size of the longest message, so that counts until the stream ends.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_gateway::api::ApiError;
use holdfast_gateway::limits::at_most;
use holdfast_gateway::{ReceiveBudget, ReceiveReservation};
use holdfast_model::limits::REQUEST_DEADLINE_MAX;
use holdfast_runtime::account::RequestMemory;
use holdfast_runtime::sleep;
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use tonic::Status;
use tonic::codegen::StdError;
use tonic::server::NamedService;
use tower_service::Service;

/// Bytes before a message: a flag and a length.
const PREFIX_BYTES: usize = 5;
/// Time that a long message always has to arrive, even if the budget is low. It equals the longest
/// deadline of a request.
const ARRIVAL_MIN: Duration = REQUEST_DEADLINE_MAX;
/// Pause between two checks of the budget after that.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Converts an error into the status that a protocol uses for it.
pub type ToStatus = fn(&ApiError) -> Status;

/// A service whose request messages have a maximum length.
#[derive(Clone, Debug)]
pub struct Guard<S> {
    service: S,
    message_bytes_max: usize,
    to_status: ToStatus,
    arrivals: ReceiveBudget,
}

impl<S> Guard<S> {
    /// Guards `service`, with the statuses of `holdfast.v1`.
    pub(crate) fn new(service: S, message_bytes_max: usize, arrivals: &ReceiveBudget) -> Self {
        Self::with_statuses(ApiError::status, service, message_bytes_max, arrivals)
    }

    /// Guards `service`, with the statuses of another protocol. The errors to convert are
    /// [`ApiError::TooLarge`], [`ApiError::Malformed`] and [`ApiError::Overloaded`].
    pub fn with_statuses(
        to_status: ToStatus,
        service: S,
        message_bytes_max: usize,
        arrivals: &ReceiveBudget,
    ) -> Self {
        Self { service, message_bytes_max, to_status, arrivals: arrivals.clone() }
    }
}

impl<S: NamedService> NamedService for Guard<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B> Service<Request<B>> for Guard<S>
where
    S: Service<Request<Guarded<B>>, Response = Response<tonic::body::Body>, Error = Infallible>,
{
    type Response = S::Response;
    type Error = Infallible;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> S::Future {
        let frames = FrameReader::new(self.message_bytes_max, self.arrivals.clone());
        let to_status = self.to_status;
        self.service.call(request.map(|body| Guarded {
            body,
            frames,
            to_status,
            late: None,
            ended: false,
        }))
    }
}

/// A request body whose frames are checked while it is read.
#[derive(Debug)]
pub struct Guarded<B> {
    body: B,
    frames: FrameReader,
    to_status: ToStatus,
    /// The timer for the next check whether the incomplete message must be aborted.
    late: Option<Late>,
    ended: bool,
}

/// A timer that implements `Debug`.
struct Late(BoxFuture<'static, ()>);

impl std::fmt::Debug for Late {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Late")
    }
}

impl<B> Guarded<B> {
    /// Returns an error once an incomplete message has taken too long and others need its memory.
    fn poll_late(&mut self, context: &mut Context<'_>) -> Poll<ApiError> {
        if !self.frames.has_partial_message() {
            self.late = None;
            return Poll::Pending;
        }
        let late = self.late.get_or_insert_with(|| Late(Box::pin(sleep(ARRIVAL_MIN))));
        loop {
            ready!(late.0.as_mut().poll(context));
            if self.frames.arrivals.is_scarce() {
                let time = ARRIVAL_MIN.as_secs();
                let text =
                    format!("the request took over {time} s to arrive while others were waiting");
                return Poll::Ready(ApiError::Deadline(text));
            }
            late.0 = Box::pin(sleep(CHECK_INTERVAL));
        }
    }
}

impl<B> Body for Guarded<B>
where
    B: Body<Data = Bytes, Error: Into<StdError>> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let frame = match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Ready(frame) => frame,
            Poll::Pending => {
                let error = ready!(self.poll_late(context));
                self.ended = true;
                return Poll::Ready(Some(Err((self.to_status)(&error))));
            }
        };
        let checked = match frame {
            Some(Ok(frame)) => match frame.data_ref().map_or(Ok(()), |d| self.frames.read(d)) {
                Ok(()) => Some(Ok(frame)),
                Err(error) => Some(Err((self.to_status)(&error))),
            },
            Some(Err(error)) => Some(Err(Status::from_error(error.into()))),
            None => match self.frames.finish() {
                Ok(()) => {
                    RequestMemory::record_arrival();
                    None
                }
                Err(error) => Some(Err((self.to_status)(&error))),
            },
        };
        self.ended = !matches!(checked, Some(Ok(_)));
        if !self.frames.has_partial_message() {
            self.late = None;
        }
        Poll::Ready(checked)
    }

    fn is_end_stream(&self) -> bool {
        self.ended || (self.frames.finish().is_ok() && self.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The position of a body among its prefixes and messages.
#[derive(Debug)]
struct FrameReader {
    limit: usize,
    prefix: [u8; PREFIX_BYTES],
    /// Bytes of the prefix read so far.
    prefix_bytes: usize,
    /// Bytes of the message still to come.
    message_bytes: usize,
    arrivals: ReceiveBudget,
    /// The reservation of the message that is arriving.
    arrival: Option<ReceiveReservation>,
}

impl FrameReader {
    fn new(limit: usize, arrivals: ReceiveBudget) -> Self {
        let prefix = [0; PREFIX_BYTES];
        Self { limit, prefix, prefix_bytes: 0, message_bytes: 0, arrivals, arrival: None }
    }

    fn read(&mut self, mut data: &[u8]) -> Result<(), ApiError> {
        while !data.is_empty() {
            let skip = self.message_bytes.min(data.len());
            self.message_bytes -= skip;
            self.arrival.as_mut().map_or(Ok(()), |arrival| arrival.add(skip))?;
            data = data.get(skip..).unwrap_or_default();
            if self.message_bytes == 0 {
                self.arrival.take().map_or(Ok(()), ReceiveReservation::complete)?;
                data = self.read_prefix(data)?;
            }
        }
        Ok(())
    }

    /// Reads the available part of the next prefix; returns the data after it.
    fn read_prefix<'a>(&mut self, data: &'a [u8]) -> Result<&'a [u8], ApiError> {
        let take = (PREFIX_BYTES - self.prefix_bytes).min(data.len());
        let (head, rest) = data.split_at(take);
        let free = self.prefix.iter_mut().skip(self.prefix_bytes);
        for (to, from) in free.zip(head) {
            *to = *from;
        }
        self.prefix_bytes += take;
        if self.prefix_bytes < PREFIX_BYTES {
            return Ok(rest);
        }
        self.prefix_bytes = 0;
        let [flag, length @ ..] = self.prefix;
        if flag != 0 {
            let text = format!(
                "compressed messages are not supported: the compression flag must be 0, got \
                 {flag}"
            );
            return Err(ApiError::Malformed(text));
        }
        let length = u32::from_be_bytes(length) as usize;
        at_most("request size in bytes", self.limit, length)?;
        self.arrival = Some(self.arrivals.begin(length));
        self.message_bytes = length;
        Ok(rest)
    }

    /// Returns whether a message that counts against the budget has arrived only in part.
    fn has_partial_message(&self) -> bool {
        self.message_bytes > 0 && self.arrival.as_ref().is_some_and(ReceiveReservation::is_counted)
    }

    fn finish(&self) -> Result<(), ApiError> {
        if self.prefix_bytes == 0 && self.message_bytes == 0 {
            return Ok(());
        }
        Err(ApiError::Malformed(format!(
            "message is truncated: {} bytes are missing",
            self.missing()
        )))
    }

    fn missing(&self) -> usize {
        self.message_bytes + (PREFIX_BYTES - self.prefix_bytes) % PREFIX_BYTES
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use holdfast_runtime::account::{Accounts, ConnectionMemory, MemoryLimits, MemoryPool};

    use super::*;

    fn budget(bytes: usize) -> ReceiveBudget {
        ReceiveBudget::new(Accounts::new(MemoryLimits::uniform(bytes)))
    }

    fn reader() -> FrameReader {
        FrameReader::new(10, budget(10))
    }

    fn message(length: u32) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend(length.to_be_bytes());
        bytes.extend(vec![7; length as usize]);
        bytes
    }

    #[test]
    fn messages_of_the_limit_pass_however_the_bytes_are_cut() {
        let bytes = [message(3), message(0), message(10)].concat();
        for cut in 1..=bytes.len() {
            let mut reader = reader();
            for part in bytes.chunks(cut) {
                assert_eq!(reader.read(part), Ok(()), "pieces of {cut}");
            }
            assert_eq!(reader.finish(), Ok(()));
        }
    }

    #[test]
    fn a_longer_message_is_refused_by_its_prefix_alone() {
        let mut reader = reader();
        let prefix = &message(11)[..PREFIX_BYTES];
        assert_eq!(reader.read(prefix), Err(ApiError::too_large("request size in bytes", 10, 11)));
    }

    #[test]
    fn a_body_that_stops_inside_a_message_is_malformed() {
        let bytes = message(4);
        for cut in 1..bytes.len() {
            let mut reader = reader();
            assert_eq!(reader.read(&bytes[..cut]), Ok(()));
            assert!(matches!(reader.finish(), Err(ApiError::Malformed(_))), "cut at {cut}");
        }
    }

    #[test]
    fn a_compressed_message_is_refused() {
        let mut reader = reader();
        assert!(matches!(reader.read(&[1, 0, 0, 0, 0]), Err(ApiError::Malformed(_))));
    }

    /// Parts that arrive over a connection, then nothing.
    struct Comes(Vec<Bytes>);

    impl Body for Comes {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            match self.0.is_empty() {
                true => Poll::Pending,
                false => Poll::Ready(Some(Ok(Frame::data(self.0.remove(0))))),
            }
        }
    }

    fn guarded(parts: Vec<Bytes>, arrivals: &ReceiveBudget) -> Guarded<Comes> {
        let frames = FrameReader::new(1 << 20, arrivals.clone());
        let to_status = ApiError::status;
        Guarded { body: Comes(parts), frames, to_status, late: None, ended: false }
    }

    async fn next(body: &mut Guarded<Comes>) -> Result<Frame<Bytes>, tonic::Code> {
        let frame = std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context));
        frame.await.unwrap().map_err(|status| status.code())
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_held_of_long_messages_has_a_bound_and_an_end() {
        let arrivals = budget(150_000);
        let part = || Bytes::from(message(200_000)).slice(..100_000);
        let mut first = guarded(vec![part()], &arrivals);
        assert!(next(&mut first).await.is_ok());
        let mut second = guarded(vec![part()], &arrivals);
        assert_eq!(next(&mut second).await.err(), Some(tonic::Code::ResourceExhausted));
        assert_eq!(next(&mut first).await.err(), Some(tonic::Code::DeadlineExceeded));
        drop(first);
        let mut third = guarded(vec![part()], &arrivals);
        assert!(next(&mut third).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_message_may_take_its_time_while_there_is_room() {
        let arrivals = budget(1_000_000);
        let part = || Bytes::from(message(600_000)).slice(..300_000);
        let mut slow = guarded(vec![part()], &arrivals);
        assert!(next(&mut slow).await.is_ok());
        let long = ARRIVAL_MIN * 10;
        assert!(holdfast_runtime::timeout(long, next(&mut slow)).await.is_err());
        let mut other = guarded(vec![part()], &arrivals);
        assert!(next(&mut other).await.is_ok());
        assert_eq!(next(&mut slow).await.err(), Some(tonic::Code::DeadlineExceeded));
    }

    #[tokio::test]
    async fn stream_holds_the_size_of_its_longest_message_for_its_keyspace_until_it_ends() {
        let accounts = Accounts::new(MemoryLimits::uniform(1_000_000));
        let messages = [50_000, 100_000, 20_000, 10].map(|bytes| Bytes::from(message(bytes)));
        let mut silent = guarded(messages.into(), &ReceiveBudget::new(accounts.clone()));
        let request = ConnectionMemory::default().begin_request(true).unwrap();
        request.begin_response();
        while let Some(frame) = request.enter(|| next(&mut silent).now_or_never()) {
            frame.unwrap();
        }
        request.enter(|| accounts.enter("a"));
        assert_eq!(accounts.of("a").usage().memory_bytes, 100_000);
        assert_eq!(accounts.memory_bytes(MemoryPool::Requests), 0, "it delays no request");
        drop(request);
        assert_eq!(accounts.memory_bytes(MemoryPool::Watches), 0);
    }
}
