//! Keeps a copy of a prefix current, and finds the moments at which the copy is a whole state.
//!
//! The copy starts as a *snapshot scan*, which reads all ranges (shards) at one moment. One watch
//! then delivers the changes. Ranges send their events independently, so the copy may hold half of
//! a transaction. A read therefore *confirms* it: if the prefix has the *digest* of the copy (a
//! hash of its keys and revisions), the copy is the current state. If that keeps failing, another
//! snapshot scan replaces the copy. An idle copy is confirmed periodically too, because a watch
//! stays open while one of its ranges is unavailable.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use holdfast_runtime::Deadline;
use tokio::sync::mpsc;

use super::{FollowStatus, State};
use crate::client::Client;
use crate::digest::{DIGEST_KEYS_MAX, Digest};
use crate::error::Error;
use crate::operation::Compare;
use crate::types::Entry;
use crate::watch::{Event, EventKind, Watch};

/// Minimum time between two states.
const STATE_PAUSE: Duration = Duration::from_millis(100);
/// Time for the missing events to arrive after a failed confirmation.
const EVENTS_WAIT: Duration = Duration::from_millis(50);
/// Time without a change after which the copy is confirmed again.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of confirmations for one state.
const CONFIRMATIONS_MAX: u32 = 3;
/// Maximum number of scans for one state, if history is compacted while they read.
const SCANS_MAX: u32 = 5;
/// Maximum number of messages that are applied after a wait, in case they never stop arriving.
const LATE_MESSAGES_MAX: u32 = 1_024;

/// The producer of the states of one prefix.
#[derive(Debug)]
pub(super) struct Follower {
    client: Client,
    prefix: Bytes,
    status: FollowStatus,
    /// The next state is not read before this time.
    pause: Deadline,
    /// Cleared once the cluster has refused a confirmation.
    can_confirm: bool,
}

/// A copy of the prefix, and the watch that keeps it current.
#[derive(Debug)]
struct Mirror {
    entries: BTreeMap<Bytes, Entry>,
    digest: Digest,
    watch: Watch,
    /// Whether events were applied since the last confirmation or scan.
    has_changed: bool,
    /// The time of its next confirmation, unless it changes.
    idle_check: Deadline,
    status: FollowStatus,
}

impl Follower {
    pub(super) fn new(client: Client, prefix: Bytes, status: FollowStatus) -> Self {
        Self { client, prefix, status, pause: Deadline::after(Duration::ZERO), can_confirm: true }
    }

    /// Sends one state for each request. In between, it only applies events.
    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<()>, to: mpsc::Sender<State>) {
        let mut mirror: Result<Option<Mirror>, Error> = Ok(None);
        loop {
            let request = match &mut mirror {
                Ok(Some(current)) => tokio::select! {
                    biased;
                    request = requests.recv() => request,
                    received = self.receive_or_check(current) => {
                        mirror = received.and(mirror);
                        continue;
                    }
                },
                _ => requests.recv().await,
            };
            let Some(()) = request else { return };
            let next = self.next_state(mirror).await;
            let state = next.as_ref().map(Mirror::to_vec).map_err(Error::clone);
            match &state {
                Ok(_) => self.status.record_state(),
                Err(error) => self.status.record_loss(error),
            }
            (mirror, self.pause) = (Ok(next.ok()), Deadline::after(STATE_PAUSE));
            if to.send(state).await.is_err() {
                return;
            }
        }
    }

    /// Returns a copy that is a whole state, after a change of the `previous` one if it exists.
    async fn next_state(
        &mut self,
        previous: Result<Option<Mirror>, Error>,
    ) -> Result<Mirror, Error> {
        let confirmed = match previous {
            Ok(Some(mirror)) => self.confirm_change(mirror).await,
            none => none,
        };
        match confirmed {
            Ok(Some(mirror)) => Ok(mirror),
            Ok(None) | Err(Error::Compacted { .. }) => self.scan().await,
            Err(error) => Err(error),
        }
    }

    /// Waits for a change, and returns the copy if it could be confirmed.
    async fn confirm_change(&mut self, mut mirror: Mirror) -> Result<Option<Mirror>, Error> {
        while !mirror.has_changed {
            self.receive_or_check(&mut mirror).await?;
        }
        let mut until = self.pause;
        for _ in 0..CONFIRMATIONS_MAX {
            mirror.receive_until(until).await?;
            if !std::mem::take(&mut mirror.has_changed) {
                break;
            }
            match self.confirm(&mut mirror).await? {
                Some(true) => return Ok(Some(mirror)),
                Some(false) => until = Deadline::after(EVENTS_WAIT),
                None => break,
            }
        }
        Ok(None)
    }

    /// Waits for a message of the watch, or checks a copy that has been idle. Cancel safe.
    async fn receive_or_check(&mut self, mirror: &mut Mirror) -> Result<(), Error> {
        if mirror.has_changed {
            return mirror.receive().await;
        }
        if let Ok(received) = mirror.idle_check.limit(mirror.receive()).await {
            return received;
        }
        match self.confirm(mirror).await {
            Ok(Some(false)) => {
                mirror.has_changed = true;
                self.status.record_change();
            }
            Ok(_) => self.status.record_watch(mirror.watch.interruption()),
            Err(error) => self.status.record_watch(Some(&error)),
        }
        Ok(())
    }

    /// Returns whether the copy is the current state; `None` if the cluster cannot tell.
    async fn confirm(&mut self, mirror: &mut Mirror) -> Result<Option<bool>, Error> {
        let mut result = Ok(None);
        if self.can_confirm && mirror.digest.0.count <= DIGEST_KEYS_MAX {
            // A node serves identical requests with one read, so all followers send this shape.
            let compare = Compare::prefix_digest(self.prefix.clone(), mirror.digest);
            result = self.client.txn().when(compare).await.map(|response| Some(response.succeeded));
        }
        mirror.idle_check = Deadline::after(IDLE_CHECK_INTERVAL);
        match result {
            Err(error) if is_refusal(&error) => {
                tracing::debug!(%error, "following a prefix with scans only");
                self.can_confirm = false;
                Ok(None)
            }
            result => result,
        }
    }

    async fn scan(&mut self) -> Result<Mirror, Error> {
        let mut scans = 1;
        let (entries, changes) = loop {
            self.pause.wait().await;
            match self.client.scan(self.prefix.clone()).snapshot().collect_and_watch().await {
                Err(Error::Compacted { .. }) if scans < SCANS_MAX => scans += 1,
                scanned => break scanned?,
            }
            self.pause = Deadline::after(STATE_PAUSE);
        };
        Ok(Mirror {
            digest: Digest::of(&entries),
            entries: entries.into_iter().map(|entry| (entry.key.clone(), entry)).collect(),
            watch: changes.unopened(),
            has_changed: false,
            idle_check: Deadline::after(IDLE_CHECK_INTERVAL),
            status: self.status.clone(),
        })
    }
}

impl Mirror {
    fn to_vec(&self) -> Vec<Entry> {
        self.entries.values().cloned().collect()
    }

    /// Applies the events that arrive until `deadline`, and those that have arrived by then.
    async fn receive_until(&mut self, deadline: Deadline) -> Result<(), Error> {
        let mut late = 0;
        while late < LATE_MESSAGES_MAX
            && let Ok(received) = deadline.limit(self.receive()).await
        {
            received?;
            late += u32::from(deadline.has_passed());
        }
        Ok(())
    }

    /// Waits until the watch has a message, breaks or resumes, and applies its events. Cancel safe.
    async fn receive(&mut self) -> Result<(), Error> {
        let batch = self.watch.advance().await.inspect_err(|end| self.status.record_loss(end))?;
        self.status.record_watch(self.watch.interruption());
        if let Some(batch) = batch {
            self.has_changed = true;
            self.status.record_change();
            batch.events.into_iter().for_each(|event| self.apply(event));
        }
        Ok(())
    }

    fn apply(&mut self, Event { kind, entry, .. }: Event) {
        let old = self.entries.remove(&entry.key);
        self.digest.0 = self.digest.0 - Digest::of(&old).0;
        if kind == EventKind::Put {
            self.digest.0 = self.digest.0 + Digest::of([&entry]).0;
            // The bytes are slices of a whole message, which a long-lived entry must not retain.
            let [key, value] = [&entry.key, &entry.value].map(|it| Bytes::copy_from_slice(it));
            self.entries.insert(key.clone(), Entry { key, value, ..entry });
        }
    }
}

/// Returns whether `error` means that the cluster does not offer confirmations for this prefix.
fn is_refusal(error: &Error) -> bool {
    matches!(
        error,
        Error::Invalid(_)
            | Error::Unimplemented(_)
            | Error::FailedPrecondition(_)
            | Error::TooLarge { .. }
            | Error::PermissionDenied(_)
    )
}
