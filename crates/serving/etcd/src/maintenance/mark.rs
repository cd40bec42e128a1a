//! Protects the revision of a snapshot from history compaction.
//!
//! A *mark* is a revision whose data a range retains for a backup, even after a client has
//! compacted it. It is created by a *cut*, the request with which a backup fixes its revisions.
//!
//! The mark is created and read with the cluster's own identity, because the root user of a
//! keyspace may take a snapshot without the cluster's `backup` permission. The caller must have
//! checked that role.

use std::time::Duration;

use bytes::Bytes;
use holdfast_gateway::api::{ApiError, CallContext, Gateway};
use holdfast_gateway::auth::Identity;
use holdfast_runtime::request::contain;
use holdfast_runtime::{Deadline, sleep, spawn};
use holdfast_wire::v1::{BackupReadRequest, BackupReadResponse, CutRequest, ReleaseMarksRequest};

/// Time for which a mark is kept if its node crashes or its client stalls: one hour.
const KEEP_MS: u64 = 3_600 * 1_000;
/// Number of times that the release is sent, since the first one may overtake the cut.
const RELEASES: usize = 2;
/// Timeout for creating or releasing a mark. A snapshot can succeed without either.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Retains the versions of a keyspace from now on, until it is dropped.
pub(super) struct Mark {
    gateway: Gateway,
    keyspace: String,
    /// The unique name under which the mark is created and released; empty if there is no mark.
    holder: String,
}

/// The part of a keyspace that [`Mark::read`] returns.
pub(super) struct PageRequest {
    pub keyspace_id: u64,
    pub revision: u64,
    pub prefix: Bytes,
    pub cursor: Bytes,
    pub bytes_max: u32,
}

impl Mark {
    /// Tries to create a mark; `None` if the cluster version has no marks. After any other failure
    /// the outcome can be unknown, and [`Self::read`] finds out.
    pub(super) async fn create(gateway: &Gateway, keyspace: &str) -> Option<Self> {
        let holder = format!("etcd-snapshot-{:016x}", gateway.entropy().u64());
        let request = CutRequest {
            keyspaces: vec![keyspace.to_owned()],
            holder: holder.clone(),
            keep_ms: KEEP_MS,
            ..CutRequest::default()
        };
        // Built before the request is sent, so that a cancellation drops it and releases the mark.
        let mut mark = Self { gateway: gateway.clone(), keyspace: keyspace.to_owned(), holder };
        match gateway.cut(&system_call(Deadline::after(WAIT_MAX)), request).await {
            Err(ApiError::FailedPrecondition(_)) => {
                mark.holder.clear();
                None
            }
            _ => Some(mark),
        }
    }

    /// Reads keys as they were at a revision that is not older than the mark.
    pub(super) async fn read(
        &self,
        page: &PageRequest,
        deadline: Deadline,
    ) -> Result<BackupReadResponse, ApiError> {
        let request = BackupReadRequest {
            keyspace_id: page.keyspace_id,
            prefix: page.prefix.clone(),
            since: Some(page.revision),
            upto: Some(page.revision),
            // Includes each key's newest version at or before `since`.
            with_base: true,
            cursor: page.cursor.clone(),
            bytes_max: page.bytes_max,
            ..BackupReadRequest::default()
        };
        self.gateway.backup_read(&system_call(deadline), request).await
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        if self.holder.is_empty() || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let (gateway, holder) = (self.gateway.clone(), self.holder.clone());
        let keyspaces = vec![self.keyspace.clone()];
        let request = ReleaseMarksRequest { keyspaces, holder, retain_cut_id: 0 };
        spawn(contain(Box::pin(async move {
            // A cut whose request was canceled may still take effect after the first release. A
            // mark that remains expires.
            for _ in 0..RELEASES {
                let call = system_call(Deadline::after(WAIT_MAX));
                let _ = gateway.release_marks(&call, request.clone()).await;
                sleep(WAIT_MAX).await;
            }
        })));
    }
}

fn system_call(deadline: Deadline) -> CallContext {
    CallContext { identity: Identity::system(), deadline, direct: false }
}
