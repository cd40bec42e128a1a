//! Copies etcd's leases and users into the *copy*, the Holdfast keyspace that follows it. They
//! change without a revision or a watch event, so they are polled.
//!
//! A [`Follower`] imports etcd's changes into the copy. It stores a lease that a key needs with the
//! placeholder `UNKNOWN_TTL_MS` until the real TTL has been read.
//!
//! The *cut-over* is the last step of the migration, in which an etcd alarm blocks writes. The copy
//! is stored in one *range* (shard). `AuthState` is what etcd's API reveals about its users: that
//! there are none (`Empty`), a revision that counts their changes (`Versioned`), or neither
//! (`Unversioned`).

use std::collections::BTreeSet;

use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_client::Error as ClusterError;
use holdfast_wire::v1::{EtcdAuth, ImportRequest, SavedLease};

use super::Follower;
use crate::copy::BATCH_RECORDS_MAX;
use crate::destination::{self, Destination, KeyspaceRef};
use crate::etcd::REQUESTS_AT_ONCE;
use crate::limits::Violations;
use crate::load::{UNKNOWN_TTL_MS, is_same_auth, lease, store_leases};
use crate::retry::{RETRY_LIMIT, with_retries};
use crate::{AuthState, Error, Etcd, Result};

/// The number of leases that an error lists.
const LISTED_MAX: usize = 20;

impl<E: Etcd, D: Destination> Follower<'_, E, D> {
    /// Copies the differences between the leases, and returns the IDs that etcd has listed. With
    /// `is_thorough`, it reads every TTL, because an ID can be granted again with another one.
    pub async fn copy_leases(&mut self, is_thorough: bool) -> Result<BTreeSet<u64>> {
        let etcd = self.etcd;
        let known: Vec<u64> = self.leases.keys().copied().collect();
        let listed =
            BTreeSet::from_iter(with_retries(RETRY_LIMIT, async || etcd.leases().await).await?);
        // The leases that have gained a key since their TTL was read.
        let touched = std::mem::take(&mut self.touched);
        let is_wanted = |id: &&u64| {
            let is_unknown = self.leases.get(id).is_none_or(|ttl_ms| *ttl_ms == UNKNOWN_TTL_MS);
            is_thorough || is_unknown || touched.contains(id)
        };
        let wanted: Vec<u64> = listed.iter().filter(is_wanted).copied().collect();
        let mut changed = self.follow_during(read_leases(etcd, &wanted)).await?;
        changed.retain(|lease| self.leases.get(&lease.id) != Some(&lease.ttl_ms));
        store_leases(&mut self.copy, &changed).await?;
        self.leases.extend(changed.iter().map(|lease| (lease.id, lease.ttl_ms)));
        let revoked: Vec<u64> = known.into_iter().filter(|id| !listed.contains(id)).collect();
        if !revoked.is_empty() {
            // Their keys were deleted before the list was made.
            self.catch_up().await?;
            self.remove_leases(&revoked).await?;
        }
        Ok(listed)
    }

    /// Requires that the copy has exactly the `listed` leases, each with its real TTL.
    pub fn check_leases(&self, listed: &BTreeSet<u64>) -> Result<()> {
        let orphaned = self.leases.keys().filter(|id| !listed.contains(id)).take(LISTED_MAX);
        let orphaned: Vec<String> = orphaned.map(|id| format!("{id:x}")).collect();
        if !orphaned.is_empty() {
            return Err(Error::Invalid(format!(
                "etcd has keys whose leases no longer exist ({}); delete these keys, or write \
                 them again without the lease",
                orphaned.join(", ")
            )));
        }
        match listed.iter().find(|id| self.leases.get(id).is_none_or(|ms| *ms == UNKNOWN_TTL_MS)) {
            Some(id) => Err(Error::Failed(format!("etcd lists lease {id:x} without a TTL"))),
            None => Ok(()),
        }
    }

    /// Removes those leases that have no keys. The range refuses a request if any of them has.
    async fn remove_leases(&mut self, ids: &[u64]) -> Result<()> {
        let mut groups: Vec<&[u64]> = ids.chunks(BATCH_RECORDS_MAX).collect();
        while let Some(group) = groups.pop() {
            let request = ImportRequest { removed_lease_ids: group.to_vec(), ..<_>::default() };
            match self.copy.add(request).await {
                Ok(()) => {
                    for id in group {
                        self.leases.remove(id);
                    }
                }
                Err(Error::Cluster(
                    ClusterError::Invalid(_) | ClusterError::FailedPrecondition(_),
                )) => {
                    if group.len() > 1 {
                        groups.extend(group.chunks(group.len().div_ceil(2)));
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub fn has_leases(&self) -> bool {
        !self.leases.is_empty()
    }

    /// Requires that the users and roles have not changed while a migration's alarm blocked etcd's
    /// writes. Under an alarm, etcd 3.4 and 3.5 accept such changes from any client, so they must
    /// not be copied unnoticed.
    pub async fn check_users(&self) -> Result<()> {
        match changed_users(self.etcd, self.copy.destination, &self.copy.keyspace_ref).await? {
            None => Ok(()),
            Some(_) => Err(Error::Invalid(
                "etcd's users or roles have changed during the cut-over, and etcd 3.4 and 3.5 \
                 accept that from any client under the alarm; review them before you run the \
                 command again, which copies them"
                    .into(),
            )),
        }
    }

    /// Copies the users and roles if they differ.
    pub async fn copy_users(&mut self) -> Result<()> {
        let (destination, keyspace_ref) = (self.copy.destination, self.copy.keyspace_ref.clone());
        match self.follow_during(changed_users(self.etcd, destination, &keyspace_ref)).await? {
            None => Ok(()),
            etcd_auth => self.copy.add(ImportRequest { etcd_auth, ..<_>::default() }).await,
        }
    }
}

async fn read_leases(etcd: &impl Etcd, ids: &[u64]) -> Result<Vec<SavedLease>> {
    let reads = stream::iter(ids).map(async |id| {
        let ttl_ms = with_retries(RETRY_LIMIT, async || etcd.lease_ttl_ms(*id).await).await?;
        Ok::<_, Error>(ttl_ms.map(|ttl_ms| lease(*id, ttl_ms)))
    });
    let leases: Vec<_> = reads.buffer_unordered(REQUESTS_AT_ONCE).try_collect().await?;
    Ok(leases.into_iter().flatten().collect())
}

/// Returns etcd's users if they differ from those of the copy. Only a snapshot has the hashes.
async fn changed_users(
    etcd: &impl Etcd,
    destination: &impl Destination,
    keyspace_ref: &KeyspaceRef,
) -> Result<Option<EtcdAuth>> {
    let stored = destination::auth(destination, keyspace_ref).await?;
    let current = match with_retries(RETRY_LIMIT, async || etcd.auth_state().await).await? {
        AuthState::Empty => EtcdAuth { revision: stored.revision, ..EtcdAuth::default() },
        AuthState::Versioned { is_enabled, revision }
            if (is_enabled, revision) == (stored.enabled, stored.revision) =>
        {
            return Ok(None);
        }
        // The status has changed, or is not available as in etcd 3.4.
        AuthState::Versioned { .. } | AuthState::Unversioned => {
            with_retries(RETRY_LIMIT, async || etcd.snapshot().await).await?.auth()?
        }
    };
    let mut violations = Violations::default();
    violations.auth(&current);
    violations.into_result("change these users or roles in etcd")?;
    let is_same = is_same_auth(&stored, &current) && stored.revision >= current.revision;
    Ok((!is_same).then_some(current))
}
