//! The stored owners of locks, which have a mark of their user; see [`crate::lock_owners`].

use bytes::Bytes;

use super::serve::{Query, ReadSpec, Reply};
use super::{Gateway, Place, unexpected};
use crate::api::{ApiError, Call};
use crate::lock_owners::{NOBODY, differ_in_mark, marked};

/// The first cluster version in which owners have marks. Earlier nodes could not renew such a lock.
const MARKS_VERSION: u32 = 5;

impl Gateway {
    /// Returns the owner to name in calls for a secret that no caller may see in a lock's state.
    pub fn hidden_owner(&self, secret: Bytes) -> Bytes {
        self.stored_owner(secret, NOBODY)
    }

    /// Returns the owner under which a lock of `user` is stored.
    pub(super) fn stored_owner(&self, secret: Bytes, user: &str) -> Bytes {
        if self.version() >= MARKS_VERSION { marked(secret, user) } else { secret }
    }

    /// Returns the holder of the lock `name` if it has the secret of `owner` under another mark: it
    /// was acquired by another user, or at an earlier cluster version.
    pub(super) async fn holder_with_secret(
        &self,
        call: &Call,
        place: Place<'_>,
        name: &Bytes,
        owner: &Bytes,
    ) -> Result<Option<Bytes>, ApiError> {
        // A renewal is never refused for a rate.
        let spec = ReadSpec { is_admitted: true, ..ReadSpec::default() };
        match self.read(call, place, &spec, &Query::Lock(name.clone())).await?.reply {
            Reply::Lock(state) => Ok(Some(state.owner).filter(|held| differ_in_mark(held, owner))),
            other => Err(unexpected("lock", &other)),
        }
    }
}
