//! etcd's service `Lock`.
//!
//! Each caller puts a key with its lease under the name of the lock, and the caller with the oldest
//! key holds it. [`WaitQueue`] implements the waiting, which is the same as for elections.
//!
//! etcd calls locks and elections *recipes*. `finish_recipe_request` counts a result in the
//! metrics, and converts an error as etcd does for them.

use bytes::Bytes;
use holdfast_wire::etcd::etcdserverpb::DeleteRangeRequest;
use holdfast_wire::etcd::v3lockpb::{
    LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server,
};
use tonic::{Request, Response, Status, async_trait};

use crate::call::{RequestContext, RequestError, Service};
use crate::recipe::WaitQueue;
use crate::request;

/// Error for a lease that expired while its owner waited. etcd calls that lease a session.
const SESSION_EXPIRED: &str = "mutex: session is expired";

#[async_trait]
impl lock_server::Lock for Service {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let LockRequest { name, lease } = request.into_inner();
        let result = self.take_lock(&context, name, lease).await;
        self.finish_recipe_request(started, result)
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let key = request.into_inner().key;
        let delete = DeleteRangeRequest { key, ..Default::default() };
        let result = match request::delete_range(delete) {
            Ok(delete) => self.write(&context, delete).await,
            Err(error) => Err(error.into()),
        };
        let result = result.map(|(header, _)| {
            let header = Some(self.response_builder(&context).header(&header));
            UnlockResponse { header }
        });
        self.finish_recipe_request(started, result)
    }
}

impl Service {
    /// Queues for a lock and waits for it; a caller that stops waiting leaves the queue.
    async fn take_lock(
        &self,
        context: &RequestContext,
        name: Bytes,
        lease: i64,
    ) -> Result<LockResponse, RequestError> {
        let queue = WaitQueue::of(self, context, &name);
        // Grants a new lease if the caller has specified none.
        let lease = queue.session(lease).await?;
        let entry = queue.join(lease, Bytes::new()).await?;
        let mut header = entry.header;
        if !entry.is_first {
            // Removes the key from the queue if this future is dropped before `keep`.
            let guard = queue.guard(&entry);
            queue.wait_for_earlier(entry.revision).await?;
            // The caller's key is gone if its lease has expired during the wait.
            let (held, own) = queue.get(entry.key.clone()).await?;
            if own.is_none() {
                guard.keep();
                return Err(RequestError::Recipe(SESSION_EXPIRED));
            }
            guard.keep();
            header = held;
        }
        let header = Some(self.response_builder(context).header(&header));
        Ok(LockResponse { header, key: entry.key })
    }
}
