//! The connection to one member of etcd, and the requests that take several steps on it.
//!
//! A *migration* copies etcd's data to Holdfast, and then points etcd's addresses at Holdfast.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, stream};
use holdfast_runtime::net::{self, Net};
use holdfast_runtime::timeout;
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_wire::etcd::etcdserverpb::watch_client::WatchClient;
use holdfast_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use holdfast_wire::etcd::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, SnapshotRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use tokio::sync::oneshot;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Request, Status};

use super::ALL_KEYS;
use crate::error::quoted;
use crate::{Error, Result};

pub const CONNECT_MAX: Duration = Duration::from_secs(2);
/// The time limit of a small request, after which another member is tried.
pub const REQUEST_MAX: Duration = Duration::from_secs(5);
/// The time limit of a page of keys, and of each part of a snapshot.
pub const TRANSFER_MAX: Duration = Duration::from_secs(60);
/// The size of the largest response that is accepted.
pub const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// HTTP/2 flow-control windows. That of the connection is larger, so that a watch that is not read
/// blocks no other stream.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;

/// A function that adds TLS to a network.
pub type Encrypt = Arc<dyn Fn(Arc<dyn Net>) -> Arc<dyn Net> + Send + Sync>;
/// The responses of a watch stream. Dropping them closes the stream.
pub type Responses = BoxStream<'static, Result<WatchResponse, Status>>;

/// The networks through which etcd is reached.
#[derive(Clone)]
pub struct Networks {
    /// The network for `http://` URLs.
    pub plain: Arc<dyn Net>,
    /// The TLS for `https://` URLs, if a CA is configured.
    pub encrypted: Option<Encrypt>,
}

/// A client URL of etcd.
#[derive(Clone, Debug)]
pub struct Address {
    /// The URL, with its scheme and without a path.
    pub url: String,
    /// The host and the port.
    pub authority: String,
    pub net: Arc<dyn Net>,
}

/// A connection, with the token and the cluster ID that apply to its next request.
#[derive(Clone, Debug)]
pub struct MemberConnection {
    pub channel: Channel,
    pub token: Option<MetadataValue<Ascii>>,
    /// The ID that responses must have, or 0 for any.
    pub cluster_id: u64,
}

impl Networks {
    /// Parses a URL. One without a scheme uses TLS if a CA is configured.
    pub(super) fn address(&self, text: &str) -> Result<Address> {
        let invalid = |problem: &str| {
            Error::Invalid(format!("etcd URL {} {problem}", quoted(text.as_bytes())))
        };
        let malformed = || invalid("must have the form http://HOST:PORT or https://HOST:PORT");
        if text.contains('@') {
            let text = "an etcd URL must not contain credentials; use --etcd-user";
            return Err(Error::Invalid(text.into()));
        }
        let default = if self.encrypted.is_some() { "https" } else { "http" };
        let (scheme, rest) = text.split_once("://").unwrap_or((default, text));
        let authority = rest.trim_end_matches('/').to_owned();
        let uri: Uri = format!("http://{authority}").parse().map_err(|_| malformed())?;
        if uri.port_u16().is_none() || uri.authority().is_none_or(|all| all.as_str() != authority) {
            return Err(malformed());
        }
        let net = match scheme {
            "http" => self.plain.clone(),
            "https" => {
                let encrypt =
                    self.encrypted.as_ref().ok_or_else(|| invalid("requires --etcd-ca"))?;
                encrypt(self.plain.clone())
            }
            _ => return Err(malformed()),
        };
        Ok(Address { url: format!("{scheme}://{authority}"), authority, net })
    }
}

impl Address {
    /// Returns a channel that connects when it is first used.
    pub fn channel(&self) -> Channel {
        // The network encrypts, so the channel must not.
        let endpoint = Endpoint::from_shared(format!("http://{}", self.authority))
            .expect("the address was parsed before")
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        net::channel(self.net.clone(), &endpoint, CONNECT_MAX)
    }
}

impl MemberConnection {
    /// Wraps a message. A member without a leader rejects it, and ends its stream.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    /// Rejects the response of another cluster: late in a migration, the address may lead to
    /// Holdfast.
    pub fn check(&self, header: Option<&ResponseHeader>) -> Result<ResponseHeader, Status> {
        match header {
            Some(header) if self.cluster_id == 0 || header.cluster_id == self.cluster_id => {
                Ok(*header)
            }
            _ => Err(Status::unavailable("the address now belongs to another cluster")),
        }
    }

    pub async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Status> {
        let mut kv =
            KvClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let response = kv.range(self.request(range)).await?.into_inner();
        self.check(response.header.as_ref())?;
        Ok(response)
    }

    /// Reads linearizably. Afterwards, this member has applied every acknowledged change.
    pub async fn barrier(&self) -> Result<ResponseHeader, Status> {
        // Without an end, `ALL_KEYS` is just the lowest key, so this read is cheap.
        let range = RangeRequest { key: ALL_KEYS, count_only: true, ..RangeRequest::default() };
        let response = within(REQUEST_MAX, Box::pin(self.range(range))).await?;
        self.check(response.header.as_ref())
    }

    /// Writes a snapshot to `file`. The inner error is that of the file.
    pub async fn download(&self, file: &mut impl Write) -> Result<std::io::Result<()>, Status> {
        self.barrier().await?;
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        let started = maintenance.snapshot(self.request(SnapshotRequest {}));
        let mut parts = within(TRANSFER_MAX, started).await?.into_inner();
        while let Some(part) = within(TRANSFER_MAX, parts.message()).await? {
            if let Err(error) = file.write_all(&part.blob) {
                return Ok(Err(error));
            }
        }
        Ok(file.flush())
    }
}

/// Creates watches on one stream, with the metadata of `envelope`.
pub async fn watch(
    channel: Channel,
    creates: impl Stream<Item = WatchCreateRequest> + Send + 'static,
    envelope: Request<()>,
) -> Result<Responses, Status> {
    // The stream stays open for as long as its requests do, and would delay etcd's shutdown.
    let (guard, dropped) = oneshot::channel::<()>();
    let requests = creates.map(RequestUnion::CreateRequest).chain(stream::pending());
    let requests =
        requests.take_until(dropped).map(|one| WatchRequest { request_union: Some(one) });
    let mut client = WatchClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let responses = client.watch(envelope.map(|()| requests)).await?.into_inner();
    let guarded = responses.inspect(move |_| {
        let _kept = (&guard, &client);
    });
    Ok(guarded.boxed())
}

pub async fn within<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let timed_out =
        |_| Status::deadline_exceeded(format!("no response within {} s", limit.as_secs()));
    timeout(limit, request).await.map_err(timed_out)?
}

/// Describes a failure by its innermost cause, without the control characters of a server.
pub fn describe(status: &Status) -> String {
    let causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
    let text = causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string);
    let text = if text.is_empty() { status.code().to_string() } else { text };
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::net::RealNet;

    use super::*;

    #[test]
    fn only_urls_with_a_host_and_a_port_are_accepted() {
        let plain = Networks { plain: Arc::new(RealNet), encrypted: None };
        let both = Networks { encrypted: Some(Arc::new(|net| net)), ..plain.clone() };
        assert_eq!(plain.address("a:1").unwrap().url, "http://a:1");
        assert_eq!(both.address("a:1").unwrap().url, "https://a:1");
        assert_eq!(plain.address("http://[::1]:2379/").unwrap().authority, "[::1]:2379");
        for url in ["", "a", "https://a:1", "unix://a:1", "http://a:1/b", "a:1\n", "a:99999"] {
            assert!(plain.address(url).is_err(), "{url}");
        }
        let refusal = plain.address("http://root:secret@a:1").unwrap_err().to_string();
        assert!(!refusal.contains("secret"), "{refusal}");
    }
}
