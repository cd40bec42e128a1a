//! A gRPC channel directly on one HTTP/2 connection. Unlike tonic's, it has no queue and no task
//! between a call and the connection.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt;
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use http::uri::{Authority, Scheme};
use http::{Request, Response, Uri};
use http_body::{Body as _, Frame};
use tokio::net::TcpStream;
use tonic::body::Body;

/// Flow-control windows of an answer and of the connection, the same as those of tonic's channel.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 5 << 20;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// A connection to one server. Clones share it.
#[derive(Clone)]
pub(crate) struct Channel {
    requests: SendRequest<Bytes>,
    authority: Authority,
}

impl Channel {
    /// Connects to `HOST:PORT`. A connection that breaks is not replaced.
    pub(crate) async fn connect(endpoint: &str) -> anyhow::Result<Self> {
        let authority = endpoint.parse()?;
        let socket = TcpStream::connect(endpoint).await?;
        socket.set_nodelay(true)?;
        let (requests, connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .enable_push(false)
            .handshake(socket)
            .await?;
        tokio::spawn(connection);
        Ok(Self { requests, authority })
    }

    async fn send(self, request: Request<Body>) -> Result<Response<Answer>, Error> {
        let (mut head, body) = request.into_parts();
        let mut uri = head.uri.into_parts();
        (uri.scheme, uri.authority) = (Some(Scheme::HTTP), Some(self.authority));
        head.uri = Uri::from_parts(uri)?;
        let mut requests = self.requests.ready().await?;
        let (answer, stream) = requests.send_request(Request::from_parts(head, ()), false)?;
        // The message of a unary call is there at once. Only a stream needs a task.
        let mut sending = Box::pin(send_body(body, stream));
        match sending.as_mut().now_or_never() {
            Some(sent) => sent?,
            None => drop(tokio::spawn(sending)),
        }
        Ok(answer.await?.map(Answer))
    }
}

/// Sends the messages of a call. The last one ends the stream, if it is known to be the last.
async fn send_body(mut body: Body, mut stream: SendStream<Bytes>) -> Result<(), Error> {
    let mut next = next_frame(&mut body).await;
    while let Some(frame) = next {
        let data = frame?.into_data().map_err(|_| "a request has no trailers")?;
        let following = next_frame(&mut body).now_or_never();
        let is_last = matches!(following, Some(None));
        stream.send_data(data, is_last)?;
        next = match following {
            Some(None) => return Ok(()),
            Some(frame) => frame,
            None => next_frame(&mut body).await,
        };
    }
    Ok(stream.send_data(Bytes::new(), true)?)
}

async fn next_frame(body: &mut Body) -> Option<Result<Frame<Bytes>, tonic::Status>> {
    poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await
}

impl tower_service::Service<Request<Body>> for Channel {
    type Response = Response<Answer>;
    type Error = Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Answer>, Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().send(request))
    }
}

/// The body of an answer: its messages, then its trailers.
pub(crate) struct Answer(RecvStream);

impl http_body::Body for Answer {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let Some(data) = ready!(self.0.poll_data(context)).transpose()? else {
            let trailers = ready!(self.0.poll_trailers(context))?;
            return Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))));
        };
        self.0.flow_control().release_capacity(data.len())?;
        Poll::Ready(Some(Ok(Frame::data(data))))
    }
}
