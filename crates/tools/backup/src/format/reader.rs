//! Reads the data of one backup, and checks its objects against the manifest.
//!
//! A *run* is a sorted sequence of records of one *span*, the arc of the hash ring that a range
//! owns. It is stored as compressed *frames* in *extents*, contiguous parts of the backup's data
//! objects. A reader fetches and decodes one frame at a time.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use holdfast_model::Span;
use holdfast_model::limits::REQUEST_BYTES_MAX;
use holdfast_wire::v1::{KeyVersion, SavedAuthRecord, SavedLease};
use ring::digest::{Context, SHA256};

use super::frame::{FRAME_HEADER_BYTES, FrameCodec, FrameHeader, FrameKind, corrupt_frame};
use super::{Extent, Key, MANIFEST, Object, Record, Run, SpanBackup, object_name};
use crate::store::StoreError;
use crate::{Archive, Error, Result};

/// The size of the pieces in which [`Objects::check`] reads.
const CHECK_BYTES: u64 = 8 * 1024 * 1024;

/// The objects of one backup. [`Archive::objects`] returns them.
pub struct Objects {
    pub(crate) archive: Archive,
    pub(crate) directory: String,
    pub(crate) key: Option<Key>,
    pub(crate) objects: Vec<Object>,
}

/// The reader of one run.
///
/// Between calls it holds one frame of about [`FRAME_BYTES`](super::FRAME_BYTES) and its
/// read-ahead, whatever the size of the values. The records share the memory of their frame, so
/// copy the fields that you keep for long. After an error, or if a call is abandoned, drop it.
pub struct RunReader<R> {
    frames: Frames,
    span: Span,
    /// The number of records that are yet to be decoded.
    records_left: u64,
    /// The number of next records that were backed up before the range split. The runs of both
    /// halves share them, so the reader skips those outside `span`.
    shared_left: u64,
    /// The undecoded rest of the current frame, decompressed.
    plain: Bytes,
    /// Whether the last record of this frame has its value in a separate frame, which follows.
    is_before_value: bool,
    /// The next record, which is decoded ahead.
    head: Option<R>,
    /// Whether the next frame is the value of the last record that was decoded.
    is_value_next: bool,
}

/// The frames of a run.
struct Frames {
    objects: Arc<Objects>,
    /// The extents that are left. The first one shrinks as it is read.
    extents: VecDeque<Extent>,
    /// The first bytes of the first extent.
    buffer: Bytes,
    read_ahead_bytes: usize,
}

impl Objects {
    /// Returns a reader of the versions of `span`, by key and then by revision. Each request to the
    /// store fetches up to `read_ahead_bytes` more than the next frame needs.
    pub fn versions(
        self: &Arc<Self>,
        span: &SpanBackup,
        read_ahead_bytes: usize,
    ) -> RunReader<KeyVersion> {
        self.reader(span.span(), &span.versions, read_ahead_bytes)
    }

    /// Returns a reader of the leases of `span`, by ID.
    pub fn leases(
        self: &Arc<Self>,
        span: &SpanBackup,
        read_ahead_bytes: usize,
    ) -> RunReader<SavedLease> {
        self.reader(span.span(), &span.leases, read_ahead_bytes)
    }

    /// Returns a reader of the authentication records of `span`, by name.
    pub fn auth(
        self: &Arc<Self>,
        span: &SpanBackup,
        read_ahead_bytes: usize,
    ) -> RunReader<SavedAuthRecord> {
        self.reader(span.span(), &span.auth, read_ahead_bytes)
    }

    /// Returns the objects, as the manifest lists them.
    pub fn list(&self) -> &[Object] {
        &self.objects
    }

    /// Returns the location of an object for messages.
    pub fn location(&self, index: usize) -> String {
        self.archive.location(&self.name(index))
    }

    /// Returns an error for each object that is missing or has the wrong size. Cost: one listing.
    ///
    /// # Errors
    /// The store cannot be listed.
    pub async fn check_sizes(&self) -> Result<Vec<Error>> {
        let found = self.archive.store().list(&self.directory).await?.objects;
        let problems = self.objects.iter().enumerate().filter_map(|(index, object)| {
            let name = object_name(index);
            let at = found.binary_search_by(|found| found.name.cmp(&name)).ok();
            match at.and_then(|at| found.get(at)) {
                None => Some(StoreError::Missing { object: self.location(index) }.into()),
                Some(found) if found.bytes == object.bytes => None,
                Some(found) => {
                    let problem = format!("it has {} bytes, not {}", found.bytes, object.bytes);
                    Some(Error::corrupt(self.location(index), problem))
                }
            }
        });
        Ok(problems.collect())
    }

    /// Reads a whole object, and compares its size and SHA-256 with the manifest.
    ///
    /// # Errors
    /// The object differs, is missing or cannot be read.
    pub async fn check(&self, index: usize) -> Result<()> {
        let object = self.object(index)?;
        let mut hash = Context::new(&SHA256);
        let mut offset = 0;
        while offset < object.bytes {
            let is_last = object.bytes - offset <= CHECK_BYTES;
            let end = if is_last { object.bytes } else { offset + CHECK_BYTES };
            // One more byte shows whether the object is too long.
            let range = offset..end.saturating_add(is_last.into());
            let piece = self.archive.store().get(&self.name(index), range).await?;
            if piece.len() as u64 != end - offset {
                let is_short = (piece.len() as u64) < end - offset;
                let fault = if is_short { "truncated" } else { "too long" };
                let problem = format!("it is {fault}; it should have {} bytes", object.bytes);
                return Err(Error::corrupt(self.location(index), problem));
            }
            hash.update(&piece);
            offset = end;
        }
        if hash.finish().as_ref() != object.sha256 {
            return Err(Error::corrupt(self.location(index), "its SHA-256 does not match"));
        }
        Ok(())
    }

    fn reader<R>(self: &Arc<Self>, span: Span, run: &Run, read_ahead_bytes: usize) -> RunReader<R> {
        let extents = run.extents.iter().copied().collect();
        let objects = self.clone();
        RunReader {
            frames: Frames { objects, extents, buffer: Bytes::new(), read_ahead_bytes },
            span,
            records_left: run.records,
            shared_left: run.shared_records,
            plain: Bytes::new(),
            is_before_value: false,
            head: None,
            is_value_next: false,
        }
    }

    fn object(&self, index: usize) -> Result<&Object> {
        self.objects.get(index).ok_or_else(|| self.mismatch("refers to an unknown object"))
    }

    fn name(&self, index: usize) -> String {
        format!("{}/{}", self.directory, object_name(index))
    }

    /// Returns the error for a run that is not as the manifest describes it.
    fn mismatch(&self, problem: &str) -> Error {
        let manifest = self.archive.location(&format!("{}/{MANIFEST}", self.directory));
        Error::corrupt(manifest, format!("a run {problem}"))
    }
}

impl<R: Record> RunReader<R> {
    /// Returns the next record with its value, or `None` after the last one.
    ///
    /// # Errors
    /// An object is corrupt, is missing or cannot be read.
    pub async fn next(&mut self) -> Result<Option<R>> {
        self.peek().await?;
        let Some(mut record) = self.head.take() else { return Ok(None) };
        if std::mem::take(&mut self.is_value_next) {
            match (self.frames.next().await?, record.value_mut()) {
                (Some((FrameKind::Value, content)), Some(value)) => *value = content,
                _ => return Err(self.frames.objects.mismatch("lacks a value")),
            }
        }
        Ok(Some(record))
    }

    /// Returns the next record without consuming it. A large value is not loaded, and is empty.
    ///
    /// # Errors
    /// As for [`RunReader::next`].
    pub async fn peek(&mut self) -> Result<Option<&R>> {
        while self.head.is_none() {
            if self.plain.is_empty() && !self.load().await? {
                break;
            }
            let mismatch = |problem| self.frames.objects.mismatch(problem);
            let record = R::decode_length_delimited(&mut self.plain);
            let record = record.map_err(|_| mismatch("has a record that cannot be decoded"))?;
            let left = self.records_left.checked_sub(1);
            self.records_left = left.ok_or_else(|| mismatch("has too many records"))?;
            self.is_value_next = self.is_before_value && self.plain.is_empty();
            let is_shared = self.shared_left > 0;
            self.shared_left -= u64::from(is_shared);
            self.head = Some(record).filter(|record| !is_shared || record.is_in(self.span));
        }
        Ok(self.head.as_ref())
    }

    /// Returns the record that [`RunReader::peek`] has returned, unless it was consumed since.
    pub fn head(&self) -> Option<&R> {
        self.head.as_ref()
    }

    /// Consumes the record that [`RunReader::peek`] has returned, and never loads its large value.
    pub fn skip(&mut self) {
        self.head = None;
    }

    /// Loads the next frame of records, and returns whether there is one.
    async fn load(&mut self) -> Result<bool> {
        self.plain = Bytes::new();
        if std::mem::take(&mut self.is_value_next) {
            self.frames.skip_value().await?;
        }
        match self.frames.next().await? {
            Some((kind @ (FrameKind::Records | FrameKind::RecordsBeforeValue), plain)) => {
                self.plain = plain;
                self.is_before_value = kind == FrameKind::RecordsBeforeValue;
                Ok(true)
            }
            Some(_) => Err(self.frames.objects.mismatch("has a frame of the wrong kind")),
            None if self.records_left > 0 => Err(self.frames.objects.mismatch("lacks records")),
            None => Ok(false),
        }
    }
}

impl Frames {
    async fn next(&mut self) -> Result<Option<(FrameKind, Bytes)>> {
        let Some((extent, header)) = self.header().await? else { return Ok(None) };
        self.fill(extent, header.frame_bytes()).await?;
        let salt = &self.objects.object(extent.object as usize)?.salt;
        let codec = FrameCodec::new(salt, self.objects.key.as_ref());
        let plain = codec.open(extent.offset, header, &self.buffer);
        let plain = plain.map_err(|problem| self.corrupt(extent, problem))?;
        self.advance(header.frame_bytes());
        Ok(Some((header.kind, plain)))
    }

    /// Skips a frame without verifying it. A wrong length is still detected, because it invalidates
    /// the next frame or the count of records.
    async fn skip_value(&mut self) -> Result<()> {
        match self.header().await? {
            Some((_, header)) if header.kind == FrameKind::Value => {
                self.advance(header.frame_bytes());
                Ok(())
            }
            Some((extent, _)) => Err(self.corrupt(extent, "has the wrong kind")),
            None => Err(self.objects.mismatch("lacks a value")),
        }
    }

    /// Returns the header of the next frame, and the rest of the extent that it begins.
    async fn header(&mut self) -> Result<Option<(Extent, FrameHeader)>> {
        let Some(&extent) = self.extents.front() else { return Ok(None) };
        self.fill(extent, FRAME_HEADER_BYTES).await?;
        match FrameHeader::decode(&self.buffer, REQUEST_BYTES_MAX) {
            Ok(header) if header.frame_bytes() as u64 <= extent.bytes => Ok(Some((extent, header))),
            Ok(_) => Err(self.corrupt(extent, "has an invalid length")),
            Err(problem) => Err(self.corrupt(extent, problem)),
        }
    }

    /// Makes the buffer hold at least the first `bytes` of `extent`.
    async fn fill(&mut self, extent: Extent, bytes: usize) -> Result<()> {
        let wanted = bytes.saturating_add(self.read_ahead_bytes).saturating_add(FRAME_HEADER_BYTES);
        let start = extent.offset.saturating_add(self.buffer.len() as u64);
        let end = extent.offset.saturating_add(extent.bytes.min(wanted as u64));
        if self.buffer.len() < bytes && start < end {
            let name = self.objects.name(extent.object as usize);
            let more = self.objects.archive.store().get(&name, start..end).await?;
            let is_first = self.buffer.is_empty();
            self.buffer = if is_first { more } else { [&*self.buffer, &*more].concat().into() };
        }
        if self.buffer.len() < bytes { Err(self.corrupt(extent, "is truncated")) } else { Ok(()) }
    }

    fn advance(&mut self, bytes: usize) {
        self.buffer.advance(bytes.min(self.buffer.len()));
        if self.buffer.len() < bytes {
            // A small remainder must not keep the buffer of a large frame alive.
            self.buffer = Bytes::copy_from_slice(&self.buffer);
        }
        let Some(extent) = self.extents.front_mut() else { return };
        extent.offset = extent.offset.saturating_add(bytes as u64);
        extent.bytes -= bytes as u64;
        if extent.bytes == 0 {
            self.extents.pop_front();
        }
    }

    fn corrupt(&self, at: Extent, problem: &str) -> Error {
        corrupt_frame(&self.objects.location(at.object as usize), at.offset, problem)
    }
}
