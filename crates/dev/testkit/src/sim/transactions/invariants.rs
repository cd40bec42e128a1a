//! The invariants of transactions that are checked inside the nodes, in every simulated cluster.
//!
//! In a transaction across ranges, the coordinating range stores the *decision*, and each other
//! range stores its prepared *part*. A *claim* is a transaction's lock on a key.
//!
//! * The ranges keep the rules of [two-phase commit](holdfast_checkers::transactions::attempts).
//! * The claims in the memory of a replica are those of its stored parts. The state machine itself
//!   asserts that a part commits with the results that it computed when it was prepared.
//! * Soon after the last fault, no part and no decision is left.

use std::sync::Arc;
use std::time::Duration;

use holdfast_checkers::transactions::attempts::Attempts;
use holdfast_kv::audit::{self, Applied};
use holdfast_replica::HostedReplica;

use crate::sim::cluster::{Cluster, Violation};
use crate::sim::splits::is_empty_child;

/// The interval between two comparisons of claims, while transactions run.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The observations that the invariants need.
#[derive(Default)]
pub(in crate::sim) struct TransactionObserver {
    attempts: Attempts,
    next_poll: Duration,
}

impl Cluster {
    /// Returns the number of transactions across ranges that have committed.
    pub fn commits(&self) -> usize {
        self.transactions.attempts.commits()
    }

    /// Allows transactions to survive in part. Must be called before a forced recovery.
    pub fn allow_lost_entries(&mut self) {
        self.transactions.attempts.set_may_lose_entries(true);
    }

    /// Requires again that the transactions which begin from now on are atomic.
    pub(in crate::sim) fn forbid_lost_entries(&mut self) {
        self.transactions.attempts.set_may_lose_entries(false);
    }

    /// Runs the simulation until no replica stores a part or a decision.
    ///
    /// # Errors
    /// [`Violation`]: one is left after `limit`; also those of [`Cluster::step`].
    pub fn await_transactions(&mut self, limit: Duration) -> Result<(), Violation> {
        self.await_transactions_but_for(limit, |_| false)
    }

    /// Like [`Cluster::await_transactions`], without the machines for which `is_out` holds.
    pub(in crate::sim) fn await_transactions_but_for(
        &mut self,
        limit: Duration,
        is_out: impl Fn(usize) -> bool,
    ) -> Result<(), Violation> {
        let leftover = |cluster: &Self| {
            let mut replicas = cluster.all_replicas().filter(|(machine, _)| !is_out(*machine));
            replicas.find_map(|(_, hosted)| {
                let reader = hosted.replica.reader();
                let counts = (reader.parts().len(), reader.decisions().len());
                (counts != (0, 0)).then_some((hosted.group, counts))
            })
        };
        let waited = self.run_until("all attempts are over", limit, |it| leftover(it).is_none());
        waited.map_err(|Violation(text)| match leftover(self) {
            Some((group, (parts, decisions))) => {
                Violation(format!("{text}: {group} has {parts} parts and {decisions} decisions"))
            }
            None => Violation(text),
        })
    }

    /// Checks the steps that were applied since the previous call.
    pub(in crate::sim) fn check_transactions(&mut self) -> Result<(), Violation> {
        let steps = audit::take();
        for applied in &steps {
            let noted = self.transactions.attempts.note(applied);
            if noted.map_err(|finding| Violation(format!("attempts: {finding}")))? {
                let Applied { attempt, span, index, step } = applied;
                self.say(format_args!("attempt {attempt:x} in {span} at {index}: {step:x?}"));
            }
        }
        if steps.is_empty() || self.elapsed() < self.transactions.next_poll {
            return Ok(());
        }
        self.transactions.next_poll = self.elapsed() + POLL_INTERVAL;
        // Replicas that cannot be read are the matter of `Cluster::states`. One that a recovery has
        // stopped stays listed while its successor applies entries to the same engine.
        let differs = |(_, hosted): &(usize, Arc<HostedReplica>)| {
            !is_empty_child(hosted)
                && !hosted.replica.has_released_engine()
                && matches!(hosted.replica.reader().claims_match_stored_parts(), Ok(false))
        };
        self.all_replicas().find(differs).map_or(Ok(()), |(_, hosted)| {
            Err(Violation(format!("the claims of {} differ from its parts", hosted.group)))
        })
    }

    /// Returns the running replicas of the machines that belong to the cluster.
    fn all_replicas(&self) -> impl Iterator<Item = (usize, Arc<HostedReplica>)> {
        let machines = (0..self.nodes()).filter(|machine| self.belongs(*machine));
        let nodes = machines.filter_map(|machine| Some((machine, self.node(machine)?)));
        nodes.flat_map(|(machine, node)| {
            Vec::from_iter(node.registry().hosted().values().map(|it| (machine, it.clone())))
        })
    }
}
