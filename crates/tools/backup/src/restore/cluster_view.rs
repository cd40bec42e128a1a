//! Finds out how far an interrupted restore has come, so that the same command can continue it. The
//! only evidence is the cluster's keyspace names, and the *cursor* (import position) that each
//! range (shard) stores.
//!
//! For example, a restore of `app`, which has the ID 5, takes these steps:
//! 1. It creates keyspace 8 under the temporary name `app.restore-…`. That name encodes a
//!    [`RestoreId`]: `command` is a hash of the options, and `base` is the highest keyspace ID so
//!    far, here 7.
//! 2. It imports the data while keyspace 8 is *suspended* (rejects clients). Each range is then
//!    *verified*: read back and compared with the backup's digest.
//! 3. The cluster *resumes* keyspace 8, so that it accepts clients, and swaps the two names. Each
//!    keyspace remembers its name from before its first swap, in `original_name`.
//! 4. The restore stores a *completion mark* as the cursor of keyspace 5.
//!
//! So the temporary name belongs to keyspace 8 before the swap ([`TemporaryKeyspace::Pending`]),
//! and to keyspace 5 afterwards ([`TemporaryKeyspace::SwappedOut`]). Keyspace 5 holds data that may
//! exist nowhere else, so it must never be mistaken for the one that is being filled.
//!
//! A `TargetRange` is one range of a keyspace, and `probe` reads its state without changing it.

use holdfast_client::Backups;
use holdfast_client::Error::{PermissionDenied, Unauthenticated};
use holdfast_wire::v1::{Keyspace, KeyspaceKind, MapResponse};

use super::cursor::{Cursor, RestoreId, Stage};
use super::target::{RangeClient, TargetRange, conflict, revision};
use crate::{Error, Result};

/// The cluster map, and a client for requests to its ranges.
pub(super) struct ClusterView<'a> {
    pub ranges: &'a dyn RangeClient,
    pub map: MapResponse,
}

/// The keyspace that has a temporary name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TemporaryKeyspace {
    Absent,
    /// The restore has created it, and it has this ID.
    Pending(u64),
    /// It is the keyspace that was in service before the swap.
    SwappedOut {
        /// Whether the restore has reported its success.
        is_complete: bool,
    },
}

impl ClusterView<'_> {
    pub fn keyspace(&self, name: &str) -> Option<&Keyspace> {
        self.map.keyspaces.iter().find(|keyspace| keyspace.name == name)
    }

    pub fn first_range(&self, keyspace: &Keyspace) -> Result<TargetRange> {
        let first = TargetRange::all(&self.map, keyspace.id).first().copied();
        first.ok_or_else(|| conflict(format!("keyspace {:?} has no ranges", keyspace.name)))
    }

    /// Returns [`RestoreId::base`] for a new restore by `command`. Every keyspace that is created
    /// from now on has a higher ID than that.
    pub fn next_base(&self, command: u32) -> u64 {
        let base = |keyspace: &Keyspace| {
            let earlier = RestoreId::of_name(&keyspace.name).filter(|id| id.command == command);
            // That restore has created a keyspace, which may have been dropped since.
            keyspace.id.max(earlier.map_or(0, |earlier| earlier.base.saturating_add(1)))
        };
        self.map.keyspaces.iter().map(base).max().unwrap_or(0)
    }

    /// Returns the latest restore by `command` that has not reported its success.
    pub async fn unfinished(&self, command: u32) -> Result<Option<RestoreId>> {
        let mut latest: Option<RestoreId> = None;
        for keyspace in &self.map.keyspaces {
            let restore = RestoreId::of_name(&keyspace.name);
            let Some(restore) = restore.filter(|restore| restore.command == command) else {
                continue;
            };
            let is_own = |holder: &&Keyspace| restored_by(holder) == Some(restore);
            let mut restored = self.map.keyspaces.iter().filter(is_own);
            let is_in_service = restored.any(|holder| holder.original_name == keyspace.name);
            let is_unfinished = match self.temporary(restore, &keyspace.name).await? {
                // A slow process may have created it again after another one had finished.
                TemporaryKeyspace::Pending(_) => !is_in_service,
                TemporaryKeyspace::Absent | TemporaryKeyspace::SwappedOut { is_complete: true } => {
                    false
                }
                // The operator may have swapped the two back, or dropped or replaced the new one.
                TemporaryKeyspace::SwappedOut { is_complete: false } => is_in_service,
            };
            if is_unfinished && latest.is_none_or(|latest| latest.base < restore.base) {
                latest = Some(restore);
            }
        }
        Ok(latest)
    }

    /// Classifies the keyspace that has the temporary name `name`.
    pub async fn temporary(&self, restore: RestoreId, name: &str) -> Result<TemporaryKeyspace> {
        let Some(keyspace) = self.keyspace(name) else { return Ok(TemporaryKeyspace::Absent) };
        // A keyspace that was in service can have ranges that were never written.
        for range in TargetRange::all(&self.map, keyspace.id) {
            let state = range.probe(self.ranges).await?;
            // Whether the range looks like one that this restore fills.
            let is_own = if state.cursor.is_empty() {
                // Just before the swap, the cluster resumes the ranges and clears their cursors.
                revision(&state) <= 1 || !state.suspended
            } else {
                range.cursor(&state, restore).is_ok()
            };
            if !is_own || keyspace.id <= restore.base {
                let is_complete = state.cursor == restore.completion_mark();
                return Ok(TemporaryKeyspace::SwappedOut { is_complete });
            }
            if !state.cursor.is_empty() {
                break;
            }
        }
        Ok(TemporaryKeyspace::Pending(keyspace.id))
    }

    /// Returns whether a restore has created the keyspace `name`, and has not verified all of it.
    pub async fn is_partial(&self, name: &str) -> Result<bool> {
        let (Some(keyspace), Some(restore)) = (self.keyspace(name), RestoreId::of_name(name))
        else {
            return Ok(false);
        };
        // Only its name shows whether it was ever swapped. Its ranges do not: a recovery from a
        // lost majority raises their revisions, or creates them again.
        if !keyspace.original_name.is_empty() {
            return Ok(false);
        }
        match self.is_verified(restore, keyspace.id).await {
            // An etcd keyspace whose own users reject this client counts as in use.
            Err(error) if has_own_users(keyspace, &error) => Ok(false),
            verified => Ok(!verified?),
        }
    }

    /// Returns whether a keyspace has no keys, leases or users.
    pub async fn is_empty(&self, keyspace: &Keyspace) -> Result<bool> {
        for range in TargetRange::all(&self.map, keyspace.id) {
            match range.is_empty(self.ranges).await {
                Ok(true) => {}
                Err(error) if !has_own_users(keyspace, &error) => return Err(error),
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Returns whether every range of a keyspace is verified, or was resumed after that.
    pub async fn is_verified(&self, restore: RestoreId, keyspace_id: u64) -> Result<bool> {
        let ranges = TargetRange::all(&self.map, keyspace_id);
        for range in &ranges {
            let state = range.probe(self.ranges).await?;
            let cursor = Cursor::decode(state.cursor).filter(|cursor| cursor.restore == restore);
            if state.suspended && cursor.is_none_or(|cursor| cursor.stage != Stage::Verified) {
                return Ok(false);
            }
        }
        Ok(!ranges.is_empty())
    }
}

/// Returns whether `name` is the temporary keyspace of a restore that has not filled and verified
/// it yet, so that it must not be put into service.
///
/// # Errors
/// A request to the cluster failed.
pub async fn is_partial(backups: &Backups, name: &str) -> Result<bool> {
    ClusterView { ranges: backups, map: backups.current_map().await? }.is_partial(name).await
}

/// Returns the restore that has put `keyspace` into service under the name that it has now.
pub(super) fn restored_by(keyspace: &Keyspace) -> Option<RestoreId> {
    RestoreId::of_name(&keyspace.original_name).filter(|restore| {
        !keyspace.suspended && restore.temporary_name(&keyspace.name) == keyspace.original_name
    })
}

/// Whether `error` shows that an etcd keyspace has its own users, whose rules reject this client.
fn has_own_users(keyspace: &Keyspace, error: &Error) -> bool {
    keyspace.kind() == KeyspaceKind::Etcd
        && matches!(error, Error::Cluster(PermissionDenied(_) | Unauthenticated(_)))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::future::BoxFuture;
    use holdfast_wire::v1::{
        BackupReadRequest, BackupReadResponse, FillResponse, Header, ImportRequest, Range,
    };

    use super::*;

    const RESTORE: RestoreId = RestoreId { command: 1, cut: 2, base: 3 };

    /// The revisions and cursors of the two suspended ranges under the temporary name.
    struct States([(u64, Bytes); 2]);

    impl RangeClient for States {
        fn import(&self, request: ImportRequest) -> BoxFuture<'_, Result<FillResponse>> {
            let (revision, cursor) = self.0[request.range_id as usize].clone();
            let header = Some(Header { revision, ..<_>::default() });
            Box::pin(async {
                Ok(FillResponse { header, suspended: true, cursor, ..<_>::default() })
            })
        }

        fn read(&self, _: BackupReadRequest) -> BoxFuture<'_, Result<BackupReadResponse>> {
            unreachable!()
        }
    }

    impl States {
        fn at(revisions: [u64; 2]) -> Self {
            Self(revisions.map(|revision| (revision, Bytes::new())))
        }

        /// Returns a cluster in which keyspace 9 is called `shop`, and `id` has the temporary name.
        fn fetch_view(&self, id: u64) -> ClusterView<'_> {
            let keyspaces = [(9, "shop".into()), (id, RESTORE.temporary_name("shop"))];
            let mut keyspaces = keyspaces.map(|(id, name)| Keyspace { id, name, ..<_>::default() });
            if id <= RESTORE.base {
                keyspaces[0].original_name = keyspaces[1].name.clone();
                keyspaces[1].original_name = "shop".into();
            }
            let range = |at| Range { id: at, keyspace_id: id, start: at << 63, ..<_>::default() };
            let (keyspaces, ranges) = (keyspaces.into(), [0, 1].map(range).into());
            ClusterView { ranges: self, map: MapResponse { keyspaces, ranges, ..<_>::default() } }
        }
    }

    #[tokio::test]
    async fn keyspace_is_partial_until_all_its_ranges_are_verified() {
        let name = RESTORE.temporary_name("shop");
        let at = |stage| (1, Cursor { stage, ..Cursor::empty(RESTORE) }.encode());
        for (states, is_partial) in [
            (States::at([1, 1]), true),
            (States([Stage::Verified, Stage::Keys].map(at)), true),
            (States([Stage::Verified; 2].map(at)), false),
            // A recovery has raised the revisions.
            (States::at([70, 70]), true),
        ] {
            assert_eq!(states.fetch_view(3).is_partial(&name).await, Ok(false));
            assert_eq!(states.fetch_view(4).is_partial(&name).await, Ok(is_partial));
            assert_eq!(states.fetch_view(4).is_partial("shop").await, Ok(false));
        }
    }

    #[tokio::test]
    async fn restore_that_was_undone_is_not_completed_by_a_later_one() {
        let states = States::at([70, 70]);
        assert_eq!(states.fetch_view(3).unfinished(RESTORE.command).await, Ok(Some(RESTORE)));
        assert_eq!(states.fetch_view(4).unfinished(RESTORE.command).await, Ok(None));
    }

    #[tokio::test]
    async fn keyspace_of_another_restore_does_not_complete_an_interrupted_one() {
        let states = States::at([70, 70]);
        let mut view = states.fetch_view(3);
        let other = RestoreId { cut: RESTORE.cut + 1, ..RESTORE };
        view.map.keyspaces[0].original_name = other.temporary_name("shop");
        assert_eq!(view.unfinished(RESTORE.command).await, Ok(None));
    }

    #[tokio::test]
    async fn keyspace_that_was_created_after_the_swap_does_not_continue_the_restore() {
        let states = States::at([1, 1]);
        let mut view = states.fetch_view(10);
        assert_eq!(view.unfinished(RESTORE.command).await, Ok(Some(RESTORE)));
        view.map.keyspaces[0].original_name = RESTORE.temporary_name("shop");
        assert_eq!(view.unfinished(RESTORE.command).await, Ok(None));
    }

    #[tokio::test]
    async fn replaced_keyspace_with_an_unused_first_range_is_not_taken_for_the_new_one() {
        let name = RESTORE.temporary_name("shop");
        for (revisions, expected) in [
            ([1, 1], TemporaryKeyspace::Pending(4)),
            ([1, 70], TemporaryKeyspace::SwappedOut { is_complete: false }),
        ] {
            let states = States::at(revisions);
            assert_eq!(states.fetch_view(4).temporary(RESTORE, &name).await, Ok(expected));
        }
    }
}
