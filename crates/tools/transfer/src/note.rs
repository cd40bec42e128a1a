//! The recorded progress of a load: "LINES LENGTH MODIFIED" for each file and each keyspace of each
//! cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use holdfast_terminal::{files, output};

/// The file that records the progress of loading a file into a keyspace: "LINES LENGTH MODIFIED".
pub(super) struct Note {
    place: Option<PathBuf>,
    /// Length and modification time of the file; if they differ, the recorded lines are not valid.
    content: String,
}

impl Note {
    /// Returns the note about loading `file` into `target`, which stands for one keyspace only.
    pub(super) fn of(file: &Path, target: &str) -> Self {
        let path = fs::canonicalize(file).ok().filter(|_| !files::is_stdin(file));
        let place = files::state_directory().zip(path).map(|(state, file)| {
            // Of text with a {tag}, only that would count for the position.
            let name = format!("{}\n{target}", file.display()).replace('{', "");
            state.join(format!("load-{:016x}", holdfast_model::position(name.as_bytes())))
        });
        let content = fs::metadata(file).map(|known| {
            let changed = known.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
            format!("{} {}", known.len(), changed.unwrap_or_default().as_nanos())
        });
        Self { place, content: content.unwrap_or_default() }
    }

    /// Returns the number of settled lines; 0 if none are recorded for this content of the file.
    pub(super) fn read(&self) -> u64 {
        let text = self.place.as_ref().and_then(|path| fs::read_to_string(path).ok());
        let Some(text) = text else { return 0 };
        match text.trim().split_once(' ') {
            Some((lines, content)) if content == self.content => lines.parse().unwrap_or(0),
            _ => {
                output::note("the file has changed since the previous load; starting at line 1");
                0
            }
        }
    }

    pub(super) fn write(&self, lines: u64) {
        if let Some(path) = &self.place {
            // Without a note a resumed load starts from the beginning: slower, but correct.
            let _ = path.parent().map(fs::create_dir_all);
            let _ = fs::write(path, format!("{lines} {}\n", self.content));
        }
    }

    pub(super) fn remove(&self) {
        if let Some(path) = &self.place {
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
        let place = Some(folder.path().join("note"));
        let note = |file: &Path| Note { place: place.clone(), ..Note::of(file, "default") };
        note(&file).write(7);
        assert_eq!(note(&file).read(), 7);
        fs::write(&file, "a\t1\nb\t2\n").unwrap();
        assert_eq!(note(&file).read(), 0);
    }
}
