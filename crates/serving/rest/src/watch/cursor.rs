//! The cursor of a REST watch, and its encoding as the ID of an event.
//!
//! A watch covers many ranges (shards). Each owns a *span* of the ring of key hashes, and has its
//! own sequence of revisions. A *position* is the hash of a key. One revision can change many keys,
//! and each change is a separate event. The *gateway*, the node's request router, has its own
//! resume token. That counts only whole revisions, but a client may disconnect after any event. So
//! a cursor stores for each span the last complete revision, and how many events of the next one
//! were delivered. Any node can resume from it.
//!
//! Example: revision 8 deletes five keys, and the client receives two of the events. The cursor is
//! (revision 7, 2 events). The watch resumes after revision 7, and skips two events of revision 8.
//!
//! The ID is the base64 encoding of these fields. Integers are varints (LEB128) unless stated:
//! ```text
//! size  field
//!    1  version: 1
//!    8  fingerprint of the watched keys, little-endian
//!    …  twice the number of spans, plus 1 if they are not equal parts of the ring
//!   16  for each span, only if they are unequal: its start and end, little-endian
//!    …  revision of each
//!    …  for each span with a revision that was delivered in part: its index in this list, counted
//!       from 1, and the number of events
//!    4  the lower half of xxh3-64 of everything before, little-endian
//! ```
//!
//! If a span may split into two halves, a mere count would not say how many of the delivered events
//! belong to each half. The events of a revision are then delivered in ring order, and the id has
//! version 2:
//! ```text
//! size  field
//!    1  version: 2
//!    …  length of the gateway's token, and that token
//!    …  for each span with a revision that was delivered in part: its index among the spans,
//!       counted from 1, the number of events, and that revision. The position of the last event
//!       follows in 8 bytes, and only events at that position count. If the events were not
//!       delivered in ring order, the revision is written as 0 and no position follows
//!    4  the checksum
//! ```

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use holdfast_gateway::api::{ApiError, WatchPosition};
use holdfast_kv::{Event, RevisionEvents};
use holdfast_model::limits::RANGES_AFTER_SPLITS_MAX;
use holdfast_model::{Revision, Span, position};
use xxhash_rust::xxh3::xxh3_64;

const VERSION: u8 = 1;
const SPLITS_VERSION: u8 = 2;
const CHECKSUM_BYTES: usize = 4;
/// Maximum number of spans of a cursor, as in the gateway's resume tokens.
const SPANS_MAX: usize = RANGES_AFTER_SPLITS_MAX as usize;

/// The changes of one span that were delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SpanProgress {
    span: Span,
    /// Everything up to it was delivered.
    revision: Revision,
    /// The number of delivered events of the next revision that has any. With `last_event`, only
    /// the events at its position count.
    events: u32,
    last_event: Option<LastEvent>,
}

/// The last delivered event of a revision whose events are sorted by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LastEvent {
    revision: Revision,
    position: u64,
}

/// The progress of a watch in all its spans.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Cursor {
    /// A hash of the watched key or prefix.
    fingerprint: u64,
    /// In the order of the ring.
    reached: Vec<SpanProgress>,
    may_split: bool,
}

/// An event, and the progress of its span once it is delivered.
pub(super) struct Step {
    pub event: Event,
    revision: Revision,
    /// The number of events of the revision so far, or 0 if it is complete.
    events: u32,
    last_event: Option<LastEvent>,
}

impl Cursor {
    /// Decodes a resume token of the gateway.
    pub fn of(token: &Bytes) -> Result<Self, ApiError> {
        let WatchPosition { fingerprint, reached, may_split } = WatchPosition::of(token)?;
        let whole = |(span, revision)| SpanProgress { span, revision, events: 0, last_event: None };
        Ok(Self { fingerprint, reached: reached.into_iter().map(whole).collect(), may_split })
    }

    /// Returns the number of ranges that the watch covers.
    pub fn ranges(&self) -> usize {
        self.reached.len()
    }

    /// Returns the token with which the gateway resumes here. The gateway repeats all events of a
    /// partly delivered revision.
    pub fn token(&self) -> Result<Bytes, ApiError> {
        let reached = self.reached.iter().map(|one| (one.span, one.revision)).collect();
        WatchPosition { fingerprint: self.fingerprint, reached, may_split: self.may_split }.token()
    }

    /// Copies from `earlier` which revisions were partly delivered. A span's revision may have
    /// advanced since; the count applies to the next revision with events, whichever it is.
    ///
    /// Both halves of a split span keep its `last_event`. A mere number of events is lost in a
    /// split, so that revision is delivered again from its beginning.
    pub fn continue_from(&mut self, earlier: &Self) {
        for part in earlier.reached.iter().filter(|part| part.events != 0) {
            let continues = |one: &&mut SpanProgress| match part.last_event {
                Some(last_event) => {
                    part.span.covers(one.span) && one.revision < last_event.revision
                }
                None => one.span == part.span,
            };
            for one in self.reached.iter_mut().filter(continues) {
                (one.events, one.last_event) = (part.events, part.last_event);
            }
        }
    }

    /// Returns the index of the span that `revisions` belong to.
    ///
    /// `next` is the cursor that the gateway sent with them. If it shows that a span has split,
    /// this cursor adopts the halves. It keeps its own revisions: other spans may have advanced in
    /// `next` too, without events.
    pub fn span_of(&mut self, revisions: &[RevisionEvents], next: &Self) -> Option<usize> {
        if !self.reached.iter().map(|one| one.span).eq(next.reached.iter().map(|one| one.span)) {
            let mut divided = next.clone();
            for one in &mut divided.reached {
                let after = self.reached.partition_point(|old| old.span.start <= one.span.start);
                let whole = after.checked_sub(1).and_then(|at| self.reached.get(at));
                one.revision = whole.map_or(one.revision, |whole| whole.revision);
            }
            self.reach(divided);
        }
        let position = position(&revisions.first()?.events.first()?.entry.key);
        self.reached.partition_point(|one| one.span.start <= position).checked_sub(1)
    }

    /// Returns the events of `revisions`, all of span `at`, that were not delivered yet.
    pub fn steps(
        &self,
        at: usize,
        revisions: Vec<RevisionEvents>,
    ) -> impl Iterator<Item = Step> + use<> {
        let (mut skipped, last_event) =
            self.reached.get(at).map_or((0, None), |one| (one.events, one.last_event));
        let may_split = self.may_split;
        revisions.into_iter().flat_map(move |changes| -> Box<dyn Iterator<Item = Step> + Send> {
            let revision = changes.revision;
            // A revision that was delivered in part keeps the order in which it began.
            if last_event.is_some() || may_split && skipped == 0 {
                let last_event = last_event.filter(|last_event| last_event.revision == revision);
                let steps = in_ring_order(
                    changes,
                    last_event.map(|last_event| (last_event.position, skipped)),
                );
                return Box::new(steps.into_iter());
            }
            let count = u32::try_from(changes.count()).unwrap_or(u32::MAX);
            let skipped = std::mem::take(&mut skipped);
            let rest = (skipped..count).zip(changes.unpack_from(skipped as usize));
            Box::new(rest.map(move |(before, event)| {
                let events = if before + 1 == count { 0 } else { before + 1 };
                Step { event, revision, events, last_event: None }
            }))
        })
    }

    /// Advances span `at` past the event of `step`.
    pub fn pass(&mut self, at: usize, step: &Step) {
        if let Some(one) = self.reached.get_mut(at) {
            (one.events, one.last_event) = (step.events, step.last_event);
            if step.events == 0 {
                one.revision = step.revision;
            }
        }
    }

    /// Records that a revision of span `at` was delivered to its end, however many events it had.
    pub fn finish(&mut self, at: usize) {
        if let Some(one) = self.reached.get_mut(at) {
            (one.events, one.last_event) = (0, None);
        }
    }

    /// Advances to the gateway's cursor `next`, and keeps the counts of partly delivered revisions.
    pub fn reach(&mut self, mut next: Self) {
        next.continue_from(self);
        *self = next;
    }

    /// Encodes the cursor as an event ID.
    pub fn id(&self) -> String {
        let mut bytes = self.bytes_for_splits().unwrap_or_else(|| self.bytes());
        let sum = checksum(&bytes);
        bytes.extend(sum);
        BASE64_URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Returns the bytes of version 2, or `None` if version 1 suffices.
    fn bytes_for_splits(&self) -> Option<Vec<u8>> {
        if !self.may_split && self.reached.iter().all(|one| one.last_event.is_none()) {
            return None;
        }
        let token = self.token().ok()?;
        let mut bytes = vec![SPLITS_VERSION];
        put_varint(&mut bytes, token.len() as u64);
        bytes.extend_from_slice(&token);
        for (at, one) in (1..).zip(&self.reached).filter(|(_, one)| one.events != 0) {
            put_varint(&mut bytes, at);
            put_varint(&mut bytes, one.events.into());
            put_varint(&mut bytes, one.last_event.map_or(0, |last_event| last_event.revision.0));
            bytes.extend(
                one.last_event.iter().flat_map(|last_event| last_event.position.to_le_bytes()),
            );
        }
        Some(bytes)
    }

    /// Reads what follows the version in [`Cursor::bytes_for_splits`].
    fn from_bytes_for_splits(mut rest: &[u8]) -> Option<Self> {
        let length = usize::try_from(take_varint(&mut rest)?).ok()?;
        let (token, mut rest) = rest.split_at_checked(length)?;
        let mut cursor = Self::of(&Bytes::copy_from_slice(token)).ok()?;
        while !rest.is_empty() {
            let at = usize::try_from(take_varint(&mut rest)?).ok()?.checked_sub(1)?;
            let one = cursor.reached.get_mut(at)?;
            one.events = u32::try_from(take_varint(&mut rest)?).ok()?;
            one.last_event = match take_varint(&mut rest)? {
                0 => None,
                revision => {
                    Some(LastEvent { revision: Revision(revision), position: take_u64(&mut rest)? })
                }
            };
        }
        Some(cursor)
    }

    /// Returns the bytes of version 1.
    fn bytes(&self) -> Vec<u8> {
        let spans: Vec<Span> = self.reached.iter().map(|one| one.span).collect();
        let is_even = even_spans(spans.len()).is_some_and(|even| even == spans);
        let mut bytes = Vec::with_capacity(16 + 4 * spans.len());
        bytes.push(VERSION);
        bytes.extend(self.fingerprint.to_le_bytes());
        put_varint(&mut bytes, 2 * spans.len() as u64 + u64::from(!is_even));
        for span in spans.iter().filter(|_| !is_even) {
            bytes.extend(span.start.to_le_bytes());
            bytes.extend(span.end.to_le_bytes());
        }
        self.reached.iter().for_each(|one| put_varint(&mut bytes, one.revision.0));
        for (at, one) in (1..).zip(&self.reached).filter(|(_, one)| one.events != 0) {
            put_varint(&mut bytes, at);
            put_varint(&mut bytes, one.events.into());
        }
        bytes
    }

    /// Decodes an event ID; `None` if it was truncated or altered.
    pub fn from_id(id: &str) -> Option<Self> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(id).ok()?;
        let (body, sum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        if checksum(body) != *sum {
            return None;
        }
        let (version, mut rest) = body.split_first()?;
        if *version == SPLITS_VERSION {
            return Self::from_bytes_for_splits(rest);
        }
        let fingerprint = take_u64(&mut rest).filter(|_| *version == VERSION)?;
        let head = take_varint(&mut rest)?;
        let count = usize::try_from(head / 2).ok().filter(|count| *count <= SPANS_MAX)?;
        let spans = match head % 2 {
            0 => even_spans(count)?,
            _ => {
                let span = |_| Span::new(take_u64(&mut rest)?, take_u64(&mut rest)?);
                (0..count).map(span).collect::<Option<_>>()?
            }
        };
        let mut reached = Vec::with_capacity(count);
        for span in spans {
            reached.push(SpanProgress {
                span,
                revision: Revision(take_varint(&mut rest)?),
                events: 0,
                last_event: None,
            });
        }
        while !rest.is_empty() {
            let at = usize::try_from(take_varint(&mut rest)?).ok()?.checked_sub(1)?;
            reached.get_mut(at)?.events = u32::try_from(take_varint(&mut rest)?).ok()?;
        }
        Some(Self { fingerprint, reached, may_split: false })
    }
}

/// Returns the events of one revision sorted by position; those of one `{tag}` keep their order.
/// Skips the `delivered` ones: everything before a position, and a number of events at it.
fn in_ring_order(changes: RevisionEvents, delivered: Option<(u64, u32)>) -> Vec<Step> {
    let revision = changes.revision;
    let mut positioned: Vec<_> =
        changes.unpack().map(|one| (position(&one.entry.key), one)).collect();
    positioned.sort_by_key(|(position, _)| *position);
    let (mut last, mut steps) = ((0, 0), Vec::new());
    for (position, event) in positioned {
        last = (position, if position == last.0 { last.1 + 1 } else { 1 });
        if Some(last) > delivered {
            let last_event = Some(LastEvent { revision, position });
            steps.push(Step { event, revision, events: last.1, last_event });
        }
    }
    if let Some(step) = steps.last_mut() {
        (step.events, step.last_event) = (0, None);
    }
    steps
}

/// Returns `count` equal parts of the ring; `None` if it cannot be split so.
fn even_spans(count: usize) -> Option<Vec<Span>> {
    let count = u32::try_from(count).ok().filter(|count| count.is_power_of_two())?;
    (count as usize <= SPANS_MAX).then(|| Span::split_ring(count))
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    (xxh3_64(bytes) as u32).to_le_bytes()
}

/// Appends a varint.
fn put_varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Reads a varint.
fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (byte, after) = rest.split_first()?;
        *rest = after;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

/// Reads a number of eight bytes.
fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    let (bytes, after) = rest.split_first_chunk::<8>()?;
    *rest = after;
    Some(u64::from_le_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use holdfast_kv::{Entry, EventKind, Previous};

    use super::*;

    fn cursor(spans: Vec<Span>) -> Cursor {
        let reached = (1..).zip(spans).map(|(at, span)| {
            let events = if at == 2 { 300 } else { 0 };
            SpanProgress { span, revision: Revision(at * 1_000_000), events, last_event: None }
        });
        Cursor { may_split: false, fingerprint: u64::MAX - 7, reached: reached.collect() }
    }

    #[test]
    fn an_id_gives_back_its_place_and_is_short() {
        let odd = Span::split_ring(4).into_iter().skip(1).take(2).collect();
        for spans in [Span::split_ring(1), Span::split_ring(8), Span::split_ring(256), odd] {
            let (count, cursor) = (spans.len(), cursor(spans));
            let id = cursor.id();
            assert_eq!(Cursor::from_id(&id).as_ref(), Some(&cursor), "{count} spans");
            assert!(id.len() < 60 + 8 * count, "{} bytes for {count} spans", id.len());
        }
    }

    #[test]
    fn id_of_a_restored_keyspace_fits_into_a_header() {
        let mut cursor = cursor(Span::split_ring(256));
        cursor.reached.iter_mut().for_each(|one| one.revision.0 += 1 << 52);
        let id = cursor.id();
        assert!(id.len() < 3_000, "{} bytes", id.len());
        assert_eq!(Cursor::from_id(&id), Some(cursor));
    }

    #[test]
    fn an_id_that_was_cut_or_changed_is_refused() {
        let id = cursor(Span::split_ring(8)).id();
        for at in 0..id.len() {
            assert_eq!(Cursor::from_id(&id[..at]), None, "cut at {at}");
            let mut changed = id.clone().into_bytes();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            let changed = String::from_utf8(changed).unwrap();
            assert_eq!(Cursor::from_id(&changed), None, "changed at {at}");
        }
        assert_eq!(Cursor::from_id("no id"), None);
    }

    fn revision(revision: u64, events: u64) -> RevisionEvents {
        let event = |key: u64| Event {
            kind: EventKind::Put,
            entry: Entry { key: key.to_string().into(), ..Entry::default() },
            previous: Previous::OnDemand,
            run: None,
        };
        RevisionEvents { revision: Revision(revision), events: (0..events).map(event).collect() }
    }

    /// Events are delivered in order, and the watch breaks after each of them in turn.
    #[test]
    fn a_watch_that_continues_after_any_event_repeats_and_misses_none() {
        let spans = Span::split_ring(2);
        let begin = |span: &Span| SpanProgress {
            span: *span,
            revision: Revision(4),
            events: 0,
            last_event: None,
        };
        let begin =
            Cursor { may_split: false, fingerprint: 1, reached: spans.iter().map(begin).collect() };
        let all = || vec![revision(5, 1), revision(7, 3), revision(9, 2)];
        let whole: Vec<_> = begin.steps(1, all()).map(|step| step.event).collect();
        for broken_after in 0..=whole.len() {
            let mut cursor = begin.clone();
            let mut told = Vec::new();
            for step in begin.steps(1, all()).take(broken_after) {
                cursor.pass(1, &step);
                told.push(step.event);
            }
            let cursor = Cursor::from_id(&cursor.id()).unwrap();
            let mut again = Cursor::of(&cursor.token().unwrap()).unwrap();
            again.continue_from(&cursor);
            let seen = cursor.reached[1].revision;
            let left = all().into_iter().filter(|one| one.revision > seen).collect();
            told.extend(again.steps(1, left).map(|step| step.event));
            assert_eq!(told, whole, "after {broken_after} events");
        }
    }

    #[test]
    fn revision_that_was_delivered_in_part_continues_in_both_halves_of_a_split() {
        let at = |spans: &[Span], revisions: [u64; 2]| {
            let reached = spans.iter().copied().zip(revisions.map(Revision)).collect();
            let position = WatchPosition { fingerprint: 1, reached, may_split: true };
            Cursor::of(&position.token().unwrap()).unwrap()
        };
        let (begin, halves) = (at(&[Span::ALL], [4, 0]), Span::split_ring(2));
        let all = || vec![revision(7, 9), revision(9, 4)];
        let name = |step: &Step| (step.revision, step.event.entry.key.clone());
        let mut whole: Vec<_> = begin.steps(0, all()).map(|step| name(&step)).collect();
        whole.sort();
        for broken_after in 0..9 {
            let (mut cursor, mut delivered) = (begin.clone(), Vec::new());
            for step in &begin.steps(0, all()).take(broken_after).collect::<Vec<_>>() {
                cursor.pass(0, step);
                delivered.push(name(step));
            }
            let mut cursor = Cursor::from_id(&cursor.id()).unwrap();
            for (half, revisions) in [(1, [4, 9]), (0, [9, 9])] {
                let (next, mut changes) = (at(&halves, revisions), all());
                for one in &mut changes {
                    one.events.retain(|event| halves[half].contains(position(&event.entry.key)));
                }
                assert_eq!(cursor.span_of(&changes, &next), Some(half));
                delivered.extend(cursor.steps(half, changes).map(|step| name(&step)));
                cursor.finish(half);
                cursor.reach(next);
            }
            delivered.sort();
            assert_eq!(delivered, whole, "after {broken_after} events");
        }
    }

    #[test]
    fn another_span_that_moves_leaves_a_revision_half_delivered() {
        let mut cursor = cursor(Span::split_ring(4));
        let mut next = cursor.clone();
        next.reached.iter_mut().for_each(|one| one.events = 0);
        next.reached[3].revision = Revision(9_000_000);
        next.reached[0].revision = Revision(9_000_000);
        let mut changes = revision(9_000_000, 50);
        changes.events.retain(|event| next.reached[3].span.contains(position(&event.entry.key)));
        assert_eq!(cursor.span_of(&[changes], &next), Some(3));
        cursor.reach(next);
        assert_eq!(cursor.reached[1].events, 300);
    }

    /// The node at which a client continues may be behind the one that it has left.
    #[test]
    fn a_node_that_catches_up_does_not_repeat_what_was_delivered() {
        let spans = Span::split_ring(2);
        let reached =
            |revision, events| SpanProgress { span: spans[1], revision, events, last_event: None };
        let first =
            SpanProgress { span: spans[0], revision: Revision(1), events: 0, last_event: None };
        let at = |revision| Cursor {
            may_split: false,
            fingerprint: 1,
            reached: vec![first, reached(revision, 0)],
        };
        let mut cursor = Cursor {
            may_split: false,
            fingerprint: 1,
            reached: vec![first, reached(Revision(4), 2)],
        };
        // It reports the revisions 5 and 6, in which no watched key was changed, before it has 7.
        cursor.reach(at(Revision(6)));
        let steps: Vec<_> = cursor.steps(1, vec![revision(7, 3), revision(9, 1)]).collect();
        let told: Vec<_> = steps.iter().map(|step| (step.revision.0, step.events)).collect();
        assert_eq!(told, [(7, 0), (9, 0)]);
        // Fewer events than were delivered say nothing about the revision after them.
        assert!(cursor.steps(1, vec![revision(7, 2)]).next().is_none());
        cursor.finish(1);
        cursor.reach(at(Revision(7)));
        assert_eq!(cursor.steps(1, vec![revision(9, 2)]).count(), 2);
    }
}
