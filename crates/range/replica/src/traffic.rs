//! The size of the log that a replica has exchanged with the other members, for metrics.

use std::collections::BTreeMap;

use holdfast_env::lock::Mutex;
use holdfast_model::{NodeId, ReplicaId};
use holdfast_wire::peer::v1::AppendRequest;

use crate::replica::Replica;

/// Maximum number of current and previous members with counts. Beyond it, the oldest is forgotten.
const MEMBERS_MAX: usize = 32;

/// The log entries exchanged with one member since the replica was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogTraffic {
    /// Size of the entries sent to it.
    pub sent_bytes: u64,
    /// Size of the entries received from it.
    pub received_bytes: u64,
}

/// The traffic by member. Locked, because scrapes read it on another thread.
#[derive(Debug, Default)]
pub(crate) struct Traffic(Mutex<BTreeMap<ReplicaId, LogTraffic>>);

impl Traffic {
    pub(crate) fn count_sent(&self, to: ReplicaId, request: &AppendRequest) {
        self.count(to, request, |traffic| &mut traffic.sent_bytes);
    }

    pub(crate) fn count_received(&self, request: &AppendRequest) {
        if let Some(vote) = &request.vote {
            self.count(ReplicaId(vote.node), request, |traffic| &mut traffic.received_bytes);
        }
    }

    fn count(
        &self,
        member: ReplicaId,
        request: &AppendRequest,
        counter: impl FnOnce(&mut LogTraffic) -> &mut u64,
    ) {
        let bytes: u64 = request.entries.iter().map(|entry| entry.payload.len() as u64).sum();
        let mut members = self.0.lock();
        *counter(members.entry(member).or_default()) += bytes;
        if members.len() > MEMBERS_MAX {
            members.pop_first();
        }
    }
}

impl Replica {
    /// Returns the traffic with each other member, by its node.
    pub fn log_traffic(&self) -> BTreeMap<NodeId, LogTraffic> {
        let mut members = self.membership().members;
        members.remove(&self.inner.options.replica);
        let counts = self.inner.network.traffic.0.lock();
        let traffic = |id| counts.get(&id).copied().unwrap_or_default();
        members.into_iter().map(|(id, node)| (node, traffic(id))).collect()
    }
}
