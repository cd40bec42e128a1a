//! `POST /v1/txn`: a transaction on any keys of a keyspace.
//!
//! The body has a list of comparisons (`if`), the steps to run if they all hold (`then`), and the
//! steps to run otherwise (`else`). This module converts it into a [`Txn`], and its result into
//! JSON.
//!
//! A [`Problem`] is an error response. Each `*_base64` field is an alternative for bytes that are
//! not UTF-8.

use std::collections::BTreeMap;

use axum::response::Response;
use bytes::Bytes;
use holdfast_gateway::api::{ApiError, ApiResponse, Gateway, Header, Operation};
use holdfast_gateway::excerpt::excerpt;
use holdfast_kv::command::{
    Compare, CompareTarget, Comparison, Delete, DeleteRange, Get, Increment, Put, RangeRead, Txn,
    TxnOperation, TxnStep,
};
use holdfast_kv::{Entry, Outcome, TxnOutcome, TxnResult};
use holdfast_model::limits::{SCAN_PAGE_KEYS_MAX, TRANSACTION_OPERATIONS_MAX};
use holdfast_model::{KeysDigest, RangeId, Revision, position, prefix_end};
use serde::{Deserialize, Serialize};

use crate::forms::{self, BoundedList, EntryJson};
use crate::problem::Problem;
use crate::request::ApiRequest;
use crate::write::{either_ttl, write};

/// The steps of one branch.
type Steps = BoundedList<Step, TRANSACTION_OPERATIONS_MAX>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GivenTxn {
    #[serde(default, rename = "if")]
    tests: BoundedList<Test, TRANSACTION_OPERATIONS_MAX>,
    #[serde(default)]
    then: Steps,
    #[serde(default, rename = "else")]
    otherwise: Steps,
}

/// The operator of a comparison.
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

/// A comparison of one field of a key with a given value, or of all keys with a prefix.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Test {
    key: Option<String>,
    key_base64: Option<String>,
    prefix: Option<String>,
    prefix_base64: Option<String>,
    digest: Option<String>,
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
    initial_ttl: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OneIncrement {
    key: Option<String>,
    key_base64: Option<String>,
    by: Option<i64>,
    ttl: Option<String>,
    initial_ttl: Option<String>,
}

/// The keys with a prefix, or those from `start` up to `end`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Interval {
    prefix: Option<String>,
    prefix_base64: Option<String>,
    start: Option<String>,
    start_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
    limit: Option<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Step {
    Get(OneKey),
    Put(OnePut),
    Delete(OneKey),
    Increment(OneIncrement),
    GetRange(Interval),
    DeleteRange(Interval),
}

impl GivenTxn {
    fn txn(self) -> Result<Txn, Problem> {
        let BoundedList(tests) = self.tests;
        Ok(Txn {
            compares: tests.into_iter().map(Test::compare).collect::<Result<_, _>>()?,
            success: steps(self.then)?,
            failure: steps(self.otherwise)?,
        })
    }
}

impl Test {
    fn compare(self) -> Result<Compare, Problem> {
        let value = forms::bytes_of("value", self.value, self.value_base64)?;
        let digest = self.digest.as_deref().map(digest_from).transpose()?;
        let targets = [
            digest.map(|digest| CompareTarget::Digest(digest.into())),
            value.map(CompareTarget::Value),
            self.revision.map(CompareTarget::Revision),
            self.version.map(CompareTarget::Version),
            self.exists.map(CompareTarget::Exists),
        ];
        let mut targets = targets.into_iter().flatten();
        let (Some(target), None) = (targets.next(), targets.next()) else {
            let text =
                "a comparison needs exactly one of value, revision, version, exists or digest";
            return Err(Problem::invalid(text));
        };
        let comparison = match self.is {
            Relation::Equal => Comparison::Equal,
            Relation::Differs => Comparison::NotEqual,
            Relation::Less => Comparison::Less,
            Relation::Greater => Comparison::Greater,
        };
        let comparison = comparison.into();
        let prefix = forms::bytes_of("prefix", self.prefix, self.prefix_base64)?;
        if prefix.is_none() && digest.is_none() {
            let key = forms::key(self.key, self.key_base64)?;
            return Ok(Compare { key, end: Bytes::new(), comparison, target: Some(target) });
        }
        let digest = digest.or((self.exists == Some(false)).then(KeysDigest::default));
        let (Some(prefix), Some(digest), None) = (prefix, digest, self.key.or(self.key_base64))
        else {
            let text = "a comparison of several keys needs a prefix instead of a key, and either a \
                        digest or \"exists\": false";
            return Err(Problem::invalid(text));
        };
        let end = prefix_end(&prefix).into();
        Ok(Compare { comparison, ..Compare::of_interval(prefix, end, digest) })
    }
}

fn digest_from(text: &str) -> Result<KeysDigest, Problem> {
    KeysDigest::parse(text).ok_or_else(|| {
        let given = excerpt(text);
        Problem::invalid(format!("{given:?} is not a digest; use the one that get_range returns"))
    })
}

impl Interval {
    fn read(self) -> Result<RangeRead, Problem> {
        let limit = self.limit.unwrap_or(SCAN_PAGE_KEYS_MAX as u32);
        if !(1..=SCAN_PAGE_KEYS_MAX).contains(&(limit as usize)) {
            let text = format!("limit must be between 1 and {SCAN_PAGE_KEYS_MAX}, got {limit}");
            return Err(Problem::invalid(text));
        }
        let (start, end) = self.bounds()?;
        Ok(RangeRead { start, end, limit, covers_all: true, ..RangeRead::default() })
    }

    fn delete(self) -> Result<DeleteRange, Problem> {
        if self.limit.is_some() {
            return Err(Problem::invalid("delete_range cannot have a limit"));
        }
        // An empty prefix most often comes from an unset variable.
        if self.prefix.iter().chain(&self.prefix_base64).any(String::is_empty) {
            return Err(Problem::invalid(
                "prefix is empty; to delete all keys, use an empty start",
            ));
        }
        let (start, end) = self.bounds()?;
        Ok(DeleteRange { start, end, return_previous: false })
    }

    fn bounds(self) -> Result<(Bytes, Bytes), Problem> {
        let prefix = forms::bytes_of("prefix", self.prefix, self.prefix_base64)?;
        let start = forms::bytes_of("start", self.start, self.start_base64)?;
        match (prefix, start, forms::bytes_of("end", self.end, self.end_base64)?) {
            (Some(prefix), None, None) => Ok((prefix.clone(), prefix_end(&prefix).into())),
            (None, Some(start), end) => Ok((start, end.unwrap_or_default())),
            _ => Err(Problem::invalid("an interval needs prefix, or start and an optional end")),
        }
    }
}

impl Step {
    fn operation(self) -> Result<TxnOperation, Problem> {
        Ok(match self {
            Self::Get(OneKey { key, key_base64 }) => {
                TxnOperation::Get(Get { key: forms::key(key, key_base64)? })
            }
            Self::GetRange(interval) => TxnOperation::Range(interval.read()?),
            Self::DeleteRange(interval) => TxnOperation::DeleteRange(interval.delete()?),
            Self::Put(put) => {
                let value = forms::bytes_of("value", put.value, put.value_base64)?;
                let (ttl_ms, is_initial_ttl) =
                    either_ttl(put.ttl.as_deref(), put.initial_ttl.as_deref())?;
                TxnOperation::Put(Put {
                    key: forms::key(put.key, put.key_base64)?,
                    value: value.ok_or_else(|| Problem::invalid("value is required"))?,
                    ttl_ms,
                    is_initial_ttl,
                    ..Put::default()
                })
            }
            Self::Delete(OneKey { key, key_base64 }) => TxnOperation::Delete(Delete {
                key: forms::key(key, key_base64)?,
                ..Delete::default()
            }),
            Self::Increment(OneIncrement { key, key_base64, by, ttl, initial_ttl }) => {
                let key = forms::key(key, key_base64)?;
                let delta = by.unwrap_or(1);
                let (ttl_ms, is_initial_ttl) = either_ttl(ttl.as_deref(), initial_ttl.as_deref())?;
                TxnOperation::Increment(Increment { key, delta, ttl_ms, is_initial_ttl })
            }
        })
    }
}

fn steps(BoundedList(steps): Steps) -> Result<Vec<TxnStep>, Problem> {
    steps.into_iter().map(|step| step.operation().map(TxnStep::from)).collect()
}

/// Returns the first single key, or else the start of the first interval. Its range coordinates the
/// transaction, and has the session for an `Idempotency-Key`.
fn key_of(txn: &Txn) -> Option<Bytes> {
    let steps = txn.success.iter().chain(&txn.failure).filter_map(|step| step.operation.as_ref());
    let mut starts = steps.clone().filter_map(|operation| match operation {
        TxnOperation::Range(read) => Some(&read.start),
        TxnOperation::DeleteRange(delete) => Some(&delete.start),
        _ => None,
    });
    let mut keys = steps.filter_map(|operation| match operation {
        TxnOperation::Get(get) => Some(&get.key),
        TxnOperation::Put(put) => Some(&put.key),
        TxnOperation::Delete(delete) => Some(&delete.key),
        TxnOperation::Increment(increment) => Some(&increment.key),
        _ => None,
    });
    let of_key = txn.compares.iter().find(|compare| !compare.is_of_interval());
    let key = of_key.map(|compare| &compare.key).or_else(|| keys.next());
    key.or(txn.compares.first().map(|compare| &compare.key)).or_else(|| starts.next()).cloned()
}

/// The response, in the form that the command line prints.
#[derive(Serialize)]
struct TxnJson<'a> {
    succeeded: bool,
    revision: u64,
    results: Vec<StepResult<'a>>,
}

#[derive(Serialize)]
struct StepResult<'a> {
    count: u64,
    value: i64,
    entries: Vec<EntryJson<'a>>,
    more: bool,
    revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    digest: Option<String>,
}

impl<'a> StepResult<'a> {
    /// Returns the result in JSON; `ahead_ms` is that of [`ahead_of_entries`].
    fn of(result: &'a TxnResult, revision: Revision, ahead_ms: impl Fn(&Entry) -> i64) -> Self {
        let to_json = |entry| EntryJson { ahead_ms: ahead_ms(entry), ..EntryJson::of(entry) };
        let found = |entry: &'a Option<Entry>| entry.iter().map(to_json).collect::<Vec<_>>();
        let (count, value, entries) = match result {
            TxnResult::Get(entry) => (u64::from(entry.is_some()), 0, found(entry)),
            TxnResult::Put { previous } => (1, 0, found(previous)),
            TxnResult::Delete { count, .. } => (*count, 0, Vec::new()),
            TxnResult::Increment(value) => (1, *value, Vec::new()),
            TxnResult::Range { entries, .. } => {
                (entries.len() as u64, 0, entries.iter().map(to_json).collect())
            }
            // There is no step with this result.
            TxnResult::Txn { .. } => (0, 0, Vec::new()),
        };
        let more = matches!(result, TxnResult::Range { more: true, .. });
        let digest = match result {
            TxnResult::Range { entries, more: false } => {
                let digests = entries.iter().map(|it| KeysDigest::of(&it.key, it.revision));
                Some(digests.sum::<KeysDigest>().to_string())
            }
            _ => None,
        };
        Self { count, value, entries, more, revision: revision.0, digest }
    }
}

/// Returns a function that gives, for an entry of `outcome`, how far the wall clock is ahead of the
/// clock of the entry's range.
pub(crate) fn ahead_of_entries(
    gateway: &Gateway,
    header: &Header,
    outcome: &TxnOutcome,
) -> impl Fn(&Entry) -> i64 + use<> {
    // A transaction moves the clocks of its ranges to the present, unless it only reads.
    let home = gateway.ahead_ms(header.clock_ms);
    let ranges = outcome.points().iter().map(|at| {
        let header = Header { range: RangeId(at.range), clock_ms: at.clock_ms, ..*header };
        let now_ms = if outcome.changed { at.clock_ms } else { gateway.range_time_ms(&header, 0) };
        (at.span_start, gateway.ahead_ms(now_ms))
    });
    let by_start: BTreeMap<u64, i64> = ranges.collect();
    move |entry| by_start.range(..=position(&entry.key)).next_back().map_or(home, |(_, ms)| *ms)
}

/// `POST /v1/txn`.
pub(crate) async fn run(mut request: ApiRequest) -> Result<Response, Problem> {
    let txn = forms::read::<GivenTxn>(&request.take_body().0)?.txn()?;
    let key = key_of(&txn).ok_or_else(|| Problem::invalid("transaction has no keys"))?;
    let ApiResponse { header, value } = write(&request, Operation::Txn, &key, txn).await?;
    match value {
        Outcome::Txn(outcome) if outcome.results_lost => {
            let text = "the transaction already ran, but its results are no longer in the history";
            Err(Problem::forgotten(text))
        }
        Outcome::Txn(outcome) => {
            let ahead_ms = ahead_of_entries(&request.gateway, &header, &outcome);
            let result =
                |(step, result)| StepResult::of(result, outcome.revision_of(step), &ahead_ms);
            forms::json(&TxnJson {
                succeeded: outcome.succeeded,
                revision: if outcome.changed { outcome.revision.0 } else { 0 },
                results: outcome.results.iter().enumerate().map(result).collect(),
            })
        }
        other => Err(request.problem(&ApiError::unexpected("transaction", &other))),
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
            r#"{"then": [{"delete_range": {}}]}"#,
            r#"{"then": [{"delete_range": {"prefix": ""}}]}"#,
            r#"{"then": [{"delete_range": {"prefix": "a", "limit": 1}}]}"#,
            r#"{"then": [{"get_range": {"prefix": "a", "end": "b"}}]}"#,
            r#"{"then": [{"get_range": {"prefix": "a", "limit": 1001}}]}"#,
            r#"{"then": [{"jump": {"key": "a"}}]}"#,
            r#"{"then": [{"put": {"key": "a"}}]}"#,
        ] {
            assert!(txn(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn home_is_the_first_key_or_else_the_first_interval() {
        let key = |text| key_of(&txn(text).unwrap());
        assert_eq!(key(r#"{"then": [{"increment": {"key": "n"}}]}"#), Some("n".into()));
        assert_eq!(key(r#"{"else": [{"get": {"key": "g"}}]}"#), Some("g".into()));
        assert_eq!(key(r#"{"then": [{"delete_range": {"prefix": "p"}}]}"#), Some("p".into()));
        let both = r#"{"then": [{"get_range": {"start": "s"}}, {"get": {"key": "g"}}]}"#;
        assert_eq!(key(both), Some("g".into()));
        assert_eq!(key(r#"{}"#), None);
    }
}
