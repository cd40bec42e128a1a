//! A queue in front of a resource that all keyspaces share, such as a thread pool or a stream to a
//! peer. Each account has its own lane, and the lanes are served round robin. So an item waits for
//! at most one of each other account, and a limit on a lane affects only its own account.

use std::collections::VecDeque;

use super::Account;

/// A queue with one lane for each account, and one for tasks without an account.
#[derive(Debug)]
pub struct FairQueue<T> {
    /// The lanes that have items, in the order of their service.
    lanes: VecDeque<Lane<T>>,
    /// The memory of a removed lane, so that a queue that is mostly empty does not allocate.
    spare: VecDeque<(T, usize)>,
}

#[derive(Debug)]
struct Lane<T> {
    account: Option<Account>,
    /// Each with its weight.
    items: VecDeque<(T, usize)>,
    weight: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { lanes: VecDeque::new(), spare: VecDeque::new() }
    }
}

impl<T> FairQueue<T> {
    /// Appends `item` to the lane of the calling task's account.
    ///
    /// # Errors
    /// Returns the item if that lane has reached `weight_max`.
    pub fn push(&mut self, item: T, weight: usize, weight_max: usize) -> Result<(), T> {
        let account = Account::current();
        let lane = self.lanes.iter_mut().find(|lane| lane.account == account);
        if lane.as_ref().is_some_and(|lane| lane.weight >= weight_max) {
            return Err(item);
        }
        if let Some(lane) = lane {
            lane.items.push_back((item, weight));
            lane.weight += weight;
        } else {
            self.spare.push_back((item, weight));
            self.lanes.push_back(Lane { account, items: std::mem::take(&mut self.spare), weight });
        }
        Ok(())
    }

    /// Removes the oldest item of the next lane.
    pub fn pop(&mut self) -> Option<T> {
        let mut lane = self.lanes.pop_front()?;
        let (item, weight) = lane.items.pop_front()?;
        lane.weight -= weight;
        if lane.items.is_empty() {
            self.spare = lane.items;
        } else {
            self.lanes.push_back(lane);
        }
        Some(item)
    }

    /// Returns the number of items in all lanes.
    pub fn len(&self) -> usize {
        self.lanes.iter().map(|lane| lane.items.len()).sum()
    }

    /// Whether no lane has an item.
    pub fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }
}
