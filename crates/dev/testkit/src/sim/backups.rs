//! Runs a backup schedule during the *storm*, the period with faults of a simulated run. Afterwards
//! it restores and checks every *cut*: each consistent state that the backups have recorded.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cluster::{Cluster, Violation};
use super::load::KEYSPACE;
use crate::history::Recorder;
use crate::restores::Restores;
use crate::transactions::Transactions;

/// The deadline of requests.
const DEADLINE: Duration = Duration::from_secs(4);
/// The number of cuts during a storm, if they are at least a second apart.
const CUTS_PER_STORM: u32 = 12;

/// The client of a run that creates and restores backups.
pub(super) struct Backups {
    /// Notified to stop the schedule, and then to begin the restores.
    stop: Arc<Notify>,
    restore: Arc<Notify>,
    end: Arc<Mutex<Option<Result<usize, String>>>>,
}

impl Backups {
    /// Starts the schedule.
    pub(super) fn begin(
        cluster: &mut Cluster,
        storm: Duration,
        recorder: &Recorder,
        transactions: Option<Transactions>,
    ) -> Self {
        let [stop, restore] = [(); 2].map(|()| Arc::new(Notify::new()));
        let end = Arc::default();
        let backups = Self { stop: stop.clone(), restore: restore.clone(), end: Arc::clone(&end) };
        let (environment, _) = cluster.client_parts();
        let recorder = recorder.clone();
        let period = (storm / CUTS_PER_STORM).max(Duration::from_secs(1));
        cluster.run_client("b", DEADLINE, move |client| async move {
            let restores = Restores::new(&client.keyspace(KEYSPACE), &environment, &recorder);
            let restores = restores.with_transactions(transactions);
            let outcome = async {
                restores.back_up(period, stop.notified()).await?;
                restore.notified().await;
                restores.check_every_cut().await
            };
            let outcome = outcome.await;
            *end.lock() = Some(outcome);
        });
        backups
    }

    /// Stops the schedule.
    pub(super) fn stop(&self) {
        self.stop.notify_one();
    }

    /// Restores every cut, and adds the cuts to the history.
    pub(super) fn finish(&self, cluster: &mut Cluster, limit: Duration) -> Result<(), Violation> {
        self.restore.notify_one();
        cluster.run_until("every cut is restored", limit, |_| self.end.lock().is_some())?;
        let outcome = self.end.lock().take().expect("the client has ended");
        let count = outcome.map_err(|why| Violation(format!("backups: {why}")))?;
        cluster.say(format_args!("{count} cuts were restored"));
        Ok(())
    }
}
