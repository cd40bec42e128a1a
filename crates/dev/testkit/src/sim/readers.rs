//! Checks the confirmation of linearizable reads during the faults of a run.
//!
//! Every node keeps starting reads on all its replicas of the clients' keyspace, without waiting
//! for earlier ones. A read must see every entry that any replica had applied when the read began.
//!
//! The history of the clients shows a wrong confirmation only if a client reads a key that has just
//! changed, at a node that it rarely reaches. This check needs neither.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use holdfast_model::RangeId;
use holdfast_node::Node;
use holdfast_replica::{ReadLevel, ReadRequest, Replica};
use holdfast_runtime::{Deadline, sleep};
use parking_lot::Mutex;

use super::cluster::{Cluster, Violation};
use super::load::KEYSPACE;
use super::machine::{Companion, Process};

/// Interval between the reads of a replica.
const INTERVAL: Duration = Duration::from_millis(20);
/// Deadline of a read, which bounds the number of those in flight.
const DEADLINE: Duration = Duration::from_millis(500);

/// The readers of all nodes.
#[derive(Clone, Default)]
pub(super) struct Readers(Arc<Mutex<State>>);

/// Shared between the tasks of all machines, which never run at the same time.
#[derive(Default)]
struct State {
    /// The nodes, by the names of their machines.
    nodes: BTreeMap<String, Weak<Node>>,
    /// The highest index that a replica of each range has applied.
    applied: BTreeMap<RangeId, u64>,
    is_active: bool,
    confirmed: u64,
    violation: Option<Violation>,
}

impl Readers {
    /// Installs the readers, which wait for [`Readers::begin`]. No node may be up yet.
    pub(super) fn install(cluster: &Cluster) -> Self {
        let readers = Self::default();
        let shared = readers.clone();
        let companion: Companion = Arc::new(move |process| shared.clone().run(process).boxed());
        cluster.add_companion(&companion);
        readers
    }

    pub(super) fn begin(&self) {
        self.0.lock().is_active = true;
    }

    /// Stops the readers, and returns the first outdated read.
    pub(super) fn finish(&self, cluster: &Cluster) -> Result<(), Violation> {
        let mut state = self.0.lock();
        state.is_active = false;
        cluster.say(format_args!("{} reads within nodes were confirmed", state.confirmed));
        state.violation.take().map_or(Ok(()), Err)
    }

    async fn run(self, process: Process) {
        self.0.lock().nodes.insert(process.name.clone(), Arc::downgrade(&process.node));
        let mut reads = FuturesUnordered::new();
        loop {
            let respond = async {
                while reads.next().await.is_some() {}
                std::future::pending().await
            };
            let pause = sleep(INTERVAL).then(|()| process.brakes.pass());
            tokio::select! { biased; () = pause => {}, () = respond => {} }
            if self.0.lock().is_active {
                for replica in replicas_of_clients(&process.node) {
                    let applied = self.applied(replica.options().range);
                    reads.push(self.read(&process.name, replica, applied));
                }
            }
        }
    }

    /// Returns the highest index that a replica of `range` has applied.
    fn applied(&self, range: RangeId) -> u64 {
        let State { nodes, applied, .. } = &mut *self.0.lock();
        let applied = applied.entry(range).or_default();
        for node in nodes.values().filter_map(Weak::upgrade) {
            if let Some(hosted) = node.registry().hosted().get(&range) {
                *applied = hosted.replica.reader().point().index.0.max(*applied);
            }
        }
        *applied
    }

    async fn read(&self, machine: &str, replica: Replica, applied: u64) {
        let request = ReadRequest::new(ReadLevel::Linearizable, Deadline::after(DEADLINE));
        let Ok(view) = replica.read(&request).await else { return };
        let (range, index, mut state) =
            (replica.options().range, view.point.index.0, self.0.lock());
        state.confirmed += 1;
        if index < applied {
            state.violation.get_or_insert(Violation(format!(
                "{machine} served a linearizable read of {range} at entry {index}, which began \
                 after entry {applied} was applied"
            )));
        }
    }
}

/// Returns the replicas of the clients' keyspace on `node`, including learners.
fn replicas_of_clients(node: &Node) -> Vec<Replica> {
    let (map, hosted) = (node.map().load(), node.registry().hosted());
    let ranges = map.ranges_of(KEYSPACE).unwrap_or_default();
    ranges.iter().filter_map(|range| Some(hosted.get(&range.id)?.replica.clone())).collect()
}
