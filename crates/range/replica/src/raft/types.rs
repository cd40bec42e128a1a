//! openraft's type parameters for the Raft group of a range (one shard).

use std::fmt;

use bytes::Bytes;
use holdfast_kv::{Outcome, PerCommand};
use holdfast_lsm::ReadPoint;
use holdfast_model::{NodeId, ReplicaId, Revision};
use openraft::raft::responder::Responder;

use crate::raft::runtime::Runtime;
use crate::raft::snapshot::SnapshotPayload;

/// One range's Raft group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

impl openraft::RaftTypeConfig for TypeConfig {
    type D = EncodedCommands;
    type R = Applied;
    type NodeId = ReplicaId;
    type Node = RaftNode;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<ReplicaId, RaftNode>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = Callback<T>
    where
        T: Send + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(crate) type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, ReplicaId>;
pub(crate) type LogId = openraft::LogId<LeaderId>;
pub(crate) type Vote = openraft::Vote<LeaderId>;
pub(crate) type Payload = openraft::EntryPayload<EncodedCommands, Membership>;
pub(crate) type Entry = openraft::Entry<LeaderId, Payload>;
pub(crate) type Membership = openraft::Membership<ReplicaId, RaftNode>;
pub(crate) type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;
pub(crate) type Snapshot = openraft::Snapshot<LeaderId, Membership, SnapshotPayload>;
pub(crate) type AppendEntries = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub(crate) type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
pub(crate) type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;
pub(crate) type TransferLeaderRequest = openraft::raft::TransferLeaderRequest<TypeConfig>;
pub(crate) type AppendResult = openraft::raft::AppendResult<TypeConfig>;
pub(crate) type AppendError = openraft::raft::AppendError<TypeConfig>;
pub(crate) type RpcError = openraft::errors::RPCError<TypeConfig>;
pub(crate) type Fatal = openraft::errors::Fatal<TypeConfig>;
pub(crate) type WriteResult = openraft::raft::ClientWriteResult<TypeConfig>;

/// A normal entry's payload: the encoded `kv::Envelope`, a batch of commands (write requests).
///
/// Encoded once at the leader; the write-ahead log, the network and the state machine share these
/// bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct EncodedCommands(pub(crate) Bytes);

impl fmt::Debug for EncodedCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Display for EncodedCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The node that hosts a replica. Addresses are not part of a membership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftNode(pub(crate) NodeId);

/// The result of applying one entry.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    /// One outcome per operation of each command; empty for blanks and memberships.
    pub(crate) outcomes: PerCommand<Vec<Outcome>>,
    /// The newest revision after each command.
    pub(crate) revisions: PerCommand<Revision>,
    /// The revision, log index and replicated clock after the batch the entry was applied in.
    pub(crate) point: ReadPoint,
    /// The range's epoch after it, which increases with each split.
    pub(crate) epoch: u64,
}

/// Calls back with the result of a write, on the task that applied it, so that no other task has to
/// wake up in between. Dropped without a call if openraft stops.
pub struct Callback<T>(Box<dyn FnOnce(T) + Send>);

impl<T> Callback<T> {
    pub(crate) fn new(call: impl FnOnce(T) + Send + 'static) -> Self {
        Self(Box::new(call))
    }
}

impl<T: Send + 'static> Responder<TypeConfig, T> for Callback<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}
