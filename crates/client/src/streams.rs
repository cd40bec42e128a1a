//! Opens the gRPC streams of scans and watches, and decides whether a broken one is reopened.
//!
//! An *attempt* is one try to open the stream at one node. The *map* is the client's cached list of
//! the ranges (shards) and their nodes. In *direct* mode, the client uses only its first endpoint.
//! A `Plan` holds the routing and retry options of a request, and a `Limit` its deadline.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use holdfast_model::{hashed_part, position};
use holdfast_runtime::{Deadline, timeout};
use holdfast_wire::Codec;
use holdfast_wire::v1::ErrorInfo;
use prost::Message;
use tonic::{Code, Status, Streaming};

use crate::attempts::{ATTEMPT_MIN, Attempts, Next};
use crate::call::{CallError, Kind, Limit, Plan, Prefer, Target};
use crate::client::Client;
use crate::error::{Error, error_of_info, error_of_status};
use crate::map::Range;
use crate::transport::{Connection, Failure, Traffic};

/// Timeout for a node's response before another node is tried. It doubles after each timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A stream that has lasted this long counts as working, even if no message has arrived yet.
const PROVEN_AFTER: Duration = Duration::from_secs(1);
/// Pause before a stream whose authentication token has expired is opened again.
const TOKEN_PAUSE: Duration = Duration::from_millis(200);
/// The deadline that the header of a finite stream asks for; the longest that is allowed.
const STREAM_DEADLINE: Duration = Duration::from_secs(60);

/// The reason why a stream stopped.
#[derive(Debug)]
pub(crate) enum StreamError {
    /// It can be reopened, at this node or another.
    Retryable(Error),
    /// It would end in the same way again.
    Final(Error),
}

impl StreamError {
    pub(crate) fn into_error(self) -> Error {
        match self {
            Self::Retryable(error) | Self::Final(error) => error,
        }
    }
}

impl From<Error> for StreamError {
    fn from(error: Error) -> Self {
        if error.is_retryable() { Self::Retryable(error) } else { Self::Final(error) }
    }
}

/// Chooses the node that serves a stream, and another one after each failure.
///
/// Failures are handled like the failed attempts of a unary request: the next attempt avoids the
/// node that failed, and the backoff grows until the stream makes progress.
#[derive(Clone, Debug)]
pub(crate) struct StreamRouter {
    /// The retry state: the backoff, and the node to avoid.
    attempts: Attempts,
    /// The node at which the stream was last opened.
    contacted: Option<Arc<Connection>>,
    /// The range to which the stream was last routed, if any.
    range: Option<Arc<Range>>,
    /// The stream is not reopened before this time.
    reopen_at: Deadline,
    /// The time from which the stream counts as working; `None` while it is being opened.
    working_from: Option<Deadline>,
    /// Whether the stream has made progress since it was last opened.
    has_served: bool,
}

impl StreamRouter {
    pub(crate) fn new(prefer: Prefer) -> Self {
        let plan = Plan {
            target: Target::Anyone,
            prefer,
            // A stream changes nothing, so it can be reopened any number of times.
            kind: Kind::Read,
            limit: Limit::after(Duration::ZERO),
            // The server does not block on purpose, as it does for a lock.
            waits: false,
        };
        Self {
            attempts: Attempts::new(&plan),
            contacted: None,
            range: None,
            reopen_at: Deadline::after(Duration::ZERO),
            working_from: None,
            has_served: false,
        }
    }

    /// Opens a stream over the keys with the hash `key_hash`, or with any hash if that is `None`.
    /// `is_finite` is set if the server closes the stream by itself, as for a scan.
    pub(crate) async fn open<Q, S>(
        &mut self,
        client: &Client,
        path: &'static str,
        key_hash: Option<u64>,
        requests: impl Stream<Item = Q> + Send + 'static,
        is_finite: bool,
        limit: Limit,
    ) -> Result<Streaming<S>, StreamError>
    where
        Q: Message + Send + Sync + 'static,
        S: Message + Default + Send + Sync + 'static,
    {
        self.reopen_at.wait().await;
        // Fetches a newer map if the failed attempts call for it.
        client.inner.renew_map(&self.attempts, limit.deadline).await;
        let range = client.range_of_stream(key_hash, limit).await;
        // Finding the range fails shortly before the deadline, so an immediate retry would spin.
        self.range = range.inspect_err(|_| self.reopen_at = Deadline::after(ATTEMPT_MIN))?;
        // `choose` picks a node, and `route` may replace it if its address seems unreachable.
        let found = client.inner.choose(self.range.as_deref(), &self.attempts);
        let contacted =
            found.ok_or_else(|| Error::Unavailable("no endpoint is configured".into()))?;
        let range = self.range.as_deref();
        self.attempts.limit = limit;
        let contacted =
            client.inner.route(contacted, range, &mut self.attempts, Traffic::Streams).await;
        self.contacted = Some(contacted.clone());
        (self.has_served, self.working_from) = (false, None);
        let time_limit = self.open_time_limit(limit, client.inner.config.direct);
        let opened = timeout(time_limit, open(&contacted, path, requests, is_finite)).await;
        opened.unwrap_or(Err(Failure::TimedOut)).map_err(|failure| self.broke(client, failure))
    }

    /// The node at which the stream was last opened.
    pub(crate) fn contacted(&self) -> Option<&Arc<Connection>> {
        self.contacted.as_ref()
    }

    /// Returns another node that may serve the stream.
    pub(crate) async fn elsewhere(&self, client: &Client, limit: Limit) -> Option<Arc<Connection>> {
        let contacted = self.contacted.as_ref().filter(|_| !client.inner.config.direct)?;
        let mut other = Self::new(self.attempts.prefer).attempts;
        other.avoid(contacted);
        other.limit = limit;
        let range = self.range.as_deref();
        let found =
            client.inner.choose(range, &other).filter(|one| !Arc::ptr_eq(one, contacted))?;
        let found = client.inner.route(found, range, &mut other, Traffic::Streams).await;
        (!Arc::ptr_eq(&found, contacted)).then_some(found)
    }

    /// Returns the timeout for a node's next response, if another node can be tried.
    pub(crate) fn time_limit(&self) -> Duration {
        self.attempts.doubled(RESPONSE_TIMEOUT)
    }

    /// Returns the timeout for opening a stream. `is_only` is set if no other node may be tried.
    pub(crate) fn open_time_limit(&self, limit: Limit, is_only: bool) -> Duration {
        if is_only { limit.deadline.remaining() } else { self.time_limit() }
    }

    /// Records that the server has begun to serve the stream.
    pub(crate) fn established(&mut self) {
        self.working_from = Some(Deadline::after(PROVEN_AFTER));
    }

    /// Records that the stream has made progress: if it breaks now, it is reopened at once.
    pub(crate) fn served(&mut self) {
        self.has_served = true;
    }

    /// Judges the error that ended the stream or the attempt to open it.
    pub(crate) fn broke(&mut self, client: &Client, failure: Failure) -> StreamError {
        let failure = of_connection(failure);
        let Some(contacted) = self.contacted.clone() else {
            return StreamError::Retryable(Error::Unavailable(failure.to_string()));
        };
        if !matches!(failure, Failure::Status(_)) {
            contacted.suspect();
        }
        let works = self.has_served || self.working_from.is_some_and(Deadline::has_passed);
        if works {
            self.attempts.recovered();
        }
        let error = match &failure {
            Failure::Status(status) => error_of(status),
            other => Error::Unavailable(other.to_string()),
        };
        match self.attempts.judge(&failure, self.range.as_deref(), &contacted) {
            // The token of an open stream has expired, and the client may have a newer one.
            Next::End(CallError { error: error @ Error::Unauthenticated(_), .. })
                if self.working_from.is_some() =>
            {
                self.reopen_at = Deadline::after(client.inner.jitter(TOKEN_PAUSE));
                StreamError::Retryable(error)
            }
            Next::End(ended) => StreamError::Final(ended.error),
            Next::Again(pause) => {
                // Another node may have capacity for the stream.
                if matches!(error, Error::Overloaded { .. }) && !works {
                    self.attempts.leave(&contacted);
                }
                self.reopen_at = Deadline::after(client.inner.jitter(pause));
                StreamError::Retryable(error)
            }
        }
    }

    /// As [`StreamRouter::broke`], for an end that the server reports inside the stream.
    pub(crate) fn ended(&mut self, client: &Client, why: Option<&ErrorInfo>) -> StreamError {
        let failure = match why {
            Some(info) => Failure::Status(holdfast_wire::status_of(info.clone())),
            None => Failure::Broken("the server closed the stream".to_owned()),
        };
        self.broke(client, failure)
    }
}

/// Separates broken connections, which a stream also reports as a status, from refusals.
fn of_connection(failure: Failure) -> Failure {
    match failure {
        Failure::Status(status) if holdfast_wire::error_info(&status).is_none() => {
            match status.code() {
                Code::InvalidArgument
                | Code::Unimplemented
                | Code::PermissionDenied
                | Code::Unauthenticated
                // A message that is too large for this client would be too large again.
                | Code::OutOfRange
                | Code::DataLoss => Failure::Status(status),
                _ => Failure::Broken(error_of_status(&status).to_string()),
            }
        }
        other => other,
    }
}

fn error_of(status: &Status) -> Error {
    match holdfast_wire::error_info(status) {
        Some(info) => error_of_info(&info),
        None => Error::Unavailable(error_of_status(status).to_string()),
    }
}

/// Returns the hash position of all keys with `prefix` if they share one, because it
/// contains a complete `{tag}`.
pub(crate) fn shared_position(prefix: &[u8]) -> Option<u64> {
    (hashed_part(prefix).len() < prefix.len()).then(|| position(prefix))
}

impl Client {
    /// Returns the only range with keys at `key_hash` (`None` = any position), if there is one.
    async fn range_of_stream(
        &self,
        key_hash: Option<u64>,
        limit: Limit,
    ) -> Result<Option<Arc<Range>>, Error> {
        let first = Target::Position(&self.keyspace, key_hash.unwrap_or_default());
        let range = self.inner.resolve(first, limit).await?;
        let ranges = self.inner.cache.routes().ranges(&self.keyspace).map_or(0, <[_]>::len);
        // If the keyspace has only one range, it stores all keys.
        Ok(range.filter(|_| key_hash.is_some() || ranges == 1))
    }
}

/// Opens a stream at one node. `is_finite` is set if the server closes the stream by itself.
pub(crate) async fn open<Q, S>(
    connection: &Connection,
    path: &'static str,
    requests: impl Stream<Item = Q> + Send + 'static,
    is_finite: bool,
) -> Result<Streaming<S>, Failure>
where
    Q: Message + Send + Sync + 'static,
    S: Message + Default + Send + Sync + 'static,
{
    let mut grpc = connection.streams().await?;
    let mut request = tonic::Request::new(requests.boxed());
    if is_finite {
        request.set_timeout(STREAM_DEADLINE);
    }
    let path = http::uri::PathAndQuery::from_static(path);
    let response = grpc.streaming(request, path, Codec::<Q, S>::default()).await;
    response.map(tonic::Response::into_inner).map_err(Failure::Status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_that_only_one_node_may_serve_gets_all_the_time_to_begin() {
        let (router, limit) =
            (StreamRouter::new(Prefer::Leader), Limit::after(Duration::from_secs(60)));
        assert_eq!(router.open_time_limit(limit, false), RESPONSE_TIMEOUT);
        assert!(router.open_time_limit(limit, true) > Duration::from_secs(50));
    }

    #[test]
    fn only_a_complete_tag_pins_a_prefix() {
        assert_eq!(shared_position(b"{user}."), Some(position(b"user")));
        assert_eq!(shared_position(b"a{user}"), Some(position(b"{user}b")));
        for open in [&b""[..], b"user", b"{user", b"{}x"] {
            assert_eq!(shared_position(open), None);
        }
    }
}
