//! The orderly stop of a node.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_cluster::{Phase, other_voters};
use holdfast_runtime::{Deadline, Pool};

use super::Node;

/// Interval at which a stopping node checks whether it leads again.
const LOOK_FOR_LED: Duration = Duration::from_millis(50);

impl Node {
    /// Stops in order: refuses new requests, hands over leaderships, completes running requests,
    /// closes streams, flushes, drains the journal. After `patience` it begins no further step and
    /// leaves the rest to recovery, but still waits for work that blocks on a disk. It never blocks
    /// its own thread, so that the caller may end the process instead.
    pub async fn shutdown(&self, patience: Duration) {
        let deadline = Deadline::after(patience);
        self.system.own.set_phase(Phase::Stopping);
        tracing::info!("stopping: transferring leadership and completing in-flight requests");
        self.hand_over(deadline).await;
        self.stop_clients(deadline).await;
        self.registry.shutdown(deadline, &self.stopping).await;
        self.transport.stop(deadline.remaining()).await;
        if let Err(error) = self.tasks.stop(deadline.remaining()).await {
            tracing::warn!(%error, "background tasks did not stop in time");
        }
        if let Err(error) = self.reactors.stop(deadline.remaining()).await {
            tracing::warn!(%error, "reactor threads did not stop in time");
        }
        let pools = [self.transfer_pool.clone(), self.pool.clone()];
        if self.stopping.run(move || pools.iter().for_each(Pool::stop)).await.is_err() {
            tracing::warn!("cannot stop the worker threads");
        }
        tracing::info!("stopped");
    }

    /// Waits until clients have their answers, and hands over leaderships that come back meanwhile.
    async fn stop_clients(&self, deadline: Deadline) {
        let stopped = tokio::select! {
            stopped = self.clients.stop(deadline.remaining() / 2) => stopped,
            never = self.keep_handing_over(deadline) => match never {},
        };
        if let Err(error) = stopped {
            tracing::warn!(%error, "closed client connections that did not finish in time");
        }
    }

    /// Hands over leaderships again and again: the leader of a range may change at any time, and a
    /// range makes no progress while its leader takes no requests.
    async fn keep_handing_over(&self, deadline: Deadline) -> Infallible {
        loop {
            holdfast_runtime::sleep(LOOK_FOR_LED).await;
            self.hand_over(deadline).await;
        }
    }

    /// Hands over the ranges it leads, if any other node can take them.
    async fn hand_over(&self, deadline: Deadline) {
        let hosted = self.registry.hosted();
        let mut led =
            hosted.values().filter(|h| h.leads() && !other_voters(h).is_empty()).peekable();
        if led.peek().is_none() {
            return;
        }
        let handed = led.map(|h| async {
            if let Err(error) = h.replica.transfer_leader(None).await {
                tracing::info!(range = %h.group.range, %error, "cannot transfer leadership");
            }
        });
        let all = async {
            let others = self.transport.connected();
            let able = others.into_iter().map(|node| self.transport.can_lead_more(node));
            let able = able.collect::<FuturesUnordered<_>>();
            if able.any(std::future::ready).await {
                futures_util::future::join_all(handed).await;
            }
        };
        if holdfast_runtime::timeout(deadline.remaining() / 3, all).await.is_err() {
            tracing::warn!("some leadership transfers did not finish in time");
        }
    }
}
