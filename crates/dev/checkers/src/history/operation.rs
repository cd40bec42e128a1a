//! One operation in a history: the request of a client (a *process*), its times and its outcome.
//!
//! These types describe the key-value API independently of any client library, so that the same
//! checkers work for the SDK, the etcd API and a model. A *tag* is the part of a key in braces;
//! keys with the same tag are in one range (shard). *Range time* is the replicated clock of a
//! range, by which keys expire.

use serde::{Deserialize, Serialize};

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// Linearizable without a clock assumption.
    Linearizable,
    /// Linearizable through the leader's lease.
    Lease,
    /// From any replica, with a stated bound on its age.
    Follower {
        /// The oldest response the client accepts; `None` accepts any age.
        age_max_ms: Option<u64>,
    },
}

impl Level {
    /// Whether the response must show every write that was acknowledged before the request.
    pub fn is_current(self) -> bool {
        !matches!(self, Self::Follower { .. })
    }
}

/// The condition of a put or delete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum When {
    /// The key does not exist.
    Absent,
    /// The key exists and was last changed at this revision.
    Revision(u64),
    /// The key exists with this value.
    Value(String),
}

/// A condition that a transaction checks before it chooses its branch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    pub key: String,
    /// The condition on the key.
    pub when: When,
}

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Reads a key.
    Get(String),
    /// Writes a value under a key.
    Put(String, String),
    /// Deletes a key.
    Delete(String),
    /// Adds to the number under a key.
    Increment(String, i64),
}

impl Step {
    /// Returns the key that the step reads or changes.
    pub fn key(&self) -> &str {
        match self {
            Self::Get(key) | Self::Put(key, _) | Self::Delete(key) | Self::Increment(key, _) => key,
        }
    }
}

/// The request of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Reads the entry of a key.
    Get {
        key: String,
        /// The consistency level.
        level: Level,
    },
    /// Writes a value under a key.
    Put {
        key: String,
        value: String,
        /// The condition under which the value is written.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        when: Option<When>,
        /// The key's time to live, in milliseconds.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl_ms: Option<u64>,
        /// The lease that the key is bound to.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<u64>,
    },
    /// Deletes a key.
    Delete {
        key: String,
        /// The condition under which the key is deleted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        when: Option<When>,
    },
    /// Adds to the number under a key; a missing key counts as 0.
    Increment {
        key: String,
        /// The amount to add.
        delta: i64,
    },
    /// Runs a transaction on keys of one tag.
    Txn {
        /// The conditions: if all hold, `then` runs, else `otherwise`.
        compares: Vec<Compare>,
        /// The steps that run if all compares hold.
        then: Vec<Step>,
        /// The steps that run if a compare fails.
        otherwise: Vec<Step>,
    },
    /// Reads all keys with a prefix.
    Scan {
        prefix: String,
        /// The consistency level.
        level: Level,
    },
    /// Grants a lease for keys with the same tag as `key`.
    Grant {
        /// The key whose tag decides which range holds the lease.
        key: String,
        /// The lease's time to live, in milliseconds.
        ttl_ms: u64,
    },
    /// Renews a lease.
    Renew { lease: u64 },
    /// Revokes a lease and deletes its keys.
    Revoke { lease: u64 },
    /// Acquires a lock, waiting for it if necessary.
    Lock {
        /// The lock's name.
        name: String,
        /// The time after which a holder that stops renewing loses the lock, in milliseconds.
        ttl_ms: u64,
    },
    /// Releases a lock.
    Unlock {
        /// The lock's name.
        name: String,
        /// The fencing token of the grant.
        token: u64,
    },
}

impl Request {
    /// Returns a linearizable get.
    pub fn get(key: impl Into<String>) -> Self {
        Self::Get { key: key.into(), level: Level::Linearizable }
    }

    /// Returns an unconditional put.
    pub fn put(key: impl Into<String>, value: impl Into<String>) -> Self {
        let key = key.into();
        let value = value.into();
        Self::Put { key, value, when: None, ttl_ms: None, lease: None }
    }

    /// Returns a put that succeeds only if the key has the value `old`.
    pub fn cas(key: impl Into<String>, old: impl Into<String>, new: impl Into<String>) -> Self {
        let key = key.into();
        let value = new.into();
        Self::Put { key, value, when: Some(When::Value(old.into())), ttl_ms: None, lease: None }
    }

    /// Returns an unconditional delete.
    pub fn delete(key: impl Into<String>) -> Self {
        Self::Delete { key: key.into(), when: None }
    }

    /// Returns an increment.
    pub fn increment(key: impl Into<String>, delta: i64) -> Self {
        Self::Increment { key: key.into(), delta }
    }

    /// Whether the request cannot change anything.
    pub fn is_read(&self) -> bool {
        match self {
            Self::Get { .. } | Self::Scan { .. } => true,
            Self::Txn { then, otherwise, .. } => {
                then.iter().chain(otherwise).all(|step| matches!(step, Step::Get(_)))
            }
            _ => false,
        }
    }

    /// Returns the key of an operation on a single key.
    pub fn key(&self) -> Option<&str> {
        match self {
            Self::Get { key, .. }
            | Self::Put { key, .. }
            | Self::Delete { key, .. }
            | Self::Increment { key, .. } => Some(key),
            _ => None,
        }
    }
}

/// An entry as a response showed it. Zero means that the response did not say, or that there is
/// none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    #[serde(rename = "v")]
    pub value: String,
    /// Revision of the last change.
    #[serde(rename = "r")]
    pub revision: u64,
    /// Revision at which the key was created. A put after a deletion creates the key anew.
    #[serde(rename = "c", default)]
    pub create: u64,
    /// The number of writes since the key was created.
    #[serde(rename = "n", default)]
    pub version: u64,
    /// The lease that the key is bound to.
    #[serde(rename = "l", default)]
    pub lease: u64,
    /// Range time at which the entry expires, in milliseconds.
    #[serde(rename = "x", default)]
    pub expires_ms: u64,
}

/// An entry together with its range and key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placed {
    pub range: u64,
    pub key: String,
    pub item: Item,
}

/// A point in the history of a range: a revision and the time at it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Point {
    pub range: u64,
    /// The range's revision.
    pub revision: u64,
    /// Range time in milliseconds; 0 if the response did not say.
    #[serde(default)]
    pub clock_ms: u64,
}

/// The result of one step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepOutput {
    /// Get: the entry found.
    Read(Option<Item>),
    /// Put: the value was written.
    Written,
    /// Delete: the number of keys removed.
    Deleted(u64),
    /// Increment: the resulting number.
    Number(i64),
}

/// The result that a response carried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Output {
    /// Get: the entry found.
    Read(Option<Item>),
    /// Put: written at the response's revision. Zeros mean that the response did not say.
    Written {
        /// Revision at which the key was created.
        create: u64,
        /// The number of writes since the key was created.
        version: u64,
    },
    /// Put, delete: the condition did not hold. Carries the entry that was found, as of the
    /// response's revision at the latest (0: the response did not say).
    Refused(Option<Item>),
    /// Delete: the number of keys removed.
    Deleted(u64),
    /// Increment: the resulting number.
    Number(i64),
    /// Transaction: the branch that ran, and its results.
    Txn {
        /// Whether the compares held, so that `then` ran.
        succeeded: bool,
        /// Whether anything changed. The response's revision is then the one of the change, else
        /// the one that the transaction read.
        changed: bool,
        /// One result per step of the branch that ran.
        results: Vec<StepOutput>,
    },
    /// Scan: the entries found, and the points at which they were read, one per range.
    Scanned {
        points: Vec<Point>,
        /// The entries, in order of their keys.
        entries: Vec<Placed>,
    },
    /// Lease: granted.
    Granted {
        /// The lease's id.
        lease: u64,
        /// Its time to live, in milliseconds.
        ttl_ms: u64,
    },
    /// Lease: renewed for this many milliseconds; 0 if there is no such lease.
    Renewed(u64),
    /// Lease: revoked together with this many keys; `None` if there was no such lease.
    Revoked(Option<u64>),
    /// Lock: acquired with this fencing token.
    Locked(u64),
    /// Lock: released; `false` if it had been lost before.
    Unlocked(bool),
}

/// The response to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The range, revision and range time of the response. For a change this is the revision it
    /// made; 0 if the response did not say.
    pub point: Point,
    /// Follower reads: the upper bound on the response's age, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// The result.
    #[serde(rename = "told")]
    pub output: Output,
}

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It got a response.
    Done(Answer),
    /// It did not take effect and never will, for this reason.
    Failed(String),
    /// It may have taken effect, or may do so at any later time, but only once.
    Unknown(String),
}

impl Outcome {
    /// Returns the response, if there is one.
    pub fn answer(&self) -> Option<&Answer> {
        match self {
            Self::Done(answer) => Some(answer),
            _ => None,
        }
    }

    /// Whether the client cannot know if the operation took effect.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }
}

/// One operation of one process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// The client that sent the request.
    pub process: u32,
    /// Time at which the request was sent, in nanoseconds.
    pub call: u64,
    /// Time at which the outcome was known, or the process gave up.
    pub back: u64,
    pub request: Request,
    pub outcome: Outcome,
}

impl Operation {
    /// Returns the response, if there is one.
    pub fn answer(&self) -> Option<&Answer> {
        self.outcome.answer()
    }

    /// Returns the steps of the branch that a transaction ran, with their results; `None` for all
    /// other operations.
    pub fn steps(&self) -> Option<(&[Step], &[StepOutput])> {
        let Request::Txn { then, otherwise, .. } = &self.request else { return None };
        let Output::Txn { succeeded, results, .. } = &self.answer()?.output else { return None };
        Some((if *succeeded { then } else { otherwise }, results))
    }
}
