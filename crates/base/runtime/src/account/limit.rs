//! A node-wide limit on things that last long, such as requests that wait for a lock.
//!
//! One keyspace may reach the limit by itself. So that it does not keep the others out, there is a
//! *reserve* of an eighth above the limit, in which each keyspace can grow to 1/32 of the limit.

use std::sync::Arc;

use holdfast_env::lock::Mutex;

use super::Account;

/// A number of permits that all keyspaces share. Clones are the same limit.
#[derive(Clone, Debug)]
pub struct SharedLimit {
    limit: usize,
    /// The accounts that hold permits. A lock, since requests arrive on all reactors.
    holders: Arc<Mutex<Holders>>,
}

type Holders = Vec<(Option<Account>, usize)>;

/// A permit of a [`SharedLimit`], which is returned when this is dropped.
#[derive(Debug)]
pub struct SharedPermit {
    limit: SharedLimit,
    account: Option<Account>,
}

impl SharedLimit {
    pub fn new(limit: usize) -> Self {
        Self { limit, holders: Arc::default() }
    }

    /// Takes a permit for the account of the calling task, if it may have another.
    pub fn try_acquire(&self) -> Option<SharedPermit> {
        let account = Account::current();
        let mut holders = self.holders.lock();
        let total = holders.iter().map(|(_, permits)| permits).sum();
        let own = holders.iter_mut().find(|(holder, _)| *holder == account);
        if headroom(self.limit, total, own.as_ref().map_or(0, |(_, permits)| *permits)) == 0 {
            return None;
        }
        match own {
            Some((_, permits)) => *permits += 1,
            None => holders.push((account.clone(), 1)),
        }
        Some(SharedPermit { limit: self.clone(), account })
    }
}

impl Drop for SharedPermit {
    fn drop(&mut self) {
        self.limit.holders.lock().retain_mut(|(holder, permits)| {
            *permits -= usize::from(*holder == self.account);
            *permits > 0
        });
    }
}

/// Returns the amount that a keyspace may add to its `own`, while all together hold `total`.
pub(super) fn headroom(limit: usize, total: usize, own: usize) -> usize {
    let reserve = limit.saturating_add(limit / 8).saturating_sub(total);
    limit.saturating_sub(total).max(reserve.min((limit / 32).saturating_sub(own)))
}
