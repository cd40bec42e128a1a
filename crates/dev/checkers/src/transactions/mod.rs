//! Transactions across ranges: their histories, their random requests, and their checkers.
//!
//! Revisions of different ranges do not compare, so these histories have no order to replay. Every
//! request is described as a [`Transaction`], be it a put or a scan, and [`serializable`] searches
//! for one order of all of them. [`attempts`] compares what the ranges have applied.
//!
//! Owns: the records, the meaning of a transaction, the invariants of two-phase commit.
//! Must never know: which range has a key, except from the reports of the ranges themselves.
//! Invariants:
//! * Times are true time in nanoseconds, from one clock for all processes.

pub mod attempts;
pub mod mix;
pub mod serializable;
#[cfg(test)]
mod tests;

/// A conditional transaction: its compares, and the steps of its two branches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    /// Keys with their conditions.
    pub compares: Vec<(String, Condition)>,
    /// The steps that run if all conditions hold.
    pub then: Vec<Step>,
    /// The steps that run otherwise.
    pub otherwise: Vec<Step>,
}

/// A condition on a key, or on the keys that start with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// It exists, or does not.
    Exists(bool),
    /// It has this value.
    Value(String),
    /// Its version, which is 0 for a missing key, is below this one.
    VersionBelow(u64),
    /// The keys that start with it are exactly these rows, in the order of their keys. A key that
    /// was created since they were read is a *phantom*.
    Rows(Vec<Row>),
}

/// One step of a branch. Intervals exclude their end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Reads a key.
    Get(String),
    /// Reads at most this many keys of an interval.
    GetRange(String, String, u32),
    /// Writes a value under a key.
    Put(String, String, Lifetime),
    /// Deletes a key.
    Delete(String),
    /// Deletes an interval, except for the keys that later steps of the branch put.
    DeleteRange(String, String),
    /// Adds to the number under a key.
    Increment(String, i64),
}

/// The reason for which a written key may expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// There is none.
    Unlimited,
    /// It has a TTL.
    Ttl,
    /// It is attached to a lease.
    Lease,
    /// It is attached to a lease that may be in another range.
    RemoteLease,
}

/// A key as a response showed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub key: String,
    pub value: String,
    /// The number of writes since the key was created.
    pub version: u64,
    /// The revision of the last write.
    pub revision: u64,
}

/// The result of one step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepResult {
    /// The keys that were read, and whether the limit left some out.
    Rows(Vec<Row>, bool),
    /// The revision of a put.
    Written(u64),
    /// The number of deleted keys.
    Deleted(u64),
    /// The sum and the revision of an increment.
    Sum(i64, u64),
}

/// The outcome of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Whether the conditions held, and the results of the branch that ran.
    Done(bool, Vec<StepResult>),
    /// Nothing changed, because an increment found a value that is not a number.
    NotANumber,
    /// It did not take effect and never will, for this reason.
    Failed(String),
    /// It may take effect at any time after its request, but only once.
    Unknown(String),
}

/// A transaction with its times and its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The time of the request.
    pub call: u64,
    /// The time at which the outcome was known, or the client gave up.
    pub back: u64,
    pub transaction: Transaction,
    pub outcome: Outcome,
}

impl Transaction {
    /// Returns a transaction without compares.
    pub fn of(steps: impl IntoIterator<Item = Step>) -> Self {
        Self { then: steps.into_iter().collect(), ..Self::default() }
    }

    /// Returns the steps that run if the conditions hold, or if they do not.
    pub fn branch(&self, holds: bool) -> &[Step] {
        if holds { &self.then } else { &self.otherwise }
    }

    /// Returns the steps of both branches.
    pub fn steps(&self) -> impl DoubleEndedIterator<Item = &Step> {
        self.then.iter().chain(&self.otherwise)
    }
}

impl Step {
    /// Whether the step changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(self, Self::Get(_) | Self::GetRange(..))
    }

    /// Returns the key of a step that has no interval.
    pub fn key(&self) -> Option<&str> {
        match self {
            Self::Get(key) | Self::Put(key, ..) | Self::Delete(key) | Self::Increment(key, _) => {
                Some(key)
            }
            Self::GetRange(..) | Self::DeleteRange(..) => None,
        }
    }
}
