//! The client's side of sessions, which make writes execute exactly once.
//!
//! A range (shard) stores the result of each write under the client id and a sequence number. It
//! responds to a retry with the stored result. This state is the client's *session* in the range.
//!
//! Terms:
//! * The *identity* is the random client id. Its *generation* counts how often it was replaced.
//! * The *window* of a session lists its sequence numbers, from the oldest that is still in flight.
//! * The *watermark* is the lowest number in the window. Every request carries it, and the range
//!   discards the results of lower numbers and rejects these numbers.
//! * An operation is *abandoned* if the client stops waiting without a response. To *fence* it is
//!   to send a higher watermark, so that it can no longer be executed.
//!
//! For example, writes 5 and 6 are in flight, so both carry watermark 5. Write 6 succeeds, and
//! write 5 is abandoned. Write 7 then carries watermark 7, which fences a delayed copy of write 5.
//!
//! A *replacement* gives the name of a keyspace to another one, as in a restore. An operation is
//! *unanswered* until its response arrives. In a split, the new range *inherits* the sessions of
//! the old one. `RangeSessions` has this client's sessions in one range.
//!
//! Owns: the client id, the numbers of operations, the watermark of every range.
//! Invariants:
//! * A number is used for one operation only, and every attempt of it carries the same number.
//! * The watermark sent to a range never exceeds a number for which this client still needs a
//!   response from that range.
//! * An abandoned operation is not executed after a later item of a batch, unless an older
//!   operation of the same range is still in flight. That holds across identities, unless the user
//!   changes with them: see [`RangeSessions::unfenced`].
//! * An id whose session has ended is never used for another operation.
//! * Each keyspace knows the client by another id. Requests find their range by the name of the
//!   keyspace, so after a replacement a retry reaches a range that must not execute it again.
//! * If a keyspace is dropped while an operation has no response, that id is not opened in a new
//!   keyspace of the same name.
//! * All numbers of one session in a range come from one window, also after a split: see
//!   [`inheritance`].

mod inheritance;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use holdfast_env::Entropy;
use holdfast_model::limits::SESSION_UNACKNOWLEDGED_MAX;
use holdfast_model::{ClientId, KeyspaceId, RangeEpoch, RangeId};
use holdfast_wire::v1;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};

use self::inheritance::Inherited;
use crate::map::Range;

/// The id under which all ranges know a client, until one of them forgets it.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) generation: u64,
    pub(crate) bytes: Bytes,
}

impl Identity {
    /// Returns the identity under which the ranges of one keyspace know the client.
    fn within(&self, keyspace: KeyspaceId) -> Self {
        let mask = u128::from(keyspace.0).to_be_bytes();
        let bytes = self.bytes.iter().zip(mask).map(|(byte, mask)| byte ^ mask).collect();
        Self { generation: self.generation, bytes }
    }
}

/// The sessions of one client.
#[derive(Debug)]
pub(crate) struct Sessions {
    identity: ArcSwap<Identity>,
    next_seq: AtomicU64,
    /// The number of *departures* that [`Sessions::renew_after`] has handled. A departure is a
    /// range that left the cluster map while an operation in it was unanswered.
    departures: AtomicU64,
    entropy: Arc<dyn Entropy>,
    /// Held only while a range's session or the identity is replaced.
    changing: Mutex<()>,
}

impl Sessions {
    pub(crate) fn new(entropy: Arc<dyn Entropy>) -> Self {
        let identity = ArcSwap::from_pointee(random_identity(&*entropy, 0));
        Self {
            identity,
            next_seq: AtomicU64::new(1),
            departures: AtomicU64::new(0),
            entropy,
            changing: Mutex::new(()),
        }
    }

    /// Returns the generation of the identity that new operations use.
    pub(crate) fn generation(&self) -> u64 {
        self.identity.load().generation
    }

    /// Returns a session with an id of its own, which belongs to no range.
    pub(crate) fn dedicated(&self, keyspace: KeyspaceId) -> Arc<RangeSession> {
        // No identity of the client reaches this generation, so none expires with this session.
        let identity = random_identity(&*self.entropy, u64::MAX).within(keyspace);
        Arc::new(RangeSession::new(RangeId::default(), Arc::new(identity)))
    }

    /// Replaces the identity of `generation`, because a range has forgotten it.
    pub(crate) fn expire(&self, generation: u64) {
        let _changing = self.changing.lock();
        if self.identity.load().generation == generation {
            let identity = random_identity(&*self.entropy, generation + 1);
            self.identity.store(Arc::new(identity));
        }
    }

    /// Replaces the identity, so that the next operations run in other sessions.
    pub(crate) fn renew(&self) {
        self.expire(self.generation());
    }

    /// Replaces the identity if more ranges have left the map with unanswered operations than
    /// before. Their keyspace may be created again, and requests find their range by its name: a
    /// retry would run a second time if the new range had a session of the same id.
    pub(crate) fn renew_after(&self, departures: u64) {
        if self.departures.load(Ordering::Acquire) < departures {
            self.renew();
            self.departures.fetch_max(departures, Ordering::Release);
        }
    }

    /// Returns this client's session in a range, creating it if needed.
    pub(crate) fn of(&self, range: &Range) -> Arc<RangeSession> {
        self.of_range(range.descriptor.keyspace, range.id(), &range.state.session)
    }

    fn of_range(
        &self,
        keyspace: KeyspaceId,
        id: RangeId,
        slot: &RangeSessions,
    ) -> Arc<RangeSession> {
        let identity = self.identity.load();
        if let Some(session) = slot.current.load().as_ref()
            && session.identity.generation == identity.generation
        {
            return session.clone();
        }
        // A range must not use an identity that it has inherited in a split, so replace that one.
        if let Some(inherited) = slot.generation_min.load(Ordering::Relaxed).checked_sub(1) {
            self.expire(inherited);
        }
        let _changing = self.changing.lock();
        let identity = self.identity.load_full();
        if let Some(session) = slot.current.load_full() {
            if session.identity.generation == identity.generation {
                return session;
            }
            slot.earlier.lock().replaced.push(session);
        }
        let session = Arc::new(RangeSession::new(id, Arc::new(identity.within(keyspace))));
        slot.current.store(Some(session.clone()));
        session
    }

    /// Assigns numbers to `count` operations of `session`. Waits while its window is full.
    pub(crate) async fn begin(&self, session: &Arc<RangeSession>, count: usize) -> Ticket {
        let wanted = u32::try_from(count).unwrap_or(u32::MAX);
        // The semaphore is never closed, so this cannot fail. The permits are returned when the
        // window moves on (see `RangeSession::finish`).
        if let Ok(permits) = session.capacity.acquire_many(wanted).await {
            permits.forget();
        }
        self.number(session, count)
    }

    /// Like [`Sessions::begin`], but returns `None` instead of waiting.
    pub(crate) fn begin_now(&self, session: &Arc<RangeSession>, count: usize) -> Option<Ticket> {
        let wanted = u32::try_from(count).ok()?;
        session.capacity.try_acquire_many(wanted).ok()?.forget();
        Some(self.number(session, count))
    }

    /// Assigns numbers to `count` operations whose permits the caller has acquired.
    fn number(&self, session: &Arc<RangeSession>, count: usize) -> Ticket {
        session.is_used.store(true, Ordering::Relaxed);
        // The numbers are drawn under the lock of the range's window, so that they grow in
        // the order of the window.
        let mut window = session.window.lock();
        let first = self.next_seq.fetch_add(count as u64, Ordering::Relaxed);
        window.push_back(Slot { first, count, is_done: false });
        let watermark = window.front().map_or(first, |slot| slot.first);
        Ticket { session: session.clone(), first, count, watermark, answered: 0 }
    }

    /// Assigns one number to an operation that runs in several sessions at once, with a single
    /// watermark that is valid in all of them.
    pub(crate) async fn begin_everywhere(&self, sessions: &[Arc<RangeSession>]) -> Vec<Ticket> {
        let mut permits = Vec::with_capacity(sessions.len());
        for session in sessions {
            permits.extend(session.capacity.acquire().await);
            session.is_used.store(true, Ordering::Relaxed);
        }
        // The permits are kept only from here on, because this part cannot be cancelled.
        permits.into_iter().for_each(tokio::sync::SemaphorePermit::forget);
        let mut windows: Vec<_> = sessions.iter().map(|s| s.window.lock()).collect();
        let first = self.next_seq.fetch_add(1, Ordering::Relaxed);
        let mut watermark = first;
        for window in &mut windows {
            window.push_back(Slot { first, count: 1, is_done: false });
            watermark = watermark.min(window.front().map_or(first, |slot| slot.first));
        }
        drop(windows);
        let ticket = |session: &Arc<RangeSession>| {
            let session = session.clone();
            Ticket { session, first, count: 1, watermark, answered: 0 }
        };
        sessions.iter().map(ticket).collect()
    }
}

fn random_identity(entropy: &dyn Entropy, generation: u64) -> Identity {
    let bytes = ClientId(entropy.u128()).to_bytes();
    Identity { generation, bytes: Bytes::copy_from_slice(&bytes) }
}

/// Operations that were numbered together.
#[derive(Debug)]
struct Slot {
    first: u64,
    count: usize,
    is_done: bool,
}

/// One client's sessions in one range.
#[derive(Debug, Default)]
pub(crate) struct RangeSessions {
    current: ArcSwapOption<RangeSession>,
    earlier: Mutex<Earlier>,
    /// The lowest generation of an identity that the range has not inherited.
    generation_min: AtomicU64,
}

/// Sessions in which a range may still execute operations, although it gets no new ones in them.
#[derive(Debug, Default)]
struct Earlier {
    /// Sessions of earlier identities that are still in use, or have abandoned operations that the
    /// range may still execute.
    replaced: Vec<Arc<RangeSession>>,
    inherited: Vec<Inherited>,
}

impl RangeSessions {
    /// Returns the latest session, if the range has opened it.
    pub(crate) fn opened(&self) -> Option<Arc<RangeSession>> {
        self.current.load_full().filter(|session| session.opened.initialized())
    }

    /// Whether a request holds one of the sessions, and so may still number an operation in it.
    pub(crate) fn is_shared(&self) -> bool {
        // The slot holds the current one, and so does the copy that is loaded here.
        self.current.load_full().is_some_and(|session| Arc::strong_count(&session) > 2)
            || self.earlier.lock().replaced.iter().any(|session| Arc::strong_count(session) > 1)
    }

    /// Whether the range may still execute an operation that is in flight or abandoned.
    pub(crate) fn may_execute(&self) -> bool {
        let may = |session: &Arc<RangeSession>| {
            // The order matters: an operation is marked as abandoned before it leaves the window.
            let is_open = !session.window.lock().is_empty();
            is_open || session.fence().is_some()
        };
        self.current.load().as_ref().is_some_and(may) || {
            let earlier = self.earlier.lock();
            earlier.replaced.iter().any(may) || earlier.inherited.iter().any(Inherited::may_execute)
        }
    }

    /// Returns the replaced and inherited sessions in which the range may still execute abandoned
    /// operations, each with the watermark that fences them. Requests of the current session do not
    /// raise these watermarks, so they must be fenced before it is used.
    pub(crate) fn unfenced(&self) -> Vec<(Arc<RangeSession>, u64)> {
        let mut earlier = self.earlier.lock();
        let Earlier { replaced, inherited } = &mut *earlier;
        if replaced.is_empty() && inherited.is_empty() {
            return Vec::new();
        }
        // The reference count is read first: a ticket abandons its operations before it drops its
        // reference.
        replaced.retain_mut(|session| Arc::get_mut(session).is_none() || session.fence().is_some());
        inherited.retain(Inherited::may_execute);
        let own = replaced.iter().filter_map(|session| Some((session.clone(), session.fence()?)));
        let others = inherited.iter().filter_map(|one| Some((one.session.clone(), one.fence()?)));
        own.chain(others).collect()
    }

    /// Records that this range, whose id is `range`, has accepted `watermark` in `session`, or
    /// never will.
    pub(crate) fn set_fenced(&self, range: RangeId, session: &Arc<RangeSession>, watermark: u64) {
        if session.range == range {
            return session.set_fenced(watermark);
        }
        for one in &mut self.earlier.lock().inherited {
            if Arc::ptr_eq(&one.session, session) {
                one.fenced = one.fenced.max(watermark);
            }
        }
    }
}

/// One client's session in one range.
#[derive(Debug)]
pub(crate) struct RangeSession {
    pub(crate) range: RangeId,
    pub(crate) identity: Arc<Identity>,
    /// The epoch at which the range has opened the session, once it has. The session exists in the
    /// whole span of that epoch, and nowhere else.
    pub(crate) opened: OnceCell<RangeEpoch>,
    /// Whether it was used since the last renewal round.
    is_used: AtomicBool,
    /// One permit for each sequence number that still fits into the window.
    capacity: Semaphore,
    /// The highest abandoned number. The range may still execute that operation, until a request
    /// with a higher watermark arrives.
    abandoned: AtomicU64,
    /// The highest watermark that the range has accepted since the session was replaced.
    fenced: AtomicU64,
    /// Numbered operations that the range still remembers, in order. The lock makes drawing a
    /// number and appending it one step; it is held for a few instructions, never over an await.
    window: Mutex<VecDeque<Slot>>,
}

impl RangeSession {
    fn new(range: RangeId, identity: Arc<Identity>) -> Self {
        Self {
            range,
            identity,
            opened: OnceCell::new(),
            is_used: AtomicBool::new(false),
            capacity: Semaphore::new(SESSION_UNACKNOWLEDGED_MAX),
            abandoned: AtomicU64::new(0),
            fenced: AtomicU64::new(0),
            window: Mutex::new(VecDeque::new()),
        }
    }

    /// Returns the lowest unanswered number; `None` if no operation is in flight.
    pub(crate) fn watermark(&self) -> Option<u64> {
        self.window.lock().front().map(|slot| slot.first)
    }

    /// Returns the watermark that fences the abandoned operations, capped at the oldest operation
    /// in flight. Returns `None` if nothing was abandoned, or the range already has that watermark.
    fn fence(&self) -> Option<u64> {
        let fence = self.fence_up_to(u64::MAX);
        fence.filter(|watermark| *watermark > self.fenced.load(Ordering::Relaxed))
    }

    /// Returns that watermark for the numbers up to `last`, whether a range has it or not.
    fn fence_up_to(&self, last: u64) -> Option<u64> {
        let window = self.window.lock();
        let abandoned = self.abandoned.load(Ordering::Relaxed).min(last);
        let open = window.front().map_or(u64::MAX, |slot| slot.first);
        (abandoned > 0).then(|| open.min(abandoned + 1))
    }

    /// Whether the session is open in the whole span that the map gives `range`.
    pub(crate) fn is_open_in(&self, range: &Range) -> bool {
        self.opened.get().is_some_and(|epoch| *epoch <= range.descriptor.epoch)
    }

    /// Records that the range has accepted `watermark`, or never will.
    fn set_fenced(&self, watermark: u64) {
        self.fenced.fetch_max(watermark, Ordering::Relaxed);
    }

    /// Whether it was used since the last call of this method.
    pub(crate) fn take_used(&self) -> bool {
        self.is_used.swap(false, Ordering::Relaxed)
    }

    fn finish(&self, first: u64) {
        let mut window = self.window.lock();
        if let Ok(index) = window.binary_search_by_key(&first, |slot| slot.first)
            && let Some(slot) = window.get_mut(index)
        {
            slot.is_done = true;
        }
        let mut freed = 0;
        while let Some(count) = window.front().filter(|slot| slot.is_done).map(|slot| slot.count) {
            window.pop_front();
            freed += count;
        }
        drop(window);
        if freed > 0 {
            self.capacity.add_permits(freed);
        }
    }
}

/// The sequence numbers of some operations. Dropping the ticket removes them from the window, and
/// marks the operations as abandoned unless all of them got a response.
#[derive(Debug)]
pub(crate) struct Ticket {
    session: Arc<RangeSession>,
    first: u64,
    count: usize,
    watermark: u64,
    answered: usize,
}

impl Ticket {
    /// Records that one of the operations got its response.
    pub(crate) fn record_response(&mut self) {
        self.answered += 1;
    }

    /// Releases the numbers of operations that were never sent, and so need no fence.
    pub(crate) fn withdraw(mut self) {
        self.answered = self.count;
    }

    pub(crate) fn generation(&self) -> u64 {
        self.session.identity.generation
    }

    /// The session fields of the request, equal in every attempt: the number is that of the first
    /// operation, and those of the others follow it.
    pub(crate) fn tag(&self) -> v1::SessionTag {
        v1::SessionTag {
            client_id: self.session.identity.bytes.clone(),
            seq: self.first,
            watermark: self.watermark,
        }
    }

    /// The session fields of one request with the operations of several tickets, in the order in
    /// which they were numbered. The lowest of their watermarks holds in every range.
    ///
    /// `None` if there is no ticket, if the identities differ, or if that watermark is too low:
    /// * A range stores the results from the watermark on, at most [`SESSION_UNACKNOWLEDGED_MAX`],
    ///   and rejects further operations. It cannot have more results than numbers were assigned
    ///   since.
    /// * An abandoned operation must not overwrite these, so its number must be below the
    ///   watermark.
    pub(crate) fn shared_tag<'t>(
        tickets: impl IntoIterator<Item = &'t Self>,
    ) -> Option<v1::SessionTag> {
        let mut tickets = tickets.into_iter().peekable();
        let mut tag = tickets.peek()?.tag();
        let mut end = tag.seq;
        let mut abandoned = 0;
        for ticket in tickets {
            if ticket.session.identity.bytes != tag.client_id {
                return None;
            }
            tag.watermark = tag.watermark.min(ticket.watermark);
            end = ticket.first + ticket.count as u64;
            abandoned = abandoned.max(ticket.session.abandoned.load(Ordering::Relaxed));
        }
        let is_near = end - tag.watermark <= SESSION_UNACKNOWLEDGED_MAX as u64;
        (is_near && abandoned < tag.watermark).then_some(tag)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.answered < self.count {
            let last = self.first + self.count as u64 - 1;
            self.session.abandoned.fetch_max(last, Ordering::Relaxed);
        }
        // This comes last: once the window has moved on, the next request has to know the above.
        self.session.finish(self.first);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::real::RealEntropy;

    use super::*;

    fn sessions() -> (Sessions, RangeSessions) {
        (Sessions::new(Arc::new(RealEntropy)), RangeSessions::default())
    }

    #[tokio::test]
    async fn the_watermark_is_the_lowest_unanswered_number() {
        let (sessions, slot) = sessions();
        let session = sessions.of_range(KeyspaceId(1), RangeId(1), &slot);
        let a = sessions.begin(&session, 1).await;
        let b = sessions.begin(&session, 3).await;
        let c = sessions.begin(&session, 1).await;
        assert_eq!((a.first, b.first, c.first), (1, 2, 5));
        assert_eq!(c.tag().watermark, 1);
        drop(b);
        assert_eq!(session.watermark(), Some(1), "an answer behind an open one moves nothing");
        drop(a);
        assert_eq!(session.watermark(), Some(5));
        drop(c);
        assert_eq!(session.watermark(), None);
        let d = sessions.begin(&session, 1).await;
        assert_eq!((d.tag().seq, d.tag().watermark), (6, 6));
    }

    #[test]
    fn ranges_share_an_id_only_within_their_keyspace() {
        let (sessions, _) = sessions();
        let id = |keyspace, range| {
            let slot = RangeSessions::default();
            sessions.of_range(KeyspaceId(keyspace), RangeId(range), &slot).identity.bytes.clone()
        };
        assert_eq!(id(1, 1), id(1, 2));
        assert_ne!(id(1, 1), id(2, 3));
    }

    #[tokio::test]
    async fn a_renewed_identity_is_that_of_the_next_operations_only() {
        let (sessions, slot) = sessions();
        let before = sessions.begin(&sessions.of_range(KeyspaceId(1), RangeId(1), &slot), 1).await;
        let client = before.tag().client_id;
        sessions.renew();
        let after = sessions.begin(&sessions.of_range(KeyspaceId(1), RangeId(1), &slot), 1).await;
        assert_ne!(after.tag().client_id, client);
        assert_eq!(before.tag().client_id, client);
    }

    #[tokio::test]
    async fn a_replaced_session_is_kept_until_nothing_that_it_gave_up_can_be_executed() {
        let (sessions, slot) = sessions();
        let fences = || slot.unfenced().into_iter().map(|(_, fence)| fence).collect::<Vec<_>>();
        let old = sessions.of_range(KeyspaceId(1), RangeId(1), &slot);
        let [first, second, third] = [(); 3].map(|()| sessions.begin_now(&old, 1).unwrap());
        sessions.renew();
        sessions.of_range(KeyspaceId(1), RangeId(1), &slot);
        assert!(fences().is_empty(), "nothing is given up yet");
        drop((first, third));
        assert_eq!(fences(), [2], "the second one needs its answer");
        old.set_fenced(2);
        assert!(fences().is_empty());
        drop((second, old));
        assert_eq!(fences(), [4]);
        slot.unfenced().into_iter().for_each(|(old, fence)| old.set_fenced(fence));
        assert!(fences().is_empty() && slot.earlier.lock().replaced.is_empty());
    }

    #[tokio::test]
    async fn no_more_operations_are_numbered_than_a_range_remembers() {
        let (sessions, slot) = sessions();
        let session = sessions.of_range(KeyspaceId(1), RangeId(1), &slot);
        let open = sessions.begin(&session, 1).await;
        for _ in 1..SESSION_UNACKNOWLEDGED_MAX {
            drop(sessions.begin(&session, 1).await);
        }
        // All but the first are answered, but the range must remember them because of the first.
        let blocked = sessions.begin(&session, 1);
        tokio::pin!(blocked);
        assert!(futures_util::poll!(&mut blocked).is_pending());
        drop(open);
        assert_eq!(blocked.await.first, SESSION_UNACKNOWLEDGED_MAX as u64 + 1);
    }

    #[tokio::test]
    async fn operations_of_several_ranges_share_a_request_unless_a_watermark_is_far_behind() {
        let (sessions, slots) = (sessions().0, [(); 3].map(|()| RangeSessions::default()));
        let in_range = |id: usize| sessions.of_range(KeyspaceId(1), RangeId(id as u64), &slots[id]);
        let open = sessions.begin(&in_range(1), 1).await;
        let number = |(id, count)| sessions.begin_now(&in_range(id), count).unwrap();
        let answer = |mut ticket: Ticket| (0..ticket.count).for_each(|_| ticket.record_response());
        let both = || [(1, 1), (2, 250)].map(number);
        let tickets = both();
        let tag = Ticket::shared_tag(&tickets).unwrap();
        assert_eq!((tag.seq, tag.watermark), (2, 1));
        tickets.into_iter().for_each(answer);
        (0..4).for_each(|_| answer(number((2, 250))));
        assert!(Ticket::shared_tag(&both()).is_none(), "range 2 may remember 1,250 answers");
        drop(open);
        assert!(Ticket::shared_tag(&both()).is_some());
        let one = sessions.begin_now(&in_range(1), 1).unwrap();
        sessions.expire(one.generation());
        let other = sessions.begin_now(&in_range(2), 1).unwrap();
        assert!(Ticket::shared_tag([&one, &other]).is_none(), "a request has one client id");
    }

    #[tokio::test]
    async fn nothing_is_numbered_that_would_have_to_wait() {
        let (sessions, slot) = sessions();
        let session = sessions.of_range(KeyspaceId(1), RangeId(1), &slot);
        let open = sessions.begin_now(&session, SESSION_UNACKNOWLEDGED_MAX).unwrap();
        assert!(sessions.begin_now(&session, 1).is_none());
        drop(open);
        assert!(sessions.begin_now(&session, 1).is_some());
    }

    #[tokio::test]
    async fn a_forgotten_identity_is_replaced_once_and_its_tickets_keep_it() {
        let (sessions, slot) = sessions();
        let old = sessions.of_range(KeyspaceId(1), RangeId(1), &slot);
        let ticket = sessions.begin(&old, 1).await;
        sessions.expire(ticket.generation());
        sessions.expire(ticket.generation());
        let fresh = sessions.of_range(KeyspaceId(1), RangeId(1), &slot);
        assert_eq!(fresh.identity.generation, 1);
        assert_ne!(fresh.identity.bytes, old.identity.bytes);
        assert_eq!(ticket.tag().client_id, old.identity.bytes);
        let next = sessions.begin(&fresh, 1).await;
        assert_eq!(next.tag().seq, 2, "numbers go on over identities");
    }

    #[tokio::test]
    async fn an_operation_in_several_ranges_carries_a_watermark_that_holds_in_each() {
        let (sessions, slot) = sessions();
        let other_slot = RangeSessions::default();
        let one = sessions.of_range(KeyspaceId(1), RangeId(1), &slot);
        let two = sessions.of_range(KeyspaceId(1), RangeId(2), &other_slot);
        let open = sessions.begin(&one, 1).await;
        let tickets = sessions.begin_everywhere(&[one.clone(), two.clone()]).await;
        assert!(tickets.iter().all(|t| t.tag().seq == 2 && t.tag().watermark == 1));
        drop(open);
        drop(tickets);
        assert_eq!((one.watermark(), two.watermark()), (None, None));
    }
}
