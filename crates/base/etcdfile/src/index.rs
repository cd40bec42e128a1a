//! The first pass of writing an etcd snapshot: collects the metadata of all keys, without values.
//!
//! Keys arrive in key order, but the file stores them by revision and must state its size first.
//! The index sorts them, and the [`Writer`] then requests the values in the order of the file.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use holdfast_bolt::VALUE_BYTES_MAX;
use holdfast_wire::etcd::mvccpb::KeyValue;
use holdfast_wire::v1::{EtcdAuth, KeyVersion, SavedLease};
use prost::Message;

use crate::{WriteError, Writer, schema};

/// Buffers grow by this fraction. Doubling would leave up to half of a large index unused.
const GROWTH_DIVISOR: usize = 8;
/// Estimated memory of a lease in a tree that is half full, bytes.
const LEASE_BYTES: usize = 24;

/// The keys that exist at one revision. It takes about 40 bytes per key, besides the key itself.
pub struct Index {
    pub(crate) revision: u64,
    pub(crate) entries: Vec<Entry>,
    /// The protobuf `KeyValue` of each key, without its value.
    heads: Vec<u8>,
    /// The leases that keys refer to.
    pub(crate) lease_ids: BTreeSet<u64>,
    last_key: Vec<u8>,
}

/// One key: its revision, the size of its value, and the location of its metadata in `heads`.
#[derive(Clone, Copy)]
pub(crate) struct Entry {
    pub revision: u64,
    head_at: usize,
    head_bytes: u32,
    pub value_bytes: u32,
}

impl Entry {
    /// Size of its `KeyValue` with the value.
    pub(crate) fn record_bytes(&self) -> usize {
        let value = match self.value_bytes as usize {
            0 => 0,
            bytes => 1 + prost::length_delimiter_len(bytes) + bytes,
        };
        self.head_bytes as usize + value
    }
}

impl Index {
    /// Begins the snapshot of a keyspace at `revision`.
    pub fn new(revision: u64) -> Self {
        Self {
            revision: revision.max(1),
            entries: Vec::new(),
            heads: Vec::new(),
            lease_ids: BTreeSet::new(),
            last_key: Vec::new(),
        }
    }

    /// Adds a key that exists at the revision. Keys must ascend. Of the value, only the length is
    /// kept. `ordinal` and `expires_at_ms` are ignored.
    ///
    /// # Errors
    /// [`WriteError::Key`]: the key was not added.
    pub fn add(&mut self, version: &KeyVersion) -> Result<(), WriteError> {
        let refuse = |what| Err(WriteError::Key { key: version.key.clone(), what });
        let head = KeyValue {
            key: version.key.clone(),
            value: Bytes::new(),
            create_revision: version.create_revision.cast_signed(),
            mod_revision: version.revision.cast_signed(),
            version: version.version.cast_signed(),
            lease: version.lease_id.cast_signed(),
        };
        if version.key <= self.last_key {
            return refuse("it does not sort after the previous key");
        }
        if version.revision > self.revision || schema::live_version(head.clone()).is_none() {
            return refuse("it does not exist at the revision of the snapshot");
        }
        let (head_bytes, value_bytes) = (head.encoded_len(), version.value.len());
        if head_bytes + value_bytes > VALUE_BYTES_MAX {
            return refuse("it is too large");
        }
        grow(&mut self.entries, 1);
        self.entries.push(Entry {
            revision: version.revision,
            head_at: self.heads.len(),
            head_bytes: head_bytes as u32,
            value_bytes: value_bytes as u32,
        });
        grow(&mut self.heads, head_bytes);
        head.encode(&mut self.heads).expect("a vector grows as needed");
        if version.lease_id != 0 {
            self.lease_ids.insert(version.lease_id);
        }
        version.key[..].clone_into(&mut self.last_key);
        Ok(())
    }

    /// The memory that the index takes. The writer keeps it until it is dropped.
    pub fn memory_bytes(&self) -> u64 {
        let entries = self.entries.capacity() * size_of::<Entry>();
        (entries + self.heads.capacity() + self.lease_ids.len() * LEASE_BYTES) as u64
    }

    /// Computes the layout of the file. Cost: sorting the keys by revision.
    ///
    /// Leases have no history, so `leases` can lack one that a key had at the revision. It is
    /// written with a TTL of one second: etcd then deletes its keys soon after it has started.
    /// Without the lease, etcd would keep them permanently.
    ///
    /// # Errors
    /// [`WriteError::Bolt`]: the name of a user or role is empty or too long.
    pub fn finish(mut self, leases: &[SavedLease], auth: &EtcdAuth) -> Result<Writer, WriteError> {
        self.entries.sort_unstable_by_key(|entry| (entry.revision, entry.head_at));
        Writer::new(self, leases, auth)
    }

    /// Returns the `KeyValue` of one of its entries, without the value.
    pub(crate) fn head(&self, entry: &Entry) -> KeyValue {
        let bytes = &self.heads[entry.head_at..][..entry.head_bytes as usize];
        KeyValue::decode(bytes).expect("the index has encoded it")
    }
}

impl fmt::Debug for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Index").field("keys", &self.entries.len()).finish_non_exhaustive()
    }
}

fn grow<T>(buffer: &mut Vec<T>, more: usize) {
    if buffer.capacity() - buffer.len() < more {
        buffer.reserve_exact(more + buffer.len() / GROWTH_DIVISOR);
    }
}
