//! The low-level requests of backups and restores, which use the messages of the wire protocol.
//!
//! A backup takes a *cut*: one revision for each range (shard), which together form a consistent
//! state. Each range keeps a *mark* at its revision, which retains that revision's data. A restore
//! *fills* ranges: it suspends them so that they reject clients, imports records, and resumes them.
//!
//! A *schedule* is the name under which the cluster tracks a series of backups, and its *runner* is
//! the process that takes them.
//!
//! A mark is kept under a name, its *holder*, such as that of a schedule. A range's *cursor* is the
//! position of its last import, and the next import applies only if it expects that cursor.
//!
//! A `Plan` has the routing and retry options of a request: its `Target`, which node to `Prefer`,
//! and its `Kind`. `Kind::Read` may be retried even if the outcome of an attempt is unknown.

use std::time::Duration;

use holdfast_model::{KeyspaceId, NodeId, RangeId};
use holdfast_wire::v1;
use prost::Message;

use crate::attempts::{Attempts, as_unknown};
use crate::call::{Kind, Limit, Plan, Prefer, ResponseMessage, Target};
use crate::client::Client;
use crate::error::Error;
use crate::map::Routes;
use crate::method::{self, Method};

/// Minimum time limit of a request that reads a page or changes something, including retries.
const TOTAL_MIN: Duration = Duration::from_secs(30);
/// Timeout of the first attempt of such a request. A node may queue the read of a page.
const ATTEMPT_FIRST: Duration = Duration::from_secs(5);

impl Client {
    /// Returns a handle for the low-level requests of backups and restores.
    pub fn backups(&self) -> Backups {
        Backups { client: self.clone() }
    }
}

/// A handle for the low-level requests of backups and restores. Created by [`Client::backups`].
///
/// `holdfast backup`, `holdfast restore` and `holdfast undelete` are built on it. Its methods take
/// and return the messages of the gRPC API, and ignore the keyspace of the client. They retry until
/// the client's deadline, but for at least 30 s unless they only inspect the cluster.
///
/// # Errors
/// Every method returns [`Error::Unimplemented`] if the node is too old to know the request, and
/// [`Error::FailedPrecondition`] if the upgrade of the cluster has not been finalized. After
/// [`Error::Unknown`], the request may have been applied, and it is safe to repeat it.
#[derive(Clone, Debug)]
pub struct Backups {
    client: Client,
}

impl Backups {
    /// Returns a page of the key versions in one span (interval of key hashes), between the
    /// revisions `since` and `upto`. A follower serves it if `upto` is set.
    ///
    /// # Errors
    /// Returns [`Error::Compacted`] if neither the history nor a kept mark reaches back to `since`.
    pub async fn read(
        &self,
        request: v1::BackupReadRequest,
    ) -> Result<v1::BackupReadResponse, Error> {
        // A salvage reads the replica on one given node, even if the range has no quorum.
        if request.salvage_node_id != 0 {
            let plan = self.plan(Target::Anyone, Prefer::Endpoint, Kind::Read);
            return self.call(&method::BACKUP_READ, &request, plan).await;
        }
        let target = self.target(|routes| owner(routes, &request)).await;
        let prefer = if request.upto.is_some() { Prefer::Follower } else { Prefer::Leader };
        self.call(&method::BACKUP_READ, &request, self.plan(target, prefer, Kind::Read)).await
    }

    /// Makes a range reject clients.
    pub async fn suspend(&self, request: v1::FillRequest) -> Result<v1::FillResponse, Error> {
        self.fill(&method::BACKUP_SUSPEND, &request, request.range_id).await
    }

    /// Stores records in a suspended range. If the response has another cursor than the request,
    /// nothing was imported.
    pub async fn import(&self, request: v1::ImportRequest) -> Result<v1::FillResponse, Error> {
        self.fill(&method::BACKUP_IMPORT, &request, request.range_id).await
    }

    /// Raises the revision of a suspended range above all that clients may have seen before the
    /// restore, so that none is used twice.
    pub async fn advance(&self, request: v1::AdvanceRequest) -> Result<v1::FillResponse, Error> {
        self.fill(&method::BACKUP_ADVANCE, &request, request.range_id).await
    }

    /// Makes a suspended range serve clients again.
    pub async fn resume(&self, request: v1::FillRequest) -> Result<v1::FillResponse, Error> {
        self.fill(&method::BACKUP_RESUME, &request, request.range_id).await
    }

    /// Takes a consistent cut of keyspaces.
    pub async fn cut(&self, request: v1::CutRequest) -> Result<v1::CutResponse, Error> {
        // A cut whose response is lost is of no use, and the next one releases its marks.
        let plan = self.plan(Target::Anyone, Prefer::Leader, Kind::Read);
        // With `all_available`, the node waits for an unavailable keyspace before skipping it.
        // `waits` lets one attempt last until the deadline.
        self.call(&method::CLUSTER_CUT, &request, Plan { waits: request.all_available, ..plan })
            .await
    }

    /// Releases the marks that cuts have kept for a holder.
    pub async fn release_marks(
        &self,
        request: v1::ReleaseMarksRequest,
    ) -> Result<v1::ReleaseMarksResponse, Error> {
        self.change(&method::CLUSTER_RELEASE_MARKS, &request).await
    }

    /// Acquires, renews or releases the right to run a schedule, and records a success.
    pub async fn claim_schedule(
        &self,
        request: v1::ClaimScheduleRequest,
    ) -> Result<v1::ClaimScheduleResponse, Error> {
        self.change(&method::SCHEDULE_CLAIM, &request).await
    }

    /// Reports the condition of a schedule (its last failure, known damage and verifications), or
    /// asks its runner for a backup. Before cluster version 6, it has no effect, and the response
    /// has no schedule.
    pub async fn update_schedule(
        &self,
        request: v1::UpdateScheduleRequest,
    ) -> Result<v1::UpdateScheduleResponse, Error> {
        match self.change(&method::SCHEDULE_UPDATE, &request).await {
            Err(Error::Unimplemented(_)) => Ok(v1::UpdateScheduleResponse::default()),
            response => response,
        }
    }

    /// Lists the backup schedules.
    pub async fn list_schedules(&self) -> Result<v1::ListSchedulesResponse, Error> {
        self.inspect(&method::SCHEDULE_LIST, &v1::ListSchedulesRequest {}).await
    }

    /// Deletes a schedule and releases its marks. After a retry, `existed` can be false although
    /// this request deleted the schedule.
    pub async fn forget_schedule(
        &self,
        request: v1::ForgetScheduleRequest,
    ) -> Result<v1::ForgetScheduleResponse, Error> {
        self.change(&method::SCHEDULE_FORGET, &request).await
    }

    /// Creates a keyspace, which can be suspended, and waits until all its ranges have a leader.
    ///
    /// # Errors
    /// Returns [`Error::AlreadyExists`] if the name is in use. If a response was lost and the retry
    /// finds a suspended keyspace of that name, it is returned as the one that was created.
    pub async fn create_keyspace(
        &self,
        request: v1::CreateKeyspaceRequest,
    ) -> Result<v1::CreateKeyspaceResponse, Error> {
        let plan = Plan { waits: true, ..self.change_plan() };
        let mut attempts = Attempts::new(&plan);
        let inner = &self.client.inner;
        let created = inner.attempt(&method::KEYSPACE_CREATE, &request, plan.target, &mut attempts);
        let error = match created.await {
            Ok(created) => {
                self.refresh_map().await;
                return Ok(created.response);
            }
            Err(ended) => ended.error,
        };
        if !matches!(error, Error::AlreadyExists(_)) || !attempts.take_unknown() {
            return Err(error);
        }
        let keyspaces = self.current_map().await.map_err(|error| as_unknown(&error))?.keyspaces;
        let is_ours = |found: &v1::Keyspace| {
            found.name == request.name && found.suspended && request.suspended
        };
        let keyspace = keyspaces.into_iter().find(is_ours).ok_or_else(|| as_unknown(&error))?;
        Ok(v1::CreateKeyspaceResponse { keyspace: Some(keyspace) })
    }

    /// Clears the owner of a keyspace that no tenant has, so that its own etcd users decide again.
    pub async fn disown_keyspace(&self, name: &str) -> Result<(), Error> {
        let request =
            v1::AlterKeyspaceRequest { name: name.into(), disown: true, ..<_>::default() };
        self.change(&method::KEYSPACE_ALTER, &request).await.map(drop)
    }

    /// Drops a keyspace. With an ID in the request, it cannot drop one that has taken the name.
    pub async fn drop_keyspace(&self, request: v1::DropKeyspaceRequest) -> Result<(), Error> {
        let plan = self.plan(Target::Anyone, Prefer::Leader, Kind::Once);
        self.call(&method::KEYSPACE_DROP, &request, plan).await.map(drop)
    }

    /// Gives a keyspace the name of another one, and puts it into service.
    pub async fn replace_keyspace(
        &self,
        request: v1::ReplaceKeyspaceRequest,
    ) -> Result<v1::ReplaceKeyspaceResponse, Error> {
        let replaced = self.change(&method::KEYSPACE_REPLACE, &request).await?;
        self.refresh_map().await;
        Ok(replaced)
    }

    /// Returns all tenants, without their private keys. The caller must be a cluster administrator.
    pub async fn tenants(&self) -> Result<Vec<v1::Tenant>, Error> {
        Ok(self.list_users().await?.tenants)
    }

    /// Returns the same together with all users and roles, without their secrets.
    pub async fn list_users(&self) -> Result<v1::ListUsersResponse, Error> {
        let plan = self.plan(Target::Anyone, Prefer::Endpoint, Kind::Read);
        self.call(&method::AUTH_LIST, &v1::ListUsersRequest {}, plan).await
    }

    /// Returns all users and roles, with the hashes of passwords and API keys.
    pub async fn export_users(
        &self,
        request: v1::ExportUsersRequest,
    ) -> Result<v1::ExportUsersResponse, Error> {
        let plan = self.plan(Target::Anyone, Prefer::Endpoint, Kind::Read);
        self.call(&method::AUTH_EXPORT, &request, plan).await
    }

    /// Stores exported users and roles, by default only in a cluster that has none.
    ///
    /// # Errors
    /// Returns [`Error::Unknown`] if a response was lost and the retry was rejected, as happens
    /// once the import has enabled authentication.
    pub async fn import_users(
        &self,
        request: v1::ImportUsersRequest,
    ) -> Result<v1::ImportUsersResponse, Error> {
        let plan = Plan { waits: true, ..self.change_plan() };
        self.call(&method::AUTH_IMPORT, &request, plan).await
    }

    /// Returns a cluster map that reflects every change that has been acknowledged.
    pub async fn current_map(&self) -> Result<v1::MapResponse, Error> {
        self.inspect(&method::CLUSTER_CURRENT_MAP, &v1::MapRequest::default()).await
    }

    /// Returns one node's copy of the cluster map, even if the system range has no quorum.
    pub async fn map(&self) -> Result<v1::MapResponse, Error> {
        self.inspect(&method::CLUSTER_MAP, &v1::MapRequest::default()).await
    }

    /// Returns the status of a node through any node that reaches it. Node 0 means any node.
    pub async fn status(&self, node: NodeId) -> Result<v1::StatusResponse, Error> {
        let request = v1::StatusRequest { node_id: node.0 };
        let status = self.inspect(&method::CLUSTER_STATUS, &request).await?;
        if node.0 != 0 && status.node_id != node.0 {
            return Err(too_old(method::CLUSTER_STATUS.path));
        }
        Ok(status)
    }

    /// Sends a command to the leader of a range.
    async fn fill<Q: Message>(
        &self,
        method: &Method<Q, v1::FillResponse>,
        request: &Q,
        range: u64,
    ) -> Result<v1::FillResponse, Error> {
        let target = self.target(|routes| routes.range(RangeId(range)).map(|range| range.id()));
        let plan = self.plan(target.await, Prefer::Leader, Kind::Deduplicated);
        self.call(method, request, plan).await
    }

    /// Returns the range that `find` selects from the map. If there is none, the target is any
    /// node, which forwards the request or reports why it cannot.
    async fn target(&self, find: impl Fn(&Routes) -> Option<RangeId>) -> Target<'static> {
        let cached = || find(&self.client.inner.cache.routes());
        if cached().is_none() && !self.client.inner.config.direct {
            self.refresh_map().await;
        }
        cached().map_or(Target::Anyone, Target::Cached)
    }

    async fn refresh_map(&self) {
        let cache = &self.client.inner.cache;
        // A failure is harmless: the map only selects the node to try first.
        let _ = cache.refresh(cache.version(), self.client.limit().deadline).await;
    }

    async fn change<Q: Message, S: ResponseMessage>(
        &self,
        method: &Method<Q, S>,
        request: &Q,
    ) -> Result<S, Error> {
        self.call(method, request, self.change_plan()).await
    }

    async fn inspect<Q: Message, S: ResponseMessage>(
        &self,
        method: &Method<Q, S>,
        request: &Q,
    ) -> Result<S, Error> {
        let plan = self.plan(Target::Anyone, Prefer::Endpoint, Kind::Read);
        let plan = Plan { limit: self.client.limit(), ..plan };
        let response = self.client.inner.call(method, request, plan).await;
        response.map_err(|ended| explained(ended.error, method.path))
    }

    fn change_plan(&self) -> Plan<'static> {
        self.plan(Target::Anyone, Prefer::Leader, Kind::Deduplicated)
    }

    fn plan(&self, target: Target<'static>, prefer: Prefer, kind: Kind) -> Plan<'static> {
        let limit = Limit::after(self.client.deadline.max(TOTAL_MIN));
        Plan { target, prefer, kind, limit, waits: false }
    }

    async fn call<Q: Message, S: ResponseMessage>(
        &self,
        method: &Method<Q, S>,
        request: &Q,
        plan: Plan<'_>,
    ) -> Result<S, Error> {
        let mut attempts = Attempts::new(&plan).beginning_with(ATTEMPT_FIRST);
        match self.client.inner.attempt(method, request, plan.target, &mut attempts).await {
            Ok(reply) => Ok(reply.response),
            Err(ended) => Err(explained(ended.error, method.path)),
        }
    }
}

/// Returns the range that owns the first position of a read.
fn owner(routes: &Routes, request: &v1::BackupReadRequest) -> Option<RangeId> {
    let keyspace = routes.map.keyspace_with_id(KeyspaceId(request.keyspace_id))?;
    routes.range_at(&keyspace.name, request.start).ok().map(|range| range.id())
}

/// Adds the remedy to the error of a server that does not know a method.
fn explained(error: Error, path: &str) -> Error {
    match error {
        Error::Unimplemented(_) => too_old(path),
        error => error,
    }
}

fn too_old(path: &str) -> Error {
    Error::Unimplemented(format!(
        "{} requires cluster version 5; upgrade all nodes, then run `holdfast cluster upgrade \
         --finalize`",
        path.trim_start_matches("/holdfast.v1.")
    ))
}
