//! `POST /v1/mget` and `POST /v1/mset`: reads and writes of many keys, with a status for each key.
//!
//! A batch is not atomic, except for a read with `atomic`, which runs as a transaction.
//!
//! A [`Problem`] is an error response. The *gateway* routes a request to the shards of its keys.
//! `request.done` counts a finished request in the metrics, and converts its error into a problem.

use std::fmt;

use axum::response::Response;
use bytes::Bytes;
use holdfast_gateway::api::{
    ApiError, ApiResponse, BatchGet, BatchWrite, BatchWriteItem, ItemWritten, Operation, ReadLevel,
    Write,
};
use holdfast_kv::command::{Condition, Get, Put, Txn, TxnOperation};
use holdfast_kv::{Outcome, TxnResult};
use holdfast_model::limits::BATCH_OPERATIONS_MAX;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::forms::{self, BoundedList, EntryJson};
use crate::idempotency::{FIRST, session};
use crate::problem::Problem;
use crate::request::ApiRequest;
use crate::txn::ahead_of_entries;
use crate::write::either_ttl;

/// A key: as text, or as an object with the field `key_base64`.
enum GivenKey {
    Text(String),
    Other(OtherKey),
}

/// Parses a [`GivenKey`]. An untagged enum would first buffer the whole JSON value, which can take
/// many times its length in memory.
struct KeyVisitor;

impl<'de> Visitor<'de> for KeyVisitor {
    type Value = GivenKey;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key, or an object with the field key_base64")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<GivenKey, E> {
        Ok(GivenKey::Text(text.to_owned()))
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<GivenKey, A::Error> {
        OtherKey::deserialize(MapAccessDeserializer::new(fields)).map(GivenKey::Other)
    }
}

impl<'de> Deserialize<'de> for GivenKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(KeyVisitor)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OtherKey {
    key: Option<String>,
    key_base64: Option<String>,
}

impl GivenKey {
    fn bytes(self) -> Result<Bytes, Problem> {
        match self {
            Self::Text(text) => Ok(text.into()),
            Self::Other(OtherKey { key, key_base64 }) => forms::key(key, key_base64),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    keys: BoundedList<GivenKey, BATCH_OPERATIONS_MAX>,
}

/// The response to a batch.
#[derive(Serialize)]
struct Results<T> {
    results: Vec<T>,
}

#[derive(Serialize)]
struct ReadResult<'a> {
    status: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    entry: Option<EntryJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<Problem>,
}

impl<'a> ReadResult<'a> {
    fn of(entry: Option<EntryJson<'a>>) -> Self {
        Self { status: if entry.is_some() { 200 } else { 404 }, entry, problem: None }
    }
}

/// `POST /v1/mget`.
pub(crate) async fn read(mut request: ApiRequest) -> Result<Response, Problem> {
    let started = request.gateway.now();
    let read = request.read_options()?;
    let level = Some(read.level);
    let Keys { keys: BoundedList(keys) } = forms::read(&request.take_body().0)?;
    let keys = keys.into_iter().map(GivenKey::bytes).collect::<Result<Vec<_>, _>>()?;
    if request.parameters.flag("atomic")? {
        if read.level != ReadLevel::Linearizable {
            return Err(Problem::invalid("atomic requires read=linearizable"));
        }
        return Box::pin(read_atomically(&request, keys)).await;
    }
    let get = BatchGet { keyspace: request.keyspace.clone(), keys, read };
    let answer = request.gateway.batch_get(&request.call, get).await;
    let found = request.done(Operation::BatchGet, level, started, answer)?.value;
    let results = found.iter().map(|item| match item {
        Ok(found) => {
            // Expiry times use the shard's replicated clock; this offset converts them to wall
            // time.
            let ahead_ms = request.gateway.ahead_ms(found.now_ms);
            let to_json = |entry| EntryJson { ahead_ms, ..EntryJson::of(entry) };
            ReadResult::of(found.entry.as_ref().map(to_json))
        }
        Err(error) => {
            let problem = request.problem(error);
            let status = problem.status().as_u16();
            ReadResult { status, entry: None, problem: Some(problem) }
        }
    });
    forms::json(&Results { results: results.collect() })
}

/// Reads `keys` at one moment, in a transaction without writes.
async fn read_atomically(request: &ApiRequest, keys: Vec<Bytes>) -> Result<Response, Problem> {
    let started = request.gateway.now();
    let success = keys.into_iter().map(|key| TxnOperation::Get(Get { key }).into()).collect();
    let operation = Txn { success, ..Txn::default() }.into();
    let write = Write { keyspace: request.keyspace.clone(), operation, session: None };
    let answer = request.gateway.write(&request.call, write).await;
    let ApiResponse { header, value } = request.done(Operation::Txn, None, started, answer)?;
    let txn = match value {
        Outcome::Txn(txn) if txn.results_lost => {
            let text = "the history was compacted during the read";
            return Err(request.problem(&ApiError::NotReady(text.into())));
        }
        Outcome::Txn(txn) => txn,
        other => return Err(request.problem(&ApiError::unexpected("transaction", &other))),
    };
    let ahead_ms = ahead_of_entries(&request.gateway, &header, &txn);
    let results = txn.results.iter().map(|result| {
        let TxnResult::Get(Some(entry)) = result else { return ReadResult::of(None) };
        ReadResult::of(Some(EntryJson { ahead_ms: ahead_ms(entry), ..EntryJson::of(entry) }))
    });
    forms::json(&Results { results: results.collect() })
}

/// An entry to write.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GivenWrite {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    ttl: Option<String>,
    initial_ttl: Option<String>,
    if_revision: Option<u64>,
    #[serde(default)]
    if_absent: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entries {
    entries: BoundedList<GivenWrite, BATCH_OPERATIONS_MAX>,
}

#[derive(Serialize)]
struct WriteResult {
    status: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<Problem>,
}

impl GivenWrite {
    fn put(self) -> Result<Put, Problem> {
        let condition = match (self.if_revision, self.if_absent) {
            (Some(_), true) => {
                return Err(Problem::invalid("if_revision and if_absent cannot be combined"));
            }
            (Some(0), false) => return Err(Problem::invalid("if_revision must be at least 1")),
            (Some(revision), false) => Some(Condition::IfRevision(revision)),
            (None, true) => Some(Condition::IfAbsent(())),
            (None, false) => None,
        };
        let value = forms::bytes_of("value", self.value, self.value_base64)?;
        let (ttl_ms, is_initial_ttl) =
            either_ttl(self.ttl.as_deref(), self.initial_ttl.as_deref())?;
        Ok(Put {
            key: forms::key(self.key, self.key_base64)?,
            value: value.ok_or_else(|| Problem::invalid("value is required"))?,
            ttl_ms,
            is_initial_ttl,
            condition,
            ..Put::default()
        })
    }
}

/// `POST /v1/mset`.
pub(crate) async fn write(mut request: ApiRequest) -> Result<Response, Problem> {
    let started = request.gateway.now();
    let Entries { entries: BoundedList(entries) } = forms::read(&request.take_body().0)?;
    let puts = entries.into_iter().map(GivenWrite::put).collect::<Result<Vec<_>, _>>()?;
    let limit = request.gateway.limits().batch_operations_max;
    if puts.len() > limit {
        // This is checked before a session is opened for the batch.
        let text = format!("batch has {} operations; the limit is {limit}", puts.len());
        return Err(Problem::invalid(text));
    }
    let session = session(&request, &puts.iter().map(|put| &put.key).collect::<Vec<_>>()).await?;
    let items = (FIRST..).zip(puts);
    let items = items.map(|(seq, put)| BatchWriteItem { operation: put.into(), seq }).collect();
    let write = BatchWrite { keyspace: request.keyspace.clone(), items, session };
    let answer = request.gateway.batch_write(&request.call, write).await;
    let written = request.done(Operation::BatchWrite, None, started, answer)?.value;
    let results = written.into_iter().map(|item| written_result(&request, item));
    forms::json(&Results { results: results.collect() })
}

fn written_result(request: &ApiRequest, item: ItemWritten) -> WriteResult {
    let problem = match item {
        Ok(ApiResponse { value: Outcome::Applied(done), .. }) => {
            let revision = Some(done.revision.0);
            let version = Some(done.version);
            return WriteResult { status: 200, revision, version, problem: None };
        }
        Ok(ApiResponse { value: Outcome::ConditionFailed { current }, .. }) => {
            Problem::condition(current.map(|entry| entry.revision))
        }
        Ok(ApiResponse { value, .. }) => request.problem(&ApiError::unexpected("batch", &value)),
        Err(error) => request.problem(&error),
    };
    let status = problem.status().as_u16();
    WriteResult { status, revision: None, version: None, problem: Some(problem) }
}
