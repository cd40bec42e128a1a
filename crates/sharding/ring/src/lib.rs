//! Consistent hashing: computes which nodes should hold and lead each range (shard). All functions
//! are pure.
//!
//! Every node places 256 tokens per unit of weight on a ring of 2^64 points, and every range has
//! one point. A range prefers the nodes whose tokens follow its own clockwise. So a joining node
//! takes its share evenly from all others, and nothing else moves. Plain consistent hashing loads
//! some nodes far above the average, and ignores failure zones. The clockwise walk therefore skips
//! nodes that are full, or whose zone has more of the range's replicas than another.
//!
//! Owns: tokens ([`Ring`]), preferred replicas ([`Ring::place`]), the target share of each zone
//! ([`zone_shares`]), target leaders ([`leaders_by_keyspace`]), the moves between two placements
//! ([`moves`]).
//! Must never know: clocks, sockets, current leaders.
//! Invariants:
//! * The same input gives the same output on every machine: no float, no hash-map order.
//! * A range has as many replicas as requested, or one on every node that has weight.
//! * The replicas of a range are spread over the zones as evenly as their nodes allow.
//! * No node holds more than 1.25 times its share, unless zones leave no other choice.
//! Source: Karger et al. 1997 (consistent hashing); Mirrokni, Thorup, Zadimoghaddam 2016 (bounded
//! loads); Harvey et al. 2003 (optimal semi-matchings, for leaders).

mod keyspaces;
mod leaders;
mod moves;
mod ring;
mod shares;

use std::collections::BTreeMap;

use holdfast_model::{NodeId, RangeId};

pub use keyspaces::{Keyspaces, leaders_by_keyspace};
pub use leaders::leaders;
pub use moves::{Move, moves};
pub use ring::{Ring, RingNode, TOKENS_PER_WEIGHT};
pub use shares::{MILLI_PER_REPLICA, Zone, zone_shares};

/// The replicas of each range, most preferred node first.
pub type Placement = BTreeMap<RangeId, Vec<NodeId>>;
