//! Reads one branch or leaf page of a bbolt B+ tree, and checks its elements against its bounds.

use std::ops::Range;
use std::sync::Arc;

use crate::format::{
    BRANCH, ELEMENT_BYTES, Fields, HEADER_BYTES, Header, IS_BUCKET, LEAF, META_PAGES, Meta,
};
use crate::{Error, KEY_BYTES_MAX, Source, VALUE_BYTES_MAX};

/// Maximum bytes of a page kept in memory: enough for all elements. The rest is read on demand.
const BUFFER_BYTES_MAX: u64 = (HEADER_BYTES + ELEMENT_BYTES * u16::MAX as usize) as u64;

/// The pages of a file. All pages that its meta page counts lie within the source.
#[derive(Clone)]
pub(crate) struct Pages {
    pub source: Arc<dyn Source>,
    pub meta: Meta,
}

/// The byte range of a key in its page, and the key's value or child page.
#[derive(Clone, Debug)]
pub(crate) struct Element {
    pub key: Range<u64>,
    pub content: Content,
}

#[derive(Clone, Debug)]
pub(crate) enum Content {
    Child(u64),
    Value(Range<u64>),
    /// The header of a bucket, which is a nested B+ tree.
    Bucket(Range<u64>),
}

pub(crate) struct Page {
    pub id: u64,
    /// Number of pages of the file that it occupies.
    pub span: u64,
    pub elements: Vec<Element>,
    /// Its first bytes, or all of them.
    buffer: Vec<u8>,
}

impl Page {
    /// Reads the page `id`.
    pub(crate) fn read(pages: &Pages, id: u64) -> Result<Self, Error> {
        let corrupt = |what| Error::Corrupt { page: id, what };
        if !(META_PAGES..pages.meta.pages).contains(&id) {
            return Err(corrupt("it is not among the pages in use"));
        }
        let page_bytes = u64::from(pages.meta.page_bytes);
        let mut buffer = vec![0; page_bytes.min(BUFFER_BYTES_MAX) as usize];
        pages.source.read_into(&mut buffer, id * page_bytes)?;
        let header = Header::decode(&buffer).filter(|header| header.id == id);
        let header = header.ok_or_else(|| corrupt("it has the ID of another page"))?;
        let span = u64::from(header.overflow) + 1;
        if span > pages.meta.pages - id {
            return Err(corrupt("it extends beyond the pages in use"));
        }
        let (bytes, first) = (span * page_bytes, buffer.len());
        buffer.resize(bytes.min(BUFFER_BYTES_MAX) as usize, 0);
        let rest = buffer.get_mut(first..).unwrap_or_default();
        pages.source.read_into(rest, id * page_bytes + first as u64)?;
        let elements = elements(header, &buffer, bytes).map_err(corrupt)?;
        Ok(Self { id, span, elements, buffer })
    }

    /// Decodes the page of an inline bucket: a tree so small that its leaf is stored in its parent.
    pub(crate) fn inline(bytes: &[u8]) -> Result<Self, Error> {
        let corrupt = |what| Error::Corrupt { page: 0, what };
        let header = Header::decode(bytes).filter(|header| header.kind == LEAF);
        let header = header.ok_or_else(|| corrupt("an inline bucket has no leaf"))?;
        let elements = elements(header, bytes, bytes.len() as u64).map_err(corrupt)?;
        Ok(Self { id: 0, span: 0, elements, buffer: bytes.to_vec() })
    }

    /// Returns the bytes in `range`, which must be the key or value of one of the page's elements.
    pub(crate) fn bytes(&self, pages: &Pages, range: &Range<u64>) -> Result<Vec<u8>, Error> {
        let length = range.end - range.start;
        if length > VALUE_BYTES_MAX as u64 {
            return Err(Error::ValueTooLarge(length));
        }
        if let Some(bytes) = self.buffer.get(range.start as usize..range.end as usize) {
            return Ok(bytes.to_vec());
        }
        let mut bytes = vec![0; length as usize];
        let start = self.id * u64::from(pages.meta.page_bytes);
        pages.source.read_into(&mut bytes, start + range.start)?;
        Ok(bytes)
    }
}

/// Decodes the elements of a page of `bytes` that starts with `buffer`. Their keys and values must
/// not overlap, or a small file could yield the same large value many times.
fn elements(header: Header, buffer: &[u8], bytes: u64) -> Result<Vec<Element>, &'static str> {
    let count = usize::from(header.count);
    if header.kind != LEAF && (header.kind != BRANCH || count == 0) {
        return Err("it is neither a leaf nor a branch with children");
    }
    let mut fields = Fields(buffer.get(HEADER_BYTES..).unwrap_or_default());
    let mut used = (HEADER_BYTES + count * ELEMENT_BYTES) as u64;
    let mut elements = Vec::with_capacity(count.min(buffer.len() / ELEMENT_BYTES));
    for index in 0..count {
        let at = (HEADER_BYTES + index * ELEMENT_BYTES) as u64;
        let decoded = match header.kind {
            LEAF => leaf_element(&mut fields, at),
            _ => branch_element(&mut fields, at),
        };
        let element = decoded.ok_or("it has more elements than fit")?;
        let end = match &element.content {
            Content::Child(_) => element.key.end,
            Content::Value(range) | Content::Bucket(range) => range.end,
        };
        if element.key.start < used || end > bytes {
            return Err("an element overlaps another one or the end of the page");
        }
        if !(1..=KEY_BYTES_MAX as u64).contains(&(element.key.end - element.key.start)) {
            return Err("a key is empty or too long");
        }
        used = end;
        elements.push(element);
    }
    Ok(elements)
}

fn leaf_element(fields: &mut Fields<'_>, at: u64) -> Option<Element> {
    let flags = fields.u32()?;
    let start = at + u64::from(fields.u32()?);
    let middle = start + u64::from(fields.u32()?);
    let value = middle..middle + u64::from(fields.u32()?);
    let content = match flags & IS_BUCKET {
        0 => Content::Value(value),
        _ => Content::Bucket(value),
    };
    Some(Element { key: start..middle, content })
}

fn branch_element(fields: &mut Fields<'_>, at: u64) -> Option<Element> {
    let start = at + u64::from(fields.u32()?);
    let key = start..start + u64::from(fields.u32()?);
    Some(Element { key, content: Content::Child(fields.u64()?) })
}
