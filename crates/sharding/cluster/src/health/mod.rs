//! The health of this node, for `cluster status`, readiness probes and metrics.
//!
//! * *Readiness* is a list of named checks. A ready node can serve clients, and its replicas have
//!   caught up, so that it is safe to stop the next node (`settling.rs`).
//! * A *problem* keeps the node from doing part of its work, as a full disk does.
//! * A *warning* needs attention but does no harm yet, like a certificate that expires soon.
//!
//! In the shared `Context`, `own` has this node's cluster, ID and phase (starting, empty, serving
//! or stopping), `registry` has its replicas, and `fitness` is the state of all nodes' disks and
//! connections. `system_range` is its copy of the cluster's metadata. A *move* relocates a replica,
//! and a *split* divides a range (shard).

mod certificates;
mod halves;
mod margins;
mod ranges;
mod settling;
mod transactions;
mod unfinished;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_env::lock::Mutex;
use holdfast_gateway::BlockedTransactions;
use holdfast_gateway::api::ApiError;
use holdfast_health::DISK_HANGS;
use holdfast_model::{NodeId, RangeId, millis};
use holdfast_replica::HostedReplica;
use holdfast_runtime::{Deadline, sleep, timeout};
use holdfast_wire::peer::v1::ReportRequest;
use holdfast_wire::v1;

use self::margins::ReplicationTargets;
use self::settling::{CatchUpProgress, check_result};
use self::unfinished::Suspension;
use crate::backups::describe_all;
use crate::consistency::ConsistencyVerdicts;
use crate::keyspaces::ReplacementProblems;
use crate::moves::MoveStatus;
use crate::own_node::NodePhase;
use crate::quotas::Quotas;
use crate::shared::Context;
use crate::shared::voters::votes;
use crate::splits::SplitStatus;
use crate::system_range::{POLL, PROPAGATION_TIMEOUT};
use crate::versions::VERSION;

pub use ranges::RangeStatus;

/// The name of the readiness check that waits for ranges (shards) to gain voters.
const VOTER_GROWTH_CHECK: &str = "growth";
/// The problem of a node whose Raft logs cannot advance, because its write-ahead log is full.
const REPLICATION_STALLED: &str = "replication is stalled: the journal is full";
/// Longest wait for the status of another node.
const PEER_STATUS_MAX: Duration = Duration::from_secs(2);

/// The status, the readiness and the problems of this node.
pub struct Health {
    context: Arc<Context>,
    moves: Arc<MoveStatus>,
    splits: Arc<SplitStatus>,
    /// The problems of stalled *replacements*, in which a restored keyspace takes another one's
    /// name.
    replacements: Arc<ReplacementProblems>,
    /// The results of consistency checks.
    verdicts: Arc<ConsistencyVerdicts>,
    quotas: Arc<Quotas>,
    /// The cross-range transactions that hold locks here, and whose outcome this node cannot learn.
    blocked: OnceLock<BlockedTransactions>,
    /// The time at which the node started.
    started: Duration,
    /// The progress of the replicas in catching up after the start; `None` once they have.
    /// `Health::track_catch_up` writes it, and probes read it.
    progress: Mutex<Option<CatchUpProgress>>,
}

impl Health {
    pub(crate) fn new(
        context: &Arc<Context>,
        moves: &Arc<MoveStatus>,
        splits: &Arc<SplitStatus>,
        verdicts: &Arc<ConsistencyVerdicts>,
        quotas: &Arc<Quotas>,
        replacements: &Arc<ReplacementProblems>,
    ) -> Self {
        Self {
            context: context.clone(),
            moves: moves.clone(),
            splits: splits.clone(),
            replacements: replacements.clone(),
            verdicts: verdicts.clone(),
            quotas: quotas.clone(),
            blocked: OnceLock::new(),
            started: context.clock.monotonic(),
            progress: Mutex::new(Some(CatchUpProgress::default())),
        }
    }

    /// Returns this node's identity, replicas and connections.
    pub fn status(&self) -> v1::StatusResponse {
        let membership = self.context.own.membership();
        let uptime = self.context.clock.monotonic().saturating_sub(self.started);
        let current = self.context.versions.current();
        let mut warnings = self.warnings();
        let mut growth_warning = String::new();
        let unready = match self.failed_check() {
            // Waiting for more voters is not a fault, but older clients treat any `unready` as one.
            Some((VOTER_GROWTH_CHECK, reason)) => {
                // Clients of version 0.3.0 recognize this warning by its first words.
                growth_warning = format!("not ready: {reason}");
                warnings.push(growth_warning.clone());
                String::new()
            }
            failed => failed.map(|(_, reason)| reason).unwrap_or_default(),
        };
        v1::StatusResponse {
            cluster_id: membership.map(|(c, _)| c.to_bytes().to_vec().into()).unwrap_or_default(),
            node_id: membership.map_or(0, |(_, node)| node.0),
            version: VERSION.into(),
            state: self.context.own.phase().name().into(),
            replicas: self.replicas(),
            uptime_ms: millis(uptime),
            connected_node_ids: self
                .context
                .transport
                .connected()
                .into_iter()
                .map(|n| n.0)
                .collect(),
            disk_full: self.context.fitness.is_disk_full(),
            room_bytes: self.context.registry.disk_status().room_bytes.unwrap_or_default(),
            problems: self.problems(),
            // The reasons why moves and splits cannot proceed.
            waits: [self.moves.waiting(), self.splits.waiting()].concat(),
            backups: describe_all(&self.context.system_range.peek(), self.context.clock.wall()),
            format_version: current,
            cluster_version: current,
            newest_version: self.context.versions.newest(),
            unready,
            warnings,
            growth_warning: Some(growth_warning),
            // Whether none of this node's voters keeps up with its leader's log.
            is_stalled: Some(self.stall().is_some()),
            map_revision: self.context.map.peek().revision.0,
            ..v1::StatusResponse::default()
        }
    }

    fn replicas(&self) -> Vec<v1::ReplicaStatus> {
        let connected = self.context.transport.connected().into_iter().collect();
        let view = self.context.fitness.view();
        // The numbers of voters that keyspaces request, and the machines that can hold them.
        let targets = ReplicationTargets::of(&self.context.system_range.load());
        let hosted = self.context.registry.hosted();
        let map = self.context.map.load();
        let keyspace = |range| map.keyspace_of_range(range).map(|keyspace| keyspace.name.clone());
        let running = hosted.iter().map(|(range, hosted)| {
            // The reason why the range rejects clients although its keyspace is in service.
            let suspension = self.suspension(hosted);
            v1::ReplicaStatus {
                // A replica knows only the name that its keyspace had at first.
                keyspace: keyspace(*range).unwrap_or_else(|| hosted.descriptor.keyspace.clone()),
                availability: self.availability(&view, hosted).into(),
                suspension_cause: suspension.as_ref().map_or(0, |cause| cause.code().into()),
                suspension: suspension.map(Suspension::describe).unwrap_or_default(),
                ..targets.report(hosted, &connected)
            }
        });
        let stopped = self.context.registry.not_running().into_iter();
        let stopped = stopped.map(|(group, failure)| v1::ReplicaStatus {
            range_id: group.range.0,
            replica_id: group.replica.0,
            keyspace: keyspace(group.range).unwrap_or_default(),
            role: "stopped".into(),
            failure,
            ..v1::ReplicaStatus::default()
        });
        running.chain(stopped).collect()
    }

    /// Asks another node for its status over the peer port.
    pub(crate) async fn peer_status(
        &self,
        node: NodeId,
        deadline: Deadline,
    ) -> Result<v1::StatusResponse, ApiError> {
        let failed = |reason: &str| {
            let own = self.context.own.id().0;
            ApiError::NotReady(format!("node {own} cannot ask node {}: {reason}", node.0))
        };
        if !self.context.transport.is_connected(node) {
            return Err(failed("it is not connected"));
        }
        let request =
            ReportRequest { cluster_id: self.context.own.cluster().to_bytes().to_vec().into() };
        let pending =
            self.context.transport.status(node, request).map_err(|error| failed(&error))?;
        match timeout(deadline.remaining().min(PEER_STATUS_MAX), pending).await {
            Ok(Ok(status)) if status.node_id == node.0 => Ok(status),
            Ok(Ok(_)) => Err(failed("another node has its address")),
            Ok(Err(error)) if error.is_empty() => Err(failed("it runs an older version")),
            Ok(Err(error)) => Err(failed(&error)),
            Err(_) => Err(failed("it does not respond")),
        }
    }

    /// Waits briefly until all nodes are ready, so that a status request after a bootstrap finds a
    /// healthy cluster.
    pub(crate) async fn await_all(&self, deadline: Deadline) {
        let is_ready = async |node| match node == self.context.own.id() {
            true => self.readiness().is_ok(),
            false => !self.peer_status(node, deadline).await.is_ok_and(|s| !s.unready.is_empty()),
        };
        let nodes: Vec<NodeId> = self.context.map.peek().nodes.keys().copied().collect();
        let waits = nodes.into_iter().map(async |node| {
            while !is_ready(node).await {
                sleep(POLL).await;
            }
        });
        // A node that takes longer is no error.
        let _ = timeout(PROPAGATION_TIMEOUT.min(deadline.remaining() / 2), join_all(waits)).await;
    }

    /// Whether the node can be used: it belongs to a cluster, knows the map, and is not
    /// [isolated](holdfast_health::View::isolation). Its voters must have caught up, so that it is
    /// safe to stop the next node.
    ///
    /// # Errors
    /// The problem of the first check that fails.
    pub fn readiness(&self) -> Result<(), String> {
        self.failed_check().map_or(Ok(()), |(_, reason)| Err(reason))
    }

    fn failed_check(&self) -> Option<(&'static str, String)> {
        self.checks().into_iter().find_map(|(name, found)| Some((name, found.err()?)))
    }

    /// Returns the checks behind [`Health::readiness`] by name, each with its problem if it fails;
    /// the most important first.
    pub fn checks(&self) -> Vec<(&'static str, Result<(), String>)> {
        let state = match (self.context.own.phase(), self.context.own.wait_reason()) {
            (NodePhase::Serving, _) => Ok(()),
            (state, None) => Err(format!("the node is {}", state.name())),
            (state, Some(wait_reason)) => {
                Err(format!("the node is {}: {wait_reason}", state.name()))
            }
        };
        let map = match self.context.map.peek().revision.0 {
            0 => {
                let wait_reason = self.context.own.wait_reason().filter(|_| state.is_ok());
                let reason = wait_reason.map(|reason| format!(": {reason}")).unwrap_or_default();
                Err(format!("the node has not received the cluster map yet{reason}"))
            }
            _ if self.context.roles.is_stale(self.context.clock.monotonic()) => {
                Err("the node has been unable to refresh the cluster's users for too long"
                    .to_owned())
            }
            _ => Ok(()),
        };
        let [leaders, replicas, repairs, growth] = if state.is_ok() && map.is_ok() {
            let leaders = self.all_leaderless().or_else(|| self.isolation()).map_or(Ok(()), Err);
            let waits = self.waits();
            [
                leaders,
                check_result(&waits.replicas),
                check_result(&waits.repairs),
                check_result(&waits.growth),
            ]
        } else {
            std::array::from_fn(|_| Err("not checked yet".to_owned()))
        };
        let logs = self.stall().map_or(Ok(()), Err);
        let mut checks = vec![("state", state), ("map", map), ("leaders", leaders), ("logs", logs)];
        let presented = (self.context.certificates)();
        if !presented.is_empty() {
            let expired =
                certificates::expired(&presented, certificates::CLIENTS, self.context.clock.wall());
            checks.push(("certificates", expired.map_or(Ok(()), Err)));
        }
        checks.extend([("replicas", replicas), ("repairs", repairs), (VOTER_GROWTH_CHECK, growth)]);
        checks
    }

    /// Describes the ranges without a known leader, if none of this node's voters has one.
    fn all_leaderless(&self) -> Option<String> {
        let voters = self.voters();
        let has_no_leader = !voters.is_empty() && voters.iter().all(|h| !h.replica.is_led());
        if has_no_leader { self.leaderless_ranges() } else { None }
    }

    /// Returns the problems that keep the node from doing all of its work, a sentence each. A node
    /// with a full disk can still be used: others lead its ranges, and it accepts deletes.
    pub fn problems(&self) -> Vec<String> {
        let found = [
            self.context.own.unfinished_recovery(),
            self.space_shortage(),
            self.stall(),
            self.context.fitness.poor_connection(),
            self.leaderless_ranges(),
            self.history_conflict(),
            self.unfinished_split(),
            self.blocked_transaction(),
            self.moves.unfinished_change(),
            self.context.transport.clock_skew().and_then(|skew| skew.problem()),
            certificates::expired(
                &(self.context.certificates)(),
                certificates::PEERS,
                self.context.clock.wall(),
            ),
        ];
        let mut unfit = self.context.registry.unreadable();
        unfit.extend(self.context.registry.not_running());
        unfit.extend(self.context.registry.forked());
        let unfit = unfit.into_iter().map(|(group, why)| {
            format!("replica {} of range {}: {why}", group.replica.0, group.range.0)
        });
        let problems = found.into_iter().flatten().chain(unfit).chain(self.replacements.list());
        let problems = problems.chain(self.context.roles.tenants().conflicts());
        problems.chain(self.verdicts.divergent_ranges()).collect()
    }

    /// Describes the first range whose voters cannot elect a leader because their histories differ.
    fn history_conflict(&self) -> Option<String> {
        let hosted = self.context.registry.hosted();
        let mut conflicts =
            hosted.iter().filter_map(|(range, it)| Some((range.0, it.replica.history_conflict()?)));
        let (range, conflict) = conflicts.next()?;
        let others = match conflicts.count() {
            0 => String::new(),
            others => format!(" and {}", holdfast_health::count(others, "other range")),
        };
        Some(format!("range {range}{others} cannot elect a leader: {conflict}"))
    }

    /// Returns the conditions that need attention but do no harm yet.
    fn warnings(&self) -> Vec<String> {
        let mut warnings =
            certificates::expiring(&(self.context.certificates)(), self.context.clock.wall());
        if self.context.registry.disk_status().do_flushes_fail {
            warnings.push("flushes to the disk have failed recently: see the node's log".into());
        }
        warnings.extend(self.unfinished_fill());
        warnings
    }

    /// Returns everything that the readiness check of a ready node should report: its problems, the
    /// ranges that cannot be written through it, and its warnings.
    pub fn remarks(&self) -> Vec<String> {
        [self.problems(), self.limitations(), self.warnings()].concat()
    }

    /// Describes why writes that add data are rejected: this node is out of disk space, or most
    /// nodes of a range that it leads are.
    fn space_shortage(&self) -> Option<String> {
        let megabytes = |bytes: u64| bytes / 1_000_000;
        let disk_status = self.context.registry.disk_status();
        let what = if self.context.fitness.is_disk_full() {
            disk_status.shortage()
        } else if disk_status.is_journal_full {
            let (used, limit) = self.context.registry.journal_bytes();
            format!("journal full ({} of {} MB)", megabytes(used), megabytes(limit))
        } else {
            let without = self.count(|h| h.leads() && !self.context.fitness.has_disk_space_for(h));
            let text = || {
                format!(
                    "writes are rejected in {}: a majority of the replicas are on full disks",
                    ranges(without)
                )
            };
            return (without > 0).then(text);
        };
        Some(match self.count(|h| h.leads() && h.replica.rejects_new_data()) {
            0 => what,
            refusing => format!("{what}, writes are rejected in {}", ranges(refusing)),
        })
    }

    /// Describes why no voter of this node syncs.
    fn stall(&self) -> Option<String> {
        let disk_status = self.context.registry.disk_status();
        let hang = disk_status.does_disk_hang.then_some(DISK_HANGS);
        hang.or(disk_status.do_logs_stand_still.then_some(REPLICATION_STALLED)).map(str::to_owned)
    }

    fn leaderless_ranges(&self) -> Option<String> {
        let voters = self.voters();
        let leaderless = voters.iter().filter(|h| !h.replica.is_led()).map(|h| h.group.range);
        without_leader(&leaderless.collect::<Vec<_>>(), voters.len())
    }

    /// Returns the replicas here that have a vote. The others may be without a leader for long: a
    /// new replica until it is added to its range, a removed one until it is destroyed, and the
    /// child of a split until its parent has split.
    fn voters(&self) -> Vec<Arc<HostedReplica>> {
        let counts = |hosted: &&Arc<HostedReplica>| votes(hosted) && !self.is_unpublished(hosted);
        self.context.registry.hosted().values().filter(counts).cloned().collect()
    }

    fn count(&self, predicate: impl Fn(&HostedReplica) -> bool) -> usize {
        self.context.registry.hosted().values().filter(|hosted| predicate(hosted)).count()
    }
}

/// Describes the ranges of a node that have no known leader, out of `all`.
fn without_leader(leaderless: &[RangeId], all: usize) -> Option<String> {
    match leaderless {
        [] => None,
        [one] => Some(format!("range {} has no known leader", one.0)),
        some => Some(format!("{} of {} have no known leader", some.len(), ranges(all))),
    }
}

fn ranges(count: usize) -> String {
    holdfast_health::count(count, "range")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_without_a_leader_are_counted_and_a_single_one_is_named() {
        let told = |leaderless: &[u64]| {
            let leaderless: Vec<_> = leaderless.iter().map(|id| RangeId(*id)).collect();
            without_leader(&leaderless, 15)
        };
        assert_eq!(told(&[]), None);
        assert_eq!(told(&[5]).as_deref(), Some("range 5 has no known leader"));
        assert_eq!(told(&[5, 7]).as_deref(), Some("2 of 15 ranges have no known leader"));
    }
}
