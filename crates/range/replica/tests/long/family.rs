//! The child of the range on one node, and the part of a node's registry that seeds it.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use holdfast_env::lock::Mutex;
use holdfast_journal::Journal;
use holdfast_lsm::{Engine, EngineOptions, Shared, SharedOptions};
use holdfast_model::{NodeId, RangeEpoch, RangeId, ReplicaId};
use holdfast_replica::{
    Deps, Error, GroupId, Replica, ReplicaOptions, Result, SeedAttempt, SplitHost,
};
use holdfast_runtime::{BoxFuture, spawn};

use crate::net::Net;

pub const CHILD: RangeId = RangeId(6);

/// The relatives of the replicas of one node.
#[derive(Default)]
pub struct Family {
    /// The epoch of the parent in the node's map.
    pub published: Mutex<Option<RangeEpoch>>,
    /// Whether a seed has to wait, as for a child that is still being opened.
    pub is_blocked: AtomicBool,
    /// Whether the parent will skip its split.
    pub is_skipped: AtomicBool,
    pub net: Mutex<Weak<Net>>,
    /// Whether the journal had a child with an empty log at the start.
    had_empty_child: bool,
    child: Arc<Mutex<Option<(Replica, Deps)>>>,
}

/// Returns the child on `node`.
pub fn child_on(node: NodeId) -> GroupId {
    GroupId { range: CHILD, replica: ReplicaId(2_000 + node.0) }
}

impl Family {
    /// Returns the relatives on a node that starts with `journal`.
    pub fn of(journal: &Journal, node: NodeId) -> Self {
        let child = child_on(node);
        let is_empty = journal.log_state(child).last.is_none();
        Self { had_empty_child: journal.descriptor(child).is_some() && is_empty, ..Self::default() }
    }

    /// Opens the child beside `parent`, and creates it if necessary. Returns its engine.
    pub async fn open_child(&self, parent: &Replica, deps: &Deps) -> Arc<Engine> {
        let group = child_on(parent.options().node);
        let journal = deps.journal.clone();
        if !journal.groups().contains(&group) {
            let (done, created) = tokio::sync::oneshot::channel();
            journal.create_group(group, Bytes::new(), Box::new(|r| drop(done.send(r)))).unwrap();
            created.await.unwrap().unwrap();
        }
        let (range, replica, dir) = (CHILD, group.replica, PathBuf::from("/node/child"));
        let options =
            ReplicaOptions { range, replica, dir, is_child: true, ..parent.options().clone() };
        let engine = Engine::open(
            deps.disk.clone(),
            deps.entropy.clone(),
            &options.dir,
            Arc::new(Shared::new(SharedOptions::default()).unwrap()),
            Arc::new(move || journal.durable()),
            EngineOptions::default(),
        );
        let deps = Deps { engine: Arc::new(engine.unwrap()), ..deps.clone() };
        let child = Replica::open(options, deps.clone()).await.unwrap();
        self.net.lock().upgrade().inspect(|net| net.attach(&child));
        *self.child.lock() = Some((child, deps.clone()));
        deps.engine
    }

    pub fn child(&self) -> Option<Replica> {
        self.child.lock().as_ref().map(|(child, _)| child.clone())
    }
}

impl SplitHost for Family {
    fn published_epoch(&self, _: RangeId) -> Option<RangeEpoch> {
        *self.published.lock()
    }

    fn has_empty_child(&self, parent: GroupId) -> bool {
        parent.range != CHILD && self.had_empty_child
    }

    fn expects_seed(&self, _: GroupId) -> bool {
        !self.is_skipped.load(Ordering::Relaxed)
    }

    fn seed(&self, seeding: SeedAttempt) -> BoxFuture<'static, Result<()>> {
        let (slot, net) = (self.child.clone(), self.net.lock().clone());
        let child = slot.lock().clone();
        let is_closed = child.is_none() && self.had_empty_child;
        let is_blocked = is_closed || self.is_blocked.load(Ordering::Relaxed);
        let seeded = spawn(async move {
            if is_blocked {
                return Err(Error::Timeout("the child is not open"));
            }
            let Some((child, deps)) = child.filter(|(child, _)| child.is_empty()) else {
                return Ok(());
            };
            let (seeded, inherited_state) = seeding.stage(&child).await?.install(&child).await;
            let child =
                Replica::open_child(child.options().clone(), deps.clone(), inherited_state).await?;
            net.upgrade().inspect(|net| net.attach(&child));
            *slot.lock() = Some((child, deps));
            seeded
        });
        Box::pin(async { seeded.await.unwrap() })
    }
}
