//! A *held state*: a long-lived, consistent view of the whole LSM tree, which stays readable while
//! writes continue.
//!
//! The view begins with the sealed (immutable) memtables and the `Version` (set of tables) of that
//! moment. Once its newest memtable is flushed, it can switch to the resulting tables and release
//! the memtables.

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};

use holdfast_env::sync::Mutex;

use crate::error::Result;
use crate::memtable::Memtable;
use crate::read::{Direction, KeyRange, MemorySource, Scan, Source};
use crate::table::SeqRange;
use crate::tree::{Tree, TreeState};
use crate::types::{Family, ReadPoint};
use crate::version::Version;

/// The tables that have all records of a held state, once there are such tables.
type Tables = OnceLock<Arc<Version>>;

/// The held states whose records are not all in tables yet, each by its newest memtable.
#[derive(Default)]
pub(crate) struct HeldStates(Mutex<Vec<(Weak<Memtable>, Weak<Tables>)>>);

impl HeldStates {
    /// Records the tables after the flush of a memtable, for the states that end with it.
    pub(crate) fn flushed(&self, memtable: &Arc<Memtable>, version: &Arc<Version>) {
        self.0.lock().retain(|(newest, tables)| {
            let Some(tables) = tables.upgrade() else { return false };
            let is_flushed = std::ptr::eq(newest.as_ptr(), Arc::as_ptr(memtable));
            if is_flushed {
                tables.get_or_init(|| version.clone());
            }
            !is_flushed
        });
    }
}

/// The state that was the newest one when [`Engine::hold`](crate::Engine::hold) was called.
pub struct HeldState {
    state: Arc<TreeState>,
    /// The revision and log index of the last write that the state includes.
    point: ReadPoint,
    tables: Arc<Tables>,
}

impl fmt::Debug for HeldState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HeldState").field("point", &self.point).finish_non_exhaustive()
    }
}

impl HeldState {
    /// Holds the newest state. The caller has the writer's lock and has sealed the active memtable.
    pub(crate) fn new(tree: &Tree) -> Self {
        // `state_lock` guards the replacement of the tree's memtables and tables. It keeps a flush
        // from finishing before the newest memtable is registered.
        let _guard = tree.state_lock.lock();
        let (now, tables) = (tree.state.load_full(), Arc::<Tables>::default());
        if let Some(newest) = now.sealed.first() {
            tree.holds.0.lock().push((Arc::downgrade(newest), Arc::downgrade(&tables)));
        }
        // The tree's own active memtable gets the writes that follow.
        let empty = Memtable::new(tree.context.shared.clone(), now.active.end(), None);
        let sealed = now.sealed.clone();
        let version = now.version.clone();
        // A new id in the row cache is needed, because the records that the tree has cached may be
        // newer than this state.
        let row_cache_id = tree.context.shared.row_cache().new_id();
        let state = Arc::new(TreeState { active: Arc::new(empty), sealed, version, row_cache_id });
        Self { state, point: tree.published.load(), tables }
    }

    /// Releases the memtables if all their records are in tables by now; scans in progress keep
    /// theirs. Returns whether no memtable is left.
    pub fn release_memtables(&mut self) -> bool {
        if let Some(version) = self.tables.get()
            && !self.state.sealed.is_empty()
        {
            let active = self.state.active.clone();
            let version = version.clone();
            self.state = Arc::new(TreeState {
                active,
                sealed: Vec::new(),
                version,
                row_cache_id: self.state.row_cache_id,
            });
        }
        self.state.sealed.is_empty()
    }

    /// Returns the revision and log index of the state.
    pub fn point(&self) -> ReadPoint {
        self.point
    }

    /// Returns the live records of a column family in key order. The reads bypass the cache: this
    /// is for callers that read all of them, and only once.
    ///
    /// # Errors
    /// Environment and corruption errors; also from the iterator.
    pub fn scan(&self, family: Family) -> Result<Scan> {
        // Nothing in the state is newer than its point.
        let all = SeqRange::ALL;
        let forward = Direction::Forward;
        let cursors = self.state.memtables().map(|memtable| memtable.forward(family, None));
        let memory = cursors.map(|cursor| MemorySource::new(cursor, forward, all.max));
        let mut sources: Vec<Source> = memory.map(Source::Memory).collect();
        self.state.version.sources_once(family, all, &mut sources)?;
        let range = KeyRange::default();
        Ok(Scan::new(self.state.clone(), sources, (family, all.max), range, forward))
    }
}
