//! Fetches a report from every node for the console: its status, hot keys and replica moves.
//!
//! Requests go to the client port of each node. If that fails, the status is fetched over the peer
//! port instead. This node's own report comes from its [`Gateway`], the request router. A
//! [`CallContext`] carries the caller's identity and deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_gateway::api::{CallContext, Gateway};
use holdfast_model::{ClusterId, ClusterMap, NodeDescriptor, NodeId};
use holdfast_runtime::net::{self, Net};
use holdfast_runtime::timeout;
use holdfast_wire::v1;
use holdfast_wire::v1::cluster_client::ClusterClient;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

/// Longest wait for the response of another node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest wait for a node that is already known to be unreachable, so that it delays no page.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_millis(250);
/// Size limit of a response. It allows for a node with thousands of ranges.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The token by which a node recognizes another one.
type Token = MetadataValue<Ascii>;

/// The report of one node about itself.
#[derive(Clone, Debug)]
pub(crate) struct NodeReport {
    /// Its status, or the reason why there is none.
    pub status: Result<v1::StatusResponse, String>,
    /// The reason why its status had to be fetched over the peer port, if it had.
    pub client_port_error: Option<String>,
    /// The request rates of its keys and ranges; `None` from a node of an earlier release.
    pub calls: Option<v1::HotKeysResponse>,
    /// The replica moves that it knows, if they were asked for.
    pub moves: Option<v1::MovesResponse>,
}

impl NodeReport {
    /// Returns the report for a node that cannot be reached.
    fn none(reason: String) -> Self {
        Self { status: Err(reason), client_port_error: None, calls: None, moves: None }
    }
}

/// The reports of all nodes.
pub(crate) type NodeReports = BTreeMap<NodeId, NodeReport>;

/// Connections to the client ports of the other nodes.
#[derive(Debug, Default)]
pub(crate) struct Nodes(BTreeMap<NodeId, (String, ClusterClient<Channel>)>);

impl Nodes {
    /// Queries all nodes of `map` concurrently: this one directly, and the others with `token`.
    /// `with_history` adds the request rates of the last hour.
    pub async fn fetch(
        &mut self,
        gateway: &Gateway,
        call: &CallContext,
        map: &ClusterMap,
        net: &Arc<dyn Net>,
        (with_history, token): (bool, Option<String>),
    ) -> NodeReports {
        let token = token.and_then(|token| token.parse::<Token>().ok());
        let own = own(gateway, call, with_history);
        let connected = own.status.iter().flat_map(|status| &status.connected_node_ids);
        let connected: BTreeSet<u64> = connected.copied().collect();
        let with_moves = own.moves.as_ref().is_some_and(|moves| !moves.moves.is_empty());
        self.0.retain(|id, (address, _)| {
            map.nodes.get(id).is_some_and(|node| node.client_address == *address)
        });
        let others = map.nodes.values().filter(|node| node.id != gateway.node());
        let requests = others.map(|node| {
            let id = node.id;
            let client = self.client(node, net);
            let limit =
                if connected.contains(&id.0) { RESPONSE_TIMEOUT } else { UNREACHABLE_TIMEOUT };
            let token = token.clone();
            async move {
                let report = match client {
                    Ok(client) => {
                        fetch(client, (map.cluster, id), (with_history, with_moves), token, limit)
                            .await
                    }
                    Err(reason) => NodeReport::none(reason),
                };
                (id, or_over_peer_port(gateway, call, id, report).await)
            }
        });
        let requests: Vec<_> = requests.collect();
        let mut reports: NodeReports = join_all(requests).await.into_iter().collect();
        reports.insert(gateway.node(), own);
        reports
    }

    /// Returns a client of `node`, which connects when it is first used.
    fn client(
        &mut self,
        node: &NodeDescriptor,
        net: &Arc<dyn Net>,
    ) -> Result<ClusterClient<Channel>, String> {
        if let Some((_, client)) = self.0.get(&node.id) {
            return Ok(client.clone());
        }
        let address = &node.client_address;
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|_| format!("{address:?} is not a valid address"))?;
        let channel = net::channel(net.clone(), &endpoint, RESPONSE_TIMEOUT);
        let client = ClusterClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        self.0.insert(node.id, (address.clone(), client.clone()));
        Ok(client)
    }
}

/// Returns the report of this node.
fn own(gateway: &Gateway, call: &CallContext, history: bool) -> NodeReport {
    NodeReport {
        status: gateway.status(call).map_err(|error| error.to_string()),
        client_port_error: None,
        calls: gateway.hot_keys(call, v1::HotKeysRequest { history }).ok(),
        moves: gateway.moves(call).ok(),
    }
}

/// Returns `report`, or what `node` reports over its peer port if its client port has failed.
async fn or_over_peer_port(
    gateway: &Gateway,
    call: &CallContext,
    node: NodeId,
    report: NodeReport,
) -> NodeReport {
    let Err(reason) = &report.status else { return report };
    match timeout(RESPONSE_TIMEOUT, gateway.status_of(call, node)).await {
        Ok(Ok(status)) => {
            NodeReport { client_port_error: Some(reason.clone()), status: Ok(status), ..report }
        }
        _ => report,
    }
}

/// Fetches the report of another node within `limit`.
async fn fetch(
    client: ClusterClient<Channel>,
    (cluster, id): (ClusterId, NodeId),
    (history, with_moves): (bool, bool),
    token: Option<Token>,
    limit: Duration,
) -> NodeReport {
    let mut first = client.clone();
    let mut second = client.clone();
    let mut third = client;
    let moves = async {
        if with_moves {
            third.moves(with_token(token.as_ref(), v1::MovesRequest {})).await.ok()
        } else {
            None
        }
    };
    let requests = async {
        tokio::join!(
            first.status(with_token(token.as_ref(), v1::StatusRequest::default())),
            second.hot_keys(with_token(token.as_ref(), v1::HotKeysRequest { history })),
            moves,
        )
    };
    let Ok((status, calls, moves)) = timeout(limit, requests).await else {
        return NodeReport::none(format!("no response within {} ms", limit.as_millis()));
    };
    let status = match status {
        Ok(status) => status.into_inner(),
        Err(status) => return NodeReport::none(cause(&status)),
    };
    if let Some(found) = ClusterId::from_bytes(&status.cluster_id).filter(|id| *id != cluster) {
        return NodeReport::none(holdfast_wire::cluster_id::mismatch(found, cluster));
    }
    if let Some(reason) = holdfast_health::impostor(id, &status) {
        return NodeReport::none(reason);
    }
    let calls = calls.ok().map(Response::into_inner);
    NodeReport {
        status: Ok(status),
        client_port_error: None,
        calls,
        moves: moves.map(Response::into_inner),
    }
}

/// Adds the token to a request, if there is one.
fn with_token<T>(token: Option<&Token>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", token.clone());
    }
    request
}

/// Returns the innermost cause of a failed request, which is the most helpful part of the error.
fn cause(status: &Status) -> String {
    let mut source = status.source();
    while let Some(inner) = source.and_then(|error| error.source()) {
        source = Some(inner);
    }
    source.map_or_else(|| status.message().to_owned(), |error| error.to_string())
}
