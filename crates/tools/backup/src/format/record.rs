//! The kinds of records that a backup stores (key versions, leases, authentication records), and
//! how a *run*, a sorted sequence of them, is packed into compressed *frames*.

use bytes::Bytes;
use holdfast_model::{LeaseId, Span, position};
use holdfast_wire::v1::{KeyVersion, SavedAuthRecord, SavedLease};
use prost::Message;

use super::FRAME_BYTES;
use super::frame::{CompressedFrame, FrameKind};

/// A record of a run.
pub trait Record: Message + Default + 'static {
    /// Returns the field that is stored in a frame of its own if it is large.
    fn value_mut(&mut self) -> Option<&mut Bytes> {
        None
    }

    /// Returns whether the record hashes into `span`, an arc of the hash ring.
    fn is_in(&self, _span: Span) -> bool {
        true
    }
}

impl Record for KeyVersion {
    fn value_mut(&mut self) -> Option<&mut Bytes> {
        Some(&mut self.value)
    }

    fn is_in(&self, span: Span) -> bool {
        span.contains(position(&self.key))
    }
}

impl Record for SavedLease {
    fn is_in(&self, span: Span) -> bool {
        span.contains(LeaseId(self.id).position())
    }
}

impl Record for SavedAuthRecord {
    fn value_mut(&mut self) -> Option<&mut Bytes> {
        Some(&mut self.content)
    }
}

/// Packs `records` into frames. Large values are kept apart, so that a merge of many runs can look
/// at the next key of each without holding its value.
pub(super) fn pack<R: Record>(records: Vec<R>) -> Vec<CompressedFrame> {
    let mut frames = Vec::new();
    let mut plain = Vec::new();
    for mut record in records {
        let large = record.value_mut().filter(|value| value.len() > FRAME_BYTES);
        let large = large.map(std::mem::take);
        if !plain.is_empty() && plain.len() + record.encoded_len() > FRAME_BYTES {
            frames
                .push(CompressedFrame::new(FrameKind::Records, std::mem::take(&mut plain).into()));
        }
        record.encode_length_delimited(&mut plain).expect("a vector grows");
        if let Some(value) = large {
            frames.push(CompressedFrame::new(
                FrameKind::RecordsBeforeValue,
                std::mem::take(&mut plain).into(),
            ));
            frames.push(CompressedFrame::new(FrameKind::Value, value));
        }
    }
    if !plain.is_empty() {
        frames.push(CompressedFrame::new(FrameKind::Records, plain.into()));
    }
    frames
}
