//! The second pass of writing an etcd snapshot: requests the values in the order of the file, and
//! emits its bytes. The first pass has built an [`Index`] of the keys.
//!
//! The file has the live keys under their revisions, the leases, the users and roles, and empty
//! buckets for members and alarms. Its scheduled and finished compaction revisions both equal the
//! revision of the snapshot. It states no version of etcd, so that every version accepts it.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use holdfast_bolt::{self as bolt, Planner};
use holdfast_wire::etcd::mvccpb::KeyValue;
use holdfast_wire::v1::{EtcdAuth, SavedLease};
use prost::Message;
use sha2::{Digest, Sha256};

use crate::schema::{self, HASH_BYTES, Lease, POSITION_BYTES, Position, Role, User};
use crate::{Index, WriteError};

/// The limits of one [`Step::Fetch`]. A fetch has at least one key regardless.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The number of keys.
    pub keys_max: usize,
    /// The size of the keys and their values.
    pub bytes_max: usize,
}

/// A key whose value the writer needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    pub key: Bytes,
    /// The revision that wrote the value.
    pub revision: u64,
    /// The length of the value.
    pub value_bytes: usize,
}

/// The next thing that the caller of a [`Writer`] has to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Read these keys at the revision of the snapshot, and call [`Writer::supply`].
    Fetch(Vec<Wanted>),
    /// Append these bytes, which are never empty. The last step of this kind is the SHA-256 alone.
    Write(Bytes),
    /// The file is complete.
    Done,
}

/// The records of a bucket, a named B+ tree of etcd's bbolt database.
type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// Produces a snapshot file. See [`Index::finish`].
pub struct Writer {
    index: Index,
    /// The number of entries of the index that have been written.
    written: usize,
    /// The keys of the last [`Step::Fetch`].
    wanted: Vec<KeyValue>,
    /// The revision and sub revision of the last written key.
    last: Option<Position>,
    /// The buckets whose names sort after that of the bucket `key`, which holds the keys.
    later: Vec<(&'static str, Records)>,
    /// `None` once all pages have been produced.
    file: Option<bolt::Writer>,
    /// Pages that have been produced and not returned yet.
    ready: Vec<u8>,
    digest: Sha256,
    size_bytes: u64,
    remaining_bytes: u64,
}

impl Writer {
    /// Plans the file for an index that is sorted by revision.
    pub(crate) fn new(
        index: Index,
        leases: &[SavedLease],
        auth: &EtcdAuth,
    ) -> Result<Self, WriteError> {
        let (earlier, later) = (earlier_buckets(auth), later_buckets(&index, leases));
        let mut planner = Planner::default();
        plan(&mut planner, &earlier)?;
        planner.bucket(schema::KEY.as_bytes())?;
        for entry in &index.entries {
            planner.record(POSITION_BYTES, entry.record_bytes())?;
        }
        // An empty record that raises the file's revision, if no key has the snapshot's revision.
        if let Some(key) = closing_key(&index) {
            planner.record(key.len(), 0)?;
        }
        plan(&mut planner, &later)?;
        let layout = planner.finish();
        let mut file = bolt::Writer::new(layout);
        write(&mut file, &earlier)?;
        file.bucket(schema::KEY.as_bytes())?;
        let size_bytes = layout.size_bytes() + HASH_BYTES;
        let mut writer = Self {
            index,
            written: 0,
            wanted: Vec::new(),
            last: None,
            later,
            file: Some(file),
            ready: Vec::new(),
            digest: Sha256::new(),
            size_bytes,
            remaining_bytes: size_bytes,
        };
        writer.collect_pages()?;
        Ok(writer)
    }

    /// The exact size of the file, including its SHA-256.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// The part of the file that [`Self::step`] has not returned yet.
    pub fn remaining_bytes(&self) -> u64 {
        self.remaining_bytes
    }

    /// Returns the next step. It requests the same keys again until their values are supplied.
    pub fn step(&mut self, batch: Batch) -> Step {
        let bytes = if !self.ready.is_empty() {
            self.digest.update(&self.ready);
            std::mem::take(&mut self.ready)
        } else if self.remaining_bytes > HASH_BYTES {
            return Step::Fetch(self.next_keys(batch));
        } else if self.remaining_bytes > 0 {
            self.digest.finalize_reset().to_vec()
        } else {
            return Step::Done;
        };
        self.remaining_bytes -= bytes.len() as u64;
        Step::Write(bytes.into())
    }

    /// Takes the values of the keys of the last [`Step::Fetch`], in the same order.
    ///
    /// # Errors
    /// [`WriteError`]: the values are not those that the index was built from.
    pub fn supply(&mut self, values: impl IntoIterator<Item = Bytes>) -> Result<(), WriteError> {
        let values: Vec<_> = values.into_iter().collect();
        let (wanted, given) = (self.wanted.len(), values.len());
        let Some(file) = self.file.as_mut().filter(|_| wanted == given) else {
            return Err(WriteError::ValueCount { wanted, given });
        };
        for (head, value) in self.wanted.drain(..).zip(values) {
            let entry = self.index.entries[self.written];
            if value.len() != entry.value_bytes as usize {
                let what = "its value has changed between the two reads";
                return Err(WriteError::Key { key: head.key, what });
            }
            let before = self.last.filter(|last| last.revision == entry.revision);
            let ordinal = before.map_or(0, |last| last.ordinal + 1);
            let position = Position { revision: entry.revision, ordinal, is_deletion: false };
            file.record(&position.encode(), &KeyValue { value, ..head }.encode_to_vec())?;
            self.last = Some(position);
            self.written += 1;
        }
        self.collect_pages()
    }

    fn next_keys(&mut self, batch: Batch) -> Vec<Wanted> {
        self.wanted.clear();
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for entry in self.index.entries[self.written..].iter().take(batch.keys_max.max(1)) {
            bytes += entry.record_bytes();
            if bytes > batch.bytes_max && !keys.is_empty() {
                break;
            }
            let head = self.index.head(entry);
            let (revision, value_bytes) = (entry.revision, entry.value_bytes as usize);
            keys.push(Wanted { key: head.key.clone(), revision, value_bytes });
            self.wanted.push(head);
        }
        keys
    }

    /// Moves the complete pages to `ready`. After the last key, it also finishes the file.
    fn collect_pages(&mut self) -> Result<(), WriteError> {
        let Some(mut file) = self.file.take() else { return Ok(()) };
        if self.written < self.index.entries.len() {
            self.ready.append(&mut file.take());
            self.file = Some(file);
            return Ok(());
        }
        if let Some(key) = closing_key(&self.index) {
            file.record(&key, &[])?;
        }
        write(&mut file, &std::mem::take(&mut self.later))?;
        self.ready.append(&mut file.finish()?);
        Ok(())
    }
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer").field("remaining", &self.remaining_bytes).finish_non_exhaustive()
    }
}

/// Returns the key of a last record, if the last revision has only deleted keys. `etcdutl` takes
/// the revision from the last record, for its status and for `--bump-revision`. The record deletes
/// the empty key, which no client can read or watch.
fn closing_key(index: &Index) -> Option<Vec<u8>> {
    let last = index.entries.last().map_or(1, |entry| entry.revision);
    let position = Position { revision: index.revision, ordinal: 0, is_deletion: true };
    (last < index.revision).then(|| position.encode())
}

fn earlier_buckets(auth: &EtcdAuth) -> Vec<(&'static str, Records)> {
    let settings = Records::from([
        (schema::AUTH_ENABLED.into(), vec![auth.enabled.into()]),
        // etcd starts at 1, and treats a token of revision 0 as unauthenticated.
        (schema::AUTH_REVISION.into(), auth.revision.max(1).to_be_bytes().into()),
    ]);
    let roles = auth.roles.iter().map(|one| (one.name.clone().into(), Role::new(one)));
    let users = auth.users.iter().map(|one| (one.name.clone().into(), User::new(one)));
    vec![
        (schema::ALARM, Records::new()),
        (schema::AUTH, settings),
        (schema::ROLES, roles.map(|(name, role)| (name, role.encode_to_vec())).collect()),
        (schema::USERS, users.map(|(name, user)| (name, user.encode_to_vec())).collect()),
        (schema::CLUSTER, Records::new()),
    ]
}

fn later_buckets(index: &Index, leases: &[SavedLease]) -> Vec<(&'static str, Records)> {
    let referred = index.lease_ids.iter().map(|id| (*id, 0));
    let existing = leases.iter().map(|lease| (lease.id, lease.ttl_ms));
    let mut records = Records::new();
    for (id, ttl_ms) in referred.chain(existing) {
        records.insert(id.to_be_bytes().into(), Lease::new(id, ttl_ms).encode_to_vec());
    }
    let marks = [schema::FINISHED_COMPACTION, schema::SCHEDULED_COMPACTION]
        .map(|name| (name.into(), Position::first_of(index.revision).encode()));
    vec![
        (schema::LEASE, records),
        (schema::MEMBERS, Records::new()),
        (schema::MEMBERS_REMOVED, Records::new()),
        // Revision 1 has no history that could be missing.
        (schema::META, if index.revision > 1 { marks.into() } else { Records::new() }),
    ]
}

fn plan(planner: &mut Planner, buckets: &[(&str, Records)]) -> Result<(), bolt::WriteError> {
    buckets.iter().try_for_each(|(name, records)| {
        planner.bucket(name.as_bytes())?;
        records.iter().try_for_each(|(key, value)| planner.record(key.len(), value.len()))
    })
}

fn write(file: &mut bolt::Writer, buckets: &[(&str, Records)]) -> Result<(), bolt::WriteError> {
    buckets.iter().try_for_each(|(name, records)| {
        file.bucket(name.as_bytes())?;
        records.iter().try_for_each(|(key, value)| file.record(key, value))
    })
}
