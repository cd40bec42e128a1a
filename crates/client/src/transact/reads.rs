//! The reads of one run of a transaction, and the conditions under which they are still current.
//!
//! A *digest* is a hash of the keys and revisions under a prefix.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use holdfast_model::{Revision, prefix_end};

use super::under;
use super::writes::Writes;
use crate::client::Client;
use crate::digest::{DIGEST_KEYS_MAX, Digest};
use crate::error::Error;
use crate::operation::{Compare, Operation, Relation};
use crate::txn::Txn;
use crate::types::{Entry, ReadLevel};

/// The keys and prefixes that a run has read. They all had this state at one moment.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// The keys that were read singly, and are not under a scanned prefix.
    keys: BTreeMap<Bytes, Option<Entry>>,
    /// The scanned prefixes, none of which is under another.
    prefixes: BTreeMap<Bytes, Digest>,
    /// The entries under these prefixes.
    scanned: BTreeMap<Bytes, Entry>,
}

impl Reads {
    /// Returns the value of `key`, if the run knows it.
    pub(super) fn value(&self, key: &[u8]) -> Option<Option<Bytes>> {
        Some(self.entry(key)?.map(|entry| entry.value.clone()))
    }

    pub(super) fn is_leased(&self, key: &[u8]) -> bool {
        self.entry(key).flatten().is_some_and(|entry| entry.lease.is_some())
    }

    /// Returns the keys and scanned prefixes that `writes` change.
    pub(super) fn changed_by(&self, writes: &Writes) -> BTreeSet<Bytes> {
        let keys = self.keys.keys().filter(|key| writes.value(key).is_some());
        keys.chain(self.prefixes.keys().filter(|prefix| writes.touches(prefix))).cloned().collect()
    }

    /// Returns whether a scanned prefix covers all keys that start with `prefix`.
    pub(super) fn has_scanned(&self, prefix: &[u8]) -> bool {
        self.prefixes.keys().any(|scanned| prefix.starts_with(scanned))
    }

    /// Returns the scanned keys that start with `prefix`.
    pub(super) fn keys_under<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a Bytes> {
        under(&self.scanned, prefix).map(|(key, _)| key)
    }

    /// Returns the conditions under which all reads are still current.
    pub(super) fn compares(&self) -> Vec<Compare> {
        self.compares_where(|_| true)
    }

    pub(super) fn add_keys(&mut self, keys: impl IntoIterator<Item = (Bytes, Option<Entry>)>) {
        self.keys.extend(keys);
    }

    /// Records all `entries` of `prefix`, which replace the earlier reads under it. Returns `false`
    /// if they contradict those reads.
    pub(super) fn add_prefix(&mut self, prefix: Bytes, entries: Vec<Entry>) -> bool {
        let single = under(&self.keys, &prefix).filter_map(|(_, entry)| entry.as_ref());
        let before = Digest::of(single.chain(under(&self.scanned, &prefix).map(|(_, it)| it)));
        if before != Digest::of(entries.iter().filter(|entry| self.entry(&entry.key).is_some())) {
            return false;
        }
        self.keys.retain(|key, _| !key.starts_with(&prefix));
        self.prefixes.retain(|scanned, _| !scanned.starts_with(&prefix));
        self.prefixes.insert(prefix, Digest::of(&entries));
        self.scanned.extend(entries.into_iter().map(|entry| (entry.key.clone(), entry)));
        true
    }

    /// Returns the scan of `prefix`. It leaves out the conditions on reads under the prefix, which
    /// [`Reads::add_prefix`] checks, so that no key counts twice toward the limit.
    pub(super) fn plan_scan(&self, prefix: Bytes) -> PrefixScan {
        let elsewhere = self.scanned.len() - under(&self.scanned, &prefix).count();
        PrefixScan {
            compares: self.compares_where(|key| !key.starts_with(&prefix)),
            keys_max: DIGEST_KEYS_MAX.saturating_sub(elsewhere as u64),
            prefix,
        }
    }

    fn entry(&self, key: &[u8]) -> Option<Option<&Entry>> {
        let single = self.keys.get(key).map(Option::as_ref);
        single.or_else(|| self.has_scanned(key).then(|| self.scanned.get(key)))
    }

    fn compares_where(&self, is_wanted: impl Fn(&Bytes) -> bool) -> Vec<Compare> {
        let keys = self.keys.iter().filter(|(key, _)| is_wanted(key)).map(|(key, entry)| {
            let revision = entry.as_ref().map_or(Revision(0), |entry| entry.revision);
            Compare::revision(key.clone(), Relation::Equal, revision)
        });
        let prefixes = self.prefixes.iter().filter(|(prefix, _)| is_wanted(prefix));
        keys.chain(prefixes.map(|(prefix, digest)| Compare::prefix_digest(prefix.clone(), *digest)))
            .collect()
    }
}

/// A read of a whole prefix, at a moment at which the earlier reads are still current.
#[derive(Debug)]
pub(super) struct PrefixScan {
    prefix: Bytes,
    compares: Vec<Compare>,
    keys_max: u64,
}

impl PrefixScan {
    /// Returns the entries in key order, or `None` after a conflict.
    pub(super) async fn run(self, client: &Client) -> Result<Option<Vec<Entry>>, Error> {
        let Self { prefix, compares, keys_max } = self;
        let unchanged = compares.into_iter().fold(client.txn(), Txn::when);
        let first = unchanged.clone().then(Operation::get_prefix(prefix.clone(), 0)).await;
        let (mut entries, more) = match first {
            Ok(first) if !first.succeeded => return Ok(None),
            Ok(mut first) => {
                let page = first.results.pop();
                let page = page.ok_or_else(|| Error::Malformed("no result for a prefix".into()))?;
                (page.entries, page.more)
            }
            // The values of a tagged prefix do not fit into one response. If there is another
            // cause, the later requests fail too.
            Err(Error::TooLarge { .. } | Error::Invalid(_)) => (Vec::new(), true),
            Err(error) => return Err(error),
        };
        if more {
            let after = |last: &Entry| [&last.key[..], &[0]].concat().into();
            let start = entries.last().map_or_else(|| prefix.clone(), after);
            let rest = client.scan_range(start, prefix_end(&prefix)).level(ReadLevel::Linearizable);
            let limit = keys_max.saturating_sub(entries.len() as u64) + 1;
            match rest.limit(limit).collect().await {
                Err(Error::Compacted { .. }) => return Ok(None),
                rest => entries.extend(rest?),
            }
        }
        if entries.len() as u64 > keys_max {
            let message = format!(
                "with the prefix \"{}\", the scans of the transaction exceed the limit of \
                 {DIGEST_KEYS_MAX} keys",
                prefix.escape_ascii()
            );
            return Err(Error::TooLarge { message, bound: DIGEST_KEYS_MAX });
        }
        // The pages were read at different moments.
        if more && !unchanged.when(Compare::prefix_unchanged(prefix, &entries)).await?.succeeded {
            return Ok(None);
        }
        Ok(Some(entries))
    }
}
