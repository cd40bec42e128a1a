//! Creates, renames and deletes the files of a backup store through open descriptors of their
//! parent directories. The *store* is a directory tree here, and each file in it is an *object*.
//!
//! If root writes to another user's store, that user becomes the owner of the new files and
//! directories. The user can replace any path meanwhile, so root works through descriptors and
//! follows no symbolic link.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use rustix::fs::{AtFlags, Mode, OFlags, mkdirat, openat, renameat, unlinkat};
use rustix::io::Errno;

use crate::Access;

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The directories that contain an object.
pub(crate) struct Parents<'a> {
    /// The directories above `directory`, each with the name of the next one.
    above: Vec<(File, &'a OsStr)>,
    directory: File,
    /// The user and the group of the store, if this process is root and that user is not.
    owner: Option<(u32, u32)>,
}

impl<'a> Parents<'a> {
    /// Opens the directories from `root` down to `object`. [`Access::Write`] creates them durably.
    pub(crate) fn open(root: &Path, object: &'a Path, access: Access) -> io::Result<Self> {
        let names = object.strip_prefix(root).ok().and_then(Path::parent);
        let directory = File::from(rustix::fs::open(root, DIRECTORY, Mode::empty())?);
        let found = directory.metadata()?;
        let is_foreign = rustix::process::geteuid().is_root() && found.uid() != 0;
        let owner = is_foreign.then(|| (found.uid(), found.gid()));
        let mut parents = Self { above: Vec::new(), directory, owner };
        for name in names.ok_or(ErrorKind::IsADirectory)? {
            let next = match parents.child(name) {
                Err(error) if error.kind() == ErrorKind::NotFound && access == Access::Write => {
                    parents.create_child(name)
                }
                result => result,
            }?;
            // This also repairs a directory whose creator was killed before it changed the owner.
            parents.chown_to_owner(&next)?;
            parents.above.push((std::mem::replace(&mut parents.directory, next), name));
        }
        Ok(parents)
    }

    /// Creates an empty file, in place of any that a killed process has left.
    pub(crate) fn create(&self, name: &OsStr) -> io::Result<File> {
        let _ = unlinkat(&self.directory, name, AtFlags::empty());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = File::from(openat(&self.directory, name, flags, Mode::RUSR | Mode::WUSR)?);
        self.chown_to_owner(&file)?;
        Ok(file)
    }

    /// Renames a file durably.
    pub(crate) fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        renameat(&self.directory, from, &self.directory, to)?;
        sync(&self.directory)
    }

    /// Deletes a file durably. As in an object store, a directory disappears with its last object.
    pub(crate) fn delete(&self, name: &OsStr) -> io::Result<()> {
        match unlinkat(&self.directory, name, AtFlags::empty()) {
            Ok(()) => sync(&self.directory)?,
            Err(Errno::NOENT) => {}
            Err(error) => return Err(error.into()),
        }
        let mut above = self.above.iter().rev();
        above.all(|(parent, name)| unlinkat(parent, *name, AtFlags::REMOVEDIR).is_ok());
        Ok(())
    }

    fn child(&self, name: &OsStr) -> io::Result<File> {
        let flags = if self.owner.is_some() { DIRECTORY | OFlags::NOFOLLOW } else { DIRECTORY };
        match openat(&self.directory, name, flags, Mode::empty()) {
            Err(Errno::LOOP | Errno::NOTDIR) if self.owner.is_some() => {
                Err(io::Error::other(format!(
                    "{name:?} is not a directory, and root follows no symbolic link in another \
                     user's store; run the command as the store's owner"
                )))
            }
            result => Ok(result?.into()),
        }
    }

    fn create_child(&self, name: &OsStr) -> io::Result<File> {
        match mkdirat(&self.directory, name, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => sync(&self.directory)?,
            Err(error) => return Err(error.into()),
        }
        self.child(name)
    }

    fn chown_to_owner(&self, file: &File) -> io::Result<()> {
        let Some((user, group)) = self.owner else { return Ok(()) };
        if file.metadata()?.uid() != 0 {
            return Ok(());
        }
        match fchown(file, Some(user), Some(group)) {
            // Some network shares and containers deny this to root. That must not fail the backup.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
            result => if_supported(result),
        }
    }
}

/// Syncs a directory. Some network file systems cannot, and change it synchronously instead.
pub(crate) fn sync(directory: &File) -> io::Result<()> {
    if_supported(directory.sync_all())
}

fn if_supported(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| match error.kind() {
        ErrorKind::InvalidInput | ErrorKind::Unsupported => Ok(()),
        _ => Err(error),
    })
}
