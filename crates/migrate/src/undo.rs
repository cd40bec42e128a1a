//! The ways out: abandoning a migration, and resuming a keyspace after an export.

use crate::copy::State;
use crate::cursor::{Cursor, NOBODY, Origin, Stage};
use crate::cut_over::alarm;
use crate::destination::Destination;
use crate::{Error, Etcd, Result};

/// The result of [`abort`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Aborted {
    /// Whether a copy was discarded.
    pub has_discarded: bool,
    /// The number of alarms that were disarmed.
    pub alarms: usize,
}

/// Replaces an unfinished copy with an empty keyspace that has the same settings. If `etcd` is
/// given, also disarms the alarms that cut-overs have left there.
///
/// # Errors
/// [`Error::Invalid`] if the keyspace has replaced etcd, or is about to, or if a switch is in
/// progress and `etcd` is not given.
pub async fn abort(destination: &impl Destination, etcd: Option<&impl Etcd>) -> Result<Aborted> {
    let state = State::of(destination).await?;
    let mut alarms = Vec::new();
    if let Some(etcd) = etcd {
        let identity = etcd.identify().await?;
        // An etcd that a keyspace in service has replaced must not accept writes again.
        state.admit(destination, Origin::Etcd(identity.cluster_id)).await?;
        etcd.pin(&identity);
        alarms = alarm::of_cut_overs(etcd).await?;
    }
    let mut copy = match state {
        State::Copy(copy) => Some(copy),
        State::Missing | State::Other(..) => None,
    };
    if let Some(copy) = &mut copy {
        let stage = copy.cursor.stage;
        if stage == Stage::Switched || (stage == Stage::Switching && etcd.is_none()) {
            return Err(Error::Invalid(
                "a cut-over has reached its switch, so this copy may be the only one; complete it \
                 with `holdfast etcd cut-over`, or pass the URLs of an etcd that still runs"
                    .into(),
            ));
        }
        let discarded = |cursor: &Cursor| Cursor { owner: NOBODY, ..cursor.at(Stage::Discarded) };
        let is_allowed = |now: Stage| now == stage || now == Stage::Following;
        copy.update(|cursor| is_allowed(cursor.stage).then(|| discarded(cursor))).await?;
    }
    if let Some(etcd) = etcd {
        alarm::disarm(etcd, &alarms).await?;
    }
    if let Some(copy) = &copy {
        destination.delete(&copy.place).await?;
        destination.create(&copy.place.keyspace, false).await?;
    }
    Ok(Aborted { has_discarded: copy.is_some(), alarms: alarms.len() })
}

/// Makes a keyspace that an export has suspended serve clients again. Returns whether it was
/// suspended.
///
/// # Errors
/// [`Error::Invalid`] if the keyspace is missing, or belongs to a migration or a restore.
pub async fn resume(destination: &impl Destination) -> Result<bool> {
    let problem = match State::of(destination).await? {
        State::Missing => "does not exist",
        State::Copy(_) => "has an unfinished migration; complete it, or run `holdfast etcd abort`",
        State::Other(_, status) if !status.cursor.is_empty() => {
            "belongs to a restore; use `holdfast restore` or `holdfast keyspace replace`"
        }
        State::Other(place, status) => {
            destination.resume(&place).await?;
            return Ok(status.suspended || place.keyspace.suspended);
        }
    };
    Err(Error::Invalid(format!("keyspace {:?} {problem}", destination.name())))
}
