//! The history of a test run: every request that its clients sent, with its times and its response.
//!
//! A *process* is one logical client, which has one request in flight at a time. *True time* is the
//! test's own clock, which no injected fault affects.
//!
//! A checker sees nothing but the history. Nothing in it comes from inside a server, except the
//! hashes by which replicas are compared, and the ranges that splits have created.
//!
//! Owns: the records, the recorder that clients write to, the file that a failing run saves.
//! Must never know: who serves the requests, what makes a history invalid.
//! Invariants:
//! * Times are true time in nanoseconds since the run began, from one clock for all processes.
//! * An operation is recorded once: when its process knows the outcome, or gives up.
//! * A recorder holds at most the number of records it was made for, and reports an overflow.
//! Source: `proto/holdfast/v1` (the content of a response).

mod file;
mod operation;
mod record;
mod recorder;

pub use file::{FileError, VERSION, read, write};
pub use operation::{
    Answer, Compare, Item, Level, Operation, Outcome, Output, Placed, Point, Request, Step,
    StepOutput, When,
};
pub use record::{Access, Bank, Batch, Change, Event, Fault, Range, Record, StateHash, Watch};
pub use recorder::{Recorder, RunClock};

/// The complete record of what some clients did and saw.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    /// The seed of the run, for the report.
    pub seed: u64,
    /// Whether only these clients wrote to the ranges they used, which were empty before.
    pub is_exclusive: bool,
    /// The records, in the order in which they were made.
    pub records: Vec<Record>,
}

impl History {
    /// Returns an exclusive history of these records.
    pub fn of(records: impl IntoIterator<Item = Record>) -> Self {
        Self { seed: 0, is_exclusive: true, records: records.into_iter().collect() }
    }

    /// Returns the operations, in the order in which they ended.
    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.records.iter().filter_map(|record| match record {
            Record::Operation(operation) => Some(operation),
            _ => None,
        })
    }

    /// Returns the operations for modification, for tests of checkers.
    pub fn operations_mut(&mut self) -> impl Iterator<Item = &mut Operation> {
        self.records.iter_mut().filter_map(|record| match record {
            Record::Operation(operation) => Some(operation),
            _ => None,
        })
    }

    /// Returns the watches that were started.
    pub fn watches(&self) -> impl Iterator<Item = &Watch> {
        self.records.iter().filter_map(|record| match record {
            Record::Watch(watch) => Some(watch),
            _ => None,
        })
    }

    /// Returns the ranges at the end; none unless some have split.
    pub fn ranges(&self) -> impl Iterator<Item = &Range> {
        self.records.iter().filter_map(|record| match record {
            Record::Range(range) => Some(range),
            _ => None,
        })
    }

    /// Returns the batches that watches delivered, in the order of delivery.
    pub fn batches(&self) -> impl Iterator<Item = &Batch> {
        self.records.iter().filter_map(|record| match record {
            Record::Batch(batch) => Some(batch),
            _ => None,
        })
    }
}
