//! The conventions for paths on a command line, which all commands of both binaries share.
//!
//! Invariants:
//! * `-` is standard input or standard output. Nothing of that name is ever created.
//! * Compression is recognized by the content of a file, never by its name.
//! * Standard output that carries a file carries nothing else.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // These are not files of a node.

mod home;
mod input;
mod packed;
mod sink;
mod temporary;

use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};

pub use home::{config_directory, home, state_directory};
pub use input::{Input, can_be_read_again, is_stdin, open, read_exactly, read_settings};
pub use packed::{is_gzip, packed};
pub use sink::{Sink, Target, is_stdout, write};
pub use temporary::unnamed;

/// The name of standard input and standard output.
const STREAM: &str = "-";

/// Checks a path that cannot be a stream, such as that of a directory. `-` is accepted with a
/// warning if it exists, because earlier releases created it.
///
/// # Errors
/// The path is `-`. The text has the remedy.
pub fn check_named(path: &Path) -> Result<(), &'static str> {
    if path.as_os_str() != STREAM {
        return Ok(());
    }
    if !path.exists() {
        return Err("`-` means standard input or output, which cannot be used here; give a path");
    }
    crate::output::note("warning: using the existing path ./-, not standard input or output");
    Ok(())
}

/// Returns the parser of an argument that must pass [`check_named`].
pub fn named() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| check_named(&path).map(|()| path))
}
