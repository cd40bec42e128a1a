//! `holdfast undelete`: which deletions are meant, the plan, and the result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use holdfast_backup::catalog::{Catalog, Moment};
use holdfast_backup::undelete::{Counts, Selection, Survey, Undelete, current_points};
use holdfast_backup::{Error, Snapshot};
use holdfast_client::Client;
use holdfast_model::{ClusterMap, History, KeyspaceDescriptor, KeyspaceId, RangeId};
use holdfast_stores::Access;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::args::{Cli, Output, RangeRevision, UndeleteArgs};
use crate::backup::store::{ClusterChoice, failure};
use crate::cluster::{keyspace_of, say};
use crate::confirm::Plan;
use crate::deletion_note::{DeletionNote, wall};
use crate::exit::{self, Exit, refused};
use crate::output::{self, Table};

/// Maximum number of deletions that the plan lists.
const LISTED_MAX: usize = 20;
/// Maximum number of cuts that are passed over because they follow the deletion, which only happens
/// if the clocks of this machine and the cluster differ.
const LATER_CUTS_MAX: usize = 64;

/// The deletions that the user means.
struct Target {
    keyspace: KeyspaceId,
    prefix: Bytes,
    selection: Selection,
    /// The note, if they are those of a `del --prefix` on this machine.
    note: Option<DeletionNote>,
}

/// Runs `holdfast undelete`.
///
/// # Errors
/// The deletions cannot be read completely, the plan is not confirmed, or a write fails.
pub async fn run(cli: &Cli, client: &Client, arguments: &UndeleteArgs) -> Result<Exit> {
    let map = ClusterMap::try_from(client.backups().map().await?)?;
    let target = match &arguments.prefix {
        Some(prefix) => given(cli, &map, output::given(prefix, arguments.escaped)?, arguments)?,
        None => noted(cli, client, &map).await?,
    };
    let bar = ProgressBar::hidden();
    let progress =
        |counts: Counts| bar.set_position(counts.restored + counts.kept + counts.left_out);
    let prefix = target.prefix.clone();
    let undelete = Undelete::new(client, &map, target.keyspace, prefix, &wall, &progress);
    let undelete = undelete.map_err(failure)?;
    let Some(keyspace) = map.keyspace_with_id(target.keyspace) else { return Ok(Exit::Failed) };
    let confirm = |plan: Plan, keys: u64| -> Result<Option<Exit>> {
        if keys == 0 {
            let text = format!("found no deleted keys {}", subject(keyspace, &target));
            output::verdict(cli.output, &result_json(keyspace, Counts::default()), &text);
            return Ok(Some(Exit::No));
        }
        let goes_on = arguments.confirmation.ask(cli.output, &plan)?;
        show(&bar, keys, goes_on && cli.output != Output::Json);
        Ok((!goes_on).then_some(Exit::Done))
    };
    let result = if let Some(store) = &arguments.from {
        let snapshot = snapshot(&map, keyspace, &target, store, arguments).await?;
        let keys = Undelete::survey_backup(&snapshot).await.map_err(failure)?;
        if let Some(exit) = confirm(backup_plan(keyspace, &target, &snapshot, keys), keys)? {
            return Ok(exit);
        }
        undelete.restore_backup(&snapshot).await
    } else {
        check_history(keyspace, &target)?;
        let survey = undelete.survey(&target.selection).await;
        let survey = survey.map_err(|error| unreadable(keyspace, &target, error))?;
        if let Some(exit) = confirm(history_plan(keyspace, &target, &survey), survey.keys)? {
            return Ok(exit);
        }
        undelete.restore(&survey).await
    };
    bar.finish_and_clear();
    let counts = result.map_err(|error| partial(error, undelete.counts()))?;
    say(cli, &counts_text(counts), &result_json(keyspace, counts))
}

/// Returns the deletions that the options select.
fn given(cli: &Cli, map: &ClusterMap, prefix: Bytes, arguments: &UndeleteArgs) -> Result<Target> {
    let selection = match (arguments.since, arguments.revision.as_slice()) {
        (Some(age), _) => Selection::Since(age),
        (None, [RangeRevision { range: None, revision }]) => Selection::AtEverywhere(*revision),
        (None, several) => {
            let ranges = map.ranges_of(&cli.keyspace).unwrap_or_default();
            let only = ranges.first().filter(|_| ranges.len() == 1).map(|range| range.id);
            let mut revisions: BTreeMap<RangeId, BTreeSet<u64>> = BTreeMap::new();
            for RangeRevision { range, revision } in several {
                let range = range.map(RangeId).or(only).ok_or_else(|| {
                    refused(format!("revision {revision} needs its range: write RANGE:{revision}"))
                })?;
                revisions.entry(range).or_default().insert(*revision);
            }
            Selection::At(revisions)
        }
    };
    Ok(Target { keyspace: keyspace_of(map, &cli.keyspace)?.id, prefix, selection, note: None })
}

/// Returns the last deletion that was noted on this machine.
async fn noted(cli: &Cli, client: &Client, map: &ClusterMap) -> Result<Target> {
    const REMEDY: &str = "select the deletions with --prefix P --since 10m";
    let named = cli.names_keyspace.then(|| keyspace_of(map, &cli.keyspace)).transpose()?;
    let Some(mut note) = DeletionNote::last(map.cluster, named.map(|keyspace| keyspace.id)) else {
        let place = named.map_or("this cluster".into(), |of| format!("keyspace {:?}", of.name));
        return Err(refused(format!("no `del --prefix` in {place} was run here; {REMEDY}")));
    };
    let keyspace = map.keyspace_with_id(KeyspaceId(note.keyspace_id));
    let points = match keyspace.filter(|keyspace| !keyspace.suspended) {
        // If this fails, so does the survey of the history. A backup is read without the points.
        Some(keyspace) => current_points(&client.keyspace(&keyspace.name), &note.prefix).await.ok(),
        None => None,
    };
    note.follow_splits(map, &points.unwrap_or_default());
    let selection = if note.is_exact {
        Selection::At(note.revisions.iter().map(|(id, of)| (RangeId(*id), of.clone())).collect())
    } else if note.before.is_empty() {
        let prefix = output::escaped(&note.prefix);
        return Err(refused(format!(
            "the deletion of the prefix \"{prefix}\" was interrupted, and not all its revisions \
             are known; {REMEDY}"
        )));
    } else {
        Selection::After(note.before.iter().map(|(id, since)| (RangeId(*id), *since)).collect())
    };
    let (keyspace, prefix) = (KeyspaceId(note.keyspace_id), note.prefix.clone().into());
    Ok(Target { keyspace, prefix, selection, note: Some(note) })
}

fn check_history(keyspace: &KeyspaceDescriptor, target: &Target) -> Result<()> {
    match (&target.selection, keyspace.history) {
        (Selection::Since(_), History::Duration(_)) => Ok(()),
        (Selection::Since(_), _) => Err(refused(format!(
            "--since requires a history by duration, but keyspace {:?} does not record the times \
             of its revisions; use --revision, or add --from STORE to read a backup",
            keyspace.name
        ))),
        _ => Ok(()),
    }
}

/// Explains why the survey has failed.
fn unreadable(keyspace: &KeyspaceDescriptor, target: &Target, error: Error) -> anyhow::Error {
    if !matches!(error, Error::Cluster(holdfast_client::Error::Compacted { .. })) {
        return failure(error);
    }
    let narrower = match target.selection {
        Selection::Since(_) => ", or choose a shorter --since",
        Selection::AtEverywhere(_) if keyspace.ranges > 1 => ", or write --revision RANGE:R",
        _ => "",
    };
    let text = format!(
        "nothing was restored, because the history of keyspace {:?} no longer reaches back that \
         far in all ranges; add --from STORE to read the keys from a backup{narrower} (`holdfast \
         keyspace alter {} --history 24h` keeps more history from now on)",
        keyspace.name,
        output::word(&keyspace.name)
    );
    exit::failure("Compacted", Exit::Usage, text)
}

/// Explains a failure after the writes have begun.
fn partial(error: Error, counts: Counts) -> anyhow::Error {
    if counts.restored == 0 && !counts.is_uncertain {
        return failure(error);
    }
    let remedy = match error {
        Error::Cluster(holdfast_client::Error::Compacted { .. }) => {
            "the history has ended meanwhile, so add --from STORE to read the rest from a backup"
        }
        _ => "run the command again to continue",
    };
    let text = format!("only a part was restored ({}): {error}; {remedy}", counts_text(counts));
    exit::failure("Unknown", Exit::Unknown, text)
}

/// Opens the keys under the prefix at the last recorded cut before the deletions.
async fn snapshot(
    map: &ClusterMap,
    keyspace: &KeyspaceDescriptor,
    target: &Target,
    store: &str,
    arguments: &UndeleteArgs,
) -> Result<Snapshot> {
    let cluster = arguments.choice.cluster.clone().or_else(|| Some(map.cluster.to_string()));
    let archive = arguments.options.open(store, Access::Read)?;
    let catalog = ClusterChoice { cluster }.catalog(&archive).await?;
    let now_ms = u64::try_from(wall().as_millis()).unwrap_or(u64::MAX);
    let found = match (&target.note, &target.selection) {
        (Some(note), _) => before_note(&catalog, map, target, note).await,
        (None, Selection::Since(age)) => {
            let at_ms = now_ms.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
            last_before(&catalog, at_ms, &target.prefix, |_, name| name == keyspace.name).await
        }
        (None, _) => {
            let first = arguments.revision.iter().map(|given| given.revision).min();
            let revision = first.unwrap_or_default().saturating_sub(1);
            at_revision(&catalog, &keyspace.name, &target.prefix, revision).await.map(Some)
        }
    };
    let found = found.map_err(failure)?.ok_or_else(|| {
        refused(format!(
            "the store has no backup of the keys {} from before the deletion; see `holdfast backup \
             list`",
            subject(keyspace, target)
        ))
    })?;
    Ok(found.with_prefix(target.prefix.clone()))
}

/// Opens the last cut at or before `at_ms` that has the prefix in a keyspace that `is_wanted`
/// accepts by its ID and name.
async fn last_before(
    catalog: &Catalog,
    at_ms: u64,
    prefix: &[u8],
    is_wanted: impl Fn(u64, &str) -> bool,
) -> Result<Option<Snapshot>, Error> {
    let id_in = |moment: &Moment<'_>| {
        let found = moment.keyspaces().into_iter().find(|of| is_wanted(of.id, &of.name));
        found.map(|of| of.id).filter(|_| prefix.starts_with(&moment.backup.summary.scope.prefix))
    };
    let moment = catalog.last_moment(at_ms, |moment| id_in(moment).is_some())?;
    match moment.and_then(|moment| Some((moment, id_in(&moment)?))) {
        Some((moment, id)) => Snapshot::open(catalog, moment, id).await.map(Some),
        None => Ok(None),
    }
}

/// Opens the last cut before a noted deletion. The revisions decide, since clocks can differ.
async fn before_note(
    catalog: &Catalog,
    map: &ClusterMap,
    target: &Target,
    note: &DeletionNote,
) -> Result<Option<Snapshot>, Error> {
    let newest_intact = |range: RangeId| match note.revisions.get(&range.0) {
        Some(revisions) if note.is_exact => revisions.first().map(|first| first.saturating_sub(1)),
        _ if note.is_exact => None,
        _ => note.before.get(&range.0).copied(),
    };
    let is_intact = |start: u64, revision: u64| {
        let mut ranges = map.ranges.values().filter(|range| range.keyspace == target.keyspace);
        let range = ranges.find(|range| range.span.contains(start));
        range.and_then(|range| newest_intact(range.id)).is_none_or(|newest| revision <= newest)
    };
    let mut at_ms = note.wall_ms;
    for _ in 0..LATER_CUTS_MAX {
        let found = last_before(catalog, at_ms, &target.prefix, |id, _| id == note.keyspace_id);
        let Some(found) = found.await? else { break };
        if found.points().iter().all(|point| is_intact(point.span.start, point.revision)) {
            return Ok(Some(found));
        }
        at_ms = found.wall_ms().saturating_sub(1);
    }
    Ok(None)
}

async fn at_revision(
    catalog: &Catalog,
    name: &str,
    prefix: &[u8],
    revision: u64,
) -> Result<Snapshot, Error> {
    let moment = Snapshot::find_revision(catalog, name, prefix, revision).await?;
    let id = moment.keyspace(name).map_or(0, |keyspace| keyspace.id);
    Ok(Snapshot::open(catalog, moment, id).await?.at_revision(revision))
}

fn subject(keyspace: &KeyspaceDescriptor, target: &Target) -> String {
    match target.prefix.is_empty() {
        true => format!("in keyspace {}", keyspace.name),
        false => {
            let prefix = output::escaped(&target.prefix);
            format!("with the prefix \"{prefix}\" in keyspace {}", keyspace.name)
        }
    }
}

/// The part of every plan that says what happens to the keys.
const EFFECT: &str =
    "Keys that exist again keep their value. Keys whose TTL or lease has ended are left out.";

fn history_plan(keyspace: &KeyspaceDescriptor, target: &Target, survey: &Survey) -> Plan {
    let mut listed: Vec<_> = survey.deletions.iter().take(LISTED_MAX).collect();
    listed.sort_by_key(|deletion| (deletion.range, deletion.revision));
    let mut table = Table::new(["range", "revision", "keys", "first key"]);
    let mut deletions = Vec::new();
    for deletion in &listed {
        let (range, revision, keys) = (deletion.range.0, deletion.revision, deletion.keys);
        let cells = [range, revision, keys].map(|number| number.to_string());
        table.row(cells.into_iter().chain([output::escaped(&deletion.first_key)]).collect());
        deletions.push(json!({"range": range, "revision": revision, "keys": keys}));
    }
    let mut text = table.render();
    let unlisted = survey.keys - listed.iter().map(|deletion| deletion.keys).sum::<u64>();
    if unlisted > 0 {
        text += &format!("… and {unlisted} keys in smaller deletions\n");
    }
    if let Some(note) = &target.note {
        text += &format!("The deletion was started {} ago.\n", age_text(note.wall_ms));
    }
    if matches!(target.selection, Selection::After(_)) {
        text += "It was interrupted, so the list has all deletions under the prefix since then.\n";
    }
    text +=
        &format!("Put back {} {}.\n{EFFECT}", keys_text(survey.keys), subject(keyspace, target));
    let document = json!({"keyspace": keyspace.name, "keys": survey.keys, "deletions": deletions});
    Plan { text, document }
}

fn backup_plan(keyspace: &KeyspaceDescriptor, target: &Target, from: &Snapshot, keys: u64) -> Plan {
    let text = format!(
        "Put back up to {} {}, as they were {} ago.\n\
         Later writes are not in that backup, and keys that were deleted on purpose since then \
         come back too.\n{EFFECT}",
        keys_text(keys),
        subject(keyspace, target),
        age_text(from.wall_ms())
    );
    let document = json!({"keyspace": keyspace.name, "keys": keys, "cut_wall_ms": from.wall_ms()});
    Plan { text, document }
}

fn keys_text(keys: u64) -> String {
    if keys == 1 { "1 key".into() } else { format!("{keys} keys") }
}

fn age_text(wall_ms: u64) -> String {
    match wall().saturating_sub(Duration::from_millis(wall_ms)).as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    }
}

/// Shows the progress of the writes on a terminal.
fn show(bar: &ProgressBar, keys: u64, is_wanted: bool) {
    if let (true, Ok(style)) = (
        is_wanted && output::decorated(),
        ProgressStyle::with_template("{bar:40} {pos}/{len} keys"),
    ) {
        bar.set_style(style);
        bar.set_length(keys);
        bar.set_draw_target(indicatif::ProgressDrawTarget::stderr());
    }
}

fn counts_text(Counts { restored, kept, left_out, .. }: Counts) -> String {
    format!(
        "restored {restored}, kept {kept} (newer value), left out {left_out} (TTL or lease ended)"
    )
}

fn result_json(keyspace: &KeyspaceDescriptor, counts: Counts) -> Value {
    let Counts { restored, kept, left_out, .. } = counts;
    json!({"keyspace": keyspace.name, "restored": restored, "kept": kept, "left_out": left_out})
}
