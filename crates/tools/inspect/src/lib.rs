//! `holdfast inspect`: reads the files of a stopped node without starting it.
//!
//! Nothing is ever written. A directory that a running node has locked is rejected, because data
//! that is just being written would look damaged. `--live` reads it anyway, but excludes
//! `--verify`, so that a half-written tail is not reported as damage.
//!
//! Owns: the report of what is in the files, and of the damage that was found.
//! Must never know: other commands, the network.
//! Invariants:
//! * Nothing is written, and no file of a running node is read unless `--live` asks for it.
//! * No secret of a user is shown.

mod args;
mod document;
mod journal;
mod secrets;
mod tree;

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use holdfast_env::real::RealDisk;
use holdfast_env::{Disk, FileLock};
use holdfast_terminal::exit::{Exit, refused};
use holdfast_terminal::output::{self, Output};

use document::Document;

pub use args::{InspectArgs, InspectWhat};

/// Maximum number of directories, from the given path upwards, in which the lock is looked for.
const ANCESTORS_MAX: usize = 5;
/// Name of the lock that a running node holds in its data directory.
const LOCK_NAME: &str = "LOCK";

/// The options that determine the output.
#[derive(Clone, Copy, Debug)]
struct OutputOptions {
    verify: bool,
    dump: bool,
    limit: usize,
}

/// Runs the command; the exit code is 1 if something is damaged.
pub fn run(form: Output, arguments: &InspectArgs) -> Result<Exit> {
    if arguments.live && arguments.verify {
        return Err(refused("cannot combine --live with --verify; stop the node first"));
    }
    let disk = RealDisk;
    let path = arguments.path.as_path();
    if !disk.exists(path)? {
        return Err(refused(format!("{} does not exist", path.display())));
    }
    let _lock = if arguments.live { None } else { lock(&disk, path)? };
    let options =
        OutputOptions { verify: arguments.verify, dump: arguments.dump, limit: arguments.limit };
    let mut document = Document::of(path);
    match arguments.what {
        InspectWhat::Table => tree::table(&disk, path, options, &mut document)?,
        InspectWhat::Manifest => tree::manifest(&disk, path, options, &mut document)?,
        InspectWhat::Blob => tree::blob(&disk, path, options, &mut document)?,
        InspectWhat::Journal => journal::journal(&disk, path, options, &mut document)?,
        InspectWhat::Dir => directory(&disk, path, options, &mut document)?,
    }
    let text = if form == Output::Json { document.json() } else { document.text(options.limit) };
    output::line(text.trim_end())?;
    Ok(if document.is_damaged() { Exit::No } else { Exit::Done })
}

/// Takes the lock of the data directory at or above `path`, if there is one.
fn lock(disk: &dyn Disk, path: &Path) -> Result<Option<Box<dyn FileLock>>> {
    let path = std::path::absolute(path)?;
    for dir in path.ancestors().take(ANCESTORS_MAX).filter(|dir| dir.is_dir()) {
        let lock = dir.join(LOCK_NAME);
        if !disk.exists(&lock)? {
            continue;
        }
        return match disk.lock(&lock) {
            Ok(guard) => Ok(Some(guard)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(refused(format!(
                "a running node holds {}; stop the node or use --live",
                lock.display()
            ))),
            Err(error) => Err(error).with_context(|| format!("cannot lock {}", lock.display())),
        };
    }
    Ok(None)
}

/// Inspects a node's data directory, or the directory of an engine or a journal.
fn directory(
    disk: &dyn Disk,
    path: &Path,
    options: OutputOptions,
    document: &mut Document,
) -> Result<()> {
    if disk.exists(&path.join("CURRENT"))? {
        return tree::directory(disk, path, options, document);
    }
    let log = path.join("journal");
    let ranges = path.join("ranges");
    if disk.exists(&log)? {
        journal::journal(disk, &log, options, document)?;
        let engines = if disk.exists(&ranges)? { disk.list(&ranges)? } else { Vec::new() };
        // The directories of removed replicas, and of snapshots still being received, lack some
        // files.
        let is_complete = |path: &PathBuf| {
            !holdfast_lsm::is_abandoned_dir(path)
                && holdfast_lsm::staged_for(path).is_none()
                && !holdfast_env::is_volume_entry(path)
        };
        for engine in engines.into_iter().filter(is_complete) {
            tree::directory(disk, &engine, options, document)?;
        }
        return Ok(());
    }
    let is_journal =
        disk.list(path)?.iter().any(|p| holdfast_journal::SegmentInspector::is_segment(p));
    if is_journal {
        return journal::journal(disk, path, options, document);
    }
    bail!("{} is not a data, engine or journal directory", path.display())
}
