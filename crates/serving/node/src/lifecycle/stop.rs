//! The graceful shutdown of a node.
//!
//! The `registry` has the node's replicas, `transport` its connections to peers, and `clients` the
//! tasks of its client ports. *Reactors* are its single-threaded async runtimes.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_cluster::{NodePhase, other_voters};
use holdfast_runtime::{Deadline, Pool};

use super::Node;

/// Interval at which a stopping node checks whether it has become a leader again.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Node {
    /// Stops gracefully: rejects new requests, transfers leadership, completes in-flight requests,
    /// closes streams, flushes, and drains the write-ahead log.
    ///
    /// After `timeout`, it begins no further step and leaves the rest to crash recovery, but still
    /// waits for work that blocks on a disk. It never blocks its own thread, so that the caller may
    /// exit the process instead.
    pub async fn shutdown(&self, timeout: Duration) {
        let deadline = Deadline::after(timeout);
        self.system.own.set_phase(NodePhase::Stopping);
        tracing::info!("stopping: transferring leadership and completing in-flight requests");
        self.transfer_leadership(deadline).await;
        self.stop_clients(deadline).await;
        self.registry.shutdown(deadline, &self.shutdown_pool).await;
        self.transport.stop(deadline.remaining()).await;
        if let Err(error) = self.tasks.stop(deadline.remaining()).await {
            tracing::warn!(%error, "background tasks did not stop in time");
        }
        if let Err(error) = self.reactors.stop(deadline.remaining()).await {
            tracing::warn!(%error, "reactor threads did not stop in time");
        }
        let pools = [self.transfer_pool.clone(), self.pool.clone()];
        if self.shutdown_pool.run(move || pools.iter().for_each(Pool::stop)).await.is_err() {
            tracing::warn!("cannot stop the worker threads");
        }
        tracing::info!("stopped");
    }

    /// Waits for in-flight requests, and transfers any leadership that returns in the meantime.
    async fn stop_clients(&self, deadline: Deadline) {
        let stopped = tokio::select! {
            stopped = self.clients.stop(deadline.remaining() / 2) => stopped,
            never = self.keep_transferring_leadership(deadline) => match never {},
        };
        if let Err(error) = stopped {
            tracing::warn!(%error, "closed client connections that did not finish in time");
        }
    }

    /// Transfers leadership repeatedly. This node may be elected again at any time, and a range
    /// makes no progress while its leader accepts no requests.
    async fn keep_transferring_leadership(&self, deadline: Deadline) -> Infallible {
        loop {
            holdfast_runtime::sleep(LEADERSHIP_POLL_INTERVAL).await;
            self.transfer_leadership(deadline).await;
        }
    }

    /// Transfers the leadership of all ranges (shards) that this node leads, if any connected node
    /// accepts more leaderships.
    async fn transfer_leadership(&self, deadline: Deadline) {
        let hosted = self.registry.hosted();
        let mut led =
            hosted.values().filter(|h| h.leads() && !other_voters(h).is_empty()).peekable();
        if led.peek().is_none() {
            return;
        }
        let transfers = led.map(|h| async {
            if let Err(error) = h.replica.transfer_leader(None).await {
                tracing::info!(range = %h.group.range, %error, "cannot transfer leadership");
            }
        });
        let all = async {
            let others = self.transport.connected();
            let able = others.into_iter().map(|node| self.transport.can_lead_more(node));
            let able = able.collect::<FuturesUnordered<_>>();
            if able.any(std::future::ready).await {
                futures_util::future::join_all(transfers).await;
            }
        };
        if holdfast_runtime::timeout(deadline.remaining() / 3, all).await.is_err() {
            tracing::warn!("some leadership transfers did not finish in time");
        }
    }
}
