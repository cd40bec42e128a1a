//! A backup store in a local directory. Its files and directories are readable only by their owner.
//!
//! An object is written to a temporary *partial* file, synced, and then renamed.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use holdfast_backup::store::{Listing, ObjectInfo, Store, StoreError, StoreFuture};

use crate::parents::{Parents, sync};
use crate::{Access, Error};

/// The suffix of a file that is being written, or whose writer was killed.
pub const PARTIAL_SUFFIX: &str = ".partial";

/// Makes the names of the partial files of this process unique.
static PARTIAL_FILES: AtomicU64 = AtomicU64::new(0);

/// A directory with backups.
pub(crate) struct Directory {
    root: PathBuf,
}

impl Directory {
    pub(crate) fn open(path: &Path, access: Access) -> Result<Self, Error> {
        let failed = |error: io::Error| Error(format!("cannot open the store {path:?}: {error}"));
        let root = std::path::absolute(path).map_err(failed)?;
        match fs::metadata(&root) {
            Ok(found) if found.is_dir() => {}
            Ok(_) => return Err(Error(format!("the store {path:?} is a file, not a directory"))),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(failed(error)),
            Err(_) if access == Access::Write => create(&root).map_err(failed)?,
            Err(_) => return Err(Error(format!("the store {path:?} does not exist"))),
        }
        Ok(Self { root })
    }

    /// Runs `work` with the root and the path of `name`, on a thread that may block.
    fn run<'a, T: Send + 'static>(
        &'a self,
        action: &'static str,
        name: &'a str,
        work: impl FnOnce(&Path, &Path) -> io::Result<T> + Send + 'static,
    ) -> StoreFuture<'a, T> {
        Box::pin(async move {
            let root = self.root.clone();
            let path = root.join(PathBuf::from_iter(crate::parts(action, name)?));
            let object = format!("{}/{}", self.location(), name.escape_debug());
            let done = tokio::task::spawn_blocking(move || match work(&root, &path) {
                // An unmounted disk must not look like a store that has lost its backups.
                Err(error) if error.kind() == ErrorKind::NotFound && !root.is_dir() => {
                    Err(io::Error::other("the directory of the store no longer exists"))
                }
                result => result,
            });
            let result = done.await.unwrap_or_else(|error| Err(io::Error::other(error)));
            result.map_err(|error| match error.kind() {
                ErrorKind::NotFound if action == "read" => StoreError::Missing { object },
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StoreError::Full { object },
                ErrorKind::PermissionDenied => {
                    let remedy = "run as the store's owner, and give it all files with `chown -R`";
                    StoreError::Failed { action, object, reason: format!("{error}; {remedy}") }
                }
                _ => StoreError::Failed { action, object, reason: error.to_string() },
            })
        })
    }
}

impl Store for Directory {
    fn location(&self) -> String {
        self.root.display().to_string().trim_end_matches('/').into()
    }

    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> StoreFuture<'a, ()> {
        self.run("write", name, move |root, path| put(root, path, &content))
    }

    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> StoreFuture<'a, Bytes> {
        self.run("read", name, move |_, path| {
            let mut file = File::open(path)?;
            let end = range.end.min(file.metadata()?.len());
            let start = range.start.min(end);
            let mut content = Vec::with_capacity(usize::try_from(end - start).unwrap_or(0));
            file.seek(SeekFrom::Start(start))?;
            file.take(end - start).read_to_end(&mut content)?;
            Ok(content.into())
        })
    }

    fn list<'a>(&'a self, directory: &'a str) -> StoreFuture<'a, Listing> {
        self.run("list", directory, |root, path| match list(path) {
            Err(error) if is_absent(root, &error) => Ok(Listing::default()),
            result => result,
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        self.run("delete", name, |root, path| {
            let name = path.file_name().unwrap_or_default();
            match Parents::open(root, path, Access::Read).and_then(|parents| parents.delete(name)) {
                Err(error) if is_absent(root, &error) => Ok(()),
                result => result,
            }
        })
    }
}

/// Whether `error` means that something in a store is absent, rather than the store itself.
fn is_absent(root: &Path, error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotFound && root.is_dir()
}

fn put(root: &Path, path: &Path, content: &[u8]) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default();
    let number = PARTIAL_FILES.fetch_add(1, Ordering::Relaxed);
    let mut partial = name.to_owned();
    partial.push(format!(".{}-{number}{PARTIAL_SUFFIX}", std::process::id()));
    let open = || {
        // The directories on the way to `path`, which are created if necessary.
        let parents = Parents::open(root, path, Access::Write)?;
        parents.create(&partial).map(|file| (parents, file))
    };
    // A concurrent deletion can remove a directory while it is empty.
    let (parents, mut file) =
        open().or_else(|error| if is_absent(root, &error) { open() } else { Err(error) })?;
    let written = file.write_all(content).and_then(|()| file.sync_all());
    written.and_then(|()| parents.rename(&partial, name)).inspect_err(|_| {
        let _ = parents.delete(&partial);
    })
}

/// Creates `directory` and its ancestors, durably.
fn create(directory: &Path) -> io::Result<()> {
    let Some(parent) = directory.parent().filter(|_| !directory.is_dir()) else { return Ok(()) };
    create(parent)?;
    match DirBuilder::new().mode(0o700).create(directory) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => sync(&File::open(parent)?),
    }
}

fn list(directory: &Path) -> io::Result<Listing> {
    let mut listing = Listing::default();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else { continue };
        match fs::metadata(entry.path()) {
            Ok(found) if found.is_dir() => listing.directories.push(name),
            Ok(found) => listing.objects.push(ObjectInfo { name, bytes: found.len() }),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    listing.directories.sort();
    listing.objects.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(listing)
}
