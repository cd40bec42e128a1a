//! `holdfast etcd export` and `holdfast etcd import` with real processes.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};
use holdfast_client::{Client, Entry};
use holdfast_tests::{Options, PATIENCE, scenario};
use holdfast_wire::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest};
use holdfast_wire::v1::{CutRequest, FillRequest, ImportRequest};

use crate::support::etcd;

async fn entries(address: &str, keyspace: &str) -> Result<Vec<Entry>> {
    let client = Client::builder([address]).deadline(PATIENCE).keyspace(keyspace).build()?;
    Ok(client.scan("").collect().await?)
}

#[test]
fn export_imports_with_equal_keys_and_bad_imports_change_nothing() {
    scenario(Options::nodes(1), async |cluster| {
        let (cli, node) = (cluster.cli(), cluster.node(1));
        let path = node.folder().join("export.db");
        let file = path.display();
        let mut kv = etcd::kv(&node.client).await?;
        for (key, size) in [("b", 1), ("a", 100_000), ("b", 0), ("c", 10)] {
            kv.put(PutRequest { value: vec![7; size].into(), ..etcd::put(key, "") }).await?;
        }
        let original = entries(&node.client, "etcd").await?;

        let exported = cli.json(&format!("etcd export {file} --suspend --yes"))?;
        ensure!(exported["keys"] == 3 && exported["suspended"] == true, "{exported}");
        let waited = cli.ok("cluster wait --timeout 30s")?;
        ensure!(waited.stderr.contains("it was exported"), "{waited:?}");
        ensure!(path.metadata()?.permissions().mode() & 0o777 == 0o600);
        let backups = cluster.client_at(1).build()?.backups();
        let cut = CutRequest { holder: "test".into(), keep_ms: 60_000, ..<_>::default() };
        ensure!(backups.cut(cut).await?.keyspaces.iter().any(|one| one.name == "etcd"));
        ensure!(cli.json("etcd resume --yes")?["resumed"] == true);
        cli.reports(&format!("etcd export {file}"), 2, "add --yes")?;

        cli.reports(&format!("etcd import {file} --yes"), 2, "is not empty")?;
        ensure!(entries(&node.client, "etcd").await? == original);

        let exact = cli.json(&format!("--keyspace exact etcd import {file} --exact --yes"))?;
        ensure!(exact["revision"] == exported["revision"], "{exact}");
        let later = cli.json(&format!("--keyspace later etcd import {file} --yes"))?;
        ensure!(later["revision"].as_u64() > Some(1 << 40), "{later}");
        for keyspace in ["exact", "later"] {
            ensure!(entries(&node.client, keyspace).await? == original, "{keyspace}");
        }

        let mut damaged = fs::read(&path)?;
        damaged[50_000] ^= 1;
        fs::write(&path, damaged)?;
        cli.reports(&format!("--keyspace damaged etcd import {file} --yes"), 2, "SHA-256")?;
        ensure!(!cli.ok("keyspace list")?.text().contains("damaged"));
        Ok(())
    });
}

#[test]
fn built_in_keyspace_is_exchanged_by_an_import_and_by_an_abort() {
    scenario(Options::nodes(1), async |cluster| {
        let (cli, node) = (cluster.cli(), cluster.node(1));
        let file = node.folder().join("export.db").display().to_string();
        let mut kv = etcd::kv(&node.client).await?;
        let delete = || DeleteRangeRequest { key: "a".into(), ..<_>::default() };
        cli.ok("keyspace alter etcd --quota 1GiB")?;
        kv.put(etcd::put("a", "1")).await?;
        let original = entries(&node.client, "etcd").await?;
        cli.json(&format!("etcd export {file} --yes"))?;
        kv.delete_range(delete()).await?;
        cli.json(&format!("etcd import {file} --exact --yes"))?;
        ensure!(entries(&node.client, "etcd").await? == original);

        // The cursor of an import that was killed at its start.
        kv.delete_range(delete()).await?;
        let backups = cluster.client_at(1).build()?.backups();
        let map = backups.current_map().await?;
        let id = map.keyspaces.iter().find(|one| one.name == "etcd").unwrap().id;
        let range_id = map.ranges.iter().find(|one| one.keyspace_id == id).unwrap().id;
        backups.suspend(FillRequest { range_id }).await?;
        let cursor = [&b"etcd\x01"[..], &[0; 59]].concat().into();
        backups.import(ImportRequest { range_id, cursor, ..<_>::default() }).await?;
        ensure!(cli.json("etcd abort --yes")?["discarded"] == true);

        kv.put(etcd::put("b", "2")).await?;
        let keyspaces = backups.current_map().await?.keyspaces;
        let new = keyspaces.iter().find(|one| one.name == "etcd").unwrap();
        ensure!(new.id != id && new.quota_bytes == 1 << 30 && !new.suspended, "{new:?}");
        ensure!(keyspaces.len() == map.keyspaces.len(), "{keyspaces:?}");
        Ok(())
    });
}
