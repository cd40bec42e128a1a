//! Routes the read of one page of a backup to a replica, on this node or another.
//!
//! A normal backup may read any voter. A *salvage*, which is a backup taken without a quorum, reads
//! the replica on the node that its request specifies. A range's *epoch* counts its splits, and a
//! replica serves a page only if its range is at `expected_epoch`, the one for which the request
//! was routed. 0 accepts any.
//!
//! A *range* is a shard, and a *page* is one batch of its records. `topology.resolve` finds the
//! range of a query. The router records the split that an error may report, so that the next
//! attempt is routed correctly.

use std::time::Duration;

use bytes::Bytes;
use holdfast_model::{NodeId, RangeEpoch, RangeId};
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::forward_read::Query as PeerQuery;
use holdfast_wire::peer::v1::forward_request::Work;
use holdfast_wire::peer::v1::{ForwardRead, ForwardRequest, ForwardResponse};
use holdfast_wire::v1;
use prost::Message;

use super::{Destination, RetryBackoff, Router, response_deadline};
use crate::auth::Identity;
use crate::backup_messages::{self, PageQuery};
use crate::convert;
use crate::topology::Target;
use crate::types::{ApiError, CallContext, ReadLevel};

impl Router {
    /// Reads a page from this node's replica if it can, or else from another one.
    pub(crate) async fn read_page(
        &self,
        call: &CallContext,
        query: &PageQuery,
    ) -> Result<v1::BackupReadResponse, ApiError> {
        if let Some(node) = query.salvaged_from() {
            return self.salvage(call, node, query).await;
        }
        let mut retries = RetryBackoff::new(call.deadline);
        let mut prefers_remote = false;
        loop {
            let error = match self.page_once(call, query, prefers_remote).await {
                Ok(page) => return Ok(page),
                Err(error) => error,
            };
            self.back_off_or_fail(call, &mut retries, error).await?;
            // Attempts alternate between the preferred replica and one on another node.
            prefers_remote = !prefers_remote;
        }
    }

    /// Reads a page from the replica on `node`, at whatever epoch that has reached.
    async fn salvage(
        &self,
        call: &CallContext,
        node: NodeId,
        query: &PageQuery,
    ) -> Result<v1::BackupReadResponse, ApiError> {
        let (any, mut range) = (RangeEpoch(0), self.topology.resolve(query.locator())?.range);
        loop {
            let page = match node == self.topology.local.node() {
                true => {
                    self.read_page_locally(range, any, &call.identity, query, call.deadline).await
                }
                false => self.read_page_remotely(call, range, any, node, query).await,
            };
            let Err(error @ ApiError::Split { .. }) = page else { return page };
            let error = self.learn_from_error(range, error);
            let next = self.topology.resolve(query.locator())?.range;
            if std::mem::replace(&mut range, next) == next {
                return Err(error);
            }
        }
    }

    async fn page_once(
        &self,
        call: &CallContext,
        query: &PageQuery,
        prefers_remote: bool,
    ) -> Result<v1::BackupReadResponse, ApiError> {
        let Target { range, expected_epoch, .. } = self.topology.resolve(query.locator())?;
        // The leader is not preferred, since it is busy with writes.
        let anyone = Target::anywhere(range);
        let destination = match prefers_remote.then(|| self.any_host(&anyone)) {
            Some(Ok(node)) => Destination::Remote(node),
            // This node if it hosts a voter, or else another host.
            _ => self.route_read(call, &anyone, None, false)?,
        };
        let page = match destination {
            Destination::Local(replica) => {
                self.executor
                    .page(&replica, expected_epoch, &call.identity, query, call.deadline)
                    .await
            }
            Destination::Remote(node) => {
                self.read_page_remotely(call, range, expected_epoch, node, query).await
            }
        };
        page.map_err(|error| self.learn_from_error(range, error))
    }

    async fn read_page_remotely(
        &self,
        call: &CallContext,
        range: RangeId,
        expected_epoch: RangeEpoch,
        node: NodeId,
        query: &PageQuery,
    ) -> Result<v1::BackupReadResponse, ApiError> {
        let read = ForwardRead {
            // The weakest read level: the replica itself decides whether it must contact its
            // leader.
            level: convert::level(ReadLevel::Follower).into(),
            query: Some(PeerQuery::Backup(query.message.encode_to_vec().into())),
            epoch: expected_epoch.0,
            ..ForwardRead::default()
        };
        let response = self.send(call, range, node, Work::Read(read)).await;
        let response = response.map_err(|error| ApiError::NotHere(error.to_string()))?;
        if let Some(info) = response.error {
            return Err(ApiError::from_info(info));
        }
        // An empty message would be mistaken for the last page.
        let page = v1::BackupReadResponse::decode(response.backup).ok();
        page.filter(|page| page.header.is_some()).ok_or_else(|| {
            ApiError::Internal(format!("node {} returned an unreadable page", node.0))
        })
    }

    /// Serves a `page` that another node has requested.
    pub(super) async fn serve_page(
        &self,
        request: &ForwardRequest,
        (page, expected_epoch): (Bytes, RangeEpoch),
    ) -> Result<ForwardResponse, ApiError> {
        let message = v1::BackupReadRequest::decode(page).map_err(|error| {
            ApiError::Malformed(format!("cannot decode the forwarded page request: {error}"))
        })?;
        let query = PageQuery::of(message)?;
        let time = Duration::from_millis(request.deadline_ms);
        let deadline = response_deadline(self.validator.limits.deadline(Some(time)));
        let who = Identity::of_peer(&request.user, request.token.as_deref());
        let page = self
            .read_page_locally(RangeId(request.range_id), expected_epoch, &who, &query, deadline)
            .await?;
        backup_messages::check_sendable(&page)?;
        Ok(ForwardResponse { backup: page.encode_to_vec().into(), ..ForwardResponse::default() })
    }

    /// Reads a page from this node's replica. For a salvage, that need not be a voter.
    pub(crate) async fn read_page_locally(
        &self,
        range: RangeId,
        expected_epoch: RangeEpoch,
        who: &Identity,
        query: &PageQuery,
        deadline: Deadline,
    ) -> Result<v1::BackupReadResponse, ApiError> {
        let replica = match query.salvaged_from() {
            None => self.topology.require_local_voter(range)?,
            Some(node) => self.topology.local.replica(range).ok_or_else(|| {
                let (node, range) = (node.0, range.0);
                let text = format!("node {node} has no running replica of range {range}");
                ApiError::FailedPrecondition(text)
            })?,
        };
        self.executor.page(&replica, expected_epoch, who, query, deadline).await
    }
}

/// Returns the encoded page request that another node has forwarded and its epoch, if it is one.
pub(super) fn page_of(request: &ForwardRequest) -> Option<(Bytes, RangeEpoch)> {
    match &request.work {
        Some(Work::Read(ForwardRead { query: Some(PeerQuery::Backup(page)), epoch, .. })) => {
            Some((page.clone(), RangeEpoch(*epoch)))
        }
        _ => None,
    }
}
