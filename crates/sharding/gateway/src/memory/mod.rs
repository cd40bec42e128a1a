//! The places at which a response waits for memory ([`RequestMemory`]).
//!
//! * The size of a read is known only afterwards. If its keyspace or its connection is over its
//!   share then, the result is dropped, and the request waits and reads again.
//! * A write that may return values cannot be repeated, so it waits before it is executed.
//! * A response that takes several reads reserves its working memory before it reads anything, and
//!   later releases the rest. So it never waits for memory while it holds some. Beyond that, it may
//!   take spare memory, for which it never waits.
//!
//! A response to another node reserves nothing, so no node waits for the memory of another. The
//! connection between them is the bound: responses are produced only as fast as they are sent.

mod batch;

use std::sync::Arc;

use holdfast_runtime::account::{Charge, RequestMemory, SMALL_RESPONSE_BYTES_MAX};
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{BoxFuture, Deadline};

use crate::auth::Identity;
use crate::errors::ApiError;

pub(crate) use batch::{ResponseBudget, too_large};

/// The reservation of a response that is sent in parts. It is attached to the HTTP response as an
/// extension, and so is held until the response has been sent.
#[derive(Clone, Debug)]
pub struct HeldReservation {
    _charge: Arc<Charge>,
}

impl HeldReservation {
    /// Keeps at most `bytes` of `charge`, and releases the rest.
    pub fn of(mut charge: Charge, bytes: usize) -> Self {
        charge.resize(bytes.min(charge.bytes()));
        charge.into()
    }
}

impl From<Charge> for HeldReservation {
    fn from(charge: Charge) -> Self {
        Self { _charge: Arc::new(charge) }
    }
}

/// Holds memory for a result of `bytes` until its response has been written. Returns false if the
/// calling request is over its share; it must then drop the result.
pub fn try_hold_response(bytes: usize) -> bool {
    bytes <= SMALL_RESPONSE_BYTES_MAX
        || RequestMemory::current().is_none_or(|request| request.try_hold(bytes))
}

/// Decides whether a read may return its result. A request reads at most twice.
pub(crate) struct ReadGate {
    /// The cluster's own work does not wait for clients.
    is_system: bool,
    deadline: Deadline,
    has_reserved: bool,
}

impl ReadGate {
    pub(crate) fn new(caller: &Identity, deadline: Deadline) -> Self {
        Self { is_system: caller.is_system(), deadline, has_reserved: false }
    }

    /// Holds memory for a result of `bytes`. If it returns false, the caller drops the result, and
    /// [waits](Self::wait).
    pub(crate) fn admits(&self, bytes: usize) -> bool {
        if self.has_reserved {
            RequestMemory::current().inspect(|request| request.hold(bytes));
            return true;
        }
        self.is_system || try_hold_response(bytes)
    }

    /// Returns the size budget of a batch read, which holds memory as the response grows.
    pub(crate) fn batch_budget(&self) -> ResponseBudget {
        let is_exempt = self.has_reserved || self.is_system;
        ResponseBudget::within(RequestMemory::current().filter(|_| !is_exempt))
    }

    /// Waits for the memory of a result of `bytes`. The future is boxed to keep the caller's small.
    pub(crate) fn wait(&mut self, bytes: usize) -> BoxFuture<'static, Result<(), ApiError>> {
        self.has_reserved = true;
        let (request, deadline) = (RequestMemory::current(), self.deadline);
        Box::pin(async move {
            let Some(request) = request else { return Ok(()) };
            within(deadline, request.reserve(bytes)).await
        })
    }
}

/// Waits for the memory of the response to a write that may return values.
pub(crate) async fn reserve_write_response(
    caller: &Identity,
    deadline: Deadline,
) -> Result<(), ApiError> {
    let request = RequestMemory::current().filter(|_| !caller.is_system());
    match request.and_then(RequestMemory::reserve_estimate) {
        Some(reserving) => Box::pin(within(deadline, reserving)).await,
        None => Ok(()),
    }
}

/// Waits for `reserving` until `deadline`.
pub(crate) async fn within<T>(
    deadline: Deadline,
    reserving: impl Future<Output = T>,
) -> Result<T, ApiError> {
    // Attributes the time from here on to a stage in the log of slow requests.
    let _wait = stages::wait(Stage::Admission);
    let text = "earlier responses have not been read yet and use up the memory for responses";
    deadline.limit(reserving).await.map_err(|_| ApiError::Deadline(text.into()))
}
