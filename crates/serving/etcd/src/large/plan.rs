//! The first pass over an etcd response that is too large to build in memory. It measures the
//! entries and builds the response's [`ResponseLayout`].
//!
//! The transaction has already run as a [skeleton](super::skeleton): with its compares and writes,
//! but without returning entries. The planner walks the steps of the skeleton's response, and reads
//! the entries that each step would have returned. As in etcd, a *range* is a read of an interval.
//!
//! A [`ResponseLayout`] lists the parts of the encoded response with their lengths. The second pass
//! reads and sends them.
//!
//! All large responses of a node share a memory budget. *Spare* memory is what is free in that
//! budget now, and can be taken without waiting.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_gateway::api::ApiError;
use holdfast_kv::command::{EtcdOperation, EtcdRange, EtcdStep, EtcdTxn};
use holdfast_wire::etcd::etcdserverpb::response_op::Response;
use holdfast_wire::etcd::etcdserverpb::{
    DeleteRangeResponse, RangeResponse, ResponseOp, TxnResponse,
};
use holdfast_wire::etcd::mvccpb::KeyValue;
use prost::Message;

use super::layout::{PART_BYTES, PartSource, ResponseLayout, SizeAndHash, split};
use super::reader::{Page, PagedScan, PinnedReader, is_in_key_order, limit_of, successor};
use super::sorted::Sorter;
use crate::call::{RequestError, unexpected};
use crate::key_value;

// Field numbers of etcd's API, each named after its message and its field.
pub(super) const RANGE_KVS: u32 = 2;
const PUT_PREV_KV: u32 = 2;
const DELETE_PREV_KVS: u32 = 3;
const TXN_RESPONSES: u32 = 3;
const STREAM_RANGE: u32 = 1;
const OP_RANGE: u32 = 1;
const OP_PUT: u32 = 2;
const OP_DELETE: u32 = 3;
const OP_TXN: u32 = 4;

/// The message in which the client expects the result of a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseKind {
    /// A `TxnResponse`.
    Txn,
    /// The response of its only step, a range or a deletion.
    Step,
    /// A `RangeStreamResponse` with the response of its only step.
    Stream,
}

/// A transaction whose skeleton has been executed.
#[derive(Clone, Copy)]
pub(super) struct ExecutedSkeleton<'a> {
    pub txn: &'a EtcdTxn,
    pub skeleton: &'a EtcdTxn,
    pub response: &'a TxnResponse,
}

/// The reason why a pass has stopped.
pub(super) enum PlanError {
    /// Sorting needs more than `bytes_max`.
    SortMemory {
        bytes_max: usize,
    },
    Failed(RequestError),
}

/// Makes the layout of one response.
pub(super) struct Planner<'a> {
    reader: &'a PinnedReader,
    sorter: Sorter,
}

impl ResponseKind {
    /// Returns the gRPC message for a response.
    pub(super) fn frame(self, response: ResponseLayout) -> Result<ResponseLayout, RequestError> {
        match self {
            Self::Txn | Self::Step => response.framed(),
            Self::Stream => response.nested(STREAM_RANGE).framed(),
        }
    }
}

impl From<RequestError> for PlanError {
    fn from(failure: RequestError) -> Self {
        Self::Failed(failure)
    }
}

impl From<PlanError> for RequestError {
    fn from(stop: PlanError) -> Self {
        match stop {
            PlanError::Failed(failure) => failure,
            PlanError::SortMemory { bytes_max } => Self::Api(ApiError::Invalid(format!(
                "sorting the response exceeds the limit of {bytes_max} bytes of memory; request \
                 fewer keys, or ascending key order"
            ))),
        }
    }
}

impl<'a> Planner<'a> {
    /// Returns a planner that sorts in spare memory.
    pub fn new(reader: &'a PinnedReader) -> Self {
        Self { reader, sorter: Sorter::new(None) }
    }

    /// Returns a planner that sorts in `bytes` that the caller has reserved.
    pub fn with_sort_memory(reader: &'a PinnedReader, bytes: usize) -> Self {
        Self { reader, sorter: Sorter::new(Some(bytes)) }
    }

    /// The memory that the sorted ranges of the layout occupy.
    pub fn sort_bytes(&self) -> usize {
        self.sorter.used_bytes()
    }

    /// Returns the gRPC message with the whole response.
    pub async fn response(
        &mut self,
        executed: ExecutedSkeleton<'_>,
        response_kind: ResponseKind,
    ) -> Result<ResponseLayout, PlanError> {
        let header = executed.response.header;
        let operation = executed.txn.success.first().and_then(|step| step.operation.as_ref());
        let result = executed.response.responses.first().and_then(|op| op.response.as_ref());
        let layout = match (operation, result) {
            _ if response_kind == ResponseKind::Txn => self.txn(executed).await?,
            (Some(EtcdOperation::Range(range)), Some(Response::ResponseRange(counted))) => {
                self.range(range, &RangeResponse { header, ..counted.clone() }, None).await?
            }
            (Some(EtcdOperation::DeleteRange(keys)), Some(Response::ResponseDeleteRange(done))) => {
                let head = ResponseLayout::of(&DeleteRangeResponse { header, ..done.clone() });
                self.previous(head, DELETE_PREV_KVS, &keys.key, &keys.range_end).await?
            }
            _ => return Err(unexpected("range", &"another step").into()),
        };
        Ok(response_kind.frame(layout)?)
    }

    /// Returns the response to a range, whose header and count are in `counted`.
    /// `first` is its first page, if that has already been read.
    pub async fn range(
        &mut self,
        range: &EtcdRange,
        counted: &RangeResponse,
        first: Option<Page>,
    ) -> Result<ResponseLayout, PlanError> {
        let RangeResponse { header, count, .. } = *counted;
        let mut layout = ResponseLayout::of(&RangeResponse { header, ..RangeResponse::default() });
        let more = if range.count_only {
            false
        } else if is_in_key_order(range) {
            self.in_key_order(&mut layout, RANGE_KVS, range, first).await?
        } else {
            self.sorter.append(&mut layout, self.reader, range).await?
        };
        layout.append(ResponseLayout::of(&RangeResponse {
            more,
            count,
            ..RangeResponse::default()
        }));
        Ok(layout)
    }

    /// Returns a `TxnResponse`. The recursion is as deep as the transaction, which was validated.
    fn txn<'b>(
        &'b mut self,
        executed: ExecutedSkeleton<'b>,
    ) -> BoxFuture<'b, Result<ResponseLayout, PlanError>> {
        let TxnResponse { header, succeeded, ref responses } = *executed.response;
        let branch = |txn: &'b EtcdTxn| if succeeded { &txn.success } else { &txn.failure };
        let steps = branch(executed.txn).iter().zip(branch(executed.skeleton)).zip(responses);
        Box::pin(async move {
            let mut layout =
                ResponseLayout::of(&TxnResponse { header, succeeded, responses: Vec::new() });
            for ((step, stripped), result) in steps {
                layout.append(self.step(step, stripped, result).await?.nested(TXN_RESPONSES));
                layout.check_size()?;
            }
            Ok(layout)
        })
    }

    /// Returns the `ResponseOp` of a step, given the `result` of its `stripped` form.
    async fn step(
        &mut self,
        step: &EtcdStep,
        stripped: &EtcdStep,
        result: &ResponseOp,
    ) -> Result<ResponseLayout, PlanError> {
        use EtcdOperation::{DeleteRange, Put, Range, Txn};
        if step == stripped {
            let mut layout = ResponseLayout::of(result);
            layout.hold([self.reader.gateway().charge_response(result.encoded_len())]);
            return Ok(layout);
        }
        Ok(match (&step.operation, &stripped.operation, &result.response) {
            (Some(Range(range)), _, Some(Response::ResponseRange(counted))) => {
                self.range(range, counted, None).await?.nested(OP_RANGE)
            }
            (Some(Put(put)), _, Some(Response::ResponsePut(done))) => {
                let head = ResponseLayout::of(done);
                self.previous(head, PUT_PREV_KV, &put.key, &Bytes::new()).await?.nested(OP_PUT)
            }
            (Some(DeleteRange(keys)), _, Some(Response::ResponseDeleteRange(done))) => {
                let head = ResponseLayout::of(done);
                let whole = self.previous(head, DELETE_PREV_KVS, &keys.key, &keys.range_end);
                whole.await?.nested(OP_DELETE)
            }
            (Some(Txn(txn)), Some(Txn(skeleton)), Some(Response::ResponseTxn(response))) => {
                self.txn(ExecutedSkeleton { txn, skeleton, response }).await?.nested(OP_TXN)
            }
            _ => return Err(unexpected("transaction", &"another step").into()),
        })
    }

    /// Adds the entries that a write has replaced to its `response`.
    async fn previous(
        &self,
        mut response: ResponseLayout,
        field: u32,
        key: &Bytes,
        end: &Bytes,
    ) -> Result<ResponseLayout, RequestError> {
        let range = EtcdRange { key: key.clone(), range_end: end.clone(), ..EtcdRange::default() };
        self.in_key_order(&mut response, field, &range, None).await?;
        Ok(response)
    }

    /// Appends the entries of a range that needs no sorting. Returns whether it exceeds its limit.
    async fn in_key_order(
        &self,
        layout: &mut ResponseLayout,
        field: u32,
        range: &EtcdRange,
        first: Option<Page>,
    ) -> Result<bool, RequestError> {
        let mut scan = PagedScan::of(range, first);
        let mut left = limit_of(range).unwrap_or(usize::MAX);
        let mut more = false;
        while let Some(entries) = scan.next(self.reader).await? {
            more |= entries.len() > left;
            let kvs: Vec<_> = entries.into_iter().take(left).map(key_value).collect();
            left -= kvs.len();
            for (part, measure) in
                split(kvs.iter().map(|kv| SizeAndHash::of(field, kv)), PART_BYTES)
            {
                let kvs = &kvs[part];
                match self.reader.gateway().try_reserve_spare(measure.bytes) {
                    Some(held) => {
                        layout.encode(field, kvs, measure).await;
                        layout.hold([held]);
                    }
                    None => layout.defer(field, PartSource::Range(narrowed(range, kvs)), measure),
                }
            }
            layout.check_size()?;
        }
        Ok(more)
    }
}

/// Encodes a response that has been read completely.
pub(super) async fn encode_in_parts(response: RangeResponse) -> ResponseLayout {
    let RangeResponse { header, kvs, more, count } = response;
    let mut layout = ResponseLayout::of(&RangeResponse { header, ..RangeResponse::default() });
    let parts = split(kvs.iter().map(|kv| SizeAndHash::of(RANGE_KVS, kv)), PART_BYTES);
    let mut kvs = kvs.into_iter();
    for (part, measure) in parts {
        // The entries are dropped with their part, because only one copy has reserved memory.
        let kvs: Vec<_> = kvs.by_ref().take(part.len()).collect();
        layout.encode(RANGE_KVS, &kvs, measure).await;
    }
    layout.append(ResponseLayout::of(&RangeResponse { more, count, ..RangeResponse::default() }));
    layout
}

/// Returns the range that has exactly `kvs`, which are consecutive entries of `range`.
fn narrowed(range: &EtcdRange, kvs: &[KeyValue]) -> EtcdRange {
    // A slice would keep the whole buffer that it was read into in memory.
    let key = kvs.first().map(|first| Bytes::copy_from_slice(&first.key)).unwrap_or_default();
    let range_end = if let [_, .., last] = kvs { successor(&last.key) } else { Bytes::new() };
    EtcdRange { key, range_end, limit: 0, ..range.clone() }
}
