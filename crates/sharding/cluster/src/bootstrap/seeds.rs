//! Discovers the cluster of an empty node through its seeds, the peers in `cluster.seeds`.
//!
//! A node whose data directory was wiped cannot tell that it was a member of a cluster, but its
//! peers can. So an empty node probes its seeds before it starts or takes part in a bootstrap. If
//! they belong to a cluster, it joins that cluster as a new node. A *round* is one probe of all
//! seeds.
//!
//! An unreachable seed may or may not have data. `cluster init` continues without it unless it is
//! one of the initial nodes in `cluster.founders` (`checks.rs`). An automatic bootstrap waits for
//! it (`founders.rs`).

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use holdfast_env::defect;
use holdfast_gateway::api::ApiError;
use holdfast_model::ClusterId;

use super::Bootstrap;
use super::join::Refusal;
use crate::control::{ControlLoop, Trigger};
use crate::shared::Context;

/// Maximum number of concurrent probes.
const CONCURRENT_PROBES: usize = 64;
/// Pause between two rounds. During a bootstrap, the other nodes may become members a moment before
/// this one does. Waiting for two rounds keeps it from asking to join in that moment.
const ROUND: Duration = Duration::from_secs(2);
/// Pause after a rejection that persists until an operator acts.
const ROUND_IF_REFUSED: Duration = Duration::from_secs(20);
/// Rounds in a row that must find a cluster before the node asks to join it.
const ROUNDS: usize = 2;
/// The same while a seed is unreachable, because it may belong to another cluster.
const ROUNDS_IF_UNREACHABLE: usize = 5;
/// Rounds after which a warning is logged if no seed responds.
const ROUNDS_BEFORE_WARNING: usize = 5;

/// The advice of an empty node that has no reason to believe that a cluster exists.
pub(super) const NO_CLUSTER: &str = "run `holdfast cluster init` to bootstrap a cluster";

/// A seed that belongs to a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Seed {
    /// Its peer address.
    pub(super) address: String,
    /// Its cluster.
    pub(super) cluster: ClusterId,
    /// The cluster version that it is at.
    pub(super) version: u32,
}

/// The results of the rounds so far.
#[derive(Debug, Default)]
struct SeedSearch {
    rounds: usize,
    /// The number of consecutive rounds, up to the latest, that saw a cluster.
    found_in_a_row: usize,
    /// The first seed of each cluster that any round has found.
    clusters: Vec<Seed>,
    /// The reason why the latest join request was rejected.
    refusal: Option<Refusal>,
}

impl SeedSearch {
    fn pause(&self) -> Duration {
        let is_refused = self.refusal.as_ref().is_some_and(|refusal| refusal.is_final);
        if is_refused { ROUND_IF_REFUSED } else { ROUND }
    }

    /// Records the result of a round. Returns the seed to send a join request to, in rotation, once
    /// enough rounds have seen a cluster.
    fn choose<'a>(&mut self, found: &'a [Seed], is_any_unreachable: bool) -> Option<&'a Seed> {
        for seed in found {
            if self.clusters.iter().all(|known| known.cluster != seed.cluster) {
                self.clusters.push(seed.clone());
            }
        }
        self.found_in_a_row = if found.is_empty() { 0 } else { self.found_in_a_row + 1 };
        let next = found.get(self.rounds.checked_rem(found.len())?);
        let rounds = if is_any_unreachable { ROUNDS_IF_UNREACHABLE } else { ROUNDS };
        next.filter(|_| self.found_in_a_row >= rounds)
    }

    /// Records why a join request was rejected. Returns whether to log the reason: only if it
    /// changed.
    ///
    /// A member never logs it. If a bootstrap includes this node while its join request is in
    /// flight, the cluster responds that the node is already a member and must have lost its data.
    fn note(&mut self, refusal: &Refusal, is_member: bool) -> bool {
        self.refusal.replace(refusal.clone()).as_ref() != Some(refusal) && !is_member
    }
}

/// The loop by which an empty node joins the cluster of its seeds.
pub(crate) struct Joiner {
    pub(super) context: Arc<Context>,
    pub(super) bootstrap: Arc<Bootstrap>,
    search: SeedSearch,
}

impl Joiner {
    pub(crate) fn new(context: &Arc<Context>, bootstrap: &Arc<Bootstrap>) -> Self {
        Self {
            context: context.clone(),
            bootstrap: bootstrap.clone(),
            search: SeedSearch::default(),
        }
    }

    async fn run_round(&self, search: &mut SeedSearch) {
        search.rounds += 1;
        let responses: Vec<_> = self.bootstrap.probe_seeds().collect().await;
        let unreachable: Vec<String> = responses.iter().filter_map(|a| a.clone().err()).collect();
        let is_any_unreachable = !unreachable.is_empty();
        if search.rounds == ROUNDS_BEFORE_WARNING
            && is_any_unreachable
            && unreachable.len() == responses.len()
        {
            let problem = unreachable.join("; ");
            tracing::warn!(problem, "no node in cluster.seeds is reachable; check the addresses");
        }
        let mut found: Vec<Seed> = responses.into_iter().flatten().flatten().collect();
        // The only cluster that this node may belong to, if one is configured.
        let expected = self.bootstrap.settings().expected;
        // Record what this node is waiting for, unless it waits for the initial nodes to bootstrap,
        // or already belongs to a cluster (`membership`).
        if !self.bootstrap.awaits_auto_bootstrap() && self.context.own.membership().is_none() {
            let reason = describe_wait(expected, &found, &unreachable);
            if self.context.own.set_wait_reason(&*reason) && expected.is_some() {
                tracing::info!(reason, "this node is waiting for its cluster");
            }
        }
        found.retain(|seed| expected.is_none_or(|expected| seed.cluster == expected));
        let Some(seed) = search.choose(&found, is_any_unreachable) else { return };
        // A node that is bootstrapping a cluster must not join one at the same time.
        let Ok(_guard) = self.bootstrap.in_progress.try_lock() else {
            search.found_in_a_row = 0;
            return;
        };
        if self.context.own.membership().is_some() {
            return;
        }
        let joined = match several_clusters(&search.clusters) {
            Some(refusal) => Err(refusal),
            None => self.join_through(seed).await,
        };
        if let Err(refusal) = joined
            && search.note(&refusal, self.context.own.membership().is_some())
        {
            tracing::error!("{}", join_failure_text(seed, &refusal));
        }
    }
}

impl ControlLoop for Joiner {
    fn first_trigger(&self) -> Trigger {
        if self.context.own.membership().is_some() {
            return Trigger::Exit;
        }
        Trigger::After(self.search.pause())
    }

    /// Makes this node a member of the cluster of its seeds, if it is empty and they have one.
    async fn step(&mut self) -> Trigger {
        let mut search = std::mem::take(&mut self.search);
        self.run_round(&mut search).await;
        self.search = search;
        self.first_trigger()
    }
}

/// Describes what an empty node waits for. `unreachable` has the errors of the unreachable seeds.
fn describe_wait(expected: Option<ClusterId>, found: &[Seed], unreachable: &[String]) -> String {
    // The order of the responses must not change the text.
    let is_foreign = |seed: &Seed| expected.is_some_and(|expected| seed.cluster != expected);
    let seed = found.iter().min_by_key(|seed| (is_foreign(seed), &seed.address));
    let seen = match (seed, unreachable.iter().min()) {
        (Some(seed @ Seed { address, cluster, .. }), _) if !is_foreign(seed) => {
            return format!("waiting to join cluster {cluster}, to which {address} belongs");
        }
        (Some(seed), _) => format!("{} belongs to cluster {}", seed.address, seed.cluster),
        (None, Some(problem)) => format!("a seed is unreachable and may have data: {problem}"),
        (None, None) if expected.is_none() => NO_CLUSTER.to_owned(),
        (None, None) => "no seed has its data; if it is permanently lost, unset cluster.id, \
                         restart the nodes, and restore a backup"
            .to_owned(),
    };
    match expected {
        Some(expected) => format!("waiting for cluster {expected} (cluster.id), but {seen}"),
        None => seen,
    }
}

/// Returns the reason to join none of the clusters, if the seeds belong to more than one.
fn several_clusters(found: &[Seed]) -> Option<Refusal> {
    let (first, others) = found.split_first()?;
    let other = others.iter().find(|seed| seed.cluster != first.cluster)?;
    let reason = format!(
        "cluster.seeds lists nodes of different clusters: {} belongs to {} and {} belongs to {}; \
         correct the list and restart this node",
        first.address, first.cluster, other.address, other.cluster
    );
    Some(Refusal { reason, is_final: true })
}

fn join_failure_text(seed: &Seed, refusal: &Refusal) -> String {
    let (Seed { address, cluster, .. }, reason) = (seed, &refusal.reason);
    format!(
        "this node is empty and cannot join cluster {cluster} through {address}: {reason}; if it \
         was a member of that cluster, start it with its previous data directory (node.data_dir); \
         if its data is lost, the cluster continues without it; if a majority of the nodes is \
         lost, see `holdfast cluster recover` and `holdfast backup create --salvage`"
    )
}

impl Bootstrap {
    /// Probes all seeds for their cluster. Returns the responses or errors in the order of arrival.
    fn probe_seeds(&self) -> BoxStream<'_, Result<Option<Seed>, String>> {
        let own = &self.context.description.peer_address;
        let others: Vec<String> =
            self.context.seeds.iter().filter(|seed| *seed != own).cloned().collect();
        let responses = stream::iter(others).map(move |address| async move {
            let response = self.context.transport.probe(&address).await?;
            let cluster = ClusterId::from_bytes(&response.cluster_id).filter(|c| c.0 != 0);
            let version = response.cluster_version;
            Ok::<_, String>(cluster.map(|cluster| Seed { address, cluster, version }))
        });
        responses.buffer_unordered(CONCURRENT_PROBES).boxed()
    }

    /// Refuses to join a second cluster beside the one the seeds belong to; `wanted` is the cluster
    /// being bootstrapped, if it has an id yet.
    pub(super) async fn refuse_second_cluster(
        &self,
        wanted: Option<ClusterId>,
    ) -> Result<(), ApiError> {
        let mut found = self.probe_seeds().filter_map(|response| ready(response.ok().flatten()));
        match found.next().await {
            // `defect!` is a seeded bug that only tests enable: the seed's cluster is ignored.
            Some(seed) if Some(seed.cluster) != wanted && !defect!(WIPED_FOUNDER_FOUNDS_AGAIN) => {
                let Seed { address, cluster, .. } = seed;
                Err(ApiError::FailedPrecondition(format!(
                    "cannot bootstrap a new cluster: this node is empty and its seed {address} \
                     belongs to cluster {cluster}; the node will join that cluster automatically"
                )))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seed(address: &str, cluster: u128) -> Seed {
        Seed { address: address.into(), cluster: ClusterId(cluster), version: 2 }
    }

    #[test]
    fn a_cluster_that_is_found_twice_in_a_row_is_joined_through_each_seed_in_turn() {
        let found = [seed("a", 7), seed("b", 7)];
        let mut search = SeedSearch::default();
        let mut look = |found: &[Seed]| {
            search.rounds += 1;
            search.choose(found, false).map(|seed| seed.address.clone())
        };
        assert_eq!(look(&found), None);
        assert_eq!(look(&[]), None);
        assert_eq!(look(&found), None, "the first one again");
        assert_eq!(look(&found).as_deref(), Some("a"));
        assert_eq!(look(&found).as_deref(), Some("b"));
    }

    #[test]
    fn a_silent_seed_is_waited_for_some_rounds() {
        let mut search = SeedSearch::default();
        let chosen =
            [(); ROUNDS_IF_UNREACHABLE].map(|()| search.choose(&[seed("a", 7)], true).is_some());
        assert_eq!(chosen.iter().position(|is_chosen| *is_chosen), Some(ROUNDS_IF_UNREACHABLE - 1));
    }

    #[test]
    fn a_second_cluster_is_noticed_also_if_its_seeds_never_answer_together() {
        let mut search = SeedSearch::default();
        for found in [[seed("a", 7)], [seed("a", 7)], [seed("b", 8)]] {
            assert_eq!(several_clusters(&search.clusters), None);
            search.choose(&found, false);
        }
        assert!(several_clusters(&search.clusters).is_some());
    }

    #[test]
    fn a_refusal_is_news_once_and_slows_the_questions_down_while_nothing_else_helps() {
        let mut search = SeedSearch::default();
        let soon = Refusal { reason: "range 0 has no leader".into(), is_final: false };
        let never = Refusal { reason: "finish the upgrade first".into(), is_final: true };
        assert!(search.note(&soon, false) && !search.note(&soon, false));
        assert_eq!(search.pause(), ROUND);
        assert!(search.note(&never, false) && !search.note(&never, false));
        assert_eq!(search.pause(), ROUND_IF_REFUSED);
    }

    #[test]
    fn a_node_that_was_founded_while_it_asked_has_not_lost_its_data() {
        let lost = Refusal { reason: "it has lost its data".into(), is_final: true };
        assert!(!SeedSearch::default().note(&lost, true));
        assert!(SeedSearch::default().note(&lost, false));
    }

    #[test]
    fn a_bootstrap_is_advised_only_if_no_cluster_can_exist() {
        let (found, unreachable) = ([seed("a", 7), seed("b", 8)], ["c is down".to_owned()]);
        assert_eq!(describe_wait(None, &[], &[]), NO_CLUSTER);
        for (reason, part) in [
            (describe_wait(None, &[], &unreachable), "may have data: c is down"),
            (describe_wait(None, &found, &unreachable), "to which a belongs"),
            (describe_wait(Some(ClusterId(8)), &found, &[]), "to which b belongs"),
            (describe_wait(Some(ClusterId(9)), &found, &[]), "but a belongs to cluster"),
            (describe_wait(Some(ClusterId(9)), &[], &[]), "restore a backup"),
        ] {
            assert!(reason.contains(part) && !reason.contains("cluster init"), "{reason}");
        }
    }

    #[test]
    fn seeds_of_two_clusters_lead_into_neither() {
        assert_eq!(several_clusters(&[]), None);
        assert_eq!(several_clusters(&[seed("a", 7), seed("b", 7)]), None);
        let refusal = several_clusters(&[seed("a", 7), seed("b", 7), seed("c", 8)]).unwrap();
        assert!(refusal.is_final && refusal.reason.contains("c belongs to "), "{}", refusal.reason);
    }
}
