//! The interface between transport and router, for operations on ranges that other nodes lead.
//!
//! The first node's router sends an operation; the other node's handler executes it and never
//! forwards it again.
//!
//! A *range* is a shard with its own Raft group. The *router* chooses the node for a client's
//! request, and the *transport* holds the connections between nodes.

use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use holdfast_model::{KeyspaceId, NodeId};
use holdfast_wire::peer::v1::{
    ForwardRequest, ForwardResponse, ForwardWatchRequest, ForwardWatchResponse, RateDemand,
};

/// Executes operations that other nodes forward; implemented by [`Gateway`](crate::api::Gateway).
pub trait ForwardHandler: Send + Sync + 'static {
    /// Executes one operation on a replica of this node; a refusal is returned in `error`.
    fn forward(&self, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse>;

    /// Serves one watch from a replica of this node. Dropping the stream ends the watch.
    fn watch(&self, request: ForwardWatchRequest) -> BoxStream<'static, ForwardWatchResponse>;

    /// Returns the whole status of this node. The requesting node filters it for its client.
    fn status(&self) -> holdfast_wire::v1::StatusResponse;

    /// Returns this node's demands on rate limits, ordered by keyspace.
    fn rate_demands(&self) -> Vec<RateDemand> {
        Vec::new()
    }
}

/// Sends operations to other nodes; implemented by the transport.
pub trait ForwardSender: Send + Sync + 'static {
    /// Sends `request` to `to` and waits for the response, for at most `timeout` and only until the
    /// node becomes unreachable.
    ///
    /// The transport fills in `cluster_id` and `from_node`.
    fn forward(
        &self,
        to: NodeId,
        request: ForwardRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<ForwardResponse, ForwardError>>;

    /// Opens a watch at `to`. The stream ends if the connection closes or the node becomes
    /// unreachable.
    fn watch(
        &self,
        to: NodeId,
        request: ForwardWatchRequest,
    ) -> BoxFuture<'static, Result<BoxStream<'static, ForwardWatchResponse>, ForwardError>>;

    /// Whether `to` is responding now.
    fn is_connected(&self, _to: NodeId) -> bool {
        true
    }

    /// Whether `to` is responding, or stopped only a moment ago.
    fn reaches(&self, _to: NodeId) -> bool {
        true
    }

    /// Returns the demands on the rate limits of `keyspace` that reachable nodes have reported.
    fn rate_demands(&self, _keyspace: KeyspaceId) -> Vec<RateDemand> {
        Vec::new()
    }
}

/// The reason why a forwarded operation got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// It never left this node: safe to send elsewhere.
    #[error("node {} is unreachable: {}", .0.0, .1)]
    NotSent(NodeId, String),
    /// It was sent; whether it was executed is unknown.
    #[error("node {} did not respond: {}", .0.0, .1)]
    Unknown(NodeId, String),
}
