//! A range that may split accepts as much as eight that may not.

use futures_util::FutureExt;
use holdfast_kv::Command;
use holdfast_kv::command::{APPLY_VERSION, Configure};
use holdfast_model::{History, KeyspaceId, LeaseId, RangeEpoch, Span};
use holdfast_replica::{ReadLevel, ReadRequest};

use crate::cluster::{Cluster, RANGE, deadline, put};

/// More requests than any limit admits.
const TRIES: usize = 200_000;

/// Returns the number of requests that wait when the first is refused. No other task runs.
fn queued<F: Future>(request: impl Fn() -> F) -> usize {
    (0..TRIES)
        .take_while(|_| tokio::task::unconstrained(request()).now_or_never().is_none())
        .count()
}

async fn start(may_split: bool) -> Cluster {
    let cluster = Cluster::start_tuned(1, |options| options.in_flight_bytes_max = 4 << 20).await;
    let config = Configure::new(RANGE, KeyspaceId(1), Span::ALL, RangeEpoch(1), History::Manual);
    let config = config.with_apply_version(APPLY_VERSION).with_may_split(may_split);
    cluster.propose(&Command::single(config)).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn range_that_may_split_has_the_queues_of_eight() {
    for (may_split, factor) in [(false, 1), (true, 8)] {
        let cluster = start(may_split).await;
        let replica = &cluster.leader().await.replica;
        let write = put("key", "value");
        let read = ReadRequest::new(ReadLevel::Linearizable, deadline());
        let accepted = [
            queued(|| replica.propose(&write, deadline())),
            queued(|| replica.read(&read)),
            queued(|| replica.renew(vec![LeaseId(1)], deadline())),
        ];
        assert_eq!(accepted, [4_096, 16_384, 10_000].map(|limit| limit * factor));
    }
}

#[tokio::test(start_paused = true)]
async fn range_that_may_split_has_the_bytes_in_flight_of_each_eighth() {
    let write = put("key", &"v".repeat((1 << 20) - 1_024));
    for (may_split, writes) in [(false, 4), (true, 32)] {
        let cluster = start(may_split).await;
        let replica = &cluster.leader().await.replica;
        assert_eq!(queued(|| replica.propose(&write, deadline())), writes);
    }
}
