//! Serves single writes, deletions by prefix, and batches of writes.
//!
//! A key's hash, its *position*, determines its *range* (shard). So a batch or a prefix usually
//! involves many ranges. Each of them gets its own command, and the request is not atomic.
//!
//! A large deletion must not keep all ranges busy at once. For example, a prefix has 60,000 keys in
//! each of 8 ranges. A request empties one range after another, stops after the second because it
//! has passed 100,000 keys, and responds with `more`. The client repeats it, and that request
//! continues with the third range. If the ranges have only few keys, all delete concurrently
//! (`fan_out`).
//!
//! A `Locator` tells the router which range to use, and a `RangeSpan` is a range with the positions
//! that it owned at the lookup. A *session* is a client's ID and sequence numbers, by which a range
//! recognizes a retried write.
//!
//! In `KvService`, `admission` checks that the caller may use the keyspace, `authorizer` checks its
//! permissions for the keys, and `validator` checks sizes. `topology` is this node's view of the
//! cluster, and `router` sends a command to its range.

use std::iter::once;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_access::Interval;
use holdfast_kv as kv;
use holdfast_kv::command::DeleteRange;
use holdfast_model::limits::RANGE_DELETE_KEYS_MAX;
use holdfast_model::position;
use holdfast_runtime::{Deadline, join_limited};

use super::KvService;
use crate::auth::{Keys, Verb};
use crate::limits::at_most;
use crate::memory::{ResponseBudget, hold_outcomes, reserve_estimate, too_large};
use crate::permissions::key_of;
use crate::query::{
    ItemResult, Query, QueryResult, ReadResponse, ReadSpec, ScanQuery, query_limit, with_revision,
};
use crate::router::fan_out;
use crate::topology::{Locator, RangeSpan};
use crate::types::{
    ApiError, ApiResponse, BatchWrite, CallContext, DeletePrefix, Deleted, Header, HistoryPoint,
    ItemWritten, ReadLevel, Write,
};

/// Maximum number of rounds in which a batch sends its remaining writes, besides those in which a
/// split has rejected only some items.
const BATCH_ROUNDS_MAX: usize = 3;
/// Maximum number of ranges that a batch writes concurrently if its writes may return entries, such
/// as previous values. Each range may return enough to fill the whole response.
const RETURNING_RANGES_MAX: usize = 8;
/// A deletion by prefix runs in all ranges concurrently if the first and the last range each hold
/// fewer matching keys than this. Otherwise it runs in one range after another.
const FEW_KEYS: usize = 1_000;
/// Maximum number of bytes of these keys that are read to find that out.
const FEW_KEYS_BYTES: u64 = 1 << 20;
/// Time limit for finding that out.
const FEW_KEYS_WAIT: Duration = Duration::from_secs(1);

impl KvService {
    /// Serves [`crate::api::Gateway::write`].
    pub(crate) async fn write(
        &self,
        call: &CallContext,
        request: Write,
    ) -> Result<ApiResponse<kv::Outcome>, ApiError> {
        self.admission.check_access(call, &request.keyspace).await?;
        let Write { keyspace, operation, session } = request;
        self.authorizer.allow_operation(call, &keyspace, &operation)?;
        // Rejects features that the cluster is too old for, and per-key TTLs in a keyspace of the
        // etcd API, where they would leave gaps in the revisions.
        self.topology.check_operation_supported(&keyspace, &operation)?;
        if may_return_entry(&operation) {
            reserve_estimate(&call.identity, call.deadline).await?;
        }
        if let Some(put) = self.remote_put(&keyspace, &operation) {
            let response = Box::pin(self.put_remote(call, &keyspace, put, session)).await?;
            hold_outcomes(&call.identity, once(Some(&response.value)))?;
            return Ok(response);
        }
        let locator = match &operation {
            // In a box, so that the state of a put stays small.
            kv::Operation::Txn(txn) => {
                let response = Box::pin(self.transact(call, &keyspace, txn, session)).await?;
                hold_outcomes(&call.identity, once(Some(&response.value)))?;
                return Ok(response);
            }
            kv::Operation::Etcd(_) | kv::Operation::EtcdAuth(_) | kv::Operation::EtcdAlarm(_) => {
                self.topology.etcd_range(&keyspace)?
            }
            kv::Operation::Compact(_) => self.topology.only_range(&keyspace)?,
            other => Locator::Position { keyspace: &keyspace, position: position(key_of(other)?) },
        };
        let command = self.validator.single(call, session, operation)?;
        let (header, value) = self.router.execute(call, locator, command).await?.single()?;
        hold_outcomes(&call.identity, once(Some(&value)))?;
        Ok(ApiResponse { header, value })
    }

    /// Serves [`crate::api::Gateway::delete_prefix`].
    pub(crate) async fn delete_prefix(
        &self,
        call: &CallContext,
        request: DeletePrefix,
    ) -> Result<ApiResponse<Deleted>, ApiError> {
        self.admission.check_access(call, &request.keyspace).await?;
        let DeletePrefix { keyspace, prefix, session } = request;
        self.validator.limits.prefix(&prefix)?;
        let interval = Interval::prefix(&prefix);
        let keys = Keys::Interval { start: &interval.start, end: &interval.end };
        self.authorizer.allow(call, Verb::Write, &keyspace, keys)?;
        let ranges = self.topology.ranges_of_prefix(&keyspace, &prefix)?;
        let delete = DeleteRange {
            start: interval.start.clone(),
            end: interval.end.clone(),
            return_previous: false,
        };
        let delete = kv::Operation::from(delete);
        let one =
            |range: &RangeSpan| self.router.execute_in(call, &keyspace, *range, session, &delete);
        let Some((first, rest)) = ranges.split_first() else {
            return self.combine_deletions(0, Vec::new());
        };
        let mut responses = one(first).await;
        // The first range may be empty because this request continues an earlier one.
        let has_few = deleted_count(&responses) < FEW_KEYS as u64
            && match rest.last() {
                Some(last) => self.has_few_keys(call, &keyspace, *last, &interval).await,
                None => true,
            };
        if has_few {
            let deletions: Vec<_> = rest.iter().map(one).collect();
            responses.extend(fan_out(deletions).await.into_iter().flatten());
            return self.combine_deletions(0, responses);
        }
        let mut next = 0;
        if deleted_count(&responses) < FEW_KEYS as u64 {
            // Earlier requests have emptied the ranges in this order, and the last one is not
            // empty. A binary search finds the first range that still has many keys.
            let mut end = rest.len().saturating_sub(1);
            while next < end {
                let middle = next.midpoint(end);
                match self.has_few_keys(call, &keyspace, rest[middle], &interval).await {
                    true => next = middle + 1,
                    false => end = middle,
                }
            }
        }
        // A range that served an earlier attempt repeats its response, which counts in the total.
        let deletions: Vec<_> = rest[..next].iter().map(one).collect();
        responses.extend(fan_out(deletions).await.into_iter().flatten());
        // Keys are spread by hash, so the other ranges hold about as many. Deleting in all at once
        // would keep the whole keyspace busy until the last of them is done.
        for range in &rest[next..] {
            if deleted_count(&responses) >= RANGE_DELETE_KEYS_MAX as u64
                || responses.iter().any(Result::is_err)
            {
                break;
            }
            responses.extend(one(range).await);
            next += 1;
        }
        self.combine_deletions(rest.len() - next, responses)
    }

    /// Whether a range has only few keys of an interval; also true if it does not respond soon.
    async fn has_few_keys(
        &self,
        call: &CallContext,
        keyspace: &str,
        range_span: RangeSpan,
        interval: &Interval,
    ) -> bool {
        let query = Query::Scan(ScanQuery {
            start: interval.start.clone(),
            end: interval.end.clone(),
            limit: query_limit(FEW_KEYS),
            bytes_max: FEW_KEYS_BYTES,
            spares_long: false,
            keys_only: true,
            reverse: false,
        });
        // A deletion is exempt from the keyspace's rate limit, and so is this read.
        let spec =
            ReadSpec { level: ReadLevel::Lease, passed_rate_limit: true, ..ReadSpec::default() };
        let deadline = call.deadline.min(Deadline::after(FEW_KEYS_WAIT));
        let soon = CallContext { deadline, ..call.clone() };
        let read = self
            .router
            .read(&soon, Locator::RangeSpan { keyspace, range_span }, &spec, &query)
            .await;
        !matches!(
            read,
            Ok(ReadResponse { reply: QueryResult::Page(page), .. }) if page.resume.is_some()
        )
    }

    /// Combines the responses of ranges: their sum, or the most serious error. `left` further
    /// ranges have not been contacted yet.
    fn combine_deletions(
        &self,
        left: usize,
        responses: Vec<Result<(Header, kv::Outcome), ApiError>>,
    ) -> Result<ApiResponse<Deleted>, ApiError> {
        let mut deleted = Deleted { more: left > 0, ..Deleted::default() };
        let mut header = self.topology.plain_header();
        let several = responses.len() + left > 1;
        let mut failed: Option<ApiError> = None;
        for response in responses {
            match response {
                Ok((found, outcome)) => {
                    if let kv::Outcome::Applied(mutation) = &outcome {
                        deleted.count = deleted.count.saturating_add(mutation.count);
                        deleted.more |= mutation.more;
                        let point =
                            HistoryPoint { revision: found.revision, clock_ms: found.clock_ms };
                        deleted.points.extend((mutation.count > 0).then_some((found.range, point)));
                    }
                    if !several {
                        header = found;
                    }
                }
                Err(error) if failed.as_ref().is_some_and(ApiError::is_unknown) => drop(error),
                Err(error) => failed = Some(error),
            }
        }
        match failed {
            None => Ok(ApiResponse { header, value: deleted }),
            Some(error) if deleted.count == 0 => Err(error),
            // Some ranges have deleted keys and others have not: the outcome is unknown.
            Some(error) => Err(ApiError::OutcomeUnknown {
                reason: format!(
                    "{} keys were deleted, then a range failed: {error}",
                    deleted.count
                ),
                deadline: error.is_late(),
            }),
        }
    }

    /// Serves [`crate::api::Gateway::batch_write`].
    pub(crate) async fn batch_write(
        &self,
        call: &CallContext,
        request: BatchWrite,
    ) -> Result<ApiResponse<Vec<ItemWritten>>, ApiError> {
        self.admission.check_access(call, &request.keyspace).await?;
        let BatchWrite { keyspace, items, session } = request;
        let most = self.validator.rules(&call.identity).batch_operations_max;
        at_most("number of operations in the batch", most, items.len())?;
        if items.is_empty() {
            return Err(ApiError::Invalid("batch must contain at least one operation".into()));
        }
        let mut positions = Vec::with_capacity(items.len());
        for item in &items {
            self.authorizer.allow_operation(call, &keyspace, &item.operation)?;
            self.topology.check_operation_supported(&keyspace, &item.operation)?;
            positions.push(position(key_of(&item.operation)?));
        }
        if items.iter().any(|item| may_return_entry(&item.operation)) {
            reserve_estimate(&call.identity, call.deadline).await?;
        }
        let items: Vec<kv::Item> = items
            .into_iter()
            .map(|item| kv::Item { seq: item.seq, operation: Some(item.operation) })
            .collect();
        // Checked as a whole first: a batch that breaks a limit anywhere changes nothing.
        let whole = self.validator.command(call, session, items)?;
        self.topology.require_keyspace(&keyspace)?;
        let mut operations = whole.items.iter().filter_map(|item| item.operation.as_ref());
        let value = if operations.any(|operation| self.remote_put(&keyspace, operation).is_some()) {
            Box::pin(self.write_with_remote_puts(call, &keyspace, whole, session)).await?
        } else {
            self.write_groups(call, &keyspace, whole, &positions, &ResponseBudget::default()).await
        };
        let outcomes = value.iter().map(|item| item.as_ref().ok().map(|item| &item.value));
        hold_outcomes(&call.identity, outcomes)?;
        // If all items are in one range, the header has it and its leader, as for a single write.
        let mut headers = value.iter().flatten().map(|item| item.header);
        let header = headers.next().filter(|first| headers.all(|other| other.range == first.range));
        Ok(ApiResponse { header: header.unwrap_or_else(|| self.topology.plain_header()), value })
    }

    /// Sends each range its items, all ranges at once unless they may return entries. Items that
    /// belong to another range by now, since theirs was split, are sent again.
    pub(super) async fn write_groups(
        &self,
        call: &CallContext,
        keyspace: &str,
        whole: kv::Command,
        positions: &[u64],
        size_budget: &ResponseBudget,
    ) -> Vec<ItemWritten> {
        let lost = || Err(ApiError::Internal("an item in the batch has no result".into()));
        let mut results: Vec<_> = positions.iter().map(|_| lost()).collect();
        let may_return = whole.items.iter().flat_map(|item| &item.operation).any(may_return_entry);
        let mut open: Vec<usize> = (0..positions.len()).collect();
        let mut rounds = 0;
        while rounds < BATCH_ROUNDS_MAX {
            let groups = self.topology.group(keyspace, positions, &open);
            let sent = groups.into_values().map(|members| {
                self.write_group(call, keyspace, &whole, positions, members, size_budget)
            });
            let responses = match may_return {
                // Many ranges may have no leader, and the others must be reached in time.
                true => {
                    join_limited(sent, RETURNING_RANGES_MAX, |most| most.saturating_mul(2)).await
                }
                false => join_all(sent).await,
            };
            for (members, outcomes) in responses {
                for (index, outcome) in members.into_iter().zip(outcomes) {
                    results[index] = outcome;
                }
            }
            let moved =
                |index: &usize| results[*index].as_ref().is_err_and(ApiError::may_retry_elsewhere);
            let sent = open.len();
            open.retain(moved);
            let is_split = |index: &usize| results[*index].as_ref().is_err_and(ApiError::is_split);
            rounds += usize::from(open.len() == sent || !open.iter().any(is_split));
            if open.is_empty() || call.direct || call.deadline.has_passed() {
                break;
            }
        }
        results
    }

    /// Sends one range its items.
    async fn write_group(
        &self,
        call: &CallContext,
        keyspace: &str,
        whole: &kv::Command,
        positions: &[u64],
        members: Vec<usize>,
        size_budget: &ResponseBudget,
    ) -> (Vec<usize>, Vec<ItemWritten>) {
        let items = members.iter().filter_map(|index| whole.items.get(*index)).cloned().collect();
        let session = whole.session.clone();
        let user = whole.user.clone();
        let command = kv::Command { session, items, user, epoch: 0 };
        let first = members.first().map_or(0, |index| positions[*index]);
        let locator = Locator::Position { keyspace, position: first };
        let outcomes = match self.router.execute(call, locator, command).await {
            Ok(mut proposed) if proposed.items.len() == members.len() => {
                self.router.mark_expired_items_retryable(&mut proposed);
                let header = proposed.header;
                let response = |value: kv::Outcome| ApiResponse {
                    header: with_revision(header, &value),
                    value,
                };
                let returned =
                    proposed.items.into_iter().map(|item| fit_into_response(size_budget, item));
                returned.map(|item| item.map(response)).collect()
            }
            Ok(proposed) => {
                let text =
                    format!("got {} results for {} items", proposed.items.len(), members.len());
                vec![Err(ApiError::BadResult(text)); members.len()]
            }
            Err(error) => vec![Err(error); members.len()],
        };
        (members, outcomes)
    }
}

/// Whether the outcome of an operation may contain an entry: the previous one, the current one if a
/// condition fails, or one that a transaction reads.
fn may_return_entry(operation: &kv::Operation) -> bool {
    match operation {
        kv::Operation::Put(put) => put.return_previous || put.condition.is_some(),
        kv::Operation::Delete(delete) => delete.return_previous || delete.condition.is_some(),
        kv::Operation::Txn(_) | kv::Operation::Etcd(_) => true,
        _ => false,
    }
}

/// Omits an entry that no longer fits into the response of a batch. Each range does the same for
/// its own items, but a short batch may return long values from all of them.
pub(super) fn fit_into_response(size_budget: &ResponseBudget, item: ItemResult) -> ItemResult {
    let returned = match &item {
        Ok(kv::Outcome::Applied(mutation)) => mutation.previous.as_ref(),
        Ok(kv::Outcome::ConditionFailed { current }) => current.as_ref(),
        _ => None,
    };
    let Some(bytes) = returned.map(kv::Entry::weight) else { return item };
    let taken = size_budget.begin();
    if taken.add(bytes) {
        taken.keep();
        return item;
    }
    match item {
        Ok(kv::Outcome::Applied(mutation)) => {
            Ok(kv::Outcome::Applied(kv::Mutation { previous: None, ..mutation }))
        }
        // Without the entry, it would say that the key does not exist.
        _ => Err(too_large()),
    }
}

/// The number of keys that the ranges have removed.
fn deleted_count(responses: &[Result<(Header, kv::Outcome), ApiError>]) -> u64 {
    let count = |response: &Result<(Header, kv::Outcome), ApiError>| match response {
        Ok((_, kv::Outcome::Applied(mutation))) => mutation.count,
        _ => 0,
    };
    responses.iter().map(count).fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use futures_util::stream::BoxStream;
    use holdfast_kv::command::Put;
    use holdfast_model::{NodeId, RangeId};
    use holdfast_runtime::sleep;
    use holdfast_wire::peer::v1 as peer;
    use holdfast_wire::peer::v1::forward_request::Work;
    use prost::Message;

    use super::*;
    use crate::api::BatchWriteItem;
    use crate::forward::{ForwardError, ForwardSender};
    use crate::router::to_message;
    use crate::testing::{Elsewhere, Forwarded, call, gateway_beside, with_response};

    /// Another node, which takes a while for each command.
    #[derive(Debug, Default)]
    struct Busy {
        commands: Arc<AtomicUsize>,
        /// Maximum number of commands at the same time.
        most: Arc<AtomicUsize>,
        /// The last of the ranges that give no answer.
        silent: RangeId,
        /// The outcome of every write, if it is not an empty one.
        outcome: Option<kv::Outcome>,
    }

    impl ForwardSender for Busy {
        fn forward(
            &self,
            to: NodeId,
            request: peer::ForwardRequest,
            time: Duration,
        ) -> Forwarded<peer::ForwardResponse> {
            let is_silent = request.range_id <= self.silent.0;
            let takes = if is_silent { time } else { Duration::from_millis(1) };
            let Some(Work::Command(command)) = request.work else { panic!("not part of the test") };
            let items = kv::Command::decode(command).unwrap().items;
            let (commands, most) = (self.commands.clone(), self.most.clone());
            let outcome = self.outcome.clone().unwrap_or(kv::Outcome::Applied(<_>::default()));
            Box::pin(async move {
                most.fetch_max(commands.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
                sleep(takes.min(time)).await;
                commands.fetch_sub(1, Ordering::Relaxed);
                if takes >= time {
                    return Err(ForwardError::Unknown(to, "late".into()));
                }
                let written = || Ok(outcome.clone());
                let outcomes = items.iter().map(|_| to_message(written())).collect();
                Ok(peer::ForwardResponse { outcomes, ..peer::ForwardResponse::default() })
            })
        }

        fn watch(
            &self,
            to: NodeId,
            _: peer::ForwardWatchRequest,
        ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
            Box::pin(async move { Err(ForwardError::NotSent(to, "not part of the test".into())) })
        }
    }

    fn puts(return_previous: bool) -> BatchWrite {
        let item = |number: usize| {
            let key = number.to_string().into();
            let put = Put { key, return_previous, ..Put::default() };
            BatchWriteItem { operation: put.into(), seq: 0 }
        };
        let (keyspace, items) = ("default".to_owned(), (0..500).map(item).collect());
        BatchWrite { keyspace, items, session: None }
    }

    #[tokio::test(start_paused = true)]
    async fn few_ranges_return_entries_to_a_batch_at_the_same_time() {
        for (return_previous, expected) in [(true, RETURNING_RANGES_MAX), (false, 32)] {
            let busy = Busy::default();
            let most = busy.most.clone();
            let gateway = gateway_beside(Arc::new(busy), 32);
            let written = gateway.batch_write(&call(), puts(return_previous)).await.unwrap().value;
            assert!(written.iter().all(Result::is_ok), "{written:?}");
            assert_eq!(most.load(Ordering::Relaxed), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_that_returns_entries_reaches_all_ranges_though_many_give_no_answer() {
        let silent = RangeId(16);
        let gateway = gateway_beside(Arc::new(Busy { silent, ..Busy::default() }), 32);
        let call = CallContext { deadline: Deadline::after(Duration::from_secs(10)), ..call() };
        let written = gateway.batch_write(&call, puts(true)).await.unwrap().value;
        for (number, written) in written.into_iter().enumerate() {
            let key = number.to_string();
            let locator =
                Locator::Position { keyspace: "default", position: position(key.as_bytes()) };
            let range = gateway.shared.topology.resolve(locator).unwrap().range;
            assert_eq!(written.is_ok(), range > silent, "{range:?}: {written:?}");
        }
    }

    #[test]
    fn the_entries_that_a_batch_returns_fit_into_one_answer_however_many_ranges_it_names() {
        let value = Bytes::from(vec![0; 9 << 20]);
        let entry = || Some(kv::Entry { key: "k".into(), value: value.clone(), ..<_>::default() });
        let replaced = |previous| {
            Ok(kv::Outcome::Applied(kv::Mutation { previous, count: 1, ..<_>::default() }))
        };
        let size_budget = ResponseBudget::default();
        assert_eq!(fit_into_response(&size_budget, replaced(entry())), replaced(entry()));
        assert_eq!(fit_into_response(&size_budget, replaced(entry())), replaced(None));
        let kept = Ok(kv::Outcome::ConditionFailed { current: entry() });
        assert!(matches!(fit_into_response(&size_budget, kept), Err(ApiError::TooLarge { .. })));
        let missing = Ok(kv::Outcome::ConditionFailed { current: None });
        assert_eq!(fit_into_response(&size_budget, missing.clone()), missing);
    }

    #[tokio::test(start_paused = true)]
    async fn a_deletion_finds_out_how_much_there_is_though_the_rate_is_used_up() {
        let key = |number: usize| Bytes::from(format!("{number:04}"));
        let entries = (0..2 * FEW_KEYS).map(|number| (key(number), Bytes::new())).collect();
        let elsewhere = Elsewhere { entries, admits: Some(0), ..Elsewhere::default() };
        let gateway = gateway_beside(Arc::new(elsewhere), 1);
        let all = Interval::default();
        let range_span = gateway.shared.topology.ranges_at("default", None).unwrap()[0];
        assert!(!gateway.services.kv.has_few_keys(&call(), "default", range_span, &all).await);
    }

    #[tokio::test(start_paused = true)]
    async fn results_of_concurrent_writes_are_dropped_if_the_pool_is_nearly_full() {
        let entry = Some(kv::Entry { value: vec![0; 400_000].into(), ..<_>::default() });
        let failed = kv::Outcome::ConditionFailed { current: entry.clone() };
        let applied = kv::Outcome::Applied(kv::Mutation { previous: entry, ..<_>::default() });
        for (outcome, has_changed) in [(failed, false), (applied, true)] {
            let busy = Busy { outcome: Some(outcome), ..Busy::default() };
            let (gateway, call) = (gateway_beside(Arc::new(busy), 1), call());
            let write = |_| {
                let put = Put { key: "k".into(), return_previous: true, ..Put::default() };
                let keyspace = "default".to_owned();
                let write = Write { keyspace, operation: put.into(), session: None };
                with_response(gateway.write(&call, write))
            };
            let responses = join_all((0..3).map(write)).await;
            let mut errors = responses.iter().filter_map(|(response, _)| response.as_ref().err());
            assert_eq!(errors.clone().count(), 2);
            assert!(errors.all(|error| error.is_unknown() == has_changed));
        }
    }
}
