//! The Holdfast side of a *migration*, which copies an etcd cluster into a keyspace, or exports it
//! back. It is behind a trait that tests implement in memory.
//!
//! Terms:
//! * An etcd keyspace has one *range* (shard). To *fill* it is to import data.
//! * A *suspended* keyspace rejects clients, and accepts imports.
//! * The *cursor* is the position of the last import. The range stores it, and the next import must
//!   continue from it.
//! * A *mark* keeps a revision readable, even if the history is compacted.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_client::{Backups, NodeId};
use holdfast_runtime::timeout;
use holdfast_wire::v1::{
    self, BackupPart, BackupReadRequest, BackupReadResponse, EtcdAuth, FillRequest, FillResponse,
    ImportRequest, KeyVersion, KeyspaceKind, SavedLease,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::copy::KeyspaceState;
use crate::retry::{RETRY_LIMIT, with_retries};
use crate::{Error, Result};

/// The time for which the marks of an export outlive a process that was killed.
const MARKS_KEPT: Duration = Duration::from_secs(6 * 3_600);
/// The time after which the free disk space of a node counts as unknown, because it may be down.
const STATUS_MAX: Duration = Duration::from_secs(3);
/// The first cluster version that can fill ranges.
const CLUSTER_VERSION_MIN: u32 = 5;
/// The size of a page of keys. It also bounds the matching response of etcd.
const PAGE_BYTES: u32 = 1 << 20;

/// A reference to an existing etcd keyspace and its only range.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KeyspaceRef {
    /// Its ID and settings.
    pub keyspace: v1::Keyspace,
    /// The ID of its only range.
    pub range_id: u64,
}

/// The properties of the cluster that a migration depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterInfo {
    pub id: Bytes,
    /// Whether authentication is enabled for the cluster.
    pub has_users: bool,
}

/// The ways in which clients reach the keyspace of a *tenant* (an etcd keyspace with its own CA),
/// besides a port of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TenantEndpoints {
    /// The server names that select the tenant, each with an optional port.
    pub server_names: Vec<String>,
    /// The client ports of the nodes, which all tenants share.
    pub shared_ports: Vec<String>,
}

/// The requests about one keyspace name. All but `create` and `recreate` are safe to repeat.
///
/// # Errors
/// Every method returns [`Error::Cluster`] if its request fails.
pub trait Destination {
    /// Returns the name of the keyspace.
    fn name(&self) -> &str;
    /// Looks the name up. Returns [`Error::Invalid`] if the keyspace is not an etcd keyspace.
    async fn find(&self) -> Result<Option<KeyspaceRef>>;
    /// Creates an etcd keyspace with the settings of `like`.
    async fn create(&self, like: &v1::Keyspace, is_suspended: bool) -> Result<()>;
    /// Replaces the keyspace, which the cluster map must list as suspended, with an unused,
    /// suspended one that has the same settings. Returns [`Error::TakenOver`] if the name has
    /// another keyspace.
    async fn recreate(&self, keyspace_ref: &KeyspaceRef) -> Result<()>;
    /// Returns the properties of the cluster.
    async fn cluster(&self) -> Result<ClusterInfo>;
    /// Makes the keyspace reject clients. Like the next three, it returns the status of the range.
    async fn suspend(&self, keyspace_ref: &KeyspaceRef) -> Result<FillResponse>;
    /// Makes the keyspace serve clients.
    async fn resume(&self, keyspace_ref: &KeyspaceRef) -> Result<FillResponse>;
    /// Raises the revision above `above`, and to at least a value derived from the wall time, so
    /// that it exceeds every revision that clients may have seen.
    async fn advance(&self, keyspace_ref: &KeyspaceRef, above: u64) -> Result<FillResponse>;
    /// Stores records, if the cursor of the range is the expected one.
    async fn import(&self, request: ImportRequest) -> Result<FillResponse>;
    /// Reads a page.
    async fn read(&self, request: BackupReadRequest) -> Result<BackupReadResponse>;
    /// Sets a mark named `holder` that keeps the current revision readable, and returns that
    /// revision.
    async fn retain_revision(&self, holder: &str) -> Result<u64>;
    /// Releases the mark named `holder`.
    async fn release(&self, holder: &str) -> Result<()>;
    /// Returns the free disk space of each node, if it is known. Returns [`Error::Invalid`] if the
    /// cluster version is too low for a migration.
    async fn free_bytes(&self) -> Result<Vec<Option<u64>>>;
    /// Returns the cluster version.
    async fn version(&self) -> Result<u32>;
    /// Returns the client ports of each node that responds.
    async fn ports(&self) -> Result<Vec<Vec<v1::EtcdPort>>>;
    /// Returns the tenant of the keyspace, if it has one and the caller may list tenants.
    async fn tenant_endpoints(&self) -> Result<Option<TenantEndpoints>>;
}

/// A keyspace name in a running cluster.
#[derive(Debug)]
pub struct ClusterKeyspace {
    backups: Backups,
    name: String,
}

impl ClusterKeyspace {
    /// Creates the handle without sending a request.
    pub fn new(backups: Backups, name: impl Into<String>) -> Self {
        Self { backups, name: name.into() }
    }

    /// Creates this keyspace as the successor of `like`, unless an interrupted `recreate` has.
    async fn create_successor(&self, like: &v1::Keyspace) -> Result<KeyspaceRef> {
        let state = KeyspaceState::of(self).await?;
        if !matches!(state, KeyspaceState::Missing) {
            let Some(keyspace_ref) = state.unused(self).await? else {
                return Err(Error::Invalid(format!(
                    "the migration needs the name {:?} for a temporary keyspace, but a keyspace \
                     with that name is in use; drop it, and try again",
                    self.name
                )));
            };
            if creation("", &keyspace_ref.keyspace, true) == creation("", like, true) {
                return Ok(keyspace_ref);
            }
            self.delete(&keyspace_ref).await?;
        }
        self.create(like, true).await?;
        self.find().await?.ok_or(Error::TakenOver)
    }

    async fn delete(&self, keyspace_ref: &KeyspaceRef) -> Result<()> {
        let (name, id) = (self.name.clone(), keyspace_ref.keyspace.id);
        Ok(self.backups.drop_keyspace(v1::DropKeyspaceRequest { name, id, force: false }).await?)
    }
}

/// Returns the request that creates an etcd keyspace with the settings of `like`.
fn creation(name: &str, like: &v1::Keyspace, is_suspended: bool) -> v1::CreateKeyspaceRequest {
    v1::CreateKeyspaceRequest {
        name: name.to_owned(),
        ranges: 1,
        replication_factor: like.replication_factor_requested,
        history: like.history,
        compaction: like.compaction,
        kind: KeyspaceKind::Etcd.into(),
        quota_bytes: like.quota_bytes,
        limits: like.limits,
        suspended: is_suspended,
        owner: like.owner.clone(),
        ..v1::CreateKeyspaceRequest::default()
    }
}

impl Destination for ClusterKeyspace {
    fn name(&self) -> &str {
        &self.name
    }

    async fn find(&self) -> Result<Option<KeyspaceRef>> {
        let map = self.backups.current_map().await?;
        let found = map.keyspaces.into_iter().find(|keyspace| keyspace.name == self.name);
        let Some(keyspace) = found else { return Ok(None) };
        let range = map.ranges.iter().find(|range| range.keyspace_id == keyspace.id);
        match range.filter(|_| keyspace.kind() == KeyspaceKind::Etcd) {
            Some(range) => Ok(Some(KeyspaceRef { keyspace, range_id: range.id })),
            None => Err(Error::Invalid(format!(
                "keyspace {:?} is not an etcd keyspace; choose another one with --keyspace",
                self.name
            ))),
        }
    }

    async fn create(&self, like: &v1::Keyspace, is_suspended: bool) -> Result<()> {
        self.backups.create_keyspace(creation(&self.name, like, is_suspended)).await?;
        Ok(())
    }

    async fn recreate(&self, keyspace_ref: &KeyspaceRef) -> Result<()> {
        let discard_id = keyspace_ref.keyspace.id;
        let is_current = |now: &KeyspaceRef| now.keyspace.id == discard_id;
        // The settings may have been altered while the copy was filled.
        let settings = self.find().await?.filter(is_current).ok_or(Error::TakenOver)?.keyspace;
        // The old keyspace has this name until it is gone, so the next `recreate` needs another
        // one.
        let with = format!("migration-{:016x}-{discard_id}", xxh3_64(self.name.as_bytes()));
        let spare = Self::new(self.backups.clone(), with.clone());
        let successor = spare.create_successor(&settings).await?;
        let (name, with_id) = (self.name.clone(), successor.keyspace.id);
        let request =
            v1::ReplaceKeyspaceRequest { name, with, with_id, discard_id, ..<_>::default() };
        let Err(error) = self.backups.replace_keyspace(request).await else { return Ok(()) };
        match self.find().await.ok().flatten().map(|now| now.keyspace.id) {
            Some(id) if id == with_id => Ok(()),
            Some(id) if id != discard_id => {
                spare.delete(&successor).await.and(Err(Error::TakenOver))
            }
            _ => Err(error.into()),
        }
    }

    async fn cluster(&self) -> Result<ClusterInfo> {
        let map = self.backups.current_map().await?;
        Ok(ClusterInfo { id: map.cluster_id, has_users: map.has_users })
    }

    async fn suspend(&self, keyspace_ref: &KeyspaceRef) -> Result<FillResponse> {
        Ok(self.backups.suspend(FillRequest { range_id: keyspace_ref.range_id }).await?)
    }

    async fn resume(&self, keyspace_ref: &KeyspaceRef) -> Result<FillResponse> {
        Ok(self.backups.resume(FillRequest { range_id: keyspace_ref.range_id }).await?)
    }

    async fn advance(&self, keyspace_ref: &KeyspaceRef, above: u64) -> Result<FillResponse> {
        Ok(self
            .backups
            .advance(v1::AdvanceRequest { range_id: keyspace_ref.range_id, above })
            .await?)
    }

    async fn import(&self, request: ImportRequest) -> Result<FillResponse> {
        Ok(self.backups.import(request).await?)
    }

    async fn read(&self, request: BackupReadRequest) -> Result<BackupReadResponse> {
        Ok(self.backups.read(request).await?)
    }

    async fn retain_revision(&self, holder: &str) -> Result<u64> {
        let request = v1::CutRequest {
            keyspaces: vec![self.name.clone()],
            holder: holder.to_owned(),
            keep_ms: MARKS_KEPT.as_secs() * 1_000,
            ..v1::CutRequest::default()
        };
        let cut = self.backups.cut(request).await?;
        let id = cut.keyspaces.iter().find(|one| one.name == self.name).map(|one| one.id);
        let span = cut.spans.into_iter().find(|span| Some(span.keyspace_id) == id);
        let point = span.and_then(|span| span.point);
        Ok(point.ok_or_else(|| Error::Failed("the cut lacks the keyspace".into()))?.revision)
    }

    async fn release(&self, holder: &str) -> Result<()> {
        let (keyspaces, holder) = (vec![self.name.clone()], holder.to_owned());
        let request = v1::ReleaseMarksRequest { keyspaces, holder, retain_cut_id: 0 };
        self.backups.release_marks(request).await?;
        Ok(())
    }

    async fn free_bytes(&self) -> Result<Vec<Option<u64>>> {
        let version = self.version().await?;
        if version < CLUSTER_VERSION_MIN {
            return Err(Error::Invalid(format!(
                "a migration requires cluster version {CLUSTER_VERSION_MIN}, but the cluster is \
                 at version {version}; upgrade all nodes, then run `holdfast cluster \
                 upgrade --finalize`"
            )));
        }
        let nodes = self.backups.current_map().await?.nodes;
        let statuses = nodes.iter().map(|node| self.backups.status(NodeId(node.id)));
        Ok(join_all(statuses.map(free_bytes_of)).await)
    }

    async fn version(&self) -> Result<u32> {
        Ok(self.backups.status(NodeId(0)).await?.cluster_version.max(1))
    }

    async fn ports(&self) -> Result<Vec<Vec<v1::EtcdPort>>> {
        let nodes = self.backups.current_map().await?.nodes;
        let statuses = nodes.iter().map(|node| self.backups.status(NodeId(node.id)));
        let statuses = join_all(statuses.map(|status| timeout(STATUS_MAX, status))).await;
        Ok(statuses.into_iter().flatten().flatten().map(|status| status.etcd_ports).collect())
    }

    async fn tenant_endpoints(&self) -> Result<Option<TenantEndpoints>> {
        let tenants = match self.backups.tenants().await {
            Err(holdfast_client::Error::PermissionDenied(_)) => return Ok(None),
            tenants => tenants?,
        };
        let found = tenants.into_iter().find(|tenant| tenant.name == self.name);
        let Some(v1::Tenant { server_names, .. }) = found else { return Ok(None) };
        let nodes = self.backups.current_map().await?.nodes;
        let shared_ports = nodes.into_iter().map(|node| node.client_address).collect();
        Ok(Some(TenantEndpoints { server_names, shared_ports }))
    }
}

/// Waits for the status of a node, and returns its free disk space if that is known.
async fn free_bytes_of(
    status: impl Future<Output = Result<v1::StatusResponse, holdfast_client::Error>>,
) -> Option<u64> {
    let status = timeout(STATUS_MAX, status).await.ok()?.ok()?;
    (status.room_bytes > 0 || status.disk_full).then_some(status.room_bytes)
}

/// The pages of one part of a keyspace.
pub struct Pages<'a, D> {
    destination: &'a D,
    /// The next request, or `None` after the last page.
    request: Option<BackupReadRequest>,
}

impl<'a, D: Destination> Pages<'a, D> {
    /// Reads the live keys at `revision`, or at the current revision.
    pub fn live(destination: &'a D, keyspace_ref: &KeyspaceRef, revision: Option<u64>) -> Self {
        let (since, upto) = (revision, revision);
        Self::of(
            destination,
            keyspace_ref,
            BackupReadRequest { since, upto, with_base: true, ..<_>::default() },
        )
    }

    /// Reads the versions after `since`, up to `upto`.
    pub fn changes(destination: &'a D, keyspace_ref: &KeyspaceRef, since: u64, upto: u64) -> Self {
        let (since, upto) = (Some(since), Some(upto));
        Self::of(destination, keyspace_ref, BackupReadRequest { since, upto, ..<_>::default() })
    }

    fn part(destination: &'a D, keyspace_ref: &KeyspaceRef, part: BackupPart) -> Self {
        Self::of(
            destination,
            keyspace_ref,
            BackupReadRequest { part: part.into(), ..<_>::default() },
        )
    }

    fn of(destination: &'a D, keyspace_ref: &KeyspaceRef, request: BackupReadRequest) -> Self {
        let keyspace_id = keyspace_ref.keyspace.id;
        let request = BackupReadRequest { keyspace_id, bytes_max: PAGE_BYTES, ..request };
        Self { destination, request: Some(request) }
    }

    /// Returns the versions of the next page, which can be empty.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyVersion>>> {
        Ok(self.next_page().await?.map(|page| page.versions))
    }

    async fn next_page(&mut self) -> Result<Option<BackupReadResponse>> {
        let Some(mut request) = self.request.take() else { return Ok(None) };
        let destination = self.destination;
        let page =
            with_retries(RETRY_LIMIT, async || destination.read(request.clone()).await).await?;
        if !page.next.is_empty() {
            request.cursor = Bytes::clone(&page.next);
            if request.part() == BackupPart::Unspecified {
                (request.since, request.upto) = (Some(page.since), Some(page.upto));
            }
            self.request = Some(request);
        }
        Ok(Some(page))
    }
}

/// Returns all leases of a keyspace.
pub async fn leases(
    destination: &impl Destination,
    keyspace_ref: &KeyspaceRef,
) -> Result<Vec<SavedLease>> {
    let mut pages = Pages::part(destination, keyspace_ref, BackupPart::Leases);
    let mut leases = Vec::new();
    while let Some(page) = pages.next_page().await? {
        leases.extend(page.leases);
    }
    Ok(leases)
}

/// Returns the users and roles of a keyspace.
pub async fn auth(destination: &impl Destination, keyspace_ref: &KeyspaceRef) -> Result<EtcdAuth> {
    let page = Pages::part(destination, keyspace_ref, BackupPart::EtcdAuth).next_page().await?;
    Ok(page.and_then(|page| page.etcd_auth).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn free_disk_space_is_unknown_if_the_status_is_late() {
        let status_after = async |seconds: u64| {
            sleep(Duration::from_secs(seconds)).await;
            let status = v1::StatusResponse { room_bytes: 7, ..<_>::default() };
            Ok::<_, holdfast_client::Error>(status)
        };
        assert_eq!(free_bytes_of(status_after(2)).await, Some(7));
        assert_eq!(free_bytes_of(status_after(4)).await, None);
    }
}
