//! The replicated state that a range (one shard) has for backups and restores.
//!
//! **Backups.** A backup reads one revision of each range, and these revisions together are its
//! *cut*. Compaction must not delete what this backup, or the next incremental one, still has to
//! read. So the range stores a *kept mark*. For example, with a mark at revision 100 and a
//! compaction to 150, clients can read from 150 on, but the storage engine keeps everything from
//! 100 on. A mark expires by *range time*, the clock that leaders stamp on log entries.
//!
//! **Restores.** The range is first *suspended*, so that it rejects clients. *Import* commands then
//! load keys, leases and users, and finally the range is *resumed*. These commands may be retried
//! or arrive late, which `order` and `cursor` detect.
//!
//! A restore brings back old data, and so may a *recovery*, which rebuilds a range that has lost
//! its majority. Both raise the range's revision, so that revisions which clients have seen are not
//! used again. They can also keep old leases and locks from being renewed (`stale_below`), because
//! another client may have acquired the lock meanwhile.
//!
//! Invariants:
//! * A mark is kept at the current revision, which is never below the compacted one. So the oldest
//!   revision that must stay readable never decreases.
//! * The record is absent until a command has changed the state.

use bytes::Bytes;
use holdfast_model::Revision;
use prost::Message;

use crate::records::LeaseRecord;

/// A mark that keeps the history from its revision on for a backup. Clients do not see that
/// history below the compacted revision.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeptMark {
    /// The backup schedule that keeps it.
    #[prost(bytes = "bytes", tag = "1")]
    pub holder: Bytes,
    /// The ID of its cut.
    #[prost(uint64, tag = "2")]
    pub cut: u64,
    /// The oldest revision that it keeps readable.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
    /// Range time at which it expires, milliseconds.
    #[prost(uint64, tag = "4")]
    pub expires_at_ms: u64,
}

/// The state, which is stored as one record.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct BackupState {
    /// In the order in which they were made, and thus by revision.
    #[prost(message, repeated, tag = "1")]
    pub kept: Vec<KeptMark>,
    #[prost(bool, tag = "2")]
    pub is_suspended: bool,
    /// The highest sequence number of a command that suspended or resumed the range, or raised its
    /// revision. Commands with a lower one are late, and are ignored.
    #[prost(uint64, tag = "3")]
    pub order: u64,
    /// The progress marker that the last import since the suspension has stored. An import is
    /// ignored unless it continues from this value.
    #[prost(bytes = "bytes", tag = "4")]
    pub cursor: Bytes,
    /// Range time at which the range was last resumed; 0 if it never was.
    #[prost(uint64, tag = "5")]
    pub resumed_at_ms: u64,
    /// A revision at which the range was known never to have stored a deletion.
    #[prost(uint64, tag = "6")]
    pub undeleted_revision: u64,
    /// Whether the users or roles of an etcd keyspace have been imported since the range was
    /// suspended.
    #[prost(bool, tag = "7")]
    pub has_imported_users: bool,
    /// Leases and locks have a *generation*: the value of this field when a lease was granted, or a
    /// lock's fencing token. Those below this value are *stale*: they predate a restore or a
    /// recovery, and cannot be renewed. It is 0 if neither has set it.
    #[prost(uint64, tag = "8")]
    pub stale_below: u64,
    /// The highest floor for which an import or another range has requested a
    /// [repair](crate::command::Repair).
    #[prost(uint64, tag = "9")]
    pub repair_floor: u64,
    /// The highest floor for which the range has completed one.
    #[prost(uint64, tag = "10")]
    pub repaired_floor: u64,
    /// Whether keys with leases of other ranges were imported, and have not been repaired yet.
    #[prost(bool, tag = "11")]
    pub has_unattached_keys: bool,
}

impl BackupState {
    /// Returns the oldest revision that the engine must keep readable.
    pub fn watermark(&self, compacted: Revision) -> Revision {
        self.kept.first().map_or(compacted, |oldest| compacted.min(Revision(oldest.revision)))
    }

    /// Returns the range time at which the next kept mark expires.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.kept.iter().map(|mark| mark.expires_at_ms).min()
    }

    /// Whether a range at `revision` is known never to have stored a deletion. A deletion by a
    /// client or by expiry makes a revision, so it need not update this state.
    pub fn has_no_deletions(&self, revision: Revision) -> bool {
        revision.0 == self.undeleted_revision.max(1)
    }

    /// Whether a lease or lock of this generation can no longer be renewed; see `stale_below`.
    pub fn is_stale(&self, generation: u64) -> bool {
        generation < self.stale_below
    }

    /// Returns the floor of the repair that is due, if any.
    pub fn repair_due(&self) -> Option<u64> {
        Some(self.repair_floor.max(self.stale_below)).filter(|floor| *floor > self.repaired_floor)
    }

    /// Returns the expiry of a lease. The end of a suspension restarts the TTLs of all leases in
    /// this way, without rewriting their records.
    pub fn lease_expiry_ms(&self, lease: &LeaseRecord) -> u64 {
        if self.resumed_at_ms == 0 || lease.has_ended {
            return lease.expires_at_ms;
        }
        lease.expires_at_ms.max(self.resumed_at_ms.saturating_add(lease.ttl_ms))
    }
}
