//! Checks that the health that `holdfast cluster status` would report agrees with reality.
//!
//! The check injects a few lasting faults into a simulated cluster, waits, and computes the health
//! report. It then sends *probes* (a put, a delete and a read) to every range through every node,
//! and compares their results with the report.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_env::Disk;
use holdfast_env::sim::Random;
use holdfast_health::{Assessment, Availability, Observation, Presence};
use holdfast_model::{ClusterMap, NodeId, RangeId};
use holdfast_runtime::net;
use holdfast_runtime::timeout;
use holdfast_wire::v1::kv_client::KvClient;
use holdfast_wire::v1::{self, StatusResponse};
use parking_lot::Mutex;
use tonic::transport::{Channel, Endpoint};

use super::cluster::{Cluster, LinkState, Violation};
use super::load::KEYSPACE;
use super::options::Options;
use super::progress::keys_by_range;
use super::run::HEALING_MAX;
use super::scheduled::scheduled;
use super::trace::Trace;

/// Time after which the reported health must be true.
pub(super) const LASTED: Duration = Duration::from_secs(10);
/// Deadline of one request of a probe.
const ATTEMPT: Duration = Duration::from_secs(2);
/// Longest time of all probes: a connection and three requests each, twice.
const PROBES_MAX: Duration = Duration::from_secs(15);
/// Maximum number of faults at the same time.
const FAULTS_MAX: u64 = 3;
/// Free space on a full disk in bytes: too little for writes that add data, enough for deletes.
const FULL_BYTES: u64 = 20 << 20;

/// Bootstraps three or five nodes, and compares their health with reality under the faults that
/// `seed` selects. Returns the availabilities that were reported, and the trace.
///
/// # Errors
/// [`Violation`]: the reported health was wrong.
pub fn run_health(seed: u64) -> (Result<BTreeSet<Availability>, Violation>, Trace) {
    let nodes = if seed.is_multiple_of(2) { 3 } else { 5 };
    let options = Options { nodes, spares: 0, is_buggified: false, ..Options::calm(seed) };
    let reported = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = reported.clone();
    let (outcome, trace) = scheduled(seed, options, move |cluster| {
        cluster.bootstrap(8)?;
        *seen.lock() = compare(cluster, seed)?;
        Ok(())
    });
    (outcome.map(|()| reported.lock().clone()), trace)
}

/// Whether a run should end with [`compare`]. Stalled tasks and wrong clocks could change the
/// availability of ranges between the report and the probes.
pub(super) fn is_due(options: &Options) -> bool {
    options.has_long_outage
        && options.spares == 0
        && !options.is_buggified
        && options.trusts_clocks()
}

/// Injects lasting faults into a healthy cluster, compares its health with reality, and repairs it.
/// Returns the availabilities that were reported.
pub(super) fn compare(
    cluster: &mut Cluster,
    seed: u64,
) -> Result<BTreeSet<Availability>, Violation> {
    let is_healthy = |cluster: &Cluster| {
        let report = Report::of(cluster, &Faults::default());
        report.assessment.findings.is_empty() && report.map.keyspaces.contains_key(KEYSPACE)
    };
    cluster.run_until("the cluster is reported healthy", HEALING_MAX, is_healthy)?;
    let mut random = Random::new(seed ^ 0x4ea1_7400);
    let mut faults = Faults::default();
    for _ in 0..=random.below(FAULTS_MAX) {
        faults.strike(cluster, &mut random);
    }
    cluster.run_for(LASTED)?;
    let report = Report::of(cluster, &faults);
    cluster.say(report.assessment.verdict());
    let probes = probe_all(cluster, &report.map)?;
    report.check(&probes, &faults).map_err(|text| Violation(format!("health: {text}")))?;
    faults.repair(cluster);
    cluster.run_until("the cluster is reported healthy again", HEALING_MAX, is_healthy)?;
    Ok(report.assessment.ranges.values().map(|range| range.availability).collect())
}

/// Returns the health as seen by an observer that can reach every running node.
pub(super) fn assess(cluster: &Cluster) -> Assessment {
    Report::of(cluster, &Faults::default()).assessment
}

/// The faults in effect.
#[derive(Default)]
struct Faults {
    /// The machines that any of the faults affects.
    victims: BTreeSet<usize>,
    killed: BTreeSet<usize>,
    paused: BTreeSet<usize>,
    /// The machines with a full disk, and the size that it had.
    full: BTreeMap<usize, u64>,
    blocked: BTreeSet<(usize, usize)>,
}

impl Faults {
    fn strike(&mut self, cluster: &mut Cluster, random: &mut Random) {
        let spared: Vec<usize> =
            (0..cluster.nodes()).filter(|m| !self.victims.contains(m)).collect();
        let index = random.below(spared.len() as u64) as usize;
        let Some(&victim) = spared.get(index) else { return };
        let next = (victim + 1) % cluster.nodes();
        let others: Vec<usize> = (0..cluster.nodes()).filter(|other| *other != victim).collect();
        let mut blocked = Vec::new();
        self.victims.insert(victim);
        match random.below(12) {
            0..2 => {
                self.killed.insert(victim);
                cluster.kill(victim);
            }
            2 => {
                self.paused.insert(victim);
                cluster.pause(victim, LASTED + PROBES_MAX);
            }
            3 => cluster.set_links(&[victim], &others, LinkState::Cut),
            4 => {
                self.victims.insert(next);
                let rest: Vec<usize> = others.into_iter().filter(|other| *other != next).collect();
                cluster.set_links(&[victim, next], &rest, LinkState::Cut);
            }
            5 => cluster.set_links(&[victim], &others, LinkState::OneWay { to: victim }),
            6 => blocked.extend(others.iter().map(|other| (*other, victim))),
            7 => blocked.extend(others.iter().map(|other| (victim, *other))),
            8 => {
                self.victims.insert(next);
                blocked.push((victim, next));
            }
            9 => cluster.hang(victim, LASTED + PROBES_MAX),
            _ => self.fill(cluster, victim),
        }
        blocked.iter().for_each(|(from, to)| cluster.block_dialing(*from, *to));
        self.blocked.extend(blocked);
    }

    fn fill(&mut self, cluster: &Cluster, machine: usize) {
        cluster.say(format_args!("the disk of n{} is full", machine + 1));
        let disk = cluster.disk(machine);
        let space = disk.space(Path::new("/data")).expect("a disk knows its size");
        disk.set_capacity(Some(space.total_bytes - space.available_bytes + FULL_BYTES));
        self.full.insert(machine, space.total_bytes);
    }

    fn repair(self, cluster: &mut Cluster) {
        cluster.repair_links();
        self.blocked.into_iter().for_each(|(from, to)| cluster.unblock_dialing(from, to));
        self.paused.into_iter().for_each(|machine| cluster.resume(machine));
        self.killed.into_iter().for_each(|machine| cluster.start(machine));
        for (machine, bytes) in self.full {
            cluster.disk(machine).set_capacity(Some(bytes));
        }
    }
}

/// The health as seen by an observer that can reach every running node.
struct Report {
    map: Arc<ClusterMap>,
    /// The statuses by machine.
    statuses: BTreeMap<usize, StatusResponse>,
    assessment: Assessment,
}

impl Report {
    fn of(cluster: &Cluster, faults: &Faults) -> Self {
        let running = (0..cluster.nodes()).filter(|machine| !faults.paused.contains(machine));
        let nodes: Vec<_> = running.filter_map(|m| Some((m, cluster.node(m)?))).collect();
        let maps = nodes.iter().map(|(_, node)| Arc::clone(&node.map().load()));
        let map = maps.max_by_key(|map| map.revision).unwrap_or_default();
        let statuses: BTreeMap<_, _> = nodes.iter().map(|(m, node)| (*m, node.status())).collect();
        let observations = map.nodes.keys().map(|node| {
            let status = statuses.values().find(|status| status.node_id == node.0);
            (*node, Observation { status, error: None })
        });
        let assessment = Assessment::of(&map, &observations.collect());
        Self { map, statuses, assessment }
    }

    /// Returns the first claim that the probes contradict.
    fn check(&self, probes: &[Probe], faults: &Faults) -> Result<(), String> {
        for (id, range) in &self.assessment.ranges {
            let of_range = || probes.iter().filter(|one| one.range == *id && one.puts.is_some());
            let actual = [
                of_range().any(|probe| probe.puts == Some(true)),
                of_range().any(|probe| probe.commits),
            ];
            let claimed = range.availability;
            let expected =
                [claimed == Availability::Writable, holdfast_health::can_commit(claimed)];
            if of_range().next().is_some() && actual != expected {
                return Err(format!("{id} is reported {claimed:?}; [puts, commits]: {actual:?}"));
            }
        }
        for (machine, status) in &self.statuses {
            let number = machine + 1;
            let through = || probes.iter().filter(|probe| probe.machine == *machine);
            if status.unready.is_empty() && !through().any(|probe| probe.commits) {
                return Err(format!("n{number} is ready, but serves no range"));
            }
            let is_spared = !faults.victims.contains(machine);
            if !status.unready.is_empty() && is_spared && through().all(|probe| probe.commits) {
                return Err(format!("n{number} serves all ranges, but says: {}", status.unready));
            }
        }
        let is_gone = |node: &NodeId| self.statuses.values().all(|one| one.node_id != node.0);
        let mut nodes = self.assessment.nodes.iter();
        match nodes.find(|(id, node)| is_gone(id) != (node.presence == Presence::Down)) {
            Some((id, node)) => Err(format!("{id} is reported {:?}", node.presence)),
            None => Ok(()),
        }
    }
}

/// The requests that one range served through one node.
#[derive(Debug)]
struct Probe {
    machine: usize,
    range: RangeId,
    /// Whether a put was acknowledged. `None` outside the clients' keyspace: other keyspaces may
    /// reject requests for reasons of their own, so their probes only count for readiness.
    puts: Option<bool>,
    /// Whether a delete was acknowledged, and a linearizable read after it.
    commits: bool,
}

/// Probes every range that counts for readiness through every node.
fn probe_all(cluster: &mut Cluster, map: &ClusterMap) -> Result<Vec<Probe>, Violation> {
    let mut keys = keys_by_range(map, "health");
    keys.remove(&RangeId(0));
    let (environment, addresses) = cluster.client_parts();
    let results = Arc::new(Mutex::new(None));
    let done = results.clone();
    cluster.run_client("health", ATTEMPT, move |_| async move {
        let mut probes = Vec::new();
        for (machine, address) in addresses.iter().enumerate() {
            let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("it is valid");
            let kv = KvClient::new(net::channel(environment.net.clone(), &endpoint, ATTEMPT));
            probes.extend(keys.iter().map(|(range, key)| probe(kv.clone(), machine, *range, key)));
        }
        let probes = join_all(probes).await;
        *done.lock() = Some(probes);
    });
    cluster.run_until("all ranges are probed", PROBES_MAX, |_| results.lock().is_some())?;
    Ok(results.lock().take().unwrap_or_default())
}

async fn probe(
    mut kv: KvClient<Channel>,
    machine: usize,
    range: RangeId,
    (keyspace, key): &(String, String),
) -> Probe {
    let puts = (keyspace.as_str() == KEYSPACE).then_some(false);
    let keyspace = || keyspace.clone();
    let key = || key.clone().into();
    let mut probe = Probe { machine, range, puts, commits: false };
    // The first request may go to a leader that the node has not heard from since the fault.
    for _ in 0..2 {
        if let Some(puts) = &mut probe.puts {
            let put = v1::PutRequest { keyspace: keyspace(), key: key(), ..Default::default() };
            *puts |= succeeds(kv.put(put)).await;
        }
        let delete = v1::DeleteRequest { keyspace: keyspace(), key: key(), ..Default::default() };
        let get = v1::GetRequest { keyspace: keyspace(), key: key(), ..Default::default() };
        probe.commits |= succeeds(kv.delete(delete)).await && succeeds(kv.get(get)).await;
    }
    probe
}

async fn succeeds<T>(request: impl Future<Output = Result<T, tonic::Status>>) -> bool {
    timeout(ATTEMPT, request).await.is_ok_and(|response| response.is_ok())
}

#[cfg(test)]
mod tests {
    use holdfast_wire::v1::cluster_client::ClusterClient;

    use super::*;

    /// Time for which a disk hangs in order to outlast [`assert_n3_keeps_leading`].
    const HANG: Duration = Duration::from_secs(35);

    /// Returns the ranges that n3 leads, each with its term.
    fn terms_of_n3(cluster: &Cluster) -> BTreeSet<(u64, u64)> {
        let replicas = cluster.node(2).expect("it runs").status().replicas;
        let led = replicas.iter().filter(|replica| replica.role == "leader");
        led.map(|replica| (replica.range_id, replica.term)).collect()
    }

    /// Fills the disk of n3, keeps n2 from connecting to the `unreachable` machines, and strikes
    /// n1. That leaves n2 with the best disk, but only n3 can win an election.
    fn assert_n3_keeps_leading(
        unreachable: &'static [usize],
        strike_n1: fn(&mut Cluster, &mut Faults),
    ) {
        let options = Options::coarse(1);
        let (outcome, _) = scheduled(1, options, move |cluster| {
            cluster.bootstrap(8)?;
            cluster.run_for(LASTED)?;
            let mut faults = Faults { victims: (0..3).collect(), ..Faults::default() };
            strike_n1(cluster, &mut faults);
            faults.blocked.extend(unreachable.iter().map(|to| (1, *to)));
            faults.blocked.iter().for_each(|(from, to)| cluster.block_dialing(*from, *to));
            faults.fill(cluster, 2);
            cluster.run_for(LASTED)?;

            let before = terms_of_n3(cluster);
            cluster.run_for(LASTED)?;
            let after = terms_of_n3(cluster);
            if before.is_empty() || !before.is_subset(&after) {
                return Err(Violation(format!("n3 led {before:?}, and then {after:?}")));
            }
            let report = Report::of(cluster, &faults);
            let probes = probe_all(cluster, &report.map)?;
            report.check(&probes, &faults).map_err(Violation)?;
            faults.repair(cluster);
            cluster.run_for(PROBES_MAX)
        });
        assert_eq!(outcome.map_err(|violation| violation.0), Ok(()));
    }

    #[test]
    fn a_full_leader_stays_if_its_successor_reaches_no_node() {
        assert_n3_keeps_leading(&[0, 2], |cluster, _| cluster.hang(0, HANG));
    }

    #[test]
    fn a_full_leader_stays_if_its_successor_needs_the_vote_of_a_disk_that_hangs() {
        assert_n3_keeps_leading(&[2], |cluster, _| cluster.hang(0, HANG));
    }

    #[test]
    fn a_full_leader_stays_if_its_successor_needs_the_vote_of_a_node_that_is_down() {
        assert_n3_keeps_leading(&[2], |cluster, faults| {
            faults.killed.insert(0);
            cluster.kill(0);
        });
    }

    #[test]
    fn an_idle_node_notices_that_its_disk_hangs() {
        let (outcome, _) = scheduled(1, Options::coarse(1), |cluster| {
            cluster.bootstrap(1)?;
            // Without a quorum, no range writes anything.
            (0..2).for_each(|machine| cluster.kill(machine));
            cluster.run_for(6 * LASTED)?;
            let hangs = |cluster: &Cluster| cluster.node(2).unwrap().registry().does_disk_hang();
            assert!(!hangs(cluster));
            cluster.hang(2, HANG);
            cluster.run_for(LASTED)?;
            assert!(hangs(cluster));
            cluster.run_for(HANG)?;
            assert!(!hangs(cluster));
            Ok(())
        });
        assert_eq!(outcome, Ok(()));
    }

    #[test]
    fn a_transfer_without_a_target_skips_a_successor_that_reaches_no_quorum() {
        let options = Options::coarse(1);
        let (outcome, _) = scheduled(1, options, |cluster| {
            cluster.bootstrap(8)?;
            cluster.run_for(LASTED)?;
            cluster.kill(0);
            cluster.block_dialing(1, 2);
            cluster.run_for(LASTED)?;

            let before = terms_of_n3(cluster);
            let (range_id, _) = *before.last().expect("n3 leads a range");
            let (environment, addresses) = cluster.client_parts();
            let response = Arc::new(Mutex::new(String::new()));
            let received = response.clone();
            cluster.run_client("operator", LASTED, move |_| async move {
                let endpoint = Endpoint::from_shared(format!("http://{}", addresses[2])).unwrap();
                let channel = net::channel(environment.net.clone(), &endpoint, LASTED);
                let request = v1::TransferLeaderRequest { range_id, to_node_id: 0 };
                let result = ClusterClient::new(channel).transfer_leader(request).await;
                *received.lock() = format!("{result:?}");
            });
            cluster.run_for(LASTED)?;
            assert!(before.is_subset(&terms_of_n3(cluster)), "{response:?}");
            assert!(response.lock().contains("cannot reach a quorum"), "{response:?}");
            Ok(())
        });
        assert_eq!(outcome, Ok(()));
    }

    #[test]
    fn readiness_is_checked_against_the_ranges_of_all_keyspaces() {
        let options = Options::coarse(1);
        let (outcome, _) = scheduled(1, options, |cluster| {
            cluster.bootstrap(1)?;
            cluster.run_for(LASTED)?;
            let faults = Faults::default();
            let report = Report::of(cluster, &faults);
            let mut probes = probe_all(cluster, &report.map)?;
            assert_eq!(probes.len(), 3 * (report.map.ranges.len() - 1));
            assert!(probes.iter().all(|probe| probe.commits), "{probes:?}");

            // The first node loses the clients' keyspace, and then all others.
            for probe in &mut probes {
                probe.commits = probe.machine != 0 || probe.puts.is_none();
            }
            assert_eq!(report.check(&probes, &faults), Ok(()));
            for probe in &mut probes {
                probe.commits = probe.machine != 0;
            }
            let violation = report.check(&probes, &faults).unwrap_err();
            assert_eq!(violation, "n1 is ready, but serves no range");
            Ok(())
        });
        assert_eq!(outcome.map_err(|violation| violation.0), Ok(()));
    }
}
