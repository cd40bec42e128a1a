//! Translates an encoded protobuf message into JSON, as etcd's gateway does.
//!
//! Only fields that are set are written, in the order and with the names of the API. 64-bit numbers
//! become strings, and bytes are in base64.

use std::fmt::Display;
use std::io::{self, Write};

use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf, Bytes};
use holdfast_wire::names::{Field, Kind, Message};
use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;

/// The value of a field, or of an item of a list.
enum Value {
    Number(u64),
    Bytes(Bytes),
}

/// Appends an encoded message as JSON to `text`.
pub(super) fn append(message: &Message, encoded: Bytes, text: &mut Vec<u8>) -> Result<(), Status> {
    // Base64 turns three bytes into four. If a long text grew as it is written, its parts would be
    // in memory two or three times.
    text.reserve(encoded.len() + encoded.len() / 2);
    write_message(message, encoded, text)
}

fn write_message(message: &Message, encoded: Bytes, text: &mut Vec<u8>) -> Result<(), Status> {
    let values = values_of(encoded).map_err(|error| broken(&error))?;
    let mut before = b'{';
    for field in message.fields {
        let of_field = values.iter().filter(|(number, _)| *number == field.number);
        let mut of_field = of_field.map(|(_, value)| value);
        if field.is_list {
            if of_field.clone().next().is_some() {
                write_name(field, &mut before, text);
                write_list(&field.kind, of_field, text)?;
            }
        } else if let Some(value) = of_field.next_back().filter(|value| is_set(field, value)) {
            write_name(field, &mut before, text);
            write_value(&field.kind, value, text)?;
        }
    }
    if before == b'{' {
        text.push(b'{');
    }
    text.push(b'}');
    Ok(())
}

/// Writes the name of a field after the character that belongs before it.
fn write_name(field: &Field, before: &mut u8, text: &mut Vec<u8>) {
    text.push(std::mem::replace(before, b','));
    text.push(b'"');
    text.extend_from_slice(field.name.as_bytes());
    text.extend_from_slice(b"\":");
}

fn write_list<'a>(
    kind: &Kind,
    values: impl Iterator<Item = &'a Value>,
    text: &mut Vec<u8>,
) -> Result<(), Status> {
    let mut before = b'[';
    let mut write = |value: &Value, text: &mut Vec<u8>| {
        text.push(std::mem::replace(&mut before, b','));
        write_value(kind, value, text)
    };
    for value in values {
        match (kind, value) {
            (Kind::Text | Kind::Bytes | Kind::Message(_), _) | (_, Value::Number(_)) => {
                write(value, text)?;
            }
            // Numbers are packed together.
            (_, Value::Bytes(packed)) => {
                let mut packed = packed.clone();
                while packed.has_remaining() {
                    let number = decode_varint(&mut packed).map_err(|error| broken(&error))?;
                    write(&Value::Number(number), text)?;
                }
            }
        }
    }
    if before == b'[' {
        text.push(b'[');
    }
    text.push(b']');
    Ok(())
}

fn write_value(kind: &Kind, value: &Value, text: &mut Vec<u8>) -> Result<(), Status> {
    let written = match (kind, value) {
        (Kind::Bool, Value::Number(number)) => write!(text, "{}", *number != 0),
        (Kind::Int64, Value::Number(number)) => write!(text, "\"{}\"", *number as i64),
        (Kind::Uint32, Value::Number(number)) => write!(text, "{}", *number as u32),
        (Kind::Uint64, Value::Number(number)) => write!(text, "\"{number}\""),
        (Kind::Enum(values), Value::Number(number)) => {
            let number = *number as i32;
            match values.iter().find(|(known, _)| *known == number) {
                Some((_, name)) => write!(text, "\"{name}\""),
                None => write!(text, "{number}"),
            }
        }
        (Kind::Text, Value::Bytes(value)) => {
            let value = std::str::from_utf8(value).map_err(|error| broken(&error))?;
            serde_json::to_writer(text, value).map_err(io::Error::from)
        }
        (Kind::Bytes, Value::Bytes(value)) => {
            write!(text, "\"{}\"", Base64Display::new(value, &BASE64_STANDARD))
        }
        (Kind::Message(message), Value::Bytes(value)) => {
            return write_message(message, value.clone(), text);
        }
        _ => return Err(broken(&"a field has the wrong wire type")),
    };
    written.map_err(|error| broken(&error))
}

/// Whether a value is written: most fields with the default value count as not set.
fn is_set(field: &Field, value: &Value) -> bool {
    let has_presence = field.oneof.is_some() || matches!(field.kind, Kind::Message(_));
    has_presence
        || match value {
            Value::Number(number) => *number != 0,
            Value::Bytes(bytes) => !bytes.is_empty(),
        }
}

/// Returns the values in a message with the numbers of their fields.
fn values_of(mut encoded: Bytes) -> Result<Vec<(u32, Value)>, DecodeError> {
    let mut values = Vec::new();
    while encoded.has_remaining() {
        let (number, wire_type) = decode_key(&mut encoded)?;
        match wire_type {
            WireType::Varint => values.push((number, Value::Number(decode_varint(&mut encoded)?))),
            WireType::LengthDelimited => {
                let (mut bytes, context) = (Bytes::new(), DecodeContext::default());
                encoding::bytes::merge(wire_type, &mut bytes, &mut encoded, context)?;
                values.push((number, Value::Bytes(bytes)));
            }
            _ => skip_field(wire_type, number, &mut encoded, DecodeContext::default())?,
        }
    }
    Ok(values)
}

fn broken(error: &dyn Display) -> Status {
    Status::internal(error.to_string())
}
