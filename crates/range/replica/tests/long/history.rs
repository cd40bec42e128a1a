//! History of a range: kept as long as its configuration says, and no longer.

use std::time::Duration;

use holdfast_kv::Command;
use holdfast_kv::command::Configure;
use holdfast_model::{History, KeyspaceId, RangeEpoch, Revision, Span};
use holdfast_runtime::sleep;

use crate::cluster::{Cluster, RANGE};

#[tokio::test(start_paused = true)]
async fn history_is_kept_for_its_time_and_compacted_soon_after() {
    const KEPT: Duration = Duration::from_secs(60);
    const SOON: Duration = Duration::from_secs(10);
    let cluster = Cluster::start(1).await;
    let (keyspace, history) = (KeyspaceId(1), History::Duration(KEPT));
    let config = Configure::new(RANGE, keyspace, Span::ALL, RangeEpoch(2), history);
    cluster.propose(&Command::single(config)).await;
    cluster.put("k", "1").await;
    let newest = cluster.put("k", "2").await.point.revision;
    let leader = cluster.leader().await;
    sleep(KEPT - SOON).await;
    assert_eq!(leader.replica.reader().compacted(), Revision(0));
    sleep(2 * SOON).await;
    assert_eq!(leader.replica.reader().compacted(), newest);
}
