//! Opens a bbolt file for reading, and looks up its *buckets*, each a B+ tree of keys and values.
//!
//! The file begins with two *meta pages*, of which the newer valid one points to the root tree.

use std::fmt;
use std::sync::Arc;

use crate::format::{BUCKET_BYTES, Fields, META_BYTES, Meta, PAGE_SHIFTS};
use crate::page::{Content, Page, Pages};
use crate::{Cursor, Error, Record, Source};

/// Maximum depth of a tree. A branch has at least two children, so no file needs more.
pub(crate) const DEPTH_MAX: usize = 48;

/// A bbolt file as of its last complete transaction. Clones share the source.
#[derive(Clone)]
pub struct Database(Pages);

/// Keys and their values, in the order of the keys.
#[derive(Clone)]
pub struct Bucket {
    pub(crate) pages: Pages,
    root: Root,
}

#[derive(Clone)]
enum Root {
    Page(u64),
    /// A small bucket stores its one leaf page inside its own header value.
    Inline(Arc<[u8]>),
}

impl Database {
    /// Opens a file by the valid meta page with the higher transaction ID. Bytes after its last
    /// page are ignored. Other pages are checked when they are read.
    ///
    /// # Errors
    /// [`Error::NotBolt`], [`Error::Truncated`], [`Error::Io`].
    pub fn open(source: Arc<dyn Source>) -> Result<Self, Error> {
        let given = source.size_bytes()?;
        let meta_at = |offset: u64| -> Result<Option<Meta>, Error> {
            let mut page = [0; META_BYTES];
            if offset + META_BYTES as u64 <= given {
                source.read_into(&mut page, offset)?;
            }
            Ok(Meta::decode(&page))
        };
        let first = meta_at(0)?;
        let mut second = None;
        // Only a meta page states the page size. Without the first one, every size is tried.
        for size in PAGE_SHIFTS.map(|shift| 1 << shift) {
            if second.is_none() && first.is_none_or(|first| first.page_bytes == size) {
                second = meta_at(size.into())?.filter(|meta| meta.page_bytes == size);
            }
        }
        let newest = second.into_iter().chain(first).max_by_key(|meta| meta.transaction);
        let meta = newest.ok_or(Error::NotBolt)?;
        let expected = meta.pages.saturating_mul(meta.page_bytes.into());
        if given < expected {
            return Err(Error::Truncated { expected, given });
        }
        Ok(Self(Pages { source, meta }))
    }

    /// Returns the top-level bucket called `name`, if there is one.
    ///
    /// # Errors
    /// [`Error`]: the file is corrupt or cannot be read.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket>, Error> {
        let all = Bucket { pages: self.0.clone(), root: Root::Page(self.0.meta.root) };
        let Some(record) = all.record(name)?.filter(|record| record.is_bucket) else {
            return Ok(None);
        };
        let short = Error::Corrupt { page: self.0.meta.root, what: "a bucket has no header" };
        let (header, inline) = record.value.split_at_checked(BUCKET_BYTES).ok_or(short)?;
        let root = match Fields(header).u64() {
            Some(0) | None => Root::Inline(inline.into()),
            Some(id) => Root::Page(id),
        };
        Ok(Some(Bucket { pages: self.0.clone(), root }))
    }
}

impl Bucket {
    /// Returns the records whose keys are at or after `from`; an empty `from` stands for all.
    pub fn records(&self, from: &[u8]) -> Cursor {
        Cursor::new(self.clone(), from)
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// [`Error`]: the file is corrupt or cannot be read.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.record(key)?.filter(|record| !record.is_bucket).map(|record| record.value))
    }

    /// Returns the record with the highest key. Cost: two descents of the tree.
    ///
    /// # Errors
    /// [`Error`]: the file is corrupt or cannot be read.
    pub fn last(&self) -> Result<Option<Record>, Error> {
        let last_from = |from: &[u8]| self.records(from).try_fold(None, |_, one| one.map(Some));
        let mut page = self.root_page()?;
        for _ in 0..DEPTH_MAX {
            let Some(element) = page.elements.last() else { break };
            match element.content {
                Content::Child(child) => page = Page::read(&self.pages, child)?,
                _ => return last_from(&page.bytes(&self.pages, &element.key)?),
            }
        }
        // The last leaf is empty, or the tree has a cycle, which the cursor reports.
        last_from(&[])
    }

    fn record(&self, key: &[u8]) -> Result<Option<Record>, Error> {
        Ok(self.records(key).next().transpose()?.filter(|record| record.key == key))
    }

    pub(crate) fn root_page(&self) -> Result<Page, Error> {
        match &self.root {
            Root::Page(id) => Page::read(&self.pages, *id),
            Root::Inline(bytes) => Page::inline(bytes),
        }
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Database").field(&self.0.meta).finish()
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bucket").finish_non_exhaustive()
    }
}
