//! Reads a keyspace at one revision, for the file that `etcdctl snapshot save` downloads.
//!
//! The first pass lists the keys, and the second reads their values. Both run with the caller's
//! identity, within the rate limit of the keyspace. If a client compacts the revision meanwhile,
//! the keys that have changed since come from a [`Mark`], which still has their old versions.
//!
//! A *mark* is a revision whose data the shard retains for backups, despite compaction. It is read
//! in pages, each of which returns the *cursor* of the next. `Wanted` is a key from the first pass
//! whose value the writer of the snapshot file needs next.

use std::time::Duration;

use bytes::Bytes;
use holdfast_etcdfile::Wanted;
use holdfast_gateway::api::{ApiError, ApiResponse, CallContext, EtcdRead, Lease as _};
use holdfast_kv::command::{EtcdOperation, EtcdRange, EtcdTxn};
use holdfast_kv::{Entry, EtcdResult};
use holdfast_model::{LeaseId, RangeId};
use holdfast_runtime::Deadline;
use holdfast_wire::v1::{BackupReadResponse, EtcdAuth, KeyVersion, SavedLease};

use super::mark::{Mark, PageRequest};
use crate::call::{RequestContext, Service, retry_rate_limited};

/// Size of the entries that are read together, bytes.
pub(super) const PART_BYTES: u32 = 1_024 * 1_024;
/// Number of leases that are read together.
const PART_LEASES: usize = 1_000;
/// Longest time that a read waits while the keyspace's rate limit rejects it.
const RATE_WAIT_MAX: Duration = Duration::from_secs(600);
/// Stands for all keys, both as first key and as range end.
const ALL_KEYS: Bytes = Bytes::from_static(&[0]);
/// The cluster version from which a node without a replica can read the users of a keyspace.
const USERS_VERSION: u32 = 5;

/// The position of the first pass.
enum ListPosition {
    /// At this key.
    Key(Bytes),
    /// At this cursor in the mark's data, after a compaction. That data is read from its first key,
    /// so the keys before `from`, which are already listed, are skipped.
    InMark {
        from: Bytes,
        cursor: Bytes,
    },
    Finished,
}

/// A keyspace at the revision of a snapshot.
pub(super) struct SnapshotReader {
    service: Service,
    context: RequestContext,
    /// The keyspace's only shard; `None` before the first read, which sets the revision too.
    range: Option<RangeId>,
    revision: u64,
    mark: Option<Mark>,
    next: ListPosition,
}

impl SnapshotReader {
    /// Creates the mark, fixes the revision by a linearizable read, and returns the first keys.
    pub(super) async fn begin(
        service: Service,
        context: RequestContext,
    ) -> Result<(Self, Vec<KeyVersion>), ApiError> {
        let mark = Mark::create(&service.gateway, &context.keyspace).await;
        let next = ListPosition::Finished;
        let mut state = Self { service, context, range: None, revision: 0, mark, next };
        let keys = state.keys_from(ALL_KEYS).await?;
        Ok((state, keys))
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the users and roles that exist now.
    pub(super) async fn auth(&self) -> Result<EtcdAuth, ApiError> {
        let (gateway, keyspace) = (&self.service.gateway, &self.context.keyspace);
        let read = || async move { gateway.etcd_auth_set(&self.call(), keyspace).await };
        match retry_rate_limited(Deadline::after(RATE_WAIT_MAX), read).await {
            // Earlier releases returned snapshots here too, and never included users.
            Err(ApiError::FailedPrecondition(_)) if gateway.version() < USERS_VERSION => {
                Ok(EtcdAuth::default())
            }
            auth => auth,
        }
    }

    /// Returns the leases that exist now.
    pub(super) async fn leases(&self) -> Result<Vec<SavedLease>, ApiError> {
        let (gateway, keyspace) = (&self.service.gateway, &self.context.keyspace);
        let mut leases: Vec<SavedLease> = Vec::new();
        loop {
            let after = LeaseId(leases.last().map_or(0, |last| last.id));
            let read =
                || async move { gateway.leases(&self.call(), keyspace, after, PART_LEASES).await };
            let found = retry_rate_limited(Deadline::after(RATE_WAIT_MAX), read).await?.value;
            for lease in &found {
                leases.push(SavedLease {
                    id: lease.id.0,
                    ttl_ms: lease.ttl_ms,
                    owner: Bytes::new(),
                });
            }
            if found.len() < PART_LEASES {
                return Ok(leases);
            }
        }
    }

    /// Returns the next keys, which may be none; `None` after the last ones.
    pub(super) async fn next_keys(&mut self) -> Result<Option<Vec<KeyVersion>>, ApiError> {
        match std::mem::replace(&mut self.next, ListPosition::Finished) {
            ListPosition::Key(from) => match self.keys_from(from.clone()).await {
                Err(error) if is_compacted(&error) => {
                    self.next = ListPosition::InMark { from, cursor: Bytes::new() };
                    Ok(Some(Vec::new()))
                }
                keys => keys.map(Some),
            },
            ListPosition::InMark { from, cursor } => {
                let mut page = self.read_mark_page(Bytes::new(), cursor, PART_BYTES).await?;
                page.versions.retain(|version| version.key >= from);
                if !page.next.is_empty() {
                    self.next = ListPosition::InMark { from, cursor: page.next };
                }
                Ok(Some(page.versions))
            }
            ListPosition::Finished => Ok(None),
        }
    }

    /// Returns the values of keys that the first pass has found.
    pub(super) async fn values(&self, wanted: &[Wanted]) -> Result<Vec<Bytes>, ApiError> {
        let get = |one: &Wanted| EtcdRange {
            key: one.key.clone(),
            revision: self.revision.cast_signed(),
            ..EtcdRange::default()
        };
        // The filter leaves out a value that has changed, and could now have any size.
        let unchanged = |one: &Wanted| EtcdRange {
            revision: 0,
            max_mod_revision: one.revision.cast_signed(),
            ..get(one)
        };
        let found = match self.read(wanted.iter().map(get).collect()).await {
            Err(error) if is_compacted(&error) => {
                self.read(wanted.iter().map(unchanged).collect()).await?
            }
            found => found?,
        };
        let mut values = Vec::with_capacity(wanted.len());
        for (one, (mut entries, _)) in wanted.iter().zip(found.value) {
            values.push(match entries.pop().filter(|entry| entry.revision.0 == one.revision) {
                Some(entry) => entry.value,
                None => self.value_from_mark(one).await?,
            });
        }
        Ok(values)
    }

    async fn keys_from(&mut self, from: Bytes) -> Result<Vec<KeyVersion>, ApiError> {
        let range = EtcdRange {
            key: from,
            range_end: ALL_KEYS,
            revision: self.revision.cast_signed(),
            part_bytes: PART_BYTES.into(),
            ..EtcdRange::default()
        };
        let ApiResponse { header, mut value } = self.read(vec![range]).await?;
        if self.range.replace(header.range).is_none() {
            self.revision = header.revision.0;
        }
        let (entries, more) =
            value.pop().ok_or_else(|| ApiError::unexpected("range", &"nothing"))?;
        if let Some(last) = entries.last().filter(|_| more) {
            self.next = ListPosition::Key([last.key.as_ref(), &[0]].concat().into());
        }
        Ok(entries.into_iter().map(version).collect())
    }

    /// Returns the entries of each range, and whether more follow.
    async fn read(
        &self,
        ranges: Vec<EtcdRange>,
    ) -> Result<ApiResponse<Vec<(Vec<Entry>, bool)>>, ApiError> {
        let success = ranges.into_iter().map(|range| EtcdOperation::Range(range).into()).collect();
        let txn = EtcdTxn { success, ..EtcdTxn::default() };
        let request =
            EtcdRead { keyspace: self.context.keyspace.clone(), txn, ..Default::default() };
        let request = &request;
        let read =
            || async move { self.service.gateway.etcd_read(&self.call(), request.clone()).await };
        let ApiResponse { header, value } =
            retry_rate_limited(Deadline::after(RATE_WAIT_MAX), read).await?;
        if self.range.is_some_and(|range| range != header.range) {
            return Err(replaced());
        }
        let results = value.results.into_iter().map(|result| match result {
            EtcdResult::Range { entries, more, .. } => Ok((entries, more)),
            _ => Err(ApiError::unexpected("range", &"another step")),
        });
        Ok(ApiResponse { header, value: results.collect::<Result<_, _>>()? })
    }

    /// Reads one value from the mark. A key is the first of those that it is a prefix of.
    async fn value_from_mark(&self, wanted: &Wanted) -> Result<Bytes, ApiError> {
        let mut cursor = Bytes::new();
        // A page has no record if it has only passed newer versions of the key.
        loop {
            let page = self.read_mark_page(wanted.key.clone(), cursor, 1).await?;
            match page.versions.into_iter().next() {
                Some(found) if found.key == wanted.key && found.revision == wanted.revision => {
                    return Ok(found.value);
                }
                None if !page.next.is_empty() => cursor = page.next,
                _ => return Err(ApiError::unexpected("kept version", &"another one")),
            }
        }
    }

    async fn read_mark_page(
        &self,
        prefix: Bytes,
        cursor: Bytes,
        bytes_max: u32,
    ) -> Result<BackupReadResponse, ApiError> {
        let mark = self.mark.as_ref().ok_or_else(|| self.compacted())?;
        let map = self.service.gateway.known_map();
        let keyspace = self.range.and_then(|range| map.keyspace_of_range(range));
        let keyspace_id = keyspace.ok_or_else(replaced)?.id.0;
        let page = PageRequest { keyspace_id, revision: self.revision, prefix, cursor, bytes_max };
        let read = || mark.read(&page, self.service.default_deadline());
        let page = retry_rate_limited(Deadline::after(RATE_WAIT_MAX), read).await;
        page.map_err(|error| if is_compacted(&error) { self.compacted() } else { error })
    }

    fn compacted(&self) -> ApiError {
        ApiError::FailedPrecondition(format!(
            "revision {} was compacted before its snapshot was complete; save the snapshot again",
            self.revision
        ))
    }

    /// Returns the call for one read: the client sets no deadline for the whole snapshot.
    fn call(&self) -> CallContext {
        CallContext { deadline: self.service.default_deadline(), ..self.context.call.clone() }
    }
}

fn is_compacted(error: &ApiError) -> bool {
    matches!(error, ApiError::Compacted { .. })
}

fn replaced() -> ApiError {
    let text =
        "the keyspace was replaced before its snapshot was complete; save the snapshot again";
    ApiError::FailedPrecondition(text.into())
}

fn version(entry: Entry) -> KeyVersion {
    KeyVersion {
        key: entry.key,
        value: entry.value,
        revision: entry.revision.0,
        create_revision: entry.create_revision.0,
        version: entry.version,
        lease_id: entry.lease.0,
        ..KeyVersion::default()
    }
}
