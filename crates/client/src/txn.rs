//! Transactions: conditions and operations on any keys of a keyspace, in one request.
//!
//! Keys are sharded over *ranges*; those with the same `{tag}` (the part in braces) share one. A
//! transaction may have a *guard*, which requires that a lock is still held. The request goes to
//! the *home* range, which is that of the guard's lock, or else of the first key. The leader of
//! that range coordinates the commit and deduplicates retries.

use holdfast_model::{Revision, position};
use holdfast_wire::v1;
use holdfast_wire::v1::compare::Target as Compared;
use holdfast_wire::v1::txn_operation::Operation as Step;

use crate::call::{Kind, Plan, Prefer, Target};
use crate::client::{Client, check_deadline};
use crate::error::Error;
use crate::guard::Guard;
use crate::method;
use crate::mutate::Tagged;
use crate::older_servers;
use crate::operation::{Compare, Operation, check_expiry, key_of, requires_version_7};
use crate::options::{awaitable, with_deadline, with_guard};
use crate::types::{Entry, Origin, ReadPoint};

impl Client {
    /// Starts building a transaction, which atomically checks conditions and runs operations.
    ///
    /// It takes any keys of the keyspace, and is strictly serializable. If all keys have the same
    /// `{tag}`, it is faster and all its changes have one revision. To compute writes from values
    /// that you read, use [`Client::transact`].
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
        Txn { client: self.clone(), request: v1::TxnRequest::default(), guard: None }
    }
}

/// A builder for a transaction. Created by [`Client::txn`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Txn {
    client: Client,
    request: v1::TxnRequest,
    guard: Option<Guard>,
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
    /// For a read of an interval, whether it has more keys than were returned.
    pub more: bool,
}

/// The response to a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnAnswer {
    /// Whether all conditions held. If so, the `then` branch ran, and otherwise `or_else`.
    pub succeeded: bool,
    /// One result per operation that ran.
    pub results: Vec<TxnResult>,
    /// The revision of the change, or 0 if nothing changed. If several ranges changed, the lowest
    /// of their revisions; use [`TxnDetails::revisions`] in a later condition.
    pub revision: Revision,
    /// The node that responded, and the revision of the coordinating range: that of the guard, or
    /// else of the first key.
    pub origin: Origin,
}

/// The response to a transaction, with its revisions in all ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnDetails {
    /// The response that [`Txn::send`] returns.
    pub answer: TxnAnswer,
    /// For each result, the revision of its change, or 0 if it changed nothing.
    pub revisions: Vec<Revision>,
    /// A read point (range and revision) for each range of the transaction. A follower read that is
    /// given all of them with [`Get::at_least`](crate::Get::at_least) sees the changes.
    pub points: Vec<ReadPoint>,
}

impl Txn {
    with_deadline!();
    with_guard!();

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
    /// * [`Error::Invalid`] if a key is written twice, or there is no key.
    /// * [`Error::LockNotHeld`] if its guard does not hold. Neither branch has run.
    /// * [`Error::Unknown`] if the transaction may have been applied. After any other error, it was
    ///   not applied and never will be.
    pub async fn send(self) -> Result<TxnAnswer, Error> {
        self.execute().await.map(answer_of)
    }

    /// Runs the transaction, and also returns the revision of each write and the read points.
    ///
    /// # Errors
    /// See [`Txn::send`].
    pub async fn send_detailed(self) -> Result<TxnDetails, Error> {
        let [success, failure]: [Vec<bool>; 2] = [&self.request.success, &self.request.failure]
            .map(|steps| steps.iter().map(is_write).collect());
        let mut response = self.execute().await?;
        let mut points: Vec<ReadPoint> = response.points.iter().map(ReadPoint::from).collect();
        if points.is_empty() {
            // An earlier server has run it in one range, at one revision.
            points.extend(response.header.as_ref().map(ReadPoint::from));
            let writes = if response.succeeded { success } else { failure };
            for (result, is_write) in response.results.iter_mut().zip(writes) {
                result.revision = if is_write && result.count > 0 { response.revision } else { 0 };
            }
        }
        let revisions = response.results.iter().map(|result| Revision(result.revision)).collect();
        Ok(TxnDetails { answer: answer_of(response), revisions, points })
    }

    /// Runs the transaction exactly once. One without writes can be repeated, and uses no session,
    /// which a user who may only read cannot open.
    pub(crate) async fn execute(self) -> Result<v1::TxnResponse, Error> {
        let requires_version_7 = self.request.compares.iter().any(is_interval_compare)
            || operations(&self.request).any(requires_version_7);
        let response = self.call().await;
        if requires_version_7 { response.map_err(older_servers::explain) } else { response }
    }

    async fn call(mut self) -> Result<v1::TxnResponse, Error> {
        let home = self.address()?;
        if self.request.success.iter().chain(&self.request.failure).any(is_write) {
            return self.client.mutate(&method::TXN, self.request, home, self.client.limit()).await;
        }
        let plan = Plan {
            target: Target::Position(&self.client.keyspace, home),
            prefer: Prefer::Leader,
            kind: Kind::Read,
            limit: self.client.limit(),
            waits: false,
        };
        let response = self.client.inner.call(&method::TXN, &self.request, plan).await;
        response.map_err(|ended| match ended.error {
            Error::Unknown(reason) => Error::Unavailable(reason),
            error => error,
        })
    }

    /// Completes the request, and returns the position of its home range.
    fn address(&mut self) -> Result<u64, Error> {
        check_deadline(self.client.deadline)?;
        operations(&self.request).try_for_each(check_expiry)?;
        if let Some(guard) = self.guard.take() {
            self.request.compares.insert(0, guard.into_compare());
        }
        self.request.keyspace = self.client.wire_keyspace();
        self.request.direct = self.client.inner.config.direct;
        let home = first_key(&self.request).map(|key| position(key));
        home.ok_or_else(|| Error::Invalid("transaction must contain at least one key".to_owned()))
    }
}

awaitable!(Txn => TxnAnswer, send);

impl Tagged for v1::TxnRequest {
    fn set_session(&mut self, tag: v1::SessionTag) {
        self.session = Some(tag);
    }

    /// An interval can have many keys, in all ranges.
    fn is_slow(&self) -> bool {
        self.compares.iter().any(is_interval_compare)
            || operations(self).any(|step| matches!(step, Step::DeleteRange(_) | Step::GetRange(_)))
    }
}

/// Returns the operations of both branches.
fn operations(request: &v1::TxnRequest) -> impl Iterator<Item = &Step> {
    request.success.iter().chain(&request.failure).filter_map(|step| step.operation.as_ref())
}

fn is_interval_compare(compare: &v1::Compare) -> bool {
    matches!(compare.target, Some(Compared::Interval(_)))
}

fn is_write(step: &v1::TxnOperation) -> bool {
    !matches!(step.operation, Some(Step::Get(_) | Step::GetRange(_)))
}

fn answer_of(response: v1::TxnResponse) -> TxnAnswer {
    let result = |result: v1::TxnResult| TxnResult {
        entries: result.entries.into_iter().map(Entry::from).collect(),
        count: result.count,
        value: result.value,
        more: result.more,
    };
    TxnAnswer {
        succeeded: response.succeeded,
        results: response.results.into_iter().map(result).collect(),
        revision: Revision(response.revision),
        origin: Origin::from(response.header.as_ref()),
    }
}

/// Returns the key by which nodes choose the home range of a transaction, which has its session.
/// The start of an interval counts only if there is no single key.
fn first_key(request: &v1::TxnRequest) -> Option<&bytes::Bytes> {
    let compared = request.compares.iter().map(|compare| match &compare.target {
        Some(Compared::Guard(guard)) => (false, &guard.name),
        _ => (is_interval_compare(compare), &compare.key),
    });
    let stepped = operations(request).map(|step| match step {
        Step::Get(get) => (!get.range_end.is_empty(), &get.key),
        other => (matches!(other, Step::DeleteRange(_) | Step::GetRange(_)), key_of(other)),
    });
    compared.chain(stepped).min_by_key(|(is_interval, _)| *is_interval).map(|(_, key)| key)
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
        let delete = v1::TxnOperation { operation: Some(Operation::delete_prefix("b").0) };
        let success = vec![get("a", "b"), delete, get("c", "d")];
        let mut request = v1::TxnRequest { success, ..v1::TxnRequest::default() };
        assert_eq!(first_key(&request).unwrap(), "a");
        request.compares = vec![Compare::prefix_empty("p").0];
        assert_eq!(first_key(&request).unwrap(), "p");
        request.failure = vec![get("k", ""), get("l", "")];
        assert_eq!(first_key(&request).unwrap(), "k");
    }
}
