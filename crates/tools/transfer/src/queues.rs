//! Groups the records of `holdfast load` into batches, and decides when each batch is sent.
//!
//! A range is a shard of the keyspace. Each batch becomes one Raft log entry of one range, and the
//! number of entries determines the cost of a load. So records are buffered here in one queue per
//! range, until they fill a batch.
//!
//! If few batches are in flight, or the buffer is full, the largest queue is sent early, provided
//! that it holds at least an equal share of the buffer. A full buffer therefore always has such a
//! queue, however many ranges there are. Beyond 256 ranges, adjacent ranges share a queue, as do
//! the halves of a range that splits during the load. The SDK divides their batches.
//!
//! A client *session* is the state with which a range recognizes retried writes. A range accepts
//! about one batch per session at a time. If there are few ranges, several *writers*, each a client
//! with its own sessions, keep them busy.
//!
//! A line is *settled* once its record is written or rejected. For example, if lines 1 and 3 go to
//! range A and line 2 to range B, and only A has responded, the load is settled up to line 1.
//!
//! Invariants:
//! * Records of one key are written in the order of their lines: a key is in flight at most once.
//! * A writer has at most one batch of a range in flight. So once the writer retries records, the
//!   range rejects delayed copies of the earlier attempts.
//! * Buffered and in-flight records are bounded in number and size, provided that the caller adds
//!   at most the rest of one chunk of the file while [`RangeQueues::is_full`].
//! * After two calls of [`RangeQueues::tick`], a record no longer waits for its batch to fill.

use std::collections::{BTreeMap, HashSet, VecDeque};

use bytes::Bytes;
use holdfast_model::limits::RANGES_PER_KEYSPACE_MAX;
use holdfast_model::{ClusterMap, RangeId};

use crate::format::Record;

/// Maximum number of waiting records.
const BUFFERED_RECORDS_MAX: usize = 64_000;
/// Maximum size of the waiting records.
const BUFFERED_BYTES_MAX: usize = 32 << 20;
/// Maximum number of queues: one per range up to this many, and one for keys of no known range.
const QUEUES_MAX: usize = RANGES_PER_KEYSPACE_MAX as usize + 1;
/// Number of records at which a queue may be sent early. They fit into one request of the SDK.
const ENOUGH_RECORDS: usize = BUFFERED_RECORDS_MAX / QUEUES_MAX;
/// Size of the records at which a queue may be sent early.
const ENOUGH_BYTES: usize = BUFFERED_BYTES_MAX / QUEUES_MAX;
/// Maximum number of records in a batch.
const BATCH_RECORDS: usize = 1_000;
/// Size of the records of one range in flight at which a batch is closed. On a slow link, more
/// would not arrive before the request times out.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum number of batches in flight. Many small ones share the syncs and messages of the nodes.
const BATCHES_IN_FLIGHT: usize = 32;
/// Number of records in flight at which no further batch is sent. With many more, a batch would
/// queue at the nodes for longer than the request timeout.
const RECORDS_IN_FLIGHT: usize = 8_000;
/// Size of the records in flight at which no further batch is sent.
const BYTES_IN_FLIGHT: usize = 8 << 20;
/// Number of batches in flight that keep the nodes busy.
const BUSY_BATCHES: usize = 4;

/// A record with its line number.
pub(super) type NumberedRecord = (u64, Record);

/// Returns the queue for keys with the hash `position`. The hash ring is divided into equal arcs,
/// and the queue of an arc is the range that owns its start.
pub(super) fn queue_of(map: &ClusterMap, keyspace: &str, position: u64) -> RangeId {
    let start = position & !(u64::MAX >> RANGES_PER_KEYSPACE_MAX.ilog2());
    // The client routes records for which this map has no range.
    map.lookup(keyspace, start).map_or(RangeId::default(), |range| range.id)
}

/// A number of records and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RecordsSize {
    records: usize,
    bytes: usize,
}

impl RecordsSize {
    fn add(&mut self, record: &Record) {
        self.records += 1;
        self.bytes += record.key.len() + record.value.len();
    }

    fn subtract(&mut self, other: Self) {
        self.records -= other.records;
        self.bytes -= other.bytes;
    }

    fn reaches(self, records: usize, bytes: usize) -> bool {
        self.records >= records || self.bytes >= bytes
    }
}

/// Records of one range that are sent together.
pub(super) struct Batch {
    pub(super) range: RangeId,
    /// The writer that sends them, counted from 0.
    pub(super) writer: usize,
    pub(super) records: Vec<NumberedRecord>,
}

/// A batch in flight.
struct InFlightBatch {
    first_line: u64,
    keys: HashSet<Bytes>,
    amount: RecordsSize,
}

/// The queued and in-flight records of one range.
#[derive(Default)]
struct RangeQueue {
    /// The records that have not been sent.
    records: VecDeque<NumberedRecord>,
    amount: RecordsSize,
    /// The batches in flight, by writer.
    flights: BTreeMap<usize, InFlightBatch>,
    /// Whether the queue is in [`RangeQueues::due`], the list of queues that are ready to send.
    is_due: bool,
    /// Number of queued records that were already queued at the last tick.
    waited: usize,
    /// Number of queued records that must be sent without waiting for a full batch.
    overdue: usize,
}

impl RangeQueue {
    /// Whether nothing of this queue is due or in flight.
    fn is_idle(&self) -> bool {
        !self.is_due && self.flights.is_empty()
    }

    fn is_in_flight(&self, key: &Bytes) -> bool {
        self.flights.values().any(|flight| flight.keys.contains(key))
    }

    /// Returns the size of the records that may still join those in flight.
    fn bytes_left(&self) -> usize {
        let in_flight = self.flights.values().map(|flight| flight.amount.bytes);
        BATCH_BYTES.saturating_sub(in_flight.sum())
    }

    /// Marks the queue as due if its next batch is ready, and returns whether it did. While a batch
    /// is in flight, another of the `writers` is used only for a full batch.
    fn mark_due_if_ready(&mut self, writers: usize) -> bool {
        let is_full = self.amount.reaches(BATCH_RECORDS, BATCH_BYTES);
        let is_ready = match self.flights.len() {
            0 => is_full || self.overdue > 0,
            busy => is_full && busy < writers && self.bytes_left() >= BATCH_BYTES / BUSY_BATCHES,
        };
        let is_free = |(_, record): &NumberedRecord| !self.is_in_flight(&record.key);
        let falls_due = is_ready && !self.is_due && self.records.front().is_some_and(is_free);
        self.is_due |= falls_due;
        falls_due
    }

    /// Takes out the next batch, which is in flight from now on. Returns it with its writer.
    fn take(&mut self) -> (usize, Vec<NumberedRecord>, RecordsSize) {
        let capacity = self.records.len().min(BATCH_RECORDS);
        let mut keys = HashSet::with_capacity(capacity);
        let mut batch = Vec::with_capacity(capacity);
        let (mut amount, bytes) = (RecordsSize::default(), self.bytes_left());
        while !amount.reaches(BATCH_RECORDS, bytes)
            && let Some((_, next)) = self.records.front()
            // A key that is in flight, or in this batch already, waits for a later one.
            && !self.is_in_flight(&next.key)
            && keys.insert(next.key.clone())
        {
            amount.add(next);
            batch.extend(self.records.pop_front());
        }
        let writer = (0..).find(|writer| !self.flights.contains_key(writer)).unwrap_or_default();
        let first_line = batch.first().map_or(u64::MAX, |(line, _)| *line);
        self.flights.insert(writer, InFlightBatch { first_line, keys, amount });
        self.is_due = false;
        self.amount.subtract(amount);
        self.waited = self.waited.saturating_sub(amount.records);
        self.overdue = self.overdue.saturating_sub(amount.records);
        (writer, batch, amount)
    }

    /// Returns the first line that waits or is in flight.
    fn first_line(&self) -> Option<u64> {
        let in_flight = self.flights.values().map(|flight| flight.first_line);
        in_flight.chain(self.records.front().map(|(line, _)| *line)).min()
    }
}

/// Records that have been read but are not settled yet.
#[derive(Default)]
pub(super) struct RangeQueues {
    queues: BTreeMap<RangeId, RangeQueue>,
    /// Maximum number of batches of one range in flight.
    writers: usize,
    /// The queues whose next batch is due, in the order in which they are served.
    due: VecDeque<RangeId>,
    /// All records that have not been sent.
    buffered: RecordsSize,
    batches_in_flight: usize,
    in_flight: RecordsSize,
    /// Number of sessions that are being opened; each is a log entry, as a batch is.
    pub(super) opening: usize,
    /// Reduction of [`BATCHES_IN_FLIGHT`] because the cluster has throttled the load.
    held_back: usize,
    /// The first line that was sent, but is neither written nor rejected.
    failed: Option<u64>,
}

impl RangeQueues {
    /// Returns empty queues for a keyspace with this number of ranges.
    pub(super) fn new(ranges: usize) -> Self {
        Self { writers: (BUSY_BATCHES / ranges.max(1)).max(1), ..Self::default() }
    }

    /// Adds a record of `range`. Returns whether it is the first one of that range.
    pub(super) fn push(&mut self, range: RangeId, line: u64, record: Record) -> bool {
        let known = self.queues.len();
        let queue = self.queues.entry(range).or_default();
        queue.amount.add(&record);
        self.buffered.add(&record);
        queue.records.push_back((line, record));
        if queue.mark_due_if_ready(self.writers) {
            self.due.push_back(range);
        }
        self.queues.len() > known
    }

    /// Whether a batch must be sent before more records are added.
    pub(super) fn is_full(&self) -> bool {
        self.buffered.reaches(BUFFERED_RECORDS_MAX, BUFFERED_BYTES_MAX)
    }

    /// Makes the records due that have waited since the last call.
    pub(super) fn tick(&mut self) {
        for (range, queue) in &mut self.queues {
            let waited = std::mem::replace(&mut queue.waited, queue.records.len());
            queue.overdue = queue.overdue.max(waited);
            if queue.mark_due_if_ready(self.writers) {
                self.due.push_back(*range);
            }
        }
    }

    /// Makes all records due, because no more follow.
    pub(super) fn complete(&mut self) {
        self.tick();
        self.tick();
    }

    /// Returns the next batch to send; `None` if none is due or too much is in flight.
    pub(super) fn take(&mut self) -> Option<Batch> {
        if self.batches_in_flight + self.held_back >= BATCHES_IN_FLIGHT
            || self.in_flight.reaches(RECORDS_IN_FLIGHT, BYTES_IN_FLIGHT)
        {
            return None;
        }
        let range = self.due.pop_front().or_else(|| self.early())?;
        let queue = self.queues.get_mut(&range)?;
        let (writer, records, amount) = queue.take();
        if queue.mark_due_if_ready(self.writers) {
            self.due.push_back(range);
        }
        self.buffered.subtract(amount);
        self.batches_in_flight += 1;
        self.in_flight.records += amount.records;
        self.in_flight.bytes += amount.bytes;
        Some(Batch { range, writer, records })
    }

    /// Returns the queue to send before its batch is full, if any.
    fn early(&self) -> Option<RangeId> {
        if self.batches_in_flight + self.opening >= BUSY_BATCHES && !self.is_full() {
            return None;
        }
        let has_enough = |queue: &RangeQueue| queue.amount.reaches(ENOUGH_RECORDS, ENOUGH_BYTES);
        let queues = self.queues.iter().filter(|(_, queue)| queue.is_idle() && has_enough(queue));
        queues.max_by_key(|(_, queue)| queue.amount.bytes).map(|(range, _)| *range)
    }

    /// Halves the number of batches that may be in flight, because other clients share the rate
    /// limit of the keyspace. Each completed batch raises the number by one again.
    pub(super) fn slow_down(&mut self) {
        let allowed = BATCHES_IN_FLIGHT - self.held_back;
        self.held_back = BATCHES_IN_FLIGHT - (allowed / 2).max(1);
    }

    /// Records the end of the batch of `writer` in `range`. `failed` is its first line that is
    /// neither written nor rejected.
    pub(super) fn ended(&mut self, range: RangeId, writer: usize, failed: Option<u64>) {
        self.failed = self.failed.into_iter().chain(failed).min();
        if let Some(queue) = self.queues.get_mut(&range)
            && let Some(flight) = queue.flights.remove(&writer)
        {
            self.batches_in_flight -= 1;
            self.held_back = self.held_back.saturating_sub(1);
            self.in_flight.subtract(flight.amount);
            if queue.mark_due_if_ready(self.writers) {
                self.due.push_back(range);
            }
        }
    }

    /// Returns the number of leading lines that are all settled; `read` lines have been read.
    pub(super) fn settled(&self, read: u64) -> u64 {
        let open = self.queues.values().filter_map(RangeQueue::first_line).chain(self.failed);
        open.min().map_or(read, |line| line - 1)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{KeyspaceDescriptor, KeyspaceId, RangeDescriptor, Span, position};

    use super::*;

    const RANGE: RangeId = RangeId(1);

    fn record(key: &str) -> Record {
        Record { key: key.to_owned().into(), value: "v".into(), ..Record::default() }
    }

    fn lines(batch: &Batch) -> Vec<u64> {
        batch.records.iter().map(|(line, _)| *line).collect()
    }

    fn end(queues: &mut RangeQueues, batch: &Batch) {
        queues.ended(batch.range, batch.writer, None);
    }

    fn taken(queues: &mut RangeQueues) -> Vec<Batch> {
        std::iter::from_fn(|| queues.take()).collect()
    }

    #[test]
    fn lines_of_one_key_are_written_one_after_another() {
        let mut queues = RangeQueues::new(1);
        for (line, key) in (1..).zip(["a", "b", "a", "c"]) {
            queues.push(RANGE, line, record(key));
        }
        queues.complete();
        let first = queues.take().unwrap();
        assert_eq!(lines(&first), [1, 2]);
        assert!(queues.take().is_none(), "two batches of a range may overtake each other");
        end(&mut queues, &first);
        assert_eq!(lines(&queues.take().unwrap()), [3, 4]);
    }

    #[test]
    fn a_lone_range_gets_several_batches_at_once_but_never_a_key_or_a_writer_twice() {
        // Keys repeat within every batch, now and then between batches, or never.
        for (keys, most_wanted) in [(700, 1..=1), (3_000_000, 2..=4), (u64::MAX, 4..=4)] {
            let mut queues = RangeQueues::new(1);
            for line in 1..=20_000_u64 {
                let key = position(&line.to_le_bytes()) % keys;
                queues.push(RANGE, line, record(&key.to_string()));
            }
            queues.complete();
            let (mut in_flight, mut sent, mut most) = (Vec::new(), Vec::new(), 0);
            loop {
                let next = taken(&mut queues);
                sent.extend(next.iter().flat_map(lines));
                in_flight.extend(next);
                most = most.max(in_flight.len());
                let records = in_flight.iter().flat_map(|batch| &batch.records);
                let keys: HashSet<_> = records.clone().map(|(_, record)| &record.key).collect();
                assert_eq!(keys.len(), records.clone().count());
                let writers: HashSet<_> = in_flight.iter().map(|batch| batch.writer).collect();
                assert_eq!(writers.len(), in_flight.len());
                let Some(first) = records.map(|(line, _)| *line).min() else { break };
                assert_eq!(queues.settled(20_000), first - 1);
                let any = position(&sent.len().to_le_bytes()) as usize % in_flight.len();
                end(&mut queues, &in_flight.swap_remove(any));
            }
            assert!(sent.into_iter().eq(1..=20_000));
            assert!(most_wanted.contains(&most), "{most} batches at once with {keys} keys");
        }
    }

    #[test]
    fn further_writers_add_no_bytes_to_what_a_range_may_have_in_flight() {
        for (bytes, batches) in [(200, 4), (400, 2), (1_100, 1)] {
            let (mut queues, value) = (RangeQueues::new(1), Bytes::from(vec![0; bytes]));
            for line in 1..=5_000 {
                queues.push(
                    RANGE,
                    line,
                    Record { value: value.clone(), ..record(&line.to_string()) },
                );
            }
            assert_eq!(taken(&mut queues).len(), batches, "values of {bytes} bytes");
            assert!(queues.in_flight.bytes <= BATCH_BYTES + 2 * bytes);
        }
    }

    #[test]
    fn a_batch_waits_until_its_range_has_enough_records_but_not_for_ever() {
        let mut queues = RangeQueues::new(1);
        let mut all = (1..).map(|line: u64| (line, record(&line.to_string())));
        for (line, record) in all.by_ref().take(ENOUGH_RECORDS - 1) {
            queues.push(RANGE, line, record);
        }
        queues.tick();
        assert!(queues.take().is_none(), "the last record has just come");
        queues.tick();
        let batch = queues.take().unwrap();
        assert_eq!(batch.records.len(), ENOUGH_RECORDS - 1);
        end(&mut queues, &batch);
        for (line, record) in all.take(ENOUGH_RECORDS) {
            assert!(queues.take().is_none());
            queues.push(RANGE, line, record);
        }
        assert_eq!(queues.take().unwrap().records.len(), ENOUGH_RECORDS);
    }

    #[test]
    fn no_batch_goes_early_while_sessions_keep_the_nodes_busy() {
        let mut queues = RangeQueues { opening: BUSY_BATCHES, ..RangeQueues::new(1) };
        for line in 1..=ENOUGH_RECORDS as u64 {
            queues.push(RANGE, line, record(&line.to_string()));
        }
        assert!(queues.take().is_none());
        queues.opening -= 1;
        assert!(queues.take().is_some());
    }

    #[test]
    fn records_of_one_key_wait_for_each_other_but_not_for_more() {
        let mut queues = RangeQueues::new(1);
        for line in 1..=3 {
            queues.push(RANGE, line, record("a"));
        }
        (0..2).for_each(|_| queues.tick());
        queues.push(RANGE, 4, record("b"));
        for wanted in [vec![1], vec![2], vec![3, 4]] {
            let batch = queues.take().unwrap();
            assert_eq!(lines(&batch), wanted);
            end(&mut queues, &batch);
        }
    }

    /// Returns the number of batches of a load into `ranges` ranges that are slower than the file.
    fn batches(records: u64, ranges: u64) -> u64 {
        let (mut queues, mut count) = (RangeQueues::new(ranges as usize), 0);
        let mut in_flight = VecDeque::new();
        let mut end_one = |queues: &mut RangeQueues| {
            if let Some(batch) = in_flight.pop_front() {
                end(queues, &batch);
            }
            while let Some(next) = queues.take() {
                in_flight.push_back(next);
                count += 1;
            }
            !in_flight.is_empty()
        };
        for line in 1..=records {
            let key = line.to_string();
            queues.push(RangeId(position(key.as_bytes()) % ranges), line, record(&key));
            if line % 1_000 == 0 {
                end_one(&mut queues);
            }
            while queues.is_full() {
                assert!(end_one(&mut queues), "nothing makes room");
            }
        }
        queues.complete();
        while end_one(&mut queues) {}
        assert_eq!(queues.settled(records), records, "everything was sent");
        count
    }

    #[test]
    fn the_number_of_batches_hardly_depends_on_that_of_the_ranges() {
        for (ranges, most) in [(1, 70), (8, 80), (64, 140), (256, 280)] {
            let count = batches(63_665, ranges);
            assert!(count <= most, "{count} batches for {ranges} ranges, at most {most}");
        }
        let (count, most) = (batches(150_000, 256), 150_000 / ENOUGH_RECORDS as u64 + 256);
        assert!(count <= most, "{count} batches for a file that fills the room, at most {most}");
    }

    fn map_of(spans: &[Span]) -> ClusterMap {
        let keyspace = KeyspaceDescriptor {
            id: KeyspaceId(1),
            name: "k".to_owned(),
            ranges: spans.len() as u32,
            replication_factor: 1,
            ..Default::default()
        };
        let mut map = ClusterMap::default();
        map.keyspaces.insert(keyspace.name.clone(), keyspace);
        for (id, span) in (1..).zip(spans) {
            map.put_range(RangeDescriptor {
                id: RangeId(id),
                keyspace: KeyspaceId(1),
                span: *span,
                epoch: Default::default(),
                membership_log: (1, 1),
                replicas: Vec::new(),
                leader: None,
                child: None,
            });
        }
        map
    }

    #[test]
    fn ranges_share_lanes_only_if_there_are_more_than_at_the_creation_of_a_keyspace() {
        for (ranges, queues) in [(8, 8), (256, 256), (4_096, QUEUES_MAX - 1)] {
            let spans = Span::split_ring(ranges);
            let map = map_of(&spans);
            let last = |span: &Span| queue_of(&map, "k", span.end.wrapping_sub(1));
            assert_eq!(spans.iter().map(last).collect::<HashSet<_>>().len(), queues);
        }
    }

    #[test]
    fn refused_batches_make_way_for_others_until_no_more_are_refused() {
        let ranges = 2 * BATCHES_IN_FLIGHT;
        let mut queues = RangeQueues::new(ranges);
        for line in 1..=ranges as u64 {
            queues.push(RangeId(line), line, record(&line.to_string()));
        }
        queues.complete();
        let first = taken(&mut queues);
        assert_eq!(first.len(), BATCHES_IN_FLIGHT);
        for batch in &first {
            end(&mut queues, batch);
            queues.slow_down();
        }
        for at_once in [1, 2, 4] {
            let next = taken(&mut queues);
            assert_eq!(next.len(), at_once);
            next.iter().for_each(|batch| end(&mut queues, batch));
        }
    }

    #[test]
    fn a_line_is_settled_only_when_all_before_it_are() {
        let mut queues = RangeQueues::new(2);
        queues.push(RANGE, 1, record("a"));
        queues.push(RangeId(2), 2, record("b"));
        queues.push(RANGE, 4, record("c"));
        assert_eq!(queues.settled(4), 0);
        queues.complete();
        assert_eq!(taken(&mut queues).len(), 2);
        queues.ended(RangeId(2), 0, None);
        assert_eq!(queues.settled(4), 0);
        queues.ended(RANGE, 0, Some(4));
        assert_eq!(queues.settled(4), 3, "line 3 was rejected, line 4 has failed");
    }

    #[test]
    fn what_waits_and_what_is_in_flight_are_bounded() {
        let mut queues = RangeQueues::new(4);
        let value = Bytes::from(vec![0; 8 << 20]);
        for line in 1..=4 {
            assert!(!queues.is_full());
            let key = line.to_string().into();
            let record = Record { key, value: value.clone(), ..Record::default() };
            queues.push(RangeId(line), line, record);
        }
        assert!(queues.is_full());
        let batch = queues.take().unwrap();
        assert!(!queues.is_full());
        assert!(queues.take().is_none(), "enough is in flight");
        end(&mut queues, &batch);
        assert!(queues.take().is_some());
    }
}
