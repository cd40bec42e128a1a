//! Transactions across ranges that different nodes lead.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use futures_util::future::{join, join_all};
use holdfast_gateway::api::{ApiError, CallContext, SessionTag};
use holdfast_kv::TxnResult;
use holdfast_testnode::eventually;
use holdfast_wire::v1::{self, ErrorCode};

use super::cluster::three;
use super::harness::Running;
use super::roles::{populate, presenting_token};
use super::transacting::{Keyspace, add, call, delete_range, get, put, quarters, read_range, txn};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_runs_a_transaction_with_the_permissions_of_its_caller() {
    let (_turn, nodes) = three().await;
    let space = Keyspace::create(&nodes[0], "four", 4).await;
    let [_, anna] = populate(&nodes[0]).await;
    let keys = quarters("a/");
    let puts = |value: &'static str| keys.iter().map(move |key| put(key, value));
    for node in &nodes {
        let (space, anna) = (Keyspace { node, ..space }, presenting_token(node, &anna));
        let allowed = txn(puts("allowed").chain([read_range("a/", "a0", 0)]));
        let ran = space.send(&anna, &allowed, None).await.unwrap();
        assert!(matches!(&ran.results[4], TxnResult::Range { entries, .. } if entries.len() == 4));
        for step in [put("b", ""), get("b"), read_range("a/", "b", 0), delete_range("a/z", "")] {
            let refused = space.send(&anna, &txn(puts("denied").chain([step])), None).await;
            assert_eq!(refused.err(), Some(ApiError::PermissionDenied));
        }
        assert_eq!(space.value(&keys[3]).await, "allowed");
    }
    join_all(nodes.into_iter().map(Running::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn direct_transaction_runs_only_at_the_leader_of_its_home() {
    let (_turn, nodes) = three().await;
    let keys = quarters("k");
    for request in [txn(keys.iter().map(|key| put(key, "v"))), txn(keys.iter().map(|key| get(key)))]
    {
        eventually("one node serves it, and the others redirect", || async {
            let mut codes = Vec::new();
            for node in &nodes {
                let direct = CallContext { direct: true, ..call() };
                let sent = Keyspace { node, name: "default" }.send(&direct, &request, None).await;
                codes.extend(sent.err().map(|error| error.info().code()));
            }
            codes == [ErrorCode::NotLeader; 2]
        })
        .await;
    }
    join_all(nodes.into_iter().map(Running::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_between_hot_keys_all_commit_while_ranges_split() {
    const CLIENTS: usize = 64;
    const ACCOUNTS: usize = 10;
    let (_turn, nodes) = three().await;
    let space = Keyspace::create(&nodes[0], "bank", 1).await;
    let account = |number: usize| format!("account-{number}");
    let balances = [const { AtomicI64::new(0) }; ACCOUNTS];
    let has_split = AtomicBool::new(false);
    let sessions = join_all((1..=CLIENTS).map(|client| space.open(client as u8, "any"))).await;
    let transfer = async |client: usize| {
        let space = Keyspace { node: &nodes[client % nodes.len()], ..space };
        for seq in (1..u64::MAX).take_while(|_| !has_split.load(Ordering::Relaxed)) {
            let from = (client + seq as usize) % ACCOUNTS;
            let to = (from + 1 + client % (ACCOUNTS - 1)) % ACCOUNTS;
            let request = txn([add(&account(from), -1), add(&account(to), 1)]);
            let session = SessionTag { seq, watermark: seq, ..sessions[client].clone().unwrap() };
            let call = call();
            // A new range may transfer its leadership.
            while let Err(error) = space.send(&call, &request, Some(session)).await {
                assert!(error.is_unknown() && !error.is_late(), "{error}");
            }
            balances[from].fetch_sub(1, Ordering::Relaxed);
            balances[to].fetch_add(1, Ordering::Relaxed);
        }
    };
    let splitting = async {
        space.split_into(8).await;
        has_split.store(true, Ordering::Relaxed);
    };
    join(join_all((0..CLIENTS).map(&transfer)), splitting).await;
    for (number, balance) in balances.iter().enumerate() {
        assert_eq!(
            space.value(&account(number)).await,
            balance.load(Ordering::Relaxed).to_string()
        );
    }
    join_all(nodes.into_iter().map(Running::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_reports_lost_results_and_does_not_run_again() {
    let node = Running::single().await;
    let space = Keyspace::create(&node, "brief", 2).await;
    let history = Some(v1::History { kind: Some(v1::history::Kind::Latest(true)) });
    space.alter(v1::AlterKeyspaceRequest { history, ..<_>::default() }).await;
    let [a, _, c, d] = &quarters("k");
    let request = txn([add(a, 1), add(c, 1), read_range("k", "l", 0)]);
    let session = Some(space.open(1, a).await.unwrap());
    assert_eq!(space.send(&call(), &request, session).await.unwrap().results.len(), 3);
    eventually("the results are compacted", || async {
        space.run([put(d, "v")]).await.unwrap();
        let again = space.send(&call(), &request, session).await.unwrap();
        assert!(again.succeeded && again.changed);
        again.results_lost
    })
    .await;
    assert_eq!([space.value(a).await, space.value(c).await], ["1", "1"]);
    node.stop().await;
}
