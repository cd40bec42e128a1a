//! Fallback routing for a request whose node is unreachable at its advertised address.
//!
//! Behind NAT, a port forward or a load balancer, only the *endpoints* (the addresses that the user
//! configured) may work. Every node forwards requests, so any address that leads to the cluster
//! will do, at the cost of one more hop. A background *probe* connects to an *advertised* address,
//! the one that the cluster lists for a node, and checks the cluster id. Until the probe succeeds,
//! the address is *doubtful*. It is *suspect* shortly after a failure, and *foreign* if a node of
//! another cluster has responded there.
//!
//! A *range* is a shard. `Attempts` is the retry state of a request, which `avoids` the node that
//! failed last. `Urgency::WhenDue` skips a probe while the backoff of a failed one lasts, and `Now`
//! does not. `Inner` is the client's shared state, and its `seeds_for` returns the connections to
//! the endpoints.
//!
//! Invariants:
//! * No request is sent to an advertised address before a probe has confirmed it. A request is
//!   therefore never lost in an address that does not respond, nor sent twice to find a route.
//! * An address is probed again as long as requests would go there, and used once it responds.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_runtime::{BoxFuture, Deadline};

use crate::attempts::Attempts;
use crate::client::Inner;
use crate::map::Range;
use crate::reachability::Urgency;
use crate::transport::{Connection, Traffic};

impl Inner {
    /// Returns the connection for the next attempt of a request: `chosen`, unless its address is
    /// doubtful. `traffic` selects the node's connection for unary requests or that for streams.
    pub(crate) async fn route(
        &self,
        chosen: Arc<Connection>,
        range: Option<&Range>,
        attempts: &mut Attempts,
        traffic: Traffic,
    ) -> Arc<Connection> {
        // If the HTTP/2 connection on which the last attempt failed is being reopened, wait briefly
        // for the new one.
        attempts.wait_for_redial().await;
        let routed = if chosen.is_doubtful() {
            self.detour(chosen, range, attempts, traffic).await
        } else {
            chosen
        };
        // Records which HTTP/2 connection this attempt uses, for `wait_for_redial`.
        attempts.dial = Some(routed.dial(traffic));
        routed
    }

    /// Returns `chosen` if its probe succeeds soon, and otherwise the best other connection. In a
    /// box, so that it does not enlarge the future of every request.
    fn detour<'a>(
        &'a self,
        chosen: Arc<Connection>,
        range: Option<&'a Range>,
        attempts: &'a Attempts,
        traffic: Traffic,
    ) -> BoxFuture<'a, Arc<Connection>> {
        Box::pin(async move {
            let deadline = attempts.limit.deadline;
            chosen.probe(traffic, Urgency::WhenDue);
            if chosen.reachability.wait_briefly(deadline).await {
                return chosen;
            }
            let mut others = self.replicas_and_endpoints(range);
            others.iter().for_each(|other| other.probe(traffic, Urgency::WhenDue));
            others.extend(self.cache.routes().nodes.iter().map(|peer| peer.connection.clone()));
            let is_good = |other: &Arc<Connection>| {
                other.reachability.is_confirmed() && !other.is_suspect() && !attempts.avoids(other)
            };
            if let Some(good) = others.iter().find(|other| is_good(other)) {
                return good.clone();
            }
            // No other address is known to work. Probe them all, and take the first that does.
            let mut probed = FuturesUnordered::new();
            for other in &others {
                other.probe(traffic, Urgency::Now);
                probed.push(async move {
                    other.reachability.wait().await;
                    other
                });
            }
            let until = Deadline::after(deadline.remaining() / 2);
            while let Ok(Some(other)) = until.limit(probed.next()).await {
                if is_good(other) {
                    return other.clone();
                }
            }
            last_resort(&others, attempts).unwrap_or(chosen)
        })
    }

    /// Returns the replicas of `range`, and then the endpoints.
    fn replicas_and_endpoints(&self, range: Option<&Range>) -> Vec<Arc<Connection>> {
        let replicas = range.iter().flat_map(|range| &range.replicas).map(|peer| &peer.connection);
        replicas.chain(self.cache.pool.seeds_for(range)).cloned().collect()
    }
}

/// Returns the best of connections that have all failed: one that responds, or else an endpoint.
fn last_resort(all: &[Arc<Connection>], attempts: &Attempts) -> Option<Arc<Connection>> {
    let rank = |one: &&Arc<Connection>| {
        (one.is_foreign(), !one.reachability.is_confirmed(), attempts.avoids(one), one.is_suspect())
    };
    all.iter().filter(|one| !one.is_doubtful()).min_by_key(rank).cloned()
}
