//! The gRPC service `Kv`: reads, writes, transactions, scans and watches of keys.
//!
//! Each method converts its message, calls the gateway (which routes it to a replica), and converts
//! the result. `Service::call` extracts the caller and the deadline; a `direct` request is not
//! forwarded to another node. `Service::done` counts the result in the metrics. A read's `level` is
//! its consistency level, which labels its metrics.

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use holdfast_gateway::api::{
    ApiError, ApiFuture, ApiResponse, BatchGet, BatchWrite, BatchWriteItem, CallContext,
    DeletePrefix, Get, GetResult, Operation, Scan, ScanPage, SessionTag, Write,
};
use holdfast_gateway::convert;
use holdfast_kv as kv;
use holdfast_kv::command::{Compare, Delete, Increment, Put};
use holdfast_model::{RangeId, Revision};
use holdfast_wire::v1;
use tonic::{Request, Response, Status, Streaming, async_trait};

use super::{Service, Splice, messages, watch};

#[async_trait]
impl v1::kv_server::Kv for Service {
    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, request.get_ref().direct);
        let read = messages::read_options(request.get_ref().read.clone());
        let level = read.as_ref().ok().map(|read| read.level);
        let result = async {
            let v1::GetRequest { keyspace, key, revision, .. } = request.into_inner();
            let get = Get { keyspace, key, read: read?, revision: Revision(revision) };
            self.gateway.get(&call?, get).await
        };
        self.done(Operation::Get, level, started, result.await.map(get_response))
    }

    async fn put(
        &self,
        request: Request<v1::PutRequest>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, request.get_ref().direct);
        let result = async { self.put_one(&call?, request.into_inner()).await };
        let result = result.await;
        self.done(Operation::Put, None, started, result)
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, request.get_ref().direct);
        let result = async { self.delete_key_or_prefix(&call?, request.into_inner()).await };
        let result = result.await;
        self.done(Operation::Delete, None, started, result)
    }

    async fn increment(
        &self,
        request: Request<v1::IncrementRequest>,
    ) -> Result<Response<v1::IncrementResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, request.get_ref().direct);
        let result = async { self.increment_one(&call?, request.into_inner()).await };
        let result = result.await;
        self.done(Operation::Increment, None, started, result)
    }

    async fn txn(
        &self,
        request: Request<v1::TxnRequest>,
    ) -> Result<Response<v1::TxnResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, request.get_ref().direct);
        let result = async { self.txn_one(&call?, request.into_inner()).await };
        let result = result.await;
        self.done(Operation::Txn, None, started, result)
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, request.get_ref().direct);
        let v1::BatchGetRequest { keyspace, keys, read, .. } = request.into_inner();
        let read = messages::read_options(read);
        let level = read.as_ref().ok().map(|read| read.level);
        let result = async {
            let get = BatchGet { keyspace, keys, read: read? };
            self.gateway.batch_get(&call?, get).await
        };
        let result = result.await.map(|answer| v1::BatchGetResponse {
            header: Some(convert::header(&answer.header)),
            items: answer.value.into_iter().map(batch_get_item).collect(),
        });
        self.done(Operation::BatchGet, level, started, result)
    }

    async fn batch_write(
        &self,
        request: Request<v1::BatchWriteRequest>,
    ) -> Result<Response<v1::BatchWriteResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, request.get_ref().direct);
        let result = async {
            let write = batch_write(request.into_inner())?;
            self.gateway.batch_write(&call?, write).await
        };
        let result = result.await.map(|answer| v1::BatchWriteResponse {
            header: Some(convert::header(&answer.header)),
            results: answer.value.into_iter().map(batch_write_result).collect(),
        });
        self.done(Operation::BatchWrite, None, started, result)
    }

    type ScanStream = BoxStream<'static, Result<v1::ScanResponse, Status>>;

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let call = self.call(&request, request.get_ref().direct);
        let parsed = call.and_then(|call| Ok((call, scan(request.into_inner())?)));
        let (call, scan) = parsed.map_err(|error| error.status())?;
        let pages = self.gateway.scan(&call, scan);
        let pages = pages.map(|page| page.map(scan_response).map_err(|error| error.status()));
        Ok(Response::new(pages.boxed()))
    }

    type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<v1::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        // A watch stream has no deadline of its own; the header's applies to opening each watch.
        let call = self.call(&request, false).map_err(|error| error.status())?;
        let responses = watch::serve(self.gateway.clone(), call, request.into_inner());
        Ok(Splice::default().encode(responses))
    }
}

impl Service {
    fn write<'a>(
        &'a self,
        call: &'a CallContext,
        write: Write,
        guard: Option<Compare>,
    ) -> ApiFuture<'a, ApiResponse<kv::Outcome>> {
        match guard {
            Some(guard) => self.gateway.write_guarded(call, write, guard, None),
            None => self.gateway.write(call, write),
        }
    }

    async fn put_one(
        &self,
        call: &CallContext,
        request: v1::PutRequest,
    ) -> Result<v1::PutResponse, ApiError> {
        let v1::PutRequest { key, value, lease_id, return_previous, keep_expiry, .. } = request;
        let v1::PutRequest { ttl_ms, initial_ttl_ms, .. } = request;
        // As a step of a transaction, so that both have the same checks.
        let put = v1::TxnPut {
            key,
            value,
            ttl_ms,
            lease_id,
            return_previous,
            keep_expiry,
            initial_ttl_ms,
        };
        let (guard, condition) = messages::guarded(request.condition)?;
        let put: Put = messages::txn_put(put, condition)?;
        let session = messages::session(request.session)?;
        let write = Write { keyspace: request.keyspace, operation: put.into(), session };
        let ApiResponse { header, value } = self.write(call, write, guard).await?;
        let header = Some(convert::header(&header));
        match value {
            kv::Outcome::Applied(m) => Ok(v1::PutResponse {
                header,
                applied: true,
                current: None,
                previous: m.previous.map(convert::entry),
                revision: m.revision.0,
                create_revision: m.create_revision.0,
                version: m.version,
            }),
            kv::Outcome::ConditionFailed { current } => {
                let current = current.map(convert::entry);
                Ok(v1::PutResponse { header, current, ..Default::default() })
            }
            other => Err(ApiError::unexpected("put", &other)),
        }
    }

    async fn delete_key_or_prefix(
        &self,
        call: &CallContext,
        request: v1::DeleteRequest,
    ) -> Result<v1::DeleteResponse, ApiError> {
        let session = messages::session(request.session.clone())?;
        let (guard, condition) = messages::guarded(request.condition.clone())?;
        if request.prefix {
            if guard.is_some() {
                let text = "cannot combine prefix with a guard; use a transaction";
                return Err(ApiError::Invalid(text.into()));
            }
            if condition.is_some() || request.return_previous {
                let text = "cannot combine prefix with a condition or return_previous";
                return Err(ApiError::Invalid(text.into()));
            }
            return self.delete_prefix(call, request, session).await;
        }
        let v1::DeleteRequest { keyspace, key, return_previous, .. } = request;
        let delete = Delete { key, return_previous, condition };
        let write = Write { keyspace, operation: delete.into(), session };
        let ApiResponse { header, value } = self.write(call, write, guard).await?;
        let header = Some(convert::header(&header));
        match value {
            kv::Outcome::Applied(m) => Ok(v1::DeleteResponse {
                header,
                applied: true,
                previous: m.previous.map(convert::entry),
                deleted: m.count,
                ..Default::default()
            }),
            kv::Outcome::ConditionFailed { current } => {
                let current = current.map(convert::entry);
                Ok(v1::DeleteResponse { header, current, ..Default::default() })
            }
            other => Err(ApiError::unexpected("delete", &other)),
        }
    }

    async fn delete_prefix(
        &self,
        call: &CallContext,
        request: v1::DeleteRequest,
        session: Option<SessionTag>,
    ) -> Result<v1::DeleteResponse, ApiError> {
        let v1::DeleteRequest { keyspace, key: prefix, .. } = request;
        let delete = DeletePrefix { keyspace, prefix, session };
        let answer = self.gateway.delete_prefix(call, delete).await?;
        Ok(v1::DeleteResponse {
            header: Some(convert::header(&answer.header)),
            applied: true,
            deleted: answer.value.count,
            more: answer.value.more,
            points: answer
                .value
                .points
                .into_iter()
                .map(|(id, at)| convert::point(id, at))
                .collect(),
            ..Default::default()
        })
    }

    async fn increment_one(
        &self,
        call: &CallContext,
        request: v1::IncrementRequest,
    ) -> Result<v1::IncrementResponse, ApiError> {
        let v1::IncrementRequest { keyspace, key, delta, ttl_ms, session, .. } = request;
        let (ttl_ms, is_initial_ttl) = messages::either_ttl(ttl_ms, request.initial_ttl_ms)?;
        let operation = Increment { key, delta, ttl_ms, is_initial_ttl }.into();
        let session = messages::session(session)?;
        let answer = self.gateway.write(call, Write { keyspace, operation, session }).await?;
        let header = Some(convert::header(&answer.header));
        match answer.value {
            kv::Outcome::Applied(m) => {
                Ok(v1::IncrementResponse { header, value: m.number, revision: m.revision.0 })
            }
            other => Err(ApiError::unexpected("increment", &other)),
        }
    }

    async fn txn_one(
        &self,
        call: &CallContext,
        mut request: v1::TxnRequest,
    ) -> Result<v1::TxnResponse, ApiError> {
        let keyspace = std::mem::take(&mut request.keyspace);
        let session = messages::session(request.session.take())?;
        let operation = messages::txn(request)?.into();
        let answer = self.gateway.write(call, Write { keyspace, operation, session }).await?;
        match answer.value {
            kv::Outcome::Txn(txn) if txn.results_lost => {
                Err(ApiError::ResultsLost { revision: txn.revision.0, succeeded: txn.succeeded })
            }
            kv::Outcome::Txn(txn) => Ok(messages::txn_response(&answer.header, txn)),
            other => Err(ApiError::unexpected("transaction", &other)),
        }
    }
}

fn get_response(answer: ApiResponse<GetResult>) -> v1::GetResponse {
    let GetResult { entry, staleness, .. } = answer.value;
    v1::GetResponse {
        header: Some(convert::header(&answer.header)),
        found: entry.is_some(),
        entry: entry.map(convert::entry),
        staleness: staleness.map(convert::staleness),
    }
}

fn batch_get_item(result: Result<GetResult, ApiError>) -> v1::BatchGetItem {
    let status = Some(convert::item_status(result.as_ref().err()));
    match result {
        Ok(GetResult { entry, staleness, .. }) => v1::BatchGetItem {
            status,
            found: entry.is_some(),
            entry: entry.map(convert::entry),
            staleness: staleness.map(convert::staleness),
        },
        Err(_) => v1::BatchGetItem { status, ..Default::default() },
    }
}

fn batch_write(request: v1::BatchWriteRequest) -> Result<BatchWrite, ApiError> {
    let session = messages::session(request.session)?;
    let items = request.items.into_iter().map(batch_write_item);
    let items = items.collect::<Result<Vec<_>, _>>()?;
    Ok(BatchWrite { keyspace: request.keyspace, items, session })
}

fn batch_write_item(item: v1::BatchWriteItem) -> Result<BatchWriteItem, ApiError> {
    use v1::batch_write_item::Operation as ItemOperation;
    let condition = messages::condition(item.condition)?;
    let operation = match item.operation {
        Some(ItemOperation::Put(put)) => messages::txn_put(put, condition)?.into(),
        Some(ItemOperation::Delete(v1::TxnDelete { key, return_previous })) => {
            Delete { key, return_previous, condition }.into()
        }
        Some(ItemOperation::Increment(_) | ItemOperation::ExpiringIncrement(_))
            if condition.is_some() =>
        {
            return Err(ApiError::Invalid("an increment cannot have a condition".into()));
        }
        Some(ItemOperation::Increment(v1::TxnIncrement { key, delta })) => {
            Increment { key, delta, ..Increment::default() }.into()
        }
        Some(ItemOperation::ExpiringIncrement(step)) => messages::expiring_increment(step)?.into(),
        None => return Err(ApiError::Invalid("batch item has no operation".into())),
    };
    Ok(BatchWriteItem { operation, seq: item.seq })
}

fn batch_write_result(result: Result<ApiResponse<kv::Outcome>, ApiError>) -> v1::BatchWriteResult {
    let status = Some(convert::item_status(result.as_ref().err()));
    let Ok(ApiResponse { header, value }) = result else {
        return v1::BatchWriteResult { status, ..Default::default() };
    };
    let range_id = header.range.0;
    match value {
        kv::Outcome::Applied(m) => v1::BatchWriteResult {
            status,
            applied: true,
            current: None,
            previous: m.previous.map(convert::entry),
            revision: m.revision.0,
            range_id,
            count: m.count,
            value: m.number,
        },
        kv::Outcome::ConditionFailed { current } => {
            let current = current.map(convert::entry);
            v1::BatchWriteResult { status, current, range_id, ..Default::default() }
        }
        other => {
            let status = Some(convert::item_status(Some(&ApiError::unexpected("batch", &other))));
            v1::BatchWriteResult { status, range_id, ..Default::default() }
        }
    }
}

fn scan(request: v1::ScanRequest) -> Result<Scan, ApiError> {
    Ok(Scan {
        keyspace: request.keyspace,
        start: request.start,
        end: request.end,
        prefix: request.prefix,
        read: messages::read_options(request.read)?,
        limit: request.limit,
        keys_only: request.keys_only,
        reverse: request.reverse,
        resume_token: request.resume_token,
        range: RangeId(request.range_id),
        page_keys: request.page_keys as usize,
        delimiter: Default::default(),
        snapshot: request.snapshot,
    })
}

fn scan_response(page: ScanPage) -> v1::ScanResponse {
    v1::ScanResponse {
        header: Some(convert::header(&page.header)),
        entries: page.entries.into_iter().map(convert::entry).collect(),
        resume_token: page.resume_token,
        points: page.points.into_iter().map(|(id, point)| convert::point(id, point)).collect(),
        staleness: page.staleness.map(convert::staleness),
        now_ms: page.now_ms,
        watch_token: page.watch_token,
        snapshot: page.snapshot,
    }
}
