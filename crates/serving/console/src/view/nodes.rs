//! The answers of all nodes about themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_gateway::api::{Call, Gateway};
use holdfast_model::{ClusterId, ClusterMap, NodeDescriptor, NodeId};
use holdfast_runtime::net::{self, Net};
use holdfast_runtime::timeout;
use holdfast_wire::v1;
use holdfast_wire::v1::cluster_client::ClusterClient;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

/// Longest wait for the answer of another node.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Longest wait for a node that this one has lost already, so that it holds up no page.
const LOST_ANSWER_MAX: Duration = Duration::from_millis(250);
/// Largest answer, bytes: that of a node with thousands of ranges.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// The token by which a node recognizes another one.
type Token = MetadataValue<Ascii>;

/// The answers of one node.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    /// Its status, or the reason why there is none.
    pub status: Result<v1::StatusResponse, String>,
    /// The reason why its status had to be fetched over the peer port, if it had.
    pub detour: Option<String>,
    /// The calls on its keys and ranges; `None` from a node of an earlier release.
    pub calls: Option<v1::HotKeysResponse>,
    /// The moves that it knows, if they were asked for.
    pub moves: Option<v1::MovesResponse>,
}

impl Answer {
    /// The result of asking a node that cannot be reached.
    fn none(reason: String) -> Self {
        Self { status: Err(reason), detour: None, calls: None, moves: None }
    }
}

/// The answers of all nodes, by node.
pub(crate) type Answers = BTreeMap<NodeId, Answer>;

/// Connections to the client ports of the other nodes.
#[derive(Debug, Default)]
pub(crate) struct Nodes(BTreeMap<NodeId, (String, ClusterClient<Channel>)>);

impl Nodes {
    /// Asks all nodes of `map` at once, this one without a connection, the others with `token`.
    /// With `with_history` they add the calls of the last hour.
    pub async fn ask(
        &mut self,
        gateway: &Gateway,
        call: &Call,
        map: &ClusterMap,
        net: &Arc<dyn Net>,
        (with_history, token): (bool, Option<String>),
    ) -> Answers {
        let token = token.and_then(|token| token.parse::<Token>().ok());
        let own = own(gateway, call, with_history);
        let heard = own.status.iter().flat_map(|status| &status.connected_node_ids);
        let heard: BTreeSet<u64> = heard.copied().collect();
        let with_moves = own.moves.as_ref().is_some_and(|moves| !moves.moves.is_empty());
        self.0.retain(|id, (address, _)| {
            map.nodes.get(id).is_some_and(|node| node.client_address == *address)
        });
        let others = map.nodes.values().filter(|node| node.id != gateway.node());
        let asked = others.map(|node| {
            let id = node.id;
            let client = self.client(node, net);
            let limit = if heard.contains(&id.0) { ANSWER_MAX } else { LOST_ANSWER_MAX };
            let token = token.clone();
            async move {
                let answer = match client {
                    Ok(client) => {
                        ask(client, (map.cluster, id), (with_history, with_moves), token, limit)
                            .await
                    }
                    Err(reason) => Answer::none(reason),
                };
                (id, or_over_peer_port(gateway, call, id, answer).await)
            }
        });
        let asked: Vec<_> = asked.collect();
        let mut answers: Answers = join_all(asked).await.into_iter().collect();
        answers.insert(gateway.node(), own);
        answers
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
        let channel = net::channel(net.clone(), &endpoint, ANSWER_MAX);
        let client = ClusterClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
        self.0.insert(node.id, (address.clone(), client.clone()));
        Ok(client)
    }
}

/// Returns the answers of this node.
fn own(gateway: &Gateway, call: &Call, history: bool) -> Answer {
    Answer {
        status: gateway.status(call).map_err(|error| error.to_string()),
        detour: None,
        calls: gateway.hot_keys(call, v1::HotKeysRequest { history }).ok(),
        moves: gateway.moves(call).ok(),
    }
}

/// Returns `answer`, or what `node` reports over its peer port if its client port has failed.
async fn or_over_peer_port(gateway: &Gateway, call: &Call, node: NodeId, answer: Answer) -> Answer {
    let Err(reason) = &answer.status else { return answer };
    match timeout(ANSWER_MAX, gateway.status_of(call, node)).await {
        Ok(Ok(status)) => Answer { detour: Some(reason.clone()), status: Ok(status), ..answer },
        _ => answer,
    }
}

/// Asks another node within `limit`.
async fn ask(
    client: ClusterClient<Channel>,
    (cluster, id): (ClusterId, NodeId),
    (history, with_moves): (bool, bool),
    token: Option<Token>,
    limit: Duration,
) -> Answer {
    let mut first = client.clone();
    let mut second = client.clone();
    let mut third = client;
    let moves = async {
        if with_moves {
            third.moves(showing(token.as_ref(), v1::MovesRequest {})).await.ok()
        } else {
            None
        }
    };
    let asked = async {
        tokio::join!(
            first.status(showing(token.as_ref(), v1::StatusRequest::default())),
            second.hot_keys(showing(token.as_ref(), v1::HotKeysRequest { history })),
            moves,
        )
    };
    let Ok((status, calls, moves)) = timeout(limit, asked).await else {
        return Answer::none(format!("no response within {} ms", limit.as_millis()));
    };
    let status = match status {
        Ok(status) => status.into_inner(),
        Err(status) => return Answer::none(cause(&status)),
    };
    if let Some(found) = ClusterId::from_bytes(&status.cluster_id).filter(|id| *id != cluster) {
        return Answer::none(holdfast_wire::cluster_id::mismatch(found, cluster));
    }
    if let Some(reason) = holdfast_health::impostor(id, &status) {
        return Answer::none(reason);
    }
    let calls = calls.ok().map(Response::into_inner);
    Answer { status: Ok(status), detour: None, calls, moves: moves.map(Response::into_inner) }
}

/// Adds the token to a request, if there is one.
fn showing<T>(token: Option<&Token>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", token.clone());
    }
    request
}

/// Returns the innermost cause of a failed call, which is the part that helps people.
fn cause(status: &Status) -> String {
    let mut source = status.source();
    while let Some(inner) = source.and_then(|error| error.source()) {
        source = Some(inner);
    }
    source.map_or_else(|| status.message().to_owned(), |error| error.to_string())
}
