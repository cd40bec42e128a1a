//! Chooses the backups that a restore reads, given its options.
//!
//! An operator asks for a time, a backup or a revision (a `Point`), and perhaps for only one
//! keyspace and key prefix (a `Selection`). But only a *cut*, a consistent state that a backup has
//! recorded, can be restored. This module finds the cut that matches the request, the *base*.
//!
//! For example, there are cuts at 10:00, 11:00 and 12:00, and the operator asks for 11:30. The base
//! is the cut at 11:00. If its files cannot be read, the restore fails, or with `allow_partial`
//! uses the cut at 10:00.
//!
//! A *salvage* is an emergency backup of the replicas that remained after the loss of a quorum. It
//! is not consistent, but may have newer data. With `--salvage`, such backups supplement the base.
//!
//! The [`Catalog`] lists the backups in the *store*, their directory or bucket, and a
//! `BackupSearch` goes through it. `RestoreSources` is the base with its salvages.

use std::time::Duration;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_model::Span;
use xxhash_rust::xxh3::xxh3_64;

use super::{Options, Point, Selection};
use crate::catalog::{BackupCut, Catalog};
use crate::format::{KeyspaceSummary, backup_time_ms, format_time};
use crate::newest::{BackupSearch, RestoreSources};
use crate::{Error, Result, Snapshot, TimeSpec};

/// The amount by which a time may lie in the future, because clocks differ.
const CLOCK_SKEW_MS_MAX: u64 = 10_000;

/// Returns the sources for `options` up to the time `at_ms`, and the reasons why newer ones were
/// skipped. It checks that the files of the cut and of the salvages exist.
pub(super) async fn choose<'a>(
    catalog: &'a Catalog,
    options: &Options,
    at_ms: Option<u64>,
) -> Result<(RestoreSources<'a>, Vec<Error>)> {
    let mut search = BackupSearch {
        catalog,
        is_wanted: &|keyspace| is_selected(keyspace, options),
        // The whole hash ring, that is, all keys, and also the cluster's settings and users (the
        // system range).
        span: Span::ALL,
        wants_system_range: true,
        at_ms: at_ms.unwrap_or(u64::MAX),
        // Whether to fall back to an older backup if one cannot be read.
        may_skip: options.allow_partial,
        skipped: Vec::new(),
    };
    let base = match named(catalog, options).await? {
        Some(named) if options.salvage && named.backup.summary.is_salvage => {
            let text = "with --salvage, --at must name a backup; omit one of the two options";
            return Err(Error::Invalid(text.into()));
        }
        Some(named) => search.check(named).await.map(|()| named)?,
        None => newest(&mut search, options.selection.as_ref()).await?,
    };
    let sources = if options.salvage || at_ms.is_some() && base.backup.summary.is_salvage {
        search.with_salvages(base, &prefix(base, options)).await?
    } else {
        RestoreSources::new(catalog, base, Vec::new())
    };
    Ok((sources, search.skipped))
}

/// Returns whether a restore with `options` includes `keyspace`. One that was suspended at the cut
/// (it rejected clients, as after another took its name) is restored only by name.
pub(super) fn is_selected(keyspace: &KeyspaceSummary, options: &Options) -> bool {
    options.selection.as_ref().map_or(!keyspace.is_suspended, |one| one.keyspace == keyspace.name)
}

/// Returns the latest allowed time of a cut for `point`, or `None` if `point` identifies one cut.
pub(super) fn latest_ms(catalog: &Catalog, point: &Point, now: Duration) -> Result<Option<u64>> {
    let Point::Time(when) = point else { return Ok((*point == Point::Latest).then_some(u64::MAX)) };
    let (at_ms, now_ms) = (when.wall_ms(now), now.as_millis() as u64);
    let times = catalog.backups().iter().map(|backup| backup.summary.wall_ms());
    if at_ms > times.fold(now_ms + CLOCK_SKEW_MS_MAX, u64::max) {
        return Err(Error::Invalid(format!(
            "{} is in the future, as it is now {}; check the time zone, or use --at latest",
            format_time(at_ms),
            format_time(now_ms)
        )));
    }
    Ok(Some(at_ms))
}

/// Returns the cut that `options` identify by a backup or a revision.
async fn named<'a>(catalog: &'a Catalog, options: &Options) -> Result<Option<BackupCut<'a>>> {
    let selection = options.selection.as_ref();
    match (&options.point, selection) {
        (Point::Latest | Point::Time(_), _) => Ok(None),
        (Point::Cut { backup, wall_ms }, _) => {
            let backup = catalog.backup(backup)?;
            let cut = backup.summary.cuts.iter().find(|cut| cut.wall_ms == *wall_ms);
            // The time in an ID can be later than the backup's cut, so that IDs ascend.
            let own =
                (backup_time_ms(&backup.summary.id) == Some(*wall_ms)).then(|| backup.own_cut());
            let backup_cut = cut.map(|cut| BackupCut { backup, cut }).or(own);
            let usable =
                |backup_cut: &BackupCut<'_>| selection.is_none() || has_part(backup_cut, selection);
            backup_cut.filter(usable).map(Some).ok_or_else(|| {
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
    search: &mut BackupSearch<'a, '_>,
    selection: Option<&Selection>,
) -> Result<BackupCut<'a>> {
    let found = match search.base(&|backup_cut| has_all(backup_cut, selection)).await? {
        None => search.base(&|backup_cut| has_part(backup_cut, selection)).await?,
        whole => whole,
    };
    let BackupSearch { catalog, at_ms, .. } = *search;
    // The cut may be in a backup that is unreadable or ambiguous. `possible_newer_cut` reports one.
    let cause =
        || search.skipped.first().cloned().or_else(|| catalog.possible_newer_cut(None, at_ms));
    found.ok_or_else(|| match cause() {
        None => none_found(catalog, selection, at_ms),
        Some(cause) if !search.may_skip => cause,
        Some(cause) => Error::Invalid(format!("no backup can be restored: {cause}")),
    })
}

/// Returns the prefix of the keys that a restore of `backup_cut` brings back.
pub(super) fn prefix(backup_cut: BackupCut<'_>, options: &Options) -> Bytes {
    let saved = &backup_cut.backup.summary.scope.prefix;
    let wanted = options.selection.as_ref().map(|selection| &selection.prefix);
    wanted.filter(|wanted| wanted.len() > saved.len()).unwrap_or(saved).clone()
}

/// Returns a hash of all that determines what a command imports, except for the state of the store.
/// An interrupted restore can be continued with or without `replace`, and with `allow_partial`.
pub(super) fn command_hash(cluster: &str, options: &Options) -> u32 {
    let point = match &options.point {
        Point::Latest => String::new(),
        Point::Time(TimeSpec::At(wall_ms)) => format!("at {wall_ms}"),
        Point::Time(TimeSpec::Ago(age)) => format!("ago {}", age.as_millis()),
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

/// Returns whether `backup_cut` has all keys of the selection, or is a cut of the whole cluster.
fn has_all(backup_cut: &BackupCut<'_>, selection: Option<&Selection>) -> bool {
    let scope = &backup_cut.backup.summary.scope;
    match selection {
        // `defect!` is true only if a test enables the seeded bug: a cut that lacks a keyspace is
        // silently skipped.
        None if defect!(RESTORE_SKIPS_CUTS) && !backup_cut.cut.lacking.is_empty() => false,
        None => scope.keyspaces.is_empty() && scope.prefix.is_empty(),
        Some(Selection { keyspace, prefix, .. }) => {
            backup_cut.keyspace(keyspace).is_some() && prefix.starts_with(&scope.prefix)
        }
    }
}

/// Returns whether `backup_cut` has some of these keys.
fn has_part(backup_cut: &BackupCut<'_>, selection: Option<&Selection>) -> bool {
    let saved = &backup_cut.backup.summary.scope.prefix;
    match selection {
        None => true,
        Some(Selection { keyspace, prefix, .. }) => {
            backup_cut.keyspace(keyspace).is_some()
                && (prefix.starts_with(saved) || saved.starts_with(prefix))
        }
    }
}

fn none_found(catalog: &Catalog, selection: Option<&Selection>, at_ms: u64) -> Error {
    let store = catalog.archive().store().location();
    let first =
        catalog.backup_cuts().into_iter().find(|backup_cut| has_part(backup_cut, selection));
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
