//! Moves that even out the loads of the nodes.
//!
//! A move needs a giver well above its share and a taker well below, by number or by bytes, and it
//! must lower the common measure of [`Loads::changes`]. The first keeps a calm cluster calm; the
//! second makes balance end, since the measure never rises again.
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

use holdfast_model::{NodeId, RangeId, ReplicaId};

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

/// The least improvement worth a move. It bounds the number of moves.
const GAIN_MIN: f64 = 1e-9;

/// A replica that may move.
type Held<'a> = (RangeId, &'a Range, ReplicaId);

/// All replicas that may move.
#[derive(Default)]
struct Movable<'a> {
    by_node: BTreeMap<NodeId, Vec<Held<'a>>>,
    /// Replicas of a node that can go to a zone without costing their range a zone. They are looked
    /// up once, since a zone has many nodes, and each of them is asked again after each move.
    to_zone: BTreeMap<(NodeId, usize), Vec<Held<'a>>>,
    /// Whether any of them belongs to a half of a split.
    has_halves: bool,
}

impl<'a> Movable<'a> {
    /// Returns the replicas of `giver` that can go to the zone of `taker`.
    fn for_zone_of(&mut self, loads: &Loads, giver: &Load, taker: &Load) -> &[Held<'a>] {
        let held = self.by_node.get(&giver.id).into_iter().flatten();
        self.to_zone.entry((giver.id, taker.zone)).or_insert_with(|| {
            let keeps = |held: &&Held<'a>| keeps_zones(loads, held.1, held.2, taker);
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
        // Each move takes a slot of its taker.
        for _ in 0..self.loads.nodes.len() * SNAPSHOTS_MAX {
            let next = next_move(&self.loads, &mut movable);
            let Some(((id, range, replica), to)) = next else { return };
            if let Some(left) = view.weights_pause() {
                self.put_off(id, Reason::WeightsMayChange(left));
                return;
            }
            let is_spread = |taker| keeps_zones(&self.loads, range, replica, taker);
            assert!(self.loads.get(to).is_some_and(is_spread), "balancing costs {id} a zone");
            movable.remove(id);
            self.plan_move(id, range, Cause::Balance, &[replica], &[to]);
        }
    }
}

/// Returns the replica to move next, and its new node.
fn next_move<'a>(loads: &Loads, movable: &mut Movable<'a>) -> Option<(Held<'a>, NodeId)> {
    let fullness = |load: &Load| {
        let ratios = loads.held_and_share(load).map(|(held, share)| held / share);
        ratios.into_iter().fold(0.0, f64::max)
    };
    let mut nodes: Vec<(f64, &Load)> =
        loads.nodes.iter().filter(|load| load.takes_replicas).map(|l| (fullness(l), l)).collect();
    nodes.sort_by(|a, b| a.0.total_cmp(&b.0));
    for (_, taker) in nodes.iter().filter(|(_, load)| load.is_ready()) {
        for (_, giver) in nodes.iter().rev() {
            let uneven = uneven(loads, giver, taker);
            let for_halves = match movable.has_halves {
                true => uneven_for_halves(loads, giver, taker, uneven),
                false => uneven,
            };
            if for_halves == [false; 2] {
                continue;
            }
            let ranges = movable.for_zone_of(loads, giver, taker);
            let uneven = |range: &Range| if range.has_split { for_halves } else { uneven };
            if let Some(found) = best(loads, ranges, giver, taker, uneven) {
                return Some((found, taker.id));
            }
        }
    }
    None
}

/// Returns for both measures whether a giver and a taker are far enough apart.
fn uneven(loads: &Loads, giver: &Load, taker: &Load) -> [bool; 2] {
    let has_joined = taker.has_joined;
    let are_compared = giver.weight_was_changed || taker.weight_was_changed;
    let giver = loads.held_and_share(giver);
    let taker = loads.held_and_share(taker);
    [0, 1].map(|measure| {
        let [(given, its_share), (taken, own_share)] = [giver[measure], taker[measure]];
        let usual = loads.usual_replica[measure];
        let is_high = given > HIGH * its_share + usual;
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
/// help in a measure that is uneven, and in both together.
fn best<'a>(
    loads: &Loads,
    ranges: &[Held<'a>],
    giver: &Load,
    taker: &Load,
    uneven: impl Fn(&Range) -> [bool; 2],
) -> Option<Held<'a>> {
    let change = |range: &Range| {
        let changes = sum(loads.changes(giver, range, -1.0), loads.changes(taker, range, 1.0));
        let helps =
            changes.iter().zip(uneven(range)).any(|(change, uneven)| uneven && *change < 0.0);
        if helps { changes.into_iter().sum() } else { 0.0 }
    };
    let may_move = |(_, range, _): &&Held<'a>| {
        let source = range.leader.and_then(|leader| loads.get(leader));
        source.is_none_or(|source| source.outgoing < SNAPSHOTS_MAX)
            && taker.has_room(range)
            && !range.occupies(taker.id)
    };
    let with_change = ranges.iter().map(|held| (change(held.1), held));
    let helpful = with_change.filter(|(change, held)| *change < -GAIN_MIN && may_move(held));
    helpful.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, held)| *held)
}

/// Whether `range` is in as many zones as before if `taker` gets the place of `replica`.
pub(crate) fn keeps_zones(loads: &Loads, range: &Range, replica: ReplicaId, taker: &Load) -> bool {
    let from = range.copy.members.get(&replica).and_then(|node| loads.get(*node));
    if from.is_some_and(|from| from.zone == taker.zone) {
        return true;
    }
    let mut hosts = range.nodes_without(&[replica]);
    hosts.push(taker.id);
    loads.zones_of(&hosts) >= loads.zones_of(&range.nodes_without(&[]))
}
