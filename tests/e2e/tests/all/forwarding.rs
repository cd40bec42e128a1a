//! Clients that cannot reach the advertised addresses: behind forwarded ports, and behind nginx as
//! the manual configures it.

use std::net::TcpListener;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use holdfast_client::{Client, Error, ReadLevel};
use holdfast_e2e::{Cli, Cluster, Nginx, Options, PATIENCE, scenario, until};
use tokio::net::TcpSocket;
use tokio::time::timeout;

const MANUAL: &str = include_str!("../../../../docs/how-to/proxies.md");

/// Starts the nodes. The first advertises a closed port, and the others one that never responds.
/// Returns the sockets that hold these ports.
async fn start_hidden(cluster: &mut Cluster) -> Result<(TcpSocket, [TcpListener; 2])> {
    let closed = TcpSocket::new_v4()?;
    closed.bind("127.0.0.1:0".parse()?)?;
    let mute = [TcpListener::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?];
    let advertised = [closed.local_addr()?, mute[0].local_addr()?, mute[1].local_addr()?];
    for (i, address) in (1..).zip(advertised) {
        let node = cluster.node_mut(i);
        node.configure(&[&format!("advertise.client={address}")]);
    }
    cluster.bootstrap().await?;
    Ok((closed, mute))
}

/// Returns the manual's configuration of `upstream`, for `cluster` and the address `listen`.
fn configuration(upstream: &str, cluster: &Cluster, listen: &str) -> Result<String> {
    let mut blocks = MANUAL.split("```").filter_map(|block| block.strip_prefix("nginx\n"));
    let block = blocks.find(|block| block.contains(upstream));
    let block = block.context("the manual has no such configuration")?;
    let mut text = block.replace("listen 7401", &format!("listen {listen}"));
    for (i, address) in (1..).zip(cluster.endpoints()) {
        text = text.replace(&format!("10.0.0.{i}:7401"), &address);
    }
    ensure!(text.contains(listen) && !text.contains("10.0.0."), "a foreign address: {text}");
    Ok(text)
}

/// Starts nginx, if it is installed; returns it with the addresses of its load balancers.
async fn balance(cluster: &Cluster) -> Result<(Option<Nginx>, Vec<String>)> {
    let Some(mut nginx) = Nginx::prepare() else { return Ok((None, Vec::new())) };
    let mut addresses = vec![nginx.address(0)];
    if nginx.add_stream_block(&configuration("holdfast_tcp", cluster, &nginx.address(1))?) {
        addresses.push(nginx.address(1));
    }
    nginx.start(&configuration("holdfast_grpc", cluster, &nginx.address(0))?).await?;
    Ok((Some(nginx), addresses))
}

/// Uses every kind of request of the SDK, with keys below `name`.
async fn sdk_works(endpoint: &str, name: &str) -> Result<()> {
    let client = Client::builder([endpoint]).deadline(PATIENCE).connect().await?;
    let key = |rest: &str| format!("{name}/{rest}");
    let mut watch = client.watch_prefix(key("watched")).start().await?;
    let counted = (0..50).map(|_| client.increment(key("counter"), 1).send());
    let mut counts: Vec<i64> = try_join_all(counted).await?.iter().map(|one| one.value).collect();
    counts.sort_unstable();
    ensure!(counts.iter().copied().eq(1..=50), "{counts:?}");
    let many: Vec<String> = (0..40).map(|n| key(&format!("many/{n}"))).collect();
    let batch = many.iter().fold(client.batch(), |batch, key| batch.put(key.clone(), "v"));
    ensure!(batch.await?.iter().all(Result::is_ok));
    ensure!(client.batch_get(many).await?.iter().all(Result::is_ok));
    ensure!(client.scan(key("many/")).collect().await?.len() == 40);
    client.get(key("counter")).level(ReadLevel::Follower).await?;
    // More than nginx accepts by default.
    client.put(key("large"), vec![7; 2 << 20]).await?;
    let lease = client.grant_lease(key("watched"), PATIENCE).await?;
    client.put(key("watched"), "v").lease(lease.id()).await?;
    lease.renew().await?;
    while timeout(PATIENCE, watch.next()).await??.events.is_empty() {}
    ensure!(lease.revoke().await? == 1);
    let missing = client.keyspace("nowhere").get("k").await;
    ensure!(matches!(missing, Err(Error::UnknownKeyspace(_))), "{missing:?}");
    client.close().await;
    Ok(())
}

/// Runs a command that must succeed without a complaint about a node; returns its output.
fn succeeds(cli: &Cli, line: &str, input: &str) -> Result<String> {
    let finished = cli.run_with(&format!("--timeout 30s {line}"), input.as_bytes())?;
    let finished = finished.expect_code(0).with_context(|| format!("holdfast {line}"))?;
    ensure!(!finished.stderr.contains("no endpoint leads"), "{line}: {}", finished.stderr);
    Ok(finished.text())
}

/// Runs the commands that any node can serve, in the new keyspace `name`.
fn commands_work(cli: &Cli, name: &str) -> Result<()> {
    succeeds(cli, &format!("keyspace create {name} --ranges 2"), "")?;
    for (line, input, expected) in [
        ("put k v", "", ""),
        ("get k", "", "v"),
        ("txn", "if k = v\nthen\nput k w\n", ""),
        ("load -", "a\t1\nb\t2\n", ""),
        ("dump", "", "k\tw"),
        ("lock l -- echo held", "", "held"),
        ("lock s --permits 2 -- echo held", "", "held"),
    ] {
        let output = succeeds(cli, &format!("--keyspace {name} {line}"), input)?;
        ensure!(output.contains(expected), "{line}: {output}");
    }
    for line in ["cluster transfer 1", "cluster maintain 2 0s", "auth list"] {
        succeeds(cli, line, "")?;
    }
    cli.ok("cluster moves")?;
    succeeds(cli, &format!("keyspace drop {name} --yes"), "").map(drop)
}

/// Runs the commands that need every node.
fn every_node_is_found(cli: &Cli) -> Result<()> {
    for line in ["cluster hot", "--keyspace default check", "cluster upgrade --finalize"] {
        succeeds(cli, line, "")?;
    }
    Ok(())
}

/// Checks that commands say which nodes they miss behind the port of node 1, and what helps.
async fn missing_nodes_are_reported(cluster: &Cluster) -> Result<()> {
    let cli = cluster.cli_at(1);
    let other = cluster.status(2).await?.node_id;
    let remedy = format!("no endpoint leads to node {other} either");
    let hot = cli.ok("cluster hot")?;
    ensure!(hot.stderr.contains(&remedy) && hot.stderr.contains("--endpoints"), "{}", hot.stderr);
    until(async || {
        let range = *cluster.led_by(2).await?.first().context("node 2 leads no range")?;
        let check = cli.exits(&format!("check --range {range}"), 3)?.text();
        ensure!(check.contains(&remedy) && check.contains("1 not checked"), "{check}");
        Ok(())
    })
    .await
}

#[test]
fn clients_work_through_forwarded_ports_and_load_balancers() {
    scenario(Options::nodes(3).slow_elections().left_empty(), async |cluster| {
        let _ports = start_hidden(cluster).await?;
        let (nginx, balancers) = balance(cluster).await?;
        for (n, endpoint) in balancers.iter().chain([&cluster.node(1).client]).enumerate() {
            let cli = Cli::new(std::slice::from_ref(endpoint));
            let name = format!("way{n}");
            let works = async {
                sdk_works(endpoint, &name).await?;
                commands_work(&cli, &name)?;
                if n < balancers.len() {
                    every_node_is_found(&cli)?;
                }
                let client = Client::builder([endpoint]).deadline(PATIENCE).connect().await?;
                let statuses = client.cluster().statuses().await?;
                ensure!(statuses.iter().all(|(_, status)| status.is_ok()), "{statuses:?}");
                let status = until(async || succeeds(&cli, "cluster status", "")).await?;
                ensure!(status.matches("serving").count() == 3, "{status}");
                anyhow::Ok(())
            };
            let log = || nginx.as_ref().map(Nginx::log).unwrap_or_default();
            works.await.with_context(|| format!("{name}, {endpoint}; nginx: {}", log()))?;
        }
        // As with one forwarded port for each node.
        every_node_is_found(&cluster.cli())?;
        missing_nodes_are_reported(cluster).await
    });
}
