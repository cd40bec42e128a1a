//! Transactions across ranges, coordinated by the tests over several state machines.

mod limits;
mod model;
mod state;

use holdfast_kv::command::*;
use holdfast_kv::{Outcome, Refusal, TxnOutcome};
use holdfast_model::{Span, position};

use crate::script::commands::{command, operation};
use crate::splits::range_with;
use crate::world::World;

/// Returns the compares and steps of `whole` that concern `span`.
pub fn share_of(whole: &Txn, span: Span) -> TxnShare {
    let is_own = |step: &TxnStep| position_of(step).is_none_or(|at| span.contains(at));
    let own = |steps: &[TxnStep]| -> (Vec<u32>, Vec<TxnStep>) {
        (0..).zip(steps.iter().cloned()).filter(|(_, step)| is_own(step)).unzip()
    };
    let (success_steps, success) = own(&whole.success);
    let (failure_steps, failure) = own(&whole.failure);
    let mut txn = Txn { compares: whole.compares.clone(), success, failure };
    txn.compares.retain(|compare| span.contains(position(&compare.key)));
    TxnShare { txn, success_steps, failure_steps, defers_wide_reads: true }
}

fn position_of(step: &TxnStep) -> Option<u64> {
    match step.operation.as_ref()? {
        TxnOperation::Get(Get { key })
        | TxnOperation::Put(Put { key, .. })
        | TxnOperation::Delete(Delete { key, .. })
        | TxnOperation::Increment(Increment { key, .. }) => Some(position(key)),
        TxnOperation::Range(RangeRead { start, end, .. })
        | TxnOperation::DeleteRange(DeleteRange { start, end, .. }) => tag_position(start, end),
        TxnOperation::Txn(_) => None,
    }
}

/// Parses a transaction in the language of the scripts.
fn txn(text: &str) -> Txn {
    let Operation::Txn(txn) = operation(&format!("txn {text}")) else { panic!("{text}") };
    txn
}

/// Applies a line of a script, and returns its first outcome.
fn run(world: &mut World, line: &str) -> Outcome {
    let command = command(world, line);
    world.command(command).remove(0)
}

fn span_of(world: &World) -> Span {
    world.reader().range_config().expect("configured").span
}

/// Returns the range of the tag `{b}`, and that of `{a}`.
fn halves() -> [World; 2] {
    <[Span; 2]>::from(Span::ALL.halves().expect("halves")).map(range_with)
}

fn attempt(id: u64) -> Attempt {
    Attempt { age_ms: id, id, term: 1 }
}

fn prepare(part: &mut World, id: u64, whole: &Txn) -> Result<Vote, Refusal> {
    match part.one(Prepare { attempt: attempt(id), home: 0, share: share_of(whole, span_of(part)) })
    {
        Outcome::Voted(vote) => Ok(*vote),
        other => Err(ran(other).expect_err("a refusal")),
    }
}

fn decision(home: &World, id: u64, whole: &Txn, votes: Vec<Vote>) -> Decide {
    let payload = Operation::Txn(whole.clone()).payload_hash();
    Decide { attempt: attempt(id), payload, share: share_of(whole, span_of(home)), votes }
}

fn finish(part: &mut World, attempt: u64, branch: Option<bool>) -> Outcome {
    part.one(Finish { attempt, position: span_of(part).start, branch })
}

fn ran(outcome: Outcome) -> Result<TxnOutcome, Refusal> {
    match outcome {
        Outcome::Txn(txn) => Ok(txn),
        Outcome::Refused(refusal) => Err(refusal),
        other => panic!("{other:?}"),
    }
}
