//! Maintenance by a tenant and by the operator, which must leave other tenants alone.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::{Fleet, Options, scenario, until};
use holdfast_wire::etcd::etcdserverpb::StatusRequest;
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_wire::v1;

use super::watch;
use crate::support::etcd::{next, one, put};

#[test]
fn a_tenant_cannot_stop_backups_with_an_alarm() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        let red = fleet.add("red", "").await?;
        for (action, status) in [("DEACTIVATE", 200), ("ACTIVATE", 403), ("GET", 200)] {
            let body = format!(r#"{{"action":"{action}","memberID":"1","alarm":"CORRUPT"}}"#);
            let what = "POST /v3/maintenance/alarm";
            let response = red.https(&cluster.node(1).client, what, "", &body).await?;
            ensure!(response.status == status, "{action}: {response:?}");
        }
        fleet.cli.ok("backup create store").map(drop)
    });
}

#[test]
fn a_replacement_cannot_give_away_the_data_of_a_tenant() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        for name in ["red", "blue"] {
            fleet.add(name, "").await?;
        }
        for name in ["red", "unused"] {
            let replace = format!("keyspace replace {name} --with blue --yes");
            fleet.cli.reports(&replace, 2, "belongs to a tenant")?;
        }
        Ok(())
    });
}

#[test]
fn a_node_that_has_missed_a_new_tenant_does_not_take_its_keyspace() {
    scenario(Options::nodes(3).left_empty().linked(), async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        let at = |i| cluster.cli_at(i).with_certificates(fleet.directory.join("certs"));
        at(3).ok("keyspace create red --kind etcd")?;
        let blue = at(3).json("keyspace create blue --kind etcd")?;
        let with_id = blue["id"].as_u64().context("no ID")?;
        let rpc = cluster.rpc(3).await?;
        cluster.cut_off(3, true);
        until(async || at(1).ok("tenant add blue --existing-keyspace")).await?;
        let drop = v1::DropKeyspaceRequest { name: "blue".into(), ..<_>::default() };
        let (name, with) = ("red".into(), "blue".into());
        let replace = v1::ReplaceKeyspaceRequest { name, with, with_id, ..<_>::default() };
        let (mut one, mut other) = (rpc.cluster(), rpc.cluster());
        let (dropped, replaced, ()) =
            tokio::join!(one.drop_keyspace(drop), other.replace_keyspace(replace), async {
                tokio::time::sleep(Duration::from_millis(200)).await;
                cluster.cut_off(3, false);
            });
        ensure!(dropped.is_err() && replaced.is_err(), "{dropped:?} {replaced:?}");
        for name in ["red", "blue"] {
            until(async || at(1).ok(&format!("--keyspace {name} put k v"))).await?;
        }
        Ok(())
    });
}

#[test]
fn nodes_without_a_replica_serve_a_tenant_under_their_own_ids() {
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        let tenant = fleet.add("small", "--replication-factor 1").await?;
        let mut members = BTreeSet::new();
        for address in cluster.endpoints() {
            let rpc = tenant.rpc(&address)?;
            KvClient::new(rpc.channel()).put(put("other", "")).await?;
            let (_, mut events) = watch(&rpc).await?;
            KvClient::new(rpc.channel()).put(put("k", "1")).await?;
            ensure!(next(&mut events).await?.events.len() == 1);
            let status = MaintenanceClient::new(rpc.channel()).status(StatusRequest {}).await?;
            members.insert(status.into_inner().header.context("no header")?.member_id);
        }
        ensure!(members.len() == 3, "{members:?}");
        Ok(())
    });
}

mod extended {
    use super::*;

    #[test]
    fn a_recovery_does_not_give_a_removed_tenant_the_data_of_its_successor() {
        let options = Options::nodes(3).left_empty().set("cluster.dead_after_ms=10000");
        scenario(options, async |cluster| {
            let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
            let removed = fleet.add("shop", "").await?;
            cluster.node_mut(1).stop().await?;
            until(async || fleet.cli.ok("tenant remove shop --yes")).await?;
            std::fs::remove_dir_all(fleet.directory.join("tenants"))?;
            until(async || fleet.add("shop", "").await).await?;
            fleet.cli.ok("--keyspace shop put k secret")?;
            fleet.cli.ok("backup create store")?;
            cluster.kill([2, 3])?;
            cluster.node_mut(1).start()?;
            let recover = "cluster recover --lost 2,3 --from store";
            until(async || fleet.cli.ok(&format!("{recover} --dry-run"))).await?;
            let report = fleet.cli.ok(&format!("{recover} --yes"))?;
            let mut kv = KvClient::new(removed.rpc(&cluster.node(1).client)?.channel());
            let found = until(async || Ok(kv.range(one("k")).await?.into_inner().kvs)).await?;
            ensure!(found.is_empty(), "{found:?}");
            let report = report.text() + &report.stderr;
            ensure!(report.contains("has an older CA") && report.contains("other CAs"), "{report}");
            Ok(())
        });
    }
}
