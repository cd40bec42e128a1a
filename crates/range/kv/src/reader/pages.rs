//! Scans an interval of keys in pages.
//!
//! A *range* is a shard, and owns a *span* of the key hashes. After a split, its files still hold
//! the keys of the other half. A scan skips those, and expired keys. All pages can be read at the
//! same *read point* (a revision and a time), so that together they show one state.

use std::ops::ControlFlow;

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_lsm::{Family, ReadPoint};
use holdfast_model::Revision;
use holdfast_model::limits::{SCAN_PAGE_BYTES_MAX, SCAN_PAGE_KEYS_MAX};

use super::{At, ReadView, Reader};
use crate::write_buffer::{Visit, decode, interval};
use crate::{Entry, Result};

/// Maximum number of keys that one page examines, including hidden ones and those outside the span.
const PAGE_EXAMINED_MAX: usize = 10_000;

/// The parameters of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRequest {
    /// First key.
    pub start: Bytes,
    /// First key after the interval; empty means no upper bound.
    pub end: Bytes,
    /// Maximum number of entries of the page; capped at `SCAN_PAGE_KEYS_MAX`, which is also the
    /// meaning of 0.
    pub limit: usize,
    /// Maximum size of the page in bytes; capped at `SCAN_PAGE_BYTES_MAX`, which is also the
    /// meaning of 0. The first entry always fits.
    pub bytes_max: usize,
    /// Whether to leave out a first entry that alone exceeds `bytes_max`: the page is then empty
    /// and sets `next_is_long`. For callers that hold pages of many ranges at once.
    pub spares_long: bool,
    /// Whether to leave out values.
    pub keys_only: bool,
    /// Whether to scan downwards from the last key.
    pub reverse: bool,
    /// The state to read.
    pub at: At,
}

impl ScanRequest {
    /// Returns a request for the first page of all keys of `[start, end)` in the current state.
    pub fn new(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self {
            start: start.into(),
            end: end.into(),
            limit: 0,
            bytes_max: 0,
            spares_long: false,
            keys_only: false,
            reverse: false,
            at: At::Current,
        }
    }
}

/// One page of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// In scan order. May be empty although more follow, if many keys were hidden.
    pub entries: Vec<Entry>,
    /// The next page's `start`, or its `end` in reverse. None on the last page.
    pub resume: Option<Bytes>,
    /// Whether the next entry was left out because of its length; `resume` is its position.
    pub next_is_long: bool,
    /// The read point of the page; pass it as `At::Point` for the next.
    pub point: ReadPoint,
}

impl Reader {
    /// Returns one page of the keys of an interval, in order.
    ///
    /// # Errors
    /// As [`Reader::get`]. Keys outside the span are no error; they are left out.
    pub fn scan(&self, request: &ScanRequest) -> Result<Page> {
        let limit = match request.limit {
            0 => SCAN_PAGE_KEYS_MAX,
            limit => limit.min(SCAN_PAGE_KEYS_MAX),
        };
        let bytes_max = match request.bytes_max {
            0 => SCAN_PAGE_BYTES_MAX,
            bytes => bytes.min(SCAN_PAGE_BYTES_MAX),
        };
        self.read_at(request.at, |view| {
            let entries = Vec::new();
            let point = view.point;
            let mut page = Page { entries, resume: None, next_is_long: false, point };
            let mut bytes = 0;
            let resume = self.visit_entries(view, request, PAGE_EXAMINED_MAX, |entry| {
                // The size of the key and the value, plus a fixed overhead.
                let weight = entry.weight();
                let full = page.entries.len() == limit || bytes + weight > bytes_max;
                if full && (!page.entries.is_empty() || request.spares_long) {
                    page.next_is_long = page.entries.is_empty();
                    let key = entry.key;
                    page.resume = Some(if request.reverse { successor(&key) } else { key });
                    return Visit::Stop;
                }
                bytes += weight;
                page.entries.push(entry);
                Visit::Continue
            })?;
            Ok(Page { resume: page.resume.or(resume), ..page })
        })
    }

    /// Visits visible entries until `take` returns [`Visit::Stop`]. If `examined_max` keys were
    /// examined before that, returns the position to continue from.
    pub(super) fn visit_entries(
        &self,
        view: &ReadView,
        request: &ScanRequest,
        examined_max: usize,
        mut take: impl FnMut(Entry) -> Visit,
    ) -> Result<Option<Bytes>> {
        if !request.end.is_empty() && request.end <= request.start {
            return Ok(None);
        }
        let bounds = interval(&request.start, &request.end);
        let scan = if request.reverse {
            self.engine.scan(Family::Data, bounds, view.point, true)?
        } else {
            // A forward scan that avoids reading old versions, where the tables allow that.
            self.engine.list(bounds, view.point)?
        };
        // The scan stops if the caller cancels the read.
        let scan = scan.while_wanted(self.is_wanted.clone());
        let mut examined = 0;
        let mut examine = |entry: Entry| -> Result<ControlFlow<Option<Bytes>>> {
            examined += 1;
            self.check_cancelled(examined)?;
            // The first clone of a key allocates, so only the last one is cloned.
            let resume = (examined >= examined_max)
                .then(|| if request.reverse { entry.key.clone() } else { successor(&entry.key) });
            if view.is_visible(&entry) && view.config.owns(&entry.key) && take(entry) == Visit::Stop
            {
                return Ok(ControlFlow::Break(None));
            }
            Ok(if resume.is_some() {
                ControlFlow::Break(resume)
            } else {
                ControlFlow::Continue(())
            })
        };
        if request.keys_only && !request.reverse {
            // A head is the metadata of a record, without its value.
            let mut end = Ok(None);
            scan.visit_heads(|key, seq, head| {
                match Entry::decode_head(key, Revision(seq), head).and_then(&mut examine) {
                    Ok(ControlFlow::Continue(())) => return true,
                    Ok(ControlFlow::Break(resume)) => end = Ok(resume),
                    Err(error) => end = Err(error),
                }
                false
            })?;
            return end;
        }
        for found in scan {
            let (key, record) = found?;
            let entry = if request.keys_only {
                Entry::decode_head(key, Revision(record.seq), &record.value)?
            } else {
                decode(key, record)?
            };
            if let ControlFlow::Break(resume) = examine(entry)? {
                return Ok(resume);
            }
        }
        Ok(None)
    }
}

/// The smallest key after `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}
