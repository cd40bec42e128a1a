//! Sends the reads of a scan to its ranges (shards), with one query for each node.
//!
//! The reads for one node form a *list*, which that node [serves together](crate::local). A read
//! that fails in its list is repeated *alone*, with the retries of any other read, unless its
//! deadline has passed or the node is overloaded. So a list needs no retries of its own after a
//! split or an election.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_model::limits::SCAN_PAGE_BYTES_MAX;
use holdfast_model::{NodeId, RangeId};
use holdfast_replica::Replica;
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::forward_request::Work;
use holdfast_wire::peer::v1::{ForwardRangeScan, ForwardResponse, ForwardScans};

use super::failures::Attempt;
use super::messages::{read_from, read_message, read_response_message, served};
use super::{Destination, Router, fan_out};
use crate::auth::Identity;
use crate::limits::at_most;
use crate::local::LocalScan;
use crate::query::{Query, ReadResponse, ReadSpec};
use crate::topology::{Locator, RangeSpan, Target};
use crate::types::{ApiError, CallContext, ReadLevel};

/// The first cluster version in which nodes accept a list.
const SCAN_LISTS_VERSION: u32 = 7;
/// Maximum number of reads in a list, which a reactor checks without yielding.
const LIST_READS_MAX: usize = 256;

/// The read of a scan in one range.
pub(crate) struct RangeScan {
    pub range_span: RangeSpan,
    pub spec: ReadSpec,
    /// A [`Query::Scan`].
    pub query: Query,
}

/// The result of a [`RangeScan`], and the time at which it arrived.
pub(crate) type TimedResponse = (Result<ReadResponse, ApiError>, Duration);

/// The reads for one node.
#[derive(Default)]
struct List {
    /// The position of each read among all, and its range.
    reads: Vec<(usize, Target)>,
    /// The replica of each read, if the node is this one.
    replicas: Vec<Replica>,
    /// The greatest possible size of the response from another node.
    bytes: u64,
}

impl Router {
    /// Returns the results of `scans` in order, each with the time that `now` gave at its arrival.
    pub(crate) async fn scan_ranges(
        &self,
        call: &CallContext,
        keyspace: &str,
        scans: &[RangeScan],
        now: &(dyn Fn() -> Duration + Sync),
    ) -> Vec<TimedResponse> {
        let read_alone = |index: usize| async move {
            let RangeScan { range_span, spec, query } = &scans[index];
            let locator = Locator::RangeSpan { keyspace, range_span: *range_span };
            (index, (self.read_for_scan(call, locator, spec, query).await, now()))
        };
        let read_together = |(node, list): (NodeId, List)| async move {
            let List { reads, replicas, .. } = list;
            let mut responses =
                self.read_list(call, node, scans, &reads, replicas).await.into_iter();
            let (at, mut results, mut failed) =
                (now(), Vec::with_capacity(reads.len()), Vec::new());
            for (index, target) in reads {
                match responses.next() {
                    Some(Ok(response)) => {
                        self.record_epoch(&target, response.header.epoch);
                        results.push((index, (Ok(response), at)));
                    }
                    Some(Err(error)) if error.is_late() || error.retry_after().is_some() => {
                        results.push((index, (Err(error), at)));
                    }
                    _ => failed.push(read_alone(index)),
                }
            }
            results.extend(fan_out(failed).await);
            results
        };
        let (lists, alone) = self.form_lists(call, keyspace, scans);
        let (listed, mut results): (Vec<Vec<_>>, _) = futures_util::join!(
            fan_out(lists.into_iter().map(read_together).collect()),
            fan_out(alone.into_iter().map(read_alone).collect()),
        );
        for list in listed {
            if results.is_empty() { results = list } else { results.extend(list) }
        }
        results.sort_unstable_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, response)| response).collect()
    }

    /// Divides `scans` into lists of at least two, and the positions of those to read alone.
    fn form_lists(
        &self,
        call: &CallContext,
        keyspace: &str,
        scans: &[RangeScan],
    ) -> (Vec<(NodeId, List)>, Vec<usize>) {
        let (mut open, mut lists, mut alone) = (BTreeMap::new(), Vec::new(), Vec::new());
        for (index, scan) in scans.iter().enumerate() {
            let routed = (scans.len() > 1).then(|| self.route_listed(call, keyspace, scan));
            let Some((target, destination)) = routed.flatten() else {
                alone.push(index);
                continue;
            };
            let (node, replica, bytes) = match destination {
                Destination::Local(replica) => (self.topology.local.node(), Some(replica), 0),
                Destination::Remote(node) => (node, None, response_bytes_max(&scan.query)),
            };
            let list: &mut List = open.entry(node).or_default();
            let is_too_large = list.bytes.saturating_add(bytes) > SCAN_PAGE_BYTES_MAX as u64;
            if is_too_large || list.reads.len() == LIST_READS_MAX {
                lists.push((node, std::mem::take(list)));
            }
            list.reads.push((index, target));
            list.replicas.extend(replica);
            list.bytes += bytes;
        }
        lists.extend(open);
        let short = lists.extract_if(.., |(_, list)| list.reads.len() < 2);
        alone.extend(short.flat_map(|(_, list)| list.reads).map(|(index, _)| index));
        (lists, alone)
    }

    /// Returns the range and the node of a read, if it can be in a list.
    fn route_listed(
        &self,
        call: &CallContext,
        keyspace: &str,
        scan: &RangeScan,
    ) -> Option<(Target, Destination)> {
        let locator = Locator::RangeSpan { keyspace, range_span: scan.range_span };
        let target = self.topology.resolve(locator).ok()?;
        let at_leader = scan.spec.level == ReadLevel::Lease;
        let destination = self.route_read(call, &target, None, at_leader).ok()?;
        let is_accepted = matches!(destination, Destination::Local(_))
            || self.topology.local.common_version() >= SCAN_LISTS_VERSION;
        let is_free =
            scan.spec.is_charged || self.rates().budget(target.range, &call.identity).is_none();
        (is_accepted && is_free).then_some((target, destination))
    }

    /// Returns the results of a list in order; none if `node` has not served it.
    async fn read_list(
        &self,
        call: &CallContext,
        node: NodeId,
        scans: &[RangeScan],
        reads: &[(usize, Target)],
        replicas: Vec<Replica>,
    ) -> Vec<Result<ReadResponse, ApiError>> {
        let reads = reads.iter().map(|(index, Target { range, expected_epoch, .. })| {
            (*range, scans[*index].spec.at_range(*range, *expected_epoch), &scans[*index].query)
        });
        if !replicas.is_empty() {
            let local = |((_, spec, query), replica)| LocalScan { replica, spec, query };
            let local: Vec<_> = reads.zip(replicas).map(local).collect();
            return self.executor.scan_all(&call.identity, &local, call.deadline).await;
        }
        let listed = reads.clone().map(|(range, spec, query)| ForwardRangeScan {
            range_id: range.0,
            read: Some(read_message(&spec, query)),
        });
        let scans: Vec<_> = listed.collect();
        let first = RangeId(scans.first().map_or(0, |scan| scan.range_id));
        let attempts: Vec<_> = reads.clone().map(|read| self.failures.attempt(read.0)).collect();
        let response = self.send(call, first, node, Work::Scans(ForwardScans { scans })).await;
        let responses = response.unwrap_or_default().scans.into_iter().zip(attempts);
        let decode = |((_, _, query), (response, attempt)): (_, (_, Attempt<'_>))| {
            let served = served(response, query);
            attempt.finish(served.is_ok());
            served.inspect(|served| self.record_seen_revision(&served.header))
        };
        reads.zip(responses).map(decode).collect()
    }

    /// Serves a list that another node has sent.
    pub(super) async fn serve_scans(
        &self,
        who: &Identity,
        ForwardScans { scans }: ForwardScans,
        deadline: Deadline,
    ) -> Result<ForwardResponse, ApiError> {
        at_most("number of ranges to scan", LIST_READS_MAX, scans.len())?;
        let mut reads = Vec::with_capacity(scans.len());
        for ForwardRangeScan { range_id, read } in scans {
            let (spec, query @ Query::Scan(_)) = read_from(read.unwrap_or_default())? else {
                return Err(ApiError::Malformed("a list of scans has another query".into()));
            };
            reads.push((self.topology.require_local_voter(RangeId(range_id)), spec, query));
        }
        let hosted = reads.iter().filter_map(|(replica, spec, query)| {
            let (replica, spec) = (replica.as_ref().ok()?.clone(), Cow::Borrowed(spec));
            Some(LocalScan { replica, spec, query })
        });
        let hosted: Vec<_> = hosted.collect();
        let mut served = self.executor.scan_all(who, &hosted, deadline).await.into_iter();
        let respond = |(replica, ..): (Result<Replica, ApiError>, _, _)| {
            let result = replica.and_then(|_| served.next().expect("every replica has a result"));
            let failed =
                |error: ApiError| ForwardResponse { error: Some(error.info()), ..<_>::default() };
            result.map_or_else(failed, read_response_message)
        };
        Ok(ForwardResponse { scans: reads.into_iter().map(respond).collect(), ..<_>::default() })
    }
}

/// Returns the greatest possible size of the entries that `query` reads, or the size of a full list
/// if it may read a long value.
fn response_bytes_max(query: &Query) -> u64 {
    match query {
        Query::Scan(scan) if scan.spares_long => scan.bytes_max,
        _ => SCAN_PAGE_BYTES_MAX as u64,
    }
}
