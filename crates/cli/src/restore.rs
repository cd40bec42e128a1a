//! `holdfast restore`: restores keyspaces, users and tenants from a backup store.
//!
//! `holdfast_backup::restore` does the work. This module parses the arguments, has the plan
//! confirmed, and shows the progress and the result.
//!
//! The *store* is a directory or bucket, and the *catalog* lists the backups in it. A *tenant* is
//! an etcd keyspace with its own CA. A *salvage* is a backup that was taken without a quorum. A
//! *range* is a shard.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use holdfast_admin::network;
use holdfast_backup::Error;
use holdfast_backup::catalog::Catalog;
use holdfast_backup::format::format_time;
use holdfast_backup::restore::{
    self, ExistingKeyspace, Failure, KeyspacePlan, Observer, Options, Outcome, Plan, Point,
    Restored, Selection, Step, Users,
};
use holdfast_backup::tenants::{Tenants, listed};
use holdfast_health::count;
use holdfast_wire::v1::ImportMode;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::args::{Cli, Output};
use crate::backup::inform;
use crate::backup::store::{ArchiveArgs, ClusterChoice, failure};
use crate::confirm::{self, Confirmation};
use crate::data::bytes_json;
use crate::exit::{Exit, refused, unfinished};
use crate::output::{self, Table};
use crate::session;

/// `holdfast restore …`
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The store.
    #[command(flatten)]
    archive: ArchiveArgs,
    /// The cluster whose backups are used.
    #[command(flatten)]
    choice: ClusterChoice,
    /// Restore the last state at or before this time: a time with its zone (2026-05-04T12:30:00Z),
    /// an age (10m), or the ID of a backup. The default is `latest`.
    #[arg(long, value_name = "TIME", conflicts_with = "revision", allow_hyphen_values = true)]
    at: Option<Point>,
    /// Restore the keyspace as of this revision; requires a --keyspace that has one range.
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
    /// Restore only the keys with this prefix; requires --keyspace.
    #[arg(long, value_name = "P")]
    prefix: Option<String>,
    /// Give the restored keyspace this name; requires --keyspace.
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// Number of ranges of each restored keyspace, a power of two up to 256. The default is the
    /// number that it had; after splits, it may start with fewer.
    #[arg(long, value_name = "N")]
    ranges: Option<u32>,
    /// Replace keyspaces that have data. They stay suspended under another name until you drop
    /// them.
    #[arg(long)]
    replace: bool,
    /// Give keys the TTL that they had left at the time of the backup. By default they expire when
    /// they would have expired.
    #[arg(long)]
    shift_ttls: bool,
    /// Take each range from a salvage if that is newer than the backup. The result is not
    /// consistent across ranges.
    #[arg(long, conflicts_with = "revision")]
    salvage: bool,
    /// Accept an incomplete result, such as an older backup in place of a damaged one. The plan
    /// lists what is missing.
    #[arg(long)]
    allow_partial: bool,
    /// The confirmation.
    #[command(flatten)]
    confirmation: Confirmation,
}

/// Runs the command.
pub async fn run(cli: &Cli, arguments: &RestoreArgs) -> Result<Exit> {
    let options = options(cli, arguments)?;
    let catalog = arguments.archive.catalog(&arguments.choice).await?;
    let client = session::client(cli)?;
    let clock = network::environment().clock;
    let mut plan = match restore::plan(&client, &catalog, &options, &*clock).await {
        Ok(plan) => plan,
        Err(error) => {
            record_damage(cli, &catalog, &error).await;
            return Err(with_remedy(error, &catalog, &options));
        }
    };
    // Check for TLS now. The nodes would reject the tenants too, but only after their keyspaces
    // have been restored.
    if let Some(tenants) = listed(&plan.tenants.imported).filter(|_| !network::is_encrypted()) {
        return Err(refused(format!(
            "restoring {tenants} requires TLS; enable it and pass --ca, or restore only data with \
             --keyspace"
        )));
    }
    let mut document = plan_json(&catalog, &plan);
    let text = plan_text(&catalog, &plan, &options, clock.wall());
    let shown = confirm::Plan { text, document: document.clone() };
    if !arguments.confirmation.ask(cli.output, &shown)? {
        return Ok(Exit::Done);
    }
    let progress = Progress::new();
    let restored = restore::run(&client, &catalog, &mut plan, &progress).await;
    progress.0.finish_and_clear();
    if let Err(failed) = &restored {
        record_damage(cli, &catalog, &failed.error).await;
    }
    let outcome = restored.map_err(explained)?;
    outcome.warnings.iter().for_each(|warning| output::note(&format!("warning: {warning}")));
    if cli.output == Output::Json {
        add_outcome(&mut document, &outcome);
        output::line(&document.to_string())?;
    } else {
        output::line(&outcome_text(&plan, &outcome))?;
        // The gaps are the data that the chosen backups lack, or have only in an outdated form.
        let gaps = plan.verdict.gaps.iter().map(|gap| format!("incomplete: {}", gap.text));
        crate::status::warn(&gaps.chain(plan.tenants.warnings()).collect::<Vec<_>>());
    }
    Ok(Exit::Done)
}

/// Records damage in the store, if the credentials allow it. A restore needs only read access.
async fn record_damage(cli: &Cli, catalog: &Catalog, error: &Error) {
    if error.is_damage() && catalog.record_damage(error).await.is_ok() {
        // Reports the damage to the cluster too, if these are its backups.
        inform::cluster(cli, catalog).await;
    }
}

/// Returns the error of a plan, with advice on using an older backup if the newest one is at fault.
fn with_remedy(error: Error, catalog: &Catalog, options: &Options) -> anyhow::Error {
    let is_of_backup = !matches!(error, Error::Invalid(_) | Error::Cluster(_));
    let is_search = matches!(options.point, Point::Latest | Point::Time(_));
    if is_of_backup && is_search && !options.allow_partial && !catalog.backups().is_empty() {
        failure(error).context(
            "the newest backup cannot be used; add --allow-partial to restore the newest sound \
             one, or choose one with --at. The cause",
        )
    } else {
        failure(error)
    }
}

fn options(cli: &Cli, arguments: &RestoreArgs) -> Result<Options> {
    let RestoreArgs { prefix, name, revision, .. } = arguments;
    let narrowing = [
        ("--prefix", prefix.is_some()),
        ("--as", name.is_some()),
        ("--revision", revision.is_some()),
    ];
    // A variable that is set for other commands must not leave keyspaces out of a restore.
    if let Some((flag, _)) =
        narrowing.iter().find(|(_, is_given)| *is_given && !cli.has_keyspace_flag)
    {
        return Err(refused(format!(
            "{flag} requires --keyspace; `holdfast restore` ignores HOLDFAST_KEYSPACE"
        )));
    }
    Ok(Options {
        point: revision.map(Point::Revision).or_else(|| arguments.at.clone()).unwrap_or_default(),
        selection: cli.has_keyspace_flag.then(|| Selection {
            keyspace: cli.keyspace.clone(),
            prefix: prefix.clone().unwrap_or_default().into(),
            name: name.as_ref().unwrap_or(&cli.keyspace).clone(),
        }),
        ranges: arguments.ranges,
        replace: arguments.replace,
        shift_ttls: arguments.shift_ttls,
        salvage: arguments.salvage,
        allow_partial: arguments.allow_partial,
    })
}

fn plan_text(catalog: &Catalog, plan: &Plan, options: &Options, now: Duration) -> String {
    let age = age(now.saturating_sub(Duration::from_millis(plan.wall_ms)));
    let time = format!("{} ({age} ago)", format_time(plan.wall_ms));
    let state = match options.point {
        Point::Revision(revision) => format!("revision {revision}, written by {time}"),
        _ => time,
    };
    let action = if plan.is_continued { "Continue the interrupted restore" } else { "Restore" };
    let mut table = Table::new(["keyspace", "from", "ranges", "replicas", "size", "now"]);
    for keyspace in &plan.keyspaces {
        let KeyspacePlan { replicas, replicas_requested, .. } = *keyspace;
        table.row(vec![
            keyspace.name.clone(),
            keyspace.source.name.clone(),
            keyspace.ranges.to_string(),
            match replicas < replicas_requested {
                true => format!("{replicas} of {replicas_requested}"),
                false => replicas.to_string(),
            },
            HumanBytes(keyspace.bytes).to_string(),
            match keyspace.existing {
                ExistingKeyspace::None => "does not exist",
                ExistingKeyspace::Empty => "is empty",
                ExistingKeyspace::Replaced => "exists, and will be replaced",
                ExistingKeyspace::Restored => "is restored already",
            }
            .into(),
        ]);
    }
    let combined: String = plan.combined.iter().flat_map(|id| [" and ", id]).collect();
    let mut lines = vec![
        format!("{action} to {state}"),
        format!("from backup {}{combined} of cluster {}.\n", plan.backup, catalog.cluster()),
        table.render(),
    ];
    lines.extend(plan.keyspaces.iter().filter_map(scope_text));
    if plan.keyspaces.iter().any(|keyspace| keyspace.existing == ExistingKeyspace::Replaced) {
        let text = "A replaced keyspace stays suspended under another name until you drop it. Its \
                    watches start over, its locks are lost, and leases whose keys change can no \
                    longer be renewed. Its quota and other limits become those of the backup.";
        lines.push(text.into());
    }
    lines.extend(match plan.users {
        Users::None => None,
        Users::Kept => Some("The cluster keeps its users, and gets none from the backup.".into()),
        Users::Imported { count: users, is_enabled, mode } => Some(format!(
            "Import {} with their roles and API keys{}{}.",
            count(users as usize, "user"),
            match mode {
                ImportMode::Merge => " beside those of the cluster",
                ImportMode::Replace => " IN PLACE OF those of the cluster, which has lost changes",
                ImportMode::Unspecified => "",
            },
            if is_enabled { ", which enables authentication" } else { "" }
        )),
    });
    lines.extend(listed(&plan.tenants.imported).map(|names| format!("Import {names}.")));
    let kept = listed(&plan.tenants.kept);
    lines.extend(kept.map(|names| format!("The cluster keeps its certificates for {names}.")));
    lines.extend(warnings(plan).iter().map(|warning| format!("warning: {warning}")));
    lines.join("\n")
}

/// Describes a keyspace that gets only a part of the keys that it had.
fn scope_text(keyspace: &KeyspacePlan) -> Option<String> {
    let prefix = output::escaped(&keyspace.prefix);
    let loss = match keyspace.existing {
        ExistingKeyspace::Replaced => " Clients lose access to ALL OTHER KEYS that it has now.",
        _ => "",
    };
    let name = &keyspace.name;
    let text = format!("Keyspace {name} will have only the keys with the prefix \"{prefix}\".");
    (!prefix.is_empty()).then(|| text + loss)
}

fn warnings(plan: &Plan) -> Vec<String> {
    let mut warnings = Vec::new();
    if plan.is_salvage {
        let text = "a salvage is not a consistent cut: each of its ranges has the state of one \
                    replica, which may lack acknowledged writes";
        warnings.push(text.into());
    }
    warnings.extend(plan.verdict.texts().into_iter().chain(plan.warnings.clone()));
    warnings.extend(plan.tenants.warnings());
    warnings
}

/// Formats a duration in its two largest units.
fn age(age: Duration) -> String {
    match age.as_secs() {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3_600 => format!("{}m{}s", seconds / 60, seconds % 60),
        seconds @ ..86_400 => format!("{}h{}m", seconds / 3_600, seconds / 60 % 60),
        seconds => format!("{}d{}h", seconds / 86_400, seconds / 3_600 % 24),
    }
}

fn plan_json(catalog: &Catalog, plan: &Plan) -> Value {
    let keyspace = |keyspace: &KeyspacePlan| {
        let mut document = json!({
            "name": keyspace.name,
            "from": keyspace.source.name,
            "ranges": keyspace.ranges,
            "replication_factor": keyspace.replicas,
            "bytes": keyspace.bytes,
            "missing_ranges": keyspace.missing_spans.len(),
            "existing": match keyspace.existing {
                ExistingKeyspace::None => "none",
                ExistingKeyspace::Empty => "empty",
                ExistingKeyspace::Replaced => "replaced",
                ExistingKeyspace::Restored => "restored",
            },
        });
        if let Some(fields) = document.as_object_mut() {
            bytes_json(fields, "prefix", &keyspace.prefix);
        }
        document
    };
    json!({
        "cluster_id": catalog.cluster(),
        "backup": plan.backup,
        "cut_time": format_time(plan.wall_ms),
        "salvage": plan.is_salvage,
        "combined": plan.combined,
        "missing": plan.verdict.texts(),
        "continued": plan.is_continued,
        "keyspaces": plan.keyspaces.iter().map(keyspace).collect::<Value>(),
        "users": users_json(plan.users),
        "tenants": tenants_json(&plan.tenants),
        "warnings": warnings(plan),
    })
}

fn users_json(users: Users) -> Value {
    match users {
        Users::None => "none",
        Users::Kept => "kept",
        Users::Imported { .. } => "imported",
    }
    .into()
}

fn tenants_json(tenants: &Tenants) -> Value {
    let Tenants { imported, without_key, kept, left_out } = tenants;
    json!({"imported": imported, "without_key": without_key, "kept": kept, "left_out": left_out})
}

fn add_outcome(document: &mut Value, outcome: &Outcome) {
    for (index, keyspace) in outcome.keyspaces.iter().enumerate() {
        document["keyspaces"][index]["keys"] = json!(keyspace.keys);
        document["keyspaces"][index]["keys_left_out"] = json!(keyspace.keys_left_out);
        document["keyspaces"][index]["replaced"] = json!(keyspace.replaced);
    }
}

fn outcome_text(plan: &Plan, outcome: &Outcome) -> String {
    let mut lines = Vec::new();
    for Restored { name, keys, replaced, keys_left_out } in &outcome.keyspaces {
        lines.push(match keys {
            Some(keys) => format!("restored keyspace {name}: {}", count(*keys as usize, "key")),
            None => format!("keyspace {name} was restored already"),
        });
        lines.extend(keys_left_out.filter(|keys| *keys > 0).map(|keys| {
            format!("  left out {} whose lease has ended", count(keys as usize, "key"))
        }));
        lines.extend(replaced.iter().map(|replaced| {
            format!(
                "  to undo that: holdfast keyspace replace {name} --with {replaced}\n  \
                 to delete the previous data: holdfast keyspace drop {replaced} --yes"
            )
        }));
    }
    lines.extend(match plan.users {
        Users::None => None,
        Users::Kept => Some("restored no users, because the cluster has its own".into()),
        Users::Imported { count: users, is_enabled, .. } => Some(format!(
            "restored {}{}",
            count(users as usize, "user"),
            if is_enabled { "; authentication is enabled" } else { "" }
        )),
    });
    lines.extend(listed(&plan.tenants.imported).map(|names| format!("restored {names}")));
    lines.join("\n")
}

/// Returns the error of a restore, with what it has left behind and what to do about that.
fn explained(failed: Failure) -> anyhow::Error {
    let Failure { error, is_permanent, is_visible, suspended } = failed;
    let drop = format!("drop {} with `holdfast keyspace drop NAME --yes`", suspended.join(", "));
    if is_visible {
        return unfinished(format!(
            "the restore is unfinished, and some keyspaces may be in service already; run the same \
             command to complete it. The cause: {error}"
        ));
    }
    failure(error).context(match (is_permanent, suspended.is_empty()) {
        (true, true) => "the restore has failed, and has left nothing behind".to_owned(),
        (true, false) => format!("the restore has failed; {drop}. The cause"),
        (false, true) => "the restore has stopped before it imported anything".to_owned(),
        (false, false) => format!(
            "the restore has stopped, and nothing is visible to clients; run the same command to \
             continue it, or {drop}. The cause"
        ),
    })
}

struct Progress(ProgressBar);

impl Progress {
    fn new() -> Self {
        Self(if output::decorated() { ProgressBar::new(0) } else { ProgressBar::hidden() })
    }
}

impl Observer for Progress {
    fn step(&self, keyspace: &str, step: Step) {
        let (action, total) = match step {
            Step::Create => ("creating", None),
            Step::Import(versions) => ("importing", Some(versions)),
            Step::Verify(keys) => ("verifying", Some(keys)),
            Step::Replace => ("activating", None),
        };
        let style = ProgressStyle::with_template(match total {
            Some(_) => "{bar:30} {percent}% {msg}, {eta} left",
            None => "{msg}",
        });
        self.0.reset();
        self.0.set_style(style.expect("the templates are constant"));
        self.0.set_length(total.unwrap_or(0));
        self.0.set_message(format!("{action} {keyspace}"));
    }

    fn advanced(&self, count: u64) {
        self.0.inc(count);
    }
}
