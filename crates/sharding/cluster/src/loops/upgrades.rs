//! Tests races between finalizing an upgrade and admitting a node of the older release.
//!
//! To *finalize* is to raise the cluster version, which every node must support. The version is
//! stored in range 0, the shard with the cluster's metadata. Its field `reached` is set once all
//! nodes have adopted it.
//!
//! `RangeZero` is an in-memory fake of range 0. Its hook `meanwhile` runs after the next
//! transaction was sent and before it is applied. `start_node` starts a node (`System`) that caches
//! range 0, and `deliver` waits until that cache is current.
//!
//! A *decision* is a transaction that compares and rewrites the record `Cluster`, so that only one
//! of two concurrent decisions succeeds.

use std::sync::Arc;

use futures_util::FutureExt;
use holdfast_model::NodeId;
use holdfast_runtime::{Deadline, Tasks, sleep};
use holdfast_wire::peer::v1::{JoinRequest, JoinResponse};
use holdfast_wire::system::v1::{Cluster, ClusterVersion};
use holdfast_wire::v1::Node;

use super::PATIENCE;
use super::fakes::STORE;
use super::range_zero::RangeZero;
use crate::system::System;
use crate::system_range::layout;
use crate::upgrade::VersionFollower;
use crate::versions::NEWEST;

/// The version of the cluster, and the newest one of the node that joins.
const OLD: u32 = NEWEST - 1;

async fn cluster() -> (Arc<RangeZero>, Arc<System>) {
    let range = RangeZero::at(OLD);
    // The newest version that node 2 reports when it is asked.
    range.network.newest.lock().insert(NodeId(2), OLD);
    let system = range.start_node(OLD).await;
    (range, system)
}

/// Sends the join request of a node of the older release. `STORE` identifies its data directory.
async fn admit_old_node(system: &System) -> JoinResponse {
    let node = Some(Node { peer_address: "10.0.0.2:7411".into(), ..Node::default() });
    system
        .admission
        .on_join(JoinRequest { store_id: STORE.to_vec().into(), node, newest_version: OLD })
        .await
}

async fn finalize(system: &System) -> Result<u32, String> {
    let finalized = system.upgrades.finalize_upgrade(&[], Deadline::after(PATIENCE)).await;
    finalized.map_err(|error| error.to_string())
}

#[tokio::test(start_paused = true)]
async fn finalizing_fails_if_an_older_node_is_admitted_meanwhile() {
    let (range, system) = cluster().await;
    let other = system.clone();
    let admission = async move { assert_eq!(admit_old_node(&other).await.node_id, 2) };
    *range.meanwhile.lock() = Some(admission.boxed());
    let refusal = finalize(&system).await.unwrap_err();
    assert!(refusal.contains(&format!("node 2 supports up to version {OLD}")), "{refusal}");
    assert_eq!(range.records().cluster_version(), OLD);
}

#[tokio::test(start_paused = true)]
async fn finalizing_asks_a_node_that_the_map_lacks() {
    let (range, system) = cluster().await;
    // The node's cached metadata and list of nodes (its map), which will lack the new node.
    let lagging = (system.context.system_range.load(), system.context.map.load());
    assert_eq!(admit_old_node(&system).await.node_id, 2);
    assert!(
        Arc::ptr_eq(&lagging.0, &system.context.system_range.peek()) && lagging.1.nodes.len() == 1
    );
    assert!(finalize(&system).await.is_err());
    assert_eq!(range.records().cluster_version(), OLD);
}

#[tokio::test(start_paused = true)]
async fn an_older_node_is_refused_if_the_upgrade_is_finalized_meanwhile() {
    for is_decision in [true, false] {
        let (range, system) = cluster().await;
        let (other, store) = (system.clone(), range.clone());
        let finalized = async move {
            match is_decision {
                true => assert_eq!(finalize(&other).await, Ok(NEWEST)),
                // Older releases write only the version.
                false => {
                    store.put(layout::VERSION, &ClusterVersion { version: NEWEST, reached: 0 })
                }
            }
        };
        *range.meanwhile.lock() = Some(finalized.boxed());
        let answer = admit_old_node(&system).await;
        assert!(answer.is_final && answer.refusal.contains("newer version"), "{answer:?}");
        assert_eq!(range.records().nodes.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn finalizing_is_repeated_after_an_unrelated_decision() {
    let (range, system) = cluster().await;
    let next = Cluster { next_replica_id: 2_000, ..range.records().cluster.unwrap().value };
    let store = range.clone();
    *range.meanwhile.lock() = Some(async move { store.put(layout::CLUSTER, &next) }.boxed());
    assert_eq!(finalize(&system).await, Ok(NEWEST));
    assert_eq!(range.records().cluster.unwrap().value.next_replica_id, 2_000);
}

#[tokio::test(start_paused = true)]
async fn range_0_records_that_all_nodes_have_reached_the_version() {
    let (range, system) = cluster().await;
    system.context.versions.reached(NEWEST);
    assert_eq!(finalize(&system).await, Ok(NEWEST));
    assert_eq!(range.records().version.unwrap().value.reached, 0);
    range.deliver(&system).await;
    let tasks = Tasks::new();
    let metadata_watcher = VersionFollower::new(&system.context, &system.upgrades);
    system.spawn(&tasks, metadata_watcher);
    sleep(PATIENCE).await;
    assert_eq!(range.records().version.unwrap().value.reached, NEWEST);
}
