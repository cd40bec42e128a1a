//! Writes whose condition refers to a revision of one particular range.
//!
//! Revisions start again when a keyspace is dropped and created again. Range ids never do.

use holdfast_kv as kv;
use holdfast_model::{RangeId, position};

use super::recorded::{Recorded, ran};
use super::serve::{Query, ReadSpec, Reply};
use super::write::key_of;
use super::{Gateway, Place, unexpected};
use crate::api::{self, Answer, ApiError, Call, Write};
use crate::audit::Steps;

impl Gateway {
    /// Does the same as [`Gateway::write`] for a conditional put or delete, but only in `range`. If
    /// its key belongs to another range, the condition fails.
    pub fn write_in_range<'a>(
        &'a self,
        call: &'a Call,
        request: Write,
        range: RangeId,
    ) -> api::Reply<'a, Answer<kv::Outcome>> {
        let steps = || Steps::Operations(vec![request.operation.clone()]);
        let noted = self.note(call, &request.keyspace, steps);
        self.write_in_range_unboxed(call, request, range).recorded(noted, ran)
    }

    async fn write_in_range_unboxed(
        &self,
        call: &Call,
        Write { keyspace, operation, session }: Write,
        range: RangeId,
    ) -> Result<Answer<kv::Outcome>, ApiError> {
        let keyspace = keyspace.as_str();
        self.enter(call, keyspace).await?;
        self.allow_operation(call, keyspace, &operation)?;
        self.fits_kind(keyspace, &operation)?;
        let key = key_of(&operation)?.clone();
        self.parts.limits.key(&key)?;
        let place = Place::Position { keyspace, position: position(&key) };
        // This node's map may lag, so only a read proves that the key is in another range.
        if !self.resolve(place).is_ok_and(|target| target.range == range) {
            let read = self.read(call, place, &ReadSpec::default(), &Query::Get(key)).await?;
            if read.header.range != range {
                let current = match read.reply {
                    Reply::Get(entry) => entry,
                    Reply::GetMany(entries) => entries.into_iter().next().flatten(),
                    other => return Err(unexpected("get", &other)),
                };
                let value = kv::Outcome::ConditionFailed { current };
                return Ok(Answer { header: read.header, value });
            }
        }
        let place = Place::Range { keyspace, range };
        let (header, value) = self.execute_operation(call, place, session, operation).await?;
        Ok(Answer { header, value })
    }
}
