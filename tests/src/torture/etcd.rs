//! Clients of the etcd API that send random transactions with every kind of operation. Their
//! answers are not checked in detail: the test is that all replicas reach the same state.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use holdfast_testkit::Random;
use holdfast_wire::etcd::etcdserverpb as pb;
use pb::compare::TargetUnion;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::request_op::Request as TxnOp;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tonic::Code;
use tonic::transport::Endpoint;

const KEYS: u64 = 100;
const LEASES: u64 = 8;
const STEPS_MAX: u64 = 6;
const DEPTH_MAX: u32 = 3;
/// One in this many values is long enough to be stored in a separate file.
const LONG_SHARE: u64 = 20;
const LONG_BYTES: usize = 40 << 10;
/// Reads and compactions go back up to this many revisions.
const PAST: u64 = 60;
/// Longest pause between two calls, in milliseconds.
const PAUSE_MAX_MS: u64 = 20;
/// Pause before the next call to a node that does not answer.
const RETRY: Duration = Duration::from_millis(50);

/// Running clients, one for each node.
pub(super) struct Traffic {
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<Result<usize>>>,
}

impl Traffic {
    /// Starts the clients. Each keeps its endpoint, even while the node is down.
    pub(super) fn start(endpoints: Vec<String>, seed: u64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let client = |(at, endpoint)| {
            let random = Random::new(seed.wrapping_add(at));
            tokio::spawn(work(endpoint, random, stop.clone()))
        };
        let clients = (1..).zip(endpoints).map(client).collect();
        Self { stop, clients }
    }

    /// Stops the clients; returns the number of answered calls.
    ///
    /// # Errors
    /// If a call failed with an error that no state of the keyspace explains.
    pub(super) async fn ended(self) -> Result<usize> {
        self.stop.store(true, Ordering::Relaxed);
        let mut answered = 0;
        for client in self.clients {
            answered += client.await??;
        }
        Ok(answered)
    }
}

async fn work(endpoint: String, mut random: Random, stop: Arc<AtomicBool>) -> Result<usize> {
    let channel = Endpoint::from_shared(format!("http://{endpoint}"))?.connect_lazy();
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(64 << 20);
    let mut leases = LeaseClient::new(channel);
    let (mut answered, mut newest) = (0, 1);
    while !stop.load(Ordering::Relaxed) {
        let id = 1 + random.below(LEASES) as i64;
        let told = match random.below(20) {
            0 => {
                let grant = pb::LeaseGrantRequest { id, ttl: 1 + random.below(5) as i64 };
                leases.lease_grant(grant).await.map(|told| told.into_inner().header)
            }
            1 => {
                let revoke = leases.lease_revoke(pb::LeaseRevokeRequest { id }).await;
                revoke.map(|told| told.into_inner().header)
            }
            2 => {
                let revision = past(&mut random, newest);
                let compact = pb::CompactionRequest { revision, physical: false };
                kv.compact(compact).await.map(|told| told.into_inner().header)
            }
            _ => kv.txn(txn(&mut random, newest, 1)).await.map(|told| told.into_inner().header),
        };
        match told {
            Ok(header) => newest = newest.max(header.unwrap_or_default().revision),
            // The node or a leader is temporarily unavailable.
            Err(status) if status.code() == Code::Unavailable || status.source().is_some() => {
                sleep(RETRY).await;
                continue;
            }
            Err(status) => match status.code() {
                Code::InvalidArgument | Code::NotFound => {}
                Code::FailedPrecondition | Code::OutOfRange => {}
                _ => bail!("a client of etcd at {endpoint} was told {status:?}"),
            },
        }
        answered += 1;
        sleep(Duration::from_millis(random.below(PAUSE_MAX_MS))).await;
    }
    Ok(answered)
}

fn past(random: &mut Random, newest: i64) -> i64 {
    (newest - random.below(PAST) as i64).max(1)
}

/// Returns a key, and the end of an interval that starts there, or an empty end for the key alone.
fn keys(random: &mut Random) -> (bytes::Bytes, bytes::Bytes) {
    let first = random.below(KEYS);
    let end = match random.chance(50) {
        true => format!("r/{:02}", first + 1 + random.below(9)),
        false => String::new(),
    };
    (format!("r/{first:02}").into(), end.into())
}

fn txn(random: &mut Random, newest: i64, depth: u32) -> pb::TxnRequest {
    let compare = (0..random.below(3)).map(|_| compare(random, newest)).collect();
    let mut steps =
        || (0..random.below(STEPS_MAX)).map(|_| step(random, newest, depth)).collect::<Vec<_>>();
    pb::TxnRequest { compare, success: steps(), failure: steps() }
}

fn compare(random: &mut Random, newest: i64) -> pb::Compare {
    let (key, range_end) = keys(random);
    let (target, union) = match random.below(5) {
        0 => (0, TargetUnion::Version(random.below(4) as i64)),
        1 => (1, TargetUnion::CreateRevision(past(random, newest))),
        2 => (2, TargetUnion::ModRevision(past(random, newest))),
        3 => (3, TargetUnion::Value(random.below(9).to_string().into())),
        _ => (4, TargetUnion::Lease(random.below(LEASES) as i64)),
    };
    let result = random.below(4) as i32;
    pb::Compare { result, target, key, range_end, target_union: Some(union) }
}

fn step(random: &mut Random, newest: i64, depth: u32) -> pb::RequestOp {
    let (key, range_end) = keys(random);
    let prev_kv = random.chance(50);
    let request = match random.below(10) {
        0 if depth < DEPTH_MAX => TxnOp::RequestTxn(txn(random, newest, depth + 1)),
        0..3 => TxnOp::RequestRange(pb::RangeRequest {
            key,
            range_end,
            limit: random.below(5) as i64,
            revision: if random.chance(30) { past(random, newest) } else { 0 },
            sort_order: random.below(3) as i32,
            sort_target: random.below(5) as i32,
            keys_only: random.chance(20),
            count_only: random.chance(20),
            ..Default::default()
        }),
        3..5 => TxnOp::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv }),
        _ => {
            let (ignore_value, ignore_lease) = (random.chance(10), random.chance(10));
            let is_long = random.below(LONG_SHARE) == 0;
            let value = random.below(9).to_string().repeat(if is_long { LONG_BYTES } else { 1 });
            let value = if ignore_value { String::new() } else { value }.into();
            let has_lease = !ignore_lease && random.chance(20);
            let lease = if has_lease { 1 + random.below(LEASES) as i64 } else { 0 };
            TxnOp::RequestPut(pb::PutRequest {
                key,
                value,
                lease,
                prev_kv,
                ignore_value,
                ignore_lease,
            })
        }
    };
    pb::RequestOp { request: Some(request) }
}
