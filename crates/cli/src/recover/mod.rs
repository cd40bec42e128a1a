//! `holdfast cluster recover`: rebuilds the ranges that have permanently lost their majority.

mod report;

use std::collections::BTreeMap;

use anyhow::Result;
use clap::{Args, ValueHint};
use holdfast_backup::catalog::Catalog;
use holdfast_backup::restore::{RangeSource, fill_range};
use holdfast_client::{
    Client, Error, NodeId, RangeId, RangeRecovery, RecoveryAction, RecoveryOutcome, RecoveryPlan,
    Unrecoverable,
};
use holdfast_stores::Access;
use holdfast_wire::v1::FillRequest;

use self::report::{Report, lost_nodes};
use crate::args::settings::Unquoted;
use crate::args::{Cli, Output};
use crate::backup::store::{ArchiveOptions, failure};
use crate::cluster::say;
use crate::confirm::Confirmation;
use crate::exit::{Exit, refused, unfinished};
use crate::{output, session};

/// Plans that one command presents. A plan becomes worse only if something else fails meanwhile.
const PLANS_MAX: usize = 4;

/// The arguments of `holdfast cluster recover`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Comma-separated IDs of the nodes that will never return. All other nodes must be running.
    #[arg(long, value_name = "NODE", value_delimiter = ',', required = true)]
    #[arg(value_parser = Unquoted(str::parse::<u64>))]
    lost: Vec<u64>,
    /// Restore the ranges of which no replica remains from the last backup in this store.
    #[arg(long, value_name = "STORE", value_hint = ValueHint::DirPath)]
    from: Option<String>,
    /// Continue without the data of ranges of which no replica remains. With --from, this applies
    /// only to those that have no backup.
    #[arg(long)]
    empty: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    archive: ArchiveOptions,
}

/// One command, while it runs.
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

/// Adds the remedy for a lost majority to an error of a command that needs range 0.
pub fn with_remedy(error: Error) -> anyhow::Error {
    let may_lack_quorum = error.is_retryable() || error.is_unknown();
    let error = anyhow::Error::from(error);
    match may_lack_quorum {
        true => error.context(
            "the command needs a majority of the system range (range 0); if that is permanently \
             lost, see `holdfast cluster recover` and `holdfast backup create --salvage`",
        ),
        false => error,
    }
}

impl Recovery<'_> {
    async fn run(mut self) -> Result<Exit> {
        let lost: Vec<NodeId> = self.arguments.lost.iter().copied().map(NodeId).collect();
        let mut plan = self.client.recovery().plan(&lost).await?;
        if plan.ranges.is_empty() && !plan.is_unfinished {
            return self.without_need(&plan).await;
        }
        if let Some(store) = &self.arguments.from {
            let archive = self.arguments.archive.open(store, Access::Read)?;
            let id = self.client.backups().map().await?.cluster_id;
            let id: String = id.iter().map(|byte| format!("{byte:02x}")).collect();
            let cluster = archive.choose_cluster(Some(&id)).await.map_err(failure)?;
            self.catalog = Some(Catalog::load(&archive, &cluster).await.map_err(failure)?);
        }
        for asked in 0..PLANS_MAX {
            let report = self.report(plan).await?;
            match self.confirm(&report) {
                Ok(true) => {}
                Ok(false) => return Ok(Exit::Done),
                Err(error) if asked == 0 => return Err(error),
                Err(_) => {
                    return Err(unfinished(
                        "the new plan was not carried out, but the nodes may already refuse the \
                         lost ones; repeat the command to finish the recovery",
                    ));
                }
            }
            match self.client.recovery().recover(&report.plan, self.unrecoverable()).await? {
                RecoveryOutcome::Done { plan, warnings } => {
                    let report = Report { plan, ..report };
                    self.fill(&report).await?;
                    return self.finish(&report, &warnings);
                }
                RecoveryOutcome::Worse(worse) => plan = worse,
            }
            if self.cli.output != Output::Json {
                output::note("The recovery has stopped, because it would lose more than planned.");
            }
        }
        Err(unfinished(
            "the plan keeps changing; check the remaining nodes, and repeat the command",
        ))
    }

    /// Ends a command for which no range needs recovery.
    async fn without_need(&self, plan: &RecoveryPlan) -> Result<Exit> {
        let map = self.client.backups().map().await?;
        if let Some(member) = map.nodes.iter().find(|node| plan.lost.contains(&NodeId(node.id))) {
            return Err(refused(format!(
                "every range still has a majority, so nothing needs recovery; remove each lost \
                 node with `holdfast cluster drain {0} --wait` and `holdfast cluster remove {0}`",
                member.id
            )));
        }
        let report = Report { plan: plan.clone(), sources: BTreeMap::new(), backup_ms: None };
        let sentence = "nothing to do: the nodes are removed, and every range has a majority";
        say(self.cli, sentence, &report.result_json(&[]))
    }

    /// Looks up the backups that matter for `plan`.
    async fn report(&self, plan: RecoveryPlan) -> Result<Report> {
        let mut sources = BTreeMap::new();
        if let Some(catalog) = &self.catalog {
            for range in plan.ranges.iter().filter(|range| lacks_data(range)) {
                let found = RangeSource::find(catalog, range.keyspace_id.0, range.span).await;
                sources.extend(found.map_err(failure)?.map(|source| (range.range, source)));
            }
        }
        let schedules = self.client.backups().status(NodeId(0)).await?.backups;
        let backup_ms = schedules.into_iter().filter_map(|one| Some(one.last?.cut_wall_ms)).max();
        Ok(Report { plan, sources, backup_ms })
    }

    /// Prints the plan, and returns whether to carry it out.
    fn confirm(&self, report: &Report) -> Result<bool> {
        let RecoverArgs { confirmation, empty, from, .. } = self.arguments;
        let plan = report.to_confirm();
        let is_open =
            |one: &&RangeRecovery| lacks_data(one) && !report.sources.contains_key(&one.range);
        let open = report.plan.ranges.iter().find(is_open);
        if let Some(open) = open.filter(|_| !empty && !confirmation.dry_run) {
            if self.cli.output != Output::Json {
                output::note(plan.text.trim_end());
            }
            let remedy = match from {
                Some(_) => "the store has no backup of it; add --empty",
                None => "add --from STORE to restore it from the last backup, or --empty",
            };
            return Err(refused(format!(
                "the data of range {} (keyspace {:?}) is lost; {remedy} to continue without it",
                open.range.0, open.keyspace
            )));
        }
        let phrase = format!("lose {}", lost_nodes(&report.plan));
        confirmation.ask_for(&phrase, self.cli.output, &plan)
    }

    fn unrecoverable(&self) -> Unrecoverable {
        match (&self.catalog, self.arguments.empty) {
            (Some(_), _) => Unrecoverable::Suspended,
            (None, true) => Unrecoverable::Empty,
            (None, false) => Unrecoverable::Refuse,
        }
    }

    /// Fills the ranges that were created suspended, or puts them into service as they are.
    async fn fill(&self, report: &Report) -> Result<()> {
        let is_waiting = |range: &RangeRecovery| range.action == RecoveryAction::Fill;
        let may_wait = |range| is_waiting(range) || (self.catalog.is_some() && lacks_data(range));
        if !report.plan.ranges.iter().any(may_wait) {
            return Ok(());
        }
        let filled = async {
            let recovery = self.client.recovery();
            let plan = recovery.plan(&report.plan.lost).await?;
            for range in plan.ranges.iter().filter(|range| is_waiting(range)) {
                self.fill_one(range.range, report.sources.contains_key(&range.range)).await?;
            }
            // This only makes the cluster forget that the ranges were waiting. It must not give up
            // anything that has failed since the confirmation.
            if plan.ranges.iter().all(is_waiting) {
                recovery.recover(&plan, Unrecoverable::Refuse).await?;
            }
            anyhow::Ok(())
        };
        let remedy =
            "the cluster is recovered, but not all ranges are restored; repeat the command";
        filled.await.map_err(|error| error.context(remedy))
    }

    async fn fill_one(&self, RangeId(range_id): RangeId, has_backup: bool) -> Result<()> {
        match self.catalog.as_ref().filter(|_| has_backup) {
            Some(catalog) => {
                if self.cli.output != Output::Json {
                    output::note(&format!("restoring range {range_id}"));
                }
                fill_range(self.client, catalog, range_id, 0, &()).await.map_err(failure)?;
            }
            None if self.arguments.empty => {
                self.client.backups().resume(FillRequest { range_id }).await?;
            }
            None => return Err(refused(format!("range {range_id} was not part of the plan"))),
        }
        Ok(())
    }

    fn finish(&self, report: &Report, warnings: &[String]) -> Result<Exit> {
        if self.cli.output != Output::Json {
            warnings.iter().for_each(|warning| output::note(&format!("warning: {warning}")));
        }
        say(self.cli, &report.result_text(), &report.result_json(warnings))
    }
}

/// Whether no replica with the data of the range remains.
fn lacks_data(range: &RangeRecovery) -> bool {
    matches!(range.action, RecoveryAction::Recreate | RecoveryAction::Fill)
}
