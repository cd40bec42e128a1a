//! The resources that each keyspace uses on this node, and their fair distribution.
//!
//! A keyspace has one [`Account`] on each node. A task that works for the keyspace is wrapped in
//! [`Scheduled`], which charges its CPU time to the account, and makes it wait while the account is
//! ahead of the others. Tasks without an account, such as those of range 0, never wait.
//!
//! A client's request starts in the account of its connection. It moves to the account of its
//! keyspace once it is authorized ([`Account::enter`]), and takes the connection along. So a client
//! cannot spend the share of a keyspace that it may not use.
//!
//! Only the threads of [`Reactors::start`](crate::Reactors::start) measure and schedule. A
//! simulation has none, so its order of tasks does not depend on real time.

mod fair_queue;
mod limit;
mod memory;
mod preemption;
mod queues;
mod reactor;
mod scheduled;
mod step_clock;
#[cfg(test)]
mod tests;
mod transfers;
mod waits;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_env::lock::Mutex;

pub use fair_queue::FairQueue;
pub use limit::{SharedLimit, SharedPermit};
pub use memory::{
    Charge, ConnectionMemory, MemoryLimits, MemoryPool, OverShare, RequestMemory, ResponseFlow,
    SMALL_RESPONSE_BYTES_MAX, StreamGate, WithMemory,
};
use memory::{Holdings, Pools};
pub use queues::TaskClass;
pub(crate) use reactor::{before_idle, schedule};
pub use reactor::{
    charge_transfer, checkpoint, is_reactor_shared, only_others_wait, poll_checkpoint,
};
pub use scheduled::{Scheduled, SharedAccount};
pub use step_clock::thread_cpu_time;
pub(crate) use transfers::Transfers;
use waits::WaitTimer;
pub use waits::{Resource, Waiting};

/// The accounts of a node. Clones share them.
#[derive(Clone, Debug)]
pub struct Accounts {
    /// A lock, since requests arrive on all reactors.
    keyspaces: Arc<Mutex<BTreeMap<Arc<str>, Account>>>,
    unassigned: Account,
}

/// The resources that one keyspace uses on this node. Clones are the same account.
#[derive(Clone, Debug)]
pub struct Account(Arc<Ledger>);

#[derive(Debug)]
struct Ledger {
    keyspace: Arc<str>,
    cpu_nanos: AtomicU64,
    memory: Holdings,
    /// The pools of the node, which all its accounts share.
    pools: Arc<Pools>,
    retained_bytes: AtomicU64,
    /// One timer for each [`Resource`].
    waits: [WaitTimer; 3],
}

/// The figures of an [`Account`]. Times are totals since the account was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// The CPU time of the keyspace's tasks, and of their jobs in thread pools.
    pub cpu: Duration,
    /// The memory that its requests, responses and events hold now.
    pub memory_bytes: u64,
    /// The data and history that its replicas on this node retain.
    pub retained_bytes: u64,
    /// The time during which at least one of its tasks waited for a reactor.
    pub cpu_wait: Duration,
    /// The time during which at least one of its requests or streams waited for memory.
    pub memory_wait: Duration,
    /// The time during which at least one of its requests waited for its rate limit.
    pub rate_wait: Duration,
}

impl Default for Accounts {
    fn default() -> Self {
        Self::new(MemoryLimits::uniform(1 << 30))
    }
}

impl Accounts {
    /// Creates the accounts of a node, which share the memory of `limits`.
    pub fn new(limits: MemoryLimits) -> Self {
        let unassigned = Account::new("".into(), Arc::new(Pools::new(limits)));
        Self { keyspaces: Arc::default(), unassigned }
    }

    /// Returns the account of `keyspace`, and creates it if necessary. The keyspace must exist, or
    /// clients could create any number of accounts.
    pub fn of(&self, keyspace: &str) -> Account {
        if let Some(current) = reactor::current_if(|current| current.keyspace() == keyspace) {
            return current;
        }
        let mut keyspaces = self.keyspaces.lock();
        if let Some(account) = keyspaces.get(keyspace) {
            return account.clone();
        }
        let name: Arc<str> = keyspace.into();
        let account = Account::new(name.clone(), self.unassigned.0.pools.clone());
        keyspaces.entry(name).or_insert(account).clone()
    }

    /// Moves the calling task to the account of `keyspace`, like [`Account::enter`]. Cost: a
    /// comparison of names if it is there already.
    pub fn enter(&self, keyspace: &str) {
        if reactor::works_for_other_than(keyspace) {
            self.of(keyspace).enter();
        }
        memory::assign_request(self, keyspace);
    }

    /// The account of work that belongs to no keyspace yet: handshakes, new connections, and
    /// requests that are not authorized or name no keyspace. Its name is empty.
    pub fn unassigned(&self) -> &Account {
        &self.unassigned
    }

    /// Returns the accounts of all keyspaces, ordered by name.
    pub fn list(&self) -> Vec<Account> {
        self.keyspaces.lock().values().cloned().collect()
    }

    /// Removes the accounts of keyspaces that no longer exist, unless they are still in use. A new
    /// keyspace of the same name would otherwise have two accounts.
    pub fn retain(&self, exists: impl Fn(&str) -> bool) {
        let is_in_use = |account: &Account| Arc::strong_count(&account.0) > 1;
        self.keyspaces.lock().retain(|name, account| exists(name) || is_in_use(account));
    }
}

impl Account {
    fn new(keyspace: Arc<str>, pools: Arc<Pools>) -> Self {
        Self(Arc::new(Ledger {
            keyspace,
            cpu_nanos: AtomicU64::new(0),
            memory: Holdings::default(),
            pools,
            retained_bytes: AtomicU64::new(0),
            waits: Default::default(),
        }))
    }

    /// Returns the account that the calling task works for.
    pub fn current() -> Option<Self> {
        reactor::current_if(|_| true)
    }

    /// Makes the calling task work for this account from now on. Has no effect on a task that has
    /// no account.
    pub fn enter(self) {
        reactor::enter(self);
    }

    /// The name of the keyspace.
    #[inline]
    pub fn keyspace(&self) -> &str {
        &self.0.keyspace
    }

    /// Records that something of the keyspace waits for `resource`, until the result is dropped.
    pub fn waiting_for(&self, resource: Resource) -> Waiting {
        Waiting::begin(self.clone(), resource)
    }

    /// Records the data and history that the keyspace's replicas on this node retain.
    pub fn set_retained_bytes(&self, bytes: u64) {
        self.0.retained_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the current figures.
    pub fn usage(&self) -> Usage {
        Usage {
            cpu: Duration::from_nanos(self.0.cpu_nanos.load(Ordering::Relaxed)),
            memory_bytes: self.0.memory.total() as u64,
            retained_bytes: self.0.retained_bytes.load(Ordering::Relaxed),
            cpu_wait: self.wait_timer(Resource::Cpu).total(),
            memory_wait: self.wait_timer(Resource::Memory).total(),
            rate_wait: self.wait_timer(Resource::Rate).total(),
        }
    }

    /// Runs `work` on a thread that is not a reactor, and charges its CPU time.
    pub(crate) fn charge_blocking(&self, work: impl FnOnce()) {
        let before = thread_cpu_time();
        work();
        self.add_cpu(thread_cpu_time().saturating_sub(before));
    }

    fn add_cpu(&self, time: Duration) {
        self.0.cpu_nanos.fetch_add(time.as_nanos() as u64, Ordering::Relaxed);
    }

    fn wait_timer(&self, resource: Resource) -> &WaitTimer {
        &self.0.waits[resource as usize]
    }
}

impl PartialEq for Account {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Account {}
