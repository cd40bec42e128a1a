//! Validates the requests that read a range (shard) for a backup, or *import* such data into one
//! for a restore. Converts their protobuf messages to and from the types of `kv`, the state
//! machine.
//!
//! A backup reads the keys of a *span*, an interval of key hashes, in *pages*. Each page returns a
//! *cursor*, at which the next one begins. For example, a key was written at revisions 10, 20 and
//! 30:
//! * A full backup at 25 sets `since` and `upto` to 25, and `with_base`, which adds each key's
//!   newest version at or before `since`. It gets the version of revision 20.
//! * The next incremental backup sets `since` to 25 and `upto` to 40, and gets that of revision 30.
//!
//! The first backup has left a *kept mark* at 25. The range therefore retains the history from
//! there on, even if it is compacted for clients. A *salvage* is an emergency backup, which reads
//! one node's replica without a quorum.

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::command::{
    AuthPermission, AuthSet, AuthSetRole, AuthSetUser, AuthVerb, Import, KeyVersion,
    SavedAuthRecord, SavedLease,
};
use holdfast_model::limits::{KEY_BYTES_MAX, REQUEST_BYTES_MAX};
use holdfast_model::{KeyspaceId, NodeId, Revision, Span};
use holdfast_wire::v1;
use prost::Message;

use crate::convert;
use crate::limits::at_most;
use crate::topology::Locator;
use crate::types::{ApiError, Header};
use crate::wire_form::{WireForm, structs};

/// The highest revision that can be imported, or to which a restore can raise a range. JSON clients
/// read higher numbers inexactly.
pub(crate) const REVISION_MAX: u64 = (1 << 53) - 1;
/// Longest cursor of a page: a key, a revision and the kind of records (`BackupPart`).
const CURSOR_BYTES_MAX: usize = KEY_BYTES_MAX + 16;

/// A request for a page that has been checked.
#[derive(Clone, Debug)]
pub(crate) struct PageQuery {
    /// The request as it is forwarded.
    pub message: v1::BackupReadRequest,
    /// The request in the form that a replica reads. `uses_kept_marks`, which allows reading
    /// compacted history that marks retain, is set later, for callers with full access.
    pub request: kv::BackupRequest,
}

impl PageQuery {
    pub(crate) fn of(message: v1::BackupReadRequest) -> Result<Self, ApiError> {
        let invalid = |text: String| Err(ApiError::Invalid(text));
        let v1::BackupReadRequest { start, end, since, upto, .. } = message;
        // The kind of records to read. `Auth` pages through an etcd keyspace's users and roles, and
        // `EtcdAuth` returns all of them at once.
        let part = match v1::BackupPart::try_from(message.part) {
            Ok(v1::BackupPart::Unspecified | v1::BackupPart::Versions) => kv::BackupPart::Versions,
            Ok(v1::BackupPart::Leases) => kv::BackupPart::Leases,
            Ok(v1::BackupPart::Auth) => kv::BackupPart::Auth,
            Ok(v1::BackupPart::EtcdAuth) => kv::BackupPart::AuthSet,
            Err(_) => return invalid(format!("part has the unknown value {}", message.part)),
        };
        let Some(span) = Span::new(start, end) else {
            return invalid(format!("end must be 0 or greater than start {start}, got {end}"));
        };
        if let (Some(since), Some(upto)) = (since, upto)
            && since > upto
        {
            return invalid(format!("since must not be greater than upto {upto}, got {since}"));
        }
        // `since_age_ms` selects the first revision by its age.
        if since.is_some() && message.since_age_ms != 0 {
            return invalid("cannot combine since with since_age_ms".into());
        }
        at_most("prefix size in bytes", KEY_BYTES_MAX, message.prefix.len())?;
        at_most("cursor size in bytes", CURSOR_BYTES_MAX, message.cursor.len())?;
        let bytes_max = match message.bytes_max as usize {
            0 => kv::BACKUP_PAGE_BYTES_MAX,
            bytes => bytes,
        };
        at_most("page size in bytes", kv::BACKUP_PAGE_BYTES_MAX, bytes_max)?;
        let request = kv::BackupRequest {
            part,
            span,
            prefix: message.prefix.clone(),
            since: since.map(Revision),
            upto: upto.map(Revision),
            with_base: message.with_base,
            cursor: message.cursor.clone(),
            bytes_max,
            uses_kept_marks: false,
        };
        Ok(Self { message, request })
    }

    /// Returns the address of the range to read: the start of the requested span of the hash ring.
    pub(crate) fn locator(&self) -> Locator<'static> {
        let keyspace = KeyspaceId(self.message.keyspace_id);
        Locator::PositionByKeyspaceId { keyspace, position: self.message.start }
    }

    /// Whether the request selects no versions, and so asks only for the *timeline*: the
    /// approximate times of past deletions.
    pub(crate) fn asks_for_timeline(&self) -> bool {
        let kv::BackupRequest { part, since, upto, with_base, .. } = self.request;
        let has_interval = since.or(upto).is_some() || self.message.since_age_ms != 0;
        part == kv::BackupPart::Versions && !has_interval && !with_base
    }

    /// For a salvage, the node whose replica is read.
    pub(crate) fn salvaged_from(&self) -> Option<NodeId> {
        (self.message.salvage_node_id != 0).then_some(NodeId(self.message.salvage_node_id))
    }
}

/// Converts a page that was read from the replica with `header`.
pub(crate) fn page(header: Header, page: kv::BackupPage) -> v1::BackupReadResponse {
    let header = Header { revision: page.point.revision, clock_ms: page.point.clock_ms, ..header };
    let mut versions: Vec<v1::KeyVersion> = page.versions.into_wire();
    // Backups store these messages, and their format has no ordinals (the order of the changes
    // within a revision).
    versions.iter_mut().for_each(|version| version.ordinal = 0);
    v1::BackupReadResponse {
        header: Some(convert::header(&header)),
        versions,
        leases: page.leases.into_wire(),
        auth: page.auth.into_wire(),
        next: page.next,
        since: page.since.0,
        upto: page.upto.0,
        end: page.span.end,
        etcd_auth: page.auth_set.into_wire(),
        timeline: None,
    }
}

/// Checks that a page fits into a message. Only a page with all users at once can be too large.
pub(crate) fn check_sendable(page: &v1::BackupReadResponse) -> Result<(), ApiError> {
    let bytes = page.etcd_auth.as_ref().map_or(0, Message::encoded_len);
    at_most("total size of users and roles in bytes", REQUEST_BYTES_MAX, bytes)
}

/// Converts an import. `token_key` returns the key that signs login tokens, and is called only if
/// the import has users.
pub(crate) fn import(
    request: v1::ImportRequest,
    token_key: impl FnOnce() -> Bytes,
) -> Result<Import, ApiError> {
    let highest = request.versions.iter().map(|version| version.revision);
    let highest = highest.chain([request.revision, request.compact_revision]).max();
    if let Some(given) = highest.filter(|highest| *highest >= REVISION_MAX) {
        return Err(ApiError::TooLarge { what: "revision".into(), limit: REVISION_MAX - 1, given });
    }
    let has_users = !request.auth.is_empty() || request.etcd_auth.is_some();
    Ok(Import {
        // The range ignores the import unless its stored cursor is `after`, and then stores
        // `cursor`.
        after: request.after,
        cursor: request.cursor,
        token_key: if has_users { token_key() } else { Bytes::new() },
        leases: WireForm::from_wire(request.leases)?,
        versions: WireForm::from_wire(request.versions)?,
        auth: WireForm::from_wire(request.auth)?,
        auth_set: WireForm::from_wire(request.etcd_auth)?,
        removed_leases: request.removed_lease_ids,
        revision: request.revision,
        compact_revision: request.compact_revision,
    })
}

structs! {
    KeyVersion = v1::KeyVersion {
        key, value, revision, create_revision, version, lease_id, expires_at_ms, ordinal,
    }
    SavedLease = v1::SavedLease { id, ttl_ms, owner }
    SavedAuthRecord = v1::SavedAuthRecord { name, content }
    AuthSet = v1::EtcdAuth { enabled as is_enabled, revision, users, roles }
    AuthSetUser = v1::EtcdUser { name, password_hash, no_password, roles }
    AuthSetRole = v1::EtcdRole { name, permissions }
}

impl WireForm<v1::EtcdPermission> for AuthPermission {
    fn into_wire(self) -> v1::EtcdPermission {
        let (read, write) = (self.verb() != AuthVerb::Write, self.verb() != AuthVerb::Read);
        v1::EtcdPermission { read, write, key: self.key, range_end: self.range_end }
    }

    fn from_wire(permission: v1::EtcdPermission) -> Result<Self, ApiError> {
        let v1::EtcdPermission { key, range_end, read, write } = permission;
        let verb = match (read, write) {
            (true, true) => AuthVerb::ReadWrite,
            (true, false) => AuthVerb::Read,
            (false, true) => AuthVerb::Write,
            (false, false) => {
                let text = "a permission to import must allow reading, writing or both";
                return Err(ApiError::Invalid(text.into()));
            }
        };
        Ok(Self { verb: verb.into(), key, range_end })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contradictory_or_oversized_page_request_is_rejected() {
        let plain = v1::BackupReadRequest::default;
        let long = || Bytes::from(vec![1; CURSOR_BYTES_MAX + 1]);
        assert_eq!(PageQuery::of(plain()).unwrap().request.bytes_max, kv::BACKUP_PAGE_BYTES_MAX);
        for (request, problem) in [
            (v1::BackupReadRequest { part: 9, ..plain() }, "unknown value 9"),
            (v1::BackupReadRequest { start: 5, end: 5, ..plain() }, "greater than start 5"),
            (v1::BackupReadRequest { since: Some(3), upto: Some(2), ..plain() }, "upto 2, got 3"),
            (v1::BackupReadRequest { since: Some(0), since_age_ms: 1, ..plain() }, "combine"),
            (v1::BackupReadRequest { prefix: long(), ..plain() }, "prefix size"),
            (v1::BackupReadRequest { cursor: long(), ..plain() }, "cursor size"),
            (v1::BackupReadRequest { bytes_max: (4 << 20) + 1, ..plain() }, "page size"),
        ] {
            let error = PageQuery::of(request).unwrap_err().to_string();
            assert!(error.contains(problem), "{error}");
        }
    }
}
