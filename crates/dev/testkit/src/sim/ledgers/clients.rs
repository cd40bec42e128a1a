//! The clients that fill a *ledger*: the record of one range's committed log and of everything
//! observed of it, which is later replayed in a reference model.
//!
//! These clients run inside one node, for as long as its process lives. Each range has a writer,
//! which is active while this node's replica believes that it leads, a reader of that replica, and
//! perhaps a watcher. No request is forwarded to another node.
//!
//! The range may split once. The ledger then follows the child from its *birth*, the log index of
//! the split.

use std::ops::Bound::Unbounded;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join4;
use holdfast_checkers::replay::mix::{self, Write, pick, recent};
use holdfast_checkers::replay::{
    Fate, Freshness, Logged, Proposal, Read, Renewal, Sample, Shown, Watch,
};
use holdfast_env::Clock;
use holdfast_env::sim::Random;
use holdfast_gateway::api::{CallContext, Get, HistoryPoint, Lock, ReadLevel, ReadOptions};
use holdfast_gateway::auth::Identity;
use holdfast_kv::{At, Envelope, EventKind, RevisionEvents};
use holdfast_model::{LeaseId, RangeId, Revision};
use holdfast_node::Node;
use holdfast_replica::{HostedReplica, HubItem, ProposeError, Replica, WatchFilter};
use holdfast_runtime::{Deadline, sleep, timeout};
use parking_lot::Mutex;
use prost::Message;

use super::super::machine::Process;
use super::{Range, Shared};

/// Deadline of a request.
const REQUEST_MAX: Duration = Duration::from_millis(1_500);
/// Interval at which committed entries are recorded.
const RECORD_EVERY: Duration = Duration::from_millis(20);
/// Interval between two polls for a new term: less than its first commit takes.
const LEADER_POLL: Duration = Duration::from_millis(8);
/// Percentage of the recordings at which a replica's state is sampled, and the keys of a sample.
const SAMPLE: (u8, usize) = (5, 16);
/// Size of the page of history that is part of a sample.
const PAGE_BYTES: usize = 4 << 10;
/// Percentage of the readers with staleness bounds that begin only once their replica has lost its
/// leader, like a client that falls back on follower reads.
const FALLBACK_PERCENT: u8 = 50;
/// The bounds of follower reads, in milliseconds.
const STALENESS_MS: [u64; 3] = [100, 600, 2_000];
/// Time without events after which a progress notification is requested from a watch.
const PROGRESS_AFTER: Duration = Duration::from_millis(200);
/// The first byte of an entry that changes the members of a range.
const MEMBERSHIP_TAG: u8 = 0;

impl Range {
    /// Returns the replica on `node` of the range that the keyspace was created with.
    fn parent(&self, node: &Node) -> Option<Arc<HostedReplica>> {
        let range = node.map().peek().lookup(&self.keyspace, 0).ok()?.id;
        node.registry().hosted().get(&range).cloned()
    }

    /// Returns the replica on `node` of the child, if it has its state.
    fn seeded(&self, node: &Node) -> Option<Arc<HostedReplica>> {
        let hosted = self.may_split.then(|| node.registry().hosted())?;
        let mut own = hosted.values().filter(|hosted| hosted.descriptor.keyspace == self.keyspace);
        own.find(|hosted| hosted.replica.reader().lineage().birth.is_some()).cloned()
    }

    /// Returns the replica on `node` that has the keys.
    fn hosted(&self, node: &Node) -> Option<Arc<HostedReplica>> {
        self.seeded(node).or_else(|| self.parent(node).filter(|hosted| !has_split(&hosted.replica)))
    }

    /// Returns a term of `range`, counted so that those of the child follow those of the parent.
    fn term(&self, range: RangeId, term: u64) -> u64 {
        let birth = self.ledger.birth.filter(|_| self.child == Some(range));
        let before = birth.and_then(|index| self.ledger.log.range(..=index).next_back());
        term + before.map_or(0, |(_, logged)| logged.term)
    }

    /// Whether a response of `replica` at `index` may be about an entry of the parent after its
    /// split, which is not recorded.
    fn is_left_behind(&self, replica: &Replica, index: u64) -> bool {
        let is_parent = replica.reader().lineage().birth.is_none();
        is_parent && has_split(replica) && self.ledger.birth.is_none_or(|birth| index > birth)
    }

    /// Records the entries that the replica on `node` has applied, if its log still has them.
    pub(super) fn record_log(&mut self, node: &Node, seen: Duration) {
        let child = self.seeded(node);
        if let Some(child) = &child {
            self.child = Some(child.group.range);
            self.ledger.birth = child.replica.reader().lineage().birth.map(|birth| birth.index.0);
        }
        if let Some(parent) = self.parent(node) {
            // Without a child, a node does not know at which entry its parent has split.
            let unknown = if has_split(&parent.replica) { 0 } else { u64::MAX };
            self.record_entries(&parent, self.ledger.birth.unwrap_or(unknown), seen);
        }
        if let Some(child) = child
            && self.ledger.birth.is_some_and(|birth| self.ledger.log.contains_key(&birth))
        {
            self.record_entries(&child, u64::MAX, seen);
        }
    }

    /// Records the entries up to `last` that a replica has applied.
    fn record_entries(&mut self, hosted: &HostedReplica, last: u64, seen: Duration) {
        let next = self.ledger.log.last_key_value().map_or(1, |(index, _)| index + 1);
        let applied = hosted.replica.reader().point().index.0.min(last);
        if applied < next {
            return;
        }
        let entries = hosted.journal.read(hosted.group, next..applied + 1, u64::MAX);
        for entry in entries.unwrap_or_default() {
            let envelope = match entry.payload.first() {
                None | Some(&MEMBERSHIP_TAG) => Envelope::default(),
                Some(_) => Envelope::decode(entry.payload).expect("an applied entry is valid"),
            };
            let term = self.term(hosted.group.range, entry.position.term);
            let logged = Logged { term, seen, envelope };
            self.ledger.log.insert(entry.position.index, logged);
        }
    }

    /// Whether all entries that the replica on `node` has applied are recorded.
    pub(super) fn has_log_of(&self, node: &Node) -> bool {
        let applied = self.hosted(node).map(|hosted| hosted.replica.reader().point().index.0);
        applied.is_some_and(|index| self.ledger.log.contains_key(&index))
    }

    /// Records some keys and all locks as the replica on `node` has them, unless it is damaged.
    pub(super) fn sample(&mut self, node: &Node, keys: impl Iterator<Item = u64>) -> Option<()> {
        let hosted = self.hosted(node)?;
        let reader = hosted.replica.reader();
        let point = reader.point();
        let entry = |key: Bytes| Some((key.clone(), reader.get(&key, At::Current).ok()?));
        let lock = |name: Bytes| Some((name.clone(), reader.lock(&name).ok()?));
        self.ledger.samples.push(Sample {
            node: node.gateway().node().0,
            index: point.index.0,
            revision: point.revision.0,
            keys: keys.map(|number| self.mix.key(number)).map(entry).collect::<Option<_>>()?,
            locks: self.mix.locks().into_iter().map(lock).collect::<Option<_>>()?,
        });
        Some(())
    }

    /// Records the changes from revision `from` on, if the replica on `node` claims to have them.
    /// Returns a violation if it has reported their compaction before.
    fn sample_history(&mut self, node: &Node, from: u64) -> Option<String> {
        let reader = self.hosted(node)?.replica.reader().clone();
        let oldest = reader.compacted().0;
        let page =
            reader.changes(Revision(from - 1), Revision(u64::MAX), PAGE_BYTES, false).ok()?;
        let mut watch = Watch { from, upto: page.complete_to.0, ..Watch::default() };
        page.revisions.into_iter().for_each(|changes| note_changes(&mut watch, changes));
        self.ledger.watches.push(watch);
        (from < oldest).then(|| format!("history from {from} is served, but begins at {oldest}"))
    }

    /// Returns the range of the replica on `node` if that knows for certain that it does not vote.
    fn outside_of(&self, node: &Node) -> Option<RangeId> {
        self.hosted(node).and_then(|hosted| {
            let membership = hosted.replica.membership();
            let votes = membership.voters.iter().any(|set| set.contains(&hosted.group.replica));
            (membership.committed && !votes).then_some(hosted.group.range)
        })
    }
}

fn has_split(replica: &Replica) -> bool {
    replica.reader().lineage().child.is_some()
}

/// The clients inside one node.
pub(super) struct Clients {
    pub(super) process: Process,
    /// True time.
    pub(super) clock: Arc<dyn Clock>,
    pub(super) shared: Arc<Mutex<Shared>>,
}

impl Clients {
    /// Records logs and samples states until the clients are to stop.
    pub(super) async fn record_logs(&self) {
        let node = &self.process.node;
        while !self.shared.lock().is_over {
            sleep(RECORD_EVERY).await;
            let Shared { ranges, random, violation, .. } = &mut *self.shared.lock();
            for range in ranges {
                range.record_log(node, self.clock.monotonic());
                if random.chance(SAMPLE.0) {
                    let keys = range.mix.keys;
                    range.sample(node, (0..keys).take(SAMPLE.1).map(|_| random.below(keys)));
                    let from = 1 + random.below(range.mix.revision + 1);
                    *violation = violation.take().or(range.sample_history(node, from));
                }
            }
        }
    }

    /// Runs the clients of a range forever.
    pub(super) async fn run(&self, range: usize) {
        join4(self.write(range), self.read(range), self.watch(range), self.open_terms(range)).await;
    }

    /// Reads at the very start of each term that this node leads, if keys expire in the range.
    async fn open_terms(&self, range: usize) {
        let mut read_in = None;
        while self.with(range, |range, _| range.mix.writes.contains(&Write::Replace)) {
            sleep(LEADER_POLL).await;
            let hosted = self.with(range, |range, _| range.hosted(&self.process.node));
            let led = hosted.filter(|hosted| hosted.leads()).map(|h| h.replica.leader().term);
            if led.is_some() && led != std::mem::replace(&mut read_in, led) {
                self.read_once(range, mix::Read::Lease).await;
            }
        }
    }

    fn with<T>(&self, range: usize, act: impl FnOnce(&mut Range, &mut Random) -> T) -> T {
        let Shared { ranges, random, .. } = &mut *self.shared.lock();
        act(&mut ranges[range], random)
    }

    /// Returns true time once the process is not paused.
    async fn now(&self) -> Duration {
        self.process.brakes.pass().await;
        self.clock.monotonic()
    }

    /// Pauses, also through a quiet phase, and returns this node's replica once there is one.
    async fn next_replica(&self, range: usize) -> Replica {
        loop {
            let pause_ms = self.with(range, |range, random| random.below(range.mix.pause_max_ms));
            sleep(Duration::from_millis(1 + pause_ms)).await;
            let now = self.now().await;
            let is_closing = self.shared.lock().is_closing;
            let hosted = self.with(range, |range, _| {
                let is_busy = is_closing || range.mix.is_busy(now);
                is_busy.then(|| range.hosted(&self.process.node))?
            });
            if let Some(hosted) = hosted {
                return hosted.replica.clone();
            }
        }
    }

    async fn write(&self, range: usize) {
        let mut read_in = None;
        loop {
            let replica = self.next_replica(range).await;
            if !replica.is_leader() {
                continue;
            }
            // A write would hide what a new leader shows before its first one.
            let term = Some(replica.leader().term);
            if read_in != term {
                read_in = self.read_once(range, mix::Read::Linearizable).await.and(term);
                continue;
            }
            match self.with(range, |range, random| pick(random, &range.mix.writes)) {
                Write::Renew => self.renew(range, &replica).await,
                Write::Replace => {
                    self.propose(range, &replica, Write::Delete).await;
                    self.propose(range, &replica, Write::Ttl).await;
                }
                kind => self.propose(range, &replica, kind).await,
            }
        }
    }

    async fn propose(&self, range: usize, replica: &Replica, kind: Write) {
        let call = self.now().await;
        let (number, command) = self.with(range, |Range { mix, ledger, .. }, random| {
            let command = mix.command(kind, random);
            ledger.proposals.push(Proposal { command: command.clone(), call, fate: Fate::Unknown });
            (ledger.proposals.len() - 1, command)
        });
        let response = replica.propose(&command, Deadline::after(REQUEST_MAX)).await;
        let back = self.now().await;
        self.with(range, |range, _| {
            range.record_log(&self.process.node, back);
            range.ledger.proposals[number].fate = match response {
                Ok(late) if range.is_left_behind(replica, late.point.index.0) => Fate::Unknown,
                Ok(committed) => {
                    let (index, revision) = (committed.point.index.0, committed.point.revision.0);
                    range.mix.note(&command, &committed.outcomes, revision);
                    Fate::Applied { back, index, revision, outcomes: committed.outcomes }
                }
                Err(ProposeError::Unknown(_)) => Fate::Unknown,
                Err(_) => Fate::Failed,
            };
        });
    }

    /// Renews a lease, sometimes again a moment later.
    async fn renew(&self, range: usize, replica: &Replica) {
        let (lease, again_ms) =
            self.with(range, |r, random| (r.mix.lease(random), random.below(300)));
        for pause_ms in [0, again_ms].into_iter().filter(|pause_ms| *pause_ms < 150) {
            sleep(Duration::from_millis(pause_ms)).await;
            let call = self.now().await;
            let renewed = replica.renew(vec![LeaseId(lease)], Deadline::after(REQUEST_MAX)).await;
            let Ok(renewed) = renewed else { return };
            let left_ms = renewed.renewals[0].expires_at_ms.saturating_sub(renewed.point.clock_ms);
            let renewal = Renewal { lease, call, left: Duration::from_millis(left_ms) };
            self.with(range, |range, _| range.ledger.renewals.push(renewal));
        }
    }

    async fn read(&self, range: usize) {
        let is_fallback = self.with(range, |range, random| {
            range.mix.reads.contains(&mix::Read::Bounded) && random.chance(FALLBACK_PERCENT)
        });
        if is_fallback {
            while !self.next_replica(range).await.is_led() {}
            while self.next_replica(range).await.is_led() {}
        }
        loop {
            self.next_replica(range).await;
            let kind = self.with(range, |range, random| pick(random, range.mix.reads));
            self.read_once(range, kind).await;
        }
    }

    async fn read_once(&self, range: usize, kind: mix::Read) -> Option<()> {
        let call = self.now().await;
        let get = self.with(range, |range, random| request(range, kind, random));
        let Get { keyspace, key, read: options, revision } = get.clone();
        let gateway = self.process.node.gateway();
        let outside_of = || self.with(range, |range, _| range.outside_of(&self.process.node));
        let was_outside_of = outside_of();
        let deadline = Deadline::after(REQUEST_MAX);
        let context = CallContext { identity: Identity::system(), deadline, direct: true };
        let (header, shown, now_ms, staleness) = if kind == mix::Read::Lock {
            let name = self.with(range, |range, random| range.mix.lock(random));
            let lock =
                gateway.inspect(&context, &keyspace, name.clone(), options.clone()).await.ok()?;
            (lock.header, Shown::Lock(name, lock.value), None, None)
        } else {
            let response = gateway.get(&context, get).await.ok()?;
            let shown = match revision.0 {
                0 => Shown::Key(key, response.value.entry),
                revision => Shown::Past(key, revision, response.value.entry),
            };
            (response.header, shown, Some(response.value.now_ms), response.value.staleness)
        };
        let freshness = match options.level {
            ReadLevel::Linearizable => Freshness::Linearizable,
            ReadLevel::Lease => Freshness::Lease,
            ReadLevel::Follower => Freshness::Follower {
                max: options.max_staleness,
                bound: staleness.map_or(Duration::MAX, |staleness| staleness.bound),
                is_clock_based: staleness.is_some_and(|staleness| staleness.clock_based),
            },
        };
        let back = self.now().await;
        let term = self.with(range, |range, _| {
            // The response may be the first sign of the child.
            if range.may_split {
                range.record_log(&self.process.node, back);
            }
            range.term(header.range, header.term.0)
        });
        let read = Read {
            node: header.node.0,
            call,
            back,
            freshness,
            at_least: options.min_points.first().map_or(0, |(_, point)| point.revision.0),
            revision: header.revision.0,
            clock_ms: header.clock_ms,
            term,
            leader_now_ms: now_ms.filter(|_| header.leader == Some(header.node)),
            shown,
        };
        if [was_outside_of, outside_of()] == [Some(header.range); 2] {
            let text = format!("a replica that does not vote has responded: {read:?}");
            self.shared.lock().violation.get_or_insert(text);
        }
        self.with(range, |range, _| range.ledger.reads.push(read));
        Some(())
    }

    /// Watches all keys from earlier revisions, one watch at a time, some of them slowly.
    async fn watch(&self, range: usize) {
        while self.with(range, |range, _| range.mix.has_watches) {
            let replica = self.next_replica(range).await;
            let (from, pause_ms, life_ms) = self.with(range, |range, random| {
                let span = pick(random, &[10, 100, 10_000]).min(range.mix.revision + 1);
                let from = recent(random, range.mix.revision, span);
                (from, pick(random, &[0, 0, 20, 200]), pick(random, &[200, 200, 1_000, 6_000]))
            });
            let filter = WatchFilter::range(Unbounded, Unbounded);
            let filter = WatchFilter { from: Some(Revision(from)), ..filter };
            let Ok(mut stream) = replica.watch(filter) else { continue };
            let number = self.with(range, |range, _| {
                range.ledger.watches.push(Watch { from, ..Watch::default() });
                range.ledger.watches.len() - 1
            });
            let end = Deadline::after(Duration::from_millis(life_ms));
            while !end.has_passed() {
                match timeout(PROGRESS_AFTER, stream.next()).await {
                    Ok(None | Some(HubItem::Canceled { .. })) => break,
                    Ok(Some(item)) => {
                        self.with(range, |r, _| note(&mut r.ledger.watches[number], item))
                    }
                    Err(_) => stream.request_progress(),
                }
                if pause_ms > 0 {
                    sleep(Duration::from_millis(pause_ms)).await;
                }
            }
        }
    }
}

fn request(range: &Range, kind: mix::Read, random: &mut Random) -> Get {
    let newest = range.mix.revision;
    let mut read = ReadOptions { level: ReadLevel::Follower, ..ReadOptions::default() };
    let mut revision = Revision(0);
    match kind {
        mix::Read::Linearizable | mix::Read::Lock => read.level = ReadLevel::Linearizable,
        mix::Read::Lease => read.level = ReadLevel::Lease,
        mix::Read::Follower => {}
        mix::Read::Bounded => {
            read.max_staleness = Some(Duration::from_millis(pick(random, &STALENESS_MS)));
        }
        mix::Read::AtLeast => {
            read.min_points
                .push((RangeId(0), HistoryPoint { revision: Revision(newest), clock_ms: 0 }));
        }
        mix::Read::Past => revision = Revision(recent(random, newest, 1 + newest / 2)),
    }
    let key = range.mix.key(random.below(range.mix.keys));
    Get { keyspace: range.keyspace.clone(), key, read, revision }
}

fn note(watch: &mut Watch, item: HubItem) {
    match item {
        HubItem::Events(changes) => note_changes(watch, changes),
        HubItem::Progress(point) => watch.upto = watch.upto.max(point.revision.0),
        HubItem::Canceled { .. } => {}
    }
}

fn note_changes(watch: &mut Watch, changes: RevisionEvents) {
    let revision = changes.revision.0;
    watch.upto = watch.upto.max(revision);
    watch.changes.extend(changes.events.into_iter().map(|event| {
        let key = event.entry.key.clone();
        (revision, key, Some(event.entry).filter(|_| event.kind == EventKind::Put))
    }));
}
