//! openraft's log storage, on the *journal*: the write-ahead log that all replicas of a node share.
//!
//! Appends return at once and are completed by the journal's writer; votes and truncations are
//! durable before they return. One FIFO queue under all of them keeps openraft's rule that votes
//! and entries of a group are never reordered.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use holdfast_env::defect;
use holdfast_journal::{DurableCallback, GroupId, Journal, LogPosition};
use holdfast_kv::Envelope;
use holdfast_model::Term;
use holdfast_runtime::{Pool, sleep};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use prost::Message;
use smallvec::SmallVec;
use tokio::sync::oneshot;

use crate::append_batcher::AppendBatcher;
use crate::health::Health;
use crate::leadership::LastStamp;
use crate::options::ENTRY_BYTES_MAX;
use crate::promises::{self, Promise};
use crate::raft::codec;
use crate::raft::disk_wait::DiskWait;
use crate::raft::published::Published;
use crate::raft::tail::LogTail;
use crate::raft::types::{Entry, LogId, Payload, TypeConfig, Vote};

/// Bytes read from the journal at a time if a whole range of entries is requested.
const READ_BYTES_MAX: u64 = 4 * ENTRY_BYTES_MAX as u64;
/// Number of newest entries that are searched for a leader's timestamp.
const STAMPED_ENTRIES_MAX: u64 = 64;
/// Time an append waits before it tries a full journal again.
const FULL_RETRY: Duration = Duration::from_millis(20);

/// Inline storage for one entry, which avoids an allocation. With many ranges, most entries come
/// alone.
type InlineEntries = [holdfast_journal::Entry; 1];

/// The log of one replica. Clones read and write the same log.
#[derive(Clone)]
pub(crate) struct LogStore {
    pub(crate) journal: Arc<Journal>,
    /// Identifies this replica's log in the journal.
    pub(crate) group: GroupId,
    /// The last appended, synced and committed indexes.
    pub(crate) tail: Arc<LogTail>,
    /// The vote, commit and membership by which reads are confirmed.
    pub(crate) published: Arc<Published>,
    /// Decides whether a storage error stops the replica or the process.
    pub(crate) health: Arc<Health>,
    /// Times the waits for the disk, to detect one that hangs.
    pub(crate) disk_wait: Arc<DiskWait>,
    /// Batches the appends of all replicas on this thread into one sync.
    pub(crate) batcher: AppendBatcher,
    /// Threads that read entries which are no longer in memory.
    pub(crate) reads: Pool,
    /// The last vote whose sync was awaited. Only openraft's core saves votes.
    pub(crate) durable_vote: Option<Vote>,
}

impl LogStore {
    /// Converts an error for openraft. One that makes the disk untrustworthy exits the process, and
    /// one that shows corruption stops the replica.
    fn failed(&self, error: holdfast_journal::Error) -> io::Error {
        self.health.handle_journal_error(&error);
        io::Error::other(error)
    }

    /// Returns the stored entries of `[start, end)`, from the first one that is not purged: as many
    /// as fit into `bytes_max`, but at least one.
    fn read(&self, start: u64, end: u64, bytes_max: u64) -> io::Result<Vec<Entry>> {
        let stored = self.read_encoded(start, end, bytes_max)?;
        let mut entries = Vec::with_capacity(stored.len());
        for entry in stored {
            entries.push(decode(entry)?);
        }
        Ok(entries)
    }

    /// Reads like [`LogStore::read`], and leaves the entries as the journal has them.
    fn read_encoded(
        &self,
        start: u64,
        end: u64,
        bytes_max: u64,
    ) -> io::Result<SmallVec<InlineEntries>> {
        let read = match self.journal.read_inline(self.group, start..end, bytes_max) {
            Err(holdfast_journal::Error::Purged { first, .. }) if first < end => {
                self.journal.read_inline(self.group, first..end, bytes_max)
            }
            Err(holdfast_journal::Error::Purged { .. }) => Ok(SmallVec::new()),
            read => read,
        };
        read.map_err(|e| self.failed(e))
    }

    /// Waits until the record passed to `submit` is durable.
    async fn durably<F>(&self, submit: F) -> io::Result<()>
    where
        F: FnOnce(&Journal, DurableCallback) -> holdfast_journal::Result<()>,
    {
        let (done, durable) = oneshot::channel();
        // The receiver is gone only if openraft stops; then no caller waits.
        let done = Box::new(move |result| drop(done.send(result)));
        submit(&self.journal, done).map_err(|e| self.failed(e))?;
        let waits = self.disk_wait.begin();
        let result = durable.await.map_err(|_| io::Error::other("the journal has stopped"))?;
        drop(waits);
        if let Err(error) = &result {
            self.health.untrustworthy_disk(&format!("journal: {error}"));
        }
        result
    }

    /// Fails if the journal has retired (permanently discarded) the log, which it then treats as
    /// empty.
    fn check(&self) -> io::Result<()> {
        if self.journal.is_retired(self.group) {
            Err(self.failed(holdfast_journal::Error::GroupRetired(self.group)))
        } else {
            Ok(())
        }
    }
}

fn decode(entry: holdfast_journal::Entry) -> io::Result<Entry> {
    let payload = codec::decode_payload(entry.payload).map_err(io::Error::other)?;
    Ok(Entry { log_id: codec::from_journal(entry.position), payload })
}

/// Returns the timestamp of the newest entry that has one, in *range time* (the clock by which data
/// expires), with its lag behind wall time. The lag of an older entry is not used, because an
/// outage may have increased the lag since. Waits for the disk if the entries are not in memory.
pub(crate) fn last_stamp(journal: &Journal, group: GroupId, health: &Health) -> LastStamp {
    let state = journal.log_state(group);
    let Some(last) = state.last else { return LastStamp::default() };
    let term = state.purged.map_or(0, |purged| purged.term);
    for index in (last.index.saturating_sub(STAMPED_ENTRIES_MAX) + 1..=last.index).rev() {
        let read = journal.read(group, index..index + 1, 1);
        let read = read.inspect_err(|error| health.handle_journal_error(error));
        let Some(entry) = read.ok().and_then(|mut entries| entries.pop()) else { break };
        let Ok(Payload::Normal(encoded)) = codec::decode_payload(entry.payload) else { continue };
        let Ok(Envelope { stamp_ms, lag_ms, .. }) = Envelope::decode(encoded.0) else { continue };
        return LastStamp { term: Term(entry.position.term), clock_ms: stamp_ms, lag_ms };
    }
    LastStamp { term: Term(term), ..LastStamp::default() }
}

/// Returns the half-open interval of `range`.
fn interval(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(&start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&end) => end.saturating_add(1),
        Bound::Excluded(&end) => end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl LogStore {
    /// Returns a callback that completes `flushed`, an append that ends at `last`. The journal
    /// calls it on its own thread, and only for the newest append of a sync: completions are
    /// watermarks. While it waits there it keeps nothing of the replica alive, since that would
    /// keep the journal alive.
    fn completion(
        &self,
        flushed: Option<IOFlushed<TypeConfig>>,
        last: Option<LogPosition>,
    ) -> DurableCallback {
        let health = Arc::downgrade(&self.health);
        let tail = Arc::downgrade(&self.tail);
        let group = self.group;
        let batcher = self.batcher.clone();
        let note_durable = self.disk_wait.time_write();
        Box::new(move |result: io::Result<()>| {
            if let Err(error) = &result
                && let Some(health) = health.upgrade()
            {
                health.untrustworthy_disk(&format!("journal: {error}"));
            }
            let Some(flushed) = flushed else { return };
            match (result, tail.upgrade()) {
                (Ok(()), Some(tail)) => {
                    if let Some(last) = last {
                        promises::report(group, Promise::Entry(last));
                        tail.synced(last.index);
                        note_durable();
                    }
                    batcher.add(flushed);
                }
                (result, _) => flushed.io_completed(result),
            }
        })
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = interval(&range);
        // Only apply reads this way, so it has read all entries before these.
        let needed = self.tail.first_lacking().map_or(start, |lacking| lacking.min(start));
        self.journal.uncache_below(self.group, needed);
        Chunks { log: self, next: start, end, chunk: SmallVec::new().into_iter() }
    }

    async fn try_get_log_entries<R>(&mut self, range: R) -> Result<Vec<Entry>, io::Error>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (mut start, end) = interval(&range);
        let mut entries = self.read(start, end, READ_BYTES_MAX)?;
        while let Some(last) = entries.last().map(|e| e.log_id.index).filter(|i| i + 1 < end) {
            start = last + 1;
            let more = self.read(start, end, READ_BYTES_MAX)?;
            if more.is_empty() {
                break;
            }
            entries.extend(more);
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let vote = self.journal.vote(self.group);
        // Checked after the vote was read, so that the log was whole at that time.
        self.check()?;
        vote.map(|bytes| codec::decode_vote(&bytes).map_err(io::Error::other)).transpose()
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        // The follower admits them together, so its journal must have space for all of them. Half
        // of the largest entry leaves space for the headers of many small ones.
        let bytes_max = ENTRY_BYTES_MAX.min(self.journal.entry_bytes_max() / 2) as u64;
        if self.journal.is_in_memory(self.group, start) {
            return self.read(start, end, bytes_max);
        }
        // The disk may be slow, and this reactor serves other ranges. The log may be truncated
        // meanwhile: openraft sends nothing that it has read if there is another leader afterwards.
        let log = self.clone();
        let read = self.reads.run(move || log.read(start, end, bytes_max)).await;
        read.unwrap_or_else(|_| self.read(start, end, bytes_max))
    }

    /// Returns the last log id of every leader in the range, from the journal's index, without
    /// reading entries. openraft's own default returns the same, whatever its documentation says.
    async fn get_key_log_ids(
        &mut self,
        range: RangeInclusive<LogId>,
    ) -> Result<Vec<LogId>, io::Error> {
        let position = |index| {
            let position = self.journal.position(self.group, index);
            position
                .map(codec::from_journal)
                .ok_or_else(|| io::Error::other(format!("no entry at index {index}")))
        };
        key_log_ids(*range.start(), *range.end(), position)
    }
}

/// Returns the last log id of each leader between `first` and `last`, found by bisection.
fn key_log_ids(
    first: LogId,
    last: LogId,
    position: impl Fn(u64) -> io::Result<LogId>,
) -> io::Result<Vec<LogId>> {
    let mut keys = Vec::new();
    let mut current = first;
    while current.leader_id != last.leader_id {
        // Entries up to `current` are of its leader; `other` and the entries after it are not.
        let mut other = last.index;
        while current.index + 1 < other {
            let middle = position(current.index + (other - current.index) / 2)?;
            if middle.leader_id == current.leader_id {
                current = middle
            } else {
                other = middle.index
            }
        }
        keys.push(current);
        current = position(other)?;
    }
    keys.push(last);
    Ok(keys)
}

/// Entries of an interval, read chunk by chunk.
struct Chunks<'a> {
    log: &'a LogStore,
    next: u64,
    end: u64,
    chunk: smallvec::IntoIter<InlineEntries>,
}

impl Stream for Chunks<'_> {
    type Item = io::Result<Entry>;

    fn poll_next(
        mut self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Self::Item>> {
        if self.chunk.as_slice().is_empty() && self.next < self.end {
            match self.log.read_encoded(self.next, self.end, READ_BYTES_MAX) {
                Ok(entries) => {
                    self.next = entries.last().map_or(self.end, |e| e.position.index + 1);
                    self.chunk = entries.into_iter();
                }
                Err(error) => {
                    self.next = self.end;
                    return std::task::Poll::Ready(Some(Err(error)));
                }
            }
        }
        let next = self.chunk.next().map(decode);
        if let Some(Err(_)) = next {
            // Nothing follows an entry that is left out.
            (self.next, self.chunk) = (self.end, SmallVec::new().into_iter());
        }
        std::task::Poll::Ready(next)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.journal.log_state(self.group);
        self.check()?;
        Ok(LogState {
            last_purged_log_id: state.purged.map(codec::from_journal),
            last_log_id: state.last.map(codec::from_journal),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.published.set_vote(vote.leader_id);
        let bytes = codec::encode_vote(vote);
        // That the candidate has won is no new promise: no vote lies between the two, and the boot
        // delay protects its lease. Its entries follow this record in the journal.
        let is_promised = self.durable_vote.is_some_and(|known| known.leader_id == vote.leader_id);
        // `defect!` is true only if a test enables a seeded bug, in which a vote is granted before
        // it is on disk.
        if is_promised || defect!(VOTE_NOT_DURABLE) {
            let saved = self.journal.save_vote(self.group, bytes, self.completion(None, None));
            return saved.map_err(|e| self.failed(e));
        }
        let note_durable = self.disk_wait.time_write();
        self.durably(|journal, done| journal.save_vote(self.group, bytes, done)).await?;
        note_durable();
        self.durable_vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.published.raise_committed(committed);
        let Some(committed) = committed else { return Ok(()) };
        let position = codec::to_journal(&committed);
        self.tail.committed(position.index);
        self.journal.save_committed(self.group, position).map_err(|e| self.failed(e))
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let committed = self.journal.committed(self.group).map(codec::from_journal);
        self.check()?;
        Ok(committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entry = |entry: Entry| holdfast_journal::Entry {
            position: codec::to_journal(&entry.log_id),
            payload: codec::encode_payload(&entry.payload),
        };
        let entries: SmallVec<InlineEntries> = entries.into_iter().map(entry).collect();
        if let Some(split) = entries.iter().rfind(|entry| codec::is_split(&entry.payload)) {
            self.tail.split_at(split.position.index);
        }
        if let Some(change) = entries.iter().rfind(|entry| codec::is_membership(&entry.payload)) {
            self.published.note_membership(codec::from_journal(change.position));
        }
        let last = entries.last().map(|entry| entry.position);
        let mut all_done = Some(self.completion(Some(flushed), last));
        let mut rest = entries.as_slice();
        let mut count = entries.len();
        let mut waits = None;
        loop {
            let (part, later) = rest.split_at(count);
            let mut part_done = (!later.is_empty()).then(|| self.completion(None, last));
            let done = if later.is_empty() { &mut all_done } else { &mut part_done };
            match self.batcher.append(&self.journal, self.group, part, done) {
                // All together may be more than the journal ever accepts at once.
                Err(holdfast_journal::Error::Full { .. }) if count > 1 => count /= 2,
                Err(error @ holdfast_journal::Error::Full { .. }) => {
                    holdfast_env::sometimes!(APPEND_WAITED);
                    // Entries that are not accepted are not acknowledged either: the leader waits,
                    // and the replica continues by itself once there is space. Entries wait before
                    // they come here (`admission.rs`), so this is rare and short.
                    if waits.is_none() {
                        let group = self.group;
                        tracing::warn!(
                            %group,
                            %error,
                            "log entries are waiting for space in the journal"
                        );
                        waits = Some(self.disk_wait.begin());
                    }
                    sleep(FULL_RETRY).await;
                    count = rest.len();
                }
                result => {
                    result.map_err(|e| self.failed(e))?;
                    if later.is_empty() {
                        last.into_iter().for_each(|last| self.tail.ends_at(last.index));
                        return Ok(());
                    }
                    (rest, count) = (later, later.len());
                }
            }
        }
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        holdfast_env::sometimes!(CONFLICT_TRUNCATED);
        let last = last.map(|log_id| log_id.index);
        // openraft looks for conflicts only after what is committed, also before it installs a
        // snapshot.
        let committed = self.journal.committed(self.group).map(|position| position.index);
        assert!(last >= committed, "committed entries are never cut from the log");
        self.tail.ends_at(last.unwrap_or(0));
        self.durably(|journal, done| journal.truncate_after(self.group, last, done)).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let position = codec::to_journal(&log_id);
        self.journal.purge(self.group, position).map_err(|e| self.failed(e))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

    use futures_util::StreamExt;
    use holdfast_env::sim::SimDisk;
    use holdfast_model::{RangeId, ReplicaId};
    use openraft::async_runtime::Oneshot;
    use openraft::storage::RaftLogStorageExt;
    use openraft_rt_tokio::TokioOneshot;
    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Level, Metadata, Subscriber};

    use super::*;
    use crate::raft::suite::Stores;
    use crate::raft::types::EncodedCommands;

    /// Refusals in a row after which a journal counts as full. It also refuses entries while many
    /// wait to be written.
    const REFUSALS: usize = 25;

    /// Counts the warnings of this module.
    #[derive(Default)]
    struct Warnings(AtomicUsize);

    impl Subscriber for Warnings {
        fn enabled(&self, metadata: &Metadata<'_>) -> bool {
            *metadata.level() <= Level::WARN && metadata.target().ends_with("log_store")
        }

        fn event(&self, _: &Event<'_>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }

        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }

        fn record(&self, _: &Id, _: &Record<'_>) {}
        fn record_follows_from(&self, _: &Id, _: &Id) {}
        fn enter(&self, _: &Id) {}
        fn exit(&self, _: &Id) {}
    }

    /// Fills the journal with the log of another group.
    async fn fill(journal: &Journal, group: GroupId) {
        journal.create_group(group, Default::default(), Box::new(drop)).unwrap();
        let mut index = 0;
        for bytes in [200_000, 2_000, 1] {
            let mut refused = 0;
            while refused < REFUSALS {
                let position = codec::to_journal(&codec::log_id(1, 9, index));
                let entry = holdfast_journal::Entry { position, payload: vec![0; bytes].into() };
                if journal.append(group, vec![entry], Box::new(drop)).is_ok() {
                    (index, refused) = (index + 1, 0);
                } else {
                    refused += 1;
                    sleep(FULL_RETRY).await;
                }
            }
        }
    }

    #[tokio::test]
    async fn entries_that_wait_for_a_full_journal_are_logged_once() {
        let disk = Arc::new(SimDisk::new());
        let stores = Stores { disk, root: "/node".into(), built: AtomicU64::new(0) };
        let (_writer, mut log, _machine) = stores.open();
        let journal = log.journal.clone();
        let other = GroupId { range: RangeId(2), replica: ReplicaId(1001) };
        fill(&journal, other).await;
        let warnings = Arc::new(Warnings::default());
        let _listening = tracing::subscriber::set_default(warnings.clone());
        let entry = Entry { log_id: codec::log_id(1, 9, 1), payload: Payload::Blank };
        let appended = RaftLogStorageExt::<TypeConfig>::blocking_append(&mut log, [entry]);
        let freed = async {
            sleep(10 * FULL_RETRY).await;
            journal.destroy_group(other, Box::new(drop)).unwrap();
        };
        let (appended, ()) = tokio::join!(appended, freed);
        appended.unwrap();
        assert_eq!(warnings.0.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn an_append_in_parts_is_reported_only_after_its_last_part() {
        const LAST: u64 = 100;
        let disk = Arc::new(SimDisk::new());
        let stores = Stores { disk, root: "/node".into(), built: AtomicU64::new(0) };
        let (_writer, mut log, _machine) = stores.open();
        let (journal, group) = (log.journal.clone(), log.group);
        // More than the journal holds.
        let envelope = Envelope::pack(1, &[vec![0; 100_000].into()]);
        let payload = Payload::Normal(EncodedCommands(envelope));
        let entry = |index| Entry { log_id: codec::log_id(1, 9, index), payload: payload.clone() };
        let (sender, mut reported) = TokioOneshot::channel();
        let appended = log.append((1..=LAST).map(entry), IOFlushed::signal(sender));
        let purged = async {
            let mut parts = 0;
            while let Some(last) = journal.log_state(group).last.filter(|last| last.index < LAST) {
                assert!(reported.try_recv().is_err(), "reported with {} entries", last.index);
                if journal.durable() == journal.logical_end() {
                    parts += 1;
                    journal.purge(group, last).unwrap();
                }
                sleep(FULL_RETRY).await;
            }
            parts
        };
        let (appended, parts) = tokio::join!(biased; appended, purged);
        appended.unwrap();
        reported.await.unwrap().unwrap();
        assert!(parts > 0);
    }

    #[tokio::test]
    async fn nothing_is_applied_after_an_entry_that_cannot_be_decoded() {
        let disk = Arc::new(SimDisk::new());
        let stores = Stores { disk, root: "/node".into(), built: AtomicU64::new(0) };
        let (_writer, mut log, _machine) = stores.open();
        let entry = |(index, payload)| holdfast_journal::Entry {
            position: codec::to_journal(&codec::log_id(1, 9, index)),
            payload,
        };
        let blank = codec::encode_payload(&Payload::Blank);
        let membership = codec::encode_payload(&Payload::Membership(Default::default()));
        let malformed = [&membership[..1], &[0xff; 3]].concat().into();
        let entries = (1..).zip([blank.clone(), malformed, blank]).map(entry).collect();
        log.journal.append(log.group, entries, Box::new(drop)).unwrap();
        let read = log.entries_stream(1..4).await.map(|entry| entry.is_ok());
        assert_eq!(read.collect::<Vec<_>>().await, [true, false]);
    }

    #[test]
    fn key_log_ids_are_the_last_of_each_leader() {
        let leaders = [1_u64, 1, 1, 2, 2, 5, 5, 5, 5, 6];
        let at = |index: u64| codec::log_id(leaders[index as usize], 9, index);
        let keys = |first, last| {
            let keys = key_log_ids(at(first), at(last), |index| Ok(at(index))).unwrap();
            keys.iter().map(|key| key.index).collect::<Vec<_>>()
        };
        assert_eq!(keys(0, 9), [2, 4, 8, 9]);
        assert_eq!(keys(1, 7), [2, 4, 7]);
        assert_eq!(keys(4, 5), [4, 5]);
        assert_eq!(keys(7, 7), [7]);
    }
}
