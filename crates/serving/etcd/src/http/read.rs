//! Translates a JSON request directly into an encoded protobuf message.
//!
//! Tables generated from etcd's API describe each [`Message`] and [`Field`]. A field may have its
//! protobuf name or its JSON name, and unknown fields are ignored. Numbers may be strings. No tree
//! is built in between, because it can take a hundred times the memory of the text.

use std::collections::BTreeMap;
use std::fmt;

use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{DecodeError, Engine as _};
use holdfast_wire::names::{Field, Kind, Message};
use prost::encoding::{WireType, encode_key, encode_varint};
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};

const BASE64: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
static STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, BASE64);
static URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, BASE64);

/// Reads a message; returns it encoded.
pub(super) struct MessageSeed(pub &'static Message);

impl<'de> DeserializeSeed<'de> for MessageSeed {
    type Value = Vec<u8>;

    fn deserialize<D: Deserializer<'de>>(self, text: D) -> Result<Vec<u8>, D::Error> {
        text.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for MessageSeed {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<u8>, A::Error> {
        let all = self.0.fields;
        let mut found: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
        while let Some(name) = map.next_key::<String>()? {
            let field = all.iter().find(|field| field.json_name == name);
            let Some(field) = field.or_else(|| all.iter().find(|field| field.name == name)) else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let Some(encoded) = map.next_value_seed(FieldSeed(field))? else { continue };
            if let Some(oneof) = field.oneof {
                let mut others = all.iter().filter(|other| other.oneof == field.oneof);
                if others.any(|other| found.contains_key(&other.number)) {
                    let text = format!("multiple fields provided for oneof '{oneof}'");
                    return Err(A::Error::custom(text));
                }
            }
            // The last of several values counts.
            found.insert(field.number, encoded);
        }
        let joined = found.into_values().reduce(|mut all, field| {
            all.extend_from_slice(&field);
            all
        });
        Ok(joined.unwrap_or_default())
    }
}

/// Reads the value of a field; returns the encoded field, or `None` for null.
struct FieldSeed(&'static Field);

impl<'de> DeserializeSeed<'de> for FieldSeed {
    type Value = Option<Vec<u8>>;

    fn deserialize<D: Deserializer<'de>>(self, text: D) -> Result<Self::Value, D::Error> {
        text.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for FieldSeed {
    type Value = Option<Vec<u8>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("option")
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_none<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'de>>(self, text: D) -> Result<Self::Value, D::Error> {
        let field = self.0;
        if field.is_list {
            return text.deserialize_any(ListVisitor(field)).map(Some);
        }
        let Some(value) = ValueSeed(&field.kind).deserialize(text)? else { return Ok(None) };
        let has_presence = field.oneof.is_some() || matches!(field.kind, Kind::Message(_));
        let mut encoded = Vec::new();
        // Otherwise a field with the default value is not set, whatever it was before.
        if has_presence || !value.is_default() {
            value.encode(field.number, &mut encoded);
        }
        Ok(Some(encoded))
    }
}

/// Reads a list; returns it as an encoded field.
struct ListVisitor(&'static Field);

impl<'de> Visitor<'de> for ListVisitor {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<u8>, A::Error> {
        let (mut encoded, mut packed) = (Vec::new(), Vec::new());
        while let Some(value) = list.next_element_seed(ValueSeed(&self.0.kind))? {
            match value {
                Some(Value::Number(number)) => encode_varint(number, &mut packed),
                Some(value) => value.encode(self.0.number, &mut encoded),
                None => {}
            }
        }
        if !packed.is_empty() {
            Value::Bytes(packed).encode(self.0.number, &mut encoded);
        }
        Ok(encoded)
    }
}

/// A protobuf value without its field number.
enum Value {
    Number(u64),
    Bytes(Vec<u8>),
}

impl Value {
    fn is_default(&self) -> bool {
        match self {
            Self::Number(number) => *number == 0,
            Self::Bytes(bytes) => bytes.is_empty(),
        }
    }

    /// Appends the value as a field with this number.
    fn encode(&self, field: u32, encoded: &mut Vec<u8>) {
        match self {
            Self::Number(number) => {
                encode_key(field, WireType::Varint, encoded);
                encode_varint(*number, encoded);
            }
            Self::Bytes(bytes) => {
                encode_key(field, WireType::LengthDelimited, encoded);
                encode_varint(bytes.len() as u64, encoded);
                encoded.extend_from_slice(bytes);
            }
        }
    }
}

/// Reads one value of a type. `None`: an enumeration has no value of this name.
struct ValueSeed(&'static Kind);

impl ValueSeed {
    /// Returns a whole number if the type has it; `given` is what the text contains.
    fn number<E: Error>(&self, number: i128, given: Unexpected<'_>) -> Result<Option<Value>, E> {
        let number = match self.0 {
            Kind::Int64 => i64::try_from(number).map(|number| number as u64),
            Kind::Uint32 => u32::try_from(number).map(u64::from),
            Kind::Uint64 => u64::try_from(number),
            Kind::Enum(_) => i32::try_from(number).map(|number| i64::from(number) as u64),
            _ => return Err(E::invalid_type(given, self)),
        };
        number.map(|number| Some(Value::Number(number))).map_err(E::custom)
    }
}

impl<'de> DeserializeSeed<'de> for ValueSeed {
    type Value = Option<Value>;

    fn deserialize<D: Deserializer<'de>>(self, text: D) -> Result<Self::Value, D::Error> {
        match self.0 {
            Kind::Message(message) => {
                MessageSeed(message).deserialize(text).map(|message| Some(Value::Bytes(message)))
            }
            Kind::Text => text.deserialize_string(self),
            Kind::Bytes => text.deserialize_str(self),
            _ => text.deserialize_any(self),
        }
    }
}

impl Visitor<'_> for ValueSeed {
    type Value = Option<Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            Kind::Bool => "a boolean",
            Kind::Int64 => "a 64-bit signed integer or decimal string",
            Kind::Uint32 => "a 32-bit unsigned integer or decimal string",
            Kind::Uint64 => "a 64-bit unsigned integer or decimal string",
            Kind::Text => "a string",
            Kind::Bytes => "a base64-encoded string",
            Kind::Enum(_) => "a string or integer",
            Kind::Message(_) => "a map",
        })
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Self::Value, E> {
        match self.0 {
            Kind::Bool => Ok(Some(Value::Number(value.into()))),
            _ => Err(E::invalid_type(Unexpected::Bool(value), &self)),
        }
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Self::Value, E> {
        self.number(value.into(), Unexpected::Signed(value))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Self::Value, E> {
        self.number(value.into(), Unexpected::Unsigned(value))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Self::Value, E> {
        let (least, most) = match self.0 {
            Kind::Int64 => (i64::MIN as f64, i64::MAX as f64),
            Kind::Uint32 => (0.0, f64::from(u32::MAX)),
            Kind::Uint64 => (0.0, u64::MAX as f64),
            _ => return Err(E::invalid_type(Unexpected::Float(value), &self)),
        };
        if value.fract() != 0.0 {
            return Err(E::custom("expected integer value"));
        }
        if value < least || value > most {
            return Err(E::custom("float value out of range"));
        }
        let number = match self.0 {
            Kind::Int64 => value as i64 as u64,
            _ => value as u64,
        };
        Ok(Some(Value::Number(number)))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Self::Value, E> {
        let number = match self.0 {
            Kind::Int64 => value.parse::<i64>().map(|number| number as u64),
            Kind::Uint32 => value.parse::<u32>().map(u64::from),
            Kind::Uint64 => value.parse::<u64>(),
            Kind::Enum(values) => {
                let found = values.iter().find(|(_, name)| *name == value);
                return Ok(found.map(|(number, _)| Value::Number(i64::from(*number) as u64)));
            }
            Kind::Text => return Ok(Some(Value::Bytes(value.into()))),
            Kind::Bytes => return bytes_of(value).map(|bytes| Some(Value::Bytes(bytes))),
            Kind::Bool | Kind::Message(_) => {
                return Err(E::invalid_type(Unexpected::Str(value), &self));
            }
        };
        number.map(|number| Some(Value::Number(number))).map_err(E::custom)
    }
}

/// Returns the bytes of a text in base64, with either alphabet.
fn bytes_of<E: Error>(text: &str) -> Result<Vec<u8>, E> {
    let bytes = match STANDARD.decode(text) {
        Err(DecodeError::InvalidByte(_, b'-' | b'_')) => URL_SAFE.decode(text),
        bytes => bytes,
    };
    bytes.map_err(|error| E::custom(format!("invalid base64: {error}")))
}
