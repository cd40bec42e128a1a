//! Transactions: tests, then one of two lists of steps, all in one range and one revision.

use axum::response::Response;
use bytes::Bytes;
use holdfast_gateway::api::{Answer, ApiError, Operation};
use holdfast_kv::command::{
    Compare, CompareTarget, Comparison, Delete, Get, Increment, Put, Txn, TxnOperation, TxnStep,
};
use holdfast_kv::{Entry, Outcome, TxnResult};
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use serde::{Deserialize, Serialize};

use crate::asked::ApiRequest;
use crate::forms::{self, EntryJson, Few};
use crate::problem::Problem;
use crate::write::{ttl_from, write};

/// The steps of one outcome.
type Steps = Few<Step, TRANSACTION_OPERATIONS_MAX>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GivenTxn {
    #[serde(default, rename = "if")]
    tests: Few<Test, TRANSACTION_OPERATIONS_MAX>,
    #[serde(default)]
    then: Steps,
    #[serde(default, rename = "else")]
    otherwise: Steps,
}

/// The relation between what a key has and what is given.
#[derive(Clone, Copy, Default, Deserialize)]
enum Relation {
    #[default]
    #[serde(rename = "=")]
    Equal,
    #[serde(rename = "!=")]
    Differs,
    #[serde(rename = "<")]
    Less,
    #[serde(rename = ">")]
    Greater,
}

/// A test of one field of a key.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Test {
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(default)]
    is: Relation,
    value: Option<String>,
    value_base64: Option<String>,
    revision: Option<u64>,
    version: Option<u64>,
    exists: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OneKey {
    key: Option<String>,
    key_base64: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OnePut {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    ttl: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OneIncrement {
    key: Option<String>,
    key_base64: Option<String>,
    by: Option<i64>,
}

/// A step.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Step {
    Get(OneKey),
    Put(OnePut),
    Delete(OneKey),
    Increment(OneIncrement),
}

impl GivenTxn {
    fn txn(self) -> Result<Txn, Problem> {
        let Few(tests) = self.tests;
        Ok(Txn {
            compares: tests.into_iter().map(Test::compare).collect::<Result<_, _>>()?,
            success: steps(self.then)?,
            failure: steps(self.otherwise)?,
        })
    }
}

impl Test {
    fn compare(self) -> Result<Compare, Problem> {
        let value = forms::given("value", self.value, self.value_base64)?;
        let targets = [
            value.map(CompareTarget::Value),
            self.revision.map(CompareTarget::Revision),
            self.version.map(CompareTarget::Version),
            self.exists.map(CompareTarget::Exists),
        ];
        let mut targets = targets.into_iter().flatten();
        let (Some(target), None) = (targets.next(), targets.next()) else {
            let text = "a comparison needs exactly one of value, revision, version or exists";
            return Err(Problem::invalid(text));
        };
        let comparison = match self.is {
            Relation::Equal => Comparison::Equal,
            Relation::Differs => Comparison::NotEqual,
            Relation::Less => Comparison::Less,
            Relation::Greater => Comparison::Greater,
        };
        let key = forms::key(self.key, self.key_base64)?;
        let end = Bytes::new();
        let comparison = comparison.into();
        Ok(Compare { key, end, comparison, target: Some(target) })
    }
}

impl Step {
    fn operation(self) -> Result<TxnOperation, Problem> {
        Ok(match self {
            Self::Get(OneKey { key, key_base64 }) => {
                TxnOperation::Get(Get { key: forms::key(key, key_base64)? })
            }
            Self::Put(put) => {
                let value = forms::given("value", put.value, put.value_base64)?;
                TxnOperation::Put(Put {
                    key: forms::key(put.key, put.key_base64)?,
                    value: value.ok_or_else(|| Problem::invalid("value is required"))?,
                    ttl_ms: put.ttl.as_deref().map_or(Ok(0), ttl_from)?,
                    ..Put::default()
                })
            }
            Self::Delete(OneKey { key, key_base64 }) => TxnOperation::Delete(Delete {
                key: forms::key(key, key_base64)?,
                ..Delete::default()
            }),
            Self::Increment(OneIncrement { key, key_base64, by }) => {
                let key = forms::key(key, key_base64)?;
                let delta = by.unwrap_or(1);
                TxnOperation::Increment(Increment { key, delta, ttl_ms: 0 })
            }
        })
    }
}

fn steps(Few(steps): Steps) -> Result<Vec<TxnStep>, Problem> {
    steps.into_iter().map(|step| step.operation().map(TxnStep::from)).collect()
}

/// Returns a key of a transaction. All of them are in one range.
fn key_of(txn: &Txn) -> Option<Bytes> {
    let steps = txn.success.iter().chain(&txn.failure).filter_map(|step| step.operation.as_ref());
    let mut keys = steps.filter_map(|operation| match operation {
        TxnOperation::Get(get) => Some(&get.key),
        TxnOperation::Put(put) => Some(&put.key),
        TxnOperation::Delete(delete) => Some(&delete.key),
        TxnOperation::Increment(increment) => Some(&increment.key),
        _ => None,
    });
    txn.compares.first().map(|compare| &compare.key).or_else(|| keys.next()).cloned()
}

/// The answer, as the command line prints it.
#[derive(Serialize)]
struct Ran<'a> {
    succeeded: bool,
    revision: u64,
    results: Vec<StepResult<'a>>,
}

#[derive(Serialize)]
struct StepResult<'a> {
    count: u64,
    value: i64,
    entries: Vec<EntryJson<'a>>,
}

impl<'a> StepResult<'a> {
    /// Returns the result in JSON; `ahead_ms` is that of the entries.
    fn of(result: &'a TxnResult, ahead_ms: i64) -> Self {
        let shown = |entry| EntryJson { ahead_ms, ..EntryJson::of(entry) };
        let found = |entry: &'a Option<Entry>| entry.iter().map(shown).collect::<Vec<_>>();
        let (count, value, entries) = match result {
            TxnResult::Get(entry) => (u64::from(entry.is_some()), 0, found(entry)),
            TxnResult::Put { previous } => (1, 0, found(previous)),
            TxnResult::Delete { count, .. } => (*count, 0, Vec::new()),
            TxnResult::Increment(value) => (1, *value, Vec::new()),
            // There is no step with these results.
            TxnResult::Range { .. } | TxnResult::Txn { .. } => (0, 0, Vec::new()),
        };
        Self { count, value, entries }
    }
}

/// `POST /v1/txn`.
pub(crate) async fn run(mut asked: ApiRequest) -> Result<Response, Problem> {
    let txn = forms::read::<GivenTxn>(&asked.take_body().0)?.txn()?;
    let key = key_of(&txn).ok_or_else(|| Problem::invalid("transaction has no keys"))?;
    let Answer { header, value } = write(&asked, Operation::Txn, &key, txn).await?;
    // The transaction itself has moved this clock to the present.
    let ahead_ms = asked.gateway.ahead_ms(header.clock_ms);
    match value {
        Outcome::Txn(ran) if ran.results_lost => {
            let text = "the transaction already ran, but its results are no longer in the history";
            Err(Problem::forgotten(text))
        }
        Outcome::Txn(ran) => forms::json(&Ran {
            succeeded: ran.succeeded,
            revision: if ran.changed { ran.revision.0 } else { 0 },
            results: ran.results.iter().map(|step| StepResult::of(step, ahead_ms)).collect(),
        }),
        other => Err(asked.problem(&ApiError::unexpected("transaction", &other))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn txn(text: &str) -> Result<Txn, Problem> {
        forms::read::<GivenTxn>(text.as_bytes())?.txn()
    }

    #[test]
    fn a_test_compares_one_field_and_equality_is_understood() {
        let (is, above) =
            (r#"{"key": "a", "value": "1"}"#, r#"{"key": "a", "is": ">", "version": 3}"#);
        let compares = txn(&format!("{{\"if\": [{is}, {above}]}}")).unwrap().compares;
        assert_eq!(compares[0].target, Some(CompareTarget::Value("1".into())));
        assert_eq!(compares[1].comparison, i32::from(Comparison::Greater));
        for wrong in [
            r#"{"if": [{"key": "a"}]}"#,
            r#"{"if": [{"key": "a", "value": "1", "revision": 3}]}"#,
            r#"{"if": [{"value": "1"}]}"#,
            r#"{"when": []}"#,
            r#"{"then": [{"jump": {"key": "a"}}]}"#,
            r#"{"then": [{"put": {"key": "a"}}]}"#,
        ] {
            assert!(txn(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_transaction_is_placed_by_any_of_its_keys() {
        let key = |text| key_of(&txn(text).unwrap());
        assert_eq!(key(r#"{"then": [{"increment": {"key": "n"}}]}"#), Some("n".into()));
        assert_eq!(key(r#"{"else": [{"get": {"key": "g"}}]}"#), Some("g".into()));
        assert_eq!(key(r#"{}"#), None);
    }
}
