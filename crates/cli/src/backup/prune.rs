//! `holdfast backup prune`: deletes the backups that the retention period no longer needs.
//!
//! It deletes only whole *chains* (a full backup with its incremental backups), and the objects
//! that failed backups have left behind (*leftovers*). The *catalog* lists the backups in the
//! store, and a *schedule* is a named series of backups. A *fault* is a corrupt or missing object.

use anyhow::{Context, Result};
use holdfast_backup::format::format_time;
use holdfast_backup::prune::{self, Chain, Plan};
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::args::PruneArgs;
use super::store::failure;
use super::verify::{fault_json, fault_text};
use super::{counted, inform, list, now_ms};
use crate::args::{Cli, Output};
use crate::confirm;
use crate::exit::{Exit, refused};
use crate::output::{self, Table};

/// Prints the plan, asks for confirmation, and deletes.
pub async fn run(cli: &Cli, arguments: &PruneArgs) -> Result<Exit> {
    let form = cli.output;
    let catalog = inform::catalog(cli, &arguments.archive, &arguments.choice).await?;
    list::require_key(&catalog)?;
    let schedule = arguments.name.as_deref();
    let plan = prune::plan(&catalog, arguments.keep, now_ms(), schedule).await.map_err(failure)?;
    if let Some(name) = schedule.filter(|_| plan.chains.is_empty()) {
        let text = format!("no backup has schedule {name:?}; `holdfast backup list` lists them");
        return Err(refused(text));
    }
    let mut text = table(&plan);
    let mut document = json(&plan);
    document["cluster_id"] = catalog.cluster().into();
    document["unreadable"] = catalog.unreadable().iter().map(|one| one.id.as_str()).collect();
    if !catalog.unreadable().is_empty() {
        let count = counted(catalog.unreadable().len(), "unreadable backup");
        text += &format!("keeping {count}; `holdfast backup list` shows the reason\n");
    }
    for fault in &plan.faults {
        text += &format!("error: {}\n", fault_text(fault));
    }
    // An expired chain is kept (*held back*) if no newer backup could be read and verified.
    let exit = if plan.is_held_back() { Exit::No } else { Exit::Done };
    if plan.is_empty() && !arguments.confirmation.dry_run {
        text += "nothing to delete";
    } else {
        let directory = catalog.archive().location(catalog.cluster());
        text += &format!("This permanently deletes {} from {directory}.", total(&plan));
        if !arguments.confirmation.ask(form, &confirm::Plan { text, document: document.clone() })? {
            return Ok(exit);
        }
        let deleted = prune::execute_plan(&catalog, &plan).await.map_err(failure);
        deleted.context("pruning is incomplete; run the command again")?;
        text = format!("deleted {}", total(&plan));
    }
    output::line(&if form == Output::Json { document.to_string() } else { text })?;
    // Report the damage and verifications that the store now records to the cluster, if connected.
    inform::cluster(cli, &catalog).await;
    Ok(exit)
}

/// Returns what a plan deletes.
pub fn total(plan: &Plan) -> String {
    let backups: usize = plan.expired().map(|chain| chain.backups.len()).sum();
    let mut text = counted(backups, "backup");
    if !plan.leftovers.is_empty() {
        text += &format!(" and the objects of {}", counted(plan.leftovers.len(), "failed backup"));
    }
    format!("{text} ({})", HumanBytes(plan.bytes()))
}

/// Returns the document of a plan.
pub fn json(plan: &Plan) -> Value {
    let chain = |chain: &Chain| {
        json!({
            "id": chain.id,
            "schedule": chain.schedule,
            "backups": chain.backups.len(),
            "first_time": format_time(chain.first_ms),
            "last_time": format_time(chain.last_ms),
            "bytes": chain.bytes,
            "kept_because": chain.kept_because,
        })
    };
    json!({
        "chains": plan.chains.iter().map(chain).collect::<Value>(),
        "leftovers": plan.leftovers.iter().map(|one| one.0.as_str()).collect::<Value>(),
        "faults": plan.faults.iter().map(fault_json).collect::<Value>(),
        "deleted_bytes": plan.bytes(),
    })
}

fn table(plan: &Plan) -> String {
    let mut table = Table::new(["chain", "schedule", "until", "backups", "size", "action"]);
    for chain in &plan.chains {
        table.row(vec![
            chain.id.clone(),
            chain.schedule.clone(),
            format_time(chain.last_ms),
            chain.backups.len().to_string(),
            HumanBytes(chain.bytes).to_string(),
            chain.kept_because.map_or("delete".to_owned(), |reason| format!("keep: {reason}")),
        ]);
    }
    for (id, bytes) in &plan.leftovers {
        let mut row = vec![id.clone(), String::new(), String::new(), "0".to_owned()];
        row.extend([HumanBytes(*bytes).to_string(), "delete: no manifest".to_owned()]);
        table.row(row);
    }
    table.render()
}
