//! Checks that backups can be restored, without a cluster.
//!
//! A *chain* is a full backup with its increments, and a *cut* is a point in time that it can
//! restore. A schedule ends a chain with an increment and starts the next with a full backup of the
//! same cut. The two must have the same *digest* (a hash of all keys and values), which checks the
//! whole chain. A *salvage* is a backup taken without a quorum.
//!
//! The *store* is the directory or bucket of the backups, and the *catalog* lists them. A backup
//! consists of a manifest and data *objects* (files). These hold *runs*, sorted sequences of
//! records, in compressed *frames*. A *range* is a shard.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use holdfast_wire::v1::{KeyVersion, SavedAuthRecord, SavedLease};

use crate::catalog::{Backup, Catalog, Layer};
use crate::format::{Record, RunReader, SpanBackup};
use crate::merge::{self, out_of_order};
use crate::{Digest, Error, Result, Snapshot};

/// The number of objects that are hashed at a time.
const OBJECTS_IN_FLIGHT: usize = 4;
const READ_AHEAD_BYTES: usize = 4 * 1024 * 1024;

/// The extent of a verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// The manifests can be read, all objects exist with their size, and no damage is recorded.
    Quick,
    /// Also the SHA-256 and the frames of every object, the order of the records, and the digest of
    /// each chain at its last cut. This reads the objects twice.
    Complete,
}

/// Receives the progress of a complete verification.
pub trait Observer: Sync {
    /// Reports that objects of `total_bytes` are about to be hashed.
    fn hashing(&self, _total_bytes: u64) {}
    /// Reports that a keyspace of a backup is about to be merged from `total_versions`.
    fn merging(&self, _backup: &str, _keyspace: &str, _total_versions: u64) {}
    /// Reports that more of those bytes or versions are done.
    fn advanced(&self, _count: u64) {}
}

impl Observer for () {}

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The backups that were checked, oldest first.
    pub backups: Vec<BackupResult>,
    /// The faults. All backups are sound if and only if this is empty.
    pub faults: Vec<Fault>,
    /// The number of data objects of those backups.
    pub objects: u64,
    /// Their size.
    pub bytes: u64,
}

/// The result for one backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupResult {
    pub id: String,
    /// Whether no fault was found in it or in a backup that it needs.
    pub is_sound: bool,
    /// The number of ranges that a salvage found on no node.
    pub missing_spans: u32,
    /// The digest of all keyspaces at its cut. It is computed for the last backup of each chain,
    /// and for backups that share their cut with another one.
    pub digest: Option<Digest>,
    /// The backup of the same cut that has the same digest.
    pub equals: Option<String>,
}

/// A damaged or missing object, or two backups of one cut that differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The object and what is wrong with it.
    pub error: Error,
    /// The IDs of the backups that depend on it, oldest first.
    pub backups: Vec<String>,
    /// The times of their first and last cuts, as far as their manifests can be read.
    pub wall_ms: Option<(u64, u64)>,
}

/// Verifies the backups `ids`, or all if that is empty. It includes the backups that they need, and
/// a full backup of the same cut as one of them. It continues after a fault.
///
/// # Errors
/// A request to the store failed, so that nothing is known about an object.
pub async fn verify(
    catalog: &Catalog,
    ids: &[&str],
    depth: Depth,
    observer: &dyn Observer,
) -> Result<Report> {
    let mut check = Verification {
        catalog,
        observer,
        backups: Vec::new(),
        report: Report::default(),
        digests: BTreeMap::new(),
        merged: BTreeSet::new(),
    };
    check.select(ids);
    if ids.is_empty() {
        check.lost_manifests().await?;
    }
    let backups = check.backups.clone();
    if depth == Depth::Complete {
        observer.hashing(backups.iter().map(|backup| backup.summary.bytes).sum());
    }
    for backup in &backups {
        let checked = check.objects(backup, depth).await;
        check.record_result(&[&backup.summary.id], checked)?;
    }
    if depth == Depth::Complete {
        for backup in &backups {
            if check.is_sound(backup) && check.needs_digest(backup) {
                let checked = check.digest(backup).await;
                check.record_result(&[&backup.summary.id], checked)?;
            }
        }
        for backup in &backups {
            if check.is_sound(backup) {
                // Read the records that no digest has covered.
                let checked = check.other_runs(backup).await;
                check.record_result(&[&backup.summary.id], checked)?;
            }
        }
    }
    check.conclude()
}

/// The state of one verification.
struct Verification<'a> {
    catalog: &'a Catalog,
    observer: &'a dyn Observer,
    /// The backups to check, oldest first.
    backups: Vec<&'a Backup>,
    report: Report,
    /// By backup and by name of keyspace.
    digests: BTreeMap<&'a str, BTreeMap<&'a str, Digest>>,
    /// The backups and keyspaces whose versions were all read for a digest.
    merged: BTreeSet<(String, u64)>,
}

impl<'a> Verification<'a> {
    fn select(&mut self, ids: &[&str]) {
        let catalog = self.catalog;
        let mut wanted: BTreeSet<String> = ids.iter().map(|id| (*id).to_owned()).collect();
        if ids.is_empty() {
            wanted.extend(catalog.backups().iter().map(|backup| backup.summary.id.clone()));
            wanted.extend(catalog.unreadable().iter().map(|backup| backup.id.clone()));
        }
        for backup in ids.iter().filter_map(|id| catalog.backup(id).ok()) {
            let full = catalog.backups().iter().filter(|other| other.summary.is_full());
            let same_cut = full.filter(|other| are_of_same_cut(backup, other));
            wanted.extend(same_cut.map(|full_backup| full_backup.summary.id.clone()));
        }
        // A backup has a higher ID than the one that it follows.
        while let Some(id) = wanted.pop_last() {
            match catalog.backup(&id) {
                Ok(backup) => {
                    self.backups.push(backup);
                    let previous = &backup.summary.previous;
                    wanted.extend((!previous.is_empty()).then(|| previous.clone()));
                }
                Err(error) => self.add_fault(&[&id], error),
            }
        }
        self.backups.reverse();
    }

    /// Finds verified backups whose manifest is gone. If no increment follows them, they look like
    /// backups that were never completed.
    async fn lost_manifests(&mut self) -> Result<()> {
        let catalog = self.catalog;
        let records = catalog.archive().store().list(catalog.cluster()).await?.objects;
        for id in catalog.vanished() {
            if !self.report.faults.iter().any(|fault| fault.backups.contains(id)) {
                // It may have been pruned or completed while the catalog was loaded.
                if !records.iter().any(|found| found.name.starts_with(id)) {
                    continue;
                }
                let found = catalog.archive().summary(catalog.cluster(), id).await;
                self.record_result(&[id], found.map(drop))?;
            }
        }
        Ok(())
    }

    async fn objects(&mut self, backup: &Backup, depth: Depth) -> Result<()> {
        let id = &backup.summary.id;
        let manifest = self.catalog.manifest(id).await?;
        let objects = self.catalog.archive().objects(&manifest)?;
        self.report.objects += objects.list().len() as u64;
        self.report.bytes += backup.summary.bytes;
        if depth == Depth::Quick {
            let mut errors = objects.check_sizes().await?;
            if errors.is_empty() && self.catalog.damaged().contains(id) {
                errors.extend(self.catalog.damage(id));
            }
            return errors.into_iter().try_for_each(|error| self.record_result(&[id], Err(error)));
        }
        let mut checks = Vec::new();
        for index in 0..objects.list().len() {
            checks.push(objects.check(index));
        }
        let mut checks = stream::iter(checks).buffered(OBJECTS_IN_FLIGHT);
        for object in objects.list() {
            let checked = checks.next().await.expect("there is a check for each object");
            self.observer.advanced(object.bytes);
            self.record_result(&[id], checked)?;
        }
        Ok(())
    }

    fn needs_digest(&self, backup: &Backup) -> bool {
        let is_followed = |other: &&Backup| other.summary.previous == backup.summary.id;
        !self.backups.iter().any(is_followed)
            || self.backups.iter().any(|other| are_of_same_cut(backup, other))
    }

    async fn digest(&mut self, backup: &'a Backup) -> Result<()> {
        let observer = self.observer;
        let mut digests = BTreeMap::new();
        for keyspace in &backup.summary.keyspaces {
            let snapshot = Snapshot::open(self.catalog, backup.own_cut(), keyspace.id).await?;
            let spans = snapshot.sources().into_iter();
            let total = spans.map(|span| merge::versions(snapshot.layers(), span)).sum();
            observer.merging(&backup.summary.id, &keyspace.name, total);
            let digest = snapshot.digest(&|count| observer.advanced(count)).await?;
            digests.insert(keyspace.name.as_str(), digest);
            let layers = snapshot.layers().iter();
            self.merged.extend(layers.map(|layer| (layer.backup.clone(), keyspace.id)));
        }
        self.digests.insert(&backup.summary.id, digests);
        Ok(())
    }

    /// Reads the runs that no digest has needed.
    async fn other_runs(&self, backup: &Backup) -> Result<()> {
        let manifest = self.catalog.manifest(&backup.summary.id).await?;
        let layer = Layer {
            backup: backup.summary.id.clone(),
            wall_ms: backup.summary.wall_ms(),
            spans: Vec::new(),
            objects: self.catalog.archive().objects(&manifest)?,
        };
        for keyspace in &manifest.contents.keyspaces {
            let is_merged = self.merged.contains(&(layer.backup.clone(), keyspace.settings.id));
            for span in &keyspace.spans {
                check_span(&layer, span, is_merged).await?;
            }
        }
        Ok(())
    }

    /// Compares the digests of backups of the same cut, and returns the report.
    fn conclude(mut self) -> Result<Report> {
        let mut equals = BTreeMap::new();
        let backups = self.backups.clone();
        for full in backups.iter().filter(|backup| backup.summary.is_full()) {
            let increments = backups.iter().filter(|backup| !backup.summary.is_full());
            for other in increments.filter(|other| are_of_same_cut(full, other)) {
                let ids = [&other.summary.id, &full.summary.id];
                let Some(compared) = self.compare(ids[0], ids[1]) else { continue };
                if compared.is_ok() {
                    equals.extend([(ids[0], ids[1]), (ids[1], ids[0])]);
                }
                // Either of them can be the wrong one.
                self.record_result(&ids, compared)?;
            }
        }
        for backup in backups {
            let id = &backup.summary.id;
            let digest = self.digests.get(id.as_str()).map(|keyspaces| {
                let mut sum = Digest::default();
                keyspaces.iter().for_each(|(name, digest)| sum += digest.in_keyspace(name));
                sum
            });
            let equals = equals.get(id).map(|other| (*other).clone());
            let is_sound = self.is_sound(backup);
            let (id, missing_spans) = (id.clone(), backup.summary.missing_spans);
            self.report.backups.push(BackupResult { id, is_sound, missing_spans, digest, equals });
        }
        self.report.faults.sort_by(|a, b| a.backups.first().cmp(&b.backups.first()));
        Ok(self.report)
    }

    /// Returns `None` if one of the digests is not known.
    fn compare(&self, increment: &str, full: &str) -> Option<Result<()>> {
        let (merged, direct) = (self.digests.get(increment)?, self.digests.get(full)?);
        let mut names = merged.keys().chain(direct.keys());
        let Some(name) = names.find(|name| merged.get(*name) != direct.get(*name)) else {
            return Some(Ok(()));
        };
        let [merged, direct] =
            [merged, direct].map(|digests| digests.get(name).copied().unwrap_or_default());
        let problem = format!(
            "keyspace {name:?} has {} keys with digest {merged}, but the full backup {full} of \
             the same cut has {} keys with digest {direct}",
            merged.entries, direct.entries
        );
        Some(Err(Error::corrupt(format!("the chain of backup {increment}"), problem)))
    }

    fn is_sound(&self, backup: &Backup) -> bool {
        let affects = |fault: &Fault| fault.backups.binary_search(&backup.summary.id).is_ok();
        !self.report.faults.iter().any(affects)
    }

    /// Records an error as a fault of the backups `ids`. Returns it instead if it is a failure of
    /// the store, which is no evidence of damage.
    fn record_result(&mut self, ids: &[&String], checked: Result<()>) -> Result<()> {
        let Err(error) = checked else { return Ok(()) };
        if matches!(error, Error::Store(_)) && !error.is_damage() {
            return Err(error);
        }
        self.add_fault(ids, error);
        Ok(())
    }

    fn add_fault(&mut self, ids: &[&String], error: Error) {
        let dependents = self.catalog.dependents(ids.iter().map(|id| id.as_str()));
        let readable = dependents.iter().filter_map(|id| self.catalog.backup(id).ok());
        let times = readable.flat_map(|backup| &backup.summary.cuts).map(|cut| cut.wall_ms);
        let wall_ms = times.clone().min().zip(times.max());
        let backups = dependents.into_iter().map(str::to_owned).collect();
        self.report.faults.push(Fault { error, backups, wall_ms });
    }
}

/// Returns whether two different backups have the same keys at the same cut.
fn are_of_same_cut(a: &Backup, b: &Backup) -> bool {
    let (a, b) = (&a.summary, &b.summary);
    a.cut_id != 0 && a.cut_id == b.cut_id && a.id != b.id && a.scope == b.scope
}

async fn check_span(layer: &Layer, span: &SpanBackup, is_merged: bool) -> Result<()> {
    let objects = &layer.objects;
    if !is_merged {
        let order = |version: &KeyVersion| (version.key.clone(), version.revision);
        check_order(layer, objects.versions(span, READ_AHEAD_BYTES), order).await?;
    }
    let order = |lease: &SavedLease| lease.id;
    check_order(layer, objects.leases(span, READ_AHEAD_BYTES), order).await?;
    let order = |record: &SavedAuthRecord| record.name.clone();
    check_order(layer, objects.auth(span, READ_AHEAD_BYTES), order).await
}

async fn check_order<R: Record, K: Ord>(
    layer: &Layer,
    mut reader: RunReader<R>,
    order: fn(&R) -> K,
) -> Result<()> {
    let mut previous = None;
    while let Some(record) = reader.next().await? {
        let key = Some(order(&record));
        if key <= previous {
            return Err(out_of_order(layer));
        }
        previous = key;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::Archive;
    use crate::format::{Key, VERIFIED_SUFFIX};
    use crate::store::Store;
    use crate::test_chain::{CLUSTER, Chain};

    async fn chain(seed: u64) -> Chain {
        let mut chain = Chain::new(seed, 2);
        for _ in 0..3 {
            chain.change(25);
            chain.back_up().await;
        }
        chain.archive.record_verified(&chain.backups[2], 1).await.unwrap();
        chain
    }

    async fn report(chain: &Chain, depth: Depth) -> Report {
        verify(&chain.catalog().await, &[], depth, &()).await.unwrap()
    }

    #[tokio::test]
    async fn damage_to_any_object_is_named_with_the_backups_that_need_it() {
        for seed in [1, 2] {
            let chain = chain(seed).await;
            assert_eq!(report(&chain, Depth::Complete).await.faults, []);
            let mut objects = chain.store.objects();
            objects.retain(|name, _| !name.ends_with(VERIFIED_SUFFIX));
            assert!(objects.len() > 6, "{}", objects.len());
            for (name, content) in objects {
                let mut flipped = content.to_vec();
                flipped[chain.random.below(content.len() as u64) as usize] ^= 0x10;
                let cut = content.slice(..chain.random.below(content.len() as u64) as usize);
                let first = chain.backups.iter().position(|b| name.contains(&b.id)).unwrap();
                let needing: Vec<_> = chain.backups[first..].iter().map(|b| b.id.clone()).collect();
                for (damaged, depth) in [
                    (Some(Bytes::from(flipped)), Depth::Complete),
                    (Some(cut.clone()), Depth::Complete),
                    (Some(cut), Depth::Quick),
                    (None, Depth::Complete),
                    (None, Depth::Quick),
                ] {
                    match damaged {
                        Some(damaged) => chain.store.put(&name, damaged).await.unwrap(),
                        None => chain.store.delete(&name).await.unwrap(),
                    }
                    let report = report(&chain, depth).await;
                    let [fault] = &report.faults[..] else { panic!("{name}: {report:?}") };
                    assert!(fault.error.to_string().contains(&name), "{name}: {}", fault.error);
                    assert_eq!(fault.backups, needing, "{name}");
                    assert!(report.backups.iter().all(|b| b.is_sound != needing.contains(&b.id)));
                }
                chain.store.put(&name, content).await.unwrap();
            }
        }
    }

    #[tokio::test]
    async fn verification_continues_after_a_fault() {
        let chain = chain(1).await;
        for backup in &chain.backups[1..] {
            chain.store.delete(&format!("{}/000001.data", backup.directory())).await.unwrap();
        }
        let faults = report(&chain, Depth::Complete).await.faults;
        let times: Vec<_> = faults.iter().map(|fault| fault.wall_ms.unwrap()).collect();
        let [second, third] = [1, 2].map(|index| chain.backups[index].wall_ms());
        assert_eq!(times, [(second, third), (third, third)]);
    }

    #[tokio::test]
    async fn wrong_key_is_reported_for_every_backup() {
        let chain = chain(2).await;
        let archive = Archive::new(chain.store.clone(), vec![Key::new([2; 32])]);
        let catalog = Catalog::load(&archive, CLUSTER).await.unwrap();
        let report = verify(&catalog, &[], Depth::Quick, &()).await.unwrap();
        assert_eq!((report.backups.len(), report.faults.len()), (0, 3));
        assert!(report.faults.iter().all(|fault| matches!(fault.error, Error::WrongKey { .. })));
    }

    #[tokio::test]
    async fn chain_is_compared_with_the_full_backup_of_its_last_cut() {
        for skips_deletions in [false, true] {
            let mut chain = Chain::new(1, 2);
            chain.put("key", "value".into(), 0, 0);
            chain.back_up().await;
            chain.delete(&"key".into());
            chain.change(20);
            chain.changes.retain(|version| !skips_deletions || version.version != 0);
            chain.back_up().await;
            let full = chain.back_up_again().await;
            let (catalog, last) = (chain.catalog().await, &chain.backups[1].id);
            let report = verify(&catalog, &[last.as_str()], Depth::Complete, &()).await.unwrap();
            let verdict = report.backups.iter().find(|verdict| verdict.id == *last).unwrap();
            assert_eq!(verdict.equals, Some(full).filter(|_| !skips_deletions));
            assert_eq!(verdict.is_sound, !skips_deletions);
            assert_eq!(report.faults.len(), usize::from(skips_deletions));
        }
    }
}
