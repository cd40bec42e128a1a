//! Commands of a few bytes that remove many keys.

use futures_util::future::join_all;
use holdfast_kv::Command;
use holdfast_kv::command::DeleteRange;

use crate::cluster::{Cluster, deadline, put_operation};

/// Removes the keys that begin with `prefix`, which ends in a character before the last.
fn removal(prefix: &str) -> Command {
    let (start, end) = (format!("{prefix}/"), format!("{prefix}0"));
    Command::single(DeleteRange { start: start.into(), end: end.into(), ..DeleteRange::default() })
}

#[tokio::test(start_paused = true)]
async fn removals_that_wait_together_do_not_all_share_one_entry() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let entries = || leader.replica.reader().point().index.0;
    let send = async |prefix: &str| {
        let before = entries();
        let removals: Vec<_> = (0..64).map(|n| removal(&format!("{prefix}{n}"))).collect();
        let sent = removals.iter().map(|one| leader.replica.propose(one, deadline()));
        assert!(join_all(sent).await.iter().all(Result::is_ok));
        entries() - before
    };
    // Until the range has removed something it expects much.
    assert!(send("first").await >= 8);
    let count = send("small").await;
    assert!(count <= 4, "64 removals of nothing took {count} entries");
    for part in 0..13 {
        let puts = (0..1_000).map(|key| put_operation(&format!("large/{part}/{key}"), "v"));
        cluster.propose(&Command::batch(puts)).await;
    }
    cluster.propose(&removal("large")).await;
    let count = send("unknown").await;
    assert!(count >= 8, "64 removals took {count} entries, though the last one was large");
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_comes_back_to_large_removals_has_what_the_others_have() {
    let cluster = Cluster::start(3).await;
    for prefix in ["a", "b", "c"] {
        for part in 0..6 {
            let puts = (0..1_000).map(|key| put_operation(&format!("{prefix}/{part}/{key}"), "v"));
            cluster.propose(&Command::batch(puts)).await;
        }
    }
    let away = cluster.follower().await.id();
    cluster.isolate(away, true);
    for prefix in ["a", "b", "c"] {
        cluster.propose_without(away, &removal(prefix)).await;
        cluster.propose_without(away, &Command::single(put_operation("a/1", prefix))).await;
    }
    cluster.isolate(away, false);
    cluster.settle().await;
    let hash = |node: &crate::cluster::Node| node.replica.reader().state_hash().unwrap();
    let hashes: Vec<_> = cluster.nodes.values().map(hash).collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]));
    assert_eq!(cluster.nodes[&away].peek("a/1"), Some("c".into()));
    assert_eq!(cluster.nodes[&away].peek("b/1/1"), None);
}
