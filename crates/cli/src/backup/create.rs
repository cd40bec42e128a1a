//! `holdfast backup create`, which takes one backup, and `holdfast backup run`, which keeps taking
//! backups on a schedule. This module sets up the job, handles signals and shows progress.
//!
//! A *schedule* is a named series of backups, and its *runner* is the one process that takes them.
//! The *archive* is the store (directory or bucket) with its encryption keys. A *salvage* is a
//! backup of the remaining replicas, taken without a quorum.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use holdfast_admin::network;
use holdfast_backup::Error;
use holdfast_backup::create::{Event, Job, Observer, Options, Progress, Timetable};
use holdfast_backup::format::Scope;
use holdfast_client::Client;
use holdfast_stores::Access;
use indicatif::{HumanBytes, HumanCount, ProgressBar, ProgressStyle};
use serde_json::json;
use tokio::sync::watch;

use super::args::{CreateArgs, JobArgs, RunArgs};
use super::events::{self, Log};
use super::replaced;
use super::store::failure;
use crate::args::{Cli, Output};
use crate::exit::{self, Exit, refused};
use crate::lock::{Signals, ended_by};
use crate::{output, session};

/// The time in which further signals count as the first one. `timeout` and some service managers
/// signal both the process and its group.
const SAME_SIGNAL_WITHIN: Duration = Duration::from_secs(1);
/// The time for the last backup of a schedule. With the cleanup after a failure, it must fit into
/// the stop timeouts of the systemd unit and the Helm chart.
const LAST_BACKUP_LIMIT: Duration = Duration::from_secs(20);

/// Shows one backup on standard error, and collects its warnings.
struct Display {
    bar: ProgressBar,
    warnings: watch::Sender<Vec<String>>,
}

/// The exit code for the first signal, once there is one.
#[derive(Clone)]
struct Interrupt(watch::Receiver<Option<Exit>>);

/// Creates one backup.
pub async fn once(cli: &Cli, arguments: &CreateArgs) -> Result<Exit> {
    let mut job = job(cli, &session::client(cli)?, &arguments.job, "create")?;
    // A wrong address fails now. A store that has responded once is waited for if it restarts.
    job.archive.clusters().await.map_err(failure)?;
    let display = Arc::new(Display::new(cli.output));
    job.observer = display.clone();
    let interrupt = Interrupt::listen()?;
    let stop = interrupt.clone().wait();
    let options = Options {
        full: arguments.full,
        full_every: Some(arguments.full_every).filter(|age| !age.is_zero()),
        // These two override refusals: of an empty store that had the last backup, and of a cluster
        // that has lost changes which earlier backups have.
        new_store: arguments.new_store,
        allow_partial: arguments.allow_partial,
        interval: arguments.expect_every,
    };
    let created = if arguments.salvage {
        job.salvage(&[], stop).await
    } else {
        job.create(options, stop).await
    };
    display.bar.finish_and_clear();
    let created = match (created, *interrupt.0.borrow()) {
        (Err(Error::Interrupted), Some(exit)) => {
            return Err(exit::failure(
                "Failed",
                exit,
                "interrupted; no backup was created by this process",
            ));
        }
        (created, _) => created.map_err(failure)?,
    };
    if cli.output == Output::Json {
        let mut document = events::created_json(&created);
        document["warnings"] = json!(*display.warnings.borrow());
        output::line(&document.to_string())?;
    } else {
        output::line(&events::created_text(&created))?;
    }
    // Gaps are data that the backup lacks. No flag suppresses this exit code: in a cron job, it
    // would also hide the next loss.
    Ok(if created.verdict.gaps.is_empty() { Exit::Done } else { Exit::No })
}

/// Runs a schedule until a signal arrives, or another cluster has replaced its own.
pub async fn on_schedule(cli: &Cli, arguments: &RunArgs) -> Result<Exit> {
    // The intervals between backups and between full ones, the retention period, and the interval
    // between the restore points that are recorded between backups.
    let RunArgs { every, full_every, keep, points, .. } = *arguments;
    let points = (!points.is_zero()).then_some(points);
    let timetable = Timetable { every, full_every, keep, points };
    timetable.check().map_err(failure)?;
    let client = session::client(cli)?;
    let mut job = job(cli, &client, &arguments.job, "run")?;
    let log =
        Arc::new(Log { form: cli.output, schedule: watch::Sender::new(job.schedule.clone()) });
    job.last_backup_limit = LAST_BACKUP_LIMIT;
    job.observer = log.clone();
    let stop = Interrupt::listen()?.wait();
    tokio::select! {
        stopped = job.run(timetable, stop) => stopped.map_err(failure)?,
        // The schedule's lock and retained revisions were in the replaced cluster, so nothing is
        // left to release.
        error = replaced::wait(cli, &client) => return Err(error),
    }
    log.line("stopped", "stopped", json!({}));
    Ok(Exit::Done)
}

fn job(cli: &Cli, client: &Client, arguments: &JobArgs, command: &str) -> Result<Job> {
    if arguments.prefix.is_some() && !cli.has_keyspace_flag {
        return Err(refused("--prefix requires --keyspace, such as `--keyspace default`"));
    }
    let keyspaces = cli.has_keyspace_flag.then(|| cli.keyspace.clone()).into_iter().collect();
    let scope = Scope { keyspaces, prefix: arguments.prefix.clone().unwrap_or_default().into() };
    let source = Arc::new(client.backups());
    let archive = arguments.archive.open(Access::Write)?;
    let environment = network::environment();
    let mut job = Job::new(source, archive, scope, environment.clock, environment.entropy);
    if let Some(name) = &arguments.name {
        job.schedule.clone_from(name);
    }
    let system = rustix::system::uname();
    let host: String = system.nodename().to_string_lossy().chars().take(48).collect();
    job.runner = format!("holdfast backup {command} (process {} on {host})", std::process::id());
    Ok(job)
}

impl Display {
    fn new(form: Output) -> Self {
        let is_shown = output::decorated() && form != Output::Json;
        let bar = if is_shown { ProgressBar::new(0) } else { ProgressBar::hidden() };
        let style = ProgressStyle::with_template("{spinner} {bar:24} {pos}/{len} ranges, {msg}");
        bar.set_style(style.expect("the template is constant"));
        Self { bar, warnings: watch::Sender::default() }
    }

    fn note(&self, text: &str) {
        self.bar.suspend(|| output::note(text));
    }
}

impl Observer for Display {
    fn event(&self, event: Event) {
        match event {
            Event::Started { full_because, .. } => {
                if let Some(reason) = full_because {
                    self.note(&format!("creating a full backup, because {reason}"));
                }
                self.bar.reset();
                self.bar.enable_steady_tick(Duration::from_millis(100));
            }
            Event::Asked { runner } => {
                self.note(&format!("asked {runner} for the backup; waiting for it"));
            }
            // Another process holds the schedule, so this one waits.
            Event::Standby { runner } => self.note(&format!("waiting for {runner}")),
            Event::Warning(text) => {
                self.note(&format!("warning: {text}"));
                self.warnings.send_modify(|warnings| warnings.push(text));
            }
            _ => {}
        }
    }

    fn progress(&self, progress: Progress) {
        self.bar.set_length(progress.spans);
        self.bar.set_position(progress.spans_done);
        let rate = progress.bytes as f64 / self.bar.elapsed().as_secs_f64().max(0.1);
        let (bytes, rate) = (HumanBytes(progress.bytes), HumanBytes(rate as u64));
        let versions = HumanCount(progress.versions);
        self.bar.set_message(format!("{versions} versions, {bytes}, {rate}/s"));
    }
}

impl Interrupt {
    /// Starts to handle signals. A second one exits at once, without cleaning up.
    fn listen() -> Result<Self> {
        let mut signals = Signals::listen()?;
        let (sender, receiver) = watch::channel(None);
        tokio::spawn(async move {
            sender.send_replace(Some(ended_by(signals.next().await)));
            let repeats = async {
                loop {
                    signals.next().await;
                }
            };
            let _: Result<(), _> = tokio::time::timeout(SAME_SIGNAL_WITHIN, repeats).await;
            std::process::exit(ended_by(signals.next().await).code().into());
        });
        Ok(Self(receiver))
    }

    async fn wait(mut self) {
        let _ = self.0.wait_for(Option::is_some).await;
    }
}
