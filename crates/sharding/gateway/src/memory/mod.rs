//! Room for large answers: a bound on the memory that all of them use together.
//!
//! An answer that takes several reads reserves the most that it can need before it reads anything,
//! and gives back the rest. So none waits for more room while it holds some, and answers queue
//! instead of being refused. Beyond that, it may take spare room, for which it never waits.
//!
//! The size of any other answer is known only once it was read. It takes its room then. If there is
//! none, it is dropped, waits like the others while it holds nothing, and is read again. These
//! answers have room of their own, or a client that is slow to receive a long list would keep all
//! others from reading a long value. Small answers need none.
//!
//! The answer to a write cannot be read again. It takes room beside those of reads if there is any,
//! so that these wait for it, and is sent in any case.
//!
//! An answer that a node reads for another node takes no room, so no node waits for the room of
//! another. The connection between them bounds it: answers are made as fast as they are sent.

mod batch;
mod pool;

use std::sync::Arc;

use holdfast_model::limits::{ANSWER_BYTES_MAX, REQUEST_BYTES_MAX};
use holdfast_runtime::Deadline;
use holdfast_runtime::tls::Tenants;
use tokio::sync::OwnedSemaphorePermit;

use crate::errors::ApiError;
use pool::Pool;

pub(crate) use batch::{Room, too_large};

/// Largest answer that needs no room, bytes.
pub(crate) const SMALL_BYTES_MAX: usize = 1 << 20;

/// The room of an answer that is being read: in the node's memory, and in its tenant's share.
#[derive(Debug)]
pub struct AnswerRoom(OwnedSemaphorePermit, Option<OwnedSemaphorePermit>);

/// The room of an answer that was read. In the extensions of a response on a client port, it is
/// held until the response has been sent.
#[derive(Clone, Debug)]
pub struct AnswerHeld {
    _room: Arc<AnswerRoom>,
}

/// Answers are equal whatever room they take.
impl PartialEq for AnswerHeld {
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}

/// The reason why an answer cannot stay in memory: others take all the room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoRoom;

impl AnswerRoom {
    /// The room that `taken` stands for, a permit for each byte.
    pub fn of(taken: OwnedSemaphorePermit) -> Self {
        Self(taken, None)
    }

    /// The largest size that the answer may have, bytes.
    pub fn bytes(&self) -> usize {
        self.0.num_permits()
    }

    /// Gives back the room that an answer of `bytes` does not need.
    pub fn keep(mut self, bytes: usize) -> AnswerHeld {
        for room in std::iter::once(&mut self.0).chain(&mut self.1) {
            drop(room.split(room.num_permits().saturating_sub(bytes)));
        }
        AnswerHeld { _room: Arc::new(self) }
    }
}

/// The memory that the large answers of a node share. Each of its two parts is as large as that for
/// arriving requests. An answer that is not charged to a keyspace has an empty name for it.
pub(crate) struct AnswerMemory {
    /// Room for answers that are assembled from several reads.
    answers: Pool,
    /// Room for the other large answers.
    reads: Pool,
}

impl AnswerMemory {
    pub(crate) fn new(bytes_max: usize, tenants: &Arc<Tenants>) -> Self {
        Self { answers: Pool::new(bytes_max, tenants), reads: Pool::new(bytes_max, tenants) }
    }

    /// Returns the room for the answer of a batch, which it takes from that of reads as it grows.
    pub(crate) fn batch_room(&self, keyspace: &str) -> Room {
        Room::within(self.reads.unshared(keyspace))
    }

    /// Serves [`crate::api::Gateway::answer_room`].
    pub(crate) async fn answer_room(
        &self,
        keyspace: &str,
        deadline: Deadline,
    ) -> Result<AnswerRoom, ApiError> {
        self.answers.take(keyspace, ANSWER_BYTES_MAX, deadline).await
    }

    /// Serves [`crate::api::Gateway::hold_answer`].
    pub(crate) async fn hold_answer(
        &self,
        keyspace: &str,
        bytes: usize,
        deadline: Deadline,
    ) -> Result<AnswerHeld, ApiError> {
        Ok(self.answers.take(keyspace, bytes, deadline).await?.keep(bytes))
    }

    /// Serves [`crate::api::Gateway::hold_spare`].
    pub(crate) fn hold_spare(&self, keyspace: &str, bytes: usize) -> Option<AnswerHeld> {
        if self.answers.all.available_permits().checked_sub(bytes)? < self.answers.bytes_max / 2 {
            return None;
        }
        let room = self.answers.try_take(keyspace, bytes)?;
        // Half of a tenant's share stays free too.
        let left = room.1.as_ref().map(|share| share.semaphore().available_permits());
        left.is_none_or(|left| left >= self.answers.bytes_max / 4).then(|| room.keep(bytes))
    }

    /// Takes room for an answer of `bytes` that a single read has returned, unless it is small.
    pub(crate) fn hold_read(
        &self,
        keyspace: &str,
        bytes: usize,
    ) -> Result<Option<AnswerHeld>, NoRoom> {
        if bytes <= SMALL_BYTES_MAX {
            return Ok(None);
        }
        self.reads.try_take(keyspace, bytes).map(|room| Some(room.keep(bytes))).ok_or(NoRoom)
    }

    /// Serves [`crate::api::Gateway::hold_written`].
    pub(crate) fn hold_written(&self, keyspace: &str, bytes: usize) -> Option<AnswerHeld> {
        if bytes <= SMALL_BYTES_MAX {
            return None;
        }
        let take = |bytes| self.reads.try_take(keyspace, bytes);
        Some(take(bytes).or_else(|| take(0))?.keep(bytes))
    }

    /// Waits for room for the largest answer of a single read. The caller must hold no other one.
    ///
    /// # Errors
    /// As [`Self::answer_room`].
    pub(crate) async fn read_room(
        &self,
        keyspace: &str,
        deadline: Deadline,
    ) -> Result<AnswerRoom, ApiError> {
        self.reads.take(keyspace, REQUEST_BYTES_MAX, deadline).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Elsewhere, gateway_beside};

    #[test]
    fn reads_wait_for_what_writes_return_and_writes_wait_for_nothing() {
        let gateway = gateway_beside(Arc::new(Elsewhere::default()), 1);
        assert_eq!(gateway.hold_written("", SMALL_BYTES_MAX), None);
        let long = 2 * SMALL_BYTES_MAX;
        let told = gateway.hold_written("", long).unwrap();
        assert_eq!(gateway.hold_read("", long), Err(NoRoom));
        assert!(gateway.hold_written("", long).is_some());
        assert_eq!(gateway.hold_read("", long), Err(NoRoom), "the first one has not been sent");
        drop(told);
        assert!(gateway.hold_read("", long).is_ok());
    }

    #[tokio::test]
    async fn an_answer_keeps_what_it_needs_until_it_has_left() {
        let all = Arc::new(tokio::sync::Semaphore::new(100));
        let room = AnswerRoom::of(all.clone().acquire_many_owned(80).await.unwrap());
        assert_eq!((room.bytes(), all.available_permits()), (80, 20));
        let held = room.keep(30);
        assert_eq!(all.available_permits(), 70);
        let other = held.clone();
        drop(held);
        assert_eq!(all.available_permits(), 70);
        drop(other);
        assert_eq!(all.available_permits(), 100);
        let room = AnswerRoom::of(all.clone().acquire_many_owned(80).await.unwrap());
        let _held = room.keep(90);
        assert_eq!(all.available_permits(), 20, "it is not larger than its room");
    }
}
