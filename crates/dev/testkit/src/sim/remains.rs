//! Checks for leaks at the end of a run: an idle node must hold exactly the replicas that range 0
//! (the cluster's metadata) assigns to it, with their files and logs, and report no problem.

use std::collections::BTreeSet;
use std::path::Path;

use holdfast_env::Disk;
use holdfast_model::NodeId;

use super::cluster::{Cluster, Violation};
use super::disks::DATA;
use super::run::HEALING_MAX;

/// Waits until the replicas agree, then until each machine holds exactly the replicas that range 0
/// assigns to it. Machines marked in `out` are skipped. If there are none, also waits until no node
/// reports a problem.
pub(super) fn settle(cluster: &mut Cluster, out: &[bool]) -> Result<(), Violation> {
    let machines: Vec<usize> = (0..cluster.nodes()).filter(|machine| !out[*machine]).collect();
    let is_whole = machines.len() == out.len();
    let first = |cluster: &Cluster| {
        let held = machines.iter().find_map(|machine| leftover(cluster, *machine));
        if held.is_some() || !is_whole {
            return held;
        }
        machines.iter().find_map(|machine| problem(cluster, *machine))
    };
    // A range may consist of thousands of small files. A slow disk then takes more than a minute to
    // receive a snapshot, and its parts are no leftovers meanwhile.
    let agree = cluster.run_until("replicas agree", 4 * HEALING_MAX, |cluster| {
        cluster.replicas_agree(|machine| out[machine])
    });
    let settled = agree.and_then(|()| {
        cluster.run_until("nothing is left over", HEALING_MAX, |cluster| first(cluster).is_none())
    });
    settled.map_err(|violation| match first(cluster) {
        Some(leftover) => Violation(leftover),
        None => violation,
    })
}

/// Describes the first thing that a machine holds without need, or lacks.
fn leftover(cluster: &Cluster, machine: usize) -> Option<String> {
    let name = format!("n{}", machine + 1);
    let Some(node) = cluster.node(machine) else { return Some(format!("{name} is not up")) };
    let id = NodeId(node.status().node_id);
    let map = node.map().load();
    let of_map = map.ranges.values();
    let due: BTreeSet<_> =
        of_map.filter_map(|range| Some((range.id, range.replica_on(id)?.id))).collect();
    let hosted: BTreeSet<_> =
        node.registry().hosted().values().map(|h| (h.group.range, h.group.replica)).collect();
    if hosted != due {
        return Some(format!("{name} hosts {hosted:?}, range 0 says {due:?}"));
    }
    let directories: BTreeSet<String> = cluster
        .disk(machine)
        .list(&Path::new(DATA).join("ranges"))
        .unwrap_or_default()
        .iter()
        .filter_map(|path| Some(path.file_name()?.to_string_lossy().into_owned()))
        .collect();
    let expected: BTreeSet<String> =
        hosted.iter().map(|(range, replica)| format!("{}-{}", range.0, replica.0)).collect();
    if directories != expected {
        return Some(format!("{name} has the directories {directories:?} for {expected:?}"));
    }
    // A log that outlives its replica keeps segments of the journal in use forever.
    let groups = node.registry().journal().groups();
    let logs: BTreeSet<_> = groups.iter().map(|group| (group.range, group.replica)).collect();
    if logs != hosted {
        return Some(format!("{name} has the logs {logs:?} for {hosted:?}"));
    }
    let in_flight = node.registry().usage().in_flight_bytes;
    (in_flight > 0).then(|| format!("{name} counts {in_flight} bytes of proposals under way"))
}

/// Returns the first problem that the node of a machine reports.
fn problem(cluster: &Cluster, machine: usize) -> Option<String> {
    let problem = cluster.node(machine)?.problems().into_iter().next()?;
    Some(format!("n{} reports: {problem}", machine + 1))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use holdfast_env::sim::Random;

    use super::*;
    use crate::sim::cluster::LinkState;
    use crate::sim::load::KEYSPACE;
    use crate::sim::options::Options;
    use crate::sim::scheduled::scheduled;

    #[test]
    fn a_node_that_still_reports_a_problem_at_the_end_is_noticed() {
        let (verdict, _) = scheduled(1, Options::coarse(1), |cluster| {
            cluster.bootstrap(1)?;
            settle(cluster, &[false; 3])?;
            cluster.leave_space(2, 20 << 20);
            cluster.run_until("the node notices it", HEALING_MAX, |cluster| {
                problem(cluster, 2).is_some()
            })?;
            settle(cluster, &[false, false, true])?;
            let Violation(why) = settle(cluster, &[false; 3]).unwrap_err();
            assert!(why.contains("n3 reports: disk full"), "{why}");
            Ok(())
        });
        assert_eq!(verdict, Ok(()));
    }

    #[test]
    fn a_log_without_a_replica_is_noticed() {
        let (verdict, _) = scheduled(1, Options::coarse(1), |cluster| {
            cluster.bootstrap(1)?;
            settle(cluster, &[false; 3])?;
            let journal = cluster.node(0).expect("it is up").registry().journal().clone();
            let mut stray = journal.groups()[0];
            stray.range = holdfast_model::RangeId(99);
            journal.create_group(stray, "stray".into(), Box::new(|_| ())).unwrap();
            let why = leftover(cluster, 0).unwrap_or_default();
            assert!(why.contains("n1 has the logs"), "{why}");
            Ok(())
        });
        assert_eq!(verdict, Ok(()));
    }

    #[test]
    fn parts_of_a_snapshot_that_takes_longer_than_a_minute_are_no_leftovers() {
        let options = Options {
            ranges: 1,
            memtable_bytes: 16 << 10,
            segment_bytes: 256 << 10,
            retention_bytes: 16 << 10,
            snapshot_bytes_per_second: 16 << 10,
            ..Options::coarse(1)
        };
        let (verdict, _) = scheduled(1, options, |cluster| {
            cluster.bootstrap(1)?;
            cluster.set_links(&[2], &[0, 1], LinkState::Cut);
            let is_written = Arc::<AtomicBool>::default();
            let written = is_written.clone();
            cluster.run_client("writer", Duration::from_secs(4), move |client| async move {
                let client = client.keyspace(KEYSPACE);
                let mut random = Random::new(1);
                for n in 0..80 {
                    // Random bytes do not compress.
                    let mut value = vec![0; 16 << 10];
                    random.fill(&mut value);
                    // The first one may reach n3.
                    while client.put(n.to_string(), value.clone()).await.is_err() {}
                }
                written.store(true, Ordering::Relaxed);
            });
            let is_written = |_: &Cluster| is_written.load(Ordering::Relaxed);
            cluster.run_until("all is written", 2 * HEALING_MAX, is_written)?;
            // The others purge the log that n3 lacks.
            cluster.run_for(Duration::from_secs(10))?;
            cluster.repair_links();
            let minute_later = cluster.elapsed() + HEALING_MAX;
            settle(cluster, &[false; 3])?;
            assert!(cluster.elapsed() > minute_later, "the snapshot took less than that");
            Ok(())
        });
        assert_eq!(verdict, Ok(()));
    }
}
