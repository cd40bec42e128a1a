//! Refills one range (shard) from backups, after a recovery from the loss of a quorum has left it
//! empty and *suspended* (rejecting clients).
//!
//! The range gets the newest data of its *span*, the arc of the hash ring that it owns. The *store*
//! (the backup directory or bucket, which the `Catalog` lists) has two kinds of such data. A *cut*
//! is a consistent state that a regular backup has recorded. A *salvage* is a backup that was read
//! from remaining replicas without a quorum, and can lack some spans.
//!
//! For example, the last cut has the span at revision 500, and a later salvage has its lower half
//! at revision 620. The lower half is then taken from the salvage, and the upper half from the cut.
//! After the import, the range is verified, *advanced* (its revision is raised above 620), and
//! *resumed* (it admits clients again).
//!
//! `RestoreSources` is a cut with its salvages, and a `Snapshot` reads one keyspace from them.

use holdfast_client::Client;
use holdfast_model::Span;
use holdfast_wire::v1::{AdvanceRequest, FillRequest};

use super::Observer;
use super::cursor::{Cursor, RestoreId};
use super::fill::{BATCH, Fill};
use super::target::TargetRange;
use crate::catalog::{BackupCut, Catalog};
use crate::merge::overlap;
use crate::newest::{BackupSearch, RestoreSources};
use crate::verdict::KeyspaceState;
use crate::{Error, Result, Snapshot};

/// The backup that a range is refilled from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeSource {
    /// The ID of the backup.
    pub backup: String,
    /// The time of its cut.
    pub wall_ms: u64,
    /// The highest revision among `parts`.
    pub revision: u64,
    /// The lowest one. It differs if the span had several ranges, and is 0 if a part is missing.
    pub revision_min: u64,
    /// The pieces of the span that were separate ranges in the backup, in ring order. Each has its
    /// revision, or `None` if the store lacks it.
    pub parts: Vec<(Span, Option<u64>)>,
    /// The damage for which newer backups were skipped, which [`Catalog::allowing_partial`]
    /// permits.
    pub skipped: Vec<Error>,
    /// A hash that identifies the cut and the salvages that are combined with it.
    pub hash: u64,
}

impl RangeSource {
    /// Returns the newest data of `span` in a keyspace, or `None` if the store has none. It checks
    /// that the objects exist, and needs no cluster.
    ///
    /// # Errors
    /// The store cannot be read. Without [`Catalog::allowing_partial`], also if the newest data is
    /// damaged.
    pub async fn find(catalog: &Catalog, keyspace_id: u64, span: Span) -> Result<Option<Self>> {
        Ok(newest(catalog, keyspace_id, span).await?.map(|found| found.source))
    }

    /// Returns the same as [`RangeSource::find`], after it has read all that data.
    ///
    /// # Errors
    /// As for [`RangeSource::find`].
    pub async fn read_back(
        catalog: &Catalog,
        keyspace_id: u64,
        span: Span,
    ) -> Result<Option<Self>> {
        let Some(found) = newest(catalog, keyspace_id, span).await? else { return Ok(None) };
        if let Err(error) = found.snapshot.read_back(span).await {
            let _ = catalog.record_damage(&error).await;
            return Err(error);
        }
        Ok(Some(found.source))
    }

    /// Returns whether this has all writes of a replica of the span at `revision`, and more. A
    /// recovery raises the revision of a range above all that its lost replicas can reach.
    pub fn is_newer_than(&self, revision: u64) -> bool {
        self.revision > revision && self.revision_min >= revision
    }
}

/// The data of a span.
struct SpanData {
    source: RangeSource,
    snapshot: Snapshot,
}

impl SpanData {
    async fn open(
        catalog: &Catalog,
        sources: &RestoreSources<'_>,
        id: u64,
        span: Span,
    ) -> Result<Self> {
        let snapshot = sources.open(catalog, id).await?;
        let parts = KeyspaceState::of(&snapshot, <_>::default()).spans.into_iter();
        let parts: Vec<_> = parts.filter_map(|(all, at)| Some((overlap(all, span)?, at))).collect();
        let revisions = parts.iter().map(|(_, revision)| revision.unwrap_or(0));
        let last = sources.salvages.iter().max_by_key(|salvage| salvage.cut.wall_ms);
        // The newest salvage, or else the cut that the salvages build on.
        let BackupCut { backup, cut } = last.unwrap_or(&sources.base);
        let source = RangeSource {
            backup: backup.summary.id.clone(),
            wall_ms: cut.wall_ms,
            revision: revisions.clone().max().unwrap_or(0),
            revision_min: revisions.min().unwrap_or(0),
            parts,
            skipped: Vec::new(),
            hash: sources.hash(),
        };
        Ok(Self { source, snapshot })
    }
}

/// Fills a suspended, empty range from the `chosen` source or else the newest one, verifies it,
/// advances it past the backup, and resumes it. Returns the backup and the number of keys, or
/// `None` if the range is in service already; nothing is changed then.
///
/// # Errors
/// [`Error::Invalid`] if the cluster has no such range or the store no backup of it, or if its
/// keyspace is suspended. After any error the range stays suspended, and another call continues
/// with the same backup.
pub async fn fill_range(
    client: &Client,
    catalog: &Catalog,
    range_id: u64,
    chosen: Option<&RangeSource>,
    observer: &dyn Observer,
) -> Result<Option<(RangeSource, u64)>> {
    let backups = client.backups();
    let map = backups.current_map().await?;
    let range = map.ranges.iter().find(|range| range.id == range_id);
    let range = range.ok_or_else(|| Error::Invalid(format!("there is no range {range_id}")))?;
    let span = Span { start: range.start, end: range.end };
    let target = TargetRange { id: range_id, keyspace_id: range.keyspace_id, span };
    let state = target.probe(&backups).await?;
    if !state.suspended {
        return Ok(None);
    }
    // The range stores its import position (cursor). There, `restore.cut` is the hash of the
    // sources that an earlier attempt has used.
    let begun = Cursor::decode(state.cursor).map(|cursor| cursor.restore.cut);
    if let Some((hash, chosen)) = begun.zip(chosen).filter(|(hash, chosen)| *hash != chosen.hash)
        && !is_as_good(catalog, hash, target, chosen).await
    {
        return Err(Error::Invalid(format!(
            "range {range_id} is partly filled from a backup that is now unreadable or outdated; \
             repair the store, or put the waiting ranges into service as they are with \
             --allow-partial in place of --from, and then get their keys with `holdfast restore \
             --keyspace`"
        )));
    }
    let found = match begun.or(chosen.map(|source| source.hash)) {
        None => newest(catalog, target.keyspace_id, span).await?,
        Some(hash) => match RestoreSources::find(catalog, hash) {
            None => None,
            Some(sources) => {
                Some(SpanData::open(catalog, &sources, target.keyspace_id, span).await?)
            }
        },
    };
    let Some(SpanData { source, snapshot }) = found else {
        let store = catalog.archive().store().location();
        return Err(Error::Invalid(format!("{store} has no backup to fill range {range_id} from")));
    };
    let fill = Fill {
        ranges: &backups,
        snapshot: &snapshot,
        restore: RestoreId { command: 0, cut: source.hash, base: range_id },
        shift_ttls: false,
        batch: BATCH,
        name: &snapshot.settings().name,
        observer,
    };
    let keys = fill.run(&[target]).await?.keys;
    backups.advance(AdvanceRequest { range_id, above: source.revision }).await?;
    // Nodes with an old map would accept writes in a keyspace that has been replaced meanwhile.
    let keyspaces = backups.current_map().await?.keyspaces;
    if let Some(found) = keyspaces.iter().find(|one| one.id == target.keyspace_id && one.suspended)
    {
        return Err(Error::Invalid(format!(
            "range {range_id} is filled but stays suspended, because its keyspace {:?} is",
            found.name
        )));
    }
    backups.resume(FillRequest { range_id }).await?;
    Ok(Some((source, keys)))
}

/// Returns whether the sources with `hash` are sound, and not older than `chosen`.
async fn is_as_good(
    catalog: &Catalog,
    hash: u64,
    target: TargetRange,
    chosen: &RangeSource,
) -> bool {
    let Some(sources) = RestoreSources::find(catalog, hash) else { return false };
    let opened = SpanData::open(catalog, &sources, target.keyspace_id, target.span).await;
    let Ok(SpanData { source, snapshot }) = opened else { return false };
    source.revision >= chosen.revision
        && source.revision_min >= chosen.revision_min
        && snapshot.read_back(target.span).await.is_ok()
}

async fn newest(catalog: &Catalog, keyspace_id: u64, span: Span) -> Result<Option<SpanData>> {
    let has_keyspace = |backup_cut: &BackupCut<'_>| {
        backup_cut.backup.summary.scope.prefix.is_empty()
            && backup_cut.keyspaces().iter().any(|keyspace| keyspace.id == keyspace_id)
    };
    let mut search = BackupSearch {
        catalog,
        is_wanted: &|keyspace| keyspace.id == keyspace_id,
        span,
        wants_system_range: false,
        at_ms: u64::MAX,
        may_skip: catalog.allows_partial(),
        skipped: Vec::new(),
    };
    let Some(base) = search.base(&has_keyspace).await? else { return Ok(None) };
    let sources = search.with_salvages(base, b"").await?;
    let mut found = SpanData::open(catalog, &sources, keyspace_id, span).await?;
    found.source.skipped = search.skipped;
    Ok(Some(found).filter(|found| found.source.parts.iter().any(|part| part.1.is_some())))
}
