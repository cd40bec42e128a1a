//! Builds the response to a committed transaction across ranges (shards). Each range has run only
//! its *share* of the steps, so their results have to be merged in the client's order.
//!
//! For example, a transaction has the steps "get a, get b, put c". Range 1 holds `a` and `c`, and
//! returns the results of steps 0 and 2. Range 2 holds `b`, and returns that of step 1. Range 1 has
//! the first key, so it is the *home*: it stores the commit decision of two-phase commit. The
//! shares of the other ranges are called *parts*.
//!
//! If an earlier attempt to commit or a background task has finished range 2's part, its results
//! are missing. They are then *replayed*: range 2 rebuilds them from its history, at the revision
//! and time on which the part ran, its *base*. If that is no longer possible, the response says
//! that the transaction has committed, and sets `results_lost`.
//!
//! As in etcd, a transaction has two *branches* of steps, and its compares select one. A range owns
//! a *span* of key hashes. A `RangeShare` is a share with its range and span.

use holdfast_env::{defect, sometimes};
use holdfast_kv as kv;
use holdfast_kv::command::{LeaseAction, RangeReadPoint, Replay, TxnOperation, TxnShare};
use holdfast_runtime::stall_point;

use super::TxnService;
use super::attempt::Decided;
use super::coordinator::TxnRequest;
use super::shares::RangeShare;
use crate::router::{CoordinatorResult, fan_out};
use crate::topology::Locator;
use crate::types::{ApiError, ApiResponse};

/// The outcome of one share.
struct ShareOutcome {
    /// For each result, the index of its step in the whole branch; `None` for a step that attaches
    /// the key of a put, which has the result.
    steps: Vec<Option<u32>>,
    outcome: kv::TxnOutcome,
}

impl ShareOutcome {
    fn new(share: &TxnShare, outcome: kv::TxnOutcome) -> Self {
        let steps = if outcome.succeeded { &share.success_steps } else { &share.failure_steps };
        let steps = share.txn.branch(outcome.succeeded).iter().zip(steps).map(|(step, index)| {
            let is_added = matches!(&step.operation, Some(TxnOperation::Lease(step))
                if step.action() == LeaseAction::Attach);
            (!is_added).then_some(*index)
        });
        Self { steps: steps.collect(), outcome }
    }
}

impl TxnService {
    /// Collects the results of all shares, and merges them.
    pub(super) async fn respond(
        &self,
        request: &TxnRequest,
        decided: Decided,
    ) -> CoordinatorResult {
        let Decided { plan, header, home, parts } = decided;
        let kv::TxnOutcome { succeeded, revision, .. } = home;
        // `across` has what only transactions across ranges report: the bases, the revision of each
        // step, and each range's revision and time afterwards (`points`).
        let bases = home.across.as_ref().map(|across| across.bases.clone()).unwrap_or_default();
        // The part of a snapshot ends early if it cannot reach the home.
        if request.txn.is_snapshot() && parts.iter().any(Option::is_none) {
            return Err(ApiError::NoQuorum("a range has released the keys too early".into()));
        }
        let mut shares = vec![ShareOutcome::new(&plan.home.share, home)];
        let mut replays = Vec::new();
        for (placed, outcome) in plan.parts.iter().zip(parts) {
            match outcome {
                Some(outcome) => shares.push(ShareOutcome::new(&placed.share, outcome)),
                // `defect!` is true only if a test enables that seeded bug. These omit a part's
                // results.
                None if defect!(MISSING_PART_SUCCEEDS) || defect!(ANSWER_BEFORE_FINISH) => {}
                None => replays.push(self.replay(request, placed, succeeded, &bases)),
            }
        }
        if !replays.is_empty() {
            // A simulation may pause the task here. In production, `stall_point` does nothing.
            stall_point("coordinator replays results").await;
            for replayed in fan_out(replays).await {
                shares.extend(replayed?);
            }
            // `sometimes!` records for tests that this case was reached.
            sometimes!(TXN_REPLAYED);
            // A disaster recovery may have lost the decision, so that the parts were aborted. An
            // unchanged term at the home rules that out. `probe` gets it with a linearizable read.
            let home = Locator::Id(plan.home.range_span.range);
            if !defect!(REPLAYED_AFTER_TERM)
                && self.probe(home, request.call.deadline).await?.header.term.0 != plan.attempt.term
            {
                let text = format!("range {} has elected another leader", header.range.0);
                return Err(ApiError::NotHere(text));
            }
        }
        let mut outcome = kv::TxnOutcome { succeeded, revision, ..kv::TxnOutcome::default() };
        merge(&mut outcome, request.txn.branch(succeeded).len(), shares);
        if let (true, Some(across)) = (request.txn.is_snapshot(), &mut outcome.across) {
            across.points.clone_from(&bases);
            return Ok(ApiResponse { header, value: kv::Outcome::Txn(outcome) });
        }
        let mut steps = request.txn.branch(succeeded).iter();
        let reads = steps.any(|step| matches!(step.operation, Some(TxnOperation::Range(_))));
        // A step that reads an interval with keys in all ranges has only locked it during the
        // commit. `read_wide` reads it now, at the bases.
        if reads && request.reads_all_ranges && !outcome.results_lost {
            match Box::pin(self.read_wide(request, &bases, &mut outcome)).await {
                Err(ApiError::Compacted { .. }) => outcome.results_lost = true,
                read => read?,
            }
        }
        if outcome.results_lost {
            outcome.results.clear();
        }
        Ok(ApiResponse { header, value: kv::Outcome::Txn(outcome) })
    }

    /// Rebuilds the results of a share from history, in the halves of its range if that has split.
    /// The loop is finite, because each retry is for a narrower span.
    async fn replay(
        &self,
        request: &TxnRequest,
        placed: &RangeShare,
        succeeded: bool,
        bases: &[RangeReadPoint],
    ) -> Result<Vec<ShareOutcome>, ApiError> {
        let Some(base) = bases.iter().find(|base| base.span().covers(placed.range_span.span))
        else {
            // A refuted transaction has bases only for the shares that have results.
            let results_lost = succeeded || !placed.share.txn.failure.is_empty();
            let outcome = kv::TxnOutcome { results_lost, ..kv::TxnOutcome::default() };
            return Ok(vec![ShareOutcome { steps: Vec::new(), outcome }]);
        };
        let (mut open, mut replayed) = (vec![placed.clone()], Vec::new());
        while let Some(RangeShare { range_span, share }) = open.pop() {
            let replay = Replay { share: share.clone(), succeeded, base: *base };
            match self
                .execute(&request.call, Locator::RangeSpanByKeyspaceId(range_span), replay.into())
                .await
            {
                Ok((_, kv::Outcome::Txn(outcome))) => {
                    replayed.push(ShareOutcome::new(&share, outcome));
                }
                Ok((_, other)) => return Err(ApiError::unexpected("replay", &other)),
                Err(error) => {
                    let mut halves = self.shares_of(request)?;
                    halves.retain(|of| {
                        range_span.span.covers(of.range_span.span)
                            && of.range_span.span != range_span.span
                    });
                    if !error.is_split() || halves.is_empty() {
                        return Err(error);
                    }
                    open.extend(halves);
                }
            }
        }
        Ok(replayed)
    }
}

/// Adds the outcomes of all shares to `whole`, whose branch has `steps` steps.
///
/// Each range has its own revisions, and the lowest of them is reported. If a client uses it in a
/// conditional write to another range, that write can only fail. A higher revision could match a
/// later write of another client by accident.
fn merge(whole: &mut kv::TxnOutcome, steps: usize, shares: Vec<ShareOutcome>) {
    let mut across =
        kv::CrossRangeDetails { revisions: vec![0; steps], ..kv::CrossRangeDetails::default() };
    whole.results = vec![kv::TxnResult::Put { previous: None }; steps];
    for ShareOutcome { steps, outcome } in shares {
        whole.results_lost |= outcome.results_lost;
        if outcome.changed && (!whole.changed || outcome.revision < whole.revision) {
            (whole.changed, whole.revision) = (true, outcome.revision);
        }
        across.points.extend_from_slice(outcome.points());
        for (index, step) in steps.iter().enumerate() {
            let Some(step) = step else { continue };
            let revision = outcome.revision_of(index).0;
            let lowest = &mut across.revisions[*step as usize];
            if revision != 0 && (*lowest == 0 || revision < *lowest) {
                *lowest = revision;
            }
        }
        for (step, result) in steps.into_iter().zip(outcome.results) {
            if let Some(step) = step {
                add_result(&mut whole.results[step as usize], result);
            }
        }
    }
    whole.across = Some(Box::new(across));
}

/// Sets the result of a step. Only the deletion of an interval has results in several ranges.
fn add_result(merged: &mut kv::TxnResult, result: kv::TxnResult) {
    use kv::TxnResult::Delete;
    match (merged, result) {
        (Delete { count: total, previous: all }, Delete { count, previous }) => {
            *total += count;
            all.extend(previous);
            all.sort_by(|a, b| a.key.cmp(&b.key));
        }
        (merged, result) => *merged = result,
    }
}
