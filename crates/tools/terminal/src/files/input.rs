//! Files that a command reads: regular ones, pipes and standard input.

use std::fs::File;
use std::io::{self, Cursor, ErrorKind, IsTerminal, Read, Seek};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use flate2::read::MultiGzDecoder;

use super::{STREAM, is_gzip, packed, unnamed};

/// The number of bytes by which a format is recognized.
const HEAD_BYTES: u64 = 256 << 10;
/// The size of the largest file with settings, credentials or certificates.
const SETTINGS_BYTES_MAX: u64 = 4 << 20;

/// Whether an argument has already consumed standard input.
static IS_STDIN_USED: AtomicBool = AtomicBool::new(false);

/// The decompressed content of a file, of which the beginning has been read.
pub struct Input {
    head: Vec<u8>,
    rest: Box<dyn Read>,
    /// The file, if it is a regular one that holds exactly this content.
    plain: Option<File>,
}

/// A gzip decoder that adds advice to its error messages.
struct Gzip<R>(MultiGzDecoder<R>);

/// Whether `path` is `-`.
pub fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == STREAM
}

/// Whether `path` is a regular file, and not a stream that can be read only once.
pub fn can_be_read_again(path: &Path) -> bool {
    !is_stdin(path) && path.is_file()
}

/// Opens a file or standard input, without reading from it.
///
/// # Errors
/// Those of the operating system.
pub fn open(path: &Path) -> io::Result<File> {
    let stdin = || Ok(io::stdin().as_fd().try_clone_to_owned()?.into());
    if is_stdin(path) {
        return stdin();
    }
    // Linux cannot open standard input by its name if it is a socket, or another user's pipe.
    File::open(path).or_else(|e| if path == Path::new("/dev/stdin") { stdin() } else { Err(e) })
}

/// Reads a small text file, which may be compressed with gzip. `command` is the command line that
/// would read it from standard input.
///
/// # Errors
/// It cannot be read, is larger than 4 MiB, or must be unpacked first.
pub fn read_settings(path: &Path, command: &str) -> io::Result<Vec<u8>> {
    read_all(Input::of(open_once(path)?, command)?.into_reader(), SETTINGS_BYTES_MAX)
}

/// Reads a small file without decompressing it, because random bytes can look like any format.
///
/// # Errors
/// It cannot be read, or is larger than `bytes_max`.
pub fn read_exactly(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    read_all(open_once(path)?, bytes_max)
}

impl Input {
    /// Opens a binary file. `command` is the command line that would read it from standard input.
    ///
    /// # Errors
    /// It cannot be read, is a terminal, is empty, or must be unpacked first.
    pub fn open(path: &Path, command: &str) -> io::Result<Self> {
        let file = open_once(path)?;
        if file.is_terminal() {
            return Err(io::Error::other("the input is a terminal; give a file or a pipe"));
        }
        let input = Self::of(file, command)?;
        if input.head.is_empty() {
            return Err(io::Error::other("the input is empty; check the command that wrote it"));
        }
        Ok(input)
    }

    fn of(mut file: File, command: &str) -> io::Result<Self> {
        // Standard input may have been read in part.
        let is_whole = file.metadata()?.is_file() && file.stream_position()? == 0;
        let plain = is_whole.then(|| file.try_clone()).transpose()?;
        let mut input = Self::begin(Box::new(file), plain)?;
        if is_gzip(&input.head) {
            input = Self::begin(Box::new(Gzip(MultiGzDecoder::new(input.into_reader()))), None)?;
        }
        // Rejects other compressed or archived formats, which the user must unpack first.
        match packed(&input.head, command) {
            Some(reason) => Err(io::Error::other(format!("the file {reason}"))),
            None => Ok(input),
        }
    }

    fn begin(mut rest: Box<dyn Read>, plain: Option<File>) -> io::Result<Self> {
        let mut head = Vec::new();
        if rest.by_ref().take(HEAD_BYTES).read_to_end(&mut head)? < HEAD_BYTES as usize {
            // A terminal reports the end of its input only once.
            rest = Box::new(io::empty());
        }
        Ok(Self { head, rest, plain })
    }

    /// Returns the first 256 KiB, or the whole content if it is shorter.
    pub fn head(&self) -> &[u8] {
        &self.head
    }

    /// Returns a regular file with the content, for reads at any offset. The content of a pipe or
    /// of a compressed file is copied to an unnamed file in `TMPDIR`.
    ///
    /// # Errors
    /// The content cannot be read, or does not fit into that directory.
    pub fn into_file(self) -> io::Result<File> {
        if let Some(file) = self.plain {
            return Ok(file);
        }
        const REMEDY: &str = "set TMPDIR to another directory, or give an uncompressed file";
        let directory = std::env::temp_dir();
        let mut file =
            unnamed(&directory).map_err(|error| io::Error::other(format!("{error}; {REMEDY}")))?;
        io::copy(&mut self.into_reader(), &mut file).map_err(|error| match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                io::Error::other(format!("{directory:?} has no space for a copy; {REMEDY}"))
            }
            _ => error,
        })?;
        Ok(file)
    }

    fn into_reader(self) -> impl Read {
        Cursor::new(self.head).chain(self.rest)
    }
}

impl<R: Read> Read for Gzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.raw_os_error() {
            Some(_) => error,
            None => io::Error::other(format!(
                "the gzip data is truncated or corrupt ({error}); copy the file again"
            )),
        })
    }
}

/// Opens a file that is read to its end. A second `-` is an error, because it would seem empty.
fn open_once(path: &Path) -> io::Result<File> {
    if is_stdin(path) && IS_STDIN_USED.swap(true, Ordering::Relaxed) {
        return Err(io::Error::other("another argument has read standard input; give a path"));
    }
    open(path)
}

fn read_all(reader: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if reader.take(bytes_max + 1).read_to_end(&mut bytes)? as u64 > bytes_max {
        return Err(io::Error::other(format!("the file is larger than {bytes_max} bytes")));
    }
    Ok(bytes)
}
