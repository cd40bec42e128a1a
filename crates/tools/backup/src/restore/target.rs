//! Requests to one range (shard) that a restore *fills*, that is, imports into: reads and advances
//! its cursor, and verifies its data.
//!
//! The *cursor* is the import position that the range stores. An import is a compare-and-swap on
//! it: the range applies the request only if `after` equals its cursor, and responds with its
//! state, a [`FillResponse`]. Only a *suspended* range, which rejects clients, accepts imports.
//!
//! A restore's `Cursor` has the ID of that restore, the stage that it has reached, and a *digest*
//! of the imported data: the number of entries and the sum of their hashes. A range is read in
//! three *parts*: leases, key versions, and users. It is *in service* if it is not suspended.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_client::Backups;
use holdfast_model::Span;
use holdfast_wire::v1::{
    BackupPart, BackupReadRequest, BackupReadResponse, FillResponse, ImportRequest, MapResponse,
};

use super::Observer;
use super::cursor::{Cursor, RestoreId, Stage};
use crate::{Digest, Error, Result};

/// A cursor that no range has, because those of a restore are longer.
const NO_CURSOR: &[u8] = &[0xff];

/// The requests that fill and read ranges. Tests replace the cluster here.
pub(super) trait RangeClient: Sync {
    fn import(&self, request: ImportRequest) -> BoxFuture<'_, Result<FillResponse>>;
    fn read(&self, request: BackupReadRequest) -> BoxFuture<'_, Result<BackupReadResponse>>;
}

impl RangeClient for Backups {
    fn import(&self, request: ImportRequest) -> BoxFuture<'_, Result<FillResponse>> {
        Box::pin(async move { Ok(Backups::import(self, request).await?) })
    }

    fn read(&self, request: BackupReadRequest) -> BoxFuture<'_, Result<BackupReadResponse>> {
        Box::pin(async move { Ok(Backups::read(self, request).await?) })
    }
}

/// A range of the cluster, with the arc of the hash ring that it owns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TargetRange {
    pub id: u64,
    pub keyspace_id: u64,
    pub span: Span,
}

impl TargetRange {
    /// Returns the ranges of a keyspace, in the order of the hash ring.
    pub fn all(map: &MapResponse, keyspace_id: u64) -> Vec<Self> {
        let ranges = map.ranges.iter().filter(|range| range.keyspace_id == keyspace_id);
        let mut targets: Vec<Self> = ranges
            .map(|range| Self {
                id: range.id,
                keyspace_id,
                span: Span { start: range.start, end: range.end },
            })
            .collect();
        targets.sort_by_key(|target| target.span.start);
        targets
    }

    /// Returns the state of the range without changing it, even if it is in service.
    pub async fn probe(self, ranges: &dyn RangeClient) -> Result<FillResponse> {
        // The compare-and-swap always fails, but the response has the state.
        let cursor = [NO_CURSOR, NO_CURSOR].concat().into();
        self.move_cursor(ranges, Bytes::from_static(NO_CURSOR), cursor).await
    }

    /// Imports nothing but a cursor.
    pub async fn move_cursor(
        self,
        ranges: &dyn RangeClient,
        after: Bytes,
        cursor: Bytes,
    ) -> Result<FillResponse> {
        ranges.import(ImportRequest { range_id: self.id, after, cursor, ..<_>::default() }).await
    }

    /// Returns the cursor in a response of the range.
    ///
    /// # Errors
    /// The range is in service, or something else fills it.
    pub fn cursor(self, state: &FillResponse, restore: RestoreId) -> Result<Cursor> {
        let cursor = if state.cursor.is_empty() {
            Some(Cursor::empty(restore))
        } else {
            Cursor::decode(state.cursor.clone())
        };
        cursor.filter(|cursor| state.suspended && cursor.restore == restore).ok_or_else(|| {
            conflict(format!("range {} is in service, or is filled by something else", self.id))
        })
    }

    /// Reads the range back, and records in its cursor that it has the expected digest.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if it has another one.
    pub async fn verify(
        self,
        ranges: &dyn RangeClient,
        expected: Cursor,
        observer: &dyn Observer,
    ) -> Result<()> {
        if expected.stage == Stage::Verified {
            observer.advanced(expected.digest.entries);
            return Ok(());
        }
        let mut found = Digest::default();
        for part in [BackupPart::Leases, BackupPart::Versions] {
            let add = |page: &BackupReadResponse| {
                page.leases.iter().for_each(|lease| found.add_lease(lease));
                page.versions.iter().for_each(|version| found.add_restored(version));
                observer.advanced(page.versions.len() as u64);
                true
            };
            self.read(ranges, part, 0, add).await?;
        }
        if found != expected.digest {
            let problem = format!(
                "it has {} keys with digest {found}, but the backup has {} keys with digest {}",
                found.entries, expected.digest.entries, expected.digest
            );
            return Err(Error::corrupt(format!("the restored range {}", self.id), problem));
        }
        let verified = Cursor { stage: Stage::Verified, ..expected.clone() };
        let state = self.move_cursor(ranges, expected.encode(), verified.encode()).await?;
        if self.cursor(&state, expected.restore)? != verified {
            return Err(conflict(format!("range {} changed while it was verified", self.id)));
        }
        Ok(())
    }

    /// Returns whether the range has no keys, leases or users.
    pub async fn is_empty(self, ranges: &dyn RangeClient) -> Result<bool> {
        let mut is_empty = true;
        for part in [BackupPart::Versions, BackupPart::Leases, BackupPart::Auth] {
            let visit = |page: &BackupReadResponse| {
                is_empty =
                    page.versions.is_empty() && page.leases.is_empty() && page.auth.is_empty();
                is_empty
            };
            self.read(ranges, part, 4 * 1024, visit).await?;
            if !is_empty {
                break;
            }
        }
        Ok(is_empty)
    }

    /// Passes the current records of one part to `visit`, page by page, until that returns false.
    async fn read(
        self,
        ranges: &dyn RangeClient,
        part: BackupPart,
        bytes_max: u32,
        mut visit: impl FnMut(&BackupReadResponse) -> bool,
    ) -> Result<()> {
        let mut request = BackupReadRequest {
            keyspace_id: self.keyspace_id,
            start: self.span.start,
            end: self.span.end,
            part: part.into(),
            with_base: true,
            bytes_max,
            ..<_>::default()
        };
        loop {
            let page = ranges.read(request.clone()).await?;
            if page.end != self.span.end {
                return Err(conflict(format!("the span of range {} has changed", self.id)));
            }
            if !visit(&page) || page.next.is_empty() {
                return Ok(());
            }
            request.cursor = page.next;
            request.since = Some(page.since);
            request.upto = Some(page.upto);
        }
    }
}

/// Returns the revision of a range from one of its responses.
pub(super) fn revision(state: &FillResponse) -> u64 {
    state.header.as_ref().map_or(0, |header| header.revision)
}

/// Returns the error for a cluster that is not in the state that the restore has left it in.
pub(super) fn conflict(text: String) -> Error {
    holdfast_client::Error::FailedPrecondition(text).into()
}
