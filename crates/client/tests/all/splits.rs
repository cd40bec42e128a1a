//! Tests of ranges that split, against nodes that follow the rules for sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use holdfast_client::{Client, Error, KeyspaceChanges, ReadLevel, ReadPoint, SplitChanges, Splits};
use holdfast_model::{
    ClusterMap, KeyspaceId, RangeDescriptor, RangeEpoch, RangeId, Span, position,
};
use holdfast_wire::v1::{self, ErrorCode, ErrorInfo};
use parking_lot::Mutex;

use crate::mock::{Call, Cluster, Reply, refusal, unknown};
use crate::simulated::{MemoryNet, environment, until};

/// The range that most tests split, and the id of the first child.
const PARENT: RangeId = RangeId(1);
const CHILD: RangeId = RangeId(100);

#[derive(Clone, Default)]
struct Session {
    watermark: u64,
    results: BTreeSet<u64>,
    is_inherited: bool,
}

/// The true state of the ranges. Children stay young.
#[derive(Default)]
struct Ring {
    map: ClusterMap,
    /// The map that nodes send.
    published: Arc<Mutex<ClusterMap>>,
    children: u64,
    sessions: BTreeMap<(RangeId, Bytes), Session>,
    executed: BTreeMap<Bytes, u32>,
    /// The number of writes that were refused because of their session.
    refused: u32,
}

impl Ring {
    fn plan(&mut self, id: RangeId) {
        let parent = self.map.ranges.get_mut(&id).unwrap();
        parent.child = Some(Box::new(RangeDescriptor {
            id: RangeId(CHILD.0 + self.children),
            span: parent.span.halves().unwrap().1,
            epoch: RangeEpoch(parent.epoch.0 + 1),
            ..parent.clone()
        }));
        self.children += 1;
    }

    /// Carries out the planned split of a range.
    fn apply(&mut self, id: RangeId) {
        let child = self.map.ranges[&id].child.clone().unwrap();
        assert!(self.map.anticipate_split(id, child.epoch));
        let own = self.sessions.iter().filter(|((range, _), _)| *range == id);
        let copy = |((_, client), session): (&(RangeId, Bytes), &Session)| {
            ((child.id, client.clone()), Session { is_inherited: true, ..session.clone() })
        };
        let copies: Vec<_> = own.map(copy).collect();
        self.sessions.extend(copies);
    }

    fn publish(&mut self) {
        self.map.revision.0 += 1;
        *self.published.lock() = self.map.clone();
    }

    fn split(&mut self, id: RangeId) {
        self.plan(id);
        self.apply(id);
        self.publish();
    }

    /// Gives the name of the keyspace to another one, whose ranges have no sessions.
    fn replace(&mut self) {
        let old = self.map.ranges[&PARENT].keyspace;
        let keyspace = KeyspaceId(old.0 + 1_000);
        for one in self.map.keyspaces.values_mut().filter(|one| one.id == old) {
            one.id = keyspace;
        }
        for range in self.map.ranges.clone().into_values().filter(|one| one.keyspace == old) {
            self.map.remove_range(range.id);
            let id = RangeId(range.id.0 + 1_000);
            self.map.put_range(RangeDescriptor { id, keyspace, ..range });
        }
        self.publish();
    }

    fn header(&self, id: RangeId) -> Option<v1::Header> {
        let range_epoch = self.map.ranges[&id].epoch.0;
        Some(v1::Header { range_id: id.0, range_epoch, ..Default::default() })
    }

    fn owner(&self, key: &[u8]) -> RangeId {
        self.map.lookup("", position(key)).unwrap().id
    }

    /// Executes a write unless it has a result. Returns whether its session admits it.
    fn write(&mut self, range: RangeId, tag: &v1::SessionTag, seq: u64, key: &Bytes) -> bool {
        let session = self.sessions.get_mut(&(range, tag.client_id.clone()));
        let Some(session) = session.filter(|session| seq >= session.watermark) else {
            self.refused += 1;
            return false;
        };
        session.watermark = session.watermark.max(tag.watermark);
        if session.results.insert(seq) {
            *self.executed.entry(key.clone()).or_default() += 1;
        }
        true
    }

    fn write_item(&mut self, tag: &v1::SessionTag, item: &v1::BatchWriteItem) -> bool {
        let Some(v1::batch_write_item::Operation::Put(put)) = &item.operation else { panic!() };
        self.write(self.owner(&put.key), tag, item.seq, &put.key)
    }

    fn serve(&mut self, call: &Call) -> Reply {
        let expired = || refusal(ErrorCode::SessionExpired, 0);
        match call {
            Call::Open(open) => {
                let id = RangeId(open.range_id);
                match self.sessions.entry((id, open.client_id.clone())).or_default().is_inherited {
                    true => expired(),
                    false => Reply::Session(self.header(id)),
                }
            }
            Call::SessionAlive(alive) => {
                let id = RangeId(alive.range_id);
                let session = self.sessions.get_mut(&(id, alive.client_id.clone())).unwrap();
                session.watermark = session.watermark.max(alive.watermark);
                Reply::Session(self.header(id))
            }
            Call::Put(put) => {
                let (range, tag) = (self.owner(&put.key), put.session.as_ref().unwrap());
                let header = self.header(range);
                let response = v1::PutResponse { header, applied: true, ..Default::default() };
                match self.write(range, tag, tag.seq, &put.key) {
                    true => Reply::Put(response),
                    false => expired(),
                }
            }
            Call::BatchWrite(batch) => {
                let tag = batch.session.as_ref().unwrap();
                let info = ErrorInfo { code: ErrorCode::SessionExpired.into(), ..<_>::default() };
                let refused = v1::ItemStatus { grpc_code: 9, error: Some(info) };
                let result = |item| {
                    let status = (!self.write_item(tag, item)).then(|| refused.clone());
                    v1::BatchWriteResult { applied: true, status, ..Default::default() }
                };
                let results = batch.items.iter().map(result).collect();
                Reply::BatchWrite(v1::BatchWriteResponse { results, ..Default::default() })
            }
            Call::Delete(delete) => {
                let tag = delete.session.as_ref().unwrap();
                for range in self.map.ranges.keys().copied().collect::<Vec<_>>() {
                    self.write(range, tag, tag.seq, &delete.key);
                }
                Reply::Usual
            }
            _ => Reply::Usual,
        }
    }
}

type Shared = Arc<Mutex<Ring>>;

/// Starts nodes that ask `handler` with each request and the number of earlier ones of its kind.
async fn start(
    handler: impl Fn(&mut Ring, &Call, usize) -> Reply + Send + Sync + 'static,
) -> (Cluster, Shared, Client) {
    let ring = Shared::default();
    let served = ring.clone();
    let cluster = Cluster::start(move |_, call, before| handler(&mut served.lock(), call, before));
    let cluster = cluster.await;
    {
        let mut ring = ring.lock();
        (ring.map, ring.published) = (cluster.map.lock().clone(), cluster.map.clone());
        ring.map.keyspaces.values_mut().for_each(|keyspace| keyspace.splits = Splits::Manual);
        ring.publish();
    }
    let client = cluster.client().await;
    (cluster, ring, client)
}

async fn start_plain() -> (Cluster, Shared, Client) {
    start(|ring, call, _| ring.serve(call)).await
}

/// Returns `count` keys of the lower and of the upper half of [`PARENT`].
fn halves(count: usize) -> [Vec<Bytes>; 2] {
    let (lower, upper) = Span::split_ring(crate::mock::RANGES)[0].halves().unwrap();
    [lower, upper].map(|span| {
        let keys = (0..).map(|number| Bytes::from(format!("k{number}")));
        keys.filter(|key| span.contains(position(key))).take(count).collect()
    })
}

fn upper_key() -> Bytes {
    halves(1)[1][0].clone()
}

fn opened(cluster: &Cluster) -> Vec<RangeId> {
    let opens = cluster.asked(|call| match call {
        Call::Open(open) => Some(RangeId(open.range_id)),
        _ => None,
    });
    opens.into_iter().map(|(_, range)| range).collect()
}

/// Checks that `count` keys were written once each, and that no session was missing or stale.
fn assert_written_once(ring: &Shared, count: usize) {
    let ring = ring.lock();
    assert!(ring.executed.values().all(|times| *times == 1), "{:?}", ring.executed);
    assert_eq!((ring.executed.len(), ring.refused), (count, 0));
}

#[tokio::test(start_paused = true)]
async fn session_opened_after_a_split_leads_to_the_planned_child_until_it_is_published() {
    let (cluster, ring, client) = start_plain().await;
    ring.lock().plan(PARENT);
    ring.lock().publish();
    client.cluster().map().await.unwrap();
    ring.lock().apply(PARENT);
    let [_, upper] = halves(2);
    client.put(upper[0].clone(), "v").await.unwrap();
    assert_eq!(opened(&cluster), [PARENT, CHILD]);

    cluster.map.lock().revision.0 += 1;
    let map = client.cluster().map().await.unwrap();
    assert!(!map.ranges.contains_key(&CHILD), "callers get the published map");
    client.put(upper[1].clone(), "v").await.unwrap();
    assert_eq!(opened(&cluster), [PARENT, CHILD]);
    assert_written_once(&ring, 2);
}

#[tokio::test(start_paused = true)]
async fn session_opened_after_a_split_waits_for_a_map_that_shows_it() {
    let (cluster, ring, client) = start_plain().await;
    ring.lock().split(PARENT);
    client.put(upper_key(), "v").await.unwrap();
    assert_eq!(opened(&cluster), [PARENT, CHILD]);
    assert_written_once(&ring, 1);
}

#[tokio::test(start_paused = true)]
async fn write_draws_another_id_if_its_session_is_refused_after_an_attempt_without_a_response() {
    let (_cluster, ring, client) = start(|ring, call, before| match (call, before) {
        (Call::Open(_), 0) => unknown(),
        (Call::Open(_), 1) => refusal(ErrorCode::SessionExpired, 0),
        _ => ring.serve(call),
    })
    .await;
    client.put(upper_key(), "v").await.unwrap();
    assert_written_once(&ring, 1);
}

#[tokio::test(start_paused = true)]
async fn retry_keeps_its_result_at_the_child_although_later_writes_pass_it() {
    let (cluster, ring, client) = start(|ring, call, before| match call {
        Call::Put(put) if before == 0 => {
            ring.serve(call);
            ring.split(ring.owner(&put.key));
            unknown()
        }
        Call::Put(put) if put.value == "first" && ring.executed.len() == 1 => unknown(),
        _ => ring.serve(call),
    })
    .await;
    let [_, upper] = halves(2);
    let later = async {
        while !client.cluster().map().await.unwrap().ranges.contains_key(&CHILD) {}
        client.put(upper[1].clone(), "later").await
    };
    let (first, later) = tokio::join!(client.put(upper[0].clone(), "first").send(), later);
    assert!(first.is_ok() && later.is_ok(), "{first:?} {later:?}");
    assert_written_once(&ring, 2);
    assert_eq!(opened(&cluster), [PARENT, CHILD], "the inherited id is not even tried");
}

#[tokio::test(start_paused = true)]
async fn write_whose_session_opens_while_the_map_changes_is_numbered_at_the_child() {
    let (cluster, ring, client) = start_plain().await;
    let mut put = Box::pin(client.put(upper_key(), "v").send());
    // The response cannot arrive between the check and the poll, which share the lock.
    let mut is_opened = || {
        let ring = ring.lock();
        !ring.sessions.is_empty() || (&mut put).now_or_never().is_some()
    };
    until(|| is_opened().then_some(())).await;
    ring.lock().split(PARENT);
    client.cluster().map().await.unwrap();
    put.await.unwrap();
    assert_eq!(opened(&cluster), [PARENT, CHILD, CHILD], "the child has inherited the first id");
    assert_written_once(&ring, 1);
}

#[tokio::test(start_paused = true)]
async fn write_that_was_given_up_before_a_split_cannot_undo_a_batch_at_the_child() {
    let (cluster, ring, client) = start(|ring, call, _| match call {
        Call::Put(_) => unknown(),
        _ => ring.serve(call),
    })
    .await;
    client.open_session(&upper_key()).await.unwrap();
    let put = client.put(upper_key(), "old").deadline(Duration::from_millis(200)).await;
    assert!(put.unwrap_err().is_unknown());
    ring.lock().split(PARENT);
    // The next session is fenced at the parent first, which is too late for the child.
    client.set_token("").unwrap();
    client.batch().put(upper_key(), "new").await.unwrap().remove(0).unwrap();
    assert_written_once(&ring, 1);
    let (_, late) = cluster.puts().remove(0);
    assert!(matches!(ring.lock().serve(&Call::Put(late)), Reply::Refuse(_)));
}

#[tokio::test(start_paused = true)]
async fn batch_that_a_split_overtakes_is_numbered_in_the_sessions_of_both_halves() {
    let (cluster, ring, client) = start_plain().await;
    ring.lock().split(PARENT);
    let keys = halves(3).concat();
    let batch = keys.into_iter().fold(client.batch(), |batch, key| batch.put(key, "v"));
    assert!(batch.await.unwrap().iter().all(Result::is_ok));
    assert_eq!(opened(&cluster), [PARENT, CHILD]);
    assert_written_once(&ring, 6);
}

#[tokio::test(start_paused = true)]
async fn write_succeeds_although_its_range_splits_after_each_of_ten_opens() {
    let (_cluster, ring, client) = start(|ring, call, before| {
        let reply = ring.serve(call);
        if matches!(call, Call::Open(_)) && before < 10 {
            ring.split(ring.owner(b"k"));
            return unknown();
        }
        reply
    })
    .await;
    client.with_deadline(Duration::from_secs(30)).unwrap().put("k", "v").await.unwrap();
    assert_eq!(ring.lock().children, 10);
    assert_written_once(&ring, 1);
}

#[tokio::test(start_paused = true)]
async fn prefix_deletion_reaches_every_range_although_they_split_while_sessions_open() {
    let (_cluster, ring, client) = start(|ring, call, before| {
        if let Call::Open(open) = call
            && before < 40
            && before % 3 != 2
        {
            // The child either lacks the session or inherits it.
            let reply = (before % 3 == 0).then(|| ring.serve(call));
            ring.split(RangeId(open.range_id));
            return reply.unwrap_or_else(|| ring.serve(call));
        }
        ring.serve(call)
    })
    .await;
    client.delete_prefix("k").await.unwrap();
    let ring = ring.lock();
    assert!(ring.children > 4, "{}", ring.children);
    assert_eq!((ring.executed[&b"k"[..]] as usize, ring.refused), (ring.map.ranges.len(), 0));
}

#[tokio::test(start_paused = true)]
async fn prefix_deletion_does_not_take_a_replaced_keyspace_for_an_inherited_session() {
    let (_cluster, ring, client) = start(|ring, call, _| match call {
        Call::Open(open) if !ring.map.ranges.contains_key(&RangeId(open.range_id)) => {
            refusal(ErrorCode::SessionExpired, 0)
        }
        _ => {
            let refused = ring.refused;
            let reply = ring.serve(call);
            if ring.refused > refused { refusal(ErrorCode::SessionExpired, 0) } else { reply }
        }
    })
    .await;
    client.delete_prefix("a").await.unwrap();
    ring.lock().replace();
    client.delete_prefix("b").await.unwrap();
    let ring = ring.lock();
    assert_eq!(ring.executed[&b"b"[..]] as usize, ring.map.ranges.len());
}

#[tokio::test(start_paused = true)]
async fn entry_of_a_child_expires_by_the_clock_of_the_parent_that_was_scanned() {
    let (_cluster, ring, client) = start(|_, _, _| {
        let points = vec![v1::ReadPoint { revision: 1, clock_ms: 60_000, range_id: PARENT.0 }];
        let entry = v1::Entry { key: upper_key(), expires_at_ms: 130_000, ..Default::default() };
        let page = v1::ScanResponse { entries: vec![entry], points, ..Default::default() };
        Reply::Pages(vec![Ok(page)])
    })
    .await;
    let begun = environment(MemoryNet).clock.wall().as_millis();
    let mut scan = client.scan("").start().unwrap();
    let entry = scan.next().await.unwrap().unwrap();
    ring.lock().split(PARENT);
    client.cluster().map().await.unwrap();
    assert!(u128::from(scan.expires_at_wall_ms(&entry).unwrap()) >= begun + 70_000);
}

#[tokio::test(start_paused = true)]
async fn read_with_more_points_than_nodes_accept_is_linearizable() {
    let (cluster, _, client) = start_plain().await;
    for count in [1_024, 1_025] {
        let points = (1..=count).map(|id| ReadPoint { range: RangeId(id), ..Default::default() });
        let get = client.get("k").level(ReadLevel::Follower);
        points.fold(get, |get, point| get.at_least(point)).await.unwrap();
    }
    let reads = cluster.gets().into_iter().map(|(_, get)| get.read.unwrap_or_default());
    let reads: Vec<_> = reads.map(|read| (read.level(), read.min_points.len())).collect();
    assert_eq!(reads, [(v1::ReadLevel::Follower, 1_024), (v1::ReadLevel::Unspecified, 0)]);
}

#[tokio::test(start_paused = true)]
async fn splits_that_an_older_server_ignores_are_an_error_only_if_they_were_chosen() {
    let (cluster, _, client) = start(|ring, _, _| {
        let mut keyspace = ring.map.keyspace("").unwrap().clone();
        keyspace.splits = Splits::Never;
        Reply::Keyspace((&keyspace).into())
    })
    .await;
    let admin = client.cluster();
    admin.create_keyspace("k", 0, 0, None).await.unwrap();
    admin.create_keyspace("k", 4, 0, None).await.unwrap();
    let chosen = admin.clone().splits(Splits::Manual).create_keyspace("k", 4, 0, None).await;
    assert!(matches!(chosen, Err(Error::Unimplemented(_))), "{chosen:?}");
    let asked = cluster.asked(|call| match call {
        Call::Create(create) => Some((create.splits(), create.splits_optional)),
        _ => None,
    });
    let asked: Vec<_> = asked.into_iter().map(|(_, asked)| asked).collect();
    let manual = (v1::Splits::Manual, false);
    assert_eq!(asked, [(v1::Splits::Auto, true), (v1::Splits::Unspecified, false), manual]);

    let more = SplitChanges { ranges: Some(16), ..Default::default() };
    let altered = admin.alter_keyspace_with_splits("k", KeyspaceChanges::default(), more).await;
    assert!(matches!(altered, Err(Error::Unimplemented(_))), "{altered:?}");
}
