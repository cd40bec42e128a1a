//! Conditional writes that are *pinned* to a range: their expected revision is valid only there.
//!
//! Revisions start again when a keyspace is dropped and recreated, so an old revision could match
//! by accident. Range IDs are never reused, so the client also sends the range. A range that a
//! split has created continues the revisions of its parent, so conditions carry over to it.
//!
//! A range (shard) *continues* another if it is the same range, or may have been split off from it.
//! A key's *position* is its hash, which determines its range.

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_model::{RangeId, position};

use super::KvService;
use crate::permissions::key_of;
use crate::query::{Query, QueryResult, ReadSpec};
use crate::topology::Locator;
use crate::types::{ApiError, ApiResponse, CallContext, Write};

impl KvService {
    /// Serves [`crate::api::Gateway::write_in_range`]: executes a write whose expected revision was
    /// read in `range`. Its condition fails if the key's range does not continue that one.
    pub(crate) async fn write_in_range(
        &self,
        call: &CallContext,
        Write { keyspace, operation, session }: Write,
        range: RangeId,
    ) -> Result<ApiResponse<kv::Outcome>, ApiError> {
        let keyspace = keyspace.as_str();
        self.admission.check_access(call, keyspace).await?;
        self.authorizer.allow_operation(call, keyspace, &operation)?;
        self.topology.check_operation_supported(keyspace, &operation)?;
        let key = key_of(&operation)?;
        if let Some(failed) = self.fail_if_in_other_range(call, keyspace, key, range).await? {
            return Ok(failed);
        }
        if let Some(put) = self.remote_put(keyspace, &operation) {
            return Box::pin(self.put_remote(call, keyspace, put, session)).await;
        }
        let at = position(key);
        let continues = |now: RangeId| self.topology.continues(now, range);
        let range_spans = self.topology.ranges_at(keyspace, Some(at))?;
        let Some(range_span) =
            range_spans.into_iter().find(|range_span| continues(range_span.range))
        else {
            let text = format!("range {} is not part of keyspace {keyspace:?}", range.0);
            return Err(ApiError::NotHere(text));
        };
        let mut results =
            self.router.execute_in(call, keyspace, range_span, session, &operation).await;
        let missing = || Err(ApiError::BadResult("a command returned no result".into()));
        let (header, value) = results.pop().unwrap_or_else(missing)?;
        Ok(ApiResponse { header, value })
    }

    /// Returns a failed condition if `key` is in a range that does not continue `range`.
    pub(super) async fn fail_if_in_other_range(
        &self,
        call: &CallContext,
        keyspace: &str,
        key: &Bytes,
        range: RangeId,
    ) -> Result<Option<ApiResponse<kv::Outcome>>, ApiError> {
        self.validator.limits.key(key)?;
        let locator = Locator::Position { keyspace, position: position(key) };
        let continues = |now: RangeId| self.topology.continues(now, range);
        // This node's routing table (`topology`) may lag, so only a read proves that the key is in
        // another range.
        if self.topology.resolve(locator).is_ok_and(|target| continues(target.range)) {
            return Ok(None);
        }
        let query = Query::Get(key.clone());
        let read = self.router.read(call, locator, &ReadSpec::default(), &query).await?;
        let current = match read.reply {
            _ if continues(read.header.range) => return Ok(None),
            QueryResult::Get(entry) => entry,
            QueryResult::GetMany(entries) => entries.into_iter().next().flatten(),
            other => return Err(ApiError::unexpected("get", &other)),
        };
        Ok(Some(ApiResponse {
            header: read.header,
            value: kv::Outcome::ConditionFailed { current },
        }))
    }
}
