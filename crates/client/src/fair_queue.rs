//! A fair queue for a number of slots, stored in ordinary keys. Semaphores and elections use it.
//!
//! A *party* is a client that waits for a slot or holds one. Its *place* is the key that marks its
//! position in the queue.
//!
//! ```text
//! semaphore/{NAME}/places/<lease id>   the number of slots    one per party
//! semaphore/{NAME}/slots/<number>      the party's value      one per party that holds a slot
//! ```
//!
//! All keys share a `{tag}` (the part in braces, which alone is hashed) and therefore a range
//! (shard). Both keys of a party are attached to its lease, so they are deleted in one revision
//! when it leaves or stops renewing the lease. The queue is ordered by the create revisions of the
//! places.
//!
//! A party takes a free slot once there are fewer places before its own than there are slots. It
//! uses a transaction that checks that its place exists and that the slot is free. The revision of
//! that transaction is the fencing token. The number of places before a party can only fall, so no
//! party overtakes another, and every eligible party finds a free slot.
//!
//! For example, A, B and C join a queue with two slots. A and B take slots 0 and 1, and C watches
//! for deletions. When A's lease is revoked, C has one place before its own, and takes slot 0.
//!
//! The parties must agree on the number of slots: one that finds another number in a
//! place before its own leaves the queue. No other key records the number, so an empty
//! queue leaves nothing behind.
//!
//! The server knows this layout, so that a permission for the name covers the keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use holdfast_model::limits::SCAN_PAGE_KEYS_MAX;
use holdfast_model::{LeaseId, Revision};
use holdfast_runtime::{Backoff, Deadline, Elapsed, sleep};

use crate::attempts::as_unknown;
use crate::client::Client;
use crate::error::{Error, SLOTS_HELD};
use crate::guard::Guard;
use crate::lease::{KeepAlive, Lease};
use crate::operation::{Compare, Operation};
use crate::streams::shared_position;
use crate::tenure::RENEWALS_PER_TTL;
use crate::types::{Entry, ReadLevel};

/// Maximum number of slots of a queue.
pub(crate) const SLOTS_MAX: u32 = 1_000;
/// Maximum number of parties that wait or hold a slot; bounds the size of one read of the queue.
const PARTIES_MAX: usize = 2_000;
/// Longest name. With the prefix, tag and suffix, it fits the key size that every
/// configuration guarantees.
const NAME_BYTES_MAX: usize = 200;
/// Longest value of a party; the same as for a lock.
const VALUE_BYTES_MAX: usize = 1_024;
/// Time after which a party may try again to join a full queue.
const FULL_PAUSE: Duration = Duration::from_secs(2);
/// Time for which a party that stops waiting tries to revoke its lease before it returns.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(250);
/// The backoff for a queue or an election. After a success, the next attempt is not delayed.
pub(crate) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(5), Duration::from_millis(500)).immediate_first();
/// Longest time without events before the queue is read again, unless the TTL is longer.
const REREAD_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// The common prefix of a queue's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QueueKeys {
    base: String,
}

impl QueueKeys {
    /// Returns the key prefix of the queue `name` of a `kind` (semaphore or election); a
    /// `{tag}` in the name is kept.
    ///
    /// # Errors
    /// [`Error::Invalid`], [`Error::TooLarge`]: the name cannot be used.
    pub(crate) fn new(kind: &str, name: &[u8]) -> Result<Self, Error> {
        if name.len() > NAME_BYTES_MAX {
            let bound = NAME_BYTES_MAX as u64;
            let message =
                format!("{kind} name of {} bytes exceeds the limit of {bound} bytes", name.len());
            return Err(Error::TooLarge { message, bound });
        }
        let text = std::str::from_utf8(name).ok().filter(|text| !text.is_empty());
        let invalid = |why| Error::Invalid(format!("{kind} name {why}"));
        let text = text.ok_or_else(|| invalid("must be UTF-8 and must not be empty"))?;
        // A name without a tag of its own becomes the tag.
        let base = match shared_position(name) {
            Some(_) => format!("{kind}/{text}/"),
            None => format!("{kind}/{{{text}}}/"),
        };
        match shared_position(base.as_bytes()) {
            Some(_) => Ok(Self { base }),
            None => Err(invalid("must not begin with }")),
        }
    }

    /// Adds the keys and the permission that they need to an error that denies access.
    pub(crate) fn explain(&self, error: Error) -> Error {
        match error {
            // Other texts already give a reason.
            Error::PermissionDenied(text) if text == "permission denied" => {
                Error::PermissionDenied(format!(
                    "the keys below {:?} require `all` on a prefix of the name, or \
                     `read,write,watch` on these keys; servers of version 0.1.0 and names that \
                     end in `/slots`, `/places` or `}}` always require the latter; see \
                     `holdfast auth role grant`",
                    self.base
                ))
            }
            other => other,
        }
    }

    fn place(&self, lease: LeaseId) -> String {
        format!("{}places/{lease}", self.base)
    }

    /// Key of slot `number`.
    pub(crate) fn slot(&self, number: u32) -> String {
        format!("{}slots/{number}", self.base)
    }

    /// Parses a key of this queue.
    fn parse(&self, key: &[u8]) -> Option<QueueKey> {
        let rest = std::str::from_utf8(key.strip_prefix(self.base.as_bytes())?).ok()?;
        if let Some(lease) = rest.strip_prefix("places/") {
            return u64::from_str_radix(lease, 16).ok().map(|id| QueueKey::Place(LeaseId(id)));
        }
        rest.strip_prefix("slots/")?.parse().ok().map(QueueKey::Slot)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QueueKey {
    Place(LeaseId),
    Slot(u32),
}

/// The contents of a queue at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct View {
    revision: Revision,
    /// In order of arrival: create revision, lease, and the number of slots it declares.
    places: Vec<(Revision, LeaseId, u32)>,
    /// The occupied slots with their holders' entries.
    pub(crate) slots: BTreeMap<u32, Entry>,
}

/// A party's position in the queue.
#[derive(Clone, Debug, PartialEq, Eq)]
enum QueuePosition {
    /// Its lease has ended.
    Gone,
    /// These parties are ahead of it.
    Behind(BTreeSet<LeaseId>),
    /// It is eligible, and may take this slot.
    Eligible(u32),
}

impl View {
    fn add(&mut self, keys: &QueueKeys, entry: Entry) {
        match keys.parse(&entry.key) {
            Some(QueueKey::Place(lease)) => {
                let text = std::str::from_utf8(&entry.value).ok();
                let slots = text.and_then(|text| text.parse().ok()).unwrap_or_default();
                self.places.push((entry.create_revision, lease, slots));
            }
            Some(QueueKey::Slot(number)) => drop(self.slots.insert(number, entry)),
            None => {}
        }
    }

    /// The number of slots declared by the first party in the queue; 0 if it is empty.
    pub(crate) fn slots_max(&self) -> u32 {
        self.places.first().map_or(0, |(_, _, slots)| *slots)
    }

    /// The number of parties that wait for their turn.
    pub(crate) fn waiting(&self) -> usize {
        let holds = |lease| self.slots.values().any(|slot| slot.lease == Some(lease));
        self.places.iter().filter(|(_, lease, _)| !holds(*lease)).count()
    }

    /// Returns the position of the party with `lease`, which declares `slots` slots.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`]: a party ahead of it declares another number.
    /// [`Error::Overloaded`]: the queue is full.
    fn position_of(&self, lease: LeaseId, slots: u32) -> Result<QueuePosition, Error> {
        let Some(rank) = self.places.iter().position(|(_, other, _)| *other == lease) else {
            return Ok(QueuePosition::Gone);
        };
        let before = self.places.get(..rank).unwrap_or_default();
        if let Some((_, _, theirs)) = before.iter().find(|(_, _, theirs)| *theirs != slots) {
            let text = format!("other clients use {theirs} permits, but {slots} were requested");
            return Err(Error::FailedPrecondition(text));
        }
        if rank >= PARTIES_MAX {
            let message = format!("the queue has reached its limit of {PARTIES_MAX} clients");
            return Err(Error::Overloaded { message, retry_after: FULL_PAUSE });
        }
        let holders: BTreeSet<_> = self.slots.values().filter_map(|slot| slot.lease).collect();
        // Eligible parties take the free slots in queue order, so that they do not collide.
        let turn = before.iter().filter(|(_, other, _)| !holders.contains(other)).count();
        let free = (0..slots).filter(|number| !self.slots.contains_key(number)).nth(turn);
        Ok(match free {
            Some(slot) if rank < slots as usize => QueuePosition::Eligible(slot),
            _ => QueuePosition::Behind(before.iter().map(|(_, other, _)| *other).collect()),
        })
    }
}

/// A queue, and the settings with which a party joins it.
#[derive(Clone, Debug)]
pub(crate) struct FairQueue {
    pub(crate) client: Client,
    pub(crate) keys: QueueKeys,
    pub(crate) slots: u32,
    pub(crate) ttl: Duration,
    pub(crate) value: Bytes,
}

impl FairQueue {
    /// Takes a slot, waiting for up to `patience`.
    ///
    /// # Errors
    /// [`Error::Deadline`]: its turn did not come in time. [`Error::Unknown`]: a place or slot that
    /// was taken is released in the background. Otherwise as [`View::position_of`] and any call.
    pub(crate) async fn take(self, patience: Duration) -> Result<HeldSlot, Error> {
        self.join_and_wait(patience).await.map_err(|error| self.keys.explain(error))
    }

    async fn join_and_wait(&self, patience: Duration) -> Result<HeldSlot, Error> {
        self.check()?;
        let deadline = Deadline::after(patience);
        let late = |last: &str| Error::Deadline { deadline: patience, last: last.to_owned() };
        loop {
            let ticket = deadline.limit(self.join()).await;
            let ticket =
                ticket.unwrap_or_else(|_| Err(late("no response while joining the queue")))?;
            let turn = deadline.limit(self.wait_for_turn(&ticket)).await;
            match turn.unwrap_or_else(|_| Err(late(SLOTS_HELD))) {
                Ok(Some((slot, token))) => return Ok(self.hold(ticket, slot, token)),
                // The lease expired: join again at the end of the queue.
                Ok(None) => {}
                Err(error) => {
                    ticket.give_up().await;
                    return Err(error);
                }
            }
        }
    }

    /// Takes a slot if it is this party's turn at once; otherwise returns the state of the queue.
    /// It ends by the client's deadline, plus the time to leave the queue.
    ///
    /// # Errors
    /// As [`FairQueue::take`].
    pub(crate) async fn try_take(self) -> Result<Result<HeldSlot, View>, Error> {
        self.join_and_try().await.map_err(|error| self.keys.explain(error))
    }

    async fn join_and_try(&self) -> Result<Result<HeldSlot, View>, Error> {
        self.check()?;
        let total = self.client.deadline;
        let mut backoff = BACKOFF;
        let deadline = Deadline::after(total);
        let late = |Elapsed| Error::Deadline { deadline: total, last: "no response".to_owned() };
        while backoff.sleep_within(deadline, &*self.client.inner.environment.entropy).await {
            let ticket = deadline.limit(self.join()).await.map_err(late)??;
            let mut view = deadline.limit(self.read_queue()).await.map_err(late)??;
            match view.position_of(ticket.lease.id(), self.slots)? {
                QueuePosition::Gone => {}
                QueuePosition::Behind(_) => {
                    view.places.retain(|(_, lease, _)| *lease != ticket.lease.id());
                    ticket.give_up().await;
                    return Ok(Err(view));
                }
                QueuePosition::Eligible(slot) => {
                    let seized = deadline.limit(self.take_slot(&ticket, slot)).await;
                    match seized.map_err(|elapsed| as_unknown(&late(elapsed)))?? {
                        Some(token) => return Ok(Ok(self.hold(ticket, slot, token))),
                        // Another party saw the queue differently and took the slot. There
                        // may still be a free one.
                        None => ticket.give_up().await,
                    }
                }
            }
        }
        let last = "every attempt lost its queue position or its slot".to_owned();
        Err(Error::Deadline { deadline: total, last })
    }

    /// Reads the queue.
    ///
    /// # Errors
    /// As for any read.
    pub(crate) async fn read_queue(&self) -> Result<View, Error> {
        let mut scan = self.client.scan(self.keys.base.clone()).start()?;
        let mut view = View::default();
        for _ in 0..=(PARTIES_MAX + SLOTS_MAX as usize) / SCAN_PAGE_KEYS_MAX {
            let page = scan.next_page().await.map_err(|error| self.keys.explain(error))?;
            let Some(page) = page else { break };
            if let Some(point) = page.points.first() {
                view.revision = point.revision;
            }
            page.entries.into_iter().for_each(|entry| view.add(&self.keys, entry));
        }
        view.places.sort_unstable();
        Ok(view)
    }

    fn check(&self) -> Result<(), Error> {
        if self.slots == 0 || self.slots > SLOTS_MAX {
            let text =
                format!("a semaphore must have 1 to {SLOTS_MAX} permits, got {}", self.slots);
            return Err(Error::Invalid(text));
        }
        if self.value.len() > VALUE_BYTES_MAX {
            let bound = VALUE_BYTES_MAX as u64;
            let message =
                format!("value of {} bytes exceeds the limit of {bound} bytes", self.value.len());
            return Err(Error::TooLarge { message, bound });
        }
        Ok(())
    }

    /// Waits for the turn of `ticket` and takes a slot; returns `None` if its lease has ended.
    async fn wait_for_turn(&self, ticket: &QueueTicket) -> Result<Option<(u32, u64)>, Error> {
        let mut backoff = BACKOFF;
        // The lease bounds this loop: without responses, it is lost after its TTL.
        while !ticket.alive.is_lost() {
            backoff.sleep_with_jitter(&*self.client.inner.environment.entropy).await;
            match self.step(ticket).await {
                Ok(SlotAttempt::Taken(slot, token)) => return Ok(Some((slot, token))),
                Ok(SlotAttempt::Gone) => break,
                Ok(SlotAttempt::Again) => backoff = BACKOFF,
                Ok(SlotAttempt::Refused(error)) => return Err(error),
                // The watch cannot follow the queue from where it was read.
                Err(Error::Compacted { .. } | Error::FutureRevision { .. }) => {}
                Err(error) if error.is_retryable() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    async fn step(&self, ticket: &QueueTicket) -> Result<SlotAttempt, Error> {
        let view = self.read_queue().await?;
        let position = match view.position_of(ticket.lease.id(), self.slots) {
            Ok(position) => position,
            Err(error) => return Ok(SlotAttempt::Refused(error)),
        };
        match position {
            QueuePosition::Gone => Ok(SlotAttempt::Gone),
            QueuePosition::Behind(before) => {
                tokio::select! {
                    () = ticket.alive.lost() => Ok(SlotAttempt::Gone),
                    step = self.wait(ticket, before, view.revision) => step,
                }
            }
            QueuePosition::Eligible(slot) => Ok(match self.take_slot(ticket, slot).await? {
                Some(token) => SlotAttempt::Taken(slot, token),
                None => SlotAttempt::Again,
            }),
        }
    }

    /// Appends a place to the queue.
    async fn join(&self) -> Result<QueueTicket, Error> {
        let lease = self.client.grant_lease(self.keys.base.clone(), self.ttl).await?;
        let ticket = QueueTicket { alive: lease.keep_claim(), lease, is_open: true };
        let key = self.keys.place(ticket.lease.id());
        let slots = self.slots.to_string();
        match self.client.put(key, slots).lease(ticket.lease.id()).await {
            // If the lease has already ended, the next read of the queue shows it.
            Ok(_) | Err(Error::LeaseNotFound(_)) => Ok(ticket),
            Err(error) => Err(error),
        }
    }

    /// Waits until enough parties have left that it may be this party's turn.
    async fn wait(
        &self,
        ticket: &QueueTicket,
        mut before: BTreeSet<LeaseId>,
        seen: Revision,
    ) -> Result<SlotAttempt, Error> {
        let watch = self.client.watch_prefix(self.keys.base.clone()).no_puts();
        let mut watch = watch.from_revision(Revision(seen.0 + 1)).start().await?;
        loop {
            // The node that serves the watch may have fallen behind its peers, so the queue itself
            // is read again if no event arrives for a long time.
            let reread_at =
                Deadline::after(self.client.inner.jitter(self.reread_interval(before.len())));
            let batch = match reread_at.limit(watch.next()).await {
                Ok(Ok(batch)) => batch,
                Ok(Err(error)) => return Err(error),
                Err(Elapsed) => return Ok(SlotAttempt::Again),
            };
            for event in batch.events {
                match self.keys.parse(&event.entry.key) {
                    Some(QueueKey::Place(lease)) if lease == ticket.lease.id() => {
                        return Ok(SlotAttempt::Gone);
                    }
                    Some(QueueKey::Place(lease)) => drop(before.remove(&lease)),
                    Some(QueueKey::Slot(_)) | None => {}
                }
            }
            if before.len() < self.slots as usize {
                return Ok(SlotAttempt::Again);
            }
        }
    }

    /// Time for which a party behind `before` others waits for an event before it reads the queue
    /// again: one TTL for each party that must leave first, and one more. So the next in line
    /// notices soon, and a long queue is not read all the time.
    fn reread_interval(&self, before: usize) -> Duration {
        let waits_for = before.saturating_sub(self.slots as usize) + 2;
        let ttls = u32::try_from(waits_for).unwrap_or(u32::MAX);
        self.ttl.saturating_mul(ttls).min(REREAD_INTERVAL_MAX.max(self.ttl))
    }

    /// Returns the handle of a slot that `ticket` has taken. It is lost with its lease or its key.
    fn hold(&self, mut ticket: QueueTicket, slot: u32, token: u64) -> HeldSlot {
        let lease = ticket.lease.id();
        let key = Bytes::from(self.keys.slot(slot));
        let guard = Guard::of_slot(key.clone(), token, lease);
        let read = self.client.get(key.clone()).level(ReadLevel::Linearizable);
        let pause = ticket.lease.ttl() / RENEWALS_PER_TTL;
        // A read that fails proves nothing. If the range is unavailable, the renewals fail too.
        ticket.alive = ticket.lease.keep_claim_unless(async move {
            loop {
                sleep(pause).await;
                if let Ok(found) = read.clone().await
                    && found.is_none_or(|entry| entry.lease != Some(lease))
                {
                    tracing::warn!(key = %key.escape_ascii(), "lost a leadership or permit");
                    return;
                }
            }
        });
        HeldSlot { ticket, slot, guard }
    }

    /// Takes `slot`; returns `None` if it is occupied or the party's place is gone.
    async fn take_slot(&self, ticket: &QueueTicket, slot: u32) -> Result<Option<u64>, Error> {
        let lease = ticket.lease.id();
        let slot = self.keys.slot(slot);
        let taking = self
            .client
            .txn()
            .when(Compare::exists(self.keys.place(lease)))
            .when(Compare::missing(slot.clone()))
            .then(Operation::put(slot, self.value.clone()).lease(lease));
        match taking.await {
            Ok(answer) => Ok(answer.succeeded.then_some(answer.revision.0)),
            Err(Error::LeaseNotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// The result of one attempt to take a slot.
enum SlotAttempt {
    Taken(u32, u64),
    /// The party's place in the queue is lost.
    Gone,
    /// The party cannot wait in this queue, however patient it is.
    Refused(Error),
    Again,
}

/// A party's place in the queue, with its lease. Dropping it leaves the queue in the background.
#[derive(Debug)]
struct QueueTicket {
    lease: Lease,
    alive: KeepAlive,
    is_open: bool,
}

impl QueueTicket {
    /// Leaves the queue, waiting at most [`LEAVE_TIMEOUT`] for the range to confirm it.
    async fn give_up(mut self) {
        let gone = self.lease.clone().revoke_within(LEAVE_TIMEOUT).await;
        self.is_open = !matches!(gone, Ok(_) | Err(Error::LeaseNotFound(_)));
    }
}

impl Drop for QueueTicket {
    fn drop(&mut self) {
        if self.is_open {
            self.lease.client().inner.clean_up(self.lease.clone().give_up());
        }
    }
}

/// A slot that is held; released when dropped.
#[derive(Debug)]
pub(crate) struct HeldSlot {
    ticket: QueueTicket,
    pub(crate) slot: u32,
    pub(crate) guard: Guard,
}

impl HeldSlot {
    pub(crate) fn is_lost(&self) -> bool {
        self.ticket.alive.is_lost()
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.ticket.alive.remaining()
    }

    pub(crate) async fn lost(&self) {
        self.ticket.alive.lost().await;
    }

    pub(crate) async fn release(mut self) -> Result<(), Error> {
        match self.ticket.lease.clone().revoke().await {
            Ok(_) | Err(Error::LeaseNotFound(_)) => {
                self.ticket.is_open = false;
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys() -> QueueKeys {
        QueueKeys::new("semaphore", b"pool").unwrap()
    }

    fn entry(key: String, lease: u64, revision: u64, value: &str) -> Entry {
        Entry {
            key: key.into(),
            value: Bytes::copy_from_slice(value.as_bytes()),
            revision: Revision(revision),
            create_revision: Revision(revision),
            version: 1,
            lease: Some(LeaseId(lease)),
            expires_at_ms: None,
        }
    }

    /// Parties 1, 2, … in order of arrival, and the slots that some of them hold.
    fn view(permits: &[&str], slots: &[(u32, u64)]) -> View {
        let mut view = View::default();
        for (lease, permits) in (1..).zip(permits) {
            let key = keys().place(LeaseId(lease));
            view.add(&keys(), entry(key, lease, lease + 1, permits));
        }
        for (slot, lease) in slots {
            view.add(&keys(), entry(keys().slot(*slot), *lease, 50 + lease, ""));
        }
        view
    }

    #[test]
    fn every_key_of_a_queue_lies_at_one_position() {
        for name in ["pool", "{tenant}/pool", "a}b", "a{b", "é"] {
            let keys = QueueKeys::new("semaphore", name.as_bytes()).unwrap();
            let at = holdfast_model::position(keys.base.as_bytes());
            for key in [keys.place(LeaseId(7)), keys.slot(3)] {
                assert_eq!(holdfast_model::position(key.as_bytes()), at, "{name}: {key}");
            }
            assert_eq!(keys.parse(keys.slot(3).as_bytes()), Some(QueueKey::Slot(3)));
            let key = keys.place(LeaseId(u64::MAX));
            assert_eq!(keys.parse(key.as_bytes()), Some(QueueKey::Place(LeaseId(u64::MAX))));
            assert!(keys.parse(b"semaphore/{other}/slots/1").is_none());
        }
        let tagged = QueueKeys::new("semaphore", b"{tenant}/pool").unwrap();
        assert_eq!(
            holdfast_model::position(tagged.base.as_bytes()),
            holdfast_model::position(b"{tenant}/users")
        );
    }

    #[test]
    fn a_name_that_would_scatter_its_keys_is_refused() {
        for bad in [&b""[..], b"}x", b"\xff"] {
            assert!(matches!(QueueKeys::new("semaphore", bad), Err(Error::Invalid(_))), "{bad:?}");
        }
        let long = QueueKeys::new("semaphore", &[b'n'; NAME_BYTES_MAX + 1]);
        assert!(matches!(long, Err(Error::TooLarge { bound: 200, .. })));
        let longest = QueueKeys::new("semaphore", &[b'n'; NAME_BYTES_MAX]).unwrap();
        let key = longest.place(LeaseId(u64::MAX));
        assert!(key.len() <= holdfast_model::limits::KEY_BYTES_GUARANTEED, "{}", key.len());
    }

    #[test]
    fn nobody_whose_turn_it_is_chooses_the_slot_of_another() {
        let view = view(&["3", "3", "3", "3"], &[(1, 2)]);
        let position = |lease| view.position_of(LeaseId(lease), 3).unwrap();
        assert_eq!(position(1), QueuePosition::Eligible(0));
        assert_eq!(position(3), QueuePosition::Eligible(2));
        let before = [1, 2, 3].map(LeaseId).into();
        assert_eq!(position(4), QueuePosition::Behind(before));
        assert_eq!(position(9), QueuePosition::Gone);
        assert_eq!((view.slots_max(), view.waiting()), (3, 3));
    }

    #[test]
    fn who_comes_later_does_not_overtake() {
        // Slot 0 is free, and the first party in the queue has not taken it yet.
        let view = view(&["1", "1"], &[]);
        assert_eq!(view.position_of(LeaseId(1), 1).unwrap(), QueuePosition::Eligible(0));
        let before = [LeaseId(1)].into();
        assert_eq!(view.position_of(LeaseId(2), 1).unwrap(), QueuePosition::Behind(before));
    }

    #[test]
    fn who_counts_otherwise_than_those_before_goes_away() {
        let view = view(&["3", "5"], &[]);
        assert_eq!(view.position_of(LeaseId(1), 3).unwrap(), QueuePosition::Eligible(0));
        let refused = view.position_of(LeaseId(2), 5);
        assert!(matches!(refused, Err(Error::FailedPrecondition(_))), "{refused:?}");
    }
}
