//! Responses that are too large for a single read.
//!
//! etcd limits requests, not responses, and its clients rely on that: Kubernetes lists 10,000
//! objects at a time. A gRPC message begins with its length, so such a response takes two passes
//! over the data at one revision. The first ([`plan`]) produces the [`layout`] of the message: its
//! parts, with their lengths. The second reads each part again when the client is ready for it.
//! Parts for which the node has memory to spare are kept, and read only once. A long response that
//! fits into one read is encoded in parts too, so that it does not block its thread.
//!
//! Example: a client lists 500 MiB. The first pass reads it in pages, and notes the first key, last
//! key and length of each part of 1 MiB. The node sends the total length, and then reads and sends
//! one part at a time.
//!
//! As in etcd, a *range* here is a read of an interval. A transaction first runs as a [`skeleton`],
//! a copy that returns no entries. The passes then read those at the revision at which it ran.
//!
//! The gateway, which routes requests to replicas, has a memory budget for responses. Each large
//! response reserves its memory there.
//!
//! Invariants:
//! * A response waits for memory only while it holds none.
//! * A part that differs from the first pass is not sent, so the message stays incomplete.
//! * Once a request has changed data, its only error is that the outcome is unknown.

mod events;
mod layout;
mod plan;
mod reader;
mod skeleton;
mod sorted;

use futures_util::FutureExt;
use holdfast_gateway::api::{ApiError, Header, HeldReservation, ReadOptions, try_hold_response};
use holdfast_grpc::{LongMessages, Splice};
use holdfast_kv::Entry;
use holdfast_kv::command::{EtcdRange, EtcdTxn};
use holdfast_model::limits::{REQUEST_BYTES_MAX, RESPONSE_MEMORY_BYTES_MAX};
use holdfast_runtime::account::RequestMemory;
use holdfast_wire::etcd::etcdserverpb::RangeResponse;
use tonic::Response;

use crate::call::{RequestContext, RequestError, Service};
use crate::key_value;
use crate::kv::single_range_txn;
pub(crate) use plan::ResponseKind;
use plan::{ExecutedSkeleton, PlanError, Planner, encode_in_parts};
use reader::{Page, PagedScan, PinnedReader, is_in_key_order};

/// Size of the first read of a range that may be large: nearly all that one read may return.
const FIRST_PAGE_BYTES: u64 = REQUEST_BYTES_MAX as u64 - (1 << 20);
/// Highest limit of a range that is expected to fit into one read. A `Page` lacks the total count
/// of keys, which etcd's response needs, so a higher limit costs another read if more keys follow.
const PAGE_KEYS_MAX: i64 = 2_000;
/// Memory that a response reserves for the part that it is reading or sending.
const WORKING_BYTES: usize = 4 << 20;
/// The longest range that is encoded at once, and not in parts.
const WHOLE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of times that a read starts again because its revision was compacted.
const RESTARTS_MAX: usize = 2;

/// A response of type `T`.
pub(crate) enum Reply<T> {
    /// It is in memory.
    InMemory(T),
    /// It is read while it is sent.
    Streamed(LongMessages),
}

impl<T> Reply<T> {
    /// Converts it for tonic. The transport sends a long response instead of `convert(default)`.
    pub(crate) fn into_response<U>(self, convert: impl FnOnce(T) -> U) -> Response<U>
    where
        T: Default,
    {
        match self {
            Self::InMemory(message) => Response::new(convert(message)),
            Self::Streamed(message) => {
                let mut response = Response::new(convert(T::default()));
                // Tells the transport to send `message` as the body.
                Splice::replace(&mut response, message);
                response
            }
        }
    }
}

/// Whether a range asks for many entries, in the order of their keys.
pub(crate) fn may_be_large(range: &EtcdRange) -> bool {
    let is_plain = is_in_key_order(range) && !range.is_filtered();
    let is_page = (1..=PAGE_KEYS_MAX).contains(&range.limit);
    is_plain && !is_page && !range.count_only && !range.range_end.is_empty()
}

impl Service {
    /// Reads a range that [`may_be_large`], so that its first read is not wasted if it is.
    /// Returns `None` if there is no memory for the response at the moment.
    pub(crate) async fn read_without_waiting(
        &self,
        context: &RequestContext,
        range: &EtcdRange,
        read: &ReadOptions,
        response_kind: ResponseKind,
    ) -> Result<Option<Reply<RangeResponse>>, RequestError> {
        let scan = PagedScan::of(range, None);
        let first = single_range_txn(scan.request(FIRST_PAGE_BYTES));
        let (read_at, outcome) = self.run(context, first, Some(read.clone())).await?;
        let first = Page::of(outcome)?;
        let reader = || PinnedReader::new(self, context, read_at, false);
        let header = Some(self.response_builder(context).header(&read_at));
        if scan.ends_with(&first) {
            let mut entries = first.entries;
            let bytes = entries.iter().map(Entry::weight).sum();
            if !try_hold_response(bytes) {
                return Ok(None);
            }
            // Sorts the entries and applies the limit. `more` is whether any were cut off.
            let more = range.arrange(&mut entries);
            let count = if more { reader().count(range).await? } else { entries.len() as i64 };
            let kvs = entries.into_iter().map(key_value).collect();
            let response = RangeResponse { header, kvs, more, count };
            return self
                .range_reply(context, read_at, response, bytes, response_kind)
                .await
                .map(Some);
        }
        let held =
            self.gateway.reserve_response(WORKING_BYTES, context.call.deadline).now_or_never();
        let Some(held) = held.transpose()? else { return Ok(None) };
        let reader = reader();
        let count = reader.count(range).await?;
        let counted = RangeResponse { header, count, ..RangeResponse::default() };
        let layout = Box::pin(Planner::new(&reader).range(range, &counted, Some(first))).await?;
        Ok(Some(Reply::Streamed(response_kind.frame(layout)?.send(reader, held.into()))))
    }

    /// Returns the reply for a range that is in memory, and whose entries have `bytes`.
    pub(crate) async fn range_reply(
        &self,
        context: &RequestContext,
        read_at: Header,
        response: RangeResponse,
        bytes: usize,
        response_kind: ResponseKind,
    ) -> Result<Reply<RangeResponse>, RequestError> {
        let memory = RequestMemory::current().filter(|_| bytes > WHOLE_BYTES_MAX);
        let Some(held) = memory.and_then(|memory| memory.take_held()) else {
            return Ok(Reply::InMemory(response));
        };
        let layout = response_kind.frame(Box::pin(encode_in_parts(response)).await)?;
        Ok(Reply::Streamed(
            layout.send(PinnedReader::new(self, context, read_at, false), held.into()),
        ))
    }

    /// Executes a transaction whose response did not fit into one read, or into the free memory.
    /// `reads` has the read options if it only reads.
    pub(crate) async fn run_large<T>(
        &self,
        context: &RequestContext,
        txn: &EtcdTxn,
        reads: Option<ReadOptions>,
        response_kind: ResponseKind,
    ) -> Result<Reply<T>, RequestError> {
        let skeleton = skeleton::of(txn);
        let mut restarts = 0;
        loop {
            let context =
                if reads.is_some() { self.with_renewed_deadline(context) } else { context.clone() };
            let held = self.gateway.reserve_response(WORKING_BYTES, context.call.deadline).await?;
            let (header, outcome) = self.run(&context, skeleton.clone(), reads.clone()).await?;
            let reader = PinnedReader::new(self, &context, header, outcome.changed);
            let response = self.response_builder(&context).txn(&header, outcome);
            let executed = ExecutedSkeleton { txn, skeleton: &skeleton, response: &response };
            let planned = self.plan(&reader, executed, response_kind, held.into()).await;
            match planned.map_err(|failure| reader.client_error(failure)) {
                Err(failure) if failure.is_compacted() && restarts < RESTARTS_MAX => restarts += 1,
                planned => return planned.map(Reply::Streamed),
            }
        }
    }

    /// Returns the context for a read that starts again. Its first pass may have outlasted the
    /// default deadline, and the transport enforces a deadline that the client has set.
    pub(crate) fn with_renewed_deadline(&self, context: &RequestContext) -> RequestContext {
        let mut context = context.clone();
        if context.call.deadline.has_passed() {
            context.call.deadline = self.default_deadline();
        }
        context
    }

    /// Makes the first pass. If sorting needs more than the spare memory, waits for as much as a
    /// response may have, and makes the pass again.
    async fn plan(
        &self,
        reader: &PinnedReader,
        executed: ExecutedSkeleton<'_>,
        response_kind: ResponseKind,
        held: HeldReservation,
    ) -> Result<LongMessages, RequestError> {
        match Planner::new(reader).response(executed, response_kind).await {
            Err(PlanError::SortMemory { .. }) => drop(held),
            layout => return Ok(layout?.send(reader.clone(), held)),
        }
        let reservation =
            self.gateway.reserve_response(RESPONSE_MEMORY_BYTES_MAX, reader.deadline()).await?;
        let mut planner = Planner::with_sort_memory(reader, reservation.bytes());
        let layout = planner.response(executed, response_kind).await?;
        let held = HeldReservation::of(reservation, planner.sort_bytes() + WORKING_BYTES);
        Ok(layout.send(reader.clone(), held))
    }
}

impl RequestError {
    /// Whether the request was rejected, and changed nothing, because of the size of its response.
    pub(crate) fn is_result_too_large(&self) -> bool {
        matches!(self, Self::Api(error) if error.is_result_too_large())
    }

    /// Whether the revision of a read was compacted, on this node or on the one that served it.
    pub(crate) fn is_compacted(&self) -> bool {
        let code = |error: &ApiError| error.info().code();
        matches!(self, Self::Api(error) if code(error) == holdfast_wire::v1::ErrorCode::Compacted)
    }
}
