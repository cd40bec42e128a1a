//! `holdfast etcd follow` and `holdfast etcd cut-over`: confirmation and output.
//!
//! `follow` copies a running etcd into a keyspace that rejects clients meanwhile. `cut-over` blocks
//! etcd's writers, copies the last changes, and puts the keyspace into service after the *switch*,
//! in which the operator stops etcd and points its addresses at Holdfast.
//!
//! A `Migration` bundles the source, the destination, and a random ID of this process (`runner`).
//! `plan.existing` says whether the keyspace is missing, is empty, or has an unfinished copy or
//! other data. `existing_words` returns that as a name for JSON and as a phrase. To *resume* the
//! keyspace is to let it serve clients.

use anyhow::Result;
use holdfast_migrate::{
    self as migrate, ClusterKeyspace, CutOverOptions, CutOverPlan, Etcd, Identity, Migration,
};
use serde_json::json;

use super::args::CutOverArgs;
use super::progress::Progress;
use super::switch::ShellCommand;
use super::{connect, existing_words, failure, random_runner_id, report, with_warnings};
use crate::args::Cli;
use crate::confirm::{Confirmation, Plan};
use crate::exit::refused;
use crate::lock::Signals;
use crate::output;

/// Runs `holdfast etcd follow`.
pub async fn follow(
    cli: &Cli,
    destination: &ClusterKeyspace,
    etcd: &impl Etcd,
    is_once: bool,
    confirmation: Confirmation,
) -> Result<()> {
    let progress = Progress::new(cli.output, false);
    let migration =
        Migration { etcd, destination, observer: &progress, runner: random_runner_id() };
    let plan = migrate::plan_follow(migration).await.map_err(failure)?;
    let (name, id) = (&cli.keyspace, cluster_id(&plan.identity));
    let (existing, state) = existing_words(plan.existing);
    let mut document = json!({
        "keyspace": name, "existing": existing, "etcd_cluster_id": id, "revision": plan.revision,
        "warnings": plan.warnings,
    });
    let text = format!(
        "Copy etcd cluster {id}, now at revision {}, into keyspace {name}, which {state}.\n\
         The keyspace rejects clients until `holdfast etcd cut-over`.",
        plan.revision
    );
    let text = with_warnings(text, &plan.warnings);
    if !confirmation.ask(cli.output, &Plan { text, document: document.clone() })? {
        return Ok(());
    }
    let followed = migrate::follow(migration, &plan, is_once).await.map_err(failure)?;
    drop(progress);
    document["revision"] = followed.revision.into();
    document["resumed"] = followed.is_resumed.into();
    let state = if followed.is_resumed { "is in service" } else { "has caught up" };
    report(cli, &document, &format!("keyspace {name} {state} at revision {}", followed.revision))
}

/// Runs `holdfast etcd cut-over`.
pub async fn cut_over(
    cli: &Cli,
    destination: &ClusterKeyspace,
    arguments: &CutOverArgs,
) -> Result<()> {
    let CutOverArgs { switch_timeout, assume_stopped, .. } = *arguments;
    if arguments.switch.as_ref().is_some_and(|command| command.trim().is_empty()) {
        return Err(refused("--switch is empty, perhaps because a shell variable is unset"));
    }
    if switch_timeout.is_zero() {
        return Err(refused("--switch-timeout must be greater than 0"));
    }
    let etcd = &connect::etcd(&arguments.urls, &arguments.access)?;
    let progress = Progress::new(cli.output, arguments.switch.is_none());
    let migration =
        Migration { etcd, destination, observer: &progress, runner: random_runner_id() };
    let options =
        CutOverOptions { switch_timeout, assume_stopped, has_tls_proxy: arguments.tls_proxy };
    let clients = (!arguments.skip_client_check).then_some(&arguments.client_urls[..]);
    let plan = migrate::plan_cut_over(migration, options, clients).await.map_err(failure)?;
    let name = &cli.keyspace;
    let mut document = json!({
        "keyspace": name, "existing": existing_words(plan.existing).0,
        "etcd_cluster_id": cluster_id(&plan.identity), "urls": plan.identity.urls,
        "revision": plan.revision, "continued": plan.is_continued, "warnings": plan.warnings,
        "ports": plan.ports(),
    });
    let shown = Plan { text: plan_text(name, &plan, arguments), document: document.clone() };
    if !arguments.confirmation.ask(cli.output, &shown)? {
        return Ok(());
    }
    // From here on, no signal but SIGKILL can prevent a rollback.
    let mut signals = Signals::listen()?;
    let interrupt = async {
        signals.next().await;
    };
    let switch = arguments.switch.as_deref().map(ShellCommand);
    let done = migrate::cut_over(migration, &plan, options, switch.as_ref(), interrupt).await;
    drop(progress);
    let done = done.map_err(failure)?;
    let (pause_ms, switch_ms) = (done.pause.as_millis(), done.switch.as_millis());
    document["revision"] = done.revision.into();
    document["pause_ms"] = json!(pause_ms);
    document["switch_ms"] = json!(switch_ms);
    document["warnings"] = json!([&plan.warnings[..], &done.warnings].concat());
    let text = format!(
        "keyspace {name} is in service at revision {}; writers waited {pause_ms} ms, plus \
         {switch_ms} ms for the switch\nDo not start etcd again: it would serve stale reads.",
        done.revision
    );
    report(cli, &document, &with_warnings(text, &done.warnings))
}

fn plan_text(name: &str, plan: &CutOverPlan, arguments: &CutOverArgs) -> String {
    let (id, state) = (cluster_id(&plan.identity), existing_words(plan.existing).1);
    let mut lines = if plan.is_continued {
        vec![format!(
            "Continue the interrupted cut-over from etcd cluster {id} to keyspace {name}, at \
             revision {}:",
            plan.revision
        )]
    } else {
        vec![
            format!("Replace etcd cluster {id} with keyspace {name}, which {state}:"),
            "* bring the copy up to date, and compare it with etcd".into(),
            "* block etcd's writers with a CORRUPT alarm, and copy the last changes".into(),
        ]
    };
    lines.push(match &arguments.switch {
        Some(command) => {
            format!("* unless etcd has stopped, run: {}", output::readable(command.as_bytes()))
        }
        None => "* ask you to stop etcd, and to point its addresses at Holdfast".into(),
    });
    lines.push(format!("* wait until etcd responds at none of {}", plan.identity.urls.join(", ")));
    lines.push(match plan.ports() {
        [] => "* resume the keyspace".into(),
        ports => format!("* resume the keyspace, which is served at {}", ports.join(", ")),
    });
    with_warnings(lines.join("\n"), &plan.warnings)
}

/// Formats the ID as `etcdctl` does.
fn cluster_id(identity: &Identity) -> String {
    format!("{:x}", identity.cluster_id)
}
