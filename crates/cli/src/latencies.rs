//! The latency columns of `holdfast cluster status`: disk sync times, and round trips to peers.

use std::cmp::Reverse;

use holdfast_admin::health::Health;
use holdfast_wire::v1::{RoundTrip, StatusResponse};
use serde_json::{Value, json};

/// The column heads of [`cells`].
pub const HEADS: [&str; 2] = ["sync ms", "round trip ms"];
/// Maximum number of round trips in a cell. The slowest ones are shown.
const SHOWN_MAX: usize = 4;

/// Returns the sync time of a node, and its round trips as `peer=time`.
pub fn cells(status: Option<&StatusResponse>) -> [String; 2] {
    let Some(latencies) = status.and_then(|status| status.latencies.as_ref()) else {
        return Default::default();
    };
    let mut trips = latencies.round_trips.clone();
    trips.sort_by_key(|trip| Reverse(trip.time_us));
    trips.truncate(SHOWN_MAX);
    trips.sort_by_key(|trip| trip.node_id);
    let trips = trips.iter().map(|trip| format!("{}={}", trip.node_id, millis(trip.time_us)));
    let sync = (latencies.sync_us > 0).then(|| millis(latencies.sync_us));
    [sync.unwrap_or_default(), trips.collect::<Vec<_>>().join(",")]
}

fn millis(us: u64) -> String {
    let ms = std::time::Duration::from_micros(us).as_secs_f64() * 1_000.0;
    if ms < 10.0 { format!("{ms:.1}") } else { format!("{ms:.0}") }
}

/// Adds the latencies to the JSON object of a node.
pub fn extend(mut node: Value, status: Option<&StatusResponse>, health: &Health) -> Value {
    let latencies = status.and_then(|status| status.latencies.as_ref());
    let trip = |t: &RoundTrip| json!({"node": t.node_id, "time_us": t.time_us, "min_us": t.min_us});
    // The obstacle is the reason why the node gets no leaders, such as low disk space.
    let obstacle = status.and_then(|status| status.leadership.as_ref()).map(|of| &of.obstacle);
    node["sync_us"] = json!(latencies.map(|of| of.sync_us).filter(|us| *us > 0));
    node["round_trips"] = latencies.iter().flat_map(|of| &of.round_trips).map(trip).collect();
    node["leader_obstacle"] = json!(obstacle.filter(|text| !text.is_empty()));
    node["cluster_slowness"] = json!(notes(health));
    node
}

/// Returns a sentence for each thing that is slow.
pub fn notes(health: &Health) -> Vec<String> {
    holdfast_health::slowness(health.answers.values().flatten())
}
