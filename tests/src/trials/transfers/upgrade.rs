//! A transaction across ranges, before and after an upgrade is finalized.

use anyhow::{Result, ensure};
use holdfast_client::{Client, Error, Operation, Txn};

use super::bank::{ACCOUNTS, account};
use crate::cluster::Cluster;
use crate::wait::until;

/// A transaction on several of the eight ranges of the keyspace `default`, which adds 1 to each
/// account.
#[derive(Default)]
pub(crate) struct Deposits {
    /// The number of times that it has run.
    count: i64,
}

impl Deposits {
    /// Requires that the transaction is refused, as in versions before 0.3.0.
    pub(crate) async fn is_refused(&self, cluster: &Cluster) -> Result<()> {
        let result = transaction(&cluster.client().await?).await;
        let is_refused = matches!(&result, Err(Error::Invalid(text)) if text.contains("range"));
        ensure!(is_refused, "a transaction across ranges before finalizing: {result:?}");
        Ok(())
    }

    /// Requires that the transaction runs, and that only those that ran have changed a key.
    /// Returns a description.
    pub(crate) async fn is_accepted(&mut self, cluster: &Cluster) -> Result<String> {
        let client = cluster.client().await?;
        // A node refuses it until it has learned the cluster version.
        let results = until(async || Ok(transaction(&client).await?)).await?.results;
        let balances: Vec<i64> = results.iter().map(|result| result.value).collect();
        self.count += 1;
        let done = format!("transaction {} across ranges", self.count);
        ensure!(balances == [self.count; ACCOUNTS], "{done} returned {balances:?}");
        Ok(format!("{done} found the writes of exactly those that were accepted"))
    }
}

fn transaction(client: &Client) -> Txn {
    let steps = (0..ACCOUNTS).map(|number| Operation::increment(account(number), 1));
    steps.fold(client.txn(), Txn::then)
}
