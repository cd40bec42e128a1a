//! Finds the deleted keys of one range (shard), each with the value that it last had, so that
//! `holdfast undelete` can write them back.
//!
//! Old versions come from several *sources*: backups, and the history that the range itself
//! retains. Each has an interval of revisions. The finder merges them by key, replays the versions
//! of each key, and keeps its last deletion that is *selected*: within the revisions or the period
//! that the user wants undone.
//!
//! For example, a backup has the state at revision 50, and the history begins at 70. The revisions
//! between them are a *gap*. A key that exists at 50 and not at 70 was deleted in the gap, and is
//! found with its value at 50. If the user has selected the revisions from 60 on, the deletion may
//! or may not be among them, and its `SelectionMatch` is `Uncertain`.
//!
//! A source's [`Continuity`] says how it follows the previous one. An `Increment` continues it, and
//! has only changes. Any other source begins with a *base*, the full state at its revision `since`.
//! After a `Gap`, the base replaces the replayed state. With an `Overlap`, the two must agree.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, VecDeque};

use bytes::Bytes;
use holdfast_client::Client;
use holdfast_model::position;
use holdfast_wire::v1::{BackupReadRequest, KeyVersion};

use super::sources::{Continuity, Origin, Source};
use super::timeline::{SelectionMatch, TimeBounds};
use crate::format::RunReader;
use crate::{Error, Result};

/// The read-ahead that all backup readers of one range share.
const READ_AHEAD_BYTES: usize = 8 << 20;

/// A key with the value that its last selected deletion removed.
pub(super) struct DeletedKey {
    pub last: Value,
    /// The revision of the deletion, or the last one of the gap that has it.
    pub revision: u64,
    /// The earliest and the latest possible time of the deletion.
    pub time: TimeBounds,
    /// Whether the deletion is certainly or only possibly among the selected ones.
    pub selection_match: SelectionMatch,
}

/// A version that is no deletion.
pub(super) struct Value {
    pub version: KeyVersion,
    /// Expiry times refer to a range's own clock. For a version from a backup, this is how far wall
    /// time was ahead of that clock then. `None` if the range's current clock applies.
    pub clock_offset_ms: Option<i64>,
}

/// The deleted keys of one range, in order.
pub(super) struct DeletionFinder<'a> {
    inputs: Vec<Input<'a>>,
    /// The next key of each input that has one, with the index of the input.
    heads: BinaryHeap<Reverse<(Bytes, usize)>>,
    /// The inputs that begin with a full state, so that a key's absence shows that it did not
    /// exist.
    states: BTreeSet<usize>,
}

/// One key, as far as its versions have been read.
#[derive(Default)]
struct KeyState {
    value: Option<Value>,
    deleted: Option<DeletedKey>,
}

struct Input<'a> {
    source: &'a Source,
    client: &'a Client,
    prefix: Bytes,
    /// The reader of the versions, if the source is a backup.
    run: Option<RunReader<KeyVersion>>,
    /// The reads of the history, of which there are several after a split. The first one has the
    /// next version.
    reads: Vec<HistoryRead>,
}

struct HistoryRead {
    page: VecDeque<KeyVersion>,
    next: Option<BackupReadRequest>,
}

impl<'a> DeletionFinder<'a> {
    /// Opens `sources`. `template` has the keyspace and the prefix.
    pub async fn open(
        client: &'a Client,
        template: &BackupReadRequest,
        sources: &'a [Source],
    ) -> Result<Self> {
        let states = (0..sources.len())
            .filter(|at| sources[*at].continuity != Continuity::Increment)
            .collect();
        let mut finder = Self { inputs: Vec::new(), heads: BinaryHeap::new(), states };
        for (at, source) in sources.iter().enumerate() {
            let mut input = Input::new(client, template, source, READ_AHEAD_BYTES / sources.len());
            finder.heads.extend(input.peek().await?.map(|(key, _)| Reverse((key, at))));
            finder.inputs.push(input);
        }
        Ok(finder)
    }

    /// Returns the next key with a deletion that is selected or uncertain.
    pub async fn next(&mut self) -> Result<Option<DeletedKey>> {
        while let Some(Reverse((key, _))) = self.heads.peek().cloned() {
            let mut inputs_with_key = BTreeSet::new();
            while self.heads.peek().is_some_and(|Reverse((head, _))| *head == key) {
                inputs_with_key.extend(self.heads.pop().map(|Reverse((_, at))| at));
            }
            let mut state = KeyState::default();
            for &at in inputs_with_key.union(&self.states) {
                let input = &mut self.inputs[at];
                input.replay(&key, &mut state).await?;
                if inputs_with_key.contains(&at) {
                    self.heads.extend(input.peek().await?.map(|(key, _)| Reverse((key, at))));
                }
            }
            // If the key exists again, it makes no difference whether its deletion is selected.
            let matters = |one: &DeletedKey| {
                one.selection_match == SelectionMatch::Selected || state.value.is_none()
            };
            if let Some(deleted) = state.deleted.filter(matters) {
                return Ok(Some(deleted));
            }
        }
        Ok(None)
    }
}

impl KeyState {
    /// Adopts `base` as the state of the key at the start of `source`.
    fn apply_base(&mut self, source: &Source, base: Option<Value>) -> Result<()> {
        // Keys with a TTL are not compared.
        let lasting = |value: &Option<Value>| {
            let version = value.as_ref().map(|value| &value.version);
            version.filter(|of| of.expires_at_ms == 0).map(|of| (of.revision, of.value.clone()))
        };
        match source.continuity {
            Continuity::Increment => return Ok(()),
            Continuity::Overlap if lasting(&self.value) != lasting(&base) => {
                return Err(Error::Invalid(format!(
                    "the backups differ from the cluster at revision {}, as they do after its \
                     disks were rolled back; create a backup, and run the command again",
                    source.since
                )));
            }
            Continuity::Gap(after) if base.is_none() => {
                self.delete(source.since, source.gap_time(after), source.gap_match());
            }
            Continuity::First | Continuity::Overlap | Continuity::Gap(_) => {}
        }
        self.value = base;
        Ok(())
    }

    /// Records a deletion, unless it is unselected or less certain than the recorded one.
    fn delete(&mut self, revision: u64, time: TimeBounds, selection_match: SelectionMatch) {
        let needed = self
            .deleted
            .as_ref()
            .map_or(SelectionMatch::Uncertain, |earlier| earlier.selection_match);
        if let Some(last) = self.value.take().filter(|_| selection_match >= needed) {
            self.deleted = Some(DeletedKey { last, revision, time, selection_match });
        }
    }
}

impl<'a> Input<'a> {
    fn new(
        client: &'a Client,
        template: &BackupReadRequest,
        source: &'a Source,
        read_ahead_bytes: usize,
    ) -> Self {
        let prefix = template.prefix.clone();
        let mut input = Self { source, client, prefix, run: None, reads: Vec::new() };
        match &source.origin {
            Origin::Backup(run) => {
                input.run = Some(run.objects.versions(&run.span, read_ahead_bytes));
            }
            Origin::History => input.reads.push(HistoryRead::new(BackupReadRequest {
                start: source.span.start,
                end: source.span.end,
                since: Some(source.since),
                upto: Some(source.upto),
                with_base: true,
                ..template.clone()
            })),
            Origin::Empty => {}
        }
        input
    }

    /// Consumes the versions of `key`, and applies them to `state`.
    async fn replay(&mut self, key: &Bytes, state: &mut KeyState) -> Result<()> {
        let source @ Source { span, timeline, .. } = self.source;
        if !span.contains(position(key)) {
            return Ok(());
        }
        let clock_offset_ms =
            if let Origin::Backup(run) = &source.origin { Some(run.clock_offset_ms) } else { None };
        let value = |version| Value { version, clock_offset_ms };
        state.apply_base(source, self.take(key, source.since).await?.map(value))?;
        while let Some(version) = self.take(key, u64::MAX).await? {
            let at = version.revision;
            match version.version {
                0 => state.delete(
                    at,
                    timeline.time(at - 1, at),
                    timeline.selection_match(at - 1, at),
                ),
                _ => state.value = Some(value(version)),
            }
        }
        Ok(())
    }

    /// Returns the next version if it is of `key`, and not after the revision `upto`.
    async fn take(&mut self, key: &Bytes, upto: u64) -> Result<Option<KeyVersion>> {
        if self.peek().await?.is_none_or(|(head, revision)| head != *key || revision > upto) {
            return Ok(None);
        }
        match &mut self.run {
            Some(run) => run.next().await,
            None => Ok(self.reads.first_mut().and_then(|read| read.page.pop_front())),
        }
    }

    /// Returns the key and the revision of the next version.
    async fn peek(&mut self) -> Result<Option<(Bytes, u64)>> {
        let Some(run) = &mut self.run else { return self.peek_history().await };
        let Source { span, since, upto, continuity, .. } = *self.source;
        let first = if continuity == Continuity::Increment { since + 1 } else { 1 };
        while let Some(KeyVersion { key, revision, .. }) = run.peek().await? {
            let has_prefix = key.starts_with(&self.prefix);
            if !has_prefix && *key > self.prefix {
                break;
            }
            if has_prefix && (first..=upto).contains(revision) && span.contains(position(key)) {
                return Ok(Some((key.clone(), *revision)));
            }
            run.skip();
        }
        Ok(None)
    }

    async fn peek_history(&mut self) -> Result<Option<(Bytes, u64)>> {
        while let Some(at) = self.reads.iter().position(|read| read.page.is_empty()) {
            let Some(request) = self.reads.swap_remove(at).next else { continue };
            let page = self.client.backups().read(request.clone()).await?;
            if page.end != request.end {
                // The revisions are from before the split, so they mean the same in both halves.
                let upper = BackupReadRequest { start: page.end, ..request.clone() };
                self.reads.push(HistoryRead::new(upper));
            }
            let next = BackupReadRequest { end: page.end, cursor: page.next, ..request };
            let next = Some(next).filter(|next| !next.cursor.is_empty());
            self.reads.push(HistoryRead { page: page.versions.into(), next });
        }
        self.reads.sort_by_key(HistoryRead::head);
        Ok(self.reads.first().and_then(HistoryRead::head))
    }
}

impl HistoryRead {
    fn new(request: BackupReadRequest) -> Self {
        Self { page: VecDeque::new(), next: Some(request) }
    }

    fn head(&self) -> Option<(Bytes, u64)> {
        self.page.front().map(|version| (version.key.clone(), version.revision))
    }
}
