//! Lets the nemesis (the random fault injector) end the faults that begin at [points in the
//! code](super::super::buggify) instead of at a random time.

use super::super::buggify::Hit;
use super::super::cluster::{Cluster, Violation};
use super::super::faults::FaultKind;
use super::{Action, FAULT_MAX_MS, Nemesis};

impl Nemesis {
    /// Runs one step in which points may fire on all machines without a fault, then schedules the
    /// end of the faults that have begun.
    pub(super) fn step_with_points(&mut self, cluster: &mut Cluster) -> Result<(), Violation> {
        let free = (0..cluster.nodes()).filter(|machine| self.is_free(cluster, *machine));
        cluster.buggify().expose(free);
        cluster.step()?;
        for (machine, hit) in cluster.buggify().take_hits() {
            self.count += 1;
            let fault = self.count;
            self.begun.insert(fault, cluster.elapsed());
            match hit {
                Hit::Pause(duration) => {
                    let end = Action::EndBrakes(machine, 0, FaultKind::Pause);
                    self.plan(cluster, fault, duration, end);
                }
                Hit::PowerCut => {
                    self.crash(cluster, machine, FaultKind::PowerCut);
                    self.note(cluster, fault, FaultKind::PowerCut);
                    self.plan_within(cluster, fault, FAULT_MAX_MS, Action::Start(machine));
                }
            }
        }
        Ok(())
    }
}
