//! A client that sends every transaction twice, as if its first response had been lost.
//!
//! Both responses must be equal, because a *session* lets a range recognize the retry. The *home*
//! of a transaction is the range of its first key, which coordinates it. Like the Go SDK of version
//! 0.2.0, this client opens its session at the last written key, which need not be in the home.
//! Sometimes it closes the session at the home first.

use std::time::Duration;

use bytes::Bytes;
use holdfast_checkers::transactions::{Condition, Outcome, Row, Step, Transaction};
use holdfast_client::{Entry, TxnResult};
use holdfast_env::sim::Random;
use holdfast_model::{KeysDigest, Revision, prefix_end};
use holdfast_runtime::{sleep, timeout};
use holdfast_wire::v1::compare::{Operator, Target};
use holdfast_wire::v1::kv_client::KvClient;
use holdfast_wire::v1::session_client::SessionClient;
use holdfast_wire::v1::txn_operation::Operation;
use holdfast_wire::v1::{self, ErrorCode};
use tonic::transport::Channel;

use super::{Transactions, sdk};

/// The deadline of a request.
const DEADLINE: Duration = Duration::from_secs(3);
/// The number of times that a session is opened for one transaction.
const OPENS_MAX: usize = 4;
/// The percentage of transactions before which the session ends at the home.
const ENDED_PERCENT: u8 = 30;

/// A session, and the node that its requests go to.
struct Session<'a> {
    node: Channel,
    keyspace: &'a str,
    tag: v1::SessionTag,
}

impl Transactions {
    /// Runs that client until [`Self::stop`], with a channel to each node.
    pub(crate) async fn retry(&self, nodes: &[Channel], keyspace: &str) {
        let random = &mut Random::new(self.plan.seed ^ self.recorder.now());
        let mut tag = new_tag(random);
        while self.pause(random).await {
            let (table, transaction) = self.draw(|table| match random.chance(30) {
                true => table.unrepeatable(random),
                false => table.transaction(random),
            });
            (tag.seq, tag.watermark) = (tag.seq + 1, tag.seq + 1);
            let node = nodes[random.below(nodes.len() as u64) as usize].clone();
            let session = Session { node, keyspace, tag: tag.clone() };
            let call = self.recorder.now();
            let ends = random.chance(ENDED_PERCENT);
            let outcome = self.send_twice(&session, &transaction, ends).await;
            if ends || !matches!(outcome, Some(Outcome::Done(..))) {
                tag = new_tag(random);
            }
            if let Some(outcome) = outcome {
                self.record(table, call, transaction, outcome);
            }
            sleep(self.plan.pause_max).await;
        }
    }

    /// Returns the outcome, or `None` if the transaction did not run for lack of a session.
    async fn send_twice(
        &self,
        session: &Session<'_>,
        transaction: &Transaction,
        ends_at_home: bool,
    ) -> Option<Outcome> {
        let written = transaction.steps().rfind(|step| !step.is_read())?.key()?;
        let mut compares = transaction.compares.iter();
        let compared = compares.find(|(_, condition)| !matches!(condition, Condition::Rows(_)));
        let compared = compared.map(|(key, _)| key.as_str());
        let home = compared.or_else(|| transaction.steps().find_map(Step::key))?;
        if ends_at_home {
            session.close(home).await?;
        }
        for _ in 0..OPENS_MAX {
            session.open(written).await?;
            let Some(first) = session.send(transaction).await else { continue };
            if matches!(first, Outcome::Failed(_)) {
                return Some(first);
            }
            // Another write of the client may open the session there at any time.
            session.open(home).await;
            let second = session.send(transaction).await;
            let Some(second @ (Outcome::Done(..) | Outcome::NotANumber)) = second else {
                return Some(first);
            };
            if first != second && !matches!(first, Outcome::Unknown(_)) {
                self.report(format!("a retry gets {second:?} after {first:?}: {transaction:?}"));
            }
            return Some(second);
        }
        self.report(format!("a session that is open at {written} is refused: {transaction:?}"));
        None
    }
}

fn new_tag(random: &mut Random) -> v1::SessionTag {
    let mut id = vec![0; 16];
    random.fill(&mut id);
    v1::SessionTag { client_id: id.into(), seq: 0, watermark: 0 }
}

impl Session<'_> {
    /// Opens the session at `key`, and returns its range.
    async fn open(&self, key: &str) -> Option<u64> {
        let request = v1::SessionOpenRequest {
            keyspace: self.keyspace.into(),
            client_id: self.tag.client_id.clone(),
            key: key.to_owned().into(),
            ..Default::default()
        };
        let opened = timeout(DEADLINE, SessionClient::new(self.node.clone()).open(request)).await;
        Some(opened.ok()?.ok()?.into_inner().header?.range_id)
    }

    async fn close(&self, key: &str) -> Option<()> {
        let request = v1::SessionCloseRequest {
            keyspace: self.keyspace.into(),
            range_id: self.open(key).await?,
            client_id: self.tag.client_id.clone(),
        };
        let closed = timeout(DEADLINE, SessionClient::new(self.node.clone()).close(request)).await;
        closed.ok()?.ok().map(drop)
    }

    /// Sends a transaction once. Returns `None` if the session is not open.
    async fn send(&self, transaction: &Transaction) -> Option<Outcome> {
        let request = v1::TxnRequest {
            keyspace: self.keyspace.into(),
            compares: transaction.compares.iter().cloned().map(compare).collect(),
            success: transaction.then.iter().cloned().map(operation).collect(),
            failure: transaction.otherwise.iter().cloned().map(operation).collect(),
            session: Some(self.tag.clone()),
            direct: false,
        };
        let status = match timeout(DEADLINE, KvClient::new(self.node.clone()).txn(request)).await {
            Ok(Ok(response)) => return Some(outcome(transaction, response.into_inner())),
            Ok(Err(status)) => status,
            Err(_) => return Some(Outcome::Unknown("no response".into())),
        };
        let info = holdfast_wire::error_info(&status).filter(|info| !info.outcome_unknown);
        match info.map(|info| info.code()) {
            None | Some(ErrorCode::OutcomeUnknown) => {
                Some(Outcome::Unknown(status.message().into()))
            }
            Some(ErrorCode::SessionExpired) => None,
            Some(ErrorCode::NotANumber) => Some(Outcome::NotANumber),
            Some(_) => Some(Outcome::Failed(status.message().into())),
        }
    }
}

fn compare((key, condition): (String, Condition)) -> v1::Compare {
    let (operator, target) = match condition {
        Condition::Exists(true) => (Operator::Greater, Target::Version(0)),
        Condition::Exists(false) => (Operator::Equal, Target::Version(0)),
        Condition::Value(value) => (Operator::Equal, Target::Value(value.into())),
        Condition::VersionBelow(bound) => (Operator::Less, Target::Version(bound)),
        Condition::Rows(rows) => {
            let of_row = |row: &Row| KeysDigest::of(row.key.as_bytes(), Revision(row.revision));
            let KeysDigest { count, sum } = rows.iter().map(of_row).sum();
            let (end, digest) = (prefix_end(key.as_bytes()).into(), v1::KeysDigest { count, sum });
            (Operator::Equal, Target::Interval(v1::CompareInterval { end, digest: Some(digest) }))
        }
    };
    v1::Compare { key: key.into(), operator: operator.into(), target: Some(target) }
}

fn operation(step: Step) -> v1::TxnOperation {
    let key = Bytes::from(step.key().unwrap_or_default().to_owned());
    let operation = match step {
        Step::Get(_) => Operation::Get(v1::TxnGet { key, ..Default::default() }),
        Step::GetRange(start, end, limit) => {
            Operation::Get(v1::TxnGet { key: start.into(), range_end: end.into(), limit })
        }
        Step::Put(_, value, _) => {
            Operation::Put(v1::TxnPut { key, value: value.into(), ..Default::default() })
        }
        Step::Delete(_) => Operation::Delete(v1::TxnDelete { key, return_previous: false }),
        Step::DeleteRange(start, end) => {
            Operation::DeleteRange(v1::TxnDeleteRange { start: start.into(), end: end.into() })
        }
        Step::Increment(_, delta) => Operation::Increment(v1::TxnIncrement { key, delta }),
    };
    v1::TxnOperation { operation: Some(operation) }
}

fn outcome(transaction: &Transaction, response: v1::TxnResponse) -> Outcome {
    let result = |v1::TxnResult { entries, count, value, more, revision, .. }| {
        let entries = entries.into_iter().map(Entry::from).collect();
        (TxnResult { entries, count, value, more }, revision)
    };
    sdk::outcome(transaction, response.succeeded, response.results.into_iter().map(result))
}
