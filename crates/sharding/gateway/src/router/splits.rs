//! Handles requests whose range (shard) has split: learns of the split, and continues in both
//! halves.
//!
//! A node routes by its copy of the *cluster map*, the list of all ranges, which lags behind
//! splits. Each range owns a *span* of the key hashes, and has an *epoch* that increases with each
//! split. Replicas report their epoch in responses, so a node often learns of a split from them
//! first. Its *routes* are the map plus the splits learned in this way.
//!
//! For example, a scan is sent to range 1 for the hashes 0..100, at epoch 1. That range has just
//! given 50..100 to range 2, and rejects the request with epoch 2. The router records that epoch,
//! and repeats the request for 0..50 in range 1 and for 50..100 in range 2.
//!
//! Each such pair of a range and a span is a [`RangeSpan`]. A request for a single hash continues
//! only in the half that has it. A `Locator` is the address of a request, and resolves to a
//! `Target`: a range with its known epoch.
//!
//! Invariants:
//! * Only a request that was refused is divided, so nothing is executed twice.
//! * A scan's or watch's resume token records the progress in each span (`seen`). That progress is
//!   never applied to a wider span, unless the range confirms that it has not split.

use futures_util::future::join_all;
use holdfast_env::defect;
use holdfast_kv as kv;
use holdfast_model::limits::RANGES_PER_KEYSPACE_MAX;
use holdfast_model::{RangeEpoch, RangeId, Span};
use holdfast_runtime::join_limited;

use super::{RetryBackoff, Router};
use crate::auth::Identity;
use crate::query::{CommandResult, Query, ReadResponse, ReadSpec};
use crate::token::Token;
use crate::topology::{Locator, RangeSpan, RequestedPositions, Target};
use crate::types::{ApiError, CallContext, Header, SessionTag};

/// Maximum number of ranges that one request contacts concurrently, as long as they respond.
const RANGES_AT_ONCE: usize = RANGES_PER_KEYSPACE_MAX as usize;

/// Runs one request for each of many ranges, and returns the results in their order.
pub(crate) async fn fan_out<F: Future>(requests: Vec<F>) -> Vec<F::Output> {
    if requests.len() <= RANGES_AT_ONCE {
        return join_all(requests).await;
    }
    let numbered = |(index, request): (usize, F)| async move { (index, request.await) };
    let requests: Vec<_> = requests.into_iter().enumerate().map(numbered).collect();
    // Many ranges may have no leader, and the others must be reached in time.
    let more = |most: usize| most.saturating_mul(2);
    let mut results = join_limited(requests.into_iter(), RANGES_AT_ONCE, more).await;
    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

impl Router {
    /// Records the epoch of a response. Cost: one comparison unless the range has split.
    pub(super) fn record_epoch(&self, target: &Target, epoch: RangeEpoch) {
        if epoch > target.epoch {
            self.topology.map.routes.report(target.range, epoch);
        }
    }

    /// Records the split that `error` of a replica of `range` may report, and returns the error.
    pub(crate) fn learn_from_error(&self, range: RangeId, error: ApiError) -> ApiError {
        if let ApiError::Split { epoch } = error {
            self.topology.map.routes.report(range, epoch);
        }
        error
    }

    /// Records the epochs in the results of a command.
    pub(super) fn record_epochs(&self, target: &Target, proposed: &CommandResult) {
        self.record_epoch(target, proposed.header.epoch);
        for item in &proposed.items {
            if let Err(ApiError::Split { epoch }) = item {
                self.record_epoch(target, *epoch);
            }
        }
    }

    /// Returns the range of `locator`. Waits for a newer map if that range is known to have split.
    pub(crate) async fn current_range(
        &self,
        call: &CallContext,
        locator: Locator<'_>,
    ) -> Result<RangeId, ApiError> {
        let mut retries = RetryBackoff::new(call.deadline);
        loop {
            let range = self.topology.resolve(locator)?.range;
            let Some(epoch) = self.topology.map.routes.missed_epoch(range) else {
                return Ok(range);
            };
            self.back_off_or_fail(call, &mut retries, ApiError::Split { epoch }).await?;
        }
    }

    /// Returns the ranges that a scan or watch has to read:
    /// * if the client has `named` a range (not 0), those that cover its span, or the spans in
    ///   `token` if there is one;
    /// * otherwise, the range that owns the key hash `position`, or all ranges if that is `None`.
    pub(crate) async fn plan_ranges(
        &self,
        call: &CallContext,
        keyspace: &str,
        named: RangeId,
        position: Option<u64>,
        token: Option<&Token>,
    ) -> Result<Vec<RangeSpan>, ApiError> {
        let seen = token.map(|token| token.seen.as_slice()).unwrap_or_default();
        let mut spans: Vec<Span> = seen.iter().map(|seen| seen.span).collect();
        let mut requested = RequestedPositions::Span;
        if named.0 != 0 && spans.is_empty() {
            spans.push(self.topology.span_of(keyspace, named)?);
            requested = RequestedPositions::Range(named);
        }
        // The token may be from after a split that this node's map lacks: it has 0..50, and
        // `range_across` finds a range with 0..100. Only a seeded bug, which tests enable, skips
        // the wait.
        if self.topology.range_across(keyspace, &spans).is_some() && !defect!(TOKEN_FITTED_TO_MAP) {
            // In a box, because it is rare.
            Box::pin(self.await_span_boundaries(call, keyspace, &spans)).await?;
        }
        if named.0 == 0 {
            return self.topology.ranges_at(keyspace, position);
        }
        let mut range_spans = Vec::new();
        for span in spans {
            range_spans.extend(self.topology.range_spans_within(keyspace, span, requested)?);
        }
        if range_spans.is_empty() {
            return Err(ApiError::NotHere(format!("range {} does not exist any more", named.0)));
        }
        Ok(range_spans)
    }

    /// Waits until no range in this node's routes extends across a boundary of one of `spans`, or
    /// that range confirms that it has not split. The latter happens if the token is from a
    /// keyspace that has since been replaced by another of its name, as in a restore.
    async fn await_span_boundaries(
        &self,
        call: &CallContext,
        keyspace: &str,
        spans: &[Span],
    ) -> Result<(), ApiError> {
        let own = CallContext { identity: Identity::system(), ..call.clone() };
        let (spec, query) = (ReadSpec::default(), Query::GetMany(Vec::new()));
        let mut retries = RetryBackoff::new(call.deadline);
        while let Some(range) = self.topology.range_across(keyspace, spans) {
            let locator = Locator::Range { keyspace, range };
            let known = self.topology.resolve(locator)?.epoch;
            // The read also records the epoch, by which the routes follow a planned split.
            let epoch = self.read(&own, locator, &spec, &query).await?.header.epoch;
            if self.topology.range_across(keyspace, spans) != Some(range) {
                continue;
            }
            if epoch <= known {
                break;
            }
            self.back_off_or_fail(call, &mut retries, ApiError::Split { epoch }).await?;
        }
        Ok(())
    }

    /// Executes an operation in `range_span`, or in its halves if it has split. Returns at least
    /// one result. Each division narrows a span, which bounds the number of attempts.
    pub(crate) async fn execute_in(
        &self,
        call: &CallContext,
        keyspace: &str,
        range_span: RangeSpan,
        session: Option<SessionTag>,
        operation: &kv::Operation,
    ) -> Vec<Result<(Header, kv::Outcome), ApiError>> {
        let (mut open, mut results) = (vec![range_span], Vec::new());
        while let Some(range_span) = open.pop() {
            let locator = Locator::RangeSpan { keyspace, range_span };
            let result = self.execute_operation(call, locator, session, operation.clone()).await;
            let error = result.as_ref().err();
            match error.and_then(|error| self.topology.divide(keyspace, range_span, error)) {
                Some(halves) => open.extend(halves.into_iter().rev()),
                None => results.push(result),
            }
        }
        results
    }

    /// Returns the result that a session has stored for an operation which the keyspace no longer
    /// accepts, without executing it; `None` if it never ran.
    pub(crate) async fn stored_result(
        &self,
        call: &CallContext,
        locator: Locator<'_>,
        session: SessionTag,
        operation: kv::Operation,
    ) -> Result<Option<(Header, kv::Outcome)>, ApiError> {
        let items = vec![kv::Item { seq: session.seq, operation: Some(operation) }];
        let mut command = self.validator.command(call, Some(session), items)?;
        let (mut retries, mut hint) = (RetryBackoff::new(call.deadline), None);
        loop {
            let target = self.topology.resolve(locator)?;
            command = command.recall_at(target.epoch);
            let error = match self.execute_once(call, &target, hint, &mut command).await {
                Ok(mut proposed) => match proposed.misrouted_error().cloned() {
                    Some(ApiError::Split { epoch }) if epoch == target.epoch => return Ok(None),
                    Some(error) => error,
                    None => {
                        self.defer_expiry(target.range, &mut proposed);
                        return proposed.single().map(Some);
                    }
                },
                Err(error) => self.learn_from_error(target.range, error),
            };
            hint = self.back_off_or_fail(call, &mut retries, error).await?;
        }
    }

    /// Reads linearizably from `range_span`, or from its halves in ring order if it has split.
    pub(crate) async fn read_in(
        &self,
        call: &CallContext,
        keyspace: &str,
        range_span: RangeSpan,
        query: &Query,
    ) -> Result<Vec<ReadResponse>, ApiError> {
        let (spec, mut open, mut responses) = (ReadSpec::default(), vec![range_span], Vec::new());
        while let Some(range_span) = open.pop() {
            match self.read(call, Locator::RangeSpan { keyspace, range_span }, &spec, query).await {
                Ok(response) => responses.push(response),
                Err(error) => {
                    let halves = self.topology.divide(keyspace, range_span, &error).ok_or(error)?;
                    open.extend(halves.into_iter().rev());
                }
            }
        }
        Ok(responses)
    }
}
