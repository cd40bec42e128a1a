//! Tracks the replicas whose files have an unreadable disk sector, so that the cluster replaces
//! them. A leader that needs such a sector transfers its leadership.
//!
//! A *range* is a shard with its own Raft group. The `Registry` holds this node's replicas, a
//! `HostedReplica` is one that is running, and a `GroupId` is a range ID with a replica ID. In a
//! split, the *parent* is the replica that passes half of its data to a new one.
//!
//! Invariant: a bad sector never stops a replica. A node cannot know whether the other voters are
//! able to continue without it, so the replica votes until a membership change removes it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_journal::GroupId;
use holdfast_model::NodeId;
use holdfast_replica::HostedReplica;

use super::Registry;

/// Minimum time between two transfers of a replica's leadership: the balancer may move it back.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(30);

/// The work that has met a bad sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// The background check for corruption, a flush or a compaction.
    Background,
    /// A read, the applying of entries, or the sending of a snapshot: work that another leader
    /// could do.
    Foreground,
}

#[derive(Default)]
struct AffectedReplicas {
    /// The replicas with a bad sector, each with its first error.
    unreadable: BTreeMap<GroupId, String>,
    /// Those whose foreground work has needed the sector since the last check.
    blocked: BTreeSet<GroupId>,
    /// Those that have recently transferred their leadership, each with that time.
    transfers: BTreeMap<GroupId, Duration>,
}

/// The bad sectors that this process has met. After a restart they are found again.
#[derive(Default)]
pub(super) struct BadSectors(Mutex<AffectedReplicas>);

impl BadSectors {
    /// Reports a bad sector in the files of the replica `group`.
    pub(super) fn report(&self, group: GroupId, reason: &str, access: Access) {
        let mut state = self.0.lock();
        if access == Access::Foreground {
            state.blocked.insert(group);
        }
        state.unreadable.entry(group).or_insert_with(|| {
            tracing::error!(
                range = %group.range,
                replica = %group.replica,
                reason,
                "the replica has a bad sector and will be replaced as soon as its range can spare \
                 it; if this recurs, drain the node and replace its disk"
            );
            reason.to_owned()
        });
    }
}

impl Registry {
    /// Returns the replicas with a bad sector, each with its first error.
    pub fn unreadable(&self) -> BTreeMap<GroupId, String> {
        let hosted = self.hosted();
        let mut state = self.inner.store.bad_sectors.0.lock();
        let is_hosted =
            |group: &GroupId| hosted.get(&group.range).is_some_and(|h| h.group == *group);
        state.unreadable.retain(|group, _| is_hosted(group));
        state.unreadable.clone()
    }

    /// Transfers the leadership of the replicas that have needed a bad sector, or that are stuck in
    /// a split because they cannot pass their data to the new replica.
    pub(super) fn transfer_blocked_leaderships(&self) {
        let mut blocked = std::mem::take(&mut self.inner.store.bad_sectors.0.lock().blocked);
        blocked.extend(self.stuck_parents());
        let all = self.hosted();
        for hosted in blocked.iter().filter_map(|group| all.get(&group.range)) {
            let Some(to) = self.next_voter(hosted) else { continue };
            if !hosted.leads() {
                continue;
            }
            let now = self.inner.store.environment.clock.monotonic();
            let transfers = &mut self.inner.store.bad_sectors.0.lock().transfers;
            transfers.retain(|_, at| now.saturating_sub(*at) < TRANSFER_INTERVAL);
            if transfers.contains_key(&hosted.group) {
                continue;
            }
            transfers.insert(hosted.group, now);
            let replica = hosted.replica.clone();
            holdfast_runtime::spawn(async move {
                if let Err(error) = replica.transfer_leader(Some(to)).await {
                    tracing::debug!(%error, "a hindered leader has found no successor");
                }
            });
        }
    }

    /// Returns the node of the connected voter that follows `hosted` in a cycle. If several voters
    /// have bad sectors, the leadership thus reaches one that has none.
    fn next_voter(&self, hosted: &HostedReplica) -> Option<NodeId> {
        let (membership, own) = (hosted.replica.membership(), hosted.group.replica);
        let voters = membership.voters.last()?;
        let cycle = voters.range(own..).chain(voters.range(..own)).filter(|id| **id != own);
        let mut nodes = cycle.filter_map(|id| membership.members.get(id).copied());
        nodes.find(|node| self.inner.deps.peers.is_connected(*node))
    }
}
