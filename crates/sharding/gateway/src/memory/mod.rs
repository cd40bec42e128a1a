//! The places at which a response waits for memory ([`RequestMemory`]).
//!
//! * The size of a read is known only afterwards. If its keyspace or its connection is over its
//!   share then, the result is dropped, and the request waits and reads again.
//! * A write that may return values cannot be repeated, so it waits before it is executed. If its
//!   result is larger than expected and the pool is nearly full, the request fails.
//! * A stream of pages waits only for its first page. If a later one is larger and the pool is
//!   nearly full, the stream fails.
//! * A response that takes several reads reserves its working memory before it reads anything, and
//!   later releases the rest. So it never waits for memory while it holds some. Beyond that, it may
//!   take spare memory, for which it never waits.
//!
//! A response to another node reserves nothing, so no node waits for the memory of another. The
//! connection between them is the bound: reads are polled only as fast as their responses are sent,
//! and only a few of each keyspace read the disk meanwhile.

mod batch;

use std::sync::Arc;
use std::time::Duration;

use holdfast_kv::Outcome;
use holdfast_runtime::account::{Charge, RequestMemory, SMALL_RESPONSE_BYTES_MAX};
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{BoxFuture, Deadline};

use crate::auth::Identity;
use crate::charges::bytes_of_outcome;
use crate::errors::ApiError;

pub(crate) use batch::{ResponseBudget, too_large};

/// The reason for which a request waits for memory, or fails for lack of it.
const USED_UP: &str =
    "earlier responses have not been read yet and use up the memory for responses";
/// The time after which a client should repeat a request whose result was dropped.
const RETRY_AFTER: Duration = Duration::from_millis(100);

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

/// Decides whether a read may return its result. A request reads at most twice, except for a
/// batch.
#[derive(Debug)]
pub struct ReadGate {
    /// The cluster's own work does not wait for clients.
    is_system: bool,
    deadline: Deadline,
    has_reserved: bool,
}

impl ReadGate {
    /// Returns the gate of a read that may wait until `deadline`.
    pub fn new(caller: &Identity, deadline: Deadline) -> Self {
        Self { is_system: caller.is_system(), deadline, has_reserved: false }
    }

    /// Holds memory for a result of `bytes`. If it returns false, the caller drops the result, and
    /// [waits](Self::wait).
    pub fn admits(&self, bytes: usize) -> bool {
        if self.has_reserved {
            RequestMemory::current().inspect(|request| request.hold(bytes));
            return true;
        }
        self.is_system || try_hold_response(bytes)
    }

    /// Like [`Self::admits`], for the first page of a stream whose pages will have `bytes`. The
    /// stream keeps that memory, and releases the rest of its reservation.
    pub fn admits_first_page(&self, bytes: usize) -> bool {
        let is_admitted = self.admits(bytes);
        if is_admitted && !self.is_system {
            RequestMemory::current().inspect(|request| request.hold(bytes));
        }
        is_admitted
    }

    /// Holds memory for a later page of `bytes`. It does not wait, since the memory may belong to
    /// streams that the client will read only after this one.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`] if the pool is nearly full; the stream must end.
    pub fn hold_later_page(&self, bytes: usize) -> Result<(), ApiError> {
        if self.is_system || try_exceed(bytes) { Ok(()) } else { Err(overloaded()) }
    }

    /// Returns the size budget of a batch read, which holds memory as the response grows.
    pub(crate) fn batch_budget(&self) -> ResponseBudget {
        ResponseBudget::within(RequestMemory::current().filter(|_| !self.is_system))
    }

    /// Waits for the memory of a result of `bytes`. The future is boxed to keep the caller's small.
    pub fn wait(&mut self, bytes: usize) -> BoxFuture<'static, Result<(), ApiError>> {
        self.has_reserved = true;
        let (request, deadline) = (RequestMemory::current(), self.deadline);
        Box::pin(async move {
            let Some(request) = request else { return Ok(()) };
            within(deadline, request.reserve(bytes)).await
        })
    }
}

/// Waits for the probable memory of a scan, or of the response to a write that may return values.
pub(crate) async fn reserve_estimate(
    caller: &Identity,
    deadline: Deadline,
) -> Result<(), ApiError> {
    let request = RequestMemory::current().filter(|_| !caller.is_system());
    match request.and_then(RequestMemory::reserve_estimate) {
        Some(reserving) => Box::pin(within(deadline, reserving)).await,
        None => Ok(()),
    }
}

/// Holds memory for the values that writes have returned. `None` stands for a write that failed.
///
/// # Errors
/// The pool is nearly full, and the caller must drop the outcomes: [`ApiError::Overloaded`] if
/// nothing has changed, and otherwise [`ApiError::OutcomeUnknown`].
pub(crate) fn hold_outcomes<'a>(
    caller: &Identity,
    mut outcomes: impl Iterator<Item = Option<&'a Outcome>> + Clone,
) -> Result<(), ApiError> {
    if caller.is_system() || try_exceed(outcomes.clone().flatten().map(bytes_of_outcome).sum()) {
        return Ok(());
    }
    let is_unchanged = |outcome: Option<&Outcome>| match outcome {
        Some(Outcome::ConditionFailed { .. }) => true,
        Some(Outcome::Txn(txn)) => !txn.changed,
        Some(Outcome::Etcd(txn)) => !txn.changed,
        _ => false,
    };
    if outcomes.all(is_unchanged) {
        return Err(overloaded());
    }
    let reason = format!("the result of the write was dropped, because {USED_UP}");
    Err(ApiError::OutcomeUnknown { reason, deadline: false })
}

fn try_exceed(bytes: usize) -> bool {
    bytes <= SMALL_RESPONSE_BYTES_MAX
        || RequestMemory::current().is_none_or(|request| request.try_exceed(bytes))
}

fn overloaded() -> ApiError {
    ApiError::Overloaded { what: USED_UP.into(), retry_after: RETRY_AFTER }
}

/// Waits for `reserving` until `deadline`.
pub(crate) async fn within<T>(
    deadline: Deadline,
    reserving: impl Future<Output = T>,
) -> Result<T, ApiError> {
    // Attributes the time from here on to a stage in the log of slow requests.
    let _wait = stages::wait(Stage::Admission);
    deadline.limit(reserving).await.map_err(|_| ApiError::Deadline(USED_UP.into()))
}
