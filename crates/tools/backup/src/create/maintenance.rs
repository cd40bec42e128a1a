//! Background maintenance of a schedule: verifies each new *chain* (a full backup with its
//! increments), and prunes the chains that have expired.
//!
//! It runs in the [`Runner`], the process that creates the schedule's backups. All decisions are
//! derived from the *store*, the directory or bucket with the backups. So if another process takes
//! over the schedule, it continues where the previous one has stopped.
//!
//! A *schedule* is a named series of backups, whose state the cluster records. The *catalog* lists
//! the backups in the store. The `job` has the settings of the backups, and its `observer` receives
//! the events to print.

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_runtime::{sleep, timeout};

use super::schedule::Runner;
use super::{Event, condition};
use crate::catalog::{Backup, Catalog};
use crate::verify::{self, Depth};
use crate::{Result, prune};

/// The longest time between two searches for expired chains.
const PRUNE_EVERY: Duration = Duration::from_secs(3600);

impl Runner<'_> {
    /// Verifies and prunes after each new chain, and at least every [`PRUNE_EVERY`]. Never returns.
    pub(super) async fn maintain<T>(&self, cluster: &str) -> T {
        let mut failures = 0;
        let mut checked = String::new();
        loop {
            match self.verify_and_prune(cluster, &mut checked).await {
                Ok(()) => {
                    failures = 0;
                    let _ = timeout(PRUNE_EVERY, self.new_chain.notified()).await;
                }
                Err(error) => {
                    sleep(self.job.report_failure("verify and prune", error, &mut failures)).await
                }
            }
        }
    }

    /// `checked` is the last chain that this process verified, so a damaged one is not read again.
    async fn verify_and_prune(&self, cluster: &str, checked: &mut String) -> Result<()> {
        let job = self.job;
        let mut catalog = Catalog::load(&job.archive, cluster).await?;
        // The last successful backup, with a reading of the cluster's clock.
        let last = self.last.lock().clone();
        let is_own_full = |one: &&Backup| {
            // A backup from a time when the cluster's clock was ahead would stay the newest.
            let is_past = last.as_ref().is_none_or(|last| one.summary.id <= last.backup);
            is_past && one.summary.is_full() && one.summary.schedule == job.schedule
        };
        let newest = catalog.backups().iter().rfind(is_own_full);
        if let Some(full) = newest.filter(|one| !one.is_verified && one.summary.id != *checked) {
            self.verify(&catalog, full).await?;
            checked.clone_from(&full.summary.id);
            catalog = Catalog::load(&job.archive, cluster).await?;
        }
        self.report(&catalog).await;
        // `keep` is the retention period; without one, nothing is pruned. It counts back from the
        // earlier of the local and the cluster's clock, so one that is ahead does not shorten it.
        let (Some(keep), Some(last)) = (self.timetable.keep, last) else { return Ok(()) };
        let passed = job.clock.monotonic().saturating_sub(last.seen_at);
        let cluster_ms = last.cluster_ms.saturating_add(passed.as_millis() as u64);
        let now_ms = job.wall_ms().min(cluster_ms);
        let plan = prune::plan(&catalog, keep, now_ms, Some(&job.schedule)).await?;
        // `faults` is the damage in backups that should have replaced older ones.
        if plan.is_empty() && plan.faults.is_empty() {
            return Ok(());
        }
        let faults = plan.faults.clone();
        job.observer.event(Event::Verified(verify::Report { faults, ..Default::default() }));
        match prune::execute_plan(&catalog, &plan).await {
            Ok(()) if plan.is_empty() => {}
            Ok(()) => job.observer.event(Event::Pruned(plan)),
            // A store with a retention lock rejects deletions for days.
            Err(error) => {
                job.observer.event(Event::Failed {
                    action: "prune",
                    error,
                    retry_after: PRUNE_EVERY,
                });
            }
        }
        self.report(&Catalog::load(&job.archive, cluster).await?).await;
        Ok(())
    }

    /// Reports the damaged and the verified backups to the cluster.
    async fn report(&self, catalog: &Catalog) {
        // An empty store may just be unmounted, so it is no evidence about the backups.
        if !catalog.backups().is_empty() {
            self.job.report(condition::store_report(catalog, &self.job.schedule)).await;
        }
    }

    /// Verifies a full backup, and compares it with the chain that ends at the same point in time.
    async fn verify(&self, catalog: &Catalog, full: &Backup) -> Result<()> {
        // A *cut* is the consistent state that was backed up.
        let same_cut = catalog.backups().iter().map(|one| &one.summary);
        let same_cut = same_cut.filter(|one| one.cut_id == full.summary.cut_id);
        let ids: Vec<&str> = same_cut.map(|one| one.id.as_str()).collect();
        let report = verify::verify(catalog, &ids, Depth::Complete, &()).await?;
        if report.backups.iter().any(|one| one.id == full.summary.id && !one.is_sound) {
            // The chain is damaged, so the next backup must begin a new one.
            self.needs_full.store(true, Ordering::Relaxed);
        }
        self.job.observer.event(Event::Verified(report.clone()));
        // A store that rejects the record must not cause the chain to be read again and again.
        if let Err(error) =
            prune::record_verification(catalog, &report, Some(self.job.wall_ms())).await
        {
            self.job.warn(format!("the result of the verification was not recorded: {error}"));
        }
        Ok(())
    }
}
