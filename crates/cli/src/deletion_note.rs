//! The note that `del --prefix` leaves for `undelete`: one file for each keyspace of each cluster.
//!
//! It is written before the deletion begins and after each step, so that it also describes a
//! deletion whose process was killed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use bytes::Bytes;
use holdfast_backup::undelete::current_points;
use holdfast_client::{Client, ReadPoint};
use holdfast_model::{ClusterId, KeyspaceId};
use holdfast_transfer::notes_directory;
use serde::{Deserialize, Serialize};

use crate::args::{Cli, Output};
use crate::output;

/// The beginning of the names of these notes.
const FILE_PREFIX: &str = "deleted-";
/// Maximum number of notes; the oldest ones are removed.
const NOTES_MAX: usize = 64;
/// Time after the beginning of an interrupted deletion within which its repetition belongs to it.
const CONTINUES_MS: u64 = 5 * 60 * 1_000;
/// Longest time for which a deletion waits to learn the revisions before it.
const POINTS_TIMEOUT: Duration = Duration::from_secs(1);

/// The last prefix deletion in a keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletionNote {
    pub cluster: String,
    pub keyspace_id: u64,
    pub prefix: Vec<u8>,
    /// The time at which the deletion began, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The revision of each range before the deletion; empty if they could not be read.
    pub before: BTreeMap<u64, u64>,
    /// The acknowledged revisions that deleted keys, by range.
    pub revisions: BTreeMap<u64, BTreeSet<u64>>,
    /// Whether no other revision belongs to the deletion.
    pub is_exact: bool,
}

impl DeletionNote {
    /// Returns the last deletion in `cluster`, or in one of its keyspaces.
    pub fn last(cluster: ClusterId, keyspace: Option<KeyspaceId>) -> Option<Self> {
        let notes = files(&notes_directory()?).into_iter().filter_map(|file| Self::read(&file));
        let cluster = cluster.to_string();
        let is_wanted = |note: &Self| {
            note.cluster == cluster && keyspace.is_none_or(|id| id.0 == note.keyspace_id)
        };
        notes.filter(is_wanted).max_by_key(|note| note.wall_ms)
    }

    fn read(file: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(file).ok()?).ok()
    }

    fn file(&self) -> io::Result<PathBuf> {
        let directory = notes_directory().ok_or_else(|| io::Error::other("HOME is not set"))?;
        Ok(directory.join(format!("{FILE_PREFIX}{}-{}", self.cluster, self.keyspace_id)))
    }

    /// Replaces the note of the keyspace atomically. Only the user can read it, as it names keys.
    fn write(&self) -> io::Result<()> {
        let file = self.file()?;
        file.parent().map(fs::create_dir_all).transpose()?;
        let temporary = file.with_extension(std::process::id().to_string());
        let mut options = OpenOptions::new();
        let mut out =
            options.write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        out.write_all(&serde_json::to_vec(self)?)?;
        fs::rename(temporary, file)
    }
}

/// Returns the time since the Unix epoch.
pub fn wall() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Deletes all keys with a prefix, and notes how to undo that. A long deletion reports its progress
/// on a terminal.
///
/// # Errors
/// Those of the deletion. A note that cannot be written does not prevent it.
pub async fn delete_prefix(cli: &Cli, client: &Client, prefix: Bytes) -> Result<u64> {
    let mut delete = client.delete_prefix(prefix.clone());
    // Plain lines, even if colours are unwanted.
    if output::is_followed() {
        delete = delete.on_progress(|deleted| output::note(&format!("{deleted} keys deleted …")));
    }
    match client.ready().await {
        // A direct request needs no map.
        Err(_) if cli.direct => {}
        ready => ready?,
    }
    let Some(recorder) = Recorder::begin(client, &prefix).await else {
        return Ok(delete.send().await?);
    };
    let recorder = Arc::new(recorder);
    let steps = recorder.clone();
    let result = delete.on_revision(move |point| steps.add(point)).send().await;
    let may_have_deleted =
        result.as_ref().map_or_else(|error| error.is_unknown(), |keys| *keys > 0);
    if !may_have_deleted {
        recorder.withdraw();
        return Ok(result?);
    }
    let written = recorder.finish(result.is_ok());
    if output::is_followed() && cli.output != Output::Json {
        output::note(&match written {
            Ok(true) => "to undo this while the history lasts, run `holdfast undelete`".into(),
            Ok(false) => return Ok(result?),
            Err(error) => format!(
                "cannot note this deletion ({error}); to undo it, see `holdfast undelete --help`"
            ),
        });
    }
    Ok(result?)
}

/// Keeps the note of a deletion in progress.
struct Recorder {
    note: Mutex<DeletionNote>,
    /// The note that this one replaces.
    previous: Option<DeletionNote>,
    /// Whether this deletion continues the interrupted one of `previous`.
    continues: bool,
}

impl Recorder {
    /// Writes the first note; `None` if the keyspace is not known.
    async fn begin(client: &Client, prefix: &[u8]) -> Option<Self> {
        let wall_ms = u64::try_from(wall().as_millis()).unwrap_or(u64::MAX);
        // Without these, only the acknowledged steps of an interrupted deletion are known.
        let points = tokio::time::timeout(POINTS_TIMEOUT, current_points(client, prefix)).await;
        let points = points.ok().and_then(Result::ok).unwrap_or_default();
        let map = client.map();
        let keyspace = map.keyspace(client.keyspace_name()).ok()?.id;
        let previous = DeletionNote::last(map.cluster, Some(keyspace));
        let is_recent = |note: &DeletionNote| wall_ms.saturating_sub(note.wall_ms) < CONTINUES_MS;
        let is_same = |note: &DeletionNote| !note.is_exact && note.prefix == prefix;
        let interrupted = previous.clone().filter(is_same).filter(is_recent);
        let continues = interrupted.is_some();
        let note = interrupted.unwrap_or_else(|| DeletionNote {
            cluster: map.cluster.to_string(),
            keyspace_id: keyspace.0,
            prefix: prefix.to_vec(),
            wall_ms,
            before: points.iter().map(|point| (point.range.0, point.revision.0)).collect(),
            ..DeletionNote::default()
        });
        // `finish` reports if notes cannot be written.
        let _ = note.write();
        Some(Self { note: Mutex::new(note), previous, continues })
    }

    fn add(&self, point: ReadPoint) {
        let mut note = self.note.lock().unwrap_or_else(PoisonError::into_inner);
        note.revisions.entry(point.range.0).or_default().insert(point.revision.0);
        let _ = note.write();
    }

    /// Restores the previous note, because nothing was deleted.
    fn withdraw(&self) {
        let note = self.note.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = match &self.previous {
            Some(previous) => previous.write(),
            None => note.file().and_then(fs::remove_file),
        };
    }

    /// Writes the last note. Returns whether the servers have reported revisions.
    fn finish(&self, is_complete: bool) -> io::Result<bool> {
        let mut note = self.note.lock().unwrap_or_else(PoisonError::into_inner);
        // Servers of version 0.1.0 report none.
        let has_revisions = !note.revisions.is_empty();
        note.is_exact = is_complete && has_revisions && !self.continues;
        note.write()?;
        let mut all = notes_directory().map(|directory| files(&directory)).unwrap_or_default();
        all.sort_by_cached_key(|file| fs::metadata(file).and_then(|known| known.modified()).ok());
        for old in all.iter().rev().skip(NOTES_MAX) {
            let _ = fs::remove_file(old);
        }
        Ok(has_revisions || !is_complete)
    }
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let notes =
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(FILE_PREFIX));
    notes.map(|entry| entry.path()).collect()
}
