//! The codec between messages and gRPC frames: prost, with typed errors and small buffers.
//!
//! tonic's own codec reports a message that does not decode as INTERNAL without details, and
//! allocates 8 KiB twice per request before a byte has arrived. Here a client that sends a
//! malformed message gets an error that says so, and the typical request has only 250 bytes.
//!
//! An empty list item takes two bytes of a frame and a hundred times as much once decoded. To bound
//! memory, servers count the fields of a request before they decode it. A `Shape` says which fields
//! of a message type are nested messages, whose fields count too.

use std::marker::PhantomData;

use bytes::Buf;
use holdfast_model::limits::{BATCH_OPERATIONS_MAX, TRANSACTION_OPERATIONS_RAISED_MAX};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::shape::{ETCDSERVERPB_TXNREQUEST, Shape};
use crate::v1::{ErrorCode, ErrorInfo};

/// First allocation of an encode or decode buffer, bytes; it grows to what a message needs.
const BUFFER_BYTES: usize = 1024;
/// The same for the streams from other nodes. tonic allocates a new buffer unless the current one
/// can hold a message twice, so with a smaller size each frame with a log entry would allocate.
const PEER_BUFFER_BYTES: usize = 2 * 1024;
/// Number of encoded bytes after which a stream yields them to the transport.
const YIELD_BYTES: usize = 32 * 1024;
/// Maximum number of fields of a request, counting those of nested messages and each item of a
/// list. It is far above the API's limits on items, so that a request that exceeds one of those by
/// mistake gets the more specific error.
pub(crate) const REQUEST_FIELDS_MAX: usize = 64 * BATCH_OPERATIONS_MAX;
/// The same for an etcd transaction, whose keyspace is not known yet: enough for a compare and two
/// puts for each operation that a keyspace can allow.
const ETCD_TXN_FIELDS_MAX: usize = 16 * TRANSACTION_OPERATIONS_RAISED_MAX;

/// Returns the sizes of the buffers in which messages are encoded and decoded.
pub(crate) fn settings() -> BufferSettings {
    BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
}

/// Decodes a whole frame, which must be contiguous in `frame`. If `shape` is given, the number of
/// its fields is limited.
pub(crate) fn decode<U>(mut frame: impl Buf, shape: Option<&'static Shape>) -> Result<U, Status>
where
    U: Message + Default,
{
    check_fields(frame.chunk(), shape)?;
    // This does not copy. prost's decoder is compiled once per buffer type, and other callers
    // already decode from `Bytes`.
    let frame = frame.copy_to_bytes(frame.remaining());
    U::decode(frame).map_err(malformed)
}

fn check_fields(frame: &[u8], shape: Option<&'static Shape>) -> Result<(), Status> {
    let is_etcd_txn =
        shape.is_some_and(|shape| std::ptr::eq(shape, &raw const ETCDSERVERPB_TXNREQUEST));
    let fields_max = if is_etcd_txn { ETCD_TXN_FIELDS_MAX } else { REQUEST_FIELDS_MAX };
    if !shape.is_some_and(|shape| shape.has_more_fields(frame, fields_max)) {
        return Ok(());
    }
    Err(crate::status_of(ErrorInfo {
        code: ErrorCode::TooLarge.into(),
        message: format!("request exceeds the limit of {fields_max} fields"),
        bound: fields_max as u64,
        ..ErrorInfo::default()
    }))
}

fn malformed(error: DecodeError) -> Status {
    crate::status_of(ErrorInfo {
        code: ErrorCode::Malformed.into(),
        message: format!("message could not be decoded: {error}"),
        ..ErrorInfo::default()
    })
}

/// The codec of every service; encodes `T`, decodes `U`.
///
/// A message that does not decode fails with INVALID_ARGUMENT and [`ErrorCode::Malformed`]. In a
/// client, this status can also mean that the *response* was malformed.
#[derive(Clone, Debug)]
pub struct Codec<T, U> {
    types: PhantomData<(T, U)>,
    /// The shape of the messages to decode, if their fields are limited.
    shape: Option<&'static Shape>,
    /// First allocation of the buffer in which they are decoded, bytes.
    buffer_bytes: usize,
}

impl<T, U> Codec<T, U> {
    /// Returns the codec of a server that any client may call, for requests of `shape`: one with
    /// too many fields is refused with [`ErrorCode::TooLarge`] before it is decoded.
    ///
    /// Responses need no such limit, and some exceed it: the keys of a lease, the events of a
    /// watch.
    pub(crate) fn of_requests(self, shape: &'static Shape) -> Self {
        Self { shape: Some(shape), ..self }
    }

    /// Returns the codec of a server that other nodes call.
    pub(crate) fn of_peers(self) -> Self {
        Self { buffer_bytes: PEER_BUFFER_BYTES, ..self }
    }
}

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self { types: PhantomData, shape: None, buffer_bytes: BUFFER_BYTES }
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProtobufEncoder<T>;
    type Decoder = ProtobufDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProtobufEncoder { item: PhantomData }
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProtobufDecoder { item: PhantomData, shape: self.shape, buffer_bytes: self.buffer_bytes }
    }
}

/// Encodes `T`.
#[derive(Clone, Debug)]
pub struct ProtobufEncoder<T> {
    item: PhantomData<T>,
}

impl<T: Message> Encoder for ProtobufEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        // A buffer that grows while it is filled is copied each time, and ends up to twice as long.
        buffer.reserve(item.encoded_len());
        item.encode_raw(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}

/// Decodes `U`; `bytes` fields are slices of the frame.
#[derive(Clone, Debug)]
pub struct ProtobufDecoder<U> {
    item: PhantomData<U>,
    shape: Option<&'static Shape>,
    buffer_bytes: usize,
}

impl<U: Message + Default> ProtobufDecoder<U> {
    /// Decodes a whole frame, which must be contiguous in `frame`.
    fn message(&self, frame: impl Buf) -> Result<U, Status> {
        decode(frame, self.shape)
    }
}

impl<U: Message + Default> Decoder for ProtobufDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        self.message(buffer).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(self.buffer_bytes, YIELD_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use bytes::{Bytes, BytesMut};
    use tonic::codec::{Codec as _, EncodeBody};
    use tonic::codegen::{Body, tokio_stream};

    use super::*;
    use crate::etcd::etcdserverpb::{RequestOp, TxnRequest, TxnResponse, request_op};
    use crate::shape::HOLDFAST_V1_BATCHWRITEREQUEST;
    use crate::v1::{
        BatchWriteItem, BatchWriteRequest, BatchWriteResponse, Condition, Entry, ScanRequest,
        ScanResponse, TxnPut, batch_write_item, condition,
    };

    type BatchCodec = Codec<BatchWriteResponse, BatchWriteRequest>;

    #[test]
    fn an_encoded_message_takes_hardly_more_memory_than_it_is_long() {
        let entry = Entry { value: Bytes::from(vec![7; 100_000]), ..Entry::default() };
        let page = ScanResponse { entries: vec![entry; 5], ..ScanResponse::default() };
        let encoder = Codec::<ScanResponse, ScanRequest>::default().encoder();
        let pages = tokio_stream::once(Ok::<_, Status>(page));
        let frame = {
            let mut body = pin!(EncodeBody::new_client(encoder, pages, None, None));
            match body.as_mut().poll_frame(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Some(Ok(frame))) => frame.into_data().unwrap(),
                _ => panic!("a page is encoded at once"),
            }
        };
        // The body is gone, so this is the buffer itself and no copy.
        let buffer = BytesMut::from(frame);
        let (length, capacity) = (buffer.len(), buffer.capacity());
        assert!(length > 500_000 && capacity < length + length / 8, "{length} of {capacity} bytes");
    }

    fn is_too_large(status: &Status, fields_max: usize) -> bool {
        let info = crate::error_info(status).unwrap();
        (info.code(), info.bound) == (ErrorCode::TooLarge, fields_max as u64)
    }

    #[test]
    fn a_request_of_countless_empty_items_is_refused_before_it_is_decoded() {
        // The byte after the items cannot be decoded, but the error is about their number.
        let frame = [b"\x12\x00".repeat(8_000_000), vec![0xff]].concat();
        let codec = BatchCodec::default().of_requests(&HOLDFAST_V1_BATCHWRITEREQUEST);
        assert!(is_too_large(
            &codec.clone().decoder().message(frame.as_slice()).unwrap_err(),
            REQUEST_FIELDS_MAX
        ));
        // As many, inside one item.
        let inner =
            TxnRequest { success: vec![RequestOp::default(); 1_000_000], ..Default::default() };
        let request = Some(request_op::Request::RequestTxn(inner));
        let outer = TxnRequest { success: vec![RequestOp { request }], ..Default::default() };
        let codec = Codec::<TxnResponse, TxnRequest>::default();
        let mut decoder = codec.of_requests(&ETCDSERVERPB_TXNREQUEST).decoder();
        let frame = outer.encode_to_vec();
        assert!(is_too_large(&decoder.message(frame.as_slice()).unwrap_err(), ETCD_TXN_FIELDS_MAX));
        decoder.shape = None;
        assert_eq!(decoder.message(frame.as_slice()).unwrap(), outer);
    }

    #[test]
    fn the_largest_allowed_batch_and_larger_answers_are_decoded() {
        let condition = Some(Condition { kind: Some(condition::Kind::IfRevision(1)) });
        let put = TxnPut {
            key: "k".into(),
            // A value is not a message, whatever it looks like.
            value: b"\x12\x00".repeat(100).into(),
            ttl_ms: Some(1),
            lease_id: 1,
            return_previous: true,
            keep_expiry: true,
            initial_ttl_ms: 1,
        };
        let operation = Some(batch_write_item::Operation::Put(put));
        let item = BatchWriteItem { operation, condition, seq: 1 };
        let batch = |count| BatchWriteRequest {
            keyspace: "default".into(),
            items: vec![item.clone(); count],
            ..Default::default()
        };
        let request = batch(BATCH_OPERATIONS_MAX);
        let frame = request.encode_to_vec();
        let mut codec = BatchCodec::default().of_requests(&HOLDFAST_V1_BATCHWRITEREQUEST);
        let decoder = codec.decoder();
        assert_eq!(decoder.message(frame.as_slice()).unwrap(), request);
        let answer = batch(REQUEST_FIELDS_MAX / 4);
        let frame = answer.encode_to_vec();
        assert_eq!(BatchCodec::default().decoder().message(frame.as_slice()).unwrap(), answer);
    }
}
