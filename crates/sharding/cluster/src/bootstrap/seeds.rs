//! Looks for the cluster that the seeds of an empty node belong to.
//!
//! A node whose directory was wiped looks like one that never belonged to a cluster, but its peers
//! know better. So an empty node asks the peers named in its configuration before it bootstraps a
//! cluster or takes part in bootstrapping one. If they have a cluster, it asks them to take it in,
//! as a new node. Unreachable seeds prove nothing: `cluster init` continues without them unless
//! they are founders (`guards.rs`), and a bootstrap without a command waits for them
//! (`founders.rs`).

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

/// Seeds asked at once.
const ASKED_AT_ONCE: usize = 64;
/// Pause between two rounds of questions. During a bootstrap the other nodes may belong to the
/// cluster a moment before this one; two rounds that both find a cluster rule that out.
const ROUND: Duration = Duration::from_secs(2);
/// Pause after an answer that stays the same until an operator acts.
const ROUND_IF_REFUSED: Duration = Duration::from_secs(20);
/// Rounds in a row that must find a cluster before the node asks to join it.
const ROUNDS: usize = 2;
/// The same while a seed is silent: it may belong to another cluster.
const ROUNDS_IF_SILENT: usize = 5;
/// Rounds after which the log says that no seed has answered.
const ROUNDS_OF_SILENCE: usize = 5;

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

/// The knowledge that an empty node has from its seeds.
#[derive(Debug, Default)]
struct Search {
    rounds: usize,
    /// The latest rounds that found a cluster.
    found_in_a_row: usize,
    /// The first seed of each cluster that any round has found.
    clusters: Vec<Seed>,
    /// The latest reason why the node was not taken in.
    refusal: Option<Refusal>,
}

impl Search {
    fn pause(&self) -> Duration {
        let is_refused = self.refusal.as_ref().is_some_and(|refusal| refusal.is_final);
        if is_refused { ROUND_IF_REFUSED } else { ROUND }
    }

    /// Takes the result of a round; returns the seed to ask now, another one each time.
    fn choose<'a>(&mut self, found: &'a [Seed], is_any_silent: bool) -> Option<&'a Seed> {
        for seed in found {
            if self.clusters.iter().all(|known| known.cluster != seed.cluster) {
                self.clusters.push(seed.clone());
            }
        }
        self.found_in_a_row = if found.is_empty() { 0 } else { self.found_in_a_row + 1 };
        let next = found.get(self.rounds.checked_rem(found.len())?);
        let rounds = if is_any_silent { ROUNDS_IF_SILENT } else { ROUNDS };
        next.filter(|_| self.found_in_a_row >= rounds)
    }

    /// Records why the node was not taken in; returns whether that is news.
    ///
    /// It is none for a member: a cluster that is bootstrapped with this node, while this node asks
    /// to join it, answers that the node belongs to it and must have lost its data.
    fn note(&mut self, refusal: &Refusal, is_member: bool) -> bool {
        self.refusal.replace(refusal.clone()).as_ref() != Some(refusal) && !is_member
    }
}

/// The loop by which an empty node joins the cluster of its seeds.
pub(crate) struct Joiner {
    pub(super) context: Arc<Context>,
    pub(super) bootstrap: Arc<Bootstrap>,
    search: Search,
}

impl Joiner {
    pub(crate) fn new(context: &Arc<Context>, bootstrap: &Arc<Bootstrap>) -> Self {
        Self { context: context.clone(), bootstrap: bootstrap.clone(), search: Search::default() }
    }

    async fn look_at_seeds(&self, search: &mut Search) {
        search.rounds += 1;
        let answers: Vec<_> = self.bootstrap.ask_seeds().collect().await;
        let silent: Vec<String> = answers.iter().filter_map(|a| a.clone().err()).collect();
        let is_any_silent = !silent.is_empty();
        if search.rounds == ROUNDS_OF_SILENCE && is_any_silent && silent.len() == answers.len() {
            let problem = silent.join("; ");
            tracing::warn!(problem, "no node in cluster.seeds is reachable; check the addresses");
        }
        let mut found: Vec<Seed> = answers.into_iter().flatten().flatten().collect();
        let expected = self.bootstrap.settings().expected;
        if !self.bootstrap.follows_founders() && self.context.own.membership().is_none() {
            let reason = awaited(expected, &found, &silent);
            if self.context.own.set_awaited(&*reason) && expected.is_some() {
                tracing::info!(reason, "this node is waiting for its cluster");
            }
        }
        found.retain(|seed| expected.is_none_or(|expected| seed.cluster == expected));
        let Some(seed) = search.choose(&found, is_any_silent) else { return };
        // A node that is being bootstrapped is not taken in as well.
        let Ok(_turn) = self.bootstrap.in_progress.try_lock() else {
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
            tracing::error!("{}", not_taken_in(seed, &refusal));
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
        self.look_at_seeds(&mut search).await;
        self.search = search;
        self.first_trigger()
    }
}

/// Describes what an empty node waits for. `silent` has the errors of the unreachable seeds.
fn awaited(expected: Option<ClusterId>, found: &[Seed], silent: &[String]) -> String {
    // The order of the responses must not change the text.
    let is_foreign = |seed: &Seed| expected.is_some_and(|expected| seed.cluster != expected);
    let seed = found.iter().min_by_key(|seed| (is_foreign(seed), &seed.address));
    let seen = match (seed, silent.iter().min()) {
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

fn not_taken_in(seed: &Seed, refusal: &Refusal) -> String {
    let (Seed { address, cluster, .. }, reason) = (seed, &refusal.reason);
    format!(
        "this node is empty and cannot join cluster {cluster} through {address}: {reason}; if it \
         was a member of that cluster, start it with its previous data directory (node.data_dir); \
         if its data is lost, the cluster continues without it; if a majority of the nodes is \
         lost, see `holdfast cluster recover` and `holdfast backup create --salvage`"
    )
}

impl Bootstrap {
    /// Asks all seeds whether they belong to a cluster; returns the answers, or why there is none,
    /// in the order in which they arrive.
    fn ask_seeds(&self) -> BoxStream<'_, Result<Option<Seed>, String>> {
        let own = &self.context.description.peer_address;
        let others: Vec<String> =
            self.context.seeds.iter().filter(|seed| *seed != own).cloned().collect();
        let answers = stream::iter(others).map(move |address| async move {
            let answer = self.context.transport.probe(&address).await?;
            let cluster = ClusterId::from_bytes(&answer.cluster_id).filter(|c| c.0 != 0);
            let version = answer.cluster_version;
            Ok::<_, String>(cluster.map(|cluster| Seed { address, cluster, version }))
        });
        answers.buffer_unordered(ASKED_AT_ONCE).boxed()
    }

    /// Refuses to join a second cluster beside the one the seeds belong to; `wanted` is the cluster
    /// being bootstrapped, if it has an id yet.
    pub(super) async fn refuse_second_cluster(
        &self,
        wanted: Option<ClusterId>,
    ) -> Result<(), ApiError> {
        let mut found = self.ask_seeds().filter_map(|answer| ready(answer.ok().flatten()));
        match found.next().await {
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
        let mut search = Search::default();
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
        let mut search = Search::default();
        let chosen =
            [(); ROUNDS_IF_SILENT].map(|()| search.choose(&[seed("a", 7)], true).is_some());
        assert_eq!(chosen.iter().position(|is_chosen| *is_chosen), Some(ROUNDS_IF_SILENT - 1));
    }

    #[test]
    fn a_second_cluster_is_noticed_also_if_its_seeds_never_answer_together() {
        let mut search = Search::default();
        for found in [[seed("a", 7)], [seed("a", 7)], [seed("b", 8)]] {
            assert_eq!(several_clusters(&search.clusters), None);
            search.choose(&found, false);
        }
        assert!(several_clusters(&search.clusters).is_some());
    }

    #[test]
    fn a_refusal_is_news_once_and_slows_the_questions_down_while_nothing_else_helps() {
        let mut search = Search::default();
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
        assert!(!Search::default().note(&lost, true));
        assert!(Search::default().note(&lost, false));
    }

    #[test]
    fn a_bootstrap_is_advised_only_if_no_cluster_can_exist() {
        let (found, silent) = ([seed("a", 7), seed("b", 8)], ["c is down".to_owned()]);
        assert_eq!(awaited(None, &[], &[]), NO_CLUSTER);
        for (reason, part) in [
            (awaited(None, &[], &silent), "may have data: c is down"),
            (awaited(None, &found, &silent), "to which a belongs"),
            (awaited(Some(ClusterId(8)), &found, &[]), "to which b belongs"),
            (awaited(Some(ClusterId(9)), &found, &[]), "but a belongs to cluster"),
            (awaited(Some(ClusterId(9)), &[], &[]), "restore a backup"),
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
