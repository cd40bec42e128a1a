//! Finds a connection to one specific node: at its advertised address, or else through the
//! endpoints on the command line.
//!
//! Behind NAT, only the endpoints may be reachable. An endpoint either leads to one node, or is a
//! load balancer that may pick another node for each connection. The search therefore connects
//! repeatedly, and recognizes the node by the ID in its status.
//!
//! A `Member` is the node to find, with its ID and its *advertised* address, the one that the
//! cluster lists for it. `Member::reach` connects to an address and requests the status of
//! whichever node responds.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use anyhow::Error;
use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use holdfast_model::NodeId;
use holdfast_terminal::exit::unavailable;
use holdfast_wire::v1::StatusResponse;
use holdfast_wire::v1::cluster_client::ClusterClient;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::network;
use crate::requests::{Member, START};

/// Longest search behind the endpoints.
const SEARCH_MAX: Duration = Duration::from_secs(5);
/// An endpoint that has led to the same node this often, and never to another, is not a load
/// balancer.
const SAMPLES_MIN: usize = 16;
/// Number of failed connections after which the search abandons an endpoint.
const FAILURES_MAX: usize = 3;
/// Maximum number of connections that one search is opening to one endpoint.
const IN_FLIGHT_MAX: usize = 4;
/// Time after which the next connection is opened without waiting for the previous one: the first
/// time, and once the endpoint has responded.
const STAGGER_FIRST: Duration = Duration::from_millis(500);
const STAGGER: Duration = Duration::from_millis(25);
/// Bound on the pause of [`jitter`].
const JITTER_MS: u64 = 4;

/// The endpoints of this process; a command line has only one list.
static ENDPOINTS: OnceLock<Vec<String>> = OnceLock::new();
/// The nodes that each endpoint has led to. Locked because the searches for all nodes share it.
static ROUTING: Mutex<BTreeMap<&str, Routing>> = Mutex::new(BTreeMap::new());

/// The nodes to which the connections to one endpoint have led so far.
#[derive(Clone, Copy, Debug)]
enum Routing {
    Always { node: u64, samples: usize },
    Several,
}

/// A connection, and the status of the node that has responded on it.
pub(crate) struct Reached {
    pub(crate) client: ClusterClient<Channel>,
    pub(crate) status: StatusResponse,
}

/// Makes requests to a [`Member`] (one specific node) look for it behind `endpoints` if its
/// advertised address does not lead to it. Only the first call counts.
pub fn use_endpoints(endpoints: &[String]) {
    ENDPOINTS.get_or_init(|| endpoints.to_vec());
}

/// Connects to `member`. If it is unreachable, returns the result of connecting to its advertised
/// address: another node, or an error.
pub(crate) async fn find(member: Member<'_>, limit: Duration) -> Result<Reached, Error> {
    let is_found = |reached: &Result<Reached, Error>| {
        reached.as_ref().is_ok_and(|reached| reached.status.node_id == member.id.0)
    };
    let mut advertised = pin!(member.reach(member.address, limit));
    // The advertised address gets a head start, after which the endpoints are searched in parallel.
    let missed = match timeout(START, &mut advertised).await {
        Ok(reached) if is_found(&reached) => return reached,
        Ok(missed) => return behind_endpoints(member, limit).await.map_or(missed, Ok),
        Err(_) => select(advertised, Box::pin(behind_endpoints(member, limit))).await,
    };
    match missed {
        Either::Left((reached, _)) if is_found(&reached) => reached,
        Either::Left((missed, search)) => search.await.map_or(missed, Ok),
        Either::Right((Some(reached), _)) => Ok(reached),
        Either::Right((None, advertised)) => advertised.await,
    }
}

/// Returns the error for an unreachable node; `why` describes the failure at its advertised
/// address.
pub(crate) fn unreachable(node: NodeId, why: &str) -> Error {
    unavailable(format!(
        "{why}; no endpoint leads to node {} either: if it is running, add an address of it to \
         --endpoints, or run the command in the cluster's network",
        node.0
    ))
}

/// Returns the pause before the next request to a load balancer. Without it, concurrent searches
/// could run in lockstep, and round robin would send each to the same node every time.
pub(crate) fn jitter(random: u64) -> Duration {
    Duration::from_millis(random % JITTER_MS)
}

async fn behind_endpoints(member: Member<'_>, limit: Duration) -> Option<Reached> {
    let mut searches = FuturesUnordered::new();
    for endpoint in ENDPOINTS.get()? {
        searches.push(behind(endpoint, member, limit));
    }
    let first = async {
        while let Some(found) = searches.next().await {
            if found.is_some() {
                return found;
            }
        }
        None
    };
    timeout(limit.min(SEARCH_MAX), first).await.ok()?
}

/// Opens connections to `endpoint` until one leads to `member`, or that has become unlikely.
async fn behind(endpoint: &'static str, member: Member<'_>, limit: Duration) -> Option<Reached> {
    let entropy = network::environment().entropy;
    let mut in_flight = FuturesUnordered::new();
    let mut left = member.tries();
    let mut failures = 0;
    let mut stagger = STAGGER_FIRST;
    while failures < FAILURES_MAX && (left > 0 || !in_flight.is_empty()) {
        if left > 0 && in_flight.len() < IN_FLIGHT_MAX {
            left -= 1;
            in_flight.push(member.reach(endpoint, limit));
        }
        let Ok(Some(reached)) = timeout(stagger, in_flight.next()).await else { continue };
        let Ok(reached) = reached else {
            failures += 1;
            continue;
        };
        let node = reached.status.node_id;
        let is_fixed =
            record_routing(endpoint, node) || member.is_own_address(NodeId(node), endpoint);
        if node == member.id.0 {
            return Some(reached);
        }
        if is_fixed {
            break;
        }
        stagger = STAGGER;
        sleep(jitter(entropy.u64())).await;
    }
    None
}

/// Records that `endpoint` has led to `node`; returns whether it evidently always does.
fn record_routing(endpoint: &'static str, node: u64) -> bool {
    let mut all = ROUTING.lock().unwrap_or_else(PoisonError::into_inner);
    let routing = all.entry(endpoint).or_insert(Routing::Always { node, samples: 0 });
    *routing = match *routing {
        Routing::Always { node: usual, samples } if usual == node => {
            Routing::Always { node, samples: samples.saturating_add(1) }
        }
        _ => Routing::Several,
    };
    matches!(*routing, Routing::Always { samples, .. } if samples >= SAMPLES_MIN)
}
