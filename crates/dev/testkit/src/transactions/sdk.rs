//! Sends the random requests of the transaction workload through the Rust SDK, and converts the
//! responses for the serializability checker.

use holdfast_checkers::transactions::mix::Method;
use holdfast_checkers::transactions::{
    Condition, Lifetime, Outcome, Row, Step, StepResult, Transaction,
};
use holdfast_client::{Client, Compare, Entry, Error, Operation, ReadLevel, Relation, TxnResult};
use holdfast_model::Revision;
use holdfast_model::limits::TTL_MIN;

/// Sends `transaction` by `method`, and returns its response.
pub(super) async fn send(
    client: &Client,
    method: Method,
    transaction: &Transaction,
) -> Result<Outcome, Error> {
    let found = |entries: &[Entry]| StepResult::Rows(rows(entries), false);
    let result = match (method, transaction.then[0].clone()) {
        (Method::Together, _) => {
            let keys = transaction.then.iter().filter_map(Step::key).map(str::to_owned);
            let entries = client.get_together(keys.collect::<Vec<_>>()).await?;
            let results = entries.iter().map(|entry| found(entry.as_slice()));
            return Ok(Outcome::Done(true, results.collect()));
        }
        (Method::Snapshot, Step::GetRange(start, end, _)) => {
            found(&client.scan_range(start, end).snapshot().page_keys(4).collect().await?)
        }
        (Method::TagScan, Step::GetRange(tag, ..)) => found(&client.scan(tag).collect().await?),
        (Method::Single | Method::LeaseRead, Step::Get(key)) => {
            let is_leased = method == Method::LeaseRead;
            let level = if is_leased { ReadLevel::Lease } else { ReadLevel::Linearizable };
            found(client.get(key).level(level).send().await?.entry.as_slice())
        }
        (Method::Single, Step::Put(key, value, _)) => {
            StepResult::Written(client.put(key, value).await?.revision.0)
        }
        (Method::Single, Step::Delete(key)) => {
            StepResult::Deleted(client.delete(key).send().await?.deleted)
        }
        (Method::Single, Step::Increment(key, delta)) => {
            let sum = client.increment(key, delta).await?;
            StepResult::Sum(sum.value, sum.revision.0)
        }
        _ => return send_txn(client, transaction).await,
    };
    Ok(Outcome::Done(true, vec![result]))
}

async fn send_txn(client: &Client, transaction: &Transaction) -> Result<Outcome, Error> {
    let mut txn = client.txn();
    for (key, condition) in transaction.compares.iter().cloned() {
        txn = txn.when(match condition {
            Condition::Exists(true) => Compare::exists(key),
            Condition::Exists(false) => Compare::missing(key),
            Condition::Value(value) => Compare::value(key, Relation::Equal, value),
            Condition::VersionBelow(bound) => Compare::version(key, Relation::Less, bound),
            Condition::Rows(rows) => {
                let entry = |Row { key, revision, .. }| Entry {
                    key: key.into(),
                    revision: Revision(revision),
                    ..Entry::default()
                };
                Compare::prefix_unchanged(key, &Vec::from_iter(rows.into_iter().map(entry)))
            }
        });
    }
    for step in &transaction.then {
        txn = txn.then(operation(client, step.clone()).await?);
    }
    for step in &transaction.otherwise {
        txn = txn.or_else(operation(client, step.clone()).await?);
    }
    let details = txn.send_detailed().await?;
    let revisions = details.revisions.iter().map(|revision| revision.0);
    let results = details.answer.results.into_iter().zip(revisions);
    Ok(outcome(transaction, details.answer.succeeded, results))
}

/// Converts a step, and grants the lease that it needs.
async fn operation(client: &Client, step: Step) -> Result<Operation, Error> {
    Ok(match step {
        Step::Get(key) => Operation::get(key),
        Step::GetRange(start, end, limit) => Operation::get_interval(start, end, limit),
        Step::Put(key, value, Lifetime::Unlimited) => Operation::put(key, value),
        Step::Put(key, value, Lifetime::Ttl) => Operation::put(key, value).ttl(TTL_MIN),
        Step::Put(key, value, lifetime @ (Lifetime::Lease | Lifetime::RemoteLease)) => {
            // Without its `{tag}`, a key has another position.
            let place =
                if lifetime == Lifetime::Lease { key.clone() } else { key.replace('{', "") };
            let lease = client.grant_lease(place, TTL_MIN).await;
            // Whatever became of the lease, the transaction was not sent.
            let lease = lease.map_err(|error| Error::Unavailable(error.to_string()))?;
            Operation::put(key, value).lease(lease.id())
        }
        Step::Delete(key) => Operation::delete(key),
        Step::DeleteRange(start, end) => Operation::delete_range(start, end),
        Step::Increment(key, delta) => Operation::increment(key, delta),
    })
}

/// Converts the results of a transaction, each with its revision.
pub(super) fn outcome(
    transaction: &Transaction,
    holds: bool,
    results: impl Iterator<Item = (TxnResult, u64)>,
) -> Outcome {
    let mut steps = transaction.branch(holds).iter();
    let results = results.map(|(result, revision)| match steps.next() {
        Some(Step::Put(..)) => StepResult::Written(revision),
        Some(Step::Increment(..)) => StepResult::Sum(result.value, revision),
        Some(Step::Delete(_) | Step::DeleteRange(..)) => StepResult::Deleted(result.count),
        _ => StepResult::Rows(rows(&result.entries), result.more),
    });
    Outcome::Done(holds, results.collect())
}

pub(super) fn rows(entries: &[Entry]) -> Vec<Row> {
    let row = |entry: &Entry| Row {
        key: String::from_utf8_lossy(&entry.key).into_owned(),
        value: String::from_utf8_lossy(&entry.value).into_owned(),
        version: entry.version,
        revision: entry.revision.0,
    };
    entries.iter().map(row).collect()
}
