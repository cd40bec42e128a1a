//! Splits large messages between nodes into pieces and reassembles them, so that small messages on
//! the same stream need not wait behind them.

use std::collections::VecDeque;

use bytes::Bytes;
use holdfast_model::limits::PEER_MESSAGE_BYTES_MAX;
use holdfast_runtime::Segments;
use holdfast_wire::peer::v1::message::Body;
use holdfast_wire::peer::v1::{Message, Piece};
use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint};

/// Size of a piece of a response, and of a *frame* (a batch of messages) of responses to reads.
pub(super) const PIECE_BYTES: usize = 128 * 1024;
/// Unsent bytes of large responses at which the requests of a stream pause.
const BACKLOG_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The unsent pieces of one message, which share its long values.
#[derive(Debug, Default)]
pub(super) struct Pieces(Segments);

impl Pieces {
    pub(super) fn of(message: &Message) -> Self {
        let mut segments = Segments::default();
        message.encode_raw(&mut segments);
        Self(segments)
    }

    /// Removes the next piece, which has at most `bytes_max`.
    pub(super) fn next(&mut self, bytes_max: usize) -> Option<Piece> {
        let bytes = self.0.next_piece(bytes_max)?;
        Some(Piece { bytes, last: self.0.is_empty() })
    }
}

/// The unsent parts of large responses, with their IDs. They are sent one after another.
#[derive(Default)]
pub(super) struct ResponseBacklog {
    responses: VecDeque<(u64, Pieces)>,
    bytes: usize,
}

impl ResponseBacklog {
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BACKLOG_BYTES_MAX
    }

    pub(super) fn push(&mut self, response: &Message) {
        let pieces = Pieces::of(response);
        self.bytes += pieces.0.len();
        self.responses.push_back((response.id, pieces));
    }

    pub(super) fn next_piece(&mut self) -> Option<Message> {
        let (id, mut rest) = self.responses.pop_front()?;
        let piece = rest.next(PIECE_BYTES)?;
        self.bytes -= piece.bytes.len();
        if !piece.last {
            self.responses.push_front((id, rest));
        }
        Some(Message { id, body: Some(Body::Piece(piece)), ..Message::default() })
    }
}

/// The buffer in which the pieces of one message are reassembled.
#[derive(Debug, Default)]
pub(super) struct Reassembler(Vec<u8>);

impl Reassembler {
    /// Adds a piece. After the last one, returns the body of the message or why it is invalid.
    pub(super) fn add(&mut self, piece: &Piece) -> Option<Result<Body, String>> {
        if self.0.is_empty() {
            // The message keeps this buffer, and one that grows by doubling wastes up to half of
            // it.
            self.0.reserve_exact(announced_bytes(&piece.bytes).min(PEER_MESSAGE_BYTES_MAX));
        }
        self.0.extend_from_slice(&piece.bytes);
        let fits = self.0.len() <= PEER_MESSAGE_BYTES_MAX;
        if !piece.last && fits {
            return None;
        }
        let message = Message::decode(Bytes::from(std::mem::take(&mut self.0))).ok();
        let body = message.filter(|_| fits).and_then(|message| message.body);
        Some(body.ok_or_else(|| "the received fragments do not form a valid message".into()))
    }
}

/// Returns the length of the encoded message that begins with `start`; 0 if that does not show it.
///
/// The body of a message is its last field, and the only one with a length.
fn announced_bytes(start: &[u8]) -> usize {
    let mut rest = start;
    while let Ok((_, kind)) = decode_key(&mut rest)
        && let Ok(value) = decode_varint(&mut rest)
    {
        if kind == WireType::LengthDelimited {
            let head = start.len() - rest.len();
            return usize::try_from(value).unwrap_or(usize::MAX).saturating_add(head);
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use holdfast_wire::peer::v1::{AppendRequest, LogEntry};

    use super::*;

    #[test]
    fn a_request_in_pieces_takes_hardly_more_memory_than_it_is_long() {
        let entry = LogEntry { payload: vec![7; 3_000_000].into(), ..LogEntry::default() };
        let request = AppendRequest { entries: vec![entry], ..AppendRequest::default() };
        let message =
            Message { id: 7, body: Some(Body::Append(request.into())), ..Message::default() };
        let encoded = message.encode_to_vec();
        let mut assembly = Reassembler::default();
        for bytes in encoded.chunks(700_000).map(Bytes::copy_from_slice) {
            assert_eq!(assembly.add(&Piece { bytes, last: false }), None);
        }
        assert!(assembly.0 == encoded);
        let capacity = assembly.0.capacity();
        assert!(capacity < encoded.len() + 1_000, "{capacity} for {} bytes", encoded.len());
        assert_eq!([&b""[..], b"\x08", b"\x08\x01", &[0xff; 20]].map(announced_bytes), [0; 4]);
    }
}
