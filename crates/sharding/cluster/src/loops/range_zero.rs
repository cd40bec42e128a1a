//! A test fake of range 0, the shard that stores the cluster's metadata (`Records`). Tests can
//! stall or interrupt the nodes that write to it.
//!
//! A `System` is the control plane of one node. To *follow* range 0 is to watch it and keep a
//! cached copy. A *version* is a cluster version, which determines the formats that the nodes use.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, ready};
use futures_util::{FutureExt, StreamExt, stream};
use holdfast_env::lock::Mutex;
use holdfast_gateway::api::{
    ApiError, ApiFuture, ApiResponse, ApiStream, BatchGet, BatchWrite, CallContext, DeletePrefix,
    Deleted, EtcdRead, Get, GetResult, Header, History, HistoryPoint, ItemFound, ItemWritten, Kv,
    RangeRequest, Scan, ScanPage, Watch, WatchItem, Write,
};
use holdfast_kv as kv;
use holdfast_kv::command::{Compare, CompareTarget, Comparison, TxnOperation, TxnStep};
use holdfast_kv::{
    Entry, Event, EventKind, Operation, Outcome, Previous, RevisionEvents, TxnOutcome,
};
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use holdfast_model::{KeyspaceKind, NodeId, RangeId, Revision};
use holdfast_runtime::{Tasks, sleep};
use holdfast_wire::system::v1::{Cluster, ClusterVersion, NodeRecord};
use holdfast_wire::v1::Node;
use prost::Message;
use tokio::sync::watch;

use super::fakes::{CLUSTER, Files, Network};
use super::other_ranges::OtherRanges;
use super::started;
use crate::system::System;
use crate::system_range::POLL;
use crate::system_range::layout::{self, Records};
use crate::system_range::store::put_step;

/// The keys of range 0, and all their changes.
pub(super) struct RangeZero {
    entries: Mutex<BTreeMap<Bytes, Entry>>,
    /// The changes of revision 1, 2 and so on.
    log: watch::Sender<Vec<RevisionEvents>>,
    /// A test's concurrent action, which runs after the next transaction was sent and before it is
    /// applied.
    pub(super) meanwhile: Mutex<Option<BoxFuture<'static, ()>>>,
    /// Number of writes, to this or any other range, that still succeed. Later ones fail.
    pub(super) writes_left: Mutex<usize>,
    /// Bytes of keys and values that were written, and that scans and gets have returned.
    pub(super) traffic_bytes: Mutex<usize>,
    /// The fakes of all other ranges, which hold the data of keyspaces.
    pub(super) others: Mutex<OtherRanges>,
    /// The other nodes.
    pub(super) network: Arc<Network>,
    tasks: Tasks,
}

impl RangeZero {
    /// Returns range 0 of a cluster at `version` whose only member is node 1.
    pub(super) fn at(version: u32) -> Arc<Self> {
        let range = Self {
            entries: Mutex::default(),
            log: watch::Sender::new(Vec::new()),
            meanwhile: Mutex::default(),
            writes_left: Mutex::new(usize::MAX),
            traffic_bytes: Mutex::default(),
            others: Mutex::default(),
            network: Arc::default(),
            tasks: Tasks::new(),
        };
        let cluster_id = CLUSTER.to_bytes().to_vec().into();
        range.put(layout::CLUSTER, &Cluster { cluster_id, next_node_id: 2, ..<_>::default() });
        range.put(layout::VERSION, &ClusterVersion { version, reached: 0 });
        let node = Some(Node { id: 1, ..Node::default() });
        range.put(layout::node_key(1), &NodeRecord { node, ..NodeRecord::default() });
        Arc::new(range)
    }

    /// Starts node 1, and makes it follow range 0. The node knows that all nodes have reached
    /// version `common`.
    pub(super) async fn start_node(self: &Arc<Self>, common: u32) -> Arc<System> {
        let files = Arc::new(Files::default());
        *files.membership.lock() = Some((CLUSTER, NodeId(1)));
        let system = started(files, self.network.clone());
        system.context.versions.all_reached(common);
        let kv: Arc<dyn Kv> = self.clone();
        system.context.system_range.attach(&kv);
        system.spawn(&self.tasks, system.context.metadata_watcher.clone());
        self.deliver(&system).await;
        system
    }

    /// Waits until `system` has received all changes.
    pub(super) async fn deliver(&self, system: &System) {
        while system.context.system_range.peek().revision < self.revision() {
            sleep(POLL).await;
        }
    }

    /// Stores a record.
    pub(super) fn put(&self, key: impl Into<Bytes>, record: &impl Message) {
        self.apply(vec![put_step(key.into(), record.encode_to_vec())]);
    }

    /// Returns the current records.
    pub(super) fn records(&self) -> Records {
        self.states().pop().unwrap()
    }

    /// Returns the records at each revision.
    pub(super) fn states(&self) -> Vec<Records> {
        let mut records = Records::default();
        let after = |changes: &RevisionEvents| {
            records.revision = changes.revision.0;
            for Event { kind, entry, .. } in &changes.events {
                let value = (*kind == EventKind::Put).then_some(&*entry.value);
                records.set(&entry.key, value, changes.revision.0).unwrap();
            }
            records.clone()
        };
        self.log.borrow().iter().map(after).collect()
    }

    /// The current revision.
    pub(super) fn revision(&self) -> u64 {
        self.log.borrow().len() as u64
    }

    /// Runs `steps` as one revision.
    pub(super) fn apply(&self, steps: Vec<TxnStep>) {
        let revision = Revision(self.revision() + 1);
        let mut entries = self.entries.lock();
        let event = |step: TxnStep| {
            let (kind, key, value) = match step.operation {
                Some(TxnOperation::Put(put)) => (EventKind::Put, put.key, put.value),
                Some(TxnOperation::Delete(delete)) => (EventKind::Delete, delete.key, Bytes::new()),
                other => unreachable!("{other:?} is not used"),
            };
            let entry = self.counted(Entry { key, value, revision, ..Entry::default() });
            match kind {
                EventKind::Put => entries.insert(entry.key.clone(), entry.clone()),
                EventKind::Delete => entries.remove(&entry.key),
            };
            Event { kind, entry, previous: Previous::OnDemand, run: None }
        };
        let events = steps.into_iter().map(event).collect();
        self.log.send_modify(|log| log.push(RevisionEvents { revision, events }));
    }

    fn counted(&self, entry: Entry) -> Entry {
        *self.traffic_bytes.lock() += entry.key.len() + entry.value.len();
        entry
    }

    fn holds(&self, compare: &Compare) -> bool {
        let revision = self.entries.lock().get(&compare.key).map_or(0, |entry| entry.revision.0);
        match (compare.comparison(), &compare.target) {
            (Comparison::Equal, Some(CompareTarget::Revision(to))) => revision == *to,
            (Comparison::Greater, Some(CompareTarget::Revision(to))) => revision > *to,
            (Comparison::Less, Some(CompareTarget::Revision(to))) => revision < *to,
            other => unreachable!("{other:?} is not used"),
        }
    }

    fn take_write(&self) -> Result<(), ApiError> {
        let left = self.writes_left.lock().checked_sub(1);
        *self.writes_left.lock() = left.ok_or_else(|| ApiError::NotReady("crashed".into()))?;
        Ok(())
    }

    async fn transact(&self, request: Write) -> Result<ApiResponse<Outcome>, ApiError> {
        let Operation::Txn(txn) = request.operation else { unreachable!("only transactions") };
        assert!(txn.compares.len() + txn.success.len() <= TRANSACTION_OPERATIONS_MAX);
        let meanwhile = self.meanwhile.lock().take();
        if let Some(work) = meanwhile {
            work.await;
        }
        self.take_write()?;
        let succeeded = txn.compares.iter().all(|compare| self.holds(compare));
        if succeeded {
            self.apply(txn.success);
        }
        let revision = Revision(self.revision());
        let value = Outcome::Txn(TxnOutcome { succeeded, revision, ..TxnOutcome::default() });
        Ok(ApiResponse { header: Header::default(), value })
    }
}

/// Implements methods of [`Kv`] that the code under test must not call.
macro_rules! never_called {
    ($($name:ident($request:ty) -> $value:ty;)*) => {
        $(fn $name<'a>(
            &'a self,
            _: &'a CallContext,
            _: $request,
        ) -> ApiFuture<'a, ApiResponse<$value>> {
            unreachable!("{} is not called", stringify!($name))
        })*
    };
}

impl Kv for RangeZero {
    fn get<'a>(
        &'a self,
        _: &'a CallContext,
        request: Get,
    ) -> ApiFuture<'a, ApiResponse<GetResult>> {
        let entry = self.entries.lock().get(&request.key).cloned().map(|one| self.counted(one));
        let value = GetResult { entry, now_ms: 0, staleness: None };
        ready(Ok(ApiResponse { header: Header::default(), value })).boxed()
    }

    fn write<'a>(
        &'a self,
        _: &'a CallContext,
        request: Write,
    ) -> ApiFuture<'a, ApiResponse<Outcome>> {
        self.transact(request).boxed()
    }

    fn scan(&self, _: &CallContext, request: Scan) -> ApiStream<ScanPage> {
        let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
        let all = self.entries.lock();
        let found = all.values().filter(|entry| entry.key.starts_with(&request.prefix));
        let entries = found.take(limit).map(|entry| {
            let value = if request.keys_only { Bytes::new() } else { entry.value.clone() };
            self.counted(Entry { value, ..entry.clone() })
        });
        let page = ScanPage {
            header: Header::default(),
            entries: entries.collect(),
            prefixes: Vec::new(),
            resume_token: Bytes::new(),
            points: vec![(
                RangeId(0),
                HistoryPoint { revision: Revision(self.revision()), clock_ms: 0 },
            )],
            now_ms: Vec::new(),
            staleness: None,
            watch_token: Bytes::new(),
            snapshot: false,
        };
        stream::iter([Ok(page)]).boxed()
    }

    fn watch(&self, _: &CallContext, request: Watch) -> ApiStream<WatchItem> {
        let first = (self.log.subscribe(), request.from.0 as usize - 1);
        let next = |(mut log, place): (watch::Receiver<Vec<RevisionEvents>>, usize)| async move {
            let revisions = vec![log.wait_for(|log| log.len() > place).await.ok()?[place].clone()];
            let (header, resume_token) = (Header::default(), Bytes::new());
            Some((Ok(WatchItem::Events { header, revisions, resume_token }), (log, place + 1)))
        };
        stream::unfold(first, next).boxed()
    }

    fn command_range<'a>(
        &'a self,
        _: &'a CallContext,
        request: RangeRequest,
    ) -> ApiFuture<'a, ApiResponse<Outcome>> {
        let applied = self.take_write().and_then(|()| self.others.lock().apply(request));
        ready(applied.map(|value| ApiResponse { header: Header::default(), value })).boxed()
    }

    fn floor(&self, _: KeyspaceKind, above: u64) -> Result<u64, ApiError> {
        let limit = (1 << 53) - 2;
        let too_large = || ApiError::TooLarge { what: "revision".into(), limit, given: above };
        (above <= limit).then(|| above + 1).ok_or_else(too_large)
    }

    never_called! {
        history(History) -> kv::Versions;
        etcd_read(EtcdRead) -> kv::EtcdOutcome;
        delete_prefix(DeletePrefix) -> Deleted;
        batch_get(BatchGet) -> Vec<ItemFound>;
        batch_write(BatchWrite) -> Vec<ItemWritten>;
    }
}
