//! A cluster without other clients, in which a script decides where ranges and their leaders are.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::{Client, ClusterMap, NodeId, RangeId, Splits};
use holdfast_node::versions::NEWEST;
use holdfast_replica::HostedReplica;
use holdfast_runtime::{net, sleep};
use holdfast_testkit::sim::{
    Barrier, Cluster, LinkState, Options, Trace, Violation, id_of, scheduled,
};
use tonic::transport::{Channel, Endpoint};

use super::point;
use super::requests::{ALL, Key, read};

/// The keyspace of the scenes. It has four ranges, which may split.
pub const BANK: &str = "bank";
pub const SECOND: Duration = Duration::from_secs(1);
/// Time in which every step that is not held finishes, and every part asks its home.
pub const MOMENT: Duration = Duration::from_millis(600);
/// Deadline of requests.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// Silence after which a node may be declared lost.
pub const DEAD_AFTER: Duration = Duration::from_secs(10);
/// Pause before an operator repeats a command.
pub const PAUSE: Duration = Duration::from_millis(100);
/// Number of lines of the trace that a failure shows.
const TAIL_LINES: usize = 40;

/// The cluster of a script. Its methods panic if an invariant is broken, or if they wait in vain.
pub struct Scene<'a> {
    pub cluster: &'a mut Cluster,
}

/// The future result of a client.
pub struct Pending<T>(Rc<RefCell<Option<T>>>);

impl<T> Pending<T> {
    pub fn is_finished(&self) -> bool {
        self.0.borrow().is_some()
    }
}

/// Runs `script` on three nodes. The keys A, B and C are 1, and led by the machines 0, 1 and 2.
pub fn play(script: impl FnOnce(&mut Scene<'_>) + Send + 'static) {
    play_at(NEWEST, script);
}

/// Like [`play`], with a release that supports cluster versions up to `version`.
pub fn play_at(version: u32, script: impl FnOnce(&mut Scene<'_>) + Send + 'static) {
    trace_at(version, script);
}

/// Like [`play_at`], and returns the trace, which includes the logs of the nodes.
pub fn trace_at(version: u32, script: impl FnOnce(&mut Scene<'_>) + Send + 'static) -> Trace {
    let script = |scene: &mut Scene<'_>| {
        ALL.into_iter().enumerate().for_each(|(machine, key)| scene.lead(key, machine));
        script(scene);
    };
    run(3, version, Box::new(script))
}

/// Runs `script` on five nodes. The range of `apart` is on the machines 2, 3 and 4, and led by 3.
/// Those of the other keys are on 0, 1 and 2, and led by 0.
pub fn play_apart(apart: Key, script: impl FnOnce(&mut Scene<'_>) + Send + 'static) {
    let script = move |scene: &mut Scene<'_>| {
        let _no_balancing = scene.hold(point::PLANS_MOVES);
        for key in ALL {
            scene.place(key, if key == apart { [3, 2, 4] } else { [0, 1, 2] });
        }
        script(scene);
    };
    run(5, NEWEST, Box::new(script));
}

fn run(nodes: usize, version: u32, script: Box<dyn FnOnce(&mut Scene<'_>) + Send>) -> Trace {
    let seed = std::env::var("SCENE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let options = Options {
        nodes,
        splits: None,
        balances_leaders: false,
        dead_after: Some(DEAD_AFTER),
        ..Options::scripted(seed)
    };
    let (outcome, trace) = scheduled(seed, options, move |cluster| {
        (0..nodes).for_each(|machine| cluster.set_newest_version(machine, version));
        cluster.run_until_up()?;
        let peers = cluster.peer_addresses();
        let mut scene = Scene { cluster };
        scene.ask(async move |client| {
            client.cluster().splits(Splits::Never).init(&peers, 0).await.unwrap();
            let admin = client.cluster().splits(Splits::Manual);
            admin.create_keyspace(BANK, 4, 3, None).await.unwrap();
            for key in ALL {
                client.put(key, "1").await.unwrap();
            }
        });
        script(&mut scene);
        scene.cluster.await_transactions(PATIENCE)
    });
    if let Err(Violation(violation)) = outcome {
        // The first line of a panic is its place in the source, which says less than its message.
        let (place, message) = violation.split_once(":\n").unwrap_or(("", &violation));
        panic!("{message}\n{place}\n{}", trace.tail(TAIL_LINES));
    }
    trace
}

/// Time and clients.
impl Scene<'_> {
    #[track_caller]
    pub fn until(&mut self, what: &str, holds: impl Fn(&Cluster) -> bool) {
        require(self.cluster.run_until(what, 2 * PATIENCE, holds));
        self.cluster.say(what);
    }

    #[track_caller]
    pub fn wait(&mut self, duration: Duration) {
        require(self.cluster.run_for(duration));
    }

    /// Holds the tasks of all nodes at `point`.
    pub fn hold(&self, point: &'static str) -> Barrier {
        self.cluster.barrier(point, None)
    }

    /// Holds the tasks of one node at `point`.
    pub fn hold_on(&self, machine: usize, point: &'static str) -> Barrier {
        self.cluster.barrier(point, Some(machine))
    }

    /// Runs until a task has reached `barrier`.
    #[track_caller]
    pub fn reach(&mut self, barrier: &Barrier) {
        self.until(barrier.point(), |_| barrier.arrivals() > 0);
    }

    /// Starts `work` with a new client of the SDK.
    pub fn begin<T: 'static>(
        &mut self,
        work: impl AsyncFnOnce(Client) -> T + 'static,
    ) -> Pending<T> {
        let result = Rc::new(RefCell::new(None));
        let pending = Pending(result.clone());
        let name = format!("s{}", self.cluster.ends());
        self.cluster.run_client(&name, PATIENCE, |client| async move {
            let value = work(client.keyspace(BANK)).await;
            result.replace(Some(value));
        });
        pending
    }

    /// Starts `work` with a connection to the node of `machine`.
    pub fn connect<T: 'static>(
        &mut self,
        machine: usize,
        work: impl AsyncFnOnce(Channel) -> T + 'static,
    ) -> Pending<T> {
        let (environment, addresses) = self.cluster.client_parts();
        let endpoint = Endpoint::from_shared(format!("http://{}", addresses[machine])).unwrap();
        self.begin(async move |_| work(net::channel(environment.net, &endpoint, PATIENCE)).await)
    }

    #[track_caller]
    pub fn finish<T>(&mut self, pending: Pending<T>) -> T {
        self.until("a client has finished", |_| pending.is_finished());
        pending.0.take().unwrap()
    }

    /// Runs `work` with a new client of the SDK, and returns its result.
    #[track_caller]
    pub fn ask<T: 'static>(&mut self, work: impl AsyncFnOnce(Client) -> T + 'static) -> T {
        let pending = self.begin(work);
        self.finish(pending)
    }

    /// Starts a linearizable read of a counter.
    pub fn get(&mut self, key: Key) -> Pending<i64> {
        self.begin(async move |client| read(&client, key).await)
    }

    /// Starts a put.
    pub fn put(&mut self, key: Key, value: &'static str) -> Pending<()> {
        self.begin(async move |client| drop(client.put(key, value).await.unwrap()))
    }

    pub fn value(&mut self, key: Key) -> i64 {
        let got = self.get(key);
        self.finish(got)
    }

    /// Returns the values of A, B and C.
    pub fn values(&mut self) -> [i64; 3] {
        ALL.map(|key| self.get(key)).map(|got| self.finish(got))
    }
}

/// Ranges and nodes.
impl Scene<'_> {
    pub fn id(&self, machine: usize) -> NodeId {
        NodeId(id_of(self.cluster, machine).unwrap())
    }

    pub fn range(&self, key: Key) -> RangeId {
        range(self.cluster, key)
    }

    /// Returns the last log index that a replica of the range of `key` has applied.
    pub fn applied(&self, key: Key) -> u64 {
        let machines = 0..self.cluster.nodes();
        let hosted = machines.filter_map(|machine| replica(self.cluster, machine, self.range(key)));
        hosted.map(|hosted| hosted.replica.reader().point().index.0).max().unwrap()
    }

    /// Transfers the leadership of the range of `key` to `machine`.
    pub fn lead(&mut self, key: Key, machine: usize) {
        let (range, node) = (self.range(key), self.id(machine));
        self.ask(async move |client| {
            while client.cluster().transfer_leader(range, Some(node)).await != Ok(node) {
                sleep(PAUSE).await;
            }
        });
    }

    /// Moves the range of `key` to `machines`, of which the first gets the leadership.
    pub fn place(&mut self, key: Key, machines: [usize; 3]) {
        let range = self.range(key);
        let hosts = |cluster: &Cluster, machine| replica(cluster, machine, range).is_some();
        let all = 0..self.cluster.nodes();
        self.until("the range has three replicas", |cluster| {
            all.clone().filter(|machine| hosts(cluster, *machine)).count() == 3
        });
        let (now, others): (Vec<_>, Vec<_>) = all.partition(|one| hosts(self.cluster, *one));
        let sources = now.into_iter().filter(|machine| !machines.contains(machine));
        let targets = others.into_iter().filter(|machine| machines.contains(machine));
        for (source, target) in sources.zip(targets) {
            let (from, to) = (self.id(source), self.id(target));
            self.ask(async move |client| {
                while client.cluster().move_replica(range, from, Some(to)).await.is_err() {
                    sleep(PAUSE).await;
                }
            });
            self.until("the replica has moved", |cluster| !hosts(cluster, source));
        }
        self.lead(key, machines[0]);
    }

    /// Requests the split of the range of `key`, and returns that range.
    pub fn request_split(&mut self, key: Key) -> RangeId {
        let parent = self.range(key);
        self.ask(async move |client| client.cluster().split_range(parent, None).await.unwrap());
        parent
    }

    /// Runs until the map shows that `key` has left `parent`.
    #[track_caller]
    pub fn await_split(&mut self, key: Key, parent: RangeId) {
        self.until("the split is published", |cluster| range(cluster, key) != parent);
    }

    pub fn split(&mut self, key: Key) {
        let parent = self.request_split(key);
        self.await_split(key, parent);
    }

    /// Cuts the links between `machine` and the other nodes.
    pub fn isolate(&mut self, machine: usize) {
        let nodes: Vec<usize> = (0..self.cluster.nodes()).collect();
        self.cluster.set_links(&[machine], &nodes, LinkState::Cut);
    }
}

/// Returns the map of machine 1, which no scene loses.
pub fn map(cluster: &Cluster) -> Arc<ClusterMap> {
    cluster.node(1).unwrap().map().load()
}

fn range(cluster: &Cluster, key: Key) -> RangeId {
    map(cluster).lookup(BANK, key.position()).unwrap().id
}

pub fn replica(cluster: &Cluster, machine: usize, range: RangeId) -> Option<Arc<HostedReplica>> {
    cluster.node(machine)?.registry().hosted().get(&range).cloned()
}

#[track_caller]
fn require(outcome: Result<(), Violation>) {
    if let Err(violation) = outcome {
        panic!("{violation}");
    }
}
