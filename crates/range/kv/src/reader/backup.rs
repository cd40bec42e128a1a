//! Reads a range (one shard) for a backup, in pages of key versions, leases or users.
//!
//! A full backup reads the newest version of each key at one revision. An incremental backup reads
//! all versions between two revisions. For example, a key was written at revisions 3, 6 and 9. A
//! full backup at revision 7 gets version 6. The next incremental one, with `since` 7 and `upto`
//! 10, gets version 9.
//!
//! Compaction must not remove those versions between the two backups. So a backup leaves a *kept
//! mark* at its revision: the range retains the history from there on for backups, even after it is
//! compacted for clients.
//!
//! A range can also be read while it is *suspended*, that is, rejects clients: for example while a
//! restore loads data into it. A *span* is an interval of key hashes, and each range owns one.
//!
//! A page's cursor is a logical position, so it is valid at every replica:
//! ```text
//! versions  1 ‖ revision 8 ‖ key    the versions of this key after the revision are next
//! leases    2 ‖ lease 8             the lease that was examined last
//! auth      3 ‖ name                the record that was returned last
//! ```

use std::ops::Bound;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::{Change, ReadPoint, VersionPosition, VersionQuery};
use holdfast_model::{History, LeaseId, RangeEpoch, Revision, Span, position as position_of};
use prost::Message;

use super::{RangeMetadata, Reader};
use crate::backup_state::KeptMark;
use crate::command::{
    AuthSet, DELETION_TIMES_APPLY_VERSION, KeyVersion, SavedAuthRecord, SavedLease,
};
use crate::{Entry, Error, RangeConfig, Result, TimeMark};

/// The size at which a page ends at the latest, bytes.
pub const BACKUP_PAGE_BYTES_MAX: usize = 4 << 20;
/// Bytes that a record counts besides its variable parts: at least what its encoding adds.
const RECORD_BYTES: usize = 64;
/// Maximum number of stored records that one page of versions examines.
const VERSIONS_EXAMINED_MAX: usize = 200_000;
/// Maximum number of leases that one page examines.
const LEASES_EXAMINED_MAX: usize = 10_000;
/// The range's replicated clock, by which keys expire, lags behind wall time. This is the most by
/// which gradual correction (slewing) changes that lag.
const SLEW_MS_MAX: u64 = 3_000;

/// The error for a cursor that is malformed, or belongs to another `BackupPart`.
const BAD_CURSOR: Error =
    Error::Invalid { what: "the cursor is not from a previous page of the same part" };

/// The kind of records of a [`BackupPage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupPart {
    /// Versions of keys, including those that have expired but are not deleted yet.
    Versions = 1,
    /// The leases that exist now, by ID.
    Leases = 2,
    /// The roles, users and authentication settings that an etcd keyspace has now.
    Auth = 3,
    /// The same in one page of any size, as an [`AuthSet`].
    AuthSet = 4,
}

/// The parameters of a [`BackupPage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRequest {
    /// The kind of records.
    pub part: BackupPart,
    /// Only keys and leases in this span are returned. The range must own its start.
    pub span: Span,
    /// Only keys with this prefix are returned.
    pub prefix: Bytes,
    /// Versions after this revision are returned, including deletions. `None` means `upto`.
    pub since: Option<Revision>,
    /// Versions up to this revision are returned. `None` means the newest applied revision.
    pub upto: Option<Revision>,
    /// Whether each key's newest version at or before `since` is returned too, unless it is a
    /// deletion.
    pub with_base: bool,
    /// The `next` of the previous page; empty for the first page.
    pub cursor: Bytes,
    /// The size at which the page ends; capped at [`BACKUP_PAGE_BYTES_MAX`], which is also the
    /// meaning of 0. A page can exceed it by one record.
    pub bytes_max: usize,
    /// Whether `since` may be below the compacted revision, back to the oldest kept mark.
    pub uses_kept_marks: bool,
}

impl BackupRequest {
    /// Returns a request for the first page of a full backup of `span` at the newest revision.
    pub fn new(part: BackupPart, span: Span) -> Self {
        Self {
            part,
            span,
            prefix: Bytes::new(),
            since: None,
            upto: None,
            with_base: true,
            cursor: Bytes::new(),
            bytes_max: 0,
            uses_kept_marks: false,
        }
    }
}

/// One page of a backup. Only the list of the requested part has records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupPage {
    /// By key and then by revision, both ascending.
    pub versions: Vec<KeyVersion>,
    /// By ID.
    pub leases: Vec<SavedLease>,
    /// By name.
    pub auth: Vec<SavedAuthRecord>,
    /// Set for [`BackupPart::AuthSet`].
    pub auth_set: Option<AuthSet>,
    /// The cursor of the next page; empty after the last page. Other pages can have no records.
    pub next: Bytes,
    /// The `since` that was used.
    pub since: Revision,
    /// The `upto` that was used.
    pub upto: Revision,
    /// The part of the requested span that the range owns, and that was read.
    pub span: Span,
    /// The newest revision, log index and clock of the replica.
    pub point: ReadPoint,
    /// The size of the records as `bytes_max` counts it, bytes.
    pub bytes: usize,
}

// A `Reader` reads the state of one replica. Its `metadata` is kept in memory.
impl Reader {
    /// Whether the range is suspended. Reads do not check this: the caller must refuse clients.
    /// Cost: one atomic load.
    pub fn is_suspended(&self) -> bool {
        self.shared.is_suspended.load(Ordering::Acquire)
    }

    /// Returns the progress marker of the last *import*, the command with which a restore or a
    /// migration from etcd loads data. It is empty unless the range is suspended.
    pub fn import_cursor(&self) -> Bytes {
        self.shared.metadata.load().backup.cursor.clone()
    }

    /// Whether users have been imported since the range was suspended.
    pub fn has_imported_users(&self) -> bool {
        self.shared.metadata.load().backup.has_imported_users
    }

    /// Returns the kept marks, the oldest first. Those below [`Reader::compacted`] hold disk space.
    pub fn kept_marks(&self) -> Vec<KeptMark> {
        self.shared.metadata.load().backup.kept.clone()
    }

    /// Returns the lowest `since` of a page of versions.
    pub fn oldest_since(&self, uses_kept_marks: bool) -> Revision {
        oldest_since(&self.shared.metadata.load(), uses_kept_marks)
    }

    /// Returns all that is known about the times of deletions, in no particular order. `now_ms` and
    /// `wall_ms` are the current range time and wall time. Cost: memory only.
    pub fn time_marks(&self, now_ms: u64, wall_ms: u64) -> Vec<TimeMark> {
        // Load the point first: what is published after it covers its deletions.
        let point = self.point();
        let metadata = self.shared.metadata.load();
        let now_ms = now_ms.max(point.clock_ms);
        // Revision samples are in range time, whose lag may have arisen before or after.
        let converted = |revision, clock_ms: u64| {
            let age_ms = now_ms.saturating_sub(clock_ms);
            let slew_ms = (age_ms / 1_000).min(SLEW_MS_MAX);
            let lagging_ms = wall_ms.saturating_sub(age_ms);
            // An imported deletion is older than the entry that imported it.
            let may_precede_import = clock_ms <= metadata.backup.resumed_at_ms;
            let after_ms = if may_precede_import { 0 } else { clock_ms.min(lagging_ms) };
            TimeMark {
                revision,
                before_ms: clock_ms.max(lagging_ms).saturating_add(slew_ms).min(wall_ms),
                after_ms: after_ms.saturating_sub(slew_ms),
            }
        };
        let mut last = converted(point.revision.0, point.clock_ms);
        if metadata.config.is_some_and(|of| of.apply_version >= DELETION_TIMES_APPLY_VERSION) {
            last.before_ms = last.before_ms.min(metadata.deletions.latest_ms);
        }
        let of_history = metadata
            .revision_samples
            .iter()
            .map(|sample| converted(sample.revision, sample.clock_ms));
        metadata.deletions.marks.iter().copied().chain(of_history).chain([last]).collect()
    }

    /// Returns the newest revision that is known to be at least `age_ms` old at range time
    /// `now_ms`; `None` unless the range retains its history by duration.
    ///
    /// An age within that duration never fails. If a client has compacted the history further, or
    /// the range was advanced, the result is the compacted revision, which can be younger.
    ///
    /// # Errors
    /// [`Error::Compacted`] if history does not reach back that far; [`Error::WrongSpan`].
    pub fn revision_at_age(&self, age_ms: u64, now_ms: u64) -> Result<Option<Revision>> {
        let point = self.point();
        let metadata = self.shared.metadata.load();
        let config = metadata.config.ok_or(Error::WrongSpan { epoch: RangeEpoch(0) })?;
        let History::Duration(kept) = config.history else { return Ok(None) };
        let horizon_ms = now_ms.max(point.clock_ms).checked_sub(age_ms);
        if horizon_ms.is_some_and(|horizon_ms| point.clock_ms <= horizon_ms) {
            return Ok(Some(point.revision));
        }
        let sample = metadata
            .revision_samples
            .iter()
            .rev()
            .find(|sample| Some(sample.clock_ms) <= horizon_ms);
        let revision = Revision(sample.map_or(0, |sample| sample.revision));
        let oldest = metadata.compacted;
        if revision < oldest && u128::from(age_ms) > kept.as_millis() {
            return Err(Error::Compacted { oldest });
        }
        // Samples are published before the state that they belong to.
        Ok(Some(revision.max(oldest).min(point.revision)))
    }

    /// Returns one page of a backup, also of a suspended range. Blocks on disk reads. Versions
    /// bypass the caches. The work per page is bounded, so a page can be empty.
    ///
    /// # Errors
    /// [`Error::Compacted`] unless history or a kept mark reaches back to `since`;
    /// [`Error::Future`] if this replica has not applied `upto`; [`Error::WrongSpan`];
    /// [`Error::Invalid`]. Others: the replica stops.
    pub fn backup_page(&self, request: &BackupRequest) -> Result<BackupPage> {
        let mut restarts = 0;
        loop {
            let is_current = request.since.or(request.upto).is_none();
            match self.read_backup_page(request) {
                Err(Error::Compacted { .. }) if is_current && restarts < super::RESTARTS_MAX => {
                    restarts += 1;
                }
                page => return self.shared.report_damage(page),
            }
        }
    }

    fn read_backup_page(&self, request: &BackupRequest) -> Result<BackupPage> {
        // Load the point first: what is published after it can only refuse more.
        let point = self.point();
        let metadata = self.shared.metadata.load_full();
        let config = self.config_at_planned_epoch(metadata.config)?;
        let mut page = empty_page(request, config, point)?;
        let position = match request.cursor.first() {
            None => None,
            Some(part) if *part == request.part as u8 => Some(request.cursor.slice(1..)),
            Some(_) => return Err(BAD_CURSOR),
        };
        let bytes_max = match request.bytes_max {
            0 => BACKUP_PAGE_BYTES_MAX,
            bytes => bytes.min(BACKUP_PAGE_BYTES_MAX),
        };
        let next = match request.part {
            BackupPart::Versions => {
                check_history(request, &metadata, page.since)?;
                self.fill_versions(&mut page, request, position, bytes_max)?
            }
            BackupPart::Leases => self.fill_leases(&mut page, position, bytes_max)?,
            BackupPart::Auth => fill_auth(&mut page, &metadata, position, bytes_max),
            BackupPart::AuthSet if position.is_some() => return Err(BAD_CURSOR),
            BackupPart::AuthSet => {
                page.bytes = page.auth_set.insert(metadata.auth.to_set()).encoded_len();
                None
            }
        };
        if let Some(next) = next {
            page.next = [&[request.part as u8], next.as_slice()].concat().into();
        }
        self.unless_epoch_changed(config, Ok(page))
    }

    /// The engine checks its own floor on the state that it then reads, so a compaction or a
    /// release of marks after [`check_history`] cannot make the page incomplete.
    fn fill_versions(
        &self,
        page: &mut BackupPage,
        request: &BackupRequest,
        position: Option<Bytes>,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>> {
        let first = VersionPosition { key: request.prefix.clone(), after: Revision(0) };
        let from = position.map(version_position).transpose()?;
        let query = VersionQuery {
            from: from.filter(|from| from.key >= first.key).unwrap_or(first),
            end: prefix_end(&request.prefix),
            since: page.since,
            upto: page.upto,
            with_base: request.with_base,
        };
        let span = page.span;
        let is_in_span = |key: &[u8]| span == Span::ALL || span.contains(position_of(key));
        let cursor = self.engine.version_cursor(query, &is_in_span, VERSIONS_EXAMINED_MAX)?;
        let mut cursor = cursor.while_wanted(self.is_wanted.clone());
        while page.bytes < bytes_max {
            let Some(change) = cursor.next_version()? else { break };
            let is_increment = page.since < page.upto;
            // `defect!` is true only if a test enables a seeded bug, in which an incremental backup
            // omits deletions.
            if change.value.is_none() && is_increment && defect!(INCREMENT_SKIPS_DELETIONS) {
                continue;
            }
            let version = key_version(change)?;
            page.bytes += version.key.len() + version.value.len() + RECORD_BYTES;
            page.versions.push(version);
        }
        Ok(cursor.position().map(|next| [&next.after.0.to_be_bytes(), &next.key[..]].concat()))
    }

    fn fill_leases(
        &self,
        page: &mut BackupPage,
        position: Option<Bytes>,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>> {
        let id = |bytes: Bytes| bytes[..].try_into().map(u64::from_be_bytes);
        let mut last = LeaseId(position.map_or(Ok(0), id).map_err(|_| BAD_CURSOR)?);
        let view = self.engine.view();
        for examined in 1..=LEASES_EXAMINED_MAX {
            self.check_cancelled(examined)?;
            let Some((id, record)) = Self::lease_after(&view, last, page.span)? else {
                return Ok(None);
            };
            last = id;
            if record.has_ended {
                continue;
            }
            // A copy, which does not keep the block in memory.
            let owner = Bytes::copy_from_slice(&record.owner);
            page.bytes += owner.len() + RECORD_BYTES;
            page.leases.push(SavedLease { id: id.0, ttl_ms: record.ttl_ms, owner });
            if page.bytes >= bytes_max {
                break;
            }
        }
        Ok(Some(last.0.to_be_bytes().to_vec()))
    }
}

/// Returns a page without records, with the span and the revisions that `request` stands for.
fn empty_page(
    request: &BackupRequest,
    config: RangeConfig,
    point: ReadPoint,
) -> Result<BackupPage> {
    let Span { start, end } = request.span;
    if !config.span.contains(start) {
        return Err(Error::WrongSpan { epoch: config.epoch });
    }
    // The top of the ring is 0.
    let end = end.wrapping_sub(1).min(config.span.end.wrapping_sub(1)).wrapping_add(1);
    let span = Span::new(start, end).ok_or(Error::Invalid { what: "the span is empty" })?;
    let upto = request.upto.unwrap_or(point.revision);
    let since = request.since.unwrap_or(upto);
    if request.upto.is_some() && since > upto {
        return Err(Error::Invalid { what: "`since` must not be greater than `upto`" });
    }
    if since.max(upto) > point.revision {
        return Err(Error::Future { newest: point.revision });
    }
    let (versions, leases, auth) = (Vec::new(), Vec::new(), Vec::new());
    let (auth_set, next) = (None, Bytes::new());
    Ok(BackupPage { versions, leases, auth, auth_set, next, since, upto, span, point, bytes: 0 })
}

/// Rejects a read from `since` on unless the replicated state retains that history.
fn check_history(request: &BackupRequest, metadata: &RangeMetadata, since: Revision) -> Result<()> {
    let oldest = oldest_since(metadata, request.uses_kept_marks);
    if since < oldest { Err(Error::Compacted { oldest }) } else { Ok(()) }
}

fn oldest_since(metadata: &RangeMetadata, uses_kept_marks: bool) -> Revision {
    if uses_kept_marks { metadata.backup.watermark(metadata.compacted) } else { metadata.compacted }
}

fn fill_auth(
    page: &mut BackupPage,
    metadata: &RangeMetadata,
    position: Option<Bytes>,
    bytes_max: usize,
) -> Option<Vec<u8>> {
    for record in metadata.auth.saved(&position.unwrap_or_default()) {
        if page.bytes >= bytes_max {
            return page.auth.last().map(|last| last.name.to_vec());
        }
        page.bytes += record.name.len() + record.content.len() + RECORD_BYTES;
        page.auth.push(record);
    }
    None
}

fn version_position(bytes: Bytes) -> Result<VersionPosition> {
    let after = bytes.first_chunk().ok_or(BAD_CURSOR)?;
    Ok(VersionPosition { after: Revision(u64::from_be_bytes(*after)), key: bytes.slice(8..) })
}

/// Returns the bound after all keys with `prefix`.
fn prefix_end(prefix: &[u8]) -> Bound<Bytes> {
    let Some(last) = prefix.iter().rposition(|byte| *byte != u8::MAX) else {
        return Bound::Unbounded;
    };
    Bound::Excluded([&prefix[..last], &[prefix[last] + 1]].concat().into())
}

fn key_version(change: Change) -> Result<KeyVersion> {
    let Change { key, revision, value, .. } = change;
    let Some(record) = value else {
        return Ok(KeyVersion { key, revision: revision.0, ..KeyVersion::default() });
    };
    let entry = Entry::decode(key, revision, record)?;
    Ok(KeyVersion {
        key: entry.key,
        value: entry.value,
        revision: revision.0,
        create_revision: entry.create_revision.0,
        version: entry.version,
        lease_id: entry.lease.0,
        expires_at_ms: entry.expires_at_ms,
        ordinal: 0,
    })
}
