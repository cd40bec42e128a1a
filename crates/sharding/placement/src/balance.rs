//! Moves that even out the loads of the nodes.
//!
//! A move needs a giver well above its share and a taker well below: by the replicas of one
//! keyspace, or by the number, bytes or requests of all. Whatever its reason, it must also lower
//! the one common measure of [`Loads::change`]. The first keeps a calm cluster calm. The second
//! means that no sequence of moves returns to an earlier placement, so the rules cannot fight.
//!
//! The load of a node whose weight was changed has to follow, so it is compared with that of each
//! other node. The first condition is weaker then. Nothing moves for [`WEIGHTS_PAUSE`] after the
//! change, since those of other nodes may follow, and the last one may make all loads right again.
//!
//! Ranges split until a node's share has several of them, so that loads can be more even. Such
//! halves move on a smaller difference than other ranges do.
//!
//! [`WEIGHTS_PAUSE`]: crate::WEIGHTS_PAUSE

use std::collections::BTreeMap;

use holdfast_model::{KeyspaceId, NodeId, RangeId, ReplicaId};

use crate::loads::{Load, Loads, SNAPSHOTS_MAX, sum};
use crate::plan::Planner;
use crate::{Cause, Range, Reason};

/// A node above this part of its share, and one more replica of the usual size, gives to one below
/// [`LOW`]. The ring, which placed the ranges of older clusters, loads no node as much.
const HIGH: f64 = 1.25;
const LOW: f64 = 0.95;

/// A node below this part of its share takes from any above its own. In a large cluster no node is
/// far above it because one node is empty.
const VERY_LOW: f64 = 0.85;

/// The same for founders, which must also lack [`SHORTAGE_MIN`] replicas of the usual size: the
/// ring leaves some of them with less than others.
const VERY_LOW_FOUNDER: f64 = 0.5;
const SHORTAGE_MIN: f64 = 2.0;

/// If the weight of one of two nodes was changed, they are uneven as soon as one is this many times
/// fuller than the other, each measured against its share. The shares alone are not enough: if the
/// weight of one node is halved in a large cluster, no other is far below its own.
///
/// One replica of the usual size does not count. Otherwise replicas would go back and forth while
/// large ranges grow and shrink, and so would the odd one of three equal replicas on two nodes.
const APART: f64 = 1.25;

/// The halves of splits also go from a node above the first part of its share to one below the
/// second, for each of these pairs. They are a quarter of a share apart, which is the size of the
/// largest half that does not split again: such a half does not go back and forth.
const HALVES_APART: [(f64, f64); 2] = [(1.2, 0.95), (1.05, 0.8)];

/// A replica moves because of requests only if its node is this many times busier than the taker
/// will be with it. Otherwise the move would copy a range just to shift the problem.
const RELIEF_MIN: f64 = 1.33;

/// The least part of the possible relief that such a move must bring. Otherwise a node with one
/// very busy range would give away all others that get any requests.
const NOTICEABLE: f64 = 0.1;

/// The least improvement worth a move. It bounds the number of moves.
const GAIN_MIN: f64 = 1e-9;

/// A replica that may move.
type Held<'a> = (RangeId, &'a Range, ReplicaId);

/// All replicas that may move.
#[derive(Default)]
struct Movable<'a> {
    by_node: BTreeMap<NodeId, Vec<Held<'a>>>,
    /// Replicas of a node that can go to a zone without harm to their range. They are looked
    /// up once, since a zone has many nodes, and each of them is asked again after each move.
    to_zone: BTreeMap<(NodeId, usize), Vec<Held<'a>>>,
    /// Whether any of them belongs to a half of a split.
    has_halves: bool,
}

impl<'a> Movable<'a> {
    /// Returns the replicas of `giver` that can go to the zone of `taker`.
    fn for_zone_of(&mut self, planner: &Planner<'_>, giver: &Load, taker: &Load) -> &[Held<'a>] {
        let held = self.by_node.get(&giver.id).into_iter().flatten();
        self.to_zone.entry((giver.id, taker.zone)).or_insert_with(|| {
            let keeps = |held: &&Held<'a>| planner.may_replace(held.0, held.1, held.2, taker.id);
            held.filter(keeps).copied().collect()
        })
    }

    /// Notes that a range moves already.
    fn remove(&mut self, id: RangeId) {
        let lists = self.by_node.values_mut().chain(self.to_zone.values_mut());
        lists.for_each(|held| held.retain(|(other, ..)| *other != id));
    }
}

impl Planner<'_> {
    /// Plans moves between nodes until none helps or all slots are taken. `calm` are the ranges
    /// that need nothing else. While the size of any range is unknown, nothing moves: a node would
    /// seem to have too little, and would give back later what it got. Ranges that may never have a
    /// leader again, since voters are lost or damaged, are not waited for.
    ///
    /// While the weights of more nodes may change, the range that would move first gets the reason
    /// to wait.
    pub fn balance(&mut self, calm: &[RangeId]) {
        let view = self.view;
        let may_be_led = |range: &Range| range.retired.is_empty() && view.has_majority(range);
        let is_awaited = |range: &Range| range.bytes.is_none() && may_be_led(range);
        if view.ranges.values().any(is_awaited) {
            return;
        }
        let mut movable = Movable::default();
        for (id, range) in calm.iter().filter_map(|id| view.ranges.get_key_value(id)) {
            movable.has_halves |= range.has_split;
            for replica in range.voters() {
                if let Some(node) = range.copy.members.get(replica) {
                    movable.by_node.entry(*node).or_default().push((*id, range, *replica));
                }
            }
        }
        // Keyspaces come first, since spreading them usually evens out the totals too.
        let mut keyspaces: Vec<KeyspaceId> = self.loads.keyspaces.keys().copied().collect();
        // Each move takes a slot of its taker.
        for _ in 0..self.loads.nodes.len() * SNAPSHOTS_MAX {
            let nodes = emptiest_first(&self.loads);
            let next = next_spreading(self, &nodes, &mut keyspaces, &mut movable)
                .or_else(|| next_move(self, &nodes, &mut movable));
            let Some(((id, range, replica), to)) = next else { return };
            if let Some(left) = view.weights_pause() {
                self.put_off(id, Reason::WeightsMayChange(left));
                return;
            }
            assert!(self.may_replace(id, range, replica, to), "balancing harms {id}");
            movable.remove(id);
            self.plan_move(id, range, Cause::Balance, &[replica], &[to]);
        }
    }
}

/// Returns the nodes that take replicas and are not successors, ordered by the measure in which
/// each is fullest.
fn emptiest_first(loads: &Loads) -> Vec<&Load> {
    let fullness = |load: &Load| {
        let ratios = loads.held_and_share(load).map(|(held, share)| held / share);
        ratios.into_iter().fold(0.0, f64::max)
    };
    let takers = loads.nodes.iter().filter(|load| load.takes_replicas && load.is_settled());
    let mut nodes: Vec<(f64, &Load)> = takers.map(|load| (fullness(load), load)).collect();
    nodes.sort_by(|a, b| a.0.total_cmp(&b.0));
    nodes.into_iter().map(|(_, load)| load).collect()
}

/// Returns the replica to move next to spread one of `keyspaces`, and its new node. Drops the
/// keyspaces for which it finds none.
fn next_spreading<'a>(
    planner: &Planner<'_>,
    nodes: &[&Load],
    keyspaces: &mut Vec<KeyspaceId>,
    movable: &mut Movable<'a>,
) -> Option<(Held<'a>, NodeId)> {
    let loads = &planner.loads;
    while let Some(&id) = keyspaces.last() {
        let spread = &loads.keyspaces[&id];
        let belongs = |range: &Range| range.keyspace == Some(id) && !range.is_pinned;
        for (giver, taker) in spread.uneven_pairs(nodes) {
            let ranges = movable.for_zone_of(planner, giver, taker);
            if let Some(found) = best(loads, ranges, giver, taker, &belongs) {
                return Some((found, taker.id));
            }
        }
        keyspaces.pop();
    }
    None
}

/// Returns the replica to move next to even out the totals, and its new node.
fn next_move<'a>(
    planner: &Planner<'_>,
    nodes: &[&Load],
    movable: &mut Movable<'a>,
) -> Option<(Held<'a>, NodeId)> {
    let loads = &planner.loads;
    for taker in nodes.iter().filter(|load| load.is_ready()) {
        for giver in nodes.iter().rev() {
            let uneven = uneven(loads, giver, taker);
            let for_halves = match movable.has_halves {
                true => uneven_for_halves(loads, giver, taker, uneven),
                false => uneven,
            };
            let rate_max = rate_to_shed(loads, giver, taker);
            if for_halves == [false; 2] && rate_max.is_none() {
                continue;
            }
            let ranges = movable.for_zone_of(planner, giver, taker);
            let helps = |range: &Range| {
                let [by_number, by_bytes] = if range.has_split { for_halves } else { uneven };
                let by_rate = rate_max.is_some_and(|max| is_worth_shedding(range, max));
                let changes =
                    sum(loads.changes(giver, range, -1.0), loads.changes(taker, range, 1.0));
                (by_number && changes[0] < 0.0) || (by_bytes && changes[1] < 0.0) || by_rate
            };
            if let Some(found) = best(loads, ranges, giver, taker, &helps) {
                return Some((found, taker.id));
            }
        }
    }
    None
}

/// Returns the most requests per second that may go from a giver to a taker in one move, if the two
/// are far enough apart.
fn rate_to_shed(loads: &Loads, giver: &Load, taker: &Load) -> Option<f64> {
    let [.., (given, its_share)] = loads.held_and_share(giver);
    let [.., (taken, own_share)] = loads.held_and_share(taker);
    let is_uneven = given > HIGH * its_share && taken < LOW * own_share;
    is_uneven.then(|| given / its_share / RELIEF_MIN * own_share - taken)
}

/// Whether `range` has at most `rate_max` requests per second, and a noticeable part of that.
fn is_worth_shedding(range: &Range, rate_max: f64) -> bool {
    let rate = f64::from(range.rate);
    !range.is_pinned && rate <= rate_max && rate > NOTICEABLE * rate_max
}

/// Returns for number and bytes whether a giver and a taker are far enough apart.
fn uneven(loads: &Loads, giver: &Load, taker: &Load) -> [bool; 2] {
    let has_joined = taker.has_joined;
    let high = HIGH * giver.zone_burden;
    let are_compared = giver.weight_was_changed || taker.weight_was_changed;
    let giver = loads.held_and_share(giver);
    let taker = loads.held_and_share(taker);
    [0, 1].map(|measure| {
        let [(given, its_share), (taken, own_share)] = [giver[measure], taker[measure]];
        let usual = loads.usual_replica[measure];
        let is_high = given > high * its_share + usual;
        let is_short = own_share - taken >= SHORTAGE_MIN * usual;
        let is_very_low = match has_joined {
            true => taken < VERY_LOW * own_share,
            false => taken < VERY_LOW_FOUNDER * own_share && is_short,
        };
        let is_apart = are_compared && (given - usual) * own_share > APART * taken * its_share;
        (is_high && taken < LOW * own_share) || (given > its_share && (is_very_low || is_apart))
    })
}

/// Returns the same for the halves of splits, given whether they are `uneven` for all ranges.
fn uneven_for_halves(loads: &Loads, giver: &Load, taker: &Load, uneven: [bool; 2]) -> [bool; 2] {
    let (giver, taker) = (loads.held_and_share(giver), loads.held_and_share(taker));
    [0, 1].map(|measure| {
        let [(given, its_share), (taken, own_share)] = [giver[measure], taker[measure]];
        let is_apart =
            |(high, low): (f64, f64)| given > high * its_share && taken < low * own_share;
        uneven[measure] || HALVES_APART.into_iter().any(is_apart)
    })
}

/// Returns the one of `giver`'s replicas `ranges` that helps most on `taker`, if any does. It must
/// lower the common measure, and be one that `helps` with what is uneven.
fn best<'a>(
    loads: &Loads,
    ranges: &[Held<'a>],
    giver: &Load,
    taker: &Load,
    helps: &dyn Fn(&Range) -> bool,
) -> Option<Held<'a>> {
    let change = |range| loads.change(giver, range, -1.0) + loads.change(taker, range, 1.0);
    let may_move = |(_, range, _): &&Held<'a>| {
        let source = range.leader.and_then(|leader| loads.get(leader));
        source.is_none_or(|source| source.outgoing < SNAPSHOTS_MAX)
            && taker.has_room(range)
            && !range.occupies(taker.id)
    };
    let with_change = ranges.iter().filter(|held| helps(held.1)).map(|held| (change(held.1), held));
    let helpful = with_change.filter(|(change, held)| *change < -GAIN_MIN && may_move(held));
    helpful.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, held)| *held)
}
