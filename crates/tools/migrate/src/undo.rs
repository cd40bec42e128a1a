//! `abort` and `resume`: abandon a migration, and put a keyspace back into service after that or
//! after an export.
//!
//! The *copy* is the keyspace that a migration fills. It is *suspended*, so it rejects clients, and
//! its *cursor* records the stage of the migration. A *cut-over* blocks etcd's writes with an
//! alarm, and its *switch* then stops etcd. An *export* writes the keyspace to an etcd snapshot
//! file. The `Destination` is the keyspace in the Holdfast cluster, and its `KeyspaceState` is
//! `Missing`, a `Copy`, or `NoCursor` if it has no cursor. A keyspace is *unused* if it is
//! suspended and has never had data.
//!
//! The stages that matter here:
//! * `Following`: the copy is complete up to its revision.
//! * `Switching`: etcd rejects writes, and the switch may have started.
//! * `Switched`: no member of etcd responds, so the keyspace is to be resumed.
//! * `Verified`: a snapshot file is imported and verified, so the keyspace is to be resumed.
//! * `Discarded`: the copy is abandoned, and is to be replaced with an unused keyspace.

use std::time::Duration;

use holdfast_runtime::sleep;

use crate::copy::{ATTEMPT_MAX, KeyspaceCopy, KeyspaceState, store_first_cursor};
use crate::cursor::{CopySource, Cursor, NO_OWNER, Stage};
use crate::cut_over::alarm::{self, AlarmPrefix};
use crate::destination::{Destination, KeyspaceRef};
use crate::{Error, Etcd, Result};

/// The time for which a cut-over's request to resume the keyspace may still be applied.
const RESUME_IN_FLIGHT_MAX: Duration = ATTEMPT_MAX.saturating_mul(3);

/// The result of [`abort`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Aborted {
    /// Whether a copy was discarded.
    pub has_discarded: bool,
    /// Whether the keyspace is empty, and stays suspended until [`resume`].
    pub is_suspended: bool,
    /// The number of alarms that were disarmed.
    pub alarms: usize,
    /// The number of alarms that were kept, because they belong to another keyspace or cluster.
    pub foreign_alarms: usize,
}

/// Replaces an unfinished copy with an empty keyspace that has the same settings. If `etcd` is
/// given, also disarms the alarms that cut-overs to this keyspace have left there.
///
/// The keyspace stays suspended, because clients of etcd may have its addresses too. Only the
/// import of a file, which involves no running etcd, leaves it in service.
///
/// # Errors
/// [`Error::Invalid`] if the keyspace has replaced etcd, or is about to, or if a switch is in
/// progress and `etcd` is not given.
pub async fn abort(destination: &impl Destination, etcd: Option<&impl Etcd>) -> Result<Aborted> {
    let (mut alarms, mut foreign) = (Vec::new(), Vec::new());
    let state = if let Some(etcd) = etcd {
        let identity = etcd.identify().await?;
        // From now on, accepts responses only from this etcd cluster.
        etcd.pin(&identity);
        let alarm_prefix = AlarmPrefix::of(&destination.cluster().await?, destination.name());
        // The alarms are listed before and after the state is read. If no alarm was added, the
        // state shows every cut-over that relies on one of them, and that cut-over's alarm is
        // listed.
        let listed = alarm::of_cut_overs(etcd).await?;
        let state = KeyspaceState::of(destination).await?;
        // Refuses a keyspace with data of its own: if it has replaced etcd, then etcd must not
        // accept writes again.
        state.check_usable(destination, CopySource::Etcd(identity.cluster_id)).await?;
        if alarm::of_cut_overs(etcd).await?.iter().any(|id| !listed.contains(id)) {
            // Another process has started a cut-over meanwhile.
            return Err(Error::TakenOver);
        }
        (alarms, foreign) = listed.into_iter().partition(|id| alarm_prefix.owns(*id));
        state
    } else {
        KeyspaceState::of(destination).await?
    };
    let mut copy = match state {
        KeyspaceState::Copy(copy) => Some(copy),
        KeyspaceState::Missing | KeyspaceState::NoCursor(..) => None,
    };
    if let Some(copy) = &mut copy {
        discard(copy, etcd, &alarms).await?;
    }
    if let Some(etcd) = etcd {
        alarm::disarm(etcd, &alarms).await?;
    }
    if let Some(copy) = &copy {
        // Replaces the keyspace with an empty, suspended one.
        copy.recreate().await?;
    }
    // An earlier run may have stopped right after that replacement.
    let unused = KeyspaceState::of(destination).await?.unused(destination).await?;
    let has_discarded = copy.is_some();
    let is_import = copy.is_some_and(|copy| matches!(copy.cursor.origin, CopySource::File(_)));
    let is_suspended = unused.is_some() && !is_import;
    if let Some(keyspace_ref) = unused.filter(|_| is_import) {
        resume_unused(destination, keyspace_ref).await?;
    }
    Ok(Aborted { has_discarded, is_suspended, alarms: alarms.len(), foreign_alarms: foreign.len() })
}

async fn resume_unused(destination: &impl Destination, keyspace_ref: KeyspaceRef) -> Result<()> {
    // With a cursor in place, a migration that starts now cannot fill this keyspace.
    let cursor = Cursor::new(CopySource::File(0), NO_OWNER, false).at(Stage::Discarded);
    // `true` says that the keyspace was already suspended.
    store_first_cursor(destination, keyspace_ref, true, &cursor).await?.0.resume("abort").await
}

/// Moves the copy to [`Stage::Discarded`], unless it is about to be put into service.
async fn discard<D: Destination>(
    copy: &mut KeyspaceCopy<'_, D>,
    etcd: Option<&impl Etcd>,
    alarms: &[u64],
) -> Result<()> {
    let stage = copy.cursor.stage;
    // The owner is the process that runs the migration. With `NO_OWNER`, any may take over.
    let discarded = |cursor: &Cursor| Cursor { owner: NO_OWNER, ..cursor.at(Stage::Discarded) };
    let refusal = match (stage, etcd) {
        (Stage::Verified, _) => {
            "the import is verified, and may be resuming the keyspace; complete it by running the \
             same `holdfast etcd import` again"
        }
        (Stage::Switching | Stage::Switched, None) => {
            "a cut-over has reached its switch, so this copy may be the only one; complete it \
             with `holdfast etcd cut-over`, or pass the URLs of an etcd that still runs"
        }
        // etcd was stopped, and has come back with the alarm and without further writes.
        (Stage::Switched, Some(etcd))
            if alarms.contains(&copy.cursor.alarm)
                && etcd.revision().await? <= copy.cursor.revision =>
        {
            "a cut-over has switched, and etcd has not changed since; stop etcd and run `holdfast \
             etcd cut-over`, or, to stay with etcd, run `etcdctl alarm disarm` and then this \
             command again"
        }
        (Stage::Switched, Some(_)) => {
            // This stops further attempts to resume. One that succeeds still clears the cursor.
            copy.set(Cursor { owner: NO_OWNER, ..copy.cursor.clone() }).await?;
            sleep(RESUME_IN_FLIGHT_MAX).await;
            return copy.set(discarded(&copy.cursor)).await;
        }
        _ => {
            let is_allowed = |now: Stage| now == stage || now == Stage::Following;
            return copy.update(|now| is_allowed(now.stage).then(|| discarded(now))).await;
        }
    };
    Err(Error::Invalid(refusal.into()))
}

/// Makes a keyspace that an export or an abort has left suspended serve clients again. Returns
/// whether it was suspended.
///
/// # Errors
/// [`Error::Invalid`] if the keyspace is missing, or belongs to a migration or a restore.
pub async fn resume(destination: &impl Destination) -> Result<bool> {
    if let Some(keyspace_ref) = KeyspaceState::of(destination).await?.unused(destination).await? {
        return resume_unused(destination, keyspace_ref).await.map(|()| true);
    }
    // A migration may have started meanwhile, so the state is read again.
    let (keyspace_ref, status) =
        KeyspaceState::of(destination).await?.complete(destination).await?;
    destination.resume(&keyspace_ref).await?;
    Ok(status.suspended || keyspace_ref.keyspace.suspended)
}
