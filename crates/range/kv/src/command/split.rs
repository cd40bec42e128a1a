//! The log command that splits a range (one shard), and the entry that carries it.
//!
//! The *parent* keeps the lower half of its *span* of key hashes, and a new range, the *child*,
//! gets the upper half.
//!
//! A replica must *seed* the child, that is, give it its first state, before it applies the entry.
//! So it has to recognize this entry cheaply, without decoding all others. Apply accepts a
//! [`Split`] only from a payload for which [`Envelope::is_split`] is true, so the two can never
//! disagree.
//!
//! An `Envelope` is the payload of a Raft entry. It has:
//! * the commands, each with its *items* (operations), and optionally with a *session*, the client
//!   ID under which retries are deduplicated;
//! * `stamp_ms`, the leader's reading of the range's replicated clock, and `lag_ms`, the lag of
//!   that clock behind wall time;
//! * the *apply version*: the version of the command semantics that a replica must know.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};

use super::{Command, Envelope, Operation, SPLITS_APPLY_VERSION};

/// Field of [`Item`](super::Item) that holds a [`Split`].
const SPLIT_FIELD: u32 = 29;

/// Gives the upper half of the range's span to a new range, the child.
///
/// It must be proposed with [`Envelope::pack_split`]. It does not raise the revision.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Split {
    /// The parent's epoch (the version of its span) for which the split was planned. Both halves
    /// get the next one.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// Log index of the membership entry for which it was planned.
    #[prost(uint64, tag = "2")]
    pub planned_on: u64,
    /// The id of the child.
    #[prost(uint64, tag = "3")]
    pub child_range: u64,
    /// The replicas of the child: one on the node of each voter of the parent.
    #[prost(message, repeated, tag = "4")]
    pub replicas: Vec<SplitReplica>,
    /// The membership of the child, in an encoding that only the caller understands.
    #[prost(bytes = "bytes", tag = "5")]
    pub membership: Bytes,
    /// Whether no operator has requested it. It is then refused if it could separate keys that
    /// earlier transactions have used together.
    #[prost(bool, tag = "6")]
    pub is_automatic: bool,
}

/// A replica of the child of a [`Split`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SplitReplica {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub node: u64,
}

impl From<Split> for Operation {
    fn from(split: Split) -> Self {
        Self::Split(Box::new(split))
    }
}

impl Envelope {
    /// Returns the payload of an entry that holds `split` and nothing else.
    pub fn pack_split(stamp_ms: u64, lag_ms: Option<i64>, split: &Split) -> Bytes {
        let commands = vec![Command::single(split.clone())];
        let envelope = Self { apply_version: SPLITS_APPLY_VERSION, stamp_ms, commands, lag_ms };
        envelope.encode_to_vec().into()
    }

    /// Whether `payload` was made by [`Envelope::pack_split`]. Cost: reads at most its first few
    /// bytes, and only two of any entry from [`Envelope::pack`].
    pub fn is_split(payload: &[u8]) -> bool {
        first_operation(payload) == Some(SPLIT_FIELD)
    }
}

/// Returns the protobuf field of the first operation, if the envelope requires the apply version of
/// splits and its first command has no session.
fn first_operation(mut rest: &[u8]) -> Option<u32> {
    let mut next = || {
        let key = decode_key(&mut rest).ok()?;
        Some((key, decode_varint(&mut rest).ok()?))
    };
    if next()? != ((1, WireType::Varint), u64::from(SPLITS_APPLY_VERSION)) {
        return None;
    }
    let mut key = next()?.0;
    // A stamp of 0 is not encoded.
    if key == (2, WireType::Varint) {
        key = next()?.0;
    }
    // The length of a message is followed by its first field.
    // Field 3 of the envelope is a command, and field 2 of that is an item.
    let is_item =
        key == (3, WireType::LengthDelimited) && next()?.0 == (2, WireType::LengthDelimited);
    is_item.then(next)?.map(|((field, _), _)| field)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Put;

    #[test]
    fn only_a_packed_split_is_recognised() {
        let split = Split { epoch: 1, membership: vec![7; 300].into(), ..Split::default() };
        for (stamp_ms, lag_ms) in [(0, None), (1 << 40, Some(-3))] {
            assert!(Envelope::is_split(&Envelope::pack_split(stamp_ms, lag_ms, &split)));
        }
        let among_others = Envelope::pack(9, &[Command::single(split).to_bytes()]);
        let commands = vec![Command::single(Put::default())];
        let put = Envelope { apply_version: 3, stamp_ms: 9, commands, lag_ms: None };
        for payload in [&among_others[..], &put.encode_to_vec(), &[], &[0x08, 0x03]] {
            assert!(!Envelope::is_split(payload), "{payload:?}");
        }
    }
}
