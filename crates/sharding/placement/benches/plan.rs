//! Processor time of one plan of the planner for 50 nodes and 2,000 ranges, and what it takes until
//! a lost node is replaced, a new one filled, and one with twice the weight has its share.
//!
//! `make bench-plan`. Fails if a plan takes longer than [`PLAN_MAX`], or if anything moves once all
//! is done.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

#[allow(dead_code)] // Some of it is only for the tests.
#[path = "../tests/all/cluster.rs"]
mod cluster;
#[path = "../tests/all/fleet.rs"]
mod fleet;

use std::hint::black_box;
use std::time::Duration;

use holdfast_model::NodeId;
use holdfast_placement::{
    ClusterView, DEAD_AFTER_DEFAULT, NodeState, Plan, WEIGHTS_PAUSE, plan_moves,
};
use rustix::time::{ClockId, clock_gettime};

use cluster::GIB;
use fleet::{Fleet, NODES, RANGES};

/// The longest time that a plan may take.
const PLAN_MAX: Duration = Duration::from_millis(50);
/// Plans for a view that does not change.
const PLANS: usize = 50;
/// Rounds that a move of 1 GiB takes: a node sends two replicas at once, and 64 MiB/s.
const ROUNDS_PER_MOVE: u32 = 32;
/// Ten minutes.
const QUIET_ROUNDS: usize = 600;

/// Returns the time that this thread has computed. What else the machine does is not counted.
fn computed() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or_default())
}

/// The times of some plans.
#[derive(Default)]
struct Times(Vec<Duration>);

impl Times {
    fn plan(&mut self, view: &ClusterView) -> Plan {
        let start = computed();
        let plan = plan_moves(black_box(view));
        self.0.push(computed() - start);
        plan
    }

    /// Prints a line that begins with `name` and ends with `outcome`.
    fn print(mut self, name: &str, outcome: &str) {
        self.0.sort_unstable();
        let median = self.0.get(self.0.len() / 2).copied().unwrap_or_default();
        let longest = self.0.last().copied().unwrap_or_default();
        let [usual, most] = [median, longest].map(|time| time.as_secs_f64() * 1e3);
        println!("{name:28} {usual:8.1} {most:8.1}   {outcome}");
        assert!(longest <= PLAN_MAX, "a plan takes too long");
    }
}

/// Measures plans for a cluster that `change` has changed.
fn measure(name: &str, change: impl Fn(&mut Fleet)) {
    let mut fleet = Fleet::new(ROUNDS_PER_MOVE);
    change(&mut fleet);
    let mut times = Times::default();
    let plans = (0..PLANS).map(|_| times.plan(&fleet.cluster.view).decisions.len());
    let decisions = plans.last().unwrap_or_default();
    times.print(name, &format!("{decisions} decisions"));
}

/// Silences the nodes whose zones are in `zones`.
fn silence(fleet: &mut Fleet, zones: &[&str]) {
    for node in fleet.cluster.view.nodes.values_mut() {
        if zones.contains(&node.zone.as_str()) {
            node.unreachable_for = DEAD_AFTER_DEFAULT;
        }
    }
}

fn measure_all() {
    measure("calm", |_| {});
    measure("sizes differ", |fleet| {
        let ranges = fleet.cluster.view.ranges.iter_mut();
        ranges.for_each(|(id, range)| range.bytes = Some((id.0 % 10) * GIB));
    });
    measure("50 more nodes join", |fleet| (NODES + 1..=NODES * 2).for_each(|id| fleet.join(id)));
    measure("a node is drained", |fleet| fleet.cluster.node_mut(7).state = NodeState::Draining);
    measure("a zone is silent", |fleet| silence(fleet, &["zone 1"]));
    measure("two zones are silent", |fleet| {
        silence(fleet, &["zone 1", "zone 2"]);
        // A node that was wiped leaves a silent one without replicas behind.
        for id in NODES + 1..=NODES + 10 {
            fleet.join(id);
            fleet.lose(id);
        }
    });
    measure("one of three zones is small", |fleet| {
        *fleet = Fleet::with_zones(ROUNDS_PER_MOVE, |id| if id > 2 { id % 2 } else { 2 });
    });
}

/// Plays rounds until nothing is left to do, and then ten minutes more.
fn play(fleet: &mut Fleet, name: &str) {
    let mut times = Times::default();
    let effort = fleet.settle(&mut |view| times.plan(view));
    times.print(name, &format!("{} rounds, {} moves", effort.rounds, effort.moves));
    let mut times = Times::default();
    for _ in 0..QUIET_ROUNDS {
        assert!(!fleet.round(&mut |view| times.plan(view)), "something moves again");
    }
    times.print("  ten minutes later", "nothing has moved");
}

fn main() {
    println!("{:28} {:>8} {:>8}", "one plan, ms of processor", "median", "longest");
    measure_all();
    let mut fleet = Fleet::new(ROUNDS_PER_MOVE);
    fleet.lose(7);
    play(&mut fleet, "a node is lost");
    fleet.join(NODES + 1);
    play(&mut fleet, "a node joins");
    let held = fleet.cluster.loads().get(&NodeId(NODES + 1)).copied().unwrap_or_default();
    let share = held as f64 * NODES as f64 / (RANGES * 3) as f64;
    println!("The new node holds {held} replicas, {share:.2} of its share.");
    fleet.cluster.weigh(8, 2_000);
    fleet.cluster.view.now += WEIGHTS_PAUSE;
    play(&mut fleet, "a weight is doubled");
}
