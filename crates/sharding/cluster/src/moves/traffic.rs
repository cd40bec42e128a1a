//! Keeps the request rates that are recorded in the system range (range 0) close to those that the
//! nodes report.
//!
//! Balancing uses the recorded rates, because measured ones are noisy. [`TrafficChangeDetector`]
//! decides when the record has been off for long enough to be replaced.

use std::time::Duration;

use holdfast_placement::TrafficChangeDetector;

use crate::shared::cluster_view::NodeReports;
use crate::system_range::convert;
use crate::system_range::layout::{Records, TRAFFIC};
use crate::system_range::transaction::{Transaction, revision_of};

/// Returns the write that replaces the recorded rates, if that is due. It is not due while a
/// reachable node has reported no measurement, because its ranges would seem idle.
///
/// `records` is a copy of range 0. `node_reports` has the nodes' reports, and lists the unreachable
/// nodes in `downtimes`.
pub(super) fn next_record(
    records: &Records,
    node_reports: &NodeReports,
    drift: &mut TrafficChangeDetector,
    now: Duration,
) -> Option<Transaction> {
    let reachable =
        node_reports.reports.iter().filter(|(node, _)| !node_reports.downtimes.contains_key(node));
    // Each node reports the part of the cluster's requests that it has served.
    let parts: Option<Vec<_>> = reachable.map(|(_, report)| report.traffic.as_ref()).collect();
    // Older cluster versions do not balance by request rates.
    let measured = convert::traffic(&parts.filter(|_| records.allows_spreading())?);
    let leaders =
        node_reports.leaders().into_iter().map(|(range, (node, _))| (range, node)).collect();
    drift.observe(&records.traffic(), &measured, &leaders, now).then(|| {
        let mut transaction = Transaction::new(records);
        let revision = revision_of(records.traffic.as_ref());
        transaction.put(TRAFFIC.into(), revision, &convert::traffic_record(&measured));
        transaction
    })
}
