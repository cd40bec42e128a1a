//! Tests that a node acts on the cluster's real version, even if its own copy of it is outdated.
//!
//! The *cluster version* enables features, and is raised at the end of an upgrade. It is stored in
//! range 0, the shard with the cluster's metadata, of which each node keeps a *copy*. That copy is
//! empty at first and may lag. A node that trusted it would refuse a new feature, such as a quota,
//! with "finish the upgrade first" although no upgrade is in progress.
//!
//! `RangeZero` is a fake range 0, and `Files` is a fake data directory that lists its writes.
//! `started` creates a node's control plane (`System`) without running its background loops.

use std::sync::Arc;

use holdfast_gateway::api::{ApiError, Kv};
use holdfast_model::{ClusterId, NodeId};
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::FoundRequest as BootstrapRequest;
use holdfast_wire::system::v1::{AuthRecord, ClusterVersion, KeyspaceRecord};
use holdfast_wire::v1::{AlterKeyspaceRequest, Keyspace, KeyspaceLimits, MapResponse, Node};

use super::fakes::{CLUSTER, Files};
use super::range_zero::RangeZero;
use super::{PATIENCE, started};
use crate::system::System;
use crate::system_range::layout;
use crate::versions::{NEWEST, OLDEST};

/// Returns range 0 at `version` with the keyspace `app`, and a member whose copy of it is empty.
fn unread(version: u32) -> (Arc<RangeZero>, Arc<System>) {
    let range = RangeZero::at(version);
    let keyspace = Some(Keyspace { id: 1, name: "app".into(), ..layout::system_keyspace(1) });
    range.put(layout::keyspace_key("app"), &KeyspaceRecord { keyspace, ..<_>::default() });
    let files = Arc::new(Files::default());
    *files.membership.lock() = Some((CLUSTER, NodeId(1)));
    let system = started(files, range.network.clone());
    let kv: Arc<dyn Kv> = range.clone();
    // The node can now send requests to range 0, but nothing updates its copy.
    system.context.system_range.attach(&kv);
    (range, system)
}

/// Sets a quota, a limit and a replication factor, and changes the users. The cluster version
/// `OLDEST` allows none of these changes, and `NEWEST` allows all.
async fn gated_changes(system: &System) -> Vec<Result<(), String>> {
    let plain = || AlterKeyspaceRequest { name: "app".into(), ..<_>::default() };
    let limits = Some(KeyspaceLimits { keys: Some(9), ..<_>::default() });
    let deadline = Deadline::after(PATIENCE);
    let mut results = Vec::new();
    for request in [
        AlterKeyspaceRequest { quota_bytes: Some(1 << 20), ..plain() },
        AlterKeyspaceRequest { limits, ..plain() },
        AlterKeyspaceRequest { replication_factor: Some(3), ..plain() },
    ] {
        results.push(system.keyspaces.alter(&request, deadline).await.map(drop));
    }
    let change = |users: &mut AuthRecord| -> Result<(), ApiError> {
        users.revision += 1;
        Ok(())
    };
    results.push(system.users.change_users(&change, deadline).await);
    results.into_iter().map(|result| result.map_err(|error| error.to_string())).collect()
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_copy_of_range_0_accepts_what_the_cluster_version_allows() {
    let (_range, system) = unread(NEWEST);
    assert_eq!(gated_changes(&system).await, vec![Ok(()); 4]);
}

#[tokio::test(start_paused = true)]
async fn changes_are_refused_until_the_upgrade_and_accepted_before_the_copy_shows_it() {
    let (range, system) = unread(OLDEST);
    // Brings the node's copy up to date. It does not follow the later change of the version.
    system.context.metadata_watcher.publish(&range.records());
    for result in gated_changes(&system).await {
        assert!(result.unwrap_err().contains("finish the upgrade first"));
    }
    range.put(layout::VERSION, &ClusterVersion { version: NEWEST, reached: 0 });
    assert_eq!(system.context.system_range.peek().cluster_version(), OLDEST);
    assert_eq!(gated_changes(&system).await, vec![Ok(()); 4]);
}

/// Returns the request that makes a node the only member of `cluster`.
fn bootstrap_of(cluster: ClusterId, version: u32) -> BootstrapRequest {
    let cluster_id = bytes::Bytes::from(cluster.to_bytes().to_vec());
    let nodes = vec![Node { id: 1, ..Node::default() }];
    let map = Some(MapResponse { cluster_id: cluster_id.clone(), nodes, ..<_>::default() });
    BootstrapRequest { cluster_id, node_id: 1, map, version, ..<_>::default() }
}

#[tokio::test(start_paused = true)]
async fn a_node_reaches_the_first_version_of_its_cluster_during_the_bootstrap() {
    // Below the newest version, other nodes may run a release that follows only later.
    for (version, common) in [(NEWEST, NEWEST), (4, OLDEST)] {
        let files = Arc::new(Files::default());
        let system = started(files.clone(), Arc::default());
        let answer = system.bootstrap.on_bootstrap_request(bootstrap_of(CLUSTER, version)).await;
        assert!(!answer.refused, "{answer:?}");
        assert_eq!(*files.writes.lock(), ["map 0", "node 1", &format!("version {version}")]);
        // The version that all nodes are known to have reached.
        assert_eq!(system.context.versions.common(), common);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_stays_empty_if_the_new_cluster_is_too_new_for_its_binary() {
    let files = Arc::new(Files::default());
    let system = started(files.clone(), Arc::default());
    let answer = system.bootstrap.on_bootstrap_request(bootstrap_of(CLUSTER, NEWEST + 1)).await;
    assert!(answer.refused && answer.reason.contains("only supports up to"), "{answer:?}");
    assert!(files.writes.lock().is_empty());
}
