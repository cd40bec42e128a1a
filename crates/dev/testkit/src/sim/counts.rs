//! Checks that a replica's key counts and key listings agree with a scan of its records.
//!
//! Counts come from stored sums, which nothing corrects, and listings come from the key summaries
//! (*outlines*) of the engine's tables. A backward scan uses neither, so it serves as the
//! reference.

use bytes::Bytes;
use holdfast_kv::{At, Entry, Error, Reader, Result, ScanRequest};
use holdfast_model::Revision;

/// Returns a description of the first count or list of `reader` that differs from a scan, in the
/// newest state and in older ones.
///
/// # Errors
/// The replica cannot be read.
pub(super) fn difference(reader: &Reader) -> Result<Option<String>> {
    let (oldest, newest) = (reader.compacted().0.max(1), reader.point().revision.0);
    let older = [oldest, oldest.midpoint(newest)].map(|revision| At::Revision(Revision(revision)));
    for at in [At::Current].into_iter().chain(older) {
        match difference_at(reader, at) {
            Ok(None) | Err(Error::WrongSpan { .. } | Error::Compacted { .. }) => {}
            found => return found,
        }
    }
    Ok(None)
}

fn difference_at(reader: &Reader, at: At) -> Result<Option<String>> {
    let mut scanned = keys(reader, at, true)?;
    scanned.reverse();
    let listed = keys(reader, at, false)?;
    if listed != scanned {
        return Ok(Some(format!("at {at:?} it lists {listed:?}, but holds {scanned:?}")));
    }
    let config = reader.range_config();
    if let Some(entry) = scanned.iter().find(|entry| config.is_some_and(|c| !c.owns(&entry.key))) {
        return Ok(Some(format!("at {at:?} it lists {entry:?}, which is outside {config:?}")));
    }
    let all = scanned.len();
    for (from, to) in [(0, all), (0, all / 2), (all / 3, all - all / 4)] {
        // Without a key there, the interval is open.
        let key = |index: usize| scanned.get(index).map(|entry| entry.key.clone());
        let start = key(from).filter(|_| from > 0).unwrap_or_default();
        let end = key(to).unwrap_or_default();
        let (counted, expected) = (count(reader, start.clone(), &end, at)?, to - from);
        if counted != expected as u64 {
            let interval = format!("from {start:?} to {end:?} at {at:?}");
            return Ok(Some(format!("it counts {counted} keys {interval}, but holds {expected}")));
        }
    }
    Ok(None)
}

/// Returns all entries without their values.
fn keys(reader: &Reader, at: At, reverse: bool) -> Result<Vec<Entry>> {
    let mut request = ScanRequest { keys_only: true, reverse, at, ..ScanRequest::new("", "") };
    let mut entries = Vec::new();
    loop {
        let page = reader.scan(&request)?;
        entries.extend(page.entries);
        match page.resume {
            Some(resume) if reverse => request.end = resume,
            Some(resume) => request.start = resume,
            None => return Ok(entries),
        }
    }
}

fn count(reader: &Reader, start: Bytes, end: &Bytes, at: At) -> Result<u64> {
    let (mut count, mut next) = (0, Some(start));
    while let Some(start) = next {
        let part = reader.count(&start, end, at)?;
        count += part.count;
        next = part.resume;
    }
    Ok(count)
}
