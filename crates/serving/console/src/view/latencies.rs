//! The latency section of the console's overview: the disk sync time of each node, and the network
//! round trips between nodes.

use std::collections::BTreeMap;

use holdfast_wire::v1::StatusResponse;
use serde::Serialize;

use super::nodes::NodeReports;

/// The measurements of the nodes that report any.
#[derive(Debug, Serialize)]
pub(crate) struct Latencies<'a> {
    /// The disks and links that are slow, a sentence each.
    slow: Vec<String>,
    nodes: Vec<Node<'a>>,
}

#[derive(Debug, Serialize)]
struct Node<'a> {
    id: u64,
    /// Absent in the first seconds after a start.
    sync_us: Option<u64>,
    /// By the ID of the other node.
    round_trips_us: BTreeMap<u64, u64>,
    /// The reason why other nodes lead ranges in its place; empty if they do not.
    obstacle: &'a str,
}

impl<'a> Latencies<'a> {
    pub fn of(reports: &'a NodeReports) -> Self {
        let statuses = || reports.values().filter_map(|report| report.status.as_ref().ok());
        let node = |status: &'a StatusResponse| {
            let latencies = status.latencies.as_ref()?;
            let round_trips = latencies.round_trips.iter();
            Some(Node {
                id: status.node_id,
                sync_us: Some(latencies.sync_us).filter(|us| *us > 0),
                round_trips_us: round_trips.map(|trip| (trip.node_id, trip.time_us)).collect(),
                obstacle: status.leadership.as_ref().map_or("", |of| &of.obstacle),
            })
        };
        let nodes = statuses().filter_map(node).collect();
        Self { slow: holdfast_health::slowness(statuses()), nodes }
    }
}
