//! Chooses the cut that the options of a restore ask for.

use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{Options, Point, Selection};
use crate::catalog::{Catalog, Moment};
use crate::format::{backup_time_ms, format_time};
use crate::{Error, Result, Snapshot, When};

/// Returns the cut for `options` if the wall time is `now`.
pub(super) async fn choose<'a>(
    catalog: &'a Catalog,
    options: &Options,
    now: Duration,
) -> Result<Moment<'a>> {
    let selection = options.selection.as_ref();
    let at_ms = match (&options.point, selection) {
        (Point::Latest, _) => u64::MAX,
        (Point::Time(when), _) => when.wall_ms(now),
        (Point::Cut { backup, wall_ms }, _) => {
            let backup = catalog.backup(backup)?;
            let cut = backup.summary.cuts.iter().find(|cut| cut.wall_ms == *wall_ms);
            // The time in an ID can be later than the backup's cut, so that IDs ascend.
            let own =
                (backup_time_ms(&backup.summary.id) == Some(*wall_ms)).then(|| backup.moment());
            let moment = cut.map(|cut| Moment { backup, cut }).or(own);
            let usable = |moment: &Moment<'_>| selection.is_none() || has_part(moment, selection);
            return moment.filter(usable).ok_or_else(|| {
                let (id, time) = (&backup.summary.id, format_time(*wall_ms));
                Error::Invalid(format!("backup {id} has no cut at {time}{}", with(selection)))
            });
        }
        (Point::Revision(revision), Some(Selection { keyspace, prefix, .. })) => {
            return Snapshot::find_revision(catalog, keyspace, prefix, *revision).await;
        }
        (Point::Revision(_), None) => {
            let text = "--revision requires --keyspace, because each range has its own revisions";
            return Err(Error::Invalid(text.into()));
        }
    };
    let whole = catalog.last_moment(at_ms, |moment| has_all(moment, selection));
    if let Ok(Some(moment)) = whole {
        return Ok(moment);
    }
    // A backup of only some keys is used if there is no other. The plan says so.
    let part = catalog.last_moment(at_ms, |moment| has_part(moment, selection));
    let is_hidden = catalog.moments().iter().any(|moment| has_all(moment, selection));
    match (whole, part?) {
        (Err(error), _) if is_hidden => Err(error),
        (_, Some(moment)) => Ok(moment),
        (_, None) => Err(none_found(catalog, selection, at_ms)),
    }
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
    let text = format!("{cluster}/{point}/{ranges}/{shift_ttls}/{keyspace}/{name}/");
    xxh3_64(&[text.as_bytes(), &prefix].concat()) as u32
}

/// Returns a hash of a cut and of the backup that it is read from.
pub(super) fn cut_hash(moment: Moment<'_>) -> u64 {
    xxh3_64_with_seed(moment.backup.summary.id.as_bytes(), moment.cut.wall_ms)
}

/// Returns the cut with this [`cut_hash`].
pub(super) fn find_cut(catalog: &Catalog, hash: u64) -> Option<Moment<'_>> {
    catalog.moments().into_iter().find(|moment| cut_hash(*moment) == hash)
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
