//! Transactions across ranges, coordinated by the tests over several state machines.

mod intervals;
mod leases;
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
    txn.compares.retain(|compare| {
        let of_key = (!compare.is_of_interval()).then(|| position(&compare.key));
        of_key.or(tag_position(&compare.key, &compare.end)).is_none_or(|at| span.contains(at))
    });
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
        TxnOperation::Lease(step) => Some(step.position()),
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
    let share = share_of(whole, span_of(part));
    match part.one(Prepare { attempt: attempt(id), share, ..Prepare::default() }) {
        Outcome::Voted(vote) => Ok(*vote),
        other => Err(ran(other).expect_err("a refusal")),
    }
}

fn decision(home: &World, id: u64, whole: &Txn, votes: Vec<Vote>) -> Decide {
    let payload = Operation::Txn(whole.clone()).payload_hash();
    let share = share_of(whole, span_of(home));
    Decide { attempt: attempt(id), payload, share, votes, is_refuted: false }
}

fn finish(part: &mut World, attempt: u64, branch: Option<bool>) -> Outcome {
    part.one(Finish { attempt, position: span_of(part).start, branch })
}

/// Runs all phases of a transaction. Returns the outcomes of the home and of the part.
fn commit(home: &mut World, part: &mut World, whole: &Txn) -> Result<[TxnOutcome; 2], Refusal> {
    let id = home.log.len() as u64;
    let votes = vec![prepare(part, id, whole)?];
    let decided = ran(home.one(decision(home, id, whole, votes)));
    let finished = finish(part, id, decided.as_ref().ok().map(|txn| txn.succeeded));
    Ok([decided?, ran(finished).expect("a part that has voted finishes")])
}

fn ran(outcome: Outcome) -> Result<TxnOutcome, Refusal> {
    match outcome {
        Outcome::Txn(txn) => Ok(txn),
        Outcome::Refused(refusal) => Err(refusal),
        other => panic!("{other:?}"),
    }
}
