//! Transactions: several keys of one range, changed in one revision.

use holdfast_model::{Revision, position};
use holdfast_wire::v1;

use crate::client::{Client, check_deadline};
use crate::error::Error;
use crate::method;
use crate::operation::{Compare, Operation, key_of};
use crate::options::{awaitable, with_deadline};
use crate::types::{Entry, Origin};

impl Client {
    /// Starts building a transaction, which atomically checks conditions and runs operations.
    ///
    /// All keys must be in the same range. Give them the same `{tag}`, or use a keyspace that has
    /// only one range.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// use holdfast_client::{Compare, Operation, Relation};
    ///
    /// let answer = client
    ///     .txn()
    ///     .when(Compare::value("{account-7}/balance", Relation::Equal, "100"))
    ///     .then(Operation::put("{account-7}/balance", "70"))
    ///     .then(Operation::put("{account-7}/spent", "30"))
    ///     .or_else(Operation::get("{account-7}/balance"))
    ///     .await?;
    /// println!("{} at {}", answer.succeeded, answer.revision);
    /// # Ok(())
    /// # }
    /// ```
    pub fn txn(&self) -> Txn {
        Txn { client: self.clone(), request: v1::TxnRequest::default() }
    }
}

/// A builder for a transaction. Created by [`Client::txn`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Txn {
    client: Client,
    request: v1::TxnRequest,
}

/// The result of one operation of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnResult {
    /// For a get, the entries found. For a put or delete, the previous entry if it was requested.
    pub entries: Vec<Entry>,
    /// For a delete, the number of keys deleted. For a put or increment, 1.
    pub count: u64,
    /// For an increment, the new value.
    pub value: i64,
    /// For [`Operation::get_range`], whether the limit cut the result short.
    pub more: bool,
}

/// The response to a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnAnswer {
    /// Whether all conditions held. If so, the `then` branch ran, and otherwise `or_else`.
    pub succeeded: bool,
    /// One result per operation that ran.
    pub results: Vec<TxnResult>,
    /// The revision of the change, or 0 if nothing changed.
    pub revision: Revision,
    /// The node that responded, and the point in history at which the transaction ran.
    pub origin: Origin,
}

impl Txn {
    with_deadline!();

    /// Adds a condition. The `then` branch runs only if all conditions hold.
    pub fn when(mut self, compare: Compare) -> Self {
        self.request.compares.push(compare.0);
        self
    }

    /// Adds an operation to the branch that runs if all conditions hold.
    pub fn then(mut self, operation: Operation) -> Self {
        self.request.success.push(v1::TxnOperation { operation: Some(operation.0) });
        self
    }

    /// Adds an operation to the branch that runs if any condition fails.
    pub fn or_else(mut self, operation: Operation) -> Self {
        self.request.failure.push(v1::TxnOperation { operation: Some(operation.0) });
        self
    }

    /// Runs the transaction.
    ///
    /// # Errors
    /// * [`Error::Invalid`] if the keys are in different ranges, a key is written twice, or there
    ///   is no operation.
    /// * [`Error::Unknown`] if the transaction may have been applied. After any other error, it was
    ///   not applied and never will be.
    pub async fn send(self) -> Result<TxnAnswer, Error> {
        check_deadline(self.client.deadline)?;
        let Self { client, mut request } = self;
        let place = first_key(&request).map(|key| position(key)).ok_or_else(|| {
            Error::Invalid("transaction must contain at least one key".to_owned())
        })?;
        request.keyspace = client.wire_keyspace();
        request.direct = client.inner.config.direct;
        let limit = client.limit();
        let answer = client.mutate(&method::TXN, request, place, limit).await?;
        let result = |result: v1::TxnResult| TxnResult {
            entries: result.entries.into_iter().map(Entry::from).collect(),
            count: result.count,
            value: result.value,
            more: result.more,
        };
        Ok(TxnAnswer {
            succeeded: answer.succeeded,
            results: answer.results.into_iter().map(result).collect(),
            revision: Revision(answer.revision),
            origin: Origin::from(answer.header.as_ref()),
        })
    }
}

awaitable!(Txn => TxnAnswer, send);

/// Returns the key by which nodes choose the range of a transaction, and so that of its session.
/// The start of an interval counts only if there is no single key.
fn first_key(request: &v1::TxnRequest) -> Option<&bytes::Bytes> {
    use v1::txn_operation::Operation as Kind;
    let compared = request.compares.first().map(|compare| &compare.key);
    let steps = request.success.iter().chain(&request.failure);
    let operations = steps.filter_map(|step| step.operation.as_ref());
    let is_interval = |kind: &&Kind| matches!(kind, Kind::Get(get) if !get.range_end.is_empty());
    compared.or_else(|| operations.min_by_key(is_interval).map(key_of))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_places_a_transaction_only_if_it_has_no_single_key() {
        let get = |key: &'static str, end: &'static str| {
            let get = v1::TxnGet { key: key.into(), range_end: end.into(), limit: 0 };
            v1::TxnOperation { operation: Some(v1::txn_operation::Operation::Get(get)) }
        };
        let success = vec![get("a", "b"), get("c", "d")];
        let mut request = v1::TxnRequest { success, ..v1::TxnRequest::default() };
        assert_eq!(first_key(&request).unwrap(), "a");
        request.failure = vec![get("k", ""), get("l", "")];
        assert_eq!(first_key(&request).unwrap(), "k");
    }
}
