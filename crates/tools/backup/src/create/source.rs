//! The requests that a backup sends to a cluster, as an interface that tests can replace.
//!
//! A *span* is the arc of the hash ring that one range owns. A *cut* is a consistent state with one
//! revision for each span, and its *marks* make the ranges retain the versions of that state. A
//! *schedule* is the cluster's record of a series of backups, which one process, the *runner*,
//! creates.

use futures_util::future::BoxFuture;
use holdfast_client::{Backups, Error};
use holdfast_model::NodeId;
use holdfast_wire::v1;

/// The future response to a request.
pub type ResponseFuture<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// A cluster that is backed up. Each method behaves like the one of [`Backups`] with its name.
pub trait Source: Send + Sync + 'static {
    /// Returns a page of one span.
    fn read(&self, request: v1::BackupReadRequest) -> ResponseFuture<'_, v1::BackupReadResponse>;

    /// Takes a consistent cut.
    fn cut(&self, request: v1::CutRequest) -> ResponseFuture<'_, v1::CutResponse>;

    /// Releases the marks of cuts.
    fn release_marks(
        &self,
        request: v1::ReleaseMarksRequest,
    ) -> ResponseFuture<'_, v1::ReleaseMarksResponse>;

    /// Acquires, renews or releases a schedule, and records a success.
    fn claim_schedule(
        &self,
        request: v1::ClaimScheduleRequest,
    ) -> ResponseFuture<'_, v1::ClaimScheduleResponse>;

    /// Reports a schedule's damage or failure, or requests a backup from its runner.
    fn update_schedule(
        &self,
        request: v1::UpdateScheduleRequest,
    ) -> ResponseFuture<'_, v1::UpdateScheduleResponse>;

    /// Lists the schedules.
    fn list_schedules(&self) -> ResponseFuture<'_, v1::ListSchedulesResponse>;

    /// Returns the users and roles.
    fn export_users(
        &self,
        request: v1::ExportUsersRequest,
    ) -> ResponseFuture<'_, v1::ExportUsersResponse>;

    /// Returns the current cluster map.
    fn current_map(&self) -> ResponseFuture<'_, v1::MapResponse>;

    /// Returns one node's copy of the cluster map, even without a quorum.
    fn map(&self) -> ResponseFuture<'_, v1::MapResponse>;

    /// Returns the status of a node.
    fn status(&self, node: NodeId) -> ResponseFuture<'_, v1::StatusResponse>;
}

impl Source for Backups {
    fn read(&self, request: v1::BackupReadRequest) -> ResponseFuture<'_, v1::BackupReadResponse> {
        Box::pin(Self::read(self, request))
    }

    fn cut(&self, request: v1::CutRequest) -> ResponseFuture<'_, v1::CutResponse> {
        Box::pin(Self::cut(self, request))
    }

    fn release_marks(
        &self,
        request: v1::ReleaseMarksRequest,
    ) -> ResponseFuture<'_, v1::ReleaseMarksResponse> {
        Box::pin(Self::release_marks(self, request))
    }

    fn claim_schedule(
        &self,
        request: v1::ClaimScheduleRequest,
    ) -> ResponseFuture<'_, v1::ClaimScheduleResponse> {
        Box::pin(Self::claim_schedule(self, request))
    }

    fn update_schedule(
        &self,
        request: v1::UpdateScheduleRequest,
    ) -> ResponseFuture<'_, v1::UpdateScheduleResponse> {
        Box::pin(Self::update_schedule(self, request))
    }

    fn list_schedules(&self) -> ResponseFuture<'_, v1::ListSchedulesResponse> {
        Box::pin(Self::list_schedules(self))
    }

    fn export_users(
        &self,
        request: v1::ExportUsersRequest,
    ) -> ResponseFuture<'_, v1::ExportUsersResponse> {
        Box::pin(Self::export_users(self, request))
    }

    fn current_map(&self) -> ResponseFuture<'_, v1::MapResponse> {
        Box::pin(Self::current_map(self))
    }

    fn map(&self) -> ResponseFuture<'_, v1::MapResponse> {
        Box::pin(Self::map(self))
    }

    fn status(&self, node: NodeId) -> ResponseFuture<'_, v1::StatusResponse> {
        Box::pin(Self::status(self, node))
    }
}
