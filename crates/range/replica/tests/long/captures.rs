//! States that are captured on all replicas after the same entry.

use futures_util::future::join_all;
use holdfast_model::LogIndex;

use crate::cluster::{Cluster, deadline, put};

#[tokio::test(start_paused = true)]
async fn replicas_are_equal_after_any_entry_while_the_range_is_written() {
    let cluster = Cluster::start(3).await;
    for round in 0..10u64 {
        cluster.settle().await;
        let leader = cluster.leader().await;
        let index = LogIndex(leader.replica.reader().point().index.0 + 1 + round % 4);
        let asked = cluster.nodes.values().map(|node| node.replica.capture(index));
        let asked: Vec<_> = asked.map(|asked| asked.expect("it is not applied yet")).collect();
        for step in 0..8 {
            let puts: Vec<_> = (0..8).map(|n| put(&format!("k{n}"), &format!("{step}"))).collect();
            let proposed = puts.iter().map(|put| leader.replica.propose(put, deadline()));
            assert!(join_all(proposed).await.iter().all(Result::is_ok));
        }
        let mut digests = Vec::new();
        for captured in join_all(asked).await {
            let mut digester = captured.expect("the entry is applied");
            assert_eq!(digester.index(), index);
            digests.push(digester.read_more(usize::MAX).unwrap().expect("all of it"));
        }
        assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "round {round}: {digests:?}");
    }
    let leader = cluster.leader().await;
    let applied = leader.replica.reader().point().index;
    assert!(leader.replica.capture(applied).is_none(), "it is applied already");
}
