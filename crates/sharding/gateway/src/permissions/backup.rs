//! Authorizes backups and restores, at the replica that reads a page or is *filled* with data.
//!
//! If the cluster has users, their roles decide, even in an etcd keyspace that has its own users.
//! If it has none, anyone may back up and restore, except in such a keyspace, which then requires
//! its own administrator. Users that an unfinished import has added to the keyspace do not count,
//! or they would lock out the client that is running the import.
//!
//! Terms:
//! * A *page* is one batch of the records of a range (shard).
//! * A restore *suspends* a range, so that it rejects clients, *imports* the data, *advances*
//!   (raises) its revision and *resumes* it. The *cursor* is the stored progress of the import.
//! * A *salvage* is a backup taken without a quorum.
//! * `rules_of_cluster` returns the cluster's users and roles, or `None` if they do not restrict
//!   the caller.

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
        let is_history =
            query.request.part == kv::BackupPart::Versions && query.salvaged_from().is_none();
        match self.allow_whole(replica, who, Verb::Backup) {
            Ok(()) => Ok(PageAccess::Everything),
            // Without the backup permission, a caller may still read the history of its own keys.
            Err(error) if error.is_about_caller() && is_history => {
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
        // An empty import stores nothing, and only returns the cursor of the import in progress.
        let asks_for_cursor = |item: &kv::Item| match &item.operation {
            // `after` is the cursor that the range must have. If it is set, the request cannot
            // start an import either, since a range without one has no cursor.
            Some(kv::Operation::Import(import)) => !import.after.is_empty() && import.is_blank(),
            _ => false,
        };
        if self.rules_of_cluster(who)?.is_none() && command.items.iter().all(asks_for_cursor) {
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
        if let Some(rules) = self.rules_of_cluster(who)? {
            let keyspace = &self.keyspace_of(replica.options().range)?;
            return rules.judge(who, Access::In { keyspace, verb, keys: Keys::None });
        }
        let reader = replica.reader();
        let has_users = reader.auth().map_err(engine_error)?.is_enabled();
        if !has_users || reader.has_imported_users() || who.is_always_administrator() {
            return Ok(());
        }
        self.allow_role(replica, who, RequiredRole::Administrator).map_err(|error| {
            if error.is_about_caller() {
                ApiError::Unauthenticated(OWN_USERS.into())
            } else {
                error
            }
        })
    }
}
