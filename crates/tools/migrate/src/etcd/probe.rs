//! Probes whether a member of etcd still responds at an address, so that a migration knows when
//! etcd has stopped. The result is a [`ProbeOutcome`]: `Member` with its revision, `OtherCluster`
//! with the ID of another cluster (0 if either is unknown), `Closed` if nothing accepts
//! connections, or `Unclear` with the error. The other cluster is usually Holdfast, whose keyspace
//! is *suspended* (rejects clients) until the migration finishes.
//!
//! Each probe opens new connections, because an old one would not follow a change of DNS or of a
//! forwarder (a TCP proxy). Only a refused or closed connection, or the response of another
//! cluster, counts as proof that no member accepts new clients there.

use std::io;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use holdfast_runtime::{sleep, timeout};
use holdfast_wire::etcd::etcdserverpb::cluster_client::ClusterClient;
use holdfast_wire::etcd::etcdserverpb::{MemberListRequest, ResponseHeader, WatchCreateRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::{Request, Status};

use super::ProbeOutcome;
use super::link::{self, Address, describe};
use super::shutdown::ShutdownMonitor;

const PROBE_MAX: Duration = Duration::from_secs(3);
/// The period at which a stream that is kept repeats its request, to show that the member is alive.
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(1);
/// The preface of an HTTP/2 client with empty settings, to which every server responds.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Probes `address`. If a member responds, `monitor` may keep its stream to detect when it exits.
/// `alias` dials the same address, but with the TLS server name under which Holdfast serves the
/// keyspace. If the handshake fails, it shows whether Holdfast has taken over the address.
pub async fn probe(
    address: &Address,
    alias: Option<Address>,
    cluster_id: u64,
    monitor: Option<&ShutdownMonitor>,
) -> ProbeOutcome {
    let probe = async {
        match await_first_byte(address).await {
            Ok(()) => identify(address, cluster_id, monitor).await,
            Err(error) if is_closed(&error) => ProbeOutcome::Closed,
            Err(error) => {
                if let Some(alias) = alias.filter(|_| error.kind() == io::ErrorKind::InvalidData)
                    && let ProbeOutcome::OtherCluster(_) = identify(&alias, cluster_id, None).await
                {
                    // Omit the ID: it would suggest that clients reach the keyspace, although their
                    // handshake fails.
                    return ProbeOutcome::OtherCluster(0);
                }
                ProbeOutcome::Unclear(error.to_string())
            }
        }
    };
    let timed_out =
        |_| ProbeOutcome::Unclear(format!("no response within {} s", PROBE_MAX.as_secs()));
    timeout(PROBE_MAX, probe).await.unwrap_or_else(timed_out)
}

/// Waits for the first byte of a server. A forwarder without a target accepts, and then closes.
async fn await_first_byte(address: &Address) -> io::Result<()> {
    let mut stream = address.net.connect(&address.authority).await?;
    stream.write_all(PREFACE).await?;
    stream.flush().await?;
    stream.read_u8().await.map(drop)
}

fn is_closed(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), ConnectionRefused | ConnectionReset | BrokenPipe | UnexpectedEof)
}

/// Requests the cluster ID. The response to a watch has it even if the caller has no token. If the
/// stream fails, as it does at a learner or a node without a leader, the member list is tried.
async fn identify(
    address: &Address,
    cluster_id: u64,
    monitor: Option<&ShutdownMonitor>,
) -> ProbeOutcome {
    let classify = |header: Option<ResponseHeader>| {
        header.filter(|header| header.cluster_id != 0).map(|header| match header.cluster_id {
            id if id == cluster_id => ProbeOutcome::Member(header.revision.cast_unsigned()),
            id => ProbeOutcome::OtherCluster(id),
        })
    };
    let channel = address.channel();
    let watched = async {
        // Both servers reject an empty interval at once, without reading anything.
        let (key, range_end) = ("b".into(), "a".into());
        let create = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
        let heartbeats = stream::repeat(create.clone()).then(|create| async {
            sleep(HEARTBEAT_PERIOD).await;
            create
        });
        let creates = stream::iter([create]).chain(heartbeats);
        let mut stream = link::watch(channel.clone(), creates, Request::new(())).await?;
        let probe_outcome =
            classify(stream.next().await.transpose()?.and_then(|first| first.header));
        if let (Some(ProbeOutcome::Member(_)), Some(monitor)) = (&probe_outcome, monitor) {
            monitor.offer(&address.url, stream);
        }
        probe_outcome.ok_or_else(|| Status::unknown("the response has no cluster ID"))
    };
    let failure = match watched.await {
        Ok(probe_outcome) => return probe_outcome,
        Err(status) if is_of_suspended_keyspace(&status) => return ProbeOutcome::OtherCluster(0),
        Err(status) => status,
    };
    match ClusterClient::new(channel).member_list(MemberListRequest::default()).await {
        Ok(listed) => classify(listed.into_inner().header),
        Err(status) => is_of_suspended_keyspace(&status).then_some(ProbeOutcome::OtherCluster(0)),
    }
    .unwrap_or_else(|| match failure.message().contains("learner") {
        true => ProbeOutcome::Member(0),
        false => ProbeOutcome::Unclear(describe(&failure)),
    })
}

/// etcd has no keyspaces, so only Holdfast sends this error.
fn is_of_suspended_keyspace(status: &Status) -> bool {
    // Nodes before version 0.4.0 send only this text.
    status.metadata().contains_key(holdfast_wire::SUSPENDED_KEY)
        || status.message().contains("keyspace") && status.message().contains("suspended")
}
