//! Injects faults while a simulated cluster is bootstrapped, and tests a bootstrap that is repeated
//! by mistake. A *founder* is one of the nodes that take part in the bootstrap.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::Client;
use holdfast_env::sim::Random;
use parking_lot::Mutex;

use super::cluster::{Cluster, LinkState, Violation};
use super::machine::MachineState;
use super::run::HEALING_MAX;

/// Time within which a cluster and its first keyspace are usually created, in milliseconds.
const BOOTSTRAP_MS: u64 = 1_200;
/// Longest duration of a fault, in milliseconds.
const FAULT_MAX_MS: u64 = 6_000;
/// Maximum number of machines with a fault.
const VICTIMS_MAX: u64 = 2;
/// Deadline of the repeated bootstrap.
const DEADLINE: Duration = Duration::from_secs(4);

/// Schedules faults for the bootstrap that is about to begin: kills, power cuts and partitions.
pub fn disturb(cluster: &mut Cluster, seed: u64) {
    let mut random = Random::new(seed ^ 0xb007);
    let founders = cluster.peer_addresses().len();
    let first = random.below(founders as u64) as usize;
    let victims = (1 + random.below(VICTIMS_MAX) as usize).min(founders);
    for machine in (first..first + victims).map(|machine| machine % founders) {
        let at = Duration::from_millis(random.below(BOOTSTRAP_MS));
        let end = at + Duration::from_millis(1 + random.below(FAULT_MAX_MS));
        match random.below(3) {
            0 => cluster.after(at, move |cluster| cluster.kill(machine)),
            1 => {
                let keep_percent = 50 * random.below(3) as u8;
                cluster.after(at, move |cluster| cluster.cut_power(machine, keep_percent));
            }
            _ => {
                cluster.after(at, move |cluster| set_links(cluster, machine, LinkState::Cut));
                cluster.after(end, move |cluster| set_links(cluster, machine, LinkState::Up));
                continue;
            }
        }
        cluster.after(end, move |cluster| cluster.start(machine));
    }
}

fn set_links(cluster: &mut Cluster, machine: usize, state: LinkState) {
    cluster.say(format_args!("links of n{} are {state:?}", machine + 1));
    let all: Vec<usize> = (0..cluster.nodes()).collect();
    cluster.set_links(&[machine], &all, state);
}

/// Waits until the faults of [`disturb`] have ended and all nodes are ready, if any are left.
pub fn recover(cluster: &mut Cluster) -> Result<(), Violation> {
    if !cluster.has_events() {
        return Ok(());
    }
    cluster.run_until("all nodes are ready after the bootstrap", HEALING_MAX, |cluster| {
        let is_ready = |machine| cluster.unready(machine, |check| check != "growth").is_none();
        let mut machines = (0..cluster.nodes()).filter(|machine| cluster.belongs(*machine));
        !cluster.has_events() && machines.all(is_ready)
    })
}

/// Replaces the disk of a founder in a healthy cluster, and bootstraps that node alone, as a
/// provisioning script would. Its seed addresses belong to a cluster, so this must be rejected.
pub(super) fn repeat_on_wiped_founder(cluster: &mut Cluster, seed: u64) -> Result<(), Violation> {
    let machine = Random::new(seed ^ 0x01be).below(cluster.nodes() as u64) as usize;
    cluster.excuse(machine, true);
    cluster.kill(machine);
    cluster.wipe(machine);
    cluster.machine(machine).set_seeds(cluster.peer_addresses());
    cluster.start(machine);
    cluster.run_until("the wiped node is up", HEALING_MAX, |cluster| {
        cluster.state(machine) == MachineState::Up
    })?;
    let (environment, _) = cluster.client_parts();
    let endpoint = cluster.machine(machine).client_address();
    let peers = [cluster.machine(machine).peer_address()];
    let outcome = Arc::new(Mutex::new(None));
    let outcome_slot = outcome.clone();
    cluster.run_client("script", DEADLINE, move |_| async move {
        let client = Client::builder(vec![endpoint]).environment(environment).deadline(DEADLINE);
        let client = client.build().expect("these options are valid");
        let result = client.cluster().init(&peers, 0).await;
        *outcome_slot.lock() = Some(result.map(drop));
    });
    cluster.run_until("the script ends", HEALING_MAX, |_| outcome.lock().is_some())?;
    match outcome.lock().take() {
        Some(Ok(())) => Err(Violation(format!("n{} has started a second cluster", machine + 1))),
        _ => Ok(()),
    }
}
