//! Budgets of several nodes under clients that send as fast as they may, in paused time.

use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use holdfast_env::lock::Mutex;
use holdfast_model::{
    ClusterId, KeyspaceDescriptor, KeyspaceLimits, RangeDescriptor, RangeEpoch, Span,
};
use holdfast_runtime::{Deadline, sleep, timeout};

use super::OperationKind::{Lookup, Scan, Write};
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);
const MIB: u64 = 1 << 20;

struct Node {
    end: Deadline,
    peers: Mutex<Vec<RateDemand>>,
}

impl RateEnvironment for Node {
    fn now(&self) -> Duration {
        SECOND * 86_400 - self.end.remaining()
    }

    fn peer_demands(&self, _: KeyspaceId) -> Vec<RateDemand> {
        self.peers.lock().clone()
    }
}

fn node() -> Arc<Node> {
    Arc::new(Node { end: Deadline::after(SECOND * 86_400), peers: Mutex::default() })
}

fn keyspace(operations_per_second: u64, bytes_per_second: u64) -> KeyspaceDescriptor {
    let limits = KeyspaceLimits { keys: 0, operations_per_second, bytes_per_second };
    KeyspaceDescriptor { id: KeyspaceId(1), name: "orders".into(), limits, ..Default::default() }
}

fn budget(operations_per_second: u64, bytes_per_second: u64) -> (Arc<Budget>, Arc<Node>) {
    let node = node();
    let keyspace = keyspace(operations_per_second, bytes_per_second);
    (Arc::new(Budget::new(&keyspace, node.clone())), node)
}

async fn write(budget: &Arc<Budget>, operations: u64, time: Duration) -> Result<(), RateExceeded> {
    budget.admit(Write, [operations, 0], Deadline::after(time)).await.map(drop)
}

/// Reads `bytes`, which takes 5 ms.
async fn read(budget: &Arc<Budget>, kind: OperationKind, bytes: u64) -> Result<(), RateExceeded> {
    let _admitted = budget.admit(kind, [1, 0], Deadline::after(60 * SECOND)).await?;
    sleep(5 * MILLISECOND).await;
    budget.charge_response(kind, bytes);
    Ok(())
}

/// Returns the percentage of 20 MiB/s that each node serves. A node has a number of clients, which
/// read `bytes` and then pause.
async fn percentages(loads: &[(usize, Duration)], kind: OperationKind, bytes: u64) -> Vec<u64> {
    let nodes: Vec<_> = loads.iter().map(|_| budget(0, 20 * MIB)).collect();
    let end = Deadline::after(60 * SECOND);
    let reports = async {
        while !end.has_passed() {
            sleep(SECOND / 2).await;
            for (own, node) in &nodes {
                let peers = nodes.iter().filter(|(peer, _)| !Arc::ptr_eq(peer, own));
                *node.peers.lock() = peers.filter_map(|(peer, _)| peer.demand()).collect();
            }
        }
    };
    let client = async |budget: &Arc<Budget>, pause: Duration| {
        let mut served = 0;
        while let Ok(result) = end.limit(read(budget, kind, bytes)).await {
            result.unwrap();
            served += bytes;
            sleep(pause).await;
        }
        served
    };
    let served = nodes.iter().zip(loads).map(async |((budget, _), (clients, pause))| {
        let served = join_all((0..*clients).map(|_| client(budget, *pause))).await;
        served.iter().sum::<u64>() * 100 / (60 * 20 * MIB)
    });
    join(reports, join_all(served)).await.1
}

#[tokio::test(start_paused = true)]
async fn nodes_divide_the_limit_by_their_demand() {
    let [busy, idle] = [(8, Duration::ZERO), (0, Duration::ZERO)];
    for (kind, bytes) in [(Lookup, MIB / 10), (Scan, 10 * MIB)] {
        // It asks for a tenth of the limit.
        let light = (1, SECOND * u32::try_from(bytes / 1_024).unwrap() / 2_048);
        for (loads, expected) in [
            ([busy, busy, busy], [33, 33, 33]),
            ([busy, idle, idle], [100, 0, 0]),
            ([busy, busy, light], [45, 45, 10]),
        ] {
            let found = percentages(&loads, kind, bytes).await;
            let is_close = found.iter().zip(expected).all(|(found, of)| found.abs_diff(of) <= 4);
            assert!(is_close, "{kind:?}: {found:?} instead of {expected:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn operations_are_admitted_in_order_at_even_intervals() {
    let (budget, node) = budget(10, 0);
    let admitted_at = async |_| {
        write(&budget, 1, 60 * SECOND).await.unwrap();
        (node.now().as_millis() + 50) / 100
    };
    assert_eq!(join_all((0..7).map(admitted_at)).await, [0, 0, 1, 2, 3, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn operation_that_would_miss_its_deadline_is_rejected_at_once() {
    let (budget, node) = budget(10, 0);
    write(&budget, 21, SECOND).await.unwrap();
    let exceeded = |wait| Err(RateExceeded { unit: "operations", per_second: 10, wait });
    assert_eq!(write(&budget, 1, 2 * SECOND).now_or_never(), Some(exceeded(2 * SECOND)));
    let both = join(write(&budget, 30, 4 * SECOND), write(&budget, 1, 4 * SECOND)).await;
    assert_eq!(both, (Ok(()), exceeded(5 * SECOND)));
    assert_eq!(node.now().as_secs(), 2);
    budget.charge([u64::MAX, 0]);
    assert_eq!(write(&budget, 1, SECOND).await, exceeded(60 * SECOND), "no debt is longer");
}

#[tokio::test(start_paused = true)]
async fn full_queue_rejects_and_canceled_waiters_cost_nothing() {
    let (budget, node) = budget(1_000, 0);
    write(&budget, 1_100, SECOND).await.unwrap();
    let wait = || Box::pin(write(&budget, 1, 60 * SECOND));
    let mut waiting: Vec<_> = (0..budget::WAITERS_MAX).map(|_| wait()).collect();
    assert!(waiting.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
    assert!(matches!(wait().now_or_never(), Some(Err(_))));
    let last = waiting.pop().unwrap();
    assert_eq!(join(last, async { drop(waiting) }).await.0, Ok(()));
    assert!(node.now() < SECOND + 5 * MILLISECOND, "{:?}", node.now());
}

#[tokio::test(start_paused = true)]
async fn concurrent_scans_wait_for_the_size_of_the_first() {
    for (bytes, expected) in [(10, 32), (MIB, 1)] {
        let (budget, _) = budget(0, 1_000);
        read(&budget, Scan, 1).await.unwrap();
        let results = join_all((0..32).map(|_| read(&budget, Scan, bytes))).await;
        assert_eq!(results.iter().flatten().count(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_reads_are_not_admitted_all_at_once() {
    let (budget, _) = budget(0, MIB);
    read(&budget, Lookup, MIB).await.unwrap();
    let reads = (0..100).map(|_| timeout(SECOND * 7 / 2, read(&budget, Lookup, MIB)));
    assert_eq!(join_all(reads).await.iter().flatten().count(), 3);
}

#[tokio::test(start_paused = true)]
async fn exempt_operations_use_up_the_burst_but_leave_no_debt() {
    let (budget, _) = budget(100, 0);
    budget.charge_exempt([1_000, 0]);
    assert!(budget.try_admit(Write, [1, 0]).is_some());
    assert!(budget.try_admit(Write, [1, 0]).is_none());
}

#[tokio::test]
async fn budgets_outlive_changes_of_the_map_that_do_not_concern_them() {
    let mut map = ClusterMap::new(ClusterId(1), Revision(1));
    let keyspace = KeyspaceDescriptor { ranges: 1, replication_factor: 1, ..keyspace(10, 0) };
    map.keyspaces.insert(keyspace.name.clone(), keyspace);
    map.put_range(RangeDescriptor {
        id: RangeId(5),
        keyspace: KeyspaceId(1),
        span: Span::ALL,
        epoch: RangeEpoch(1),
        membership_log: (1, 1),
        replicas: Vec::new(),
        leader: None,
        child: None,
    });
    let rates = RateLimits::new(node());
    let first = rates.of(&map, RangeId(5)).unwrap();
    assert!(rates.of(&map, RangeId(6)).is_none());
    assert!(!rates.are_unlimited(map.revision), "another range has one");
    map.revision = Revision(2);
    assert!(Arc::ptr_eq(&first, &rates.of(&map, RangeId(5)).unwrap()));
    map.revision = Revision(3);
    map.keyspaces.get_mut("orders").unwrap().limits = KeyspaceLimits::default();
    assert!(rates.of(&map, RangeId(5)).is_none());
    assert!(rates.are_unlimited(Revision(3)) && !rates.are_unlimited(Revision(4)));
}

#[tokio::test(start_paused = true)]
async fn page_is_held_back_unless_it_is_small_or_its_cost_would_be_forgiven() {
    let (budget, _) = budget(0, 1_000);
    let schedule = |bytes| {
        budget.charge_response(OperationKind::Page, bytes);
        budget.schedule_page(bytes, Deadline::after(600 * SECOND)).ok()
    };
    assert_eq!(schedule(40_100), Some(Duration::ZERO));
    assert_eq!(schedule(100), Some(Duration::ZERO));
    assert_eq!(schedule(10_000), Some(40 * SECOND));
    assert_eq!(schedule(20_000), None);
}
