//! The backup service: reads the data of a range in pages, and imports data into a range.
//!
//! Requests identify keyspaces and ranges by ID, because a restore can give the name of a keyspace
//! to another one. Range 0, the system range, stores the cluster's metadata, and is excluded.
//!
//! A *range* is a shard, and a *page* is the response to one read. To *fill* a range is to import
//! data into it. `admission` and `authorizer` check the caller, `topology` is this node's view of
//! the cluster, and `router` sends a request to a replica.

mod etcd_auth;
mod fill;

use std::sync::Arc;

use holdfast_env::Clock;
use holdfast_model::{KeyspaceId, SYSTEM_KEYSPACE};
use holdfast_wire::v1;
use prost::Message;
use tokio::sync::Semaphore;

use crate::admission::Admission;
use crate::auth::{Access, Keys, Verb};
use crate::backup_messages::{self, PageQuery};
use crate::memory::ReadGate;
use crate::permissions::Authorizer;
use crate::router::Router;
use crate::topology::{BACKUPS_VERSION, Topology, no_keyspace};
use crate::types::{ApiError, CallContext, ClusterAdmin};

/// Maximum number of pages that a node reads at a time. A page counts until memory is reserved for
/// its response.
pub(crate) const PAGES_MAX: usize = 16;

/// Serves the gRPC service `Backup`, and the commands that the cluster itself sends to ranges, for
/// example to suspend them.
pub(crate) struct BackupService {
    pub admission: Arc<Admission>,
    pub router: Arc<Router>,
    pub topology: Arc<Topology>,
    pub authorizer: Arc<Authorizer>,
    pub cluster: Arc<dyn ClusterAdmin>,
    pub clock: Arc<dyn Clock>,
    /// One permit for each of [`PAGES_MAX`].
    pub pages: Arc<Semaphore>,
}

impl BackupService {
    /// Returns a page of the key versions, leases or users of a range. The replica decides which
    /// records the caller may read, because an etcd keyspace can have its own users, which are
    /// stored in its replicas.
    pub(crate) async fn read(
        &self,
        call: &CallContext,
        request: v1::BackupReadRequest,
    ) -> Result<v1::BackupReadResponse, ApiError> {
        self.topology.local.check_serving()?;
        let keyspace = self.keyspace(call, KeyspaceId(request.keyspace_id)).await?;
        if keyspace == SYSTEM_KEYSPACE {
            return Err(system_range());
        }
        self.admission.check_access(call, &keyspace).await?;
        // A read stores nothing, so only this node must have reached the cluster version (feature
        // level) with backups. `require_backups` checks all nodes, which could fail forever after
        // nodes were lost. So it is called only to produce the error.
        if self.topology.local.version() < BACKUPS_VERSION {
            self.topology.require_backups("reading a backup")?;
        }
        let query = PageQuery::of(request)?;
        let mut gate = ReadGate::new(&call.identity, call.deadline);
        loop {
            let late = |_| ApiError::Deadline("other pages of backups are still being read".into());
            let permit = call.deadline.limit(self.pages.acquire()).await.map_err(late)?;
            let page = self.router.read_page(call, &query).await?;
            backup_messages::check_sendable(&page)?;
            let bytes = page.encoded_len();
            if gate.admits(bytes) {
                return Ok(page);
            }
            drop((page, permit));
            gate.wait(bytes).await?;
        }
    }

    /// Returns the name of a keyspace. Range 0 is consulted if this node's cached list of keyspaces
    /// lacks it.
    async fn keyspace(&self, call: &CallContext, id: KeyspaceId) -> Result<String, ApiError> {
        if let Some(name) = self.topology.keyspace_with_id(id) {
            return Ok(name);
        }
        self.authorizer.authorize(&call.identity, Access::Observe)?;
        self.cluster.catch_up(call).await.map_err(|error| {
            let id = id.0;
            ApiError::NotReady(format!("cannot determine whether keyspace {id} exists: {error}"))
        })?;
        if let Some(name) = self.topology.keyspace_with_id(id) {
            return Ok(name);
        }
        // Only those who may know of every keyspace learn that there is none.
        let any = Access::In { keyspace: "*", verb: Verb::Any, keys: Keys::None };
        self.authorizer.authorize(&call.identity, any)?;
        Err(no_keyspace(id))
    }
}

fn system_range() -> ApiError {
    let text = "the system range (range 0) cannot be read or filled; backups get its contents from \
                Cluster.Cut and Auth.Export";
    ApiError::Invalid(text.into())
}
