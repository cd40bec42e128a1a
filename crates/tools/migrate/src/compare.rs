//! Compares the *copy*, the Holdfast keyspace that a migration fills, with etcd at one revision.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_wire::v1::KeyVersion;

use crate::destination::{Destination, KeyspaceRef, Pages};
use crate::error::quoted;
use crate::etcd::{ALL_KEYS, REQUESTS_AT_ONCE};
use crate::limits::Usage;
use crate::retry::{RETRY_LIMIT, with_retries};
use crate::{Error, Etcd, Result};

/// The two sides of a comparison: etcd and the copy.
pub struct Comparator<'a, E, D> {
    pub etcd: &'a E,
    /// The client of Holdfast, and the keyspace that is the copy.
    pub destination: &'a D,
    pub keyspace_ref: KeyspaceRef,
}

impl<E: Etcd, D: Destination> Comparator<'_, E, D> {
    /// Compares all keys, and returns their number and size.
    ///
    /// The pages of the copy determine the intervals that are requested from etcd, because etcd
    /// counts all keys up to the end of an interval, whatever the limit is.
    pub async fn compare_all(&self, revision: u64) -> Result<Usage> {
        let mut pages = Pages::live(self.destination, &self.keyspace_ref, Some(revision));
        // `ALL_KEYS` is the lowest key. As the end of an interval, it means that there is no end.
        let (mut start, mut usage) = (ALL_KEYS, Usage::default());
        while let Some(page) = pages.next().await? {
            let Some(last) = page.last() else { continue };
            let end = Bytes::from([&last.key[..], &[0]].concat());
            self.compare(&start, &end, revision, &page).await?;
            page.iter().for_each(|version| usage.add(version));
            start = end;
        }
        self.compare(&start, &ALL_KEYS, revision, &[]).await?;
        Ok(usage)
    }

    /// Compares the keys that have changed after `since`, at `revision`.
    pub async fn compare_changes(&self, since: u64, revision: u64) -> Result<()> {
        if since == revision {
            return Ok(());
        }
        let mut pages = Pages::changes(self.destination, &self.keyspace_ref, since, revision);
        // The versions of the last key can continue on the next page.
        let mut pending: Option<KeyVersion> = None;
        while let Some(page) = pages.next().await? {
            let mut newest = Vec::new();
            for version in page {
                let key = version.key.clone();
                newest.extend(pending.replace(version).filter(|previous| previous.key != key));
            }
            self.compare_keys(&newest, revision).await?;
        }
        self.compare_keys(pending.as_slice(), revision).await
    }

    async fn compare_keys(&self, newest: &[KeyVersion], revision: u64) -> Result<()> {
        let compared = stream::iter(newest).map(async |version| {
            // Version 0 is a deletion. An empty `end` selects a single key.
            let expected = if version.version > 0 { std::slice::from_ref(version) } else { &[] };
            self.compare(&version.key, &Bytes::new(), revision, expected).await
        });
        compared.buffer_unordered(REQUESTS_AT_ONCE).try_collect().await
    }

    async fn compare(
        &self,
        start: &Bytes,
        end: &Bytes,
        revision: u64,
        expected: &[KeyVersion],
    ) -> Result<()> {
        let read = async || self.etcd.range(start, end, revision, expected.len() + 1).await;
        let found = with_retries(RETRY_LIMIT, read).await?;
        let equal = found.iter().zip(expected).take_while(|(a, b)| is_equal(a, b)).count();
        let differing = [found.get(equal), expected.get(equal)].into_iter().flatten();
        match differing.map(|version| &version.key).min() {
            None => Ok(()),
            Some(key) => Err(Error::Mismatch(format!(
                "key {} differs between etcd and the copy at revision {revision}",
                quoted(key)
            ))),
        }
    }
}

fn is_equal(a: &KeyVersion, b: &KeyVersion) -> bool {
    let numbers = |v: &KeyVersion| (v.revision, v.create_revision, v.version, v.lease_id);
    a.key == b.key && a.value == b.value && numbers(a) == numbers(b)
}
