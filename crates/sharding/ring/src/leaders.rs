//! Chooses the replica that should lead each range (shard).
//!
//! Two goals, in order of priority: no node leads more than one range more than another, and each
//! range is led by its most preferred healthy replica. Assigning each range in turn to its least
//! loaded replica gets stuck above the optimum, so this is solved as a graph problem. Nodes are
//! vertices; an edge runs from `a` to `b` if `a` leads a range that `b` could lead. Moving one
//! leadership along each edge of a path takes one from its start and gives one to its end:
//! * While some path ends at a node that leads at least two ranges less than its start, follow it.
//!   When none is left, the loads are as even as possible (Harvey et al., theorem 3.1).
//! * Then follow cycles that let more ranges be led by their preferred replica; no load changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use holdfast_model::{NodeId, RangeId};

use crate::Placement;

/// Maximum number of cycles followed for the second goal; beyond it, leaders are even but not all
/// preferred.
const CYCLES_MAX: usize = 4_096;

/// Returns the target leaders for `placement` if only `healthy` nodes can lead. Ranges without a
/// healthy replica are left out. If every node could lead any range, loads differ by at most one.
///
/// Cost: proportional to the number of replicas times the number of leaderships that must leave
/// their preferred node; a few milliseconds for thousands of ranges.
pub fn leaders(placement: &Placement, healthy: &BTreeSet<NodeId>) -> BTreeMap<RangeId, NodeId> {
    let mut assignment = LeaderAssignment::preferred(placement, healthy);
    assignment.balance();
    assignment.restore_preferences();
    assignment.leaders().collect()
}

/// A range with the nodes that can lead it, most preferred first.
struct Candidates {
    id: RangeId,
    /// Indexes into `LeaderAssignment::nodes`; never empty.
    candidates: Vec<usize>,
}

/// The leaders of some ranges. Nodes are given by their index among the healthy ones.
pub(crate) struct LeaderAssignment {
    nodes: Vec<NodeId>,
    ranges: Vec<Candidates>,
    /// By range: the index of the candidate that leads.
    leader: Vec<usize>,
    /// By node: the ranges it leads.
    led: Vec<BTreeSet<usize>>,
}

/// A possible move of a leadership: range `range` to its candidate `candidate`.
#[derive(Clone, Copy)]
pub(crate) struct Transfer {
    range: usize,
    candidate: usize,
}

impl LeaderAssignment {
    pub fn preferred(placement: &Placement, healthy: &BTreeSet<NodeId>) -> Self {
        let nodes: Vec<NodeId> = healthy.iter().copied().collect();
        let mut led = vec![BTreeSet::new(); nodes.len()];
        let mut ranges = Vec::new();
        for (id, replicas) in placement {
            let index = |node| nodes.binary_search(node).ok();
            let candidates: Vec<usize> = replicas.iter().filter_map(index).collect();
            if let Some(first) = candidates.first() {
                led[*first].insert(ranges.len());
                ranges.push(Candidates { id: *id, candidates });
            }
        }
        Self { nodes, leader: vec![0; ranges.len()], ranges, led }
    }

    pub fn leaders(&self) -> impl Iterator<Item = (RangeId, NodeId)> {
        let led = self.ranges.iter().zip(&self.leader);
        led.map(|(range, leader)| (range.id, self.nodes[range.candidates[*leader]]))
    }

    /// Returns the number of ranges that `node` leads.
    pub fn load(&self, node: usize) -> usize {
        self.led[node].len()
    }

    fn node_of(&self, step: Transfer) -> usize {
        self.ranges[step.range].candidates[step.candidate]
    }

    fn leader_of(&self, range: usize) -> usize {
        self.ranges[range].candidates[self.leader[range]]
    }

    pub fn apply(&mut self, step: Transfer) {
        let from = self.leader_of(step.range);
        self.led[from].remove(&step.range);
        self.leader[step.range] = step.candidate;
        let to = self.node_of(step);
        self.led[to].insert(step.range);
    }

    /// All moves of one leadership away from `node`.
    fn steps_from(&self, node: usize) -> impl Iterator<Item = Transfer> {
        self.led[node].iter().flat_map(move |range| {
            let count = self.ranges[*range].candidates.len();
            let others = (0..count).filter(move |candidate| *candidate != self.leader[*range]);
            others.map(move |candidate| Transfer { range: *range, candidate })
        })
    }

    /// Evens out the loads. Every path followed lowers the sum of squared loads, so the loop ends.
    pub fn balance(&mut self) {
        loop {
            let mut by_load: Vec<usize> = (0..self.nodes.len()).collect();
            by_load.sort_by_key(|node| std::cmp::Reverse(self.led[*node].len()));
            let path_from = |node| self.paths_to_less_loaded(node, 2, 1).pop();
            let Some((_, path)) = by_load.into_iter().find_map(path_from) else { return };
            path.into_iter().for_each(|step| self.apply(step));
        }
    }

    /// Returns the nearest `count` nodes that lead at least `less` ranges fewer than `busy`, each
    /// with a shortest path to it.
    pub fn paths_to_less_loaded(
        &self,
        busy: usize,
        less: usize,
        count: usize,
    ) -> Vec<(usize, Vec<Transfer>)> {
        let mut paths = Vec::new();
        let is_less_loaded = |node| self.load(node) + less <= self.load(busy);
        if self.load(busy) < less || !(0..self.nodes.len()).any(is_less_loaded) {
            return paths;
        }
        let mut reached: Vec<Option<Transfer>> = vec![None; self.nodes.len()];
        let mut queue = VecDeque::from([busy]);
        while let Some(node) = queue.pop_front() {
            for step in self.steps_from(node) {
                let next = self.node_of(step);
                if next == busy || reached[next].is_some() {
                    continue;
                }
                reached[next] = Some(step);
                if is_less_loaded(next) {
                    paths.push((next, self.path_back(&reached, busy, next)));
                }
                if paths.len() == count {
                    return paths;
                }
                queue.push_back(next);
            }
        }
        paths
    }

    /// The steps of the path from `start` to `end`, in reverse order.
    fn path_back(&self, reached: &[Option<Transfer>], start: usize, end: usize) -> Vec<Transfer> {
        let mut path = Vec::new();
        let mut node = end;
        while node != start {
            let Some(step) = reached[node] else { break };
            path.push(step);
            node = self.leader_of(step.range);
        }
        path
    }

    /// The change in the number of ranges not led by their most preferred node: −1, 0 or 1.
    fn cost(&self, step: Transfer) -> i64 {
        i64::from(step.candidate != 0) - i64::from(self.leader[step.range] != 0)
    }

    fn restore_preferences(&mut self) {
        for _ in 0..CYCLES_MAX {
            match self.improving_cycle() {
                Some(cycle) => cycle.into_iter().for_each(|step| self.apply(step)),
                None => return,
            }
        }
    }

    /// Finds a cycle of negative cost with the Bellman–Ford algorithm.
    fn improving_cycle(&self) -> Option<Vec<Transfer>> {
        let edges = self.edges();
        let vertices =
            edges.iter().map(|edge| edge.to + 1).max().unwrap_or(0).max(self.nodes.len());
        let mut distance = vec![0i64; vertices];
        let mut parent: Vec<Option<Edge>> = vec![None; vertices];
        for _ in 0..=vertices {
            let mut is_settled = true;
            for edge in &edges {
                if distance[edge.from] + edge.cost < distance[edge.to] {
                    distance[edge.to] = distance[edge.from] + edge.cost;
                    parent[edge.to] = Some(*edge);
                    is_settled = false;
                }
            }
            if is_settled {
                return None;
            }
            if let Some(vertex) = vertex_on_cycle(&parent) {
                return Some(cycle_through(&parent, vertex));
            }
        }
        None
    }

    /// Returns the cheapest edge between any two nodes, and edges through one vertex per load.
    ///
    /// A path from a node to one that leads one range less is as good as a cycle: the two loads are
    /// swapped. Two edges that move nothing close the cycle, through the vertex of the smaller
    /// load.
    fn edges(&self) -> Vec<Edge> {
        let mut edges: BTreeMap<(usize, usize), Edge> = BTreeMap::new();
        for from in 0..self.nodes.len() {
            for step in self.steps_from(from) {
                let edge =
                    Edge { from, to: self.node_of(step), cost: self.cost(step), step: Some(step) };
                let known = edges.entry((from, edge.to)).or_insert(edge);
                if edge.cost < known.cost {
                    *known = edge;
                }
            }
        }
        let mut edges: Vec<Edge> = edges.into_values().collect();
        for (node, led) in self.led.iter().enumerate() {
            let vertex_of = |load: usize| self.nodes.len() + load;
            edges.push(Edge { from: node, to: vertex_of(led.len()), cost: 0, step: None });
            if let Some(smaller) = led.len().checked_sub(1) {
                edges.push(Edge { from: vertex_of(smaller), to: node, cost: 0, step: None });
            }
        }
        edges
    }
}

#[derive(Clone, Copy)]
struct Edge {
    from: usize,
    to: usize,
    cost: i64,
    /// `None` if the edge moves nothing.
    step: Option<Transfer>,
}

/// Returns a vertex whose chain of parents leads back to it, if there is one.
fn vertex_on_cycle(parent: &[Option<Edge>]) -> Option<usize> {
    let mut visited_from = vec![usize::MAX; parent.len()];
    for start in 0..parent.len() {
        let mut at = start;
        while visited_from[at] == usize::MAX {
            visited_from[at] = start;
            match &parent[at] {
                Some(edge) => at = edge.from,
                None => break,
            }
        }
        if visited_from[at] == start && parent[at].is_some() {
            return Some(at);
        }
    }
    None
}

/// The steps of the cycle formed by the parents of `vertex`.
fn cycle_through(parent: &[Option<Edge>], vertex: usize) -> Vec<Transfer> {
    let (mut steps, mut at) = (Vec::new(), vertex);
    while let Some(edge) = &parent[at] {
        steps.extend(edge.step);
        at = edge.from;
        if at == vertex {
            break;
        }
    }
    steps
}
