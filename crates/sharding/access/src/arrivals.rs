//! The memory budget for requests that are still being received.
//!
//! A partly received message stays in memory until it is complete and decoded, however slow its
//! sender is. So its bytes are reserved from a node-wide budget as they arrive, and a message is
//! rejected if the budget is used up. The announced length is not reserved, because a client that
//! sends nothing must not keep others out. Slow messages are aborted only when the budget runs low.
//!
//! The budget is the pool [`MemoryPool::Requests`]. A message is charged to the keyspace of its
//! connection, since its own is not known before it has been decoded.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use holdfast_model::limits::REQUEST_DEADLINE_MAX;
use holdfast_runtime::Deadline;
use holdfast_runtime::account::{Accounts, Charge, MemoryPool, RequestMemory};
use http_body::Body;

use crate::errors::ApiError;
use crate::limits::at_most;

/// Messages up to this length are not counted, so a full budget does not stop them.
const UNCOUNTED_BYTES_MAX: usize = 16 * 1024;
/// The retry delay for a request that was rejected because the budget was used up.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The budget of a node. Clones share it.
#[derive(Clone, Debug)]
pub struct ReceiveBudget(Arc<Accounts>);

impl ReceiveBudget {
    /// Creates the budget of the node that has `accounts`.
    pub fn new(accounts: Accounts) -> Self {
        Self(Arc::new(accounts))
    }

    /// Returns an empty reservation for a message of `bytes` of the calling request.
    pub fn begin(&self, bytes: usize) -> ReceiveReservation {
        let is_counted = bytes > UNCOUNTED_BYTES_MAX;
        ReceiveReservation(is_counted.then(|| self.0.charge_of_request(MemoryPool::Requests)))
    }

    /// Reads a plain HTTP body of at most `bytes_max`. One that announces more is rejected unread.
    /// Its reservation is released when the [`ReceiveReservation`] is dropped.
    ///
    /// # Errors
    /// [`ApiError::TooLarge`], [`ApiError::Overloaded`]; [`ApiError::Deadline`] if it takes longer
    /// to arrive than a request may take; [`ApiError::Malformed`] if it breaks off.
    pub async fn read<B>(
        &self,
        mut body: B,
        bytes_max: usize,
    ) -> Result<(Bytes, ReceiveReservation), ApiError>
    where
        B: Body<Data = Bytes> + Unpin,
    {
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        at_most("request size in bytes", bytes_max, announced)?;
        let deadline = Deadline::after(REQUEST_DEADLINE_MAX);
        let mut arrival = self.begin(bytes_max);
        let mut read = BytesMut::new();
        loop {
            let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context));
            let late = |_| ApiError::Deadline("the request took too long to arrive".into());
            match deadline.limit(frame).await.map_err(late)? {
                Some(Ok(frame)) => {
                    let data = frame.into_data().unwrap_or_default();
                    at_most("request size in bytes", bytes_max, read.len() + data.len())?;
                    arrival.add(data.len())?;
                    // Doubling the buffer up to the end would copy most of the body again.
                    if read.len() + data.len() >= announced / 8 {
                        read.reserve(announced.saturating_sub(read.len()));
                    }
                    read.extend_from_slice(&data);
                }
                Some(Err(_)) => {
                    return Err(ApiError::Malformed("the request body is incomplete".into()));
                }
                None => return Ok((read.freeze(), arrival)),
            }
        }
    }

    /// Whether the budget is so low that slow messages must be aborted.
    pub fn is_scarce(&self) -> bool {
        let pool = MemoryPool::Requests;
        self.0.memory_bytes(pool) > self.0.memory_bytes_max(pool) / 2
    }
}

/// A message that is being received. Its reservation is released when this is dropped.
#[derive(Debug)]
pub struct ReceiveReservation(Option<Charge>);

impl ReceiveReservation {
    /// Whether the message is counted.
    pub fn is_counted(&self) -> bool {
        self.0.is_some()
    }

    /// Counts `bytes` more that have arrived.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`].
    pub fn add(&mut self, bytes: usize) -> Result<(), ApiError> {
        let Some(charge) = self.0.as_mut().filter(|_| bytes > 0) else { return Ok(()) };
        charge.try_grow(bytes).map_err(|over| ApiError::Overloaded {
            what: format!(
                "the requests in flight would need {over}; send fewer at a time, or raise \
                 admission.node_bytes_max"
            ),
            retry_after: RETRY_AFTER,
        })
    }

    /// Passes the reservation of a complete message to the calling request, since the decoded
    /// request is as large.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`] if a stream of requests has no memory for its buffer.
    pub fn complete(self) -> Result<(), ApiError> {
        let Some(charge) = self.0 else { return Ok(()) };
        let Some(request) = RequestMemory::current() else { return Ok(()) };
        request.keep_message(charge).map_err(|over| ApiError::Overloaded {
            what: format!(
                "the open streams would need {over}; close streams, send shorter messages, or \
                 raise admission.watch_bytes_max"
            ),
            retry_after: RETRY_AFTER,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::task::{Context, Poll, ready};

    use holdfast_runtime::account::MemoryLimits;
    use holdfast_runtime::{BoxFuture, sleep};
    use http_body::{Frame, SizeHint};

    use super::*;

    fn budget(bytes: usize) -> ReceiveBudget {
        ReceiveBudget::new(Accounts::new(MemoryLimits::uniform(bytes)))
    }

    /// A body that announces its length and must not be read.
    struct Unread(u64);

    impl Body for Unread {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            panic!("it was read")
        }

        fn size_hint(&self) -> SizeHint {
            SizeHint::with_exact(self.0)
        }
    }

    /// A body without an end, of which ten bytes come each second.
    struct Endless(BoxFuture<'static, ()>);

    impl Endless {
        fn new() -> Self {
            Self(Box::pin(sleep(Duration::from_secs(1))))
        }
    }

    impl Body for Endless {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            ready!(self.0.as_mut().poll(context));
            *self = Self::new();
            Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"0123456789")))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_without_an_end_is_refused_once_it_is_too_long_or_late() {
        let arrivals = budget(1 << 20);
        let long = arrivals.read(Endless::new(), 50).await;
        assert_eq!(long.err(), Some(ApiError::too_large("request size in bytes", 50, 60)));
        let late = arrivals.read(Endless::new(), 1 << 20).await;
        assert!(matches!(late, Err(ApiError::Deadline(_))), "{late:?}");
        assert_eq!(arrivals.0.memory_bytes(MemoryPool::Requests), 0);
    }

    #[tokio::test]
    async fn a_request_that_announces_too_much_is_refused_unread() {
        let refused = budget(100).read(Unread(51), 50).await;
        assert_eq!(refused.err(), Some(ApiError::too_large("request size in bytes", 50, 51)));
    }

    #[test]
    fn a_message_is_refused_while_what_has_come_of_others_takes_the_budget() {
        let arrivals = budget(130_000);
        let (mut first, mut second) = (arrivals.begin(90_000), arrivals.begin(90_000));
        assert_eq!((first.add(60_000), second.add(40_000)), (Ok(()), Ok(())));
        assert!(matches!(second.add(2_000), Err(ApiError::Overloaded { .. })));
        assert!(arrivals.is_scarce());
        let mut small = arrivals.begin(UNCOUNTED_BYTES_MAX);
        assert_eq!(small.add(UNCOUNTED_BYTES_MAX), Ok(()));
        drop((first, small));
        assert!(!arrivals.is_scarce());
        assert_eq!(second.add(50_000), Ok(()));
        drop(second);
        assert_eq!(arrivals.0.memory_bytes(MemoryPool::Requests), 0);
    }
}
