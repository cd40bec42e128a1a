//! The `CORRUPT` alarm with which a *cut-over*, the replacement of etcd by Holdfast, blocks writes
//! to etcd.
//!
//! etcd accepts an alarm for any member ID, and rejects writes until all alarms are disarmed. Each
//! cut-over uses an ID of its own with a common prefix. So it never disarms the alarm of a member
//! that is really corrupt, and it recognizes those that an interrupted cut-over has left. The ID
//! also identifies the keyspace, because only the migration state that is stored in the keyspace
//! shows whether an alarm is still needed.

use std::cell::Cell;
use std::time::Duration;

use holdfast_runtime::sleep;
use xxhash_rust::xxh3::xxh3_64;

use crate::retry::{RETRY_LIMIT, Stopwatch, with_retries};
use crate::{ClusterInfo, Error, Etcd, Result};

/// The upper 32 bits of the member IDs: "HOLD" in ASCII.
const PREFIX: u64 = 0x484f_4c44;
/// The time for which a request whose outcome is unknown may still be applied: etcd's request
/// timeout with the default election timeout.
const IN_FLIGHT_MAX: Duration = Duration::from_secs(7);
const RECHECK_PAUSE: Duration = Duration::from_millis(250);

/// The upper 48 bits of the alarms of one keyspace: the prefix, and a hash of the cluster ID and
/// the name. The lower 16 bits distinguish its cut-overs.
#[derive(Clone, Copy, Debug)]
pub struct AlarmPrefix(u64);

impl AlarmPrefix {
    pub fn of(cluster: &ClusterInfo, keyspace: &str) -> Self {
        let hash = xxh3_64(&[&cluster.id[..], keyspace.as_bytes()].concat());
        Self((PREFIX << 16) | (hash >> 48))
    }

    pub fn owns(self, member_id: u64) -> bool {
        member_id >> 16 == self.0
    }

    /// Refuses an etcd that has found itself corrupt, or that another migration has blocked.
    pub fn check(self, alarms: &[u64]) -> Result<()> {
        let Some(id) = alarms.iter().find(|id| !self.owns(**id)) else { return Ok(()) };
        Err(Error::Invalid(if is_of_cut_over(*id) {
            format!(
                "etcd has the alarm {id:x} of a cut-over to another keyspace or cluster; check \
                 --keyspace and the endpoints, or abort that migration first"
            )
        } else {
            format!(
                "etcd has a CORRUPT alarm for member {id:x}, so its data may be damaged; resolve \
                 that first"
            )
        }))
    }
}

/// The alarm of one cut-over. It records its state, so that it survives a canceled request.
pub struct Alarm {
    pub id: u64,
    /// The time since the first attempt to raise it.
    raised: Cell<Option<Stopwatch>>,
    /// The number of attempts to raise it that etcd has not confirmed.
    unconfirmed: Cell<usize>,
}

impl Alarm {
    /// Returns the alarm of the process with the random ID `runner`.
    pub fn of_runner(alarm_prefix: AlarmPrefix, runner: u64) -> Self {
        let id = (alarm_prefix.0 << 16) | (runner & u64::from(u16::MAX));
        Self { id, raised: Cell::new(None), unconfirmed: Cell::new(0) }
    }

    /// Takes over the alarm of an interrupted cut-over.
    pub fn adopt(id: u64) -> Self {
        Self { id, raised: Cell::new(Some(Stopwatch::start())), unconfirmed: Cell::new(0) }
    }

    pub fn alarm_prefix(&self) -> AlarmPrefix {
        AlarmPrefix(self.id >> 16)
    }

    /// Returns whether the alarm may have been raised.
    pub fn is_raised(&self) -> bool {
        self.raised.get().is_some()
    }

    /// Returns the time since this process has raised or adopted the alarm.
    pub fn age(&self) -> Duration {
        self.raised.get().map_or(Duration::ZERO, Stopwatch::elapsed)
    }

    pub async fn raise(&self, etcd: &impl Etcd) -> Result<()> {
        self.raised.set(Some(Stopwatch::start()));
        with_retries(RETRY_LIMIT, async || {
            self.unconfirmed.update(|count| count + 1);
            etcd.set_alarm(self.id, true).await?;
            self.unconfirmed.update(|count| count - 1);
            Ok(())
        })
        .await
    }

    /// Disarms the alarm if it may have been raised, and keeps it disarmed for as long as an
    /// unconfirmed request can still raise it. Returns whether there was such a request.
    pub async fn disarm(&self, etcd: &impl Etcd) -> Result<bool> {
        if !self.is_raised() {
            return Ok(false);
        }
        let (started, is_in_doubt) = (Stopwatch::start(), self.unconfirmed.get() > 0);
        disarm(etcd, &[self.id]).await?;
        while is_in_doubt && started.elapsed() < IN_FLIGHT_MAX {
            sleep(RECHECK_PAUSE).await;
            disarm(etcd, &[self.id]).await?;
        }
        Ok(is_in_doubt)
    }
}

pub fn is_of_cut_over(member_id: u64) -> bool {
    member_id >> 32 == PREFIX
}

/// Returns the alarms that cut-overs have raised.
pub async fn of_cut_overs(etcd: &impl Etcd) -> Result<Vec<u64>> {
    let all = with_retries(RETRY_LIMIT, async || etcd.alarms().await).await?;
    Ok(all.into_iter().filter(|id| is_of_cut_over(*id)).collect())
}

pub async fn disarm(etcd: &impl Etcd, ids: &[u64]) -> Result<()> {
    for id in ids {
        assert!(is_of_cut_over(*id), "the alarm of a member is never disarmed");
        with_retries(RETRY_LIMIT, async || etcd.set_alarm(*id, false).await).await?;
    }
    Ok(())
}
