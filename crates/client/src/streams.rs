//! Opening streams, and deciding whether a broken one can be reopened.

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
use crate::call::{Ended, Kind, Limit, Plan, Prefer, Target};
use crate::client::Client;
use crate::error::{Error, error_of_info, error_of_status};
use crate::map::Range;
use crate::transport::{Connection, Failure, Traffic};

/// Time limit of a node's answer before another is asked; doubles with each time-out.
const PATIENCE: Duration = Duration::from_secs(1);
/// A stream that has lasted this long counts as working, even if no message has arrived yet.
const PROVEN_AFTER: Duration = Duration::from_secs(1);
/// Pause before a stream whose token has expired is opened again.
const TOKEN_PAUSE: Duration = Duration::from_millis(200);
/// The deadline that the header of a finite stream asks for; the longest that is allowed.
const STREAM_DEADLINE: Duration = Duration::from_secs(60);

/// The reason why a stream stopped.
#[derive(Debug)]
pub(crate) enum Break {
    /// It can be reopened, at this node or another.
    Mendable(Error),
    /// It would end in the same way again.
    Final(Error),
}

impl Break {
    pub(crate) fn into_error(self) -> Error {
        match self {
            Self::Mendable(error) | Self::Final(error) => error,
        }
    }
}

impl From<Error> for Break {
    fn from(error: Error) -> Self {
        match error.is_retryable() {
            true => Self::Mendable(error),
            false => Self::Final(error),
        }
    }
}

/// Finds a node that serves a stream, and another one after each break.
///
/// Breaks are judged like the failed attempts of a call: the node that could not serve the stream
/// is not asked next, and the pauses grow until the stream makes progress.
#[derive(Clone, Debug)]
pub(crate) struct Way {
    attempts: Attempts,
    /// The node at which the stream was last opened.
    asked: Option<Arc<Connection>>,
    range: Option<Arc<Range>>,
    /// The stream is not reopened before this time.
    rests: Deadline,
    /// The time from which the stream counts as working; `None` while it is being opened.
    proven: Option<Deadline>,
    has_served: bool,
}

impl Way {
    pub(crate) fn new(prefer: Prefer) -> Self {
        let plan = Plan {
            target: Target::Anyone,
            prefer,
            // A stream changes nothing, so it can be reopened any number of times.
            kind: Kind::Read,
            limit: Limit::after(Duration::ZERO),
            waits: false,
        };
        Self {
            attempts: Attempts::new(&plan),
            asked: None,
            range: None,
            rests: Deadline::after(Duration::ZERO),
            proven: None,
            has_served: false,
        }
    }

    /// Opens a stream of `client` over the keys at position `place` (`None` = any position);
    /// `ends`: the server ends the stream by itself.
    pub(crate) async fn open<Q, S>(
        &mut self,
        client: &Client,
        path: &'static str,
        place: Option<u64>,
        requests: impl Stream<Item = Q> + Send + 'static,
        ends: bool,
        limit: Limit,
    ) -> Result<Streaming<S>, Break>
    where
        Q: Message + Send + Sync + 'static,
        S: Message + Default + Send + Sync + 'static,
    {
        self.rests.wait().await;
        client.inner.renew_map(&self.attempts, limit.deadline).await;
        let range = client.range_of_stream(place, limit).await;
        // The search gives up shortly before the deadline, and would do so again at once.
        self.range = range.inspect_err(|_| self.rests = Deadline::after(ATTEMPT_MIN))?;
        let found = client.inner.choose(self.range.as_deref(), &self.attempts);
        let asked = found.ok_or_else(|| Error::Unavailable("no endpoint is configured".into()))?;
        let range = self.range.as_deref();
        self.attempts.limit = limit;
        let asked = client.inner.route(asked, range, &mut self.attempts, Traffic::Streams).await;
        self.asked = Some(asked.clone());
        (self.has_served, self.proven) = (false, None);
        let patience = self.patience_to_open(limit, client.inner.config.direct);
        let opened = timeout(patience, open(&asked, path, requests, ends)).await;
        opened.unwrap_or(Err(Failure::TimedOut)).map_err(|failure| self.broke(client, failure))
    }

    /// The node at which the stream was last opened.
    pub(crate) fn asked(&self) -> Option<&Arc<Connection>> {
        self.asked.as_ref()
    }

    /// Returns another node that may serve the stream.
    pub(crate) async fn elsewhere(&self, client: &Client, limit: Limit) -> Option<Arc<Connection>> {
        let asked = self.asked.as_ref().filter(|_| !client.inner.config.direct)?;
        let mut other = Self::new(self.attempts.prefer).attempts;
        other.avoid(asked);
        other.limit = limit;
        let range = self.range.as_deref();
        let found = client.inner.choose(range, &other).filter(|one| !Arc::ptr_eq(one, asked))?;
        let found = client.inner.route(found, range, &mut other, Traffic::Streams).await;
        (!Arc::ptr_eq(&found, asked)).then_some(found)
    }

    /// Time limit of a node's next answer if another one can be asked.
    pub(crate) fn patience(&self) -> Duration {
        self.attempts.doubled(PATIENCE)
    }

    /// Time limit for the beginning of a stream; `is_only`: no other node may be asked.
    pub(crate) fn patience_to_open(&self, limit: Limit, is_only: bool) -> Duration {
        if is_only { limit.deadline.remaining() } else { self.patience() }
    }

    /// Records that the server has begun to serve the stream.
    pub(crate) fn established(&mut self) {
        self.proven = Some(Deadline::after(PROVEN_AFTER));
    }

    /// Records that the stream has made progress: if it breaks now, it is reopened at once.
    pub(crate) fn served(&mut self) {
        self.has_served = true;
    }

    /// Judges the error that ended the stream or the attempt to open it.
    pub(crate) fn broke(&mut self, client: &Client, failure: Failure) -> Break {
        let failure = of_connection(failure);
        let Some(asked) = self.asked.clone() else {
            return Break::Mendable(Error::Unavailable(failure.to_string()));
        };
        if !matches!(failure, Failure::Status(_)) {
            asked.suspect();
        }
        let works = self.has_served || self.proven.is_some_and(Deadline::has_passed);
        if works {
            self.attempts.recovered();
        }
        let error = match &failure {
            Failure::Status(status) => error_of(status),
            other => Error::Unavailable(other.to_string()),
        };
        match self.attempts.judge(&failure, self.range.as_deref(), &asked) {
            // The token of an open stream has expired, and the client may have a newer one.
            Next::End(Ended { error: error @ Error::Unauthenticated(_), .. })
                if self.proven.is_some() =>
            {
                self.rests = Deadline::after(client.inner.jitter(TOKEN_PAUSE));
                Break::Mendable(error)
            }
            Next::End(ended) => Break::Final(ended.error),
            Next::Again(pause) => {
                // A node without room for the stream need not be the only one that can serve it.
                if matches!(error, Error::Overloaded { .. }) && !works {
                    self.attempts.leave(&asked);
                }
                self.rests = Deadline::after(client.inner.jitter(pause));
                Break::Mendable(error)
            }
        }
    }

    /// As [`Way::broke`], for an end that the server reports inside the stream.
    pub(crate) fn ended(&mut self, client: &Client, why: Option<&ErrorInfo>) -> Break {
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
    /// Returns the only range with keys at `place` (`None` = any position), if there is one.
    async fn range_of_stream(
        &self,
        place: Option<u64>,
        limit: Limit,
    ) -> Result<Option<Arc<Range>>, Error> {
        let first = Target::Position(&self.keyspace, place.unwrap_or_default());
        let range = self.inner.resolve(first, limit).await?;
        let ranges = self.inner.cache.routes().ranges(&self.keyspace).map_or(0, <[_]>::len);
        // If the keyspace has only one range, it stores all keys.
        Ok(range.filter(|_| place.is_some() || ranges == 1))
    }
}

/// Opens a stream at one node; `ends`: the server ends the stream by itself.
pub(crate) async fn open<Q, S>(
    connection: &Connection,
    path: &'static str,
    requests: impl Stream<Item = Q> + Send + 'static,
    ends: bool,
) -> Result<Streaming<S>, Failure>
where
    Q: Message + Send + Sync + 'static,
    S: Message + Default + Send + Sync + 'static,
{
    let mut grpc = connection.streams().await?;
    let mut request = tonic::Request::new(requests.boxed());
    if ends {
        request.set_timeout(STREAM_DEADLINE);
    }
    let path = http::uri::PathAndQuery::from_static(path);
    let answer = grpc.streaming(request, path, Codec::<Q, S>::default()).await;
    answer.map(tonic::Response::into_inner).map_err(Failure::Status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_that_only_one_node_may_serve_gets_all_the_time_to_begin() {
        let (way, limit) = (Way::new(Prefer::Leader), Limit::after(Duration::from_secs(60)));
        assert_eq!(way.patience_to_open(limit, false), PATIENCE);
        assert!(way.patience_to_open(limit, true) > Duration::from_secs(50));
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
