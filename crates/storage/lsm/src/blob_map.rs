//! Tracks which blob files (files of large values) the tables refer to, and the live bytes of each.
//!
//! Every version of the tree (its set of tables at one moment) inherits the map of the previous one
//! and applies its own changes. Rebuilding the map would mean visiting every table's references.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::blob::BlobFile;
use crate::table::Table;

/// The blob files of a version.
#[derive(Clone, Default)]
pub(crate) struct BlobMap {
    /// By their numbers.
    files: BTreeMap<u64, UsedBlob>,
    /// Bytes that records refer to in all files.
    live_bytes: u64,
}

/// A blob file in use.
#[derive(Clone)]
pub(crate) struct UsedBlob {
    pub(crate) file: Arc<BlobFile>,
    /// Bytes that records refer to.
    pub(crate) live_bytes: u64,
    /// Number of tables that refer to it.
    tables: usize,
}

impl BlobMap {
    pub(crate) fn of<'a>(tables: impl Iterator<Item = &'a Arc<Table>>) -> Self {
        let mut map = Self::default();
        tables.for_each(|table| map.add(table));
        map
    }

    pub(crate) fn add(&mut self, table: &Table) {
        for (file, used) in table.blobs().iter().zip(&table.properties().blobs) {
            let slot = self.files.entry(used.file).or_insert_with(|| UsedBlob {
                file: file.clone(),
                live_bytes: 0,
                tables: 0,
            });
            slot.live_bytes += used.bytes;
            slot.tables += 1;
            self.live_bytes += used.bytes;
        }
    }

    /// Removes the references of `table`, which must have been added.
    pub(crate) fn remove(&mut self, table: &Table) {
        for used in &table.properties().blobs {
            let slot = self.files.get_mut(&used.file);
            let slot = slot.expect("a blob file stays as long as a table refers to it");
            assert!(slot.live_bytes >= used.bytes, "a reference is removed only once");
            slot.live_bytes -= used.bytes;
            slot.tables -= 1;
            self.live_bytes -= used.bytes;
            if slot.tables == 0 {
                self.files.remove(&used.file);
            }
        }
    }

    /// Iterates over all files in the order of their numbers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &UsedBlob> {
        self.files.values()
    }

    /// Returns the bytes that records refer to in all files.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.files.contains_key(&number)
    }

    /// Returns the files of this map that are not in `other`.
    pub(crate) fn missing_in(&self, other: &Self) -> Vec<Arc<BlobFile>> {
        let missing = self.files.iter().filter(|(number, _)| !other.contains(**number));
        missing.map(|(_, used)| used.file.clone()).collect()
    }
}
