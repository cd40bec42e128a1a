//! The layout of a large response: an encoded message as a list of parts, most of which are not in
//! memory.
//!
//! A protobuf message is a sequence of fields, and each item of a list is a field of its own. So
//! parts can be encoded separately, once the lengths of the messages around them are known. The
//! first pass over the data builds the layout. A *deferred* part stores only how to read its items
//! again, and their [`SizeAndHash`], with which the second pass verifies that it got the same ones.

use std::ops::Range;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use holdfast_gateway::api::{ApiError, HeldReservation};
use holdfast_grpc::LongMessages;
use holdfast_kv::Entry;
use holdfast_kv::command::EtcdRange;
use holdfast_wire::etcd::mvccpb::{Event, KeyValue};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, message};
use tonic::Status;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::events::{unpacked, with_previous};
use super::reader::{PinnedReader, history_changed};
use crate::call::RequestError;
use crate::key_value;

/// Largest part with more than one item.
pub(super) const PART_BYTES: usize = 1 << 20;
/// Largest message that etcd sends, and that its clients accept.
const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;

/// Consecutive fields of a message, or whole gRPC messages.
#[derive(Default)]
pub(super) struct ResponseLayout {
    parts: Vec<Part>,
    bytes: usize,
}

enum Part {
    Encoded(Bytes),
    /// Items of the list with the number `field`.
    Deferred {
        field: u32,
        source: PartSource,
        measure: SizeAndHash,
    },
    /// The reservation of earlier parts in the node's memory budget. It is released when they have
    /// been sent.
    Memory {
        _held: HeldReservation,
    },
}

/// The way to obtain the items of a part.
pub(super) enum PartSource {
    /// Reading an interval of keys from the store again.
    Range(EtcdRange),
    /// Looking up keys.
    Keys { keys: Vec<Bytes>, revision: i64 },
    /// They are in memory.
    Entries(Vec<Entry>),
    /// Looking up the previous version of the key of each of these watch events, which belong to
    /// one revision.
    Events(Vec<Event>),
    /// Expanding the changes of one revision into one event per key, with its previous version if
    /// `previous` is set. To save memory, the deletions of many keys can be *packed* into one
    /// change that lists the keys.
    Packed { changes: Vec<holdfast_kv::Event>, previous: bool },
}

/// The encoded length of items, and a hash of their keys and revisions.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SizeAndHash {
    pub bytes: usize,
    hash: u64,
}

/// An item of a list in a response.
pub(super) trait ListItem: Message + Sized {
    /// The version of a key that the item is about.
    fn version(&self) -> Option<&KeyValue>;
}

impl ListItem for KeyValue {
    fn version(&self) -> Option<&KeyValue> {
        Some(self)
    }
}

impl ListItem for Event {
    fn version(&self) -> Option<&KeyValue> {
        self.kv.as_ref()
    }
}

impl ResponseLayout {
    /// Returns the fields that are set in `message`.
    pub fn of(message: &impl Message) -> Self {
        Self::encoded(message.encode_to_vec().into())
    }

    pub fn encoded(fields: Bytes) -> Self {
        Self { bytes: fields.len(), parts: vec![Part::Encoded(fields)] }
    }

    pub fn append(&mut self, mut other: Self) {
        self.bytes += other.bytes;
        self.parts.append(&mut other.parts);
    }

    /// Appends measured items of the list `field`, and yields to other tasks.
    pub async fn encode(&mut self, field: u32, items: &[KeyValue], measure: SizeAndHash) {
        self.append(Self::encoded(measure.encode(field, items)));
        holdfast_runtime::yield_now().await;
    }

    /// Appends items of the list `field` that are obtained when they are sent.
    pub fn defer(&mut self, field: u32, source: PartSource, measure: SizeAndHash) {
        self.bytes += measure.bytes;
        self.parts.push(Part::Deferred { field, source, measure });
    }

    /// Holds memory until the parts so far have been sent.
    pub fn hold(&mut self, held: impl IntoIterator<Item = HeldReservation>) {
        self.parts.extend(held.into_iter().map(|_held| Part::Memory { _held }));
    }

    /// Turns a message into a field of another one.
    pub fn nested(self, field: u32) -> Self {
        let mut prefix = Vec::new();
        encode_key(field, WireType::LengthDelimited, &mut prefix);
        encode_varint(self.bytes as u64, &mut prefix);
        self.after(prefix)
    }

    /// Turns a message into a gRPC message: a compression flag, the length, and the fields.
    pub fn framed(self) -> Result<Self, RequestError> {
        self.check_size()?;
        let prefix = [[0].as_slice(), &(self.bytes as u32).to_be_bytes()].concat();
        Ok(self.after(prefix))
    }

    /// Rejects fields that do not fit into a gRPC message.
    pub fn check_size(&self) -> Result<(), RequestError> {
        if self.bytes <= MESSAGE_BYTES_MAX {
            return Ok(());
        }
        Err(RequestError::Api(ApiError::Invalid(format!(
            "response of at least {} bytes exceeds the limit of {MESSAGE_BYTES_MAX} bytes; request \
             fewer keys",
            self.bytes
        ))))
    }

    /// Returns the second pass, which produces each part when the transport asks for it.
    pub fn send(self, reader: PinnedReader, held: HeldReservation) -> LongMessages {
        let state = (self.parts.into_iter(), reader);
        let parts = stream::unfold(state, |(mut parts, reader)| async move {
            let encoded = parts.next()?.encode(&reader).await;
            let encoded = encoded.map_err(|failure| Status::from(reader.client_error(failure)));
            Some((encoded, (parts, reader)))
        });
        LongMessages::new(parts.boxed(), held)
    }

    fn after(self, prefix: Vec<u8>) -> Self {
        let mut whole = Self::encoded(prefix.into());
        whole.append(self);
        whole
    }
}

impl Part {
    async fn encode(self, reader: &PinnedReader) -> Result<Bytes, RequestError> {
        let (field, source, measure) = match self {
            Self::Encoded(encoded) => return Ok(encoded),
            Self::Memory { .. } => return Ok(Bytes::new()),
            Self::Deferred { field, source, measure } => (field, source, measure),
        };
        let entries = match source {
            PartSource::Range(range) => reader.page(range).await?.entries,
            PartSource::Keys { keys, revision } => {
                reader.look_up(&keys, revision).await?.into_iter().flatten().collect()
            }
            PartSource::Entries(entries) => entries,
            PartSource::Packed { changes, previous: false } => {
                let encode = move || measure.encode_checked(field, &unpacked(&changes));
                return reader.gateway().in_background(encode).await?;
            }
            PartSource::Packed { changes, previous: true } => {
                let events = with_previous(reader, unpacked(&changes)).await?;
                let encode = move || measure.encode_checked(field, &events);
                return reader.gateway().in_background(encode).await?;
            }
            PartSource::Events(events) => {
                return measure.encode_checked(field, &with_previous(reader, events).await?);
            }
        };
        measure.encode_checked(field, &entries.into_iter().map(key_value).collect::<Vec<_>>())
    }
}

impl SizeAndHash {
    pub fn of(field: u32, item: &impl ListItem) -> Self {
        let hash = |kv: &KeyValue| xxh3_64_with_seed(&kv.key, kv.mod_revision.cast_unsigned());
        Self { bytes: message::encoded_len(field, item), hash: item.version().map_or(0, hash) }
    }

    /// Encodes the items that were measured.
    pub fn encode(self, field: u32, items: &[impl ListItem]) -> Bytes {
        let mut encoded = Vec::with_capacity(self.bytes);
        message::encode_repeated(field, items, &mut encoded);
        assert_eq!(encoded.len(), self.bytes, "a part has the length that its message announces");
        encoded.into()
    }

    /// Encodes items that were read again, unless they differ from those that were measured.
    fn encode_checked(self, field: u32, items: &[impl ListItem]) -> Result<Bytes, RequestError> {
        let found = items.iter().map(|item| Self::of(field, item)).fold(Self::default(), Self::and);
        if found == self { Ok(self.encode(field, items)) } else { Err(history_changed()) }
    }

    fn and(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, hash: self.hash.wrapping_add(other.hash) }
    }
}

/// Groups items into parts that have one item or at most `bytes_max`. Returns the indexes of the
/// items in each part, and their measure.
pub(super) fn split(
    items: impl Iterator<Item = SizeAndHash>,
    bytes_max: usize,
) -> Vec<(Range<usize>, SizeAndHash)> {
    let mut parts: Vec<(Range<usize>, SizeAndHash)> = Vec::new();
    for (index, item) in items.enumerate() {
        match parts.last_mut() {
            Some((indexes, part)) if part.bytes + item.bytes <= bytes_max => {
                indexes.end += 1;
                *part = part.and(item);
            }
            _ => parts.push((index..index + 1, item)),
        }
    }
    parts
}
