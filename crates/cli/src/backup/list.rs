//! `holdfast backup list`: prints the backups in a store, and the times that can be restored.
//!
//! Backups are grouped into *chains*: a full backup with the incremental ones that build on it.
//! Each backup has one or more *cuts*, which are the consistent states that can be restored. A
//! *salvage* is a backup of the remaining replicas, taken without a quorum. The *catalog* lists the
//! backups of one cluster, and a *manifest* is the file that describes one backup.

use anyhow::Result;
use holdfast_backup::Error;
use holdfast_backup::catalog::{Backup, Catalog};
use holdfast_backup::format::{CutSummary, Scope, format_time};
use holdfast_backup::store::StoreError;
use indicatif::HumanBytes;
use serde_json::json;

use super::args::ListArgs;
use super::counted;
use super::events::{kind, summary_json};
use super::store::failure;
use crate::args::Output;
use crate::data::bytes_json;
use crate::exit::Exit;
use crate::output::{self, Table};

/// The number of backups that are shown at each end of a long chain.
const SHOWN_AT_EACH_END: usize = 5;

/// Lists the backups.
pub async fn run(form: Output, arguments: &ListArgs) -> Result<Exit> {
    let catalog = arguments.archive.catalog(&arguments.choice).await?;
    require_key(&catalog)?;
    let problems = problems(&catalog);
    if form == Output::Json {
        print_document(&catalog, &problems)?;
    } else {
        let text = if arguments.times { times(&catalog) } else { chains(&catalog, arguments.all) };
        output::emit_text(text.as_bytes())?;
        problems.iter().for_each(|problem| output::note(&format!("error: {problem}")));
        note_incomplete(&catalog);
    }
    Ok(if problems.is_empty() { Exit::Done } else { Exit::No })
}

/// Fails if an encryption key is missing and no backup can be read without it.
pub fn require_key(catalog: &Catalog) -> Result<()> {
    let mut errors = catalog.unreadable().iter().map(|backup| &backup.error);
    match errors.rfind(|error| matches!(error, Error::WrongKey { .. })) {
        Some(error) if catalog.backups().is_empty() => Err(failure(error.clone())),
        _ => Ok(()),
    }
}

/// Reports the directories that have no manifest. Those before the oldest backup are the remains of
/// pruned ones, which a versioned bucket may list forever.
pub fn note_incomplete(catalog: &Catalog) {
    let oldest = catalog.newest_first().last().map(|backup| &backup.summary.id);
    for id in catalog.incomplete().iter().filter(|id| Some(*id) > oldest) {
        output::note(&format!(
            "note: {id} has no manifest; the backup is in progress, has failed, or has lost it"
        ));
    }
}

/// Returns the reasons why backups cannot be restored, one for each manifest or unknown key.
pub fn problems(catalog: &Catalog) -> Vec<String> {
    let mut problems = Vec::new();
    let mut keys = Vec::new();
    for backup in catalog.unreadable() {
        match backup.error {
            Error::WrongKey { needed, .. } if keys.contains(&needed) => continue,
            Error::WrongKey { needed, .. } => keys.push(needed),
            _ => {}
        }
        problems.push(match backup.error.is_damage() {
            true => format!(
                "{}; repair it, or delete that file so that pruning removes the rest",
                backup.error
            ),
            false => backup.error.to_string(),
        });
    }
    for Backup { summary, .. } in catalog.backups().iter().filter(|one| !one.summary.is_full()) {
        if let Err(error @ Error::Store(StoreError::Missing { .. })) =
            catalog.backup(&summary.previous)
        {
            problems.push(format!("{error}, and backup {} needs it", summary.id));
        }
    }
    // The backups with a readable manifest in which a verification has found damage.
    let damaged = catalog.damaged().iter().filter(|id| catalog.backup(id).is_ok());
    problems.extend(damaged.filter_map(|id| catalog.damage(id)).map(|error| error.to_string()));
    // The backups that were verified once, and have lost their manifest since.
    for id in catalog.vanished() {
        if !problems.iter().any(|problem| problem.contains(id)) {
            problems.extend(catalog.backup(id).err().map(|error| error.to_string()));
        }
    }
    problems
}

/// Whether the backup has no known damage, and all manifests from its full backup on are readable.
fn is_restorable(catalog: &Catalog, backup: &Backup) -> bool {
    catalog.chain_up_to(&backup.summary.id).is_ok() && catalog.damage(&backup.summary.id).is_none()
}

fn chains(catalog: &Catalog, shows_all: bool) -> String {
    let count = counted(catalog.backups().len(), "backup");
    let mut text = format!("cluster {}: {count}\n", catalog.cluster());
    for backups in catalog.chains().values() {
        // "restores" is the period from a backup's first cut to its last, and "times" their number.
        let mut table = Table::new(["backup", "kind", "restores", "times", "size", "state"]);
        let hidden = SHOWN_AT_EACH_END..backups.len().saturating_sub(SHOWN_AT_EACH_END);
        let hidden = if shows_all || hidden.len() < 2 { 0..0 } else { hidden };
        for (at, backup) in backups.iter().enumerate() {
            if !hidden.contains(&at) {
                table.row(row(catalog, backup));
            } else if at == hidden.start {
                table.row(vec![format!("({} more; use --all)", hidden.len())]);
            }
        }
        text += &format!("\n{}\n{}", heading(backups, catalog.recoveries()), table.render());
    }
    text
}

fn heading(backups: &[&Backup], recoveries: u64) -> String {
    let Backup { summary, key_id, .. } = backups[0];
    let mut parts = Vec::new();
    // A schedule is a named series of backups. A backup with a lower count of recoveries predates
    // the last recovery from a lost quorum.
    parts.extend((!summary.is_salvage).then(|| format!("schedule {}", summary.schedule)));
    parts.extend((summary.recoveries < recoveries).then(|| "without the last recovery".into()));
    parts.push(scope_text(&summary.scope));
    parts.push(key_id.map_or("not encrypted".to_owned(), |id| format!("key {id}")));
    parts.push(HumanBytes(backups.iter().map(|backup| backup.summary.bytes).sum()).to_string());
    parts.join(", ")
}

fn scope_text(scope: &Scope) -> String {
    let keyspaces = match scope.keyspaces.as_slice() {
        [] => "all keyspaces".to_owned(),
        names => format!("keyspace {}", names.join(" and ")),
    };
    if scope.prefix.is_empty() {
        keyspaces
    } else {
        format!("{keyspaces}, prefix {}", output::readable(&scope.prefix))
    }
}

fn row(catalog: &Catalog, backup: &Backup) -> Vec<String> {
    let summary = &backup.summary;
    let last = format_time(summary.wall_ms());
    let restores = match summary.cuts.as_slice() {
        [first, _, ..] => format!("{} to {last}", format_time(first.wall_ms)),
        _ => last,
    };
    let state = if catalog.damaged().contains(&summary.id) {
        "damaged".to_owned()
    } else if !is_restorable(catalog, backup) {
        "broken chain".to_owned()
    } else if summary.missing_spans > 0 {
        format!("lacks {}", counted(summary.missing_spans, "range"))
    } else {
        (if backup.is_verified { "verified" } else { "" }).to_owned()
    };
    let (times, size) = (summary.cuts.len().to_string(), HumanBytes(summary.bytes).to_string());
    vec![summary.id.clone(), kind(summary).to_owned(), restores, times, size, state]
}

fn times(catalog: &Catalog) -> String {
    let mut table = Table::new(["time", "backup", "keys"]);
    for backup in catalog.backups().iter().filter(|backup| is_restorable(catalog, backup)) {
        for cut in &backup.summary.cuts {
            let mut keys = scope_text(&backup.summary.scope);
            if !cut.lacking.is_empty() {
                keys += &format!(" except {}", cut.lacking.join(", "));
            }
            table.row(vec![format_time(cut.wall_ms), backup.summary.id.clone(), keys]);
        }
    }
    table.render()
}

/// Prints one backup at a time, because months of cuts would take too much memory as one value.
fn print_document(catalog: &Catalog, problems: &[String]) -> Result<()> {
    let cut = |cut: &CutSummary| json!({"time": format_time(cut.wall_ms), "lacking": cut.lacking});
    let backups = catalog.backups().iter().map(|backup| {
        let summary = &backup.summary;
        let mut document = summary_json(summary);
        document["chain"] = summary.chain.as_str().into();
        document["schedule"] = summary.schedule.as_str().into();
        document["key_id"] = json!(backup.key_id.map(|id| id.to_string()));
        document["restorable"] = is_restorable(catalog, backup).into();
        document["verified"] = backup.is_verified.into();
        document["damaged"] = catalog.damage(&summary.id).is_some().into();
        document["recoveries"] = summary.recoveries.into();
        document["times"] = summary.cuts.iter().map(cut).collect();
        if let Some(fields) = document.as_object_mut() {
            bytes_json(fields, "prefix", &summary.scope.prefix);
        }
        document
    });
    let unreadable: Vec<&str> = catalog.unreadable().iter().map(|one| one.id.as_str()).collect();
    output::emit(b"{\"backups\":[")?;
    for (at, backup) in backups.enumerate() {
        output::emit_text(format!("{}{backup}", if at == 0 { "" } else { "," }).as_bytes())?;
    }
    let rest = json!({
        "cluster_id": catalog.cluster(),
        "unreadable": unreadable,
        "incomplete": catalog.incomplete(),
        "problems": problems,
    });
    Ok(output::line(&rest.to_string().replacen('{', "],", 1))?)
}
