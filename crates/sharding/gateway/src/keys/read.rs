//! Serves `get`, `batch_get` and the history of a key.
//!
//! A result that does not fit into its keyspace's share of the memory is dropped, and the request
//! waits and reads again ([`ReadGate`]).
//!
//! A key hashes to a *position*, which determines its range (shard). A `Locator` states which
//! positions a read addresses, a `ReadSpec` has its options, and the router takes it to a replica.
//!
//! `is_system` marks the cluster's own requests. `check_access` checks that the keyspace exists and
//! that the caller may use it. A read with `passed_rate_limit` has already passed the keyspace's
//! rate limit.

use futures_util::future::join_all;
use holdfast_kv as kv;
use holdfast_model::limits::VERSIONS_LISTED_MAX;
use holdfast_model::{Revision, position};

use super::KvService;
use crate::auth::{Keys, Verb};
use crate::limits::at_most;
use crate::memory::{ReadGate, ResponseBudget};
use crate::query::{
    Query, QueryResult, ReadResponse, ReadSpec, VersionsQuery, explain_unsupported_query,
    query_limit,
};
use crate::topology::Locator;
use crate::types::{
    ApiError, ApiResponse, BatchGet, CallContext, Get, GetResult, Header, History, HistoryPoint,
    ItemFound, ReadLevel,
};
use crate::validation::check_options;

impl KvService {
    /// Serves [`crate::api::Gateway::get`].
    pub(crate) async fn get(
        &self,
        call: &CallContext,
        request: Get,
    ) -> Result<ApiResponse<GetResult>, ApiError> {
        self.admission.check_access(call, &request.keyspace).await?;
        self.validator.limits.key(&request.key)?;
        check_options(&request.read)?;
        self.authorizer.allow(call, Verb::Read, &request.keyspace, Keys::One(&request.key))?;
        let position = position(&request.key);
        let locator = Locator::Position { keyspace: &request.keyspace, position };
        let mut spec =
            self.topology.read_spec(locator, &request.read, at_revision(request.revision));
        let query = Query::Get(request.key);
        // A follower read may be stale. In an etcd keyspace, as on an etcd member, it must still
        // return nothing older than this node has returned before.
        let is_monotonic =
            spec.level == ReadLevel::Follower && self.topology.is_etcd(&request.keyspace);
        let mut gate = ReadGate::new(&call.identity, call.deadline);
        loop {
            let served = if is_monotonic {
                // Boxed, because every get moves this future several times.
                Box::pin(self.router.read_monotonic(call, locator, &spec, &query)).await?
            } else {
                self.router.read(call, locator, &spec, &query).await?
            };
            let (header, now_ms) = (served.header, served.now_ms);
            let staleness = served.staleness;
            let entry = match served.reply {
                QueryResult::Get(entry) => entry,
                QueryResult::GetMany(entries) => entries.into_iter().next().flatten(),
                other => return Err(ApiError::unexpected("get", &other)),
            };
            let bytes = entry.as_ref().map_or(0, kv::Entry::weight);
            if gate.admits(bytes) {
                return Ok(ApiResponse { header, value: GetResult { entry, now_ms, staleness } });
            }
            drop(entry);
            gate.wait(bytes).await?;
            // The second read must not be rejected by the keyspace's rate limit.
            spec.passed_rate_limit = true;
        }
    }

    /// Serves [`crate::api::Gateway::batch_get`].
    pub(crate) async fn batch_get(
        &self,
        call: &CallContext,
        mut request: BatchGet,
    ) -> Result<ApiResponse<Vec<ItemFound>>, ApiError> {
        self.admission.check_access(call, &request.keyspace).await?;
        let keyspace = &request.keyspace;
        let keys = &request.keys;
        at_most(
            "number of keys in the batch",
            self.validator.limits.batch_operations_max,
            keys.len(),
        )?;
        if keys.is_empty() {
            return Err(ApiError::Invalid("batch must contain at least one key".into()));
        }
        check_options(&request.read)?;
        let mut positions = Vec::with_capacity(keys.len());
        for key in keys {
            self.validator.limits.key(key)?;
            self.authorizer.allow(call, Verb::Read, keyspace, Keys::One(key))?;
            positions.push(position(key));
        }
        self.topology.require_keyspace(keyspace)?;
        let mut gate = ReadGate::new(&call.identity, call.deadline);
        loop {
            let size_budget = gate.batch_budget();
            let value = self.read_ranges(call, &request, &positions, &size_budget).await;
            let (refused, used) = (size_budget.refused(), size_budget.used());
            if refused.is_none() && gate.admits(used) {
                return Ok(ApiResponse { header: self.topology.plain_header(), value });
            }
            drop(value);
            gate.wait(refused.unwrap_or(used)).await?;
            request.read.passed_rate_limit = true;
        }
    }

    /// Reads the keys of a batch, which are at `positions`, from all their ranges at the same time.
    async fn read_ranges(
        &self,
        call: &CallContext,
        request: &BatchGet,
        positions: &[u64],
        size_budget: &ResponseBudget,
    ) -> Vec<ItemFound> {
        let BatchGet { keyspace, keys, read } = request;
        let level = self.topology.level_of(Locator::Position { keyspace, position: 0 }, read);
        let one = |members: Vec<usize>| {
            let points = || members.iter().map(|index| positions[*index]);
            let (low, high) = (points().min().unwrap_or(0), points().max().unwrap_or(0));
            // One range must own `low..=high`. It checks each key itself, so a split since the
            // lookup need not fail the read (`checks_epoch: false`).
            let locator = Locator::PositionInterval { keyspace, low, high, checks_epoch: false };
            let spec = self.topology.read_spec_at_level(locator, read, level, None);
            // Such a read waits only for the transactions that have locked its keys when it begins.
            let is_multi_range = members.len() < keys.len();
            let spec = ReadSpec { size_budget: size_budget.clone(), is_multi_range, ..spec };
            let query = Query::GetMany(members.iter().map(|index| keys[*index].clone()).collect());
            async move {
                let result = self.router.read(call, locator, &spec, &query).await;
                // Whether a split has left these keys in different ranges.
                let is_divided = result.as_ref().is_err_and(ApiError::is_split)
                    && self.topology.resolve(locator).is_err_and(|error| error.is_split());
                (members, result, is_divided)
            }
        };
        let mut results: Vec<_> = (0..keys.len()).map(|_| None).collect();
        let mut open: Vec<usize> = (0..keys.len()).collect();
        // Only groups that a split has divided are read again, so each round has narrower groups.
        while !open.is_empty() {
            let groups = self.topology.group(keyspace, positions, &std::mem::take(&mut open));
            for (members, result, is_divided) in join_all(groups.into_values().map(one)).await {
                if is_divided {
                    open.extend(members);
                    continue;
                }
                for (slot, found) in members.iter().zip(results_by_key(result, members.len())) {
                    results[*slot] = Some(found);
                }
            }
        }
        let lost = || Err(ApiError::Internal("a key in the batch has no result".into()));
        results.into_iter().map(|result| result.unwrap_or_else(lost)).collect()
    }

    /// Serves [`crate::api::Kv::history`].
    pub(crate) async fn history(
        &self,
        call: &CallContext,
        request: History,
    ) -> Result<ApiResponse<kv::Versions>, ApiError> {
        self.admission.check_access(call, &request.keyspace).await?;
        let History { keyspace, key, limit, read } = request;
        self.validator.limits.key(&key)?;
        at_most("number of versions to list", VERSIONS_LISTED_MAX, limit)?;
        check_options(&read)?;
        self.authorizer.allow(call, Verb::Read, &keyspace, Keys::One(&key))?;
        let locator = Locator::Position { keyspace: &keyspace, position: position(&key) };
        let mut spec = self.topology.read_spec(locator, &read, None);
        let query = Query::Versions(VersionsQuery { key, limit: query_limit(limit) });
        let mut gate = ReadGate::new(&call.identity, call.deadline);
        loop {
            let served = self.router.read(call, locator, &spec, &query).await;
            let served = served.map_err(|error| {
                explain_unsupported_query("reading the history of a key", error)
            })?;
            let value = match served.reply {
                QueryResult::Versions(value) => value,
                other => return Err(ApiError::unexpected("history", &other)),
            };
            let bytes = kv::Event::weight_of(&value.events);
            if gate.admits(bytes) {
                // The clock of a read point stands still while nothing is written.
                let clock_ms = served.now_ms.max(served.header.clock_ms);
                return Ok(ApiResponse { header: Header { clock_ms, ..served.header }, value });
            }
            drop(value);
            gate.wait(bytes).await?;
            spec.passed_rate_limit = true;
        }
    }
}

/// A point that names only a revision; `None` for revision 0.
fn at_revision(revision: Revision) -> Option<HistoryPoint> {
    (revision.0 != 0).then_some(HistoryPoint { revision, clock_ms: 0 })
}

/// Splits the response of a range into one result per key.
fn results_by_key(result: Result<ReadResponse, ApiError>, count: usize) -> Vec<ItemFound> {
    let served = match result {
        Ok(served) => served,
        Err(error) => return vec![Err(error); count],
    };
    let (now_ms, staleness) = (served.now_ms, served.staleness);
    match served.reply {
        QueryResult::GetMany(entries) if entries.len() == count => {
            let found = |entry| Ok(GetResult { entry, now_ms, staleness });
            entries.into_iter().map(found).collect()
        }
        other => vec![Err(ApiError::unexpected("batch", &other)); count],
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::future::{join, join_all};
    use holdfast_runtime::timeout;

    use super::*;
    use crate::gateway::Gateway;
    use crate::testing::{Elsewhere, call, gateway_beside, with_response};

    /// A time that is short for a call.
    const SOON: Duration = Duration::from_millis(200);

    /// Returns a gateway with room for one large answer, beside a node with these values.
    fn gateway(values: &[(&'static str, usize)]) -> Gateway {
        let entries = values.iter().map(|(key, bytes)| {
            let value = Bytes::from(vec![0; *bytes]);
            (Bytes::from(*key), value)
        });
        let entries = entries.collect();
        gateway_beside(Arc::new(Elsewhere { entries, ..Elsewhere::default() }), 4)
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_value_waits_until_another_one_was_sent_and_a_short_one_does_not() {
        let gateway = gateway(&[("long", 2 << 20), ("short", 1_000)]);
        let (call, of) = (call(), |key: &'static str| Get { key: key.into(), ..Get::default() });
        let first = with_response(gateway.get(&call, of("long"))).await;
        let mut second = with_response(gateway.get(&call, of("long")));
        assert!(timeout(SOON, &mut second).await.is_err());
        assert!(with_response(gateway.get(&call, of("short"))).await.0.is_ok());
        drop(first);
        assert!(second.await.0.unwrap().value.entry.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_of_a_range_on_other_nodes_is_the_one_that_they_tell() {
        const HOURS_AGO_MS: u64 = 60_000;
        let elsewhere = Elsewhere { now_ms: HOURS_AGO_MS, ..Elsewhere::default() };
        let gateway = gateway_beside(Arc::new(elsewhere), 1);
        let found = gateway.get(&call(), Get { key: "k".into(), ..Get::default() }).await.unwrap();
        let time_ms = gateway.range_time_ms(&found.header, found.value.now_ms);
        assert_eq!(time_ms, HOURS_AGO_MS);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_batch_waits_for_others_and_holds_nothing_meanwhile() {
        let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let gateway = gateway(&names.map(|name| (name, 1 << 19)));
        let keys: Vec<Bytes> = names.map(Bytes::from).into();
        let call = call();
        let batch = || BatchGet { keys: keys.clone(), ..<_>::default() };
        let read = || with_response(gateway.batch_get(&call, batch()));
        let first = read().await;
        let mut second = read();
        assert!(timeout(SOON, &mut second).await.is_err());
        drop(first);
        let second = second.await.0.unwrap().value;
        assert!(second.iter().all(|item| item.as_ref().is_ok_and(|found| found.entry.is_some())));
        drop(second);
        let whole =
            async || read().await.0.is_ok_and(|answer| answer.value.iter().all(Result::is_ok));
        assert_eq!(join(whole(), whole()).await, (true, true));
    }

    #[tokio::test(start_paused = true)]
    async fn small_batches_that_were_refused_run_concurrently() {
        let entries = [("long", 2 << 20), ("short", 5_000)];
        let entries = entries.map(|(key, bytes)| (key.into(), vec![0; bytes].into())).into();
        let elsewhere = Elsewhere { entries, delay: SOON / 4, ..Elsewhere::default() };
        let (gateway, call) = (gateway_beside(Arc::new(elsewhere), 1), call());
        let batch = |key: &'static str| BatchGet { keys: vec![key.into()], ..<_>::default() };
        let read = |key| with_response(gateway.batch_get(&call, batch(key)));
        let long = read("long").await;
        let mut short = Box::pin(join_all(["short"; 10].map(read)));
        assert!(timeout(SOON, &mut short).await.is_err());
        drop(long);
        let short = timeout(SOON, short).await.unwrap();
        assert!(short.into_iter().all(|(response, _)| response.unwrap().value[0].is_ok()));
    }
}
