//! The placement of leaders: `holdfast cluster leaders` and `transfer`.
//!
//! Each range (shard) has a Raft leader, which the cluster may move to balance the load unless it
//! is *pinned* by a transfer. *Preferences* name a zone that should lead, and nodes that should
//! not. A node's *obstacle* is the reason why other nodes lead in its place.
//!
//! `changes` connects for requests that change the cluster. `say` prints a result as a sentence or
//! as JSON, and `named` formats the first few of some IDs as a list.

use anyhow::Result;
use holdfast_admin as admin;
use holdfast_client::{LeaderPreferences, PreferenceChanges};
use holdfast_health::named;
use holdfast_model::{NodeId, RangeId};
use holdfast_wire::v1::{NodeLeadership, StatusResponse};
use serde_json::json;

use crate::args::{Cli, LeadersArgs, Output};
use crate::cluster::{STATUS_LIMIT, changes, print, say};
use crate::exit::{Exit, refused, unavailable};
use crate::output::{self, Table};

/// Transfers the leadership of a range, and reports whether that will last.
///
/// # Errors
/// The cluster rejects the request.
pub async fn transfer(cli: &Cli, range: u64, to: u64) -> Result<Exit> {
    let map = admin::map(&cli.endpoints, cli.timeout()).await?;
    if !map.ranges.contains_key(&RangeId(range)) {
        return Err(refused(format!("range {range} does not exist")));
    }
    let to = (to != 0).then_some(NodeId(to));
    let done = changes(cli, cli.timeout()).await?.transfer(RangeId(range), to).await?;
    let (leader, reason) = (done.leader.0, done.unpinned_reason);
    if let Some(reason) = reason.as_ref().filter(|_| cli.output != Output::Json) {
        output::note(&format!("the leadership may be moved again, because {reason}"));
    }
    let document = json!({
        "range": range, "leader": leader, "pinned": reason.is_none(), "unpinned_reason": reason,
    });
    say(cli, &format!("range {range} is led by node {leader}"), &document)
}

/// Changes the preferences for leaders, or shows them if `args` has no change.
///
/// # Errors
/// The refusal of the cluster; no endpoint responds.
pub async fn run(cli: &Cli, args: &LeadersArgs) -> Result<Exit> {
    let mut wanted = PreferenceChanges::default();
    wanted.clear = args.clear;
    wanted.zone.clone_from(&args.prefer_zone);
    wanted.avoid = args.avoid.iter().copied().map(NodeId).collect();
    wanted.allow = args.allow.iter().copied().map(NodeId).collect();
    if wanted == PreferenceChanges::default() {
        return show(cli).await;
    }
    let preferences = changes(cli, cli.timeout()).await?.prefer_leaders(&wanted).await?;
    say(cli, &describe(&preferences), &preferences_json(&preferences))
}

async fn show(cli: &Cli) -> Result<Exit> {
    let limit = cli.given_timeout.unwrap_or(STATUS_LIMIT);
    // Collects the status of every node in `answers`. `permitted` fails on rejected credentials.
    let health = admin::health::health(&cli.endpoints, limit).await.permitted()?;
    let statuses = health.answers.values().flatten();
    let Some(newest) = statuses.max_by_key(|s| (s.leadership.is_some(), s.map_revision)) else {
        return Err(unavailable(health.problems.join("; ")));
    };
    let preferences = leadership(newest).preferences.unwrap_or_default().into();
    let mut table = Table::new(["node", "zone", "leads", "pinned", "obstacle"]);
    let mut nodes = Vec::new();
    for node in health.map.nodes.values() {
        let status = health.answers.get(&node.id).and_then(|response| response.as_ref().ok());
        let NodeLeadership { obstacle, pinned_range_ids: pinned, .. } =
            status.map(leadership).unwrap_or_default();
        let obstacle = if status.is_some() { obstacle } else { "does not respond".into() };
        let leads = health.assessment.led_by(node.id);
        nodes.push(json!({
            "node": node.id.0, "zone": node.zone, "leads": leads, "pinned": pinned,
            "obstacle": Some(&obstacle).filter(|text| !text.is_empty()),
        }));
        let (id, pinned) = (node.id.0.to_string(), named(&pinned).replace(' ', ""));
        let cells = [id, node.zone.clone(), leads.to_string(), pinned, obstacle];
        table.row(cells.map(|cell| if cell.is_empty() { "-".into() } else { cell }).into());
    }
    let mut document = preferences_json(&preferences);
    document["nodes"] = nodes.into();
    print(cli, &table, || document)?;
    if cli.output != Output::Json {
        output::line(&describe(&preferences))?;
    }
    Ok(Exit::Done)
}

fn leadership(status: &StatusResponse) -> NodeLeadership {
    status.leadership.clone().unwrap_or_default()
}

fn avoided(preferences: &LeaderPreferences) -> Vec<u64> {
    preferences.avoided.iter().map(|node| node.0).collect()
}

fn preferences_json(preferences: &LeaderPreferences) -> serde_json::Value {
    json!({"preferred_zone": preferences.zone, "avoided": avoided(preferences)})
}

fn describe(preferences: &LeaderPreferences) -> String {
    let zone = preferences.zone.as_ref().map_or("none".into(), |zone| format!("{zone:?}"));
    let ids: Vec<String> = avoided(preferences).iter().map(u64::to_string).collect();
    let ids = if ids.is_empty() { "none".into() } else { ids.join(", ") };
    format!("preferred zone: {zone}; avoided nodes: {ids}")
}
