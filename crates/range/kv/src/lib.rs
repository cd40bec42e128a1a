//! The deterministic state machine of one range, stored in an `lsm` engine.
//!
//! A *range* is one shard of a keyspace, replicated by one Raft group. Each replica passes the
//! committed log entries to [`StateMachine`], and serves reads through [`Reader`].
//!
//! Terms that all modules use:
//! * Keys are hashed to *positions* on a ring. The *span* of a range is the arc of the ring that it
//!   owns. Keys with the same `{tag}` have the same position. A record outside the span is
//!   *foreign*.
//! * The *epoch* of a range increases whenever its span changes, as in a split.
//! * A *revision* numbers the changes of a range, as in etcd. *History* is the old versions of
//!   keys, back to the *compacted* revision.
//! * *Range time* is a replicated clock: the leader puts a timestamp into each entry.
//! * A *read point* identifies one state, by its revision, log index and range time.
//! * A log entry holds *commands*, one per request. A command holds *items*, one per operation.
//!   Each item has an [`Outcome`], which is a result or a [`Refusal`].
//! * A *family* is a column family of the engine: `data` for keys, and five internal ones.
//! * The *apply version* of a range selects the semantics of its commands, so that replicas of
//!   different releases compute the same state during an upgrade.
//!
//! For example, a put is checked by `validate` and encoded by `command`. Once it is committed,
//! `decode` parses the entry, `prefetch` loads the key's current version, and `apply` executes the
//! put in the `write_buffer`. Then `machine` writes that buffer to the engine, and returns the
//! outcome and a watch event.
//!
//! Owns: the commands of a range and their encoding, revisions, conditions and transactions, TTLs,
//! leases, locks with fencing tokens, client sessions (which deduplicate retries), history, watch
//! events, users and their permissions, the size of live data, backup reads and imports, splits,
//! the range's side of two-phase commit, and the layout of all this in the engine.
//! Must never know: openraft, tonic, a wall clock, randomness, floating point, the network.
//! Invariants:
//! * The state after an entry depends only on the entries up to it: not on how they were divided
//!   among `apply` calls, what is cached, or what compaction has dropped.
//! * All changes of one `apply` call form one atomic engine batch.
//! * The revision grows by one for every transaction that changes something. Otherwise only two
//!   commands of a restore raise it: `Import`, which loads data, and `Advance`, which skips ahead.
//! * Range time never decreases, and only the timestamps of entries make something expire.
//! * A mutation in a session is executed at most once. Its result is stored until the client
//!   acknowledges it by raising the session's *watermark*, the lowest sequence number that it still
//!   waits for.
//! * A range that has not yet applied `Configure`, which sets its span, serves nothing, and no
//!   range serves a key outside its span.
//! * No result and no *digest* (a hash by which replicas are compared) depends on whether a record
//!   outside the span is still stored.
//! Source: the exactly-once table follows Raft thesis §6.3; revisions follow etcd's data model.

mod apply;
mod arena;
pub mod audit;
pub mod auth;
mod backup_state;
mod claims;
pub mod command;
mod decode;
mod deletion_times;
mod digest;
mod empty_interval;
mod entry;
mod error;
mod event;
mod foreign;
mod hash;
mod history_size;
mod key_map;
mod key_run;
mod lineage;
mod live;
mod log;
mod machine;
mod outcome;
mod prefetch;
mod progress;
mod range_config;
mod reader;
mod records;
mod runs;
mod sessions;
mod split_hazards;
mod tally;
mod transactions;
mod validate;
mod write_buffer;

pub use apply::{KeyEighths, truncate_wide_reads};
pub use auth::{AuthAccess, AuthRefusal, AuthResponse, AuthStore, AuthUser};
// A revision from which history is retained for a backup.
pub use backup_state::KeptMark;
// The keys that a transaction across ranges locks, or that a request needs to be unlocked.
pub use claims::Claims;
pub use command::{Command, Envelope, Item, Operation};
// Bounds on the wall times of the deletions before and after a revision.
pub use deletion_times::TimeMark;
// The comparison of replicas.
pub use digest::{
    DIFFERENCES_MAX, Differences, Digester, IndexEntry, Level, LevelReader, MerkleDiff, MerkleTree,
    Mismatch, RecordName, RecordSubject, StateSection, Subtree, Subtrees, differing_sections,
};
pub use entry::{Entry, record_expires_at_ms, record_head_bytes};
pub use error::Error;
pub use event::{Event, EventKind, Previous, RevisionEvents};
pub use holdfast_lsm::{Cached, ReadPoint};
// The compact form of a very large deletion: one sorted list of keys instead of an event for each.
pub use key_run::{EventPacker, KeyRun, UNPACKED_EVENTS_MAX};
// The split that created a range, and its own latest split.
pub use lineage::{Lineage, SplitOrigin};
pub use live::{LiveCount, LiveData, RetainedData};
pub use log::{Applied, ApplyResult, Kind, LogEntry, LogPosition, PerCommand, PerEntry};
pub use machine::{SplitSeed, StateMachine};
pub use outcome::{
    Alarm, CrossRangeDetails, EtcdOutcome, EtcdResult, LeaseDigest, LeaseOutcome, LockGrant,
    LockOutcome, LockOwnerStatus, LockState, Mutation, Outcome, Refusal, Renewal, SplitObstacle,
    TxnOutcome, TxnResult,
};
// Prefetching: decoded entries, the records that they need from the disk, and those once read.
pub use prefetch::{ColdReads, ColdRecords, PreparedEntries};
pub use range_config::RangeConfig;
pub use reader::{
    At, BACKUP_PAGE_BYTES_MAX, BackupPage, BackupPart, BackupRequest, ChangesPage, CountPage,
    HistoryHash, KeySet, LeaseInfo, Page, Reader, ScanRequest, SessionStats, SizePage, Versions,
};
// The consecutive log entries of one leader in one term.
pub use runs::{LeaderRun, RUNS_MAX};
pub use sessions::SESSION_TABLE_BYTES_MAX;
// The size of the live data (the newest version of each key), and how exact it is.
pub use tally::{LiveDataSize, Precision};
// Two-phase commit: the commit record, and the work that a range has prepared.
pub use transactions::{Decision, PreparedPart, PreparedParts};
pub use validate::{Invalid, Limits, RENEW_LEASES_MAX, TXN_DEPTH_MAX, validate};

pub type Result<T> = std::result::Result<T, Error>;
