//! Backs up the keyspace of a workload while it runs, and then restores every recorded cut.
//!
//! A *cut* is one revision per range, which together form a consistent state to restore. A *chain*
//! is a full backup with the incremental backups that build on it.
//!
//! The content of each cut is added to the clients' history as a scan, so that the checkers compare
//! it with what clients saw. Each cut is also restored into a different number of ranges, and read
//! back.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_backup::catalog::{BackupCut, Catalog};
use holdfast_backup::create::{Job, ResponseFuture, Source, Timetable};
use holdfast_backup::format::{Key, Scope};
use holdfast_backup::restore::{self, Options, Point as RestorePoint, Selection};
use holdfast_backup::store::MemoryStore;
use holdfast_backup::{Archive, Snapshot};
use holdfast_checkers::transactions::Row;
use holdfast_client::{Backups, Client, Environment, Error};
use holdfast_model::{NodeId, position};
use holdfast_runtime::sleep;
use holdfast_wire::v1;
use parking_lot::Mutex;

use crate::check::CUT_PROCESS;
use crate::history::{Answer, Item, Level, Outcome, Output, Placed, Point, Recorder, Request};
use crate::transactions::{PREFIX, Transactions};

/// The sizes of pages and objects. They are small, so that a backup has several of each.
const PAGE_BYTES: u32 = 1 << 10;
const OBJECT_BYTES: usize = 64 << 10;
/// The numbers of cuts per backup, and of backups per chain.
const CUTS_PER_BACKUP: u32 = 3;
const BACKUPS_PER_CHAIN: u32 = 3;
/// The number of attempts at a step while the cluster recovers, and the pause between them.
const ATTEMPTS_MAX: u32 = 60;
const PAUSE: Duration = Duration::from_millis(500);

/// A cut, with the times of its request and its response.
type TimedCut = (v1::CutResponse, (u64, u64));

/// The backups of one keyspace.
pub struct Restores {
    client: Client,
    job: Job,
    source: Arc<TimedSource>,
    transactions: Option<Transactions>,
}

impl Restores {
    /// Prepares encrypted backups of the keyspace of `client`, whose history `recorder` has.
    pub fn new(client: &Client, environment: &Environment, recorder: &Recorder) -> Self {
        let cuts = Mutex::default();
        let source =
            Arc::new(TimedSource { backups: client.backups(), recorder: recorder.clone(), cuts });
        let key = Key::new([7; 32]);
        let archive = Archive::new(Arc::new(MemoryStore::default()), vec![key]);
        let scope = Scope { keyspaces: vec![client.keyspace_name().into()], ..Scope::default() };
        let (clock, entropy) = (environment.clock.clone(), environment.entropy.clone());
        let job = Job::new(source.clone(), archive, scope, clock, entropy);
        let job = Job { page_bytes: PAGE_BYTES, object_bytes: OBJECT_BYTES, ..job };
        Self { client: client.clone(), job, source, transactions: None }
    }

    /// Adds the keys of `transactions` in each cut to their own history.
    #[must_use]
    pub fn with_transactions(self, transactions: Option<Transactions>) -> Self {
        Self { transactions, ..self }
    }

    /// Runs a schedule with a cut every `period` until `stop` completes, and then one more backup.
    ///
    /// # Errors
    /// The last backup fails for half a minute.
    pub async fn back_up(
        &self,
        period: Duration,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<(), String> {
        let every = period * CUTS_PER_BACKUP;
        let full_every = every * BACKUPS_PER_CHAIN;
        let timetable = Timetable { every, full_every, keep: None, points: Some(period) };
        self.job.run(timetable, stop).await.map_err(|error| format!("the schedule: {error}"))?;
        let last = async || self.job.create(Default::default(), std::future::pending()).await;
        patiently("the last backup", last).await?;
        let name = self.job.schedule.clone();
        let request = v1::ForgetScheduleRequest { name };
        let forget = async || self.source.backups.forget_schedule(request.clone()).await;
        patiently("forgetting the schedule", forget).await.map(drop)
    }

    /// Adds every recorded cut to the history, and checks its restore. Returns their number.
    ///
    /// # Errors
    /// A backup cannot be read or restored, or a restored keyspace differs from its backup.
    pub async fn check_every_cut(&self) -> Result<usize, String> {
        let archive = &self.job.archive;
        let cluster = archive.choose_cluster(None).await.map_err(text)?;
        let catalog = Catalog::load(archive, &cluster).await.map_err(text)?;
        if let Some(backup) = catalog.unreadable().first() {
            return Err(backup.error.to_string());
        }
        let mut count = 0;
        for moment in catalog.backup_cuts() {
            let Some(keyspace) = moment.keyspace(self.client.keyspace_name()) else { continue };
            let snapshot = Snapshot::open(&catalog, moment, keyspace.id).await.map_err(text)?;
            let entries = self.record(&snapshot).await?;
            // Fewer ranges merge spans, and more ranges divide them.
            let others = [1, 2, 4].into_iter().filter(|n| *n != snapshot.settings().ranges);
            let ranges = others.cycle().nth(count).expect("a cycle has no end");
            let name = format!("restored-{count}");
            let checked = async {
                self.restore(&catalog, moment, &name, ranges).await?;
                self.compare(&name, entries).await
            };
            let id = &moment.backup.summary.id;
            checked.await.map_err(|why| format!("cut {} of {id}: {why}", moment.cut.wall_ms))?;
            count += 1;
        }
        Ok(count)
    }

    /// Adds the content of a cut to the history, and returns it.
    async fn record(&self, snapshot: &Snapshot) -> Result<BTreeMap<Bytes, Item>, String> {
        let mut stored: Vec<_> =
            snapshot.points().iter().map(|p| (p.revision, p.clock_ms)).collect();
        // A span that splits while it is read may be stored as two, at the same point.
        stored.dedup();
        let point = |span: &v1::CutSpan| {
            let point = span.point.unwrap_or_default();
            Point { range: point.range_id, revision: point.revision, clock_ms: point.clock_ms }
        };
        let matches_stored = |(cut, _): &&TimedCut| {
            let points = cut.spans.iter().map(point);
            let mut points: Vec<_> = points.map(|p| (p.revision, p.clock_ms)).collect();
            points.dedup();
            points == stored
        };
        let cut = self.source.cuts.lock().iter().find(matches_stored).cloned();
        let (cut, times) = cut.ok_or_else(|| format!("no cut had the points {stored:?}"))?;
        let mut items = BTreeMap::new();
        let mut entries = snapshot.entries();
        while let Some(entry) = entries.next().await.map_err(text)? {
            let v1::KeyVersion { key, value, revision, version, .. } = entry.version.clone();
            let item = Item {
                value: String::from_utf8_lossy(&value).into_owned(),
                revision,
                create: entry.version.create_revision,
                version,
                lease: entry.version.lease_id,
                expires_ms: entry.version.expires_at_ms,
            };
            items.insert(key, item);
        }
        let placed = |(key, item): (&Bytes, &Item)| {
            let span = cut.spans.iter().rfind(|span| span.start <= position(key));
            let range = span.map_or(0, |span| point(span).range);
            Placed { range, key: String::from_utf8_lossy(key).into_owned(), item: item.clone() }
        };
        let points = cut.spans.iter().map(point).collect();
        let mut entries: Vec<Placed> = items.iter().map(placed).collect();
        if let Some(transactions) = &self.transactions {
            let own = entries.extract_if(.., |placed| placed.key.starts_with(PREFIX));
            let row = |Placed { key, item, .. }| Row {
                key,
                value: item.value,
                version: item.version,
                revision: item.revision,
            };
            // A backup has whole transactions and their causes, but need not show one instant.
            transactions.check_total(&Vec::from_iter(own.map(row)));
        }
        let output = Output::Scanned { points, entries };
        let outcome = Outcome::Done(Answer { point: Point::default(), age_ms: None, output });
        let request = Request::Scan { prefix: String::new(), level: Level::Linearizable };
        self.source.recorder.ended_at(CUT_PROCESS, times, request, outcome);
        Ok(items)
    }

    async fn restore(
        &self,
        catalog: &Catalog,
        moment: BackupCut<'_>,
        name: &str,
        ranges: u32,
    ) -> Result<(), String> {
        let keyspace = self.client.keyspace_name().into();
        let backup = moment.backup.summary.id.clone();
        let options = Options {
            point: RestorePoint::Cut { backup, wall_ms: moment.cut.wall_ms },
            selection: Some(Selection { keyspace, prefix: Bytes::new(), name: name.into() }),
            ranges: Some(ranges),
            ..Options::default()
        };
        let plan = async || restore::plan(&self.client, catalog, &options, &*self.job.clock).await;
        let mut plan = patiently("the plan", plan).await?;
        let mut attempts = 0;
        loop {
            attempts += 1;
            match restore::run(&self.client, catalog, &mut plan, &()).await {
                Ok(_) => return Ok(()),
                Err(failure) if failure.is_permanent || attempts == ATTEMPTS_MAX => {
                    return Err(format!("the restore: {failure}"));
                }
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    /// Compares a restored keyspace with its cut, and drops it.
    async fn compare(&self, name: &str, mut expected: BTreeMap<Bytes, Item>) -> Result<(), String> {
        let restored = self.client.keyspace(name);
        for entry in patiently("the scan", async || restored.scan("").collect().await).await? {
            // The expiry time is on the clock of another range.
            let plain = |item: Item| Item { expires_ms: item.expires_ms.min(1), ..item };
            let found = plain(crate::kv::item(&entry));
            let saved = expected.remove(&entry.key).map(plain);
            if saved.as_ref() != Some(&found) {
                return Err(format!("{:?} was restored as {found:?}, not {saved:?}", entry.key));
            }
        }
        if let Some(lost) =
            expected.iter().find(|(_, item)| item.lease == 0 && item.expires_ms == 0)
        {
            return Err(format!("{lost:?} was not restored"));
        }
        if let Some(transactions) = &self.transactions {
            transactions.check_restored_leases(&restored).await?;
        }
        let drop = async || match self.client.cluster().drop_keyspace(name).await {
            Err(Error::UnknownKeyspace(_)) => Ok(()),
            dropped => dropped,
        };
        patiently("the drop", drop).await
    }
}

fn text(error: impl Display) -> String {
    error.to_string()
}

/// Retries `attempt` until it succeeds, at most [`ATTEMPTS_MAX`] times.
pub(crate) async fn patiently<T, E: Display>(
    what: &str,
    attempt: impl AsyncFn() -> Result<T, E>,
) -> Result<T, String> {
    for _ in 1..ATTEMPTS_MAX {
        if let Ok(result) = attempt().await {
            return Ok(result);
        }
        sleep(PAUSE).await;
    }
    attempt().await.map_err(|error| format!("{what}: {error}"))
}

/// A backup source that records every cut with its request and response times.
struct TimedSource {
    backups: Backups,
    recorder: Recorder,
    /// Locked because the schedule takes cuts concurrently.
    cuts: Mutex<Vec<TimedCut>>,
}

impl Source for TimedSource {
    fn cut(&self, request: v1::CutRequest) -> ResponseFuture<'_, v1::CutResponse> {
        Box::pin(async move {
            let call = self.recorder.now();
            let cut = self.backups.cut(request).await?;
            self.cuts.lock().push((cut.clone(), (call, self.recorder.now())));
            Ok(cut)
        })
    }

    fn read(&self, request: v1::BackupReadRequest) -> ResponseFuture<'_, v1::BackupReadResponse> {
        Source::read(&self.backups, request)
    }

    fn release_marks(
        &self,
        request: v1::ReleaseMarksRequest,
    ) -> ResponseFuture<'_, v1::ReleaseMarksResponse> {
        Source::release_marks(&self.backups, request)
    }

    fn update_schedule(
        &self,
        request: v1::UpdateScheduleRequest,
    ) -> ResponseFuture<'_, v1::UpdateScheduleResponse> {
        Source::update_schedule(&self.backups, request)
    }

    fn list_schedules(&self) -> ResponseFuture<'_, v1::ListSchedulesResponse> {
        Source::list_schedules(&self.backups)
    }

    fn claim_schedule(
        &self,
        request: v1::ClaimScheduleRequest,
    ) -> ResponseFuture<'_, v1::ClaimScheduleResponse> {
        Source::claim_schedule(&self.backups, request)
    }

    fn export_users(
        &self,
        request: v1::ExportUsersRequest,
    ) -> ResponseFuture<'_, v1::ExportUsersResponse> {
        Source::export_users(&self.backups, request)
    }

    fn current_map(&self) -> ResponseFuture<'_, v1::MapResponse> {
        Source::current_map(&self.backups)
    }

    fn map(&self) -> ResponseFuture<'_, v1::MapResponse> {
        Source::map(&self.backups)
    }

    fn status(&self, node: NodeId) -> ResponseFuture<'_, v1::StatusResponse> {
        Source::status(&self.backups, node)
    }
}
