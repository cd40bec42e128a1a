//! The counters of the requests that clients have sent to this node, by keyspace.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use holdfast_model::{ClusterMap, KeyspaceId};
use holdfast_runtime::account::{Accounts, Usage};
use holdfast_wire::names::{METHODS, Method};

use super::{Histogram, REQUEST_BOUNDS};
use crate::map::MapCache;

/// The number of gRPC status codes.
pub const CODES: usize = tonic::Code::Unauthenticated as usize + 1;

/// The buckets that etcd has for the latency of a method.
static METHOD_BOUNDS: [Duration; 11] = {
    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }
    [
        ms(5),
        ms(10),
        ms(25),
        ms(50),
        ms(100),
        ms(250),
        ms(500),
        ms(1_000),
        ms(2_500),
        ms(5_000),
        ms(10_000),
    ]
};

/// The counters of all keyspaces. They go by ID, so a keyspace that reuses a name starts at 0.
#[derive(Debug, Default)]
pub struct Activities(ArcSwap<BTreeMap<KeyspaceId, Arc<Activity>>>);

/// The counters of one keyspace: 1.5 KiB, and 0.3 KiB for each etcd method that was called.
#[derive(Debug)]
pub struct Activity {
    /// Reads of keys, through any API.
    pub reads: RequestCounts,
    /// Writes, through any API.
    pub writes: RequestCounts,
    /// Writes that are waiting for their outcome.
    pub pending_writes: AtomicU64,
    /// Writes that timed out, were canceled, or found no leader that could commit them.
    pub unfinished_writes: AtomicU64,
    /// Size of the requests to the etcd API.
    pub received_bytes: AtomicU64,
    /// Size of its responses.
    pub sent_bytes: AtomicU64,
    /// In the order of [`METHODS`].
    methods: Box<[OnceLock<Box<MethodCounts>>]>,
}

/// The counters to which a request is attributed.
#[derive(Clone, Debug)]
pub struct Attribution {
    /// Those of its keyspace.
    pub activity: Arc<Activity>,
    /// Whether the caller is known to have access. If not, the request counts only if it succeeds.
    /// An etcd keyspace can have its own users, which a node without a replica of it does not know.
    pub is_authorized: bool,
}

/// The finished requests of one kind.
#[derive(Debug)]
pub struct RequestCounts {
    /// Their latency, in the buckets of [`REQUEST_BOUNDS`].
    pub latency: Histogram,
    /// The number that failed.
    pub errors: AtomicU64,
}

/// The requests to one method of the etcd API.
#[derive(Debug)]
pub struct MethodCounts {
    /// Requests that have started.
    pub started: AtomicU64,
    /// Requests that have finished, by status code.
    pub handled: [AtomicU64; CODES],
    /// The latency of those.
    pub latency: Histogram,
}

/// Returns the resource usage of the keyspaces of `map` on this node, by name. The empty name has
/// the work that belongs to no keyspace.
pub fn usage(accounts: &Accounts, map: &ClusterMap) -> Vec<(String, Usage)> {
    let mut listed = accounts.list();
    // An idle connection can keep the account of a dropped keyspace.
    listed.retain(|account| map.keyspaces.contains_key(account.keyspace()));
    listed.push(accounts.unassigned().clone());
    listed.iter().map(|account| (account.keyspace().to_owned(), account.usage())).collect()
}

impl Activities {
    /// Returns the counters of a keyspace, if a client has used it through this node.
    pub fn get(&self, keyspace: KeyspaceId) -> Option<Arc<Activity>> {
        self.0.load().get(&keyspace).cloned()
    }

    /// Adds the counters of a keyspace, and removes those of the keyspaces that `map` lacks.
    pub(crate) fn add(&self, keyspace: KeyspaceId, map: &MapCache) -> Option<Arc<Activity>> {
        self.0.rcu(|known| {
            let map = map.load();
            let mut next = BTreeMap::clone(known);
            next.entry(keyspace).or_default();
            next.retain(|id, _| map.keyspace_with_id(*id).is_some());
            next
        });
        self.get(keyspace)
    }
}

impl Default for Activity {
    fn default() -> Self {
        let counts =
            || RequestCounts { latency: Histogram::new(&REQUEST_BOUNDS), errors: 0.into() };
        Self {
            reads: counts(),
            writes: counts(),
            pending_writes: 0.into(),
            unfinished_writes: 0.into(),
            received_bytes: 0.into(),
            sent_bytes: 0.into(),
            methods: METHODS.iter().map(|_| OnceLock::new()).collect(),
        }
    }
}

impl Activity {
    /// Returns the counters of the method at `index` of [`METHODS`].
    ///
    /// # Panics
    /// If there is no such method.
    pub fn method(&self, index: usize) -> &MethodCounts {
        self.methods[index].get_or_init(|| {
            let latency = Histogram::new(&METHOD_BOUNDS);
            Box::new(MethodCounts { started: 0.into(), handled: Default::default(), latency })
        })
    }

    /// Returns the methods that were called.
    pub fn methods(&self) -> impl Iterator<Item = (&'static Method, &MethodCounts)> {
        let methods = METHODS.iter().zip(&self.methods);
        methods.filter_map(|(method, counts)| Some((method, &**counts.get()?)))
    }
}
