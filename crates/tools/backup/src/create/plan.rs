//! Decides, without any I/O, whether a backup can be incremental, which revisions it reads, and
//! which times can be restored from it.
//!
//! Each shard owns a *span* of key hashes, and counts its own revisions. A *cut* is a consistent
//! state of all shards, with one *point* (a span and its revision) for each. A backup is taken at a
//! cut. For each keyspace, it has either a *base* (all keys at the cut) or an *increment* (all
//! versions since its *parent*, the previous backup).
//!
//! For example, the parent has a span at revision 40, and the new cut has it at 55. The increment
//! holds the versions 41 to 55. If the cluster has recorded another cut in between, at 47, the
//! backup stores that cut too, and can be restored to 47 or 55. A base could be restored only to
//! 55.
//!
//! A backup's `Manifest` describes its content, and its `Scope` is the keyspaces and key prefix
//! that it covers. A *salvage* is an emergency backup taken without a quorum.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::cut::{Cut, CutKeyspace, is_at_or_after, overlaps};
use crate::format::{
    CutSummary, INCREMENTS_MAX, KeyId, KeyspaceBackup, Manifest, Scope, SpanBackup, SpanPoint,
    Summary, backup_time_ms, pack_cuts,
};

/// Returns the reason why the backup at `cut` cannot follow `parent`, if there is one.
pub fn full_backup_reason(
    parent: &Manifest,
    cut: &Cut,
    scope: &Scope,
    key_id: Option<KeyId>,
) -> Option<&'static str> {
    let summary = &parent.summary;
    [
        (parent.key_id != key_id, "the key has changed"),
        (summary.scope != *scope, "the keyspaces or the prefix have changed"),
        (summary.is_salvage, "the last backup is a salvage"),
        (summary.depth >= INCREMENTS_MAX, "the chain has reached its maximum length"),
        (cut.recoveries != summary.recoveries, "the cluster was recovered"),
        (cut.rollbacks != summary.rollbacks, "the cluster was set back"),
        (cut.wall_ms <= summary.wall_ms(), "the wall clock was set back"),
    ]
    .into_iter()
    .find_map(|(applies, reason)| applies.then_some(reason))
}

/// Returns whether the chain of `parent` (its full backup and the increments since) is `full_every`
/// old at `cut`. Jobs never start exactly on time, and one that is a little early must not extend
/// the chain by a whole interval.
pub fn is_old(parent: &Summary, cut: &Cut, full_every: Duration) -> bool {
    let since = |time_ms: u64| Duration::from_millis(cut.wall_ms.saturating_sub(time_ms));
    let tolerance = (since(parent.wall_ms()) / 2).min(full_every / 20);
    since(backup_time_ms(&parent.chain).unwrap_or_default()) + tolerance >= full_every
}

/// Plans a base of `keyspace`. The result has its spans and revisions, but no data yet. A
/// `SpanBackup` covers the revisions from `since` to `upto`, which are equal in a base.
pub fn base(keyspace: &CutKeyspace) -> KeyspaceBackup {
    let spans = keyspace.points.iter().map(|point| SpanBackup {
        start: point.span.start,
        end: point.span.end,
        since: point.revision,
        upto: point.revision,
        ..SpanBackup::default()
    });
    let settings = keyspace.settings.clone();
    KeyspaceBackup { settings, is_base: true, spans: spans.collect(), cuts: Vec::new() }
}

/// Plans an increment, or returns `None` if `parent` lacks the keyspace or has a later revision.
pub fn increment(keyspace: &CutKeyspace, parent: &Manifest) -> Option<KeyspaceBackup> {
    let previous = points(&parent.keyspace(keyspace.settings.id)?.spans, |span| span.upto);
    let spans = overlaps(&previous, &keyspace.points).into_iter().map(|(span, since, upto)| {
        let (start, end) = (span.start, span.end);
        (since <= upto).then(|| SpanBackup { start, end, since, upto, ..SpanBackup::default() })
    });
    let spans = spans.collect::<Option<_>>()?;
    let settings = keyspace.settings.clone();
    Some(KeyspaceBackup { settings, is_base: false, spans, cuts: Vec::new() })
}

/// Returns whether a keyspace has several spans and leases, which is necessary for a key to have a
/// lease of another span. The cuts of an increment also use the leases of its `parent`.
pub fn has_leases_and_spans(keyspaces: &[KeyspaceBackup], parent: Option<&Manifest>) -> bool {
    let has_leases = |it: &KeyspaceBackup| it.spans.iter().any(|span| span.leases.records > 0);
    keyspaces.iter().filter(|keyspace| keyspace.spans.len() > 1).any(|keyspace| {
        let previous = parent.and_then(|parent| parent.keyspace(keyspace.settings.id));
        has_leases(keyspace) || !keyspace.is_base && previous.is_some_and(has_leases)
    })
}

/// Stores in each of `keyspaces` the cuts that it can be restored to, and returns their summaries.
/// These are the backup's own `cut`, and the `recorded` cuts between `after_ms` and it. A recorded
/// cut is dropped if one of its revisions lies outside those that the increments cover.
pub fn attach_cuts(
    keyspaces: &mut [KeyspaceBackup],
    cut: &Cut,
    recorded: &[Arc<Cut>],
    after_ms: u64,
) -> Vec<CutSummary> {
    let mut between: Vec<&Cut> = recorded.iter().map(Arc::as_ref).collect();
    let has_increments = keyspaces.iter().any(|keyspace| !keyspace.is_base);
    between.retain(|one| has_increments && after_ms < one.wall_ms && one.wall_ms < cut.wall_ms);
    for keyspace in keyspaces.iter().filter(|keyspace| !keyspace.is_base) {
        let since = points(&keyspace.spans, |span| span.since);
        let upto = points(&keyspace.spans, |span| span.upto);
        between.retain(|one| {
            let found = one.points(&keyspace.settings);
            found.is_none_or(|found| is_at_or_after(found, &since) && is_at_or_after(&upto, found))
        });
    }
    for keyspace in keyspaces.iter_mut() {
        let earlier = between.iter().copied().filter(|_| !keyspace.is_base);
        let cuts = earlier.chain([cut]);
        keyspace.cuts =
            pack_cuts(cuts.filter_map(|one| Some((one.wall_ms, one.points(&keyspace.settings)?))));
    }
    let summary = |one: &Cut| {
        // A base has no earlier versions, so it can be restored only to the backup's own cut.
        let restorable = keyspaces.iter().filter(|own| !own.is_base || one.wall_ms == cut.wall_ms);
        let (had, others): (Vec<_>, Vec<_>) =
            restorable.map(|own| &own.settings).partition(|own| one.points(own).is_some());
        let had: BTreeSet<u64> = had.into_iter().map(|own| own.id).collect();
        // A keyspace is *lacking* if it existed at the cut, but cannot be restored to it. `ids`
        // also has the keyspaces of this backup that the cut does not have.
        let existing = one.keyspaces.iter().map(|keyspace| &keyspace.settings);
        let lacking = existing.chain(&one.unavailable).filter(|it| !had.contains(&it.id));
        let ids: BTreeSet<u64> = lacking.clone().chain(others).map(|it| it.id).collect();
        let lacking = lacking.map(|keyspace| keyspace.name.clone()).collect();
        CutSummary { wall_ms: one.wall_ms, lacking, lacking_ids: ids.into_iter().collect() }
    };
    between.into_iter().chain([cut]).map(summary).collect()
}

fn points(spans: &[SpanBackup], revision: fn(&SpanBackup) -> u64) -> Vec<SpanPoint> {
    let point =
        |span: &SpanBackup| SpanPoint { span: span.span(), revision: revision(span), clock_ms: 0 };
    spans.iter().map(point).collect()
}
