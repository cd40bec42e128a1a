//! Makes linearizable reads wait for transactions across ranges that may have changed their keys.
//!
//! Such a transaction uses two-phase commit. `Prepare` stores its writes for this range (shard) as
//! a *part*, which locks their keys with *claims*. The transaction takes effect when the range that
//! coordinates it commits the decision, but this range applies the writes only later, at `Finish`.
//!
//! For example, a transaction sets `a` in range 1 and `b` in range 2. Range 1 commits, and a client
//! reads the new `a`. If it now reads `b` before range 2 has applied `Finish`, it would get the old
//! value. So that read waits until the claim on `b` is gone.
//!
//! New transactions could claim `b` again and again, and starve the read. Only the leader's queue
//! holds back younger `Prepare`s, so a follower that meets new claims sends the read there.

use std::time::Duration;

use futures_util::future::poll_immediate;
use holdfast_env::{defect, sometimes};
use holdfast_kv::{Claims, PreparedPart, ReadPoint};
use holdfast_runtime::{BoxFuture, Deadline, spawn, stall_point};
use tokio_util::task::AbortOnDropHandle;

use super::queue::Holder;
use super::waiter::{WaitError, Waiter};
use crate::error::ReadError;
use crate::replica::Replica;

/// The claims for which a read waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimWait {
    /// All of them, so that its keys show one moment.
    All,
    /// Those that exist at first, so that it misses no transaction that committed before it began.
    /// It also waits for later claims on a key that has expired while claimed: the read would miss
    /// that key, although the transaction still has it.
    InitialOnly,
}

impl Replica {
    /// Waits for the parts that conflict with `claims`, the keys of a read that [`Replica::read`]
    /// has confirmed. Returns the state (revision, log index and clock) at which to serve it.
    /// `waited` is set to the time that this took, even after an error.
    ///
    /// # Errors
    /// [`ReadError::Claimed`] at the deadline; [`ReadError::NotLeader`] if new claims keep coming.
    pub fn unclaimed_point<'a>(
        &'a self,
        claims: Claims,
        mode: ClaimWait,
        deadline: Deadline,
        waited: &'a mut Duration,
    ) -> BoxFuture<'a, Result<ReadPoint, ReadError>> {
        let replica = self.clone();
        let mut wait: BoxFuture<'static, _> = Box::pin(async move {
            let mut waiter = Waiter::new(&replica.inner, None, claims, 0, deadline);
            let point = replica.await_claims(&mut waiter, mode).await;
            (point, waiter.waited)
        });
        Box::pin(async move {
            let (point, duration) = match poll_immediate(&mut wait).await {
                Some(done) => done,
                // A forwarded read is not polled while its stream is congested. Without a task of
                // its own, it would stay at the head of the queue and block the writes behind it.
                None => {
                    AbortOnDropHandle::new(spawn(wait)).await.map_err(|_| ReadError::Stopped)?
                }
            };
            *waited = duration;
            point
        })
    }

    async fn await_claims(
        &self,
        waiter: &mut Waiter<'_>,
        mode: ClaimWait,
    ) -> Result<ReadPoint, ReadError> {
        // `holders` are the IDs of the commit attempts whose parts block the read.
        let (mut rounds, mut holders) = (0, Vec::new());
        loop {
            // It fails while a snapshot replaces the state. `CutOff` means that this replica is not
            // keeping up with a leader.
            let (point, parts) = self.reader().point_with_parts().map_err(|_| WaitError::CutOff)?;
            // A Raft snapshot can end a wait although the part is still stored afterwards. A part
            // is *overdue* if it claims a key whose TTL has passed.
            let is_awaited = |part: &&PreparedPart| {
                rounds == 0
                    || mode == ClaimWait::All
                    || holders.contains(&part.attempt.id)
                    || part.claims.is_overdue(point.clock_ms)
            };
            holders = parts.map_or_else(Vec::new, |parts| {
                let awaited = parts.conflicting(&waiter.claims).filter(is_awaited);
                awaited.map(|part| part.attempt.id).collect()
            });
            // `defect!` is true only if a test enables a seeded bug, in which a read ignores later
            // claims, or all claims.
            if holders.is_empty()
                || rounds > 0 && defect!(LATER_CLAIM_IGNORED)
                || defect!(READ_IGNORES_CLAIM)
            {
                return Ok(point);
            }
            if rounds > 1 && !self.is_leader() {
                return Err(ReadError::NotLeader { leader: self.leader().leader });
            }
            let state = &self.inner.progress.contention.state;
            waiter.enter(&mut state.lock())?;
            let is_holder = |_: &Claims, it: Holder<'_>| holders.contains(&it.attempt.id);
            while waiter.queue_behind_claims(&mut state.lock(), is_holder)?.is_some() {
                waiter.wait().await?;
            }
            rounds += 1;
            // For simulations, `sometimes!` records a rare state, and `stall_point` may pause the
            // task. `keeping_order` lets the next waiter of the queue proceed.
            sometimes!(READ_WAITED_FOR_CLAIM);
            waiter.keeping_order(stall_point("read has waited for claims")).await;
        }
    }
}

impl From<WaitError> for ReadError {
    fn from(interruption: WaitError) -> Self {
        match interruption {
            WaitError::Full => Self::Overloaded,
            WaitError::Deadline => Self::Claimed,
            WaitError::CutOff => Self::NoQuorum("its replica is not up to date".into()),
            WaitError::Stopped => Self::Stopped,
        }
    }
}
