//! `follow`: keeps a Holdfast keyspace, the *copy*, equal to a running etcd.
//!
//! The copy is filled from a snapshot, and then from a watch. It is *suspended*, so it rejects
//! clients, until a *cut-over* replaces etcd and *resumes* it. One process owns the copy at a time,
//! and others wait as standbys.
//!
//! Each process has an `OwnershipPoller`. A poll returns `Own` with the `Follower` that updates the
//! copy, `Wait` while another process owns it, or `Resumed` once it serves clients.

mod follower;
mod revisions;
mod session;
mod unversioned;

use std::time::Duration;

use holdfast_runtime::{Deadline, sleep};

use crate::copy::{Existing, KeyspaceState};
use crate::cursor::CopySource;
use crate::cut_over::alarm::AlarmPrefix;
use crate::destination::Destination;
use crate::retry::RETRY_LIMIT;
use crate::{Error, Etcd, Identity, Observer, Result, Step};

pub(crate) use follower::Follower;
use follower::LINGER;
pub(crate) use session::{Ownership, OwnershipPoller, STANDBY_PAUSE};

/// The time between two checks of etcd's revision and compaction.
const ROUND: Duration = Duration::from_secs(1);
/// The time between two copies of the leases.
const LEASES_PERIOD: Duration = Duration::from_secs(10);

/// The two sides of a migration from a running etcd.
pub struct Migration<'a, E, D> {
    /// The source.
    pub etcd: &'a E,
    /// The client of the Holdfast keyspace.
    pub destination: &'a D,
    /// The receiver of progress reports.
    pub observer: &'a dyn Observer,
    /// A random number other than 0, which identifies this process.
    pub runner: u64,
}

impl<E, D> Clone for Migration<'_, E, D> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<E, D> Copy for Migration<'_, E, D> {}

/// The state of both sides before `follow` starts.
#[derive(Clone, Debug)]
pub struct FollowPlan {
    /// The etcd cluster.
    pub identity: Identity,
    /// The revision of etcd.
    pub revision: u64,
    /// The keyspace's content: missing, empty, an unfinished copy, or data of its own.
    pub existing: Existing,
    /// Facts that the operator should know before confirming.
    pub warnings: Vec<String>,
    /// A cut-over blocks etcd's writes by raising an alarm there. This is the prefix of the alarm's
    /// ID, which identifies this keyspace.
    pub(crate) alarm_prefix: AlarmPrefix,
}

/// The result of [`follow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Followed {
    /// The revision of the keyspace.
    pub revision: u64,
    /// Whether a cut-over has put the keyspace into service.
    pub is_resumed: bool,
}

/// Checks both sides, and changes nothing.
///
/// # Errors
/// A side is unavailable, or the keyspace has other data.
pub async fn plan_follow<E: Etcd, D: Destination>(
    migration: Migration<'_, E, D>,
) -> Result<FollowPlan> {
    let Migration { etcd, destination, .. } = migration;
    let state = KeyspaceState::of(destination).await?;
    let identity = etcd.identify().await?;
    // From now on, responses of any other etcd cluster are rejected.
    etcd.pin(&identity);
    // Refuses a keyspace with data of its own, or with a copy of another source.
    let existing = state.check_usable(destination, CopySource::Etcd(identity.cluster_id)).await?;
    let cluster = destination.cluster().await?;
    let is_exposed = !cluster.has_users && etcd.auth_state().await?.may_be_enabled();
    let warning = "etcd has users, but the Holdfast cluster has none, so until the cut-over anyone \
                   who can connect to it can read the copy and etcd's password hashes; enable \
                   authentication for the cluster first";
    let mut warnings = Vec::from_iter(is_exposed.then(|| warning.to_owned()));
    match Box::pin(etcd.settings()).await {
        Ok(settings) => warnings.extend(settings.warnings(destination.name(), &state.settings())),
        // A proxy may reject the requests, which the migration itself does not need.
        Err(error) => warnings.push(format!("etcd's limits were not compared: {error}")),
    }
    let alarm_prefix = AlarmPrefix::of(&cluster, destination.name());
    Ok(FollowPlan { identity, revision: etcd.revision().await?, existing, warnings, alarm_prefix })
}

/// Follows etcd until the keyspace is resumed, and waits indefinitely for a side that is
/// unavailable. With `is_once`, it returns once it has caught up, and gives up on such a side.
///
/// # Errors
/// The keyspace stays suspended, and the same command continues.
pub async fn follow<E: Etcd, D: Destination>(
    migration: Migration<'_, E, D>,
    plan: &FollowPlan,
    is_once: bool,
) -> Result<Followed> {
    // `false`: this process is not a cut-over.
    let mut poller = OwnershipPoller::new(migration, plan.identity.cluster_id, false);
    let mut failing_until: Option<Deadline> = None;
    loop {
        // Each variant other than `Own` has the revision of the copy.
        let result = match poller.poll().await {
            Ok(Ownership::Resumed(revision)) => return Ok(Followed { revision, is_resumed: true }),
            Ok(Ownership::Wait(revision)) if is_once && revision >= plan.revision => {
                Ok(Some(revision))
            }
            Ok(Ownership::Wait(_)) => {
                migration.observer.step(Step::Standby);
                Ok(None)
            }
            Ok(Ownership::Own(mut follower)) if is_once => once(&mut follower).await.map(Some),
            Ok(Ownership::Own(mut follower)) => {
                let caught_up = || {
                    poller.caught_up();
                    failing_until = None;
                };
                maintain(&mut follower, migration.observer, caught_up).await.map(|()| None)
            }
            Err(error) => Err(error),
        };
        let recovered = match result {
            Ok(Some(revision)) => return Ok(Followed { revision, is_resumed: false }),
            Ok(None) => Ok(()),
            // Returns the error unless the next poll can recover from it.
            Err(error) => poller.recover(error).await,
        };
        match recovered {
            Ok(()) => failing_until = None,
            Err(error) if !error.is_transient() => return Err(error),
            Err(error) => match failing_until {
                Some(deadline) if is_once && deadline.has_passed() => return Err(error),
                Some(_) => {}
                None => {
                    migration.observer.warn(&format!("{error}; retrying"));
                    failing_until = Some(Deadline::after(RETRY_LIMIT));
                }
            },
        }
        sleep(STANDBY_PAUSE).await;
    }
}

async fn once<E: Etcd, D: Destination>(follower: &mut Follower<'_, E, D>) -> Result<u64> {
    follower.catch_up().await?;
    follower.copy_leases(false).await?;
    follower.compact().await?;
    Ok(follower.revision())
}

/// Follows until something fails, or until another process has changed the copy.
async fn maintain<E: Etcd, D: Destination>(
    follower: &mut Follower<'_, E, D>,
    observer: &dyn Observer,
    mut caught_up: impl FnMut(),
) -> Result<()> {
    let mut leases_due = Deadline::after(Duration::ZERO);
    // An idle follower stores nothing, so it would not notice a cut-over otherwise.
    while follower.copy.is_current().await? {
        // A cut-over ends with an etcd that is gone, so this request must not be retried for long.
        let target = follower.target(Duration::ZERO).await?;
        let (revision, round) = (follower.revision(), Deadline::after(ROUND));
        observer.step(Step::Follow { revision, behind: target - revision });
        follower.reach(target, Some(round)).await?;
        if follower.revision() >= target {
            caught_up();
            follower.compact().await?;
            if leases_due.has_passed() {
                follower.copy_leases(false).await?;
                leases_due = Deadline::after(LEASES_PERIOD);
            }
        }
        while !round.has_passed() {
            match follower.step(round.remaining()).await {
                Ok(_) => sleep(LINGER).await,
                Err(Error::Unavailable(_)) => follower.reconnect().await,
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}
