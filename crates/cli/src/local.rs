//! `holdfast local`: starts, stops and inspects a development cluster on this machine.
//!
//! A [`Layout`] describes the directories and ports of its nodes. The `holdfast-local` crate
//! manages the processes.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use holdfast_admin as admin;
use holdfast_admin::health::health;
use holdfast_local::lifecycle::{self, ASK_TIMEOUT, STOP_LIMIT};
use holdfast_local::{FOLDER, Layout, certificates, endpoints_here};
use holdfast_model::{NodeId, Splits};
use rustix::process::Signal;
use serde_json::{Map, Value, json};

use crate::args::{Local, LocalArgs, Output};
use crate::data::bytes_json;
use crate::exit::{Exit, refused};
use crate::upgrade::VERSION_THAT_MOVES;
use crate::{output, profile, splits};

/// Longest wait for a cluster to be upgraded: a new one does that by itself within seconds.
const UPGRADE_LIMIT: Duration = Duration::from_secs(5);
/// Number of nodes of a cluster that does not set one.
const NODES_DEFAULT: u16 = 3;

fn layout(arguments: &LocalArgs) -> Result<Layout> {
    let existing = u16::try_from(Layout::existing(&arguments.dir).len())?;
    let nodes = match (arguments.nodes, existing) {
        (Some(requested), 0) => requested,
        (Some(requested), current) if requested < current => {
            let dir = arguments.dir.display();
            return Err(refused(format!(
                "{dir} already has {current} nodes; --nodes cannot reduce them to {requested}"
            )));
        }
        (None, 0) => NODES_DEFAULT,
        (_, current) => current,
    };
    let mut layout = Layout::standard(&arguments.dir, nodes)?;
    if let Some(address) = &arguments.address {
        layout.address.clone_from(address);
    }
    if let Some(port_base) = arguments.port_base {
        layout.port_base = port_base;
    }
    layout.read_addresses();
    layout.is_encrypted |= arguments.tls && !layout.is_cluster();
    layout.settings.clone_from(&arguments.settings);
    // Whether the ranges (shards) of a new cluster split automatically.
    layout.splits = arguments.splits.map_or(Splits::Auto, Into::into);
    Ok(layout)
}

/// Returns the layout of an existing cluster.
fn existing(arguments: &LocalArgs) -> Result<Layout> {
    let layout = layout(arguments)?;
    if layout.is_cluster() {
        return Ok(layout);
    }
    let dir = arguments.dir.display();
    Err(refused(format!("there is no local cluster in {dir}; `holdfast local start` creates one")))
}

/// Refuses a command that starts or deletes nodes while one of them has a damaged file. The other
/// commands warn of it, and work for the nodes that it does not affect.
/// A damaged file is a settings file or pid file that cannot be read.
fn check_damage(command: &Local) -> Result<()> {
    let (arguments, is_refused) = match command {
        Local::Start(arguments) | Local::Restart(arguments) | Local::Wipe(arguments) => {
            (arguments, true)
        }
        Local::Stop(arguments)
        | Local::Kill(arguments)
        | Local::Pause(arguments)
        | Local::Resume(arguments)
        | Local::Status(arguments)
        | Local::Pids(arguments)
        | Local::Logs(arguments) => (arguments, false),
    };
    for problem in Layout::standard(&arguments.dir, NODES_DEFAULT)?.damage() {
        if is_refused {
            return Err(refused(problem));
        }
        output::note(&format!("warning: {problem}"));
    }
    Ok(())
}

/// Refuses to start if the existing files are not the cluster that was asked for.
fn check_start(layout: &Layout, arguments: &LocalArgs) -> Result<()> {
    let dir = arguments.dir.display();
    if arguments.splits.is_some() && arguments.node.is_some() {
        return Err(refused("--splits applies to a new cluster; omit the node number"));
    }
    // A node's directory is taken if it contains something other than a node.
    if let Some(i) = layout.numbers().find(|i| layout.is_taken(*i)) {
        let folder = layout.folder(i);
        let folder = folder.display();
        return Err(refused(format!("{folder} is not a node directory; choose another --dir")));
    }
    if !layout.is_cluster() {
        return Ok(());
    }
    if arguments.tls && arguments.node.is_some() && layout.any_accepts_plain() {
        return Err(refused("--tls applies to all nodes; omit the node number"));
    }
    let client = layout.client(1);
    let (address, port) = client.rsplit_once(':').unwrap_or_default();
    let is_other_address = arguments.address.as_ref().is_some_and(|requested| requested != address);
    let is_other_port = arguments.port_base.is_some_and(|base| (base + 1).to_string() != port);
    if is_other_address || is_other_port {
        return Err(refused(format!(
            "the cluster in {dir} has its first node at {client}; omit --address and --port-base, \
             or choose another --dir"
        )));
    }
    Ok(())
}

/// Returns the node given on the command line, or all nodes.
fn chosen(layout: &Layout, arguments: &LocalArgs) -> Result<Vec<u16>> {
    match arguments.node {
        None => Ok(layout.numbers().collect()),
        Some(node) if layout.numbers().any(|i| i == node) => Ok(vec![node]),
        Some(node) => {
            Err(refused(format!("node {node} does not exist; the nodes are {}", listed(layout))))
        }
    }
}

/// Returns the node given on the command line, which is required.
fn one(layout: &Layout, arguments: &LocalArgs) -> Result<u16> {
    match arguments.node {
        Some(_) => Ok(chosen(layout, arguments)?.first().copied().unwrap_or(1)),
        None => Err(refused(format!("specify a node: {}", listed(layout)))),
    }
}

/// Returns the numbers of all nodes for a message.
fn listed(layout: &Layout) -> String {
    layout.numbers().map(|i| i.to_string()).collect::<Vec<_>>().join(", ")
}

/// Prints the result as JSON. In the other formats, success prints nothing.
fn print_json(form: Output, document: &Value) -> Result<Exit> {
    if form == Output::Json {
        output::line(&document.to_string())?;
    }
    Ok(Exit::Done)
}

/// Runs a subcommand, and prints its result in the format `form`.
///
/// # Errors
/// Usage errors and errors of the environment; the text says what to do.
pub async fn run(command: &Local, form: Output) -> Result<Exit> {
    check_damage(command)?;
    match command {
        Local::Start(arguments) => start(arguments, form).await,
        Local::Stop(arguments) => {
            let layout = layout(arguments)?;
            let nodes = chosen(&layout, arguments)?.into_iter();
            let (known, unknown): (Vec<u16>, Vec<u16>) =
                nodes.partition(|i| layout.unknown_process(*i).is_none());
            lifecycle::stop(&layout, &known);
            print_json(form, &json!({"stopped": known}))?;
            Ok(if unknown.is_empty() { Exit::Done } else { Exit::Failed })
        }
        Local::Kill(arguments) => {
            let node = signal(arguments, Signal::KILL)?;
            print_json(form, &json!({"killed": [node]}))
        }
        Local::Pause(arguments) => {
            let node = signal(arguments, Signal::STOP)?;
            print_json(form, &json!({"paused": [node]}))
        }
        Local::Resume(arguments) => {
            let node = signal(arguments, Signal::CONT)?;
            print_json(form, &json!({"resumed": [node]}))
        }
        Local::Restart(arguments) => {
            let mut layout = existing(arguments)?;
            // The new settings may take the certificates away.
            layout.is_encrypted &= layout.all_have_certificates();
            let nodes = chosen(&layout, arguments)?;
            for i in &nodes {
                lifecycle::restart(&layout, *i).await?;
            }
            print_json(form, &json!({"restarted": nodes}))
        }
        Local::Status(arguments) => status(&existing(arguments)?, form).await,
        Local::Pids(arguments) => {
            let layout = layout(arguments)?;
            pids(&layout, &chosen(&layout, arguments)?, form)
        }
        Local::Logs(arguments) => {
            let layout = existing(arguments)?;
            for i in chosen(&layout, arguments)? {
                show_log(&layout, i, form)?;
            }
            Ok(Exit::Done)
        }
        Local::Wipe(arguments) => wipe(arguments, form),
    }
}

fn pids(layout: &Layout, nodes: &[u16], form: Output) -> Result<Exit> {
    let running = nodes.iter().filter_map(|i| Some((i, layout.process(*i)?.pid)));
    if form == Output::Json {
        let running: Value = running.map(|(i, pid)| json!({"node": i, "pid": pid})).collect();
        return print_json(form, &running);
    }
    for (i, pid) in running {
        output::line(&format!("{i} {pid}"))?;
    }
    Ok(Exit::Done)
}

fn show_log(layout: &Layout, i: u16, form: Output) -> Result<()> {
    let log = layout.log(i);
    let text = fs::read(&log).with_context(|| log.display().to_string())?;
    if form != Output::Json {
        return Ok(output::emit_text(&text)?);
    }
    let mut documents = String::new();
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let mut document = Map::new();
        document.insert("node".into(), json!(i));
        bytes_json(&mut document, "line", line.strip_suffix(b"\n").unwrap_or(line));
        documents += &Value::Object(document).to_string();
        documents.push('\n');
    }
    Ok(output::emit_text(documents.as_bytes())?)
}

fn wipe(arguments: &LocalArgs, form: Output) -> Result<Exit> {
    let dir = arguments.dir.display();
    if arguments.node.is_some() {
        return Err(refused("wipe deletes all nodes; omit the node number"));
    }
    if !arguments.dir.exists() {
        return print_json(form, &json!({"deleted": false}));
    }
    let layout = layout(arguments)?;
    if !layout.is_cluster() {
        return Err(refused(format!("{dir} contains no local cluster; nothing was deleted")));
    }
    lifecycle::stop_all(&layout);
    if !layout.delete().with_context(|| dir.to_string())? {
        output::note(&format!(
            "the cluster was deleted; {dir} was kept because it contains other files"
        ));
    }
    print_json(form, &json!({"deleted": true}))
}

/// Returns the addresses of all nodes, and the page of the console.
fn addresses(layout: &Layout) -> Value {
    let all = |address: fn(&Layout, u16) -> String| -> Vec<String> {
        layout.numbers().map(|i| address(layout, i)).collect()
    };
    json!({
        "nodes": layout.nodes, "clients": all(Layout::client), "peers": all(Layout::peer),
        "http": all(Layout::http), "console": console(layout),
    })
}

fn console(layout: &Layout) -> Option<String> {
    let http = layout.numbers().map(|i| layout.http(i)).find(|http| !http.is_empty());
    let scheme = if layout.is_encrypted { "https" } else { "http" };
    http.map(|http| format!("{scheme}://{http}/"))
}

async fn start(arguments: &LocalArgs, form: Output) -> Result<Exit> {
    let current = layout(arguments)?;
    let mut layout = current.clone();
    layout.nodes = arguments.nodes.unwrap_or(current.nodes);
    check_start(&layout, arguments)?;
    let is_new = !current.is_cluster();
    let mut launched = Vec::new();
    if current.is_cluster() && layout.nodes > current.nodes {
        launched = lifecycle::launch_missing(&current)?;
        check_can_add_nodes(&current).await?;
    }
    if let Some(node) = arguments.node {
        chosen(&layout, arguments)?;
        let is_down = layout.process(node).is_none();
        if is_down {
            lifecycle::check_launch(&layout, &[node])?;
            lifecycle::prepare_all(&layout)?;
            lifecycle::launch(&layout, node)?;
        }
        lifecycle::wait_until_responding(&layout, node).await?;
        keep_settings(&layout, &[node], is_down.then_some(node).as_slice())?;
        return print_json(form, &addresses(&layout));
    }
    launched.extend(lifecycle::launch_missing(&layout)?);
    lifecycle::bootstrap_and_wait(&layout).await?;
    if arguments.tls && layout.any_accepts_plain() {
        output::note("enabling TLS: restarting each node twice, one node at a time");
        lifecycle::encrypt(&mut layout).await?;
        launched = layout.numbers().collect();
    }
    keep_settings(&layout, &layout.numbers().collect::<Vec<_>>(), &launched)?;
    let first = layout.client(layout.numbers().next().unwrap_or(1));
    splits::confirm_default(&first, arguments.splits.map(Into::into), is_new).await?;
    match form {
        Output::Json => print_json(form, &addresses(&layout)),
        _ => {
            output::line(&greeting(&layout, &arguments.dir)?)?;
            Ok(Exit::Done)
        }
    }
}

/// Returns the addresses of a healthy cluster, and commands to try.
fn greeting(layout: &Layout, dir: &Path) -> Result<String> {
    let own = own_path()?;
    let mut flags = String::new();
    if !is_found(layout) {
        flags = format!(" --endpoints {}", layout.endpoints());
    }
    // Commands find the certificates in the default directory by themselves.
    if layout.is_encrypted && dir != Path::new(FOLDER) {
        let certs = layout.certificates();
        let certs = certs.display();
        flags.push_str(&format!(
            " --ca {certs}/ca.crt --cert {certs}/client.crt --key {certs}/client.key"
        ));
    }
    let console = console(layout).map(|page| format!("  console   {page}\n"));
    let all = |address: fn(&Layout, u16) -> String| {
        layout.numbers().map(|i| address(layout, i)).collect::<Vec<_>>().join(",")
    };
    let own = own + &flags;
    Ok(format!(
        "{} healthy.\n  clients   {}\n  peers     {}\n  http      {}\n{}\nTry:\n  \
         {own} put greeting hello\n  {own} get greeting\n  {own} cluster status",
        if layout.nodes == 1 { "1 node is".into() } else { format!("{} nodes are", layout.nodes) },
        layout.endpoints(),
        all(Layout::peer),
        all(Layout::http),
        console.unwrap_or_default(),
    ))
}

/// Whether commands that name no endpoints reach this cluster from here.
fn is_found(layout: &Layout) -> bool {
    let here = endpoints_here();
    let is_reached = |i| {
        if here.is_empty() {
            layout.client(i) == format!("127.0.0.1:{}", 7400 + i)
        } else {
            here.contains(&layout.client(i))
        }
    };
    !profile::names_endpoints() && layout.numbers().all(is_reached)
}

/// Waits for the nodes of a cluster, and fails if its version does not allow adding nodes.
async fn check_can_add_nodes(current: &Layout) -> Result<()> {
    for i in current.numbers() {
        lifecycle::wait_until_responding(current, i).await?;
        let end = Instant::now() + UPGRADE_LIMIT;
        loop {
            let status = admin::status(&current.client(i), ASK_TIMEOUT).await?;
            if status.state == "empty" || status.cluster_version >= VERSION_THAT_MOVES {
                break;
            }
            if Instant::now() >= end {
                return Err(refused(
                    "cannot add nodes until the upgrade is finalized; run \
                     `holdfast cluster upgrade --finalize`",
                ));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(())
}

/// Saves the settings of the `launched` nodes, and reports the other `nodes` as already running.
fn keep_settings(layout: &Layout, nodes: &[u16], launched: &[u16]) -> Result<()> {
    launched.iter().try_for_each(|i| layout.keep_settings(*i))?;
    for i in nodes.iter().filter(|i| !layout.settings.is_empty() && !launched.contains(i)) {
        output::note(&format!(
            "node {i} was already running; to apply the settings, run \
             `holdfast local restart {i} --set …`"
        ));
    }
    Ok(())
}

/// Returns the path of this program as it can be typed here.
fn own_path() -> Result<String> {
    let own = std::env::current_exe()?;
    let here = std::env::current_dir().ok();
    let near = here.as_deref().and_then(|here| own.strip_prefix(here).ok()).unwrap_or(&own);
    let prefix = if near.components().count() == 1 { "./" } else { "" };
    Ok(format!("{prefix}{}", near.display()))
}

/// Sends `signal` to the chosen node, and returns its number.
fn signal(arguments: &LocalArgs, signal: Signal) -> Result<u16> {
    let layout = existing(arguments)?;
    let node = one(&layout, arguments)?;
    if layout.unknown_process(node).is_some() {
        return Err(refused(format!("the process of node {node} is unknown; no signal was sent")));
    }
    let Some(process) = layout.process(node) else {
        return Err(refused(format!("node {node} is not running")));
    };
    process.signal(signal)?;
    if signal == Signal::KILL {
        process.wait_gone(STOP_LIMIT);
        layout.forget(node);
    }
    Ok(node)
}

async fn status(layout: &Layout, form: Output) -> Result<Exit> {
    certificates::use_for(layout)?;
    let mut table = output::Table::new(["node", "process", "state", "leads", "ranges", "client"]);
    let (mut reachable, mut documents) = (Vec::new(), Vec::new());
    let mut statuses = Vec::new();
    for i in layout.numbers() {
        let reported = admin::status(&layout.client(i), ASK_TIMEOUT).await.ok();
        reachable.extend(reported.as_ref().map(|_| layout.client(i)));
        statuses.push((i, reported));
    }
    let health = health(&reachable, ASK_TIMEOUT).await;
    for (i, reported) in statuses {
        let process = layout.process(i);
        let client = layout.client(i);
        let is_paused = process.is_some_and(|process| process.is_paused());
        let pid = process.map(|process| process.pid);
        let state = reported.as_ref().map_or("no answer", |status| status.state.as_str());
        let leads =
            reported.as_ref().map(|status| health.assessment.led_by(NodeId(status.node_id)));
        let ranges = reported.as_ref().map(|status| status.replicas.len());
        let count = |count: Option<usize>| count.map_or_else(|| "-".to_owned(), |n| n.to_string());
        let shown = match pid {
            None if layout.unknown_process(i).is_some() => "unknown".to_owned(),
            None => "down".to_owned(),
            Some(pid) if is_paused => format!("{pid} paused"),
            Some(pid) => pid.to_string(),
        };
        let shown_state = if reported.is_some() { state } else { "unreachable" };
        let cells = [i.to_string(), shown, shown_state.to_owned()];
        let address = client.clone();
        table.row(cells.into_iter().chain([count(leads), count(ranges), address]).collect());
        documents.push(json!({
            "node": i, "pid": pid, "paused": is_paused, "state": state, "leads": leads,
            "replicas": ranges, "client": client,
        }));
    }
    let problems = if reachable.is_empty() {
        vec!["no node is reachable".to_owned()]
    } else {
        health.problems
    };
    documents.iter_mut().for_each(|document| document["cluster_problems"] = json!(problems));
    match form {
        Output::Json => output::line(&json!(documents).to_string())?,
        _ => output::emit(table.render().as_bytes())?,
    }
    problems.iter().for_each(|problem| output::note(problem));
    let healthy = problems.is_empty() && reachable.len() == usize::from(layout.nodes);
    let is_known = layout.numbers().all(|i| layout.unknown_process(i).is_none());
    Ok(if healthy && is_known { Exit::Done } else { Exit::Failed })
}
