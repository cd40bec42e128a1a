//! etcd's service `KV`: reads, writes, transactions and compaction.
//!
//! Here, as in etcd, a *range* is a read of a key or an interval, not a shard. A single get, put or
//! delete uses the equivalent operation of Holdfast's own API if it can. All other requests run as
//! an etcd transaction in the state machine; read-only ones bypass the Raft log.
//!
//! A large response reserves memory from the node's budget. If it exceeds the size of one read, or
//! no memory is free, [`crate::large`] builds it in parts.
//!
//! The gateway routes each request to a replica. A read runs as a transaction of one operation (a
//! *step*), and its [`ResponseKind`] says in which message the result is returned: that of the step
//! itself, or a chunk of a stream.

use std::convert::identity;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use holdfast_gateway::api::{
    ApiError, ApiResponse, EtcdRead, Get, GetResult, Header, Operation, ReadGate, ReadOptions,
    RequiredRole, Write, try_hold_response,
};
use holdfast_kv::command::{Compact, ETCD_DEPTH_MAX, EtcdOperation, EtcdRange, EtcdSort, EtcdTxn};
use holdfast_kv::{Entry, EtcdOutcome, EtcdResult, Outcome};
use holdfast_model::Revision;
use holdfast_runtime::Deadline;
use holdfast_wire::etcd::etcdserverpb::request_op::Request as Step;
use holdfast_wire::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader, TxnRequest,
    TxnResponse, kv_server,
};
use tonic::{Request, Response, Status, async_trait};

use crate::call::{
    RequestContext, RequestError, Service, read_options, retry_rate_limited, unexpected,
};
use crate::large::{Reply, ResponseKind, may_be_large};
use crate::{EtcdError, ResponseBuilder, key_value, request};

/// Maximum number of entries in a stream's first chunk: few, so that the client gets it soon.
const FIRST_CHUNK_KEYS: i64 = 10;
/// Size of the later chunks of a stream, bytes: the maximum size of a request to etcd.
const CHUNK_BYTES: u64 = 1_536 * 1_024;

#[async_trait]
impl kv_server::Kv for Service {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let read = read_options(request.get_ref().serializable);
        let level = Some(read.level);
        let range = request::lone_range(request.into_inner())?;
        let kind = if range.range_end.is_empty() { Operation::Get } else { Operation::Scan };
        let result = self.read_range(&context, range, read, ResponseKind::Step).await;
        Ok(self.finish_request(kind, level, started, result)?.into_inner().into_response(identity))
    }

    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let context = self.context(&request)?;
        let read = read_options(request.get_ref().serializable);
        let range = request::lone_range(request.into_inner())?;
        if !range.is_in_scan_order() {
            return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
        }
        if range.is_filtered() {
            return Err(Status::unimplemented("RangeStream does not support revision filters"));
        }
        if range.sort != i32::from(EtcdSort::Key) && !range.count_only {
            // Chunks in key order cannot form a response that is sorted by another field.
            let reply = self.read_range(&context, range, read, ResponseKind::Stream).await?;
            return Ok(reply.into_response(|whole| {
                stream::iter([Ok(RangeStreamResponse { range_response: Some(whole) })]).boxed()
            }));
        }
        // Each chunk is a separate read. The first one fixes (pins) the revision for all.
        let time = context.call.deadline.remaining();
        let chunks = RangeChunks {
            service: self.clone(),
            context,
            read,
            time,
            pinned: None,
            range,
            count: 0,
        };
        let chunks = stream::unfold(Some(Box::new(chunks)), |chunks| async move {
            match chunks?.next().await {
                Ok((chunk, rest)) => Some((Ok(chunk), rest)),
                Err(failure) => Some((Err(Status::from(failure)), None)),
            }
        });
        Ok(Response::new(chunks.boxed()))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        self.check_size(request.get_ref())?;
        let operation = request::put(request.into_inner())?;
        let result = self.write(&context, operation).await.and_then(|(header, outcome)| {
            let builder = self.response_builder(&context);
            match outcome {
                Outcome::Applied(mutation) => Ok(builder.put(&header, mutation)),
                Outcome::Etcd(outcome) => {
                    let result = builder.etcd_put(&header, outcome);
                    result.ok_or_else(|| unexpected("put", &"another step"))
                }
                other => Err(unexpected("put", &other)),
            }
        });
        let response = self.finish_request(Operation::Put, None, started, result)?.into_inner();
        Ok(Response::new(response))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        self.check_size(request.get_ref())?;
        let result = self.delete(&context, request::delete_range(request.into_inner())?).await;
        Ok(self
            .finish_request(Operation::Delete, None, started, result)?
            .into_inner()
            .into_response(identity))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        // The read options; `None` if the transaction writes or nests another one.
        let reads = read_only_options(request.get_ref());
        let operations_max = self.operations_max(&context, request.get_ref()).await;
        if reads.is_none() {
            self.check_size(request.get_ref())?;
        }
        let txn = request::txn(request.into_inner(), operations_max)?;
        check_depth(&txn).map_err(|error| crate::error_of(&error))?;
        let level = reads.as_ref().map(|read| read.level);
        let result = match reads {
            Some(read) => self.read_txn(&context, txn, read).await,
            None => self.write_txn(&context, txn).await,
        };
        Ok(self
            .finish_request(Operation::Txn, level, started, result)?
            .into_inner()
            .into_response(identity))
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let context = self.context(&request)?;
        // The engine reclaims space by itself later; `physical` has nothing to wait for.
        let requested = request.into_inner().revision;
        let revision = u64::try_from(requested).map_err(|_| EtcdError::Compacted)?;
        let keyspace = context.keyspace.clone();
        let write = Write { keyspace, operation: Compact { revision }.into(), session: None };
        let header = match self.gateway.write(&context.call, write).await {
            Ok(result) => result.header,
            // In etcd revision 0 is not compacted at first, so compacting it succeeds once.
            Err(ApiError::Compacted { oldest: 0 }) if revision == 0 => {
                let result =
                    self.gateway.etcd_read(&context.call, empty_read(&context.keyspace)).await;
                result.map_err(|error| crate::error_of(&error))?.header
            }
            Err(error) => return Err(crate::error_of(&error)),
        };
        let header = Some(self.response_builder(&context).header(&header));
        Ok(Response::new(CompactionResponse { header }))
    }
}

impl Service {
    /// Returns the limit of operations for `txn`. A caller that must not know of the keyspace gets
    /// that of the node, as for a keyspace that does not exist.
    async fn operations_max(&self, context: &RequestContext, txn: &TxnRequest) -> usize {
        let RequestContext { call, keyspace, .. } = context;
        let of_node = self.gateway.limits().transaction_operations_max;
        let Some(own) = self.gateway.etcd_operations_max(keyspace) else { return of_node };
        let applies = operations_of(txn) <= own.min(of_node)
            || self.gateway.may_know_of(call, keyspace)
            || self.gateway.require(call, keyspace, RequiredRole::User).await.is_ok();
        if applies { own } else { of_node }
    }

    /// Reads a range, and reserves memory for its response if that is large.
    async fn read_range(
        &self,
        context: &RequestContext,
        range: EtcdRange,
        mut read: ReadOptions,
        response_kind: ResponseKind,
    ) -> Result<Reply<RangeResponse>, RequestError> {
        if is_lookup(&range) {
            return self.look_up(context, range, read).await;
        }
        let mut attempt = if may_be_large(&range) {
            Box::pin(self.read_without_waiting(context, &range, &read, response_kind)).await
        } else {
            self.read_once(context, range.clone(), &read, response_kind).await
        };
        if range.revision <= 0 && attempt.as_ref().is_err_and(RequestError::is_compacted) {
            // A compaction has come between two reads of the newest revision.
            read.passed_rate_limit = true;
            attempt = self
                .read_once(
                    &self.with_renewed_deadline(context),
                    range.clone(),
                    &read,
                    response_kind,
                )
                .await;
        }
        match attempt {
            Ok(Some(reply)) => return Ok(reply),
            // Other responses use up the memory, so the range is read again when some is free.
            Ok(None) => {}
            Err(failure) if failure.is_result_too_large() => {}
            Err(failure) => return Err(failure),
        }
        // The rate limit has admitted the first attempt, and charged for it.
        read.passed_rate_limit = true;
        Box::pin(self.run_large(context, &single_range_txn(range), Some(read), response_kind)).await
    }

    /// Reads a range with a single read. Returns `None` if no memory is free for its response.
    async fn read_once(
        &self,
        context: &RequestContext,
        range: EtcdRange,
        read: &ReadOptions,
        response_kind: ResponseKind,
    ) -> Result<Option<Reply<RangeResponse>>, RequestError> {
        let (header, outcome) =
            self.run(context, single_range_txn(range), Some(read.clone())).await?;
        let bytes = bytes_of(&outcome);
        if !try_hold_response(bytes) {
            return Ok(None);
        }
        let result = self.response_builder(context).range(&header, outcome);
        let response = result.ok_or_else(|| unexpected("range", &"another step"))?;
        self.range_reply(context, header, response, bytes, response_kind).await.map(Some)
    }

    /// Executes a read-only transaction, and reserves memory for its response if that is large.
    async fn read_txn(
        &self,
        context: &RequestContext,
        txn: EtcdTxn,
        mut read: ReadOptions,
    ) -> Result<Reply<TxnResponse>, RequestError> {
        match self.run(context, txn.clone(), Some(read.clone())).await {
            Ok((header, outcome)) if try_hold_response(bytes_of(&outcome)) => {
                return Ok(Reply::InMemory(self.response_builder(context).txn(&header, outcome)));
            }
            Ok(_) => {}
            Err(failure) if failure.is_result_too_large() => {}
            Err(failure) => return Err(failure),
        }
        // As for a range. Nothing of the first result stays in memory meanwhile.
        read.passed_rate_limit = true;
        Box::pin(self.run_large(context, &txn, Some(read), ResponseKind::Txn)).await
    }

    /// Executes a transaction through the log.
    async fn write_txn(
        &self,
        context: &RequestContext,
        txn: EtcdTxn,
    ) -> Result<Reply<TxnResponse>, RequestError> {
        let copy = may_return_many(&txn).then(|| txn.clone());
        let result = self.run(context, txn, None).await;
        if let Some(txn) = copy
            && result.as_ref().is_err_and(RequestError::is_result_too_large)
        {
            return Box::pin(self.run_large(context, &txn, None, ResponseKind::Txn)).await;
        }
        let (header, outcome) = result?;
        Ok(Reply::InMemory(self.response_builder(context).txn(&header, outcome)))
    }

    /// Deletes a key or an interval.
    async fn delete(
        &self,
        context: &RequestContext,
        operation: holdfast_kv::Operation,
    ) -> Result<Reply<DeleteRangeResponse>, RequestError> {
        let copy = match &operation {
            holdfast_kv::Operation::Etcd(txn) if may_return_many(txn) => Some(txn.clone()),
            _ => None,
        };
        let result = self.write(context, operation).await;
        if let Some(txn) = copy
            && result.as_ref().is_err_and(RequestError::is_result_too_large)
        {
            return Box::pin(self.run_large(context, &txn, None, ResponseKind::Step)).await;
        }
        let builder = self.response_builder(context);
        let response = match result? {
            (header, Outcome::Applied(mutation)) => Some(builder.delete(&header, mutation)),
            (header, Outcome::Etcd(outcome)) => builder.delete_range(&header, outcome),
            (_, other) => return Err(unexpected("delete", &other)),
        };
        Ok(Reply::InMemory(response.ok_or_else(|| unexpected("delete", &"another step"))?))
    }

    async fn look_up(
        &self,
        context: &RequestContext,
        range: EtcdRange,
        read: ReadOptions,
    ) -> Result<Reply<RangeResponse>, RequestError> {
        let revision = Revision(u64::try_from(range.revision).unwrap_or(0));
        let get = Get { keyspace: context.keyspace.clone(), key: range.key, read, revision };
        let ApiResponse { header, value: GetResult { entry, .. } } =
            self.gateway.get(&context.call, get).await?;
        let count = i64::from(entry.is_some());
        let mut kvs: Vec<_> = entry.map(key_value).into_iter().collect();
        if let (true, Some(kv)) = (range.keys_only, kvs.first_mut()) {
            kv.value.clear();
            if range.sort != i32::from(EtcdSort::Value) {
                kv.lease = 0;
            }
        }
        let header = Some(self.response_builder(context).header(&header));
        Ok(Reply::InMemory(RangeResponse { header, kvs, more: false, count }))
    }

    pub(crate) async fn write(
        &self,
        context: &RequestContext,
        operation: holdfast_kv::Operation,
    ) -> Result<(Header, Outcome), RequestError> {
        let write = Write { keyspace: context.keyspace.clone(), operation, session: None };
        let ApiResponse { header, value } = self.gateway.write(&context.call, write).await?;
        match value {
            Outcome::ConditionFailed { current: None } => Err(EtcdError::KeyNotFound.into()),
            outcome => Ok((header, outcome)),
        }
    }

    /// Executes a transaction. If `reads` is given, it only reads, with these options.
    pub(crate) async fn run(
        &self,
        context: &RequestContext,
        txn: EtcdTxn,
        reads: Option<ReadOptions>,
    ) -> Result<(Header, EtcdOutcome), RequestError> {
        if let Some(read) = reads {
            let request = EtcdRead { keyspace: context.keyspace.clone(), txn, read };
            let ApiResponse { header, value } =
                self.gateway.etcd_read(&context.call, request).await?;
            return Ok((header, value));
        }
        match self.write(context, txn.into()).await? {
            (header, Outcome::Etcd(outcome)) => Ok((header, outcome)),
            (_, other) => Err(unexpected("transaction", &other)),
        }
    }

    /// Reads a part of a range that is streamed; see [`retry_rate_limited`].
    async fn read_part(
        &self,
        context: &RequestContext,
        range: EtcdRange,
        read: &ReadOptions,
    ) -> Result<(Header, EtcdOutcome), RequestError> {
        let keyspace = context.keyspace.clone();
        let txn = single_range_txn(range);
        let read = read.clone();
        let request = EtcdRead { keyspace, txn, read };
        let read = || self.gateway.etcd_read(&context.call, request.clone());
        let ApiResponse { header, value } = retry_rate_limited(context.call.deadline, read).await?;
        Ok((header, value))
    }
}

/// Whether a range is the lookup of one key.
fn is_lookup(range: &EtcdRange) -> bool {
    range.range_end.is_empty() && range.revision >= 0 && !range.count_only && !range.is_filtered()
}

/// Whether a response can have more than one entry, and so be too large for a single result. That
/// of a compare-and-swap cannot.
fn may_return_many(txn: &EtcdTxn) -> bool {
    [&txn.success, &txn.failure].into_iter().any(|steps| {
        let is_many = |range_end: &[u8]| steps.len() > 1 || !range_end.is_empty();
        steps.iter().flat_map(|step| &step.operation).any(|operation| match operation {
            EtcdOperation::Range(range) => is_many(&range.range_end),
            EtcdOperation::Put(put) => put.return_previous && steps.len() > 1,
            EtcdOperation::DeleteRange(keys) => keys.return_previous && is_many(&keys.range_end),
            EtcdOperation::Txn(_) => true,
        })
    })
}

/// Returns the size in bytes of the entries that the ranges of `outcome` have read.
fn bytes_of(outcome: &EtcdOutcome) -> usize {
    let entries = outcome.results.iter().filter_map(|result| match result {
        EtcdResult::Range { entries, .. } => Some(entries),
        _ => None,
    });
    entries.flatten().map(Entry::weight).sum()
}

/// Returns the transaction whose only step is `range`.
pub(crate) fn single_range_txn(range: EtcdRange) -> EtcdTxn {
    EtcdTxn { success: vec![EtcdOperation::Range(range).into()], ..EtcdTxn::default() }
}

/// Returns a read whose result is only a header.
fn empty_read(keyspace: &str) -> EtcdRead {
    EtcdRead { keyspace: keyspace.to_owned(), ..EtcdRead::default() }
}

/// Rejects a transaction that is nested deeper than replicas apply. etcd has no such limit, and so
/// no error that would name the cause.
fn check_depth(txn: &EtcdTxn) -> Result<(), ApiError> {
    let depth = depth_of(txn);
    if depth <= ETCD_DEPTH_MAX {
        return Ok(());
    }
    Err(ApiError::Invalid(format!(
        "transaction is nested {depth} levels deep, which exceeds the limit of {ETCD_DEPTH_MAX}"
    )))
}

/// Returns the number of levels of a transaction. Its decoder has limited the recursion.
fn depth_of(txn: &EtcdTxn) -> usize {
    let nested = txn.success.iter().chain(&txn.failure).map(|step| match &step.operation {
        Some(EtcdOperation::Txn(nested)) => depth_of(nested),
        _ => 0,
    });
    1 + nested.max().unwrap_or(0)
}

/// Returns the lowest limit of operations that allows a transaction; see [`request::txn`].
fn operations_of(txn: &TxnRequest) -> usize {
    let nested = txn.success.iter().chain(&txn.failure).map(|step| match &step.request {
        Some(Step::RequestTxn(nested)) => operations_of(nested),
        _ => 0,
    });
    txn.compare.len().max(txn.success.len()).max(txn.failure.len()) + nested.max().unwrap_or(0)
}

/// Returns the read options of a read-only transaction; `None` if it writes or nests another one.
fn read_only_options(request: &TxnRequest) -> Option<ReadOptions> {
    let mut serializable = true;
    for step in request.success.iter().chain(&request.failure) {
        let Some(Step::RequestRange(range)) = &step.request else { return None };
        serializable &= range.serializable;
    }
    Some(read_options(serializable))
}

/// A range that is streamed in chunks, all of them at the revision of the first one.
struct RangeChunks {
    service: Service,
    context: RequestContext,
    read: ReadOptions,
    /// Time limit of each chunk.
    time: Duration,
    /// The header of the first chunk.
    pinned: Option<Header>,
    /// The rest of the range, with the rest of its limit.
    range: EtcdRange,
    /// Number of entries sent.
    count: i64,
}

impl RangeChunks {
    /// Returns the next chunk, and the rest unless it was the last.
    async fn next(
        mut self: Box<Self>,
    ) -> Result<(RangeStreamResponse, Option<Box<Self>>), RequestError> {
        if self.range.count_only {
            let Self { service, context, range, read, .. } = *self;
            let (header, outcome) =
                service.run(&context, single_range_txn(range), Some(read)).await?;
            let range_response = service.response_builder(&context).range(&header, outcome);
            return Ok((RangeStreamResponse { range_response }, None));
        }
        let mut chunk = self.chunk().await?;
        let sent = i64::try_from(chunk.kvs.len()).unwrap_or(i64::MAX);
        self.count += sent;
        let is_limited = self.range.limit > 0;
        let is_last = !chunk.more || is_limited && sent >= self.range.limit;
        if is_limited {
            self.range.limit -= sent;
        }
        if let Some(last) = chunk.kvs.last() {
            self.range.key = [last.key.as_ref(), &[0]].concat().into();
        }
        if !is_last {
            let range_response =
                Some(RangeResponse { header: None, more: false, count: 0, ..chunk });
            return Ok((RangeStreamResponse { range_response }, Some(self)));
        }
        chunk.count = self.count;
        if chunk.more {
            chunk.count += self.rest().await?;
        }
        chunk.header = self.pinned.map(|header| self.header(&header));
        Ok((RangeStreamResponse { range_response: Some(chunk) }, None))
    }

    async fn chunk(&mut self) -> Result<RangeResponse, RequestError> {
        self.context.call.deadline = Deadline::after(self.time);
        let range = EtcdRange { part_bytes: CHUNK_BYTES, sort: 0, ..self.range.clone() };
        let mut gate = ReadGate::new(&self.context.call.identity, self.context.call.deadline);
        let (header, outcome) = if self.pinned.is_none() {
            self.first_part(range, &mut gate).await?
        } else {
            let part = self.service.read_part(&self.context, range, &self.read).await?;
            gate.hold_later_page(bytes_of(&part.1))?;
            part
        };
        let result = self.service.response_builder(&self.context).range(&header, outcome);
        result.ok_or_else(|| unexpected("range", &"another step"))
    }

    /// Reads the first chunk once there is memory for the whole stream, and pins its revision.
    async fn first_part(
        &mut self,
        mut range: EtcdRange,
        gate: &mut ReadGate,
    ) -> Result<(Header, EtcdOutcome), RequestError> {
        let is_whole = (1..=FIRST_CHUNK_KEYS).contains(&range.limit);
        if !is_whole {
            range.limit = FIRST_CHUNK_KEYS;
        }
        let mut read = self.read.clone();
        loop {
            let (header, outcome) =
                self.service.read_part(&self.context, range.clone(), &read).await?;
            let has_more = matches!(outcome.results[..], [EtcdResult::Range { more: true, .. }]);
            let later_bytes = if has_more && !is_whole { CHUNK_BYTES as usize } else { 0 };
            let bytes = bytes_of(&outcome).max(later_bytes);
            if gate.admits_first_page(bytes) {
                self.pinned = Some(header);
                if self.range.revision <= 0 {
                    self.range.revision = i64::try_from(header.revision.0).unwrap_or(i64::MAX);
                }
                return Ok((header, outcome));
            }
            drop(outcome);
            gate.wait(bytes).await?;
            read.passed_rate_limit = true;
        }
    }

    /// Returns the number of keys after those that were sent.
    async fn rest(&mut self) -> Result<i64, RequestError> {
        self.context.call.deadline = Deadline::after(self.time);
        let range = EtcdRange { limit: 0, count_only: true, ..self.range.clone() };
        let (header, outcome) = self.service.read_part(&self.context, range, &self.read).await?;
        let result = self.service.response_builder(&self.context).range(&header, outcome);
        Ok(result.ok_or_else(|| unexpected("range", &"another step"))?.count)
    }

    fn header(&self, header: &Header) -> ResponseHeader {
        let builder: ResponseBuilder = self.service.response_builder(&self.context);
        builder.header(header)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_gateway::api::ReadLevel;
    use holdfast_wire::etcd::etcdserverpb::RequestOp;

    use super::*;

    fn step(serializable: bool) -> RequestOp {
        let range = RangeRequest { key: "k".into(), serializable, ..RangeRequest::default() };
        RequestOp { request: Some(Step::RequestRange(range)) }
    }

    #[test]
    fn a_transaction_is_read_as_strictly_as_its_strictest_range() {
        let level = |success: Vec<RequestOp>, failure: Vec<RequestOp>| {
            read_only_options(&TxnRequest { success, failure, ..TxnRequest::default() })
                .map(|read| read.level)
        };
        let follower = Some(ReadLevel::Follower);
        assert_eq!(level(vec![step(true)], vec![step(true)]), follower);
        assert_eq!(level(vec![], vec![]), follower);
        assert_eq!(level(vec![step(true)], vec![step(false)]), Some(ReadLevel::Linearizable));
        let put = RequestOp { request: Some(Step::RequestPut(PutRequest::default())) };
        assert_eq!(level(vec![step(true)], vec![put]), None);
        let txn = RequestOp { request: Some(Step::RequestTxn(TxnRequest::default())) };
        assert_eq!(level(vec![txn], vec![]), None);
    }

    #[test]
    fn only_plain_reads_of_one_key_are_look_ups() {
        let one = EtcdRange { key: "k".into(), ..EtcdRange::default() };
        assert!(is_lookup(&one));
        assert!(is_lookup(&EtcdRange { limit: 5, keys_only: true, revision: 3, ..one.clone() }));
        assert!(!is_lookup(&EtcdRange { range_end: "l".into(), ..one.clone() }));
        assert!(!is_lookup(&EtcdRange { revision: -1, ..one.clone() }));
        assert!(!is_lookup(&EtcdRange { count_only: true, ..one.clone() }));
        assert!(!is_lookup(&EtcdRange { max_create_revision: 9, ..one }));
    }
}
