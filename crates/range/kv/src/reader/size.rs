//! Measures the *live data* of a range (one shard), which is the newest version of each key.
//!
//! It is read in pages, so that no read pins the engine's state for long.

use bytes::Bytes;
use holdfast_lsm::Family;

use super::pages::successor;
use super::{At, Reader};
use crate::live::read_bytes;
use crate::write_buffer::interval;
use crate::{LiveData, LiveDataSize, Result};

/// Number of bytes read for one page.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// The size of one page of the live data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SizePage {
    /// The keys of this page, expired or not, as a quota counts them.
    pub live: LiveData,
    /// Bytes that the whole replica holds in memory and on disk.
    pub stored_bytes: u64,
    /// The `start` of the next page; none after the last one.
    pub resume: Option<Bytes>,
}

impl Reader {
    /// Measures the live data from the key `start` on, which is empty for the first page. `at`
    /// selects the current state or an earlier one.
    ///
    /// Cost: reads about 4 MiB, and no long value. If the range already maintains its size for a
    /// quota, nothing is read, and the first page has the whole size.
    ///
    /// # Errors
    /// As [`Reader::scan`].
    pub fn size(&self, start: &Bytes, at: At) -> Result<SizePage> {
        let stored_bytes = self.engine.stats().held_bytes();
        self.read_at(at, |view| {
            // The size maintained for a quota is valid only if no split has changed the range's
            // span (its interval of key hashes) since it was counted.
            let counted = self.exact_count().filter(|counted| counted.span == view.config.span);
            if start.is_empty()
                && let Some(LiveDataSize { live, .. }) = counted
            {
                return Ok(SizePage { live, stored_bytes, resume: None });
            }
            let mut page = SizePage { live: LiveData::default(), stored_bytes, resume: None };
            let mut read = 0;
            let keys = interval(start, &Bytes::new());
            let scan = self.engine.scan(Family::Data, keys, view.point, false)?;
            // Stops if the caller cancels the read.
            scan.while_wanted(self.is_wanted.clone()).visit_lengths(|key, record_bytes| {
                // After a split, the engine may still have keys of the other half.
                if view.config.owns(key) {
                    page.live.add(key, record_bytes);
                }
                read += read_bytes(key, record_bytes);
                if read >= PAGE_BYTES_MAX {
                    page.resume = Some(successor(key));
                }
                page.resume.is_none()
            })?;
            Ok(page)
        })
    }
}
