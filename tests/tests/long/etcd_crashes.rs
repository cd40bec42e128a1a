//! Clients of the etcd API while nodes are killed: compacted history, and watches.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use holdfast_tests::{Cluster, Options, scenario, until};
use holdfast_wire::etcd::etcdserverpb::request_op::Request as Step;
use holdfast_wire::etcd::etcdserverpb::watch_client::WatchClient;
use holdfast_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use holdfast_wire::etcd::etcdserverpb::{
    CompactionRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchProgressRequest, WatchResponse,
};
use holdfast_wire::etcd::mvccpb::event::EventType;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use crate::support::etcd::{channel, kv, next, one, put, request};

/// Number of watches in the test with a leader's death, of streams that they share, and of keys per
/// watch.
const WATCHES: usize = 1_000;
const STREAMS: usize = 4;
const KEYS_EACH: usize = 3;
/// Number of writers in that test.
const WRITERS: usize = 32;
/// Pause before a failed attempt is repeated.
const PAUSE: Duration = Duration::from_millis(50);

#[test]
fn a_killed_node_leads_again_after_reads_at_revisions_that_were_compacted_since() {
    // Small memtables, so that only a part of the writes is in tables when the node is killed.
    let options = Options::single().set("engine.memtable_bytes=1048576");
    scenario(options, async |cluster| {
        let step = |step| RequestOp { request: Some(step) };
        let value = "x".repeat(8 << 10);
        for round in 0..5 {
            let mut client = kv(&cluster.node(1).client).await?;
            let mut revision = 0;
            for _ in 0..12 {
                let put = |i| step(Step::RequestPut(put(&format!("k{i:03}"), &value)));
                let txn = TxnRequest { success: (0..100).map(put).collect(), ..Default::default() };
                let written = client.txn(txn).await?.into_inner();
                revision = written.header.context("no header")?.revision;
            }
            let old = RangeRequest { revision: revision - 9, ..one("k001") };
            let steps = [Step::RequestPut(put("z", "1")), Step::RequestRange(old)];
            let success = steps.into_iter().map(step).collect();
            client.txn(TxnRequest { success, ..Default::default() }).await?;
            client.compact(CompactionRequest { revision, physical: false }).await?;
            // Compactions of the engine continue for a while, so each round is interrupted at
            // another point.
            tokio::time::sleep(Duration::from_millis(round * 700)).await;
            cluster.node_mut(1).kill()?;
            cluster.node_mut(1).start()?;
            let address = cluster.node(1).client.clone();
            until(async || {
                kv(&address).await?.put(put("alive", "1")).await?;
                Ok(())
            })
            .await?;
        }
        Ok(())
    });
}

/// Returns the key with this number; the keys of a watch are adjacent.
fn key(n: usize) -> String {
    format!("w/{:04}/{}", n / KEYS_EACH, n % KEYS_EACH)
}

/// A change: the key, whether it was a put, and the revision.
type Change = (String, bool, i64);

/// A stream of watches that is reopened at another node whenever it breaks.
struct Follower {
    endpoints: Vec<String>,
    /// Index of the current node.
    at: usize,
    /// The interval of every watch, and the changes it has received.
    watches: Vec<((String, String), Vec<Change>)>,
    /// The first revision wanted.
    from: i64,
    /// The last revision wanted; 0 until it is known.
    until: watch::Receiver<i64>,
}

impl Follower {
    /// Follows the stream to the end; returns the changes that every watch received.
    async fn run(mut self) -> Result<Vec<Vec<Change>>> {
        loop {
            match self.follow().await {
                Ok(()) => return Ok(self.watches.into_iter().map(|(_, told)| told).collect()),
                Err(error) if error.downcast_ref::<Broken>().is_some() => {
                    self.at = (self.at + 1) % self.endpoints.len();
                    tokio::time::sleep(PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Follows one stream until it breaks or every watch has reached the end.
    async fn follow(&mut self) -> Result<()> {
        let (requests, receiver) = mpsc::channel(WATCHES);
        let broken = |_| Broken;
        let channel = channel(&self.endpoints[self.at]).await.map_err(|_| Broken)?;
        let mut client = WatchClient::new(channel).max_decoding_message_size(64 << 20);
        for (n, ((key, range_end), told)) in self.watches.iter().enumerate() {
            let last = told.last().map_or(self.from, |(_, _, revision)| revision + 1);
            let create = WatchCreateRequest {
                key: key.clone().into(),
                range_end: range_end.clone().into(),
                start_revision: last,
                watch_id: n as i64 + 1,
                ..Default::default()
            };
            requests.send(request(RequestUnion::CreateRequest(create))).await?;
        }
        let opened = client.watch(ReceiverStream::new(receiver)).await;
        let mut answers = opened.map_err(|_| Broken)?.into_inner();
        let mut until = self.until.clone();
        let mut look = tokio::time::interval(Duration::from_secs(1));
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                answer = next(&mut answers) => {
                    let answer = answer.map_err(broken)?;
                    let end = *until.borrow_and_update();
                    let revision = answer.header.as_ref().map_or(0, |header| header.revision);
                    if answer.watch_id == -1 && end != 0 && revision >= end {
                        return Ok(());
                    }
                    self.take(answer)?;
                }
                _ = look.tick() => {
                    let asked = RequestUnion::ProgressRequest(WatchProgressRequest {});
                    requests.send(request(asked)).await.map_err(|_| Broken)?;
                }
            }
        }
    }

    fn take(&mut self, answer: WatchResponse) -> Result<()> {
        ensure!(!answer.canceled, "{answer:?}");
        let Ok(n) = usize::try_from(answer.watch_id - 1) else { return Ok(()) };
        let (_, told) = self.watches.get_mut(n).context("nobody asked for this watch")?;
        for event in answer.events {
            let is_put = event.r#type() == EventType::Put;
            let kv = event.kv.context("an event without its key")?;
            told.push((String::from_utf8(kv.key.to_vec())?, is_put, kv.mod_revision));
        }
        Ok(())
    }
}

/// The stream broke, or could not be opened.
#[derive(Debug)]
struct Broken;

impl std::fmt::Display for Broken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the stream broke")
    }
}

impl std::error::Error for Broken {}

/// Puts its share of the keys, retrying each until it succeeds; reports every success to `done`.
async fn write(endpoints: Vec<String>, first: usize, done: mpsc::Sender<()>) -> Result<()> {
    let mut at = first % endpoints.len();
    let mut client = None;
    for n in (first..WATCHES * KEYS_EACH).step_by(WRITERS) {
        loop {
            if client.is_none() {
                client = kv(&endpoints[at]).await.ok();
            }
            let answer = match &mut client {
                Some(client) => client.put(put(&key(n), "x")).await.ok(),
                None => None,
            };
            if answer.is_some() {
                break;
            }
            client = None;
            at = (at + 1) % endpoints.len();
            tokio::time::sleep(PAUSE).await;
        }
        done.send(()).await?;
    }
    Ok(())
}

/// Returns all changes, as a single watch reports them from the beginning.
async fn history(endpoints: &[String], from: i64, until: i64) -> Result<Vec<Change>> {
    let follower = Follower {
        endpoints: endpoints.to_vec(),
        at: 0,
        watches: vec![(("w/".into(), "w0".into()), Vec::new())],
        from,
        until: watch::Sender::new(until).subscribe(),
    };
    let mut told = follower.run().await?;
    told.pop().context("one watch")
}

async fn kill_the_leader(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.client().await?;
    let map = client.map();
    let range = map.ranges_of("etcd")?.first().context("one range")?.id.0;
    let leader = until(async || cluster.leader(range).await).await?;
    cluster.node_mut(leader).kill()
}

#[test]
fn a_thousand_watches_miss_nothing_and_repeat_nothing_when_their_leader_dies() {
    scenario(Options::nodes(3), async |cluster| {
        let endpoints = cluster.endpoints();
        let begin = kv(&endpoints[0]).await?.range(one("w/")).await?.into_inner();
        let from = begin.header.context("no header")?.revision + 1;
        let (end, last) = watch::channel(0);
        let mut followers = Vec::new();
        for stream in 0..STREAMS {
            let of = |n: usize| ((format!("w/{n:04}/"), format!("w/{n:04}0")), Vec::new());
            let watches = (stream..WATCHES).step_by(STREAMS).map(of).collect();
            let (endpoints, until) = (endpoints.clone(), last.clone());
            let follower = Follower { endpoints, at: stream % 3, watches, from, until };
            followers.push(tokio::spawn(follower.run()));
        }
        let (done, mut acknowledged) = mpsc::channel(WRITERS);
        let writers: Vec<_> = (0..WRITERS)
            .map(|first| tokio::spawn(write(endpoints.clone(), first, done.clone())))
            .collect();
        drop(done);
        let mut count = 0;
        while acknowledged.recv().await.is_some() {
            count += 1;
            if count == WATCHES * KEYS_EACH / 3 {
                kill_the_leader(cluster).await?;
            }
        }
        for writer in writers {
            writer.await??;
        }
        ensure!(count == WATCHES * KEYS_EACH, "{count} were acknowledged");
        let last = until(async || {
            for endpoint in &endpoints {
                let Ok(mut client) = kv(endpoint).await else { continue };
                if let Ok(found) = client.range(one("w/")).await {
                    return found.into_inner().header.context("no header");
                }
            }
            bail!("nobody answers")
        });
        let last = last.await?.revision;
        end.send(last)?;
        let mut expected: BTreeMap<usize, Vec<Change>> = BTreeMap::new();
        for change in history(&endpoints, from, last).await? {
            let n = change.0.get(2..6).context("a key of ours")?.parse()?;
            expected.entry(n).or_default().push(change);
        }
        for (stream, follower) in followers.into_iter().enumerate() {
            for (told, n) in follower.await??.into_iter().zip((stream..).step_by(STREAMS)) {
                let expected = expected.remove(&n).unwrap_or_default();
                ensure!(expected.len() >= KEYS_EACH, "watch {n}: {expected:?}");
                ensure!(told == expected, "watch {n} was told {told:?}, not {expected:?}");
            }
        }
        ensure!(expected.is_empty(), "{} intervals nobody watched", expected.len());
        Ok(())
    });
}
