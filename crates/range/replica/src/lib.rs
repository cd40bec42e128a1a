//! One replica of a range: a member of the Raft group that replicates one shard of a keyspace.
//! This is the only crate that uses openraft.
//!
//! A node opens a [`Replica`] for each range that it hosts, and runs it on a *reactor*, a thread
//! with a single-threaded runtime. The replica keeps its log in the *journal*, the write-ahead log
//! that all replicas of the node share. It applies committed entries to a state machine (`kv`),
//! which stores its data in an *engine* (`lsm`). A linearizable read waits until a quorum has
//! confirmed the leader and its commit index.
//!
//! Some exported types belong to protocols that involve several ranges:
//! * A split copies the range's data to a new range (`SeedAttempt`, `StagedSeed`), which also
//!   inherits its clock (`InheritedState`).
//! * A backup briefly holds back the commands of all ranges (`CutGate`), to record one revision of
//!   each at the same instant (`Marked`).
//! * A transaction across ranges locks keys, and other requests wait for these *claims*
//!   (`ClaimWait`, `ClaimWaitResult`).
//! * A recovery from a lost majority makes one replica the only member of its range
//!   (`ForcedRecovery`).
//!
//! | To follow | read |
//! |---|---|
//! | a write | `proposer`, `raft/log_store.rs`, `raft/session.rs`, `raft/machine.rs` |
//! | a read | `read.rs`, `confirmation.rs`, `rounds.rs` |
//! | an idle range | `sleep.rs`, `awake.rs` |
//! | an election, also on slow disks | `elections.rs`, `raft/votes.rs` |
//! | a snapshot | `raft/snapshot.rs`, `raft/staging.rs` |
//! | a split | `split` |
//! | the expiry of data | `range_time.rs`, `background.rs` |
//!
//! Owns: the setup of openraft and its binding to `journal`, `lsm` and `kv`; proposing, reading,
//! watching, snapshots, membership, leadership and splits of one range; the interfaces to its peers
//! ([`Peers`]) and to the other half of a split ([`SplitHost`]).
//! Must never know: tonic servers, sockets, unrelated ranges, placement.
//! Invariants:
//! * A command that is reported as committed is in the journals of a quorum.
//! * A read uses a confirmation that starts after it arrived, never one in flight.
//! * A command that may have been appended is never reported as certainly not executed.
//! * openraft's types do not leave this crate, and its own encoding is never stored or sent.
//!
//! Source: Ongaro, Consensus: Bridging Theory and Practice, §3, §4.2, §6.3, §6.4, §9.6.

mod admission;
mod append_batcher;
mod apply_stall;
mod awake;
mod background;
mod capture;
mod confirmation;
mod contention;
mod defragment;
mod deps;
mod elections;
mod error;
mod force;
mod fork;
mod gather;
mod health;
mod hosted;
mod inbound;
mod leadership;
mod live;
mod membership;
mod options;
mod pace;
mod peers;
mod probes;
pub mod promises;
mod proposer;
mod raft;
mod range_time;
mod read;
mod removals;
mod renewals;
mod replica;
mod request_queue;
mod rounds;
mod sleep;
mod split;
mod status;
mod traffic;
mod unapplied;

pub use admission::{Admission, Permit};
pub use append_batcher::AppendBatcher;
pub use awake::AwakeRanges;
pub use confirmation::ReadConfirmer;
pub use contention::{AuthRecheck, ClaimWait, ClaimWaitResult, DecisionHold, Reservation};
pub use deps::{ApplyPools, BULK_THREADS, BadSectorHook, Deps, FatalHook};
pub use error::{Error, ProposeError, ReadError, Result};
pub use force::{ForcedRecovery, highest_term};
pub use health::Failure;
pub use holdfast_journal::GroupId;
pub use holdfast_lsm::DefragmentState;
pub use holdfast_watch::{
    HubItem, LockWaiter, MemorySlots, WatchError, WatchFilter, WatchHistory, WatchStream,
};
pub use hosted::{HostedReplica, role_name};
pub use inbound::SnapshotReceiver;
pub use leadership::{LeaderInfo, ReplicationState, Role};
pub use membership::MembershipInfo;
pub use options::{
    ENTRIES_IN_FLIGHT_MAX, ENTRY_BYTES_MAX, PIPELINE_BYTES_MIN, PIPELINE_COMMANDS_MIN,
    PROPOSALS_WAITING_MAX, READS_WAITING_MAX, ReplicaOptions, Timings,
};
pub use peers::{
    PeerAddress, PeerError, Peers, SESSION_REQUESTS_MAX, Session, SnapshotPermit, SnapshotSource,
};
pub use probes::ProbeBudget;
pub use proposer::{
    Committed, CutGate, MarkError, Marked, PendingMark, adds_data, encode_command,
    ends_transactions,
};
pub use raft::transfers::SnapshotProgress;
pub use read::{ReadLevel, ReadRequest, ReadView, StalenessBound};
pub use renewals::Renewed;
pub use replica::Replica;
pub use split::SplitHost;
pub use split::child::InheritedState;
pub use split::seed::{SeedAttempt, StagedSeed};
pub use status::Status;
pub use traffic::LogTraffic;
