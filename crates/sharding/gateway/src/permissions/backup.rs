//! Decides whether a caller may back up or restore a range (shard). The check runs at the replica.
//!
//! There can be two sets of users: those of the cluster, and those that an *etcd keyspace* (one
//! that serves etcd's API) has of its own. They apply as follows:
//!
//! | the cluster has users | the keyspace has users | allowed callers |
//! |---|---|---|
//! | yes | yes or no | the cluster's users with the `backup` permission, or `admin` to restore |
//! | no | yes | the keyspace's administrator, or a caller with a node's or root's certificate |
//! | no | no | anyone |
//!
//! Users that an unfinished restore has imported into the keyspace do not count, or they would lock
//! out the client that is running the restore.
//!
//! A backup reads a range in batches of records, called *pages*. A restore *fills* a range: it
//! *suspends* it (blocks its clients), *imports* the data, *advances* (raises) its revision, and
//! *resumes* it. The range stores the position of the last imported record as its *cursor*.

use holdfast_access::Interval;
use holdfast_kv as kv;
use holdfast_replica::Replica;

use super::Authorizer;
use crate::auth::{Access, Identity, Keys, Verb};
use crate::backup_messages::PageQuery;
use crate::disk::engine_error;
use crate::types::{ApiError, RequiredRole};

const OWN_USERS: &str = "this etcd keyspace has its own users; present a token of its root user or \
                         the certificate of root, or enable the users of the cluster and grant the \
                         backup permission";

/// The records that a caller may read with a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageAccess {
    /// All kinds of records, including history that is retained only for backups, and including
    /// those of a suspended range.
    Everything,
    /// The versions with the requested prefix that any client can still read.
    History,
}

impl Authorizer {
    /// Checks that `who` may read a page from `replica`.
    ///
    /// # Errors
    /// As [`Self::allow_command`].
    pub(crate) fn allow_page(
        &self,
        replica: &Replica,
        who: &Identity,
        query: &PageQuery,
    ) -> Result<PageAccess, ApiError> {
        // Whether the page has only versions of keys, and is not for a *salvage*, a backup that is
        // taken without a quorum.
        let is_history =
            query.request.part == kv::BackupPart::Versions && query.salvaged_from().is_none();
        match self.allow_whole(replica, who, Verb::Backup) {
            Ok(()) => Ok(PageAccess::Everything),
            // Without the backup permission, a caller may still read the history of its own keys.
            Err(error) if error.is_auth_failure() && is_history => {
                let keys = Interval::prefix(&query.request.prefix);
                self.allow_reading(replica, who, &keys).map_err(|_| error)?;
                Ok(PageAccess::History)
            }
            Err(error) => Err(error),
        }
    }

    /// Checks that `who` may suspend, fill, advance or resume the range of `replica`.
    ///
    /// # Errors
    /// As [`Self::allow_command`].
    pub(crate) fn allow_fill(
        &self,
        replica: &Replica,
        who: &Identity,
        command: &kv::Command,
    ) -> Result<(), ApiError> {
        // A client queries the cursor by sending an import without records (`is_blank`).
        let asks_for_cursor = |item: &kv::Item| match &item.operation {
            // `after` is the cursor that the request expects. Only an import in progress can
            // match a non-empty one, so this request cannot start a new import.
            Some(kv::Operation::Import(import)) => !import.after.is_empty() && import.is_blank(),
            _ => false,
        };
        // `cluster_rules` returns the cluster's users and roles, or `None` if they do not
        // restrict the caller. In that case, the caller may query the cursor.
        if self.cluster_rules(who)?.is_none() && command.items.iter().all(asks_for_cursor) {
            return Ok(());
        }
        self.allow_whole(replica, who, Verb::Admin)
    }

    /// Checks that `who` may do `verb` with the whole keyspace of `replica`.
    fn allow_whole(&self, replica: &Replica, who: &Identity, verb: Verb) -> Result<(), ApiError> {
        if who.is_system() {
            return Ok(());
        }
        // The clients of a tenant (an etcd keyspace with its own CA) cannot back up or restore.
        if who.tenant().is_some() {
            return Err(ApiError::PermissionDenied);
        }
        if let Some(rules) = self.cluster_rules(who)? {
            let keyspace = &self.keyspace_of(replica.options().range)?;
            return rules.check_permission(who, Access::In { keyspace, verb, keys: Keys::None });
        }
        let reader = replica.reader();
        let has_users = reader.auth().map_err(engine_error)?.is_enabled();
        if !has_users || reader.has_imported_users() || who.is_always_administrator() {
            return Ok(());
        }
        self.allow_role(replica, who, RequiredRole::Administrator).map_err(|error| {
            if error.is_auth_failure() {
                ApiError::Unauthenticated(OWN_USERS.into())
            } else {
                error
            }
        })
    }
}
