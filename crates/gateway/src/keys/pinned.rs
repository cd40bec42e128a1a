//! Writes whose condition refers to a revision of one particular range.
//!
//! Revisions start again when a keyspace is dropped and created again. Range ids never do.

use holdfast_kv as kv;
use holdfast_model::{RangeId, position};

use super::KvService;
use crate::api::{Answer, ApiError, Call, Write};
use crate::permissions::key_of;
use crate::query::{Query, ReadSpec, Reply};
use crate::topology::Locator;

impl KvService {
    /// Serves [`crate::api::Gateway::write_in_range`].
    pub(crate) async fn write_in_range(
        &self,
        call: &Call,
        Write { keyspace, operation, session }: Write,
        range: RangeId,
    ) -> Result<Answer<kv::Outcome>, ApiError> {
        let keyspace = keyspace.as_str();
        self.admission.enter(call, keyspace).await?;
        self.authorizer.allow_operation(call, keyspace, &operation)?;
        self.topology.fits_kind(keyspace, &operation)?;
        let key = key_of(&operation)?.clone();
        self.validator.limits.key(&key)?;
        let place = Locator::Position { keyspace, position: position(&key) };
        // This node's map may lag, so only a read proves that the key is in another range.
        if !self.topology.resolve(place).is_ok_and(|target| target.range == range) {
            let read =
                self.router.read(call, place, &ReadSpec::default(), &Query::Get(key)).await?;
            if read.header.range != range {
                let current = match read.reply {
                    Reply::Get(entry) => entry,
                    Reply::GetMany(entries) => entries.into_iter().next().flatten(),
                    other => return Err(ApiError::unexpected("get", &other)),
                };
                let value = kv::Outcome::ConditionFailed { current };
                return Ok(Answer { header: read.header, value });
            }
        }
        let place = Locator::Range { keyspace, range };
        let (header, value) =
            self.router.execute_operation(call, place, session, operation).await?;
        Ok(Answer { header, value })
    }
}
