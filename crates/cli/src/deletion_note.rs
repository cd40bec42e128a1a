//! Records each `del --prefix` in a local file, so that `undelete` can reverse it.
//!
//! This *note* lists the revisions at which each range deleted keys. There is one for each keyspace
//! of each cluster. A large deletion proceeds in *steps*, each of which deletes some keys of one
//! range at one revision. The note is written before the deletion begins and after each step, so
//! that it also describes a deletion whose process was killed.
//!
//! A *range* is a shard with its own revision counter. It owns a *span* of key hashes, and a split
//! gives the upper half of that span to a *child*.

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
use holdfast_client::{Client, DeletePrefix, Guard, ReadPoint};
use holdfast_model::{ClusterId, ClusterMap, KeyspaceId, millis};
use holdfast_terminal::files::state_directory;
use serde::{Deserialize, Serialize};

use crate::args::{Cli, Output};
use crate::output;

/// The beginning of the names of these notes.
const FILE_PREFIX: &str = "deleted-";
/// Maximum number of notes; the oldest ones are removed.
const NOTES_MAX: usize = 64;
/// A deletion continues an interrupted one of the same prefix if it starts within this time of it.
const CONTINUES_MS: u64 = 5 * 60 * 1_000;
/// Timeout for reading the revisions of the ranges before a deletion.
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
    /// Whether `revisions` is known to list every revision of the deletion.
    pub is_exact: bool,
    /// The ranges of the keyspace before the deletion, besides those in `before`.
    #[serde(default)]
    pub other_ranges: BTreeSet<u64>,
}

impl DeletionNote {
    /// Returns the last deletion in `cluster`, or in one of its keyspaces.
    pub fn last(cluster: ClusterId, keyspace: Option<KeyspaceId>) -> Option<Self> {
        let notes = files(&state_directory()?).into_iter().filter_map(|file| Self::read(&file));
        let cluster = cluster.to_string();
        let is_wanted = |note: &Self| {
            note.cluster == cluster && keyspace.is_none_or(|id| id.0 == note.keyspace_id)
        };
        notes.filter(is_wanted).max_by_key(|note| note.wall_ms)
    }

    /// Extends the note to the ranges of `map` that were split off after the deletion began. Such a
    /// range has its part of the parent's history under the same revisions.
    ///
    /// `points` are the current revisions of the ranges that may have the prefix; empty if unknown.
    pub fn follow_splits(&mut self, map: &ClusterMap, points: &[ReadPoint]) {
        let noted = self.revisions.clone();
        let mut earlier = self.other_ranges.clone();
        earlier.extend(self.before.keys());
        let ranges = map.ranges.values().filter(|range| range.keyspace.0 == self.keyspace_id);
        let mut ranges: Vec<_> = ranges.map(|range| (range.span.start, range.id.0)).collect();
        ranges.sort_unstable();
        // A range keeps the start of its span, and the ranges between it and its child were split
        // off later. So the parent is the nearest range below the child with a smaller ID.
        let mut ancestors: Vec<u64> = Vec::new();
        for (_, range) in ranges {
            while ancestors.pop_if(|other| *other > range).is_some() {}
            let is_later = !earlier.is_empty() && !earlier.contains(&range);
            if let Some(parent) = ancestors.last().filter(|_| is_later) {
                self.inherit(*parent, range);
            }
            ancestors.push(range);
        }
        // A revision that a child has not reached was written by its parent after the split.
        let newest: BTreeMap<_, _> = points.iter().map(|at| (at.range.0, at.revision.0)).collect();
        self.revisions.retain(|range, revisions| {
            if !noted.contains_key(range) && !newest.is_empty() {
                revisions.retain(|one| newest.get(range).is_some_and(|newest| one <= newest));
            }
            !revisions.is_empty()
        });
    }

    fn inherit(&mut self, parent: u64, child: u64) {
        if let Some(before) = self.before.get(&parent).copied() {
            self.before.insert(child, before);
        }
        // From the first step of the child on, the parent's revisions are not those of the child.
        let first = self.revisions.get(&child).and_then(BTreeSet::first).copied();
        let shared = self.revisions.get(&parent).into_iter().flatten().copied();
        let shared: Vec<u64> =
            shared.filter(|one| first.is_none_or(|first| *one < first)).collect();
        if !shared.is_empty() {
            self.revisions.entry(child).or_default().extend(shared);
        }
    }

    fn read(file: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(file).ok()?).ok()
    }

    fn file(&self) -> io::Result<PathBuf> {
        let directory = state_directory().ok_or_else(|| io::Error::other("HOME is not set"))?;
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
pub async fn delete_prefix(
    cli: &Cli,
    client: &Client,
    prefix: Bytes,
    atomic: bool,
    guard: Option<&Guard>,
) -> Result<u64> {
    let mut delete =
        guard.into_iter().fold(client.delete_prefix(prefix.clone()), DeletePrefix::guard);
    if atomic {
        delete = delete.atomic();
    }
    // Plain lines, even if colours are unwanted.
    if output::is_stderr_terminal() {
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
    if output::is_stderr_terminal() && cli.output != Output::Json {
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
        let wall_ms = millis(wall());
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
        let before: BTreeMap<u64, u64> =
            points.iter().map(|point| (point.range.0, point.revision.0)).collect();
        let ranges = map.ranges.values().filter(|range| range.keyspace == keyspace);
        let other_ranges = ranges.map(|range| range.id.0).filter(|id| !before.contains_key(id));
        let other_ranges = other_ranges.collect();
        let note = interrupted.unwrap_or_else(|| DeletionNote {
            cluster: map.cluster.to_string(),
            keyspace_id: keyspace.0,
            prefix: prefix.to_vec(),
            wall_ms,
            before,
            other_ranges,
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
        let mut all = state_directory().map(|directory| files(&directory)).unwrap_or_default();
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

#[cfg(test)]
mod tests {
    use holdfast_model::{RangeDescriptor, RangeId, Revision, Span};
    use holdfast_wire::v1;

    use super::*;

    #[test]
    fn ranges_that_were_split_off_later_inherit_the_revisions_of_a_deletion() {
        // Range 1 has split into 3 and then 5, range 3 into 6, and range 2 into 4.
        let mut map = ClusterMap::default();
        for (id, eighth) in [(1, 0), (5, 1), (3, 2), (6, 3), (2, 4), (4, 6)] {
            let range = v1::Range { id, keyspace_id: 7, epoch: 1, ..<_>::default() };
            let span = Span { start: eighth << 61, end: 0 };
            map.put_range(RangeDescriptor { span, ..range.try_into().unwrap() });
        }
        let revisions = |all: &[(u64, &[u64])]| -> BTreeMap<u64, BTreeSet<u64>> {
            all.iter().map(|(range, of)| (*range, of.iter().copied().collect())).collect()
        };
        let mut note = DeletionNote {
            keyspace_id: 7,
            before: [(1, 10), (2, 20)].into(),
            // Range 3 was split off during the deletion.
            revisions: revisions(&[(1, &[11, 14]), (3, &[12])]),
            ..DeletionNote::default()
        };
        let point = |(range, revision)| ReadPoint {
            range: RangeId(range),
            revision: Revision(revision),
            ..ReadPoint::default()
        };
        note.follow_splits(&map, &[(1, 14), (3, 12), (5, 13), (6, 12)].map(point));
        let expected = [(1, &[11, 14][..]), (3, &[11, 12]), (5, &[11]), (6, &[11, 12])];
        assert_eq!(note.revisions, revisions(&expected));
        assert_eq!(note.before, [(1, 10), (2, 20), (3, 10), (4, 20), (5, 10), (6, 10)].into());
    }
}
