//! Opens the engine in its directory, or creates it there. The files are in a subdirectory, the
//! *generation*, which is replaced as a whole when a Raft snapshot is installed.
//!
//! ```text
//! DIR/CURRENT              names the current generation
//! DIR/gen-0000000001/      a generation
//!       MANIFEST           which tables make up the tree
//!       0000000002.tbl     tables
//!       0000000003.blob    large values the tables refer to
//! DIR.gone                 the files of an engine being destroyed
//! DIR.1.gone               the same, of a later engine in DIR
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use holdfast_env::sync::Mutex;
use holdfast_env::{Disk, Entropy};

use crate::blob::BlobFile;
use crate::early::UnreadBytes;
use crate::error::{Error, Result};
use crate::generation::{
    CURRENT_NAME, Generation, MANIFEST_NAME, blob_number, generation_name, is_generation_name,
    table_number,
};
use crate::held::HeldStates;
use crate::manifest::{
    Edit, LeveledTable, ManifestLog, read_current, read_manifest, write_current,
};
use crate::memtable::{Memtable, MemtableEnd};
use crate::options::EngineOptions;
use crate::point::PublishedPoint;
use crate::sector;
use crate::shared::Shared;
use crate::stats::Counters;
use crate::swap::ArcSwap;
use crate::table::{FileContext, IndexLoading, Table, TableFile};
use crate::tree::{DurablePositionFn, Tree, TreeState};
use crate::version::Version;
use crate::watermark::Watermarks;

/// Number of the first generation.
const FIRST_GENERATION: u64 = 1;

/// Opens the LSM tree in `dir`. `durable` returns the position up to which the journal (the
/// write-ahead log) is synced.
pub(crate) fn open_tree(
    disk: Arc<dyn Disk>,
    entropy: Arc<dyn Entropy>,
    dir: &Path,
    shared: Arc<Shared>,
    durable: DurablePositionFn,
    options: EngineOptions,
) -> Result<Tree> {
    let context = FileContext::new(disk, shared, options.resident_index_bytes);
    let number = current_generation(context.disk.as_ref(), entropy.as_ref(), dir)?;
    let generation_dir = dir.join(generation_name(number));
    sync_directories(context.disk.as_ref(), &[&generation_dir, dir])?;
    let version =
        load_version(&context, entropy.as_ref(), &generation_dir, number, IndexLoading::Eager)?;
    delete_orphans(context.disk.as_ref(), dir, &version)?;
    // The last revision and log index in the tables, and the oldest revision that they can serve.
    let point = version.point;
    let floor = version.floor;
    // An empty memtable has no journal position to wait for.
    let active = Arc::new(Memtable::new(
        context.shared.clone(),
        MemtableEnd { point, journal_position: 0 },
        None,
    ));
    let row_cache_id = context.shared.row_cache().new_id();
    let state = TreeState { active, sealed: Vec::new(), version: Arc::new(version), row_cache_id };
    let published = PublishedPoint::default();
    published.store(point);
    Ok(Tree {
        dir: dir.to_path_buf(),
        context,
        entropy,
        options,
        durable,
        published,
        state: ArcSwap::from_pointee(state),
        // Serializes replacements of `state`.
        state_lock: Mutex::new(()),
        writer: Mutex::new(()),
        // The revisions up to which compactions may drop old versions.
        watermarks: Watermarks::of_tables(floor),
        // The filter for the keys that this shard owns; none is set yet.
        span: ArcSwapOption::empty(),
        counters: Counters::default(),
        // Bytes written since a memtable or level 0 was last read; unread memtables stay smaller.
        unread: UnreadBytes::default(),
        // The long-lived read views that wait for their memtables to be flushed.
        holds: HeldStates::default(),
    })
}

/// Returns the directory that a destroyed engine is moved to before it is deleted.
pub(crate) fn abandoned_path(dir: &Path) -> PathBuf {
    let mut name = dir.file_name().unwrap_or_default().to_os_string();
    name.push(".gone");
    dir.with_file_name(name)
}

/// Returns a name for the engine in `dir` whose [`abandoned_path`] is free: `dir` itself, or with a
/// number while the rest of an earlier engine is still there.
pub(crate) fn free_name(disk: &dyn Disk, dir: &Path) -> std::io::Result<PathBuf> {
    let (mut name, mut number) = (dir.to_path_buf(), 0_u64);
    // Ends: each name that is taken belongs to a directory on the disk.
    while disk.exists(&abandoned_path(&name))? {
        number += 1;
        let mut numbered = dir.file_name().unwrap_or_default().to_os_string();
        numbered.push(format!(".{number}"));
        name = dir.with_file_name(numbered);
    }
    Ok(name)
}

/// Returns the directory that contains `path`.
pub(crate) fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    }
}

/// Opens the manifest and all tables of a generation. A `Version` is such a set of tables.
pub(crate) fn load_version(
    context: &FileContext,
    entropy: &dyn Entropy,
    dir: &Path,
    number: u64,
    indexes: IndexLoading,
) -> Result<Version> {
    let disk = context.disk.as_ref();
    let path = dir.join(MANIFEST_NAME);
    let bytes = sector::read(disk, &path, || disk.read(&path)).map_err(|e| match e.kind() {
        std::io::ErrorKind::NotFound => Error::corrupt(&path, 0, "manifest is missing"),
        _ => Error::io("read", &path, e),
    })?;
    let read = read_manifest(&bytes, &path)?;
    let manifest = if read.is_torn {
        // The bytes of a torn record must not remain after the next edit.
        ManifestLog::create(disk, entropy, &path, &read.base)?
    } else {
        ManifestLog::reopen(disk, &path, &bytes, &read)?
    };
    // All files that the manifest lists after its last edit.
    let base = read.base;
    let deletion_queue = context.deletion_queue.clone();
    let generation = Arc::new(Generation::new(
        number,
        dir.to_path_buf(),
        base.next_file,
        manifest,
        deletion_queue,
    ));
    let tables = open_tables(context, &generation, &base, indexes)?;
    Version::new(generation, &base, tables)
}

fn open_tables(
    context: &FileContext,
    generation: &Generation,
    base: &Edit,
    indexes: IndexLoading,
) -> Result<Vec<Arc<Table>>> {
    let mut blobs = BTreeMap::new();
    for descriptor in &base.added_blobs {
        let path = generation.blob_path(descriptor.number);
        let blob = Arc::new(BlobFile::open(context.clone(), path, *descriptor)?);
        blobs.insert(descriptor.number, blob);
    }
    let blob = |number| blobs.get(&number).cloned();
    let open = |t: &LeveledTable| {
        let path = generation.table_path(t.table.number);
        let file = TableFile::new(context.clone(), path, context.shared.next_cache_id());
        Table::open(file, t.table, t.level, &blob, indexes).map(Arc::new)
    };
    base.added.iter().map(open).collect()
}

/// Returns the current generation; creates the first one if there is none.
fn current_generation(disk: &dyn Disk, entropy: &dyn Entropy, dir: &Path) -> Result<u64> {
    disk.create_dir_all(dir).map_err(|e| Error::io("create", dir, e))?;
    let current = dir.join(CURRENT_NAME);
    let named = match read_current(disk, &current) {
        Err(error) if error.is_fatal() => {
            let probed = sector::read(disk, &current, || disk.read(&current));
            probed.map_err(|e| Error::io("read", &current, e))?;
            read_current(disk, &current)
        }
        named => named,
    };
    match named? {
        Some(number) => Ok(number),
        None => create_first_generation(disk, entropy, dir, &current),
    }
}

/// Creates the first generation. `CURRENT` is written last: without it the other files do
/// not count.
fn create_first_generation(
    disk: &dyn Disk,
    entropy: &dyn Entropy,
    dir: &Path,
    current: &Path,
) -> Result<u64> {
    for leftover in list(disk, dir)?.iter().filter(|p| is_generation_name(name_of(p))) {
        let holds_data = |name: &str| table_number(name).or(blob_number(name)).is_some();
        if list(disk, leftover)?.iter().any(|p| holds_data(name_of(p))) {
            return Err(Error::corrupt(current, 0, "file is missing"));
        }
        disk.remove_dir_all(leftover).map_err(|e| Error::io("delete", leftover, e))?;
    }
    let generation = dir.join(generation_name(FIRST_GENERATION));
    disk.create_dir_all(&generation).map_err(|e| Error::io("create", &generation, e))?;
    let base = Edit { is_base: true, next_file: 1, ..Edit::default() };
    ManifestLog::create(disk, entropy, &generation.join(MANIFEST_NAME), &base)?;
    // The process that created the directory may have ended before its name was durable.
    for dir in [dir, parent_of(dir)] {
        disk.sync_dir(dir).map_err(|e| Error::fatal_io("sync", dir, e))?;
    }
    write_current(disk, current, FIRST_GENERATION)?;
    Ok(FIRST_GENERATION)
}

/// Makes the entries of `dirs` durable. The previous process may have exited because it could not,
/// and files that are unreferenced according to these entries are deleted next.
fn sync_directories(disk: &dyn Disk, dirs: &[&Path]) -> Result<()> {
    for dir in dirs {
        disk.sync_dir(dir).map_err(|source| {
            if holdfast_env::is_out_of_descriptors(&source) {
                // Nothing was synced yet, so this can be repeated without a restart.
                Error::io("sync", dir, source)
            } else {
                Error::Unsynced { path: dir.to_path_buf(), source }
            }
        })?;
    }
    Ok(())
}

/// Deletes what a crash left behind: other generations, and files that no manifest lists.
fn delete_orphans(disk: &dyn Disk, dir: &Path, version: &Version) -> Result<()> {
    let generation = version.generation.dir();
    for path in list(disk, dir)? {
        if is_generation_name(name_of(&path)) && path != generation {
            disk.remove_dir_all(&path).map_err(|e| Error::io("delete", &path, e))?;
        }
    }
    let tables: BTreeSet<u64> = version.tables().map(|t| t.number()).collect();
    for path in list(disk, generation)? {
        let name = name_of(&path);
        let is_unnamed_table = table_number(name).is_some_and(|number| !tables.contains(&number));
        let is_unnamed_blob =
            blob_number(name).is_some_and(|number| !version.blobs().contains(number));
        if is_unnamed_table || is_unnamed_blob || path.extension() == Some(OsStr::new("tmp")) {
            disk.remove_file(&path).map_err(|e| Error::io("delete", &path, e))?;
        }
    }
    Ok(())
}

fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>> {
    disk.list(dir).map_err(|e| Error::io("list", dir, e))
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(OsStr::to_str).unwrap_or_default()
}
