//! The progress files from which `holdfast load --resume` continues.
//!
//! There is one for each input file and each keyspace of each cluster. It contains "LINES LENGTH
//! MODIFIED": the number of leading lines that need no loading again, and the length and
//! modification time of the input file.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use holdfast_terminal::{files, output};

/// The file that records the progress of loading one input file into one keyspace.
pub(super) struct Checkpoint {
    path: Option<PathBuf>,
    /// Length and modification time of the input file. If they change, the progress is invalid.
    fingerprint: String,
}

impl Checkpoint {
    /// Returns the progress file for loading `file` into `target`, the unique id of a keyspace.
    pub(super) fn of(file: &Path, target: &str) -> Self {
        let input = if files::is_stdin(file) { None } else { fs::canonicalize(file).ok() };
        let path = files::state_directory().zip(input).map(|(state, file)| {
            // `position` is the hash function for keys, which hashes only the part in braces if
            // there is one. So remove the braces.
            let name = format!("{}\n{target}", file.display()).replace('{', "");
            state.join(format!("load-{:016x}", holdfast_model::position(name.as_bytes())))
        });
        let fingerprint = fs::metadata(file).map(|known| {
            let changed = known.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
            format!("{} {}", known.len(), changed.unwrap_or_default().as_nanos())
        });
        Self { path, fingerprint: fingerprint.unwrap_or_default() }
    }

    /// Returns the number of lines to skip; 0 if none are recorded for this version of the input.
    pub(super) fn read(&self) -> u64 {
        let text = self.path.as_ref().and_then(|path| fs::read_to_string(path).ok());
        let Some(text) = text else { return 0 };
        match text.trim().split_once(' ') {
            Some((lines, fingerprint)) if fingerprint == self.fingerprint => {
                lines.parse().unwrap_or(0)
            }
            _ => {
                output::note("the file has changed since the previous load; starting at line 1");
                0
            }
        }
    }

    pub(super) fn write(&self, lines: u64) {
        if let Some(path) = &self.path {
            // If this fails, a resumed load starts from the beginning: slower, but correct.
            let _ = path.parent().map(fs::create_dir_all);
            let _ = fs::write(path, format!("{lines} {}\n", self.fingerprint));
        }
    }

    pub(super) fn remove(&self) {
        if let Some(path) = &self.path {
            let _ = fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_forgotten_where_the_file_has_another_content() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("records.tsv");
        fs::write(&file, "a\t1\n").unwrap();
        let path = Some(folder.path().join("note"));
        let note =
            |file: &Path| Checkpoint { path: path.clone(), ..Checkpoint::of(file, "default") };
        note(&file).write(7);
        assert_eq!(note(&file).read(), 7);
        fs::write(&file, "a\t1\nb\t2\n").unwrap();
        assert_eq!(note(&file).read(), 0);
    }
}
