//! The data of the console's heat map: the request rates of each range (shard) in each minute of
//! the last hour, summed over all nodes. The reports of the nodes call requests `calls`.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_model::NodeId;
use holdfast_wire::v1::CallMinute;
use serde::Serialize;

use super::nodes::NodeReports;

/// Minutes that are shown.
const MINUTES: usize = 60;

/// Requests per second in each minute, the oldest first.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct Row {
    reads: Vec<u64>,
    writes: Vec<u64>,
}

impl Default for Row {
    fn default() -> Self {
        Self { reads: vec![0; MINUTES], writes: vec![0; MINUTES] }
    }
}

/// The last hour as each node has counted it, and when that was fetched.
#[derive(Clone, Debug, Default)]
pub(crate) struct Heat(BTreeMap<NodeId, (Duration, Vec<CallMinute>)>);

impl Heat {
    /// Replaces the history of each node that reported one. That of the others stays, so that the
    /// past requests of a node that is down remain visible.
    pub fn add(&mut self, now: Duration, reports: &NodeReports) {
        for (id, report) in reports {
            if let Some(calls) = &report.calls {
                self.0.insert(*id, (now, calls.minutes.clone()));
            }
        }
    }

    /// Returns the request rates of all nodes by range, as of `now`. Ranges without requests are
    /// omitted.
    pub fn rows(&self, now: Duration) -> BTreeMap<u64, Row> {
        let mut rows: BTreeMap<u64, Row> = BTreeMap::new();
        for (fetched_at, minutes) in self.0.values() {
            let since = usize::try_from(now.saturating_sub(*fetched_at).as_secs() / 60);
            let since = since.unwrap_or(MINUTES);
            for minute in minutes {
                let ago = (minute.minutes_ago as usize).saturating_add(since);
                let Some(column) = MINUTES.checked_sub(ago) else { continue };
                for range in &minute.ranges {
                    let row = rows.entry(range.range_id).or_default();
                    let reads = range.calls_per_s.saturating_sub(range.writes_per_s);
                    let cells = [(&mut row.reads, reads), (&mut row.writes, range.writes_per_s)];
                    for (cells, calls) in cells {
                        if let Some(cell) = cells.get_mut(column) {
                            *cell += calls;
                        }
                    }
                }
            }
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use holdfast_wire::v1::{HotKeysResponse, RangeCalls, StatusResponse};

    use super::super::nodes::NodeReport;
    use super::*;

    fn hour(minutes: &[(u32, u64, u64)]) -> NodeReport {
        let minute = |(minutes_ago, calls_per_s, writes_per_s): &(u32, u64, u64)| CallMinute {
            minutes_ago: *minutes_ago,
            ranges: vec![RangeCalls {
                range_id: 7,
                calls_per_s: *calls_per_s,
                writes_per_s: *writes_per_s,
            }],
        };
        let minutes = minutes.iter().map(minute).collect();
        let calls = Some(HotKeysResponse { minutes, ..HotKeysResponse::default() });
        NodeReport {
            client_port_error: None,
            status: Ok(StatusResponse::default()),
            calls,
            moves: None,
        }
    }

    #[test]
    fn the_hours_of_all_nodes_are_added_up_and_move_on() {
        let mut heat = Heat::default();
        let first = NodeReports::from([
            (NodeId(1), hour(&[(1, 10, 4), (60, 5, 5)])),
            (NodeId(2), hour(&[(1, 3, 0)])),
        ]);
        heat.add(Duration::from_secs(100), &first);
        let rows = heat.rows(Duration::from_secs(100));
        assert_eq!((rows[&7].reads[59], rows[&7].writes[59], rows[&7].writes[0]), (9, 4, 5));
        // Node 2 is down since then.
        let second = NodeReports::from([(NodeId(1), hour(&[(1, 20, 0)]))]);
        heat.add(Duration::from_secs(220), &second);
        let rows = heat.rows(Duration::from_secs(220));
        assert_eq!((rows[&7].reads[59], rows[&7].reads[57], rows[&7].writes[0]), (20, 3, 0));
        assert!(heat.rows(Duration::from_secs(10_000)).is_empty());
    }
}
