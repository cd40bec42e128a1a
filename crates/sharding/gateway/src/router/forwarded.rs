//! The receiving end of a read, command or lock wait that another node has forwarded.
//!
//! The request is served by a local replica or rejected. It is never forwarded a second time.
//!
//! A *command* is a write that goes through the Raft log of a *range* (shard). A *lock wait* is a
//! command that acquires a lock, and waits in the lock's queue while another client holds it.
//! `topology` finds the local replicas, and `executor` runs operations on them.

use std::time::Duration;

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_model::RangeId;
use holdfast_replica::Replica;
use holdfast_runtime::stages;
use holdfast_wire::peer::v1::forward_request::Work;
use holdfast_wire::peer::v1::{ForwardRequest, ForwardResponse};
use prost::Message;

use super::messages::{
    command_result_message, failed_wait_message, read_from, read_response_message,
};
use super::pages::page_of;
use super::{Router, response_deadline};
use crate::auth::Identity;
use crate::convert;
use crate::query::Query;
use crate::types::{ApiError, ReadLevel};

impl Router {
    /// Serves a request that another node forwarded, only from a replica of this node.
    pub(crate) async fn serve_forwarded(
        &self,
        request: ForwardRequest,
    ) -> Result<ForwardResponse, ApiError> {
        self.topology.local.check_serving()?;
        // A backup's request for a page of data arrives as a read, but is served separately.
        if let Some(page) = page_of(&request) {
            return Box::pin(self.serve_page(&request, page)).await;
        }
        let replica = self.topology.require_local_voter(RangeId(request.range_id))?;
        if request.work.as_ref().is_some_and(needs_leader) {
            self.redirect_if_deposed(&replica)?;
        }
        let time = Duration::from_millis(request.deadline_ms);
        // Slightly before the sender's deadline, so that the response arrives in time.
        let deadline = response_deadline(self.validator.limits.deadline(Some(time)));
        let who = &Identity::of_peer(&request.user, request.token.as_deref());
        match request.work {
            Some(Work::Command(bytes)) => {
                let command = &mut self.forwarded_command(who, bytes)?;
                let proposed = self.executor.propose(&replica, who, command, deadline).await;
                proposed.map(command_result_message)
            }
            Some(Work::LockWait(bytes)) => {
                // Keeps the request out of the log of slow requests.
                stages::waits_by_design();
                // A long wait must end if the caller's API key is deleted. So this node's copy of
                // the users and API keys must have reached the sender's `users_revision`.
                let who = &self
                    .authorizer
                    .identify_long_lived_caller(who.clone(), request.users_revision)?;
                let command = &mut self.forwarded_command(who, bytes)?;
                // The maximum deadline does not apply: a restarted wait would lose its queue
                // position.
                let deadline = response_deadline(time);
                // Set once the caller is in the lock's queue, which a failure reports to the
                // sender.
                let mut is_queued = false;
                let waiting =
                    self.executor.acquire_locally(&replica, who, command, deadline, &mut is_queued);
                // Boxed, because this case is rare and its future is larger than all others.
                let waited = Box::pin(waiting).await;
                let failed = |error: ApiError| failed_wait_message(&error, is_queued);
                Ok(waited.map_or_else(failed, command_result_message))
            }
            Some(Work::Read(read)) => {
                let (spec, query) = read_from(read)?;
                if let Query::Etcd(txn) = &query {
                    // The other node may be configured differently.
                    self.validator.validate(who, &kv::Command::single(txn.clone()))?;
                }
                let served = self.read_locally(&replica, who, &spec, &query, deadline).await;
                served.map(read_response_message)
            }
            // The first range must be here, because its keyspace is charged for the whole list.
            Some(Work::Scans(scans)) => Box::pin(self.serve_scans(who, scans, deadline)).await,
            None => Err(ApiError::Malformed("a forwarded request has no operation".into())),
        }
    }

    /// Rejects a request for a leader that cannot save its vote for the next one. It would wait
    /// until its deadline, and so would later ones while the cluster map lists this node.
    pub(super) fn redirect_if_deposed(&self, replica: &Replica) -> Result<(), ApiError> {
        match replica.pending_successor() {
            None => Ok(()),
            successor => Err(self.topology.not_leader(replica.options().range, successor)),
        }
    }

    /// Decodes a command and checks it again, since the other node may be configured differently.
    pub(super) fn forwarded_command(
        &self,
        who: &Identity,
        bytes: Bytes,
    ) -> Result<kv::Command, ApiError> {
        let command = kv::Command::decode(bytes).map_err(|error| {
            ApiError::Malformed(format!("cannot decode the forwarded command: {error}"))
        })?;
        self.validator.validate(who, &command)?;
        Ok(command)
    }
}

/// Whether `work` can succeed only with the leader of its range. A list of scans has many ranges.
pub(super) fn needs_leader(work: &Work) -> bool {
    match work {
        Work::Read(read) => convert::level_from(read.level()) != ReadLevel::Follower,
        Work::Scans(_) => false,
        Work::Command(_) | Work::LockWait(_) => true,
    }
}
