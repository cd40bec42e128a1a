//! One keyspace as it was at a backed-up point in time, read from a store without a cluster.
//!
//! Terms:
//! * A *store* is the directory or bucket of the backups, and the *catalog* lists them.
//! * A *range* is a shard. Its *span* is the interval of key hashes (on the *ring*) that it owns.
//! * A *cut* is a consistent state that can be restored: one *point* (revision and clock) for each
//!   span. A backup records the cut at which it was taken, and any since the previous backup. A
//!   [`BackupCut`] is a cut together with the backup that records it.
//! * The keys are merged from *layers*: a full backup and its increments.
//! * A *salvage* is a backup taken without a quorum, which can lack spans.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use holdfast_model::Span;
use holdfast_model::limits::RANGES_PER_KEYSPACE_MAX;
use holdfast_wire::v1::{KeyVersion, Keyspace, SavedAuthRecord};

use crate::catalog::{BackupCut, Catalog, KeyspaceLayers, Layer};
use crate::format::{FRAME_BYTES, RunReader, SpanPoint};
use crate::merge::{self, FRAMES_BYTES_MAX, LeaseMerge, MERGES_MAX, MemoryBudget, Merge, Merged};
use crate::splice::splice;
use crate::store::StoreError;
use crate::{Digest, Error, Result};

/// The keys of one keyspace at one cut.
///
/// A key is *live* if it exists at the cut and has not expired by then.
pub struct Snapshot {
    /// The settings, points and layers of the keyspace.
    resolved: KeyspaceLayers,
    prefix: Bytes,
    /// The number of layers, counted from the newest, whose leases are read. A backup lists only
    /// the leases at its own cut, so a cut between two backups needs both.
    lease_layers: usize,
    /// The width on the hash ring of the widest range that keys and leases are taken from.
    width_max: u128,
}

/// A live key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its newest version. The expiry time is on the clock of the range that was backed up.
    pub version: KeyVersion,
    /// The wall time at which it expires, in milliseconds since the Unix epoch.
    pub expires_wall_ms: Option<u64>,
}

/// The live keys of a [`Snapshot`], span by span, and in order within each span.
pub struct Entries<'a> {
    snapshot: &'a Snapshot,
    spans: std::vec::IntoIter<Span>,
    merge: Option<Merge<'a>>,
}

impl Snapshot {
    /// Opens a keyspace of `backup_cut`. Cost: one request for each backup that it needs.
    ///
    /// # Errors
    /// As for [`Catalog::resolve`].
    pub async fn open(
        catalog: &Catalog,
        backup_cut: BackupCut<'_>,
        keyspace_id: u64,
    ) -> Result<Self> {
        let mut resolved = catalog.resolve(backup_cut, keyspace_id).await?;
        // The clock of a replica without a leader does not advance, which must not prolong TTLs.
        for point in resolved.points.iter_mut().filter(|_| backup_cut.backup.summary.is_salvage) {
            point.clock_ms = point.clock_ms.max(resolved.wall_ms);
        }
        let widest = resolved.points.iter().map(|point| point.span.width()).max();
        Ok(Self {
            resolved,
            prefix: Bytes::new(),
            lease_layers: if backup_cut.is_own_cut() { 1 } else { 2 },
            width_max: widest.unwrap_or(Span::ALL.width()),
        })
    }

    /// Combines `sources`: each span of `parts` is taken from the source with the given index.
    pub(crate) fn spliced(sources: Vec<Self>, parts: &[(Span, usize)]) -> Self {
        let widest = parts.iter().map(|part| sources[part.1].width_max).max();
        let sources: Vec<KeyspaceLayers> =
            sources.into_iter().map(|source| source.resolved).collect();
        Self {
            resolved: splice(&sources, parts),
            prefix: Bytes::new(),
            lease_layers: usize::MAX,
            width_max: widest.unwrap_or(Span::ALL.width()),
        }
    }

    /// Returns the first cut at or after `revision` of the keyspace `name`, in the newest backup
    /// that has that revision and the keys with `prefix`. Pass it to [`Snapshot::open`], and then
    /// call [`Snapshot::at_revision`].
    ///
    /// # Errors
    /// [`Error::Invalid`]: the keyspace has several ranges, or no backup has the revision.
    /// Otherwise a manifest cannot be read.
    pub async fn find_revision<'a>(
        catalog: &'a Catalog,
        name: &str,
        prefix: &[u8],
        revision: u64,
    ) -> Result<BackupCut<'a>> {
        let mut ranges = 1;
        let (mut below, mut above) = (None, None);
        let salvages = catalog.backups().iter().rev().filter(|one| one.summary.is_salvage);
        for backup in catalog.newest_first().into_iter().chain(salvages) {
            let Some(found) = backup.own_cut().keyspace(name) else { continue };
            if !prefix.starts_with(&backup.summary.scope.prefix) {
                continue;
            }
            let manifest = catalog.manifest(&backup.summary.id).await?;
            let Some(keyspace) = manifest.keyspace(found.id) else { continue };
            // A range that splits while it is read leaves several spans with the same revisions.
            let count = keyspace.points(backup.summary.wall_ms()).map_or(0, |points| points.len());
            let Some(span) = keyspace.spans.first().filter(|_| count == 1) else {
                ranges = count;
                continue;
            };
            // The backup has the revisions from `since` to `upto`.
            if span.upto < revision {
                below = below.max(Some(span.upto));
            } else if span.since > revision {
                above = Some(above.map_or(span.since, |above: u64| above.min(span.since)));
            } else {
                let reaches =
                    |points: Vec<SpanPoint>| points.iter().all(|p| p.revision >= revision);
                let mut cuts = backup.summary.cuts.iter();
                let cut = cuts.find(|cut| keyspace.points(cut.wall_ms).is_some_and(reaches));
                return Ok(cut.map_or(backup.own_cut(), |cut| BackupCut { backup, cut }));
            }
        }
        if let Some(unreadable) = catalog.unreadable().last() {
            return Err(unreadable.error.clone());
        }
        let nearest: Vec<String> = below.iter().chain(&above).map(u64::to_string).collect();
        Err(Error::Invalid(match nearest.is_empty() {
            true if ranges > 1 => format!(
                "keyspace {name:?} has {ranges} ranges, and each counts its own revisions; choose \
                 a time instead"
            ),
            true => format!("no backup has these keys of keyspace {name:?}"),
            false => format!(
                "no backup has revision {revision} of keyspace {name:?}; the nearest is {}",
                nearest.join(" or ")
            ),
        }))
    }

    /// Moves the snapshot back to a revision of its last backup. TTLs still count from the cut.
    ///
    /// # Panics
    /// If the cut was not found with [`Snapshot::find_revision`].
    #[must_use]
    pub fn at_revision(mut self, revision: u64) -> Self {
        let [point] = self.resolved.points.as_mut_slice() else { panic!("several ranges") };
        assert!(revision <= point.revision);
        if revision < point.revision {
            self.lease_layers = 2;
        }
        point.revision = revision;
        self
    }

    /// Limits the snapshot to the keys with `prefix`.
    #[must_use]
    pub fn with_prefix(self, prefix: Bytes) -> Self {
        Self { prefix, ..self }
    }

    /// Returns the ID, name and settings of the keyspace.
    pub fn settings(&self) -> &Keyspace {
        &self.resolved.settings
    }

    /// Returns the time of the cut.
    pub fn wall_ms(&self) -> u64 {
        self.resolved.wall_ms
    }

    /// Returns the revision and clock of each span at the cut.
    pub fn points(&self) -> &[SpanPoint] {
        &self.resolved.points
    }

    /// Returns the spans that a salvage found on no node.
    pub fn missing_spans(&self) -> Vec<Span> {
        let spans = self.layers().iter().flat_map(|layer| &layer.spans);
        spans.filter(|span| span.is_missing).map(|span| span.span()).collect()
    }

    /// Returns the live keys, including those whose lease ended soon after the cut. The stream
    /// holds at most 160 MiB, and far less unless hundreds of increments are large.
    pub fn entries(&self) -> Entries<'_> {
        Entries { snapshot: self, spans: self.sources().into_iter(), merge: None }
    }

    /// Reads every version, and returns the digest of the live keys. It calls `progress` with the
    /// number of versions that were read since the last call.
    ///
    /// # Errors
    /// An object is corrupt, is missing or cannot be read.
    pub async fn digest(&self, progress: &(dyn Fn(u64) + Sync)) -> Result<Digest> {
        let memory = MemoryBudget::new(merge::VERIFY_MEMORY_BYTES);
        let mut parts = Vec::new();
        for span in self.sources() {
            parts.push(self.digest_of(span, &memory, progress));
        }
        let mut parts = stream::iter(parts).buffer_unordered(MERGES_MAX);
        let mut digest = Digest::default();
        while let Some(part) = parts.next().await {
            digest += part?;
        }
        Ok(digest)
    }

    async fn digest_of(
        &self,
        span: Span,
        memory: &MemoryBudget,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<Digest> {
        let _memory = memory.reserve(self.layers(), span).await;
        let mut merge = self.merge(span).await?;
        merge.check_all_values();
        let mut digest = Digest::default();
        while let Some(merged) = merge.next(|_, _| true).await? {
            if self.time_left_ms(&merged) != Some(0) {
                digest.add(&merged.version);
            }
            if digest.entries.is_multiple_of(1_024) {
                progress(merge.take_progress());
            }
        }
        progress(merge.take_progress());
        Ok(digest)
    }

    /// Checks that the objects of the backups that are not in `checked` exist with their sizes.
    pub(crate) async fn check_objects(&self, checked: &mut BTreeSet<(String, u32)>) -> Result<()> {
        for layer in self.layers() {
            let runs =
                layer.spans.iter().flat_map(|span| [&span.versions, &span.leases, &span.auth]);
            let used = runs.flat_map(|run| &run.extents).map(|extent| extent.object);
            let unchecked = used.filter(|object| checked.insert((layer.backup.clone(), *object)));
            let needed: Vec<String> =
                unchecked.map(|object| layer.objects.location(object as usize)).collect();
            if needed.is_empty() {
                continue;
            }
            // Damage to other keyspaces does not matter.
            let is_needed = |error: &Error| match error {
                Error::Corrupt { object, .. } | Error::Store(StoreError::Missing { object }) => {
                    needed.contains(object)
                }
                _ => true,
            };
            if let Some(error) = layer.objects.check_sizes().await?.into_iter().find(is_needed) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Reads all that a restore of `span` needs.
    pub(crate) async fn read_back(&self, span: Span) -> Result<()> {
        for source in self.sources() {
            if merge::overlap(source, span).is_some() {
                let mut merge = self.merge(source).await?;
                while merge.next(|_, position| span.contains(position)).await?.is_some() {}
            }
        }
        // A key can have a lease of any span.
        let mut leases = self.leases(Span::ALL);
        while leases.next().await?.is_some() {}
        let mut auth = self.auth();
        while auth.next().await?.is_some() {}
        Ok(())
    }

    /// Returns the revision and clock of the cut at a position on the ring.
    pub(crate) fn point_at(&self, position: u64) -> SpanPoint {
        let after = self.points().partition_point(|point| point.span.start <= position);
        *self.points().get(after.wrapping_sub(1)).expect("a cut covers the ring")
    }

    pub(crate) fn layers(&self) -> &[Layer] {
        &self.resolved.layers
    }

    pub(crate) fn last_layer(&self) -> &Layer {
        self.layers().last().expect("a keyspace has a base")
    }

    /// Returns the spans that are merged one by one. They are those of the base, so that each run
    /// is read once, unless ranges have split so often that their frames would not fit in memory.
    pub(crate) fn sources(&self) -> Vec<Span> {
        let mut sources = Vec::new();
        for base in self.layers().iter().take(1).flat_map(|layer| &layer.spans) {
            let mut pending = vec![base.span()];
            while let Some(span) = pending.pop() {
                let parts = merge::overlapping(self.last_layer(), span);
                if parts.len() < 2 || merge::frames_bytes(self.layers(), span) <= FRAMES_BYTES_MAX {
                    sources.push(span);
                } else {
                    let middle = parts[parts.len() / 2].start;
                    pending.extend([Span { start: middle, ..span }, Span { end: middle, ..span }]);
                }
            }
        }
        sources
    }

    /// Returns the highest number of equal ranges that a new keyspace can have such that none of
    /// the ranges at the cut is divided. Before cluster version 7, that could separate a lease from
    /// its keys.
    pub(crate) fn undivided_ranges(&self) -> u32 {
        let count = Span::ALL.width() / self.width_max;
        1 << count.ilog2().min(RANGES_PER_KEYSPACE_MAX.ilog2())
    }

    pub(crate) async fn merge(&self, span: Span) -> Result<Merge<'_>> {
        Merge::open(self.layers(), self.points(), span, &self.prefix).await
    }

    /// Returns the leases around `span` that the backups before and after the cut list.
    pub(crate) fn leases(&self, span: Span) -> LeaseMerge<'_> {
        let first = self.layers().len().saturating_sub(self.lease_layers);
        LeaseMerge::new(&self.layers()[first..], span)
    }

    /// Returns the users and roles of an etcd keyspace, which has one span.
    pub(crate) fn auth(&self) -> RunReader<SavedAuthRecord> {
        let layer = self.last_layer();
        layer.objects.auth(layer.spans.first().expect("spans cover the ring"), FRAME_BYTES)
    }

    /// Returns the time that a key with a TTL had left at the cut, which is 0 if it had expired.
    pub(crate) fn time_left_ms(&self, merged: &Merged) -> Option<u64> {
        let now_ms = merged.point.clock_ms;
        let expires_at_ms = merged.version.expires_at_ms;
        (expires_at_ms != 0).then(|| expires_at_ms.saturating_sub(now_ms))
    }
}

impl Entries<'_> {
    /// Returns the next key, or `None` after the last one.
    ///
    /// # Errors
    /// An object is corrupt, is missing or cannot be read. Drop the stream then.
    pub async fn next(&mut self) -> Result<Option<Entry>> {
        loop {
            let Some(merge) = &mut self.merge else {
                let Some(span) = self.spans.next() else { return Ok(None) };
                self.merge = Some(self.snapshot.merge(span).await?);
                continue;
            };
            let Some(merged) = merge.next(|_, _| true).await? else {
                self.merge = None;
                continue;
            };
            let left_ms = self.snapshot.time_left_ms(&merged);
            if left_ms != Some(0) {
                let cut_ms = self.snapshot.wall_ms();
                let expires_wall_ms = left_ms.map(|left_ms| cut_ms.saturating_add(left_ms));
                return Ok(Some(Entry { version: detached(merged.version), expires_wall_ms }));
            }
        }
    }
}

/// Copies a version, so that it does not keep the frame that it was read from in memory.
pub(crate) fn detached(version: KeyVersion) -> KeyVersion {
    let is_own_frame = version.value.len() > FRAME_BYTES;
    let value = if is_own_frame { version.value } else { Bytes::copy_from_slice(&version.value) };
    KeyVersion { key: Bytes::copy_from_slice(&version.key), value, ..version }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::test_chain::{Chain, KEYSPACE_ID};

    async fn read(snapshot: &Snapshot) -> BTreeMap<Bytes, (KeyVersion, u64)> {
        let mut found = BTreeMap::new();
        let mut entries = snapshot.entries();
        while let Some(Entry { version, expires_wall_ms }) = entries.next().await.unwrap() {
            let left_ms = expires_wall_ms.map_or(0, |wall_ms| wall_ms - snapshot.wall_ms());
            assert!(found.insert(version.key.clone(), (version, left_ms)).is_none());
        }
        found
    }

    #[tokio::test]
    async fn every_cut_of_a_random_chain_equals_the_model() {
        for seed in 0..24 {
            let chain = Chain::random(seed).await;
            for cut in &chain.cuts {
                for prefix in ["", "a", "ab/1", "aa", "c"] {
                    let snapshot = chain.snapshot(cut).await.with_prefix(prefix.into());
                    let mut expected = cut.live.clone();
                    expected.retain(|key, _| key.starts_with(prefix.as_bytes()));
                    assert!(read(&snapshot).await == expected, "seed {seed}, prefix {prefix}");
                    let mut digest = Digest::default();
                    expected.values().for_each(|(version, _)| digest.add(version));
                    assert_eq!(snapshot.digest(&|_| ()).await, Ok(digest), "seed {seed}");
                }
            }
        }
    }

    #[tokio::test]
    async fn keyspace_of_one_range_is_read_at_every_revision() {
        let mut chain = Chain::new(1, 1);
        for revision in 2..=13 {
            chain.put("key", revision.to_string().into(), 0, 0);
            match revision {
                4 | 9 | 13 => chain.back_up().await,
                6 => chain.cut(),
                _ => {}
            }
        }
        let catalog = chain.catalog().await;
        for revision in 4..=13 {
            let backup_cut =
                Snapshot::find_revision(&catalog, "shop", b"", revision).await.unwrap();
            let snapshot = Snapshot::open(&catalog, backup_cut, KEYSPACE_ID).await.unwrap();
            let found = read(&snapshot.at_revision(revision)).await;
            assert_eq!(found[&b"key"[..]].0.value, revision.to_string());
        }
        for (revision, nearest) in [(3, "nearest is 4"), (14, "nearest is 13")] {
            let error = Snapshot::find_revision(&catalog, "shop", b"", revision).await.unwrap_err();
            assert!(error.to_string().ends_with(nearest), "{error}");
        }
    }

    #[tokio::test]
    async fn large_values_that_a_later_increment_overwrites_are_not_read() {
        let mut chain = Chain::new(1, 1);
        let mut value = vec![0; 2 * FRAME_BYTES];
        for _ in 0..3 {
            holdfast_env::Entropy::fill(&*chain.random, &mut value);
            chain.put("key", value.clone().into(), 0, 0);
            chain.back_up().await;
        }
        // Only a reader that loads the first value notices this.
        let objects = chain.store.objects();
        let (name, content) = objects.iter().find(|(_, found)| found.len() > FRAME_BYTES).unwrap();
        let mut content = content.to_vec();
        content[FRAME_BYTES] ^= 1;
        chain.archive.store().put(name, content.into()).await.unwrap();
        let snapshot = chain.snapshot(&chain.cuts[2]).await;
        assert!(read(&snapshot).await[&b"key"[..]].0.value == value);
        assert!(snapshot.digest(&|_| ()).await.unwrap_err().is_damage());
    }
}
