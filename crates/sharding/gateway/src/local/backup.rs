//! Serves the reads of a backup and the writes of a restore at a replica of this node. `Executor`
//! runs requests on these replicas.
//!
//! A backup reads a range (shard) in *pages*. For example, an incremental backup requests the key
//! versions after revision 100 (`since`) up to 250 (`upto`). Compaction may have passed 100 by
//! then, so the previous backup has left a *kept mark* there, which retains the history from 100
//! on. Only callers with the backup permission may read what a kept mark alone retains.
//!
//! A page can also carry the *timeline*, by which a client finds the keys that were deleted since a
//! given time. Its entries, `time_marks`, are unrelated to kept marks: each bounds the wall times
//! of the deletions around one revision.
//!
//! A restore *fills* a range with four commands. `Suspend` makes it reject clients, `Import` loads
//! the data, `Advance` raises the revision so that none is used twice, and `Resume` admits clients.

use std::time::Duration;

use holdfast_kv as kv;
use holdfast_model::{RangeEpoch, Revision, millis};
use holdfast_replica::{ReadError, ReadRequest, Replica};
use holdfast_runtime::Deadline;
use holdfast_wire::v1;

use super::Executor;
use super::epochs::{await_epoch, check_epoch};
use crate::auth::Identity;
use crate::backup_messages::{self, PageQuery};
use crate::disk::{ReadKind, engine_error};
use crate::permissions::PageAccess;
use crate::query::{CommandResult, ReadSpec};
use crate::types::{ApiError, Header, ReadLevel};

/// Time limit for a replica to catch up with its leader, before another one is tried.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

impl Executor {
    /// Reads the page that `who` has requested from `replica`. Fails unless the range's epoch
    /// (split counter) is `expected_epoch`; 0 accepts any.
    pub(crate) async fn page(
        &self,
        replica: &Replica,
        expected_epoch: RangeEpoch,
        who: &Identity,
        query: &PageQuery,
        deadline: Deadline,
    ) -> Result<v1::BackupReadResponse, ApiError> {
        let (reader, range) = (replica.reader(), replica.options().range);
        // A salvage is a backup without a quorum, so it cannot catch up with a leader.
        if query.salvaged_from().is_none() && !has_applied(reader, &query.request) {
            self.catch_up(replica, deadline).await?;
        }
        await_epoch(replica, expected_epoch, deadline).await;
        let epoch = check_epoch(replica, expected_epoch)?;
        let access = self.authorizer.allow_page(replica, who, query)?;
        // A caller without the backup permission gets `History`: only the versions that any client
        // can still read, under the keyspace's rate limit (`budget`). `Everything` includes the
        // versions that only kept marks retain.
        let budget = self.rates.budget(range, who).filter(|_| access == PageAccess::History);
        let _admitted = match &budget {
            Some(budget) => Some(self.rates.admit_history(budget, deadline).await?),
            None => None,
        };
        // Backups get a smaller share of their rate while the node's writes are slow.
        let percent = self.topology.local.background_percent();
        let request = kv::BackupRequest {
            since: since(replica, query, || self.timeline(replica, access))?,
            bytes_max: self.throttle.page_bytes_max(query.request.bytes_max, percent),
            uses_kept_marks: access == PageAccess::Everything,
            ..query.request.clone()
        };
        let permit = self.throttle.acquire(deadline).await?;
        let read = move |reader: &kv::Reader| reader.backup_page(&request);
        let page = self.disk.read_disk(ReadKind::Backup, deadline, reader, read).await?;
        permit.charge(page.bytes, percent);
        let timeline = query.asks_for_timeline().then(|| self.timeline(replica, access));
        // After a split, the engine may have dropped keys of the upper half during the read.
        check_epoch(replica, epoch)?;
        // The users may have changed while the page waited.
        if self.authorizer.allow_page(replica, who, query)? != access {
            return Err(ApiError::NotReady("the permissions changed during the read".into()));
        }
        check_source(replica, query, access)?;
        if let Some(budget) = &budget {
            self.rates.charge_history(budget, page.bytes);
        }
        let header = Header { epoch, ..self.topology.header_of(replica) };
        Ok(v1::BackupReadResponse { timeline, ..backup_messages::page(header, page) })
    }

    /// Returns the known wall times of revisions, from which clients can tell when keys were
    /// deleted.
    fn timeline(&self, replica: &Replica, access: PageAccess) -> v1::DeletionTimeline {
        let wall = self.topology.local.agreed_wall().unwrap_or_else(|| self.clock.wall());
        let wall_ms = millis(wall);
        let marks = replica.reader().time_marks(replica.range_time_ms(), wall_ms);
        let marks = marks.into_iter().map(|mark| v1::TimeMark {
            revision: mark.revision,
            before_wall_ms: mark.before_ms,
            after_wall_ms: mark.after_ms,
        });
        let oldest_revision = replica.reader().oldest_since(access == PageAccess::Everything).0;
        v1::DeletionTimeline { marks: marks.collect(), oldest_revision, wall_ms }
    }

    /// Authorizes a command that suspends, fills, advances or resumes the range of `replica`, and
    /// proposes it. The rate of the keyspace does not apply.
    pub(super) async fn fill(
        &self,
        replica: &Replica,
        who: &Identity,
        command: &kv::Command,
        deadline: Deadline,
    ) -> Result<CommandResult, ApiError> {
        if !who.is_system() {
            // A new leader may not have applied a suspension or an import yet.
            self.catch_up(replica, deadline).await?;
            self.authorizer.allow_fill(replica, who, command)?;
            let is_advance =
                |item: &kv::Item| matches!(item.operation, Some(kv::Operation::Advance(_)));
            if command.items.iter().any(is_advance) && !replica.reader().is_suspended() {
                let text = "the range is not suspended; suspend it before advancing it";
                return Err(ApiError::FailedPrecondition(text.into()));
            }
        }
        // Proposes the command to Raft. Only lease renewals are batched with others instead.
        self.propose_or_renew(replica, who, command, deadline).await
    }

    /// Waits until `replica` has applied everything that was acknowledged before.
    pub(super) async fn catch_up(
        &self,
        replica: &Replica,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let range = replica.options().range;
        let soon = deadline.min(Deadline::after(CATCH_UP_MAX));
        match replica.read(&ReadRequest::new(ReadLevel::Linearizable, soon)).await {
            Ok(_) => Ok(()),
            Err(ReadError::Deadline | ReadError::Behind { .. }) => Err(ApiError::NoQuorum(
                format!("the replica of range {} did not catch up with a leader in time", range.0),
            )),
            Err(error) => Err(self.read_error(range, error, &ReadSpec::default())),
        }
    }
}

/// Whether a command is one for [`Executor::fill`]. Besides the steps of a fill, these create and
/// release kept marks, list leases with a hash of their keys, and make leases renewable after a
/// restore.
pub(super) fn is_fill(command: &kv::Command) -> bool {
    use kv::Operation as O;
    matches!(
        command.items.as_slice(),
        [kv::Item {
            operation: Some(
                O::Suspend(_)
                    | O::Import(_)
                    | O::Advance(_)
                    | O::Resume(_)
                    | O::Mark(_)
                    | O::ReleaseMarks(_)
                    | O::DigestLeases(_)
                    | O::ConfirmLeases(_)
            ),
            ..
        }]
    )
}

/// Whether the revision of a replica proves that it has all that `request` asks for. Leases and
/// users change without a revision, and an import adds versions below the current one.
fn has_applied(reader: &kv::Reader, request: &kv::BackupRequest) -> bool {
    request.part == kv::BackupPart::Versions
        && request.upto.is_some_and(|upto| upto <= reader.point().revision)
        && !reader.is_suspended()
}

/// Returns the revision after which a page has all versions, if the request names one.
fn since(
    replica: &Replica,
    query: &PageQuery,
    timeline: impl FnOnce() -> v1::DeletionTimeline,
) -> Result<Option<Revision>, ApiError> {
    let age_ms = query.message.since_age_ms;
    if age_ms == 0 {
        return Ok(query.request.since);
    }
    let aged = replica.reader().revision_at_age(age_ms, replica.range_time_ms());
    let mut since = aged.map_err(engine_error)?.ok_or_else(|| {
        let text = "the keyspace does not retain its history by duration, so it does not know the \
                    times of revisions; specify a revision instead";
        ApiError::FailedPrecondition(text.into())
    })?;
    // The retained history can be shorter than its setting. The page must then reach further back,
    // or fail, unless no deletion of that age has been compacted.
    if since <= replica.reader().oldest_since(false) {
        let v1::DeletionTimeline { marks, wall_ms, .. } = timeline();
        let older =
            marks.iter().filter(|mark| mark.before_wall_ms <= wall_ms.saturating_sub(age_ms));
        since = since.min(Revision(older.map(|mark| mark.revision).max().unwrap_or(0)));
    }
    Ok(Some(query.request.upto.map_or(since, |upto| since.min(upto))))
}

/// Checks that a page that was read from `replica` may be returned.
fn check_source(replica: &Replica, query: &PageQuery, access: PageAccess) -> Result<(), ApiError> {
    if replica.failure().is_some() || replica.is_distrusted() {
        let range = replica.options().range.0;
        let text = format!("this node's replica of range {range} has failed or diverged");
        return Err(match query.salvaged_from() {
            Some(_) => ApiError::FailedPrecondition(text),
            None => ApiError::NotHere(text),
        });
    }
    if replica.reader().is_corrupt() && query.salvaged_from().is_none() {
        return Err(ApiError::Corrupt);
    }
    if replica.reader().is_suspended() && access == PageAccess::History {
        return Err(ApiError::Suspended);
    }
    Ok(())
}
