//! Transactions across ranges, each in a fixed schedule with a fault at an exact step.
//!
//! Most scenes run one transaction that increments three counters from 1 to 2. A lost share then
//! shows as 1, and a repeated one as 3. Every scene ends with the check that no part and no
//! decision is left. `tests/campaigns/defects` lists the seeded defects that the scenes catch.
//! `SCENE_SEED` selects other latencies and timeouts.

mod claims;
mod cuts;
mod decisions;
mod distant_leases;
mod hot_keys;
mod keyspaces;
mod leases;
mod recovery;
mod refutations;
mod requests;
mod scene;
mod sessions;
mod slow_log;
mod slow_nodes;
mod slow_votes;
mod snapshots;
mod splits;
mod watch_tokens;

/// The stall points of the server at which scenes hold tasks.
mod point {
    pub const PROPOSES_PREPARE: &str = "leader proposes a prepare";
    pub const RETURNS_VOTE: &str = "leader returns a vote";
    pub const HAS_VOTES: &str = "coordinator has all votes";
    pub const SENDS_FINISH: &str = "home sends a finish";
    pub const PROPOSES_FINISH: &str = "leader proposes a finish";
    pub const REPLAYS: &str = "coordinator replays results";
    pub const FORGETS: &str = "home forgets decisions";
    pub const RESOLVES: &str = "part asks its home";
    pub const READ_HAS_WAITED: &str = "read has waited for claims";
    pub const HAS_DRAINED: &str = "node has drained for a cut";
    pub const PROPOSES_SPLIT: &str = "parent proposes its split";
    pub const PUBLISHES_SPLIT: &str = "child publishes its split";
    pub const PLANS_MOVES: &str = "driver writes its plan";
}
