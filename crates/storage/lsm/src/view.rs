//! A short-lived snapshot for several reads that must see the same state. It also covers the column
//! families that keep no versions, which a read at an old revision cannot.
//!
//! Records are ordered by sequence number: the revision in the column family that keeps versions,
//! and the log index in the others. `seq_max` returns the highest one that the view may see. A
//! `TreeState` is the LSM tree's memtables and tables at one moment.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use crate::engine::search;
use crate::error::Result;
use crate::read::{Direction, KeyRange, Scan};
use crate::table::{Lookup, ReadMode, SeqRange, key_hash};
use crate::tree::{Tree, TreeState};
use crate::types::{Family, ReadPoint, Record};

/// The state that was the newest one when [`Engine::view`](crate::Engine::view) was called.
///
/// It keeps its memtables and tables, so drop it at the end of the request. The active memtable
/// still receives writes, but the *read point* (the revision and log index of the view) hides them.
pub struct StateView {
    state: Arc<TreeState>,
    point: ReadPoint,
}

impl StateView {
    pub(crate) fn new(tree: &Tree) -> Self {
        // The lock keeps the state from being replaced. Otherwise the point could cover a memtable
        // that the state lacks, or precede its tables.
        let _guard = tree.state_lock.lock();
        Self { state: tree.state.load_full(), point: tree.published.load() }
    }

    /// Returns the read point of the state.
    pub fn point(&self) -> ReadPoint {
        self.point
    }

    /// Returns the record of `key`; `None` if it is missing or deleted.
    ///
    /// # Errors
    /// Environment and corruption errors.
    pub fn get(&self, family: Family, key: &[u8]) -> Result<Option<Record>> {
        let seq_max = self.point.seq_max(family);
        match search(&self.state, family, key, key_hash(family, key), seq_max, ReadMode::FromDisk)?
        {
            Lookup::Found(record) => Ok(record),
            Lookup::Absent | Lookup::NeedsIo(_) => Ok(None),
        }
    }

    /// Returns the live records of `range` in key order.
    ///
    /// # Errors
    /// Environment and corruption errors; also from the iterator.
    pub fn scan(&self, family: Family, range: (Bound<Bytes>, Bound<Bytes>)) -> Result<Scan> {
        let range = KeyRange::new(range);
        let seqs = SeqRange::to(self.point.seq_max(family));
        let sources = self.state.sources(family, &range, Direction::Forward, seqs)?;
        Ok(Scan::new(self.state.clone(), sources, (family, seqs.max), range, Direction::Forward))
    }
}
