//! etcd's service `Maintenance`: alarms, status, hashes, snapshots and leadership transfer.
//!
//! Holdfast reclaims disk space and transfers leadership before a stop by itself, so these tasks
//! need no operator, as they do in etcd.
//!
//! Alarms that were raised stay in the keyspace's replicated state until they are cleared. Problems
//! of the node that receives the request (its disk is full, its replica is damaged) are reported as
//! alarms too, but are not stored, and disappear with their cause.
//!
//! The `gateway` routes requests to replicas. `context` extracts the caller, deadline and keyspace
//! of a request, and `context_with_role` also checks the caller's role. `finish_request` counts a
//! result in the metrics, and converts it for gRPC.

mod mark;
mod snapshot;
mod state;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::BoxStream;
use holdfast_gateway::api::{ApiError, ApiResponse, Operation, RequiredRole, Write};
use holdfast_grpc::timeout;
use holdfast_kv::command::{EtcdAlarm, EtcdAlarmKind};
use holdfast_kv::{Alarm, Outcome};
use holdfast_model::Revision;
use holdfast_runtime::Deadline;
use holdfast_runtime::account::MemoryPool;
use holdfast_wire::etcd::etcdserverpb::alarm_request::AlarmAction;
use holdfast_wire::etcd::etcdserverpb::downgrade_request::DowngradeAction;
use holdfast_wire::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeInfo, DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest,
    HashResponse, MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse,
    StatusRequest, StatusResponse, maintenance_server,
};
use holdfast_wire::v1;
use tonic::{Request, Response, Status, async_trait};

use crate::EtcdError;
use crate::call::{RequestContext, RequestError, Service, unexpected};

/// Maximum number of attempts at a hash of the whole state. Each reads everything, and fails if
/// entries are applied meanwhile.
const HASH_ATTEMPTS_MAX: usize = 17;
/// Longest wait for a defragmentation. It may rewrite all data, so the usual limit is too short.
const DEFRAGMENT_MAX: Duration = Duration::from_secs(3_600);
/// Value that stands for "nothing was compacted".
const NEVER_COMPACTED: i64 = -1;
/// The error for a client that wants to begin a downgrade.
const NO_DOWNGRADE: &str = "etcdserver: downgrade is not supported; the reported version is set \
                            by etcd.version in the configuration";

#[async_trait]
impl maintenance_server::Maintenance for Service {
    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let result = self.alarms(&context, request.get_ref()).await;
        self.finish_request(Operation::Cluster, None, started, result)
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context_with_role(RequiredRole::User, &request).await?;
        let result = self.own_status(&context).await;
        self.finish_request(Operation::Cluster, None, started, result)
    }

    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        let mut context = self.context_with_role(RequiredRole::Administrator, &request).await?;
        let time = timeout(request.metadata()).map_err(RequestError::from)?;
        context.call.deadline = Deadline::after(time.unwrap_or(DEFRAGMENT_MAX).min(DEFRAGMENT_MAX));
        self.gateway
            .defragment(&context.call, &context.keyspace)
            .await
            .map_err(RequestError::from)?;
        Ok(Response::new(DefragmentResponse::default()))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context_with_role(RequiredRole::Administrator, &request).await?;
        let result = self.state_hash(&context).await;
        self.finish_request(Operation::Cluster, None, started, result)
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let result = self.history_hash(&context, request.get_ref().revision).await;
        self.finish_request(Operation::Cluster, None, started, result)
    }

    type SnapshotStream = BoxStream<'static, Result<SnapshotResponse, Status>>;

    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let started = self.gateway.now();
        let context = self.context_with_role(RequiredRole::Administrator, &request).await?;
        // A snapshot is charged to the node's memory budget for incoming requests.
        let budget = self.gateway.accounts().charge_of_request(MemoryPool::Requests);
        let result =
            snapshot::snapshot(self.clone(), context, budget, self.cluster_version()).await;
        self.finish_request(Operation::Cluster, None, started, result)
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context_with_role(RequiredRole::Administrator, &request).await?;
        let result = self.transfer_leadership(&context, request.get_ref().target_id).await;
        self.finish_request(Operation::Cluster, None, started, result)
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        let context = self.context_with_role(RequiredRole::Administrator, &request).await?;
        let cluster = self.cluster_version();
        let request = request.get_ref();
        if request.action() != DowngradeAction::Cancel {
            let target = minor_of(&request.version);
            let target = target.ok_or(EtcdError::WrongDowngradeVersionFormat)?;
            // As in etcd, only the previous minor version is a valid target.
            if before(&cluster) != Some(target) {
                return Err(EtcdError::InvalidDowngradeTargetVersion.into());
            }
            if request.action() == DowngradeAction::Enable {
                return Err(Status::failed_precondition(NO_DOWNGRADE));
            }
        }
        // As in etcd, validating a downgrade succeeds, and so does cancelling one that never began.
        let version = minor_of(&cluster).map(|(major, minor)| format!("{major}.{minor}"));
        let version = version.unwrap_or_default();
        let header = self.header_now(&context).await.map_err(RequestError::from)?;
        let header = Some(self.response_builder(&context).header(&header));
        Ok(Response::new(DowngradeResponse { header, version }))
    }
}

impl Service {
    /// Lists, raises or clears alarms, in the order of the keyspace's log.
    async fn alarms(
        &self,
        context: &RequestContext,
        request: &AlarmRequest,
    ) -> Result<AlarmResponse, RequestError> {
        let AlarmRequest { action, member_id, alarm } = *request;
        let operation = EtcdAlarm { action, member: member_id, kind: alarm }.into();
        let write = Write { keyspace: context.keyspace.clone(), operation, session: None };
        let ApiResponse { header, value } = self.gateway.write(&context.call, write).await?;
        let mut alarms: BTreeSet<Alarm> = match value {
            Outcome::Alarms(alarms) => alarms.into_iter().collect(),
            other => return Err(unexpected("alarm", &other)),
        };
        if request.action() == AlarmAction::Get {
            let is_requested = |found: &Alarm| alarm == 0 || i32::from(found.kind) == alarm;
            alarms.extend(self.own_alarms(context).into_iter().filter(is_requested));
        }
        let member =
            |alarm: &Alarm| AlarmMember { member_id: alarm.member, alarm: alarm.kind.into() };
        let header = Some(self.response_builder(context).header(&header));
        Ok(AlarmResponse { header, alarms: alarms.iter().map(member).collect() })
    }

    /// Returns the problems of this node and of the keyspace's size as alarms.
    fn own_alarms(&self, context: &RequestContext) -> BTreeSet<Alarm> {
        let is_damaged = self.gateway.has_failed_replica(&context.keyspace);
        let usage = self.gateway.keyspace_status(&context.keyspace).usage;
        let has_no_space =
            self.gateway.disk_figures().is_full || usage.is_some_and(|usage| usage.is_used_up());
        let facts = [(has_no_space, EtcdAlarmKind::NoSpace), (is_damaged, EtcdAlarmKind::Corrupt)];
        let member = self.gateway.node().0;
        let active = facts.into_iter().filter(|(is_active, _)| *is_active);
        active.map(|(_, kind)| Alarm { kind, member }).collect()
    }

    /// The keyspace's range.
    fn range(&self, context: &RequestContext) -> Option<u64> {
        let map = self.gateway.known_map();
        map.ranges_of(&context.keyspace).ok()?.first().map(|range| range.id.0)
    }

    async fn own_status(&self, context: &RequestContext) -> Result<StatusResponse, RequestError> {
        let mut header = self.header_now(context).await?;
        // Without a replica, the header is another node's, and would show this one as the leader.
        header.node = self.gateway.node();
        let keyspace = self.gateway.keyspace_status(&context.keyspace);
        let mut alarms = self.own_alarms(context);
        alarms.extend(keyspace.alarms);
        let no_leader = (!keyspace.has_leader).then(|| EtcdError::NoLeader.to_string());
        let errors = no_leader.into_iter().chain(alarms.iter().map(alarm_text)).collect();
        let replica = self.gateway.member_figures(&context.keyspace).unwrap_or_default();
        let usage = keyspace.usage.unwrap_or_default();
        let room_bytes = self.gateway.disk_figures().room_bytes;
        let (bytes, quota) = usage.database_size(&replica, room_bytes);
        // Without a quota: the size at which writes are rejected if nothing else fills the disk.
        let quota = quota.unwrap_or(bytes.saturating_add(room_bytes));
        let [bytes, quota] = [bytes, quota].map(|size| i64::try_from(size).unwrap_or(i64::MAX));
        Ok(StatusResponse {
            header: Some(self.response_builder(context).header(&header)),
            version: self.version().to_owned(),
            db_size: bytes,
            leader: header.leader.map_or(0, |leader| leader.0),
            raft_index: replica.committed_index,
            raft_term: header.term.0,
            raft_applied_index: replica.applied_index,
            errors,
            db_size_in_use: bytes,
            is_learner: replica.is_learner,
            storage_version: self.cluster_version(),
            db_size_quota: quota,
            downgrade_info: Some(DowngradeInfo::default()),
        })
    }

    /// Returns a hash of everything in this node's copy of the keyspace.
    async fn state_hash(&self, context: &RequestContext) -> Result<HashResponse, RequestError> {
        let range_id = self.range(context).ok_or(EtcdError::NoLeader)?;
        let mut attempts = 0;
        let hash = loop {
            let request = v1::StateHashRequest { range_id };
            match self.gateway.state_hash(&context.call, request).await {
                Ok(result) => break result.hash,
                Err(error) => {
                    attempts += 1;
                    hash_again(self.without_replica(context, error), attempts)?;
                }
            }
        };
        let header = self.header_now(context).await?;
        let header = Some(self.response_builder(context).header(&header));
        Ok(HashResponse { header, hash: folded(hash) })
    }

    /// Returns a hash of all keys as they were at a revision, from this node's copy.
    async fn history_hash(
        &self,
        context: &RequestContext,
        upto: i64,
    ) -> Result<HashKvResponse, RequestError> {
        let upto = Revision(u64::try_from(upto).unwrap_or(0));
        let result = self.gateway.history_hash(&context.call, &context.keyspace, upto).await;
        let result = result.map_err(|error| self.without_replica(context, error))?;
        let signed = |revision: Revision| i64::try_from(revision.0).unwrap_or(i64::MAX);
        let compacted = result.value.compacted;
        Ok(HashKvResponse {
            header: Some(self.response_builder(context).header(&result.header)),
            hash: result.value.hash,
            compact_revision: if compacted.0 == 0 { NEVER_COMPACTED } else { signed(compacted) },
            hash_revision: signed(result.value.revision),
        })
    }

    /// Explains the error of a hash that this node has no replica for. etcd's clients would get "no
    /// leader", and try again. The hash of another node would defeat the comparison of members.
    fn without_replica(&self, context: &RequestContext, error: ApiError) -> ApiError {
        if !matches!(error, ApiError::NotHere(_)) {
            return error;
        }
        ApiError::FailedPrecondition(format!(
            "this node has no replica of keyspace {:?}; send the request to one of the members \
             that `etcdctl member list` shows",
            context.keyspace
        ))
    }

    async fn transfer_leadership(
        &self,
        context: &RequestContext,
        target: u64,
    ) -> Result<MoveLeaderResponse, RequestError> {
        let own = self.gateway.node().0;
        let range_id = self.range(context).ok_or(EtcdError::NotLeader)?;
        if !self.gateway.member_figures(&context.keyspace).is_some_and(|member| member.is_leader) {
            return Err(EtcdError::NotLeader.into());
        }
        let members = self.members(context);
        if !members.iter().any(|member| member.id == target && !member.is_learner) {
            return Err(EtcdError::BadLeaderTransferee.into());
        }
        if target != own {
            let transfer = v1::TransferLeaderRequest { range_id, to_node_id: target };
            self.gateway.change(&context.call, transfer).await?;
        }
        Ok(MoveLeaderResponse::default())
    }
}

/// Formats an alarm as etcd does.
fn alarm_text(alarm: &Alarm) -> String {
    format!("memberID:{} alarm:{}", alarm.member, alarm_name(alarm.kind))
}

/// Returns etcd's name for a kind of alarm.
pub(crate) fn alarm_name(kind: EtcdAlarmKind) -> &'static str {
    let kind = match kind {
        EtcdAlarmKind::None => AlarmType::None,
        EtcdAlarmKind::NoSpace => AlarmType::Nospace,
        EtcdAlarmKind::Corrupt => AlarmType::Corrupt,
    };
    kind.as_str_name()
}

/// Returns `Ok` if the hash of the whole state should be retried after `attempts` failures, the
/// last with `error`.
///
/// # Errors
/// The error to return. If the state changed each time, it is one that etcd's clients do not retry.
fn hash_again(error: ApiError, attempts: usize) -> Result<(), ApiError> {
    match error {
        ApiError::NotReady(_) | ApiError::StateChanged { .. } if attempts < HASH_ATTEMPTS_MAX => {
            Ok(())
        }
        ApiError::StateChanged { range } => {
            let text = format!(
                "range {range} applied entries meanwhile; use HashKV while writes are in progress"
            );
            Err(ApiError::FailedPrecondition(text))
        }
        error => Err(error),
    }
}

/// Folds both halves of a hash into one.
fn folded(hash: u64) -> u32 {
    let [a, b, c, d, ..] = (hash ^ (hash >> 32)).to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

/// Parses the major and minor number of a version, with or without its patch number.
fn minor_of(version: &str) -> Option<(u16, u16)> {
    let mut parts = version.split('.');
    let minor = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
    let patch = parts.next().is_none_or(|patch| patch.parse::<u16>().is_ok());
    (patch && parts.next().is_none()).then_some(minor)
}

/// Returns the previous minor version, if there is one with the same major number.
fn before(version: &str) -> Option<(u16, u16)> {
    let (major, minor) = minor_of(version)?;
    Some((major, minor.checked_sub(1)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alarm_is_printed_as_etcd_does() {
        let alarm = Alarm { kind: EtcdAlarmKind::NoSpace, member: 7 };
        assert_eq!(alarm_text(&alarm), "memberID:7 alarm:NOSPACE");
    }

    #[test]
    fn a_state_that_keeps_changing_is_read_17_times_and_no_client_begins_again() {
        let changed = || ApiError::StateChanged { range: 1 };
        let more = (1..=20).filter(|attempts| hash_again(changed(), *attempts).is_ok());
        assert_eq!(more.count(), 16);
        let refused = crate::error_of(&hash_again(changed(), 17).unwrap_err());
        assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
        assert!(refused.message().contains("use HashKV"), "{refused:?}");
        let denied = ApiError::PermissionDenied;
        assert_eq!(hash_again(denied.clone(), 1), Err(denied));
    }

    #[test]
    fn a_node_that_stops_during_a_hash_does_not_blame_writes() {
        let stops = ApiError::NotReady("this node is draining".into());
        assert_eq!(hash_again(stops.clone(), HASH_ATTEMPTS_MAX), Err(stops));
    }

    #[test]
    fn both_halves_of_a_hash_count() {
        assert_ne!(folded(1), folded(2));
        assert_ne!(folded(1 << 40), folded(2 << 40));
    }

    #[test]
    fn versions_have_two_or_three_numbers() {
        for (version, minor) in [("3.7", Some((3, 7))), ("3.6.11", Some((3, 6)))] {
            assert_eq!(minor_of(version), minor);
        }
        for bad in ["", "3", "3.x", "3.7.", "3.7.1.2", "v3.7"] {
            assert_eq!(minor_of(bad), None, "{bad}");
        }
        assert_eq!(before("3.7.0"), Some((3, 6)));
        assert_eq!(before("4.0.0"), None);
    }
}
