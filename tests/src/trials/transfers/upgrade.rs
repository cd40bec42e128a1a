//! A transaction across ranges, before and after an upgrade is finalized.

use anyhow::{Result, ensure};
use holdfast_client::{Client, Error, Operation, Txn};

use super::bank::{ACCOUNTS, account};
use crate::cluster::Cluster;
use crate::wait::until;

/// Returns a transaction on several of the eight ranges of the keyspace `default`.
fn deposits(client: &Client) -> Txn {
    let steps = (0..ACCOUNTS).map(|number| Operation::increment(account(number), 1));
    steps.fold(client.txn(), Txn::then)
}

/// Requires that the transaction is refused as in the older version.
pub(crate) async fn is_refused(cluster: &Cluster) -> Result<()> {
    let result = deposits(&cluster.client().await?).await;
    let is_refused = matches!(&result, Err(Error::Invalid(text)) if text.contains("range"));
    ensure!(is_refused, "a transaction across ranges before finalizing: {result:?}");
    Ok(())
}

/// Requires that the transaction runs, and that no refused one has changed a key. Returns a
/// description.
pub(crate) async fn is_accepted(cluster: &Cluster) -> Result<&'static str> {
    let client = cluster.client().await?;
    // A node refuses it until it has learned the cluster version.
    let results = until(async || Ok(deposits(&client).await?)).await?.results;
    let balances: Vec<i64> = results.iter().map(|result| result.value).collect();
    ensure!(balances == [1; ACCOUNTS], "the first transaction across ranges returned {balances:?}");
    Ok("a transaction across ranges was refused before finalizing, and runs now")
}
