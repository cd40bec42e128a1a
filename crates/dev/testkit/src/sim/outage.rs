//! Failures of simulated machines that last until a script ends them, unlike random faults, which
//! end by themselves.

use std::time::Duration;

use holdfast_env::sim::Random;

use super::cluster::{Cluster, LinkState};
use super::machine::MachineState;

/// Longer than any run.
const FOREVER: Duration = Duration::from_secs(86_400);

/// The way in which machines fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    Kill,
    PowerCut,
    /// They reach only each other.
    Partition,
    /// Their disks hang until they are restarted.
    HungDisk,
}

impl Failure {
    pub(super) fn draw(random: &mut Random) -> Self {
        [Self::Kill, Self::PowerCut, Self::Partition, Self::HungDisk][random.below(4) as usize]
    }
}

/// The machines that have failed.
#[derive(Debug, Default)]
pub(super) struct Outage(Vec<usize>);

impl Outage {
    /// Returns the members of the cluster that have not failed.
    pub(super) fn survivors(&self, cluster: &Cluster) -> Vec<usize> {
        (0..cluster.nodes()).filter(|m| cluster.belongs(*m) && !self.0.contains(m)).collect()
    }

    /// Lets `machines` fail at once.
    pub(super) fn extend(&mut self, cluster: &mut Cluster, machines: &[usize], failure: Failure) {
        let others: Vec<usize> = (0..cluster.nodes()).filter(|m| !machines.contains(m)).collect();
        for &machine in machines {
            match failure {
                Failure::Kill => cluster.kill(machine),
                Failure::PowerCut => cluster.cut_power(machine, 50),
                Failure::Partition => {
                    cluster.say(format_args!("n{} is cut off", machine + 1));
                    cluster.set_links(&[machine], &others, LinkState::Cut);
                }
                Failure::HungDisk => {
                    cluster.excuse(machine, true);
                    cluster.hang(machine, FOREVER);
                }
            }
        }
        self.0.extend(machines);
    }

    /// Repairs the links, and starts the machines again.
    pub(super) fn end(self, cluster: &mut Cluster) {
        cluster.say("the outage ends");
        cluster.repair_links();
        for machine in self.0 {
            if cluster.is_excused(machine) {
                cluster.cut_power(machine, 50);
                cluster.brakes(machine).release_disk();
                cluster.excuse(machine, false);
            }
            if cluster.state(machine) == MachineState::Down {
                cluster.start(machine);
            }
        }
    }
}
