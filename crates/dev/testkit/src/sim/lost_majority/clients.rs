//! The clients of a simulated disaster, in which a range permanently loses a majority of its voters
//! and an operator recovers it. They write, lock and watch throughout, without being restarted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::{Client, Error, Operation, ReadLevel, ReadPoint};
use holdfast_model::{RangeId, Revision};
use holdfast_runtime::sleep;
use parking_lot::Mutex;

use super::evidence::{Evidence, RECOVERED_FROM};
use super::{PATIENCE, POLL_INTERVAL};
use crate::sim::cluster::{Cluster, Violation};
use crate::sim::load::KEYSPACE;

/// The start of every key that is written. Six digits follow it.
pub(super) const PREFIX: &str = "written-";
/// The length of such a key.
pub(super) const KEY_BYTES: usize = PREFIX.len() + 6;
/// Writers. With several, one has a write in flight at most times.
const WRITERS: usize = 3;
/// Deadline of a request.
const REQUEST_MAX: Duration = Duration::from_secs(2);
/// Pause between two requests, while the results matter most.
const PAUSE: Duration = Duration::from_millis(60);

/// The responses that the clients have received.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// The acknowledged writes, each of a new key, in the order of their responses. The range
    /// that has responded may be the child of a split that the recovery undoes.
    pub(super) writes: Vec<(String, RangeId, Revision)>,
    /// The keys of transactions across ranges, each with its revision, or `None` if the
    /// transaction has failed. Those of unknown outcome are left out.
    pub(super) shares: Vec<(String, Option<Revision>)>,
    /// The fencing tokens of one lock, in the order in which it was held.
    pub(super) tokens: Vec<u64>,
    /// The last write of each range before the recovery, which may be lost.
    points: BTreeMap<RangeId, (String, ReadPoint)>,
    /// The keys that a watch has delivered.
    watched: Vec<String>,
    /// The number of keys that were drawn.
    keys: u64,
    is_slow: bool,
    is_over: bool,
}

/// The running clients.
pub(super) struct Clients(Arc<Mutex<History>>);

impl Clients {
    pub(super) fn start(cluster: &mut Cluster, has_transactions: bool) -> Self {
        let history = Arc::<Mutex<History>>::default();
        for writer in 0..WRITERS {
            let history = history.clone();
            cluster.run_client(&format!("writer-{writer}"), REQUEST_MAX, |c| write(c, history));
        }
        let (locker, watcher) = (history.clone(), history.clone());
        cluster.run_client("locker", REQUEST_MAX, |client| lock(client, locker));
        cluster.run_client("watcher", REQUEST_MAX, |client| watch(client, watcher));
        for writer in (0..WRITERS).filter(|_| has_transactions) {
            let history = history.clone();
            // The first one waits through the whole recovery.
            let deadline = if writer == 0 { PATIENCE } else { REQUEST_MAX };
            cluster.run_client(&format!("txn-{writer}"), deadline, move |client| {
                transact(client, writer, history)
            });
        }
        Self(history)
    }

    /// Waits until every range has acknowledged a new write that the watch has delivered, and the
    /// lock was granted again. Checks that read points from before the recovery are still accepted.
    pub(super) fn await_service(
        &self,
        cluster: &mut Cluster,
        evidence: &Evidence,
    ) -> Result<(), Violation> {
        let before = self.history();
        let covers = |keys: &mut dyn Iterator<Item = &String>| {
            let new = keys.filter(|key| **key > key_of(before.keys));
            evidence.is_covered_by(new)
        };
        cluster.run_until("all ranges accept writes", PATIENCE, |_| {
            covers(&mut self.0.lock().writes[before.writes.len()..].iter().map(|(key, ..)| key))
        })?;
        cluster.run_until("the watch continues", PATIENCE, |_| {
            covers(&mut self.0.lock().watched[before.watched.len()..].iter())
        })?;
        cluster.run_until("the lock is granted", PATIENCE, |_| {
            self.0.lock().tokens.len() > before.tokens.len()
        })?;
        serve(cluster, "reader", async move |client| {
            for (key, point) in before.points.into_values() {
                let get = client.keyspace(KEYSPACE).get(key).level(ReadLevel::Follower);
                get.at_least(point).deadline(4 * REQUEST_MAX).await?;
            }
            Ok(())
        })
    }

    /// Lets the clients pause longer, for the minutes in which ranges regain their replicas.
    pub(super) fn slow_down(&self) {
        self.0.lock().is_slow = true;
    }

    /// Stops the clients, and checks that a new one can create a keyspace and write to all.
    pub(super) fn finish(&self, cluster: &mut Cluster) -> Result<(), Violation> {
        self.0.lock().is_over = true;
        serve(cluster, "latecomer", async |client| {
            client.cluster().create_keyspace("late", 1, 0, None).await?;
            for keyspace in ["late", "default", KEYSPACE] {
                client.keyspace(keyspace).put("last", "value").await?;
            }
            Ok(())
        })?;
        cluster.run_for(REQUEST_MAX)
    }

    pub(super) fn history(&self) -> History {
        self.0.lock().clone()
    }
}

/// Runs a new client, all of whose requests must succeed.
fn serve(
    cluster: &mut Cluster,
    name: &str,
    work: impl AsyncFnOnce(Client) -> Result<(), Error> + 'static,
) -> Result<(), Violation> {
    let outcome = Arc::new(Mutex::new(None));
    let shared = outcome.clone();
    cluster.run_client(name, PATIENCE, |client| async move {
        let worked = work(client).await;
        *shared.lock() = Some(worked);
    });
    cluster.run_until("a new client is served", PATIENCE, |_| outcome.lock().is_some())?;
    let worked = outcome.lock().take().unwrap_or(Ok(()));
    worked.map_err(|error| Violation(format!("the recovered cluster fails the {name}: {error}")))
}

fn key_of(number: u64) -> String {
    format!("{PREFIX}{number:06}")
}

/// Pauses between two requests. Returns false once the clients are to stop.
async fn pause(history: &Mutex<History>) -> bool {
    let is_slow = history.lock().is_slow;
    sleep(if is_slow { 4 * POLL_INTERVAL } else { PAUSE }).await;
    !history.lock().is_over
}

async fn write(client: Client, history: Arc<Mutex<History>>) {
    let client = client.keyspace(KEYSPACE);
    while pause(&history).await {
        let key = {
            let mut history = history.lock();
            history.keys += 1;
            key_of(history.keys)
        };
        if let Ok(written) = client.put(key.clone(), "value").await {
            let mut history = history.lock();
            let point = written.origin.point;
            if written.revision < RECOVERED_FROM {
                history.points.insert(point.range, (key.clone(), point));
            }
            history.writes.push((key, point.range, written.revision));
        }
    }
}

/// Puts three new keys in each transaction.
async fn transact(client: Client, writer: usize, history: Arc<Mutex<History>>) {
    let client = client.keyspace(KEYSPACE);
    let mut round = 0;
    while pause(&history).await {
        round += 1;
        let keys = [0, 1, 2].map(|number| format!("share-{writer}-{round}-{number}"));
        let puts = keys.iter().map(|key| Operation::put(key.clone(), "value"));
        let revisions =
            match puts.fold(client.txn(), |txn, put| txn.then(put)).send_detailed().await {
                Ok(details) => details.revisions.into_iter().map(Some).collect(),
                Err(error) if error.is_unknown() => continue,
                Err(_) => vec![None; keys.len()],
            };
        history.lock().shares.extend(keys.into_iter().zip(revisions));
    }
}

async fn lock(client: Client, history: Arc<Mutex<History>>) {
    let client = client.keyspace(KEYSPACE);
    while pause(&history).await {
        if let Ok(Ok(guard)) = client.lock("lock").ttl(REQUEST_MAX).try_acquire().await {
            history.lock().tokens.push(guard.fencing_token());
            // Otherwise the lock expires.
            let _ = guard.release().await;
        }
    }
}

/// Watches all keys, and starts over only after an error.
async fn watch(client: Client, history: Arc<Mutex<History>>) {
    let client = client.keyspace(KEYSPACE);
    while pause(&history).await {
        let Ok(mut watch) = client.watch_prefix(PREFIX).start().await else { continue };
        while let Ok(batch) = watch.next().await {
            let keys = batch.events.iter().map(|event| String::from_utf8_lossy(&event.entry.key));
            history.lock().watched.extend(keys.map(String::from));
        }
    }
}
