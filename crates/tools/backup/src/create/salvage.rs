//! A *salvage*: a backup of whatever the reachable nodes still have, when there is no quorum.
//!
//! A normal backup reads all ranges (shards) at one consistent state, a *cut*, which needs their
//! leaders. A salvage instead reads each range's *span* of key hashes from the replica with the
//! highest applied index. It changes nothing in the cluster.
//!
//! For example, only node 1 is left. Its replica of range 7 was up to date, that of range 8 was a
//! minute behind, and it has none of range 9. The backup has the first two as of different times,
//! and marks the third as missing. The result's `verdict` lists the data that is known to be
//! missing or outdated.
//!
//! A `Job` has the backup's settings, its `source` (the cluster) and its `archive` (the
//! destination). A `Copier` writes the data.

use std::cmp::Reverse;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use holdfast_model::{NodeId, SYSTEM_KEYSPACE, Span};
use holdfast_wire::v1::{
    BackupPart, BackupReadRequest, ExportUsersResponse, Keyspace, MapResponse, Range,
    StatusResponse, SuspensionCause,
};

use super::claim::unless_stopped;
use super::copy::{Copier, ReadParams, SPANS_IN_FLIGHT};
use super::cut::{Cut, covers_ring};
use super::plan;
use super::steps::REMOTE_LEASES_CLUSTER_VERSION;
use super::{Created, Event, Job, malformed};
use crate::catalog::Catalog;
use crate::format::{CutSummary, KeyspaceBackup, Manifest, SpanBackup, SpanPoint, pack_cuts};
use crate::verdict::{Gap, GapKind};
use crate::{Error, Result};

/// The state of the cluster as the reachable nodes know it.
struct ClusterView {
    map: MapResponse,
    statuses: Vec<StatusResponse>,
    /// Holds only the time and the identity of the cluster, and no revisions of spans.
    cut: Cut,
}

impl Job {
    /// Copies whatever the reachable nodes have into a full backup that no incremental backup can
    /// build on. The nodes that are known to be `lost` are not waited for.
    ///
    /// # Errors
    /// As for [`Job::create`].
    pub async fn salvage(
        &self,
        lost: &[NodeId],
        stop: impl Future<Output = ()> + Send,
    ) -> Result<Created> {
        let started = self.clock.monotonic();
        let mut stop = std::pin::pin!(stop);
        let view = unless_stopped(&mut stop, self.fetch_view(lost)).await?;
        let id = self.new_id(view.cut.wall_ms);
        let full_because = Some("it is a salvage".to_owned());
        self.observer.event(Event::Started { id: id.clone(), full_because });
        let copier = Copier::new(self, format!("{}/{id}", view.cut.cluster));
        let manifest = unless_stopped(stop, self.salvage_all(&copier, &view, &id)).await;
        let manifest = self.commit(&copier, manifest).await?;
        self.warn_of_secrets(&manifest, None);
        let elapsed = self.clock.monotonic() - started;
        let mut created = Created::of(&manifest, false, elapsed);
        let map = &view.map;
        if let Some(newer) = view.statuses.iter().find(|one| one.map_revision > map.revision) {
            let text = format!(
                "node {} has a newer cluster map than node {}, so recent keyspaces or settings \
                 may be left out; to include them, give only its address in --endpoints",
                newer.node_id, map.node_id
            );
            created.verdict.add(Gap::new(GapKind::Outdated, text));
        }
        Ok(created)
    }

    async fn fetch_view(&self, lost: &[NodeId]) -> Result<ClusterView> {
        let mut map = self.source.map().await?;
        let cluster = self.check_scope(&map)?;
        map.nodes.retain(|node| !lost.contains(&NodeId(node.id)));
        let mut requests = Vec::new();
        for node in &map.nodes {
            requests.push(self.source.status(NodeId(node.id)));
        }
        let mut statuses = Vec::new();
        let mut failure = malformed("the cluster map has no nodes");
        for (node, status) in map.nodes.iter().zip(join_all(requests).await) {
            match status {
                Ok(status) if status.cluster_id == map.cluster_id => statuses.push(status),
                Ok(_) => self.warn(format!("node {} is left out: it has lost its data", node.id)),
                Err(error) => {
                    self.warn(format!("node {} is left out: {error}", node.id));
                    failure = error.into();
                }
            }
        }
        if statuses.is_empty() {
            return Err(failure);
        }
        // The cluster map may have changed while the statuses were requested.
        if statuses.iter().any(|status| status.map_revision > map.revision) {
            map = self.source.map().await?;
        }
        let (wall_ms, system_revision) = (self.wall_ms(), map.revision);
        Ok(ClusterView {
            map,
            statuses,
            cut: Cut { cluster, wall_ms, system_revision, ..Cut::default() },
        })
    }

    async fn salvage_all(
        &self,
        copier: &Copier<'_>,
        view: &ClusterView,
        id: &str,
    ) -> Result<Manifest> {
        let mut chosen: Vec<&Keyspace> = view.map.keyspaces.iter().collect();
        chosen.retain(|keyspace| match self.scope.keyspaces.as_slice() {
            // A suspended keyspace rejects clients. Keep it if a restored one has taken its name
            // (`original_name`), but not if a restore is still importing its data.
            [] if keyspace.suspended => !keyspace.original_name.is_empty(),
            [] => keyspace.name != SYSTEM_KEYSPACE,
            names => names.contains(&keyspace.name),
        });
        chosen.sort_by_key(|keyspace| &keyspace.name);
        let spans: usize = chosen.iter().map(|keyspace| view.ranges(keyspace).len()).sum();
        copier.report(|progress| progress.spans = spans as u64);
        let users = self.salvage_users().await;
        let mut keyspaces = Vec::new();
        for settings in chosen {
            keyspaces.push(salvage_keyspace(copier, view, settings).await?);
        }
        if keyspaces.iter().flat_map(|keyspace| &keyspace.spans).all(|span| span.is_missing) {
            let text = "no reachable node can provide any range; nothing was salvaged";
            return Err(holdfast_client::Error::Unavailable(text.to_owned()).into());
        }
        let mut summary = self.summary(id, &view.cut);
        summary.is_salvage = true;
        // `recoveries` counts the cluster's recoveries from a lost majority. `rollbacks` counts the
        // times that an operator has accepted its rollback to a state older than its backups. A
        // salvage is often older too, but that is no rollback, so the count stays the same.
        let catalog = Catalog::load(&self.archive, &summary.cluster).await?;
        summary.recoveries = view.map.recoveries;
        summary.rollbacks = catalog.lineage_of(summary.recoveries).rollbacks;
        summary.cuts = vec![CutSummary { wall_ms: view.cut.wall_ms, ..CutSummary::default() }];
        let has_remote_leases = plan::has_leases_and_spans(&keyspaces, None)
            && view.statuses.iter().any(|it| it.cluster_version >= REMOTE_LEASES_CLUSTER_VERSION);
        self.finish(copier, summary, keyspaces, users, has_remote_leases).await
    }

    async fn salvage_users(&self) -> Option<ExportUsersResponse> {
        if !self.scope.keyspaces.is_empty() {
            return None;
        }
        // `true`: the node responds from its own copy, without a quorum.
        let users = self.export_users(true).await;
        users
            .inspect_err(|error| self.warn(format!("cannot read the users and tenants: {error}")))
            .ok()
    }
}

impl ClusterView {
    /// Returns the ranges of a keyspace by position.
    fn ranges(&self, keyspace: &Keyspace) -> Vec<&Range> {
        let mut ranges: Vec<&Range> = self.map.ranges.iter().collect();
        ranges.retain(|range| range.keyspace_id == keyspace.id);
        ranges.sort_by_key(|range| range.start);
        ranges
    }

    /// Returns the nodes to try for the keys of `range` from the position `start` on, best first.
    fn sources(&self, range: &Range, start: u64) -> Vec<u64> {
        let child = range.child.as_deref().filter(|_| start != range.start);
        // A node that lacks the split has the keys in the parent, or in an earlier ancestor.
        let ancestors = self.map.ranges.iter().rev().filter(|other| {
            let is_before = other.keyspace_id == range.keyspace_id && other.start < range.start;
            range.epoch > 1 && is_before && may_have_included(other.start, range.start)
        });
        let mut nodes = Vec::new();
        for node in child.into_iter().chain([range]).chain(ancestors).flat_map(|r| self.holders(r))
        {
            if !nodes.contains(&node) {
                nodes.push(node);
            }
        }
        nodes
    }

    /// Returns the nodes that have data of a range, best first. Only committed entries are applied,
    /// so the indexes of different replicas can be compared.
    fn holders(&self, range: &Range) -> Vec<u64> {
        let mut holders = Vec::new();
        for status in &self.statuses {
            let replicas = status.replicas.iter().filter(|replica| replica.range_id == range.id);
            // A range that awaits its backup has a high revision, but not its keys.
            let replicas =
                replicas.filter(|one| one.cause_of_suspension() != SuspensionCause::Recovery);
            holders.extend(replicas.filter(|replica| replica.applied_index > 0).map(|replica| {
                (!replica.failure.is_empty(), Reverse(replica.applied_index), status.node_id)
            }));
        }
        holders.sort_unstable();
        holders.into_iter().map(|holder| holder.2).collect()
    }
}

/// Whether a span that began at `start` can have included `position` before it was halved.
fn may_have_included(start: u64, position: u64) -> bool {
    (start ^ position).checked_shr(start.trailing_zeros()).unwrap_or(0) == 0
}

async fn salvage_keyspace(
    copier: &Copier<'_>,
    view: &ClusterView,
    settings: &Keyspace,
) -> Result<KeyspaceBackup> {
    let ranges = view.ranges(settings);
    if !covers_ring(ranges.iter().map(|range| Span { start: range.start, end: range.end })) {
        return Err(malformed("the ranges in the cluster map do not cover a keyspace"));
    }
    let empty = KeyspaceBackup { settings: settings.clone(), is_base: true, ..Default::default() };
    let mut copies = Vec::new();
    for range in ranges {
        copies.push(salvage_range(copier, view, &empty, range));
    }
    let mut copies = stream::iter(copies).buffer_unordered(SPANS_IN_FLIGHT);
    let mut found = Vec::new();
    while let Some(copied) = copies.next().await {
        found.extend(copied?);
        copier.report(|progress| progress.spans_done += 1);
    }
    found.sort_by_key(|(span, _)| span.start);
    let (spans, points): (Vec<SpanBackup>, Vec<SpanPoint>) = found.into_iter().unzip();
    let cuts = pack_cuts([(view.cut.wall_ms, points.as_slice())]);
    Ok(KeyspaceBackup { spans, cuts, ..empty.clone() })
}

/// Copies the span that the map gives `range`. That takes several ranges if it has split since.
async fn salvage_range(
    copier: &Copier<'_>,
    view: &ClusterView,
    keyspace: &KeyspaceBackup,
    range: &Range,
) -> Result<Vec<(SpanBackup, SpanPoint)>> {
    let mut found = Vec::new();
    let mut start = range.start;
    loop {
        let rest = SpanBackup { start, end: range.end, ..SpanBackup::default() };
        let (spans, clock_ms) = salvage_first(copier, view, keyspace, range, rest).await?;
        // The clock of a range without a leader does not advance, which must not prolong TTLs.
        let clock_ms = clock_ms.max(view.cut.wall_ms);
        start = spans.iter().max_by_key(|span| span.start).map_or(range.end, |span| span.end);
        for span in spans {
            let point = SpanPoint { span: span.span(), revision: span.upto, clock_ms };
            found.push((span, point));
        }
        if start == range.end {
            return Ok(found);
        }
    }
}

/// Copies the first part of `span` from the best node that has it, or returns all as missing.
async fn salvage_first(
    copier: &Copier<'_>,
    view: &ClusterView,
    keyspace: &KeyspaceBackup,
    range: &Range,
    span: SpanBackup,
) -> Result<(Vec<SpanBackup>, u64)> {
    let part = if span.start == range.start { "" } else { "a part that was split from " };
    let name = format!("{part}range {} of keyspace {:?}", range.id, keyspace.settings.name);
    for salvage_node_id in view.sources(range, span.start) {
        let params = ReadParams { salvage_node_id, ..ReadParams::of(keyspace) };
        match salvage_replica(copier, params, span.clone()).await {
            Err(Error::Cluster(error)) => {
                copier.job.warn(format!("node {salvage_node_id} cannot provide {name}: {error}"));
            }
            copied => return copied,
        }
    }
    Ok((vec![SpanBackup { is_missing: true, ..span }], 0))
}

/// Copies as much of `span` as one replica has, at its newest revision, and returns that with the
/// replica's clock.
async fn salvage_replica(
    copier: &Copier<'_>,
    params: ReadParams,
    span: SpanBackup,
) -> Result<(Vec<SpanBackup>, u64)> {
    let probe = BackupReadRequest {
        keyspace_id: params.keyspace_id,
        start: span.start,
        end: span.end,
        part: BackupPart::Leases.into(),
        bytes_max: 1,
        salvage_node_id: params.salvage_node_id,
        ..BackupReadRequest::default()
    };
    let page = copier.read(probe).await?;
    let (upto, clock_ms) = (page.upto, page.header.map_or(0, |header| header.clock_ms));
    let is_shorter = page.end != span.start && span.span().contains(page.end);
    let end = if is_shorter { page.end } else { span.end };
    Ok((copier.span(params, SpanBackup { since: upto, upto, end, ..span }).await?, clock_ms))
}
