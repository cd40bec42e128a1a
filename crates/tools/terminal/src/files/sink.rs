//! Files that a command writes: regular ones, pipes and standard output.
//!
//! A [`Target`] is a validated destination, and a [`Sink`] writes to it so that an interrupted
//! command never leaves output that looks complete.

use std::fs::{self, File};
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use super::STREAM;
use super::temporary::{Pending, directory_of, unnamed};

/// The interval at which a write to a full pipe checks whether it is interrupted.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// The destination of binary data that can hold secrets.
pub enum Target {
    /// A regular file, which gets mode 0600.
    File {
        path: PathBuf,
        /// Whether it exists, and will be replaced.
        exists: bool,
    },
    /// Standard output, a pipe or a character device.
    Stream(File),
}

/// A writer whose data is complete only after [`Sink::commit`]. Until then a regular file does not
/// have its name, and a stream lacks its last byte.
pub struct Sink(Kind);

enum Kind {
    /// A temporary file, which gets its final name at the commit.
    File(Pending),
    Stream(Stream),
}

/// A stream that a thread writes, so that a stalled reader cannot make the command ignore signals.
struct Stream {
    file: File,
    /// The last byte so far, which is held back until the commit.
    last: Option<u8>,
    chunks: SyncSender<Vec<u8>>,
    results: Receiver<io::Result<()>>,
    is_interrupted: Box<dyn Fn() -> bool>,
}

/// Whether `path` is `-` or another name of standard output. The command must then print its
/// result on standard error.
pub fn is_stdout(path: &Path) -> bool {
    let id = |found: io::Result<fs::Metadata>| found.ok().map(|found| (found.dev(), found.ino()));
    let own = id(stdout().and_then(|file| file.metadata()));
    [STREAM, "/dev/stdout", "/dev/fd/1"].iter().any(|name| path.as_os_str() == *name)
        || (own.is_some() && own == id(path.metadata()))
}

/// Writes text that is not secret to a file, a pipe or standard output.
///
/// # Errors
/// Those of the operating system.
pub fn write(path: &Path, text: &str) -> io::Result<()> {
    if is_stdout(path) { stdout()?.write_all(text.as_bytes()) } else { fs::write(path, text) }
}

impl Target {
    /// Examines `path` without changing it. For a named pipe, it waits for a reader.
    ///
    /// # Errors
    /// It is a terminal, a directory, a disk, or a link to a regular file.
    pub fn of(path: &Path) -> io::Result<Self> {
        let kind = path.metadata().map(|found| found.file_type());
        let stream = if is_stdout(path) {
            stdout()?
        } else if kind.is_ok_and(|kind| kind.is_fifo() || kind.is_char_device()) {
            File::options().write(true).open(path)?
        } else {
            let existing = path.symlink_metadata().ok();
            if existing.as_ref().is_some_and(|existing| !existing.is_file()) {
                return Err(io::Error::other("it exists, and is not a regular file or a pipe"));
            }
            return Ok(Self::File { path: path.to_owned(), exists: existing.is_some() });
        };
        if stream.is_terminal() {
            return Err(io::Error::other("it is a terminal; give a file, or redirect the output"));
        }
        Ok(Self::Stream(stream))
    }

    /// Creates an unnamed file for intermediate data: beside a regular file, or else in `TMPDIR`.
    ///
    /// # Errors
    /// That directory cannot be written.
    pub fn spool(&self) -> io::Result<File> {
        match self {
            Self::File { path, .. } => unnamed(directory_of(path)),
            Self::Stream(_) => unnamed(&std::env::temp_dir()).map_err(|error| {
                io::Error::other(format!("{error}; set TMPDIR to another directory"))
            }),
        }
    }

    /// Begins to write. A write that waits for a reader fails once `is_interrupted` returns true.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn create(self, is_interrupted: impl Fn() -> bool + 'static) -> io::Result<Sink> {
        Ok(Sink(match self {
            Self::File { path, exists } => Kind::File(Pending::create(&path, exists)?),
            Self::Stream(file) => Kind::Stream(Stream::start(file, Box::new(is_interrupted))?),
        }))
    }
}

impl Sink {
    /// Completes the data, and makes it durable if it is in a regular file.
    ///
    /// # Errors
    /// It cannot be written, or another file has taken its name.
    pub fn commit(self) -> io::Result<()> {
        match self.0 {
            Kind::File(pending) => pending.commit(),
            Kind::Stream(stream) => {
                stream.send(stream.last.as_slice().to_vec())?;
                if stream.file.metadata()?.is_file() { stream.file.sync_all() } else { Ok(()) }
            }
        }
    }
}

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match (&mut self.0, bytes.split_last()) {
            (Kind::File(pending), _) => pending.file.write(bytes),
            (Kind::Stream(_), None) => Ok(0),
            (Kind::Stream(stream), Some((last, others))) => {
                let previous = stream.last.replace(*last);
                stream.send([previous.as_slice(), others].concat()).map(|()| bytes.len())
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Stream {
    fn start(file: File, is_interrupted: Box<dyn Fn() -> bool>) -> io::Result<Self> {
        let (chunks, queue) = sync_channel::<Vec<u8>>(1);
        let (done, results) = sync_channel(1);
        let mut writer = file.try_clone()?;
        std::thread::Builder::new().spawn(move || {
            queue.iter().try_for_each(|chunk| done.send(writer.write_all(&chunk)))
        })?;
        Ok(Self { file, last: None, chunks, results, is_interrupted })
    }

    /// Writes a chunk, for as long as the reader takes to accept it.
    fn send(&self, chunk: Vec<u8>) -> io::Result<()> {
        self.chunks.try_send(chunk).map_err(|_| ErrorKind::BrokenPipe)?;
        while !(self.is_interrupted)() {
            match self.results.recv_timeout(CHECK_EVERY) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err(ErrorKind::BrokenPipe.into()),
            }
        }
        Err(io::Error::other("interrupted while writing to the pipe"))
    }
}

fn stdout() -> io::Result<File> {
    Ok(io::stdout().as_fd().try_clone_to_owned()?.into())
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn written(target: Target, text: &str) -> Sink {
        let mut sink = target.create(|| false).unwrap();
        text.split_inclusive(' ').for_each(|word| sink.write_all(word.as_bytes()).unwrap());
        sink
    }

    #[test]
    fn file_is_private_and_replaces_only_a_file_that_was_known() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("snapshot");
        let sink = |text| written(Target::of(&path).unwrap(), text);
        let late = sink("late");
        sink("first").commit().unwrap();
        assert_eq!(late.commit().unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(fs::read_to_string(&path).unwrap(), "first");
        sink("second").commit().unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "second");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }

    #[test]
    fn stream_is_complete_only_after_a_commit() {
        for (commits, expected) in [(true, "a b c."), (false, "a b c")] {
            let (reader, writer) = io::pipe().unwrap();
            let sink = written(Target::Stream(OwnedFd::from(writer).into()), "a b c.");
            if commits {
                sink.commit().unwrap()
            } else {
                drop(sink)
            }
            assert_eq!(io::read_to_string(reader).unwrap(), expected);
        }
    }
}
