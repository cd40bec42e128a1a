//! `holdfast cluster status`, which shows the health of each node, and `holdfast cluster wait`,
//! which waits until the cluster is healthy.
//!
//! The *verdict* is the summary of the cluster's health. The *margin* is the number of voters that
//! every range (shard) can still lose, with the *critical zones*, whose loss would cost some range
//! its quorum. A backup *schedule* is a named series of backups, and its *condition* holds the
//! reported failures and damage. Its *runner* is the process that creates the backups, and
//! `cut_wall_ms` is the time of the state that a backup has copied.

use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_admin::health::{Health, health};
use holdfast_health::{Kind, Presence, count, describe_backups, named};
use holdfast_model::{ETCD_KEYSPACE, NodeDescriptor};
use holdfast_wire::v1::{Availability, BackupSchedule, StatusResponse};
use serde_json::json;

use crate::args::{Cli, Output};
use crate::cluster::{STATUS_LIMIT, print, say};
use crate::exit::{Exit, late, unavailable};
use crate::output::{self, Table};
use crate::{latencies, moves, tenant, upgrade};

/// Time limit of `cluster wait` if `--timeout` is not set.
const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// The longer time limit that applies while ranges gain voters. If a range has only one voter, its
/// new replicas become voters only after a minute.
const GROWTH_LIMIT: Duration = Duration::from_secs(180);
/// Pause between two checks of `cluster wait`.
const PAUSE: Duration = Duration::from_millis(100);
/// The column heads of `cluster status`.
const HEADS: [&str; 12] = [
    "node",
    "state",
    "leads",
    "replicas",
    "peers",
    "data MiB",
    "uptime s",
    "address",
    "zone",
    "cannot reach",
    latencies::HEADS[0],
    latencies::HEADS[1],
];

/// One node in `cluster status`.
struct Row<'a> {
    node: &'a NodeDescriptor,
    status: Result<&'a StatusResponse, String>,
    /// Whether the node responds, is reached only by other nodes, or is down.
    presence: Presence,
    /// The number of ranges that it leads.
    leads: usize,
    /// The IDs of the nodes that it cannot reach.
    unreachable: Vec<u64>,
}

impl<'a> Row<'a> {
    fn of(health: &'a Health, node: &'a NodeDescriptor) -> Option<Self> {
        let judged = health.assessment.nodes.get(&node.id)?;
        Some(Self {
            node,
            status: health.answers.get(&node.id)?.as_ref().map_err(|error| format!("{error:#}")),
            presence: judged.presence,
            leads: health.assessment.led_by(node.id),
            unreachable: judged.unreachable.iter().map(|node| node.0).collect(),
        })
    }

    fn cells(&self) -> Vec<String> {
        let status = self.status.as_ref().ok();
        let state = match status {
            Some(status) if status.state == "serving" && !holdfast_health::is_ready(status) => {
                "unready"
            }
            Some(status) => &status.state,
            None if self.presence == Presence::Down => "unreachable",
            None => "unknown",
        };
        let figures = status.map(|status| {
            let counts = [self.leads, status.replicas.len(), status.connected_node_ids.len()];
            let [leads, replicas, peers] = counts.map(|count| count as u64);
            [leads, replicas, peers, data_bytes(status) >> 20, status.uptime_ms / 1000]
        });
        let figures = figures.map(|figures| figures.map(|figure| figure.to_string()));
        let texts = [self.node.client_address.clone(), self.node.zone.clone()];
        let cells = [self.node.id.0.to_string(), state.to_owned()].into_iter();
        let cells = cells.chain(figures.unwrap_or_default()).chain(texts);
        let cells = cells.chain([named(&self.unreachable).replace(' ', "")]);
        let cells = cells.chain(latencies::cells(status.copied()));
        cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell }).collect()
    }

    fn json(&self, health: &Health, margin: &serde_json::Value) -> serde_json::Value {
        let status = self.status.as_ref().ok();
        let problems = match &self.status {
            Ok(status) => status.problems.clone(),
            Err(error) => vec![error.clone()],
        };
        let node = json!({
            "verdict": health.assessment.verdict(), "margin": margin,
            // Whether every range keeps a majority if this node fails.
            "may_fail": health.assessment.survives(&[self.node.id].into()),
            "node": self.node.id.0,
            "state": status.map_or("no answer", |status| status.state.as_str()),
            "ready": status.map(|status| holdfast_health::is_ready(status)),
            "address": self.node.client_address, "zone": self.node.zone,
            "leads": status.map(|_| self.leads),
            "replicas": status.map(|status| status.replicas.len()),
            "data_bytes": status.map(|status| data_bytes(status)),
            // The size of the files that still hold data of the other half of a split.
            "foreign_bytes": status.map(|status| foreign_bytes(status)),
            "version": status.map(|status| &status.version),
            "uptime_ms": status.map(|status| status.uptime_ms),
            "disk_full": status.map(|status| status.disk_full),
            "cannot_reach": status.map(|_| &self.unreachable), "problems": problems,
            "cluster_problems": health.problems, "cluster_warnings": health.warnings,
            "unwritable_ranges": health.assessment.unwritable(),
            "backups": health.assessment.backups.iter().map(schedule_json).collect::<Vec<_>>(),
        });
        latencies::extend(node, status.copied(), health)
    }
}

fn margin_json(health: &Health) -> serde_json::Value {
    json!(health.assessment.margin().map(|margin| {
        json!({"spare_nodes": margin.spare_voters, "critical_zones": margin.critical_zones})
    }))
}

fn schedule_json(schedule: &BackupSchedule) -> serde_json::Value {
    let last = schedule.last.as_ref().map(|last| {
        json!({
            "backup": last.backup, "cut_wall_ms": last.cut_wall_ms, "age_ms": schedule.age_ms,
            "bytes": last.bytes, "full": last.full,
        })
    });
    let condition = schedule.condition.clone().unwrap_or_default();
    let is_expected = schedule.interval_ms > 0;
    json!({
        "schedule": schedule.name, "last": last, "late": schedule.late,
        "interval_ms": is_expected.then_some(schedule.interval_ms),
        "due_wall_ms": is_expected.then_some(schedule.due_wall_ms),
        "runner": Some(&schedule.runner).filter(|runner| !runner.is_empty()),
        "failure": Some(&condition.failure).filter(|text| !text.is_empty()),
        "damage": Some(&condition.damage).filter(|text| !text.is_empty()),
        "verified_age_ms": schedule.verified_age_ms,
    })
}

fn data_bytes(status: &StatusResponse) -> u64 {
    status.replicas.iter().map(|replica| replica.data_bytes).sum()
}

/// Returns the size of the files that still hold data of the other half of a split.
fn foreign_bytes(status: &StatusResponse) -> u64 {
    status.replicas.iter().map(|replica| replica.foreign_bytes).sum()
}

/// Shows the verdict, every node, and then everything that is wrong.
///
/// # Errors
/// No endpoint responds.
pub async fn show(cli: &Cli) -> Result<Exit> {
    let limit = cli.given_timeout.unwrap_or(STATUS_LIMIT);
    let (health, of_tenants) =
        tokio::join!(health(&cli.endpoints, limit), tenant::warnings::of_cluster(cli, limit));
    let mut health = health.permitted()?;
    health.warnings.extend(of_tenants);
    if health.answers.is_empty() {
        return Err(unavailable(health.problems.join("; ")));
    }
    let rows: Vec<_> =
        health.map.nodes.values().filter_map(|node| Row::of(&health, node)).collect();
    let mut table = Table::new(HEADS);
    rows.iter().for_each(|row| table.row(row.cells()));
    if cli.output != Output::Json {
        output::line(&health.assessment.verdict())?;
    }
    let margin = margin_json(&health);
    print(cli, &table, || rows.iter().map(|row| row.json(&health, &margin)).collect())?;
    let notes = moves::notes(cli, &health, limit).await;
    let unfinished = upgrade::unfinished(&health.answers);
    // The late ones are among the warnings.
    let punctual = health.assessment.backups.iter().filter(|schedule| !schedule.late);
    punctual.for_each(|schedule| output::note(&describe_backups(schedule)));
    health.problems.iter().for_each(|problem| output::note(problem));
    latencies::notes(&health).iter().for_each(|note| output::note(note));
    note_alarms(&health);
    warn(&health.warnings);
    unfinished.iter().chain(&notes).for_each(|note| output::note(note));
    Ok(if health.problems.is_empty() { Exit::Done } else { Exit::Failed })
}

/// Explains how to see the alarms that are not in etcdctl's default keyspace.
fn note_alarms(health: &Health) {
    let ranges = health.assessment.ranges.iter();
    let alarmed = ranges.filter(|(_, range)| range.availability == Availability::Alarm);
    let mut keyspaces = alarmed.filter_map(|(id, _)| health.map.keyspace_of_range(*id));
    if keyspaces.any(|keyspace| keyspace.name != ETCD_KEYSPACE) {
        output::note(
            "each keyspace has its own alarms; run etcdctl with the endpoints and the certificate \
             of that keyspace's clients",
        );
    }
}

/// Prints warnings for people.
pub fn warn(warnings: &[String]) {
    warnings.iter().for_each(|warning| output::note(&format!("warning: {warning}")));
}

/// Waits until the cluster has no problem, or with `ignore_quotas` none but keyspaces that reject
/// writes because of a quota or an alarm.
///
/// # Errors
/// The time limit has passed; the text lists the problems.
pub async fn wait(cli: &Cli, ignore_quotas: bool) -> Result<Exit> {
    let began = Instant::now();
    let mut limit = cli.given_timeout.unwrap_or(WAIT_LIMIT);
    let is_ignored = |kind| kind == Kind::Warning || ignore_quotas && kind == Kind::Quota;
    loop {
        let health = health(&cli.endpoints, STATUS_LIMIT).await.permitted()?;
        let problems = health.findings(|kind| !is_ignored(kind));
        if problems.is_empty() {
            warn(&health.findings(is_ignored));
            let (nodes, ranges) = (health.map.nodes.len(), health.map.ranges.len());
            let document =
                json!({"nodes": nodes, "ranges": ranges, "margin": margin_json(&health)});
            let survival = &health.assessment.survival;
            let (nodes, ranges) = (count(nodes, "node"), count(ranges, "range"));
            let text = format!("healthy: {nodes}, {ranges}; {survival}");
            return say(cli, &text, &document);
        }
        let is_only = |kind| health.findings(|found| found == kind) == problems;
        if cli.given_timeout.is_none() && limit < GROWTH_LIMIT && is_only(Kind::Growth) {
            limit = GROWTH_LIMIT;
            output::note(&format!("waiting up to {limit:?}: {}", problems.join("; ")));
        }
        if began.elapsed() >= limit {
            if cli.output != Output::Json {
                note_alarms(&health);
            }
            let hint = if is_only(Kind::Quota) { " (--ignore-quotas accepts this)" } else { "" };
            return Err(late(format!(
                "not healthy after {limit:?}: {}{hint}",
                problems.join("; ")
            )));
        }
        tokio::time::sleep(PAUSE).await;
    }
}
