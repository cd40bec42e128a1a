//! Converts a long protobuf response into JSON piece by piece, while it is sent.
//!
//! The JSON text is a third longer than the response, and a response of many short entries takes
//! many times its length once it is decoded. So neither is ever in memory as a whole. An encoded
//! message is a sequence of fields, and each field alone, or one item of a list, is a valid message
//! of the same type. The fields are decoded and written one after the other. Long nested messages,
//! such as the ranges that a transaction has read, are treated in the same way.

use bytes::{Buf, Bytes};
use holdfast_wire::names::{Field, Kind, Message};
use prost::encoding::{WireType, decode_key, decode_varint};
use tonic::Status;

use super::write::append;

/// The size at which a piece is complete. Its last field is not split, unless that is a longer
/// message.
const PIECE_BYTES: usize = 64 * 1_024;
/// The text of a message without fields.
const EMPTY: &[u8] = b"{}";

/// The pieces of a response's JSON text. Together they are what [`append`] would write.
pub(super) struct JsonPieces {
    /// The stack of messages that are being written, the outermost first; empty at the end.
    open: Vec<OpenMessage>,
}

/// A message of which a part is written.
struct OpenMessage {
    message: &'static Message,
    /// Length of the encoded fields that are not written yet.
    left_bytes: usize,
    /// Number of the list whose items are being written.
    list: Option<u32>,
    /// Whether its opening brace has been written.
    has_begun: bool,
}

/// The key and the length with which an encoded field begins.
struct FieldHeader {
    number: u32,
    /// Length of the head, which includes the value of a number.
    bytes: usize,
    /// Length of the bytes after the head; 0 for a number.
    content_bytes: usize,
}

impl JsonPieces {
    /// Begins the text of a message whose encoding has `bytes`.
    pub fn of(message: &'static Message, bytes: usize) -> Self {
        Self { open: vec![OpenMessage::of(message, bytes)] }
    }

    /// Whether the whole text has been returned.
    pub fn is_done(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns the next piece, and removes its fields from `input`. The piece is empty if more of
    /// the message has to arrive first.
    pub fn next(&mut self, input: &mut Bytes) -> Result<Vec<u8>, Status> {
        let mut text = Vec::new();
        while text.len() < PIECE_BYTES
            && let Some(message) = self.open.last_mut()
        {
            if message.left_bytes == 0 {
                message.write_end(&mut text);
                self.open.pop();
                continue;
            }
            let Some(head) = FieldHeader::of(input) else { break };
            let is_whole = message.long_type(&head).is_none();
            if is_whole && input.len() < head.bytes + head.content_bytes {
                break;
            }
            let long = message.write_field(&head, input, &mut text)?;
            self.open.extend(long);
        }
        Ok(text)
    }
}

impl FieldHeader {
    /// Returns `None` if `input` ends within the head. The API has no fields of a fixed width.
    fn of(input: &[u8]) -> Option<Self> {
        let mut rest = input;
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let value = decode_varint(&mut rest).ok()?;
        let content_bytes = if wire_type == WireType::LengthDelimited { value as usize } else { 0 };
        Some(Self { number, bytes: input.len() - rest.remaining(), content_bytes })
    }
}

impl OpenMessage {
    fn of(message: &'static Message, bytes: usize) -> Self {
        Self { message, left_bytes: bytes, list: None, has_begun: false }
    }

    /// Returns the type of a field if it is a message that is written in pieces itself.
    fn long_type(&self, head: &FieldHeader) -> Option<&'static Message> {
        match self.message.field(head.number)?.kind {
            Kind::Message(message) if head.content_bytes > PIECE_BYTES => Some(message),
            _ => None,
        }
    }

    /// Writes the next field, or the next item of a list. Returns it if it is a long message, of
    /// which only the name is written.
    fn write_field(
        &mut self,
        head: &FieldHeader,
        input: &mut Bytes,
        text: &mut Vec<u8>,
    ) -> Result<Option<Self>, Status> {
        let number = head.number;
        let field_bytes = head.bytes + head.content_bytes;
        let overrun = || Status::internal("a field is longer than its message");
        self.left_bytes = self.left_bytes.checked_sub(field_bytes).ok_or_else(overrun)?;
        let long = self.long_type(head).map(|message| Self::of(message, head.content_bytes));
        let encoded = input.split_to(if long.is_some() { head.bytes } else { field_bytes });
        let Some(field) = self.message.field(number) else { return Ok(None) };
        let continues_list = self.list == Some(number);
        if !continues_list && self.list.take().is_some() {
            text.push(b']');
        }
        if long.is_some() {
            self.write_name(field, continues_list, text);
        } else if !self.write_short(field, encoded, continues_list, text)? {
            return Ok(None);
        }
        self.list = field.is_list.then_some(number);
        self.has_begun = true;
        Ok(long)
    }

    /// Writes what precedes the value of a field, or the next item of a list that `continues_list`.
    fn write_name(&self, field: &Field, continues_list: bool, text: &mut Vec<u8>) {
        text.push(if self.has_begun { b',' } else { b'{' });
        if !continues_list {
            let bracket = if field.is_list { "[" } else { "" };
            text.extend_from_slice(format!("\"{}\":{bracket}", field.name).as_bytes());
        }
    }

    /// Writes a field as a whole. Returns false if it has no text.
    fn write_short(
        &self,
        field: &Field,
        encoded: Bytes,
        continues_list: bool,
        text: &mut Vec<u8>,
    ) -> Result<bool, Status> {
        // This is `{"name":value}`, or `{"name":[item]}`.
        let start = text.len();
        append(self.message, encoded, text)?;
        if text.len() == start + EMPTY.len() {
            text.truncate(start);
            return Ok(false);
        }
        if continues_list {
            // What is left begins with the bracket of the list.
            text.drain(start..start + r#"{"":"#.len() + field.name.len());
        }
        if self.has_begun {
            text[start] = b',';
        }
        let end = if field.is_list { "]}" } else { "}" };
        text.truncate(text.len() - end.len());
        Ok(true)
    }

    fn write_end(&self, text: &mut Vec<u8>) {
        if self.list.is_some() {
            text.push(b']');
        }
        text.extend_from_slice(if self.has_begun { b"}".as_slice() } else { EMPTY });
    }
}

#[cfg(test)]
mod tests {
    use holdfast_wire::etcd::etcdserverpb::{
        AuthUserGetResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse, response_op,
    };
    use holdfast_wire::etcd::mvccpb::KeyValue;

    use super::super::json::method_of;
    use super::*;

    fn range(count: usize, value_bytes: usize) -> RangeResponse {
        let entry = |at: usize| KeyValue {
            key: format!("{at}").into(),
            value: vec![7; value_bytes].into(),
            version: 1,
            ..KeyValue::default()
        };
        let header = Some(ResponseHeader { revision: 5, ..ResponseHeader::default() });
        RangeResponse { header, kvs: (0..count).map(entry).collect(), more: true, count: 9 }
    }

    /// Returns the answer to a transaction that has read ranges with this many entries.
    fn transaction(counts: &[usize]) -> TxnResponse {
        let read = |count: &usize| response_op::Response::ResponseRange(range(*count, 100));
        let responses = counts.iter().map(|count| ResponseOp { response: Some(read(count)) });
        let header = Some(ResponseHeader { revision: 5, ..ResponseHeader::default() });
        TxnResponse { header, succeeded: true, responses: responses.collect() }
    }

    /// Returns the pieces of an answer to the method at `path`, and its whole text.
    fn both(path: &str, answer: &impl prost::Message) -> (Vec<Vec<u8>>, Vec<u8>) {
        let response = method_of(path).unwrap().response;
        let (encoded, mut whole) = (Bytes::from(answer.encode_to_vec()), Vec::new());
        append(response, encoded.clone(), &mut whole).unwrap();
        let mut writer = JsonPieces::of(response, encoded.len());
        // Frames of these lengths end within heads and within contents.
        let mut frames = encoded.chunks(if encoded.len() < 1_000 { 1 } else { 100_003 });
        let (mut input, mut pieces) = (Bytes::new(), Vec::new());
        while !writer.is_done() {
            match writer.next(&mut input).unwrap() {
                piece if !piece.is_empty() => pieces.push(piece),
                _ => input = [&input[..], frames.next().unwrap()].concat().into(),
            }
        }
        (pieces, whole)
    }

    #[test]
    fn the_pieces_of_a_text_are_the_whole_text() {
        let roles = ["a", "b", "c"].map(str::to_owned).into();
        let users = AuthUserGetResponse { header: range(0, 0).header, roles };
        let response = Some(response_op::Response::ResponseRange(range(3, 10)));
        let responses = vec![ResponseOp { response }, ResponseOp::default()];
        let txn = TxnResponse { responses, ..TxnResponse::default() };
        let long = transaction(&[0, 2_000, 1, 3_000, 2_000]);
        let texts = [
            both("/v3/kv/range", &RangeResponse::default()),
            both("/v3/kv/range", &range(0, 0)),
            both("/v3/kv/range", &range(1, 0)),
            both("/v3/kv/range", &RangeResponse { header: None, ..range(2_000, 100) }),
            both("/v3/kv/range", &RangeResponse { more: false, count: 0, ..range(3, 100_000) }),
            both("/v3/auth/user/get", &users),
            both("/v3/kv/txn", &txn),
            both("/v3/kv/txn", &long),
            both("/v3/kv/txn", &TxnResponse { header: None, succeeded: false, ..long }),
        ];
        for (pieces, whole) in texts {
            let (joined, whole) = (String::from_utf8(pieces.concat()), String::from_utf8(whole));
            assert_eq!(joined.unwrap(), whole.unwrap());
        }
    }

    #[test]
    fn a_piece_is_little_longer_than_one_entry_however_many_there_are() {
        for (count, value_bytes) in [(5_000, 100), (20, 300_000)] {
            let (pieces, whole) = both("/v3/kv/range", &range(count, value_bytes));
            let longest = pieces.iter().map(Vec::len).max().unwrap_or_default();
            assert!(pieces.len() > 5 && pieces.concat().len() == whole.len());
            assert!(longest < 2 * PIECE_BYTES + value_bytes * 4 / 3, "{longest} bytes");
        }
        let (pieces, _) = both("/v3/kv/txn", &transaction(&[5_000]));
        let longest = pieces.iter().map(Vec::len).max().unwrap_or_default();
        assert!(longest < 2 * PIECE_BYTES, "{longest} bytes");
    }
}
