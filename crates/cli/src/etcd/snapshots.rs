//! `holdfast etcd import` and `holdfast etcd export`, which read and write etcd snapshot files.
//!
//! Each prints a *plan*, a description of what it will do, if the user has to confirm that. A
//! *suspended* keyspace rejects all clients.
//!
//! The *runner ID* is a random number that distinguishes this process from concurrent commands on
//! the keyspace.

use std::path::Path;

use anyhow::Result;
use holdfast_migrate::{self as migrate, ClusterKeyspace, Contents, ExportOptions, Snapshot};
use holdfast_terminal::files::{self, Input, Sink, Target};
use indicatif::HumanBytes;
use serde_json::json;

use super::files::LocalFile;
use super::progress::Progress;
use super::{count, existing_words, failure, random_runner_id, report, with_warnings};
use crate::args::Cli;
use crate::confirm::{Confirmation, Plan};
use crate::exit::refused;
use crate::lock::Signals;
use crate::output;

/// Opens a snapshot, and checks its hash.
pub fn open(path: &Path, may_lack_hash: bool) -> Result<Snapshot> {
    let refuse = |problem: &dyn std::fmt::Display| refused(format!("{path:?}: {problem}"));
    let input =
        Input::open(path, "holdfast etcd import - --yes").map_err(|error| refuse(&error))?;
    Snapshot::recognize(input.head()).map_err(|error| refuse(&error))?;
    let file = input.into_file().map_err(|error| refuse(&error))?;
    let snapshot = Snapshot::open(LocalFile(file)).map_err(|error| refuse(&error))?;
    if !snapshot.has_hash() && !may_lack_hash {
        return Err(refuse(
            &"the file has no SHA-256, so it may be truncated; if it is `member/snap/db` of a \
              stopped etcd, add --skip-hash-check",
        ));
    }
    Ok(snapshot)
}

/// Runs `holdfast etcd import`. With `is_exact`, revisions continue from that of the snapshot.
/// Otherwise they jump far ahead, past any that etcd's clients may have seen since.
pub async fn import(
    cli: &Cli,
    keyspace: &ClusterKeyspace,
    snapshot: Snapshot,
    is_exact: bool,
    confirmation: Confirmation,
) -> Result<()> {
    let progress = Progress::new(cli.output, false);
    let plan = migrate::plan_import(keyspace, snapshot, is_exact, &progress).await;
    let plan = plan.map_err(failure)?;
    progress.clear();
    let (name, contents) = (&cli.keyspace, plan.contents);
    let warnings = [warnings(&contents), plan.warnings.clone()].concat();
    // The keyspace's present state (such as missing or empty), as a JSON value and as a phrase.
    let (existing, state) = existing_words(plan.existing);
    let mut document = json!({
        "keyspace": name, "existing": existing, "exact": is_exact,
        "snapshot_revision": contents.revision, "keys": contents.keys,
        "versions": contents.versions, "bytes": contents.bytes, "leases": contents.leases,
        "users": contents.users, "roles": contents.roles, "auth_enabled": contents.has_auth,
        "superseded": contents.superseded, "warnings": warnings,
    });
    let text = format!(
        "Import revision {} into keyspace {name}, which {state}:\n\
         {} in {} ({}), {}, {} and {}{}.\n{}",
        contents.revision,
        count(contents.keys, "key"),
        count(contents.versions, "version"),
        HumanBytes(contents.bytes),
        count(contents.leases, "lease"),
        count(contents.users, "user"),
        count(contents.roles, "role"),
        if contents.has_auth { "; authentication is enabled" } else { "" },
        if is_exact {
            "Revisions continue from there, so etcd must have had no later write."
        } else {
            "Revisions continue far above that one, and old watches start over."
        }
    );
    let shown = Plan { text: with_warnings(text, &warnings), document: document.clone() };
    if !confirmation.ask(cli.output, &shown)? {
        return Ok(());
    }
    let revision =
        migrate::import(keyspace, &plan, random_runner_id(), &progress).await.map_err(failure)?;
    drop(progress);
    document["revision"] = revision.into();
    let keys = count(contents.keys, "key");
    report(cli, &document, &format!("imported {keys}; keyspace {name} is at revision {revision}"))
}

/// Returns warnings about changes that are `superseded` by another of the same key and revision,
/// and about `orphans`, the keys whose lease is missing from the snapshot.
fn warnings(contents: &Contents) -> Vec<String> {
    let superseded = format!(
        "the history will lack {} that a later change in the same revision replaces",
        count(contents.superseded, "change")
    );
    let orphans = format!(
        "the snapshot lacks the leases of {}, which will expire right after the import",
        count(contents.orphans, "key")
    );
    let all = [(contents.superseded, superseded), (contents.orphans, orphans)];
    all.into_iter().filter(|(number, _)| *number > 0).map(|(_, text)| text).collect()
}

/// Runs `holdfast etcd export`.
pub async fn export(
    cli: &Cli,
    keyspace: &ClusterKeyspace,
    path: &Path,
    suspend: bool,
    yes: bool,
) -> Result<()> {
    let name = &cli.keyspace;
    let is_stdout = files::is_stdout(path);
    let place = if is_stdout { "standard output".into() } else { format!("{path:?}") };
    let target = Target::of(path).map_err(|e| refused(format!("cannot write to {place}: {e}")))?;
    let replaces = matches!(target, Target::File { exists: true, .. });
    // The spool is a temporary file for intermediate data.
    let spool = target.spool().map_err(|error| refused(error.to_string()))?;
    if suspend || replaces {
        let mut text = format!("Export keyspace {name} to {place}.");
        if replaces {
            text += "\nThe file exists, and will be replaced.";
        }
        if suspend {
            text += "\nThe keyspace will reject all clients until you run `holdfast etcd resume`.";
        }
        let plan = Plan { text, document: json!({}) };
        Confirmation { yes, dry_run: false }.ask(cli.output, &plan).map_err(|_| {
            let what = if replaces { "replace the existing file" } else { "suspend the keyspace" };
            refused(format!("not confirmed, and nothing was changed; add --yes to {what}"))
        })?;
    }
    let mut signals = Signals::listen()?;
    // Listen in a separate task, because this one may block while it writes to a pipe.
    let signal = tokio::spawn(async move { signals.next().await });
    let task = signal.abort_handle();
    let interrupt = async { drop(signal.await) };
    let files = (target.create(move || task.is_finished())?, spool);
    let progress = Progress::new(cli.output, false);
    let options = ExportOptions { suspend, runner: random_runner_id() };
    let exported =
        migrate::export(keyspace, options, files, Sink::commit, interrupt, &progress).await;
    drop(progress);
    let exported = exported.map_err(failure)?;
    let document = json!({
        "keyspace": name, "file": path.to_string_lossy(), "revision": exported.revision,
        "keys": exported.keys, "leases": exported.leases, "users": exported.users,
        "bytes": exported.bytes, "replaced": replaces, "suspended": exported.is_suspended,
    });
    let (keys, size) = (count(exported.keys, "key"), HumanBytes(exported.bytes));
    let mut text = format!("exported {keys} at revision {} to {place} ({size})", exported.revision);
    if exported.is_suspended {
        text += &format!("\n  to serve clients again: holdfast etcd resume --keyspace {name}");
    }
    if path.extension().is_some_and(|extension| extension == "gz") {
        text += "\nwarning: the file is not compressed; use `holdfast etcd export - | gzip`";
    }
    if is_stdout {
        output::verdict(cli.output, &document, &text);
        return Ok(());
    }
    report(cli, &document, &text)
}
