//! The stored owners of locks, which have a mark of their user; see [`crate::lock_owners`].

use bytes::Bytes;

use super::Gateway;
use crate::lock_owners::{NOBODY, marked};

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
}
