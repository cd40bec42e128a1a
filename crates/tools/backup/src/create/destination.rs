//! Finds the *schedule* (the cluster's record of a series of backups) that belongs to a *store* (a
//! backup directory or bucket).
//!
//! The path alone cannot identify a store: one that was moved should continue its series, while an
//! empty mount point must not silently start a new one. So a store has two names:
//!
//! * Its *address* is derived from where it is now: the last component of its path, and a hash of
//!   its server, its path and the backup's *scope* (keyspaces and key prefix). The cluster records
//!   the address of each schedule's last backup.
//! * Its *ID* is derived from its first address, and never changes. It is the name of its schedule,
//!   unless the operator gives one.
//!
//! For example, the first backup to `/mnt/a` makes the address `a-1f3c09d2` its ID. If the store is
//! moved to `/mnt/b`, the next backup finds that ID in it, and continues the schedule. If `/mnt/a`
//! is merely not mounted, the backup finds the schedule by the address, and fails because the store
//! is empty.
//!
//! The ID is kept in the name of an empty object: `<cluster>/<hash of the scope>-<schedule>.store`.
//! That object is never read or overwritten, so neither its file owner nor a retention lock
//! matters, and two concurrent first backups agree on it.
//!
//! A [`Job`] holds the settings of the backup command. Its `source` is the cluster, and its
//! `archive` has the store.

use std::time::Duration;

use bytes::Bytes;
use holdfast_wire::v1::{BackupSchedule, UpdateScheduleRequest};
use xxhash_rust::xxh3::xxh3_64;

use super::condition::{self, status_text};
use super::{Event, Job, default_schedule};
use crate::format::Scope;
use crate::store::{Listing, Store, StoreError};
use crate::{Error, Result};

const ID_SUFFIX: &str = ".store";
/// Appended to the address of an explicitly named schedule, so that no other job adopts its name.
const NAMED: &str = "/named";
/// The number of other clusters in whose directories a restored cluster looks for the ID.
const CLUSTERS_MAX: usize = 16;

/// The cluster directory and the store address that a job writes to.
pub struct Destination {
    /// The ID of the cluster.
    pub cluster: String,
    /// The address of the store, as the cluster records it.
    pub address: String,
}

impl Job {
    /// Returns this job with the name of the store's schedule, unless it was given another name. A
    /// failure of the store is reported to the cluster, which then expects a backup after
    /// `interval`.
    pub(super) async fn locate(&self, interval: Option<Duration>) -> Result<(Self, Destination)> {
        let cluster = self.cluster().await?;
        let store = self.archive.store();
        let address = address(&**store, &self.scope);
        if self.schedule != default_schedule(&store.location(), &self.scope) {
            return Ok((self.clone(), Destination { cluster, address: address + NAMED }));
        }
        // Fetched before the store is listed, so that the listing includes their last backups.
        let schedules = self.source.list_schedules().await?.schedules;
        // A schedule's `condition` is its status record, with the address of its last backup.
        let known = schedules.iter().find(|one| condition::of(one).store == address);
        let known = known.map(|one| one.name.clone());
        let stored = match self.stored_name(&cluster, &address, &schedules).await {
            Ok(stored) => stored,
            Err(error) => {
                self.report_unreachable(known.unwrap_or(address), &schedules, interval, &error)
                    .await;
                return Err(error);
            }
        };
        // A store that was moved away from this address has taken the name with it.
        let is_taken = |name: &String| {
            schedules
                .iter()
                .any(|one| one.name == *name && was_last_written_to(one, &address) == Some(false))
        };
        let numbered = (2..=schedules.len() + 1).map(|number| format!("{address}-{number}"));
        let unused = std::iter::once(address.clone()).chain(numbered).find(|name| !is_taken(name));
        // Prefer the ID in the store, then the schedule last seen at this address, then a new name.
        let schedule = stored.or(known).or(unused).expect("there are more names than schedules");
        self.observer.event(Event::Named(schedule.clone()));
        Ok((Self { schedule, ..self.clone() }, Destination { cluster, address }))
    }

    /// Returns the name under which the backups in the store continue, if there is one.
    async fn stored_name(
        &self,
        cluster: &str,
        address: &str,
        schedules: &[BackupSchedule],
    ) -> Result<Option<String>> {
        let listing = self.archive.store().list(cluster).await?;
        // `None`: there is no such schedule. `Some(None)`: it has no successful backup yet.
        let last_of = |name: &String| {
            schedules.iter().find(|one| one.name == *name).map(|one| one.last.as_ref())
        };
        // Whether this store has the schedule's last backup; `None` if there is no such backup.
        let has_last = |name: &String| {
            last_of(name).flatten().map(|last| listing.directories.contains(&last.backup))
        };
        // The store IDs that this directory has for the job's scope.
        let ids = self.ids(&listing);
        let own = ids.iter().find(|id| *id == address);
        // A store that lacks the last backup of its ID is a copy, and gets its own schedule.
        let moved = || ids.iter().find(|id| has_last(id) != Some(false));
        // Version 0.2.0 stored no ID, and derived the name without the server.
        let older = || Some(&self.schedule).filter(|name| has_last(name) == Some(true));
        if let Some(name) = own.or_else(moved).or_else(older) {
            return Ok(Some(name.clone()));
        }
        // A restored cluster awaits the first backup of a schedule of the previous cluster.
        if schedules.iter().any(|one| one.last.is_none()) {
            for other in self.archive.clusters().await.unwrap_or_default().iter().take(CLUSTERS_MAX)
            {
                let ids = self.ids(&self.archive.store().list(other).await.unwrap_or_default());
                if let Some(id) = ids.into_iter().find(|id| last_of(id) == Some(None)) {
                    return Ok(Some(id));
                }
            }
        }
        Ok(None)
    }

    async fn report_unreachable(
        &self,
        name: String,
        schedules: &[BackupSchedule],
        interval: Option<Duration>,
        error: &Error,
    ) {
        let is_new = schedules.iter().all(|one| one.name != name && one.name != self.schedule);
        if let Some(interval) = interval.filter(|_| is_new) {
            // Registers the schedule, so that the cluster expects its backups.
            let _ =
                condition::set_interval(&*self.source, &name, interval.as_millis() as u64).await;
        }
        // Both reports are best effort: the store's error is what the caller returns.
        let failure = Some(status_text(&error.to_string()));
        let request = UpdateScheduleRequest { name, failure, ..Default::default() };
        let _ = self.source.update_schedule(request).await;
    }

    /// Lists the directory of the cluster. Fails with [`StoreError::Emptied`] if it is empty,
    /// although the last backup of `schedule` was written to this address.
    pub(super) async fn list(
        &self,
        destination: &Destination,
        schedule: &BackupSchedule,
    ) -> Result<Listing> {
        let listing = self.archive.store().list(&destination.cluster).await?;
        let is_here = was_last_written_to(schedule, &destination.address)
            .unwrap_or(!destination.address.ends_with(NAMED));
        match &schedule.last {
            Some(last) if is_here && listing == Listing::default() => {
                let object = self.archive.store().location();
                Err(StoreError::Emptied { object, last: last.backup.clone() }.into())
            }
            _ => Ok(listing),
        }
    }

    /// Stores the ID, unless `listing` has it. After a failure, the next backup tries again.
    pub(super) async fn store_id(&self, destination: &Destination, listing: &Listing) {
        if destination.address.ends_with(NAMED) || self.ids(listing).contains(&self.schedule) {
            return;
        }
        let name =
            format!("{}/{}{}{ID_SUFFIX}", destination.cluster, self.id_prefix(), self.schedule);
        if let Err(error) = self.archive.store().put(&name, Bytes::new()).await {
            self.warn(format!("the store will not be recognized at another address: {error}"));
        }
    }

    fn ids(&self, listing: &Listing) -> Vec<String> {
        let prefix = self.id_prefix();
        let ids = listing.objects.iter().filter_map(|one| one.name.strip_prefix(&prefix));
        let ids = ids.filter_map(|rest| rest.strip_suffix(ID_SUFFIX));
        ids.filter(|id| super::check_schedule_name(id).is_ok()).map(String::from).collect()
    }

    fn id_prefix(&self) -> String {
        let keyspaces = self.scope.keyspaces.join("\0");
        let hash = xxh3_64(&[keyspaces.as_bytes(), &[0], &self.scope.prefix].concat());
        format!("{:08x}-", hash as u32)
    }
}

/// Returns the address of a scope in a store, in the form of a schedule's name.
pub fn address(store: &dyn Store, scope: &Scope) -> String {
    let server = store.server().map(|server| server + "/").unwrap_or_default();
    default_schedule(&(server + &store.location()), scope)
}

/// Returns whether the last backup of `schedule` was written to `address`, if that is recorded.
pub fn was_last_written_to(schedule: &BackupSchedule, address: &str) -> Option<bool> {
    let store = condition::of(schedule).store;
    (!store.is_empty()).then(|| store.trim_end_matches(NAMED) == address.trim_end_matches(NAMED))
}
