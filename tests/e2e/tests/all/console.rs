//! The console's data, as its pages ask for them.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use holdfast_e2e::{Cluster, Options, Running, http_get, http_post, scenario, until};
use serde_json::{Value, json};

/// Returns a document of node `i`.
fn document(cluster: &Cluster, i: usize, name: &str) -> Result<Value> {
    let answer = http_get(&cluster.node(i).http, &format!("/console/api/{name}"))?;
    ensure!(answer.status == 200, "{name}: {answer:?}");
    Ok(serde_json::from_str(&answer.body)?)
}

fn list<'a>(document: &'a Value, name: &str) -> Result<&'a Vec<Value>> {
    document[name].as_array().with_context(|| format!("no list {name}: {document}"))
}

/// Returns the status of the answer to a request that curl sends with `arguments`.
fn status(http: &str, name: &str, arguments: &[&str]) -> Result<u16> {
    let mut curl = Command::new("curl");
    // Nodes are asked directly.
    curl.args(["-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}"]);
    curl.args(arguments).arg(format!("http://{http}/console/api/{name}"));
    Ok(Running::start(curl, b"")?.finish()?.expect_code(0)?.text().parse()?)
}

#[test]
fn every_node_tells_how_all_of_them_are() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        for i in 1..=3 {
            let page = http_get(&cluster.node(i).http, "/")?;
            ensure!(page.status == 200 && page.body.contains("<title>Holdfast</title>"));
            let told = until(async || {
                client.put("console/overview", "x").await?;
                let overview = document(cluster, i, "overview")?;
                let nodes = list(&overview, "nodes")?;
                let is_whole = |node: &Value| node["status"]["sizes"]["free"].as_u64() > Some(0);
                ensure!(nodes.len() == 3 && nodes.iter().all(is_whole), "{overview}");
                ensure!(overview["traffic"]["p99_us"].is_u64(), "no requests: {overview}");
                ensure!(overview["health"]["text"].is_string() && overview["write"] == true);
                Ok(())
            });
            told.await?;
        }
        Ok(())
    });
}

#[test]
fn calls_appear_at_the_range_that_serves_them() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let key = "{console-busy}/key";
        let position = holdfast_model::position(key.as_bytes());
        let range = client.map().lookup("", position)?.id.0;
        let shown = until(async || {
            try_join_all((0..100).map(|_| client.put(key, "x").send())).await?;
            let ranges = document(cluster, 1, "ranges?heat")?;
            ensure!(ranges["heat"].is_object(), "no history: {ranges}");
            let found = list(&ranges, "ranges")?.iter().find(|one| one["id"] == range);
            let found = found.context("the range is missing")?;
            ensure!(found["writes_per_s"].as_u64() > Some(0), "{found}");
            ensure!(found["leader"].is_u64() && list(found, "replicas")?.len() == 3, "{found}");
            Ok(())
        });
        shown.await
    });
}

#[test]
fn a_web_page_of_another_server_learns_nothing_and_hands_nothing_over() {
    scenario(Options::nodes(1), async |cluster| {
        until(async || document(cluster, 1, "overview")).await?;
        let http = &cluster.node(1).http;
        let check = |header: &str, to_read: u16, to_hand_over: u16| -> Result<()> {
            for name in ["overview", "ranges", "hot-keys"] {
                let found = status(http, name, &["-H", header])?;
                ensure!(found == to_read, "{name} with {header}: {found}");
            }
            // It names no range, so that nothing is handed over in any case.
            let wish = ["-H", header, "-H", "content-type: application/json", "-d", "{}"];
            let found = status(http, "leader", &wish)?;
            ensure!(found == to_hand_over, "leader with {header}: {found}");
            Ok(())
        };
        for header in [
            "origin: http://other.example",
            "origin: null",
            "referer: http://other.example/page",
            "sec-fetch-site: cross-site",
            // The owner of the name can let it resolve to this machine.
            "host: other.example:7421",
        ] {
            check(header, 403, 403)?;
        }
        check(&format!("origin: http://{http}"), 200, 400)
    });
}

#[test]
fn a_leadership_is_handed_over_and_a_dead_node_is_missed() {
    // Otherwise the range may be handed back before the console shows its leader.
    scenario(Options::nodes(3).set("cluster.balance_leaders=false"), async |cluster| {
        let fine = until(async || {
            let overview = document(cluster, 1, "overview")?;
            ensure!(overview["health"]["level"] == "good", "{overview}");
            overview["node"].as_u64().context("no node")
        });
        let own = fine.await?;
        let to = if cluster.leader(1).await? == 1 { cluster.status(2).await?.node_id } else { own };
        let leader = |range: u64| -> Result<Value> {
            let ranges = document(cluster, 1, "ranges")?;
            let found = list(&ranges, "ranges")?.iter().find(|one| one["id"] == range);
            Ok(found.context("no such range")?["leader"].clone())
        };
        let http = &cluster.node(1).http;
        let wish = json!({ "range": 1, "node": to }).to_string();
        until(async || {
            let answer = http_post(http, "/console/api/leader", &wish)?;
            ensure!(answer.status == 200 && leader(1)? == to, "another node leads: {answer:?}");
            Ok(())
        })
        .await?;
        cluster.node_mut(3).kill()?;
        until(async || {
            let overview = document(cluster, 1, "overview")?;
            let health = &overview["health"];
            let text = health["text"].as_str().context("no sentence")?;
            ensure!(health["level"] == "warn" && text.contains("is unreachable"), "{health}");
            Ok(())
        })
        .await
    });
}
