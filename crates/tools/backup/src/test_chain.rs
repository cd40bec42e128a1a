//! Test fixture: random chains (a full backup and increments) of one keyspace, with the expected
//! state at each *cut*, a point in time that can be restored.
//!
//! Keys are hashed to shards, each of which owns a *span* of the hashes. A `SpanPoint` is the
//! revision and the clock of one span. Keys with the same `{tag}` have the same hash. The `Archive`
//! is the store of the backups with their encryption keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use holdfast_env::Entropy;
use holdfast_model::{LeaseId, Span, position};
use holdfast_wire::v1::{KeyVersion, Keyspace, SavedAuthRecord, SavedLease};
use xxhash_rust::xxh3::xxh3_64;

use crate::catalog::{BackupCut, Catalog};
use crate::format::{
    CutSummary, FRAME_BYTES, Key, KeyspaceBackup, KeyspaceSummary, MANIFEST, Manifest, Record, Run,
    SpanBackup, SpanPoint, Summary, Writer, backup_id, pack_cuts,
};
use crate::store::{MemoryStore, Store};
use crate::{Archive, Snapshot};

pub const CLUSTER: &str = "0123456789abcdef0123456789abcdef";
pub const KEYSPACE_ID: u64 = 7;

#[derive(Debug)]
pub struct Random(AtomicU64);

impl Random {
    pub fn new(seed: u64) -> Self {
        Self(AtomicU64::new(xxh3_64(&seed.to_le_bytes())))
    }

    pub fn below(&self, bound: u64) -> u64 {
        self.u64() % bound
    }
}

impl Entropy for Random {
    fn fill(&self, buffer: &mut [u8]) {
        for chunk in buffer.chunks_mut(8) {
            let number = xxh3_64(&self.0.fetch_add(1, Ordering::Relaxed).to_le_bytes());
            chunk.copy_from_slice(&number.to_le_bytes()[..chunk.len()]);
        }
    }
}

/// The state of the keyspace at one cut.
#[derive(Clone, Debug, Default)]
pub struct Cut {
    pub backup: String,
    pub wall_ms: u64,
    pub points: Vec<SpanPoint>,
    /// The keys that exist and have not expired, each with the time that it has left, or 0.
    pub live: BTreeMap<Bytes, (KeyVersion, u64)>,
    /// The leases that the backups before and after the cut list, since a cut alone records none.
    pub leases: BTreeSet<u64>,
}

/// A keyspace that changes, splits and is backed up.
pub struct Chain {
    pub store: Arc<MemoryStore>,
    pub archive: Archive,
    pub cuts: Vec<Cut>,
    pub backups: Vec<Summary>,
    pub auth: Vec<SavedAuthRecord>,
    pub random: Arc<Random>,
    /// The versions since the last backup.
    pub changes: Vec<KeyVersion>,
    keys: BTreeMap<Bytes, KeyVersion>,
    leases: BTreeSet<u64>,
    points: Vec<SpanPoint>,
    wall_ms: u64,
    /// The index in `cuts` of the cut at which the last backup was taken.
    saved: Option<usize>,
}

impl Chain {
    pub fn new(seed: u64, ranges: u32) -> Self {
        let store = Arc::new(MemoryStore::default());
        let keys = Vec::from_iter(seed.is_multiple_of(2).then(|| Key::new([1; 32])));
        let point = |span: Span| SpanPoint { span, revision: 1, clock_ms: 9_000 + span.start % 7 };
        Self {
            archive: Archive::new(store.clone(), keys),
            store,
            cuts: Vec::new(),
            backups: Vec::new(),
            auth: Vec::new(),
            random: Arc::new(Random::new(seed)),
            changes: Vec::new(),
            keys: BTreeMap::new(),
            leases: BTreeSet::new(),
            points: Span::split_ring(ranges).into_iter().map(point).collect(),
            wall_ms: 1_800_000_000_000,
            saved: None,
        }
    }

    /// Returns a full backup and up to three increments, with cuts and splits between them.
    pub async fn random(seed: u64) -> Self {
        let mut chain = Self::new(seed, 1 << (seed / 2 % 3));
        chain.change(40);
        chain.back_up().await;
        for _ in 0..=chain.random.below(3) {
            for _ in 0..chain.random.below(3) {
                chain.change(12);
                chain.cut();
            }
            if chain.random.below(3) == 0 {
                chain.split();
            }
            chain.change(12);
            chain.back_up().await;
        }
        chain
    }

    /// Makes random changes.
    pub fn change(&mut self, count: usize) {
        for _ in 0..count {
            let key = format!(
                "{}/{}",
                ["a", "ab", "b"][self.random.below(3) as usize],
                self.random.below(12)
            );
            let value = Bytes::from(self.random.u64().to_string());
            let tag = format!("{{{}}}", self.random.below(3));
            let lease = LeaseId::new(position(tag.as_bytes()), 1 + self.random.below(2) as u32).0;
            match self.random.below(24) {
                0 => self.put(&key, vec![value[0]; FRAME_BYTES + 1].into(), 0, 0),
                1..=2 => self.revoke(lease),
                3..=6 => self.put(&(key + &tag), value, lease, 0),
                7..=10 => self.put(&key, value, 0, 1 + self.random.below(3_000)),
                11..=16 => self.delete(&key.into()),
                _ => self.put(&key, value, 0, 0),
            }
        }
    }

    pub fn put(&mut self, key: &str, value: Bytes, lease_id: u64, ttl_ms: u64) {
        let key = Bytes::from(key.to_owned());
        let SpanPoint { revision, clock_ms, .. } = self.next_revision(&key);
        let old = self.keys.get(&key);
        let version = KeyVersion {
            key: key.clone(),
            value,
            revision,
            create_revision: old.map_or(revision, |old| old.create_revision),
            version: old.map_or(1, |old| old.version + 1),
            lease_id,
            expires_at_ms: if ttl_ms == 0 { 0 } else { clock_ms + ttl_ms },
            ordinal: 0,
        };
        self.leases.extend((lease_id != 0).then_some(lease_id));
        self.changes.push(version.clone());
        self.keys.insert(key, version);
    }

    pub fn delete(&mut self, key: &Bytes) {
        if self.keys.remove(key).is_some() {
            let revision = self.next_revision(key).revision;
            self.changes.push(KeyVersion { key: key.clone(), revision, ..<_>::default() });
        }
    }

    pub fn revoke(&mut self, lease: u64) {
        self.leases.remove(&lease);
        let attached = self.keys.values().filter(|version| version.lease_id == lease);
        for key in attached.map(|version| version.key.clone()).collect::<Vec<_>>() {
            self.delete(&key);
        }
    }

    /// Records a cut, a second after the previous one.
    pub fn cut(&mut self) {
        self.wall_ms += 1_000;
        self.points.iter_mut().for_each(|point| point.clock_ms += 1_000);
        let mut live = BTreeMap::new();
        for (key, version) in &self.keys {
            let clock_ms = point_of(&self.points, position(key)).clock_ms;
            if version.expires_at_ms == 0 || version.expires_at_ms > clock_ms {
                let left_ms = version.expires_at_ms.saturating_sub(clock_ms);
                live.insert(key.clone(), (version.clone(), left_ms));
            }
        }
        let (wall_ms, points) = (self.wall_ms, self.points.clone());
        self.cuts.push(Cut { wall_ms, points, live, ..Cut::default() });
    }

    /// Takes a cut, and writes a backup of it: a full one at first, and then increments.
    pub async fn back_up(&mut self) {
        self.cut();
        let first = self.saved.map_or(self.cuts.len() - 1, |saved| saved + 1);
        let summary = self.write(self.saved, first).await;
        let before = self.saved.map(|saved| self.cuts[saved].leases.clone()).unwrap_or_default();
        for cut in &mut self.cuts[first..] {
            cut.backup.clone_from(&summary.id);
            cut.leases.clone_from(&self.leases);
            cut.leases.extend(before.iter().filter(|_| cut.wall_ms < self.wall_ms));
        }
        self.backups.push(summary);
        self.saved = Some(self.cuts.len() - 1);
        self.changes.clear();
    }

    /// Writes a full backup of the last cut, and returns its ID.
    pub async fn back_up_again(&self) -> String {
        self.write(None, self.cuts.len() - 1).await.id
    }

    pub async fn catalog(&self) -> Catalog {
        Catalog::load(&self.archive, CLUSTER).await.unwrap()
    }

    pub async fn snapshot(&self, cut: &Cut) -> Snapshot {
        let catalog = self.catalog().await;
        let backup = catalog.backup(&cut.backup).unwrap();
        let cut = backup.summary.cuts.iter().find(|found| found.wall_ms == cut.wall_ms).unwrap();
        Snapshot::open(&catalog, BackupCut { backup, cut }, KEYSPACE_ID).await.unwrap()
    }

    pub fn split(&mut self) {
        let index = self.random.below(self.points.len() as u64) as usize;
        let left = self.points[index];
        let middle = left.span.start + left.span.end.wrapping_sub(left.span.start + 1) / 2 + 1;
        self.points[index].span.end = middle;
        let span = Span { start: middle, end: left.span.end };
        self.points.insert(index + 1, SpanPoint { span, ..left });
    }

    fn next_revision(&mut self, key: &[u8]) -> SpanPoint {
        let point = self.points.iter_mut().find(|point| point.span.contains(position(key)));
        let point = point.unwrap();
        point.revision += 1;
        *point
    }

    /// Writes the cuts from the index `first` on, as an increment of the cut `since` if it is set.
    async fn write(&self, since: Option<usize>, first: usize) -> Summary {
        // As in a schedule, a second backup of a cut sorts after the first.
        let is_second = since.is_none() && self.saved.is_some();
        let id = backup_id(self.wall_ms + u64::from(is_second), self.random.u64() as u32);
        let writer = Writer::new(&self.archive, format!("{CLUSTER}/{id}"), self.random.clone());
        let writer = writer.with_object_bytes(1_500);
        let mut spans = Vec::new();
        for point in &self.points {
            let earlier = since.map(|since| point_of(&self.cuts[since].points, point.span.start));
            spans.push(self.write_span(&writer, *point, earlier).await);
        }
        let cuts = &self.cuts[first..];
        let previous = self.backups.last().filter(|_| since.is_some());
        let (name, is_base) = ("shop".to_owned(), since.is_none());
        let mut manifest = Manifest { key_id: self.archive.key().map(Key::id), ..<_>::default() };
        manifest.contents.objects = writer.finish().await.unwrap();
        manifest.contents.keyspaces.push(KeyspaceBackup {
            settings: Keyspace { id: KEYSPACE_ID, name: name.clone(), ranges: 1, ..<_>::default() },
            is_base,
            spans,
            cuts: pack_cuts(cuts.iter().map(|cut| (cut.wall_ms, &cut.points[..]))),
        });
        let cut = |cut: &Cut| CutSummary { wall_ms: cut.wall_ms, ..<_>::default() };
        manifest.summary = Summary {
            cluster: CLUSTER.into(),
            previous: previous.map(|previous| previous.id.clone()).unwrap_or_default(),
            chain: previous.map_or(&id, |previous| &previous.chain).clone(),
            id,
            cut_id: self.wall_ms,
            cuts: cuts.iter().map(cut).collect(),
            keyspaces: vec![KeyspaceSummary {
                id: KEYSPACE_ID,
                name,
                is_base,
                is_suspended: false,
            }],
            ..<_>::default()
        };
        let content = manifest.encode(self.archive.key(), &*self.random).unwrap();
        let name = format!("{}/{MANIFEST}", manifest.summary.directory());
        self.store.put(&name, content).await.unwrap();
        manifest.summary
    }

    async fn write_span(
        &self,
        writer: &Writer,
        point: SpanPoint,
        earlier: Option<SpanPoint>,
    ) -> SpanBackup {
        let SpanPoint { span, revision, .. } = point;
        let mut versions = match earlier {
            Some(_) => self.changes.clone(),
            None => self.keys.values().cloned().collect(),
        };
        versions.retain(|version| span.contains(position(&version.key)));
        versions.sort_by(|a, b| a.key.cmp(&b.key));
        let leases = self.leases.iter().filter(|id| span.contains(LeaseId(**id).position()));
        let leases = leases.map(|id| SavedLease { id: *id, ttl_ms: 5_000, owner: "ann".into() });
        SpanBackup {
            start: span.start,
            end: span.end,
            since: earlier.map_or(revision, |earlier| earlier.revision),
            upto: revision,
            versions: self.write_run(writer, versions).await,
            leases: self.write_run(writer, leases.collect()).await,
            auth: self.write_run(writer, self.auth.clone()).await,
            is_missing: false,
        }
    }

    async fn write_run<R: Record + Clone>(&self, writer: &Writer, records: Vec<R>) -> Run {
        let mut run = Run::default();
        for frame in records.chunks(1 + self.random.below(6) as usize) {
            writer.append(&mut run, frame.to_vec()).await.unwrap();
        }
        run
    }
}

fn point_of(points: &[SpanPoint], position: u64) -> SpanPoint {
    *points.iter().find(|point| point.span.contains(position)).unwrap()
}
