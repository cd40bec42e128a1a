//! Counts the fields of an encoded protobuf message, so that a server can reject a request that
//! would take too much memory once decoded.

use bytes::Buf;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// Maximum depth of nested messages: prost decodes no deeper.
const DEPTH_MAX: usize = 100;

/// The nesting structure of a message type: the numbers of its fields that are messages, each with
/// its own shape.
#[derive(Debug)]
pub struct Shape(&'static [(u32, &'static Self)]);

#[allow(dead_code, reason = "only some of the messages are measured")]
mod shapes {
    use super::Shape;

    include!("generated/shapes.rs");
}

pub(crate) use shapes::*;

impl Shape {
    /// Whether a message of this shape has more than `fields_max` fields, including those of nested
    /// messages. In a malformed message, only fields before the error count, as decoding stops
    /// there.
    pub(crate) fn has_more_fields(&self, message: &[u8], fields_max: usize) -> bool {
        let mut left = fields_max;
        self.count(message, &mut left, 0).is_none()
    }

    /// Subtracts the number of fields in `message` from `left`; returns `None` if there are more.
    fn count(&self, mut message: &[u8], left: &mut usize, depth: usize) -> Option<()> {
        while !message.is_empty() {
            *left = left.checked_sub(1)?;
            let Ok((number, wire_type)) = decode_key(&mut message) else { return Some(()) };
            let inner = self.0.iter().find(|(field, _)| *field == number);
            let inner =
                inner.filter(|_| wire_type == WireType::LengthDelimited && depth < DEPTH_MAX);
            let Some((_, shape)) = inner else {
                match skip_field(wire_type, number, &mut message, DecodeContext::default()) {
                    Ok(()) => continue,
                    Err(_) => return Some(()),
                }
            };
            let length = decode_varint(&mut message).ok().and_then(|n| usize::try_from(n).ok());
            let Some(part) = length.and_then(|length| message.get(..length)) else {
                return Some(());
            };
            shape.count(part, left, depth + 1)?;
            message.advance(part.len());
        }
        Some(())
    }
}
