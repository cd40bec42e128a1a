//! Commands on the cluster and its keyspaces.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_admin as admin;
use holdfast_admin::health::health;
use holdfast_client::{Error, KeyspaceChanges, KeyspaceOptions, LimitChanges};
use holdfast_model::{
    ClusterMap, Compaction, History, KeyspaceDescriptor, KeyspaceKind, KeyspaceLimits, NodeId,
    RangeId, ReplicaRole,
};
use holdfast_wire::v1;
use serde_json::json;
use tonic::Status;

use crate::args::{self, Cli, Cluster, Keyspace, LimitArgs, Output};
use crate::exit::{Exit, code_name, failure, late, refused, unavailable};
use crate::output::{self, Table};
use crate::{hot, moves, nodes, session, upgrade};

/// Time limit of commands that create or drop replicas.
const CREATE_LIMIT: Duration = Duration::from_secs(60);
/// Time limit of a node's answer to `cluster status` if `--timeout` is not set.
const STATUS_LIMIT: Duration = Duration::from_secs(2);
/// Time limit of `cluster wait` if `--timeout` is not set.
const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// Converts a failed call into an error with the right exit code.
pub fn failed(status: &Status) -> anyhow::Error {
    use tonic::Code;
    let info = holdfast_wire::error_info(status);
    let name = code_name(status.code());
    let is_refused = matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::FailedPrecondition
            | Code::AlreadyExists
            | Code::Unimplemented
            | Code::PermissionDenied
            | Code::Unauthenticated
    );
    match info {
        Some(info) if info.outcome_unknown => Error::Unknown(status.message().to_owned()).into(),
        _ if is_refused => failure(name, Exit::Usage, status.message()),
        Some(_) => failure(name, Exit::Failed, status.message()),
        // Not a node's status: the connection broke or timed out after the request was sent.
        None => Error::Unknown(format!("no response: {}", status.message())).into(),
    }
}

fn first(cli: &Cli) -> Result<&str> {
    cli.endpoints.first().map(String::as_str).ok_or_else(|| refused("no endpoint was given"))
}

/// Returns a handle for calls that change the cluster, with the time limit `limit`. Fails at
/// once if no node answers now.
pub async fn changes(cli: &Cli, limit: Duration) -> Result<holdfast_client::Cluster> {
    match admin::map(&cli.endpoints, cli.timeout()).await {
        // A node answers. It refuses the change as well, and its audit log then shows which change
        // it was.
        Err(error) if is_unauthenticated(&error) => {}
        map => drop(map?),
    }
    Ok(session::client(cli)?.cluster().patience(limit))
}

/// Whether a node has refused a call because it does not know the caller.
fn is_unauthenticated(error: &anyhow::Error) -> bool {
    let status = error.downcast_ref::<Status>();
    status.is_some_and(|status| status.code() == tonic::Code::Unauthenticated)
}

/// Runs `holdfast cluster …`.
///
/// # Errors
/// The refusal of the cluster.
pub async fn run(cli: &Cli, command: &Cluster) -> Result<Exit> {
    match command {
        Cluster::Init { peers, replication_factor } => {
            let first = first(cli)?;
            // A node that refuses connections is noticed before the outcome can be in doubt.
            admin::status(first, cli.timeout()).await?;
            let mut client = admin::connect(first, CREATE_LIMIT).await?;
            let request = v1::InitRequest {
                peer_addresses: peers.clone(),
                replication_factor: *replication_factor,
            };
            let answer = client
                .init(admin::within(CREATE_LIMIT, request))
                .await
                .map_err(|s| failed(&s))?
                .into_inner();
            let id: String = answer.cluster_id.iter().map(|b| format!("{b:02x}")).collect();
            let nodes = answer.nodes.len();
            let word = if answer.already { "was already bootstrapped" } else { "bootstrapped" };
            let document = json!({"cluster": id, "nodes": nodes, "already": answer.already});
            say(cli, &format!("cluster {id} {word}: {nodes} nodes"), &document)
        }
        Cluster::Status => status(cli).await,
        Cluster::Wait { .. } => wait(cli).await,
        Cluster::Nodes => {
            let map = admin::map(&cli.endpoints, cli.timeout()).await?;
            let mut table = Table::new(["node", "clients", "peers", "http", "zone", "weight"]);
            for node in map.nodes.values() {
                table.row(vec![
                    node.id.0.to_string(),
                    node.client_address.clone(),
                    node.peer_address.clone(),
                    node.http_address.clone(),
                    node.zone.clone(),
                    format!("{:.1}", f64::from(node.weight_milli) / 1000.0),
                ]);
            }
            print(cli, &table, || nodes_json(&map))
        }
        Cluster::Ranges => ranges(cli).await,
        Cluster::Map => {
            let map = admin::map(&cli.endpoints, cli.timeout()).await?;
            output::line(&map_json(&map).to_string())?;
            Ok(Exit::Done)
        }
        Cluster::Transfer { range, to } => transfer(cli, *range, *to).await,
        Cluster::Moves => moves::list(cli).await,
        Cluster::Hot { limit } => hot::run(cli, *limit, cli.patience.unwrap_or(STATUS_LIMIT)).await,
        Cluster::Move { range, from, to } => moves::start(cli, *range, *from, *to).await,
        Cluster::Drain { node, cancel: true, .. } => nodes::cancel_drain(cli, *node).await,
        Cluster::Drain { node, wait, .. } => nodes::drain(cli, *node, *wait).await,
        Cluster::Remove { node } => nodes::remove(cli, *node).await,
        Cluster::Maintain { node, time } => nodes::maintain(cli, *node, *time).await,
        Cluster::Upgrade { finalize, without } => upgrade::run(cli, *finalize, without).await,
    }
}

/// Reports a result: as a sentence for people, or as a document for programs.
pub fn say(cli: &Cli, sentence: &str, document: &serde_json::Value) -> Result<Exit> {
    match cli.output {
        Output::Json => output::line(&document.to_string())?,
        _ => output::line(sentence)?,
    }
    Ok(Exit::Done)
}

/// Prints a table, or a document for programs.
pub fn print(cli: &Cli, table: &Table, json: impl FnOnce() -> serde_json::Value) -> Result<Exit> {
    match cli.output {
        Output::Json => output::line(&json().to_string())?,
        _ => output::emit(table.render().as_bytes())?,
    }
    Ok(Exit::Done)
}

/// Returns the number of ranges that a node leads.
pub fn led(status: &v1::StatusResponse) -> usize {
    status.replicas.iter().filter(|replica| replica.role == "leader").count()
}

fn data_bytes(status: &v1::StatusResponse) -> u64 {
    status.replicas.iter().map(|replica| replica.data_bytes).sum()
}

/// Returns the state of a node as JSON, with the `problems` of the whole cluster.
fn status_json(
    node: NodeId,
    answer: &Result<v1::StatusResponse>,
    problems: &[String],
) -> serde_json::Value {
    let told = answer.as_ref().ok();
    let of_node = match answer {
        Ok(status) => status.problems.clone(),
        Err(error) => vec![format!("{error:#}")],
    };
    json!({
        "node": node.0, "state": told.map_or("no answer", |status| status.state.as_str()),
        "leads": told.map(led), "replicas": told.map(|status| status.replicas.len()),
        "data_bytes": told.map(data_bytes), "version": told.map(|status| &status.version),
        "uptime_ms": told.map(|status| status.uptime_ms),
        "disk_full": told.map(|status| status.disk_full),
        "problems": of_node, "cluster_problems": problems,
    })
}

async fn status(cli: &Cli) -> Result<Exit> {
    let limit = cli.patience.unwrap_or(STATUS_LIMIT);
    let health = health(&cli.endpoints, limit).await;
    if health.answers.is_empty() {
        return Err(unavailable(health.problems.join("; ")));
    }
    let mut table =
        Table::new(["node", "state", "leads", "replicas", "peers", "data MiB", "uptime s"]);
    let mut documents = Vec::new();
    for (node, answer) in &health.answers {
        documents.push(status_json(*node, answer, &health.problems));
        let Ok(status) = answer else {
            let cells = [&node.0.to_string(), "unreachable", "-", "-", "-", "-", "-"];
            table.row(cells.map(str::to_owned).into());
            continue;
        };
        table.row(vec![
            node.0.to_string(),
            status.state.clone(),
            led(status).to_string(),
            status.replicas.len().to_string(),
            status.connected_node_ids.len().to_string(),
            (data_bytes(status) >> 20).to_string(),
            (status.uptime_ms / 1000).to_string(),
        ]);
    }
    print(cli, &table, || json!(documents))?;
    let notes = moves::notes(cli, &health, limit).await;
    let unfinished = upgrade::unfinished(&health.answers);
    for line in health.problems.iter().chain(&unfinished).chain(&notes) {
        output::note(line);
    }
    Ok(if health.problems.is_empty() { Exit::Done } else { Exit::Failed })
}

async fn wait(cli: &Cli) -> Result<Exit> {
    let limit = cli.patience.unwrap_or(WAIT_LIMIT);
    let end = Instant::now() + limit;
    loop {
        let health = health(&cli.endpoints, Duration::from_secs(2)).await;
        if health.problems.is_empty() {
            let nodes = health.answers.len();
            let ranges = health.ranges;
            let document = json!({"nodes": nodes, "ranges": ranges});
            let sentence = format!("healthy: {nodes} nodes, {ranges} ranges");
            return say(cli, &sentence, &document);
        }
        if Instant::now() >= end {
            let problems = health.problems.join("; ");
            return Err(late(format!("not healthy after {limit:?}: {problems}")));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the keyspace called `name`.
///
/// # Errors
/// There is none.
pub fn keyspace_of<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a KeyspaceDescriptor> {
    let found = map.keyspace(name);
    found.map_err(|error| failure("UnknownKeyspace", Exit::Usage, error.to_string()))
}

/// Returns the name of the keyspace of a range.
pub fn name_of(map: &ClusterMap, range: &holdfast_model::RangeDescriptor) -> String {
    let found = map.keyspace_with_id(range.keyspace);
    found.map_or_else(|| "sys".to_owned(), |keyspace| keyspace.name.clone())
}

async fn ranges(cli: &Cli) -> Result<Exit> {
    let map = admin::map(&cli.endpoints, cli.timeout()).await?;
    let mut table = Table::new(["range", "keyspace", "span", "epoch", "leader", "replicas"]);
    for range in map.ranges.values() {
        let replicas: Vec<String> = range
            .replicas
            .iter()
            .map(|r| {
                let learner = if r.role == ReplicaRole::Learner { " (learner)" } else { "" };
                format!("{}@{}{learner}", r.id, r.node)
            })
            .collect();
        table.row(vec![
            range.id.0.to_string(),
            name_of(&map, range),
            range.span.to_string(),
            range.epoch.0.to_string(),
            range.leader.map_or_else(|| "-".into(), |n| n.0.to_string()),
            replicas.join(" "),
        ]);
    }
    print(cli, &table, || map_json(&map)["ranges"].clone())
}

fn nodes_json(map: &ClusterMap) -> serde_json::Value {
    map.nodes
        .values()
        .map(|n| {
            json!({
                "id": n.id.0, "client": n.client_address, "peer": n.peer_address,
                "http": n.http_address, "zone": n.zone, "weight_milli": n.weight_milli,
            })
        })
        .collect()
}

/// Formats a duration as `--history` accepts it, in the largest exact unit.
fn duration_text(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let ms = duration.as_millis();
    match seconds {
        _ if !ms.is_multiple_of(1_000) => format!("{ms}ms"),
        s if s % 86_400 == 0 => format!("{}d", s / 86_400),
        s if s % 3_600 == 0 => format!("{}h", s / 3_600),
        s if s % 60 == 0 => format!("{}m", s / 60),
        s => format!("{s}s"),
    }
}

fn history_text(history: History) -> String {
    match history {
        History::Latest => "latest".into(),
        History::Manual => "manual".into(),
        History::Duration(d) => duration_text(d),
        History::Revisions(n) => n.to_string(),
    }
}

fn compaction_text(compaction: Compaction) -> &'static str {
    match compaction {
        Compaction::Leveled => "leveled",
        Compaction::Tiered => "tiered",
    }
}

fn kind_text(kind: KeyspaceKind) -> &'static str {
    match kind {
        KeyspaceKind::Native => "native",
        KeyspaceKind::Etcd => "etcd",
    }
}

/// Formats a size as `--quota` accepts it, in the largest exact unit.
fn size_text(bytes: u64) -> String {
    match args::SIZE_UNITS.iter().find(|(_, unit)| bytes.is_multiple_of(*unit)) {
        _ if bytes == 0 => "none".into(),
        Some((name, unit)) => format!("{}{name}", bytes / unit),
        None => bytes.to_string(),
    }
}

/// Formats the limits of a keyspace besides its quota in bytes.
fn limits_text(limits: KeyspaceLimits) -> String {
    let KeyspaceLimits { keys, operations_per_second, bytes_per_second } = limits;
    let all = [
        (keys, format!("{keys} keys")),
        (operations_per_second, format!("{operations_per_second}/s")),
        (bytes_per_second, format!("{}/s", size_text(bytes_per_second))),
    ];
    let given = all.into_iter().filter(|(limit, _)| *limit > 0).map(|(_, text)| text);
    let given = given.collect::<Vec<_>>().join(", ");
    if given.is_empty() { "none".into() } else { given }
}

fn keyspace_json(keyspace: &KeyspaceDescriptor) -> serde_json::Value {
    let limits = keyspace.limits;
    json!({
        "id": keyspace.id.0, "name": keyspace.name, "ranges": keyspace.ranges,
        "replication_factor": keyspace.replication_factor,
        "history": history_text(keyspace.history),
        "compaction": compaction_text(keyspace.compaction), "kind": kind_text(keyspace.kind),
        "quota_bytes": keyspace.quota_bytes, "quota_keys": limits.keys,
        "operations_per_second": limits.operations_per_second,
        "bytes_per_second": limits.bytes_per_second,
    })
}

/// Returns a keyspace that was `created` or `altered`.
fn changed_json(keyspace: &KeyspaceDescriptor, change: &str) -> serde_json::Value {
    let mut document = keyspace_json(keyspace);
    document["keyspace"] = keyspace.name.as_str().into();
    document[change] = true.into();
    document
}

fn map_json(map: &ClusterMap) -> serde_json::Value {
    let ranges: serde_json::Value = map
        .ranges
        .values()
        .map(|r| {
            let replicas: serde_json::Value = r
                .replicas
                .iter()
                .map(|c| {
                    let voter = c.role == ReplicaRole::Voter;
                    json!({"id": c.id.0, "node": c.node.0, "voter": voter})
                })
                .collect();
            json!({
                "id": r.id.0, "keyspace": name_of(map, r), "epoch": r.epoch.0,
                "start": format!("{:016x}", r.span.start), "end": format!("{:016x}", r.span.end),
                "leader": r.leader.map(|n| n.0), "replicas": replicas,
            })
        })
        .collect();
    let keyspaces: serde_json::Value = map.keyspaces.values().map(keyspace_json).collect();
    json!({
        "cluster": map.cluster.to_string(), "revision": map.revision.0,
        "nodes": nodes_json(map), "keyspaces": keyspaces, "ranges": ranges,
    })
}

async fn transfer(cli: &Cli, range: u64, to: u64) -> Result<Exit> {
    let map = admin::map(&cli.endpoints, cli.timeout()).await?;
    if !map.ranges.contains_key(&RangeId(range)) {
        return Err(refused(format!("range {range} does not exist")));
    }
    let to = (to != 0).then_some(NodeId(to));
    let leader = changes(cli, cli.timeout()).await?.transfer_leader(RangeId(range), to).await?.0;
    let document = json!({"range": range, "leader": leader});
    say(cli, &format!("range {range} is led by node {leader}"), &document)
}

impl From<args::Compaction> for Compaction {
    fn from(compaction: args::Compaction) -> Self {
        match compaction {
            args::Compaction::Leveled => Self::Leveled,
            args::Compaction::Tiered => Self::Tiered,
        }
    }
}

impl From<args::KeyspaceKind> for KeyspaceKind {
    fn from(kind: args::KeyspaceKind) -> Self {
        match kind {
            args::KeyspaceKind::Native => Self::Native,
            args::KeyspaceKind::Etcd => Self::Etcd,
        }
    }
}

/// The cells of a keyspace in `holdfast keyspace list`.
fn cells(keyspace: &KeyspaceDescriptor) -> [String; 7] {
    [
        keyspace.name.clone(),
        keyspace.id.0.to_string(),
        keyspace.ranges.to_string(),
        keyspace.replication_factor.to_string(),
        history_text(keyspace.history),
        size_text(keyspace.quota_bytes),
        limits_text(keyspace.limits),
    ]
}

/// The names of these cells.
const CELLS: [&str; 7] = ["keyspace", "id", "ranges", "replicas", "history", "quota", "limits"];

/// The sizes of a keyspace's ranges, as their leaders report them.
#[derive(Debug, Default)]
struct Held {
    ranges: BTreeSet<u64>,
    data_bytes: u64,
    /// Of the newest versions alone; `None` if a range is not counted.
    live: Option<[u64; 2]>,
}

impl Held {
    /// Sums up the reports on the ranges of `keyspace`.
    fn of<'a>(keyspace: &str, replicas: impl Iterator<Item = &'a v1::ReplicaStatus>) -> Self {
        let mut held = Self { live: Some([0, 0]), ..Self::default() };
        for one in replicas.filter(|one| one.role == "leader" && one.keyspace == keyspace) {
            if held.ranges.insert(one.range_id) {
                held.data_bytes += one.data_bytes;
                let live = held.live.filter(|_| one.is_counted);
                held.live =
                    live.map(|[bytes, keys]| [bytes + one.live_bytes, keys + one.live_keys]);
            }
        }
        held
    }
}

/// Shows a keyspace with the data size that its leaders report.
async fn show(cli: &Cli, name: &str) -> Result<Exit> {
    let map = admin::map(&cli.endpoints, cli.timeout()).await?;
    let keyspace = keyspace_of(&map, name)?;
    let health = health(&cli.endpoints, cli.patience.unwrap_or(STATUS_LIMIT)).await;
    let statuses = health.answers.values().flatten();
    let replicas = statuses.flat_map(|status| &status.replicas);
    let held = Held::of(&keyspace.name, replicas);
    let is_whole = held.ranges.len() == map.ranges_of(name).map_or(0, |ranges| ranges.len());
    let more = ["live MiB", "keys", "data MiB", "kind", "compaction"];
    let mut table = Table::of(&CELLS.into_iter().chain(more).collect::<Vec<_>>());
    let kind = kind_text(keyspace.kind);
    let compaction = compaction_text(keyspace.compaction);
    let of_live = |show: fn([u64; 2]) -> u64| held.live.map_or("-".into(), |l| show(l).to_string());
    let more = [
        of_live(|[bytes, _]| bytes >> 20),
        of_live(|[_, keys]| keys),
        (held.data_bytes >> 20).to_string(),
        kind.to_owned(),
        compaction.to_owned(),
    ];
    table.row(cells(keyspace).into_iter().chain(more).collect());
    let mut document = keyspace_json(keyspace);
    document["data_bytes"] = held.data_bytes.into();
    document["live_bytes"] = held.live.map(|[bytes, _]| bytes).into();
    document["live_keys"] = held.live.map(|[_, keys]| keys).into();
    let shown = print(cli, &table, || document)?;
    if !is_whole {
        output::note("some leaders are unreachable, so the keyspace holds more data than shown");
    }
    Ok(shown)
}

/// The limits of a new keyspace.
fn given(limits: LimitArgs) -> KeyspaceLimits {
    KeyspaceLimits {
        keys: limits.quota_keys.unwrap_or(0),
        operations_per_second: limits.rate.unwrap_or(0),
        bytes_per_second: limits.rate_bytes.unwrap_or(0),
    }
}

/// The changes to the limits of a keyspace.
fn changed(limits: LimitArgs) -> LimitChanges {
    LimitChanges {
        keys: limits.quota_keys,
        operations_per_second: limits.rate,
        bytes_per_second: limits.rate_bytes,
    }
}

/// Whether a keyspace has the limits that were asked for.
fn has_limits(keyspace: &KeyspaceDescriptor, asked: LimitArgs) -> bool {
    let KeyspaceLimits { keys, operations_per_second, bytes_per_second } = keyspace.limits;
    asked.quota_keys.is_none_or(|asked| asked == keys)
        && asked.rate.is_none_or(|asked| asked == operations_per_second)
        && asked.rate_bytes.is_none_or(|asked| asked == bytes_per_second)
}

/// Reports that a keyspace does not have a setting that was asked for.
fn note_unless(is_set: bool, setting: &str) {
    if !is_set {
        output::note(&format!(
            "the {setting} was not set: the node that handled the request runs an older version"
        ));
    }
}

/// Reports that the ranges of a keyspace get fewer replicas than `wanted`, and why.
async fn note_replicas(cli: &Cli, wanted: u32, possible: u32) {
    if wanted == possible {
        return;
    }
    let health = health(&cli.endpoints, cli.patience.unwrap_or(STATUS_LIMIT)).await;
    if upgrade::allows_moves(&health.answers) {
        output::note(&format!(
            "{wanted} replicas requested, but the current nodes allow only {possible}"
        ));
    } else {
        note_unless(false, "replication factor");
    }
}

/// Runs `holdfast keyspace …`.
///
/// # Errors
/// The refusal of the cluster.
pub async fn keyspace(cli: &Cli, command: &Keyspace) -> Result<Exit> {
    match command {
        Keyspace::Create {
            name,
            ranges,
            replication_factor,
            history,
            compaction,
            kind,
            quota,
            limits,
        } => {
            let options = KeyspaceOptions {
                ranges: *ranges,
                replication_factor: *replication_factor,
                history: *history,
                compaction: (*compaction).into(),
                kind: (*kind).into(),
            };
            let cluster = changes(cli, CREATE_LIMIT).await?.quota(*quota).limits(given(*limits));
            let keyspace = cluster.create_keyspace_with(name, options).await?;
            note_unless(keyspace.quota_bytes == *quota, "quota");
            note_unless(has_limits(&keyspace, *limits), "limit");
            let document = changed_json(&keyspace, "created");
            say(cli, &format!("keyspace {name} created"), &document)
        }
        Keyspace::List => {
            let map = admin::map(&cli.endpoints, cli.timeout()).await?;
            let mut table = Table::new(CELLS);
            for keyspace in map.keyspaces.values() {
                table.row(cells(keyspace).into());
            }
            print(cli, &table, || map.keyspaces.values().map(keyspace_json).collect())
        }
        Keyspace::Show { name } => show(cli, name).await,
        Keyspace::Alter { name, history, quota, limits, replication_factor } => {
            let altered = KeyspaceChanges {
                history: *history,
                quota_bytes: *quota,
                replication_factor: *replication_factor,
                limits: changed(*limits),
            };
            let cluster = changes(cli, cli.timeout()).await?;
            let keyspace = cluster.alter_keyspace_with(name, altered).await?;
            note_unless(quota.is_none_or(|asked| asked == keyspace.quota_bytes), "quota");
            note_unless(has_limits(&keyspace, *limits), "limit");
            if let Some(wanted) = replication_factor {
                note_replicas(cli, *wanted, keyspace.replication_factor).await;
            }
            let document = changed_json(&keyspace, "altered");
            say(cli, &format!("keyspace {name} altered"), &document)
        }
        Keyspace::Drop { name, force, .. } => {
            let cluster = changes(cli, CREATE_LIMIT).await?;
            match force {
                true => cluster.force_drop_keyspace(name).await?,
                false => cluster.drop_keyspace(name).await?,
            }
            let document = json!({"keyspace": name, "dropped": true});
            say(cli, &format!("keyspace {name} dropped"), &document)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_written_as_they_are_read() {
        for text in ["1500ms", "90s", "10m", "3h", "2d"] {
            let duration = holdfast_model::parse_duration(text).expect(text);
            assert_eq!(duration_text(duration), text);
        }
    }

    #[test]
    fn sizes_are_written_as_they_are_read() {
        let sizes = [(2 << 30, "2GiB"), (500_000_000, "500MB"), (1_001, "1001"), (0, "none")];
        for (bytes, text) in sizes {
            assert_eq!(size_text(bytes), text);
        }
    }

    #[test]
    fn an_unknown_outcome_is_not_reported_as_a_failure() {
        let info = v1::ErrorInfo { outcome_unknown: true, ..Default::default() };
        for status in [holdfast_wire::status_of(info), Status::unavailable("broken pipe")] {
            let error = failed(&status);
            assert!(error.downcast_ref::<Error>().is_some_and(Error::is_unknown), "{error:?}");
        }
    }
}
