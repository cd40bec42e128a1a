//! Puts deleted keys back, from the history of their ranges or from a backup.
//!
//! The source is read twice: a survey finds the keys and proves that all of them can be read, and
//! the second pass writes them. Both hold one page per range in memory.
//!
//! Invariants:
//! * A key is written only if it does not exist, so a repetition is harmless.
//! * Nothing is written unless the survey has read every range that is affected.
//! * A key never expires later than it would have, apart from the latency of its write.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_client::{Client, Condition, Entry, Operation, ReadPoint, ScanBuilder};
use holdfast_model::limits::{BATCH_OPERATIONS_MAX, KEY_BYTES_MAX, TTL_MAX, TTL_MIN};
use holdfast_model::{ClusterMap, KeyspaceId, LeaseId, RangeId, Span, position};
use holdfast_runtime::sleep;
use holdfast_wire::v1::{BackupReadRequest, KeyVersion};
use parking_lot::Mutex;

use crate::{Error, Result, Snapshot};

/// Maximum number of ranges that are read at the same time.
const RANGES_AT_ONCE: usize = 4;
/// Number of the largest deletions that a survey keeps track of.
const DELETIONS_MAX: usize = 5_000;
/// Size of the values at which a batch of writes is sent.
const BATCH_BYTES: usize = 4 << 20;
/// Maximum number of attempts to write a key, apart from those that a rate limit delays.
const ATTEMPTS_MAX: u32 = 5;
/// Maximum number of times that a batch waits for the rate limit of its keyspace.
const TURNS_MAX: u32 = 10_000;
/// Shortest pause before the next attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The deletions to undo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection {
    /// Those at these revisions of these ranges.
    At(BTreeMap<RangeId, BTreeSet<u64>>),
    /// Those at this revision of any range.
    AtEverywhere(u64),
    /// Those after these revisions of these ranges.
    After(BTreeMap<RangeId, u64>),
    /// Those of the recent past, in a keyspace that retains its history by duration.
    Since(Duration),
}

/// The keys under the prefix that one revision has deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deletion {
    /// The range.
    pub range: RangeId,
    /// Its revision.
    pub revision: u64,
    /// The number of keys.
    pub keys: u64,
    /// The first of them.
    pub first_key: Bytes,
}

/// The deleted keys that the history has.
#[derive(Debug)]
pub struct Survey {
    /// The number of keys.
    pub keys: u64,
    /// The largest deletions, the largest first. Thousands of smaller ones may be missing.
    pub deletions: Vec<Deletion>,
    parts: Vec<Part>,
}

/// The numbers of keys, by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Keys that were put back.
    pub restored: u64,
    /// Keys that exist again, and keep their newer value.
    pub kept: u64,
    /// Keys whose TTL or lease has ended.
    pub left_out: u64,
    /// Whether a write had an unknown outcome. Its key may have been put back without being
    /// counted, or be counted as kept.
    pub is_uncertain: bool,
}

/// The keys under one prefix of one keyspace.
pub struct Undelete<'a> {
    client: Client,
    keyspace: KeyspaceId,
    prefix: Bytes,
    spans: BTreeMap<RangeId, Span>,
    counts: Mutex<Counts>,
    wall: &'a (dyn Fn() -> Duration + Sync),
    progress: &'a (dyn Fn(Counts) + Sync),
}

/// The deletions to undo in one range.
#[derive(Clone, Debug)]
struct Part {
    range: RangeId,
    /// The first page. After the survey, it has both revisions.
    request: BackupReadRequest,
    /// The revisions of the deletions; `None` means all that the request returns.
    revisions: Option<BTreeSet<u64>>,
}

/// A key to put back.
struct Candidate {
    version: KeyVersion,
    expires_wall_ms: Option<u64>,
}

/// Returns the current revision of each range that can have keys with `prefix`. Cost: one
/// linearizable read of each, which finds nothing.
///
/// # Errors
/// Those of a scan.
pub async fn current_points(client: &Client, prefix: &[u8]) -> Result<Vec<ReadPoint>> {
    let mut scan = empty_scan(client, prefix).start()?;
    Ok(scan.next_page().await?.map(|page| page.points).unwrap_or_default())
}

/// Returns a scan of the same ranges as one of `prefix`, which would step over all deleted keys.
fn empty_scan(client: &Client, prefix: &[u8]) -> ScanBuilder {
    let mut unused = [prefix, &[u8::MAX; 8]].concat();
    unused.truncate(KEY_BYTES_MAX);
    client.scan(unused).keys_only().limit(1)
}

impl<'a> Undelete<'a> {
    /// Prepares to put back keys with `prefix` in a keyspace of `map`. `wall` returns the time
    /// since the Unix epoch on the client's clock. `progress` is called after each batch of writes.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the keyspace was dropped, or is suspended.
    pub fn new(
        client: &Client,
        map: &ClusterMap,
        keyspace: KeyspaceId,
        prefix: Bytes,
        wall: &'a (dyn Fn() -> Duration + Sync),
        progress: &'a (dyn Fn(Counts) + Sync),
    ) -> Result<Self> {
        let client = client.keyspace(serving_name(map, keyspace)?);
        let ranges = map.ranges.values().filter(|range| range.keyspace == keyspace);
        let spans = ranges.map(|range| (range.id, range.span)).collect();
        Ok(Self { client, keyspace, prefix, spans, counts: Mutex::default(), wall, progress })
    }

    /// Returns the counts so far, which are also valid after an error.
    pub fn counts(&self) -> Counts {
        *self.counts.lock()
    }

    /// Finds the deleted keys in the history. It changes nothing.
    ///
    /// # Errors
    /// [`Error::Cluster`] with `Compacted`: the history of a range no longer has the deletions.
    pub async fn survey(&self, selection: &Selection) -> Result<Survey> {
        let found = Mutex::new(Found::default());
        let mut surveys = Vec::new();
        for part in self.parts(selection).await? {
            surveys.push(self.survey_part(part, &found));
        }
        let parts: Vec<_> = stream::iter(surveys).buffered(RANGES_AT_ONCE).try_collect().await?;
        let found = found.into_inner();
        let parts = parts.into_iter().flatten().collect();
        Ok(Survey { keys: found.keys, deletions: found.largest(), parts })
    }

    /// Puts back the last value of each key that the survey has found.
    ///
    /// # Errors
    /// Only some of the keys were put back; see [`Undelete::counts`].
    pub async fn restore(&self, survey: &Survey) -> Result<Counts> {
        self.check_name().await?;
        let failure = Mutex::new(None);
        let mut parts = Vec::new();
        for part in &survey.parts {
            // After a failure, the ranges in progress finish, so that their writes are counted.
            parts.push(async {
                let has_failed = failure.lock().is_some();
                if !has_failed && let Err(error) = self.restore_part(part).await {
                    failure.lock().get_or_insert(error);
                }
            });
        }
        stream::iter(parts).buffer_unordered(RANGES_AT_ONCE).collect::<()>().await;
        failure.into_inner().map_or(Ok(()), Err)?;
        self.check_name().await?;
        Ok(self.counts())
    }

    /// Reads all keys of `snapshot`, and returns their number. It changes nothing.
    ///
    /// # Errors
    /// The backup is incomplete, corrupt or cannot be read.
    pub async fn survey_backup(snapshot: &Snapshot) -> Result<u64> {
        if !snapshot.missing_spans().is_empty() {
            let text = "the backup is a salvage that lacks some ranges, so it would restore only a \
                        part of the keys; use `holdfast restore` to inspect it";
            return Err(Error::Invalid(text.into()));
        }
        let (mut entries, mut keys) = (snapshot.entries(), 0);
        while entries.next().await?.is_some() {
            keys += 1;
        }
        Ok(keys)
    }

    /// Puts back the keys of `snapshot` that do not exist now.
    ///
    /// # Errors
    /// As [`Undelete::restore`].
    pub async fn restore_backup(&self, snapshot: &Snapshot) -> Result<Counts> {
        self.check_name().await?;
        let mut entries = snapshot.entries();
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(entry) = entries.next().await? {
            bytes += entry.version.key.len() + entry.version.value.len();
            batch
                .push(Candidate { expires_wall_ms: entry.expires_wall_ms, version: entry.version });
            if batch.len() == BATCH_OPERATIONS_MAX || bytes >= BATCH_BYTES {
                self.write(std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
        }
        self.write(batch).await?;
        self.check_name().await?;
        Ok(self.counts())
    }

    /// Checks that writes, which name their keyspace, still reach the one with the deletions.
    async fn check_name(&self) -> Result<()> {
        let map = ClusterMap::try_from(self.client.backups().map().await?);
        let map = map.map_err(|error| holdfast_client::Error::Malformed(error.to_string()))?;
        match serving_name(&map, self.keyspace)? == self.client.keyspace_name() {
            true => Ok(()),
            false => Err(Error::Invalid("the keyspace was renamed; run the command again".into())),
        }
    }

    async fn parts(&self, selection: &Selection) -> Result<Vec<Part>> {
        let at = |range, revisions: BTreeSet<u64>| {
            let since = revisions.first().map(|first| first.saturating_sub(1));
            let request =
                BackupReadRequest { since, upto: revisions.last().copied(), ..self.read(range)? };
            Ok(Part { range, request, revisions: Some(revisions) })
        };
        let all = |range, since, since_age_ms| {
            let request = BackupReadRequest { since, since_age_ms, ..self.read(range)? };
            Ok(Part { range, request, revisions: None })
        };
        let points = current_points(&self.client, &self.prefix).await?;
        match selection {
            Selection::At(revisions) => {
                revisions.iter().try_for_each(|(range, of)| check_reached(&points, *range, of))?;
                revisions.iter().map(|(range, of)| at(*range, of.clone())).collect()
            }
            Selection::AtEverywhere(revision) => {
                let reached = points.iter().filter(|point| point.revision.0 >= *revision);
                reached.map(|point| at(point.range, BTreeSet::from([*revision]))).collect()
            }
            Selection::After(revisions) => {
                let mut revisions = revisions.clone();
                let inherited = inherited(&self.spans, &revisions, &points);
                revisions.extend(inherited);
                revisions.iter().map(|(range, since)| all(*range, Some(*since), 0)).collect()
            }
            Selection::Since(age) => {
                let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX).max(1);
                points.iter().map(|point| all(point.range, None, age_ms)).collect()
            }
        }
    }

    /// Returns a request for the current keys of a range.
    fn read(&self, range: RangeId) -> Result<BackupReadRequest> {
        let Some(span) = self.spans.get(&range) else {
            let name = self.client.keyspace_name();
            let text = format!("range {} is not part of keyspace {name:?}", range.0);
            return Err(Error::Invalid(text));
        };
        Ok(BackupReadRequest {
            keyspace_id: self.keyspace.0,
            start: span.start,
            end: span.end,
            prefix: self.prefix.clone(),
            with_base: true,
            ..BackupReadRequest::default()
        })
    }

    /// Counts the deleted keys of `part`. Returns it with its revisions, unless it has no such key.
    async fn survey_part(&self, part: Part, found: &Mutex<Found>) -> Result<Option<Part>> {
        let mut pages = Pages::new(&self.client, &part);
        let mut first = None;
        while let Some(deleted) = pages.next().await? {
            first = deleted.iter().map(|key| key.revision).chain(first).min();
            let mut found = found.lock();
            deleted.iter().for_each(|key| found.add(part.range, key));
        }
        // The survey may begin where the history is about to end. The second pass needs less.
        let since = first.map(|first| first - 1);
        let (start, end) = (part.request.start, part.request.end);
        let request =
            BackupReadRequest { start, end, since, cursor: Bytes::new(), ..pages.request };
        Ok(first.map(|_| Part { request, ..part }))
    }

    async fn restore_part(&self, part: &Part) -> Result<()> {
        // The clock of a range can lag behind the wall time. A scan finds out by how much.
        let mut clocks = empty_scan(&self.client, &self.prefix).range_id(part.range).start()?;
        clocks.next_page().await?;
        let mut pages = Pages::new(&self.client, part);
        while let Some(deleted) = pages.next().await? {
            let mut batch = Vec::new();
            for Deleted { last, .. } in deleted {
                let expires_at_ms = Some(last.expires_at_ms).filter(|ms| *ms != 0);
                let entry = Entry { key: last.key.clone(), expires_at_ms, ..Entry::default() };
                batch.push(Candidate {
                    expires_wall_ms: clocks.expires_at_wall_ms(&entry),
                    version: last,
                });
                if batch.len() == BATCH_OPERATIONS_MAX {
                    self.write(std::mem::take(&mut batch)).await?;
                }
            }
            self.write(batch).await?;
        }
        Ok(())
    }

    /// Writes the keys that do not exist, and counts the outcomes.
    async fn write(&self, mut open: Vec<Candidate>) -> Result<()> {
        let mut attempts = 0;
        for _ in 0..TURNS_MAX {
            let failure;
            (open, failure) = self.write_once(open).await?;
            (self.progress)(self.counts());
            let pause = match failure {
                None => return Ok(()),
                Some(holdfast_client::Error::Overloaded { retry_after, .. }) => retry_after,
                Some(error) => {
                    attempts += 1;
                    if attempts == ATTEMPTS_MAX || !(error.is_retryable() || error.is_unknown()) {
                        return Err(error.into());
                    }
                    RETRY_PAUSE
                }
            };
            sleep(pause.max(RETRY_PAUSE)).await;
        }
        Err(holdfast_client::Error::Unavailable("the keyspace remains overloaded".into()).into())
    }

    /// Sends one batch. Returns the keys that have failed, with the gravest of their errors.
    async fn write_once(
        &self,
        mut open: Vec<Candidate>,
    ) -> Result<(Vec<Candidate>, Option<holdfast_client::Error>)> {
        let mut batch = self.client.batch();
        let mut puts = Vec::new();
        let before = open.len();
        let now = (self.wall)();
        open.retain(|candidate| candidate.put(now).map(|put| puts.push(put)).is_some());
        self.counts.lock().left_out += (before - open.len()) as u64;
        for put in puts {
            batch = batch.push_if(Condition::IfAbsent, put);
        }
        let results = if batch.is_empty() { Vec::new() } else { batch.send().await? };
        let (mut failed, mut gravest) = (Vec::new(), None);
        let mut counts = self.counts.lock();
        for (candidate, result) in open.into_iter().zip(results) {
            match result {
                Ok(answer) if answer.applied => counts.restored += 1,
                Ok(_) => counts.kept += 1,
                Err(holdfast_client::Error::LeaseNotFound(_)) => counts.left_out += 1,
                Err(error) => {
                    counts.is_uncertain |= error.is_unknown();
                    failed.push(candidate);
                    gravest = gravest.into_iter().chain([error]).max_by_key(gravity);
                }
            }
        }
        Ok((failed, gravest))
    }
}

impl Candidate {
    /// Returns the write; `None` if the key has less time left than the shortest TTL.
    fn put(&self, now: Duration) -> Option<Operation> {
        let KeyVersion { key, value, lease_id, .. } = &self.version;
        let put = Operation::put(key.clone(), value.clone()).lease(LeaseId(*lease_id));
        match self.expires_wall_ms.map(|ms| Duration::from_millis(ms).saturating_sub(now)) {
            None => Some(put),
            Some(left) => (left >= TTL_MIN).then(|| put.ttl(left.min(TTL_MAX))),
        }
    }
}

/// Orders errors by how little a retry can help.
fn gravity(error: &holdfast_client::Error) -> u8 {
    match error {
        holdfast_client::Error::Overloaded { .. } => 0,
        error if error.is_retryable() || error.is_unknown() => 1,
        _ => 2,
    }
}

/// Returns the name of a keyspace that accepts writes.
fn serving_name(map: &ClusterMap, keyspace: KeyspaceId) -> Result<&str> {
    match map.keyspace_with_id(keyspace) {
        Some(found) if !found.suspended => Ok(&found.name),
        Some(found) => Err(Error::Invalid(format!(
            "the keys belong to the keyspace that is called {:?} now, which is suspended; see \
             `holdfast keyspace replace`",
            found.name
        ))),
        None => Err(Error::Invalid(format!(
            "the keyspace with ID {} no longer exists; see `holdfast restore`",
            keyspace.0
        ))),
    }
}

/// Refuses a revision that a range has not reached, which a read would wait for.
fn check_reached(points: &[ReadPoint], range: RangeId, revisions: &BTreeSet<u64>) -> Result<()> {
    let newest = points.iter().find(|point| point.range == range).map(|point| point.revision.0);
    match newest.zip(revisions.last()) {
        Some((newest, last)) if *last > newest => Err(Error::Invalid(format!(
            "range {} has not reached revision {last}; its newest revision is {newest}",
            range.0
        ))),
        _ => Ok(()),
    }
}

/// Returns the ranges of `points` that were split off since `revisions` were noted, each with the
/// revision of its ancestor. A range keeps its start, so that is the nearest one below it.
fn inherited(
    spans: &BTreeMap<RangeId, Span>,
    revisions: &BTreeMap<RangeId, u64>,
    points: &[ReadPoint],
) -> Vec<(RangeId, u64)> {
    let noted = revisions.iter().filter_map(|(range, at)| Some((spans.get(range)?.start, *at)));
    let noted: BTreeMap<u64, u64> = noted.collect();
    let new = points.iter().filter(|point| !revisions.contains_key(&point.range));
    let inherited = new.filter_map(|point| {
        let (_, revision) = noted.range(..spans.get(&point.range)?.start).next_back()?;
        Some((point.range, *revision))
    });
    inherited.collect()
}

fn changed(range: RangeId) -> Error {
    Error::Invalid(format!("range {} has changed meanwhile; run the command again", range.0))
}

/// A key with the value that its last selected deletion removed.
#[derive(Debug, PartialEq)]
struct Deleted {
    last: KeyVersion,
    revision: u64,
}

/// Finds the deleted keys in versions that arrive by key and then by revision.
#[derive(Debug, Default)]
struct Finder {
    /// The previous version.
    previous: Option<KeyVersion>,
    /// The deletion of its key, which a later one can still supersede.
    pending: Option<Deleted>,
}

impl Finder {
    /// Returns the finder for the keys in `upper`, which this one no longer gets.
    fn split_off(&mut self, upper: Span) -> Self {
        match self.previous.as_ref().is_some_and(|last| upper.contains(position(&last.key))) {
            true => std::mem::take(self),
            false => Self::default(),
        }
    }

    /// Takes the next version. Returns the deletion of the previous key if that is complete.
    fn push(&mut self, version: KeyVersion, revisions: Option<&BTreeSet<u64>>) -> Option<Deleted> {
        let previous = self.previous.take().filter(|previous| previous.key == version.key);
        let complete = self.pending.take_if(|_| previous.is_none());
        let revision = version.revision;
        let is_selected = version.version == 0 && revisions.is_none_or(|of| of.contains(&revision));
        if let Some(last) = previous.filter(|previous| is_selected && previous.version != 0) {
            self.pending = Some(Deleted { last, revision });
        }
        self.previous = Some(version);
        complete
    }
}

/// The deleted keys of one range, page by page.
struct Pages<'a> {
    client: &'a Client,
    part: &'a Part,
    request: BackupReadRequest,
    finder: Finder,
    /// The upper halves that were split off during the read, which continue from the same key.
    later: Vec<(BackupReadRequest, Finder)>,
    is_done: bool,
}

impl<'a> Pages<'a> {
    fn new(client: &'a Client, part: &'a Part) -> Self {
        let request = part.request.clone();
        Self { client, part, request, finder: Finder::default(), later: Vec::new(), is_done: false }
    }

    async fn next(&mut self) -> Result<Option<Vec<Deleted>>> {
        if self.is_done {
            let Some(next) = self.later.pop() else { return Ok(None) };
            (self.request, self.finder) = next;
        }
        let page = self.client.backups().read(self.request.clone()).await?;
        if page.end != self.request.end {
            // Only a revision from before the split means the same in both halves.
            if self.request.upto.is_none() {
                return Err(changed(self.part.range));
            }
            let upper = BackupReadRequest { start: page.end, ..self.request.clone() };
            let finder = self.finder.split_off(Span { start: upper.start, end: upper.end });
            self.later.push((upper, finder));
            self.request.end = page.end;
        }
        self.is_done = page.next.is_empty();
        let request = &mut self.request;
        (request.since, request.upto) = (Some(page.since), Some(page.upto));
        (request.since_age_ms, request.cursor) = (0, page.next);
        let revisions = self.part.revisions.as_ref();
        let versions = page.versions.into_iter();
        let mut deleted: Vec<_> =
            versions.filter_map(|one| self.finder.push(one, revisions)).collect();
        deleted.extend(self.finder.pending.take_if(|_| self.is_done));
        Ok(Some(deleted))
    }
}

/// The deletions that a survey has found so far.
#[derive(Debug, Default)]
struct Found {
    keys: u64,
    deletions: BTreeMap<(RangeId, u64), Deletion>,
}

impl Found {
    fn add(&mut self, range: RangeId, deleted: &Deleted) {
        self.keys += 1;
        let revision = deleted.revision;
        // A copy, which does not keep the page in memory.
        let first_key = || Bytes::copy_from_slice(&deleted.last.key);
        let new = || Deletion { range, revision, keys: 0, first_key: first_key() };
        self.deletions.entry((range, revision)).or_insert_with(new).keys += 1;
        if self.deletions.len() >= 2 * DELETIONS_MAX {
            let deletions = std::mem::take(&mut self.deletions);
            let largest = Self { keys: 0, deletions }.largest().into_iter();
            self.deletions = largest.map(|one| ((one.range, one.revision), one)).collect();
        }
    }

    fn largest(self) -> Vec<Deletion> {
        let mut deletions: Vec<_> = self.deletions.into_values().collect();
        deletions.sort_by_key(|deletion| Reverse(deletion.keys));
        deletions.truncate(DELETIONS_MAX);
        deletions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the value that each key gets back. A version without a value is a deletion.
    fn found(versions: &[(&'static str, u64, &'static str)], selected: Option<&[u64]>) -> String {
        let selected: Option<BTreeSet<u64>> = selected.map(|of| of.iter().copied().collect());
        let mut finder = Finder::default();
        let mut deleted = Vec::new();
        for &(key, revision, value) in versions {
            let (version, key, value) = (u64::from(!value.is_empty()), key.into(), value.into());
            let next = KeyVersion { key, value, revision, version, ..KeyVersion::default() };
            deleted.extend(finder.push(next, selected.as_ref()));
        }
        let values = deleted.into_iter().chain(finder.pending).map(|one| one.last.value);
        String::from_utf8(values.collect::<Vec<_>>().join(&b" "[..])).unwrap()
    }

    #[test]
    fn key_gets_the_value_before_its_last_selected_deletion() {
        let versions = [
            ("a", 1, "a1"),
            ("a", 5, ""),
            ("a", 6, "a6"),
            ("a", 7, ""),
            ("b", 2, "b2"),
            ("b", 4, "b4"),
            ("c", 5, ""),
            ("d", 3, "d3"),
            ("d", 6, ""),
            ("e", 4, "e4"),
            ("e", 5, ""),
            ("e", 8, "e8"),
        ];
        assert_eq!(found(&versions, Some(&[5])), "a1 e4");
        assert_eq!(found(&versions, Some(&[5, 7])), "a6 e4");
        assert_eq!(found(&versions, None), "a6 d3 e4");
    }

    #[test]
    fn survey_keeps_a_large_deletion_among_any_number_of_small_ones() {
        let mut found = Found::default();
        let deleted = |revision| Deleted { last: KeyVersion::default(), revision };
        for small in 0..3 * DELETIONS_MAX as u64 {
            found.add(RangeId(1), &deleted(10 + small));
            found.add(RangeId(1), &deleted(5));
            assert!(found.deletions.len() < 2 * DELETIONS_MAX);
        }
        let half = found.keys / 2;
        assert_eq!(found.largest().first().map(|one| (one.revision, one.keys)), Some((5, half)));
    }
}
