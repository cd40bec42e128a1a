//! Refills one range that has lost all its replicas, from the last backup of its keyspace.

use std::collections::BTreeSet;

use holdfast_client::Client;
use holdfast_model::Span;
use holdfast_wire::v1::{AdvanceRequest, FillRequest};

use super::cursor::{Cursor, RestoreId};
use super::fill::{BATCH, Fill};
use super::target::Target;
use super::{Observer, plan, select};
use crate::catalog::{Catalog, Moment};
use crate::merge::overlap;
use crate::{Error, Result, Snapshot};

/// The backup that a range is refilled from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeSource {
    /// The ID of the backup.
    pub backup: String,
    /// The time of its cut.
    pub wall_ms: u64,
    /// The revision of the span at that cut.
    pub revision: u64,
}

impl RangeSource {
    /// Returns the last backup that has all keys of `span` in a keyspace, or `None` if there is
    /// none. It checks that the objects exist, and needs no cluster.
    ///
    /// # Errors
    /// A manifest or an object of that backup is missing or damaged, or the store cannot be read.
    pub async fn find(catalog: &Catalog, keyspace_id: u64, span: Span) -> Result<Option<Self>> {
        let Some((moment, snapshot)) = last(catalog, keyspace_id, span).await? else {
            return Ok(None);
        };
        plan::check_objects(&snapshot, &mut BTreeSet::new()).await?;
        Ok(Some(Self::of(moment, &snapshot, span)))
    }

    fn of(moment: Moment<'_>, snapshot: &Snapshot, span: Span) -> Self {
        let points = snapshot.points().iter().filter(|point| overlap(point.span, span).is_some());
        Self {
            backup: moment.backup.summary.id.clone(),
            wall_ms: moment.cut.wall_ms,
            revision: points.map(|point| point.revision).max().unwrap_or(0),
        }
    }
}

/// Fills a suspended, empty range with its span from the last backup, verifies it, advances it past
/// `above` and the backup, and resumes it. Returns the backup and the number of keys, or `None` if
/// the range is in service already; nothing is changed then.
///
/// # Errors
/// [`Error::Invalid`] if the cluster has no such range or the store no backup of it, or if its
/// keyspace is suspended. After any error the range stays suspended, and another call continues
/// with the same backup.
pub async fn fill_range(
    client: &Client,
    catalog: &Catalog,
    range_id: u64,
    above: u64,
    observer: &dyn Observer,
) -> Result<Option<(RangeSource, u64)>> {
    let backups = client.backups();
    let map = backups.current_map().await?;
    let range = map.ranges.iter().find(|range| range.id == range_id);
    let range = range.ok_or_else(|| Error::Invalid(format!("there is no range {range_id}")))?;
    let span = Span { start: range.start, end: range.end };
    let target = Target { id: range_id, keyspace_id: range.keyspace_id, span };
    let state = target.probe(&backups).await?;
    if !state.suspended {
        return Ok(None);
    }
    let found = match Cursor::decode(state.cursor) {
        None => last(catalog, target.keyspace_id, span).await?,
        Some(cursor) => match select::find_cut(catalog, cursor.restore.cut) {
            None => None,
            Some(cut) => Some((cut, Snapshot::open(catalog, cut, target.keyspace_id).await?)),
        },
    };
    let Some((moment, snapshot)) = found else {
        let store = catalog.archive().store().location();
        return Err(Error::Invalid(format!("{store} has no backup to fill range {range_id} from")));
    };
    let fill = Fill {
        ranges: &backups,
        snapshot: &snapshot,
        restore: RestoreId { command: 0, cut: select::cut_hash(moment), base: range_id },
        shift_ttls: false,
        batch: BATCH,
        name: &snapshot.settings().name,
        observer,
    };
    let keys = fill.run(&[target]).await?;
    let source = RangeSource::of(moment, &snapshot, span);
    backups.advance(AdvanceRequest { range_id, above: above.max(source.revision) }).await?;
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

/// Opens the last backup that has all keys of `span`. A salvage lacks the spans that it is needed
/// for most.
async fn last(
    catalog: &Catalog,
    keyspace_id: u64,
    span: Span,
) -> Result<Option<(Moment<'_>, Snapshot)>> {
    let has_keyspace = |moment: &Moment<'_>| {
        moment.backup.summary.scope.prefix.is_empty()
            && moment.keyspaces().iter().any(|keyspace| keyspace.id == keyspace_id)
    };
    let mut at_ms = Some(u64::MAX);
    while let Some(latest_ms) = at_ms {
        let Some(moment) = catalog.last_moment(latest_ms, has_keyspace)? else { break };
        let snapshot = Snapshot::open(catalog, moment, keyspace_id).await?;
        if snapshot.missing_spans().iter().all(|missing| overlap(*missing, span).is_none()) {
            return Ok(Some((moment, snapshot)));
        }
        at_ms = moment.cut.wall_ms.checked_sub(1);
    }
    Ok(None)
}
