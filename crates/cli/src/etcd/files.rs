//! The local files of a migration. They hold secrets, so only their owner can read them.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use holdfast_migrate::Source;

use super::random;

/// An open file that holds a snapshot.
pub struct LocalFile(pub File);

/// A file that gets its name only when it is complete. Dropping it removes the temporary name.
pub struct PendingFile {
    file: File,
    temporary: PathBuf,
    path: PathBuf,
}

impl LocalFile {
    /// Creates a file that disappears with the process, however that exits.
    pub fn unnamed(directory: &Path) -> io::Result<Self> {
        let (file, path) = create_in(directory)?;
        fs::remove_file(path)?;
        Ok(Self(file))
    }
}

impl Source for LocalFile {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_into(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }
}

impl Write for LocalFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl PendingFile {
    /// Creates the temporary file in the directory of `path`.
    pub fn create(path: &Path) -> io::Result<Self> {
        let (file, temporary) = create_in(directory_of(path))?;
        Ok(Self { file, temporary, path: path.to_owned() })
    }

    /// Makes the file durable under its name.
    pub fn commit(self, may_replace: bool) -> io::Result<()> {
        self.file.sync_all()?;
        // Unlike a rename, a link fails if the name has been taken meanwhile.
        if may_replace || fs::hard_link(&self.temporary, &self.path).is_err() {
            // Some file systems have no links.
            if !may_replace && self.path.symlink_metadata().is_ok() {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            fs::rename(&self.temporary, &self.path)?;
        }
        let directory = File::open(directory_of(&self.path))?;
        drop(self);
        directory.sync_all()
    }
}

impl Write for PendingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for PendingFile {
    fn drop(&mut self) {
        // After a rename, the name is gone already.
        let _ = fs::remove_file(&self.temporary);
    }
}

/// Returns the directory that contains `path`.
pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn create_in(directory: &Path) -> io::Result<(File, PathBuf)> {
    let path = directory.join(format!(".holdfast-etcd-{:016x}.tmp", random()));
    match OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path) {
        Ok(file) => Ok((file, path)),
        Err(error) => {
            let text = format!("cannot create a file in {directory:?}: {error}");
            Err(io::Error::new(error.kind(), text))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn file_is_private_and_replaces_another_only_if_allowed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("snapshot");
        let write = |text: &str, may_replace| {
            let mut file = PendingFile::create(&path)?;
            file.write_all(text.as_bytes())?;
            file.commit(may_replace).and_then(|()| fs::read_to_string(&path))
        };
        assert_eq!(write("first", false).unwrap(), "first");
        assert_eq!(write("second", false).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(write("third", true).unwrap(), "third");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }
}
