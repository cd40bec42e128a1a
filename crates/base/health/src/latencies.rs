//! Describes slow disks and slow network links, from the latencies in the statuses of the nodes.

use std::collections::BTreeMap;

use holdfast_wire::v1::{RoundTrip, StatusResponse};

use crate::words;

/// The sync time from which a disk is reported, in microseconds.
const SLOW_SYNC_US: u64 = 50_000;
/// The same for the round trip of a link.
const SLOW_ROUND_TRIP_US: u64 = 50_000;

/// Formats a latency, such as `0.4 ms`, `160 ms` or `1.2 s`.
fn latency(us: u64) -> String {
    match us {
        0..9_950 => format!("{}.{} ms", (us + 50) / 1_000, (us + 50) % 1_000 / 100),
        9_950..999_500 => format!("{} ms", (us + 500) / 1_000),
        _ => format!("{:.1} s", std::time::Duration::from_micros(us).as_secs_f64()),
    }
}

/// Returns a sentence for the slow disks, and one for each node with slow links.
pub fn slowness<'a>(statuses: impl IntoIterator<Item = &'a StatusResponse>) -> Vec<String> {
    let mut syncs = BTreeMap::new();
    let mut links: BTreeMap<[u64; 2], RoundTrip> = BTreeMap::new();
    for status in statuses {
        let Some(latencies) = &status.latencies else { continue };
        syncs.extend((latencies.sync_us > 0).then_some((status.node_id, latencies.sync_us)));
        for trip in latencies.round_trips.iter().filter(|t| t.time_us >= SLOW_ROUND_TRIP_US) {
            let ends = [status.node_id.min(trip.node_id), status.node_id.max(trip.node_id)];
            let known = links.entry(ends).or_insert(*trip);
            *known = if trip.time_us > known.time_us { *trip } else { *known };
        }
    }
    slow_disks(&syncs).into_iter().chain(slow_links(links)).collect()
}

fn slow_disks(syncs: &BTreeMap<u64, u64>) -> Option<String> {
    let slow = syncs.iter().filter(|(_, us)| **us >= SLOW_SYNC_US);
    let (ids, times): (Vec<u64>, Vec<u64>) = slow.unzip();
    let (time, nodes) = (span(&times)?, words::nodes(&ids));
    Some(match ids.len() {
        1 => format!("slow disk: syncs take {time} on {nodes}"),
        all if all == syncs.len() => format!("all disks are slow: syncs take {time} on {nodes}"),
        _ => format!("slow disks: syncs take {time} on {nodes}"),
    })
}

/// Groups the slow links by node, starting with the node that has the most, since that is the
/// likely cause.
fn slow_links(mut links: BTreeMap<[u64; 2], RoundTrip>) -> Vec<String> {
    let mut sentences = Vec::new();
    loop {
        let degree = |node: &u64| links.keys().filter(|ends| ends.contains(node)).count();
        let ends = links.keys().flatten().copied();
        let Some(node) = ends.rev().max_by_key(degree) else { return sentences };
        let own: BTreeMap<_, _>;
        (own, links) = links.into_iter().partition(|(ends, _)| ends.contains(&node));
        let others: Vec<u64> = own.keys().flatten().copied().filter(|n| *n != node).collect();
        let times: Vec<u64> = own.values().map(|trip| trip.time_us).collect();
        let is_steady = own.values().all(|trip| trip.min_us >= trip.time_us / 2);
        sentences.push(format!(
            "slow link{}: round trips between node {node} and {} take {}, which suggests {}",
            if others.len() == 1 { "" } else { "s" },
            words::nodes(&others),
            span(&times).unwrap_or_default(),
            if is_steady { "distance" } else { "packet loss or overload" },
        ));
    }
}

/// Formats the lowest and the highest of some latencies.
fn span(times: &[u64]) -> Option<String> {
    let (low, high) = (latency(*times.iter().min()?), latency(*times.iter().max()?));
    Some(if low == high { low } else { format!("{low} to {high}") })
}

#[cfg(test)]
mod tests {
    use holdfast_wire::v1::NodeLatencies;

    use super::*;

    /// Describes three nodes with `syncs_ms`, and `links` of (from, to, time, minimum).
    fn of(syncs_ms: [u64; 3], links: &[(u64, u64, u64, u64)]) -> Vec<String> {
        let status = |(node_id, sync_ms): (u64, u64)| {
            let own = links.iter().filter(|link| link.0 == node_id);
            let trip = |&(_, node_id, ms, min_ms): &(u64, u64, u64, u64)| RoundTrip {
                node_id,
                time_us: ms * 1_000,
                min_us: min_ms * 1_000,
            };
            let round_trips = own.map(trip).collect();
            let latencies = Some(NodeLatencies { sync_us: sync_ms * 1_000, round_trips });
            StatusResponse { node_id, latencies, ..StatusResponse::default() }
        };
        slowness(&(1..).zip(syncs_ms).map(status).collect::<Vec<_>>())
    }

    #[test]
    fn one_slow_disk_is_told_from_all() {
        assert_eq!(of([1, 20, 1], &[(1, 2, 30, 1)]), [""; 0]);
        assert_eq!(of([1, 1, 1_000], &[]), ["slow disk: syncs take 1.0 s on node 3"]);
        let all = "all disks are slow: syncs take 300 ms to 410 ms on nodes 1, 2, 3";
        assert_eq!(of([300, 410, 350], &[]), [all]);
    }

    #[test]
    fn slow_links_are_reported_once_with_their_common_end_and_likely_cause() {
        let links = |min| [(1, 3, 160, min), (3, 1, 159, min), (3, 2, 160, min)];
        let text =
            "slow links: round trips between node 3 and nodes 1, 2 take 160 ms, which suggests";
        assert_eq!(of([1; 3], &links(158)), [format!("{text} distance")]);
        assert_eq!(of([1; 3], &links(1)), [format!("{text} packet loss or overload")]);
    }

    #[test]
    fn latencies_are_rounded() {
        let expected = ["0.4 ms", "9.9 ms", "10 ms", "999 ms", "1.0 s"];
        assert_eq!([350, 9_949, 9_950, 999_499, 999_500].map(latency), expected);
    }
}
