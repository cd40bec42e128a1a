//! The messages of the driver protocol, and their translation from and to those of a history.

use std::fmt;

use holdfast_testkit::history::{
    Change, Event, Item, Outcome, Output, Request, Step, StepOutput, When,
};
use serde::Deserialize;
use serde_json::{Value, json};

/// A line from a driver: a response, an event, or the end of a watch. Items of a batch have the
/// form of a response.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Line {
    pub id: Option<u64>,
    pub watch: Option<u64>,
    pub event: Option<Entry>,
    pub events: Vec<Entry>,
    pub resume_token: String,
    pub leader: Option<Holder>,
    ok: Fields,
    pub error: Option<Failure>,
}

/// The fields of all successful responses.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Fields {
    pub entry: Option<Entry>,
    pub entries: Vec<Entry>,
    pub items: Vec<Line>,
    pub revision: u64,
    pub lease: u64,
    pub token: u64,
    pub held: bool,
    pub guard: String,
    pub slot: u32,
    pub leader: Option<Holder>,
    pub holders: Vec<Holder>,
    pub waiters: usize,
    pub tasks: usize,
    pub condition_failed: bool,
    pub deleted: u64,
    /// A number for an increment, and otherwise a string.
    pub value: Value,
    pub succeeded: bool,
    pub results: Vec<Fields>,
    /// The keys and values that a scan in `transact` has seen.
    pub pairs: Vec<(String, String)>,
    /// The number of times that the function of `update` or `transact` has run.
    pub runs: usize,
}

/// A leader, or the holder of a permit.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default)]
pub(super) struct Holder {
    pub slot: u32,
    pub token: u64,
    pub value: String,
}

/// An entry or an event.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Entry {
    #[serde(rename = "type")]
    pub kind: String,
    pub key: String,
    pub value: String,
    pub revision: u64,
    create_revision: u64,
    version: u64,
    pub lease: u64,
    pub expires_at_ms: u64,
}

/// An error of the SDK.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Failure {
    code: String,
    message: String,
    pub outcome_unknown: bool,
}

impl Line {
    pub fn parse(text: &str) -> serde_json::Result<Self> {
        let mut value = serde_json::from_str(text)?;
        remove_nulls(&mut value);
        serde_json::from_value(value)
    }

    pub fn result(self) -> Result<Fields, Failure> {
        self.error.map_or(Ok(self.ok), Err)
    }
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(elements) => elements.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

impl Entry {
    pub fn item(&self) -> Item {
        Item {
            value: self.value.clone(),
            revision: self.revision,
            create: self.create_revision,
            version: self.version,
            ..Item::default()
        }
    }

    pub fn event(self) -> Event {
        let is_delete = self.kind == "delete";
        let change =
            if is_delete { Change::Delete(self.revision) } else { Change::Put(self.item()) };
        Event { key: self.key, change, previous: None }
    }
}

impl Failure {
    /// Returns the error for a request that the driver did not respond to.
    pub fn no_response() -> Self {
        let message = "the driver did not respond".to_owned();
        Self { code: "DRIVER".to_owned(), message, outcome_unknown: true }
    }

    /// Whether the error comes from the SDK, and not from [`Failure::no_response`].
    pub fn is_of_sdk(&self) -> bool {
        self.code != "DRIVER"
    }

    /// Whether the cluster has refused a write because of its guard.
    pub fn is_refusal(&self) -> bool {
        self.code == "LOCK_NOT_HELD" && !self.outcome_unknown
    }

    pub fn outcome(&self) -> Outcome {
        let text = self.to_string();
        if self.outcome_unknown { Outcome::Unknown(text) } else { Outcome::Failed(text) }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.message)
    }
}

impl std::error::Error for Failure {}

/// Returns the message for `request`, without its ID; `None` if the request needs a handle.
pub(super) fn encode(request: &Request) -> Option<Value> {
    let mut message = match request {
        Request::Get { key, .. } => json!({"op": "get", "key": key}),
        Request::Put { key, value, when, ttl_ms, lease } => json!({
            "op": "put", "key": key, "value": value, "if": when.as_ref().map(condition),
            "ttl_ms": ttl_ms, "lease": lease,
        }),
        Request::Delete { key, when } => {
            json!({"op": "delete", "key": key, "if": when.as_ref().map(condition)})
        }
        Request::Increment { key, delta } => json!({"op": "increment", "key": key, "delta": delta}),
        Request::Txn { compares, then, otherwise } => {
            let compares = compares.iter().map(|c| json!({"key": c.key, "if": condition(&c.when)}));
            let compares: Value = compares.collect();
            let (then, otherwise) = (steps(then), steps(otherwise));
            json!({"op": "txn", "compares": compares, "then": then, "else": otherwise})
        }
        Request::Scan { prefix, .. } => json!({"op": "scan", "prefix": prefix}),
        Request::Grant { key, ttl_ms } => json!({"op": "lease", "key": key, "ttl_ms": ttl_ms}),
        Request::Lock { name, ttl_ms } => json!({"op": "lock", "name": name, "ttl_ms": ttl_ms}),
        Request::Renew { .. } | Request::Revoke { .. } | Request::Unlock { .. } => return None,
    };
    remove_nulls(&mut message);
    Some(message)
}

fn condition(when: &When) -> Value {
    match when {
        When::Absent => json!({"absent": true}),
        When::Revision(revision) => json!({"revision": revision}),
        When::Value(value) => json!({"value": value}),
    }
}

fn steps(steps: &[Step]) -> Value {
    let step = |step: &Step| match step {
        Step::Get(key) => json!({"op": "get", "key": key}),
        Step::Put(key, value) => json!({"op": "put", "key": key, "value": value}),
        Step::Delete(key) => json!({"op": "delete", "key": key}),
        Step::Increment(key, delta) => json!({"op": "increment", "key": key, "delta": delta}),
    };
    steps.iter().map(step).collect()
}

impl Fields {
    fn number(&self) -> i64 {
        self.value.as_i64().unwrap_or(0)
    }

    /// Returns the result of `request`, and the revision that it made: 0 if it made none, or if the
    /// SDK does not report it. The caller adds the entries of a scan, because it knows the ranges.
    pub fn output(&self, request: &Request) -> (Output, u64) {
        let item = self.entry.as_ref().map(Entry::item);
        match request {
            _ if self.condition_failed => (Output::Refused(item), 0),
            Request::Get { .. } => (Output::Read(item), 0),
            Request::Put { .. } => (Output::Written { create: 0, version: 0 }, self.revision),
            Request::Delete { .. } if self.deleted == 0 => (Output::Deleted(0), 0),
            Request::Delete { .. } => (Output::Deleted(self.deleted), self.revision),
            Request::Increment { .. } => (Output::Number(self.number()), self.revision),
            Request::Txn { then, otherwise, .. } => {
                let steps = if self.succeeded { then } else { otherwise };
                let results = steps.iter().zip(&self.results).map(step_output).collect();
                let changed = self.revision != 0;
                (Output::Txn { succeeded: self.succeeded, changed, results }, self.revision)
            }
            Request::Scan { .. } => (Output::Scanned { points: vec![], entries: vec![] }, 0),
            Request::Grant { ttl_ms, .. } => {
                (Output::Granted { lease: self.lease, ttl_ms: *ttl_ms }, 0)
            }
            Request::Renew { .. } => (Output::Renewed(0), 0),
            // The SDK does not report the number of keys, and no checker uses it.
            Request::Revoke { .. } => (Output::Revoked(self.held.then_some(0)), 0),
            // A lock's token is the revision at which it was granted.
            Request::Lock { .. } => (Output::Locked(self.token), self.token),
            Request::Unlock { .. } => (Output::Unlocked(self.held), 0),
        }
    }
}

fn step_output((step, result): (&Step, &Fields)) -> StepOutput {
    match step {
        Step::Get(_) => StepOutput::Read(result.entry.as_ref().map(Entry::item)),
        Step::Put(..) => StepOutput::Written,
        Step::Delete(_) => StepOutput::Deleted(result.deleted),
        Step::Increment(..) => StepOutput::Number(result.number()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_options_are_not_sent_and_null_fields_count_as_absent() {
        let request = Request::cas("k", "old", "new");
        let sent = json!({"op": "put", "key": "k", "value": "new", "if": {"value": "old"}});
        assert_eq!(encode(&request), Some(sent));
        let text =
            r#"{"id": 1, "ok": {"condition_failed": true, "entry": null, "revision": null}}"#;
        let fields = Line::parse(text).unwrap().result().unwrap();
        assert_eq!(fields.output(&request), (Output::Refused(None), 0));
    }
}
