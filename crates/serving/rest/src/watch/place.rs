//! The place in a watch that the id of an event names.
//!
//! A watch covers many ranges, and each has a sequence of revisions of its own. A place says for
//! each what was delivered: everything up to a revision, and of the next one the first events,
//! since a revision can change many keys and each is an event. Any node continues there.
//!
//! The id is the text in base64 of (integers of 7 bits a byte, the lowest first, unless stated):
//! ```text
//! size  field
//!    1  version: 1
//!    8  fingerprint of the watched keys, little-endian
//!    …  number of spans; plus 1 and shifted by 1 if they are not equal parts of the ring
//!   16  unless they are: start and end of each, little-endian
//!    …  revision of each
//!    …  for each span with a revision that was delivered in part: its place in this list, counted
//!       from 1, and the number of events
//!    4  the lower half of xxh3-64 of everything before, little-endian
//! ```
//!
//! If the spans may split, a number of events would not say which of them each half has delivered.
//! The events of a revision are then delivered in ring order, and the id has version 2:
//! ```text
//! size  field
//!    1  version: 2
//!    …  length of the gateway's token, and that token
//!    …  for each span with a revision that was delivered in part: its place among the spans,
//!       counted from 1, the number of events, and that revision. Unless the revision is 0, the
//!       position of the last event follows in 8 bytes, and only events at that position count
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
/// Maximum number of spans of a place, as in the tokens of the gateway.
const SPANS_MAX: usize = RANGES_AFTER_SPLITS_MAX as usize;

/// The changes of one span that were delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Reached {
    span: Span,
    /// Everything up to it was delivered.
    revision: Revision,
    /// Events that were delivered of the next revision with any; with a `cut`, at its position.
    events: u32,
    cut: Option<Cut>,
}

/// The last event that was delivered of a revision whose events are in ring order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cut {
    revision: Revision,
    position: u64,
}

/// A place in a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Place {
    fingerprint: u64,
    /// In the order of the ring.
    reached: Vec<Reached>,
    may_split: bool,
}

/// An event, and how far a span has come with it.
pub(super) struct Step {
    pub event: Event,
    revision: Revision,
    /// Events of the revision so far; 0 = it is complete.
    events: u32,
    cut: Option<Cut>,
}

impl Place {
    /// Reads the token of a watch that the gateway serves.
    pub fn of(token: &Bytes) -> Result<Self, ApiError> {
        let WatchPosition { fingerprint, reached, may_split } = WatchPosition::of(token)?;
        let whole = |(span, revision)| Reached { span, revision, events: 0, cut: None };
        Ok(Self { fingerprint, reached: reached.into_iter().map(whole).collect(), may_split })
    }

    /// Returns the number of ranges that the watch covers.
    pub fn ranges(&self) -> usize {
        self.reached.len()
    }

    /// Returns the token with which the gateway continues here. It delivers the whole revision of
    /// which a part was delivered already.
    pub fn token(&self) -> Result<Bytes, ApiError> {
        let reached = self.reached.iter().map(|one| (one.span, one.revision)).collect();
        WatchPosition { fingerprint: self.fingerprint, reached, may_split: self.may_split }.token()
    }

    /// Takes over from `earlier` which revisions were delivered in part. A span may have moved on:
    /// that counts for the next revision with events, whichever it is.
    ///
    /// Both halves of a span keep its cut. A mere number of events is lost in a split, so that
    /// revision is delivered again from its beginning.
    pub fn continue_from(&mut self, earlier: &Self) {
        for part in earlier.reached.iter().filter(|part| part.events != 0) {
            let continues = |one: &&mut Reached| match part.cut {
                Some(cut) => part.span.covers(one.span) && one.revision < cut.revision,
                None => one.span == part.span,
            };
            for one in self.reached.iter_mut().filter(continues) {
                (one.events, one.cut) = (part.events, part.cut);
            }
        }
    }

    /// Returns the span that `revisions` belong to, after dividing the spans that have split in the
    /// later place `next`. Other spans may have advanced there too, without events.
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
        let (mut skipped, cut) =
            self.reached.get(at).map_or((0, None), |one| (one.events, one.cut));
        let may_split = self.may_split;
        revisions.into_iter().flat_map(move |changes| -> Box<dyn Iterator<Item = Step> + Send> {
            let revision = changes.revision;
            // A revision that was delivered in part keeps the order in which it began.
            if cut.is_some() || may_split && skipped == 0 {
                let cut = cut.filter(|cut| cut.revision == revision);
                let steps = in_ring_order(changes, cut.map(|cut| (cut.position, skipped)));
                return Box::new(steps.into_iter());
            }
            let count = u32::try_from(changes.count()).unwrap_or(u32::MAX);
            let skipped = std::mem::take(&mut skipped);
            let rest = (skipped..count).zip(changes.unpack_from(skipped as usize));
            Box::new(rest.map(move |(before, event)| {
                let events = if before + 1 == count { 0 } else { before + 1 };
                Step { event, revision, events, cut: None }
            }))
        })
    }

    /// Moves span `at` behind the event of `step`.
    pub fn pass(&mut self, at: usize, step: &Step) {
        if let Some(one) = self.reached.get_mut(at) {
            (one.events, one.cut) = (step.events, step.cut);
            if step.events == 0 {
                one.revision = step.revision;
            }
        }
    }

    /// Records that a revision of span `at` was delivered to its end, however many events it had.
    pub fn finish(&mut self, at: usize) {
        if let Some(one) = self.reached.get_mut(at) {
            (one.events, one.cut) = (0, None);
        }
    }

    /// Moves to the place `next`, which the gateway has reached. A revision that was delivered in
    /// part still is.
    pub fn reach(&mut self, mut next: Self) {
        next.continue_from(self);
        *self = next;
    }

    /// Returns the id of this place.
    pub fn id(&self) -> String {
        let mut bytes = self.bytes_for_splits().unwrap_or_else(|| self.bytes());
        let sum = checksum(&bytes);
        bytes.extend(sum);
        BASE64_URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Returns the bytes of version 2; `None` if version 1 serves.
    fn bytes_for_splits(&self) -> Option<Vec<u8>> {
        if !self.may_split && self.reached.iter().all(|one| one.cut.is_none()) {
            return None;
        }
        let token = self.token().ok()?;
        let mut bytes = vec![SPLITS_VERSION];
        put(&mut bytes, token.len() as u64);
        bytes.extend_from_slice(&token);
        for (at, one) in (1..).zip(&self.reached).filter(|(_, one)| one.events != 0) {
            put(&mut bytes, at);
            put(&mut bytes, one.events.into());
            put(&mut bytes, one.cut.map_or(0, |cut| cut.revision.0));
            bytes.extend(one.cut.iter().flat_map(|cut| cut.position.to_le_bytes()));
        }
        Some(bytes)
    }

    /// Reads what follows the version in [`Place::bytes_for_splits`].
    fn from_bytes_for_splits(mut rest: &[u8]) -> Option<Self> {
        let length = usize::try_from(take(&mut rest)?).ok()?;
        let (token, mut rest) = rest.split_at_checked(length)?;
        let mut place = Self::of(&Bytes::copy_from_slice(token)).ok()?;
        while !rest.is_empty() {
            let at = usize::try_from(take(&mut rest)?).ok()?.checked_sub(1)?;
            let one = place.reached.get_mut(at)?;
            one.events = u32::try_from(take(&mut rest)?).ok()?;
            one.cut = match take(&mut rest)? {
                0 => None,
                revision => Some(Cut { revision: Revision(revision), position: word(&mut rest)? }),
            };
        }
        Some(place)
    }

    /// Returns the bytes of version 1.
    fn bytes(&self) -> Vec<u8> {
        let spans: Vec<Span> = self.reached.iter().map(|one| one.span).collect();
        let is_even = even_spans(spans.len()).is_some_and(|even| even == spans);
        let mut bytes = Vec::with_capacity(16 + 4 * spans.len());
        bytes.push(VERSION);
        bytes.extend(self.fingerprint.to_le_bytes());
        put(&mut bytes, 2 * spans.len() as u64 + u64::from(!is_even));
        for span in spans.iter().filter(|_| !is_even) {
            bytes.extend(span.start.to_le_bytes());
            bytes.extend(span.end.to_le_bytes());
        }
        self.reached.iter().for_each(|one| put(&mut bytes, one.revision.0));
        for (at, one) in (1..).zip(&self.reached).filter(|(_, one)| one.events != 0) {
            put(&mut bytes, at);
            put(&mut bytes, one.events.into());
        }
        bytes
    }

    /// Reads an id; `None` if it was cut or changed.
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
        let fingerprint = word(&mut rest).filter(|_| *version == VERSION)?;
        let head = take(&mut rest)?;
        let count = usize::try_from(head / 2).ok().filter(|count| *count <= SPANS_MAX)?;
        let spans = match head % 2 {
            0 => even_spans(count)?,
            _ => {
                let span = |_| Span::new(word(&mut rest)?, word(&mut rest)?);
                (0..count).map(span).collect::<Option<_>>()?
            }
        };
        let mut reached = Vec::with_capacity(count);
        for span in spans {
            reached.push(Reached {
                span,
                revision: Revision(take(&mut rest)?),
                events: 0,
                cut: None,
            });
        }
        while !rest.is_empty() {
            let at = usize::try_from(take(&mut rest)?).ok()?.checked_sub(1)?;
            reached.get_mut(at)?.events = u32::try_from(take(&mut rest)?).ok()?;
        }
        Some(Self { fingerprint, reached, may_split: false })
    }
}

/// Returns the events of one revision by position; those of one `{tag}` keep their order. Leaves
/// out what was delivered: everything up to a position and a number of events there.
fn in_ring_order(changes: RevisionEvents, delivered: Option<(u64, u32)>) -> Vec<Step> {
    let revision = changes.revision;
    let mut placed: Vec<_> = changes.unpack().map(|one| (position(&one.entry.key), one)).collect();
    placed.sort_by_key(|(position, _)| *position);
    let (mut last, mut steps) = ((0, 0), Vec::new());
    for (position, event) in placed {
        last = (position, if position == last.0 { last.1 + 1 } else { 1 });
        if Some(last) > delivered {
            let cut = Some(Cut { revision, position });
            steps.push(Step { event, revision, events: last.1, cut });
        }
    }
    if let Some(step) = steps.last_mut() {
        (step.events, step.cut) = (0, None);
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

/// Appends a number, 7 bits a byte.
fn put(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Reads a number that [`put`] has written.
fn take(rest: &mut &[u8]) -> Option<u64> {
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
fn word(rest: &mut &[u8]) -> Option<u64> {
    let (bytes, after) = rest.split_first_chunk::<8>()?;
    *rest = after;
    Some(u64::from_le_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use holdfast_kv::{Entry, EventKind, Previous};

    use super::*;

    fn place(spans: Vec<Span>) -> Place {
        let reached = (1..).zip(spans).map(|(at, span)| {
            let events = if at == 2 { 300 } else { 0 };
            Reached { span, revision: Revision(at * 1_000_000), events, cut: None }
        });
        Place { may_split: false, fingerprint: u64::MAX - 7, reached: reached.collect() }
    }

    #[test]
    fn an_id_gives_back_its_place_and_is_short() {
        let odd = Span::split_ring(4).into_iter().skip(1).take(2).collect();
        for spans in [Span::split_ring(1), Span::split_ring(8), Span::split_ring(256), odd] {
            let (count, place) = (spans.len(), place(spans));
            let id = place.id();
            assert_eq!(Place::from_id(&id).as_ref(), Some(&place), "{count} spans");
            assert!(id.len() < 60 + 8 * count, "{} bytes for {count} spans", id.len());
        }
    }

    #[test]
    fn id_of_a_restored_keyspace_fits_into_a_header() {
        let mut place = place(Span::split_ring(256));
        place.reached.iter_mut().for_each(|one| one.revision.0 += 1 << 52);
        let id = place.id();
        assert!(id.len() < 3_000, "{} bytes", id.len());
        assert_eq!(Place::from_id(&id), Some(place));
    }

    #[test]
    fn an_id_that_was_cut_or_changed_is_refused() {
        let id = place(Span::split_ring(8)).id();
        for at in 0..id.len() {
            assert_eq!(Place::from_id(&id[..at]), None, "cut at {at}");
            let mut changed = id.clone().into_bytes();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            let changed = String::from_utf8(changed).unwrap();
            assert_eq!(Place::from_id(&changed), None, "changed at {at}");
        }
        assert_eq!(Place::from_id("no id"), None);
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
        let begin =
            |span: &Span| Reached { span: *span, revision: Revision(4), events: 0, cut: None };
        let begin =
            Place { may_split: false, fingerprint: 1, reached: spans.iter().map(begin).collect() };
        let all = || vec![revision(5, 1), revision(7, 3), revision(9, 2)];
        let whole: Vec<_> = begin.steps(1, all()).map(|step| step.event).collect();
        for broken_after in 0..=whole.len() {
            let mut place = begin.clone();
            let mut told = Vec::new();
            for step in begin.steps(1, all()).take(broken_after) {
                place.pass(1, &step);
                told.push(step.event);
            }
            let place = Place::from_id(&place.id()).unwrap();
            let mut again = Place::of(&place.token().unwrap()).unwrap();
            again.continue_from(&place);
            let seen = place.reached[1].revision;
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
            Place::of(&position.token().unwrap()).unwrap()
        };
        let (begin, halves) = (at(&[Span::ALL], [4, 0]), Span::split_ring(2));
        let all = || vec![revision(7, 9), revision(9, 4)];
        let name = |step: &Step| (step.revision, step.event.entry.key.clone());
        let mut whole: Vec<_> = begin.steps(0, all()).map(|step| name(&step)).collect();
        whole.sort();
        for broken_after in 0..9 {
            let (mut place, mut delivered) = (begin.clone(), Vec::new());
            for step in &begin.steps(0, all()).take(broken_after).collect::<Vec<_>>() {
                place.pass(0, step);
                delivered.push(name(step));
            }
            let mut place = Place::from_id(&place.id()).unwrap();
            for (half, revisions) in [(1, [4, 9]), (0, [9, 9])] {
                let (next, mut changes) = (at(&halves, revisions), all());
                for one in &mut changes {
                    one.events.retain(|event| halves[half].contains(position(&event.entry.key)));
                }
                assert_eq!(place.span_of(&changes, &next), Some(half));
                delivered.extend(place.steps(half, changes).map(|step| name(&step)));
                place.finish(half);
                place.reach(next);
            }
            delivered.sort();
            assert_eq!(delivered, whole, "after {broken_after} events");
        }
    }

    #[test]
    fn another_span_that_moves_leaves_a_revision_half_delivered() {
        let mut place = place(Span::split_ring(4));
        let mut next = place.clone();
        next.reached.iter_mut().for_each(|one| one.events = 0);
        next.reached[3].revision = Revision(9_000_000);
        next.reached[0].revision = Revision(9_000_000);
        let mut changes = revision(9_000_000, 50);
        changes.events.retain(|event| next.reached[3].span.contains(position(&event.entry.key)));
        assert_eq!(place.span_of(&[changes], &next), Some(3));
        place.reach(next);
        assert_eq!(place.reached[1].events, 300);
    }

    /// The node at which a client continues may be behind the one that it has left.
    #[test]
    fn a_node_that_catches_up_does_not_repeat_what_was_delivered() {
        let spans = Span::split_ring(2);
        let reached = |revision, events| Reached { span: spans[1], revision, events, cut: None };
        let first = Reached { span: spans[0], revision: Revision(1), events: 0, cut: None };
        let at = |revision| Place {
            may_split: false,
            fingerprint: 1,
            reached: vec![first, reached(revision, 0)],
        };
        let mut place = Place {
            may_split: false,
            fingerprint: 1,
            reached: vec![first, reached(Revision(4), 2)],
        };
        // It reports the revisions 5 and 6, in which no watched key was changed, before it has 7.
        place.reach(at(Revision(6)));
        let steps: Vec<_> = place.steps(1, vec![revision(7, 3), revision(9, 1)]).collect();
        let told: Vec<_> = steps.iter().map(|step| (step.revision.0, step.events)).collect();
        assert_eq!(told, [(7, 0), (9, 0)]);
        // Fewer events than were delivered say nothing about the revision after them.
        assert!(place.steps(1, vec![revision(7, 2)]).next().is_none());
        place.finish(1);
        place.reach(at(Revision(7)));
        assert_eq!(place.steps(1, vec![revision(9, 2)]).count(), 2);
    }
}
