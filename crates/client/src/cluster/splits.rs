//! Cluster administration: the split settings of a keyspace, manual splits, and their progress.
//!
//! A *range* is a shard that owns a *span* (interval) of key hashes. A split halves that span, and
//! increases the range's *epoch*. A *keyspace* is a named set of keys, which is divided into
//! ranges. The *cluster map* lists them all.

use holdfast_model::{KeyspaceDescriptor, RangeEpoch, RangeId, Splits};
use holdfast_wire::v1;

use super::{Cluster, KeyspaceChanges, Moves, unreadable};
use crate::call::Kind;
use crate::error::Error;
use crate::method;

/// Changes to the way a keyspace splits. A field that is `None` leaves its setting unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SplitChanges {
    /// Whether the ranges split. [`Splits::Never`] withdraws the splits that have not begun.
    pub splits: Option<Splits>,
    /// The size of a range's files above which it splits automatically, at least 1 MiB. 0 restores
    /// the default of 10 GiB.
    pub range_bytes: Option<u64>,
    /// The number of ranges, from the current number to 4,096. The widest ranges split in the
    /// background until it is reached.
    pub ranges: Option<u32>,
}

/// A split that is requested or in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Split {
    /// The range that splits. It keeps its id and the lower half of its span.
    pub range: RangeId,
    /// The name of the range's keyspace.
    pub keyspace: String,
    /// The epoch of the range before the split.
    pub epoch: RangeEpoch,
    /// The range that takes the upper half, or `None` if the split has not begun.
    pub child: Option<RangeId>,
    /// The reason: `manual` (an operator's request), `ranges` (the keyspace has fewer than
    /// requested), `size` (its files are too large), `nodes` (it is too large to spread evenly over
    /// the nodes) or `load` (it keeps one thread busy while another is idle).
    pub cause: String,
    /// The time of the request or decision, in milliseconds since the Unix epoch.
    pub since_ms: u64,
}

impl Cluster {
    /// Sets whether the ranges of keyspaces created through this handle split. This includes the
    /// keyspace `default` that [`Cluster::init`] creates.
    ///
    /// By default, a keyspace that is created with a number of ranges keeps them. Any other one
    /// starts with one range and [`Splits::Auto`], if the cluster's version and the keyspace's kind
    /// allow splits.
    #[must_use]
    pub fn splits(mut self, splits: Splits) -> Self {
        self.splitting.splits = Some(splits);
        self
    }

    /// Sets the size of a range's files above which it splits automatically, for keyspaces created
    /// through this handle. It must be at least 1 MiB. The default is 0, which means 10 GiB.
    #[must_use]
    pub fn range_bytes(mut self, bytes: u64) -> Self {
        self.splitting.range_bytes = Some(bytes);
        self
    }

    /// Applies `changes` and `splitting` to the settings of a keyspace, in one step.
    ///
    /// Returns once the settings are stored. [`Cluster::moves_and_splits`] lists the splits.
    ///
    /// # Errors
    /// Returns the errors of [`Cluster::alter_keyspace_with`], and these:
    /// * [`Error::FailedPrecondition`] if the keyspace or cluster version does not allow splits.
    /// * [`Error::Unimplemented`] if the responding node runs an older version, which has applied
    ///   `changes` and ignored `splitting`.
    pub async fn alter_keyspace_with_splits(
        &self,
        name: &str,
        changes: KeyspaceChanges,
        splitting: SplitChanges,
    ) -> Result<KeyspaceDescriptor, Error> {
        let request = v1::AlterKeyspaceRequest {
            disown: false,
            name: name.to_owned(),
            history: changes.history.map(Into::into),
            quota_bytes: changes.quota_bytes,
            replication_factor: changes.replication_factor,
            limits: changes.limits.message().with_request_limits(self.request_limits),
            splits: splitting.splits.map(|splits| v1::Splits::from(splits).into()),
            range_bytes: splitting.range_bytes,
            ranges: splitting.ranges,
        };
        // Repeating the change has no further effect.
        let response = self.change(&method::KEYSPACE_ALTER, &request, Kind::Deduplicated).await?;
        let keyspace = self.descriptor(response.keyspace, "changed")?;
        splitting.confirm(keyspace, "changed")
    }

    /// Requests that `range` be split in the middle of its span.
    ///
    /// `epoch` is the epoch of the range that the caller has seen. If the range has split since
    /// then, nothing happens. `None` stands for its epoch in the current cluster map.
    ///
    /// Returns once the request is recorded. The split has finished when the cluster map shows the
    /// range with a higher epoch than [`Split::epoch`].
    ///
    /// # Errors
    /// * [`Error::UnknownKeyspace`] if no keyspace has the range.
    /// * [`Error::FailedPrecondition`] if the range cannot be split. The message gives the reason.
    /// * [`Error::Unimplemented`] if the responding node runs an older version.
    /// * [`Error::Unknown`] if the split may have been requested. Repeat the request with an epoch.
    pub async fn split_range(
        &self,
        range: RangeId,
        epoch: Option<RangeEpoch>,
    ) -> Result<Split, Error> {
        // A retry without an epoch might split the lower half again. So after an unknown outcome,
        // only a request with an epoch is resent (`Kind::Deduplicated`).
        let (epoch, kind) = match epoch {
            Some(RangeEpoch(epoch)) if epoch > 0 => (epoch, Kind::Deduplicated),
            _ => (0, Kind::Once),
        };
        let request = v1::SplitRangeRequest { range_id: range.0, epoch };
        let response = self.change(&method::CLUSTER_SPLIT_RANGE, &request, kind).await?;
        response.split.map(Split::from).ok_or_else(|| unreadable("no split"))
    }

    /// Returns the replica moves between nodes, as [`Cluster::moves`] does, and the splits that are
    /// requested or in progress.
    ///
    /// # Errors
    /// See [`Cluster::moves`].
    pub async fn moves_and_splits(&self) -> Result<(Moves, Vec<Split>), Error> {
        let mut response = self.ask_for_moves().await?;
        let splits = std::mem::take(&mut response.splits).into_iter().map(Split::from).collect();
        Ok((response.into(), splits))
    }
}

impl SplitChanges {
    /// Returns `keyspace` if it shows these settings. Older servers ignore them without an error.
    /// `done` is the past participle for the error message, such as "changed".
    pub(super) fn confirm(
        self,
        keyspace: KeyspaceDescriptor,
        done: &str,
    ) -> Result<KeyspaceDescriptor, Error> {
        let ranges = keyspace.ranges.max(keyspace.ranges_requested);
        let is_shown = self.splits.is_none_or(|splits| splits == keyspace.splits)
            && self.range_bytes.is_none_or(|bytes| bytes == keyspace.range_bytes)
            && self.ranges.is_none_or(|requested| requested <= ranges);
        if is_shown {
            return Ok(keyspace);
        }
        Err(Error::Unimplemented(format!(
            "keyspace {:?} was {done}, but its settings for splits were ignored; upgrade the \
             cluster, and then alter the keyspace",
            keyspace.name
        )))
    }
}

impl From<v1::Split> for Split {
    fn from(split: v1::Split) -> Self {
        Self {
            range: RangeId(split.range_id),
            keyspace: split.keyspace,
            epoch: RangeEpoch(split.epoch),
            child: (split.child_range_id != 0).then_some(RangeId(split.child_range_id)),
            cause: split.cause,
            since_ms: split.since_ms,
        }
    }
}
