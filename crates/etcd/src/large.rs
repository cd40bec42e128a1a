//! Ranges whose answer is too large for a single read.
//!
//! etcd bounds requests, not answers, and its clients rely on it: Kubernetes lists 10,000 objects
//! at a time. So a range that one read refuses as too large is read in parts, all at the revision
//! of the first, and assembled here; apply and other nodes never handle more than a part. All such
//! answers of a node share the memory reserved for them. A range that may well be too large asks
//! for a part from the start, so that its first read is not wasted.

use bytes::Bytes;
use futures_util::FutureExt;
use holdfast_gateway::api::{AnswerHeld, ApiError, Header, ReadOptions};
use holdfast_kv::command::{EtcdRange, EtcdSort};
use holdfast_kv::{Entry, EtcdOutcome, EtcdResult};
use holdfast_model::limits::REQUEST_BYTES_MAX;
use holdfast_wire::etcd::etcdserverpb::RangeResponse;

use crate::call::{Failure, KeyspaceCall, Service, unexpected};
use crate::kv::only;

/// Size of a part, bytes, without its last entry.
const PART_BYTES: u64 = 4 * 1_024 * 1_024;
/// The same for the first part of a range that may be large: nearly all that one read may return.
const FIRST_PART_BYTES: u64 = REQUEST_BYTES_MAX as u64 - 1_024 * 1_024;
/// Highest limit of a range that is expected to fit into one read. A part has no count, so a higher
/// limit costs another read if more keys follow.
const PAGE_KEYS_MAX: i64 = 2_000;

/// A range that is read in parts.
struct Parts {
    range: EtcdRange,
    /// The rest of the range, in the order of its keys; parts have no sort orders.
    rest: EtcdRange,
    entries: Vec<Entry>,
    bytes: usize,
    /// Maximum size of the whole answer, bytes.
    bytes_max: usize,
    /// The header of the first part.
    header: Option<Header>,
}

/// Whether a range asks for many entries, in the order of their keys.
pub(crate) fn may_be_large(range: &EtcdRange) -> bool {
    let is_in_order = is_plain(range) && range.sort == i32::from(EtcdSort::Key);
    let is_page = (1..=PAGE_KEYS_MAX).contains(&range.limit);
    is_in_order && !is_page && !range.count_only && !range.range_end.is_empty()
}

/// Whether the answer consists of the first keys of the range. Others have to be read whole.
fn is_plain(range: &EtcdRange) -> bool {
    range.comes_sorted() && !range.is_filtered()
}

impl Service {
    /// Reads a range that [`may_be_large`]. Returns `None` if its answer lacks memory at
    /// the moment: nothing may be held while waiting for it.
    pub(crate) async fn read_without_waiting(
        &self,
        asked: &KeyspaceCall,
        range: EtcdRange,
        read: &ReadOptions,
    ) -> Result<Option<(RangeResponse, Option<AnswerHeld>)>, Failure> {
        let mut parts = Parts::of(range, REQUEST_BYTES_MAX);
        let first = EtcdRange { part_bytes: FIRST_PART_BYTES, ..parts.rest.clone() };
        let more = parts.take(self.read_step(asked, first, read).await?)?;
        if !more {
            let Ok(held) = self.gateway.hold_read(parts.bytes) else { return Ok(None) };
            return Ok(Some((self.complete(asked, parts, more, read).await?.0, held)));
        }
        let room = self.gateway.answer_room(asked.call.deadline).now_or_never();
        let Some(room) = room.transpose()? else { return Ok(None) };
        parts.bytes_max = room.bytes();
        let (answer, bytes) = self.complete(asked, parts, more, read).await?;
        Ok(Some((answer, Some(room.keep(bytes)))))
    }

    /// Reads a range that was refused as too large for one read, or for which there was no room.
    pub(crate) async fn read_large(
        &self,
        asked: &KeyspaceCall,
        range: EtcdRange,
        read: &ReadOptions,
    ) -> Result<(RangeResponse, AnswerHeld), Failure> {
        let room = self.gateway.answer_room(asked.call.deadline).await?;
        let mut parts = Parts::of(range, room.bytes());
        let more = parts.take(self.read_step(asked, parts.rest.clone(), read).await?)?;
        let (answer, bytes) = self.complete(asked, parts, more, read).await?;
        Ok((answer, room.keep(bytes)))
    }

    /// Reads the parts after the first one, if there are `more`, and the count if the entries do
    /// not show it. Returns the answer and the size of its entries.
    async fn complete(
        &self,
        asked: &KeyspaceCall,
        mut parts: Parts,
        mut more: bool,
        read: &ReadOptions,
    ) -> Result<(RangeResponse, usize), Failure> {
        // These reads do not wait until the rate allows them: other answers wait for the room.
        let read = &ReadOptions { is_admitted: true, ..read.clone() };
        while more {
            more = parts.take(self.read_step(asked, parts.rest.clone(), read).await?)?;
        }
        let Parts { range, rest, mut entries, header, .. } = parts;
        let header = header.ok_or_else(|| unexpected("range", &"nothing"))?;
        let mut count = entries.len() as u64;
        let more = range.arrange(&mut entries);
        if range.keys_only && !rest.keys_only {
            entries.iter_mut().for_each(|entry| entry.value.clear());
        }
        if more || range.is_filtered() {
            let key = range.key;
            let range_end = range.range_end;
            let all = EtcdRange { key, range_end, count_only: true, part_bytes: 0, ..rest };
            count = self.read_step(asked, all, read).await?.count;
        }
        let bytes = entries.iter().map(Entry::weight).sum();
        let revision = header.revision;
        let results = vec![EtcdResult::Range { entries, more, count, revision }];
        let outcome = EtcdOutcome { succeeded: true, revision, changed: false, results };
        let answer = self.answers(asked).range(&header, outcome);
        Ok((answer.ok_or_else(|| unexpected("range", &"another step"))?, bytes))
    }

    async fn read_step(
        &self,
        asked: &KeyspaceCall,
        range: EtcdRange,
        read: &ReadOptions,
    ) -> Result<RangePage, Failure> {
        let (header, mut outcome) = self.run(asked, only(range), Some(read.clone())).await?;
        match outcome.results.pop() {
            Some(EtcdResult::Range { entries, more, count, .. }) => {
                Ok(RangePage { header, entries, more, count })
            }
            other => Err(unexpected("range", &other)),
        }
    }
}

/// The answer of one read.
struct RangePage {
    header: Header,
    entries: Vec<Entry>,
    more: bool,
    count: u64,
}

impl Parts {
    fn of(range: EtcdRange, bytes_max: usize) -> Self {
        // One entry beyond the limit shows that there are more.
        let is_limited = range.limit > 0 && is_plain(&range);
        let rest = EtcdRange {
            limit: if is_limited { range.limit.saturating_add(1) } else { 0 },
            key: range.key.clone(),
            range_end: range.range_end.clone(),
            revision: range.revision,
            keys_only: range.keys_only && range.sort != i32::from(EtcdSort::Value),
            part_bytes: PART_BYTES,
            ..EtcdRange::default()
        };
        Self { range, rest, entries: Vec::new(), bytes: 0, bytes_max, header: None }
    }

    /// Adds a part; returns whether another one is needed.
    fn take(&mut self, part: RangePage) -> Result<bool, Failure> {
        let RangePage { header, mut entries, more, .. } = part;
        if self.header.is_none() {
            self.header = Some(header);
            if self.rest.revision <= 0 {
                self.rest.revision = i64::try_from(header.revision.0).unwrap_or(i64::MAX);
            }
        }
        if let Some(last) = entries.last() {
            self.rest.key = [last.key.as_ref(), &[0]].concat().into();
        }
        if self.range.is_filtered() {
            entries.retain(|entry| self.range.passes(entry));
        }
        let wanted = usize::try_from(self.rest.limit).ok().filter(|wanted| *wanted > 0);
        entries.truncate(wanted.unwrap_or(usize::MAX));
        let taken = entries.len();
        self.bytes += entries.iter().map(Entry::weight).sum::<usize>();
        if self.entries.is_empty() {
            self.entries = entries;
        } else {
            self.entries.append(&mut entries);
        }
        match wanted {
            Some(wanted) if taken == wanted => return Ok(false),
            Some(wanted) => self.rest.limit = i64::try_from(wanted - taken).unwrap_or(i64::MAX),
            None => {}
        }
        if self.bytes > self.bytes_max {
            self.trim();
        }
        if self.bytes > self.bytes_max {
            let most = self.bytes_max;
            let text = format!("response exceeds the limit of {most} bytes; request fewer keys");
            return Err(ApiError::Invalid(text).into());
        }
        Ok(more)
    }

    /// Drops the entries beyond the limit, except one that shows that there are more.
    fn trim(&mut self) {
        if self.range.limit > 0 {
            let limit = self.range.limit.saturating_add(1);
            EtcdRange { limit, ..self.range.clone() }.arrange(&mut self.entries);
            for Entry { key, value, .. } in &mut self.entries {
                // Slices would keep the whole buffers they were read into in memory.
                for bytes in [key, value].into_iter().filter(|bytes| !bytes.is_unique()) {
                    *bytes = Bytes::copy_from_slice(bytes);
                }
            }
            self.bytes = self.entries.iter().map(Entry::weight).sum();
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_kv::command::EtcdOrder;
    use holdfast_model::Revision;

    use super::*;

    fn part(keys: std::ops::Range<u8>, more: bool) -> RangePage {
        let entry = |key: u8| Entry {
            key: vec![key].into(),
            value: vec![0; 100].into(),
            revision: Revision(key.into()),
            ..Entry::default()
        };
        let header = Header { revision: Revision(90), ..Header::default() };
        RangePage { header, entries: keys.map(entry).collect(), more, count: 0 }
    }

    #[test]
    fn parts_follow_each_other_at_one_revision_until_the_limit_is_passed() {
        let range = EtcdRange { key: "\0".into(), limit: 4, ..EtcdRange::default() };
        let mut parts = Parts::of(range.clone(), 10_000);
        assert!(parts.take(part(1..4, true)).unwrap());
        assert_eq!((parts.rest.key.as_ref(), parts.rest.revision), ([3, 0].as_slice(), 90));
        assert_eq!(parts.rest.limit, 2);
        assert!(!parts.take(part(4..9, true)).unwrap());
        assert_eq!(parts.entries.len(), 5);
        assert!(range.arrange(&mut parts.entries));
        assert_eq!(parts.entries.len(), 4);
    }

    #[test]
    fn what_is_sorted_is_read_whole_and_only_what_passes_is_held() {
        let order = EtcdOrder::Descend.into();
        let range = EtcdRange { limit: 2, min_mod_revision: 3, order, ..EtcdRange::default() };
        let mut parts = Parts::of(range.clone(), 10_000);
        assert!(parts.take(part(1..5, true)).unwrap());
        assert!(!parts.take(part(5..7, false)).unwrap());
        assert_eq!(parts.entries.len(), 4);
        assert!(range.arrange(&mut parts.entries));
        assert_eq!(parts.entries.iter().map(|entry| entry.key[0]).collect::<Vec<_>>(), [6, 5]);
    }

    #[test]
    fn what_a_limit_leaves_out_takes_no_room() {
        let order = EtcdOrder::Descend.into();
        let range = EtcdRange { limit: 2, order, ..EtcdRange::default() };
        let mut parts = Parts::of(range.clone(), 1_000);
        for begin in (0..200).step_by(5) {
            assert!(parts.take(part(begin..begin + 5, true)).unwrap());
        }
        assert!(range.arrange(&mut parts.entries));
        assert_eq!(parts.entries.iter().map(|entry| entry.key[0]).collect::<Vec<_>>(), [199, 198]);
    }

    #[test]
    fn an_answer_is_refused_that_has_no_room() {
        let mut parts = Parts::of(EtcdRange::default(), 1_000);
        assert!(parts.take(part(1..3, true)).is_ok());
        assert!(matches!(parts.take(part(3..20, true)), Err(Failure::Api(ApiError::Invalid(_)))));
    }
}
