//! `holdfast check`: compares the replicas of ranges (shards), one range after another.
//!
//! The leader of each range runs the comparison and streams its progress. This module finds the
//! leaders, retries, and prints the differences. An *obstacle* is the reason why not all replicas
//! of a range could be compared.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_admin as admin;
use holdfast_model::{ClusterMap, KeyspaceId, NodeId, RangeDescriptor, RangeId, SYSTEM_KEYSPACE};
use holdfast_wire::v1;
use holdfast_wire::v1::cluster_client::ClusterClient;
use holdfast_wire::v1::record_difference::{Change, Kind};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tonic::Status;
use tonic::transport::Channel;

use crate::args::{Cli, Output};
use crate::cluster::{STATUS_LIMIT, failed, keyspace_of, name_of};
use crate::data::bytes_json;
use crate::exit::{Exit, refused};
use crate::output;

/// Attempts to find the leader of a range, which may change meanwhile.
const ATTEMPTS_MAX: usize = 20;
/// Maximum number of rounds. Each round checks the ranges that splits have created during the
/// previous one, and a range can be halved at most 32 times.
const ROUNDS_MAX: usize = 34;
/// Pause before the next attempt.
const PAUSE: Duration = Duration::from_millis(500);

/// The number of ranges with each result.
#[derive(Debug, Default, PartialEq, Eq)]
struct Summary {
    equal: usize,
    /// Ranges whose replicas differ, whether or not all of them were compared.
    different: usize,
    unchecked: usize,
    /// Of those that are equal: ranges with one replica.
    single: usize,
}

impl Summary {
    fn add(&mut self, result: &v1::CheckResult) {
        if !result.differences.is_empty() {
            self.different += 1;
        } else if !result.obstacle.is_empty() {
            self.unchecked += 1;
        } else {
            self.equal += 1;
            self.single += usize::from(result.replicas < 2);
        }
    }

    fn is_good(&self) -> bool {
        self.different + self.unchecked == 0
    }

    fn sentence(&self) -> String {
        let ranges = match self.equal + self.different + self.unchecked {
            1 => "1 range".to_owned(),
            ranges => format!("{ranges} ranges"),
        };
        let mut text = format!("{ranges}: {} equal", self.equal);
        if self.single > 0 {
            text += &format!(" ({} with one replica)", self.single);
        }
        if self.different > 0 {
            text += &format!(", {} different", self.different);
        }
        if self.unchecked > 0 {
            text += &format!(", {} not checked", self.unchecked);
        }
        text
    }
}

/// Compares the replicas of all ranges, or of those of a keyspace, or of one range. The first two
/// include the ranges that splits create meanwhile.
///
/// # Errors
/// The keyspace or range does not exist, or the caller lacks the permission.
pub async fn run(cli: &Cli, range: Option<u64>) -> Result<Exit> {
    let mut map = RecentMap::fetch(cli).await?;
    let keyspace = cli.is_keyspace_given.then_some(cli.keyspace.as_str());
    let mut pending: Vec<RangeDescriptor> =
        chosen(&map.map, keyspace, range)?.into_iter().cloned().collect();
    let names: BTreeMap<KeyspaceId, String> =
        pending.iter().map(|range| (range.keyspace, name_of(&map.map, range))).collect();
    let bar = bar(pending.len());
    let mut summary = Summary::default();
    let mut documents = Vec::new();
    let mut leaders = Leaders::default();
    let mut done = BTreeSet::new();
    for _ in 0..ROUNDS_MAX {
        for range in &pending {
            bar.set_message(format!("range {}", range.id.0));
            let result = check(cli, &mut map, &mut leaders, range.id, &bar).await?;
            // The range was to be created by a split that has been cancelled.
            if is_cancelled_child(&map.map, range) {
                bar.inc(1);
                continue;
            }
            summary.add(&result);
            let name = names.get(&range.keyspace).map_or("", String::as_str);
            if cli.output == Output::Json {
                documents.push(document(range.id, name, &result));
            } else {
                let lines = lines(range.id, name, &result);
                bar.suspend(|| lines.iter().try_for_each(|line| output::line(line)))?;
            }
            done.insert(range.id);
            bar.inc(1);
        }
        if range.is_some() || pending.is_empty() {
            break;
        }
        map = RecentMap::fetch(cli).await?;
        pending = split_off(&map.map, &done, |keyspace| names.contains_key(&keyspace));
        bar.inc_length(pending.len() as u64);
    }
    bar.finish_and_clear();
    match cli.output {
        Output::Json => output::line(&json!(documents).to_string())?,
        _ => output::line(&summary.sentence())?,
    }
    Ok(if summary.is_good() { Exit::Done } else { Exit::Failed })
}

fn bar(ranges: usize) -> ProgressBar {
    let bar =
        if output::decorated() { ProgressBar::new(ranges as u64) } else { ProgressBar::hidden() };
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} {msg}");
    bar.set_style(style.expect("the template is constant"));
    bar
}

/// Returns the ranges that are asked for.
fn chosen<'a>(
    map: &'a ClusterMap,
    keyspace: Option<&str>,
    range: Option<u64>,
) -> Result<Vec<&'a RangeDescriptor>> {
    let id = match keyspace {
        // The map does not list it among the keyspaces.
        Some(SYSTEM_KEYSPACE) => Some(KeyspaceId(0)),
        Some(name) => Some(keyspace_of(map, name)?.id),
        None => None,
    };
    let is_chosen = |found: &&RangeDescriptor| {
        id.is_none_or(|id| found.keyspace == id) && range.is_none_or(|range| found.id.0 == range)
    };
    let ranges: Vec<_> = map.ranges.values().filter(is_chosen).collect();
    match (range, ranges.is_empty()) {
        (Some(range), true) => Err(refused(format!("range {range} does not exist"))),
        _ => Ok(ranges),
    }
}

/// Returns the ranges of the chosen keyspaces that are not `done`. A range that has split was
/// compared without its upper half, even if that half is not published yet.
fn split_off(
    map: &ClusterMap,
    done: &BTreeSet<RangeId>,
    is_chosen: impl Fn(KeyspaceId) -> bool,
) -> Vec<RangeDescriptor> {
    let ranges = map.ranges.values().filter(|range| is_chosen(range.keyspace));
    let ranges = ranges.flat_map(|range| [Some(range), range.child.as_deref()]).flatten();
    ranges.filter(|range| !done.contains(&range.id)).cloned().collect()
}

/// Whether `range` was the planned child of a split that has been cancelled.
fn is_cancelled_child(map: &ClusterMap, range: &RangeDescriptor) -> bool {
    map.keyspace_with_id(range.keyspace).is_some() && map.keyspace_of_range(range.id).is_none()
}

/// A cluster map that is reused for several ranges, because it is large if there are thousands.
struct RecentMap {
    map: ClusterMap,
    fetched_at: Instant,
}

impl RecentMap {
    async fn fetch(cli: &Cli) -> Result<Self> {
        let map = admin::map(&cli.endpoints, cli.timeout()).await?;
        Ok(Self { map, fetched_at: Instant::now() })
    }
}

/// Requests the leader of a range to compare its replicas, and retries temporary failures.
async fn check(
    cli: &Cli,
    recent: &mut RecentMap,
    leaders: &mut Leaders,
    range: RangeId,
    bar: &ProgressBar,
) -> Result<v1::CheckResult> {
    let mut obstacle = String::new();
    for attempt in 0..ATTEMPTS_MAX {
        if attempt > 0 {
            tokio::time::sleep(PAUSE).await;
        }
        if recent.fetched_at.elapsed() >= PAUSE {
            *recent = RecentMap::fetch(cli).await?;
        }
        let map = &recent.map;
        let known = map.ranges.get(&range);
        let Some(node) = known.and_then(|range| map.nodes.get(&range.leader?)) else {
            obstacle = match map.parent_of(range) {
                Some(parent) => format!("the split of range {} has not finished", parent.id.0),
                None if known.is_none() => {
                    obstacle = "it no longer exists".to_owned();
                    break;
                }
                None => "it has no known leader".to_owned(),
            };
            continue;
        };
        let (id, epoch) = (node.id, known.map(|range| range.epoch));
        let may_split = map.keyspace_of_range(range).is_some_and(|of| of.splits.may_split());
        match leaders.request_check(cli, admin::Member::of(map, node), range, bar).await {
            Ok(result)
                if may_split && !result.obstacle.is_empty() && result.differences.is_empty() =>
            {
                // A split interrupts the comparison.
                *recent = RecentMap::fetch(cli).await?;
                let now = recent.map.ranges.get(&range);
                if now.is_none_or(|now| Some(now.epoch) == epoch && now.child.is_none()) {
                    return Ok(result);
                }
                obstacle = result.obstacle;
            }
            Ok(result) => return Ok(result),
            Err(CheckError::Final(error)) => return Err(error),
            Err(CheckError::Retryable(why)) => obstacle = why,
        }
        if leaders.is_unreachable(id) {
            break;
        }
    }
    Ok(v1::CheckResult { obstacle, ..v1::CheckResult::default() })
}

/// The result of the last attempt to connect to each leader.
#[derive(Default)]
struct Leaders(BTreeMap<NodeId, Contact>);

enum Contact {
    Connected(ClusterClient<Channel>),
    /// It may have stopped, and another node then takes over.
    Failed,
    /// It keeps failing although the node is running, for this reason. Waiting does not help.
    Unreachable(String),
}

impl Leaders {
    fn is_unreachable(&self, node: NodeId) -> bool {
        matches!(self.0.get(&node), Some(Contact::Unreachable(_)))
    }

    async fn request_check(
        &mut self,
        cli: &Cli,
        leader: admin::Member<'_>,
        range: RangeId,
        bar: &ProgressBar,
    ) -> Result<v1::CheckResult, CheckError> {
        let mut client = self.connect(cli, leader).await.map_err(CheckError::Retryable)?;
        let mut response = request_check(&mut client, leader, range, bar).await;
        for _ in 1..leader.tries() {
            // A load balancer has sent the request to another node.
            if !response.as_ref().is_err_and(|status| names_as_leader(status, leader.id)) {
                break;
            }
            response = request_check(&mut client, leader, range, bar).await;
        }
        let result = response?;
        self.0.insert(leader.id, Contact::Connected(client));
        Ok(result)
    }

    /// Returns a connection to `leader`, which the caller puts back if it works.
    async fn connect(
        &mut self,
        cli: &Cli,
        leader: admin::Member<'_>,
    ) -> Result<ClusterClient<Channel>, String> {
        let limit = cli.given_timeout.unwrap_or(STATUS_LIMIT);
        let why = match self.0.remove(&leader.id) {
            Some(Contact::Connected(client)) => return Ok(client),
            Some(Contact::Unreachable(why)) => why,
            before => {
                let why = match leader.connect(limit).await {
                    Ok(client) => return Ok(client),
                    Err(error) => error.to_string(),
                };
                if before.is_none() || !is_running(cli, leader.id, limit).await {
                    self.0.insert(leader.id, Contact::Failed);
                    return Err(why);
                }
                why
            }
        };
        self.0.insert(leader.id, Contact::Unreachable(why.clone()));
        Err(why)
    }
}

/// Whether a node behind the endpoints is connected to `node`.
async fn is_running(cli: &Cli, node: NodeId, limit: Duration) -> bool {
    let status = admin::first_of(&cli.endpoints, |address| admin::status(address, limit)).await;
    status.is_ok_and(|status| status.connected_node_ids.contains(&node.0))
}

/// Whether a node has rejected a request with a hint that `leader` leads the range.
fn names_as_leader(status: &Status, leader: NodeId) -> bool {
    holdfast_wire::error_info(status).is_some_and(|info| {
        info.code() == v1::ErrorCode::NotLeader && info.leader_node_id == leader.0
    })
}

/// The reason why a node has not compared a range.
enum CheckError {
    Final(anyhow::Error),
    /// Another node leads the range by now, or this one may be able to soon.
    Retryable(String),
}

impl From<Status> for CheckError {
    fn from(status: Status) -> Self {
        match holdfast_wire::error_info(&status) {
            Some(info) if !info.retryable => Self::Final(failed(&status)),
            None if status.code() == tonic::Code::Unimplemented => Self::Final(refused(
                "the node runs an older version that does not support `holdfast check`",
            )),
            _ => Self::Retryable(status.message().to_owned()),
        }
    }
}

async fn request_check(
    client: &mut ClusterClient<Channel>,
    leader: admin::Member<'_>,
    range: RangeId,
    bar: &ProgressBar,
) -> Result<v1::CheckResult, Status> {
    // There is no time limit: a large range takes as long as the nodes' byte rate allows.
    let request = admin::with_token(v1::CheckRequest { range_id: range.0 });
    let mut responses = client.check(leader.to(request)).await?.into_inner();
    while let Some(response) = responses.message().await? {
        if let Some(result) = response.result {
            return Ok(result);
        }
        let read = response.read_bytes >> 20;
        let total = response.total_bytes >> 20;
        bar.set_message(format!("range {}: {read} of {total} MiB", range.0));
    }
    Err(Status::unavailable(format!(
        "{} closed the response stream before the check finished",
        leader.address
    )))
}

/// Returns the lines for people about a range: none if all of its replicas are equal.
fn lines(range: RangeId, keyspace: &str, result: &v1::CheckResult) -> Vec<String> {
    let place = format!("range {} ({keyspace})", range.0);
    let mut lines = Vec::new();
    for difference in &result.differences {
        let v1::Difference { replica_id, node_id, parts, reference_node_id, .. } = difference;
        let parts =
            if parts.is_empty() { String::new() } else { format!(" in {}", parts.join(", ")) };
        let consequence = &result.consequence;
        lines.push(format!(
            "{place}: replica {replica_id} on node {node_id} differs{parts}; {consequence}"
        ));
        if !difference.records.is_empty() {
            lines.push(format!("  compared with node {reference_node_id}:"));
            lines.extend(difference.records.iter().map(record_line));
        }
        if !difference.records_complete {
            let obstacle = records_obstacle(difference);
            lines.push(format!("  the list of records is incomplete: {obstacle}"));
        }
    }
    if !result.obstacle.is_empty() {
        lines.push(format!("{place}: not all replicas could be compared: {}", result.obstacle));
    }
    lines
}

fn record_line(record: &v1::RecordDifference) -> String {
    let mut line = format!("    {:<7} {}", change(record), kind(record));
    if !record.index_entry.is_empty() {
        line += &format!(" [{}]", record.index_entry);
    }
    if !record.name.is_empty() {
        line += &format!(": {}", output::escaped(&record.name));
    }
    line
}

fn kind(record: &v1::RecordDifference) -> &'static str {
    match record.kind() {
        Kind::Key => "key",
        Kind::Lock => "lock",
        Kind::Lease => "lease",
        Kind::Session => "session",
        Kind::Settings => "settings",
        Kind::Unspecified => "record",
    }
}

fn change(record: &v1::RecordDifference) -> &'static str {
    match record.change() {
        Change::Missing => "missing",
        Change::Extra => "extra",
        Change::Changed | Change::Unspecified => "changed",
    }
}

/// Returns the reason why the list of records is incomplete; empty if it is complete.
fn records_obstacle(difference: &v1::Difference) -> &str {
    match difference.records_obstacle.as_str() {
        "" if !difference.records_complete => {
            "the leader runs a version that cannot list records; finish the upgrade"
        }
        obstacle => obstacle,
    }
}

fn record_document(record: &v1::RecordDifference) -> serde_json::Value {
    let mut object = serde_json::Map::new();
    bytes_json(&mut object, "name", &record.name);
    object.insert("kind".into(), json!(kind(record)));
    object.insert("change".into(), json!(change(record)));
    object.insert("index_entry".into(), json!(record.index_entry));
    object.into()
}

fn document(range: RangeId, keyspace: &str, result: &v1::CheckResult) -> serde_json::Value {
    let differences = result.differences.iter().map(|difference| {
        let v1::Difference { replica_id, node_id, parts, records, .. } = difference;
        let records: serde_json::Value = records.iter().map(record_document).collect();
        let reference = Some(difference.reference_node_id).filter(|node| *node != 0);
        json!({
            "replica": replica_id, "node": node_id, "parts": parts, "reference_node": reference,
            "records": records, "records_complete": difference.records_complete,
            "records_obstacle": records_obstacle(difference),
        })
    });
    let differences: serde_json::Value = differences.collect();
    json!({
        "range": range.0, "keyspace": keyspace, "replicas": result.replicas,
        "differences": differences, "consequence": result.consequence,
        "obstacle": result.obstacle,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halves_that_were_split_off_meanwhile_are_checked_even_before_they_are_published() {
        let range = |id, keyspace_id| -> RangeDescriptor {
            let range = v1::Range { id, keyspace_id, epoch: 1, ..<_>::default() };
            let mut range = RangeDescriptor::try_from(range).unwrap();
            range.span.start = id << 56;
            range
        };
        let mut map = ClusterMap::default();
        map.put_range(RangeDescriptor { child: Some(Box::new(range(4, 1))), ..range(1, 1) });
        map.put_range(range(2, 2));
        map.put_range(range(3, 1));
        let pending = split_off(&map, &BTreeSet::from([RangeId(1)]), |keyspace| keyspace.0 == 1);
        assert_eq!(pending.iter().map(|range| range.id.0).collect::<Vec<_>>(), [4, 3]);
    }

    #[test]
    fn only_ranges_that_were_compared_whole_count_as_equal() {
        let result = |replicas, nodes: &[u64], obstacle: &str| v1::CheckResult {
            replicas,
            obstacle: obstacle.to_owned(),
            differences: nodes
                .iter()
                .map(|node| v1::Difference { replica_id: 9, node_id: *node, ..<_>::default() })
                .collect(),
            consequence: String::new(),
        };
        let mut summary = Summary::default();
        summary.add(&result(3, &[], ""));
        summary.add(&result(1, &[], ""));
        assert!(summary.is_good());
        assert_eq!(summary.sentence(), "2 ranges: 2 equal (1 with one replica)");
        summary.add(&result(2, &[], "node 3: it does not answer"));
        summary.add(&result(2, &[1, 2], "node 3: it does not answer"));
        assert!(!summary.is_good());
        let expected = "4 ranges: 2 equal (1 with one replica), 1 different, 1 not checked";
        assert_eq!(summary.sentence(), expected);
    }
}
