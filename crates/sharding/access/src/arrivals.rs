//! The memory budget for requests that are still being received.
//!
//! A partly received message stays in memory until it is complete and decoded, however slow its
//! sender is. So its bytes are reserved from a node-wide budget as they arrive, and a message is
//! rejected if the budget is used up. The announced length is not reserved, because a client that
//! sends nothing must not keep others out. Slow messages are aborted only when the budget runs low.
//!
//! One tenant (an etcd keyspace with its own CA) gets at most half of the budget.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use holdfast_env::lock::Mutex;
use holdfast_model::limits::{REQUEST_BYTES_MAX, REQUEST_DEADLINE_MAX};
use holdfast_runtime::Deadline;
use holdfast_runtime::net::ConnectionInfo;
use http_body::Body;

use crate::errors::ApiError;
use crate::limits::at_most;

/// Messages up to this length are not counted: HTTP/2 flow control bounds them.
const UNCOUNTED_BYTES_MAX: usize = 16 * 1024;
/// The retry delay for a request that was rejected because the budget was used up.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The budget of a node, and the tenant's share that this handle draws on, if any. Clones share the
/// budget.
#[derive(Clone, Debug)]
pub struct ReceiveBudget(Arc<Budget>, Option<TenantShare>);

/// The ID of a tenant, and whether the connection has its certificate. The two kinds of connection
/// have separate shares, since anyone can connect to a tenant's server name.
type TenantShare = (u64, bool);

#[derive(Debug)]
struct Budget {
    bytes_max: usize,
    bytes: AtomicUsize,
    /// The bytes of the tenants that hold any. A lock, since requests arrive on all threads.
    shares: Mutex<BTreeMap<TenantShare, usize>>,
}

impl ReceiveBudget {
    /// A budget of `bytes_max`.
    pub fn new(bytes_max: usize) -> Self {
        Self(
            Arc::new(Budget { bytes_max, bytes: AtomicUsize::new(0), shares: Mutex::default() }),
            None,
        )
    }

    /// Returns the part of the budget that a connection may use.
    #[must_use]
    pub fn of(&self, connection: Option<&ConnectionInfo>) -> Self {
        let tenancy = connection.and_then(|connection| connection.tenancy.as_deref());
        Self(self.0.clone(), tenancy.map(|tenancy| (tenancy.id, tenancy.is_certified)).or(self.1))
    }

    /// Returns an empty reservation for a message of `bytes`.
    pub fn begin(&self, bytes: usize) -> ReceiveReservation {
        let budget = (bytes > UNCOUNTED_BYTES_MAX).then(|| self.clone());
        ReceiveReservation { budget, bytes: 0 }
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
        let of_tenant = self.1.and_then(|share| self.0.shares.lock().get(&share).copied());
        self.0.bytes.load(Ordering::Relaxed) > self.0.bytes_max / 2
            || of_tenant.is_some_and(|bytes| bytes > self.0.bytes_max / 4)
    }
}

/// A message that is being received. Its reservation is released when this is dropped.
#[derive(Debug)]
pub struct ReceiveReservation {
    /// `None` for a message that is not counted.
    budget: Option<ReceiveBudget>,
    bytes: usize,
}

impl ReceiveReservation {
    /// Whether the message is counted.
    pub fn is_counted(&self) -> bool {
        self.budget.is_some()
    }

    /// Counts `bytes` more that have arrived.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`].
    pub fn add(&mut self, bytes: usize) -> Result<(), ApiError> {
        let Some(ReceiveBudget(budget, share)) = &self.budget else { return Ok(()) };
        let mut shares = share.map(|share| (budget.shares.lock(), share));
        let of_tenant = shares.as_mut().map(|(all, share)| all.entry(*share).or_default());
        if let Some(taken) = &of_tenant
            && taken.saturating_add(bytes) > (budget.bytes_max / 2).max(REQUEST_BYTES_MAX)
        {
            let what = format!("the node is already receiving {taken} bytes from this tenant");
            return Err(ApiError::Overloaded { what, retry_after: RETRY_AFTER });
        }
        let fits = |taken: usize| taken.checked_add(bytes).filter(|sum| *sum <= budget.bytes_max);
        match budget.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fits) {
            Ok(_) => {
                self.bytes += bytes;
                if let Some(taken) = of_tenant {
                    *taken += bytes;
                }
                Ok(())
            }
            Err(taken) => Err(ApiError::Overloaded {
                what: format!("the node is already receiving {taken} bytes of requests"),
                retry_after: RETRY_AFTER,
            }),
        }
    }
}

impl Drop for ReceiveReservation {
    fn drop(&mut self) {
        if let Some(ReceiveBudget(budget, share)) = &self.budget {
            if let Some(share) = *share {
                let mut all = budget.shares.lock();
                let left = all.remove(&share).unwrap_or_default() - self.bytes;
                all.extend((left > 0).then_some((share, left)));
            }
            let taken = budget.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
            assert!((self.bytes..=budget.bytes_max).contains(&taken), "the budget is kept");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::task::{Context, Poll, ready};

    use holdfast_runtime::{BoxFuture, sleep};
    use http_body::{Frame, SizeHint};

    use super::*;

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
        let arrivals = ReceiveBudget::new(1 << 20);
        let long = arrivals.read(Endless::new(), 50).await;
        assert_eq!(long.err(), Some(ApiError::too_large("request size in bytes", 50, 60)));
        let late = arrivals.read(Endless::new(), 1 << 20).await;
        assert!(matches!(late, Err(ApiError::Deadline(_))), "{late:?}");
        assert_eq!(arrivals.0.bytes.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn a_request_that_announces_too_much_is_refused_unread() {
        let refused = ReceiveBudget::new(100).read(Unread(51), 50).await;
        assert_eq!(refused.err(), Some(ApiError::too_large("request size in bytes", 50, 51)));
    }

    #[test]
    fn a_message_is_refused_while_what_has_come_of_others_takes_the_budget() {
        let arrivals = ReceiveBudget::new(100_000);
        let (mut first, mut second) = (arrivals.begin(90_000), arrivals.begin(90_000));
        assert_eq!((first.add(60_000), second.add(40_000)), (Ok(()), Ok(())));
        assert!(matches!(second.add(1), Err(ApiError::Overloaded { .. })));
        assert!(arrivals.is_scarce());
        let mut small = arrivals.begin(UNCOUNTED_BYTES_MAX);
        assert_eq!(small.add(UNCOUNTED_BYTES_MAX), Ok(()));
        drop((first, small));
        assert!(!arrivals.is_scarce());
        assert_eq!(second.add(50_000), Ok(()));
        drop(second);
        assert_eq!(arrivals.0.bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn the_share_of_a_tenant_fits_the_largest_request() {
        let share = ReceiveBudget(ReceiveBudget::new(REQUEST_BYTES_MAX + 1).0, Some((1, true)));
        let mut arrival = share.begin(REQUEST_BYTES_MAX);
        assert!(arrival.add(REQUEST_BYTES_MAX).is_ok() && arrival.add(1).is_err());
        drop(arrival);
        assert!(share.0.shares.lock().is_empty());
    }
}
