//! The commands that *fill* a range (shard) with data. They are used by a restore from a backup, a
//! *migration* (a copy from etcd), and a *recovery* of a range that has lost its majority.
//!
//! 1. `Suspend` makes the range reject clients.
//! 2. `Import` adds data. Its *cursor* records how far the import has got.
//! 3. `Advance` raises the revision to a *floor*, above every revision that clients may have seen.
//! 4. `Resume` admits clients again.
//!
//! `Suspend` changes only the state of the range. For backups to omit a half-filled keyspace, it
//! must also be *marked* as suspended in the cluster map (the list of nodes, keyspaces and ranges).
//! This file sets and clears that mark for keyspaces that serve the etcd API.
//!
//! For example, a migration suspends the empty keyspace `etcd`, which gets the mark. A backup
//! during the import omits the half-copied keyspace. If etcd was at revision 900, `Advance` raises
//! the range above 900. The mark is then cleared, and the range resumes.

use std::time::Duration;

use holdfast_env::defect;
use holdfast_kv as kv;
use holdfast_kv::command::{Advance, Resume, Suspend};
use holdfast_model::{KeyspaceKind, RangeId, millis, revision_floor};
use holdfast_wire::v1;

use super::{BackupService, system_range};
use crate::auth::{Access, Keys, Verb};
use crate::backup_messages::{self, REVISION_MAX};
use crate::convert;
use crate::topology::{Locator, unknown_range};
use crate::types::{ApiError, ApiResponse, CallContext, Fill, RangeRequest};

/// The start of the cursor of a migration from etcd.
const MIGRATION_CURSOR: &[u8] = b"etcd";

impl BackupService {
    /// Serves [`crate::api::Gateway::fill`].
    pub(crate) async fn fill(
        &self,
        call: &CallContext,
        range: RangeId,
        fill: Fill,
    ) -> Result<v1::FillResponse, ApiError> {
        self.topology.local.check_serving()?;
        self.allow_fill(call, range).await?;
        self.topology.require_backups("suspending or filling a range")?;
        // The cluster map is updated first, so that a keyspace never serves clients while backups
        // leave it out.
        if matches!(fill, Fill::Resume) {
            self.mark_keyspace(call, range, false).await?;
        }
        let is_suspension = matches!(fill, Fill::Suspend);
        // `order` is a fencing number against delayed commands; 0 means that it is not checked.
        let operation: kv::Operation = match fill {
            Fill::Suspend => Suspend { order: 0 }.into(),
            Fill::Import(request) => {
                if !request.versions.is_empty() {
                    self.check_disk_space(range)?;
                }
                backup_messages::import(request, || self.authorizer.generate_token_key())?.into()
            }
            Fill::Advance { above } => self.advance(call, range, above).await?.into(),
            Fill::Resume => Resume { order: 0 }.into(),
        };
        let locator = Locator::Id(range);
        let (mut header, outcome) =
            self.router.execute_operation(call, locator, None, operation).await?;
        let kv::Outcome::Filled {
            suspended,
            cursor,
            revision,
            clock_ms,
            is_empty,
            compacted,
            parts,
        } = outcome
        else {
            return Err(ApiError::unexpected("fill", &outcome));
        };
        // `parts` counts prepared transactions across ranges, which may still add keys.
        let is_empty = is_empty && parts == 0;
        // If a resume has failed halfway, the keyspace that a migration fills is no longer marked
        // in the cluster map, and must be marked again.
        let is_copy = is_suspension && cursor.starts_with(MIGRATION_CURSOR);
        if suspended && (is_empty || is_copy) {
            self.mark_keyspace(call, range, true).await?;
        }
        (header.revision, header.clock_ms) = (revision, clock_ms);
        let wall_ms = millis(self.clock.wall());
        Ok(v1::FillResponse {
            header: Some(convert::header(&header)),
            suspended,
            cursor,
            wall_ms,
            empty: is_empty,
            compact_revision: compacted.0,
        })
    }

    /// Rejects an import into a suspended keyspace if a node is short of disk space, which the
    /// keyspaces in service need. A recovery fills ranges of a keyspace that is in service, and may
    /// use as much space as its writes could.
    fn check_disk_space(&self, range: RangeId) -> Result<(), ApiError> {
        let map = self.topology.map.peek();
        let is_copy = map.keyspace_of_range(range).is_some_and(|keyspace| keyspace.suspended);
        let replicas = map.ranges.get(&range).filter(|_| is_copy).map(|range| &range.replicas);
        let nodes = replicas.into_iter().flatten().map(|replica| replica.node);
        let full: Vec<_> =
            nodes.filter(|node| self.topology.local.refuses_imports(*node)).collect();
        if full.is_empty() { Ok(()) } else { Err(ApiError::NoSpaceForImport(full)) }
    }

    /// Returns the command that advances `range` past `above`.
    async fn advance(
        &self,
        call: &CallContext,
        range: RangeId,
        mut above: u64,
    ) -> Result<Advance, ApiError> {
        let kind = self.topology.map.peek().keyspace_of_range(range).map(|known| known.kind);
        let kind = kind.ok_or_else(|| unknown_range(range))?;
        // An etcd keyspace's floor must also exceed its current revision, which the caller may not
        // know. An empty `Advance` returns it.
        if kind == KeyspaceKind::Etcd {
            let unchanged = kv::Operation::from(Advance::default());
            match self.router.execute_operation(call, Locator::Id(range), None, unchanged).await?.1
            {
                kv::Outcome::Filled { revision, .. } => {
                    above = above.max(revision.0.min(REVISION_MAX - 1))
                }
                other => return Err(ApiError::unexpected("fill", &other)),
            }
        }
        Ok(Advance { floor: self.floor(kind, above)?, ..Advance::default() })
    }

    /// Sets whether the keyspace of `range` is marked as suspended, if it is an etcd keyspace. Only
    /// those always have one range, and are filled under their final name.
    ///
    /// Without the mark, backups of the cluster would include the partial copy of a migration. A
    /// keyspace with data of its own must not get it, because an administrator of the cluster could
    /// then drop it without the permission of its own users.
    async fn mark_keyspace(
        &self,
        call: &CallContext,
        range: RangeId,
        is_suspended: bool,
    ) -> Result<(), ApiError> {
        let known = self.topology.map.peek().keyspace_of_range(range).cloned();
        match known.filter(|known| known.kind == KeyspaceKind::Etcd) {
            Some(known) => self.cluster.mark_suspended(call, known.id, is_suspended).await,
            None => Ok(()),
        }
    }

    /// Checks that `range` exists, and that the rules of the cluster let the caller administer it.
    async fn allow_fill(&self, call: &CallContext, range: RangeId) -> Result<(), ApiError> {
        self.authorizer.authorize(&call.identity, Access::Observe)?;
        if range == RangeId(0) {
            return Err(system_range());
        }
        if self.topology.keyspace_of_range(range).is_none() {
            self.cluster
                .catch_up(call)
                .await
                .map_err(|error| range_lookup_failed(range, &error))?;
        }
        let Some(keyspace) = self.topology.keyspace_of_range(range) else {
            self.authorizer.require_cluster_admin(call)?;
            return Err(unknown_range(range));
        };
        let access = Access::In { keyspace: &keyspace, verb: Verb::Admin, keys: Keys::None };
        self.authorizer.authorize(&call.identity, access)
    }

    /// Serves [`crate::api::Kv::command_range`].
    pub(crate) async fn command_range(
        &self,
        call: &CallContext,
        RangeRequest { range, operation }: RangeRequest,
    ) -> Result<ApiResponse<kv::Outcome>, ApiError> {
        self.topology.local.check_serving()?;
        if !call.identity.is_system() {
            return Err(ApiError::PermissionDenied);
        }
        let locator = Locator::Id(range);
        if self.topology.resolve(locator).is_err() {
            self.cluster
                .catch_up(call)
                .await
                .map_err(|error| range_lookup_failed(range, &error))?;
        }
        let (header, value) = self.router.execute_operation(call, locator, None, operation).await?;
        Ok(ApiResponse { header, value })
    }

    /// Serves [`crate::api::Kv::floor`].
    pub(crate) fn floor(&self, kind: KeyspaceKind, above: u64) -> Result<u64, ApiError> {
        floor(kind, self.topology.local.agreed_wall(), above)
    }
}

/// Returns the floor of revisions at the `wall` time on which the nodes agree.
fn floor(kind: KeyspaceKind, wall: Option<Duration>, above: u64) -> Result<u64, ApiError> {
    if above >= REVISION_MAX {
        let what = "highest used revision".to_owned();
        return Err(ApiError::TooLarge { what, limit: REVISION_MAX - 1, given: above });
    }
    let wall = wall.ok_or_else(|| {
        ApiError::NotReady(
            "revisions can be advanced only while most nodes agree on the wall time; synchronize \
             their clocks, and check that they are connected"
                .into(),
        )
    })?;
    // Seeded bug, enabled only by tests: the floor ignores the wall time.
    if defect!(FLOOR_FROM_BACKUP) {
        return Ok(above + 1);
    }
    match u64::try_from(wall.as_micros()) {
        Ok(wall_us) if wall_us <= REVISION_MAX => Ok(revision_floor(kind, wall, above)),
        _ => Err(ApiError::FailedPrecondition(format!(
            "the wall time of {} s since 1970 would make revisions exceed 2^53; correct the clocks",
            wall.as_secs()
        ))),
    }
}

fn range_lookup_failed(range: RangeId, error: &ApiError) -> ApiError {
    ApiError::NotReady(format!("cannot determine whether range {} exists: {error}", range.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floor_is_above_wall_time_and_known_revisions_but_below_2_to_the_53() {
        let floor = |wall, above| floor(KeyspaceKind::Native, wall, above);
        let at = |wall_us| Some(Duration::from_micros(wall_us));
        assert_eq!(floor(at(1_800), 7), Ok(1_800));
        assert_eq!(floor(at(1_800), 1_800), Ok(1_801));
        assert_eq!(floor(at(1_800), REVISION_MAX - 1), Ok(REVISION_MAX));
        for above in [REVISION_MAX, u64::MAX] {
            assert!(matches!(floor(at(1_800), above), Err(ApiError::TooLarge { .. })));
        }
        assert!(matches!(floor(at(1 << 53), 7), Err(ApiError::FailedPrecondition(_))));
        assert!(matches!(floor(None, 7), Err(ApiError::NotReady(_))));
    }
}
