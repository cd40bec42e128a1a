//! The system range (range 0), the shard that stores the cluster's metadata: its records, this
//! node's copy of them, and reads and writes.
//!
//! A *decision* is a transaction that allocates ids or changes the state of a node. Each one
//! compares and rewrites the record `sys/cluster`, so of two concurrent decisions only one
//! succeeds. `Records` is the decoded content of range 0. The *cluster version* in it determines
//! which features the nodes use.
//!
//! Range 0 is reached through the node's own gateway (request router), which in turn depends on
//! this crate. [`SystemRange`] is the only holder of that back reference, and only `follow.rs`
//! writes the copy.

pub(crate) mod convert;
pub(crate) mod follow;
pub(crate) mod layout;
pub(crate) mod map_discovery;
pub(crate) mod map_file;
mod owners;
pub(crate) mod past;
mod splits;
pub(crate) mod store;
pub(crate) mod transaction;
mod user_records;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use bytes::Bytes;
use holdfast_gateway::api::{ApiError, Kv, ReadLevel};
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::Cluster;
use prost::Message;

use self::layout::{CLUSTER, Records};
use self::store::SystemStore;
use self::transaction::Transaction;
use crate::own_node::OwnNode;

/// Maximum number of attempts at a decision that conflicts with concurrent ones.
pub(crate) const ATTEMPTS_MAX: usize = 16;
/// The error after all attempts have conflicted.
pub(crate) const TOO_MANY_CONFLICTS: &str = "too many concurrent changes to the cluster; try again";
/// Pause between two checks while a caller waits for a change.
pub(crate) const POLL: Duration = Duration::from_millis(25);
/// Longest wait for other nodes to learn of a change.
pub(crate) const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Range 0, and this node's copy of it.
pub(crate) struct SystemRange {
    /// The node's own gateway. Weak, because the gateway holds this crate's parts: a reference
    /// cycle would keep everything that a dropped node owned in memory.
    kv: OnceLock<Weak<dyn Kv>>,
    copy: ArcSwap<Records>,
    own: Arc<OwnNode>,
}

impl SystemRange {
    pub(crate) fn new(own: &Arc<OwnNode>) -> Self {
        Self { kv: OnceLock::new(), copy: ArcSwap::default(), own: own.clone() }
    }

    /// Sets the gateway through which range 0 is reached.
    ///
    /// # Panics
    /// On a second call.
    pub(crate) fn attach(&self, kv: &Arc<dyn Kv>) {
        assert!(self.kv.set(Arc::downgrade(kv)).is_ok(), "the system part is started once");
    }

    /// Returns range 0 itself, for reads and writes.
    pub(crate) fn store(&self) -> Result<SystemStore, ApiError> {
        let starting = || ApiError::NotReady("the node is starting".into());
        let kv = self.kv.get().ok_or_else(starting)?.upgrade();
        kv.map(SystemStore::new).ok_or_else(|| ApiError::NotReady("the node has stopped".into()))
    }

    /// Returns this node's copy, which may lag. Cost: a reference count.
    pub(crate) fn load(&self) -> Arc<Records> {
        self.copy.load_full()
    }

    /// Returns the copy without a reference count, for lookups that do not cross an await.
    pub(crate) fn peek(&self) -> Guard<Arc<Records>> {
        self.copy.load()
    }

    /// Returns a copy of range 0 by which to decide whether the cluster has reached `version`.
    ///
    /// This node's own copy can only prove that it has: it is empty after a start, a join or a
    /// bootstrap, and lags after an upgrade. Otherwise range 0 is read, linearizably.
    ///
    /// # Errors
    /// Those of reading range 0; the version is then unknown.
    pub(crate) async fn records_for_version(
        &self,
        version: u32,
        deadline: Deadline,
    ) -> Result<Arc<Records>, ApiError> {
        let own = self.load();
        if own.cluster.is_some() && own.cluster_version() >= version {
            return Ok(own);
        }
        let store = self.store()?;
        read_cluster(&store, deadline).await?;
        Ok(Arc::new(store.records(ReadLevel::Linearizable, deadline).await?))
    }

    /// Returns records that include the latest decision. That is this node's copy if it has that
    /// decision, unless the caller needs `all` writes, including those that are not decisions.
    pub(crate) async fn current_records(
        &self,
        all: bool,
        deadline: Deadline,
    ) -> Result<Arc<Records>, ApiError> {
        let store = self.store()?;
        if !all {
            let (_, revision) = read_cluster(&store, deadline).await?;
            let own = self.load();
            if own.cluster.as_ref().is_some_and(|cluster| cluster.revision == revision) {
                return Ok(own);
            }
        }
        Ok(Arc::new(store.records(ReadLevel::Linearizable, deadline).await?))
    }

    /// Commits a decision that was derived from `records`. Returns false if range 0 has changed
    /// since: plan again.
    pub(crate) async fn commit(
        &self,
        records: &Records,
        transaction: Transaction,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        Ok(self.commit_at(records, transaction, deadline).await?.is_some())
    }

    /// Does the same, and returns the revision at which the transaction was written.
    pub(crate) async fn commit_at(
        &self,
        records: &Records,
        transaction: Transaction,
        deadline: Deadline,
    ) -> Result<Option<u64>, ApiError> {
        // A disaster recovery may rebuild range 0 from an old replica. Until it has raised the
        // counters, a decision could allocate an ID a second time.
        if let Some(recovery) = self.own.unfinished_recovery() {
            return Err(ApiError::NotReady(recovery));
        }
        let too_early = || ApiError::NotReady("the cluster is still bootstrapping".into());
        let known = records.cluster.as_ref().ok_or_else(too_early)?;
        let Transaction { cluster, compares, steps } = transaction;
        let next_ids = |of: &Cluster| {
            [of.next_node_id, of.next_keyspace_id, of.next_range_id, of.next_replica_id]
        };
        let mut ids = next_ids(&known.value).into_iter().zip(next_ids(&cluster));
        assert!(ids.all(|(old, new)| old <= new), "a decision would reuse ids: {cluster:?}");
        let (compares, steps) = store::as_decision((&cluster, known.revision), compares, steps);
        self.store()?.transact_at(compares, steps, deadline).await
    }
}

/// Reads the cluster's own record. A bootstrap writes it last, so this waits until it exists.
pub(crate) async fn read_cluster(
    store: &SystemStore,
    deadline: Deadline,
) -> Result<(Cluster, u64), ApiError> {
    loop {
        if let Some(entry) = store.get(Bytes::from_static(CLUSTER), deadline).await? {
            return Ok((decode(&entry.value)?, entry.revision.0));
        }
        if deadline.has_passed() {
            return Err(ApiError::NotReady("the cluster is still bootstrapping".into()));
        }
        holdfast_runtime::sleep(POLL).await;
    }
}

/// Decodes a record of range 0.
pub(crate) fn decode<M: Message + Default>(value: &[u8]) -> Result<M, ApiError> {
    M::decode(value)
        .map_err(|e| ApiError::Internal(format!("cannot decode a record of the system range: {e}")))
}
