//! The identity of this node (its cluster and its id), and the phase of its life cycle.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use holdfast_env::lock::Mutex;
use holdfast_model::{ClusterId, NodeId};

use crate::deps::{NodeFiles, SystemDeps};

/// The phases of a node's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum NodePhase {
    /// Opening its data.
    Starting = 0,
    /// Belongs to no cluster.
    Empty = 1,
    /// Serves requests.
    Serving = 2,
    /// Transfers its leaderships, and exits.
    Stopping = 3,
}

impl NodePhase {
    /// Returns the name in status responses, where the last phase is called draining.
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Empty => "empty",
            Self::Serving => "serving",
            Self::Stopping => "draining",
        }
    }
}

/// The identity and the phase of this node.
pub struct OwnNode {
    files: Arc<dyn NodeFiles>,
    phase: AtomicU8,
    wait_reason: Mutex<Option<WaitReason>>,
}

/// The reason why a node has not yet read range 0, which stores the cluster's metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WaitReason {
    pub(crate) reason: String,
    /// Whether the bootstrap cannot finish, so that the operator has to start over.
    pub(crate) is_stuck: bool,
}

impl From<String> for WaitReason {
    fn from(reason: String) -> Self {
        Self { reason, is_stuck: false }
    }
}

impl From<&str> for WaitReason {
    fn from(reason: &str) -> Self {
        reason.to_owned().into()
    }
}

impl OwnNode {
    pub(crate) fn new(deps: &SystemDeps) -> Self {
        let phase = AtomicU8::new(NodePhase::Starting as u8);
        Self { files: deps.files.clone(), phase, wait_reason: Mutex::new(None) }
    }

    /// Records what this node waits for; returns whether that has changed.
    pub(crate) fn set_wait_reason(&self, wait_reason: impl Into<WaitReason>) -> bool {
        let wait_reason = wait_reason.into();
        self.wait_reason.lock().replace(wait_reason.clone()) != Some(wait_reason)
    }

    /// Returns what this node last waited for. That is outdated once it has read range 0.
    pub fn wait_reason(&self) -> Option<String> {
        self.last_wait_reason().map(|wait_reason| wait_reason.reason)
    }

    /// Whether this node last waited for a bootstrap that cannot finish.
    pub(crate) fn is_bootstrap_stuck(&self) -> bool {
        self.last_wait_reason().is_some_and(|wait_reason| wait_reason.is_stuck)
    }

    fn last_wait_reason(&self) -> Option<WaitReason> {
        let wait_reason = self.wait_reason.lock().clone();
        wait_reason.filter(|_| matches!(self.phase(), NodePhase::Empty | NodePhase::Serving))
    }

    /// Returns the phase the node is in.
    pub fn phase(&self) -> NodePhase {
        match self.phase.load(Ordering::Acquire) {
            0 => NodePhase::Starting,
            3 => NodePhase::Stopping,
            _ if self.files.membership().is_none() => NodePhase::Empty,
            _ => NodePhase::Serving,
        }
    }

    /// Sets the phase. [`NodePhase::Empty`] need not be set: it follows from the missing
    /// membership.
    pub fn set_phase(&self, phase: NodePhase) {
        self.phase.store(phase as u8, Ordering::Release);
    }

    /// Returns why the cluster cannot be changed, while this node takes part in a recovery from a
    /// lost majority. For that time it stores a *fence*, a record that lists the lost nodes.
    pub(crate) fn unfinished_recovery(&self) -> Option<String> {
        let record = self.files.recovery();
        let lost = record.fence.as_ref()?.lost_node_ids.iter().map(u64::to_string);
        let lost = lost.collect::<Vec<_>>().join(",");
        Some(format!(
            "a recovery is in progress; if it was interrupted, continue it with `holdfast cluster \
             recover --lost {lost}` and its other options"
        ))
    }

    /// Returns a number that changes with every recovery; `None` during one. A decision about
    /// replicas is valid only while this stays the same.
    pub(crate) fn recoveries(&self) -> Option<u64> {
        let record = self.files.recovery();
        record.fence.is_none().then_some(record.attempt)
    }

    /// This node's cluster; 0 before it belongs to one.
    pub(crate) fn cluster(&self) -> ClusterId {
        self.files.membership().map(|(cluster, _)| cluster).unwrap_or_default()
    }

    /// This node's id; 0 before it belongs to a cluster.
    pub fn id(&self) -> NodeId {
        self.files.membership().map(|(_, node)| node).unwrap_or_default()
    }

    /// Returns the cluster and the id of this node; `None` before it belongs to a cluster.
    pub(crate) fn membership(&self) -> Option<(ClusterId, NodeId)> {
        self.files.membership()
    }
}
