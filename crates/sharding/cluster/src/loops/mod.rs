//! The loops of [`System`] on fakes of its traits: without sockets and disks, in paused time.
//!
//! `System` is a node's control plane, and its *loops* are its background tasks. *Seeds* are the
//! addresses through which an empty node joins. The *map* lists the cluster's nodes and ranges
//! (shards), and range 0 stores it. The fake `Network` has the seeds, at cluster version 3; the
//! first has revision 9 of the map. `Files` logs each write, as in `map 9`. `NoReplicas` stands for
//! a node's disk and its replicas, of which these tests need none.
//!
//! In a `System`, `driver` runs a loop, `own` has the node's ID and phase, and `context` is the
//! state that the loops share. Its `metadata_watcher` keeps the node's copy of the map current, and
//! its `fitness` has the state of all nodes' disks and connections.

mod fakes;
mod final_version;
mod other_ranges;
mod range_zero;
mod replacement;
mod upgrades;
mod users;
mod verdicts;

use std::sync::Arc;
use std::time::Duration;

use fakes::{CLUSTER, Files, Network, NoReplicas, SEEDS};
use holdfast_env::sim::{SimClock, SimEntropy, SimTime};
use holdfast_gateway::MapCache;
use holdfast_model::{ClusterMap, NodeId};
use holdfast_runtime::{Pool, Tasks, timeout};
use holdfast_wire::peer::v1::Room;
use holdfast_wire::v1::Node;

use crate::bootstrap::Joiner;
use crate::deps::{CheckOptions, SystemDeps};
use crate::own_node::NodePhase;
use crate::system::System;
use crate::system_range::map_discovery::MapDiscovery;
use crate::system_range::map_file::MapSaver;
use crate::versions::{NEWEST, OLDEST, Versions};

/// Time for many rounds of every loop.
const PATIENCE: Duration = Duration::from_secs(60);

/// Returns the control plane of a node that has started with an empty map. None of its loops runs.
fn started(files: Arc<Files>, network: Arc<Network>) -> Arc<System> {
    started_with(files, network, Arc::default())
}

/// Like [`started`], with the disk that `local` describes.
fn started_with(files: Arc<Files>, network: Arc<Network>, local: Arc<NoReplicas>) -> Arc<System> {
    let system = System::new(SystemDeps {
        accounts: holdfast_runtime::account::Accounts::default(),
        clock: Arc::new(SimClock::new(SimTime::new())),
        entropy: Arc::new(SimEntropy::new(1)),
        files,
        versions: Versions::new(OLDEST, NEWEST),
        description: Node::default(),
        is_client_address_set: false,
        transport: network,
        registry: local.clone(),
        recovering: local.clone(),
        loads: local,
        map: Arc::new(MapCache::new(ClusterMap::default())),
        pool: Pool::inline(),
        balance_leaders: false,
        dead_after: PATIENCE,
        lease_max: Duration::ZERO,
        seeds: SEEDS.map(String::from).to_vec(),
        founders: Vec::new(),
        checks: CheckOptions { bytes_per_second: 1, interval: Duration::ZERO },
        auth_staleness_max: None,
        certificates: Arc::new(Vec::new),
    });
    system.own.set_phase(NodePhase::Serving);
    system
}

#[tokio::test(start_paused = true)]
async fn an_empty_node_asks_its_seeds_in_turn_until_one_admits_it() {
    let files = Arc::new(Files::default());
    let network = Arc::new(Network::default());
    let system = started(files.clone(), network.clone());
    assert_eq!(system.own.phase(), NodePhase::Empty);

    let tasks = Tasks::new();
    let joining = system
        .driver
        .clone()
        .run(Joiner::new(&system.context, &system.bootstrap), tasks.stop_signal());
    assert!(timeout(PATIENCE, joining).await.is_ok(), "a member stops asking");

    network.asked.lock().sort();
    assert_eq!(*network.asked.lock(), SEEDS);
    // A crash between two of these writes must not leave a member without its version or its map.
    assert_eq!(*files.writes.lock(), ["version 3", "map 9", "node 4"]);
    assert_eq!(*files.membership.lock(), Some((CLUSTER, NodeId(4))));
    assert_eq!(*network.nodes.lock(), [1, 2, 4].map(NodeId));
    assert_eq!(system.own.phase(), NodePhase::Serving);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_does_not_find_range_0_takes_the_newest_map_once_and_saves_it() {
    let files = Arc::new(Files::default());
    *files.membership.lock() = Some((CLUSTER, NodeId(4)));
    let network = Arc::new(Network::default());
    let system = started(files.clone(), network.clone());

    let tasks = Tasks::new();
    let context = &system.context;
    let discovery = MapDiscovery::new(&context.deps, &context.own, &context.metadata_watcher);
    let looking = system.driver.clone().run(discovery, tasks.stop_signal());
    let saving = system.driver.clone().run(MapSaver::new(&context.deps), tasks.stop_signal());
    // The map arrives before the saver first runs.
    assert!(timeout(PATIENCE, looking).await.is_err(), "it runs until the stop");
    assert!(timeout(PATIENCE, saving).await.is_err(), "it runs until the stop");

    assert_eq!(*network.asked.lock(), [SEEDS[0]]);
    assert_eq!(system.context.map.revision().0, 9);
    assert_eq!(*files.writes.lock(), ["map 9"]);
    assert_eq!(*network.nodes.lock(), [1, 2, 4].map(NodeId));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_flush_takes_leaderships_from_old_nodes_only_if_all_are_full() {
    let network = Arc::new(Network::default());
    let local = Arc::new(NoReplicas { do_flushes_fail: true });
    let system = started_with(Arc::default(), network.clone(), local);
    // The peers run an old release, which cannot see that this node's flushes fail. So the node
    // itself rejects leadership transfers. `Room` is a peer's free disk space: `Unspecified` is
    // enough, `Scarce` is nearly full, and `None` is full.
    for (level, refuses) in [(Room::Unspecified, true), (Room::Scarce, true), (Room::None, false)] {
        *network.space_levels.lock() = [(NodeId(1), Room::None), (NodeId(2), level)].into();
        assert_eq!(system.context.fitness.refuses_leaderships(), refuses, "{level:?}");
    }
}
