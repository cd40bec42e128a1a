//! Backups and restores in simulated clusters: under random faults, and in handwritten schedules.

use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_backup::Archive;
use holdfast_backup::catalog::Catalog;
use holdfast_backup::create::{Created, Job};
use holdfast_backup::format::Scope;
use holdfast_backup::restore::{self, Selection};
use holdfast_backup::store::{Listing, MemoryStore, Store, StoreError, StoreFuture};
use holdfast_client::{Client, History, Splits};
use holdfast_runtime::sleep;
use holdfast_testkit::check::CUT_PROCESS;
use holdfast_testkit::sim::{Options, run_with};
use holdfast_testkit::workload::Kind;
use holdfast_wire::v1::ReplaceKeyspaceRequest;

use crate::runs::{assert_good, assert_holds};

const SHOP: &str = "shop";
/// Long enough for the history of the keyspace to end.
const HISTORY_ENDS: Duration = Duration::from_secs(20);

/// `BACKUP_SEED` and `BACKUP_RUNS` select other seeds.
#[test]
fn a_restore_to_every_cut_equals_the_history_at_that_cut() {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let first = number("BACKUP_SEED").unwrap_or(2);
    for seed in first..first + number("BACKUP_RUNS").unwrap_or(1) {
        let options = Options::swarm(seed);
        let workloads = Kind::ALL.to_vec();
        let ranges = options.ranges.max(2);
        let report = run_with(seed, Options { has_backups: true, workloads, ranges, ..options });
        assert_good(&report);
        assert!(report.history.operations().any(|operation| operation.process == CUT_PROCESS));
    }
}

/// A store that can be full.
#[derive(Default)]
struct Disk {
    objects: MemoryStore,
    is_full: AtomicBool,
}

impl Store for Disk {
    fn location(&self) -> String {
        self.objects.location()
    }

    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> StoreFuture<'a, ()> {
        if self.is_full.load(Ordering::Relaxed) {
            return Box::pin(async move { Err(StoreError::Full { object: name.into() }) });
        }
        self.objects.put(name, content)
    }

    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> StoreFuture<'a, Bytes> {
        self.objects.get(name, range)
    }

    fn list<'a>(&'a self, directory: &'a str) -> StoreFuture<'a, Listing> {
        self.objects.list(directory)
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        self.objects.delete(name)
    }
}

/// A keyspace with a short history, and its backups.
struct Shop {
    client: Client,
    disk: Arc<Disk>,
    job: Job,
}

impl Shop {
    async fn back_up(&self) -> holdfast_backup::Result<Created> {
        self.job.create(Default::default(), pending()).await
    }

    /// Restores the last backup under `name`.
    async fn restore(&self, name: &str) -> Client {
        let cluster = self.job.archive.choose_cluster(None).await.unwrap();
        let catalog = Catalog::load(&self.job.archive, &cluster).await.unwrap();
        let selection =
            Selection { keyspace: SHOP.into(), name: name.into(), ..Default::default() };
        let options = restore::Options { selection: Some(selection), ..Default::default() };
        let plan = restore::plan(&self.client, &catalog, &options, &*self.job.clock).await;
        restore::run(&self.client, &catalog, &mut plan.unwrap(), &()).await.unwrap();
        self.client.keyspace(name)
    }

    /// Writes until the versions from before are no longer in the history.
    async fn outlast_history(&self) {
        for _ in 0..HISTORY_ENDS.as_secs() {
            self.client.put("clock", "tick").send().await.unwrap();
            sleep(Duration::from_secs(1)).await;
        }
    }
}

async fn keys(client: &Client) -> Vec<Bytes> {
    client.scan("").collect().await.unwrap().into_iter().map(|entry| entry.key).collect()
}

/// Runs `scene` against three nodes without faults.
fn play(scene: impl AsyncFnOnce(Shop) + Send + 'static) {
    let options = Options { nodes: 3, ..Options::calm(1) };
    assert_holds(1, options, move |cluster| {
        let limit = Duration::from_secs(300);
        cluster.run_until_up()?;
        let peers = cluster.peer_addresses();
        let (environment, _) = cluster.client_parts();
        let is_done = Arc::new(AtomicBool::new(false));
        let done = is_done.clone();
        cluster.run_client("operator", Duration::from_secs(30), move |client| async move {
            client.cluster().splits(Splits::Never).init(&peers, 0).await.unwrap();
            let history = Some(History::Duration(Duration::from_secs(1)));
            client.cluster().create_keyspace(SHOP, 1, 0, history).await.unwrap();
            let disk = Arc::new(Disk::default());
            let archive = Archive::new(disk.clone(), Vec::new());
            let scope = Scope { keyspaces: vec![SHOP.into()], ..Scope::default() };
            let source = Arc::new(client.backups());
            let job = Job::new(source, archive, scope, environment.clock, environment.entropy);
            scene(Shop { client: client.keyspace(SHOP), disk, job }).await;
            done.store(true, Ordering::Relaxed);
        });
        cluster.run_until("the scene ends", limit, |_| is_done.load(Ordering::Relaxed))
    });
}

#[test]
fn an_increment_follows_a_failed_backup_however_short_the_history() {
    play(async |shop| {
        shop.client.put("before", "1").send().await.unwrap();
        shop.back_up().await.unwrap();
        shop.outlast_history().await;
        shop.disk.is_full.store(true, Ordering::Relaxed);
        shop.back_up().await.unwrap_err();
        assert_eq!(keys(&shop.restore("previous").await).await, ["before"]);
        shop.disk.is_full.store(false, Ordering::Relaxed);
        shop.outlast_history().await;
        let summary = shop.back_up().await.unwrap().summary;
        assert!(!summary.is_full() && !summary.keyspaces[0].is_base, "{summary:?}");
        assert_eq!(keys(&shop.restore("next").await).await, ["before", "clock"]);
    });
}

#[test]
fn keys_that_were_deleted_between_backups_stay_deleted() {
    play(async |shop| {
        for key in ["kept", "one", "prefix/a", "prefix/b"] {
            shop.client.put(key, "1").send().await.unwrap();
        }
        shop.back_up().await.unwrap();
        shop.client.delete("one").send().await.unwrap();
        shop.client.delete_prefix("prefix/").send().await.unwrap();
        assert!(!shop.back_up().await.unwrap().summary.is_full());
        assert_eq!(keys(&shop.restore("copy").await).await, ["kept"]);
    });
}

#[test]
fn no_revision_repeats_even_if_a_backup_is_restored_twice() {
    play(async |shop| {
        let put = async |client: &Client| client.put("key", "1").send().await.unwrap().revision;
        put(&shop.client).await;
        shop.back_up().await.unwrap();
        put(&shop.client).await;
        let lost = put(&shop.client).await;
        let first = put(&shop.restore("first").await).await;
        let second = put(&shop.restore("second").await).await;
        assert!(lost < first && first < second, "{lost:?}, {first:?}, {second:?}");
    });
}

#[test]
fn a_refill_resumes_no_range_of_a_replaced_keyspace() {
    play(async |shop| {
        let cluster = shop.back_up().await.unwrap().summary.cluster;
        let backups = shop.client.backups();
        let map = backups.current_map().await.unwrap();
        let id = map.keyspaces.iter().find(|keyspace| keyspace.name == SHOP).unwrap().id;
        let range_id = map.ranges.iter().find(|range| range.keyspace_id == id).unwrap().id;
        let new = shop.client.cluster().create_keyspace("new", 1, 0, None).await.unwrap();
        let (name, with, with_id) = (SHOP.into(), new.name, new.id.0);
        let request = ReplaceKeyspaceRequest { name, with, with_id, ..Default::default() };
        backups.replace_keyspace(request).await.unwrap();
        let catalog = Catalog::load(&shop.job.archive, &cluster).await.unwrap();
        for _ in 0..2 {
            let filled = restore::fill_range(&shop.client, &catalog, range_id, None, &()).await;
            let error = filled.unwrap_err().to_string();
            assert!(error.contains("stays suspended"), "{error}");
        }
    });
}
