//! The sessions that a range (shard) has inherited from its parent in a split.
//!
//! Terms:
//! * A *session* lets a range deduplicate a client's writes by their sequence numbers. It is
//!   identified by a client id, and a *generation* numbers the client's successive ids.
//! * Its *window* lists the numbers in flight. The lowest is the *watermark*, which the client
//!   sends along. The range forgets the results below it, and rejects such numbers.
//! * An operation is *abandoned* if the client has stopped waiting for it. It is *fenced* once the
//!   range has received a watermark above it, so that it cannot run late.
//! * A range's *span* is its interval of key hashes, and its *epoch* increases with each split.
//!
//! When a split moves a key to the child, an operation in flight keeps its session and sequence
//! number, and its window stays with the parent. New operations on the child use another client id.
//! If two windows shared one session there, the watermark of one would erase results that the other
//! still needs.
//!
//! `RangeSessions` has this client's sessions in one range: the `current` one, and the `earlier`
//! ones, which were `replaced` by a new id or `inherited`. Its `generation_min` is the lowest
//! generation that the range may open.
//!
//! Invariants:
//! * A child opens no id under which this client has numbered operations in an ancestor.
//! * Operations abandoned in an ancestor are fenced in the child, even if the ancestor is fenced.
//! * An inherited session is forgotten once the child can execute none of its operations.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_model::RangeEpoch;

use super::{RangeSession, RangeSessions};

/// A session whose window belongs to another range or to none, but whose operations may run here.
#[derive(Clone, Debug)]
pub(super) struct Inherited {
    pub(super) session: Arc<RangeSession>,
    /// The last number of an operation that may reach this range.
    last: u64,
    /// The highest watermark that this range has accepted.
    pub(super) fenced: u64,
}

impl Inherited {
    /// Captures the operations of `session`. Returns `None` if none is in flight or abandoned.
    fn of(session: &Arc<RangeSession>) -> Option<Self> {
        let window = session.window.lock();
        let open = window.back().map_or(0, |slot| slot.first + slot.count as u64 - 1);
        let last = open.max(session.abandoned.load(Ordering::Relaxed));
        (last > 0).then(|| Self { session: session.clone(), last, fenced: 0 })
    }

    /// Returns the watermark that this range needs to fence the abandoned operations, if any.
    pub(super) fn fence(&self) -> Option<u64> {
        self.session.fence_up_to(self.last).filter(|watermark| *watermark > self.fenced)
    }

    /// Whether this range may still execute one of the operations.
    pub(super) fn may_execute(&self) -> bool {
        // The order matters: an operation is marked as abandoned before it leaves the window.
        let is_open = self.session.watermark().is_some_and(|lowest| lowest <= self.last);
        is_open || self.fence().is_some()
    }
}

impl RangeSessions {
    /// Takes over from `parent`, whose span at `epoch` included that of this range. The parent must
    /// already have its new epoch, so that it numbers no further operation for this span.
    pub(crate) fn inherit(&self, parent: &Self, epoch: RangeEpoch) {
        // In this order: a session is in the list before another one becomes the current one.
        let current = parent.current.load_full();
        let earlier = parent.earlier.lock();
        let mut generation_min = parent.generation_min.load(Ordering::Relaxed);
        let mut inherited = earlier.inherited.clone();
        for session in earlier.replaced.iter().chain(&current) {
            // This locks the window, so any session with a numbered operation is seen as open
            // below.
            inherited.extend(Inherited::of(session));
            // A session that was opened before the split also exists in the child.
            if session.opened.get().is_some_and(|opened| *opened <= epoch) {
                generation_min = generation_min.max(session.identity.generation + 1);
            }
        }
        drop(earlier);
        self.generation_min.fetch_max(generation_min, Ordering::Relaxed);
        self.earlier.lock().inherited.append(&mut inherited);
    }

    /// Records that the present operations of `session` may run here. It belongs to no single
    /// range, because it numbers a deletion that is sent to several.
    pub(crate) fn adopt(&self, session: &Arc<RangeSession>) {
        let mut earlier = self.earlier.lock();
        earlier.inherited.retain(Inherited::may_execute);
        earlier.inherited.extend(Inherited::of(session));
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::real::RealEntropy;
    use holdfast_model::{KeyspaceId, RangeId};

    use super::super::Sessions;
    use super::*;

    const EPOCH: RangeEpoch = RangeEpoch(1);

    fn opened(sessions: &Sessions, id: u64, slot: &RangeSessions) -> Arc<RangeSession> {
        let session = sessions.of_range(KeyspaceId(1), RangeId(id), slot);
        session.opened.set(EPOCH).unwrap();
        session
    }

    fn child_of(parent: &RangeSessions) -> RangeSessions {
        let child = RangeSessions::default();
        child.inherit(parent, EPOCH);
        child
    }

    fn fences(slot: &RangeSessions) -> Vec<u64> {
        slot.unfenced().into_iter().map(|(_, fence)| fence).collect()
    }

    #[test]
    fn all_descendants_of_a_session_share_one_other_id() {
        let (sessions, parent) = (Sessions::new(Arc::new(RealEntropy)), RangeSessions::default());
        let old = opened(&sessions, 1, &parent);
        let child = child_of(&parent);
        let grandchild = child_of(&child);
        let new = opened(&sessions, 3, &grandchild);
        assert_ne!(new.identity.bytes, old.identity.bytes);
        assert_eq!(opened(&sessions, 2, &child).identity.bytes, new.identity.bytes);
        assert!(!child.may_execute(), "nothing was in flight");
    }

    #[test]
    fn each_descendant_fences_what_was_given_up_but_spares_what_is_open() {
        let (sessions, parent) = (Sessions::new(Arc::new(RealEntropy)), RangeSessions::default());
        let old = opened(&sessions, 1, &parent);
        let [first, second, third] = [(); 3].map(|()| sessions.begin_now(&old, 1).unwrap());
        let child = child_of(&parent);
        let grandchild = child_of(&child);
        assert!(fences(&child).is_empty() && child.may_execute());
        drop((first, third));
        assert_eq!(fences(&child), [2], "the second one needs its result");
        drop(second);
        drop(sessions.begin_now(&old, 1));
        assert_eq!(fences(&child), [4], "the fourth one is for the lower half");
        child.set_fenced(RangeId(2), &old, 4);
        assert!(fences(&child).is_empty() && child.earlier.lock().inherited.is_empty());
        assert_eq!((fences(&grandchild), old.fence()), (vec![4], Some(5)));
    }
}
