//! Starts, bootstraps, restarts and stops the nodes of a local cluster, which a [`Layout`]
//! describes.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use holdfast_admin as admin;
use holdfast_admin::health::health;
use holdfast_terminal::exit::{late, refused};
use holdfast_terminal::output;
use holdfast_wire::v1;
use rustix::process::Signal;

use crate::certificates::{self, CLIENT_CERTIFICATES};
use crate::layout::Layout;
use crate::process::spawn_detached;
use crate::{ports, server};

/// Time between SIGTERM and SIGKILL.
pub const STOP_LIMIT: Duration = Duration::from_secs(15);
/// Time limit until every range has a leader and is fully replicated.
const HEALTHY_LIMIT: Duration = Duration::from_secs(60);
/// Timeout of one status request while waiting for the nodes.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// Environment variables that configure a single node, and are hidden if several are started. They
/// may be set, for example, in the container of a production node, and the local nodes would then
/// open its data or contact its cluster.
const SINGLE_NODE_VARIABLES: &[&str] = &[
    "HOLDFAST_NODE__DATA_DIR",
    "HOLDFAST_LISTEN__CLIENT",
    "HOLDFAST_LISTEN__PEER",
    "HOLDFAST_LISTEN__HTTP",
    "HOLDFAST_ADVERTISE__CLIENT",
    "HOLDFAST_ADVERTISE__PEER",
    "HOLDFAST_ADVERTISE__HTTP",
    "HOLDFAST_CLUSTER__SEEDS",
    "HOLDFAST_ETCD__LISTEN",
];

/// Checks that `nodes` can be started, before anything is written for them.
///
/// # Errors
/// A port is in use (the message gives its likely owner), or the server binary is missing.
pub fn check_launch(layout: &Layout, nodes: &[u16]) -> Result<()> {
    let problems: Vec<String> = nodes
        .iter()
        .flat_map(|i| [layout.client(*i), layout.peer(*i), layout.http(*i)])
        .filter_map(|address| ports::problem(&address))
        .collect();
    if !problems.is_empty() {
        return Err(refused(format!("nothing was started: {}", problems.join("; "))));
    }
    if nodes.is_empty() { Ok(()) } else { server::require(&layout.server) }
}

/// Starts every node that is down and returns their numbers. If a port is taken, it starts none.
///
/// # Errors
/// A port is in use. The message gives its likely owner.
pub fn launch_missing(layout: &Layout) -> Result<Vec<u16>> {
    let down: Vec<u16> = layout.numbers().filter(|i| layout.process(*i).is_none()).collect();
    check_launch(layout, &down)?;
    prepare_all(layout)?;
    for i in &down {
        launch(layout, *i)?;
    }
    Ok(down)
}

/// Writes all missing configurations before any node starts, so that the node directories then
/// determine the number of nodes. Certificates come first, because configurations refer to them.
///
/// # Errors
/// A file cannot be written.
pub fn prepare_all(layout: &Layout) -> Result<()> {
    if layout.is_encrypted {
        certificates::make(layout)?;
    }
    for i in layout.numbers() {
        layout.prepare(i).with_context(|| layout.folder(i).display().to_string())?;
    }
    Ok(())
}

/// Starts node `i`, whose configuration exists, without waiting for it.
///
/// # Errors
/// The server binary is missing or cannot be started.
pub fn launch(layout: &Layout, i: u16) -> Result<()> {
    let mut arguments = vec!["--config".to_owned(), layout.config(i).display().to_string()];
    for setting in layout.settings_of(i) {
        arguments.extend(["--set".to_owned(), setting]);
    }
    let hidden = if layout.nodes > 1 { SINGLE_NODE_VARIABLES } else { &[] };
    let process =
        spawn_detached(&layout.server, &arguments, hidden, &layout.log(i)).with_context(|| {
            format!("cannot start node {i}; see its log, {}", layout.log(i).display())
        })?;
    layout.record(i, process)?;
    Ok(())
}

/// Stops node `i` and starts it with the settings of `layout`, which are saved once it responds.
///
/// # Errors
/// It does not start.
pub async fn restart(layout: &Layout, i: u16) -> Result<()> {
    server::require(&layout.server)?;
    stop(layout, &[i]);
    launch(layout, i)?;
    wait_until_responding(layout, i).await?;
    layout.keep_settings(i)?;
    Ok(())
}

/// Waits until node `i` responds.
///
/// # Errors
/// The node exits, or does not respond within a minute.
pub async fn wait_until_responding(layout: &Layout, i: u16) -> Result<()> {
    certificates::use_for(layout)?;
    let end = Instant::now() + HEALTHY_LIMIT;
    loop {
        match admin::status(&layout.client(i), ASK_TIMEOUT).await {
            Ok(_) => return Ok(()),
            Err(error) => {
                if layout.process(i).is_none() {
                    bail!(
                        "node {i} has exited; the last lines of its log:\n{}",
                        log_tail(layout, i)
                    );
                }
                if Instant::now() >= end {
                    return Err(error.context(format!("node {i} is not responding")));
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn log_tail(layout: &Layout, i: u16) -> String {
    let text = fs::read(layout.log(i)).unwrap_or_default();
    let text = String::from_utf8_lossy(&text).into_owned();
    let lines: Vec<&str> = text.lines().collect();
    lines.get(lines.len().saturating_sub(8)..).unwrap_or_default().join("\n")
}

/// Bootstraps the cluster if no node belongs to one, then waits until all nodes have joined and the
/// cluster is healthy.
///
/// # Errors
/// The problems that remain after a minute.
pub async fn bootstrap_and_wait(layout: &Layout) -> Result<()> {
    for i in layout.numbers() {
        wait_until_responding(layout, i).await?;
    }
    let mut is_bootstrapped = false;
    for i in layout.numbers() {
        let status = admin::status(&layout.client(i), ASK_TIMEOUT).await?;
        is_bootstrapped |= status.state != "empty";
    }
    if !is_bootstrapped {
        let first = layout.numbers().next().unwrap_or(1);
        let mut client = admin::connect(&layout.client(first), HEALTHY_LIMIT).await?;
        let request = v1::InitRequest {
            peer_addresses: layout.numbers().map(|i| layout.peer(i)).collect(),
            replication_factor: 0,
            splits: v1::Splits::from(layout.splits).into(),
        };
        client
            .init(admin::within(HEALTHY_LIMIT, request))
            .await
            .context("cannot bootstrap the cluster")?;
    }
    let endpoints: Vec<String> = layout.numbers().map(|i| layout.client(i)).collect();
    let end = Instant::now() + HEALTHY_LIMIT;
    loop {
        let mut problems = health(&endpoints, ASK_TIMEOUT).await.faults();
        let unjoined_node = unjoined_node(layout).await;
        if problems.is_empty() && matches!(unjoined_node, Ok(None)) {
            let Some(node) = joining(&endpoints).await else { return Ok(()) };
            problems.push(format!("node {node} is still joining"));
        }
        if Instant::now() >= end {
            if let Ok(Some(i)) = unjoined_node {
                let log = log_tail(layout, i);
                bail!("node {i} has not joined after a minute; the last lines of its log:\n{log}");
            }
            let problems = problems.join("; ");
            return Err(late(format!("not healthy after a minute: {problems}")));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Returns a running node that has not joined the cluster yet. It joins automatically.
async fn unjoined_node(layout: &Layout) -> Result<Option<u16>> {
    for i in layout.numbers() {
        if admin::status(&layout.client(i), ASK_TIMEOUT).await?.state == "empty" {
            return Ok(Some(i));
        }
    }
    Ok(None)
}

/// Returns the id of a node that is still joining, and so may not hold replicas yet. All nodes are
/// queried, since some may not know of it. Nodes of an earlier release neither report nor admit
/// joining nodes.
async fn joining(endpoints: &[String]) -> Option<u64> {
    for address in endpoints {
        let Ok(moves) = admin::moves(address, ASK_TIMEOUT).await else { continue };
        if let Some(node) = moves.nodes.iter().find(|node| node.state == "joining") {
            return Some(node.node_id);
        }
    }
    None
}

/// Switches a healthy cluster to TLS only. It may use no TLS so far, or still accept plaintext.
///
/// This takes two rolling restarts. Between them, the nodes accept both TLS and plaintext, so that
/// they can always reach each other. If this is interrupted, it can be repeated.
///
/// # Errors
/// A node does not start with its certificate, or the cluster does not become healthy again.
pub async fn encrypt(layout: &mut Layout) -> Result<()> {
    certificates::make(layout)?;
    if !layout.is_encrypted {
        restart_all(layout, true).await?;
        layout.is_encrypted = true;
    }
    restart_all(layout, false).await
}

async fn restart_all(layout: &Layout, accept_plain: bool) -> Result<()> {
    for i in layout.numbers() {
        let folder = std::path::absolute(layout.node_certificates(i))?;
        let mut node = layout.clone();
        node.settings.extend([
            format!("tls.dir={}", folder.display()),
            format!("tls.client_certificates={CLIENT_CERTIFICATES}"),
            format!("tls.accept_plain={accept_plain}"),
        ]);
        restart(&node, i).await?;
        bootstrap_and_wait(layout).await?;
    }
    Ok(())
}

/// Stops every node of the layout.
pub fn stop_all(layout: &Layout) {
    stop(layout, &layout.numbers().collect::<Vec<_>>());
}

/// Sends SIGKILL to all nodes of the layout at once; returns when they have exited.
pub fn kill_all(layout: &Layout) {
    let running: Vec<_> =
        layout.numbers().filter_map(|i| layout.process(i).map(|p| (i, p))).collect();
    for (_, process) in &running {
        let _ = process.signal(Signal::KILL);
    }
    for (i, process) in &running {
        process.wait_gone(STOP_LIMIT);
        layout.forget(*i);
    }
}

/// Sends SIGTERM to `nodes`, and SIGKILL to those that have not exited after [`STOP_LIMIT`].
pub fn stop(layout: &Layout, nodes: &[u16]) {
    let running: Vec<_> =
        nodes.iter().filter_map(|i| layout.process(*i).map(|p| (*i, p))).collect();
    for (_, process) in &running {
        // A paused process cannot react to SIGTERM.
        let _ = process.signal(Signal::CONT);
        let _ = process.signal(Signal::TERM);
    }
    let end = Instant::now() + STOP_LIMIT;
    for (i, process) in &running {
        if !process.wait_gone(end.saturating_duration_since(Instant::now())) {
            output::note(&format!("node {i} did not stop within 15 s; sending SIGKILL"));
            let _ = process.signal(Signal::KILL);
            process.wait_gone(STOP_LIMIT);
        }
        layout.forget(*i);
    }
}
