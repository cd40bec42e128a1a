//! Runs the calls of a workload with the SDK, and measures them in simulated time.

use std::time::Duration;

use futures_util::future::join_all;
use holdfast_client::{Client, Compare, Error, Follow, Operation, Relation, Revision};
use holdfast_runtime::{Deadline, sleep};
use holdfast_testkit::Random;

use super::workload::{DoomedTxn, Group, Kind};

/// The prefix of all keys but the total.
pub const PREFIX: &str = "hot/";
const SEATS: &str = "hot/seats/";
/// Pause between two calls of the bystander, and between two doomed transactions.
const PAUSE: Duration = Duration::from_millis(50);
/// Latency above which a write of the bystander counts as blocked.
const BLOCKED_MIN: Duration = Duration::from_millis(300);

/// The keys of a run. All but `lost` are in available ranges.
pub struct Keys {
    pub accounts: Vec<String>,
    pub counters: Vec<String>,
    pub total: String,
    /// A key that only the bystander and the doomed transactions use.
    pub quiet: String,
    /// A key in an unavailable range, if there is one.
    pub lost: String,
}

/// The calls of a group.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Calls that succeeded before the end of the run, except those whose compares failed.
    pub completed: u32,
    pub failed: u32,
    pub first_error: Option<Error>,
    pub longest_wait: Duration,
}

/// The part of a run in which calls begin.
#[derive(Clone, Copy)]
pub struct Period {
    pub end: Deadline,
    pub length: Duration,
}

struct Caller<'a> {
    client: Client,
    keys: &'a Keys,
    random: Random,
    follow: Follow,
}

/// Runs the callers of `group`, with forks of `client`.
pub async fn run_group(
    client: &Client,
    keys: &Keys,
    group: Group,
    seed: u64,
    period: Period,
) -> Tally {
    let clients: Vec<Client> = (0..group.clients).map(|_| client.fork()).collect();
    let mut seeds = Random::new(seed);
    let callers = clients.iter().cycle().take(group.callers as usize).map(|client| {
        let (random, follow) = (Random::new(seeds.u64()), client.follow(PREFIX));
        Caller { client: client.clone(), keys, random, follow }.run(group, period.end)
    });
    let add = |sum: Tally, one: Tally| Tally {
        completed: sum.completed + one.completed,
        failed: sum.failed + one.failed,
        first_error: sum.first_error.or(one.first_error),
        longest_wait: sum.longest_wait.max(one.longest_wait),
    };
    join_all(callers).await.into_iter().fold(Tally::default(), add)
}

/// Keeps writing the quiet key, and returns the percentage of the time for which it was blocked.
pub async fn run_bystander(client: Client, keys: &Keys, period: Period) -> u32 {
    let mut blocked = Duration::ZERO;
    while !period.end.has_passed() {
        let left = period.end.remaining();
        let (result, latency) = timed(client.put(keys.quiet.clone(), "0").send()).await;
        if result.is_err() || latency > BLOCKED_MIN {
            blocked += latency.min(left);
        }
        sleep(PAUSE).await;
    }
    (100 * blocked.as_millis() / period.length.as_millis()) as u32
}

/// Keeps sending a transaction whose first key is available, whatever the result.
pub async fn run_doomed(client: Client, keys: &Keys, doomed: DoomedTxn, end: Deadline) {
    while !end.has_passed() {
        let txn = client.txn().then(Operation::put(keys.total.clone(), "0"));
        let txn = match doomed {
            DoomedTxn::Transfer => txn
                .then(Operation::increment(keys.quiet.clone(), -1))
                .then(Operation::increment(keys.lost.clone(), 1)),
            DoomedTxn::PrefixRead => txn.then(Operation::get_prefix(PREFIX, 0)),
            DoomedTxn::PrefixDeletion => txn.then(Operation::delete_prefix(PREFIX)),
        };
        let _ = end.limit(txn.send()).await;
        sleep(PAUSE).await;
    }
}

impl Caller<'_> {
    async fn run(mut self, Group { kind, pause, .. }: Group, end: Deadline) -> Tally {
        let mut tally = Tally::default();
        loop {
            let _ = end.limit(sleep(pause * self.random.below(200) as u32 / 100)).await;
            if end.has_passed() {
                return tally;
            }
            let (result, wait) = timed(self.call(kind, end)).await;
            tally.longest_wait = tally.longest_wait.max(wait);
            match result {
                Ok(has_effect) => tally.completed += u32::from(has_effect && !end.has_passed()),
                Err(error) => {
                    tally.failed += 1;
                    tally.first_error.get_or_insert(error);
                }
            }
        }
    }

    /// Returns false if the compares of the call have failed.
    async fn call(&mut self, kind: Kind, end: Deadline) -> Result<bool, Error> {
        let Self { client, keys, random, follow } = self;
        let count = keys.accounts.len() as u64;
        let first = random.below(count);
        let pair = [first, (first + 1 + random.below(count - 1)) % count].map(|at| at as usize);
        let accounts = pair.map(|at| keys.accounts[at].clone());
        let [counter, other] = pair.map(|at| keys.counters[at].clone());
        match kind {
            Kind::Transact => transfer(client, &accounts).await?,
            Kind::CompareAndSwap => return compare_and_swap(client, accounts).await,
            Kind::Booking => toggle_seat(client, &format!("{SEATS}{first}")).await?,
            Kind::Transfer => {
                let txn = client.txn().then(Operation::increment(counter, -1));
                txn.then(Operation::increment(other, 1)).await?;
            }
            Kind::Increment => _ = client.increment(counter, 1).await?,
            Kind::Put => _ = client.put(counter, "0").await?,
            Kind::Get => {
                let [account, _] = accounts;
                client.get(if random.chance(50) { account } else { counter }).await?;
            }
            Kind::GetTogether => {
                client.get_together(keys.accounts.iter().chain(&keys.counters).cloned()).await?;
            }
            Kind::PrefixTxn => {
                let txn = client.txn().then(Operation::get_prefix(PREFIX, 0));
                txn.then(Operation::put(keys.total.clone(), "0")).await?;
            }
            Kind::SnapshotScan => _ = client.scan(PREFIX).snapshot().collect().await?,
            // No further state comes once the writers have stopped.
            Kind::Follow => _ = end.limit(follow.next()).await.ok().transpose()?,
        }
        Ok(true)
    }
}

async fn transfer(client: &Client, [from, to]: &[String; 2]) -> Result<(), Error> {
    let transfer = client.transact(|mut tx| async move {
        tx.get_many([from.clone(), to.clone()]).await?;
        tx.increment(from.clone(), -1).await?;
        tx.increment(to.clone(), 1).await.map(drop)
    });
    transfer.await
}

async fn compare_and_swap(client: &Client, accounts: [String; 2]) -> Result<bool, Error> {
    let entries = client.get_together(accounts.clone()).await?;
    let mut txn = client.txn();
    for (key, entry) in accounts.into_iter().zip(entries) {
        let revision = entry.map_or(Revision(0), |entry| entry.revision);
        txn = txn.when(Compare::revision(key.clone(), Relation::Equal, revision));
        txn = txn.then(Operation::put(key, "0"));
    }
    Ok(txn.await?.succeeded)
}

async fn toggle_seat(client: &Client, seat: &str) -> Result<(), Error> {
    let toggle = client.transact(|mut tx| async move {
        if tx.scan(SEATS).await?.iter().any(|(key, _)| key == seat) {
            tx.delete(seat.to_owned());
        } else {
            tx.put(seat.to_owned(), "0");
        }
        Ok(())
    });
    toggle.await
}

/// Returns the result of `future`, and its duration in simulated time.
async fn timed<T>(future: impl Future<Output = T>) -> (T, Duration) {
    let began = turmoil::elapsed();
    (future.await, turmoil::elapsed().saturating_sub(began))
}
