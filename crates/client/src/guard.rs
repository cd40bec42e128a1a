//! Guards, which make a write depend on one grant of a lock, a leadership or a permit.
//!
//! Leaderships (of an election) and permits (of a semaphore) are stored in *slots*, which are keys
//! attached to the holder's lease. A grant's *fencing token* is a number that grows with every
//! grant.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use holdfast_model::{LeaseId, position};
use holdfast_wire::v1;
use holdfast_wire::v1::guard::Holder;
use xxhash_rust::xxh3::xxh3_64;

use crate::error::Error;
use crate::types::Condition;

/// One grant of a lock, a leadership or a permit, which a write can require.
///
/// The cluster applies a guarded write only while the grant holds. Otherwise the write fails with
/// [`Error::LockNotHeld`] and changes nothing, so a holder that was paused cannot overwrite its
/// successor. The keys can be in any ranges of the grant's keyspace. Requires cluster version 6.
///
/// A guard neither renews nor releases its grant. To pass it to another process, use its text form.
///
/// ```no_run
/// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// use holdfast_client::Guard;
///
/// let lock = client.lock("report").acquire().await?;
/// client.put("report/state", "running").guard(&lock).await?;
///
/// let guard: Guard = lock.guard().to_string().parse()?;
/// client.delete("report/state").guard(guard).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Guard(v1::Guard);

impl Guard {
    /// Returns the name of the lock, or the key of the slot of an election or semaphore.
    pub fn name(&self) -> &Bytes {
        &self.0.name
    }

    /// Returns the fencing token of the grant.
    pub fn fencing_token(&self) -> u64 {
        self.0.fencing_token
    }

    pub(crate) fn of_lock(name: Bytes, fencing_token: u64, owner: &[u8]) -> Self {
        Self(v1::Guard { name, fencing_token, holder: Some(Holder::OwnerHash(xxh3_64(owner))) })
    }

    pub(crate) fn of_slot(key: Bytes, fencing_token: u64, lease: LeaseId) -> Self {
        Self(v1::Guard { name: key, fencing_token, holder: Some(Holder::LeaseId(lease.0)) })
    }

    /// Returns the first compare of a transaction that requires this guard.
    pub(crate) fn into_compare(self) -> v1::Compare {
        v1::Compare { target: Some(v1::compare::Target::Guard(self.0)), ..Default::default() }
    }
}

impl From<&Self> for Guard {
    fn from(guard: &Self) -> Self {
        guard.clone()
    }
}

impl fmt::Display for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Guard {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        text.parse().map(Self).map_err(|error| Error::Invalid(error.to_string()))
    }
}

/// Returns the key hash that selects the *home* of a write to `key`, and the condition to send. The
/// home is the range (shard) that receives and deduplicates the write: that of the guard, or else
/// that of the key.
pub(crate) fn home_and_condition(
    key: &[u8],
    guard: Option<Guard>,
    condition: Option<Condition>,
) -> (u64, Option<v1::Condition>) {
    let condition = condition.map(v1::Condition::from);
    let Some(Guard(guard)) = guard else { return (position(key), condition) };
    let home = position(&guard.name);
    let guarded = v1::GuardedCondition { guard: Some(guard), condition: condition.map(Box::new) };
    (home, Some(v1::Condition { kind: Some(v1::condition::Kind::Guarded(Box::new(guarded))) }))
}
