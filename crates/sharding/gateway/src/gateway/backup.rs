//! The backup and restore methods of [`Gateway`], the node's request router. Each passes its
//! request to the backup service, and records it in the audit log.
//!
//! A backup reads each *range* (shard) in pages. It addresses a range by its *span*, the interval
//! of key hashes (*positions*) that it owns. A restore *fills* a range with these requests:
//! * `Suspend`: the range rejects all clients.
//! * `Import`: it stores the data.
//! * `Advance`: it raises its revision above all that clients may have seen.
//! * `Resume`: it serves clients again.
//!
//! All methods audit in the same way. For example, to suspend range 7:
//! 1. `Steps::Action` describes the request: an administrative action (`Class::Admin`) with the
//!    name "suspend_range" and the target "range 7". `Steps::ScopedAction` also has an interval of
//!    keys.
//! 2. `auditor.prepare` combines that with the caller's identity.
//! 3. `with_audit` awaits the response and writes the record. Its last argument extracts the
//!    outcome (`RequestOutcome`) from a successful response.

use holdfast_access::Interval;
use holdfast_model::{KeyspaceId, RangeId};
use holdfast_wire::v1;

use super::Gateway;
use crate::audit::{Class, RequestOutcome, Steps};
use crate::auditing::{AuditContext, WithAudit};
use crate::types::{ApiFuture, CallContext, Fill};

impl Gateway {
    /// Returns a page of the versions, leases or users in one span of the hash ring, as
    /// `Backup.Read` does.
    pub fn backup_read<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::BackupReadRequest,
    ) -> ApiFuture<'a, v1::BackupReadResponse> {
        let keyspace = self.shared.topology.keyspace_with_id(KeyspaceId(request.keyspace_id));
        let audit = self.prepare_backup_audit(call, keyspace, || steps_of_read(&request));
        self.services.backup.read(call, request).with_audit(audit, page_outcome)
    }

    /// Returns all users, roles and authentication settings of an etcd keyspace, with the hashes of
    /// passwords, for a snapshot. The read is linearizable, and lists are sorted by name.
    ///
    /// The caller needs what etcd requires for a snapshot: the role `root` if the keyspace has
    /// authentication enabled, and otherwise the cluster's `admin` permission. It does not need the
    /// `backup` permission. If this node has no replica of the keyspace, the request also requires
    /// cluster version 5, and fails if the result exceeds 16 MiB.
    pub fn etcd_auth_set<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
    ) -> ApiFuture<'a, v1::EtcdAuth> {
        let steps = || Steps::Action(Class::Admin, "read_backup", "users".into());
        let audit = self.shared.auditor.prepare(call, keyspace, steps);
        self.services.backup.etcd_auth(call, keyspace).with_audit(audit, export_outcome)
    }

    /// Suspends, fills, advances or resumes a range, as the service `Backup` does.
    pub fn fill<'a>(
        &'a self,
        call: &'a CallContext,
        range: RangeId,
        fill: Fill,
    ) -> ApiFuture<'a, v1::FillResponse> {
        let method = match fill {
            Fill::Suspend => "suspend_range",
            Fill::Import(_) => "import_range",
            Fill::Advance { .. } => "advance_range",
            Fill::Resume => "resume_range",
        };
        let steps = || Steps::Action(Class::Admin, method, format!("range {}", range.0));
        let audit =
            self.prepare_backup_audit(call, self.shared.topology.keyspace_of_range(range), steps);
        self.services.backup.fill(call, range, fill).with_audit(audit, fill_outcome)
    }

    /// Prepares the record of a request whose keyspace this node may not know.
    fn prepare_backup_audit<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: Option<String>,
        describe: impl FnOnce() -> Steps,
    ) -> AuditContext<'a> {
        match keyspace {
            Some(keyspace) => self.shared.auditor.prepare(call, &keyspace, describe),
            // Audited as a request about the whole cluster.
            None => self.shared.auditor.prepare_for_change(call, describe),
        }
    }
}

/// Describes a read for the audit log. Every page is recorded as administrative, not only the first
/// one, which a caller could skip by making up a cursor.
fn steps_of_read(request: &v1::BackupReadRequest) -> Steps {
    let part = match request.part() {
        v1::BackupPart::Unspecified | v1::BackupPart::Versions => "versions",
        v1::BackupPart::Leases => "leases",
        v1::BackupPart::Auth | v1::BackupPart::EtcdAuth => "users",
    };
    let target = format!("{part} from position {:016x}", request.start);
    let Interval { start, end } = Interval::prefix(&request.prefix);
    match request.prefix.is_empty() {
        true => Steps::Action(Class::Admin, "read_backup", target),
        false => Steps::ScopedAction(Class::Admin, "read_backup", target, start, end),
    }
}

/// Returns the audited outcome of a page. `upto` is the revision up to which it was read.
/// `has_changed: true` logs the outcome as OK, also for a read.
fn page_outcome(read: &v1::BackupReadResponse) -> RequestOutcome<'_> {
    RequestOutcome::Done { revision: read.upto, has_changed: true }
}

fn export_outcome(_: &v1::EtcdAuth) -> RequestOutcome<'_> {
    RequestOutcome::Done { revision: 0, has_changed: true }
}

fn fill_outcome(response: &v1::FillResponse) -> RequestOutcome<'_> {
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    RequestOutcome::Done { revision, has_changed: true }
}
