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

use std::sync::Arc;

use holdfast_model::limits::{ANSWER_BYTES_MAX, REQUEST_BYTES_MAX};
use holdfast_runtime::Deadline;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::api::ApiError;

pub(crate) use batch::{Room, too_large};

/// Largest answer that needs no room, bytes.
pub(crate) const SMALL_BYTES_MAX: usize = 1 << 20;

/// The room of an answer that is being read.
#[derive(Debug)]
pub struct AnswerRoom(OwnedSemaphorePermit);

/// The room of an answer that was read. In the extensions of a response on a client port, it is
/// held until the response has been sent.
#[derive(Clone, Debug)]
pub struct AnswerHeld {
    _room: Arc<OwnedSemaphorePermit>,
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
        Self(taken)
    }

    /// The largest size that the answer may have, bytes.
    pub fn bytes(&self) -> usize {
        self.0.num_permits()
    }

    /// Gives back the room that an answer of `bytes` does not need.
    pub fn keep(self, bytes: usize) -> AnswerHeld {
        let Self(mut room) = self;
        drop(room.split(room.num_permits().saturating_sub(bytes)));
        AnswerHeld { _room: Arc::new(room) }
    }
}

/// Room for all large answers of a kind: as much as for arriving requests.
fn room_of_all(bytes_max: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(bytes_max.min(Semaphore::MAX_PERMITS)))
}

/// The memory that the large answers of a node share.
pub(crate) struct AnswerMemory {
    /// Room for answers that are assembled from several reads, bytes.
    answers: Arc<Semaphore>,
    /// Room for the other large answers, bytes.
    reads: Arc<Semaphore>,
    /// The size of each of the two.
    bytes_max: usize,
}

impl AnswerMemory {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { answers: room_of_all(bytes_max), reads: room_of_all(bytes_max), bytes_max }
    }

    /// Returns the room for the answer of a batch, which it takes from that of reads as it grows.
    pub(crate) fn batch_room(&self) -> Room {
        Room::within(self.reads.clone())
    }

    /// Serves [`crate::api::Gateway::answer_room`].
    pub(crate) async fn answer_room(&self, deadline: Deadline) -> Result<AnswerRoom, ApiError> {
        self.room_in(&self.answers, ANSWER_BYTES_MAX, deadline).await
    }

    /// Serves [`crate::api::Gateway::hold_answer`].
    pub(crate) async fn hold_answer(
        &self,
        bytes: usize,
        deadline: Deadline,
    ) -> Result<AnswerHeld, ApiError> {
        Ok(self.room_in(&self.answers, bytes, deadline).await?.keep(bytes))
    }

    /// Serves [`crate::api::Gateway::hold_spare`].
    pub(crate) fn hold_spare(&self, bytes: usize) -> Option<AnswerHeld> {
        if self.answers.available_permits().checked_sub(bytes)? < self.bytes_max / 2 {
            return None;
        }
        let taken = self.answers.clone().try_acquire_many_owned(self.permits(bytes)).ok()?;
        Some(AnswerRoom(taken).keep(bytes))
    }

    /// Takes room for an answer of `bytes` that a single read has returned, unless it is small.
    pub(crate) fn hold_read(&self, bytes: usize) -> Result<Option<AnswerHeld>, NoRoom> {
        if bytes <= SMALL_BYTES_MAX {
            return Ok(None);
        }
        let taken = self.reads.clone().try_acquire_many_owned(self.permits(bytes));
        taken.map(|room| Some(AnswerRoom(room).keep(bytes))).map_err(|_| NoRoom)
    }

    /// Serves [`crate::api::Gateway::hold_written`].
    pub(crate) fn hold_written(&self, bytes: usize) -> Option<AnswerHeld> {
        if bytes <= SMALL_BYTES_MAX {
            return None;
        }
        let take = |permits| self.reads.clone().try_acquire_many_owned(permits).ok();
        let taken = take(self.permits(bytes)).or_else(|| take(0))?;
        Some(AnswerRoom(taken).keep(bytes))
    }

    /// Waits for room for the largest answer of a single read. The caller must hold no other one.
    ///
    /// # Errors
    /// As [`Self::answer_room`].
    pub(crate) async fn read_room(&self, deadline: Deadline) -> Result<AnswerRoom, ApiError> {
        self.room_in(&self.reads, REQUEST_BYTES_MAX, deadline).await
    }

    async fn room_in(
        &self,
        all: &Arc<Semaphore>,
        bytes: usize,
        deadline: Deadline,
    ) -> Result<AnswerRoom, ApiError> {
        let taken = deadline.limit(all.clone().acquire_many_owned(self.permits(bytes))).await;
        let late = |_| ApiError::Deadline("other large responses are still being sent".into());
        let closed = |_| ApiError::NotReady("the node is stopping".into());
        taken.map_err(late)?.map_err(closed).map(AnswerRoom)
    }

    /// Returns the permits of an answer: those of all answers for one that is larger.
    fn permits(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.bytes_max)).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Elsewhere, gateway_beside};

    #[test]
    fn reads_wait_for_what_writes_return_and_writes_wait_for_nothing() {
        let gateway = gateway_beside(Arc::new(Elsewhere::default()), 1);
        assert_eq!(gateway.hold_written(SMALL_BYTES_MAX), None);
        let long = 2 * SMALL_BYTES_MAX;
        let told = gateway.hold_written(long).unwrap();
        assert_eq!(gateway.hold_read(long), Err(NoRoom));
        assert!(gateway.hold_written(long).is_some());
        assert_eq!(gateway.hold_read(long), Err(NoRoom), "the first one has not been sent");
        drop(told);
        assert!(gateway.hold_read(long).is_ok());
    }

    #[tokio::test]
    async fn an_answer_keeps_what_it_needs_until_it_has_left() {
        let all = room_of_all(100);
        let room = AnswerRoom(all.clone().acquire_many_owned(80).await.unwrap());
        assert_eq!((room.bytes(), all.available_permits()), (80, 20));
        let held = room.keep(30);
        assert_eq!(all.available_permits(), 70);
        let other = held.clone();
        drop(held);
        assert_eq!(all.available_permits(), 70);
        drop(other);
        assert_eq!(all.available_permits(), 100);
        let room = AnswerRoom(all.clone().acquire_many_owned(80).await.unwrap());
        let _held = room.keep(90);
        assert_eq!(all.available_permits(), 20, "it is not larger than its room");
    }
}
