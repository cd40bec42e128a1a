//! Collects the statuses of all nodes from outside the cluster, and assesses the cluster's health
//! with `holdfast_health`.
//!
//! Each node is queried at its client port. If it does not respond there, another node *relays* the
//! query over the peer port. So the result describes the cluster, and not the client's network. The
//! *map* is the cluster's list of nodes, keyspaces and ranges (shards), and the *endpoints* are the
//! addresses on the command line.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures_util::future::{Either, join_all, select};
use holdfast_health::{Assessment, Finding, Kind, Observation, impostor};
use holdfast_model::{ClusterId, ClusterMap, NodeDescriptor, NodeId};
use holdfast_terminal::exit::{Exit, message};
use holdfast_wire::v1::{StatusRequest, StatusResponse};
use tokio::time::timeout;

use crate::requests::{self, Member};

pub use holdfast_health::named;

/// Time for a node to respond at its client port before other nodes are asked for its status.
const HEAD_START: Duration = Duration::from_millis(300);
/// Additional time for the direct response, once a relayed status has arrived.
const GRACE: Duration = Duration::from_secs(1);
/// Maximum number of nodes, besides the endpoints, that are asked for the status of another.
const RELAYS_MAX: usize = 3;

/// Statuses by node.
pub type Statuses = BTreeMap<NodeId, Result<StatusResponse>>;

/// The health of a cluster, as reported by its nodes.
#[derive(Debug, Default)]
pub struct Health {
    /// The reasons why the cluster is not healthy, in sentences for people.
    pub problems: Vec<String>,
    /// Conditions that need attention although the cluster is healthy.
    pub warnings: Vec<String>,
    /// Status of every node in the map.
    pub answers: Statuses,
    /// The newest map of the nodes.
    pub map: ClusterMap,
    /// The state of every node and range, and the problems and warnings with their kinds.
    pub assessment: Assessment,
    /// The error, if the cluster rejected the caller's credentials.
    denial: Option<anyhow::Error>,
}

impl Health {
    fn new(map: ClusterMap, answers: Statuses, assessment: Assessment) -> Self {
        let mut health = Self { map, answers, assessment, ..Self::default() };
        health.problems = health.findings(|kind| kind != Kind::Warning);
        health.warnings = health.findings(|kind| kind == Kind::Warning);
        health
    }

    /// Returns itself, unless the caller was not allowed to see the cluster.
    ///
    /// # Errors
    /// The rejection of the credentials, which says nothing about the health of the cluster.
    pub fn permitted(mut self) -> Result<Self> {
        self.denial.take().map_or(Ok(self), Err)
    }

    /// Returns the texts of the findings whose kind is wanted.
    pub fn findings(&self, is_wanted: impl Fn(Kind) -> bool) -> Vec<String> {
        let wanted = self.assessment.findings.iter().filter(|finding| is_wanted(finding.kind));
        wanted.map(|finding| finding.text.clone()).collect()
    }

    /// Returns the problems of nodes and replicas. Keyspaces that have reached their quota, and
    /// ranges (shards) that are suspended (rejecting clients, as in a restore) or still gaining
    /// voters, are left out.
    pub fn faults(&self) -> Vec<String> {
        self.findings(|kind| {
            !matches!(kind, Kind::Suspended | Kind::Quota | Kind::Growth | Kind::Warning)
        })
    }
}

/// The result of querying one node.
struct Probe {
    /// The status from its client port.
    direct: Result<StatusResponse>,
    /// The status that another node relayed.
    relayed: Option<StatusResponse>,
}

impl Probe {
    fn status(&self) -> Option<&StatusResponse> {
        self.direct.as_ref().ok().or(self.relayed.as_ref())
    }
}

/// Queries all nodes concurrently, each within `limit`, and assesses their statuses.
pub async fn health(endpoints: &[String], limit: Duration) -> Health {
    let mut map = match requests::map(endpoints, limit).await {
        Ok(map) => map,
        Err(error) => {
            let findings = vec![Finding { kind: Kind::Outage, text: message(&error) }];
            let assessment = Assessment { findings, ..Assessment::default() };
            // Rejected credentials have the exit code of a usage error.
            let denial = (Exit::from(&error) == Exit::Usage).then_some(error);
            let health = Health::new(ClusterMap::default(), Statuses::new(), assessment);
            return Health { denial, ..health };
        }
    };
    let known = BTreeMap::new();
    let (mut probes, unjoined_nodes) = tokio::join!(
        probe_all(&map, &known, endpoints, limit),
        unjoined_nodes(&map, endpoints, limit)
    );
    if let Some(newer) = newer_map(&map, &probes, limit).await {
        map = newer;
        probes.retain(|node, _| map.nodes.contains_key(node));
        let added = probe_all(&map, &probes, endpoints, limit).await;
        probes.extend(added);
    }
    probe_via_neighbors(&map, &mut probes, limit).await;
    let observations = probes.iter().map(|(node, probe)| {
        let error = probe.direct.as_ref().err().map(message);
        (*node, Observation { status: probe.status(), error })
    });
    let mut assessment = Assessment::of(&map, &observations.collect());
    assessment.findings.extend(unjoined_nodes);
    let best = |probe: Probe| probe.direct.or_else(|error| probe.relayed.ok_or(error));
    let answers = probes.into_iter().map(|(node, probe)| (node, best(probe))).collect();
    let denial = denial(&answers, endpoints, limit).await;
    Health { denial, ..Health::new(map, answers, assessment) }
}

/// Returns the permission error of a caller who may read the map, but no status. It queries the
/// endpoints, because such a caller may not even trust the certificates at the advertised
/// addresses.
async fn denial(
    answers: &Statuses,
    endpoints: &[String],
    limit: Duration,
) -> Option<anyhow::Error> {
    if answers.values().any(Result::is_ok) {
        return None;
    }
    let probes = join_all(endpoints.iter().map(|address| requests::status(address, limit))).await;
    probes.into_iter().filter_map(Result::err).find(|error| Exit::from(error) == Exit::Usage)
}

/// Queries the nodes of `map` that are not among those `known`.
async fn probe_all(
    map: &ClusterMap,
    known: &BTreeMap<NodeId, Probe>,
    endpoints: &[String],
    limit: Duration,
) -> BTreeMap<NodeId, Probe> {
    let unknown = map.nodes.values().filter(|node| !known.contains_key(&node.id));
    let probes = unknown.map(async |node| (node.id, probe_node(map, node, endpoints, limit).await));
    join_all(probes).await.into_iter().collect()
}

/// Queries a node directly and, if that fails or is slow, through the endpoints.
async fn probe_node(
    map: &ClusterMap,
    node: &NodeDescriptor,
    endpoints: &[String],
    limit: Duration,
) -> Probe {
    let mut direct = pin!(async {
        let status = Member::of(map, node).status(limit).await?;
        impostor(node.id, &status).map_or(Ok(status), |reason| bail!(reason))
    });
    let mut relayed = pin!(relay(map.cluster, node.id, endpoints, limit));
    let first = match timeout(HEAD_START, &mut direct).await {
        Ok(direct) => Either::Left(direct),
        Err(_) => match select(&mut direct, &mut relayed).await {
            Either::Left((direct, _)) => Either::Left(direct),
            Either::Right((relayed, _)) => Either::Right(relayed),
        },
    };
    match first {
        Either::Left(Ok(status)) => Probe { direct: Ok(status), relayed: None },
        Either::Left(direct) => Probe { direct, relayed: relayed.await },
        Either::Right(None) => Probe { direct: direct.await, relayed: None },
        Either::Right(relayed) => {
            let late = |_| bail!("{}: no response", node.client_address);
            Probe { direct: timeout(GRACE, direct).await.unwrap_or_else(late), relayed }
        }
    }
}

/// Returns the status of `node` from the first of `relays` that can get it.
async fn relay(
    cluster: ClusterId,
    node: NodeId,
    relays: &[String],
    limit: Duration,
) -> Option<StatusResponse> {
    let through = async |address: &str| {
        let mut client = requests::connect(address, limit).await?;
        let request = requests::within(limit, StatusRequest { node_id: node.0 });
        let status = client.status(request).await?.into_inner();
        let is_wanted = ClusterId::from_bytes(&status.cluster_id) == Some(cluster);
        ensure!(is_wanted && status.node_id == node.0, "{address} reports on another node");
        Ok(status)
    };
    timeout(limit, requests::first_of(relays, through)).await.ok()?.ok()
}

/// Requests each missing status through nodes that are connected to that node. The endpoints may be
/// on the other side of a network partition.
async fn probe_via_neighbors(
    map: &ClusterMap,
    probes: &mut BTreeMap<NodeId, Probe>,
    limit: Duration,
) {
    let missing = probes.iter().filter(|(_, probe)| probe.status().is_none());
    let relayed = missing.map(|(node, _)| {
        let is_neighbor = |other: &&NodeDescriptor| {
            let status = probes.get(&other.id).and_then(|probe| probe.direct.as_ref().ok());
            status.is_some_and(|status| status.connected_node_ids.contains(&node.0))
        };
        let neighbors = map.nodes.values().filter(is_neighbor).take(RELAYS_MAX);
        let relays: Vec<String> = neighbors.map(|other| other.client_address.clone()).collect();
        async move { (*node, relay(map.cluster, *node, &relays, limit).await) }
    });
    for (node, relayed) in join_all(relayed).await {
        probes.entry(node).and_modify(|probe| probe.relayed = relayed);
    }
}

/// Returns the map of the node that has the newest one, if that is newer than `map`.
async fn newer_map(
    map: &ClusterMap,
    probes: &BTreeMap<NodeId, Probe>,
    limit: Duration,
) -> Option<ClusterMap> {
    let direct = probes.iter().filter_map(|(id, probe)| Some((probe.direct.as_ref().ok()?, id)));
    let (revision, node) = direct.map(|(status, id)| (status.map_revision, id)).max()?;
    if revision <= map.revision.0 {
        return None;
    }
    let node = map.nodes.get(node)?;
    let newer = requests::map_of(&node.client_address, limit).await.ok()?;
    (newer.cluster == map.cluster && newer.revision > map.revision).then_some(newer)
}

/// Returns a finding for each endpoint whose node has not joined the cluster yet.
async fn unjoined_nodes(map: &ClusterMap, endpoints: &[String], limit: Duration) -> Vec<Finding> {
    let members: BTreeSet<&String> = map.nodes.values().map(|node| &node.client_address).collect();
    let others = endpoints.iter().filter(|address| !members.contains(address));
    let probes = others.map(async |address| {
        let status = requests::status(address, limit.min(GRACE)).await.ok()?;
        let text = format!("the node at {address} has not joined the cluster yet");
        (status.node_id == 0).then_some(Finding { kind: Kind::Growth, text })
    });
    join_all(probes).await.into_iter().flatten().collect()
}
