//! `holdfast backup verify`: checks that the backups in a store can be restored.
//!
//! The result has a *verdict* for each backup, and a *fault* for each corrupt or missing object. A
//! *salvage* is a backup that was taken without a quorum, and may lack ranges (shards). The
//! *catalog* lists the backups in the store, which is a directory or a bucket. A *chain* is a full
//! backup with its increments, and a *digest* is a hash of all keys and values. A verdict's
//! `missing_spans` counts the ranges that a salvage lacks, and `equals` is another backup of the
//! same state.

use anyhow::Result;
use holdfast_backup::catalog::Catalog;
use holdfast_backup::format::format_time;
use holdfast_backup::prune::record_verification;
use holdfast_backup::verify::{BackupResult, Depth, Fault, Observer, Report, verify};
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use super::args::VerifyArgs;
use super::store::failure;
use super::{counted, inform, list, now_ms};
use crate::args::{Cli, Output};
use crate::exit::{Exit, refused};
use crate::output;

/// The progress on standard error.
struct Bar(ProgressBar);

/// Verifies backups, and records the result in their store.
pub async fn run(cli: &Cli, arguments: &VerifyArgs) -> Result<Exit> {
    let form = cli.output;
    let catalog = inform::catalog(cli, &arguments.archive, &arguments.choice).await?;
    list::require_key(&catalog)?;
    let ids = chosen(&catalog, arguments.backup.as_deref())?;
    let depth = if arguments.quick { Depth::Quick } else { Depth::Complete };
    let is_shown = output::decorated() && form != Output::Json;
    let bar = Bar(if is_shown { ProgressBar::new(0) } else { ProgressBar::hidden() });
    let report = verify(&catalog, &ids, depth, &bar).await;
    bar.0.finish_and_clear();
    let report = report.map_err(failure)?;
    // Credentials that can only read are enough to verify.
    let recorded = record_verification(&catalog, &report, (!arguments.quick).then(now_ms)).await;
    let warning = recorded.err().map(|error| format!("the result was not recorded: {error}"));
    // Reports the store's recorded damage and verifications to the cluster of these backups.
    inform::cluster(cli, &catalog).await;
    // Ranges that a salvage lacks count only if it was chosen, or is among the latest backups.
    let needed = if ids.is_empty() { catalog.latest() } else { ids.clone() };
    let mut partial = report.backups.iter().filter(|verdict| verdict.missing_spans > 0);
    let is_complete = !partial.any(|verdict| needed.contains(&verdict.id.as_str()));
    if form == Output::Json {
        let document = json!({
            "cluster_id": catalog.cluster(),
            "quick": arguments.quick,
            "sound": report.faults.is_empty(),
            "complete": is_complete,
            "objects": report.objects,
            "bytes": report.bytes,
            "backups": report.backups.iter().map(verdict_json).collect::<Value>(),
            "faults": report.faults.iter().map(fault_json).collect::<Value>(),
            "incomplete": catalog.incomplete(),
            "warnings": warning.as_slice(),
        });
        output::line(&document.to_string())?;
    } else {
        print(&report, depth)?;
        list::note_incomplete(&catalog);
        warning.iter().for_each(|warning| output::note(&format!("warning: {warning}")));
    }
    Ok(if report.faults.is_empty() && is_complete { Exit::Done } else { Exit::No })
}

/// Returns the IDs of the backups to verify, or none for all.
fn chosen<'a>(catalog: &'a Catalog, wanted: Option<&str>) -> Result<Vec<&'a str>> {
    let readable = catalog.backups().iter().map(|backup| backup.summary.id.as_str());
    let mut ids = readable.chain(catalog.unreadable().iter().map(|backup| backup.id.as_str()));
    if ids.clone().next().is_none() {
        let cluster = catalog.cluster();
        return Err(refused(format!("the store has no complete backup of cluster {cluster}")));
    }
    match wanted {
        None => Ok(Vec::new()),
        Some("latest") => Ok(catalog.latest()),
        Some(wanted) => ids.find(|id| *id == wanted).map(|id| vec![id]).ok_or_else(|| {
            refused(format!("there is no backup {wanted:?}; `holdfast backup list` lists them"))
        }),
    }
}

fn print(report: &Report, depth: Depth) -> Result<()> {
    for verdict in report.backups.iter().filter(|verdict| verdict.is_sound) {
        if let Some(text) = verdict_text(verdict) {
            output::line(&text)?;
        }
    }
    for fault in &report.faults {
        output::line(&format!("error: {}", fault_text(fault)))?;
    }
    let partial = report.backups.iter().filter(|verdict| verdict.missing_spans > 0);
    for BackupResult { id, missing_spans, .. } in partial.clone() {
        output::line(&format!(
            "salvage {id} lacks {}; `holdfast restore --salvage` looks for them in the backups",
            counted(*missing_spans, "range")
        ))?;
    }
    let result = match (report.faults.len(), depth) {
        (0, Depth::Complete) if partial.count() > 0 => "no damage, but ranges are missing".into(),
        (0, Depth::Complete) => "all can be restored".to_owned(),
        (0, Depth::Quick) => "all objects exist, but their content was not read".to_owned(),
        (count, _) => format!(
            "found {}; create a new chain with `holdfast backup create --full`",
            counted(count, "error")
        ),
    };
    let backups = counted(report.backups.len(), "backup");
    let (objects, bytes) = (counted(report.objects, "object"), HumanBytes(report.bytes));
    Ok(output::line(&format!("checked {backups} ({objects}, {bytes}): {result}"))?)
}

/// Returns the line for a backup whose digest was computed.
pub fn verdict_text(verdict: &BackupResult) -> Option<String> {
    let digest = verdict.digest?;
    let equals = verdict.equals.as_ref().map(|other| format!(", the same as {other}"));
    let (keys, equals) = (counted(digest.entries, "key"), equals.unwrap_or_default());
    Some(format!("verified backup {}: {keys} with digest {digest}{equals}", verdict.id))
}

/// Returns the document for a backup.
pub fn verdict_json(verdict: &BackupResult) -> Value {
    json!({
        "id": verdict.id,
        "sound": verdict.is_sound,
        "missing_ranges": verdict.missing_spans,
        "keys": verdict.digest.map(|digest| digest.entries),
        "digest": verdict.digest.map(|digest| digest.to_string()),
        "equals": verdict.equals,
    })
}

/// Returns the line for a fault.
pub fn fault_text(fault: &Fault) -> String {
    let times = fault.wall_ms.map(|(first_ms, last_ms)| {
        if first_ms == last_ms {
            format!(" ({})", format_time(last_ms))
        } else {
            format!(" ({} to {})", format_time(first_ms), format_time(last_ms))
        }
    });
    let backups = counted(fault.backups.len(), "backup");
    format!("{}; this affects {backups}{}", fault.error, times.unwrap_or_default())
}

/// Returns the document for a fault.
pub fn fault_json(fault: &Fault) -> Value {
    json!({"message": fault.error.to_string(), "backups": fault.backups})
}

impl Bar {
    fn begin(&self, template: &str, message: String, total: u64) {
        self.0.reset();
        self.0.set_style(ProgressStyle::with_template(template).expect("the template is constant"));
        self.0.set_message(message);
        self.0.set_length(total);
    }
}

impl Observer for Bar {
    fn hashing(&self, total_bytes: u64) {
        let template = "{msg} {bar:24} {bytes}/{total_bytes}, {bytes_per_sec}";
        self.begin(template, "reading objects".to_owned(), total_bytes);
    }

    fn merging(&self, backup: &str, keyspace: &str, total_versions: u64) {
        let message = format!("merging {keyspace:?} of {backup}");
        self.begin("{msg} {bar:24} {percent}%", message, total_versions);
    }

    fn advanced(&self, count: u64) {
        self.0.inc(count);
    }
}
