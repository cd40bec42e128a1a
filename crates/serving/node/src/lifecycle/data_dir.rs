//! Opens a node's data directory: locks it against other processes, and checks its format version.
//!
//! The file `VERSION` holds the *cluster version* that the directory has reached, which determines
//! the formats that it may contain. A binary that does not support that version refuses to start.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_cluster::versions::{OLDEST, Versions, outdated};
use holdfast_env::{Disk, FileLock, create_durably, is_volume_entry};

use crate::sealed::Kind;

/// The file with the cluster version that the directory has reached.
const VERSION: &str = "VERSION";
/// The text of that file before the version number.
const VERSION_PREFIX: &str = "holdfast data format ";
/// The remedy for a corrupt `VERSION`. It cannot be rebuilt: a newer binary may have written it.
const VERSION_REMEDY: &str = "replace its content with the line \"holdfast data format N\", where \
                              N is the cluster version, as in the VERSION file of any other node";
/// The files that a crash during the first start may leave.
const FIRST_START_FILES: [&str; 2] = ["LOCK", "VERSION.tmp"];
/// Entries by which the remains of a node's data are recognized.
const NODE_ENTRIES: [&str; 3] = ["IDENTITY", "journal", "ranges"];
/// Maximum number of entries that an error lists.
const ENTRIES_LISTED_MAX: usize = 5;

/// The reason why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process uses it.
    #[error("{0} is in use by another process")]
    InUse(PathBuf),
    /// A newer binary has written it.
    #[error(
        "{dir} has data format {found}, but this binary reads formats up to {known}: {}; if no \
         newer binary has used this directory, its VERSION file is corrupt: {VERSION_REMEDY}",
        outdated(*found, *known)
    )]
    Newer {
        dir: PathBuf,
        found: u32,
        /// The newest format that this binary reads.
        known: u32,
    },
    /// The directory is neither empty nor a data directory.
    #[error(
        "{dir} is not a holdfastd data directory, and is not empty: it contains {entries}; move \
         that elsewhere, or set node.data_dir to a new directory such as {}",
        dir.join("holdfast").display()
    )]
    NotEmpty {
        dir: PathBuf,
        /// The first few file names in it.
        entries: String,
    },
    /// The directory has only a part of a node's data.
    #[error(
        "{dir} contains a node's data ({entries}) but no VERSION file, as after an interrupted \
         copy or deletion; complete the copy, or replace the node with one that has an empty \
         data directory"
    )]
    Incomplete {
        dir: PathBuf,
        /// The first few file names in it.
        entries: String,
    },
    /// The directory is that of a node, and its `VERSION` file cannot be parsed.
    #[error("the VERSION file in {0} is corrupt: {VERSION_REMEDY}")]
    CorruptVersion(PathBuf),
    /// The directory has a `VERSION` file of another program.
    #[error("{0} is not a holdfastd data directory: {1}")]
    Foreign(PathBuf, &'static str),
    /// A disk operation failed.
    #[error("{0}: {1}")]
    Io(PathBuf, #[source] io::Error),
}

/// A data directory held by this process until dropped.
#[derive(Debug)]
pub struct DataDir {
    versions: Versions,
    _lock: Box<dyn FileLock>,
}

impl DataDir {
    /// Creates or opens `dir` (mode 0700), takes its lock and checks its version. This binary
    /// supports versions up to `newest`.
    ///
    /// # Errors
    /// [`DataDirError`]: nothing in the directory was touched.
    pub fn open(disk: &dyn Disk, dir: &Path, newest: u32) -> Result<Self, DataDirError> {
        let io = |e| DataDirError::Io(dir.to_owned(), e);
        create_durably(disk, dir).map_err(io)?;
        let version = dir.join(VERSION);
        // Before the lock file is created, so that none is left among unrelated files.
        let was_used = disk.exists(&version).map_err(io)?;
        if !was_used {
            let entries = disk.list(dir).map_err(io)?;
            // Another process may have just created the file; the lock then decides.
            if !disk.exists(&version).map_err(io)? {
                check_empty(dir, &entries)?;
            }
        }
        let lock = disk.lock(&dir.join("LOCK")).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => DataDirError::InUse(dir.to_owned()),
            _ => io(error),
        })?;
        let current = if was_used || disk.exists(&version).map_err(io)? {
            let has_identity = disk.exists(&dir.join(Kind::Identity.file_name())).map_err(io)?;
            check(dir, &disk.read(&version).map_err(io)?, newest, has_identity)?
        } else {
            write(disk, dir, OLDEST).map_err(io)?;
            OLDEST
        };
        Ok(Self { versions: Versions::new(current, newest), _lock: lock })
    }

    /// Returns the version that the directory has reached, and those that this binary supports.
    pub fn versions(&self) -> &Versions {
        &self.versions
    }
}

/// Raises the data directory `dir` to `version`, durably. The node may then write the formats of
/// that version, and older binaries no longer start there. Blocks for two syncs.
///
/// # Errors
/// A disk operation failed. Nothing that `version` allows may be written; try again.
pub(super) fn raise(
    disk: &dyn Disk,
    dir: &Path,
    versions: &Versions,
    version: u32,
) -> io::Result<()> {
    if version > versions.current() {
        write(disk, dir, version)?;
        versions.reached(version);
    }
    Ok(())
}

/// Checks that a node may begin to use `dir`, which contains `entries`.
fn check_empty(dir: &Path, entries: &[PathBuf]) -> Result<(), DataDirError> {
    let names = entries.iter().filter(|path| !is_volume_entry(path));
    let mut names: Vec<_> = names.filter_map(|path| path.file_name()).collect();
    names.retain(|name| !FIRST_START_FILES.iter().any(|own| name == own));
    if names.is_empty() {
        return Ok(());
    }
    let listed = names.iter().take(ENTRIES_LISTED_MAX).map(|name| format!("{name:?}"));
    let mut entries = listed.collect::<Vec<_>>().join(", ");
    if names.len() > ENTRIES_LISTED_MAX {
        entries = format!("{entries} and {} more", names.len() - ENTRIES_LISTED_MAX);
    }
    let dir = dir.to_owned();
    if names.iter().any(|name| NODE_ENTRIES.iter().any(|own| name == own)) {
        return Err(DataDirError::Incomplete { dir, entries });
    }
    Err(DataDirError::NotEmpty { dir, entries })
}

fn write(disk: &dyn Disk, dir: &Path, version: u32) -> io::Result<()> {
    disk.replace(&dir.join(VERSION), format!("{VERSION_PREFIX}{version}\n").as_bytes())
}

fn check(dir: &Path, content: &[u8], known: u32, has_identity: bool) -> Result<u32, DataDirError> {
    let text = String::from_utf8_lossy(content);
    let found = text.strip_prefix(VERSION_PREFIX).and_then(|rest| rest.trim().parse::<u32>().ok());
    match found {
        None if has_identity => Err(DataDirError::CorruptVersion(dir.to_owned())),
        None => Err(DataDirError::Foreign(
            dir.to_owned(),
            "its VERSION file cannot be parsed; check that node.data_dir is the right directory",
        )),
        Some(found) if found > known => {
            Err(DataDirError::Newer { dir: dir.to_owned(), found, known })
        }
        Some(found) => Ok(found),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::OpenMode;
    use holdfast_env::sim::{Effect, Fault, Operation, SimDisk};

    use super::*;

    fn open(disk: &SimDisk, dir: &str) -> Result<DataDir, DataDirError> {
        DataDir::open(disk, dir.as_ref(), 2)
    }

    fn put(disk: &SimDisk, path: &str, content: &str) {
        let file = disk.open(path.as_ref(), OpenMode::CreateOrOpen).unwrap();
        file.set_len(0).unwrap();
        file.write_all_at(content.as_bytes(), 0).unwrap();
    }

    #[test]
    fn one_process_at_a_time_has_a_directory() {
        let disk = SimDisk::new();
        let held = open(&disk, "/d").unwrap();
        let second = open(&disk, "/d").unwrap_err();
        assert!(matches!(second, DataDirError::InUse(_)), "{second}");
        drop(held);
        open(&disk, "/d").unwrap();
    }

    #[test]
    fn new_directory_is_there_after_a_power_cut_with_everything_above_it() {
        for dir in ["/d", "/some/where/deep/d"] {
            let disk = SimDisk::new();
            drop(open(&disk, dir).unwrap());
            let image = disk.crash(0, 1);
            assert!(image.exists(&Path::new(dir).join("VERSION")).unwrap(), "{dir}");
        }
    }

    #[test]
    fn the_root_of_a_new_volume_is_as_good_as_an_empty_directory() {
        let disk = SimDisk::new();
        let names = ["lost+found", ".snapshot", ".zfs", ".DS_Store", ".Trash-1000", "._.DS_Store"];
        let paths = names.map(|name| Path::new("/d").join(name).join("inside"));
        paths.iter().for_each(|path| disk.create_dir_all(path).unwrap());
        for _ in 0..2 {
            drop(open(&disk, "/d").unwrap());
        }
        assert!(paths.iter().all(|path| disk.exists(path).unwrap()));
    }

    #[test]
    fn the_entries_of_a_refused_directory_are_listed_and_it_is_left_as_it_was() {
        let disk = SimDisk::new();
        disk.create_dir_all("/d/.snapshot".as_ref()).unwrap();
        put(&disk, "/d/.bashrc", "");
        put(&disk, "/d/a\nb", "");
        let error = open(&disk, "/d").unwrap_err().to_string();
        let expected = "it contains \".bashrc\", \"a\\nb\"; move that elsewhere, or set \
                        node.data_dir to a new directory such as /d/holdfast";
        assert!(error.ends_with(expected), "{error}");
        assert_eq!(disk.list("/d".as_ref()).unwrap().len(), 3);
        open(&disk, "/d/holdfast").unwrap();
        (1..=4).for_each(|i| put(&disk, &format!("/d/{i}"), ""));
        let error = open(&disk, "/d").unwrap_err().to_string();
        assert!(error.contains("\"4\" and 2 more;"), "{error}");
    }

    #[test]
    fn the_data_of_a_node_without_its_version_is_not_taken_for_foreign_files() {
        let disk = SimDisk::new();
        disk.create_dir_all("/d/journal".as_ref()).unwrap();
        let error = open(&disk, "/d").unwrap_err().to_string();
        assert!(error.contains("a node's data (\"journal\") but no VERSION file"), "{error}");
    }

    #[test]
    fn a_newer_format_and_a_foreign_directory_are_refused() {
        let disk = SimDisk::new();
        drop(open(&disk, "/d").unwrap());
        put(&disk, "/d/VERSION", "holdfast data format 3\n");
        let error = open(&disk, "/d").unwrap_err().to_string();
        let expected = "/d has data format 3, but this binary reads formats up to 2: this cluster \
                        is at version 3, but this binary only supports up to version 2; if no \
                        newer binary has used this directory, its VERSION file is corrupt";
        assert_eq!(error, format!("{expected}: {VERSION_REMEDY}"));
        put(&disk, "/d/VERSION", "something else\n");
        assert!(matches!(open(&disk, "/d").unwrap_err(), DataDirError::Foreign(..)));
        disk.create_dir_all("/e".as_ref()).unwrap();
        put(&disk, "/e/letters.txt", "not ours");
        assert!(matches!(open(&disk, "/e").unwrap_err(), DataDirError::NotEmpty { .. }));
    }

    #[test]
    fn a_version_that_was_reached_is_still_there_after_a_power_cut() {
        use Operation::{Create, Rename, Resize, Sync, SyncDir, Write};
        let failing = [Create, Resize, Write, Sync, Rename, SyncDir].map(Some);
        for (failing, seed) in failing.into_iter().chain([None]).flat_map(|f| [(f, 1), (f, 2)]) {
            let disk = SimDisk::new();
            let versions = open(&disk, "/d").unwrap().versions().clone();
            if let Some(operation) = failing {
                disk.inject(Fault::new(operation, Effect::Eio));
            }
            let raised = raise(&disk, "/d".as_ref(), &versions, 2);
            assert_eq!(raised.is_err(), failing.is_some());
            assert_eq!(versions.current(), if raised.is_ok() { 2 } else { 1 });
            let found = open(&disk.crash(50, seed), "/d").unwrap().versions().current();
            assert!((versions.current()..=2).contains(&found), "{found} after {raised:?}");
        }
    }
}
