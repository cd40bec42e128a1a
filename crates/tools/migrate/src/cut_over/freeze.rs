//! The first half of a *cut-over*, the replacement of etcd: makes the *copy* (the Holdfast
//! keyspace) exactly equal to etcd.
//!
//! While etcd still serves, the copy catches up and is compared with it, in rounds, until little
//! work remains. Then this process raises an etcd *alarm*, which blocks etcd's writes, and the rest
//! is copied and compared. The *switch*, which stops etcd, follows in the caller.
//!
//! A [`Follower`] imports etcd's changes into the copy. Only one process at a time *owns* the copy
//! and may do so.
//!
//! `Follower::follow_during` runs other work while it keeps importing. `Stage::Switching` records
//! that the copy equals etcd, so that the switch may start. The `CutOverPlan` is what the operator
//! has confirmed. Its `identity` has etcd's cluster ID and addresses, and its `route` the ports at
//! which clients will reach the copy.

use std::time::Duration;

use holdfast_runtime::{sleep, timeout};

use super::CutOverPlan;
use super::alarm::{self, Alarm};
use crate::compare::Comparator;
use crate::copy::KeyspaceCopy;
use crate::cursor::{Cursor, Stage};
use crate::destination::{self, Destination};
use crate::follow::{Follower, Ownership, OwnershipPoller, STANDBY_PAUSE};
use crate::limits::{Usage, Violations};
use crate::retry::{RETRY_LIMIT, Stopwatch, with_retries};
use crate::{Error, Etcd, Migration, Result, Step};

/// The time that catching up may take in the last round before the alarm.
const LAG_MAX: Duration = Duration::from_secs(1);
/// The number of rounds in which the remaining work must become small.
const ROUNDS_MAX: usize = 30;
/// From this round on, only catching up must stay below `LAG_MAX`. Before that, the whole round
/// must, including the comparison.
const ROUNDS_OF_SHRINKING: usize = 3;
/// The number of comparisons that a compaction of etcd may interrupt.
const COMPARISONS_MAX: usize = 5;
/// Maximum time for which etcd rejects writes before the switch.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Brings the copy to [`Stage::Switching`]. The caller must roll back after an error, and after
/// canceling this function.
pub async fn freeze<'a, E: Etcd, D: Destination>(
    migration: Migration<'a, E, D>,
    plan: &CutOverPlan,
    alarm: &Alarm,
) -> Result<KeyspaceCopy<'a, D>> {
    let identity = &plan.identity;
    let (mut follower, compared) = Box::pin(prepare(migration, plan)).await?;
    // Members may have been added since the plan was made.
    let mut members =
        with_retries(RETRY_LIMIT, async || migration.etcd.identify().await).await?.urls;
    members.extend(identity.urls.iter().cloned());
    members.sort();
    members.dedup();
    super::check_size(&members, &identity.peers)?;
    migration.observer.step(Step::Freeze);
    let timed_out = |_| Error::Failed(format!("the last step took over {} s", PAUSE_MAX.as_secs()));
    let finishing =
        Box::pin(finish(&mut follower, compared, alarm, members, identity.peers.clone()));
    timeout(PAUSE_MAX, finishing).await.map_err(timed_out)??;
    Ok(follower.copy)
}

/// Returns a follower that is close behind etcd, and the revision up to which it was compared.
async fn prepare<'a, E: Etcd, D: Destination>(
    migration: Migration<'a, E, D>,
    plan: &CutOverPlan,
) -> Result<(Box<Follower<'a, E, D>>, u64)> {
    // The alarms of earlier cut-overs. They are listed before this process takes the copy over, so
    // no cut-over can still rely on them afterwards.
    let mut stale = alarm::of_cut_overs(migration.etcd).await?;
    // Refuses the alarms of a cut-over to another keyspace.
    plan.alarm_prefix.check(&stale)?;
    let mut poller = OwnershipPoller::new(migration, plan.identity.cluster_id, true);
    loop {
        let error = match poller.poll().await {
            Ok(Ownership::Own(mut follower)) => {
                if !stale.is_empty() {
                    alarm::disarm(migration.etcd, &std::mem::take(&mut stale)).await?;
                    // Under an alarm, etcd 3.4 and 3.5 let any client change the users.
                    follower.check_users().await?;
                }
                match Box::pin(converge(&mut follower, migration, plan)).await {
                    Ok(compared) => return Ok((follower, compared)),
                    Err(error) => error,
                }
            }
            Ok(Ownership::Wait(_)) => {
                migration.observer.step(Step::Standby);
                sleep(STANDBY_PAUSE).await;
                continue;
            }
            // The copy already serves clients.
            Ok(Ownership::Resumed(_)) => Error::Failed("another cut-over has completed".into()),
            Err(error) => error,
        };
        poller.recover(error).await?;
    }
}

/// Compares all keys, and then catches up in rounds. Returns the last compared revision.
async fn converge<E: Etcd, D: Destination>(
    follower: &mut Follower<'_, E, D>,
    migration: Migration<'_, E, D>,
    plan: &CutOverPlan,
) -> Result<u64> {
    let comparator = comparator(follower);
    migration.observer.step(Step::Verify);
    let (mut compared, usage) = compare_all(follower, &comparator).await?;
    let mut violations = Violations::default();
    violations.quota(usage, &comparator.keyspace_ref.keyspace);
    violations.into_result("raise them with `holdfast keyspace alter`")?;
    // `true` reads the TTLs of all leases again, even of those that were copied before.
    follower.copy_leases(true).await?;
    follower.copy_users().await?;
    if let Some(route) = &plan.route {
        // Check again that etcd's clients will be able to connect to Holdfast.
        // The plan may be old, and only a snapshot shows whether etcd 3.4 enforces its users.
        let has_auth =
            destination::auth(comparator.destination, &comparator.keyspace_ref).await?.enabled;
        let warnings = follower.follow_during(route.check(comparator.etcd, has_auth)).await?;
        let added = warnings.iter().filter(|text| !plan.warnings.contains(text));
        added.for_each(|text| migration.observer.warn(text));
    }
    if follower.has_leases() {
        // Starts to observe the members, which may renew leases until they have exited.
        comparator.etcd.monitor(&plan.identity.urls).await;
    }
    for round in 1..=ROUNDS_MAX {
        let started = Stopwatch::start();
        follower.catch_up().await?;
        let lag = started.elapsed();
        compared = compare_changes(follower, &comparator, compared).await?;
        follower.copy_leases(false).await?;
        if lag < LAG_MAX && (started.elapsed() < LAG_MAX || round >= ROUNDS_OF_SHRINKING) {
            return Ok(compared);
        }
    }
    Err(Error::Failed("the copy stays more than a second behind; reduce etcd's write load".into()))
}

async fn compare_all<E: Etcd, D: Destination>(
    follower: &mut Follower<'_, E, D>,
    comparator: &Comparator<'_, E, D>,
) -> Result<(u64, Usage)> {
    for _ in 0..COMPARISONS_MAX {
        follower.catch_up().await?;
        // Compacts the history of the copy as far as etcd has compacted its own.
        follower.compact().await?;
        let revision = follower.revision();
        match follower.follow_during(comparator.compare_all(revision)).await {
            Err(Error::Compacted) => {}
            result => return result.map(|usage| (revision, usage)),
        }
    }
    Err(compacts_too_soon())
}

/// Compares the changes after `since`, and returns the revision up to which it has.
async fn compare_changes<E: Etcd, D: Destination>(
    follower: &mut Follower<'_, E, D>,
    comparator: &Comparator<'_, E, D>,
    since: u64,
) -> Result<u64> {
    for _ in 0..COMPARISONS_MAX {
        let revision = follower.revision();
        match follower.follow_during(comparator.compare_changes(since, revision)).await {
            Err(Error::Compacted) => follower.catch_up().await?,
            result => return result.map(|()| revision),
        }
    }
    Err(compacts_too_soon())
}

/// Raises the alarm and copies the rest. etcd rejects writes while this runs.
async fn finish<E: Etcd, D: Destination>(
    follower: &mut Follower<'_, E, D>,
    compared: u64,
    alarm: &Alarm,
    members: Vec<String>,
    peers: Vec<String>,
) -> Result<()> {
    let comparator = comparator(follower);
    let etcd = comparator.etcd;
    alarm.raise(etcd).await?;
    follower.catch_up().await?;
    let revision = follower.revision();
    let unversioned = async {
        let listed = follower.copy_leases(false).await?;
        follower.check_leases(&listed)?;
        if follower.has_leases() {
            etcd.monitor(&members).await;
        }
        follower.check_users().await
    };
    futures_util::try_join!(comparator.compare_changes(compared, revision), unversioned)?;
    follower.compact().await?;
    let alarms = with_retries(RETRY_LIMIT, async || etcd.alarms().await).await?;
    alarm.alarm_prefix().check(&alarms)?;
    if !alarms.contains(&alarm.id) || follower.target(RETRY_LIMIT).await? != revision {
        return Err(Error::Failed("something else has disarmed the alarm".into()));
    }
    let switching = follower.copy.cursor.at(Stage::Switching);
    follower.copy.set(Cursor { alarm: alarm.id, members, peers, ..switching }).await
}

fn comparator<'a, E, D>(follower: &Follower<'a, E, D>) -> Comparator<'a, E, D> {
    let KeyspaceCopy { destination, keyspace_ref, .. } = &follower.copy;
    Comparator { etcd: follower.etcd, destination, keyspace_ref: keyspace_ref.clone() }
}

fn compacts_too_soon() -> Error {
    Error::Failed(
        "etcd compacts each revision before it can be compared; let it keep its history for longer"
            .into(),
    )
}
