//! Requests to one named node: connecting, the token, status, map.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_model::{ClusterId, ClusterMap, NodeDescriptor};
use holdfast_terminal::exit::{Exit, code_name, failure, refused, unavailable};
use holdfast_wire::v1::cluster_client::ClusterClient;
use holdfast_wire::{cluster_id, v1};
use hyper_util::rt::TokioIo;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Status};

use crate::network;

/// Time limit of connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after which the next endpoint is asked as well.
const START: Duration = Duration::from_millis(100);

/// A node at the address that it advertises, where a node of another cluster may listen instead.
#[derive(Clone, Copy, Debug)]
pub struct Member<'a> {
    cluster: ClusterId,
    /// The address of its client port.
    pub address: &'a str,
}

impl<'a> Member<'a> {
    /// Returns `node` of the cluster that `map` describes.
    pub fn of(map: &ClusterMap, node: &'a NodeDescriptor) -> Self {
        Self { cluster: map.cluster, address: &node.client_address }
    }

    /// Connects to it, unless the node at its address belongs to another cluster.
    pub async fn connect(self, timeout: Duration) -> Result<ClusterClient<Channel>> {
        let mut client = connect(self.address, timeout).await?;
        let anyone = Self { cluster: cluster_id::NO_CLUSTER, ..self };
        let found = match client.map(anyone.to(within(timeout, v1::MapRequest {}))).await {
            Ok(map) => ClusterId::from_bytes(&map.get_ref().cluster_id),
            Err(status) if holdfast_wire::error_info(&status).is_none() => {
                return Err(told(self.address, &status));
            }
            // A node that refuses this for another reason refuses the next request as well.
            Err(status) => cluster_id::of_refusal(&status),
        };
        self.check(found)?;
        Ok(client)
    }

    /// Names its cluster in `request`, so that nodes of other clusters refuse it.
    pub fn to<T>(self, mut request: tonic::Request<T>) -> tonic::Request<T> {
        request.metadata_mut().insert(cluster_id::KEY, cluster_id::value(self.cluster));
        request
    }

    /// Returns its status.
    pub async fn status(self, timeout: Duration) -> Result<v1::StatusResponse> {
        let mut client = connect(self.address, timeout).await?;
        let answer = client.status(self.to(within(timeout, v1::StatusRequest::default()))).await;
        let status = answer.map_err(|status| told(self.address, &status))?.into_inner();
        self.check(ClusterId::from_bytes(&status.cluster_id))?;
        Ok(status)
    }

    /// Returns the moves and the standing of all nodes, as it knows them.
    pub async fn moves(self, timeout: Duration) -> Result<v1::MovesResponse> {
        let mut client = self.connect(timeout).await?;
        let answer = client.moves(self.to(within(timeout, v1::MovesRequest {}))).await;
        Ok(answer.map_err(|status| told(self.address, &status))?.into_inner())
    }

    /// Returns its hot keys.
    pub async fn hot_keys(self, timeout: Duration) -> Result<v1::HotKeysResponse> {
        let address = self.address;
        let mut client = self.connect(timeout).await?;
        let answer = client.hot_keys(self.to(within(timeout, v1::HotKeysRequest::default()))).await;
        let answer = answer.map_err(|status| match status.code() {
            Code::Unimplemented => {
                let text =
                    format!("{address} runs an older version, which does not track hot keys");
                failure("Unimplemented", Exit::Failed, text)
            }
            _ => told(address, &status),
        });
        Ok(answer?.into_inner())
    }

    fn check(self, found: Option<ClusterId>) -> Result<()> {
        let Some(found) = found.filter(|found| *found != self.cluster) else { return Ok(()) };
        let text = cluster_id::mismatch(found, self.cluster);
        Err(unavailable(format!("{}: {text}", self.address)))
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
    connected.map_err(|e| unavailable(format!("{address}: {}", root(&e))))
}

/// The token that every request of this process sends; a command line has only one.
static TOKEN: OnceLock<AsciiMetadataValue> = OnceLock::new();

/// Makes all requests send `token`; an empty one has no effect. Only the first token counts.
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
fn root(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Returns the error for a status with which the node at `address` has answered.
fn told(address: &str, status: &Status) -> anyhow::Error {
    let text = format!("{address}: {}", status.message());
    failure(code_name(status.code()), status.into(), text)
}

/// Returns the status of the node at `address`.
pub async fn status(address: &str, timeout: Duration) -> Result<v1::StatusResponse> {
    let mut client = connect(address, timeout).await?;
    let answer = client.status(within(timeout, v1::StatusRequest::default())).await;
    Ok(answer.map_err(|status| told(address, &status))?.into_inner())
}

/// Returns the moves and the standing of all nodes, as the node at `address` knows them.
pub async fn moves(address: &str, timeout: Duration) -> Result<v1::MovesResponse> {
    let mut client = connect(address, timeout).await?;
    let answer = client.moves(within(timeout, v1::MovesRequest {})).await;
    Ok(answer.map_err(|status| told(address, &status))?.into_inner())
}

/// Returns the cluster map of the node at `address`.
pub async fn map_of(address: &str, timeout: Duration) -> Result<ClusterMap> {
    let mut client = connect(address, timeout).await?;
    let answer = client.map(within(timeout, v1::MapRequest {})).await;
    let answer = answer.map_err(|status| {
        let text = format!("{address}: {}", status.message());
        anyhow::Error::new(status).context(text)
    })?;
    Ok(ClusterMap::try_from(answer.into_inner())?)
}

/// Returns the map of the endpoint that answers first.
pub async fn map(endpoints: &[String], timeout: Duration) -> Result<ClusterMap> {
    first_of(endpoints, |address| map_of(address, timeout)).await
}

/// Returns what `ask` gets from the endpoint that answers first. Each endpoint gets a short head
/// start over the next.
pub async fn first_of<'a, T, F>(endpoints: &'a [String], ask: impl Fn(&'a str) -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let ask = &ask;
    let in_turn = |(turn, address): (u32, &'a String)| async move {
        tokio::time::sleep(START * turn).await;
        ask(address.as_str()).await
    };
    let mut asked: FuturesUnordered<_> = (0..).zip(endpoints).map(in_turn).collect();
    let mut last = refused("no endpoint was given");
    while let Some(answer) = asked.next().await {
        match answer {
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
