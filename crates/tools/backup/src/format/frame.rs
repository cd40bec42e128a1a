//! The binary layout of a backup's files. A data object or a manifest is one header followed by
//! *frames*, each of which is compressed, encrypted and checksummed separately.
//!
//! ```text
//! header  magic 8 | version 4 | key ID 8, or zeros | salt 32 | xxh3 of these 8
//! frame   stored length 4 | plain length 4 | kind 1 | compressed 1 | checksum 8 | stored bytes
//! ```
//!
//! Numbers are little-endian. The content of a frame is compressed with LZ4 if that makes it
//! smaller, and then sealed with AES-256-GCM if there is a key. The key of an object is derived
//! from its salt, the nonce is the offset of the frame, and the first ten bytes of the frame are
//! authenticated too. The checksum is the xxh3 of the stored bytes, seeded with that of the salt,
//! the offset and those ten bytes. So even without a key, a frame is valid only at its own offset
//! in its own object.
//!
//! The version is 1. A manifest has version 2 if a key may have a lease of another span. The layout
//! is the same, but releases before 0.4.0 would restore the backup without such keys.

use bytes::{Buf, Bytes};
use ring::aead::{Aad, LessSafeKey, Nonce};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{Key, KeyId};
use crate::{Error, Result};

pub const DATA_MAGIC: [u8; 8] = *b"HFBKDATA";
pub const MANIFEST_MAGIC: [u8; 8] = *b"HFBKMANI";
pub const VERSION: u32 = 1;
pub const REMOTE_LEASES_VERSION: u32 = 2;

pub const HEADER_BYTES: usize = 60;
pub const SALT_BYTES: usize = 32;
pub const FRAME_HEADER_BYTES: usize = 18;
const TAG_BYTES: usize = 16;
/// The highest factor by which LZ4 can shrink data.
const COMPRESSION_RATIO_MAX: usize = 256;

/// The content of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// Length-delimited records.
    Records = 1,
    /// Records, the last of which has its value in the next frame.
    RecordsBeforeValue = 2,
    /// One large value.
    Value = 3,
    /// The first part of a manifest.
    Summary = 4,
    /// The second part of a manifest.
    Contents = 5,
}

/// The header of an object.
pub struct Header {
    pub version: u32,
    pub key_id: Option<KeyId>,
    pub salt: [u8; SALT_BYTES],
}

/// A compressed frame that has not been appended to an object yet.
pub struct CompressedFrame {
    kind: FrameKind,
    plain_bytes: usize,
    content: Bytes,
}

/// The header of a frame. Nothing in it is trustworthy before [`FrameCodec::open`] has succeeded.
#[derive(Clone, Copy)]
pub struct FrameHeader {
    pub kind: FrameKind,
    stored_bytes: usize,
    plain_bytes: usize,
    is_compressed: bool,
    checksum: u64,
}

/// Encrypts and checksums the frames of one object, which binds them to that object.
pub struct FrameCodec {
    salt: Bytes,
    cipher: Option<LessSafeKey>,
}

impl Header {
    pub fn encode(&self, magic: [u8; 8], out: &mut Vec<u8>) {
        assert!(out.is_empty());
        out.extend(magic);
        out.extend(self.version.to_le_bytes());
        out.extend(self.key_id.map_or([0; 8], |id| id.0));
        out.extend(self.salt);
        out.extend(xxh3_64(out).to_le_bytes());
    }

    pub fn decode(magic: [u8; 8], content: &[u8], object: &str) -> Result<Self> {
        let Some(mut rest) = content.get(..HEADER_BYTES) else {
            return Err(Error::corrupt(object, format!("it has only {} bytes", content.len())));
        };
        let checksum = xxh3_64(rest.split_at(HEADER_BYTES - 8).0);
        if rest.get_u64_le().to_le_bytes() != magic {
            return Err(Error::corrupt(object, "it does not begin with the magic number"));
        }
        let version = rest.get_u32_le();
        let key_id = rest.get_u64_le();
        let mut salt = [0; SALT_BYTES];
        rest.copy_to_slice(&mut salt);
        if rest.get_u64_le() != checksum {
            return Err(Error::corrupt(object, "the checksum of its header does not match"));
        }
        if !(VERSION..=REMOTE_LEASES_VERSION).contains(&version) {
            return Err(Error::TooNew { object: object.to_owned(), version });
        }
        Ok(Self { version, key_id: (key_id != 0).then_some(KeyId(key_id.to_le_bytes())), salt })
    }
}

impl CompressedFrame {
    pub fn new(kind: FrameKind, plain: Bytes) -> Self {
        let plain_bytes = plain.len();
        let compressed = lz4_flex::block::compress(&plain);
        let content = if compressed.len() < plain_bytes { compressed.into() } else { plain };
        Self { kind, plain_bytes, content }
    }

    /// Returns an upper bound on the size of the frame in an object.
    pub fn bytes_max(&self) -> usize {
        FRAME_HEADER_BYTES + self.content.len() + TAG_BYTES
    }
}

impl FrameHeader {
    /// Decodes the start of `content`, a frame that may have up to `plain_bytes_max` of content.
    pub fn decode(content: &[u8], plain_bytes_max: usize) -> Result<Self, &'static str> {
        let mut rest = content.get(..FRAME_HEADER_BYTES).ok_or("is truncated")?;
        let stored_bytes = rest.get_u32_le() as usize;
        let plain_bytes = rest.get_u32_le() as usize;
        let code = rest.get_u8();
        let kinds = [
            FrameKind::Records,
            FrameKind::RecordsBeforeValue,
            FrameKind::Value,
            FrameKind::Summary,
            FrameKind::Contents,
        ];
        let kind = kinds.into_iter().find(|kind| *kind as u8 == code);
        let compressed = rest.get_u8();
        let is_plausible = compressed <= 1
            && plain_bytes <= plain_bytes_max
            && stored_bytes <= plain_bytes + TAG_BYTES
            && plain_bytes <= stored_bytes.saturating_mul(COMPRESSION_RATIO_MAX);
        let kind = kind.filter(|_| is_plausible).ok_or("has an invalid header")?;
        let checksum = rest.get_u64_le();
        Ok(Self { kind, stored_bytes, plain_bytes, is_compressed: compressed == 1, checksum })
    }

    /// Returns the size of the frame, including this header.
    pub fn frame_bytes(&self) -> usize {
        FRAME_HEADER_BYTES + self.stored_bytes
    }

    fn fields(&self) -> Vec<u8> {
        let lengths = [self.stored_bytes, self.plain_bytes].map(|bytes| bytes as u32);
        let lengths = lengths.into_iter().flat_map(u32::to_le_bytes);
        lengths.chain([self.kind as u8, self.is_compressed.into()]).collect()
    }
}

impl FrameCodec {
    pub fn new(salt: &[u8], key: Option<&Key>) -> Self {
        Self { salt: Bytes::copy_from_slice(salt), cipher: key.map(|key| key.derive(salt)) }
    }

    /// Appends a frame to `object`, which holds all earlier bytes of the object.
    pub fn append(&self, object: &mut Vec<u8>, frame: &CompressedFrame) {
        let offset = object.len();
        let header = FrameHeader {
            kind: frame.kind,
            stored_bytes: frame.content.len() + self.cipher.as_ref().map_or(0, |_| TAG_BYTES),
            plain_bytes: frame.plain_bytes,
            is_compressed: frame.content.len() < frame.plain_bytes,
            checksum: 0,
        };
        let fields = header.fields();
        object.extend(&fields);
        object.extend([0; 8]);
        let start = object.len();
        object.extend_from_slice(&frame.content);
        if let Some(cipher) = &self.cipher {
            let (nonce, data) = (nonce(offset as u64), Aad::from(&fields));
            let tag = cipher.seal_in_place_separate_tag(nonce, data, &mut object[start..]);
            object.extend(tag.expect("a frame is far below the limit of AES-GCM").as_ref());
        }
        let checksum = self.checksum(offset as u64, &fields, &object[start..]);
        object[start - 8..start].copy_from_slice(&checksum.to_le_bytes());
    }

    /// Returns the content of the frame at `offset`, whose bytes `frame` begins with.
    pub fn open(&self, offset: u64, header: FrameHeader, frame: &[u8]) -> Result<Bytes, &str> {
        let stored = frame.get(FRAME_HEADER_BYTES..header.frame_bytes()).ok_or("is truncated")?;
        let fields = header.fields();
        if self.checksum(offset, &fields, stored) != header.checksum {
            return Err("does not match its checksum");
        }
        let mut content = stored.to_vec();
        if let Some(cipher) = &self.cipher {
            let opened = cipher.open_in_place(nonce(offset), Aad::from(&fields), &mut content);
            let bytes = opened.map_err(|_| "was altered: it fails authentication")?.len();
            content.truncate(bytes);
        }
        if header.is_compressed {
            let plain = lz4_flex::block::decompress(&content, header.plain_bytes);
            content = plain.map_err(|_| "cannot be decompressed")?;
        }
        if content.len() != header.plain_bytes {
            return Err("has the wrong length");
        }
        Ok(content.into())
    }

    fn checksum(&self, offset: u64, fields: &[u8], stored: &[u8]) -> u64 {
        let context = [self.salt.as_ref(), &offset.to_le_bytes(), fields].concat();
        xxh3_64_with_seed(stored, xxh3_64(&context))
    }
}

/// Returns the error for the frame at `offset`.
pub fn corrupt_frame(object: &str, offset: u64, problem: &str) -> Error {
    Error::corrupt(object, format!("the frame at offset {offset} {problem}"))
}

fn nonce(offset: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&offset.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}
