//! `holdfast undelete`: restores deleted keys from the old versions that their ranges (shards)
//! retain, or from backups. Each range counts its own revisions.
//!
//! The deletions are selected by options, or by the *note*, the local record of the keys and
//! revisions of the last `del --prefix` on this machine. A *survey* first finds them without
//! changing anything. A *gap* is a series of revisions that neither the ranges nor the backups
//! have. A deletion is *uncertain* if its time is not known precisely enough to tell whether it is
//! selected. A survey's *obstacle* is a gap or an uncertainty that the options do not accept. A key
//! is `kept` if it exists again, and `left_out` if its TTL or lease has expired.
//!
//! `wall` returns the time since the Unix epoch. A *suspended* keyspace rejects all clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use holdfast_backup::Error;
use holdfast_backup::catalog::Catalog;
use holdfast_backup::format::format_time;
use holdfast_backup::undelete::{
    Counts, Deletion, DryRun, Gap, Options, Selection, TimeBounds, Undelete, current_points,
};
use holdfast_backup::verdict::GapKind;
use holdfast_client::Client;
use holdfast_model::{ClusterMap, KeyspaceDescriptor, KeyspaceId, RangeId};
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
/// Maximum number of gaps or deletions that a message lists.
const MENTIONED_MAX: usize = 3;

/// The deletions to reverse.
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
    let started = wall();
    let map = ClusterMap::try_from(client.backups().map().await?)?;
    let target = match &arguments.prefix {
        Some(prefix) => {
            given(cli, &map, output::parse_key(prefix, arguments.escaped)?, arguments, started)?
        }
        None => noted(cli, client, &map).await?,
    };
    let bar = ProgressBar::hidden();
    let progress =
        |counts: Counts| bar.set_position(counts.restored + counts.kept + counts.left_out);
    let prefix = target.prefix.clone();
    let undelete = Undelete::new(client, &map, target.keyspace, prefix, &wall, &progress);
    let undelete = undelete.map_err(failure)?;
    let Some(keyspace) = map.keyspace_with_id(target.keyspace) else { return Ok(Exit::Failed) };
    let UndeleteArgs { allow_partial, include_uncertain, confirmation, .. } = *arguments;
    let store = catalog(&map, arguments).await?;
    let options = Options { allow_partial, include_uncertain };
    let dry_run = undelete.dry_run(&target.selection, store.as_ref(), options).await;
    let dry_run = dry_run.map_err(unreadable)?;
    match dry_run.unaccepted_gap() {
        Some(GapKind::Uncertain) if confirmation.dry_run => {}
        Some(GapKind::Uncertain) => return Err(undecided(&dry_run)),
        Some(_) => return Err(uncovered(keyspace, &target, &dry_run, store.is_some())),
        None => {}
    }
    if dry_run.keys == 0 && (dry_run.uncertain_keys == 0 || !confirmation.dry_run) {
        let text =
            format!("{}found no deleted keys {}", caveats(&dry_run), subject(keyspace, &target));
        output::verdict(cli.output, &result_json(keyspace, &dry_run, Counts::default()), &text);
        return Ok(Exit::No);
    }
    if !confirmation.ask(cli.output, &plan(keyspace, &target, &dry_run))? {
        return Ok(Exit::Done);
    }
    show(&bar, dry_run.keys, cli.output != Output::Json);
    let result = undelete.restore(&dry_run).await;
    bar.finish_and_clear();
    let counts = result.map_err(|error| partial(error, undelete.counts(), &dry_run))?;
    let text =
        counts_text(counts) + if dry_run.is_complete() { "" } else { "; the result is partial" };
    say(cli, &text, &result_json(keyspace, &dry_run, counts))
}

/// Lists the backups in the store, if one is given.
async fn catalog(map: &ClusterMap, arguments: &UndeleteArgs) -> Result<Option<Catalog>> {
    let Some(store) = &arguments.from else { return Ok(None) };
    let cluster = arguments.choice.cluster.clone().or_else(|| Some(map.cluster.to_string()));
    let archive = arguments.options.open(store, Access::Read)?;
    ClusterChoice { cluster }.catalog(&archive).await.map(Some)
}

/// Returns the deletions that the options select.
fn given(
    cli: &Cli,
    map: &ClusterMap,
    prefix: Bytes,
    arguments: &UndeleteArgs,
    started: Duration,
) -> Result<Target> {
    let selection = match (arguments.since, arguments.revision.as_slice()) {
        (Some(age), _) => Selection::Since(started.saturating_sub(age)),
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
    const REMEDY: &str = "select the deletions with --prefix P --since 5m";
    let named = cli.is_keyspace_given.then(|| keyspace_of(map, &cli.keyspace)).transpose()?;
    let Some(mut note) = DeletionNote::last(map.cluster, named.map(|keyspace| keyspace.id)) else {
        let place = named.map_or("this cluster".into(), |of| format!("keyspace {:?}", of.name));
        return Err(refused(format!("no `del --prefix` in {place} was run here; {REMEDY}")));
    };
    let keyspace = map.keyspace_with_id(KeyspaceId(note.keyspace_id));
    let points = match keyspace.filter(|keyspace| !keyspace.suspended) {
        // If this fails, so does the survey.
        Some(keyspace) => current_points(&client.keyspace(&keyspace.name), &note.prefix).await.ok(),
        None => None,
    };
    // Adapts the note to ranges that have split since. `points` are their current revisions.
    note.follow_splits(map, &points.unwrap_or_default());
    // Use the exact revisions of the deletion if all are known, and otherwise every deletion since
    // it began.
    let selection = if note.is_exact {
        Selection::PrefixDeletion(
            note.revisions.iter().map(|(id, of)| (RangeId(*id), of.clone())).collect(),
        )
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

/// Explains why the survey has failed.
fn unreadable(error: Error) -> anyhow::Error {
    if !matches!(error, Error::Cluster(holdfast_client::Error::Compacted { .. })) {
        return failure(error);
    }
    let text = "nothing was restored, because the history was compacted while it was read; extend \
                it with `holdfast keyspace alter --history`, and run the command again, if \
                necessary with --from STORE";
    exit::failure("Compacted", Exit::Usage, text)
}

/// Refuses a selection that the sources do not cover.
fn uncovered(
    keyspace: &KeyspaceDescriptor,
    target: &Target,
    dry_run: &DryRun,
    has_store: bool,
) -> anyhow::Error {
    if let Some(error @ (Error::WrongKey { .. } | Error::TooNew { .. })) = &dry_run.damage {
        return failure(error.clone());
    }
    let (sources, store) = if has_store {
        ("the history and the backups", "")
    } else {
        ("the history", "add --from STORE to read them from backups, or ")
    };
    let end_ms = dry_run.gaps.iter().map(|gap| gap.time.latest_ms).max().unwrap_or(0);
    let narrower = match target.selection {
        Selection::Since(_) => format!("shorten --since to less than {}, or ", age_text(end_ms)),
        Selection::AtEverywhere(_) if keyspace.ranges > 1 => "write --revision RANGE:R, or ".into(),
        _ => String::new(),
    };
    let text = format!(
        "nothing was restored, because deletions may be missing from {sources} of keyspace {:?}: \
         {}; {store}{narrower}add --allow-partial to put back only what is available",
        keyspace.name,
        gaps_text(dry_run)
    );
    exit::failure("Compacted", Exit::Usage, text)
}

/// Returns the error that asks the user to decide on uncertain deletions.
fn undecided(dry_run: &DryRun) -> anyhow::Error {
    let uncertain = dry_run.deletions.iter().filter(|deletion| deletion.is_uncertain);
    let described = uncertain.map(|deletion| {
        format!("\"{}\" ({})", output::escaped(&deletion.first_key), time_text(deletion.time))
    });
    refused(format!(
        "nothing was restored, because {} may have been deleted before the period: {}; list the \
         deletions with --dry-run, then add --include-uncertain to put these keys back too, or \
         --allow-partial to leave them deleted",
        keys_text(dry_run.uncertain_keys),
        mentioned(described)
    ))
}

/// Explains a failure after the writes have begun.
fn partial(error: Error, counts: Counts, dry_run: &DryRun) -> anyhow::Error {
    if counts.restored == 0 && !counts.is_uncertain {
        return failure(error);
    }
    let remedy = match error {
        Error::Cluster(holdfast_client::Error::Compacted { .. }) => {
            "the history has ended meanwhile, so add --from STORE to read the rest from a backup"
        }
        _ => "run the command again to continue",
    };
    let start = dry_run.since_wall_ms.map(format_time);
    let period = start.map_or(String::new(), |at| format!(", with --since reaching back to {at}"));
    let text =
        format!("only a part was restored ({}): {error}; {remedy}{period}", counts_text(counts));
    exit::failure("Unknown", Exit::Unknown, text)
}

fn subject(keyspace: &KeyspaceDescriptor, target: &Target) -> String {
    if target.prefix.is_empty() {
        format!("in keyspace {}", keyspace.name)
    } else {
        let prefix = output::escaped(&target.prefix);
        format!("with the prefix \"{prefix}\" in keyspace {}", keyspace.name)
    }
}

/// The part of every plan that says what happens to the keys.
const EFFECT: &str =
    "Keys that exist again keep their value. Keys whose TTL or lease has ended are left out.";

fn plan(keyspace: &KeyspaceDescriptor, target: &Target, dry_run: &DryRun) -> Plan {
    let mut listed: Vec<_> = dry_run.deletions.iter().take(LISTED_MAX).collect();
    listed.sort_by_key(|deletion| (deletion.range, deletion.revision));
    let mut table = Table::new(["range", "revision", "keys", "deleted", "first key"]);
    let mut deletions = Vec::new();
    for deletion in &listed {
        let Deletion { range, revision, keys, time, is_uncertain, .. } = **deletion;
        let cells = [range.0, revision, keys].map(|number| number.to_string());
        let deleted = time_text(time) + if is_uncertain { " (uncertain)" } else { "" };
        table.row(
            cells.into_iter().chain([deleted, output::escaped(&deletion.first_key)]).collect(),
        );
        let fields = json!({"range": range.0, "revision": revision, "keys": keys});
        let mut fields = with_time(fields, time);
        fields["uncertain"] = is_uncertain.into();
        deletions.push(fields);
    }
    let mut text = table.render();
    let excluded = if dry_run.options.include_uncertain { 0 } else { dry_run.uncertain_keys };
    let unlisted =
        dry_run.keys + excluded - listed.iter().map(|deletion| deletion.keys).sum::<u64>();
    if unlisted > 0 {
        text += &format!("… and {unlisted} keys in smaller deletions\n");
    }
    if let Some(note) = &target.note {
        text += &format!("The deletion was started {} ago.\n", age_text(note.wall_ms));
    }
    if matches!(target.selection, Selection::After(_)) {
        text += "It was interrupted, so the list has all deletions under the prefix since then.\n";
    }
    if let Some(start_ms) = dry_run.since_wall_ms {
        text += &format!("The period begins at {}.\n", format_time(start_ms));
    }
    text += &caveats(dry_run);
    text +=
        &format!("Put back {} {}.\n{EFFECT}", keys_text(dry_run.keys), subject(keyspace, target));
    let document = json!({"keyspace": keyspace.name, "keys": dry_run.keys, "deletions": deletions});
    Plan { text, document: with_coverage(document, dry_run) }
}

/// Returns a line for each way in which the result can differ from the selection.
fn caveats(dry_run: &DryRun) -> String {
    let mut text = String::new();
    if !dry_run.gaps.is_empty() {
        text += &format!(
            "Not available: {}. Keys that were deleted then are missing, or get older values.\n",
            gaps_text(dry_run)
        );
    }
    if dry_run.uncertain_keys > 0 {
        let fate = match dry_run.options {
            Options { include_uncertain: true, .. } => "They are undone too",
            Options { allow_partial: true, .. } => "They are undone only with --include-uncertain",
            _ => "Add --include-uncertain to undo them too, or --allow-partial to skip them",
        };
        let keys = keys_text(dry_run.uncertain_keys);
        text += &format!("Uncertain deletions ({keys}) may be outside the selection. {fate}.\n");
    }
    text
}

fn gaps_text(dry_run: &DryRun) -> String {
    let gaps = mentioned(dry_run.gaps.iter().map(|Gap { range, after, upto, time }| {
        let revisions = match after + 1 {
            first if first == *upto => format!("revision {first}"),
            first => format!("revisions {first} to {upto}"),
        };
        format!("{revisions} of range {} ({})", range.0, time_text(*time))
    }));
    match &dry_run.damage {
        Some(error) => format!("{gaps}; a backup cannot be used: {error}"),
        None => gaps,
    }
}

/// Joins the first items, and counts the others.
fn mentioned(mut items: impl Iterator<Item = String>) -> String {
    let first = items.by_ref().take(MENTIONED_MAX).collect::<Vec<_>>().join(", ");
    match items.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

fn time_text(TimeBounds { earliest_ms, latest_ms }: TimeBounds) -> String {
    match latest_ms - earliest_ms {
        _ if earliest_ms == 0 => format!("before {}", format_time(latest_ms)),
        ..1_000 => format_time(earliest_ms),
        _ => format!("{} to {}", format_time(earliest_ms), format_time(latest_ms)),
    }
}

fn with_time(mut document: Value, time: TimeBounds) -> Value {
    document["earliest_wall_ms"] = time.earliest_ms.into();
    document["latest_wall_ms"] = time.latest_ms.into();
    document
}

/// Adds the fields that the plan and the result share.
fn with_coverage(mut document: Value, dry_run: &DryRun) -> Value {
    let gap = |Gap { range, after, upto, time }: &Gap| {
        with_time(json!({"range": range.0, "after_revision": after, "upto_revision": upto}), *time)
    };
    document["complete"] = dry_run.is_complete().into();
    document["gaps"] = dry_run.gaps.iter().map(gap).collect();
    document["uncertain"] = dry_run.uncertain_keys.into();
    for (field, time) in
        [("since_wall_ms", dry_run.since_wall_ms), ("cut_wall_ms", dry_run.cut_wall_ms)]
    {
        if let Some(wall_ms) = time {
            document[field] = wall_ms.into();
        }
    }
    document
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

fn result_json(keyspace: &KeyspaceDescriptor, dry_run: &DryRun, counts: Counts) -> Value {
    let Counts { restored, kept, left_out, .. } = counts;
    let name = &keyspace.name;
    with_coverage(
        json!({"keyspace": name, "restored": restored, "kept": kept, "left_out": left_out}),
        dry_run,
    )
}
