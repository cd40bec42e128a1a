//! A bank workload whose accounts have no hash tag, so that transfers cross ranges. Its total must
//! be the same in every snapshot scan and every backup.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_checkers::transactions::Row;
use holdfast_client::{Client, Compare, Error, Operation};
use holdfast_env::sim::Random;
use holdfast_runtime::timeout;

use super::{Transactions, sdk};
use crate::restores::patiently;

/// The prefix of the accounts, below that of the workload.
const BANK: &str = "x/bank/";
/// The number of accounts, and the first balance of each.
const ACCOUNTS: u64 = 10;
const BALANCE: i64 = 100;
/// The longest wait for a batch of a watch, and the number of waits until the next snapshot.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLLS: usize = 12;

fn account(number: u64) -> String {
    format!("{BANK}{}", number % ACCOUNTS)
}

impl Transactions {
    /// Opens the accounts.
    pub(super) async fn open_bank(&self, client: &Client) -> Result<(), String> {
        let deposits = (0..ACCOUNTS).map(|number| Operation::increment(account(number), BALANCE));
        let txn = client.txn().when(Compare::missing(account(0)));
        let txn = deposits.fold(txn, |txn, deposit| txn.then(deposit));
        patiently("opening the bank", async || txn.clone().send().await).await.map(drop)
    }

    /// Transfers an amount, by increments or by a transaction that reads the balances first.
    pub(super) async fn use_bank(&self, client: &Client, random: &mut Random) -> Result<(), Error> {
        let first = random.below(ACCOUNTS);
        let (from, to) = (account(first), account(first + 1 + random.below(ACCOUNTS - 1)));
        let amount = 1 + random.below(20) as i64;
        if random.chance(70) {
            let txn = client.txn().then(Operation::increment(from, -amount));
            return txn.then(Operation::increment(to, amount)).send().await.map(drop);
        }
        let changes = &[(from, -amount), (to, amount)];
        let transfer = client.transact(|mut transaction| async move {
            for (key, delta) in changes {
                let value = transaction.get(key.clone()).await?.unwrap_or_default();
                let balance = String::from_utf8_lossy(&value).parse::<i64>();
                let balance = balance.map_err(|_| Error::Malformed(format!("{key}: {value:?}")))?;
                transaction.put(key.clone(), (balance + delta).to_string());
            }
            Ok(())
        });
        transfer.await
    }

    /// Checks the total in a snapshot scan. A watch from there must deliver each later version.
    pub(super) async fn watch_bank(&self, client: &Client) -> Result<(), Error> {
        let (entries, watch) = client.scan(BANK).snapshot().collect_and_watch().await?;
        self.check_total(&sdk::rows(&entries));
        let mut versions = BTreeMap::from_iter(entries.into_iter().map(|it| (it.key, it.version)));
        // The other workloads may have as many watches as a range accepts.
        let Ok(Ok(mut watch)) = timeout(POLL_INTERVAL, watch.start()).await else { return Ok(()) };
        for _ in (0..POLLS).take_while(|_| !self.state.lock().is_over) {
            let Ok(batch) = timeout(POLL_INTERVAL, watch.next()).await else { continue };
            let Ok(batch) = batch else { break };
            for entry in batch.events.into_iter().map(|event| event.entry) {
                let previous = versions.insert(entry.key.clone(), entry.version).unwrap_or(0);
                if previous + 1 != entry.version {
                    self.report(format!("a watch delivers {entry:?} after version {previous}"));
                }
            }
        }
        Ok(())
    }

    /// Checks the accounts among `rows`, which show one moment.
    pub(crate) fn check_total(&self, rows: &[Row]) {
        let accounts: Vec<&Row> = rows.iter().filter(|row| row.key.starts_with(BANK)).collect();
        let total: Option<i64> = accounts.iter().map(|row| row.value.parse::<i64>().ok()).sum();
        if accounts.len() as u64 != ACCOUNTS || total != Some(BALANCE * ACCOUNTS as i64) {
            self.report(format!("the bank's total is {total:?}: {accounts:?}"));
        }
        self.state.lock().totals += 1;
    }
}
