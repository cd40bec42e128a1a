//! An in-memory *store*, for tests and simulations. A store is the directory or bucket that holds
//! backups, as objects with `/` between the parts of their names.

use std::collections::BTreeMap;
use std::future::ready;
use std::ops::Range;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Listing, ObjectInfo, Store, StoreError, StoreFuture};

/// A store that keeps its objects in memory.
#[derive(Debug, Default)]
pub struct MemoryStore {
    /// Locked because requests share the store.
    objects: Mutex<BTreeMap<String, Bytes>>,
}

impl MemoryStore {
    /// Returns all objects by name.
    pub fn objects(&self) -> BTreeMap<String, Bytes> {
        self.objects.lock().clone()
    }
}

impl Store for MemoryStore {
    fn location(&self) -> String {
        "memory".into()
    }

    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> StoreFuture<'a, ()> {
        self.objects.lock().insert(name.into(), content);
        Box::pin(ready(Ok(())))
    }

    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> StoreFuture<'a, Bytes> {
        let found = self.objects.lock().get(name).map(|content| {
            let within = |at: u64| usize::try_from(at).unwrap_or(usize::MAX).min(content.len());
            content.slice(within(range.start)..within(range.end.max(range.start)))
        });
        Box::pin(ready(found.ok_or_else(|| StoreError::Missing { object: name.into() })))
    }

    fn list<'a>(&'a self, directory: &'a str) -> StoreFuture<'a, Listing> {
        let prefix = if directory.is_empty() { String::new() } else { format!("{directory}/") };
        let mut listing = Listing::default();
        for (name, content) in self.objects.lock().iter() {
            let Some(name) = name.strip_prefix(&prefix) else { continue };
            if let Some((inner, _)) = name.split_once('/') {
                listing.directories.push(inner.into());
            } else {
                listing.objects.push(ObjectInfo { name: name.into(), bytes: content.len() as u64 });
            }
        }
        listing.directories.sort();
        listing.directories.dedup();
        Box::pin(ready(Ok(listing)))
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        self.objects.lock().remove(name);
        Box::pin(ready(Ok(())))
    }
}
