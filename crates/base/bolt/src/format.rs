//! The layout of a bbolt file, etcd's database. It holds *buckets*, each a B+ tree of keys and
//! values. Numbers are little-endian, as on amd64 and arm64.
//!
//! ```text
//! file      pages of one size; pages 0 and 1 are meta pages
//! page      ID u64 | kind u16 | elements u16 | further pages that it occupies u32 | body
//! meta      magic u32 | version u32 | page size u32 | flags u32 | bucket of all buckets (16 bytes)
//!           | page of the free list u64 | pages in use u64 | transaction ID u64 | FNV-1a u64
//! branch    per element: offset u32 | key length u32 | child page u64; then the keys
//! leaf      per element: flags u32 | offset u32 | key length u32 | value length u32; then each
//!           key, followed by its value
//! bucket    root page u64 | sequence u64; if the root is 0, a leaf page follows inline
//! ```
//! The offset of an element counts from the element itself. A bucket is the value of a leaf element
//! that has the bucket flag. Only meta pages have a checksum.

/// Longest key, bytes.
pub const KEY_BYTES_MAX: usize = 32_768;
/// Longest value that is read or written, bytes. The format allows 2 GiB.
pub const VALUE_BYTES_MAX: usize = 256 << 20;

pub(crate) const HEADER_BYTES: usize = 16;
pub(crate) const ELEMENT_BYTES: usize = 16;
pub(crate) const BUCKET_BYTES: usize = 16;
/// Size of a meta page without its padding.
pub(crate) const META_BYTES: usize = HEADER_BYTES + SUMMED_BYTES + 8;
/// Number of meta pages, which is also the ID of the first other page.
pub(crate) const META_PAGES: u64 = 2;
/// The page sizes that are read, as powers of two.
pub(crate) const PAGE_SHIFTS: std::ops::RangeInclusive<u32> = 9..=24;

pub(crate) const BRANCH: u16 = 1;
pub(crate) const LEAF: u16 = 2;
const META: u16 = 4;
/// The flag of a leaf element whose value is a bucket.
pub(crate) const IS_BUCKET: u32 = 1;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// Makes bbolt find the free pages by itself.
const NO_FREE_LIST: u64 = u64::MAX;
/// Size of the fields of a meta page that its checksum covers.
pub(crate) const SUMMED_BYTES: usize = 56;

/// The start of every page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub id: u64,
    pub kind: u16,
    pub count: u16,
    pub overflow: u32,
}

impl Header {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = Fields(bytes);
        let (id, kind) = (fields.u64()?, fields.u16()?);
        Some(Self { id, kind, count: fields.u16()?, overflow: fields.u32()? })
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.extend(self.id.to_le_bytes());
        out.extend(self.kind.to_le_bytes());
        out.extend(self.count.to_le_bytes());
        out.extend(self.overflow.to_le_bytes());
    }
}

/// The state of a file after one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    pub page_bytes: u32,
    /// The root page of the bucket of all buckets.
    pub root: u64,
    /// All pages in use have lower IDs.
    pub pages: u64,
    pub transaction: u64,
}

impl Meta {
    /// Decodes a meta page; `None` if it is not valid.
    pub(crate) fn decode(page: &[u8]) -> Option<Self> {
        let body = page.get(HEADER_BYTES..)?;
        let mut fields = Fields(body);
        let (magic, version, page_bytes) = (fields.u32()?, fields.u32()?, fields.u32()?);
        let (_flags, root, _sequence) = (fields.u32()?, fields.u64()?, fields.u64()?);
        let (_free_list, pages, transaction) = (fields.u64()?, fields.u64()?, fields.u64()?);
        let is_valid = (magic, version) == (MAGIC, VERSION)
            && fields.u64()? == checksum(body.get(..SUMMED_BYTES)?)
            && page_bytes.is_power_of_two()
            && PAGE_SHIFTS.contains(&page_bytes.ilog2());
        is_valid.then_some(Self { page_bytes, root, pages, transaction })
    }

    /// Appends the whole page `id`.
    pub(crate) fn encode(self, id: u64, out: &mut Vec<u8>) {
        let start = out.len();
        Header { id, kind: META, count: 0, overflow: 0 }.encode(out);
        let mut body = [MAGIC, VERSION, self.page_bytes, 0].map(u32::to_le_bytes).concat();
        let wide = [self.root, 0, NO_FREE_LIST, self.pages, self.transaction];
        body.extend(wide.map(u64::to_le_bytes).concat());
        out.extend(&body);
        out.extend(checksum(&body).to_le_bytes());
        out.resize(start + self.page_bytes as usize, 0);
    }
}

/// Returns the 64-bit FNV-1a hash.
pub(crate) fn checksum(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

/// A reader of consecutive little-endian numbers.
pub(crate) struct Fields<'a>(pub &'a [u8]);

impl Fields<'_> {
    fn u16(&mut self) -> Option<u16> {
        self.take().map(u16::from_le_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (field, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*field)
    }
}
