//! Hashes and checks passwords with bcrypt, on a few dedicated threads.
//!
//! Hashing is slow on purpose. Without a bound, a client that guesses passwords would occupy every
//! CPU. The threads do nothing else, so that no disk read waits for a hash. The rest of this module
//! keeps a flood of logins from locking out legitimate users.
//!
//! A *lane* is one hashing thread with a set of queues, which it serves round-robin. A login waits
//! in three lanes at once, and is checked in the one that reaches it first:
//! 1. One queue per user name, whether or not the user exists. A flood at one name delays logins
//!    for other names by at most one hash.
//! 2. One queue per remote address. A flood from one address, at any names, delays logins from
//!    other addresses by at most one hash.
//! 3. One queue per existing user, and one for all unknown names, since a flood can invent a name
//!    for each login. Only logins that have to wait enter this lane, and it can only accept them. A
//!    wrong password is rejected by the other lanes, which treat all names alike, so that neither
//!    the timing nor the error reveals whether a user exists. For the same reason, this lane works
//!    as much for an unknown name as for a real one.
//!
//! When many clients log in at once, the third lane would hash the same passwords as the others,
//! shortly before or after them. So it skips the logins that the others serve now or soon.
//!
//! A correct password is cached, and later recognized without hashing. So a flood at a user's name
//! does not lock out that user.
//!
//! Of concurrent logins with the same name and password, only one enters the queues. The others
//! wait for it, and then find the password in the cache. If it was wrong, each is checked like any
//! other login, so that equal guesses gain nothing. Whether the user exists plays no part in this.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::select_ok;
use futures_util::{FutureExt, TryFutureExt};
use hmac::{Hmac, Mac};
use holdfast_env::Entropy;
use holdfast_env::lock::Mutex;
use holdfast_model::RangeId;
use holdfast_runtime::{CallerInterest, Deadline, Pool};
use sha2::Sha256;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::errors::ApiError;
use crate::limits::at_most;

/// Hashes that each of the three lanes computes at the same time.
const HASHES_PER_LANE_MAX: usize = 1;
/// Maximum number of threads for the hashes of all three lanes. With fewer, the lanes share them.
pub const HASH_THREADS_MAX: usize = 3 * HASHES_PER_LANE_MAX;
/// The number of logins at the head of the first lane (by name) that the third lane skips. Each of
/// the other two lanes starts at most two hashes while one is computed.
const SERVED_SOON: usize = 2 * 2 * HASHES_PER_LANE_MAX;
/// Excess over the configured cost that is allowed for a hash that a client supplies. Each login of
/// that user then takes up to four times as long, and occupies a thread meanwhile.
const COST_ABOVE_MAX: u32 = 2;
/// Cost that is allowed for such a hash whatever the configured one is, since other programs have
/// made it. It takes a thread about a second.
const COST_ALLOWED: u32 = 14;
/// Maximum number of callers in one queue. A caller is rejected if the queues of its name and of
/// its address are both full.
const CALLERS_PER_QUEUE_MAX: usize = 64;
/// The number of later waiters after which a waiting caller is rejected. If the new ones were
/// rejected instead, a flood could keep all others out.
const CALLERS_MAX: usize = 4_096;
/// Maximum number of correct passwords that are cached.
const CACHED_MAX: usize = 1_024;
/// The retry delay for a rejected caller: about as long as a hash takes.
const RETRY_AFTER: std::time::Duration = std::time::Duration::from_millis(100);
/// Bytes of a password that bcrypt uses.
pub const PASSWORD_BYTES: usize = 72;
/// Bytes of a bcrypt hash.
const HASH_BYTES: usize = 60;

/// A password. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(Bytes);

impl Password {
    /// Creates a password from the bytes that a caller sent. Copies those that count, so that a
    /// caller who waits does not hold a whole message in memory.
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        Self(Bytes::copy_from_slice(bytes.get(..PASSWORD_BYTES).unwrap_or(&bytes)))
    }

    /// The bytes, for forwarding to another node.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(…)")
    }
}

/// The caller of a login.
#[derive(Clone, Copy, Debug)]
pub struct Caller<'a> {
    /// The range (shard) that stores the user, which stands for its keyspace. Keyspaces share no
    /// queues, since all have a user `root`, and their clients may come through one load balancer.
    pub range: RangeId,
    /// The name of the user that it claims to be.
    pub name: &'a str,
    /// The address that it comes from, if it is known.
    pub address: Option<IpAddr>,
}

/// Finds the highest cost among the hashes of all users.
pub(super) type HighestCost<'a> = &'a (dyn Fn() -> Option<u32> + Sync);

/// Makes and checks hashes.
#[derive(Debug)]
pub(super) struct Passwords {
    cost: u32,
    /// Every name has a queue of its own.
    names: Lane,
    /// Every address has a queue of its own.
    addresses: Lane,
    /// Every user has a queue; names that no user has share one.
    users: Lane,
    /// The callers that wait in any lane, so that the oldest can be rejected.
    waiting: RecentWaiters,
    equal_logins: EqualLogins,
    cache: Arc<PasswordCache>,
}

/// Threads that compute hashes, and the queues that wait for them.
#[derive(Debug)]
struct Lane {
    threads: Arc<Semaphore>,
    queues: Arc<Queues>,
    /// The heads of the queues, which wait for the thread.
    wait_list: WaitList,
    /// The number of the next ticket.
    next: AtomicU64,
}

/// The numbers of the callers that wait for a thread, in the order in which they get one. The lock
/// is held briefly.
#[derive(Debug, Default)]
struct WaitList(Mutex<VecDeque<u64>>);

/// A caller in a wait list, which it leaves when this is dropped.
struct WaitListEntry<'a> {
    wait_list: &'a WaitList,
    number: u64,
}

/// The queues that have callers. The lock is held briefly.
type Queues = Mutex<BTreeMap<QueueKey, Queue>>;

/// Callers that share a queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum QueueKey {
    /// Logins for this name.
    Name(RangeId, String),
    /// Logins from this address. Hosts of one IPv6 network are different addresses, as with IPv4.
    Address(RangeId, Option<IpAddr>),
    /// Logins for names that no user has.
    UnknownNames,
    /// Requests with a password to store.
    Storing,
}

/// The callers of one group.
#[derive(Debug)]
struct Queue {
    callers: usize,
    /// Lets only the head of this queue wait for a thread, which makes the queues alternate.
    grant: Arc<Semaphore>,
}

/// A caller's entry in a queue. The queue is removed with its last ticket.
struct QueueTicket {
    number: u64,
    queues: Arc<Queues>,
    group: QueueKey,
    grant: Arc<Semaphore>,
}

/// The right to compute one hash on a lane's thread.
struct ThreadGrant {
    _permits: [OwnedSemaphorePermit; 2],
    _ticket: QueueTicket,
}

/// The last callers that had to wait, the newest last. The lock is held briefly.
#[derive(Debug, Default)]
struct RecentWaiters(Mutex<VecDeque<oneshot::Sender<()>>>);

/// The logins in progress, by range, user name and fingerprint. The lock is held briefly.
#[derive(Default)]
struct EqualLogins(Mutex<BTreeMap<LoginKey, Queue>>);

type LoginKey = (RangeId, String, [u8; 32]);

/// One of the [`EqualLogins`].
struct EqualLogin<'a> {
    all: &'a EqualLogins,
    key: LoginKey,
    /// Lets one of them check the password. It is closed when the result is known.
    grant: Arc<Semaphore>,
}

/// A password to check.
#[derive(Clone)]
struct Login {
    password: Password,
    /// The hash of the user's password; `None` if there is no such user.
    hash: Option<Bytes>,
    fingerprint: [u8; 32],
}

/// The cache of correct passwords. Each entry is a fingerprint: an HMAC of the password and its
/// hash, with a key that only this process has.
#[derive(Default)]
struct PasswordCache {
    key: OnceLock<[u8; 32]>,
    /// The newest is last. The lock is held briefly.
    fingerprints: Mutex<VecDeque<[u8; 32]>>,
}

impl fmt::Debug for PasswordCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Proven(…)")
    }
}

impl PasswordCache {
    fn fingerprint(&self, hash: &[u8], password: &Password, entropy: &dyn Entropy) -> [u8; 32] {
        let key = self.key.get_or_init(|| {
            let mut key = [0; 32];
            entropy.fill(&mut key);
            key
        });
        let mac = Hmac::<Sha256>::new_from_slice(key).expect("a key may have any length");
        let mac = mac.chain_update((hash.len() as u64).to_le_bytes());
        mac.chain_update(hash).chain_update(&password.0).finalize().into_bytes().into()
    }

    fn has(&self, fingerprint: &[u8; 32]) -> bool {
        self.fingerprints.lock().contains(fingerprint)
    }

    fn add(&self, fingerprint: [u8; 32]) {
        let mut fingerprints = self.fingerprints.lock();
        if fingerprints.contains(&fingerprint) {
            return;
        }
        if fingerprints.len() >= CACHED_MAX {
            fingerprints.pop_front();
        }
        fingerprints.push_back(fingerprint);
    }
}

impl Lane {
    fn new() -> Self {
        Self {
            threads: Arc::new(Semaphore::new(HASHES_PER_LANE_MAX)),
            queues: Arc::default(),
            wait_list: WaitList::default(),
            next: AtomicU64::default(),
        }
    }

    /// Joins the queue of `group`.
    fn ticket(&self, group: QueueKey) -> Result<QueueTicket, ApiError> {
        let mut queues = self.queues.lock();
        let queue = queues.entry(group.clone()).or_insert_with(Queue::new);
        if queue.callers >= CALLERS_PER_QUEUE_MAX {
            return Err(overloaded());
        }
        queue.callers += 1;
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        Ok(QueueTicket { number, queues: self.queues.clone(), group, grant: queue.grant.clone() })
    }

    /// Waits for a thread. Returns `None` if `is_needless` returns true when this caller reaches
    /// the head of its queue, or when a thread is free.
    async fn acquire(
        &self,
        ticket: QueueTicket,
        is_needless: impl Fn() -> bool,
        deadline: Deadline,
    ) -> Result<Option<ThreadGrant>, ApiError> {
        let head = permit(&ticket.grant, deadline).await?;
        if is_needless() {
            return Ok(None);
        }
        let wait_list_entry = self.wait_list.join(ticket.number);
        let thread = permit(&self.threads, deadline).await?;
        drop(wait_list_entry);
        if is_needless() {
            return Ok(None);
        }
        Ok(Some(ThreadGrant { _permits: [thread, head], _ticket: ticket }))
    }
}

impl WaitList {
    fn join(&self, number: u64) -> WaitListEntry<'_> {
        self.0.lock().push_back(number);
        WaitListEntry { wait_list: self, number }
    }

    /// Whether the caller with this number is among the next [`SERVED_SOON`].
    fn is_soon(&self, number: u64) -> bool {
        self.0.lock().iter().take(SERVED_SOON).any(|waiting| *waiting == number)
    }

    fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

impl Drop for WaitListEntry<'_> {
    fn drop(&mut self) {
        let mut wait_list = self.wait_list.0.lock();
        if let Some(index) = wait_list.iter().position(|number| *number == self.number) {
            wait_list.remove(index);
        }
    }
}

impl Drop for QueueTicket {
    fn drop(&mut self) {
        Queue::leave(&mut self.queues.lock(), &self.group);
    }
}

impl Queue {
    fn new() -> Self {
        Self { callers: 0, grant: Arc::new(Semaphore::new(1)) }
    }

    /// Removes a caller from the queue of `key`, and the queue with its last caller.
    fn leave<K: Ord>(queues: &mut BTreeMap<K, Self>, key: &K) {
        if let Some(queue) = queues.get_mut(key) {
            queue.callers -= 1;
            if queue.callers == 0 {
                queues.remove(key);
            }
        }
    }
}

impl RecentWaiters {
    /// Adds a caller. The returned receiver completes when later callers have displaced it.
    fn join(&self) -> oneshot::Receiver<()> {
        let (sender, displaced) = oneshot::channel();
        let mut senders = self.0.lock();
        senders.push_back(sender);
        if senders.len() > CALLERS_MAX {
            senders.pop_front();
        }
        displaced
    }
}

impl fmt::Debug for EqualLogins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EqualLogins(…)")
    }
}

impl EqualLogins {
    /// Joins the logins with this key, unless there are [`CALLERS_MAX`] already.
    fn join(&self, key: LoginKey) -> Option<EqualLogin<'_>> {
        let mut all = self.0.lock();
        let equal = all.entry(key.clone()).or_insert_with(Queue::new);
        (equal.callers < CALLERS_MAX).then(|| {
            equal.callers += 1;
            EqualLogin { all: self, key, grant: equal.grant.clone() }
        })
    }
}

impl Drop for EqualLogin<'_> {
    fn drop(&mut self) {
        Queue::leave(&mut self.all.0.lock(), &self.key);
    }
}

impl Login {
    /// Whether the password is right. If it is not, finding that out takes as long as a hash of
    /// cost `highest`. For a name that no user has, the steps are those of a user whose hash has
    /// this cost.
    fn is_right(&self, highest: u32) -> bool {
        let password = &self.password.0;
        let dummy_hash = dummy_hash(highest);
        let verify = |hash: &str| bcrypt::verify(password, hash).ok();
        let known = self.hash.as_deref().and_then(|hash| std::str::from_utf8(hash).ok());
        let checked = known.and_then(verify);
        if checked == Some(true) {
            return true;
        }
        let hash = known.filter(|_| checked.is_some()).unwrap_or_else(|| {
            let _ = verify(&dummy_hash);
            &dummy_hash
        });
        for cost in missing(cost_of(hash.as_bytes()), highest) {
            let _ = bcrypt::hash_with_salt(password, cost, [0; 16]);
        }
        false
    }
}

impl Passwords {
    pub fn new(cost: u32) -> Self {
        Self {
            cost,
            names: Lane::new(),
            addresses: Lane::new(),
            users: Lane::new(),
            waiting: RecentWaiters::default(),
            equal_logins: EqualLogins::default(),
            cache: Arc::default(),
        }
    }

    /// Hashes a password with a salt of its own.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`]: too many callers wait. [`ApiError::Deadline`].
    pub async fn hash(
        &self,
        pool: &Pool,
        entropy: &dyn Entropy,
        password: Password,
        deadline: Deadline,
    ) -> Result<Bytes, ApiError> {
        let cost = self.cost;
        let mut salt = [0; 16];
        entropy.fill(&mut salt);
        let ticket = self.users.ticket(QueueKey::Storing)?;
        let grant = self.users.acquire(ticket, || false, deadline).await?;
        let job = move || bcrypt::hash_with_salt(password.0, cost, salt);
        let hashed = work(pool, grant, job).await?;
        let hashed = hashed.map_err(|error| ApiError::Internal(error.to_string()))?;
        Ok(hashed.format_for_version(bcrypt::Version::TwoA).into())
    }

    /// Rejects a hash supplied by a client if each login would occupy a thread for too long.
    ///
    /// # Errors
    /// [`ApiError::TooLarge`].
    pub fn check_hash(&self, hash: &[u8]) -> Result<(), ApiError> {
        let max = self.cost_max();
        let given = cost_of(hash).unwrap_or_default();
        at_most("cost of the bcrypt hash", max as usize, given as usize)
    }

    /// Returns the highest cost of a hash that a client may store.
    fn cost_max(&self) -> u32 {
        COST_ALLOWED.max(self.cost + COST_ABOVE_MAX)
    }

    /// Whether `hash`, which is that of the user that `caller` claims to be, was made from
    /// `password`.
    ///
    /// If it was not, or if there is no hash, the check takes as long as for the user with the most
    /// expensive hash, so that its duration does not reveal which users exist. `highest` finds that
    /// cost. It is called only once the caller has a thread, since there may be many users.
    ///
    /// # Errors
    /// As [`Passwords::hash`].
    pub async fn matches(
        &self,
        pool: &Pool,
        entropy: &dyn Entropy,
        caller: Caller<'_>,
        password: Password,
        (hash, highest): (Option<Bytes>, HighestCost<'_>),
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        // An unknown name costs an HMAC of the same length.
        let sealed = hash.as_deref().unwrap_or(&[0; HASH_BYTES]);
        let fingerprint = self.cache.fingerprint(sealed, &password, entropy);
        if self.cache.has(&fingerprint) {
            return Ok(true);
        }
        let login = Login { password, hash, fingerprint };
        if let Some(equal) =
            self.equal_logins.join((caller.range, caller.name.to_owned(), fingerprint))
            && let Ok(_grant) = deadline.limit(equal.grant.acquire()).await.map_err(|_| late())?
        {
            // If this caller fails or is canceled, the next one gets the grant.
            let is_right = self.check_in_lanes(pool, caller, &login, highest, deadline).await?;
            equal.grant.close();
            return Ok(is_right);
        }
        self.check_in_lanes(pool, caller, &login, highest, deadline).await
    }

    /// Waits in the three lanes, and checks the password in the first that has a thread.
    async fn check_in_lanes(
        &self,
        pool: &Pool,
        caller: Caller<'_>,
        login: &Login,
        highest: HighestCost<'_>,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        // Checked again after each wait: an earlier caller may have had the same password.
        let is_cached = || self.cache.has(&login.fingerprint);
        if is_cached() {
            return Ok(true);
        }
        let highest = || self.guess_cost(highest());
        let by_name = self.names.ticket(QueueKey::Name(caller.range, caller.name.to_owned()));
        let by_address = self.addresses.ticket(QueueKey::Address(caller.range, caller.address));
        let number = by_name.as_ref().ok().map(|ticket| ticket.number);
        let is_begun = AtomicBool::new(false);
        let tickets = [(&self.names, by_name), (&self.addresses, by_address)];
        let grants = tickets.map(|(lane, ticket)| {
            Box::pin(async move { lane.acquire(ticket?, is_cached, deadline).await })
        });
        // The first lane to grant a thread cancels the wait in the other, whose next caller can
        // proceed.
        let mut grant = pin!(select_ok(grants).map_ok(|(grant, _other)| grant));
        if let Some(grant) = grant.as_mut().now_or_never() {
            return self.check(pool, grant?, login, highest).await;
        }
        let refused = self.waiting.join();
        let among_all = async {
            let grant = grant.await?;
            is_begun.store(true, Ordering::Relaxed);
            self.check(pool, grant, login, highest).await
        };
        let among_users = async {
            let is_user = login.hash.is_some();
            let name = || QueueKey::Name(caller.range, caller.name.to_owned());
            let group = if is_user { name() } else { QueueKey::UnknownNames };
            let ticket = self.users.ticket(group)?;
            let grant = self.users.acquire(ticket, is_cached, deadline).await?;
            // If no other caller waits for this thread, it may as well try to be faster.
            let is_next = || number.is_some_and(|number| self.names.wait_list.is_soon(number));
            let is_soon = || is_next() && !self.users.wait_list.is_empty();
            if grant.is_some() && (is_begun.load(Ordering::Relaxed) || is_soon()) {
                return Ok(false);
            }
            self.check(pool, grant, login, || self.cost).await
        };
        tokio::select! {
            biased;
            answer = among_all => answer,
            Ok(true) = among_users => Ok(true),
            _ = refused => Err(overloaded()),
        }
    }

    /// Returns the cost of a failed login, where `highest` is the highest cost of any user's hash.
    /// It hides all hashes that clients may store today. Without a bound, one hash of an earlier
    /// release could make every typing error take minutes.
    fn guess_cost(&self, highest: Option<u32>) -> u32 {
        highest.unwrap_or(self.cost).min(self.cost_max())
    }

    /// Checks a password. A `grant` of `None` means that the password was found in the cache.
    async fn check(
        &self,
        pool: &Pool,
        grant: Option<ThreadGrant>,
        login: &Login,
        highest: impl Fn() -> u32,
    ) -> Result<bool, ApiError> {
        if grant.is_none() {
            return Ok(true);
        }
        let login = login.clone();
        let highest = highest();
        let cache = self.cache.clone();
        let job = move || {
            let is_right = login.is_right(highest);
            if is_right {
                // Cached here, so that a caller who was rejected meanwhile succeeds the next time.
                cache.add(login.fingerprint);
            }
            is_right
        };
        work(pool, grant, job).await
    }
}

/// Runs `job` on a thread of the pool, and releases `grant` when it is done.
async fn work<T: Send + 'static>(
    pool: &Pool,
    grant: Option<ThreadGrant>,
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    // A job that has started runs to its end, even if its caller has gone.
    let job = move |_: &CallerInterest| {
        let done = job();
        drop(grant);
        done
    };
    pool.answer(job)
        .await
        .map_err(|error| ApiError::NotReady(format!("cannot process the password: {error}")))
}

/// The error for a caller who must retry later.
fn overloaded() -> ApiError {
    let what = "too many password checks are in progress".to_owned();
    ApiError::Overloaded { what, retry_after: RETRY_AFTER }
}

/// The error for a caller whose deadline has passed in a queue.
fn late() -> ApiError {
    ApiError::Deadline("too many password checks are in progress".into())
}

/// The cost of a hash; `None` if the bytes are not a bcrypt hash.
pub(super) fn cost_of(hash: &[u8]) -> Option<u32> {
    let parts: bcrypt::HashParts = std::str::from_utf8(hash).ok()?.parse().ok()?;
    Some(parts.get_cost())
}

/// Returns a hash of this cost that no password has, to be checked for a name that no user has.
fn dummy_hash(cost: u32) -> String {
    // Salt and hash of zeros, in bcrypt's own digits.
    format!("$2a${cost:02}${}", ".".repeat(53))
}

/// Costs of the hashes to compute after one of cost `done`, so that all together take as long as
/// one of cost `highest`. Each step of cost doubles the time.
fn missing(done: Option<u32>, highest: u32) -> std::ops::Range<u32> {
    done.map_or(highest..highest + 1, |done| done..highest)
}

async fn permit(
    permits: &Arc<Semaphore>,
    deadline: Deadline,
) -> Result<OwnedSemaphorePermit, ApiError> {
    let permit = deadline.limit(permits.clone().acquire_owned()).await;
    permit.map_err(|_| late())?.map_err(|_| late())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::StreamExt;
    use futures_util::future::join_all;
    use futures_util::stream::FuturesUnordered;
    use holdfast_env::sim::SimEntropy;
    use holdfast_runtime::{Workers, sleep, timeout};
    use tokio::task::coop::unconstrained;

    use super::*;

    /// The lowest cost of bcrypt.
    const COST: u32 = 4;
    const NO_COST: HighestCost<'static> = &|| None;
    const ANNA: Caller<'static> = Caller { range: RangeId(0), name: "anna", address: None };

    fn soon() -> Deadline {
        Deadline::after(Duration::from_secs(60))
    }

    #[tokio::test]
    async fn a_hash_is_of_its_password_alone_and_has_a_salt_of_its_own() {
        let (passwords, pool) = (Passwords::new(COST), Pool::inline());
        let entropy = SimEntropy::new(1);
        let hash = async |text: &'static str| {
            passwords.hash(&pool, &entropy, Password::new(text), soon()).await.unwrap()
        };
        let matches = async |text: &'static str, hash: Option<&Bytes>| {
            let (hash, password) = ((hash.cloned(), NO_COST), Password::new(text));
            passwords.matches(&pool, &entropy, ANNA, password, hash, soon()).await.unwrap()
        };
        let (first, second) = (hash("right").await, hash("right").await);
        assert_ne!(first, second);
        assert!(first.starts_with(b"$2a$04$"), "{first:?}");
        assert!(matches("right", Some(&first)).await && matches("right", Some(&second)).await);
        assert!(!matches("wrong", Some(&first)).await);
        assert!(!matches("right", None).await);
        for broken in ["", "right", "$2a$04$short"] {
            assert!(!matches("right", Some(&broken.into())).await, "{broken}");
        }
    }

    #[tokio::test]
    async fn a_hash_of_etcds_is_understood() {
        let (passwords, pool) = (Passwords::new(COST), Pool::inline());
        // Made by golang.org/x/crypto/bcrypt.
        let hash =
            Bytes::from_static(b"$2a$04$JQjcsQMTTGz591I/LWTlT.o4TBAcvDzlGFqL6xg2gmQ6su3Q/db6.");
        let (password, entropy) = (Password::new("p"), SimEntropy::new(1));
        let hash = (Some(hash), NO_COST);
        let matches = passwords.matches(&pool, &entropy, ANNA, password, hash, soon());
        assert!(matches.await.unwrap());
    }

    #[tokio::test]
    async fn a_crowd_at_one_name_keeps_out_nobody_else_and_no_user_who_was_there_before() {
        let (passwords, pool, entropy) = (Passwords::new(COST), Pool::inline(), SimEntropy::new(1));
        let hash = passwords.hash(&pool, &entropy, Password::new("p"), soon()).await.unwrap();
        let login = async |name: &str, text: &'static str| {
            let (password, hash) = (Password::new(text), (Some(hash.clone()), NO_COST));
            let caller = Caller { name, ..ANNA };
            passwords.matches(&pool, &entropy, caller, password, hash, soon()).await
        };
        assert_eq!(login("anna", "p").await, Ok(true));
        let tickets = |_| {
            let by_name = passwords.names.ticket(QueueKey::Name(ANNA.range, "anna".to_owned()));
            [by_name, passwords.addresses.ticket(QueueKey::Address(ANNA.range, None))]
        };
        let crowd: Result<Vec<_>, _> = (0..CALLERS_PER_QUEUE_MAX).flat_map(tickets).collect();
        assert!(crowd.is_ok());
        let sent_away = login("anna", "guess").await;
        assert!(matches!(sent_away, Err(ApiError::Overloaded { .. })), "{sent_away:?}");
        assert_eq!(login("anna", "p").await, Ok(true));
        assert_eq!((login("ben", "p").await, login("ben", "q").await), (Ok(true), Ok(false)));
        let namesake = Caller { range: RangeId(7), ..ANNA };
        assert_eq!(login_of(&passwords, namesake, "q", Some(&hash)).await, Ok(false));
        drop(crowd);
        assert_eq!(login("anna", "guess").await, Ok(false));
        for lane in [&passwords.names, &passwords.addresses] {
            assert!(lane.queues.lock().is_empty(), "a queue lasts as long as its callers");
        }
    }

    /// Logs in as `name`, whose password has this hash.
    async fn login(
        passwords: &Passwords,
        name: &str,
        text: &'static str,
        hash: Option<&Bytes>,
    ) -> Result<bool, ApiError> {
        login_of(passwords, Caller { name, ..ANNA }, text, hash).await
    }

    async fn login_of(
        passwords: &Passwords,
        caller: Caller<'_>,
        text: &'static str,
        hash: Option<&Bytes>,
    ) -> Result<bool, ApiError> {
        login_on(&Pool::inline(), passwords, caller, text, hash).await
    }

    async fn login_on(
        pool: &Pool,
        passwords: &Passwords,
        caller: Caller<'_>,
        text: &'static str,
        hash: Option<&Bytes>,
    ) -> Result<bool, ApiError> {
        let (password, hash) = (Password::new(text), (hash.cloned(), NO_COST));
        passwords.matches(pool, &SimEntropy::new(1), caller, password, hash, soon()).await
    }

    /// Makes all callers wait until the lanes get their threads back.
    fn take_threads(lanes: &[&Lane]) {
        for lane in lanes {
            assert_eq!(lane.threads.forget_permits(HASHES_PER_LANE_MAX), HASHES_PER_LANE_MAX);
        }
    }

    async fn hash_of(passwords: &Passwords, text: &'static str) -> Bytes {
        let (pool, entropy) = (Pool::inline(), SimEntropy::new(1));
        passwords.hash(&pool, &entropy, Password::new(text), soon()).await.unwrap()
    }

    #[tokio::test]
    async fn a_crowd_at_invented_names_keeps_no_user_out() {
        let passwords = Passwords::new(COST);
        let hash = hash_of(&passwords, "p").await;
        // No thread is free before the whole crowd has come.
        take_threads(&[&passwords.names, &passwords.addresses, &passwords.users]);
        let names: Vec<String> = (0..=CALLERS_MAX).map(|number| number.to_string()).collect();
        let invented = names.iter().map(|name| login(&passwords, name, "p", None));
        let mut crowd: FuturesUnordered<_> = invented.collect();
        let refused = crowd.next().await.unwrap();
        assert!(matches!(refused, Err(ApiError::Overloaded { .. })), "{refused:?}");
        passwords.users.threads.add_permits(HASHES_PER_LANE_MAX);
        tokio::select! {
            answer = login(&passwords, "anna", "p", Some(&hash)) => assert_eq!(answer, Ok(true)),
            count = crowd.count() => panic!("{count} others were answered before"),
        }
    }

    #[tokio::test]
    async fn a_crowd_from_a_few_addresses_does_not_delay_a_user_at_another_one() {
        // The crowd is at the user's own name, or at the names of as many users as it has callers.
        for names in [1, 200] {
            let passwords = Passwords::new(COST);
            let hash = hash_of(&passwords, "p").await;
            let lanes = [&passwords.names, &passwords.addresses, &passwords.users];
            take_threads(&lanes);
            let from = |number: u8| Some(IpAddr::from([192, 0, 2, number]));
            let all: Vec<String> = (0..names).map(|number: u8| format!("user-{number}")).collect();
            let callers = (0..200).zip(all.iter().cycle());
            let guesses = callers.map(|(number, name)| {
                let caller = Caller { name, address: from(number % 4), ..ANNA };
                login_of(&passwords, caller, format!("guess-{number}").leak(), Some(&hash))
            });
            let mut crowd: FuturesUnordered<_> = guesses.collect();
            assert_eq!(unconstrained(crowd.next()).now_or_never(), None);
            lanes.iter().for_each(|lane| lane.threads.add_permits(HASHES_PER_LANE_MAX));
            let user = Caller { name: "user-0", address: from(9), ..ANNA };
            let mut login = pin!(login_of(&passwords, user, "p", Some(&hash)));
            let mut answered = 0;
            let answer = loop {
                tokio::select! {
                    biased;
                    answer = &mut login => break answer,
                    guess = crowd.next() => assert_eq!(guess, Some(Ok(false))),
                }
                answered += 1;
            };
            assert_eq!(answer, Ok(true));
            // With hashes of the default cost, as many take half a second.
            assert!(answered <= 12, "{answered} of a crowd at {names} names were answered before");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_thread_lets_a_user_in_within_a_second_beside_a_crowd_at_another_address() {
        let passwords = &Passwords::new(COST);
        let hash = &hash_of(passwords, "p").await;
        // Each hash takes as long as one of the default cost.
        let workers = Workers::Tasks(Arc::new(|| Duration::from_millis(80)));
        let pool = &workers.pool("passwords", 1, CALLERS_MAX).unwrap();
        let from = |number: u8| Some(IpAddr::from([192, 0, 2, number]));
        // Half of the crowd guesses at the names of users, the others invent names.
        let names = (0..200).map(|number| match number % 2 {
            0 => format!("user-{}", number % 20),
            _ => format!("invented-{number}"),
        });
        let names: Vec<String> = names.collect();
        let guesses = names.iter().enumerate().map(|(number, name)| {
            let text: &'static str = format!("guess-{number}").leak();
            let caller = Caller { name, address: from(1), ..ANNA };
            let known = name.starts_with("user").then_some(hash);
            let guess = move || login_on(pool, passwords, caller, text, known);
            async move { while guess().await == Ok(false) {} }
        });
        let user = async {
            // By then, the whole crowd waits.
            sleep(Duration::from_secs(2)).await;
            let caller = Caller { name: "user-0", address: from(9), ..ANNA };
            let login = login_on(pool, passwords, caller, "p", Some(hash));
            timeout(Duration::from_secs(1), login).await
        };
        tokio::select! {
            answer = user => assert_eq!(answer, Ok(Ok(true))),
            _ = join_all(guesses) => panic!("some guesses were not refused"),
        }
    }

    #[tokio::test]
    async fn a_login_that_is_served_soon_is_not_hashed_a_second_time_while_others_wait() {
        let passwords = Passwords::new(COST);
        let texts = ["a", "b", "c", "d", "e", "f"];
        let mut hashes = Vec::new();
        for text in texts {
            hashes.push(hash_of(&passwords, text).await);
        }
        take_threads(&[&passwords.names, &passwords.addresses, &passwords.users]);
        let users = texts.into_iter().zip(&hashes);
        let logins = users.map(|(text, hash)| Box::pin(login(&passwords, text, text, Some(hash))));
        let mut logins: Vec<_> = logins.collect();
        assert!(logins.iter_mut().all(|login| login.now_or_never().is_none()));
        passwords.users.threads.add_permits(HASHES_PER_LANE_MAX);
        let answers = logins.iter_mut().map(|login| login.now_or_never());
        let answers: Vec<_> = answers.map(|answer| answer == Some(Ok(true))).collect();
        assert_eq!(answers, [false, false, false, false, true, true]);
        passwords.names.threads.add_permits(HASHES_PER_LANE_MAX);
        assert_eq!(logins.swap_remove(0).await, Ok(true));
    }

    #[tokio::test]
    async fn of_ten_thousand_clients_of_fifty_users_none_is_rejected() {
        const CLIENTS: usize = 10_000;
        let (passwords, mut users) = (Passwords::new(COST), Vec::new());
        for number in 0..50 {
            users.push((format!("user-{number}"), hash_of(&passwords, "p").await));
        }
        let clients = || {
            let callers = users.iter().cycle().take(CLIENTS);
            callers.map(|(name, hash)| login(&passwords, name, "p", Some(hash)))
        };
        // All come before the first password is checked, as after a restart.
        let lanes = [&passwords.names, &passwords.addresses, &passwords.users];
        take_threads(&lanes);
        let mut crowd: FuturesUnordered<_> = clients().collect();
        assert_eq!(unconstrained(crowd.next()).now_or_never(), None);
        lanes.iter().for_each(|lane| lane.threads.add_permits(HASHES_PER_LANE_MAX));
        while let Some(result) = crowd.next().await {
            assert_eq!(result, Ok(true));
        }
        for client in clients() {
            assert_eq!(client.now_or_never(), Some(Ok(true)), "no password is hashed again");
        }
    }

    /// Returns a pool whose jobs take 80 ms, and the number of jobs that it has begun.
    fn counting_pool() -> (Pool, Arc<AtomicU64>) {
        let jobs = Arc::new(AtomicU64::new(0));
        let counted = jobs.clone();
        let workers = Workers::Tasks(Arc::new(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            Duration::from_millis(80)
        }));
        (workers.pool("passwords", HASH_THREADS_MAX, CALLERS_MAX).unwrap(), jobs)
    }

    #[tokio::test(start_paused = true)]
    async fn equal_logins_share_one_hash_and_a_wrong_password_among_them_fails() {
        let (passwords, (pool, jobs)) = (Passwords::new(COST), counting_pool());
        let hash = hash_of(&passwords, "p").await;
        let login = |text| login_on(&pool, &passwords, ANNA, text, Some(&hash));
        let results = join_all((0..300).map(|_| "p").chain(["q"]).map(login)).await;
        assert_eq!(results, [vec![Ok(true); 300], vec![Ok(false)]].concat());
        assert_eq!(jobs.load(Ordering::Relaxed), 2);
        assert!(passwords.equal_logins.0.lock().is_empty());
    }

    #[tokio::test]
    async fn equal_logins_succeed_after_the_first_is_canceled() {
        let passwords = Passwords::new(COST);
        let hash = hash_of(&passwords, "p").await;
        let lanes = [&passwords.names, &passwords.addresses, &passwords.users];
        take_threads(&lanes);
        let logins = (0..300).map(|_| Box::pin(login(&passwords, "anna", "p", Some(&hash))));
        let mut logins: Vec<_> = logins.collect();
        assert!(logins.iter_mut().all(|login| unconstrained(login).now_or_never().is_none()));
        drop(logins.remove(0));
        lanes.iter().for_each(|lane| lane.threads.add_permits(HASHES_PER_LANE_MAX));
        assert_eq!(join_all(logins).await, vec![Ok(true); 299]);
    }

    #[tokio::test(start_paused = true)]
    async fn equal_guesses_are_each_checked_and_take_as_long_for_an_invented_name() {
        let mut durations = Vec::new();
        for is_user in [true, false] {
            let (passwords, (pool, jobs)) = (Passwords::new(COST), counting_pool());
            let hash = is_user.then_some(hash_of(&passwords, "p").await);
            let deadline = soon();
            let guess = async |_| {
                assert_eq!(login_on(&pool, &passwords, ANNA, "q", hash.as_ref()).await, Ok(false));
                deadline.remaining()
            };
            durations.push(join_all((0..10).map(guess)).await);
            assert!(jobs.load(Ordering::Relaxed) >= 10);
        }
        assert_eq!(durations[0], durations[1]);
    }

    #[tokio::test]
    async fn a_wrong_password_waits_as_long_for_a_user_as_for_an_invented_name() {
        let passwords = Passwords::new(COST);
        let hash = hash_of(&passwords, "p").await;
        take_threads(&[&passwords.names, &passwords.addresses]);
        for hash in [None, Some(&hash)] {
            assert_eq!(login(&passwords, "anna", "guess", hash).now_or_never(), None, "{hash:?}");
        }
        assert_eq!(login(&passwords, "anna", "p", Some(&hash)).now_or_never(), Some(Ok(true)));
    }

    #[tokio::test]
    async fn a_password_keeps_only_the_bytes_that_count() {
        let long: &'static str = "p".repeat(1_000).leak();
        assert_eq!(Password::new(long).bytes().len(), PASSWORD_BYTES);
        let hash = hash_of(&Passwords::new(COST), long).await;
        assert_eq!(bcrypt::verify(long, std::str::from_utf8(&hash).unwrap()).ok(), Some(true));
    }

    #[test]
    fn a_wrong_password_takes_as_long_whoever_is_asked_for() {
        let work = |cost: u32| 1_u64 << cost;
        // The configured cost was lowered, or a client has stored the most expensive hash it may.
        for (now, stored) in [(10, 10), (10, 12), (10, 14), (4, 10), (4, 14), (12, 14)] {
            let highest = Passwords::new(now).guess_cost(Some(stored));
            for done in [None, Some(4), Some(now), Some(stored)] {
                let more: u64 = missing(done, highest).map(work).sum();
                let all = done.map_or(0, work) + more;
                assert_eq!(all, work(stored), "{done:?}, {now} after {stored}");
            }
        }
        let passwords = Passwords::new(10);
        assert_eq!([None, Some(31)].map(|highest| passwords.guess_cost(highest)), [10, 14]);
        assert!(missing(Some(31), 14).is_empty());
    }

    #[test]
    fn a_name_that_no_user_has_is_checked_against_a_hash_like_any_other() {
        for cost in [4, 10, 14] {
            let hash = dummy_hash(cost);
            assert_eq!((hash.len(), cost_of(hash.as_bytes())), (HASH_BYTES, Some(cost)));
        }
        assert_eq!(bcrypt::verify("", &dummy_hash(COST)).ok(), Some(false), "it can be read");
    }

    #[test]
    fn a_hash_that_would_hold_a_thread_for_hours_is_refused() {
        let salted = "JQjcsQMTTGz591I/LWTlT.o4TBAcvDzlGFqL6xg2gmQ6su3Q/db6.";
        let hash = |cost: u32| format!("$2a${cost:02}${salted}");
        for (configured, max) in [(4, 14), (10, 14), (13, 15)] {
            let passwords = Passwords::new(configured);
            assert_eq!(passwords.check_hash(hash(max).as_bytes()), Ok(()), "{configured}");
            for cost in [max + 1, 31] {
                let refused = passwords.check_hash(hash(cost).as_bytes()).unwrap_err();
                let expected =
                    format!("cost of the bcrypt hash: {cost} exceeds the limit of {max}");
                assert_eq!(refused.to_string(), expected);
            }
            // No password is right for it, and finding that out costs nothing.
            assert_eq!(passwords.check_hash(b"none"), Ok(()));
        }
    }

    #[test]
    fn a_password_is_not_printed() {
        assert!(!format!("{:?}", Password::new("secret")).contains("secret"));
    }
}
