//! Permissions and size limits of snapshots.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use holdfast_env::buggify::{self, Hold, Simulator, Variant};
use holdfast_env::marks::{self, Mark};
use holdfast_gateway::api::{ApiError, CallContext, Gateway, ReadLevel, ReadOptions, Scan, Write};
use holdfast_kv::command::Increment;
use holdfast_node::versions::NEWEST;
use holdfast_runtime::spawn;
use holdfast_wire::v1::txn_operation::Operation;
use holdfast_wire::v1::{self, ErrorCode};
use tonic::Code;

use super::cuts::await_cuts;
use super::harness::{Running, put, refused};
use super::roles::{populate, presenting_token};

/// Increments a key before each request of a second round on this thread.
struct Writer {
    gateway: Gateway,
    call: CallContext,
    writes: Cell<u32>,
}

impl Simulator for Writer {
    fn hold(&self, point: &'static str) -> Option<Hold> {
        if point != "transaction reads" {
            return None;
        }
        let (gateway, call) = (self.gateway.clone(), self.call.clone());
        let operation = Increment { key: "a/n".into(), delta: 1, ..<_>::default() }.into();
        let write = Write { keyspace: String::new(), operation, session: None };
        self.writes.set(self.writes.get() + 1);
        let written = spawn(async move { drop(gateway.write(&call, write).await.unwrap()) });
        Some(Box::pin(async { written.await.unwrap() }))
    }

    fn passes(&self, _: Mark) {}

    fn delay(&self, _: &'static str) -> Option<Duration> {
        None
    }

    fn fails(&self, _: &'static str) -> bool {
        false
    }

    fn chooses(&self, _: Variant) -> bool {
        false
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_scan_of_busy_keys_claims_them_without_a_cut() {
    assert_eq!(scan_busy_keys(NEWEST).await, [0, 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_scan_at_version_6_gets_a_cut_without_the_permission_for_backups() {
    assert_eq!(scan_busy_keys(6).await, [1, 0]);
}

/// Scans keys that keep changing, as a restricted user. Returns how often the scan has used a cut,
/// and how often claims.
async fn scan_busy_keys(version: u32) -> [u64; 2] {
    let node = Running::at_version(version).await;
    await_cuts(std::slice::from_ref(&node)).await;
    let [_, anna] = populate(&node).await;
    let (gateway, anna) = (node.node.gateway(), presenting_token(&node, &anna));
    assert_eq!(gateway.cut(&anna, <_>::default()).await, Err(ApiError::PermissionDenied));
    let scan = async |prefix: &'static str, level| {
        let read = ReadOptions { level, ..ReadOptions::default() };
        let scan = Scan { prefix: prefix.into(), read, snapshot: true, ..Scan::default() };
        gateway.scan(&anna, scan).next().await.unwrap()
    };
    assert_eq!(scan("", ReadLevel::Linearizable).await, Err(ApiError::PermissionDenied));
    for level in [ReadLevel::Lease, ReadLevel::Follower] {
        let error = scan("a/", level).await.unwrap_err().to_string();
        assert!(error.contains("requires the read level linearizable"), "{error}");
    }

    let writer = Rc::new(Writer { gateway: gateway.clone(), call: anna.clone(), writes: 0.into() });
    let hooks = (buggify::install(writer.clone()), marks::listen());
    let page = scan("a/", ReadLevel::Linearizable).await.unwrap();
    let passed = [marks::SNAPSHOT_READ_CUT, marks::SNAPSHOT_READ_CLAIMED].map(marks::passed);
    drop(hooks);
    assert_eq!(page.entries[0].value, writer.writes.get().to_string());
    assert!(super::cuts::kept_marks(std::slice::from_ref(&node)).is_empty());
    node.stop().await;
    passed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn size_limit_of_an_atomic_read_counts_the_results_of_the_branch_that_runs() {
    let node = Running::single().await;
    await_cuts(std::slice::from_ref(&node)).await;
    let mut kv = node.kv().await;
    // Both are in different ranges.
    for key in ["a", "b"] {
        kv.put(put(key, vec![0; 9 << 20])).await.unwrap();
    }
    let steps = |keys: &[&'static str]| {
        let get = |key: &&'static str| v1::TxnGet { key: (*key).into(), ..<_>::default() };
        let step = |get| v1::TxnOperation { operation: Some(Operation::Get(get)) };
        keys.iter().map(get).map(step).collect()
    };
    let txn = |success, failure| v1::TxnRequest { success, failure, ..<_>::default() };
    let one = kv.txn(txn(steps(&["a"]), steps(&["b"]))).await.unwrap().into_inner();
    assert_eq!(one.results[0].entries[0].value.len(), 9 << 20);
    let in_one_range = kv.txn(txn(steps(&["a", "a"]), Vec::new())).await.unwrap_err();
    let expected = refused(&in_one_range, Code::InvalidArgument, ErrorCode::Invalid).message;
    for keys in [&["a", "b"][..], &["a", "a", "c", "d"]] {
        assert_eq!(kv.txn(txn(steps(keys), Vec::new())).await.unwrap_err().message(), expected);
    }
    node.stop().await;
}
