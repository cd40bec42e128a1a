//! The content of this node's replicas, in digests, for the leader that compares a range.
//!
//! The state is held from the entry on that the leader has chosen, and read at a byte rate. One
//! replica of a node is read at a time. Everything ends when the leader drops the answers.
//!
//! On request the state is held beyond its digests, so that further requests can read levels of its
//! Merkle tree.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream;
use holdfast_env::TokenBucket;
use holdfast_env::lock::Mutex;
use holdfast_kv::{Digester, Level, LevelReader, MerkleTree};
use holdfast_model::{LogIndex, RangeId, ReplicaId};
use holdfast_replica::Hosted;
use holdfast_wire::peer::v1::digest_response::State;
use holdfast_wire::peer::v1::{DigestRequest, DigestResponse, Room, Subtree, TreeLevel};

use crate::deps::Digests;
use crate::shared::Context;
use crate::versions::VERSION;

/// Longest wait for the choice of an entry, and then for the entry: a replica that needs longer is
/// too far behind.
const ENTRY_MAX: Duration = Duration::from_secs(60);
/// Longest wait until the state is in tables.
const FLUSH_MAX: Duration = Duration::from_secs(300);
/// Time between two steps; each reads what the rate allows in this time.
const STEP: Duration = Duration::from_millis(100);
/// Longest time for which a state is held. Files that were replaced meanwhile take up space.
const HELD_MAX: Duration = Duration::from_secs(4 * 3600);
/// Interval at which a state that is only held is checked against that limit and the free space.
const HELD_STEP: Duration = Duration::from_secs(1);

/// The right of a replica to be read. It lasts until its last holder is dropped.
#[derive(Debug)]
struct Turn {
    replica: ReplicaId,
    /// The state that a request of this turn holds, with the index of its entry.
    held: Mutex<(u64, Weak<MerkleTree>)>,
}

/// The current turn: one replica of a node is read at a time.
#[derive(Default)]
struct Turns(Mutex<Weak<Turn>>);

impl Turns {
    /// Gives a replica its turn; `None` while another turn lasts.
    fn begin_turn(&self, replica: ReplicaId) -> Option<Arc<Turn>> {
        let mut present = self.0.lock();
        if present.strong_count() > 0 {
            return None;
        }
        let turn = Arc::new(Turn { replica, held: Mutex::default() });
        *present = Arc::downgrade(&turn);
        Some(turn)
    }

    /// Returns the current turn if it is that of `replica`.
    fn turn_of(&self, replica: ReplicaId) -> Option<Arc<Turn>> {
        self.0.lock().upgrade().filter(|turn| turn.replica == replica)
    }
}

/// One request, as far as it was served.
enum Stage {
    Asked(Arc<DigestReader>, DigestRequest),
    /// The leader asks for an entry as soon as all members have their turns.
    Reserved(Arc<Turn>),
    /// The replica has not applied the entry yet.
    Waiting(Reading, BoxFuture<'static, Option<Digester>>),
    Reading(Reading, Box<Digester>),
    /// The digests are sent, and the leader may request levels.
    Holding(Reading, Arc<MerkleTree>),
    Descending(Reading, Box<LevelReader>),
    Over,
}

/// A replica that is being read.
struct Reading {
    reader: Arc<DigestReader>,
    hosted: Arc<Hosted>,
    turn: Arc<Turn>,
    /// Whether the state is held after its digests are sent.
    holds: bool,
    lineage: u64,
    since: Duration,
    read_bytes: u64,
    /// Limits the rate of reading.
    bucket: TokenBucket,
}

/// The next answer, and what comes after it.
type Next = Result<(DigestResponse, Stage), String>;

/// The last answer to a leader that has to ask again.
fn again(state: State) -> Next {
    Ok((DigestResponse { state: state.into(), ..DigestResponse::default() }, Stage::Over))
}

/// Reads this node's replicas for the leaders that compare them.
pub(crate) struct DigestReader {
    context: Arc<Context>,
    turns: Turns,
    /// A number for this run of the node, drawn when it is first needed.
    run: OnceLock<u64>,
}

impl DigestReader {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone(), turns: Turns::default(), run: OnceLock::new() }
    }

    /// Returns the progress of reading a replica of this node, and last its digests.
    pub(crate) fn digest_here(self: Arc<Self>, request: DigestRequest) -> Digests {
        let next = |stage: Stage| async move {
            match stage {
                Stage::Asked(reader, request) => begin(reader, &request).map(Some),
                Stage::Reserved(turn) => expire(turn).await.map(Some),
                Stage::Waiting(reading, captured) => reading.wait(captured).await.map(Some),
                Stage::Reading(reading, digester) => reading.read_on(digester).await.map(Some),
                Stage::Holding(reading, tree) => reading.hold(tree).await.map(Some),
                Stage::Descending(reading, level) => reading.read_level(level).await.map(Some),
                Stage::Over => Ok(None),
            }
        };
        Box::pin(stream::try_unfold(Stage::Asked(self, request), next))
    }

    /// Returns a number that is another one after each start of this node, which may have copied
    /// data before, and after each snapshot that the replica installs.
    fn lineage(&self, hosted: &Hosted) -> u64 {
        let run = *self.run.get_or_init(|| self.context.entropy.u64());
        run.wrapping_add(hosted.replica.snapshots_installed())
    }
}

/// Ends a turn for which the leader has chosen no entry. Once it has, the turn goes on without it.
async fn expire(_turn: Arc<Turn>) -> Next {
    holdfast_runtime::sleep(ENTRY_MAX).await;
    Err("the leader did not choose a log entry for the check in time".into())
}

/// Checks that there is room for the files that a held state keeps from being deleted.
fn check_room(reader: &DigestReader) -> Result<(), String> {
    match reader.context.registry.room() {
        Room::Unspecified => Ok(()),
        Room::Scarce | Room::None => Err("it has too little free disk space for a check".into()),
    }
}

/// Gives the replica its turn, has it hold its state after the entry, or begins to read a level.
fn begin(reader: Arc<DigestReader>, request: &DigestRequest) -> Next {
    // Before the others hold and flush their states for a comparison without this one.
    check_room(&reader)?;
    let range = RangeId(request.range_id);
    let replica = ReplicaId(request.replica_id);
    let hosted = reader.context.registry.hosted().get(&range).cloned();
    let hosted = hosted.filter(|hosted| hosted.group.replica == replica);
    let hosted = hosted.ok_or("its replica is not running")?;
    let answer = DigestResponse { version: VERSION.into(), ..DigestResponse::default() };
    if request.index == 0 {
        let turn = reader.turns.begin_turn(replica);
        return turn.map_or_else(|| again(State::Busy), |turn| Ok((answer, Stage::Reserved(turn))));
    }
    let Some(turn) = reader.turns.turn_of(replica) else {
        return again(State::Busy);
    };
    if let Some(level) = &request.level {
        let level = Box::new(level_reader(&turn, request.index, level)?);
        return Ok((answer, Stage::Descending(Reading::new(reader, hosted, turn, false), level)));
    }
    let Some(captured) = hosted.replica.capture(LogIndex(request.index)) else {
        return again(State::Passed);
    };
    // After the question, for its lineage: no state is captured that came with a later snapshot.
    let reading = Reading::new(reader, hosted, turn, request.hold);
    Ok((answer, Stage::Waiting(reading, captured)))
}

/// Returns the reader of a level of the state that is held for the entry at `index`.
fn level_reader(turn: &Turn, index: u64, level: &TreeLevel) -> Result<LevelReader, &'static str> {
    let (held_index, tree) = turn.held.lock().clone();
    let tree = tree.upgrade().filter(|_| held_index == index);
    let tree = tree.ok_or("it no longer holds the state that was compared")?;
    let prefixes = level.prefixes.iter().copied().collect();
    let level = Level { prefixes, depth_bits: level.depth_bits, step_bits: level.step_bits };
    LevelReader::new(tree, level).ok_or("the requested level of the Merkle tree is invalid")
}

impl Reading {
    fn new(reader: Arc<DigestReader>, hosted: Arc<Hosted>, turn: Arc<Turn>, holds: bool) -> Self {
        let lineage = reader.lineage(&hosted);
        let since = reader.context.clock.monotonic();
        Self {
            reader,
            hosted,
            turn,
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

    async fn wait(self, captured: BoxFuture<'static, Option<Digester>>) -> Next {
        match holdfast_runtime::timeout(ENTRY_MAX, captured).await {
            Ok(Some(digester)) => Ok((self.progress(), Stage::Reading(self, Box::new(digester)))),
            Ok(None) => again(State::Passed),
            Err(_) => Err("its replica is too far behind".into()),
        }
    }

    /// Checks that the state may still be held. Returns for how long it has been.
    fn check_limits(&self) -> Result<Duration, String> {
        check_room(&self.reader)?;
        let held = self.reader.context.clock.monotonic().saturating_sub(self.since);
        if held > HELD_MAX {
            return Err(
                "reading its replica takes too long; increase engine.check_bytes_per_second".into(),
            );
        }
        Ok(held)
    }

    async fn read_on(mut self, mut digester: Box<Digester>) -> Next {
        let held = self.check_limits()?;
        // Memtables that are read stay in memory until the end, and new writes need the room.
        if !digester.leave_memory() {
            if held > FLUSH_MAX {
                return Err("its memtables are not being flushed".into());
            }
            holdfast_runtime::sleep(STEP).await;
            return Ok((self.progress(), Stage::Reading(self, digester)));
        }
        let (digester, digests) = self.step(digester, Digester::read_on).await?;
        let Some(digests) = digests else {
            return Ok((self.progress(), Stage::Reading(self, digester)));
        };
        let answer = DigestResponse { digests, held: self.holds, ..self.done() };
        if !self.holds {
            return Ok((answer, Stage::Over));
        }
        let index = digester.index().0;
        let tree = Arc::new(digester.into_tree());
        *self.turn.held.lock() = (index, Arc::downgrade(&tree));
        Ok((answer, Stage::Holding(self, tree)))
    }

    /// Keeps the state until the leader drops the answers, or a limit is reached.
    async fn hold(self, _tree: Arc<MerkleTree>) -> Next {
        loop {
            holdfast_runtime::sleep(HELD_STEP).await;
            self.check_limits()?;
        }
    }

    async fn read_level(mut self, level: Box<LevelReader>) -> Next {
        self.check_limits()?;
        let (level, subtrees) = self.step(level, LevelReader::read_on).await?;
        let Some(subtrees) = subtrees else {
            return Ok((self.progress(), Stage::Descending(self, level)));
        };
        let subtrees = subtrees.into_iter().map(|(prefix, subtree)| {
            let holdfast_kv::Subtree { hash, records, key } = subtree;
            Subtree { prefix, hash, records, key }
        });
        Ok((DigestResponse { subtrees: subtrees.collect(), ..self.done() }, Stage::Over))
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

    /// Returns the last answer, without its result.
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
        let turns = Turns::default();
        let (one, other) = (ReplicaId(1), ReplicaId(2));
        assert!(turns.turn_of(one).is_none(), "no state is held without a turn");
        let turn = turns.begin_turn(one).unwrap();
        assert!(turns.begin_turn(other).is_none() && turns.begin_turn(one).is_none());
        let shared = turns.turn_of(one);
        assert!(shared.is_some() && turns.turn_of(other).is_none());
        drop(turn);
        assert!(turns.begin_turn(other).is_none(), "the replica is being read");
        drop(shared);
        assert!(turns.begin_turn(other).is_some());
    }
}
