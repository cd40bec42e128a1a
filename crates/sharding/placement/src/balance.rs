//! Plans the moves of replicas from overloaded nodes (*donors*) to underloaded ones (*recipients*).
//! A move copies a whole range (shard), so small differences are tolerated.
//!
//! A node's *share* is the load that it should have by its *weight*, the relative capacity that the
//! operator has set. For example, three nodes of equal weight with 90 replicas have a share of 30
//! each. Counts of 40, 25 and 25 call for a move, but 33, 29 and 28 do not. Bytes and request rates
//! are compared likewise, and *spreading* evens out the replicas of each single keyspace.
//!
//! A move must meet three conditions:
//! 1. By one of these measures, the donor is well above its share and the recipient well below.
//! 2. It lowers one score that combines all measures (`NodeLoads::change`). So no sequence of moves
//!    returns to an earlier placement, and the measures cannot undo each other's moves.
//! 3. It does not *harm* the range: it neither puts more pairs of its voters into the same zone
//!    (failure domain), nor lowers its fault tolerance.
//!
//! A smaller difference meets the first condition in two cases:
//! * The operator has changed a node's weight, and its load should follow. Nothing moves for
//!   `WEIGHTS_PAUSE` after that, because changes of other weights may make all loads right again.
//! * The range is a *half*, the result of a split. Ranges split until a node's share consists of
//!   several, precisely so that loads can be more even.
//!
//! `range.retired` lists the damaged replicas of a range.

use std::collections::BTreeMap;

use holdfast_model::{KeyspaceId, NodeId, RangeId, ReplicaId};

use crate::loads::{NodeLoad, NodeLoads, SNAPSHOTS_MAX, sum};
use crate::plan::Planner;
use crate::{Cause, Range, Reason};

/// A node above this multiple of its share, plus one average replica, donates to a node below
/// [`LOW`]. Older clusters placed their ranges by consistent hashing, which loads no node that
/// much.
const HIGH: f64 = 1.25;
const LOW: f64 = 0.95;

/// A node below this fraction of its share receives from any node above its own. In a large
/// cluster, one empty node does not put any other far above its share.
const VERY_LOW: f64 = 0.85;

/// The same for the nodes that bootstrapped the cluster (founders), which must also lack
/// [`SHORTAGE_MIN`] average replicas. Their first placement, by consistent hashing, leaves some of
/// them with less than others.
const VERY_LOW_FOUNDER: f64 = 0.5;
const SHORTAGE_MIN: f64 = 2.0;

/// If the weight of one of two nodes was changed, they are imbalanced as soon as one is this many
/// times fuller than the other, each relative to its share. The other thresholds are not enough: if
/// the weight of one node is halved in a large cluster, no other is far below its share.
///
/// One average replica is ignored. Otherwise replicas would move back and forth while large ranges
/// grow and shrink, and so would the odd one of three equal replicas on two nodes.
const IMBALANCE_MIN: f64 = 1.25;

/// For each of these pairs, a range that results from a split (a *half*) also moves from a node
/// above the first multiple of its share to one below the second. The two differ by a quarter of a
/// share. That is the size of the largest half that does not split again, so such a half does not
/// move back.
const HALVES_THRESHOLDS: [(f64, f64); 2] = [(1.2, 0.95), (1.05, 0.8)];

/// A replica moves because of requests only if the donor is this many times busier than the
/// recipient will be. Otherwise the move would copy a range just to shift the problem.
const RELIEF_MIN: f64 = 1.33;

/// The minimum request rate of a range for such a move, as a fraction of the highest rate that the
/// move may shift. Otherwise a node with one very busy range would donate all other ranges that get
/// any requests.
const RELIEF_FRACTION_MIN: f64 = 0.1;

/// The minimum improvement that is worth a move. It bounds the number of moves.
const GAIN_MIN: f64 = 1e-9;

/// A replica that may move.
type MovableReplica<'a> = (RangeId, &'a Range, ReplicaId);

/// All replicas that may move.
#[derive(Default)]
struct Movable<'a> {
    by_node: BTreeMap<NodeId, Vec<MovableReplica<'a>>>,
    /// A cache of the replicas of a node that can move to a zone without harm to their range. A
    /// zone has many nodes, and each of them is considered again after each move.
    to_zone: BTreeMap<(NodeId, usize), Vec<MovableReplica<'a>>>,
    /// Whether any of them belongs to a half of a split.
    has_halves: bool,
}

impl<'a> Movable<'a> {
    /// Returns the replicas of `donor` that can go to the zone of `recipient`.
    fn for_zone_of(
        &mut self,
        planner: &Planner<'_>,
        donor: &NodeLoad,
        recipient: &NodeLoad,
    ) -> &[MovableReplica<'a>] {
        let held = self.by_node.get(&donor.id).into_iter().flatten();
        self.to_zone.entry((donor.id, recipient.zone)).or_insert_with(|| {
            let keeps = |held: &&MovableReplica<'a>| {
                planner.may_replace(held.0, held.1, held.2, recipient.id)
            };
            held.filter(keeps).copied().collect()
        })
    }

    /// Removes a range that now has a planned move.
    fn remove(&mut self, id: RangeId) {
        let lists = self.by_node.values_mut().chain(self.to_zone.values_mut());
        lists.for_each(|held| held.retain(|(other, ..)| *other != id));
    }
}

impl Planner<'_> {
    /// Plans moves between nodes until none helps, or the nodes are at their limit of concurrent
    /// snapshots (their *slots*). `stable` are the ranges that need no other move.
    ///
    /// Nothing moves while the size of any range is unknown: a node would seem underloaded, and
    /// would later have to return what it received. The exception is a range that may never have a
    /// leader again, because its voters are lost or damaged.
    ///
    /// While the weights of more nodes may change, the range that would move first is reported as
    /// waiting.
    pub fn balance(&mut self, stable: &[RangeId]) {
        let view = self.view;
        let may_be_led = |range: &Range| range.retired.is_empty() && view.has_majority(range);
        let is_awaited = |range: &Range| range.bytes.is_none() && may_be_led(range);
        if view.ranges.values().any(is_awaited) {
            return;
        }
        let mut movable = Movable::default();
        for (id, range) in stable.iter().filter_map(|id| view.ranges.get_key_value(id)) {
            movable.has_halves |= range.has_split;
            for replica in range.voters() {
                if let Some(node) = range.membership.members.get(replica) {
                    movable.by_node.entry(*node).or_default().push((*id, range, *replica));
                }
            }
        }
        // Keyspaces come first, since spreading them usually evens out the totals too.
        let mut keyspaces: Vec<KeyspaceId> = self.loads.keyspaces.keys().copied().collect();
        // Each move uses a snapshot slot of its recipient.
        for _ in 0..self.loads.nodes.len() * SNAPSHOTS_MAX {
            let nodes = emptiest_first(&self.loads);
            let next = next_spreading(self, &nodes, &mut keyspaces, &mut movable)
                .or_else(|| next_move(self, &nodes, &mut movable));
            let Some(((id, range, replica), to)) = next else { return };
            if let Some(left) = view.weights_pause() {
                self.defer(id, Reason::WeightsMayChange(left));
                return;
            }
            assert!(self.may_replace(id, range, replica, to), "balancing harms {id}");
            movable.remove(id);
            self.plan_move(id, range, Cause::Balance, &[replica], &[to]);
        }
    }
}

/// Returns the nodes that accept replicas, ordered by the measure in which each is fullest. Leaves
/// out those that are still replacing another node at the same address.
fn emptiest_first(loads: &NodeLoads) -> Vec<&NodeLoad> {
    let fullness = |load: &NodeLoad| {
        let ratios = loads.held_and_share(load).map(|(held, share)| held / share);
        ratios.into_iter().fold(0.0, f64::max)
    };
    let recipients =
        loads.nodes.iter().filter(|load| load.takes_replicas && load.has_no_predecessor());
    let mut nodes: Vec<(f64, &NodeLoad)> = recipients.map(|load| (fullness(load), load)).collect();
    nodes.sort_by(|a, b| a.0.total_cmp(&b.0));
    nodes.into_iter().map(|(_, load)| load).collect()
}

/// Returns the replica to move next to spread one of `keyspaces`, and its new node. Drops the
/// keyspaces for which it finds none.
fn next_spreading<'a>(
    planner: &Planner<'_>,
    nodes: &[&NodeLoad],
    keyspaces: &mut Vec<KeyspaceId>,
    movable: &mut Movable<'a>,
) -> Option<(MovableReplica<'a>, NodeId)> {
    let loads = &planner.loads;
    while let Some(&id) = keyspaces.last() {
        let spread = &loads.keyspaces[&id];
        let belongs = |range: &Range| range.keyspace == Some(id) && !range.is_pinned;
        for (donor, recipient) in spread.uneven_pairs(nodes) {
            let ranges = movable.for_zone_of(planner, donor, recipient);
            if let Some(found) = best(loads, ranges, donor, recipient, &belongs) {
                return Some((found, recipient.id));
            }
        }
        keyspaces.pop();
    }
    None
}

/// Returns the replica to move next to even out the totals, and its new node.
fn next_move<'a>(
    planner: &Planner<'_>,
    nodes: &[&NodeLoad],
    movable: &mut Movable<'a>,
) -> Option<(MovableReplica<'a>, NodeId)> {
    let loads = &planner.loads;
    for recipient in nodes.iter().filter(|load| load.is_ready()) {
        for donor in nodes.iter().rev() {
            let uneven = uneven(loads, donor, recipient);
            let for_halves = if movable.has_halves {
                uneven_for_halves(loads, donor, recipient, uneven)
            } else {
                uneven
            };
            let rate_max = rate_to_shed(loads, donor, recipient);
            if for_halves == [false; 2] && rate_max.is_none() {
                continue;
            }
            let ranges = movable.for_zone_of(planner, donor, recipient);
            let helps = |range: &Range| {
                let [by_number, by_bytes] = if range.has_split { for_halves } else { uneven };
                let by_rate = rate_max.is_some_and(|max| is_worth_shedding(range, max));
                let changes =
                    sum(loads.changes(donor, range, -1.0), loads.changes(recipient, range, 1.0));
                (by_number && changes[0] < 0.0) || (by_bytes && changes[1] < 0.0) || by_rate
            };
            if let Some(found) = best(loads, ranges, donor, recipient, &helps) {
                return Some((found, recipient.id));
            }
        }
    }
    None
}

/// Returns the maximum request rate that one move may shift from a donor to a recipient, if the two
/// are imbalanced enough.
fn rate_to_shed(loads: &NodeLoads, donor: &NodeLoad, recipient: &NodeLoad) -> Option<f64> {
    let [.., (donor_load, donor_share)] = loads.held_and_share(donor);
    let [.., (recipient_load, recipient_share)] = loads.held_and_share(recipient);
    let is_uneven = donor_load > HIGH * donor_share && recipient_load < LOW * recipient_share;
    is_uneven.then(|| donor_load / donor_share / RELIEF_MIN * recipient_share - recipient_load)
}

/// Whether `range` has at most `rate_max` requests per second, and a noticeable part of that.
fn is_worth_shedding(range: &Range, rate_max: f64) -> bool {
    let rate = f64::from(range.rate);
    !range.is_pinned && rate <= rate_max && rate > RELIEF_FRACTION_MIN * rate_max
}

/// Returns whether a donor and a recipient are imbalanced enough, by number and by bytes.
fn uneven(loads: &NodeLoads, donor: &NodeLoad, recipient: &NodeLoad) -> [bool; 2] {
    let has_joined = recipient.has_joined;
    let high = HIGH * donor.zone_load_factor;
    let are_compared = donor.weight_was_changed || recipient.weight_was_changed;
    let donor = loads.held_and_share(donor);
    let recipient = loads.held_and_share(recipient);
    [0, 1].map(|measure| {
        let [(donor_load, donor_share), (recipient_load, recipient_share)] =
            [donor[measure], recipient[measure]];
        let average = loads.average_replica[measure];
        let is_high = donor_load > high * donor_share + average;
        let is_short = recipient_share - recipient_load >= SHORTAGE_MIN * average;
        let is_very_low = if has_joined {
            recipient_load < VERY_LOW * recipient_share
        } else {
            recipient_load < VERY_LOW_FOUNDER * recipient_share && is_short
        };
        let is_apart = are_compared
            && (donor_load - average) * recipient_share
                > IMBALANCE_MIN * recipient_load * donor_share;
        (is_high && recipient_load < LOW * recipient_share)
            || (donor_load > donor_share && (is_very_low || is_apart))
    })
}

/// Returns the same for the halves of splits, given whether they are `uneven` for all ranges.
fn uneven_for_halves(
    loads: &NodeLoads,
    donor: &NodeLoad,
    recipient: &NodeLoad,
    uneven: [bool; 2],
) -> [bool; 2] {
    let (donor, recipient) = (loads.held_and_share(donor), loads.held_and_share(recipient));
    [0, 1].map(|measure| {
        let [(donor_load, donor_share), (recipient_load, recipient_share)] =
            [donor[measure], recipient[measure]];
        let is_apart = |(high, low): (f64, f64)| {
            donor_load > high * donor_share && recipient_load < low * recipient_share
        };
        uneven[measure] || HALVES_THRESHOLDS.into_iter().any(is_apart)
    })
}

/// Returns the one of `donor`'s replicas `ranges` whose move to `recipient` lowers the combined
/// imbalance most, if any does. It must also be one that `helps` with the uneven measure.
fn best<'a>(
    loads: &NodeLoads,
    ranges: &[MovableReplica<'a>],
    donor: &NodeLoad,
    recipient: &NodeLoad,
    helps: &dyn Fn(&Range) -> bool,
) -> Option<MovableReplica<'a>> {
    let change = |range| loads.change(donor, range, -1.0) + loads.change(recipient, range, 1.0);
    let may_move = |(_, range, _): &&MovableReplica<'a>| {
        let source = range.leader.and_then(|leader| loads.get(leader));
        source.is_none_or(|source| source.outgoing < SNAPSHOTS_MAX)
            && recipient.has_disk_space(range)
            && !range.occupies(recipient.id)
    };
    let with_change = ranges.iter().filter(|held| helps(held.1)).map(|held| (change(held.1), held));
    let helpful = with_change.filter(|(change, held)| *change < -GAIN_MIN && may_move(held));
    helpful.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, held)| *held)
}
