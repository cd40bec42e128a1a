//! The JSON encoding of entries and request bodies, which matches `holdfast -o json`.
//!
//! Bytes that are not UTF-8 are encoded in base64, in a field whose name ends in `_base64`.
//!
//! A [`Problem`] is an error response. A *range* is one shard of a keyspace.

use std::fmt;
use std::marker::PhantomData;

use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use holdfast_gateway::api::Staleness;
use holdfast_gateway::excerpt::Excerpting;
use holdfast_kv::Entry;
use holdfast_model::millis;
use serde::de::{
    Deserialize, DeserializeOwned, Deserializer, Error as _, IgnoredAny, SeqAccess, Visitor,
};
use serde::ser::{Serialize, SerializeMap, Serializer};

use crate::problem::Problem;

/// Adds bytes to an object: as text if they are UTF-8, otherwise in base64.
pub(crate) fn bytes_field<M: SerializeMap>(
    object: &mut M,
    name: &str,
    bytes: &[u8],
) -> Result<(), M::Error> {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.serialize_entry(name, text),
        Err(_) => {
            let name = format!("{name}_base64");
            object.serialize_entry(&name, &encoded(bytes))
        }
    }
}

/// Returns bytes in base64.
pub(crate) fn encoded(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(bytes)
}

/// An entry in JSON. An entry with version 0 is a deletion, of which only key and revision matter.
#[derive(Clone, Copy)]
pub(crate) struct EntryJson<'a> {
    pub entry: &'a Entry,
    /// The kind of the change, in a list of changes.
    pub event: Option<&'static str>,
    /// Whether the value is left out.
    pub keys_only: bool,
    /// The entry before the change.
    pub previous: Option<&'a Entry>,
    /// The maximum age of the result of a follower read.
    pub staleness: Option<Staleness>,
    /// The lead of the wall clock over the replicated clock of the entry's range. It converts
    /// the expiry into wall-clock time.
    pub ahead_ms: i64,
}

impl<'a> EntryJson<'a> {
    /// Returns the plain entry, without any of the options.
    pub fn of(entry: &'a Entry) -> Self {
        let (keys_only, ahead_ms) = (false, 0);
        Self { entry, event: None, keys_only, previous: None, staleness: None, ahead_ms }
    }
}

impl Serialize for EntryJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { entry, event, keys_only, previous, staleness, ahead_ms } = *self;
        let is_live = entry.version != 0;
        let mut object = serializer.serialize_map(None)?;
        if let Some(event) = event {
            object.serialize_entry("event", event)?;
        }
        bytes_field(&mut object, "key", &entry.key)?;
        if is_live && !keys_only {
            bytes_field(&mut object, "value", &entry.value)?;
        }
        object.serialize_entry("revision", &entry.revision.0)?;
        if is_live {
            object.serialize_entry("create_revision", &entry.create_revision.0)?;
            object.serialize_entry("version", &entry.version)?;
        }
        if entry.lease.0 != 0 {
            object.serialize_entry("lease", &entry.lease.to_string())?;
        }
        if entry.expires_at_ms != 0 {
            let end_ms = entry.expires_at_ms.saturating_add_signed(ahead_ms);
            object.serialize_entry("expires_at_ms", &end_ms)?;
        }
        if let Some(previous) = previous {
            let previous = EntryJson { ahead_ms, ..EntryJson::of(previous) };
            object.serialize_entry("previous", &previous)?;
        }
        if let Some(staleness) = staleness {
            let bound_ms = millis(staleness.bound);
            object.serialize_entry("staleness_ms", &bound_ms)?;
            object.serialize_entry("staleness_clock_based", &staleness.clock_based)?;
        }
        object.end()
    }
}

/// Returns a JSON response that ends with a newline.
pub(crate) fn json(document: &impl Serialize) -> Result<Response, Problem> {
    let text = serde_json::to_vec(document);
    let mut text =
        text.map_err(|error| Problem::defect(format!("cannot encode the response: {error}")))?;
    text.push(b'\n');
    let kind = HeaderValue::from_static("application/json");
    Ok(([(header::CONTENT_TYPE, kind)], text).into_response())
}

/// Parses a JSON request body. An empty body stands for an object without fields.
pub(crate) fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    let body = if body.is_empty() { &b"{}"[..] } else { body };
    let mut parser = serde_json::Deserializer::from_slice(body);
    // `Excerpting` shortens the strings that errors quote.
    let read = T::deserialize(Excerpting(&mut parser)).and_then(|read| parser.end().map(|()| read));
    read.map_err(|error| Problem::invalid(format!("invalid request body: {error}")))
}

/// A list of at most `MAX` items in a request. Excess items are only counted for the error: empty
/// ones would take up to a hundred times their length in memory.
pub(crate) struct BoundedList<T, const MAX: usize>(pub Vec<T>);

impl<T, const MAX: usize> Default for BoundedList<T, MAX> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for BoundedList<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(BoundedVisitor(PhantomData))
    }
}

/// Reads a [`BoundedList`].
struct BoundedVisitor<T, const MAX: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for BoundedVisitor<T, MAX> {
    type Value = BoundedList<T, MAX>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {MAX} items")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        while items.len() < MAX {
            match list.next_element()? {
                Some(item) => items.push(item),
                None => return Ok(BoundedList(items)),
            }
        }
        let mut given = MAX;
        while list.next_element::<IgnoredAny>()?.is_some() {
            given += 1;
        }
        if given == MAX {
            return Ok(BoundedList(items));
        }
        Err(A::Error::custom(format!("list has {given} items; the limit is {MAX}")))
    }
}

/// Returns bytes that a request has as text or in base64; `None` if it has neither.
pub(crate) fn bytes_of(
    name: &str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Bytes>, Problem> {
    match (text, base64) {
        (Some(_), Some(_)) => {
            Err(Problem::invalid(format!("{name} and {name}_base64 cannot be combined")))
        }
        (Some(text), None) => Ok(Some(text.into())),
        (None, Some(text)) => match BASE64_STANDARD.decode(&text) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) => {
                Err(Problem::invalid(format!("{name}_base64 is not valid base64: {error}")))
            }
        },
        (None, None) => Ok(None),
    }
}

/// Returns the key that a request must have.
pub(crate) fn key(text: Option<String>, base64: Option<String>) -> Result<Bytes, Problem> {
    bytes_of("key", text, base64)?.ok_or_else(|| Problem::invalid("key is required"))
}

/// Encodes the token of the next page for use in a URL.
pub(crate) fn token(bytes: &[u8]) -> Option<String> {
    (!bytes.is_empty()).then(|| BASE64_URL_SAFE_NO_PAD.encode(bytes))
}

/// Reads the token of a page.
pub(crate) fn token_from(text: Option<&str>) -> Result<Bytes, Problem> {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(text.unwrap_or_default());
    bytes
        .map(Bytes::from)
        .map_err(|_| Problem::invalid("invalid page token; use `next` from the last response"))
}

#[cfg(test)]
mod tests {
    use holdfast_model::Revision;

    use super::*;

    #[test]
    fn bytes_that_are_no_text_are_in_base64() {
        let entry = Entry {
            key: "k".into(),
            value: Bytes::from_static(b"\xff\n"),
            revision: Revision(7),
            create_revision: Revision(6),
            version: 2,
            expires_at_ms: 9,
            ..Entry::default()
        };
        let text = serde_json::to_string(&EntryJson::of(&entry)).unwrap();
        let expected = r#"{"key":"k","value_base64":"/wo=","revision":7,"create_revision":6,"#;
        assert_eq!(text, format!("{expected}\"version\":2,\"expires_at_ms\":9}}"));
        let removed = Entry { key: "k".into(), revision: Revision(8), ..Entry::default() };
        let shown =
            EntryJson { event: Some("delete"), previous: Some(&entry), ..EntryJson::of(&removed) };
        let text = serde_json::to_string(&shown).unwrap();
        assert!(text.starts_with(r#"{"event":"delete","key":"k","revision":8,"previous":{"#));
    }

    #[test]
    fn the_end_of_an_entry_is_moved_to_wall_time_which_may_be_ahead_of_its_range() {
        let entry = Entry { version: 1, expires_at_ms: 9_000, ..Entry::default() };
        for (ahead_ms, end) in [(0, 9_000), (3_600_000, 3_609_000), (-1_000, 8_000)] {
            let shown = EntryJson { ahead_ms, ..EntryJson::of(&entry) };
            let shown = serde_json::to_value(shown).unwrap();
            assert_eq!(shown["expires_at_ms"], end, "{ahead_ms}");
        }
    }

    #[test]
    fn a_list_that_is_too_long_is_refused_with_its_length() {
        let items = |text: &str| read::<BoundedList<u8, 2>>(text.as_bytes());
        assert_eq!(items("[1, 2]").unwrap().0, [1, 2]);
        assert!(
            items("[]").unwrap().0.is_empty() && items("{}").is_err() && items("[1, 2").is_err()
        );
        let refused = items("[1, 2, {}, [3]]").err().unwrap().json();
        assert!(refused.contains("4 items; the limit is 2"), "{refused}");
    }

    #[test]
    fn what_is_given_in_base64_is_read_and_both_forms_contradict_each_other() {
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(bytes_of("value", None, text("/wo=")).unwrap().unwrap(), &b"\xff\n"[..]);
        assert_eq!(bytes_of("value", text("ä"), None).unwrap().unwrap(), "ä");
        assert!(bytes_of("value", None, None).unwrap().is_none());
        assert!(bytes_of("value", text("a"), text("YQ==")).is_err());
        assert!(bytes_of("value", None, text("?")).is_err());
        assert!(key(None, None).is_err());
    }
}
