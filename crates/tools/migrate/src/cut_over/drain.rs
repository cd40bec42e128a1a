//! The last wait of a *cut-over* (the replacement of etcd by Holdfast): until etcd has exited, and
//! so can renew no more leases.
//!
//! The leases' TTLs start to run in Holdfast when the *copy* (the migrated keyspace) is *resumed*,
//! that is, starts to serve clients. If etcd renewed a lease after that, the lease would expire in
//! Holdfast while its client still relied on it, and a lock would have two holders.
//!
//! During the wait, the copy already accepts lease renewals, but only up to a deadline on its
//! replicated clock. The copy stores the migration's state in a *cursor*, whose field `position`
//! holds that deadline, or 0.

use std::time::Duration;

use futures_util::future::FusedFuture;
use holdfast_runtime::{Deadline, sleep};

use super::CutOverOptions;
use super::switch::{PAUSE_AFTER, ProbeResults};
use crate::copy::{KeyspaceCopy, probe};
use crate::cursor::Cursor;
use crate::{Destination, Error, Etcd, Migration, Result, Step};

/// The time that is allowed for a shutdown which cannot be observed. With the default election
/// timeout, etcd takes 7 s for each client port, and usually has two.
pub const SHUTDOWN_MAX: Duration = Duration::from_secs(15);
/// The time for which the copy confirms renewals, and the period at which that is extended. It must
/// stop if this process dies, because the operator may then go back to etcd.
const RENEWALS_MS: u64 = 5_000;
const EXTENSION_PERIOD: Duration = Duration::from_secs(1);

/// Waits until etcd has exited, and at least until `earliest`. etcd's addresses must already lead
/// to the copy, so clients that have moved to it can renew their leases meanwhile.
pub async fn drain<E: Etcd, D: Destination>(
    migration: Migration<'_, E, D>,
    copy: &mut KeyspaceCopy<'_, D>,
    options: CutOverOptions,
    earliest: Deadline,
    mut interrupt: impl FusedFuture<Output = ()> + Unpin,
) -> Result<()> {
    // With `assume_stopped`, a member of etcd that is unreachable counts as stopped.
    let CutOverOptions { switch_timeout, assume_stopped, .. } = options;
    // A member counts as running while a stream to it is open. The stream to a machine that was
    // powered off never closes, so `idle_max` limits the wait for it.
    let idle_max = if assume_stopped { SHUTDOWN_MAX } else { Duration::MAX };
    let deadline = Deadline::after(switch_timeout.max(2 * SHUTDOWN_MAX));
    let mut extension = Deadline::after(Duration::ZERO);
    loop {
        let running = migration.etcd.running(idle_max).await;
        if running.is_empty() && earliest.has_passed() {
            break;
        }
        if deadline.has_passed() {
            return Err(Error::Failed(format!(
                "etcd is still running at {}; if that is a proxy, stop it too",
                running.join(", ")
            )));
        }
        if extension.has_passed() {
            migration.observer.step(Step::Drain);
            let now = probe(copy.destination, &copy.keyspace_ref).await?.header.unwrap_or_default();
            copy.set(Cursor { position: now.clock_ms + RENEWALS_MS, ..copy.cursor.clone() })
                .await?;
            extension = Deadline::after(EXTENSION_PERIOD);
        }
        tokio::select! {
            () = &mut interrupt => return Err(Error::Interrupted),
            () = sleep(PAUSE_AFTER) => {}
        }
    }
    if copy.cursor.position == 0 {
        return Ok(());
    }
    // A supervisor may have restarted a member meanwhile.
    let probes = ProbeResults::collect(migration.etcd, &copy.cursor.members).await;
    // Fails if etcd is running again. `true`: an unreachable address counts as stopped.
    probes.check_still_stopped(copy.cursor.revision, true)?;
    // Stop confirming renewals, so that none is later than the time from which the TTLs run.
    copy.set(Cursor { position: 0, ..copy.cursor.clone() }).await
}
