//! The records of a history other than operations: watches and their events, accesses to resources
//! that locks protect, injected faults, state hashes of replicas, and the ranges after splits.

use serde::{Deserialize, Serialize};

use super::operation::{Item, Operation};

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Record {
    /// An operation.
    Operation(Operation),
    /// A watch was started.
    Watch(Watch),
    /// A watch delivered something.
    Batch(Batch),
    /// A client used the resource that a lock protects.
    Access(Access),
    /// Accounts whose sum must stay constant.
    Bank(Bank),
    /// An injected fault.
    Fault(Fault),
    /// The hash of a replica's state at a log index.
    StateHash(StateHash),
    /// A range of a keyspace whose ranges have split.
    Range(Range),
}

/// A range at the end of a run. It extends to the start of the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub range: u64,
    /// The first position that it owns on the hash ring. No split changes it.
    pub start: u64,
    /// The range whose split created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<u64>,
    /// The revision of that range at the split, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A watch that was started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// Its number, unique in the history.
    pub id: u64,
    /// Time at which the watch was established; it must deliver every change that was sent later.
    pub at: u64,
    /// The key, or the prefix.
    pub key: String,
    /// Whether all keys with the prefix are watched.
    pub is_prefix: bool,
    /// The first revision wanted. If `None`, the watch starts at the current revision, or after the
    /// watch that it resumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<u64>,
    /// The watch that this one resumes after its last batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumes: Option<u64>,
    /// Whether puts are left out.
    #[serde(default)]
    pub no_puts: bool,
    /// Whether deletes are left out.
    #[serde(default)]
    pub no_deletes: bool,
    /// Whether the client asked for previous entries.
    #[serde(default)]
    pub previous: bool,
}

impl Watch {
    /// Returns a watch on all keys with `prefix`, from revision 1 on, with previous entries.
    pub fn all(id: u64, prefix: impl Into<String>) -> Self {
        Self {
            id,
            at: 0,
            key: prefix.into(),
            is_prefix: true,
            from: Some(1),
            resumes: None,
            no_puts: false,
            no_deletes: false,
            previous: true,
        }
    }

    /// Whether the watch must deliver an event of this kind on `key`.
    pub fn wants(&self, key: &str, is_delete: bool) -> bool {
        let of_key = if self.is_prefix { key.starts_with(&self.key) } else { key == self.key };
        of_key && !(if is_delete { self.no_deletes } else { self.no_puts })
    }
}

/// The change that an event reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// The key was written; this is its entry now.
    Put(Item),
    /// The key was deleted, or ended with its lease or TTL, at this revision.
    Delete(u64),
}

/// One event of a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub key: String,
    /// The change of the key.
    pub change: Change,
    /// The previous entry, if the watch asked for it and the server sent it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Item>,
}

impl Event {
    /// Returns the revision of the change.
    pub fn revision(&self) -> u64 {
        match &self.change {
            Change::Put(item) => item.revision,
            Change::Delete(revision) => *revision,
        }
    }

    /// Whether the key was removed.
    pub fn is_delete(&self) -> bool {
        matches!(self.change, Change::Delete(_))
    }
}

/// One message of a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    pub watch: u64,
    /// Time at which it arrived.
    pub at: u64,
    pub range: u64,
    /// The revision up to which the watch has covered the range.
    pub revision: u64,
    /// The changes; empty in a progress notification.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<Event>,
}

/// One use of a resource that refuses tokens below the highest it has seen. The resource is a
/// counter: a user reads the count, and later writes that count plus one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The lock that protects the resource.
    pub lock: String,
    /// Time of the access.
    pub at: u64,
    pub process: u32,
    /// The fencing token it used.
    pub token: u64,
    /// Whether the resource accepted the access.
    pub accepted: bool,
    /// For a read the count found, for a write the count written.
    pub count: u64,
    /// Whether it was a write.
    pub is_write: bool,
}

/// Accounts whose sum must be the same in every view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bank {
    /// The prefix of the accounts' keys.
    pub prefix: String,
    /// The number of accounts.
    pub accounts: usize,
    /// Their sum.
    pub total: i64,
}

/// A fault, and whether it took place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// The fault's name.
    pub name: String,
    /// Time at which it began.
    pub from: u64,
    /// Time at which it ended.
    pub to: u64,
    /// Whether it was observed to take effect.
    pub installed: bool,
}

/// The hash of a replica's state after it applied the log up to an index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateHash {
    pub range: u64,
    pub replica: u64,
    /// Index of the last applied entry.
    pub index: u64,
    pub hash: u64,
}
