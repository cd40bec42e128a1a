//! `holdfast keyspace`: creates, lists, shows, alters and drops keyspaces.
//!
//! A *keyspace* is a named set of keys, sharded into *ranges*. Its *history* is the setting for how
//! long old versions are kept. A *tenant* is an etcd keyspace with its own CA.

mod lowering;
mod replace;
mod size;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use holdfast_admin::health::health;
use holdfast_client::{KeyspaceChanges, KeyspaceOptions, LimitChanges, SplitChanges};
use holdfast_health::{Kind, awaits_restore, unfinished_keyspaces};
use holdfast_model::limits::RANGE_BYTES_DEFAULT;
use holdfast_model::{
    ClusterMap, Compaction, History, KeyspaceDescriptor, KeyspaceKind, KeyspaceLimits, NodeId,
    RangeDescriptor, ReplicaRole, RequestLimits, Splits,
};
use serde_json::json;

use crate::args::{self, Cli, Keyspace, LimitArgs, SplitArgs};
use crate::cluster::{CREATE_LIMIT, STATUS_LIMIT, changes, keyspace_of, map_to_show, print, say};
use crate::exit::Exit;
use crate::output::{self, Table};
use crate::{splits, upgrade};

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

pub fn history_text(history: History) -> String {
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
pub fn size_text(bytes: u64) -> String {
    match args::SIZE_UNITS.iter().find(|(_, unit)| bytes.is_multiple_of(*unit)) {
        _ if bytes == 0 => "none".into(),
        Some((name, unit)) => format!("{}{name}", bytes / unit),
        None => bytes.to_string(),
    }
}

/// Formats the limits of a keyspace besides its quota in bytes.
pub fn limits_text(limits: KeyspaceLimits, requests: RequestLimits) -> String {
    let counted = |limit: Option<u64>, unit: &str| {
        let limit = limit.unwrap_or(0);
        (limit, format!("{limit} {unit}"))
    };
    let KeyspaceLimits { keys, operations_per_second, bytes_per_second } = limits;
    let retained_bytes = requests.retained_bytes.unwrap_or(0);
    let all = [
        (retained_bytes, format!("{} retained", size_text(retained_bytes))),
        (keys, format!("{keys} keys")),
        (operations_per_second, format!("{operations_per_second}/s")),
        (bytes_per_second, format!("{}/s", size_text(bytes_per_second))),
        counted(requests.transaction_operations, "operations/transaction"),
        counted(requests.deleted_keys, "keys/deletion"),
        counted(requests.watches, "watches/node"),
    ];
    let given = all.into_iter().filter(|(limit, _)| *limit > 0).map(|(_, text)| text);
    let given = given.collect::<Vec<_>>().join(", ");
    if given.is_empty() { "none".into() } else { given }
}

/// Formats the number of replicas, and the requested one if the current nodes do not allow it.
fn replicas_text(keyspace: &KeyspaceDescriptor) -> String {
    let possible = keyspace.replication_factor;
    match keyspace.replication_factor_requested {
        Some(requested) if requested != possible => format!("{possible} ({requested} requested)"),
        _ => possible.to_string(),
    }
}

/// Formats the number of ranges, with the one that was requested until it is reached.
fn ranges_text(keyspace: &KeyspaceDescriptor) -> String {
    match splits::report::requested(keyspace) {
        Some(requested) => format!("{} ({requested} requested)", keyspace.ranges),
        None => keyspace.ranges.to_string(),
    }
}

/// Returns the size above which the ranges of a keyspace split, if they do so by themselves.
fn range_bytes(keyspace: &KeyspaceDescriptor) -> u64 {
    if keyspace.range_bytes == 0 { RANGE_BYTES_DEFAULT } else { keyspace.range_bytes }
}

/// Formats the setting for splits, with the size at which automatic ones begin.
fn splits_text(keyspace: &KeyspaceDescriptor) -> String {
    match keyspace.splits {
        Splits::Auto => format!("auto ({})", size_text(range_bytes(keyspace))),
        splits => splits.name().to_owned(),
    }
}

/// Returns the nodes whose replicas of a range vote.
fn voters(range: &RangeDescriptor) -> impl Iterator<Item = NodeId> {
    let voters = range.replicas.iter().filter(|replica| replica.role == ReplicaRole::Voter);
    voters.map(|replica| replica.node)
}

pub fn keyspace_json(map: &ClusterMap, keyspace: &KeyspaceDescriptor) -> serde_json::Value {
    let mut document = settings_json(keyspace, Some(map.request_limits(keyspace.id)));
    document["owner"] = owner_name(map, keyspace).into();
    document
}

/// Returns the name of the tenant whose data a keyspace has.
fn owner_name<'a>(map: &'a ClusterMap, keyspace: &KeyspaceDescriptor) -> Option<&'a str> {
    map.owner(keyspace.id)?.split(':').next()
}

/// Returns the settings of a keyspace. Its limits for `requests` are null if they are unknown.
fn settings_json(
    keyspace: &KeyspaceDescriptor,
    requests: Option<RequestLimits>,
) -> serde_json::Value {
    let limits = keyspace.limits;
    json!({
        "id": keyspace.id.0, "name": keyspace.name, "ranges": keyspace.ranges,
        "replication_factor": keyspace.replication_factor,
        "replication_factor_requested": keyspace.replication_factor_requested,
        "history": history_text(keyspace.history),
        "compaction": compaction_text(keyspace.compaction), "kind": kind_text(keyspace.kind),
        "quota_bytes": keyspace.quota_bytes, "quota_keys": limits.keys,
        "operations_per_second": limits.operations_per_second,
        "bytes_per_second": limits.bytes_per_second, "suspended": keyspace.suspended,
        "splits": keyspace.splits.name(), "range_bytes": range_bytes(keyspace),
        "ranges_requested": splits::report::requested(keyspace),
        "transaction_operations": requests.map(|set| set.transaction_operations.unwrap_or(0)),
        "deleted_keys": requests.map(|set| set.deleted_keys.unwrap_or(0)),
        "watches": requests.map(|set| set.watches.unwrap_or(0)),
        "quota_retained_bytes": requests.map(|set| set.retained_bytes.unwrap_or(0)),
    })
}

/// Returns a keyspace that was `created` or `altered`.
async fn changed_json(
    cli: &Cli,
    keyspace: &KeyspaceDescriptor,
    limits: LimitArgs,
    change: &str,
) -> serde_json::Value {
    // The change has been made, so the command must not fail for lack of a map.
    let map = if cli.output == args::Output::Json { map_to_show(cli).await.ok() } else { None };
    let requests = map.map(|map| map.request_limits(keyspace.id).changed_by(for_requests(limits)));
    let mut document = settings_json(keyspace, requests);
    document["keyspace"] = keyspace.name.as_str().into();
    document[change] = true.into();
    document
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
fn cells(map: &ClusterMap, keyspace: &KeyspaceDescriptor) -> [String; 8] {
    [
        keyspace.name.clone(),
        keyspace.id.0.to_string(),
        ranges_text(keyspace),
        replicas_text(keyspace),
        history_text(keyspace.history),
        size_text(keyspace.quota_bytes),
        limits_text(keyspace.limits, map.request_limits(keyspace.id)),
        splits_text(keyspace),
    ]
}

/// The names of these cells.
const CELLS: [&str; 8] =
    ["keyspace", "id", "ranges", "replicas", "history", "quota", "limits", "splits"];

/// Lists all keyspaces. The column of their state appears only if one is not serving.
async fn list(cli: &Cli) -> Result<Exit> {
    let (map, health) = tokio::join!(map_to_show(cli), health(&cli.endpoints, STATUS_LIMIT));
    let map = map?;
    let suspended = health.assessment.ranges.iter().filter(|(_, one)| one.suspension.is_some());
    let blocked: BTreeSet<_> =
        suspended.filter_map(|(id, _)| Some(health.map.ranges.get(id)?.keyspace)).collect();
    let state = |keyspace: &KeyspaceDescriptor| match keyspace.suspended {
        true if awaits_restore(keyspace) => "restoring",
        true => "suspended",
        false if blocked.contains(&keyspace.id) => "unavailable",
        false => "serving",
    };
    let has_state = map.keyspaces.values().any(|keyspace| state(keyspace) != "serving");
    let heads: Vec<_> = CELLS.into_iter().chain(has_state.then_some("state")).collect();
    let mut table = Table::of(&heads);
    let mut documents = Vec::new();
    for keyspace in map.keyspaces.values() {
        let state = state(keyspace);
        table.row(
            cells(&map, keyspace).into_iter().chain(has_state.then(|| state.into())).collect(),
        );
        let mut document = keyspace_json(&map, keyspace);
        document["state"] = state.into();
        documents.push(document);
    }
    let exit = print(cli, &table, || documents.into_iter().collect())?;
    if cli.output != args::Output::Json {
        let notes = [health.findings(|kind| kind == Kind::Suspended), unfinished_keyspaces(&map)];
        notes.concat().iter().for_each(|note| output::note(note));
    }
    Ok(exit)
}

/// Shows a keyspace with its size.
async fn show(cli: &Cli, name: &str) -> Result<Exit> {
    let map = map_to_show(cli).await?;
    let keyspace = keyspace_of(&map, name)?;
    if let Some(owner) = owner_name(&map, keyspace).filter(|_| cli.output != args::Output::Json) {
        output::note(&format!("keyspace {name} has the data of tenant {owner}"));
    }
    let size = if keyspace.suspended {
        if cli.output != args::Output::Json {
            output::note(&format!("keyspace {name} is suspended, so its keys are not counted"));
        }
        size::Size::default()
    } else {
        size::measure(cli, &map, &keyspace.name).await
    };
    let more = ["live MiB", "keys", "data MiB", "kind", "compaction"];
    let mut table = Table::of(&CELLS.into_iter().chain(more).collect::<Vec<_>>());
    let cell = |figure: Option<u64>| figure.map_or("-".into(), |figure| figure.to_string());
    let more = [
        cell(size.live_bytes.map(|bytes| bytes >> 20)),
        cell(size.live_keys),
        cell(size.data_bytes.map(|bytes| bytes >> 20)),
        kind_text(keyspace.kind).to_owned(),
        compaction_text(keyspace.compaction).to_owned(),
    ];
    table.row(cells(&map, keyspace).into_iter().chain(more).collect());
    let mut document = keyspace_json(&map, keyspace);
    document["data_bytes"] = size.data_bytes.into();
    document["live_bytes"] = size.live_bytes.into();
    document["live_keys"] = size.live_keys.into();
    print(cli, &table, || document)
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
pub fn changed(limits: LimitArgs) -> LimitChanges {
    LimitChanges {
        keys: limits.quota_keys,
        operations_per_second: limits.rate,
        bytes_per_second: limits.rate_bytes,
    }
}

/// The limits for requests, of a new keyspace or as a change.
fn for_requests(given: LimitArgs) -> RequestLimits {
    let mut limits = RequestLimits::default();
    limits.transaction_operations = given.transaction_operations;
    limits.deleted_keys = given.deleted_keys;
    limits.watches = given.watches;
    limits.retained_bytes = given.quota_retained;
    limits
}

/// The changes to the way a keyspace splits.
fn split_changes(given: SplitArgs, ranges: Option<u32>) -> SplitChanges {
    SplitChanges { splits: given.splits.map(Into::into), range_bytes: given.range_size, ranges }
}

/// Returns `cluster` with the settings for splits that were given for a new keyspace.
fn with_splits(
    mut cluster: holdfast_client::Cluster,
    given: SplitArgs,
) -> holdfast_client::Cluster {
    if let Some(splits) = given.splits {
        cluster = cluster.splits(splits.into());
    }
    match given.range_size {
        Some(bytes) => cluster.range_bytes(bytes),
        None => cluster,
    }
}

/// Reports that a keyspace ignores the size that was given for its ranges.
fn note_range_size(keyspace: &KeyspaceDescriptor, given: Option<u64>) {
    if given.is_some_and(|bytes| bytes > 0) && keyspace.splits != Splits::Auto {
        output::note("--range-size takes effect only with `--splits auto`");
    }
}

/// Whether a keyspace has the limits that were asked for.
fn has_limits(keyspace: &KeyspaceDescriptor, wanted: LimitArgs) -> bool {
    let KeyspaceLimits { keys, operations_per_second, bytes_per_second } = keyspace.limits;
    wanted.quota_keys.is_none_or(|wanted| wanted == keys)
        && wanted.rate.is_none_or(|wanted| wanted == operations_per_second)
        && wanted.rate_bytes.is_none_or(|wanted| wanted == bytes_per_second)
}

/// Reports that a keyspace does not have a setting that was asked for.
fn note_unless(is_set: bool, setting: &str) {
    if !is_set {
        output::note(&format!(
            "the {setting} was not set: the node that handled the request runs an older version"
        ));
    }
}

/// Warns if the replication factor that was set for the keyspace `name` is 2.
pub fn warn_of_two_replicas(name: &str, factor: u32) {
    if factor == 2 {
        output::note(&format!("warning: {}", holdfast_model::two_replicas_warning(name)));
    }
}

/// Reports that the ranges of a keyspace get fewer replicas than `wanted`, and why.
async fn note_replicas(cli: &Cli, wanted: u32, possible: u32) {
    if wanted == possible {
        return;
    }
    let health = health(&cli.endpoints, cli.given_timeout.unwrap_or(STATUS_LIMIT)).await;
    if upgrade::allows_moves(&health.answers) {
        output::note(&format!(
            "{wanted} replicas requested, but the current nodes allow only {possible}"
        ));
    } else {
        note_unless(false, "replication factor");
    }
}

/// Creates a keyspace, and reports the settings that did not take effect.
pub async fn create(
    cli: &Cli,
    name: &str,
    options: KeyspaceOptions,
    quota: u64,
    limits: LimitArgs,
    splitting: SplitArgs,
) -> Result<KeyspaceDescriptor> {
    let replication_factor = options.replication_factor;
    let cluster = changes(cli, CREATE_LIMIT).await?.quota(quota).limits(given(limits));
    let cluster = cluster.request_limits(for_requests(limits));
    let keyspace = with_splits(cluster, splitting).create_keyspace_with(name, options).await?;
    note_range_size(&keyspace, splitting.range_size);
    note_unless(keyspace.quota_bytes == quota, "quota");
    note_unless(has_limits(&keyspace, limits), "limit");
    let requested = keyspace.replication_factor_requested;
    warn_of_two_replicas(name, requested.unwrap_or(replication_factor));
    if requested == Some(replication_factor) {
        note_replicas(cli, replication_factor, keyspace.replication_factor).await;
    }
    Ok(keyspace)
}

/// Changes a keyspace, and reports the settings that did not take effect.
pub async fn alter(
    cli: &Cli,
    name: &str,
    altered: KeyspaceChanges,
    splitting: SplitChanges,
    limits: LimitArgs,
    is_confirmed: bool,
) -> Result<KeyspaceDescriptor> {
    let quota = altered.quota_bytes;
    let factor = altered.replication_factor;
    let cluster = changes(cli, cli.timeout()).await?.request_limits(for_requests(limits));
    if let Some(factor) = factor.filter(|_| !is_confirmed) {
        lowering::confirm(cli, name, factor).await?;
    }
    let keyspace = cluster.alter_keyspace_with_splits(name, altered, splitting).await?;
    note_range_size(&keyspace, splitting.range_bytes);
    note_unless(quota.is_none_or(|wanted| wanted == keyspace.quota_bytes), "quota");
    note_unless(has_limits(&keyspace, limits), "limit");
    if let Some(wanted) = factor {
        warn_of_two_replicas(name, wanted);
        note_replicas(cli, wanted, keyspace.replication_factor).await;
    }
    Ok(keyspace)
}

/// Reports a keyspace that was altered, once it has the `awaited` number of ranges.
async fn report_altered(
    cli: &Cli,
    mut keyspace: KeyspaceDescriptor,
    limits: LimitArgs,
    awaited: Option<u32>,
) -> Result<Exit> {
    if let Some(ranges) = awaited {
        keyspace = splits::until_ranges(cli, &keyspace, ranges).await?;
    }
    let progress = splits::report::requested(&keyspace).map(|ranges| {
        format!("; it is being split into {ranges} ranges: see `holdfast cluster status`")
    });
    let sentence = format!("keyspace {} altered{}", keyspace.name, progress.unwrap_or_default());
    say(cli, &sentence, &changed_json(cli, &keyspace, limits, "altered").await)
}

/// Runs `holdfast keyspace …`.
///
/// # Errors
/// The cluster rejects the request.
pub async fn run(cli: &Cli, command: &Keyspace) -> Result<Exit> {
    match command {
        Keyspace::Create {
            name,
            ranges,
            splitting,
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
            let keyspace = create(cli, name, options, *quota, *limits, *splitting).await?;
            let document = changed_json(cli, &keyspace, *limits, "created").await;
            say(cli, &format!("keyspace {name} created"), &document)
        }
        Keyspace::List => list(cli).await,
        Keyspace::Replace { name, with, confirmation } => {
            replace::run(cli, name, with, *confirmation).await
        }
        Keyspace::Show { name } => show(cli, name).await,
        Keyspace::Alter { name, disown: true, .. } => {
            crate::session::client(cli)?.backups().disown_keyspace(name).await?;
            let document = json!({"keyspace": name, "altered": true, "owner": null});
            say(cli, &format!("keyspace {name} has no owner"), &document)
        }
        Keyspace::Alter {
            name,
            history,
            quota,
            limits,
            ranges,
            wait,
            splitting,
            replication_factor,
            yes,
            disown: false,
        } => {
            let altered = KeyspaceChanges {
                history: *history,
                quota_bytes: *quota,
                replication_factor: *replication_factor,
                limits: changed(*limits),
            };
            let splitting = split_changes(*splitting, *ranges);
            let keyspace = alter(cli, name, altered, splitting, *limits, *yes).await?;
            report_altered(cli, keyspace, *limits, ranges.filter(|_| *wait)).await
        }
        Keyspace::Drop { name, force, .. } => drop_keyspace(cli, name, *force).await,
    }
}

async fn drop_keyspace(cli: &Cli, name: &str, is_forced: bool) -> Result<Exit> {
    let cluster = changes(cli, CREATE_LIMIT).await?;
    if is_forced {
        cluster.force_drop_keyspace(name).await?;
    } else {
        cluster.drop_keyspace(name).await?;
    }
    let document = json!({"keyspace": name, "dropped": true});
    say(cli, &format!("keyspace {name} dropped"), &document)
}

#[cfg(test)]
mod tests {
    use holdfast_wire::v1;

    use super::*;

    /// Returns a range with voters on the nodes from 1 to `replicas`.
    pub(super) fn range(id: u64, replicas: u64) -> RangeDescriptor {
        let replica = |node_id| v1::Replica { id: node_id, node_id, voter: true };
        let replicas = (1..=replicas).map(replica).collect();
        v1::Range { id, epoch: 1, replicas, ..<_>::default() }.try_into().unwrap()
    }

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
}
