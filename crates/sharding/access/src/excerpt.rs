//! Errors that quote a request, in bounded memory.
//!
//! The errors of serde quote an unexpected string completely, with up to six bytes for each input
//! byte, so shortening the message afterwards is too late. [`Excerpting`] wraps a JSON
//! deserializer, and shortens such a string before it is formatted.

use std::borrow::Cow;
use std::fmt;

use serde::de::value::{self, MapAccessDeserializer, StrDeserializer};
use serde::de::{
    DeserializeSeed, Deserializer, Error, Expected, MapAccess, SeqAccess, Unexpected, Visitor,
};

/// Longest part of a string that an error quotes, bytes.
const QUOTED_BYTES_MAX: usize = 100;

/// Returns `text` for an error message: its beginning and its length if it is long.
pub fn excerpt(text: &str) -> Cow<'_, str> {
    if text.len() <= QUOTED_BYTES_MAX {
        return text.into();
    }
    let start = (0..=QUOTED_BYTES_MAX).rev().find_map(|end| text.get(..end)).unwrap_or_default();
    format!("{start}… ({} bytes)", text.len()).into()
}

/// A deserializer of JSON whose errors quote only an [`excerpt`] of a string. It also wraps the
/// visitors, lists and maps below it.
#[derive(Debug)]
pub struct Excerpting<T>(pub T);

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Excerpting<D> {
    type Error = D::Error;

    // A parser that is told the expected type reports a mismatch itself, with the whole string.
    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct seq tuple tuple_struct map struct identifier
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_any(Excerpting(visitor))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_option(Excerpting(visitor))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_ignored_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.deserialize_any(Variant(visitor))
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Excerpting<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        self.0.visit_str::<ExcerptError>(text).map_err(E::custom)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<V::Value, E> {
        self.0.visit_bool(value)
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<V::Value, E> {
        self.0.visit_i64(value)
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<V::Value, E> {
        self.0.visit_u64(value)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<V::Value, E> {
        self.0.visit_f64(value)
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        self.0.visit_unit()
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.0.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, value: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(Excerpting(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(Excerpting(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Excerpting(map))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Excerpting<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Excerpting(value))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Excerpting<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.0.next_element_seed(Excerpting(seed))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Excerpting<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.0.next_key_seed(Excerpting(seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(Excerpting(seed))
    }
}

/// Reads a variant of an enum: its name, or an object with that name as its only field.
struct Variant<V>(V);

impl<'de, V: Visitor<'de>> Visitor<'de> for Variant<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name, or an object with one field")
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<V::Value, E> {
        self.0.visit_enum(StrDeserializer::new(name))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.0.visit_enum(MapAccessDeserializer::new(map))
    }
}

/// An error about a string, with an excerpt of it.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct ExcerptError(value::Error);

impl ExcerptError {
    fn about(given: Unexpected<'_>, error: impl FnOnce(Unexpected<'_>) -> value::Error) -> Self {
        match given {
            Unexpected::Str(text) => Self(error(Unexpected::Str(&excerpt(text)))),
            other => Self(error(other)),
        }
    }
}

impl Error for ExcerptError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self(Error::custom(message))
    }

    fn invalid_type(given: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::about(given, |given| Error::invalid_type(given, expected))
    }

    fn invalid_value(given: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::about(given, |given| Error::invalid_value(given, expected))
    }

    fn unknown_variant(name: &str, expected: &'static [&'static str]) -> Self {
        Self(Error::unknown_variant(&excerpt(name), expected))
    }

    fn unknown_field(name: &str, expected: &'static [&'static str]) -> Self {
        Self(Error::unknown_field(&excerpt(name), expected))
    }
}
