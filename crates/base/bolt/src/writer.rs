//! Writes a bbolt file as a stream, in two passes over the same buckets (named B+ trees) and
//! records.
//!
//! The meta pages come first but state the root and the size. So a [`Planner`] computes both from
//! the lengths of the records, and a [`Writer`] then takes their bytes. The file has no free pages
//! and no free list.

use crate::format::{BUCKET_BYTES, IS_BUCKET, META_PAGES, Meta};
use crate::tree::{Element, Output, PAGE_BYTES, Tree};
use crate::{KEY_BYTES_MAX, VALUE_BYTES_MAX, WriteError};

/// The result of planning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// The exact size of the file, a multiple of 4,096.
    pub fn size_bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// The first pass, which takes the lengths of the records.
#[derive(Debug)]
pub struct Planner(Buckets);

impl Default for Planner {
    fn default() -> Self {
        Self(Buckets::new(None))
    }
}

impl Planner {
    /// Begins the next bucket.
    ///
    /// # Errors
    /// [`WriteError`]: the name is not valid, or does not sort after the previous one.
    pub fn bucket(&mut self, name: &[u8]) -> Result<(), WriteError> {
        self.0.begin(name)
    }

    /// Adds a record to the current bucket.
    ///
    /// # Errors
    /// [`WriteError`]: a length is not valid, or there is no bucket.
    pub fn record(&mut self, key_bytes: usize, value_bytes: usize) -> Result<(), WriteError> {
        self.0.push(Element { key_bytes, value_bytes, ..Element::default() })
    }

    /// Returns the layout of the file.
    pub fn finish(mut self) -> Layout {
        self.0.finish()
    }
}

/// The second pass, which takes the records and produces the bytes of the file.
#[derive(Debug)]
pub struct Writer {
    layout: Layout,
    buckets: Buckets,
    /// The last key of the current bucket, or empty.
    last_key: Vec<u8>,
}

impl Writer {
    /// Begins the file that `layout` was planned for.
    pub fn new(layout: Layout) -> Self {
        let mut bytes = Vec::new();
        let Layout { root, pages } = layout;
        for id in 0..META_PAGES {
            // bbolt writes transaction `n` to meta page `n % 2`.
            let meta = Meta { page_bytes: PAGE_BYTES as u32, root, pages, transaction: id };
            meta.encode(id, &mut bytes);
        }
        Self { layout, buckets: Buckets::new(Some(bytes)), last_key: Vec::new() }
    }

    /// Begins the next bucket.
    ///
    /// # Errors
    /// As [`Planner::bucket`].
    pub fn bucket(&mut self, name: &[u8]) -> Result<(), WriteError> {
        self.last_key.clear();
        self.buckets.begin(name)
    }

    /// Adds a record to the current bucket.
    ///
    /// # Errors
    /// As [`Planner::record`], or the key does not sort after the previous one.
    pub fn record(&mut self, key: &[u8], value: &[u8]) -> Result<(), WriteError> {
        if !key.is_empty() && key <= self.last_key.as_slice() {
            return Err(WriteError::Order);
        }
        key.clone_into(&mut self.last_key);
        let (key_bytes, value_bytes, data) = (key.len(), value.len(), [key, value].concat());
        self.buckets.push(Element { key_bytes, value_bytes, data, ..Element::default() })
    }

    /// Takes the pages that are complete. They stay in memory until then.
    pub fn take(&mut self) -> Vec<u8> {
        self.buckets.output.bytes.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the rest of the file.
    ///
    /// # Errors
    /// [`WriteError::Unplanned`]: the meta pages that were emitted are wrong.
    pub fn finish(mut self) -> Result<Vec<u8>, WriteError> {
        if self.buckets.finish() != self.layout {
            return Err(WriteError::Unplanned);
        }
        Ok(self.take())
    }
}

/// The state that both passes have.
#[derive(Debug)]
struct Buckets {
    output: Output,
    /// The bucket of all buckets.
    all: Tree,
    /// The current bucket and its name.
    current: Option<(Vec<u8>, Tree)>,
}

impl Buckets {
    fn new(bytes: Option<Vec<u8>>) -> Self {
        Self { output: Output::after_meta_pages(bytes), all: Tree::default(), current: None }
    }

    fn begin(&mut self, name: &[u8]) -> Result<(), WriteError> {
        check_key(name.len())?;
        if self.current.as_ref().is_some_and(|(previous, _)| name <= previous.as_slice()) {
            return Err(WriteError::Order);
        }
        self.close_current();
        self.current = Some((name.to_vec(), Tree::default()));
        Ok(())
    }

    fn push(&mut self, element: Element) -> Result<(), WriteError> {
        check_key(element.key_bytes)?;
        if element.value_bytes > VALUE_BYTES_MAX {
            return Err(WriteError::ValueLength(element.value_bytes));
        }
        let (_, tree) = self.current.as_mut().ok_or(WriteError::Order)?;
        tree.push(element, &mut self.output);
        Ok(())
    }

    fn close_current(&mut self) {
        let Some((mut data, tree)) = self.current.take() else { return };
        let key_bytes = data.len();
        data.extend(tree.finish(&mut self.output).to_le_bytes());
        data.resize(key_bytes + BUCKET_BYTES, 0);
        let element =
            Element { key_bytes, value_bytes: BUCKET_BYTES, data, flags: IS_BUCKET, child: 0 };
        self.all.push(element, &mut self.output);
    }

    fn finish(&mut self) -> Layout {
        self.close_current();
        let root = std::mem::take(&mut self.all).finish(&mut self.output);
        Layout { root, pages: self.output.pages }
    }
}

fn check_key(bytes: usize) -> Result<(), WriteError> {
    if (1..=KEY_BYTES_MAX).contains(&bytes) { Ok(()) } else { Err(WriteError::KeyLength(bytes)) }
}
