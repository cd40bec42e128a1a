//! Read access to the backups in a store (a directory or bucket), with their encryption keys.
//!
//! Each backup is a directory `<cluster ID>/<backup ID>` with data objects and a *manifest* that
//! describes them. The manifest begins with a small *summary*, which is all that a listing needs.

use std::sync::Arc;

use bytes::Bytes;

use crate::format::{
    Key, KeyId, MANIFEST, MANIFEST_BYTES_MAX, Manifest, ManifestReader, Objects, Summary,
    VERIFIED_SUFFIX, backup_time_ms, format_time, is_cluster_name,
};
use crate::store::Store;
use crate::{Error, Result};

/// The size of the first request for a summary. It is enough for the whole of most manifests.
const SUMMARY_BYTES: usize = 64 * 1024;

/// A store and the encryption keys of its backups. Clones are cheap.
#[derive(Clone)]
pub struct Archive {
    store: Arc<dyn Store>,
    keys: Arc<[Key]>,
}

impl Archive {
    /// Returns an archive that reads with any of `keys`, and encrypts with the first.
    pub fn new(store: Arc<dyn Store>, keys: Vec<Key>) -> Self {
        Self { store, keys: keys.into() }
    }

    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Returns the key that new backups are encrypted with.
    pub fn key(&self) -> Option<&Key> {
        self.keys.first()
    }

    /// Returns the location of an object for messages.
    pub fn location(&self, name: &str) -> String {
        format!("{}/{name}", self.store.location().trim_end_matches('/'))
    }

    /// Returns the IDs of the clusters that have a directory in the store.
    ///
    /// # Errors
    /// The store cannot be listed.
    pub async fn clusters(&self) -> Result<Vec<String>> {
        let mut clusters = self.store.list("").await?.directories;
        clusters.retain(|name| is_cluster_name(name));
        Ok(clusters)
    }

    /// Returns the cluster whose ID begins with `wanted`, or the only one if that is `None`.
    ///
    /// # Errors
    /// [`Error::Invalid`]: there is none, or there are several.
    pub async fn choose_cluster(&self, wanted: Option<&str>) -> Result<String> {
        let clusters = self.clusters().await?;
        let start = wanted.unwrap_or_default().to_ascii_lowercase().replace('-', "");
        let found: Vec<&String> = clusters.iter().filter(|id| id.starts_with(&start)).collect();
        let (store, all) = (self.store.location(), clusters.join(", "));
        Err(Error::Invalid(match found.as_slice() {
            [one] => return Ok((*one).clone()),
            [] if clusters.is_empty() => self.without_backups().await?,
            [] => format!("{store} has no backups of cluster {start}; it has those of {all}"),
            several => format!(
                "{store} has backups of clusters {}; choose one with --cluster",
                self.periods(several).await
            ),
        }))
    }

    /// Lists clusters with the times of their first and last backups.
    async fn periods(&self, clusters: &[&String]) -> String {
        let mut texts = Vec::new();
        for cluster in clusters {
            let ids = self.store.list(cluster).await.unwrap_or_default().directories;
            let times = ids.iter().filter_map(|id| backup_time_ms(id)).map(format_time);
            texts.push(match times.clone().min().zip(times.max()) {
                Some((first, last)) => format!("{cluster} ({first} to {last})"),
                None => (*cluster).clone(),
            });
        }
        texts.join(", ")
    }

    /// Explains a location without clusters, which is often a directory inside a store.
    async fn without_backups(&self) -> Result<String> {
        let (store, listing) = (self.store.location(), self.store.list("").await?);
        let (what, levels) = if listing.objects.iter().any(|object| object.name == MANIFEST) {
            ("backup", 2)
        } else if listing.directories.iter().any(|name| backup_time_ms(name).is_some()) {
            ("cluster", 1)
        } else {
            return Ok(format!(
                "{store} has no backups; give the location that was given to `holdfast backup \
                 create`"
            ));
        };
        let mut parts = store.trim_end_matches('/').rsplitn(levels + 1, '/').skip(levels - 1);
        let remedy = match (parts.next().is_some_and(is_cluster_name), parts.next()) {
            (true, Some(parent)) => format!("give the store, {parent}"),
            _ => "a store has its backups in STORE/CLUSTER-ID/BACKUP-ID".to_owned(),
        };
        Ok(format!("{store} is the directory of one {what}; {remedy}"))
    }

    /// Reads the manifest of a backup.
    ///
    /// # Errors
    /// It is missing, is corrupt, needs another key or cannot be read.
    pub async fn manifest(&self, cluster: &str, id: &str) -> Result<Manifest> {
        let name = format!("{cluster}/{id}/{MANIFEST}");
        let object = self.location(&name);
        let content = self.store.get(&name, 0..MANIFEST_BYTES_MAX as u64).await?;
        let manifest = Manifest::decode(&content, &self.keys, &object)?;
        check_identity(&manifest.summary, cluster, id, &object)?;
        Ok(manifest)
    }

    /// Reads the summary of a backup and the ID of its key. The rest of the manifest is checked
    /// only if it is small.
    ///
    /// # Errors
    /// As for [`Archive::manifest`].
    pub async fn summary(&self, cluster: &str, id: &str) -> Result<(Summary, Option<KeyId>)> {
        let name = format!("{cluster}/{id}/{MANIFEST}");
        let object = self.location(&name);
        let mut content = self.store.get(&name, 0..SUMMARY_BYTES as u64).await?;
        let (summary, key_id) = if content.len() < SUMMARY_BYTES {
            let manifest = Manifest::decode(&content, &self.keys, &object)?;
            (manifest.summary, manifest.key_id)
        } else {
            let end = ManifestReader::new(&content, &self.keys, &object)?.summary_end()?;
            if end > content.len() {
                content = self.store.get(&name, 0..end as u64).await?;
            }
            let opened = ManifestReader::new(&content, &self.keys, &object)?;
            (opened.summary()?.0, opened.key_id)
        };
        check_identity(&summary, cluster, id, &object)?;
        Ok((summary, key_id))
    }

    /// Returns a handle for reading the data objects of a backup.
    ///
    /// # Errors
    /// [`Error::WrongKey`]: the manifest was read through an archive with other keys.
    pub fn objects(&self, manifest: &Manifest) -> Result<Arc<Objects>> {
        let directory = manifest.summary.directory();
        let key = Key::find(&self.keys, manifest.key_id, &self.location(&directory))?.cloned();
        let objects = manifest.contents.objects.clone();
        Ok(Arc::new(Objects { archive: self.clone(), directory, key, objects }))
    }

    /// Records that a backup and those that it needs were read back without a fault at `wall_ms`.
    ///
    /// # Errors
    /// The store cannot be written.
    pub async fn record_verified(&self, backup: &Summary, wall_ms: u64) -> Result<()> {
        let name = format!("{}{VERIFIED_SUFFIX}", backup.directory());
        Ok(self.store.put(&name, Bytes::from(format_time(wall_ms) + "\n")).await?)
    }

    /// Deletes the record that a backup was verified, if there is one.
    ///
    /// # Errors
    /// The store cannot be written.
    pub async fn forget_verified(&self, cluster: &str, id: &str) -> Result<()> {
        Ok(self.store.delete(&format!("{cluster}/{id}{VERIFIED_SUFFIX}")).await?)
    }
}

/// Checks that a manifest was not copied from another directory, and that its `previous` link
/// points to an earlier backup, so that following such links terminates.
fn check_identity(summary: &Summary, cluster: &str, id: &str, object: &str) -> Result<()> {
    if summary.cluster != cluster || summary.id != id {
        let problem = format!("it belongs in the directory {:?}", summary.directory());
        return Err(Error::corrupt(object, problem));
    }
    if summary.previous >= summary.id || summary.cuts.is_empty() {
        return Err(Error::corrupt(object, "it has no cut, or follows a later backup"));
    }
    Ok(())
}
