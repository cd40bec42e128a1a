//! Administrative requests to one specific node, without the routing of the SDK: its status, its
//! replica moves, its hot keys and its cluster map (the list of nodes, keyspaces and ranges).
//!
//! This module also holds the authentication token that these requests send.
//!
//! `within` gives a request its time limit and that token. *Hot keys* are those with the most
//! requests.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_model::{ClusterId, ClusterMap, NodeDescriptor, NodeId};
use holdfast_terminal::exit::{Exit, code_name, failure, refused, unavailable};
use holdfast_wire::v1::cluster_client::ClusterClient;
use holdfast_wire::{cluster_id, v1};
use hyper_util::rt::TokioIo;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Status};

use crate::network;
use crate::search::{self, Reached};

/// Time limit of connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after which the next address is tried in parallel.
pub(crate) const START: Duration = Duration::from_millis(100);
/// Attempts to reach one node through a load balancer: per node of the cluster, and in total.
const TRIES_PER_NODE: usize = 16;
const TRIES_MAX: usize = 256;
/// Longest time that a node waits for a quorum to confirm that its map is current.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest wait for a better map once the first unconfirmed one has arrived.
const BETTER_MAP_TIMEOUT: Duration = Duration::from_millis(500);

/// A node of a cluster. Its advertised address may be unreachable or lead to another node, so it is
/// also looked for behind the endpoints (the addresses on the command line); see
/// [`crate::use_endpoints`].
#[derive(Clone, Copy, Debug)]
pub struct Member<'a> {
    map: &'a ClusterMap,
    pub id: NodeId,
    /// The advertised address of its client port.
    pub address: &'a str,
}

impl<'a> Member<'a> {
    /// Returns `node` of the cluster that `map` describes.
    pub fn of(map: &'a ClusterMap, node: &'a NodeDescriptor) -> Self {
        Self { map, id: node.id, address: &node.client_address }
    }

    /// Connects to it. A load balancer may still send each request of the connection to another
    /// node; see [`Member::tries`].
    pub async fn connect(self, timeout: Duration) -> Result<ClusterClient<Channel>> {
        let why = match search::find(self, timeout).await {
            Ok(Reached { client, status }) if status.node_id == self.id.0 => return Ok(client),
            Ok(Reached { status, .. }) if status.node_id == 0 => {
                format!("{}: the node there does not belong to a cluster", self.address)
            }
            Ok(Reached { status, .. }) => {
                format!("{} leads to node {}", self.address, status.node_id)
            }
            // The request was rejected, so the node must not be reported as unreachable.
            Err(denial) if Exit::from(&denial) == Exit::Usage => return Err(denial),
            Err(error) => format!("{error:#}"),
        };
        Err(search::unreachable(self.id, &why))
    }

    /// Returns the maximum number of attempts at a request while other nodes respond to it.
    pub fn tries(self) -> usize {
        (TRIES_PER_NODE * self.map.nodes.len()).clamp(1, TRIES_MAX)
    }

    /// Adds the cluster id to `request`, so that nodes of other clusters reject it.
    pub fn to<T>(self, mut request: tonic::Request<T>) -> tonic::Request<T> {
        request.metadata_mut().insert(cluster_id::KEY, cluster_id::value(self.map.cluster));
        request
    }

    /// Returns its status. If it is unreachable, this may be the status of another node that now
    /// has its address.
    pub async fn status(self, timeout: Duration) -> Result<v1::StatusResponse> {
        Ok(search::find(self, timeout).await?.status)
    }

    /// Returns the replica moves and the states of all nodes, as this node knows them.
    pub async fn moves(self, timeout: Duration) -> Result<v1::MovesResponse> {
        let mut client = self.connect(timeout).await?;
        let response = client.moves(self.to(within(timeout, v1::MovesRequest {}))).await;
        Ok(response.map_err(|status| status_error(self.address, &status))?.into_inner())
    }

    /// Returns its hot keys.
    pub async fn hot_keys(self, timeout: Duration) -> Result<v1::HotKeysResponse> {
        let address = self.address;
        let mut client = self.connect(timeout).await?;
        let entropy = network::environment().entropy;
        for _ in 0..self.tries() {
            let request = self.to(within(timeout, v1::HotKeysRequest::default()));
            let response = client.hot_keys(request).await.map_err(|status| match status.code() {
                Code::Unimplemented => {
                    let text =
                        format!("{address} runs an older version, which does not track hot keys");
                    failure("Unimplemented", Exit::Failed, text)
                }
                _ => status_error(address, &status),
            });
            let response = response?.into_inner();
            if response.node_id == self.id.0 {
                return Ok(response);
            }
            tokio::time::sleep(search::jitter(entropy.u64())).await;
        }
        Err(search::unreachable(self.id, "other nodes respond in its place"))
    }

    /// Connects to `address` and asks the node there for its status, unless it belongs to another
    /// cluster.
    pub(crate) async fn reach(self, address: &str, timeout: Duration) -> Result<Reached> {
        let mut client = connect(address, timeout).await?;
        let response = client.status(self.to(within(timeout, v1::StatusRequest::default()))).await;
        let status = response.map_err(|status| status_error(address, &status))?.into_inner();
        // Nodes of version 0.1.0 ignore the cluster id in a request.
        match ClusterId::from_bytes(&status.cluster_id) {
            Some(found) if found != self.map.cluster => {
                let text = cluster_id::mismatch(found, self.map.cluster);
                Err(unavailable(format!("{address}: {text}")))
            }
            _ => Ok(Reached { client, status }),
        }
    }

    /// Whether `node`, and no other node of its cluster, advertises `address`.
    pub(crate) fn is_own_address(self, node: NodeId, address: &str) -> bool {
        let there = self.map.nodes.values().filter(|other| other.client_address == address);
        there.map(|other| other.id).eq([node])
    }
}

/// Connects to the node at `address` (`host:port`).
pub async fn connect(address: &str, timeout: Duration) -> Result<ClusterClient<Channel>> {
    let channel = channel(address, timeout).await?;
    Ok(ClusterClient::new(channel).max_decoding_message_size(64 << 20))
}

/// Returns a connection to the node at `address`, for any service.
pub async fn channel(address: &str, timeout: Duration) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .with_context(|| format!("{address:?} is not in the form host:port"))?
        .connect_timeout(CONNECT_TIMEOUT.min(timeout))
        .timeout(timeout);
    let dialled: Arc<str> = address.into();
    let connector = tower::service_fn(move |_: Uri| {
        let dialled = dialled.clone();
        async move { network::net().connect(&dialled).await.map(TokioIo::new) }
    });
    let connected = endpoint.connect_with_connector(connector).await;
    connected.map_err(|e| unavailable(format!("{address}: {}", root_cause(&e))))
}

/// The token that every request of this process sends; a command line has only one.
static TOKEN: OnceLock<AsciiMetadataValue> = OnceLock::new();

/// Makes all requests send `token`. An empty token has no effect, and neither has a second one.
///
/// # Errors
/// It contains characters that no token has.
pub fn show(token: &str) -> Result<()> {
    if !token.is_empty() {
        let value = AsciiMetadataValue::try_from(token);
        let mut value = value.map_err(|_| refused("--token contains invalid characters"))?;
        value.set_sensitive(true);
        TOKEN.get_or_init(|| value);
    }
    Ok(())
}

/// Returns a request with its time limit and the token.
pub fn within<T>(limit: Duration, message: T) -> tonic::Request<T> {
    let mut request = with_token(message);
    request.set_timeout(limit);
    request
}

/// Returns a request with the token and without a time limit.
pub fn with_token<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if let Some(token) = TOKEN.get() {
        request.metadata_mut().insert("authorization", token.clone());
    }
    request
}

/// Returns the innermost cause of an error, which is the part that helps the user.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Converts an error status from the node at `address` to an error of the command.
fn status_error(address: &str, status: &Status) -> anyhow::Error {
    let text = format!("{address}: {}", status.message());
    failure(code_name(status.code()), status.into(), text)
}

/// Returns the status of the node at `address`.
pub async fn status(address: &str, timeout: Duration) -> Result<v1::StatusResponse> {
    let mut client = connect(address, timeout).await?;
    let response = client.status(within(timeout, v1::StatusRequest::default())).await;
    Ok(response.map_err(|status| status_error(address, &status))?.into_inner())
}

/// Returns the cluster of the node at `address`; `None` if it is unreachable or reports none. Needs
/// no permission, and does not send the token.
pub async fn cluster_at(address: &str, timeout: Duration) -> Option<ClusterId> {
    let mut request = tonic::Request::new(v1::MapRequest::default());
    request.metadata_mut().insert(cluster_id::KEY, cluster_id::value(cluster_id::NO_CLUSTER));
    match connect(address, timeout).await.ok()?.map(request).await {
        Ok(map) => ClusterId::from_bytes(&map.get_ref().cluster_id),
        Err(status) => cluster_id::of_refusal(&status),
    }
}

/// Returns the replica moves and the states of all nodes, as the node at `address` knows them.
pub async fn moves(address: &str, timeout: Duration) -> Result<v1::MovesResponse> {
    let mut client = connect(address, timeout).await?;
    let response = client.moves(within(timeout, v1::MovesRequest {})).await;
    Ok(response.map_err(|status| status_error(address, &status))?.into_inner())
}

/// Returns the cluster map of the node at `address`.
pub async fn map_of(address: &str, timeout: Duration) -> Result<ClusterMap> {
    let mut client = connect(address, timeout).await?;
    map_in(address, client.map(within(timeout, v1::MapRequest::default())).await)
}

fn map_in(
    address: &str,
    response: Result<tonic::Response<v1::MapResponse>, Status>,
) -> Result<ClusterMap> {
    let response = response.map_err(|status| {
        let text = format!("{address}: {}", status.message());
        anyhow::Error::new(status).context(text)
    })?;
    Ok(ClusterMap::try_from(response.into_inner())?)
}

/// A cluster map that was fetched from an endpoint.
#[derive(Debug)]
pub struct FetchedMap {
    pub map: ClusterMap,
    /// The endpoint, if its node could not confirm that the map is current. Maps from nodes of
    /// version 0.1.0 count as confirmed.
    pub unconfirmed_by: Option<String>,
}

/// Returns the map of [`fetch_map`], whether or not it is confirmed.
pub async fn map(endpoints: &[String], timeout: Duration) -> Result<ClusterMap> {
    Ok(fetch_map(endpoints, timeout).await?.map)
}

/// Returns the first current map that an endpoint sends, or else the newest of their maps.
pub async fn fetch_map(endpoints: &[String], timeout: Duration) -> Result<FetchedMap> {
    let mut in_flight = staggered(endpoints.iter().map(|address| fetch_from(address, timeout)));
    let mut newest = next_success(&mut in_flight).await?;
    let end = tokio::time::Instant::now() + BETTER_MAP_TIMEOUT;
    while newest.unconfirmed_by.is_some()
        && let Ok(Ok(next)) = tokio::time::timeout_at(end, next_success(&mut in_flight)).await
    {
        let is_better = next.unconfirmed_by.is_none() || next.map.revision > newest.map.revision;
        if is_better && next.map.cluster == newest.map.cluster {
            newest = next;
        }
    }
    Ok(newest)
}

async fn fetch_from(address: &str, timeout: Duration) -> Result<FetchedMap> {
    let mut client = connect(address, timeout).await?;
    let end = tokio::time::Instant::now() + timeout;
    let request = within(CONFIRM_TIMEOUT.min(timeout / 2), v1::MapRequest::default());
    let is_old = match client.current_map(request).await {
        Err(status) if status.code() != Code::Unauthenticated => {
            matches!(status.code(), Code::Unimplemented | Code::PermissionDenied)
        }
        response => {
            return Ok(FetchedMap { map: map_in(address, response)?, unconfirmed_by: None });
        }
    };
    let left = end.saturating_duration_since(tokio::time::Instant::now());
    let map = map_in(address, client.map(within(left, v1::MapRequest::default())).await)?;
    Ok(FetchedMap { map, unconfirmed_by: (!is_old).then(|| address.to_owned()) })
}

/// Sends a request to each endpoint with `send`, and returns the first successful result. Each
/// endpoint gets a short head start over the next.
pub async fn first_of<'a, T, F>(endpoints: &'a [String], send: impl Fn(&'a str) -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut in_flight = staggered(endpoints.iter().map(|address| send(address.as_str())));
    next_success(&mut in_flight).await
}

/// Runs `requests` concurrently, each with a short head start over the next.
fn staggered<F: Future>(
    requests: impl Iterator<Item = F>,
) -> FuturesUnordered<impl Future<Output = F::Output>> {
    let delayed = |(index, request): (u32, F)| async move {
        tokio::time::sleep(START * index).await;
        request.await
    };
    (0..).zip(requests).map(delayed).collect()
}

/// Returns the next successful result, or else the last error.
async fn next_success<T>(
    in_flight: &mut FuturesUnordered<impl Future<Output = Result<T>>>,
) -> Result<T> {
    let mut last = refused("no endpoint was given");
    while let Some(response) = in_flight.next().await {
        match response {
            Ok(found) => return Ok(found),
            Err(error) => last = error,
        }
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_to_single_nodes_show_the_token_too() {
        assert!(show("two\nlines").is_err());
        let shown = || within(Duration::from_secs(1), ()).metadata().get("authorization").cloned();
        show("").unwrap();
        assert_eq!(shown(), None);
        show("secret").unwrap();
        assert_eq!(shown().unwrap(), "secret");
    }
}
