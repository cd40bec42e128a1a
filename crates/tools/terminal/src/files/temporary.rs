//! Temporary files. They can hold secrets, so only their owner can read them.

use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// A file that gets its name only when it is complete. Dropping it removes the temporary name.
pub(super) struct Pending {
    pub(super) file: File,
    temporary: PathBuf,
    path: PathBuf,
    may_replace: bool,
}

/// Creates a file that disappears with the process, however that exits.
///
/// # Errors
/// The directory cannot be written.
pub fn unnamed(directory: &Path) -> io::Result<File> {
    let (file, path) = create_in(directory)?;
    fs::remove_file(path)?;
    Ok(file)
}

impl Pending {
    /// Creates the temporary file in the directory of `path`.
    pub(super) fn create(path: &Path, may_replace: bool) -> io::Result<Self> {
        let (file, temporary) = create_in(directory_of(path))?;
        Ok(Self { file, temporary, path: path.to_owned(), may_replace })
    }

    /// Makes the file durable under its name.
    pub(super) fn commit(self) -> io::Result<()> {
        self.file.sync_all()?;
        // Unlike a rename, a link fails if the name has been taken meanwhile.
        if self.may_replace || fs::hard_link(&self.temporary, &self.path).is_err() {
            // Some file systems have no links.
            if !self.may_replace && self.path.symlink_metadata().is_ok() {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            fs::rename(&self.temporary, &self.path)?;
        }
        let directory = File::open(directory_of(&self.path))?;
        drop(self);
        directory.sync_all()
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        // After a rename, the name is gone already.
        let _ = fs::remove_file(&self.temporary);
    }
}

/// Returns the directory that contains `path`.
pub(super) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn create_in(directory: &Path) -> io::Result<(File, PathBuf)> {
    let random = RandomState::new().hash_one(std::process::id());
    let path = directory.join(format!(".holdfast-{random:016x}.tmp"));
    match OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path) {
        Ok(file) => Ok((file, path)),
        Err(error) => {
            let text = format!("cannot create a file in {directory:?}: {error}");
            Err(io::Error::new(error.kind(), text))
        }
    }
}
