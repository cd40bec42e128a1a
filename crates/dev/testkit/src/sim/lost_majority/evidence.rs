//! Determines which writes must survive the recovery from a lost majority, and checks that they do.
//!
//! The remaining replicas are inspected directly, so the result does not depend on the recovery's
//! own view of them. A *survivor* is the replica from which a range is rebuilt. A *share* is a key
//! that a transaction across ranges has written.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use holdfast_client::RecoveryPlan;
use holdfast_journal::LogPosition;
use holdfast_kv::{At, ScanRequest};
use holdfast_model::{RangeId, Revision, Span, position};
use holdfast_replica::HostedReplica;

use super::clients::{History, KEY_BYTES, PREFIX};
use super::replicas;
use crate::sim::cluster::{Cluster, Violation};
use crate::sim::load::KEYSPACE;
use crate::sim::splits::newest_map;

/// Revisions from this one on were handed out after a recovery, which continues at the wall time.
pub(super) const RECOVERED_FROM: Revision = Revision(1 << 40);

/// The remaining replicas of the clients' ranges, before the recovery.
pub(super) struct Evidence {
    spans: BTreeMap<RangeId, Span>,
    /// The end of each range's newest log, and the keys that this replica has applied or logged.
    newest: BTreeMap<RangeId, (Option<LogPosition>, BTreeSet<String>)>,
    /// The span that was being split. Either half may have lost writes, whatever the other kept.
    splitting: Option<Span>,
}

impl Evidence {
    pub(super) fn collect(
        cluster: &Cluster,
        remaining: &[usize],
        splitting: Option<Span>,
    ) -> Result<Self, Violation> {
        let mut evidence = Self { spans: BTreeMap::new(), newest: BTreeMap::new(), splitting };
        let map = newest_map(cluster);
        let ranges = map.ranges_of(KEYSPACE).unwrap_or_default();
        evidence.spans.extend(ranges.iter().map(|range| (range.id, range.span)));
        for node in remaining.iter().filter_map(|machine| cluster.node(*machine)) {
            let hosted = node.registry().hosted();
            for hosted in hosted.values().filter(|h| h.descriptor.keyspace == KEYSPACE) {
                let last = hosted.journal.log_state(hosted.group).last;
                let newest = evidence.newest.entry(hosted.group.range).or_default();
                if last > newest.0 {
                    // An entry after a split may name a key that its range no longer has.
                    let is_split =
                        splitting.is_some_and(|span| span.contains(hosted.range.span.start));
                    *newest = (last, keys_of(hosted, !is_split)?);
                }
            }
        }
        Ok(evidence)
    }

    /// Whether every range has one of `keys`.
    pub(super) fn is_covered_by<'a>(&self, keys: impl Iterator<Item = &'a String>) -> bool {
        keys.map(|key| self.range_of(key)).collect::<BTreeSet<_>>().len() == self.spans.len()
    }

    fn range_of(&self, key: &str) -> RangeId {
        let mut spans = self.spans.iter();
        let found = spans.find(|(_, span)| span.contains(position(key.as_bytes())));
        *found.expect("the spans cover the ring").0
    }

    /// Whether the recovery must keep the write of `key` at `revision`.
    fn is_kept(&self, plan: &RecoveryPlan, range: RangeId, key: &str, revision: Revision) -> bool {
        let is_split = self.splitting.is_some_and(|span| span.contains(position(key.as_bytes())));
        let planned = plan.ranges.iter().find(|planned| planned.range == range);
        let is_promised = planned.is_none_or(|planned| {
            planned.is_lossless || Some(revision) <= planned.survivor.map(|it| it.revision)
        });
        revision >= RECOVERED_FROM || (is_promised && !is_split)
    }

    /// Checks the recovered cluster, and the history of its clients.
    pub(super) fn check(
        &self,
        cluster: &Cluster,
        plan: &RecoveryPlan,
        history: &History,
    ) -> Result<(), Violation> {
        if let Some(pair) = history.tokens.windows(2).find(|pair| pair[0] >= pair[1]) {
            return Err(Violation(format!("fencing token {} follows {}", pair[1], pair[0])));
        }
        let mut revisions = BTreeSet::new();
        let mut lost = 0;
        for (key, origin, revision) in &history.writes {
            let range = owner(cluster, key)?;
            if !revisions.insert((origin, revision)) {
                return Err(Violation(format!("{origin} has handed out {revision:?} twice")));
            }
            let planned = plan.ranges.iter().find(|planned| planned.range == range);
            let is_kept = self.is_kept(plan, range, key, *revision);
            let found = revision_of(cluster, range, key)?;
            // The survivor may have logged a write as an isolated leader, before the lost nodes
            // acknowledged its retry at another revision. Logs are not read during a split.
            let may_differ = self.splitting.is_some_and(|it| it.contains(position(key.as_bytes())))
                || self.newest.get(&range).is_some_and(|(_, keys)| keys.contains(key));
            if found != Some(*revision) && (is_kept || (found.is_some() && !may_differ)) {
                return Err(Violation(format!("{key} of {revision:?} is {found:?}: {planned:?}")));
            }
            lost += usize::from(found.is_none());
        }
        for (key, revision) in &history.shares {
            let range = owner(cluster, key)?;
            let found = revision_of(cluster, range, key)?;
            // A share whose finish was lost may be written again, at another revision.
            if found != *revision && revision.is_none_or(|at| self.is_kept(plan, range, key, at)) {
                return Err(Violation(format!("{key} of {revision:?} is {found:?} in {range}")));
            }
        }
        for (range, (_, keys)) in &self.newest {
            let is_forced = plan.ranges.iter().any(|planned| planned.range == *range);
            // The child of a split that is not published is in no map.
            for key in keys.iter().filter(|_| is_forced || !self.spans.contains_key(range)) {
                if revision_of(cluster, owner(cluster, key)?, key)?.is_none() {
                    return Err(Violation(format!("{key} was in the newest log of {range}")));
                }
            }
        }
        let (forced, written) = (plan.ranges.len(), history.writes.len());
        cluster.say(format_args!("{forced} ranges recovered; {lost} of {written} writes lost"));
        Ok(())
    }
}

/// Returns the range that has `key` now. A child has it as soon as it is seeded.
fn owner(cluster: &Cluster, key: &str) -> Result<RangeId, Violation> {
    let (map, position) = (newest_map(cluster), position(key.as_bytes()));
    let range = map.lookup(KEYSPACE, position).map_err(|error| Violation(error.to_string()))?;
    let is_seeded = |id| replicas(cluster, id).any(|hosted| hosted.range_config().is_some());
    let child = range.child.as_ref().filter(|c| c.span.contains(position) && is_seeded(c.id));
    Ok(child.map_or(range.id, |child| child.id))
}

/// Returns the keys that a replica has applied, and those in the rest of its log if `with_log`.
fn keys_of(hosted: &HostedReplica, with_log: bool) -> Result<BTreeSet<String>, Violation> {
    let failed = |error: &dyn std::fmt::Display| Violation(format!("{hosted:?}: {error}"));
    let text = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
    let reader = hosted.replica.reader();
    let mut keys = BTreeSet::new();
    let mut request = reader.range_config().map(|_| ScanRequest::new(PREFIX, "x"));
    while let Some(next) = &request {
        let page = reader.scan(next).map_err(|error| failed(&error))?;
        keys.extend(page.entries.iter().map(|entry| text(&entry.key)));
        request = page.resume.map(|start| ScanRequest::new(start, "x"));
    }
    let last = hosted.journal.log_state(hosted.group).last.map_or(0, |last| last.index);
    for index in (reader.point().index.0 + 1..=last).filter(|_| with_log) {
        let read = hosted.journal.read(hosted.group, index..index + 1, 1);
        for entry in read.map_err(|error| failed(&error))? {
            let logged = entry.payload.windows(KEY_BYTES);
            keys.extend(logged.filter(|key| key.starts_with(PREFIX.as_bytes())).map(text));
        }
    }
    Ok(keys)
}

/// Returns the revision of `key` in the replica of `range` that has applied most.
fn revision_of(
    cluster: &Cluster,
    range: RangeId,
    key: &str,
) -> Result<Option<Revision>, Violation> {
    let hosted = replicas(cluster, range).max_by_key(|h| h.replica.reader().point().index);
    let hosted = hosted.ok_or_else(|| Violation(format!("{range} has no replica")))?;
    let found = hosted.replica.reader().get(&Bytes::copy_from_slice(key.as_bytes()), At::Current);
    let found = found.map_err(|error| Violation(format!("{range} cannot be read: {error}")))?;
    Ok(found.map(|entry| entry.revision))
}
