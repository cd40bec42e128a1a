//! Formats a new backup as text or JSON, and prints the event log of `holdfast backup run`.
//!
//! A *schedule* is a named series of backups, which only one process (its *runner*) takes; others
//! stand by. A *cut* is the consistent state that a backup captures. A *salvage* is a backup taken
//! without a quorum. Verification yields a *verdict* for each backup, and a *fault* for each
//! corrupt or missing object. A backup is *sound* if neither it nor one that it depends on has a
//! fault. A *tenant* is an etcd keyspace with its own CA, and a *span* is the data of one range
//! (shard).

use holdfast_backup::create::{Created, Event, Observer};
use holdfast_backup::format::{Summary, format_time};
use indicatif::HumanBytes;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{counted, now_ms, prune, verify};
use crate::args::Output;

/// Prints each event of a schedule as one line on standard output.
pub struct Log {
    /// The format of the lines.
    pub form: Output,
    /// The name of the schedule.
    pub schedule: watch::Sender<String>,
}

impl Log {
    /// Prints an event. `fields` must be an object.
    pub fn line(&self, event: &str, text: &str, mut fields: Value) {
        let time = format_time(now_ms());
        let line = if self.form == Output::Json {
            fields["time"] = time.into();
            fields["event"] = event.into();
            fields["schedule"] = self.schedule.borrow().as_str().into();
            fields["message"] = text.into();
            fields.to_string()
        } else {
            format!("{time} {}", text.replace(char::is_control, " "))
        };
        // Backups matter more than their log, so a full disk or a closed pipe does not stop them.
        let _ = std::io::Write::write_all(&mut std::io::stdout(), format!("{line}\n").as_bytes());
    }
}

impl Observer for Log {
    fn event(&self, event: Event) {
        let schedule = self.schedule.borrow().clone();
        match event {
            Event::Named(name) => drop(self.schedule.send_replace(name)),
            Event::Standby { runner } => {
                let text = format!("standing by: schedule {schedule} is run by {runner}");
                self.line("standby", &text, json!({"runner": runner}));
            }
            Event::Running => {
                self.line("running", &format!("running schedule {schedule}"), json!({}));
            }
            // Not logged: the start of an incremental backup, and a request to another runner.
            Event::Started { full_because: None, .. } | Event::Asked { .. } => {}
            Event::Started { id, full_because: Some(reason) } => {
                let text = format!("creating full backup {id}, because {reason}");
                self.line("started", &text, json!({"id": id}));
            }
            Event::Created(created) => {
                self.line("created", &created_text(&created), created_json(&created));
            }
            Event::Verified(report) => {
                for fault in &report.faults {
                    let text = format!("error: {}", verify::fault_text(fault));
                    self.line("fault", &text, verify::fault_json(fault));
                }
                for verdict in report.backups.iter().filter(|verdict| verdict.is_sound) {
                    if let Some(text) = verify::verdict_text(verdict) {
                        self.line("verified", &text, verify::verdict_json(verdict));
                    }
                }
            }
            Event::Pruned(plan) => {
                self.line(
                    "pruned",
                    &format!("deleted {}", prune::total(&plan)),
                    prune::json(&plan),
                );
            }
            Event::Failed { action, error, retry_after } => {
                let text = format!("error: cannot {action}: {error}; retrying in {retry_after:?}");
                let retry_after_ms = retry_after.as_millis() as u64;
                self.line("failed", &text, json!({"retry_after_ms": retry_after_ms}));
            }
            Event::Warning(text) => self.line("warning", &format!("warning: {text}"), json!({})),
        }
    }
}

/// Returns `full`, `incremental` or `salvage`.
pub fn kind(summary: &Summary) -> &'static str {
    match (summary.is_salvage, summary.is_full()) {
        (true, _) => "salvage",
        (false, true) => "full",
        (false, false) => "incremental",
    }
}

/// Returns the text that reports a new backup.
pub fn created_text(created: &Created) -> String {
    let summary = &created.summary;
    let mut text = format!(
        "created {} backup {}: {}, {}, {} in {:.1}s",
        kind(summary),
        summary.id,
        counted(summary.keyspaces.len(), "keyspace"),
        counted(summary.versions, if summary.is_full() { "key" } else { "change" }),
        HumanBytes(summary.bytes),
        created.elapsed.as_secs_f64(),
    );
    if !created.tenants.is_empty() {
        text += &format!(", with {}", counted(created.tenants.len(), "tenant"));
    }
    if let Some(key_id) = created.key_id {
        text += &format!(", encrypted with key {key_id}");
    }
    if summary.missing_spans > 0 {
        text += &format!("; it lacks {}", counted(summary.missing_spans, "range"));
    }
    // A gap describes data that the backup lacks, or has only in an outdated state.
    created.verdict.gaps.iter().fold(text, |text, gap| format!("{text}\nMISSING: {}", gap.text))
}

/// Returns the document that reports a new backup.
pub fn created_json(created: &Created) -> Value {
    let mut document = summary_json(&created.summary);
    document["cluster_id"] = created.summary.cluster.as_str().into();
    document["schedule"] = created.summary.schedule.as_str().into();
    document["key_id"] = json!(created.key_id.map(|id| id.to_string()));
    document["tenants"] = json!(created.tenants);
    document["tenants_without_key"] = json!(created.tenants_without_key);
    document["missing"] = json!(created.verdict.texts());
    // Whether the cluster has confirmed the backup as the schedule's last success.
    document["recorded"] = created.is_recorded.into();
    document["elapsed_ms"] = (created.elapsed.as_millis() as u64).into();
    document
}

/// Returns the fields that all documents of a backup have.
pub fn summary_json(summary: &Summary) -> Value {
    let keyspaces: Vec<&str> = summary.keyspaces.iter().map(|one| one.name.as_str()).collect();
    json!({
        "id": summary.id,
        "kind": kind(summary),
        "previous": (!summary.is_full()).then_some(&summary.previous),
        "cut_time": format_time(summary.wall_ms()),
        "keyspaces": keyspaces,
        "versions": summary.versions,
        "bytes": summary.bytes,
        "missing_ranges": summary.missing_spans,
    })
}
