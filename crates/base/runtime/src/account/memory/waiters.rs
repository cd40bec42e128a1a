//! The charges that wait for one pool.
//!
//! Keyspaces take turns, and so do the connections of a keyspace. Every release looks for charges
//! to admit while it holds the lock of the pool. So it looks at each keyspace once, and at the
//! connections of a keyspace only if one of them may be within its share.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::oneshot;

use super::{Charge, Holder};

/// The queues of a pool.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    /// The keyspaces that have waiters. The first has the next turn.
    keyspaces: VecDeque<KeyspaceQueue>,
    last_ticket: u64,
}

/// A charge that waits.
#[derive(Debug)]
pub(super) struct Waiter {
    pub bytes: usize,
    pub admitted: oneshot::Sender<Charge>,
}

#[derive(Debug)]
struct KeyspaceQueue {
    /// The keyspace without a connection.
    keyspace: Holder,
    /// The waiters by [`Holder::connection_key`], and then by ticket. No queue is empty.
    connections: BTreeMap<usize, (Holder, BTreeMap<u64, Waiter>)>,
    /// The keys of `connections`. The first has the next turn.
    turns: VecDeque<usize>,
    /// A lower bound of the bytes that each of `connections` holds.
    held_bytes_min: usize,
}

impl Waiters {
    pub(super) fn is_empty(&self) -> bool {
        self.keyspaces.is_empty()
    }

    /// Adds a waiter, and returns its ticket. The caller must then call [`Self::admit`].
    pub(super) fn push(&mut self, holder: &Holder, waiter: Waiter) -> u64 {
        let index = self.index_of(holder).unwrap_or_else(|| {
            self.keyspaces.push_back(KeyspaceQueue::new(holder));
            self.keyspaces.len() - 1
        });
        let KeyspaceQueue { connections, turns, .. } = &mut self.keyspaces[index];
        let key = holder.connection_key();
        let (_, queue) = connections.entry(key).or_insert_with(|| {
            turns.push_back(key);
            (holder.clone(), BTreeMap::new())
        });
        self.last_ticket += 1;
        queue.insert(self.last_ticket, waiter);
        self.last_ticket
    }

    /// Removes a waiter, unless it has been admitted.
    pub(super) fn remove(&mut self, holder: &Holder, ticket: u64) {
        let Some(index) = self.index_of(holder) else { return };
        let KeyspaceQueue { connections, turns, .. } = &mut self.keyspaces[index];
        let key = holder.connection_key();
        let Some((_, queue)) = connections.get_mut(&key) else { return };
        queue.remove(&ticket);
        if queue.is_empty() {
            connections.remove(&key);
            turns.retain(|other| *other != key);
        }
        if connections.is_empty() {
            self.keyspaces.remove(index);
        }
    }

    /// Whether a connection other than that of `holder` waits in its keyspace.
    pub(super) fn has_other_connection(&self, holder: &Holder) -> bool {
        let key = holder.connection_key();
        self.index_of(holder)
            .is_some_and(|index| self.keyspaces[index].turns.iter().any(|other| *other != key))
    }

    /// Removes and charges all waiters that are within their shares, after `changed` has released
    /// memory or added a waiter.
    pub(super) fn admit(&mut self, changed: &Holder) -> Vec<(Waiter, Charge)> {
        let [_, _, held_bytes] = changed.held();
        // A connection may wait in several keyspaces.
        for queue in &mut self.keyspaces {
            if queue.connections.contains_key(&changed.connection_key()) {
                queue.held_bytes_min = queue.held_bytes_min.min(held_bytes);
            }
        }
        let (mut admitted, mut skipped) = (Vec::new(), 0);
        while skipped < self.keyspaces.len()
            && let Some(mut queue) = self.keyspaces.pop_front()
        {
            let next = queue.admit_one();
            skipped = if next.is_some() { 0 } else { skipped + 1 };
            admitted.extend(next);
            if !queue.turns.is_empty() {
                self.keyspaces.push_back(queue);
            }
        }
        admitted
    }

    fn index_of(&self, holder: &Holder) -> Option<usize> {
        self.keyspaces.iter().position(|queue| queue.keyspace.account == holder.account)
    }
}

impl KeyspaceQueue {
    fn new(holder: &Holder) -> Self {
        Self {
            keyspace: Holder { connection: None, ..holder.clone() },
            connections: BTreeMap::new(),
            turns: VecDeque::new(),
            held_bytes_min: 0,
        }
    }

    /// Removes and charges the first waiter of the next connection that is within its share.
    fn admit_one(&mut self) -> Option<(Waiter, Charge)> {
        let share_bytes = self.keyspace.admitted_share(0)?;
        if share_bytes < self.held_bytes_min {
            return None;
        }
        let mut held_bytes_min = usize::MAX;
        for _ in 0..self.turns.len() {
            let key = self.turns[0];
            self.turns.rotate_left(1);
            let (holder, queue) = self.connections.get_mut(&key).expect("a turn has a queue");
            let [_, _, held_bytes] = holder.held();
            if held_bytes > share_bytes {
                held_bytes_min = held_bytes_min.min(held_bytes);
                continue;
            }
            let (_, waiter) = queue.pop_first().expect("no queue is empty");
            holder.add(waiter.bytes);
            let charge = Charge { holder: holder.clone(), bytes: waiter.bytes };
            if queue.is_empty() {
                self.connections.remove(&key);
                self.turns.pop_back();
            }
            return Some((waiter, charge));
        }
        self.held_bytes_min = held_bytes_min;
        None
    }
}
