//! Combines several backed-up states of one keyspace, so that a restore gets the newest data of
//! each shard.
//!
//! A shard owns a *span* of key hashes. A *salvage*, an emergency backup taken without a quorum,
//! may be newer than the last regular backup in some spans and older in others. For example, a
//! regular backup of 12:00 has the spans A and B at revisions 50 and 80. A salvage of 12:05 has
//! them at 60 and 70. The result takes A from the salvage and B from the regular backup, and
//! advances the clock of B by five minutes, so that its TTLs have kept running.
//!
//! A state (`KeyspaceLayers`) consists of:
//! * `layers`: the keyspace's data in a full backup, and in each incremental backup after it;
//! * `points`: for each span, the revision to restore, and the time by which its TTLs expire.
//!
//! No data is copied. Each layer is *narrowed*, so that it appears empty outside the spans chosen
//! from its state. All layers can then be read as if they were one full backup with increments.

use holdfast_model::Span;

use crate::catalog::{KeyspaceLayers, Layer};
use crate::format::{Run, SpanBackup, SpanPoint};
use crate::merge::{overlap, overlapping};

/// Returns the combined state. Each span of `parts` is taken from the source with the given index.
/// The spans cover the ring in order. The settings are those of the last source.
pub(crate) fn splice(sources: &[KeyspaceLayers], parts: &[(Span, usize)]) -> KeyspaceLayers {
    let wall_ms = parts.iter().map(|part| sources[part.1].wall_ms).max().unwrap_or_default();
    let mut points = Vec::new();
    for &(part, index) in parts {
        // `wall_ms` is the time of a state. TTLs have kept running since that of an older source.
        let passed_ms = wall_ms - sources[index].wall_ms;
        points.extend(sources[index].points.iter().filter_map(|point| {
            let clock_ms = point.clock_ms.saturating_add(passed_ms);
            Some(SpanPoint { span: overlap(point.span, part)?, clock_ms, ..*point })
        }));
    }
    let mut used: Vec<(usize, &KeyspaceLayers)> = sources.iter().enumerate().collect();
    used.retain(|(index, _)| parts.iter().any(|part| part.1 == *index));
    // Only the last layer may have versions later than the restored time, and only an increment has
    // such versions.
    used.sort_by_key(|(_, source)| source.layers.len());
    let mut layers = Vec::new();
    for (index, source) in used {
        for (at, layer) in source.layers.iter().enumerate() {
            layers.push(narrowed(layer, parts, index, at + 1 == source.layers.len()));
        }
    }
    let settings = sources.last().expect("there is a source").settings.clone();
    KeyspaceLayers { settings, wall_ms, points, layers }
}

/// Returns a layer that is empty outside the parts of `source`. Only the last layer of a source
/// keeps its leases and users.
fn narrowed(layer: &Layer, parts: &[(Span, usize)], source: usize, is_last: bool) -> Layer {
    let mut spans = Vec::new();
    for &(part, index) in parts {
        for whole in overlapping(layer, part) {
            let span = overlap(whole.span(), part).expect("they overlap");
            let mut kept = if index == source { whole.clone() } else { SpanBackup::default() };
            (kept.start, kept.end) = (span.start, span.end);
            if !is_last {
                // A `Run` is a sorted sequence of stored records, and the default one is empty.
                (kept.leases, kept.auth) = (Run::default(), Run::default());
            }
            if span != whole.span() {
                // The stored records cover the whole span. Marking all of them as *shared* makes
                // readers skip those outside this part.
                kept.versions.shared_records = kept.versions.records;
                kept.leases.shared_records = kept.leases.records;
            }
            spans.push(kept);
        }
    }
    // The backup's ID, and the files that hold its records.
    let (backup, objects) = (layer.backup.clone(), layer.objects.clone());
    Layer { backup, wall_ms: layer.wall_ms, spans, objects }
}
