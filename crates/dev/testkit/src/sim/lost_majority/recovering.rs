//! The simulated operator who recovers a cluster from a lost majority, and the power cut that may
//! interrupt the recovery. During a recovery each node stores a *fence*, a record by which it
//! rejects the lost nodes.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::{Client, RecoveryOutcome, RecoveryPlan, Unrecoverable};
use holdfast_env::sim::Random;
use holdfast_model::NodeId;
use holdfast_runtime::sleep;
use parking_lot::Mutex;

use super::{PATIENCE, POLL_INTERVAL};
use crate::sim::cluster::{Cluster, Violation};
use crate::sim::machine::MachineState;

/// Longest time until the recovery is finished, with all repetitions.
const RECOVERY_MAX: Duration = Duration::from_secs(200);
/// Longest time from the first confirmation to the end of a recovery that is not interrupted.
const UNDISTURBED_MAX: Duration = Duration::from_secs(10);
/// Longest delay of the power cut after its step, in milliseconds: a few disk operations.
const JITTER_MAX_MS: u64 = 24;
/// A recovery skips this many terms. No range of a run reaches it by elections.
const FORCED_TERM_MIN: u64 = 1_000;
/// Part of the problem that a node reports while it stores a fence.
const FENCED: &str = "holdfast cluster recover --lost";

/// The steps of a recovery, as they can be seen from outside the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryStep {
    /// A node has stored the fence.
    Fencing,
    /// A replica has an entry in its log that is to make it the only member of its range.
    Forcing,
    /// A replica runs as the only member of its range.
    Forced,
    /// A node knows from range 0 that a lost node is removed.
    Mending,
    /// A node has released the fence.
    Releasing,
}

impl RecoveryStep {
    /// All steps, in their order.
    pub const ALL: [Self; 5] =
        [Self::Fencing, Self::Forcing, Self::Forced, Self::Mending, Self::Releasing];
}

/// The loss that the operator is to recover from.
pub(super) struct Order {
    /// The IDs of the lost nodes.
    pub(super) ids: Vec<u64>,
    /// The machines of the others.
    pub(super) remaining: Vec<usize>,
    pub(super) without_survivor: Unrecoverable,
}

/// The progress of the operator.
#[derive(Default)]
struct Progress {
    /// The first plan. Nothing is lost after it, so it stays true.
    plan: Option<RecoveryPlan>,
    is_done: bool,
    /// Failures that the trace does not have yet.
    failures: Vec<String>,
}

/// Recovers the cluster, and returns the first plan that the operator confirmed.
pub(super) fn recover(
    cluster: &mut Cluster,
    order: &Order,
    mut interrupted_at: Option<RecoveryStep>,
    random: &mut Random,
) -> Result<RecoveryPlan, Violation> {
    let mut draw = || order.remaining[random.below(order.remaining.len() as u64) as usize];
    let (coordinator, other) = (draw(), draw());
    let victim = if random.chance(50) { coordinator } else { other };
    let progress = operate(cluster, order, coordinator);
    let limit = if interrupted_at.is_some() { RECOVERY_MAX } else { UNDISTURBED_MAX };
    let mut end = cluster.elapsed() + RECOVERY_MAX;
    let mut observer = Observer::default();
    let is_up = |cluster: &Cluster| cluster.state(victim) == MachineState::Up;
    while !progress.lock().is_done || interrupted_at.is_some() || !is_up(cluster) {
        cluster.step()?;
        progress.lock().failures.drain(..).for_each(|failure| cluster.say(failure));
        if progress.lock().plan.is_some() {
            end = end.min(cluster.elapsed() + limit);
        }
        if cluster.elapsed() >= end {
            return Err(Violation(format!(
                "the recovery does not finish or reach {interrupted_at:?}"
            )));
        }
        if let Some(step) = interrupted_at.take_if(|step| observer.sees(cluster, order, *step)) {
            cluster.run_for(Duration::from_millis(random.below(JITTER_MAX_MS)))?;
            cluster.say(format_args!("the recovery is interrupted at {step:?}"));
            cluster.cut_power(victim, [0, 50, 100][random.below(3) as usize]);
            cluster.run_for(Duration::from_millis(random.below(3_000)))?;
            cluster.start(victim);
        }
    }
    if let Some(machine) = order.remaining.iter().find(|machine| is_fenced(cluster, **machine)) {
        return Err(Violation(format!("n{} is fenced after the recovery", machine + 1)));
    }
    let plan = progress.lock().plan.take();
    plan.ok_or_else(|| Violation("the recovery had no plan".into()))
}

/// Starts the operator, who repeats the command at the machine `coordinator` until it succeeds.
fn operate(cluster: &mut Cluster, order: &Order, coordinator: usize) -> Arc<Mutex<Progress>> {
    let progress = Arc::<Mutex<Progress>>::default();
    let shared = progress.clone();
    let (environment, addresses) = cluster.client_parts();
    let lost: Vec<NodeId> = order.ids.iter().copied().map(NodeId).collect();
    let without_survivor = order.without_survivor;
    let address = addresses[coordinator].clone();
    cluster.run_client("operator", PATIENCE, move |_| async move {
        while !shared.lock().is_done {
            let client = Client::builder([address.clone()]).environment(environment.clone());
            let recovery = client.build().expect("these options are valid").recovery();
            let outcome = async {
                let plan = recovery.plan(&lost).await?;
                shared.lock().plan.get_or_insert_with(|| plan.clone());
                recovery.recover(&plan, without_survivor).await
            };
            match outcome.await {
                Ok(RecoveryOutcome::Done { .. }) => shared.lock().is_done = true,
                other => shared.lock().failures.push(format!("not recovered: {other:?}")),
            }
            sleep(POLL_INTERVAL).await;
        }
    });
    progress
}

fn is_fenced(cluster: &Cluster, machine: usize) -> bool {
    let problems = cluster.node(machine).map(|node| node.problems()).unwrap_or_default();
    problems.iter().any(|problem| problem.contains(FENCED))
}

/// Recognizes the steps of a recovery.
#[derive(Default)]
struct Observer {
    /// The machines that were seen with a fence.
    fenced: Vec<usize>,
}

impl Observer {
    /// Whether the recovery has reached `step`. Must be called at every step of the simulation.
    fn sees(&mut self, cluster: &Cluster, order: &Order, step: RecoveryStep) -> bool {
        order.remaining.iter().any(|machine| {
            let Some(node) = cluster.node(*machine) else { return false };
            let is_fenced = is_fenced(cluster, *machine);
            if is_fenced && !self.fenced.contains(machine) {
                self.fenced.push(*machine);
            }
            let hosted = node.registry().hosted();
            match step {
                RecoveryStep::Fencing => is_fenced,
                RecoveryStep::Forcing => hosted.values().any(|hosted| {
                    let last = hosted.journal.log_state(hosted.group).last;
                    last.is_some_and(|last| last.term >= FORCED_TERM_MIN)
                }),
                RecoveryStep::Forced => {
                    hosted.values().any(|hosted| hosted.replica.membership().members.len() == 1)
                }
                RecoveryStep::Mending => {
                    let map = node.map().load();
                    order.ids.iter().any(|id| !map.nodes.contains_key(&NodeId(*id)))
                }
                RecoveryStep::Releasing => !is_fenced && self.fenced.contains(machine),
            }
        })
    }
}
