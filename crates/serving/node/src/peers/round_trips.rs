//! Measures the round-trip time to a peer, on the stream that is always open (the primary stream).
//!
//! The probe is an empty batch of heartbeats, to which the peer responds without using its disk. It
//! is sent when the thread wakes up for its pings anyway. TCP hides a lost packet behind a
//! retransmission of 200 ms or more, so a high percentile shows packet loss although most round
//! trips are fast.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_replica::PeerAddress;
use holdfast_wire::peer::v1::SharedHeartbeat;
use holdfast_wire::peer::v1::message::Body;
use holdfast_wire::v1::RoundTrip;

use super::conn::{PeerStream, Urgency};
use super::link::PeerNode;
use super::transport::TransportState;
use crate::recent::RecentLatencies;

/// Interval between two probes.
const INTERVAL: Duration = Duration::from_millis(500);
/// Longest wait for a response. Nodes before version 0.3.0 send none.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of samples that are kept: those of 15 seconds.
const SAMPLES: usize = 30;
/// Samples above the 80th percentile.
const OUTLIERS: usize = SAMPLES / 5;

/// The round trips to one node. They outlast a connection, since a lossy link loses many.
pub(super) type RoundTrips = RecentLatencies<SAMPLES>;

/// Sends one probe at a time, so that a pause of either node yields only one long sample.
pub(super) async fn measure(
    inner: &TransportState,
    node: &PeerNode,
    conn: &Arc<PeerStream>,
) -> Infallible {
    // The probe is for the node as a whole, so the range and the replicas are dummies.
    let (from, to) = (ReplicaId(0), ReplicaId(0));
    let to = PeerAddress { cluster: inner.cluster(), range: RangeId(0), from, to, node: node.id };
    loop {
        inner.pings.every(INTERVAL).tick().await;
        let began = inner.clock.monotonic();
        let probe = Body::SharedHeartbeat(SharedHeartbeat::default());
        if conn.call(&to, probe, Urgency::Immediate, PROBE_TIMEOUT).await.is_ok() {
            node.recent_round_trips.lock().push(inner.clock.monotonic().saturating_sub(began));
        }
    }
}

/// Summarizes the round trips to `node`; `None` while there are too few.
pub(super) fn summary(node: NodeId, samples: &RoundTrips) -> Option<RoundTrip> {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let time_us = micros(samples.max_without_outliers(OUTLIERS)?);
    Some(RoundTrip { node_id: node.0, time_us, min_us: micros(samples.min()?) })
}
