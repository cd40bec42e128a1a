//! Transfers Raft snapshots between nodes, in rate-limited chunks and only a few at a time.
//!
//! The sender first *offers* the snapshot's header, and the receiver responds with the files that
//! it has from an earlier attempt. The sender then streams the header, the missing data and an end
//! marker. The receiver responds once it has installed the snapshot.
//!
//! A [`CongestionWindow`] limits the bytes in flight, so that chunks do not queue in front of
//! heartbeats on a slow link. The [`SnapshotThrottle`] lowers the rate of all transfers while they
//! slow down the disk.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::poll_fn;
use holdfast_env::lock::Mutex;
use holdfast_replica::{PeerError, SnapshotSource};
use holdfast_runtime::Pool;
use holdfast_wire::peer::v1::peer_client::PeerClient;
use holdfast_wire::peer::v1::snapshot_chunk::Body;
use holdfast_wire::peer::v1::{
    ReportRequest, SnapshotChunk, SnapshotData, SnapshotEnd, SnapshotHeader, SnapshotResult,
};
use prost::Message as _;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::inbound::{InboundHandler, SnapshotSink};
use super::introduce::handshake;
use super::link::PeerNode;
use super::snapshot_rate::{RateLimiters, SnapshotThrottle};
use super::timeouts::{self, RESPONSE_TIMEOUT};
use super::transport::{TransportOptions, TransportState};
use super::window::{CongestionWindow, PENDING_ACKS_MAX};
use holdfast_model::NodeId;

/// Size of one chunk. Chunks are smaller on a slow link.
const CHUNK_BYTES: usize = 256 * 1024;
/// Chunks read ahead of the network.
const CHUNKS_AHEAD: usize = 4;
/// Time to verify and install a received snapshot, in addition to its [`read_time`].
const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Bytes that even a slow disk reads in a second.
const DISK_BYTES_PER_SECOND: u64 = 4 * 1024 * 1024;

/// The limits that all snapshot transfers of the node share.
#[derive(Debug)]
pub(super) struct SnapshotLimits {
    /// Permits for outgoing snapshots.
    pub(super) send_permits: Arc<Semaphore>,
    /// Permits for incoming snapshots.
    pub(super) receive_permits: Arc<Semaphore>,
    /// The current rate. It is lowered while snapshots slow down the syncs of the journal, the
    /// write-ahead log of all replicas.
    throttle: Mutex<SnapshotThrottle>,
    /// The rate limiters of outgoing snapshots.
    sent: Mutex<RateLimiters>,
    /// Incoming snapshots are limited too, because several nodes may send at once, each at its own
    /// rate.
    received: Mutex<RateLimiters>,
}

impl SnapshotLimits {
    pub(super) fn new(options: &TransportOptions) -> Self {
        Self {
            send_permits: Arc::new(Semaphore::new(options.snapshots_out_max)),
            receive_permits: Arc::new(Semaphore::new(options.snapshots_in_max)),
            throttle: Mutex::new(SnapshotThrottle::new(options.snapshot_bytes_per_second)),
            sent: Mutex::default(),
            received: Mutex::default(),
        }
    }
}

impl super::Transport {
    /// Returns the percentage of their configured rates that snapshots and backups may use now.
    pub(crate) fn background_percent(&self) -> u64 {
        sample_journal(&self.inner);
        self.inner.snapshot_limits.throttle.lock().percent()
    }
}

/// Adapts the rate to the journal's sync latency, if that is due. Returns whether the journal is
/// filling up.
fn sample_journal(inner: &TransportState) -> bool {
    let now = inner.clock.monotonic();
    {
        let throttle = inner.snapshot_limits.throttle.lock();
        if !throttle.is_due(now) {
            return throttle.is_log_filling();
        }
    }
    // Reads the statistics of syncs without the lock, since they come from the journal and from
    // every replica.
    let syncs = inner.inbound.get().map(|inbound| inbound.journal_sync_stats());
    let mut throttle = inner.snapshot_limits.throttle.lock();
    if let Some(syncs) = syncs {
        throttle.adapt(now, syncs);
    }
    throttle.is_log_filling()
}

/// Charges `bytes` to `limiters`, and waits as long as the rate requires. The wait is shorter if
/// the sender's journal is filling up (`log_fills`), because its truncation waits for the snapshot.
async fn throttle(
    inner: &TransportState,
    limiters: &Mutex<RateLimiters>,
    bytes: usize,
    log_fills: bool,
) {
    let now = inner.clock.monotonic();
    let wait =
        inner.snapshot_limits.throttle.lock().charge(&mut limiters.lock(), now, bytes, log_fills);
    if !wait.is_zero() {
        holdfast_runtime::sleep(wait).await;
    }
}

/// Sends one snapshot to `node`, or the rest of it after an earlier transfer. Dropping the future
/// ends the transfer.
pub(super) async fn send(
    inner: &Arc<TransportState>,
    node: &PeerNode,
    header: SnapshotHeader,
    mut source: Box<dyn SnapshotSource>,
) -> Result<SnapshotResult, PeerError> {
    let address = node.address();
    let mut client = inner.dial(&address).map_err(PeerError::Unreachable)?;
    let attempt = handshake(inner, &mut client, inner.cluster(), node.id);
    timeouts::limit_response(attempt).await.map_err(PeerError::Unreachable)?;
    let offer = client.offer_snapshot(header.clone());
    let offer = holdfast_runtime::timeout(RESPONSE_TIMEOUT, offer).await;
    let offer = offer.map_err(|_| PeerError::Timeout)?.map_err(|status| refused(&status))?;
    source.resume(offer.into_inner().files);
    let install_timeout = INSTALL_TIMEOUT + read_time(&header) + RESPONSE_TIMEOUT;
    let (chunks, receiver) = mpsc::channel(CHUNKS_AHEAD);
    let first = SnapshotChunk { body: Some(Body::Header(header)) };
    let window = CongestionWindow::new(inner.clock.clone());
    window.set_acknowledging(true);
    // `pump` sends the chunks, and passes running totals of their bytes through `counts`. For each
    // total, `confirm` sends an empty request behind the chunks. Its response proves that they have
    // arrived, and frees the window.
    let (counts, unconfirmed) = mpsc::channel(PENDING_ACKS_MAX);
    let confirming = confirm(client.clone(), unconfirmed, &window);
    let pump = async {
        tokio::select! {
            biased;
            sent = pump(inner, first, source, chunks, &window, counts) => sent,
            () = confirming => Ok(()),
        }
    };
    let call = client.send_snapshot(ReceiverStream::new(receiver));
    Ok(until_one_fails(pump, call, install_timeout).await?.into_inner())
}

/// Reports to `window` when the bytes up to each of `counts` have arrived, until `counts` ends.
///
/// The receiver does not acknowledge chunks. But a request on the same connection queues behind
/// them, so its response serves as an acknowledgement. Every release rejects an empty report
/// request at once.
async fn confirm(
    client: PeerClient<Channel>,
    counts: mpsc::Receiver<u64>,
    window: &CongestionWindow,
) {
    let echo = |count| {
        let mut client = client.clone();
        async move {
            // If the connection has failed, so has the transfer.
            let _ = client.report(ReportRequest::default()).await;
            count
        }
    };
    let mut arrived = ReceiverStream::new(counts).map(echo).buffered(PENDING_ACKS_MAX);
    while let Some(count) = arrived.next().await {
        window.arrived(count);
    }
}

/// Returns the time that a slow disk needs to reread a received snapshot.
fn read_time(header: &SnapshotHeader) -> Duration {
    Duration::from_secs(header.total_bytes / DISK_BYTES_PER_SECOND)
}

/// Waits for the response of `call`, to which `pump` sends. A receiver that has stopped reading
/// would not respond either. So this fails if the pump does, or if there is no response within
/// `wait_max` after everything was sent.
async fn until_one_fails<T>(
    pump: impl Future<Output = Result<(), PeerError>>,
    call: impl Future<Output = Result<T, Status>>,
    wait_max: Duration,
) -> Result<T, PeerError> {
    let mut call = pin!(async { call.await.map_err(|status| refused(&status)) });
    tokio::select! {
        response = &mut call => return response,
        sent = pump => sent?,
    }
    holdfast_runtime::timeout(wait_max, call).await.unwrap_or(Err(PeerError::Timeout))
}

fn refused(status: &Status) -> PeerError {
    let reason = status.message().to_owned();
    match status.code() {
        Code::ResourceExhausted | Code::FailedPrecondition | Code::NotFound => {
            PeerError::Refused(reason)
        }
        _ => PeerError::Broken(reason),
    }
}

async fn pump(
    inner: &TransportState,
    first: SnapshotChunk,
    mut source: Box<dyn SnapshotSource>,
    chunks: mpsc::Sender<SnapshotChunk>,
    window: &CongestionWindow,
    counts: mpsc::Sender<u64>,
) -> Result<(), PeerError> {
    let mut next = first;
    loop {
        let is_last = matches!(next.body, Some(Body::End(_)));
        let bytes = next.encoded_len();
        let sent = holdfast_runtime::timeout(RESPONSE_TIMEOUT, chunks.send(next)).await;
        match sent {
            // The call has ended; its status says why.
            Ok(Err(_)) => return Ok(()),
            Err(_) => return Err(PeerError::Timeout),
            Ok(Ok(())) if is_last => return Ok(()),
            Ok(Ok(())) => {}
        }
        let count = window.sent(bytes);
        if count > 0 && counts.send(count).await.is_err() {
            return Ok(());
        }
        poll_fn(|context| window.poll_capacity(context)).await;
        let bytes_max = window.frame_bytes().min(CHUNK_BYTES);
        let (back, chunk) = inner
            .pool
            .run(move || {
                let chunk = source.next_chunk(bytes_max);
                (source, chunk)
            })
            .await
            .map_err(|e| PeerError::Broken(e.to_string()))?;
        source = back;
        let chunk =
            chunk.map_err(|e| PeerError::Broken(format!("cannot read the snapshot: {e}")))?;
        let body = match chunk {
            None => Body::End(SnapshotEnd {}),
            Some(data) => {
                let log_fills = sample_journal(inner);
                throttle(inner, &inner.snapshot_limits.sent, data.bytes.len(), log_fills).await;
                Body::Data(SnapshotData { log_fills, ..data })
            }
        };
        next = SnapshotChunk { body: Some(body) };
    }
}

/// Receives one snapshot, which must begin with its header.
pub(super) async fn receive(
    inner: &TransportState,
    inbound: Arc<dyn InboundHandler>,
    mut chunks: Streaming<SnapshotChunk>,
    check: impl FnOnce(&SnapshotHeader) -> Result<(), Status>,
) -> Result<SnapshotResult, Status> {
    let Ok(_slot) = inner.snapshot_limits.receive_permits.clone().try_acquire_owned() else {
        return Err(Status::resource_exhausted("too many snapshots are being received"));
    };
    let Some(Body::Header(header)) = next(&mut chunks).await? else {
        return Err(Status::invalid_argument("a snapshot must begin with its header"));
    };
    check(&header)?;
    let node = NodeId(header.from_node);
    let read_time = read_time(&header);
    let refusal = |r: holdfast_wire::peer::v1::Refusal| Status::failed_precondition(r.reason);
    // A disk that hangs may block its own transfer, but must not hold the slots at both ends.
    let late = |_| Status::deadline_exceeded("timed out writing a snapshot chunk to disk");
    let begun = holdfast_runtime::timeout(RESPONSE_TIMEOUT, inbound.begin_snapshot(node, header));
    let mut sink = begun.await.map_err(late)?.map_err(refusal)?;
    loop {
        match next(&mut chunks).await? {
            Some(Body::Data(data)) => {
                let (bytes, log_fills) = (data.bytes.len(), data.log_fills);
                let writing = write(&inner.pool, sink, data);
                let written = holdfast_runtime::timeout(RESPONSE_TIMEOUT, writing);
                sink = written.await.map_err(late)??;
                sample_journal(inner);
                // This slows the sender down, because the window of its stream stays full
                // meanwhile.
                throttle(inner, &inner.snapshot_limits.received, bytes, log_fills).await;
            }
            Some(Body::End(_)) => break,
            Some(Body::Header(_)) | None => {
                return Err(Status::aborted("the snapshot ended before its end marker"));
            }
        }
    }
    // `defect!` is true only if a test enables this seeded bug: the timeout is far too short.
    let is_early = holdfast_env::defect!(INSTALL_GIVEN_UP_EARLY);
    let time = if is_early { INSTALL_TIMEOUT / 100 } else { INSTALL_TIMEOUT + read_time };
    holdfast_runtime::timeout(time, sink.finish())
        .await
        .map_err(|_| Status::deadline_exceeded("timed out installing the snapshot"))?
        .map_err(refusal)
}

async fn next(chunks: &mut Streaming<SnapshotChunk>) -> Result<Option<Body>, Status> {
    let chunk = holdfast_runtime::timeout(RESPONSE_TIMEOUT, chunks.message())
        .await
        .map_err(|_| Status::deadline_exceeded("timed out waiting for a snapshot chunk"))??;
    Ok(chunk.and_then(|c| c.body))
}

async fn write(
    pool: &Pool,
    mut sink: Box<dyn SnapshotSink>,
    data: SnapshotData,
) -> Result<Box<dyn SnapshotSink>, Status> {
    pool.run(move || sink.write(data).map(|()| sink))
        .await
        .map_err(|e| Status::unavailable(e.to_string()))?
        .map_err(|e| Status::aborted(format!("snapshot chunk rejected: {e}")))
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_that_its_receiver_does_not_take_ends_without_an_answer() {
        let minute = Duration::from_secs(60);
        let silence = pending::<Result<(), Status>>;
        let sent = until_one_fails(ready(Err(PeerError::Timeout)), silence(), minute);
        assert_eq!(sent.now_or_never(), Some(Err(PeerError::Timeout)));
        let refusal = ready(Err::<(), _>(Status::not_found("no such replica")));
        let sent = until_one_fails(pending(), refusal, minute);
        let reason = "no such replica".to_owned();
        assert_eq!(sent.now_or_never(), Some(Err(PeerError::Refused(reason))));
        // Everything that was sent fits into the windows of the connection.
        let sent = until_one_fails(ready(Ok(())), silence(), minute);
        let ended = holdfast_runtime::timeout(2 * minute, sent).await;
        assert_eq!(ended.expect("the wait ends"), Err(PeerError::Timeout));
    }
}
