//! Pages of keys in order, and counts.

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_lsm::{Family, ReadPoint};
use holdfast_model::limits::{SCAN_PAGE_BYTES_MAX, SCAN_PAGE_KEYS_MAX};

use super::{At, Reader, View};
use crate::working::{decode, interval};
use crate::{Entry, Result, record_expires_at_ms};

/// Maximum number of keys that one page examines, including hidden ones and those outside the span.
const PAGE_EXAMINED_MAX: usize = 10_000;
/// Maximum number of keys that one `count` examines.
const COUNT_EXAMINED_MAX: usize = 100_000;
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

/// Part of a count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountPage<K> {
    /// Number of keys found.
    pub count: u64,
    /// The position to continue from; none if the count is complete.
    pub resume: Option<K>,
    /// The read point of the count.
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
        self.look(request.at, |view| {
            let entries = Vec::new();
            let point = view.point;
            let mut page = Page { entries, resume: None, next_is_long: false, point };
            let mut bytes = 0;
            page.resume = self.walk(view, request, PAGE_EXAMINED_MAX, |mut entry| {
                if request.keys_only {
                    entry.value = Bytes::new();
                }
                let weight = entry.weight();
                let full = page.entries.len() == limit || bytes + weight > bytes_max;
                if full && !page.entries.is_empty() {
                    return false;
                }
                if full && request.spares_long {
                    page.next_is_long = true;
                    return false;
                }
                bytes += weight;
                page.entries.push(entry);
                true
            })?;
            Ok(page)
        })
    }

    /// Counts the keys in `[start, end)`; examines a limited number of keys per call.
    ///
    /// # Errors
    /// As [`Reader::scan`].
    pub fn count(&self, start: &Bytes, end: &Bytes, at: At) -> Result<CountPage<Bytes>> {
        self.look(at, |view| {
            let (count, resume) = self.count_keys(view, start, end, COUNT_EXAMINED_MAX)?;
            Ok(CountPage { count, resume, point: view.point })
        })
    }

    /// Counts the visible keys of `[start, end)` without reading their records, until
    /// `examined_max` keys were examined; then also returns the position to continue from.
    pub(super) fn count_keys(
        &self,
        view: &View,
        start: &Bytes,
        end: &Bytes,
        examined_max: usize,
    ) -> Result<(u64, Option<Bytes>)> {
        if !end.is_empty() && end <= start {
            return Ok((0, None));
        }
        let (mut count, mut examined, mut resume) = (0, 0, None);
        let mut wanted = Ok(());
        let bounds = interval(start, end);
        let expires_at = record_expires_at_ms;
        let is_wanted = self.is_wanted.clone();
        self.engine.visit_keys(
            bounds,
            view.point,
            expires_at,
            is_wanted,
            |key, expires_at_ms| {
                let is_hidden = view.hide_ms.zip(expires_at_ms).is_some_and(|(now, at)| at <= now);
                count += u64::from(!is_hidden && view.config.owns(key));
                examined += 1;
                wanted = self.check_wanted(examined);
                if examined < examined_max && wanted.is_ok() {
                    return true;
                }
                resume = Some(successor(key));
                false
            },
        )?;
        wanted.map(|()| (count, resume))
    }

    /// Visits visible entries until `take` returns false or `examined_max` keys were examined; then
    /// returns the position to continue from.
    pub(super) fn walk(
        &self,
        view: &View,
        request: &ScanRequest,
        examined_max: usize,
        mut take: impl FnMut(Entry) -> bool,
    ) -> Result<Option<Bytes>> {
        let bounds = interval(&request.start, &request.end);
        if !request.end.is_empty() && request.end <= request.start {
            return Ok(None);
        }
        let scan = self.engine.scan(Family::Data, bounds, view.point, request.reverse)?;
        let scan = scan.while_wanted(self.is_wanted.clone());
        for (examined, found) in (1..).zip(scan) {
            self.check_wanted(examined)?;
            let (key, record) = found?;
            let entry = decode(key, record)?;
            let key = entry.key.clone();
            let visible = view.shows(&entry) && view.config.owns(&key);
            if visible && !take(entry) {
                return Ok(Some(if request.reverse { successor(&key) } else { key }));
            }
            if examined >= examined_max {
                return Ok(Some(if request.reverse { key } else { successor(&key) }));
            }
        }
        Ok(None)
    }
}

/// The smallest key after `key`.
pub(super) fn successor(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}
