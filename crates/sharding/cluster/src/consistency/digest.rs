//! A replica's side of a consistency check: computes digests (hashes) of its data for the leader.
//!
//! A node reads one replica at a time, so the leader first requests a [`Reservation`]. Its second
//! request names a log entry. The replica captures its state right after that entry, and reads it
//! at a limited rate. The leader cancels a request by dropping its response stream.
//!
//! The leader may ask the replica to *hold* (keep) the captured state after the digests are sent.
//! If they differ between replicas, further requests read one level of the state's Merkle tree at a
//! time, to locate the records that differ.
//!
//! A consistency check compares the replicas of one *range* (shard). `HostedReplica` is a replica
//! on this node, and a `Digester` hashes a captured state in steps.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream;
use holdfast_env::TokenBucket;
use holdfast_env::lock::Mutex;
use holdfast_kv::{Digester, Level, LevelReader, MerkleTree};
use holdfast_model::{LogIndex, RangeId, ReplicaId};
use holdfast_replica::HostedReplica;
use holdfast_wire::peer::v1::digest_response::State;
use holdfast_wire::peer::v1::{DigestRequest, DigestResponse, Room, Subtree, TreeLevel};

use crate::deps::DigestStream;
use crate::shared::Context;
use crate::versions::VERSION;

/// Longest wait for the choice of an entry, and then for the entry: a replica that needs longer is
/// too far behind.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest wait for the captured state to be flushed from memtables to tables.
const FLUSH_MAX: Duration = Duration::from_secs(300);
/// Time between two steps; each reads what the rate allows in this time.
const STEP: Duration = Duration::from_millis(100);
/// Longest time for which a state is held. It pins files that compactions have replaced.
const HELD_MAX: Duration = Duration::from_secs(4 * 3600);
/// Interval at which a state that is only held is checked against that limit and the free space.
const HELD_STEP: Duration = Duration::from_secs(1);

/// The exclusive right to read a replica on this node. It lasts until its last holder is dropped.
#[derive(Debug)]
struct Reservation {
    replica: ReplicaId,
    /// The state that a request under this reservation holds, with the index of its entry.
    held: Mutex<(u64, Weak<MerkleTree>)>,
}

/// The current reservation: one replica of a node is read at a time.
#[derive(Default)]
struct ReservationSlot(Mutex<Weak<Reservation>>);

impl ReservationSlot {
    /// Reserves this node for `replica`; `None` while another reservation exists.
    fn reserve(&self, replica: ReplicaId) -> Option<Arc<Reservation>> {
        let mut present = self.0.lock();
        if present.strong_count() > 0 {
            return None;
        }
        let reservation = Arc::new(Reservation { replica, held: Mutex::default() });
        *present = Arc::downgrade(&reservation);
        Some(reservation)
    }

    /// Returns the current reservation if it is that of `replica`.
    fn reservation_of(&self, replica: ReplicaId) -> Option<Arc<Reservation>> {
        self.0.lock().upgrade().filter(|reservation| reservation.replica == replica)
    }
}

/// The progress of one request.
enum Stage {
    /// The request has not been examined yet.
    Received(Arc<DigestReader>, DigestRequest),
    /// The leader requests an entry as soon as the nodes of all members are reserved.
    Reserved(Arc<Reservation>),
    /// The replica has not applied the entry yet.
    Waiting(Reading, BoxFuture<'static, Option<Digester>>),
    /// The captured state is being hashed.
    Reading(Reading, Box<Digester>),
    /// The digests are sent, and the leader may request levels.
    Holding(Reading, Arc<MerkleTree>),
    /// One level of the held Merkle tree is being read, to locate the records that differ.
    Descending(Reading, Box<LevelReader>),
    Finished,
}

/// A replica that is being read.
struct Reading {
    reader: Arc<DigestReader>,
    /// The replica on this node.
    hosted: Arc<HostedReplica>,
    reservation: Arc<Reservation>,
    /// Whether the state is held after its digests are sent.
    holds: bool,
    /// A number that changes whenever the replica's data may have been copied from another replica,
    /// as by a Raft snapshot.
    lineage: u64,
    /// The monotonic time at which the request began.
    since: Duration,
    read_bytes: u64,
    /// Limits the rate of reading.
    bucket: TokenBucket,
}

/// The next response, and the stage that follows it.
type StageResult = Result<(DigestResponse, Stage), String>;

/// Returns the final response to a request that the leader has to retry.
fn retry_response(state: State) -> StageResult {
    Ok((DigestResponse { state: state.into(), ..DigestResponse::default() }, Stage::Finished))
}

/// Reads this node's replicas for the leaders that compare them.
pub(crate) struct DigestReader {
    context: Arc<Context>,
    slot: ReservationSlot,
    /// A random number that identifies this run of the node, drawn when it is first needed.
    run: OnceLock<u64>,
}

impl DigestReader {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone(), slot: ReservationSlot::default(), run: OnceLock::new() }
    }

    /// Returns the progress of reading a replica of this node, and last its digests.
    pub(crate) fn digest_here(self: Arc<Self>, request: DigestRequest) -> DigestStream {
        let next = |stage: Stage| async move {
            match stage {
                Stage::Received(reader, request) => begin(reader, &request).map(Some),
                Stage::Reserved(reservation) => expire(reservation).await.map(Some),
                Stage::Waiting(reading, captured) => reading.wait(captured).await.map(Some),
                Stage::Reading(reading, digester) => reading.read_more(digester).await.map(Some),
                Stage::Holding(reading, tree) => reading.hold(tree).await.map(Some),
                Stage::Descending(reading, level) => reading.read_level(level).await.map(Some),
                Stage::Finished => Ok(None),
            }
        };
        Box::pin(stream::try_unfold(Stage::Received(self, request), next))
    }

    /// Returns a number that changes whenever the replica's data may have been copied from
    /// elsewhere: with each start of this node, and with each snapshot that the replica installs.
    fn lineage(&self, hosted: &HostedReplica) -> u64 {
        let run = *self.run.get_or_init(|| self.context.entropy.u64());
        run.wrapping_add(hosted.replica.snapshots_installed())
    }
}

/// Expires a reservation for which the leader has chosen no entry. Once it has chosen one, that
/// request keeps the reservation alive.
async fn expire(_reservation: Arc<Reservation>) -> StageResult {
    holdfast_runtime::sleep(ENTRY_TIMEOUT).await;
    Err("the leader did not choose a log entry for the check in time".into())
}

/// Checks that there is disk space for the files that a held state keeps from being deleted.
fn check_disk_space(reader: &DigestReader) -> Result<(), String> {
    match reader.context.registry.space_level() {
        // `Room` is the level of free disk space, and `Unspecified` means enough.
        Room::Unspecified => Ok(()),
        Room::Scarce | Room::None => Err("it has too little free disk space for a check".into()),
    }
}

/// Starts a request: reserves the node, captures the state after an entry, or reads a level.
fn begin(reader: Arc<DigestReader>, request: &DigestRequest) -> StageResult {
    // Fail early, before the other replicas capture and flush their states in vain.
    check_disk_space(&reader)?;
    let range = RangeId(request.range_id);
    let replica = ReplicaId(request.replica_id);
    let hosted = reader.context.registry.hosted().get(&range).cloned();
    let hosted = hosted.filter(|hosted| hosted.group.replica == replica);
    let hosted = hosted.ok_or("its replica is not running")?;
    let response = DigestResponse { version: VERSION.into(), ..DigestResponse::default() };
    if request.index == 0 {
        let reservation = reader.slot.reserve(replica);
        return reservation.map_or_else(
            || retry_response(State::Busy),
            |reservation| Ok((response, Stage::Reserved(reservation))),
        );
    }
    let Some(reservation) = reader.slot.reservation_of(replica) else {
        return retry_response(State::Busy);
    };
    if let Some(level) = &request.level {
        let level = Box::new(level_reader(&reservation, request.index, level)?);
        return Ok((
            response,
            Stage::Descending(Reading::new(reader, hosted, reservation, false), level),
        ));
    }
    let Some(captured) = hosted.replica.capture(LogIndex(request.index)) else {
        return retry_response(State::Passed);
    };
    // The lineage is read after the capture is requested, so the captured state cannot come from a
    // later snapshot than the lineage reflects.
    let reading = Reading::new(reader, hosted, reservation, request.hold);
    Ok((response, Stage::Waiting(reading, captured)))
}

/// Returns the reader of a level of the state that is held for the entry at `index`.
fn level_reader(
    reservation: &Reservation,
    index: u64,
    level: &TreeLevel,
) -> Result<LevelReader, &'static str> {
    let (held_index, tree) = reservation.held.lock().clone();
    let tree = tree.upgrade().filter(|_| held_index == index);
    let tree = tree.ok_or("it no longer holds the state that was compared")?;
    let prefixes = level.prefixes.iter().copied().collect();
    let level = Level { prefixes, depth_bits: level.depth_bits, step_bits: level.step_bits };
    LevelReader::new(tree, level).ok_or("the requested level of the Merkle tree is invalid")
}

impl Reading {
    fn new(
        reader: Arc<DigestReader>,
        hosted: Arc<HostedReplica>,
        reservation: Arc<Reservation>,
        holds: bool,
    ) -> Self {
        let lineage = reader.lineage(&hosted);
        let since = reader.context.clock.monotonic();
        Self {
            reader,
            hosted,
            reservation,
            holds,
            lineage,
            since,
            read_bytes: 0,
            bucket: TokenBucket::default(),
        }
    }

    fn progress(&self) -> DigestResponse {
        let total_bytes = self.hosted.data_bytes();
        let read_bytes = self.read_bytes.min(total_bytes);
        DigestResponse { read_bytes, total_bytes, ..DigestResponse::default() }
    }

    async fn wait(self, captured: BoxFuture<'static, Option<Digester>>) -> StageResult {
        match holdfast_runtime::timeout(ENTRY_TIMEOUT, captured).await {
            Ok(Some(digester)) => Ok((self.progress(), Stage::Reading(self, Box::new(digester)))),
            Ok(None) => retry_response(State::Passed),
            Err(_) => Err("its replica is too far behind".into()),
        }
    }

    /// Checks that the state may still be held. Returns for how long it has been.
    fn check_limits(&self) -> Result<Duration, String> {
        check_disk_space(&self.reader)?;
        let held = self.reader.context.clock.monotonic().saturating_sub(self.since);
        if held > HELD_MAX {
            return Err(
                "reading its replica takes too long; increase engine.check_bytes_per_second".into(),
            );
        }
        Ok(held)
    }

    async fn read_more(mut self, mut digester: Box<Digester>) -> StageResult {
        let held = self.check_limits()?;
        // Reading from memtables would pin them until the end, and new writes need that memory.
        if !digester.release_memtables() {
            if held > FLUSH_MAX {
                return Err("its memtables are not being flushed".into());
            }
            holdfast_runtime::sleep(STEP).await;
            return Ok((self.progress(), Stage::Reading(self, digester)));
        }
        let (digester, digests) = self.step(digester, Digester::read_more).await?;
        let Some(digests) = digests else {
            return Ok((self.progress(), Stage::Reading(self, digester)));
        };
        let response = DigestResponse { digests, held: self.holds, ..self.done() };
        if !self.holds {
            return Ok((response, Stage::Finished));
        }
        let index = digester.index().0;
        let tree = Arc::new(digester.into_tree());
        *self.reservation.held.lock() = (index, Arc::downgrade(&tree));
        Ok((response, Stage::Holding(self, tree)))
    }

    /// Keeps the state until the leader drops the response stream, or a limit is reached.
    async fn hold(self, _tree: Arc<MerkleTree>) -> StageResult {
        loop {
            holdfast_runtime::sleep(HELD_STEP).await;
            self.check_limits()?;
        }
    }

    async fn read_level(mut self, level: Box<LevelReader>) -> StageResult {
        self.check_limits()?;
        let (level, subtrees) = self.step(level, LevelReader::read_more).await?;
        let Some(subtrees) = subtrees else {
            return Ok((self.progress(), Stage::Descending(self, level)));
        };
        let subtrees = subtrees.into_iter().map(|(prefix, subtree)| {
            let holdfast_kv::Subtree { hash, records, key } = subtree;
            Subtree { prefix, hash, records, key }
        });
        Ok((DigestResponse { subtrees: subtrees.collect(), ..self.done() }, Stage::Finished))
    }

    /// Reads from `source` for one step, at the configured rate.
    async fn step<S: Send + 'static, T: Send + 'static>(
        &mut self,
        mut source: Box<S>,
        read: fn(&mut S, usize) -> holdfast_kv::Result<Option<T>>,
    ) -> Result<(Box<S>, Option<T>), String> {
        let begin = self.reader.context.clock.monotonic();
        let bytes = self.reader.context.checks.bytes_in(STEP);
        let job = move || {
            let result = read(&mut source, usize::try_from(bytes).unwrap_or(usize::MAX));
            (source, result)
        };
        let (source, result) =
            self.reader.context.pool.run(job).await.map_err(|error| error.to_string())?;
        let result = result.map_err(|error| error.to_string())?;
        if result.is_none() {
            self.read_bytes += bytes;
            // At the configured rate, these bytes cost one step.
            self.bucket.charge(begin, STEP);
            holdfast_runtime::sleep(self.bucket.debt(self.reader.context.clock.monotonic())).await;
        }
        Ok((source, result))
    }

    /// Returns the final response, without its result.
    fn done(&self) -> DigestResponse {
        let state = State::Done.into();
        DigestResponse { state, version: VERSION.into(), lineage: self.lineage, ..self.progress() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_gives_one_turn_at_a_time_and_all_requests_for_its_replica_share_it() {
        let slot = ReservationSlot::default();
        let (one, other) = (ReplicaId(1), ReplicaId(2));
        assert!(slot.reservation_of(one).is_none(), "no state is held without a turn");
        let reservation = slot.reserve(one).unwrap();
        assert!(slot.reserve(other).is_none() && slot.reserve(one).is_none());
        let shared = slot.reservation_of(one);
        assert!(shared.is_some() && slot.reservation_of(other).is_none());
        drop(reservation);
        assert!(slot.reserve(other).is_none(), "the replica is being read");
        drop(shared);
        assert!(slot.reserve(other).is_some());
    }
}
