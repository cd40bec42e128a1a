//! Keyspaces and leaderships that an administrator changes while the cluster runs.

use anyhow::{bail, ensure};
use holdfast_client::Error;
use holdfast_e2e::{Options, in_some_round, scenario, until};

#[test]
fn keyspaces_are_created_changed_and_dropped_while_the_cluster_runs() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let admin = client.cluster();
        let created = admin.create_keyspace("spread-a", 4, 0, None).await?;
        ensure!(created.ranges == 4 && created.name == "spread-a", "{created:?}");
        let again = admin.create_keyspace("spread-a", 4, 0, None).await;
        ensure!(matches!(again, Err(Error::AlreadyExists(_))), "{again:?}");
        for ranges in [3, 257, 512] {
            let refused = admin.create_keyspace("spread-b", ranges, 0, None).await;
            ensure!(
                matches!(refused, Err(Error::Invalid(_) | Error::TooLarge { .. })),
                "{refused:?}"
            );
        }
        for name in ["Spread", ".spread", "sp read", "sys", &"s".repeat(256)] {
            let refused = admin.create_keyspace(name, 1, 0, None).await;
            ensure!(refused.is_err_and(|e| e.is_callers()), "{name:?} was created");
        }
        let (inside, outside) = (client.keyspace("spread-a"), client.keyspace("default"));
        inside.put("spread/k", "inside").await?;
        ensure!(outside.get("spread/k").await?.is_none(), "keyspaces share keys");
        admin.drop_keyspace("spread-a").await?;
        for i in 1..=cluster.size() {
            let there = cluster.client_at(i).connect().await?;
            let answer = there.keyspace("spread-a").get("spread/k").await;
            ensure!(matches!(answer, Err(Error::UnknownKeyspace(_))), "node {i}: {answer:?}");
        }
        let answer = inside.get("spread/k").await;
        ensure!(matches!(answer, Err(Error::UnknownKeyspace(_))), "{answer:?}");
        let again = admin.create_keyspace("spread-a", 1, 0, None).await?;
        ensure!(again.id != created.id, "an id was used again");
        let empty = inside.get("spread/k").await?;
        ensure!(empty.is_none(), "a dropped keyspace came back with its keys");
        Ok(())
    });
}

#[test]
fn a_leadership_goes_where_it_is_sent() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        client.cluster().create_keyspace("sent", 1, 0, None).await?;
        let map = client.cluster().map().await?;
        let range = map.lookup("sent", 0)?.id;
        for (id, _) in map.nodes.clone() {
            let there = until(async || {
                let leader = client.cluster().transfer_leader(range, Some(id)).await?;
                ensure!(leader == id, "{leader} leads instead of {id}");
                Ok(())
            });
            there.await?;
        }
        let space = client.keyspace("sent");
        space.put("k", "v").await?;
        client.cluster().drop_keyspace("sent").await?;
        Ok(())
    });
}

#[test]
fn each_of_two_who_send_a_leadership_elsewhere_gets_it_where_it_was_sent() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        client.cluster().create_keyspace("contested", 1, 0, None).await?;
        let map = client.cluster().map().await?;
        let range = map.lookup("contested", 0)?.id;
        let nodes: Vec<_> = map.nodes.keys().copied().collect();
        let [third, one, other] = nodes[..] else { bail!("the cluster has {nodes:?}") };
        let admin = client.cluster();
        in_some_round("half of the transfers succeed", async |_| {
            let mut sent = 0;
            for _ in 0..8 {
                // Otherwise one of them would have nothing to do.
                let _ = admin.transfer_leader(range, Some(third)).await;
                let (first, second) = tokio::join!(
                    admin.transfer_leader(range, Some(one)),
                    admin.transfer_leader(range, Some(other)),
                );
                for (answer, node) in [(first, one), (second, other)] {
                    // One may be refused while the other one is carried out.
                    let Ok(leader) = answer else { continue };
                    ensure!(leader == node, "{leader} leads instead of {node}");
                    sent += 1;
                }
            }
            Ok(sent >= 8)
        })
        .await
    });
}
