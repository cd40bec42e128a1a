//! The node's memory for clients, and the share of each keyspace and connection.
//!
//! The memory is divided into *pools* ([`MemoryPool`]), and a [`Charge`] holds a part of one. A
//! share is not fixed, but shrinks as the pool fills: a keyspace may hold eight times as much as is
//! still free. The last eighth of a pool does not count as free. It is a reserve, in which each
//! keyspace may grow to 1/32 of the pool. [`MemoryPool::Watches`] has its reserve above the limit.
//!
//! Example: in a pool of 288 MiB, one greedy keyspace gets 224 MiB. Two get 119 MiB each, and three
//! get 81 MiB each. A quiet keyspace beside them finds 9 MiB or more.
//!
//! The *headroom* of a keyspace is what it may still take. A connection may hold only a multiple of
//! that, so it leaves memory to the other connections of its keyspace.
//!
//! Invariants:
//! * Whether a waiting charge is admitted does not depend on its size, so small ones cannot starve
//!   a large one. In return, a share can be exceeded by one charge.
//! * A keyspace that holds at most 1/1024 of the pool never waits.
//! * The charges of one connection and keyspace are admitted in order. Keyspaces take turns, and
//!   so do their connections.
//!
//! Source: Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet
//! switches", 1998.

mod connection;
mod request;
#[cfg(test)]
mod tests;
mod waiters;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use holdfast_env::lock::Mutex;
use tokio::sync::oneshot;

use super::{Account, Accounts, Resource};
pub use connection::ConnectionMemory;
pub(super) use request::assign_request;
pub use request::{RequestMemory, ResponseFlow, SMALL_RESPONSE_BYTES_MAX, StreamGate, WithMemory};
use waiters::{Waiter, Waiters};

/// The number of [`MemoryPool`]s.
const POOLS: usize = 8;

/// A part of the node's memory that has its own limit. They are separate so that a request never
/// waits for a pool in which it holds memory, and unread streams do not delay other responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryPool {
    /// Requests in flight, and their messages. The excess is refused.
    Requests,
    /// Open watches and their streams. The excess is refused. Operators size it for a number of
    /// watches, so one client may use all of it, as with a [`SharedLimit`](super::SharedLimit).
    Watches,
    /// Single responses, until they are written.
    Responses,
    /// The events of watches, until they are written.
    Events,
    /// The pages of open scans. A client may pause a scan, which must not stop any watch.
    Pages,
    /// The working memory of responses that are assembled from several reads.
    Assembly,
    /// Writes that are being replicated by the leaders on this node. The excess is refused.
    Proposals,
    /// The buffers of watches between nodes. A watch without memory is opened again later.
    ForwardedEvents,
}

/// The sizes of the pools.
#[derive(Clone, Copy, Debug)]
pub struct MemoryLimits {
    /// The size of [`MemoryPool::Requests`].
    pub requests_bytes: usize,
    /// The size of [`MemoryPool::Watches`].
    pub watches_bytes: usize,
    /// The size of each other pool.
    pub responses_bytes: usize,
}

/// Memory that a keyspace holds in one pool, until this is dropped.
#[derive(Debug)]
pub struct Charge {
    holder: Holder,
    bytes: usize,
}

/// The error for a charge that would exceed the share of its keyspace or connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{needed_bytes} bytes of memory, above the current share of {share_bytes}")]
pub struct OverShare {
    needed_bytes: usize,
    share_bytes: usize,
}

/// The bytes that a keyspace or a connection holds in each pool.
#[derive(Debug, Default)]
pub(super) struct Holdings([AtomicUsize; POOLS]);

/// The pools of a node.
#[derive(Debug)]
pub(super) struct Pools([Pool; POOLS]);

#[derive(Debug, Default)]
struct Pool {
    bytes_max: usize,
    bytes: AtomicUsize,
    /// Spares a release the lock while nothing waits.
    has_waiters: AtomicBool,
    /// A lock, since charges wait and are released on all threads.
    waiters: Mutex<Waiters>,
}

/// Removes a waiter from its queue when this is dropped.
struct QueueTicket<'a>(&'a Holder, u64);

/// The keyspace and the connection whose shares a charge uses.
#[derive(Clone, Debug)]
struct Holder {
    account: Account,
    connection: Option<Arc<Holdings>>,
    pool: MemoryPool,
}

impl MemoryLimits {
    /// Returns limits under which every pool has `bytes`.
    pub fn uniform(bytes: usize) -> Self {
        Self { requests_bytes: bytes, watches_bytes: bytes, responses_bytes: bytes }
    }
}

impl Accounts {
    /// Returns the bytes that all keyspaces hold in `pool`.
    pub fn memory_bytes(&self, pool: MemoryPool) -> usize {
        self.unassigned.0.pools.0[pool as usize].bytes.load(SeqCst)
    }

    /// Returns the size of `pool`.
    pub fn memory_bytes_max(&self, pool: MemoryPool) -> usize {
        self.unassigned.0.pools.0[pool as usize].bytes_max
    }

    /// Returns an empty charge for the keyspace and the connection of the calling request.
    pub fn charge_of_request(&self, pool: MemoryPool) -> Charge {
        RequestMemory::current().and_then(|request| request.charge(pool)).unwrap_or_else(|| {
            Account::current().unwrap_or_else(|| self.unassigned.clone()).charge(pool)
        })
    }
}

impl Account {
    /// Returns an empty charge that belongs to no connection.
    pub fn charge(self, pool: MemoryPool) -> Charge {
        Charge { holder: Holder { account: self, connection: None, pool }, bytes: 0 }
    }
}

impl Charge {
    /// The bytes that it holds.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the account of its keyspace.
    pub fn account(&self) -> &Account {
        &self.holder.account
    }

    /// Sets the bytes that it holds, even above the shares.
    pub fn resize(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes > before {
            self.holder.add(bytes - before);
        } else if bytes < before {
            self.holder.release(before - bytes);
        }
    }

    /// Adds `bytes` if they fit into the shares.
    ///
    /// # Errors
    /// [`OverShare`]: the charge is unchanged.
    pub fn try_grow(&mut self, bytes: usize) -> Result<(), OverShare> {
        let [_, keyspace, connection] = self.holder.held();
        let headroom = self.holder.headroom(0);
        let over = |held: usize, share_bytes| {
            Err(OverShare { needed_bytes: held.saturating_add(bytes), share_bytes })
        };
        if bytes > headroom {
            return over(keyspace, keyspace + headroom);
        }
        let share_bytes = self.holder.connection_share(headroom);
        if connection + bytes > share_bytes {
            return over(connection, share_bytes);
        }
        self.resize(self.bytes + bytes);
        Ok(())
    }

    /// Holds `bytes` if [`Self::reserve`] would not have to wait.
    pub fn try_reserve(mut self, bytes: usize) -> Option<Self> {
        self.is_within_shares().then(|| {
            self.resize(bytes);
            self
        })
    }

    /// Releases what it holds, waits until its keyspace and its connection are within their shares,
    /// and then holds `bytes`. Cancel safe.
    pub async fn reserve(mut self, bytes: usize) -> Self {
        self.resize(0);
        if self.is_within_shares() {
            self.resize(bytes);
            return self;
        }
        let _waiting = self.holder.account.waiting_for(Resource::Memory);
        let (admitted, charge) = oneshot::channel();
        let _ticket = self.holder.enqueue(Waiter { bytes, admitted });
        // Memory may have been released before the waiter was in its queue.
        self.holder.admit_waiters();
        charge.await.expect("a waiter leaves its queue only with a charge or with its ticket")
    }

    /// Whether its keyspace holds more than half of its current share.
    pub fn is_share_scarce(&self) -> bool {
        let [_, keyspace, _] = self.holder.held();
        keyspace > self.holder.headroom(0)
    }

    /// Whether its keyspace and its connection are within their shares, apart from this charge.
    pub fn is_within_shares(&self) -> bool {
        self.holder.is_within_shares(self.bytes)
    }

    /// Whether it can grow to `bytes` regardless of the shares. Its keyspace may then hold 15 times
    /// as much as stays free, or more if it holds little else. So a keyspace that has reached this
    /// limit leaves memory for the results of others.
    fn may_exceed_shares(&self, bytes: usize) -> bool {
        let [node, keyspace, _] = self.holder.held().map(|held| held.saturating_sub(self.bytes));
        let bytes_max = self.holder.pool().bytes_max;
        let free = bytes_max.saturating_sub(node + bytes);
        keyspace + bytes <= free.saturating_mul(15) || keyspace <= bytes_max / 32
    }

    /// Moves the charge to another keyspace, even above its share.
    fn move_to(&mut self, account: &Account) {
        if self.holder.account != *account {
            let holder = Holder { account: account.clone(), ..self.holder.clone() };
            holder.add(self.bytes);
            *self = Self { holder, bytes: self.bytes };
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl Holdings {
    pub(super) fn total(&self) -> usize {
        self.0.iter().map(|bytes| bytes.load(SeqCst)).sum()
    }
}

impl Pools {
    pub(super) fn new(limits: MemoryLimits) -> Self {
        let MemoryLimits { requests_bytes, watches_bytes, responses_bytes: others } = limits;
        let mut sizes = [others; POOLS];
        sizes[MemoryPool::Requests as usize] = requests_bytes;
        sizes[MemoryPool::Watches as usize] = watches_bytes;
        Self(sizes.map(|bytes_max| Pool { bytes_max, ..Pool::default() }))
    }
}

impl Holder {
    fn pool(&self) -> &Pool {
        &self.account.0.pools.0[self.pool as usize]
    }

    /// Returns the counters of the node, the keyspace and the connection.
    fn counters(&self) -> [Option<&AtomicUsize>; 3] {
        let index = self.pool as usize;
        let connection = self.connection.as_ref().map(|holdings| &holdings.0[index]);
        [Some(&self.pool().bytes), Some(&self.account.0.memory.0[index]), connection]
    }

    /// Returns the bytes that the node, the keyspace and the connection hold.
    fn held(&self) -> [usize; 3] {
        self.counters().map(|counter| counter.map_or(0, |bytes| bytes.load(SeqCst)))
    }

    fn add(&self, bytes: usize) {
        for counter in self.counters().into_iter().flatten() {
            counter.fetch_add(bytes, SeqCst);
        }
    }

    fn release(&self, bytes: usize) {
        for counter in self.counters().into_iter().flatten() {
            counter.fetch_sub(bytes, SeqCst);
        }
        if self.pool().has_waiters.load(SeqCst) {
            self.admit_waiters();
        }
    }

    /// Gives charges to the waiters of the pool, after this has released memory or begun to wait.
    fn admit_waiters(&self) {
        let mut waiters = self.pool().waiters.lock();
        let admitted = waiters.admit(self);
        self.pool().has_waiters.store(!waiters.is_empty(), SeqCst);
        // A charge whose waiter has just gone is released, which takes the lock again.
        drop(waiters);
        for (waiter, charge) in admitted {
            drop(waiter.admitted.send(charge));
        }
    }

    /// Returns the bytes that the keyspace could still take if it held `own_bytes` less.
    fn headroom(&self, own_bytes: usize) -> usize {
        let [node, keyspace, _] = self.held().map(|bytes| bytes.saturating_sub(own_bytes));
        let bytes_max = self.pool().bytes_max;
        if self.pool == MemoryPool::Watches {
            return super::limit::headroom(bytes_max, node, keyspace);
        }
        let free = (bytes_max - bytes_max / 8).saturating_sub(node);
        // The largest `x` with `keyspace + x <= 8 * (free - x)`.
        let shared = free.saturating_mul(8).saturating_sub(keyspace) / 9;
        let reserve = (bytes_max / 32).saturating_sub(keyspace).min(bytes_max.saturating_sub(node));
        shared.max(reserve)
    }

    /// Returns the bytes that a connection may hold while its keyspace has `headroom`. Where the
    /// excess only waits, a connection needs no more than keeps its socket busy.
    fn connection_share(&self, headroom: usize) -> usize {
        match self.pool {
            MemoryPool::Watches | MemoryPool::ForwardedEvents => usize::MAX,
            MemoryPool::Requests => headroom.saturating_mul(8),
            MemoryPool::Pages | MemoryPool::Assembly | MemoryPool::Proposals => headroom,
            MemoryPool::Responses | MemoryPool::Events => headroom / 4,
        }
    }

    /// Returns the bytes up to which a connection of the keyspace is admitted, if the holder held
    /// `own_bytes` less; `None` if the keyspace must wait.
    fn admitted_share(&self, own_bytes: usize) -> Option<usize> {
        let [_, keyspace, _] = self.held();
        let headroom = self.headroom(own_bytes);
        // Greedy keyspaces may have used up the reserve, since each can exceed its share.
        let little_bytes = self.pool().bytes_max / 1024;
        if keyspace <= own_bytes + little_bytes {
            return Some(self.connection_share(headroom).max(little_bytes));
        }
        (headroom > 0).then(|| self.connection_share(headroom))
    }

    /// Whether the holder could take more if it held `own_bytes` less.
    fn is_within_shares(&self, own_bytes: usize) -> bool {
        let [_, _, connection] = self.held();
        let held_bytes = connection.saturating_sub(own_bytes);
        self.admitted_share(own_bytes).is_some_and(|share_bytes| held_bytes <= share_bytes)
    }

    /// Whether this holds memory while another connection waits because their keyspace has no
    /// headroom.
    fn blocks_others(&self) -> bool {
        let [_, _, connection] = self.held();
        connection > 0
            && self.headroom(0) == 0
            && self.pool().waiters.lock().has_other_connection(self)
    }

    /// Returns a key for lookups of its connection. It is an address, so no order may depend on it.
    fn connection_key(&self) -> usize {
        self.connection.as_ref().map_or(0, |holdings| Arc::as_ptr(holdings).addr())
    }

    fn enqueue(&self, waiter: Waiter) -> QueueTicket<'_> {
        let mut waiters = self.pool().waiters.lock();
        self.pool().has_waiters.store(true, SeqCst);
        QueueTicket(self, waiters.push(self, waiter))
    }
}

impl Drop for QueueTicket<'_> {
    fn drop(&mut self) {
        let Self(holder, ticket) = *self;
        holder.pool().waiters.lock().remove(holder, ticket);
    }
}
