//! Forwarding requests and watches of clients to the node that can serve them.
//!
//! Small writes (*commands*) share long-lived streams to each peer, which carry them in *frames* of
//! up to 640 commands or 1 MiB. The commands of a client's batch are passed to the streams for all
//! ranges (shards) at once, unless the batch returns previous values. A command above 256 KiB is
//! sent as a separate request. Reads are batched likewise, on streams of their own, so that their
//! responses delay neither commands nor Raft.
//!
//! [`ForwardError`] says whether a failed request was certainly not sent, or its outcome is
//! unknown.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use holdfast_cluster::versions::READ_STREAMS;
use holdfast_gateway::{ForwardError, ForwardSender};
use holdfast_model::{KeyspaceId, NodeId, RangeId};
use holdfast_replica::PeerError;
use holdfast_wire::peer::v1 as wire;
use holdfast_wire::peer::v1::forward_read::Query;
use holdfast_wire::peer::v1::forward_request::Work;
use holdfast_wire::peer::v1::hello::Class;
use holdfast_wire::peer::v1::message::Body;
use prost::Message as _;
use tokio::sync::watch;
use tonic::transport::Channel;

use super::{Transport, WINDOWS, long_request};
use crate::peers::conn::PeerStream;
use crate::peers::lanes;
use crate::peers::link::PeerNode;

/// Largest request that is sent on a shared stream. A larger one is a separate gRPC request, so
/// that nothing waits behind it.
const SHARED_STREAM_BYTES_MAX: usize = 256 * 1024;

impl ForwardSender for Transport {
    fn forward(
        &self,
        to: NodeId,
        mut request: wire::ForwardRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<wire::ForwardResponse, ForwardError>> {
        let (node, outages) = match self.reachable_peer(to) {
            Ok(present) => present,
            Err(error) => return Box::pin(async { Err(error) }),
        };
        // Tells this node's replica of the range, if it has one, to expect reads.
        if let Some(inbound) = self.inner.inbound.get() {
            inbound.on_forward(RangeId(request.range_id));
        }
        // If the peer stops responding, the request fails early: the range soon has another leader,
        // where the caller can repeat the operation.
        let unresponsive = move || Err(ForwardError::Unknown(to, "it stopped responding".into()));
        // Uses a shared stream if one suits the request, and otherwise a gRPC request of its own.
        if let Some(conn) = self.stream(&node, &request) {
            let pending = conn.forward(request, timeout);
            return Box::pin(async move {
                let pending = pending.map_err(|e| ForwardError::NotSent(to, e.to_string()))?;
                tokio::select! {
                    biased;
                    result = pending.wait(timeout) => forwarded(to, result),
                    () = until_unresponsive(outages) => unresponsive(),
                }
            });
        }
        let channel = self.forward_channel(&node, RangeId(request.range_id), WINDOWS);
        (request.cluster_id, request.from_node) = self.sender_ids();
        Box::pin(async move {
            let response = long_request::send(channel?, request);
            let result = tokio::select! {
                biased;
                result = holdfast_runtime::timeout(timeout, response) => result,
                () = until_unresponsive(outages) => return unresponsive(),
            };
            match result {
                Err(_) => Err(ForwardError::Unknown(to, "the request timed out".into())),
                Ok(Err(status)) => Err(forward_error(to, &status)),
                Ok(Ok(response)) => Ok(response),
            }
        })
    }

    fn watch(
        &self,
        to: NodeId,
        mut request: wire::ForwardWatchRequest,
    ) -> BoxFuture<'static, Result<BoxStream<'static, wire::ForwardWatchResponse>, ForwardError>>
    {
        let range = RangeId(request.range_id);
        let client = self.reachable_peer(to).and_then(|(node, outages)| {
            let connection = self.inner.watch_connection(&node, range);
            Ok((connection.map_err(|error| ForwardError::NotSent(to, error))?, outages))
        });
        (request.cluster_id, request.from_node) = self.sender_ids();
        let limit = self.inner.options.connect_timeout;
        Box::pin(async move {
            let (connection, outages) = client?;
            let mut client = connection.client.clone();
            let opened = holdfast_runtime::timeout(limit, client.forward_watch(request)).await;
            match opened {
                Err(_) => Err(ForwardError::Unknown(to, "the request timed out".into())),
                Ok(Err(status)) => Err(forward_error(to, &status)),
                Ok(Ok(response)) => {
                    // The watch can continue elsewhere long before this connection times out.
                    let items = response.into_inner().take_until(until_unresponsive(outages));
                    // An error ends the stream, as the contract of `watch` requires.
                    let items = tokio_stream::StreamExt::map_while(items, move |item| {
                        let _held_while_open = &connection;
                        item.ok()
                    });
                    Ok(items.boxed())
                }
            }
        })
    }

    // Whether `to` is responding now.
    fn is_connected(&self, to: NodeId) -> bool {
        Self::is_connected(self, to)
    }

    // Whether `to` is responding, or stopped only a moment ago.
    fn reaches(&self, to: NodeId) -> bool {
        !self.is_away(to)
    }

    fn rate_demands(&self, keyspace: KeyspaceId) -> Vec<wire::RateDemand> {
        let nodes = self.inner.nodes.load();
        let reachable = nodes.values().filter(|node| node.is_reachable.load(Ordering::Acquire));
        let demands = reachable.filter_map(|node| {
            let demands = node.rate_demands.lock();
            let index = demands.binary_search_by_key(&keyspace.0, |it| it.keyspace_id).ok()?;
            demands.get(index).copied()
        });
        demands.collect()
    }
}

impl Transport {
    /// Returns a reachable peer, and a receiver that changes when the peer stops responding.
    fn reachable_peer(
        &self,
        to: NodeId,
    ) -> Result<(Arc<PeerNode>, watch::Receiver<u64>), ForwardError> {
        let not_sent = |e: String| ForwardError::NotSent(to, e);
        let node = self.inner.node(to).map_err(|e| not_sent(e.to_string()))?;
        // Subscribed before the check, so that an outage that begins after the check is counted.
        let outages = node.outages.subscribe();
        if !node.is_reachable.load(Ordering::Acquire) {
            return Err(not_sent("it is not connected".into()));
        }
        Ok((node, outages))
    }

    /// Returns a channel for requests outside the streams. Each value of `windows` has its own
    /// connection.
    /// `windows` has the HTTP/2 flow-control windows of a stream and of the connection.
    pub(super) fn forward_channel(
        &self,
        node: &PeerNode,
        range: RangeId,
        windows: [u32; 2],
    ) -> Result<Channel, ForwardError> {
        let (to, not_sent) = (node.id, |e: String| ForwardError::NotSent(node.id, e));
        let reactor = self.inner.reactor_of(range);
        let mut channels = self.inner.forward_channels.lock();
        let address = node.address();
        let known = channels.get(&(to, reactor, windows)).filter(|(known, _)| *known == address);
        if let Some((_, channel)) = known {
            return Ok(channel.clone());
        }
        // The channel is driven by the reactor on which it is made.
        let _entered = self.inner.reactors.handle(reactor).enter();
        let channel = self.inner.dial_with(&address, windows).map_err(not_sent)?;
        channels.insert((to, reactor, windows), (address, channel.clone()));
        Ok(channel)
    }

    /// Returns the stream that `request` can share with others, if there is one.
    fn stream(
        &self,
        node: &Arc<PeerNode>,
        request: &wire::ForwardRequest,
    ) -> Option<Arc<PeerStream>> {
        let class = match request.work.as_ref()? {
            Work::Command(command) if command.len() <= SHARED_STREAM_BYTES_MAX => Class::Forward,
            Work::Read(read)
                if fits_shared_stream(read) && self.versions().current() >= READ_STREAMS =>
            {
                Class::Read
            }
            Work::Scans(scans) if scans.encoded_len() <= SHARED_STREAM_BYTES_MAX => Class::Read,
            _ => return None,
        };
        lanes::conn(&self.inner, node, RangeId(request.range_id), class).ok()
    }
}

/// Returns when the peer stops responding.
async fn until_unresponsive(mut count: watch::Receiver<u64>) {
    if count.changed().await.is_err() {
        // The node is no longer part of the cluster, but its last responses may still arrive.
        std::future::pending().await
    }
}

/// Classifies the error of a request by whether the request can have left this node.
fn forward_error(to: NodeId, status: &tonic::Status) -> ForwardError {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return ForwardError::NotSent(to, status.message().to_owned());
        }
        cause = error.source();
    }
    ForwardError::Unknown(to, status.message().to_owned())
}

/// Whether a read may share a stream. Those that hold scarce resources must not pause with it.
fn fits_shared_stream(read: &wire::ForwardRead) -> bool {
    !matches!(read.query, Some(Query::Backup(_) | Query::SizeFrom(_) | Query::Authenticate(_)))
        && read.encoded_len() <= SHARED_STREAM_BYTES_MAX
}

/// Converts the result of a request on a shared stream.
fn forwarded(
    to: NodeId,
    result: Result<Body, PeerError>,
) -> Result<wire::ForwardResponse, ForwardError> {
    match result {
        Ok(Body::ForwardResponse(response)) => Ok(*response),
        Ok(_) => Err(ForwardError::Unknown(to, "the response has an unexpected type".into())),
        // The operation was not begun.
        Err(PeerError::Refused(reason)) => Err(ForwardError::NotSent(to, reason)),
        Err(PeerError::Timeout) => Err(ForwardError::Unknown(to, "the request timed out".into())),
        Err(error) => Err(ForwardError::Unknown(to, error.to_string())),
    }
}
