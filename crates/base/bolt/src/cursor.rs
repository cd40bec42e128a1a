//! Iterates over the B+ tree of a bbolt bucket in key order, and checks that order as it proceeds.

use std::fmt;

use crate::database::DEPTH_MAX;
use crate::page::{Content, Page};
use crate::{Bucket, Error};

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The key, which is not empty.
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    /// Whether the value is the header of a nested bucket.
    pub is_bucket: bool,
}

/// The records of a bucket, by strictly ascending keys. An error is its last item.
pub struct Cursor {
    bucket: Bucket,
    /// Records before this key are skipped.
    from: Vec<u8>,
    /// The pages from the root down, each with the index of its next element.
    path: Vec<(Page, usize)>,
    has_started: bool,
    /// The last key of a leaf, or empty. All further keys, also those of branches, must be higher.
    last_leaf_key: Vec<u8>,
    /// The last key of a branch that was followed. No further key may be lower.
    lower_bound: Vec<u8>,
    /// A tree has each page once. Without this bound, branches that share their children could
    /// make the work exponential in the size of the file.
    pages_left: u64,
}

impl Cursor {
    pub(crate) fn new(bucket: Bucket, from: &[u8]) -> Self {
        Self {
            pages_left: bucket.pages.meta.pages,
            bucket,
            from: from.to_vec(),
            path: Vec::new(),
            has_started: false,
            last_leaf_key: Vec::new(),
            lower_bound: Vec::new(),
        }
    }

    /// Each iteration consumes an element or leaves a page, so `pages_left` bounds the loop.
    fn advance(&mut self) -> Result<Option<Record>, Error> {
        if !std::mem::replace(&mut self.has_started, true) {
            self.enter(self.bucket.root_page()?)?;
        }
        while let Some((page, next)) = self.path.last_mut() {
            let Some(element) = page.elements.get(*next) else {
                self.path.pop();
                continue;
            };
            *next += 1;
            let pages = &self.bucket.pages;
            let key = page.bytes(pages, &element.key)?;
            if key <= self.last_leaf_key || key < self.lower_bound {
                return Err(Error::Corrupt { page: page.id, what: "its keys are out of order" });
            }
            match &element.content {
                Content::Child(child) => {
                    let child = Page::read(pages, *child)?;
                    self.lower_bound = key;
                    self.enter(child)?;
                }
                _ if key < self.from => self.last_leaf_key = key,
                Content::Value(range) | Content::Bucket(range) => {
                    self.last_leaf_key.clone_from(&key);
                    let is_bucket = matches!(element.content, Content::Bucket(_));
                    return Ok(Some(Record { key, value: page.bytes(pages, range)?, is_bucket }));
                }
            }
        }
        Ok(None)
    }

    fn enter(&mut self, page: Page) -> Result<(), Error> {
        let corrupt = |what| Error::Corrupt { page: page.id, what };
        if self.path.len() == DEPTH_MAX {
            return Err(corrupt("its tree is too deep or has a cycle"));
        }
        let left = self.pages_left.checked_sub(page.span);
        self.pages_left = left.ok_or_else(|| corrupt("its tree refers to a page twice"))?;
        let first = self.first_wanted(&page)?;
        self.path.push((page, first));
        Ok(())
    }

    /// Returns the index of the first child that can have keys at or after `from`; 0 for a leaf.
    fn first_wanted(&self, page: &Page) -> Result<usize, Error> {
        let mut first = 0;
        for (index, element) in page.elements.iter().enumerate().skip(1) {
            let is_child = matches!(element.content, Content::Child(_));
            if !is_child || page.bytes(&self.bucket.pages, &element.key)? > self.from {
                break;
            }
            first = index;
        }
        Ok(first)
    }
}

impl Iterator for Cursor {
    type Item = Result<Record, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().inspect_err(|_| self.path.clear()).transpose()
    }
}

impl fmt::Debug for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cursor").field("depth", &self.path.len()).finish_non_exhaustive()
    }
}
