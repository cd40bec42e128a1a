//! Changes and counts of keyspaces in a new cluster, with users, and while nodes are down.

use anyhow::{Result, ensure};
use holdfast_tests::{Cluster, Options, PATIENCE, scenario, until};
use holdfast_wire::v1::AlterKeyspaceRequest;
use serde_json::Value;

/// Requires that node `i` is at its newest version and accepts changes that need it, at once.
async fn is_final(cluster: &Cluster, i: usize) -> Result<()> {
    let status = cluster.status(i).await?;
    ensure!(status.cluster_version == status.newest_version, "node {i}: {status:?}");
    let mut request = tonic::Request::new(AlterKeyspaceRequest {
        name: "etcd".into(),
        quota_bytes: Some(1 << 30),
        replication_factor: Some(3),
        ..<_>::default()
    });
    request.set_timeout(PATIENCE);
    cluster.rpc(i).await?.cluster().alter_keyspace(request).await?;
    Ok(())
}

#[test]
fn every_node_of_a_new_cluster_is_at_the_final_version_at_once_and_after_a_restart() {
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        cluster.start_all().await?;
        until(async || cluster.found().await).await?;
        for i in (1..=3).rev() {
            is_final(cluster, i).await?;
        }
        cluster.healthy().await?;
        cluster.node_mut(3).stop().await?;
        cluster.start_node(3).await?;
        is_final(cluster, 3).await
    });
}

#[test]
fn with_nodes_down_a_factor_of_1_needs_yes_and_a_count_is_complete_or_missing() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli_at(1);
        cli.ok("keyspace create spread --ranges 8 --replication-factor 1")?;
        cli.ok("mset a=1 b=2 c=3")?;
        cluster.node_mut(3).stop().await?;
        let lower = "keyspace alter default --replication-factor 1";
        let refused = cli.exits(&format!("{lower} --history 1h"), 2)?;
        for part in ["node 3 is down", "loses their data permanently", "--yes"] {
            ensure!(refused.stderr.contains(part), "{refused:?}");
        }
        let kept = cli.json("keyspace show default")?;
        ensure!(kept["replication_factor"] == 3 && kept["history"] == "10m", "{kept}");
        ensure!(kept["live_keys"] == 3, "two replicas are enough: {kept}");
        let partial = until(async || cli.ok("--timeout 1s -o json keyspace show spread")).await?;
        ensure!(partial.stderr.contains("cannot count the keys"), "{partial:?}");
        let partial: Value = serde_json::from_slice(&partial.stdout)?;
        let figures = ["live_keys", "live_bytes", "data_bytes"];
        ensure!(figures.iter().all(|name| partial[name].is_null()), "{partial}");
        let confirmed = cli.ok(&format!("--timeout 30s {lower} --yes"))?;
        ensure!(!confirmed.stderr.contains("warning"), "{confirmed:?}");
        until(async || {
            let shown = cli.json("keyspace show default")?;
            ensure!(shown["replication_factor"] == 1, "{shown}");
            Ok(())
        })
        .await
    });
}

#[test]
fn any_permission_in_a_keyspace_allows_to_count_it_even_beyond_its_rate() {
    // With eight ranges, a count takes more requests than the rate allows.
    scenario(Options::single().splits(holdfast_client::Splits::Never), async |cluster| {
        let cli = cluster.cli();
        for line in [
            "mset a=1 b=2 c=3",
            "keyspace alter default --rate 1",
            "auth role add locker",
            "auth role grant locker lock default --prefix other/",
            "auth user add anna --role locker",
            "auth user add root",
            "auth key add root",
        ] {
            cli.ok(line)?;
        }
        let key = cli.ok("auth key add anna")?.text();
        cli.ok("auth enable")?;
        let shown = cli.with_token(key.trim()).json("keyspace show default")?;
        ensure!(shown["live_keys"] == 3, "{shown}");
        let request = holdfast_wire::v1::CountKeysRequest { keyspace: "etcd".into() };
        let mut request = tonic::Request::new(request);
        request.metadata_mut().insert("authorization", key.trim().parse()?);
        let mut hidden = cluster.rpc(1).await?.cluster().count_keys(request).await?.into_inner();
        let refusal = hidden.message().await.err().map(|status| status.code());
        ensure!(refusal == Some(tonic::Code::PermissionDenied), "{refusal:?}");
        Ok(())
    });
}
