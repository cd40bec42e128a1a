//! Chooses the sources that the options of a restore ask for.

use std::time::Duration;

use bytes::Bytes;
use holdfast_model::Span;
use xxhash_rust::xxh3::xxh3_64;

use super::{Options, Point, Selection};
use crate::catalog::{Catalog, Moment};
use crate::format::{KeyspaceSummary, backup_time_ms, format_time};
use crate::newest::{Search, Sources};
use crate::{Error, Result, Snapshot, When};

/// The amount by which a time may lie in the future, because clocks differ.
const CLOCK_SKEW_MS_MAX: u64 = 10_000;

/// Returns the sources for `options` if the wall time is `now`, and what they lack. Their objects
/// exist.
pub(super) async fn choose<'a>(
    catalog: &'a Catalog,
    options: &Options,
    now: Duration,
) -> Result<(Sources<'a>, Vec<String>)> {
    let selection = options.selection.as_ref();
    let mut search = Search {
        catalog,
        is_wanted: &|keyspace| is_selected(keyspace, options),
        span: Span::ALL,
        at_ms: latest_ms(catalog, &options.point, now)?,
        allows_partial: options.allow_partial,
        gaps: Vec::new(),
    };
    let named = named(catalog, options).await?;
    let base = match named {
        Some(named) if options.salvage && named.backup.summary.is_salvage => {
            let text = "with --salvage, --at must name a backup; omit one of the two options";
            return Err(Error::Invalid(text.into()));
        }
        Some(named) => search.check(named).await.map(|()| named)?,
        None => newest(&mut search, selection).await?,
    };
    if named.is_some() && !options.salvage {
        return Ok((Sources::only(base), search.gaps));
    }
    let mut sources = search.with_salvages(base, &prefix(base, options)).await?;
    if !options.salvage && !base.backup.summary.is_salvage {
        let id = &base.backup.summary.id;
        search.gaps.extend(sources.salvages.drain(..).map(|salvage| {
            format!(
                "salvage {} has newer data than the backup; combine the two with --salvage, or \
                 restore only the consistent backup with --at {id}",
                salvage.backup.summary.id
            )
        }));
    }
    Ok((sources, search.gaps))
}

/// Returns the sources with `hash` that an interrupted restore has chosen, and what they lack.
pub(super) async fn again<'a>(
    catalog: &'a Catalog,
    options: &Options,
    now: Duration,
    hash: u64,
) -> Option<(Sources<'a>, Vec<String>)> {
    let sources = Sources::find(catalog, hash)?;
    if !options.allow_partial {
        return Some((sources, Vec::new()));
    }
    let same = choose(catalog, options, now).await.ok().filter(|found| found.0.hash() == hash);
    let gap = "the restore continues with its earlier choice, and may skip newer backups";
    Some(same.unwrap_or_else(|| (sources, vec![gap.into()])))
}

/// Returns whether a restore with `options` includes `keyspace`.
pub(super) fn is_selected(keyspace: &KeyspaceSummary, options: &Options) -> bool {
    options.selection.as_ref().is_none_or(|selection| selection.keyspace == keyspace.name)
}

/// Returns the latest time of a cut for `point`.
fn latest_ms(catalog: &Catalog, point: &Point, now: Duration) -> Result<u64> {
    let Point::Time(when) = point else { return Ok(u64::MAX) };
    let (at_ms, now_ms) = (when.wall_ms(now), now.as_millis() as u64);
    let times = catalog.backups().iter().map(|backup| backup.summary.wall_ms());
    if at_ms > times.fold(now_ms + CLOCK_SKEW_MS_MAX, u64::max) {
        return Err(Error::Invalid(format!(
            "{} is in the future, as it is now {}; check the time zone, or use --at latest",
            format_time(at_ms),
            format_time(now_ms)
        )));
    }
    Ok(at_ms)
}

/// Returns the cut that `options` identify by a backup or a revision.
async fn named<'a>(catalog: &'a Catalog, options: &Options) -> Result<Option<Moment<'a>>> {
    let selection = options.selection.as_ref();
    match (&options.point, selection) {
        (Point::Latest | Point::Time(_), _) => Ok(None),
        (Point::Cut { backup, wall_ms }, _) => {
            let backup = catalog.backup(backup)?;
            let cut = backup.summary.cuts.iter().find(|cut| cut.wall_ms == *wall_ms);
            // The time in an ID can be later than the backup's cut, so that IDs ascend.
            let own =
                (backup_time_ms(&backup.summary.id) == Some(*wall_ms)).then(|| backup.moment());
            let moment = cut.map(|cut| Moment { backup, cut }).or(own);
            let usable = |moment: &Moment<'_>| selection.is_none() || has_part(moment, selection);
            moment.filter(usable).map(Some).ok_or_else(|| {
                let (id, time) = (&backup.summary.id, format_time(*wall_ms));
                Error::Invalid(format!("backup {id} has no cut at {time}{}", with(selection)))
            })
        }
        (Point::Revision(_), _) if options.salvage => {
            Err(Error::Invalid("--revision cannot be combined with --salvage".into()))
        }
        (Point::Revision(revision), Some(Selection { keyspace, prefix, .. })) => {
            Snapshot::find_revision(catalog, keyspace, prefix, *revision).await.map(Some)
        }
        (Point::Revision(_), None) => {
            let text = "--revision requires --keyspace, because each range has its own revisions";
            Err(Error::Invalid(text.into()))
        }
    }
}

/// Returns the newest cut with all selected keys, or else one with some of them.
async fn newest<'a>(
    search: &mut Search<'a, '_>,
    selection: Option<&Selection>,
) -> Result<Moment<'a>> {
    let catalog = search.catalog;
    let whole = search.base(&|moment| has_all(moment, selection)).await?;
    let found = match whole {
        None => search.base(&|moment| has_part(moment, selection)).await?,
        whole => whole,
    };
    search.mind_unreadable(found)?;
    let found = found.ok_or_else(|| match search.gaps.first() {
        None => none_found(catalog, selection, search.at_ms),
        Some(gap) => Error::Invalid(format!("no backup can be restored; {gap}")),
    })?;
    if whole.is_some() && !found.backup.summary.is_salvage {
        let is_apart = |one: &Moment<'_>| has_part(one, selection) && !has_all(one, selection);
        for (id, name) in search.newer_apart(found, &is_apart).await? {
            search.gaps.push(format!(
                "keyspace {name:?} has a newer backup of its own or of a prefix; restore with --at \
                 {}, and then take those keys from --at {id}",
                found.backup.summary.id
            ));
        }
    }
    // A backup of some keys is complete only if no other keys were ever asked for.
    let own = &found.backup.summary;
    let other = catalog.newest_first().into_iter().find(|other| {
        let scope = &other.summary.scope;
        let adds_keyspace = |name| !own.scope.keyspaces.contains(name);
        let adds_keyspaces = scope.keyspaces.iter().any(adds_keyspace)
            || (scope.keyspaces.is_empty() && !own.scope.keyspaces.is_empty());
        let adds_keys = !scope.prefix.starts_with(&own.scope.prefix)
            || (selection.is_none() && adds_keyspaces)
            || (own.is_salvage && scope.prefix != own.scope.prefix);
        (whole.is_none() || own.is_salvage) && adds_keys && has_part(&other.moment(), selection)
    });
    search.gaps.extend(other.map(|other| {
        format!(
            "backup {} covers other keys than {}; restore each with --keyspace and --prefix, or \
             choose one with --at",
            other.summary.id, own.id
        )
    }));
    Ok(found)
}

/// Returns the prefix of the keys that a restore of `moment` brings back.
pub(super) fn prefix(moment: Moment<'_>, options: &Options) -> Bytes {
    let saved = &moment.backup.summary.scope.prefix;
    let wanted = options.selection.as_ref().map(|selection| &selection.prefix);
    wanted.filter(|wanted| wanted.len() > saved.len()).unwrap_or(saved).clone()
}

/// Returns a hash of all that determines what a command imports, except for the state of the store.
/// An interrupted restore can be continued with or without `replace`.
pub(super) fn command_hash(cluster: &str, options: &Options) -> u32 {
    let point = match &options.point {
        Point::Latest => String::new(),
        Point::Time(When::At(wall_ms)) => format!("at {wall_ms}"),
        Point::Time(When::Ago(age)) => format!("ago {}", age.as_millis()),
        Point::Cut { backup, wall_ms } => format!("cut {backup} {wall_ms}"),
        Point::Revision(revision) => format!("revision {revision}"),
    };
    let Selection { keyspace, prefix, name } = options.selection.clone().unwrap_or_default();
    let (ranges, shift_ttls) = (options.ranges.unwrap_or(0), options.shift_ttls);
    let salvage = if options.salvage { " salvage" } else { "" };
    let partial = if options.allow_partial { " partial" } else { "" };
    let text =
        format!("{cluster}/{point}{salvage}{partial}/{ranges}/{shift_ttls}/{keyspace}/{name}/");
    xxh3_64(&[text.as_bytes(), &prefix].concat()) as u32
}

/// Returns whether `moment` has all keys of the selection, or of the cluster.
pub(super) fn has_all(moment: &Moment<'_>, selection: Option<&Selection>) -> bool {
    let scope = &moment.backup.summary.scope;
    match selection {
        None => moment.is_complete() && scope.keyspaces.is_empty() && scope.prefix.is_empty(),
        Some(Selection { keyspace, prefix, .. }) => {
            moment.keyspace(keyspace).is_some() && prefix.starts_with(&scope.prefix)
        }
    }
}

/// Returns whether `moment` has some of these keys.
fn has_part(moment: &Moment<'_>, selection: Option<&Selection>) -> bool {
    let saved = &moment.backup.summary.scope.prefix;
    match selection {
        None => moment.is_complete(),
        Some(Selection { keyspace, prefix, .. }) => {
            moment.keyspace(keyspace).is_some()
                && (prefix.starts_with(saved) || saved.starts_with(prefix))
        }
    }
}

fn none_found(catalog: &Catalog, selection: Option<&Selection>, at_ms: u64) -> Error {
    let store = catalog.archive().store().location();
    let first = catalog.moments().into_iter().find(|moment| has_part(moment, selection));
    let with = with(selection);
    Error::Invalid(match first {
        Some(first) => format!(
            "{store} has no backup{with} at or before {}; the earliest is of {}",
            format_time(at_ms),
            format_time(first.cut.wall_ms)
        ),
        None => format!("{store} has no backup{with}; `holdfast backup list` shows what it has"),
    })
}

fn with(selection: Option<&Selection>) -> String {
    match selection {
        None => String::new(),
        Some(Selection { keyspace, prefix, .. }) if prefix.is_empty() => {
            format!(" with keyspace {keyspace:?}")
        }
        Some(Selection { keyspace, prefix, .. }) => {
            format!(" with prefix \"{}\" of keyspace {keyspace:?}", prefix.escape_ascii())
        }
    }
}
