//! The index of one cluster's backups in a store: their chains, and the times that can be restored.
//!
//! A *chain* is a full backup with all increments that lead back to it. It is usually linear. It
//! branches if a backup was written but its success was not recorded in the cluster.
//!
//! A *cut* is a consistent state of the cluster: one revision for each *span* (the arc of the hash
//! ring that a range owns). A backup records its own cut, and possibly cuts taken since the
//! previous backup. A keyspace is restored from *layers*: a *base* with all its keys, then each
//! increment.
//!
//! The *store* is the directory or bucket with the backups, and an `Archive` is a store with its
//! encryption keys. The *manifest* is the file that describes one backup. Its first part, the
//! *summary*, identifies the backup and lists its cuts. An *increment* is an incremental backup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_wire::v1::Keyspace;
use parking_lot::Mutex;
use prost::Message;

use crate::format::{
    CutSummary, DAMAGED_SUFFIX, KeyId, KeyspaceSummary, MANIFEST, Manifest, Objects, SpanBackup,
    SpanPoint, Summary, VERIFIED_SUFFIX, backup_time_ms, format_time,
};
use crate::store::StoreError;
use crate::{Archive, Error, Result};

/// Maximum numbers of summaries and of whole manifests that are read concurrently.
const SUMMARIES_IN_FLIGHT: usize = 16;
const MANIFESTS_IN_FLIGHT: usize = 4;
/// Maximum encoded size of the cached manifests. Decoded, they take about six times as much.
const CACHE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The backups of one cluster, as they were when it was loaded.
pub struct Catalog {
    archive: Archive,
    cluster: String,
    backups: Vec<Backup>,
    unreadable: Vec<Unreadable>,
    /// The IDs of the directories without a manifest: backups in progress, or failed ones.
    incomplete: Vec<String>,
    /// The IDs of the backups that were checked once, and have no manifest now.
    vanished: Vec<String>,
    damaged: BTreeSet<String>,
    /// Whether an older backup may be used if the newest one is damaged or unreadable.
    allows_partial: bool,
    /// Manifests by ID, and their size. Locked because manifests are loaded concurrently.
    cache: Mutex<(BTreeMap<String, Arc<Manifest>>, usize)>,
}

/// A backup whose manifest can be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// The first part of its manifest.
    pub summary: Summary,
    /// The ID of its encryption key, if it is encrypted.
    pub key_id: Option<KeyId>,
    /// Whether the store records that this backup and those that it depends on were verified, and
    /// records no damage since.
    pub is_verified: bool,
}

/// A backup whose manifest is corrupt, is too new, needs another key or is refused by the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreadable {
    pub id: String,
    /// The time in the ID. None of its cuts is later.
    pub wall_ms: u64,
    pub error: Error,
}

/// A point in time that can be restored: a cut, with the backup that records it.
#[derive(Clone, Copy, Debug)]
pub struct BackupCut<'a> {
    /// The first backup at or after the cut, which records it.
    pub backup: &'a Backup,
    pub cut: &'a CutSummary,
}

/// All that is needed to read one keyspace as of one cut.
pub struct KeyspaceLayers {
    /// The ID, name and settings of the keyspace in the last layer.
    pub settings: Keyspace,
    /// The time of the cut.
    pub wall_ms: u64,
    /// The revision of each span at the cut, in ring order. The last layer can have later versions.
    pub points: Vec<SpanPoint>,
    /// The base, and then each increment up to the backup that records the cut.
    pub layers: Vec<Layer>,
}

/// The data of one keyspace in one backup.
pub struct Layer {
    /// The ID of the backup.
    pub backup: String,
    /// The time of the backup's own cut.
    pub wall_ms: u64,
    /// The spans, by position. They cover the ring, and can differ from those of other layers.
    pub spans: Vec<SpanBackup>,
    /// The data objects that hold the records of the spans.
    pub objects: Arc<Objects>,
}

impl Catalog {
    /// Lists the backups of `cluster`. Cost: one small request for each.
    ///
    /// # Errors
    /// The store cannot be listed. A bad manifest is no error; see [`Catalog::unreadable`].
    pub async fn load(archive: &Archive, cluster: &str) -> Result<Self> {
        Self::load_from(archive, cluster, "").await
    }

    /// Lists the backups of `cluster` whose ID is `first` or later.
    ///
    /// # Errors
    /// As for [`Catalog::load`].
    pub async fn load_from(archive: &Archive, cluster: &str, first: &str) -> Result<Self> {
        let listing = archive.store().list(cluster).await?;
        let records = |suffix: &str| -> BTreeSet<String> {
            let ids = listing.objects.iter().filter_map(|object| object.name.strip_suffix(suffix));
            ids.filter(|id| *id >= first && backup_time_ms(id).is_some()).map(Into::into).collect()
        };
        let (verified, damaged) = (records(VERIFIED_SUFFIX), records(DAMAGED_SUFFIX));
        let mut ids = listing.directories;
        ids.retain(|id| id.as_str() >= first && backup_time_ms(id).is_some());
        let read = |id: String| async move { (archive.summary(cluster, &id).await, id) };
        let mut summaries = stream::iter(ids).map(read).buffered(SUMMARIES_IN_FLIGHT);
        let mut catalog = Self {
            archive: archive.clone(),
            cluster: cluster.to_owned(),
            backups: Vec::new(),
            unreadable: Vec::new(),
            incomplete: Vec::new(),
            vanished: Vec::new(),
            damaged,
            allows_partial: false,
            cache: Mutex::default(),
        };
        while let Some((found, id)) = summaries.next().await {
            match found {
                Ok((summary, key_id)) => {
                    let is_verified = verified.contains(&id)
                        && !catalog.damaged.contains(&id)
                        && catalog.damage(&summary.previous).is_none();
                    catalog.backups.push(Backup { summary, key_id, is_verified });
                }
                Err(Error::Store(StoreError::Missing { .. })) => catalog.incomplete.push(id),
                Err(error) => {
                    // Access to a single backup can fail because it is archived or another user's.
                    // Only a failed listing indicates an outage of the whole store.
                    if matches!(error, Error::Store(_)) {
                        archive.store().list(&format!("{cluster}/{MANIFEST}")).await?;
                    }
                    let wall_ms = backup_time_ms(&id).unwrap_or_default();
                    catalog.unreadable.push(Unreadable { id, wall_ms, error });
                }
            }
        }
        crate::newest::inherit_lineages(&mut catalog.backups);
        let is_missing = |id: &&String| {
            catalog.backup(id).is_err() && catalog.unreadable.iter().all(|one| one.id != **id)
        };
        catalog.vanished = verified.union(&catalog.damaged).filter(is_missing).cloned().collect();
        Ok(catalog)
    }

    /// Lets ranges be filled from an older backup if the newest one is damaged or unreadable.
    #[must_use]
    pub fn allowing_partial(self) -> Self {
        Self { allows_partial: true, ..self }
    }

    /// Returns whether [`Catalog::allowing_partial`] was called.
    pub fn allows_partial(&self) -> bool {
        self.allows_partial
    }

    pub fn archive(&self) -> &Archive {
        &self.archive
    }

    /// Returns the ID of the cluster.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the backups whose manifests can be read, oldest first.
    pub fn backups(&self) -> &[Backup] {
        &self.backups
    }

    /// Returns whether the schedule `name` has a backup here.
    pub fn has_schedule(&self, name: &str) -> bool {
        self.backups.iter().any(|backup| backup.summary.schedule == name)
    }

    /// Returns the backups whose manifests cannot be read, oldest first. Report them.
    pub fn unreadable(&self) -> &[Unreadable] {
        &self.unreadable
    }

    /// Returns the IDs of directories without a manifest: backups in progress, or failed ones.
    pub fn incomplete(&self) -> &[String] {
        &self.incomplete
    }

    /// Returns the IDs of backups that were checked once, and have no manifest now.
    pub fn vanished(&self) -> &[String] {
        &self.vanished
    }

    /// Returns the IDs of the backups in which a check has found damage.
    pub fn damaged(&self) -> &BTreeSet<String> {
        &self.damaged
    }

    /// Returns the backups by the ID of their chain, oldest first. A chain can be broken; see
    /// [`Catalog::chain_up_to`].
    pub fn chains(&self) -> BTreeMap<&str, Vec<&Backup>> {
        let mut chains = BTreeMap::<&str, Vec<&Backup>>::new();
        for backup in &self.backups {
            chains.entry(&backup.summary.chain).or_default().push(backup);
        }
        chains
    }

    /// Returns the backup with this ID.
    ///
    /// # Errors
    /// Its manifest is missing or cannot be read.
    pub fn backup(&self, id: &str) -> Result<&Backup> {
        let at = self.backups.binary_search_by(|backup| backup.summary.id.as_str().cmp(id));
        at.ok().and_then(|at| self.backups.get(at)).ok_or_else(|| {
            match self.unreadable.iter().find(|unreadable| unreadable.id == id) {
                Some(unreadable) => unreadable.error.clone(),
                None => StoreError::Missing { object: self.manifest_location(id) }.into(),
            }
        })
    }

    /// Returns the backups from the full one up to and including `id`.
    ///
    /// # Errors
    /// One of their manifests is missing or cannot be read.
    pub fn chain_up_to(&self, id: &str) -> Result<Vec<&Backup>> {
        self.back_to(id, Summary::is_full)
    }

    /// Returns all recorded cuts by time. Of two at the same time, that of a full backup is last.
    pub fn backup_cuts(&self) -> Vec<BackupCut<'_>> {
        let mut backup_cuts = Vec::new();
        for backup in &self.backups {
            backup_cuts.extend(backup.summary.cuts.iter().map(|cut| BackupCut { backup, cut }));
        }
        backup_cuts.sort_by_key(|backup_cut| {
            (backup_cut.cut.wall_ms, backup_cut.backup.summary.is_full())
        });
        backup_cuts
    }

    /// Returns the whole manifest of a backup, with the owners that version 0.3.0 did not record.
    ///
    /// # Errors
    /// As for [`Archive::manifest`].
    pub async fn manifest(&self, id: &str) -> Result<Arc<Manifest>> {
        if let Some(manifest) = self.cache.lock().0.get(id) {
            return Ok(manifest.clone());
        }
        let manifest = Arc::new(self.archive.manifest(&self.cluster, id).await?.with_owners());
        let bytes = manifest.summary.encoded_len() + manifest.contents.encoded_len();
        let (manifests, cached_bytes) = &mut *self.cache.lock();
        if *cached_bytes + bytes <= CACHE_BYTES_MAX {
            *cached_bytes += bytes;
            manifests.insert(id.to_owned(), manifest.clone());
        }
        Ok(manifest)
    }

    /// Finds the base and the increments of a keyspace of `backup_cut`.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the cut does not have the keyspace. Otherwise a manifest that is
    /// needed is missing, cannot be read, or does not continue the previous one.
    pub async fn resolve(
        &self,
        backup_cut: BackupCut<'_>,
        keyspace_id: u64,
    ) -> Result<KeyspaceLayers> {
        let (id, wall_ms) = (&backup_cut.backup.summary.id, backup_cut.cut.wall_ms);
        let last = self.manifest(id).await?;
        let found = last.keyspace(keyspace_id);
        let found = found.and_then(|found| Some((found.settings.clone(), found.points(wall_ms)?)));
        drop(last);
        let Some((settings, points)) = found else {
            let time = format_time(wall_ms);
            let text = format!("backup {id} does not have keyspace {keyspace_id} as of {time}");
            return Err(Error::Invalid(text));
        };
        let has_base = |summary: &Summary| {
            summary.keyspaces.iter().any(|found| found.id == keyspace_id && found.is_base)
        };
        let needed = self.back_to(id, has_base)?;
        let layers: Vec<_> =
            needed.iter().map(|backup| self.layer(&backup.summary, keyspace_id)).collect();
        let layers: Vec<Layer> =
            stream::iter(layers).buffered(MANIFESTS_IN_FLIGHT).try_collect().await?;
        for (previous, layer) in layers.iter().zip(layers.iter().skip(1)) {
            if !layer.continues(previous) {
                let problem = format!("its revisions do not continue those of {}", previous.backup);
                return Err(Error::corrupt(self.manifest_location(&layer.backup), problem));
            }
        }
        Ok(KeyspaceLayers { settings, wall_ms, points, layers })
    }

    async fn layer(&self, backup: &Summary, keyspace_id: u64) -> Result<Layer> {
        let manifest = self.manifest(&backup.id).await?;
        let keyspace = manifest.keyspace(keyspace_id).ok_or_else(|| {
            let problem = format!("it lacks keyspace {keyspace_id}, which an increment needs");
            Error::corrupt(self.manifest_location(&backup.id), problem)
        })?;
        Ok(Layer {
            backup: backup.id.clone(),
            wall_ms: backup.wall_ms(),
            spans: keyspace.spans.clone(),
            objects: self.archive.objects(&manifest)?,
        })
    }

    /// Returns `id` and its predecessors back to the first that `is_first` accepts, oldest first.
    fn back_to(&self, id: &str, is_first: impl Fn(&Summary) -> bool) -> Result<Vec<&Backup>> {
        let mut backup = self.backup(id)?;
        let mut ancestors = vec![backup];
        // Each `previous` has a lower ID, so the loop terminates.
        while !is_first(&backup.summary) {
            let previous = self.backup(&backup.summary.previous)?;
            if previous.key_id != backup.key_id || previous.summary.chain != backup.summary.chain {
                let problem = format!("its key or chain is not that of {}", backup.summary.id);
                return Err(Error::corrupt(self.manifest_location(&previous.summary.id), problem));
            }
            backup = previous;
            ancestors.push(backup);
        }
        ancestors.reverse();
        Ok(ancestors)
    }

    fn manifest_location(&self, id: &str) -> String {
        self.archive.location(&format!("{}/{id}/{MANIFEST}", self.cluster))
    }
}

impl Backup {
    /// Returns the backup's own cut.
    pub fn own_cut(&self) -> BackupCut<'_> {
        BackupCut { backup: self, cut: self.summary.cuts.last().expect("a manifest has a cut") }
    }
}

impl<'a> BackupCut<'a> {
    /// Returns whether this is the backup's own cut, and not one between two backups.
    pub fn is_own_cut(&self) -> bool {
        self.cut.wall_ms == self.backup.summary.wall_ms()
    }

    /// Returns whether two backups record the same cut here.
    pub fn is_same_cut(&self, other: &BackupCut<'_>) -> bool {
        let id = self.backup.summary.cut_id;
        id != 0 && id == other.backup.summary.cut_id && self.cut.wall_ms == other.cut.wall_ms
    }

    /// Returns the keyspaces that can be restored to this cut.
    pub fn keyspaces(&self) -> Vec<&'a KeyspaceSummary> {
        let keyspaces = self.backup.summary.keyspaces.iter();
        let keyspaces = keyspaces.filter(|keyspace| self.is_own_cut() || !keyspace.is_base);
        keyspaces.filter(|keyspace| !self.cut.lacking_ids.contains(&keyspace.id)).collect()
    }

    /// Returns the keyspace with this name, if it can be restored to this cut.
    pub fn keyspace(&self, name: &str) -> Option<&'a KeyspaceSummary> {
        self.keyspaces().into_iter().find(|keyspace| keyspace.name == name)
    }
}

impl Layer {
    /// Returns whether each span begins at the revision at which it ends in `previous`.
    fn continues(&self, previous: &Self) -> bool {
        self.spans.iter().all(|span| {
            let after = previous.spans.partition_point(|earlier| earlier.start <= span.start);
            let earlier = previous.spans.get(after.wrapping_sub(1));
            earlier.is_some_and(|earlier| earlier.upto == span.since)
        })
    }
}
