//! Conversions between JSON and the types of the SDK.

use std::time::Duration;

use bytes::Bytes;
use holdfast_client::{Condition, Entry, Error, Event, EventKind, Guard, Leader, Revision};
use serde_json::{Value, json};

/// The result of a request.
pub type Outcome<T = Value> = Result<T, Error>;

pub fn bytes(field: &Value) -> Bytes {
    field.as_str().unwrap_or_default().to_owned().into()
}

pub fn number(field: &Value) -> u64 {
    field.as_u64().unwrap_or_default()
}

pub fn list(field: &Value) -> impl Iterator<Item = &Value> {
    field.as_array().into_iter().flatten()
}

pub fn ttl(request: &Value) -> Duration {
    Duration::from_millis(number(&request["ttl_ms"]))
}

pub fn duration(field: &Value) -> Option<Duration> {
    field.as_u64().map(Duration::from_millis)
}

pub fn delta(request: &Value) -> i64 {
    request["delta"].as_i64().unwrap_or_default()
}

pub fn guard(request: &Value) -> Outcome<Option<Guard>> {
    request["guard"].as_str().map(str::parse).transpose()
}

pub fn condition(request: &Value) -> Option<Condition> {
    let condition = request["if"].as_object()?;
    Some(match (condition.get("revision"), condition.get("value")) {
        (Some(revision), _) => Condition::IfRevision(Revision(number(revision))),
        (_, Some(value)) => Condition::IfValue(bytes(value)),
        _ => Condition::IfAbsent,
    })
}

pub fn unknown_operation(request: &Value) -> Error {
    Error::Invalid(format!("unknown operation {}", request["op"]))
}

pub fn text(bytes: &[u8]) -> Value {
    String::from_utf8_lossy(bytes).into()
}

pub fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub fn from_hex(digits: &str) -> Outcome<Bytes> {
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let bytes: Option<Bytes> = (0..digits.len()).step_by(2).map(byte).collect();
    bytes.ok_or_else(|| Error::Invalid(format!("{digits:?} is not hexadecimal")))
}

pub fn entry(entry: &Entry) -> Value {
    json!({
        "key": text(&entry.key),
        "value": text(&entry.value),
        "revision": entry.revision.0,
        "create_revision": entry.create_revision.0,
        "version": entry.version,
        "lease": entry.lease.map(|lease| lease.0),
        "expires_at_ms": entry.expires_at_ms,
    })
}

pub fn event(event: &Event) -> Value {
    let Entry { key, revision, .. } = &event.entry;
    match event.kind {
        EventKind::Delete => json!({"type": "delete", "key": text(key), "revision": revision.0}),
        EventKind::Put => {
            let mut put = entry(&event.entry);
            put["type"] = "put".into();
            put
        }
    }
}

pub fn state(prefix: &[u8], entries: &[Entry]) -> Value {
    let pairs: Vec<_> = entries.iter().map(|it| [&it.key[..], &it.value].join(&b'=')).collect();
    json!({"type": "state", "key": text(prefix), "value": text(&pairs.join(&b','))})
}

pub fn leader(leader: Option<Leader>) -> Value {
    let leader = leader.map(|it| json!({"value": text(&it.value), "token": it.fencing_token}));
    json!({"leader": leader})
}

/// Returns an object with either `ok` or `error`.
pub fn outcome_of(outcome: Outcome) -> Value {
    let error = match outcome {
        Ok(value) => return json!({"ok": value}),
        Err(error) => error,
    };
    let (code, message, unknown) = (code_of(&error), error.to_string(), error.is_unknown());
    json!({"error": {"code": code, "message": message, "outcome_unknown": unknown}})
}

/// Returns the name of the variant in capitals, such as `LOCK_NOT_HELD`, or `CONTENTION`.
fn code_of(error: &Error) -> String {
    if error.is_contention() {
        return "CONTENTION".to_owned();
    }
    let mut code = String::new();
    for letter in format!("{error:?}").chars().take_while(char::is_ascii_alphabetic) {
        if letter.is_ascii_uppercase() && !code.is_empty() {
            code.push('_');
        }
        code.push(letter.to_ascii_uppercase());
    }
    code
}
