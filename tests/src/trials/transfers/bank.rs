//! Ten accounts without a `{tag}`, the clients that transfer between them, and their ledger.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::{LocalBoxFuture, try_join_all};
use holdfast_client::{Client, Splits};
use holdfast_testkit::Random;
use holdfast_testkit::history::{Compare, Output, Request, Step, When};

use crate::cluster::Cluster;
use crate::scenario::is_test;
use crate::sdk::Connection;
use crate::wait::{PATIENCE, until};

pub(super) const KEYSPACE: &str = "bank";
pub(super) const ACCOUNTS: usize = 10;
const OPENING_BALANCE: i64 = 1 << 50;
/// Amounts are so diverse that a lost transfer and a repeated one do not cancel out.
const AMOUNT_MAX: u64 = 1 << 30;
/// Pause of a client after each transfer in a test, which leaves CPU time to other tests.
const TEST_PAUSE: Duration = Duration::from_millis(50);

pub(super) struct Bank {
    /// A client of the keyspace, with the longest deadline.
    pub admin: Client,
    /// The balances that follow from the acknowledged transfers.
    ledger: RefCell<[i64; ACCOUNTS]>,
    /// The latency of each acknowledged transfer.
    pub latencies: RefCell<Vec<Duration>>,
    random: RefCell<Random>,
}

pub(super) fn account(number: usize) -> String {
    format!("account/{number}")
}

/// Returns a key that transfers compare, but never write.
fn status(number: usize) -> String {
    format!("status/{number}")
}

impl Bank {
    /// Creates the keyspace and the accounts.
    pub async fn open(cluster: &Cluster, ranges: u32) -> Result<Self> {
        let admin = cluster.client().await?.with_deadline(PATIENCE)?.keyspace(KEYSPACE);
        admin.cluster().splits(Splits::Manual).create_keyspace(KEYSPACE, ranges, 0, None).await?;
        for number in 0..ACCOUNTS {
            admin.put(account(number), OPENING_BALANCE.to_string()).await?;
            admin.put(status(number), "open").await?;
        }
        Ok(Self {
            admin,
            ledger: RefCell::new([OPENING_BALANCE; ACCOUNTS]),
            latencies: RefCell::default(),
            random: RefCell::new(Random::new(1)),
        })
    }

    /// Lets `clients` share `connections` and transfer until `work` is done. Fails if a transfer
    /// fails, or if the balances then differ from the ledger.
    pub async fn transfer_during(
        &self,
        connections: &[Connection],
        clients: usize,
        work: LocalBoxFuture<'_, Result<()>>,
    ) -> Result<()> {
        let is_done = Cell::new(false);
        let client = async |connection: &Connection| -> Result<()> {
            // The released SDKs for Python and Go open their session at a key that is written. So
            // a first key that is only compared finds a range without the session.
            for has_compare in [true, false].into_iter().cycle().take_while(|_| !is_done.get()) {
                self.transfer(connection, has_compare).await?;
                if is_test() {
                    tokio::time::sleep(TEST_PAUSE).await;
                }
            }
            Ok(())
        };
        let clients = try_join_all(connections.iter().cycle().take(clients).map(&client));
        tokio::try_join!(clients, async { work.await.map(|()| is_done.set(true)) })?;
        let found = balances(&self.admin).await?;
        let ledger = *self.ledger.borrow();
        ensure!(found == ledger, "a transfer was lost or repeated: {found:?}, not {ledger:?}");
        Ok(())
    }

    /// Waits for `count` more transfers.
    pub async fn acknowledges(&self, count: usize) -> Result<()> {
        let before = self.latencies.borrow().len();
        until(async || {
            let done = self.latencies.borrow().len() - before;
            ensure!(done >= count, "only {done} of {count} transfers were acknowledged");
            Ok(())
        })
        .await
    }

    async fn transfer(&self, connection: &Connection, has_compare: bool) -> Result<()> {
        let below = |bound: u64| self.random.borrow_mut().below(bound);
        let from = below(ACCOUNTS as u64) as usize;
        let to = (from + 1 + below(ACCOUNTS as u64 - 1) as usize) % ACCOUNTS;
        let amount = i64::try_from(1 + below(AMOUNT_MAX))?;
        let changes = [(from, -amount), (to, amount)];
        let is_open = Compare { key: status(from), when: When::Value("open".to_owned()) };
        let request = Request::Txn {
            compares: has_compare.then_some(is_open).into_iter().collect(),
            then: changes.map(|(number, delta)| Step::Increment(account(number), delta)).into(),
            otherwise: Vec::new(),
        };
        let begun = Instant::now();
        let output = connection.send(&request).await;
        let latency = begun.elapsed();
        let output = output.with_context(|| format!("{request:?} failed after {latency:.1?}"))?;
        ensure!(matches!(output, Output::Txn { succeeded: true, .. }), "{request:?}: {output:?}");
        self.latencies.borrow_mut().push(latency);
        for (number, delta) in changes {
            self.ledger.borrow_mut()[number] += delta;
        }
        Ok(())
    }
}

/// Returns the balances of a snapshot scan, whose total must be that of the opening balances.
pub(super) async fn balances(client: &Client) -> Result<Vec<i64>> {
    let mut balances = Vec::new();
    for entry in client.scan("account/").snapshot().collect().await.context("snapshot scan")? {
        balances.push(std::str::from_utf8(&entry.value)?.parse::<i64>()?);
    }
    let excess = balances.iter().sum::<i64>() - OPENING_BALANCE * ACCOUNTS as i64;
    ensure!(excess == 0, "the total is off by {excess}: {balances:?}");
    Ok(balances)
}
