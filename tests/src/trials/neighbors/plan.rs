//! The neighbors of a run, drawn from its seed.
//!
//! As in swarm testing, each neighbor uses only a few kinds of requests, so that no kind is diluted
//! by all the others. The generator does not know which combinations are harmful.

use std::fmt;
use std::time::Duration;

use holdfast_testkit::Random;

use super::kinds::{KINDS, Kind};

/// Maximum size of a neighbor's initial data; half of its quota.
const DATA_BYTES_MAX: usize = 8 << 20;
/// Maximum number of connections of a neighbor, apart from one for each load.
const CONNECTIONS_MAX: usize = 1_000;

/// Everything that a seed determines.
pub(super) struct Plan {
    /// Whether the quiet keyspace is a tenant's. Otherwise it is native.
    pub is_quiet_tenant: bool,
    pub neighbors: Vec<Neighbor>,
}

/// A greedy keyspace and its clients.
pub(super) struct Neighbor {
    pub name: String,
    /// A tenant uses the etcd and gRPC APIs, and a native keyspace gRPC and REST.
    pub is_tenant: bool,
    /// Options of `tenant add` or `keyspace create`.
    pub options: String,
    /// Options of `keyspace alter` that limit the rate; empty if it is unlimited.
    pub rate: String,
    /// Number of keys that are stored before the run.
    pub keys: usize,
    pub value_bytes: usize,
    pub loads: Vec<Load>,
}

/// The requests of one kind that a neighbor sends.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub kind: &'static Kind,
    /// Number of concurrent requests.
    pub clients: usize,
    pub connections: usize,
    /// The connections are spread over `nodes` consecutive nodes, starting at `first_node`.
    pub first_node: usize,
    pub nodes: usize,
    /// Number of keys in a batch or a transaction, where the API allows that many.
    pub items: usize,
    /// Number of watches on each node, if the kind is a watch.
    pub watches: usize,
    /// Requests per second of all clients together; `None` means as many as possible.
    pub per_second: Option<usize>,
    pub reading: Reading,
}

/// The way in which a client reads a long response or a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reading {
    Fast,
    Slow {
        bytes_per_second: usize,
    },
    /// Keeps the request open, and never continues to read.
    Stopped,
    /// Reads fast, but cancels the request this long after the response has begun.
    Canceling(Duration),
}

impl Plan {
    pub fn draw(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let count = 1 + random.below(3);
        let neighbors = (0..count).map(|i| Neighbor::draw(&mut random, i)).collect();
        Self { neighbors, is_quiet_tenant: random.chance(50) }
    }
}

impl Neighbor {
    fn draw(random: &mut Random, number: u64) -> Self {
        let is_tenant = random.chance(60);
        let options = match (is_tenant, random.below(3)) {
            (true, 0) => "--history manual".to_owned(),
            (true, _) => String::new(),
            (false, 0) => "--splits auto".to_owned(),
            (false, _) => format!("--ranges {}", 1 << random.below(4)),
        };
        let mut rate = String::new();
        if random.chance(30) {
            let (operations, mib) = (size(random, 500, 5_000), size(random, 5, 20));
            rate = format!("--rate {operations} --rate-bytes {mib}MiB");
        }
        // JSON clients use the value as base64, which comes in groups of four characters.
        let value_bytes = size(random, 16, if is_tenant { 1 << 20 } else { 4 << 20 }) / 4 * 4;
        let keys = size(random, 1, 10_000.min(DATA_BYTES_MAX / value_bytes));
        let mut connections_left = CONNECTIONS_MAX;
        let kinds = draw_kinds(random, is_tenant).into_iter();
        let loads = kinds.map(|kind| Load::draw(random, kind, &mut connections_left)).collect();
        let name = format!("greedy{number}");
        Self { name, is_tenant, options, rate, keys, value_bytes, loads }
    }
}

impl Load {
    fn draw(random: &mut Random, kind: &'static Kind, connections_left: &mut usize) -> Self {
        let clients = size(random, 1, 4_096);
        let connections = size(random, 1, clients.min(*connections_left).max(1));
        *connections_left = connections_left.saturating_sub(connections);
        let reading = match random.below(6) {
            0 => Reading::Slow { bytes_per_second: size(random, 10_000, 1_000_000) },
            1 => Reading::Stopped,
            2 => Reading::Canceling(Duration::from_millis(size(random, 1, 1_000) as u64)),
            _ => Reading::Fast,
        };
        Self {
            kind,
            // An HTTP/1.1 connection carries one request at a time.
            clients: if kind.api.is_grpc() { clients } else { connections },
            connections,
            first_node: random.below(3) as usize,
            nodes: connections.min(1 + random.below(3) as usize),
            items: size(random, 1, 1_000),
            watches: size(random, 1, 10_000),
            per_second: random.chance(30).then(|| size(random, 1, 5_000)),
            reading,
        }
    }
}

/// Draws one to five kinds. Watches need events, so a put is added to them.
fn draw_kinds(random: &mut Random, is_tenant: bool) -> Vec<&'static Kind> {
    let count = 1 + random.below(5);
    let mut draw = |is_wanted: fn(&Kind) -> bool| {
        let possible = KINDS.iter().filter(|kind| kind.suits(is_tenant) && is_wanted(kind));
        let possible: Vec<_> = possible.collect();
        possible[random.below(possible.len() as u64) as usize]
    };
    let mut kinds: Vec<_> = (0..count).map(|_| draw(|_| true)).collect();
    if kinds.iter().any(|kind| kind.is_watch()) {
        kinds.push(draw(|kind| kind.name == "put"));
    }
    kinds
}

/// Draws a number from `min..=max`: the maximum in one of four cases, because limits matter most,
/// and otherwise one whose logarithm is uniform.
fn size(random: &mut Random, min: usize, max: usize) -> usize {
    let exponent = (random.below(4_000) as f64 / 3_000.0).min(1.0);
    (min as f64 * (max as f64 / min as f64).powf(exponent)).round() as usize
}

impl fmt::Display for Neighbor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", if self.is_tenant { "tenant" } else { "native" })?;
        for options in [&self.options, &self.rate].into_iter().filter(|text| !text.is_empty()) {
            write!(f, " {options}")?;
        }
        write!(f, ", {} keys of {} B", self.keys, self.value_bytes)
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, clients, connections, nodes, .. } = self;
        write!(f, "{kind}: {clients} clients, {connections} connections, {nodes} nodes, ")?;
        if kind.is_watch() {
            write!(f, "{} watches per node, ", self.watches)?;
        } else {
            write!(f, "{} items, ", self.items)?;
        }
        if let Some(per_second) = self.per_second {
            write!(f, "{per_second}/s, ")?;
        }
        write!(f, "{:?}", self.reading)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trials::neighbors::RUNS;

    #[test]
    fn the_default_seeds_draw_every_kind() {
        let neighbors = (1..=RUNS).flat_map(|seed| Plan::draw(seed).neighbors);
        let drawn: Vec<_> =
            neighbors.flat_map(|it| it.loads).map(|it| it.kind.to_string()).collect();
        let missing = KINDS.iter().map(Kind::to_string).filter(|kind| !drawn.contains(kind));
        assert_eq!(missing.collect::<Vec<_>>(), [""; 0]);
    }
}
