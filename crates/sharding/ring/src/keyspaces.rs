//! Leaders that are even within each keyspace, and then over all keyspaces.
//!
//! Each keyspace is evened out by itself. A *trade* then takes one of its leaderships from a node
//! to another that has exactly one less, which leaves the keyspace as even as it was. Chains of
//! trades even out the totals. Each chain lowers the sum of their squares, so the search stops.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use holdfast_model::{KeyspaceId, NodeId, RangeId};

use crate::leaders::{Layout, Transfer};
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
    let mut parts: BTreeMap<Option<&KeyspaceId>, Placement> = BTreeMap::new();
    for (range, leader) in leaders(placement, healthy) {
        let mut nodes = placement[&range].clone();
        nodes.sort_by_key(|node| *node != leader);
        parts.entry(keyspaces.get(&range)).or_default().insert(range, nodes);
    }
    let mut layouts = Vec::from_iter(parts.values().map(|part| Layout::preferred(part, healthy)));
    layouts.iter_mut().for_each(Layout::even_out);
    while let Some(chain) = next_chain(&layouts, healthy.len()) {
        for trade in chain {
            trade.transfers.into_iter().for_each(|step| layouts[trade.keyspace].take(step));
        }
    }
    layouts.iter().flat_map(Layout::leaders).collect()
}

/// Returns a shortest chain from a node to one that leads at least two ranges less. Its trades
/// share no range, or there would be a shorter one.
fn next_chain(layouts: &[Layout], nodes: usize) -> Option<Vec<Trade>> {
    let total = |node| layouts.iter().map(|layout| layout.load(node)).sum();
    let totals: Vec<usize> = (0..nodes).map(total).collect();
    let least = totals.iter().min()?;
    let mut starts: Vec<usize> = (0..nodes).filter(|node| totals[*node] >= least + 2).collect();
    starts.sort_by_key(|node| Reverse(totals[*node]));
    // The nodes that a busier one has reached in vain are of no use to the next.
    let mut seen = BTreeSet::new();
    for start in starts {
        let mut reached: Vec<Option<Trade>> = vec![None; nodes];
        let mut open = VecDeque::from_iter(seen.insert(start).then_some(start));
        while let Some(from) = open.pop_front() {
            for (to, trade) in trades(layouts, from).filter(|(to, _)| seen.insert(*to)) {
                if totals[to] + 2 <= totals[start] {
                    let before = |trade: &Trade| reached[trade.from].take();
                    return Some(std::iter::successors(Some(trade), before).collect());
                }
                reached[to] = Some(trade);
                open.push_back(to);
            }
        }
    }
    None
}

/// Returns the trades of the node `from`, each with the node that gains a leadership.
fn trades(layouts: &[Layout], from: usize) -> impl Iterator<Item = (usize, Trade)> {
    layouts.iter().enumerate().flat_map(move |(keyspace, layout)| {
        let paths = layout.paths_to_idlers(from, 1, usize::MAX).into_iter();
        paths.map(move |(to, transfers)| (to, Trade { from, keyspace, transfers }))
    })
}
