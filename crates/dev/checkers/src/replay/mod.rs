//! Replays the committed Raft log of a range in a simple reference model, and compares everything
//! that was observed of the range with that replay.
//!
//! The log removes all uncertainty: it shows which requests of unknown outcome took effect, and in
//! which order. So every outcome, read, watch event and replica state has exactly one right value.
//!
//! A *ledger* is the record of one range: its log and all observations. If the range splits, the
//! ledger follows the child, which must get all its keys. The log is then that of the parent up to
//! the split, and that of the child after it.
//!
//! *Range time* is the replicated clock by which keys expire; the leader stamps it on log entries.
//! *True time* is the test's own clock.
//!
//! Owns: [`Ledger`], the random requests, the model, and the guarantees about time.
//! Must never know: how the state machine stores or computes anything; only its commands and
//! outcomes are shared with it.
//! Invariants:
//! * Times are true time since the start of the run.
//! * A request is recorded before it is sent, so its outcome is unknown if its process dies.
//! Source: the auditor of TigerBeetle's simulator.

mod locks;
pub mod mix;
mod model;
mod outcomes;
mod reads;
mod sessions;
#[cfg(test)]
mod tests;
mod time;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use holdfast_kv::{Command, Entry, Envelope, LockState, Outcome};

use crate::check::{Finding, Verdict};
use model::Model;
pub use time::Clocks;

/// Everything that was observed of one range.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// The time for which the range keeps history.
    pub history: Duration,
    /// The committed log from its beginning, by index.
    pub log: BTreeMap<u64, Logged>,
    /// The index of the split after which the log is that of the child. The terms of the child are
    /// recorded as if they continued those of the parent.
    pub birth: Option<u64>,
    /// The commands that clients sent.
    pub proposals: Vec<Proposal>,
    /// The successful reads.
    pub reads: Vec<Read>,
    /// The successful renewals of leases.
    pub renewals: Vec<Renewal>,
    pub watches: Vec<Watch>,
    /// Samples of the states of replicas.
    pub samples: Vec<Sample>,
}

/// A committed entry.
#[derive(Clone, Debug, Default)]
pub struct Logged {
    /// Its term.
    pub term: u64,
    /// The time at which it was first seen to be committed.
    pub seen: Duration,
    /// Its timestamp and commands; empty for an entry of Raft itself.
    pub envelope: Envelope,
}

/// A command that a client sent.
#[derive(Clone, Debug)]
pub struct Proposal {
    pub command: Command,
    /// The time at which it was sent.
    pub call: Duration,
    /// The response.
    pub fate: Fate,
}

/// The response to a command.
#[derive(Clone, Debug)]
pub enum Fate {
    /// It may take effect at any time, or never.
    Unknown,
    /// It has no effect.
    Failed,
    /// It was applied.
    Applied {
        /// The time of the response.
        back: Duration,
        /// An index that is not before its entry.
        index: u64,
        /// The revision in the response.
        revision: u64,
        /// One outcome per item.
        outcomes: Vec<Outcome>,
    },
}

/// The freshness that a read promises.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Freshness {
    /// It is linearizable.
    #[default]
    Linearizable,
    /// It is linearizable unless a clock stops.
    Lease,
    /// It shows a prefix of history.
    Follower {
        /// The requested `max_staleness`.
        max: Option<Duration>,
        /// The bound in the response.
        bound: Duration,
        /// Whether that bound relies on wall clocks.
        is_clock_based: bool,
    },
}

/// The result of a read.
#[derive(Clone, Debug)]
pub enum Shown {
    /// A key and its current entry.
    Key(Bytes, Option<Entry>),
    /// A key and its entry at an earlier revision.
    Past(Bytes, u64, Option<Entry>),
    /// The name of a lock, and its state.
    Lock(Bytes, LockState),
}

/// A successful read.
#[derive(Clone, Debug)]
pub struct Read {
    /// The node that responded.
    pub node: u64,
    /// The time of the request.
    pub call: Duration,
    /// The time of the response.
    pub back: Duration,
    /// Its level.
    pub freshness: Freshness,
    /// The revision that it had to reach; 0 = none.
    pub at_least: u64,
    /// The revision in the response.
    pub revision: u64,
    /// The range time of that revision, in milliseconds.
    pub clock_ms: u64,
    /// The term in the response.
    pub term: u64,
    /// The running range time in milliseconds, if the leader itself responded and reported it.
    pub leader_now_ms: Option<u64>,
    /// The result.
    pub shown: Shown,
}

/// A successful renewal.
#[derive(Clone, Copy, Debug)]
pub struct Renewal {
    pub lease: u64,
    /// The time of the request.
    pub call: Duration,
    /// The remaining time in the response.
    pub left: Duration,
}

/// A change of a key: its revision, the key, and the new entry unless the key was removed.
pub type Change = (u64, Bytes, Option<Entry>);

/// A watch of all keys.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    /// The first revision requested.
    pub from: u64,
    /// The revision up to which it claims to have delivered everything.
    pub upto: u64,
    /// The changes that it delivered.
    pub changes: Vec<Change>,
}

/// A part of the state of a replica.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// The node of the replica.
    pub node: u64,
    /// Its applied index.
    pub index: u64,
    /// Its revision.
    pub revision: u64,
    /// Some keys with their entries.
    pub keys: Vec<(Bytes, Option<Entry>)>,
    /// Some locks with their states.
    pub locks: Vec<(Bytes, LockState)>,
}

/// The state of the model after an entry that has a timestamp.
#[derive(Clone, Copy, Debug)]
struct Tick {
    term: u64,
    seen: Duration,
    clock_ms: u64,
    revision: u64,
    /// Whether the entry records how far range time is behind wall time.
    has_lag: bool,
}

/// One execution of a command in the replay.
struct Execution {
    index: u64,
    clock_ms: u64,
    outcomes: Vec<Outcome>,
}

/// The owner and the token of each lock.
type Holders = BTreeMap<Bytes, (Bytes, u64)>;

/// The result of replaying a log.
struct Replay {
    model: Model,
    ticks: Vec<Tick>,
    /// The range times of all entries.
    clocks_ms: BTreeSet<u64>,
    /// The holders of locks after each entry, by its revision and range time. Not every change of a
    /// lock takes a revision.
    holders: BTreeMap<(u64, u64), Vec<Holders>>,
    /// The executions of each command, by its encoding.
    executions: BTreeMap<Bytes, (Command, Vec<Execution>)>,
}

impl Ledger {
    /// Replays the log and judges every observation. Returns the number of facts judged.
    ///
    /// # Errors
    /// [`Finding`]: the first violation, or an observation that the log does not reach.
    pub fn judge(&self, clocks: &Clocks) -> Verdict {
        let replay = self.replay()?;
        // Like a restarted replica, a child may have only wall clocks to continue its time from.
        let mut clocks = clocks.clone();
        clocks.starts.extend(self.birth.and_then(|index| Some(self.log.get(&index)?.seen)));
        let clocks = &clocks;
        Ok(self.samples.len()
            + outcomes::judge(self, &replay)?
            + reads::judge(self, &replay, clocks)?
            + time::judge(self, &replay, clocks)?)
    }

    fn replay(&self) -> Result<Replay, Finding> {
        let mut samples: BTreeMap<u64, Vec<&Sample>> = BTreeMap::new();
        for sample in &self.samples {
            samples.entry(sample.index).or_default().push(sample);
        }
        let mut model = Model::new(self.session_idle_ms());
        let (mut ticks, mut clocks_ms) = (Vec::new(), BTreeSet::from([0]));
        let mut holders: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut executions: BTreeMap<Bytes, (Command, Vec<Execution>)> = BTreeMap::new();
        for (&index, Logged { term, seen, envelope }) in &self.log {
            model.clock_ms = model.clock_ms.max(envelope.stamp_ms);
            let clock_ms = model.clock_ms;
            for command in &envelope.commands {
                let execution = Execution { index, clock_ms, outcomes: model.execute(command) };
                let known = executions.entry(command.to_bytes());
                known.or_insert_with(|| (command.clone(), Vec::new())).1.push(execution);
            }
            if self.birth == Some(index) {
                model.inherit_sessions();
            }
            clocks_ms.insert(clock_ms);
            holders.entry((model.revision, clock_ms)).or_default().push(model.holders());
            if !envelope.commands.is_empty() {
                let revision = model.revision;
                let has_lag = envelope.lag_ms.is_some();
                ticks.push(Tick { term: *term, seen: *seen, clock_ms, revision, has_lag });
            }
            for sample in samples.remove(&index).unwrap_or_default() {
                compare(sample, &model)?;
            }
        }
        match samples.last_key_value() {
            Some((index, _)) => Err(Finding::Undecided(format!("the log lacks entry {index}"))),
            None => Ok(Replay { model, ticks, clocks_ms, holders, executions }),
        }
    }

    /// Returns the idle time of sessions, which the range reports when one is opened.
    fn session_idle_ms(&self) -> u64 {
        let reported = self.proposals.iter().find_map(|proposal| match &proposal.fate {
            Fate::Applied { outcomes, .. } => match outcomes.first() {
                Some(Outcome::Session { idle_max_ms }) if *idle_max_ms > 0 => Some(*idle_max_ms),
                _ => None,
            },
            _ => None,
        });
        reported.unwrap_or(u64::MAX)
    }
}

/// Compares the state of a replica with the model at the same index.
fn compare(sample: &Sample, model: &Model) -> Result<(), Finding> {
    let place = format!("node {} at index {}", sample.node, sample.index);
    for (key, entry) in &sample.keys {
        same(format_args!("{key:?} on {place}"), &entry.as_ref(), &model.visible(key))?;
    }
    for (name, state) in &sample.locks {
        same(format_args!("lock {name:?} on {place}"), state, &model.lock_state(name))?;
    }
    same(format_args!("the revision of {place}"), &sample.revision, &model.revision)
}

/// Checks that `what` was observed as the model has it.
fn same<T: PartialEq + std::fmt::Debug>(
    what: std::fmt::Arguments<'_>,
    observed: &T,
    expected: &T,
) -> Result<(), Finding> {
    if observed == expected {
        return Ok(());
    }
    Err(Finding::Violation(format!("{what} is {observed:?}, but the log gives {expected:?}")))
}
