//! Fills a model of ranges from random chains, with interruptions and a second process.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join};
use holdfast_client::Client;
use holdfast_env::Clock;
use holdfast_model::{LeaseId, Span, position};
use holdfast_wire::v1::{
    BackupPart, BackupReadRequest, BackupReadResponse, FillResponse, Header, ImportRequest,
    KeyVersion, SavedAuthRecord, SavedLease,
};
use parking_lot::Mutex;

use super::cursor::RestoreId;
use super::fill::Fill;
use super::import::BatchLimits;
use super::target::{RangeClient, TargetRange};
use super::{Options, Plan, Point, Selection, select};
use crate::catalog::Catalog;
use crate::newest::RestoreSources;
use crate::test_chain::{Chain, Cut};
use crate::verdict::{self, KeyspaceState, KnownBackups, find_gaps};
use crate::{Error, Result, Snapshot, TimeSpec};

const RESTORE: RestoreId = RestoreId { command: 1, cut: 2, base: 3 };
/// The clock of the ranges, which is far from the wall time.
const CLOCK_MS: u64 = 50_000;
/// The time from the cut to the restore.
const PASSED_MS: u64 = 700;

/// Suspended ranges that accept what real ones accept.
struct Cluster {
    targets: Vec<TargetRange>,
    wall_ms: u64,
    /// Locked because requests share it.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    cursors: BTreeMap<u64, Bytes>,
    keys: BTreeMap<Bytes, KeyVersion>,
    leases: BTreeMap<u64, SavedLease>,
    /// As the last complete fill reported it.
    left_out: u64,
    auth: Vec<SavedAuthRecord>,
    /// Whether the response to each import that is applied gets lost.
    loses_responses: bool,
    /// Whether reads leave out the first key.
    loses_a_key: bool,
}

impl Cluster {
    fn new(spans: Vec<Span>, cut: &Cut) -> Self {
        let targets = (0..).zip(spans).map(|(id, span)| TargetRange { id, keyspace_id: 1, span });
        Self { targets: targets.collect(), wall_ms: cut.wall_ms + PASSED_MS, state: <_>::default() }
    }

    async fn fill(&self, snapshot: &Snapshot, records: u64, shift_ttls: bool) -> Result<u64> {
        let batch = BatchLimits { records, bytes: usize::MAX };
        let (name, observer) = ("shop", &());
        let fill =
            Fill { ranges: self, snapshot, restore: RESTORE, shift_ttls, batch, name, observer };
        let filled = fill.run(&self.targets).await?;
        self.state.lock().left_out = filled.left_out;
        Ok(filled.keys)
    }

    fn apply(&self, request: ImportRequest) -> Result<FillResponse> {
        assert!(request.cursor > request.after);
        let span = self.targets[request.range_id as usize].span;
        let state = &mut *self.state.lock();
        let cursor = state.cursors.entry(request.range_id).or_default();
        if *cursor == request.after {
            *cursor = request.cursor;
            for lease in request.leases {
                assert!(span.contains(LeaseId(lease.id).position()));
                assert!(state.leases.insert(lease.id, lease).is_none());
            }
            for version in request.versions {
                assert!(span.contains(position(&version.key)));
                let lease = version.lease_id;
                let is_local = lease != 0 && span.contains(LeaseId(lease).position());
                assert!(!is_local || state.leases.contains_key(&lease));
                assert!(state.keys.insert(version.key.clone(), version).is_none(), "twice");
            }
            state.auth.extend(request.auth);
            if state.loses_responses {
                return Err(Error::Interrupted);
            }
        }
        Ok(FillResponse {
            header: Some(Header { clock_ms: CLOCK_MS, ..<_>::default() }),
            suspended: true,
            cursor: cursor.clone(),
            wall_ms: self.wall_ms,
            ..<_>::default()
        })
    }

    /// Returns a page of up to three keys.
    fn page(&self, request: &BackupReadRequest) -> BackupReadResponse {
        let span = Span { start: request.start, end: request.end };
        let state = self.state.lock();
        let mut page = BackupReadResponse { end: request.end, ..<_>::default() };
        if request.part() == BackupPart::Leases {
            page.leases.extend(state.leases.values().cloned());
            page.leases.retain(|lease| span.contains(LeaseId(lease.id).position()));
        } else {
            let keys = state.keys.values().skip(state.loses_a_key.into());
            let is_due =
                |v: &&KeyVersion| v.key > request.cursor && span.contains(position(&v.key));
            page.versions.extend(keys.filter(is_due).take(3).cloned());
            page.next = page.versions.last().map(|last| last.key.clone()).unwrap_or_default();
        }
        page
    }

    fn assert_restored(&self, cut: &Cut, passed_ms: u64, context: &str) {
        let is_owned = |position| self.targets.iter().any(|target| target.span.contains(position));
        let mut expected = BTreeMap::new();
        for (key, (version, left_ms)) in cut.live.clone() {
            let has_lease = version.lease_id == 0 || cut.leases.contains(&version.lease_id);
            if has_lease && is_owned(position(&key)) {
                let expires_at_ms = if left_ms == 0 { 0 } else { CLOCK_MS + left_ms - passed_ms };
                expected.insert(key, KeyVersion { expires_at_ms, ..version });
            }
        }
        let state = self.state.lock();
        assert!(
            state.keys == expected,
            "{context}: {:?}, {:?}",
            state.keys.keys(),
            expected.keys()
        );
        let owned = cut.live.keys().filter(|key| is_owned(position(key))).count();
        assert_eq!(state.left_out, (owned - expected.len()) as u64, "{context}");
        let leases = cut.leases.iter().filter(|id| is_owned(LeaseId(**id).position()));
        assert_eq!(BTreeSet::from_iter(state.leases.keys()), leases.collect(), "{context}");
    }
}

impl RangeClient for Cluster {
    fn import(&self, request: ImportRequest) -> BoxFuture<'_, Result<FillResponse>> {
        Box::pin(async move {
            holdfast_runtime::yield_now().await;
            self.apply(request)
        })
    }

    fn read(&self, request: BackupReadRequest) -> BoxFuture<'_, Result<BackupReadResponse>> {
        Box::pin(async move { Ok(self.page(&request)) })
    }
}

#[tokio::test]
async fn every_cut_is_restored_into_any_ranges() {
    let thirds = [(0, 5 << 60), (5 << 60, 11 << 60), (11 << 60, 0)];
    let thirds = thirds.map(|(start, end)| Span { start, end });
    for seed in 0..12 {
        let chain = Chain::random(seed).await;
        for cut in &chain.cuts {
            let snapshot = chain.snapshot(cut).await;
            let rings = [1, 2, 16].map(Span::split_ring).into_iter();
            for spans in rings.chain([thirds.to_vec(), vec![thirds[1]]]) {
                let shifts_ttls = chain.random.below(2) == 0;
                let cluster = Cluster::new(spans, cut);
                let keys = cluster.fill(&snapshot, 4, shifts_ttls).await.unwrap();
                let passed_ms = if shifts_ttls { 0 } else { PASSED_MS };
                cluster.assert_restored(cut, passed_ms, &format!("seed {seed}"));
                assert_eq!(keys, cluster.state.lock().keys.len() as u64);
            }
        }
    }
}

#[tokio::test]
async fn restore_continues_at_every_cursor() {
    for seed in 0..6 {
        let chain = Chain::random(seed).await;
        let cut = &chain.cuts[chain.cuts.len() - 2];
        let snapshot = chain.snapshot(cut).await;
        for ranges in [1, 4] {
            let cluster = Cluster::new(Span::split_ring(ranges), cut);
            cluster.state.lock().loses_responses = true;
            let mut attempts = 0;
            while let Err(error) = cluster.fill(&snapshot, 1, false).await {
                assert_eq!(error, Error::Interrupted);
                attempts += 1;
            }
            assert!(attempts > cluster.state.lock().keys.len());
            cluster.assert_restored(cut, PASSED_MS, &format!("seed {seed}"));
        }
    }
}

#[tokio::test]
async fn two_processes_import_each_record_once() {
    for seed in 0..12 {
        let chain = Chain::random(seed).await;
        let cut = chain.cuts.last().unwrap();
        let snapshot = chain.snapshot(cut).await;
        let cluster = Cluster::new(Span::split_ring(1 << (seed % 3)), cut);
        let both = join(cluster.fill(&snapshot, 2, false), cluster.fill(&snapshot, 5, false)).await;
        assert_eq!(both.0.unwrap(), both.1.unwrap());
        cluster.assert_restored(cut, PASSED_MS, &format!("seed {seed}"));
    }
}

#[tokio::test]
async fn users_of_an_etcd_keyspace_are_imported_once_and_in_order() {
    let mut chain = Chain::new(1, 1);
    let record = |name: &'static str| SavedAuthRecord { name: name.into(), content: "x".into() };
    chain.auth = ["role/root", "user/root", "~settings"].map(record).to_vec();
    chain.change(10);
    chain.back_up().await;
    let snapshot = chain.snapshot(&chain.cuts[0]).await;
    let cluster = Cluster::new(vec![Span::ALL], &chain.cuts[0]);
    cluster.state.lock().loses_responses = true;
    while cluster.fill(&snapshot, 2, false).await == Err(Error::Interrupted) {}
    assert_eq!(cluster.state.lock().auth, chain.auth);
}

#[tokio::test]
async fn range_that_lacks_a_key_fails_its_verification() {
    let chain = Chain::random(1).await;
    let cluster = Cluster::new(Span::split_ring(2), &chain.cuts[0]);
    cluster.state.lock().loses_a_key = true;
    let error = cluster.fill(&chain.snapshot(&chain.cuts[0]).await, 9, false).await.unwrap_err();
    assert!(error.is_damage() && error.to_string().contains("digest"), "{error}");
}

#[tokio::test]
async fn keys_are_restored_with_a_lease_of_any_span() {
    for ranges in [1, 4] {
        let mut chain = Chain::new(1, ranges);
        for number in 0..16 {
            chain.put(&format!("key/{number}"), "value".into(), LeaseId::new(0, 1).0, 0);
        }
        chain.back_up().await;
        let (cut, snapshot) = (&chain.cuts[0], chain.snapshot(&chain.cuts[0]).await);
        // The last target is a single range without the lease, as after a recovery.
        let rings = [1, 4, 16].map(Span::split_ring).into_iter();
        for spans in rings.chain([vec![Span::split_ring(2)[1]]]) {
            let cluster = Cluster::new(spans, cut);
            assert!(cluster.fill(&snapshot, 9, true).await.unwrap() > 0);
            cluster.assert_restored(cut, 0, &format!("a backup of {ranges} ranges"));
            assert_eq!(cluster.state.lock().left_out, 0);
        }
    }
}

#[tokio::test]
async fn keyspace_that_has_split_is_restored_into_ranges_as_wide_as_its_widest() {
    for (ranges, splits, expected) in [(8, 0, 8), (1, 1, 2), (4, 3, 4), (4_096, 0, 256)] {
        let mut chain = Chain::new(1, ranges);
        chain.change(20);
        chain.back_up().await;
        (0..splits).for_each(|_| chain.split());
        chain.change(20);
        chain.back_up().await;
        let cut = chain.cuts.last().unwrap();
        let snapshot = chain.snapshot(cut).await;
        assert_eq!(snapshot.undivided_ranges(), expected);
        let cluster = Cluster::new(Span::split_ring(expected), cut);
        cluster.fill(&snapshot, 100, true).await.unwrap();
        cluster.assert_restored(cut, 0, &format!("{ranges} ranges and {splits} splits"));
    }
}

#[tokio::test]
async fn time_selects_the_last_cut_at_or_before_it() {
    let chain = Chain::random(3).await;
    let catalog = chain.catalog().await;
    let last_ms = chain.cuts.last().unwrap().wall_ms;
    let choose = async |point, selection| {
        let options = Options { point, selection, ..Options::default() };
        let now = Duration::from_millis(last_ms + 500);
        let at_ms = select::latest_ms(&catalog, &options.point, now)?;
        select::choose(&catalog, &options, at_ms).await.map(|found| found.0.base.cut.wall_ms)
    };
    for cut in &chain.cuts {
        for point in [
            Point::Time(TimeSpec::At(cut.wall_ms)),
            Point::Time(TimeSpec::At(cut.wall_ms + 999)),
            Point::Time(TimeSpec::Ago(Duration::from_millis(last_ms - cut.wall_ms))),
            Point::Cut { backup: cut.backup.clone(), wall_ms: cut.wall_ms },
        ] {
            assert_eq!(choose(point, None).await, Ok(cut.wall_ms));
        }
    }
    assert_eq!(choose(Point::Latest, None).await, Ok(last_ms));
    assert_eq!(choose(chain.backups[0].id.parse().unwrap(), None).await, Ok(chain.cuts[0].wall_ms));
    let early = choose(Point::Time(TimeSpec::At(chain.cuts[0].wall_ms - 1)), None).await;
    assert!(early.unwrap_err().to_string().contains("the earliest is of 2027-"));
    let other = Selection { keyspace: "other".into(), ..Selection::default() };
    let unknown = choose(Point::Latest, Some(other)).await;
    assert!(unknown.unwrap_err().to_string().contains("no backup with keyspace \"other\""));
}

#[tokio::test]
async fn id_selects_the_full_backup_that_shares_the_cut_of_an_increment() {
    let chain = Chain::random(3).await;
    let id = chain.back_up_again().await;
    let catalog = chain.catalog().await;
    let options = Options { point: id.parse().unwrap(), ..Options::default() };
    let backup_cut = select::choose(&catalog, &options, None).await.unwrap().0.base;
    assert!(backup_cut.backup.summary.id == id && backup_cut.is_own_cut());
}

/// Callers run these as tasks.
#[allow(dead_code)]
fn futures_are_send(client: &Client, catalog: &Catalog, plan: &mut Plan, clock: &dyn Clock) {
    fn is_send(_: impl Send) {}
    is_send(super::plan(client, catalog, &Options::default(), clock));
    is_send(super::run(client, catalog, plan, &()));
    is_send(super::fill_range(client, catalog, 1, None, &()));
    is_send(crate::verify::verify(catalog, &[], crate::verify::Depth::Quick, &()));
}

#[tokio::test]
async fn partial_restore_that_continues_still_reports_what_it_skips() {
    let chain = Chain::random(3).await;
    let object = format!("{}/000001.data", chain.backups.last().unwrap().directory());
    chain.archive.store().delete(&object).await.unwrap();
    let catalog = chain.catalog().await;
    let options = Options { allow_partial: true, ..Options::default() };
    let (sources, skipped) = select::choose(&catalog, &options, Some(u64::MAX)).await.unwrap();
    let again = RestoreSources::find(&catalog, sources.hash()).unwrap();
    let held = KeyspaceState::of(
        &again.open(&catalog, crate::test_chain::KEYSPACE_ID).await.unwrap(),
        <_>::default(),
    );
    let state =
        verdict::ResultState { keyspaces: vec![held], ..verdict::ResultState::of(again.base) };
    let (catalog, at_ms) = (&catalog, Some(u64::MAX));
    let known_backups =
        KnownBackups { catalog, at_ms, is_wanted: &|_| true, prefix: b"", schedules: &[] };
    let gaps = find_gaps(&state, &known_backups).await.gaps;
    assert!(
        !skipped.is_empty() && gaps[0].backup.as_ref() == Some(&chain.backups.last().unwrap().id)
    );
}
