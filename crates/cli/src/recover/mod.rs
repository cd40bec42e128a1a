//! `holdfast cluster recover`: rebuilds the ranges (shards) that have permanently lost their
//! majority.
//!
//! The command fetches a plan from the cluster, compares it with the backup store if there is one,
//! and asks for confirmation. It then saves the remaining replicas in the store (a *salvage*) and
//! runs the recovery. A range is rebuilt from its *survivor*, the remaining replica with the newest
//! log. If it has none, or the backup is newer, it is created empty and *filled* from the backup.

mod report;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueHint};
use holdfast_admin::network;
use holdfast_backup::catalog::Catalog;
use holdfast_backup::create::Job;
use holdfast_backup::format::Scope;
use holdfast_backup::recover::{self, Preference, lacks_data};
use holdfast_backup::restore::{RangeSource, fill_range};
use holdfast_backup::verdict::GapKind;
use holdfast_client::{
    Client, Error, NodeId, RangeRecovery, RecoveryAction, RecoveryOutcome, RecoveryPlan,
    Unrecoverable,
};
use holdfast_model::{SYSTEM_KEYSPACE, millis};
use holdfast_stores::Access;
use holdfast_wire::v1::{BackupComparison, FillRequest, Keyspace};

use self::report::{Report, lost_nodes};
use crate::args::settings::Unquoted;
use crate::args::{Cli, Output};
use crate::backup::now_ms;
use crate::backup::store::{ArchiveOptions, failure};
use crate::cluster::say;
use crate::confirm::Confirmation;
use crate::exit::{Exit, refused, unfinished};
use crate::{output, session};

/// Maximum number of plans that one command presents. A new one is needed only if something else
/// fails meanwhile.
const PLANS_MAX: usize = 4;
/// Timeout for checking whether a supposedly lost node still runs.
const PROBE_LIMIT: Duration = Duration::from_secs(3);

/// The arguments of `holdfast cluster recover`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// The backup store. The surviving replicas are saved there first. Ranges, keyspaces and users
    /// are restored from it if no replica remains, or if the backup is newer.
    #[arg(long, value_name = "STORE", value_hint = ValueHint::DirPath)]
    from: Option<String>,
    /// Accept what the plan lists as missing: data that no replica and no backup has, or newer data
    /// that a store has or may have.
    #[arg(long)]
    allow_partial: bool,
    /// Comma-separated IDs of the nodes that will never return. All other nodes must be running.
    /// The default is all nodes that do not respond.
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    #[arg(value_parser = Unquoted(str::parse::<u64>))]
    lost: Vec<u64>,
    /// Accept only the loss of data that no replica and no backup has.
    #[arg(long)]
    empty: bool,
    /// Keep the remaining replicas even if the backup is newer, and do not restore keyspaces that
    /// only the store has.
    #[arg(long, requires = "allow_partial")]
    keep_survivors: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    archive: ArchiveOptions,
}

/// The state of one run of the command.
struct Recovery<'a> {
    cli: &'a Cli,
    arguments: &'a RecoverArgs,
    client: &'a Client,
    /// The backups of this cluster, with --from.
    catalog: Option<Catalog>,
}

/// Runs the command.
///
/// # Errors
/// The refusal of the cluster, with the remedy; an unfinished recovery, which the same command
/// continues.
pub async fn run(cli: &Cli, arguments: &RecoverArgs) -> Result<Exit> {
    let client = session::client(cli)?;
    let exit = Recovery { cli, arguments, client: &client, catalog: None }.run().await;
    client.close().await;
    exit
}

/// Adds the remedy for a lost majority to an error of a command that needs range 0, which stores
/// the cluster's metadata.
pub fn with_remedy(error: Error) -> anyhow::Error {
    let may_lack_quorum = error.is_retryable() || error.is_unknown();
    let error = anyhow::Error::from(error);
    if may_lack_quorum {
        error.context(
            "the command needs a majority of the system range (range 0); if that is permanently \
             lost, see `holdfast cluster recover`",
        )
    } else {
        error
    }
}

/// Explains the error with which an older node rejects a request without `--lost`.
fn needs_lost(error: Error) -> anyhow::Error {
    match error {
        Error::Invalid(_) => refused("nodes before version 0.4.0 require --lost; add that"),
        error => error.into(),
    }
}

/// Returns advice on reading the data of a `backup` that a finished recovery has not used.
fn late_remedy(backup: &str) -> String {
    format!(
        "check the last backup from before the recovery with `holdfast restore STORE --at \
         {backup} --keyspace KEYSPACE --as NAME`"
    )
}

impl Recovery<'_> {
    async fn run(mut self) -> Result<Exit> {
        let lost: Vec<NodeId> = self.arguments.lost.iter().copied().map(NodeId).collect();
        let mut plan = match self.client.recovery() {
            recovery if lost.is_empty() => recovery.find_plan().await.map_err(needs_lost)?,
            recovery => recovery.plan(&lost).await?,
        };
        if plan.ranges.is_empty()
            && !plan.is_unfinished
            && let Some(exit) = self.finish_if_unneeded(&plan).await?
        {
            return Ok(exit);
        }
        if lost.is_empty() && !plan.is_unfinished {
            self.refuse_running(&plan.lost).await?;
        }
        if let Some(store) = &self.arguments.from {
            let catalog = self.load(store).await?;
            self.catalog = Some(if self.arguments.allow_partial {
                catalog.allowing_partial()
            } else {
                catalog
            });
        }
        let mut saved = Ok(None);
        for round in 0..PLANS_MAX {
            let report = self.report(plan).await?;
            match self.confirm(&report) {
                Ok(true) => {}
                Ok(false) => return Ok(Exit::Done),
                Err(error) if round == 0 => return Err(error),
                Err(_) => {
                    return Err(unfinished(
                        "the new plan was not carried out, but the nodes may already refuse the \
                         lost ones; repeat the command to finish the recovery",
                    ));
                }
            }
            if round == 0 {
                saved = self.save_survivors(&report.plan.cluster).await;
            }
            match self.client.recovery().recover(&report.plan.cluster, self.unrecoverable()).await?
            {
                RecoveryOutcome::Done { plan, mut warnings } => {
                    warnings.extend(saved.as_ref().err().cloned());
                    let report = Report { salvage: saved.unwrap_or_default(), ..report };
                    return self.finish(report, plan, warnings).await;
                }
                RecoveryOutcome::Worse(worse) => plan = worse,
            }
            self.note("The recovery has stopped, because it would lose more than planned.");
        }
        Err(unfinished(
            "the plan keeps changing; check the remaining nodes, and repeat the command",
        ))
    }

    /// Refuses to treat nodes as lost if they respond to this command. They may be the majority,
    /// and the node that made the plan may be partitioned from them.
    async fn refuse_running(&self, lost: &[NodeId]) -> Result<()> {
        let cluster = self.client.with_deadline(PROBE_LIMIT)?.cluster();
        let map = cluster.map().await?;
        let statuses = if lost.is_empty() { Vec::new() } else { cluster.statuses().await? };
        let mut running = statuses.into_iter().flat_map(|(_, status)| status);
        match running.find(|it| it.cluster == map.cluster && lost.contains(&it.node)) {
            None => Ok(()),
            Some(status) => Err(refused(format!(
                "node {} is running, but cannot be reached by the node that was asked; repair the \
                 network between them, or stop the lost nodes first",
                status.node.0
            ))),
        }
    }

    /// Salvages the keyspaces that the recovery changes, unless that was done after the loss.
    /// Returns the ID of the salvage, or the warning that there is none: the credentials may be
    /// read-only, and the recovery deletes no acknowledged write that the store lacks.
    async fn save_survivors(&self, plan: &RecoveryPlan) -> Result<Option<String>, String> {
        let Some((store, catalog)) = self.arguments.from.as_ref().zip(self.catalog.as_ref()) else {
            return Ok(None);
        };
        let ranges = plan.ranges.iter().filter(|range| range.survivor.is_some());
        let mut keyspaces: Vec<_> = ranges.map(|range| range.keyspace.clone()).collect();
        let lost_at_ms = now_ms().saturating_sub(millis(plan.silent_for));
        let mut backups = catalog.backups().iter().map(|backup| &backup.summary);
        let is_saved = backups.any(|one| one.is_salvage && one.wall_ms() > lost_at_ms);
        if plan.is_unfinished || is_saved || keyspaces.is_empty() {
            return Ok(None);
        }
        let mut errors = catalog.unreadable().iter().map(|backup| &backup.error);
        let is_encrypted = errors.any(|it| matches!(it, holdfast_backup::Error::WrongKey { .. }));
        if is_encrypted && catalog.archive().key().is_none() {
            let text = "the survivors were not saved, since the store is encrypted and there is no \
                        --backup-key";
            return Err(text.into());
        }
        if keyspaces.iter().any(|name| name == SYSTEM_KEYSPACE) {
            keyspaces.clear();
        }
        self.note("saving the surviving replicas in the store");
        let salvage = async {
            let archive = self.arguments.archive.open(store, Access::Write)?;
            let (source, environment) = (Arc::new(self.client.backups()), network::environment());
            let scope = Scope { keyspaces, ..Scope::default() };
            let job = Job::new(source, archive, scope, environment.clock, environment.entropy);
            anyhow::Ok(job.salvage(&plan.lost, std::future::pending()).await?.summary.id)
        };
        salvage.await.map(Some).map_err(|error| format!("the survivors were not saved: {error}"))
    }

    /// Lists the backups of this cluster.
    async fn load(&self, store: &str) -> Result<Catalog> {
        let archive = self.arguments.archive.open(store, Access::Read)?;
        let id = self.client.backups().map().await?.cluster_id;
        let id: String = id.iter().map(|byte| format!("{byte:02x}")).collect();
        let cluster = archive.choose_cluster(Some(&id)).await.map_err(failure)?;
        Catalog::load(&archive, &cluster).await.map_err(failure)
    }

    /// Finishes the command if no range needs recovery. Returns `None` if restored keyspaces may
    /// still have to be renamed.
    async fn finish_if_unneeded(&self, plan: &RecoveryPlan) -> Result<Option<Exit>> {
        let map = self.client.backups().map().await?;
        if let Some(member) = map.nodes.iter().find(|node| plan.lost.contains(&NodeId(node.id))) {
            return Err(refused(format!(
                "every range still has a majority, so nothing needs recovery; remove each lost \
                 node with `holdfast cluster drain {0} --wait` and `holdfast cluster remove {0}`",
                member.id
            )));
        }
        let has_suffix =
            |one: &Keyspace| !one.suspended && one.name.ends_with(&format!("-{}", one.id));
        if self.arguments.from.is_some() && map.keyspaces.iter().any(has_suffix) {
            return Ok(None);
        }
        let mut report = Report::new(plan.clone().into(), false);
        if let Some(store) = self.arguments.from.as_ref().filter(|_| !plan.lost.is_empty()) {
            // The store only makes the advice more precise.
            let catalog = self.load(store).await.ok();
            let mut backups = catalog.iter().flat_map(Catalog::newest_first);
            let before = backups.find(|one| one.summary.recoveries < map.recoveries);
            let warning = format!(
                "a finished recovery can no longer be compared with the store; if it ran without \
                 --from, {}",
                late_remedy(before.map_or("BACKUP", |one| one.summary.id.as_str()))
            );
            self.note(&format!("warning: {warning}"));
            report.warnings.push(warning);
        }
        let sentence = if plan.lost.is_empty() {
            "nothing to do: all nodes respond, and every range has a majority"
        } else {
            "nothing to do: the nodes are removed, and every range has a majority"
        };
        say(self.cli, sentence, &report.result_json()).map(Some)
    }

    /// Compares `plan` with the store, if there is one.
    async fn report(&self, plan: RecoveryPlan) -> Result<Report> {
        let Some(catalog) = &self.catalog else {
            // Scripts that name the lost nodes of a cluster without backups need no further flag.
            let planned =
                recover::plan_without_store(self.client, plan, self.arguments.lost.is_empty());
            return Ok(Report::new(planned.await.map_err(failure)?, false));
        };
        let preference =
            if self.arguments.keep_survivors { Preference::Survivors } else { Preference::Newest };
        self.note("comparing the remaining replicas with the store");
        let planned = recover::plan(self.client, catalog, &plan.lost, preference).await;
        let plan = planned.map_err(|error| {
            if error.is_damage() {
                failure(error).context("nothing was changed; --allow-partial skips damaged backups")
            } else {
                failure(error)
            }
        })?;
        Ok(Report::new(plan, true))
    }

    /// Prints the plan, and returns whether to carry it out.
    fn confirm(&self, report: &Report) -> Result<bool> {
        let confirmation = self.arguments.confirmation;
        let plan = report.to_confirm();
        let RecoverArgs { allow_partial, empty, from, .. } = self.arguments;
        let remedy = match from {
            Some(_) => "Correct that, or accept it with --allow-partial",
            None => "Add --from STORE to use the backups, or --allow-partial to do without them",
        };
        let accepts = |kind| *allow_partial || *empty && kind == GapKind::Absent;
        let required = report.plan.verdict.require(accepts, "the recovery", remedy);
        if let Some(refusal) = required.err().filter(|_| !confirmation.dry_run) {
            self.note(plan.text.trim_end());
            return Err(refused(refusal.to_string()));
        }
        let phrase = match lost_nodes(&report.plan.cluster) {
            nodes if nodes.is_empty() => "recover".to_owned(),
            nodes => format!("lose {nodes}"),
        };
        confirmation.ask_for(&phrase, self.cli.output, &plan)
    }

    fn unrecoverable(&self) -> Unrecoverable {
        match (&self.catalog, self.arguments.empty || self.arguments.allow_partial) {
            (Some(_), _) => Unrecoverable::Suspended,
            (None, true) => Unrecoverable::Empty,
            (None, false) => Unrecoverable::Refuse,
        }
    }

    /// Restores the data that the recovered cluster waits for, and prints the result.
    async fn finish(
        &self,
        mut report: Report,
        done: RecoveryPlan,
        warnings: Vec<String>,
    ) -> Result<Exit> {
        let confirmed = std::mem::replace(&mut report.plan.cluster, done);
        report.warnings.extend(warnings);
        let remedy =
            "the cluster is recovered, but not all ranges are restored; repeat the command";
        self.fill(&confirmed, &mut report).await.map_err(|error| error.context(remedy))?;
        report.warnings.iter().for_each(|warning| self.note(&format!("warning: {warning}")));
        let relies_on_store = |range: &RangeRecovery| {
            matches!(range.backup, BackupComparison::Newer | BackupComparison::OnlyCopy)
        };
        if confirmed.ranges.iter().any(relies_on_store) && !report.plan.cluster.compares_backups() {
            return Err(unfinished(
                "a node of an older version has carried out the recovery, and has ignored the \
                 newer backups; restore them with `holdfast restore`",
            ));
        }
        say(self.cli, &report.result_text(), &report.result_json())
    }

    /// Fills the ranges that were created suspended, or puts them into service as they are.
    async fn fill(&self, confirmed: &RecoveryPlan, report: &mut Report) -> Result<()> {
        let Report { plan, warnings, .. } = report;
        let is_waiting = |range: &RangeRecovery| range.action == RecoveryAction::Fill;
        let may_wait = |range| is_waiting(range) || (self.catalog.is_some() && lacks_data(range));
        let recovery = self.client.recovery();
        let rest = if plan.cluster.ranges.iter().any(may_wait) {
            Some(recovery.plan(&plan.cluster.lost).await?)
        } else {
            None
        };
        // Another search could skip a backup that is unreadable for a moment.
        let chosen = std::mem::take(&mut plan.sources);
        for range in rest.iter().flat_map(|rest| &rest.ranges).filter(|range| is_waiting(range)) {
            // A range can get its ID only when it is created.
            let planned = confirmed.ranges.iter().find(|one| {
                lacks_data(one)
                    && one.keyspace_id == range.keyspace_id
                    && one.span.covers(range.span)
            });
            let unplanned =
                || unfinished(format!("range {} was not part of the plan", range.range.0));
            let source = chosen.get(&planned.ok_or_else(unplanned)?.range);
            let filled = self.fill_one(range.range.0, source).await?;
            plan.sources.extend(filled.map(|source| (range.range, source)));
        }
        // This only makes the cluster forget that the ranges were waiting. It must not give up
        // anything that has failed since the confirmation.
        if let Some(rest) = rest {
            let is_done = rest.ranges.iter().all(is_waiting)
                && matches!(
                    recovery.recover(&rest, Unrecoverable::Refuse).await?,
                    RecoveryOutcome::Done { .. }
                );
            if !is_done {
                return Err(unfinished("further ranges need recovery"));
            }
        }
        // Not earlier: a replacement does not resume the ranges that count as waiting.
        if let Some(catalog) = &self.catalog {
            let notes = recover::restore_names(self.client, catalog).await;
            warnings.extend(notes.map_err(failure)?);
        }
        Ok(())
    }

    /// Puts one range into service, and returns the backup that it was filled from.
    async fn fill_one(
        &self,
        range_id: u64,
        chosen: Option<&RangeSource>,
    ) -> Result<Option<RangeSource>> {
        let Some(catalog) = self.catalog.as_ref().filter(|_| chosen.is_some()) else {
            let RecoverArgs { empty, allow_partial, .. } = *self.arguments;
            assert!(empty || allow_partial, "a range without a source is a gap");
            self.client.backups().resume(FillRequest { range_id }).await?;
            return Ok(None);
        };
        self.note(&format!("restoring range {range_id}"));
        let filled = fill_range(self.client, catalog, range_id, chosen, &()).await;
        Ok(filled.map_err(failure)?.map(|(source, _)| source).or_else(|| chosen.cloned()))
    }

    fn note(&self, text: &str) {
        if self.cli.output != Output::Json {
            output::note(text);
        }
    }
}
