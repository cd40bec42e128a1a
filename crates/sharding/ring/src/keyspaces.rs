//! Balances the leaders of ranges (shards) over the nodes: first within each keyspace, and then
//! over all keyspaces.
//!
//! Each keyspace is balanced by itself. A *trade* then moves one of its leaderships from a node to
//! another that has exactly one less, which leaves the keyspace as balanced as it was. For example,
//! if two keyspaces each have 2 leaders on node a and 1 on node b, one trade turns the totals 4 and
//! 2 into 3 and 3. Chains of trades balance the totals. Each chain lowers the sum of their squares,
//! so the search terminates.
//!
//! A `Placement` lists the nodes of each range. Nodes and keyspaces are given by their indexes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use holdfast_model::{KeyspaceId, NodeId, RangeId};

use crate::leaders::{LeaderAssignment, Transfer};
use crate::{Placement, leaders};

/// The keyspace of each range. All ranges that are missing count as one more keyspace.
pub type Keyspaces = BTreeMap<RangeId, KeyspaceId>;

/// The transfers by which the node `from` passes on one leadership of a keyspace.
#[derive(Clone)]
struct Trade {
    from: usize,
    keyspace: usize,
    transfers: Vec<Transfer>,
}

/// Returns the [`leaders`], changed so that those of each keyspace are as even as possible. With
/// one keyspace, nothing is changed.
pub fn leaders_by_keyspace(
    placement: &Placement,
    keyspaces: &Keyspaces,
    healthy: &BTreeSet<NodeId>,
) -> BTreeMap<RangeId, NodeId> {
    let mut by_keyspace: BTreeMap<Option<&KeyspaceId>, Placement> = BTreeMap::new();
    for (range, leader) in leaders(placement, healthy) {
        let mut nodes = placement[&range].clone();
        nodes.sort_by_key(|node| *node != leader);
        by_keyspace.entry(keyspaces.get(&range)).or_default().insert(range, nodes);
    }
    let mut assignments = Vec::from_iter(
        by_keyspace.values().map(|ranges| LeaderAssignment::preferred(ranges, healthy)),
    );
    assignments.iter_mut().for_each(LeaderAssignment::balance);
    while let Some(chain) = next_chain(&assignments, healthy.len()) {
        for trade in chain {
            trade.transfers.into_iter().for_each(|step| assignments[trade.keyspace].apply(step));
        }
    }
    assignments.iter().flat_map(LeaderAssignment::leaders).collect()
}

/// Returns a shortest chain from a node to one that leads at least two ranges less. Its trades
/// share no range, or there would be a shorter one.
fn next_chain(assignments: &[LeaderAssignment], nodes: usize) -> Option<Vec<Trade>> {
    let total = |node| assignments.iter().map(|assignment| assignment.load(node)).sum();
    let totals: Vec<usize> = (0..nodes).map(total).collect();
    let least = totals.iter().min()?;
    let mut starts: Vec<usize> = (0..nodes).filter(|node| totals[*node] >= least + 2).collect();
    starts.sort_by_key(|node| Reverse(totals[*node]));
    // A node that the search from a busier node has visited without success is of no use to the
    // next search either.
    let mut seen = BTreeSet::new();
    for start in starts {
        let mut reached: Vec<Option<Trade>> = vec![None; nodes];
        let mut queue = VecDeque::from_iter(seen.insert(start).then_some(start));
        while let Some(from) = queue.pop_front() {
            for (to, trade) in trades(assignments, from).filter(|(to, _)| seen.insert(*to)) {
                if totals[to] + 2 <= totals[start] {
                    let before = |trade: &Trade| reached[trade.from].take();
                    return Some(std::iter::successors(Some(trade), before).collect());
                }
                reached[to] = Some(trade);
                queue.push_back(to);
            }
        }
    }
    None
}

/// Returns the trades of the node `from`, each with the node that gains a leadership.
fn trades(assignments: &[LeaderAssignment], from: usize) -> impl Iterator<Item = (usize, Trade)> {
    assignments.iter().enumerate().flat_map(move |(keyspace, assignment)| {
        let paths = assignment.paths_to_less_loaded(from, 1, usize::MAX).into_iter();
        paths.map(move |(to, transfers)| (to, Trade { from, keyspace, transfers }))
    })
}
