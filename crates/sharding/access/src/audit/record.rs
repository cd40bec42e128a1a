//! Formats audit records as JSON objects, one per line.
//!
//! A request has one record for each of its steps, such as each key of a batch. All its records
//! begin with the same fields ([`CommonFields`]), and end with the step's method, keys and outcome.

use std::fmt::Write;
use std::net::IpAddr;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_model::NodeId;
use holdfast_model::limits::{BATCH_OPERATIONS_MAX, KEY_BYTES_MAX};
use holdfast_runtime::request::RequestId;
use sha2::{Digest, Sha256};
use time::UtcDateTime;

use super::ShownKeys;
use super::steps::{AuditedStep, RequestOutcome, StepOutcome, Steps};
use crate::auth::Keys;

/// Maximum number of records of a request. Larger requests are rejected, apart from some nested
/// etcd transactions.
const RECORDS_MAX: u64 = BATCH_OPERATIONS_MAX as u64;
/// Maximum number of characters of a name in a record. All names that exist are shorter.
const NAME_CHARS_MAX: usize = 512;
/// Bytes that a record takes besides its keys.
const RECORD_BYTES: usize = 1_024;

/// A caller's name and how it was authenticated. Both are empty for an anonymous caller.
#[derive(Default)]
pub struct AuditedCaller {
    pub name: String,
    /// The kind of credential, see [`AuthMethod::kind`](crate::auth::AuthMethod::kind).
    pub proven: &'static str,
    /// The tenant (an etcd keyspace with its own CA) whose CA has certified the caller.
    pub tenant: Option<String>,
}

/// The fields that all records of a request share.
pub struct CommonFields<'a> {
    /// Wall-clock time at the end of the request.
    pub wall: Duration,
    pub request: RequestId,
    /// The node that received the request.
    pub node: NodeId,
    /// The address of the caller, if it is known.
    pub address: Option<IpAddr>,
    pub who: &'a AuditedCaller,
    /// The keyspace; `None` if the request is about the cluster as a whole.
    pub keyspace: Option<&'a str>,
}

/// The records of a request.
pub struct Records {
    /// The fields with which each record begins.
    common: String,
    /// Whether keys appear in full, as hashes, or not at all.
    shown: ShownKeys,
    /// The records, one in each line.
    pub text: String,
    /// Number of records in `text`.
    pub made: u64,
    /// Number of records that were omitted because the request has too many.
    pub lost: u64,
}

impl Records {
    pub(super) fn new(common: &CommonFields<'_>, shown: ShownKeys) -> Self {
        let CommonFields { wall, request, node, address, who, keyspace } = common;
        let mut text = beginning(*wall, *node);
        add(&mut text, "request", request);
        if let Some(address) = address {
            add_text(&mut text, "address", &address.to_string());
        }
        add_text(&mut text, "user", &who.name);
        add_text(&mut text, "proven", who.proven);
        if let Some(tenant) = &who.tenant {
            add_text(&mut text, "tenant", tenant);
        }
        add_text(&mut text, "keyspace", keyspace.unwrap_or_default());
        Self { common: text, shown, text: String::new(), made: 0, lost: 0 }
    }

    /// Adds the record of one step. `step_outcome` is its outcome and revision.
    pub fn add(&mut self, step: &AuditedStep<'_>, step_outcome: StepOutcome) {
        if self.made == RECORDS_MAX {
            self.lost += 1;
            return;
        }
        self.made += 1;
        let text = &mut self.text;
        text.push_str(&self.common);
        add_text(text, "method", step.method);
        // The target is what the step acts on other than keys, such as `node 3`.
        add_text(text, "target", step.target);
        match step.keys {
            Keys::None => {}
            Keys::One(key) => add_key(text, "key", key, self.shown),
            Keys::Interval { start, end } => {
                add_key(text, "key", start, self.shown);
                add_key(text, "end", end, self.shown);
            }
        }
        if step_outcome.revision > 0 {
            add(text, "revision", step_outcome.revision);
        }
        let outcome = step_outcome.outcome.trim_start_matches("ERROR_CODE_");
        add_text(text, "outcome", &outcome.to_ascii_lowercase());
        text.push_str("}\n");
    }
}

/// Estimates the maximum size of the records of a request.
pub(super) fn bytes_of(steps: &Steps) -> usize {
    // Escaping can double the size of a key, and base64 adds a third.
    let key_bytes = |key: &[u8]| 2 * key.len().min(KEY_BYTES_MAX);
    let mut bytes = 0;
    // With an unknown outcome, every possible step is visited.
    steps.each(&RequestOutcome::Unknown, &mut |step, _| {
        let keys = match step.keys {
            Keys::None => 0,
            Keys::One(key) => key_bytes(key),
            Keys::Interval { start, end } => key_bytes(start) + key_bytes(end),
        };
        bytes += RECORD_BYTES + keys;
    });
    bytes
}

/// Returns the line that reports lost records.
pub(super) fn of_lost(lost: u64, node: NodeId, wall: Duration) -> String {
    let mut text = beginning(wall, node);
    add(&mut text, "lost", lost);
    text.push_str("}\n");
    text
}

fn beginning(wall: Duration, node: NodeId) -> String {
    let mut text = format!(r#"{{"time":"{}""#, time(wall));
    add(&mut text, "node", node.0);
    text
}

/// Adds a field with a number.
fn add(text: &mut String, name: &str, number: impl std::fmt::Display) {
    // Writing to a string cannot fail.
    let _ = write!(text, r#","{name}":{number}"#);
}

/// Adds a field with a text, unless that is empty.
fn add_text(text: &mut String, name: &str, value: &str) {
    if !value.is_empty() {
        let end = value.char_indices().nth(NAME_CHARS_MAX).map_or(value.len(), |(end, _)| end);
        add_quoted(text, name, value.split_at(end).0);
    }
}

/// Adds a key: as text if it is printable, else in base64 under another name.
fn add_key(text: &mut String, name: &str, key: &[u8], shown: ShownKeys) {
    let key = key.get(..KEY_BYTES_MAX).unwrap_or(key);
    match (shown, std::str::from_utf8(key)) {
        (ShownKeys::None, _) => {}
        (ShownKeys::Hash, _) => {
            let hash = Sha256::digest(key).iter().fold(String::new(), |mut hash, byte| {
                let _ = write!(hash, "{byte:02x}");
                hash
            });
            add_quoted(text, &format!("{name}_sha256"), &hash);
        }
        (ShownKeys::Full, Ok(key)) if !key.contains(char::is_control) => {
            add_quoted(text, name, key);
        }
        (ShownKeys::Full, _) => {
            add_quoted(text, &format!("{name}_base64"), &STANDARD.encode(key));
        }
    }
}

fn add_quoted(text: &mut String, name: &str, value: &str) {
    let _ = write!(text, r#","{name}":""#);
    for c in value.chars() {
        match c {
            '"' | '\\' => text.extend(['\\', c]),
            // JSON requires this only for the first 32 characters, but terminals interpret others
            // as well, and some programs treat a few as the end of a line.
            _ if c.is_control() || matches!(c, '\u{2028}' | '\u{2029}') => {
                let _ = write!(text, "\\u{:04x}", u32::from(c));
            }
            _ => text.push(c),
        }
    }
    text.push('"');
}

/// Formats a time since 1970 by RFC 3339, in UTC. That format has no year after 9999.
fn time(wall: Duration) -> String {
    let seconds = i64::try_from(wall.as_secs()).unwrap_or(i64::MAX);
    let at = UtcDateTime::from_unix_timestamp(seconds).unwrap_or(UtcDateTime::MAX);
    let (hour, minute, second) = at.as_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{:03}Z", at.date(), wall.subsec_millis())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::Class;
    use super::*;

    fn of(steps: &Steps, ended: &RequestOutcome<'_>, shown: ShownKeys) -> String {
        let who = AuditedCaller { name: "an\"na".into(), proven: "token", tenant: None };
        let common = CommonFields {
            wall: Duration::from_millis(1_709_164_800_007),
            request: RequestId::current_or_new(),
            node: NodeId(3),
            address: Some([192, 0, 2, 7].into()),
            who: &who,
            keyspace: Some("shop"),
        };
        let mut records = Records::new(&common, shown);
        steps.each(ended, &mut |step, step_outcome| records.add(step, step_outcome));
        let number = common.request.to_string();
        records.text.replace(&number_field(&number), &number_field("0"))
    }

    fn number_field(number: &str) -> String {
        format!(r#""request":{number},"#)
    }

    #[test]
    fn a_record_is_an_object_in_a_line() {
        let steps = Steps::Keys(Class::Write, "put", vec!["a\\b".into(), vec![0xff, 1].into()]);
        let text =
            of(&steps, &RequestOutcome::Done { revision: 7, has_changed: true }, ShownKeys::Full);
        let common = r#"{"time":"2024-02-29T00:00:00.007Z","node":3,"request":0,"#.to_owned()
            + r#""address":"192.0.2.7","user":"an\"na","proven":"token","keyspace":"shop","#;
        let expected = format!(
            "{common}{}\n{common}{}\n",
            r#""method":"put","key":"a\\b","revision":7,"outcome":"ok"}"#,
            r#""method":"put","key_base64":"/wE=","revision":7,"outcome":"ok"}"#
        );
        assert_eq!(text, expected);
    }

    #[test]
    fn keys_are_hidden_on_demand_and_ends_are_told_even_if_they_are_open() {
        let steps = Steps::Interval(Class::Read, "scan", "secret".into(), Bytes::new());
        let of = |shown| of(&steps, &RequestOutcome::Unknown, shown);
        assert!(of(ShownKeys::Full).contains(r#","key":"secret","end":"","outcome""#));
        assert!(!of(ShownKeys::None).contains("key\""));
        // printf secret | sha256sum
        let hash = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";
        let hashed = of(ShownKeys::Hash);
        assert!(hashed.contains(&format!(r#""key_sha256":"{hash}""#)), "{hashed}");
        assert!(!hashed.contains("secret"));
    }

    #[test]
    fn no_name_or_key_ends_a_line_or_commands_a_terminal() {
        let name = "a\n\u{7f}\u{85}\u{9b}2J\u{2028}b".to_owned();
        let text =
            of(&Steps::Action(Class::Admin, "x", name), &RequestOutcome::LoggedIn, ShownKeys::Full);
        let target = r#""target":"a\u000a\u007f\u0085\u009b2J\u2028b""#;
        assert!(text.contains(target), "{text}");
        let steps = Steps::Keys(Class::Read, "get", vec!["a\u{2029}b".into()]);
        let text = of(&steps, &RequestOutcome::Unknown, ShownKeys::Full);
        assert!(text.contains(r#""key":"a\u2029b""#), "{text}");
    }

    #[test]
    fn names_that_nobody_can_have_do_not_fill_the_log() {
        let name = "ä\n".repeat(1 << 20);
        let text =
            of(&Steps::Action(Class::Admin, "x", name), &RequestOutcome::LoggedIn, ShownKeys::Full);
        assert!(text.len() < 4 * RECORD_BYTES && text.contains(r"ä\u000aä"), "{text}");
        let steps = Steps::Keys(Class::Write, "put", vec!["k".into(); 1_007]);
        assert_eq!(of(&steps, &RequestOutcome::Unknown, ShownKeys::Full).lines().count(), 1_000);
    }

    #[test]
    fn dates_follow_the_calendar() {
        let day = |second: u64| time(Duration::from_secs(second))[..10].to_owned();
        assert_eq!(day(0), "1970-01-01");
        assert_eq!(day(951_782_399), "2000-02-28");
        assert_eq!(day(951_782_400), "2000-02-29");
        assert_eq!(day(951_868_800), "2000-03-01");
        assert_eq!(day(4_107_542_400), "2100-03-01");
        assert_eq!(day(4_107_542_399), "2100-02-28");
        assert_eq!(time(Duration::MAX), "9999-12-31T23:59:59.999Z");
    }
}
