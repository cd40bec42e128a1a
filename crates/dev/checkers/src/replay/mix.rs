//! Generates the random requests for one range whose log is later replayed in a model.
//!
//! A *mix* is the choice of request kinds, keys and pauses for that range. A narrow mix has few
//! kinds on few keys, and a broad one combines many. Requests need not make sense: they use expired
//! leases, stale tokens and closed sessions, and they repeat earlier requests. The replay computes
//! the right outcome.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::sim::Random;
use holdfast_kv::command::{
    Compact, Compare, Condition, Delete, DeleteRange, Increment, LeaseGrant, LeaseRevoke,
    LockAcquire, LockKeepAlive, LockRelease, Put, RangeRead, SessionClose, SessionOpen, Txn,
    TxnOperation,
};
use holdfast_kv::{Command, LockOwnerStatus, Operation, Outcome, TxnResult};
use holdfast_model::{ClientId, KeysDigest, LeaseId, position};

use super::transactions::digest;

/// The names of the locks.
const LOCKS: [&str; 2] = ["a", "b"];
/// The owners of the locks.
const OWNERS: [&str; 3] = ["x", "y", "z"];
/// TTLs in milliseconds, from the shortest one to 30 days.
const TTLS_MS: [u64; 8] = [1_000, 1_000, 1_000, 1_000, 1_500, 3_000, 3_600_000, 2_592_000_000];
/// Requests refer to this many of the most recent leases, sessions and tokens.
const RECENT: u64 = 4;
/// Operations of a session stay repeatable until this many later ones were sent.
const REPEATABLE: u64 = 200;
/// Shortest and longest quiet phase, in milliseconds.
const QUIET_MS: (u64, u64) = (3_000, 10_000);

/// A kind of write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    /// A put without a TTL.
    Put,
    /// A delete.
    Delete,
    /// An increment.
    Increment,
    /// A put with a TTL.
    Ttl,
    /// A delete, followed at once by a put with a TTL.
    Replace,
    /// A grant or revocation of a lease, or a put under one.
    Lease,
    /// A renewal of a lease.
    Renew,
    /// An operation on a lock.
    Lock,
    /// An operation on a session, or in one.
    Session,
    /// A compaction of history, or more often a put.
    Compact,
    /// A put or an increment with a TTL that applies only if it creates the key.
    InitialTtl,
    /// A transaction that compares an interval with its last read, and may replace its keys.
    Interval,
}

/// A kind of read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Read {
    /// A linearizable read.
    Linearizable,
    /// A lease read.
    Lease,
    /// A follower read of any staleness.
    Follower,
    /// A follower read with a maximum staleness.
    Bounded,
    /// A follower read with a minimum revision.
    AtLeast,
    /// A read of an earlier revision.
    Past,
    /// A read of a lock.
    Lock,
}

/// The narrow mixes of writes.
const WRITES: [&[Write]; 7] = {
    use Write::*;
    [
        &[Put],
        &[Ttl, Delete],
        &[Ttl, Put],
        &[Lease, Renew, Renew],
        &[Lock],
        &[Session],
        &[Put, Delete, Increment, Compact],
    ]
};
/// The mixes of reads. Follower reads keep a range awake.
const READS: [&[Read]; 6] = {
    use Read::*;
    [
        &[Linearizable],
        &[Lease],
        &[Lease, Linearizable, Lock],
        &[Bounded],
        &[Follower, Bounded, AtLeast],
        &[Linearizable, Lease, Follower, Bounded, AtLeast, Past, Lock],
    ]
};

/// The settings of a range's clients, and the leases, sessions and tokens that they can reuse.
#[derive(Debug, Default)]
pub struct Mix {
    /// The kinds of writes; one that occurs twice is twice as likely.
    pub writes: Vec<Write>,
    /// The kinds of reads.
    pub reads: &'static [Read],
    /// The number of keys.
    pub keys: u64,
    /// Longest pause between two requests of a client, in milliseconds.
    pub pause_max_ms: u64,
    /// The retention of old versions.
    pub history: Duration,
    /// Whether clients watch the keys.
    pub has_watches: bool,
    /// The start of all keys and lock names: empty, or a tag that keeps them together in a split.
    tag: String,
    /// Maximum number of items in a command.
    items_max: u64,
    value_bytes: usize,
    /// The lengths of the busy and the quiet phases in milliseconds, if there are any.
    phases_ms: Option<(u64, u64)>,
    /// The newest revision that was acknowledged.
    pub revision: u64,
    /// The number of values, leases and sessions so far.
    values: u64,
    leases: u64,
    sessions: u64,
    tokens: Vec<LockKeepAlive>,
    /// Whether a session was opened; the replay takes their idle time from that response.
    has_session: bool,
    /// The digest of the interval of transactions, as the last one has read it.
    digest: KeysDigest,
    /// The commands that were sent in sessions.
    sent: Vec<Command>,
}

impl fmt::Display for Mix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { writes, reads, keys, pause_max_ms, phases_ms, .. } = self;
        write!(f, "{writes:?}, {reads:?}, {keys} keys, pause {pause_max_ms} ms, {phases_ms:?}")
    }
}

/// Returns a random element of `all`.
pub fn pick<T: Copy>(random: &mut Random, all: &[T]) -> T {
    all[random.below(all.len() as u64) as usize]
}

/// Returns one of the last `span` numbers up to `newest`, but not 0.
pub fn recent(random: &mut Random, newest: u64, span: u64) -> u64 {
    newest.saturating_sub(random.below(span)).max(1)
}

impl Mix {
    /// Draws a broad or a narrow mix; a slow one if the run is long.
    pub fn draw(random: &mut Random, is_broad: bool, is_long: bool) -> Self {
        let mixes = if is_broad { 2 + random.below(8) } else { 1 };
        let keys = if is_broad { pick(random, &[4, 100, 1_000]) } else { pick(random, &[1, 1, 3]) };
        let quiet_ms = QUIET_MS.0 + random.below(QUIET_MS.1 - QUIET_MS.0);
        let phases_ms = (200 + random.below(2_000), quiet_ms);
        Self {
            writes: (0..mixes).flat_map(|_| pick(random, &WRITES)).copied().collect(),
            reads: if is_broad { READS[READS.len() - 1] } else { pick(random, &READS) },
            keys,
            pause_max_ms: if is_long { 1_000 } else { pick(random, &[40, 100, 300]) },
            history: Duration::from_secs(pick(random, &[1, 2, 600])),
            has_watches: is_broad,
            items_max: 1 + keys / 25,
            value_bytes: pick(random, &[8, 200, 600]),
            phases_ms: random.chance(if is_broad { 10 } else { 40 }).then_some(phases_ms),
            ..Self::default()
        }
    }

    /// Returns the mix of a range that holds one expiring key, which is replaced and read often.
    pub fn expiring(random: &mut Random, is_long: bool) -> Self {
        let narrow = Self::draw(random, false, is_long);
        Self {
            writes: vec![Write::Replace],
            reads: pick(random, &READS[..2]),
            keys: 1,
            pause_max_ms: if is_long { narrow.pause_max_ms } else { 100 },
            value_bytes: 8,
            phases_ms: None,
            ..narrow
        }
    }

    /// Returns the same mix with all its keys, locks and leases at one position, which a split of
    /// the whole ring gives to the child.
    #[must_use]
    pub fn in_upper_half(self) -> Self {
        let mut tags = (0..u8::MAX).map(|number| format!("{{{number}}}"));
        let tag = tags.find(|tag| position(tag.as_bytes()) > u64::MAX / 2);
        Self { tag: tag.expect("half of all tags are in the upper half"), ..self }
    }

    /// Returns the same mix with the writes that require cluster version 7.
    #[must_use]
    pub fn with_intervals(mut self) -> Self {
        self.writes.extend([Write::InitialTtl, Write::Interval, Write::Interval]);
        self
    }

    /// Returns the key with this number.
    pub fn key(&self, number: u64) -> Bytes {
        format!("{}k{number}", self.tag).into()
    }

    /// Returns the names of the locks.
    pub fn locks(&self) -> [Bytes; 2] {
        LOCKS.map(|name| format!("{}{name}", self.tag).into())
    }

    /// Returns the name of a random lock.
    pub fn lock(&self, random: &mut Random) -> Bytes {
        format!("{}{}", self.tag, pick(random, &LOCKS)).into()
    }

    /// Whether `now` is outside the quiet phases.
    pub fn is_busy(&self, now: Duration) -> bool {
        let now_ms = now.as_millis() as u64;
        self.phases_ms.is_none_or(|(busy_ms, quiet_ms)| now_ms % (busy_ms + quiet_ms) < busy_ms)
    }

    /// Returns the id of a recent lease.
    pub fn lease(&self, random: &mut Random) -> u64 {
        self.lease_id(recent(random, self.leases, RECENT))
    }

    fn lease_id(&self, number: u64) -> u64 {
        let position = if self.tag.is_empty() { 0 } else { position(self.tag.as_bytes()) };
        LeaseId::new(position, 0).0 + number
    }

    /// Returns the next command of a kind.
    pub fn command(&mut self, kind: Write, random: &mut Random) -> Command {
        match kind {
            Write::Lease | Write::Renew => Command::single(self.lease_operation(random)),
            Write::Lock => Command::single(self.lock_operation(random)),
            Write::Session => self.session_command(random),
            Write::Interval => Command::single(self.transaction(random)),
            Write::Compact if random.chance(20) => {
                Command::single(Compact { revision: recent(random, self.revision + 1, 50) })
            }
            _ => {
                let items = 0..=random.below(self.items_max);
                Command::batch(items.map(|_| self.key_operation(kind, true, random)))
            }
        }
    }

    /// Notes the response to a command.
    pub fn note(&mut self, command: &Command, outcomes: &[Outcome], revision: u64) {
        self.revision = self.revision.max(revision);
        self.has_session |= matches!(outcomes, [Outcome::Session { .. }]);
        if let [Outcome::Txn(txn)] = outcomes
            && let Some(TxnResult::Range { entries, .. }) = txn.results.last()
        {
            self.digest = digest(entries);
        }
        if let [Outcome::Lock(lock)] = outcomes
            && let LockOwnerStatus::Held { token } = lock.standing
            && let Some(Operation::LockAcquire(acquire)) = &command.items[0].operation
            && self.tokens.last().is_none_or(|last| last.token != token.0)
        {
            let LockAcquire { name, owner, .. } = acquire.clone();
            self.tokens.push(LockKeepAlive { name, owner, token: token.0 });
        }
    }

    fn put(&mut self, random: &mut Random) -> Put {
        self.values += 1;
        let value = format!("{:0>1$}", self.values, self.value_bytes.min(18)).into_bytes();
        let padding = if random.chance(50) { self.value_bytes } else { 0 };
        let value = [value, vec![b'.'; padding]].concat().into();
        Put { key: self.key(random.below(self.keys)), value, ..Put::default() }
    }

    /// Returns an operation on a key. Only one that `may_read` depends on the previous entry.
    fn key_operation(&mut self, kind: Write, may_read: bool, random: &mut Random) -> Operation {
        let condition = match random.below(10) {
            0 if may_read => Some(Condition::IfAbsent(())),
            1 if may_read => Some(Condition::IfRevision(recent(random, self.revision, RECENT))),
            _ => None,
        };
        let return_previous = may_read && random.chance(30);
        let is_initial_ttl = kind == Write::InitialTtl;
        let ttl_ms = if kind == Write::Ttl || is_initial_ttl { pick(random, &TTLS_MS) } else { 0 };
        let key = self.key(random.below(self.keys));
        match kind {
            Write::Delete => Delete { key, return_previous, condition }.into(),
            _ if kind == Write::Increment || is_initial_ttl && random.chance(50) => {
                Increment { key, delta: 1, ttl_ms, is_initial_ttl }.into()
            }
            _ => Put { ttl_ms, is_initial_ttl, return_previous, condition, ..self.put(random) }
                .into(),
        }
    }

    /// Returns a transaction on the keys whose numbers begin with 0 or 1. Both branches read them.
    fn transaction(&mut self, random: &mut Random) -> Txn {
        let (start, end) = (self.key(0), self.key(2));
        let compares = vec![Compare::of_interval(start.clone(), end.clone(), self.digest)];
        let delete = DeleteRange { start: start.clone(), end: end.clone(), ..<_>::default() };
        let read = TxnOperation::Range(RangeRead { start, end, ..RangeRead::default() });
        let (key, ttl_ms) = (self.key(random.below(2)), pick(random, &TTLS_MS));
        let put = Put { key, ttl_ms, ..self.put(random) };
        let writes = match random.below(4) {
            0 => vec![TxnOperation::DeleteRange(delete)],
            1 => vec![TxnOperation::Put(Put { is_initial_ttl: true, ..put })],
            _ => vec![TxnOperation::DeleteRange(delete), TxnOperation::Put(put)],
        };
        let success = writes.into_iter().chain([read.clone()]).map(Into::into).collect();
        Txn { compares, success, failure: vec![read.into()] }
    }

    fn lease_operation(&mut self, random: &mut Random) -> Operation {
        match random.below(10) {
            0 => LeaseRevoke { id: self.lease(random) }.into(),
            1..5 => Put { lease: self.lease(random), ..self.put(random) }.into(),
            _ => {
                self.leases += 1;
                LeaseGrant::new(self.lease_id(self.leases), pick(random, &TTLS_MS)).into()
            }
        }
    }

    fn lock_operation(&self, random: &mut Random) -> Operation {
        let name = self.lock(random);
        let owner = Bytes::from(pick(random, &OWNERS));
        let known = recent(random, self.tokens.len() as u64, 2 * RECENT) as usize - 1;
        match (random.below(10), self.tokens.get(known).cloned()) {
            (0..2, Some(keep_alive)) => keep_alive.into(),
            (2..5, Some(LockKeepAlive { name, owner, token })) => {
                LockRelease { name, owner, token, queue_only: false }.into()
            }
            (5, _) => LockRelease { name, owner, token: 0, queue_only: random.chance(50) }.into(),
            _ => {
                let ttl_ms = pick(random, &TTLS_MS);
                let wait = random.chance(70);
                LockAcquire { name, owner, ttl_ms, wait, ..LockAcquire::default() }.into()
            }
        }
    }

    fn session_command(&mut self, random: &mut Random) -> Command {
        let choice = if self.has_session { random.below(20) } else { 0 };
        self.sessions += u64::from(choice == 0);
        let number =
            if choice == 0 { self.sessions } else { recent(random, self.sessions, RECENT) };
        let id = ClientId(number.into());
        let client = Bytes::copy_from_slice(&id.to_bytes());
        let seq = self.sent.len() as u64 + 1;
        match choice {
            0..4 => Command::single(SessionOpen::new(client)),
            4 if random.chance(50) => Command::single(SessionClose { client }),
            4..12 if seq > 1 => {
                let span = pick(random, &[RECENT, 2 * REPEATABLE]).min(seq - 1);
                self.sent[recent(random, seq - 1, span) as usize - 1].clone()
            }
            _ => {
                let kind = pick(random, &[Write::Put, Write::Delete, Write::Increment]);
                let command = Command::single(self.key_operation(kind, false, random));
                let command = command.in_session(id, seq.saturating_sub(REPEATABLE), seq);
                self.sent.push(command.clone());
                command
            }
        }
    }
}
