//! A model cluster, a store that can fail, and a plain restore to compare backups with.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_backup::catalog::{BackupCut, Catalog};
use holdfast_backup::create::{Event, Job, Observer, Options};
use holdfast_backup::format::{Key, Scope, Summary, cluster_name};
use holdfast_backup::store::{Listing, MemoryStore, Store, StoreError, StoreFuture};
use holdfast_backup::{Archive, Result};
use holdfast_env::{Clock, Entropy};
use holdfast_model::position;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::model::{CLUSTER_ID, Keys, Keyspace, Model, State};

pub const HOUR: Duration = Duration::from_secs(3600);

/// Decides the outcome of a put or delete: `None` performs it, and otherwise it fails with the
/// error, after it was performed if the flag is set.
pub type Trouble = Box<dyn FnMut(&str) -> Option<(StoreError, bool)> + Send>;

pub struct World {
    pub model: Arc<Model>,
    pub store: Arc<Flaky>,
    pub events: Arc<Events>,
    pub job: Job,
}

#[derive(Default)]
pub struct Flaky {
    pub inner: MemoryStore,
    pub on_put: Mutex<Option<Trouble>>,
    pub on_get: Mutex<Option<Trouble>>,
    pub on_delete: Mutex<Option<Trouble>>,
    pub server: Mutex<Option<String>>,
    pub bytes_read: AtomicU64,
}

#[derive(Default)]
pub struct Events(pub Mutex<Vec<Event>>);

/// The clock of the runtime, which begins at the end of 2026.
#[derive(Debug)]
struct Paused(Instant);

/// Bytes that are different each time, but the same in each run.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl World {
    /// Returns a cluster with 40 keys in each of `shop`, which has four ranges, and `jobs`.
    pub fn new() -> Self {
        let clock = Arc::new(Paused(Instant::now()));
        let model = Arc::new(Model { clock: clock.clone(), state: Mutex::default() });
        let (store, events) = (Arc::<Flaky>::default(), Arc::<Events>::default());
        let archive = Archive::new(store.clone(), Vec::new());
        let entropy = Arc::<Counter>::default();
        let job = Job::new(model.clone(), archive, Scope::default(), clock, entropy);
        let job = Job { observer: events.clone(), object_bytes: 1024, ..job };
        let world = Self { model, store, events, job };
        world.with(|state| {
            for (name, ranges) in [("shop", 4), ("jobs", 1)] {
                state.create(name, ranges);
                (0..40).for_each(|n| state.keyspace(name).write(&format!("key/{n}"), Some("old")));
            }
        });
        world
    }

    pub fn with<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut self.model.state.lock())
    }

    pub fn use_keys(&mut self, keys: &[u8]) {
        let keys = keys.iter().map(|byte| Key::new([*byte; 32])).collect();
        self.job.archive = Archive::new(self.store.clone(), keys);
    }

    /// Overwrites, adds and deletes a key in each keyspace.
    pub fn change(&self, round: u64) {
        for keyspace in self.model.state.lock().keyspaces.values_mut() {
            keyspace.write(&format!("key/{}", round % 40), Some(&format!("round {round}")));
            keyspace.write(&format!("new/{}", round % 50), Some("new"));
            keyspace.write(&format!("key/{}", (round * 7 + 3) % 40), None);
        }
    }

    pub async fn try_create(&self, full: bool) -> Result<Summary> {
        let created = self.job.create(Options { full, ..Options::default() }, pending()).await;
        created.map(|created| created.summary)
    }

    pub async fn create(&self) -> Summary {
        self.try_create(false).await.unwrap()
    }

    pub async fn catalog(&self) -> Catalog {
        Catalog::load(&self.job.archive, &cluster_name(&CLUSTER_ID)).await.unwrap()
    }

    /// Returns whether the text of an event contains `text`.
    pub fn reported(&self, text: &str) -> bool {
        self.events.0.lock().iter().any(|event| format!("{event:?}").contains(text))
    }

    /// Checks each recorded cut against the cluster's keys at that time, and returns their number.
    pub async fn check_cuts(&self) -> usize {
        let catalog = self.catalog().await;
        for backup_cut in catalog.backup_cuts() {
            let mut expected = self.with(|state| state.cuts[&backup_cut.cut.wall_ms].clone());
            expected.retain(|name, _| !backup_cut.cut.lacking.contains(name));
            let prefix = &backup_cut.backup.summary.scope.prefix;
            expected.values_mut().for_each(|keys| keys.retain(|key, _| key.starts_with(prefix)));
            assert_eq!(restored(&catalog, backup_cut).await, expected, "{backup_cut:?}");
        }
        catalog.backup_cuts().len()
    }
}

/// Returns the keys of each keyspace at `backup_cut`, by replaying all runs.
pub async fn restored(catalog: &Catalog, backup_cut: BackupCut<'_>) -> BTreeMap<String, Keys> {
    let mut keyspaces = BTreeMap::new();
    for keyspace in backup_cut.keyspaces() {
        let resolved = catalog.resolve(backup_cut, keyspace.id).await.unwrap();
        let mut replay = Keyspace::default();
        for layer in &resolved.layers {
            for span in &layer.spans {
                let mut reader = layer.objects.versions(span, 100);
                let mut previous = None;
                while let Some(version) = reader.next().await.unwrap() {
                    let place = (version.key.clone(), version.revision);
                    assert!(span.span().contains(position(&version.key)));
                    assert!(previous.replace(place.clone()) < Some(place.clone()));
                    assert_eq!(replay.versions.insert(place, version), None);
                }
            }
        }
        let point = |key: &[u8]| resolved.points.iter().find(|at| at.span.contains(position(key)));
        keyspaces.insert(keyspace.name.clone(), replay.keys_at(|key| point(key).unwrap().revision));
    }
    keyspaces
}

pub fn failed(object: &str) -> StoreError {
    StoreError::Failed { action: "write", object: object.into(), reason: "timeout".into() }
}

impl Store for Flaky {
    fn location(&self) -> String {
        self.inner.location()
    }

    fn server(&self) -> Option<String> {
        self.server.lock().clone()
    }

    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> StoreFuture<'a, ()> {
        match self.on_put.lock().as_mut().and_then(|trouble| trouble(name)) {
            None => self.inner.put(name, content),
            Some((error, false)) => Box::pin(ready(Err(error))),
            Some((error, true)) => {
                Box::pin(async move { self.inner.put(name, content).await.and(Err(error)) })
            }
        }
    }

    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> StoreFuture<'a, Bytes> {
        assert!(!range.is_empty());
        if let Some((error, _)) = self.on_get.lock().as_mut().and_then(|trouble| trouble(name)) {
            return Box::pin(ready(Err(error)));
        }
        Box::pin(async move {
            let content = self.inner.get(name, range).await?;
            self.bytes_read.fetch_add(content.len() as u64, Ordering::Relaxed);
            Ok(content)
        })
    }

    fn list<'a>(&'a self, directory: &'a str) -> StoreFuture<'a, Listing> {
        self.inner.list(directory)
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        match self.on_delete.lock().as_mut().and_then(|trouble| trouble(name)) {
            None => self.inner.delete(name),
            Some((error, _)) => Box::pin(ready(Err(error))),
        }
    }
}

impl Observer for Events {
    fn event(&self, event: Event) {
        self.0.lock().push(event);
    }
}

impl Clock for Paused {
    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }

    fn wall(&self) -> Duration {
        Duration::from_secs(1_798_670_470) + self.monotonic()
    }
}

impl Entropy for Counter {
    fn fill(&self, buffer: &mut [u8]) {
        for chunk in buffer.chunks_mut(8) {
            let count = self.0.fetch_add(1, Ordering::Relaxed);
            let bytes = xxhash_rust::xxh3::xxh3_64(&count.to_le_bytes()).to_le_bytes();
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
    }
}
