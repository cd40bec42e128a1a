//! Bulk-loads one B+ tree of a bbolt file from records in ascending order. A page is emitted once
//! it is full, so children precede their parents.
//!
//! The writer runs this code twice: first to plan the file's layout, then to produce its bytes.
//! While planning, elements have lengths but no bytes.

use crate::format::{BRANCH, ELEMENT_BYTES, HEADER_BYTES, Header, LEAF, META_PAGES};

/// The size of the pages that are written.
pub(crate) const PAGE_BYTES: usize = 4_096;
/// A page grows by overflow pages until at most this fraction of it is unused. Otherwise, values of
/// a little more than half a page would double the size of the file.
const UNUSED_DIVISOR: usize = 8;

/// The pages that have been emitted.
#[derive(Debug)]
pub(crate) struct Output {
    /// The ID of the next page.
    pub pages: u64,
    /// The pages that the caller has not taken yet; `None` while planning.
    pub bytes: Option<Vec<u8>>,
}

impl Output {
    pub(crate) fn after_meta_pages(bytes: Option<Vec<u8>>) -> Self {
        Self { pages: META_PAGES, bytes }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Element {
    pub key_bytes: usize,
    pub value_bytes: usize,
    /// The key and the value; empty while planning.
    pub data: Vec<u8>,
    /// Only in a leaf.
    pub flags: u32,
    /// Only in a branch.
    pub child: u64,
}

impl Element {
    fn bytes(&self) -> usize {
        ELEMENT_BYTES + self.key_bytes + self.value_bytes
    }
}

/// The page that is being filled on one level.
#[derive(Debug, Default)]
struct Level {
    elements: Vec<Element>,
    body_bytes: usize,
}

impl Level {
    fn push(&mut self, element: Element) {
        self.body_bytes += element.bytes();
        self.elements.push(element);
    }

    fn pop(&mut self) -> Option<Element> {
        self.elements.pop().inspect(|element| self.body_bytes -= element.bytes())
    }

    fn is_full_before(&self, next: &Element) -> bool {
        let used = HEADER_BYTES + self.body_bytes;
        let size = used.next_multiple_of(PAGE_BYTES);
        used + next.bytes() > size && size - used <= size / UNUSED_DIVISOR
    }

    /// Emits the page, and returns the element by which its parent refers to it.
    fn emit(self, kind: u16, output: &mut Output) -> Element {
        let span = (HEADER_BYTES + self.body_bytes).div_ceil(PAGE_BYTES);
        let id = output.pages;
        output.pages += span as u64;
        if let Some(out) = &mut output.bytes {
            let end = out.len() + span * PAGE_BYTES;
            let count = u16::try_from(self.elements.len()).expect("a page is full long before");
            Header { id, kind, count, overflow: narrow(span - 1) }.encode(out);
            self.encode(kind, out);
            out.resize(end, 0);
        }
        let first = self.elements.first();
        let key_bytes = first.map_or(0, |first| first.key_bytes);
        let key = first.and_then(|first| first.data.get(..key_bytes)).unwrap_or_default();
        Element { key_bytes, data: key.to_vec(), child: id, ..Element::default() }
    }

    fn encode(&self, kind: u16, out: &mut Vec<u8>) {
        let mut offset = self.elements.len() * ELEMENT_BYTES;
        for element in &self.elements {
            let (at, key_bytes) = (narrow(offset), narrow(element.key_bytes));
            if kind == LEAF {
                let fields = [element.flags, at, key_bytes, narrow(element.value_bytes)];
                out.extend(fields.map(u32::to_le_bytes).as_flattened());
            } else {
                out.extend([at, key_bytes].map(u32::to_le_bytes).as_flattened());
                out.extend(element.child.to_le_bytes());
            }
            offset = offset + element.data.len() - ELEMENT_BYTES;
        }
        for element in &self.elements {
            out.extend_from_slice(&element.data);
        }
    }
}

/// A tree that is being built.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    /// From the leaves upward.
    levels: Vec<Level>,
}

impl Tree {
    pub(crate) fn push(&mut self, element: Element, output: &mut Output) {
        self.push_at(0, element, output);
    }

    /// Emits the remaining pages, and returns the ID of the root.
    pub(crate) fn finish(mut self, output: &mut Output) -> u64 {
        let mut height = 0;
        loop {
            let level = self.levels.get_mut(height).map(std::mem::take).unwrap_or_default();
            let is_top = height + 1 >= self.levels.len();
            let element = level.emit(kind_at(height), output);
            if is_top {
                return element.child;
            }
            height += 1;
            self.push_at(height, element, output);
        }
    }

    fn push_at(&mut self, height: usize, element: Element, output: &mut Output) {
        if self.levels.len() == height {
            self.levels.push(Level::default());
        }
        let level = &mut self.levels[height];
        // When bbolt deletes keys, it assumes that every branch has at least two children. So a
        // full branch moves its last child to the next branch, which may receive only one more.
        let is_branch = height > 0;
        if level.is_full_before(&element) && (!is_branch || level.elements.len() > 2) {
            let mut full = std::mem::take(level);
            if is_branch && let Some(last) = full.pop() {
                level.push(last);
            }
            let parent = full.emit(kind_at(height), output);
            self.push_at(height + 1, parent, output);
        }
        self.levels[height].push(element);
    }
}

fn kind_at(height: usize) -> u16 {
    if height == 0 { LEAF } else { BRANCH }
}

fn narrow(number: usize) -> u32 {
    u32::try_from(number).expect("the limits of keys and values keep pages far below 4 GiB")
}
