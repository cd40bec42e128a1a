//! Handles network partitions that are too brief for the nodes to notice.
//!
//! The simulated network, turmoil, never retransmits, so one lost segment blocks its direction of a
//! connection forever. After a long partition that does no harm: the control stream between two
//! nodes times out, and all their streams reconnect. A short one can spare the control stream, and
//! block only the requests of another stream. That stream still receives pings, and hangs until the
//! HTTP/2 keepalive closes it after 8 s. TCP would have delivered the bytes, so runs that require
//! progress only delay them. Other runs keep the harsher loss.

use std::time::Duration;

use super::super::cluster::{Cluster, LinkState};
use super::Nemesis;

/// A cut this long loses a ping of every control stream, which sends one at least every 500 ms,
/// even if clocks are slow.
const NOTICED_CUT: Duration = Duration::from_millis(750);

impl Nemesis {
    /// Returns the same nemesis, whose short cuts between nodes delay segments and lose none.
    #[must_use]
    pub fn retransmitting(self) -> Self {
        Self { lossy_cut_min: NOTICED_CUT, ..self }
    }

    /// Returns the state that simulates a fault of a link that lasts for `duration`.
    pub(super) fn state_for(
        &self,
        cluster: &Cluster,
        (a, b, state): (usize, usize, LinkState),
        duration: Duration,
    ) -> LinkState {
        let is_between_nodes = a.max(b) < cluster.nodes();
        if is_between_nodes && duration < self.lossy_cut_min { LinkState::Held } else { state }
    }
}
