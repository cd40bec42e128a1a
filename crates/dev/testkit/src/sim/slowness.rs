//! The *handicaps* of a simulated machine, which make it slow without making it fail: slow syncs,
//! and links to its peers with packet loss, limited bandwidth or long round trips.

use std::fmt;
use std::time::Duration;

/// The handicaps of a machine; see [`Cluster::set_slowness`](super::Cluster::set_slowness).
///
/// They last until they are changed, also across restarts. They apply to both directions of the
/// links between machines, and not to clients. A link has the worse handicap of its two ends.
/// For example, `Slowness { loss_percent: 20, ..Slowness::NONE }` is a lossy node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slowness {
    /// The duration of a sync of the journal, of a flush or of a compaction.
    pub sync: Duration,
    /// The time that is added to each round trip.
    pub round_trip: Duration,
    /// The percentage of packets that are lost, and that TCP retransmits.
    pub loss_percent: u8,
    /// The bandwidth in each direction, which all connections of the machine to its peers share.
    pub bytes_per_second: Option<u64>,
}

impl Slowness {
    /// No handicap.
    pub const NONE: Self = Self {
        sync: Duration::ZERO,
        round_trip: Duration::ZERO,
        loss_percent: 0,
        bytes_per_second: None,
    };

    /// Returns the worse of each handicap.
    pub(super) fn and(self, other: Self) -> Self {
        Self {
            sync: self.sync.max(other.sync),
            round_trip: self.round_trip.max(other.round_trip),
            loss_percent: self.loss_percent.max(other.loss_percent),
            bytes_per_second: self.bytes_per_second.into_iter().chain(other.bytes_per_second).min(),
        }
    }
}

impl fmt::Display for Slowness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            (!self.sync.is_zero()).then(|| format!("syncs of {:?}", self.sync)),
            (!self.round_trip.is_zero()).then(|| format!("round trips of {:?}", self.round_trip)),
            (self.loss_percent > 0).then(|| format!("{} % packet loss", self.loss_percent)),
            self.bytes_per_second.map(|rate| format!("links of {rate} bytes per second")),
        ];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        if parts.is_empty() { f.write_str("no slowness") } else { f.write_str(&parts.join(", ")) }
    }
}
