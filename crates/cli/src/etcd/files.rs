//! The local snapshot files of a migration from etcd. They hold secrets, so only their owner can
//! read them.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use holdfast_migrate::Source;

/// An open file that holds a snapshot.
pub struct LocalFile(pub File);

impl LocalFile {
    /// Creates a file that disappears with the process, however that exits.
    pub fn unnamed(directory: &Path) -> io::Result<Self> {
        holdfast_terminal::files::unnamed(directory).map(Self)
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
