//! Clients whose machine sleeps and wakes up to a changed cluster.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::{Environment, Error, LeaseId, ReadLevel};
use holdfast_env::Clock;
use holdfast_runtime::net::{BoxFuture, Listener, Net, Stream};
use holdfast_wire::v1::{self, ErrorCode, ErrorInfo};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::mock::{Call, Cluster, Reply, header, refusal};
use crate::simulated::{MemoryNet, PausedClock, environment};

/// A machine that sleeps: its clock goes on, its timers do not.
#[derive(Clone, Debug, Default)]
struct Sleeper(Arc<AtomicU64>);

impl Sleeper {
    fn sleep(&self, time: Duration) {
        self.0.fetch_add(time.as_secs(), Ordering::SeqCst);
    }

    fn has_slept(&self) -> bool {
        self.0.load(Ordering::SeqCst) != 0
    }

    fn environment(&self) -> Environment {
        Environment { clock: Arc::new(self.clone()), ..environment(MemoryNet) }
    }
}

/// A connection that is dead after the machine slept: written bytes disappear, and none arrive.
#[derive(Debug)]
struct Forgotten {
    stream: Stream,
    sleeper: Sleeper,
    born: u64,
}

impl Forgotten {
    fn is_dead(&self) -> bool {
        self.sleeper.0.load(Ordering::SeqCst) != self.born
    }
}

impl AsyncRead for Forgotten {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.is_dead() {
            true => Poll::Pending,
            false => Pin::new(&mut self.stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Forgotten {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.is_dead() {
            true => Poll::Ready(Ok(bytes.len())),
            false => Pin::new(&mut self.stream).poll_write(context, bytes),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl Net for Sleeper {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        MemoryNet.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let stream = MemoryNet.connect(address).await?;
            let (ends, born) = (stream.ends(), self.0.load(Ordering::SeqCst));
            Ok(Stream::other(Forgotten { stream, sleeper: self.clone(), born }, ends))
        })
    }
}

impl Clock for Sleeper {
    fn monotonic(&self) -> Duration {
        PausedClock.monotonic() + Duration::from_secs(self.0.load(Ordering::SeqCst))
    }

    fn wall(&self) -> Duration {
        PausedClock.wall() + Duration::from_secs(self.0.load(Ordering::SeqCst))
    }
}

fn error(code: ErrorCode) -> Option<ErrorInfo> {
    Some(ErrorInfo { code: code.into(), deadline_passed: true, ..Default::default() })
}

/// Refuses every item of a batch.
fn refused(batch: &v1::BatchWriteRequest, code: ErrorCode) -> Reply {
    let status = Some(v1::ItemStatus { grpc_code: 14, error: error(code) });
    let refused = v1::BatchWriteResult { status, ..Default::default() };
    let results = vec![refused; batch.items.len()];
    Reply::BatchWrite(v1::BatchWriteResponse { header: None, results })
}

fn watched(code: Option<ErrorCode>) -> Reply {
    let token = Bytes::from_static(b"t");
    let created = v1::WatchResponse { created: true, resume_token: token, ..Default::default() };
    let next = match code {
        Some(code) => {
            v1::WatchResponse { canceled: true, cancel_error: error(code), ..Default::default() }
        }
        None => {
            let kind = v1::watch_event::Kind::Put.into();
            let entry = Some(v1::Entry { key: "k".into(), ..Default::default() });
            let events = vec![v1::WatchEvent { kind, entry, previous: None }];
            v1::WatchResponse { events, header: header(1, 2), ..Default::default() }
        }
    };
    Reply::Watched(vec![Ok(created), Ok(next)])
}

/// The answers of node 1, which is cut off from its peers but not from clients.
fn alone(call: &Call) -> Reply {
    match call {
        Call::BatchWrite(batch) => refused(batch, ErrorCode::NoQuorum),
        Call::Watch(_) => watched(Some(ErrorCode::NoQuorum)),
        Call::LeaseAlive(_) => Reply::SilentStream,
        _ => refusal(ErrorCode::NoQuorum, 0),
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_slept_for_an_hour_goes_on_though_the_leader_it_knows_is_cut_off() {
    let sleeper = Sleeper::default();
    let (world, forgotten) = (sleeper.clone(), Mutex::new(None::<Bytes>));
    // Sessions end after 15 minutes, so those opened before the sleep are unknown after it.
    let is_forgotten = move |id: &Bytes| forgotten.lock().get_or_insert_with(|| id.clone()) == id;
    let cluster = Cluster::start(move |node, call, _| match call {
        Call::Open(open) if !world.has_slept() => {
            is_forgotten(&open.client_id);
            Reply::Usual
        }
        _ if !world.has_slept() => Reply::Usual,
        _ if node == 1 => alone(call),
        Call::Open(open) if is_forgotten(&open.client_id) => refusal(ErrorCode::SessionExpired, 0),
        Call::Put(put) if is_forgotten(&put.session.as_ref().unwrap().client_id) => {
            refusal(ErrorCode::SessionExpired, 0)
        }
        Call::BatchWrite(batch) if is_forgotten(&batch.session.as_ref().unwrap().client_id) => {
            refused(batch, ErrorCode::SessionExpired)
        }
        Call::Watch(_) => watched(None),
        Call::LeaseAlive(_) => Reply::LeaseAlive(v1::LeaseKeepAliveResponse::default()),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.builder().environment(sleeper.environment()).connect().await.unwrap();
    client.put("k", "1").await.unwrap();
    let held = client.lock("l").acquire().await.unwrap();
    assert!(!held.is_lost());
    sleeper.sleep(Duration::from_secs(3_600));
    assert!(held.is_lost(), "known before any timer has fired");
    // Each of these calls has a deadline of five seconds.
    client.batch().put("k", "2").await.unwrap().remove(0).unwrap();
    client.put("k", "3").await.unwrap();
    let mut watch = client.watch("k").start().await.unwrap();
    assert_eq!(watch.next().await.unwrap().events.len(), 1);
    let lease = client.lease(LeaseId::new(5 << 60, 1));
    assert!(matches!(lease.renew().await, Err(Error::LeaseNotFound(_))));
    held.lost().await;
    client.lock("l").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_connections_were_forgotten_while_it_slept_makes_new_ones() {
    let sleeper = Sleeper::default();
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Watch(_), 0) => Reply::Watched(vec![Ok(v1::WatchResponse {
            created: true,
            resume_token: "t".into(),
            ..Default::default()
        })]),
        (Call::Watch(_), _) => watched(None),
        _ => Reply::Usual,
    })
    .await;
    let environment = Environment { net: Arc::new(sleeper.clone()), ..sleeper.environment() };
    let client = cluster.builder().environment(environment).connect().await.unwrap();
    let mut watch = client.watch("k").start().await.unwrap();
    // Open a connection to each node.
    for _ in 0..3 {
        client.get("k").level(ReadLevel::Follower).await.unwrap();
    }
    client.put("k", "1").await.unwrap();
    let before = cluster.puts().len();
    sleeper.sleep(Duration::from_secs(3_600));
    client.put("k", "2").await.unwrap();
    assert_eq!(cluster.puts().len(), before + 1);
    let event = holdfast_runtime::timeout(Duration::from_secs(30), watch.next()).await;
    assert_eq!(event.expect("the watch goes on").unwrap().events.len(), 1);
}
