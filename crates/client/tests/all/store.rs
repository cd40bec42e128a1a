//! Mock nodes that store keys, for tests in which requests depend on each other.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_model::{KeysDigest, Revision};
use holdfast_wire::v1::{self, compare::Target, condition::Kind, txn_operation::Operation};
use parking_lot::Mutex;

use crate::mock::{Call, Cluster, Reply};

/// Maximum number of keys that a transaction reads from an interval.
pub const PAGE_KEYS: usize = 1_000;

/// The keys of a cluster. Clones share them.
#[derive(Clone, Default)]
pub struct Store(Arc<Mutex<Keys>>);

#[derive(Default)]
struct Keys {
    entries: BTreeMap<Bytes, v1::Entry>,
    revision: u64,
}

impl Store {
    /// Starts nodes that serve an empty store.
    pub async fn start() -> (Self, Cluster) {
        Self::start_with(|_, _, _| None).await
    }

    /// Like [`Store::start`]. `intercept` sees each call first, and may reply instead of the store.
    pub async fn start_with(
        intercept: impl Fn(&Self, &Call, usize) -> Option<Reply> + Send + Sync + 'static,
    ) -> (Self, Cluster) {
        let store = Self::default();
        let served = store.clone();
        let cluster = Cluster::start(move |_, call, before| {
            intercept(&served, call, before).unwrap_or_else(|| served.0.lock().serve(call))
        });
        (store, cluster.await)
    }

    /// Writes a key, and returns its entry.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> v1::Entry {
        self.0.lock().put(key.into(), value.into())
    }

    pub fn delete(&self, key: &str) {
        self.0.lock().entries.remove(key.as_bytes());
    }

    pub fn value(&self, key: &str) -> Option<Bytes> {
        self.0.lock().entries.get(key.as_bytes()).map(|entry| entry.value.clone())
    }
}

impl Keys {
    fn serve(&mut self, call: &Call) -> Reply {
        match call {
            Call::Get(get) => {
                let entry = self.entries.get(&get.key).cloned();
                Reply::Get(v1::GetResponse { found: entry.is_some(), entry, ..<_>::default() })
            }
            Call::Put(put) => {
                let applied = match put.condition.as_ref().and_then(|it| it.kind.as_ref()) {
                    Some(Kind::IfRevision(revision)) => self.revision_of(&put.key) == *revision,
                    Some(_) => self.revision_of(&put.key) == 0,
                    None => true,
                };
                if applied {
                    self.put(put.key.clone(), put.value.clone());
                }
                Reply::Put(v1::PutResponse { applied, ..<_>::default() })
            }
            Call::Txn(txn) => {
                let succeeded = txn.compares.iter().all(|compare| self.holds(compare));
                let steps = if succeeded { &txn.success } else { &txn.failure };
                let results = steps.iter().map(|step| self.run(step)).collect();
                Reply::Txn(v1::TxnResponse { succeeded, results, ..<_>::default() })
            }
            Call::Scan(scan) => {
                let entries = self.between(&scan.start, &scan.end);
                let entries = entries.filter(|entry| entry.key.starts_with(&scan.prefix));
                let (entries, watch_token) = (entries.cloned().collect(), "token".into());
                let page = v1::ScanResponse { entries, watch_token, ..<_>::default() };
                Reply::Pages(vec![Ok(v1::ScanResponse { snapshot: scan.snapshot, ..page })])
            }
            _ => Reply::Usual,
        }
    }

    fn holds(&self, compare: &v1::Compare) -> bool {
        match compare.target.as_ref().unwrap() {
            Target::Revision(revision) => self.revision_of(&compare.key) == *revision,
            Target::Interval(interval) => {
                let entries = self.between(&compare.key, &interval.end);
                let digests = entries.map(|it| KeysDigest::of(&it.key, Revision(it.revision)));
                let v1::KeysDigest { count, sum } = interval.digest.unwrap_or_default();
                digests.sum::<KeysDigest>() == KeysDigest { count, sum }
            }
            other => panic!("{other:?}"),
        }
    }

    fn run(&mut self, step: &v1::TxnOperation) -> v1::TxnResult {
        let mut result = v1::TxnResult::default();
        match step.operation.clone().unwrap() {
            Operation::Get(get) => result.entries.extend(self.entries.get(&get.key).cloned()),
            Operation::GetRange(get) => {
                let mut entries = self.between(&get.start, &get.end).cloned();
                result.entries.extend(entries.by_ref().take(PAGE_KEYS));
                result.more = entries.next().is_some();
            }
            Operation::Put(put) => _ = self.put(put.key, put.value),
            // The tests check the requests of the other writes.
            _ => {}
        }
        result
    }

    fn put(&mut self, key: Bytes, value: Bytes) -> v1::Entry {
        self.revision += 1;
        let entry = v1::Entry { key, value, revision: self.revision, ..<_>::default() };
        self.entries.insert(entry.key.clone(), entry.clone());
        entry
    }

    fn revision_of(&self, key: &[u8]) -> u64 {
        self.entries.get(key).map_or(0, |entry| entry.revision)
    }

    fn between(&self, start: &Bytes, end: &Bytes) -> impl Iterator<Item = &v1::Entry> {
        let entries = self.entries.range(start.clone()..).map(|(_, entry)| entry);
        entries.take_while(move |entry| end.is_empty() || entry.key < end)
    }
}
