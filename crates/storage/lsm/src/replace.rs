//! Installs a Raft snapshot, and destroys an engine.
//!
//! The files of a snapshot are written to a *staging* directory and verified. That directory is
//! then renamed to become the engine's next *generation* (its directory of tables), and the file
//! `CURRENT` is switched to it. Destroying an engine first renames its directory, which is atomic;
//! its files are deleted afterwards.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::lock::Mutex;
use holdfast_env::{Disk, File, OpenMode, open_with_retries};

use crate::error::{Error, Result};
use crate::generation::{CURRENT_NAME, MANIFEST_NAME, blob_name, generation_name, table_name};
use crate::manifest::{Edit, read_manifest, write_current};
use crate::memtable::{Memtable, MemtableEnd};
use crate::open::{abandoned_path, free_name, load_version, parent_of};
use crate::snapshot::SnapshotFile;
use crate::table::{FileDescriptor, IndexLoading};
use crate::tree::{Tree, TreeState};
use crate::types::ReadPoint;
use crate::verification::Verification;
use crate::version::Version;

/// Beginning of the extension that the directory of a [`Staging`] has.
const STAGING_EXTENSION: &str = "staging-";
/// Times a directory is deleted again because a file was created in it meanwhile.
const REMOVALS_MAX: usize = 8;

/// A directory in which a receiver collects the files of a snapshot.
pub struct Staging {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    manifest: Bytes,
    point: ReadPoint,
    files: BTreeMap<String, StagingFile>,
}

struct StagingFile {
    file: Arc<dyn File>,
    expected: SnapshotFile,
    descriptor: FileDescriptor,
    verification: Mutex<Verification>,
}

impl StagingFile {
    /// Creates a file in `dir` and reserves its space.
    fn reserve(
        disk: &dyn Disk,
        dir: &Path,
        name: String,
        descriptor: FileDescriptor,
    ) -> Result<Self> {
        let path = dir.join(&name);
        let file = disk
            .open(&path, OpenMode::CreateNew)
            .and_then(|file| file.allocate(descriptor.bytes).map(|()| file))
            .map_err(|e| Error::io("reserve", &path, e))?;
        let bytes = descriptor.bytes;
        let checksum = descriptor.checksum;
        let expected = SnapshotFile { name, bytes, checksum };
        Ok(Self { file, expected, descriptor, verification: Mutex::default() })
    }
}

/// The outcome of [`Staging::complete`].
#[derive(Debug)]
pub enum StagingOutcome {
    /// All files are there, verified and durable.
    VerifiedFiles(VerifiedFiles),
    /// These files differ from the manifest; write them again.
    Damaged(Staging, Vec<String>),
}

impl Staging {
    /// Begins to collect the files that `manifest` lists in `dir`, which is emptied first. It has
    /// to be on the engine's file system, and outside the engine's directory.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the manifest is damaged; [`Error::NoSpace`] if the files cannot be
    /// reserved; environment errors.
    pub fn create(disk: Arc<dyn Disk>, dir: &Path, manifest: Bytes) -> Result<Self> {
        // `base` lists all files of the snapshot.
        let base = read_manifest(&manifest, &dir.join(MANIFEST_NAME))?.base;
        create_empty(disk.as_ref(), dir)?;
        let mut files = BTreeMap::new();
        for (name, file) in named_files(&base) {
            files.insert(name.clone(), StagingFile::reserve(disk.as_ref(), dir, name, file)?);
        }
        let dir = dir.to_path_buf();
        Ok(Self { disk, dir, manifest, point: base.point, files })
    }

    /// Continues with another snapshot: files that `manifest` lists as well stay as they are,
    /// others are deleted, and missing ones are reserved.
    ///
    /// # Errors
    /// As [`Staging::create`]; the files collected so far are lost.
    pub fn adopt(self, manifest: Bytes) -> Result<Self> {
        let Self { disk, dir, files: mut old, .. } = self;
        let base = read_manifest(&manifest, &dir.join(MANIFEST_NAME))?.base;
        let mut files = BTreeMap::new();
        let mut missing = Vec::new();
        for (name, file) in named_files(&base) {
            match old.remove(&name) {
                Some(staged) if staged.descriptor == file => drop(files.insert(name, staged)),
                Some(other) => {
                    old.insert(name.clone(), other);
                    missing.push((name, file));
                }
                None => missing.push((name, file)),
            }
        }
        for name in old.into_keys() {
            let path = dir.join(&name);
            disk.remove_file(&path).map_err(|e| Error::io("delete", &path, e))?;
        }
        for (name, file) in missing {
            files.insert(name.clone(), StagingFile::reserve(disk.as_ref(), &dir, name, file)?);
        }
        Ok(Self { disk, dir, manifest, point: base.point, files })
    }

    /// Returns the last revision and log index that the snapshot contains.
    pub fn point(&self) -> ReadPoint {
        self.point
    }

    /// Iterates over the files that the manifest lists.
    pub fn files(&self) -> impl Iterator<Item = &SnapshotFile> {
        self.files.values().map(|f| &f.expected)
    }

    /// Writes a chunk of the file `name`.
    ///
    /// # Errors
    /// [`Error::Chunk`] if there is no such file or the chunk reaches beyond its end.
    pub fn write(&self, name: &str, offset: u64, chunk: &[u8]) -> Result<()> {
        let end = offset.saturating_add(chunk.len() as u64);
        let staged = self.files.get(name).filter(|f| end <= f.expected.bytes);
        let Some(staged) = staged else {
            return Err(Error::Chunk { what: format!("bytes {offset}..{end} of {name}") });
        };
        *staged.verification.lock() = Verification::Unknown;
        staged
            .file
            .write_all_at(chunk, offset)
            .map_err(|e| Error::io("write", &self.dir.join(name), e))?;
        // Otherwise the sync at the end writes all of it at once, and the journal waits for that.
        staged.file.start_writeback(offset, chunk.len() as u64);
        Ok(())
    }

    /// Reads back `bytes` bytes of the file `name`.
    ///
    /// # Errors
    /// [`Error::Chunk`] if there is no such file or it is shorter; environment errors.
    pub fn read(&self, name: &str, offset: u64, bytes: usize) -> Result<Bytes> {
        let end = offset.saturating_add(bytes as u64);
        let staged = self.files.get(name).filter(|f| end <= f.expected.bytes);
        let Some(staged) = staged else {
            return Err(Error::Chunk { what: format!("bytes {offset}..{end} of {name}") });
        };
        let mut buffer = vec![0; bytes];
        let read = staged.file.read_exact_at(&mut buffer, offset);
        read.map_err(|e| Error::io("read", &self.dir.join(name), e))?;
        Ok(buffer.into())
    }

    /// Syncs and verifies the next file that was not verified since it was written, or continues
    /// with it: reads back up to `bytes` of it. Returns whether more is left. Between two steps,
    /// let others use the disk.
    ///
    /// # Errors
    /// Environment errors: discard the files. That costs a whole transfer, so call this within
    /// [`with_descriptor_retries`](holdfast_env::with_descriptor_retries).
    pub fn verify_some(&mut self, bytes: u64) -> Result<bool> {
        let mut left = self.files.values().filter(|f| !f.verification.lock().is_known());
        let Some(staged) = left.next() else { return Ok(false) };
        let StagingFile { file, expected, descriptor, verification } = staged;
        let path = self.dir.join(&expected.name);
        let mut verification = verification.lock();
        verification.advance(self.disk.as_ref(), &path, file.as_ref(), descriptor, bytes.max(1))?;
        Ok(!verification.is_known() || left.next().is_some())
    }

    /// Makes everything durable, reads it again and verifies it, except for what
    /// [`Staging::verify_some`] has done already. Returns the names of files that differ from the
    /// manifest, and keeps the rest.
    ///
    /// # Errors
    /// Environment errors; the files collected so far are lost.
    pub fn complete(mut self) -> Result<StagingOutcome> {
        while self.verify_some(u64::MAX)? {}
        let damaged = self.files.values().filter(|f| f.verification.lock().is_damaged());
        let damaged: Vec<String> = damaged.map(|f| f.expected.name.clone()).collect();
        if damaged.is_empty() {
            let verified = VerifiedFiles::finish(
                self.disk.as_ref(),
                &self.dir,
                &self.manifest,
                IndexLoading::Eager,
            )?;
            return Ok(StagingOutcome::VerifiedFiles(verified));
        }
        Ok(StagingOutcome::Damaged(self, damaged))
    }
}

/// A directory of staged files that are durable and verified.
#[derive(Debug)]
pub struct VerifiedFiles {
    dir: PathBuf,
    indexes: IndexLoading,
}

impl VerifiedFiles {
    /// Adds the manifest to the files in `dir`, which are durable and verified.
    pub(crate) fn finish(
        disk: &dyn Disk,
        dir: &Path,
        manifest: &[u8],
        indexes: IndexLoading,
    ) -> Result<Self> {
        let path = dir.join(MANIFEST_NAME);
        open_with_retries(|| disk.open(&path, OpenMode::CreateNew))
            .and_then(|file| {
                file.write_all_at(manifest, 0)?;
                file.sync_all()
            })
            .and_then(|()| disk.sync_dir(dir))
            .map_err(|e| Error::io("write", &path, e))?;
        Ok(Self { dir: dir.to_path_buf(), indexes })
    }

    /// Returns the directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

impl fmt::Debug for Staging {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Staging").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// See [`Engine::switch_to`](crate::Engine::switch_to).
pub(crate) fn switch_to(
    tree: &Tree,
    staged: &VerifiedFiles,
    journal_position: u64,
) -> Result<ReadPoint> {
    let durable = (tree.durable)();
    if durable < journal_position {
        return Err(Error::NotDurable { journal_position, durable });
    }
    let disk = tree.context.disk.as_ref();
    let _writer = tree.writer.lock();
    if tree.context.is_destroyed() {
        return Err(Error::Invalidated);
    }
    let old = tree.state.load().version.generation.clone();
    let _manifest = old.manifest.lock();
    let number = old.number() + 1;
    let dir = tree.dir.join(generation_name(number));
    // `defect!` is true only if a test enables the seeded bug; here, `CURRENT` switches too early.
    if holdfast_env::defect!(SNAPSHOT_INSTALL_NOT_ATOMIC) {
        write_current(disk, &tree.dir.join(CURRENT_NAME), number)?;
    }
    move_into_place(disk, &staged.dir, &dir)?;
    // Opened before the switch: files that cannot be opened must not become current.
    let opened = load_version(&tree.context, tree.entropy.as_ref(), &dir, number, staged.indexes);
    let current = tree.dir.join(CURRENT_NAME);
    let switched = opened.and_then(|v| write_current(disk, &current, number).map(|()| v));
    if switched.as_ref().is_err_and(Error::is_no_space) {
        // Nothing refers to the files: the caller may try again when there is space.
        let _ = disk.rename(&dir, &staged.dir);
    }
    let version = switched?;
    old.end();
    Ok(install(tree, version, journal_position))
}

/// Creates a directory for staged files. Files that were there are unlinked and never reused: they
/// may be links to those of another engine.
pub(crate) fn create_empty(disk: &dyn Disk, dir: &Path) -> Result<()> {
    let failed = |action| move |e| Error::io(action, dir, e);
    if disk.exists(dir).map_err(failed("look for"))? {
        disk.remove_dir_all(dir).map_err(failed("delete"))?;
    }
    disk.create_dir_all(dir).map_err(failed("create"))
}

/// Returns the names of all files that a manifest lists, with their descriptors.
fn named_files(base: &Edit) -> impl Iterator<Item = (String, FileDescriptor)> {
    let tables = base.added.iter().map(|t| (table_name(t.table.number), t.table));
    tables.chain(base.added_blobs.iter().map(|b| (blob_name(b.number), *b)))
}

fn move_into_place(disk: &dyn Disk, staged: &Path, dir: &Path) -> Result<()> {
    let failed = |action| move |e| Error::io(action, dir, e);
    // A leftover of an installation that failed before the switch; nothing refers to it.
    if disk.exists(dir).map_err(failed("look for"))? {
        disk.remove_dir_all(dir).map_err(failed("delete"))?;
    }
    disk.rename(staged, dir).map_err(failed("move"))?;
    for parent in [parent_of(dir), parent_of(staged)] {
        disk.sync_dir(parent).map_err(|e| Error::fatal_io("sync", parent, e))?;
    }
    Ok(())
}

fn install(tree: &Tree, version: Version, journal_position: u64) -> ReadPoint {
    let point = version.point;
    let shared = tree.context.shared.clone();
    let active = Arc::new(Memtable::new(shared, MemtableEnd { point, journal_position }, None));
    tree.watermarks.replace(version.floor);
    // The caller sets the span again once it has read the state.
    tree.span.store(None);
    let _guard = tree.state_lock.lock();
    let row_cache_id = tree.context.shared.row_cache().new_id();
    let state = TreeState { active, sealed: Vec::new(), version: Arc::new(version), row_cache_id };
    tree.state.store(Arc::new(state));
    tree.published.store(point);
    point
}

/// See [`Engine::destroy`](crate::Engine::destroy).
pub(crate) fn destroy(tree: &Tree) -> Result<()> {
    let disk = tree.context.disk.as_ref();
    let name = abandon(tree)?;
    remove_abandoned(disk, &name)?;
    // An earlier attempt may have left this.
    remove_abandoned(disk, &tree.dir)
}

/// See [`Engine::abandon`](crate::Engine::abandon). Returns the name for [`remove_abandoned`].
pub(crate) fn abandon(tree: &Tree) -> Result<PathBuf> {
    let _writer = tree.writer.lock();
    let generation = tree.state.load().version.generation.clone();
    let _manifest = generation.manifest.lock();
    tree.context.set_destroyed();
    generation.end();
    abandon_dir(tree.context.disk.as_ref(), &tree.dir)
}

/// Does the same as [`Engine::abandon`](crate::Engine::abandon) for the directory of an engine that
/// is not open, or a [`staging_dir`]; there may be none. Returns the name under which
/// [`GradualDeletion`](crate::GradualDeletion) and [`remove_abandoned`] find the files. No other
/// abandoned files ever have this name while they exist.
///
/// # Errors
/// Environment errors: call again.
pub fn abandon_dir(disk: &dyn Disk, dir: &Path) -> Result<PathBuf> {
    let failed = |action| move |e| Error::io(action, dir, e);
    let mut name = dir.to_path_buf();
    if disk.exists(dir).map_err(failed("look for"))? {
        name = free_name(disk, dir).map_err(failed("choose a name next to"))?;
        match disk.rename(dir, &abandoned_path(&name)).map_err(failed("move")) {
            // A full disk may lack space for the new name, and needs the space of the files.
            Err(error) if error.is_no_space() => {
                remove_busy_dir(disk, dir).map_err(failed("delete"))?;
            }
            moved => moved?,
        }
    }
    // Even if there is none: an earlier call may have moved it and failed here.
    let parent = parent_of(dir);
    disk.sync_dir(parent).map_err(|e| Error::fatal_io("sync", parent, e))?;
    Ok(name)
}

/// Deletes what [`Engine::abandon`](crate::Engine::abandon), or an
/// [`Engine::destroy`](crate::Engine::destroy) that failed, has left beside `dir`, for callers that
/// no longer have the engine.
///
/// # Errors
/// Environment errors: call again.
pub fn remove_abandoned(disk: &dyn Disk, dir: &Path) -> Result<()> {
    let gone = abandoned_path(dir);
    let failed = |action| move |e| Error::io(action, dir, e);
    let has_remains = disk.exists(&gone).map_err(failed("look for"))?;
    if has_remains && !holdfast_env::defect!(DROPPED_DATA_KEPT) {
        remove_busy_dir(disk, &gone).map_err(failed("delete"))?;
    }
    Ok(())
}

/// Whether `path` is what an [`Engine::destroy`](crate::Engine::destroy) has left of an engine; it
/// can be deleted.
pub fn is_abandoned_dir(path: &Path) -> bool {
    path.extension() == abandoned_path(Path::new("x")).extension()
}

/// Returns a directory for a [`Staging`] beside the engine in `dir`; each `number` has its own.
pub fn staging_dir(dir: &Path, number: u64) -> PathBuf {
    let mut name = dir.file_name().unwrap_or_default().to_os_string();
    name.push(format!(".{STAGING_EXTENSION}{number:016x}"));
    dir.with_file_name(name)
}

/// Returns the directory of the engine for which `path` is a [`staging_dir`]; `None` if it is none.
pub fn staged_for(path: &Path) -> Option<PathBuf> {
    let extension = path.extension()?.to_str()?;
    extension.starts_with(STAGING_EXTENSION).then(|| path.with_extension(""))
}

/// Deletes a directory in which a job may still be creating its last file.
fn remove_busy_dir(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let mut removed = disk.remove_dir_all(dir);
    for _ in 0..REMOVALS_MAX {
        match &removed {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                removed = disk.remove_dir_all(dir);
            }
            _ => break,
        }
    }
    removed
}
