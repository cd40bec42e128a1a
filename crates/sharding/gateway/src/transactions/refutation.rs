//! *Refutes* a transaction across ranges (shards): finds that its compares fail, without a turn in
//! any queue and without *claims* (locks).
//!
//! Suppose that 100 clients have read the same two keys, and each sends a transaction that compares
//! their revisions. One wins. If the other 99 ran two-phase commit, they would claim the keys one
//! after the other, and the next winner would wait for all of them. Instead, each of them:
//!
//! 1. is rejected by a leader that sees a compare fail. That is only a hint.
//! 2. runs its compares and its failure branch as an [atomic read](super::atomic_read).
//! 3. records the result in its session, at the *home*, the range of its first key. An earlier copy
//!    of the request can then no longer commit. If one has committed, the session has its result.

use holdfast_env::{defect, sometimes};
use holdfast_kv as kv;
use holdfast_kv::command::{Decide, Txn, TxnOperation, TxnShare, Vote};
use holdfast_model::position;

use super::attempt::AttemptPlan;
use super::coordinator::TxnRequest;
use super::{CONTENTION_VERSION, TxnService, not_committed};
use crate::types::{ApiError, ApiResponse};

impl TxnService {
    /// Whether `txn` has compares, and only reads single keys if they fail.
    pub(super) fn may_refute(&self, txn: &Txn) -> bool {
        let mut steps = txn.failure.iter();
        txn.compares.iter().any(|compare| compare.grant().is_none())
            && steps.all(|step| matches!(step.operation, Some(TxnOperation::Get(_))))
            && self.topology.local.common_version() >= CONTENTION_VERSION
            // `defect!` is true only if a test enables the seeded bug of that name.
            && !defect!(LOSER_TAKES_TURN)
    }

    /// Returns the response if the compares of `request` fail. Returns `None` if they hold, if the
    /// keys keep changing, or if the request is the retry of one that was decided.
    pub(super) async fn refute(
        &self,
        request: &TxnRequest,
        plan: &AttemptPlan,
        refutations_left: &mut usize,
    ) -> Result<Option<ApiResponse<kv::Outcome>>, ApiError> {
        let TxnRequest { call, txn, keyspace, session, payload, replica, .. } = request;
        let (guard, compares) = txn.compares.split_at(usize::from(txn.guard().is_some()));
        let reads =
            Txn { compares: compares.to_vec(), failure: txn.failure.clone(), ..<_>::default() };
        let name = self.name_of(*keyspace)?;
        let read = self.read_for_home(call, &name, &reads, request.home).await;
        let Some((_, mut read)) = read.map_err(not_committed)?.filter(|(_, it)| !it.succeeded)
        else {
            return Ok(None);
        };
        // A retry rebuilds the results of the failure branch at these points.
        let has_result = |vote: &Vote| {
            txn.failure.iter().any(|step| {
                matches!(&step.operation, Some(TxnOperation::Get(get))
                    if vote.base.span().contains(position(&get.key)))
            })
        };
        let votes = read.points().iter().map(|&base| Vote { base, ..Vote::default() });
        let is_home = |vote: &Vote| vote.base.range == plan.home.range_span.range.0;
        let (mut votes, others): (Vec<_>, Vec<_>) = votes.partition(is_home);
        if votes.iter().all(|vote| vote.base.span() != plan.home.range_span.span) {
            // The home has split, or its keyspace has lost its name.
            return Ok(None);
        }
        votes.extend(others.into_iter().filter(has_result));
        let txn = Txn { compares: guard.to_vec(), ..Txn::default() };
        let share = TxnShare { txn, ..TxnShare::default() };
        let decide =
            Decide { attempt: plan.attempt, payload: *payload, share, votes, is_refuted: true };
        let session = session.filter(|_| !defect!(REFUTED_UNRECORDED));
        let command = self.validator.single(call, session, decide.into())?;
        let ApiResponse { header, value } =
            self.router.propose_at(replica, call, command.planned_for(plan.epoch)).await?;
        let kv::Outcome::Txn(recorded) = value else {
            return Err(ApiError::unexpected("transaction", &value));
        };
        // Only the votes of an ordinary attempt prove that the first one has finished everywhere.
        if recorded.across.is_none_or(|across| across.is_duplicate) {
            *refutations_left = 0;
            return Ok(None);
        }
        // `sometimes!` records for tests that this case was reached.
        sometimes!(TXN_REFUTED);
        read.revision = recorded.revision;
        Ok(Some(ApiResponse { header, value: kv::Outcome::Txn(read) }))
    }
}
